//! Determines which actions a requester may perform, so that the web console offers only those.
//! Each action is tested with a probe, which is a trial authorization. A probe uses the same code
//! as a real request, but grants no access and is not audited.
//!
//! A probe has no request headers or object tags, so it lacks the condition keys derived from them.

use super::bucket_policies::ParsedBucketPolicy;
use super::{ActionOnResource, Requester, applicable_identity_policies};
use crate::actions::{GET_OBJECT, LIST_BUCKET, LIST_VERSIONS, PUT_OBJECT};
use std::collections::BTreeSet;
use std::sync::Arc;
use tenfour_access::{ApplicablePolicies, Identity, NamedPolicy, Request};
use tenfour_metadata_client::api::{Bucket, Config};
use tenfour_types::Attributes;

const ARN_PREFIX: &str = "arn:aws:s3:::";
/// Maximum number of candidate key prefixes that `prefixes_with_extra_access` examines in one
/// bucket.
const CANDIDATE_PREFIXES_MAX: usize = 200;

/// The web console shows a key prefix as a folder if any of these actions is allowed on it.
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

/// Probes one requester's permissions under one cluster configuration.
pub struct PermissionProbe<'a> {
    config: &'a Config,
    requester: Requester,
    identity: Arc<Identity>,
    /// The literal prefixes, before any wildcard, of the resource ARNs in the requester's identity
    /// and session policies. `ARN_PREFIX` is stripped, so each starts with a bucket name.
    identity_resource_prefixes: Vec<String>,
}

