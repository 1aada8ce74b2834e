//! Tests of splitting metadata Raft groups while clients write, read and list. A split moves some
//! of a parent group's keys to a new child group.

use crate::harness::{Cluster, ObjectWriter, TIMEOUT};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, SplitPhase, SplitStatus};
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterQuery, ClusterResponse, ListEntry, ListRequest,
};
use tenfour_types::MetaGroupId;

const WRITER_COUNT: u64 = 4;

pub async fn fetch_split_status(metadata: &Metadata) -> SplitStatus {
    match metadata.cluster_query(ClusterQuery::Splits).await.unwrap() {
        ClusterResponse::Splits(split_status) => split_status,
        other => panic!("{other:?}"),
    }
}

/// Starts splitting a metadata group, and returns the id of the new (child) group.
pub async fn start_split(metadata: &Metadata, group: MetaGroupId) -> MetaGroupId {
    match metadata
        .cluster_command(ClusterCommand::SplitGroup { group })
        .await
        .unwrap()
        .unwrap()
    {
        ClusterSuccess::ChildGroup(child_group) => child_group,
        other => panic!("{other:?}"),
    }
}

pub async fn wait_until_split_finishes(cluster: &mut Cluster, metadata: &Metadata) {
    let start_time = Instant::now();
    while let Some(split) = fetch_split_status(metadata).await.current_split {
        assert!(start_time.elapsed() < TIMEOUT, "{split:?}");
        cluster.restart_failed_replicas().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub async fn list_keys(writer: &ObjectWriter) -> Vec<String> {
    let mut keys = Vec::new();
    let mut cursor = None;
    loop {
        let request = ListRequest {
            bucket: writer.bucket.id,
            prefix: String::new(),
            delimiter: None,
            after: cursor.clone(),
            limit: 100,
        };
        let (_, page) = writer.metadata.list_objects(request).await.unwrap();
        keys.extend(
            page.entries
                .iter()
                .map(ListEntry::sort_key)
                .map(str::to_owned),
        );
        if !page.has_more {
            return keys;
        }
        cursor = keys.last().cloned();
    }
}

/// Concurrent writers, each of which writes its own keys and immediately reads them back.
pub struct WriteLoad {
    should_stop: Arc<AtomicBool>,
    write_counts: Vec<Arc<AtomicU64>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl WriteLoad {
    pub fn start(writer: &Arc<ObjectWriter>) -> Self {
        let should_stop = Arc::new(AtomicBool::new(false));
        let write_counts: Vec<Arc<AtomicU64>> = (0..WRITER_COUNT).map(|_| Arc::default()).collect();
        let tasks = (0..)
            .zip(&write_counts)
            .map(|(writer_number, write_count)| {
                let writer = Arc::clone(writer);
                let should_stop = Arc::clone(&should_stop);
                let write_count = Arc::clone(write_count);
                tokio::spawn(async move {
                    while !should_stop.load(Ordering::Relaxed) {
                        let write_number = write_count.load(Ordering::Relaxed);
                        let key = format!("{writer_number}/{write_number:06}");
                        let etag_byte = write_number as u8;
                        put_object_with_retries(&writer, &key, etag_byte).await;
                        assert_eq!(writer.read_etag_byte(&key).await, Some(etag_byte), "{key}");
                        write_count.store(write_number + 1, Ordering::Relaxed);
                    }
                })
            });
        let tasks = tasks.collect();
        Self {
            should_stop,
            write_counts,
            tasks,
        }
    }

    /// Stops the writers, and returns all keys written.
    pub async fn stop(self) -> Vec<String> {
        self.should_stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        let keys =
            (0..WRITER_COUNT)
                .zip(&self.write_counts)
                .flat_map(|(writer_number, write_count)| {
                    (0..write_count.load(Ordering::Relaxed))
                        .map(move |write_number| format!("{writer_number}/{write_number:06}"))
                });
        keys.collect()
    }
}

/// Writes an object the way a gateway does. If the command is rejected, refreshes the configuration
/// and retries with a new command id.
async fn put_object_with_retries(writer: &ObjectWriter, key: &str, etag_byte: u8) {
    let start_time = Instant::now();
    loop {
        let command_ticket = writer.lease.allocate_command();
        let envelope = writer.put_command(command_ticket.id(), key, etag_byte, Default::default());
        match writer.metadata.commit(writer.group_of(key), envelope).await {
            Ok(Ok(_)) => return command_ticket.mark_decided(),
            Ok(Err(rejection)) => {
                command_ticket.mark_decided();
                assert!(start_time.elapsed() < TIMEOUT, "{rejection}");
                writer.metadata.refresh_config().await.unwrap();
            }
            // The outcome is unknown, but repeating the write is harmless.
            Err(error) => assert!(
                error.is_retryable() && start_time.elapsed() < TIMEOUT,
                "{error}"
            ),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_under_load_loses_and_duplicates_nothing() {
    let mut cluster = Cluster::start().await;
    let writer = Arc::new(ObjectWriter::new(cluster.connect().await).await);
    let write_load = WriteLoad::start(&writer);
    let list_task = {
        let writer = Arc::clone(&writer);
        let should_stop = Arc::clone(&write_load.should_stop);
        let write_counts = write_load.write_counts.clone();
        tokio::spawn(async move {
            while !should_stop.load(Ordering::Relaxed) {
                let acknowledged_counts: Vec<u64> = write_counts
                    .iter()
                    .map(|write_count| write_count.load(Ordering::Relaxed))
                    .collect();
                let listed_keys = list_keys(&writer).await;
                let unique_keys: BTreeSet<&String> = listed_keys.iter().collect();
                assert_eq!(
                    unique_keys.len(),
                    listed_keys.len(),
                    "a key is listed twice"
                );
                for (writer_number, acknowledged_count) in
                    acknowledged_counts.into_iter().enumerate()
                {
                    let listed_count = unique_keys
                        .range(format!("{writer_number}/")..format!("{writer_number}0"))
                        .count();
                    assert!(
                        listed_count as u64 >= acknowledged_count,
                        "only {listed_count} of the {acknowledged_count} acknowledged keys of writer {writer_number} are listed"
                    );
                }
            }
        })
    };
    let mut expected_groups = writer.metadata.index_groups();
    for parent_group_id in [1, 2, 1] {
        let child_group = start_split(&writer.metadata, MetaGroupId(parent_group_id)).await;
        wait_until_split_finishes(&mut cluster, &writer.metadata).await;
        expected_groups.push(child_group);
        writer.metadata.refresh_config().await.unwrap();
        assert_eq!(writer.metadata.index_groups(), expected_groups);
    }
    let written_keys = write_load.stop().await;
    list_task.await.unwrap();
    assert_eq!(list_keys(&writer).await, written_keys);
    assert!(
        written_keys.len() > 100,
        "only {} keys were written during the splits",
        written_keys.len()
    );

    // All data survives a full restart. That includes the groups created by splits, which the
    // configuration file does not mention.
    cluster.stop_all().await;
    cluster.start_all(false).await;
    let writer = ObjectWriter {
        metadata: cluster.connect().await,
        lease: writer.lease.clone(),
        bucket: writer.bucket.clone(),
    };
    assert_eq!(writer.metadata.index_groups(), expected_groups);
    assert_eq!(list_keys(&writer).await, written_keys);
    for group in &expected_groups {
        assert_replicas_match(&writer.metadata, *group).await;
    }
    cluster.stop_all().await;
}

/// Waits until all replicas of `group` have the same applied index, then checks that the digests of
/// their tables are equal. There may be more digests than replicas, because a replica is listed
/// once for each address that reaches it.
async fn assert_replicas_match(metadata: &Metadata, group: MetaGroupId) {
    let start_time = Instant::now();
    loop {
        let digests = metadata.table_digests(group).await;
        let distinct_digests: BTreeSet<_> = digests
            .iter()
            .map(|(_, applied_index, digest)| (*applied_index, *digest))
            .collect();
        let have_same_applied_index = digests
            .iter()
            .map(|(_, applied_index, _)| applied_index)
            .collect::<BTreeSet<_>>()
            .len()
            == 1;
        if digests.len() >= 3 && have_same_applied_index {
            return assert_eq!(distinct_digests.len(), 1, "{group}: the replicas differ");
        }
        assert!(start_time.elapsed() < TIMEOUT, "{group}: {digests:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_resumes_after_replica_restarts() {
    let mut cluster = Cluster::start().await;
    let writer = Arc::new(ObjectWriter::new(cluster.connect().await).await);
    let write_load = WriteLoad::start(&writer);
    start_split(&writer.metadata, MetaGroupId(1)).await;
    let mut poll_count = 0;
    let start_time = Instant::now();
    while let Some(split) = fetch_split_status(&writer.metadata).await.current_split {
        assert!(start_time.elapsed() < TIMEOUT, "{split:?}");
        // Restart each replica in turn, at an arbitrary point in the split.
        poll_count += 1;
        if poll_count <= 6 {
            let replica_id = poll_count % 3 + 1;
            cluster.stop_replica(replica_id).await;
            cluster.start_replica(replica_id).await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let written_keys = write_load.stop().await;
    assert_eq!(list_keys(&writer).await, written_keys);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_is_exclusive_cancellable_and_waits_for_stopped_replica() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for number in 0..50 {
        writer.put_object(&format!("key-{number:02}"), number).await;
    }
    cluster.stop_replica(3).await;
    let metadata = &writer.metadata;
    start_split(metadata, MetaGroupId(2)).await;
    let second_split_reply = metadata
        .cluster_command(ClusterCommand::SplitGroup {
            group: MetaGroupId(1),
        })
        .await
        .unwrap();
    assert!(second_split_reply.is_err(), "{second_split_reply:?}");
    let start_time = Instant::now();
    while fetch_split_status(metadata)
        .await
        .current_split
        .unwrap()
        .replicas_with_copy
        != [1, 2].into()
    {
        assert!(start_time.elapsed() < TIMEOUT);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Replica 3 is down, so the split must stay pending. It takes effect only after every voter has
    // copied the parent group's tables.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(
        fetch_split_status(metadata)
            .await
            .current_split
            .unwrap()
            .phase,
        SplitPhase::Copying
    );
    metadata
        .cluster_command(ClusterCommand::CancelSplit)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(fetch_split_status(metadata).await.current_split, None);
    let second_cancel_reply = metadata
        .cluster_command(ClusterCommand::CancelSplit)
        .await
        .unwrap();
    assert!(second_cancel_reply.is_err(), "{second_cancel_reply:?}");

    // The next split reuses the cancelled split's child group id. Replicas 1 and 2 still have
    // tables under that id. They must not use those tables, because the cancelled split copied them
    // from a different parent group.
    start_split(metadata, MetaGroupId(1)).await;
    cluster.start_replica(3).await.unwrap();
    wait_until_split_finishes(&mut cluster, &writer.metadata).await;
    for number in 0..50 {
        assert_eq!(
            writer.read_etag_byte(&format!("key-{number:02}")).await,
            Some(number)
        );
    }
    cluster.stop_all().await;
}
