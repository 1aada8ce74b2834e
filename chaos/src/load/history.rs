//! The history of client operations: one record per operation, stored as JSON lines. A `Value` is a
//! unique number that identifies an object version or a delete marker.
//!
//! Times are microseconds on a single clock. An operation's start is taken before the request is
//! sent, and its end after the response has arrived.
//!
//! If a client cannot tell whether an operation took effect, it records the outcome as unknown,
//! never as failed. Such an operation may take effect at any time after it started, or never.
//!
//! Two test users exercise access control. The "guest" is repeatedly enabled and disabled. The
//! "visitor" gets access to another user's bucket through a changing bucket policy.

use crate::load::value::Value;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::path::Path;

/// Precondition of a write.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    None,
    /// The object must not exist (`If-None-Match: *`).
    Absent,
    /// The object must be this version (`If-Match`).
    Is(Value),
}

/// The key prefixes (`0/` and `1/`) under which a bucket policy can grant access to the visitor.
pub const SHARED_PREFIXES: [u8; 2] = [0, 1];

/// An operation that a bucket policy may allow the visitor. The number is one of `SHARED_PREFIXES`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VisitorOperation {
    /// Read objects under the prefix.
    Read(u8),
    /// Write objects under the prefix.
    Write(u8),
}

impl VisitorOperation {
    pub const ALL: [Self; 4] = [
        Self::Read(SHARED_PREFIXES[0]),
        Self::Read(SHARED_PREFIXES[1]),
        Self::Write(SHARED_PREFIXES[0]),
        Self::Write(SHARED_PREFIXES[1]),
    ];
}

/// The operation that a client requested.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Put {
        value: Value,
        condition: Condition,
        /// Whether this is a multipart upload. If so, the record's start and end times are those of
        /// the CompleteMultipartUpload request.
        parts: bool,
    },
    Delete,
    Get,
    GetRange,
    Head,
    /// List every key of the unversioned bucket.
    List,
    /// A DELETE in a versioned bucket, which adds this delete marker.
    Mark(Value),
    /// GET an object version or a delete marker by version id.
    GetVersion(Value),
    /// HEAD by version id.
    HeadVersion(Value),
    /// Permanently delete a version.
    RemoveVersion {
        version: Value,
        /// Whether to bypass governance-mode retention.
        bypass: bool,
    },
    /// A possible expiration of this version by a lifecycle rule. It takes effect only if the
    /// version is still current. No client sends this action. The harness adds it to the history,
    /// so that the checkers accept the object's disappearance.
    Expire(Value),
    /// Enable the guest, so that it can access its own bucket.
    Allow,
    Forbid,
    /// The guest attempts a read in its bucket.
    Use,
    /// Set a bucket policy that allows the visitor exactly these operations.
    Share(Vec<VisitorOperation>),
    /// The visitor attempts this operation.
    Visit(VisitorOperation),
    /// List the latest version of every key in the versioned bucket.
    ListLatest,
    /// List every version of every key.
    ListVersions,
}

