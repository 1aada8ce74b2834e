//! A test cluster of metadata replicas in temporary directories. Each pair of replicas talks
//! through a proxy, which can simulate a network partition.
//!
//! The replicas run several Raft groups (metadata groups). Group 0 holds the cluster configuration.
//! The other groups (index groups) hold objects.

use futures::FutureExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tenfour_metadata::{MetadataServer, MetadataServerConfig, StartError};
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::index::IndexResponse;
use tenfour_metadata_client::api::{
    Bucket, ClusterCommand, Envelope, IndexCommand, IndexQuery, ObjectView, Precondition, User,
};
use tenfour_metadata_client::{Lease, Metadata, MetadataClientOptions, MetadataStatus};
use tenfour_rdma::ClusterKey;
use tenfour_types::{
    Body, BucketName, ClusterId, CommandId, ETag, Headers, Manifest, MetaGroupId, ObjectKey,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};

pub const CLUSTER_ID: ClusterId = ClusterId(*b"a test's cluster");
pub const ROOT_ACCESS_KEY: &str = "root";

pub fn cluster_key() -> ClusterKey {
    ClusterKey::from_bytes([7; 32])
}

/// Timeout for all waits. It is long enough for a busy machine, so only a failing test reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub const NODE_DOWN_AFTER: Duration = Duration::from_secs(1);

static USED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns an address that no other test will take, even while nothing listens on it. The loopback
/// IP is derived from the process id, so other test processes use other IPs. Within this process,
/// no port is returned twice.
pub fn free_address() -> SocketAddr {
    let [.., pid_high_byte, pid_middle_byte, pid_low_byte] = std::process::id().to_be_bytes();
    let loopback_ip = Ipv4Addr::new(
        127,
        1 + pid_high_byte % 250,
        pid_middle_byte,
        pid_low_byte.max(1),
    );
    loop {
        let address = std::net::TcpListener::bind((loopback_ip, 0))
            .unwrap()
            .local_addr()
            .unwrap();
        if USED_PORTS.lock().unwrap().insert(address.port()) {
            return address;
        }
    }
}

pub struct Cluster {
    temp_dir: TempDir,
    pub addresses: BTreeMap<u64, SocketAddr>,
    /// The proxy through which one replica reaches another, keyed by their ids: `(from, to)`.
    proxies: BTreeMap<(u64, u64), Proxy>,
    pub servers: BTreeMap<u64, MetadataServer>,
    /// Controls snapshot transfers between replicas.
    pub snapshot_gate: Arc<SnapshotGate>,
    pub log_retained_entries: u64,
    pub log_archive_bytes: u64,
    pub replace_lost: bool,
}

impl Cluster {
    /// Starts and bootstraps three replicas.
    pub async fn start() -> Self {
        let mut cluster = Self::new_unstarted(2_000).await;
        cluster.start_all(true).await;
        cluster
    }

    /// Prepares three replicas without starting them. If `log_retained_entries` is below 2,000,
    /// purged log entries are not archived, so a lagging replica needs a snapshot to catch up.
    pub async fn new_unstarted(log_retained_entries: u64) -> Self {
        Self::new_unstarted_with_replicas(3, log_retained_entries).await
    }

    pub async fn new_unstarted_with_replicas(
        replica_count: u64,
        log_retained_entries: u64,
    ) -> Self {
        let addresses: BTreeMap<u64, SocketAddr> =
            (1..=replica_count).map(|id| (id, free_address())).collect();
        let mut proxies = BTreeMap::new();
        let snapshot_gate = Arc::<SnapshotGate>::default();
        for from_id in 1..=replica_count {
            for to_id in (1..=replica_count).filter(|to_id| *to_id != from_id) {
                proxies.insert(
                    (from_id, to_id),
                    Proxy::start(addresses[&to_id], Arc::clone(&snapshot_gate)).await,
                );
            }
        }
        let temp_dir = tempfile::tempdir().unwrap();
        let servers = BTreeMap::new();
        let replace_lost = false;
        let log_archive_bytes = if log_retained_entries < 2_000 {
            0
        } else {
            1 << 30
        };
        Self {
            temp_dir,
            addresses,
            proxies,
            servers,
            snapshot_gate,
            log_retained_entries,
            log_archive_bytes,
            replace_lost,
        }
    }

