//! What a client and this gateway have agreed on: one transfer, to be run once.

use super::super::memory::{ClientAllocator, Permit};
use super::super::users::UserConnection;
use std::time::{Duration, Instant};
use tenfour_rdma::{Buffer, Exposed, ForeignPair, RemoteAddress};
use tenfour_types::rdma_token::control::Prepare;
use tokio::sync::OwnedSemaphorePermit;

/// A transfer that was prepared and has not run.
pub(super) struct PendingTransfer {
    pub(super) owner: String,
    pub(super) negotiated: NegotiatedTransfer,
    pub(super) expires_at: Instant,
}

/// A transfer that runs.
pub struct NegotiatedTransfer {
    pub(super) prepare: Prepare,
    /// Before the queue pair that it is open to.
    pub(super) staging: Option<(Exposed<Buffer>, Permit)>,
    pub(super) pair: ForeignPair,
    pub(super) allocator: ClientAllocator,
    pub(super) from: RemoteAddress,
    pub(super) write_timeout: Duration,
    pub(super) permits: SessionPermits,
}

/// What it is counted by.
pub(super) struct SessionPermits {
    pub(super) _user_connection: UserConnection,
    pub(super) _permit: OwnedSemaphorePermit,
}

impl PendingTransfer {
    pub(super) fn owner(&self) -> &str {
        &self.owner
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        now >= self.expires_at || self.negotiated.pair.is_broken()
    }
}
