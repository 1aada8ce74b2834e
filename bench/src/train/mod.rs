//! `tenfour bench train`: simulates ML training workloads against any S3 endpoint, and over RDMA.
//!
//! There are four kinds of workload:
//!
//! - an epoch (one pass over all images) in shuffled order, with each image stored as a small
//!   object;
//! - an epoch over the same images, stored in tar archives;
//! - a checkpoint that several ranks (training processes) save and read back;
//! - several tenants that do all of the above concurrently.
//!
//! The shuffled epoch sends one GET per image. Over RDMA, the epoch is then repeated with one
//! `get_many` call for each batch of images.
//!
//! As in ML tools, the tar archives are called shards. They are unrelated to erasure-coded shards.
//!
//! Every byte read is verified. Requests are not retried. A failure ends the run, as it would end a
//! training job.

mod checkpoint;
mod loader;
mod read;
mod report;
mod set;
mod shard;
mod shares;
mod store;
mod tally;
mod tenants;

use super::cost::OperationCost;
use super::gateway::{BenchGateway, GatewayArguments};
use super::transport::Transport;
use crate::output::write_json;
use anyhow::{Context, Result, bail, ensure};
use checkpoint::{CheckpointLayout, CheckpointPhase};
use clap::value_parser;
use loader::TrainingPlan;
use report::WorkloadResult;
use serde_json::{Value, json};
use set::DataSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tally::RequestStats;
use tenfour_client::native::BATCH_ITEMS_MAX;
use tenfour_rdma::Endpoint;
use tenfour_report::units::{ByteSize, Period};
use tenfour_types::WireEncryption;

/// S3's minimum size for every part of a multipart upload except the last.
const PART_SIZE_MIN: ByteSize = ByteSize::from_mib(5);
/// Maximum average image size. Each worker holds one image in memory.
const IMAGE_SIZE_MAX: ByteSize = ByteSize::from_mib(64);
/// Maximum total size of the images that are read with one `get_many` call.
const BATCH_BUFFER_SIZE_MAX: ByteSize = ByteSize::from_mib(128);

/// Options of `tenfour bench train`.
#[derive(clap::Args, Clone, Debug)]
pub struct TrainArguments {
    #[command(flatten)]
    gateway: GatewayArguments,
    /// Number of images in the data set. The data set stays in the bucket, and later runs reuse it.
    #[arg(long, value_name = "COUNT", default_value_t = 4000, value_parser = value_parser!(u32).range(1..))]
    images: u32,
    /// Average image size. Individual sizes range from 50% to 150% of this value.
    #[arg(long, value_name = "SIZE", default_value = "100KiB")]
    image_size: ByteSize,
    /// Approximate size of each tar archive (shard). The images are stored a second time in these
    /// archives.
    #[arg(long, value_name = "SIZE", default_value = "96MiB")]
    shard_size: ByteSize,
    /// Seed for the images' sizes and contents.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Number of passes over all images.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    epochs: u16,
    /// Number of data loader workers. Each has one request in flight.
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = value_parser!(u16).range(1..=1024))]
    workers: u16,
    /// Images per batch.
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = value_parser!(u32).range(1..))]
    batch: u32,
    /// Simulated GPU time per batch. Use 0 to measure the maximum rate at which the store can
    /// deliver images.
    #[arg(long, value_name = "TIME", default_value = "20ms")]
    step: Period,
    /// Number of ranks (training processes) that save a checkpoint concurrently; 0 skips the
    /// checkpoint workload.
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = value_parser!(u16).range(..=1024))]
    ranks: u16,
    /// Checkpoint size per rank.
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    checkpoint: ByteSize,
    /// Part size of the checkpoint's multipart uploads, at least 5MiB. The checkpoint is read back
    /// in ranges of the same size.
    #[arg(long, value_name = "SIZE", default_value = "16MiB")]
    part: ByteSize,
    /// Number of concurrent tenants; 0 skips the tenant workload. Each tenant has four workers: two
    /// read images, one reads tar shards, and one saves and reads back checkpoints.
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = value_parser!(u16).range(..=1024))]
    tenants: u16,
    /// Duration of the tenant workload, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    seconds: u64,
    /// Run only two tenants, as users with weights 3 and 1. Prints the ratio of their write rates, and
    /// that of a reader's p99 beside checkpoints to its p99 alone. The users stay, disabled.
    #[arg(long, requires = "data")]
    shares: bool,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Workload {
    SingleImageGets,
    BatchedImageGets,
    TarShards,
    CheckpointSave,
    CheckpointReadBack,
    Tenants,
}

