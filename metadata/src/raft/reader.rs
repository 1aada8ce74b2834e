//! Linearizable reads. Each read needs a *round* of Raft's read index protocol, in which a majority
//! confirms the leader. Reads that arrive during a round share the next one. A round does not wait
//! for disk I/O; see [`GroupLiveness::confirm_leadership`].
//!
//! After the round, reads are served from the local tables on a blocking thread.
//!
//! Storage nodes constantly send *background reads* for repair, scrub and garbage collection, each
//! of which covers hundreds of rows. Background reads run on a few separate threads, so that they
//! never delay client reads.

use crate::raft::network::GroupLiveness;
use crate::raft::reply::{enqueue_cluster_read_response, enqueue_response, mark_for_flush};
use crate::raft::{ReadReplyTo, RequestError, StateMachine};
use crate::raft_types::Raft;
use crate::state::query_object_group;
use crate::table::{Table, TableError};
use openraft::error::{CheckIsLeaderError, RaftError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::index::VersionedIndexResponse;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse, IndexQuery};
use tenfour_metadata_client::net::{ATTEMPT_TIMEOUT, Outbox};
use tenfour_types::MetaGroupId;
use tenfour_types::Scaled;
use tenfour_types::bugs::{Bug, is_planted};
use tokio::sync::{Semaphore, mpsc};

/// Maximum number of reads per round.
const READS_PER_ROUND_MAX: usize = 512;
/// Timeout of a round, including the wait until the leader has applied all committed entries.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum number of queued background reads. Further reads are rejected as busy.
const BACKGROUND_QUEUE_MAX: usize = 4096;
/// Number of threads for background reads. This many threads keep a disk busy, but leave CPUs free
/// for client reads.
const BACKGROUND_THREAD_COUNT: usize = 8;

/// A linearizable read.
pub(crate) enum ReadQuery {
    Index(IndexQuery),
    /// A query of the cluster configuration group (group 0), served by its `ClusterQueryHandler`.
    Cluster(ClusterQuery),
}

impl ReadQuery {
    /// Whether this is a storage node's query for repair, scrub or garbage collection. No S3 client
    /// waits for those.
    fn is_background(&self) -> bool {
        use IndexQuery::{StripeIds, StripeStates, Stripes, StripesMatching, StripesWithOverrides};
        matches!(
            self,
            Self::Index(
                StripeStates { .. }
                    | Stripes { .. }
                    | StripesWithOverrides { .. }
                    | StripesMatching { .. }
                    | StripeIds { .. }
            )
        )
    }
}

type PendingRead = (ReadQuery, ReadReplyTo);
/// A background read and the time at which it was queued.
type QueuedRead = (Instant, PendingRead);

/// Executes a query of group 0, given the table and its last applied index.
pub(crate) type ClusterQueryHandler =
    Arc<dyn Fn(&dyn Table, u64, ClusterQuery) -> Result<ClusterResponse, TableError> + Send + Sync>;

pub(super) struct ReadServer {
    pub(super) group: MetaGroupId,
    pub(super) raft: Raft,
    pub(super) liveness: Arc<GroupLiveness>,
    pub(super) state_machine: StateMachine,
    pub(super) cluster_query_handler: ClusterQueryHandler,
}

impl ReadServer {
    /// Runs until the group stops.
    pub(super) async fn run(self, read_receiver: mpsc::Receiver<PendingRead>) {
        let Self {
            group,
            raft,
            liveness,
            state_machine,
            cluster_query_handler,
        } = self;
        let (background_sender, background_receiver) = mpsc::channel(BACKGROUND_QUEUE_MAX);
        let executor = ReadExecutor {
            group_id: group.0,
            state_machine,
            cluster_query_handler,
        };
        tokio::select! {
            () = confirm_and_dispatch((&raft, &liveness), read_receiver, &executor, &background_sender) => {}
            () = executor.serve_background_reads(background_receiver) => {}
        }
    }
}

