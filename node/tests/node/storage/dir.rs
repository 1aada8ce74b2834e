//! Tests that the disk store rejects a directory that belongs to another disk, and detects when its
//! own directory is removed or replaced.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES};
use crate::support::{
    CLUSTER, DISK_ID, DiskFixture, NODE, create_disk_store, open_disk_store,
    remove_dir_with_retries, store, test_disk_settings,
};
use tenfour_node::disk::{Faults, RealDisk};
use tenfour_node::store::{DiskSettings, OpenError, SUPERBLOCK_FILE_NAME};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{ClusterId, DiskId, NodeId};

#[test]
fn removed_directory_is_detected_before_write_is_acknowledged() {
    let fixture = DiskFixture::new();
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
    fixture.disk.remove_dir();
    assert_eq!(
        store(&disk_store, 2, SMALL_SHARD_BYTES),
        Err(ShardError::DiskOutOfService)
    );
    assert!(disk_store.is_poisoned());
}

#[test]
fn removed_moved_or_replaced_real_directory_is_detected() {
    for directory_change in ["removed", "moved", "replaced", "linked"] {
        let dir = tempfile::tempdir().unwrap();
        let disk_dir = dir.path().join("target");
        std::fs::create_dir(&disk_dir).unwrap();
        let disk_store = create_disk_store(
            RealDisk::open(&disk_dir).unwrap(),
            test_disk_settings(8 << 20, 4),
        )
        .unwrap();
        assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
        match directory_change {
            "removed" => remove_dir_with_retries(&disk_dir),
            "moved" => std::fs::rename(&disk_dir, dir.path().join("elsewhere")).unwrap(),
            "linked" => {
                std::fs::hard_link(
                    disk_dir.join(SUPERBLOCK_FILE_NAME),
                    dir.path().join("second name"),
                )
                .unwrap();
            }
            _ => {
                let replacement_dir = dir.path().join("copy");
                std::fs::create_dir(&replacement_dir).unwrap();
                std::fs::copy(
                    disk_dir.join(SUPERBLOCK_FILE_NAME),
                    replacement_dir.join(SUPERBLOCK_FILE_NAME),
                )
                .unwrap();
                remove_dir_with_retries(&disk_dir);
                std::fs::rename(replacement_dir, &disk_dir).unwrap();
            }
        }
        assert_eq!(
            store(&disk_store, 2, SMALL_SHARD_BYTES),
            Err(ShardError::DiskOutOfService),
            "{directory_change}"
        );
        assert!(disk_store.poison_reason().is_some(), "{directory_change}");
    }
}

#[test]
fn directory_without_matching_superblock_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let open_disk = || RealDisk::open(dir.path()).unwrap();
    let disk_settings = test_disk_settings(8 << 20, 4);
    assert!(matches!(
        open_disk_store(open_disk(), disk_settings),
        Err(OpenError::Missing)
    ));
    let disk_store = create_disk_store(open_disk(), disk_settings).unwrap();
    assert!(matches!(
        open_disk_store(open_disk(), disk_settings),
        Err(OpenError::InUse)
    ));
    drop(disk_store);
    assert!(matches!(
        create_disk_store(open_disk(), disk_settings),
        Err(OpenError::Exists { disk: DISK_ID })
    ));
    let mismatched_settings = DiskSettings {
        cluster: ClusterId([1; 16]),
        ..disk_settings
    };
    assert!(matches!(
        open_disk_store(open_disk(), mismatched_settings),
        Err(OpenError::WrongCluster { found: CLUSTER, .. })
    ));
    for mismatched_settings in [
        DiskSettings {
            disk_id: DiskId(1),
            ..disk_settings
        },
        DiskSettings {
            node: NodeId(1),
            ..disk_settings
        },
    ] {
        assert!(matches!(
            open_disk_store(open_disk(), mismatched_settings),
            Err(OpenError::WrongDisk {
                found: (NODE, DISK_ID),
                ..
            })
        ));
    }
    let superblock_path = dir.path().join(SUPERBLOCK_FILE_NAME);
    let intact_superblock = std::fs::read(&superblock_path).unwrap();
    let mut half_damaged_superblock = intact_superblock.clone();
    half_damaged_superblock[..4096].fill(0xff);
    std::fs::write(&superblock_path, &half_damaged_superblock).unwrap();
    drop(open_disk_store(open_disk(), disk_settings).unwrap());
    std::fs::write(&superblock_path, vec![0; intact_superblock.len()]).unwrap();
    assert!(matches!(
        open_disk_store(open_disk(), disk_settings),
        Err(OpenError::SuperblockDamaged)
    ));
    std::fs::remove_file(&superblock_path).unwrap();
    assert!(matches!(
        open_disk_store(open_disk(), disk_settings),
        Err(OpenError::Missing)
    ));
    assert!(matches!(
        create_disk_store(open_disk(), disk_settings),
        Err(OpenError::NotEmpty)
    ));
}

#[test]
fn unreadable_superblock_is_not_treated_as_damaged_or_replaced() {
    let fixture = DiskFixture::new();
    drop(create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap());
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    for result in [
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)),
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)),
    ] {
        assert!(
            matches!(result, Err(OpenError::Io(_))),
            "{:?}",
            result.err()
        );
    }
    fixture.disk.set_faults(Faults::default());
    drop(open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap());
}

#[test]
fn interrupted_creation_can_be_retried() {
    let mut fixture = DiskFixture::new();
    fixture.disk.set_faults(Faults {
        flushes_before_failure: Some(0),
        ..Faults::default()
    });
    assert!(create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).is_err());
    fixture.cut_power(3, None);
    assert!(matches!(
        open_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)),
        Err(OpenError::Missing | OpenError::SuperblockDamaged)
    ));
    let disk_store =
        create_disk_store(fixture.disk.clone(), test_disk_settings(SEGMENT_BYTES, 4)).unwrap();
    assert_eq!(store(&disk_store, 1, SMALL_SHARD_BYTES), Ok(()));
}
