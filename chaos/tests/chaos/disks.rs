//! Tests that the disk checker finds intact, damaged, missing and orphaned shards on real disks.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;
use tenfour_chaos::checks::convergence::StripeTable;
use tenfour_chaos::checks::disks::compare;
use tenfour_erasure::{block_sums, crc64};
use tenfour_node::disk::{AlignedBuffer, RealDisk};
use tenfour_node::store::{Target, TargetSettings, Verified};
use tenfour_placement::{ClusterMap, Node, NodeState, TargetState, plan};
use tenfour_types::record::{ShardHeader, TABLE_OFFSET, header_bytes, record_bytes, shard_digest};
use tenfour_types::{
    ClusterId, Digest, Epoch, GroupId, LeaseId, MetaGroupId, NodeId, ShardIndex, StripeId,
    StripeRow, TargetId,
};

const PAYLOAD_BYTES: usize = 40_000;
const SEGMENT_BYTES: u32 = 1 << 20;

fn stripe(counter: u64) -> StripeId {
    StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(1),
        counter,
    }
}

fn payload(index: ShardIndex) -> Vec<u8> {
    vec![index.get() as u8 + 1; PAYLOAD_BYTES]
}

fn digest(stripe: StripeId, index: ShardIndex) -> Digest {
    shard_digest(
        stripe,
        index,
        PAYLOAD_BYTES as u32,
        &block_sums(&payload(index)),
    )
}

fn map() -> ClusterMap {
    let mut map = ClusterMap::default();
    for number in 1..=14 {
        let node = Node {
            endpoints: Vec::new(),
            rack: "r".to_owned(),
            state: NodeState::Up,
        };
        map.nodes.insert(NodeId(number), node);
        let target = tenfour_placement::Target {
            node: NodeId(number),
            weight: 1,
            state: TargetState::Up,
        };
        map.targets.insert(TargetId(number), target);
    }
    map.groups = plan(&map, 1);
    map
}

fn row(map: &ClusterMap, counter: u64) -> StripeRow {
    let digests: Vec<Digest> = ShardIndex::all()
        .map(|index| digest(stripe(counter), index))
        .collect();
    StripeRow {
        id: stripe(counter),
        group: GroupId(0),
        epoch: map.epoch,
        data_bytes: 10 * PAYLOAD_BYTES as u32,
        live_bytes: 1,
        digests: digests.try_into().unwrap(),
        overrides: Vec::new(),
    }
}

/// Stores the stripes' shards on the disks of the only placement group, each in its node's
/// directory.
fn store(cluster: &Path, map: &ClusterMap, stripes: &[StripeId]) {
    for index in ShardIndex::all() {
        let id = map.groups[0].slot(index).target;
        let dir = cluster.join(format!("node-{:02}", id.0)).join("target");
        std::fs::create_dir_all(&dir).unwrap();
        let settings = TargetSettings {
            cluster: ClusterId([1; 16]),
            node: NodeId(id.0),
            target: id,
            capacity_bytes: 4 * u64::from(SEGMENT_BYTES),
            segment_bytes: SEGMENT_BYTES,
        };
        let disk = RealDisk::open_plain(&dir).unwrap();
        let target = Target::create(disk, settings, Arc::new(|_| {})).unwrap();
        for stripe in stripes {
            let (payload, start) = (payload(index), header_bytes(PAYLOAD_BYTES));
            let mut memory = AlignedBuffer::zeroed(record_bytes(PAYLOAD_BYTES));
            let header = ShardHeader {
                stripe: *stripe,
                index,
                payload_bytes: PAYLOAD_BYTES as u32,
                epoch: Epoch(1),
                target: id,
                digest: digest(*stripe, index),
            };
            assert!(header.write(&block_sums(&payload), crc64, &mut memory[..start]));
            memory[start..start + PAYLOAD_BYTES].copy_from_slice(&payload);
            let record = Verified::verify(memory, start + PAYLOAD_BYTES)
                .ok()
                .unwrap();
            let (sender, receiver) = channel();
            target.store(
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
    let (dir, map) = (tempfile::tempdir().unwrap(), map());
    store(dir.path(), &map, &[stripe(1), stripe(2)]);
    let table = |rows| StripeTable {
        map: map.clone(),
        rows,
    };
    let full_table = table(vec![row(&map, 1), row(&map, 2)]);
    let report = compare(dir.path(), &full_table).unwrap();
    assert_eq!(
        (report.stripes, report.intact, report.orphans),
        (2, 2, 0),
        "{report:?}"
    );
    assert!(report.violations(true).is_empty());

    let report = compare(dir.path(), &table(vec![row(&map, 1)])).unwrap();
    assert_eq!((report.intact, report.orphans), (1, 14));
    assert!(report.violations(false).is_empty() && report.violations(true).len() == 1);

    let report = compare(
        dir.path(),
        &table(vec![row(&map, 1), row(&map, 2), row(&map, 3)]),
    )
    .unwrap();
    assert_eq!((report.stripes, report.intact), (3, 2));
    assert_eq!(report.violations(true).len(), 1);

    // Flip a bit in the last byte of the first shard on one disk.
    let segment = dir.path().join("node-05/target/segment-00000000");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[8192 + header_bytes(PAYLOAD_BYTES) + PAYLOAD_BYTES - 1] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let report = compare(dir.path(), &full_table).unwrap();
    assert_eq!(
        (report.stripes, report.intact, report.missing.len()),
        (2, 1, 1),
        "{report:?}"
    );
    assert!(
        report.missing[0].contains("is damaged"),
        "{:?}",
        report.missing
    );
}

#[test]
fn damage_is_local_and_lost_disks_have_no_orphans() {
    let (dir, mut map) = (tempfile::tempdir().unwrap(), map());
    store(dir.path(), &map, &[stripe(1), stripe(2)]);
    // Copy the second record's header into the first record's payload.
    let segment = dir.path().join("node-05/target/segment-00000000");
    let (mut bytes, second_record_offset) = (
        std::fs::read(&segment).unwrap(),
        8192 + record_bytes(PAYLOAD_BYTES),
    );
    bytes.copy_within(
        second_record_offset..second_record_offset + 4096,
        8192 + 4096,
    );
    std::fs::write(&segment, bytes).unwrap();
    // Flip a bit in a block table, which makes the record unreadable for the node.
    let segment = dir.path().join("node-06/target/segment-00000000");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[8192 + TABLE_OFFSET] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let rows = vec![row(&map, 1), row(&map, 2)];
    let report = compare(
        dir.path(),
        &StripeTable {
            map: map.clone(),
            rows,
        },
    )
    .unwrap();
    assert_eq!((report.intact, report.missing.len()), (1, 2), "{report:?}");

    map.targets.get_mut(&TargetId(5)).unwrap().state = TargetState::Poisoned;
    let report = compare(
        dir.path(),
        &StripeTable {
            map,
            rows: Vec::new(),
        },
    )
    .unwrap();
    assert_eq!(report.orphans, 25);
}
