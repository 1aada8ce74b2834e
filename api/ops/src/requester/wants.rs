//! What somebody wants to do in a bucket.

use super::laws::{Laws, PublicAccess, minds_tags};
use super::{Arrival, Question, Requester, overwrite, rules_of};
use crate::actions::{self, PUT_OBJECT, is_of_existing, is_of_initiator};
use crate::facts::Fact;
use crate::stored_acls;
use crate::transfer::{AccessError, Asker, Authorise};
use crate::{Backend, OpError};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_access::{ACCOUNT, Context, Decision, Identity, PrincipalKind, Rules, condition_keys};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{Attributes, BucketName};

/// A request for a bucket, or for an object in it.
///
/// One that names no action is granted to the bucket's owner and root alone: what nobody has mapped to an action is theirs.
#[derive(Clone)]
pub struct Wants {
    who: Requester,
    bucket: BucketName,
    expected_owner: Option<String>,
    stores: EventKind,
    asks: Arc<Asks>,
}

#[derive(Default)]
struct Asks {
    /// All of them must be allowed.
    actions: Vec<&'static str>,
    /// The operation's main action. It determines which condition keys the request has.
    main_action: &'static str,
    key: Option<String>,
    resource: String,
    /// Condition keys that the operation knows, and the head of the request does not say.
    facts: Vec<(String, String)>,
    /// Prefixes, in lower case, of the condition keys that must not come from the head of the request.
    ignored: &'static [&'static str],
    object: Object,
    /// The canonical id of whoever initiated the multipart upload that the request is for.
    initiator: Option<String>,
    /// Another request that has to be allowed as well.
    prerequisite: Option<Wants>,
    /// What conditions may ask about it, for who asks.
    context: Mutex<Option<(Arc<Identity>, Arc<Context>)>>,
}

/// What is known of the object that a request is for, where policies or lists of grants may speak of it.
#[derive(Clone, Default)]
enum Object {
    #[default]
    NotLookedAt,
    Absent,
    Is(Attributes),
}

impl Wants {
    pub(super) fn new(who: Requester, bucket: BucketName, expected_owner: Option<&str>) -> Self {
        let expected_owner = expected_owner.map(str::to_owned);
        Self { who, bucket, expected_owner, stores: EventKind::Put, asks: Arc::default() }
    }

    /// The bucket's name.
    pub fn bucket(&self) -> &BucketName {
        &self.bucket
    }

    /// Who it is.
    pub fn who(&self) -> &Requester {
        &self.who
    }

    /// The same, of a request of which this is known.
    pub fn by(self, arrival: Option<&Arrival>) -> Self {
        Self { who: self.who.by(arrival), ..self }
    }

    /// The same, for another object of the request, which gets its own line in the audit log.
    pub fn logged_separately(&self, version_id: Option<&str>) -> Self {
        let mut wants = self.clone();
        if let Some(arrival) = &mut wants.who.arrival {
            arrival.trail = arrival.trail.branch(version_id);
        }
        wants
    }

    /// The same, when an object that it stores comes about in another way than by a PUT.
    pub fn storing(&self, how: EventKind) -> Self {
        Self { stores: how, ..self.clone() }
    }

    /// The same, for these actions on an object, or on the bucket.
    pub fn asking(&self, actions: &[&'static str], key: Option<&str>) -> Self {
        let (actions, key) = (actions.to_vec(), key.map(str::to_owned));
        let resource = self.resource(key.as_deref());
        let main_action = actions.first().copied().unwrap_or_default();
        self.with(Asks { actions, main_action, key, resource, ..Asks::default() })
    }

    /// The same, for another action as well.
    pub fn also(&self, action: &'static str) -> Self {
        self.with(Asks { actions: [&self.asks.actions[..], &[action]].concat(), ..self.asks.copy() })
    }

    /// The same, with condition keys that the head of the request does not say.
    pub fn knowing(&self, facts: Vec<(String, String)>) -> Self {
        if facts.is_empty() {
            return self.clone();
        }
        self.with(Asks { facts: [&self.asks.facts[..], &facts].concat(), ..self.asks.copy() })
    }

    /// Like [`Self::knowing`], and drops the keys of the request's head that start with one of these lower-case prefixes. For headers that the
    /// operation ignores: they must not satisfy a condition.
    pub fn replacing(&self, ignored: &'static [&'static str], facts: Vec<Fact>) -> Self {
        let kept = self.asks.facts.iter().filter(|(key, _)| !has_prefix(&key.to_ascii_lowercase(), ignored));
        self.with(Asks { ignored, facts: kept.cloned().chain(facts).collect(), ..self.asks.copy() })
    }

