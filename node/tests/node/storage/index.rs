//! The index only locates copies, and can be lost without losing data.

use super::{SEGMENT, SMALL, store_when_space_is_free};
use crate::support::{
    Fixture, TestTarget, copy_dir, create, delete, fetch, key, open, run_in_subprocess, settings,
    start_store, store, verify, wait,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::time::Duration;
use tenfour_node::disk::{Disk, Faults, RealDisk};
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// Lists all copies, in pages of `limit`.
fn list_all_copies(target: &TestTarget, limit: usize) -> Vec<tenfour_node::store::ShardKey> {
    let (mut keys, mut after) = (Vec::new(), None);
    loop {
        let page = target.copies(after, limit).unwrap();
        keys.extend(page.copies.iter().map(|copy| copy.key));
        match page.next {
            Some(next) => assert!(
                Some(next) > after.replace(next),
                "the page cursor must advance"
            ),
            None => return keys,
        }
    }
}

#[test]
fn shard_deleted_and_stored_again_survives_rebuild() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT, 4);
    let target = create(fixture.disk.clone(), config).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!(
        delete(&target, vec![key(1, SMALL), key(2, SMALL), key(1, SMALL)]),
        Ok(())
    );
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    drop(target);
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
    assert_eq!(target.status().shards, 1);
}

#[test]
fn index_directory_can_be_deleted_safely() {
    let dir = tempfile::tempdir().unwrap();
    let disk = || RealDisk::open(dir.path()).unwrap();
    let config = settings(8 << 20, 8);
    let target = create(disk(), config).unwrap();
    let responses: Vec<_> = (0..3000)
        .map(|number| start_store(&target, number, SMALL))
        .collect();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
    let status = target.status();
    drop(target);
    for case in ["deleted", "garbled", "kept"] {
        let index = disk().index_dir();
        match case {
            "deleted" => std::fs::remove_dir_all(&index).unwrap(),
            "garbled" => {
                for entry in std::fs::read_dir(&index).unwrap() {
                    let path = entry.unwrap().path();
                    if path.is_file() {
                        std::fs::write(path, b"garbage").unwrap();
                    }
                }
            }
            _ => {}
        }
        let target = open(disk(), config).unwrap();
        assert_eq!(
            (target.status().shards, target.status().used_bytes),
            (status.shards, status.used_bytes),
            "{case}"
        );
        assert!(
            (0..3000)
                .step_by(97)
                .all(|number| fetch(&target, number, SMALL) == Ok(())),
            "{case}"
        );
    }
}

#[test]
fn listing_merges_memory_and_disk_and_omits_tombstoned() {
    let fixture = Fixture::new();
    let config = settings(4 << 20, 8);
    let target = create(fixture.disk.clone(), config).unwrap();
    let put = |target: &TestTarget, numbers: &[u64]| {
        let responses: Vec<_> = numbers
            .iter()
            .map(|number| start_store(target, *number, SMALL))
            .collect();
        assert!(responses.iter().all(|response| wait(response) == Ok(())));
    };
    let mut present: std::collections::BTreeSet<u64> = (0..300).step_by(3).collect();
    put(&target, &present.iter().copied().collect::<Vec<_>>());
    // A clean close checkpoints the index; later changes are only in memory.
    drop(target);
    let target = open(fixture.disk.clone(), config).unwrap();
    let (added, deleted): (Vec<u64>, Vec<u64>) = ((1..400).step_by(7).collect(), (0..90).collect());
    put(&target, &added);
    present.extend(&added);
    assert_eq!(
        delete(
            &target,
            deleted.iter().map(|number| key(*number, SMALL)).collect()
        ),
        Ok(())
    );
    present.retain(|number| *number >= 90);
    let expected: Vec<_> = present.iter().map(|number| key(*number, SMALL)).collect();
    for limit in [1, 7, 64, 1000] {
        assert_eq!(
            list_all_copies(&target, limit),
            expected,
            "page size {limit}"
        );
    }
    assert!(
        target
            .copies(None, 9)
            .unwrap()
            .copies
            .iter()
            .all(|copy| copy.record_bytes == record_bytes(SMALL) as u64)
    );
}

#[test]
fn stale_index_does_not_corrupt_counts_of_reused_segment() {
    let mut fixture = Fixture::new();
    let config = settings(SEGMENT, 4);
    let target = create(fixture.disk.clone(), config).unwrap();
    (0..40).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    drop(target);
    let old = fixture.dir.path().join("old");
    copy_dir(&fixture.index_dir(), &old);
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(
        delete(&target, (0..40).map(|number| key(number, SMALL)).collect()),
        Ok(())
    );
    // Churn until the segments of the first shards, and those with their tombstones, have been
    // recycled.
    for round in 1..8 {
        let numbers = round * 100..round * 100 + 40;
        numbers
            .clone()
            .for_each(|number| assert_eq!(store_when_space_is_free(&target, number), Ok(())));
        assert_eq!(
            delete(&target, numbers.map(|number| key(number, SMALL)).collect()),
            Ok(())
        );
    }
    let present = (2000..2040).chain(0..20);
    present
        .clone()
        .for_each(|number| assert_eq!(store_when_space_is_free(&target, number), Ok(())));
    fixture.cut_power(0, Some(&old));
    let target = open(fixture.disk.clone(), config).unwrap();
    assert!(
        present
            .clone()
            .all(|number| fetch(&target, number, SMALL) == Ok(()))
    );
    assert_eq!(target.status().shards, present.count() as u64);
}

