//! Tests of the disk's shard index. The index only records where each shard is stored, so losing it
//! must lose no data.
//!
//! An index row is the entry for one shard. Rows stay in memory until a checkpoint writes them to
//! disk. A *poisoned* disk has been taken out of service.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES, store_when_space_is_free};
use crate::support::{
    DiskFixture, TestStore, copy_dir, create_disk_store, delete_keys, fetch_and_check,
    open_disk_store, recv_with_timeout, run_in_subprocess, shard_key, start_shard_write, store,
    test_disk_settings, verify_on_disk,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;
use tenfour_node::disk::{Disk, Faults, RealDisk};
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// Lists the keys of all stored shards, fetching `page_size` at a time.
fn list_all_shard_keys(
    disk_store: &TestStore,
    page_size: usize,
) -> Vec<tenfour_node::store::ShardKey> {
    let mut keys = Vec::new();
    let mut cursor = None;
    loop {
        let page = disk_store.list_copies(cursor, page_size).unwrap();
        keys.extend(page.copies.iter().map(|listed_shard| listed_shard.key));
        match page.next_cursor {
            Some(next_cursor) => assert!(
                Some(next_cursor) > cursor.replace(next_cursor),
                "the page cursor must advance"
            ),
            None => return keys,
        }
    }
}

#[test]
fn shard_deleted_and_stored_again_survives_index_rebuild() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 4);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        delete_keys(
            &disk_store,
            vec![
                shard_key(1, SMALL_SHARD_BYTES),
                shard_key(2, SMALL_SHARD_BYTES),
                shard_key(1, SMALL_SHARD_BYTES)
            ]
        ),
        Ok(())
    );
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    drop(disk_store);
    fixture.cut_power(0, None);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(disk_store.status().shards, 1);
}

#[test]
fn index_directory_can_be_deleted_safely() {
    let dir = tempfile::tempdir().unwrap();
    let open_disk = || RealDisk::open(dir.path()).unwrap();
    let disk_settings = test_disk_settings(8 << 20, 8);
    let disk_store = create_disk_store(open_disk(), disk_settings).unwrap();
    let result_receivers: Vec<_> = (0..3000)
        .map(|number| start_shard_write(&disk_store, number, SMALL_SHARD_BYTES))
        .collect();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
    let initial_status = disk_store.status();
    drop(disk_store);
    for index_state in ["deleted", "garbled", "kept"] {
        let index_dir = open_disk().index_dir();
        match index_state {
            "deleted" => std::fs::remove_dir_all(&index_dir).unwrap(),
            "garbled" => {
                for entry in std::fs::read_dir(&index_dir).unwrap() {
                    let path = entry.unwrap().path();
                    if path.is_file() {
                        std::fs::write(path, b"garbage").unwrap();
                    }
                }
            }
            _ => {}
        }
        let disk_store = open_disk_store(open_disk(), disk_settings).unwrap();
        assert_eq!(
            (disk_store.status().shards, disk_store.status().used_bytes),
            (initial_status.shards, initial_status.used_bytes),
            "{index_state}"
        );
        assert!(
            (0..3000).step_by(97).all(|number| fetch_and_check(
                &disk_store,
                number,
                SMALL_SHARD_BYTES
            ) == Ok(())),
            "{index_state}"
        );
    }
}

