//! The write fan-out: sends the shards of an encoded stripe to the storage nodes. It succeeds only
//! once every shard is durable. A stripe has 14 shards, or fewer if it has fewer than 10 data
//! shards.
//!
//! Terms:
//!
//! - A shard's home disk is the one that the cluster map assigns to it. Any other disk is a
//!   substitute.
//! - A shard's initial disk is the one that it is sent to first.
//! - A shard record is the shard together with its header, as it is sent.
//!
//! A staging slot is a receive buffer on a storage node, and a `Credit` reserves one. All shards
//! are sent together, once their slots are reserved.
//!
//! A shard is sent again, to a substitute disk, if it is rejected, if its node is lost, or if the
//! response is overdue. The last case is called a hedge. The first durable copy of the shard is
//! recorded in the metadata, and any other copy becomes garbage.
//!
//! A node with a newer cluster map rejects a shard whose home disk has changed. The fan-out then
//! continues with that map.
//!
//! A [`DurableStripe`] can only be built from an acknowledgement of every shard.
//!
//! Under the [spread rule](ClusterMap::has_spread_rule), a copy is never accepted on a node that
//! already has four. If a stripe turns out to be too wide for the nodes that are left, the fan-out
//! fails with [`FanoutError::NeedsRewrite`], and the caller writes the data again.

mod availability;
mod placement;
mod substitutes;

pub(crate) use availability::write_shape;

use crate::failpoints;
use crate::memory::{RecordBuffer, RecordBufferGuard};
use crate::nodes::{Credit, Inbox, NodeError, StoreAck, StoreResponse, reserve};
use crate::shared::GatewayState;
use crate::stripe::{AddressedStripe, EncodedStripe, StripeError};
use availability::ShardLimits;
use placement::{Placement, PlacementReservation};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_ops::counters::increment;
use tenfour_ops::trace::{self, ShardLocation};
use tenfour_ops::transport::TransportSet;
use tenfour_placement::{ClusterMap, Tolerance};
use tenfour_rdma::Frozen;
use tenfour_types::Scaled;
use tenfour_types::flow::{Flow, ReserveAccess};
use tenfour_types::level::SPACE_RECOVERY_LEVEL;
use tenfour_types::limits::{PARITY_SHARDS, TOTAL_SHARDS};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Epoch, NodeId, PlacementOverride, Shape, ShardIndex, StripeRow};
use tokio::time::{Instant, sleep_until, timeout};

/// How long to wait for a shard's initial disk before accepting a copy on a substitute disk that
/// shares a node with another shard of the stripe.
const INITIAL_DISK_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Maximum number of disks tried for one shard before the write fails.
const ATTEMPTS_PER_SHARD_MAX: usize = 8;
/// Maximum number of times that the same data is written again after [`FanoutError::NeedsRewrite`].
pub(crate) const REWRITES_MAX: usize = 3;

/// Why a stripe could not be stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FanoutError {
    #[error("{0}")]
    Unavailable(String),
    /// Too many disks are full. The message names them.
    #[error("{0}")]
    Full(String),
    /// The stripe cannot keep the spread rule, or lost its connections. Its data may still be
    /// stored in new stripes, whose shape [`write_shape`] returns.
    #[error("{0}")]
    NeedsRewrite(String),
}

impl FanoutError {
    fn too_wide(shape: Shape) -> Self {
        Self::NeedsRewrite(format!(
            "too few nodes are usable for a {shape} stripe to survive the loss of one"
        ))
    }
}

impl From<StripeError> for FanoutError {
    fn from(error: StripeError) -> Self {
        tracing::error!(%error, "failed to write the shard headers of a stripe");
        Self::Unavailable(error.to_string())
    }
}

/// A stripe whose shards are all durable, and their locations.
pub(crate) struct DurableStripe {
    row: StripeRow,
    transports: TransportSet,
}

