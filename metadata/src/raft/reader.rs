//! Linearizable reads: those that wait while a round of `ReadIndex` is under way share the next one. No round waits for a disk
//! ([`GroupLiveness::confirm_leadership`]).
//!
//! Answered from the local table by a thread that may block, and only after the round confirmed that this replica leads. What nodes ask in
//! the background reads hundreds of rows each, and all nodes ask all the time: it is answered apart, by a few threads, so that no client
//! waits for it.

use crate::raft::network::GroupLiveness;
use crate::raft::reply::{enqueue_read_response, enqueue_response, touch};
use crate::raft::{ReadReply, RequestError, StateMachine};
use crate::raft_types::{Raft, Replica};
use crate::state::query_index;
use crate::table::{Table, TableError};
use openraft::error::{CheckIsLeaderError, ForwardToLeader, RaftError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::index::IndexResponseAt;
use tenfour_metadata_client::api::{AtLevel, ClusterQuery, ClusterResponse, IndexQuery};
use tenfour_metadata_client::net::{ATTEMPT_TIMEOUT, Outbox};
use tenfour_types::MetaGroupId;
use tenfour_types::Scaled;
use tenfour_types::bugs::{Bug, is_planted};
use tokio::sync::{Semaphore, mpsc};

/// Most reads of one round.
const READS_PER_ROUND_MAX: usize = 512;
/// A round of `ReadIndex` takes at most this long, its wait for the table included.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1500);

/// Reads of the background that wait for a thread; more are refused as busy.
const BACKGROUND_QUEUE_MAX: usize = 4096;
/// Threads that answer them: enough to keep a disk busy, and few enough to leave processors to clients.
const BACKGROUND_THREADS: usize = 8;

/// A linearizable read.
pub(crate) enum ReadQuery {
    Index(IndexQuery),
    /// Answered by the function of whoever runs group 0.
    Cluster(ClusterQuery),
}

impl ReadQuery {
    /// Whether nodes ask it for repair, scrub and garbage collection, and no client waits for the answer.
    fn is_background(&self) -> bool {
        use IndexQuery::{StripeIds, StripeStates, Stripes, StripesAt, StripesWithOverrides};
        matches!(
            self,
            Self::Index(
                StripeStates { .. }
                    | Stripes { .. }
                    | StripesWithOverrides { .. }
                    | StripesAt { .. }
                    | StripeIds { .. }
            )
        )
    }
}

type PendingRead = (ReadQuery, ReadReply);
/// A read of the background, and since when it waits.
type QueuedRead = (Instant, PendingRead);

/// Answers queries of group 0.
pub(crate) type ClusterQueryHandler =
    Arc<dyn Fn(&dyn Table, u64, ClusterQuery) -> Result<ClusterResponse, TableError> + Send + Sync>;

pub(super) struct Reader {
    pub(super) group: MetaGroupId,
    pub(super) raft: Raft,
    pub(super) liveness: Arc<GroupLiveness>,
    pub(super) machine: StateMachine,
    pub(super) cluster_query_handler: ClusterQueryHandler,
}

impl Reader {
    /// Until the group ends.
    pub(super) async fn run(self, queue: mpsc::Receiver<PendingRead>) {
        let Self { group, raft, liveness, machine, cluster_query_handler } = self;
        let (background, waiting) = mpsc::channel(BACKGROUND_QUEUE_MAX);
        let executor = ReadExecutor { group: group.0, machine, cluster_query_handler };
        tokio::select! {
            () = confirm((&raft, &liveness), queue, &executor, &background) => {}
            () = executor.serve_background(waiting) => {}
        }
    }
}

/// Has each round answered, or refused, once it is known whether this replica leads.
async fn confirm(
    (raft, liveness): (&Raft, &GroupLiveness),
    mut queue: mpsc::Receiver<PendingRead>,
    executor: &ReadExecutor,
    background: &mpsc::Sender<QueuedRead>,
) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, READS_PER_ROUND_MAX).await > 0 {
        let round = std::mem::take(&mut waiting);
        if is_planted(Bug::FollowerRead) {
            executor.dispatch(round, background);
            continue;
        }
        let confirmed = async {
            if liveness.confirm_leadership().await {
                Ok(())
            } else {
                raft.ensure_linearizable().await.map(drop)
            }
        };
        match tokio::time::timeout(ROUND_TIMEOUT.scaled(), confirmed).await {
            Ok(Ok(())) => executor.dispatch(round, background),
            Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward)))) => {
                executor.reject(round, &not_leader(forward));
            }
            // No majority confirmed the leadership in time: somebody else may lead.
            _ => executor.reject(round, &RequestError::NotLeader(None)),
        }
    }
}

/// What answers reads that were confirmed.
#[derive(Clone)]
struct ReadExecutor {
    group: u16,
    machine: StateMachine,
    cluster_query_handler: ClusterQueryHandler,
}

impl ReadExecutor {
    /// Has clients answered now, and leaves the rest to [`ReadExecutor::serve_background`].
    fn dispatch(&self, mut round: Vec<PendingRead>, background: &mpsc::Sender<QueuedRead>) {
        let now = Instant::now();
        let background_reads = round.extract_if(.., |(query, _)| query.is_background());
        let overflow =
            background_reads.filter_map(|read| Some(background.try_send((now, read)).err()?.into_inner().1));
        self.reject(overflow.collect(), &RequestError::Busy);
        if !round.is_empty() {
            let this = self.clone();
            tokio::task::spawn_blocking(move || this.respond(round));
        }
    }

