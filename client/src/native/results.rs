//! What calls return.

use super::config::GetOptions;
use super::error::{Failure, unexpected};
use tenfour_types::native::{Entry, ObjectInfo, Range, VersionEntry};
use tenfour_types::{Checksum, ETag};

/// What carried a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Served {
    /// Between client and gateway: `shm`, `tcp`, `verbs` or `http`.
    pub carrier: String,
    /// Between gateway and nodes, as far as the gateway tells.
    pub fabric: String,
}

/// The bytes of an object are in the caller's buffer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Got {
    /// The object.
    pub object: ObjectInfo,
    /// The range that was read, first and past the last.
    pub range: (u64, u64),
    /// How many bytes of the buffer are the object's.
    pub bytes: usize,
    /// What carried it.
    pub served: Served,
}

/// What is known of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Head {
    /// The object.
    pub object: ObjectInfo,
    /// The range that a GET would read.
    pub range: (u64, u64),
    /// What carried it.
    pub served: Served,
}

/// An object or a part is durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// Its ETag.
    pub etag: ETag,
    /// Its checksums, verified or computed.
    pub checksums: Vec<Checksum>,
    /// What carried it.
    pub served: Served,
}

/// An upload became an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Completed {
    /// Its ETag.
    pub etag: ETag,
    /// Its checksum; not told when it had been completed before.
    pub checksum: Option<Checksum>,
    /// What carried it.
    pub served: Served,
}

/// What became of an object or a version that was removed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Deleted {
    /// The delete marker that was made, or the version that is gone; `None` in a bucket that keeps no versions.
    pub version_id: Option<String>,
    /// Whether that is a marker.
    pub is_marker: bool,
}

/// A bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bucket {
    /// Its name.
    pub name: String,
    /// When it was created, milliseconds since 1970.
    pub created_ms: u64,
}

/// A listing of versions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedVersions {
    /// Versions, delete markers and common prefixes, in the order of keys, and the newest of a key first.
    pub entries: Vec<VersionEntry>,
    /// Where to go on (`From::Token`), when there is more.
    pub next: Option<String>,
}

/// A listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// Keys and common prefixes, in order.
    pub entries: Vec<Entry>,
    /// Where to go on (`From::Token`), when there is more.
    pub next: Option<String>,
    /// What carried it.
    pub served: Served,
}

impl Got {
    /// The same, if it is the range that was asked for.
    pub(super) fn check_range(self, options: &GetOptions) -> Result<Self, Failure> {
        let size = self.object.size;
        let all = (0, size);
        let requested = match options.range {
            Range::All => all,
            Range::From(first, end) => (first, end.unwrap_or(size).min(size)),
            Range::Last(bytes) => (size.saturating_sub(bytes), size),
            Range::Part(_) => self.range,
        };
        // Of another object than it was to be, all is sent.
        let is_expected = self.range == requested || (options.if_range.is_some() && self.range == all);
        if is_expected { Ok(self) } else { Err(unexpected()) }
    }
}