#[test]
fn listing_merges_new_and_checkpointed_rows_and_omits_deleted_shards() {
    let fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(4 << 20, 8);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let store_shards = |disk_store: &TestStore, shard_numbers: &[u64]| {
        let result_receivers: Vec<_> = shard_numbers
            .iter()
            .map(|number| start_shard_write(disk_store, *number, SMALL_SHARD_BYTES))
            .collect();
        assert!(
            result_receivers
                .iter()
                .all(|receiver| recv_with_timeout(receiver) == Ok(()))
        );
    };
    let mut present_shard_numbers: std::collections::BTreeSet<u64> = (0..300).step_by(3).collect();
    store_shards(
        &disk_store,
        &present_shard_numbers.iter().copied().collect::<Vec<_>>(),
    );
    // Reopen the store. Closing it writes the existing rows to a checkpoint, so only the changes
    // below stay in memory.
    drop(disk_store);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    let added_shard_numbers: Vec<u64> = (1..400).step_by(7).collect();
    let deleted_shard_numbers: Vec<u64> = (0..90).collect();
    store_shards(&disk_store, &added_shard_numbers);
    present_shard_numbers.extend(&added_shard_numbers);
    assert_eq!(
        delete_keys(
            &disk_store,
            deleted_shard_numbers
                .iter()
                .map(|number| shard_key(*number, SMALL_SHARD_BYTES))
                .collect()
        ),
        Ok(())
    );
    present_shard_numbers.retain(|number| *number >= 90);
    let expected_keys: Vec<_> = present_shard_numbers
        .iter()
        .map(|number| shard_key(*number, SMALL_SHARD_BYTES))
        .collect();
    for page_size in [1, 7, 64, 1000] {
        assert_eq!(
            list_all_shard_keys(&disk_store, page_size),
            expected_keys,
            "page size {page_size}"
        );
    }
    assert!(
        disk_store
            .list_copies(None, 9)
            .unwrap()
            .copies
            .iter()
            .all(|copy| copy.record_bytes == record_bytes(SMALL_SHARD_BYTES) as u64)
    );
}

#[test]
fn stale_index_does_not_corrupt_shard_count_of_recycled_segment() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 4);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    (0..40).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    drop(disk_store);
    let stale_index_dir = fixture.dir.path().join("old");
    copy_dir(&fixture.index_dir(), &stale_index_dir);
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(
        delete_keys(
            &disk_store,
            (0..40)
                .map(|number| shard_key(number, SMALL_SHARD_BYTES))
                .collect()
        ),
        Ok(())
    );
    // Keep writing and deleting, until the store has recycled the segments that held the first 40
    // shards and their tombstones.
    for round in 1..8 {
        let shard_numbers = round * 100..round * 100 + 40;
        shard_numbers
            .clone()
            .for_each(|number| assert_eq!(store_when_space_is_free(&disk_store, number), Ok(())));
        assert_eq!(
            delete_keys(
                &disk_store,
                shard_numbers
                    .map(|number| shard_key(number, SMALL_SHARD_BYTES))
                    .collect()
            ),
            Ok(())
        );
    }
    let present_shard_numbers = (2000..2040).chain(0..20);
    present_shard_numbers
        .clone()
        .for_each(|number| assert_eq!(store_when_space_is_free(&disk_store, number), Ok(())));
    fixture.cut_power(0, Some(&stale_index_dir));
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert!(present_shard_numbers.clone().all(|number| fetch_and_check(
        &disk_store,
        number,
        SMALL_SHARD_BYTES
    ) == Ok(())));
    assert_eq!(
        disk_store.status().shards,
        present_shard_numbers.count() as u64
    );
}

/// Simulates a full file system, on which every index write fails.
#[test]
#[ignore = "run as a subprocess by index_out_of_space_does_not_poison_disk"]
fn index_out_of_space_subprocess() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        capacity_bytes: Some(0),
        ..Faults::default()
    });
    setrlimit(
        Resource::Fsize,
        Rlimit {
            current: Some(0),
            maximum: None,
        },
    )
    .unwrap();
    disk_store.save_value("note", b"of somebody");
    assert_eq!(
        delete_keys(&disk_store, vec![shard_key(1, SMALL_SHARD_BYTES)]),
        Ok(())
    );
    assert_eq!(store(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
    disk_store.close();
    println!("\npoisoned: {:?}", disk_store.poison_reason());
    setrlimit(
        Resource::Fsize,
        Rlimit {
            current: None,
            maximum: None,
        },
    )
    .unwrap();
    fixture.disk.set_faults(Faults::default());
    drop(disk_store);
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(
        (
            fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES),
            fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES)
        ),
        (Err(ShardError::NotFound), Ok(()))
    );
}

#[test]
fn index_out_of_space_does_not_poison_disk() {
    let output = run_in_subprocess("storage::index::index_out_of_space_subprocess", &[]);
    assert!(
        output.contains("poisoned: None") && output.contains("1 passed"),
        "{output}"
    );
}

