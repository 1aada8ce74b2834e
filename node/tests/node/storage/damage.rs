//! Tests that every kind of on-disk corruption is detected, and affects only the shard that it
//! hits.
//!
//! Each shard is stored as one record in a segment file. A segment with an unusable header is
//! *quarantined*, which means that its file is renamed and ignored. A *poisoned* disk has been
//! taken out of service.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES};
use crate::support::{
    DiskFixture, TestStore, copy_dir, create_disk_store, delete_keys, fetch_and_check, fetch_range,
    open_disk_store, shard_key, store, test_disk_settings, verify_on_disk,
};
use std::time::Duration;
use tenfour_node::disk::Faults;
use tenfour_node::store::{FIRST_RECORD_OFFSET, ShardKey, segment_file_name};
use tenfour_types::StripeId;
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

#[test]
fn flipped_bit_damages_only_its_record() {
    let shard_bytes = 40_000 / 64 * 64;
    let record_len = record_bytes(shard_bytes);
    let offsets_in_record = [
        0, 9, 17, 25, 57, 64, 65, 90, 110, 120, 128, 140, 300, 5000, 30_000,
    ];
    for should_rebuild_index in [false, true] {
        for offset_in_record in offsets_in_record {
            let mut fixture = DiskFixture::new();
            let disk_store =
                create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4))
                    .unwrap();
            for shard_number in 0..3 {
                assert_eq!(store(&disk_store, shard_number, shard_bytes), Ok(()));
            }
            let offset_in_segment = FIRST_RECORD_OFFSET as usize + record_len + offset_in_record;
            fixture
                .disk
                .corrupt_file(&segment_file_name(0), |contents| {
                    contents[offset_in_segment] ^= 4;
                });
            let (disk_store, expected_error) = if should_rebuild_index {
                drop(disk_store);
                fixture.cut_power(0, None);
                // At startup, a record in the last segment that fails verification is treated as
                // partly written (torn), and is dropped.
                (
                    open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4))
                        .unwrap(),
                    ShardError::NotFound,
                )
            } else {
                (disk_store, ShardError::Damaged)
            };
            assert_eq!(
                fetch_and_check(&disk_store, 1, shard_bytes),
                Err(expected_error),
                "offset {offset_in_record}"
            );
            assert_eq!(
                verify_on_disk(&disk_store, 1, shard_bytes),
                Err(expected_error),
                "offset {offset_in_record}"
            );
            assert_eq!(
                (
                    fetch_and_check(&disk_store, 0, shard_bytes),
                    fetch_and_check(&disk_store, 2, shard_bytes)
                ),
                (Ok(()), Ok(())),
                "offset {offset_in_record}"
            );
            // Store the shard again, as repair would. The write must not be skipped as a duplicate
            // of the damaged record.
            assert_eq!(store(&disk_store, 1, shard_bytes), Ok(()));
            assert_eq!(fetch_and_check(&disk_store, 1, shard_bytes), Ok(()));
            assert_eq!(disk_store.status().shards, 3);
        }
    }
}

#[test]
fn record_erased_as_torn_is_reported_to_repair() {
    let mut fixture = DiskFixture::new();
    let shard_bytes = 40_000 / 64 * 64;
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    (0..3)
        .for_each(|shard_number| assert_eq!(store(&disk_store, shard_number, shard_bytes), Ok(())));
    let corrupted_offset = FIRST_RECORD_OFFSET as usize + record_bytes(shard_bytes) + 30_000;
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents[corrupted_offset] ^= 4;
        });
    drop(disk_store);
    fixture.cut_power(0, None);
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(disk_store.damaged_keys(), [shard_key(1, shard_bytes)]);
    assert_eq!(store(&disk_store, 1, shard_bytes), Ok(()));
    assert_eq!(disk_store.damaged_keys(), []);
}

