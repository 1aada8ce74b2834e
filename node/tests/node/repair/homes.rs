//! Tests that repair restores every shard to its *home disk*, the disk that the stripe's placement
//! group assigns to it.
//!
//! A shard that is stored on any other disk is *displaced*. The stripe's metadata row then has an
//! *override*, which records the shard's actual disk.

use super::*;
use std::path::Path;

/// Replaces the disk of node 5 with an empty one.
pub(super) async fn replace_disk(cluster: &mut TestCluster) {
    cluster.stop_node(5).await;
    crate::support::remove_dir_with_retries(&cluster.disk_dir(5));
    let replace_command = ClusterCommand::ReplaceDisk {
        node: NodeId(5),
        disk: DiskId(5),
    };
    let response = cluster
        .metadata
        .cluster_command(replace_command)
        .await
        .unwrap()
        .unwrap();
    let ClusterSuccess::Disk(new_disk_id) = response else {
        panic!("{response:?}")
    };
    cluster.start_node(5, new_disk_id.0).await;
}

#[test]
fn lost_disk_is_rebuilt_across_repair_restart() {
    run_with_provider(Provider::Tcp, async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        replace_disk(&mut cluster).await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        let rows = cluster.stripe_rows().await;
        assert!(
            rows.iter()
                .all(|row| map.redundancy(row).missing_count == 1),
            "every stripe must report one missing shard"
        );

        // Stop the first repair task early. The second task must finish the work.
        let first_repair_task = cluster.nodes[&5]
            .node
            .start_repair(cluster.metadata.clone());
        tokio::time::sleep(Duration::from_millis(60)).await;
        let first_task_rebuilt_count = first_repair_task.progress().shards_rebuilt;
        drop(first_repair_task);
        let second_repair_task = cluster.nodes[&5]
            .node
            .start_repair(cluster.metadata.clone());
        cluster.wait_until_repaired().await;
        let progress = second_repair_task.progress();
        // A shard that was being stored when the first task was dropped may be counted by neither
        // task.
        assert!(
            first_task_rebuilt_count + progress.shards_rebuilt <= 20 && progress.shards_left == 0,
            "first task rebuilt {first_task_rebuilt_count} shards; second task: {progress:?}"
        );
        assert!(
            progress.bytes_read >= 9 * progress.bytes_rebuilt,
            "each rebuild must read about ten times the bytes that it rebuilds: {progress:?}"
        );
        drop(second_repair_task);
        cluster.shut_down().await;
    });
}

#[test]
fn repair_reads_nothing_while_too_many_nodes_are_down() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        for node_number in 1..=4 {
            cluster.stop_node(node_number).await;
        }
        replace_disk(&mut cluster).await;
        let repair_task = cluster.nodes[&5]
            .node
            .start_repair(cluster.metadata.clone());
        let started_at = Instant::now();
        while repair_task.progress().shards_left == 0 {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for node_number in 1..=4 {
            cluster.start_node(node_number, node_number).await;
        }
        cluster.wait_until_repaired().await;
        let progress = repair_task.progress();
        assert_eq!(
            (progress.shards_rebuilt, progress.bytes_read),
            (20, 10 * progress.bytes_rebuilt)
        );
        drop(repair_task);
        cluster.shut_down().await;
    });
}

#[test]
fn unrepairable_stripe_backs_off_without_blocking_others() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for object_number in 0..2 {
            cluster.put_object(object_number, 4032).await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let rows = cluster.stripe_rows().await;
        let delete_shard = async |row: &StripeRow, shard_index: ShardIndex| {
            let home_disk = map.home_disk_of(row, shard_index).unwrap();
            let disk_store = cluster.nodes[&map.node_of(home_disk).unwrap().0]
                .node
                .disk(home_disk)
                .unwrap();
            let key = ShardKey {
                stripe: row.id,
                index: shard_index,
                digest: row.digests[shard_index.get()],
            };
            disk_store.delete_async(vec![key]).await.unwrap();
            (disk_store, key)
        };
        let mut lost_shards = Vec::new();
        for shard_index in ShardIndex::all().take(PARITY_SHARDS + 1) {
            lost_shards.push(delete_shard(&rows[0], shard_index).await);
        }
        let (disk_store, key) = &lost_shards[0];
        disk_store.mark_missing(*key);
        let node = &cluster.nodes[&map.node_of(disk_store.id()).unwrap().0].node;
        let repair_task = node.start_repair(cluster.metadata.clone());
        // Each repair attempt reads all surviving shards, so `bytes_read` shows how many attempts
        // have been made.
        let bytes_per_attempt = (DATA_SHARDS - 1) * rows[0].shard_bytes();
        let mut attempt_times = Vec::new();
        for attempt in 1..=3 {
            while repair_task.progress().bytes_read < (attempt * bytes_per_attempt) as u64 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            attempt_times.push(Instant::now());
        }
        // A change of the cluster map triggers an immediate retry. Check the backoff only if the
        // map's epoch is unchanged.
        let is_same_epoch = cluster.metadata.refresh_map().await.unwrap().epoch == map.epoch;
        assert!(
            attempt_times[2] - attempt_times[1] > Duration::from_secs(8) || !is_same_epoch,
            "{attempt_times:?}"
        );

        let index = ShardIndex::all()
            .find(|index| map.home_disk_of(&rows[1], *index) == Some(disk_store.id()))
            .unwrap();
        let (disk_store, key) = delete_shard(&rows[1], index).await;
        disk_store.mark_missing(key);
        let started_at = Instant::now();
        while disk_store.verify_async(key).await != Ok(()) {
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT / 2,
                "the repair waited for the unrepairable stripe's backoff"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop((repair_task, disk_store, lost_shards));
        cluster.shut_down().await;
    });
}

