//! Shards that cannot return home are spread out, so that one node failure does not take several
//! shards of a stripe.

use super::*;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::index::SlotMove;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};

impl Cluster {
    async fn commit_cluster_command(&self, command: ClusterCommand) {
        self.metadata.cluster(command).await.unwrap().unwrap();
    }

    /// Waits until this many nodes have reported full disks to the metadata service.
    async fn wait_for_full_reports(&self, nodes: usize) {
        let started = Instant::now();
        loop {
            let response = self
                .metadata
                .cluster_query(ClusterQuery::Status)
                .await
                .unwrap();
            let ClusterResponse::Status(status) = response else {
                panic!("{response:?}")
            };
            let targets = || status.targets.values().flatten();
            if targets().filter(|target| target.used_bytes > 0).count() == nodes
                && targets().count() == 16
            {
                return;
            }
            assert!(started.elapsed() < REPAIR_TIMEOUT, "{:?}", status.targets);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[test]
fn shards_with_full_homes_spread_to_unused_nodes() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        // The shards of the down nodes go to disks that already hold a shard of the stripe.
        cluster.set_heartbeats([3, 9], false).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        cluster.set_heartbeats([3, 9], true).await;
        cluster.full_nodes.lock().unwrap().extend([3, 9]);
        let map = cluster.metadata.refresh_map().await.unwrap();
        let tolerances = |map: &ClusterMap, rows: &[StripeRow]| {
            rows.iter()
                .map(|row| map.redundancy(row).survives)
                .collect::<BTreeSet<_>>()
        };
        assert!(
            tolerances(&map, &cluster.rows().await)
                .iter()
                .all(|nodes| *nodes < Some(4))
        );

        // Add two nodes, with automatic rebalancing paused.
        cluster
            .commit_cluster_command(ClusterCommand::SetRebalanceRate {
                rate: RebalanceRate {
                    slots: Some(0),
                    bytes_per_second: None,
                },
            })
            .await;
        for number in 15..=16 {
            cluster.start_node(number, number).await;
        }
        cluster
            .commit_cluster_command(ClusterCommand::AdmitNodes {
                nodes: vec![NodeId(15), NodeId(16)],
            })
            .await;
        cluster.wait_for_full_reports(2).await;
        let repairs =
            [15, 16].map(|node| cluster.nodes[&node].node.repair(cluster.metadata.clone()));
        let started = Instant::now();
        let rows = loop {
            let (map, rows) = (
                cluster.metadata.refresh_map().await.unwrap(),
                cluster.rows().await,
            );
            if tolerances(&map, &rows) == BTreeSet::from([Some(4)]) {
                break rows;
            }
            assert!(
                started.elapsed() < REPAIR_TIMEOUT,
                "{:?}",
                tolerances(&map, &rows)
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        for row in &rows {
            for entry in &row.overrides {
                let index = entry.index;
                let shard = ShardKey {
                    stripe: row.id,
                    index,
                    digest: row.digests[index.get()],
                };
                let node = &cluster.nodes[&entry.target.0].node;
                assert_eq!(
                    node.target(entry.target).unwrap().verify_async(shard).await,
                    Ok(()),
                    "{entry:?}"
                );
            }
        }
        drop(repairs);
        cluster.shut_down().await;
    });
}

/// A down node's shard is stored on a node that already holds another shard. A slot then moves to
/// that node too, before the first shard has returned home.
#[test]
fn slot_keeps_sources_until_misplaced_shards_leave_its_new_node() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        cluster.set_heartbeats([3, 3], false).await;
        cluster.put(0, 4032).await;
        cluster.set_heartbeats([3, 3], true).await;
        let (row, map) = (
            cluster.rows().await.remove(0),
            cluster.metadata.refresh_map().await.unwrap(),
        );
        let entry = row.overrides[0];
        let others = [Some(entry.target), map.home(&row, entry.index)];
        let index = ShardIndex::all()
            .find(|index| !others.contains(&map.home(&row, *index)))
            .unwrap();
        let from = map.home(&row, index).unwrap();
        let slot_move = SlotMove {
            group: row.group,
            index,
            from,
            to: entry.target,
        };
        let moves = ClusterCommand::MoveSlots {
            epoch: map.epoch,
            moves: vec![slot_move],
        };
        cluster.metadata.cluster(moves).await.unwrap().unwrap();

        let (number, started) = (map.node_of(entry.target).unwrap().0, Instant::now());
        let first = cluster.nodes[&number].node.repair(cluster.metadata.clone());
        let target = cluster.nodes[&number].node.target(entry.target).unwrap();
        let key = ShardKey {
            stripe: row.id,
            index,
            digest: row.digests[index.get()],
        };
        while target.verify_async(key).await != Ok(()) {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        assert_eq!(
            map.row(row.group).unwrap().slot(index).sources,
            [from],
            "three shards would be on one node"
        );
        assert_eq!(map.redundancy(&row).survives, Some(3));

        let others = cluster.nodes.iter().filter(|(other, _)| **other != number);
        let others: Vec<_> = others
            .map(|(_, running)| running.node.repair(cluster.metadata.clone()))
            .collect();
        cluster.wait_until_repaired().await;
        drop((first, others, target));
        cluster.shut_down().await;
    });
}