    pub fn replica_dir(&self, replica_id: u64) -> PathBuf {
        self.temp_dir.path().join(format!("replica-{replica_id}"))
    }

    pub fn bootstrap_marker_paths(&self, replica_id: u64) -> Vec<PathBuf> {
        ["one", "other"]
            .map(|name| {
                self.temp_dir
                    .path()
                    .join(format!("founded-{replica_id}-{name}"))
            })
            .into()
    }

    pub fn server_config(&self, replica_id: u64) -> MetadataServerConfig {
        let peers = (self.addresses.iter()).map(|(&peer_id, &address)| {
            (
                peer_id,
                self.proxies
                    .get(&(replica_id, peer_id))
                    .map_or(address, |proxy| proxy.address),
            )
        });
        let mut config = MetadataServerConfig::new(
            replica_id,
            CLUSTER_ID,
            cluster_key(),
            peers.collect(),
            self.addresses[&replica_id],
            self.replica_dir(replica_id),
        );
        config.node_suspect_after = Duration::from_millis(500);
        config.node_down_after = NODE_DOWN_AFTER;
        config.log_retained_entries = self.log_retained_entries;
        config.log_archive_bytes = self.log_archive_bytes;
        config.index_group_count = 3;
        config.replace_lost = self.replace_lost;
        config.bootstrap_marker_paths = self.bootstrap_marker_paths(replica_id);
        config.root_user = Some(User {
            access_key: ROOT_ACCESS_KEY.to_owned(),
            secret_key: "secret".to_owned(),
            display_name: "the administrator".to_owned(),
            enabled: true,
            root: true,
        });
        config
    }

    pub async fn start_all(&mut self, should_bootstrap: bool) {
        let replica_ids: Vec<u64> = self.addresses.keys().copied().collect();
        self.start_replicas_concurrently(&replica_ids, should_bootstrap)
            .await;
    }

    pub async fn start_replicas_concurrently(
        &mut self,
        replica_ids: &[u64],
        should_bootstrap: bool,
    ) {
        let start_futures = futures::future::join_all(replica_ids.iter().map(|&id| {
            let config = MetadataServerConfig {
                may_bootstrap: should_bootstrap && id == 1,
                ..self.server_config(id)
            };
            async move { (id, MetadataServer::start(config).await.unwrap()) }
        }));
        self.servers.extend(start_futures.await);
    }

    /// Starts a replica with its usual configuration. Replica 1 is always started with
    /// `may_bootstrap` set.
    pub async fn start_replica(&mut self, replica_id: u64) -> Result<(), StartError> {
        let config = MetadataServerConfig {
            may_bootstrap: replica_id == 1,
            ..self.server_config(replica_id)
        };
        let server = MetadataServer::start(config).await?;
        self.servers.insert(replica_id, server);
        Ok(())
    }

    pub async fn stop_replica(&mut self, replica_id: u64) {
        self.servers.remove(&replica_id).unwrap().shutdown().await;
    }

    /// Restarts replicas that have reported a fatal error, as a supervisor would. Tests call this
    /// in their polling loops.
    pub async fn restart_failed_replicas(&mut self) {
        let has_failed =
            |server: &MetadataServer| server.wait_for_fatal_error().now_or_never().is_some();
        let failed_ids: Vec<u64> = self
            .servers
            .iter()
            .filter(|(_, server)| has_failed(server))
            .map(|(id, _)| *id)
            .collect();
        for id in failed_ids {
            self.stop_replica(id).await;
            while let Err(error) = self.start_replica(id).await {
                assert!(error.is_retryable(), "{error}");
            }
        }
    }

    pub async fn stop_all(&mut self) {
        while let Some(id) = self.servers.keys().next().copied() {
            self.stop_replica(id).await;
        }
    }

