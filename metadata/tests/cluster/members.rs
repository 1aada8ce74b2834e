//! Tests of metadata replicas that fall behind, join and leave.
//!
//! With `replace_lost` set, a replica that has lost its data rejoins the cluster under a new id.
//! The harness still refers to it by its original id.

use crate::harness::{Cluster, ObjectWriter, TIMEOUT, fetch_status, free_address};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tenfour_metadata::{MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::api::{ClusterCommand, User};
use tenfour_metadata_client::{GroupStatus, Metadata, MetadataClientOptions, MetadataStatus};
use tenfour_types::MetaGroupId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_replica_catches_up_by_snapshot() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    cluster.stop_replica(3).await;
    for number in 0..60u8 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    purge_logs(&cluster, &writer.metadata).await;
    cluster.start_replica(3).await.unwrap();
    // Once replica 1 is stopped, a majority requires replica 3.
    wait_until_caught_up(&writer.metadata, 3).await;
    cluster.stop_replica(1).await;
    for number in 0..60u8 {
        assert_eq!(
            writer.read_etag_byte(&format!("key-{number}")).await,
            Some(number)
        );
    }
    writer.put_object("after", 1).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_catches_up_although_logs_are_purged_during_its_snapshot_transfer() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    cluster.stop_replica(3).await;
    let write_keys = async || {
        for number in 0..60u8 {
            writer.put_object(&format!("key-{number}"), number).await;
        }
    };
    write_keys().await;
    purge_logs(&cluster, &writer.metadata).await;
    cluster.snapshot_gate.allowed_count.send_replace(0);
    cluster.start_replica(3).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !has_caught_up(&fetch_status(&writer.metadata).await, 3) {
        assert!(
            Instant::now() < deadline,
            "replica 3 did not catch up in time; the log purges may keep forcing new snapshots"
        );
        let started_count = *cluster.snapshot_gate.started_count.borrow();
        if started_count > *cluster.snapshot_gate.allowed_count.borrow() {
            let earlier_status = fetch_status(&writer.metadata).await;
            write_keys().await;
            purge_logs_past(&cluster, &writer.metadata, &earlier_status).await;
            cluster
                .snapshot_gate
                .allowed_count
                .send_replace(started_count);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_replica_is_replaced() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for number in 0..40u8 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    purge_logs(&cluster, &writer.metadata).await;
    cluster.stop_replica(3).await;

    let (fourth_replica, listen_address) = start_new_replica(&cluster, 4).await;
    writer
        .metadata
        .add_replica(4, listen_address)
        .await
        .unwrap();
    assert_repeated_add_is_noop(&writer.metadata, 4, listen_address).await;
    writer
        .metadata
        .change_voters(Some(4), Some(3))
        .await
        .unwrap();
    let status = fetch_status(&writer.metadata).await;
    for group in writer.metadata.index_groups() {
        assert_eq!(status.group_status(group).unwrap().voters, [1, 2, 4]);
    }
    // Stop another original replica. The new replica must be a voter and have all data.
    cluster.stop_replica(1).await;
    let replica_addresses = vec![cluster.addresses[&2].into(), listen_address.into()];
    let client_options = MetadataClientOptions {
        replica_addresses,
        ..cluster.client_options()
    };
    let metadata = Metadata::connect(client_options).await.unwrap();
    let new_writer = ObjectWriter {
        metadata,
        lease: writer.lease.clone(),
        bucket: writer.bucket.clone(),
    };
    for number in 0..40u8 {
        assert_eq!(
            new_writer.read_etag_byte(&format!("key-{number}")).await,
            Some(number)
        );
    }
    new_writer.put_object("after", 1).await;
    assert_eq!(new_writer.read_etag_byte("after").await, Some(1));
    fourth_replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_can_lose_its_store_and_rejoin_in_turn() {
    let (mut cluster, writer) = start_cluster_with_replace_lost().await;

    // Remove replica 3's directory while the replica runs. Retry, because the replica may be
    // creating files in it.
    while std::fs::remove_dir_all(cluster.replica_dir(3)).is_err() {}
    let fatal_error = tokio::time::timeout(TIMEOUT, cluster.servers[&3].wait_for_fatal_error())
        .await
        .unwrap();
    assert!(
        fatal_error.contains("directory was removed"),
        "{fatal_error}"
    );
    wait_for_voters(&mut cluster, &writer.metadata, &[1, 2, 4]).await;

    // Simulate bit rot in replica 2's Raft log.
    writer.put_object("the newest", 7).await;
    let db_path = cluster.replica_dir(2).join("log/db");
    let find_entry_offset = || {
        std::fs::read(&db_path)
            .unwrap()
            .windows(10)
            .position(|window| window == b"the newest")
    };
    let deadline = Instant::now() + TIMEOUT;
    while find_entry_offset().is_none() {
        assert!(
            Instant::now() < deadline,
            "the last write did not reach replica 2's Raft log"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.stop_replica(2).await;
    let mut db_contents = std::fs::read(&db_path).unwrap();
    db_contents[find_entry_offset().unwrap() + 4] ^= 1;
    std::fs::write(&db_path, db_contents).unwrap();
    cluster.start_replica(2).await.unwrap();
    wait_for_voters(&mut cluster, &writer.metadata, &[1, 4, 5]).await;
    assert!(
        cluster.replica_dir(2).join("lost/log/db").exists(),
        "the damaged store should be kept in the `lost` directory"
    );

    // Replica 2 has rejoined under the id 5. It keeps that id after a restart.
    cluster.stop_replica(2).await;
    cluster.start_replica(2).await.unwrap();
    wait_until_caught_up(&writer.metadata, 5).await;
    cluster.stop_replica(1).await;
    assert_eq!(writer.read_etag_byte("the newest").await, Some(7));
    for number in 0..40u8 {
        assert_eq!(
            writer.read_etag_byte(&format!("key-{number}")).await,
            Some(number)
        );
    }
    writer.put_object("after", 1).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(1));

    // The replica keeps the id 5 even without `replace_lost`. But it must fail to start if its
    // configuration assigns id 5 to a peer.
    cluster.stop_replica(2).await;
    cluster.replace_lost = false;
    cluster.start_replica(2).await.unwrap();
    wait_until_caught_up(&writer.metadata, 5).await;
    cluster.stop_replica(2).await;
    let mut config = cluster.server_config(2);
    config.peers.insert(5, free_address().into());
    let error = MetadataServer::start(config).await.err().unwrap();
    assert!(
        error.to_string().contains("belongs to replica 5"),
        "{error}"
    );
    // A replica configured with an unrelated id (9) must not start from this directory either. If
    // the directory were a copy, two replicas would vote under id 5.
    let mut config = cluster.server_config(2);
    let address = config.peers.remove(&2).unwrap();
    (config.id, config.peers) = (9, config.peers.into_iter().chain([(9, address)]).collect());
    let error = MetadataServer::start(config).await.err().unwrap();
    assert!(
        error.to_string().contains("belongs to replica 5"),
        "{error}"
    );
    cluster.replace_lost = true;
    cluster.start_replica(2).await.unwrap();
    wait_until_caught_up(&writer.metadata, 5).await;

    // Delete replica 1's data. Its configuration has `may_bootstrap` set, and lists its peers under
    // their old ids. Even so, it must rejoin instead of bootstrapping a new cluster.
    std::fs::remove_dir_all(cluster.replica_dir(1)).unwrap();
    cluster.start_replica(1).await.unwrap();
    wait_for_voters(&mut cluster, &writer.metadata, &[4, 5, 6]).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_replicas_with_lost_stores_both_rejoin() {
    let mut cluster = Cluster::new_unstarted_with_replicas(5, 5).await;
    cluster.replace_lost = true;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    writer.put_object("key", 1).await;
    for id in [4, 5] {
        cluster.stop_replica(id).await;
        std::fs::remove_dir_all(cluster.replica_dir(id)).unwrap();
    }
    cluster.start_replicas_concurrently(&[4, 5], false).await;
    wait_for_voters(&mut cluster, &writer.metadata, &[1, 2, 3, 6, 7]).await;
    assert_eq!(writer.read_etag_byte("key").await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_survives_migration_of_all_replicas() {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    writer.put_object("before", 1).await;
    let mut peer_addresses = cluster.server_config(1).peers;
    let mut new_replicas = Vec::new();
    for old_id in 1..=3u64 {
        let new_id = old_id + 3;
        let listen_address = free_address();
        peer_addresses.insert(new_id, listen_address.into());
        let dir = cluster.replica_dir(new_id);
        let config = MetadataServerConfig {
            id: new_id,
            listen_address,
            dir,
            peers: peer_addresses.clone(),
            ..cluster.server_config(old_id)
        };
        new_replicas.push(MetadataServer::start(config).await.unwrap());
        assert_eq!(
            writer.metadata.replica_id_at(listen_address).await.unwrap(),
            new_id
        );
        writer
            .metadata
            .add_replica(new_id, listen_address)
            .await
            .unwrap();
        peer_addresses.remove(&old_id);
        writer
            .metadata
            .change_voters(Some(new_id), Some(old_id))
            .await
            .unwrap();
        writer.put_object(&format!("moved-{old_id}"), 1).await;
        // Wait until the client knows of the membership change. Add a user now: once that user
        // appears in the client's configuration, the client has also seen the earlier change.
        let access_key = format!("user-{old_id}");
        let user = User {
            access_key: access_key.clone(),
            ..cluster.server_config(1).root_user.unwrap()
        };
        let put_user_command = ClusterCommand::PutUser {
            user: User {
                root: false,
                ..user
            },
        };
        writer
            .metadata
            .cluster_command(put_user_command)
            .await
            .unwrap()
            .unwrap();
        let deadline = Instant::now() + TIMEOUT;
        while !writer.metadata.config().users.contains_key(&access_key) {
            assert!(
                Instant::now() < deadline,
                "the client did not see the configuration change"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.stop_replica(old_id).await;
        writer.put_object(&format!("stopped-{old_id}"), 1).await;
    }
    // All replicas that the client was configured with are now gone, so it relies on the replicas
    // that it discovered. It must keep working when one of those stops too.
    new_replicas.remove(0).shutdown().await;
    writer.put_object("after", 1).await;
    for key in ["before", "moved-1", "stopped-3", "after"] {
        assert_eq!(writer.read_etag_byte(key).await, Some(1), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoining_replica_uses_discovered_peers_if_configured_ones_are_gone() {
    let mut cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let mut new_replicas = Vec::new();
    for (old_id, new_id) in [(1, 4), (2, 5)] {
        let (server, listen_address) = start_new_replica(&cluster, new_id).await;
        metadata.add_replica(new_id, listen_address).await.unwrap();
        metadata
            .change_voters(Some(new_id), Some(old_id))
            .await
            .unwrap();
        cluster.stop_replica(old_id).await;
        new_replicas.push((server, listen_address));
    }
    let mut replicas_watch = metadata.watch_replicas();
    let membership_update =
        replicas_watch.wait_for(|replicas| replicas.addresses.keys().copied().eq([3, 4, 5]));
    tokio::time::timeout(TIMEOUT, membership_update)
        .await
        .unwrap()
        .unwrap();

    cluster.stop_replica(3).await;
    std::fs::remove_dir_all(cluster.replica_dir(3)).unwrap();
    let discovered_peers = new_replicas
        .iter()
        .map(|(_, listen_address)| (*listen_address).into())
        .collect();
    let config = MetadataServerConfig {
        replace_lost: true,
        discovered_peers,
        ..cluster.server_config(3)
    };
    cluster
        .servers
        .insert(3, MetadataServer::start(config).await.unwrap());
    wait_for_voters(&mut cluster, &metadata, &[4, 5, 6]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_learner_does_not_block_rejoin() {
    let mut cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let (fourth_replica, listen_address) = start_new_replica(&cluster, 4).await;
    metadata.add_replica(4, listen_address).await.unwrap();
    fourth_replica.shutdown().await;

    cluster.replace_lost = true;
    cluster.stop_replica(3).await;
    std::fs::remove_dir_all(cluster.replica_dir(3)).unwrap();
    cluster.start_replica(3).await.unwrap();
    // Removing the dead learner, replica 4, must not also remove the rejoining replica, which may
    // be a learner at this point.
    metadata.change_voters(None, Some(4)).await.unwrap();
    wait_for_voters(&mut cluster, &metadata, &[1, 2, 5]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoin_survives_concurrent_removal_of_old_replica_id() {
    let (mut cluster, writer) = start_cluster_with_replace_lost().await;
    cluster.stop_replica(3).await;
    std::fs::remove_dir_all(cluster.replica_dir(3)).unwrap();

    // Allow snapshot transfers one at a time, until the rejoining replica is a voter in group 0. At
    // that point it is still waiting to join the other groups.
    cluster.snapshot_gate.allowed_count.send_replace(0);
    cluster.start_replica(3).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let started_count = *cluster.snapshot_gate.started_count.borrow();
        let status = fetch_status(&writer.metadata).await;
        if status
            .group_status(MetaGroupId(0))
            .is_some_and(|group_status| group_status.voters == [1, 2, 4])
        {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "the replica did not become a voter of group 0: {status:?}"
        );
        cluster
            .snapshot_gate
            .allowed_count
            .send_replace(started_count);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    writer.metadata.change_voters(None, Some(3)).await.unwrap();
    cluster.snapshot_gate.allowed_count.send_replace(u64::MAX);
    wait_for_voters(&mut cluster, &writer.metadata, &[1, 2, 4]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_joins_succeed_when_removed_replica_is_contacted_first() {
    let mut cluster = Cluster::start().await;
    let metadata = cluster.connect().await;
    let (_fourth_replica, listen_address) = start_new_replica(&cluster, 4).await;
    metadata.add_replica(4, listen_address).await.unwrap();
    metadata.change_voters(Some(4), Some(1)).await.unwrap();
    // Replica 1 was removed but is still running, and does not learn of the replicas added next.
    let (_fifth_replica, listen_address) = start_new_replica(&cluster, 5).await;
    metadata.add_replica(5, listen_address).await.unwrap();
    let (_sixth_replica, listen_address) = start_new_replica(&cluster, 6).await;
    metadata.add_replica(6, listen_address).await.unwrap();
    cluster
        .connect()
        .await
        .change_voters(Some(5), Some(2))
        .await
        .unwrap();
    cluster
        .connect()
        .await
        .change_voters(Some(6), None)
        .await
        .unwrap();
    wait_for_voters(&mut cluster, &metadata, &[3, 4, 5, 6]).await;
}

/// Starts a cluster with `replace_lost` set, so that a replica that has lost its data rejoins under
/// a new id. Purges the logs, so that a rejoining replica needs a snapshot.
async fn start_cluster_with_replace_lost() -> (Cluster, ObjectWriter) {
    let mut cluster = Cluster::new_unstarted(5).await;
    cluster.replace_lost = true;
    cluster.start_all(true).await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    for number in 0..40u8 {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    purge_logs(&cluster, &writer.metadata).await;
    (cluster, writer)
}

/// Starts a replica with an empty directory, without adding it to the cluster. Returns the server
/// and its address.
pub async fn start_new_replica(cluster: &Cluster, replica_id: u64) -> (MetadataServer, SocketAddr) {
    let listen_address = free_address();
    let mut config = MetadataServerConfig {
        id: replica_id,
        listen_address,
        dir: cluster.replica_dir(replica_id),
        ..cluster.server_config(1)
    };
    config.peers = cluster
        .addresses
        .iter()
        .map(|(id, address)| (*id, (*address).into()))
        .collect();
    config.peers.insert(replica_id, listen_address.into());
    (MetadataServer::start(config).await.unwrap(), listen_address)
}

/// Asserts that adding an existing replica again writes nothing to the Raft log.
///
/// Otherwise every client retry would append a membership entry, and each such entry restarts
/// replication. A snapshot transfer that takes longer than the client's timeout would then never
/// finish.
async fn assert_repeated_add_is_noop(metadata: &Metadata, replica_id: u64, address: SocketAddr) {
    let fetch_log_positions = async || {
        let status = fetch_status(metadata).await;
        let group_statuses = metadata
            .index_groups()
            .into_iter()
            .map(|group| status.group_status(group).cloned().unwrap());
        group_statuses
            .map(|group_status| (group_status.term, group_status.last_log_index))
            .collect::<Vec<_>>()
    };
    // Retry, since background writes may also advance the log.
    for _ in 0..100 {
        let initial_positions = fetch_log_positions().await;
        metadata.add_replica(replica_id, address).await.unwrap();
        if fetch_log_positions().await == initial_positions {
            return;
        }
    }
    panic!("every repeated add_replica wrote to the log");
}

/// Waits until every metadata group has exactly the given voters, and no learners. Restarts any
/// replica that fails meanwhile.
pub async fn wait_for_voters(cluster: &mut Cluster, metadata: &Metadata, voter_ids: &[u64]) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        cluster.restart_failed_replicas().await;
        let status = fetch_status(metadata).await;
        let groups = metadata.index_groups().into_iter().chain([MetaGroupId(0)]);
        let has_exact_voters = |group_status: &GroupStatus| {
            group_status.voters == voter_ids && group_status.learners.is_empty()
        };
        if groups
            .map(|group| status.group_status(group))
            .all(|group_status| group_status.is_some_and(has_exact_voters))
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for all groups to have the voters {voter_ids:?}: {status:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Triggers a log purge by checkpointing every running replica. Waits until each replica has purged
/// some entries in all of its groups.
pub async fn purge_logs(cluster: &Cluster, metadata: &Metadata) {
    for server in cluster.servers.values() {
        server.request_checkpoints().await;
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = fetch_status(metadata).await;
        if status
            .replicas
            .iter()
            .flat_map(|(_, replica)| &replica.groups)
            .all(|group_status| group_status.purged_index > 0)
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the logs to be purged"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Triggers a log purge, and waits for it in every metadata group except group 0. A group is done
/// when one of its followers has purged past the last log index that `earlier_status` shows for it.
async fn purge_logs_past(cluster: &Cluster, metadata: &Metadata, earlier_status: &MetadataStatus) {
    for server in cluster.servers.values() {
        server.request_checkpoints().await;
    }
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = fetch_status(metadata).await;
        let is_purged_past = |group: MetaGroupId| {
            let earlier_last_index = earlier_status.group_status(group).unwrap().last_log_index;
            let mut follower_statuses = status.replicas.iter().flat_map(|(_, replica)| {
                let is_follower = |group_status: &&GroupStatus| {
                    group_status.group == group
                        && group_status.leader_id != Some(replica.replica_id)
                };
                replica.groups.iter().filter(is_follower)
            });
            follower_statuses.any(|group_status| group_status.purged_index > earlier_last_index)
        };
        if metadata.index_groups().into_iter().all(is_purged_past) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the logs to be purged: {status:?}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn wait_until_caught_up(metadata: &Metadata, replica_id: u64) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = fetch_status(metadata).await;
        if has_caught_up(&status, replica_id) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "replica {replica_id} did not catch up: {status:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn has_caught_up(status: &MetadataStatus, replica_id: u64) -> bool {
    let replica = status
        .replicas
        .iter()
        .find(|(_, replica)| replica.replica_id == replica_id);
    // A group's current applied index is known only if its leader responded to the status request.
    let has_responded = |leader_id| {
        status
            .replicas
            .iter()
            .any(|(_, replica)| Some(replica.replica_id) == leader_id)
    };
    let is_caught_up = |group_status: &GroupStatus| {
        let leader_status = status
            .group_status(group_status.group)
            .filter(|candidate| has_responded(candidate.leader_id));
        leader_status
            .is_some_and(|leader_status| leader_status.applied_index <= group_status.applied_index)
    };
    replica.is_some_and(|(_, replica)| replica.groups.iter().all(is_caught_up))
}
