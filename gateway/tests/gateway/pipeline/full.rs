//! Disks that are full narrow what is stored, but not so far that one or two lost nodes take it with them.

use crate::support::harness::{Cluster, assert_same, pattern, put};
use tenfour_gateway::Gateway;
use tenfour_node::disk::Faults;
use tenfour_ops::transfer::WriteError;

const MIB: usize = 1 << 20;

/// From now on these disks take no more than what they have prepared.
fn fill(cluster: &Cluster, disks: std::ops::RangeInclusive<u32>) {
    let full = Faults { space_bytes: Some(0), ..Faults::default() };
    disks.for_each(|id| cluster.disks[&id].set_faults(full));
}

/// Stores objects until `enough` of the last one's shards are elsewhere than at home, or one is refused.
async fn store_until(
    cluster: &Cluster,
    gateway: &Gateway,
    stored: &mut Vec<String>,
    away: usize,
) -> Option<WriteError> {
    for _ in 0..80 {
        let key = format!("object-{}", stored.len());
        match put(gateway, &key, pattern(stored.len() as u64, 10 * MIB)).await {
            Ok(_) => stored.push(key),
            Err(error) => return Some(error),
        }
        if cluster.stripes().await.iter().any(|row| row.overrides.len() >= away) {
            return None;
        }
    }
    panic!("the disks never filled up");
}

/// How many nodes may be lost of the stripe that survives the least.
async fn survives(cluster: &Cluster) -> Option<usize> {
    let map = cluster.nodes_follow().await;
    cluster.stripes().await.iter().map(|row| map.redundancy(row).survives).min().flatten()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_acknowledged_survives_two_nodes_however_many_disks_are_full() {
    let cluster = Cluster::start(14, 1).await;
    let gateway = cluster.gateway_that_never_hedges().await;
    let mut stored = Vec::new();
    // Numbered from 0: seven nodes have room.
    fill(&cluster, 0..=6);
    assert!(store_until(&cluster, &gateway, &mut stored, 7).await.is_none());
    assert_eq!(survives(&cluster).await, Some(2));

    fill(&cluster, 7..=7);
    let refused = store_until(&cluster, &gateway, &mut stored, 15).await.expect("six nodes are too few");
    let text = refused.to_string();
    assert!(matches!(refused, WriteError::Full(_)), "{text}");
    assert!(text.contains("would not survive the loss of 2 nodes") && text.contains("t7 of n7"), "{text}");
    assert!(!text.contains("t9 of n9"), "{text}");
    // Small objects and those of several stripes go the same way.
    for bytes in [5000, 25 * MIB] {
        let refused = put(&gateway, "another", pattern(1, bytes)).await;
        assert!(matches!(refused, Err(WriteError::Full(_))), "{refused:?}");
    }
    assert_eq!(survives(&cluster).await, Some(2));
    for (number, key) in (0..).zip(&stored) {
        assert_same(&gateway, key, &pattern(number, 10 * MIB)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_are_away_are_no_reason_to_refuse() {
    let mut cluster = Cluster::start(14, 1).await;
    let gateway = cluster.gateway_that_never_hedges().await;
    for id in 5..14 {
        cluster.stop_node(id).await;
    }
    put(&gateway, "on five nodes", pattern(1, MIB)).await.unwrap();
    assert_eq!(survives(&cluster).await, Some(1));
    // Five nodes survive the loss of one, and so do four.
    fill(&cluster, 0..=0);
    let mut stored = Vec::new();
    assert!(store_until(&cluster, &gateway, &mut stored, 10).await.is_none());
    assert_eq!(survives(&cluster).await, Some(1));
    fill(&cluster, 1..=1);
    let refused = store_until(&cluster, &gateway, &mut stored, 15).await.expect("three nodes are too few");
    assert!(refused.to_string().contains("the loss of a node"), "{refused}");
}
