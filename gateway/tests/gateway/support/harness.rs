//! An in-process test cluster of metadata replicas, storage nodes and gateways. The replicas listen
//! on loopback TCP. The nodes are reached over shared memory, and their disks can inject faults.
//! The harness uses only the crates' public interfaces.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_metadata::{MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::api::cluster::Heartbeat;
use tenfour_metadata_client::api::{
    Bucket, ClusterCommand, Config, IndexQuery, IndexResponse, Precondition, User,
};
use tenfour_metadata_client::{Metadata, MetadataClientOptions};
use tenfour_node::disk::{Faults, FaultyDisk};
use tenfour_node::{DiskConfig, Node, NodeConfig};
use tenfour_ops::transfer::{
    AccessError, Authorize, BodyStream, BodySummary, ComputedDigests, ObjectSource, PutResult,
    ReadError, ReadRange, SourceError, WriteDestination, WriteError,
};
use tenfour_placement::ClusterMap;
use tenfour_rdma::{AdvertisedEndpoint, ClusterKey, Endpoint, Fabric, Provider};
use tenfour_types::{BucketName, ClusterId, DiskId, Headers, NodeId, ObjectKey, StripeRow};

const CLUSTER_ID: ClusterId = ClusterId(*b"pipeline cluster");
/// Test nodes send no heartbeats by default. This timeout is longer than any test, so that the
/// metadata service does not mark them down. Tests therefore exercise only the gateway's own
/// failure detection.
const NODE_DOWN_AFTER: Duration = Duration::from_secs(3600);

pub fn cluster_key() -> ClusterKey {
    ClusterKey::from_bytes([5; 32])
}

fn unused_local_address() -> SocketAddr {
    std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
}

pub struct Cluster {
    dir: tempfile::TempDir,
    metadata_addresses: Vec<SocketAddr>,
    metadata_client: Metadata,
    metadata_servers: Vec<MetadataServer>,
    configure_node: fn(&mut NodeConfig),
    pub nodes: BTreeMap<u32, Node>,
    pub disks: BTreeMap<u32, FaultyDisk>,
}

impl Cluster {
    /// Starts a cluster whose nodes are reached over shared memory. It has `replica_count` metadata
    /// replicas, and one bucket, which is named "bucket".
    pub async fn start(node_count: u32, replica_count: u64) -> Self {
        Self::start_with_options(
            node_count,
            replica_count,
            1,
            |_| {},
            |_, endpoints| endpoints,
        )
        .await
    }

    /// Starts the smallest cluster that spreads 10+4 stripes over its nodes, for tests in which no
    /// node fails.
    pub async fn start_small() -> Self {
        Self::start(4, 1).await
    }

    /// Starts nodes with two disks each: node 7 has disks 7 and 107.
    pub async fn start_with_two_disks_each(node_count: u32) -> Self {
        Self::start_with_options(node_count, 1, 2, |_| {}, |_, endpoints| endpoints).await
    }

    /// Starts nodes with several disks each: node 7 has disks 7, 107, 207 and so on.
    pub async fn start_with_disks_each(node_count: u32, disks_per_node: usize) -> Self {
        Self::start_with_options(
            node_count,
            1,
            disks_per_node,
            |_| {},
            |_, endpoints| endpoints,
        )
        .await
    }

