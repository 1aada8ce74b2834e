//! Linearizable reads: those that wait while a round of `ReadIndex` is under way share the next one. No round waits for a disk
//! ([`Pulse::confirm`]).
//!
//! Answered from the local table by a thread that may block, and only after the round confirmed that this replica leads. What nodes ask in
//! the background reads hundreds of rows each, and all nodes ask all the time: it is answered apart, by a few threads, so that no client
//! waits for it.

use crate::raft::network::Pulse;
use crate::raft::reply::{put_done, put_read, touch};
use crate::raft::{Failure, Machine, ReadReply};
use crate::raft_types::{Raft, Replica};
use crate::state::query_index;
use crate::table::{Table, TableError};
use openraft::error::{CheckIsLeaderError, ForwardToLeader, RaftError};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::index::IndexAnswerAt;
use tenfour_metadata_client::api::{ClusterAnswer, ClusterQuery, IndexQuery, ReadAt};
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
const BACKGROUND_WAITING_MAX: usize = 4096;
/// Threads that answer them: enough to keep a disk busy, and few enough to leave processors to clients.
const BACKGROUND_THREADS: usize = 8;

/// A linearizable read.
pub(crate) enum Question {
    Index(IndexQuery),
    /// Answered by the function of whoever runs group 0.
    Cluster(ClusterQuery),
}

impl Question {
    /// Whether nodes ask it for repair, scrub and garbage collection, and no client waits for the answer.
    fn is_of_background(&self) -> bool {
        use IndexQuery::{Fates, StripeIds, Stripes, StripesAt, StripesAway};
        matches!(
            self,
            Self::Index(
                Fates { .. } | Stripes { .. } | StripesAway { .. } | StripesAt { .. } | StripeIds { .. }
            )
        )
    }
}

type Asked = (Question, ReadReply);
/// A read of the background, and since when it waits.
type Waiting = (Instant, Asked);

/// Answers queries of group 0.
pub(crate) type AnswerCluster =
    Arc<dyn Fn(&dyn Table, u64, ClusterQuery) -> Result<ClusterAnswer, TableError> + Send + Sync>;

pub(super) struct Reader {
    pub(super) group: MetaGroupId,
    pub(super) raft: Raft,
    pub(super) pulse: Arc<Pulse>,
    pub(super) machine: Machine,
    pub(super) answer_cluster: AnswerCluster,
}

impl Reader {
    /// Until the group ends.
    pub(super) async fn run(self, queue: mpsc::Receiver<Asked>) {
        let Self { group, raft, pulse, machine, answer_cluster } = self;
        let (background, waiting) = mpsc::channel(BACKGROUND_WAITING_MAX);
        let answers = Answers { group: group.0, machine, answer_cluster };
        tokio::select! {
            () = confirm((&raft, &pulse), queue, &answers, &background) => {}
            () = answers.give_background(waiting) => {}
        }
    }
}

/// Has each round answered, or refused, once it is known whether this replica leads.
async fn confirm(
    (raft, pulse): (&Raft, &Pulse),
    mut queue: mpsc::Receiver<Asked>,
    answers: &Answers,
    background: &mpsc::Sender<Waiting>,
) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, READS_PER_ROUND_MAX).await > 0 {
        let round = std::mem::take(&mut waiting);
        if is_planted(Bug::FollowerRead) {
            answers.give(round, background);
            continue;
        }
        let confirmed =
            async { if pulse.confirm().await { Ok(()) } else { raft.ensure_linearizable().await.map(drop) } };
        match tokio::time::timeout(ROUND_TIMEOUT.scaled(), confirmed).await {
            Ok(Ok(())) => answers.give(round, background),
            Ok(Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward)))) => {
                answers.refuse(round, &not_leader(forward));
            }
            // No majority confirmed the leadership in time: somebody else may lead.
            _ => answers.refuse(round, &Failure::NotLeader(None)),
        }
    }
}

/// What answers reads that were confirmed.
#[derive(Clone)]
struct Answers {
    group: u16,
    machine: Machine,
    answer_cluster: AnswerCluster,
}

impl Answers {
    /// Has clients answered now, and leaves the rest to [`Answers::give_background`].
    fn give(&self, mut round: Vec<Asked>, background: &mpsc::Sender<Waiting>) {
        let now = Instant::now();
        let of_background = round.extract_if(.., |(question, _)| question.is_of_background());
        let too_many =
            of_background.filter_map(|asked| Some(background.try_send((now, asked)).err()?.into_inner().1));
        self.refuse(too_many.collect(), &Failure::Busy);
        if !round.is_empty() {
            let this = self.clone();
            tokio::task::spawn_blocking(move || this.answer(round));
        }
    }

