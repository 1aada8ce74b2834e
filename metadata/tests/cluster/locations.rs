//! Tests moving groups between replicas under client load, and while their leaders restart.

use crate::harness::{Cluster, TIMEOUT, Writer, leader_of, status_of};
use crate::members::{purge, start_new_replica};
use crate::splits::{Load, begin_split, listed, splits, wait_for_split};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata::MetadataServer;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_types::MetaGroupId;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts three voters and a fourth replica that is a learner of group 0. Automatic moves are
/// disabled.
async fn start_with_extra_host() -> (Cluster, MetadataServer, Arc<Writer>) {
    let cluster = Cluster::start().await;
    let writer = Arc::new(Writer::new(cluster.connect().await).await);
    let (host, listen) = start_new_replica(&cluster, 4).await;
    writer.metadata.add_host(4, listen).await.unwrap();
    writer
        .metadata
        .cluster(ClusterCommand::SpreadGroups { is_enabled: false })
        .await
        .unwrap()
        .unwrap();
    (cluster, host, writer)
}

fn move_command(group: MetaGroupId, from: u64, to: u64) -> ClusterCommand {
    ClusterCommand::MoveGroup { group, from, to }
}

/// Waits until no move is in progress.
async fn wait_for_moves(metadata: &Metadata) {
    let started = Instant::now();
    while let Some(current) = metadata.locations().await.unwrap().unwrap().current {
        assert!(started.elapsed() < TIMEOUT, "{current:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until exactly `replicas` run the group and are its voters.
async fn wait_until_hosted_on(metadata: &Metadata, group: MetaGroupId, replicas: &[u64]) {
    let (started, expected) = (
        Instant::now(),
        BTreeSet::from_iter(replicas.iter().copied()),
    );
    loop {
        let status = status_of(metadata).await;
        let hosts = status
            .replicas
            .iter()
            .filter(|(_, replica)| replica.groups.iter().any(|view| view.group == group));
        let hosts: BTreeSet<u64> = hosts.map(|(_, replica)| replica.replica).collect();
        let voters = status
            .group(group)
            .map(|view| view.voters.clone())
            .unwrap_or_default();
        if hosts == expected && BTreeSet::from_iter(voters.iter().copied()) == expected {
            return;
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "{group} runs on {hosts:?}, and {voters:?} vote"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_moves_and_returns_under_load_without_leftovers() {
    let (mut cluster, host, writer) = start_with_extra_host().await;
    let (metadata, group) = (writer.metadata.clone(), MetaGroupId(2));
    let load = Load::start(&writer);
    // Move the group off its current leader.
    let leader = leader_of(&metadata, group).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    metadata
        .cluster(move_command(group, leader, 4))
        .await
        .unwrap()
        .unwrap();
    wait_for_moves(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[others[0], others[1], 4]).await;
    let tables = cluster.dir(leader).join("group-2");
    let started = Instant::now();
    while tables.exists() {
        assert!(
            started.elapsed() < TIMEOUT,
            "the group's directory was not removed"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // A replica remembers across a restart that it has left a group.
    cluster.stop(leader).await;
    cluster.start_one(leader).await.unwrap();
    assert!(!tables.exists());
    wait_until_hosted_on(&metadata, group, &[others[0], others[1], 4]).await;

    let repeated_move = metadata
        .cluster(move_command(group, leader, 4))
        .await
        .unwrap();
    assert_eq!(repeated_move, Err(ClusterRejection::CannotMove(group)));
    metadata
        .cluster(move_command(group, others[0], leader))
        .await
        .unwrap()
        .unwrap();
    wait_for_moves(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[others[1], leader, 4]).await;
    // The returned replica is a voter again: a majority now requires it.
    cluster.stop(others[1]).await;
    let written = load.stop().await;
    assert_eq!(listed(&writer).await, written);
    host.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_resumes_after_replica_restarts() {
    let (mut cluster, host, writer) = start_with_extra_host().await;
    let (metadata, group) = (writer.metadata.clone(), MetaGroupId(1));
    let load = Load::start(&writer);
    metadata
        .cluster(move_command(group, 1, 4))
        .await
        .unwrap()
        .unwrap();
    for round in 0..4 {
        // Alternately restart the leader of group 0, which drives the move, and the group's own
        // leader.
        let id = leader_of(&metadata, MetaGroupId(round % 2)).await;
        if cluster.servers.contains_key(&id) {
            cluster.stop(id).await;
            cluster.start_one(id).await.unwrap();
        }
    }
    wait_for_moves(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[2, 3, 4]).await;

    // A moved group splits on its new replicas, and automatic moves then even out the load.
    let child = begin_split(&metadata, group).await;
    wait_for_split(&mut cluster, &metadata).await;
    wait_until_hosted_on(&metadata, child, &[2, 3, 4]).await;
    metadata
        .cluster(ClusterCommand::SpreadGroups { is_enabled: true })
        .await
        .unwrap()
        .unwrap();
    let started = Instant::now();
    let hosted_count = async |replica| {
        let locations = metadata.locations().await.unwrap().unwrap();
        locations
            .groups
            .values()
            .filter(|location| location.replicas.contains(&replica))
            .count()
    };
    while hosted_count(4).await != 3 {
        assert!(
            started.elapsed() < TIMEOUT,
            "{:?}",
            metadata.locations().await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let written = load.stop().await;
    assert_eq!(listed(&writer).await, written);
    host.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_moved_away_before_starting_leaves_no_data() {
    let (mut cluster, host, writer) = start_with_extra_host().await;
    let metadata = writer.metadata.clone();
    cluster.stop(3).await;
    let child = begin_split(&metadata, MetaGroupId(1)).await;
    let started = Instant::now();
    while splits(&metadata).await.current.unwrap().copied != [1, 2].into() {
        assert!(started.elapsed() < TIMEOUT, "{:?}", splits(&metadata).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Replica 2 has a copy of the new group. It stays down from before the keys are divided until
    // that group has moved.
    cluster.stop(2).await;
    cluster.start_one(3).await.unwrap();
    // Wait for a majority.
    drop(cluster.connect().await);
    wait_for_split(&mut cluster, &metadata).await;
    metadata
        .cluster(move_command(child, 2, 4))
        .await
        .unwrap()
        .unwrap();
    wait_for_moves(&metadata).await;
    wait_until_hosted_on(&metadata, child, &[1, 3, 4]).await;
    let tables = cluster.dir(2).join(format!("group-{}", child.0));
    assert!(tables.exists());

    cluster.start_one(2).await.unwrap();
    let started = Instant::now();
    while tables.exists() {
        assert!(started.elapsed() < TIMEOUT, "the copy is still there");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    writer.write("after", 1).await;
    assert_eq!(writer.read_tag("after").await, Some(1));
    host.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_to_dead_replica_can_be_cancelled() {
    let (mut cluster, host, writer) = start_with_extra_host().await;
    let (metadata, group) = (writer.metadata.clone(), MetaGroupId(3));
    host.shutdown().await;
    metadata
        .cluster(move_command(group, 2, 4))
        .await
        .unwrap()
        .unwrap();
    writer.write("meanwhile", 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(
        metadata
            .locations()
            .await
            .unwrap()
            .unwrap()
            .current
            .is_some()
    );
    metadata
        .cluster(ClusterCommand::CancelMove)
        .await
        .unwrap()
        .unwrap();
    wait_for_moves(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[1, 2, 3]).await;
    assert_eq!(writer.read_tag("meanwhile").await, Some(1));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_group_survives_replica_loss_while_learner_is_empty() {
    let mut cluster = Cluster::prepare(5).await;
    cluster.start_all(true).await;
    let writer = Writer::new(cluster.connect().await).await;
    let (metadata, group) = (writer.metadata.clone(), writer.group("key"));
    for number in 0..60 {
        writer.write(&format!("key-{number}"), number).await;
    }
    purge(&cluster, &metadata).await;
    let (host, listen) = start_new_replica(&cluster, 4).await;
    metadata
        .cluster(ClusterCommand::SpreadGroups { is_enabled: false })
        .await
        .unwrap()
        .unwrap();
    metadata
        .add_host(4, cluster.proxy_for(listen).await)
        .await
        .unwrap();

    // The learner needs a snapshot, which is held back.
    let started = *cluster.snapshots.started.borrow();
    cluster.snapshots.allowed.send_replace(started);
    let leader = leader_of(&metadata, group).await;
    let from = leader % 3 + 1;
    metadata
        .cluster(move_command(group, from, 4))
        .await
        .unwrap()
        .unwrap();
    let mut snapshots = cluster.snapshots.started.subscribe();
    tokio::time::timeout(
        TIMEOUT,
        snapshots.wait_for(|started_count| *started_count > started),
    )
    .await
    .unwrap()
    .unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(
        status_of(&metadata).await.group(group).unwrap().voters,
        [1, 2, 3]
    );
    cluster.stop(leader).await;
    writer.write("key", 1).await;

    cluster.snapshots.allowed.send_replace(u64::MAX);
    cluster.start_one(leader).await.unwrap();
    wait_for_moves(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[leader, from % 3 + 1, 4]).await;
    host.shutdown().await;
    cluster.stop_all().await;
}
