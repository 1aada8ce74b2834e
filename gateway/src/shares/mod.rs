//! Divides the gateway among users by their weights, and enforces their ceilings. Data moves in
//! *turns* of about a stripe at most. [`ledger`] decides when a turn starts; this module waits.
//!
//! Nothing is scheduled while no user has a share.

mod ceiling;
mod ledger;
#[cfg(test)]
mod tests;

pub(crate) use ledger::Work;

use crate::memory::UserFlow;
use ledger::{Backlog, Blocked, Ledger, POLL_INTERVAL};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_ops::counters::{GatewayCounters, increment};
use tenfour_ops::rejection::{Rejection, slow_down_with_reason};
use tenfour_ops::share::{AccountId, Share, ShareTable};
use tenfour_ops::transfer::{Authorize, ReadError, WriteError};
use tenfour_types::Scaled as _;
use tenfour_types::level::SHARES_LEVEL;
use tenfour_types::limits::{SHARD_BYTES_MAX, STRIPE_DATA_BYTES_MAX};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// After this time a turn starts regardless of other users, so weights never fail a request.
const WEIGHT_WAIT_MAX: Duration = Duration::from_secs(10);
/// Rarely reached, because new requests are rejected at a shorter backlog.
const WAIT_TIMEOUT: Duration = Duration::from_mins(5);
/// How soon a waiting request notices that its ceiling was changed.
const CEILING_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct ShareScheduler {
    metadata: Metadata,
    counters: Arc<GatewayCounters>,
    ledger: Mutex<Ledger>,
    turn_finished: Notify,
}

pub(crate) struct TurnTimeout;

impl ShareScheduler {
    pub(crate) fn new(metadata: Metadata, counters: Arc<GatewayCounters>) -> Arc<Self> {
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Self {
            metadata,
            counters,
            ledger: Mutex::new(Ledger::new(core_count, Instant::now())),
            turn_finished: Notify::new(),
        })
    }

    pub(crate) fn flow_for_request(&self, authorizer: &dyn Authorize) -> UserFlow {
        self.flow_for_account(AccountId::new(
            &authorizer.fair_queue_name(&self.metadata.config()),
        ))
    }

    pub(crate) fn flow_for_account(&self, account: AccountId) -> UserFlow {
        let shares = ShareTable::of(&self.metadata.config());
        let is_scheduled = !shares.is_empty()
            && account != AccountId::default()
            && self.metadata.level() >= SHARES_LEVEL;
        UserFlow {
            account,
            weight: is_scheduled.then(|| shares.get(account).effective_weight()),
        }
    }

    fn share(&self, account: AccountId) -> Share {
        ShareTable::of(&self.metadata.config()).get(account)
    }

    /// Returns the length of a reader's turns. Under a low ceiling, whole stripes would leave the
    /// client without data for seconds.
    pub(crate) fn read_turn_bytes(&self, account: AccountId) -> u64 {
        let rate = self.share(account).bytes_per_second.unwrap_or(u64::MAX);
        (rate / 10).clamp(SHARD_BYTES_MAX as u64, STRIPE_DATA_BYTES_MAX as u64)
    }

    /// Returns the maximum length of a writer's next turn, if its user has a ceiling.
    pub(crate) fn write_turn_bytes(&self, flow: UserFlow) -> Option<u64> {
        flow.weight?;
        let rate = self.share(flow.account).bytes_per_second?;
        let mut ledger = self.ledger.lock();
        let entry = ledger.account(flow.account, Instant::now());
        Some(entry.write_turn_bytes(rate))
    }

    /// Implements [`tenfour_ops::Backend::wait_for_ceilings`].
    pub(crate) async fn admit(
        &self,
        account: AccountId,
        request_count: usize,
    ) -> Result<(), Rejection> {
        let share = self.share(account);
        let now = Instant::now();
        let is_backlog_full = self
            .ledger
            .lock()
            .account(account, now)
            .is_backlog_full(share, now);
        let wait_future = self.wait_and_admit(account, request_count as u64);
        if is_backlog_full || timeout(WAIT_TIMEOUT, wait_future).await.is_err() {
            increment(&self.counters.throttled_rejections);
            return Err(slow_down_with_reason(
                "this user is minutes behind its ceiling of bytes or requests per second",
            ));
        }
        Ok(())
    }

    async fn wait_and_admit(&self, account: AccountId, request_count: u64) {
        let backlog = Backlog {
            requests: request_count,
            ..Backlog::default()
        };
        let _queued = QueuedWork::new(&self.ledger, account, backlog);
        let queue = self
            .ledger
            .lock()
            .account(account, Instant::now())
            .request_queue
            .clone();
        let _head_of_queue = queue.lock().await;
        loop {
            let share = self.share(account);
            let now = Instant::now();
            let result =
                self.ledger
                    .lock()
                    .account(account, now)
                    .try_admit(share, request_count, now);
            let Err(delay) = result else {
                return;
            };
            sleep(delay.min(CEILING_POLL_INTERVAL)).await;
            add_time(&self.counters.throttled_ceiling_nanos, now.elapsed());
        }
    }

    /// Records the metadata lookup before a read, which other users delay as much as the read itself.
    pub(crate) fn record_lookup(&self, flow: UserFlow, read_bytes: u64, started_at: Instant) {
        if flow.weight.is_some() {
            let now = Instant::now();
            self.ledger.lock().account(flow.account, now).reserve_slots(
                Work::Read(read_bytes),
                now - started_at,
                now,
            );
        }
    }

    /// Waits for a turn. Cancel safe. The caller should hold no memory that others cannot reclaim.
    pub(crate) async fn take_turn(
        self: &Arc<Self>,
        flow: UserFlow,
        work: Work,
    ) -> Result<Turn, TurnTimeout> {
        if flow.weight.is_none() || work.bytes() == 0 {
            return Ok(Turn(None));
        }
        let result = Box::pin(timeout(
            WAIT_TIMEOUT,
            self.wait_and_start(flow.account, work),
        ))
        .await;
        let number = result.map_err(|_| {
            increment(&self.counters.throttled_rejections);
            TurnTimeout
        })?;
        Ok(Turn(Some((self.clone(), flow.account, number))))
    }

    async fn wait_and_start(&self, account: AccountId, work: Work) -> u64 {
        let queued_at = Instant::now();
        let backlog = Backlog {
            requests: 0,
            turns: 1,
            bytes: work.bytes(),
        };
        let _queued = QueuedWork::new(&self.ledger, account, backlog);
        let queue = self
            .ledger
            .lock()
            .account(account, queued_at)
            .turn_queue
            .clone();
        let _head_of_queue = queue.lock().await;
        loop {
            let turn_finished = self.turn_finished.notified();
            let share = self.share(account);
            let now = Instant::now();
            let blocked = {
                let mut ledger = self.ledger.lock();
                let is_overdue = now >= queued_at + WEIGHT_WAIT_MAX.scaled();
                match ledger.check(account, share, now) {
                    Err(blocked) if !is_overdue || blocked != Blocked::ByOtherUsers => blocked,
                    _ => return ledger.start(account, share, work, now),
                }
            };
            let counter = match blocked {
                Blocked::ByCeiling(delay) => {
                    sleep(delay.min(CEILING_POLL_INTERVAL)).await;
                    &self.counters.throttled_ceiling_nanos
                }
                Blocked::ByOtherUsers => {
                    let _ = timeout(POLL_INTERVAL, turn_finished).await;
                    &self.counters.throttled_weight_nanos
                }
            };
            add_time(counter, now.elapsed());
        }
    }
}

