//! Implements `AssumeRole`: checks the role's trust policy, and issues temporary credentials for
//! the role (a role session).

use super::super::ApiHandler;
use super::super::call::{Call, Parameters};
use super::super::caller;
use super::super::response::{ApiError, Xml};
use super::issue::{self, CredentialsRequest, IssuedCredentials};
use super::params::{self, SOURCE_IDENTITY_KEY, SessionTags, inherited_condition_keys};
use tenfour_access::directory::Document as _;
use tenfour_access::session::SessionSubject;
use tenfour_access::{
    ACCOUNT_ID, ApplicablePolicies, ConditionContext, Decision, Identity, NamedPolicy, Request,
    authorize_request, builtin,
};
use tenfour_metadata_client::api::Config;
use tenfour_ops::requester::{Verdict, iam_directory};
use tenfour_ops::sessions::SessionKeyring;

/// Maximum session duration when the caller is itself in a role session (role chaining).
const CHAINED_SESSION_SECONDS_MAX: u64 = 3600;
const SESSION_SECONDS_MIN: u64 = 900;
const SESSION_SECONDS_DEFAULT: u64 = 3600;

pub async fn assume_role(api: &ApiHandler, call: &Call) -> Result<Xml, ApiError> {
    let (_, caller_identity) = call.require_signer()?;
    let mut session_request = RoleSessionRequest::from_parameters(&call.parameters)?;
    if call.parameters.get("SerialNumber").is_some() || call.parameters.get("TokenCode").is_some() {
        let message = "MultiFactorAuthentication failed with invalid MFA one time pass code.";
        return Err(ApiError::new("AccessDenied", 403, message));
    }
    if matches!(
        call.session.as_ref().map(|session| &session.subject),
        Some(SessionSubject::Federated { .. })
    ) {
        let message = "Cannot call AssumeRole with the credentials of a federated user";
        return Err(ApiError::new("AccessDenied", 403, message));
    }
    let (config, keyring) = issue::ensure_session_keyring(api.backend()).await?;
    let is_chained = matches!(
        call.session.as_ref().map(|session| &session.subject),
        Some(SessionSubject::Role { .. })
    );
    if let Some(session) = &call.session {
        session_request.inherited_condition_keys = inherited_condition_keys(&session.context);
    }
    let mut condition_keys =
        caller::condition_keys(call, &iam_directory(&config), &caller_identity.principal);
    if let Some(external_id) = call.parameters.get("ExternalId") {
        condition_keys.add("sts:ExternalId", external_id);
    }
    let attempt = AssumeRoleAttempt {
        call,
        caller_identity,
        condition_keys,
        action: "sts:AssumeRole",
        is_chained,
    };
    let assumed_role = attempt.authorize_and_issue(&config, &keyring, &session_request)?;
    Ok(assumed_role.to_xml())
}

/// The parameters of a requested role session.
pub struct RoleSessionRequest<'a> {
    parameters: &'a Parameters,
    role_arn: &'a str,
    session_name: &'a str,
    pub tags: SessionTags,
    pub source_identity: Option<String>,
    /// Condition keys that the new session inherits from the caller. If the caller is in a session,
    /// these are that session's transitive tags and source identity. If the caller presents a web
    /// identity token, they are the token's claims.
    pub inherited_condition_keys: Vec<(String, String)>,
}

impl<'a> RoleSessionRequest<'a> {
    pub fn from_parameters(parameters: &'a Parameters) -> Result<Self, ApiError> {
        let role_arn = parameters.get_required("RoleArn")?;
        if !role_arn.starts_with("arn:") || !(20..=2048).contains(&role_arn.len()) {
            return Err(ApiError::new(
                "ValidationError",
                400,
                format!("RoleArn {role_arn} is invalid"),
            ));
        }
        let session_name = params::parse_name_parameter(parameters, "RoleSessionName", 2..=64)?;
        let source_identity = match parameters.get("SourceIdentity") {
            Some(_) => {
                Some(params::parse_name_parameter(parameters, "SourceIdentity", 2..=64)?.to_owned())
            }
            None => None,
        };
        let tags = SessionTags::from_parameters(parameters)?;
        Ok(Self {
            parameters,
            role_arn,
            session_name,
            tags,
            source_identity,
            inherited_condition_keys: Vec::new(),
        })
    }
}

/// A principal that is trying to assume a role, and the inputs for authorizing the attempt.
pub struct AssumeRoleAttempt<'a> {
    pub call: &'a Call,
    /// The caller's principal and policies.
    pub caller_identity: &'a Identity,
    pub condition_keys: ConditionContext,
    /// The IAM action, such as `sts:AssumeRole`.
    pub action: &'static str,
    /// Whether the caller is already in a role session (role chaining).
    pub is_chained: bool,
}

