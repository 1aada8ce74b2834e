//! Every kind of on-disk corruption is detected, and affects no other shard.

use super::{SEGMENT_BYTES, SMALL_BYTES};
use crate::support::{
    Fixture, TestStore, copy_dir, create, delete, fetch, fetch_range, key, open, settings, store,
    verify,
};
use std::time::Duration;
use tenfour_node::disk::Faults;
use tenfour_node::store::{FIRST_RECORD_OFFSET, ShardKey, file_name};
use tenfour_types::StripeId;
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

#[test]
fn flipped_bit_damages_only_its_record() {
    let bytes = 40_000 / 64 * 64;
    let length = record_bytes(bytes);
    let offsets = [
        0, 9, 17, 25, 57, 64, 65, 90, 110, 120, 128, 140, 300, 5000, 30_000,
    ];
    for rebuilds_index in [false, true] {
        for offset in offsets {
            let mut fixture = Fixture::new();
            let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
            for number in 0..3 {
                assert_eq!(store(&disk_store, number, bytes), Ok(()));
            }
            let byte_offset = FIRST_RECORD_OFFSET as usize + length + offset;
            fixture
                .disk
                .corrupt(&file_name(0), |contents| contents[byte_offset] ^= 4);
            let (disk_store, expected_error) = if rebuilds_index {
                drop(disk_store);
                fixture.cut_power(0, None);
                // A record in the last segment that fails verification is treated as torn, and
                // dropped.
                (
                    open(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap(),
                    ShardError::NotFound,
                )
            } else {
                (disk_store, ShardError::Damaged)
            };
            assert_eq!(
                fetch(&disk_store, 1, bytes),
                Err(expected_error),
                "offset {offset}"
            );
            assert_eq!(
                verify(&disk_store, 1, bytes),
                Err(expected_error),
                "offset {offset}"
            );
            assert_eq!(
                (fetch(&disk_store, 0, bytes), fetch(&disk_store, 2, bytes)),
                (Ok(()), Ok(())),
                "offset {offset}"
            );
            // A repaired copy must be written, not deduplicated against the damaged one.
            assert_eq!(store(&disk_store, 1, bytes), Ok(()));
            assert_eq!(fetch(&disk_store, 1, bytes), Ok(()));
            assert_eq!(disk_store.status().shards, 3);
        }
    }
}

#[test]
fn record_erased_as_torn_is_reported_to_repair() {
    let (mut fixture, bytes) = (Fixture::new(), 40_000 / 64 * 64);
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    (0..3).for_each(|number| assert_eq!(store(&disk_store, number, bytes), Ok(())));
    let payload_offset = FIRST_RECORD_OFFSET as usize + record_bytes(bytes) + 30_000;
    fixture
        .disk
        .corrupt(&file_name(0), |contents| contents[payload_offset] ^= 4);
    drop(disk_store);
    fixture.cut_power(0, None);
    let disk_store = open(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(disk_store.damaged_keys(), [key(1, bytes)]);
    assert_eq!(store(&disk_store, 1, bytes), Ok(()));
    assert_eq!(disk_store.damaged_keys(), []);
}

#[test]
fn torn_copy_never_replaces_earlier_intact_copy() {
    let (mut fixture, bytes) = (Fixture::new(), 40_000 / 64 * 64);
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 8)).unwrap();
    assert_eq!(store(&disk_store, 1, bytes), Ok(()));
    // Write a second copy, as a move or repair would, followed by an intact record.
    disk_store.mark_missing(key(1, bytes));
    assert_eq!(
        (
            store(&disk_store, 1, bytes),
            store(&disk_store, 2, SMALL_BYTES)
        ),
        (Ok(()), Ok(()))
    );
    drop(disk_store);
    let torn_offset = FIRST_RECORD_OFFSET as usize + record_bytes(bytes) + 4096;
    fixture.disk.corrupt(&file_name(0), |contents| {
        contents[torn_offset..torn_offset + 4096].fill(0);
    });
    // In the second pass, the torn copy is in a segment whose payloads are no longer verified at
    // startup.
    for _ in 0..2 {
        fixture.cut_power(0, None);
        let disk_store = open(fixture.disk.clone(), settings(SEGMENT_BYTES, 8)).unwrap();
        assert_eq!(
            (
                fetch(&disk_store, 1, bytes),
                fetch(&disk_store, 2, SMALL_BYTES)
            ),
            (Ok(()), Ok(()))
        );
        (10..80).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_BYTES), Ok(())));
    }
}

