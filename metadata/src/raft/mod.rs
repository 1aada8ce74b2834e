//! The Raft groups: openraft 0.9, one instance per group in each replica process.
//!
//! A group collects the commands that wait while its last entry is under way and proposes them as one entry; reads that wait
//! share one round of leadership confirmation (`ReadIndex`) and are answered from the local table. But for elections
//! nothing here is decided by a clock, and nothing here knows what a command means.

mod catching_up;
mod election;
mod group;
mod machine;
mod network;
mod proposer;
mod reader;
mod reply;
mod tables;
mod timing;

pub(crate) use catching_up::{CatchUpTracker, RESUME_TIMEOUT};
pub(crate) use group::{Group, GroupConfig, GroupError};
pub(crate) use machine::StateMachine;
pub(crate) use network::{GroupHeartbeat, InvalidAddress, PeerLinks, SnapshotBegin, send_heartbeats};
pub(crate) use reader::{ClusterQueryHandler, ReadQuery};
pub(crate) use reply::{CommandReply, Outcome, ReadReply, ReplyTo, RequestError, enqueue_response};
pub use tables::index_groups;
pub(crate) use tables::{Tables, applied, change_members, members, tables_dir};
pub use timing::RaftTiming;
