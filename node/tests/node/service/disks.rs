//! Tests of a node with failing, missing or wrong disks.
//!
//! A *poisoned* disk has been taken out of service after a failure. A *lost* disk is one that could
//! not be opened within a timeout. `watch_poisoned_disks` reports both kinds.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;
use tenfour_node::StartError;
use tenfour_node::disk::{DiskOp, Faults, FaultyDisk, RealDisk};
use tenfour_node::store::SUPERBLOCK_FILE_NAME;
use tenfour_placement::ClusterMap;
use tenfour_types::ClusterId;
use tenfour_types::limits::SHARD_BYTES_MIN;

#[test]
fn poisoned_disk_returns_error_and_is_reported() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let config = test_node_config(&dir, Provider::Shm);
        let disk_for_node = disk.clone();
        let node = Node::start_with_disks(config, move |_| Ok(disk_for_node.clone()))
            .await
            .unwrap();
        let mut client = TestClient::connect(
            &node,
            Provider::Shm,
            &Hello {
                cluster: CLUSTER,
                node: NODE,
                will_store: true,
            },
        )
        .await
        .unwrap();
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
        let mut poisoned_disks = node.watch_poisoned_disks();
        assert!(poisoned_disks.borrow_and_update().is_empty());
        // The disk store zeroes and flushes space in the background. Wait until it has finished, so
        // that the injected failure hits the next shard's flush.
        crate::support::wait_until_idle(&disk);
        disk.set_faults(Faults {
            flushes_before_failure: Some(0),
            ..Faults::default()
        });
        assert_eq!(
            client.store_shard(2, 4096).await,
            Err(ShardError::DiskOutOfService)
        );
        poisoned_disks.changed().await.unwrap();
        assert_eq!(*poisoned_disks.borrow_and_update(), vec![DISK_ID]);
        assert!(!node.disk_statuses()[0].healthy && node.out_of_service_reason(DISK_ID).is_some());
        assert_eq!(
            client.store_shard(2, 4096).await,
            Err(ShardError::DiskOutOfService)
        );
        assert_eq!(
            client.fetch_and_verify(1, 4096).await,
            Ok(()),
            "a poisoned disk must still serve reads"
        );
        assert_eq!(
            client.fetch_and_verify(2, 4096).await,
            Err(ShardError::NotFound)
        );
        node.shutdown().await;
    });
}

#[test]
fn full_disk_rejects_writes_and_serves_reads() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let disk_for_node = disk.clone();
        let node = Node::start_with_disks(test_node_config(&dir, Provider::Shm), move |_| {
            Ok(disk_for_node.clone())
        })
        .await
        .unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = TestClient::connect(&node, Provider::Shm, &hello)
            .await
            .unwrap();
        assert_eq!(client.store_shard(0, SHARD_BYTES_MAX).await, Ok(()));
        disk.set_faults(Faults {
            capacity_bytes: Some(0),
            ..Faults::default()
        });
        let mut stored_count = 1;
        while client.store_shard(stored_count, SHARD_BYTES_MAX).await == Ok(()) {
            stored_count += 1;
        }
        assert_eq!(
            client.store_shard(stored_count, SHARD_BYTES_MAX).await,
            Err(ShardError::DiskFull)
        );
        for shard_number in 0..stored_count {
            assert_eq!(
                client.fetch_and_verify(shard_number, SHARD_BYTES_MAX).await,
                Ok(())
            );
        }
        assert!(node.disk_statuses()[0].healthy);
        node.shutdown().await;
    });
}

