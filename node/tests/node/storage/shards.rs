//! Tests that stored shards can be read back, and that invalid records are rejected.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES};
use crate::support::{
    DiskFixture, build_verified_record, create_disk_store, fetch_and_check, fetch_range,
    open_disk_store, recv_with_timeout, shard_key, start_shard_write, store, test_disk_settings,
    test_payload, verify_on_disk,
};
use tenfour_node::disk::RealDisk;
use tenfour_node::store::{DiskSettings, DiskStore};
use tenfour_types::DiskId;
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_BYTES_MAX};
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

#[test]
fn shards_read_back_whole_and_in_ranges_with_direct_and_buffered_io() {
    let dir = tempfile::tempdir().unwrap();
    for is_buffered in [false, true] {
        let dir = dir.path().join(format!("plain-{is_buffered}"));
        std::fs::create_dir(&dir).unwrap();
        let open_disk = || {
            if is_buffered {
                RealDisk::open_buffered(&dir)
            } else {
                RealDisk::open(&dir)
            }
            .unwrap()
        };
        let disk_settings = test_disk_settings(8 << 20, 4);
        let shard_sizes = [
            SMALL_SHARD_BYTES,
            64,
            16 << 10,
            (16 << 10) + 64,
            100_032,
            SHARD_BYTES_MAX,
        ];
        let disk_store = create_disk_store(open_disk(), disk_settings).unwrap();
        let check_all_shards = |disk_store: &_| {
            for (shard_number, shard_bytes) in shard_sizes.into_iter().enumerate() {
                let shard_number = shard_number as u64;
                assert_eq!(
                    fetch_and_check(disk_store, shard_number, shard_bytes),
                    Ok(())
                );
                assert_eq!(
                    verify_on_disk(disk_store, shard_number, shard_bytes),
                    Ok(())
                );
                let full_payload = test_payload(shard_number, shard_bytes);
                for range_start in (0..shard_bytes).step_by(CRC_BLOCK_BYTES) {
                    let range_end = (range_start + 2 * CRC_BLOCK_BYTES).min(shard_bytes);
                    let range_data = fetch_range(
                        disk_store,
                        shard_key(shard_number, shard_bytes),
                        range_start as u32,
                        (range_end - range_start) as u32,
                    )
                    .unwrap();
                    assert!(
                        range_data == full_payload[range_start..range_end],
                        "{shard_bytes} bytes from {range_start}"
                    );
                }
            }
        };
        let result_receivers: Vec<_> = shard_sizes
            .iter()
            .enumerate()
            .map(|(shard_number, shard_bytes)| {
                start_shard_write(&disk_store, shard_number as u64, *shard_bytes)
            })
            .collect();
        assert!(
            result_receivers
                .iter()
                .all(|receiver| recv_with_timeout(receiver) == Ok(()))
        );
        check_all_shards(&disk_store);
        assert_eq!(disk_store.status().shards, shard_sizes.len() as u64);
        let used_bytes: usize = shard_sizes
            .iter()
            .map(|shard_bytes| record_bytes(*shard_bytes))
            .sum();
        assert_eq!(disk_store.status().used_bytes, used_bytes as u64);
        drop(disk_store);
        let disk_store = open_disk_store(open_disk(), disk_settings).unwrap();
        check_all_shards(&disk_store);
        assert_eq!(
            (disk_store.status().shards, disk_store.status().used_bytes),
            (shard_sizes.len() as u64, used_bytes as u64)
        );
    }
}

#[test]
fn empty_unaligned_or_out_of_bounds_range_is_rejected() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, 40_000 / 64 * 64), Ok(()));
    let shard_bytes = 40_000 / 64 * 64;
    let key = shard_key(1, shard_bytes);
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
            fetch_range(&disk_store, key, offset, length),
            Err(ShardError::Malformed),
            "offset {offset}, length {length}"
        );
    }
    assert!(fetch_range(&disk_store, key, 32 << 10, shard_bytes as u32 - (32 << 10)).is_ok());
    assert_eq!(
        fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::NotFound)
    );
}

#[test]
fn storing_same_shard_again_writes_no_second_record() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    let result_receivers: Vec<_> = (0..10)
        .map(|_| start_shard_write(&disk_store, 1, SMALL_SHARD_BYTES))
        .chain((0..10).map(|_| start_shard_write(&disk_store, 2, SMALL_SHARD_BYTES)))
        .collect();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
    assert_eq!(disk_store.status().shards, 2);
    assert_eq!(
        disk_store.status().used_bytes,
        2 * record_bytes(SMALL_SHARD_BYTES) as u64
    );
}

#[test]
fn record_for_another_disk_is_rejected() {
    let fixture = DiskFixture::new();
    let disk_store: DiskStore<_> = create_disk_store(
        fixture.disk.clone(),
        DiskSettings {
            disk_id: DiskId(8),
            ..test_disk_settings(SEGMENT_BYTES, 4)
        },
    )
    .unwrap();
    assert_eq!(
        store(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::UnknownDisk)
    );
}

#[test]
fn rejected_records_return_specific_errors() {
    let (valid_record, _) = build_verified_record(1, SMALL_SHARD_BYTES);
    let record_buffer = valid_record.into_memory();
    let verify_modified_record = |modify_record: &dyn Fn(&mut [u8]), received_bytes: usize| {
        let mut modified_record = tenfour_node::disk::AlignedBuffer::zeroed(record_buffer.len());
        modified_record.copy_from_slice(&record_buffer);
        modify_record(&mut modified_record);
        tenfour_node::store::VerifiedRecord::verify(modified_record, received_bytes)
            .map(drop)
            .map_err(|(_, error)| error)
    };
    let header_and_payload_bytes = 192 + SMALL_SHARD_BYTES;
    assert_eq!(
        verify_modified_record(&|_| {}, header_and_payload_bytes),
        Ok(())
    );
    assert_eq!(
        verify_modified_record(&|_| {}, header_and_payload_bytes - 64),
        Err(ShardError::Malformed)
    );
    assert_eq!(
        verify_modified_record(&|_| {}, 0),
        Err(ShardError::Malformed)
    );
    assert_eq!(
        verify_modified_record(&|_| {}, usize::MAX),
        Err(ShardError::Malformed)
    );
    assert_eq!(
        verify_modified_record(&|bytes| bytes[70] ^= 1, header_and_payload_bytes),
        Err(ShardError::Malformed)
    );
    assert_eq!(
        verify_modified_record(&|bytes| bytes[130] ^= 1, header_and_payload_bytes),
        Err(ShardError::ChecksumMismatch)
    );
    assert_eq!(
        verify_modified_record(&|bytes| bytes[1000] ^= 1, header_and_payload_bytes),
        Err(ShardError::ChecksumMismatch)
    );
}
