//! What a bucket's own documents say of access, read once for each version of them.

use super::stored_policy::{POLICY, StoredPolicy};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_access::NamedPolicy;
use tenfour_metadata_client::api::cluster::BucketSettings;
use tenfour_types::BucketName;
use tenfour_types::bugs::{Bug, is_planted};

/// The document that says whether everybody may be let in.
pub const PUBLIC_ACCESS: &str = "publicAccessBlock";

/// What the public access block of a bucket says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicAccess {
    /// No list of grants is taken that names everybody.
    pub blocks_acls: bool,
    /// Such lists do not count.
    pub ignores_acls: bool,
    /// No policy is taken that lets everybody in.
    pub blocks_policy: bool,
    /// Where there is such a policy, it lets nobody in from outside the account.
    pub restricts_public: bool,
}

impl PublicAccess {
    /// That of a bucket. New ones have everything on, and where it was removed all is off.
    pub fn from_settings(settings: &BucketSettings) -> Self {
        let document = settings.documents.get(PUBLIC_ACCESS);
        // As this gateway writes it: each setting with its value.
        let has = |name: &str| document.is_none_or(|text| text.contains(&format!("<{name}>true</{name}>")));
        Self {
            blocks_acls: has("BlockPublicAcls"),
            ignores_acls: has("IgnorePublicAcls"),
            blocks_policy: has("BlockPublicPolicy"),
            restricts_public: has("RestrictPublicBuckets"),
        }
    }
}

/// The policy of a bucket.
pub(super) struct BucketPolicies {
    /// `None` when it cannot be read: then nobody gets in but root.
    pub(super) policy: Option<NamedPolicy>,
    /// Whether it asks for the tags of objects.
    pub(super) uses_object_tags: bool,
    pub(super) restricts_public: bool,
}

impl BucketPolicies {
    /// Those of a bucket, if it has a policy.
    pub(super) fn for_bucket(bucket: &BucketName, settings: &BucketSettings) -> Option<Arc<Self>> {
        static FIRST: Mutex<BTreeMap<BucketName, Arc<BucketPolicies>>> = Mutex::new(BTreeMap::new());
        let text = settings.documents.get(POLICY)?;
        let policies = settings.memo.get_or_init(|| Self::parse(text, settings));
        if is_planted(Bug::StalePolicy) {
            return Some(FIRST.lock().entry(bucket.clone()).or_insert(policies).clone());
        }
        Some(policies)
    }

    fn parse(text: &str, settings: &BucketSettings) -> Self {
        let policy = StoredPolicy::from_settings(settings).and_then(|stored| stored.parse().ok());
        Self {
            policy: policy.map(|policy| NamedPolicy { name: "the bucket's policy".to_owned(), policy }),
            uses_object_tags: uses_object_tags(text),
            restricts_public: PublicAccess::from_settings(settings).restricts_public,
        }
    }
}

/// Whether a policy's text may bind something to the tags that an object has. One with escaped letters might.
pub(super) fn uses_object_tags(text: &str) -> bool {
    text.contains("\\u") || text.to_ascii_lowercase().contains("s3:existingobjecttag")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_access_is_blocked_until_block_is_removed() {
        let parse = |text: Option<&str>| {
            let documents =
                text.map(|text| (PUBLIC_ACCESS.to_owned(), text.to_owned())).into_iter().collect();
            PublicAccess::from_settings(&BucketSettings { documents, ..BucketSettings::default() })
        };
        let all = PublicAccess {
            blocks_acls: true,
            ignores_acls: true,
            blocks_policy: true,
            restricts_public: true,
        };
        assert_eq!(parse(None), all);
        let none = PublicAccess {
            blocks_acls: false,
            ignores_acls: false,
            blocks_policy: false,
            restricts_public: false,
        };
        assert_eq!(parse(Some("")), none);
        let text = "<BlockPublicAcls>false</BlockPublicAcls><BlockPublicPolicy>true</BlockPublicPolicy>";
        assert_eq!(parse(Some(text)), PublicAccess { blocks_policy: true, ..none });
    }
}
