//! Tests of full disks, and of reclaiming the space of deleted shards.

use super::{SEGMENT, SMALL, store_when_space_is_free};
use crate::support::{
    Fixture, TestTarget, copy_dir, create, delete, fetch, key, open, settings, start_store, store,
    verify, wait,
};
use std::time::Duration;
use tenfour_node::disk::{Faults, RealDisk};
use tenfour_node::store::FIRST_RECORD;
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// Stores the shards concurrently.
fn put(target: &TestTarget, numbers: impl Iterator<Item = u64>, bytes: usize) {
    let responses: Vec<_> = numbers
        .map(|number| start_store(target, number, bytes))
        .collect();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
}

/// Deletes one shard, using a tombstone record of its own. Retries until there is space for it,
/// which takes seconds, or up to a minute on a busy machine.
fn delete_one(target: &TestTarget, number: u64) {
    let mut result = Err(ShardError::TargetFull);
    for _ in 0..600 {
        result = delete(target, vec![key(number, SMALL)]);
        if result != Err(ShardError::TargetFull) {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(result, Ok(()), "{number}");
}

/// Stores shards until the disk is full, and returns their number.
fn fill(target: &TestTarget) -> u64 {
    let stored = (0..)
        .find(|number| store(target, *number, SMALL) != Ok(()))
        .unwrap();
    assert_eq!(store(target, stored, SMALL), Err(ShardError::TargetFull));
    stored
}

fn delete_all(target: &TestTarget, numbers: impl Iterator<Item = u64>, bytes: usize) {
    assert_eq!(
        delete(target, numbers.map(|number| key(number, bytes)).collect()),
        Ok(())
    );
}

/// Waits until compaction is idle, and returns the bytes moved.
fn wait_for_compaction(target: &TestTarget) -> u64 {
    let mut moved = target.moved_bytes();
    for _ in 0..30 {
        // Twice the compactor's poll interval.
        std::thread::sleep(Duration::from_millis(1000));
        if std::mem::replace(&mut moved, target.moved_bytes()) == target.moved_bytes() {
            return moved;
        }
    }
    panic!("compaction does not finish: {moved} bytes moved so far");
}

#[test]
fn full_target_rejects_before_enospc_and_serves_reads() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 3)).unwrap();
    let mut stored = 0;
    while store(&target, stored, SMALL) == Ok(()) {
        stored += 1;
        assert!(stored < 1000);
    }
    // Three segments, minus the tombstone reserve.
    assert_eq!(
        stored,
        u64::from(3 * (SEGMENT - FIRST_RECORD) - SEGMENT / 16) / record_bytes(SMALL) as u64
    );
    assert_eq!(store(&target, 5000, SMALL), Err(ShardError::TargetFull));
    let status = target.status();
    assert!(status.healthy);
    let expected_range = status.capacity_bytes * 9 / 10..=status.capacity_bytes;
    assert!(
        expected_range.contains(&status.used_bytes),
        "the status must show the target as full: {status:?}"
    );
    assert!((0..stored).all(|number| fetch(&target, number, SMALL) == Ok(())));
    // Deleting still works on a full disk.
    assert_eq!(
        delete(
            &target,
            (0..stored).map(|number| key(number, SMALL)).collect()
        ),
        Ok(())
    );
    assert_eq!(store_when_space_is_free(&target, 5000), Ok(()));
}

#[test]
fn scattered_deletions_free_a_full_target() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 64)).unwrap();
    let stored = fill(&target);
    // Delete a small fraction of each segment.
    let is_deleted = |number: u64| number % 7 == 3;
    (0..stored)
        .filter(|number| is_deleted(*number))
        .for_each(|number| delete_one(&target, number));
    assert_eq!(store_when_space_is_free(&target, 5000), Ok(()));
    for number in 0..stored {
        let expected = if is_deleted(number) {
            Err(ShardError::NotFound)
        } else {
            Ok(())
        };
        assert_eq!(fetch(&target, number, SMALL), expected, "{number}");
    }
}

#[test]
fn spare_segments_stay_reserved_after_restart() {
    for segments in [8, 16] {
        let fixture = Fixture::new();
        let target = create(fixture.disk.clone(), settings(SEGMENT, segments)).unwrap();
        let stored = fill(&target);
        // More tombstones than fit into the rest of the last segment.
        (0..8).for_each(|number| delete_one(&target, number));
        assert_eq!(store(&target, stored, SMALL), Err(ShardError::TargetFull));
        drop(target);
        let target = open(fixture.disk.clone(), settings(SEGMENT, segments)).unwrap();
        assert_eq!(
            store(&target, stored, SMALL),
            Err(ShardError::TargetFull),
            "{segments} segments"
        );
    }
}

#[test]
fn new_target_zeroes_little_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let target = create(RealDisk::open(dir.path()).unwrap(), settings(32 << 20, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    std::thread::sleep(Duration::from_millis(300));
    let files = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|file| file.unwrap().metadata().unwrap());
    let bytes: u64 = files
        .filter(std::fs::Metadata::is_file)
        .map(|file| file.len())
        .sum();
    assert!(bytes < 8 << 20, "zeroed ahead: {bytes} bytes");
    put(&target, 2..40, SHARD_BYTES_MAX);
    assert_eq!(fetch(&target, 39, SHARD_BYTES_MAX), Ok(()));
}

