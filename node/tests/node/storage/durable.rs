//! Tests that acknowledged shards are durable despite failed writes, failed flushes and thread
//! panics. Such a failure *poisons* the disk, which takes it out of service.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES};
use crate::support::{
    DISK_ID, DiskFixture, create_disk_store, delete_keys, fetch_and_check, open_disk_store,
    recv_with_timeout, shard_key, start_shard_write, start_verify, store, test_disk_settings,
    verify_on_disk,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use tenfour_node::disk::{DiskOp, Faults};
use tenfour_node::store::DiskStore;
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::shard_service::ShardError;

#[test]
fn writes_are_flushed_before_acknowledgement_and_share_flushes() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(4 << 20, 4)).unwrap();
    assert_eq!(store(&disk_store, 0, SMALL_SHARD_BYTES), Ok(()));
    fixture.wait_until_idle();
    let initial_flush_count = disk_store.status().flushes;
    for shard_number in 1..=20 {
        let (_, previous_flush_count) = fixture.disk.write_and_flush_counts();
        assert_eq!(store(&disk_store, shard_number, SMALL_SHARD_BYTES), Ok(()));
        assert!(
            fixture.disk.write_and_flush_counts().1 > previous_flush_count,
            "a shard write was acknowledged without a flush"
        );
    }
    assert_eq!(
        disk_store.status().flushes - initial_flush_count,
        20,
        "sequential shard writes should take one flush each"
    );
    fixture.disk.set_faults(Faults {
        flush_delay: Duration::from_millis(20),
        ..Faults::default()
    });
    let initial_flush_count = disk_store.status().flushes;
    let result_receivers: Vec<_> = (100..200)
        .map(|shard_number| start_shard_write(&disk_store, shard_number, SMALL_SHARD_BYTES))
        .collect();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
    let flush_count = disk_store.status().flushes - initial_flush_count;
    assert!(
        (1..=10).contains(&flush_count),
        "100 concurrent writes took {flush_count} flushes"
    );
}

#[test]
fn large_records_skip_prezeroing_and_survive_power_cuts() {
    for power_cut_seed in 0..3 {
        let mut fixture = DiskFixture::new();
        let disk_store =
            create_disk_store(fixture.disk.clone(), test_disk_settings(64 << 20, 2)).unwrap();
        let shard_bytes_of = |shard_number| {
            if shard_number % 10 == 9 {
                SMALL_SHARD_BYTES
            } else {
                SHARD_BYTES_MAX
            }
        };
        assert_eq!(store(&disk_store, 0, shard_bytes_of(0)), Ok(()));
        fixture.wait_until_idle();
        let (initial_write_count, _) = fixture.disk.write_and_flush_counts();
        for shard_number in 1..20 {
            assert_eq!(
                store(&disk_store, shard_number, shard_bytes_of(shard_number)),
                Ok(())
            );
        }
        let (writes_after_large_records, _) = fixture.disk.write_and_flush_counts();
        assert_eq!(
            writes_after_large_records - initial_write_count,
            19,
            "space for large records must not be pre-zeroed"
        );
        for shard_number in 100..130 {
            assert_eq!(store(&disk_store, shard_number, SMALL_SHARD_BYTES), Ok(()));
        }
        fixture.wait_until_idle();
        let (writes_after_small_records, _) = fixture.disk.write_and_flush_counts();
        assert!(
            writes_after_small_records - writes_after_large_records > 30,
            "space for small records must be pre-zeroed"
        );
        fixture.cut_power(power_cut_seed, None);
        drop(disk_store);
        let disk_store =
            open_disk_store(fixture.disk.clone(), test_disk_settings(64 << 20, 2)).unwrap();
        assert_eq!(store(&disk_store, 20, shard_bytes_of(20)), Ok(()));
        for shard_number in 100..130 {
            assert_eq!(
                fetch_and_check(&disk_store, shard_number, SMALL_SHARD_BYTES),
                Ok(())
            );
        }
        for shard_number in 0..=20 {
            assert_eq!(
                fetch_and_check(&disk_store, shard_number, shard_bytes_of(shard_number)),
                Ok(())
            );
        }
    }
}

