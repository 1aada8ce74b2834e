//! Every kind of on-disk corruption is detected, and affects no other shard.

use super::{SEGMENT, SMALL};
use crate::support::{
    Fixture, TestTarget, copy_dir, create, delete, fetch, fetch_range, key, open, settings, store,
    verify,
};
use std::time::Duration;
use tenfour_node::disk::Faults;
use tenfour_node::store::{FIRST_RECORD, ShardKey, file_name};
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
    for rebuild in [false, true] {
        for offset in offsets {
            let mut fixture = Fixture::new();
            let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
            for number in 0..3 {
                assert_eq!(store(&target, number, bytes), Ok(()));
            }
            let byte_offset = FIRST_RECORD as usize + length + offset;
            fixture
                .disk
                .damage(&file_name(0), |contents| contents[byte_offset] ^= 4);
            let (target, expected_error) = if rebuild {
                drop(target);
                fixture.cut_power(0, None);
                // A record in the last segment that fails verification is treated as torn, and
                // dropped.
                (
                    open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap(),
                    ShardError::NotFound,
                )
            } else {
                (target, ShardError::Damaged)
            };
            assert_eq!(
                fetch(&target, 1, bytes),
                Err(expected_error),
                "offset {offset}"
            );
            assert_eq!(
                verify(&target, 1, bytes),
                Err(expected_error),
                "offset {offset}"
            );
            assert_eq!(
                (fetch(&target, 0, bytes), fetch(&target, 2, bytes)),
                (Ok(()), Ok(())),
                "offset {offset}"
            );
            // A repaired copy must be written, not deduplicated against the damaged one.
            assert_eq!(store(&target, 1, bytes), Ok(()));
            assert_eq!(fetch(&target, 1, bytes), Ok(()));
            assert_eq!(target.status().shards, 3);
        }
    }
}

#[test]
fn record_erased_as_torn_is_reported_to_repair() {
    let (mut fixture, bytes) = (Fixture::new(), 40_000 / 64 * 64);
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    (0..3).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
    let in_payload = FIRST_RECORD as usize + record_bytes(bytes) + 30_000;
    fixture
        .disk
        .damage(&file_name(0), |contents| contents[in_payload] ^= 4);
    drop(target);
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(target.damaged(), [key(1, bytes)]);
    assert_eq!(store(&target, 1, bytes), Ok(()));
    assert_eq!(target.damaged(), []);
}

#[test]
fn torn_copy_never_replaces_earlier_intact_copy() {
    let (mut fixture, bytes) = (Fixture::new(), 40_000 / 64 * 64);
    let target = create(fixture.disk.clone(), settings(SEGMENT, 8)).unwrap();
    assert_eq!(store(&target, 1, bytes), Ok(()));
    // Write a second copy, as a move or repair would, followed by an intact record.
    target.mark_missing(key(1, bytes));
    assert_eq!(
        (store(&target, 1, bytes), store(&target, 2, SMALL)),
        (Ok(()), Ok(()))
    );
    drop(target);
    let torn = FIRST_RECORD as usize + record_bytes(bytes) + 4096;
    fixture.disk.damage(&file_name(0), |contents| {
        contents[torn..torn + 4096].fill(0);
    });
    // In the second pass, the torn copy is in a segment whose payloads are no longer verified at
    // startup.
    for _ in 0..2 {
        fixture.cut_power(0, None);
        let target = open(fixture.disk.clone(), settings(SEGMENT, 8)).unwrap();
        assert_eq!(
            (fetch(&target, 1, bytes), fetch(&target, 2, SMALL)),
            (Ok(()), Ok(()))
        );
        (10..80).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    }
}

