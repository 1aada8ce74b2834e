//! The readiness check, which tells load balancers whether to send requests to this gateway.
//!
//! It is separate from the liveness check. A gateway that cannot reach the metadata service is not
//! ready, but restarting it would not help.

use crate::nodes::{HealthView, NodeRegistry};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::IndexQuery;
use tenfour_metadata_client::api::links::CLOCK_OFFSET_MAX;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::NotReady;
use tenfour_placement::{ClusterMap, Slot};
use tenfour_types::{BucketId, MetaGroupId, NodeId, Scaled};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// How long a result is cached.
const RESULT_TTL: Duration = Duration::from_secs(1);
/// Timeout for probing each metadata group. Long enough to fail over from a replica that has
/// stopped responding.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks readiness and caches the result. A gateway that is draining (shutting down) is never
/// ready.
#[derive(Default)]
pub(crate) struct ReadinessChecker {
    is_draining: AtomicBool,
    /// How far this gateway's clock is ahead of the cluster's; 0 if that is unknown.
    clock_offset_ms: AtomicI64,
    /// Locked during a probe, so that concurrent checks share its result.
    last_result: Mutex<Option<(Instant, Result<(), NotReady>)>>,
}

impl ReadinessChecker {
    /// Marks the gateway as permanently not ready.
    pub(crate) fn start_draining(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    pub(crate) fn set_clock_offset(&self, offset_ms: Option<i64>) {
        self.clock_offset_ms
            .store(offset_ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns `Ok` if the gateway can serve requests, or else the reason.
    pub(crate) async fn check(
        &self,
        metadata: &Metadata,
        nodes: &NodeRegistry,
    ) -> Result<(), NotReady> {
        if self.is_draining() {
            return Err(NotReady::ShuttingDown);
        }
        let offset_ms = self.clock_offset_ms.load(Ordering::Relaxed);
        if Duration::from_millis(offset_ms.unsigned_abs()) > CLOCK_OFFSET_MAX {
            return Err(NotReady::WrongClock {
                offset_seconds: offset_ms / 1000,
            });
        }
        let mut last_result = self.last_result.lock().await;
        if let Some((checked_at, cached_result)) = &*last_result
            && checked_at.elapsed() < RESULT_TTL
        {
            return cached_result.clone();
        }
        let was_ready = last_result
            .as_ref()
            .is_none_or(|(_, cached_result)| cached_result.is_ok());
        let result = match probe_metadata(metadata).await {
            Ok(()) => {
                let map = metadata.map();
                let health = nodes.view_for_writing();
                check_enough_shards_reachable(&map, &health)
                    .and_then(|()| check_spread_reachable(&map, &health))
            }
            Err((group, error)) => {
                // The error includes internal network addresses, so it goes only to the log. The
                // readiness response names just the group.
                if was_ready {
                    tracing::warn!(
                        %group,
                        reason = error.to_string(),
                        "this gateway is not ready: a metadata group is not responding"
                    );
                }
                Err(NotReady::MetadataGroupUnavailable(group))
            }
        };
        *last_result = Some((Instant::now(), result.clone()));
        result
    }
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error("timed out waiting for the metadata group to respond to the readiness probe")]
    Timeout,
}

/// Queries every metadata group. On failure, returns one group that did not respond, with its
/// error.
async fn probe_metadata(metadata: &Metadata) -> Result<(), (MetaGroupId, ProbeError)> {
    let group_0_probe = async { metadata.refresh_config().await.map(drop) };
    let probe_group = async |group: MetaGroupId| {
        let query = IndexQuery::IsEmpty {
            bucket: BucketId(0),
        };
        probe_with_timeout(group, async {
            metadata.query(group, query).await.map(drop)
        })
        .await
    };
    let other_group_probes = join_all(metadata.index_groups().into_iter().map(probe_group));
    let (group_0_result, other_results) = tokio::join!(
        probe_with_timeout(MetaGroupId(0), group_0_probe),
        other_group_probes
    );
    group_0_result.and_then(|()| other_results.into_iter().collect())
}

async fn probe_with_timeout(
    group: MetaGroupId,
    probe: impl Future<Output = Result<(), MetadataError>>,
) -> Result<(), (MetaGroupId, ProbeError)> {
    match timeout(PROBE_TIMEOUT.scaled(), probe).await {
        Ok(result) => result.map_err(|error| (group, error.into())),
        Err(_) => Err((group, ProbeError::Timeout)),
    }
}

/// Checks that at least one placement group has enough shards on connected nodes to serve reads.
fn check_enough_shards_reachable(map: &ClusterMap, health: &HealthView) -> Result<(), NotReady> {
    if map.groups.is_empty() {
        return Err(NotReady::NoPlacementGroups);
    }
    let is_shard_reachable = |slot: &&Slot| {
        let mut disks = std::iter::once(&slot.disk).chain(&slot.sources);
        disks.any(|disk| {
            map.node_of(*disk)
                .is_some_and(|node| health.is_connected_or_dormant(node))
        })
    };
    let shape = map.shape();
    if map.groups.iter().any(|placement_group| {
        let slots = shape.shards().map(|index| placement_group.slot(index));
        slots.filter(is_shard_reachable).count() >= shape.data_shard_count()
    }) {
        return Ok(());
    }
    let connected_count = map
        .nodes
        .keys()
        .filter(|node| health.is_connected_or_dormant(**node))
        .count();
    Err(NotReady::TooFewNodes {
        connected: connected_count,
        total: map.nodes.len(),
    })
}

/// Checks that this gateway reaches enough nodes to keep the spread rule, if enough are up. If they
/// are not, other gateways cannot write either, and this one stays ready for reads.
fn check_spread_reachable(map: &ClusterMap, health: &HealthView) -> Result<(), NotReady> {
    let disks = map.disks.iter();
    let writable_nodes: BTreeSet<NodeId> = disks
        .filter(|(id, _)| map.accepts_substitute_shards(**id))
        .map(|(_, disk)| disk.node)
        .collect();
    let mut connected_nodes = writable_nodes.clone();
    connected_nodes.retain(|node| health.is_connected_or_dormant(*node));
    let can_write = |nodes: &BTreeSet<NodeId>| {
        let domains = nodes.iter().map(|node| map.spread_domain_of_node(*node));
        map.shape_for_usable_nodes(domains.collect::<BTreeSet<_>>().len())
            .is_some()
    };
    if map.has_spread_rule() && can_write(&writable_nodes) && !can_write(&connected_nodes) {
        return Err(NotReady::TooFewNodesForWrites {
            connected: connected_nodes.len(),
            total: writable_nodes.len(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Disk, DiskState, Node, NodeState, PlacementGroup};
    use tenfour_types::DiskId;

    #[test]
    fn ten_of_fourteen_shards_must_be_reachable() {
        let make_node = |_| Node {
            endpoints: Vec::new(),
            rack: String::new(),
            state: NodeState::Up,
        };
        let make_disk = |id| Disk {
            node: NodeId(id),
            weight: 1,
            state: DiskState::Up,
        };
        let make_slot = |index: usize| Slot {
            disk: DiskId(index as u32),
            sources: Vec::new(),
        };
        let mut map = ClusterMap {
            nodes: (0..14).map(|id| (NodeId(id), make_node(id))).collect(),
            disks: (0..14).map(|id| (DiskId(id), make_disk(id))).collect(),
            ..ClusterMap::default()
        };
        assert!(
            check_enough_shards_reachable(&map, &HealthView::all_connected(14))
                .unwrap_err()
                .to_string()
                .contains("lay-groups")
        );
        map.groups = vec![PlacementGroup {
            slots: std::array::from_fn(make_slot),
        }];
        assert_eq!(
            check_enough_shards_reachable(&map, &HealthView::all_connected(10)),
            Ok(())
        );
        let reason = check_enough_shards_reachable(&map, &HealthView::all_connected(9))
            .unwrap_err()
            .to_string();
        assert!(
            reason.starts_with("only 9 of 14 nodes are reachable"),
            "{reason}"
        );
        map.groups[0].slots[13].sources = vec![DiskId(0)];
        assert_eq!(
            check_enough_shards_reachable(&map, &HealthView::all_connected(9)),
            Ok(()),
            "a moving shard may still be read from its previous disk"
        );
    }
}
