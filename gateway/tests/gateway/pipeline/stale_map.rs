//! Tests a gateway whose cached cluster map is stale. The map lists the placement groups. Each
//! placement group has one slot per shard, and each slot names the disk for that shard.

use crate::support::harness::{Cluster, round_trip};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_placement::NodeState;
use tenfour_types::{Epoch, NodeId};

/// Marks a node out and then up again. Each change reassigns slots, and so creates a new cluster
/// map. Repeats until `gateway`'s cached map is older than the latest one, and returns
/// whether that happened.
async fn make_map_stale(cluster: &Cluster, gateway: &Gateway) -> bool {
    let mut latest_epoch = Epoch(0);
    for _ in 0..5 {
        for state in [NodeState::Out, NodeState::Up] {
            cluster
                .run_cluster_command(ClusterCommand::SetNodeState {
                    node: NodeId(14),
                    state,
                })
                .await;
            // Give the nodes each new map. Otherwise they would not notice that a slot moved to
            // another disk and then back.
            latest_epoch = cluster.push_latest_map_to_nodes().await.epoch;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        if gateway.metadata().map().epoch < latest_epoch {
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_map_is_refreshed_transparently() {
    let cluster = Cluster::start(15, 1).await;
    // Add a metadata replica that never responds. While the gateway waits for a map update from
    // that replica, it misses the updates from the real replica.
    let silent_replica = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let start_stale_gateway = async || {
        let mut config = cluster.gateway_config();
        let silent_address = silent_replica.local_addr().unwrap();
        config.metadata_peers.push(silent_address.into());
        cluster.start_gateway_with(config).await
    };
    let fresh_gateway = cluster.start_gateway().await;
    let mut stale_gateway = start_stale_gateway().await;

    let mut latencies_after_rejection = Vec::new();
    for attempt_index in 0..20 {
        // A gateway stops polling a replica that it has found to be silent.
        if !make_map_stale(&cluster, &stale_gateway).await {
            stale_gateway = start_stale_gateway().await;
            continue;
        }
        let stale_map_rejection_count = || {
            let counters = stale_gateway.counters();
            counters.stale_map_rejections.load(Ordering::Relaxed)
        };
        let rejections_before = stale_map_rejection_count();
        let started_at = std::time::Instant::now();
        round_trip(
            &stale_gateway,
            &format!("put-{attempt_index}"),
            attempt_index,
            3 << 20,
        )
        .await;
        if stale_map_rejection_count() > rejections_before {
            latencies_after_rejection.push(started_at.elapsed());
        }
        if latencies_after_rejection.len() == 3 {
            break;
        }
    }
    println!(
        "latencies of 3 MiB round trips after a stale-map rejection: {latencies_after_rejection:?}"
    );
    assert!(
        !latencies_after_rejection.is_empty(),
        "no write was rejected for a stale map"
    );
    fresh_gateway.metadata().refresh_map().await.unwrap();
    let stripe_rows = cluster.stripe_rows().await;
    assert_eq!(
        fresh_gateway.count_intact_shards(&stripe_rows).await,
        vec![14; stripe_rows.len()]
    );
}