impl DurableStripe {
    /// Returns `None` unless every shard was acknowledged.
    fn new(
        stripe: &AddressedStripe,
        epoch: Epoch,
        placement: &Placement,
        accepted_copies: &[Option<(DiskId, StoreAck)>; TOTAL_SHARDS],
        transports: TransportSet,
    ) -> Option<Self> {
        let mut placement_overrides = Vec::new();
        for shard_index in stripe.shape().shards() {
            let (disk, _) = accepted_copies[shard_index.get()].as_ref()?;
            if placement.home_disks[shard_index.get()] != *disk {
                placement_overrides.push(PlacementOverride {
                    index: shard_index,
                    disk: *disk,
                });
            }
        }
        let row = StripeRow {
            id: stripe.id(),
            group: placement.group_id,
            epoch,
            data_bytes: stripe.data_bytes(),
            live_bytes: stripe.data_bytes(),
            digests: stripe.digests,
            overrides: placement_overrides,
        };
        Some(Self { row, transports })
    }

    /// Returns the transports that carried the shards.
    pub(crate) fn transports(&self) -> TransportSet {
        self.transports
    }

    /// Returns the stripe's metadata row, which the caller must commit.
    pub(crate) fn into_row(self) -> StripeRow {
        self.row
    }
}

/// Writes a stripe to the nodes. Calls `on_buffers_final` just before the shards are sent. By then
/// the shard headers are written, and the stripe's buffers no longer change. It has always been
/// called if the error is [`FanoutError::NeedsRewrite`].
pub(crate) async fn write_stripe_shards(
    gateway_state: &GatewayState,
    encoded_stripe: EncodedStripe,
    on_buffers_final: impl FnOnce(&AddressedStripe),
) -> Result<DurableStripe, FanoutError> {
    // Overwritten and deleted data is freed only after the next backup.
    let access = if encoded_stripe.id().is_backup() {
        ReserveAccess::Half
    } else {
        reserve::current_access()
    };
    let write = write_stripe_shards_for_flow(
        gateway_state,
        Flow::default(),
        encoded_stripe,
        on_buffers_final,
    );
    reserve::with_access(access, write).await
}

/// Like [`write_stripe_shards`], for a stripe that belongs to one user.
pub(crate) async fn write_stripe_shards_for_flow(
    gateway_state: &GatewayState,
    flow: Flow,
    encoded_stripe: EncodedStripe,
    on_buffers_final: impl FnOnce(&AddressedStripe),
) -> Result<DurableStripe, FanoutError> {
    let access = reserve::current_access();
    let flow = if access != ReserveAccess::None
        && gateway_state.metadata.level() >= SPACE_RECOVERY_LEVEL
    {
        Flow::with_reserve_access(access)
    } else {
        flow
    };
    let deadline = Instant::now() + gateway_state.write_timeout;
    let reservation = placement::reserve_placement(
        gateway_state,
        encoded_stripe.id(),
        encoded_stripe.shape(),
        encoded_stripe.record_bytes(),
        deadline,
    )
    .await;
    let PlacementReservation {
        map,
        placement,
        min_tolerance,
        has_spread_rule,
        credits,
    } = match reservation {
        Ok(reservation) => reservation,
        Err(error @ FanoutError::NeedsRewrite(_)) => {
            // These headers are never sent.
            let unused_disks = [DiskId(0); TOTAL_SHARDS];
            on_buffers_final(&encoded_stripe.write_headers(&unused_disks, Epoch::default())?);
            return Err(error);
        }
        Err(error) => return Err(error),
    };
    failpoints::trigger(failpoints::CREDITED);
    let substitute_count = placement
        .initial_disks
        .iter()
        .zip(&placement.home_disks)
        .filter(|(initial_disk, home_disk)| initial_disk != home_disk)
        .count();
    gateway_state
        .counters
        .substitute_writes
        .fetch_add(substitute_count as u64, Ordering::Relaxed);
    let stripe = encoded_stripe.write_headers(&placement.initial_disks, map.epoch)?;
    on_buffers_final(&stripe);
    let mut fanout = Fanout {
        gateway_state,
        flow,
        map,
        placement,
        min_tolerance,
        has_spread_rule,
        stripe: &stripe,
        inbox: Inbox::new(),
        attempts: Vec::with_capacity(TOTAL_SHARDS),
        accepted_copies: std::array::from_fn(|_| None),
        standby_copies: std::array::from_fn(|_| None),
        shards_to_send: VecDeque::new(),
        failed_disks: Vec::new(),
        has_lost_connection: false,
        shards_awaiting_new_map: Vec::new(),
        shards_to_retry_on_home_disk: Vec::new(),
        transports: TransportSet::default(),
    };
    fanout.send_initial_attempts(credits);
    failpoints::trigger(failpoints::SENT);
    let write_result = fanout
        .wait_until_durable(deadline)
        .await
        .and_then(|()| fanout.check_min_tolerance());
    fanout.trace_outstanding_attempts();
    if write_result.is_ok() {
        fanout.assert_and_log_spread();
    }
    let Fanout {
        map,
        placement,
        accepted_copies,
        transports,
        ..
    } = fanout;
    write_result?;
    let durable_stripe =
        DurableStripe::new(&stripe, map.epoch, &placement, &accepted_copies, transports)
            .ok_or_else(|| {
                FanoutError::Unavailable(
                    "the storage nodes did not acknowledge all shards of the stripe".to_owned(),
                )
            })?;
    increment(&gateway_state.counters.durable_stripes);
    Ok(durable_stripe)
}