#[test]
fn failed_flush_acknowledges_nothing_and_poisons_permanently() {
    let mut fixture = DiskFixture::new();
    let poison_call_count = Arc::new(AtomicU32::new(0));
    let poison_call_count_clone = Arc::clone(&poison_call_count);
    let on_poison = Arc::new(move |disk_id| {
        assert_eq!(disk_id, DISK_ID);
        poison_call_count_clone.fetch_add(1, Ordering::SeqCst);
    });
    let disk_store = DiskStore::create(
        fixture.disk.clone(),
        test_disk_settings(SEGMENT_BYTES, 4),
        on_poison,
    )
    .unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        flushes_before_failure: Some(0),
        ..Faults::default()
    });
    assert_eq!(
        store(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::DiskOutOfService)
    );
    // The device's next flush would succeed. The disk store must not retry, because the failed
    // flush may have dropped the data.
    let (write_count, flush_count) = fixture.disk.write_and_flush_counts();
    assert_eq!(
        store(&disk_store, 3, SMALL_SHARD_BYTES),
        Err(ShardError::DiskOutOfService)
    );
    assert_eq!(
        fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES),
        Ok(()),
        "existing shards should stay readable: they are checksummed, and may be the last good copies"
    );
    assert_eq!(
        fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::NotFound)
    );
    assert_eq!(
        verify_on_disk(&disk_store, 1, SMALL_SHARD_BYTES),
        Err(ShardError::DiskOutOfService),
        "a shard on a poisoned disk must not count as verified"
    );
    assert_eq!(
        delete_keys(&disk_store, vec![shard_key(1, SMALL_SHARD_BYTES)]),
        Err(ShardError::DiskOutOfService)
    );
    assert!(!disk_store.status().healthy);
    assert!(disk_store.poison_reason().unwrap().contains("flush"));
    drop(disk_store);
    assert_eq!(
        fixture.disk.write_and_flush_counts(),
        (write_count, flush_count),
        "the store wrote to or flushed a poisoned disk"
    );
    assert_eq!(poison_call_count.load(Ordering::SeqCst), 1);
    fixture.cut_power(0, None);
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::NotFound)
    );
}

#[test]
fn failed_or_torn_write_poisons_and_leaves_no_partial_shard() {
    for is_torn in [false, true] {
        let mut fixture = DiskFixture::new();
        let disk_store =
            create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
        assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
        fixture.wait_until_idle();
        let no_faults = Faults::default();
        fixture.disk.set_faults(if is_torn {
            Faults {
                writes_before_torn_write: Some(0),
                ..no_faults
            }
        } else {
            Faults {
                writes_before_failure: Some(0),
                ..no_faults
            }
        });
        assert_eq!(
            store(&disk_store, 2, 40_000),
            Err(ShardError::DiskOutOfService)
        );
        drop(disk_store);
        for power_cut_seed in 0..8 {
            let mut restarted_fixture = DiskFixture {
                disk: fixture.disk.clone(),
                ..DiskFixture::new()
            };
            restarted_fixture.cut_power(power_cut_seed, None);
            let disk_store = open_disk_store(
                restarted_fixture.disk.clone(),
                test_disk_settings(SEGMENT_BYTES, 4),
            )
            .unwrap();
            assert_eq!(fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
            assert_eq!(
                fetch_and_check(&disk_store, 2, 40_000),
                Err(ShardError::NotFound),
                "torn {is_torn}, seed {power_cut_seed}"
            );
            assert_eq!(store(&disk_store, 2, 40_000), Ok(()));
            assert_eq!(fetch_and_check(&disk_store, 2, 40_000), Ok(()));
        }
        fixture.cut_power(1, None);
    }
}

#[test]
fn recovery_flushes_records_left_in_page_cache() {
    let mut fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        flush_delay: Duration::from_millis(300),
        ..Faults::default()
    });
    let (initial_write_count, _) = fixture.disk.write_and_flush_counts();
    let result_receiver = start_shard_write(&disk_store, 2, SMALL_SHARD_BYTES);
    while fixture.disk.write_and_flush_counts().0 == initial_write_count {
        std::thread::sleep(Duration::from_millis(1));
    }
    let disk_after_crash = fixture
        .disk
        .after_process_crash(&fixture.dir.path().join("index-died"));
    assert_eq!(recv_with_timeout(&result_receiver), Ok(()));
    let power_cut_fixture = DiskFixture {
        disk: disk_after_crash.after_power_cut(0, &fixture.dir.path().join("index-lost")),
        ..DiskFixture::new()
    };
    let disk_store = open_disk_store(
        power_cut_fixture.disk.clone(),
        test_disk_settings(SEGMENT_BYTES, 4),
    )
    .unwrap();
    assert_eq!(
        fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::NotFound),
        "the test requires that the record was not yet flushed when the process died"
    );
    fixture.disk = disk_after_crash;
    // Delay flushes. The disk store zeroes and flushes free space in the background. Without the
    // delay, such a flush could make the record durable even if recovery did not.
    fixture.disk.set_faults(Faults {
        flush_delay: Duration::from_millis(300),
        ..Faults::default()
    });
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        disk_store.status().shards,
        2,
        "storing the shard again must not add a second copy"
    );
    fixture.cut_power(0, None);
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
}

