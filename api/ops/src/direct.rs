//! Types for direct reads, in which storage nodes write an object's bytes straight into the
//! client's memory (see [`tenfour_types::direct`]). Both the protocol front ends and the gateway's
//! data path use these types.
//!
//! The requested range is split into chunks. For each chunk, the front end obtains a destination in
//! the client's memory. The data path then tells the node that holds the chunk to send it there. If
//! the node does not deliver the chunk, the front end sends it instead. The front end and the data
//! path interact through [`DirectStripe`](crate::transfer::DirectStripe).

use tenfour_rdma::Provider;
use tenfour_types::direct::DirectReadSupport;

/// Default for [`DirectReadSettings::min_bytes`].
pub const MIN_BYTES_DEFAULT: u64 = 1 << 20;
/// Default for [`DirectReadSettings::window_bytes`]: the data of five full erasure-coded stripes.
/// That keeps a 400 Gbit/s port busy during a 1 ms disk read.
pub const WINDOW_BYTES_DEFAULT: u32 = 50 << 20;

/// A gateway's limits for direct reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirectReadSettings {
    /// Minimum range size for a direct read. Shorter ranges pass through the gateway.
    pub min_bytes: u64,
    /// Maximum number of bytes in flight from the storage nodes to one client. This limits incast
    /// congestion at the client's network port. Zero disables direct reads.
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
    /// Each node listens on the given transport, and the client connects to it.
    NodeListener(Provider),
    /// The nodes use the RDMA dynamically connected (DC) transport to write to the client, so the
    /// client does not need to connect to them.
    DcTarget,
}

impl ClientRoute {
    pub fn is_supported_by_node(self, node_support: &DirectReadSupport) -> bool {
        match self {
            Self::NodeListener(_) => self.usable_endpoints(node_support).next().is_some(),
            Self::DcTarget => node_support.can_write_to_dc_targets,
        }
    }

    /// Returns the node's endpoints that use this route's transport.
    pub fn usable_endpoints(
        self,
        node_support: &DirectReadSupport,
    ) -> impl Iterator<Item = &String> {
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
