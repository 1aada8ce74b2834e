//! Tests of leader loss, network partitions and full restarts. They check that no acknowledged
//! write is lost or applied twice, and that no read is stale.

use crate::harness::{
    Cluster, ObjectWriter, TIMEOUT, fetch_status, group_sharing_leader_with_group_0,
    wait_for_leader,
};
use crate::members::wait_until_caught_up;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_metadata_client::api::index::IndexSuccess;
use tenfour_metadata_client::api::{IndexQuery, Precondition};
use tenfour_metadata_client::{Metadata, MetadataClientOptions, MetadataError, MetadataStatus};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_takes_under_3_seconds_and_loses_nothing() {
    let mut cluster = Cluster::start().await;
    let writer = Arc::new(ObjectWriter::new(cluster.connect().await).await);
    let group = writer.group_of("0/0");
    let should_stop = Arc::new(AtomicBool::new(false));
    // The number of writes completed by each task, and the highest write latency of any task, in
    // milliseconds.
    let write_counts = Arc::<[AtomicU64; 4]>::default();
    let max_latency_ms = Arc::new(AtomicU64::new(0));
    let writer_tasks: Vec<_> = (0..4u8)
        .map(|task_index| {
            let writer = Arc::clone(&writer);
            let should_stop = Arc::clone(&should_stop);
            let write_counts = Arc::clone(&write_counts);
            let max_latency_ms = Arc::clone(&max_latency_ms);
            tokio::spawn(async move {
                while !should_stop.load(Ordering::Relaxed) {
                    let start_time = Instant::now();
                    let write_count = write_counts[usize::from(task_index)].load(Ordering::Relaxed);
                    writer
                        .put_object(&format!("{task_index}/0"), write_count as u8)
                        .await;
                    max_latency_ms
                        .fetch_max(start_time.elapsed().as_millis() as u64, Ordering::Relaxed);
                    write_counts[usize::from(task_index)].fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    // Commit a command before the leader is stopped, so that it can be resent after the failover.
    let command_ticket = writer.lease.allocate_command();
    let put_to_resend = writer.put_command(command_ticket.id(), "twice", 1, Precondition::Absent);
    let resend_group = writer.group_of("twice");
    assert_eq!(
        writer
            .metadata
            .commit(resend_group, put_to_resend.clone())
            .await
            .unwrap(),
        Ok(IndexSuccess::Done)
    );
    writer.put_object("twice", 2).await;

    // Require two fast failovers in a row, to show that one election does not delay the next. A
    // failover may take too long on a busy machine, so allow several attempts.
    let mut consecutive_fast_failovers = 0;
    for attempt in 1.. {
        max_latency_ms.store(0, Ordering::Relaxed);
        let stopped_leader_id = wait_for_leader(&writer.metadata, group).await;
        cluster.stop_replica(stopped_leader_id).await;
        let write_counts_at_failover = write_counts
            .each_ref()
            .map(|write_count| write_count.load(Ordering::Relaxed));
        // Wait until every task has completed the write that was in flight, and one more.
        while write_counts.iter().zip(write_counts_at_failover).any(
            |(write_count, initial_count)| write_count.load(Ordering::Relaxed) < initial_count + 2,
        ) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let slowest_write_ms = max_latency_ms.load(Ordering::Relaxed);
        consecutive_fast_failovers = if slowest_write_ms < 3000 {
            consecutive_fast_failovers + 1
        } else {
            0
        };
        if consecutive_fast_failovers == 2 {
            break;
        }
        assert!(
            attempt < 20,
            "no two consecutive failovers were fast enough; in the last one, a write took \
             {slowest_write_ms} ms"
        );
        cluster.start_replica(stopped_leader_id).await.unwrap();
    }
    should_stop.store(true, Ordering::Relaxed);
    for (task_index, result) in futures::future::join_all(writer_tasks)
        .await
        .into_iter()
        .enumerate()
    {
        result.unwrap();
        let last_write_number = write_counts[task_index].load(Ordering::Relaxed) - 1;
        assert_eq!(
            writer.read_etag_byte(&format!("{task_index}/0")).await,
            Some(last_write_number as u8)
        );
    }
    assert_eq!(
        writer
            .metadata
            .commit(resend_group, put_to_resend)
            .await
            .unwrap(),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(writer.read_etag_byte("twice").await, Some(2));
    assert_eq!(
        fetch_status(&writer.metadata).await.tolerated_failures(),
        Some(0)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_serves_no_reads_or_writes() {
    let (cluster, writer, group, old_leader_id) = loop {
        let mut cluster = Cluster::start().await;
        let writer = ObjectWriter::new(cluster.connect().await).await;
        if let Some((group, leader_id)) = group_sharing_leader_with_group_0(&writer.metadata).await
        {
            break (cluster, writer, group, leader_id);
        }
        // The test needs a group of objects that has the same leader as group 0, the configuration
        // group. On a busy machine there may be none, so try again with a new cluster.
        cluster.stop_all().await;
    };
    let key = (0..)
        .map(|number| format!("key-{number}"))
        .find(|key| writer.group_of(key) == group)
        .unwrap();
    let key = key.as_str();
    writer.put_object(key, 1).await;
    // Create a client that knows only the old leader's address.
    let old_leader_options = MetadataClientOptions {
        replica_addresses: vec![cluster.addresses[&old_leader_id].into()],
        ..cluster.client_options()
    };
    let old_leader_client = Metadata::connect(MetadataClientOptions {
        timeout: Duration::from_secs(2),
        ..old_leader_options
    })
    .await
    .unwrap();

    cluster.set_partitioned(old_leader_id, true);
    let command_ticket = writer.lease.allocate_command();
    let unacknowledged_put = writer.put_command(command_ticket.id(), key, 66, Precondition::None);
    let commit_task = tokio::spawn({
        let old_leader_client = old_leader_client.clone();
        let unacknowledged_put = unacknowledged_put.clone();
        async move { old_leader_client.commit(group, unacknowledged_put).await }
    });
    let majority_addresses = cluster
        .addresses
        .iter()
        .filter(|(id, _)| **id != old_leader_id)
        .map(|(_, address)| (*address).into());
    let majority_options = MetadataClientOptions {
        replica_addresses: majority_addresses.collect(),
        ..cluster.client_options()
    };
    let deadline = Instant::now() + TIMEOUT;
    let majority_client = loop {
        match Metadata::connect(majority_options.clone()).await {
            Ok(metadata) => break metadata,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    };
    let majority_writer = ObjectWriter {
        metadata: majority_client,
        lease: writer.lease.clone(),
        bucket: writer.bucket.clone(),
    };
    majority_writer.put_object(key, 2).await;
    assert_eq!(majority_writer.read_etag_byte(key).await, Some(2));
    let query = IndexQuery::IsEmpty {
        bucket: writer.bucket.id,
    };
    let read_result = old_leader_client.query(group, query.clone()).await;
    assert!(
        matches!(read_result, Err(MetadataError::Unavailable(_))),
        "{read_result:?}"
    );
    let write_result = commit_task.await.unwrap();
    assert_eq!(write_result, Err(MetadataError::OutcomeUnknown));

    // The old leader must stop accepting heartbeats from storage nodes. Otherwise those heartbeats
    // would not reach the new leader, which would mark the nodes down.
    while old_leader_client
        .send_heartbeat(Heartbeat::default())
        .await
        .is_ok()
    {
        assert!(
            Instant::now() < deadline,
            "the old leader still accepts heartbeats"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    cluster.set_partitioned(old_leader_id, false);
    // An unacknowledged command can be resent, and then takes effect exactly once.
    assert_eq!(
        majority_writer
            .metadata
            .commit(group, unacknowledged_put)
            .await
            .unwrap(),
        Ok(IndexSuccess::Done)
    );
    assert_eq!(majority_writer.read_etag_byte(key).await, Some(66));
    command_ticket.mark_decided();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_can_lead_again_after_its_peers_purge_their_logs() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    cluster.connect().await;
    let client_options = MetadataClientOptions {
        timeout: TIMEOUT,
        ..cluster.client_options()
    };
    let writer = ObjectWriter::new(Metadata::connect(client_options).await.unwrap()).await;
    let group = writer.group_of("0");
    let mut keys = (0..)
        .map(|number: u32| number.to_string())
        .filter(|key| writer.group_of(key) == group);
    let mut write_next_key =
        async |etag_byte| writer.put_object(&keys.next().unwrap(), etag_byte).await;
    write_next_key(1).await;
    let old_leader_id = wait_for_leader(&writer.metadata, group).await;

    // The first of these writes is still in flight at the old leader when the other replicas elect
    // a new leader.
    cluster.set_partitioned(old_leader_id, true);
    for _ in 0..40 {
        write_next_key(2).await;
    }
    for (_, server) in cluster
        .servers
        .iter()
        .filter(|(id, _)| **id != old_leader_id)
    {
        server.request_checkpoints().await;
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = fetch_status(&writer.metadata).await;
        let group_statuses = status.replicas.iter().flat_map(|(_, replica)| {
            replica
                .groups
                .iter()
                .filter(|group_status| group_status.group == group)
                .map(|group_status| (replica.replica_id, group_status))
        });
        let (old_leader_statuses, other_statuses): (Vec<_>, Vec<_>) =
            group_statuses.partition(|(id, _)| *id == old_leader_id);
        let old_leader_last_log_index = old_leader_statuses
            .first()
            .map_or(u64::MAX, |(_, group_status)| group_status.last_log_index);
        if other_statuses.len() == 2
            && other_statuses
                .iter()
                .all(|(_, group_status)| group_status.purged_index > old_leader_last_log_index)
        {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the log to be purged: {status:?}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.break_connections(old_leader_id);
    cluster.set_partitioned(old_leader_id, false);
    wait_until_caught_up(&writer.metadata, old_leader_id).await;

    let new_leader_id = wait_for_leader(&writer.metadata, group).await;
    if new_leader_id != old_leader_id {
        // Partition the third replica during a write, so that it misses the last log entry. When
        // the new leader then stops, only the old leader can win the election.
        let third_replica_id = 6 - old_leader_id - new_leader_id;
        cluster.set_partitioned(third_replica_id, true);
        write_next_key(3).await;
        cluster.stop_replica(new_leader_id).await;
        cluster.set_partitioned(third_replica_id, false);
    }
    write_next_key(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_replica_catches_up_from_log_archive() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.log_archive_bytes = 1 << 30;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let key_for = |number: u32| number.to_string();
    for number in 0..30 {
        writer.put_object(&key_for(number), 1).await;
    }
    wait_until_caught_up(&writer.metadata, 3).await;
    cluster.stop_replica(3).await;
    for number in 0..90 {
        writer.put_object(&key_for(number), 2).await;
    }
    // Purge the entries that replica 3 is missing from the Raft logs. Purged entries are kept in
    // the log archive, so replica 3 should catch up from there without a snapshot.
    let last_log_indexes = |status: &MetadataStatus| -> Vec<u64> {
        let group_statuses = status
            .group_statuses()
            .filter(|group_status| group_status.group.0 > 0);
        group_statuses
            .map(|group_status| group_status.last_log_index)
            .collect()
    };
    let last_indexes_before_purge = last_log_indexes(&fetch_status(&writer.metadata).await);
    for server in cluster.servers.values() {
        server.request_checkpoints().await;
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = fetch_status(&writer.metadata).await;
        let all_group_statuses = status
            .replicas
            .iter()
            .flat_map(|(_, replica)| &replica.groups);
        let mut index_group_statuses =
            all_group_statuses.filter(|group_status| group_status.group.0 > 0);
        if index_group_statuses.all(|group_status| {
            group_status.purged_index + 10
                > last_indexes_before_purge[usize::from(group_status.group.0) - 1]
        }) {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the log to be purged: {status:?}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.start_replica(3).await.unwrap();
    wait_until_caught_up(&writer.metadata, 3).await;
    assert_eq!(
        *cluster.snapshot_gate.started_count.borrow(),
        0,
        "replica 3 should catch up without a snapshot"
    );

    // Stop replica 1, so that every write needs replica 3 for a majority. Replica 3 may also become
    // the leader.
    cluster.stop_replica(1).await;
    for number in 0..90 {
        assert_eq!(writer.read_etag_byte(&key_for(number)).await, Some(2));
        writer.put_object(&key_for(number), 3).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_survives_full_restart() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for number in 0..100u8 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    let config_before_restart = writer.metadata.refresh_config().await.unwrap();
    cluster.servers[&1].request_checkpoints().await;
    cluster.stop_all().await;
    cluster.start_all(false).await;
    let restarted_writer = ObjectWriter {
        metadata: cluster.connect().await,
        lease: writer.lease.clone(),
        bucket: writer.bucket.clone(),
    };
    assert_eq!(restarted_writer.metadata.config(), config_before_restart);
    for number in 0..100u8 {
        assert_eq!(
            restarted_writer
                .read_etag_byte(&format!("key-{number}"))
                .await,
            Some(number)
        );
    }
    // The client from before the restart still works, and so does its lease for command ids.
    writer.put_object("key-0", 200).await;
    assert_eq!(restarted_writer.read_etag_byte("key-0").await, Some(200));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_log_directory_stops_only_that_replica() {
    let cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    writer.put_object("key", 1).await;
    while std::fs::remove_dir_all(cluster.replica_dir(3).join("log")).is_err() {}
    writer.put_object("key", 2).await;
    let fatal_error = tokio::time::timeout(TIMEOUT, cluster.servers[&3].wait_for_fatal_error())
        .await
        .unwrap();
    assert!(
        fatal_error.contains("directory was removed"),
        "{fatal_error}"
    );
    writer.put_object("key", 3).await;
    assert_eq!(writer.read_etag_byte("key").await, Some(3));
}
