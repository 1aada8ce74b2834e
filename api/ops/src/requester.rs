//! Who asks, and whether they may: every request, whatever carries it, passes the one decision here.
//!
//! It is made by `tenfour_access` from the policies of who asks, the policy of the bucket and its lists of grants. Users own the buckets that
//! they create, and may do everything in them that nothing denies; root may do everything. The decision is bound to the secret that the request
//! was signed with, so that a request signed with a secret that was replaced is refused as soon as the newer version is seen.

mod laws;
mod log_delivery;
mod stored_policy;
mod trail;
mod wants;

pub use laws::{PUBLIC_ACCESS, PublicAccess};
pub use log_delivery::LogDelivery;
pub use stored_policy::{POLICY, StoredPolicy};
pub use trail::{Entry, Trail, Verdict};
pub use wants::{Visitor, Wants};

use crate::dates::iso_date;
use crate::facts::Fact;
use crate::now_ms;
use crate::sessions;
use crate::transfer::AccessError;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use tenfour_access::{
    ACCOUNT, Context, Credential, Decision, Directory, Identity, Principal, Request, Rules, Session, decide,
};
use tenfour_metadata_client::api::{Config, User};
use tenfour_types::BucketName;

/// What a request says of itself, for the conditions of policies. Asked only where there are policies.
pub trait Circumstances: Send + Sync {
    /// Adds its condition keys.
    fn tell(&self, context: &mut Context);
}

/// A user whose signature was verified, or nobody.
#[derive(Clone)]
pub struct Requester {
    /// The access key; empty when nothing was signed.
    pub access_key: String,
    secret_key: Arc<str>,
    arrival: Option<Arrival>,
    session: Option<Arc<Session>>,
    /// Condition keys for everything that it requests. They override those of the request's head.
    facts: Vec<Arc<[Fact]>>,
}

/// How a request came, and what became of it.
#[derive(Clone)]
pub struct Arrival {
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
    circumstances: Arc<OnceLock<Box<dyn Circumstances>>>,
    trail: Arc<Trail>,
}

impl Arrival {
    /// A request from there, of this id.
    pub fn new(address: Option<IpAddr>, id: &str) -> Self {
        let id = id.into();
        Self {
            address,
            is_tls: false,
            tls_version: None,
            region: None,
            id,
            circumstances: Arc::default(),
            trail: Arc::default(),
        }
    }

    /// The same, of a client that spoke TLS or did not.
    pub fn by_tls(self, is_tls: bool) -> Self {
        Self { is_tls, ..self }
    }

    /// Adds the gateway's region and the connection's TLS version, such as `TLSv1.3`.
    pub fn at(self, region: &str, tls_version: Option<&'static str>) -> Self {
        let tls_version =
            tls_version.and_then(|version| version.strip_prefix("TLSv")).filter(|_| self.is_tls);
        Self { region: Some(region.into()), tls_version, ..self }
    }

    /// Notes what the request says of itself, once.
    pub fn tells(&self, circumstances: impl Circumstances + 'static) {
        let _ = self.circumstances.set(Box::new(circumstances));
    }

    /// Records a decision for the audit log.
    pub fn decided(&self, verdict: Verdict) {
        self.trail.record(verdict);
    }

    /// What was decided, if anything was asked.
    pub fn verdict(&self) -> Option<Verdict> {
        self.trail.first().map(|entry| entry.verdict)
    }

    /// All decisions so far.
    pub fn trail(&self) -> &Trail {
        &self.trail
    }

    /// The same, for a question of which the audit log is not told.
    fn aside(&self) -> Self {
        Self { trail: Arc::default(), ..self.clone() }
    }

