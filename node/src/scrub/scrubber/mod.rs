//! One target's scrubber: when a cycle begins, how fast it goes, and what is done with each copy.

mod table;

use super::ScrubConfig;
use super::progress::{Counters, Finding};
use super::state::{Phase, STATE_KEY, ScrubState};
use crate::rate_limiter::RateLimiter;
use crate::store::{ShardKey, StoredCopy, Target};
use crate::stripe_table::RowsError;
use std::sync::Arc;
use std::time::Duration;
use table::TableScan;
use tenfour_metadata_client::Metadata;
use tenfour_rdma::Buffer;
use tenfour_types::Scaled;
use tenfour_types::shard_service::ShardError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Copies listed at once.
const PAGE_COPIES: usize = 256;
/// A cycle is to be through after this part of its time; the rest is for what slows it down.
const CYCLE_FRACTION: (u64, u64) = (4, 5);
/// A target with little on it is read at this pace and then left alone, bytes a second.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Beside requests: so many times as long as a copy took, nothing is read.
const IDLE_FACTOR: u32 = 3;
const IDLE_MAX: Duration = Duration::from_secs(1);
/// How often it is looked whether a cycle is due; a wish is noticed at once.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// While so many bad shards wait for repair, no more are looked for; but in a cycle not for longer than this without their getting fewer.
const PENDING_REPAIRS_MAX: usize = 1024;
const REPAIR_WAIT_MAX: Duration = Duration::from_secs(600);
/// How often the note for the next start is renewed.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// After an error, so long until the next try.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Why a cycle cannot go on now.
#[derive(Debug, thiserror::Error)]
enum ScrubError {
    #[error("failed to read the stripe table: {0}")]
    Rows(#[from] RowsError),
    #[error("metadata request failed: {0}")]
    Metadata(#[from] tenfour_metadata_client::MetadataError),
    #[error("disk error: {0}")]
    Target(#[from] ShardError),
}

pub(super) struct Scrubber {
    target: Arc<Target<Buffer>>,
    metadata: Metadata,
    counters: Arc<Counters>,
    config: ScrubConfig,
    requested: watch::Receiver<u64>,
    state: ScrubState,
    /// Where it stood when nothing that it had found was left to be mended.
    safe_state: ScrubState,
    /// How far the stripe table is compared.
    table: Option<TableScan>,
    /// For how long this cycle may still wait for repair in vain.
    repair_wait_budget: Duration,
    /// Since when the target is served, and for how long it had been before.
    since: (Instant, u64),
    last_saved: Instant,
    /// Bytes of the target's copies.
    used_bytes: u64,
}

impl Scrubber {
    pub(super) fn new(
        target: Arc<Target<Buffer>>,
        metadata: Metadata,
        config: ScrubConfig,
        counters: Arc<Counters>,
        requested: watch::Receiver<u64>,
    ) -> Self {
        let (state, now) = (ScrubState::default(), Instant::now());
        Self {
            target,
            metadata,
            counters,
            config,
            requested,
            state,
            safe_state: state,
            table: None,
            repair_wait_budget: REPAIR_WAIT_MAX,
            since: (now, 0),
            last_saved: now,
            used_bytes: 0,
        }
    }

    /// Cycle after cycle, until the target is out of service.
    pub(super) async fn run(mut self) {
        let saved = self.target.run_blocking(|target| target.load_value(STATE_KEY)).await.ok().flatten();
        self.state = saved.and_then(|bytes| ScrubState::from_bytes(&bytes)).unwrap_or_default();
        self.safe_state = self.state;
        self.since = (Instant::now(), self.state.uptime_s);
        while !self.target.is_poisoned() {
            self.publish_progress();
            if self.target.rebuild_progress().is_some() {
                // Nobody knows yet what is missing.
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let requested = *self.requested.borrow();
            if self.state.is_due(self.target.id(), requested, self.config.cycle) {
                tracing::info!(target_id = %self.target.id(), wish = requested, "scrub started");
                self.state.begin(requested, self.target.next_sequence());
                (self.table, self.repair_wait_budget) = (None, REPAIR_WAIT_MAX);
            }
            if let Err(error) = self.step().await {
                tracing::warn!(target_id = %self.target.id(), %error, "scrub failed; will retry");
                sleep(RETRY_INTERVAL.scaled()).await;
            }
            self.save_state().await;
        }
        self.publish_progress();
    }

    /// The next piece of the cycle, or a moment's rest.
    async fn step(&mut self) -> Result<(), ScrubError> {
        match self.state.phase {
            Phase::Table => {
                if self.compare().await? {
                    self.state.phase = Phase::Copies(None);
                }
            }
            Phase::Copies(after) => self.read(after).await?,
            Phase::Idle => drop(timeout(POLL_INTERVAL, self.requested.changed()).await),
        }
        Ok(())
    }

    /// Reads the copies that follow.
    async fn read(&mut self, after: Option<ShardKey>) -> Result<(), ScrubError> {
        self.used_bytes = self.target.status().used_bytes;
        self.wait_for_repair().await;
        let listing = self.target.run_blocking(move |target| target.copies(after, PAGE_COPIES)).await??;
        let limiter = RateLimiter::new(self.bytes_per_second());
        let before = self.state.sequence_limit;
        for StoredCopy { key, record_bytes, .. } in
            listing.copies.into_iter().filter(|copy| copy.sequence < before)
        {
            let requests = self.target.requests();
            limiter.acquire(record_bytes as usize).await;
            if *self.requested.borrow() > self.state.request {
                return Ok(());
            }
            let started = Instant::now();
            self.verify(key).await?;
            self.state.read += record_bytes;
            self.state.phase = Phase::Copies(Some(key));
            self.publish_progress();
            if self.target.requests() != requests {
                sleep((started.elapsed() * IDLE_FACTOR).min(IDLE_MAX)).await;
            }
        }
        match listing.next {
            Some(next) => self.state.phase = Phase::Copies(Some(next)),
            None => self.finish_cycle(),
        }
        Ok(())
    }

    async fn verify(&self, key: ShardKey) -> Result<(), ScrubError> {
        match self.target.verify_async(key).await {
            Ok(()) => self.counters.record_intact(self.target.id()),
            // It was deleted after it was listed.
            Err(ShardError::NotFound) => {}
            Err(ShardError::Damaged) => self.report_finding(&key, Finding::Damaged),
            Err(ShardError::Disk) => self.report_finding(&key, Finding::Unreadable),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn report_finding(&self, key: &ShardKey, finding: Finding) {
        let (target_id, stripe, index) = (self.target.id(), key.stripe, key.index);
        tracing::warn!(%target_id, %stripe, %index, ?finding, "scrub found a bad shard; queued for repair");
        self.counters.record_finding(target_id, finding);
    }

    fn finish_cycle(&mut self) {
        self.state.end();
        let (target_id, ScrubState { uptime_s: served, started, read, .. }) = (self.target.id(), self.state);
        let seconds = served - started;
        tracing::info!(%target_id, seconds, bytes = read, "scrub finished");
        if self.config.cycle.is_some_and(|cycle| seconds > cycle.as_secs()) {
            tracing::warn!(%target_id, seconds, "the scrub took longer than its configured cycle: raise scrub_bandwidth");
        }
    }

    /// What is found is remembered in memory, and there is only so much of it. What cannot be mended keeps no cycle from its end.
    async fn wait_for_repair(&mut self) {
        let mut before = usize::MAX;
        loop {
            let left = self.target.damaged().len();
            if left <= PENDING_REPAIRS_MAX || self.repair_wait_budget.is_zero() {
                return;
            }
            if left >= before {
                self.repair_wait_budget = self.repair_wait_budget.saturating_sub(RETRY_INTERVAL);
            }
            before = left;
            sleep(RETRY_INTERVAL.scaled()).await;
        }
    }

    /// As fast as allowed when it is wished; else as fast as it has to be.
    fn bytes_per_second(&self) -> u64 {
        let max = self.config.bytes_per_second;
        let Some(cycle) = self.config.cycle.filter(|_| !self.state.is_requested()) else { return max };
        let seconds = (cycle.as_secs() * CYCLE_FRACTION.0 / CYCLE_FRACTION.1).max(1);
        let needed = (self.used_bytes / seconds).max(BYTES_PER_SECOND_MIN);
        if max == 0 { needed } else { needed.min(max) }
    }

    fn publish_progress(&mut self) {
        self.state.uptime_s = self.since.1 + self.since.0.elapsed().as_secs();
        self.counters.set_state(self.target.id(), self.state, self.used_bytes);
    }

    /// Keeps where it is, or where it was before it found what still waits to be rebuilt: after a restart nobody else would know.
    async fn save_state(&mut self) {
        if self.last_saved.elapsed() < SAVE_INTERVAL {
            return;
        }
        self.last_saved = Instant::now();
        if self.target.damaged().is_empty() {
            self.safe_state = self.state;
        }
        self.safe_state.uptime_s = self.state.uptime_s;
        let bytes = self.safe_state.to_bytes();
        // It is kept without a promise.
        let _ = self.target.run_blocking(move |target| target.save_value(STATE_KEY, &bytes)).await;
    }
}