/// A new role session.
pub struct AssumedRole {
    issued_credentials: IssuedCredentials,
    assumed_role_arn: String,
    /// Has the form `role-id:session-name`.
    assumed_role_id: String,
    source_identity: Option<String>,
}

impl AssumeRoleAttempt<'_> {
    /// Checks that the caller may assume the role, and issues the session's credentials.
    pub fn authorize_and_issue(
        mut self,
        config: &Config,
        keyring: &SessionKeyring,
        session_request: &RoleSessionRequest<'_>,
    ) -> Result<AssumedRole, ApiError> {
        self.condition_keys
            .add("sts:RoleSessionName", session_request.session_name);
        session_request
            .tags
            .add_request_condition_keys(&mut self.condition_keys);
        let inherited_source_identity = session_request
            .inherited_condition_keys
            .iter()
            .find(|(name, _)| name == SOURCE_IDENTITY_KEY)
            .map(|(_, source_identity)| source_identity.clone());
        if let (Some(inherited), Some(requested)) =
            (&inherited_source_identity, &session_request.source_identity)
            && inherited != requested
        {
            let message = "The source identity of a session cannot be changed by role chaining.";
            return Err(ApiError::new("AccessDenied", 403, message));
        }
        if let Some(requested_source_identity) = &session_request.source_identity {
            self.condition_keys
                .add("sts:SourceIdentity", requested_source_identity.clone());
        }
        let directory = iam_directory(config);
        // Return the same error for a missing role as for a denied one, so that
        // callers cannot probe for role names.
        let role_name = session_request
            .role_arn
            .rsplit('/')
            .next()
            .unwrap_or_default();
        let role = directory
            .role(role_name)
            .ok()
            .filter(|role| role.arn() == session_request.role_arn);
        let Some((role, trust_policy)) =
            role.and_then(|role| Some((role, directory.named_trust_policy(role)?)))
        else {
            let reason = "the role does not exist, or its trust policy cannot be parsed".to_owned();
            return Err(self.record_denial_and_build_error(
                self.action,
                session_request.role_arn,
                Decision {
                    is_allowed: false,
                    reason,
                },
            ));
        };
        caller::add_resource_tags(&mut self.condition_keys, &role.entity.tags);
        self.authorize_and_audit(self.action, session_request.role_arn, &trust_policy)?;
        if !session_request.tags.key_value_pairs.is_empty() {
            self.authorize_and_audit("sts:TagSession", session_request.role_arn, &trust_policy)?;
        }
        if session_request.source_identity.is_some() {
            self.authorize_and_audit(
                "sts:SetSourceIdentity",
                session_request.role_arn,
                &trust_policy,
            )?;
        }
        let role_max_duration_s = u64::from(role.session_s_max);
        let mut session_condition_keys = session_request
            .tags
            .new_session_condition_keys(&session_request.inherited_condition_keys)?;
        if let (None, Some(requested_source_identity)) =
            (&inherited_source_identity, &session_request.source_identity)
        {
            session_condition_keys.push((
                SOURCE_IDENTITY_KEY.to_owned(),
                requested_source_identity.clone(),
            ));
        }
        let role_name = role.entity.name.clone();
        let role_id = role.entity.id.clone();
        let session_name = session_request.session_name.to_owned();
        let assumed_role_arn =
            format!("arn:aws:sts::{ACCOUNT_ID}:assumed-role/{role_name}/{session_name}");
        let assumed_role_id = format!("{role_id}:{session_name}");
        let credentials_request = CredentialsRequest {
            subject: SessionSubject::Role {
                role: role_name,
                id: role_id,
                name: session_name,
            },
            lifetime_seconds: self
                .parse_session_duration_s(session_request.parameters, role_max_duration_s)?,
            session_policies: requested_session_policies(config, session_request.parameters)?,
            session_condition_keys,
        };
        let issued_credentials = issue::issue_credentials(config, keyring, credentials_request)?;
        let source_identity =
            inherited_source_identity.or_else(|| session_request.source_identity.clone());
        Ok(AssumedRole {
            issued_credentials,
            assumed_role_arn,
            assumed_role_id,
            source_identity,
        })
    }

    fn parse_session_duration_s(
        &self,
        parameters: &Parameters,
        role_max_duration_s: u64,
    ) -> Result<u64, ApiError> {
        let duration_s = params::parse_duration_seconds(
            parameters,
            SESSION_SECONDS_DEFAULT,
            SESSION_SECONDS_MIN..=43_200,
        )?;
        let validation_error =
            |message: &'static str| Err(ApiError::new("ValidationError", 400, message));
        if self.is_chained && duration_s > CHAINED_SESSION_SECONDS_MAX {
            return validation_error(
                "The requested DurationSeconds exceeds the 1 hour session limit for roles assumed \
                 by role chaining.",
            );
        }
        if duration_s > role_max_duration_s {
            return validation_error(
                "The requested DurationSeconds exceeds the MaxSessionDuration set for this role.",
            );
        }
        Ok(duration_s)
    }

    /// Evaluates the role's trust policy together with the caller's policies, and records the
    /// decision for the audit log.
    fn authorize_and_audit(
        &self,
        action: &str,
        role_arn: &str,
        trust_policy: &NamedPolicy,
    ) -> Result<(), ApiError> {
        let Identity {
            principal,
            identity_policies,
            permissions_boundary,
            session_policies,
            ..
        } = self.caller_identity;
        let caller_policies = identity_policies.as_slice();
        let permissions_boundary = permissions_boundary.as_deref();
        let applicable_policies = ApplicablePolicies {
            identity_policies: caller_policies,
            permissions_boundary,
            session_policies,
            resource_policy: Some(trust_policy),
            ..ApplicablePolicies::default()
        };
        let request = Request {
            principal,
            action,
            resource: role_arn,
            context: &self.condition_keys,
        };
        let decision = authorize_request(&applicable_policies, &request);
        if !decision.is_allowed {
            return Err(self.record_denial_and_build_error(action, role_arn, decision));
        }
        self.record_decision(action, role_arn, decision);
        Ok(())
    }

    fn record_denial_and_build_error(
        &self,
        action: &str,
        role_arn: &str,
        decision: Decision,
    ) -> ApiError {
        self.record_decision(action, role_arn, decision);
        let Identity { principal, .. } = self.caller_identity;
        let message = if principal.is_in_account() {
            format!(
                "User: {} is not authorized to perform: {action} on resource: {role_arn}",
                principal.arn
            )
        } else {
            format!("Not authorized to perform {action}")
        };
        ApiError::new("AccessDenied", 403, message)
    }

    fn record_decision(&self, action: &str, role_arn: &str, decision: Decision) {
        let principal_arn = self.caller_identity.principal.arn.clone();
        let action = action.to_owned();
        let resource_arn = role_arn.to_owned();
        self.call.request_context.record_verdict(Verdict {
            principal_arn,
            action,
            resource_arn,
            decision,
        });
    }
}

