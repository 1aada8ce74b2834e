//! Tests of replicas whose network connections are slow or partitioned.

use crate::harness::{Cluster, ObjectWriter, TIMEOUT, fetch_status, wait_for_leader};
use crate::members::wait_until_caught_up;
use futures::StreamExt;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::{IndexCommand, Precondition};
use tenfour_types::Headers;

const OBJECT_COUNT: u64 = 300;
const FILLER_HEADER_BYTES: u64 = 7_000;

async fn put_with_filler_header(writer: &ObjectWriter, key: String) {
    let command_ticket = writer.lease.allocate_command();
    let mut envelope = writer.put_command(command_ticket.id(), &key, 1, Precondition::None);
    let IndexCommand::PutObject { manifest, .. } = &mut envelope.command else {
        unreachable!()
    };
    manifest.headers = Headers(vec![(
        "x-amz-meta-filler".to_owned(),
        "x".repeat(FILLER_HEADER_BYTES as usize),
    )]);
    writer
        .metadata
        .commit(writer.group_of(&key), envelope)
        .await
        .unwrap()
        .unwrap();
    command_ticket.mark_decided();
}

async fn wait_for_tolerated_failures(writer: &ObjectWriter, expected_tolerance: usize) {
    let deadline = Instant::now() + TIMEOUT;
    while fetch_status(&writer.metadata).await.tolerated_failures() != Some(expected_tolerance) {
        assert!(
            Instant::now() < deadline,
            "{:?}",
            fetch_status(&writer.metadata).await
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_catches_up_over_slow_link_without_retransmissions() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    cluster.stop_replica(3).await;
    drop(cluster.connect().await);
    // Write concurrently, so that many commands are batched into each log entry. Sending such a
    // large entry over the slow link takes longer than the RPC timeout of the Raft library
    // (openraft).
    let writes =
        (0..OBJECT_COUNT).map(|number| put_with_filler_header(&writer, format!("key-{number}")));
    futures::stream::iter(writes)
        .buffer_unordered(100)
        .count()
        .await;
    cluster.throttle_traffic_to(3, 300_000);
    let initial_sent_bytes = cluster.bytes_sent_to(3);
    cluster.start_replica(3).await.unwrap();
    wait_until_caught_up(&writer.metadata, 3).await;
    let sent_bytes = cluster.bytes_sent_to(3) - initial_sent_bytes;
    let backlog_bytes = OBJECT_COUNT * FILLER_HEADER_BYTES;
    assert!(
        (backlog_bytes..2 * backlog_bytes).contains(&sent_bytes),
        "{sent_bytes} bytes were sent for a backlog of {backlog_bytes}"
    );
    wait_for_tolerated_failures(&writer, 1).await;
    cluster.stop_replica(2).await;
    drop(cluster.connect().await);
    writer.put_object("after", 1).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_voter_is_reported_as_lagging() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    wait_for_tolerated_failures(&writer, 1).await;
    cluster.set_partitioned(3, true);
    writer.put_object("key", 1).await;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        // Clients still reach replica 3, so it counts as lagging rather than unreachable.
        let status = fetch_status(&writer.metadata).await;
        assert_ne!(status.tolerated_failures(), Some(1), "{status:?}");
        if status
            .group_status(writer.group_of("key"))
            .is_some_and(|group_status| {
                status.count_current_and_lagging_voters(group_status) == (2, 1)
            })
        {
            break;
        }
        assert!(Instant::now() < deadline, "{status:?}");
    }
    cluster.set_partitioned(3, false);
    wait_for_tolerated_failures(&writer, 1).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_follower_does_not_depose_the_leader() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    wait_for_tolerated_failures(&writer, 1).await;
    let group = writer.group_of("key");
    let follower_id = wait_for_leader(&writer.metadata, group).await % 3 + 1;
    let term = async || {
        let status = fetch_status(&writer.metadata).await;
        status.group_status(group).unwrap().term
    };
    let term_before = term().await;
    cluster.set_partitioned(follower_id, true);
    // Several election timeouts.
    tokio::time::sleep(Duration::from_secs(6)).await;
    cluster.set_partitioned(follower_id, false);
    writer.put_object("key", 1).await;
    wait_for_tolerated_failures(&writer, 1).await;
    assert_eq!(term().await, term_before);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_to_the_replica_that_reaches_both_others() {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    wait_for_tolerated_failures(&writer, 1).await;
    let group = writer.group_of("key");
    let leader_id = wait_for_leader(&writer.metadata, group).await;
    let follower_id = leader_id % 3 + 1;
    cluster.cut_link(leader_id, follower_id);
    let deadline = Instant::now() + TIMEOUT;
    while wait_for_leader(&writer.metadata, group).await != follower_id % 3 + 1 {
        assert!(Instant::now() < deadline, "the leader did not yield");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    writer.put_object("key", 1).await;
    wait_for_tolerated_failures(&writer, 1).await;
    cluster.stop_all().await;
}
