//! openraft's log storage for one metadata group. The log is stored in the sled database, and its
//! newest entries are also cached in memory.
//!
//! Invariant: appended entries are readable immediately, but count as committed only after the
//! writer thread has synced them to disk. The cache holds a contiguous tail of the log, so that a healthy
//! group replicates and applies entries without reading from sled.
//!
//! As in openraft, a *purge* removes the oldest entries, and a *truncation* removes the newest
//! ones.

use super::writer::AppendCompletion;
use crate::raft_types::{Entry, LogId, Replica, StorageError, TypeConfig, Vote};
use crate::store::loaded::{Departure, LoadedLog};
use crate::store::recent_entries::{EntryCollector, RecentEntries};
use crate::store::waits::StallTracker;
use crate::store::writer::{CompletionSender, WriteRequest};
use crate::store::{GroupArchive, LogDatabase, StoreError, Writer};
use openraft::entry::EntryPayload;
use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, ErrorSubject, ErrorVerb, OptionalSend, RaftLogReader, StorageIOError};
use parking_lot::Mutex;
use std::fmt::Debug;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_types::metrics::HistogramSnapshot;
use tokio::sync::watch;

/// Byte limit for the entries in one message to a follower. The last entry may take the total over
/// this limit. The maximum message size leaves enough headroom for that.
const REPLICATION_READ_BYTES_MAX: usize = 2 << 20;
/// Maximum number of entries per disk read.
const READ_BATCH_ENTRIES: u64 = 64;
/// Estimated size of an entry, excluding its batch of commands.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// A handle to a group's log and vote. When the log is truncated through one handle, all clones
/// made before the truncation stop returning entries.
///
/// This is needed because openraft keeps a leader's replication readers running after the replica
/// loses leadership. If the new leader then truncates and rewrites the log, those readers must not
/// send the new entries as if they continued the old leader's log.
#[derive(Clone)]
pub(crate) struct LogStore {
    group_id: u16,
    database: Arc<LogDatabase>,
    writer: Writer,
    log_state: Arc<Mutex<InMemoryLogState>>,
    appended_bytes: Arc<AtomicU64>,
    /// The log's truncation count when this handle was created, or when it last truncated the log.
    /// Reads return nothing if the log has been truncated since then.
    seen_truncation_count: u64,
    vote: Arc<Mutex<Option<Vote>>>,
    /// Last entry known to be committed. Not persisted: openraft rediscovers it after a restart.
    last_committed: Arc<Mutex<Option<LogId>>>,
    stall_tracker: StallTracker,
    departure: Option<Departure>,
    /// This replica's id. If it is set, appends as the leader are acknowledged before the flush.
    replica_id: Option<u64>,
    /// While such an append is being flushed, the last entry that is durable.
    durable_limit: watch::Sender<Option<LogId>>,
}

struct InMemoryLogState {
    /// Index of the first entry in the log, whether or not it is cached.
    first_index: u64,
    last_purged: Option<LogId>,
    /// The last entry removed by a purge that has not been persisted yet. When set, it equals
    /// `last_purged`.
    pending_purge: Option<LogId>,
    last_log_id: Option<LogId>,
    cache: RecentEntries,
    /// Number of times the log has been truncated.
    truncation_count: u64,
}

impl InMemoryLogState {
    /// Returns whether the log has entry `index`, and has not been truncated since the reader
    /// recorded its `seen_truncation_count`.
    fn is_available(&self, index: u64, seen_truncation_count: u64) -> bool {
        seen_truncation_count == self.truncation_count
            && index >= self.first_index
            && self
                .last_log_id
                .is_some_and(|last_id| index <= last_id.index)
    }

    fn push(&mut self, entry: Entry, entry_bytes: usize) {
        if self.last_log_id.is_none() {
            self.first_index = entry.log_id.index;
        }
        self.last_log_id = Some(entry.log_id);
        self.cache.push(entry, entry_bytes);
    }
}

