//! One replica process of the metadata service: its stores, its Raft groups, and the listener for
//! clients and peers. Group 0 holds the cluster configuration, and the other groups hold object
//! metadata.
//!
//! The server never exits the process itself. If a Raft group's core task or a store fails,
//! [`MetadataServer::wait_for_fatal_error`] resolves, and the caller must then exit.

#[cfg(feature = "bench")]
pub mod bench;
mod changed;
mod cluster;
mod disk_reserve;
mod greeting;
mod groups;
mod history;
mod leader;
mod levels;
mod locations;
mod peer_probes;
mod repair_rate;
mod service;
mod shrink;
mod splits;
mod start;
#[cfg(test)]
pub(crate) mod testing;

pub use service::joining::{JoinDenied, JoinHandler, JoinRequest};
pub use start::StartError;

use crate::raft::{GroupTables, PeerLinks, RaftGroup, RaftTiming};
use crate::raft_types::Replica;
use crate::server::cluster::{ClusterGroupState, ClusterView};
use crate::server::groups::HostedGroups;
use crate::server::leader::detector::HeartbeatTimeouts;
use crate::server::service::export::ActiveExports;
use crate::server::service::peers::IncomingSnapshots;
use crate::store::{LogDatabase, Writer};
use futures::future::BoxFuture;
use openraft::RaftMetrics;
use openraft::error::{InitializeError, RaftError};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::{GroupLocations, HostIdentity};
use tenfour_metadata_client::api::{ClusterCommand, ClusterEnvelope, User};
use tenfour_metadata_client::net::{Hello, LocalIdentity as LinkIdentity};
use tenfour_metadata_client::{Metadata, MetadataClientOptions};
use tenfour_rdma::ClusterKey;
use tenfour_types::Scaled;
use tenfour_types::limits::{
    GATEWAY_OUT_AFTER_MS, NODE_DOWN_AFTER_MS, NODE_OUT_AFTER_MS, NODE_SUSPECT_AFTER_MS,
};
use tenfour_types::{ClusterId, HostPort, MetaGroupId};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

/// Default size limit of the log archive, which keeps purged Raft log entries for lagging replicas.
/// The archive is also limited to a sixteenth of its disk's free space.
pub const LOG_ARCHIVE_BYTES_DEFAULT: u64 = 4 << 30;
/// Interval between checks for failed groups and for logs that need a checkpoint.
const MONITOR_INTERVAL: Duration = Duration::from_millis(500);
/// How long shutdown waits for the stores to be closed.
const STORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const STORE_CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Startup configuration of a replica.
#[derive(Clone)]
pub struct MetadataServerConfig {
    /// Replica id, starting at 1. Never reused after the replica's store is lost.
    pub id: u64,
    pub cluster: ClusterId,
    /// The cluster's shared secret.
    pub cluster_key: ClusterKey,
    pub listen_address: SocketAddr,
    /// Advertised addresses of all known replicas, including this one, by replica id.
    pub peers: BTreeMap<u64, HostPort>,
    /// Additional replica addresses to contact, discovered after `peers` was configured.
    pub discovered_peers: Vec<HostPort>,
    /// Data directory.
    pub dir: PathBuf,
    /// Number of object metadata groups to create at bootstrap. More can be added later by
    /// splitting a group.
    pub index_group_count: u16,
    /// Allows this replica to bootstrap a new cluster, with all of `peers` as members. The replica
    /// bootstraps only if no peer reports an existing cluster and the data directory holds no
    /// cluster state.
    pub may_bootstrap: bool,
    /// Paths of marker files, outside `dir`, that show that the cluster has been bootstrapped. The
    /// replica creates them after bootstrap, and never bootstraps again while one of them exists.
    pub bootstrap_marker_paths: Vec<PathBuf>,
    /// Whether this replica rejoins automatically if its store is lost or damaged. It then chooses
    /// a new id, which replaces the old id in the Raft membership. `id` is thus only its initial
    /// id.
    pub replace_lost: bool,
    /// The first user of a new cluster. Required for bootstrap.
    pub root_user: Option<User>,
    /// Time without a heartbeat after which a node is shown as suspect, unless it is already down.
    pub node_suspect_after: Duration,
    /// Time without a heartbeat after which a node is marked down.
    pub node_down_after: Duration,
    /// Time without a heartbeat after which a down node is marked out and its shards are rebuilt
    /// elsewhere. With `None`, only an operator can mark a node out.
    pub node_out_after: Option<Duration>,
    /// Time without contact after which a gateway's lease is ended. The lease protects the
    /// gateway's uncommitted writes from garbage collection. With `None`, only an operator can end
    /// a silent gateway's lease.
    pub gateway_out_after: Option<Duration>,
    /// Raft timeouts and intervals.
    pub timing: RaftTiming,
    /// Number of log entries that a group keeps from before its last checkpoint, so that slightly
    /// lagging replicas can catch up. A checkpoint is a flush of the group's tables.
    pub log_retained_entries: u64,
    /// Size limit of the archive of purged log entries, across all groups. A replica that has been
    /// offline needs no snapshot if the archive still has the entries that it lacks.
    pub log_archive_bytes: u64,
    /// The rack of this replica's host, for the health model.
    pub rack: Option<String>,
    /// This replica's host, for the health model.
    pub host: Option<HostIdentity>,
    /// Builds the response for machines that present a join token. With `None`, join requests are
    /// rejected.
    pub join_handler: Option<JoinHandler>,
}

