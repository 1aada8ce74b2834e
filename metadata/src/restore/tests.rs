//! Restores from a survivor whose log is ahead of its tables, with unapplied backups or a split
//! whose child has not started.

use super::*;
use crate::raft::{Tables, tables_dir};
use crate::raft_types::{BatchBuilder, Entry, LogId};
use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start};
use crate::state::pending_fences;
use openraft::EntryPayload;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use survivor::copy_tables;
use tenfour_metadata_client::api::cluster::{ClusterDone, SplitPhase};
use tenfour_metadata_client::api::index::{IndexCommand, IndexResponse};
use tenfour_metadata_client::api::{
    Bucket, ClusterCommand, ClusterEnvelope, ClusterQuery, ClusterResponse, Envelope, IndexQuery,
    Precondition,
};
use tenfour_metadata_client::client::{Metadata, MetadataConfig};
use tenfour_rdma::ClusterKey;
use tenfour_types::{
    Body, BucketName, CommandId, ConfigVersion, ETag, Headers, LeaseId, Manifest, ObjectKey,
};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const PARENT: MetaGroupId = MetaGroupId(1);
const CHILD: MetaGroupId = MetaGroupId(3);
const KEY_COUNT: u8 = 60;

/// How far the survivor has processed the split in the parent group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SplitProgress {
    /// The survivor has not received the split.
    NotReceived,
    /// The split is in its log, but not in its tables.
    InLog,
    /// Its tables have the split too, and an older copy of them exists.
    AppliedWithCopy,
    /// Its tables have the split, and there is no older copy.
    Applied,
}

