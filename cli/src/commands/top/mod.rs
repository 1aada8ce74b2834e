//! `tenfour top` shows live activity: requests by operation, and the slowest requests, disks and
//! metadata replicas.
//!
//! Node and replica metrics always cover the whole cluster. Request metrics cover only this
//! machine's gateways. If a gateway runs the command, they cover only that gateway.

mod rates;
mod render;

use crate::commands::session::Session;
use anyhow::{Result, bail};
use rates::{MetricsSample, Rates};
use std::time::Duration;

use tenfour_metadata_client::Metadata;
use tenfour_report::fetch_cluster_status;
use tenfour_report::units::Period;
use tokio::time::{Instant, sleep};

/// Minimum sampling interval. Nodes report their disk metrics only twice a second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum sampling interval. A gateway runs only a limited number of admin commands concurrently,
/// and `top` counts toward that limit for the whole interval.
const INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Options of `tenfour top`.
#[derive(clap::Args, Clone, Debug)]
pub struct TopArguments {
    /// Length of each measurement. The display is refreshed after each one.
    #[arg(
        id = "every",
        long = "every",
        value_name = "TIME",
        default_value = "2s"
    )]
    interval: Period,
    /// Print one measurement and exit, for scripts.
    #[arg(long)]
    pub(super) once: bool,
}

/// Takes and shows one measurement.
pub async fn run(session: &Session, TopArguments { interval, .. }: TopArguments) -> Result<()> {
    if interval.0 < INTERVAL_MIN {
        bail!(
            "invalid --every {interval}: must be at least 1s, since nodes report disk metrics only every \
             half second"
        );
    }
    if interval.0 > INTERVAL_MAX {
        bail!("invalid --every {interval}: must be at most 10min");
    }
    let metadata = session.metadata().await?;
    let earlier_sample = take_sample(&metadata, session).await?;
    sleep(interval.0).await;
    let mut rates = Rates::between(&earlier_sample, &take_sample(&metadata, session).await?);
    if !session.caller_permissions().may_read_audit_log {
        rates.slowest_requests.clear();
    }
    render::print_rates(session, &rates);
    session.set_result(serde_json::to_value(&rates)?);
    Ok(())
}

async fn take_sample(metadata: &Metadata, session: &Session) -> Result<MetricsSample> {
    let status = fetch_cluster_status(metadata).await?;
    let disk_metrics = status
        .disk_metrics
        .into_iter()
        .flat_map(|(node_id, node_disk_metrics)| {
            node_disk_metrics
                .into_iter()
                .map(move |metrics| ((node_id, metrics.disk), metrics))
                .collect::<Vec<_>>()
        });
    let requests_by_gateway = session.request_metrics().await;
    Ok(MetricsSample {
        taken_at: Instant::now(),
        requests_by_gateway,
        metrics_by_disk: disk_metrics.collect(),
        metrics_by_replica: metadata.replica_metrics().await,
    })
}