impl LogStore {
    /// Creates the store from a loaded log.
    ///
    /// openraft sets a vote's `committed` flag once a quorum has granted the vote. This function
    /// keeps the vote but clears that flag, so that a restarted leader does not resume leadership.
    /// A resumed leader would continue in its old term, and would treat only the already applied
    /// entries as committed. Linearizable reads would then miss writes that were acknowledged but
    /// are not yet applied.
    pub(crate) fn new(
        group_id: u16,
        database: Arc<LogDatabase>,
        writer: Writer,
        loaded_log: LoadedLog,
    ) -> Self {
        let LoadedLog {
            vote,
            last_purged,
            last_log_id,
            departure,
            recent_entries,
        } = loaded_log;
        let vote = vote.map(|vote| Vote {
            committed: false,
            ..vote
        });
        let log_state = InMemoryLogState {
            first_index: last_purged.map_or(0, |purged_id| purged_id.index + 1),
            last_purged,
            pending_purge: None,
            last_log_id: last_log_id.or(last_purged),
            cache: recent_entries,
            truncation_count: 0,
        };
        Self {
            group_id,
            database,
            writer,
            log_state: Arc::new(Mutex::new(log_state)),
            appended_bytes: Arc::default(),
            seen_truncation_count: 0,
            vote: Arc::new(Mutex::new(vote)),
            last_committed: Arc::default(),
            stall_tracker: StallTracker::default(),
            departure,
            replica_id: None,
            durable_limit: watch::Sender::new(None),
        }
    }

    /// Lets this replica, while it leads, replicate entries during their flush.
    ///
    /// openraft replicates only after the append is acknowledged, and then counts this replica
    /// towards the majority. So an entry that openraft considers committed is held back until the
    /// flush has ended: `save_committed` waits before it is applied, and [`Self::limit_to_durable`]
    /// keeps followers from applying it. A crash can then lose only entries that nobody has seen
    /// committed, and a restarted leader never continues its term.
    pub(crate) fn with_parallel_flush(self, replica_id: u64) -> Self {
        Self {
            replica_id: Some(replica_id),
            ..self
        }
    }

    /// Lowers a commit index to what this replica has flushed.
    pub(crate) fn limit_to_durable(&self, committed: Option<LogId>) -> Option<LogId> {
        self.durable_limit
            .borrow()
            .map_or(committed, |limit| committed.min(Some(limit)))
    }

    /// Whether this replica leads, and has committed an entry of its own term. The latter makes
    /// every later entry that a majority has safe to report as committed.
    fn is_established_leader(&self) -> bool {
        let committed_leader = self.last_committed().map(|log_id| log_id.leader_id);
        self.vote.lock().is_some_and(|vote| {
            vote.committed
                && Some(vote.leader_id.node_id) == self.replica_id
                && Some(vote.leader_id) == committed_leader
        })
    }

    /// Waits for the flush of an append that was acknowledged early.
    async fn wait_for_flush(&self) -> Result<(), StorageError> {
        if self.durable_limit.borrow().is_none() {
            return Ok(());
        }
        let _stall_guard = self.stall_tracker.start_operation();
        let mut durable_limit = self.durable_limit.subscribe();
        let failure = self.writer.failure();
        tokio::select! {
            _ = durable_limit.wait_for(Option::is_none) => Ok(()),
            error = failure.wait() => Err(self.write_error(&error)),
        }
    }

    /// Makes the log consistent with state machine tables that were copied from another replica.
    /// `last_applied` is the last entry applied to those tables, so it is committed. If the local
    /// log has a different entry at that index, the log is truncated from there.
    pub(crate) async fn reconcile_with_copied_tables(
        &mut self,
        last_applied: Option<LogId>,
    ) -> Result<(), StorageError> {
        let Some(last_applied) = last_applied else {
            return Ok(());
        };
        let existing_entries = self
            .try_get_log_entries(last_applied.index..=last_applied.index)
            .await?;
        if let Some(conflicting_id) = existing_entries
            .first()
            .map(|entry| entry.log_id)
            .filter(|log_id| *log_id != last_applied)
        {
            self.truncate(conflicting_id).await?;
        }
        // If the log ends before `last_applied`, purge up to that index. openraft normally does
        // this itself, but not if the log's last entry has a later term than `last_applied`.
        let ends_before_applied = self
            .log_state
            .lock()
            .last_log_id
            .is_some_and(|last_id| last_id.index < last_applied.index);
        if ends_before_applied {
            self.purge(last_applied).await
        } else {
            Ok(())
        }
    }

    /// Returns whether the group has ever been started on this replica.
    pub(crate) fn is_initialised(&self) -> bool {
        self.vote.lock().is_some() || self.log_state.lock().last_log_id.is_some()
    }

    /// If the replica left the group and rejoined, returns the log index at which it left.
    pub(crate) fn left_at_index(&self) -> Option<u64> {
        self.departure.map(|departure| departure.left_at_index)
    }

    /// Returns a shared handle to the last persisted vote.
    pub(crate) fn shared_vote(&self) -> Arc<Mutex<Option<Vote>>> {
        Arc::clone(&self.vote)
    }

    /// Returns the last entry known to be committed, or `None` if no commit has been observed since
    /// startup.
    pub(crate) fn last_committed(&self) -> Option<LogId> {
        *self.last_committed.lock()
    }

