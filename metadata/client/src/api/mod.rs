//! The metadata service's API: commands that change its state, queries that read it, and their
//! responses.
//!
//! These are plain data types. The metadata is partitioned among Raft groups. Group 0 holds the
//! cluster map, buckets, users and leases ([`cluster`]). Groups 1..n each hold the objects, uploads
//! and stripes of some of the object keys ([`index`]).

pub mod activity;
pub mod backup;
pub mod claims;
pub mod cluster;
mod delta;
pub mod endpoints;
pub mod handles;
pub mod index;
pub mod jobs;
pub mod level;
pub mod links;
mod memo;
mod progress;
pub mod queries;

pub use backup::{BackupCatalog, BackupInfo, BackupSeries};
pub use cluster::{
    Bucket, BucketState, ClusterCommand, ClusterQuery, ClusterRejection, ClusterReply,
    ClusterResponse, Config, User,
};
pub use delta::Delta;
pub use index::{
    Fence, IndexCommand, IndexQuery, IndexRejection, IndexReply, IndexResponse, ListEntry,
    ListPage, ListRequest, ObjectView, Part, Precondition, Segment, UploadPartsPage, UploadView,
    Watermark,
};
pub use level::LevelStatus;
pub use memo::Memo;

use crate::net::postcard_encoder;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tenfour_types::level::{Variant, variant_index};
use tenfour_types::{CommandId, ConfigVersion, LeaseId};

/// A config version that no metadata group ever passes.
const NEVER_STALE: ConfigVersion = ConfigVersion(u64::MAX);

/// A command for one of groups 1..n. It carries an id, so that it is applied only once, however
/// often it is sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Envelope<C> {
    /// The metadata group stores its reply under this id, for retransmissions. The reply is
    /// discarded once the sender reports that all its commands up to this id have finished.
    pub id: CommandId,
    /// The version of the config (buckets and users) under which the sender authorized the command.
    /// A metadata group that has committed a later version rejects the command with
    /// [`IndexRejection::StaleConfig`]. The sender then authorizes the request again.
    pub config_version: ConfigVersion,
    pub command: C,
}

impl<C> Envelope<C> {
    /// Wraps a command that no user's permission depends on, so that it is never rejected as stale.
    pub fn internal(id: CommandId, command: C) -> Self {
        Self {
            id,
            config_version: NEVER_STALE,
            command,
        }
    }

    /// Like [`Self::internal`], for an idempotent command. Its reply is not stored.
    pub fn without_lease(command: C) -> Self {
        let id = CommandId {
            lease: LeaseId(0),
            sequence: 0,
        };
        Self::internal(id, command)
    }
}

/// The wire and log format of a command for group 0.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterEnvelope {
    /// Set for commands that must not be applied twice. `None` for idempotent internal commands.
    pub id: Option<CommandId>,
    pub command: ClusterCommand,
}

impl ClusterEnvelope {
    /// Returns the command as the Raft log stores it.
    #[inline(never)]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }
}

impl Envelope<IndexCommand> {
    /// Returns the command as the Raft log stores it.
    #[inline(never)]
    pub fn encode(&self) -> Bytes {
        encode(self)
    }
}

fn encode(envelope: &impl Serialize) -> Bytes {
    let mut bytes = Vec::new();
    // Writing to a vector does not fail, and the leader would reject a truncated command.
    let _ = postcard_encoder(envelope)(&mut bytes);
    bytes.into()
}

impl Variant for ClusterCommand {
    #[inline(never)]
    fn index(&self) -> u32 {
        variant_index(self)
    }
}

impl Variant for ClusterQuery {
    #[inline(never)]
    fn index(&self) -> u32 {
        variant_index(self)
    }
}

impl Variant for IndexCommand {
    #[inline(never)]
    fn index(&self) -> u32 {
        variant_index(self)
    }
}

impl Variant for IndexQuery {
    #[inline(never)]
    fn index(&self) -> u32 {
        variant_index(self)
    }
}
