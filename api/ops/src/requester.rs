//! Who asks, and whether they may: every request, whatever carries it, passes the one decision here.
//!
//! It is made by `tenfour_access` from the policies of who asks, the policy of the bucket and its lists of grants. Users own the buckets that
//! they create, and may do everything in them that nothing denies; root may do everything. The decision is bound to the secret that the request
//! was signed with, so that a request signed with a secret that was replaced is refused as soon as the newer version is seen.

mod access_request;
mod bucket_policies;
mod log_delivery;
mod stored_policy;
mod trail;

pub use access_request::{AccessRequest, LookupAccess};
pub use bucket_policies::{PUBLIC_ACCESS, PublicAccess};
pub use log_delivery::LogDelivery;
pub use stored_policy::{POLICY, StoredPolicy};
pub use trail::{AuditTrail, Entry, Verdict};

use crate::condition_keys::ConditionValue;
use crate::dates::iso_date;
use crate::now_ms;
use crate::sessions;
use crate::transfer::AccessError;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use tenfour_access::{
    ACCOUNT, ApplicablePolicies, Context, Credential, Decision, Directory, Identity, Principal, Request,
    Session, decide,
};
use tenfour_metadata_client::api::{Config, User};
use tenfour_types::BucketName;

/// What a request says of itself, for the conditions of policies. Asked only where there are policies.
pub trait ConditionSource: Send + Sync {
    /// Adds its condition keys.
    fn add_to(&self, context: &mut Context);
}

/// A user whose signature was verified, or nobody.
#[derive(Clone)]
pub struct Requester {
    /// The access key; empty when nothing was signed.
    pub access_key: String,
    secret_key: Arc<str>,
    arrival: Option<RequestContext>,
    session: Option<Arc<Session>>,
    /// Condition keys for everything that it requests. They override those of the request's head.
    condition_values: Vec<Arc<[ConditionValue]>>,
}

/// How a request came, and what became of it.
#[derive(Clone)]
pub struct RequestContext {
    /// From which address, where that is known.
    pub address: Option<IpAddr>,
    /// Whether the client spoke TLS.
    pub is_tls: bool,
    /// The TLS version of the connection to this gateway, such as `1.3`.
    pub tls_version: Option<&'static str>,
    /// The region of this gateway.
    pub region: Option<Arc<str>>,
    /// The id that it was given.
    pub id: Arc<str>,
    condition_source: Arc<OnceLock<Box<dyn ConditionSource>>>,
    trail: Arc<AuditTrail>,
}

impl RequestContext {
    /// A request from there, of this id.
    pub fn new(address: Option<IpAddr>, id: &str) -> Self {
        let id = id.into();
        Self {
            address,
            is_tls: false,
            tls_version: None,
            region: None,
            id,
            condition_source: Arc::default(),
            trail: Arc::default(),
        }
    }

    /// The same, of a client that spoke TLS or did not.
    pub fn with_tls(self, is_tls: bool) -> Self {
        Self { is_tls, ..self }
    }

    /// Adds the gateway's region and the connection's TLS version, such as `TLSv1.3`.
    pub fn with_endpoint(self, region: &str, tls_version: Option<&'static str>) -> Self {
        let tls_version =
            tls_version.and_then(|version| version.strip_prefix("TLSv")).filter(|_| self.is_tls);
        Self { region: Some(region.into()), tls_version, ..self }
    }

    /// Notes what the request says of itself, once.
    pub fn set_condition_source(&self, condition_source: impl ConditionSource + 'static) {
        let _ = self.condition_source.set(Box::new(condition_source));
    }

    /// Records a decision for the audit log.
    pub fn record_verdict(&self, verdict: Verdict) {
        self.trail.record(verdict);
    }

    /// What was decided, if anything was asked.
    pub fn verdict(&self) -> Option<Verdict> {
        self.trail.first().map(|entry| entry.verdict)
    }

