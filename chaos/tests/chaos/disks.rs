//! Tests that the disk checker finds intact, damaged, missing and orphaned shards in real segment
//! files. The checker compares the disks with the stripe table, which holds the metadata of all
//! stripes. A shard is orphaned if its stripe is not in that table.
//!
//! A disk stores its shards in segment files, one record per shard. The first record in a file
//! starts at offset 8192.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;
use tenfour_chaos::checks::convergence::StripeTable;
use tenfour_chaos::checks::disks::compare_disks;
use tenfour_chaos::checks::survival::{HostDir, StoredShards};
use tenfour_erasure::{block_sums, crc64};
use tenfour_node::disk::{AlignedBuffer, RealDisk};
use tenfour_node::store::{DiskSettings, DiskStore, VerifiedRecord};
use tenfour_placement::{ClusterMap, DiskState, Node, NodeState, plan};
use tenfour_types::record::{
    BLOCK_TABLE_OFFSET, ShardHeader, payload_offset_bytes, record_bytes, shard_digest,
};
use tenfour_types::{
    ClusterId, Digest, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, PlacementGroupId, ShardIndex,
    StripeId, StripeRow,
};

const PAYLOAD_BYTES: usize = 40_000;
const SEGMENT_BYTES: u32 = 1 << 20;

fn numbered_stripe_id(counter: u64) -> StripeId {
    StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(1),
        counter,
    }
}

fn shard_payload(shard_index: ShardIndex) -> Vec<u8> {
    vec![shard_index.get() as u8 + 1; PAYLOAD_BYTES]
}

fn expected_digest(stripe_id: StripeId, shard_index: ShardIndex) -> Digest {
    shard_digest(
        stripe_id,
        shard_index,
        PAYLOAD_BYTES as u32,
        &block_sums(&shard_payload(shard_index)),
    )
}

fn cluster_map() -> ClusterMap {
    let mut map = ClusterMap::default();
    for number in 1..=14 {
        let node = Node {
            endpoints: Vec::new(),
            rack: "r".to_owned(),
            state: NodeState::Up,
        };
        map.nodes.insert(NodeId(number), node);
        let disk = tenfour_placement::Disk {
            node: NodeId(number),
            weight: 1,
            state: DiskState::Up,
        };
        map.disks.insert(DiskId(number), disk);
    }
    map.groups = plan(&map, 1);
    map
}

fn stripe_row(map: &ClusterMap, counter: u64) -> StripeRow {
    let digests: Vec<Digest> = ShardIndex::all()
        .map(|index| expected_digest(numbered_stripe_id(counter), index))
        .collect();
    StripeRow {
        id: numbered_stripe_id(counter),
        group: PlacementGroupId(0),
        epoch: map.epoch,
        data_bytes: 10 * PAYLOAD_BYTES as u32,
        live_bytes: 1,
        digests: digests.try_into().unwrap(),
        overrides: Vec::new(),
    }
}

/// Stores the stripes' shards on the disks of the map's only placement group. Each disk is created
/// in its node's directory.
fn store_shards(cluster_dir: &Path, map: &ClusterMap, stripe_ids: &[StripeId]) {
    for shard_index in ShardIndex::all() {
        let disk_id = map.groups[0].slot(shard_index).disk;
        let disk_dir = cluster_dir
            .join(format!("node-{:02}", disk_id.0))
            .join("target");
        std::fs::create_dir_all(&disk_dir).unwrap();
        let settings = DiskSettings {
            cluster: ClusterId([1; 16]),
            node: NodeId(disk_id.0),
            disk_id,
            capacity_bytes: 4 * u64::from(SEGMENT_BYTES),
            segment_bytes: SEGMENT_BYTES,
        };
        let disk = RealDisk::open_buffered(&disk_dir).unwrap();
        let disk_store = DiskStore::create(disk, settings, Arc::new(|_| {})).unwrap();
        for stripe_id in stripe_ids {
            let payload = shard_payload(shard_index);
            let payload_offset = payload_offset_bytes(PAYLOAD_BYTES);
            let mut record_buffer = AlignedBuffer::zeroed(record_bytes(PAYLOAD_BYTES));
            let header = ShardHeader {
                stripe: *stripe_id,
                index: shard_index,
                payload_bytes: PAYLOAD_BYTES as u32,
                epoch: Epoch(1),
                disk: disk_id,
                digest: expected_digest(*stripe_id, shard_index),
            };
            assert!(header.write(
                &block_sums(&payload),
                crc64,
                &mut record_buffer[..payload_offset]
            ));
            record_buffer[payload_offset..payload_offset + PAYLOAD_BYTES].copy_from_slice(&payload);
            let record = VerifiedRecord::verify(record_buffer, payload_offset + PAYLOAD_BYTES)
                .ok()
                .unwrap();
            let (sender, receiver) = channel();
            disk_store.store_record(
                record,
                Box::new(move |outcome| sender.send(outcome.result.map(drop)).unwrap()),
            );
            assert_eq!(
                receiver.recv_timeout(Duration::from_secs(15)).unwrap(),
                Ok(())
            );
        }
    }
}

