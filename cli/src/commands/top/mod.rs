//! `tenfour top`: shows live activity: requests by operation, and the slowest requests, disks and
//! metadata replicas.
//!
//! Node and replica metrics are available from any machine. Gateways are queried through their Unix
//! sockets, so only local ones are shown.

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

/// Minimum sampling interval. Nodes report their disk metrics only twice a second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Clears the screen and scrollback, and moves the cursor to the top left.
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

/// Refreshes the display until interrupted.
pub async fn run(arguments: TopArguments) -> Result<()> {
    let TopArguments {
        which: cluster,
        every,
        once,
        json,
    } = arguments;
    if every.0 < INTERVAL_MIN {
        bail!(
            "invalid --every {every}: must be at least 1s, since nodes report their disks every \
             half second"
        );
    }
    let metadata = connect(&cluster.load_cluster_section()?).await?;
    let mut previous_sample = take_sample(&metadata, &cluster).await?;
    loop {
        sleep(every.0).await;
        let sample = take_sample(&metadata, &cluster).await?;
        let rates = Rates::between(&previous_sample, &sample);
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
        previous_sample = sample;
    }
}

async fn take_sample(metadata: &Metadata, cluster: &ClusterArguments) -> Result<Sample> {
    let status = cluster_status(metadata).await?;
    let disks = status.disk_metrics.into_iter().flat_map(|(node, disks)| {
        disks
            .into_iter()
            .map(move |disk| ((node, disk.disk), disk))
            .collect::<Vec<_>>()
    });
    let gateways: BTreeMap<_, _> =
        counters::request_metrics(&gateway_sockets(cluster).unwrap_or_default())
            .await
            .into_iter()
            .collect();
    Ok(Sample {
        taken_at: Instant::now(),
        gateways,
        disks: disks.collect(),
        replicas: metadata.metrics().await,
    })
}
