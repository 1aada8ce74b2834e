//! `tenfour exporter`: serves the cluster's state and the gateways' metrics to Prometheus.
//!
//! One exporter per cluster is enough, because the storage nodes report their state to the metadata
//! replicas. The exporter can run on any machine that can reach the replicas. However, it can read
//! a gateway's metrics only if it runs on the same machine and as the same user as that gateway. No
//! state is kept between scrapes, so running several exporters is harmless.

use crate::config::{self, ClusterSection, GatewayFile};
use crate::connect::{ClusterLocation, ClusterOptions, connect};
use crate::hosts::parse_listen_address;
use crate::local::layout::metrics_sockets;
use crate::metrics::{self, MetricsPage};
use crate::process::wait_for_shutdown_signal;
use crate::report::counters;
use anyhow::{Context, Result};
use futures::future::LocalBoxFuture;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_report::lifecycle::LifecycleProgress;
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::{backups, usage};
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// Timeout for the metadata queries of a scrape. It is below Prometheus's default scrape timeout of
/// 10 s.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for each of the two slow steps of a scrape: waiting for node heartbeats, and scanning
/// for shards that are on the wrong disk. It is not multiplied by `timeout_scale`, because
/// Prometheus's own timeout is fixed.
const SCRAPE_STEP_TIMEOUT: Duration = Duration::from_secs(3);
const BUCKET_USAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// Options of `tenfour exporter`.
#[derive(clap::Args, Clone, Debug)]
pub struct ExporterArguments {
    #[command(flatten)]
    cluster: ClusterOptions,
    /// Address to serve /metrics on. The page is unauthenticated: anyone who can reach the address
    /// can read it.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9014", value_parser = parse_listen_address)]
    listen: SocketAddr,
    /// Export per-bucket usage if there are at most this many buckets; 0 disables per-bucket
    /// metrics.
    #[arg(long, value_name = "N", default_value_t = 100)]
    buckets: usize,
}

/// The cluster and metadata connection that scrapes query.
struct Exporter {
    cluster_location: ClusterLocation,
    cluster_section: ClusterSection,
    metadata: OnceCell<Metadata>,
    max_buckets: usize,
}

/// Serves `/metrics` until a shutdown signal arrives.
#[inline(never)]
pub fn run(arguments: ExporterArguments) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_until_shutdown(arguments))
}

async fn run_until_shutdown(arguments: ExporterArguments) -> Result<()> {
    let ExporterArguments {
        cluster,
        listen,
        buckets: max_buckets,
    } = arguments;
    let cluster_location = cluster.require_cluster()?;
    let cluster_section = cluster_location.load_cluster_section()?;
    let exporter = Exporter {
        cluster_location,
        cluster_section,
        metadata: OnceCell::new(),
        max_buckets,
    };
    let listener = tenfour_rdma::listen_on_tcp(listen).with_context(|| {
        format!("failed to listen on {listen}; choose another address with --listen")
    })?;
    println!(
        "metrics for Prometheus: http://{}/metrics",
        listener.local_addr()?
    );
    tokio::select! {
        result = wait_for_shutdown_signal(false) => result,
        () = metrics::serve_metrics(&listener, async || exporter.scrape().await) => Ok(()),
    }
}

impl Exporter {
    /// Collects all metrics. If the metadata service does not respond, the page reports the service
    /// as down, but still includes the gateways' metrics.
    async fn scrape(&self) -> MetricsPage {
        let mut page = MetricsPage::default();
        let result = timeout(SCRAPE_TIMEOUT, self.add_cluster_metrics(&mut page)).await;
        let result = result
            .unwrap_or_else(|_| Err(anyhow::anyhow!("no response within {SCRAPE_TIMEOUT:?}")));
        if let Err(error) = &result {
            tracing::warn!(
                "failed to get the cluster's state from the metadata service: {error:#}"
            );
        }
        page.add_metadata_up(result.is_ok());
        match gateway_metrics_sockets(&self.cluster_location) {
            Ok(sockets) => {
                page.add_gateway_counters(&counters::read_per_gateway(&sockets).await);
                page.add_request_metrics(&counters::read_request_metrics(&sockets).await);
            }
            Err(error) => tracing::warn!("failed to collect metrics from the gateways: {error:#}"),
        }
        page
    }

    async fn add_cluster_metrics(&self, page: &mut MetricsPage) -> Result<()> {
        let metadata = self
            .metadata
            .get_or_try_init(|| connect(&self.cluster_section))
            .await?;
        // Run the queries concurrently. An unreachable replica delays each one by a timeout, and
        // those delays must not add up.
        let time_limits = HealthTimeLimits {
            response_timeout: SCRAPE_STEP_TIMEOUT,
            misplaced_scan_timeout: SCRAPE_STEP_TIMEOUT,
            full_scan_timeout: Duration::ZERO,
            ..HealthTimeLimits::for_polling()
        };
        let (health, flush_waits, replica_metrics, backups, lifecycle_progress) = tokio::join!(
            ClusterHealth::collect(metadata, time_limits),
            metadata.flush_waits(),
            metadata.replica_metrics(),
            backups::fetch_catalog_or_empty(metadata),
            LifecycleProgress::fetch(metadata),
        );
        let health = health?;
        // Do not await after this call. If the scrape times out at an await, `scrape` adds its own
        // health state to the page. That state would conflict with one already added by
        // `page.add_health`.
        self.add_bucket_metrics(metadata, page).await;
        page.add_health(&health);
        page.add_backups(&backups);
        page.add_lifecycle(&lifecycle_progress);
        page.add_flush_waits(&flush_waits);
        page.add_replica_latencies(&replica_metrics);
        Ok(())
    }

    /// Adds per-bucket usage to the page, unless usage is not known yet or there are more than
    /// `max_buckets` buckets.
    async fn add_bucket_metrics(&self, metadata: &Metadata, page: &mut MetricsPage) {
        let config = metadata.config();
        if (1..=self.max_buckets).contains(&config.buckets.len())
            && let Ok(Ok(Some(bucket_usage))) = timeout(
                BUCKET_USAGE_TIMEOUT,
                usage::fetch_reports(metadata, &config, None),
            )
            .await
        {
            page.add_bucket_usage(&bucket_usage);
        }
    }
}

/// Returns the metrics sockets of this machine's gateways: all gateways of a `tenfour up` cluster,
/// or the one gateway in the `--config` file.
pub fn gateway_metrics_sockets(cluster_location: &ClusterLocation) -> Result<Vec<PathBuf>> {
    let Some(config_path) = &cluster_location.config_path else {
        return metrics_sockets(&cluster_location.data_dir);
    };
    // `--config` may name the file of a storage node or metadata replica. Then there is no gateway
    // to query.
    let gateway_file = config::read_process_config::<GatewayFile>(config_path, None).ok();
    Ok(gateway_file
        .and_then(|gateway| gateway.counters)
        .into_iter()
        .collect())
}

/// Scrapes once, without per-bucket metrics, and returns the page in Prometheus text format.
#[inline(never)]
pub fn scrape_once(cluster_location: &ClusterLocation) -> LocalBoxFuture<'_, Result<String>> {
    Box::pin(async move {
        let cluster_section = cluster_location.load_cluster_section()?;
        let exporter = Exporter {
            cluster_location: cluster_location.clone(),
            cluster_section,
            metadata: OnceCell::new(),
            max_buckets: 0,
        };
        Ok(exporter.scrape().await.into_text())
    })
}
