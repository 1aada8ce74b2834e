//! The cluster health model. `tenfour status`, the web console and the Prometheus exporter all
//! render the same [`ClusterHealth`].
//!
//! The model treats a component as healthy only if there is evidence for it. A node without a
//! recent heartbeat counts as down even before the failure detector marks it down. A metadata Raft
//! group counts as available only after it has served a linearizable read.

mod hosts;

use crate::backups::KeptBackups;
use crate::health::{effective_map, find_silent_nodes};
use crate::imports::{self, ImportStatus};
use crate::links::tolerance_through_gateways;
use crate::replication::{self, ReplicationByBucket};
use crate::shapes::ShapesInUse;
use crate::stripes::{StripeRedundancy, is_group_responsive};
use crate::{ReportError, events, fetch_cluster_status};
use futures::future::{BoxFuture, join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::EventBacklog;
use tenfour_metadata_client::{Metadata, MetadataStatus};
use tenfour_placement::{ClusterMap, NodeState, Tolerance};
use tenfour_types::limits::NODE_HEARTBEAT_MS;
use tenfour_types::{Level, MetaGroupId, NodeId, Scaled};
use tokio::time::{Instant, sleep, timeout};

const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(NODE_HEARTBEAT_MS / 2);

/// Time limits for [`ClusterHealth::collect`].
#[derive(Clone, Copy, Debug)]
pub struct HealthTimeLimits {
    /// A heartbeat counts as recent if it arrived at most this long before `collect` was called, or
    /// at any time since. A node without a recent heartbeat is *silent* (probably down).
    pub max_heartbeat_age: Duration,
    /// How long to wait for a recent heartbeat from every node, and for a response from every
    /// metadata group.
    pub response_timeout: Duration,
    /// Time limit for scanning the stripes that have misplaced shards. A shard is misplaced if it
    /// is not on its assigned disk, which can lower its stripe's fault tolerance.
    pub misplaced_scan_timeout: Duration,
    /// Time limit for scanning all stripes. That scan runs only while placement groups are
    /// degraded. If it times out, the count of degraded stripes is only a lower bound.
    pub full_scan_timeout: Duration,
}

impl HealthTimeLimits {
    /// Limits for an operator who is willing to wait for exact numbers.
    pub fn for_exact_counts() -> Self {
        let scan_timeout = Duration::from_secs(20).scaled();
        Self {
            misplaced_scan_timeout: scan_timeout,
            full_scan_timeout: scan_timeout,
            ..Self::for_monitoring_check()
        }
    }

    /// Limits for a monitoring system that needs the current fault tolerance within ten seconds.
    pub fn for_monitoring_check() -> Self {
        Self {
            max_heartbeat_age: Duration::ZERO,
            response_timeout: Duration::from_secs(3).scaled(),
            misplaced_scan_timeout: Duration::from_secs(4).scaled(),
            full_scan_timeout: Duration::ZERO,
        }
    }

    /// Limits for periodic polling. Heartbeats from shortly before the poll count as recent, so a
    /// healthy cluster is reported without waiting for new ones.
    pub fn for_polling() -> Self {
        Self {
            max_heartbeat_age: Duration::from_millis(2 * NODE_HEARTBEAT_MS).scaled(),
            misplaced_scan_timeout: Duration::from_secs(2).scaled(),
            full_scan_timeout: Duration::from_millis(250).scaled(),
            ..Self::for_monitoring_check()
        }
    }
}

/// The state of a cluster at one moment. [`Verdict`](crate::verdict::Verdict) derives a severity
/// and a summary from it.
#[derive(Clone, Debug)]
pub struct ClusterHealth {
    /// The nodes, disks and gateways, as seen by metadata group 0, which holds the cluster
    /// configuration.
    pub status: ClusterStatus,
    /// Nodes that are up in the cluster map, but sent no heartbeat in time.
    pub silent_node_ids: BTreeSet<NodeId>,
    /// A copy of the cluster map in which silent nodes are marked down, and out-of-service disks
    /// are marked lost.
    pub effective_map: ClusterMap,
    /// Stripes with missing or misplaced shards, according to `effective_map`.
    pub stripe_redundancy: StripeRedundancy,
    /// The stripe shapes in use. A shape is a stripe's number of data shards. A wider shape has
    /// more data shards.
    pub shapes: ShapesInUse,
    /// How many more node or disk failures the cluster can tolerate. `None` if some objects cannot
    /// be read, or if there are no placement groups.
    pub tolerance: Option<Tolerance>,
    /// How many more host failures the placement groups can tolerate. `None` unless nodes share
    /// hosts. Use [`Self::tolerated_host_losses`], which also considers stripes and replicas.
    pub group_host_tolerance: Option<usize>,
    /// Status of the metadata replicas.
    pub metadata_status: MetadataStatus,
    /// Metadata groups that did not serve a read before the timeout.
    pub unavailable_groups: Vec<MetaGroupId>,
    /// Undelivered events, by notification target.
    pub event_backlogs: BTreeMap<String, EventBacklog>,
    /// The replication queue of each replicated bucket; `None` if the queues could not be read.
    pub replication: Option<ReplicationByBucket>,
    pub imports: Vec<ImportStatus>,
    pub backups: KeptBackups,
}

impl ClusterHealth {
    /// Queries the cluster. Fails if metadata group 0 is unavailable.
    #[inline(never)]
    pub fn collect(
        metadata: &Metadata,
        limits: HealthTimeLimits,
    ) -> BoxFuture<'_, Result<Self, ReportError>> {
        Box::pin(async move {
            let groups = metadata.index_groups();
            let (
                heartbeats_result,
                metadata_status_result,
                is_responsive_by_group,
                event_backlogs_result,
                replication_result,
            ) = futures::join!(
                wait_for_heartbeats(metadata, limits),
                metadata.status(),
                join_all(groups.iter().map(|group| is_group_responsive(
                    metadata,
                    *group,
                    limits.response_timeout
                ))),
                timeout(limits.response_timeout, events::fetch_backlogs(metadata)),
                timeout(
                    limits.response_timeout,
                    replication::fetch_by_bucket(metadata)
                ),
            );
            let (status, silent_node_ids) = heartbeats_result?;
            let shapes = timeout(
                limits.response_timeout,
                ShapesInUse::fetch(metadata, &status.map),
            )
            .await;
            let shapes = shapes.unwrap_or_else(|_| ShapesInUse::assume_worst_case(&status.map));
            let mut health =
                Self::new(status, silent_node_ids, metadata_status_result?).with_shapes(shapes);
            health.event_backlogs = event_backlogs_result.unwrap_or_default();
            health.replication = replication_result.ok().and_then(Result::ok);
            health.imports = timeout(limits.response_timeout, imports::fetch_statuses(metadata))
                .await
                .unwrap_or_default();
            let backups = timeout(
                limits.response_timeout,
                KeptBackups::fetch_or_empty(metadata),
            );
            health.backups = backups.await.unwrap_or_default();
            let mut available_groups = Vec::new();
            for (group, is_responsive) in groups.into_iter().zip(is_responsive_by_group) {
                let group_list = if is_responsive {
                    &mut available_groups
                } else {
                    &mut health.unavailable_groups
                };
                group_list.push(group);
            }
            let misplaced_scan_timeout = limits.misplaced_scan_timeout;
            let full_scan_timeout = limits.full_scan_timeout;
            let mut stripe_redundancy = StripeRedundancy::scan(
                metadata,
                &health.effective_map,
                &available_groups,
                misplaced_scan_timeout,
                full_scan_timeout,
            )
            .await;
            if !health.unavailable_groups.is_empty() {
                stripe_redundancy.has_scanned_all_misplaced = false;
                stripe_redundancy.has_exact_counts = false;
            }
            Ok(health.with_stripe_redundancy(stripe_redundancy))
        })
    }

    /// Returns the health of a cluster without scanning its stripes. Assumes that no shard is
    /// misplaced, and that no stored stripe has more data shards than new stripes get.
    pub fn new(
        status: ClusterStatus,
        silent_node_ids: BTreeSet<NodeId>,
        metadata_status: MetadataStatus,
    ) -> Self {
        let mut map = effective_map(&status);
        let silent_map_nodes = map
            .nodes
            .iter_mut()
            .filter(|(id, _)| silent_node_ids.contains(id));
        silent_map_nodes.for_each(|(_, node)| node.state = NodeState::Down);
        let shapes = ShapesInUse::assume_none_wider(&status.map);
        Self {
            tolerance: None,
            group_host_tolerance: None,
            shapes,
            stripe_redundancy: StripeRedundancy {
                has_scanned_all_misplaced: true,
                has_exact_counts: true,
                ..StripeRedundancy::default()
            },
            unavailable_groups: Vec::new(),
            event_backlogs: BTreeMap::new(),
            replication: Some(ReplicationByBucket::new()),
            imports: Vec::new(),
            backups: KeptBackups::default(),
            status,
            silent_node_ids,
            effective_map: map,
            metadata_status,
        }
        .with_shapes(shapes)
    }

    /// Sets the shapes, and recomputes the tolerance for the widest one. Call this before
    /// [`Self::with_stripe_redundancy`], because it overwrites the tolerance.
    pub fn with_shapes(self, shapes: ShapesInUse) -> Self {
        let map = &self.effective_map;
        let gateway_tolerance = tolerance_through_gateways(&self.status.links, map, shapes.widest);
        let tolerance = map.current_tolerance(shapes.widest);
        Self {
            tolerance: tolerance.map(|lowest| lowest.min_with(gateway_tolerance.unwrap_or(lowest))),
            group_host_tolerance: hosts::group_tolerance(&self.status.links, map, shapes.widest),
            shapes,
            ..self
        }
    }

    /// Adds the result of a stripe scan, which can only lower the fault tolerance.
    pub fn with_stripe_redundancy(self, stripe_redundancy: StripeRedundancy) -> Self {
        let map_tolerance = self
            .tolerance
            .filter(|_| stripe_redundancy.unreadable_count == 0);
        let tolerance = map_tolerance.map(|map_tolerance| {
            map_tolerance.min_with(stripe_redundancy.worst_tolerance.unwrap_or(map_tolerance))
        });
        Self {
            stripe_redundancy,
            tolerance,
            ..self
        }
    }

    /// How many more machines may be lost, as `status --check` counts them: hosts, or nodes if all
    /// are on a single host. `None` if some objects cannot be read.
    pub fn tolerated_machine_losses(&self) -> Option<usize> {
        if self.is_single_host() {
            self.tolerance.map(|tolerance| tolerance.node_losses)
        } else {
            self.tolerated_host_losses()
        }
    }

    /// Whether a node is suspected to be down: it is up in the map, but its heartbeats are overdue.
    pub fn is_suspected(&self, node_id: NodeId) -> bool {
        self.silent_node_ids.contains(&node_id) || self.status.suspected_nodes.contains(&node_id)
    }

    /// How many more metadata replica failures the cluster can tolerate; `None` if a group is
    /// unavailable.
    pub fn tolerated_replica_failures(&self) -> Option<usize> {
        self.metadata_status
            .tolerated_failures()
            .filter(|_| self.unavailable_groups.is_empty())
    }

    /// Whether some metadata group rejects new objects, because too few of its voters have space.
    pub fn is_metadata_full(&self) -> bool {
        let replicas = &self.status.links.replicas;
        let has_space = |id: &&u64| replicas.get(id).is_none_or(|report| !report.disk.is_full());
        self.metadata_status.group_statuses().any(|group| {
            let full_count = group.voters.len() - group.voters.iter().filter(has_space).count();
            full_count > 0 && 2 * full_count >= group.voters.len()
        })
    }

    /// Whether every voter of every metadata group responds and has caught up.
    pub fn are_all_replicas_up_to_date(&self) -> bool {
        let Self {
            metadata_status, ..
        } = self;
        metadata_status.unreachable_addresses.is_empty()
            && metadata_status.group_statuses().all(|group_status| {
                metadata_status
                    .count_current_and_lagging_voters(group_status)
                    .0
                    == group_status.voters.len()
            })
    }
}

/// Waits until every node has a recent heartbeat, or until `limits.response_timeout` expires.
/// Returns the cluster status and the ids of the silent nodes.
async fn wait_for_heartbeats(
    metadata: &Metadata,
    limits: HealthTimeLimits,
) -> Result<(ClusterStatus, BTreeSet<NodeId>), ReportError> {
    let start_time = Instant::now();
    loop {
        // Read the clock before the query, so that a slow response cannot make an old heartbeat
        // count as recent.
        let elapsed = start_time.elapsed();
        let status = fetch_cluster_status(metadata).await?;
        let silent_node_ids = find_silent_nodes(
            &status,
            elapsed + limits.max_heartbeat_age,
            metadata.level() > Level::FIRST,
        );
        if silent_node_ids.is_empty() || elapsed > limits.response_timeout {
            return Ok((status, silent_node_ids));
        }
        sleep(HEARTBEAT_POLL_INTERVAL.scaled()).await;
    }
}
