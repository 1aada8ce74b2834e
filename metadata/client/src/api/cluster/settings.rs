//! How a bucket treats its objects, and who may use it.

use crate::api::memo::Memo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::{RetentionMode, Versioning};

/// Below level 4, all documents of a bucket, bytes.
pub const SETTING_BYTES_MAX: usize = 256 << 10;

/// The documents that count against the limits of a bucket and its owner. Gateways keep each of the others, such as the policy, to some KiB. No shared
/// limit applies to those, so that nobody can keep an administrator from restricting a bucket.
const SIZE_LIMITED_DOCUMENTS: [&str; 4] = ["cors", "lifecycle", "notification", "tagging"];

/// All settings of a bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketSettings {
    /// Whether it keeps versions.
    pub versioning: Versioning,
    /// Whether versions can be locked. Once it is on it stays.
    pub object_lock: Option<ObjectLock>,
    /// What the metadata service need not understand: S3's own documents, by the name of their subresource (`lifecycle`, `cors`, …).
    pub documents: BTreeMap<String, String>,
    /// What was made of them.
    #[serde(skip)]
    pub memo: Memo,
}

impl BucketSettings {
    /// The name of the object lock configuration among those of the documents.
    pub const OBJECT_LOCK: &str = "object-lock";

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.documents.keys().map(String::as_str).chain(self.object_lock.map(|_| Self::OBJECT_LOCK))
    }

    /// The size of the documents that count against the limits of the bucket and its owner.
    pub fn limited_bytes(&self) -> usize {
        let limited =
            self.documents.iter().filter(|(name, _)| SIZE_LIMITED_DOCUMENTS.contains(&name.as_str()));
        limited.map(|(name, text)| name.len() + text.len()).sum()
    }
}

/// How versions are locked in a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ObjectLock {
    /// Of versions whose client says nothing.
    pub default: Option<DefaultRetention>,
}

/// For how long a new version is retained.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DefaultRetention {
    /// Who may shorten it.
    pub mode: RetentionMode,
    /// So many days or years.
    pub count: u32,
    /// Years, of 365 days each.
    pub is_years: bool,
}

impl DefaultRetention {
    /// In days.
    pub fn days(self) -> u64 {
        u64::from(self.count) * if self.is_years { 365 } else { 1 }
    }
}

/// What becomes of a setting.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BucketChange {
    /// Whether it keeps versions from now on.
    Versioning(Versioning),
    /// How versions are locked.
    ObjectLock(ObjectLock),
    /// A document.
    Document {
        /// Its name.
        name: String,
        /// Its text; `None` removes it.
        text: Option<String>,
    },
}