/// One attempt to write a shard to a disk.
struct ShardWriteAttempt<'a> {
    shard_index: ShardIndex,
    disk: DiskId,
    /// Epoch of the cluster map used for this attempt.
    epoch: Epoch,
    started_at: Instant,
    /// Set once a response has arrived, or if the shard could not be sent.
    is_finished: bool,
    /// Keeps this attempt's buffer alive until the attempt finishes. A retry or hedge sends the
    /// shard record from a buffer of its own, because its shard header differs from that of the
    /// first attempt.
    record_buffer_guard: Option<RecordBufferGuard<'a>>,
}

struct Fanout<'a> {
    gateway_state: &'a GatewayState,
    flow: Flow,
    /// The cluster map that `placement` is based on. The stripe is committed with this map's epoch.
    map: Arc<ClusterMap>,
    placement: Placement,
    /// The failure tolerance (nodes and disks) that was required when the placement was chosen.
    /// Later checks of this write never require more.
    min_tolerance: Tolerance,
    /// Whether the spread rule applied when the placement was chosen.
    has_spread_rule: bool,
    stripe: &'a AddressedStripe,
    inbox: Arc<Inbox<StoreResponse>>,
    attempts: Vec<ShardWriteAttempt<'a>>,
    accepted_copies: [Option<(DiskId, StoreAck)>; TOTAL_SHARDS],
    /// Durable copies on a node that already holds another shard of this stripe. Such a copy is
    /// used only if the shard's initial disk fails or does not respond in time.
    standby_copies: [Option<(DiskId, StoreAck)>; TOTAL_SHARDS],
    /// Shards that are waiting for a disk to be chosen for their next attempt.
    shards_to_send: VecDeque<ShardIndex>,
    /// Disks that failed to store a shard of this stripe.
    failed_disks: Vec<DiskId>,
    /// Whether a disk failed only because the connection to its node broke.
    has_lost_connection: bool,
    /// Shards that were rejected because `map` is stale, and are waiting for a newer one.
    shards_awaiting_new_map: Vec<ShardIndex>,
    /// Shards whose next attempt goes to their home disk rather than a substitute. This happens,
    /// for example, when a newer map assigns a shard to a different home disk.
    shards_to_retry_on_home_disk: Vec<ShardIndex>,
    /// The transports used so far.
    transports: TransportSet,
}

/// The shard, the disk chosen for its next attempt, and the resources for that attempt. The
/// resources are a staging slot and a record buffer, or `None` if either could not be acquired in
/// time.
type SlotAndBufferResult<'a> = (ShardIndex, DiskId, Option<(Credit, RecordBuffer<'a>)>);
type SlotAndBufferFuture<'a> = Pin<Box<dyn Future<Output = SlotAndBufferResult<'a>> + Send + 'a>>;
/// Resolves to a newer cluster map, if there is one.
type MapRefreshFuture<'a> = Pin<Box<dyn Future<Output = Option<Arc<ClusterMap>>> + Send + 'a>>;

