//! Scrubs one disk in cycles. A cycle is one pass over the disk, and has two phases:
//!
//! 1. Compare the metadata service's stripe table with the disk's shard index, to find missing
//!    shards.
//! 2. Read and verify each copy. A copy is a shard as stored on this disk.

use super::ScrubConfig;
use super::progress::{ScrubCounters, ShardProblem};
use super::state::{STATE_KEY, ScrubPhase, ScrubState};
use crate::missing_shards::{MissingShardScan, ScanError};
use crate::store::{DiskStore, ShardKey, StoredCopy};
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_metadata_client::jobs::RateLimiter;
use tenfour_rdma::Buffer;
use tenfour_types::Scaled;
use tenfour_types::shard_service::ShardError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Number of shard copies that are listed from the shard index at a time.
const COPIES_PER_PAGE: usize = 256;
/// A cycle is paced to finish within this fraction of the configured scrub period, given as
/// (numerator, denominator). The rest of the period is slack for delays.
const CYCLE_TIME_FRACTION: (u64, u64) = (4, 5);
/// Minimum rate of a scheduled cycle. A nearly empty disk therefore finishes its cycle early.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// While the disk is serving requests, scrub pauses after each copy. The length of the pause is the
/// copy's read time multiplied by this factor.
const BUSY_PAUSE_FACTOR: u32 = 3;
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often to check whether a scheduled cycle is due. A scrub that an operator requests starts
/// without this delay.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Scrub pauses while more than this many bad shards await repair. Once a cycle has waited a total
/// of `REPAIR_WAIT_MAX` without repair making progress, it no longer pauses.
const PENDING_REPAIRS_MAX: usize = 1024;
const REPAIR_WAIT_MAX: Duration = Duration::from_secs(600);
/// Interval between saves of the scrub position to disk.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct DiskScrubber {
    store: Arc<DiskStore<Buffer>>,
    metadata: Metadata,
    counters: Arc<ScrubCounters>,
    config: ScrubConfig,
    operator_request_receiver: watch::Receiver<u64>,
    state: ScrubState,
    /// The state to save in the next checkpoint. It advances only while no bad shard awaits repair.
    checkpoint_state: ScrubState,
    /// Set while a cycle compares the stripe table with the disk's shard index.
    table_scan: Option<MissingShardScan>,
    /// How much longer this cycle may wait for repair, counting only the time in which repair makes
    /// no progress.
    repair_wait_budget: Duration,
    /// When this scrubber started, and the disk's uptime in seconds at that moment. The uptime
    /// accumulates across node restarts.
    uptime_base: (Instant, u64),
    last_checkpoint_at: Instant,
    /// Total size of the disk's copies, in bytes.
    used_bytes: u64,
}

impl DiskScrubber {
    pub(super) fn new(
        store: Arc<DiskStore<Buffer>>,
        metadata: Metadata,
        config: ScrubConfig,
        counters: Arc<ScrubCounters>,
        operator_request_receiver: watch::Receiver<u64>,
    ) -> Self {
        let state = ScrubState::default();
        let now = Instant::now();
        Self {
            store,
            metadata,
            counters,
            config,
            operator_request_receiver,
            state,
            checkpoint_state: state,
            table_scan: None,
            repair_wait_budget: REPAIR_WAIT_MAX,
            uptime_base: (now, 0),
            last_checkpoint_at: now,
            used_bytes: 0,
        }
    }

