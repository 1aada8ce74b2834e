//! This replica's view of the cluster configuration group (group 0). It caches the decoded state,
//! and holds the latest heartbeats of storage nodes and gateways.
//!
//! Only reads through [`ClusterGroupState::evaluate_query`] are linearizable. That function's
//! caller first confirms leadership with Raft's read index protocol. All other reads return what
//! this replica has applied so far, which may be stale.

mod activity;
mod claims;
mod endpoints;
mod jobs;
mod links;

pub(super) use activity::ActivityMonitor;
pub(super) use claims::HeartbeatSender;
pub(super) use jobs::maintenance_seconds_left;
pub(super) use links::LinkMonitor;

use crate::raft::{Reachability, StateMachine};
use crate::server::changed::ChangedParts;
use crate::server::history::DeltaHistory;
use crate::server::levels::FeatureLevels;
use crate::server::repair_rate::RepairRate;
use crate::state::{
    ClusterOverview, HostRegistry, cluster_config, cluster_config_from_base, cluster_map,
    cluster_overview, config_page, config_updates, key_slots_batch, last_backup_before_restore,
    load_backup_catalog, load_backup_series, load_claim_serials, load_job_settings, load_locations,
    load_node_claim, load_rebalance_rate, load_split_status, removed_ids, was_any_id_removed,
};
use crate::table::{Table, TableError};
use claims::ClaimMonitor;
use endpoints::EndpointDirectory;
use jobs::JobMonitor;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::claims::ClaimStatus;
use tenfour_metadata_client::api::cluster::{
    ClusterStatus, GcProgress, GroupLocations, Heartbeat, HostReports, OfflineDisk, RebalanceRate,
    RebalanceStatus, RepairProgress, ScrubProgress, SplitStatus,
};
use tenfour_metadata_client::api::handles::HandleUsage;
use tenfour_metadata_client::api::jobs::JobSettings;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse, Config};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::level::CONFIG_ENTRIES_LEVEL;
use tenfour_types::metrics::DiskMetrics;
use tenfour_types::shard_service::DiskStatus;
use tenfour_types::{ConfigVersion, DiskId, Epoch, LeaseId, NodeId};
use tokio::sync::{Notify, watch};

/// Time after which a gateway's report of its open object handles (`HandleUsage`) is discarded.
/// Gateways report every two seconds.
const HANDLE_REPORT_TTL: Duration = Duration::from_secs(10);

/// The decoded state of group 0 at one log index.
pub(super) struct ClusterView {
    applied_index: u64,
    pub(super) map: Arc<ClusterMap>,
    pub(super) config: Arc<Config>,
    pub(super) overview: ClusterOverview,
    pub(super) rebalance_rate: RebalanceRate,
    pub(super) job_settings: JobSettings,
    pub(super) splits: SplitStatus,
    /// The replicas that host each metadata group; `None` if every replica hosts all groups.
    pub(super) group_locations: Option<GroupLocations>,
    claim_serials: BTreeMap<NodeId, u64>,
}

/// The version numbers and counters in group 0's state that
/// [`ClusterGroupState::subscribe_versions`] reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct WatchedVersions {
    pub(super) map_epoch: Epoch,
    pub(super) config_version: ConfigVersion,
    /// Group 0 forwards changes to the other metadata groups as numbered fences. This is the number
    /// of the last fence that all of them have committed.
    pub(super) last_completed_fence_number: u64,
    /// Sequence number of the most recent scrub request.
    pub(super) last_scrub_request_number: u64,
}

/// A storage node's most recent heartbeat.
#[derive(Clone)]
pub(super) struct LastHeartbeat {
    pub(super) received_at: Instant,
    /// When the node last reported that it is serving. `None` if every heartbeat since this replica
    /// became leader said that the node was still opening its disks.
    pub(super) last_serving_at: Option<Instant>,
    pub(super) poisoned_disks: Vec<DiskId>,
    pub(super) repair: RepairProgress,
    pub(super) gc: GcProgress,
    pub(super) scrub: ScrubProgress,
    pub(super) disk_statuses: Vec<DiskStatus>,
    pub(super) offline_disks: Vec<OfflineDisk>,
    pub(super) disk_metrics: Vec<DiskMetrics>,
    /// The node's clock in milliseconds since the Unix epoch, and the local time at which that
    /// reading arrived.
    pub(super) clock_reading: Option<(u64, Instant)>,
}