impl<'a> Fanout<'a> {
    /// Sends each shard for which `credits` reserves a staging slot.
    ///
    /// A shard gets no credit if its node receives more shards of this stripe than the node has
    /// staging slots. Such a shard is queued, and sent to its home disk later. A substitute is not
    /// used, because it could put two shards on one disk and lower the stripe's failure tolerance.
    fn send_initial_attempts(&mut self, credits: Vec<Option<Credit>>) {
        for (shard_index, credit) in self.stripe.shape().shards().zip(credits) {
            let disk = self.placement.initial_disks[shard_index.get()];
            failpoints::trigger(failpoints::SENDING);
            match (credit, self.stripe.record(shard_index)) {
                (Some(credit), Some(shard_record)) => {
                    self.send_shard(shard_index, disk, credit, shard_record, None);
                }
                _ => {
                    self.shards_to_retry_on_home_disk.push(shard_index);
                    self.shards_to_send.push_back(shard_index);
                }
            }
        }
    }

    fn send_shard(
        &mut self,
        shard_index: ShardIndex,
        disk: DiskId,
        credit: Credit,
        shard_record: Frozen,
        record_buffer_guard: Option<RecordBufferGuard<'a>>,
    ) {
        let provider = credit.provider();
        let record_bytes = shard_record.len();
        let send_failed = credit
            .write_record(
                self.flow,
                disk,
                shard_record,
                &self.inbox,
                self.attempts.len(),
            )
            .is_err();
        if !send_failed {
            self.transports.insert(provider);
            self.gateway_state
                .counters
                .node_traffic
                .record_store(provider, record_bytes);
        }
        let record_buffer_guard = record_buffer_guard.filter(|_| !send_failed);
        let epoch = self.map.epoch;
        let started_at = Instant::now();
        self.attempts.push(ShardWriteAttempt {
            shard_index,
            disk,
            epoch,
            started_at,
            is_finished: send_failed,
            record_buffer_guard,
        });
        if send_failed {
            self.queue_next_attempt(shard_index);
        }
    }

    /// Processes responses until all shards are durable. Hedges overdue writes, and retries failed
    /// writes on other disks.
    async fn wait_until_durable(&mut self, deadline: Instant) -> Result<(), FanoutError> {
        let inbox = self.inbox.clone();
        let mut acquire_future: Option<SlotAndBufferFuture<'a>> = None;
        let mut map_refresh: Option<MapRefreshFuture<'a>> = None;
        let mut next_check_at = Instant::now() + self.gateway_state.nodes.store_hedge_delay();
        let shape = self.stripe.shape();
        while shape.shards().any(|index| self.lacks_accepted_copy(index)) {
            if acquire_future.is_none() {
                acquire_future = self.prepare_next_attempt(deadline)?;
            }
            if map_refresh.is_none() && !self.shards_awaiting_new_map.is_empty() {
                map_refresh = Some(Box::pin(self.gateway_state.fetch_newer_map(self.map.epoch)));
            }
            // To save wake-ups, wait until all initial attempts have a response. After a hedge or
            // retry, wake up for each response instead.
            let outstanding_count = self
                .attempts
                .iter()
                .filter(|attempt| !attempt.is_finished)
                .count();
            let min_response_count = if self.attempts.len() > shape.total_shard_count() {
                1
            } else {
                outstanding_count
            };
            tokio::select! {
                biased;
                responses = inbox.wait_and_take(min_response_count) => responses.into_iter().for_each(|response| self.handle_response(response)),
                acquire_result = await_if_some(&mut acquire_future) => {
                    acquire_future = None;
                    self.send_with_acquired_slot(acquire_result);
                }
                newer_map = await_if_some(&mut map_refresh) => {
                    map_refresh = None;
                    self.apply_map(newer_map);
                }
                () = sleep_until(next_check_at.min(deadline)) => {
                    if Instant::now() >= deadline {
                        return Err(self.timeout_error());
                    }
                    inbox.take_now().into_iter().for_each(|response| self.handle_response(response));
                    self.accept_standby_copies();
                    if shape.shards().any(|index| self.lacks_accepted_copy(index)) {
                        self.check_shape()?;
                    }
                    self.hedge_overdue_shards();
                    next_check_at = Instant::now() + self.gateway_state.nodes.store_hedge_delay();
                }
            }
        }
        Ok(())
    }

