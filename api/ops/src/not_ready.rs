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
    /// Audit logging is mandatory, and the audit log cannot be written.
    #[error("{}", crate::audit::UNAVAILABLE_MESSAGE)]
    AuditLogUnavailable,
}
