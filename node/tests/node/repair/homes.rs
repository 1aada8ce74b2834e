//! Repair restores every shard to its home disk.

use super::*;
use std::path::Path;

/// Replaces the disk of node 5 with an empty one.
pub(super) async fn replace_disk(cluster: &mut Cluster) {
    cluster.stop_node(5).await;
    crate::support::remove_dir(&cluster.target_dir(5));
    let replace = ClusterCommand::ReplaceTarget {
        node: NodeId(5),
        target: TargetId(5),
    };
    let replaced = cluster.metadata.cluster(replace).await.unwrap().unwrap();
    let ClusterDone::Target(id) = replaced else {
        panic!("{replaced:?}")
    };
    cluster.start_node(5, id.0).await;
}

#[test]
fn lost_target_is_rebuilt_across_repair_restart() {
    run_on(Provider::Tcp, async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        replace_disk(&mut cluster).await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        let rows = cluster.rows().await;
        assert!(
            rows.iter().all(|row| map.redundancy(row).missing == 1),
            "every stripe must report one missing shard"
        );

        // The first repair task is stopped early; the second must finish the work.
        let first = cluster.nodes[&5].node.repair(cluster.metadata.clone());
        tokio::time::sleep(Duration::from_millis(60)).await;
        let rebuilt_before_restart = first.progress().shards_rebuilt;
        drop(first);
        let repair = cluster.nodes[&5].node.repair(cluster.metadata.clone());
        cluster.wait_until_repaired().await;
        let progress = repair.progress();
        // A shard being stored when the first task was dropped may be counted by neither.
        assert!(
            rebuilt_before_restart + progress.shards_rebuilt <= 20 && progress.shards_left == 0,
            "{rebuilt_before_restart} and {progress:?}"
        );
        assert!(
            progress.bytes_read >= 9 * progress.bytes_rebuilt,
            "a shard is computed from ten: {progress:?}"
        );
        drop(repair);
        cluster.shut_down().await;
    });
}

#[test]
fn nothing_is_read_while_too_many_nodes_are_down() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        for node in 1..=4 {
            cluster.stop_node(node).await;
        }
        replace_disk(&mut cluster).await;
        let repair = cluster.nodes[&5].node.repair(cluster.metadata.clone());
        let started = Instant::now();
        while repair.progress().shards_left == 0 {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for node in 1..=4 {
            cluster.start_node(node, node).await;
        }
        cluster.wait_until_repaired().await;
        let progress = repair.progress();
        assert_eq!(
            (progress.shards_rebuilt, progress.bytes_read),
            (20, 10 * progress.bytes_rebuilt)
        );
        drop(repair);
        cluster.shut_down().await;
    });
}

#[test]
fn unrepairable_stripe_backs_off_without_blocking_others() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for number in 0..2 {
            cluster.put(number, 4032).await;
        }
        let (map, rows) = (
            cluster.metadata.refresh_map().await.unwrap(),
            cluster.rows().await,
        );
        let delete_shard = async |row: &StripeRow, index: ShardIndex| {
            let home = map.home(row, index).unwrap();
            let target = cluster.nodes[&map.node_of(home).unwrap().0]
                .node
                .target(home)
                .unwrap();
            let key = ShardKey {
                stripe: row.id,
                index,
                digest: row.digests[index.get()],
            };
            target.delete_async(vec![key]).await.unwrap();
            (target, key)
        };
        let mut lost = Vec::new();
        for index in ShardIndex::all().take(PARITY_SHARDS + 1) {
            lost.push(delete_shard(&rows[0], index).await);
        }
        let (target, key) = &lost[0];
        target.mark_missing(*key);
        let node = &cluster.nodes[&map.node_of(target.id()).unwrap().0].node;
        let repair = node.repair(cluster.metadata.clone());
        // Each attempt reads all surviving shards.
        let (bytes_per_attempt, mut attempt_times) =
            ((DATA_SHARDS - 1) * rows[0].shard_bytes(), Vec::new());
        for attempt in 1..=3 {
            while repair.progress().bytes_read < (attempt * bytes_per_attempt) as u64 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            attempt_times.push(Instant::now());
        }
        // A new map triggers an immediate retry.
        let is_same_epoch = cluster.metadata.refresh_map().await.unwrap().epoch == map.epoch;
        assert!(
            attempt_times[2] - attempt_times[1] > Duration::from_secs(8) || !is_same_epoch,
            "{attempt_times:?}"
        );

        let index = ShardIndex::all()
            .find(|index| map.home(&rows[1], *index) == Some(target.id()))
            .unwrap();
        let (target, key) = delete_shard(&rows[1], index).await;
        target.mark_missing(key);
        let started = Instant::now();
        while target.verify_async(key).await != Ok(()) {
            assert!(
                started.elapsed() < REPAIR_TIMEOUT / 2,
                "the repair waited for the unrepairable stripe's backoff"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop((repair, target, lost));
        cluster.shut_down().await;
    });
}