impl MetadataServerConfig {
    /// Returns a configuration with the default metadata group count and timeouts, and with
    /// bootstrap disabled.
    pub fn new(
        id: u64,
        cluster: ClusterId,
        cluster_key: ClusterKey,
        peers: BTreeMap<u64, impl Into<HostPort>>,
        listen_address: SocketAddr,
        dir: PathBuf,
    ) -> Self {
        Self {
            id,
            cluster,
            cluster_key,
            listen_address,
            peers: peers
                .into_iter()
                .map(|(id, address)| (id, address.into()))
                .collect(),
            discovered_peers: Vec::new(),
            dir,
            index_group_count: 2,
            may_bootstrap: false,
            bootstrap_marker_paths: Vec::new(),
            replace_lost: false,
            root_user: None,
            node_suspect_after: Duration::from_millis(NODE_SUSPECT_AFTER_MS),
            node_down_after: Duration::from_millis(NODE_DOWN_AFTER_MS),
            node_out_after: Some(Duration::from_millis(NODE_OUT_AFTER_MS)),
            gateway_out_after: Some(Duration::from_millis(GATEWAY_OUT_AFTER_MS)),
            timing: RaftTiming::default(),
            log_retained_entries: 2_000,
            log_archive_bytes: LOG_ARCHIVE_BYTES_DEFAULT,
            rack: None,
            host: None,
            join_handler: None,
        }
    }

    /// Returns the configured and discovered addresses of the other replicas.
    fn other_peer_addresses(&self) -> Vec<HostPort> {
        let configured_peers = self
            .peers
            .iter()
            .filter(|(id, _)| **id != self.id)
            .map(|(_, address)| address);
        let discovered_peers = self.discovered_peers.iter().filter(|address| {
            !self
                .peers
                .values()
                .any(|configured_address| configured_address == *address)
        });
        configured_peers.chain(discovered_peers).cloned().collect()
    }
}

/// State shared by all parts of a running replica.
pub(crate) struct ReplicaCore {
    id: u64,
    incarnation: u128,
    configured_replica_addresses: BTreeMap<u64, HostPort>,
    /// Configured and discovered addresses of the other replicas.
    other_peer_addresses: Vec<HostPort>,
    heartbeat_timeouts: HeartbeatTimeouts,
    link_identity: LinkIdentity,
    hello: Hello,
    peer_links: Arc<PeerLinks>,
    groups: HostedGroups,
    /// The object metadata groups that were known at startup.
    startup_object_group_ids: Vec<MetaGroupId>,
    cluster_state: Arc<ClusterGroupState>,
    /// One lock per group, held during a membership change.
    membership_locks: Vec<Mutex<()>>,
    incoming_snapshots: IncomingSnapshots,
    exports: ActiveExports,
    split_log_pin: splits::SplitLogPin,
    join_handler: Option<JoinHandler>,
    fatal_error_tx: watch::Sender<Option<String>>,
}

/// Failure to initialize a group's membership.
#[derive(Debug, thiserror::Error)]
enum GroupInitError {
    #[error("this replica does not host that metadata group")]
    NoSuchGroup,
    #[error(transparent)]
    Raft(Box<RaftError<u64, InitializeError<u64, Replica>>>),
}

impl ReplicaCore {
    /// Returns the group if this replica hosts it.
    fn hosted_group(&self, group_id: u16) -> Option<Arc<RaftGroup>> {
        self.groups.get(group_id)
    }

    fn cluster_group(&self) -> &RaftGroup {
        self.groups.cluster_group()
    }