    /// Runs cycles until the disk is poisoned (taken out of service after a fatal error).
    pub(super) async fn run(mut self) {
        let saved_state_bytes = self
            .store
            .run_blocking(|store| store.load_value(STATE_KEY))
            .await
            .ok()
            .flatten();
        self.state = saved_state_bytes
            .and_then(|bytes| ScrubState::from_bytes(&bytes))
            .unwrap_or_default();
        self.checkpoint_state = self.state;
        self.uptime_base = (Instant::now(), self.state.uptime_s);
        while !self.store.is_poisoned() {
            self.publish_progress();
            if self.store.rebuild_progress().is_some() {
                // While the shard index is being rebuilt, missing shards cannot be identified.
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let latest_request_number = *self.operator_request_receiver.borrow();
            if self
                .state
                .is_cycle_due(self.store.id(), latest_request_number, self.config.cycle)
            {
                tracing::info!(target_id = %self.store.id(), request = latest_request_number, "scrub started");
                self.state
                    .start_cycle(latest_request_number, self.store.next_sequence());
                (self.table_scan, self.repair_wait_budget) = (None, REPAIR_WAIT_MAX);
            }
            if let Err(error) = self.run_next_step().await {
                tracing::warn!(target_id = %self.store.id(), %error, "failed to scrub part of a disk; will retry");
                sleep(RETRY_INTERVAL.scaled()).await;
            }
            self.save_checkpoint_if_due().await;
        }
        self.publish_progress();
    }

    /// Processes the next page of stripe rows or copies, depending on the phase. If no cycle is
    /// running, waits up to `POLL_INTERVAL` for an operator to request one.
    async fn run_next_step(&mut self) -> Result<(), ScanError> {
        match self.state.phase {
            ScrubPhase::CompareTable => self.compare_next_page().await?,
            ScrubPhase::VerifyCopies(cursor) => self.verify_next_page(cursor).await?,
            ScrubPhase::Idle => {
                drop(timeout(POLL_INTERVAL, self.operator_request_receiver.changed()).await);
            }
        }
        Ok(())
    }

    async fn compare_next_page(&mut self) -> Result<(), ScanError> {
        let scan = self
            .table_scan
            .get_or_insert_with(|| MissingShardScan::new(&self.store, &self.metadata));
        let Some(missing_keys) = scan.next_page().await? else {
            self.table_scan = None;
            self.state.phase = ScrubPhase::VerifyCopies(None);
            return Ok(());
        };
        for key in &missing_keys {
            self.report_bad_shard(key, ShardProblem::Missing);
        }
        self.wait_for_repair().await;
        Ok(())
    }

    async fn verify_next_page(&mut self, after_key: Option<ShardKey>) -> Result<(), ScanError> {
        self.used_bytes = self.store.status().used_bytes;
        self.wait_for_repair().await;
        let page = self
            .store
            .run_blocking(move |store| store.list_copies(after_key, COPIES_PER_PAGE))
            .await??;
        let job = self.metadata.job(JobKind::Scrub);
        let limiter = RateLimiter::new(self.scrub_bytes_per_second(job.operator_limit().is_some()));
        let sequence_limit = self.state.sequence_limit;
        for StoredCopy {
            key, record_bytes, ..
        } in page
            .copies
            .into_iter()
            .filter(|copy| copy.sequence < sequence_limit)
        {
            let previous_disk_request_count = self.store.request_count();
            limiter.acquire(record_bytes as usize).await;
            job.throttle(record_bytes as usize).await;
            if *self.operator_request_receiver.borrow() > self.state.covered_request_number {
                return Ok(());
            }
            let started_at = Instant::now();
            self.verify_and_report(key).await?;
            self.state.bytes_read += record_bytes;
            self.state.phase = ScrubPhase::VerifyCopies(Some(key));
            self.publish_progress();
            if self.store.request_count() != previous_disk_request_count {
                sleep((started_at.elapsed() * BUSY_PAUSE_FACTOR).min(BUSY_PAUSE_MAX)).await;
            }
        }
        match page.next_cursor {
            Some(next_cursor) => self.state.phase = ScrubPhase::VerifyCopies(Some(next_cursor)),
            None => self.finish_cycle(),
        }
        Ok(())
    }

    async fn verify_and_report(&self, key: ShardKey) -> Result<(), ScanError> {
        match self.store.verify_async(key).await {
            Ok(()) => self.counters.record_intact(self.store.id()),
            // The shard was deleted after it was listed.
            Err(ShardError::NotFound) => {}
            Err(ShardError::Damaged) => self.report_bad_shard(&key, ShardProblem::Damaged),
            Err(ShardError::DiskIo) => self.report_bad_shard(&key, ShardProblem::Unreadable),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn report_bad_shard(&self, key: &ShardKey, problem: ShardProblem) {
        let target_id = self.store.id();
        let stripe = key.stripe;
        let index = key.index;
        tracing::warn!(
            %target_id,
            %stripe,
            %index,
            finding = ?problem,
            "scrub found a bad shard; queued for repair"
        );
        self.counters.record_problem(target_id, problem);
    }

    fn finish_cycle(&mut self) {
        self.state.finish_cycle();
        let target_id = self.store.id();
        let ScrubState {
            uptime_s,
            cycle_start_s,
            bytes_read: total_bytes_read,
            ..
        } = self.state;
        let elapsed_s = uptime_s - cycle_start_s;
        tracing::info!(%target_id, seconds = elapsed_s, bytes = total_bytes_read, "scrub finished");
        if self
            .config
            .cycle
            .is_some_and(|cycle_period| elapsed_s > cycle_period.as_secs())
        {
            tracing::warn!(
                %target_id,
                seconds = elapsed_s,
                "scrubbing the disk took longer than the configured interval between scrubs; \
                 raise scrub_bandwidth"
            );
        }
    }

    /// Waits until repair has reduced the number of bad shards to `PENDING_REPAIRS_MAX`. This
    /// limits the memory that the list of bad shards uses. The wait is bounded, so that
    /// unrepairable shards cannot block a cycle.
    async fn wait_for_repair(&mut self) {
        let mut previous_pending_count = usize::MAX;
        loop {
            let pending_count = self.store.damaged_keys().len();
            if pending_count <= PENDING_REPAIRS_MAX || self.repair_wait_budget.is_zero() {
                return;
            }
            if pending_count >= previous_pending_count {
                self.repair_wait_budget = self.repair_wait_budget.saturating_sub(RETRY_INTERVAL);
            }
            previous_pending_count = pending_count;
            sleep(RETRY_INTERVAL.scaled()).await;
        }
    }

    /// Returns the scrub rate. A cycle that an operator requested runs at the configured maximum. A
    /// scheduled cycle runs just fast enough to finish on time.
    /// An operator's limit for the whole node replaces the configured maximum.
    fn scrub_bytes_per_second(&self, has_operator_limit: bool) -> u64 {
        let max_bytes_per_second = if has_operator_limit {
            0
        } else {
            self.config.bytes_per_second
        };
        let Some(cycle_period) = self
            .config
            .cycle
            .filter(|_| !self.state.is_operator_requested())
        else {
            return max_bytes_per_second;
        };
        let time_budget_s =
            (cycle_period.as_secs() * CYCLE_TIME_FRACTION.0 / CYCLE_TIME_FRACTION.1).max(1);
        let required_bytes_per_second = (self.used_bytes / time_budget_s).max(BYTES_PER_SECOND_MIN);
        if max_bytes_per_second == 0 {
            required_bytes_per_second
        } else {
            required_bytes_per_second.min(max_bytes_per_second)
        }
    }

    fn publish_progress(&mut self) {
        self.state.uptime_s = self.uptime_base.1 + self.uptime_base.0.elapsed().as_secs();
        self.counters
            .set_state(self.store.id(), self.state, self.used_bytes);
    }

    /// Saves a checkpoint, at most once per `CHECKPOINT_INTERVAL`.
    ///
    /// A crash may lose the newest entries of the list of bad shards, and below level 6 all of them.
    /// The saved position therefore does not advance while bad shards await repair.
    async fn save_checkpoint_if_due(&mut self) {
        if self.last_checkpoint_at.elapsed() < CHECKPOINT_INTERVAL {
            return;
        }
        self.last_checkpoint_at = Instant::now();
        if self.store.damaged_keys().is_empty() {
            self.checkpoint_state = self.state;
        }
        self.checkpoint_state.uptime_s = self.state.uptime_s;
        let checkpoint_bytes = self.checkpoint_state.to_bytes();
        // Ignore errors: without the checkpoint, a restart only repeats some work.
        let _ = self
            .store
            .run_blocking(move |store| store.save_value(STATE_KEY, &checkpoint_bytes))
            .await;
    }
}