    fn handle_response(&mut self, response: StoreResponse) {
        let Some(attempt) = self.attempts.get_mut(response.tag) else {
            return;
        };
        attempt.is_finished = true;
        attempt.record_buffer_guard = None;
        let shard_index = attempt.shard_index;
        let disk_id = attempt.disk;
        let epoch = attempt.epoch;
        let started_at = attempt.started_at;
        trace::record_shard_span("store shard", started_at.into_std(), || {
            let location = ShardLocation {
                node_id: self.map.node_of(disk_id),
                disk_id,
                shard_index,
            };
            (
                location,
                response.result.as_ref().err().map(ToString::to_string),
            )
        });
        match response.result {
            Ok(ack) => self.record_durable_copy(shard_index, disk_id, ack),
            Err(NodeError::Rejected(ShardError::StaleEpoch)) => {
                self.handle_stale_map(shard_index, epoch);
            }
            Err(failure) => {
                tracing::debug!(
                    stripe = %self.stripe.id(),
                    index = %shard_index,
                    target = %disk_id,
                    %failure,
                    "failed to store a shard"
                );
                self.failed_disks.push(disk_id);
                self.has_lost_connection |= failure == NodeError::Disconnected;
                if let NodeError::Rejected(error) = failure {
                    if error == ShardError::DiskFull {
                        increment(&self.gateway_state.disk_full_rejections);
                    }
                    self.gateway_state.nodes.record_rejection(disk_id, error);
                }
                self.accept_standby_copies();
                if self.standby_copies[shard_index.get()].is_none() {
                    self.queue_next_attempt(shard_index);
                }
            }
        }
    }

    /// Records a trace span for each attempt that has no response yet. These are the likeliest
    /// cause of a slow write.
    fn trace_outstanding_attempts(&self) {
        for ShardWriteAttempt {
            shard_index,
            disk,
            started_at,
            ..
        } in self.attempts.iter().filter(|attempt| !attempt.is_finished)
        {
            trace::record_shard_span("store shard", started_at.into_std(), || {
                let location = ShardLocation {
                    node_id: self.map.node_of(*disk),
                    disk_id: *disk,
                    shard_index: *shard_index,
                };
                (location, Some(trace::HEDGED_MESSAGE.to_owned()))
            });
        }
    }

    /// Records that `disk` has stored the shard durably. The first such copy is normally accepted.
    ///
    /// The exception is a copy on a substitute that shares a node with another shard, because the
    /// stripe would then survive fewer node failures. Such a copy is held as a standby. It is
    /// accepted only if the shard's initial disk fails, or does not respond within
    /// [`INITIAL_DISK_GRACE_PERIOD`].
    fn record_durable_copy(&mut self, shard_index: ShardIndex, disk: DiskId, ack: StoreAck) {
        let is_standby = self.is_substitute_sharing_node(shard_index, disk)
            && self.is_initial_disk_pending(shard_index);
        if is_standby {
            self.standby_copies[shard_index.get()].get_or_insert((disk, ack));
        } else {
            self.accept_copy(shard_index, disk, ack);
        }
    }

    /// Makes a durable copy the shard's recorded one, unless the shard already has one. If hedges
    /// have meanwhile put as many shards on the copy's node as the spread rule allows, sends the
    /// shard elsewhere instead.
    fn accept_copy(&mut self, shard_index: ShardIndex, disk: DiskId, ack: StoreAck) {
        if !self.lacks_accepted_copy(shard_index) {
            return;
        }
        if self.has_spread_rule
            && !ShardLimits::SPREAD_RULE.allows(&self.map, &self.accepted_disks(), disk)
        {
            return self.queue_next_attempt(shard_index);
        }
        self.accepted_copies[shard_index.get()] = Some((disk, ack));
    }

    fn accepted_disks(&self) -> Vec<DiskId> {
        let copies = self.accepted_copies.iter().flatten();
        copies.map(|(disk, _)| *disk).collect()
    }

