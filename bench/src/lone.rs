//! `tenfour bench lone`: measures small objects that are stored one at a time, so that each is
//! alone in its stripe. Compares full stripes (10 data and 4 parity shards) with shortened stripes,
//! which have fewer data shards.
//!
//! The benchmark starts two temporary clusters of 14 nodes from this binary. One cluster is capped
//! at level 3, which predates shortened stripes, so it writes only full stripes.
//!
//! The clusters take turns running short rounds, so that background load affects both equally. A
//! cluster's CPU time is what its server processes use during its own rounds.

use super::cost::OperationCost;
use super::processes::MeasuredProcesses;
use super::temporary;
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_client::{Pattern, S3};
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_daemon::local::layout::LocalClusterOptions;
use tenfour_daemon::table;
use tenfour_report::fetch_cluster_status;
use tenfour_report::space::SpaceUsage;
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_report::units::ByteSize;
use tenfour_types::level::SHORTENED_STRIPES_LEVEL;
use tenfour_types::{Level, Scaled};
use tokio::time::sleep;

/// Time allowed for every node to report its disk usage.
const USAGE_REPORT_DELAY: Duration = Duration::from_millis(1500);

/// Options of `tenfour bench lone`.
#[derive(clap::Args, Clone, Debug)]
pub struct LoneArguments {
    /// Object sizes.
    #[arg(
        long,
        value_name = "SIZES",
        value_delimiter = ',',
        default_value = "1KiB,4KiB"
    )]
    sizes: Vec<ByteSize>,
    /// Number of rounds on each cluster, for each size.
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..=1000))]
    rounds: u64,
    /// Number of objects per round.
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    objects: u64,
    /// Transport between the processes.
    #[command(flatten)]
    fabric: FabricArguments,
    /// Parent directory for the temporary clusters. Choose one on the disk that you want to
    /// measure.
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// One of the two clusters that are compared, with its S3 client.
struct BenchCluster<'a> {
    cluster: &'a LocalCluster,
    client: S3,
    server_processes: MeasuredProcesses,
}

/// Times summed over all rounds, for one object size on one cluster.
#[derive(Default)]
struct TotalTimes {
    put_seconds: f64,
    put_cpu_seconds: f64,
    get_cpu_seconds: f64,
}

pub async fn run(arguments: LoneArguments) -> Result<()> {
    arguments.fabric.validate_and_apply()?;
    ensure!(
        arguments.sizes.iter().all(|size| size.0 > 0),
        "--sizes must not include 0"
    );
    let dir = temporary::create_temp_dir(arguments.dir.as_deref())?;
    let start_cluster = async |name: &str, max_feature_level: Level| {
        // Cap the feature level for this process. `LocalCluster::start` writes the cap into the new
        // cluster's configuration files.
        max_feature_level.set_process_max();
        let options = LocalClusterOptions::temporary(&arguments.fabric, false)?;
        LocalCluster::start(&dir.path().join(name), options, false).await
    };
    eprintln!("starting two clusters in {} …", dir.path().display());
    let full_stripe_cluster = start_cluster("full", Level(SHORTENED_STRIPES_LEVEL.0 - 1)).await?;
    let result = match start_cluster("short", Level::NEWEST).await {
        Ok(shortened_stripe_cluster) => {
            let result = compare_and_print(
                &arguments,
                [&full_stripe_cluster, &shortened_stripe_cluster],
            )
            .await;
            shortened_stripe_cluster.stop().await;
            result
        }
        Err(error) => Err(error),
    };
    full_stripe_cluster.stop().await;
    result
}

