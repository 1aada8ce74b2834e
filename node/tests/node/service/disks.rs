//! Tests of a node with failing, missing or wrong disks.

use super::*;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;
use tenfour_node::StartError;
use tenfour_node::disk::{DiskOp, Faults, FaultyDisk, RealDisk};
use tenfour_node::store::SUPERBLOCK;
use tenfour_placement::ClusterMap;
use tenfour_types::ClusterId;
use tenfour_types::limits::SHARD_BYTES_MIN;

#[test]
fn poisoned_target_returns_error_and_is_reported() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let config = config(&dir, Provider::Shm);
        let shared = disk.clone();
        let node = Node::start_on(config, move |_| Ok(shared.clone()))
            .await
            .unwrap();
        let mut client = Client::connect(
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
        assert_eq!(client.store(1, 4096).await, Ok(()));
        let mut poisoned = node.poisoned();
        assert!(poisoned.borrow_and_update().is_empty());
        // Wait for zeroing to finish, so that the flush that fails is the record's.
        crate::support::wait_until_idle(&disk);
        disk.set_faults(Faults {
            fail_flush_after: Some(0),
            ..Faults::default()
        });
        assert_eq!(client.store(2, 4096).await, Err(ShardError::TargetOut));
        poisoned.changed().await.unwrap();
        assert_eq!(*poisoned.borrow_and_update(), vec![TARGET]);
        assert!(!node.targets()[0].healthy && node.poison_reason(TARGET).is_some());
        assert_eq!(client.store(2, 4096).await, Err(ShardError::TargetOut));
        assert_eq!(
            client.fetch_whole(1, 4096).await,
            Ok(()),
            "reads must still work"
        );
        assert_eq!(client.fetch_whole(2, 4096).await, Err(ShardError::NotFound));
        node.shutdown().await;
    });
}

#[test]
fn full_disk_rejects_writes_and_serves_reads() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let shared = disk.clone();
        let node = Node::start_on(config(&dir, Provider::Shm), move |_| Ok(shared.clone()))
            .await
            .unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = Client::connect(&node, Provider::Shm, &hello).await.unwrap();
        assert_eq!(client.store(0, SHARD_BYTES_MAX).await, Ok(()));
        disk.set_faults(Faults {
            space_bytes: Some(0),
            ..Faults::default()
        });
        let mut stored = 1;
        while client.store(stored, SHARD_BYTES_MAX).await == Ok(()) {
            stored += 1;
        }
        assert_eq!(
            client.store(stored, SHARD_BYTES_MAX).await,
            Err(ShardError::TargetFull)
        );
        for number in 0..stored {
            assert_eq!(client.fetch_whole(number, SHARD_BYTES_MAX).await, Ok(()));
        }
        assert!(node.targets()[0].healthy);
        node.shutdown().await;
    });
}

#[test]
fn slow_disk_does_not_block_other_disks() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, Provider::Shm);
        let slow = TargetConfig {
            id: TargetId(8),
            ..config.targets[0].clone()
        };
        config.targets.push(slow);
        let disk = |name: &str| FaultyDisk::new(&dir.path().join(name));
        let disks = [(TARGET, disk("fast")), (TargetId(8), disk("slow"))];
        let shared = disks.clone();
        let disk_of = move |target: &TargetConfig| {
            Ok(shared
                .iter()
                .find(|(id, _)| *id == target.id)
                .unwrap()
                .1
                .clone())
        };
        let node = Node::start_on(config, disk_of).await.unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = Client::connect(&node, Provider::Shm, &hello).await.unwrap();
        assert_eq!(client.store(1, 4096).await, Ok(()));
        disks
            .iter()
            .for_each(|(_, disk)| crate::support::wait_until_idle(disk));
        let delay = Duration::from_millis(300);
        disks[1].1.set_faults(Faults {
            flush_delay: delay,
            read_delay: delay,
            ..Faults::default()
        });
        client
            .write(0, |buffer| write_record(buffer, 2, 4096, TargetId(8)).1)
            .await;
        client
            .write(1, |buffer| write_record(buffer, 3, 4096, TARGET).1)
            .await;
        assert_eq!(client.next_stored().await, Some((1, Ok(()))));
        assert_eq!(client.next_stored().await, Some((0, Ok(()))));
        node.shutdown().await;
    });
}

