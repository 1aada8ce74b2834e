//! Tests of storing and fetching shards, including concurrent requests and error responses.
//!
//! A client stores a shard by writing its record (header and payload) into a staging slot, which is
//! a buffer on the node.

use super::*;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tenfour_node::store::{FIRST_RECORD_OFFSET, ShardKey, segment_file_name};
use tenfour_placement::ClusterMap;
use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_BYTES_MIN, TOTAL_SHARDS};
use tenfour_types::record::{BLOCK_TABLE_OFFSET, payload_offset_bytes, record_bytes};
use tenfour_types::{
    Digest, LeaseId, MetaGroupId, PlacementGroupId, ShardIndex, StripeId, StripeRow,
};

/// Returns the metadata row of a stripe whose shards are not stored anywhere.
fn lost_stripe_row() -> StripeRow {
    StripeRow {
        id: StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: 1,
        },
        group: PlacementGroupId(0),
        epoch: Epoch(1),
        data_bytes: 1,
        live_bytes: 1,
        digests: [Digest([0; 16]); TOTAL_SHARDS],
        overrides: Vec::new(),
    }
}

#[test]
fn shard_round_trips_and_survives_restart() {
    run_over_each_provider(async |provider| {
        let mut fixture = NodeFixture::start(provider).await;
        fixture.node().set_cluster_map(&Arc::new(ClusterMap {
            epoch: Epoch(6),
            ..ClusterMap::default()
        }));
        let mut client = fixture.connect_client(provider).await;
        assert_eq!(
            (client.staging_slots.len(), client.map_epoch),
            (16, Epoch(6))
        );
        let shard_sizes = [SHARD_BYTES_MIN, 64, 100_032, SHARD_BYTES_MAX];
        for (shard_number, shard_bytes) in shard_sizes.into_iter().enumerate() {
            assert_eq!(
                client.store_shard(shard_number as u64, shard_bytes).await,
                Ok(())
            );
        }
        for is_restarted in [false, true] {
            for (shard_number, shard_bytes) in shard_sizes.into_iter().enumerate() {
                assert_eq!(
                    client
                        .fetch_and_verify(shard_number as u64, shard_bytes)
                        .await,
                    Ok(()),
                    "after restart: {is_restarted}"
                );
            }
            let block_bytes = CRC_BLOCK_BYTES as u32;
            let (fetched_bytes, _) = client
                .fetch_range(
                    shard_ref(3, SHARD_BYTES_MAX),
                    7 * block_bytes,
                    3 * block_bytes,
                )
                .await
                .unwrap();
            assert!(
                fetched_bytes
                    == test_payload(3, SHARD_BYTES_MAX)
                        [7 * block_bytes as usize..10 * block_bytes as usize]
            );
            if !is_restarted {
                fixture.restart_node().await;
                client = fixture.connect_client(provider).await;
            }
        }
        fixture.node.take().unwrap().shutdown().await;
    });
}

#[test]
fn concurrent_shard_writes_share_flushes() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mut client = fixture.connect_client(provider).await;
        for round in 0..4 {
            for slot_index in 0..16_u16 {
                let shard_number = round * 100 + u64::from(slot_index);
                client
                    .write_to_staging_slot(slot_index, |buffer| {
                        encode_record(buffer, shard_number, SHARD_BYTES_MIN, DISK_ID).1
                    })
                    .await;
            }
            let mut acknowledged_slots = Vec::new();
            for _ in 0..16 {
                let (slot_index, result) = client.next_store_result().await.unwrap();
                assert_eq!(result, Ok(()));
                acknowledged_slots.push(slot_index);
            }
            acknowledged_slots.sort_unstable();
            assert_eq!(acknowledged_slots, (0..16).collect::<Vec<_>>());
        }
        let [status] = &fixture.node().disk_statuses()[..] else {
            panic!("expected exactly one disk")
        };
        assert_eq!((status.shards, status.healthy), (64, true));
        assert!(
            (1..=64).contains(&status.flushes),
            "{} flushes",
            status.flushes
        );
    });
}

