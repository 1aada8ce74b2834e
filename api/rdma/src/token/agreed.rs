//! What a client and this gateway have agreed on: one transfer, to be run once.

use super::super::memory::{Lender, Permit};
use super::super::users::Member;
use std::time::{Duration, Instant};
use tenfour_rdma::{Buffer, Exposed, ForeignPair, RemoteAddress};
use tenfour_types::rdma_token::control::Prepare;
use tokio::sync::OwnedSemaphorePermit;

/// A transfer that was prepared and has not run.
pub(super) struct Transfer {
    pub(super) owner: String,
    pub(super) agreed: Agreed,
    pub(super) until: Instant,
}

/// A transfer that runs.
pub struct Agreed {
    pub(super) prepare: Prepare,
    /// Before the queue pair that it is open to.
    pub(super) staging: Option<(Exposed<Buffer>, Permit)>,
    pub(super) pair: ForeignPair,
    pub(super) lender: Lender,
    pub(super) from: RemoteAddress,
    pub(super) written_within: Duration,
    pub(super) counted: Counted,
}

/// What it is counted by.
pub(super) struct Counted {
    pub(super) _member: Member,
    pub(super) _place: OwnedSemaphorePermit,
}

impl Transfer {
    pub(super) fn owner(&self) -> &str {
        &self.owner
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now >= self.until || self.agreed.pair.is_broken()
    }
}