    /// All decisions so far.
    pub fn trail(&self) -> &AuditTrail {
        &self.trail
    }

    /// The same, for a question of which the audit log is not told.
    fn unaudited(&self) -> Self {
        Self { trail: Arc::default(), ..self.clone() }
    }

    /// The same request is decided again with each newer version that turns up, mostly alike.
    fn is_recorded(&self, action: &str, resource: &str, decision: &Decision) -> bool {
        self.trail.contains(action, resource, decision)
    }
}

/// Everybody whom a version of the cluster's users knows.
pub fn directory(config: &Config) -> Arc<Directory> {
    config.derive(|known: &Arc<Directory>, other| {
        let keys = other.users.diff(&config.users);
        let mut keys =
            keys.map(|(access_key, _, user)| (access_key.as_str(), user.map(credential))).peekable();
        let documents = other.identities.documents.diff(&config.identities.documents);
        let mut documents =
            documents.map(|(name, _, text)| (name.as_str(), text.map(String::as_str))).peekable();
        if keys.peek().is_none() && documents.peek().is_none() {
            return Arc::clone(known);
        }
        Arc::new(known.updated(keys, documents))
    })
}

fn credential(user: &User) -> Credential<'_> {
    Credential {
        access_key: &user.access_key,
        display_name: &user.display_name,
        is_enabled: user.enabled,
        is_root: user.root,
    }
}

/// The cluster's administrator: whose buckets are that nobody else owns.
pub fn root(config: &Config) -> Option<&User> {
    directory(config).root_keys().find_map(|key| config.users.get(key.access_key))
}

/// Who signed nothing.
static ANONYMOUS: LazyLock<Arc<Identity>> = LazyLock::new(|| {
    Arc::new(Identity {
        principal: Principal::anonymous(),
        policies: Vec::new(),
        boundary: None,
        session: Vec::new(),
        owner: None,
    })
});

/// What is asked about: an action, and what it is done to.
#[derive(Clone, Copy)]
struct AccessQuery<'a> {
    action: &'a str,
    resource: &'a str,
}

impl Requester {
    /// The user of this access key, whose signature was verified with this secret.
    pub fn new(access_key: &str, secret_key: &str) -> Self {
        Self {
            access_key: access_key.to_owned(),
            secret_key: secret_key.into(),
            arrival: None,
            session: None,
            condition_values: Vec::new(),
        }
    }

    /// Who signed nothing, and may do what everybody may.
    pub fn anonymous() -> Self {
        Self::new("", "")
    }

    /// Whether it signed nothing.
    pub fn is_anonymous(&self) -> bool {
        self.access_key.is_empty()
    }

    /// Whether it signed with temporary credentials.
    pub fn is_temporary(&self) -> bool {
        self.session.is_some()
    }

    /// The same, of a request of which this is known.
    pub fn with_request_context(mut self, arrival: Option<&RequestContext>) -> Self {
        self.arrival = arrival.cloned();
        self
    }

    /// Adds condition keys that come from the connection or the body.
    pub fn with_condition_keys(mut self, values: Vec<ConditionValue>) -> Self {
        self.condition_values.push(values.into());
        self
    }

    /// The same, when it signed with temporary credentials whose token was verified.
    pub fn with_session(mut self, session: Option<&Arc<Session>>) -> Self {
        self.session = session.filter(|session| session.access_key == self.access_key).cloned();
        self
    }

    /// The same, for a question of which the audit log is not told.
    pub fn unaudited(&self) -> Self {
        Self { arrival: self.arrival.as_ref().map(RequestContext::unaudited), ..self.clone() }
    }

    /// How the request arrived, if that is known.
    pub fn arrival(&self) -> Option<&RequestContext> {
        self.arrival.as_ref()
    }

    /// The secret that the request was signed with.
    pub fn secret_key(&self) -> &str {
        &self.secret_key
    }