#[test]
fn storage_thread_panic_does_not_hang_peer() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index"));
        let shared = disk.clone();
        let node = Node::start_on(config(&dir, Provider::Shm), move |_| Ok(shared.clone()))
            .await
            .unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = Client::connect(&node, Provider::Shm, &hello).await.unwrap();
        assert_eq!(client.store(1, 4096).await, Ok(()));
        crate::support::wait_until_idle_for(&disk, Duration::from_millis(300));
        disk.set_faults(Faults {
            panic_at: Some(DiskOp::Write),
            ..Faults::default()
        });
        client
            .write(0, |buffer| write_record(buffer, 2, 4096, TARGET).1)
            .await;
        assert_eq!(
            client.next_stored().await,
            None,
            "the connection must be closed"
        );
        node.poisoned()
            .wait_for(|poisoned| *poisoned == [TARGET])
            .await
            .unwrap();
        let mut client = Client::connect(&node, Provider::Shm, &hello).await.unwrap();
        assert_eq!(client.store(3, 4096).await, Err(ShardError::TargetOut));
        node.shutdown().await;
    });
}

#[test]
fn empty_directory_is_rejected_for_existing_target() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, Provider::Shm);
        config.targets[0].create = false;
        let error = Node::start(config.clone()).await.err();
        assert!(
            error
                .as_ref()
                .unwrap()
                .to_string()
                .contains("no superblock"),
            "{error:?}"
        );
        config.targets[0].create = true;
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
fn failed_target_does_not_block_others() {
    run(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, provider);
        let good = config.targets[0].clone();
        let other = |id, name: &str, create| {
            let dir = dir.path().join(name);
            std::fs::create_dir_all(&dir).unwrap();
            TargetConfig {
                id: TargetId(id),
                dir,
                create,
                ..good.clone()
            }
        };
        // Create two more disks. Then wipe one, and configure the other's directory with the wrong
        // disk id.
        config.targets = vec![
            good.clone(),
            other(20, "wiped", true),
            other(21, "taken", true),
        ];
        Node::start(config.clone()).await.unwrap().shutdown().await;
        std::fs::remove_dir_all(dir.path().join("wiped")).unwrap();
        let missing = TargetConfig {
            dir: dir.path().join("gone"),
            ..other(23, "unused", false)
        };
        let [wiped, misplaced] =
            [(20, "wiped"), (21, "empty")].map(|(id, name)| other(id, name, false));
        config.targets = vec![
            good.clone(),
            wiped,
            misplaced,
            other(22, "taken", false),
            missing,
        ];
        config.missing_disk_timeout = Duration::ZERO;
        let node = Node::start(config.clone()).await.unwrap();
        let mut lost = node
            .poisoned()
            .wait_for(|lost| lost.len() >= 2)
            .await
            .unwrap()
            .clone();
        lost.sort_unstable();
        assert_eq!(lost, [TargetId(20), TargetId(23)]);
        let unopened: Vec<_> = node
            .unopened_targets()
            .iter()
            .map(|(target, _)| *target)
            .collect();
        assert_eq!(unopened, [20, 21, 22, 23].map(TargetId));
        assert!(
            node.unopened_targets()[0].1.contains("no superblock"),
            "{:?}",
            node.unopened_targets()
        );
        assert!(
            node.unopened_targets()[2].1.contains("21"),
            "{:?}",
            node.unopened_targets()
        );
        assert_eq!(node.misplaced(), [TargetId(21)]);
        let healthy = |status: &tenfour_types::shard_service::TargetStatus| status.healthy;
        assert_eq!(
            node.targets()
                .iter()
                .filter(|status| healthy(status))
                .count(),
            1
        );
        assert_eq!(node.targets().len(), 5);
        let hello = Hello {
            cluster: CLUSTER,
            node: NODE,
            will_store: true,
        };
        let mut client = Client::connect(&node, provider, &hello).await.unwrap();
        assert_eq!(client.store(1, SHARD_BYTES_MIN).await, Ok(()));
        drop(client);
        node.shutdown().await;
        config.targets.remove(0);
        assert!(matches!(
            Node::start(config).await,
            Err(StartError::Target { .. })
        ));
    });
}

