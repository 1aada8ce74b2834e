//! Stored shards can be read back, and invalid records are rejected.

use super::{SEGMENT, SMALL};
use crate::support::{
    Fixture, create, fetch, fetch_range, key, open, payload, record, settings, start_store, store,
    verify, wait,
};
use tenfour_node::disk::RealDisk;
use tenfour_node::store::{Target, TargetSettings};
use tenfour_types::TargetId;
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_BYTES_MAX};
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

#[test]
fn stored_shards_read_back_whole_and_in_ranges_on_every_kind_of_disk() {
    let dir = tempfile::tempdir().unwrap();
    for plain in [false, true] {
        let dir = dir.path().join(format!("plain-{plain}"));
        std::fs::create_dir(&dir).unwrap();
        let disk = || {
            if plain {
                RealDisk::open_plain(&dir)
            } else {
                RealDisk::open(&dir)
            }
            .unwrap()
        };
        let settings = settings(8 << 20, 4);
        let sizes = [
            SMALL,
            64,
            16 << 10,
            (16 << 10) + 64,
            100_032,
            SHARD_BYTES_MAX,
        ];
        let target = create(disk(), settings).unwrap();
        let check = |target: &_| {
            for (number, bytes) in sizes.into_iter().enumerate() {
                let number = number as u64;
                assert_eq!(fetch(target, number, bytes), Ok(()));
                assert_eq!(verify(target, number, bytes), Ok(()));
                let whole = payload(number, bytes);
                for start in (0..bytes).step_by(CRC_BLOCK_BYTES) {
                    let end = (start + 2 * CRC_BLOCK_BYTES).min(bytes);
                    let range = fetch_range(
                        target,
                        key(number, bytes),
                        start as u32,
                        (end - start) as u32,
                    )
                    .unwrap();
                    assert!(range == whole[start..end], "{bytes} bytes from {start}");
                }
            }
        };
        let responses: Vec<_> = sizes
            .iter()
            .enumerate()
            .map(|(number, bytes)| start_store(&target, number as u64, *bytes))
            .collect();
        assert!(responses.iter().all(|response| wait(response) == Ok(())));
        check(&target);
        assert_eq!(target.status().shards, sizes.len() as u64);
        let used: usize = sizes.iter().map(|bytes| record_bytes(*bytes)).sum();
        assert_eq!(target.status().used_bytes, used as u64);
        drop(target);
        let target = open(disk(), settings).unwrap();
        check(&target);
        assert_eq!(
            (target.status().shards, target.status().used_bytes),
            (sizes.len() as u64, used as u64)
        );
    }
}

#[test]
fn unverifiable_range_is_rejected_as_malformed() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, 40_000 / 64 * 64), Ok(()));
    let bytes = 40_000 / 64 * 64;
    let key = key(1, bytes);
    for (offset, length) in [
        (0, 0),
        (1, 64),
        (0, 100),
        (16 << 10, 100),
        (0, 1 << 20),
        (u32::MAX, 64),
        (48 << 10, 16 << 10),
    ] {
        assert_eq!(
            fetch_range(&target, key, offset, length),
            Err(ShardError::Malformed),
            "{offset} {length}"
        );
    }
    assert!(fetch_range(&target, key, 32 << 10, bytes as u32 - (32 << 10)).is_ok());
    assert_eq!(fetch(&target, 2, SMALL), Err(ShardError::NotFound));
}

#[test]
fn duplicate_store_writes_no_second_copy() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    let responses: Vec<_> = (0..10)
        .map(|_| start_store(&target, 1, SMALL))
        .chain((0..10).map(|_| start_store(&target, 2, SMALL)))
        .collect();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
    assert_eq!(target.status().shards, 2);
    assert_eq!(target.status().used_bytes, 2 * record_bytes(SMALL) as u64);
}

#[test]
fn record_for_another_target_is_rejected() {
    let fixture = Fixture::new();
    let target: Target<_> = create(
        fixture.disk.clone(),
        TargetSettings {
            target: TargetId(8),
            ..settings(SEGMENT, 4)
        },
    )
    .unwrap();
    assert_eq!(store(&target, 1, SMALL), Err(ShardError::UnknownTarget));
}

#[test]
fn rejected_records_return_specific_errors() {
    let (good, _) = record(1, SMALL);
    let memory = good.into_memory();
    let try_bytes = |change: &dyn Fn(&mut [u8]), bytes: usize| {
        let mut copy = tenfour_node::disk::AlignedBuffer::zeroed(memory.len());
        copy.copy_from_slice(&memory);
        change(&mut copy);
        tenfour_node::store::Verified::verify(copy, bytes)
            .map(drop)
            .map_err(|(_, error)| error)
    };
    let full_len = 192 + SMALL;
    assert_eq!(try_bytes(&|_| {}, full_len), Ok(()));
    assert_eq!(
        try_bytes(&|_| {}, full_len - 64),
        Err(ShardError::Malformed)
    );
    assert_eq!(try_bytes(&|_| {}, 0), Err(ShardError::Malformed));
    assert_eq!(try_bytes(&|_| {}, usize::MAX), Err(ShardError::Malformed));
    assert_eq!(
        try_bytes(&|bytes| bytes[70] ^= 1, full_len),
        Err(ShardError::Malformed)
    );
    assert_eq!(
        try_bytes(&|bytes| bytes[130] ^= 1, full_len),
        Err(ShardError::ChecksumMismatch)
    );
    assert_eq!(
        try_bytes(&|bytes| bytes[1000] ^= 1, full_len),
        Err(ShardError::ChecksumMismatch)
    );
}
