//! Tests of scrub together with repair. One scrub cycle must find every kind of damage. Repair must
//! rebuild the damaged shards, and must not rewrite intact ones.

use super::*;
use crate::damaged::{flip_bytes, flush_memtables, list_files};
use std::fs::File;
use std::path::PathBuf;
use tenfour_node::store::FIRST_RECORD_OFFSET;
use tenfour_types::record::RecordStamp;

struct RecordOnDisk {
    segment_path: PathBuf,
    file_offset: u64,
    header: ShardHeader,
    bytes: usize,
}

impl RecordOnDisk {
    fn key(&self) -> ShardKey {
        ShardKey::from(&self.header)
    }
    fn overwrite(&self, offset_in_record: usize, new_contents: &[u8]) {
        let file = File::options()
            .write(true)
            .open(&self.segment_path)
            .unwrap();
        file.write_all_at(new_contents, self.file_offset + offset_in_record as u64)
            .unwrap();
    }
}

/// Returns the shard records in a disk's segment files, sorted by offset.
fn read_records(dir: &Path) -> Vec<RecordOnDisk> {
    let paths = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let is_segment = |path: &PathBuf| {
        path.file_name()
            .unwrap()
            .to_string_lossy()
            .starts_with("segment-")
    };
    let mut shard_records = Vec::new();
    for segment_path in paths.filter(is_segment) {
        let segment_contents = std::fs::read(&segment_path).unwrap();
        for (block_number, block) in segment_contents.chunks(4096).enumerate() {
            if let (Ok(_), Ok(header)) = (
                RecordStamp::read(block, crc64),
                ShardHeader::read(block, crc64),
            ) {
                let record_segment_path = segment_path.clone();
                let file_offset = block_number as u64 * 4096;
                let record_bytes = header.record_bytes();
                shard_records.push(RecordOnDisk {
                    segment_path: record_segment_path,
                    file_offset,
                    header,
                    bytes: record_bytes,
                });
            }
        }
    }
    shard_records.sort_by_key(|record| record.file_offset);
    shard_records
}

/// Damages shards on four nodes, in a different way on each node. No stripe loses more than four
/// shards. Returns the number of damaged shards per node.
async fn damage_shards(cluster: &TestCluster) -> BTreeMap<u32, u64> {
    let records_on_node = |node_number: u32| read_records(&cluster.disk_dir(node_number));
    let mut damaged_count_by_node = BTreeMap::new();

    let records_to_corrupt: Vec<RecordOnDisk> = records_on_node(1).into_iter().step_by(3).collect();
    for (record_index, record) in records_to_corrupt.iter().enumerate() {
        let offset = payload_offset_bytes(record.header.payload_bytes as usize) + record_index;
        let original_byte =
            std::fs::read(&record.segment_path).unwrap()[record.file_offset as usize + offset];
        record.overwrite(offset, &[original_byte ^ (1 << (record_index % 8))]);
    }
    damaged_count_by_node.insert(1, records_to_corrupt.len() as u64);

    // Node 2: simulate a misdirected write. Also simulate a lost write, which leaves a sector's old
    // contents in place.
    let node_records = records_on_node(2);
    let misdirected_block = std::fs::read(&node_records[0].segment_path).unwrap()
        [node_records[0].file_offset as usize..][..4096]
        .to_vec();
    node_records[1].overwrite(0, &misdirected_block);
    let large_record = node_records
        .iter()
        .skip(2)
        .find(|record| record.bytes > 8192)
        .unwrap();
    large_record.overwrite(large_record.bytes - 8192, &[0; 4096]);
    damaged_count_by_node.insert(2, 2);

    // Node 3: simulate a torn write, and delete a shard that its stripe row still references.
    let node_records = records_on_node(3);
    let torn_record = node_records
        .iter()
        .find(|record| record.bytes > 8192)
        .unwrap();
    torn_record.overwrite(
        torn_record.bytes / 8192 * 4096,
        &vec![0; torn_record.bytes - torn_record.bytes / 8192 * 4096],
    );
    let lost_key = node_records
        .iter()
        .find(|record| record.key() != torn_record.key())
        .unwrap()
        .key();
    cluster.nodes[&3]
        .node
        .disk(DiskId(3))
        .unwrap()
        .delete_async(vec![lost_key])
        .await
        .unwrap();
    damaged_count_by_node.insert(3, 2);

    let node_records = records_on_node(4);
    File::options()
        .write(true)
        .open(&node_records[0].segment_path)
        .unwrap()
        .set_len(FIRST_RECORD_OFFSET.into())
        .unwrap();
    damaged_count_by_node.insert(4, node_records.len() as u64);
    damaged_count_by_node
}

