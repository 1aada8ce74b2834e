//! The metadata service's TCP transport: framed, multiplexed, and authenticated by the cluster key
//! before the first request.
//!
//! The transport is independent of Raft and of the state machines: a frame has a kind, a group and
//! a body. One listener serves both clients and other replicas, and a process keeps one connection
//! to each replica, shared by all groups.
//!
//! Both ends prove possession of the cluster key and send their cluster id, so that another
//! cluster's process is rejected. A replica also sends its incarnation (an id that changes when its
//! database is recreated), so that a replica that lost its data is not mistaken for the member that
//! it used to be. Traffic is encrypted if both ends agree.

pub mod frame;
mod hello;
mod keys;
mod link;
mod outbox;
mod requests;
mod token;

pub use frame::{Frame, FrameKind, FrameReader};
pub use hello::{Hello, HelloError, Role};
pub use keys::{ConnectionKeys, EncryptionSetupError};
pub use link::{Connection, ExpectedPeer, Identity, Link, LinkError};
pub use outbox::Outbox;
pub use requests::{
    ExportOptions, ExportRequest, ExportStarted, GROUP_HEARTBEATS_LEVEL, METRICS_REQUEST_BODY,
    Members, MembersRequest, RESUMABLE_SNAPSHOTS_LEVEL, VersionedMembers,
};
pub use token::{JoinToken, TokenError};

use std::time::Duration;

/// How long to wait for one replica before trying another.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
