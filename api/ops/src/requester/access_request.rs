//! Authorizes requests for a bucket and its objects.

use super::bucket_policies::{ParsedBucketPolicy, PublicAccessBlock, may_use_object_tags};
use super::{
    ActionOnResource, RequestContext, Requester, Verdict, applicable_identity_policies,
    overwrite_condition_keys,
};
use crate::actions::{self, PUT_OBJECT, is_allowed_for_initiator, may_depend_on_existing_object};
use crate::condition_keys::ConditionKeyValue;
use crate::stored_acls;
use crate::transfer::{AccessError, Authorize, EventOrigin};
use crate::{Backend, OpError};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::sync::Arc;
use tenfour_access::{
    ACCOUNT_ID, ApplicablePolicies, ConditionContext, Decision, Identity, PrincipalKind,
    condition_keys,
};
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_metadata_client::api::index::EventKind;
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::{Attributes, BucketName};

/// A request to be authorized, for a bucket or for an object in it.
///
/// A request that lists no IAM actions is allowed only for the bucket's owner and root. An
/// operation therefore fails closed if its code never sets the actions.
#[derive(Clone)]
pub struct AccessRequest {
    requester: Requester,
    bucket_name: BucketName,
    expected_owner: Option<String>,
    event_kind: EventKind,
    details: Arc<AccessDetails>,
}

#[derive(Default)]
struct AccessDetails {
    /// The IAM actions that must all be allowed.
    actions: Vec<&'static str>,
    /// The first of the operation's actions. It determines which condition keys the request has.
    main_action: &'static str,
    object_key: Option<String>,
    resource: String,
    /// Condition keys and their values, supplied by the operation rather than by the request's
    /// headers.
    extra_condition_keys: Vec<(String, String)>,
    /// Lower-case prefixes of the condition keys that must not be taken from the request's headers.
    ignored_condition_key_prefixes: &'static [&'static str],
    object_state: ObjectState,
    /// Canonical id of the principal that initiated the multipart upload, if the request is about
    /// one.
    upload_initiator_id: Option<String>,
    /// Another request that has to be allowed as well.
    prerequisite: Option<AccessRequest>,
    /// The IAM condition keys built by `condition_context`, and the identity for which they were
    /// built.
    cached_context: Mutex<Option<(Arc<Identity>, Arc<ConditionContext>)>>,
}

/// The known state of the requested object. Policies and ACLs may depend on it.
#[derive(Clone, Default)]
enum ObjectState {
    #[default]
    Unknown,
    Absent,
    Present(Attributes),
    /// The object is assumed to have whichever tags allow the request.
    FavorableTags,
}

impl AccessRequest {
    pub(super) fn new(
        requester: Requester,
        bucket_name: BucketName,
        expected_owner: Option<&str>,
    ) -> Self {
        let expected_owner = expected_owner.map(str::to_owned);
        Self {
            requester,
            bucket_name,
            expected_owner,
            event_kind: EventKind::Put,
            details: Arc::default(),
        }
    }

    pub fn bucket(&self) -> &BucketName {
        &self.bucket_name
    }

    pub fn requester(&self) -> &Requester {
        &self.requester
    }

    pub fn with_request_context(self, request_context: Option<&RequestContext>) -> Self {
        Self {
            requester: self.requester.with_request_context(request_context),
            ..self
        }
    }

    /// Returns a copy that gets its own entry in the audit log. A request that accesses several
    /// objects uses one such copy for each additional object.
    pub fn with_separate_audit_entry(&self, version_id: Option<&str>) -> Self {
        let mut request = self.clone();
        if let Some(request_context) = &mut request.requester.request_context {
            request_context.audit_trail = request_context.audit_trail.add_object_trail(version_id);
        }
        request
    }

