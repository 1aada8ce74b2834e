//! The fan-out: one encoded stripe becomes 14 durable shards, or an error. Never fewer.
//!
//! All 14 records are posted at one moment, when each of their nodes has a staging slot free. A shard that is refused, whose node
//! is lost, or whose answer is overdue, is written to a substitute as well; the first durable answer is named,
//! the other copy is garbage. A node that knows a newer map refuses a shard whose place has moved: the fan-out goes on by that map. The value that says "durable" ([`DurableStripe`]) can only be made of 14 answers of nodes.

mod availability;
mod placement;
mod substitutes;

use crate::failpoints;
use crate::memory::{Spare, SpareGuard};
use crate::nodes::{Credit, Inbox, NodeError, StoreResponse, Stored};
use crate::shared::Shared;
use crate::stripe::{AddressedStripe, EncodedStripe, StripeError};
use placement::{Placement, Reservation};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_ops::counters::count;
use tenfour_ops::trace::{self, ShardLocation};
use tenfour_ops::transport::Transports;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_rdma::Frozen;
use tenfour_types::Scaled;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Epoch, NodeId, Override, ShardIndex, StripeRow, TargetId};
use tokio::time::{Instant, sleep_until, timeout};

/// How long a shard's own target may stay without an answer when another copy is durable already, but where it narrows the
/// spread of the stripe over nodes.
const HOME_GRACE: Duration = Duration::from_millis(500);
/// Targets tried for one shard before the write fails.
const ATTEMPTS_MAX: usize = 8;

/// Why a stripe has not 14 durable shards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FanoutError {
    #[error("{0}")]
    Unavailable(String),
    /// With the disks that are.
    #[error("{0}")]
    Full(String),
}

impl From<StripeError> for FanoutError {
    fn from(error: StripeError) -> Self {
        tracing::error!(%error, "failed to write the shard headers of a stripe");
        Self::Unavailable(error.to_string())
    }
}

/// A stripe of which 14 shards are durable, and where.
pub(crate) struct DurableStripe {
    row: StripeRow,
    transports: Transports,
}

impl DurableStripe {
    fn new(
        stripe: &AddressedStripe,
        epoch: Epoch,
        placement: &Placement,
        holders: [(TargetId, Stored); TOTAL_SHARDS],
        transports: Transports,
    ) -> Self {
        let elsewhere = ShardIndex::all()
            .zip(&holders)
            .filter(|(index, (target, _))| placement.home[index.get()] != *target);
        let overrides = elsewhere.map(|(index, (target, _))| Override { index, target: *target }).collect();
        let row = StripeRow {
            id: stripe.id(),
            group: placement.group,
            epoch,
            data_bytes: stripe.data_bytes(),
            live_bytes: stripe.data_bytes(),
            digests: stripe.digests,
            overrides,
        };
        Self { row, transports }
    }

    /// What carried its shards.
    pub(crate) fn transports(&self) -> Transports {
        self.transports
    }

    /// The row to commit.
    pub(crate) fn into_row(self) -> StripeRow {
        self.row
    }
}

/// Writes a stripe; `begun` sees it, from when on its bytes stay as they are.
pub(crate) async fn fan_out(
    shared: &Shared,
    encoded: EncodedStripe,
    on_start: impl FnOnce(&AddressedStripe),
) -> Result<DurableStripe, FanoutError> {
    let deadline = Instant::now() + shared.write_deadline;
    let Reservation { map, placement, min_tolerance, credits } =
        placement::reserve(shared, encoded.id(), deadline).await?;
    failpoints::reached(failpoints::CREDITED);
    let substituted =
        placement.initial.iter().zip(&placement.home).filter(|(first, home)| first != home).count();
    shared.counters.substitutes.fetch_add(substituted as u64, Ordering::Relaxed);
    let stripe = encoded.address(&placement.initial, map.epoch)?;
    on_start(&stripe);
    let mut fanout = Fanout {
        shared,
        map,
        placement,
        min_tolerance,
        stripe: &stripe,
        inbox: Inbox::new(),
        attempts: Vec::with_capacity(TOTAL_SHARDS),
        durable: std::array::from_fn(|_| None),
        standby: std::array::from_fn(|_| None),
        needs_target: VecDeque::new(),
        failed: Vec::new(),
        stale: Vec::new(),
        moved: Vec::new(),
        transports: Transports::default(),
    };
    fanout.post_initial(credits);
    failpoints::reached(failpoints::SENT);
    let written = fanout.wait_until_durable(deadline).await.and_then(|()| fanout.check_spread());
    fanout.trace_late();
    let Fanout { map, placement, durable, transports, .. } = fanout;
    written?;
    let mut all = durable.into_iter();
    let holders = std::array::from_fn(|_| all.next().flatten());
    match all_present(holders) {
        Some(holders) => {
            count(&shared.counters.stripes);
            Ok(DurableStripe::new(&stripe, map.epoch, &placement, holders, transports))
        }
        None => Err(FanoutError::Unavailable("fewer than 14 shards were acknowledged".to_owned())),
    }
}

