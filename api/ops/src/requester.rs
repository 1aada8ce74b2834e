//! Requester identity and authorization. Every request, over any protocol, is authorized here.
//!
//! `tenfour_access` evaluates the requester's policies, the bucket policy and the ACLs. Users own
//! the buckets that they create. An owner may perform any action on the bucket unless a policy
//! explicitly denies it. The root user may do everything.
//!
//! Authorization also checks that the request was signed with the user's current secret key. A
//! request in progress is therefore denied as soon as that key is replaced.
//!
//! Each authorization decision is recorded as a *verdict* in the request's *audit trail*, from
//! which the audit log is written.

mod access_request;
mod bucket_policies;
mod log_delivery;
mod probe;
mod stored_policy;
mod trail;

pub use access_request::{AccessRequest, LookupAuthorizer};
pub use bucket_policies::{PUBLIC_ACCESS_DOCUMENT, PublicAccessBlock};
pub use log_delivery::LogDeliveryDecision;
pub use probe::PermissionProbe;
pub use stored_policy::{POLICY_DOCUMENT, StoredPolicy};
pub use trail::{AuditEntry, AuditTrail, Verdict};

use crate::condition_keys::ConditionKeyValue;
use crate::dates::iso_date;
use crate::now_ms;
use crate::sessions;
use crate::transfer::AccessError;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use tenfour_access::{
    ACCOUNT_ID, ApplicablePolicies, ConditionContext, Credential, Decision, Directory, Identity,
    Principal, PrincipalKind, Request, Session, authorize_request,
};
use tenfour_metadata_client::api::{Config, User};
use tenfour_types::BucketName;

/// The name under which all anonymous requests count as one user.
pub const ANONYMOUS_SHARE_NAME: &str = "*";

/// Supplies a request's IAM condition keys. Called only if there are policies to evaluate.
pub trait ConditionKeySource: Send + Sync {
    fn add_to_context(&self, context: &mut ConditionContext);
}

/// An authenticated or anonymous requester.
#[derive(Clone)]
pub struct Requester {
    /// Empty for anonymous requests.
    pub access_key: String,
    secret_key: Arc<str>,
    request_context: Option<RequestContext>,
    session: Option<Arc<Session>>,
    /// Condition keys that apply to all of this requester's authorization decisions. These override
    /// keys derived from the request's headers.
    extra_condition_keys: Vec<Arc<[ConditionKeyValue]>>,
}

/// A request's connection details and audit trail.
#[derive(Clone)]
pub struct RequestContext {
    pub client_ip: Option<IpAddr>,
    /// Whether the client used TLS.
    pub is_tls: bool,
    /// The TLS version of the connection to this gateway, such as `1.3`.
    pub tls_version: Option<&'static str>,
    /// The region of this gateway.
    pub region: Option<Arc<str>>,
    pub request_id: Arc<str>,
    condition_key_source: Arc<OnceLock<Box<dyn ConditionKeySource>>>,
    audit_trail: Arc<AuditTrail>,
}

impl RequestContext {
    pub fn new(client_ip: Option<IpAddr>, request_id: &str) -> Self {
        let request_id = request_id.into();
        Self {
            client_ip,
            is_tls: false,
            tls_version: None,
            region: None,
            request_id,
            condition_key_source: Arc::default(),
            audit_trail: Arc::default(),
        }
    }

    pub fn with_tls(self, is_tls: bool) -> Self {
        Self { is_tls, ..self }
    }

    /// Sets the gateway's region and the connection's TLS version. `tls_version` has the form
    /// `TLSv1.3`, and is ignored unless `is_tls` is already set.
    pub fn with_region_and_tls_version(
        self,
        region: &str,
        tls_version: Option<&'static str>,
    ) -> Self {
        let tls_version = tls_version
            .and_then(|version| version.strip_prefix("TLSv"))
            .filter(|_| self.is_tls);
        Self {
            region: Some(region.into()),
            tls_version,
            ..self
        }
    }

    /// Sets the source of the request's condition keys. Later calls are ignored.
    pub fn set_condition_key_source(
        &self,
        condition_key_source: impl ConditionKeySource + 'static,
    ) {
        let _ = self
            .condition_key_source
            .set(Box::new(condition_key_source));
    }

    /// Records an authorization decision for the audit log.
    pub fn record_verdict(&self, verdict: Verdict) {
        self.audit_trail.record_verdict(verdict);
    }