    /// Records that the request failed with the S3 error `code`.
    ///
    /// The audit log names the resource of the first recorded verdict. If there is no verdict, or
    /// it concerns another resource, this also records a denial for this request's resource.
    pub fn record_failure(&self, code: &str) {
        let Some(request_context) = self.requester.request_context() else {
            return;
        };
        request_context.audit_trail().record_error(code);
        let (principal_arn, reason) = match request_context.first_verdict() {
            Some(verdict) if verdict.resource_arn == self.details.resource => return,
            Some(Verdict {
                principal_arn,
                action,
                resource_arn,
                decision,
            }) => (
                principal_arn,
                format!("{action} on {resource_arn}: {}", decision.reason),
            ),
            None => (
                String::new(),
                "the request failed before any policy was evaluated".to_owned(),
            ),
        };
        request_context.record_verdict(Verdict {
            principal_arn,
            action: self.details.main_action.to_owned(),
            resource_arn: self.details.resource.clone(),
            decision: Decision {
                is_allowed: false,
                reason,
            },
        });
    }

    /// Returns a copy that reports `event_kind` in bucket notifications, instead of the default
    /// `EventKind::Put`.
    pub fn with_event_kind(&self, event_kind: EventKind) -> Self {
        Self {
            event_kind,
            ..self.clone()
        }
    }

    /// Returns a request with the same requester and bucket, but for `actions`. Its resource is the
    /// object `key`, or the bucket if `key` is `None`. This request's extra condition keys, object
    /// attributes and prerequisite are not kept.
    pub fn for_actions(&self, actions: &[&'static str], key: Option<&str>) -> Self {
        let actions = actions.to_vec();
        let key = key.map(str::to_owned);
        let resource_arn = self.build_resource_arn(key.as_deref());
        let main_action = actions.first().copied().unwrap_or_default();
        self.with_details(AccessDetails {
            actions,
            main_action,
            object_key: key,
            resource: resource_arn,
            ..AccessDetails::default()
        })
    }

    /// Returns the same request for the object `key`.
    pub fn for_key(self, key: &str) -> Self {
        let details = Arc::new(AccessDetails {
            actions: self.details.actions.clone(),
            main_action: self.details.main_action,
            object_key: Some(key.to_owned()),
            resource: self.build_resource_arn(Some(key)),
            extra_condition_keys: self.details.extra_condition_keys.clone(),
            ignored_condition_key_prefixes: self.details.ignored_condition_key_prefixes,
            prerequisite: self.details.prerequisite.clone(),
            ..AccessDetails::default()
        });
        Self { details, ..self }
    }

    /// Adds an action that must also be allowed.
    pub fn with_required_action(&self, action: &'static str) -> Self {
        self.with_details(AccessDetails {
            actions: [&self.details.actions[..], &[action]].concat(),
            ..self.details.clone_without_cached_context()
        })
    }

    /// Adds condition keys that do not come from the request's headers.
    pub fn with_condition_keys(&self, extra_condition_keys: Vec<(String, String)>) -> Self {
        if extra_condition_keys.is_empty() {
            return self.clone();
        }
        self.with_details(AccessDetails {
            extra_condition_keys: [
                &self.details.extra_condition_keys[..],
                &extra_condition_keys,
            ]
            .concat(),
            ..self.details.clone_without_cached_context()
        })
    }

    /// Like [`Self::with_condition_keys`], but first drops the existing condition keys that start
    /// with one of `ignored_condition_key_prefixes`. The prefixes must be in lower case.
    ///
    /// This keeps a client from satisfying a policy condition with a header that the operation
    /// ignores.
    pub fn with_replaced_condition_keys(
        &self,
        ignored_condition_key_prefixes: &'static [&'static str],
        extra_condition_keys: Vec<ConditionKeyValue>,
    ) -> Self {
        let retained_keys = self.details.extra_condition_keys.iter().filter(|(key, _)| {
            !has_any_prefix(&key.to_ascii_lowercase(), ignored_condition_key_prefixes)
        });
        self.with_details(AccessDetails {
            ignored_condition_key_prefixes,
            extra_condition_keys: retained_keys.cloned().chain(extra_condition_keys).collect(),
            ..self.details.clone_without_cached_context()
        })
    }

