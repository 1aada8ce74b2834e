//! The metadata service: Raft groups (built on openraft), their deterministic state machine and
//! storage, and restore from backups.
//!
//! Start at [`server`], which runs a replica. `raft` drives one group, and `state` applies its
//! commands. `table` stores the group's tables, and `store` its Raft log. The commands, the wire
//! format and the client are in [`tenfour_metadata_client`].

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod raft;
mod raft_types;
pub mod restore;
pub mod server;
mod state;
mod store;
mod table;

pub use raft::{RaftTiming, count_object_metadata_groups};
pub use server::{
    JoinDenied, JoinHandler, JoinRequest, LOG_ARCHIVE_BYTES_DEFAULT, MetadataServer,
    MetadataServerConfig, StartError,
};
