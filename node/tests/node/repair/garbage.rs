//! Garbage collection tests: the disks converge to exactly the shards in the stripe table, even
//! while repair runs, and nothing is deleted based on a metadata state that may be incomplete.

use super::*;
use tenfour_metadata_client::api::cluster::{GcProgress, StateMark};
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse};
use tenfour_node::Collector;
use tenfour_types::StripeId;

type Copies = BTreeSet<(TargetId, ShardKey)>;

impl Cluster {
    fn collectors(&self) -> Vec<Collector> {
        self.nodes
            .values()
            .map(|running| running.node.collect(self.metadata.clone()))
            .collect()
    }

    /// All copies on all disks.
    fn copies(&self) -> Copies {
        let mut stored_copies = Copies::new();
        for status in self
            .nodes
            .values()
            .flat_map(|running| running.node.targets())
        {
            let node = self.metadata.map().node_of(status.target).unwrap();
            let target = self.nodes[&node.0].node.target(status.target).unwrap();
            let page = target.copies(None, 1 << 20).unwrap();
            assert_eq!(page.next, None);
            stored_copies.extend(
                page.copies
                    .into_iter()
                    .map(|copy| (status.target, copy.key)),
            );
        }
        stored_copies
    }

    /// Returns the copies that the stripe table references.
    async fn referenced(&self) -> Copies {
        let map = self.metadata.refresh_map().await.unwrap();
        let copies_of = |row: StripeRow| {
            let map = Arc::clone(&map);
            ShardIndex::all().map(move |index| {
                let target = row.override_for(index).or(map.home(&row, index)).unwrap();
                (
                    target,
                    ShardKey {
                        stripe: row.id,
                        index,
                        digest: row.digests[index.get()],
                    },
                )
            })
        };
        self.rows().await.into_iter().flat_map(copies_of).collect()
    }