    /// Adds a request that must also be allowed each time this one is authorized.
    pub fn with_prerequisite(&self, prerequisite: Self) -> Self {
        self.with_details(AccessDetails {
            prerequisite: Some(prerequisite),
            ..self.details.clone_without_cached_context()
        })
    }

    /// Returns a copy that records the canonical id of the principal that initiated the multipart
    /// upload.
    pub fn with_upload_initiator(&self, upload_initiator_id: Option<String>) -> Self {
        self.with_details(AccessDetails {
            upload_initiator_id,
            ..self.details.clone_without_cached_context()
        })
    }

    /// Attaches the requested object's attributes; `None` means that the object does not exist.
    pub fn with_object_attributes(&self, attributes: Option<Attributes>) -> Self {
        self.with_details(AccessDetails {
            object_state: attributes.map_or(ObjectState::Absent, ObjectState::Present),
            ..self.details.clone_without_cached_context()
        })
    }

    fn with_details(&self, details: AccessDetails) -> Self {
        Self {
            details: Arc::new(details),
            ..self.clone()
        }
    }

    /// Returns the requested object's attributes, if the object was looked up and exists.
    pub fn object_attributes(&self) -> Option<&Attributes> {
        match &self.details.object_state {
            ObjectState::Present(attributes) => Some(attributes),
            _ => None,
        }
    }

    /// Returns whether the object was looked up and does not exist.
    pub fn is_object_absent(&self) -> bool {
        matches!(self.details.object_state, ObjectState::Absent)
    }

    /// Returns whether the object's current `attributes` differ from those attached to this
    /// request. Returns `false` if the object was never looked up.
    pub fn is_stale_for(&self, attributes: &Attributes) -> bool {
        match &self.details.object_state {
            ObjectState::Unknown => false,
            ObjectState::Absent | ObjectState::FavorableTags => true,
            ObjectState::Present(object_attributes) => object_attributes != attributes,
        }
    }

    fn build_resource_arn(&self, key: Option<&str>) -> String {
        match key {
            Some(key) => ["arn:aws:s3:::", self.bucket_name.as_str(), "/", key].concat(),
            None => format!("arn:aws:s3:::{}", self.bucket_name),
        }
    }

    /// Authorizes the request against the gateway's cached cluster configuration, and returns the
    /// bucket. On failure, refreshes the configuration and retries.
    ///
    /// An anonymous request is not retried here. The protocol front end refreshes the configuration
    /// for such requests, at a limited rate.
    pub async fn authorize_with_refresh(&self, backend: &dyn Backend) -> Result<Bucket, OpError> {
        match self.check(&backend.config()) {
            Err(_) if !self.requester.is_anonymous() => {
                Ok(self.check(&*backend.refresh_config().await?)?)
            }
            result => Ok(result?),
        }
    }

    /// Returns whether authorization needs the object's attributes. If so, the caller must look
    /// them up and attach them with [`AccessRequest::with_object_attributes`].
    pub fn needs_object_lookup(&self, config: &Config) -> bool {
        let settings = config
            .buckets
            .get(&self.bucket_name)
            .and_then(|bucket| config.settings.get(&bucket.id));
        self.needs_object_state(config, settings.map(|settings| &**settings))
    }

    fn needs_object_state(&self, config: &Config, settings: Option<&BucketSettings>) -> bool {
        let is_object_state_unknown = matches!(self.details.object_state, ObjectState::Unknown)
            && self.details.object_key.is_some();
        // A PUT never needs the existing object, because only the new object's tags and ACL matter.
        is_object_state_unknown
            && !self.details.actions.contains(&PUT_OBJECT)
            && self
                .details
                .actions
                .iter()
                .any(|action| may_depend_on_existing_object(action))
            && (settings
                .and_then(|settings| ParsedBucketPolicy::for_bucket(&self.bucket_name, settings))
                .is_some_and(|parsed_policy| parsed_policy.uses_object_tags)
                || settings.is_some_and(stored_acls::are_enabled)
                || self.requester.session.iter().any(|session| {
                    session
                        .policies
                        .iter()
                        .any(|policy_text| may_use_object_tags(policy_text))
                })
                || identity_policies_use_tags(config))
    }

