//! Tests of backups-only mode, in which a node runs without a metadata service. It serves metadata
//! backups to the restore tool, and rejects all other peers.

use super::*;
use std::io::Read;
use std::sync::Arc;
use tenfour_erasure::{block_sums, crc64};
use tenfour_metadata_client::backup::{
    Catalogue, ChunkSealer, GroupSnapshot, chunk_shape, chunk_stripe_id, stripe_id_with_shape,
};
use tenfour_node::offline_recovery::{IncompleteBackup, NodeAddress, RecoveryDisks};
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS};
use tenfour_types::record::{payload_offset_bytes, shard_digest};
use tenfour_types::{LeaseId, MetaGroupId, Shape, ShardIndex, StripeId};

/// Erasure-codes `stripe_data` as one stripe, and stores the shards on the node's only disk. Skips
/// the first `lost_shard_count` shards to simulate their loss.
async fn store_stripe(
    client: &mut TestClient,
    stripe_id: StripeId,
    mut stripe_data: Vec<u8>,
    lost_shard_count: usize,
) {
    let shape = chunk_shape(stripe_id).unwrap();
    let shard_bytes = shape.shard_bytes(stripe_data.len());
    stripe_data.resize(shard_bytes * DATA_SHARDS, 0);
    let mut parity_buffer = vec![0; shard_bytes * PARITY_SHARDS];
    let data_shards: Vec<&[u8]> = stripe_data.chunks(shard_bytes).collect();
    let mut parity_shards: Vec<&mut [u8]> = parity_buffer.chunks_mut(shard_bytes).collect();
    let data_shards = data_shards.as_slice().try_into().unwrap();
    let parity_shards = parity_shards
        .as_mut_slice()
        .try_into()
        .expect("expected four parity shards");
    tenfour_erasure::best_codec()
        .encode(data_shards, parity_shards, None)
        .unwrap();
    for (shard_index, payload) in ShardIndex::all()
        .zip(
            stripe_data
                .chunks(shard_bytes)
                .chain(parity_buffer.chunks(shard_bytes)),
        )
        .filter(|(index, _)| shape.stores_shard(*index))
        .skip(lost_shard_count)
    {
        let block_crcs = block_sums(payload);
        let payload_bytes = shard_bytes as u32;
        let digest = shard_digest(stripe_id, shard_index, payload_bytes, &block_crcs);
        let header = ShardHeader {
            stripe: stripe_id,
            index: shard_index,
            payload_bytes,
            epoch: Epoch(1),
            disk: DISK_ID,
            digest,
        };
        let payload_offset = payload_offset_bytes(shard_bytes);
        let fill_buffer = |buffer: &mut Buffer| {
            assert!(header.write(&block_crcs, crc64, &mut buffer[..payload_offset]));
            buffer[payload_offset..payload_offset + shard_bytes].copy_from_slice(payload);
            payload_offset + shard_bytes
        };
        client.write_to_staging_slot(0, fill_buffer).await;
        assert_eq!(client.next_store_result().await.unwrap(), (0, Ok(())));
    }
}

