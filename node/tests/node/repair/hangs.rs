//! A hung disk must not block work on the node's other disks.

use super::*;
use tenfour_metadata_client::api::cluster::RebalanceRate;
use tenfour_metadata_client::api::index::SlotMove;
use tenfour_node::disk::{Faults, FaultyDisk};
use tenfour_node::store::Verified;
use tenfour_types::GroupId;

/// Starts node 15 with two disks that can be made to hang.
async fn start_on_two_disks(dir: &Path) -> (Node, [(TargetId, FaultyDisk); 2]) {
    let targets = [15, 16].map(TargetId);
    let dir_of = |id: TargetId| dir.join(format!("target-{}", id.0));
    let disks = targets.map(|id| (id, FaultyDisk::new(&dir_of(id))));
    let mut config = NodeConfig::new(CLUSTER, key(), NodeId(15));
    config.fabric = vec![Endpoint::Shm(dir.join("15.sock")).into()];
    let configured = targets.map(|id| TargetConfig {
        id,
        dir: dir_of(id),
        capacity_bytes: CAPACITY_BYTES,
        create: true,
    });
    (config.targets, config.segment_bytes, config.staging_bytes) =
        (configured.to_vec(), 8 << 20, 16 << 20);
    config.collect.pause = Duration::from_millis(200);
    let shared = disks.clone();
    let disk_of = move |target: &TargetConfig| {
        Ok(shared
            .iter()
            .find(|(id, _)| *id == target.id)
            .unwrap()
            .1
            .clone())
    };
    (Node::start_on(config, disk_of).await.unwrap(), disks)
}

#[test]
fn hung_disk_does_not_block_repair_of_other_disks() {
    run(async |provider| {
        let mut cluster = Cluster::start(provider).await;
        for (number, bytes) in object_sizes() {
            cluster.put(number, bytes).await;
        }
        // Add a node with two disks, with automatic rebalancing paused.
        let (node, disks) = start_on_two_disks(cluster.dir.path()).await;
        let targets = disks.each_ref().map(|(id, _)| *id);
        let advertised = |at: &Endpoint| AdvertisedEndpoint::local(at.clone()).to_string();
        let register = ClusterCommand::RegisterNode {
            node: NodeId(15),
            endpoints: node.endpoints().iter().map(advertised).collect(),
            rack: "r".to_owned(),
            targets: targets.map(|id| (id, 1)).to_vec(),
        };
        let rate = RebalanceRate {
            slots: Some(0),
            bytes_per_second: None,
        };
        let admit = ClusterCommand::AdmitNodes {
            nodes: vec![NodeId(15)],
        };
        for command in [ClusterCommand::SetRebalanceRate { rate }, register, admit] {
            cluster.metadata.cluster(command).await.unwrap().unwrap();
        }
        cluster.live_nodes.lock().unwrap().insert(15);

        disks.iter().for_each(|(_, disk)| {
            crate::support::wait_until_idle_for(disk, Duration::from_millis(300));
        });
        disks[0].1.set_faults(Faults {
            flush_delay: Duration::from_secs(100),
            ..Faults::default()
        });
        let (map, index) = (
            cluster.metadata.refresh_map().await.unwrap(),
            ShardIndex::new(0).unwrap(),
        );
        let moves = [0, 1]
            .map(GroupId)
            .into_iter()
            .zip(targets)
            .map(|(group, to)| {
                let from = map.row(group).unwrap().slot(index).target;
                SlotMove {
                    group,
                    index,
                    from,
                    to,
                }
            });
        let moves = ClusterCommand::MoveSlots {
            epoch: map.epoch,
            moves: moves.collect(),
        };
        cluster.metadata.cluster(moves).await.unwrap().unwrap();
        let repair = node.repair(cluster.metadata.clone());
        let is_repaired = async |group| {
            let map = cluster.metadata.refresh_map().await.unwrap();
            map.row(GroupId(group))
                .unwrap()
                .slot(index)
                .sources
                .is_empty()
        };
        let started = Instant::now();
        while !is_repaired(1).await {
            assert!(
                started.elapsed() < 2 * REPAIR_TIMEOUT,
                "repair is blocked by the hung disk"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(!is_repaired(0).await);
        disks[0].1.set_faults(Faults::default());
        while !is_repaired(0).await {
            assert!(started.elapsed() < 3 * REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        drop(repair);
        cluster.live_nodes.lock().unwrap().remove(&15);
        node.shutdown().await;
        cluster.shut_down().await;
    });
}

#[test]
fn hung_disk_does_not_block_gc_of_other_disks() {
    run(async |provider| {
        let dir = tempfile::tempdir().unwrap();
        let listen = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let (server, metadata) = start_metadata(&dir.path().join("meta"), listen).await;
        let (node, disks) = start_on_two_disks(dir.path()).await;
        let lease = metadata.lease("gone").await.unwrap();
        let stripe = lease.stripe(metadata.index_groups()[0]).id();
        lease.end().await.unwrap();
        let domain = Domain::open(DomainConfig::new(provider, "writer", key(), 16 << 20)).unwrap();
        for (target, disk) in &disks {
            let (shard, index) = (payload(9, SHARD_BYTES_MIN), ShardIndex::new(3).unwrap());
            let (sums, payload_bytes, start) = (
                block_sums(&shard),
                shard.len() as u32,
                header_bytes(shard.len()),
            );
            let (epoch, digest) = (
                metadata.map().epoch,
                shard_digest(stripe, index, payload_bytes, &sums),
            );
            let header = ShardHeader {
                stripe,
                index,
                payload_bytes,
                epoch,
                target: *target,
                digest,
            };
            let mut memory = domain
                .pool()
                .lease(record_bytes(shard.len()))
                .await
                .unwrap();
            assert!(header.write(&sums, crc64, &mut memory[..start]));
            memory[start..start + shard.len()].copy_from_slice(&shard);
            let record = Verified::verify(memory, start + shard.len());
            let record = record.unwrap_or_else(|(_, error)| panic!("{error}"));
            node.target(*target)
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
        let collector = node.collect(metadata.clone());
        let copies = |at: usize| node.target(disks[at].0).unwrap().status().shards;
        let started = Instant::now();
        while copies(1) > 0 {
            assert!(
                started.elapsed() < 2 * REPAIR_TIMEOUT,
                "garbage collection is blocked by the hung disk"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(copies(0), 1);
        disks[0].1.set_faults(Faults::default());
        while copies(0) > 0 {
            assert!(started.elapsed() < 3 * REPAIR_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        drop(collector);
        node.shutdown().await;
        drop(metadata);
        server.shutdown().await;
    });
}
