//! Tests that the node serves only peers that belong to the cluster, follow the protocol and have a
//! recent enough cluster map.

use super::*;
use std::sync::Arc;
use tenfour_node::StartError;
use tenfour_placement::{
    ClusterMap, Disk, DiskState, Node as MapNode, NodeState, PlacementGroup, Slot,
};
use tenfour_types::limits::SHARD_BYTES_MIN;
use tenfour_types::{ClusterId, NodeId};

/// Returns a cluster map with one node, one disk and one placement group. The placement group
/// assigns shard 0 to `first_shard_disk`, and all other shards to the test disk.
fn map_at_epoch(epoch: u64, first_shard_disk: DiskId, node_state: NodeState) -> Arc<ClusterMap> {
    let make_slot = |shard_index| Slot {
        disk: if shard_index == 0 {
            first_shard_disk
        } else {
            DISK_ID
        },
        sources: Vec::new(),
    };
    let node_info = MapNode {
        endpoints: Vec::new(),
        rack: "r".to_owned(),
        state: node_state,
    };
    let disk_info = Disk {
        node: NODE,
        weight: 1,
        state: DiskState::Up,
    };
    Arc::new(ClusterMap {
        epoch: Epoch(epoch),
        nodes: [(NODE, node_info)].into(),
        disks: [(DISK_ID, disk_info)].into(),
        groups: vec![PlacementGroup {
            slots: std::array::from_fn(make_slot),
        }],
        ..ClusterMap::default()
    })
}

#[test]
fn requests_are_rejected_on_stale_epoch_or_out_of_service_node() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mut client = fixture.connect_client(provider).await;
        let node = fixture.node();
        let shard_bytes = SHARD_BYTES_MIN;
        // `store_shard` always sends epoch 1.
        node.set_cluster_map(&map_at_epoch(1, DISK_ID, NodeState::Up));
        assert_eq!(client.store_shard(1, shard_bytes).await, Ok(()));
        node.set_cluster_map(&map_at_epoch(2, DISK_ID, NodeState::Up));
        assert_eq!(
            client.store_shard(2, shard_bytes).await,
            Ok(()),
            "an old epoch should be accepted if no shard has been assigned to another disk since"
        );
        node.set_cluster_map(&map_at_epoch(3, DiskId(99), NodeState::Up));
        assert_eq!(
            client.store_shard(3, shard_bytes).await,
            Err(ShardError::StaleEpoch)
        );
        assert_eq!(
            client
                .fetch_at_epoch(2, shard_ref(2, shard_bytes), shard_bytes)
                .await,
            Ok(()),
            "a stored shard should be served at any epoch"
        );
        assert_eq!(
            client
                .fetch_at_epoch(2, shard_ref(3, shard_bytes), shard_bytes)
                .await,
            Err(ShardError::StaleEpoch)
        );
        assert_eq!(
            client
                .fetch_at_epoch(3, shard_ref(3, shard_bytes), shard_bytes)
                .await,
            Err(ShardError::NotFound)
        );
        let unknown_disk_shard = ShardRef {
            disk: DiskId(98),
            ..shard_ref(2, shard_bytes)
        };
        assert_eq!(
            client
                .fetch_at_epoch(2, unknown_disk_shard, shard_bytes)
                .await,
            Err(ShardError::StaleEpoch)
        );
        assert_eq!(
            client
                .fetch_at_epoch(3, unknown_disk_shard, shard_bytes)
                .await,
            Err(ShardError::UnknownDisk)
        );
        node.set_cluster_map(&map_at_epoch(4, DiskId(99), NodeState::Out));
        assert_eq!(
            client
                .fetch_at_epoch(4, shard_ref(2, shard_bytes), shard_bytes)
                .await,
            Err(ShardError::DiskOutOfService)
        );
        assert_eq!(
            client.fetch_and_verify(2, shard_bytes).await,
            Err(ShardError::DiskOutOfService)
        );
    });
}