#[test]
fn unreadable_data_at_start_is_not_erased_or_overwritten() {
    let bytes = 40_000 / 64 * 64;
    let length = record_bytes(bytes);
    // In the payload of the second record, and in the header of the last one.
    for (bad_offset, affected_shard, expected_damaged) in [
        (length + 8192, 1, vec![key(1, bytes)]),
        (2 * length, 2, vec![]),
    ] {
        let mut fixture = Fixture::new();
        let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
        (0..3).for_each(|number| assert_eq!(store(&disk_store, number, bytes), Ok(())));
        drop(disk_store);
        fixture.cut_power(0, None);
        let unreadable_at = Some(u64::from(FIRST_RECORD_OFFSET) + bad_offset as u64);
        fixture.disk.set_faults(Faults {
            unreadable_offset: unreadable_at,
            ..Faults::default()
        });
        let disk_store = open(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
        assert_eq!(disk_store.damaged_keys(), expected_damaged);
        assert!(fetch(&disk_store, affected_shard, bytes).is_err());
        assert_eq!(store(&disk_store, 3, bytes), Ok(()));
        drop(disk_store);
        fixture.cut_power(0, None);
        let disk_store = open(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
        (0..4).for_each(|number| {
            assert_eq!(
                fetch(&disk_store, number, bytes),
                Ok(()),
                "shard {number}, after shard {affected_shard} was unreadable"
            );
        });
    }
}

#[test]
fn only_requested_blocks_are_verified() {
    let bytes = 100_032;
    let fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, bytes), Ok(()));
    fixture.disk.corrupt(&file_name(0), |contents| {
        contents[FIRST_RECORD_OFFSET as usize + 50_000] ^= 1;
    });
    let block = CRC_BLOCK_BYTES as u32;
    assert!(fetch_range(&disk_store, key(1, bytes), 0, block).is_ok());
    assert_eq!(
        fetch_range(&disk_store, key(1, bytes), 3 * block, block),
        Err(ShardError::Damaged)
    );
    assert!(fetch_range(&disk_store, key(1, bytes), 4 * block, block).is_ok());
}

#[test]
fn stale_and_misdirected_records_are_recognised() {
    let fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_BYTES), Ok(()));
    assert_eq!(store(&disk_store, 2, SMALL_BYTES), Ok(()));
    // A lost write: the disk acknowledges it, but the space still holds zeroes.
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        lose_write_after: Some(0),
        ..Faults::default()
    });
    assert_eq!(store(&disk_store, 3, SMALL_BYTES), Ok(()));
    assert_eq!(fetch(&disk_store, 3, SMALL_BYTES), Err(ShardError::Damaged));
    // An intact record in the wrong place.
    let (first_record, length) = (FIRST_RECORD_OFFSET as usize, record_bytes(SMALL_BYTES));
    fixture.disk.corrupt(&file_name(0), |contents| {
        contents.copy_within(first_record..first_record + length, first_record + length);
    });
    assert_eq!(fetch(&disk_store, 2, SMALL_BYTES), Err(ShardError::Damaged));
    assert_eq!(fetch(&disk_store, 1, SMALL_BYTES), Ok(()));
}

