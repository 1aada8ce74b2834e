//! The client of the metadata service, and the formats that it shares with the service.
//!
//! Start at [`Metadata`], which sends commands and queries to the leader of the right Raft group.
//! [`api`] defines those commands and queries, [`net`] the wire protocol, and [`backup`] the backup
//! format.
//!
//! Metadata replicas and storage nodes both use fjall, an embedded LSM key-value store. [`dir`] and
//! [`integrity`] add crash safety and corruption checks for it.

pub mod api;
pub mod backup;
pub mod client;
pub mod dir;
pub mod integrity;
pub mod jobs;
pub mod net;

pub use client::{
    CommandTicket, ConfigScope, FlushWait, GroupExport, GroupLogIndexes, GroupStatus, JoinError,
    JoinResponse, Lease, Metadata, MetadataClientOptions, MetadataError, MetadataStatus,
    QuotaCheck, ReadTicket, ReplicaSet, ReplicaStatus, StripeTicket, command_key, request_join,
};
pub use net::{JoinToken, ParseTokenError};