#[test]
fn poisoned_disks_are_read_as_last_resort() {
    run_on(Provider::Tcp, async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        for target in 1..=5 {
            let poison = ClusterCommand::PoisonTarget {
                target: TargetId(target),
            };
            cluster.metadata.cluster(poison).await.unwrap().unwrap();
        }
        let rows = cluster.rows().await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        assert!(
            rows.iter()
                .all(|row| map.redundancy(row).survives.is_none())
        );
        let nodes = cluster.nodes.values();
        let repairs: Vec<_> = nodes
            .map(|running| running.node.repair(cluster.metadata.clone()))
            .collect();
        cluster.wait_until_repaired().await;
        drop(repairs);
        cluster.shut_down().await;
    });
}

/// Deletes two shards of a stripe from one disk, and checks that both are rebuilt from a single
/// read of the sources.
async fn lose_two_shards_of_a_stripe(cluster: &Cluster) {
    let map = cluster.metadata.refresh_map().await.unwrap();
    let find_colocated_pair = |row: StripeRow| {
        row.overrides.iter().find_map(|entry| {
            let own =
                ShardIndex::all().find(|index| map.home(&row, *index) == Some(entry.target))?;
            let key = |index: ShardIndex| ShardKey {
                stripe: row.id,
                index,
                digest: row.digests[index.get()],
            };
            Some((
                entry.target,
                vec![key(entry.index), key(own)],
                row.shard_bytes() as u64,
            ))
        })
    };
    let (target, keys, bytes) = cluster
        .rows()
        .await
        .into_iter()
        .find_map(find_colocated_pair)
        .unwrap();
    let node = &cluster.nodes[&map.node_of(target).unwrap().0].node;
    let target = node.target(target).unwrap();
    target.delete_async(keys.clone()).await.unwrap();
    keys.iter().for_each(|key| target.mark_missing(*key));
    let repair = node.repair(cluster.metadata.clone());
    let started = Instant::now();
    // A shard leaves the damaged list as soon as its store starts, so wait until it verifies.
    for key in keys {
        while target.verify_async(key).await != Ok(()) {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    assert_eq!(target.damaged(), []);
    assert_eq!(repair.progress().bytes_read, 10 * bytes);
}

#[test]
fn overridden_shards_return_home_and_absent_node_is_replaced() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let repairs = |cluster: &Cluster| {
            cluster
                .nodes
                .values()
                .map(|running| running.node.repair(cluster.metadata.clone()))
                .collect::<Vec<_>>()
        };
        // Two nodes are down during the writes, so their shards go to disks that already hold a
        // shard of the stripe.
        cluster.set_heartbeats([3, 9], false).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        assert!(
            cluster
                .rows()
                .await
                .iter()
                .all(|row| row.overrides.len() >= 2)
        );
        lose_two_shards_of_a_stripe(&cluster).await;
        cluster.set_heartbeats([3, 9], true).await;
        let running = repairs(&cluster);
        cluster.wait_until_repaired().await;
        let read: u64 = running
            .iter()
            .map(|repair| repair.progress().bytes_read)
            .sum();
        let rebuilt: u64 = running
            .iter()
            .map(|repair| repair.progress().bytes_rebuilt)
            .sum();
        assert_eq!(
            read, rebuilt,
            "the shards should be copied, not reconstructed"
        );
        drop(running);

        // Take one node out permanently: its shards must be reconstructed, and the other nodes
        // share the work.
        cluster.stop_node(7).await;
        let out = ClusterCommand::SetNodeState {
            node: NodeId(7),
            state: NodeState::Out,
        };
        cluster.metadata.cluster(out).await.unwrap().unwrap();
        let running = repairs(&cluster);
        cluster.wait_until_repaired().await;
        let participating_nodes = running
            .iter()
            .filter(|repair| repair.progress().shards_rebuilt > 0)
            .count();
        assert!(
            participating_nodes > 3,
            "only {participating_nodes} nodes took part"
        );
        drop(running);
        cluster.shut_down().await;
    });
}