    /// Returns whether the requester may also perform `action` on the same object. The decision is
    /// not audited, and a denial does not fail this request.
    pub fn also_allows(&self, config: &Config, action: &'static str) -> bool {
        self.with_details(AccessDetails {
            actions: vec![action],
            prerequisite: None,
            ..self.details.clone_without_cached_context()
        })
        .is_allowed(config)
    }

    /// Returns whether the request is allowed, without recording the decision in the audit log.
    pub fn is_allowed(&self, config: &Config) -> bool {
        Self {
            requester: self.requester.unaudited(),
            ..self.clone()
        }
        .check(config)
        .is_ok()
    }

    /// Returns the attributes that a GET or HEAD may report. Tags, retention and legal hold each
    /// need a separate permission, and are left out without it.
    pub fn visible_attributes<'a>(
        &self,
        config: &Config,
        attributes: &'a Attributes,
    ) -> Cow<'a, Attributes> {
        let is_operation_denied = |operation_name| {
            let has_version_id = self.details.main_action == "s3:GetObjectVersion";
            let request = self.with_object_attributes(Some(attributes.clone()));
            !actions::for_operation(operation_name, has_version_id)
                .unwrap_or_default()
                .iter()
                .all(|action| request.also_allows(config, action))
        };
        let mut visible_attributes = Cow::Borrowed(attributes);
        if !attributes.tags.is_empty() && is_operation_denied("GetObjectTagging") {
            visible_attributes.to_mut().tags.clear();
        }
        if attributes.retention.is_some() && is_operation_denied("GetObjectRetention") {
            visible_attributes.to_mut().retention = None;
        }
        if (attributes.legal_hold || attributes.hold_was_set)
            && is_operation_denied("GetObjectLegalHold")
        {
            let visible_attributes = visible_attributes.to_mut();
            (
                visible_attributes.legal_hold,
                visible_attributes.hold_was_set,
            ) = (false, false);
        }
        visible_attributes
    }

    /// Resolves the requester and the bucket, and checks the expected bucket owner.
    fn resolve_identity_and_bucket(
        &self,
        config: &Config,
    ) -> Result<(Arc<Identity>, Bucket), AccessError> {
        let identity = self.requester.identity(config)?;
        let bucket = config
            .buckets
            .get(&self.bucket_name)
            .ok_or(AccessError::NoSuchBucket)?;
        // S3 clients send the account id as the expected bucket owner. Clients written for tenfour
        // 0.1 send the owner's access key.
        let is_expected_owner = |owner: &String| *owner == bucket.owner || owner == ACCOUNT_ID;
        if self.expected_owner.as_ref().is_none_or(is_expected_owner) {
            Ok((identity, bucket.clone()))
        } else {
            Err(AccessError::Denied)
        }
    }

    fn evaluate_and_record(
        &self,
        config: &Config,
        identity: &Arc<Identity>,
        bucket: &Bucket,
    ) -> bool {
        let is_bucket_owner = identity.canonical_id.as_ref() == Some(&bucket.owner);
        let settings = config.settings.get(&bucket.id).map(|settings| &**settings);
        let is_root = identity.principal.kind == PrincipalKind::Root;
        let make_denial = |reason: &str| Decision {
            is_allowed: false,
            reason: reason.to_owned(),
        };
        let action_on_resource = |action| ActionOnResource {
            action,
            resource: &self.details.resource,
        };
        if self.details.actions.is_empty() {
            let has_limiting_policies =
                identity.permissions_boundary.is_some() || !identity.session_policies.is_empty();
            let is_allowed = !has_limiting_policies && (is_bucket_owner || is_root);
            return is_allowed
                || self.requester.record_decision(
                    identity,
                    action_on_resource(""),
                    make_denial("only the bucket owner and root may perform this operation"),
                );
        }
        if !is_root && self.needs_object_state(config, settings) {
            let decision =
                make_denial("the policies depend on the object's tags, which were not looked up");
            return self
                .requester
                .record_decision(identity, action_on_resource(""), decision);
        }
        let parsed_policy = settings
            .and_then(|settings| ParsedBucketPolicy::for_bucket(&self.bucket_name, settings));
        if parsed_policy
            .as_ref()
            .is_some_and(|parsed_policy| parsed_policy.policy.is_none() && !is_root)
        {
            return self.requester.record_decision(
                identity,
                action_on_resource(""),
                make_denial("the bucket's policy cannot be parsed"),
            );
        }
        self.details.actions.iter().all(|action| {
            let is_initiator = identity.canonical_id.is_some()
                && identity.canonical_id == self.details.upload_initiator_id;
            let allow_reason = if is_initiator && is_allowed_for_initiator(action) {
                Some("the initiator of an upload may list its parts and abort it".to_owned())
            } else {
                settings
                    .and_then(|settings| self.find_acl_grant(bucket, settings, identity, action))
            };
            let applicable_policies = ApplicablePolicies {
                resource_policy: parsed_policy
                    .as_ref()
                    .and_then(|parsed| parsed.policy.as_ref()),
                restrict_public_buckets: parsed_policy
                    .as_ref()
                    .is_some_and(|parsed| parsed.restrict_public_buckets),
                is_bucket_owner,
                acl_allow_reason: allow_reason.as_deref(),
                ..applicable_identity_policies(identity)
            };
            self.requester.evaluate_and_record(
                &applicable_policies,
                identity,
                action_on_resource(action),
                || self.condition_context(config, identity),
            )
        })
    }

    /// Returns a description of the grant in the bucket's or the object's ACL that allows `action`,
    /// if there is one.
    fn find_acl_grant(
        &self,
        bucket: &Bucket,
        settings: &BucketSettings,
        identity: &Identity,
        action: &str,
    ) -> Option<String> {
        // Permission to put an object includes setting its ACL in the same request.
        let is_acl_in_put_request =
            action == "s3:PutObjectAcl" && self.details.actions.contains(&PUT_OBJECT);
        let action = if is_acl_in_put_request {
            PUT_OBJECT
        } else {
            action
        };
        let ignores_public_acls = || PublicAccessBlock::from_settings(settings).ignore_public_acls;
        stored_acls::find_grant(
            bucket,
            settings,
            self.object_attributes(),
            identity,
            action,
            ignores_public_acls,
        )
    }

    fn condition_context(
        &self,
        config: &Config,
        identity: &Arc<Identity>,
    ) -> Arc<ConditionContext> {
        let mut cached_context = self.details.cached_context.lock();
        if let Some((_, context)) = cached_context
            .as_ref()
            .filter(|(cached_identity, _)| Arc::ptr_eq(cached_identity, identity))
        {
            return context.clone();
        }
        let mut context = self.requester.condition_context(config, identity);
        // The operation's condition keys override those from the headers.
        context.retain(|key| !has_any_prefix(key, self.details.ignored_condition_key_prefixes));
        overwrite_condition_keys(&mut context, &self.details.extra_condition_keys);
        context.retain(|key| condition_keys::applies_to_action(key, self.details.main_action));
        for (tag_name, value) in self
            .object_attributes()
            .iter()
            .flat_map(|attributes| &attributes.tags)
        {
            context.add(&format!("s3:ExistingObjectTag/{tag_name}"), &**value);
        }
        if matches!(self.details.object_state, ObjectState::FavorableTags) {
            context.assume_favorable_object_tags();
        }
        let context = Arc::new(context);
        *cached_context = Some((identity.clone(), context.clone()));
        context
    }
}

