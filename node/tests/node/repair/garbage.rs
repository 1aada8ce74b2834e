//! Garbage collection on the same cluster: the disks come to hold exactly what the stripe table names, beside repair, and nothing is
//! deleted on the word of a metadata service that may not know.

use super::*;
use tenfour_metadata_client::api::cluster::{CollectProgress, Founding};
use tenfour_metadata_client::api::{ClusterAnswer, ClusterQuery};
use tenfour_node::Collector;
use tenfour_types::StripeId;

type Copies = BTreeSet<(TargetId, ShardKey)>;

impl Cluster {
    fn collectors(&self) -> Vec<Collector> {
        self.nodes.values().map(|running| running.node.collect(self.metadata.clone())).collect()
    }

    /// All copies on all disks.
    fn copies(&self) -> Copies {
        let mut found = Copies::new();
        for status in self.nodes.values().flat_map(|running| running.node.targets()) {
            let node = self.metadata.map().node_of(status.target).unwrap();
            let target = self.nodes[&node.0].node.target(status.target).unwrap();
            let page = target.copies(None, 1 << 20).unwrap();
            assert_eq!(page.next, None);
            found.extend(page.copies.into_iter().map(|held| (status.target, held.key)));
        }
        found
    }

    /// The copies that the stripe table names.
    async fn named(&self) -> Copies {
        let map = self.metadata.refresh_map().await.unwrap();
        let of = |row: StripeRow| {
            let map = Arc::clone(&map);
            ShardIndex::all().map(move |index| {
                let target = row.override_of(index).or(map.home(&row, index)).unwrap();
                (target, ShardKey { stripe: row.id, index, digest: row.digests[index.get()] })
            })
        };
        self.rows().await.into_iter().flat_map(of).collect()
    }

    /// Waits until metadata has let go of all stripes but so many.
    async fn let_go(&self, stripes: usize) {
        let began = Instant::now();
        while self.rows().await.len() > stripes {
            assert!(began.elapsed() < HEALED_WITHIN);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the disks hold what is named, and nothing else.
    async fn tidy(&self) {
        let began = Instant::now();
        loop {
            let before = self.metadata.refresh_map().await.unwrap();
            let (found, named) = (self.copies(), self.named().await);
            if found == named {
                return;
            }
            // A shard whose slot is moving need not be at home yet: the balancer moves some slots after others.
            let is_whole =
                before.groups.iter().flat_map(|row| &row.slots).all(|slot| slot.sources.is_empty());
            let lost: Vec<_> = named.difference(&found).collect();
            let is_still = is_whole && self.metadata.map().epoch == before.epoch;
            assert!(lost.is_empty() || !is_still, "needed, and gone: {lost:?}");
            assert!(began.elapsed() < HEALED_WITHIN, "not needed: {:?}", found.difference(&named));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn delete(&self, number: u64) {
        let key = ObjectKey::new(&format!("object-{number}")).unwrap();
        let group = self.metadata.group_of(self.bucket.id, &key);
        let command = self.lease.command();
        let delete =
            IndexCommand::DeleteObject { bucket: self.bucket.id, key, precondition: Precondition::None };
        let envelope = Envelope { id: command.id(), config: self.metadata.config().version, command: delete };
        self.metadata.commit(group, envelope).await.unwrap().unwrap();
        command.decided();
    }

    /// Stores a shard that no commit names.
    async fn stray(&mut self, stripe: StripeId, target: u32) {
        let shard = payload(9, SHARD_BYTES_MIN);
        let (sums, index) = (block_sums(&shard), ShardIndex::new(3).unwrap());
        let digest = shard_digest(stripe, index, shard.len() as u32, &sums);
        let (payload_bytes, epoch) = (shard.len() as u32, self.metadata.map().epoch);
        let header = ShardHeader { stripe, index, payload_bytes, epoch, target: TargetId(target), digest };
        self.store(&header, &sums, &shard, target).await;
    }
}

fn all(collectors: &[Collector]) -> Vec<CollectProgress> {
    collectors.iter().map(Collector::progress).collect()
}

/// Every node has looked at everything so often.
async fn rounds(collectors: &[Collector], more: u64) {
    let before = all(collectors);
    let began = Instant::now();
    while all(collectors).iter().zip(&before).any(|(now, before)| now.rounds < before.rounds + more) {
        assert!(began.elapsed() < HEALED_WITHIN, "{:?}", all(collectors));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn what_was_replaced_deleted_or_never_committed_goes_and_what_a_commit_may_still_name_stays() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in sizes() {
            cluster.put(number, bytes).await;
        }
        let collectors = cluster.collectors();
        // Under way: a commit may come. And beside a good shard: a second copy, as a hedged write leaves it.
        let open = cluster.lease.stripe(tenfour_types::MetaGroupId(1));
        cluster.stray(open.id(), 5).await;
        let committed = cluster.rows().await[0].id;
        let home =
            cluster.metadata.map().home(&cluster.rows().await[0], ShardIndex::new(3).unwrap()).unwrap();
        cluster.stray(committed, home.0 % 14 + 1).await;
        for number in 0..5 {
            cluster.put(number, 4032).await;
            cluster.delete(number + 10).await;
        }
        cluster.lease.publish().await.unwrap();
        rounds(&collectors, 2).await;
        let is_open = |(_, key): &(TargetId, ShardKey)| key.stripe == open.id();
        assert_eq!(cluster.copies().iter().filter(|copy| is_open(copy)).count(), 1);
        assert_eq!(all(&collectors).iter().map(|each| each.copies_open).sum::<u64>(), 1);
        drop(open);
        cluster.let_go(15).await;
        cluster.lease.publish().await.unwrap();
        cluster.tidy().await;
        assert_eq!(cluster.rows().await.len(), 15);
        // Copies are counted a moment after they are gone: in the same round.
        rounds(&collectors, 1).await;
        let buried: u64 = all(&collectors).iter().map(|each| each.copies_buried).sum();
        assert_eq!(buried, 10 * 14 + 2);

        // A straggler's record comes when its lease is long dead.
        let late = cluster.metadata.lease("gone").await.unwrap();
        let stripe = late.stripe(tenfour_types::MetaGroupId(2)).id();
        late.end().await.unwrap();
        cluster.stray(stripe, 7).await;
        cluster.tidy().await;
        drop(collectors);
        cluster.end().await;
    });
}

#[test]
fn shards_that_repair_brings_home_leave_nothing_behind_and_lose_nothing() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let collectors = cluster.collectors();
        cluster.beat_of([3, 9], false).await;
        for (number, bytes) in sizes() {
            cluster.put(number, bytes).await;
        }
        cluster.beat_of([3, 9], true).await;
        let repairs: Vec<_> =
            cluster.nodes.values().map(|running| running.node.repair(cluster.metadata.clone())).collect();
        for number in 0..5 {
            cluster.delete(number).await;
        }
        cluster.let_go(15).await;
        cluster.healed().await;
        cluster.tidy().await;
        // A slot that moves leaves its copies to be collected once it is whole elsewhere, and finds none when it comes back.
        for state in [NodeState::Out, NodeState::Up] {
            let move_slots = ClusterCommand::SetNodeState { node: NodeId(7), state };
            cluster.metadata.cluster(move_slots).await.unwrap().unwrap();
            cluster.healed().await;
            cluster.tidy().await;
        }
        drop((repairs, collectors));
        cluster.end().await;
    });
}

