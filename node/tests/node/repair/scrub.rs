//! Scrub with repair: one cycle finds every kind of damage, the damaged shards are rebuilt, and no
//! others are rewritten.

use super::*;
use crate::damaged::{files, flip, flush};
use std::fs::File;
use std::path::PathBuf;
use tenfour_node::store::FIRST_RECORD;
use tenfour_types::record::Stamp;

struct Record {
    file: PathBuf,
    file_offset: u64,
    header: ShardHeader,
    bytes: usize,
}

impl Record {
    fn key(&self) -> ShardKey {
        ShardKey::from(&self.header)
    }
    fn write(&self, at: usize, bytes: &[u8]) {
        let file = File::options().write(true).open(&self.file).unwrap();
        file.write_all_at(bytes, self.file_offset + at as u64)
            .unwrap();
    }
}

/// Returns the shard records in a disk's segment files, sorted by offset.
fn records(dir: &Path) -> Vec<Record> {
    let names = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let is_segment = |path: &PathBuf| {
        path.file_name()
            .unwrap()
            .to_string_lossy()
            .starts_with("segment-")
    };
    let mut found = Vec::new();
    for file in names.filter(is_segment) {
        let segment = std::fs::read(&file).unwrap();
        for (number, block) in segment.chunks(4096).enumerate() {
            if let (Ok(_), Ok(header)) =
                (Stamp::read(block, crc64), ShardHeader::read(block, crc64))
            {
                let (file, at, bytes) = (file.clone(), number as u64 * 4096, header.record_bytes());
                found.push(Record {
                    file,
                    file_offset: at,
                    header,
                    bytes,
                });
            }
        }
    }
    found.sort_by_key(|record| record.file_offset);
    found
}

/// Damages shards on four nodes, differently on each, so that no stripe loses more than four.
/// Returns the number damaged per node.
async fn damage(cluster: &Cluster) -> BTreeMap<u32, u64> {
    let records_of = |node: u32| records(&cluster.target_dir(node));
    let mut damaged_per_node = BTreeMap::new();

    let rotten: Vec<Record> = records_of(1).into_iter().step_by(3).collect();
    for (bit, record) in rotten.iter().enumerate() {
        let at = header_bytes(record.header.payload_bytes as usize) + bit;
        let byte = std::fs::read(&record.file).unwrap()[record.file_offset as usize + at];
        record.write(at, &[byte ^ (1 << (bit % 8))]);
    }
    damaged_per_node.insert(1, rotten.len() as u64);

    // A misdirected write, and a lost write that leaves the old sector contents.
    let node_records = records_of(2);
    let misdirected = std::fs::read(&node_records[0].file).unwrap()
        [node_records[0].file_offset as usize..][..4096]
        .to_vec();
    node_records[1].write(0, &misdirected);
    let large_record = node_records
        .iter()
        .skip(2)
        .find(|record| record.bytes > 8192)
        .unwrap();
    large_record.write(large_record.bytes - 8192, &[0; 4096]);
    damaged_per_node.insert(2, 2);

    // A torn write, and a missing shard that its stripe row still references.
    let node_records = records_of(3);
    let torn = node_records
        .iter()
        .find(|record| record.bytes > 8192)
        .unwrap();
    torn.write(
        torn.bytes / 8192 * 4096,
        &vec![0; torn.bytes - torn.bytes / 8192 * 4096],
    );
    let lost = node_records
        .iter()
        .find(|record| record.key() != torn.key())
        .unwrap()
        .key();
    cluster.nodes[&3]
        .node
        .target(TargetId(3))
        .unwrap()
        .delete_async(vec![lost])
        .await
        .unwrap();
    damaged_per_node.insert(3, 2);

    let node_records = records_of(4);
    File::options()
        .write(true)
        .open(&node_records[0].file)
        .unwrap()
        .set_len(FIRST_RECORD.into())
        .unwrap();
    damaged_per_node.insert(4, node_records.len() as u64);
    damaged_per_node
}