impl Workload {
    const ALL: [Self; 6] = [
        Self::SingleImageGets,
        Self::BatchedImageGets,
        Self::TarShards,
        Self::CheckpointSave,
        Self::CheckpointReadBack,
        Self::Tenants,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::SingleImageGets => "images",
            Self::BatchedImageGets => "batches",
            Self::TarShards => "shards",
            Self::CheckpointSave => "save",
            Self::CheckpointReadBack => "resume",
            Self::Tenants => "tenants",
        }
    }
}

/// The RDMA endpoint that a workload uses, or `None` for HTTP.
type RdmaEndpointOrHttp = Option<Endpoint>;

impl TrainArguments {
    fn validate(&self) -> Result<()> {
        ensure!(
            self.image_size.0 > 0 && self.image_size <= IMAGE_SIZE_MAX,
            "invalid --image-size {}: must be between 1B and {IMAGE_SIZE_MAX}",
            self.image_size
        );
        ensure!(
            self.checkpoint.0 > 0,
            "--checkpoint must not be 0; use --ranks 0 to skip the checkpoint"
        );
        ensure!(
            self.part >= PART_SIZE_MIN || self.part >= self.checkpoint,
            "invalid --part {}: S3 requires parts of at least {PART_SIZE_MIN}",
            self.part
        );
        Ok(())
    }

    fn write_json(&self, report: &Value) -> Result<()> {
        let Some(path) = &self.json else {
            return Ok(());
        };
        write_json(path, report)
    }

    fn is_enabled(&self, workload: Workload) -> bool {
        match workload {
            Workload::SingleImageGets | Workload::TarShards => true,
            Workload::BatchedImageGets => self.batch_buffer_size().is_some(),
            Workload::CheckpointSave | Workload::CheckpointReadBack => self.ranks > 0,
            Workload::Tenants => self.tenants > 0,
        }
    }

    /// Size of a worker's buffer for `get_many`, or `None` if a batch is too large for one call.
    fn batch_buffer_size(&self) -> Option<ByteSize> {
        let size = ByteSize(u64::from(self.batch) * self.image_size.0 * 3 / 2);
        (self.batch as usize <= BATCH_ITEMS_MAX && size <= BATCH_BUFFER_SIZE_MAX).then_some(size)
    }

    /// Size of the largest buffer that a worker needs in any workload.
    fn max_buffer_size(&self) -> ByteSize {
        self.part
            .min(self.checkpoint)
            .max(ByteSize(read::SHARD_RANGE_BYTES))
            .max(self.batch_buffer_size().unwrap_or_default())
            .max(ByteSize(self.image_size.0 * 2))
    }
}

pub async fn run(arguments: TrainArguments) -> Result<()> {
    arguments.validate()?;
    let gateway = BenchGateway::select(&arguments.gateway)?;
    let image_count = arguments.images as usize;
    let data_set = DataSet::new(
        arguments.seed,
        image_count,
        arguments.image_size,
        arguments.shard_size,
    );
    let runner = WorkloadRunner {
        arguments: &arguments,
        gateway: &gateway,
        data_set: Arc::new(data_set),
    };
    let transports = runner.connect_transports().await?;
    if arguments.shares {
        let transports = transports
            .into_iter()
            .map(|(endpoint, transport)| (endpoint, transport.name));
        let rows = shares::run(&runner, transports.collect()).await?;
        return arguments.write_json(&json!({ "endpoint": gateway.http_endpoint, "shares": rows }));
    }
    let upload_result =
        store::upload_missing_objects(&runner.data_set, &gateway.create_bucket_and_client().await?)
            .await;
    let uploaded_count = upload_result
        .with_context(|| format!("failed to store the data set at {}", gateway.http_endpoint))?;
    let mut rows = Vec::new();
    for workload in Workload::ALL
        .into_iter()
        .filter(|workload| arguments.is_enabled(*workload))
    {
        for (rdma_endpoint, transport) in &transports {
            if workload == Workload::BatchedImageGets && rdma_endpoint.is_none() {
                continue;
            }
            let result = runner
                .measure_workload(workload, rdma_endpoint, transport)
                .await;
            let address = rdma_endpoint
                .as_ref()
                .map_or_else(|| gateway.http_endpoint.clone(), Endpoint::to_string);
            let row = result
                .with_context(|| format!("the {} workload failed at {address}", workload.name()))?;
            eprintln!(
                "{} over {}: {} operations in {:.1} s",
                workload.name(),
                row.transport_name,
                row.operation_count,
                row.cost.elapsed_seconds
            );
            rows.push(row);
        }
    }
    report::print_results_table(&rows, &gateway.server_processes);
    let json_rows: Vec<Value> = rows.iter().map(report::to_json).collect();
    arguments.write_json(&json!({ "endpoint": gateway.http_endpoint, "stored_objects": uploaded_count, "rows": json_rows }))
}

