//! The listener and its connections: prove the key, find out who asks, hand requests on.
//!
//! Commands and reads of the index groups go straight to their group, without a task of their own; their answers are put into
//! the connection by whoever has them. Everything rarer runs in a task, so that nothing waits behind it.

mod error;
pub(super) mod export;
pub(super) mod joining;
mod members;
pub(super) mod peers;
mod quota;
mod request;

use crate::raft::{CommandReply, Failure, GroupHeartbeat, Question, ReadReply, ReplyTo};
use crate::server::cluster::LastHeartbeat;
use crate::server::levels::Connected;
use crate::server::{Core, greeting, locations};
use error::ConnectionError;
use parking_lot::Mutex;
use request::Request;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{
    CollectProgress, Heartbeat, HeartbeatAnswer, RepairProgress, ScrubProgress,
};
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterEnvelope, ClusterQuery, ClusterRefusal, ClusterReply, IndexQuery, ReadAt,
};
use tenfour_metadata_client::client::status::{GroupStatus, ReplicaStatus};
use tenfour_metadata_client::net::{
    ASKS_FIGURES, Frame, FrameReader, Hello, JoinToken, Keys, Kind, Outbox, Role,
};
use tenfour_placement::NodeState;
use tenfour_rdma::{Offer, UnauthenticatedPeer, UnauthenticatedPeers, handshake, prepare_stream};
use tenfour_types::figures::ReplicaFigures;
use tenfour_types::{ConfigVersion, Epoch, Level, LogLimiter, NodeId, Scaled};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Most connections at once that have proved the key: every process of the cluster has one to each replica.
const CONNECTIONS_MAX: usize = 4096;
/// Most that have not: for one more, the one that has had the most time for it has to go.
const UNAUTHENTICATED_MAX: usize = 256;
/// A new connection proves the key within this.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests of one connection that run in tasks of their own; more are refused as busy.
const TASKS_PER_CONNECTION_MAX: usize = 1024;
/// Who watches for a change is answered after this even when there is none.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A command of group 0 waits so long for its fences.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// After a failed accept (no descriptors left) the listener rests this long.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn listen(core: Arc<Core>, listener: TcpListener) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let unauthenticated = UnauthenticatedPeers::new(UNAUTHENTICATED_MAX);
    let (mut connections, told) = (JoinSet::new(), Arc::<Mutex<LogLimiter>>::default());
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, from)) => {
                let (core, room, peer) = (Arc::clone(&core), Arc::clone(&room), unauthenticated.enter());
                let told = Arc::clone(&told);
                connections.spawn(async move {
                    if let Err(why) = serve(&core, stream, peer, &room).await
                        && let Some(left_out) =
                            told.lock().admit(&format!("{}: {why}", from.ip()), Instant::now())
                    {
                        tracing::info!(%from, why = why.to_string(), left_out, "a connection ended");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(
    core: &Arc<Core>,
    mut stream: TcpStream,
    peer: UnauthenticatedPeer,
    room: &Semaphore,
) -> Result<(), ConnectionError> {
    prepare_stream(&stream)?;
    let encryption = core.introduction.encryption;
    let ours = core.hello.offering(Offer::over(&stream, encryption)?);
    let hello = ours.to_bytes();
    let key = &core.introduction.key;
    let key_of = |hello: &[u8]| match JoinToken::id_in(hello) {
        Some(token) => JoinToken::new(key, token).key(),
        None => key.clone(),
    };
    let proved = handshake::accept_session_by(&mut stream, key_of, &hello);
    let proved = peer.stays_for(tokio::time::timeout(HANDSHAKE_TIMEOUT.scaled(), proved)).await;
    let session = proved.ok_or(ConnectionError::Evicted)?.map_err(|_| ConnectionError::HandshakeTimeout)?;
    drop(peer);
    let _place = room.try_acquire().map_err(|_| ConnectionError::TooManyConnections)?;
    let session = session?;
    if let Some(token) = JoinToken::id_in(session.peer_hello()) {
        return joining::serve(core, stream, session, token).await;
    }
    let theirs = ours.check(session.peer_hello())?;
    let keys = Keys::agreed(session, &mut stream, &ours, &theirs).await?;
    let role = role_of(core, &theirs);
    let (outbox, frames) = keys.split(stream);
    let outbox = Arc::new(outbox);
    let mut tasks = JoinSet::new();
    let writer = Arc::clone(&outbox);
    tasks.spawn(async move { writer.run().await });
    let speaks = theirs.speaks;
    let _connected = matches!(role, Role::Client).then(|| Connected::new(core, speaks));
    let mut connection =
        Connection { core: Arc::clone(core), role, speaks, outbox: Arc::clone(&outbox), tasks };
    let result = connection.run(frames).await;
    outbox.close();
    result
}

/// A replica that lost its store is no peer, whatever its id; it may still ask as a client, and so learn of its loss.
fn role_of(core: &Core, theirs: &Hello) -> Role {
    match theirs.role {
        Role::Replica { id, incarnation }
            if core.member(id).is_some_and(|member| member.incarnation != incarnation) =>
        {
            tracing::warn!(id, "a replica has lost its store and came back under its old id: it is no peer");
            Role::Client
        }
        role => role,
    }
}

/// One connection.
struct Connection {
    core: Arc<Core>,
    role: Role,
    speaks: Level,
    outbox: Arc<Outbox>,
    tasks: JoinSet<()>,
}

impl Connection {
    async fn run(&mut self, mut frames: FrameReader) -> Result<(), ConnectionError> {
        loop {
            self.outbox.ready().await;
            match frames.next().await {
                Ok(Some(frame)) => self.take(frame),
                Ok(None) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn take(&mut self, frame: Frame) {
        let Frame { id, kind, group, .. } = frame;
        if let Some(why) = self.core.cluster.levels.refusal(self.speaks) {
            return self.refuse(id, group, &why);
        }
        if let (Kind::GroupHeartbeats, Role::Replica { id: peer, .. }) = (kind, self.role) {
            return self.group_heartbeats(peer, &frame);
        }
        let from_peer = matches!(self.role, Role::Replica { .. });
        let Some(raft_group) = self.core.group(group) else {
            let failure = locations::not_here(&self.core, kind, group, from_peer);
            self.outbox.put(|out| failure.write(out, id, group));
            return self.outbox.send_soon();
        };
        match kind {
            Kind::Commit if group > 0 => {
                raft_group.commit(frame.body, ReplyTo::Connection { outbox: Arc::clone(&self.outbox), id });
            }
            Kind::Query if group > 0 => match frame.decode::<IndexQuery>() {
                Some(query) => self.ask(&frame, Question::Index(query)),
                None => self.refuse(id, group, "the query is not readable"),
            },
            Kind::ClusterQuery if group == 0 => match frame.decode::<ClusterQuery>() {
                Some(query) => self.ask(&frame, Question::Cluster(query)),
                None => self.refuse(id, group, "the query is not readable"),
            },
            Kind::Append
            | Kind::Follows
            | Kind::Vote
            | Kind::SnapshotBegin
            | Kind::SnapshotChunk
            | Kind::SnapshotResume
            | Kind::SnapshotEnd
                if from_peer =>
            {
                self.spawn(frame, |asked| async move { peers::serve(&asked).await });
            }
            Kind::Initialise if from_peer => {
                self.spawn(frame, |asked| async move { peers::initialise(&asked).await });
            }
            Kind::Greet => {
                self.spawn(frame, |asked| async move { asked.done(&greeting::greeting(&asked.core)) });
            }
            Kind::Cluster if group == 0 => {
                self.spawn(frame, |asked| async move { cluster_command(&asked).await });
            }
            Kind::Heartbeat if group == 0 => match frame.decode_grown::<Heartbeat>() {
                Some(heartbeat) => self.heartbeat(id, heartbeat),
                None => self.refuse(id, group, "the heartbeat is not readable"),
            },
            Kind::Watch if group == 0 => self.spawn(frame, |asked| async move { watch(&asked).await }),
            Kind::Status => self.spawn(frame, |asked| async move { tell_status(&asked) }),
            Kind::Digest => self.spawn(frame, |asked| async move { digest(&asked).await }),
            Kind::Export => self.spawn(frame, export::serve),
            Kind::Members => self.spawn(frame, |asked| async move { members::change(&asked).await }),
            Kind::Confirm => self.spawn(frame, |asked| async move { members::confirm(&asked).await }),
            _ => self.refuse(id, group, "not a request that is served here"),
        }
    }

    fn ask(&self, frame: &Frame, question: Question) {
        if let Some(group) = self.core.group(frame.group) {
            let reply = ReadReply { outbox: Arc::clone(&self.outbox), id: frame.id, speaks: self.speaks };
            group.ask(question, reply);
        }
    }

    /// At once, whatever else the process does: who is not answered is taken for gone.
    fn group_heartbeats(&self, peer: u64, frame: &Frame) {
        match frame.decode::<Vec<GroupHeartbeat>>() {
            Some(heartbeats) => {
                let needy = self.core.links.hear(peer, &heartbeats);
                self.outbox.put(|out| Frame::write(out, frame.id, Kind::Done, frame.group, &needy));
                self.outbox.send_soon();
            }
            None => self.refuse(frame.id, frame.group, "the heartbeats are not readable"),
        }
    }

    fn refuse(&self, id: u64, group: u16, why: &str) {
        self.outbox.put(|out| Failure::Refused(why.to_owned()).write(out, id, group));
        self.outbox.send_soon();
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        frame: Frame,
        serve: impl FnOnce(Request) -> F,
    ) {
        while self.tasks.try_join_next().is_some() {}
        let asked = Request::new(&self.core, &self.outbox, frame);
        if self.tasks.len() > TASKS_PER_CONNECTION_MAX {
            return asked.fail(&Failure::Busy);
        }
        self.tasks.spawn(serve(asked));
    }

    fn heartbeat(&self, id: u64, heartbeat: Heartbeat) {
        let leads = self.core.leads(0);
        if leads {
            let Heartbeat {
                node,
                epoch: _,
                poisoned,
                repair,
                collect,
                scrub,
                is_opening,
                targets,
                disks_out,
                clock_ms,
                figures,
            } = heartbeat;
            let (at, mut all) = (Instant::now(), self.core.cluster.heard.lock());
            let served = if is_opening { all.get(&node).and_then(|heard| heard.served) } else { Some(at) };
            let clock = Some((clock_ms, at));
            let heard = LastHeartbeat {
                at,
                served,
                poisoned,
                repair,
                collect,
                scrub,
                targets,
                disks_out,
                figures,
                clock,
            };
            all.insert(node, heard);
            drop(all);
            self.core.cluster.levels.node_speaks(node, self.speaks);
        }
        if leads && self.core.cluster_group().is_followed() {
            let known = *self.core.cluster.versions().borrow();
            let answer = HeartbeatAnswer { epoch: known.epoch, scrub: known.scrub };
            self.outbox.put(|out| Frame::write(out, id, Kind::Done, 0, &ReadAt(self.speaks, &answer)));
        } else {
            // Who may have been replaced does not know by whom. A node that does not find out is called down.
            let failure = Failure::NotLeader(self.core.leader_of(0).filter(|_| !leads));
            self.outbox.put(|out| failure.write(out, id, 0));
        }
        self.outbox.send_soon();
    }
}

/// A command of group 0 is answered when its fences are committed everywhere.
async fn cluster_command(asked: &Request) {
    let command = asked.frame.decode::<ClusterEnvelope>().map(|envelope| envelope.command);
    if command.as_ref().is_some_and(|command| quota::is_exceeded_by(&asked.core, command)) {
        let changes = matches!(command, Some(ClusterCommand::ChangeBucket { .. }));
        let refusal = if changes { ClusterRefusal::SettingTooLong } else { ClusterRefusal::TooManyBuckets };
        return asked.done(&ClusterReply::Err(refusal));
    }
    let returning = match command {
        Some(
            ClusterCommand::RegisterNode { node, .. }
            | ClusterCommand::SetNodeState { node, state: NodeState::Up },
        ) => Some(node),
        _ => None,
    };
    // Before it is applied, so that no verdict falls between; and after, for it may have waited.
    hear(&asked.core, returning);
    match asked.core.cluster_group().commit_here(asked.frame.body.clone()).await {
        Ok(CommandReply::Cluster(reply, fence)) => {
            hear(&asked.core, returning);
            let mut versions = asked.core.cluster.versions();
            let fenced = versions.wait_for(|versions| fence == 0 || versions.fences_done >= fence);
            match tokio::time::timeout(FENCE_TIMEOUT.scaled(), fenced).await {
                Ok(Ok(_)) => asked.done(&reply),
                _ => asked.fail(&Failure::Undecided),
            }
        }
        Ok(CommandReply::Index(_)) => asked.refuse("not a command of group 0"),
        Err(failure) => asked.fail(&failure),
    }
}

/// A node that registers, or that an operator lets in again, is not judged by when it was heard of before it went.
fn hear(core: &Core, node: Option<NodeId>) {
    if let Some(node) = node
        && core.leads(0)
    {
        let (now, mut heard) = (Instant::now(), core.cluster.heard.lock());
        let fresh = || LastHeartbeat {
            at: now,
            served: None,
            poisoned: Vec::new(),
            repair: RepairProgress::default(),
            collect: CollectProgress::default(),
            scrub: ScrubProgress::default(),
            targets: Vec::new(),
            disks_out: Vec::new(),
            figures: Vec::new(),
            clock: None,
        };
        let heard = heard.entry(node).or_insert_with(fresh);
        (heard.at, heard.served) = (now, Some(now));
    }
}

/// Answers when the map or the config is newer than what the asker knows. A hint: what this replica has applied.
async fn watch(asked: &Request) {
    let Some((epoch, config)) = asked.frame.decode::<(Epoch, ConfigVersion)>() else {
        return asked.refuse("the watch is not readable");
    };
    let mut versions = asked.core.cluster.versions();
    let changed = versions.wait_for(|now| now.epoch > epoch || now.config > config);
    let _ = tokio::time::timeout(WATCH_TIMEOUT.scaled(), changed).await;
    let now = *asked.core.cluster.versions().borrow();
    asked.done(&(now.epoch, now.config));
}

/// What this replica's tables hold, and up to which entry: it need not lead.
async fn digest(asked: &Request) {
    let Some(machine) = asked.core.group(asked.frame.group).map(|group| group.machine.clone()) else {
        return asked.refuse("there is no such metadata group");
    };
    match tokio::task::spawn_blocking(move || machine.digest()).await {
        Ok(Ok(digest)) => asked.done(&digest),
        Ok(Err(error)) => asked.refuse(error.to_string()),
        Err(_) => asked.refuse("reading the tables panicked"),
    }
}

/// Whoever sends an empty request reads a status and nothing behind it; who sends `true`, how long full memtables wait as well.
fn tell_status(asked: &Request) {
    let status = status(&asked.core);
    if asked.frame.body.is_empty() {
        return asked.done(&status);
    }
    if asked.frame.decode::<u8>() == Some(ASKS_FIGURES) {
        return asked.done(&(status.replica, figures(&asked.core)));
    }
    let (now, groups) = (Instant::now(), &asked.core.groups);
    let waits = groups.iter().map(|group| (group.id, group.machine.tables().flush_wait(now)));
    asked.done(&(status, waits.collect::<Vec<_>>()));
}

fn figures(core: &Core) -> ReplicaFigures {
    ReplicaFigures {
        flushes: core.cluster_group().log_flushes(),
        commits: core.groups.iter().map(|group| (group.id, group.commits())).collect(),
    }
}

fn status(core: &Core) -> ReplicaStatus {
    let groups = core.groups.iter().map(|group| {
        let leader = group.leader();
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        GroupStatus {
            group: group.id,
            leader,
            term: metrics.current_term,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: metrics.last_applied.map_or(0, |id| id.index),
            purged_index: metrics.purged.map_or(0, |id| id.index),
        }
    });
    ReplicaStatus { replica: core.id, groups: groups.collect() }
}