    /// Waits until at most `max_stripes` rows remain in the stripe table.
    async fn wait_for_release(&self, stripes: usize) {
        let started = Instant::now();
        while self.rows().await.len() > stripes {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the disks hold exactly the referenced copies.
    async fn wait_until_collected(&self) {
        let started = Instant::now();
        loop {
            let before = self.metadata.refresh_map().await.unwrap();
            let (stored_copies, referenced) = (self.copies(), self.referenced().await);
            if stored_copies == referenced {
                return;
            }
            // A shard may not be at home yet while its slot is moving, and the balancer moves slots
            // in batches.
            let is_repaired = before
                .groups
                .iter()
                .flat_map(|row| &row.slots)
                .all(|slot| slot.sources.is_empty());
            let lost: Vec<_> = referenced.difference(&stored_copies).collect();
            let is_stable = is_repaired && self.metadata.map().epoch == before.epoch;
            assert!(
                lost.is_empty() || !is_stable,
                "referenced copies are missing: {lost:?}"
            );
            assert!(
                started.elapsed() < REPAIR_TIMEOUT,
                "unreferenced copies remain: {:?}",
                stored_copies.difference(&referenced)
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn delete(&self, number: u64) {
        let key = ObjectKey::new(&format!("object-{number}")).unwrap();
        let group = self.metadata.group_of(self.bucket.id, &key);
        let command = self.lease.command();
        let delete = IndexCommand::DeleteObject {
            bucket: self.bucket.id,
            key,
            precondition: Precondition::None,
        };
        let envelope = Envelope {
            id: command.id(),
            config: self.metadata.config().version,
            command: delete,
        };
        self.metadata
            .commit(group, envelope)
            .await
            .unwrap()
            .unwrap();
        command.mark_decided();
    }

    /// Stores a shard that no commit references.
    async fn store_orphan(&mut self, stripe: StripeId, target: u32) {
        let shard = payload(9, SHARD_BYTES_MIN);
        let (sums, index) = (block_sums(&shard), ShardIndex::new(3).unwrap());
        let digest = shard_digest(stripe, index, shard.len() as u32, &sums);
        let (payload_bytes, epoch) = (shard.len() as u32, self.metadata.map().epoch);
        let header = ShardHeader {
            stripe,
            index,
            payload_bytes,
            epoch,
            target: TargetId(target),
            digest,
        };
        self.store(&header, &sums, &shard, target).await;
    }
}

fn progress_of(collectors: &[Collector]) -> Vec<GcProgress> {
    collectors.iter().map(Collector::progress).collect()
}

/// Waits until every node has completed `extra_rounds` further rounds.
async fn wait_for_rounds(collectors: &[Collector], extra_rounds: u64) {
    let before = progress_of(collectors);
    let started = Instant::now();
    while progress_of(collectors)
        .iter()
        .zip(&before)
        .any(|(current, before)| current.rounds < before.rounds + extra_rounds)
    {
        assert!(
            started.elapsed() < REPAIR_TIMEOUT,
            "{:?}",
            progress_of(collectors)
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn garbage_is_collected_and_open_stripes_are_kept() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        let collectors = cluster.collectors();
        // Two orphans: a shard of an open stripe, which may still be committed, and a surplus copy
        // as left by a hedged write.
        let open = cluster.lease.stripe(tenfour_types::MetaGroupId(1));
        cluster.store_orphan(open.id(), 5).await;
        let committed = cluster.rows().await[0].id;
        let home = cluster
            .metadata
            .map()
            .home(&cluster.rows().await[0], ShardIndex::new(3).unwrap())
            .unwrap();
        cluster.store_orphan(committed, home.0 % 14 + 1).await;
        for number in 0..5 {
            cluster.put(number, 4032).await;
            cluster.delete(number + 10).await;
        }
        cluster.lease.publish().await.unwrap();
        wait_for_rounds(&collectors, 2).await;
        let is_open = |(_, key): &(TargetId, ShardKey)| key.stripe == open.id();
        assert_eq!(
            cluster.copies().iter().filter(|copy| is_open(copy)).count(),
            1
        );
        assert_eq!(
            progress_of(&collectors)
                .iter()
                .map(|progress| progress.copies_open)
                .sum::<u64>(),
            1
        );
        drop(open);
        cluster.wait_for_release(15).await;
        cluster.lease.publish().await.unwrap();
        cluster.wait_until_collected().await;
        assert_eq!(cluster.rows().await.len(), 15);
        // The counter is updated shortly after the deletion, within the same round.
        wait_for_rounds(&collectors, 1).await;
        let tombstoned: u64 = progress_of(&collectors)
            .iter()
            .map(|progress| progress.copies_buried)
            .sum();
        assert_eq!(tombstoned, 10 * 14 + 2);

        // A late record arrives long after its lease has ended.
        let ended_lease = cluster.metadata.lease("gone").await.unwrap();
        let stripe = ended_lease.stripe(tenfour_types::MetaGroupId(2)).id();
        ended_lease.end().await.unwrap();
        cluster.store_orphan(stripe, 7).await;
        cluster.wait_until_collected().await;
        drop(collectors);
        cluster.shut_down().await;
    });
}

#[test]
fn shards_moved_home_leave_no_copies_and_lose_nothing() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let collectors = cluster.collectors();
        cluster.set_heartbeats([3, 9], false).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        cluster.set_heartbeats([3, 9], true).await;
        let repairs: Vec<_> = cluster
            .nodes
            .values()
            .map(|running| running.node.repair(cluster.metadata.clone()))
            .collect();
        for number in 0..5 {
            cluster.delete(number).await;
        }
        cluster.wait_for_release(15).await;
        cluster.wait_until_repaired().await;
        cluster.wait_until_collected().await;
        // A moved slot's old copies are collected once it is repaired elsewhere, so none are left
        // when it moves back.
        for state in [NodeState::Out, NodeState::Up] {
            let move_slots = ClusterCommand::SetNodeState {
                node: NodeId(7),
                state,
            };
            cluster.metadata.cluster(move_slots).await.unwrap().unwrap();
            cluster.wait_until_repaired().await;
            cluster.wait_until_collected().await;
        }
        drop((repairs, collectors));
        cluster.shut_down().await;
    });
}

#[test]
fn unknown_metadata_state_deletes_nothing() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let collectors = cluster.collectors();
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        cluster.wait_until_collected().await;
        let mark = match cluster
            .metadata
            .cluster_query(ClusterQuery::StateMark)
            .await
            .unwrap()
        {
            ClusterResponse::StateMark(Some(mark)) => mark,
            other => panic!("{other:?}"),
        };
        // Simulate a metadata service that was wiped or restored: it has a different mark and does
        // not know some objects.
        let set_mark = async |replaces: StateMark, mark| {
            let command = ClusterCommand::SetStateMark {
                replaces: Some(replaces.mark),
                state_mark: mark,
            };
            cluster.metadata.cluster(command).await.unwrap().unwrap();
        };
        let other = StateMark {
            mark: 1,
            adopts_all: false,
        };
        set_mark(mark, other).await;
        let before = cluster.copies();
        for number in 0..10 {
            cluster.delete(number).await;
        }
        cluster.wait_for_release(10).await;
        while progress_of(&collectors)
            .iter()
            .any(|progress| progress.targets_barred == 0)
        {
            wait_for_rounds(&collectors, 1).await;
        }
        assert_eq!(cluster.copies(), before);
        set_mark(
            other,
            StateMark {
                mark: 2,
                adopts_all: true,
            },
        )
        .await;
        cluster.wait_until_collected().await;
        assert_eq!(cluster.copies().len(), 10 * 14);
        drop(collectors);
        cluster.shut_down().await;
    });
}

#[test]
fn node_with_used_disks_rejects_reinitialised_metadata() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let collectors = cluster.collectors();
        wait_for_rounds(&collectors, 1).await;
        drop(collectors);
        // Keep one handle throughout, as a running node does: it still caches the lost service's
        // map.
        let (node, metadata) = (&cluster.nodes[&5].node, &cluster.metadata);
        let unknown_target = async || node.unknown_to_metadata(metadata).await.unwrap();
        assert_eq!(unknown_target().await, None);
        let listen = cluster.server.local_addr();
        cluster.server.shutdown().await;
        let new_metadata;
        (cluster.server, new_metadata) =
            start_metadata(&cluster.dir.path().join("anew"), listen).await;
        assert_eq!(unknown_target().await, Some(TargetId(5)));
        for (adopts_all, expected) in [(false, Some(TargetId(5))), (true, None)] {
            let replaces = (adopts_all).then_some(1);
            let mark = StateMark {
                mark: 1 + u128::from(adopts_all),
                adopts_all,
            };
            new_metadata
                .cluster(ClusterCommand::SetStateMark {
                    replaces,
                    state_mark: mark,
                })
                .await
                .unwrap()
                .unwrap();
            assert_eq!(unknown_target().await, expected);
        }
        drop(new_metadata);
        cluster.shut_down().await;
    });
}