    /// Commits an idempotent command to group 0. Returns `false` if this replica is not the leader,
    /// or the outcome is unknown.
    async fn try_commit(&self, command: ClusterCommand) -> bool {
        let encoded_command = ClusterEnvelope { id: None, command }.encode();
        let outcome = self.cluster_group().commit_and_wait(encoded_command).await;
        outcome.is_ok()
    }

    /// Creates a client for requests to groups that other replicas may lead.
    fn new_client(&self, timeout: Duration) -> Metadata {
        let addresses = self.configured_replica_addresses.values();
        Metadata::unconnected(&MetadataClientOptions {
            cluster: self.hello.cluster,
            cluster_key: self.link_identity.cluster_key.clone(),
            replica_addresses: addresses.cloned().collect(),
            timeout,
        })
    }

    /// Returns the object metadata groups that were known at startup, including those hosted on
    /// other replicas.
    fn startup_object_groups(&self) -> impl Iterator<Item = MetaGroupId> + '_ {
        self.startup_object_group_ids.iter().copied()
    }

    /// Looks up a member of group 0, according to this replica's copy of the membership.
    fn member(&self, replica_id: u64) -> Option<Replica> {
        self.cluster_group().member(replica_id)
    }

    /// Returns the addresses of all members of group 0, according to this replica's copy of the
    /// membership.
    fn replica_addresses(&self) -> Vec<HostPort> {
        member_addresses(&self.cluster_group().raft.metrics().borrow())
    }

    /// Returns the id and address of a group's last known leader.
    fn leader_id_and_address(&self, group_id: u16) -> Option<(u64, String)> {
        let leader_id = self.hosted_group(group_id)?.leader_id()?;
        Some((
            leader_id,
            self.member(leader_id)
                .map(|replica| replica.address)
                .unwrap_or_default(),
        ))
    }

    /// Returns whether a split will create this group here, from the local tables of its parent
    /// group. Otherwise, the group can only be copied from other replicas. Call this only for a
    /// group that is not running on this replica.
    fn will_be_created_by_split(&self, view: &ClusterView, group_id: MetaGroupId) -> bool {
        let may_host = |locations: &GroupLocations| locations.may_host(group_id, self.id);
        !self.groups.has_departed(group_id.0) && view.group_locations.as_ref().is_none_or(may_host)
    }

    /// Initializes a group that has no log yet. Does nothing if it has one.
    async fn initialize_group(
        &self,
        group_id: u16,
        members: BTreeMap<u64, Replica>,
    ) -> Result<(), GroupInitError> {
        let Some(group) = self.hosted_group(group_id) else {
            return Err(GroupInitError::NoSuchGroup);
        };
        match group.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(GroupInitError::Raft(error.into())),
        }
    }

    fn is_leader(&self, group_id: u16) -> bool {
        self.hosted_group(group_id)
            .is_some_and(|group| group.leader_id() == Some(self.id))
    }

    /// Runs `task` and treats a panic as fatal, since its work would otherwise stop unnoticed.
    async fn run_with_panic_guard(
        self: Arc<Self>,
        task_name: &'static str,
        task: impl Future<Output = ()>,
    ) {
        let _guard = PanicGuard {
            core: self,
            task_name,
        };
        task.await;
    }

    fn report_fatal_error(&self, reason: String) {
        self.fatal_error_tx.send_if_modified(|fatal_error| {
            let is_first_failure = fatal_error.is_none();
            fatal_error.get_or_insert(reason);
            is_first_failure
        });
    }
}

fn member_addresses(metrics: &RaftMetrics<u64, Replica>) -> Vec<HostPort> {
    let members = metrics.membership_config.membership().nodes();
    members
        .filter_map(|(_, replica)| replica.address.parse().ok())
        .collect()
}

/// Reports a fatal error if dropped during a panic.
struct PanicGuard {
    core: Arc<ReplicaCore>,
    task_name: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.core.report_fatal_error(format!(
                "the metadata replica's {} panicked",
                self.task_name
            ));
        }
    }
}

/// A running replica with all its groups.
pub struct MetadataServer {
    core: Arc<ReplicaCore>,
    database: Arc<LogDatabase>,
    log_writer: Writer,
    local_addr: SocketAddr,
    tasks: JoinSet<()>,
}

impl MetadataServer {
    /// Opens the data directory, starts the groups and the listener, and bootstraps the cluster if
    /// that is configured and safe.
    pub fn start(config: MetadataServerConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(start::start(config))
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Waits until a Raft group, a store or a background task has failed, and returns the reason.
    /// The process must then exit, and may be restarted.
    pub async fn wait_for_fatal_error(&self) -> String {
        let mut fatal_error_rx = self.core.fatal_error_tx.subscribe();
        match fatal_error_rx.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "the metadata replica has stopped".to_owned(),
        }
    }

