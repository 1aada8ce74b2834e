//! One replica process of the metadata service: its stores, its Raft groups, and the listener that serves clients and peers.
//!
//! It serves nothing but the metadata service, decides nothing by itself, and never exits: when a Raft core or a store died,
//! [`MetadataServer::fatal`] says so and whoever runs the process ends it.

#[cfg(feature = "bench")]
pub mod bench;
mod changed;
mod cluster;
mod greeting;
mod groups;
mod history;
mod leader;
mod levels;
mod locations;
mod repair_rate;
mod service;
mod shrink;
mod splits;
mod start;
#[cfg(test)]
pub(crate) mod testing;

pub use service::joining::{HandOutError, JoinHandler, JoinRequest};
pub use start::StartError;

use crate::raft::{Group, PeerLinks, RaftTiming, Tables};
use crate::raft_types::Replica;
use crate::server::cluster::{Cluster, ClusterView};
use crate::server::groups::Groups;
use crate::server::leader::detector::SilenceLimits;
use crate::server::service::export::Exports;
use crate::server::service::peers::IncomingSnapshots;
use crate::store::{Database, Writer};
use futures::future::BoxFuture;
use openraft::RaftMetrics;
use openraft::error::{InitializeError, RaftError};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::User;
use tenfour_metadata_client::api::cluster::Locations;
use tenfour_metadata_client::net::{Hello, Identity as Introduction};
use tenfour_rdma::ClusterKey;
use tenfour_types::Scaled;
use tenfour_types::limits::{
    GATEWAY_OUT_AFTER_MS, NODE_DOWN_AFTER_MS, NODE_OUT_AFTER_MS, NODE_SUSPECT_AFTER_MS,
};
use tenfour_types::{ClusterId, HostPort, MetaGroupId};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

/// Of the log archive; it takes no more than a sixteenth of what its disk has free.
pub const LOG_ARCHIVE_BYTES_DEFAULT: u64 = 4 << 30;
/// How often the server looks whether a group died or its log wants a checkpoint.
const MONITOR_INTERVAL: Duration = Duration::from_millis(500);
/// A server that stops waits so long for its store to be released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a replica has to know to start.
#[derive(Clone)]
pub struct MetadataServerConfig {
    /// Its id, from 1 on. Never used again once its store was lost.
    pub id: u64,
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster's secret.
    pub cluster_key: ClusterKey,
    /// Where to listen.
    pub listen: SocketAddr,
    /// All replicas that are known, with this one, and where the others reach them.
    pub peers: BTreeMap<u64, HostPort>,
    /// Where replicas were seen since `peers` was written: they are asked as well.
    pub discovered_peers: Vec<HostPort>,
    /// Its own folder.
    pub dir: PathBuf,
    /// How many groups the object index is divided into when the cluster is begun. More come by splits.
    pub index_groups: u16,
    /// This replica may begin a brand-new cluster, of all `peers`, when none of them nor its folder knows of one.
    pub bootstrap: bool,
    /// Files outside `dir` that say that the cluster was begun: made by each replica of it, which begins it no second time while one of them
    /// is there.
    pub bootstrap_markers: Vec<PathBuf>,
    /// When its store is lost or damaged, this replica joins again, unasked, under an id that it chooses, and takes the place of the one that
    /// it was. `id` is then only its first.
    pub replace_lost: bool,
    /// The first user of a brand-new cluster, which is not begun without one.
    pub root_user: Option<User>,
    /// A node that was silent for so long is suspected, unless it is down by then.
    pub node_suspect_after: Duration,
    /// A node that was silent for so long is marked down.
    pub node_down_after: Duration,
    /// A node that is down and was silent for so long is taken out, and its shards are rebuilt elsewhere; `None`: not without being
    /// told.
    pub node_out_after: Option<Duration>,
    /// The lease of a gateway that was silent for so long is ended, so that it holds nothing back any more; `None`: not without being told.
    pub gateway_out_after: Option<Duration>,
    /// The clocks of Raft.
    pub timing: RaftTiming,
    /// Entries that a group's log keeps below its last checkpoint, for replicas that are a moment behind.
    pub log_retained_entries: u64,
    /// Bytes that are kept of what has left the logs of all groups, for replicas that were away, where the disk has room: who lacks no more than that
    /// needs no snapshot.
    pub log_archive_bytes: u64,
    /// Says what machines are given that have a token to join; `None`: nothing.
    pub join_handler: Option<JoinHandler>,
}