#[test]
fn shard_is_rebuilt_despite_wrong_stored_parity() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        // The first ten sources differ per stripe, and for most stripes include the wrong parity
        // shard.
        for number in 0..5 {
            cluster
                .put_modified(number, 4032, |shards| shards[DATA_SHARDS][7] ^= 1)
                .await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let mut repairs = Vec::new();
        let mut lost = Vec::new();
        for row in cluster.rows().await {
            let index = ShardIndex::new(0).unwrap();
            let home = map.home(&row, index).unwrap();
            let node = &cluster.nodes[&map.node_of(home).unwrap().0].node;
            let target = node.target(home).unwrap();
            let key = ShardKey {
                stripe: row.id,
                index,
                digest: row.digests[0],
            };
            target.delete_async(vec![key]).await.unwrap();
            target.mark_missing(key);
            repairs.push(node.repair(cluster.metadata.clone()));
            lost.push((target, key));
        }
        let started = Instant::now();
        for (target, key) in lost {
            while target.verify_async(key).await != Ok(()) {
                assert!(started.elapsed() < REPAIR_TIMEOUT, "{key:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        drop(repairs);
        cluster.shut_down().await;
    });
}

/// The wrong parity shard is itself lost. It cannot be rebuilt, but must not block the repair of
/// other shards.
#[test]
fn shard_is_rebuilt_alongside_unrepairable_one() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let map = cluster.metadata.refresh_map().await.unwrap();
        let [last_data, parity] = [9, 10].map(|index| ShardIndex::new(index).unwrap());
        let first = map.row(tenfour_types::GroupId(0)).unwrap();
        let down_node = map.node_of(first.slot(last_data).target).unwrap().0;
        // While its node is down, the data shard goes to the parity shard's disk.
        cluster.set_heartbeats([down_node, down_node], false).await;
        cluster
            .put_modified(0, 4032, |shards| shards[parity.get()][7] ^= 1)
            .await;
        let row = cluster.rows().await.remove(0);
        let target = row.override_for(last_data).unwrap();
        assert_eq!(map.home(&row, parity), Some(target));
        let node = &cluster.nodes[&map.node_of(target).unwrap().0].node;
        let target = node.target(target).unwrap();
        let keys = [last_data, parity].map(|index| ShardKey {
            stripe: row.id,
            index,
            digest: row.digests[index.get()],
        });
        target.delete_async(keys.to_vec()).await.unwrap();
        keys.iter().for_each(|key| target.mark_missing(*key));
        let repair = node.repair(cluster.metadata.clone());
        let started = Instant::now();
        while target.verify_async(keys[0]).await != Ok(()) {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(
            target.verify_async(keys[1]).await.is_err(),
            "wrong bytes were stored"
        );
        drop(repair);
        cluster.shut_down().await;
    });
}

