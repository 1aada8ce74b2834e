//! Errors with which a metadata Raft group that holds objects rejects commands.

use super::{AppendRejection, Usage};
use serde::{Deserialize, Serialize};
use tenfour_types::{ConfigVersion, Epoch};
use thiserror::Error;

/// A rejected command; nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum IndexRejection {
    #[error("precondition failed")]
    PreconditionFailed,
    /// `If-Match` on an object that does not exist.
    #[error("no such key")]
    NoSuchKey,
    /// No such upload, or it was aborted.
    #[error("no such upload")]
    NoSuchUpload,
    /// A listed part does not exist, or has been replaced.
    #[error("part {0} does not match an uploaded part")]
    InvalidPart(u32),
    #[error("parts must be listed in ascending order")]
    InvalidPartOrder,
    /// A part that is not the last is smaller than `PART_BYTES_MIN`.
    #[error("part {0} is smaller than the minimum part size")]
    PartTooSmall(u32),
    /// The shards were written under a cluster map so old that their locations can no longer be
    /// determined. The caller must write the shards again.
    #[error(
        "cannot commit the write: its shards were placed using an outdated cluster map (older \
         than epoch {oldest}), and must be written again"
    )]
    StaleEpoch {
        /// The oldest accepted epoch.
        oldest: Epoch,
    },
    /// Buckets or users changed since the command was authorized. The caller must refresh the
    /// config, authorize the request again, and resend the command under a new id.
    #[error(
        "the bucket or user configuration changed after the request was authorized; it must be \
         authorized again"
    )]
    StaleConfig {
        /// The group's config version.
        current: ConfigVersion,
    },
    /// The bucket is being deleted, or was deleted.
    #[error("the bucket was deleted")]
    BucketClosed,
    /// The gateway's lease, which is its session with the metadata service, has ended or is
    /// unknown. An earlier transmission of the command may have been applied.
    #[error("the gateway's metadata lease has ended")]
    LeaseEnded,
    /// The command's sequence number is below the gateway's watermark. With the watermark, the
    /// gateway reported that all earlier commands had finished, so their stored replies were
    /// discarded.
    #[error(
        "cannot return the result of a retried metadata command: the result was discarded when \
         the gateway reported the command as finished"
    )]
    BelowWatermark,
    /// The key does not belong to this group, or the command contradicts itself.
    #[error("malformed metadata command: {0}")]
    Malformed(String),
    /// A retention period or legal hold prevents deleting the version, or shortening its retention.
    #[error("the version is locked by a retention period or legal hold")]
    Locked,
    #[error("no such version")]
    NoSuchVersion,
    /// The version is a delete marker, to which the request does not apply.
    #[error("the version is a delete marker")]
    IsDeleteMarker,
    /// The write would exceed this metadata group's share of the bucket's quota. Holds the usage
    /// that the write would add.
    #[error("the write would exceed the bucket's quota")]
    QuotaExceeded(Usage),
    /// A split has moved the key to another group. The caller must refresh the config, and send the
    /// same command to that group.
    #[error("the object key now belongs to another metadata group, because its group was split")]
    KeyMoved,
    #[error(transparent)]
    Append(#[from] AppendRejection),
    /// A copy of a whole object lacks the bytes that were appended meanwhile.
    #[error("the object was appended to while it was copied; stop its writer first")]
    ObjectGrew,
}