#[test]
fn misdirected_block_damages_only_the_record_it_hit() {
    let mut fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_BYTES), Ok(())));
    drop(disk_store);
    // Copy the ninth record's header over the third. Its sequence number is higher than those of
    // the records that follow.
    let (first_record, length) = (FIRST_RECORD_OFFSET as usize, record_bytes(SMALL_BYTES));
    let (source, destination) = (first_record + 8 * length, first_record + 2 * length);
    fixture.disk.corrupt(&file_name(0), |contents| {
        contents.copy_within(source..source + 4096, destination);
    });
    fixture.cut_power(0, None);
    let disk_store = open(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    let lost_shards: Vec<_> = (0..10)
        .filter(|number| fetch(&disk_store, *number, SMALL_BYTES) != Ok(()))
        .collect();
    assert_eq!(lost_shards, [2]);
}

#[test]
fn read_error_fails_only_that_read() {
    let fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_BYTES), Ok(()));
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert_eq!(fetch(&disk_store, 1, SMALL_BYTES), Err(ShardError::Disk));
    assert_eq!(verify(&disk_store, 1, SMALL_BYTES), Err(ShardError::Disk));
    fixture.disk.set_faults(Faults::default());
    assert_eq!(fetch(&disk_store, 1, SMALL_BYTES), Ok(()));
    assert!(disk_store.status().healthy);
}

#[test]
fn damaged_segment_header_affects_no_other_segment() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT_BYTES, 8);
    let disk_store = create(fixture.disk.clone(), config).unwrap();
    for number in 0..150 {
        assert_eq!(store(&disk_store, number, SMALL_BYTES), Ok(()));
    }
    drop(disk_store);
    fixture
        .disk
        .corrupt(&file_name(0), |contents| contents[..4096].fill(0));
    fixture.cut_power(0, None);
    let disk_store = open(fixture.disk.clone(), config).unwrap();
    assert!(
        (0..150).all(|number| fetch(&disk_store, number, SMALL_BYTES) == Ok(())),
        "the second header copy must be used"
    );
    drop(disk_store);
    fixture
        .disk
        .corrupt(&file_name(0), |contents| contents[..8192].fill(0));
    fixture.cut_power(0, None);
    let disk_store = open(fixture.disk.clone(), config).unwrap();
    let lost_count = (0..150)
        .filter(|number| fetch(&disk_store, *number, SMALL_BYTES) != Ok(()))
        .count();
    assert_eq!(
        lost_count as u32,
        (SEGMENT_BYTES - FIRST_RECORD_OFFSET) / record_bytes(SMALL_BYTES) as u32
    );
    assert!(
        fixture
            .disk
            .file_names()
            .iter()
            .any(|name| name.starts_with("damaged-")),
        "the segment must be quarantined, not removed"
    );
    assert_eq!(store(&disk_store, 0, SMALL_BYTES), Ok(()));
    assert_eq!(fetch(&disk_store, 0, SMALL_BYTES), Ok(()));
}

