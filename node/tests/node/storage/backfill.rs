//! Tests that a disk keeps serving requests while its shard index is rebuilt in the background.
//! That rebuild is also called a *backfill*.
//!
//! During the rebuild, the disk accepts writes and serves the shards indexed so far. It never
//! reports an unindexed shard as missing.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES};
use crate::damaged::{retry_until_rebuilt, retry_while_overloaded};
use crate::support::{
    DiskFixture, TestStore, create_disk_store, delete_keys, fetch_and_check, open_disk_store,
    open_with_backfill, recv_with_timeout, shard_key, start_shard_write, store, test_disk_settings,
    verify_on_disk,
};
use std::time::Duration;
use tenfour_node::disk::{Disk as _, Faults};
use tenfour_node::store::{DiskSettings, segment_file_name};
use tenfour_types::Level;
use tenfour_types::shard_service::ShardError;

/// Returns faults that slow down reads, so that the index rebuild is still running when the test
/// makes its assertions.
fn slow_read_faults() -> Faults {
    Faults {
        read_delay: Duration::from_millis(60),
        ..Faults::default()
    }
}

fn store_shards(disk_store: &TestStore, shard_numbers: impl Iterator<Item = u64>) {
    let result_receivers: Vec<_> = shard_numbers
        .map(|shard_number| start_shard_write(disk_store, shard_number, SMALL_SHARD_BYTES))
        .collect();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
}

fn delete_shards(
    disk_store: &TestStore,
    shard_numbers: impl Iterator<Item = u64>,
) -> Result<(), ShardError> {
    delete_keys(
        disk_store,
        shard_numbers
            .map(|shard_number| shard_key(shard_number, SMALL_SHARD_BYTES))
            .collect(),
    )
}

/// Waits for the index rebuild. Then checks that each shard in `shard_numbers` exists if and only
/// if `is_present` returns true for it.
fn assert_shards_after_rebuild(
    disk_store: &TestStore,
    is_present: impl Fn(u64) -> bool,
    shard_numbers: std::ops::Range<u64>,
) {
    let present_numbers = shard_numbers.clone().filter(|number| is_present(*number));
    let mut expected_keys: Vec<_> = present_numbers
        .map(|number| shard_key(number, SMALL_SHARD_BYTES))
        .collect();
    expected_keys.sort_unstable();
    for shard_number in shard_numbers {
        let expected_result = if is_present(shard_number) {
            Ok(())
        } else {
            Err(ShardError::NotFound)
        };
        assert_eq!(
            retry_until_rebuilt(disk_store, || fetch_and_check(
                disk_store,
                shard_number,
                SMALL_SHARD_BYTES
            )),
            expected_result,
            "shard {shard_number}"
        );
    }
    let listed_copies = retry_until_rebuilt(disk_store, || disk_store.list_copies(None, 10_000))
        .unwrap()
        .copies;
    assert_eq!(
        listed_copies
            .iter()
            .map(|copy| copy.key)
            .collect::<Vec<_>>(),
        expected_keys
    );
    assert_eq!(disk_store.status().shards, expected_keys.len() as u64);
    assert!(disk_store.status().healthy);
}

