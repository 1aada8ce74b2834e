//! `tenfour top`: what the cluster does now, and what is slow: requests by operation, the slowest of them, and the slowest disks and metadata
//! replicas.
//!
//! Nodes and replicas tell of themselves, wherever this runs. Gateways are asked at their sockets, so only those of this machine are shown.

mod rates;
mod render;

use anyhow::{Result, bail};
use rates::{Rates, Sample};
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::exporter::gateway_sockets;
use tenfour_daemon::report::counters;
use tenfour_metadata_client::Metadata;
use tenfour_report::cluster_status;
use tenfour_report::units::Period;
use tokio::time::{Instant, sleep};

/// Nodes tell of their disks twice a second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Forgets what the terminal shows, and begins at its upper left.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[3J\x1b[H";

/// Options of `tenfour top`.
#[derive(clap::Args, Clone, Debug)]
pub struct TopArguments {
    #[command(flatten)]
    which: ClusterArguments,
    /// Measurement interval between refreshes.
    #[arg(long, value_name = "TIME", default_value = "2s")]
    every: Period,
    /// Print one measurement and exit, for scripts.
    #[arg(long)]
    once: bool,
    /// Print JSON, one line per measurement.
    #[arg(long)]
    json: bool,
}

/// Shows one picture after the other until it is interrupted.
pub async fn run(arguments: TopArguments) -> Result<()> {
    let TopArguments { which: cluster, every, once, json } = arguments;
    if every.0 < INTERVAL_MIN {
        bail!(
            "invalid --every {every}: must be at least 1s, since nodes report their disks every half second"
        );
    }
    let metadata = connect(&cluster.section()?).await?;
    let mut before = sample(&metadata, &cluster).await?;
    loop {
        sleep(every.0).await;
        let after = sample(&metadata, &cluster).await?;
        let rates = Rates::between(&before, &after);
        if json {
            println!("{}", serde_json::to_string(&rates)?);
        } else {
            if !once {
                print!("{CLEAR_SCREEN}");
            }
            render::print(&rates);
        }
        if once {
            return Ok(());
        }
        before = after;
    }
}

async fn sample(metadata: &Metadata, cluster: &ClusterArguments) -> Result<Sample> {
    let status = cluster_status(metadata).await?;
    let disks = status.figures.into_iter().flat_map(|(node, disks)| {
        disks.into_iter().map(move |disk| ((node, disk.target), disk)).collect::<Vec<_>>()
    });
    let gateways: BTreeMap<_, _> =
        counters::request_metrics(&gateway_sockets(cluster).unwrap_or_default()).await.into_iter().collect();
    Ok(Sample { at: Instant::now(), gateways, disks: disks.collect(), replicas: metadata.metrics().await })
}
