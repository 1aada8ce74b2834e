//! Tests of full disks, and of reclaiming the space of deleted shards.
//!
//! Shards are appended to segment files. A deletion appends a tombstone record. Compaction moves
//! the live records out of a segment, so that the segment can be reused.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES, store_when_space_is_free};
use crate::support::{
    DiskFixture, TestStore, build_verified_record, copy_dir, create_disk_store, delete_keys,
    fetch_and_check, open_disk_store, recv_with_timeout, shard_key, start_shard_write, store,
    test_disk_settings, verify_on_disk,
};
use std::time::Duration;
use tenfour_node::disk::{Disk, Faults, FaultyDisk, RealDisk};
use tenfour_node::store::{FIRST_RECORD_OFFSET, StoreOutcome};
use tenfour_types::flow::{Flow, ReserveAccess};
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// Stores the shards concurrently.
fn store_shards(
    disk_store: &TestStore,
    shard_numbers: impl Iterator<Item = u64>,
    shard_bytes: usize,
) {
    let result_receivers: Vec<_> = shard_numbers
        .map(|number| start_shard_write(disk_store, number, shard_bytes))
        .collect();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
}

/// Deletes one shard in a separate request, so that it gets its own tombstone record. Retries until
/// there is space for the tombstone. That usually takes seconds, but can take a minute on a busy
/// machine.
fn delete_one_with_retries(disk_store: &TestStore, shard_number: u64) {
    let mut result = Err(ShardError::DiskFull);
    for _ in 0..600 {
        result = delete_keys(disk_store, vec![shard_key(shard_number, SMALL_SHARD_BYTES)]);
        if result != Err(ShardError::DiskFull) {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(result, Ok(()), "failed to delete shard {shard_number}");
}

/// Stores shards until the disk is full, and returns how many were stored.
fn fill_disk(disk_store: &TestStore) -> u64 {
    let stored_count = (0..)
        .find(|number| store(disk_store, *number, SMALL_SHARD_BYTES) != Ok(()))
        .unwrap();
    assert_eq!(
        store(disk_store, stored_count, SMALL_SHARD_BYTES),
        Err(ShardError::DiskFull)
    );
    stored_count
}

fn delete_in_one_request(
    disk_store: &TestStore,
    shard_numbers: impl Iterator<Item = u64>,
    shard_bytes: usize,
) {
    assert_eq!(
        delete_keys(
            disk_store,
            shard_numbers
                .map(|number| shard_key(number, shard_bytes))
                .collect()
        ),
        Ok(())
    );
}

/// Waits until compaction is idle, and returns the total number of bytes that it has moved.
fn wait_for_compaction(disk_store: &TestStore) -> u64 {
    let mut moved_bytes = disk_store.compaction_moved_bytes();
    for _ in 0..30 {
        // Sleep for twice the compactor's poll interval.
        std::thread::sleep(Duration::from_millis(1000));
        if std::mem::replace(&mut moved_bytes, disk_store.compaction_moved_bytes())
            == disk_store.compaction_moved_bytes()
        {
            return moved_bytes;
        }
    }
    panic!("compaction did not finish: {moved_bytes} bytes moved so far");
}

#[test]
fn full_disk_rejects_writes_before_enospc_and_serves_reads() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 3)).unwrap();
    let mut stored_count = 0;
    while store(&disk_store, stored_count, SMALL_SHARD_BYTES) == Ok(()) {
        stored_count += 1;
        assert!(stored_count < 1000);
    }
    // The shards must fill three segments, except for the space reserved for tombstones.
    assert_eq!(
        stored_count,
        u64::from(3 * (SEGMENT_BYTES - FIRST_RECORD_OFFSET) - SEGMENT_BYTES / 16)
            / record_bytes(SMALL_SHARD_BYTES) as u64
    );
    assert_eq!(
        store(&disk_store, 5000, SMALL_SHARD_BYTES),
        Err(ShardError::DiskFull)
    );
    let status = disk_store.status();
    assert!(status.healthy);
    let expected_used_bytes_range = status.capacity_bytes * 9 / 10..=status.capacity_bytes;
    assert!(
        expected_used_bytes_range.contains(&status.used_bytes),
        "the status must show the disk as full: {status:?}"
    );
    assert!((0..stored_count).all(|number| fetch_and_check(
        &disk_store,
        number,
        SMALL_SHARD_BYTES
    ) == Ok(())));
    // Deleting still works on a full disk.
    assert_eq!(
        delete_keys(
            &disk_store,
            (0..stored_count)
                .map(|number| shard_key(number, SMALL_SHARD_BYTES))
                .collect()
        ),
        Ok(())
    );
    assert_eq!(store_when_space_is_free(&disk_store, 5000), Ok(()));
}

