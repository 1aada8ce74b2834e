//! Benchmarks the metadata service's commits and linearizable reads. One client talks to three
//! replicas over loopback TCP, and the replicas flush to a real disk.
//!
//! Run with `cargo bench -p tenfour-metadata` (or `--profile release`). For 1, 16 and 64 concurrent
//! callers, the benchmark prints operations per second, median latency, and CPU time per operation.
//! The CPU time covers the client and all three replicas.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata::{MetadataServer, MetadataServerConfig};
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_metadata_client::api::{
    ClusterCommand, Envelope, IndexCommand, IndexQuery, Precondition,
};
use tenfour_metadata_client::{Lease, Metadata, MetadataClientOptions};
use tenfour_rdma::ClusterKey;
use tenfour_types::{
    Body, BucketId, BucketName, ClusterId, CommandId, Digest, ETag, Epoch, Extent, Headers,
    Manifest, ObjectKey, PlacementGroupId, StripeRow,
};

const RUN_DURATION: Duration = Duration::from_secs(3);

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime
        .expect("failed to build the runtime")
        .block_on(run_benchmarks());
}

async fn run_benchmarks() {
    let dir =
        tempfile::tempdir_in(std::env::var_os("TENFOUR_BENCH_DIR").unwrap_or_else(|| ".".into()))
            .expect("failed to create a temporary directory");
    let cluster_id = ClusterId([1; 16]);
    let cluster_key = ClusterKey::from_bytes([2; 32]);
    let replica_addresses: BTreeMap<u64, SocketAddr> = (1..=3)
        .map(|replica_id| (replica_id, free_address()))
        .collect();
    let root_user = tenfour_metadata_client::api::User {
        access_key: "bench".to_owned(),
        secret_key: "bench".to_owned(),
        display_name: "bench".to_owned(),
        enabled: true,
        root: true,
    };
    let server_futures = (1..=3).map(|replica_id| {
        let replica_dir = dir.path().join(replica_id.to_string());
        let mut config = MetadataServerConfig::new(
            replica_id,
            cluster_id,
            cluster_key.clone(),
            replica_addresses.clone(),
            replica_addresses[&replica_id],
            replica_dir,
        );
        (config.may_bootstrap, config.root_user) = (replica_id == 1, Some(root_user.clone()));
        MetadataServer::start(config)
    });
    let servers = futures::future::try_join_all(server_futures)
        .await
        .expect("failed to start the replicas");
    let client_options = MetadataClientOptions::new(
        cluster_id,
        cluster_key,
        replica_addresses.values().copied().collect(),
    );
    let metadata = loop {
        match Metadata::connect(client_options.clone()).await {
            Ok(metadata) if !metadata.index_groups().is_empty() => break metadata,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    let bucket_name = BucketName::new("bench").expect("valid bucket name");
    let create_bucket_command = ClusterCommand::CreateBucket {
        name: bucket_name,
        owner_access_key: "bench".to_owned(),
        created_ms: 0,
    };
    let Ok(ClusterSuccess::Bucket(bucket)) = metadata
        .cluster_command(create_bucket_command)
        .await
        .expect("the metadata service should respond")
    else {
        panic!("failed to create the bucket")
    };
    metadata
        .refresh_config()
        .await
        .expect("failed to refresh the config");
    let lease = metadata
        .acquire_lease("bench")
        .await
        .expect("failed to acquire a lease");

    tokio::time::sleep(Duration::from_secs(1)).await;
    let cpu_before = cpu_time();
    let idle_period = Duration::from_secs(3);
    tokio::time::sleep(idle_period).await;
    let cpu_fraction = (cpu_time() - cpu_before).as_secs_f64() / idle_period.as_secs_f64();
    println!(
        "idle: 3 replicas with 3 metadata groups, and one client, together use {:.2} % of a core",
        cpu_fraction * 100.0
    );

    println!(
        "{:>8} {:>8} {:>12} {:>10} {:>12}",
        "op", "callers", "ops/s", "p50 us", "CPU us/op"
    );
    let client = Arc::new(BenchmarkClient {
        metadata,
        lease,
        bucket_id: bucket.id,
    });
    for caller_count in [1, 16, 64] {
        measure_and_print(
            "commit",
            caller_count,
            &client,
            BenchmarkClient::commit_object,
        )
        .await;
    }
    for caller_count in [1, 16, 64] {
        measure_and_print("read", caller_count, &client, BenchmarkClient::read_object).await;
    }
    let process_status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak_rss_line = process_status
        .lines()
        .find(|line| line.starts_with("VmHWM"))
        .unwrap_or("VmHWM: unknown")
        .to_owned();
    let log_bytes = std::fs::metadata(dir.path().join("1/log/db"))
        .map_or(0, |file_metadata| file_metadata.len());
    println!(
        "{} for the whole process; one replica's log uses {} MiB of disk",
        peak_rss_line.replace('\t', ""),
        log_bytes >> 20
    );
    for server in servers {
        server.shutdown().await;
    }
}

fn free_address() -> SocketAddr {
    std::net::TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .expect("failed to bind a port")
}

struct BenchmarkClient {
    metadata: Metadata,
    lease: Lease,
    bucket_id: BucketId,
}

impl BenchmarkClient {
    /// Commits a 4 KiB PUT: one stripe and one object.
    async fn commit_object(self: Arc<Self>, caller_id: usize, iteration: u64) {
        let key = ObjectKey::new(&format!("caller-{caller_id}/object-{}", iteration % 64))
            .expect("valid key");
        let meta_group_id = self.metadata.group_of(self.bucket_id, &key);
        let command_ticket = self.lease.allocate_command();
        let mut stripe_ticket = self.lease.allocate_stripe(meta_group_id);
        let stripe_row = StripeRow {
            id: stripe_ticket.id(),
            group: PlacementGroupId(1),
            epoch: Epoch(0),
            data_bytes: 4096,
            live_bytes: 4096,
            digests: [Digest([5; 16]); 14],
            overrides: Vec::new(),
        };
        let command = put_command(self.bucket_id, key, command_ticket.id(), stripe_row);
        let envelope = Envelope {
            id: command_ticket.id(),
            config_version: self.metadata.config().version,
            command,
        };
        stripe_ticket.mark_commit_sent();
        self.metadata
            .commit(meta_group_id, envelope)
            .await
            .expect("the metadata service should respond")
            .expect("the commit should succeed");
        command_ticket.mark_decided();
        stripe_ticket.mark_committed();
    }

    async fn read_object(self: Arc<Self>, caller_id: usize, iteration: u64) {
        let key = ObjectKey::new(&format!("caller-{caller_id}/object-{}", iteration % 8))
            .expect("valid key");
        let meta_group_id = self.metadata.group_of(self.bucket_id, &key);
        let query = IndexQuery::Object {
            bucket: self.bucket_id,
            key,
            range: Some((0, 4096)),
        };
        let (response, read_ticket) = self
            .lease
            .query(meta_group_id, query)
            .await
            .expect("the metadata service should respond");
        drop((response, read_ticket));
    }
}

fn put_command(
    bucket: BucketId,
    key: ObjectKey,
    command_id: CommandId,
    stripe_row: StripeRow,
) -> IndexCommand {
    let manifest = Manifest {
        version: command_id,
        size: 4096,
        etag: ETag {
            md5: [3; 16],
            parts: None,
        },
        modified_ms: 0,
        checksums: Vec::new(),
        headers: Headers(vec![(
            "content-type".to_owned(),
            "application/octet-stream".to_owned(),
        )]),
        body: Body::Extents(vec![Extent {
            stripe: stripe_row.id,
            offset: 0,
            bytes: 4096,
        }]),
    };
    IndexCommand::PutObject {
        bucket,
        key,
        precondition: Precondition::None,
        manifest,
        stripes: vec![stripe_row],
    }
}

async fn measure_and_print<F, R>(
    label: &str,
    caller_count: usize,
    client: &Arc<BenchmarkClient>,
    operation: F,
) where
    F: Fn(Arc<BenchmarkClient>, usize, u64) -> R + Copy + Send + 'static,
    R: Future<Output = ()> + Send,
{
    let cpu_before = cpu_time();
    let started_at = Instant::now();
    let tasks = (0..caller_count).map(|caller_id| {
        let client = Arc::clone(client);
        tokio::spawn(async move {
            let mut latencies = Vec::new();
            while started_at.elapsed() < RUN_DURATION {
                let call_started_at = Instant::now();
                operation(Arc::clone(&client), caller_id, latencies.len() as u64).await;
                latencies.push(call_started_at.elapsed());
            }
            latencies
        })
    });
    let latencies_by_caller = futures::future::try_join_all(tasks)
        .await
        .expect("a caller task panicked");
    let elapsed = started_at.elapsed();
    let cpu_elapsed = cpu_time() - cpu_before;
    let mut all_latencies: Vec<Duration> = latencies_by_caller.into_iter().flatten().collect();
    all_latencies.sort_unstable();
    let operation_count = all_latencies.len().max(1);
    println!(
        "{label:>8} {caller_count:>8} {:>12.0} {:>10} {:>12.0}",
        operation_count as f64 / elapsed.as_secs_f64(),
        all_latencies
            .get(operation_count / 2)
            .map_or(0, Duration::as_micros),
        cpu_elapsed.as_secs_f64() * 1e6 / operation_count as f64,
    );
}

/// Returns the user and system CPU time that this process has used.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields_after_command = stat.rsplit(')').next().unwrap_or_default();
    let cpu_ticks: u64 = fields_after_command
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    Duration::from_millis(cpu_ticks * 10)
}
