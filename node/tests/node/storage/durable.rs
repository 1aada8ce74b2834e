//! Acknowledged shards are durable despite failed writes, failed flushes and thread panics.

use super::{SEGMENT, SMALL};
use crate::support::{
    Fixture, TARGET, create, delete, fetch, key, open, settings, start_store, start_verify, store,
    verify, wait,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use tenfour_node::disk::{DiskOp, Faults};
use tenfour_node::store::Target;
use tenfour_types::shard_service::ShardError;

#[test]
fn group_flush_precedes_every_acknowledgement() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(4 << 20, 4)).unwrap();
    assert_eq!(store(&target, 0, SMALL), Ok(()));
    fixture.wait_until_idle();
    let flushes_before = target.status().flushes;
    for number in 1..=20 {
        let (_, flushes) = fixture.disk.counts();
        assert_eq!(store(&target, number, SMALL), Ok(()));
        assert!(
            fixture.disk.counts().1 > flushes,
            "acknowledged without a flush"
        );
    }
    assert_eq!(
        target.status().flushes - flushes_before,
        20,
        "sequential stores take one flush each"
    );
    fixture.disk.set_faults(Faults {
        flush_delay: Duration::from_millis(20),
        ..Faults::default()
    });
    let flushes_before = target.status().flushes;
    let responses: Vec<_> = (100..200)
        .map(|number| start_store(&target, number, SMALL))
        .collect();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
    let flushes = target.status().flushes - flushes_before;
    assert!(
        (1..=10).contains(&flushes),
        "100 stores at once took {flushes} flushes"
    );
}

#[test]
fn failed_flush_acknowledges_nothing_and_poisons_permanently() {
    let mut fixture = Fixture::new();
    let poisoned = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&poisoned);
    let on_poison = Arc::new(move |target| {
        assert_eq!(target, TARGET);
        count.fetch_add(1, Ordering::SeqCst);
    });
    let target = Target::create(fixture.disk.clone(), settings(SEGMENT, 4), on_poison).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        fail_flush_after: Some(0),
        ..Faults::default()
    });
    assert_eq!(store(&target, 2, SMALL), Err(ShardError::TargetOut));
    // The device's next flush would succeed, but the store must not retry.
    let (writes, flushes) = fixture.disk.counts();
    assert_eq!(store(&target, 3, SMALL), Err(ShardError::TargetOut));
    assert_eq!(
        fetch(&target, 1, SMALL),
        Ok(()),
        "existing shards stay readable: they are checksummed, and may be the last good copies"
    );
    assert_eq!(fetch(&target, 2, SMALL), Err(ShardError::NotFound));
    assert_eq!(
        verify(&target, 1, SMALL),
        Err(ShardError::TargetOut),
        "a copy on a poisoned disk must not count as verified"
    );
    assert_eq!(
        delete(&target, vec![key(1, SMALL)]),
        Err(ShardError::TargetOut)
    );
    assert!(!target.status().healthy);
    assert!(target.poison_reason().unwrap().contains("flush"));
    drop(target);
    assert_eq!(
        fixture.disk.counts(),
        (writes, flushes),
        "a poisoned target touched the disk"
    );
    assert_eq!(poisoned.load(Ordering::SeqCst), 1);
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
    assert_eq!(fetch(&target, 2, SMALL), Err(ShardError::NotFound));
}

#[test]
fn failed_or_torn_write_poisons_and_leaves_no_partial_shard() {
    for torn in [false, true] {
        let mut fixture = Fixture::new();
        let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
        assert_eq!(store(&target, 1, SMALL), Ok(()));
        fixture.wait_until_idle();
        let faults = Faults::default();
        fixture.disk.set_faults(if torn {
            Faults {
                tear_write_after: Some(0),
                ..faults
            }
        } else {
            Faults {
                fail_writes_after: Some(0),
                ..faults
            }
        });
        assert_eq!(store(&target, 2, 40_000), Err(ShardError::TargetOut));
        drop(target);
        for seed in 0..8 {
            let mut restarted = Fixture {
                disk: fixture.disk.clone(),
                ..Fixture::new()
            };
            restarted.cut_power(seed, None);
            let target = open(restarted.disk.clone(), settings(SEGMENT, 4)).unwrap();
            assert_eq!(fetch(&target, 1, SMALL), Ok(()));
            assert_eq!(
                fetch(&target, 2, 40_000),
                Err(ShardError::NotFound),
                "torn {torn}, seed {seed}"
            );
            assert_eq!(store(&target, 2, 40_000), Ok(()));
            assert_eq!(fetch(&target, 2, 40_000), Ok(()));
        }
        fixture.cut_power(1, None);
    }
}

