//! The single writer thread of the Raft log database (sled). It handles the log writes of all
//! metadata groups in the process, so that they can share one sync.
//!
//! The thread writes all pending requests, flushes and syncs once, and only then acknowledges them.
//! A purge request only records the last purged log id. The thread deletes the purged entries
//! later, in small batches.
//!
//! After an error or a panic in sled, the thread acknowledges nothing more. Waiting callers get the
//! error, and the process must exit.

use crate::raft_types::{Entry, LogId, Vote};
use crate::store::loaded::Departure;
use crate::store::mark::MarksFile;
use crate::store::{LogDatabase, StoreError};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tenfour_types::metrics::Histogram;
use tokio::sync::{Notify, oneshot};

/// Maximum number of requests per flush.
const REQUESTS_PER_FLUSH_MAX: usize = 1024;
/// Number of chunks deleted at a time after a purge. A log entry is stored as one or more chunks,
/// each in its own sled row.
const PURGE_BATCH_CHUNKS: usize = 128;
/// While no write requests arrive, the thread deletes one batch of purged entries per interval.
const PURGE_INTERVAL: Duration = Duration::from_millis(2);
/// Number of flushes between checks that sled's `blobs/` directory is empty. sled stores oversized
/// values there, and never syncs them.
const FLUSHES_PER_BLOB_CHECK: u64 = 1024;

pub(super) type AppendCompletion = Box<dyn FnOnce(Result<(), StoreError>) + Send>;
pub(super) type CompletionSender = oneshot::Sender<Result<(), StoreError>>;

pub(crate) enum WriteRequest {
    Append {
        group_id: u16,
        entries: Vec<Entry>,
        completion: AppendCompletion,
    },
    Vote {
        group_id: u16,
        vote: Vote,
        completion: CompletionSender,
    },
    Truncate {
        group_id: u16,
        first_removed_index: u64,
        completion: CompletionSender,
    },
    Purge {
        group_id: u16,
        last_purged: LogId,
        completion: CompletionSender,
    },
    /// Records that this replica has left the metadata group. If `departure.is_cleaned_up` is set,
    /// also removes the group's log, but keeps its vote.
    RecordDeparture {
        group_id: u16,
        departure: Departure,
        completion: CompletionSender,
    },
}

/// Handle for the writer thread. When the last clone is dropped, the thread writes the pending
/// requests and exits.
#[derive(Clone)]
pub(crate) struct Writer {
    request_sender: mpsc::Sender<WriteRequest>,
    failure: Arc<WriterFailure>,
    /// Time to write and flush a batch.
    pub(super) flush_latency: Arc<Histogram>,
    join_handle: Arc<OnceLock<JoinHandle<()>>>,
}

/// Holds the error that stopped the writer.
#[derive(Default)]
pub(crate) struct WriterFailure {
    error: OnceLock<StoreError>,
    notifier: Notify,
}

impl WriterFailure {
    pub(crate) async fn wait(&self) -> StoreError {
        loop {
            let notification = self.notifier.notified();
            if let Some(error) = self.error.get() {
                return error.clone();
            }
            notification.await;
        }
    }
}