impl<'a> PermissionProbe<'a> {
    /// `identity` must be the result of `requester.identity(config)`.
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
                .with_condition_keys(to_owned_pairs(&condition_keys)),
            identity,
            identity_resource_prefixes: Vec::new(),
        };
        let policies = probe
            .identity
            .identity_policies
            .iter()
            .chain(&probe.identity.session_policies);
        probe.identity_resource_prefixes = policies
            .flat_map(|policy| probe.resource_prefixes_in(policy))
            .collect();
        probe
    }

    fn resource_prefixes_in(&self, policy: &NamedPolicy) -> Vec<String> {
        let request = Request {
            principal: &self.identity.principal,
            action: "",
            resource: "",
            context: &self
                .requester
                .condition_context(self.config, &self.identity),
        };
        let arn_prefixes = policy.policy.resource_prefixes(&request);
        arn_prefixes
            .iter()
            .filter_map(|arn| Some(arn.strip_prefix(ARN_PREFIX)?.to_owned()))
            .collect()
    }

    /// Returns those of `s3:CreateBucket` and `s3:PutObject` that the requester may perform on at
    /// least one bucket. Bucket policies and ACLs are not considered.
    pub fn actions_allowed_somewhere(&self) -> Vec<&'static str> {
        let is_allowed = |action: &str, is_object_action: bool| {
            let resource_patterns =
                self.identity_resource_prefixes
                    .iter()
                    .flat_map(|resource_prefix| {
                        [
                            resource_prefix.clone(),
                            format!("{resource_prefix}*"),
                            format!("{resource_prefix}*/*"),
                        ]
                    });
            let resources = resource_patterns.chain(["*", "*/*"].map(str::to_owned));
            resources
                .filter(|resource| resource.contains('/') == is_object_action)
                .any(|resource| {
                    let requester = self.requester.unaudited();
                    requester
                        .authorize_account_action(
                            self.config,
                            action,
                            &format!("{ARN_PREFIX}{resource}"),
                        )
                        .is_ok()
                })
        };
        let actions = ["s3:CreateBucket", PUT_OBJECT].into_iter();
        actions
            .filter(|action| is_allowed(action, *action == PUT_OBJECT))
            .collect()
    }

    /// Returns the actions that are allowed on the bucket and on the object `key`. If `key` is
    /// `None`, an object action is returned only if it is allowed on all objects below `prefix`.
    pub fn allowed_actions(
        &self,
        bucket: &Bucket,
        prefix: &str,
        key: Option<&str>,
    ) -> Vec<&'static str> {
        let actions = BUCKET_ACTIONS.into_iter().chain(OBJECT_ACTIONS);
        actions
            .filter(|action| self.is_action_allowed(bucket, action, prefix, key))
            .collect()
    }

    fn is_action_allowed(
        &self,
        bucket: &Bucket,
        action: &'static str,
        prefix: &str,
        key: Option<&str>,
    ) -> bool {
        let request = self.requester.access_request(bucket.name.clone(), None);
        let request = if OBJECT_ACTIONS.contains(&action) {
            // To test all objects below `prefix`, use a key that ends in a literal `*`. Only a
            // wildcard in a policy can match such a key.
            let key = key.map_or_else(|| format!("{prefix}*"), str::to_owned);
            request
                .for_actions(&[action], Some(&key))
                .with_object_attributes(Some(Attributes::default()))
        } else {
            let listing_condition_keys = [
                ("s3:prefix", prefix),
                ("s3:delimiter", "/"),
                ("s3:max-keys", "200"),
            ];
            request
                .for_actions(&[action], None)
                .with_condition_keys(to_owned_pairs(&listing_condition_keys))
        };
        request.is_allowed(self.config)
    }

    fn browsing_permissions(&self, bucket: &Bucket, prefix: &str) -> [bool; 3] {
        BROWSING_ACTIONS.map(|action| self.is_action_allowed(bucket, action, prefix, None))
    }

    /// Returns the prefixes below `parent_prefix` where the requester has a list, read or write
    /// permission that it lacks on `parent_prefix`. An example is a user's home directory. A prefix
    /// nested inside another result is left out.
    pub fn prefixes_with_extra_access(&self, bucket: &Bucket, parent_prefix: &str) -> Vec<String> {
        let settings = self.config.settings.get(&bucket.id);
        let parsed_policy =
            settings.and_then(|settings| ParsedBucketPolicy::for_bucket(&bucket.name, settings));
        let bucket_policy = parsed_policy
            .as_ref()
            .and_then(|parsed| parsed.policy.as_ref());
        let bucket_policy_prefixes = bucket_policy
            .map(|policy| self.resource_prefixes_in(policy))
            .unwrap_or_default();
        let candidate_prefixes: BTreeSet<&str> = (self
            .identity_resource_prefixes
            .iter()
            .chain(&bucket_policy_prefixes))
        .filter_map(|resource_prefix| {
            let key_prefix = resource_prefix
                .strip_prefix(bucket.name.as_str())?
                .strip_prefix('/')?;
            key_prefix.get(..=key_prefix.rfind('/')?)
        })
        .filter(|prefix| prefix.len() > parent_prefix.len() && prefix.starts_with(parent_prefix))
        .collect();
        let mut found_prefixes: Vec<String> = Vec::new();
        if candidate_prefixes.is_empty() {
            return found_prefixes;
        }
        let parent_permissions = self.browsing_permissions(bucket, parent_prefix);
        for prefix in candidate_prefixes.into_iter().take(CANDIDATE_PREFIXES_MAX) {
            // Do not reveal a prefix that gives this requester no extra permission. It may come
            // from a bucket policy statement about another user.
            let adds_permission = || {
                let mut permissions = self
                    .browsing_permissions(bucket, prefix)
                    .into_iter()
                    .zip(parent_permissions);
                permissions
                    .any(|(is_allowed, is_allowed_in_parent)| is_allowed && !is_allowed_in_parent)
            };
            if !found_prefixes
                .last()
                .is_some_and(|outer_prefix| prefix.starts_with(outer_prefix))
                && adds_permission()
            {
                found_prefixes.push(prefix.to_owned());
            }
        }
        found_prefixes
    }

    /// Whether the requester may list, read or write anywhere in the bucket. Access that anonymous
    /// requesters also have does not count, so that the names of public buckets are not revealed.
    pub fn has_non_public_access(&self, bucket: &Bucket) -> bool {
        let permissions_and_prefixes = |probe: &Self| {
            (
                probe.browsing_permissions(bucket, ""),
                probe.prefixes_with_extra_access(bucket, ""),
            )
        };
        let requester_access = permissions_and_prefixes(self);
        if !requester_access.0.contains(&true) && requester_access.1.is_empty() {
            return false;
        }
        let anonymous_requester =
            Requester::anonymous().with_request_context(self.requester.request_context());
        self.may_list_without_bucket_grants(bucket)
            || requester_access
                != permissions_and_prefixes(&Self::new(
                    self.config,
                    &anonymous_requester,
                    super::ANONYMOUS_IDENTITY.clone(),
                ))
    }

    /// Whether the requester may list the bucket even if the bucket's policy and ACL are ignored.
    fn may_list_without_bucket_grants(&self, bucket: &Bucket) -> bool {
        let policies = ApplicablePolicies {
            is_bucket_owner: self.identity.canonical_id.as_ref() == Some(&bucket.owner),
            ..applicable_identity_policies(&self.identity)
        };
        let action_on_resource = ActionOnResource {
            action: LIST_BUCKET,
            resource: &format!("{ARN_PREFIX}{}", bucket.name),
        };
        let build_context = || {
            Arc::new(
                self.requester
                    .condition_context(self.config, &self.identity),
            )
        };
        self.requester.unaudited().evaluate_and_record(
            &policies,
            &self.identity,
            action_on_resource,
            build_context,
        )
    }
}

fn to_owned_pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}