#[test]
fn backups_only_node_serves_restore_and_rejects_gateways() {
    run_over_each_provider(async |provider| {
        let mut fixture = NodeFixture::start(provider).await;
        let group_snapshot = GroupSnapshot {
            group: MetaGroupId(0),
            applied_index: 3,
            first_chunk_number: 1,
            chunk_count: 1,
            bytes: 9,
        };
        let catalogue = Catalogue {
            cluster: CLUSTER,
            number: 7,
            created_ms: 1,
            snapshots: vec![group_snapshot],
        };
        let mut client = fixture.connect_client(provider).await;
        let sealer = ChunkSealer::new(&cluster_key(), CLUSTER);
        for (chunk_number, chunk_content) in [(1, b"the state".to_vec()), (0, catalogue.to_bytes())]
        {
            let stripe_id = chunk_stripe_id(7, chunk_number);
            store_stripe(
                &mut client,
                stripe_id,
                sealer.seal(stripe_id, &chunk_content).unwrap(),
                0,
            )
            .await;
        }
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
        drop(client);
        for backups_only in [false, true] {
            fixture.config.backups_only = backups_only;
            fixture.restart_node().await;
            let gateway_hello = Hello {
                cluster: CLUSTER,
                node: NODE,
                will_store: true,
            };
            let connect_result =
                TestClient::connect(fixture.node(), provider, &gateway_hello).await;
            assert_eq!(
                matches!(connect_result, Err(ConnectError::Rejected)),
                backups_only
            );
            let endpoints = fixture.node().endpoints().to_vec();
            let unreachable_endpoint = Endpoint::Shm("/nowhere/node.sock".into());
            let node_addresses = [
                ("reachable", endpoints),
                ("unreachable", vec![unreachable_endpoint]),
            ]
            .map(|(name, endpoints)| NodeAddress {
                name: name.to_owned(),
                endpoints,
            });
            let (recovery_disks, connect_failures) =
                RecoveryDisks::from_nodes(CLUSTER, cluster_key(), &node_addresses)
                    .await
                    .unwrap();
            assert_eq!(
                (
                    recovery_disks.disk_count(),
                    connect_failures.len(),
                    connect_failures[0].0.as_str()
                ),
                (1, 1, "unreachable")
            );
            let recovery_disks = Arc::new(recovery_disks);
            let catalogue = catalogue.clone();
            let read_task = tokio::task::spawn_blocking(move || {
                let backups = recovery_disks.list_backups();
                assert_eq!((backups.len(), backups[0].number), (1, 7));
                assert_eq!(backups[0].backup.as_ref().unwrap().catalogue, catalogue);
                let mut snapshot_bytes = Vec::new();
                recovery_disks
                    .snapshot_reader(7, &group_snapshot)
                    .read_to_end(&mut snapshot_bytes)
                    .unwrap();
                assert_eq!(snapshot_bytes, b"the state");
                let used_ids = recovery_disks.scan_used_ids();
                assert_eq!(
                    (used_ids.highest_lease_id, used_ids.highest_backup_number),
                    (LeaseId(5), 7)
                );
                assert_eq!(used_ids.disks, [(NODE, DISK_ID)]);
                assert_eq!(
                    recovery_disks.shards().count(),
                    1,
                    "backup shards must not be listed as object shards"
                );
            });
            read_task.await.unwrap();
        }
    });
}

#[test]
fn backup_in_8_plus_4_stripes_survives_four_lost_shards_but_not_five() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mut client = fixture.connect_client(provider).await;
        let snapshot_content: Vec<u8> =
            (0..50_000_u32).map(|number| (number % 251) as u8).collect();
        let group_snapshot = GroupSnapshot {
            group: MetaGroupId(0),
            applied_index: 3,
            first_chunk_number: 1,
            chunk_count: 1,
            bytes: 50_000,
        };
        for (backup_number, lost_shard_count) in [(7, 4), (8, 5)] {
            let sealer = ChunkSealer::new(&cluster_key(), CLUSTER);
            let catalogue = Catalogue {
                cluster: CLUSTER,
                number: backup_number,
                created_ms: 1,
                snapshots: vec![group_snapshot],
            };
            for (chunk_number, chunk_content, lost_shard_count) in [
                (1, snapshot_content.clone(), lost_shard_count),
                (0, catalogue.to_bytes(), 4),
            ] {
                let stripe_id = stripe_id_with_shape(
                    chunk_stripe_id(backup_number, chunk_number),
                    Shape::new(8).unwrap(),
                );
                store_stripe(
                    &mut client,
                    stripe_id,
                    sealer.seal(stripe_id, &chunk_content).unwrap(),
                    lost_shard_count,
                )
                .await;
            }
        }
        let address = NodeAddress {
            name: "node".to_owned(),
            endpoints: fixture.node().endpoints().to_vec(),
        };
        let (recovery_disks, _) = RecoveryDisks::from_nodes(CLUSTER, cluster_key(), &[address])
            .await
            .unwrap();
        let read_task = tokio::task::spawn_blocking(move || {
            let recovery_disks = Arc::new(recovery_disks);
            let mut restored_bytes = Vec::new();
            let backups = recovery_disks.list_backups();
            assert!(matches!(
                backups[0].backup,
                Err(IncompleteBackup::MissingChunks { chunks: 1 })
            ));
            assert!(backups[1].backup.is_ok());
            recovery_disks
                .snapshot_reader(7, &group_snapshot)
                .read_to_end(&mut restored_bytes)
                .unwrap();
            assert!(restored_bytes == snapshot_content);
            assert!(
                recovery_disks
                    .snapshot_reader(8, &group_snapshot)
                    .read_to_end(&mut restored_bytes)
                    .is_err()
            );
        });
        read_task.await.unwrap();
    });
}
