//! Why an index group refuses a change.

use super::Usage;
use serde::{Deserialize, Serialize};
use tenfour_types::{ConfigVersion, Epoch};
use thiserror::Error;

/// A change that was refused; nothing happened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum IndexRejection {
    /// The precondition does not hold.
    #[error("precondition failed")]
    PreconditionFailed,
    /// `If-Match` on an object that is not there.
    #[error("no such key")]
    NoSuchKey,
    /// No such upload, or it was aborted.
    #[error("no such upload")]
    NoSuchUpload,
    /// A part that Complete names is not there, or is another version.
    #[error("part {0} does not match an uploaded part")]
    InvalidPart(u32),
    /// The parts that Complete names are not in ascending order.
    #[error("parts must be listed in ascending order")]
    InvalidPartOrder,
    /// A part that is not the last is smaller than `PART_BYTES_MIN`.
    #[error("part {0} is too small")]
    PartTooSmall(u32),
    /// The shards were written by a map so old that where they are is no longer known: write them again.
    #[error("the shards were written under a map older than epoch {oldest}")]
    StaleEpoch {
        /// The oldest epoch that is taken.
        oldest: Epoch,
    },
    /// Buckets or users changed since the command was authorised: refresh the config, authorise again, send under a new id.
    #[error("the command was authorised with an outdated version of buckets and users")]
    StaleConfig {
        /// The group's version.
        current: ConfigVersion,
    },
    /// The bucket's incarnation is closed.
    #[error("the bucket was deleted")]
    BucketClosed,
    /// The lease is dead or unknown. When the command was sent before, that earlier sending may have happened.
    #[error("the lease has ended")]
    LeaseEnded,
    /// The command is below its lease's watermark: its reply is no longer known.
    #[error("the command is below the lease's watermark, so its outcome is no longer known")]
    BelowWatermark,
    /// The key does not belong to this group, or the command contradicts itself.
    #[error("malformed command: {0}")]
    Malformed(String),
    /// Its retention or a legal hold keeps the version from being deleted, or the retention from being shortened.
    #[error("the version is locked")]
    Locked,
    /// There is no such version.
    #[error("no such version")]
    NoSuchVersion,
    /// It is a delete marker, which has none of what is asked for.
    #[error("the version is a delete marker")]
    IsMarker,
    /// The group's share of the bucket's quota does not have so much more.
    #[error("the bucket's quota is exceeded")]
    QuotaExceeded(Usage),
    /// The key is another group's since a split: refresh the config, and send the same command there.
    #[error("the key has moved to another metadata group in a split")]
    Moved,
}
