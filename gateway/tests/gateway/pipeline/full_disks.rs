//! Tests full disks in clusters with few nodes. A shard whose disk is full goes to a substitute
//! disk. This must never concentrate a stripe on so few disks that the loss of one disk destroys
//! it.

use crate::support::harness::{Cluster, assert_reads_back, pseudo_random_bytes, put};
use tenfour_gateway::Gateway;
use tenfour_node::disk::Faults;
use tenfour_ops::transfer::WriteError;
use tenfour_placement::Tolerance;

const OBJECT_BYTES: usize = 10 << 20;

/// Makes a disk full, and then stores objects until a PUT is rejected. Returns that PUT's error.
///
/// For the first full disk, no stripe uses substitute disks yet, and no rejection is expected. The
/// function then returns `None` as soon as two stripes use substitutes.
async fn fill_disk_and_store_objects(
    cluster: &Cluster,
    gateway: &Gateway,
    disk_id: u32,
    stored_object_count: &mut u64,
) -> Option<WriteError> {
    let count_stripes_with_substitutes = async || {
        cluster
            .stripe_rows()
            .await
            .iter()
            .filter(|row| !row.overrides.is_empty())
            .count()
    };
    let expects_rejection = count_stripes_with_substitutes().await > 0;
    cluster.disks[&disk_id].set_faults(Faults {
        capacity_bytes: Some(0),
        ..Faults::default()
    });
    for _ in 0..40 {
        match put(
            gateway,
            &format!("object-{stored_object_count}"),
            pseudo_random_bytes(*stored_object_count, OBJECT_BYTES),
        )
        .await
        {
            Ok(_) => *stored_object_count += 1,
            Err(error) => return Some(error),
        }
        if !expects_rejection && count_stripes_with_substitutes().await >= 2 {
            return None;
        }
    }
    panic!(
        "40 PUTs succeeded with disk {disk_id} full; expected a rejected PUT or shards on substitute disks"
    );
}

/// Fills the two disks in `full_disk_ids`, one after the other. With one full disk, new stripes
/// must still survive the node and disk losses in `expected_tolerance`. With both full, that is
/// impossible, so PUTs must be rejected.
async fn assert_tolerance_kept_or_put_rejected(
    cluster: Cluster,
    full_disk_ids: [u32; 2],
    expected_tolerance: Tolerance,
) {
    let gateway = cluster.start_gateway_without_hedging().await;
    let mut stored_object_count = 0;
    let one_full_disk_error = fill_disk_and_store_objects(
        &cluster,
        &gateway,
        full_disk_ids[0],
        &mut stored_object_count,
    )
    .await;
    assert!(one_full_disk_error.is_none(), "{one_full_disk_error:?}");
    let two_full_disks_error = fill_disk_and_store_objects(
        &cluster,
        &gateway,
        full_disk_ids[1],
        &mut stored_object_count,
    )
    .await;
    assert!(
        matches!(two_full_disks_error, Some(WriteError::DisksFull(_))),
        "{two_full_disks_error:?}"
    );
    let cluster_map = cluster.push_latest_map_to_nodes().await;
    for row in cluster.stripe_rows().await {
        assert_eq!(
            cluster_map.stripe_tolerance(&row),
            Some(expected_tolerance),
            "{:?}",
            row.overrides
        );
    }
    let last_seed = stored_object_count - 1;
    assert_reads_back(
        &gateway,
        &format!("object-{last_seed}"),
        &pseudo_random_bytes(last_seed, OBJECT_BYTES),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stripes_on_one_host_survive_one_disk_loss_despite_full_disks() {
    let cluster = Cluster::start_with_disks_each(1, 5).await;
    assert_tolerance_kept_or_put_rejected(
        cluster,
        [0, 100],
        Tolerance {
            node_losses: 0,
            disk_losses: 1,
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_on_four_hosts_are_rejected_only_when_three_are_full() {
    let cluster = Cluster::start_with_disks_each(4, 2).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    let body = pseudo_random_bytes(1, OBJECT_BYTES);
    for disk_id in [0, 1, 100, 101, 2] {
        super::spread::fill_disk(&cluster, disk_id);
        put(&gateway, &disk_id.to_string(), body.clone())
            .await
            .unwrap();
    }
    let cluster_map = cluster.push_latest_map_to_nodes().await;
    for row in cluster.stripe_rows().await {
        assert!(
            cluster_map.stripe_tolerance(&row).unwrap().node_losses >= 1,
            "{row:?}"
        );
    }
    let error = fill_disk_and_store_objects(&cluster, &gateway, 102, &mut 0).await;
    assert!(matches!(error, Some(WriteError::DisksFull(_))), "{error:?}");
    assert_reads_back(&gateway, "2", &body).await;
}