    /// Asserts the spread rule for a durable stripe. Also logs the stripe's nodes, from which the
    /// fault injection harnesses check the rule independently.
    fn assert_and_log_spread(&self) {
        let disks = self.accepted_disks().into_iter();
        let mut nodes: Vec<u32> = disks
            .filter_map(|disk| Some(self.map.node_of(disk)?.0))
            .collect();
        nodes.sort_unstable();
        let domain_of = |node: &u32| self.map.spread_domain_of_node(NodeId(*node));
        let mut domains: Vec<NodeId> = nodes.iter().map(domain_of).collect();
        domains.sort_unstable();
        let max_shards_per_domain = domains.chunk_by(NodeId::eq).map(<[NodeId]>::len).max();
        assert!(
            !self.has_spread_rule || max_shards_per_domain <= Some(PARITY_SHARDS),
            "stripe {} breaks the spread rule: its shards are on nodes {nodes:?}",
            self.stripe.id()
        );
        tracing::debug!(
            target: "tenfour_spread",
            stripe = %self.stripe.id(),
            backup = self.stripe.id().is_backup(),
            ?nodes,
            "stripe is durable"
        );
    }

    /// Accepts the standby copies of shards whose initial disk has failed or exceeded its grace
    /// period.
    fn accept_standby_copies(&mut self) {
        for shard_index in self.stripe.shape().shards() {
            if self.lacks_accepted_copy(shard_index)
                && !self.is_initial_disk_pending(shard_index)
                && let Some((disk, ack)) = self.standby_copies[shard_index.get()].take()
            {
                self.accept_copy(shard_index, disk, ack);
            }
        }
    }

    /// Whether `disk` is a substitute on the same node as another shard's initial disk.
    fn is_substitute_sharing_node(&self, shard_index: ShardIndex, disk: DiskId) -> bool {
        let node = self.map.node_of(disk);
        let other_shards = self
            .placement
            .initial_locations()
            .filter(|(other_index, _)| *other_index != shard_index);
        self.placement.initial_disks[shard_index.get()] != disk
            && other_shards
                .map(|(_, initial_disk)| self.map.node_of(initial_disk))
                .any(|other_node| other_node == node)
    }

    fn is_initial_disk_pending(&self, shard_index: ShardIndex) -> bool {
        let initial_disk_attempt = self.attempts.iter().rev().find(|attempt| {
            attempt.shard_index == shard_index
                && attempt.disk == self.placement.initial_disks[shard_index.get()]
        });
        initial_disk_attempt.is_some_and(|attempt| {
            !attempt.is_finished
                && attempt.started_at.elapsed() < INITIAL_DISK_GRACE_PERIOD.scaled()
        })
    }

    /// Queues another attempt for every shard whose latest outstanding attempt is overdue.
    fn hedge_overdue_shards(&mut self) {
        let hedge_delay = self.gateway_state.nodes.store_hedge_delay();
        for shard_index in self.stripe.shape().shards() {
            let latest_attempt = self
                .attempts
                .iter()
                .rev()
                .find(|attempt| attempt.shard_index == shard_index && !attempt.is_finished);
            if self.lacks_accepted_copy(shard_index)
                && self.standby_copies[shard_index.get()].is_none()
                && latest_attempt.is_some_and(|attempt| attempt.started_at.elapsed() >= hedge_delay)
            {
                increment(&self.gateway_state.counters.write_hedges);
                self.queue_next_attempt(shard_index);
            }
        }
    }

    fn lacks_accepted_copy(&self, shard_index: ShardIndex) -> bool {
        self.accepted_copies
            .get(shard_index.get())
            .is_some_and(Option::is_none)
    }

    fn queue_next_attempt(&mut self, shard_index: ShardIndex) {
        if self.lacks_accepted_copy(shard_index) && !self.shards_to_send.contains(&shard_index) {
            self.shards_to_send.push_back(shard_index);
        }
    }

