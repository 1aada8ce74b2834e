//! A disk keeps serving while its index is rebuilt: it accepts stores, returns the shards indexed
//! so far, and never reports an unindexed shard as missing.

use super::{SEGMENT, SMALL};
use crate::damaged::{after_rebuild, retry_while_busy};
use crate::support::{
    Fixture, TestTarget, create, delete, fetch, key, open, open_early, settings, start_store,
    store, verify, wait,
};
use std::time::Duration;
use tenfour_node::disk::{Disk as _, Faults};
use tenfour_node::store::{TargetSettings, file_name};
use tenfour_types::Level;
use tenfour_types::shard_service::ShardError;

/// Slows down reads, so that the rebuild is still running during the test.
fn slow_reads() -> Faults {
    Faults {
        read_delay: Duration::from_millis(60),
        ..Faults::default()
    }
}

fn put(target: &TestTarget, numbers: impl Iterator<Item = u64>) {
    let responses: Vec<_> = numbers
        .map(|number| start_store(target, number, SMALL))
        .collect();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
}

fn remove(target: &TestTarget, numbers: impl Iterator<Item = u64>) -> Result<(), ShardError> {
    delete(target, numbers.map(|number| key(number, SMALL)).collect())
}

/// Waits for the rebuild, then checks which shards are present and which are absent.
fn assert_contents(
    target: &TestTarget,
    is_present: impl Fn(u64) -> bool,
    numbers: std::ops::Range<u64>,
) {
    let present = numbers.clone().filter(|number| is_present(*number));
    let mut expected: Vec<_> = present.map(|number| key(number, SMALL)).collect();
    expected.sort_unstable();
    for number in numbers {
        let expected_result = if is_present(number) {
            Ok(())
        } else {
            Err(ShardError::NotFound)
        };
        assert_eq!(
            after_rebuild(target, || fetch(target, number, SMALL)),
            expected_result,
            "{number}"
        );
    }
    let listed = after_rebuild(target, || target.copies(None, 10_000))
        .unwrap()
        .copies;
    assert_eq!(
        listed.iter().map(|present| present.key).collect::<Vec<_>>(),
        expected
    );
    assert_eq!(target.status().shards, expected.len() as u64);
    assert!(target.status().healthy);
}

#[test]
fn rebuilding_target_accepts_stores_and_never_reports_not_found() {
    let (mut fixture, config) = (Fixture::new(), settings(SEGMENT, 100));
    let target = create(fixture.disk.clone(), config).unwrap();
    put(&target, 0..1000);
    assert_eq!(remove(&target, (0..1000).step_by(3)), Ok(()));
    drop(target);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_reads());
    let target = open_early(fixture.disk.clone(), config, 0).unwrap();
    assert!(target.rebuild_progress().is_some() && !target.status().healthy);
    let overloaded = Err(ShardError::Overloaded);
    // The most recently written shards are indexed last.
    assert_eq!(
        (fetch(&target, 998, SMALL), verify(&target, 998, SMALL)),
        (overloaded, overloaded)
    );
    assert_eq!(
        (fetch(&target, 999, SMALL), fetch(&target, 5000, SMALL)),
        (overloaded, overloaded)
    );
    assert_eq!(
        (store(&target, 1000, SMALL), fetch(&target, 1000, SMALL)),
        (Ok(()), Ok(()))
    );
    assert_eq!(
        (store(&target, 997, SMALL), fetch(&target, 997, SMALL)),
        (Ok(()), Ok(()))
    );
    assert_eq!(
        remove(&target, [1000].into_iter()),
        overloaded,
        "an unindexed copy could reappear after the delete"
    );
    assert!(target.copies(None, 10).is_err() && target.missing(vec![key(998, SMALL)]).is_err());
    assert!(
        target.rebuild_progress().is_some(),
        "the rebuild should still be running"
    );
    fixture.disk.set_faults(Faults::default());
    let is_present = |number: u64| number >= 1000 || !number.is_multiple_of(3);
    assert_contents(&target, is_present, 0..1001);
    assert_eq!(remove(&target, [997].into_iter()), Ok(()));
    drop(target);
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_contents(
        &target,
        |number| is_present(number) && number != 997,
        0..1001,
    );
}

