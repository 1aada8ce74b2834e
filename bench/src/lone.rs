//! `tenfour bench lone`: compares shortened and full stripes for small objects that are stored one
//! at a time.
//!
//! It starts two temporary clusters of 14 nodes from this binary. One is held at feature level 3,
//! and so writes only full stripes. Short rounds alternate between them, so that both see the same
//! machine. CPU time is that of all server processes of a cluster during its own rounds.

use super::cost::Cost;
use super::processes::Processes;
use super::temporary;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_client::{Pattern, S3};
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::fabric::FabricArguments;
use tenfour_daemon::table;
use tenfour_report::cluster_status;
use tenfour_report::space::SpaceUsage;
use tenfour_report::stripes::all_stripes;
use tenfour_report::units::ByteSize;
use tenfour_types::level::SHORTENED_STRIPES;
use tenfour_types::{Level, Scaled};
use tokio::time::sleep;

/// Time allowed for every node to report its disk usage.
const REPORT_DELAY: Duration = Duration::from_millis(1500);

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
    /// Parent directory for the temporary clusters; put it on the disks to be measured.
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// One of the two clusters.
struct Contender<'a> {
    cluster: &'a LocalCluster,
    client: S3,
    processes: Processes,
}

/// Sums over the rounds of one size on one cluster.
#[derive(Default)]
struct Totals {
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
    let dir = temporary::directory(arguments.dir.as_deref())?;
    let start = async |name: &str, level: Level| {
        // The level is written into the configuration files of the new cluster.
        level.set_process_max();
        let options = temporary::cluster_options(&arguments.fabric, "md5")?;
        LocalCluster::start(&dir.path().join(name), options, false).await
    };
    eprintln!("starting two clusters in {} …", dir.path().display());
    let full_cluster = start("full", Level(SHORTENED_STRIPES.0 - 1)).await?;
    let result = match start("short", Level::NEWEST).await {
        Ok(short_cluster) => {
            let result = compare(&arguments, [&full_cluster, &short_cluster]).await;
            short_cluster.stop().await;
            result
        }
        Err(error) => Err(error),
    };
    full_cluster.stop().await;
    result
}

async fn compare(arguments: &LoneArguments, [full, short]: [&LocalCluster; 2]) -> Result<()> {
    let contenders = [Contender::new(full).await?, Contender::new(short).await?];
    let (mut rows, count) = (Vec::new(), (arguments.rounds * arguments.objects) as f64);
    for (position, size) in arguments.sizes.iter().enumerate() {
        let mut totals = [Totals::default(), Totals::default()];
        let used_before = used_bytes(&contenders).await?;
        for round in 0..arguments.rounds {
            for (contender, totals) in contenders.iter().zip(&mut totals) {
                let objects = (0..arguments.objects).map(|number| {
                    (
                        format!("{position}/{round}/{number}"),
                        Pattern::new(number, size.0),
                    )
                });
                contender
                    .run_round(&objects.collect::<Vec<_>>(), totals)
                    .await?;
            }
        }
        let used_after = used_bytes(&contenders).await?;
        let full_cpu_seconds = totals[0].put_cpu_seconds;
        for (side, (contender, totals)) in contenders.iter().zip(&totals).enumerate() {
            let disk_bytes = used_after[side].saturating_sub(used_before[side]);
            rows.push(vec![
                size.to_string(),
                contender.shapes(size.0).await?,
                format!("{:.2}", totals.put_seconds * 1e3 / count),
                format!("{:.0}", totals.put_cpu_seconds * 1e6 / count),
                format!("{:.2}", totals.put_cpu_seconds / full_cpu_seconds),
                format!("{:.0}", totals.get_cpu_seconds * 1e6 / count),
                format!("{:.1}", disk_bytes as f64 / 1024.0 / count),
            ]);
        }
    }
    table::print(
        &[
            "size",
            "shape",
            "PUT: ms",
            "PUT: CPU µs",
            "of 10+4",
            "GET: CPU µs",
            "disk: KiB",
        ],
        &rows,
    );
    Ok(())
}

async fn used_bytes(contenders: &[Contender<'_>]) -> Result<Vec<u64>> {
    sleep(REPORT_DELAY.scaled()).await;
    let mut used_bytes = Vec::new();
    for contender in contenders {
        let status = cluster_status(contender.cluster.metadata()).await?;
        used_bytes.push(SpaceUsage::for_cluster(&status).used_bytes);
    }
    Ok(used_bytes)
}

impl<'a> Contender<'a> {
    async fn new(cluster: &'a LocalCluster) -> Result<Self> {
        let (keys, endpoints) = (cluster.credentials(), cluster.endpoints());
        let endpoint = endpoints.first().context("the cluster has no gateway")?;
        let region = &cluster.layout.plan.region;
        let client = S3::new(
            endpoint,
            region,
            "bench",
            &keys.access_key,
            &keys.secret_key,
        )?;
        client.create_bucket().await?;
        let processes = Processes::from_cluster(&cluster.layout.root)?;
        Ok(Self {
            cluster,
            client,
            processes,
        })
    }

    /// Stores the objects one by one, and then reads and compares them.
    async fn run_round(&self, objects: &[(String, Pattern)], totals: &mut Totals) -> Result<()> {
        let puts = async {
            for (key, body) in objects {
                self.client.put(key, *body).await?;
            }
            Ok(())
        };
        let ((), cost) = Cost::measure(&self.processes, puts).await?;
        totals.put_seconds += cost.elapsed_seconds;
        totals.put_cpu_seconds += cost.total_server_cpu_seconds();
        let gets = async {
            for (key, body) in objects {
                self.client.get_compare(key, body).await?;
            }
            Ok(())
        };
        let ((), cost) = Cost::measure(&self.processes, gets).await?;
        totals.get_cpu_seconds += cost.total_server_cpu_seconds();
        Ok(())
    }

    /// Returns the shapes that the stripes of this size really have.
    async fn shapes(&self, size: u64) -> Result<String> {
        let rows = all_stripes(self.cluster.metadata()).await?;
        let rows = rows.iter().filter(|row| u64::from(row.data_bytes) == size);
        let shapes: BTreeSet<String> = rows.map(|row| row.shape().to_string()).collect();
        Ok(Vec::from_iter(shapes).join(", "))
    }
}
