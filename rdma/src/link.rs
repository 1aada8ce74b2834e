//! Dispatches a connection's operations to its provider (the `shm`, `tcp` or `verbs` transport).

use crate::engine::QueuePair;
use crate::engine::grants::{AccessRight, GrantKeySource, random_key_source};
use crate::engine::send_queue::{CompletionSender, Operation};
use crate::memory::AdoptedMemory;
use crate::shm::ShmLink;
use crate::tcp::TcpLink;
use crate::verbs::VerbsLink;
use crate::{ConnectionError, GrantError, OperationError, Provider};
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The provider-specific implementation of one connection.
#[derive(Clone)]
pub(crate) enum Link {
    Shm(Arc<ShmLink>),
    Tcp(Arc<TcpLink>),
    Verbs(Arc<VerbsLink>),
}

impl Link {
    pub(crate) fn provider(&self) -> Provider {
        match self {
            Self::Shm(_) => Provider::Shm,
            Self::Tcp(_) => Provider::Tcp,
            Self::Verbs(_) => Provider::Verbs,
        }
    }

    /// Returns the file descriptor whose closing tells the peer that this process has exited.
    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Shm(link) => link.liveness_fd(),
            Self::Tcp(link) => link.liveness_fd(),
            Self::Verbs(link) => link.liveness_fd(),
        }
    }

    pub(crate) fn queue_pair(&self) -> &QueuePair {
        match self {
            Self::Shm(link) => &link.queue_pair,
            Self::Tcp(link) => &link.queue_pair,
            Self::Verbs(link) => &link.pair,
        }
    }

    /// Tells the provider that a task is waiting for the operation with this sequence number, so
    /// that the provider reports its completion promptly. `u64::MAX` selects all posted operations.
    pub(crate) fn request_completion(&self, sequence_number: u64) {
        match self {
            Self::Shm(link) => link.request_completion(sequence_number),
            // These deliver completions without being asked.
            Self::Tcp(_) | Self::Verbs(_) => {}
        }
    }

    pub(crate) fn post(
        &self,
        operations: impl Iterator<Item = (Operation, CompletionSender)>,
    ) -> Result<u64, OperationError> {
        match self {
            Self::Shm(link) => link.post(operations),
            Self::Tcp(link) => link.post(operations),
            Self::Verbs(link) => link.post(operations),
        }
    }

    pub(crate) fn fail(&self, reason: ConnectionError, oldest_operation_error: OperationError) {
        match self {
            Self::Shm(link) => link.fail(reason, oldest_operation_error),
            Self::Tcp(link) => link.fail(reason, oldest_operation_error, None),
            Self::Verbs(link) => link.fail(reason, oldest_operation_error),
        }
    }

    /// Returns a function that allocates the remote key (rkey) for a grant. A grant permits the
    /// peer to access a range of local memory. The returned function takes the range's address and
    /// length, and the access right.
    ///
    /// `adopted_memory` is `None` if the range is in the registered memory pool. Otherwise it is
    /// the application-owned (adopted) memory that contains the range.
    pub(crate) fn key_allocator(
        &self,
        adopted_memory: Option<Arc<AdoptedMemory>>,
    ) -> impl FnOnce(u64, u32, AccessRight) -> Result<GrantKeySource, GrantError> {
        move |address, size_bytes, access_right| match self {
            Self::Verbs(link) => {
                link.open_window(address, size_bytes, access_right, adopted_memory)
            }
            _ => random_key_source(address, size_bytes, access_right),
        }
    }

    /// Registers adopted memory with the RDMA device, before an operation uses it. Does nothing on
    /// `shm` and `tcp`.
    pub(crate) fn register_host_memory(
        &self,
        adopted_memory: Option<&Arc<AdoptedMemory>>,
    ) -> Result<(), OperationError> {
        if let (Self::Verbs(link), Some(adopted_memory)) = (self, adopted_memory) {
            return link.register_adopted_memory(adopted_memory);
        }
        Ok(())
    }

    /// Schedules a grant's revocation after `ttl`. Only `verbs` needs this, because the RDMA device
    /// knows nothing of expiry times. The other providers check the expiry at each access.
    pub(crate) fn schedule_grant_expiry(&self, ttl: Duration) {
        if let Self::Verbs(link) = self {
            link.schedule_grant_expiry(ttl);
        }
    }

    pub(crate) async fn wait_for_shutdown(&self) {
        match self {
            Self::Shm(link) => link.shutdown.wait().await,
            Self::Tcp(link) => link.shutdown.wait().await,
            Self::Verbs(link) => link.shutdown.wait().await,
        }
    }

    pub(crate) fn downgrade(&self) -> WeakLink {
        match self {
            Self::Shm(link) => WeakLink::Shm(Arc::downgrade(link)),
            Self::Tcp(link) => WeakLink::Tcp(Arc::downgrade(link)),
            Self::Verbs(link) => WeakLink::Verbs(Arc::downgrade(link)),
        }
    }
}

/// A weak reference to a connection's `Link`. The watchdog task that enforces operation timeouts
/// holds one for each connection.
pub(crate) enum WeakLink {
    Shm(Weak<ShmLink>),
    Tcp(Weak<TcpLink>),
    Verbs(Weak<VerbsLink>),
}

impl WeakLink {
    pub(crate) fn upgrade(&self) -> Option<Link> {
        match self {
            Self::Shm(link) => link.upgrade().map(Link::Shm),
            Self::Tcp(link) => link.upgrade().map(Link::Tcp),
            Self::Verbs(link) => link.upgrade().map(Link::Verbs),
        }
    }
}