impl LastHeartbeat {
    /// Returns the record of a node that was serving at `now`, and has reported nothing else.
    pub(super) fn without_details(now: Instant) -> Self {
        Self {
            received_at: now,
            last_serving_at: Some(now),
            poisoned_disks: Vec::new(),
            repair: RepairProgress::default(),
            gc: GcProgress::default(),
            scrub: ScrubProgress::default(),
            disk_statuses: Vec::new(),
            offline_disks: Vec::new(),
            disk_metrics: Vec::new(),
            clock_reading: None,
        }
    }
}

pub(super) struct ClusterGroupState {
    state_machine: StateMachine,
    newest_view: Mutex<Option<Arc<ClusterView>>>,
    /// Recent changes to the map and the config, for clients that request only the deltas. Lock
    /// order: `delta_history` before `newest_view`.
    delta_history: Mutex<DeltaHistory>,
    versions_tx: watch::Sender<WatchedVersions>,
    /// Each node's latest heartbeat. Only the leader receives heartbeats.
    pub(super) node_heartbeats: Mutex<BTreeMap<NodeId, LastHeartbeat>>,
    /// When the gateway that holds each lease last sent a heartbeat. Until the first heartbeat,
    /// this is when the leader first saw the lease. Maintained only on the leader.
    pub(super) lease_heartbeats: Mutex<BTreeMap<LeaseId, Instant>>,
    /// Each gateway's last report of its open object handles, and when that report arrived. Keyed
    /// by gateway name.
    handle_reports: Mutex<BTreeMap<String, (Instant, HandleUsage)>>,
    /// Maintained only on the leader. Lock order: `node_heartbeats` before `link_monitor`.
    pub(super) link_monitor: Mutex<LinkMonitor>,
    /// Maintained only on the leader. Lock order: after `link_monitor`.
    pub(super) activity_monitor: Mutex<ActivityMonitor>,
    job_monitor: Mutex<JobMonitor>,
    claim_monitor: Mutex<ClaimMonitor>,
    endpoint_directory: Mutex<EndpointDirectory>,
    replica_id: u64,
    reachability: Arc<Reachability>,
    /// Cluster-wide repair throughput. Maintained only on the leader.
    pub(super) repair_rate: Mutex<RepairRate>,
    suspect_after: Duration,
    /// How long a node may send no heartbeats before it is marked out and its data is rebuilt
    /// elsewhere. Used here only for status reports. The failure detector enforces the timeout.
    out_after: Option<Duration>,
    pub(super) feature_levels: FeatureLevels,
    /// Notified on the leader when a client asks for the current time to be committed
    /// ([`ClusterQuery::RefreshTime`]).
    pub(super) time_update_requested: Notify,
}

impl ClusterGroupState {
    pub(super) fn new(
        state_machine: StateMachine,
        replica_id: u64,
        reachability: Arc<Reachability>,
        suspect_after: Duration,
        out_after: Option<Duration>,
    ) -> Self {
        let versions_tx = watch::Sender::default();
        let node_heartbeats = Mutex::default();
        let lease_heartbeats = Mutex::default();
        let repair_rate = Mutex::default();
        let feature_levels = FeatureLevels::default();
        let newest_view = Mutex::new(None);
        let delta_history = Mutex::default();
        Self {
            state_machine,
            newest_view,
            delta_history,
            versions_tx,
            node_heartbeats,
            lease_heartbeats,
            handle_reports: Mutex::default(),
            link_monitor: Mutex::default(),
            activity_monitor: Mutex::default(),
            job_monitor: Mutex::default(),
            claim_monitor: Mutex::default(),
            endpoint_directory: Mutex::default(),
            replica_id,
            reachability,
            repair_rate,
            suspect_after,
            out_after,
            feature_levels,
            time_update_requested: Notify::new(),
        }
    }