fn add_time(counter: &AtomicU64, time: Duration) {
    counter.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
}

/// Counts towards the user's backlog until dropped.
struct QueuedWork<'a> {
    ledger: &'a Mutex<Ledger>,
    account: AccountId,
    backlog: Backlog,
}

impl<'a> QueuedWork<'a> {
    fn new(ledger: &'a Mutex<Ledger>, account: AccountId, backlog: Backlog) -> Self {
        ledger
            .lock()
            .account(account, Instant::now())
            .backlog
            .add(backlog);
        Self {
            ledger,
            account,
            backlog,
        }
    }
}

impl Drop for QueuedWork<'_> {
    fn drop(&mut self) {
        self.ledger
            .lock()
            .account(self.account, Instant::now())
            .backlog
            .remove(self.backlog);
    }
}

/// Ends when dropped. Empty for work that is not scheduled.
#[derive(Default)]
pub(crate) struct Turn(Option<(Arc<ShareScheduler>, AccountId, u64)>);

impl Turn {
    /// Declares that the turn no longer waits for its client. It now holds back users who are ahead.
    pub(crate) fn mark_busy(&self) {
        if let Some((scheduler, account, number)) = &self.0 {
            scheduler
                .ledger
                .lock()
                .mark_busy(*account, *number, Instant::now());
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some((scheduler, account, number)) = &self.0 {
            scheduler
                .ledger
                .lock()
                .finish(*account, *number, Instant::now());
            scheduler.turn_finished.notify_waiters();
        }
    }
}

impl From<TurnTimeout> for ReadError {
    fn from(_: TurnTimeout) -> Self {
        Self::Overloaded
    }
}

impl From<TurnTimeout> for WriteError {
    fn from(_: TurnTimeout) -> Self {
        Self::Overloaded
    }
}