    /// Partitions a replica from its peers, or heals the partition. Data sent during the partition
    /// is buffered, and delivered when the partition heals. Clients can always reach the replica.
    pub fn set_partitioned(&self, replica_id: u64, is_partitioned: bool) {
        for ((from_id, to_id), proxy) in &self.proxies {
            if *from_id == replica_id || *to_id == replica_id {
                proxy.partition_flag.send_replace(is_partitioned);
            }
        }
    }

    /// Cuts the link between two replicas, which both still reach the others.
    pub fn cut_link(&self, first_id: u64, second_id: u64) {
        for pair in [(first_id, second_id), (second_id, first_id)] {
            self.proxies[&pair].partition_flag.send_replace(true);
        }
    }

    /// Resets a replica's connections with its peers, and drops any buffered data.
    pub fn break_connections(&self, replica_id: u64) {
        let proxies = self
            .proxies
            .iter()
            .filter(|((from_id, to_id), _)| *from_id == replica_id || *to_id == replica_id);
        proxies.for_each(|(_, proxy)| proxy.reset_signal.notify_waiters());
    }

    /// Limits the rate at which each peer sends to a replica. All connections of one peer share the
    /// limit.
    pub fn throttle_traffic_to(&self, replica_id: u64, bytes_per_second: u64) {
        self.shapers_towards(replica_id).for_each(|shaper| {
            shaper
                .bytes_per_second
                .store(bytes_per_second, Ordering::Relaxed);
        });
    }

    /// Returns the total bytes that a replica's peers have sent to it.
    pub fn bytes_sent_to(&self, replica_id: u64) -> u64 {
        self.shapers_towards(replica_id)
            .map(|shaper| shaper.bytes_sent.load(Ordering::Relaxed))
            .sum()
    }

    fn shapers_towards(&self, replica_id: u64) -> impl Iterator<Item = &TrafficShaper> {
        self.proxies
            .iter()
            .filter(move |((_, to_id), _)| *to_id == replica_id)
            .map(|(_, proxy)| &*proxy.upstream_shaper)
    }

    /// Starts a proxy in front of the replica at `replica_address`, and returns the proxy's
    /// address. Use it for a replica that joins later, so that `snapshot_gate` can delay the
    /// snapshots sent to it.
    pub async fn start_proxy_for(&self, replica_address: SocketAddr) -> SocketAddr {
        Proxy::start(replica_address, Arc::clone(&self.snapshot_gate))
            .await
            .address
    }

    pub fn client_options(&self) -> MetadataClientOptions {
        MetadataClientOptions::new(
            CLUSTER_ID,
            cluster_key(),
            self.addresses.values().copied().collect(),
        )
    }