#[test]
fn unreadable_data_at_start_is_not_erased_or_overwritten() {
    let bytes = 40_000 / 64 * 64;
    let length = record_bytes(bytes);
    // In the payload of the second record, and in the header of the last one.
    for (bad_offset, hit, marked) in [
        (length + 8192, 1, vec![key(1, bytes)]),
        (2 * length, 2, vec![]),
    ] {
        let mut fixture = Fixture::new();
        let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
        (0..3).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
        drop(target);
        fixture.cut_power(0, None);
        let unreadable_at = Some(u64::from(FIRST_RECORD) + bad_offset as u64);
        fixture.disk.set_faults(Faults {
            unreadable_at,
            ..Faults::default()
        });
        let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
        assert_eq!(target.damaged(), marked);
        assert!(fetch(&target, hit, bytes).is_err());
        assert_eq!(store(&target, 3, bytes), Ok(()));
        drop(target);
        fixture.cut_power(0, None);
        let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
        (0..4).for_each(|number| {
            assert_eq!(
                fetch(&target, number, bytes),
                Ok(()),
                "shard {number}, after shard {hit} was unreadable"
            );
        });
    }
}

#[test]
fn only_requested_blocks_are_verified() {
    let bytes = 100_032;
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, bytes), Ok(()));
    fixture.disk.damage(&file_name(0), |contents| {
        contents[FIRST_RECORD as usize + 50_000] ^= 1;
    });
    let block = CRC_BLOCK_BYTES as u32;
    assert!(fetch_range(&target, key(1, bytes), 0, block).is_ok());
    assert_eq!(
        fetch_range(&target, key(1, bytes), 3 * block, block),
        Err(ShardError::Damaged)
    );
    assert!(fetch_range(&target, key(1, bytes), 4 * block, block).is_ok());
}

#[test]
fn stale_and_misdirected_records_are_recognised() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    // A lost write: the disk acknowledges it, but the space still holds zeroes.
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        lose_write_after: Some(0),
        ..Faults::default()
    });
    assert_eq!(store(&target, 3, SMALL), Ok(()));
    assert_eq!(fetch(&target, 3, SMALL), Err(ShardError::Damaged));
    // An intact record in the wrong place.
    let (first_record, length) = (FIRST_RECORD as usize, record_bytes(SMALL));
    fixture.disk.damage(&file_name(0), |contents| {
        contents.copy_within(first_record..first_record + length, first_record + length);
    });
    assert_eq!(fetch(&target, 2, SMALL), Err(ShardError::Damaged));
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
}

#[test]
fn misdirected_block_damages_only_the_record_it_hit() {
    let mut fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    drop(target);
    // Copy the ninth record's header over the third. Its sequence number is higher than those of
    // the records that follow.
    let (first_record, length) = (FIRST_RECORD as usize, record_bytes(SMALL));
    let (source, hit) = (first_record + 8 * length, first_record + 2 * length);
    fixture.disk.damage(&file_name(0), |contents| {
        contents.copy_within(source..source + 4096, hit);
    });
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    let lost: Vec<_> = (0..10)
        .filter(|number| fetch(&target, *number, SMALL) != Ok(()))
        .collect();
    assert_eq!(lost, [2]);
}

#[test]
fn read_error_fails_only_that_read() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert_eq!(fetch(&target, 1, SMALL), Err(ShardError::Disk));
    assert_eq!(verify(&target, 1, SMALL), Err(ShardError::Disk));
    fixture.disk.set_faults(Faults::default());
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
    assert!(target.status().healthy);
}

#[test]
fn damaged_segment_header_affects_no_other_segment() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT, 8);
    let target = create(fixture.disk.clone(), config).unwrap();
    for number in 0..150 {
        assert_eq!(store(&target, number, SMALL), Ok(()));
    }
    drop(target);
    fixture
        .disk
        .damage(&file_name(0), |contents| contents[..4096].fill(0));
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), config).unwrap();
    assert!(
        (0..150).all(|number| fetch(&target, number, SMALL) == Ok(())),
        "the second header copy must be used"
    );
    drop(target);
    fixture
        .disk
        .damage(&file_name(0), |contents| contents[..8192].fill(0));
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), config).unwrap();
    let lost = (0..150)
        .filter(|number| fetch(&target, *number, SMALL) != Ok(()))
        .count();
    assert_eq!(
        lost as u32,
        (SEGMENT - FIRST_RECORD) / record_bytes(SMALL) as u32
    );
    assert!(
        fixture
            .disk
            .names()
            .iter()
            .any(|name| name.starts_with("damaged-")),
        "the segment must be quarantined, not removed"
    );
    assert_eq!(store(&target, 0, SMALL), Ok(()));
    assert_eq!(fetch(&target, 0, SMALL), Ok(()));
}