#[test]
fn torn_record_never_replaces_earlier_intact_record() {
    let mut fixture = DiskFixture::new();
    let shard_bytes = 40_000 / 64 * 64;
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 8)).unwrap();
    assert_eq!(store(&disk_store, 1, shard_bytes), Ok(()));
    // Make the disk store write a second record for shard 1, as compaction or repair would. Then
    // write shard 2.
    disk_store.mark_missing(shard_key(1, shard_bytes));
    assert_eq!(
        (
            store(&disk_store, 1, shard_bytes),
            store(&disk_store, 2, SMALL_SHARD_BYTES)
        ),
        (Ok(()), Ok(()))
    );
    drop(disk_store);
    let torn_offset = FIRST_RECORD_OFFSET as usize + record_bytes(shard_bytes) + 4096;
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents[torn_offset..torn_offset + 4096].fill(0);
        });
    // Restart twice, writing more shards in between. At the second restart the torn record is no
    // longer in the last segment, so recovery does not verify its payload.
    for _ in 0..2 {
        fixture.cut_power(0, None);
        let disk_store =
            open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 8)).unwrap();
        assert_eq!(
            (
                fetch_and_check(&disk_store, 1, shard_bytes),
                fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES)
            ),
            (Ok(()), Ok(()))
        );
        (10..80)
            .for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    }
}

#[test]
fn data_unreadable_during_startup_is_not_erased_or_overwritten() {
    let shard_bytes = 40_000 / 64 * 64;
    let record_len = record_bytes(shard_bytes);
    // Two cases. In the first, a block of the second record's payload is unreadable. In the second,
    // the last record's header is unreadable.
    for (offset_from_first_record, affected_shard_number, expected_damaged_keys) in [
        (record_len + 8192, 1, vec![shard_key(1, shard_bytes)]),
        (2 * record_len, 2, vec![]),
    ] {
        let mut fixture = DiskFixture::new();
        let disk_store =
            create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
        (0..3).for_each(|shard_number| {
            assert_eq!(store(&disk_store, shard_number, shard_bytes), Ok(()));
        });
        drop(disk_store);
        fixture.cut_power(0, None);
        let unreadable_offset =
            Some(u64::from(FIRST_RECORD_OFFSET) + offset_from_first_record as u64);
        fixture.disk.set_faults(Faults {
            unreadable_offset,
            ..Faults::default()
        });
        let disk_store =
            open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
        assert_eq!(disk_store.damaged_keys(), expected_damaged_keys);
        assert!(fetch_and_check(&disk_store, affected_shard_number, shard_bytes).is_err());
        assert_eq!(store(&disk_store, 3, shard_bytes), Ok(()));
        drop(disk_store);
        fixture.cut_power(0, None);
        let disk_store =
            open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
        (0..4).for_each(|shard_number| {
            assert_eq!(
                fetch_and_check(&disk_store, shard_number, shard_bytes),
                Ok(()),
                "shard {shard_number}, after shard {affected_shard_number} was unreadable"
            );
        });
    }
}

#[test]
fn only_requested_blocks_are_verified() {
    let shard_bytes = 100_032;
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, shard_bytes), Ok(()));
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents[FIRST_RECORD_OFFSET as usize + 50_000] ^= 1;
        });
    let block_bytes = CRC_BLOCK_BYTES as u32;
    assert!(fetch_range(&disk_store, shard_key(1, shard_bytes), 0, block_bytes).is_ok());
    assert_eq!(
        fetch_range(
            &disk_store,
            shard_key(1, shard_bytes),
            3 * block_bytes,
            block_bytes
        ),
        Err(ShardError::Damaged)
    );
    assert!(
        fetch_range(
            &disk_store,
            shard_key(1, shard_bytes),
            4 * block_bytes,
            block_bytes
        )
        .is_ok()
    );
}