#[test]
fn concurrent_fetches_all_complete() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mut client = fixture.connect_client(provider).await;
        for shard_number in 0..4 {
            assert_eq!(
                client.store_shard(shard_number, SHARD_BYTES_MAX).await,
                Ok(())
            );
        }
        // Send more fetches than the node can buffer at once.
        let shard_bytes = SHARD_BYTES_MAX;
        let mut write_grants = Vec::new();
        for request_id in 0..40_u32 {
            let buffer = client.rdma_domain.pool().lease(shard_bytes).await.unwrap();
            let grant = client
                .connection
                .grant_write(buffer, 0..shard_bytes, GRANT_TTL)
                .unwrap();
            let shard = shard_ref(u64::from(request_id % 4), shard_bytes);
            client
                .send_message(&ToNode::Fetch {
                    request_id,
                    shard,
                    offset: 0,
                    bytes: shard_bytes as u32,
                    destination: grant.remote(),
                })
                .await;
            write_grants.push(Some(grant));
        }
        for _ in 0..40 {
            let Some(FromNode::Fetched { request_id, result }) = client.next_message().await else {
                panic!("expected Fetched")
            };
            assert!(result.is_ok());
            let received_buffer = write_grants[request_id as usize]
                .take()
                .unwrap()
                .seal()
                .await;
            assert!(
                received_buffer[..] == test_payload(u64::from(request_id % 4), shard_bytes)[..]
            );
        }
    });
}

#[test]
fn invalid_request_returns_error_and_staging_slot_stays_usable() {
    run_over_each_provider(async |provider| {
        let fixture = NodeFixture::start(provider).await;
        let mut client = fixture.connect_client(provider).await;
        assert_eq!(
            client.store_shard_on_disk(1, 4096, DiskId(99)).await,
            Err(ShardError::UnknownDisk)
        );
        let encode_with_flipped_bit = |offset: usize| {
            move |buffer: &mut Buffer| {
                let (_, length) = encode_record(buffer, 1, 4096, DISK_ID);
                buffer[offset] ^= 1;
                length
            }
        };
        for (offset, expected_error) in [
            (70, ShardError::Malformed),
            (130, ShardError::ChecksumMismatch),
            (2000, ShardError::ChecksumMismatch),
        ] {
            client
                .write_to_staging_slot(0, encode_with_flipped_bit(offset))
                .await;
            assert_eq!(
                client.next_store_result().await,
                Some((0, Err(expected_error)))
            );
        }
        for length in [0, 1, 127, 500] {
            client
                .write_to_staging_slot(0, |buffer| {
                    encode_record(buffer, 1, 4096, DISK_ID);
                    length
                })
                .await;
            assert_eq!(
                client.next_store_result().await,
                Some((0, Err(ShardError::Malformed)))
            );
        }
        assert_eq!(
            client
                .fetch_range(shard_ref(1, 4096), 0, 4096)
                .await
                .unwrap_err(),
            ShardError::NotFound
        );
        assert_eq!(client.store_shard(1, 4096).await, Ok(()));
        // Send a zero-length write. The staging slot still holds the previous record, which must
        // not be accepted as a new one.
        client
            .connection
            .write(
                client
                    .rdma_domain
                    .pool()
                    .lease(4096)
                    .await
                    .unwrap()
                    .freeze()
                    .slice(0..0)
                    .unwrap(),
                client.staging_slots[0].subrange(0, 0).unwrap(),
                Some(0),
            )
            .await
            .unwrap();
        assert_eq!(
            client.next_store_result().await,
            Some((0, Err(ShardError::Malformed)))
        );
        let unknown_disk_shard = ShardRef {
            disk: DiskId(99),
            ..shard_ref(1, 4096)
        };
        assert_eq!(
            client
                .fetch_range(unknown_disk_shard, 0, 4096)
                .await
                .unwrap_err(),
            ShardError::UnknownDisk
        );
        assert_eq!(
            client
                .fetch_range(shard_ref(1, 4096), 64, 4032)
                .await
                .unwrap_err(),
            ShardError::Malformed
        );
        let wrong_digest_shard = ShardRef {
            digest: tenfour_types::Digest([0; 16]),
            ..shard_ref(1, 4096)
        };
        assert_eq!(
            client
                .fetch_range(wrong_digest_shard, 0, 4096)
                .await
                .unwrap_err(),
            ShardError::NotFound
        );
        let request_id = client.next_request_id();
        client
            .send_message(&ToNode::Verify {
                request_id,
                shards: vec![shard_ref(1, 4096), shard_ref(2, 4096), unknown_disk_shard],
            })
            .await;
        let results = vec![
            Ok(()),
            Err(ShardError::NotFound),
            Err(ShardError::UnknownDisk),
        ];
        assert_eq!(
            client.next_message().await,
            Some(FromNode::Verified {
                request_id,
                results
            })
        );
        client
            .send_message(&ToNode::Verify {
                request_id,
                shards: Vec::new(),
            })
            .await;
        assert_eq!(
            client.next_message().await,
            Some(FromNode::Verified {
                request_id,
                results: Vec::new()
            })
        );
        // Repair is not running on this node, so the node rejects requests to reconstruct a shard.
        let stripe_row = Box::new(lost_stripe_row());
        let shard_index = ShardIndex::new(2).unwrap();
        let buffer = client.rdma_domain.pool().lease(4096).await.unwrap();
        let grant = client
            .connection
            .grant_write(buffer, 0..SHARD_BYTES_MIN, GRANT_TTL)
            .unwrap();
        let error_response = |error| {
            Some(FromNode::Fetched {
                request_id,
                result: Err(error),
            })
        };
        let shard_destination = grant.remote();
        client
            .send_message(&ToNode::Reconstruct {
                request_id,
                stripe_row: stripe_row.clone(),
                index: shard_index,
                destination: shard_destination,
            })
            .await;
        assert_eq!(
            client.next_message().await,
            error_response(ShardError::Overloaded)
        );
        let too_small_destination = shard_destination.subrange(0, 64).unwrap();
        client
            .send_message(&ToNode::Reconstruct {
                request_id,
                stripe_row,
                index: shard_index,
                destination: too_small_destination,
            })
            .await;
        assert_eq!(
            client.next_message().await,
            error_response(ShardError::Malformed)
        );
        client.send_message(&ToNode::Status { request_id }).await;
        assert_eq!(
            client.next_message().await,
            Some(FromNode::Status {
                request_id,
                disks: fixture.node().disk_statuses()
            })
        );
    });
}

