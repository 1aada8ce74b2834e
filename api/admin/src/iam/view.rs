//! The context in which an IAM operation runs: the API call, the caller, and the directory of
//! users, groups, roles and policies. Also derives the resource ARN and the condition keys that are
//! used to authorize the call.

use crate::call::Call;
use crate::caller;
use crate::response::ApiError;
use rand::RngExt as _;
use std::collections::BTreeMap;
use tenfour_access::directory::{CreationInfo, Document, EntitySpec, PolicyHolder, Role, User};
use tenfour_access::{ACCOUNT_ID, ConditionContext, Directory, Identity, PrincipalKind};
use tenfour_metadata_client::api::Config;
use tenfour_ops::now_ms;

const ID_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const SECRET_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// Maximum number of a call's tags that become `aws:RequestTag` condition keys. Ignoring the rest
/// is safe, because every operation rejects a call that has more tags.
const REQUEST_TAGS_MAX: usize = 50;

/// Random values and a timestamp for entities that an operation creates. Generated once per call,
/// so that retries use the same values.
pub struct GeneratedValues {
    /// Creation time and unique id for a new entity.
    pub creation: CreationInfo,
    /// The id for a new access key.
    pub access_key_id: String,
    pub secret_key: String,
}

impl GeneratedValues {
    pub fn new() -> Self {
        let creation = CreationInfo {
            now_s: now_ms() / 1000,
            unique_id: random_string(ID_ALPHABET, 17),
        };
        Self {
            creation,
            access_key_id: format!("AKIA{}", random_string(ID_ALPHABET, 16)),
            secret_key: random_string(SECRET_ALPHABET, 40),
        }
    }
}

fn random_string(alphabet: &[u8], length: usize) -> String {
    let mut rng = rand::rng();
    let random_bytes =
        (0..length).filter_map(|_| alphabet.get(rng.random_range(0..alphabet.len())));
    random_bytes.map(|byte| char::from(*byte)).collect()
}

/// The kind of resource on which the caller of an operation needs permission. Each variant's
/// comment names the call parameter that identifies the resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResourceKind {
    /// No particular resource (`*`).
    All,
    /// The user in `UserName`, or the caller if that parameter is absent.
    User,
    /// The group in `GroupName`.
    Group,
    /// The role in `RoleName`.
    Role,
    /// The policy in `PolicyArn`, or the policy being created.
    Policy,
    /// The OpenID Connect provider in `OpenIDConnectProviderArn`, or the provider being created.
    OidcProvider,
    /// The user who owns `AccessKeyId`.
    AccessKeyOwner,
    /// The user or role in `PolicySourceArn`, whose policies `SimulatePrincipalPolicy` evaluates.
    PolicySource,
}

/// Parses a `PolicySourceArn` into the user, group or role whose policies are simulated.
pub fn parse_policy_source_arn(arn: &str) -> PolicyHolder<'_> {
    let name = arn.rsplit('/').next().unwrap_or_default();
    if arn.contains(":user/") {
        PolicyHolder::User(name)
    } else if arn.contains(":group/") {
        PolicyHolder::Group(name)
    } else {
        PolicyHolder::Role(name)
    }
}

/// The inputs of an IAM operation.
pub struct CallContext<'a> {
    pub call: &'a Call,
    pub caller_identity: &'a Identity,
    pub directory: &'a Directory,
    /// The cluster configuration from which `directory` was built.
    pub config: &'a Config,
    pub generated_values: &'a GeneratedValues,
}

