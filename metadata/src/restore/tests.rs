//! Tests of restoring the metadata service from its only surviving replica (the survivor). In these
//! tests the survivor stopped with unfinished work. Either its Raft log holds unapplied
//! `StartBackup` commands, or a group split has created a child group that has not started.

use super::*;
use crate::raft::{GroupTables, tables_dir};
use crate::raft_types::{BatchBuilder, Entry, LogId};
use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
use crate::state::pending_fences;
use openraft::EntryPayload;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use survivor::copy_tables;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, SplitPhase};
use tenfour_metadata_client::api::index::{IndexCommand, IndexResponse};
use tenfour_metadata_client::api::{
    Bucket, ClusterCommand, ClusterEnvelope, ClusterQuery, ClusterResponse, Envelope, IndexQuery,
    Precondition,
};
use tenfour_metadata_client::client::{Metadata, MetadataClientOptions};
use tenfour_rdma::ClusterKey;
use tenfour_types::{Body, BucketName, CommandId, ETag, Headers, LeaseId, Manifest, ObjectKey};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const PARENT_GROUP: MetaGroupId = MetaGroupId(1);
const CHILD_GROUP: MetaGroupId = MetaGroupId(3);
const KEY_COUNT: u8 = 60;

/// How far the parent group on the survivor has got with the split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SplitProgress {
    /// The survivor has not received the split.
    NotReceived,
    /// The split is in the survivor's log, but is not applied to its tables.
    InLog,
    /// The split is applied to the survivor's tables, and a copy of the tables from before the
    /// split exists.
    AppliedWithCopy,
    /// The split is applied to the survivor's tables, and there is no copy from before the split.
    AppliedWithoutCopy,
}

