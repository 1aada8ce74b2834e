//! The cluster overview shown by `tenfour status` and the console's first page.

use crate::disks::describe_offline_disks;
use crate::health::node_state_label;
use crate::imports::ImportStatus;
use crate::lifecycle::LifecycleProgress;
use crate::metadata_groups::health_per_group;
use crate::model::{ClusterHealth, HealthTimeLimits};
use crate::racks::RackTolerance;
use crate::rebalancing::{RemainingMoves, nodes_awaiting_admission};
use crate::space::SpaceUsage;
use crate::verdict::Verdict;
use crate::{
    ReportError, events, garbage, gateways, handles, links, locations, repair, replication, scrub,
    space, splitting,
};
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::LevelStatus;
use tenfour_metadata_client::api::cluster::{GroupLocations, SplitStatus};
use tenfour_placement::{Disk, DiskState, Node};
use tenfour_types::{DiskId, NodeId};

/// How much time to spend scanning the metadata for degraded stripes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanDepth {
    /// Waits for exact stripe counts ([`HealthTimeLimits::for_exact_counts`]).
    Thorough,
    /// Scans only briefly, so the counts may be lower bounds ([`HealthTimeLimits::for_polling`]).
    Quick,
}

/// A snapshot of a cluster's status.
pub struct Overview {
    /// Nodes, disks, stripes and metadata replicas.
    pub health: ClusterHealth,
    /// The feature levels of the cluster and its processes.
    pub feature_level: LevelStatus,
    /// Progress of lifecycle expiration.
    pub lifecycle: LifecycleProgress,
    /// Progress of rebalancing.
    pub remaining_moves: RemainingMoves,
    /// Metadata group splits, including the one in progress, if any.
    pub splits: SplitStatus,
    /// The replicas that host each metadata group. `None` means that every replica hosts every
    /// group.
    pub group_locations: Option<GroupLocations>,
}