#[test]
fn lost_active_segment_affects_no_others_across_reopens() {
    let (mut fixture, config) = (Fixture::new(), settings(SEGMENT_BYTES, 8));
    let disk_store = create(fixture.disk.clone(), config).unwrap();
    let records_per_segment =
        u64::from(SEGMENT_BYTES - FIRST_RECORD_OFFSET) / record_bytes(SMALL_BYTES) as u64;
    (0..records_per_segment + 5)
        .for_each(|number| assert_eq!(store(&disk_store, number, SMALL_BYTES), Ok(())));
    // Wait for the next segment to be preallocated.
    while !fixture.disk.file_names().contains(&file_name(2)) {
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(disk_store);
    let checkpointed_index = fixture.dir.path().join("checkpoint");
    copy_dir(&fixture.index_dir(), &checkpointed_index);
    fixture
        .disk
        .corrupt(&file_name(1), |contents| contents[..8192].fill(0));
    for open_count in 0..3 {
        let disk_store = open(fixture.disk.clone(), config).unwrap();
        assert_eq!(
            disk_store.status().shards,
            records_per_segment,
            "opened {open_count} times before"
        );
        assert!(
            (0..records_per_segment)
                .all(|number| fetch(&disk_store, number, SMALL_BYTES) == Ok(()))
        );
    }
    let disk_store = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(store(&disk_store, 1000, SMALL_BYTES), Ok(()));
    drop(disk_store);
    // Simulate a crash before the next checkpoint.
    fixture.cut_power(0, Some(&checkpointed_index));
    let disk_store = open(fixture.disk.clone(), config).unwrap();
    assert!((0..records_per_segment).chain([1000]).all(|number| fetch(
        &disk_store,
        number,
        SMALL_BYTES
    ) == Ok(())));
}

#[test]
fn unreadable_header_quarantines_segment_and_many_fail_the_open() {
    let (fixture, bytes, config) = (
        Fixture::new(),
        40_000 / 64 * 64,
        settings(SEGMENT_BYTES, 40),
    );
    let disk_store = create(fixture.disk.clone(), config).unwrap();
    (0..60).for_each(|number| assert_eq!(store(&disk_store, number, bytes), Ok(())));
    drop(disk_store);
    let open_with_failing_reads = |failing_segments, failing_reads| {
        fixture.disk.set_faults(Faults {
            fail_segment_reads: (failing_segments, failing_reads),
            ..Faults::default()
        });
        let result = open(fixture.disk.clone(), config);
        fixture.disk.set_faults(Faults::default());
        result
    };
    let count_lost = |disk_store: &TestStore| {
        (0..60)
            .filter(|number| fetch(disk_store, *number, bytes) != Ok(()))
            .count()
    };
    let count_quarantined = || {
        fixture
            .disk
            .file_names()
            .iter()
            .filter(|name| name.starts_with("damaged-"))
            .count()
    };
    for failing_segments in [9, u32::MAX] {
        let error = open_with_failing_reads(failing_segments, u32::MAX)
            .err()
            .unwrap();
        assert!(
            error.is_loss(),
            "the error must count as a disk loss: {error}"
        );
    }
    // Fail one read of each header copy.
    let disk_store = open_with_failing_reads(1, 2).unwrap();
    assert_eq!(
        (count_lost(&disk_store), count_quarantined()),
        (0, 0),
        "a transient fault must lose nothing"
    );
    drop(disk_store);
    let records_per_segment = (SEGMENT_BYTES - FIRST_RECORD_OFFSET) as usize / record_bytes(bytes);
    let disk_store = open_with_failing_reads(1, u32::MAX).unwrap();
    assert_eq!(
        (count_lost(&disk_store), count_quarantined()),
        (records_per_segment, 1)
    );
    // A new segment reuses the number, and fails in the same way.
    (60..120).for_each(|number| assert_eq!(store(&disk_store, number, bytes), Ok(())));
    drop(disk_store);
    assert!(fixture.disk.file_names().contains(&file_name(0)));
    drop(open_with_failing_reads(1, u32::MAX).unwrap());
    assert_eq!(
        count_quarantined(),
        2,
        "the first quarantined segment must not be overwritten"
    );
}

#[test]
fn unreadable_copy_is_queued_for_repair_and_many_poison_the_disk() {
    let fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_BYTES), Ok(())));
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert!((0..20).all(|_| verify(&disk_store, 0, SMALL_BYTES) == Err(ShardError::Disk)));
    assert_eq!(fetch(&disk_store, 1, SMALL_BYTES), Err(ShardError::Disk));
    let mut damaged_keys = disk_store.damaged_keys();
    damaged_keys.sort_unstable();
    assert_eq!(damaged_keys, [key(0, SMALL_BYTES), key(1, SMALL_BYTES)]);
    assert!(
        !disk_store.is_poisoned(),
        "a few unreadable copies must not poison the disk"
    );

    // A successful read clears the mark, and so does storing the shard again.
    fixture.disk.set_faults(Faults::default());
    assert_eq!(verify(&disk_store, 0, SMALL_BYTES), Ok(()));
    assert_eq!(disk_store.damaged_keys(), [key(1, SMALL_BYTES)]);
    assert_eq!(store(&disk_store, 1, SMALL_BYTES), Ok(()));
    assert_eq!(
        (disk_store.damaged_keys(), disk_store.status().shards),
        (Vec::new(), 10)
    );

    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert!((0..8).all(|number| verify(&disk_store, number, SMALL_BYTES) == Err(ShardError::Disk)));
    assert_eq!(verify(&disk_store, 8, SMALL_BYTES), Err(ShardError::Disk));
    assert!(
        disk_store.is_poisoned(),
        "nine unreadable copies must poison the disk"
    );
    assert_eq!(
        disk_store.poison_reason(),
        Some("reading shards: too many shards are unreadable")
    );
}

