//! One target's scrubber: when a cycle begins, how fast it goes, and what is done with each copy.

mod table;

use super::ScrubConfig;
use super::progress::{Counters, Finding};
use super::state::{NAME, Phase, ScrubState};
use crate::rate_limiter::RateLimiter;
use crate::store::{Held, ShardKey, Target};
use crate::stripe_table::RowsError;
use std::sync::Arc;
use std::time::Duration;
use table::Table;
use tenfour_metadata_client::Metadata;
use tenfour_rdma::Buffer;
use tenfour_types::Scaled;
use tenfour_types::shard_service::ShardError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Copies listed at once.
const PAGE_COPIES: usize = 256;
/// A cycle is to be through after this part of its time; the rest is for what slows it down.
const PART_OF_CYCLE: (u64, u64) = (4, 5);
/// A target with little on it is read at this pace and then left alone, bytes a second.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Beside requests: so many times as long as a copy took, nothing is read.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_secs(1);
/// How often it is looked whether a cycle is due; a wish is noticed at once.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// While so many bad shards wait for repair, no more are looked for; but in a cycle not for longer than this without their getting fewer.
const WAITING_MAX: usize = 1024;
const WAIT_MAX: Duration = Duration::from_secs(600);
/// How often the note for the next start is renewed.
const NOTE_EVERY: Duration = Duration::from_secs(30);
/// After an error, so long until the next try.
const TRY_AGAIN: Duration = Duration::from_secs(5);

