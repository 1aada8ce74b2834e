//! Memory of a client, as the descriptor of a request names it.

use tenfour_rdma::RemoteAddress;
use tenfour_types::rdma_token::{DcDescriptor, RcToken, SessionId};

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenMemory {
    /// Its length; of a PUT, all that is stored.
    pub bytes: u64,
    pub(super) remote: RemoteAddress,
    pub(super) route: Route,
}

/// How it is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// Over a connection that stands.
    Connection(SessionId),
    /// By a dynamically connected target, without one.
    Target { number: u32, gid: Option<[u8; 16]>, lid: u16 },
}

impl From<RcToken> for TokenMemory {
    fn from(token: RcToken) -> Self {
        let RcToken { session, address, bytes, key } = token;
        Self { bytes, remote: RemoteAddress { address, key }, route: Route::Connection(session) }
    }
}

impl TokenMemory {
    /// Whether a connection leads to it, which stands.
    pub fn is_connected(&self) -> bool {
        matches!(self.route, Route::Connection(_))
    }

    /// What a descriptor of cuObject's names; `None` when that is no memory.
    pub fn from_dc_descriptor(descriptor: &DcDescriptor) -> Option<Self> {
        let (address, bytes) = descriptor.buffer()?;
        let DcDescriptor { key, lid, target: number, gid, .. } = *descriptor;
        Some(Self {
            bytes,
            remote: RemoteAddress { address, key },
            route: Route::Target { number, gid, lid },
        })
    }
}
