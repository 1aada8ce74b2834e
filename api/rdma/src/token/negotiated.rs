//! The state of a negotiated RDMA transfer, which serves a single HTTP request. The client first
//! prepares the transfer, and then runs it once.

use super::super::memory::{ClientAllocator, MemoryPermit};
use super::super::users::UserConnection;
use std::time::{Duration, Instant};
use tenfour_rdma::{Buffer, ExposedMemory, ForeignPair, RemoteAddress};
use tenfour_types::rdma_token::control::PrepareRequest;
use tokio::sync::OwnedSemaphorePermit;

/// A transfer that was prepared but has not run yet.
pub(super) struct PendingTransfer {
    pub(super) owner: String,
    pub(super) transfer: NegotiatedTransfer,
    pub(super) expires_at: Instant,
}

/// The resources of a negotiated transfer.
pub struct NegotiatedTransfer {
    pub(super) prepare_request: PrepareRequest,
    /// The buffer that receives a PUT's data. The client can write to it through `queue_pair`. This
    /// field must be declared before `queue_pair`, so that it is dropped first.
    pub(super) staging_buffer: Option<(ExposedMemory<Buffer>, MemoryPermit)>,
    pub(super) queue_pair: ForeignPair,
    pub(super) allocator: ClientAllocator,
    pub(super) client_buffer: RemoteAddress,
    pub(super) write_timeout: Duration,
    pub(super) session_permits: SessionPermits,
}

/// Counts a transfer against the per-user limit and the gateway-wide limit, until dropped. Both
/// limits apply to the total number of connections and prepared transfers.
pub(super) struct SessionPermits {
    pub(super) _per_user_permit: UserConnection,
    pub(super) _gateway_permit: OwnedSemaphorePermit,
}

impl PendingTransfer {
    pub(super) fn owner(&self) -> &str {
        &self.owner
    }

    pub(super) fn is_expired_or_broken(&self, now: Instant) -> bool {
        now >= self.expires_at || self.transfer.queue_pair.is_broken()
    }
}