#[test]
fn repair_reads_out_of_service_disks_as_last_resort() {
    run_with_provider(Provider::Tcp, async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        for disk_number in 1..=5 {
            let poison_command = ClusterCommand::PoisonDisk {
                disk: DiskId(disk_number),
            };
            cluster
                .metadata
                .cluster_command(poison_command)
                .await
                .unwrap()
                .unwrap();
        }
        let rows = cluster.stripe_rows().await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        assert!(
            rows.iter()
                .all(|row| map.redundancy(row).node_tolerance.is_none())
        );
        let nodes = cluster.nodes.values();
        let repair_tasks: Vec<_> = nodes
            .map(|running_node| running_node.node.start_repair(cluster.metadata.clone()))
            .collect();
        cluster.wait_until_repaired().await;
        drop(repair_tasks);
        cluster.shut_down().await;
    });
}

/// Deletes two shards of one stripe that are stored on the same disk. Checks that repair rebuilds
/// both from a single read of the ten source shards.
async fn assert_two_lost_shards_are_rebuilt_in_one_pass(cluster: &TestCluster) {
    let map = cluster.metadata.refresh_map().await.unwrap();
    let find_colocated_pair = |row: StripeRow| {
        row.overrides.iter().find_map(|shard_override| {
            let colocated_shard_index = ShardIndex::all()
                .find(|index| map.home_disk_of(&row, *index) == Some(shard_override.disk))?;
            let key_for = |index: ShardIndex| ShardKey {
                stripe: row.id,
                index,
                digest: row.digests[index.get()],
            };
            Some((
                shard_override.disk,
                vec![
                    key_for(shard_override.index),
                    key_for(colocated_shard_index),
                ],
                row.shard_bytes() as u64,
            ))
        })
    };
    let (disk_id, keys, shard_bytes) = cluster
        .stripe_rows()
        .await
        .into_iter()
        .find_map(find_colocated_pair)
        .unwrap();
    let node = &cluster.nodes[&map.node_of(disk_id).unwrap().0].node;
    let disk_store = node.disk(disk_id).unwrap();
    disk_store.delete_async(keys.clone()).await.unwrap();
    keys.iter().for_each(|key| disk_store.mark_missing(*key));
    let repair_task = node.start_repair(cluster.metadata.clone());
    let started_at = Instant::now();
    // A shard disappears from `damaged_keys` as soon as its rewrite starts, so wait until
    // verification succeeds instead.
    for key in keys {
        while disk_store.verify_async(key).await != Ok(()) {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    assert_eq!(disk_store.damaged_keys(), []);
    assert_eq!(repair_task.progress().bytes_read, 10 * shard_bytes);
}

#[test]
fn displaced_shards_are_copied_back_and_lost_node_is_rebuilt() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let start_repair_tasks = |cluster: &TestCluster| {
            cluster
                .nodes
                .values()
                .map(|running_node| running_node.node.start_repair(cluster.metadata.clone()))
                .collect::<Vec<_>>()
        };
        // Two nodes are down during the writes, so their shards go to disks that already hold a
        // shard of the stripe.
        cluster.set_heartbeats([3, 9], false).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        assert!(
            cluster
                .stripe_rows()
                .await
                .iter()
                .all(|row| row.overrides.len() >= 2)
        );
        assert_two_lost_shards_are_rebuilt_in_one_pass(&cluster).await;
        cluster.set_heartbeats([3, 9], true).await;
        let repair_tasks = start_repair_tasks(&cluster);
        cluster.wait_until_repaired().await;
        let bytes_read: u64 = repair_tasks
            .iter()
            .map(|repair| repair.progress().bytes_read)
            .sum();
        let bytes_rebuilt: u64 = repair_tasks
            .iter()
            .map(|repair| repair.progress().bytes_rebuilt)
            .sum();
        assert_eq!(
            bytes_read, bytes_rebuilt,
            "the shards should be copied, not reconstructed"
        );
        drop(repair_tasks);

        // Remove one node permanently. Its shards must be reconstructed, and several of the other
        // nodes must share that work.
        cluster.stop_node(7).await;
        let mark_out_command = ClusterCommand::SetNodeState {
            node: NodeId(7),
            state: NodeState::Out,
        };
        cluster
            .metadata
            .cluster_command(mark_out_command)
            .await
            .unwrap()
            .unwrap();
        let repair_tasks = start_repair_tasks(&cluster);
        cluster.wait_until_repaired().await;
        let participating_node_count = repair_tasks
            .iter()
            .filter(|repair| repair.progress().shards_rebuilt > 0)
            .count();
        assert!(
            participating_node_count > 3,
            "only {participating_node_count} nodes took part in rebuilding the removed node's shards"
        );
        drop(repair_tasks);
        cluster.shut_down().await;
    });
}