    /// Requires that another request is allowed too, whenever this one is authorized.
    pub fn requiring(&self, prerequisite: Self) -> Self {
        self.with(Asks { prerequisite: Some(prerequisite), ..self.asks.copy() })
    }

    /// Records who initiated the multipart upload.
    pub fn initiated_by(&self, initiator: Option<String>) -> Self {
        self.with(Asks { initiator, ..self.asks.copy() })
    }

    /// The same, when it is known which object it is for; `None`: there is none.
    pub fn seeing(&self, object: Option<Attributes>) -> Self {
        self.with(Asks { object: object.map_or(Object::Absent, Object::Is), ..self.asks.copy() })
    }

    fn with(&self, asks: Asks) -> Self {
        Self { asks: Arc::new(asks), ..self.clone() }
    }

    /// What belongs to the object that it is known to be for.
    pub fn seen(&self) -> Option<&Attributes> {
        match &self.asks.object {
            Object::Is(attributes) => Some(attributes),
            Object::NotLookedAt | Object::Absent => None,
        }
    }

    /// Whether it was looked for the object, and there was none.
    pub fn found_nothing(&self) -> bool {
        matches!(self.asks.object, Object::Absent)
    }

    /// Whether it was decided for an object that has other attributes, or for none.
    pub fn mistook(&self, object: &Attributes) -> bool {
        match &self.asks.object {
            Object::NotLookedAt => false,
            Object::Absent => true,
            Object::Is(seen) => seen != object,
        }
    }

    fn resource(&self, key: Option<&str>) -> String {
        match key {
            Some(key) => format!("arn:aws:s3:::{}/{key}", self.bucket),
            None => format!("arn:aws:s3:::{}", self.bucket),
        }
    }

    /// The bucket, by the cached version, or by the newest when that one refuses. For who signed nothing, that one was asked for before.
    pub async fn bucket_now(&self, backend: &dyn Backend) -> Result<Bucket, OpError> {
        match self.check(&backend.config()) {
            Err(_) if !self.who.is_anonymous() => Ok(self.check(&*backend.refresh_config().await?)?),
            decided => Ok(decided?),
        }
    }

    /// Whether the decision depends on the object, which has to be [looked at](Wants::seeing) first.
    pub fn depends_on_object(&self, config: &Config) -> bool {
        let settings = config.buckets.get(&self.bucket).and_then(|bucket| config.settings.get(&bucket.id));
        self.lacks_object(config, settings.map(|settings| &**settings))
    }

    fn lacks_object(&self, config: &Config, settings: Option<&BucketSettings>) -> bool {
        let is_unknown = matches!(self.asks.object, Object::NotLookedAt) && self.asks.key.is_some();
        // A PUT that brings tags or a list is about the new object, not about the one that is there.
        is_unknown
            && !self.asks.actions.contains(&PUT_OBJECT)
            && self.asks.actions.iter().any(|action| is_of_existing(action))
            && (settings
                .and_then(|settings| Laws::of(&self.bucket, settings))
                .is_some_and(|laws| laws.minds_tags)
                || settings.is_some_and(stored_acls::count)
                || self
                    .who
                    .session
                    .iter()
                    .any(|session| session.policies.iter().any(|text| minds_tags(text)))
                || identities_mind_tags(config))
    }

    /// Whether who asks may also do this to the same object. Only asked: nothing is refused if not.
    pub fn may(&self, config: &Config, action: &'static str) -> bool {
        self.with(Asks { actions: vec![action], prerequisite: None, ..self.asks.copy() }).is_allowed(config)
    }

