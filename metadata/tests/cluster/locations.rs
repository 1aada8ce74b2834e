//! Tests of moving metadata Raft groups between replicas, under client load and while their leaders
//! restart. Group 0 holds the cluster configuration and coordinates the moves.

use crate::harness::{Cluster, ObjectWriter, TIMEOUT, fetch_status, wait_for_leader};
use crate::members::{purge_logs, start_new_replica};
use crate::splits::{
    WriteLoad, fetch_split_status, list_keys, start_split, wait_until_split_finishes,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata::MetadataServer;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{ClusterCommand, ClusterRejection};
use tenfour_types::MetaGroupId;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts three voting replicas, and a fourth replica that is only a learner in group 0. Also
/// disables the automatic balancing of groups across replicas.
async fn start_with_fourth_replica() -> (Cluster, MetadataServer, Arc<ObjectWriter>) {
    let cluster = Cluster::start().await;
    let writer = Arc::new(ObjectWriter::new(cluster.connect().await).await);
    let (fourth_replica, listen_address) = start_new_replica(&cluster, 4).await;
    writer
        .metadata
        .add_non_voting_replica(4, listen_address)
        .await
        .unwrap();
    writer
        .metadata
        .cluster_command(ClusterCommand::SetAutoSpread { is_enabled: false })
        .await
        .unwrap()
        .unwrap();
    (cluster, fourth_replica, writer)
}

fn move_command(
    group: MetaGroupId,
    source_replica_id: u64,
    destination_replica_id: u64,
) -> ClusterCommand {
    ClusterCommand::MoveGroup {
        group,
        source_replica: source_replica_id,
        destination_replica: destination_replica_id,
    }
}

async fn wait_until_no_group_is_moving(metadata: &Metadata) {
    let start_time = Instant::now();
    while let Some(current_move) = metadata
        .group_locations()
        .await
        .unwrap()
        .unwrap()
        .current_move
    {
        assert!(start_time.elapsed() < TIMEOUT, "{current_move:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until exactly `replica_ids` host the metadata group, and all of them are its voters.
async fn wait_until_hosted_on(metadata: &Metadata, group: MetaGroupId, replica_ids: &[u64]) {
    let start_time = Instant::now();
    let expected_replica_ids = BTreeSet::from_iter(replica_ids.iter().copied());
    loop {
        let status = fetch_status(metadata).await;
        let hosting_replicas = status.replicas.iter().filter(|(_, replica)| {
            replica
                .groups
                .iter()
                .any(|group_status| group_status.group == group)
        });
        let hosting_replica_ids: BTreeSet<u64> = hosting_replicas
            .map(|(_, replica)| replica.replica_id)
            .collect();
        let voter_ids = status
            .group_status(group)
            .map(|group_status| group_status.voters.clone())
            .unwrap_or_default();
        if hosting_replica_ids == expected_replica_ids
            && BTreeSet::from_iter(voter_ids.iter().copied()) == expected_replica_ids
        {
            return;
        }
        assert!(
            start_time.elapsed() < TIMEOUT,
            "metadata group {group} is still hosted on {hosting_replica_ids:?}, with voters {voter_ids:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_moves_away_and_back_under_load_and_its_old_data_is_removed() {
    let (mut cluster, fourth_replica, writer) = start_with_fourth_replica().await;
    let metadata = writer.metadata.clone();
    let group = MetaGroupId(2);
    let write_load = WriteLoad::start(&writer);
    // Move the group off its current leader.
    let original_leader_id = wait_for_leader(&metadata, group).await;
    let follower_ids: Vec<u64> = (1..=3).filter(|id| *id != original_leader_id).collect();
    metadata
        .cluster_command(move_command(group, original_leader_id, 4))
        .await
        .unwrap()
        .unwrap();
    wait_until_no_group_is_moving(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[follower_ids[0], follower_ids[1], 4]).await;
    let group_dir = cluster.replica_dir(original_leader_id).join("group-2");
    let start_time = Instant::now();
    while group_dir.exists() {
        assert!(
            start_time.elapsed() < TIMEOUT,
            "the group's directory was not removed"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // After a restart, the replica must not recreate the group that it has left.
    cluster.stop_replica(original_leader_id).await;
    cluster.start_replica(original_leader_id).await.unwrap();
    assert!(!group_dir.exists());
    wait_until_hosted_on(&metadata, group, &[follower_ids[0], follower_ids[1], 4]).await;

    let repeated_move_reply = metadata
        .cluster_command(move_command(group, original_leader_id, 4))
        .await
        .unwrap();
    assert_eq!(
        repeated_move_reply,
        Err(ClusterRejection::CannotMove(group))
    );
    metadata
        .cluster_command(move_command(group, follower_ids[0], original_leader_id))
        .await
        .unwrap()
        .unwrap();
    wait_until_no_group_is_moving(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[follower_ids[1], original_leader_id, 4]).await;
    // Check that the original leader is a voter again. Stop another voter, so that the group needs
    // the original leader for a majority.
    cluster.stop_replica(follower_ids[1]).await;
    let written_keys = write_load.stop().await;
    assert_eq!(list_keys(&writer).await, written_keys);
    fourth_replica.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_resumes_after_replica_restarts() {
    let (mut cluster, fourth_replica, writer) = start_with_fourth_replica().await;
    let metadata = writer.metadata.clone();
    let group = MetaGroupId(1);
    let write_load = WriteLoad::start(&writer);
    metadata
        .cluster_command(move_command(group, 1, 4))
        .await
        .unwrap()
        .unwrap();
    for restart_number in 0..4 {
        // Alternately restart the leader of group 0, which drives the move, and the leader of the
        // moving group.
        let leader_id = wait_for_leader(&metadata, MetaGroupId(restart_number % 2)).await;
        if cluster.servers.contains_key(&leader_id) {
            cluster.stop_replica(leader_id).await;
            cluster.start_replica(leader_id).await.unwrap();
        }
    }
    wait_until_no_group_is_moving(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[2, 3, 4]).await;

    // Split the moved group. The new child group must be created on the replicas that now host the
    // parent. Afterwards, automatic balancing must spread the groups evenly across the replicas.
    let child_group = start_split(&metadata, group).await;
    wait_until_split_finishes(&mut cluster, &metadata).await;
    wait_until_hosted_on(&metadata, child_group, &[2, 3, 4]).await;
    metadata
        .cluster_command(ClusterCommand::SetAutoSpread { is_enabled: true })
        .await
        .unwrap()
        .unwrap();
    let start_time = Instant::now();
    let count_hosted_groups = async |replica_id| {
        let locations = metadata.group_locations().await.unwrap().unwrap();
        locations
            .groups
            .values()
            .filter(|location| location.voter_ids.contains(&replica_id))
            .count()
    };
    while count_hosted_groups(4).await != 3 {
        assert!(
            start_time.elapsed() < TIMEOUT,
            "{:?}",
            metadata.group_locations().await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let written_keys = write_load.stop().await;
    assert_eq!(list_keys(&writer).await, written_keys);
    fourth_replica.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_removes_its_copy_of_a_group_that_moved_away_while_it_was_down() {
    let (mut cluster, fourth_replica, writer) = start_with_fourth_replica().await;
    let metadata = writer.metadata.clone();
    cluster.stop_replica(3).await;
    let child_group = start_split(&metadata, MetaGroupId(1)).await;
    let start_time = Instant::now();
    while fetch_split_status(&metadata)
        .await
        .current_split
        .unwrap()
        .replicas_with_copy
        != [1, 2].into()
    {
        assert!(
            start_time.elapsed() < TIMEOUT,
            "{:?}",
            fetch_split_status(&metadata).await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Replica 2 now has a copy of the child group's tables. Stop it before the split takes effect,
    // and keep it down until the child group has moved from replica 2 to replica 4.
    cluster.stop_replica(2).await;
    cluster.start_replica(3).await.unwrap();
    // Call `connect` only to wait until a majority of the replicas is available.
    drop(cluster.connect().await);
    wait_until_split_finishes(&mut cluster, &metadata).await;
    metadata
        .cluster_command(move_command(child_group, 2, 4))
        .await
        .unwrap()
        .unwrap();
    wait_until_no_group_is_moving(&metadata).await;
    wait_until_hosted_on(&metadata, child_group, &[1, 3, 4]).await;
    let group_dir = cluster
        .replica_dir(2)
        .join(format!("group-{}", child_group.0));
    assert!(group_dir.exists());

    cluster.start_replica(2).await.unwrap();
    let start_time = Instant::now();
    while group_dir.exists() {
        assert!(
            start_time.elapsed() < TIMEOUT,
            "replica 2 did not remove its copy of the moved group"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    writer.put_object("after", 1).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(1));
    fourth_replica.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_to_dead_replica_can_be_cancelled() {
    let (mut cluster, fourth_replica, writer) = start_with_fourth_replica().await;
    let metadata = writer.metadata.clone();
    let group = MetaGroupId(3);
    fourth_replica.shutdown().await;
    metadata
        .cluster_command(move_command(group, 2, 4))
        .await
        .unwrap()
        .unwrap();
    writer.put_object("meanwhile", 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(
        metadata
            .group_locations()
            .await
            .unwrap()
            .unwrap()
            .current_move
            .is_some()
    );
    metadata
        .cluster_command(ClusterCommand::CancelGroupMove)
        .await
        .unwrap()
        .unwrap();
    wait_until_no_group_is_moving(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[1, 2, 3]).await;
    assert_eq!(writer.read_etag_byte("meanwhile").await, Some(1));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_leader_loss_while_move_awaits_snapshot() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let metadata = writer.metadata.clone();
    let group = writer.group_of("key");
    for number in 0..60 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    purge_logs(&cluster, &metadata).await;
    let (fourth_replica, listen_address) = start_new_replica(&cluster, 4).await;
    metadata
        .cluster_command(ClusterCommand::SetAutoSpread { is_enabled: false })
        .await
        .unwrap()
        .unwrap();
    metadata
        .add_non_voting_replica(4, cluster.start_proxy_for(listen_address).await)
        .await
        .unwrap();

    // Replica 4 will need a snapshot of the group, because the logs were purged. Block that
    // transfer.
    let initial_snapshot_count = *cluster.snapshot_gate.started_count.borrow();
    cluster
        .snapshot_gate
        .allowed_count
        .send_replace(initial_snapshot_count);
    let leader_id = wait_for_leader(&metadata, group).await;
    let source_replica_id = leader_id % 3 + 1;
    metadata
        .cluster_command(move_command(group, source_replica_id, 4))
        .await
        .unwrap()
        .unwrap();
    let mut snapshot_count_watch = cluster.snapshot_gate.started_count.subscribe();
    tokio::time::timeout(
        TIMEOUT,
        snapshot_count_watch.wait_for(|started_count| *started_count > initial_snapshot_count),
    )
    .await
    .unwrap()
    .unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(
        fetch_status(&metadata)
            .await
            .group_status(group)
            .unwrap()
            .voters,
        [1, 2, 3]
    );
    cluster.stop_replica(leader_id).await;
    writer.put_object("key", 1).await;

    cluster.snapshot_gate.allowed_count.send_replace(u64::MAX);
    cluster.start_replica(leader_id).await.unwrap();
    wait_until_no_group_is_moving(&metadata).await;
    wait_until_hosted_on(&metadata, group, &[leader_id, source_replica_id % 3 + 1, 4]).await;
    fourth_replica.shutdown().await;
    cluster.stop_all().await;
}