async fn connect(address: SocketAddr) -> Metadata {
    let config = MetadataConfig::new(CLUSTER, ClusterKey::from_bytes([7; 32]), vec![address]);
    let started = Instant::now();
    loop {
        match Metadata::connect(config.clone()).await {
            Ok(metadata) if !metadata.index_groups().is_empty() => return metadata,
            other => assert!(started.elapsed() < TIMEOUT, "{:?}", other.err()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn key(number: u8) -> ObjectKey {
    ObjectKey::new(&format!("key-{number}")).unwrap()
}

/// Stores an empty object under each key, with the key's number as its ETag.
async fn write_objects(metadata: &Metadata, bucket: &Bucket) {
    let lease = metadata.lease("test").await.unwrap();
    for number in 0..KEY_COUNT {
        let ticket = lease.command();
        let manifest = Manifest {
            version: ticket.id(),
            size: 0,
            etag: ETag {
                md5: [number; 16],
                parts: None,
            },
            modified_ms: 1,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Extents(Vec::new()),
        };
        let (key, precondition) = (key(number), Precondition::None);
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
            id: ticket.id(),
            config: metadata.config().version,
            command,
        };
        metadata.commit(group, envelope).await.unwrap().unwrap();
        ticket.mark_decided();
    }
}

async fn verify_objects(metadata: &Metadata, bucket: &Bucket) {
    for number in 0..KEY_COUNT {
        let key = key(number);
        let (group, bucket) = (metadata.group_of(bucket.id, &key), bucket.id);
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
            panic!("key {number} is missing from {group}")
        };
        assert_eq!(object.manifest.etag.md5, [number; 16]);
    }
}

/// A stopped replica's store, for appending log entries directly.
struct StoppedReplica {
    dir: PathBuf,
    database: Arc<Database>,
}

impl StoppedReplica {
    fn tables(&self, group: MetaGroupId) -> Tables {
        Tables::open(group.0, &self.database, &self.dir).unwrap()
    }

    fn append<T: serde::Serialize>(&self, group: MetaGroupId, envelopes: &[T]) -> Vec<Entry> {
        let log = self.database.load().unwrap().remove(&group.0).unwrap();
        let mut last = log.last.max(log.purged).unwrap();
        let entry = |envelope: &T| {
            last = LogId::new(last.leader_id, last.index + 1);
            let mut batch = BatchBuilder::new();
            assert!(batch.push(&postcard::to_stdvec(envelope).unwrap()));
            let entry = Entry {
                log_id: last,
                payload: EntryPayload::Normal(batch.build()),
            };
            let bytes = postcard::to_stdvec(&entry).unwrap();
            self.database
                .put_entry(group.0, last.index, &bytes)
                .unwrap();
            entry
        };
        envelopes.iter().map(entry).collect()
    }

    /// Simulates a split of `PARENT`, up to `progress`.
    fn split(&self, progress: SplitProgress) {
        let voters = [1].into();
        let commands = [
            ClusterCommand::SplitGroup { group: PARENT },
            ClusterCommand::GroupCopied {
                group: CHILD,
                replica: 1,
                has_copy: true,
            },
            ClusterCommand::DivideGroup {
                group: CHILD,
                voters,
            },
        ];
        let commands = commands.map(|command| ClusterEnvelope { id: None, command });
        let entries = self.append(MetaGroupId(0), &commands);
        let cluster_tables = self.tables(MetaGroupId(0));
        cluster_tables.apply(entries).unwrap();
        let fences = cluster_tables
            .read(|table| pending_fences(table, PARENT, 100))
            .unwrap();
        let fence = |(number, fence)| Envelope {
            id: CommandId {
                lease: LeaseId(0),
                sequence: number,
            },
            config: ConfigVersion(u64::MAX),
            command: IndexCommand::Fence { number, fence },
        };
        let fences: Vec<_> = fences.into_iter().map(fence).collect();
        assert!(
            fences.len() >= 2,
            "expected fences for the start of the split and for the division of keys"
        );
        if progress == SplitProgress::NotReceived {
            return self.database.persist().unwrap();
        }
        let (parent, entries) = (self.tables(PARENT), self.append(PARENT, &fences));
        if progress == SplitProgress::AppliedWithCopy {
            let child_tables = self.tables(CHILD);
            copy_tables(&parent, &child_tables).unwrap();
            child_tables.checkpoint().unwrap();
        }
        if progress != SplitProgress::InLog {
            parent.apply(entries).unwrap();
            parent.checkpoint().unwrap();
        }
        self.database.persist().unwrap();
    }
}

/// Restores the replica in `from` into the directory `to`.
fn restore_from_survivor(from: &Path, to: &Path, address: SocketAddr) -> Result<(), RestoreError> {
    let survivor = Survivor::open(from, CLUSTER)?;
    let locations = BTreeMap::from([(
        1,
        ReplicaLocation {
            address: address.into(),
            dir: to.to_owned(),
        },
    )]);
    let source = RestoreInput {
        state: RestoreFrom::Replica(&survivor),
        others: &BTreeMap::new(),
        in_use: &UsedIds::default(),
        shards: Some(&mut std::iter::empty()),
        on_mismatch: &mut |_| panic!("there are no stripes"),
    };
    restore(&locations, source)?.0.publish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unstarted_split_group_is_restored_from_survivor() {
    for progress in [
        SplitProgress::NotReceived,
        SplitProgress::InLog,
        SplitProgress::AppliedWithCopy,
        SplitProgress::Applied,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        let peers = BTreeMap::from([(1, free_address())]);
        let server = start(1, &peers, &old).await;
        let metadata = connect(peers[&1]).await;
        let name = BucketName::new("bucket").unwrap();
        let command = ClusterCommand::CreateBucket {
            name,
            owner: "root".to_owned(),
            created_ms: 1,
        };
        let Ok(ClusterDone::Bucket(bucket)) = metadata.cluster(command).await.unwrap() else {
            panic!("no bucket")
        };
        metadata.refresh_config().await.unwrap();
        write_objects(&metadata, &bucket).await;
        assert_eq!(metadata.index_groups(), [PARENT, MetaGroupId(2)]);
        drop(metadata);
        server.shutdown().await;

        let address = peers[&1];
        let (from, to) = (old.join("1"), new.join("1"));
        let restored = tokio::task::spawn_blocking(move || {
            let database = Arc::new(Database::open(&from.join("log")).unwrap());
            StoppedReplica {
                dir: from.clone(),
                database,
            }
            .split(progress);
            assert_eq!(
                tables_dir(&from, CHILD.0).exists(),
                progress == SplitProgress::AppliedWithCopy
            );
            restore_from_survivor(&from, &to, address)
        });
        let restored = restored.await.unwrap();
        if progress == SplitProgress::Applied {
            assert!(
                matches!(restored, Err(RestoreError::Behind(CHILD))),
                "{restored:?}"
            );
            continue;
        }
        restored.unwrap_or_else(|error| panic!("{progress:?}: {error}"));

        let server = start(1, &peers, &new).await;
        let metadata = connect(address).await;
        let started = Instant::now();
        // Wait until the split has completed.
        while let ClusterResponse::Splits(splits) =
            metadata.cluster_query(ClusterQuery::Splits).await.unwrap()
            && let Some(split) = splits.current
        {
            assert_ne!(split.phase, SplitPhase::Copying, "{progress:?}");
            assert!(started.elapsed() < TIMEOUT, "{progress:?}: {split:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        metadata.refresh_config().await.unwrap();
        assert_eq!(metadata.index_groups(), [PARENT, MetaGroupId(2), CHILD]);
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
    let peers = BTreeMap::from([(1, free_address())]);
    let server = start(1, &peers, dir.path()).await;
    drop(connect(peers[&1]).await);
    server.shutdown().await;
    let location = dir.path().join("1");
    let backups = tokio::task::spawn_blocking(move || {
        let database = Arc::new(Database::open(&location.join("log")).unwrap());
        let stopped = StoppedReplica {
            dir: location.clone(),
            database,
        };
        let begin = |after| ClusterEnvelope {
            id: None,
            command: ClusterCommand::BeginBackup { after },
        };
        stopped.append(MetaGroupId(0), &[begin(0), begin(1)]);
        stopped.database.persist().unwrap();
        drop(stopped);
        Survivor::open(&location, CLUSTER)
            .unwrap()
            .backups()
            .unwrap()
    });
    assert_eq!(backups.await.unwrap().last_started, 2);
}

#[test]
fn publish_fails_if_staging_directory_is_missing() {
    let parent = tempfile::tempdir().unwrap();
    let (dir, hidden) = (parent.path().join("meta"), parent.path().join("hidden"));
    let location = ReplicaLocation {
        address: free_address().into(),
        dir: dir.clone(),
    };
    let restored = || Restored {
        locations: BTreeMap::from([(1, location.clone())]),
        marker: "all are whole".to_owned(),
    };
    fs::create_dir(staging_dir(&dir)).unwrap();
    write_marker(&staging_dir(&dir), "all are whole").unwrap();
    // Simulate a disk being mounted there, which hides the staging directory from the restore.
    fs::rename(staging_dir(&dir), &hidden).unwrap();
    assert!(restored().occupied_dirs().is_err());
    assert!(restored().publish().is_err());
    fs::rename(&hidden, staging_dir(&dir)).unwrap();
    restored().publish().unwrap();
    assert!(dir.join("restored").exists());
    restored().publish().expect("installing again must succeed");
}