#[test]
fn storage_thread_panic_poisons_disk_and_fails_waiters() {
    for panicking_operation in [DiskOp::Create, DiskOp::Write, DiskOp::Read] {
        let fixture = DiskFixture::new();
        let poison_call_count = Arc::new(AtomicU32::new(0));
        let poison_call_count_clone = Arc::clone(&poison_call_count);
        let on_poison = Arc::new(move |_| {
            poison_call_count_clone.fetch_add(1, Ordering::SeqCst);
        });
        let disk_store = DiskStore::create(
            fixture.disk.clone(),
            test_disk_settings(SEGMENT_BYTES, 4),
            on_poison,
        )
        .unwrap();
        assert_eq!(store(&disk_store, 0, SMALL_SHARD_BYTES), Ok(()));
        fixture.wait_until_idle();
        fixture.disk.set_faults(Faults {
            panic_on: Some(panicking_operation),
            ..Faults::default()
        });
        // No caller may be left waiting. The panic drops the request in progress, which closes that
        // request's result channel. Every other request must get a response.
        let result_receivers: Vec<_> = (1..200)
            .map(|shard_number| match panicking_operation {
                DiskOp::Read => start_verify(&disk_store, 0, SMALL_SHARD_BYTES),
                DiskOp::Create | DiskOp::Write => {
                    start_shard_write(&disk_store, shard_number, SMALL_SHARD_BYTES)
                }
            })
            .collect();
        let results: Vec<_> = result_receivers
            .iter()
            .map(|receiver| receiver.recv_timeout(Duration::from_secs(10)))
            .collect();
        assert!(
            results
                .iter()
                .all(|result| *result != Err(RecvTimeoutError::Timeout)),
            "{panicking_operation:?}"
        );
        // After a panic, the disk also stops serving reads. That happens shortly after it is
        // poisoned, so poll.
        for _ in 0..500 {
            if fetch_and_check(&disk_store, 0, SMALL_SHARD_BYTES)
                == Err(ShardError::DiskOutOfService)
            {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(
            disk_store.poison_reason().unwrap().contains("panicked"),
            "{panicking_operation:?}"
        );
        assert_eq!(
            fetch_and_check(&disk_store, 0, SMALL_SHARD_BYTES),
            Err(ShardError::DiskOutOfService)
        );
        assert_eq!(
            store(&disk_store, 500, SMALL_SHARD_BYTES),
            Err(ShardError::DiskOutOfService)
        );
        assert_eq!(
            delete_keys(&disk_store, vec![shard_key(0, SMALL_SHARD_BYTES)]),
            Err(ShardError::DiskOutOfService)
        );
        drop(disk_store);
        assert_eq!(
            poison_call_count.load(Ordering::SeqCst),
            1,
            "{panicking_operation:?}"
        );
    }
}

#[test]
fn recovery_rewrites_records_whose_flush_failed() {
    let mut fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.wait_until_idle();
    fixture.disk.set_faults(Faults {
        flushes_before_failure: Some(0),
        ..Faults::default()
    });
    assert_eq!(
        store(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::DiskOutOfService)
    );
    // Crash the process before it can report the disk as poisoned. The record is still readable
    // from the page cache. But the failed flush marked its pages clean, so another flush would
    // succeed without writing them.
    fixture.disk = fixture
        .disk
        .after_process_crash(&fixture.dir.path().join("index-died"));
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
    assert_eq!(
        disk_store.status().shards,
        2,
        "storing the shard again must not add a second copy"
    );
    fixture.cut_power(0, None);
    let disk_store =
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(fetch_and_check(&disk_store, 2, SMALL_SHARD_BYTES), Ok(()));
}

#[test]
fn fetches_do_not_wait_for_queued_verifications() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.disk.set_faults(Faults {
        read_delay: Duration::from_millis(5),
        ..Faults::default()
    });
    let verify_receivers: Vec<_> = (0..100)
        .map(|_| start_verify(&disk_store, 1, SMALL_SHARD_BYTES))
        .collect();
    assert_eq!(fetch_and_check(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    let completed_verification_count = verify_receivers
        .iter()
        .filter(|receiver| receiver.try_recv().is_ok())
        .count();
    assert!(
        completed_verification_count < 30,
        "{completed_verification_count} verifications completed before the fetch"
    );
    fixture.disk.set_faults(Faults::default());
}
