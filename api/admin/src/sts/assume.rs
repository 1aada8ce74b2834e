//! Roles: who may assume one is for its trust policy to say.

use super::super::Api;
use super::super::answer::{ApiError, Xml};
use super::super::call::{Call, Parameters};
use super::super::caller;
use super::asked::{self, SOURCE_IDENTITY, Tags, handed_on};
use super::issue::{self, Issued, Wanted};
use tenfour_access::directory::Document as _;
use tenfour_access::session::SessionOf;
use tenfour_access::{ACCOUNT, Context, Decision, Identity, Named, Request, Rules, builtin, decide};
use tenfour_metadata_client::api::Config;
use tenfour_ops::requester::{Verdict, directory};
use tenfour_ops::sessions::Keys;

/// Longest session of who was in a role's session already, seconds.
const CHAINED_SECONDS_MAX: u64 = 3600;
const SECONDS_MIN: u64 = 900;
const SECONDS_DEFAULT: u64 = 3600;

/// `AssumeRole`.
pub async fn assume_role(api: &Api, call: &Call) -> Result<Xml, ApiError> {
    let (_, identity) = call.signer()?;
    let mut wish = Wish::read(&call.parameters)?;
    if call.parameters.get("SerialNumber").is_some() || call.parameters.get("TokenCode").is_some() {
        let text = "MultiFactorAuthentication failed with invalid MFA one time pass code.";
        return Err(ApiError::new("AccessDenied", 403, text));
    }
    if matches!(call.session.as_ref().map(|session| &session.of), Some(SessionOf::Federated { .. })) {
        let text = "Cannot call AssumeRole with the credentials of a federated user";
        return Err(ApiError::new("AccessDenied", 403, text));
    }
    let (config, keys) = issue::newest(api.backend()).await?;
    let is_chained = matches!(call.session.as_ref().map(|session| &session.of), Some(SessionOf::Role { .. }));
    if let Some(session) = &call.session {
        wish.handed_on = handed_on(&session.context);
    }
    let mut context = caller::context(call, &directory(&config), &identity.principal);
    if let Some(id) = call.parameters.get("ExternalId") {
        context.add("sts:ExternalId", id);
    }
    let assuming = Assuming { call, identity, context, action: "sts:AssumeRole", is_chained };
    let assumed = assuming.assume(&config, &keys, &wish)?;
    Ok(assumed.answer())
}

/// What a call says of the session that it wants.
pub struct Wish<'a> {
    parameters: &'a Parameters,
    role: &'a str,
    session: &'a str,
    /// The tags that it asks for.
    pub tags: Tags,
    /// Who began it all.
    pub source_identity: Option<String>,
    /// What the session of who asks hands on.
    pub handed_on: Vec<(String, String)>,
}

impl<'a> Wish<'a> {
    /// Reads it.
    pub fn read(parameters: &'a Parameters) -> Result<Self, ApiError> {
        let role = parameters.required("RoleArn")?;
        if !role.starts_with("arn:") || !(20..=2048).contains(&role.len()) {
            return Err(ApiError::new("ValidationError", 400, format!("{role} is invalid")));
        }
        let session = asked::name(parameters, "RoleSessionName", 2..=64)?;
        let source_identity = match parameters.get("SourceIdentity") {
            Some(_) => Some(asked::name(parameters, "SourceIdentity", 2..=64)?.to_owned()),
            None => None,
        };
        let tags = Tags::read(parameters)?;
        Ok(Self { parameters, role, session, tags, source_identity, handed_on: Vec::new() })
    }
}

/// Somebody who asks for a role.
pub struct Assuming<'a> {
    /// How.
    pub call: &'a Call,
    /// Who, with its policies.
    pub identity: &'a Identity,
    /// What conditions may ask about it.
    pub context: Context,
    /// Such as `sts:AssumeRole`.
    pub action: &'static str,
    /// It is in a role's session already.
    pub is_chained: bool,
}

/// A role's new session.
pub struct Assumed {
    issued: Issued,
    /// As policies name it.
    arn: String,
    /// The role's id, and what the session is called.
    id: String,
    source_identity: Option<String>,
}

