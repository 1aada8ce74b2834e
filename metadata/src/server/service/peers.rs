//! What peers ask: entries and heartbeats, votes, whether they are followed, snapshots, and to begin a group.

use crate::raft::{RESUMED_WITHIN, SnapshotBegin};
use crate::raft_types::{Replica, SnapshotStream, Vote};
use crate::server::service::request::Request;
use openraft::Snapshot;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::net::Kind;
use tenfour_types::Scaled;
use tokio::sync::Mutex;

/// Who sends a snapshot and adds nothing to it for so long has gone, or has found that the log is enough.
const SILENCE: Duration = RESUMED_WITHIN;
/// Snapshots leave so much of the disk free, bytes: without room for its log the replica ends.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// After one had no room its group takes none for so long: each is sent from its beginning.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(60);

/// A snapshot that is arriving.
struct Arriving {
    session: u64,
    begin: SnapshotBegin,
    stream: SnapshotStream,
    /// How much has come.
    taken: Taken,
    /// When its sender was last heard.
    heard: Instant,
}

/// What a snapshot that has come takes on the disk, for as long as it is there. All of them are counted together.
struct Taken {
    bytes: u64,
    all: Arc<AtomicU64>,
}

impl Taken {
    /// Counts more of it. An error where the disk, which has so much free, does not hold all of them once more: the tables that they become are about as
    /// large, and openraft ends the group when these cannot be written.
    fn add(&mut self, bytes: u64, free_disk: u64) -> io::Result<()> {
        self.bytes += bytes;
        let all = self.all.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if all + FREE_BYTES_MIN > free_disk { Err(no_room()) } else { Ok(()) }
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn no_room() -> io::Error {
    io::Error::new(ErrorKind::StorageFull, "this replica's disk has no room for a copy of the group")
}

/// Shared with the thread that writes: when the connection breaks meanwhile, what it wrote still counts.
type Slot = Arc<Mutex<Option<Arriving>>>;

/// The snapshots that are arriving.
pub(in crate::server) struct Receiving {
    /// For each group the one that may be; a new one replaces it, and what comes late for an old one leaves it alone.
    slots: Vec<Slot>,
    /// What all of them take on the disk, bytes.
    all: Arc<AtomicU64>,
    /// The groups whose snapshots had no room, and when.
    had_no_room: parking_lot::Mutex<BTreeMap<u16, Instant>>,
}

impl Receiving {
    pub(in crate::server) fn new(groups: usize) -> Self {
        let slots = (0..groups).map(|_| Slot::default()).collect();
        Self { slots, all: Arc::default(), had_no_room: parking_lot::Mutex::default() }
    }

    /// Of a snapshot that begins: nothing yet.
    fn taken(&self) -> Taken {
        Taken { bytes: 0, all: Arc::clone(&self.all) }
    }

    /// Gives the disk back what was taken by snapshots that nobody sends any more.
    pub(in crate::server) fn let_go(&self, now: Instant) {
        // One that is locked is being written, or installed.
        for mut slot in self.slots.iter().filter_map(|slot| slot.try_lock().ok()) {
            let is_over = |arriving: &mut Arriving| now.duration_since(arriving.heard) > SILENCE.scaled();
            if let Some(left) = slot.take_if(is_over) {
                // To remove a large file takes a while.
                tokio::task::spawn_blocking(move || drop(left));
            }
        }
    }
}

pub(in crate::server) async fn serve(asked: &Request) {
    let Some(group) = asked.core.group(asked.frame.group) else { return };
    if group.is_held() {
        return asked.refuse("this replica lets go of the group");
    }
    match asked.frame.kind {
        Kind::Vote if !group.may_vote() => {
            asked.refuse("this replica has yet to learn the group again");
        }
        Kind::Append => match asked.frame.decode::<AppendEntriesRequest<_>>() {
            Some(request) => match group.append(request).await {
                Ok(response) => asked.done(&response),
                Err(error) => asked.refuse(error.to_string()),
            },
            None => asked.refuse("the entries are not readable"),
        },
        Kind::Follows => match asked.frame.decode::<Vote>() {
            Some(leader) => asked.done(&group.follows(leader)),
            None => asked.refuse("the vote is not readable"),
        },
        Kind::Vote => match asked.frame.decode::<VoteRequest<u64>>() {
            Some(request) => match group.vote(request).await {
                Ok(response) => asked.done(&response),
                Err(error) => asked.refuse(error.to_string()),
            },
            None => asked.refuse("the vote request is not readable"),
        },
        _ => match snapshot(asked).await {
            Ok(()) => {}
            Err(error) => asked.refuse(error.to_string()),
        },
    }
}

async fn snapshot(asked: &Request) -> io::Result<()> {
    let unknown = || io::Error::other("no such snapshot is arriving");
    let (number, receiving) = (asked.frame.group, &asked.core.receiving);
    let slot = receiving.slots.get(usize::from(number));
    let (Some(group), Some(slot)) = (asked.core.groups.get(number), slot) else {
        return Err(unknown());
    };
    let mut slot = Arc::clone(slot).lock_owned().await;
    match asked.frame.kind {
        Kind::SnapshotBegin => {
            let begin: SnapshotBegin = asked.frame.decode().ok_or_else(unknown)?;
            let ours = group.raft.metrics().borrow().vote;
            if begin.vote < ours {
                return Err(io::Error::other("its sender does not lead any more"));
            }
            let had_no_room = receiving.had_no_room.lock().get(&number).copied();
            if had_no_room.is_some_and(|at| at.elapsed() < NO_ROOM_PAUSE.scaled()) {
                return Err(no_room());
            }
            let machine = group.machine.clone();
            let stream =
                tokio::task::spawn_blocking(move || machine.receive()).await.map_err(io::Error::other)??;
            let session = rand::random();
            let taken = receiving.taken();
            *slot = Some(Arriving { session, begin, stream, taken, heard: Instant::now() });
            asked.done(&session);
        }
        Kind::SnapshotChunk => {
            let body = asked.frame.body.clone();
            let (session, _) = body.split_first_chunk::<8>().ok_or_else(unknown)?;
            let session = u64::from_le_bytes(*session);
            let appended = tokio::task::spawn_blocking(move || {
                // What was written in part can neither be installed nor go on.
                let mut arriving =
                    slot.take_if(|arriving| arriving.session == session).ok_or_else(unknown)?;
                arriving.taken.add(body.len() as u64 - 8, group.free_disk_bytes())?;
                arriving.stream.append(&body[8..])?;
                arriving.heard = Instant::now();
                *slot = Some(arriving);
                io::Result::Ok(())
            });
            let appended = appended.await.map_err(io::Error::other)?;
            if appended.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull) {
                receiving.had_no_room.lock().insert(number, Instant::now());
                tracing::warn!(
                    group = number,
                    "this replica's disk has no room for the copy of a metadata group that it needs: it stays behind there until there is more"
                );
            }
            appended?;
            asked.done(&());
        }
        Kind::SnapshotResume => {
            let session: u64 = asked.frame.decode().ok_or_else(unknown)?;
            let arriving = slot.as_mut().filter(|arriving| arriving.session == session);
            let arriving = arriving.ok_or_else(unknown)?;
            // A chunk that is still on its way on the old connection comes too late.
            (arriving.session, arriving.heard) = (rand::random(), Instant::now());
            asked.done(&(arriving.session, arriving.taken.bytes));
        }
        _ => {
            let session: u64 = asked.frame.decode().ok_or_else(unknown)?;
            // What it takes is counted until it is installed.
            let arrived = slot.take_if(|arriving| arriving.session == session).ok_or_else(unknown)?;
            let snapshot = Snapshot { meta: arrived.begin.meta, snapshot: Box::new(arrived.stream) };
            let installed = group.raft.install_full_snapshot(arrived.begin.vote, snapshot).await;
            asked.done(&installed.map_err(io::Error::other)?.vote);
        }
    }
    Ok(())
}

/// A peer that begins the cluster has chosen this replica for a group's first leader.
pub(in crate::server) async fn initialise(asked: &Request) {
    let Some(plan) = asked.frame.decode::<BTreeMap<u64, Replica>>() else {
        return asked.refuse("the plan of the new cluster is not readable");
    };
    match plan.get(&asked.core.id) {
        Some(replica) if replica.incarnation == asked.core.incarnation => {}
        _ => return asked.refuse("the plan does not name this replica"),
    }
    match asked.core.initialise(asked.frame.group, plan).await {
        Ok(()) => asked.done(&()),
        Err(error) => asked.refuse(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Group;
    use crate::raft_types::{LogId, SnapshotMeta};
    use crate::server::MetadataServer;
    use crate::server::testing::{PATIENCE, PAUSE, free_address, start};
    use openraft::{CommittedLeaderId, RaftState};
    use std::net::SocketAddr;
    use tenfour_metadata_client::net::{Expect, Frame, Hello, Identity, Link, Pipe, Role};
    use tenfour_rdma::ClusterKey;
    use tenfour_types::ClusterId;
    use tokio::sync::oneshot;
    use tokio::time::{sleep, timeout};

    /// Openraft alone has a follower stand after two seconds.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_quiet_group_keeps_its_leader_without_a_word_from_openraft() {
        let folder = tempfile::tempdir().unwrap();
        let peers: BTreeMap<u64, SocketAddr> = (1..=3).map(|id| (id, free_address())).collect();
        let started = (1..=3).map(|id| start(id, &peers, folder.path()));
        let servers = futures::future::join_all(started).await;
        let quiet = async {
            loop {
                for server in &servers {
                    let group = server.core.group(1).unwrap();
                    let follows = group.leader().is_some_and(|leader| leader != server.core.id);
                    let heard = group.raft.with_raft_state(RaftState::vote_last_modified).await.unwrap();
                    let silence = heard.map_or(Duration::ZERO, |heard| heard.elapsed());
                    if follows && silence > Duration::from_secs(4).scaled() {
                        return;
                    }
                }
                sleep(PAUSE).await;
            }
        };
        timeout(PATIENCE, quiet).await.unwrap();
        let followed = servers.iter().filter(|server| server.core.leads(1));
        assert!(followed.map(|server| server.core.group(1).unwrap().is_followed()).eq([true]));
        futures::future::join_all(servers.into_iter().map(MetadataServer::shutdown)).await;
    }

    /// A core does nothing else while its log is flushed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_is_confirmed_while_no_core_answers_and_not_when_the_others_have_voted_for_another() {
        let folder = tempfile::tempdir().unwrap();
        let peers: BTreeMap<u64, SocketAddr> = (1..=3).map(|id| (id, free_address())).collect();
        let started = (1..=3).map(|id| start(id, &peers, folder.path()));
        let servers = futures::future::join_all(started).await;
        let groups: Vec<Arc<Group>> = servers.iter().map(|server| server.core.group(1).unwrap()).collect();
        let confirmed = async || loop {
            for group in &groups {
                if group.pulse().confirm().await {
                    return Arc::clone(group);
                }
            }
            sleep(PAUSE).await;
        };
        timeout(PATIENCE, confirmed()).await.unwrap();
        let mut held = Vec::new();
        for group in &groups {
            let ((free, freed), (begin, begun)) = (std::sync::mpsc::channel::<()>(), oneshot::channel());
            group.raft.external_request(move |_| {
                let _ = begin.send(());
                let _ = tokio::task::block_in_place(|| freed.recv());
            });
            begun.await.unwrap();
            held.push(free);
        }
        let leader = timeout(PATIENCE, confirmed()).await.unwrap();

        let (vote, another) = (leader.raft.server_metrics().borrow().vote, Vote::new(100, 9));
        let newest = Some(LogId::new(CommittedLeaderId::new(99, 9), 1000));
        for (group, free) in groups.iter().zip(&held).filter(|(group, _)| !Arc::ptr_eq(group, &leader)) {
            free.send(()).unwrap();
            let voted = async {
                while group.follows(vote) {
                    group.raft.vote(VoteRequest::new(another, newest)).await.unwrap();
                    sleep(PAUSE).await;
                }
            };
            timeout(PATIENCE, voted).await.unwrap();
        }
        assert!(!leader.pulse().confirm().await, "it does not know yet that it was replaced");
        drop(held);
        futures::future::join_all(servers.into_iter().map(MetadataServer::shutdown)).await;
    }

    #[tokio::test]
    async fn a_snapshot_that_nobody_sends_any_more_gives_its_space_back() {
        let folder = tempfile::tempdir().unwrap();
        let (receiving, heard) = (Receiving::new(2), Instant::now());
        for slot in &receiving.slots {
            let begin = SnapshotBegin { vote: Vote::new(1, 1), meta: SnapshotMeta::default() };
            let stream = SnapshotStream::incoming(&folder.path().join("incoming")).unwrap();
            let taken = receiving.taken();
            *slot.lock().await = Some(Arriving { session: 1, begin, stream, taken, heard });
        }
        receiving.let_go(heard + SILENCE.scaled());
        let busy = receiving.slots[0].lock().await;
        assert!(busy.is_some() && receiving.slots[1].lock().await.is_some());
        receiving.let_go(heard + 2 * SILENCE.scaled());
        assert!(busy.is_some(), "it may be just written");
        assert!(receiving.slots[1].lock().await.is_none());
    }

    async fn ask(pipe: &Pipe, kind: Kind, body: &[u8]) -> Frame {
        let fill = |out: &mut Vec<u8>| {
            out.extend_from_slice(body);
            Ok(())
        };
        pipe.ask_within(PATIENCE, kind, 1, fill).await.unwrap()
    }

    /// Begins a snapshot of group 1 and sends the first of it: the answer to that, or an error when it cannot even begin.
    async fn send_some(pipe: &Pipe) -> Result<Kind, Kind> {
        let begin = SnapshotBegin { vote: Vote::new(100, 2), meta: SnapshotMeta::default() };
        let begun = ask(pipe, Kind::SnapshotBegin, &postcard::to_stdvec(&begin).unwrap()).await;
        if begun.kind != Kind::Done {
            return Err(begun.kind);
        }
        let mut chunk = begun.decode::<u64>().unwrap().to_le_bytes().to_vec();
        chunk.resize(1000, 7);
        Ok(ask(pipe, Kind::SnapshotChunk, &chunk).await.kind)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_for_which_the_disk_has_no_room_is_refused_before_it_is_installed() {
        let folder = tempfile::tempdir().unwrap();
        let peers = BTreeMap::from([(1, free_address())]);
        let server = start(1, &peers, folder.path()).await;
        let hello = Hello::new(ClusterId([1; 16]), Role::Replica { id: 2, incarnation: 2 });
        let identity = Identity::new(ClusterKey::from_bytes([7; 32]), hello);
        let link = Link::new(peers[&1], identity, Expect::AnyReplica);
        let pipe = link.own_pipe().await.unwrap();
        let receiving = &server.core.receiving;
        // Those of other groups take more than any disk has.
        let mut others = receiving.taken();
        others.add(1 << 60, u64::MAX).unwrap();
        assert_eq!(send_some(&pipe).await, Ok(Kind::Refused));
        assert_eq!(receiving.all.load(Ordering::Relaxed), 1 << 60, "nothing is left of it");
        assert_eq!(send_some(&pipe).await, Err(Kind::Refused), "it is not sent again at once");
        drop(others);
        receiving.had_no_room.lock().clear();
        assert_eq!(send_some(&pipe).await, Ok(Kind::Done));
        server.shutdown().await;
    }
}
