//! The `tenfour bench` subcommands.
//!
//! Start reading at [`BenchCommand`], which lists them. Each subcommand is implemented by the
//! module of the same name.

mod append;
mod cache;
mod clients;
mod cost;
mod encode;
mod encryption;
mod fabric;
mod floors;
mod gateway;
mod hardware;
mod list;
mod load;
mod lone;
mod output;
mod processes;
mod rdma;
mod repair;
mod s3;
mod scale;
mod temporary;
mod train;
mod transport;
mod versions;

use anyhow::{Context, Result};
use futures::future::LocalBoxFuture;
use std::path::PathBuf;
use tenfour_client::S3;

/// Subcommands of `tenfour bench`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum BenchCommand {
    /// Run a closed-loop PUT and GET benchmark against any S3 endpoint, verifying the contents.
    S3(s3::S3Arguments),
    /// Benchmark every erasure encoder that this machine supports. Compare each with the
    /// reed-solomon-erasure crate, with ISA-L and with the memory bandwidth.
    Encode(encode::EncodeArguments),
    /// Measure the CPU time that SSE-S3 adds to a PUT and a GET, compared with `openssl speed`.
    /// Runs over HTTP, and over the transports given by --fabric or --at.
    Encryption(encryption::EncryptionArguments),
    /// Measure the RDMA transport layer between two local processes. Reports the latency and
    /// throughput of WRITE, READ, SEND and granting remote access to memory, by size and transport.
    Fabric(fabric::FabricBenchArguments),
    /// Measure the basic operations that set a lower bound on a request's cost on this machine:
    /// round trips between threads, disk reads and flushes, copies and hashes.
    Floors(floors::FloorsArguments),
    /// Test this machine's RDMA card and GPU: compare bytes on every hardware path, measure each
    /// beside its floor, and write a report that can be attached to an issue. Needs no cluster.
    Hardware(hardware::HardwareArguments),
    /// Connect thousands of native clients of one user to a gateway, let each read an object, and
    /// print the memory per client.
    Clients(clients::ClientsArguments),
    /// Internal: the peer process of `fabric`.
    #[command(hide = true)]
    FabricPeer(fabric::PeerArguments),
    /// Compare S3 over RDMA with HTTP. Runs GETs and PUTs over each of a gateway's transports in
    /// turn, and verifies the contents.
    Rdma(rdma::RdmaArguments),
    /// Simulate ML training over HTTP and RDMA: read epochs of images and tar archives, save and
    /// restore checkpoints, and run several tenants at once.
    Train(train::TrainArguments),
    /// Start a temporary cluster, fail a disk, and measure the repair: rate, bytes read, CPU time,
    /// and time to full redundancy.
    Repair(repair::RepairArguments),
    /// Compare the CPU time and disk space of shortened stripes (fewer than 10 data shards) and
    /// full stripes. Stores small objects one at a time, on two temporary clusters.
    Lone(lone::LoneArguments),
    /// Measure appends of 4 KiB on a temporary cluster: their latency, a stream's rate, a waiting
    /// reader's delay, and an object's disk space and read rate after merging.
    Append(append::AppendArguments),
    /// Write ten times a cache bucket's quota, and compare the rate with a plain bucket's. Uses two
    /// temporary clusters.
    Cache(cache::CacheArguments),
    /// Time listings with a delimiter, on many keys under a few common prefixes. The time should
    /// not grow with the number of keys under each prefix.
    List(list::ListArguments),
    /// Measure the cost of versioning: GET and PUT of a key with many versions, and listings of
    /// keys that have several versions each.
    Versions(versions::VersionsArguments),
    /// Measure how time, memory, disk space and traffic grow with 10 and 100 times as many objects,
    /// disks and nodes, on this machine.
    Scale(scale::ScaleArguments),
    /// Internal: the reader process of `scale`.
    #[command(hide = true)]
    ScaleReader(scale::ReaderArguments),
}