    /// Returns the latency of log writes and flushes, measured over all groups.
    pub(crate) fn flush_latency(&self) -> HistogramSnapshot {
        self.writer.flush_latency.snapshot()
    }

    /// Returns how long openraft has been blocked on this log. openraft does no other work for the
    /// group while it is blocked.
    pub(crate) fn stall_duration(&self) -> Duration {
        self.stall_tracker.stall_duration()
    }

    /// Bytes appended since the process started.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }

    /// Creates this group's archive of applied entries. Also sets the archive size limit, which all
    /// groups of the process share, to `bytes_max`.
    pub(crate) fn open_archive(&self, bytes_max: u64) -> GroupArchive {
        self.database.archive_segments().set_limit(bytes_max);
        GroupArchive::new(self.group_id, Arc::clone(self.database.archive_segments()))
    }

    /// Returns a reader that is valid until the next truncation.
    pub(crate) fn reader(&self) -> Self {
        let seen_truncation_count = self.log_state.lock().truncation_count;
        Self {
            seen_truncation_count,
            ..self.clone()
        }
    }

    /// Returns the free space on the log's disk, or `u64::MAX` if unknown.
    pub(crate) fn free_disk_bytes(&self) -> u64 {
        self.database.free_disk_bytes().unwrap_or(u64::MAX)
    }

