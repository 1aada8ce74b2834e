//! Tests shortened stripes, which have fewer than 10 data shards. A small object that is alone in
//! its stripe gets one. In a cluster with few nodes, all objects do.
//!
//! Also tests restriping, which rewrites an object with fewer data shards per stripe.

use crate::support::harness::{
    AllowAll, Cluster, assert_reads_back, pseudo_random_bytes, put, round_trip,
};
use futures::future::join_all;
use std::time::Duration;
use tenfour_gateway::GatewayConfig;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_node::Node;
use tenfour_ops::transfer::{BodyStream as _, ReadRange};
use tenfour_placement::next_moves;
use tenfour_types::{ObjectKey, PlacementGroupId, Shape, ShardIndex, StripeRow};
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;

/// Sets the number of node losses that the cluster must survive.
///
/// A placement group has one slot per shard, and each slot names the disk for that shard. Changing
/// the setting moves some slots to other disks. The test nodes run no repair, so this function
/// marks the moves as complete without copying any data.
async fn set_tolerated_node_losses(cluster: &Cluster, node_losses: u8) {
    cluster
        .run_cluster_command(ClusterCommand::SetToleratedNodeLosses { node_losses })
        .await;
    let finish_slot_moves = async {
        loop {
            let cluster_map = cluster.push_latest_map_to_nodes().await;
            if cluster_map.moving_slot_count() + next_moves(&cluster_map, 0).unstarted_count == 0 {
                return;
            }
            for &disk in cluster_map.disks.keys() {
                let placement_group_ids =
                    (0..cluster_map.groups.len() as u32).map(PlacementGroupId);
                let all_slots = placement_group_ids.flat_map(|placement_group_id| {
                    ShardIndex::all().map(move |shard_index| (placement_group_id, shard_index))
                });
                let epoch = cluster_map.epoch;
                let slots = all_slots.collect();
                cluster
                    .run_cluster_command(ClusterCommand::SlotsRepaired { disk, epoch, slots })
                    .await;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(60), finish_slot_moves)
        .await
        .expect("the placement group slot moves did not finish within 60 s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_object_alone_in_its_stripe_has_five_shards_and_survives_losing_four() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let body = pseudo_random_bytes(1, 3904);
    put(&gateway, "lone", body.clone()).await.unwrap();
    let disk_statuses = cluster.nodes.values().flat_map(Node::disk_statuses);
    let used_bytes: u64 = disk_statuses
        .map(|disk_status| disk_status.used_bytes)
        .sum();
    assert_eq!((cluster.shard_count(), used_bytes), (5, 20 << 10));
    let stripe_row = cluster.stripe_rows().await.remove(0);
    let cluster_map = gateway.metadata().map();
    for shard_index in stripe_row.shards().take(4) {
        cluster
            .stop_node(
                cluster_map
                    .home_disk_of(&stripe_row, shard_index)
                    .unwrap()
                    .0,
            )
            .await;
        assert_reads_back(&gateway, "lone", &body).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_clusters_serve_reads_and_writes_after_tolerated_node_losses() {
    for (node_count, node_losses, data_shard_count) in [(2, 1, 4), (3, 1, 8), (3, 2, 2)] {
        let mut cluster = Cluster::start(node_count, 1).await;
        set_tolerated_node_losses(&cluster, node_losses).await;
        let gateway = cluster.start_gateway_without_hedging().await;
        // Together, the small objects are too large for one stripe of 2 data and 4 parity shards.
        let object_sizes = [1, 4096, 9 * MIB].into_iter().chain([256 << 10; 40]);
        let objects: Vec<_> = (0..)
            .zip(object_sizes)
            .map(|(seed, size)| (format!("object-{seed}"), pseudo_random_bytes(seed, size)))
            .collect();
        let put_futures = objects
            .iter()
            .map(|(key, body)| put(&gateway, key, body.clone()));
        assert!(join_all(put_futures).await.iter().all(Result::is_ok));
        let stripe_rows = cluster.stripe_rows().await;
        assert_eq!(
            stripe_rows.iter().map(StripeRow::shape).max(),
            Shape::new(data_shard_count)
        );
        assert!(stripe_rows.iter().all(|row| row.overrides.is_empty()));
        for node_id in 0..node_losses {
            cluster.stop_node(node_id.into()).await;
        }
        for (key, body) in &objects {
            assert_reads_back(&gateway, key, body).await;
        }
        // On one of three nodes, a new object would break the spread rule.
        if node_losses == 2 {
            assert!(put(&gateway, "new", vec![7]).await.is_err());
            continue;
        }
        for size in [1, 2 * MIB] {
            round_trip(&gateway, "new", 7, size).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_reader_and_handle_keep_working_after_object_is_restriped() {
    let mut cluster = Cluster::start(4, 1).await;
    // Tolerating two node losses requires stripes of 4 data and 4 parity shards. Set that tolerance
    // once while the cluster is empty, so that no slots have to move when the test restores it
    // below. Then lower the tolerance, so that the object is stored with 10 data shards per stripe.
    set_tolerated_node_losses(&cluster, 2).await;
    set_tolerated_node_losses(&cluster, 1).await;
    let read_renewal_interval = Duration::from_millis(50);
    let gateway = cluster
        .start_gateway_with(GatewayConfig {
            read_renewal_interval,
            ..cluster.gateway_config()
        })
        .await;
    let key = ObjectKey::new("large").unwrap();
    let body = pseudo_random_bytes(1, 21 * MIB);
    put(&gateway, key.as_str(), body.clone()).await.unwrap();
    let mut reader = gateway
        .get(&AllowAll, &key, ReadRange::All)
        .await
        .unwrap()
        .body;
    let mut received_data = reader.next().await.unwrap().unwrap().to_vec();
    let opened_body = gateway
        .get(&AllowAll, &key, ReadRange::All)
        .await
        .unwrap()
        .body;
    let pinned_object = Box::new(opened_body).into_pinned(true).unwrap();

    set_tolerated_node_losses(&cluster, 2).await;
    gateway.metadata().refresh_map().await.unwrap();
    for expected_restriped_count in [1, 0] {
        let mut restriped_count = 0;
        for group_id in gateway.metadata().index_groups() {
            let restripe_progress = gateway.restripe_group(group_id).await.unwrap();
            assert!(
                restripe_progress.is_complete && restripe_progress.failed_versions == 0,
                "{restripe_progress:?}"
            );
            restriped_count += restripe_progress.restriped_versions;
        }
        assert_eq!(restriped_count, expected_restriped_count);
    }
    // The old stripes are freed although the read is still in progress. With only two nodes left,
    // the read can finish only by using the new stripes.
    let release_future = async {
        while cluster
            .stripe_rows()
            .await
            .iter()
            .any(|row| row.shape() == Shape::FULL)
        {
            sleep(read_renewal_interval).await;
        }
    };
    timeout(Duration::from_secs(60), release_future)
        .await
        .expect("the 10+4 stripes were not freed within 60 s of restriping");
    cluster.stop_node(0).await;
    cluster.stop_node(1).await;
    while let Some(bytes) = reader.next().await {
        received_data.extend_from_slice(&bytes.unwrap());
    }
    assert!(received_data == body);

    let mut reader = pinned_object.read((5, body.len() as u64)).0;
    let mut received_data = Vec::new();
    while let Some(bytes) = reader.next().await {
        received_data.extend_from_slice(&bytes.unwrap());
    }
    assert!(received_data == body[5..]);
}
