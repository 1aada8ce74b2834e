//! Tests the PUT and GET pipelines with nodes that are dead, slow or full, or that return corrupt
//! data.
//!
//! A stripe has up to 10 data shards and 4 parity shards. Its placement group assigns each shard a
//! home disk. If the home disk fails, the gateway writes the shard to a substitute disk. It also
//! does so if the home disk is slow, which is called hedging. The stripe's metadata row lists the
//! shards on substitute disks in `overrides`.

use crate::support::harness::{
    AllowAll, Cluster, TestBody, assert_reads_back, object_destination, pseudo_random_bytes, put,
    read, round_trip,
};
use futures::FutureExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_erasure::{BlockSums, Codec, CodecError, best_codec, block_sums};
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::index::{SEGMENTS_MAX, StripeState};
use tenfour_metadata_client::api::{
    ClusterCommand, IndexCommand, IndexQuery, IndexResponse, Precondition,
};
use tenfour_node::disk::Faults;
use tenfour_ops::transfer::{AuthorizedBucket, BodyStream as _, ReadError, ReadRange, WriteError};
use tenfour_placement::NodeState;
use tenfour_types::level::VERIFY_AT_READER_LEVEL;
use tenfour_types::limits::STAGING_SLOTS_PER_PEER;
use tenfour_types::{
    BucketName, CommandId, DiskId, ETag, Extent, Headers, Manifest, NodeId, ObjectKey, ShardIndex,
    StripeId, StripeRow,
};

const MIB: usize = 1 << 20;
/// An object of this size is too large to be packed into a shared stripe, so it gets its own stripe
/// with all 14 shards.
const FULL_WIDTH_OBJECT_BYTES: usize = 300_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_full_redundancy_writes_succeed_with_four_dead_nodes() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let keys_and_bodies: Vec<(String, Vec<u8>)> = [1, 4096, 100_000, MIB, 21 * MIB]
        .into_iter()
        .enumerate()
        .map(|(seed, size)| {
            (
                format!("object-{size}"),
                pseudo_random_bytes(seed as u64, size),
            )
        })
        .collect();
    for (key, body) in &keys_and_bodies {
        put(&gateway, key, body.clone()).await.unwrap();
    }
    let old_stripe_rows = cluster.stripe_rows().await;
    for node_id in [0, 3, 7, 13] {
        cluster.stop_node(node_id).await;
    }
    let started_at = Instant::now();
    for (key, body) in &keys_and_bodies {
        assert_reads_back(&gateway, key, body).await;
        let middle_offset = body.len() as u64 / 2;
        let size = body.len() as u64;
        let range_data = read(
            &gateway,
            key,
            ReadRange::From(middle_offset, Some(size.min(middle_offset + 70_000))),
        )
        .await
        .unwrap();
        assert!(
            range_data == body[middle_offset as usize..(size.min(middle_offset + 70_000)) as usize],
            "{key}"
        );
    }
    for (seed, size) in [0, 1, 4096, 12 * MIB].into_iter().enumerate() {
        round_trip(&gateway, &format!("new-{size}"), 100 + seed as u64, size).await;
    }
    assert!(
        started_at.elapsed() < Duration::from_secs(8),
        "reads and writes with four dead nodes took too long: {:?}",
        started_at.elapsed()
    );
    assert!(
        gateway
            .counters()
            .reconstructing_reads
            .load(Ordering::Relaxed)
            > 0
    );
    let stripe_rows = cluster.stripe_rows().await;
    let intact_shard_counts = gateway.count_intact_shards(&stripe_rows).await;
    let new_stripe_rows: Vec<_> = stripe_rows
        .iter()
        .zip(&intact_shard_counts)
        .filter(|(row, _)| !old_stripe_rows.iter().any(|old_row| old_row.id == row.id))
        .collect();
    assert_eq!(new_stripe_rows.len(), 1 + 1 + 2);
    for (row, intact_count) in new_stripe_rows {
        assert_eq!(*intact_count, row.shards().count(), "{row:?}");
        assert!(*intact_count < 14 || row.overrides.len() == 4, "{row:?}");
    }
    // With a fifth node down, the object is unreadable, and the read fails cleanly.
    cluster.stop_node(5).await;
    let result = read(&gateway, "object-1048576", ReadRange::All).await;
    assert!(
        matches!(result, Err(ReadError::ShardsUnavailable(_))),
        "{:?}",
        result.map(|bytes| bytes.len())
    );
    // Restart the nodes.
    for node_id in [0, 3, 5, 7, 13] {
        cluster.start_node(node_id).await;
    }
    let reconnect_future = async {
        while gateway.responsive_node_count() < 14 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(3), reconnect_future)
        .await
        .expect("the gateway did not reconnect to the restarted nodes");
    assert_eq!(
        gateway.count_intact_shards(&stripe_rows).await,
        stripe_rows
            .iter()
            .map(|row| row.shards().count())
            .collect::<Vec<_>>()
    );
    let reconstructions_before = gateway
        .counters()
        .reconstructing_reads
        .load(Ordering::Relaxed);
    assert_reads_back(&gateway, &keys_and_bodies[3].0, &keys_and_bodies[3].1).await;
    assert_eq!(
        gateway
            .counters()
            .reconstructing_reads
            .load(Ordering::Relaxed),
        reconstructions_before
    );
}

