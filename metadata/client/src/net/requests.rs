//! Requests for Raft group membership and for backup exports. Unlike most requests, these are not
//! state machine commands or queries.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tenfour_types::{HostPort, Level};

/// From this cluster feature level on, an interrupted snapshot transfer can be resumed. The
/// receiving replica reports how much of the snapshot it already has.
pub const RESUMABLE_SNAPSHOTS_LEVEL: Level = Level(3);
/// From this cluster feature level on, replicas combine the heartbeats of all groups in one
/// message.
pub const GROUP_HEARTBEATS_LEVEL: Level = Level(3);

/// Body of a status request that asks for the replica's latency metrics instead of its status. A
/// replica of an older release ignores the body, and responds with its status.
pub const METRICS_REQUEST_BODY: u8 = 2;

/// A change to, or a query of, a group's membership.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MembersRequest {
    /// Adds a learner and waits until it has caught up.
    AddLearner { id: u64, address: SocketAddr },
    /// Makes exactly these replicas the voters. All others leave the group. Only older releases
    /// send this, to a cluster at feature level 1.
    SetVoters(BTreeSet<u64>),
    /// Lets a replica that lost its database rejoin under a new `id`. The new id replaces the old
    /// member that has the same address.
    Rejoin { id: u64 },
    /// Lists the members and their addresses. Any replica may respond, so the list may be stale.
    List,
    /// Promotes a learner and removes another member in one change. Other members are unaffected.
    ChangeVoters {
        added_voter: Option<u64>,
        removed_replica: Option<u64>,
    },
    /// Like `AddLearner`, but the address may be a host name. Requires feature level 3.
    AddLearnerByName { id: u64, address: HostPort },
    /// Like `List`, but also returns the log id of the membership entry, so that the client can
    /// tell which of two lists is newer. Requires feature level 3.
    ListVersioned,
    /// Like `ChangeVoters`, but applied only if the current membership is still the one at Raft log
    /// index `membership_index`. A delayed or duplicate request therefore has no effect. Requires
    /// feature level 3.
    ChangeVotersIfUnchanged {
        membership_index: u64,
        added_voter: Option<u64>,
        removed_replica: u64,
    },
}

/// The response to [`MembersRequest::ListVersioned`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionedMembers {
    /// Term and index of the membership's log entry.
    pub membership_log_id: (u64, u64),
    /// Each member's replica id and address.
    pub members: Vec<(u64, String)>,
}

/// A group's membership, as confirmed by a majority. The response to `FrameKind::ConfirmMembers` is
/// an `Option<ConfirmedMembers>`, which is `None` while a membership change is in progress.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ConfirmedMembers {
    /// Index of the membership's log entry.
    pub membership_index: u64,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
}

impl ConfirmedMembers {
    pub fn contains(&self, replica_id: u64) -> bool {
        self.voters.contains(&replica_id) || self.learners.contains(&replica_id)
    }
}

/// A request to export a group's state for a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ExportRequest {
    /// Takes a snapshot of the group and starts exporting it.
    Begin,
    /// Returns the next chunk of the export with this id. An empty chunk marks the end.
    NextChunk(u64),
    /// Cancels the export with this id.
    Cancel(u64),
    /// Like `Begin`, but a follower can serve it too, and the export can be incremental. Not
    /// supported for group 0. Requires feature level 3.
    BeginWithOptions(ExportOptions),
    /// Discards the change log up to this Raft log index. The change log records which keys each
    /// Raft entry changed, for incremental backups. Requires feature level 3.
    TrimChangeLog(u64),
}

/// Options for exporting a metadata group other than group 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportOptions {
    /// The replica must have applied at least this Raft log index before it takes the snapshot.
    pub min_applied_index: u64,
    /// Export only the changes after this log index. If the replica's change log does not cover
    /// them all, the response is [`ExportStarted::CHANGE_LOG_INCOMPLETE`].
    pub since_log_index: Option<u64>,
    /// Whether the group's leader may serve the export.
    pub allow_leader: bool,
}

/// The response to starting an export.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportStarted {
    pub export_id: u64,
    /// The last log index applied to the exported state.
    pub applied_index: u64,
    /// Sequence number of the last fence in the exported state. A fence is a configuration change
    /// that group 0 forwards to every other group. In an export of group 0, this is the last fence
    /// issued.
    pub last_fence_number: u64,
}

impl ExportStarted {
    /// The response that means that no export was started, because the replica's change log does
    /// not cover all of the requested changes.
    pub const CHANGE_LOG_INCOMPLETE: Self = Self {
        export_id: 0,
        applied_index: 0,
        last_fence_number: 0,
    };
}
