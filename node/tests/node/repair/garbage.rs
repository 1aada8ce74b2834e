//! Garbage collection tests. A *copy* is a shard stored on one particular disk.
//!
//! The disks must end up with exactly the copies that the stripe table references, even while
//! repair runs. Nothing may be deleted while the stripe table may be incomplete, for example after
//! a metadata restore.

use super::*;
use tenfour_metadata_client::api::cluster::{GcProgress, StateMark};
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_node::GarbageCollector;
use tenfour_types::StripeId;

type ShardCopySet = BTreeSet<(DiskId, ShardKey)>;

impl TestCluster {
    fn start_collectors(&self) -> Vec<GarbageCollector> {
        self.nodes
            .values()
            .map(|running_node| running_node.node.start_gc(self.metadata.clone()))
            .collect()
    }

    /// Returns all shard copies on all disks.
    fn stored_copies(&self) -> ShardCopySet {
        let mut stored_copies = ShardCopySet::new();
        for status in self
            .nodes
            .values()
            .flat_map(|running_node| running_node.node.disk_statuses())
        {
            let node_id = self.metadata.map().node_of(status.disk).unwrap();
            let disk_store = self.nodes[&node_id.0].node.disk(status.disk).unwrap();
            let page = disk_store.list_copies(None, 1 << 20).unwrap();
            assert_eq!(page.next_cursor, None);
            stored_copies.extend(page.copies.into_iter().map(|copy| (status.disk, copy.key)));
        }
        stored_copies
    }

    /// Returns the copies that the stripe table references.
    async fn referenced_copies(&self) -> ShardCopySet {
        let map = self.metadata.refresh_map().await.unwrap();
        let copies_referenced_by = |row: StripeRow| {
            let map = Arc::clone(&map);
            ShardIndex::all().map(move |shard_index| {
                let disk_id = row
                    .override_for(shard_index)
                    .or(map.home_disk_of(&row, shard_index))
                    .unwrap();
                (
                    disk_id,
                    ShardKey {
                        stripe: row.id,
                        index: shard_index,
                        digest: row.digests[shard_index.get()],
                    },
                )
            })
        };
        self.stripe_rows()
            .await
            .into_iter()
            .flat_map(copies_referenced_by)
            .collect()
    }