    /// Returns the first authorization decision made for the request, if any.
    pub fn first_verdict(&self) -> Option<Verdict> {
        self.audit_trail.first_entry().map(|entry| entry.verdict)
    }

    /// Returns all authorization decisions made for the request so far.
    pub fn audit_trail(&self) -> &AuditTrail {
        &self.audit_trail
    }

    /// Returns a copy whose decisions do not reach the audit log.
    fn unaudited(&self) -> Self {
        Self {
            audit_trail: Arc::default(),
            ..self.clone()
        }
    }

    /// Whether the audit trail already contains this decision. Duplicates are common, because a
    /// request is authorized again whenever the cluster configuration changes.
    fn is_recorded(&self, action: &str, resource: &str, decision: &Decision) -> bool {
        self.audit_trail
            .contains_decision(action, resource, decision)
    }
}

/// Returns the IAM directory (users, groups, roles and their policies) for `config`. To build it,
/// the changes since an earlier configuration are applied to that configuration's directory.
pub fn iam_directory(config: &Config) -> Arc<Directory> {
    config.get_or_derive(|previous_directory: &Arc<Directory>, previous_config| {
        let changed_access_keys = previous_config.users.diff(&config.users);
        let mut changed_access_keys = changed_access_keys
            .map(|(access_key, _, user)| (access_key.as_str(), user.map(to_credential)))
            .peekable();
        let changed_documents = previous_config
            .identities
            .documents
            .diff(&config.identities.documents);
        let mut changed_documents = changed_documents
            .map(|(name, _, text)| (name.as_str(), text.map(String::as_str)))
            .peekable();
        if changed_access_keys.peek().is_none() && changed_documents.peek().is_none() {
            return Arc::clone(previous_directory);
        }
        Arc::new(previous_directory.with_updates(changed_access_keys, changed_documents))
    })
}

fn to_credential(user: &User) -> Credential<'_> {
    Credential {
        access_key: &user.access_key,
        display_name: &user.display_name,
        is_enabled: user.enabled,
        is_root: user.root,
    }
}

/// Returns the root user, which owns all buckets that have no other owner.
pub fn root_user(config: &Config) -> Option<&User> {
    iam_directory(config)
        .root_keys()
        .find_map(|key| config.users.get(key.access_key))
}

static ANONYMOUS_IDENTITY: LazyLock<Arc<Identity>> = LazyLock::new(|| {
    Arc::new(Identity {
        principal: Principal::anonymous(),
        identity_policies: Vec::new(),
        permissions_boundary: None,
        session_policies: Vec::new(),
        canonical_id: None,
    })
});

#[derive(Clone, Copy)]
struct ActionOnResource<'a> {
    action: &'a str,
    resource: &'a str,
}

impl Requester {
    /// Creates the requester for a signature that was verified with `secret_key`.
    pub fn new(access_key: &str, secret_key: &str) -> Self {
        Self {
            access_key: access_key.to_owned(),
            secret_key: secret_key.into(),
            request_context: None,
            session: None,
            extra_condition_keys: Vec::new(),
        }
    }

    /// Returns the requester of unsigned requests.
    pub fn anonymous() -> Self {
        Self::new("", "")
    }

    pub fn is_anonymous(&self) -> bool {
        self.access_key.is_empty()
    }

    /// Whether the request was signed with temporary credentials.
    pub fn is_temporary(&self) -> bool {
        self.session.is_some()
    }

    pub fn with_request_context(mut self, request_context: Option<&RequestContext>) -> Self {
        self.request_context = request_context.cloned();
        self
    }

    /// Adds condition keys that come from the connection or the request body, rather than from
    /// headers.
    pub fn with_condition_keys(mut self, condition_keys: Vec<ConditionKeyValue>) -> Self {
        self.extra_condition_keys.push(condition_keys.into());
        self
    }

    /// Attaches the session of temporary credentials, which must come from a verified session
    /// token. The session is ignored if it belongs to another access key.
    pub fn with_session(mut self, session: Option<&Arc<Session>>) -> Self {
        self.session = session
            .filter(|session| session.access_key == self.access_key)
            .cloned();
        self
    }

    /// Returns a copy whose decisions do not reach the audit log.
    pub fn unaudited(&self) -> Self {
        Self {
            request_context: self.request_context.as_ref().map(RequestContext::unaudited),
            ..self.clone()
        }
    }

