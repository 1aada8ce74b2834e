//! `tenfour bench`: measured, never asserted.
//!
//! Start at [`BenchCommand`]: each subcommand is implemented by the module of the same name.

mod cost;
mod encode;
mod encryption;
mod fabric;
mod gateway;
mod list;
mod load;
mod processes;
mod rdma;
mod repair;
mod s3;
mod scale;
mod train;
mod transport;
mod versions;

use anyhow::{Context, Result};
use std::path::PathBuf;
use tenfour_client::S3;

/// Subcommands of `tenfour bench`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum BenchCommand {
    /// Load any S3 endpoint in a closed loop: PUT and GET, contents verified.
    S3(s3::S3Arguments),
    /// Every encoder that this machine can run, beside reed-solomon-erasure, ISA-L and the memory bus.
    Encode(encode::EncodeArguments),
    /// Encryption at rest: the CPU that SSE-S3 adds to a PUT and a GET, beside `openssl speed`. Over HTTP, and what --fabric or --at names.
    Encryption(encryption::EncryptionArguments),
    /// The fabric alone between two processes: latency and rate of WRITE, READ, SEND and grants, by size and transport.
    Fabric(fabric::FabricBenchArguments),
    /// The other process of `fabric`.
    #[command(hide = true)]
    FabricPeer(fabric::PeerArguments),
    /// S3 over RDMA beside HTTP: GET and PUT over every transport that a gateway serves, in turns, contents verified.
    Rdma(rdma::RdmaArguments),
    /// What training clusters do, over HTTP and RDMA: epochs over images and tar shards, checkpoints, several tenants at once.
    Train(train::TrainArguments),
    /// Repair: a cluster of its own loses a disk; the rate, what is read, CPU, and the time until everything is there again.
    Repair(repair::RepairArguments),
    /// List many keys under few common prefixes: the time must not grow with the keys skipped.
    List(list::ListArguments),
    /// What versions cost: GET and PUT of a key that has many, listings of keys that have several.
    Versions(versions::VersionsArguments),
    /// What grows with a cluster: time, memory, disk and traffic with ten and a hundred times as many objects, disks and nodes, all on this machine.
    Scale(scale::ScaleArguments),
    /// The process of `scale` that reads.
    #[command(hide = true)]
    ScaleReader(scale::ReaderArguments),
}

impl BenchCommand {
    /// How many threads it is to run on: the two ends of the fabric have one core each.
    pub fn workers(&self, cores: usize) -> usize {
        match self {
            Self::Fabric(_) | Self::FabricPeer(_) | Self::ScaleReader(_) => 1,
            Self::S3(_)
            | Self::Rdma(_)
            | Self::Train(_)
            | Self::Encode(_)
            | Self::Encryption(_)
            | Self::List(_)
            | Self::Repair(_)
            | Self::Versions(_)
            | Self::Scale(_) => cores,
        }
    }
}

/// Measures.
pub async fn run(command: BenchCommand) -> Result<()> {
    match command {
        BenchCommand::S3(arguments) => s3::run(arguments).await,
        BenchCommand::Encode(arguments) => encode::run(&arguments),
        BenchCommand::Encryption(arguments) => encryption::run(arguments).await,
        BenchCommand::Fabric(arguments) => fabric::run(arguments).await,
        BenchCommand::FabricPeer(arguments) => fabric::run_peer(arguments).await,
        BenchCommand::Rdma(arguments) => rdma::run(arguments).await,
        BenchCommand::Train(arguments) => train::run(arguments).await,
        BenchCommand::List(arguments) => list::run(arguments).await,
        BenchCommand::Repair(arguments) => repair::run(arguments).await,
        BenchCommand::Versions(arguments) => versions::run(arguments).await,
        BenchCommand::Scale(arguments) => scale::run(arguments).await,
        BenchCommand::ScaleReader(arguments) => scale::run_reader(&arguments),
    }
}

/// Where to load, and as whom.
#[derive(clap::Args, Clone, Debug)]
pub struct Endpoint {
    /// The S3 endpoint, http:// or https://.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:9000")]
    pub endpoint: String,
    /// For an https:// endpoint: the certificates to trust, in PEM, instead of those of the system.
    #[arg(long, value_name = "FILE", env = "AWS_CA_BUNDLE")]
    pub ca_bundle: Option<PathBuf>,
    /// The region to sign for.
    #[arg(long, value_name = "REGION", default_value = "us-east-1")]
    pub region: String,
    /// A bucket for the load; created when it is not there.
    #[arg(long, value_name = "NAME", default_value = "tenfour-bench")]
    pub bucket: String,
    /// The access key.
    #[arg(long, value_name = "KEY", env = "AWS_ACCESS_KEY_ID", hide_env_values = true)]
    pub access_key: String,
    /// The secret key. Better given by the variable: `ps` shows options to everybody.
    #[arg(long, value_name = "SECRET", env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true)]
    pub secret_key: String,
}

impl Endpoint {
    async fn client(&self) -> Result<S3> {
        let (endpoint, keys) = (&self.endpoint, (&self.access_key, &self.secret_key));
        let trusted = self.ca_bundle.as_deref();
        let client = S3::with_ca_bundle(endpoint, &self.region, &self.bucket, keys.0, keys.1, trusted)?;
        client
            .create_bucket()
            .await
            .with_context(|| format!("bucket {} at {}", self.bucket, self.endpoint))?;
        Ok(client)
    }
}
