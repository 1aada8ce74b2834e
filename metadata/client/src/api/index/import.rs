//! The state of a bucket's import, which copies its objects from another store (the source).

use serde::{Deserialize, Serialize};
use tenfour_types::{MetaGroupId, VersionId};

/// Name of the bucket settings document that exists while the bucket is being imported.
pub const IMPORT_DOCUMENT: &str = "import";
/// Name of the bucket settings document that enables import tombstones. While it exists, deleting a
/// key leaves a tombstone, which keeps the key from being imported again.
///
/// The document exists during an import, and remains if the import is cancelled. It holds the
/// import's last settings.
pub const TOMBSTONES_DOCUMENT: &str = "import-tombstones";
/// The metadata group that stores the progress of all imports.
///
/// Group 0, which holds the cluster configuration, would be a poor choice. Each progress update
/// there would change the config version, and force every gateway to authorize its requests again.
pub const IMPORT_PROGRESS_GROUP: MetaGroupId = MetaGroupId(1);

/// What this cluster knows about a key of a bucket that is being imported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyImportState {
    /// Whether the key has an import tombstone. If so, its versions in the source store are
    /// ignored.
    pub has_tombstone: bool,
    /// Whether the key has any version or delete marker in this cluster.
    pub has_versions: bool,
    pub null_version: Option<VersionId>,
    /// Whether a client has changed the tags or Object Lock settings of one of the key's imported
    /// versions.
    pub has_changed_attributes: bool,
}

/// The response to an `ImportState` query. Both lists are in the order of the query.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImportState {
    pub keys: Vec<KeyImportState>,
    /// For each prefix, whether a key under it has a tombstone or a noncurrent version.
    pub has_deletions: Vec<bool>,
}

/// A checkpoint of an import's background copy, from which any gateway can resume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImportProgress {
    /// Identifies the pass over the source; later passes have higher numbers.
    pub pass_number: u64,
    /// Milliseconds since the Unix epoch.
    pub updated_ms: u64,
    /// The scan that counts the source's versions, so that the remaining time can be estimated.
    pub count_scan: ImportScan,
    /// The scan that copies the versions. Its counts also include versions that were skipped
    /// because this cluster already had them, and versions that failed to copy.
    pub copy_scan: ImportScan,
    /// Bytes transferred so far. Unlike the byte count of `copy_scan`, this includes partly copied
    /// objects and omits skipped ones. To measure progress, use the larger of the two counts.
    pub done_bytes: u64,
    /// Copy rate. This and `bytes_per_second` are moving averages over the last few seconds.
    pub versions_per_second: u64,
    pub bytes_per_second: u64,
    pub failed_key_count: u64,
    /// The first keys that failed to copy, each with the reason.
    pub failures: Vec<(String, String)>,
    /// Why the copy is interrupted; empty if it is not.
    pub error: String,
}

/// The position of a scan over the source's keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImportScan {
    /// The scan is complete up to and including this key.
    pub last_key: Option<String>,
    pub is_done: bool,
    pub version_count: u64,
    pub bytes: u64,
}