/// Waits until `segments` segments have been read, and returns the total number to read.
fn wait_for_segments(target: &TestTarget, segments: u64) -> u64 {
    loop {
        let progress = target
            .rebuild_progress()
            .expect("the rebuild should still be running");
        match progress.segments() {
            (read, total_segments) if total_segments > 0 && read >= segments => {
                return total_segments;
            }
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

#[test]
fn rebuild_resumes_after_restart() {
    for level in [Level(2), Level::NEWEST] {
        let (mut fixture, config) = (Fixture::new(), settings(SEGMENT, 100));
        let target = create(fixture.disk.clone(), config).unwrap();
        put(&target, 0..1500);
        assert_eq!(remove(&target, (0..1500).step_by(3)), Ok(()));
        drop(target);
        fixture.cut_power(0, None);
        fixture.disk.set_faults(slow_reads());
        let target = open_early(fixture.disk.clone(), config, 0).unwrap();
        target.set_level(level);
        let total_segments = wait_for_segments(&target, 5);
        put(&target, 1500..1510);
        drop(target);
        let index = fixture.index_dir();
        fixture.cut_power(0, Some(&index));
        fixture.disk.set_faults(slow_reads());
        let target = open_early(fixture.disk.clone(), config, 0).unwrap();
        assert_eq!(
            fetch(&target, 1501, SMALL),
            Ok(()),
            "shards stored during the rebuild are available immediately"
        );
        assert_eq!(fetch(&target, 1499, SMALL), Err(ShardError::Overloaded));
        let remaining_segments = wait_for_segments(&target, 0);
        assert!(
            remaining_segments + 5 <= total_segments,
            "{remaining_segments} of {total_segments}"
        );
        fixture.disk.set_faults(Faults::default());
        let is_present = |number: u64| number >= 1500 || !number.is_multiple_of(3);
        assert_contents(&target, is_present, 0..1510);
        drop(target);
        assert_contents(
            &open(fixture.disk.clone(), config).unwrap(),
            is_present,
            0..1510,
        );
    }
}

#[test]
fn foreground_replay_finishes_interrupted_rebuild() {
    let (mut fixture, config) = (Fixture::new(), settings(SEGMENT, 100));
    let target = create(fixture.disk.clone(), config).unwrap();
    put(&target, 0..1000);
    assert_eq!(remove(&target, 0..300), Ok(()));
    drop(target);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_reads());
    let target = open_early(fixture.disk.clone(), config, 0).unwrap();
    wait_for_segments(&target, 3);
    put(&target, 1000..1200);
    drop(target);
    fixture.disk.set_faults(Faults::default());
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(target.status().shards, 900);
    assert_contents(&target, |number| number >= 300, 0..1200);
}

#[test]
fn unindexed_segment_is_not_reused() {
    let (mut fixture, config): (_, TargetSettings) = (Fixture::new(), settings(SEGMENT, 12));
    let target = create(fixture.disk.clone(), config).unwrap();
    put(&target, 0..400);
    drop(target);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_reads());
    let target = open_early(fixture.disk.clone(), config, 0).unwrap();
    // More shards than fit on the disk.
    let responses: Vec<_> = (1000..2000)
        .map(|number| start_store(&target, number, SMALL))
        .collect();
    let stored: Vec<u64> = (1000..)
        .zip(&responses)
        .filter(|(_, response)| wait(response) == Ok(()))
        .map(|(number, _)| number)
        .collect();
    fixture.disk.set_faults(Faults::default());
    assert!(
        !stored.is_empty() && stored.len() < 1000,
        "{} fit",
        stored.len()
    );
    for number in (0..400).chain(stored) {
        assert_eq!(
            after_rebuild(&target, || fetch(&target, number, SMALL)),
            Ok(()),
            "{number}"
        );
    }
}

#[test]
fn space_is_reserved_for_rebuilding_a_lost_index() {
    // The index may take up to 1/64 of the segments' space.
    let (segment_bytes, spare_segments) = (64 << 10, 3);
    let (mut fixture, config) = (Fixture::new(), settings(segment_bytes, 1000));
    let target = create(fixture.disk.clone(), config).unwrap();
    put(&target, 0..2800);
    drop(target);
    fixture.cut_power(0, None);
    let names = fixture.disk.names();
    let used_segments = (0..)
        .take_while(|number| names.contains(&file_name(*number)))
        .count() as u64;
    assert!(used_segments >= 200, "{used_segments} segments");
    let used = (1 << 50) - fixture.disk.free_bytes().unwrap();
    let space_bytes = Some(used + 20 * u64::from(segment_bytes));
    fixture.disk.set_faults(Faults {
        read_delay: Duration::from_millis(10),
        space_bytes,
        ..Faults::default()
    });
    let target = open_early(fixture.disk.clone(), config, 0).unwrap();
    let space =
        target.status().capacity_bytes / u64::from(segment_bytes) + spare_segments - used_segments;
    assert!(
        target.rebuild_progress().is_some(),
        "the rebuild should still be running"
    );
    assert!(
        (12..=16).contains(&space),
        "space for {space} more segments"
    );
    fixture.disk.set_faults(Faults::default());
    assert_contents(&target, |_| true, 0..2800);
}

#[test]
fn shard_stored_again_during_rebuild_is_deduplicated() {
    let (mut fixture, config) = (Fixture::new(), settings(SEGMENT, 40));
    let target = create(fixture.disk.clone(), config).unwrap();
    put(&target, 0..300);
    drop(target);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_reads());
    let target = open_early(fixture.disk.clone(), config, 0).unwrap();
    put(&target, 250..300);
    fixture.disk.set_faults(Faults::default());
    assert_contents(&target, |_| true, 0..300);
    assert_eq!(remove(&target, 250..300), Ok(()));
    assert_eq!(
        retry_while_busy(|| fetch(&target, 299, SMALL)),
        Err(ShardError::NotFound)
    );
    drop(target);
    assert_contents(
        &open(fixture.disk.clone(), config).unwrap(),
        |number| number < 250,
        0..300,
    );
}