#[test]
fn lost_active_segment_affects_no_others_across_reopens() {
    let (mut fixture, config) = (Fixture::new(), settings(SEGMENT, 8));
    let target = create(fixture.disk.clone(), config).unwrap();
    let records_per_segment = u64::from(SEGMENT - FIRST_RECORD) / record_bytes(SMALL) as u64;
    (0..records_per_segment + 5)
        .for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    // Wait for the next segment to be preallocated.
    while !fixture.disk.names().contains(&file_name(2)) {
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(target);
    let checkpoint = fixture.dir.path().join("checkpoint");
    copy_dir(&fixture.index_dir(), &checkpoint);
    fixture
        .disk
        .damage(&file_name(1), |contents| contents[..8192].fill(0));
    for time in 0..3 {
        let target = open(fixture.disk.clone(), config).unwrap();
        assert_eq!(
            target.status().shards,
            records_per_segment,
            "opened {time} times before"
        );
        assert!((0..records_per_segment).all(|number| fetch(&target, number, SMALL) == Ok(())));
    }
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(store(&target, 1000, SMALL), Ok(()));
    drop(target);
    // Simulate a crash before the next checkpoint.
    fixture.cut_power(0, Some(&checkpoint));
    let target = open(fixture.disk.clone(), config).unwrap();
    assert!(
        (0..records_per_segment)
            .chain([1000])
            .all(|number| fetch(&target, number, SMALL) == Ok(()))
    );
}

#[test]
fn unreadable_header_quarantines_segment_and_many_fail_the_open() {
    let (fixture, bytes, config) = (Fixture::new(), 40_000 / 64 * 64, settings(SEGMENT, 40));
    let target = create(fixture.disk.clone(), config).unwrap();
    (0..60).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
    drop(target);
    let open_with_failing_reads = |segments, reads| {
        fixture.disk.set_faults(Faults {
            fail_segment_reads: (segments, reads),
            ..Faults::default()
        });
        let opened = open(fixture.disk.clone(), config);
        fixture.disk.set_faults(Faults::default());
        opened
    };
    let lost = |target: &TestTarget| {
        (0..60)
            .filter(|number| fetch(target, *number, bytes) != Ok(()))
            .count()
    };
    let quarantined = || {
        fixture
            .disk
            .names()
            .iter()
            .filter(|name| name.starts_with("damaged-"))
            .count()
    };
    for too_many in [9, u32::MAX] {
        let error = open_with_failing_reads(too_many, u32::MAX).err().unwrap();
        assert!(
            error.is_loss(),
            "the error must count as a disk loss: {error}"
        );
    }
    // Fail one read of each header copy.
    let target = open_with_failing_reads(1, 2).unwrap();
    assert_eq!(
        (lost(&target), quarantined()),
        (0, 0),
        "a transient fault must lose nothing"
    );
    drop(target);
    let records_per_segment = (SEGMENT - FIRST_RECORD) as usize / record_bytes(bytes);
    let target = open_with_failing_reads(1, u32::MAX).unwrap();
    assert_eq!((lost(&target), quarantined()), (records_per_segment, 1));
    // A new segment reuses the number, and fails in the same way.
    (60..120).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
    drop(target);
    assert!(fixture.disk.names().contains(&file_name(0)));
    drop(open_with_failing_reads(1, u32::MAX).unwrap());
    assert_eq!(
        quarantined(),
        2,
        "the first quarantined segment must not be overwritten"
    );
}

#[test]
fn unreadable_copy_is_queued_for_repair_and_many_poison_the_disk() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert!((0..20).all(|_| verify(&target, 0, SMALL) == Err(ShardError::Disk)));
    assert_eq!(fetch(&target, 1, SMALL), Err(ShardError::Disk));
    let mut marked = target.damaged();
    marked.sort_unstable();
    assert_eq!(marked, [key(0, SMALL), key(1, SMALL)]);
    assert!(
        !target.is_poisoned(),
        "a few unreadable copies must not poison the disk"
    );

    // A successful read clears the mark, and so does storing the shard again.
    fixture.disk.set_faults(Faults::default());
    assert_eq!(verify(&target, 0, SMALL), Ok(()));
    assert_eq!(target.damaged(), [key(1, SMALL)]);
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!((target.damaged(), target.status().shards), (Vec::new(), 10));

    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    assert!((0..8).all(|number| verify(&target, number, SMALL) == Err(ShardError::Disk)));
    assert_eq!(verify(&target, 8, SMALL), Err(ShardError::Disk));
    assert!(
        target.is_poisoned(),
        "nine unreadable copies must poison the disk"
    );
    assert_eq!(
        target.poison_reason(),
        Some("reading shards: too many shards are unreadable")
    );
}