#[test]
fn reports_intact_damaged_missing_and_orphaned_shards() {
    let cluster_dir = tempfile::tempdir().unwrap();
    let map = cluster_map();
    store_shards(
        cluster_dir.path(),
        &map,
        &[numbered_stripe_id(1), numbered_stripe_id(2)],
    );
    let stripe_table_with = |rows| StripeTable {
        map: map.clone(),
        rows,
    };
    let full_table = stripe_table_with(vec![stripe_row(&map, 1), stripe_row(&map, 2)]);
    let report = compare_disks(cluster_dir.path(), &full_table).unwrap();
    assert_eq!(
        (
            report.stripe_count,
            report.intact_stripe_count,
            report.orphan_count
        ),
        (2, 2, 0),
        "{report:?}"
    );
    assert!(report.violations(true).is_empty());

    let report = compare_disks(
        cluster_dir.path(),
        &stripe_table_with(vec![stripe_row(&map, 1)]),
    )
    .unwrap();
    assert_eq!((report.intact_stripe_count, report.orphan_count), (1, 14));
    assert!(report.violations(false).is_empty() && report.violations(true).len() == 1);

    let report = compare_disks(
        cluster_dir.path(),
        &stripe_table_with(vec![
            stripe_row(&map, 1),
            stripe_row(&map, 2),
            stripe_row(&map, 3),
        ]),
    )
    .unwrap();
    assert_eq!((report.stripe_count, report.intact_stripe_count), (3, 2));
    assert_eq!(report.violations(true).len(), 1);

    // Flip a bit in the last byte of the first shard on one disk.
    let segment_path = cluster_dir.path().join("node-05/target/segment-00000000");
    let mut segment_contents = std::fs::read(&segment_path).unwrap();
    segment_contents[8192 + payload_offset_bytes(PAYLOAD_BYTES) + PAYLOAD_BYTES - 1] ^= 1;
    std::fs::write(&segment_path, segment_contents).unwrap();
    let report = compare_disks(cluster_dir.path(), &full_table).unwrap();
    assert_eq!(
        (
            report.stripe_count,
            report.intact_stripe_count,
            report.shard_problems.len()
        ),
        (2, 1, 1),
        "{report:?}"
    );
    assert!(
        report.shard_problems[0].contains("is damaged"),
        "{:?}",
        report.shard_problems
    );
}

#[test]
fn tolerance_follows_the_shards_on_the_disks_and_the_real_hosts() {
    let cluster_dir = tempfile::tempdir().unwrap();
    let map = cluster_map();
    store_shards(cluster_dir.path(), &map, &[numbered_stripe_id(1)]);
    let node_dir = |number: usize| cluster_dir.path().join(format!("node-{number:02}"));
    let row = stripe_row(&map, 1);
    let tolerance = |host_count: usize, has_silent_damage: bool| {
        let host_dir = |number| HostDir {
            host: number % host_count,
            path: node_dir(number),
            has_silent_damage,
        };
        let dirs: Vec<HostDir> = (1..=14).map(host_dir).collect();
        let shards = StoredShards::read(&dirs).unwrap();
        let survives = |lost_count: &usize| {
            let stripe = shards.find_endangered_stripe(&map, [&row].into_iter(), *lost_count);
            stripe.is_none()
        };
        (0..14).take_while(survives).last()
    };
    assert_eq!(tolerance(14, false), Some(4));
    assert_eq!(tolerance(7, false), Some(2));
    assert_eq!(tolerance(3, false), Some(0));

    std::fs::remove_file(node_dir(5).join("target/segment-00000000")).unwrap();
    assert_eq!(tolerance(14, false), Some(3));
    let segment_path = node_dir(6).join("target/segment-00000000");
    let mut segment_contents = std::fs::read(&segment_path).unwrap();
    segment_contents[8192 + payload_offset_bytes(PAYLOAD_BYTES)] ^= 1;
    std::fs::write(&segment_path, segment_contents).unwrap();
    assert_eq!(tolerance(14, false), Some(2));
    assert_eq!(tolerance(14, true), Some(4));
}

#[test]
fn damage_is_limited_to_one_record_and_poisoned_disks_have_no_orphans() {
    let cluster_dir = tempfile::tempdir().unwrap();
    let mut map = cluster_map();
    store_shards(
        cluster_dir.path(),
        &map,
        &[numbered_stripe_id(1), numbered_stripe_id(2)],
    );
    // Copy the second record's header into the first record's payload. The checker must not mistake
    // the copied header for the start of a record.
    let segment_path = cluster_dir.path().join("node-05/target/segment-00000000");
    let mut segment_contents = std::fs::read(&segment_path).unwrap();
    let second_record_offset = 8192 + record_bytes(PAYLOAD_BYTES);
    segment_contents.copy_within(
        second_record_offset..second_record_offset + 4096,
        8192 + 4096,
    );
    std::fs::write(&segment_path, segment_contents).unwrap();
    // Flip a bit in a record's table of block checksums, so that a node could no longer read the
    // record.
    let segment_path = cluster_dir.path().join("node-06/target/segment-00000000");
    let mut segment_contents = std::fs::read(&segment_path).unwrap();
    segment_contents[8192 + BLOCK_TABLE_OFFSET] ^= 1;
    std::fs::write(&segment_path, segment_contents).unwrap();
    let rows = vec![stripe_row(&map, 1), stripe_row(&map, 2)];
    let report = compare_disks(
        cluster_dir.path(),
        &StripeTable {
            map: map.clone(),
            rows,
        },
    )
    .unwrap();
    assert_eq!(
        (report.intact_stripe_count, report.shard_problems.len()),
        (1, 2),
        "{report:?}"
    );

    map.disks.get_mut(&DiskId(5)).unwrap().state = DiskState::Poisoned;
    let report = compare_disks(
        cluster_dir.path(),
        &StripeTable {
            map,
            rows: Vec::new(),
        },
    )
    .unwrap();
    assert_eq!(report.orphan_count, 25);
}
