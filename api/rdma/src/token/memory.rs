//! A range of client memory, as described by a request's RDMA descriptor.

use tenfour_rdma::RemoteAddress;
use tenfour_types::rdma_token::{DcDescriptor, RcToken, SessionId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenMemory {
    /// Length in bytes; for a PUT, the size of the body.
    pub bytes: u64,
    pub(super) remote: RemoteAddress,
    pub(super) route: Route,
}

/// How the gateway reaches the client's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// Over an established connection.
    Connection(SessionId),
    /// Through a dynamically connected (DC) target, without a connection.
    DcTarget {
        number: u32,
        gid: Option<[u8; 16]>,
        lid: u16,
    },
}

impl From<RcToken> for TokenMemory {
    fn from(token: RcToken) -> Self {
        let RcToken {
            session,
            address,
            bytes,
            key,
        } = token;
        Self {
            bytes,
            remote: RemoteAddress { address, key },
            route: Route::Connection(session),
        }
    }
}

impl TokenMemory {
    /// Returns whether the memory is reached over an established connection.
    pub fn is_connected(&self) -> bool {
        matches!(self.route, Route::Connection(_))
    }

    /// Converts a descriptor from NVIDIA's cuObject client. Returns `None` if it describes no valid
    /// buffer.
    pub fn from_dc_descriptor(descriptor: &DcDescriptor) -> Option<Self> {
        let (address, bytes) = descriptor.buffer()?;
        let DcDescriptor {
            key,
            lid,
            target: number,
            gid,
            ..
        } = *descriptor;
        Some(Self {
            bytes,
            remote: RemoteAddress { address, key },
            route: Route::DcTarget { number, gid, lid },
        })
    }
}