#[test]
fn nothing_is_deleted_on_the_word_of_a_state_that_the_disks_do_not_know() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let collectors = cluster.collectors();
        for (number, bytes) in sizes() {
            cluster.put(number, bytes).await;
        }
        cluster.tidy().await;
        let founding = match cluster.metadata.cluster_query(ClusterQuery::Founding).await.unwrap() {
            ClusterAnswer::Founding(Some(founding)) => founding,
            other => panic!("{other:?}"),
        };
        // As a service that lost everything, or was restored: another mark, and objects that it does not know.
        let found = async |replaces: Founding, founding| {
            let command = ClusterCommand::Found { replaces: Some(replaces.mark), founding };
            cluster.metadata.cluster(command).await.unwrap().unwrap();
        };
        let other = Founding { mark: 1, adopts_all: false };
        found(founding, other).await;
        let before = cluster.copies();
        for number in 0..10 {
            cluster.delete(number).await;
        }
        cluster.let_go(10).await;
        while all(&collectors).iter().any(|each| each.targets_barred == 0) {
            rounds(&collectors, 1).await;
        }
        assert_eq!(cluster.copies(), before);
        found(other, Founding { mark: 2, adopts_all: true }).await;
        cluster.tidy().await;
        assert_eq!(cluster.copies().len(), 10 * 14);
        drop(collectors);
        cluster.end().await;
    });
}

#[test]
fn a_node_whose_disks_served_before_joins_no_metadata_that_was_begun_anew() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        let collectors = cluster.collectors();
        rounds(&collectors, 1).await;
        drop(collectors);
        // One handle throughout, as in a node that runs: it keeps the map of the service that is lost.
        let (node, metadata) = (&cluster.nodes[&5].node, &cluster.metadata);
        let forgotten = async || node.forgotten(metadata).await.unwrap();
        assert_eq!(forgotten().await, None);
        let listen = cluster.server.local_addr();
        cluster.server.shutdown().await;
        let anew;
        (cluster.server, anew) = begin_metadata(&cluster.folder.path().join("anew"), listen).await;
        assert_eq!(forgotten().await, Some(TargetId(5)));
        for (adopts_all, expected) in [(false, Some(TargetId(5))), (true, None)] {
            let replaces = (adopts_all).then_some(1);
            let founding = Founding { mark: 1 + u128::from(adopts_all), adopts_all };
            anew.cluster(ClusterCommand::Found { replaces, founding }).await.unwrap().unwrap();
            assert_eq!(forgotten().await, expected);
        }
        drop(anew);
        cluster.end().await;
    });
}