/// All 14, or nothing.
fn all_present<T>(parts: [Option<T>; TOTAL_SHARDS]) -> Option<[T; TOTAL_SHARDS]> {
    let parts: Vec<T> = parts.into_iter().flatten().collect();
    parts.try_into().ok()
}

/// One shard written, or to be written, to one target.
struct Attempt<'a> {
    index: ShardIndex,
    target: TargetId,
    /// Of the map by which it was written.
    epoch: Epoch,
    since: Instant,
    /// Answered, or not even posted.
    finished: bool,
    /// The memory of a copy, until then.
    spare: Option<SpareGuard<'a>>,
}

struct Fanout<'a> {
    shared: &'a Shared,
    /// The placement is that of this map: it is what the stripe is committed by.
    map: Arc<ClusterMap>,
    placement: Placement,
    /// No more than this is asked of the placement's spread later on.
    min_tolerance: Tolerance,
    stripe: &'a AddressedStripe,
    inbox: Arc<Inbox<StoreResponse>>,
    attempts: Vec<Attempt<'a>>,
    durable: [Option<(TargetId, Stored)>; TOTAL_SHARDS],
    /// Durable on a node that holds another shard of this stripe, while the shard's own target may still answer.
    standby: [Option<(TargetId, Stored)>; TOTAL_SHARDS],
    /// Shards that want another target.
    needs_target: VecDeque<ShardIndex>,
    /// Targets that failed a shard of this stripe.
    failed: Vec<TargetId>,
    /// Shards that were refused since this map is out of date, and wait for a newer one.
    stale: Vec<ShardIndex>,
    /// Shards that a newer map has placed again, elsewhere or on the same target: written there first.
    moved: Vec<ShardIndex>,
    /// What the shards went by.
    transports: Transports,
}

/// A substitute's staging slot and the memory for the copy.
type Acquired<'a> = (ShardIndex, TargetId, Option<(Credit, Spare<'a>)>);
type Acquiring<'a> = Pin<Box<dyn Future<Output = Acquired<'a>> + Send + 'a>>;
/// A newer map, if there is one.
type MapRefresh<'a> = Pin<Box<dyn Future<Output = Option<Arc<ClusterMap>>> + Send + 'a>>;

impl<'a> Fanout<'a> {
    /// Posts what has a slot. The rest, whose node has fewer slots than shards to take, waits for one there before another target is taken: a
    /// stripe with two shards on a disk survives less.
    fn post_initial(&mut self, credits: Vec<Option<Credit>>) {
        for ((index, target), credit) in ShardIndex::all().zip(self.placement.initial).zip(credits) {
            failpoints::reached(failpoints::SENDING);
            match (credit, self.stripe.record(index)) {
                (Some(credit), Some(record)) => self.post(index, target, credit, record, None),
                _ => {
                    self.moved.push(index);
                    self.needs_target.push_back(index);
                }
            }
        }
    }

    fn post(
        &mut self,
        index: ShardIndex,
        target: TargetId,
        credit: Credit,
        record: Frozen,
        spare: Option<SpareGuard<'a>>,
    ) {
        let (provider, bytes) = (credit.provider(), record.len());
        let finished = credit.post(target, record, &self.inbox, self.attempts.len()).is_err();
        if !finished {
            self.transports.insert(provider);
            self.shared.counters.traffic.record_store(provider, bytes);
        }
        let spare = spare.filter(|_| !finished);
        let (epoch, since) = (self.map.epoch, Instant::now());
        self.attempts.push(Attempt { index, target, epoch, since, finished, spare });
        if finished {
            self.request_substitute(index);
        }
    }