async fn compare_and_print(
    arguments: &LoneArguments,
    [full_stripe_cluster, shortened_stripe_cluster]: [&LocalCluster; 2],
) -> Result<()> {
    let bench_clusters = [
        BenchCluster::new(full_stripe_cluster).await?,
        BenchCluster::new(shortened_stripe_cluster).await?,
    ];
    let mut rows = Vec::new();
    let object_count = (arguments.rounds * arguments.objects) as f64;
    for (size_index, size) in arguments.sizes.iter().enumerate() {
        let mut totals = [TotalTimes::default(), TotalTimes::default()];
        let used_bytes_before = wait_and_fetch_usage(&bench_clusters).await?;
        for round_index in 0..arguments.rounds {
            for (bench_cluster, totals) in bench_clusters.iter().zip(&mut totals) {
                let objects = (0..arguments.objects).map(|object_number| {
                    (
                        format!("{size_index}/{round_index}/{object_number}"),
                        Pattern::new(object_number, size.0),
                    )
                });
                bench_cluster
                    .run_round(&objects.collect::<Vec<_>>(), totals)
                    .await?;
            }
        }
        let used_bytes_after = wait_and_fetch_usage(&bench_clusters).await?;
        let full_stripe_put_cpu_seconds = totals[0].put_cpu_seconds;
        for (cluster_index, (bench_cluster, totals)) in
            bench_clusters.iter().zip(&totals).enumerate()
        {
            let disk_bytes =
                used_bytes_after[cluster_index].saturating_sub(used_bytes_before[cluster_index]);
            rows.push(vec![
                size.to_string(),
                bench_cluster.describe_stripe_shapes(size.0).await?,
                format!("{:.2}", totals.put_seconds * 1e3 / object_count),
                format!("{:.0}", totals.put_cpu_seconds * 1e6 / object_count),
                format!(
                    "{:.2}",
                    totals.put_cpu_seconds / full_stripe_put_cpu_seconds
                ),
                format!("{:.0}", totals.get_cpu_seconds * 1e6 / object_count),
                format!("{:.1}", disk_bytes as f64 / 1024.0 / object_count),
            ]);
        }
    }
    table::print(
        &[
            "size",
            "shape",
            "PUT: ms",
            "PUT: CPU µs",
            "PUT CPU vs. 10+4",
            "GET: CPU µs",
            "disk: KiB",
        ],
        &rows,
    );
    Ok(())
}

async fn wait_and_fetch_usage(bench_clusters: &[BenchCluster<'_>]) -> Result<Vec<u64>> {
    sleep(USAGE_REPORT_DELAY.scaled()).await;
    let mut used_bytes = Vec::new();
    for bench_cluster in bench_clusters {
        let status = fetch_cluster_status(bench_cluster.cluster.metadata()).await?;
        used_bytes.push(SpaceUsage::for_cluster(&status).used_bytes);
    }
    Ok(used_bytes)
}

impl<'a> BenchCluster<'a> {
    async fn new(cluster: &'a LocalCluster) -> Result<Self> {
        let client = temporary::create_bucket_and_client(cluster).await?;
        let server_processes = MeasuredProcesses::from_cluster(&cluster.layout.cluster_dir)?;
        Ok(Self {
            cluster,
            client,
            server_processes,
        })
    }

    /// Stores the objects one by one, then reads them back and verifies their contents. Adds the
    /// measured times to `totals`.
    async fn run_round(
        &self,
        objects: &[(String, Pattern)],
        totals: &mut TotalTimes,
    ) -> Result<()> {
        let puts = async {
            for (key, content) in objects {
                self.client.put(key, *content).await?;
            }
            Ok(())
        };
        let ((), cost) = OperationCost::measure(&self.server_processes, puts).await?;
        totals.put_seconds += cost.elapsed_seconds;
        totals.put_cpu_seconds += cost.total_server_cpu_seconds();
        let gets = async {
            for (key, content) in objects {
                self.client.get_compare(key, content).await?;
            }
            Ok(())
        };
        let ((), cost) = OperationCost::measure(&self.server_processes, gets).await?;
        totals.get_cpu_seconds += cost.total_server_cpu_seconds();
        Ok(())
    }

    /// Finds the stripes that hold exactly `object_bytes` of data, and returns their distinct
    /// shapes. A shape is the number of data and parity shards, such as `10+4`.
    async fn describe_stripe_shapes(&self, object_bytes: u64) -> Result<String> {
        let stripes = fetch_all_stripes(self.cluster.metadata()).await?;
        let matching_stripes = stripes
            .iter()
            .filter(|stripe| u64::from(stripe.data_bytes) == object_bytes);
        let stripe_shapes: BTreeSet<String> = matching_stripes
            .map(|stripe| stripe.shape().to_string())
            .collect();
        Ok(Vec::from_iter(stripe_shapes).join(", "))
    }
}