#[test]
fn missing_and_unreferenced_shards_are_marked() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    let (present, missing) = (key(1, SMALL), key(2, SMALL));
    assert_eq!(target.missing(vec![present, missing]), Ok(vec![missing]));
    target.mark_missing(missing);
    assert_eq!(target.damaged(), [missing]);
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    assert_eq!(
        (target.damaged(), target.missing(vec![missing])),
        (Vec::new(), Ok(Vec::new()))
    );

    fixture.disk.damage(&file_name(0), |contents| {
        contents[FIRST_RECORD as usize + 200] ^= 1;
    });
    assert_eq!(verify(&target, 1, SMALL), Err(ShardError::Damaged));
    assert_eq!(target.damaged(), [present]);
    target.mark_unreferenced(&present);
    assert_eq!(target.damaged(), []);
    assert_eq!(
        store(&target, 1, SMALL),
        Ok(()),
        "the store must not be deduplicated against the damaged copy"
    );
    assert_eq!(verify(&target, 1, SMALL), Ok(()));
}

#[test]
fn no_copy_is_trusted_when_damage_list_overflows() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    for counter in 1000..1000 + (64 << 10) {
        let present = key(1, SMALL);
        target.mark_missing(ShardKey {
            stripe: StripeId {
                counter,
                ..present.stripe
            },
            ..present
        });
    }
    fixture.disk.damage(&file_name(0), |contents| {
        contents[FIRST_RECORD as usize + 200] ^= 1;
    });
    assert_eq!(verify(&target, 1, SMALL), Err(ShardError::Damaged));
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!(
        verify(&target, 1, SMALL),
        Ok(()),
        "the rebuilt copy must be stored"
    );
}

#[test]
fn lost_segments_copies_are_listed_until_tombstoned() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT, 8);
    let target = create(fixture.disk.clone(), config).unwrap();
    for number in 0..60 {
        assert_eq!(store(&target, number, SMALL), Ok(()));
    }
    drop(target);
    fixture
        .disk
        .damage(&file_name(0), |contents| contents[..8192].fill(0));
    let index = fixture.index_dir();
    fixture.cut_power(0, Some(&index));
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(target.copies(None, 100).unwrap().copies.len(), 60);
    assert_eq!(
        target.missing(vec![key(0, SMALL)]),
        Ok(vec![key(0, SMALL)]),
        "scrub must see the shard as missing"
    );
    assert_eq!(
        delete(&target, (0..60).map(|number| key(number, SMALL)).collect()),
        Ok(())
    );
    assert_eq!(target.copies(None, 100).unwrap().copies, []);
}