#[test]
fn slow_disk_does_not_block_other_disks() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, Provider::Shm);
        let slow_disk_config = DiskConfig {
            id: DiskId(8),
            ..config.disks[0].clone()
        };
        config.disks.push(slow_disk_config);
        let new_disk = |name: &str| FaultyDisk::new(&dir.path().join(name));
        let disks = [(DISK_ID, new_disk("fast")), (DiskId(8), new_disk("slow"))];
        let disks_for_node = disks.clone();
        let open_disk = move |disk_config: &DiskConfig| {
            Ok(disks_for_node
                .iter()
                .find(|(disk_id, _)| *disk_id == disk_config.id)
                .unwrap()
                .1
                .clone())
        };
        let node = Node::start_with_disks(config, open_disk).await.unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = TestClient::connect(&node, Provider::Shm, &hello)
            .await
            .unwrap();
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
        disks
            .iter()
            .for_each(|(_, disk)| crate::support::wait_until_idle(disk));
        let io_delay = Duration::from_millis(300);
        disks[1].1.set_faults(Faults {
            flush_delay: io_delay,
            read_delay: io_delay,
            ..Faults::default()
        });
        client
            .write_to_staging_slot(0, |buffer| encode_record(buffer, 2, 4096, DiskId(8)).1)
            .await;
        client
            .write_to_staging_slot(1, |buffer| encode_record(buffer, 3, 4096, DISK_ID).1)
            .await;
        assert_eq!(client.next_store_result().await, Some((1, Ok(()))));
        assert_eq!(client.next_store_result().await, Some((0, Ok(()))));
        node.shutdown().await;
    });
}

#[test]
fn storage_thread_panic_does_not_hang_peer() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let disk_for_node = disk.clone();
        let node = Node::start_with_disks(test_node_config(&dir, Provider::Shm), move |_| {
            Ok(disk_for_node.clone())
        })
        .await
        .unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = TestClient::connect(&node, Provider::Shm, &hello)
            .await
            .unwrap();
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
        crate::support::wait_until_idle_for(&disk, Duration::from_millis(300));
        disk.set_faults(Faults {
            panic_on: Some(DiskOp::Write),
            ..Faults::default()
        });
        client
            .write_to_staging_slot(0, |buffer| encode_record(buffer, 2, 4096, DISK_ID).1)
            .await;
        assert_eq!(
            client.next_store_result().await,
            None,
            "the connection must be closed"
        );
        node.watch_poisoned_disks()
            .wait_for(|poisoned_disks| *poisoned_disks == [DISK_ID])
            .await
            .unwrap();
        let mut client = TestClient::connect(&node, Provider::Shm, &hello)
            .await
            .unwrap();
        assert_eq!(
            client.store_shard(3, 4096).await,
            Err(ShardError::DiskOutOfService)
        );
        node.shutdown().await;
    });
}

#[test]
fn empty_directory_is_rejected_for_existing_disk() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, Provider::Shm);
        config.disks[0].may_create = false;
        let error = Node::start(config.clone()).await.err();
        assert!(
            error
                .as_ref()
                .unwrap()
                .to_string()
                .contains("no superblock"),
            "{error:?}"
        );
        config.disks[0].may_create = true;
        for _ in 0..2 {
            Node::start(config.clone()).await.unwrap().shutdown().await;
        }
        config.cluster = ClusterId([1; 16]);
        let error = Node::start(config.clone()).await.err();
        assert!(
            error
                .as_ref()
                .unwrap()
                .to_string()
                .contains("belongs to cluster"),
            "{error:?}"
        );
        config.staging_bytes = 1 << 20;
        assert!(matches!(
            Node::start(config).await.err(),
            Some(StartError::Config(_))
        ));
    });
}

