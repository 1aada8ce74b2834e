//! The reasons that a gateway reports at `/-/ready` when it is not ready.

use tenfour_types::MetaGroupId;

/// Why a gateway cannot serve requests. The messages must not contain network addresses, because
/// anonymous clients can see them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    #[error("this gateway is shutting down")]
    ShuttingDown,
    #[error("metadata group {0} is not responding")]
    MetadataGroupUnavailable(MetaGroupId),
    /// The placement groups, which assign data to disks, have not been created yet.
    #[error("no placement groups exist yet: run `tenfour admin lay-groups` once")]
    NoPlacementGroups,
    /// Too few storage nodes are reachable to read any object.
    #[error("only {connected} of {total} nodes are reachable, too few to read any object")]
    TooFewNodes {
        connected: usize,
        /// Number of storage nodes in the cluster map.
        total: usize,
    },
    /// Other gateways can store objects, but this one cannot spread them over enough nodes.
    #[error(
        "only {connected} of {total} writable nodes are reachable, too few to store objects safely"
    )]
    TooFewNodesForWrites { connected: usize, total: usize },
    /// The gateway would reject the signatures of clients whose clocks are right.
    #[error(
        "this gateway's clock differs from the cluster's by {offset_seconds} s: correct the host's time"
    )]
    WrongClock { offset_seconds: i64 },
    /// Audit logging is mandatory, and the audit log cannot be written.
    #[error("{}", crate::audit::UNAVAILABLE_MESSAGE)]
    AuditLogUnavailable,
}
