//! Where gateways serve the native protocol. The leader of group 0 keeps their reports in memory, so
//! that a client can discover all gateways through one.

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GatewayEndpoints {
    /// The kernel's boot id, which the containers of one host share. Empty if unknown.
    pub host_id: String,
    /// Socket paths and loopback addresses, which mean something else on another host.
    pub local: Vec<String>,
    pub remote: Vec<String>,
    /// Listeners on a wildcard address.
    pub wildcard: Vec<String>,
}
