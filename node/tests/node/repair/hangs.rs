//! A hung disk must not block work on the node's other disks.

use super::*;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::index::SlotMove;
use tenfour_node::disk::{Faults, FaultyDisk};
use tenfour_node::store::VerifiedRecord;
use tenfour_types::PlacementGroupId;

/// Starts node 15 with two disks that can be made to hang.
async fn start_node_with_two_disks(dir: &Path) -> (Node, [(DiskId, FaultyDisk); 2]) {
    let disk_ids = [15, 16].map(DiskId);
    let disk_dir = |disk_id: DiskId| dir.join(format!("target-{}", disk_id.0));
    let disks = disk_ids.map(|id| (id, FaultyDisk::new(&disk_dir(id))));
    let mut config = NodeConfig::new(CLUSTER, cluster_key(), NodeId(15));
    config.fabric = vec![Endpoint::Shm(dir.join("15.sock")).into()];
    let disk_configs = disk_ids.map(|id| DiskConfig {
        id,
        dir: disk_dir(id),
        capacity_bytes: CAPACITY_BYTES,
        may_create: true,
    });
    (config.disks, config.segment_bytes, config.staging_bytes) =
        (disk_configs.to_vec(), 8 << 20, 16 << 20);
    config.gc.pause_between_rounds = Duration::from_millis(200);
    let disks_for_node = disks.clone();
    let open_disk = move |disk_config: &DiskConfig| {
        Ok(disks_for_node
            .iter()
            .find(|(id, _)| *id == disk_config.id)
            .unwrap()
            .1
            .clone())
    };
    (
        Node::start_with_disks(config, open_disk).await.unwrap(),
        disks,
    )
}

