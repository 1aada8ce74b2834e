//! Tests of backing up the metadata while it changes, and of restoring a cluster from a backup or
//! from a surviving replica.
//!
//! The metadata is divided into Raft groups. Group 0 holds the cluster configuration, and the other
//! groups hold objects. A backup has one snapshot per group, and a catalogue that lists those
//! snapshots.

use crate::harness::{
    CLUSTER_ID, Cluster, ObjectWriter, ROOT_ACCESS_KEY, TIMEOUT, fetch_status, read_from_bucket,
};
use crate::members::{wait_for_voters, wait_until_caught_up};
use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::time::Instant;
use tenfour_metadata::restore::{
    ReplicaLocation, RestoreError, RestoreInput, RestoreSource, SurvivingReplica,
    find_interrupted_restore, stage_restore,
};
use tenfour_metadata_client::api::cluster::{BucketChange, ClusterSuccess, ObjectLock};
use tenfour_metadata_client::api::index::{
    DeleteConditions, IndexResponse, IndexSuccess, NewVersion,
};
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterQuery, ClusterResponse, IndexCommand, IndexQuery, IndexRejection,
    Precondition,
};
use tenfour_metadata_client::backup::{
    Backup, BackupChain, Catalogue, GroupSnapshot, SmallestChains, UsedIds,
};
use tenfour_metadata_client::{GroupExport, GroupLogIndexes, Metadata};
use tenfour_types::{
    Attributes, BucketName, HostPort, LeaseId, ObjectKey, Retention, RetentionMode, VersionId,
    VersionRef, Versioning,
};

/// Takes a full backup, and returns its catalogue and the snapshot bytes of each metadata group.
async fn take_full_backup(metadata: &Metadata) -> (Catalogue, Vec<Vec<u8>>) {
    read_exports_into_backup(metadata.export_all().await.unwrap(), 4).await
}

async fn read_exports_into_backup(
    exports: Vec<GroupExport>,
    backup_number: u64,
) -> (Catalogue, Vec<Vec<u8>>) {
    let mut catalogue_entries = Vec::new();
    let mut snapshots = Vec::new();
    for mut export in exports {
        let mut snapshot = Vec::new();
        while let Some(chunk) = export.next_chunk().await.unwrap() {
            snapshot.extend(chunk);
        }
        let snapshot_len = snapshot.len() as u64;
        catalogue_entries.push(GroupSnapshot {
            group: export.group,
            applied_index: export.applied_index,
            first_chunk_number: 1,
            chunk_count: 1,
            bytes: snapshot_len,
        });
        snapshots.push(snapshot);
    }
    (
        Catalogue {
            cluster: CLUSTER_ID,
            number: backup_number,
            created_ms: 1,
            snapshots: catalogue_entries,
        },
        snapshots,
    )
}

/// Returns each group's applied Raft log index at the time of the backup. Omits group 0.
fn backup_log_indexes(catalogue: &Catalogue) -> GroupLogIndexes {
    catalogue
        .snapshots
        .iter()
        .skip(1)
        .map(|snapshot| (snapshot.group, snapshot.applied_index))
        .collect()
}

const PERMANENT_RETENTION: Retention = Retention {
    mode: RetentionMode::Compliance,
    until_ms: u64::MAX,
};

/// Writes an object version with permanent Object Lock retention.
async fn put_retained_version(writer: &ObjectWriter, key: &str, etag_byte: u8) -> VersionId {
    let command_ticket = writer.lease.allocate_command();
    let mut envelope = writer.put_command(command_ticket.id(), key, etag_byte, Precondition::None);
    let attributes = Attributes {
        retention: Some(PERMANENT_RETENTION),
        ..Attributes::default()
    };
    let new_version = NewVersion {
        versioning: Versioning::Enabled,
        nonce: 7,
        attributes,
        ..NewVersion::default()
    };
    if let IndexCommand::PutObject {
        bucket,
        key,
        precondition,
        manifest,
        stripes,
    } = envelope.command
    {
        envelope.command = IndexCommand::PutVersion {
            bucket,
            key,
            precondition,
            manifest,
            stripes,
            new_version,
        };
    }
    let commit_reply = writer
        .metadata
        .commit(writer.group_of(key), envelope)
        .await
        .unwrap()
        .unwrap();
    command_ticket.mark_decided();
    let IndexSuccess::Version(version_id) = commit_reply else {
        panic!("{commit_reply:?}")
    };
    version_id
}

