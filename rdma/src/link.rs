//! One end of a connection, whichever provider carries it.

use crate::engine::QueuePair;
use crate::engine::grants::{GrantKey, Right, random_key};
use crate::engine::send_queue::{Completer, Operation};
use crate::memory::AdoptedMemory;
use crate::shm::ShmLink;
use crate::tcp::TcpLink;
#[cfg(feature = "verbs")]
use crate::verbs::VerbsLink;
use crate::{ConnectionError, GrantError, OperationError, Provider};
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The provider behind a connection.
#[derive(Clone)]
pub(crate) enum Link {
    Shm(Arc<ShmLink>),
    Tcp(Arc<TcpLink>),
    #[cfg(feature = "verbs")]
    Verbs(Arc<VerbsLink>),
}

impl Link {
    pub(crate) fn provider(&self) -> Provider {
        match self {
            Self::Shm(_) => Provider::Shm,
            Self::Tcp(_) => Provider::Tcp,
            #[cfg(feature = "verbs")]
            Self::Verbs(_) => Provider::Verbs,
        }
    }

    /// Closed by the system when this process is gone.
    pub(crate) fn liveness_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Shm(link) => link.liveness_fd(),
            Self::Tcp(link) => link.liveness_fd(),
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => link.liveness_fd(),
        }
    }

    pub(crate) fn queue_pair(&self) -> &QueuePair {
        match self {
            Self::Shm(link) => &link.queue_pair,
            Self::Tcp(link) => &link.queue_pair,
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => &link.pair,
        }
    }

    /// Someone waits for the completion of the operation with this sequence (or of as many as there are).
    pub(crate) fn request_completion(&self, sequence: u64) {
        match self {
            Self::Shm(link) => link.request_completion(sequence),
            // Completions on a stream come by themselves.
            Self::Tcp(_) => {}
            // So they do from a device.
            #[cfg(feature = "verbs")]
            Self::Verbs(_) => {}
        }
    }

    pub(crate) fn post(
        &self,
        chain: impl Iterator<Item = (Operation, Completer)>,
    ) -> Result<u64, OperationError> {
        match self {
            Self::Shm(link) => link.post(chain),
            Self::Tcp(link) => link.post(chain),
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => link.post(chain),
        }
    }

    pub(crate) fn fail(&self, reason: ConnectionError, oldest: OperationError) {
        match self {
            Self::Shm(link) => link.fail(reason, oldest),
            Self::Tcp(link) => link.fail(reason, oldest, None),
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => link.fail(reason, oldest),
        }
    }

    /// Who gives a grant its key. `host` has the memory, if it is not the pool's.
    #[cfg_attr(not(feature = "verbs"), allow(unused_variables, clippy::needless_pass_by_value))]
    pub(crate) fn key_allocator(
        &self,
        host: Option<Arc<AdoptedMemory>>,
    ) -> impl FnOnce(u64, u32, Right) -> Result<GrantKey, GrantError> {
        move |address, bytes, right| match self {
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => link.open_window(address, bytes, right, host),
            _ => random_key(address, bytes, right),
        }
    }

    /// Memory that is not the pool's is going to be worked in: a device has to know it.
    #[cfg_attr(not(feature = "verbs"), allow(unused_variables, clippy::unnecessary_wraps))]
    pub(crate) fn prepare(&self, host: Option<&Arc<AdoptedMemory>>) -> Result<(), OperationError> {
        #[cfg(feature = "verbs")]
        if let (Self::Verbs(link), Some(host)) = (self, host) {
            return link.prepare(host);
        }
        Ok(())
    }

    /// A grant expires after so long: where a device checks accesses, somebody here must end it. The others look at the time
    /// themselves at each access.
    #[cfg_attr(not(feature = "verbs"), allow(unused_variables))]
    pub(crate) fn schedule_expiry(&self, expires: Duration) {
        #[cfg(feature = "verbs")]
        if let Self::Verbs(link) = self {
            link.schedule_expiry(expires);
        }
    }

    pub(crate) async fn wait_for_shutdown(&self) {
        match self {
            Self::Shm(link) => link.shutdown.wait().await,
            Self::Tcp(link) => link.shutdown.wait().await,
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => link.shutdown.wait().await,
        }
    }

    pub(crate) fn downgrade(&self) -> WeakLink {
        match self {
            Self::Shm(link) => WeakLink::Shm(Arc::downgrade(link)),
            Self::Tcp(link) => WeakLink::Tcp(Arc::downgrade(link)),
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => WeakLink::Verbs(Arc::downgrade(link)),
        }
    }
}

/// A link that its domain watches without keeping it.
pub(crate) enum WeakLink {
    Shm(Weak<ShmLink>),
    Tcp(Weak<TcpLink>),
    #[cfg(feature = "verbs")]
    Verbs(Weak<VerbsLink>),
}

impl WeakLink {
    pub(crate) fn upgrade(&self) -> Option<Link> {
        match self {
            Self::Shm(link) => link.upgrade().map(Link::Shm),
            Self::Tcp(link) => link.upgrade().map(Link::Tcp),
            #[cfg(feature = "verbs")]
            Self::Verbs(link) => link.upgrade().map(Link::Verbs),
        }
    }
}