/// Simulates a disk on which the index cannot write anything.
#[test]
#[ignore = "started by the next one"]
fn a_target_whose_index_has_no_room() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        space_bytes: Some(0),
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
    target.save_value("note", b"of somebody");
    assert_eq!(delete(&target, vec![key(1, SMALL)]), Ok(()));
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    target.close();
    println!("\npoisoned: {:?}", target.poison_reason());
    setrlimit(
        Resource::Fsize,
        Rlimit {
            current: None,
            maximum: None,
        },
    )
    .unwrap();
    fixture.disk.set_faults(Faults::default());
    drop(target);
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(
        (fetch(&target, 1, SMALL), fetch(&target, 2, SMALL)),
        (Err(ShardError::NotFound), Ok(()))
    );
}

#[test]
fn index_out_of_space_does_not_poison_target() {
    let output = run_in_subprocess("storage::index::index_out_of_space_subprocess", &[]);
    assert!(
        output.contains("poisoned: None") && output.contains("1 passed"),
        "{output}"
    );
}

/// Runs with the file descriptor limit exhausted.
#[test]
#[ignore = "started by the next one"]
fn a_target_without_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let disk = || RealDisk::open(dir.path()).unwrap();
    let config = settings(SEGMENT, 64);
    let target = create(disk(), config).unwrap();
    (0..100).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    drop(target);
    let target = open(disk(), config).unwrap();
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
        assert_eq!(verify(&target, 0, SMALL), Err(ShardError::Overloaded));
        assert_eq!(fetch(&target, 1, SMALL), Err(ShardError::Overloaded));
    }
    // More shards than fit into the segments that are already open.
    let responses: Vec<_> = (100..300)
        .map(|number| start_store(&target, number, SMALL))
        .collect();
    // The last store cannot complete. The wait also gives a faulty implementation time to poison
    // the disk.
    assert!(
        responses
            .last()
            .unwrap()
            .recv_timeout(Duration::from_secs(2))
            .is_err()
    );
    setrlimit(Resource::Nofile, original_limit).unwrap();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
    assert!((0..300).all(|number| fetch(&target, number, SMALL) == Ok(())));
    println!("\npoisoned: {:?}", target.poison_reason());
}

#[test]
fn descriptor_exhaustion_does_not_poison_target() {
    let output = run_in_subprocess("storage::index::descriptor_exhaustion_subprocess", &[]);
    assert!(
        output.contains("poisoned: None") && output.contains("1 passed"),
        "{output}"
    );
}

/// Runs while the process temporarily can neither write nor reopen the index.
#[test]
#[ignore = "started by the next one"]
fn a_target_whose_index_is_closed_for_a_while() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 64)).unwrap();
    let (file_limit, size_limit) = (getrlimit(Resource::Nofile), getrlimit(Resource::Fsize));
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(0),
            ..file_limit
        },
    )
    .unwrap();
    setrlimit(
        Resource::Fsize,
        Rlimit {
            current: Some(0),
            ..size_limit
        },
    )
    .unwrap();
    // Enough to trigger a checkpoint. On a busy machine, that closes the index before the last
    // store.
    let is_stored = |number: &u64| {
        let result = store_when_space_is_free(&target, *number);
        assert!(
            matches!(result, Ok(()) | Err(ShardError::Overloaded)),
            "{result:?}"
        );
        result.is_ok()
    };
    let stored = (0..1200).take_while(is_stored).count() as u64;
    let wait_for_error = |response| {
        while fetch(&target, 9999, SMALL) != Err(response) {
            assert!(!target.is_poisoned());
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    wait_for_error(ShardError::Overloaded);
    assert_eq!(
        fetch(&target, 1, SMALL),
        Ok(()),
        "rows in memory must still be served"
    );
    setrlimit(Resource::Fsize, size_limit).unwrap();
    setrlimit(Resource::Nofile, file_limit).unwrap();
    wait_for_error(ShardError::NotFound);
    assert!((0..stored).all(|number| fetch(&target, number, SMALL) == Ok(())));
    println!("\npoisoned: {:?}", target.poison_reason());
}

#[test]
fn closed_index_returns_retryable_error() {
    let output = run_in_subprocess(
        "storage::index::closed_index_subprocess",
        &[],
    );
    assert!(
        output.contains("poisoned: None") && output.contains("1 passed"),
        "{output}"
    );
}