    /// Evaluates a query against `table`, which holds group 0's state at the Raft log index
    /// `applied_index`.
    pub(super) fn evaluate_query(
        &self,
        table: &dyn Table,
        applied_index: u64,
        query: ClusterQuery,
    ) -> Result<ClusterResponse, TableError> {
        let view = self.get_or_decode_view(table, applied_index)?;
        Ok(match query {
            ClusterQuery::ConfigSince { known_version }
            | ClusterQuery::ConfigChangesSince { known_version }
                if view.config.version <= known_version =>
            {
                ClusterResponse::ConfigUpToDate
            }
            ClusterQuery::Config
            | ClusterQuery::ConfigSince { .. }
            | ClusterQuery::ConfigChangesSince { .. }
                if view.overview.feature_level >= CONFIG_ENTRIES_LEVEL =>
            {
                ClusterResponse::ConfigIsPaged
            }
            ClusterQuery::ConfigPage { after } => {
                ClusterResponse::ConfigBatch(Some(config_page(table, after.as_ref())?))
            }
            ClusterQuery::ConfigUpdates { known_version } => {
                ClusterResponse::ConfigBatch(config_updates(table, known_version)?)
            }
            ClusterQuery::ConfigKeySlots => {
                ClusterResponse::ConfigBatch(Some(key_slots_batch(table)?))
            }
            ClusterQuery::Config | ClusterQuery::ConfigSince { .. } => {
                ClusterResponse::Config(Arc::clone(&view.config))
            }
            ClusterQuery::StateMark => ClusterResponse::StateMark(view.overview.state_mark),
            ClusterQuery::Map { known_epoch } => {
                ClusterResponse::Map((view.map.epoch > known_epoch).then(|| Arc::clone(&view.map)))
            }
            ClusterQuery::MapSince { known_epoch } if view.map.epoch <= known_epoch => {
                ClusterResponse::Map(None)
            }
            ClusterQuery::MapSince { known_epoch } => {
                match self.delta_history.lock().map_deltas_since(known_epoch) {
                    Some(deltas) => ClusterResponse::MapChanges(deltas),
                    None => ClusterResponse::Map(Some(Arc::clone(&view.map))),
                }
            }
            ClusterQuery::ConfigChangesSince { known_version } => {
                match self.delta_history.lock().config_deltas_since(known_version) {
                    Some(deltas) => ClusterResponse::ConfigChanges(deltas),
                    None => ClusterResponse::Config(Arc::clone(&view.config)),
                }
            }
            ClusterQuery::DiskStatuses => {
                let node_heartbeats = self.node_heartbeats.lock();
                let member_heartbeats = node_heartbeats
                    .iter()
                    .filter(|(node_id, _)| view.map.nodes.contains_key(node_id));
                ClusterResponse::DiskStatuses(
                    member_heartbeats
                        .flat_map(|(_, heartbeat)| heartbeat.disk_statuses.clone())
                        .collect(),
                )
            }
            ClusterQuery::Level => {
                ClusterResponse::Level(self.feature_levels.status(view.overview.feature_level))
            }
            ClusterQuery::Backups => ClusterResponse::Backups(load_backup_catalog(table)?),
            ClusterQuery::BackupSeries => ClusterResponse::BackupSeries(load_backup_series(table)?),
            ClusterQuery::BackupsBeforeRestore => {
                ClusterResponse::BackupsBeforeRestore(last_backup_before_restore(table)?)
            }
            ClusterQuery::WasRemoved { node } => {
                ClusterResponse::WasRemoved(was_any_id_removed(table, node, &[])?)
            }
            ClusterQuery::IsHostRecorded { node, host } => {
                ClusterResponse::IsHostRecorded(HostRegistry::load(table)?.is_recorded(node, &host))
            }
            ClusterQuery::RemovedIds => {
                let (nodes, disks) = removed_ids(table)?;
                ClusterResponse::RemovedIds { nodes, disks }
            }
            ClusterQuery::NodeClaim { node } => {
                let last_heartbeat_at = self
                    .node_heartbeats
                    .lock()
                    .get(&node)
                    .map(|heartbeat| heartbeat.received_at);
                ClusterResponse::NodeClaim(ClaimStatus {
                    claim: load_node_claim(table, node)?,
                    holder_silence_ms: last_heartbeat_at.map(|at| at.elapsed().as_millis() as u64),
                })
            }
            ClusterQuery::Splits => ClusterResponse::Splits(view.splits.clone()),
            ClusterQuery::Locations => ClusterResponse::Locations(view.group_locations.clone()),
            ClusterQuery::RefreshTime => {
                self.time_update_requested.notify_one();
                ClusterResponse::TimeRequested
            }
            ClusterQuery::Rebalancing => {
                let bytes_per_second = self.repair_rate.lock().bytes_per_second();
                ClusterResponse::Rebalancing(RebalanceStatus {
                    limits: view.rebalance_rate,
                    bytes_per_second,
                })
            }
            ClusterQuery::LeaseAlive { lease } => {
                let is_alive = view
                    .overview
                    .leases
                    .iter()
                    .any(|(lease_id, _)| *lease_id == lease);
                if is_alive {
                    self.lease_heartbeats.lock().insert(lease, Instant::now());
                }
                ClusterResponse::LeaseAlive(is_alive)
            }
            ClusterQuery::ReportHandles { gateway, usage } => {
                let mut reports = self.handle_reports.lock();
                reports.insert(gateway, (Instant::now(), usage));
                reports.retain(|_, (received_at, usage)| {
                    usage.handles > 0 && received_at.elapsed() < HANDLE_REPORT_TTL
                });
                ClusterResponse::HandlesReported
            }
            ClusterQuery::ReportLinks { reporter, report } => ClusterResponse::LinksReported {
                clock_offset_ms: self
                    .link_monitor
                    .lock()
                    .record(reporter, report, Instant::now()),
            },
            ClusterQuery::ReportJobs { reporter, reports } => {
                self.job_monitor.lock().record(reporter, reports);
                ClusterResponse::JobSettings(view.job_settings.clone())
            }
            ClusterQuery::ReportEndpoints { gateway, endpoints } => {
                self.endpoint_directory.lock().record(gateway, endpoints);
                ClusterResponse::EndpointsReported
            }
            ClusterQuery::Endpoints => {
                ClusterResponse::Endpoints(self.endpoint_directory.lock().list())
            }
            ClusterQuery::Status => {
                let Some(cluster) = view.overview.cluster_id else {
                    return Err(TableError::Store(
                        "the cluster has not been bootstrapped".to_owned(),
                    ));
                };
                let node_heartbeats = self.node_heartbeats.lock();
                // Omit removed nodes.
                let member_heartbeats = || {
                    node_heartbeats
                        .iter()
                        .filter(|(node_id, _)| view.map.nodes.contains_key(node_id))
                };
                let node_silence_ms = member_heartbeats().map(|(node_id, heartbeat)| {
                    (*node_id, heartbeat.received_at.elapsed().as_millis() as u64)
                });
                let is_suspect = |(node_id, heartbeat): &(&NodeId, &LastHeartbeat)| {
                    let is_up = view
                        .map
                        .nodes
                        .get(*node_id)
                        .is_some_and(|node| node.state == NodeState::Up);
                    is_up && heartbeat.received_at.elapsed() > self.suspect_after
                };
                ClusterResponse::Status(ClusterStatus {
                    cluster,
                    map: Arc::clone(&view.map),
                    leases: view.overview.leases.clone(),
                    fences_pending: view.overview.groups_with_pending_fences.clone(),
                    node_silence_ms: node_silence_ms.collect(),
                    suspected_nodes: member_heartbeats()
                        .filter(is_suspect)
                        .map(|(node_id, _)| *node_id)
                        .collect(),
                    repair: member_heartbeats()
                        .map(|(node_id, heartbeat)| (*node_id, heartbeat.repair))
                        .collect(),
                    gc: member_heartbeats()
                        .map(|(node_id, heartbeat)| (*node_id, heartbeat.gc))
                        .collect(),
                    scrub: member_heartbeats()
                        .map(|(node_id, heartbeat)| (*node_id, heartbeat.scrub))
                        .collect(),
                    holder_silence_ms: self.lease_silence_ms(),
                    disks: member_heartbeats()
                        .map(|(node_id, heartbeat)| (*node_id, heartbeat.disk_statuses.clone()))
                        .collect(),
                    offline_disks: member_heartbeats()
                        .map(|(node_id, heartbeat)| (*node_id, heartbeat.offline_disks.clone()))
                        .collect(),
                    disk_metrics: member_heartbeats()
                        .map(|(node_id, heartbeat)| (*node_id, heartbeat.disk_metrics.clone()))
                        .collect(),
                    node_out_after_ms: Some(self.out_after.unwrap_or_default().as_millis() as u64),
                    handles: self.recent_handle_reports(),
                    links: self
                        .link_monitor
                        .lock()
                        .status(self.replica_id, &self.reachability),
                    claims: self.claim_monitor.lock().report(Instant::now()),
                    jobs: self.job_monitor.lock().status(&view.job_settings),
                    hosts: HostReports {
                        nodes: HostRegistry::load(table)?.into_reports(),
                        replicas: self.reachability.hosts(),
                    },
                    activity: self.activity_monitor.lock().status(Instant::now()),
                })
            }
        })
    }

