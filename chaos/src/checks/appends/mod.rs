//! Workload and checks for appends (invariant I18 in `docs/TESTING.md`).
//!
//! A log is an object to which writers append records. A record is the content of a `Value`, so it
//! starts with its own id and length. Each log is written for a while, checked, and then discarded
//! for a new one. The last logs are kept for the checks of repair and garbage collection.

mod clients;
pub mod history;

use crate::checks::Violation;
use crate::checks::accounting::fetch_extents;
use crate::checks::availability::RECOVERY_TIMEOUT;
use crate::checks::convergence::wait_while_pending;
use crate::cluster::ROOT_CREDENTIALS;
use crate::load::workload::HistoryRecorder;
use anyhow::{Context, Result, bail};
use clients::{Log, RETRY_TIMEOUT};
use futures::future::join_all;
use history::AppendOutcome;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;
use tenfour_client::S3;
use tenfour_client::native::{AppenderOptions, Client, ClientConfig};
use tenfour_gateway::{Gateway, GatewayConfig};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::queries;
use tenfour_types::BucketId;
use tokio::time::Instant;

const BUCKET: &str = "chaos-logs";
/// A log of this many records must be in fewer stripes than that once it has been merged.
const MERGED_RECORDS_MIN: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogKind {
    /// Starts as an ordinary object.
    Ordinary,
    Encrypted,
    /// Is soon discarded, possibly while it is being merged.
    ShortLived,
    /// Has one writer, the SDK's appender, which uses the native protocol.
    Streamed,
}

impl LogKind {
    const ALL: [Self; 4] = [
        Self::Ordinary,
        Self::Encrypted,
        Self::ShortLived,
        Self::Streamed,
    ];

    fn lifetime_ticks(self) -> u32 {
        if self == Self::ShortLived { 12 } else { 400 }
    }
}

#[derive(Clone, Copy, Default, Debug)]
pub struct AppendCounts {
    acknowledged: usize,
    rejected: usize,
    resent: usize,
    reads: usize,
    discarded_logs: usize,
    /// A lower bound for the records that the cluster's own gateways merged during the load.
    merged: usize,
}

impl fmt::Display for AppendCounts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "appends: {} acknowledged, {} rejected, {} resent, {} merged under load; {} reads; {} logs discarded",
            self.acknowledged,
            self.rejected,
            self.resent,
            self.merged,
            self.reads,
            self.discarded_logs
        )
    }
}

pub struct AppendWorkload {
    metadata: Metadata,
    bucket_id: BucketId,
    gateways: Vec<S3>,
    native_client: Client,
    clock: HistoryRecorder,
    tick: Duration,
    counts: RefCell<AppendCounts>,
    kept_logs: Vec<Log>,
}

impl AppendWorkload {
    /// Creates the bucket. Each log will grow by about one record per `tick`.
    pub async fn start(
        metadata: Metadata,
        gateway_urls: &[String],
        native_endpoints: &[String],
        clock: HistoryRecorder,
        tick: Duration,
    ) -> Result<Self> {
        let (access_key, secret_key) = ROOT_CREDENTIALS;
        let connect = |url: &String| S3::new(url, "us-east-1", BUCKET, access_key, secret_key);
        let gateways: Vec<S3> = gateway_urls.iter().map(connect).collect::<Result<_, _>>()?;
        let first_gateway = gateways.first().context("the cluster has no gateway")?;
        first_gateway.create_bucket().await?;
        let config = metadata.refresh_config().await?;
        let bucket = config
            .buckets
            .values()
            .find(|bucket| bucket.name.as_str() == BUCKET);
        let mut client_config = ClientConfig::new(access_key, secret_key);
        client_config.retry.patience = RETRY_TIMEOUT;
        client_config.connect_deadline = Duration::from_secs(5);
        client_config.answer_deadline = Duration::from_secs(15);
        for endpoint in native_endpoints {
            client_config.endpoints.push(endpoint.parse()?);
        }
        Ok(Self {
            metadata,
            bucket_id: bucket.context("the bucket for logs does not exist")?.id,
            gateways,
            native_client: Client::connect(client_config).await?,
            clock,
            tick,
            counts: RefCell::default(),
            kept_logs: Vec::new(),
        })
    }

    pub async fn run(mut self, seed: u64, deadline: Instant) -> (Self, Vec<Violation>) {
        let mut violations = Vec::new();
        let runs = LogKind::ALL.map(|kind| self.write_logs(kind, seed, deadline));
        for result in join_all(runs).await {
            match result {
                Ok(log) => self.kept_logs.push(log),
                Err(violation) => violations.push(violation),
            }
        }
        (self, violations)
    }

    pub fn counts(&self) -> AppendCounts {
        *self.counts.borrow()
    }