    pub fn request_context(&self) -> Option<&RequestContext> {
        self.request_context.as_ref()
    }

    /// The secret that the request was signed with.
    pub fn secret_key(&self) -> &str {
        &self.secret_key
    }

    /// Returns the requester's user in `config`. Fails if the access key is unknown or disabled, or
    /// if its secret has changed.
    pub fn user<'a>(&self, config: &'a Config) -> Result<&'a User, AccessError> {
        let user = config
            .users
            .get(&self.access_key)
            .filter(|user| user.enabled && !user.secret_key.is_empty());
        user.filter(|user| *user.secret_key == *self.secret_key)
            .ok_or(AccessError::Denied)
    }

    /// Returns the requester's identity and policies in `config`. Fails if its credentials are no
    /// longer valid.
    pub fn identity(&self, config: &Config) -> Result<Arc<Identity>, AccessError> {
        if self.is_anonymous() {
            return Ok(ANONYMOUS_IDENTITY.clone());
        }
        let directory = iam_directory(config);
        let identity = match &self.session {
            Some(session) if sessions::is_session_valid(config, session, &self.secret_key) => {
                directory.identity_for_session(session)
            }
            Some(_) => None,
            None => {
                self.user(config)?;
                directory.identity_for_key(&self.access_key)
            }
        };
        identity.ok_or(AccessError::Denied)
    }

    /// Returns the name under which this requester's use of shared resources is counted. All access
    /// keys and sessions of one user or role have the same name, so that creating more of them does
    /// not increase its share.
    pub fn account_name(&self, config: &Config) -> String {
        let identity = self.identity(config).ok();
        let name = identity.as_ref().and_then(|identity| {
            let principal = identity.principal.issuer.as_deref();
            let principal = principal.unwrap_or(&identity.principal);
            let owner_id = principal.canonical_id.as_ref();
            owner_id
                .or(principal.user_name.as_ref())
                .or(principal.role_arn.as_ref())
        });
        name.unwrap_or(&self.access_key).clone()
    }

    /// Returns the name of the [`Share`](crate::share::Share) that applies to this requester.
    pub fn share_name(&self, config: &Config) -> String {
        if self.is_anonymous() {
            return ANONYMOUS_SHARE_NAME.to_owned();
        }
        self.account_name(config)
    }

    pub fn is_root(&self, config: &Config) -> bool {
        self.identity(config)
            .is_ok_and(|identity| identity.principal.kind == PrincipalKind::Root)
    }

    /// Creates a request by this requester to access a bucket. Nothing is authorized yet.
    pub fn access_request(
        &self,
        bucket_name: BucketName,
        expected_owner: Option<&str>,
    ) -> AccessRequest {
        AccessRequest::new(self.clone(), bucket_name, expected_owner)
    }

    /// Authorizes an action that no bucket policy governs, such as listing buckets. Returns the
    /// requester's identity.
    ///
    /// An identity with a `canonical_id` can own buckets. Such an identity is allowed unless a
    /// policy denies the action.
    pub fn authorize_account_action(
        &self,
        config: &Config,
        action: &str,
        resource: &str,
    ) -> Result<Arc<Identity>, AccessError> {
        let identity = self.identity(config)?;
        let policies = ApplicablePolicies {
            is_bucket_owner: identity.canonical_id.is_some(),
            ..applicable_identity_policies(&identity)
        };
        let build_context = || Arc::new(self.condition_context(config, &identity));
        let is_allowed = self.evaluate_and_record(
            &policies,
            &identity,
            ActionOnResource { action, resource },
            build_context,
        );
        if is_allowed {
            Ok(identity)
        } else {
            Err(AccessError::Denied)
        }
    }

    /// Authorizes the use of an encryption key or a remote S3 store. This requires a policy that
    /// allows it, even for a bucket's owner.
    ///
    /// Only denials are recorded in the audit trail, so that an allowed request is logged under its
    /// S3 action.
    pub fn authorize_key_or_remote_use(
        &self,
        config: &Config,
        action: &str,
        resource_arn: &str,
    ) -> Result<(), AccessError> {
        let identity = self.identity(config)?;
        let unaudited_requester = self.unaudited();
        let build_context = || Arc::new(self.condition_context(config, &identity));
        let action_on_resource = ActionOnResource {
            action,
            resource: resource_arn,
        };
        if unaudited_requester.evaluate_and_record(
            &applicable_identity_policies(&identity),
            &identity,
            action_on_resource,
            build_context,
        ) {
            return Ok(());
        }
        let verdict = unaudited_requester
            .request_context
            .and_then(|request_context| request_context.first_verdict());
        if let Some((request_context, verdict)) = self.request_context.as_ref().zip(verdict) {
            request_context.record_verdict(verdict);
        }
        Err(AccessError::Denied)
    }

    /// Evaluates the policies, records the verdict for the audit log, and returns whether the
    /// action is allowed.
    fn evaluate_and_record(
        &self,
        policies: &ApplicablePolicies<'_>,
        identity: &Identity,
        ActionOnResource { action, resource }: ActionOnResource<'_>,
        build_context: impl FnOnce() -> Arc<ConditionContext>,
    ) -> bool {
        static EMPTY_CONTEXT: LazyLock<Arc<ConditionContext>> = LazyLock::new(Arc::default);
        let has_policies = !policies.identity_policies.is_empty()
            || !policies.session_policies.is_empty()
            || policies.permissions_boundary.is_some()
            || policies.resource_policy.is_some();
        let context = if has_policies {
            build_context()
        } else {
            EMPTY_CONTEXT.clone()
        };
        let principal = &identity.principal;
        let decision = authorize_request(
            policies,
            &Request {
                principal,
                action,
                resource,
                context: &context,
            },
        );
        self.record_decision(identity, ActionOnResource { action, resource }, decision)
    }

    fn record_decision(
        &self,
        identity: &Identity,
        action_on_resource: ActionOnResource<'_>,
        decision: Decision,
    ) -> bool {
        let is_allowed = decision.is_allowed;
        let ActionOnResource { action, resource } = action_on_resource;
        if let Some(request_context) = self
            .request_context
            .as_ref()
            .filter(|request_context| !request_context.is_recorded(action, resource, &decision))
        {
            request_context.record_verdict(Verdict {
                principal_arn: identity.principal.arn.clone(),
                action: action.to_owned(),
                resource_arn: resource.to_owned(),
                decision,
            });
        }
        is_allowed
    }

    /// Builds the condition keys that do not depend on the action. Keys that describe the principal
    /// are added later, during policy evaluation.
    pub(crate) fn condition_context(
        &self,
        config: &Config,
        identity: &Identity,
    ) -> ConditionContext {
        let mut context = base_context();
        if let Some(session) = &self.session {
            session
                .context
                .iter()
                .for_each(|(key, value)| context.add(key, value.clone()));
        }
        for (tag_name, value) in iam_directory(config)
            .principal_tags(&identity.principal)
            .into_iter()
            .flatten()
        {
            let key = format!("aws:PrincipalTag/{tag_name}");
            // Session tags take precedence over the role's tags.
            if context.get(&key).is_none() {
                context.add(&key, &**value);
            }
        }
        if let Some(request_context) = &self.request_context {
            if let Some(client_ip) = request_context.client_ip {
                context.add("aws:SourceIp", client_ip.to_canonical().to_string());
            }
            if let Some(tls_version) = request_context.tls_version {
                context.add("s3:TlsVersion", tls_version);
            }
            if let Some(region) = &request_context.region {
                context.add("aws:RequestedRegion", &**region);
            }
            if let Some(condition_key_source) = request_context.condition_key_source.get() {
                condition_key_source.add_to_context(&mut context);
            }
        }
        self.extra_condition_keys
            .iter()
            .for_each(|condition_keys| overwrite_condition_keys(&mut context, condition_keys));
        context
    }
}