/// Why a cycle cannot go on now.
#[derive(Debug, thiserror::Error)]
enum ScrubError {
    #[error("the stripe table: {0}")]
    Rows(#[from] RowsError),
    #[error("metadata: {0}")]
    Metadata(#[from] tenfour_metadata_client::MetadataError),
    #[error("the target: {0}")]
    Target(#[from] ShardError),
}

pub(super) struct Scrubber {
    target: Arc<Target<Buffer>>,
    metadata: Metadata,
    counters: Arc<Counters>,
    config: ScrubConfig,
    wished: watch::Receiver<u64>,
    state: ScrubState,
    /// Where it stood when nothing that it had found was left to be mended.
    safe: ScrubState,
    /// How far the stripe table is compared.
    table: Option<Table>,
    /// For how long this cycle may still wait for repair in vain.
    patience: Duration,
    /// Since when the target is served, and for how long it had been before.
    since: (Instant, u64),
    noted: Instant,
    /// Bytes of the target's copies.
    used: u64,
}

impl Scrubber {
    pub(super) fn new(
        target: Arc<Target<Buffer>>,
        metadata: Metadata,
        config: ScrubConfig,
        counters: Arc<Counters>,
        wished: watch::Receiver<u64>,
    ) -> Self {
        let (state, now) = (ScrubState::default(), Instant::now());
        Self {
            target,
            metadata,
            counters,
            config,
            wished,
            state,
            safe: state,
            table: None,
            patience: WAIT_MAX,
            since: (now, 0),
            noted: now,
            used: 0,
        }
    }

    /// Cycle after cycle, until the target is out of service.
    pub(super) async fn run(mut self) {
        let kept = self.target.look(|target| target.kept(NAME)).await.ok().flatten();
        self.state = kept.and_then(|note| ScrubState::from_bytes(&note)).unwrap_or_default();
        self.safe = self.state;
        self.since = (Instant::now(), self.state.served);
        while !self.target.is_poisoned() {
            self.tell();
            if self.target.rebuilding().is_some() {
                // Nobody knows yet what is missing.
                sleep(LOOK_EVERY).await;
                continue;
            }
            let wished = *self.wished.borrow();
            if self.state.is_due(self.target.id(), wished, self.config.cycle) {
                tracing::info!(target_id = %self.target.id(), wish = wished, "scrub begins");
                self.state.begin(wished, self.target.next_sequence());
                (self.table, self.patience) = (None, WAIT_MAX);
            }
            if let Err(error) = self.go_on().await {
                tracing::warn!(target_id = %self.target.id(), %error, "scrub goes on later");
                sleep(TRY_AGAIN.scaled()).await;
            }
            self.note().await;
        }
        self.tell();
    }

    /// The next piece of the cycle, or a moment's rest.
    async fn go_on(&mut self) -> Result<(), ScrubError> {
        match self.state.phase {
            Phase::Table => {
                if self.compare().await? {
                    self.state.phase = Phase::Copies(None);
                }
            }
            Phase::Copies(after) => self.read(after).await?,
            Phase::Ended => drop(timeout(LOOK_EVERY, self.wished.changed()).await),
        }
        Ok(())
    }

    /// Reads the copies that follow.
    async fn read(&mut self, after: Option<ShardKey>) -> Result<(), ScrubError> {
        self.used = self.target.status().used_bytes;
        self.leave_time_to_mend().await;
        let listing = self.target.look(move |target| target.copies(after, PAGE_COPIES)).await??;
        let limiter = RateLimiter::new(self.bytes_per_second());
        let before = self.state.before;
        for Held { key, record_bytes, .. } in listing.copies.into_iter().filter(|held| held.sequence < before)
        {
            let requests = self.target.requests();
            limiter.take(record_bytes as usize).await;
            if *self.wished.borrow() > self.state.wish {
                return Ok(());
            }
            let began = Instant::now();
            self.verify(key).await?;
            self.state.read += record_bytes;
            self.state.phase = Phase::Copies(Some(key));
            self.tell();
            if self.target.requests() != requests {
                sleep((began.elapsed() * REST_FACTOR).min(REST_MAX)).await;
            }
        }
        match listing.next {
            Some(next) => self.state.phase = Phase::Copies(Some(next)),
            None => self.end(),
        }
        Ok(())
    }

    async fn verify(&self, key: ShardKey) -> Result<(), ScrubError> {
        match self.target.verified(key).await {
            Ok(()) => self.counters.whole(self.target.id()),
            // It was deleted after it was listed.
            Err(ShardError::NotFound) => {}
            Err(ShardError::Damaged) => self.found(&key, Finding::Damaged),
            Err(ShardError::Disk) => self.found(&key, Finding::Unreadable),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn found(&self, key: &ShardKey, finding: Finding) {
        let (target_id, stripe, index) = (self.target.id(), key.stripe, key.index);
        tracing::warn!(%target_id, %stripe, %index, ?finding, "scrub found a bad shard: repair rebuilds it");
        self.counters.found(target_id, finding);
    }

    fn end(&mut self) {
        self.state.end();
        let (target_id, ScrubState { served, began, read, .. }) = (self.target.id(), self.state);
        let seconds = served - began;
        tracing::info!(%target_id, seconds, bytes = read, "scrub has read every shard");
        if self.config.cycle.is_some_and(|cycle| seconds > cycle.as_secs()) {
            tracing::warn!(%target_id, seconds, "a cycle takes longer than it may: raise scrub_bandwidth");
        }
    }

    /// What is found is remembered in memory, and there is only so much of it. What cannot be mended keeps no cycle from its end.
    async fn leave_time_to_mend(&mut self) {
        let mut before = usize::MAX;
        loop {
            let left = self.target.damaged().len();
            if left <= WAITING_MAX || self.patience.is_zero() {
                return;
            }
            if left >= before {
                self.patience = self.patience.saturating_sub(TRY_AGAIN);
            }
            before = left;
            sleep(TRY_AGAIN.scaled()).await;
        }
    }

    /// As fast as allowed when it is wished; else as fast as it has to be.
    fn bytes_per_second(&self) -> u64 {
        let most = self.config.bytes_per_second;
        let Some(cycle) = self.config.cycle.filter(|_| !self.state.is_wished()) else { return most };
        let seconds = (cycle.as_secs() * PART_OF_CYCLE.0 / PART_OF_CYCLE.1).max(1);
        let needed = (self.used / seconds).max(BYTES_PER_SECOND_MIN);
        if most == 0 { needed } else { needed.min(most) }
    }

    fn tell(&mut self) {
        self.state.served = self.since.1 + self.since.0.elapsed().as_secs();
        self.counters.set_state(self.target.id(), self.state, self.used);
    }

    /// Keeps where it is, or where it was before it found what still waits to be rebuilt: after a restart nobody else would know.
    async fn note(&mut self) {
        if self.noted.elapsed() < NOTE_EVERY {
            return;
        }
        self.noted = Instant::now();
        if self.target.damaged().is_empty() {
            self.safe = self.state;
        }
        self.safe.served = self.state.served;
        let note = self.safe.to_bytes();
        // It is kept without a promise.
        let _ = self.target.look(move |target| target.keep(NAME, &note)).await;
    }
}