/// Simulates a process that has run out of file descriptors.
#[test]
#[ignore = "run as a subprocess by descriptor_exhaustion_does_not_poison_disk"]
fn descriptor_exhaustion_subprocess() {
    let dir = tempfile::tempdir().unwrap();
    let open_disk = || RealDisk::open(dir.path()).unwrap();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 64);
    let disk_store = create_disk_store(open_disk(), disk_settings).unwrap();
    (0..100).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    drop(disk_store);
    let disk_store = open_disk_store(open_disk(), disk_settings).unwrap();
    let original_limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(0),
            ..original_limit
        },
    )
    .unwrap();
    for _ in 0..20 {
        assert_eq!(
            verify_on_disk(&disk_store, 0, SMALL_SHARD_BYTES),
            Err(ShardError::Overloaded)
        );
        assert_eq!(
            fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES),
            Err(ShardError::Overloaded)
        );
    }
    // Write more shards than fit into the segments that are already open.
    let result_receivers: Vec<_> = (100..300)
        .map(|number| start_shard_write(&disk_store, number, SMALL_SHARD_BYTES))
        .collect();
    // The last write needs a new segment, so it must still be pending. If the store wrongly
    // poisoned the disk for lack of file descriptors, the write would fail during this wait.
    assert!(
        result_receivers
            .last()
            .unwrap()
            .recv_timeout(Duration::from_secs(2))
            .is_err()
    );
    setrlimit(Resource::Nofile, original_limit).unwrap();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
    assert!(
        (0..300).all(|number| fetch_and_check(&disk_store, number, SMALL_SHARD_BYTES) == Ok(()))
    );
    println!("\npoisoned: {:?}", disk_store.poison_reason());
}

#[test]
fn descriptor_exhaustion_does_not_poison_disk() {
    let output = run_in_subprocess("storage::index::descriptor_exhaustion_subprocess", &[]);
    assert!(
        output.contains("poisoned: None") && output.contains("1 passed"),
        "{output}"
    );
}

/// Simulates a period in which the process can neither write nor reopen the index.
#[test]
#[ignore = "run as a subprocess by closed_index_returns_retryable_error"]
fn closed_index_subprocess() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 64)).unwrap();
    let nofile_limit = getrlimit(Resource::Nofile);
    let fsize_limit = getrlimit(Resource::Fsize);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(0),
            ..nofile_limit
        },
    )
    .unwrap();
    setrlimit(
        Resource::Fsize,
        Rlimit {
            current: Some(0),
            ..fsize_limit
        },
    )
    .unwrap();
    // Write enough shards to trigger a checkpoint. The checkpoint fails, which closes the index. On
    // a busy machine, the index can close before the last write.
    let try_store = |number: &u64| {
        let result = store_when_space_is_free(&disk_store, *number);
        assert!(
            matches!(result, Ok(()) | Err(ShardError::Overloaded)),
            "{result:?}"
        );
        result.is_ok()
    };
    let stored_count = (0..1200).take_while(try_store).count() as u64;
    let wait_until_absent_shard_fails_with = |expected_error| {
        while fetch_and_check(&disk_store, 9999, SMALL_SHARD_BYTES) != Err(expected_error) {
            assert!(!disk_store.is_poisoned());
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    wait_until_absent_shard_fails_with(ShardError::Overloaded);
    assert_eq!(
        fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES),
        Ok(()),
        "shards whose index rows are in memory must still be served"
    );
    setrlimit(Resource::Fsize, fsize_limit).unwrap();
    setrlimit(Resource::Nofile, nofile_limit).unwrap();
    wait_until_absent_shard_fails_with(ShardError::NotFound);
    assert!((0..stored_count).all(|number| fetch_and_check(
        &disk_store,
        number,
        SMALL_SHARD_BYTES
    ) == Ok(())));
    println!("\npoisoned: {:?}", disk_store.poison_reason());
}

#[test]
fn closed_index_returns_retryable_error() {
    let output = run_in_subprocess("storage::index::closed_index_subprocess", &[]);
    assert!(
        output.contains("poisoned: None") && output.contains("1 passed"),
        "{output}"
    );
}