#[test]
fn lost_and_misdirected_writes_are_detected() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(store(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
    // Simulate a lost write: the disk acknowledges the write, but the space still holds zeroes.
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        writes_before_lost_write: Some(0),
        ..Faults::default()
    });
    assert_eq!(store(&disk_store, 3, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        fetch_and_check(&disk_store, 3, SMALL_SHARD_BYTES),
        Err(ShardError::Damaged)
    );
    // Simulate a misdirected write: an intact record ends up in the wrong place.
    let first_record_offset = FIRST_RECORD_OFFSET as usize;
    let record_len = record_bytes(SMALL_SHARD_BYTES);
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents.copy_within(
                first_record_offset..first_record_offset + record_len,
                first_record_offset + record_len,
            );
        });
    assert_eq!(
        fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::Damaged)
    );
    assert_eq!(fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
}

#[test]
fn misdirected_block_damages_only_the_record_it_hit() {
    let mut fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    drop(disk_store);
    // Copy the ninth record's header over the third record's. The copied header has a higher
    // sequence number than the records that follow it.
    let first_record_offset = FIRST_RECORD_OFFSET as usize;
    let record_len = record_bytes(SMALL_SHARD_BYTES);
    let source_offset = first_record_offset + 8 * record_len;
    let destination_offset = first_record_offset + 2 * record_len;
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents.copy_within(source_offset..source_offset + 4096, destination_offset);
        });
    fixture.cut_power(0, None);
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    let lost_shard_numbers: Vec<_> = (0..10)
        .filter(|number| fetch_and_check(&disk_store, *number, SMALL_SHARD_BYTES) != Ok(()))
        .collect();
    assert_eq!(lost_shard_numbers, [2]);
}

#[test]
fn read_error_fails_only_that_read() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert_eq!(
        fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::DiskIo)
    );
    assert_eq!(
        verify_on_disk(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::DiskIo)
    );
    fixture.disk.set_faults(Faults::default());
    assert_eq!(fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert!(disk_store.status().healthy);
}

#[test]
fn damaged_segment_header_affects_no_other_segment() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 8);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    for shard_number in 0..150 {
        assert_eq!(store(&disk_store, shard_number, SMALL_SHARD_BYTES), Ok(()));
    }
    drop(disk_store);
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| contents[..4096].fill(0));
    fixture.cut_power(0, None);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert!(
        (0..150).all(|number| fetch_and_check(&disk_store, number, SMALL_SHARD_BYTES) == Ok(())),
        "the store must fall back to the second copy of the segment header"
    );
    drop(disk_store);
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| contents[..8192].fill(0));
    fixture.cut_power(0, None);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let lost_shard_count = (0..150)
        .filter(|number| fetch_and_check(&disk_store, *number, SMALL_SHARD_BYTES) != Ok(()))
        .count();
    assert_eq!(
        lost_shard_count as u32,
        (SEGMENT_BYTES - FIRST_RECORD_OFFSET) / record_bytes(SMALL_SHARD_BYTES) as u32
    );
    assert!(
        fixture
            .disk
            .file_names()
            .iter()
            .any(|name| name.starts_with("damaged-")),
        "the segment must be quarantined, not removed"
    );
    assert_eq!(store(&disk_store, 0, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(fetch_and_check(&disk_store, 0, SMALL_SHARD_BYTES), Ok(()));
}

#[test]
fn losing_active_segment_keeps_other_segments_across_reopens() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 8);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let records_per_segment =
        u64::from(SEGMENT_BYTES - FIRST_RECORD_OFFSET) / record_bytes(SMALL_SHARD_BYTES) as u64;
    (0..records_per_segment + 5)
        .for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    // Wait for the next segment to be preallocated.
    while !fixture.disk.file_names().contains(&segment_file_name(2)) {
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(disk_store);
    let checkpointed_index_dir = fixture.dir.path().join("checkpoint");
    copy_dir(&fixture.index_dir(), &checkpointed_index_dir);
    fixture
        .disk
        .corrupt_file(&segment_file_name(1), |contents| contents[..8192].fill(0));
    for previous_open_count in 0..3 {
        let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
        assert_eq!(
            disk_store.status().shards,
            records_per_segment,
            "opened {previous_open_count} times before"
        );
        assert!((0..records_per_segment).all(|number| fetch_and_check(
            &disk_store,
            number,
            SMALL_SHARD_BYTES
        ) == Ok(())));
    }
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(store(&disk_store, 1000, SMALL_SHARD_BYTES), Ok(()));
    drop(disk_store);
    // Restore the saved shard index, to simulate a crash before its next checkpoint.
    fixture.cut_power(0, Some(&checkpointed_index_dir));
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert!(
        (0..records_per_segment)
            .chain([1000])
            .all(|number| fetch_and_check(&disk_store, number, SMALL_SHARD_BYTES) == Ok(()))
    );
}