impl AccessDetails {
    fn clone_without_cached_context(&self) -> Self {
        Self {
            actions: self.actions.clone(),
            main_action: self.main_action,
            object_key: self.object_key.clone(),
            resource: self.resource.clone(),
            extra_condition_keys: self.extra_condition_keys.clone(),
            ignored_condition_key_prefixes: self.ignored_condition_key_prefixes,
            object_state: self.object_state.clone(),
            upload_initiator_id: self.upload_initiator_id.clone(),
            prerequisite: self.prerequisite.clone(),
            cached_context: Mutex::default(),
        }
    }
}

fn has_any_prefix(key: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns whether any identity policy may have conditions on object tags.
fn identity_policies_use_tags(config: &Config) -> bool {
    /// Number of IAM documents that may refer to object tags.
    #[derive(Default)]
    struct TagPolicyCount(usize);
    let one_if_uses_tags =
        |text: Option<&String>| usize::from(text.is_some_and(|text| may_use_object_tags(text)));
    let update_count = |previous_count: &Arc<TagPolicyCount>, previous_config: &Config| {
        let changed_documents = previous_config
            .identities
            .documents
            .diff(&config.identities.documents);
        Arc::new(TagPolicyCount(changed_documents.fold(
            previous_count.0,
            |count, (_, old_document, new_document)| {
                count + one_if_uses_tags(new_document) - one_if_uses_tags(old_document)
            },
        )))
    };
    config.get_or_derive(update_count).0 > 0
}

impl Authorize for AccessRequest {
    fn fair_queue_name(&self, config: &Config) -> String {
        self.requester.share_name(config)
    }

    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let (identity, bucket) = self.resolve_identity_and_bucket(config)?;
        if let Some(prerequisite) = &self.details.prerequisite {
            prerequisite.check(config)?;
        }
        if self.evaluate_and_record(config, &identity, &bucket) {
            Ok(bucket)
        } else {
            Err(AccessError::Denied)
        }
    }

    fn bucket_name(&self) -> Option<&BucketName> {
        Some(&self.bucket_name)
    }

    fn writer(&self, config: &Config) -> Option<String> {
        self.requester
            .identity(config)
            .ok()?
            .principal
            .canonical_id
            .clone()
    }

    fn event_origin(&self) -> EventOrigin {
        let request_context = self.requester.request_context.as_ref();
        let client_ip = request_context.and_then(|context| context.client_ip);
        let access_key = if self.requester.is_anonymous() {
            "anonymous"
        } else {
            &self.requester.access_key
        };
        EventOrigin {
            access_key: access_key.to_owned(),
            client_ip: client_ip
                .map(|ip| ip.to_canonical().to_string())
                .unwrap_or_default(),
            request_id: request_context
                .map(|context| context.request_id.to_string())
                .unwrap_or_default(),
            event_kind: self.event_kind,
        }
    }
}