/// Confirms leadership once per batch of reads, and then dispatches the batch. Rejects the batch if
/// leadership is not confirmed.
async fn confirm_and_dispatch(
    (raft, liveness): (&Raft, &GroupLiveness),
    mut read_receiver: mpsc::Receiver<PendingRead>,
    executor: &ReadExecutor,
    background_sender: &mpsc::Sender<QueuedRead>,
) {
    let mut pending_reads = Vec::new();
    while read_receiver
        .recv_many(&mut pending_reads, READS_PER_ROUND_MAX)
        .await
        > 0
    {
        let reads = std::mem::take(&mut pending_reads);
        if is_planted(Bug::FollowerRead) {
            executor.dispatch(reads, background_sender);
            continue;
        }
        let confirm_future = async {
            if liveness.confirm_leadership().await {
                Ok(())
            } else {
                raft.ensure_linearizable().await.map(drop)
            }
        };
        match tokio::time::timeout(ROUND_TIMEOUT.scaled(), confirm_future).await {
            Ok(Ok(())) => executor.dispatch(reads, background_sender),
            Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward)))) => {
                executor.reject_reads(reads, &RequestError::redirect(forward));
            }
            // No majority confirmed the leadership in time, so another replica may be the leader.
            _ => executor.reject_reads(reads, &RequestError::NotLeader(None)),
        }
    }
}

/// Executes reads after leadership has been confirmed.
#[derive(Clone)]
struct ReadExecutor {
    group_id: u16,
    state_machine: StateMachine,
    cluster_query_handler: ClusterQueryHandler,
}

impl ReadExecutor {
    /// Starts executing client reads immediately, and queues background reads for
    /// [`ReadExecutor::serve_background_reads`].
    fn dispatch(&self, mut reads: Vec<PendingRead>, background_sender: &mpsc::Sender<QueuedRead>) {
        let now = Instant::now();
        let background_reads = reads.extract_if(.., |(query, _)| query.is_background());
        let overflowed_reads = background_reads.filter_map(|read| {
            Some(
                background_sender
                    .try_send((now, read))
                    .err()?
                    .into_inner()
                    .1,
            )
        });
        self.reject_reads(overflowed_reads.collect(), &RequestError::Busy);
        if !reads.is_empty() {
            let executor = self.clone();
            tokio::task::spawn_blocking(move || executor.execute_and_respond(reads));
        }
    }

    /// Executes each background read separately, so that no response waits for another. Rejects a
    /// read if it was queued for so long that its caller has already timed out.
    async fn serve_background_reads(&self, mut background_receiver: mpsc::Receiver<QueuedRead>) {
        let thread_permits = Arc::new(Semaphore::new(BACKGROUND_THREAD_COUNT));
        while let Some((queued_at, read)) = background_receiver.recv().await {
            let Ok(permit) = Arc::clone(&thread_permits).acquire_owned().await else {
                return;
            };
            if queued_at.elapsed() > ATTEMPT_TIMEOUT.scaled() {
                self.reject_reads(vec![read], &RequestError::Busy);
                continue;
            }
            let executor = self.clone();
            tokio::task::spawn_blocking(move || {
                executor.execute_and_respond(vec![read]);
                drop(permit);
            });
        }
    }

    /// Executes the reads and sends their responses. Blocks.
    fn execute_and_respond(&self, reads: Vec<PendingRead>) {
        let mut outboxes_to_flush: Vec<Arc<Outbox>> = Vec::new();
        for (
            query,
            ReadReplyTo {
                outbox,
                request_id,
                max_feature_level,
            },
        ) in reads
        {
            match self.execute_query(query) {
                Ok(ReadResponse::Index(response)) => {
                    enqueue_response(
                        &outbox,
                        request_id,
                        self.group_id,
                        &response,
                        &RequestError::response_too_large(),
                    );
                }
                Ok(ReadResponse::Cluster(response)) => {
                    enqueue_cluster_read_response(
                        &outbox,
                        request_id,
                        self.group_id,
                        max_feature_level,
                        &response,
                    );
                }
                // This replica's tables are damaged, so it will soon stop and fetch intact tables
                // from another replica. Respond with `NotLeader`, so that the client retries until
                // a new leader is elected.
                Err(TableError::Damaged(_)) if self.state_machine.has_other_voters() => {
                    outbox.enqueue(|out| {
                        RequestError::NotLeader(None).write_frame(out, request_id, self.group_id)
                    });
                }
                Err(error) => {
                    outbox.enqueue(|out| {
                        RequestError::Rejected(error.to_string()).write_frame(
                            out,
                            request_id,
                            self.group_id,
                        )
                    });
                }
            }
            mark_for_flush(&mut outboxes_to_flush, outbox);
        }
        for outbox in outboxes_to_flush {
            outbox.try_flush();
        }
    }