    pub async fn connect(&self) -> Metadata {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match Metadata::connect(self.client_options()).await {
                Ok(metadata) if !metadata.index_groups().is_empty() => return metadata,
                connect_result => assert!(Instant::now() < deadline, "{:?}", connect_result.err()),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Returns an index group that has the same leader as group 0, and that leader's replica id.
pub async fn group_sharing_leader_with_group_0(metadata: &Metadata) -> Option<(MetaGroupId, u64)> {
    let leader_id = wait_for_leader(metadata, MetaGroupId(0)).await;
    for group in metadata.index_groups() {
        if wait_for_leader(metadata, group).await == leader_id {
            return Some((group, leader_id));
        }
    }
    None
}

/// Returns the replicas' status, retrying until at least one replica responds.
pub async fn fetch_status(metadata: &Metadata) -> MetadataStatus {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match metadata.status().await {
            Ok(status) => return status,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

pub async fn wait_for_leader(metadata: &Metadata, group: MetaGroupId) -> u64 {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Some(leader_id) = fetch_status(metadata)
            .await
            .group_status(group)
            .and_then(|group_status| group_status.leader_id)
        {
            return leader_id;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("timed out waiting for a leader of metadata group {group}");
}

/// Writes and reads empty test objects directly through the metadata client. Each writer has its
/// own bucket, and a lease from which it allocates command ids.
pub struct ObjectWriter {
    pub metadata: Metadata,
    pub lease: Lease,
    pub bucket: Bucket,
}

static NEXT_BUCKET_NUMBER: AtomicU64 = AtomicU64::new(0);

impl ObjectWriter {
    pub async fn new(metadata: Metadata) -> Self {
        let name = format!(
            "bucket-{}",
            NEXT_BUCKET_NUMBER.fetch_add(1, Ordering::Relaxed)
        );
        let name = BucketName::new(&name).unwrap();
        let command = ClusterCommand::CreateBucket {
            name,
            owner_access_key: ROOT_ACCESS_KEY.to_owned(),
            created_ms: 1,
        };
        let bucket = match metadata.cluster_command(command).await.unwrap().unwrap() {
            ClusterSuccess::Bucket(bucket) => bucket,
            other => panic!("{other:?}"),
        };
        metadata.refresh_config().await.unwrap();
        let lease = metadata
            .acquire_lease(&bucket.name.to_string())
            .await
            .unwrap();
        Self {
            metadata,
            lease,
            bucket,
        }
    }

    pub fn group_of(&self, key: &str) -> MetaGroupId {
        self.metadata
            .group_of(self.bucket.id, &ObjectKey::new(key).unwrap())
    }

    /// Builds a command that stores an empty object under `key`. Every byte of its ETag is
    /// `etag_byte`, which tests use as the object's value.
    pub fn put_command(
        &self,
        command_id: CommandId,
        key: &str,
        etag_byte: u8,
        precondition: Precondition,
    ) -> Envelope<IndexCommand> {
        let manifest = Manifest {
            version: command_id,
            size: 0,
            etag: ETag {
                md5: [etag_byte; 16],
                parts: None,
            },
            modified_ms: 1,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Extents(Vec::new()),
        };
        let key = ObjectKey::new(key).unwrap();
        let command = IndexCommand::PutObject {
            bucket: self.bucket.id,
            key,
            precondition,
            manifest,
            stripes: Vec::new(),
        };
        Envelope {
            id: command_id,
            config_version: self.metadata.config().version,
            command,
        }
    }

    pub async fn put_object(&self, key: &str, etag_byte: u8) {
        let command_ticket = self.lease.allocate_command();
        let envelope = self.put_command(command_ticket.id(), key, etag_byte, Precondition::None);
        self.metadata
            .commit(self.group_of(key), envelope)
            .await
            .unwrap()
            .unwrap();
        command_ticket.mark_decided();
    }

    pub async fn read_object(&self, key: &str) -> Option<ObjectView> {
        read_from_bucket(&self.metadata, &self.bucket, key).await
    }

    pub async fn read_etag_byte(&self, key: &str) -> Option<u8> {
        self.read_object(key)
            .await
            .map(|object| object.manifest.etag.md5[0])
    }
}

pub async fn read_from_bucket(
    metadata: &Metadata,
    bucket: &Bucket,
    key: &str,
) -> Option<ObjectView> {
    let key = ObjectKey::new(key).unwrap();
    let group = metadata.group_of(bucket.id, &key);
    let query = IndexQuery::Object {
        bucket: bucket.id,
        key,
        range: None,
    };
    match metadata.query(group, query).await.unwrap().response {
        IndexResponse::Object(object) => object,
        other => panic!("{other:?}"),
    }
}

/// Lets a test delay snapshot transfers between replicas. Transfers are numbered from 1 in the
/// order in which they start. Transfer N waits until `allowed_count` is at least N.
pub struct SnapshotGate {
    pub started_count: watch::Sender<u64>,
    pub allowed_count: watch::Sender<u64>,
}

impl Default for SnapshotGate {
    fn default() -> Self {
        Self {
            started_count: watch::Sender::new(0),
            allowed_count: watch::Sender::new(u64::MAX),
        }
    }
}

impl SnapshotGate {
    /// If `bytes` contains the start of a snapshot, waits until that snapshot is allowed.
    async fn wait_if_snapshot_blocked(&self, bytes: &[u8]) {
        if bytes.windows(8).any(|window| window == b"10-4snap") {
            let mut transfer_number = 0;
            self.started_count.send_modify(|started_count| {
                *started_count += 1;
                transfer_number = *started_count;
            });
            let _ = self
                .allowed_count
                .subscribe()
                .wait_for(|allowed_count| *allowed_count >= transfer_number)
                .await;
        }
    }
}

/// Rate limit and byte counter for one direction of traffic through a proxy.
#[derive(Default)]
struct TrafficShaper {
    /// Rate limit; 0 means unlimited.
    bytes_per_second: AtomicU64,
    bytes_sent: AtomicU64,
    transmit_lock: tokio::sync::Mutex<()>,
}

impl TrafficShaper {
    async fn count_and_throttle(&self, byte_count: usize) {
        self.bytes_sent
            .fetch_add(byte_count as u64, Ordering::Relaxed);
        if let bytes_per_second @ 1.. = self.bytes_per_second.load(Ordering::Relaxed) {
            let _guard = self.transmit_lock.lock().await;
            tokio::time::sleep(Duration::from_secs_f64(
                byte_count as f64 / bytes_per_second as f64,
            ))
            .await;
        }
    }
}

/// A TCP proxy between two replicas. During a simulated partition, it keeps connections open but
/// forwards no data.
struct Proxy {
    address: SocketAddr,
    partition_flag: Arc<watch::Sender<bool>>,
    reset_signal: Arc<Notify>,
    /// Throttles and counts the traffic towards the upstream, which is the replica behind the
    /// proxy.
    upstream_shaper: Arc<TrafficShaper>,
}

impl Proxy {
    async fn start(upstream_address: SocketAddr, snapshot_gate: Arc<SnapshotGate>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shared_partition_flag = Arc::new(watch::Sender::new(false));
        let shared_reset_signal = Arc::new(Notify::new());
        let upstream_shaper = Arc::<TrafficShaper>::default();
        let partition_flag = Arc::clone(&shared_partition_flag);
        let reset_signal = Arc::clone(&shared_reset_signal);
        let to_upstream_shaper = Arc::clone(&upstream_shaper);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let partition_flag = partition_flag.subscribe();
                let reset_signal = Arc::clone(&reset_signal);
                let snapshot_gate = Arc::clone(&snapshot_gate);
                let to_upstream_shaper = Arc::clone(&to_upstream_shaper);
                let to_client_shaper = TrafficShaper::default();
                tokio::spawn(async move {
                    let Ok(upstream) = TcpStream::connect(upstream_address).await else {
                        return;
                    };
                    let (client_reader, client_writer) = client.into_split();
                    let (upstream_reader, upstream_writer) = upstream.into_split();
                    tokio::select! {
                        () = forward_bytes(client_reader, upstream_writer, partition_flag.clone(), &snapshot_gate, &to_upstream_shaper) => {}
                        () = forward_bytes(upstream_reader, client_writer, partition_flag, &snapshot_gate, &to_client_shaper) => {}
                        () = reset_signal.notified() => {}
                    }
                });
            }
        });
        Self {
            address,
            partition_flag: shared_partition_flag,
            reset_signal: shared_reset_signal,
            upstream_shaper,
        }
    }
}

async fn forward_bytes(
    mut reader: tokio::net::tcp::OwnedReadHalf,
    mut writer: tokio::net::tcp::OwnedWriteHalf,
    mut partition_flag: watch::Receiver<bool>,
    snapshot_gate: &SnapshotGate,
    shaper: &TrafficShaper,
) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read_len @ 1..) = reader.read(&mut buffer).await {
        snapshot_gate
            .wait_if_snapshot_blocked(&buffer[..read_len])
            .await;
        // Forward in small packets, so that connections that share a rate limit take turns fairly.
        for packet in buffer[..read_len].chunks(8 << 10) {
            shaper.count_and_throttle(packet.len()).await;
            if partition_flag
                .wait_for(|is_partitioned| !is_partitioned)
                .await
                .is_err()
                || writer.write_all(packet).await.is_err()
            {
                return;
            }
        }
    }
}
