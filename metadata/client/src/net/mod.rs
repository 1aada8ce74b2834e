//! The metadata service's own TCP: framed, multiplexed, authenticated by the cluster key before the first request.
//!
//! It knows no Raft and no state: frames with a kind, a group and a body. One listener serves clients and peers; a process
//! keeps one connection to each replica, shared by all groups. Every connection proves the cluster key both ways and names
//! its cluster, and a replica names its incarnation, so that neither another cluster nor a replica that lost its store is
//! ever taken for ours. What follows is encrypted where both ends agree to.

pub mod frame;
mod hello;
mod keys;
mod link;
mod outbox;
mod requests;
mod token;

pub use frame::{Frame, FrameReader, Kind};
pub use hello::{Hello, HelloError, Role};
pub use keys::{Keys, KeysError};
pub use link::{Connection, ExpectedPeer, Identity, Link, LinkError};
pub use outbox::Outbox;
pub use requests::{
    ExportOptions, ExportRequest, ExportStarted, GROUP_HEARTBEATS, METRICS_REQUEST, Members, MembersRequest,
    RESUMABLE_SNAPSHOTS, VersionedMembers,
};
pub use token::{JoinToken, TokenError};

use std::time::Duration;

/// One replica is waited for this long before another is asked.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