/// Flips a bit in each occurrence of `bytes` in a disk's segments, and returns the number of
/// occurrences.
fn corrupt(dir: &Path, bytes: &[u8]) -> usize {
    let mut occurrences = 0;
    for entry in std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if !entry
            .file_name()
            .unwrap()
            .to_string_lossy()
            .starts_with("segment-")
        {
            continue;
        }
        let segment = std::fs::read(&entry).unwrap();
        let file = std::fs::File::options().write(true).open(&entry).unwrap();
        for (offset, _) in segment
            .chunks(64)
            .enumerate()
            .filter(|(_, chunk)| *chunk == bytes)
        {
            file.write_all_at(&[bytes[7] ^ 1], offset as u64 * 64 + 7)
                .unwrap();
            occurrences += 1;
        }
    }
    occurrences
}

#[test]
fn damaged_copy_is_rebuilt_in_place() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let row = cluster
            .rows()
            .await
            .into_iter()
            .find(|row| row.shard_bytes() > 50_000)
            .unwrap();
        let index = ShardIndex::new(4).unwrap();
        let home = map.home(&row, index).unwrap();
        let node = map.node_of(home).unwrap().0;
        // The row does not identify the object, so try the payloads of all objects.
        let rotten: usize = (0..20)
            .map(|number| {
                corrupt(
                    &cluster.target_dir(node),
                    &payload(number * 100 + 4, row.shard_bytes())[..64],
                )
            })
            .sum();
        assert!(rotten >= 1);
        let repairs: Vec<_> = cluster
            .nodes
            .values()
            .map(|running| running.node.repair(cluster.metadata.clone()))
            .collect();
        let target = cluster.nodes[&node].node.target(home).unwrap();
        let verify = async || {
            let shard = ShardKey {
                stripe: row.id,
                index,
                digest: row.digests[index.get()],
            };
            target.verify_async(shard).await
        };
        assert!(verify().await.is_err(), "the copy should be corrupt");
        assert!(
            target
                .damaged()
                .iter()
                .any(|damaged| damaged.stripe == row.id)
        );
        let started = Instant::now();
        while verify().await.is_err() {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(target.damaged(), []);
        drop(repairs);
        drop(target);
        cluster.shut_down().await;
    });
}

/// Repair verifies the reconstructed shard, not its ten sources. On a mismatch it verifies the
/// sources, and rebuilds the corrupt one too.
#[test]
fn shard_is_rebuilt_despite_undetected_rot_in_a_source() {
    const STRIPES: u64 = 8;
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for number in 0..STRIPES {
            cluster.put(number, 40_000).await;
        }
        let map = cluster.metadata.refresh_map().await.unwrap();
        let [missing, rotten] = [0, 4].map(|index| ShardIndex::new(index).unwrap());
        let (mut lost, mut corrupted_count) = (Vec::new(), 0);
        for row in cluster.rows().await {
            let [home, other] = [missing, rotten].map(|index| map.home(&row, index).unwrap());
            let dir = cluster.target_dir(map.node_of(other).unwrap().0);
            corrupted_count += (0..STRIPES)
                .map(|number| corrupt(&dir, &payload(number * 100 + 4, 40_000)[..64]))
                .sum::<usize>();
            let target = cluster.nodes[&map.node_of(home).unwrap().0]
                .node
                .target(home)
                .unwrap();
            let key = ShardKey {
                stripe: row.id,
                index: missing,
                digest: row.digests[missing.get()],
            };
            target.delete_async(vec![key]).await.unwrap();
            target.mark_missing(key);
            lost.push((target, key));
        }
        assert_eq!(
            (lost.len(), corrupted_count),
            (STRIPES as usize, STRIPES as usize)
        );
        let repairs: Vec<_> = cluster
            .nodes
            .values()
            .map(|running| running.node.repair(cluster.metadata.clone()))
            .collect();
        let started = Instant::now();
        for (target, key) in lost {
            while target.verify_async(key).await != Ok(()) {
                assert!(started.elapsed() < REPAIR_TIMEOUT, "{key:?}");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        // Each stripe reads a different ten of its thirteen sources, so most corrupt copies are
        // read.
        while repairs
            .iter()
            .map(|repair| repair.progress().shards_rebuilt)
            .sum::<u64>()
            <= STRIPES
        {
            assert!(
                started.elapsed() < REPAIR_TIMEOUT,
                "no corrupt copy was found"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop(repairs);
        cluster.shut_down().await;
    });
}