    /// Waits until at most `max_stripe_count` rows remain in the stripe table.
    async fn wait_for_stripe_removal(&self, max_stripe_count: usize) {
        let started_at = Instant::now();
        while self.stripe_rows().await.len() > max_stripe_count {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the disks hold exactly the referenced copies.
    async fn wait_until_collected(&self) {
        let started_at = Instant::now();
        loop {
            let initial_map = self.metadata.refresh_map().await.unwrap();
            let stored_copies = self.stored_copies();
            let referenced_copies = self.referenced_copies().await;
            if stored_copies == referenced_copies {
                return;
            }
            // Check for lost copies only while the placement is stable. A slot (one shard position
            // of a placement group) may be moving to a disk that has not received its shards yet.
            // The map epoch must also be unchanged, because the balancer may have started new
            // moves.
            let no_slot_is_moving = initial_map
                .groups
                .iter()
                .flat_map(|placement_group| &placement_group.slots)
                .all(|slot| slot.sources.is_empty());
            let lost_copies: Vec<_> = referenced_copies.difference(&stored_copies).collect();
            let is_placement_stable =
                no_slot_is_moving && self.metadata.map().epoch == initial_map.epoch;
            assert!(
                lost_copies.is_empty() || !is_placement_stable,
                "referenced copies are missing: {lost_copies:?}"
            );
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT,
                "unreferenced copies remain: {:?}",
                stored_copies.difference(&referenced_copies)
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn delete_object(&self, object_number: u64) {
        let key = ObjectKey::new(&format!("object-{object_number}")).unwrap();
        let meta_group = self.metadata.group_of(self.bucket.id, &key);
        let command_ticket = self.writer_lease.allocate_command();
        let delete_command = IndexCommand::DeleteObject {
            bucket: self.bucket.id,
            key,
            precondition: Precondition::None,
        };
        let envelope = Envelope {
            id: command_ticket.id(),
            config_version: self.metadata.config().version,
            command: delete_command,
        };
        self.metadata
            .commit(meta_group, envelope)
            .await
            .unwrap()
            .unwrap();
        command_ticket.mark_decided();
    }

    /// Stores a shard copy that no stripe row references.
    async fn store_orphan(&mut self, stripe_id: StripeId, disk_id: u32) {
        let payload = test_payload(9, SHARD_BYTES_MIN);
        let block_crcs = block_sums(&payload);
        let shard_index = ShardIndex::new(3).unwrap();
        let digest = shard_digest(stripe_id, shard_index, payload.len() as u32, &block_crcs);
        let payload_bytes = payload.len() as u32;
        let epoch = self.metadata.map().epoch;
        let header = ShardHeader {
            stripe: stripe_id,
            index: shard_index,
            payload_bytes,
            epoch,
            disk: DiskId(disk_id),
            digest,
        };
        self.store_shard(&header, &block_crcs, &payload, disk_id)
            .await;
    }
}

fn gc_progress(collectors: &[GarbageCollector]) -> Vec<GcProgress> {
    collectors.iter().map(GarbageCollector::progress).collect()
}

/// Waits until every node has completed `extra_rounds` more garbage collection rounds.
async fn wait_for_rounds(collectors: &[GarbageCollector], extra_rounds: u64) {
    let initial_progress = gc_progress(collectors);
    let started_at = Instant::now();
    while gc_progress(collectors).iter().zip(&initial_progress).any(
        |(current_progress, start_progress)| {
            current_progress.rounds < start_progress.rounds + extra_rounds
        },
    ) {
        assert!(
            started_at.elapsed() < REPAIR_TIMEOUT,
            "{:?}",
            gc_progress(collectors)
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn freed_cache_stripes_are_collected_during_a_long_round() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let reply = cluster
            .metadata
            .set_cache(&cluster.bucket.name, Some(std::num::NonZeroU32::MAX))
            .await;
        let Ok(Ok(ClusterSuccess::Bucket(bucket))) = reply else {
            panic!("{reply:?}")
        };
        cluster.bucket = bucket;
        cluster.metadata.refresh_config().await.unwrap();
        for object_number in 0..6 {
            cluster.put_object(object_number, SHARD_BYTES_MIN).await;
        }
        let collectors = cluster.start_collectors();
        // Use up the rate limit of the sweeps, which all nodes share here.
        let job = cluster
            .metadata
            .job(tenfour_metadata_client::jobs::JobKind::Collect);
        job.throttle(1 << 30).await;
        for object_number in [1, 2, 4] {
            cluster.delete_object(object_number).await;
        }
        cluster.wait_for_stripe_removal(3).await;
        cluster.wait_until_collected().await;
        drop(collectors);
        cluster.shut_down().await;
    });
}

#[test]
fn garbage_is_collected_and_open_stripes_are_kept() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        let collectors = cluster.start_collectors();
        // Create two unreferenced copies. One belongs to an open stripe, which has an id and may
        // still be committed. The other is a surplus copy of a committed stripe's shard, like those
        // that hedged writes leave behind.
        let open_stripe_ticket = cluster
            .writer_lease
            .allocate_stripe(tenfour_types::MetaGroupId(1));
        cluster.store_orphan(open_stripe_ticket.id(), 5).await;
        let committed_stripe_id = cluster.stripe_rows().await[0].id;
        let home_disk = cluster
            .metadata
            .map()
            .home_disk_of(&cluster.stripe_rows().await[0], ShardIndex::new(3).unwrap())
            .unwrap();
        cluster
            .store_orphan(committed_stripe_id, home_disk.0 % 14 + 1)
            .await;
        for object_number in 0..5 {
            cluster.put_object(object_number, 4032).await;
            cluster.delete_object(object_number + 10).await;
        }
        cluster.writer_lease.publish_watermarks().await.unwrap();
        wait_for_rounds(&collectors, 2).await;
        let belongs_to_open_stripe =
            |(_, key): &(DiskId, ShardKey)| key.stripe == open_stripe_ticket.id();
        assert_eq!(
            cluster
                .stored_copies()
                .iter()
                .filter(|copy| belongs_to_open_stripe(copy))
                .count(),
            1
        );
        assert_eq!(
            gc_progress(&collectors)
                .iter()
                .map(|progress| progress.copies_undecided)
                .sum::<u64>(),
            1
        );
        drop(open_stripe_ticket);
        cluster.wait_for_stripe_removal(15).await;
        cluster.writer_lease.publish_watermarks().await.unwrap();
        cluster.wait_until_collected().await;
        assert_eq!(cluster.stripe_rows().await.len(), 15);
        // `copies_tombstoned` is updated shortly after the deletion, so wait for the current
        // garbage collection round to end.
        wait_for_rounds(&collectors, 1).await;
        let tombstoned_count: u64 = gc_progress(&collectors)
            .iter()
            .map(|progress| progress.copies_tombstoned)
            .sum();
        assert_eq!(tombstoned_count, 10 * 14 + 2);

        // Simulate a shard that arrives long after its writer's lease has ended.
        let writer_lease = cluster.metadata.acquire_lease("gone").await.unwrap();
        let stripe_id = writer_lease
            .allocate_stripe(tenfour_types::MetaGroupId(2))
            .id();
        writer_lease.end().await.unwrap();
        cluster.store_orphan(stripe_id, 7).await;
        cluster.wait_until_collected().await;
        drop(collectors);
        cluster.shut_down().await;
    });
}

#[test]
fn moving_shards_leaves_no_surplus_copies_and_loses_nothing() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let collectors = cluster.start_collectors();
        cluster.set_heartbeats([3, 9], false).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        cluster.set_heartbeats([3, 9], true).await;
        let repair_tasks: Vec<_> = cluster
            .nodes
            .values()
            .map(|running_node| running_node.node.start_repair(cluster.metadata.clone()))
            .collect();
        for object_number in 0..5 {
            cluster.delete_object(object_number).await;
        }
        cluster.wait_for_stripe_removal(15).await;
        cluster.wait_until_repaired().await;
        cluster.wait_until_collected().await;
        // Mark node 7 `Out` and then `Up`, which moves its shards to other nodes and back. Its old
        // copies are collected once they are rebuilt elsewhere. The node is therefore empty when
        // the shards start to return.
        for state in [NodeState::Out, NodeState::Up] {
            let set_node_state = ClusterCommand::SetNodeState {
                node: NodeId(7),
                state,
            };
            cluster
                .metadata
                .cluster_command(set_node_state)
                .await
                .unwrap()
                .unwrap();
            cluster.wait_until_repaired().await;
            cluster.wait_until_collected().await;
        }
        drop((repair_tasks, collectors));
        cluster.shut_down().await;
    });
}

