//! What a bucket's own documents say of access, read once for each version of them.

use super::stored_policy::{POLICY, StoredPolicy};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_access::Named;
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
    pub restricts: bool,
}

impl PublicAccess {
    /// That of a bucket. New ones have everything on, and where it was removed all is off.
    pub fn of(settings: &BucketSettings) -> Self {
        let document = settings.documents.get(PUBLIC_ACCESS);
        // As this gateway writes it: each setting with its value.
        let has = |name: &str| document.is_none_or(|text| text.contains(&format!("<{name}>true</{name}>")));
        Self {
            blocks_acls: has("BlockPublicAcls"),
            ignores_acls: has("IgnorePublicAcls"),
            blocks_policy: has("BlockPublicPolicy"),
            restricts: has("RestrictPublicBuckets"),
        }
    }
}

/// The policy of a bucket.
pub(super) struct Laws {
    /// `None` when it cannot be read: then nobody gets in but root.
    pub(super) policy: Option<Named>,
    /// Whether it asks for the tags of objects.
    pub(super) minds_tags: bool,
    pub(super) restricts_public: bool,
}

impl Laws {
    /// Those of a bucket, if it has a policy.
    pub(super) fn of(bucket: &BucketName, settings: &BucketSettings) -> Option<Arc<Self>> {
        static FIRST: Mutex<BTreeMap<BucketName, Arc<Laws>>> = Mutex::new(BTreeMap::new());
        let text = settings.documents.get(POLICY)?;
        let laws = settings.memo.of(|| Self::read(text, settings));
        if is_planted(Bug::PolicyKept) {
            return Some(FIRST.lock().entry(bucket.clone()).or_insert(laws).clone());
        }
        Some(laws)
    }

    fn read(text: &str, settings: &BucketSettings) -> Self {
        let policy = StoredPolicy::of(settings).and_then(|stored| stored.parse().ok());
        Self {
            policy: policy.map(|policy| Named { name: "the bucket's policy".to_owned(), policy }),
            minds_tags: minds_tags(text),
            restricts_public: PublicAccess::of(settings).restricts,
        }
    }
}

/// Whether a policy's text may bind something to the tags that an object has. One with escaped letters might.
pub(super) fn minds_tags(text: &str) -> bool {
    text.contains("\\u") || text.to_ascii_lowercase().contains("s3:existingobjecttag")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_buckets_block_the_public_and_removed_blocks_do_not() {
        let of = |text: Option<&str>| {
            let documents =
                text.map(|text| (PUBLIC_ACCESS.to_owned(), text.to_owned())).into_iter().collect();
            PublicAccess::of(&BucketSettings { documents, ..BucketSettings::default() })
        };
        let all =
            PublicAccess { blocks_acls: true, ignores_acls: true, blocks_policy: true, restricts: true };
        assert_eq!(of(None), all);
        let none =
            PublicAccess { blocks_acls: false, ignores_acls: false, blocks_policy: false, restricts: false };
        assert_eq!(of(Some("")), none);
        let text = "<BlockPublicAcls>false</BlockPublicAcls><BlockPublicPolicy>true</BlockPublicPolicy>";
        assert_eq!(of(Some(text)), PublicAccess { blocks_policy: true, ..none });
    }
}