impl MetadataServerConfig {
    /// A configuration with the default number of index groups and default times, that begins no cluster.
    pub fn new(
        id: u64,
        cluster: ClusterId,
        cluster_key: ClusterKey,
        peers: BTreeMap<u64, impl Into<HostPort>>,
        listen: SocketAddr,
        dir: PathBuf,
    ) -> Self {
        Self {
            id,
            cluster,
            cluster_key,
            listen,
            peers: peers.into_iter().map(|(id, address)| (id, address.into())).collect(),
            discovered_peers: Vec::new(),
            dir,
            index_groups: 2,
            bootstrap: false,
            bootstrap_markers: Vec::new(),
            replace_lost: false,
            root_user: None,
            node_suspect_after: Duration::from_millis(NODE_SUSPECT_AFTER_MS),
            node_down_after: Duration::from_millis(NODE_DOWN_AFTER_MS),
            node_out_after: Some(Duration::from_millis(NODE_OUT_AFTER_MS)),
            gateway_out_after: Some(Duration::from_millis(GATEWAY_OUT_AFTER_MS)),
            timing: RaftTiming::default(),
            log_retained_entries: 2_000,
            log_archive_bytes: LOG_ARCHIVE_BYTES_DEFAULT,
            join_handler: None,
        }
    }

    /// Where the other replicas are, or may be.
    fn other_peers(&self) -> Vec<HostPort> {
        let configured = self.peers.iter().filter(|(id, _)| **id != self.id).map(|(_, address)| address);
        let discovered_peers = self
            .discovered_peers
            .iter()
            .filter(|address| !self.peers.values().any(|known| known == *address));
        configured.chain(discovered_peers).cloned().collect()
    }
}

/// What all parts of a running replica share.
pub(crate) struct Core {
    id: u64,
    incarnation: u128,
    peers: BTreeMap<u64, HostPort>,
    /// Where the other replicas are, or may be.
    other_peers: Vec<HostPort>,
    silence_limits: SilenceLimits,
    identity: Introduction,
    hello: Hello,
    links: Arc<PeerLinks>,
    groups: Groups,
    /// The index groups that this replica knew of when it started.
    known_groups: Vec<MetaGroupId>,
    cluster: Arc<Cluster>,
    /// Of each group, held while its voters change.
    membership_locks: Vec<Mutex<()>>,
    incoming_snapshots: IncomingSnapshots,
    exports: Exports,
    split_log_pin: splits::SplitLogPin,
    join_handler: Option<JoinHandler>,
    fatal: watch::Sender<Option<String>>,
}

/// Why a group did not get its first membership.
#[derive(Debug, thiserror::Error)]
enum InitialiseError {
    #[error("no such group")]
    NoSuchGroup,
    #[error(transparent)]
    Raft(Box<RaftError<u64, InitializeError<u64, Replica>>>),
}

impl Core {
    /// A group that runs here.
    fn group(&self, group: u16) -> Option<Arc<Group>> {
        self.groups.get(group)
    }

    fn cluster_group(&self) -> &Group {
        self.groups.cluster_group()
    }

    /// The index groups that this replica knew of when it started, wherever they are.
    fn index_groups(&self) -> impl Iterator<Item = MetaGroupId> + '_ {
        self.known_groups.iter().copied()
    }

    /// A member of group 0 as this replica knows it.
    fn member(&self, id: u64) -> Option<Replica> {
        self.cluster_group().member(id)
    }

    /// Where all members are, as this replica knows them.
    fn replicas(&self) -> Vec<HostPort> {
        addresses_of(&self.cluster_group().raft.metrics().borrow())
    }

    /// The leader of a group as this replica knows it, and where it is.
    fn leader_of(&self, group: u16) -> Option<(u64, String)> {
        let leader = self.group(group)?.leader()?;
        Some((leader, self.member(leader).map(|replica| replica.address).unwrap_or_default()))
    }

    /// Whether a group that is not here comes by a split, and not from other replicas.
    fn is_created_by_split(&self, view: &ClusterView, group: MetaGroupId) -> bool {
        let may_have = |all: &Locations| all.may_host(group, self.id);
        !self.groups.has_departed(group.0) && view.locations.as_ref().is_none_or(may_have)
    }

    /// Begins a group that has no log yet; one that has stays as it is.
    async fn initialise(&self, group: u16, plan: BTreeMap<u64, Replica>) -> Result<(), InitialiseError> {
        let Some(group) = self.group(group) else { return Err(InitialiseError::NoSuchGroup) };
        match group.raft.initialize(plan).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(InitialiseError::Raft(error.into())),
        }
    }

    fn is_leader(&self, group: u16) -> bool {
        self.group(group).is_some_and(|group| group.leader() == Some(self.id))
    }

    /// A task that panics ends the process: what it did would not be done any more, and nobody would notice.
    async fn supervise(self: Arc<Self>, name: &'static str, task: impl Future<Output = ()>) {
        let _guard = PanicGuard { core: self, name };
        task.await;
    }

    fn fail(&self, reason: String) {
        self.fatal.send_if_modified(|fatal| {
            let first = fatal.is_none();
            fatal.get_or_insert(reason);
            first
        });
    }
}