#[test]
fn full_disk_keeps_a_reserve_for_work_that_frees_space() {
    let fixture = DiskFixture::new();
    let segment_bytes = 256 << 10;
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(segment_bytes, 32)).unwrap();
    let mut shard_numbers = 0..;
    let mut fill_with_access = |access| {
        let is_stored = |number: &u64| {
            let (record, _) = build_verified_record(*number, 56 << 10);
            let (sender, receiver) = std::sync::mpsc::channel();
            let callback = move |outcome: StoreOutcome<_>| {
                sender.send(outcome.result.map(drop)).unwrap();
            };
            let flow = Flow::with_reserve_access(access);
            disk_store.store_record_for_flow(flow, record, Box::new(callback));
            let result = recv_with_timeout(&receiver);
            assert!(matches!(result, Ok(()) | Err(ShardError::DiskFull)));
            result.is_ok()
        };
        shard_numbers.by_ref().take_while(is_stored).count()
    };
    // Each segment holds four shards, or three while no next segment is ready. Two of the 32
    // segments are spares, and two are the reserve.
    assert!((111..=112).contains(&fill_with_access(ReserveAccess::None)));
    let status = disk_store.status();
    assert_eq!(status.capacity_bytes, status.used_bytes);
    assert!((4..=5).contains(&fill_with_access(ReserveAccess::Half)));
    assert!((4..=5).contains(&fill_with_access(ReserveAccess::All)));
    assert_eq!(fill_with_access(ReserveAccess::None), 0);
    assert_eq!(fill_with_access(ReserveAccess::Half), 0);

    // Freed space refills the reserve before clients get any.
    delete_in_one_request(&disk_store, 0..40, 56 << 10);
    assert_eq!(store_when_space_is_free(&disk_store, 5000), Ok(()));
    assert!(fill_with_access(ReserveAccess::None) <= 32);
    assert!(fill_with_access(ReserveAccess::All) >= 8);
}

#[test]
fn scattered_deletions_free_a_full_disk() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 64)).unwrap();
    let stored_count = fill_disk(&disk_store);
    // Delete a small fraction of each segment.
    let is_deleted = |number: u64| number % 7 == 3;
    (0..stored_count)
        .filter(|number| is_deleted(*number))
        .for_each(|number| delete_one_with_retries(&disk_store, number));
    assert_eq!(store_when_space_is_free(&disk_store, 5000), Ok(()));
    for shard_number in 0..stored_count {
        let expected_result = if is_deleted(shard_number) {
            Err(ShardError::NotFound)
        } else {
            Ok(())
        };
        assert_eq!(
            fetch_and_check(&disk_store, shard_number, SMALL_SHARD_BYTES),
            expected_result,
            "{shard_number}"
        );
    }
}

const MEDIUM_SHARD_BYTES: usize = 12 << 10;

/// Fills a disk of 16 segments that hold 63 shards each, and deletes those that `is_deleted` selects
/// by their number and the total count. Checks that nearly as many fit again, and that nothing is
/// lost or comes back after a power cut.
fn assert_deleted_space_is_reused(is_deleted: impl Fn(u64, u64) -> bool) {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(1 << 20, 16);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let is_stored = |number: &u64| store(&disk_store, *number, MEDIUM_SHARD_BYTES).is_ok();
    let stored_count = (0..).take_while(is_stored).count() as u64;
    let deleted_numbers = || (0..stored_count).filter(|number| is_deleted(*number, stored_count));
    delete_in_one_request(&disk_store, deleted_numbers(), MEDIUM_SHARD_BYTES);
    let total_count = stored_count + deleted_numbers().count() as u64 * 3 / 4;
    for number in stored_count..total_count {
        let is_stored_in_time = (0..3000).any(|_| {
            is_stored(&number) || {
                std::thread::sleep(Duration::from_millis(20));
                false
            }
        });
        assert!(is_stored_in_time, "{} shards left", total_count - number);
    }
    // The records are moved about once: compaction comes to rest.
    assert!(wait_for_compaction(&disk_store) < 2 * disk_settings.capacity_bytes);
    fixture.cut_power(0, None);
    drop(disk_store);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    for number in 0..total_count {
        let is_live = number >= stored_count || !is_deleted(number, stored_count);
        let result = fetch_and_check(&disk_store, number, MEDIUM_SHARD_BYTES);
        assert_eq!(result, is_live.then_some(()).ok_or(ShardError::NotFound));
    }
}

