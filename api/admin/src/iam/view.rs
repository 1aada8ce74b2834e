//! What an operation sees: the call, who calls, and everybody there is.

use crate::call::Call;
use crate::caller;
use crate::response::ApiError;
use rand::RngExt as _;
use std::collections::BTreeMap;
use tenfour_access::directory::{CreationInfo, Document, EntitySpec, PolicyHolder, Role, User};
use tenfour_access::{ACCOUNT, Context, Directory, Identity, PrincipalKind};
use tenfour_metadata_client::api::Config;
use tenfour_ops::now_ms;

const ID_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const SECRET_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// Most tags that are looked at: no operation takes more.
const TAGS_MAX: usize = 50;

/// What an operation may make something of. It is the same however often the operation has to be decided anew.
pub struct GeneratedValues {
    /// When it was called, and what makes an entity unique.
    pub creation: CreationInfo,
    /// An access key that nobody has.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
}

impl GeneratedValues {
    /// Random.
    pub fn new() -> Self {
        let birth = CreationInfo { now_s: now_ms() / 1000, id: random(ID_ALPHABET, 17) };
        Self {
            creation: birth,
            access_key: format!("AKIA{}", random(ID_ALPHABET, 16)),
            secret_key: random(SECRET_ALPHABET, 40),
        }
    }
}

fn random(alphabet: &[u8], length: usize) -> String {
    let mut random = rand::rng();
    let letters = (0..length).filter_map(|_| alphabet.get(random.random_range(0..alphabet.len())));
    letters.map(|letter| char::from(*letter)).collect()
}

/// What an operation is about, as policies name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// Nothing that has a name.
    All,
    /// `UserName`, or who calls.
    User,
    /// `GroupName`.
    Group,
    /// `RoleName`.
    Role,
    /// `PolicyArn`, or the policy that is to be made.
    Policy,
    /// `OpenIDConnectProviderArn`, or the provider that is to be made.
    Provider,
    /// The user who has `AccessKeyId`.
    KeyHolder,
    /// The user or role in `PolicySourceArn`.
    PolicySource,
}

/// Whose policies a simulation is about.
pub fn policy_source(arn: &str) -> PolicyHolder<'_> {
    let name = arn.rsplit('/').next().unwrap_or_default();
    if arn.contains(":user/") { PolicyHolder::User(name) } else { PolicyHolder::Role(name) }
}

/// What an operation sees.
pub struct CallContext<'a> {
    /// The call.
    pub call: &'a Call,
    /// Who calls.
    pub identity: &'a Identity,
    /// Everybody there is.
    pub directory: &'a Directory,
    /// The version that the directory was made of.
    pub config: &'a Config,
    /// What it may make something of.
    pub generated: &'a GeneratedValues,
}