    /// Takes answers, hedges what is overdue, replaces what failed.
    async fn wait_until_durable(&mut self, deadline: Instant) -> Result<(), FanoutError> {
        let inbox = self.inbox.clone();
        let mut acquiring: Option<Acquiring<'a>> = None;
        let mut map_refresh: Option<MapRefresh<'a>> = None;
        let mut next_check = Instant::now() + self.shared.nodes.store_hedge_delay();
        while self.durable.iter().any(Option::is_none) {
            if acquiring.is_none() {
                acquiring = self.acquire_next(deadline)?;
            }
            if map_refresh.is_none() && !self.stale.is_empty() {
                map_refresh = Some(Box::pin(self.shared.newer_map(self.map.epoch)));
            }
            // One wake for all the first answers; later, for each.
            let outstanding = self.attempts.iter().filter(|attempt| !attempt.finished).count();
            let at_least = if self.attempts.len() > TOTAL_SHARDS { 1 } else { outstanding };
            tokio::select! {
                biased;
                responses = inbox.take(at_least) => responses.into_iter().for_each(|response| self.handle_response(response)),
                acquired = next(&mut acquiring) => {
                    acquiring = None;
                    self.handle_acquired(acquired);
                }
                newer = next(&mut map_refresh) => {
                    map_refresh = None;
                    self.apply_map(newer);
                }
                () = sleep_until(next_check.min(deadline)) => {
                    if Instant::now() >= deadline {
                        return Err(self.timeout_error());
                    }
                    inbox.take_now().into_iter().for_each(|response| self.handle_response(response));
                    self.promote_standbys();
                    self.hedge();
                    next_check = Instant::now() + self.shared.nodes.store_hedge_delay();
                }
            }
        }
        Ok(())
    }

    fn handle_response(&mut self, response: StoreResponse) {
        let Some(attempt) = self.attempts.get_mut(response.tag) else { return };
        attempt.finished = true;
        attempt.spare = None;
        let (index, target, epoch, since) = (attempt.index, attempt.target, attempt.epoch, attempt.since);
        trace::shard("store shard", since.into_std(), || {
            let shard = ShardLocation { node: self.map.node_of(target), target, index };
            (shard, response.result.as_ref().err().map(ToString::to_string))
        });
        match response.result {
            Ok(stored) => self.record_stored(index, target, stored),
            Err(NodeError::Rejected(ShardError::StaleEpoch)) => self.handle_stale_map(index, epoch),
            Err(failure) => {
                tracing::debug!(stripe = %self.stripe.id(), %index, %target, %failure, "failed to store a shard");
                self.failed.push(target);
                if let NodeError::Rejected(error) = failure {
                    if error == ShardError::TargetFull {
                        count(&self.shared.disk_full_rejections);
                    }
                    self.shared.nodes.record_rejection(target, error);
                }
                self.promote_standbys();
                if self.standby[index.get()].is_none() {
                    self.request_substitute(index);
                }
            }
        }
    }

    /// Those who have not answered when all is durable are most likely why it took long.
    fn trace_late(&self) {
        for Attempt { index, target, since, .. } in self.attempts.iter().filter(|attempt| !attempt.finished) {
            trace::shard("store shard", since.into_std(), || {
                let shard = ShardLocation { node: self.map.node_of(*target), target: *target, index: *index };
                (shard, Some(trace::LATE.to_owned()))
            });
        }
    }

    /// The first durable answer is named, unless it narrows the stripe's spread and the shard's own target is only late: then
    /// that one has [`HOME_GRACE`] to answer, since a stripe with two shards on a node survives the loss of fewer nodes.
    fn record_stored(&mut self, index: ShardIndex, target: TargetId, stored: Stored) {
        let is_standby = self.reduces_spread(index, target) && self.is_home_pending(index);
        let slots = if is_standby { &mut self.standby } else { &mut self.durable };
        if let Some(slot @ None) = slots.get_mut(index.get()) {
            *slot = Some((target, stored));
        }
    }

    /// Names the stand-ins whose shard's own target has failed, or had its time.
    fn promote_standbys(&mut self) {
        for index in ShardIndex::all() {
            if self.is_open(index)
                && !self.is_home_pending(index)
                && let Some(standby) = self.standby.get_mut(index.get()).and_then(Option::take)
                && let Some(slot) = self.durable.get_mut(index.get())
            {
                *slot = Some(standby);
            }
        }
    }

    /// Whether `target` shares its node with another shard of the stripe, and is not the shard's first choice.
    fn reduces_spread(&self, index: ShardIndex, target: TargetId) -> bool {
        let node = self.map.node_of(target);
        let others = ShardIndex::all().zip(self.placement.initial).filter(|(other, _)| *other != index);
        self.placement.initial[index.get()] != target
            && others.map(|(_, first)| self.map.node_of(first)).any(|other| other == node)
    }