impl Action {
    /// Returns the display name of the operation type.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Put { parts: true, .. } => "multipart",
            Self::Put {
                condition: Condition::None,
                ..
            } => "PUT",
            Self::Put {
                condition: Condition::Absent,
                ..
            } => "PUT if-none-match",
            Self::Put {
                condition: Condition::Is(_),
                ..
            } => "PUT if-match",
            Self::Delete => "DELETE",
            Self::Get => "GET",
            Self::GetRange => "GET range",
            Self::Head => "HEAD",
            Self::List => "LIST",
            Self::Mark(_) => "DELETE, marker",
            Self::GetVersion(_) => "GET version",
            Self::HeadVersion(_) => "HEAD version",
            Self::RemoveVersion { .. } => "DELETE version",
            Self::Expire(_) => "expiry",
            Self::Allow => "allow",
            Self::Forbid => "forbid",
            Self::Use => "GET by guest",
            Self::Share(_) => "set bucket policy",
            Self::Visit(VisitorOperation::Read(_)) => "GET by visitor",
            Self::Visit(VisitorOperation::Write(_)) => "PUT by visitor",
            Self::ListLatest => "LIST, versioned",
            Self::ListVersions => "LIST versions",
        }
    }

    pub fn is_write(&self) -> bool {
        self.added_version().is_some()
            || matches!(
                self,
                Self::Delete | Self::RemoveVersion { .. } | Self::Expire(_)
            )
    }

    /// Whether the action is a listing rather than an operation on one key.
    pub fn is_listing(&self) -> bool {
        matches!(self, Self::List | Self::ListLatest | Self::ListVersions)
    }

    /// Returns the version that the action adds to its key.
    pub fn added_version(&self) -> Option<Value> {
        match self {
            Self::Put { value, .. } | Self::Mark(value) => Some(*value),
            _ => None,
        }
    }

    /// Returns the version that the action permanently deletes.
    pub fn removed_version(&self) -> Option<Value> {
        match self {
            Self::RemoveVersion { version, .. } => Some(*version),
            _ => None,
        }
    }
}

/// An entry of a version listing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedVersion {
    pub key: String,
    /// The listed version, or [`Value::default`] for an unidentified delete marker. A marker cannot
    /// be identified if the DELETE that added it got no response.
    pub version: Value,
    /// Whether the listing reported it as the latest version of its key.
    pub is_latest: bool,
}

/// The result of an operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// A write was acknowledged, or a request that tests a permission was authorized.
    Done,
    /// Rejected because a precondition failed, the version is locked, the range is invalid, or
    /// access was denied.
    #[serde(rename = "refused")]
    Rejected,
    /// A read returned this version with the correct bytes (`Some`), or found no object (`None`).
    #[serde(rename = "saw")]
    Observed(Option<Value>),
    /// A listing: keys with their versions.
    Listed(Vec<(String, Value)>),
    /// A version listing, in the order received.
    ListedVersions(Vec<ListedVersion>),
    /// The response was incorrect. For example, a read returned wrong bytes or a version that was
    /// never stored under the key, or a write returned the wrong ETag.
    Wrong(String),
    /// The operation certainly did not take effect.
    Failed(String),
    /// The operation took effect either completely or not at all, and the client cannot tell which.
    Unknown(String),
}

impl Outcome {
    /// Returns the display name of the outcome type.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Done | Self::Observed(_) | Self::Listed(_) | Self::ListedVersions(_) => "ok",
            Self::Rejected => "refused",
            Self::Wrong(_) => "wrong",
            Self::Failed(_) => "failed",
            Self::Unknown(_) => "unknown",
        }
    }
}

/// One operation in the history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OperationRecord {
    pub client: u16,
    /// Name of the gateway and protocol used.
    #[serde(rename = "door")]
    pub endpoint: String,
    /// The object key, or empty for listings. For the guest's actions, this holds the guest's name.
    /// For the visitor's actions and bucket policy changes, it holds the bucket's name.
    pub key: String,
    pub action: Action,
    /// Time just before the request was sent, in µs.
    #[serde(rename = "began")]
    pub start_us: u64,
    /// Time just after the response arrived, in µs.
    #[serde(rename = "ended")]
    pub end_us: u64,
    pub outcome: Outcome,
}

/// Writes a history as JSON lines.
pub fn save(path: &Path, history: &[OperationRecord]) -> std::io::Result<()> {
    let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
    for record in history {
        serde_json::to_writer(&mut file, record)?;
        file.write_all(b"\n")?;
    }
    file.flush()
}

/// Reads a history written by [`save`].
pub fn load(path: &Path) -> std::io::Result<Vec<OperationRecord>> {
    let text = std::fs::read_to_string(path)?;
    text.lines()
        .map(|line| serde_json::from_str(line).map_err(std::io::Error::from))
        .collect()
}
