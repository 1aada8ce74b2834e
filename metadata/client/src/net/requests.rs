//! What replicas are asked beside commands and queries: who the members of a group are, and snapshots for a backup.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tenfour_types::{HostPort, Level};

/// From this level on replicas say how much they have of a snapshot that broke off.
pub const RESUMABLE_SNAPSHOTS: Level = Level(3);
/// From this level on replicas send each other the heartbeats of all groups together.
pub const GROUP_HEARTBEATS: Level = Level(3);

/// Sent in place of the empty request for a status, by who wants to know how long the replica takes. Earlier versions answer with a status.
pub const METRICS_REQUEST: u8 = 2;

/// A change of a group's replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MembersRequest {
    /// Adds a learner and waits until it has caught up.
    AddLearner { id: u64, address: SocketAddr },
    /// Makes exactly these the voters; all others leave the group.
    SetVoters(BTreeSet<u64>),
    /// A replica whose store was lost, now under this id, takes the place of the member at whose address it answers.
    Rejoin { id: u64 },
    /// Changes nothing: the members and their addresses, as any replica knows them.
    List,
    /// Lets a learner vote and takes another member out, in one change. All others stay what they are.
    ChangeVoters { added: Option<u64>, removed: Option<u64> },
    /// As `AddLearner`, at an address that may be a host's name. Replicas below level 3 do not know it.
    AddLearnerAt { id: u64, address: HostPort },
    /// As `List`, with the log entry that made them members: of two lists the later one counts. Replicas below level 3 do not know it.
    ListVersioned,
    /// As `ChangeVoters`, if the members are still those that the log entry of this index made: sent late, or twice, it changes nothing. Replicas below
    /// level 3 do not know it.
    ChangeVotersIfUnchanged { since: u64, added: Option<u64>, removed: u64 },
}

/// The answer to [`MembersRequest::ListVersioned`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VersionedMembers {
    /// Term and index of the log entry.
    pub since: (u64, u64),
    /// Ids and addresses.
    pub members: Vec<(u64, String)>,
}

/// The answer to `Kind::Confirm`; there is none while they change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// The index of the log entry that made them members.
    pub since: u64,
    /// Who votes.
    pub voters: BTreeSet<u64>,
    /// Who only learns.
    pub learners: BTreeSet<u64>,
}

impl Members {
    pub fn contains(&self, replica: u64) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }
}

/// What a backup asks of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ExportRequest {
    /// Freeze the group.
    Begin,
    /// The next bytes of this export; none at its end.
    Next(u64),
    /// Nobody wants the rest of this export.
    End(u64),
    /// As `Begin`, of any replica of an index group. Replicas below level 3 do not know it.
    BeginAt(ExportOptions),
    /// Nobody will ask what changed up to this log index. Replicas below level 3 do not know it.
    TrimChangeLog(u64),
}

/// What is to be frozen of an index group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportOptions {
    /// Not before this log index was applied.
    pub min_applied: u64,
    /// Only what has changed after this log index. Where that is not known, the answer is [`ExportStarted::CHANGES_UNKNOWN`].
    pub since: Option<u64>,
    /// Also by the replica that leads the group.
    pub allow_leader: bool,
}

/// A frozen group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportStarted {
    pub export: u64,
    /// The log index of the state.
    pub applied: u64,
    /// The last fence: committed by an index group, or made by group 0.
    pub fence: u64,
}

impl ExportStarted {
    /// Nothing is frozen: this replica does not know all that has changed.
    pub const CHANGES_UNKNOWN: Self = Self { export: 0, applied: 0, fence: 0 };
}
