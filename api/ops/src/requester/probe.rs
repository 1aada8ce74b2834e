//! Finds out what a requester may do, so that the console offers only that. Probes use the same
//! code as real requests, authorize nothing, and are not audited.
//!
//! A probe has no request headers and no object tags, so conditions on those are evaluated as if
//! they were absent.

use super::bucket_policies::BucketPolicies;
use super::{AccessQuery, Requester, identity_policies};
use crate::actions::{GET_OBJECT, LIST_BUCKET, LIST_VERSIONS, PUT_OBJECT};
use std::collections::BTreeSet;
use std::sync::Arc;
use tenfour_access::{ApplicablePolicies, Identity, NamedPolicy, Request};
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::Attributes;

const ARN_PREFIX: &str = "arn:aws:s3:::";
/// Maximum number of prefixes that are examined in one bucket.
const PREFIXES_MAX: usize = 200;

/// Any of these makes a prefix worth showing.
const BROWSING_ACTIONS: [&str; 3] = [LIST_BUCKET, GET_OBJECT, PUT_OBJECT];
const OBJECT_ACTIONS: [&str; 9] = [
    GET_OBJECT,
    PUT_OBJECT,
    "s3:GetObjectVersion",
    "s3:DeleteObject",
    "s3:DeleteObjectVersion",
    "s3:GetObjectTagging",
    "s3:GetObjectVersionTagging",
    "s3:PutObjectTagging",
    "s3:PutObjectVersionTagging",
];
const BUCKET_ACTIONS: [&str; 21] = [
    LIST_BUCKET,
    LIST_VERSIONS,
    "s3:DeleteBucket",
    "s3:GetBucketPolicy",
    "s3:PutBucketPolicy",
    "s3:GetBucketPublicAccessBlock",
    "s3:PutBucketPublicAccessBlock",
    "s3:GetBucketVersioning",
    "s3:PutBucketVersioning",
    "s3:GetBucketTagging",
    "s3:PutBucketTagging",
    "s3:GetLifecycleConfiguration",
    "s3:PutLifecycleConfiguration",
    "s3:GetEncryptionConfiguration",
    "s3:PutEncryptionConfiguration",
    "s3:GetBucketObjectLockConfiguration",
    "s3:PutBucketObjectLockConfiguration",
    "s3:GetBucketCORS",
    "s3:PutBucketCORS",
    "s3:GetBucketNotification",
    "s3:PutBucketNotification",
];

/// Probes one requester's permissions in one configuration.
pub struct Probe<'a> {
    config: &'a Config,
    requester: Requester,
    identity: Arc<Identity>,
    /// The resources in the requester's own policies, without `ARN_PREFIX`.
    own_resources: Vec<String>,
}

impl<'a> Probe<'a> {
    /// `identity` is that of `requester` in `config`.
    pub fn new(config: &'a Config, requester: &Requester, identity: Arc<Identity>) -> Self {
        let is_tls = requester
            .request_context()
            .is_some_and(|context| context.is_tls);
        let condition_keys = [
            ("aws:SecureTransport", if is_tls { "true" } else { "false" }),
            ("s3:authType", "REST-HEADER"),
            ("s3:signatureversion", "AWS4-HMAC-SHA256"),
        ];
        let mut probe = Self {
            config,
            requester: requester
                .unaudited()
                .with_condition_keys(owned(&condition_keys)),
            identity,
            own_resources: Vec::new(),
        };
        let policies = probe
            .identity
            .policies
            .iter()
            .chain(&probe.identity.session_policies);
        probe.own_resources = policies
            .flat_map(|policy| probe.resources_of(policy))
            .collect();
        probe
    }

    fn resources_of(&self, policy: &NamedPolicy) -> Vec<String> {
        let request = Request {
            principal: &self.identity.principal,
            action: "",
            resource: "",
            context: &self
                .requester
                .condition_context(self.config, &self.identity),
        };
        let arns = policy.policy.resource_prefixes(&request);
        arns.iter()
            .filter_map(|arn| Some(arn.strip_prefix(ARN_PREFIX)?.to_owned()))
            .collect()
    }

