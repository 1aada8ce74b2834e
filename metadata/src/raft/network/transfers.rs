//! Tracks the transfers that this process sends to lagging replicas, across all Raft groups, and
//! limits their concurrency. Also keeps interrupted table copies, so that they can be resumed. A
//! table copy is a snapshot transfer: it sends all rows of a group's tables.

use crate::raft::RESUME_TIMEOUT;
use crate::raft_types::{SnapshotMeta, SnapshotStream, Vote};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tenfour_types::Scaled;
use tokio::sync::Semaphore;

/// Maximum number of concurrent catch-up transfers.
const CONCURRENT_TRANSFERS_MAX: usize = 4;
/// Maximum number of interrupted table copies kept. Each one keeps a point-in-time view of the
/// tables alive. It also occupies a reader thread, which stays blocked until its next chunk is
/// consumed.
const INTERRUPTED_COPIES_MAX: usize = 8;

/// An outgoing copy of a group's tables.
pub(super) struct OutgoingTableCopy {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) stream: SnapshotStream,
    /// The receiver's id for this transfer.
    pub(super) session_id: u64,
    /// Number of bytes that the replica has acknowledged.
    pub(super) acknowledged_bytes: u64,
    /// The chunk being sent. The replica has not acknowledged it, but may have received it.
    pub(super) pending_chunk: Option<Bytes>,
    /// Set once all chunks have been sent. The replica may then have installed the tables, so the
    /// table copy can no longer be resumed.
    pub(super) is_fully_sent: bool,
}

impl OutgoingTableCopy {
    /// Resumes at the offset that the replica reports. Returns `false` unless that offset is the
    /// start or end of the pending chunk.
    pub(super) fn try_resume_at(&mut self, received_bytes: u64) -> bool {
        let pending_bytes = self
            .pending_chunk
            .as_ref()
            .map_or(0, |chunk| chunk.len() as u64);
        if received_bytes == self.acknowledged_bytes + pending_bytes {
            (self.acknowledged_bytes, self.pending_chunk) = (received_bytes, None);
        }
        received_bytes == self.acknowledged_bytes
    }
}

/// Interrupted copies, each with the time of its interruption, keyed by group id and peer id.
type InterruptedCopies = BTreeMap<(u16, u64), (Instant, OutgoingTableCopy)>;

/// The outgoing catch-up transfers of all groups in this process.
pub(super) struct OutgoingTransfers {
    pub(super) concurrency_permits: Semaphore,
    /// `None` after `close`.
    interrupted_copies: Mutex<Option<InterruptedCopies>>,
}

impl Default for OutgoingTransfers {
    fn default() -> Self {
        Self {
            concurrency_permits: Semaphore::new(CONCURRENT_TRANSFERS_MAX),
            interrupted_copies: Mutex::new(Some(BTreeMap::new())),
        }
    }
}

impl OutgoingTransfers {
    /// Keeps an interrupted copy for up to `RESUME_TIMEOUT`.
    pub(super) fn keep_interrupted(
        self: &Arc<Self>,
        group_id: u16,
        peer_id: u64,
        table_copy: OutgoingTableCopy,
    ) {
        let mut interrupted_copies = self.interrupted_copies.lock();
        let Some(copies) = &mut *interrupted_copies else {
            return;
        };
        copies.insert((group_id, peer_id), (Instant::now(), table_copy));
        if copies.len() > INTERRUPTED_COPIES_MAX
            && let Some(oldest_key) = copies
                .iter()
                .min_by_key(|(_, (interrupted_at, _))| *interrupted_at)
                .map(|(key, _)| *key)
        {
            copies.remove(&oldest_key);
        }
        let weak_transfers = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(RESUME_TIMEOUT.scaled()).await;
            if let Some(transfers) = weak_transfers.upgrade() {
                transfers.drop_expired_copies(Instant::now());
            }
        });
    }

    /// Removes the peer's interrupted table copy. Returns it only if the same leader started it in
    /// the same term. `vote` identifies the current leader and term.
    pub(super) fn take_interrupted(
        &self,
        group_id: u16,
        peer_id: u64,
        vote: Vote,
    ) -> Option<OutgoingTableCopy> {
        let (_, table_copy) = self
            .interrupted_copies
            .lock()
            .as_mut()?
            .remove(&(group_id, peer_id))?;
        (table_copy.vote == vote).then_some(table_copy)
    }

    /// Drops all interrupted table copies, which releases their views of the tables. No more are
    /// kept afterwards.
    pub(super) fn close(&self) {
        drop(self.interrupted_copies.lock().take());
    }

    fn drop_expired_copies(&self, now: Instant) {
        if let Some(copies) = &mut *self.interrupted_copies.lock() {
            copies.retain(|_, (interrupted_at, _)| {
                now.saturating_duration_since(*interrupted_at) < RESUME_TIMEOUT.scaled()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table_copy(session_id: u64) -> OutgoingTableCopy {
        let (_, chunk_receiver) = tokio::sync::mpsc::channel(1);
        OutgoingTableCopy {
            vote: Vote::new(1, 1),
            meta: SnapshotMeta::default(),
            stream: SnapshotStream::from_chunks(chunk_receiver),
            session_id,
            acknowledged_bytes: 100,
            pending_chunk: Some(Bytes::from_static(b"next")),
            is_fully_sent: false,
        }
    }

    #[test]
    fn copy_resumes_from_received_offset() {
        let mut interrupted_copy = table_copy(1);
        assert!(interrupted_copy.try_resume_at(100) && interrupted_copy.pending_chunk.is_some());
        assert!(interrupted_copy.try_resume_at(104) && interrupted_copy.pending_chunk.is_none());
        assert_eq!(interrupted_copy.acknowledged_bytes, 104);
        assert!(
            !table_copy(1).try_resume_at(99)
                && !table_copy(1).try_resume_at(103)
                && !table_copy(1).try_resume_at(0)
        );
    }

    #[tokio::test]
    async fn interrupted_copies_are_bounded_and_expire() {
        let transfers = Arc::<OutgoingTransfers>::default();
        let peer_count = INTERRUPTED_COPIES_MAX as u64 + 1;
        (1..=peer_count)
            .for_each(|peer_id| transfers.keep_interrupted(1, peer_id, table_copy(peer_id)));
        assert!(
            transfers.take_interrupted(1, 1, Vote::new(1, 1)).is_none(),
            "the oldest copy must be evicted"
        );
        assert!(
            transfers.take_interrupted(1, 2, Vote::new(2, 1)).is_none(),
            "a copy from another term must not resume"
        );
        assert_eq!(
            transfers
                .take_interrupted(1, 3, Vote::new(1, 1))
                .map(|copy| copy.session_id),
            Some(3)
        );
        transfers.drop_expired_copies(Instant::now() + 2 * RESUME_TIMEOUT.scaled());
        assert!(transfers.take_interrupted(1, 4, Vote::new(1, 1)).is_none());
        transfers.close();
        transfers.keep_interrupted(1, 5, table_copy(5));
        assert!(transfers.take_interrupted(1, 5, Vote::new(1, 1)).is_none());
    }
}
