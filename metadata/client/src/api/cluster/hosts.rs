//! What nodes and metadata replicas report about the hosts that they run on.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tenfour_types::NodeId;

/// The host of a process.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostIdentity {
    /// The option `physical_host`, or else the host name.
    pub name: String,
    /// Whether `name` is the option. A host name identifies nothing: machines may have the same one,
    /// and containers on one machine have different ones.
    pub is_configured: bool,
    /// Identifies the running kernel, until it reboots. `None` if it cannot be read.
    pub boot_id: Option<String>,
}

impl HostIdentity {
    /// Whether two running processes share a host.
    pub fn is_same_host(&self, other: &Self) -> bool {
        if self.is_configured && other.is_configured {
            self.name == other.name
        } else {
            self.boot_id.is_some() && self.boot_id == other.boot_id
        }
    }
}

/// The hosts that processes have reported.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostReports {
    /// The cluster map says which of these nodes share a host.
    pub nodes: BTreeMap<NodeId, HostIdentity>,
    /// The leader of group 0, and the replicas that it reaches.
    pub replicas: BTreeMap<u64, HostIdentity>,
}