/// Returns the text of each session policy in the request: the inline `Policy`, and the default
/// version of each managed policy in `PolicyArns`.
pub fn requested_session_policies(
    config: &Config,
    parameters: &Parameters,
) -> Result<Vec<String>, ApiError> {
    let directory = iam_directory(config);
    let managed_policy_text = |arn: &str| {
        let stored_text = directory
            .managed_policy(arn)
            .map(|policy| policy.default_version_text().to_owned())
            .ok();
        stored_text.or_else(|| {
            arn.starts_with("arn:")
                .then(|| builtin::find(arn))
                .flatten()
                .map(|builtin_policy| builtin_policy.policy_json.to_owned())
        })
    };
    let mut policy_texts: Vec<String> = params::parse_session_policy(parameters)?
        .into_iter()
        .collect();
    for arn in params::parse_policy_arns(parameters)? {
        let error_message = || format!("Policy {arn} does not exist or is not attachable.");
        policy_texts.push(
            managed_policy_text(arn)
                .ok_or_else(|| ApiError::new("MalformedPolicyDocument", 400, error_message()))?,
        );
    }
    Ok(policy_texts)
}

impl AssumedRole {
    /// Builds the response elements common to `AssumeRole` and `AssumeRoleWithWebIdentity`.
    pub fn to_xml(&self) -> Xml {
        let Self {
            issued_credentials,
            assumed_role_arn,
            assumed_role_id,
            source_identity,
        } = self;
        Xml::default()
            .element("Credentials", issued_credentials.credentials_xml.clone())
            .element(
                "AssumedRoleUser",
                Xml::default()
                    .text_element("AssumedRoleId", assumed_role_id)
                    .text_element("Arn", assumed_role_arn),
            )
            .text_element(
                "PackedPolicySize",
                issued_credentials.packed_size_percent.to_string(),
            )
            .optional_text_element("SourceIdentity", source_identity.as_ref())
    }
}