    /// Decides whether a heartbeat comes from the holder of its node's claim.
    pub(super) fn identify_sender(&self, heartbeat: &Heartbeat, ip: IpAddr) -> HeartbeatSender {
        let view = self.newest_view.lock().clone();
        let claim_serial = view.and_then(|view| view.claim_serials.get(&heartbeat.node).copied());
        self.claim_monitor
            .lock()
            .record(heartbeat, ip, claim_serial.unwrap_or(0), Instant::now())
    }

    fn lease_silence_ms(&self) -> BTreeMap<LeaseId, u64> {
        let lease_heartbeats = self.lease_heartbeats.lock();
        lease_heartbeats
            .iter()
            .map(|(lease_id, last_heartbeat_at)| {
                (*lease_id, last_heartbeat_at.elapsed().as_millis() as u64)
            })
            .collect()
    }

    fn recent_handle_reports(&self) -> BTreeMap<String, HandleUsage> {
        let reports = self.handle_reports.lock();
        reports
            .iter()
            .filter(|(_, (received_at, _))| received_at.elapsed() < HANDLE_REPORT_TTL)
            .map(|(gateway, (_, usage))| (gateway.clone(), usage.clone()))
            .collect()
    }

    /// Returns the state that this replica has applied. Blocks while the state is decoded, but does
    /// not contact other replicas.
    pub(super) fn local_view(&self) -> Result<Arc<ClusterView>, TableError> {
        self.state_machine
            .read(|table, applied_index| self.get_or_decode_view(table, applied_index))
    }

