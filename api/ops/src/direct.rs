//! The interface for direct reads between a protocol front end and the gateway's data path. In a
//! direct read, storage nodes write an object's bytes into the client's memory
//! ([`tenfour_types::direct`]).
//!
//! The requested range is split into chunks. The data path knows which node holds each chunk, and
//! tells the nodes to send them. The front end obtains a destination in the client's memory for
//! each chunk. If no node delivers a chunk, the front end sends it instead. The two sides interact
//! through [`DirectStripe`](crate::transfer::DirectStripe).

use tenfour_rdma::Provider;
use tenfour_types::direct::DirectReadSupport;

/// Default for [`DirectReadSettings::min_bytes`].
pub const MIN_BYTES_DEFAULT: u64 = 1 << 20;
/// Default for [`DirectReadSettings::window_bytes`]: five full stripes, which is enough to keep a
/// 400 Gbit/s port busy for the 1 ms that a disk read takes.
pub const WINDOW_BYTES_DEFAULT: u32 = 50 << 20;

/// A gateway's limits for direct reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirectReadSettings {
    /// Minimum range size for a direct read. Shorter ranges pass through the gateway.
    pub min_bytes: u64,
    /// Maximum number of bytes that nodes have been told to send to one client but have not
    /// delivered yet. This limits incast congestion at the client's network port. Zero disables
    /// direct reads.
    pub window_bytes: u32,
}

impl DirectReadSettings {
    pub const DISABLED: Self = Self {
        min_bytes: u64::MAX,
        window_bytes: 0,
    };

    pub fn is_enabled(&self) -> bool {
        self.window_bytes > 0
    }
}

impl Default for DirectReadSettings {
    fn default() -> Self {
        Self {
            min_bytes: MIN_BYTES_DEFAULT,
            window_bytes: WINDOW_BYTES_DEFAULT,
        }
    }
}

/// How storage nodes reach a client in a direct read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientRoute {
    /// The client connects to each node's listener for this transport.
    NodeListener(Provider),
    /// The nodes write to the client's RDMA dynamically connected (DC) target, so the client needs
    /// no connection to them.
    DcTarget,
}

impl ClientRoute {
    pub fn is_supported_by_node(self, node_support: &DirectReadSupport) -> bool {
        match self {
            Self::NodeListener(_) => self.endpoints(node_support).next().is_some(),
            Self::DcTarget => node_support.can_write_to_dc_targets,
        }
    }

    /// Returns the node's endpoints that a client on this route may connect to.
    pub fn endpoints(self, node_support: &DirectReadSupport) -> impl Iterator<Item = &String> {
        let scheme = match self {
            Self::NodeListener(Provider::Shm) => Some("shm"),
            Self::NodeListener(Provider::Tcp) => Some("tcp"),
            Self::NodeListener(Provider::Verbs) => Some("verbs"),
            Self::DcTarget => None,
        };
        node_support
            .endpoints
            .iter()
            .filter(move |endpoint| scheme.is_some_and(|scheme| endpoint.starts_with(scheme)))
    }
}
