//! Tests that shards which cannot return to their assigned disks are spread over other nodes.
//! Otherwise a single node failure could destroy several shards of a stripe.
//!
//! A stripe's *node tolerance* is the number of further node failures that it can survive.

use super::*;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::index::SlotMove;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};

impl TestCluster {
    async fn run_cluster_command(&self, command: ClusterCommand) {
        self.metadata
            .cluster_command(command)
            .await
            .unwrap()
            .unwrap();
    }

    /// Waits until `full_node_count` nodes have reported full disks to the metadata service.
    async fn wait_until_disks_reported_full(&self, full_node_count: usize) {
        let started_at = Instant::now();
        loop {
            let response = self
                .metadata
                .cluster_query(ClusterQuery::Status)
                .await
                .unwrap();
            let ClusterResponse::Status(status) = response else {
                panic!("{response:?}")
            };
            let disk_statuses = || status.disks.values().flatten();
            if disk_statuses().filter(|disk| disk.used_bytes > 0).count() == full_node_count
                && disk_statuses().count() == 16
            {
                return;
            }
            assert!(started_at.elapsed() < REPAIR_TIMEOUT, "{:?}", status.disks);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[test]
fn shards_spread_to_unused_nodes_when_their_assigned_disks_are_full() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        // Write while two nodes are down. Their shards go to disks that already hold a shard of the
        // same stripe.
        cluster.set_heartbeats([3, 9], false).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        cluster.set_heartbeats([3, 9], true).await;
        cluster.full_nodes.lock().unwrap().extend([3, 9]);
        let map = cluster.metadata.refresh_map().await.unwrap();
        let node_tolerances = |map: &ClusterMap, rows: &[StripeRow]| {
            rows.iter()
                .map(|row| map.redundancy(row).node_tolerance)
                .collect::<BTreeSet<_>>()
        };
        assert!(
            node_tolerances(&map, &cluster.stripe_rows().await)
                .iter()
                .all(|tolerance| *tolerance < Some(4))
        );

        // Add two nodes, with automatic rebalancing paused.
        cluster
            .run_cluster_command(ClusterCommand::SetRebalanceRate {
                rate: RebalanceRate {
                    max_moving_slots: Some(0),
                    max_bytes_per_second: None,
                },
            })
            .await;
        for node_number in 15..=16 {
            cluster.start_node(node_number, node_number).await;
        }
        cluster
            .run_cluster_command(ClusterCommand::AdmitNodes {
                nodes: vec![NodeId(15), NodeId(16)],
            })
            .await;
        cluster.wait_until_disks_reported_full(2).await;
        let repair_tasks = [15, 16].map(|node_number| {
            cluster.nodes[&node_number]
                .node
                .start_repair(cluster.metadata.clone())
        });
        let started_at = Instant::now();
        let rows = loop {
            let map = cluster.metadata.refresh_map().await.unwrap();
            let rows = cluster.stripe_rows().await;
            if node_tolerances(&map, &rows) == BTreeSet::from([Some(4)]) {
                break rows;
            }
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT,
                "{:?}",
                node_tolerances(&map, &rows)
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        for row in &rows {
            for shard_override in &row.overrides {
                let shard_index = shard_override.index;
                let key = ShardKey {
                    stripe: row.id,
                    index: shard_index,
                    digest: row.digests[shard_index.get()],
                };
                let node = &cluster.nodes[&shard_override.disk.0].node;
                assert_eq!(
                    node.disk(shard_override.disk)
                        .unwrap()
                        .verify_async(key)
                        .await,
                    Ok(()),
                    "{shard_override:?}"
                );
            }
        }
        drop(repair_tasks);
        cluster.shut_down().await;
    });
}

/// While node A is down, its shard is stored on node B, which then holds two shards of the stripe.
/// Next, a third shard's slot (its position in the placement group) is moved to B. That move must
/// not complete until A's shard has returned to A.
#[test]
fn slot_move_completes_only_after_misplaced_shards_leave_the_new_node() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        cluster.set_heartbeats([3, 3], false).await;
        cluster.put_object(0, 4032).await;
        cluster.set_heartbeats([3, 3], true).await;
        let row = cluster.stripe_rows().await.remove(0);
        let map = cluster.metadata.refresh_map().await.unwrap();
        let shard_override = row.overrides[0];
        let excluded_disks = [
            Some(shard_override.disk),
            map.home_disk_of(&row, shard_override.index),
        ];
        let moved_shard_index = ShardIndex::all()
            .find(|index| !excluded_disks.contains(&map.home_disk_of(&row, *index)))
            .unwrap();
        let source_disk = map.home_disk_of(&row, moved_shard_index).unwrap();
        let slot_move = SlotMove {
            placement_group: row.group,
            shard_index: moved_shard_index,
            source_disk,
            destination_disk: shard_override.disk,
        };
        let move_command = ClusterCommand::MoveSlots {
            epoch: map.epoch,
            moves: vec![slot_move],
        };
        cluster
            .metadata
            .cluster_command(move_command)
            .await
            .unwrap()
            .unwrap();

        let destination_node_number = map.node_of(shard_override.disk).unwrap().0;
        let started_at = Instant::now();
        let destination_repair_task = cluster.nodes[&destination_node_number]
            .node
            .start_repair(cluster.metadata.clone());
        let disk_store = cluster.nodes[&destination_node_number]
            .node
            .disk(shard_override.disk)
            .unwrap();
        let key = ShardKey {
            stripe: row.id,
            index: moved_shard_index,
            digest: row.digests[moved_shard_index.get()],
        };
        while disk_store.verify_async(key).await != Ok(()) {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        assert_eq!(
            map.placement_group(row.group)
                .unwrap()
                .slot(moved_shard_index)
                .sources,
            [source_disk],
            "the slot must keep its source disk, or three shards would be on one node"
        );
        assert_eq!(map.redundancy(&row).node_tolerance, Some(3));

        let other_nodes = cluster
            .nodes
            .iter()
            .filter(|(other_node_number, _)| **other_node_number != destination_node_number);
        let other_repair_tasks: Vec<_> = other_nodes
            .map(|(_, running_node)| running_node.node.start_repair(cluster.metadata.clone()))
            .collect();
        cluster.wait_until_repaired().await;
        drop((destination_repair_task, other_repair_tasks, disk_store));
        cluster.shut_down().await;
    });
}