#[test]
fn one_unreadable_segment_header_quarantines_but_many_prevent_opening_disk() {
    let fixture = DiskFixture::new();
    let shard_bytes = 40_000 / 64 * 64;
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 40);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    (0..60).for_each(|number| assert_eq!(store(&disk_store, number, shard_bytes), Ok(())));
    drop(disk_store);
    let open_with_failing_reads = |failing_segment_count, failing_read_count| {
        fixture.disk.set_faults(Faults {
            fail_segment_reads: (failing_segment_count, failing_read_count),
            ..Faults::default()
        });
        let result = open_disk_store(fixture.disk.clone(), disk_settings);
        fixture.disk.set_faults(Faults::default());
        result
    };
    let count_lost_shards = |disk_store: &TestStore| {
        (0..60)
            .filter(|number| fetch_and_check(disk_store, *number, shard_bytes) != Ok(()))
            .count()
    };
    let count_quarantined_segments = || {
        fixture
            .disk
            .file_names()
            .iter()
            .filter(|name| name.starts_with("damaged-"))
            .count()
    };
    for failing_segment_count in [9, u32::MAX] {
        let error = open_with_failing_reads(failing_segment_count, u32::MAX)
            .err()
            .unwrap();
        assert!(
            error.is_data_loss(),
            "the error must be classified as data loss: {error}"
        );
    }
    // Simulate a transient fault in one segment. Its header is stored twice. The first read of each
    // copy fails, and the retries succeed.
    let disk_store = open_with_failing_reads(1, 2).unwrap();
    assert_eq!(
        (count_lost_shards(&disk_store), count_quarantined_segments()),
        (0, 0),
        "a transient read error must not lose shards or quarantine a segment"
    );
    drop(disk_store);
    let records_per_segment =
        (SEGMENT_BYTES - FIRST_RECORD_OFFSET) as usize / record_bytes(shard_bytes);
    let disk_store = open_with_failing_reads(1, u32::MAX).unwrap();
    assert_eq!(
        (count_lost_shards(&disk_store), count_quarantined_segments()),
        (records_per_segment, 1)
    );
    // Write until a new segment reuses the quarantined segment's number. Then make that segment's
    // header unreadable too.
    (60..120).for_each(|number| assert_eq!(store(&disk_store, number, shard_bytes), Ok(())));
    drop(disk_store);
    assert!(fixture.disk.file_names().contains(&segment_file_name(0)));
    drop(open_with_failing_reads(1, u32::MAX).unwrap());
    assert_eq!(
        count_quarantined_segments(),
        2,
        "the first quarantined segment must not be overwritten"
    );
}