async fn connect(address: SocketAddr) -> Metadata {
    let options =
        MetadataClientOptions::new(CLUSTER, ClusterKey::from_bytes([7; 32]), vec![address]);
    let started_at = Instant::now();
    loop {
        match Metadata::connect(options.clone()).await {
            Ok(metadata) if !metadata.index_groups().is_empty() => return metadata,
            result => assert!(started_at.elapsed() < TIMEOUT, "{:?}", result.err()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn numbered_key(key_number: u8) -> ObjectKey {
    ObjectKey::new(&format!("key-{key_number}")).unwrap()
}

/// Stores an empty object under each key, with the key's number as its ETag.
async fn write_objects(metadata: &Metadata, bucket: &Bucket) {
    let lease = metadata.acquire_lease("test").await.unwrap();
    for key_number in 0..KEY_COUNT {
        let command_ticket = lease.allocate_command();
        let manifest = Manifest {
            version: command_ticket.id(),
            size: 0,
            etag: ETag {
                md5: [key_number; 16],
                parts: None,
            },
            modified_ms: 1,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Extents(Vec::new()),
        };
        let key = numbered_key(key_number);
        let precondition = Precondition::None;
        let group = metadata.group_of(bucket.id, &key);
        let stripes = Vec::new();
        let command = IndexCommand::PutObject {
            bucket: bucket.id,
            key,
            precondition,
            manifest,
            stripes,
        };
        let envelope = Envelope {
            id: command_ticket.id(),
            config_version: metadata.config().version,
            command,
        };
        metadata.commit(group, envelope).await.unwrap().unwrap();
        command_ticket.mark_decided();
    }
}

async fn verify_objects(metadata: &Metadata, bucket: &Bucket) {
    for key_number in 0..KEY_COUNT {
        let key = numbered_key(key_number);
        let group = metadata.group_of(bucket.id, &key);
        let bucket = bucket.id;
        let response = metadata
            .query(
                group,
                IndexQuery::Object {
                    bucket,
                    key,
                    range: None,
                },
            )
            .await
            .unwrap();
        let IndexResponse::Object(Some(object)) = response.response else {
            panic!("key {key_number} is missing from {group}")
        };
        assert_eq!(object.manifest.etag.md5, [key_number; 16]);
    }
}

/// A stopped replica's database, to which tests append log entries directly.
struct StoppedReplica {
    dir: PathBuf,
    database: Arc<LogDatabase>,
}

impl StoppedReplica {
    fn open_tables(&self, group: MetaGroupId) -> GroupTables {
        GroupTables::open(group.0, &self.database, &self.dir).unwrap()
    }

    fn append_to_log<T: serde::Serialize>(
        &self,
        group: MetaGroupId,
        envelopes: &[T],
    ) -> Vec<Entry> {
        let log = self
            .database
            .recover_logs()
            .unwrap()
            .remove(&group.0)
            .unwrap();
        let mut last_log_id = log.last_log_id.max(log.last_purged).unwrap();
        let append_entry = |envelope: &T| {
            last_log_id = LogId::new(last_log_id.leader_id, last_log_id.index + 1);
            let mut batch_builder = BatchBuilder::new();
            assert!(batch_builder.try_push(&postcard::to_stdvec(envelope).unwrap()));
            let entry = Entry {
                log_id: last_log_id,
                payload: EntryPayload::Normal(batch_builder.build()),
            };
            let bytes = postcard::to_stdvec(&entry).unwrap();
            self.database
                .put_entry(group.0, last_log_id.index, &bytes)
                .unwrap();
            entry
        };
        envelopes.iter().map(append_entry).collect()
    }

    /// Simulates a split of `PARENT_GROUP`, up to `progress`.
    fn simulate_split(&self, progress: SplitProgress) {
        let voters = [1].into();
        let commands = [
            ClusterCommand::SplitGroup {
                group: PARENT_GROUP,
            },
            ClusterCommand::ReportSplitCopy {
                child_group: CHILD_GROUP,
                replica_id: 1,
                has_copy: true,
            },
            ClusterCommand::TransferKeysToChild {
                child_group: CHILD_GROUP,
                voters,
            },
        ];
        let envelopes = commands.map(|command| ClusterEnvelope { id: None, command });
        let entries = self.append_to_log(MetaGroupId(0), &envelopes);
        let cluster_tables = self.open_tables(MetaGroupId(0));
        cluster_tables.apply_entries(entries).unwrap();
        let fences = cluster_tables
            .read(|table| pending_fences(table, PARENT_GROUP, 100))
            .unwrap();
        let to_envelope = |(fence_number, fence)| {
            Envelope::internal(
                CommandId {
                    lease: LeaseId(0),
                    sequence: fence_number,
                },
                IndexCommand::Fence {
                    fence_number,
                    fence,
                },
            )
        };
        let fence_envelopes: Vec<_> = fences.into_iter().map(to_envelope).collect();
        assert!(
            fence_envelopes.len() >= 2,
            "expected fences for the start of the split and for the division of keys"
        );
        if progress == SplitProgress::NotReceived {
            return self.database.flush_and_sync().unwrap();
        }
        let parent_tables = self.open_tables(PARENT_GROUP);
        let entries = self.append_to_log(PARENT_GROUP, &fence_envelopes);
        if progress == SplitProgress::AppliedWithCopy {
            let child_tables = self.open_tables(CHILD_GROUP);
            copy_tables(&parent_tables, &child_tables).unwrap();
            child_tables.checkpoint().unwrap();
        }
        if progress != SplitProgress::InLog {
            parent_tables.apply_entries(entries).unwrap();
            parent_tables.checkpoint().unwrap();
        }
        self.database.flush_and_sync().unwrap();
    }
}

/// Restores the replica in `survivor_dir` into `destination_dir`.
fn restore_from_survivor(
    survivor_dir: &Path,
    destination_dir: &Path,
    address: SocketAddr,
) -> Result<(), RestoreError> {
    let survivor = SurvivingReplica::open(survivor_dir, CLUSTER)?;
    let locations = BTreeMap::from([(
        1,
        ReplicaLocation {
            address: address.into(),
            dir: destination_dir.to_owned(),
        },
    )]);
    let input = RestoreInput {
        source: RestoreSource::Replica(&survivor),
        other_replica_addresses: &BTreeMap::new(),
        used_ids: &UsedIds::default(),
        shards_on_disks: Some(&|| Box::new(std::iter::empty())),
        on_mismatch: &mut |_| {
            panic!("a stripe mismatch was reported, although the test writes no stripes")
        },
    };
    stage_restore(&locations, input)?.0.install()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unstarted_split_group_is_restored_from_survivor() {
    for progress in [
        SplitProgress::NotReceived,
        SplitProgress::InLog,
        SplitProgress::AppliedWithCopy,
        SplitProgress::AppliedWithoutCopy,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let old_dir = dir.path().join("old");
        let new_dir = dir.path().join("new");
        let replica_addresses = BTreeMap::from([(1, free_address())]);
        let server = start_test_replica(1, &replica_addresses, &old_dir).await;
        let metadata = connect(replica_addresses[&1]).await;
        let bucket_name = BucketName::new("bucket").unwrap();
        let command = ClusterCommand::CreateBucket {
            name: bucket_name,
            owner_access_key: "root".to_owned(),
            created_ms: 1,
        };
        let Ok(ClusterSuccess::Bucket(bucket)) = metadata.cluster_command(command).await.unwrap()
        else {
            panic!("failed to create the bucket")
        };
        metadata.refresh_config().await.unwrap();
        write_objects(&metadata, &bucket).await;
        assert_eq!(metadata.index_groups(), [PARENT_GROUP, MetaGroupId(2)]);
        drop(metadata);
        server.shutdown().await;

        let address = replica_addresses[&1];
        let survivor_dir = old_dir.join("1");
        let destination_dir = new_dir.join("1");
        let restore_task = tokio::task::spawn_blocking(move || {
            let database = Arc::new(LogDatabase::open(&survivor_dir.join("log")).unwrap());
            StoppedReplica {
                dir: survivor_dir.clone(),
                database,
            }
            .simulate_split(progress);
            assert_eq!(
                tables_dir(&survivor_dir, CHILD_GROUP.0).exists(),
                progress == SplitProgress::AppliedWithCopy
            );
            restore_from_survivor(&survivor_dir, &destination_dir, address)
        });
        let result = restore_task.await.unwrap();
        if progress == SplitProgress::AppliedWithoutCopy {
            assert!(
                matches!(result, Err(RestoreError::SurvivorLagging(CHILD_GROUP))),
                "{result:?}"
            );
            continue;
        }
        result.unwrap_or_else(|error| panic!("{progress:?}: {error}"));

        let server = start_test_replica(1, &replica_addresses, &new_dir).await;
        let metadata = connect(address).await;
        let started_at = Instant::now();
        // Wait until the split has completed.
        while let ClusterResponse::Splits(splits) =
            metadata.cluster_query(ClusterQuery::Splits).await.unwrap()
            && let Some(split) = splits.current_split
        {
            assert_ne!(split.phase, SplitPhase::Copying, "{progress:?}");
            assert!(started_at.elapsed() < TIMEOUT, "{progress:?}: {split:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        metadata.refresh_config().await.unwrap();
        assert_eq!(
            metadata.index_groups(),
            [PARENT_GROUP, MetaGroupId(2), CHILD_GROUP]
        );
        verify_objects(&metadata, &bucket).await;
        write_objects(&metadata, &bucket).await;
        verify_objects(&metadata, &bucket).await;
        drop(metadata);
        server.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_reports_backups_recorded_only_in_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let replica_addresses = BTreeMap::from([(1, free_address())]);
    let server = start_test_replica(1, &replica_addresses, dir.path()).await;
    drop(connect(replica_addresses[&1]).await);
    server.shutdown().await;
    let replica_dir = dir.path().join("1");
    let backups_task = tokio::task::spawn_blocking(move || {
        let database = Arc::new(LogDatabase::open(&replica_dir.join("log")).unwrap());
        let replica = StoppedReplica {
            dir: replica_dir.clone(),
            database,
        };
        let start_backup_envelope = |last_known_number| ClusterEnvelope {
            id: None,
            command: ClusterCommand::StartBackup { last_known_number },
        };
        replica.append_to_log(
            MetaGroupId(0),
            &[start_backup_envelope(0), start_backup_envelope(1)],
        );
        replica.database.flush_and_sync().unwrap();
        drop(replica);
        SurvivingReplica::open(&replica_dir, CLUSTER)
            .unwrap()
            .read_backup_catalog()
            .unwrap()
    });
    assert_eq!(backups_task.await.unwrap().last_started_number, 2);
}

#[test]
fn install_fails_if_staging_directory_is_missing() {
    let parent_dir = tempfile::tempdir().unwrap();
    let dir = parent_dir.path().join("meta");
    let hidden_dir = parent_dir.path().join("hidden");
    let location = ReplicaLocation {
        address: free_address().into(),
        dir: dir.clone(),
    };
    let make_staged_restore = || StagedRestore {
        locations: BTreeMap::from([(1, location.clone())]),
        marker_text: "test marker".to_owned(),
    };
    fs::create_dir(staging_dir(&dir)).unwrap();
    write_marker(&staging_dir(&dir), "test marker").unwrap();
    // Hide the staging directory from the restore, as mounting a disk over its parent would.
    fs::rename(staging_dir(&dir), &hidden_dir).unwrap();
    assert!(make_staged_restore().occupied_dirs().is_err());
    assert!(make_staged_restore().install().is_err());
    fs::rename(&hidden_dir, staging_dir(&dir)).unwrap();
    make_staged_restore().install().unwrap();
    assert!(dir.join("restored").exists());
    make_staged_restore()
        .install()
        .expect("installing again must succeed");
}