#[test]
fn shard_is_rebuilt_despite_wrong_stored_parity() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        // In each stripe, store one parity shard that has wrong contents but valid checksums.
        // Repair picks different source shards for each stripe. For most stripes, its sources
        // include that parity shard.
        for object_number in 0..5 {
            cluster
                .put_object_with_modified_shards(object_number, 4032, |shards| {
                    shards[DATA_SHARDS][7] ^= 1;
                })
                .await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let mut repair_tasks = Vec::new();
        let mut lost_shards = Vec::new();
        for row in cluster.stripe_rows().await {
            let shard_index = ShardIndex::new(0).unwrap();
            let home_disk = map.home_disk_of(&row, shard_index).unwrap();
            let node = &cluster.nodes[&map.node_of(home_disk).unwrap().0].node;
            let disk_store = node.disk(home_disk).unwrap();
            let key = ShardKey {
                stripe: row.id,
                index: shard_index,
                digest: row.digests[0],
            };
            disk_store.delete_async(vec![key]).await.unwrap();
            disk_store.mark_missing(key);
            repair_tasks.push(node.start_repair(cluster.metadata.clone()));
            lost_shards.push((disk_store, key));
        }
        let started_at = Instant::now();
        for (disk_store, key) in lost_shards {
            while disk_store.verify_async(key).await != Ok(()) {
                assert!(started_at.elapsed() < REPAIR_TIMEOUT, "{key:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        drop(repair_tasks);
        cluster.shut_down().await;
    });
}

/// A stripe loses a data shard and a parity shard. The parity shard was stored with wrong contents,
/// so a correct rebuild can never match its recorded digest. That must not block the repair of the
/// data shard.
#[test]
fn unrepairable_parity_shard_does_not_block_data_shard_repair() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        let [last_data_index, parity_index] = [9, 10].map(|index| ShardIndex::new(index).unwrap());
        let first_placement_group = map
            .placement_group(tenfour_types::PlacementGroupId(0))
            .unwrap();
        let down_node_number = map
            .node_of(first_placement_group.slot(last_data_index).disk)
            .unwrap()
            .0;
        // Mark the data shard's node as down, so that the data shard is stored on the parity
        // shard's disk.
        cluster
            .set_heartbeats([down_node_number, down_node_number], false)
            .await;
        cluster
            .put_object_with_modified_shards(0, 4032, |shards| shards[parity_index.get()][7] ^= 1)
            .await;
        let row = cluster.stripe_rows().await.remove(0);
        let disk_id = row.override_for(last_data_index).unwrap();
        assert_eq!(map.home_disk_of(&row, parity_index), Some(disk_id));
        let node = &cluster.nodes[&map.node_of(disk_id).unwrap().0].node;
        let disk_store = node.disk(disk_id).unwrap();
        let keys = [last_data_index, parity_index].map(|index| ShardKey {
            stripe: row.id,
            index,
            digest: row.digests[index.get()],
        });
        disk_store.delete_async(keys.to_vec()).await.unwrap();
        keys.iter().for_each(|key| disk_store.mark_missing(*key));
        let repair_task = node.start_repair(cluster.metadata.clone());
        let started_at = Instant::now();
        while disk_store.verify_async(keys[0]).await != Ok(()) {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(
            disk_store.verify_async(keys[1]).await.is_err(),
            "repair stored a parity shard although it cannot match its digest"
        );
        drop(repair_task);
        cluster.shut_down().await;
    });
}

