//! Tests the repair of metadata backups, whose stripes have no rows.

use super::{REPAIR_TIMEOUT, TestCluster, cluster_key, run_over_shm};
use crate::support::{CLUSTER, test_payload};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_erasure::{best_codec, block_sums, reconstruct_shortened};
use tenfour_metadata_client::api::backup::BackupAudit;
use tenfour_metadata_client::api::claims::NodeClaim;
use tenfour_metadata_client::api::{BackupInfo, ClusterCommand, queries};
use tenfour_metadata_client::backup::{Catalogue, ChunkSealer, GroupSnapshot, chunk_stripe_id};
use tenfour_node::offline_recovery::RecoveryDisks;
use tenfour_node::store::{FIRST_RECORD_OFFSET, segment_file_name};
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::record::{ShardHeader, shard_digest};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, MetaGroupId, Shape, ShardIndex, Wire};

const SNAPSHOT: GroupSnapshot = GroupSnapshot {
    group: MetaGroupId(0),
    applied_index: 1,
    first_chunk_number: 1,
    chunk_count: 1,
    bytes: 50_000,
};

impl TestCluster {
    async fn commit_to_group_0(&self, command: ClusterCommand) {
        let reply = self.metadata.cluster_command(command).await.unwrap();
        reply.unwrap();
    }

    /// Stores backup 1, with shard *i* of each chunk on node *i* + 1.
    async fn store_backup(&mut self, snapshot_bytes: &[u8]) {
        let last_known_number = 0;
        self.commit_to_group_0(ClusterCommand::StartBackup { last_known_number })
            .await;
        let catalogue = Catalogue {
            cluster: CLUSTER,
            number: 1,
            created_ms: 1,
            snapshots: vec![SNAPSHOT],
        };
        let sealer = ChunkSealer::new(&cluster_key(), CLUSTER);
        for (chunk_number, plaintext) in [(1, snapshot_bytes), (0, &catalogue.to_bytes())] {
            let stripe = chunk_stripe_id(1, chunk_number);
            let mut data = sealer.seal(stripe, plaintext).unwrap();
            let shard_bytes = Shape::FULL.shard_bytes(data.len());
            data.resize(shard_bytes * TOTAL_SHARDS, 0);
            let (data_shards, parity_shards) = data.split_at_mut(shard_bytes * DATA_SHARDS);
            let present = std::array::from_fn(|index| data_shards.chunks(shard_bytes).nth(index));
            let mut outputs: Vec<_> = (DATA_SHARDS..)
                .zip(parity_shards.chunks_mut(shard_bytes))
                .collect();
            reconstruct_shortened(&*best_codec(), Shape::FULL, &present, &mut outputs).unwrap();
            for (index, payload) in ShardIndex::all().zip(data.chunks(shard_bytes)) {
                let node_number = index.get() as u32 + 1;
                let block_crcs = block_sums(payload);
                let header = ShardHeader {
                    stripe,
                    index,
                    payload_bytes: shard_bytes as u32,
                    epoch: self.metadata.map().epoch,
                    disk: DiskId(node_number),
                    digest: shard_digest(stripe, index, shard_bytes as u32, &block_crcs),
                };
                self.store_shard(&header, &block_crcs, payload, node_number)
                    .await;
            }
        }
        let backup = BackupInfo {
            number: 1,
            taken_ms: 1,
            bytes: SNAPSHOT.bytes,
            applied_indexes: Vec::new(),
        };
        self.commit_to_group_0(ClusterCommand::FinishBackup { backup })
            .await;
    }

    async fn wait_for_audit(&self, is_expected: impl Fn(&BackupAudit) -> bool) {
        let started_at = Instant::now();
        loop {
            self.metadata.refresh_map().await.unwrap();
            let series = self.metadata.cluster_query(queries::BackupSeries).await;
            let audit = series.unwrap().audit;
            if is_expected(&audit) {
                return;
            }
            assert!(started_at.elapsed() < REPAIR_TIMEOUT, "{audit:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[test]
fn backup_outlives_more_losses_than_it_has_parity() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let snapshot_bytes = test_payload(1, SNAPSHOT.bytes as usize);
        cluster.store_backup(&snapshot_bytes).await;
        // Two data shards and a parity shard are lost with their disks, and another one is damaged.
        for disk in [2, 3, 14].map(DiskId) {
            let command = ClusterCommand::PoisonDisk { disk };
            cluster.commit_to_group_0(command).await;
        }
        let store = cluster.nodes[&4].node.disk(DiskId(4)).unwrap();
        for copy in store.list_copies(None, 10).unwrap().copies {
            store.mark_missing(copy.key);
        }
        drop(store);
        let node = &cluster.nodes[&1].node;
        let repair_task = node.start_repair(cluster.metadata.clone());
        cluster
            .wait_for_audit(|audit| audit.node_tolerance == Some(2) && audit.degraded_count == 0)
            .await;
        drop(repair_task);

        for node_number in 1..=14 {
            cluster.stop_node(node_number).await;
        }
        let dirs: Vec<_> = [1, 4, 7, 8, 9, 10, 11, 12, 13]
            .map(|node_number| cluster.disk_dir(node_number))
            .into();
        let (disks, _) = RecoveryDisks::open(CLUSTER, cluster_key(), &dirs);
        let mut restored_bytes = Vec::new();
        Arc::new(disks)
            .snapshot_reader(1, &SNAPSHOT)
            .read_to_end(&mut restored_bytes)
            .unwrap();
        assert!(restored_bytes == snapshot_bytes);
        cluster.shut_down().await;
    });
}

#[test]
fn damage_outlives_restarts_until_its_node_has_repaired_the_backup() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        let snapshot_bytes = test_payload(1, SNAPSHOT.bytes as usize);
        cluster.store_backup(&snapshot_bytes).await;
        let start_checks = async |cluster: &TestCluster| {
            let node = &cluster.nodes[&4].node;
            let checks = node.start_disk_checks(&cluster.metadata, NodeClaim::default());
            checks.wait_until_settled(REPAIR_TIMEOUT).await;
            (checks, node.disk(DiskId(4)).unwrap())
        };
        // The segment's first record is damaged. A disk check reads only its last.
        let segment_path = cluster.disk_dir(4).join(segment_file_name(0));
        let segment = std::fs::File::options().write(true).open(segment_path);
        let payload_offset = u64::from(FIRST_RECORD_OFFSET) + 2000;
        segment
            .unwrap()
            .write_all_at(&[0; 64], payload_offset)
            .unwrap();
        let (checks, store) = start_checks(&cluster).await;
        let key = store.list_copies(None, 10).unwrap().copies[1].key;
        assert_eq!(store.verify_async(key).await, Err(ShardError::Damaged));
        let findings_path = cluster.disk_dir(4).join("bad-shards");
        wait_until(|| findings_path.exists()).await;
        drop((checks, store));
        cluster.stop_node(4).await;

        cluster.start_node(4, 4).await;
        let (checks, store) = start_checks(&cluster).await;
        assert_eq!(store.damaged_keys(), [key]);
        assert!(checks.complete_disks().is_empty());
        cluster.metadata.refresh_map().await.unwrap();
        let node = &cluster.nodes[&4].node;
        let repair_task = node.start_repair(cluster.metadata.clone());
        wait_until(|| !findings_path.exists()).await;
        assert_eq!(store.verify_async(key).await, Ok(()));
        drop((repair_task, checks, store));
        cluster.shut_down().await;
    });
}

async fn wait_until(condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < REPAIR_TIMEOUT);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
