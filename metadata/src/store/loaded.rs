//! What the log store holds when a replica starts.

use crate::raft_types::{LogId, Vote};
use crate::store::recent_entries::RecentEntries;
use serde::{Deserialize, Serialize};

/// Said of a group that this replica was a member of once, and let go of (stored). What it had acknowledged is forgotten, but for its vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Departure {
    /// It was no member as of this index of the group's log.
    pub(crate) since: u64,
    /// Nothing is left of what it had then.
    pub(crate) is_cleaned_up: bool,
}

/// What a group has in the store.
#[derive(Default)]
pub(crate) struct LoadedLog {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    /// The last entry.
    pub(crate) last: Option<LogId>,
    pub(crate) departure: Option<Departure>,
    /// The newest entries, without gaps: as many as are kept in memory.
    pub(crate) recent: RecentEntries,
}