#[test]
fn deleting_three_percent_evenly_frees_a_full_disk() {
    assert_deleted_space_is_reused(|number, _| number.is_multiple_of(32));
}

#[test]
fn garbage_in_the_active_segment_of_a_full_disk_is_freed() {
    assert_deleted_space_is_reused(|number, count| number + 20 >= count);
}

#[test]
fn spare_segments_stay_reserved_after_restart() {
    for segment_count in [8, 16] {
        let fixture = DiskFixture::new();
        let disk_store = create_disk_store(
            fixture.disk.clone(),
            test_disk_settings(SEGMENT_BYTES, segment_count),
        )
        .unwrap();
        let stored_count = fill_disk(&disk_store);
        // Write more tombstones than fit into the rest of the last segment.
        (0..8).for_each(|number| delete_one_with_retries(&disk_store, number));
        assert_eq!(
            store(&disk_store, stored_count, SMALL_SHARD_BYTES),
            Err(ShardError::DiskFull)
        );
        drop(disk_store);
        let disk_store = open_disk_store(
            fixture.disk.clone(),
            test_disk_settings(SEGMENT_BYTES, segment_count),
        )
        .unwrap();
        assert_eq!(
            store(&disk_store, stored_count, SMALL_SHARD_BYTES),
            Err(ShardError::DiskFull),
            "{segment_count} segments"
        );
    }
}

#[test]
fn new_disk_prezeroes_only_a_few_mib() {
    let dir = tempfile::tempdir().unwrap();
    let disk_store = create_disk_store(
        RealDisk::open(dir.path()).unwrap(),
        test_disk_settings(32 << 20, 4),
    )
    .unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    std::thread::sleep(Duration::from_millis(300));
    let entry_metadata = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap());
    let total_file_bytes: u64 = entry_metadata
        .filter(std::fs::Metadata::is_file)
        .map(|metadata| metadata.len())
        .sum();
    assert!(
        total_file_bytes < 8 << 20,
        "a new disk pre-zeroed too much space: {total_file_bytes} bytes"
    );
    store_shards(&disk_store, 2..40, SHARD_BYTES_MAX);
    assert_eq!(fetch_and_check(&disk_store, 39, SHARD_BYTES_MAX), Ok(()));
}

#[test]
fn disk_on_full_file_system_is_reported_full_and_stays_healthy() {
    let fixture = DiskFixture::new();
    let capacity_bytes = Some(u64::from(SEGMENT_BYTES) * 6 + 10_000);
    fixture.disk.set_faults(Faults {
        capacity_bytes,
        ..Faults::default()
    });
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 100)).unwrap();
    let stored_count = fill_disk(&disk_store);
    assert!(
        (60..200).contains(&stored_count),
        "{stored_count} shards were stored"
    );
    assert!(disk_store.status().healthy);
    assert!((0..stored_count).all(|number| fetch_and_check(
        &disk_store,
        number,
        SMALL_SHARD_BYTES
    ) == Ok(())));
    // Deleting still works, one shard at a time.
    (0..stored_count).for_each(|number| delete_one_with_retries(&disk_store, number));
    assert_eq!(store_when_space_is_free(&disk_store, 5000), Ok(()));
}