    /// Picks a disk for the next shard that needs one, and starts acquiring a staging slot and a
    /// buffer for the shard.
    fn prepare_next_attempt(
        &mut self,
        deadline: Instant,
    ) -> Result<Option<SlotAndBufferFuture<'a>>, FanoutError> {
        while let Some(shard_index) = self.shards_to_send.pop_front() {
            if !self.lacks_accepted_copy(shard_index) {
                continue;
            }
            let has_attempt_in_flight = self
                .attempts
                .iter()
                .any(|attempt| attempt.shard_index == shard_index && !attempt.is_finished);
            let home_disk = self.take_home_disk_retry(shard_index);
            let chosen_disk = if self.attempt_count(shard_index) < ATTEMPTS_PER_SHARD_MAX {
                home_disk.or_else(|| self.choose_substitute(shard_index))
            } else {
                None
            };
            match chosen_disk.and_then(|disk| Some((disk, self.map.node_of(disk)?))) {
                Some((disk, node)) => {
                    let max_wait = self
                        .gateway_state
                        .nodes
                        .store_hedge_delay()
                        .min(deadline - Instant::now());
                    let record_bytes = self.stripe.record_bytes();
                    return Ok(Some(Box::pin(acquire_slot_and_buffer(
                        self.gateway_state,
                        shard_index,
                        disk,
                        node,
                        record_bytes,
                        max_wait,
                    ))));
                }
                None if has_attempt_in_flight => {}
                None => return Err(self.no_disks_error()),
            }
        }
        Ok(None)
    }

    fn send_with_acquired_slot(
        &mut self,
        (shard_index, disk, slot_and_buffer): SlotAndBufferResult<'a>,
    ) {
        // No slot or buffer was available in time; another disk may be faster.
        let Some((credit, mut record_buffer)) = slot_and_buffer else {
            return self.queue_next_attempt(shard_index);
        };
        if !self.lacks_accepted_copy(shard_index) {
            return;
        }
        let copied_len = self.stripe.copy_record_for_disk(
            shard_index,
            disk,
            self.map.epoch,
            record_buffer.as_mut_slice(),
        );
        if let Some((guard, shard_record)) =
            copied_len.and_then(|record_bytes| record_buffer.freeze(record_bytes))
        {
            if self.placement.home_disks[shard_index.get()] != disk {
                increment(&self.gateway_state.counters.substitute_writes);
            }
            self.send_shard(shard_index, disk, credit, shard_record, Some(guard));
        }
    }

    /// Handles a `StaleEpoch` rejection. The shard was sent using the cluster map of `epoch`, and
    /// its home disk has changed since then.
    fn handle_stale_map(&mut self, shard_index: ShardIndex, epoch: Epoch) {
        increment(&self.gateway_state.counters.stale_map_rejections);
        if self.map.epoch == epoch {
            return self.shards_awaiting_new_map.push(shard_index);
        }
        self.shards_to_retry_on_home_disk.push(shard_index);
        self.queue_next_attempt(shard_index);
    }

    /// Continues with `newer_map`, and queues the shards that were rejected as stale. They go to
    /// their new home disks, or to substitutes if there is no newer map.
    fn apply_map(&mut self, newer_map: Option<Arc<ClusterMap>>) {
        let rejected_shards = std::mem::take(&mut self.shards_awaiting_new_map);
        if let Some(map) = newer_map
            && let Some(placement_group) = map.placement_group(self.placement.group_id)
        {
            self.placement.home_disks = placement_group.slots.each_ref().map(|slot| slot.disk);
            self.map = map;
            self.shards_to_retry_on_home_disk.extend(&rejected_shards);
        }
        rejected_shards
            .into_iter()
            .for_each(|index| self.queue_next_attempt(index));
    }
}

async fn acquire_slot_and_buffer(
    gateway_state: &GatewayState,
    shard_index: ShardIndex,
    disk: DiskId,
    node: NodeId,
    record_bytes: usize,
    max_wait: Duration,
) -> SlotAndBufferResult<'_> {
    let acquire_future = timeout(max_wait, async {
        // Acquire the buffer first: holding a staging slot while waiting for memory would block
        // other writes.
        let record_buffer = gateway_state
            .memory
            .acquire_record_buffer(record_bytes)
            .await;
        let credit = gateway_state
            .nodes
            .credit_pool()
            .acquire_all(&[node], record_bytes)
            .await
            .ok()?
            .pop()?;
        Some((credit, record_buffer))
    });
    (shard_index, disk, acquire_future.await.ok().flatten())
}

async fn await_if_some<T>(future: &mut Option<Pin<Box<dyn Future<Output = T> + Send + '_>>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
