//! What gateways report about their clients' open objects. Like heartbeats, reports are kept only in
//! the memory of the leader of group 0.

use serde::{Deserialize, Serialize};

/// Maximum number of users in a report.
pub const REPORTED_USERS_MAX: usize = 8;

/// One gateway's handles and its limits.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HandleUsage {
    pub handles: u64,
    /// Sum of the sizes of the handles' objects.
    pub pinned_bytes: u64,
    /// Memory used by the in-memory object copies that serve one-sided reads.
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
