//! Tests of recovering a metadata replica whose tables are damaged on disk. The tables are stored
//! in fjall, an LSM storage engine.

use crate::harness::{Cluster, ObjectWriter, TIMEOUT, fetch_status, wait_for_leader};
use crate::members::{purge_logs, wait_until_caught_up};
use crate::splits::{fetch_split_status, start_split, wait_until_split_finishes};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tenfour_metadata_client::{Metadata, MetadataClientOptions};
use tenfour_types::MetaGroupId;

/// Directory name of the fjall keyspace for `Space::Objects`. fjall numbers keyspaces from 1, in
/// order of creation.
const OBJECTS_KEYSPACE_DIR_NAME: &str = "4";

/// Starts a cluster, writes objects and stops replica 3. Returns the cluster and the writer.
///
/// Replica 3 catches up by installing snapshots before it stops. Its rows are therefore in SSTable
/// files rather than in fjall's journal.
async fn start_cluster_with_sstables() -> (Cluster, ObjectWriter) {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    cluster.connect().await;
    let client_options = MetadataClientOptions {
        timeout: TIMEOUT,
        ..cluster.client_options()
    };
    let writer = ObjectWriter::new(Metadata::connect(client_options).await.unwrap()).await;
    cluster.stop_replica(3).await;
    for number in 0..60u8 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    purge_logs(&cluster, &writer.metadata).await;
    cluster.start_replica(3).await.unwrap();
    wait_until_caught_up(&writer.metadata, 3).await;
    cluster.stop_replica(3).await;
    (cluster, writer)
}

