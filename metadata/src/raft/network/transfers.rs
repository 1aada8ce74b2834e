//! Copies of tables on their way to other replicas, of all groups of the process: a few at once, and those that broke off, which go on where they were.

use crate::raft::RESUME_TIMEOUT;
use crate::raft_types::{SnapshotMeta, SnapshotStream, Vote};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tenfour_types::Scaled;
use tokio::sync::Semaphore;

/// So many replicas of groups are brought up to date at once; the others wait.
const CONCURRENCY_MAX: usize = 4;
/// So many copies are kept that broke off. Each holds a view of its tables, and a thread that waits.
const INTERRUPTED_MAX: usize = 8;

/// A copy that is sent.
pub(super) struct TableCopy {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) stream: SnapshotStream,
    /// Its name at the replica.
    pub(super) session: u64,
    /// Bytes that the replica is known to have.
    pub(super) acknowledged: u64,
    /// What comes behind them. The replica may have it.
    pub(super) pending: Option<Bytes>,
    /// All of it was sent, and it may have been installed: it does not go on.
    pub(super) is_fully_sent: bool,
}

impl TableCopy {
    /// Goes on behind what the replica says that it has; whether that can be.
    pub(super) fn resume(&mut self, received: u64) -> bool {
        let pending = self.pending.as_ref().map_or(0, |pending| pending.len() as u64);
        if received == self.acknowledged + pending {
            (self.acknowledged, self.pending) = (received, None);
        }
        received == self.acknowledged
    }
}

/// By group and peer, since when they wait.
type InterruptedCopies = BTreeMap<(u16, u64), (Instant, TableCopy)>;

/// What is under way.
pub(super) struct Transfers {
    pub(super) permits: Semaphore,
    /// `None` once the process lets go of its tables.
    interrupted: Mutex<Option<InterruptedCopies>>,
}

impl Default for Transfers {
    fn default() -> Self {
        Self { permits: Semaphore::new(CONCURRENCY_MAX), interrupted: Mutex::new(Some(BTreeMap::new())) }
    }
}

impl Transfers {
    /// Keeps a copy that broke off for a while.
    pub(super) fn suspend(self: &Arc<Self>, group: u16, peer: u64, copy: TableCopy) {
        let mut interrupted = self.interrupted.lock();
        let Some(suspended) = &mut *interrupted else { return };
        suspended.insert((group, peer), (Instant::now(), copy));
        if suspended.len() > INTERRUPTED_MAX
            && let Some(oldest) = suspended.iter().min_by_key(|(_, (since, _))| *since).map(|(name, _)| *name)
        {
            suspended.remove(&oldest);
        }
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(RESUME_TIMEOUT.scaled()).await;
            if let Some(this) = this.upgrade() {
                this.expire(Instant::now());
            }
        });
    }

    /// The copy for a peer that this leader has begun before.
    pub(super) fn take(&self, group: u16, peer: u64, vote: Vote) -> Option<TableCopy> {
        let (_, copy) = self.interrupted.lock().as_mut()?.remove(&(group, peer))?;
        (copy.vote == vote).then_some(copy)
    }

    /// Lets go of all tables, now and later.
    pub(super) fn close(&self) {
        drop(self.interrupted.lock().take());
    }

    fn expire(&self, now: Instant) {
        if let Some(suspended) = &mut *self.interrupted.lock() {
            suspended.retain(|_, (since, _)| now.saturating_duration_since(*since) < RESUME_TIMEOUT.scaled());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(session: u64) -> TableCopy {
        let (_, chunks) = tokio::sync::mpsc::channel(1);
        TableCopy {
            vote: Vote::new(1, 1),
            meta: SnapshotMeta::default(),
            stream: SnapshotStream::from_chunks(chunks),
            session,
            acknowledged: 100,
            pending: Some(Bytes::from_static(b"next")),
            is_fully_sent: false,
        }
    }

    #[test]
    fn copy_resumes_from_received_offset() {
        let mut lost = copy(1);
        assert!(lost.resume(100) && lost.pending.is_some());
        assert!(lost.resume(104) && lost.pending.is_none());
        assert_eq!(lost.acknowledged, 104);
        assert!(!copy(1).resume(99) && !copy(1).resume(103) && !copy(1).resume(0));
    }

    #[tokio::test]
    async fn interrupted_copies_are_bounded_and_expire() {
        let transfers = Arc::<Transfers>::default();
        let peers = INTERRUPTED_MAX as u64 + 1;
        (1..=peers).for_each(|peer| transfers.suspend(1, peer, copy(peer)));
        assert!(transfers.take(1, 1, Vote::new(1, 1)).is_none(), "the oldest");
        assert!(transfers.take(1, 2, Vote::new(2, 1)).is_none(), "a copy from another term must not resume");
        assert_eq!(transfers.take(1, 3, Vote::new(1, 1)).map(|copy| copy.session), Some(3));
        transfers.expire(Instant::now() + 2 * RESUME_TIMEOUT.scaled());
        assert!(transfers.take(1, 4, Vote::new(1, 1)).is_none());
        transfers.close();
        transfers.suspend(1, 5, copy(5));
        assert!(transfers.take(1, 5, Vote::new(1, 1)).is_none());
    }
}