impl Writer {
    pub(crate) fn start(database: Arc<LogDatabase>) -> std::io::Result<Self> {
        let (request_sender, request_receiver) = mpsc::channel();
        let failure = Arc::new(WriterFailure::default());
        let marks_file = database.open_durability_marks()?;
        let flush_latency = Arc::<Histogram>::default();
        let writer_thread = WriterThread {
            database,
            marks_file,
            failure: Arc::clone(&failure),
            pending_deletions: VecDeque::new(),
            flush_count: 0,
            flush_latency: Arc::clone(&flush_latency),
        };
        let join_handle = std::thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || writer_thread.run(&request_receiver))?;
        Ok(Self {
            request_sender,
            failure,
            flush_latency,
            join_handle: Arc::new(OnceLock::from(join_handle)),
        })
    }

    pub(crate) fn failure(&self) -> Arc<WriterFailure> {
        Arc::clone(&self.failure)
    }

    /// Queues a request. If the writer thread has exited, drops the request with its completion
    /// sender, and returns `false`.
    pub(crate) fn try_enqueue(&self, request: WriteRequest) -> bool {
        self.request_sender.send(request).is_ok()
    }

    /// Queues a request and waits until it is durable.
    pub(crate) async fn write_and_wait(
        &self,
        build_request: impl FnOnce(CompletionSender) -> WriteRequest,
    ) -> Result<(), StoreError> {
        let (completion, completion_receiver) = oneshot::channel();
        self.try_enqueue(build_request(completion));
        match completion_receiver.await {
            Ok(result) => result,
            Err(_) => Err(self.error()),
        }
    }

    /// Records that this replica has left a metadata group. If `departure.is_cleaned_up` is set,
    /// also removes the group's log, but keeps its vote.
    pub(crate) async fn record_departure(
        &self,
        group_id: u16,
        departure: Departure,
    ) -> Result<(), StoreError> {
        self.write_and_wait(|completion| WriteRequest::RecordDeparture {
            group_id,
            departure,
            completion,
        })
        .await
    }

    /// Returns the error that stopped the writer.
    pub(crate) fn error(&self) -> StoreError {
        self.failure
            .error
            .get()
            .cloned()
            .unwrap_or_else(|| StoreError::Writer {
                reason: "the writer thread has stopped".to_owned(),
            })
    }

    /// Drops this handle and, if it was the last, blocks until the thread exits.
    pub(crate) fn stop(self) {
        let Self {
            request_sender,
            join_handle: shared_join_handle,
            ..
        } = self;
        drop(request_sender);
        if let Some(join_handle) =
            Arc::into_inner(shared_join_handle).and_then(OnceLock::into_inner)
        {
            let _ = join_handle.join();
        }
    }
}

struct WriterThread {
    database: Arc<LogDatabase>,
    marks_file: MarksFile,
    failure: Arc<WriterFailure>,
    /// Purges whose entries have not all been deleted yet. Each is a group id and a log index. The
    /// group's entries below that index must be deleted.
    pending_deletions: VecDeque<(u16, u64)>,
    flush_count: u64,
    flush_latency: Arc<Histogram>,
}