    /// Returns those of `s3:CreateBucket` and `s3:PutObject` that the requester's own rights allow
    /// for some bucket.
    pub fn actions_allowed_somewhere(&self) -> Vec<&'static str> {
        let is_allowed = |action: &str, names_object: bool| {
            let named = self
                .own_resources
                .iter()
                .flat_map(|name| [name.clone(), format!("{name}*"), format!("{name}*/*")]);
            let resources = named.chain(["*", "*/*"].map(str::to_owned));
            resources
                .filter(|name| name.contains('/') == names_object)
                .any(|name| {
                    let requester = self.requester.unaudited();
                    requester
                        .authorize(self.config, action, &format!("{ARN_PREFIX}{name}"))
                        .is_ok()
                })
        };
        let actions = ["s3:CreateBucket", PUT_OBJECT].into_iter();
        actions
            .filter(|action| is_allowed(action, *action == PUT_OBJECT))
            .collect()
    }

    /// Returns the actions that are allowed on the bucket, and on the object `key` or, without one,
    /// on all objects below `prefix`.
    pub fn allowed_actions(
        &self,
        bucket: &Bucket,
        prefix: &str,
        key: Option<&str>,
    ) -> Vec<&'static str> {
        let actions = BUCKET_ACTIONS.into_iter().chain(OBJECT_ACTIONS);
        actions
            .filter(|action| self.allows(bucket, action, prefix, key))
            .collect()
    }

    fn allows(
        &self,
        bucket: &Bucket,
        action: &'static str,
        prefix: &str,
        key: Option<&str>,
    ) -> bool {
        let request = self.requester.access_request(bucket.name.clone(), None);
        let request = if OBJECT_ACTIONS.contains(&action) {
            // Only a wildcard in a policy matches this `*`.
            let key = key.map_or_else(|| format!("{prefix}*"), str::to_owned);
            request
                .for_actions(&[action], Some(&key))
                .with_object(Some(Attributes::default()))
        } else {
            let listing_keys = [
                ("s3:prefix", prefix),
                ("s3:delimiter", "/"),
                ("s3:max-keys", "200"),
            ];
            request
                .for_actions(&[action], None)
                .with_condition_keys(owned(&listing_keys))
        };
        request.is_allowed(self.config)
    }

    fn browsing_rights(&self, bucket: &Bucket, prefix: &str) -> [bool; 3] {
        BROWSING_ACTIONS.map(|action| self.allows(bucket, action, prefix, None))
    }

    /// Returns the outermost prefixes below `parent` in which the requester may list, read or write
    /// although it may not in `parent`, such as its home directory.
    pub fn granted_prefixes(&self, bucket: &Bucket, parent: &str) -> Vec<String> {
        let settings = self.config.settings.get(&bucket.id);
        let policies =
            settings.and_then(|settings| BucketPolicies::for_bucket(&bucket.name, settings));
        let bucket_policy = policies
            .as_ref()
            .and_then(|policies| policies.policy.as_ref());
        let bucket_resources = bucket_policy
            .map(|policy| self.resources_of(policy))
            .unwrap_or_default();
        let candidates: BTreeSet<&str> = (self.own_resources.iter().chain(&bucket_resources))
            .filter_map(|resource| {
                let key = resource
                    .strip_prefix(bucket.name.as_str())?
                    .strip_prefix('/')?;
                key.get(..=key.rfind('/')?)
            })
            .filter(|prefix| prefix.len() > parent.len() && prefix.starts_with(parent))
            .collect();
        let mut granted: Vec<String> = Vec::new();
        if candidates.is_empty() {
            return granted;
        }
        let inherited_rights = self.browsing_rights(bucket, parent);
        for prefix in candidates.into_iter().take(PREFIXES_MAX) {
            // A prefix that adds no right may be in the bucket policy for somebody else, and must
            // not be revealed.
            let adds_right = || {
                let mut rights = self
                    .browsing_rights(bucket, prefix)
                    .into_iter()
                    .zip(inherited_rights);
                rights.any(|(is_allowed, is_inherited)| is_allowed && !is_inherited)
            };
            if !granted
                .last()
                .is_some_and(|outer| prefix.starts_with(outer))
                && adds_right()
            {
                granted.push(prefix.to_owned());
            }
        }
        granted
    }

    /// Whether the requester may list, read or write anywhere in the bucket. Access that everybody
    /// has does not count, so that the names of public buckets are not revealed.
    pub fn may_use(&self, bucket: &Bucket) -> bool {
        let access = |probe: &Self| {
            (
                probe.browsing_rights(bucket, ""),
                probe.granted_prefixes(bucket, ""),
            )
        };
        let own_access = access(self);
        if !own_access.0.contains(&true) && own_access.1.is_empty() {
            return false;
        }
        let anonymous =
            Requester::anonymous().with_request_context(self.requester.request_context());
        self.may_list_in_own_right(bucket)
            || own_access
                != access(&Self::new(
                    self.config,
                    &anonymous,
                    super::ANONYMOUS.clone(),
                ))
    }

    /// Whether the requester may list the bucket without the help of its policy or ACL.
    fn may_list_in_own_right(&self, bucket: &Bucket) -> bool {
        let policies = ApplicablePolicies {
            is_owner: self.identity.owner.as_ref() == Some(&bucket.owner),
            ..identity_policies(&self.identity)
        };
        let query = AccessQuery {
            action: LIST_BUCKET,
            resource: &format!("{ARN_PREFIX}{}", bucket.name),
        };
        let build_context = || {
            Arc::new(
                self.requester
                    .condition_context(self.config, &self.identity),
            )
        };
        self.requester
            .unaudited()
            .decide(&policies, &self.identity, query, build_context)
    }
}

fn owned(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}