    /// The same request is decided again with each newer version that turns up, mostly alike.
    fn knows(&self, action: &str, resource: &str, decision: &Decision) -> bool {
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
static NOBODY: LazyLock<Arc<Identity>> = LazyLock::new(|| {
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
struct Question<'a> {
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
            facts: Vec::new(),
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
    pub fn by(mut self, arrival: Option<&Arrival>) -> Self {
        self.arrival = arrival.cloned();
        self
    }

    /// Adds condition keys that come from the connection or the body.
    pub fn knowing(mut self, facts: Vec<Fact>) -> Self {
        self.facts.push(facts.into());
        self
    }

    /// The same, when it signed with temporary credentials whose token was verified.
    pub fn within(mut self, session: Option<&Arc<Session>>) -> Self {
        self.session = session.filter(|session| session.access_key == self.access_key).cloned();
        self
    }

    /// The same, for a question of which the audit log is not told.
    pub fn aside(&self) -> Self {
        Self { arrival: self.arrival.as_ref().map(Arrival::aside), ..self.clone() }
    }

    /// How the request arrived, if that is known.
    pub fn arrival(&self) -> Option<&Arrival> {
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
            return Ok(NOBODY.clone());
        }
        let directory = directory(config);
        let identity = match &self.session {
            Some(session) if sessions::is_in_force(config, session, &self.secret_key) => {
                directory.of_session(session)
            }
            Some(_) => None,
            None => {
                self.user(config)?;
                directory.of_key(&self.access_key)
            }
        };
        identity.ok_or(AccessError::Denied)
    }

    /// This user's request for a bucket.
    pub fn wants(&self, bucket: BucketName, expected_owner: Option<&str>) -> Wants {
        Wants::new(self.clone(), bucket, expected_owner)
    }

    /// Who it is, if it may do what no policy of a bucket speaks of, such as listing buckets. Users with buckets of their own may, unless
    /// something denies it.
    pub fn may(&self, config: &Config, action: &str, resource: &str) -> Result<Arc<Identity>, AccessError> {
        let identity = self.identity(config)?;
        let rules = Rules { owns: identity.owner.is_some(), ..rules_of(&identity) };
        let context = || Arc::new(self.context(config, &identity));
        let is_allowed = self.decide(&rules, &identity, Question { action, resource }, context);
        if is_allowed { Ok(identity) } else { Err(AccessError::Denied) }
    }

    /// Whether policies let it use an encryption key: that it owns buckets gives it no right to one. The audit log is told of a refusal alone, since
    /// what was asked for is to read or to store an object.
    pub fn may_use_key(&self, config: &Config, action: &str, key: &str) -> Result<(), AccessError> {
        let identity = self.identity(config)?;
        let aside = self.aside();
        let context = || Arc::new(self.context(config, &identity));
        let asked = Question { action, resource: key };
        if aside.decide(&rules_of(&identity), &identity, asked, context) {
            return Ok(());
        }
        let verdict = aside.arrival.and_then(|aside| aside.verdict());
        if let Some((arrival, verdict)) = self.arrival.as_ref().zip(verdict) {
            arrival.decided(verdict);
        }
        Err(AccessError::Denied)
    }

    /// Decides, and keeps the verdict for the audit log.
    fn decide(
        &self,
        rules: &Rules<'_>,
        identity: &Identity,
        Question { action, resource }: Question<'_>,
        context: impl FnOnce() -> Arc<Context>,
    ) -> bool {
        static NOTHING: LazyLock<Arc<Context>> = LazyLock::new(Arc::default);
        let has_policies = !rules.identity.is_empty()
            || !rules.session.is_empty()
            || rules.boundary.is_some()
            || rules.resource.is_some();
        let context = if has_policies { context() } else { NOTHING.clone() };
        let principal = &identity.principal;
        let decision = decide(rules, &Request { principal, action, resource, context: &context });
        self.note(identity, Question { action, resource }, decision)
    }

    fn note(&self, identity: &Identity, asked: Question<'_>, decision: Decision) -> bool {
        let is_allowed = decision.is_allowed;
        let Question { action, resource } = asked;
        if let Some(arrival) = self.arrival.as_ref().filter(|known| !known.knows(action, resource, &decision))
        {
            arrival.decided(Verdict {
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
            if let Some(circumstances) = arrival.circumstances.get() {
                circumstances.tell(&mut context);
            }
        }
        self.facts.iter().for_each(|facts| overwrite(&mut context, facts));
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

fn overwrite(context: &mut Context, facts: &[Fact]) {
    facts.iter().for_each(|(key, _)| context.remove(key));
    facts.iter().for_each(|(key, value)| context.add(key, &**value));
}

/// The rules that come with who asks.
fn rules_of(identity: &Identity) -> Rules<'_> {
    Rules {
        identity: &identity.policies,
        boundary: identity.boundary.as_deref(),
        session: &identity.session,
        ..Rules::default()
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

    fn wants(key: &str, bucket: &str, owner: Option<&str>) -> Wants {
        Requester::new(key, &format!("secret-{key}")).wants(BucketName::new(bucket).unwrap(), owner)
    }

    #[test]
    fn only_the_owner_and_root_get_in() {
        let config = config();
        assert!(wants("alice", "photos", None).check(&config).is_ok());
        assert!(wants("root", "photos", None).check(&config).is_ok());
        assert_eq!(wants("bob", "photos", None).check(&config), Err(AccessError::Denied));
        assert_eq!(wants("carol", "photos", None).check(&config), Err(AccessError::Denied));
        assert_eq!(wants("alice", "none", None).check(&config), Err(AccessError::NoSuchBucket));
        assert_eq!(wants("alice", "photos", Some("bob")).check(&config), Err(AccessError::Denied));
        assert!(wants("alice", "photos", Some("alice")).check(&config).is_ok());
    }

    #[test]
    fn a_disabled_user_and_a_replaced_secret_are_refused() {
        let mut config = config();
        config.users.get_mut("alice").unwrap().enabled = false;
        assert_eq!(wants("alice", "photos", None).check(&config), Err(AccessError::Denied));
        let alice = config.users.get_mut("alice").unwrap();
        (alice.enabled, alice.secret_key) = (true, "another".into());
        assert_eq!(wants("alice", "photos", None).check(&config), Err(AccessError::Denied));
    }
}