/// A poisoned disk has been marked unreliable after a fault, but still holds its shards. Reads
/// normally avoid poisoned disks. If more than four are poisoned, reads must use them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poisoned_disks_are_read_when_too_many_to_avoid() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    for seed in 0..5 {
        put(
            &gateway,
            &format!("object-{seed}"),
            pseudo_random_bytes(seed, MIB),
        )
        .await
        .unwrap();
    }
    for disk_id in 0..5 {
        cluster
            .run_cluster_command(ClusterCommand::PoisonDisk {
                disk: DiskId(disk_id),
            })
            .await;
    }
    cluster.push_latest_map_to_nodes().await;
    for seed in 0..5 {
        assert_reads_back(
            &gateway,
            &format!("object-{seed}"),
            &pseudo_random_bytes(seed, MIB),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_awaiting_rebalance_is_read_from_its_old_disk_without_delay() {
    let cluster = Cluster::start(15, 1).await;
    let gateway = cluster.start_gateway_without_hedging().await;
    for state in [NodeState::Out, NodeState::Up] {
        cluster
            .run_cluster_command(ClusterCommand::SetNodeState {
                node: NodeId(14),
                state,
            })
            .await;
        cluster.push_latest_map_to_nodes().await;
        gateway.metadata().refresh_map().await.unwrap();
        if state == NodeState::Out {
            for seed in 0..12 {
                put(
                    &gateway,
                    &format!("object-{seed}"),
                    pseudo_random_bytes(seed, 100_000),
                )
                .await
                .unwrap();
            }
        }
    }
    let cluster_map = gateway.metadata().map();
    let stripe_rows = cluster.stripe_rows().await;
    let has_shard_to_move = |row: &StripeRow| {
        let mut data_shards = ShardIndex::all().take(10);
        data_shards
            .any(|shard_index| cluster_map.home_disk_of(row, shard_index) == Some(DiskId(14)))
    };
    assert!(
        stripe_rows.iter().any(has_shard_to_move),
        "test setup failed: no data shard is waiting to move to node 14"
    );
    let started_at = Instant::now();
    for seed in 0..12 {
        assert_reads_back(
            &gateway,
            &format!("object-{seed}"),
            &pseudo_random_bytes(seed, 100_000),
        )
        .await;
    }
    assert!(
        started_at.elapsed() < Duration::from_secs(10),
        "reads of shards awaiting rebalance took too long: {:?}",
        started_at.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_goes_to_substitute_disk_when_node_dies_during_write() {
    let mut cluster = Cluster::start(15, 1).await;
    let gateway = cluster.start_gateway().await;
    cluster.set_flush_delay(4, Duration::from_secs(30));
    let put_task = tokio::spawn({
        let gateway = gateway.clone();
        async move { put(&gateway, "object", pseudo_random_bytes(1, 31 * MIB)).await }
    });
    tokio::time::sleep(Duration::from_millis(30)).await;
    cluster.set_flush_delay(4, Duration::ZERO);
    cluster.stop_node(4).await;
    put_task.await.unwrap().unwrap();
    assert_reads_back(&gateway, "object", &pseudo_random_bytes(1, 31 * MIB)).await;
    let stripe_rows = cluster.stripe_rows().await;
    let uses_dead_node_as_substitute = stripe_rows.iter().any(|row| {
        row.overrides
            .iter()
            .any(|shard_override| shard_override.disk == DiskId(4))
    });
    assert!(!uses_dead_node_as_substitute);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_hedged_instead_of_waiting_for_slow_node() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.min_hedge_delay = Duration::from_millis(75);
    let gateway = cluster.start_gateway_with(config).await;
    round_trip(&gateway, "warm", 1, 100_000).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    // The delay is much longer than a 25 MiB PUT takes, even on a busy machine. A slow PUT
    // therefore means that it waited for this disk.
    cluster.set_flush_delay(6, Duration::from_secs(6));
    let started_at = Instant::now();
    put(&gateway, "object", pseudo_random_bytes(2, 25 * MIB))
        .await
        .unwrap();
    let elapsed = started_at.elapsed();
    assert!(
        elapsed < Duration::from_secs(5),
        "the PUT waited for the slow disk: it took {elapsed:?}"
    );
    assert!(gateway.counters().write_hedges.load(Ordering::Relaxed) >= 1);
    assert_reads_back(&gateway, "object", &pseudo_random_bytes(2, 25 * MIB)).await;
    let stripe_rows = cluster.stripe_rows().await;
    let mut large_rows = stripe_rows
        .iter()
        .filter(|row| row.data_bytes as usize > MIB);
    assert!(large_rows.clone().count() == 3 && large_rows.all(|row| !row.overrides.is_empty()));
    assert_eq!(
        gateway.count_intact_shards(&stripe_rows).await,
        stripe_rows
            .iter()
            .map(|row| row.shards().count())
            .collect::<Vec<_>>()
    );
    // Staging slots are a node's receive buffers for shards. Once the slow node responds again, the
    // gateway regains its staging slots on that node, and resumes sending shards to it.
    cluster.set_flush_delay(6, Duration::ZERO);
    let slots_regained_future = async {
        while gateway.free_staging_slot_count() < 14 * 16 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), slots_regained_future)
        .await
        .expect("the gateway did not regain the slow node's staging slots");
    put(
        &gateway,
        "later",
        pseudo_random_bytes(3, FULL_WIDTH_OBJECT_BYTES),
    )
    .await
    .unwrap();
    assert!(
        cluster
            .stripe_rows()
            .await
            .iter()
            .any(|row| row.data_bytes as usize == FULL_WIDTH_OBJECT_BYTES
                && row.overrides.is_empty())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_with_one_staging_slot_per_node_uses_both_disks_of_a_node() {
    let cluster = Cluster::start_with_two_disks_each(7).await;
    let mut config = cluster.gateway_config();
    // Prevent hedging, however slow the machine is.
    (config.min_hedge_delay, config.max_hedge_delay) =
        (Duration::from_secs(20), Duration::from_secs(20));
    // A staging slot is a node's receive buffer for one shard. Each node guarantees one slot to
    // every gateway, and keeps the rest in a shared pool. The first two gateways exhaust that pool,
    // so the third gets only its guaranteed slot.
    let _other_gateways = [cluster.start_gateway().await, cluster.start_gateway().await];
    let gateway = cluster.start_gateway_with(config).await;
    for seed in 0..4 {
        put(
            &gateway,
            &format!("object-{seed}"),
            pseudo_random_bytes(seed, FULL_WIDTH_OBJECT_BYTES),
        )
        .await
        .unwrap();
    }
    let stripe_rows = cluster.stripe_rows().await;
    assert!(
        !stripe_rows.is_empty() && stripe_rows.iter().all(|row| row.overrides.is_empty()),
        "{stripe_rows:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_gets_more_staging_slots_after_other_gateways_leave() {
    let cluster = Cluster::start(14, 1).await;
    let other_gateways = [cluster.start_gateway().await, cluster.start_gateway().await];
    let mut config = cluster.gateway_config();
    config.fabric_upgrade_interval = Duration::from_millis(200);
    let gateway = cluster.start_gateway_with(config).await;
    assert_eq!(gateway.free_staging_slot_count(), 14);
    for other_gateway in other_gateways {
        other_gateway.shutdown().await;
    }
    // The gateway periodically opens a new connection to each node. It switches to the new
    // connection only if that connection offers more staging slots.
    let more_slots_future = async {
        while gateway.free_staging_slot_count() < 14 * usize::from(STAGING_SLOTS_PER_PEER) / 2 {
            // Keep sending requests: none may fail while the gateway replaces its connections.
            round_trip(&gateway, "object", 1, 100_000).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), more_slots_future)
        .await
        .expect("the gateway did not get more staging slots after the other gateways left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_gateway_borrows_staging_slots_from_idle_gateways() {
    let cluster = Cluster::start(14, 1).await;
    let first = cluster.start_gateway().await;
    let second = cluster.start_gateway().await;
    let late = cluster.start_gateway().await;
    let _jobs =
        [&first, &second, &late].map(|gateway| gateway.start_jobs(Duration::ZERO, Duration::ZERO));
    assert_eq!(late.free_staging_slot_count(), 14);
    let idle_slot_count = || first.free_staging_slot_count() + second.free_staging_slot_count();
    let initial_idle_slot_count = idle_slot_count();

    let keys: Vec<String> = (0..6).map(|index| format!("object-{index}")).collect();
    let borrow = async {
        while late.free_staging_slot_count() < 14 * 4
            || idle_slot_count() >= initial_idle_slot_count
        {
            let writes = (0..)
                .zip(&keys)
                .map(|(seed, key)| round_trip(&late, key, seed, 5_500_000));
            futures::future::join_all(writes).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), borrow)
        .await
        .expect("the busy gateway did not get the idle gateways' staging slots");
    round_trip(&first, "first", 1, 3_000_000).await;
    round_trip(&second, "second", 2, 3_000_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_disk_does_not_affect_other_disks_of_its_node() {
    let cluster = Cluster::start_with_two_disks_each(14).await;
    let mut config = cluster.gateway_config();
    config.min_hedge_delay = Duration::from_millis(75);
    let gateway = cluster.start_gateway_with(config).await;
    round_trip(&gateway, "warm", 1, 100_000).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.set_flush_delay(4, Duration::from_secs(12));
    let cluster_map = gateway.metadata().map();
    // Returns whether the shard whose home disk is `disk_id` was written there, rather than to a
    // substitute disk. Returns `None` if the stripe has no such shard.
    let is_on_home_disk = |row: &StripeRow, disk_id| {
        let shard_index = row
            .shards()
            .find(|index| cluster_map.home_disk_of(row, *index) == Some(DiskId(disk_id)))?;
        Some(row.override_for(shard_index).is_none())
    };
    let mut seed = 2;
    while !cluster
        .stripe_rows()
        .await
        .iter()
        .any(|row| is_on_home_disk(row, 4) == Some(false))
    {
        put(&gateway, "object", pseudo_random_bytes(seed, 100_000))
            .await
            .unwrap();
        seed += 1;
    }
    // Send no requests for a while, so that the hung write is the gateway's only outstanding
    // traffic with the node.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for seed in 0..16 {
        put(
            &gateway,
            &format!("later-{seed}"),
            pseudo_random_bytes(seed, 100_001),
        )
        .await
        .unwrap();
    }
    let stripe_rows = cluster.stripe_rows().await;
    let mut later_rows = stripe_rows.iter().filter(|row| row.data_bytes == 100_001);
    assert!(
        later_rows.any(|row| is_on_home_disk(row, 104) == Some(true)),
        "the gateway also avoided the healthy disk on the hung disk's node"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_hung_nodes_do_not_block_requests() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.min_hedge_delay = Duration::from_millis(75);
    config.pool_bytes = 96 * MIB;
    let gateway = cluster.start_gateway_with(config).await;
    round_trip(&gateway, "warm", 1, 10 * MIB).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    // The hang is much longer than all the requests take, even on a busy machine. The test
    // therefore fails if any request waits for a hung node.
    let hang_duration = Duration::from_secs(12);
    let hung_disk_ids = [1, 4, 6, 12];
    for disk_id in hung_disk_ids {
        cluster.set_flush_delay(disk_id, hang_duration);
    }
    let started_at = Instant::now();
    let round_trip_tasks: Vec<_> = (0..32_u64)
        .map(|object_number| {
            let gateway = gateway.clone();
            let size = if object_number % 8 == 0 {
                12 * MIB
            } else {
                5000
            };
            tokio::spawn(async move {
                round_trip(
                    &gateway,
                    &format!("object-{object_number}"),
                    object_number,
                    size,
                )
                .await;
            })
        })
        .collect();
    for round_trip_task in round_trip_tasks {
        round_trip_task.await.unwrap();
    }
    assert!(
        started_at.elapsed() < hang_duration,
        "a request waited for a hung node: the requests took {:?}; counters: {:?}",
        started_at.elapsed(),
        gateway.counters()
    );
    let cluster_map = gateway.metadata().map();
    let stripe_rows = cluster.stripe_rows().await;
    for row in stripe_rows.iter().filter(|row| row.data_bytes == 5000) {
        for shard_index in row.shards() {
            let is_home_disk_hung =
                hung_disk_ids.contains(&cluster_map.home_disk_of(row, shard_index).unwrap().0);
            assert!(
                !is_home_disk_hung || row.override_for(shard_index).is_some(),
                "{row:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_is_skipped_and_put_fails_once_all_disks_are_full() {
    let cluster = Cluster::start(15, 1).await;
    let gateway = cluster.start_gateway().await;
    round_trip(&gateway, "first", 1, 100_000).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let disk_full_faults = Faults {
        capacity_bytes: Some(0),
        ..Faults::default()
    };
    cluster.disks[&2].set_faults(disk_full_faults);
    let mut seed = 10;
    // The disk rejects writes only once its preallocated space is used up.
    while cluster
        .stripe_rows()
        .await
        .iter()
        .all(|row| row.overrides.is_empty())
    {
        round_trip(&gateway, &format!("object-{seed}"), seed, 10 * MIB).await;
        seed += 1;
        assert!(seed < 60, "the disk never filled up");
    }
    let stripe_rows = cluster.stripe_rows().await;
    assert_eq!(
        gateway.count_intact_shards(&stripe_rows).await,
        stripe_rows
            .iter()
            .map(|row| row.shards().count())
            .collect::<Vec<_>>()
    );
    for disk in cluster.disks.values() {
        disk.set_faults(disk_full_faults);
    }
    let put_error = loop {
        match put(&gateway, "too much", pseudo_random_bytes(seed, 10 * MIB)).await {
            Ok(_) => seed += 1,
            Err(error) => break error,
        }
        assert!(seed < 120, "the cluster never filled up");
    };
    assert!(matches!(put_error, WriteError::DisksFull(_)), "{put_error}");
    // Existing objects are still readable.
    assert_reads_back(&gateway, "first", &pseudo_random_bytes(1, 100_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_flush_does_not_count_as_durable() {
    let cluster = Cluster::start(15, 1).await;
    let gateway = cluster.start_gateway().await;
    round_trip(&gateway, "first", 1, 100_000).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.disks[&9].set_faults(Faults {
        flushes_before_failure: Some(0),
        ..Faults::default()
    });
    for seed in 0..4 {
        round_trip(
            &gateway,
            &format!("object-{seed}"),
            seed,
            FULL_WIDTH_OBJECT_BYTES,
        )
        .await;
    }
    let stripe_rows = cluster.stripe_rows().await;
    let rows_with_substitute_disks: Vec<_> = stripe_rows
        .iter()
        .filter(|row| {
            row.overrides
                .iter()
                .any(|shard_override| shard_override.disk != DiskId(9))
        })
        .collect();
    assert!(
        !rows_with_substitute_disks.is_empty(),
        "no shard was written to a substitute disk after the flush failure"
    );
    let intact_shard_counts = gateway.count_intact_shards(&stripe_rows).await;
    assert!(
        stripe_rows
            .iter()
            .zip(&intact_shard_counts)
            .all(|(row, intact_count)| intact_count + 1 >= row.shards().count()),
        "{intact_shard_counts:?}"
    );
}

fn damage_four_disks(cluster: &Cluster) {
    for disk_id in [1, 5, 8, 11] {
        let disk = &cluster.disks[&disk_id];
        for file_name in disk
            .file_names()
            .into_iter()
            .filter(|name| name.contains("seg"))
        {
            // Corrupt one byte in every 100,000, after the segment header.
            disk.corrupt_file(&file_name, |bytes| {
                bytes
                    .iter_mut()
                    .skip(8192)
                    .step_by(100_000)
                    .for_each(|byte| *byte ^= 0x40);
            });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_reconstructs_and_counts_damaged_shards() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let body = pseudo_random_bytes(1, 21 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    damage_four_disks(&cluster);
    assert_reads_back(&gateway, "object", &body).await;
    assert!(gateway.counters().bad_shards.load(Ordering::Relaxed) > 0);
    let stripe_rows = cluster.stripe_rows().await;
    assert!(
        gateway
            .count_intact_shards(&stripe_rows)
            .await
            .iter()
            .all(|intact_count| *intact_count == 10)
    );
}

/// Nodes do not verify the shards that a gateway fetches. The gateway verifies the shards and
/// reports damaged ones to the nodes, which then repair them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_found_by_reads_is_reported_and_repaired() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    assert!(gateway.metadata().level() >= VERIFY_AT_READER_LEVEL);
    let body = pseudo_random_bytes(1, 21 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    damage_four_disks(&cluster);
    let damaged_shard_count = || -> usize {
        let disks = cluster
            .nodes
            .iter()
            .filter_map(|(node_id, node)| node.disk(DiskId(*node_id)));
        disks.map(|disk| disk.damaged_keys().len()).sum()
    };
    let wait_until = async |description: &str, condition: &dyn Fn() -> bool| {
        let started_at = Instant::now();
        while !condition() {
            assert!(
                started_at.elapsed() < Duration::from_secs(30),
                "timed out waiting until {description}; {} shards are known to be damaged",
                damaged_shard_count()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert_eq!(damaged_shard_count(), 0);
    assert_reads_back(&gateway, "object", &body).await;
    let bad_shard_count = gateway.counters().bad_shards.load(Ordering::Relaxed);
    assert!(bad_shard_count > 0);
    wait_until("all damaged shards are reported", &|| {
        damaged_shard_count() as u64 == bad_shard_count
    })
    .await;
    cluster.push_latest_map_to_nodes().await;
    let repair_tasks: Vec<_> = cluster
        .nodes
        .values()
        .map(|node| node.start_repair(gateway.metadata().clone()))
        .collect();
    wait_until("all damaged shards are rebuilt", &|| {
        damaged_shard_count() == 0
    })
    .await;
    // A node counts a rebuilt shard only after storing it, so the repair counters may lag briefly.
    let rebuilt_shard_count = || -> u64 {
        repair_tasks
            .iter()
            .map(|repair_task| repair_task.progress().shards_rebuilt)
            .sum()
    };
    wait_until("all rebuilt shards are counted", &|| {
        rebuilt_shard_count() >= bad_shard_count
    })
    .await;
    let reconstructions_before = gateway
        .counters()
        .reconstructing_reads
        .load(Ordering::Relaxed);
    assert_reads_back(&gateway, "object", &body).await;
    assert_eq!(
        gateway
            .counters()
            .reconstructing_reads
            .load(Ordering::Relaxed),
        reconstructions_before
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_client_does_not_time_out_reconstruction_of_damaged_shards() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.read_timeout = Duration::from_secs(4);
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, 20 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    damage_four_disks(&cluster);
    let mut object = gateway
        .get(
            &AllowAll,
            &ObjectKey::new("object").unwrap(),
            ReadRange::All,
        )
        .await
        .unwrap();
    let mut read_data = object.body.next().await.unwrap().unwrap().to_vec();
    // Reading the first chunk started the read-ahead of the second stripe. Pause for the whole read
    // timeout.
    tokio::time::sleep(Duration::from_secs(4)).await;
    while let Some(bytes) = object.body.next().await {
        read_data.extend_from_slice(&bytes.unwrap());
    }
    assert!(read_data == body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_read_survives_timeout_started_by_a_cancelled_reader() {
    let cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.read_timeout = Duration::from_secs(4);
    let gateway = cluster.start_gateway_with(config).await;
    let key = ObjectKey::new("object").unwrap();
    let body = pseudo_random_bytes(1, 20 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    damage_four_disks(&cluster);
    // Slow down all disk reads, including those of the second stripe and of the parity shards
    // needed to reconstruct it.
    let slow_read_faults = Faults {
        read_delay: Duration::from_millis(300),
        ..Faults::default()
    };
    cluster
        .disks
        .values()
        .for_each(|disk| disk.set_faults(slow_read_faults));
    let mut cancelled_reader = gateway
        .get(&AllowAll, &key, ReadRange::From(10 * MIB as u64, None))
        .await
        .unwrap();
    let mut object = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
    let mut read_data = object.body.next().await.unwrap().unwrap().to_vec();
    assert!(cancelled_reader.body.next().now_or_never().is_none());
    assert_eq!(
        gateway.counters().coalesced_reads.load(Ordering::Relaxed),
        1
    );
    drop(cancelled_reader);
    tokio::time::sleep(Duration::from_secs(4)).await;
    while let Some(bytes) = object.body.next().await {
        read_data.extend_from_slice(&bytes.unwrap());
    }
    assert!(read_data == body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetched_data_is_delivered_while_metadata_is_down() {
    const EXTENT_BYTES: usize = 100;
    let mut cluster = Cluster::start(14, 1).await;
    let mut config = cluster.gateway_config();
    config.metadata_timeout = Duration::from_secs(2);
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    // Rewrite the manifest so that it has more extents than one metadata lookup can return. The GET
    // then needs a second lookup.
    let stripe_row = cluster.stripe_rows().await.remove(0);
    let make_extent = |extent_index| Extent {
        stripe: stripe_row.id,
        offset: (extent_index * EXTENT_BYTES) as u32,
        bytes: EXTENT_BYTES as u32,
    };
    let extents: Vec<Extent> = (0..=SEGMENTS_MAX).map(make_extent).collect();
    let key = ObjectKey::new("object").unwrap();
    let make_replace_command = |bucket: &AuthorizedBucket, command_id: CommandId| {
        let manifest = Manifest {
            version: command_id,
            size: (extents.len() * EXTENT_BYTES) as u64,
            etag: ETag {
                md5: [2; 16],
                parts: None,
            },
            modified_ms: 1,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: tenfour_types::Body::Extents(extents.clone()),
        };
        let bucket = bucket.id;
        let key = key.clone();
        let precondition = Precondition::None;
        IndexCommand::PutObject {
            bucket,
            key,
            precondition,
            manifest,
            stripes: vec![stripe_row.clone()],
        }
    };
    gateway
        .commit(&AllowAll, &key, make_replace_command)
        .await
        .unwrap();
    let mut object = gateway.get(&AllowAll, &key, ReadRange::All).await.unwrap();
    cluster.stop_metadata().await;
    let mut read_data = Vec::new();
    let read_error = loop {
        match object.body.next().await.unwrap() {
            Ok(bytes) => read_data.extend_from_slice(&bytes),
            Err(error) => break error,
        }
    };
    assert!(
        matches!(read_error, ReadError::MetadataUnavailable(_)),
        "{read_error}"
    );
    assert_eq!(read_data.len(), SEGMENTS_MAX * EXTENT_BYTES);
    assert!(body.starts_with(&read_data));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_over_two_shards_is_reconstructed_when_second_shard_is_slow() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let body = pseudo_random_bytes(1, 10 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    let placement_group_id = cluster.stripe_rows().await[0].group;
    let second_shard_disk_id = gateway
        .metadata()
        .map()
        .placement_group(placement_group_id)
        .unwrap()
        .slot(ShardIndex::new(1).unwrap())
        .disk;
    let slow_read_faults = Faults {
        read_delay: Duration::from_secs(6),
        ..Faults::default()
    };
    cluster.disks[&second_shard_disk_id.0].set_faults(slow_read_faults);
    let boundary_range = ReadRange::From(MIB as u64 - 10, Some(MIB as u64 + 10));
    assert!(read(&gateway, "object", boundary_range).await.unwrap() == body[MIB - 10..MIB + 10]);
    assert_eq!(
        gateway
            .counters()
            .reconstructing_reads
            .load(Ordering::Relaxed),
        1,
        "the read should reconstruct the slow shard instead of waiting for it"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_waits_for_slow_shards_if_too_few_remain_to_reconstruct() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    let body = pseudo_random_bytes(1, 3 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    let slow_read_faults = Faults {
        read_delay: Duration::from_secs(4),
        ..Faults::default()
    };
    cluster
        .disks
        .values()
        .take(5)
        .for_each(|disk| disk.set_faults(slow_read_faults));
    assert_reads_back(&gateway, "object", &body).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_cancelled_during_a_rejected_commit_leaves_its_stripe_as_garbage() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.start_gateway().await;
    put(&gateway, "object", pseudo_random_bytes(1, 100_000))
        .await
        .unwrap();
    let first_stripe_id = cluster.stripe_rows().await[0].id;
    let commit_count = || gateway.counters().commit.count.load(Ordering::Relaxed);
    let commits_before = commit_count();
    let mut body = TestBody::new(pseudo_random_bytes(2, 100_000));
    body.delay_per_read = Some(Duration::from_millis(1));
    let mut put_future = Box::pin(gateway.put(&AllowAll, object_destination("object"), &mut body));
    assert!((&mut put_future).now_or_never().is_none());
    // The PUT was authorized before this configuration change, so the metadata service will reject
    // its commit as stale.
    let bucket_name = BucketName::new("another").unwrap();
    cluster
        .run_cluster_command(ClusterCommand::CreateBucket {
            name: bucket_name,
            owner_access_key: "root".to_owned(),
            created_ms: 1,
        })
        .await;
    while commit_count() == commits_before {
        assert!((&mut put_future).now_or_never().is_none());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    drop(put_future);
    let cancelled_stripe_id = StripeId {
        counter: first_stripe_id.counter + 1,
        ..first_stripe_id
    };
    let is_garbage = async || {
        let query = IndexQuery::StripeStates {
            stripes: vec![cancelled_stripe_id],
        };
        let response = gateway
            .metadata()
            .query(cancelled_stripe_id.meta_group, query)
            .await
            .unwrap()
            .response;
        response == IndexResponse::StripeStates(vec![StripeState::Garbage])
    };
    let garbage_future = async {
        while !is_garbage().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), garbage_future)
        .await
        .expect("the cancelled PUT's stripe was not marked as garbage");
}

/// A codec that flips a bit in one parity shard. It does so before computing the shard's checksums,
/// so they do not reveal the error. If `corrupts_reconstruction` is set, it also flips a bit in
/// reconstructed data.
#[derive(Default, Debug)]
struct FaultyCodec {
    bad_parity_index: usize,
    corrupts_reconstruction: AtomicBool,
}

impl Codec for FaultyCodec {
    fn name(&self) -> &'static str {
        "faulty"
    }

    fn encode(
        &self,
        data_shards: &[&[u8]; 10],
        parity_shards: &mut [&mut [u8]; 4],
        block_checksums: Option<&mut [BlockSums; 14]>,
    ) -> Result<(), CodecError> {
        best_codec().encode(data_shards, parity_shards, None)?;
        parity_shards[self.bad_parity_index][7] ^= 1;
        let shards = data_shards
            .iter()
            .copied()
            .chain(parity_shards.iter().map(|shard| &**shard));
        block_checksums
            .into_iter()
            .flatten()
            .zip(shards)
            .for_each(|(shard_checksums, shard)| *shard_checksums = block_sums(shard));
        Ok(())
    }

    fn reconstruct(
        &self,
        present_shards: &[Option<&[u8]>; 14],
        shards_to_rebuild: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodecError> {
        best_codec().reconstruct(present_shards, shards_to_rebuild)?;
        shards_to_rebuild[0].1[7] ^= u8::from(self.corrupts_reconstruction.load(Ordering::Relaxed));
        Ok(())
    }

    fn update(
        &self,
        shard_index: usize,
        old_shard: &[u8],
        new_shard: &[u8],
        parity_shards: &mut [&mut [u8]; 4],
    ) -> Result<(), CodecError> {
        best_codec().update(shard_index, old_shard, new_shard, parity_shards)
    }
}

/// Stores a one-stripe object with a faulty codec. Then stops the nodes that hold the stripe's
/// first `lost_shard_count` data shards.
async fn store_with_faulty_codec(
    bad_parity_index: usize,
    lost_shard_count: usize,
) -> (Cluster, Gateway, Arc<FaultyCodec>, Vec<u8>) {
    let mut cluster = Cluster::start(14, 1).await;
    let codec = Arc::new(FaultyCodec {
        bad_parity_index,
        ..FaultyCodec::default()
    });
    let mut config = cluster.gateway_config();
    config.codec = codec.clone();
    let gateway = cluster.start_gateway_with(config).await;
    let body = pseudo_random_bytes(1, 10 * MIB);
    put(&gateway, "object", body.clone()).await.unwrap();
    let placement_group_id = cluster.stripe_rows().await[0].group;
    let cluster_map = gateway.metadata().map();
    for shard_index in ShardIndex::all().take(lost_shard_count) {
        cluster
            .stop_node(
                cluster_map
                    .placement_group(placement_group_id)
                    .unwrap()
                    .slot(shard_index)
                    .disk
                    .0,
            )
            .await;
    }
    (cluster, gateway, codec, body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrongly_reconstructed_data_is_never_returned() {
    let (_cluster, gateway, codec, body) = store_with_faulty_codec(0, 1).await;
    // The read succeeds by using another parity shard.
    assert_reads_back(&gateway, "object", &body).await;
    codec.corrupts_reconstruction.store(true, Ordering::Relaxed);
    let result = read(&gateway, "object", ReadRange::All).await;
    assert!(
        matches!(result, Err(ReadError::ShardsUnavailable(_))),
        "{:?}",
        result.map(|bytes| bytes.len())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_succeeds_with_any_one_bad_parity_shard() {
    for bad_parity_index in 0..4 {
        let (_cluster, gateway, _codec, body) = store_with_faulty_codec(bad_parity_index, 3).await;
        assert_reads_back(&gateway, "object", &body).await;
    }
}