    /// Whether it is allowed. A denial is not recorded for the audit log.
    pub fn is_allowed(&self, config: &Config) -> bool {
        Self { who: self.who.aside(), ..self.clone() }.check(config).is_ok()
    }

    /// The attributes that a GET or HEAD may report. Tags, retention and legal hold each need a permission of their own.
    pub fn visible<'a>(&self, config: &Config, attributes: &'a Attributes) -> Cow<'a, Attributes> {
        let denies = |operation| {
            let is_version = self.asks.main_action == "s3:GetObjectVersion";
            let wants = self.seeing(Some(attributes.clone()));
            !actions::of(operation, is_version)
                .unwrap_or_default()
                .iter()
                .all(|action| wants.may(config, action))
        };
        let mut visible = Cow::Borrowed(attributes);
        if !attributes.tags.is_empty() && denies("GetObjectTagging") {
            visible.to_mut().tags.clear();
        }
        if attributes.retention.is_some() && denies("GetObjectRetention") {
            visible.to_mut().retention = None;
        }
        if (attributes.legal_hold || attributes.hold_was_set) && denies("GetObjectLegalHold") {
            let visible = visible.to_mut();
            (visible.legal_hold, visible.hold_was_set) = (false, false);
        }
        visible
    }

    /// Who asks, and the bucket, if both are there and the bucket's owner is the one that the client expects.
    fn enter(&self, config: &Config) -> Result<(Arc<Identity>, Bucket), AccessError> {
        let identity = self.who.identity(config)?;
        let bucket = config.buckets.get(&self.bucket).ok_or(AccessError::NoSuchBucket)?;
        // Clients name the account, those of release 0.1 the access key.
        let is_expected = |owner: &String| *owner == bucket.owner || owner == ACCOUNT;
        if self.expected_owner.as_ref().is_none_or(is_expected) {
            Ok((identity, bucket.clone()))
        } else {
            Err(AccessError::Denied)
        }
    }

    fn decide(&self, config: &Config, identity: &Arc<Identity>, bucket: &Bucket) -> bool {
        let owns = identity.owner.as_ref() == Some(&bucket.owner);
        let settings = config.settings.get(&bucket.id).map(|settings| &**settings);
        let is_root = identity.principal.kind == PrincipalKind::Root;
        let refused = |reason: &str| Decision { is_allowed: false, reason: reason.to_owned() };
        let asked = |action| Question { action, resource: &self.asks.resource };
        if self.asks.actions.is_empty() {
            let is_limited = identity.boundary.is_some() || !identity.session.is_empty();
            let is_allowed = !is_limited && (owns || is_root);
            return is_allowed
                || self.who.note(identity, asked(""), refused("the owner and root alone may do that"));
        }
        if !is_root && self.lacks_object(config, settings) {
            let why = refused("policies speak of the object's tags, and it was not looked at");
            return self.who.note(identity, asked(""), why);
        }
        let laws = settings.and_then(|settings| Laws::of(&self.bucket, settings));
        if laws.as_ref().is_some_and(|laws| laws.policy.is_none() && !is_root) {
            return self.who.note(identity, asked(""), refused("the bucket's policy cannot be read"));
        }
        self.asks.actions.iter().all(|action| {
            let is_initiator = identity.owner.is_some() && identity.owner == self.asks.initiator;
            let granted = if is_initiator && is_of_initiator(action) {
                Some("the initiator of an upload may list its parts and abort it".to_owned())
            } else {
                settings.and_then(|settings| self.granted(bucket, settings, identity, action))
            };
            let rules = Rules {
                resource: laws.as_ref().and_then(|laws| laws.policy.as_ref()),
                restricts_public: laws.as_ref().is_some_and(|laws| laws.restricts_public),
                owns,
                granted: granted.as_deref(),
                ..rules_of(identity)
            };
            self.who.decide(&rules, identity, asked(action), || self.context(config, identity))
        })
    }

    /// Which access control list lets who asks do this: that of the bucket, or that of the object, which stands among its attributes.
    fn granted(
        &self,
        bucket: &Bucket,
        settings: &BucketSettings,
        identity: &Identity,
        action: &str,
    ) -> Option<String> {
        // Who may put an object may say who else may use it.
        let is_put = action == "s3:PutObjectAcl" && self.asks.actions.contains(&PUT_OBJECT);
        let action = if is_put { PUT_OBJECT } else { action };
        let ignores_public = || PublicAccess::of(settings).ignores_acls;
        stored_acls::allow((bucket, settings), self.seen(), identity, action, ignores_public)
    }

    fn context(&self, config: &Config, identity: &Arc<Identity>) -> Arc<Context> {
        let mut known = self.asks.context.lock();
        if let Some((_, context)) = known.as_ref().filter(|(of, _)| Arc::ptr_eq(of, identity)) {
            return context.clone();
        }
        let mut context = self.who.context(config, identity);
        // What the operation knows counts, not what the head says beside it.
        context.retain(|key| !has_prefix(key, self.asks.ignored));
        overwrite(&mut context, &self.asks.facts);
        context.retain(|key| condition_keys::applies_to(key, self.asks.main_action));
        for (name, value) in self.seen().iter().flat_map(|object| &object.tags) {
            context.add(&format!("s3:ExistingObjectTag/{name}"), &**value);
        }
        let context = Arc::new(context);
        *known = Some((identity.clone(), context.clone()));
        context
    }
}