/// Authorizes the gateway's own lookup of an object's attributes, when a request's authorization
/// depends on them. It checks the credentials and the bucket, but no policies or ACLs. The lookup's
/// result must therefore not reach the client before the request itself is authorized.
pub struct LookupAuthorizer<'a>(pub &'a AccessRequest);

impl LookupAuthorizer<'_> {
    /// Returns the bucket, without evaluating policies or ACLs. Fails if the requester is unknown
    /// or the bucket does not exist.
    pub async fn resolve_bucket(&self, backend: &dyn Backend) -> Result<Bucket, OpError> {
        match self.check(&backend.config()) {
            Err(_) if !self.0.requester.is_anonymous() => {
                Ok(self.check(&*backend.refresh_config().await?)?)
            }
            result => Ok(result?),
        }
    }
}

impl Authorize for LookupAuthorizer<'_> {
    fn fair_queue_name(&self, config: &Config) -> String {
        self.0.fair_queue_name(config)
    }

    /// A request that is denied whatever the object's tags are must cost the other store nothing.
    fn may_read_import_source(&self, config: &Config) -> bool {
        let details = AccessDetails {
            object_state: ObjectState::FavorableTags,
            ..self.0.details.clone_without_cached_context()
        };
        self.0.with_details(details).is_allowed(config)
    }

    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        self.0
            .resolve_identity_and_bucket(config)
            .map(|(_, bucket)| bucket)
    }
}
