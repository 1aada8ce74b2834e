//! What can be asked of the metadata service: commands that change its state, queries that read it, and their answers.
//!
//! Pure data. Group 0 (the *cluster* group) holds the map, buckets, users and leases ([`cluster`]); groups 1..n (the *index*
//! groups) hold objects, uploads and the stripe table of the keys whose slots map to them ([`index`]).

pub mod backup;
pub mod cluster;
mod compat;
mod delta;
pub mod index;
pub mod level;
mod memo;
mod progress;

pub use backup::{BackupInfo, BackupSeries, Backups};
pub use cluster::{
    Bucket, BucketState, ClusterCommand, ClusterQuery, ClusterRejection, ClusterReply, ClusterResponse,
    Config, User,
};
pub use compat::AtLevel;
pub use delta::Delta;
pub use index::{
    Fence, IndexCommand, IndexQuery, IndexRejection, IndexReply, IndexResponse, ListEntry, ListPage,
    ListRequest, ObjectView, Part, PartView, Precondition, Segment, UploadView, Watermark,
};
pub use level::LevelStatus;
pub use memo::Memo;

use serde::{Deserialize, Serialize};
use tenfour_types::{CommandId, ConfigVersion};

/// A command under the name that makes it happen once, however often it is sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Envelope<C> {
    /// Its name. The reply is kept under it until the lease's watermark passes it.
    pub id: CommandId,
    /// The version of buckets and users that the sender authorised it by; an index group that was fenced to a later one
    /// refuses it with [`IndexRejection::StaleConfig`], and the sender looks again.
    pub config: ConfigVersion,
    /// What to do.
    pub command: C,
}

/// A command for group 0 as it is sent and logged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterEnvelope {
    /// Its name, when it must not happen twice; the plumbing's own commands may.
    pub id: Option<CommandId>,
    /// The command to apply.
    pub command: ClusterCommand,
}