    /// Writes one log after another, and returns the last.
    async fn write_logs(
        &self,
        kind: LogKind,
        seed: u64,
        deadline: Instant,
    ) -> Result<Log, Violation> {
        let mut rng = StdRng::seed_from_u64(seed ^ (kind as u64 + 1) << 56);
        loop {
            let log = Log {
                key: format!("{kind:?}/{:016x}", rng.random::<u64>()),
                gateways: self.gateways.clone(),
                clock: self.clock.clone(),
                requests_encryption: kind == LogKind::Encrypted
                    || (kind == LogKind::ShortLived && rng.random()),
                tick: self.tick,
                rng: RefCell::new(StdRng::seed_from_u64(rng.random())),
                history: RefCell::default(),
                resent_count: Cell::new(0),
            };
            let log_deadline = deadline.min(Instant::now() + self.tick * kind.lifetime_ticks());
            let to_violation = |error| log_violation(&log, &error);
            self.write_log(&log, kind, log_deadline)
                .await
                .map_err(to_violation)?;
            if log_deadline == deadline {
                return Ok(log);
            }
            log.discard().await.map_err(to_violation)?;
            self.counts.borrow_mut().discarded_logs += 1;
        }
    }

    async fn write_log(&self, log: &Log, kind: LogKind, deadline: Instant) -> Result<()> {
        let writer_result = tokio::select! {
            result = self.run_writers(log, kind, deadline) => result,
            result = log.follow() => return result,
        };
        let record_count = match (log.verify().await, writer_result) {
            (Ok(record_count), Ok(())) => record_count,
            (Err(error), Ok(())) | (Ok(_), Err(error)) => return Err(error),
            (Err(error), Err(writer_error)) => {
                bail!("{error:#}; a writer failed: {writer_error:#}")
            }
        };
        // Only the counts depend on this query, so a fault may fail it.
        let stripe_count = self.count_stripes(log).await.unwrap_or(record_count);
        let history = log.history.borrow();
        let count_appends = |outcome| {
            history
                .appends
                .iter()
                .filter(|append| append.outcome == outcome)
                .count()
        };
        let mut counts = self.counts.borrow_mut();
        counts.acknowledged += count_appends(AppendOutcome::Acknowledged);
        counts.rejected += count_appends(AppendOutcome::Rejected);
        counts.resent += log.resent_count.get();
        counts.reads += history.reads.len();
        // The appender combines records by itself.
        if kind != LogKind::Streamed {
            counts.merged += record_count.saturating_sub(stripe_count);
        }
        Ok(())
    }

    async fn run_writers(&self, log: &Log, kind: LogKind, deadline: Instant) -> Result<()> {
        if kind == LogKind::Streamed {
            let options = AppenderOptions::default();
            let appender = self
                .native_client
                .appender(BUCKET, &log.key, &options)
                .await?;
            return log.run_appender(appender, deadline).await;
        }
        if kind == LogKind::Ordinary {
            log.put_first_record().await?;
        }
        // The third writer has no writer id, like an ordinary S3 client.
        let writers = (1..=3).map(|number| log.run_writer(number, number < 3, deadline));
        join_all(writers).await.into_iter().collect()
    }

    /// An append is sent only after its predecessor was committed, so two of them share a stripe
    /// only if they were merged.
    async fn count_stripes(&self, log: &Log) -> Result<usize> {
        let extents = fetch_extents(&self.metadata, self.bucket_id, &log.key).await?;
        let stripes: BTreeSet<_> = extents.iter().map(|extent| extent.stripe).collect();
        Ok(stripes.len())
    }

    /// Merges whatever the cluster's gateways have not merged yet. A later merge would invalidate
    /// the copy of the stripe table with which the disks are compared.
    pub async fn finish_merging(&self, config: GatewayConfig) -> Option<Violation> {
        let merge = async {
            let gateway = Gateway::start(config).await?;
            let result =
                wait_while_pending(RECOVERY_TIMEOUT, async || self.merge_once(&gateway).await)
                    .await;
            gateway.shutdown().await;
            result
        };
        let error = merge.await.err()?;
        Some(Violation::new(
            "I18",
            format!("merging did not finish: {error:#}"),
        ))
    }

    /// Describes what is left to merge after one more pass.
    async fn merge_once(&self, gateway: &Gateway) -> Result<Option<String>> {
        for group_id in gateway.metadata().index_groups() {
            gateway.merge_group(group_id, Duration::ZERO).await?;
            let query = queries::Unmerged { start: None };
            let page = gateway.metadata().query(group_id, query).await?.response;
            if let Some(object) = page.objects.first() {
                return Ok(Some(format!("{} is still queued", object.key.as_str())));
            }
        }
        for log in &self.kept_logs {
            let record_count = log.verify().await?;
            if record_count >= MERGED_RECORDS_MIN && self.count_stripes(log).await? >= record_count
            {
                return Ok(Some(format!("no record of {} is merged", log.key)));
            }
        }
        Ok(None)
    }

    /// Reads the kept logs again, to detect data that was garbage-collected by mistake.
    pub async fn verify(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for log in &self.kept_logs {
            violations.extend(
                log.verify()
                    .await
                    .err()
                    .map(|error| log_violation(log, &error)),
            );
        }
        violations
    }
}

fn log_violation(log: &Log, error: &anyhow::Error) -> Violation {
    Violation::new("I18", format!("{error:#} (in {})", log.key))
}