#[test]
fn hung_disk_does_not_block_repair_of_other_disks() {
    run_over_shm(async |provider| {
        let mut cluster = TestCluster::start(provider).await;
        for (object_number, shard_bytes) in object_numbers_and_shard_sizes() {
            cluster.put_object(object_number, shard_bytes).await;
        }
        // Add a node with two disks, with automatic rebalancing paused.
        let (node, disks) = start_node_with_two_disks(cluster.dir.path()).await;
        let disk_ids = disks.each_ref().map(|(id, _)| *id);
        let to_advertised =
            |endpoint: &Endpoint| AdvertisedEndpoint::local(endpoint.clone()).to_string();
        let register_command = ClusterCommand::RegisterNode {
            node: NodeId(15),
            endpoints: node.endpoints().iter().map(to_advertised).collect(),
            rack: "r".to_owned(),
            disks: disk_ids.map(|id| (id, 1)).to_vec(),
        };
        let rate = RebalanceRate {
            max_moving_slots: Some(0),
            max_bytes_per_second: None,
        };
        let admit_command = ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(15)],
        };
        for command in [
            ClusterCommand::SetRebalanceRate { rate },
            register_command,
            admit_command,
        ] {
            cluster
                .metadata
                .cluster_command(command)
                .await
                .unwrap()
                .unwrap();
        }
        cluster.live_nodes.lock().unwrap().insert(15);

        disks.iter().for_each(|(_, disk)| {
            crate::support::wait_until_idle_for(disk, Duration::from_millis(300));
        });
        disks[0].1.set_faults(Faults {
            flush_delay: Duration::from_secs(100),
            ..Faults::default()
        });
        let map = cluster.metadata.refresh_map().await.unwrap();
        let shard_index = ShardIndex::new(0).unwrap();
        let slot_moves = [0, 1].map(PlacementGroupId).into_iter().zip(disk_ids).map(
            |(placement_group, destination_disk)| {
                let source_disk = map
                    .placement_group(placement_group)
                    .unwrap()
                    .slot(shard_index)
                    .disk;
                SlotMove {
                    placement_group,
                    shard_index,
                    source_disk,
                    destination_disk,
                }
            },
        );
        let move_command = ClusterCommand::MoveSlots {
            epoch: map.epoch,
            moves: slot_moves.collect(),
        };
        cluster
            .metadata
            .cluster_command(move_command)
            .await
            .unwrap()
            .unwrap();
        let repair_task = node.start_repair(cluster.metadata.clone());
        let is_move_complete = async |placement_group_id| {
            let map = cluster.metadata.refresh_map().await.unwrap();
            map.placement_group(PlacementGroupId(placement_group_id))
                .unwrap()
                .slot(shard_index)
                .sources
                .is_empty()
        };
        let started_at = Instant::now();
        while !is_move_complete(1).await {
            assert!(
                started_at.elapsed() < 2 * REPAIR_TIMEOUT,
                "repair is blocked by the hung disk"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(!is_move_complete(0).await);
        disks[0].1.set_faults(Faults::default());
        while !is_move_complete(0).await {
            assert!(started_at.elapsed() < 3 * REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        drop(repair_task);
        cluster.live_nodes.lock().unwrap().remove(&15);
        node.shutdown().await;
        cluster.shut_down().await;
    });
}

#[test]
fn hung_disk_does_not_block_gc_of_other_disks() {
    run_over_shm(async |provider| {
        let dir = tempfile::tempdir().unwrap();
        let listen_address = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let (server, metadata) =
            start_metadata_service(&dir.path().join("meta"), listen_address).await;
        let (node, disks) = start_node_with_two_disks(dir.path()).await;
        let lease = metadata.acquire_lease("gone").await.unwrap();
        let stripe_id = lease.allocate_stripe(metadata.index_groups()[0]).id();
        lease.end().await.unwrap();
        let domain = Domain::open(DomainConfig::new(
            provider,
            "writer",
            cluster_key(),
            16 << 20,
        ))
        .unwrap();
        for (disk_id, disk) in &disks {
            let payload = test_payload(9, SHARD_BYTES_MIN);
            let shard_index = ShardIndex::new(3).unwrap();
            let block_crcs = block_sums(&payload);
            let payload_bytes = payload.len() as u32;
            let payload_offset = payload_offset_bytes(payload.len());
            let epoch = metadata.map().epoch;
            let digest = shard_digest(stripe_id, shard_index, payload_bytes, &block_crcs);
            let header = ShardHeader {
                stripe: stripe_id,
                index: shard_index,
                payload_bytes,
                epoch,
                disk: *disk_id,
                digest,
            };
            let mut record_buffer = domain
                .pool()
                .lease(record_bytes(payload.len()))
                .await
                .unwrap();
            assert!(header.write(&block_crcs, crc64, &mut record_buffer[..payload_offset]));
            record_buffer[payload_offset..payload_offset + payload.len()].copy_from_slice(&payload);
            let verify_result =
                VerifiedRecord::verify(record_buffer, payload_offset + payload.len());
            let record = verify_result.unwrap_or_else(|(_, error)| panic!("{error}"));
            node.disk(*disk_id)
                .unwrap()
                .store_async(record)
                .await
                .unwrap();
            crate::support::wait_until_idle_for(disk, Duration::from_millis(300));
        }
        disks[0].1.set_faults(Faults {
            flush_delay: Duration::from_secs(100),
            ..Faults::default()
        });
        let collector = node.start_gc(metadata.clone());
        let shard_count_on_disk =
            |disk_index: usize| node.disk(disks[disk_index].0).unwrap().status().shards;
        let started_at = Instant::now();
        while shard_count_on_disk(1) > 0 {
            assert!(
                started_at.elapsed() < 2 * REPAIR_TIMEOUT,
                "garbage collection is blocked by the hung disk"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(shard_count_on_disk(0), 1);
        disks[0].1.set_faults(Faults::default());
        while shard_count_on_disk(0) > 0 {
            assert!(started_at.elapsed() < 3 * REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        drop(collector);
        node.shutdown().await;
        drop(metadata);
        server.shutdown().await;
    });
}