    /// Each by itself: an answer that is there waits for no other. Whoever has given up by now asks again, and is not answered twice.
    async fn serve_background(&self, mut waiting: mpsc::Receiver<QueuedRead>) {
        let threads = Arc::new(Semaphore::new(BACKGROUND_THREADS));
        while let Some((since, read)) = waiting.recv().await {
            let Ok(thread) = Arc::clone(&threads).acquire_owned().await else { return };
            if since.elapsed() > ATTEMPT_TIMEOUT.scaled() {
                self.reject(vec![read], &RequestError::Busy);
                continue;
            }
            let this = self.clone();
            tokio::task::spawn_blocking(move || {
                this.respond(vec![read]);
                drop(thread);
            });
        }
    }

    /// Blocks.
    fn respond(&self, round: Vec<PendingRead>) {
        let mut touched: Vec<Arc<Outbox>> = Vec::new();
        for (query, ReadReply { outbox, id, max_level }) in round {
            match self.read(query) {
                Ok(ReadResponse::Index(response)) => {
                    enqueue_response(&outbox, id, self.group, &response, &RequestError::too_large());
                }
                Ok(ReadResponse::Cluster(response)) => {
                    enqueue_read_response(&outbox, id, self.group, max_level, &AtLevel(max_level, &response));
                }
                // This replica stops soon, and takes its tables from the others. Who asks goes on until another one leads.
                Err(TableError::Damaged(_)) if self.machine.has_other_voters() => {
                    outbox.enqueue(|out| RequestError::NotLeader(None).write(out, id, self.group));
                }
                Err(error) => {
                    outbox
                        .enqueue(|out| RequestError::Rejected(error.to_string()).write(out, id, self.group));
                }
            }
            touch(&mut touched, outbox);
        }
        for outbox in touched {
            outbox.try_flush();
        }
    }

    fn read(&self, request: ReadQuery) -> Result<ReadResponse, TableError> {
        self.machine.read(|table, applied| match request {
            ReadQuery::Index(query) => query_index(table, applied, &query).map(ReadResponse::Index),
            ReadQuery::Cluster(query) => {
                (self.cluster_query_handler)(table, applied, query).map(ReadResponse::Cluster)
            }
        })
    }

    fn reject(&self, round: Vec<PendingRead>, failure: &RequestError) {
        for (_, ReadReply { outbox, id, .. }) in round {
            outbox.enqueue(|out| failure.write(out, id, self.group));
            outbox.schedule_flush();
        }
    }
}

enum ReadResponse {
    Index(IndexResponseAt),
    Cluster(ClusterResponse),
}

fn not_leader(forward: ForwardToLeader<u64, Replica>) -> RequestError {
    let address = forward.leader_node.map(|node| node.address).unwrap_or_default();
    RequestError::NotLeader(forward.leader_id.map(|id| (id, address)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Tables;
    use crate::table::FjallStore;
    use tenfour_metadata_client::net::{FrameReader, Kind};
    use tenfour_types::{BucketId, Level};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn client_reads_overtake_background_reads() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let outbox = Arc::new(Outbox::new(listener.accept().await.unwrap().0.into_split().1, None));
        let sent = Arc::clone(&outbox);
        tokio::spawn(async move { sent.run().await });
        let mut frames = FrameReader::new(client.into_split().0, None);

        let dir = tempfile::tempdir().unwrap();
        let tables = Tables::Index(FjallStore::open(&dir.path().join("tables")).unwrap());
        let machine = StateMachine::open(MetaGroupId(1), tables, dir.path()).unwrap();
        let cluster_query_handler: ClusterQueryHandler =
            Arc::new(|_, _, _| Err(TableError::Corrupt("not asked".into())));
        let executor = ReadExecutor { group: 1, machine, cluster_query_handler };

        let read = |id, query| {
            let reply = ReadReply { outbox: Arc::clone(&outbox), id, max_level: Level::NEWEST };
            (ReadQuery::Index(query), reply)
        };
        let outcomes = |id| read(id, IndexQuery::StripeStates { stripes: Vec::new() });
        let (background, waiting) = mpsc::channel(1);
        let round = vec![outcomes(1), read(2, IndexQuery::IsEmpty { bucket: BucketId(1) }), outcomes(3)];
        executor.dispatch(round, &background);
        let mut next = async || frames.next().await.unwrap().map(|frame| (frame.id, frame.kind)).unwrap();
        let mut first = [next().await, next().await];
        first.sort_by_key(|(id, _)| *id);
        assert_eq!(
            first,
            [(2, Kind::Done), (3, Kind::Busy)],
            "the second background read must overflow the queue"
        );
        drop(background);
        executor.serve_background(waiting).await;
        assert_eq!(next().await, (1, Kind::Done));

        let (background, waiting) = mpsc::channel(2);
        let long_ago = Instant::now().checked_sub(2 * ATTEMPT_TIMEOUT.scaled()).unwrap();
        background.try_send((long_ago, outcomes(4))).map_err(drop).unwrap();
        background.try_send((Instant::now(), outcomes(5))).map_err(drop).unwrap();
        drop(background);
        executor.serve_background(waiting).await;
        assert_eq!(next().await, (4, Kind::Busy), "an expired read must be rejected");
        assert_eq!(next().await, (5, Kind::Done));
    }
}