#[test]
fn disk_out_of_space_is_reported_full_and_stays_healthy() {
    let fixture = Fixture::new();
    let space_bytes = Some(u64::from(SEGMENT) * 6 + 10_000);
    fixture.disk.set_faults(Faults {
        space_bytes,
        ..Faults::default()
    });
    let target = create(fixture.disk.clone(), settings(SEGMENT, 100)).unwrap();
    let stored = fill(&target);
    assert!((60..200).contains(&stored), "{stored} stored");
    assert!(target.status().healthy);
    assert!((0..stored).all(|number| fetch(&target, number, SMALL) == Ok(())));
    // Deleting still works, one shard at a time.
    (0..stored).for_each(|number| delete_one(&target, number));
    assert_eq!(store_when_space_is_free(&target, 5000), Ok(()));
}

#[test]
fn deleted_shards_stay_deleted_and_segments_are_reused() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT, 3);
    let mut target = create(fixture.disk.clone(), config).unwrap();
    // Ten times the capacity, which requires recycling.
    for round in 0..30_u64 {
        let numbers = round * 50..(round + 1) * 50;
        for number in numbers.clone() {
            assert_eq!(
                store_when_space_is_free(&target, number),
                Ok(()),
                "round {round}"
            );
        }
        assert!(
            numbers
                .clone()
                .all(|number| fetch(&target, number, SMALL) == Ok(()))
        );
        assert_eq!(
            delete(
                &target,
                numbers.clone().map(|number| key(number, SMALL)).collect()
            ),
            Ok(())
        );
        assert!(
            numbers
                .clone()
                .all(|number| fetch(&target, number, SMALL) == Err(ShardError::NotFound))
        );
        if round % 5 == 4 {
            drop(target);
            // Lose the index every second time.
            let index = fixture.index_dir();
            fixture.cut_power(round, (round % 2 == 0).then_some(index.as_path()));
            target = open(fixture.disk.clone(), config).unwrap();
            assert_eq!(target.status().shards, 0);
            assert!(
                (0..(round + 1) * 50)
                    .all(|number| fetch(&target, number, SMALL) == Err(ShardError::NotFound))
            );
        }
    }
}

#[test]
fn sparse_segments_are_compacted_without_loss() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT, 16);
    let target = create(fixture.disk.clone(), config).unwrap();
    let is_live = |number: &u64| number % 4 == 1;
    put(&target, 0..800, SMALL);
    delete_all(&target, (0..800).filter(|number| !is_live(number)), SMALL);
    // Thirteen of sixteen segments are in use and none is fully dead; these shards need ten more.
    for number in 1000..1600 {
        assert_eq!(
            store_when_space_is_free(&target, number),
            Ok(()),
            "{number}"
        );
    }
    let check = |target: &TestTarget| {
        for number in (0..800).chain(1000..1600) {
            let expected = if number >= 1000 || is_live(&number) {
                Ok(())
            } else {
                Err(ShardError::NotFound)
            };
            assert_eq!(fetch(target, number, SMALL), expected, "{number}");
            assert_eq!(verify(target, number, SMALL), expected, "{number}");
        }
        assert_eq!(target.status().shards, 800);
    };
    check(&target);
    let moved = wait_for_compaction(&target);
    assert!(
        moved >= 100 * record_bytes(SMALL) as u64,
        "{moved} bytes moved"
    );
    check(&target);
    drop(target);
    fixture.cut_power(0, None);
    check(&open(fixture.disk.clone(), config).unwrap());
}

#[test]
fn compaction_of_large_records_terminates_and_frees_full_target() {
    let fixture = Fixture::new();
    let (large, small) = (120_000 / 64 * 64, 80_000 / 64 * 64);
    let target = create(fixture.disk.clone(), settings(SEGMENT, 12)).unwrap();
    let mut pairs = 0;
    while store(&target, pairs, large) == Ok(()) && store(&target, 1000 + pairs, small) == Ok(()) {
        pairs += 1;
        assert!(pairs < 20);
    }
    assert!(
        pairs >= 9,
        "expected one pair per segment, except the spare: {pairs}"
    );
    delete_all(&target, 1000..1000 + pairs, small);
    // A segment fits two and a half large records, so compaction moves some and then stops.
    wait_for_compaction(&target);
    assert!((0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        target.dead_bytes() > 0
    }));
    assert!((0..pairs).all(|number| fetch(&target, number, large) == Ok(())));
    delete_all(&target, 0..pairs, large);
    for number in 2000..2400 {
        assert_eq!(
            store_when_space_is_free(&target, number),
            Ok(()),
            "{number}"
        );
    }
}

#[test]
fn compaction_survives_power_cut() {
    for seed in 1..=10 {
        let mut fixture = Fixture::new();
        let config = settings(SEGMENT, 12);
        let target = create(fixture.disk.clone(), config).unwrap();
        put(&target, 0..500, SMALL);
        drop(target);
        let old_index = fixture.dir.path().join("old-index");
        copy_dir(&fixture.index_dir(), &old_index);
        let target = open(fixture.disk.clone(), config).unwrap();
        delete_all(&target, (0..500).filter(|number| number % 5 != 0), SMALL);
        fixture.disk.set_faults(Faults {
            flush_delay: Duration::from_micros(500),
            ..Faults::default()
        });
        let limit = seed * 8 * record_bytes(SMALL) as u64;
        for _ in 0..1000 {
            if target.moved_bytes() >= limit {
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(target.moved_bytes() > 0, "nothing moved");
        // The index is either lost or older than the deletions.
        fixture.cut_power(seed, (seed % 2 == 0).then_some(old_index.as_path()));
        drop(target);
        let target = open(fixture.disk.clone(), config).unwrap();
        for number in 0..500 {
            let expected = if number % 5 == 0 {
                Ok(())
            } else {
                Err(ShardError::NotFound)
            };
            assert_eq!(
                fetch(&target, number, SMALL),
                expected,
                "{number}, seed {seed}"
            );
        }
        assert_eq!(target.status().shards, 100, "seed {seed}");
    }
}
