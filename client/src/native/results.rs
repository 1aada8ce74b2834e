//! Result types of the client's calls.

use super::config::GetOptions;
use super::error::{AttemptFailure, unexpected_response};
use tenfour_types::native::{Entry, ObjectInfo, Range, VersionEntry};
use tenfour_types::{Checksum, ETag};

/// The transports that carried a call's data: client to gateway, and gateway to storage nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Served {
    /// Transport between client and gateway: `shm`, `tcp`, `verbs` or `http`.
    pub carrier: String,
    /// Transport between the gateway and the storage nodes, or `direct` if the nodes wrote the data
    /// straight to this client. Empty if the gateway does not report it.
    pub fabric: String,
}

/// Result of a GET. The data is in the caller's buffer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Got {
    /// The object's metadata.
    pub object: ObjectInfo,
    /// The byte range that was read; the end is exclusive.
    pub range: (u64, u64),
    /// Number of bytes written to the buffer.
    pub bytes: usize,
    /// The transports used.
    pub served: Served,
}

/// Result of a HEAD.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Head {
    /// The object's metadata.
    pub object: ObjectInfo,
    /// The range that a GET would read.
    pub range: (u64, u64),
    /// The transports used.
    pub served: Served,
}

/// Result of durably storing an object or a part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// ETag of the object or part.
    pub etag: ETag,
    /// Checksums that the gateway verified or computed.
    pub checksums: Vec<Checksum>,
    /// The transports used.
    pub served: Served,
}

/// Result of completing a multipart upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Completed {
    /// ETag of the object.
    pub etag: ETag,
    /// Checksum of the object. `None` if the object has none, or if an earlier request had already
    /// completed the upload.
    pub checksum: Option<Checksum>,
    /// The transports used.
    pub served: Served,
}

/// Result of deleting an object or a version.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Deleted {
    /// Id of the delete marker that was created, or of the version that was deleted; `None` in an
    /// unversioned bucket.
    pub version_id: Option<String>,
    /// Whether `version_id` refers to a delete marker.
    pub is_marker: bool,
}

/// An entry in the list of buckets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bucket {
    /// The bucket's name.
    pub name: String,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
}

/// A listing of versions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedVersions {
    /// Versions, delete markers and common prefixes, ordered by key and then newest first.
    pub entries: Vec<VersionEntry>,
    /// The continuation token, if there are more entries. Pass it as `From::Token` to get the next
    /// page.
    pub next: Option<String>,
}

/// A listing of objects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// Keys and common prefixes, in order.
    pub entries: Vec<Entry>,
    /// The continuation token, if there are more entries. Pass it as `From::Token` to get the next
    /// page.
    pub next: Option<String>,
    /// The transports used.
    pub served: Served,
}

impl Got {
    /// Fails unless the returned range is the one that was requested.
    pub(super) fn check_range(self, options: &GetOptions) -> Result<Self, AttemptFailure> {
        let object_size = self.object.size;
        let whole_object = (0, object_size);
        let requested_range = match options.range {
            Range::All => whole_object,
            Range::From(start, end) => (start, end.unwrap_or(object_size).min(object_size)),
            Range::Last(suffix_len) => (object_size.saturating_sub(suffix_len), object_size),
            Range::Part(_) => self.range,
        };
        // If the `If-Range` condition does not match, the server returns the whole object.
        let is_expected = self.range == requested_range
            || (options.if_range.is_some() && self.range == whole_object);
        if is_expected {
            Ok(self)
        } else {
            Err(unexpected_response())
        }
    }
}