    /// Reads the entries in `start_index..end_index`, stopping once their size reaches `bytes_max`.
    /// Returns nothing if the entry at `start_index` is unavailable.
    async fn read(
        &self,
        start_index: u64,
        end_index: u64,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StorageError> {
        let mut collector = EntryCollector::new(start_index, end_index, bytes_max);
        while let Some(uncached_range) = self.extend_from_cache(&mut collector) {
            // Read in batches, so that a long log need not fit in memory.
            let batch_start_index = uncached_range.start;
            let batch_end_index = uncached_range
                .end
                .min(uncached_range.start + READ_BATCH_ENTRIES);
            let database = Arc::clone(&self.database);
            let group_id = self.group_id;
            let join_result = tokio::task::spawn_blocking(move || {
                database.read_entries(group_id, batch_start_index, batch_end_index)
            })
            .await;
            // A concurrent purge or truncation may have removed entries during the read. If so,
            // discard the result.
            if !self
                .log_state
                .lock()
                .is_available(batch_start_index, self.seen_truncation_count)
            {
                break;
            }
            let read_result = join_result
                .map_err(|error| self.storage_error(ErrorVerb::Read, error.to_string()))?;
            collector.extend(
                read_result
                    .map_err(|error| self.storage_error(ErrorVerb::Read, error.to_string()))?,
            );
            if collector.next_index == batch_start_index {
                break;
            }
        }
        Ok(collector.entries)
    }

    /// Adds cached entries to `collector`. If the next entries that it needs are only on disk,
    /// returns their index range instead. Holds the state lock throughout, because a concurrent
    /// append could evict cached entries.
    fn extend_from_cache(&self, collector: &mut EntryCollector) -> Option<Range<u64>> {
        let log_state = self.log_state.lock();
        if collector.is_complete()
            || !log_state.is_available(collector.next_index, self.seen_truncation_count)
        {
            None
        } else {
            log_state.cache.copy_into_collector(collector)
        }
    }

    /// Persists a pending purge. Must be called before every other write.
    ///
    /// Purges are deferred because openraft requests one before it has finished installing a
    /// snapshot. openraft issues no other write during the installation, so the purge stays
    /// pending. A crash during the installation therefore leaves the old state machine tables with
    /// their complete log. If the crash comes after the installation but before the next write,
    /// openraft repeats the purge at startup.
    async fn persist_pending_purge(&self) -> Result<(), StorageError> {
        let group_id = self.group_id;
        let Some(last_purged) = self.log_state.lock().pending_purge.take() else {
            return Ok(());
        };
        self.write_and_wait(|completion| WriteRequest::Purge {
            group_id,
            last_purged,
            completion,
        })
        .await
    }

    async fn write_and_wait(
        &self,
        build_request: impl FnOnce(CompletionSender) -> WriteRequest,
    ) -> Result<(), StorageError> {
        let _stall_guard = self.stall_tracker.start_operation();
        self.writer
            .write_and_wait(build_request)
            .await
            .map_err(|error| self.write_error(&error))
    }

    fn storage_error(&self, verb: ErrorVerb, reason: String) -> StorageError {
        let error = AnyError::error(format!("metadata group {}: {reason}", self.group_id));
        StorageIOError::new(ErrorSubject::Store, verb, error).into()
    }

    fn write_error(&self, error: &StoreError) -> StorageError {
        self.storage_error(ErrorVerb::Write, error.to_string())
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let start_index = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end_index = match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        };
        let first_index = self.log_state.lock().first_index;
        let _stall_guard = self.stall_tracker.start_operation();
        self.read(start_index.max(first_index), end_index, usize::MAX)
            .await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.read(start, end, REPLICATION_READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let log_state = self.log_state.lock();
        Ok(LogState {
            last_purged_log_id: log_state.last_purged,
            last_log_id: log_state.last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.persist_pending_purge().await?;
        let group_id = self.group_id;
        let vote = *vote;
        self.write_and_wait(|completion| WriteRequest::Vote {
            group_id,
            vote,
            completion,
        })
        .await?;
        *self.vote.lock() = Some(vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(*self.vote.lock())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        if self.limit_to_durable(committed) != committed {
            self.wait_for_flush().await?;
        }
        *self.last_committed.lock() = committed;
        Ok(())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.persist_pending_purge().await?;
        self.wait_for_flush().await?;
        let mut total_bytes = 0;
        let last_durable_id = self.log_state.lock().last_log_id;
        {
            let mut log_state = self.log_state.lock();
            // Eviction is safe here: the previous append has been flushed, so all cached entries are
            // on disk.
            log_state.cache.evict_to_limit();
            for entry in &entries {
                let entry_bytes = estimate_entry_bytes(entry);
                total_bytes += entry_bytes as u64;
                log_state.push(entry.clone(), entry_bytes);
            }
        }
        self.appended_bytes
            .fetch_add(total_bytes, Ordering::Relaxed);
        let group_id = self.group_id;
        let has_only_commands = entries
            .iter()
            .all(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
        let completion: AppendCompletion = if has_only_commands && self.is_established_leader() {
            let durable_limit = self.durable_limit.clone();
            durable_limit.send_replace(last_durable_id);
            callback.log_io_completed(Ok(()));
            // After a failure the limit stays, and the replica stops.
            Box::new(move |result| {
                if result.is_ok() {
                    durable_limit.send_replace(None);
                }
            })
        } else {
            let stall_guard = self.stall_tracker.start_operation();
            Box::new(move |result| {
                drop(stall_guard);
                callback.log_io_completed(result.map_err(StoreError::into_io_error));
            })
        };
        if self.writer.try_enqueue(WriteRequest::Append {
            group_id,
            entries,
            completion,
        }) {
            Ok(())
        } else {
            Err(self.write_error(&self.writer.error()))
        }
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.persist_pending_purge().await?;
        let group_id = self.group_id;
        let first_removed_index = log_id.index;
        {
            let mut log_state = self.log_state.lock();
            log_state.cache.drop_from(first_removed_index);
            log_state.truncation_count += 1;
            self.seen_truncation_count = log_state.truncation_count;
        }
        self.write_and_wait(|completion| WriteRequest::Truncate {
            group_id,
            first_removed_index,
            completion,
        })
        .await?;
        let previous_index = first_removed_index.checked_sub(1);
        let last_log_id = match previous_index {
            Some(previous_index) => self
                .read(previous_index, first_removed_index, usize::MAX)
                .await?
                .pop()
                .map(|entry| entry.log_id),
            None => None,
        };
        let mut log_state = self.log_state.lock();
        log_state.last_log_id = last_log_id.or(log_state.last_purged);
        Ok(())
    }

    /// Purges in memory only. [`LogStore::persist_pending_purge`] persists the purge later.
    async fn purge(&mut self, last_purged: LogId) -> Result<(), StorageError> {
        let mut log_state = self.log_state.lock();
        log_state.cache.drop_before(last_purged.index + 1);
        (
            log_state.first_index,
            log_state.last_purged,
            log_state.pending_purge,
        ) = (last_purged.index + 1, Some(last_purged), Some(last_purged));
        // Compare indexes instead of log ids. Log ids sort by term first, and a conflicting entry
        // at a lower index may have a later term.
        log_state.last_log_id = log_state
            .last_log_id
            .filter(|last_id| last_id.index > last_purged.index)
            .or(Some(last_purged));
        Ok(())
    }
}

/// Estimates an entry's size in bytes. The estimate serves for both memory use and encoded size.
pub(crate) fn estimate_entry_bytes(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            EntryPayload::Normal(batch) => batch.encoded_len(),
            EntryPayload::Blank => 0,
            EntryPayload::Membership(membership) => {
                membership.nodes().count() * size_of::<Replica>() * 2
            }
        }
}