/// Searches a disk's segment files for the 64-byte `pattern` at offsets that are multiples of 64.
/// Flips one bit in each occurrence, and returns the number of occurrences.
fn corrupt_matching_bytes(dir: &Path, pattern: &[u8]) -> usize {
    let mut occurrence_count = 0;
    for path in std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if !path
            .file_name()
            .unwrap()
            .to_string_lossy()
            .starts_with("segment-")
        {
            continue;
        }
        let segment_contents = std::fs::read(&path).unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        for (chunk_index, _) in segment_contents
            .chunks(64)
            .enumerate()
            .filter(|(_, chunk)| *chunk == pattern)
        {
            file.write_all_at(&[pattern[7] ^ 1], chunk_index as u64 * 64 + 7)
                .unwrap();
            occurrence_count += 1;
        }
    }
    occurrence_count
}

#[test]
fn corrupt_shard_is_rebuilt_on_same_disk() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let row = cluster
            .stripe_rows()
            .await
            .into_iter()
            .find(|row| row.shard_bytes() > 50_000)
            .unwrap();
        let shard_index = ShardIndex::new(4).unwrap();
        let home_disk = map.home_disk_of(&row, shard_index).unwrap();
        let node_number = map.node_of(home_disk).unwrap().0;
        // The stripe row does not say which object it belongs to, so search for the payloads of all
        // objects.
        let corrupted_count: usize = (0..20)
            .map(|object_number| {
                corrupt_matching_bytes(
                    &cluster.disk_dir(node_number),
                    &test_payload(object_number * 100 + 4, row.shard_bytes())[..64],
                )
            })
            .sum();
        assert!(corrupted_count >= 1);
        let repair_tasks: Vec<_> = cluster
            .nodes
            .values()
            .map(|running_node| running_node.node.start_repair(cluster.metadata.clone()))
            .collect();
        let disk_store = cluster.nodes[&node_number].node.disk(home_disk).unwrap();
        let verify_shard = async || {
            let key = ShardKey {
                stripe: row.id,
                index: shard_index,
                digest: row.digests[shard_index.get()],
            };
            disk_store.verify_async(key).await
        };
        assert!(
            verify_shard().await.is_err(),
            "the corrupted shard should fail verification"
        );
        assert!(
            disk_store
                .damaged_keys()
                .iter()
                .any(|damaged_key| damaged_key.stripe == row.id)
        );
        let started_at = Instant::now();
        while verify_shard().await.is_err() {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(disk_store.damaged_keys(), []);
        drop(repair_tasks);
        drop(disk_store);
        cluster.shut_down().await;
    });
}

/// Repair normally verifies only the reconstructed shard against its digest. If that check fails,
/// repair verifies the ten source shards. It then also rebuilds the source shard that is corrupt.
#[test]
fn shard_is_rebuilt_despite_undetected_corruption_in_a_source() {
    const STRIPE_COUNT: u64 = 8;
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for object_number in 0..STRIPE_COUNT {
            cluster.put_object(object_number, 40_000).await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let [missing_index, corrupt_index] = [0, 4].map(|index| ShardIndex::new(index).unwrap());
        let mut lost_shards = Vec::new();
        let mut corrupted_count = 0;
        for row in cluster.stripe_rows().await {
            let [missing_shard_disk, corrupt_shard_disk] =
                [missing_index, corrupt_index].map(|index| map.home_disk_of(&row, index).unwrap());
            let dir = cluster.disk_dir(map.node_of(corrupt_shard_disk).unwrap().0);
            corrupted_count += (0..STRIPE_COUNT)
                .map(|object_number| {
                    corrupt_matching_bytes(
                        &dir,
                        &test_payload(object_number * 100 + 4, 40_000)[..64],
                    )
                })
                .sum::<usize>();
            let disk_store = cluster.nodes[&map.node_of(missing_shard_disk).unwrap().0]
                .node
                .disk(missing_shard_disk)
                .unwrap();
            let key = ShardKey {
                stripe: row.id,
                index: missing_index,
                digest: row.digests[missing_index.get()],
            };
            disk_store.delete_async(vec![key]).await.unwrap();
            disk_store.mark_missing(key);
            lost_shards.push((disk_store, key));
        }
        assert_eq!(
            (lost_shards.len(), corrupted_count),
            (STRIPE_COUNT as usize, STRIPE_COUNT as usize)
        );
        let repair_tasks: Vec<_> = cluster
            .nodes
            .values()
            .map(|running_node| running_node.node.start_repair(cluster.metadata.clone()))
            .collect();
        let started_at = Instant::now();
        for (disk_store, key) in lost_shards {
            while disk_store.verify_async(key).await != Ok(()) {
                assert!(started_at.elapsed() < REPAIR_TIMEOUT, "{key:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        // For each stripe, repair picks a different 10 of the 13 surviving shards. It therefore
        // comes across most of the corrupt shards, and must rebuild at least one.
        while repair_tasks
            .iter()
            .map(|repair| repair.progress().shards_rebuilt)
            .sum::<u64>()
            <= STRIPE_COUNT
        {
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT,
                "repair did not find and rebuild any corrupt source shard"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop(repair_tasks);
        cluster.shut_down().await;
    });
}