#[test]
fn disks_that_fail_to_open_do_not_block_others() {
    run_over_each_provider(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, provider);
        let good_disk_config = config.disks[0].clone();
        let make_disk_config = |disk_number, dir_name: &str, may_create| {
            let dir = dir.path().join(dir_name);
            std::fs::create_dir_all(&dir).unwrap();
            DiskConfig {
                id: DiskId(disk_number),
                dir,
                may_create,
                ..good_disk_config.clone()
            }
        };
        // Create disks 20 and 21. Then wipe disk 20, and configure disk 21's directory as disk 22.
        config.disks = vec![
            good_disk_config.clone(),
            make_disk_config(20, "wiped", true),
            make_disk_config(21, "taken", true),
        ];
        Node::start(config.clone()).await.unwrap().shutdown().await;
        std::fs::remove_dir_all(dir.path().join("wiped")).unwrap();
        let missing_disk_config = DiskConfig {
            dir: dir.path().join("gone"),
            ..make_disk_config(23, "unused", false)
        };
        let [wiped_disk_config, misplaced_disk_config] = [(20, "wiped"), (21, "empty")]
            .map(|(disk_number, dir_name)| make_disk_config(disk_number, dir_name, false));
        config.disks = vec![
            good_disk_config.clone(),
            wiped_disk_config,
            misplaced_disk_config,
            make_disk_config(22, "taken", false),
            missing_disk_config,
        ];
        config.missing_disk_timeout = Duration::ZERO;
        let node = Node::start(config.clone()).await.unwrap();
        let mut lost_disks = node
            .watch_poisoned_disks()
            .wait_for(|lost_disks| lost_disks.len() >= 2)
            .await
            .unwrap()
            .clone();
        lost_disks.sort_unstable();
        assert_eq!(lost_disks, [DiskId(20), DiskId(23)]);
        let unopened_disk_ids: Vec<_> = node
            .unopened_disks()
            .iter()
            .map(|(disk_id, _)| *disk_id)
            .collect();
        assert_eq!(unopened_disk_ids, [20, 21, 22, 23].map(DiskId));
        assert!(
            node.unopened_disks()[0].1.contains("no superblock"),
            "{:?}",
            node.unopened_disks()
        );
        assert!(
            node.unopened_disks()[2].1.contains("21"),
            "{:?}",
            node.unopened_disks()
        );
        assert_eq!(node.misplaced_disks(), [DiskId(21)]);
        let is_healthy = |status: &tenfour_types::shard_service::DiskStatus| status.healthy;
        assert_eq!(
            node.disk_statuses()
                .iter()
                .filter(|status| is_healthy(status))
                .count(),
            1
        );
        assert_eq!(node.disk_statuses().len(), 5);
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = TestClient::connect(&node, provider, &hello).await.unwrap();
        assert_eq!(client.store_shard(1, SHARD_BYTES_MIN).await, Ok(()));
        drop(client);
        node.shutdown().await;
        config.disks.remove(0);
        assert!(matches!(
            Node::start(config).await,
            Err(StartError::Disk { .. })
        ));
    });
}

#[tokio::test]
async fn unwritable_mount_point_counts_as_missing_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = test_node_config(&dir, Provider::Shm);
    let unmounted_disk_config = DiskConfig {
        id: DiskId(20),
        dir: dir.path().join("bare"),
        may_create: false,
        ..config.disks[0].clone()
    };
    std::fs::create_dir(&unmounted_disk_config.dir).unwrap();
    config.disks.push(unmounted_disk_config);
    config.missing_disk_timeout = Duration::ZERO;
    let open_disk = |disk_config: &DiskConfig| match disk_config.id {
        DiskId(20) => Err(std::io::ErrorKind::PermissionDenied.into()),
        _ => RealDisk::open(&disk_config.dir),
    };
    let node = Node::start_with_disks(config, open_disk).await.unwrap();
    let lost_disks = node
        .watch_poisoned_disks()
        .wait_for(|lost_disks| !lost_disks.is_empty())
        .await
        .unwrap()
        .clone();
    assert_eq!(lost_disks, [DiskId(20)]);
    node.shutdown().await;
}