impl WriterThread {
    fn run(mut self, request_receiver: &mpsc::Receiver<WriteRequest>) {
        let mut batch = Vec::new();
        loop {
            let first_request = if self.pending_deletions.is_empty() {
                request_receiver
                    .recv()
                    .map_err(|_| mpsc::RecvTimeoutError::Disconnected)
            } else {
                request_receiver.recv_timeout(PURGE_INTERVAL)
            };
            match first_request {
                Ok(request) => {
                    batch.push(request);
                    batch.extend(request_receiver.try_iter().take(REQUESTS_PER_FLUSH_MAX - 1));
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
            }
            let start_time = Instant::now();
            let result = catch_unwind(AssertUnwindSafe(|| self.write_batch(&batch)));
            if !batch.is_empty() {
                self.flush_latency.record(start_time.elapsed());
            }
            let result = result.unwrap_or_else(|_| {
                Err(StoreError::Writer {
                    reason: "sled panicked during a write".to_owned(),
                })
            });
            if let Err(error) = &result {
                tracing::error!(%error, "failed to write to the Raft log store; this replica must stop");
                let _ = self.failure.error.set(error.clone());
            }
            for request in batch.drain(..) {
                complete_request(request, &result);
            }
            if result.is_err() {
                self.failure.notifier.notify_waiters();
                return;
            }
        }
    }

    fn write_batch(&mut self, batch: &[WriteRequest]) -> Result<(), StoreError> {
        for request in batch {
            match request {
                WriteRequest::Append {
                    group_id, entries, ..
                } => {
                    for entry in entries {
                        let encoded_entry =
                            postcard::to_stdvec(entry).map_err(|error| StoreError::Writer {
                                reason: format!("failed to encode a log entry: {error}"),
                            })?;
                        self.database
                            .put_entry(*group_id, entry.log_id.index, &encoded_entry)?;
                    }
                }
                WriteRequest::Vote { group_id, vote, .. } => {
                    self.database.put_vote(*group_id, vote)?;
                }
                WriteRequest::Truncate {
                    group_id,
                    first_removed_index,
                    ..
                } => {
                    self.marks_file
                        .lower_mark(*group_id, *first_removed_index)
                        .map_err(marks_file_error)?;
                    self.database
                        .remove_entries(*group_id, *first_removed_index, u64::MAX)?;
                }
                WriteRequest::Purge {
                    group_id,
                    last_purged,
                    ..
                } => {
                    self.database.put_last_purged(*group_id, last_purged)?;
                    self.pending_deletions
                        .push_back((*group_id, last_purged.index + 1));
                }
                WriteRequest::RecordDeparture {
                    group_id,
                    departure,
                    ..
                } => {
                    if departure.is_cleaned_up {
                        self.marks_file
                            .lower_mark(*group_id, 0)
                            .map_err(marks_file_error)?;
                        // Cancel the group's pending deletions. If the replica rejoins, its new log
                        // may start below the purged index, and they would delete its new entries.
                        self.pending_deletions
                            .retain(|(purge_group_id, _)| purge_group_id != group_id);
                        self.database.remove_log(*group_id)?;
                    }
                    self.database.put_departure(*group_id, departure)?;
                }
            }
        }
        if let Some((group_id, end_index)) = self.pending_deletions.front().copied()
            && !self
                .database
                .purge_entry_chunks(group_id, 0, end_index, PURGE_BATCH_CHUNKS)?
        {
            self.pending_deletions.pop_front();
        }
        if batch.is_empty() {
            return Ok(());
        }
        self.database.flush_and_sync()?;
        self.update_durability_marks(batch)
            .map_err(marks_file_error)?;
        self.flush_count += 1;
        if self.flush_count.is_multiple_of(FLUSHES_PER_BLOB_CHECK) {
            self.database.check_no_blobs()?;
        }
        Ok(())
    }
}

impl WriterThread {
    /// Updates the *durability marks* after `batch` has been synced. A group's mark is its last
    /// durable log index and vote. The marks are kept in a file outside sled, so that they reveal
    /// at startup whether sled has lost data.
    fn update_durability_marks(&mut self, batch: &[WriteRequest]) -> std::io::Result<()> {
        for request in batch {
            match request {
                WriteRequest::Append {
                    group_id, entries, ..
                } => {
                    let last_index = entries.last().map(|entry| entry.log_id.index);
                    let mark = self.marks_file.marks_by_group.entry(*group_id).or_default();
                    mark.last_durable_index = last_index.or(mark.last_durable_index);
                }
                WriteRequest::Vote { group_id, vote, .. } => {
                    self.marks_file
                        .marks_by_group
                        .entry(*group_id)
                        .or_default()
                        .vote = Some(*vote);
                }
                WriteRequest::Truncate {
                    group_id,
                    first_removed_index,
                    ..
                } => {
                    let mark = self.marks_file.marks_by_group.entry(*group_id).or_default();
                    mark.last_durable_index = mark
                        .last_durable_index
                        .min(first_removed_index.checked_sub(1));
                }
                WriteRequest::Purge {
                    group_id,
                    last_purged,
                    ..
                } => {
                    let mark = self.marks_file.marks_by_group.entry(*group_id).or_default();
                    mark.last_durable_index = mark.last_durable_index.max(Some(last_purged.index));
                }
                // The group's log has been removed. `write_batch` has already reset its mark, but
                // an earlier append in this loop may have raised the mark again.
                WriteRequest::RecordDeparture {
                    group_id,
                    departure,
                    ..
                } if departure.is_cleaned_up => {
                    self.marks_file
                        .marks_by_group
                        .entry(*group_id)
                        .or_default()
                        .last_durable_index = None;
                }
                WriteRequest::RecordDeparture { .. } => {}
            }
        }
        self.marks_file.write_marks()
    }
}

fn marks_file_error(error: std::io::Error) -> StoreError {
    StoreError::Writer {
        reason: error.to_string(),
    }
}

fn complete_request(request: WriteRequest, result: &Result<(), StoreError>) {
    match request {
        WriteRequest::Append { completion, .. } => completion(result.clone()),
        WriteRequest::Vote { completion, .. }
        | WriteRequest::Truncate { completion, .. }
        | WriteRequest::Purge { completion, .. }
        | WriteRequest::RecordDeparture { completion, .. } => {
            let _ = completion.send(result.clone());
        }
    }
}