    /// Waits until the list of replica addresses is non-empty and differs from
    /// `previous_addresses`, and returns it.
    pub async fn wait_for_address_change(&self, previous_addresses: &[HostPort]) -> Vec<HostPort> {
        let mut metrics_rx = self.core.cluster_group().raft.metrics();
        let has_changed =
            |addresses: &Vec<HostPort>| !addresses.is_empty() && addresses != previous_addresses;
        let result = metrics_rx
            .wait_for(|current_metrics| has_changed(&member_addresses(current_metrics)))
            .await
            .map(|current_metrics| member_addresses(&current_metrics));
        match result {
            Ok(addresses) => addresses,
            // The replica has stopped.
            Err(_) => std::future::pending().await,
        }
    }

    /// Requests a checkpoint of every group, without waiting for it. A checkpoint flushes the
    /// tables, so that the log entries already applied to them can be purged. Checkpoints also
    /// happen automatically.
    pub async fn request_checkpoints(&self) {
        for group in self.core.groups.iter() {
            group.request_checkpoint().await;
        }
    }

    /// Closes connections, stops the groups and releases the store. All acknowledged writes are
    /// already durable.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop())
    }

    async fn stop(self) {
        let Self {
            core,
            database,
            log_writer,
            mut tasks,
            ..
        } = self;
        tasks.shutdown().await;
        for group in core.groups.iter() {
            group.stop().await;
        }
        core.peer_links.close();
        let tables: Vec<_> = core
            .groups
            .iter()
            .map(|group| group.state_machine.tables())
            .collect();
        drop(core);
        // A running blocking task cannot be cancelled, and keeps its store open until it finishes.
        // Wait until the stores are closed, since the caller may reopen the directory immediately.
        let close_stores = async {
            while tables.iter().any(GroupTables::is_in_use) {
                tokio::time::sleep(STORE_CLOSE_POLL_INTERVAL).await;
            }
            let _ = tokio::task::spawn_blocking(move || (drop(tables), log_writer.stop())).await;
            while Arc::strong_count(&database) > 1 {
                tokio::time::sleep(STORE_CLOSE_POLL_INTERVAL).await;
            }
            let _ = tokio::task::spawn_blocking(move || drop(database)).await;
        };
        if tokio::time::timeout(STORE_CLOSE_TIMEOUT.scaled(), close_stores)
            .await
            .is_err()
        {
            tracing::warn!(
                "the metadata replica has stopped, but timed out waiting for its store to be closed"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use super::*;
    use crate::raft_types::SupervisedRuntime;
    use openraft::AsyncRuntime;
    use tokio::time::{sleep, timeout};

    /// Injects a failure into a group's leader, and asserts that another replica takes over. The
    /// failed replica is left running, because the election must not depend on its process exiting.
    async fn assert_failed_leader_is_replaced(inject_failure: impl Fn(&RaftGroup)) {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses: BTreeMap<u64, SocketAddr> =
            (1..=3).map(|id| (id, free_address())).collect();
        let servers = futures::future::join_all(
            (1..=3).map(|id| start_test_replica(id, &replica_addresses, dir.path())),
        )
        .await;
        let wait_for_leader_except = async |excluded_id: u64| loop {
            match servers
                .iter()
                .find(|server| server.core.id != excluded_id && server.core.is_leader(1))
            {
                Some(leader) => break leader,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let scenario = async {
            let leader = wait_for_leader_except(0).await;
            inject_failure(&leader.core.hosted_group(1).unwrap());
            let reason = leader.wait_for_fatal_error().await;
            assert!(reason.contains("Raft group 1: a task panicked"), "{reason}");
            wait_for_leader_except(leader.core.id).await;
        };
        timeout(TIMEOUT, scenario).await.unwrap();
        futures::future::join_all(servers.into_iter().map(MetadataServer::shutdown)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raft_core_panic_is_fatal() {
        assert_failed_leader_is_replaced(RaftGroup::inject_panic).await;
    }

    /// The panicking task is spawned in the same way as openraft's replication tasks.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raft_subtask_panic_is_fatal() {
        assert_failed_leader_is_replaced(|group| {
            group
                .raft
                .external_request(|_| drop(SupervisedRuntime::spawn(async { panic!("injected") })));
        })
        .await;
    }
}