#[test]
fn gc_deletes_nothing_while_state_mark_is_unrecognised() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let collectors = cluster.start_collectors();
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        cluster.wait_until_collected().await;
        let original_state_mark = match cluster
            .metadata
            .cluster_query(ClusterQuery::StateMark)
            .await
            .unwrap()
        {
            ClusterResponse::StateMark(Some(mark)) => mark,
            other => panic!("{other:?}"),
        };
        // The metadata service has a *state mark*, a random id that changes whenever the service is
        // wiped or restored. Simulate that by changing the mark and then deleting some objects.
        let replace_state_mark = async |old_mark: StateMark, new_mark| {
            let command = ClusterCommand::SetStateMark {
                expected_mark_id: Some(old_mark.id),
                state_mark: new_mark,
            };
            cluster
                .metadata
                .cluster_command(command)
                .await
                .unwrap()
                .unwrap();
        };
        let unknown_mark = StateMark {
            id: 1,
            adopts_all_shards: false,
        };
        replace_state_mark(original_state_mark, unknown_mark).await;
        let initial_copies = cluster.stored_copies();
        for object_number in 0..10 {
            cluster.delete_object(object_number).await;
        }
        cluster.wait_for_stripe_removal(10).await;
        while gc_progress(&collectors)
            .iter()
            .any(|progress| progress.disks_suspended == 0)
        {
            wait_for_rounds(&collectors, 1).await;
        }
        assert_eq!(cluster.stored_copies(), initial_copies);
        replace_state_mark(
            unknown_mark,
            StateMark {
                id: 2,
                adopts_all_shards: true,
            },
        )
        .await;
        cluster.wait_until_collected().await;
        assert_eq!(cluster.stored_copies().len(), 10 * 14);
        drop(collectors);
        cluster.shut_down().await;
    });
}

#[test]
fn node_with_used_disks_rejects_reinitialised_metadata() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let collectors = cluster.start_collectors();
        wait_for_rounds(&collectors, 1).await;
        drop(collectors);
        // Keep the same metadata client throughout, as a running node does. It still caches the old
        // cluster map after the metadata service is replaced by an empty one.
        let node = &cluster.nodes[&5].node;
        let metadata = &cluster.metadata;
        let find_unknown_disk =
            async || node.find_disk_unknown_to_metadata(metadata).await.unwrap();
        assert_eq!(find_unknown_disk().await, None);
        let listen_address = cluster.metadata_server.local_addr();
        cluster.metadata_server.shutdown().await;
        let new_metadata;
        (cluster.metadata_server, new_metadata) =
            start_metadata_service(&cluster.dir.path().join("new-meta"), listen_address).await;
        assert_eq!(find_unknown_disk().await, Some(DiskId(5)));
        for (adopts_all_shards, expected_unknown_disk) in [(false, Some(DiskId(5))), (true, None)] {
            let expected_mark_id = (adopts_all_shards).then_some(1);
            let state_mark = StateMark {
                id: 1 + u128::from(adopts_all_shards),
                adopts_all_shards,
            };
            new_metadata
                .cluster_command(ClusterCommand::SetStateMark {
                    expected_mark_id,
                    state_mark,
                })
                .await
                .unwrap()
                .unwrap();
            assert_eq!(find_unknown_disk().await, expected_unknown_disk);
        }
        drop(new_metadata);
        cluster.shut_down().await;
    });
}
