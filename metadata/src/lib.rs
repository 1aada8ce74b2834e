//! The metadata service: Raft groups (openraft), their pure state machine and its stores, leases, fences, and the handle others use.

pub mod api;
pub mod backup;
pub mod client;
pub mod folder;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod net;
mod raft;
mod raft_types;
pub mod restore;
pub mod server;
mod state;
mod store;
mod table;

pub use client::{
    CommandTicket, ConfigScope, Export, FlushWait, GroupStatus, JoinError, Lease, Metadata, MetadataConfig,
    MetadataError, MetadataStatus, Reached, ReadTicket, ReplicaStatus, Replicas, Room, StripeTicket, Welcome,
    ask_to_join,
};
pub use net::{JoinToken, TokenError};
pub use raft::RaftTiming;
pub use server::{
    HandOut, Joiner, LOG_ARCHIVE_BYTES_DEFAULT, MetadataServer, MetadataServerConfig, StartError,
};
pub use table::integrity;
