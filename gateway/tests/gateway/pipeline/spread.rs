//! Tests the spread rule: in a cluster of three nodes or more, every acknowledged object survives the
//! loss of any one more node, whether other nodes are dead, stalled or full. The same holds for hosts.

use crate::support::harness::{Cluster, assert_reads_back, pseudo_random_bytes, put};
use futures::future::join_all;
use std::time::Duration;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::cluster::{ClusterCommand, HostIdentity, RebalanceRate};
use tenfour_node::disk::Faults;
use tenfour_ops::transfer::WriteError;
use tenfour_types::{NodeId, Shape, StripeRow};
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

type Objects = Vec<(String, Vec<u8>)>;

/// Stores objects of several stripes, of one stripe, and of a size that shares stripes, all at once.
async fn store_objects(gateway: &Gateway) -> Objects {
    let sizes = [17 * MIB + 1, 3 * MIB, 1]
        .into_iter()
        .chain([200 << 10; 30]);
    let objects: Objects = (0..)
        .zip(sizes)
        .map(|(seed, size)| (format!("object-{seed}"), pseudo_random_bytes(seed, size)))
        .collect();
    let puts = objects
        .iter()
        .map(|(key, body)| put(gateway, key, body.clone()));
    for result in timeout(TIMEOUT, join_all(puts)).await.unwrap() {
        result.unwrap();
    }
    objects
}

async fn assert_readable(gateway: &Gateway, objects: &Objects) {
    for (key, body) in objects {
        assert_reads_back(gateway, key, body).await;
    }
}

async fn assert_survives_one_more_loss(
    cluster: &mut Cluster,
    gateway: &Gateway,
    objects: &Objects,
) {
    let map = cluster.push_latest_map_to_nodes().await;
    for row in cluster.stripe_rows().await {
        let tolerance = map.stripe_tolerance(&row).unwrap();
        assert!(tolerance.node_losses >= 1, "{row:?}");
    }
    let last_node = *cluster.nodes.keys().last().unwrap();
    cluster.stop_node(last_node).await;
    assert_readable(gateway, objects).await;
}

pub fn fill_disk(cluster: &Cluster, disk_id: u32) {
    cluster.disks[&disk_id].set_faults(Faults {
        capacity_bytes: Some(0),
        ..Faults::default()
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_stored_while_nodes_are_dead_survive_one_more_loss() {
    for (node_count, dead_count, data_shard_count) in [(3, 1, 4), (5, 2, 8), (14, 4, 10)] {
        let mut cluster = Cluster::start(node_count, 1).await;
        let gateway = cluster.start_gateway().await;
        for node_id in 0..dead_count {
            cluster.stop_node(node_id).await;
        }
        let objects = store_objects(&gateway).await;
        let widest_shape = cluster
            .stripe_rows()
            .await
            .iter()
            .map(StripeRow::shape)
            .max();
        assert_eq!(widest_shape, Shape::new(data_shard_count));
        assert_survives_one_more_loss(&mut cluster, &gateway, &objects).await;
    }
}

/// The placement groups were planned without hosts, as in an upgraded cluster, and are not rebalanced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_stored_while_a_host_is_dead_survive_the_loss_of_another() {
    let mut cluster = Cluster::start(6, 1).await;
    let rate = RebalanceRate {
        max_moving_slots: Some(0),
        max_bytes_per_second: None,
    };
    cluster
        .run_cluster_command(ClusterCommand::SetRebalanceRate { rate })
        .await;
    for node_id in 0..6 {
        let host = HostIdentity {
            name: format!("host-{}", node_id / 2),
            is_configured: true,
            boot_id: None,
        };
        let node = NodeId(node_id);
        cluster
            .run_cluster_command(ClusterCommand::SetNodeHost { node, host })
            .await;
    }
    let heartbeat_task = cluster.spawn_heartbeat_task();
    let spread_over_hosts = async {
        while !cluster
            .push_latest_map_to_nodes()
            .await
            .hosts
            .are_failure_domains
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, spread_over_hosts).await.unwrap();
    heartbeat_task.abort();
    let gateway = cluster.start_gateway().await;
    cluster.stop_node(0).await;
    cluster.stop_node(1).await;
    let body = pseudo_random_bytes(1, 9 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    cluster.stop_node(2).await;
    cluster.stop_node(3).await;
    assert_reads_back(&gateway, "object", &body).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_stored_while_a_node_is_stalled_survive_one_more_loss() {
    let mut cluster = Cluster::start(3, 1).await;
    let gateway = cluster.start_gateway().await;
    cluster.set_flush_delay(0, 2 * TIMEOUT);
    let objects = store_objects(&gateway).await;
    cluster.set_flush_delay(0, Duration::ZERO);
    cluster.stop_node(0).await;
    assert_survives_one_more_loss(&mut cluster, &gateway, &objects).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_stops_writes_no_more_than_a_dead_one() {
    let mut cluster = Cluster::start(3, 1).await;
    let gateway = cluster.start_gateway().await;
    fill_disk(&cluster, 0);
    let objects = store_objects(&gateway).await;
    assert_survives_one_more_loss(&mut cluster, &gateway, &objects).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_usable_node_of_three_stores_nothing() {
    let mut cluster = Cluster::start(3, 1).await;
    let gateway = cluster.start_gateway().await;
    cluster.stop_node(0).await;
    cluster.stop_node(1).await;
    for size in [1, 3 * MIB] {
        let result = put(&gateway, "key", pseudo_random_bytes(1, size)).await;
        assert!(
            matches!(result, Err(WriteError::DisksUnavailable(_))),
            "{result:?}"
        );
    }
    assert_eq!(cluster.stripe_rows().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn narrow_stripes_are_widened_when_the_node_is_back() {
    let mut cluster = Cluster::start(3, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    cluster.stop_node(0).await;
    let body = pseudo_random_bytes(1, 16 * MIB);
    put(&gateway, "key", body.clone()).await.unwrap();
    cluster.start_node(0).await;
    let widen = async {
        loop {
            let rows = cluster.stripe_rows().await;
            let shapes: Vec<_> = rows.iter().map(|row| Some(row.shape())).collect();
            if shapes == [Shape::new(8); 2] {
                return;
            }
            for group_id in gateway.metadata().index_groups() {
                let pass_result = gateway.restripe_group(group_id).await.unwrap();
                assert_eq!(pass_result.failed_versions, 0);
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(TIMEOUT, widen)
        .await
        .expect("the object still has narrow stripes");
    assert_reads_back(&gateway, "key", &body).await;
}
