//! Bucket settings: versioning, object lock and documents. A document is the text of an S3
//! subresource, such as the lifecycle rules or the bucket policy.

use crate::api::index::{IMPORT_DOCUMENT, TOMBSTONES_DOCUMENT};
use crate::api::memo::Memo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use tenfour_types::{RetentionMode, Versioning};

/// Limit on the total size of a bucket's documents while the cluster feature level is below 4.
pub const LEGACY_BUCKET_SETTINGS_BYTES_MAX: usize = 256 << 10;

/// The documents that count against the size limits of a bucket and its owner.
///
/// Other documents, such as the bucket policy, do not count. An administrator can thus still
/// restrict access to a bucket that has reached its limit. Gateways limit each of those other
/// documents to a few KiB.
const SIZE_LIMITED_DOCUMENTS: [&str; 5] = [
    "cors",
    "lifecycle",
    "notification",
    "replication",
    "tagging",
];

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketSettings {
    pub versioning: Versioning,
    /// Once enabled, object lock cannot be disabled.
    pub object_lock: Option<ObjectLock>,
    /// S3 documents that are opaque to the metadata service, keyed by subresource name
    /// (`lifecycle`, `cors`, …).
    pub documents: BTreeMap<String, String>,
    /// Cache of values parsed from the documents.
    #[serde(skip)]
    pub parsed_cache: Memo,
}

impl BucketSettings {
    /// A document name that stands for the Object Lock configuration, although that is never stored
    /// in `documents`. It lets a lookup by document name also find the buckets with Object Lock.
    pub const OBJECT_LOCK_DOCUMENT_NAME: &str = "object-lock";
    /// Holds a cache bucket's expiry in seconds. Only `SetCache` changes it.
    pub const CACHE_DOCUMENT_NAME: &str = "cache";

    /// Returns `None` unless the bucket is a cache.
    pub fn cache_expiry_s(&self) -> Option<NonZeroU32> {
        self.documents.get(Self::CACHE_DOCUMENT_NAME)?.parse().ok()
    }

    /// Whether the bucket uses no feature that promises to keep objects.
    pub fn allows_cache(&self) -> bool {
        self.versioning == Versioning::Off
            && self.object_lock.is_none()
            && ["replication", IMPORT_DOCUMENT, TOMBSTONES_DOCUMENT]
                .iter()
                .all(|name| !self.documents.contains_key(*name))
    }

    pub(super) fn document_names(&self) -> impl Iterator<Item = &str> {
        self.documents
            .keys()
            .map(String::as_str)
            .chain(self.object_lock.map(|_| Self::OBJECT_LOCK_DOCUMENT_NAME))
    }

    /// The size of the documents that count against the limits of the bucket and its owner.
    pub fn size_limited_bytes(&self) -> usize {
        let limited_documents = self
            .documents
            .iter()
            .filter(|(name, _)| SIZE_LIMITED_DOCUMENTS.contains(&name.as_str()));
        limited_documents
            .map(|(name, text)| name.len() + text.len())
            .sum()
    }
}

/// A bucket's object lock configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ObjectLock {
    /// Applies to versions that are written without explicit retention.
    pub default_retention: Option<DefaultRetention>,
}

/// The default retention of new versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DefaultRetention {
    pub mode: RetentionMode,
    /// The retention period, in days or years.
    pub period: u32,
    /// If set, `period` is in years of 365 days. Otherwise it is in days.
    pub is_years: bool,
}

impl DefaultRetention {
    pub fn period_days(self) -> u64 {
        u64::from(self.period) * if self.is_years { 365 } else { 1 }
    }
}

/// A change to one bucket setting.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BucketChange {
    Versioning(Versioning),
    ObjectLock(ObjectLock),
    Document {
        name: String,
        /// `None` removes the document.
        text: Option<String>,
    },
}