#[test]
fn missing_and_unreferenced_shards_are_marked() {
    let fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_BYTES), Ok(()));
    let (present_key, missing_key) = (key(1, SMALL_BYTES), key(2, SMALL_BYTES));
    assert_eq!(
        disk_store.find_missing(vec![present_key, missing_key]),
        Ok(vec![missing_key])
    );
    disk_store.mark_missing(missing_key);
    assert_eq!(disk_store.damaged_keys(), [missing_key]);
    assert_eq!(store(&disk_store, 2, SMALL_BYTES), Ok(()));
    assert_eq!(
        (
            disk_store.damaged_keys(),
            disk_store.find_missing(vec![missing_key])
        ),
        (Vec::new(), Ok(Vec::new()))
    );

    fixture.disk.corrupt(&file_name(0), |contents| {
        contents[FIRST_RECORD_OFFSET as usize + 200] ^= 1;
    });
    assert_eq!(
        verify(&disk_store, 1, SMALL_BYTES),
        Err(ShardError::Damaged)
    );
    assert_eq!(disk_store.damaged_keys(), [present_key]);
    disk_store.mark_unreferenced(&present_key);
    assert_eq!(disk_store.damaged_keys(), []);
    assert_eq!(
        store(&disk_store, 1, SMALL_BYTES),
        Ok(()),
        "the store must not be deduplicated against the damaged copy"
    );
    assert_eq!(verify(&disk_store, 1, SMALL_BYTES), Ok(()));
}

#[test]
fn no_copy_is_trusted_when_damage_list_overflows() {
    let fixture = Fixture::new();
    let disk_store = create(fixture.disk.clone(), settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_BYTES), Ok(()));
    for counter in 1000..1000 + (64 << 10) {
        let present_key = key(1, SMALL_BYTES);
        disk_store.mark_missing(ShardKey {
            stripe: StripeId {
                counter,
                ..present_key.stripe
            },
            ..present_key
        });
    }
    fixture.disk.corrupt(&file_name(0), |contents| {
        contents[FIRST_RECORD_OFFSET as usize + 200] ^= 1;
    });
    assert_eq!(
        verify(&disk_store, 1, SMALL_BYTES),
        Err(ShardError::Damaged)
    );
    assert_eq!(store(&disk_store, 1, SMALL_BYTES), Ok(()));
    assert_eq!(
        verify(&disk_store, 1, SMALL_BYTES),
        Ok(()),
        "the rebuilt copy must be stored"
    );
}

#[test]
fn lost_segments_copies_are_listed_until_tombstoned() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT_BYTES, 8);
    let disk_store = create(fixture.disk.clone(), config).unwrap();
    for number in 0..60 {
        assert_eq!(store(&disk_store, number, SMALL_BYTES), Ok(()));
    }
    drop(disk_store);
    fixture
        .disk
        .corrupt(&file_name(0), |contents| contents[..8192].fill(0));
    let index_dir = fixture.index_dir();
    fixture.cut_power(0, Some(&index_dir));
    let disk_store = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(disk_store.copies(None, 100).unwrap().copies.len(), 60);
    assert_eq!(
        disk_store.find_missing(vec![key(0, SMALL_BYTES)]),
        Ok(vec![key(0, SMALL_BYTES)]),
        "scrub must see the shard as missing"
    );
    assert_eq!(
        delete(
            &disk_store,
            (0..60).map(|number| key(number, SMALL_BYTES)).collect()
        ),
        Ok(())
    );
    assert_eq!(disk_store.copies(None, 100).unwrap().copies, []);
}