impl<'a> CallContext<'a> {
    pub fn optional_parameter(&self, name: &str) -> Option<&'a str> {
        self.call.parameters.get(name)
    }

    pub fn required_parameter(&self, name: &str) -> Result<&'a str, ApiError> {
        self.call.parameters.get_required(name)
    }

    /// Returns the `UserName` parameter, defaulting to the caller's name.
    pub fn user_name(&self) -> Result<&'a str, ApiError> {
        self.optional_parameter("UserName")
            .or(self.caller_identity.principal.user_name.as_deref())
            .ok_or_else(|| {
                let message = "Must specify userName when calling with non-User credentials";
                ApiError::new("ValidationError", 400, message)
            })
    }

    /// Whether the call applies to root: the caller is root, and there is no `UserName` parameter.
    pub fn targets_root(&self) -> bool {
        self.optional_parameter("UserName").is_none()
            && self.caller_identity.principal.kind == PrincipalKind::Root
    }

    /// Returns the name, path and tags of the entity to create.
    pub fn entity_spec(&self, name_parameter: &'static str) -> Result<EntitySpec<'a>, ApiError> {
        Ok(EntitySpec {
            name: self.required_parameter(name_parameter)?,
            path: self.optional_parameter("Path"),
            tags: self.parse_tags()?,
        })
    }

    /// Parses the call's `Tags` parameter.
    pub fn parse_tags(&self) -> Result<BTreeMap<String, String>, ApiError> {
        let mut tags = BTreeMap::new();
        for [key, value] in self
            .call
            .parameters
            .get_struct_list("Tags", ["Key", "Value"])
        {
            let (Some(key), value) = (key, value.unwrap_or_default()) else {
                return Err(ApiError::new(
                    "ValidationError",
                    400,
                    "Each tag must have a Key.",
                ));
            };
            let is_duplicate = tags
                .keys()
                .any(|existing_key: &String| existing_key.eq_ignore_ascii_case(key));
            tags.insert(key.to_owned(), value.to_owned());
            if is_duplicate {
                let message =
                    "Duplicate tag keys found. Please note that Tag keys are case insensitive.";
                return Err(ApiError::new("InvalidInput", 400, message));
            }
        }
        Ok(tags)
    }

    /// Returns the ARN of the resource that the call acts on. If the resource does not exist yet,
    /// builds the ARN from the call's parameters.
    pub fn resource_arn(&self, resource_kind: ResourceKind) -> String {
        let directory = self.directory;
        let build_arn = |resource_type: &str, name: Option<&str>| {
            let path = self.optional_parameter("Path").unwrap_or("/");
            format!(
                "arn:aws:iam::{ACCOUNT_ID}:{resource_type}{path}{}",
                name.unwrap_or("*")
            )
        };
        match resource_kind {
            ResourceKind::All => "*".to_owned(),
            ResourceKind::User if self.targets_root() => self.caller_identity.principal.arn.clone(),
            ResourceKind::User => {
                let name = self.user_name().ok();
                let existing_user = name.and_then(|name| directory.user(name).ok());
                existing_user.map_or_else(|| build_arn("user", name), Document::arn)
            }
            ResourceKind::AccessKeyOwner | ResourceKind::PolicySource => self
                .resource_arn_and_tags(resource_kind)
                .map_or_else(|| "*".to_owned(), |(arn, _)| arn),
            ResourceKind::Group => {
                let name = self.optional_parameter("GroupName");
                let existing_group = name.and_then(|name| directory.group(name).ok());
                existing_group.map_or_else(|| build_arn("group", name), Document::arn)
            }
            ResourceKind::Role => {
                let name = self.optional_parameter("RoleName");
                let existing_role = name.and_then(|name| directory.role(name).ok());
                existing_role.map_or_else(|| build_arn("role", name), Document::arn)
            }
            ResourceKind::Policy => {
                let arn = self.arn_parameter_unless_creating("PolicyArn");
                arn.unwrap_or_else(|| build_arn("policy", self.optional_parameter("PolicyName")))
            }
            ResourceKind::OidcProvider => {
                let arn = self.arn_parameter_unless_creating("OpenIDConnectProviderArn");
                let name = self
                    .optional_parameter("Url")
                    .and_then(|url| url.split_once("://"))
                    .map(|(_, name)| name);
                arn.unwrap_or_else(|| build_arn("oidc-provider", name))
            }
        }
    }

    /// Returns the ARN and tags of the call's resource, if it exists and supports tags.
    fn resource_arn_and_tags(
        &self,
        resource_kind: ResourceKind,
    ) -> Option<(String, &'a BTreeMap<String, String>)> {
        let directory = self.directory;
        let user_arn_and_tags = |user: &'a User| (user.arn(), &user.entity.tags);
        let role_arn_and_tags = |role: &'a Role| (role.arn(), &role.entity.tags);
        match resource_kind {
            ResourceKind::All | ResourceKind::Group => None,
            ResourceKind::User => directory
                .user(self.user_name().ok()?)
                .ok()
                .map(user_arn_and_tags),
            ResourceKind::Role => directory
                .role(self.optional_parameter("RoleName")?)
                .ok()
                .map(role_arn_and_tags),
            ResourceKind::AccessKeyOwner => directory
                .user_for_key(self.optional_parameter("AccessKeyId")?)
                .map(user_arn_and_tags),
            ResourceKind::PolicySource => {
                match parse_policy_source_arn(self.optional_parameter("PolicySourceArn")?) {
                    PolicyHolder::User(name) => directory.user(name).ok().map(user_arn_and_tags),
                    PolicyHolder::Role(name) => directory.role(name).ok().map(role_arn_and_tags),
                    PolicyHolder::Group(_) => None,
                }
            }
            ResourceKind::Policy => {
                let policy = directory
                    .managed_policy(&self.arn_parameter_unless_creating("PolicyArn")?)
                    .ok()?;
                Some((policy.arn(), &policy.entity.tags))
            }
            ResourceKind::OidcProvider => {
                let provider = directory
                    .provider(&self.arn_parameter_unless_creating("OpenIDConnectProviderArn")?)
                    .ok()?;
                Some((provider.arn(), &provider.tags))
            }
        }
    }

    /// Returns the value of the ARN parameter `parameter_name`. Returns `None` if the call creates
    /// the resource, because a new resource has no ARN yet.
    fn arn_parameter_unless_creating(&self, parameter_name: &str) -> Option<String> {
        let is_create = matches!(
            &*self.call.operation_name,
            "CreatePolicy" | "CreateOpenIDConnectProvider"
        );
        self.optional_parameter(parameter_name)
            .filter(|_| !is_create)
            .map(str::to_owned)
    }

    /// For `UpdateUser` and `UpdateGroup`, returns the ARN that the user or group will have after
    /// the call. The caller needs permission for both the old and the new ARN.
    pub fn arn_after_rename(&self) -> Option<String> {
        let (resource_type, path, name, new_name_parameter) = match &*self.call.operation_name {
            "UpdateUser" => {
                let user = self
                    .directory
                    .user(self.optional_parameter("UserName")?)
                    .ok()?;
                ("user", user.path(), user.name(), "NewUserName")
            }
            "UpdateGroup" => {
                let group = self
                    .directory
                    .group(self.optional_parameter("GroupName")?)
                    .ok()?;
                ("group", group.path(), group.name(), "NewGroupName")
            }
            _ => return None,
        };
        let path = self.optional_parameter("NewPath").unwrap_or(path);
        let name = self.optional_parameter(new_name_parameter).unwrap_or(name);
        Some(format!(
            "arn:aws:iam::{ACCOUNT_ID}:{resource_type}{path}{name}"
        ))
    }

    /// Returns the value of the `iam:PermissionsBoundary` condition key. If the call sets a
    /// boundary, this is the requested one. Otherwise it is the stored boundary of the user or
    /// role. Returns `None` for operations that do not support this key.
    fn permissions_boundary_arn(&self) -> Option<&str> {
        let directory = self.directory;
        match &*self.call.operation_name {
            "CreateUser"
            | "CreateRole"
            | "PutUserPermissionsBoundary"
            | "PutRolePermissionsBoundary" => self.optional_parameter("PermissionsBoundary"),
            "AttachUserPolicy"
            | "DetachUserPolicy"
            | "PutUserPolicy"
            | "DeleteUserPolicy"
            | "DeleteUserPermissionsBoundary" => directory
                .user(self.optional_parameter("UserName")?)
                .ok()?
                .boundary
                .as_deref(),
            "AttachRolePolicy"
            | "DetachRolePolicy"
            | "PutRolePolicy"
            | "DeleteRolePolicy"
            | "DeleteRole"
            | "GetRole"
            | "UpdateAssumeRolePolicy"
            | "UpdateRole"
            | "UpdateRoleDescription"
            | "DeleteRolePermissionsBoundary" => directory
                .role(self.optional_parameter("RoleName")?)
                .ok()?
                .boundary
                .as_deref(),
            _ => None,
        }
    }

    /// Builds the condition keys for policy evaluation. A parameter yields a condition key only if
    /// the operation uses that parameter. Otherwise, a caller could add a parameter just to satisfy
    /// a condition.
    pub fn build_condition_keys(&self, resource_kind: ResourceKind) -> ConditionContext {
        let mut condition_keys =
            caller::condition_keys(self.call, self.directory, &self.caller_identity.principal);
        // IAM is a global service, so AWS always reports its region as us-east-1.
        condition_keys.remove("aws:RequestedRegion");
        condition_keys.add("aws:RequestedRegion", "us-east-1");
        if let Some((_, tags)) = self.resource_arn_and_tags(resource_kind) {
            caller::add_resource_tags(&mut condition_keys, tags);
        }
        let operation_name = &*self.call.operation_name;
        if let Some(arn) = self.permissions_boundary_arn() {
            condition_keys.add("iam:PermissionsBoundary", arn);
        }
        let is_attach_or_detach =
            operation_name.starts_with("Attach") || operation_name.starts_with("Detach");
        if let Some(arn) = self
            .optional_parameter("PolicyArn")
            .filter(|_| is_attach_or_detach)
        {
            condition_keys.add("iam:PolicyARN", arn);
        }
        if operation_name.starts_with("Create") || operation_name.starts_with("Tag") {
            let tags = self
                .call
                .parameters
                .get_struct_list("Tags", ["Key", "Value"]);
            for [key, value] in tags.into_iter().take(REQUEST_TAGS_MAX) {
                if let Some(key) = key {
                    condition_keys.add(&format!("aws:RequestTag/{key}"), value.unwrap_or_default());
                    condition_keys.add("aws:TagKeys", key);
                }
            }
        }
        if operation_name.starts_with("Untag") {
            for key in self.call.parameters.get_list("TagKeys") {
                condition_keys.add("aws:TagKeys", key);
            }
        }
        condition_keys
    }
}