impl Assuming<'_> {
    /// Issues the credentials, if the role may be assumed.
    pub fn assume(mut self, config: &Config, keys: &Keys, wish: &Wish<'_>) -> Result<Assumed, ApiError> {
        self.context.add("sts:RoleSessionName", wish.session);
        wish.tags.ask(&mut self.context);
        let known =
            wish.handed_on.iter().find(|(name, _)| name == SOURCE_IDENTITY).map(|(_, who)| who.clone());
        if let (Some(known), Some(wanted)) = (&known, &wish.source_identity)
            && known != wanted
        {
            let text = "The source identity of a session cannot be changed by role chaining.";
            return Err(ApiError::new("AccessDenied", 403, text));
        }
        if let Some(wanted) = &wish.source_identity {
            self.context.add("sts:SourceIdentity", wanted.clone());
        }
        let directory = directory(config);
        // One that is not there is refused as one that may not be assumed.
        let role_name = wish.role.rsplit('/').next().unwrap_or_default();
        let role = directory.role(role_name).ok().filter(|role| role.arn() == wish.role);
        let Some((role, trust)) = role.and_then(|role| Some((role, directory.trust(role)?))) else {
            let reason = "there is no such role, or nobody can read who may assume it".to_owned();
            return Err(self.refused(self.action, wish.role, Decision { is_allowed: false, reason }));
        };
        caller::add_resource_tags(&mut self.context, &role.entity.tags);
        self.may(self.action, wish.role, &trust)?;
        if !wish.tags.all.is_empty() {
            self.may("sts:TagSession", wish.role, &trust)?;
        }
        if wish.source_identity.is_some() {
            self.may("sts:SetSourceIdentity", wish.role, &trust)?;
        }
        let most = u64::from(role.session_s_max);
        let mut context = wish.tags.of_session(&wish.handed_on)?;
        if let (None, Some(wanted)) = (&known, &wish.source_identity) {
            context.push((SOURCE_IDENTITY.to_owned(), wanted.clone()));
        }
        let (role, id, name) = (role.entity.name.clone(), role.entity.id.clone(), wish.session.to_owned());
        let arn = format!("arn:aws:sts::{ACCOUNT}:assumed-role/{role}/{name}");
        let session_id = format!("{id}:{name}");
        let wanted = Wanted {
            of: SessionOf::Role { role, id, name },
            seconds: self.seconds(wish.parameters, most)?,
            policies: policies(config, wish.parameters)?,
            context,
        };
        let issued = issue::issue(config, keys, wanted)?;
        let source_identity = known.or_else(|| wish.source_identity.clone());
        Ok(Assumed { issued, arn, id: session_id, source_identity })
    }

    fn seconds(&self, parameters: &Parameters, most: u64) -> Result<u64, ApiError> {
        let seconds = asked::seconds(parameters, SECONDS_DEFAULT, SECONDS_MIN..=43_200)?;
        let refuse = |text: &'static str| Err(ApiError::new("ValidationError", 400, text));
        if self.is_chained && seconds > CHAINED_SECONDS_MAX {
            return refuse(
                "The requested DurationSeconds exceeds the 1 hour session limit for roles assumed by role chaining.",
            );
        }
        if seconds > most {
            return refuse("The requested DurationSeconds exceeds the MaxSessionDuration set for this role.");
        }
        Ok(seconds)
    }

    /// Asks the role's trust policy, and those of who asks.
    fn may(&self, action: &str, role: &str, trust: &Named) -> Result<(), ApiError> {
        let Identity { principal, policies, boundary, session, .. } = self.identity;
        let (identity, boundary) = (policies.as_slice(), boundary.as_deref());
        let rules = Rules { identity, boundary, session, resource: Some(trust), ..Rules::default() };
        let request = Request { principal, action, resource: role, context: &self.context };
        let decision = decide(&rules, &request);
        if !decision.is_allowed {
            return Err(self.refused(action, role, decision));
        }
        self.tell(action, role, decision);
        Ok(())
    }

    fn refused(&self, action: &str, role: &str, decision: Decision) -> ApiError {
        self.tell(action, role, decision);
        let Identity { principal, .. } = self.identity;
        let text = if principal.is_of_the_account() {
            format!("User: {} is not authorized to perform: {action} on resource: {role}", principal.arn)
        } else {
            format!("Not authorized to perform {action}")
        };
        ApiError::new("AccessDenied", 403, text)
    }

    fn tell(&self, action: &str, resource: &str, decision: Decision) {
        let principal = self.identity.principal.arn.clone();
        let (action, resource) = (action.to_owned(), resource.to_owned());
        self.call.arrival.decided(Verdict { principal, action, resource, decision });
    }
}

/// The policies that limit a session: that in the call, and those that it names, as they are now.
pub fn policies(config: &Config, parameters: &Parameters) -> Result<Vec<String>, ApiError> {
    let directory = directory(config);
    let managed = |arn: &str| {
        let own = directory.managed(arn).map(|policy| policy.text().to_owned()).ok();
        own.or_else(|| {
            arn.starts_with("arn:").then(|| builtin::find(arn)).flatten().map(|known| known.text.to_owned())
        })
    };
    let mut policies: Vec<String> = asked::policy(parameters)?.into_iter().collect();
    for arn in asked::policy_arns(parameters)? {
        let text = || format!("Policy {arn} does not exist or is not attachable.");
        policies.push(managed(arn).ok_or_else(|| ApiError::new("MalformedPolicyDocument", 400, text()))?);
    }
    Ok(policies)
}

impl Assumed {
    /// What both ways to assume a role answer.
    pub fn answer(&self) -> Xml {
        let Self { issued, arn, id, source_identity } = self;
        Xml::default()
            .element("Credentials", issued.credentials.clone())
            .element("AssumedRoleUser", Xml::default().text("AssumedRoleId", id).text("Arn", arn))
            .text("PackedPolicySize", issued.packed.to_string())
            .maybe("SourceIdentity", source_identity.as_ref())
    }
}