impl<'a> CallContext<'a> {
    /// The value of a parameter, if it has one.
    pub fn get(&self, name: &str) -> Option<&'a str> {
        self.call.parameters.get(name)
    }

    /// The value of a parameter that has to be there.
    pub fn required(&self, name: &str) -> Result<&'a str, ApiError> {
        self.call.parameters.required(name)
    }

    /// The user that the call names, or who calls.
    pub fn user_name(&self) -> Result<&'a str, ApiError> {
        self.get("UserName").or(self.identity.principal.name.as_deref()).ok_or_else(|| {
            let text = "Must specify userName when calling with non-User credentials";
            ApiError::new("ValidationError", 400, text)
        })
    }

    /// Whether root calls, and names nobody else.
    pub fn is_about_root(&self) -> bool {
        self.get("UserName").is_none() && self.identity.principal.kind == PrincipalKind::Root
    }

    /// The name, path and tags of what is to be made.
    pub fn entity_spec(&self, name: &'static str) -> Result<EntitySpec<'a>, ApiError> {
        Ok(EntitySpec { name: self.required(name)?, path: self.get("Path"), tags: self.tags()? })
    }

    /// The tags that the call brings.
    pub fn tags(&self) -> Result<BTreeMap<String, String>, ApiError> {
        let mut tags = BTreeMap::new();
        for [key, value] in self.call.parameters.structures("Tags", ["Key", "Value"]) {
            let (Some(key), value) = (key, value.unwrap_or_default()) else {
                return Err(ApiError::new("ValidationError", 400, "Each tag must have a Key and a Value."));
            };
            if tags.insert(key.to_owned(), value.to_owned()).is_some() {
                let text = "Duplicate tag keys found. Please note that Tag keys are case insensitive.";
                return Err(ApiError::new("InvalidInput", 400, text));
            }
        }
        Ok(tags)
    }

    /// What the call is about.
    pub fn resource(&self, target: Target) -> String {
        let directory = self.directory;
        let arn_for = |kind: &str, name: Option<&str>| {
            let path = self.get("Path").unwrap_or("/");
            format!("arn:aws:iam::{ACCOUNT}:{kind}{path}{}", name.unwrap_or("*"))
        };
        match target {
            Target::All => "*".to_owned(),
            Target::User if self.is_about_root() => self.identity.principal.arn.clone(),
            Target::User => {
                let name = self.user_name().ok();
                let known = name.and_then(|name| directory.user(name).ok());
                known.map_or_else(|| arn_for("user", name), Document::arn)
            }
            Target::KeyHolder | Target::PolicySource => {
                self.entity(target).map_or_else(|| "*".to_owned(), |(arn, _)| arn)
            }
            Target::Group => {
                let name = self.get("GroupName");
                let known = name.and_then(|name| directory.group(name).ok());
                known.map_or_else(|| arn_for("group", name), Document::arn)
            }
            Target::Role => {
                let name = self.get("RoleName");
                let known = name.and_then(|name| directory.role(name).ok());
                known.map_or_else(|| arn_for("role", name), Document::arn)
            }
            Target::Policy => {
                let arn = self.known_arn("PolicyArn");
                arn.unwrap_or_else(|| arn_for("policy", self.get("PolicyName")))
            }
            Target::Provider => {
                let arn = self.known_arn("OpenIDConnectProviderArn");
                let name = self.get("Url").and_then(|url| url.split_once("://")).map(|(_, name)| name);
                arn.unwrap_or_else(|| arn_for("oidc-provider", name))
            }
        }
    }

    /// The ARN and tags of what the call is about, if that exists and can have tags.
    fn entity(&self, target: Target) -> Option<(String, &'a BTreeMap<String, String>)> {
        let directory = self.directory;
        let user = |user: &'a User| (user.arn(), &user.entity.tags);
        let role = |role: &'a Role| (role.arn(), &role.entity.tags);
        match target {
            Target::All | Target::Group => None,
            Target::User => directory.user(self.user_name().ok()?).ok().map(user),
            Target::Role => directory.role(self.get("RoleName")?).ok().map(role),
            Target::KeyHolder => directory.holder_of(self.get("AccessKeyId")?).map(user),
            Target::PolicySource => match policy_source(self.get("PolicySourceArn")?) {
                PolicyHolder::User(name) => directory.user(name).ok().map(user),
                PolicyHolder::Role(name) | PolicyHolder::Group(name) => directory.role(name).ok().map(role),
            },
            Target::Policy => {
                let policy = directory.managed(&self.known_arn("PolicyArn")?).ok()?;
                Some((policy.arn(), &policy.entity.tags))
            }
            Target::Provider => {
                let provider = directory.provider(&self.known_arn("OpenIDConnectProviderArn")?).ok()?;
                Some((provider.arn(), &provider.tags))
            }
        }
    }

    /// The ARN in a parameter. What is to be made has none yet, whatever the call says.
    fn known_arn(&self, parameter: &str) -> Option<String> {
        let is_new = matches!(&*self.call.action, "CreatePolicy" | "CreateOpenIDConnectProvider");
        self.get(parameter).filter(|_| !is_new).map(str::to_owned)
    }

    /// What a user or group will be that gets another name or path. Who renames one needs a right to both.
    pub fn renamed_arn(&self) -> Option<String> {
        let (kind, path, name, new_name) = match &*self.call.action {
            "UpdateUser" => {
                let user = self.directory.user(self.get("UserName")?).ok()?;
                ("user", user.path(), user.name(), "NewUserName")
            }
            "UpdateGroup" => {
                let group = self.directory.group(self.get("GroupName")?).ok()?;
                ("group", group.path(), group.name(), "NewGroupName")
            }
            _ => return None,
        };
        let (path, name) = (self.get("NewPath").unwrap_or(path), self.get(new_name).unwrap_or(name));
        Some(format!("arn:aws:iam::{ACCOUNT}:{kind}{path}{name}"))
    }

    /// The policy that will limit, or limits, the user or role that the call is about. Only a call that sets it says itself which: of others it is
    /// the one that is there.
    fn boundary(&self) -> Option<&str> {
        let directory = self.directory;
        match &*self.call.action {
            "CreateUser" | "CreateRole" | "PutUserPermissionsBoundary" | "PutRolePermissionsBoundary" => {
                self.get("PermissionsBoundary")
            }
            "AttachUserPolicy"
            | "DetachUserPolicy"
            | "PutUserPolicy"
            | "DeleteUserPolicy"
            | "DeleteUserPermissionsBoundary" => {
                directory.user(self.get("UserName")?).ok()?.boundary.as_deref()
            }
            "AttachRolePolicy"
            | "DetachRolePolicy"
            | "PutRolePolicy"
            | "DeleteRolePolicy"
            | "DeleteRole"
            | "GetRole"
            | "UpdateAssumeRolePolicy"
            | "UpdateRole"
            | "UpdateRoleDescription"
            | "DeleteRolePermissionsBoundary" => {
                directory.role(self.get("RoleName")?).ok()?.boundary.as_deref()
            }
            _ => None,
        }
    }

    /// What conditions may ask about the call. Parameters that the operation does not read say nothing: anybody can add some.
    pub fn context(&self, target: Target) -> Context {
        let mut context = caller::context(self.call, self.directory, &self.identity.principal);
        // IAM is a global service, with its endpoint in this region.
        context.remove("aws:RequestedRegion");
        context.add("aws:RequestedRegion", "us-east-1");
        if let Some((_, tags)) = self.entity(target) {
            caller::add_resource_tags(&mut context, tags);
        }
        let action = &*self.call.action;
        if let Some(arn) = self.boundary() {
            context.add("iam:PermissionsBoundary", arn);
        }
        let is_attached = action.starts_with("Attach") || action.starts_with("Detach");
        if let Some(arn) = self.get("PolicyArn").filter(|_| is_attached) {
            context.add("iam:PolicyARN", arn);
        }
        if action.starts_with("Create") || action.starts_with("Tag") {
            let tags = self.call.parameters.structures("Tags", ["Key", "Value"]);
            for [key, value] in tags.into_iter().take(TAGS_MAX) {
                if let Some(key) = key {
                    context.add(&format!("aws:RequestTag/{key}"), value.unwrap_or_default());
                    context.add("aws:TagKeys", key);
                }
            }
        }
        if action.starts_with("Untag") {
            for key in self.call.parameters.list("TagKeys") {
                context.add("aws:TagKeys", key);
            }
        }
        context
    }
}