#[tokio::test]
async fn unwritable_mount_point_counts_as_missing_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&dir, Provider::Shm);
    let bare = TargetConfig {
        id: TargetId(20),
        dir: dir.path().join("bare"),
        create: false,
        ..config.targets[0].clone()
    };
    std::fs::create_dir(&bare.dir).unwrap();
    config.targets.push(bare);
    config.missing_disk_timeout = Duration::ZERO;
    let disk = |target: &TargetConfig| match target.id {
        TargetId(20) => Err(std::io::ErrorKind::PermissionDenied.into()),
        _ => RealDisk::open(&target.dir),
    };
    let node = Node::start_on(config, disk).await.unwrap();
    let lost = node
        .poisoned()
        .wait_for(|lost| !lost.is_empty())
        .await
        .unwrap()
        .clone();
    assert_eq!(lost, [TargetId(20)]);
    node.shutdown().await;
}

#[test]
fn slow_opening_disk_does_not_block_others() {
    const SLOW: TargetId = TargetId(20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, Provider::Shm);
        let slow = dir.path().join("slow");
        std::fs::create_dir(&slow).unwrap();
        config.targets.push(TargetConfig {
            id: SLOW,
            dir: slow,
            ..config.targets[0].clone()
        });
        config.map = Arc::new(ClusterMap {
            epoch: Epoch(7),
            ..ClusterMap::default()
        });
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let release_rx = Mutex::new(release_rx);
        let endpoint = config.fabric[0].endpoint.clone();
        let start_task = tokio::spawn(Node::start_on(config, move |target| {
            if target.id == SLOW {
                release_rx.lock().unwrap().recv().unwrap();
            }
            RealDisk::open(&target.dir)
        }));
        let (hello, started) = (
            Hello {
                cluster: CLUSTER,
                node: NODE,
                will_store: true,
            },
            Instant::now(),
        );
        let mut client = loop {
            match Client::connect_to(&endpoint, Provider::Shm, &hello).await {
                Ok(client) => break client,
                Err(error) => assert!(started.elapsed() < Duration::from_secs(60), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        assert_eq!(client.epoch, Epoch(7), "the map must already be known");
        assert_eq!(client.store(1, 4096).await, Ok(()));
        assert_eq!(client.fetch_whole(1, 4096).await, Ok(()));
        let node = start_task.await.unwrap().unwrap();
        let result = client.store_for(2, 4096, SLOW).await;
        assert_eq!(
            result,
            Err(ShardError::Overloaded),
            "a disk that is still opening returns a retryable error"
        );
        let offline = node.offline_disks();
        assert_eq!(
            offline
                .iter()
                .map(|disk| (disk.target, disk.is_late))
                .collect::<Vec<_>>(),
            [(SLOW, true)]
        );
        assert!(
            offline[0].folder.ends_with("slow") && !node.is_opening(),
            "the node must be up with its other disk"
        );
        assert_eq!(
            (
                node.poisoned().borrow().len(),
                node.unopened_targets().len()
            ),
            (0, 0)
        );
        release_tx.send(()).unwrap();
        node.open_targets()
            .wait_for(|targets| targets.contains_key(&SLOW))
            .await
            .unwrap();
        assert_eq!(client.store_for(2, 4096, SLOW).await, Ok(()));
        assert!(
            node.targets().iter().all(|target| target.healthy) && node.offline_disks().is_empty()
        );
        drop(client);
        node.shutdown().await;
    });
}

#[test]
fn only_the_hung_disk_is_marked_lost() {
    const HUNG: TargetId = TargetId(20);
    run(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, provider);
        config.targets.push(TargetConfig {
            id: HUNG,
            ..config.targets[0].clone()
        });
        config.hung_after = Duration::from_millis(100);
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let release_rx = Mutex::new(release_rx);
        let disk = move |target: &TargetConfig| {
            if target.id == HUNG {
                let _ = release_rx.lock().unwrap().recv();
                return Err(std::io::ErrorKind::TimedOut.into());
            }
            RealDisk::open(&target.dir)
        };
        let node = Node::start_on(config, disk).await.unwrap();
        node.poisoned()
            .wait_for(|lost| lost.contains(&HUNG))
            .await
            .unwrap();
        assert!(
            node.targets()
                .iter()
                .any(|target| target.target == TARGET && target.healthy)
        );
        let offline = node.offline_disks();
        assert!(
            matches!(&offline[..], [disk] if disk.target == HUNG && !disk.is_late),
            "the disk must be reported for alerting: {offline:?}"
        );
        drop(release_tx);
        node.shutdown().await;
    });
}