impl Asks {
    fn copy(&self) -> Self {
        Self {
            actions: self.actions.clone(),
            main_action: self.main_action,
            key: self.key.clone(),
            resource: self.resource.clone(),
            facts: self.facts.clone(),
            ignored: self.ignored,
            object: self.object.clone(),
            initiator: self.initiator.clone(),
            prerequisite: self.prerequisite.clone(),
            context: Mutex::default(),
        }
    }
}

fn has_prefix(key: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether a policy of anybody may bind something to the tags of objects.
fn identities_mind_tags(config: &Config) -> bool {
    /// The number of such documents.
    #[derive(Default)]
    struct MindTags(usize);
    let count = |text: Option<&String>| usize::from(text.is_some_and(|text| minds_tags(text)));
    let update = |known: &Arc<MindTags>, other: &Config| {
        let changes = other.identities.documents.diff(&config.identities.documents);
        Arc::new(MindTags(changes.fold(known.0, |sum, (_, old, new)| sum + count(new) - count(old))))
    };
    config.derive(update).0 > 0
}

impl Authorise for Wants {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let (identity, bucket) = self.enter(config)?;
        if let Some(prerequisite) = &self.asks.prerequisite {
            prerequisite.check(config)?;
        }
        if self.decide(config, &identity, &bucket) { Ok(bucket) } else { Err(AccessError::Denied) }
    }

    fn bucket_name(&self) -> Option<&BucketName> {
        Some(&self.bucket)
    }

    fn writer(&self, config: &Config) -> Option<String> {
        self.who.identity(config).ok()?.principal.canonical_id.clone()
    }

    fn asker(&self) -> Asker {
        let arrival = self.who.arrival.as_ref();
        let address = arrival.and_then(|arrival| arrival.address);
        let user = if self.who.is_anonymous() { "anonymous" } else { &self.who.access_key };
        Asker {
            user: user.to_owned(),
            address: address.map(|address| address.to_canonical().to_string()).unwrap_or_default(),
            request: arrival.map(|arrival| arrival.id.to_string()).unwrap_or_default(),
            stores: self.stores,
        }
    }
}

/// Gets as far as to what the decision depends on. Nothing that it finds is told to the client before the decision.
pub struct Visitor<'a>(pub &'a Wants);

impl Visitor<'_> {
    /// Refuses who is not known, and a bucket that is not there.
    pub async fn enter(&self, backend: &dyn Backend) -> Result<Bucket, OpError> {
        match self.check(&backend.config()) {
            Err(_) if !self.0.who.is_anonymous() => Ok(self.check(&*backend.refresh_config().await?)?),
            decided => Ok(decided?),
        }
    }
}

impl Authorise for Visitor<'_> {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        self.0.enter(config).map(|(_, bucket)| bucket)
    }
}