    /// Each by itself: an answer that is there waits for no other. Whoever has given up by now asks again, and is not answered twice.
    async fn give_background(&self, mut waiting: mpsc::Receiver<Waiting>) {
        let threads = Arc::new(Semaphore::new(BACKGROUND_THREADS));
        while let Some((since, asked)) = waiting.recv().await {
            let Ok(thread) = Arc::clone(&threads).acquire_owned().await else { return };
            if since.elapsed() > ATTEMPT_TIMEOUT.scaled() {
                self.refuse(vec![asked], &Failure::Busy);
                continue;
            }
            let this = self.clone();
            tokio::task::spawn_blocking(move || {
                this.answer(vec![asked]);
                drop(thread);
            });
        }
    }

    /// Blocks.
    fn answer(&self, round: Vec<Asked>) {
        let mut touched: Vec<Arc<Outbox>> = Vec::new();
        for (question, ReadReply { outbox, id, speaks }) in round {
            match self.read(question) {
                Ok(Answer::Index(answer)) => {
                    put_done(&outbox, id, self.group, &answer, &Failure::too_large());
                }
                Ok(Answer::Cluster(answer)) => {
                    put_read(&outbox, id, self.group, speaks, &ReadAt(speaks, &answer));
                }
                // This replica stops soon, and takes its tables from the others. Who asks goes on until another one leads.
                Err(TableError::Damaged(_)) if self.machine.has_others() => {
                    outbox.put(|out| Failure::NotLeader(None).write(out, id, self.group));
                }
                Err(error) => {
                    outbox.put(|out| Failure::Refused(error.to_string()).write(out, id, self.group));
                }
            }
            touch(&mut touched, outbox);
        }
        for outbox in touched {
            outbox.send_now();
        }
    }

    fn read(&self, question: Question) -> Result<Answer, TableError> {
        self.machine.read(|table, applied| match question {
            Question::Index(query) => query_index(table, applied, &query).map(Answer::Index),
            Question::Cluster(query) => (self.answer_cluster)(table, applied, query).map(Answer::Cluster),
        })
    }

    fn refuse(&self, round: Vec<Asked>, failure: &Failure) {
        for (_, ReadReply { outbox, id, .. }) in round {
            outbox.put(|out| failure.write(out, id, self.group));
            outbox.send_soon();
        }
    }
}

enum Answer {
    Index(IndexAnswerAt),
    Cluster(ClusterAnswer),
}

fn not_leader(forward: ForwardToLeader<u64, Replica>) -> Failure {
    let address = forward.leader_node.map(|node| node.address).unwrap_or_default();
    Failure::NotLeader(forward.leader_id.map(|id| (id, address)))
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
    async fn a_client_is_answered_before_what_nodes_asked_earlier() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let asker = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let outbox = Arc::new(Outbox::new(listener.accept().await.unwrap().0.into_split().1, None));
        let sent = Arc::clone(&outbox);
        tokio::spawn(async move { sent.run().await });
        let mut frames = FrameReader::new(asker.into_split().0, None);

        let folder = tempfile::tempdir().unwrap();
        let tables = Tables::Index(FjallStore::open(&folder.path().join("tables")).unwrap());
        let machine = Machine::open(MetaGroupId(1), tables, folder.path()).unwrap();
        let answer_cluster: AnswerCluster = Arc::new(|_, _, _| Err(TableError::Corrupt("not asked".into())));
        let answers = Answers { group: 1, machine, answer_cluster };

        let asked = |id, query| {
            let reply = ReadReply { outbox: Arc::clone(&outbox), id, speaks: Level::NEWEST };
            (Question::Index(query), reply)
        };
        let fates = |id| asked(id, IndexQuery::Fates { stripes: Vec::new() });
        let (background, waiting) = mpsc::channel(1);
        let round = vec![fates(1), asked(2, IndexQuery::IsEmpty { bucket: BucketId(1) }), fates(3)];
        answers.give(round, &background);
        let mut next = async || frames.next().await.unwrap().map(|frame| (frame.id, frame.kind)).unwrap();
        let mut first = [next().await, next().await];
        first.sort_by_key(|(id, _)| *id);
        assert_eq!(first, [(2, Kind::Done), (3, Kind::Busy)], "one waits, and there is no room for another");
        drop(background);
        answers.give_background(waiting).await;
        assert_eq!(next().await, (1, Kind::Done));

        let (background, waiting) = mpsc::channel(2);
        let long_ago = Instant::now().checked_sub(2 * ATTEMPT_TIMEOUT.scaled()).unwrap();
        background.try_send((long_ago, fates(4))).map_err(drop).unwrap();
        background.try_send((Instant::now(), fates(5))).map_err(drop).unwrap();
        drop(background);
        answers.give_background(waiting).await;
        assert_eq!(next().await, (4, Kind::Busy), "nobody waits for it any more");
        assert_eq!(next().await, (5, Kind::Done));
    }
}