#[test]
fn deleted_shards_stay_deleted_and_segments_are_reused() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 3);
    let mut disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    // Write about eight times the disk's capacity, so that segments must be reused.
    for round in 0..30_u64 {
        let shard_numbers = round * 50..(round + 1) * 50;
        for shard_number in shard_numbers.clone() {
            assert_eq!(
                store_when_space_is_free(&disk_store, shard_number),
                Ok(()),
                "round {round}"
            );
        }
        assert!(shard_numbers.clone().all(|number| fetch_and_check(
            &disk_store,
            number,
            SMALL_SHARD_BYTES
        ) == Ok(())));
        assert_eq!(
            delete_keys(
                &disk_store,
                shard_numbers
                    .clone()
                    .map(|number| shard_key(number, SMALL_SHARD_BYTES))
                    .collect()
            ),
            Ok(())
        );
        assert!(shard_numbers.clone().all(|number| fetch_and_check(
            &disk_store,
            number,
            SMALL_SHARD_BYTES
        ) == Err(ShardError::NotFound)));
        if round % 5 == 4 {
            drop(disk_store);
            // Discard the index at every second restart.
            let index_dir = fixture.index_dir();
            fixture.cut_power(round, (round % 2 == 0).then_some(index_dir.as_path()));
            disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
            assert_eq!(disk_store.status().shards, 0);
            assert!((0..(round + 1) * 50).all(|number| fetch_and_check(
                &disk_store,
                number,
                SMALL_SHARD_BYTES
            ) == Err(ShardError::NotFound)));
        }
    }
}

#[test]
fn mostly_dead_segments_are_compacted_without_loss() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 17);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let is_live = |number: &u64| number % 4 == 1;
    store_shards(&disk_store, 0..800, SMALL_SHARD_BYTES);
    delete_in_one_request(
        &disk_store,
        (0..800).filter(|number| !is_live(number)),
        SMALL_SHARD_BYTES,
    );
    // Thirteen of the fourteen segments for shards are in use, and each has live records. The new shards need
    // ten segments, so they fit only after compaction.
    for shard_number in 1000..1600 {
        assert_eq!(
            store_when_space_is_free(&disk_store, shard_number),
            Ok(()),
            "{shard_number}"
        );
    }
    let check_all_shards = |disk_store: &TestStore| {
        for shard_number in (0..800).chain(1000..1600) {
            let expected_result = if shard_number >= 1000 || is_live(&shard_number) {
                Ok(())
            } else {
                Err(ShardError::NotFound)
            };
            assert_eq!(
                fetch_and_check(disk_store, shard_number, SMALL_SHARD_BYTES),
                expected_result,
                "{shard_number}"
            );
            assert_eq!(
                verify_on_disk(disk_store, shard_number, SMALL_SHARD_BYTES),
                expected_result,
                "{shard_number}"
            );
        }
        assert_eq!(disk_store.status().shards, 800);
    };
    check_all_shards(&disk_store);
    let moved_bytes = wait_for_compaction(&disk_store);
    assert!(
        moved_bytes >= 100 * record_bytes(SMALL_SHARD_BYTES) as u64,
        "{moved_bytes} bytes moved"
    );
    check_all_shards(&disk_store);
    drop(disk_store);
    fixture.cut_power(0, None);
    check_all_shards(&open_disk_store(fixture.disk.clone(), disk_settings).unwrap());
}

#[test]
fn compaction_of_large_records_terminates_and_frees_full_disk() {
    let fixture = DiskFixture::new();
    let large_shard_bytes = 120_000 / 64 * 64;
    let medium_shard_bytes = 80_000 / 64 * 64;
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 12)).unwrap();
    let mut pair_count = 0;
    while store(&disk_store, pair_count, large_shard_bytes) == Ok(())
        && store(&disk_store, 1000 + pair_count, medium_shard_bytes) == Ok(())
    {
        pair_count += 1;
        assert!(pair_count < 20);
    }
    assert!(
        pair_count >= 9,
        "expected one pair of shards in each segment that is not reserved, but stored {pair_count} pairs"
    );
    delete_in_one_request(&disk_store, 1000..1000 + pair_count, medium_shard_bytes);
    // A segment has space for only about two large records, so compaction cannot reclaim all the
    // space of the deleted shards. Compaction must stop nevertheless.
    wait_for_compaction(&disk_store);
    assert!((0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        disk_store.dead_bytes() > 0
    }));
    assert!(
        (0..pair_count)
            .all(|number| fetch_and_check(&disk_store, number, large_shard_bytes) == Ok(()))
    );
    delete_in_one_request(&disk_store, 0..pair_count, large_shard_bytes);
    for shard_number in 2000..2400 {
        assert_eq!(
            store_when_space_is_free(&disk_store, shard_number),
            Ok(()),
            "{shard_number}"
        );
    }
}