#[test]
fn one_cycle_finds_all_damage_and_rewrites_no_intact_shard() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        let damaged_per_node = damage(&cluster).await;
        assert!(
            damaged_per_node[&1] >= 6 && damaged_per_node[&4] == 20,
            "{damaged_per_node:?}"
        );
        let start = |running: &RunningNode| {
            let metadata = &cluster.metadata;
            (
                running.node.repair(metadata.clone()),
                running.node.scrub(metadata),
            )
        };
        let running: BTreeMap<u32, _> = cluster
            .nodes
            .iter()
            .map(|(id, node)| (*id, start(node)))
            .collect();
        running
            .values()
            .for_each(|(_, scrub)| scrub.request_cycle(1));
        let started = Instant::now();
        let expected = |node: &u32| damaged_per_node.get(node).copied().unwrap_or(0);
        while !running.iter().all(|(node, (repair, scrub))| {
            let scrubbed = scrub.progress();
            // The counter is updated shortly after the shard is stored.
            scrubbed.fulfilled == 1
                && scrubbed.left == 0
                && repair.progress().shards_rebuilt >= expected(node)
        }) {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (node, (repair, scrub)) in &running {
            let (progress, expected) = (scrub.progress(), expected(node));
            assert_eq!(
                progress.damaged + progress.missing,
                expected,
                "node {node}: {progress:?}"
            );
            assert_eq!(
                progress.missing,
                u64::from(*node == 3),
                "node {node}: {progress:?}"
            );
            assert_eq!(repair.progress().shards_rebuilt, expected, "node {node}");
        }
        cluster.wait_until_repaired().await;
        drop(running);
        cluster.shut_down().await;
    });
}

#[test]
fn cycle_ends_when_writes_outpace_scrub() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        let bytes_per_second = cluster.nodes[&1].node.targets()[0].used_bytes;
        cluster.scrub = ScrubConfig {
            cycle: None,
            bytes_per_second,
        };
        cluster.stop_node(1).await;
        cluster.start_node(1, 1).await;
        let scrub = cluster.nodes[&1].node.scrub(&cluster.metadata);
        scrub.request_cycle(1);
        let started = Instant::now();
        let mut number = 100;
        while scrub.progress().fulfilled < 1 {
            cluster.put(number, 100_032).await;
            number += 1;
            assert!(
                started.elapsed() < REPAIR_TIMEOUT / 2,
                "{:?}",
                scrub.progress()
            );
        }
        assert!(
            scrub.progress().whole <= 20,
            "the scrub read shards written during the cycle: {:?}",
            scrub.progress()
        );
        drop(scrub);
        cluster.shut_down().await;
    });
}

#[test]
fn index_rebuild_causes_no_false_missing_repair_or_gc() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        cluster.stop_node(5).await;
        let index = cluster.target_dir(5).join("index");
        flush(&index, &["rows", "meta"]).unwrap();
        cluster.start_node(5, 5).await;
        for path in files(&index.join("keyspaces")) {
            let length = path.metadata().unwrap().len();
            (0..length).step_by(64).for_each(|at| flip(&path, at));
        }
        let start = |running: &RunningNode| {
            let (node, metadata) = (&running.node, &cluster.metadata);
            (
                node.repair(metadata.clone()),
                node.scrub(metadata),
                node.collect(metadata.clone()),
            )
        };
        let running: BTreeMap<u32, _> = cluster
            .nodes
            .iter()
            .map(|(id, node)| (*id, start(node)))
            .collect();
        running
            .values()
            .for_each(|(_, scrub, _)| scrub.request_cycle(1));
        let started = Instant::now();
        while !running.values().all(|(_, scrub, collector)| {
            scrub.progress().fulfilled == 1 && collector.progress().rounds > 0
        }) {
            assert!(started.elapsed() < REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for (node, (repair, scrub, collector)) in &running {
            let progress = scrub.progress();
            assert_eq!(
                (progress.damaged, progress.unreadable, progress.missing),
                (0, 0, 0),
                "node {node}"
            );
            assert_eq!(repair.progress().shards_rebuilt, 0, "node {node}");
            assert_eq!(collector.progress().copies_buried, 0, "node {node}");
        }
        cluster.wait_until_repaired().await;
        drop(running);
        cluster.shut_down().await;
    });
}
