//! Tests of repair, scrub and garbage collection. They run 14 nodes in one process, with the real
//! transport, disks and metadata service.

mod backups;
mod garbage;
mod hangs;
mod helpers;
mod homes;
mod scrub;
mod spread;

use crate::support::{CLUSTER, test_payload};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tenfour_erasure::{block_sums, crc64};
use tenfour_metadata::{MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::api::cluster::{ClusterSuccess, Heartbeat};
use tenfour_metadata_client::api::{
    Bucket, ClusterCommand, Envelope, IndexCommand, IndexQuery, IndexResponse, Precondition, User,
};
use tenfour_metadata_client::{Lease, Metadata, MetadataClientOptions};
use tenfour_node::store::ShardKey;
use tenfour_node::{DiskConfig, Node, NodeConfig, ScrubConfig};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_rdma::{
    AdvertisedEndpoint, ClusterKey, ConnectOptions, Connection, Domain, DomainConfig, Endpoint,
    Provider, Received,
};
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, SHARD_BYTES_MIN, TOTAL_SHARDS};
use tenfour_types::record::{ShardHeader, payload_offset_bytes, record_bytes, shard_digest};
use tenfour_types::shard_service::{DiskStatus, FromNode, Hello, ShardError};
use tenfour_types::{
    Body, BucketName, DiskId, ETag, Extent, Headers, Manifest, NodeId, ObjectKey,
    PlacementOverride, ShardIndex, StripeId, StripeRow, Wire,
};

const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// A node that sends no heartbeat for this long is marked down. The timeout is well above the
/// heartbeat delays on a busy machine.
const NODE_DOWN_TIMEOUT: Duration = Duration::from_secs(4);

const ROOT_ACCESS_KEY: &str = "root";

const CAPACITY_BYTES: u64 = 64 << 20;

fn cluster_key() -> ClusterKey {
    ClusterKey::from_bytes([3; 32])
}