struct WorkloadRunner<'a> {
    arguments: &'a TrainArguments,
    gateway: &'a BenchGateway,
    data_set: Arc<DataSet>,
}

impl WorkloadRunner<'_> {
    /// Connects over HTTP and over every transport given by `--fabric`. Without that flag, the only
    /// RDMA endpoint used is the first reachable one, as with an ordinary client.
    async fn connect_transports(&self) -> Result<Vec<(RdmaEndpointOrHttp, Transport)>> {
        let worker_count = usize::from(self.arguments.workers.max(self.arguments.ranks));
        let mut transports = vec![(None, self.connect(&None, worker_count).await?)];
        let has_explicit_fabrics = !self.arguments.gateway.fabric.is_empty();
        for endpoint in &self.gateway.rdma_endpoints {
            let rdma_endpoint = Some(endpoint.clone());
            match self.connect(&rdma_endpoint, worker_count).await {
                Ok(transport) => transports.push((rdma_endpoint, transport)),
                Err(error) if has_explicit_fabrics => return Err(error),
                Err(error) => eprintln!("skipping {endpoint}: {error:#}"),
            }
            if !has_explicit_fabrics && transports.len() > 1 {
                break;
            }
        }
        match self.gateway.rdma_endpoints.is_empty() || transports.len() > 1 {
            true => Ok(transports),
            false => bail!("the gateway cannot be reached over RDMA"),
        }
    }

    async fn connect(
        &self,
        rdma_endpoint: &RdmaEndpointOrHttp,
        worker_count: usize,
    ) -> Result<Transport> {
        let Some(endpoint) = rdma_endpoint else {
            return Ok(Transport::http(
                self.gateway.create_bucket_and_client().await?,
            ));
        };
        let worker_count_and_buffer_bytes =
            (worker_count, self.arguments.max_buffer_size().as_usize());
        Transport::connect_native(
            self.gateway,
            endpoint,
            worker_count_and_buffer_bytes,
            WireEncryption::Auto,
        )
        .await
        .with_context(|| format!("failed to connect to {endpoint}"))
    }

    async fn measure_workload(
        &self,
        workload: Workload,
        rdma_endpoint: &RdmaEndpointOrHttp,
        transport: &Transport,
    ) -> Result<WorkloadResult> {
        match workload {
            Workload::SingleImageGets | Workload::BatchedImageGets | Workload::TarShards => {
                self.measure_epochs(workload, transport).await
            }
            Workload::CheckpointSave => {
                self.measure_checkpoint(workload, CheckpointPhase::Save, transport)
                    .await
            }
            Workload::CheckpointReadBack => {
                self.measure_checkpoint(workload, CheckpointPhase::ReadBack, transport)
                    .await
            }
            Workload::Tenants => self.measure_tenants(rdma_endpoint, transport).await,
        }
    }

    async fn measure_epochs(
        &self,
        workload: Workload,
        transport: &Transport,
    ) -> Result<WorkloadResult> {
        let arguments = self.arguments;
        let epoch_count = usize::from(arguments.epochs);
        let batch_size = arguments.batch as usize;
        let step_time = arguments.step.0;
        let plan = TrainingPlan {
            epoch_count,
            batch_size,
            step_time,
            uses_get_many: workload == Workload::BatchedImageGets,
        };
        let worker_count = usize::from(arguments.workers);
        let objects_by_worker = match workload {
            Workload::SingleImageGets | Workload::BatchedImageGets => {
                plan.assign_shuffled_images(&self.data_set, worker_count)
            }
            _ => plan.assign_shards_in_order(&self.data_set, worker_count),
        };
        let workers_and_objects = transport
            .create_workers(worker_count)
            .into_iter()
            .zip(objects_by_worker)
            .collect();
        let hits_before = self.read_cache_hit_count().await?;
        let training_future = loader::run_training(&self.data_set, plan, workers_and_objects);
        let (training_result, cost) =
            OperationCost::measure(&self.gateway.server_processes, training_future).await?;
        let hits_after = self.read_cache_hit_count().await?;
        let cache_hit_count = hits_before
            .zip(hits_after)
            .map(|(hits_before, hits_after)| hits_after.saturating_sub(hits_before));
        Ok(WorkloadResult {
            workload,
            transport_name: transport.name.clone(),
            operation_count: training_result.images_processed,
            transferred_bytes: training_result.stats.transferred_bytes,
            latency_stats: training_result.stats,
            cost,
            gpu_idle_time: (step_time > Duration::ZERO).then_some(training_result.gpu_idle_time),
            cache_hit_count: cache_hit_count.filter(|_| workload != Workload::TarShards),
            tenant_stats: Vec::new(),
        })
    }

    async fn measure_checkpoint(
        &self,
        workload: Workload,
        phase: CheckpointPhase,
        transport: &Transport,
    ) -> Result<WorkloadResult> {
        let workers = transport.create_workers(usize::from(self.arguments.ranks));
        let checkpoint_layout = self.checkpoint_layout_in("checkpoint");
        let run_future = checkpoint_layout.run_all_ranks(phase, workers);
        let (stats, cost) =
            OperationCost::measure(&self.gateway.server_processes, run_future).await?;
        Ok(WorkloadResult {
            workload,
            transport_name: transport.name.clone(),
            operation_count: stats.request_count(),
            transferred_bytes: stats.transferred_bytes,
            latency_stats: stats,
            cost,
            gpu_idle_time: None,
            cache_hit_count: None,
            tenant_stats: Vec::new(),
        })
    }

    async fn measure_tenants(
        &self,
        rdma_endpoint: &RdmaEndpointOrHttp,
        transport: &Transport,
    ) -> Result<WorkloadResult> {
        let mut tenant_transports = Vec::new();
        for _ in 0..self.arguments.tenants {
            tenant_transports.push(
                self.connect(rdma_endpoint, tenants::WORKERS_PER_TENANT)
                    .await?,
            );
        }
        let checkpoint_layout = self.checkpoint_layout_in("tenants");
        let duration = Duration::from_secs(self.arguments.seconds.max(1));
        let run_future = tenants::run_tenants(
            &self.data_set,
            &checkpoint_layout,
            &tenant_transports,
            duration,
        );
        let (tenant_stats, cost) =
            OperationCost::measure(&self.gateway.server_processes, run_future).await?;
        let mut total_stats = RequestStats::new()?;
        for tenant in &tenant_stats {
            total_stats.merge(&tenant.image_request_stats)?;
            total_stats.merge(&tenant.other_request_stats)?;
        }
        let image_stats = tenant_stats
            .iter()
            .map(|tenant| &tenant.image_request_stats);
        let slowest_tenant_stats = image_stats
            .max_by(|left, right| left.quantile_ms(0.99).total_cmp(&right.quantile_ms(0.99)));
        Ok(WorkloadResult {
            workload: Workload::Tenants,
            transport_name: transport.name.clone(),
            operation_count: total_stats.request_count(),
            transferred_bytes: total_stats.transferred_bytes,
            latency_stats: slowest_tenant_stats
                .context("the multi-tenant workload has no tenants to report on")?
                .clone(),
            cost,
            gpu_idle_time: None,
            cache_hit_count: None,
            tenant_stats,
        })
    }

    fn checkpoint_layout_in(&self, directory_name: &str) -> CheckpointLayout {
        let bytes_per_rank = self.arguments.checkpoint.0;
        let part_bytes = self.arguments.part.0;
        CheckpointLayout {
            key_prefix: format!("train/{directory_name}/"),
            bytes_per_rank,
            part_bytes,
        }
    }

    /// Returns the total number of cache hits on all gateways, or `None` if the gateways do not
    /// report it.
    async fn read_cache_hit_count(&self) -> Result<Option<u64>> {
        Ok(self
            .gateway
            .read_counter_totals()
            .await?
            .get("cache_hits")
            .copied())
    }
}
