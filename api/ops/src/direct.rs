//! The interface between a front end and the data path for direct reads, in which nodes write an
//! object's bytes into the client's memory ([`tenfour_types::direct`]).
//!
//! The data path knows which node holds each chunk, and tells the nodes to send the chunks. The
//! front end obtains a destination in the client's memory for each chunk, and sends any chunks that
//! no node has delivered. The two sides interact through
//! [`DirectStripe`](crate::transfer::DirectStripe).

use tenfour_rdma::Provider;
use tenfour_types::direct::ClientAccess;

/// Default for [`DirectReadSettings::min_bytes`].
pub const MIN_BYTES_DEFAULT: u64 = 1 << 20;
/// Default for [`DirectReadSettings::window_bytes`]: five full stripes, which keep a 400 Gbit/s
/// port busy during a disk read of 1 ms.
pub const WINDOW_BYTES_DEFAULT: u32 = 50 << 20;

/// A gateway's limits for direct reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirectReadSettings {
    /// Minimum range size for a direct read. Shorter ranges pass through the gateway.
    pub min_bytes: u64,
    /// Maximum bytes in flight from the nodes to one client: requested, but not delivered yet. This
    /// bounds incast at the client's port. Zero disables direct reads.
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

/// How nodes reach a client in a direct read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientRoute {
    /// The client connects to the nodes' listeners for this fabric provider.
    Listener(Provider),
    /// The nodes write to the client's dynamically connected (DC) target.
    DcTarget,
}

impl ClientRoute {
    pub fn is_served_by(self, access: &ClientAccess) -> bool {
        match self {
            Self::Listener(_) => self.endpoints(access).next().is_some(),
            Self::DcTarget => access.serves_dc_targets,
        }
    }

    /// Returns the node's endpoints that a client on this route may connect to.
    pub fn endpoints(self, access: &ClientAccess) -> impl Iterator<Item = &String> {
        let scheme = match self {
            Self::Listener(Provider::Shm) => Some("shm"),
            Self::Listener(Provider::Tcp) => Some("tcp"),
            Self::Listener(Provider::Verbs) => Some("verbs"),
            Self::DcTarget => None,
        };
        access
            .endpoints
            .iter()
            .filter(move |endpoint| scheme.is_some_and(|scheme| endpoint.starts_with(scheme)))
    }
}