/// Starts an empty metadata service.
async fn start_metadata_service(
    dir: &Path,
    listen_address: SocketAddr,
) -> (MetadataServer, Metadata) {
    let config = MetadataServerConfig {
        node_down_after: NODE_DOWN_TIMEOUT,
        node_out_after: None,
        may_bootstrap: true,
        root_user: Some(User {
            access_key: ROOT_ACCESS_KEY.to_owned(),
            secret_key: "secret".to_owned(),
            display_name: "root".to_owned(),
            enabled: true,
            root: true,
        }),
        ..MetadataServerConfig::new(
            1,
            CLUSTER,
            cluster_key(),
            [(1, listen_address)].into(),
            listen_address,
            dir.to_owned(),
        )
    };
    let metadata_server = MetadataServer::start(config).await.unwrap();
    loop {
        match Metadata::connect(MetadataClientOptions::new(
            CLUSTER,
            cluster_key(),
            vec![listen_address],
        ))
        .await
        {
            Ok(metadata) if !metadata.index_groups().is_empty() => {
                return (metadata_server, metadata);
            }
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// A node, and a connection for writing shards to it.
struct RunningNode {
    node: Node,
    connection: Connection,
    staging_slots: Vec<tenfour_rdma::Remote>,
}

struct TestCluster {
    dir: tempfile::TempDir,
    provider: Provider,
    metadata_server: MetadataServer,
    metadata: Metadata,
    writer_lease: Lease,
    bucket: Bucket,
    rdma_domain: Domain,
    nodes: BTreeMap<u32, RunningNode>,
    /// Nodes for which heartbeats are sent.
    live_nodes: Arc<Mutex<BTreeSet<u32>>>,
    /// Nodes that report their disks as full.
    full_nodes: Arc<Mutex<BTreeSet<u32>>>,
    heartbeat_task: tokio::task::JoinHandle<()>,
    /// Scrub settings for nodes started from now on.
    scrub_config: ScrubConfig,
}

impl TestCluster {
    async fn start(provider: Provider) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen_address = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let (metadata_server, metadata) =
            start_metadata_service(&dir.path().join("meta"), listen_address).await;
        let bucket_name = BucketName::new("bucket").unwrap();
        let create_bucket_command = ClusterCommand::CreateBucket {
            name: bucket_name,
            owner_access_key: ROOT_ACCESS_KEY.to_owned(),
            created_ms: 1,
        };
        let ClusterSuccess::Bucket(bucket) = metadata
            .cluster_command(create_bucket_command)
            .await
            .unwrap()
            .unwrap()
        else {
            panic!()
        };
        metadata.refresh_config().await.unwrap();
        let writer_lease = metadata.acquire_lease("test").await.unwrap();
        let rdma_domain = Domain::open(DomainConfig::new(
            provider,
            "writer",
            cluster_key(),
            64 << 20,
        ))
        .unwrap();
        let nodes = BTreeMap::new();
        let live_nodes = Arc::<Mutex<BTreeSet<u32>>>::default();
        let full_nodes = Arc::<Mutex<BTreeSet<u32>>>::default();
        let heartbeat_task = tokio::spawn(send_heartbeats(
            metadata.clone(),
            Arc::clone(&live_nodes),
            Arc::clone(&full_nodes),
        ));
        let scrub_config = ScrubConfig::default();
        let mut cluster = Self {
            dir,
            provider,
            metadata_server,
            metadata,
            writer_lease,
            bucket,
            rdma_domain,
            nodes,
            live_nodes,
            full_nodes,
            heartbeat_task,
            scrub_config,
        };
        for node_number in 1..=14 {
            cluster.start_node(node_number, node_number).await;
        }
        let build_command = ClusterCommand::BuildPlacementGroups { count: Some(8) };
        cluster
            .metadata
            .cluster_command(build_command)
            .await
            .unwrap()
            .unwrap();
        cluster.metadata.refresh_map().await.unwrap();
        cluster
    }

    fn disk_dir(&self, node_number: u32) -> std::path::PathBuf {
        self.dir.path().join(format!("target-{node_number}"))
    }

    /// Starts a node with one disk, and registers the node.
    async fn start_node(&mut self, node_number: u32, disk_number: u32) {
        let map = self.metadata.refresh_map().await.unwrap();
        let mut config = NodeConfig::new(CLUSTER, cluster_key(), NodeId(node_number));
        let endpoint = match self.provider {
            Provider::Shm => Endpoint::Shm(self.dir.path().join(format!("{node_number}.sock"))),
            _ => "tcp:127.0.0.1:0".parse().unwrap(),
        };
        config.fabric = vec![endpoint.into()];
        let dir = self.disk_dir(node_number);
        std::fs::create_dir_all(&dir).unwrap();
        let id = DiskId(disk_number);
        let may_create = !map.disks.contains_key(&DiskId(disk_number));
        config.disks = vec![DiskConfig {
            id,
            dir,
            capacity_bytes: CAPACITY_BYTES,
            may_create,
        }];
        config.segment_bytes = 8 << 20;
        config.staging_bytes = 16 << 20;
        config.gc.pause_between_rounds = Duration::from_millis(200);
        config.scrub = self.scrub_config;
        let node = Node::start(config).await.unwrap();
        let endpoints = node.endpoints().iter();
        let register_command = ClusterCommand::RegisterNode {
            node: NodeId(node_number),
            endpoints: endpoints
                .map(|endpoint| AdvertisedEndpoint::local(endpoint.clone()).to_string())
                .collect(),
            rack: "r".to_owned(),
            disks: vec![(id, 1)],
        };
        self.metadata
            .cluster_command(register_command)
            .await
            .unwrap()
            .unwrap();
        let hello = Hello {
            cluster: CLUSTER,
            node: NodeId(node_number),
            will_store: true,
        };
        let options = ConnectOptions {
            private_data: hello.to_bytes(),
            timeout: Duration::from_secs(5),
        };
        let connection = self
            .rdma_domain
            .connect(&node.endpoints()[0], options)
            .await
            .unwrap();
        let Some(FromNode::Slots {
            slots: staging_slots,
            ..
        }) = next_message(&connection).await
        else {
            panic!()
        };
        self.nodes.insert(
            node_number,
            RunningNode {
                node,
                connection,
                staging_slots,
            },
        );
        self.live_nodes.lock().unwrap().insert(node_number);
    }

    async fn stop_node(&mut self, node_number: u32) {
        self.live_nodes.lock().unwrap().remove(&node_number);
        self.nodes
            .remove(&node_number)
            .unwrap()
            .node
            .shutdown()
            .await;
    }

    /// Stops or resumes the nodes' heartbeats, and waits until the cluster map shows the nodes as
    /// down or up.
    async fn set_heartbeats(&self, node_numbers: [u32; 2], is_enabled: bool) {
        for node_number in node_numbers {
            let mut live_nodes = self.live_nodes.lock().unwrap();
            let _ = if is_enabled {
                live_nodes.insert(node_number)
            } else {
                live_nodes.remove(&node_number)
            };
        }
        let expected_state = if is_enabled {
            NodeState::Up
        } else {
            NodeState::Down
        };
        let started_at = Instant::now();
        loop {
            let map = self.metadata.refresh_map().await.unwrap();
            if node_numbers
                .iter()
                .all(|node_number| map.nodes[&NodeId(*node_number)].state == expected_state)
            {
                return;
            }
            assert!(started_at.elapsed() < REPAIR_TIMEOUT, "{expected_state:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Writes a single-stripe object. If a shard's home disk is unusable, the shard is stored on
    /// the home disk of the next shard index.
    async fn put_object(&mut self, object_number: u64, shard_bytes: usize) {
        self.put_object_with_modified_shards(object_number, shard_bytes, |_| {})
            .await;
    }

    /// Like `put_object`, but applies `modify_shards` to the shards before their checksums are
    /// computed.
    async fn put_object_with_modified_shards(
        &mut self,
        object_number: u64,
        shard_bytes: usize,
        modify_shards: impl FnOnce(&mut [Vec<u8>]),
    ) {
        let map = self.metadata.refresh_map().await.unwrap();
        let object_key = ObjectKey::new(&format!("object-{object_number}")).unwrap();
        let meta_group = self.metadata.group_of(self.bucket.id, &object_key);
        let mut stripe_ticket = self.writer_lease.allocate_stripe(meta_group);
        let placement_group_id =
            tenfour_types::PlacementGroupId((object_number % map.groups.len() as u64) as u32);
        let data_shards: Vec<Vec<u8>> = (0..DATA_SHARDS as u64)
            .map(|shard_index| test_payload(object_number * 100 + shard_index, shard_bytes))
            .collect();
        let mut parity_shards = vec![vec![0; shard_bytes]; PARITY_SHARDS];
        let data_slices: Vec<&[u8]> = data_shards.iter().map(Vec::as_slice).collect();
        let mut parity_slices: Vec<&mut [u8]> =
            parity_shards.iter_mut().map(Vec::as_mut_slice).collect();
        let codec = tenfour_erasure::best_codec();
        let data_inputs = data_slices.as_slice().try_into().unwrap();
        let parity_outputs = parity_slices.as_mut_slice();
        codec
            .encode(data_inputs, parity_outputs.try_into().unwrap(), None)
            .unwrap();
        let mut shards: Vec<Vec<u8>> = data_shards.into_iter().chain(parity_shards).collect();
        modify_shards(&mut shards);
        let mut row = StripeRow {
            id: stripe_ticket.id(),
            group: placement_group_id,
            epoch: map.epoch,
            data_bytes: (shard_bytes * DATA_SHARDS) as u32,
            live_bytes: 0,
            digests: [tenfour_types::Digest([0; 16]); TOTAL_SHARDS],
            overrides: Vec::new(),
        };
        for (shard_index, payload) in ShardIndex::all().zip(&shards) {
            let block_crcs = block_sums(payload);
            let digest = shard_digest(row.id, shard_index, shard_bytes as u32, &block_crcs);
            row.digests[shard_index.get()] = digest;
            let home_disk = map.home_disk_of(&row, shard_index).unwrap();
            let destination_disk = if map.is_usable(home_disk) {
                home_disk
            } else {
                let next_index = ShardIndex::new((shard_index.get() + 1) % TOTAL_SHARDS).unwrap();
                map.home_disk_of(&row, next_index).unwrap()
            };
            if destination_disk != home_disk {
                row.overrides.push(PlacementOverride {
                    index: shard_index,
                    disk: destination_disk,
                });
            }
            let header = ShardHeader {
                stripe: row.id,
                index: shard_index,
                payload_bytes: shard_bytes as u32,
                epoch: map.epoch,
                disk: destination_disk,
                digest,
            };
            self.store_shard(
                &header,
                &block_crcs,
                payload,
                map.node_of(destination_disk).unwrap().0,
            )
            .await;
        }
        let command_ticket = self.writer_lease.allocate_command();
        let command_id = command_ticket.id();
        let object_bytes = row.data_bytes;
        let extent = Extent {
            stripe: row.id,
            offset: 0,
            bytes: object_bytes,
        };
        let manifest = Manifest {
            version: command_id,
            size: u64::from(object_bytes),
            etag: ETag {
                md5: [1; 16],
                parts: None,
            },
            modified_ms: 1,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Extents(vec![extent]),
        };
        let put_command = IndexCommand::PutObject {
            bucket: self.bucket.id,
            key: object_key,
            precondition: Precondition::None,
            manifest,
            stripes: vec![row],
        };
        stripe_ticket.mark_commit_sent();
        let envelope = Envelope {
            id: command_id,
            config_version: self.metadata.config().version,
            command: put_command,
        };
        self.metadata
            .commit(meta_group, envelope)
            .await
            .unwrap()
            .unwrap();
        command_ticket.mark_decided();
        stripe_ticket.mark_committed();
    }

    async fn store_shard(
        &mut self,
        header: &ShardHeader,
        block_crcs: &[u64],
        payload: &[u8],
        node_number: u32,
    ) {
        let mut record_buffer = self
            .rdma_domain
            .pool()
            .lease(record_bytes(payload.len()))
            .await
            .unwrap();
        let payload_offset = payload_offset_bytes(payload.len());
        assert!(header.write(block_crcs, crc64, &mut record_buffer[..payload_offset]));
        record_buffer[payload_offset..payload_offset + payload.len()].copy_from_slice(payload);
        let record_slice = record_buffer
            .freeze()
            .slice(0..payload_offset + payload.len())
            .unwrap();
        let running_node = self.nodes.get_mut(&node_number).unwrap();
        let staging_range = running_node.staging_slots[0]
            .subrange(0, record_slice.len() as u32)
            .unwrap();
        drop(
            running_node
                .connection
                .post_write(record_slice, staging_range, Some(0))
                .await
                .unwrap(),
        );
        match next_message(&running_node.connection).await {
            Some(FromNode::Stored {
                result: Ok(()),
                next_grant,
                ..
            }) => running_node.staging_slots[0] = next_grant,
            other => panic!("{other:?}"),
        }
    }

    async fn stripe_rows(&self) -> Vec<StripeRow> {
        let mut rows = Vec::new();
        for meta_group in self.metadata.index_groups() {
            let query = IndexQuery::Stripes {
                after: None,
                limit: 4096,
            };
            match self
                .metadata
                .query(meta_group, query)
                .await
                .unwrap()
                .response
            {
                IndexResponse::Stripes(page) => rows.extend(page),
                other => panic!("{other:?}"),
            }
        }
        rows
    }

    /// Waits until no stripe has an override and no slot (one shard position of a placement group)
    /// is moving to another disk. Then verifies every shard on its home disk.
    ///
    /// Each check uses one snapshot of the cluster map, because rebalancing may move more slots at
    /// any time.
    async fn wait_until_repaired(&self) {
        let started_at = Instant::now();
        loop {
            let map = self.metadata.refresh_map().await.unwrap();
            let rows = self.stripe_rows().await;
            // `redundancy` alone is not enough, because it also counts shards that are still on a
            // moving slot's previous disk.
            let no_slot_is_moving = map
                .groups
                .iter()
                .flat_map(|placement_group| &placement_group.slots)
                .all(|slot| slot.sources.is_empty());
            if no_slot_is_moving
                && rows
                    .iter()
                    .all(|row| map.redundancy(row).is_fully_redundant())
            {
                let unverifiable_shard = self.find_unverifiable_shard(&map, &rows).await;
                if unverifiable_shard.is_none() {
                    return;
                }
                let is_same_epoch = self.metadata.refresh_map().await.unwrap().epoch == map.epoch;
                assert!(!is_same_epoch, "{unverifiable_shard:?}");
            }
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT,
                "{:?}",
                rows.iter()
                    .map(|row| map.redundancy(row))
                    .collect::<Vec<_>>()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns a shard that is missing or damaged on its home disk, if any.
    async fn find_unverifiable_shard(
        &self,
        map: &ClusterMap,
        rows: &[StripeRow],
    ) -> Option<(StripeId, DiskId, ShardError)> {
        for row in rows {
            for shard_index in ShardIndex::all() {
                let home_disk = map.home_disk_of(row, shard_index).unwrap();
                let running_node = &self.nodes[&map.node_of(home_disk).unwrap().0];
                let key = ShardKey {
                    stripe: row.id,
                    index: shard_index,
                    digest: row.digests[shard_index.get()],
                };
                if let Err(error) = running_node
                    .node
                    .disk(home_disk)
                    .unwrap()
                    .verify_async(key)
                    .await
                {
                    return Some((row.id, home_disk, error));
                }
            }
        }
        None
    }

    async fn shut_down(mut self) {
        self.heartbeat_task.abort();
        for node_number in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.stop_node(node_number).await;
        }
        drop((self.writer_lease, self.metadata));
        self.metadata_server.shutdown().await;
    }
}

/// Sends heartbeats on behalf of the nodes.
async fn send_heartbeats(
    metadata: Metadata,
    live_nodes: Arc<Mutex<BTreeSet<u32>>>,
    full_nodes: Arc<Mutex<BTreeSet<u32>>>,
) {
    loop {
        let node_numbers = live_nodes.lock().unwrap().clone();
        for node_number in node_numbers {
            let used_bytes = if full_nodes.lock().unwrap().contains(&node_number) {
                CAPACITY_BYTES
            } else {
                0
            };
            let disk_status = DiskStatus {
                disk: DiskId(node_number),
                healthy: true,
                shards: 0,
                used_bytes,
                capacity_bytes: CAPACITY_BYTES,
                flushes: 0,
            };
            let epoch = metadata.map().epoch;
            let disk_statuses = vec![disk_status];
            let heartbeat = Heartbeat {
                node: NodeId(node_number),
                epoch,
                disks: disk_statuses,
                ..Heartbeat::default()
            };
            // A lost heartbeat is harmless: another follows.
            let _ = metadata.send_heartbeat(heartbeat).await;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn next_message(connection: &Connection) -> Option<FromNode> {
    match tokio::time::timeout(Duration::from_secs(10), connection.recv())
        .await
        .expect("timed out waiting for a message from the node")
    {
        Ok(Received::Message(message)) => {
            let message: Bytes = message;
            Some(FromNode::from_bytes(&message).unwrap())
        }
        _ => None,
    }
}

fn run_over_shm<F: Future<Output = ()>>(test: impl Fn(Provider) -> F) {
    run_with_provider(Provider::Shm, test);
}

fn run_with_provider<F: Future<Output = ()>>(provider: Provider, test: impl Fn(Provider) -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        tokio::time::timeout(Duration::from_secs(120), test(provider))
            .await
            .expect("the test timed out");
    });
}

fn object_numbers_and_shard_sizes() -> impl Iterator<Item = (u64, usize)> {
    (0..20).map(|object_number| {
        (
            object_number,
            [SHARD_BYTES_MIN, 4032, 40_000, 100_032][(object_number % 4) as usize],
        )
    })
}