fn addresses_of(metrics: &RaftMetrics<u64, Replica>) -> Vec<HostPort> {
    let members = metrics.membership_config.membership().nodes();
    members.filter_map(|(_, replica)| replica.address.parse().ok()).collect()
}

/// Told when its task panics.
struct PanicGuard {
    core: Arc<Core>,
    name: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.core.fail(format!("the {} panicked", self.name));
        }
    }
}

/// A running replica: all its groups.
pub struct MetadataServer {
    core: Arc<Core>,
    database: Arc<Database>,
    writer: Writer,
    local_addr: SocketAddr,
    tasks: JoinSet<()>,
}

impl MetadataServer {
    /// Opens the folder, starts the groups and the listener, and begins the cluster if it is told to and may.
    pub fn start(config: MetadataServerConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(start::start(config))
    }

    /// Where it listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Resolves, with the reason, when a Raft core, a store or a task of the replica died: the process must exit, and may be started again.
    pub async fn fatal(&self) -> String {
        let mut fatal = self.core.fatal.subscribe();
        match fatal.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "the replica has stopped".to_owned(),
        }
    }

    /// Where the replicas are, once there are some and they are not where `known` says.
    pub async fn wait_for_replica_change(&self, known: &[HostPort]) -> Vec<HostPort> {
        let mut metrics = self.core.cluster_group().raft.metrics();
        let has_changed = |found: &Vec<HostPort>| !found.is_empty() && found != known;
        let changed =
            metrics.wait_for(|now| has_changed(&addresses_of(now))).await.map(|now| addresses_of(&now));
        match changed {
            Ok(replicas) => replicas,
            // The replica has stopped.
            Err(_) => std::future::pending().await,
        }
    }

    /// Makes the tables durable and lets go of the logs below them, as happens by itself from time to time.
    pub async fn checkpoint(&self) {
        for group in self.core.groups.iter() {
            group.checkpoint().await;
        }
    }

    /// Stops: connections end, groups stop, the store is released. What was acknowledged is durable already.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop())
    }

    async fn stop(self) {
        let Self { core, database, writer, mut tasks, .. } = self;
        tasks.shutdown().await;
        for group in core.groups.iter() {
            group.stop().await;
        }
        core.links.close();
        let tables: Vec<_> = core.groups.iter().map(|group| group.machine.tables()).collect();
        drop(core);
        // Work that had begun on a thread of its own ends by itself. Who lets go of a store last closes it, and that is to be done when this returns:
        // the folder may be opened again at once.
        let released = async {
            while tables.iter().any(Tables::is_in_use) {
                tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            }
            let _ = tokio::task::spawn_blocking(move || (drop(tables), writer.stop())).await;
            while Arc::strong_count(&database) > 1 {
                tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            }
            let _ = tokio::task::spawn_blocking(move || drop(database)).await;
        };
        if tokio::time::timeout(RELEASE_TIMEOUT.scaled(), released).await.is_err() {
            tracing::warn!("the replica stopped, but its store is still in use");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::testing::{POLL_INTERVAL, TIMEOUT, free_address, start};
    use super::*;
    use crate::raft_types::SupervisedRuntime;
    use openraft::AsyncRuntime;
    use tokio::time::{sleep, timeout};

    /// The failed replica is left running: the election must not depend on the end of its process.
    async fn leader_reports_its_failure_and_is_replaced(fail: impl Fn(&Group)) {
        let dir = tempfile::tempdir().unwrap();
        let peers: BTreeMap<u64, SocketAddr> = (1..=3).map(|id| (id, free_address())).collect();
        let servers = futures::future::join_all((1..=3).map(|id| start(id, &peers, dir.path()))).await;
        let leader_except = async |id: u64| loop {
            match servers.iter().find(|server| server.core.id != id && server.core.is_leader(1)) {
                Some(leader) => break leader,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let checked = async {
            let leader = leader_except(0).await;
            fail(&leader.core.group(1).unwrap());
            let reason = leader.fatal().await;
            assert!(reason.contains("Raft group 1: a task panicked"), "{reason}");
            leader_except(leader.core.id).await;
        };
        timeout(TIMEOUT, checked).await.unwrap();
        futures::future::join_all(servers.into_iter().map(MetadataServer::shutdown)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn panic_of_the_raft_core_takes_the_replica_out_of_service() {
        leader_reports_its_failure_and_is_replaced(Group::inject_panic).await;
    }

    /// The core spawns its replication tasks in the same way.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn panic_of_a_task_spawned_by_the_raft_core_takes_the_replica_out_of_service() {
        leader_reports_its_failure_and_is_replaced(|group| {
            group.raft.external_request(|_| drop(SupervisedRuntime::spawn(async { panic!("injected") })));
        })
        .await;
    }
}