impl BenchCommand {
    /// Returns the number of Tokio worker threads for this command. The `fabric` benchmark runs two
    /// processes, and each must use only one core.
    pub fn worker_thread_count(&self, core_count: usize) -> usize {
        match self {
            Self::Fabric(_) | Self::Floors(_) | Self::FabricPeer(_) | Self::ScaleReader(_) => 1,
            Self::S3(_)
            | Self::Rdma(_)
            | Self::Hardware(_)
            | Self::Clients(_)
            | Self::Train(_)
            | Self::Encode(_)
            | Self::Encryption(_)
            | Self::List(_)
            | Self::Append(_)
            | Self::Cache(_)
            | Self::Lone(_)
            | Self::Repair(_)
            | Self::Versions(_)
            | Self::Scale(_) => core_count,
        }
    }
}

/// `version` identifies the build in reports.
#[inline(never)]
pub fn run(command: BenchCommand, version: &str) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(run_command(command, version))
}

async fn run_command(command: BenchCommand, version: &str) -> Result<()> {
    match command {
        BenchCommand::Hardware(arguments) => hardware::run(arguments, version).await,
        BenchCommand::Clients(arguments) => clients::run(arguments).await,
        BenchCommand::S3(arguments) => s3::run(arguments).await,
        BenchCommand::Encode(arguments) => encode::run(&arguments),
        BenchCommand::Encryption(arguments) => encryption::run(arguments).await,
        BenchCommand::Fabric(arguments) => fabric::run(arguments).await,
        BenchCommand::FabricPeer(arguments) => fabric::run_peer(arguments).await,
        BenchCommand::Floors(arguments) => floors::run(&arguments),
        BenchCommand::Rdma(arguments) => rdma::run(arguments).await,
        BenchCommand::Train(arguments) => train::run(arguments).await,
        BenchCommand::Append(arguments) => append::run(arguments).await,
        BenchCommand::Cache(arguments) => cache::run(arguments).await,
        BenchCommand::Lone(arguments) => lone::run(arguments).await,
        BenchCommand::List(arguments) => list::run(arguments).await,
        BenchCommand::Repair(arguments) => repair::run(arguments).await,
        BenchCommand::Versions(arguments) => versions::run(arguments).await,
        BenchCommand::Scale(arguments) => scale::run(arguments).await,
        BenchCommand::ScaleReader(arguments) => scale::run_reader(&arguments),
    }
}

/// Endpoint and credentials for the benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct S3EndpointArguments {
    /// The S3 endpoint, http:// or https://.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:9000")]
    pub endpoint: String,
    /// PEM file with the CA certificates to trust for an https:// endpoint, instead of the
    /// system's.
    #[arg(long, value_name = "FILE", env = "AWS_CA_BUNDLE")]
    pub ca_bundle: Option<PathBuf>,
    /// Region to sign requests for.
    #[arg(long, value_name = "REGION", default_value = "us-east-1")]
    pub region: String,
    /// Bucket to use; created if it does not exist.
    #[arg(long, value_name = "NAME", default_value = "tenfour-bench")]
    pub bucket: String,
    /// Access key.
    #[arg(
        long,
        value_name = "KEY",
        env = "AWS_ACCESS_KEY_ID",
        hide_env_values = true
    )]
    pub access_key: String,
    /// Secret key. Prefer the environment variable: command-line options are visible in `ps`.
    #[arg(
        long,
        value_name = "SECRET",
        env = "AWS_SECRET_ACCESS_KEY",
        hide_env_values = true
    )]
    pub secret_key: String,
}

impl S3EndpointArguments {
    async fn create_bucket_and_client(&self) -> Result<S3> {
        let client = S3::with_ca_bundle(
            &self.endpoint,
            &self.region,
            &self.bucket,
            &self.access_key,
            &self.secret_key,
            self.ca_bundle.as_deref(),
        )?;
        client.create_bucket().await.with_context(|| {
            format!(
                "failed to create bucket {} at {}",
                self.bucket, self.endpoint
            )
        })?;
        Ok(client)
    }
}
