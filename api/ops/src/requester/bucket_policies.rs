//! A bucket's policy and its `PublicAccessBlock` configuration. The parsed policy is cached until
//! the bucket's settings change.

use super::stored_policy::{POLICY_DOCUMENT, StoredPolicy};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_access::NamedPolicy;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::BucketName;
use tenfour_types::bugs::{Bug, is_planted};

/// Name of the bucket settings document that holds the public access block.
pub const PUBLIC_ACCESS_DOCUMENT: &str = "publicAccessBlock";

/// A bucket's public access block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicAccessBlock {
    /// Reject new public ACLs.
    pub block_public_acls: bool,
    /// Ignore existing public ACLs.
    pub ignore_public_acls: bool,
    /// Reject new public policies.
    pub block_public_policy: bool,
    /// If set, a public policy grants no access to principals outside the account.
    pub restrict_public_buckets: bool,
}

impl PublicAccessBlock {
    /// Reads the public access block from a bucket's settings. A new bucket has no stored block,
    /// and all four flags are then on. Deleting the block stores an empty document, which turns all
    /// flags off.
    pub fn from_settings(settings: &BucketSettings) -> Self {
        let document = settings.documents.get(PUBLIC_ACCESS_DOCUMENT);
        // A substring match suffices, since the gateway writes this document in a fixed format.
        let is_enabled = |name: &str| {
            document.is_none_or(|text| text.contains(&format!("<{name}>true</{name}>")))
        };
        Self {
            block_public_acls: is_enabled("BlockPublicAcls"),
            ignore_public_acls: is_enabled("IgnorePublicAcls"),
            block_public_policy: is_enabled("BlockPublicPolicy"),
            restrict_public_buckets: is_enabled("RestrictPublicBuckets"),
        }
    }
}

/// A bucket's parsed policy.
pub(super) struct ParsedBucketPolicy {
    /// `None` if the policy cannot be parsed. Everyone except root is then denied access.
    pub(super) policy: Option<NamedPolicy>,
    /// Whether the policy's conditions may depend on object tags.
    pub(super) uses_object_tags: bool,
    pub(super) restrict_public_buckets: bool,
}

impl ParsedBucketPolicy {
    /// Returns `None` if the bucket has no policy.
    pub(super) fn for_bucket(
        bucket_name: &BucketName,
        settings: &BucketSettings,
    ) -> Option<Arc<Self>> {
        static PLANTED_BUG_STALE_POLICIES: Mutex<BTreeMap<BucketName, Arc<ParsedBucketPolicy>>> =
            Mutex::new(BTreeMap::new());
        let policy_text = settings.documents.get(POLICY_DOCUMENT)?;
        let parsed_policy = settings
            .parsed_cache
            .get_or_init(|| Self::parse(policy_text, settings));
        if is_planted(Bug::StalePolicy) {
            return Some(
                PLANTED_BUG_STALE_POLICIES
                    .lock()
                    .entry(bucket_name.clone())
                    .or_insert(parsed_policy)
                    .clone(),
            );
        }
        Some(parsed_policy)
    }

    fn parse(policy_text: &str, settings: &BucketSettings) -> Self {
        let policy = StoredPolicy::from_settings(settings)
            .and_then(|stored_policy| stored_policy.parse().ok());
        Self {
            policy: policy.map(|policy| NamedPolicy {
                name: "the bucket's policy".to_owned(),
                policy,
            }),
            uses_object_tags: may_use_object_tags(policy_text),
            restrict_public_buckets: PublicAccessBlock::from_settings(settings)
                .restrict_public_buckets,
        }
    }
}

/// Returns whether a policy may have conditions on the tags of an existing object. Also true if the
/// text has Unicode escapes, which could hide the condition key's name.
pub(super) fn may_use_object_tags(policy_text: &str) -> bool {
    policy_text.contains("\\u")
        || policy_text
            .to_ascii_lowercase()
            .contains("s3:existingobjecttag")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_access_is_blocked_until_block_is_removed() {
        let block_from_document = |text: Option<&str>| {
            let documents = text
                .map(|text| (PUBLIC_ACCESS_DOCUMENT.to_owned(), text.to_owned()))
                .into_iter()
                .collect();
            PublicAccessBlock::from_settings(&BucketSettings {
                documents,
                ..BucketSettings::default()
            })
        };
        let all_blocked = PublicAccessBlock {
            block_public_acls: true,
            ignore_public_acls: true,
            block_public_policy: true,
            restrict_public_buckets: true,
        };
        assert_eq!(block_from_document(None), all_blocked);
        let none_blocked = PublicAccessBlock {
            block_public_acls: false,
            ignore_public_acls: false,
            block_public_policy: false,
            restrict_public_buckets: false,
        };
        assert_eq!(block_from_document(Some("")), none_blocked);
        let text =
            "<BlockPublicAcls>false</BlockPublicAcls><BlockPublicPolicy>true</BlockPublicPolicy>";
        assert_eq!(
            block_from_document(Some(text)),
            PublicAccessBlock {
                block_public_policy: true,
                ..none_blocked
            }
        );
    }
}