#[test]
fn disk_accepts_writes_and_never_reports_not_found_during_index_rebuild() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 100);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    store_shards(&disk_store, 0..1000);
    assert_eq!(delete_shards(&disk_store, (0..1000).step_by(3)), Ok(()));
    drop(disk_store);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_read_faults());
    let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
    assert!(disk_store.rebuild_progress().is_some() && !disk_store.status().healthy);
    let overloaded_result = Err(ShardError::Overloaded);
    // The most recently written shards are indexed last.
    assert_eq!(
        (
            fetch_and_check(&disk_store, 998, SMALL_SHARD_BYTES),
            verify_on_disk(&disk_store, 998, SMALL_SHARD_BYTES)
        ),
        (overloaded_result, overloaded_result)
    );
    assert_eq!(
        (
            fetch_and_check(&disk_store, 999, SMALL_SHARD_BYTES),
            fetch_and_check(&disk_store, 5000, SMALL_SHARD_BYTES)
        ),
        (overloaded_result, overloaded_result)
    );
    assert_eq!(
        (
            store(&disk_store, 1000, SMALL_SHARD_BYTES),
            fetch_and_check(&disk_store, 1000, SMALL_SHARD_BYTES)
        ),
        (Ok(()), Ok(()))
    );
    assert_eq!(
        (
            store(&disk_store, 997, SMALL_SHARD_BYTES),
            fetch_and_check(&disk_store, 997, SMALL_SHARD_BYTES)
        ),
        (Ok(()), Ok(()))
    );
    assert_eq!(
        delete_shards(&disk_store, [1000].into_iter()),
        overloaded_result,
        "deletes must be rejected during the index rebuild, because the scan could still find an older record and restore the shard"
    );
    assert!(
        disk_store.list_copies(None, 10).is_err()
            && disk_store
                .find_missing(vec![shard_key(998, SMALL_SHARD_BYTES)])
                .is_err()
    );
    assert!(
        disk_store.rebuild_progress().is_some(),
        "the rebuild should still be running"
    );
    fixture.disk.set_faults(Faults::default());
    let is_present = |number: u64| number >= 1000 || !number.is_multiple_of(3);
    assert_shards_after_rebuild(&disk_store, is_present, 0..1001);
    assert_eq!(delete_shards(&disk_store, [997].into_iter()), Ok(()));
    drop(disk_store);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_shards_after_rebuild(
        &disk_store,
        |number| is_present(number) && number != 997,
        0..1001,
    );
}

/// Waits until the index rebuild has scanned at least `min_scanned_count` segments. Returns the
/// total number of segments that it must scan.
fn wait_for_scanned_segments(disk_store: &TestStore, min_scanned_count: u64) -> u64 {
    loop {
        let progress = disk_store
            .rebuild_progress()
            .expect("the rebuild should still be running");
        match progress.segment_counts() {
            (segments_scanned, total_segments)
                if total_segments > 0 && segments_scanned >= min_scanned_count =>
            {
                return total_segments;
            }
            _ => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

#[test]
fn index_rebuild_resumes_after_restart() {
    for feature_level in [Level(2), Level::NEWEST] {
        let mut fixture = DiskFixture::new();
        let disk_settings = test_disk_settings(SEGMENT_BYTES, 100);
        let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
        store_shards(&disk_store, 0..1500);
        assert_eq!(delete_shards(&disk_store, (0..1500).step_by(3)), Ok(()));
        drop(disk_store);
        fixture.cut_power(0, None);
        fixture.disk.set_faults(slow_read_faults());
        let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
        disk_store.set_feature_level(feature_level);
        let total_segments = wait_for_scanned_segments(&disk_store, 5);
        store_shards(&disk_store, 1500..1510);
        drop(disk_store);
        let index_dir = fixture.index_dir();
        fixture.cut_power(0, Some(&index_dir));
        fixture.disk.set_faults(slow_read_faults());
        let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
        assert_eq!(
            fetch_and_check(&disk_store, 1501, SMALL_SHARD_BYTES),
            Ok(()),
            "shards stored during the rebuild should be available immediately"
        );
        assert_eq!(
            fetch_and_check(&disk_store, 1499, SMALL_SHARD_BYTES),
            Err(ShardError::Overloaded)
        );
        let remaining_segments = wait_for_scanned_segments(&disk_store, 0);
        assert!(
            remaining_segments + 5 <= total_segments,
            "the rebuild should resume, but {remaining_segments} of {total_segments} segments remain"
        );
        fixture.disk.set_faults(Faults::default());
        let is_present = |number: u64| number >= 1500 || !number.is_multiple_of(3);
        assert_shards_after_rebuild(&disk_store, is_present, 0..1510);
        drop(disk_store);
        assert_shards_after_rebuild(
            &open_disk_store(fixture.disk.clone(), disk_settings).unwrap(),
            is_present,
            0..1510,
        );
    }
}

#[test]
fn opening_without_backfill_finishes_interrupted_rebuild() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 100);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    store_shards(&disk_store, 0..1000);
    assert_eq!(delete_shards(&disk_store, 0..300), Ok(()));
    drop(disk_store);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_read_faults());
    let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
    wait_for_scanned_segments(&disk_store, 3);
    store_shards(&disk_store, 1000..1200);
    drop(disk_store);
    fixture.disk.set_faults(Faults::default());
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(disk_store.status().shards, 900);
    assert_shards_after_rebuild(&disk_store, |number| number >= 300, 0..1200);
}