    fn get_or_decode_view(
        &self,
        table: &dyn Table,
        applied_index: u64,
    ) -> Result<Arc<ClusterView>, TableError> {
        let previous_view: Option<Arc<ClusterView>> = self.newest_view.lock().clone();
        if let Some(view) = previous_view
            .as_ref()
            .filter(|view| view.applied_index == applied_index)
        {
            return Ok(Arc::clone(view));
        }
        let overview: ClusterOverview = cluster_overview(table)?;
        let changed_parts = match &previous_view {
            Some(previous_view) => {
                ChangedParts::between(&previous_view.overview, &overview, table)?
            }
            None => ChangedParts::ALL,
        };
        let map = match previous_view
            .as_ref()
            .filter(|_| !changed_parts.is_map_changed)
        {
            Some(previous_view) => Arc::clone(&previous_view.map),
            None => cluster_map(table)?,
        };
        let config = match &previous_view {
            Some(previous_view) if !changed_parts.is_config_changed => {
                Arc::clone(&previous_view.config)
            }
            Some(previous_view) => cluster_config_from_base(table, &previous_view.config)?,
            None => cluster_config(table)?,
        };
        let rebalance_limits = load_rebalance_rate(table)?;
        let splits = load_split_status(table)?;
        let group_locations = load_locations(table)?;
        let view = Arc::new(ClusterView {
            applied_index,
            map,
            config,
            overview,
            rebalance_rate: rebalance_limits,
            job_settings: load_job_settings(table)?,
            splits,
            group_locations,
            claim_serials: load_claim_serials(table)?,
        });
        // Update the delta history before publishing the view. Clients that learn of a new version
        // immediately request the deltas that lead to it.
        let mut delta_history = self.delta_history.lock();
        let newest_view: Option<Arc<ClusterView>> = self.newest_view.lock().clone();
        if newest_view
            .as_ref()
            .is_none_or(|newest_view| newest_view.applied_index < applied_index)
        {
            if let Some(newest_view) = newest_view {
                delta_history.record_map_change(&newest_view.map, &view.map);
                if view.overview.feature_level < CONFIG_ENTRIES_LEVEL {
                    delta_history.record_config_change(&newest_view.config, &view.config);
                }
            }
            *self.newest_view.lock() = Some(Arc::clone(&view));
        }
        Ok(view)
    }

    /// Subscribes to locally applied changes of the map, config and fences.
    pub(super) fn subscribe_versions(&self) -> watch::Receiver<WatchedVersions> {
        self.versions_tx.subscribe()
    }

    /// Notifies the subscribers whenever an applied entry changes one of the [`WatchedVersions`].
    /// Runs until the group stops.
    pub(super) async fn publish_applied_versions(self: Arc<Self>) {
        let mut applied_index_rx = self.state_machine.subscribe_applied_index();
        loop {
            let group_state = Arc::clone(&self);
            let view_result =
                match tokio::task::spawn_blocking(move || group_state.local_view()).await {
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    join_result => join_result,
                };
            if let Ok(Ok(view)) = view_result {
                let min_committed_fence_number = view
                    .overview
                    .committed_fence_numbers
                    .iter()
                    .map(|(_, fence_number)| *fence_number)
                    .min();
                let versions = WatchedVersions {
                    map_epoch: view.map.epoch,
                    config_version: view.config.version,
                    last_completed_fence_number: min_committed_fence_number.unwrap_or(0),
                    last_scrub_request_number: view.overview.last_scrub_request,
                };
                self.versions_tx.send_if_modified(|current_versions| {
                    std::mem::replace(current_versions, versions) != versions
                });
            }
            if applied_index_rx.changed().await.is_err() {
                return;
            }
        }
    }
}