impl Overview {
    pub fn collect(
        metadata: &Metadata,
        depth: ScanDepth,
    ) -> BoxFuture<'_, Result<Self, ReportError>> {
        Box::pin(async move {
            let limits = if depth == ScanDepth::Thorough {
                HealthTimeLimits::for_exact_counts()
            } else {
                HealthTimeLimits::for_polling()
            };
            let (health, feature_level, lifecycle, splits, group_locations) = futures::join!(
                ClusterHealth::collect(metadata, limits),
                metadata.refresh_level(),
                LifecycleProgress::fetch(metadata),
                splitting::fetch_split_status(metadata),
                locations::fetch_group_locations(metadata),
            );
            let health = health?;
            let feature_level = feature_level?;
            let splits = splits?;
            let group_locations = group_locations?;
            let status = &health.status;
            let remaining_moves = if depth == ScanDepth::Thorough
                && health.unavailable_groups.is_empty()
            {
                RemainingMoves::fetch(metadata, &status.map).await?
            } else {
                // Estimate the stored bytes from the disks' used space instead of scanning the
                // stripes. The used space includes uncollected garbage, which is acceptable for an
                // estimate.
                let stored_bytes = status
                    .disks
                    .values()
                    .flatten()
                    .map(|disk| disk.used_bytes)
                    .sum();
                RemainingMoves::estimate_without_scan(metadata, &status.map, stored_bytes).await?
            };
            Ok(Self {
                health,
                feature_level,
                lifecycle,
                remaining_moves,
                splits,
                group_locations,
            })
        })
    }

    pub fn as_json(&self) -> Value {
        let ClusterHealth {
            status,
            effective_map,
            stripe_redundancy,
            tolerance,
            ..
        } = &self.health;
        let map = &status.map;
        let mut verdict = Verdict::new(&self.health);
        if self.health.backups.restorable.newest().is_none() {
            verdict
                .details
                .push("there is no backup of the metadata yet".to_owned());
        }
        let mut json = json!({
            "health": verdict.as_json(),
            "cluster": status.cluster.to_string(),
            "epoch": map.epoch.0,
            "level": self.feature_level.level,
            "groups": map.groups.len(),
            "groups_at_full_width": effective_map.healthy_group_count(),
            "nodes_that_may_be_lost": tolerance.map(|tolerance| tolerance.node_losses),
            "disks_that_may_be_lost": tolerance.map(|tolerance| tolerance.disk_losses),
            "metadata_replicas_that_may_be_lost": self.health.tolerated_replica_failures(),
            "stripes_below_full_width": stripe_redundancy.degraded_count,
            "stripes_unreadable": stripe_redundancy.unreadable_count,
            "worst_stripe_survives": stripe_redundancy.worst_tolerance.map(|worst| worst.node_losses),
            "stripes_counted_all": stripe_redundancy.has_scanned_all_misplaced,
            "stripe_counts_exact": stripe_redundancy.has_exact_counts,
            "stripe_shape": self.health.shapes.as_json(map),
            "space": space::as_json(status),
            "node_out_after_ms": status.node_out_after_ms,
            "waiting": nodes_awaiting_admission(map),
            "handles": handles::as_json(status),
            "leases": gateways::as_json(status),
            "metadata_backup": self.health.backups.as_json(),
            "metadata_groups": health_per_group(&self.health.metadata_status).map(|group| group.as_json()).collect::<Vec<_>>(),
            "broken_links": links::broken_links_json(&status.links),
            "wrong_clocks": links::wrong_clocks_json(&status.links),
            "notices": links::notices_json(&status.links),
            "metadata_disks": links::metadata_disks_json(&status.links),
            "hosts": self.health.hosts_json(),
            "racks": RackTolerance::of(&self.health).map(|racks| racks.as_json()),
            "slow_disks": crate::slow_disks::as_json(status),
            "disks_out": describe_offline_disks(status),
            "nodes": map.nodes.iter().map(|(id, node)| self.node_json(*id, node)).collect::<Vec<_>>(),
        });
        if let (Value::Object(fields), Value::Object(work)) = (&mut json, self.work_json()) {
            fields.extend(work);
        }
        json
    }

    /// Returns the fields of [`Self::as_json`] that describe background work.
    fn work_json(&self) -> Value {
        let status = &self.health.status;
        json!({
            "repair": repair::as_json(status),
            "garbage": garbage::as_json(status),
            "scrub": scrub::as_json(&scrub::total_progress(status)),
            "rebalancing": self.remaining_moves.as_json(),
            "lifecycle": self.lifecycle.as_json(),
            "imports": self.health.imports.iter().map(ImportStatus::as_json).collect::<Vec<_>>(),
            "events": events::as_json(&self.health.event_backlogs),
            "replication": self.health.replication.as_ref().map(replication::as_json),
            "metadata_split": splitting::as_json(&self.splits),
            "metadata_move": locations::as_json(self.group_locations.as_ref()),
            "jobs": crate::jobs::to_json(&status.jobs),
            "maintenance_seconds_left": status.jobs.maintenance_seconds_left,
        })
    }

    /// Returns one node and its disks as JSON.
    pub fn node_json(&self, node_id: NodeId, node: &Node) -> Value {
        let status = &self.health.status;
        let map = &self.health.status.map;
        let disks = map.disks.iter().filter(|(_, disk)| disk.node == node_id);
        json!({
            "id": node_id.0, "state": node_state_label(map, node_id), "suspected": self.health.is_suspected(node_id), "rack": node.rack,
            "unreachable": status.links.isolated_nodes.contains(&node_id),
            "silent_ms": status.node_silence_ms.get(&node_id), "used_percent": SpaceUsage::for_node(status, node_id).used_percent(),
            "endpoints": node.endpoints, "shards_left": status.repair.get(&node_id).map_or(0, |repair| repair.shards_left),
            "targets": disks.map(|(node_id, disk)| self.disk_json(*node_id, disk)).collect::<Vec<_>>(),
        })
    }

    /// Returns a disk as JSON. The fields that come from the storage node are null until that
    /// node's first heartbeat.
    fn disk_json(&self, disk_id: DiskId, disk: &Disk) -> Value {
        let disk_status = self
            .health
            .status
            .disks
            .get(&disk.node)
            .into_iter()
            .flatten()
            .find(|disk_status| disk_status.disk == disk_id);
        let offline_disk = self
            .health
            .status
            .offline_disks
            .get(&disk.node)
            .into_iter()
            .flatten()
            .find(|offline_disk| offline_disk.disk == disk_id);
        let state_label = match disk.state {
            DiskState::Up => "up",
            DiskState::Held => "waiting",
            DiskState::Draining => "draining",
            DiskState::Out => "out",
            DiskState::Poisoned => "lost",
        };
        json!({
            "id": disk_id.0, "state": state_label, "healthy": disk_status.map(|reported_status| reported_status.healthy), "late": offline_disk.is_some_and(|offline_disk| offline_disk.is_opening),
            "folder": offline_disk.map(|offline_disk| &offline_disk.dir).filter(|dir| !dir.is_empty()), "why": offline_disk.map(|offline_disk| &offline_disk.reason),
            "used_bytes": disk_status.map(|reported_status| reported_status.used_bytes), "capacity_bytes": disk_status.map(|reported_status| reported_status.capacity_bytes),
            "shards": disk_status.map(|reported_status| reported_status.shards),
        })
    }
}
