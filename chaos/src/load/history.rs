//! What the clients saw: one record an operation, as JSON lines.
//!
//! Times are microseconds of one clock, taken before the request was sent and after its answer was there. An outcome that nobody knows
//! is written as unknown, never as failed: the operation may take effect at any time after it began, or never.

use crate::load::value::Value;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::path::Path;

/// What must hold of the object for a write to happen.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// Anything.
    None,
    /// There is none (`If-None-Match: *`).
    Absent,
    /// It is this one (`If-Match`).
    Is(Value),
}

/// The folders of a bucket that is shared.
pub const PREFIXES: [u8; 2] = [0, 1];

/// What a visitor may be allowed to do in a bucket that is not its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VisitorOperation {
    /// Read what is in a folder.
    Read(u8),
    /// Put something there.
    Write(u8),
}

impl VisitorOperation {
    /// All of them.
    pub const ALL: [Self; 4] = [
        Self::Read(PREFIXES[0]),
        Self::Read(PREFIXES[1]),
        Self::Write(PREFIXES[0]),
        Self::Write(PREFIXES[1]),
    ];
}

/// What a client asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Store a value.
    Put {
        /// Which.
        value: Value,
        /// On what condition.
        condition: Condition,
        /// Uploaded in parts; the interval is that of the completion.
        parts: bool,
    },
    /// Remove the object.
    Delete,
    /// Read all of it.
    Get,
    /// Read a range of it.
    GetRange,
    /// Ask for its ETag and size.
    Head,
    /// List every key.
    List,
    /// Remove the object where versions are kept: this delete marker hides it.
    Mark(Value),
    /// Read a version by its id, or what a marker's is answered with.
    GetVersion(Value),
    /// Ask for its ETag and size by its id.
    HeadVersion(Value),
    /// Remove a version for ever.
    RemoveVersion {
        /// Which.
        version: Value,
        /// Although its retention in governance mode holds it.
        bypass: bool,
    },
    /// Nobody asked: a lifecycle rule may remove this value, if it still is the object.
    Expire(Value),
    /// Let the guest use its bucket.
    Allow,
    /// Let it do so no longer.
    Forbid,
    /// What the guest tries: to read there.
    Use,
    /// Let the visitor do this in the bucket, and nothing else.
    Share(Vec<VisitorOperation>),
    /// What the visitor tries there.
    Visit(VisitorOperation),
    /// List every key, where versions are kept.
    ListLatest,
    /// List every version of every key.
    ListVersions,
}

impl Action {
    /// Its kind, for people.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Put { parts: true, .. } => "multipart",
            Self::Put { condition: Condition::None, .. } => "PUT",
            Self::Put { condition: Condition::Absent, .. } => "PUT if-none-match",
            Self::Put { condition: Condition::Is(_), .. } => "PUT if-match",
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

    /// Whether it changes anything.
    pub fn is_write(&self) -> bool {
        self.adds().is_some() || matches!(self, Self::Delete | Self::RemoveVersion { .. } | Self::Expire(_))
    }

    /// Whether it asks for all keys, and not for one.
    pub fn is_listing(&self) -> bool {
        matches!(self, Self::List | Self::ListLatest | Self::ListVersions)
    }

    /// The version that it adds to its key.
    pub fn adds(&self) -> Option<Value> {
        match self {
            Self::Put { value, .. } | Self::Mark(value) => Some(*value),
            _ => None,
        }
    }

    /// The version that it removes for ever.
    pub fn removes(&self) -> Option<Value> {
        match self {
            Self::RemoveVersion { version, .. } => Some(*version),
            _ => None,
        }
    }
}

/// A line of a listing of versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedVersion {
    /// Its key.
    pub key: String,
    /// Which version; [`Value::default`] for a marker whose DELETE was not answered.
    pub version: Value,
    /// Whether it is told to be the newest of its key.
    pub is_latest: bool,
}

/// What came of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// A write was acknowledged.
    Done,
    /// The condition of a write did not hold, the version is locked, or there is no such range.
    Refused,
    /// A read saw this version, or none; its bytes were those of the version.
    Saw(Option<Value>),
    /// A listing: keys with their versions.
    Listed(Vec<(String, Value)>),
    /// A listing of versions, as it came.
    ListedVersions(Vec<ListedVersion>),
    /// What was seen is no version that anybody stored there, or its bytes are not.
    Wrong(String),
    /// It certainly did not happen.
    Failed(String),
    /// It happened as a whole or not at all.
    Unknown(String),
}

impl Outcome {
    /// Its kind, for people.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Done | Self::Saw(_) | Self::Listed(_) | Self::ListedVersions(_) => "ok",
            Self::Refused => "refused",
            Self::Wrong(_) => "wrong",
            Self::Failed(_) => "failed",
            Self::Unknown(_) => "unknown",
        }
    }
}

/// One operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    /// Who.
    pub client: u16,
    /// Through which gateway, over what.
    #[serde(rename = "door")]
    pub endpoint: String,
    /// Its object; empty of a listing.
    pub key: String,
    /// What was asked for.
    pub action: Action,
    /// When the request was about to be sent, µs.
    pub began: u64,
    /// When the answer was there, µs.
    pub ended: u64,
    /// What came of it.
    pub outcome: Outcome,
}

/// Writes a history, one JSON object a line.
pub fn save(path: &Path, history: &[Record]) -> std::io::Result<()> {
    let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
    for record in history {
        serde_json::to_writer(&mut file, record)?;
        file.write_all(b"\n")?;
    }
    file.flush()
}

/// Reads what [`save`] wrote.
pub fn load(path: &Path) -> std::io::Result<Vec<Record>> {
    let text = std::fs::read_to_string(path)?;
    text.lines().map(|line| serde_json::from_str(line).map_err(std::io::Error::from)).collect()
}
