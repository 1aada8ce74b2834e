//! Tests that a disk checks its directory's identity, and detects when the directory is removed or
//! replaced.

use super::{SEGMENT, SMALL};
use crate::support::{CLUSTER, Fixture, NODE, TARGET, create, open, remove_dir, settings, store};
use tenfour_node::disk::{Faults, RealDisk};
use tenfour_node::store::{OpenError, SUPERBLOCK, TargetSettings};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{ClusterId, NodeId, TargetId};

#[test]
fn removed_directory_is_detected_before_acknowledgement() {
    let fixture = Fixture::new();
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    fixture.disk.remove_dir();
    assert_eq!(store(&target, 2, SMALL), Err(ShardError::TargetOut));
    assert!(target.is_poisoned());
}

#[test]
fn removed_moved_or_replaced_real_directory_is_detected() {
    for case in ["removed", "moved", "replaced", "linked"] {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("target");
        std::fs::create_dir(&home).unwrap();
        let target = create(RealDisk::open(&home).unwrap(), settings(8 << 20, 4)).unwrap();
        assert_eq!(store(&target, 1, SMALL), Ok(()));
        match case {
            "removed" => remove_dir(&home),
            "moved" => std::fs::rename(&home, dir.path().join("elsewhere")).unwrap(),
            "linked" => {
                std::fs::hard_link(home.join(SUPERBLOCK), dir.path().join("second name")).unwrap();
            }
            _ => {
                let copy = dir.path().join("copy");
                std::fs::create_dir(&copy).unwrap();
                std::fs::copy(home.join(SUPERBLOCK), copy.join(SUPERBLOCK)).unwrap();
                remove_dir(&home);
                std::fs::rename(copy, &home).unwrap();
            }
        }
        assert_eq!(
            store(&target, 2, SMALL),
            Err(ShardError::TargetOut),
            "{case}"
        );
        assert!(target.poison_reason().is_some(), "{case}");
    }
}

#[test]
fn foreign_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let disk = || RealDisk::open(dir.path()).unwrap();
    let config = settings(8 << 20, 4);
    assert!(matches!(open(disk(), config), Err(OpenError::Missing)));
    let target = create(disk(), config).unwrap();
    assert!(matches!(open(disk(), config), Err(OpenError::InUse)));
    drop(target);
    assert!(matches!(
        create(disk(), config),
        Err(OpenError::Exists { target: TARGET })
    ));
    let other = TargetSettings {
        cluster: ClusterId([1; 16]),
        ..config
    };
    assert!(matches!(
        open(disk(), other),
        Err(OpenError::WrongCluster { found: CLUSTER, .. })
    ));
    for other in [
        TargetSettings {
            target: TargetId(1),
            ..config
        },
        TargetSettings {
            node: NodeId(1),
            ..config
        },
    ] {
        assert!(matches!(
            open(disk(), other),
            Err(OpenError::WrongTarget {
                found: (NODE, TARGET),
                ..
            })
        ));
    }
    let superblock = dir.path().join(SUPERBLOCK);
    let good = std::fs::read(&superblock).unwrap();
    let mut one_copy = good.clone();
    one_copy[..4096].fill(0xff);
    std::fs::write(&superblock, &one_copy).unwrap();
    drop(open(disk(), config).unwrap());
    std::fs::write(&superblock, vec![0; good.len()]).unwrap();
    assert!(matches!(
        open(disk(), config),
        Err(OpenError::SuperblockDamaged)
    ));
    std::fs::remove_file(&superblock).unwrap();
    assert!(matches!(open(disk(), config), Err(OpenError::Missing)));
    assert!(matches!(create(disk(), config), Err(OpenError::NotEmpty)));
}

#[test]
fn unreadable_superblock_is_not_treated_as_damaged_or_replaced() {
    let fixture = Fixture::new();
    drop(create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap());
    fixture.disk.set_faults(Faults {
        fail_reads: true,
        ..Faults::default()
    });
    for result in [
        open(fixture.disk.clone(), settings(SEGMENT, 4)),
        create(fixture.disk.clone(), settings(SEGMENT, 4)),
    ] {
        assert!(
            matches!(result, Err(OpenError::Disk(_))),
            "{:?}",
            result.err()
        );
    }
    fixture.disk.set_faults(Faults::default());
    drop(open(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap());
}

#[test]
fn interrupted_creation_can_be_retried() {
    let mut fixture = Fixture::new();
    fixture.disk.set_faults(Faults {
        fail_flush_after: Some(0),
        ..Faults::default()
    });
    assert!(create(fixture.disk.clone(), settings(SEGMENT, 4)).is_err());
    fixture.cut_power(3, None);
    assert!(matches!(
        open(fixture.disk.clone(), settings(SEGMENT, 4)),
        Err(OpenError::Missing | OpenError::SuperblockDamaged)
    ));
    let target = create(fixture.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
}