    /// The user as a version knows it, if it may do anything at all.
    pub fn user<'a>(&self, config: &'a Config) -> Result<&'a User, AccessError> {
        let user = config.users.get(&self.access_key).filter(|user| user.enabled);
        user.filter(|user| *user.secret_key == *self.secret_key).ok_or(AccessError::Denied)
    }

    /// Who it is as a version knows it, with its policies, if it may do anything at all.
    pub fn identity(&self, config: &Config) -> Result<Arc<Identity>, AccessError> {
        if self.is_anonymous() {
            return Ok(ANONYMOUS.clone());
        }
        let directory = directory(config);
        let identity = match &self.session {
            Some(session) if sessions::is_valid(config, session, &self.secret_key) => {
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

    /// This user's request for a bucket.
    pub fn access_request(&self, bucket: BucketName, expected_owner: Option<&str>) -> AccessRequest {
        AccessRequest::new(self.clone(), bucket, expected_owner)
    }

    /// Who it is, if it may do what no policy of a bucket speaks of, such as listing buckets. Users with buckets of their own may, unless
    /// something denies it.
    pub fn authorise(
        &self,
        config: &Config,
        action: &str,
        resource: &str,
    ) -> Result<Arc<Identity>, AccessError> {
        let identity = self.identity(config)?;
        let rules = ApplicablePolicies { is_owner: identity.owner.is_some(), ..identity_rules(&identity) };
        let context = || Arc::new(self.context(config, &identity));
        let is_allowed = self.decide(&rules, &identity, AccessQuery { action, resource }, context);
        if is_allowed { Ok(identity) } else { Err(AccessError::Denied) }
    }

    /// Whether policies let it use an encryption key: that it owns buckets gives it no right to one. The audit log is told of a refusal alone, since
    /// what was asked for is to read or to store an object.
    pub fn authorise_key_use(&self, config: &Config, action: &str, key: &str) -> Result<(), AccessError> {
        let identity = self.identity(config)?;
        let unaudited_requester = self.unaudited();
        let context = || Arc::new(self.context(config, &identity));
        let query = AccessQuery { action, resource: key };
        if unaudited_requester.decide(&identity_rules(&identity), &identity, query, context) {
            return Ok(());
        }
        let verdict =
            unaudited_requester.arrival.and_then(|unaudited_requester| unaudited_requester.verdict());
        if let Some((arrival, verdict)) = self.arrival.as_ref().zip(verdict) {
            arrival.record_verdict(verdict);
        }
        Err(AccessError::Denied)
    }

    /// Decides, and keeps the verdict for the audit log.
    fn decide(
        &self,
        rules: &ApplicablePolicies<'_>,
        identity: &Identity,
        AccessQuery { action, resource }: AccessQuery<'_>,
        context: impl FnOnce() -> Arc<Context>,
    ) -> bool {
        static EMPTY_CONTEXT: LazyLock<Arc<Context>> = LazyLock::new(Arc::default);
        let has_policies = !rules.identity.is_empty()
            || !rules.session.is_empty()
            || rules.boundary.is_some()
            || rules.resource.is_some();
        let context = if has_policies { context() } else { EMPTY_CONTEXT.clone() };
        let principal = &identity.principal;
        let decision = decide(rules, &Request { principal, action, resource, context: &context });
        self.record(identity, AccessQuery { action, resource }, decision)
    }

    fn record(&self, identity: &Identity, query: AccessQuery<'_>, decision: Decision) -> bool {
        let is_allowed = decision.is_allowed;
        let AccessQuery { action, resource } = query;
        if let Some(arrival) =
            self.arrival.as_ref().filter(|known| !known.is_recorded(action, resource, &decision))
        {
            arrival.record_verdict(Verdict {
                principal: identity.principal.arn.clone(),
                action: action.to_owned(),
                resource: resource.to_owned(),
                decision,
            });
        }
        is_allowed
    }

    /// What conditions may ask about it, whatever it wants. What they ask about who asks is the decision's own.
    fn context(&self, config: &Config, identity: &Identity) -> Context {
        let mut context = base_context();
        if let Some(session) = &self.session {
            session.context.iter().for_each(|(key, value)| context.add(key, value.clone()));
        }
        for (name, value) in directory(config).tags_of(&identity.principal).into_iter().flatten() {
            let key = format!("aws:PrincipalTag/{name}");
            // A session's own tags count for more than those of its role.
            if context.get(&key).is_none() {
                context.add(&key, &**value);
            }
        }
        if let Some(arrival) = &self.arrival {
            if let Some(address) = arrival.address {
                context.add("aws:SourceIp", address.to_canonical().to_string());
            }
            if let Some(version) = arrival.tls_version {
                context.add("s3:TlsVersion", version);
            }
            if let Some(region) = &arrival.region {
                context.add("aws:RequestedRegion", &**region);
            }
            if let Some(condition_source) = arrival.condition_source.get() {
                condition_source.add_to(&mut context);
            }
        }
        self.condition_values.iter().for_each(|facts| overwrite(&mut context, facts));
        context
    }
}

/// The condition keys that every S3 request has.
fn base_context() -> Context {
    let (mut context, now_ms) = (Context::default(), now_ms());
    context.add("aws:CurrentTime", iso_date(now_ms));
    context.add("aws:EpochTime", (now_ms / 1000).to_string());
    context.add("s3:ResourceAccount", ACCOUNT);
    context
}

fn overwrite(context: &mut Context, values: &[ConditionValue]) {
    values.iter().for_each(|(key, _)| context.remove(key));
    values.iter().for_each(|(key, value)| context.add(key, &**value));
}

/// The rules that come with who asks.
fn identity_rules(identity: &Identity) -> ApplicablePolicies<'_> {
    ApplicablePolicies {
        identity: &identity.policies,
        boundary: identity.boundary.as_deref(),
        session: &identity.session,
        ..ApplicablePolicies::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::Authorise as _;
    use tenfour_metadata_client::api::{Bucket, BucketState};
    use tenfour_types::BucketId;

    fn config() -> Config {
        let mut config = Config::default();
        for (key, root) in [("alice", false), ("bob", false), ("root", true)] {
            let user = User {
                access_key: key.into(),
                secret_key: format!("secret-{key}"),
                display_name: key.into(),
                enabled: true,
                root,
            };
            config.users.insert(key.into(), user);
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

    fn access_request(key: &str, bucket: &str, owner: Option<&str>) -> AccessRequest {
        Requester::new(key, &format!("secret-{key}")).access_request(BucketName::new(bucket).unwrap(), owner)
    }

    #[test]
    fn only_owner_and_root_are_allowed() {
        let config = config();
        assert!(access_request("alice", "photos", None).check(&config).is_ok());
        assert!(access_request("root", "photos", None).check(&config).is_ok());
        assert_eq!(access_request("bob", "photos", None).check(&config), Err(AccessError::Denied));
        assert_eq!(access_request("carol", "photos", None).check(&config), Err(AccessError::Denied));
        assert_eq!(access_request("alice", "none", None).check(&config), Err(AccessError::NoSuchBucket));
        assert_eq!(access_request("alice", "photos", Some("bob")).check(&config), Err(AccessError::Denied));
        assert!(access_request("alice", "photos", Some("alice")).check(&config).is_ok());
    }

    #[test]
    fn disabled_user_and_replaced_secret_are_denied() {
        let mut config = config();
        config.users.get_mut("alice").unwrap().enabled = false;
        assert_eq!(access_request("alice", "photos", None).check(&config), Err(AccessError::Denied));
        let alice = config.users.get_mut("alice").unwrap();
        (alice.enabled, alice.secret_key) = (true, "another".into());
        assert_eq!(access_request("alice", "photos", None).check(&config), Err(AccessError::Denied));
    }
}