#[test]
fn compaction_survives_power_cut() {
    for seed in 1..=10 {
        let mut fixture = DiskFixture::new();
        let disk_settings = test_disk_settings(SEGMENT_BYTES, 12);
        let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
        store_shards(&disk_store, 0..500, SMALL_SHARD_BYTES);
        drop(disk_store);
        let stale_index_dir = fixture.dir.path().join("old-index");
        copy_dir(&fixture.index_dir(), &stale_index_dir);
        let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
        delete_in_one_request(
            &disk_store,
            (0..500).filter(|number| number % 5 != 0),
            SMALL_SHARD_BYTES,
        );
        fixture.disk.set_faults(Faults {
            flush_delay: Duration::from_micros(500),
            ..Faults::default()
        });
        let moved_bytes_threshold = seed * 8 * record_bytes(SMALL_SHARD_BYTES) as u64;
        for _ in 0..1000 {
            if disk_store.compaction_moved_bytes() >= moved_bytes_threshold {
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(
            disk_store.compaction_moved_bytes() > 0,
            "compaction moved nothing"
        );
        // Restart with no index (odd seeds), or with one from before the deletions (even seeds).
        fixture.cut_power(seed, (seed % 2 == 0).then_some(stale_index_dir.as_path()));
        drop(disk_store);
        let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
        for shard_number in 0..500 {
            let expected_result = if shard_number % 5 == 0 {
                Ok(())
            } else {
                Err(ShardError::NotFound)
            };
            assert_eq!(
                fetch_and_check(&disk_store, shard_number, SMALL_SHARD_BYTES),
                expected_result,
                "{shard_number}, seed {seed}"
            );
        }
        assert_eq!(disk_store.status().shards, 100, "seed {seed}");
    }
}

fn total_segment_file_bytes(disk: &FaultyDisk) -> u64 {
    let names = disk.file_names().into_iter();
    names
        .filter(|name| name.starts_with("segment-"))
        .map(|name| disk.length(&disk.open(&name).unwrap()).unwrap())
        .sum()
}

#[test]
fn free_segments_are_returned_to_the_file_system_and_reused() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 24);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let capacity_bytes = disk_store.status().capacity_bytes;
    let stored_count = fill_disk(&disk_store);
    let is_kept = |number: &u64| number.is_multiple_of(100);
    let file_bytes_when_full = total_segment_file_bytes(&fixture.disk);
    let deleted_shard_numbers = (0..stored_count).filter(|number| !is_kept(number));
    delete_in_one_request(&disk_store, deleted_shard_numbers, SMALL_SHARD_BYTES);
    let was_space_released = (0..900).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        total_segment_file_bytes(&fixture.disk) < file_bytes_when_full / 4
    });
    assert!(
        was_space_released,
        "the segment files still use {} of {file_bytes_when_full} bytes",
        total_segment_file_bytes(&fixture.disk)
    );
    assert_eq!(disk_store.status().capacity_bytes, capacity_bytes);
    // Discard the index, so that startup also scans the segment files that were truncated to
    // release space.
    fixture.cut_power(1, None);
    drop(disk_store);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    for shard_number in 0..stored_count {
        let expected_result = is_kept(&shard_number)
            .then_some(())
            .ok_or(ShardError::NotFound);
        assert_eq!(
            fetch_and_check(&disk_store, shard_number, SMALL_SHARD_BYTES),
            expected_result,
            "{shard_number}"
        );
    }
    let new_shard_numbers = 10_000..10_000 + stored_count / 2;
    for shard_number in new_shard_numbers.clone() {
        assert_eq!(store_when_space_is_free(&disk_store, shard_number), Ok(()));
    }
    fixture.cut_power(2, None);
    drop(disk_store);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert!(new_shard_numbers.into_iter().all(|number| fetch_and_check(
        &disk_store,
        number,
        SMALL_SHARD_BYTES
    ) == Ok(())));
}