    /// Sends a heartbeat for each node every 200 ms, until the returned task is aborted or the
    /// runtime ends.
    pub fn spawn_heartbeat_task(&self) -> tokio::task::JoinHandle<()> {
        let make_heartbeat = |(node_id, node): (&u32, &Node)| Heartbeat {
            node: NodeId(*node_id),
            disks: node.disk_statuses(),
            ..Heartbeat::default()
        };
        let heartbeats: Vec<Heartbeat> = self.nodes.iter().map(make_heartbeat).collect();
        let metadata_client = self.metadata_client.clone();
        tokio::spawn(async move {
            loop {
                for heartbeat in &heartbeats {
                    let _ = metadata_client.send_heartbeat(heartbeat.clone()).await;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
    }

    /// Starts nodes that listen on shared memory and TCP. `alter_endpoints` can change the
    /// endpoints that a node registers in the cluster map.
    pub async fn start_with_shm_and_tcp(
        node_count: u32,
        alter_endpoints: impl Fn(u32, Vec<String>) -> Vec<String>,
    ) -> Self {
        let listen_on_tcp = |config: &mut NodeConfig| {
            let endpoint = Endpoint::Tcp("127.0.0.1:0".parse().unwrap());
            config.fabric.push(endpoint.into());
        };
        Self::start_with_options(node_count, 1, 1, listen_on_tcp, alter_endpoints).await
    }

    /// Starts a cluster, and calls `configure_node` on each node's configuration before the node
    /// starts.
    pub async fn start_configured(node_count: u32, configure_node: fn(&mut NodeConfig)) -> Self {
        Self::start_with_options(node_count, 1, 1, configure_node, |_, endpoints| endpoints).await
    }

    async fn start_with_options(
        node_count: u32,
        replica_count: u64,
        disks_per_node: usize,
        configure_node: fn(&mut NodeConfig),
        alter_endpoints: impl Fn(u32, Vec<String>) -> Vec<String>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let metadata_addresses: BTreeMap<u64, SocketAddr> = (1..=replica_count)
            .map(|replica_id| (replica_id, unused_local_address()))
            .collect();
        let metadata_servers = futures::future::join_all((1..=replica_count).map(|replica_id| {
            let replica_dir = dir.path().join(format!("meta-{replica_id}"));
            let mut config = MetadataServerConfig::new(
                replica_id,
                CLUSTER_ID,
                cluster_key(),
                metadata_addresses.clone(),
                metadata_addresses[&replica_id],
                replica_dir,
            );
            config.node_down_after = NODE_DOWN_AFTER;
            config.may_bootstrap = replica_id == 1;
            config.root_user = Some(User {
                access_key: "root".to_owned(),
                secret_key: "secret".to_owned(),
                display_name: "the administrator".to_owned(),
                enabled: true,
                root: true,
            });
            async move { MetadataServer::start(config).await.unwrap() }
        }))
        .await;
        let metadata_addresses: Vec<SocketAddr> = metadata_addresses.into_values().collect();
        let metadata_client = loop {
            match Metadata::connect(MetadataClientOptions::new(
                CLUSTER_ID,
                cluster_key(),
                metadata_addresses.clone(),
            ))
            .await
            {
                Ok(client) if !client.index_groups().is_empty() => break client,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        let mut cluster = Self {
            dir,
            metadata_addresses,
            metadata_client,
            metadata_servers,
            configure_node,
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
        };
        for node_id in 0..node_count {
            for disk_id in (node_id..).step_by(100).take(disks_per_node) {
                let index_path = cluster.dir.path().join(format!("index-{disk_id}"));
                cluster.disks.insert(disk_id, FaultyDisk::new(&index_path));
            }
            cluster.start_node(node_id).await;
            let endpoints = cluster.nodes[&node_id].endpoints().iter();
            let endpoints = endpoints
                .map(|endpoint| AdvertisedEndpoint::local(endpoint.clone()).to_string())
                .collect();
            let command = ClusterCommand::RegisterNode {
                node: NodeId(node_id),
                endpoints: alter_endpoints(node_id, endpoints),
                rack: format!("rack-{}", node_id % 3),
                disks: cluster
                    .disk_ids_of(node_id)
                    .map(|disk_id| (disk_id, 1))
                    .collect(),
            };
            cluster.run_cluster_command(command).await;
        }
        cluster
            .run_cluster_command(ClusterCommand::BuildPlacementGroups { count: Some(32) })
            .await;
        let bucket_name = BucketName::new("bucket").unwrap();
        cluster
            .run_cluster_command(ClusterCommand::CreateBucket {
                name: bucket_name,
                owner_access_key: "root".to_owned(),
                created_ms: 1,
            })
            .await;
        cluster
    }

    pub async fn stop_metadata(&mut self) {
        for server in self.metadata_servers.drain(..) {
            server.shutdown().await;
        }
    }

    pub async fn run_cluster_command(&self, command: ClusterCommand) {
        self.metadata_client
            .cluster_command(command)
            .await
            .unwrap()
            .unwrap();
    }

    /// Gives every node the latest cluster map, and returns that map.
    pub async fn push_latest_map_to_nodes(&self) -> Arc<ClusterMap> {
        let map = self.metadata_client.refresh_map().await.unwrap();
        self.nodes
            .values()
            .for_each(|node| node.set_cluster_map(&map));
        map
    }

    /// Returns the path of a node's shm socket.
    pub fn socket_path(&self, node_id: u32) -> PathBuf {
        self.dir.path().join(format!("node-{node_id}.sock"))
    }

    fn disk_ids_of(&self, node_id: u32) -> impl Iterator<Item = DiskId> {
        self.disks
            .keys()
            .filter(move |disk_id| *disk_id % 100 == node_id)
            .copied()
            .map(DiskId)
    }

    pub async fn start_node(&mut self, node_id: u32) {
        let mut config = NodeConfig::new(CLUSTER_ID, cluster_key(), NodeId(node_id));
        config.fabric = vec![Endpoint::Shm(self.socket_path(node_id)).into()];
        let disk_config = |disk_id| DiskConfig {
            id: disk_id,
            dir: self.dir.path().to_owned(),
            capacity_bytes: 256 << 20,
            may_create: true,
        };
        config.disks = self.disk_ids_of(node_id).map(disk_config).collect();
        config.staging_bytes = 48 << 20;
        config.segment_bytes = 8 << 20;
        (self.configure_node)(&mut config);
        let disks = self.disks.clone();
        let node = Node::start_with_disks(config, move |disk| Ok(disks[&disk.id.0].clone()))
            .await
            .unwrap();
        self.nodes.insert(node_id, node);
    }

    pub async fn stop_node(&mut self, node_id: u32) {
        self.nodes.remove(&node_id).unwrap().shutdown().await;
    }

    pub fn set_flush_delay(&self, disk_id: u32, flush_delay: Duration) {
        self.disks[&disk_id].set_faults(Faults {
            flush_delay,
            ..Faults::default()
        });
    }

    pub fn gateway_config(&self) -> GatewayConfig {
        let mut config =
            GatewayConfig::new(CLUSTER_ID, cluster_key(), self.metadata_addresses.clone());
        config.fabric = Fabric::Only(Provider::Shm);
        // The hedge delay is how long the gateway waits for a slow node before it tries another
        // node. Use a long delay, because test machines can be slow. Tests of hedging set their own
        // delay.
        config.min_hedge_delay = Duration::from_secs(1);
        // Disable the cache, so that reads reach the nodes. Cache tests enable it.
        config.cache_bytes = 0;
        config
    }

    pub async fn start_gateway(&self) -> Gateway {
        self.start_gateway_with(self.gateway_config()).await
    }

    /// Starts a gateway that does not hedge slow reads or writes, however slow the machine is.
    pub async fn start_gateway_without_hedging(&self) -> Gateway {
        let mut config = self.gateway_config();
        (config.min_hedge_delay, config.max_hedge_delay) =
            (Duration::from_secs(20), Duration::from_secs(20));
        self.start_gateway_with(config).await
    }

    pub async fn start_gateway_with(&self, config: GatewayConfig) -> Gateway {
        let gateway = Gateway::start(config).await.unwrap();
        assert_eq!(
            gateway.responsive_node_count(),
            self.nodes.len(),
            "the new gateway is not connected to all nodes"
        );
        gateway
    }

    /// Deletes each metadata replica's change logs. A change log lists the rows that have changed,
    /// so that a backup can be incremental.
    pub fn delete_change_logs(&self) {
        for replica_id in 1..=self.metadata_servers.len() {
            let replica_dir = self.dir.path().join(format!("meta-{replica_id}"));
            for group_id in self.metadata_client.index_groups() {
                std::fs::remove_dir_all(replica_dir.join(format!("group-{}/changed", group_id.0)))
                    .unwrap();
            }
        }
    }

    /// Returns the metadata rows of all stripes, from every metadata group.
    pub async fn stripe_rows(&self) -> Vec<StripeRow> {
        let mut rows = Vec::new();
        for group_id in self.metadata_client.index_groups() {
            let query = IndexQuery::Stripes {
                after: None,
                limit: 4096,
            };
            match self
                .metadata_client
                .query(group_id, query)
                .await
                .unwrap()
                .response
            {
                IndexResponse::Stripes(group_rows) => rows.extend(group_rows),
                other => panic!("unexpected response to the query for stripe rows: {other:?}"),
            }
        }
        rows
    }

    /// Returns the number of shards on all disks.
    pub fn shard_count(&self) -> u64 {
        self.nodes
            .values()
            .flat_map(Node::disk_statuses)
            .map(|status| status.shards)
            .sum()
    }
}

/// An authorizer that allows everything in the test bucket.
pub struct AllowAll;

impl Authorize for AllowAll {
    fn check(&self, config: &Config) -> Result<Bucket, AccessError> {
        let bucket = config.buckets.get(&BucketName::new("bucket").unwrap());
        bucket.cloned().ok_or(AccessError::NoSuchBucket)
    }
}

/// Returns pseudo-random bytes determined by `seed`.
pub fn pseudo_random_bytes(seed: u64, len: usize) -> Vec<u8> {
    // Test code is not optimized, so leave the work to a library.
    let mut bytes = vec![0; len];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

/// A request body that arrives in chunks.
pub struct TestBody {
    unread_data: Bytes,
    size: u64,
    chunk_size: usize,
    pub delay_per_read: Option<Duration>,
    pub finish_result: Result<(), SourceError>,
    pub declared_md5: Option<[u8; 16]>,
}

impl TestBody {
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        let unread_data = bytes.into();
        Self {
            size: unread_data.len() as u64,
            unread_data,
            chunk_size: 100_000,
            delay_per_read: None,
            finish_result: Ok(()),
            declared_md5: None,
        }
    }

    /// Declares a size that is `missing_bytes` larger than the data, so that the body appears to
    /// end early.
    pub fn truncated(mut self, missing_bytes: u64) -> Self {
        self.size += missing_bytes;
        self
    }
}

#[async_trait::async_trait]
impl ObjectSource for TestBody {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, SourceError> {
        if let Some(delay) = self.delay_per_read {
            tokio::time::sleep(delay).await;
        }
        let chunk = self.unread_data.split_to(
            buffer
                .len()
                .min(self.chunk_size)
                .min(self.unread_data.len()),
        );
        buffer[..chunk.len()].copy_from_slice(&chunk);
        Ok(chunk.len())
    }

    fn wants_md5(&self) -> bool {
        self.declared_md5.is_some()
    }

    async fn finish(&mut self, digests: ComputedDigests) -> Result<BodySummary, SourceError> {
        self.finish_result.clone()?;
        if self.declared_md5.is_some() && self.declared_md5 != digests.md5 {
            return Err(SourceError::Md5Mismatch);
        }
        Ok(BodySummary {
            etag: digests.etag,
            checksums: Vec::new(),
        })
    }
}

pub fn object_destination(key: &str) -> WriteDestination {
    WriteDestination::Object {
        key: ObjectKey::new(key).unwrap(),
        headers: Headers::default(),
        precondition: Precondition::None,
    }
}

pub async fn put(gateway: &Gateway, key: &str, bytes: Vec<u8>) -> Result<PutResult, WriteError> {
    gateway
        .put(
            &AllowAll,
            object_destination(key),
            &mut TestBody::new(bytes),
        )
        .await
}

pub async fn read(gateway: &Gateway, key: &str, range: ReadRange) -> Result<Vec<u8>, ReadError> {
    let mut object_reader = gateway
        .get(&AllowAll, &ObjectKey::new(key).unwrap(), range)
        .await?;
    let mut data = Vec::new();
    while let Some(bytes) = object_reader.body.next().await {
        data.extend_from_slice(&bytes?);
    }
    assert_eq!(
        data.len() as u64,
        object_reader.range.1 - object_reader.range.0
    );
    Ok(data)
}

/// Stores an object, and reads it back through the same gateway.
pub async fn round_trip(gateway: &Gateway, key: &str, seed: u64, size: usize) {
    let body = pseudo_random_bytes(seed, size);
    put(gateway, key, body.clone())
        .await
        .unwrap_or_else(|error| panic!("failed to store {key}: {error}"));
    assert_reads_back(gateway, key, &body).await;
}

pub async fn assert_reads_back(gateway: &Gateway, key: &str, body: &[u8]) {
    let read_data = read(gateway, key, ReadRange::All)
        .await
        .unwrap_or_else(|error| panic!("failed to read {key}: {error}"));
    assert!(
        read_data == body,
        "{key}: the data read back differs from the data stored ({} bytes stored, {} bytes read)",
        body.len(),
        read_data.len()
    );
}