/// Returns the first byte of a version's ETag, and the version's attributes.
async fn read_version(writer: &ObjectWriter, key: &str, version_id: VersionId) -> (u8, Attributes) {
    let bucket = writer.bucket.id;
    let object_key = ObjectKey::new(key).unwrap();
    let version_ref = VersionRef::Id(version_id);
    let query = IndexQuery::Version {
        bucket,
        key: object_key,
        version: Some(version_ref),
        range: None,
        part_position: None,
    };
    match writer
        .metadata
        .query(writer.group_of(key), query)
        .await
        .unwrap()
        .response
    {
        IndexResponse::Object(Some(object)) => (object.manifest.etag.md5[0], object.attributes),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_is_restored_from_backup_after_losing_all_replicas() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let object_lock_writer = ObjectWriter::new(writer.metadata.clone()).await;
    for change in [
        BucketChange::Versioning(Versioning::Enabled),
        BucketChange::ObjectLock(ObjectLock::default()),
    ] {
        let command = ClusterCommand::ChangeBucket {
            bucket: object_lock_writer.bucket.id,
            change,
        };
        object_lock_writer
            .metadata
            .cluster_command(command)
            .await
            .unwrap()
            .unwrap();
    }
    object_lock_writer.metadata.refresh_config().await.unwrap();
    let retained_version_ids = [
        put_retained_version(&object_lock_writer, "kept", 1).await,
        put_retained_version(&object_lock_writer, "kept", 2).await,
    ];
    for key_number in 0..40u8 {
        writer
            .put_object(&format!("key-{key_number}"), key_number)
            .await;
    }
    // Keep creating buckets while the backup runs. The backup must then cope with configuration
    // changes that group 0 has committed, but not yet forwarded to the other groups.
    let (stop_tx, stop_rx) = tokio::sync::watch::channel(false);
    let create_buckets_task = tokio::spawn({
        let metadata = writer.metadata.clone();
        async move {
            for number in 0.. {
                let name = BucketName::new(&format!("busy-{number}")).unwrap();
                let command = ClusterCommand::CreateBucket {
                    name,
                    owner_access_key: ROOT_ACCESS_KEY.to_owned(),
                    created_ms: 1,
                };
                metadata.cluster_command(command).await.unwrap().unwrap();
                if *stop_rx.borrow() {
                    return;
                }
                // A snapshot needs a moment without changes, which is longer on a loaded machine.
                tokio::time::sleep(std::time::Duration::from_millis(30 + 2 * number)).await;
            }
        }
    });
    let (catalogue, snapshots) = take_full_backup(&writer.metadata).await;
    stop_tx.send_replace(true);
    create_buckets_task.await.unwrap();
    writer.metadata.refresh_config().await.unwrap();
    writer.put_object("key-1", 99).await;
    writer.put_object("late", 1).await;
    let post_backup_lease_id = writer.metadata.acquire_lease("late").await.unwrap().id();
    cluster.stop_all().await;

    let replica_locations: BTreeMap<u64, ReplicaLocation> = (1..=3)
        .map(|id| {
            (
                id,
                ReplicaLocation {
                    address: cluster.addresses[&id].into(),
                    dir: cluster.replica_dir(id),
                },
            )
        })
        .collect();
    let original_locations = replica_locations.clone();
    let used_ids = UsedIds {
        highest_lease_id: post_backup_lease_id,
        highest_backup_number: 6,
        disks: Vec::new(),
    };
    let spawn_restore = move |should_truncate_snapshot: bool| {
        let replica_locations = replica_locations.clone();
        let catalogue = catalogue.clone();
        let snapshots = snapshots.clone();
        let used_ids = used_ids.clone();
        tokio::task::spawn_blocking(move || {
            assert!(
                should_truncate_snapshot
                    || find_interrupted_restore(&replica_locations)
                        .unwrap()
                        .is_none()
            );
            let mut open_snapshot = |_: u64, group_snapshot: &GroupSnapshot| {
                let mut snapshot = snapshots[usize::from(group_snapshot.group.0)].clone();
                if should_truncate_snapshot && group_snapshot.group.0 == 2 {
                    snapshot.truncate(snapshot.len() / 2);
                }
                Ok(Box::new(Cursor::new(snapshot)) as Box<dyn Read + Send>)
            };
            let restore_input = RestoreInput {
                source: RestoreSource::Backup {
                    chain: &BackupChain::from(Backup::from(catalogue)),
                    open_snapshot: &mut open_snapshot,
                    later_backups: None,
                },
                other_replica_addresses: &BTreeMap::new(),
                used_ids: &used_ids,
                shards_on_disks: Some(&|| Box::new(std::iter::empty())),
                on_mismatch: &mut |_| panic!("unexpected stripe mismatch: the test has no stripes"),
            };
            let (staged_restore, shard_comparison) =
                stage_restore(&replica_locations, restore_input)?;
            staged_restore.install().map(|()| shard_comparison)
        })
    };
    assert!(
        matches!(
            spawn_restore(false).await.unwrap(),
            Err(RestoreError::DestinationOccupied(_))
        ),
        "the restore should fail while the directories hold data"
    );
    let staged_restore = find_interrupted_restore(&original_locations)
        .unwrap()
        .expect("the restored replicas should be staged next to the occupied directories");
    assert_eq!(staged_restore.occupied_dirs().unwrap().len(), 3);
    drop(staged_restore);
    for id in 1..=3 {
        std::fs::remove_dir_all(cluster.replica_dir(id)).unwrap();
    }
    assert!(matches!(
        spawn_restore(true).await.unwrap(),
        Err(RestoreError::Backup { group: 2, .. })
    ));
    assert!(
        !cluster.replica_dir(1).exists(),
        "a failed restore should not create the replica's directory"
    );
    spawn_restore(false).await.unwrap().unwrap();

    cluster.start_all(true).await;
    let metadata = cluster.connect().await;
    for key_number in 0..40u8 {
        let object = read_from_bucket(&metadata, &writer.bucket, &format!("key-{key_number}"))
            .await
            .unwrap();
        assert_eq!(object.manifest.etag.md5[0], key_number);
    }
    assert!(
        read_from_bucket(&metadata, &writer.bucket, "late")
            .await
            .is_none()
    );
    // Check that object versions, bucket settings and Object Lock retention were restored.
    let object_lock_writer = ObjectWriter {
        metadata: metadata.clone(),
        lease: metadata.acquire_lease("vault").await.unwrap(),
        ..object_lock_writer
    };
    let settings = metadata
        .refresh_config()
        .await
        .unwrap()
        .bucket_settings(object_lock_writer.bucket.id);
    assert_eq!(
        (settings.versioning, settings.object_lock.is_some()),
        (Versioning::Enabled, true)
    );
    for (version_id, etag_byte) in retained_version_ids.into_iter().zip(1..) {
        let (actual_etag_byte, attributes) =
            read_version(&object_lock_writer, "kept", version_id).await;
        assert_eq!(
            (actual_etag_byte, attributes.id, attributes.retention),
            (etag_byte, version_id, Some(PERMANENT_RETENTION))
        );
        let command_ticket = object_lock_writer.lease.allocate_command();
        let mut delete_envelope =
            object_lock_writer.put_command(command_ticket.id(), "kept", 9, Precondition::None);
        delete_envelope.command = IndexCommand::DeleteVersion {
            bucket: object_lock_writer.bucket.id,
            key: ObjectKey::new("kept").unwrap(),
            version: Some(VersionRef::Id(version_id)),
            conditions: DeleteConditions::default(),
            marker_params: NewVersion {
                versioning: Versioning::Enabled,
                ..NewVersion::default()
            },
            deleted_ms: 1,
            bypass_governance: true,
        };
        let reply = metadata
            .commit(object_lock_writer.group_of("kept"), delete_envelope)
            .await
            .unwrap();
        assert_eq!(reply, Err(IndexRejection::Locked));
        command_ticket.mark_decided();
    }
    // The restore ends all earlier gateway leases. Once group 0 has forwarded that change, the
    // other groups reject commands sent under those leases. New leases must get ids that were never
    // used before.
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let old_lease_put = writer.put_command(
            writer.lease.allocate_command().id(),
            "key-1",
            7,
            Precondition::None,
        );
        match metadata
            .commit(writer.group_of("key-1"), old_lease_put)
            .await
            .unwrap()
        {
            Err(error) => break assert_eq!(error, IndexRejection::LeaseEnded),
            Ok(_) => assert!(Instant::now() < deadline, "an old lease is still accepted"),
        }
    }
    let writer = ObjectWriter::new(metadata.clone()).await;
    assert!(writer.lease.id() > post_backup_lease_id && post_backup_lease_id > LeaseId(0));
    writer.put_object("after", 3).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(3));
    assert_eq!(
        metadata
            .cluster_command(ClusterCommand::StartBackup {
                last_known_number: 6
            })
            .await
            .unwrap(),
        Ok(ClusterSuccess::BackupNumber(7)),
        "a backup number from before the restore must not be reused"
    );
    // The restored replicas form a working Raft cluster, which tolerates the loss of one of them.
    cluster.stop_replica(2).await;
    writer.put_object("after", 4).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(4));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_incremental_backup_is_restorable_despite_replica_restarts() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for key_number in 0..40u8 {
        writer
            .put_object(&format!("key-{key_number}"), key_number)
            .await;
    }
    let (full_catalogue, snapshots) =
        read_exports_into_backup(writer.metadata.export_all().await.unwrap(), 1).await;
    let mut snapshots_by_backup = BTreeMap::from([(1, snapshots)]);
    let mut backups = vec![Backup {
        series_id: 7,
        ..Backup::from(full_catalogue)
    }];
    for backup_number in 2..=4u64 {
        for key_number in 0..10u8 {
            writer
                .put_object(
                    &format!("key-{key_number}"),
                    backup_number as u8 * 50 + key_number,
                )
                .await;
        }
        writer
            .put_object(&format!("new-{backup_number}"), backup_number as u8)
            .await;
        // Restart a different replica before each backup, so that at least one of the restarted
        // replicas is a leader.
        let restarted_replica_id = backup_number - 1;
        cluster.stop_replica(restarted_replica_id).await;
        writer.put_object("meanwhile", backup_number as u8).await;
        cluster.start_replica(restarted_replica_id).await.unwrap();
        wait_until_caught_up(&writer.metadata, 3).await;
        let previous_backup = backups.last().unwrap();
        let previous_log_indexes = backup_log_indexes(&previous_backup.catalogue);
        let exports = writer
            .metadata
            .export_since(&previous_log_indexes)
            .await
            .unwrap()
            .expect("some replica should have a complete change log");
        let (catalogue, incremental_snapshots) =
            read_exports_into_backup(exports, backup_number).await;
        let object_group_bytes =
            |snapshots: &[Vec<u8>]| snapshots.iter().skip(1).map(Vec::len).sum::<usize>();
        assert!(
            object_group_bytes(&incremental_snapshots)
                < object_group_bytes(&snapshots_by_backup[&1]),
            "an incremental backup should be smaller than the full one"
        );
        snapshots_by_backup.insert(backup_number, incremental_snapshots);
        let parent_backup_number = previous_backup.catalogue.number;
        backups.push(Backup {
            catalogue,
            series_id: 7,
            parent_number: parent_backup_number,
            base_log_indexes: previous_log_indexes.into_iter().collect(),
        });
    }
    writer
        .metadata
        .trim_change_logs(&backup_log_indexes(&backups[3].catalogue))
        .await;
    assert!(
        writer
            .metadata
            .export_since(&GroupLogIndexes::new())
            .await
            .unwrap()
            .is_none(),
        "an incremental export should need a base log index for every group"
    );
    cluster.stop_all().await;

    for restored_backup_number in [4, 3] {
        let mut replica_locations = BTreeMap::new();
        for id in 1..=3 {
            let dir = cluster.replica_dir(id);
            std::fs::remove_dir_all(&dir).unwrap();
            replica_locations.insert(
                id,
                ReplicaLocation {
                    address: cluster.addresses[&id].into(),
                    dir,
                },
            );
        }
        let chain = SmallestChains::new(&backups)
            .chain_to(restored_backup_number)
            .unwrap();
        let snapshots_by_backup = snapshots_by_backup.clone();
        let restore_task = tokio::task::spawn_blocking(move || {
            let mut open_snapshot = |backup_number: u64, group_snapshot: &GroupSnapshot| {
                let snapshot = snapshots_by_backup[&backup_number]
                    [usize::from(group_snapshot.group.0)]
                .clone();
                Ok(Box::new(Cursor::new(snapshot)) as Box<dyn Read + Send>)
            };
            let restore_input = RestoreInput {
                source: RestoreSource::Backup {
                    chain: &chain,
                    open_snapshot: &mut open_snapshot,
                    later_backups: None,
                },
                other_replica_addresses: &BTreeMap::new(),
                used_ids: &UsedIds::default(),
                shards_on_disks: None,
                on_mismatch: &mut |_| {
                    panic!("unexpected stripe mismatch: the restore was given no shards to compare")
                },
            };
            stage_restore(&replica_locations, restore_input)
                .and_then(|(staged_restore, _)| staged_restore.install())
        });
        restore_task.await.unwrap().unwrap();
        cluster.start_all(true).await;
        let metadata = cluster.connect().await;
        let read_etag_byte = async |key: String| {
            let object = read_from_bucket(&metadata, &writer.bucket, &key).await;
            object.map(|object| object.manifest.etag.md5[0])
        };
        for key_number in 0..40u8 {
            let expected_etag_byte = if key_number < 10 {
                restored_backup_number as u8 * 50 + key_number
            } else {
                key_number
            };
            assert_eq!(
                read_etag_byte(format!("key-{key_number}")).await,
                Some(expected_etag_byte),
                "key {key_number} after restoring backup {restored_backup_number}"
            );
        }
        assert_eq!(
            read_etag_byte("meanwhile".to_owned()).await,
            Some(restored_backup_number as u8)
        );
        assert_eq!(
            read_etag_byte("new-4".to_owned()).await.is_some(),
            restored_backup_number == 4
        );
        // A restore ends the current backup series (a full backup and its incremental backups). The
        // next backup must be a full one, because the state that an incremental backup would build
        // on is lost.
        let series = match metadata
            .cluster_query(ClusterQuery::BackupSeries)
            .await
            .unwrap()
        {
            ClusterResponse::BackupSeries(series) => series,
            other => panic!("{other:?}"),
        };
        assert_eq!(
            (
                series.full_backups.series_id,
                series.backups.newest().unwrap().number
            ),
            (0, restored_backup_number)
        );
        assert!(
            (1..=restored_backup_number).all(|backup_number| !series.is_obsolete(backup_number)),
            "{series:?}"
        );
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_is_restored_from_sole_surviving_replica_and_others_rejoin() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for key_number in 0..40u8 {
        writer
            .put_object(&format!("key-{key_number}"), key_number)
            .await;
    }
    wait_until_caught_up(&writer.metadata, 3).await;
    let status = fetch_status(&writer.metadata).await;
    cluster.stop_all().await;
    for id in [1, 2] {
        std::fs::remove_dir_all(cluster.replica_dir(id)).unwrap();
    }
    let address_of = |id: u64| -> HostPort { cluster.addresses[&id].into() };
    let replica_locations = BTreeMap::from([(
        3,
        ReplicaLocation {
            address: address_of(3),
            dir: cluster.replica_dir(3),
        },
    )]);
    let lost_replica_addresses = BTreeMap::from([1, 2].map(|id| (id, address_of(id))));
    let survivor_dir = cluster.replica_dir(3);
    let lost_replica_dir = cluster.replica_dir(1);
    let restore_task = tokio::task::spawn_blocking(move || {
        assert!(matches!(
            SurvivingReplica::open(&lost_replica_dir, CLUSTER_ID),
            Err(RestoreError::NoReplica(_))
        ));
        let survivor = SurvivingReplica::open(&survivor_dir, CLUSTER_ID)?;
        let (_, survivor_status) = status
            .replicas
            .iter()
            .find(|(_, replica)| replica.replica_id == 3)
            .unwrap();
        for ((group, last_log_index), group_status) in
            survivor.last_log_indexes().zip(&survivor_status.groups)
        {
            assert!(
                group == group_status.group && last_log_index >= group_status.applied_index,
                "{group_status:?}"
            );
        }
        assert!(survivor.other_member_addresses()?.keys().eq(&[1, 2]));
        let restore_input = RestoreInput {
            source: RestoreSource::Replica(&survivor),
            other_replica_addresses: &lost_replica_addresses,
            used_ids: &UsedIds::default(),
            shards_on_disks: None,
            on_mismatch: &mut |_| {
                panic!("unexpected stripe mismatch: the restore was given no shards to compare")
            },
        };
        let (staged_restore, _) = stage_restore(&replica_locations, restore_input)?;
        drop(survivor);
        assert!(staged_restore.is_from_replica());
        assert_eq!(staged_restore.occupied_dirs()?, [&survivor_dir]);
        let moved_dir = staged_restore.move_aside(&survivor_dir, 7)?;
        staged_restore.install()?;
        assert!(moved_dir.join("log/db").exists() && survivor_dir.join("log/db").exists());
        Ok::<_, RestoreError>(())
    });
    restore_task.await.unwrap().unwrap();

    cluster.start_replica(3).await.unwrap();
    let metadata = cluster.connect().await;
    for key_number in 0..40u8 {
        let object = read_from_bucket(&metadata, &writer.bucket, &format!("key-{key_number}"))
            .await
            .unwrap();
        assert_eq!(object.manifest.etag.md5[0], key_number);
    }
    let writer = ObjectWriter::new(metadata.clone()).await;
    writer.put_object("after", 1).await;
    // Replace the two lost replicas.
    cluster.replace_lost = true;
    cluster.start_replicas_concurrently(&[1, 2], false).await;
    wait_for_voters(&mut cluster, &metadata, &[3, 4, 5]).await;
    cluster.stop_replica(3).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(1));
    cluster.stop_all().await;
}
