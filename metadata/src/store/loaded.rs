//! The Raft state that a metadata replica loads from its log store at startup.

use crate::raft_types::{LogId, Vote};
use crate::store::recent_entries::RecentEntries;
use serde::{Deserialize, Serialize};

/// Persistent record that this replica has left a metadata group. On leaving, the replica discards
/// all of the group's data, even entries that it had acknowledged, and keeps only its vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Departure {
    /// The index in the group's log at which the replica stopped being a member.
    pub(crate) left_at_index: u64,
    /// Whether the replica has removed all of its data for the group.
    pub(crate) is_cleaned_up: bool,
}

/// One metadata group's state in the log store.
#[derive(Default)]
pub(crate) struct LoadedLog {
    pub(crate) vote: Option<Vote>,
    pub(crate) last_purged: Option<LogId>,
    pub(crate) last_log_id: Option<LogId>,
    pub(crate) departure: Option<Departure>,
    /// The newest entries of the log, without gaps, as many as fit in the cache.
    pub(crate) recent_entries: RecentEntries,
}
