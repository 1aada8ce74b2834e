//! Tests of replicas whose directory is rolled back to an earlier copy, such as a volume snapshot.

use crate::harness::{Cluster, ObjectWriter, TIMEOUT};
use crate::members::wait_until_caught_up;
use futures::FutureExt;
use std::fs;
use std::process::Command;
use std::time::Duration;
use tenfour_metadata::{MetadataServer, MetadataServerConfig, RaftTiming};

const OBJECT_COUNT: u8 = 50;

/// Starts a cluster and writes objects that only replica 1 ends up holding. Replica 3 is down
/// during the writes. Afterwards, replica 2's directory is rolled back to a copy taken before the
/// writes. Only replica 1 is left running.
async fn start_cluster_with_rollback() -> (Cluster, ObjectWriter) {
    let mut cluster = Cluster::start().await;
    let writer = ObjectWriter::new(cluster.connect().await).await;
    let replica_dir = cluster.replica_dir(2);
    let earlier_copy_dir = cluster.replica_dir(2).with_extension("copy");
    wait_until_caught_up(&writer.metadata, 2).await;
    cluster.stop_replica(2).await;
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&replica_dir, &earlier_copy_dir])
            .status()
            .unwrap()
            .success()
    );
    cluster.start_replica(2).await.unwrap();
    wait_until_caught_up(&writer.metadata, 3).await;
    cluster.stop_replica(3).await;
    drop(cluster.connect().await);
    for number in 0..OBJECT_COUNT {
        writer.put_object(&format!("key-{number}"), number).await;
    }
    wait_until_caught_up(&writer.metadata, 1).await;
    cluster.stop_replica(2).await;
    fs::remove_dir_all(&replica_dir).unwrap();
    fs::rename(&earlier_copy_dir, &replica_dir).unwrap();
    (cluster, writer)
}

async fn assert_nothing_lost(cluster: &Cluster, writer: &ObjectWriter) {
    drop(cluster.connect().await);
    for number in 0..OBJECT_COUNT {
        assert_eq!(
            writer.read_etag_byte(&format!("key-{number}")).await,
            Some(number)
        );
    }
    for (id, server) in &cluster.servers {
        assert_eq!(
            server.wait_for_fatal_error().now_or_never(),
            None,
            "replica {id} reported a fatal error"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_follower_catches_up_again() {
    let (mut cluster, writer) = start_cluster_with_rollback().await;
    cluster.start_replica(2).await.unwrap();
    assert_nothing_lost(&cluster, &writer).await;
    writer.put_object("after", 1).await;
    wait_until_caught_up(&writer.metadata, 2).await;
    cluster.stop_replica(1).await;
    cluster.start_replica(3).await.unwrap();
    assert_nothing_lost(&cluster, &writer).await;
    assert_eq!(writer.read_etag_byte("after").await, Some(1));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_replicas_do_not_outvote_up_to_date_replica() {
    let (mut cluster, writer) = start_cluster_with_rollback().await;
    cluster.stop_replica(1).await;
    // Give replicas 2 and 3 shorter election timeouts, so that they start elections long before
    // replica 1.
    for (id, election_timeout_ms) in [(1, 4000), (2, 1500), (3, 1500)] {
        let timing = RaftTiming {
            heartbeat_interval: Duration::from_millis(700),
            election_timeout_min: Duration::from_millis(election_timeout_ms),
            election_timeout_max: Duration::from_millis(election_timeout_ms + 500),
        };
        let config = MetadataServerConfig {
            timing,
            ..cluster.server_config(id)
        };
        cluster
            .servers
            .insert(id, MetadataServer::start(config).await.unwrap());
    }
    assert_nothing_lost(&cluster, &writer).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_stops_if_majority_has_lost_writes_that_it_applied() {
    let (mut cluster, writer) = start_cluster_with_rollback().await;
    cluster.servers[&1].request_checkpoints().await;
    cluster.stop_replica(1).await;
    cluster.start_replicas_concurrently(&[2, 3], false).await;
    drop(cluster.connect().await);
    assert_eq!(
        writer.read_etag_byte("key-49").await,
        None,
        "the write should be missing, since no running replica has it"
    );
    cluster.start_replica(1).await.unwrap();
    let fatal_error = tokio::time::timeout(TIMEOUT, cluster.servers[&1].wait_for_fatal_error())
        .await
        .unwrap();
    assert!(
        fatal_error.contains("restore-metadata --from-replica"),
        "{fatal_error}"
    );
    cluster.stop_all().await;
}