    fn execute_query(&self, read_query: ReadQuery) -> Result<ReadResponse, TableError> {
        self.state_machine
            .read(|table, applied_index| match read_query {
                ReadQuery::Index(query) => {
                    query_object_group(table, applied_index, &query).map(ReadResponse::Index)
                }
                ReadQuery::Cluster(query) => {
                    (self.cluster_query_handler)(table, applied_index, query)
                        .map(ReadResponse::Cluster)
                }
            })
    }

    fn reject_reads(&self, reads: Vec<PendingRead>, error: &RequestError) {
        for (
            _,
            ReadReplyTo {
                outbox, request_id, ..
            },
        ) in reads
        {
            outbox.enqueue(|out| error.write_frame(out, request_id, self.group_id));
            outbox.schedule_flush();
        }
    }
}

#[allow(clippy::large_enum_variant)] // Short-lived, and never stored.
enum ReadResponse {
    Index(VersionedIndexResponse),
    Cluster(ClusterResponse),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::GroupTables;
    use crate::table::FjallStore;
    use tenfour_metadata_client::net::{FrameKind, FrameReader};
    use tenfour_types::{BucketId, Level};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn client_reads_overtake_background_reads() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client_stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let outbox = Arc::new(Outbox::new(
            listener.accept().await.unwrap().0.into_split().1,
            None,
        ));
        let writer_outbox = Arc::clone(&outbox);
        tokio::spawn(async move { writer_outbox.run_writer().await });
        let mut frame_reader = FrameReader::new(client_stream.into_split().0, None);

        let dir = tempfile::tempdir().unwrap();
        let tables = GroupTables::Index(FjallStore::open(&dir.path().join("tables")).unwrap());
        let state_machine = StateMachine::open(MetaGroupId(1), tables, dir.path()).unwrap();
        let cluster_query_handler: ClusterQueryHandler =
            Arc::new(|_, _, _| Err(TableError::Corrupt("unexpected cluster query".into())));
        let executor = ReadExecutor {
            group_id: 1,
            state_machine,
            cluster_query_handler,
        };

        let make_read = |request_id, query| {
            let reply_to = ReadReplyTo {
                outbox: Arc::clone(&outbox),
                request_id,
                max_feature_level: Level::NEWEST,
            };
            (ReadQuery::Index(query), reply_to)
        };
        let make_background_read = |request_id| {
            make_read(
                request_id,
                IndexQuery::StripeStates {
                    stripes: Vec::new(),
                },
            )
        };
        let (background_sender, background_receiver) = mpsc::channel(1);
        let reads = vec![
            make_background_read(1),
            make_read(
                2,
                IndexQuery::IsEmpty {
                    bucket: BucketId(1),
                },
            ),
            make_background_read(3),
        ];
        executor.dispatch(reads, &background_sender);
        let mut next_response = async || {
            frame_reader
                .next()
                .await
                .unwrap()
                .map(|frame| (frame.request_id, frame.kind))
                .unwrap()
        };
        let mut first_responses = [next_response().await, next_response().await];
        first_responses.sort_by_key(|(request_id, _)| *request_id);
        assert_eq!(
            first_responses,
            [(2, FrameKind::Success), (3, FrameKind::Busy)],
            "the second background read must overflow the queue"
        );
        drop(background_sender);
        executor.serve_background_reads(background_receiver).await;
        assert_eq!(next_response().await, (1, FrameKind::Success));

        let (background_sender, background_receiver) = mpsc::channel(2);
        let stale_queued_at = Instant::now()
            .checked_sub(2 * ATTEMPT_TIMEOUT.scaled())
            .unwrap();
        background_sender
            .try_send((stale_queued_at, make_background_read(4)))
            .map_err(drop)
            .unwrap();
        background_sender
            .try_send((Instant::now(), make_background_read(5)))
            .map_err(drop)
            .unwrap();
        drop(background_sender);
        executor.serve_background_reads(background_receiver).await;
        assert_eq!(
            next_response().await,
            (4, FrameKind::Busy),
            "an expired read must be rejected"
        );
        assert_eq!(next_response().await, (5, FrameKind::Success));
    }
}