/// Returns a context with the condition keys that every S3 request has.
fn base_context() -> ConditionContext {
    let mut context = ConditionContext::default();
    let now_ms = now_ms();
    context.add("aws:CurrentTime", iso_date(now_ms));
    context.add("aws:EpochTime", (now_ms / 1000).to_string());
    context.add("s3:ResourceAccount", ACCOUNT_ID);
    context
}

fn overwrite_condition_keys(context: &mut ConditionContext, condition_keys: &[ConditionKeyValue]) {
    condition_keys
        .iter()
        .for_each(|(key, _)| context.remove(key));
    condition_keys
        .iter()
        .for_each(|(key, value)| context.add(key, &**value));
}

/// Returns the identity's policies, permissions boundary and session policies.
fn applicable_identity_policies(identity: &Identity) -> ApplicablePolicies<'_> {
    ApplicablePolicies {
        identity_policies: &identity.identity_policies,
        permissions_boundary: identity.permissions_boundary.as_deref(),
        session_policies: &identity.session_policies,
        ..ApplicablePolicies::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::Authorize as _;
    use tenfour_metadata_client::api::{Bucket, BucketState};
    use tenfour_types::BucketId;

    fn config() -> Config {
        let mut config = Config::default();
        for (access_key, is_root) in [("alice", false), ("bob", false), ("root", true)] {
            let user = User {
                access_key: access_key.into(),
                secret_key: format!("secret-{access_key}"),
                display_name: access_key.into(),
                enabled: true,
                root: is_root,
            };
            config.users.insert(access_key.into(), user);
        }
        let name = BucketName::new("photos").unwrap();
        let bucket = Bucket {
            id: BucketId(1),
            name: name.clone(),
            owner: "alice".into(),
            created_ms: 0,
            state: BucketState::Open,
        };
        config.buckets.insert(name, bucket);
        config
    }

    fn make_access_request(
        access_key: &str,
        bucket_name: &str,
        expected_owner: Option<&str>,
    ) -> AccessRequest {
        Requester::new(access_key, &format!("secret-{access_key}"))
            .access_request(BucketName::new(bucket_name).unwrap(), expected_owner)
    }

    #[test]
    fn only_owner_and_root_are_allowed() {
        let config = config();
        assert!(
            make_access_request("alice", "photos", None)
                .check(&config)
                .is_ok()
        );
        assert!(
            make_access_request("root", "photos", None)
                .check(&config)
                .is_ok()
        );
        assert_eq!(
            make_access_request("bob", "photos", None).check(&config),
            Err(AccessError::Denied)
        );
        assert_eq!(
            make_access_request("carol", "photos", None).check(&config),
            Err(AccessError::Denied)
        );
        assert_eq!(
            make_access_request("alice", "none", None).check(&config),
            Err(AccessError::NoSuchBucket)
        );
        assert_eq!(
            make_access_request("alice", "photos", Some("bob")).check(&config),
            Err(AccessError::Denied)
        );
        assert!(
            make_access_request("alice", "photos", Some("alice"))
                .check(&config)
                .is_ok()
        );
    }

    #[test]
    fn failure_is_audited_under_the_requested_object() {
        let config = config();
        let decision_recorded_for_failure =
            |earlier_checks: &[(&str, &'static str, Option<&str>)]| {
                let request_context = RequestContext::new(None, "id");
                let make_request = |access_key: &str, action: &'static str, key: Option<&str>| {
                    make_access_request(access_key, "photos", None)
                        .with_request_context(Some(&request_context))
                        .for_actions(&[action], key)
                };
                for &(access_key, action, key) in earlier_checks {
                    let _ = make_request(access_key, action, key).check(&config);
                }
                make_request("alice", "s3:GetObject", Some("key")).record_failure("AccessDenied");
                let entry = request_context.audit_trail().first_entry().unwrap();
                assert_eq!(entry.verdict.resource_arn, "arn:aws:s3:::photos/key");
                assert_eq!(entry.error_code.as_deref(), Some("AccessDenied"));
                entry.verdict.decision
            };
        let allowed_read = ("alice", "s3:GetObject", Some("key"));
        assert!(decision_recorded_for_failure(&[allowed_read]).is_allowed);
        assert!(
            !decision_recorded_for_failure(&[("unknown", "s3:GetObject", Some("key"))]).is_allowed
        );
        let decision =
            decision_recorded_for_failure(&[allowed_read, ("bob", "s3:ListBucket", None)]);
        assert!(!decision.is_allowed && decision.reason.starts_with("s3:ListBucket"));
    }

    #[test]
    fn disabled_user_and_replaced_secret_are_denied() {
        let mut config = config();
        config.users.get_mut("alice").unwrap().enabled = false;
        assert_eq!(
            make_access_request("alice", "photos", None).check(&config),
            Err(AccessError::Denied)
        );
        let alice = config.users.get_mut("alice").unwrap();
        (alice.enabled, alice.secret_key) = (true, "another".into());
        assert_eq!(
            make_access_request("alice", "photos", None).check(&config),
            Err(AccessError::Denied)
        );
    }
}