#[test]
fn slow_opening_disk_does_not_block_others() {
    const SLOW_DISK: DiskId = DiskId(20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, Provider::Shm);
        let slow_dir = dir.path().join("slow");
        std::fs::create_dir(&slow_dir).unwrap();
        config.disks.push(DiskConfig {
            id: SLOW_DISK,
            dir: slow_dir,
            ..config.disks[0].clone()
        });
        config.map = Arc::new(ClusterMap {
            epoch: Epoch(7),
            ..ClusterMap::default()
        });
        let (unblock_open_tx, unblock_open_rx) = mpsc::channel::<()>();
        let unblock_open_rx = Mutex::new(unblock_open_rx);
        let endpoint = config.fabric[0].endpoint.clone();
        let start_task = tokio::spawn(Node::start_with_disks(config, move |disk_config| {
            if disk_config.id == SLOW_DISK {
                unblock_open_rx.lock().unwrap().recv().unwrap();
            }
            RealDisk::open(&disk_config.dir)
        }));
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let started_at = Instant::now();
        let mut client = loop {
            match TestClient::connect_to(&endpoint, Provider::Shm, &hello).await {
                Ok(client) => break client,
                Err(error) => assert!(started_at.elapsed() < Duration::from_secs(60), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        assert_eq!(
            client.map_epoch,
            Epoch(7),
            "the node must report its map epoch before all disks are open"
        );
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
        assert_eq!(client.fetch_and_verify(1, 4096).await, Ok(()));
        let node = start_task.await.unwrap().unwrap();
        let result = client.store_shard_on_disk(2, 4096, SLOW_DISK).await;
        assert_eq!(
            result,
            Err(ShardError::Overloaded),
            "a disk that is still opening should return a retryable error"
        );
        let offline_disks = node.offline_disks();
        assert_eq!(
            offline_disks
                .iter()
                .map(|disk| (disk.disk, disk.is_opening))
                .collect::<Vec<_>>(),
            [(SLOW_DISK, true)]
        );
        assert!(
            offline_disks[0].dir.ends_with("slow") && !node.is_waiting_for_first_disk(),
            "the node must be up with its other disk"
        );
        assert_eq!(
            (
                node.watch_poisoned_disks().borrow().len(),
                node.unopened_disks().len()
            ),
            (0, 0)
        );
        unblock_open_tx.send(()).unwrap();
        node.watch_open_disks()
            .wait_for(|open_disks| open_disks.contains_key(&SLOW_DISK))
            .await
            .unwrap();
        assert_eq!(client.store_shard_on_disk(2, 4096, SLOW_DISK).await, Ok(()));
        assert!(
            node.disk_statuses().iter().all(|status| status.healthy)
                && node.offline_disks().is_empty()
        );
        drop(client);
        node.shutdown().await;
    });
}

#[test]
fn only_the_hung_disk_is_marked_lost() {
    const HUNG_DISK: DiskId = DiskId(20);
    run_over_each_provider(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, provider);
        config.disks.push(DiskConfig {
            id: HUNG_DISK,
            ..config.disks[0].clone()
        });
        config.hung_disk_timeout = Duration::from_millis(100);
        let (unblock_open_tx, unblock_open_rx) = mpsc::channel::<()>();
        let unblock_open_rx = Mutex::new(unblock_open_rx);
        let open_disk = move |disk_config: &DiskConfig| {
            if disk_config.id == HUNG_DISK {
                let _ = unblock_open_rx.lock().unwrap().recv();
                return Err(std::io::ErrorKind::TimedOut.into());
            }
            RealDisk::open(&disk_config.dir)
        };
        let node = Node::start_with_disks(config, open_disk).await.unwrap();
        node.watch_poisoned_disks()
            .wait_for(|lost_disks| lost_disks.contains(&HUNG_DISK))
            .await
            .unwrap();
        assert!(
            node.disk_statuses()
                .iter()
                .any(|status| status.disk == DISK_ID && status.healthy)
        );
        let offline_disks = node.offline_disks();
        assert!(
            matches!(&offline_disks[..], [disk] if disk.disk == HUNG_DISK && !disk.is_opening),
            "the hung disk must be reported as offline: {offline_disks:?}"
        );
        drop(unblock_open_tx);
        node.shutdown().await;
    });
}

#[test]
fn late_mounted_disk_is_not_lost() {
    run_over_each_provider(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, provider);
        let [mount_point, unmounted_contents_dir] =
            ["late", "elsewhere"].map(|name| dir.path().join(name));
        std::fs::create_dir(&mount_point).unwrap();
        config.disks.push(DiskConfig {
            id: DiskId(20),
            dir: mount_point.clone(),
            ..config.disks[0].clone()
        });
        Node::start(config.clone()).await.unwrap().shutdown().await;
        config
            .disks
            .iter_mut()
            .for_each(|disk_config| disk_config.may_create = false);
        std::fs::rename(&mount_point, &unmounted_contents_dir).unwrap();
        std::fs::create_dir(&mount_point).unwrap();
        let node = Node::start(config.clone()).await.unwrap();
        assert_eq!(node.unopened_disks().len(), 1);
        // Simulate a late mount: replace the empty mount point with the disk's contents.
        std::fs::remove_dir_all(&mount_point).unwrap();
        std::fs::rename(&unmounted_contents_dir, &mount_point).unwrap();
        node.watch_open_disks()
            .wait_for(|open_disks| open_disks.contains_key(&DiskId(20)))
            .await
            .unwrap();
        assert_eq!(*node.watch_poisoned_disks().borrow(), []);
        assert!(
            node.unopened_disks().is_empty()
                && node.disk_statuses().iter().all(|status| status.healthy)
        );
        node.shutdown().await;
    });
}

