//! The Raft groups: one openraft 0.9 instance per group in each replica process.
//!
//! A group has one log entry in flight at a time. Commands that arrive meanwhile are batched into
//! the next entry. This module does not interpret commands.
//!
//! Reads use Raft's read index protocol. All waiting reads share one round of leadership
//! confirmation, and are then served from the local tables. Clocks affect only when elections
//! start, not the correctness of reads or writes.

mod catching_up;
mod election;
mod group;
mod machine;
mod network;
mod object_changes;
mod proposer;
mod reader;
mod reply;
mod tables;
mod timing;

pub(crate) use catching_up::{CatchUpTracker, RESUME_TIMEOUT};
pub(crate) use group::{GroupConfig, GroupError, RaftGroup};
pub(crate) use machine::StateMachine;
pub(crate) use network::{
    GroupHeartbeat, InvalidAddress, PeerLinks, Reachability, SnapshotBegin, run_combined_heartbeats,
};
pub(crate) use reader::{ClusterQueryHandler, ReadQuery};
pub(crate) use reply::{
    CommandOutcome, CommandReply, ReadReplyTo, ReplyTo, RequestError, enqueue_response,
};
pub use tables::count_object_metadata_groups;
pub(crate) use tables::{
    GroupTables, last_applied_log_id, read_member_addresses, replace_membership, tables_dir,
};
pub use timing::RaftTiming;
