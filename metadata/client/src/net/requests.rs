//! Requests to replicas other than commands and queries: group membership, and exports for backups.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tenfour_types::{HostPort, Level};

/// From this cluster feature level on, replicas report how much of an interrupted snapshot they
/// have received.
pub const RESUMABLE_SNAPSHOTS: Level = Level(3);
/// From this cluster feature level on, replicas combine the heartbeats of all groups in one
/// message.
pub const GROUP_HEARTBEATS: Level = Level(3);

/// Body of a status request that asks for the replica's latency metrics instead of its status.
/// Older versions respond with a status anyway.
pub const METRICS_REQUEST: u8 = 2;

/// A change to, or a query of, a group's membership.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MembersRequest {
    /// Adds a learner and waits until it has caught up.
    AddLearner { id: u64, address: SocketAddr },
    /// Makes exactly these replicas the voters. All others leave the group.
    SetVoters(BTreeSet<u64>),
    /// Lets a replica that lost its store rejoin under this new id, replacing the old member at the
    /// same address.
    Rejoin { id: u64 },
    /// Lists the members and their addresses, as known to any replica.
    List,
    /// Promotes a learner and removes another member in one change. Other members are unaffected.
    ChangeVoters {
        added: Option<u64>,
        removed: Option<u64>,
    },
    /// Like `AddLearner`, but the address may be a host name. Requires level 3.
    AddLearnerByName { id: u64, address: HostPort },
    /// Like `List`, with the membership's log entry, so that the newer of two lists can be chosen.
    /// Requires level 3.
    ListVersioned,
    /// Like `ChangeVoters`, but only if the membership has not changed since `membership_index`, so
    /// that a delayed or duplicate request has no effect. Requires level 3.
    ChangeVotersIfUnchanged {
        membership_index: u64,
        added: Option<u64>,
        removed: u64,
    },
}

/// The response to [`MembersRequest::ListVersioned`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionedMembers {
    /// Term and index of the membership's log entry.
    pub membership_log_id: (u64, u64),
    /// Ids and addresses.
    pub members: Vec<(u64, String)>,
}

/// The response to `Kind::ConfirmMembers`. Not available during a membership change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// Index of the membership's log entry.
    pub membership_index: u64,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
}

impl Members {
    pub fn contains(&self, replica: u64) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }
}

/// A request to export a group's state for a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ExportRequest {
    /// Freezes a view of the group and starts an export.
    Begin,
    /// Returns the next chunk of this export, which is empty at the end.
    Next(u64),
    /// Cancels the rest of this export.
    End(u64),
    /// Like `Begin`, but on any replica of one of groups 1..n. Requires level 3.
    BeginWithOptions(ExportOptions),
    /// Discards the change log up to this log index. Requires level 3.
    TrimChangeLog(u64),
}

/// Options for exporting one of metadata groups 1..n.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportOptions {
    /// The export must include at least this log index.
    pub min_applied: u64,
    /// Export only the changes after this log index. If they are not known, the response is
    /// [`ExportStarted::CHANGES_UNKNOWN`].
    pub since: Option<u64>,
    /// Whether the group's leader may serve the export.
    pub allow_leader: bool,
}

/// The response to starting an export.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportStarted {
    pub export_id: u64,
    /// The last log index applied to the exported state.
    pub applied: u64,
    /// The last fence that the group committed or, for group 0, issued.
    pub last_fence: u64,
}

impl ExportStarted {
    /// No export was started, because this replica does not know all of the requested changes.
    pub const CHANGES_UNKNOWN: Self = Self {
        export_id: 0,
        applied: 0,
        last_fence: 0,
    };
}