#[test]
fn unindexed_segment_is_not_reused() {
    let mut fixture = DiskFixture::new();
    let disk_settings: DiskSettings = test_disk_settings(SEGMENT_BYTES, 12);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    store_shards(&disk_store, 0..400);
    drop(disk_store);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_read_faults());
    let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
    // Write more shards than fit on the disk.
    let result_receivers: Vec<_> = (1000..2000)
        .map(|number| start_shard_write(&disk_store, number, SMALL_SHARD_BYTES))
        .collect();
    let stored_shard_numbers: Vec<u64> = (1000..)
        .zip(&result_receivers)
        .filter(|(_, receiver)| recv_with_timeout(receiver) == Ok(()))
        .map(|(number, _)| number)
        .collect();
    fixture.disk.set_faults(Faults::default());
    assert!(
        !stored_shard_numbers.is_empty() && stored_shard_numbers.len() < 1000,
        "{} shards fit on the disk",
        stored_shard_numbers.len()
    );
    for shard_number in (0..400).chain(stored_shard_numbers) {
        assert_eq!(
            retry_until_rebuilt(&disk_store, || fetch_and_check(
                &disk_store,
                shard_number,
                SMALL_SHARD_BYTES
            )),
            Ok(()),
            "shard {shard_number}"
        );
    }
}

#[test]
fn space_is_reserved_for_rebuilding_a_lost_index() {
    // Until the index is rebuilt, the disk store reserves space for it. It reserves 1/64 of the
    // total size of the unindexed segments.
    let segment_bytes = 64 << 10;
    // Three spare segments, and a reserve of five.
    let spare_segment_count = 8;
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(segment_bytes, 1000);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    store_shards(&disk_store, 0..2800);
    drop(disk_store);
    fixture.cut_power(0, None);
    let file_names = fixture.disk.file_names();
    let used_segment_count = (0..)
        .take_while(|segment_number| file_names.contains(&segment_file_name(*segment_number)))
        .count() as u64;
    assert!(used_segment_count >= 200, "{used_segment_count} segments");
    let used_bytes = (1 << 50) - fixture.disk.free_bytes().unwrap();
    let capacity_bytes = Some(used_bytes + 20 * u64::from(segment_bytes));
    fixture.disk.set_faults(Faults {
        read_delay: Duration::from_millis(10),
        capacity_bytes,
        ..Faults::default()
    });
    let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
    let free_segment_count = disk_store.status().capacity_bytes / u64::from(segment_bytes)
        + spare_segment_count
        - used_segment_count;
    assert!(
        disk_store.rebuild_progress().is_some(),
        "the rebuild should still be running"
    );
    assert!(
        (12..=16).contains(&free_segment_count),
        "expected space for 12 to 16 more segments, found {free_segment_count}"
    );
    fixture.disk.set_faults(Faults::default());
    assert_shards_after_rebuild(&disk_store, |_| true, 0..2800);
}

#[test]
fn shard_stored_again_during_rebuild_is_deduplicated() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 40);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    store_shards(&disk_store, 0..300);
    drop(disk_store);
    fixture.cut_power(0, None);
    fixture.disk.set_faults(slow_read_faults());
    let disk_store = open_with_backfill(fixture.disk.clone(), disk_settings, 0).unwrap();
    store_shards(&disk_store, 250..300);
    fixture.disk.set_faults(Faults::default());
    assert_shards_after_rebuild(&disk_store, |_| true, 0..300);
    assert_eq!(delete_shards(&disk_store, 250..300), Ok(()));
    assert_eq!(
        retry_while_overloaded(|| fetch_and_check(&disk_store, 299, SMALL_SHARD_BYTES)),
        Err(ShardError::NotFound)
    );
    drop(disk_store);
    assert_shards_after_rebuild(
        &open_disk_store(fixture.disk.clone(), disk_settings).unwrap(),
        |number| number < 250,
        0..300,
    );
}