#[test]
fn protocol_violation_closes_only_that_connection() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mut good_client = fixture.connect_client(provider).await;
        for violation_index in 0..4 {
            let mut bad_client = fixture.connect_client(provider).await;
            let empty_slice = bad_client
                .rdma_domain
                .pool()
                .lease(64)
                .await
                .unwrap()
                .freeze()
                .slice(0..0)
                .unwrap();
            match violation_index {
                0 => drop(
                    bad_client
                        .connection
                        .post_send(Bytes::from_static(b"\x01\xff\xff\xff"))
                        .await,
                ),
                1 => {
                    drop(
                        bad_client
                            .connection
                            .post_write(
                                empty_slice,
                                bad_client.staging_slots[0].subrange(0, 0).unwrap(),
                                Some(9999),
                            )
                            .await,
                    );
                }
                2 => drop(
                    bad_client
                        .connection
                        .post_write(
                            empty_slice,
                            bad_client.staging_slots[0].subrange(0, 0).unwrap(),
                            Some(u32::MAX),
                        )
                        .await,
                ),
                _ => {
                    let shards = vec![shard_ref(1, 64); 257];
                    bad_client
                        .send_message(&ToNode::Verify {
                            request_id: 1,
                            shards,
                        })
                        .await;
                }
            }
            assert_eq!(
                bad_client.next_message().await,
                None,
                "protocol violation {violation_index} must close the connection"
            );
            assert_eq!(good_client.store_shard(violation_index, 4096).await, Ok(()));
            bad_client.staging_slots.clear();
        }
    });
}

#[test]
fn handshake_with_wrong_cluster_or_node_id_is_rejected() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mismatched_hellos =
            [(ClusterId([1; 16]), NODE), (CLUSTER, NodeId(99))].map(|(cluster_id, node)| Hello {
                cluster: cluster_id,
                node,
                will_store: true,
            });
        for hello in mismatched_hellos {
            let error = TestClient::connect(fixture.node(), provider, &hello)
                .await
                .err();
            assert!(matches!(error, Some(ConnectError::Rejected)), "{error:?}");
        }
        let rdma_domain = Domain::open(DomainConfig::new(
            provider,
            "client",
            cluster_key(),
            1 << 20,
        ))
        .unwrap();
        let options = ConnectOptions {
            private_data: b"nonsense".to_vec(),
            timeout: GRANT_TTL,
        };
        let error = rdma_domain
            .connect(&fixture.node().endpoints()[0], options)
            .await
            .err();
        assert!(matches!(error, Some(ConnectError::Rejected)), "{error:?}");
    });
}

#[test]
fn disconnected_clients_leak_no_staging_slots() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        // Each client gets 16 staging slots, which are buffers for incoming shards. The node has
        // only 30 MiB for them. If a disconnected client's slots leaked, the next client would get
        // fewer than 16.
        for round in 0..12_u64 {
            let client = loop {
                let hello = Hello {
                    cluster: CLUSTER,
                    node: NODE,
                    will_store: true,
                };
                match TestClient::connect(fixture.node(), provider, &hello).await {
                    Ok(client) if client.staging_slots.len() == 16 => break client,
                    // The node has not released the previous client's slots yet.
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            };
            for slot_index in 0..round as u16 {
                client
                    .write_to_staging_slot(slot_index, |buffer| {
                        encode_record(buffer, 100 * round + u64::from(slot_index), 40_000, DISK_ID)
                            .1
                    })
                    .await;
            }
            drop(client);
        }
        let mut client = fixture.connect_client(provider).await;
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
    });
}

#[test]
fn twenty_gateways_connect_and_first_three_get_16_staging_slots_each() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start_with_staging_bytes(provider, 96 << 20).await;
        let mut clients = Vec::new();
        for _ in 0..20 {
            clients.push(fixture.connect_client(provider).await);
        }
        let slot_counts: Vec<usize> = clients
            .iter()
            .map(|client| client.staging_slots.len())
            .collect();
        assert!(
            slot_counts.starts_with(&[16, 16, 16]) && slot_counts.iter().all(|slots| *slots > 0),
            "{slot_counts:?}"
        );
        for (shard_number, client) in (0..).zip(&mut clients) {
            assert_eq!(client.store_shard(shard_number, 4096).await, Ok(()));
        }
    });
}

#[test]
fn too_many_staging_slots_per_peer_is_a_config_error() {
    run_over_each_provider(|provider| async move {
        let dir = tempfile::tempdir().unwrap();
        let mut config = test_node_config(&dir, provider);
        config.slots_per_peer = u16::MAX;
        assert!(
            matches!(Node::start(config).await, Err(StartError::Config(reason)) if reason.contains("slots"))
        );
    });
}