    fn is_home_pending(&self, index: ShardIndex) -> bool {
        let first =
            self.attempts.iter().rev().find(|attempt| {
                attempt.index == index && attempt.target == self.placement.initial[index.get()]
            });
        first.is_some_and(|attempt| !attempt.finished && attempt.since.elapsed() < HOME_GRACE.scaled())
    }

    /// Every shard whose newest attempt is overdue is written elsewhere too.
    fn hedge(&mut self) {
        let late_after = self.shared.nodes.store_hedge_delay();
        for index in ShardIndex::all() {
            let newest = self.attempts.iter().rev().find(|attempt| attempt.index == index);
            if self.is_open(index)
                && self.standby[index.get()].is_none()
                && newest.is_some_and(|attempt| !attempt.finished && attempt.since.elapsed() >= late_after)
            {
                count(&self.shared.counters.write_hedges);
                self.request_substitute(index);
            }
        }
    }

    fn is_open(&self, index: ShardIndex) -> bool {
        self.durable.get(index.get()).is_some_and(Option::is_none)
    }

    fn request_substitute(&mut self, index: ShardIndex) {
        if self.is_open(index) && !self.needs_target.contains(&index) {
            self.needs_target.push_back(index);
        }
    }

    /// Begins to take what the next shard needs that wants another target.
    fn acquire_next(&mut self, deadline: Instant) -> Result<Option<Acquiring<'a>>, FanoutError> {
        while let Some(index) = self.needs_target.pop_front() {
            if !self.is_open(index) {
                continue;
            }
            let is_pending = self.attempts.iter().any(|attempt| attempt.index == index && !attempt.finished);
            let home = self.new_home(index);
            let chosen = if self.attempt_count(index) < ATTEMPTS_MAX {
                home.or_else(|| self.substitute(index))
            } else {
                None
            };
            match chosen.and_then(|target| Some((target, self.map.node_of(target)?))) {
                Some((target, node)) => {
                    let timeout = self.shared.nodes.store_hedge_delay().min(deadline - Instant::now());
                    let bytes = self.stripe.record_bytes();
                    return Ok(Some(Box::pin(acquire(self.shared, index, target, node, bytes, timeout))));
                }
                None if is_pending => {}
                None => return Err(self.out_of_targets()),
            }
        }
        Ok(None)
    }

    fn handle_acquired(&mut self, (index, target, acquired): Acquired<'a>) {
        // Nothing in time: another one may be quicker.
        let Some((credit, mut spare)) = acquired else { return self.request_substitute(index) };
        if !self.is_open(index) {
            return;
        }
        let copied = self.stripe.copy_for(index, target, self.map.epoch, spare.bytes());
        if let Some((guard, record)) = copied.and_then(|bytes| spare.share(bytes)) {
            if self.placement.home[index.get()] != target {
                count(&self.shared.counters.substitutes);
            }
            self.post(index, target, credit, record, Some(guard));
        }
    }

    /// A node knows that the shard's place has moved since the map of this epoch.
    fn handle_stale_map(&mut self, index: ShardIndex, epoch: Epoch) {
        count(&self.shared.counters.stale_views);
        if self.map.epoch == epoch {
            return self.stale.push(index);
        }
        self.moved.push(index);
        self.request_substitute(index);
    }

    /// Goes on by a newer map; without one, shards that were refused want other targets.
    fn apply_map(&mut self, newer: Option<Arc<ClusterMap>>) {
        let stale = std::mem::take(&mut self.stale);
        if let Some(map) = newer
            && let Some(row) = map.row(self.placement.group)
        {
            self.placement.home = row.slots.each_ref().map(|slot| slot.target);
            self.map = map;
            self.moved.extend(&stale);
        }
        stale.into_iter().for_each(|index| self.request_substitute(index));
    }
}

async fn acquire(
    shared: &Shared,
    index: ShardIndex,
    target: TargetId,
    node: NodeId,
    bytes: usize,
    max_wait: Duration,
) -> Acquired<'_> {
    let acquired = timeout(max_wait, async {
        // The spare first: a slot that waits for memory would keep others waiting.
        let spare = shared.memory.spare(bytes).await;
        let credit = shared.nodes.credits().acquire_all(&[node]).await.ok()?.pop()?;
        Some((credit, spare))
    });
    (index, target, acquired.await.ok().flatten())
}

async fn next<T>(awaited: &mut Option<Pin<Box<dyn Future<Output = T> + Send + '_>>>) -> T {
    match awaited {
        Some(awaited) => awaited.await,
        None => std::future::pending().await,
    }
}
