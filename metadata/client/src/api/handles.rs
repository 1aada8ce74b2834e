//! Reports from gateways about open handles. A handle is an object version that a client holds open
//! for reading. The reports are not persisted. The leader of metadata group 0 keeps them in memory,
//! as it does with heartbeats.

use serde::{Deserialize, Serialize};

/// Maximum number of users in a report.
pub const REPORTED_USERS_MAX: usize = 8;

/// One gateway's open handles, and its limits on them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HandleUsage {
    pub handles: u64,
    /// Total size of the objects that the handles protect from garbage collection.
    pub pinned_bytes: u64,
    /// Memory used by objects that the gateway has loaded, so that clients can fetch them with RDMA
    /// READ.
    pub loaded_bytes: u64,
    pub loaded_bytes_max: u64,
    pub handles_per_user_max: u64,
    pub pinned_bytes_per_user_max: u64,
    /// The users with the most handles, in descending order.
    pub top_users: Vec<UserHandles>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UserHandles {
    /// An access key, or the id of a role.
    pub user: String,
    pub handles: u64,
    pub pinned_bytes: u64,
}