#[test]
fn locked_disk_is_served_once_unlocked() {
    const LOCKED_DISK: DiskId = DiskId(20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, Provider::Shm);
        let locked_dir = dir.path().join("held");
        std::fs::create_dir(&locked_dir).unwrap();
        config.disks.push(DiskConfig {
            id: LOCKED_DISK,
            dir: locked_dir.clone(),
            ..config.disks[0].clone()
        });
        Node::start(config.clone()).await.unwrap().shutdown().await;
        // Hold the disk's lock, to simulate an old node process that was killed but cannot exit.
        // That happens if its I/O on another disk hangs.
        let superblock_file = std::fs::File::open(locked_dir.join(SUPERBLOCK_FILE_NAME)).unwrap();
        superblock_file.lock().unwrap();
        let node = Node::start(config).await.unwrap();
        let open_failure_reason = loop {
            match node.unopened_disks().pop() {
                Some((_, reason)) => break reason,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        assert!(
            open_failure_reason.contains("another process"),
            "{open_failure_reason}"
        );
        // Sleep long enough for the node to retry opening the disk.
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert_eq!(
            node.unopened_disks().len(),
            1,
            "the locked disk must still be reported as unopened"
        );
        drop(superblock_file);
        node.watch_open_disks()
            .wait_for(|open_disks| open_disks.contains_key(&LOCKED_DISK))
            .await
            .unwrap();
        assert!(
            node.unopened_disks().is_empty()
                && node.disk_statuses().iter().all(|status| status.healthy)
        );
        node.shutdown().await;
    });
}

#[test]
fn read_only_disk_is_lost_unless_fixed_in_time() {
    const READ_ONLY_DISK: DiskId = DiskId(20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, Provider::Shm);
        let read_only_dir = dir.path().join("barred");
        std::fs::create_dir(&read_only_dir).unwrap();
        config.disks.push(DiskConfig {
            id: READ_ONLY_DISK,
            dir: read_only_dir,
            ..config.disks[0].clone()
        });
        Node::start(config.clone()).await.unwrap().shutdown().await;
        config
            .disks
            .iter_mut()
            .for_each(|disk_config| disk_config.may_create = false);
        let is_read_only = Arc::new(AtomicBool::new(true));
        let start_node = |config: NodeConfig| {
            let is_read_only = Arc::clone(&is_read_only);
            Node::start_with_disks(config, move |disk_config| {
                match disk_config.id == READ_ONLY_DISK && is_read_only.load(Ordering::Relaxed) {
                    true => Err(std::io::ErrorKind::ReadOnlyFilesystem.into()),
                    false => RealDisk::open(&disk_config.dir),
                }
            })
        };
        let node = start_node(config.clone()).await.unwrap();
        assert_eq!(
            (
                node.unopened_disks().len(),
                node.watch_poisoned_disks().borrow().len()
            ),
            (1, 0)
        );
        is_read_only.store(false, Ordering::Relaxed);
        node.watch_open_disks()
            .wait_for(|open_disks| open_disks.contains_key(&READ_ONLY_DISK))
            .await
            .unwrap();
        assert_eq!(*node.watch_poisoned_disks().borrow(), []);
        node.shutdown().await;

        is_read_only.store(true, Ordering::Relaxed);
        config.missing_disk_timeout = Duration::ZERO;
        let node = start_node(config).await.unwrap();
        let mut poisoned_disks = node.watch_poisoned_disks();
        let lost_disk_future =
            poisoned_disks.wait_for(|lost_disks| *lost_disks == [READ_ONLY_DISK]);
        assert!(
            tokio::time::timeout(Duration::from_secs(30), lost_disk_future)
                .await
                .is_ok(),
            "the disk was not marked lost, so its shards would never be rebuilt"
        );
        node.shutdown().await;
    });
}
