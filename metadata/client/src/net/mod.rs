//! The metadata service's TCP transport. Connections are framed and multiplexed, and are
//! authenticated with the cluster key before the first request.
//!
//! The transport knows nothing of Raft or the state machines. A frame has only a kind, a Raft group
//! id and a body. One listener serves both clients and other replicas. A process keeps one
//! connection to each replica, which all Raft groups share.
//!
//! In the handshake, both ends prove that they hold the cluster key. They also send their cluster
//! id, so that a process of another cluster is rejected.
//!
//! A replica also sends its incarnation, an id that changes when its database is recreated. Peers
//! use it to detect a replica that has lost its data, so that it is not mistaken for the old
//! member.
//!
//! Traffic is encrypted if both ends agree.

pub mod frame;
mod hello;
mod keys;
mod link;
mod outbox;
mod requests;
mod token;

pub use frame::{Frame, FrameKind, FrameReader, postcard_encoder};
pub use hello::{Hello, HelloError, Role};
pub use keys::{ConnectionKeys, EncryptionSetupError};
pub use link::{Connection, ExpectedPeer, Link, LinkError, LocalIdentity};
pub use outbox::Outbox;
pub use requests::{
    ConfirmedMembers, ExportOptions, ExportRequest, ExportStarted, GROUP_HEARTBEATS_LEVEL,
    METRICS_REQUEST_BODY, MembersRequest, RESUMABLE_SNAPSHOTS_LEVEL, VersionedMembers,
};
pub use token::{JoinToken, ParseTokenError};

use std::time::Duration;
use tenfour_types::Scaled;

/// How long to wait for one replica before trying another.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of one attempt to send a command to group 0, which holds the cluster configuration. It
/// is long, because such a command may wait until every other group has committed the change too.
const CLUSTER_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Attempt timeout for membership changes, which wait for the new replica to catch up.
const MEMBERS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Attempt timeout for storage nodes' heartbeats. It is shorter than the heartbeat's overall
/// timeout, so that other replicas can be tried if the leader fails. Otherwise the new leader might
/// mark the node down before hearing from it.
const HEARTBEAT_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);

/// Returns how long to wait for one replica's response to a request of this kind.
pub fn attempt_timeout(kind: FrameKind) -> Duration {
    let timeout = match kind {
        FrameKind::ClusterCommand => CLUSTER_ATTEMPT_TIMEOUT,
        FrameKind::Members => MEMBERS_ATTEMPT_TIMEOUT,
        FrameKind::Heartbeat => HEARTBEAT_ATTEMPT_TIMEOUT,
        _ => ATTEMPT_TIMEOUT,
    };
    timeout.scaled()
}