/// Inverts eight bytes in each SSTable file of the metadata group `group`. If `keyspace_dir_name`
/// is given, only that fjall keyspace is corrupted.
fn corrupt_sstable_files(replica_dir: &Path, group: MetaGroupId, keyspace_dir_name: Option<&str>) {
    let list_dir = |dir: PathBuf| {
        std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let store_dir = replica_dir.join(format!("group-{}", group.0));
    let generation_dir = list_dir(store_dir)
        .find(|path| path.join("keyspaces").is_dir())
        .unwrap();
    let keyspace_dirs = list_dir(generation_dir.join("keyspaces")).filter(|path| {
        keyspace_dir_name.is_none_or(|name| path.ends_with(name)) && !path.ends_with("0")
    });
    let mut corrupted_file_count = 0;
    for sstable_path in keyspace_dirs.flat_map(|keyspace_dir| list_dir(keyspace_dir.join("tables")))
    {
        let mut file_contents = std::fs::read(&sstable_path).unwrap();
        file_contents[60..68]
            .iter_mut()
            .for_each(|byte| *byte ^= 0xff);
        std::fs::write(sstable_path, file_contents).unwrap();
        corrupted_file_count += 1;
    }
    assert!(corrupted_file_count > 0);
}

/// Waits until all replicas hold the same rows, and restarts any replica that fails. Also checks
/// that the voters are still replicas 1, 2 and 3. This shows that no replica discarded its store,
/// because it would have rejoined under a new id.
async fn wait_until_replicas_match(cluster: &mut Cluster, metadata: &Metadata) {
    let deadline = Instant::now() + TIMEOUT;
    for group in metadata.index_groups() {
        loop {
            cluster.restart_failed_replicas().await;
            // `digests` may list a replica several times, because the test proxies in front of it
            // have addresses too. Use only the entry for the replica's own address.
            let digests = metadata.table_digests(group).await;
            let digest_at = |address: &std::net::SocketAddr| {
                let host_port = tenfour_types::HostPort::from(*address);
                digests
                    .iter()
                    .find(|(replica_address, ..)| *replica_address == host_port)
                    .map(|(_, log_index, digest)| (log_index, digest))
            };
            let replica_digests: Vec<_> = cluster.addresses.values().map(digest_at).collect();
            if replica_digests
                .iter()
                .all(|digest| digest.is_some() && *digest == replica_digests[0])
            {
                break;
            }
            assert!(
                Instant::now() < deadline,
                "the replicas of group {group} still differ: {digests:?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(
            fetch_status(metadata)
                .await
                .group_status(group)
                .unwrap()
                .voters,
            [1, 2, 3]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_tables_are_replaced_with_a_peers_copy_after_apply_fails() {
    let (mut cluster, writer) = start_cluster_with_sstables().await;
    corrupt_sstable_files(
        &cluster.replica_dir(3),
        writer.group_of("key-7"),
        Some(OBJECTS_KEYSPACE_DIR_NAME),
    );
    cluster.start_replica(3).await.unwrap();
    writer.put_object("key-7", 99).await;
    wait_until_replicas_match(&mut cluster, &writer.metadata).await;
    // If all keyspaces are corrupt, the damage is already detected at startup.
    cluster.stop_replica(3).await;
    writer
        .metadata
        .index_groups()
        .into_iter()
        .for_each(|group| corrupt_sstable_files(&cluster.replica_dir(3), group, None));
    writer.put_object("key-8", 98).await;
    cluster.start_replica(3).await.unwrap();
    wait_until_replicas_match(&mut cluster, &writer.metadata).await;
    cluster.stop_replica(1).await;
    for (key, etag_byte) in [("key-7", 99), ("key-8", 98), ("key-9", 9)] {
        assert_eq!(writer.read_etag_byte(key).await, Some(etag_byte));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_damaged_table_steps_down() {
    let (mut cluster, writer) = start_cluster_with_sstables().await;
    let group = writer.group_of("key-7");
    corrupt_sstable_files(
        &cluster.replica_dir(3),
        group,
        Some(OBJECTS_KEYSPACE_DIR_NAME),
    );
    cluster.start_replica(3).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        wait_until_caught_up(&writer.metadata, 3).await;
        let leader_id = wait_for_leader(&writer.metadata, group).await;
        if leader_id == 3 {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "replica 3 did not become the leader"
        );
        cluster.stop_replica(leader_id).await;
        while wait_for_leader(&writer.metadata, group).await == leader_id {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        cluster.start_replica(leader_id).await.unwrap();
    }
    let mut read_future = std::pin::pin!(writer.read_etag_byte("key-7"));
    let etag_byte = loop {
        tokio::select! {
            etag_byte = &mut read_future => break etag_byte,
            () = tokio::time::sleep(Duration::from_millis(50)) => cluster.restart_failed_replicas().await,
        }
    };
    assert_eq!(etag_byte, Some(7));
    wait_until_replicas_match(&mut cluster, &writer.metadata).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_joins_child_group_despite_damaged_child_tables() {
    let mut cluster = Cluster::start().await;
    cluster.connect().await;
    let client_options = MetadataClientOptions {
        timeout: TIMEOUT,
        ..cluster.client_options()
    };
    let writer = ObjectWriter::new(Metadata::connect(client_options).await.unwrap()).await;
    for number in 0..60u8 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    // A split moves some of a parent group's keys to a new child group. It cannot finish until
    // every replica has copied the parent's tables for the child. Stop replica 3 to keep the split
    // pending.
    cluster.stop_replica(3).await;
    let metadata = &writer.metadata;
    let deadline = Instant::now() + TIMEOUT;
    let child_group = start_split(metadata, writer.group_of("key-7")).await;
    while fetch_split_status(metadata)
        .await
        .current_split
        .unwrap()
        .replicas_with_copy
        != [1, 2].into()
    {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for replicas 1 and 2 to copy the parent group's tables"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.stop_replica(1).await;
    corrupt_sstable_files(
        &cluster.replica_dir(1),
        child_group,
        Some(OBJECTS_KEYSPACE_DIR_NAME),
    );
    cluster.start_replica(1).await.unwrap();
    // Replica 1 cannot apply this write to its damaged copy of the child group's tables.
    writer.put_object("key-7", 99).await;
    cluster.start_replica(3).await.unwrap();
    wait_until_split_finishes(&mut cluster, metadata).await;
    // With replica 2 stopped, a majority requires replica 1.
    cluster.stop_replica(2).await;
    for number in 0..60u8 {
        let etag_byte = if number == 7 { 99 } else { number };
        assert_eq!(
            writer.read_etag_byte(&format!("key-{number}")).await,
            Some(etag_byte)
        );
    }
    cluster.stop_all().await;
}