#[test]
fn one_cycle_finds_all_damage_and_rewrites_no_intact_shard() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        let damaged_count_by_node = damage_shards(&cluster).await;
        assert!(
            damaged_count_by_node[&1] >= 6 && damaged_count_by_node[&4] == 20,
            "{damaged_count_by_node:?}"
        );
        let start_tasks = |running_node: &RunningNode| {
            let metadata = &cluster.metadata;
            (
                running_node.node.start_repair(metadata.clone()),
                running_node.node.start_scrub(metadata),
            )
        };
        let tasks: BTreeMap<u32, _> = cluster
            .nodes
            .iter()
            .map(|(node_number, running_node)| (*node_number, start_tasks(running_node)))
            .collect();
        tasks.values().for_each(|(_, scrub)| scrub.request_cycle(1));
        let started_at = Instant::now();
        let expected_rebuild_count =
            |node_number: &u32| damaged_count_by_node.get(node_number).copied().unwrap_or(0);
        while !tasks.iter().all(|(node_number, (repair, scrub))| {
            let scrub_progress = scrub.progress();
            // Also wait for `shards_rebuilt`, which is updated shortly after the rebuilt shard is
            // stored.
            scrub_progress.completed_request == 1
                && scrub_progress.pending_rebuilds == 0
                && repair.progress().shards_rebuilt >= expected_rebuild_count(node_number)
        }) {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (node_number, (repair, scrub)) in &tasks {
            let scrub_progress = scrub.progress();
            let expected_count = expected_rebuild_count(node_number);
            assert_eq!(
                scrub_progress.damaged_shards + scrub_progress.missing_shards,
                expected_count,
                "node {node_number}: {scrub_progress:?}"
            );
            assert_eq!(
                scrub_progress.missing_shards,
                u64::from(*node_number == 3),
                "node {node_number}: {scrub_progress:?}"
            );
            assert_eq!(
                repair.progress().shards_rebuilt,
                expected_count,
                "node {node_number}"
            );
        }
        cluster.wait_until_repaired().await;
        drop(tasks);
        cluster.shut_down().await;
    });
}

#[test]
fn scrub_cycle_ends_even_if_writes_outpace_it() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        let bytes_per_second = cluster.nodes[&1].node.disk_statuses()[0].used_bytes;
        cluster.scrub_config = ScrubConfig {
            cycle: None,
            bytes_per_second,
        };
        cluster.stop_node(1).await;
        cluster.start_node(1, 1).await;
        let scrub = cluster.nodes[&1].node.start_scrub(&cluster.metadata);
        scrub.request_cycle(1);
        let started_at = Instant::now();
        let mut object_number = 100;
        while scrub.progress().completed_request < 1 {
            cluster.put_object(object_number, 100_032).await;
            object_number += 1;
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT / 2,
                "{:?}",
                scrub.progress()
            );
        }
        assert!(
            scrub.progress().intact_shards <= 20,
            "the scrub read shards written during the cycle: {:?}",
            scrub.progress()
        );
        drop(scrub);
        cluster.shut_down().await;
    });
}

#[test]
fn shard_index_rebuild_does_not_trigger_repair_or_garbage_collection() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        cluster.stop_node(5).await;
        let index_dir = cluster.disk_dir(5).join("index");
        flush_memtables(&index_dir, &["rows", "meta"]).unwrap();
        cluster.start_node(5, 5).await;
        for path in list_files(&index_dir.join("keyspaces")) {
            let length = path.metadata().unwrap().len();
            (0..length)
                .step_by(64)
                .for_each(|offset| flip_bytes(&path, offset));
        }
        let start_tasks = |running_node: &RunningNode| {
            let node = &running_node.node;
            let metadata = &cluster.metadata;
            (
                node.start_repair(metadata.clone()),
                node.start_scrub(metadata),
                node.start_gc(metadata.clone()),
            )
        };
        let tasks: BTreeMap<u32, _> = cluster
            .nodes
            .iter()
            .map(|(node_number, running_node)| (*node_number, start_tasks(running_node)))
            .collect();
        tasks
            .values()
            .for_each(|(_, scrub, _)| scrub.request_cycle(1));
        let started_at = Instant::now();
        while !tasks.values().all(|(_, scrub, garbage_collector)| {
            scrub.progress().completed_request == 1 && garbage_collector.progress().rounds > 0
        }) {
            assert!(started_at.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (node_number, (repair, scrub, garbage_collector)) in &tasks {
            let scrub_progress = scrub.progress();
            assert_eq!(
                (
                    scrub_progress.damaged_shards,
                    scrub_progress.unreadable_shards,
                    scrub_progress.missing_shards
                ),
                (0, 0, 0),
                "node {node_number}"
            );
            assert_eq!(repair.progress().shards_rebuilt, 0, "node {node_number}");
            assert_eq!(
                garbage_collector.progress().copies_tombstoned,
                0,
                "node {node_number}"
            );
        }
        cluster.wait_until_repaired().await;
        drop(tasks);
        cluster.shut_down().await;
    });
}