#[test]
fn one_unreadable_shard_is_queued_for_repair_but_many_poison_the_disk() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert!(
        (0..20)
            .all(|_| verify_on_disk(&disk_store, 0, SMALL_SHARD_BYTES) == Err(ShardError::DiskIo))
    );
    assert_eq!(
        fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::DiskIo)
    );
    let mut damaged_keys = disk_store.damaged_keys();
    damaged_keys.sort_unstable();
    assert_eq!(
        damaged_keys,
        [
            shard_key(0, SMALL_SHARD_BYTES),
            shard_key(1, SMALL_SHARD_BYTES)
        ]
    );
    assert!(
        !disk_store.is_poisoned(),
        "a few unreadable shards must not poison the disk"
    );

    // A shard is removed from `damaged_keys` when it passes verification or is stored again.
    fixture.disk.set_faults(Faults::default());
    assert_eq!(verify_on_disk(&disk_store, 0, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(disk_store.damaged_keys(), [shard_key(1, SMALL_SHARD_BYTES)]);
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        (disk_store.damaged_keys(), disk_store.status().shards),
        (Vec::new(), 10)
    );

    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert!((0..8).all(
        |number| verify_on_disk(&disk_store, number, SMALL_SHARD_BYTES) == Err(ShardError::DiskIo)
    ));
    assert_eq!(
        verify_on_disk(&disk_store, 8, SMALL_SHARD_BYTES),
        Err(ShardError::DiskIo)
    );
    assert!(
        disk_store.is_poisoned(),
        "nine unreadable shards must poison the disk"
    );
    assert_eq!(
        disk_store.poison_reason(),
        Some("reading shards: too many shards are unreadable")
    );
}

#[test]
fn damaged_keys_include_missing_shards_and_exclude_unreferenced_ones() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    let present_key = shard_key(1, SMALL_SHARD_BYTES);
    let missing_key = shard_key(2, SMALL_SHARD_BYTES);
    assert_eq!(
        disk_store.find_missing(vec![present_key, missing_key]),
        Ok(vec![missing_key])
    );
    disk_store.mark_missing(missing_key);
    assert_eq!(disk_store.damaged_keys(), [missing_key]);
    assert_eq!(store(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        (
            disk_store.damaged_keys(),
            disk_store.find_missing(vec![missing_key])
        ),
        (Vec::new(), Ok(Vec::new()))
    );

    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents[FIRST_RECORD_OFFSET as usize + 200] ^= 1;
        });
    assert_eq!(
        verify_on_disk(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::Damaged)
    );
    assert_eq!(disk_store.damaged_keys(), [present_key]);
    disk_store.mark_unreferenced(&present_key);
    assert_eq!(disk_store.damaged_keys(), []);
    assert_eq!(
        store(&disk_store, 1, SMALL_SHARD_BYTES),
        Ok(()),
        "the write must not be skipped as a duplicate of the damaged record"
    );
    assert_eq!(verify_on_disk(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
}

#[test]
fn writes_are_not_deduplicated_when_damaged_key_list_overflows() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    for stripe_counter in 1000..1000 + (64 << 10) {
        let present_key = shard_key(1, SMALL_SHARD_BYTES);
        disk_store.mark_missing(ShardKey {
            stripe: StripeId {
                counter: stripe_counter,
                ..present_key.stripe
            },
            ..present_key
        });
    }
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents[FIRST_RECORD_OFFSET as usize + 200] ^= 1;
        });
    assert_eq!(
        verify_on_disk(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::Damaged)
    );
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        verify_on_disk(&disk_store, 1, SMALL_SHARD_BYTES),
        Ok(()),
        "the second write must replace the damaged record"
    );
}

#[test]
fn shards_in_lost_segment_are_listed_until_deleted() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 8);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    for number in 0..60 {
        assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(()));
    }
    drop(disk_store);
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| contents[..8192].fill(0));
    let index_dir = fixture.index_dir();
    fixture.cut_power(0, Some(&index_dir));
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(disk_store.list_copies(None, 100).unwrap().copies.len(), 60);
    assert_eq!(
        disk_store.find_missing(vec![shard_key(0, SMALL_SHARD_BYTES)]),
        Ok(vec![shard_key(0, SMALL_SHARD_BYTES)]),
        "scrub must see the shard as missing"
    );
    assert_eq!(
        delete_keys(
            &disk_store,
            (0..60)
                .map(|number| shard_key(number, SMALL_SHARD_BYTES))
                .collect()
        ),
        Ok(())
    );
    assert_eq!(disk_store.list_copies(None, 100).unwrap().copies, []);
}