#[test]
fn unverified_fetch_skips_payload_check_until_shard_is_marked_damaged() {
    run_over_each_provider(async |provider| {
        let shard_bytes = 40_000;
        let fixture = NodeFixture::start(provider).await;
        let disk_store = fixture.node().disk(DISK_ID).unwrap();
        let mut client = fixture.connect_client(provider).await;
        for shard_number in [1, 2] {
            assert_eq!(client.store_shard(shard_number, shard_bytes).await, Ok(()));
        }
        let expected_payload_and_checksums = (
            test_payload(1, shard_bytes),
            tenfour_erasure::block_sums(&test_payload(1, shard_bytes)).to_vec(),
        );
        let (payload, checksums) = client
            .fetch_unverified(shard_ref(1, shard_bytes), shard_bytes)
            .await
            .unwrap();
        assert!((payload, checksums.block_sums) == expected_payload_and_checksums);

        let segment_path = fixture.config.disks[0].dir.join(segment_file_name(0));
        let segment_file = File::options()
            .read(true)
            .write(true)
            .open(segment_path)
            .unwrap();
        let flip_bit = |offset_from_first_record: usize| {
            let mut byte = [0];
            let file_offset = u64::from(FIRST_RECORD_OFFSET) + offset_from_first_record as u64;
            segment_file.read_exact_at(&mut byte, file_offset).unwrap();
            segment_file
                .write_all_at(&[byte[0] ^ 8], file_offset)
                .unwrap();
        };
        flip_bit(payload_offset_bytes(shard_bytes) + 20_000);
        let (payload, checksums) = client
            .fetch_unverified(shard_ref(1, shard_bytes), shard_bytes)
            .await
            .unwrap();
        assert!(
            payload != expected_payload_and_checksums.0
                && checksums.block_sums == expected_payload_and_checksums.1
        );
        assert_eq!(disk_store.damaged_keys(), []);
        let request_id = client.next_request_id();
        let shards = vec![shard_ref(1, shard_bytes)];
        client
            .send_message(&ToNode::Verify { request_id, shards })
            .await;
        let results = vec![Err(ShardError::Damaged)];
        assert_eq!(
            client.next_message().await,
            Some(FromNode::Verified {
                request_id,
                results
            })
        );
        assert_eq!(
            disk_store.damaged_keys(),
            [ShardKey::from(&shard_ref(1, shard_bytes))]
        );
        assert_eq!(
            client
                .fetch_unverified(shard_ref(1, shard_bytes), shard_bytes)
                .await
                .unwrap_err(),
            ShardError::Damaged
        );
        // Store the shard again, as repair would.
        assert_eq!(client.store_shard(1, shard_bytes).await, Ok(()));
        assert!(
            client
                .fetch_unverified(shard_ref(1, shard_bytes), shard_bytes)
                .await
                .unwrap()
                .0
                == expected_payload_and_checksums.0
        );
        assert_eq!(disk_store.damaged_keys(), []);

        // Even for an unverified fetch, the node checks the header and the block checksum table.
        flip_bit(record_bytes(shard_bytes) + BLOCK_TABLE_OFFSET + 3);
        assert_eq!(
            client
                .fetch_unverified(shard_ref(2, shard_bytes), shard_bytes)
                .await
                .unwrap_err(),
            ShardError::Damaged
        );
        assert_eq!(
            disk_store.damaged_keys(),
            [ShardKey::from(&shard_ref(2, shard_bytes))]
        );
    });
}
