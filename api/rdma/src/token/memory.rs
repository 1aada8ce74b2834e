//! A range of client memory, as described by the RDMA descriptor in an HTTP request's header.

use tenfour_rdma::RemoteAddress;
use tenfour_types::rdma_token::{DcDescriptor, RcToken, SessionId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorMemory {
    /// Length in bytes; for a PUT, the size of the body.
    pub bytes: u64,
    pub(super) remote_address: RemoteAddress,
    pub(super) route: MemoryRoute,
}

/// How the gateway reaches the client's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemoryRoute {
    /// Over an established connection.
    Connection(SessionId),
    /// Through a dynamically connected (DC) target, without a connection.
    DcTarget {
        target_number: u32,
        gid: Option<[u8; 16]>,
        lid: u16,
    },
}

impl From<RcToken> for DescriptorMemory {
    fn from(token: RcToken) -> Self {
        let RcToken {
            session,
            address,
            bytes,
            key,
        } = token;
        Self {
            bytes,
            remote_address: RemoteAddress { address, key },
            route: MemoryRoute::Connection(session),
        }
    }
}

impl DescriptorMemory {
    /// Returns whether the memory is reached over an established connection.
    pub fn is_connected(&self) -> bool {
        matches!(self.route, MemoryRoute::Connection(_))
    }

    /// Converts a descriptor from NVIDIA's cuObject client. Returns `None` if it describes no valid
    /// buffer.
    pub fn from_dc_descriptor(descriptor: &DcDescriptor) -> Option<Self> {
        let (address, bytes) = descriptor.buffer()?;
        let DcDescriptor {
            key,
            lid,
            dc_target_number,
            gid,
            ..
        } = *descriptor;
        Some(Self {
            bytes,
            remote_address: RemoteAddress { address, key },
            route: MemoryRoute::DcTarget {
                target_number: dc_target_number,
                gid,
                lid,
            },
        })
    }
}
