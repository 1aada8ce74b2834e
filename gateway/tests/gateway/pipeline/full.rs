//! Tests writes to a cluster with full disks. A shard whose disk is full goes to a substitute disk,
//! so a stripe may span fewer nodes than usual. A PUT is rejected if its stripes would then not
//! survive the loss of a node.

use crate::support::harness::{Cluster, assert_reads_back, pseudo_random_bytes, put};
use tenfour_gateway::Gateway;
use tenfour_node::disk::Faults;
use tenfour_ops::transfer::WriteError;

const MIB: usize = 1 << 20;

/// Makes the given disks reject writes once their preallocated space is used up.
fn fill_disks(cluster: &Cluster, disk_ids: std::ops::RangeInclusive<u32>) {
    let disk_full_faults = Faults {
        capacity_bytes: Some(0),
        ..Faults::default()
    };
    disk_ids.for_each(|disk_id| cluster.disks[&disk_id].set_faults(disk_full_faults));
}

/// Stores objects until a PUT is rejected, or until some stripe has at least
/// `min_substituted_shards` shards on substitute disks. Returns the rejected PUT's error, if any.
///
/// To continue until a PUT is rejected, pass 15, which is more shards than a stripe has.
async fn store_until_substitutes_used(
    cluster: &Cluster,
    gateway: &Gateway,
    stored_keys: &mut Vec<String>,
    min_substituted_shards: usize,
) -> Option<WriteError> {
    for _ in 0..80 {
        let key = format!("object-{}", stored_keys.len());
        match put(
            gateway,
            &key,
            pseudo_random_bytes(stored_keys.len() as u64, 10 * MIB),
        )
        .await
        {
            Ok(_) => stored_keys.push(key),
            Err(error) => return Some(error),
        }
        if cluster
            .stripe_rows()
            .await
            .iter()
            .any(|row| row.overrides.len() >= min_substituted_shards)
        {
            return None;
        }
    }
    panic!("the disks never filled up");
}

/// Returns how many node losses the least redundant stripe survives.
async fn min_node_loss_tolerance(cluster: &Cluster) -> Option<usize> {
    let cluster_map = cluster.push_latest_map_to_nodes().await;
    cluster
        .stripe_rows()
        .await
        .iter()
        .map(|row| cluster_map.redundancy(row).node_tolerance)
        .min()
        .flatten()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_succeed_while_two_nodes_have_free_space() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let mut stored_keys = Vec::new();
    // Disks 0 to 6 are full, so seven nodes have free space.
    fill_disks(&cluster, 0..=6);
    assert!(
        store_until_substitutes_used(&cluster, &gateway, &mut stored_keys, 7)
            .await
            .is_none()
    );
    assert_eq!(min_node_loss_tolerance(&cluster).await, Some(2));

    fill_disks(&cluster, 7..=11);
    for _ in 0..4 {
        let key = format!("object-{}", stored_keys.len());
        let body = pseudo_random_bytes(stored_keys.len() as u64, 10 * MIB);
        put(&gateway, &key, body).await.unwrap();
        stored_keys.push(key);
    }
    fill_disks(&cluster, 12..=12);
    let error = store_until_substitutes_used(&cluster, &gateway, &mut stored_keys, 15)
        .await
        .expect("a PUT should be rejected when only one node has free space");
    let error_message = error.to_string();
    assert!(matches!(error, WriteError::DisksFull(_)), "{error_message}");
    assert!(
        error_message.contains("would not survive the loss of a node")
            && error_message.contains("t7 of n7"),
        "{error_message}"
    );
    assert!(!error_message.contains("t13 of n13"), "{error_message}");
    // Small objects and multi-stripe objects are rejected too.
    for size in [200_000, 25 * MIB] {
        let result = put(&gateway, "another", pseudo_random_bytes(1, size)).await;
        assert!(
            matches!(result, Err(WriteError::DisksFull(_))),
            "{result:?}"
        );
    }
    assert_eq!(min_node_loss_tolerance(&cluster).await, Some(1));
    for (seed, key) in (0..).zip(&stored_keys) {
        assert_reads_back(&gateway, key, &pseudo_random_bytes(seed, 10 * MIB)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn down_nodes_and_full_disks_add_up() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    for node_id in 5..14 {
        cluster.stop_node(node_id).await;
    }
    put(&gateway, "on five nodes", pseudo_random_bytes(1, MIB))
        .await
        .unwrap();
    assert_eq!(min_node_loss_tolerance(&cluster).await, Some(1));
    // With disk 0 full, stripes span four nodes instead of five. They still survive one node loss,
    // so PUTs succeed.
    fill_disks(&cluster, 0..=0);
    let mut stored_keys = Vec::new();
    assert!(
        store_until_substitutes_used(&cluster, &gateway, &mut stored_keys, 10)
            .await
            .is_none()
    );
    assert_eq!(min_node_loss_tolerance(&cluster).await, Some(1));
    fill_disks(&cluster, 1..=3);
    let error = store_until_substitutes_used(&cluster, &gateway, &mut stored_keys, 15)
        .await
        .expect("a PUT should be rejected when only one node has free space");
    assert!(error.to_string().contains("the loss of a node"), "{error}");
}