#[test]
fn late_mounted_disk_is_not_lost() {
    run(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, provider);
        let [mounted, elsewhere] = ["late", "elsewhere"].map(|name| dir.path().join(name));
        std::fs::create_dir(&mounted).unwrap();
        config.targets.push(TargetConfig {
            id: TargetId(20),
            dir: mounted.clone(),
            ..config.targets[0].clone()
        });
        Node::start(config.clone()).await.unwrap().shutdown().await;
        config
            .targets
            .iter_mut()
            .for_each(|target| target.create = false);
        std::fs::rename(&mounted, &elsewhere).unwrap();
        std::fs::create_dir(&mounted).unwrap();
        let node = Node::start(config.clone()).await.unwrap();
        assert_eq!(node.unopened_targets().len(), 1);
        // A mount hides the existing directory.
        std::fs::remove_dir_all(&mounted).unwrap();
        std::fs::rename(&elsewhere, &mounted).unwrap();
        node.open_targets()
            .wait_for(|targets| targets.contains_key(&TargetId(20)))
            .await
            .unwrap();
        assert_eq!(*node.poisoned().borrow(), []);
        assert!(
            node.unopened_targets().is_empty()
                && node.targets().iter().all(|target| target.healthy)
        );
        node.shutdown().await;
    });
}

#[test]
fn locked_disk_is_served_once_released() {
    const LOCKED: TargetId = TargetId(20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, Provider::Shm);
        let locked_dir = dir.path().join("held");
        std::fs::create_dir(&locked_dir).unwrap();
        config.targets.push(TargetConfig {
            id: LOCKED,
            dir: locked_dir.clone(),
            ..config.targets[0].clone()
        });
        Node::start(config.clone()).await.unwrap().shutdown().await;
        // Hold the lock, like a killed process that is stuck on another disk.
        let superblock = std::fs::File::open(locked_dir.join(SUPERBLOCK)).unwrap();
        superblock.lock().unwrap();
        let node = Node::start(config).await.unwrap();
        let reason = loop {
            match node.unopened_targets().pop() {
                Some((_, reason)) => break reason,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        assert!(reason.contains("another process"), "{reason}");
        // Long enough for the node to retry.
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert_eq!(
            node.unopened_targets().len(),
            1,
            "the disk must be reported for alerting"
        );
        drop(superblock);
        node.open_targets()
            .wait_for(|targets| targets.contains_key(&LOCKED))
            .await
            .unwrap();
        assert!(
            node.unopened_targets().is_empty()
                && node.targets().iter().all(|target| target.healthy)
        );
        node.shutdown().await;
    });
}

#[test]
fn read_only_disk_is_lost_unless_fixed_in_time() {
    const READ_ONLY: TargetId = TargetId(20);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&dir, Provider::Shm);
        let read_only_dir = dir.path().join("barred");
        std::fs::create_dir(&read_only_dir).unwrap();
        config.targets.push(TargetConfig {
            id: READ_ONLY,
            dir: read_only_dir,
            ..config.targets[0].clone()
        });
        Node::start(config.clone()).await.unwrap().shutdown().await;
        config
            .targets
            .iter_mut()
            .for_each(|target| target.create = false);
        let is_read_only = Arc::new(AtomicBool::new(true));
        let start = |config: NodeConfig| {
            let is_read_only = Arc::clone(&is_read_only);
            Node::start_on(config, move |target| {
                match target.id == READ_ONLY && is_read_only.load(Ordering::Relaxed) {
                    true => Err(std::io::ErrorKind::ReadOnlyFilesystem.into()),
                    false => RealDisk::open(&target.dir),
                }
            })
        };
        let node = start(config.clone()).await.unwrap();
        assert_eq!(
            (
                node.unopened_targets().len(),
                node.poisoned().borrow().len()
            ),
            (1, 0)
        );
        is_read_only.store(false, Ordering::Relaxed);
        node.open_targets()
            .wait_for(|targets| targets.contains_key(&READ_ONLY))
            .await
            .unwrap();
        assert_eq!(*node.poisoned().borrow(), []);
        node.shutdown().await;

        is_read_only.store(true, Ordering::Relaxed);
        config.missing_disk_timeout = Duration::ZERO;
        let node = start(config).await.unwrap();
        let mut poisoned = node.poisoned();
        let lost = poisoned.wait_for(|lost| *lost == [READ_ONLY]);
        assert!(
            tokio::time::timeout(Duration::from_secs(30), lost)
                .await
                .is_ok(),
            "the disk was not marked lost, so its shards would never be rebuilt"
        );
        node.shutdown().await;
    });
}