#[test]
fn recovery_flushes_unflushed_records() {
    let mut fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        flush_delay: Duration::from_millis(300),
        ..Faults::default()
    });
    let (writes, _) = fixture.disk.counts();
    let response = start_store(&target, 2, SMALL);
    while fixture.disk.counts().0 == writes {
        std::thread::sleep(Duration::from_millis(1));
    }
    let disk_after_crash = fixture
        .disk
        .after_process_death(&fixture.dir.path().join("index-died"));
    assert_eq!(wait(&response), Ok(()));
    let lost = Fixture {
        disk: disk_after_crash.after_power_cut(0, &fixture.dir.path().join("index-lost")),
        ..Fixture::new()
    };
    let target = open(lost.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(
        fetch(&target, 2, SMALL),
        Err(ShardError::NotFound),
        "the record was flushed before the process died"
    );
    fixture.disk = disk_after_crash;
    // Long enough that no flush of zeroed-ahead space completes before the power cut.
    fixture.disk.set_faults(Faults {
        flush_delay: Duration::from_millis(300),
        ..Faults::default()
    });
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    assert_eq!(
        target.status().shards,
        2,
        "the second store must be deduplicated"
    );
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(fetch(&target, 2, SMALL), Ok(()));
}

#[test]
fn storage_thread_panic_poisons_target_and_fails_waiters() {
    for call in [DiskOp::Create, DiskOp::Write, DiskOp::Read] {
        let fixture = Fixture::new();
        let poisoned = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&poisoned);
        let on_poison = Arc::new(move |_| {
            count.fetch_add(1, Ordering::SeqCst);
        });
        let target = Target::create(fixture.disk.clone(), settings(SEGMENT, 4), on_poison).unwrap();
        assert_eq!(store(&target, 0, SMALL), Ok(()));
        fixture.wait_until_idle();
        fixture.disk.set_faults(Faults {
            panic_at: Some(call),
            ..Faults::default()
        });
        // The current job is dropped with its thread; every other job gets a response.
        let responses: Vec<_> = (1..200)
            .map(|number| match call {
                DiskOp::Read => start_verify(&target, 0, SMALL),
                DiskOp::Create | DiskOp::Write => start_store(&target, number, SMALL),
            })
            .collect();
        let responses: Vec<_> = responses
            .iter()
            .map(|response| response.recv_timeout(Duration::from_secs(10)))
            .collect();
        assert!(
            responses
                .iter()
                .all(|response| *response != Err(RecvTimeoutError::Timeout)),
            "{call:?}"
        );
        // The disk is poisoned first, and stops serving reads shortly afterwards.
        for _ in 0..500 {
            if fetch(&target, 0, SMALL) == Err(ShardError::TargetOut) {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(
            target.poison_reason().unwrap().contains("panicked"),
            "{call:?}"
        );
        assert_eq!(fetch(&target, 0, SMALL), Err(ShardError::TargetOut));
        assert_eq!(store(&target, 500, SMALL), Err(ShardError::TargetOut));
        assert_eq!(
            delete(&target, vec![key(0, SMALL)]),
            Err(ShardError::TargetOut)
        );
        drop(target);
        assert_eq!(poisoned.load(Ordering::SeqCst), 1, "{call:?}");
    }
}

#[test]
fn recovery_rewrites_records_whose_flush_failed() {
    let mut fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        fail_flush_after: Some(0),
        ..Faults::default()
    });
    assert_eq!(store(&target, 2, SMALL), Err(ShardError::TargetOut));
    // The process dies before reporting the poisoned disk. The record is readable, but the next
    // flush would succeed without writing it.
    fixture.disk = fixture
        .disk
        .after_process_death(&fixture.dir.path().join("index-died"));
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    assert_eq!(
        target.status().shards,
        2,
        "the second store must be deduplicated"
    );
    fixture.cut_power(0, None);
    let target = open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(fetch(&target, 2, SMALL), Ok(()));
}

#[test]
fn fetches_do_not_wait_for_verifies() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.disk.set_faults(Faults {
        read_delay: Duration::from_millis(5),
        ..Faults::default()
    });
    let verifies: Vec<_> = (0..100).map(|_| start_verify(&target, 1, SMALL)).collect();
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
    let before = verifies
        .iter()
        .filter(|response| response.try_recv().is_ok())
        .count();
    assert!(before < 30, "{before} copies were verified first");
    fixture.disk.set_faults(Faults::default());
}
