//! The client of the metadata service, and the formats that it shares with the service.
//!
//! Start at [`Metadata`], which sends the commands and queries of [`api`] to the leader of the
//! right Raft group. [`net`] is the wire protocol and [`backup`] the backup format. [`dir`] and
//! [`integrity`] provide crash safety and corruption checks for fjall, the embedded LSM key-value
//! store that both metadata replicas and storage nodes use.

pub mod api;
pub mod backup;
pub mod client;
pub mod dir;
pub mod integrity;
pub mod net;

pub use client::{
    CommandTicket, ConfigScope, FlushWait, GroupExport, GroupLogIndexes, GroupStatus, JoinError,
    JoinResponse, Lease, Metadata, MetadataConfig, MetadataError, MetadataStatus, QuotaCheck,
    ReadTicket, ReplicaSet, ReplicaStatus, StripeTicket, request_join,
};
pub use net::{JoinToken, TokenError};
