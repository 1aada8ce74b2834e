//! Packs small objects into shared stripes, so that together they need only one write and one flush
//! per shard. Objects share a stripe if they arrive together and belong to the same metadata group.
//! A stripe with little data is stored with fewer than ten data shards.
//!
//! A *batch* is a set of stripes, from all metadata groups, that are written at the same time.
//! Batching lets nodes and metadata replicas share one flush among those stripes.
//!
//! [`batch_timer`] decides when a batch is written. That happens immediately if no other batch is
//! in flight, and otherwise after a bounded wait. A full stripe is always written immediately.
//!
//! An object enters a stripe only after it has been completely received and verified, so no client
//! waits for another's upload. Each object is then committed by its own metadata command, which
//! includes the stripe's metadata row. The metadata service counts how many of the stripe's bytes
//! belong to live objects.
//!
//! Invariant: while any object is pending, a task is scheduled to write it
//! ([`is_write_scheduled`](PackerState::is_write_scheduled)).

mod batch_timer;
mod layout;

pub(crate) use layout::SMALL_BYTES_MAX;

use crate::failpoints;
use crate::fanout::{FanoutError, REWRITES_MAX, write_shape, write_stripe_shards};
use crate::shared::GatewayState;
use crate::stripe::{EncodedStripe, StripeBuilder, buffer_sizes};
use batch_timer::BatchTimer;
use futures::future::join_all;
use layout::{PackLayout, TINY_BYTES_MAX, plan_contiguous, plan_layout};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_encryption::{DataKey, stored_bytes};
use tenfour_metadata_client::StripeTicket;
use tenfour_ops::counters::increment;
use tenfour_ops::share::AccountId;
use tenfour_ops::trace::{self, Trace};
use tenfour_ops::transfer::WriteError;
use tenfour_ops::transport::TransportSet;
use tenfour_ops::user_shares::{UserShare, UserShares};
use tenfour_rdma::Buffer;
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::limits::SHARD_BYTES_MAX;
use tenfour_types::{Extent, MetaGroupId, Shape, StripeId, StripeRow};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

/// Objects up to this size share stripes too, if several arrive together. Each then lies in about one
/// shard. A lone one is written directly, which saves a copy and overlaps its MD5 with the write.
pub(crate) const MEDIUM_BYTES_MAX: usize = SHARD_BYTES_MAX;
/// Number of a metadata group's medium objects in progress from which they share stripes.
const MEDIUM_OBJECTS_MIN: usize = 3;
/// Maximum number of objects per stripe.
pub(crate) const STRIPE_OBJECTS_MAX: usize = 128;
/// Total memory for small objects. An object is charged its size plus [`OBJECT_OVERHEAD_BYTES`].
/// The charge lasts from the object's first received byte until it is copied into a stripe.
const MEMORY_BUDGET_BYTES: usize = 64 << 20;
const OBJECT_OVERHEAD_BYTES: usize = 1 << 10;

/// Collects a gateway's small objects, and writes them in shared stripes.
pub(crate) struct Packer {
    gateway_state: Arc<GatewayState>,
    state: Mutex<PackerState>,
    /// Wakes the task that is waiting to write the batch, when the batch may be due earlier than
    /// planned.
    batch_due_notify: Notify,
    memory_budget: Arc<UserShares<AccountId>>,
    budget_timeout: Duration,
}

/// A small object's bytes, charged to the memory budget.
pub(crate) struct SmallObject {
    pub(crate) bytes: Vec<u8>,
    /// Cached objects share no stripe with others, which would keep their space from being freed.
    pub(crate) is_in_cache_bucket: bool,
    /// The object's encryption key. The object is encrypted only when it is copied into the stripe,
    /// because the ciphertext depends on its stripe id and offset.
    data_key: Option<DataKey>,
    /// Released once the object is in a stripe, whose memory then limits how many objects exist.
    budget_permit: Option<UserShare<AccountId>>,
}

/// The location of an object that is durable but not yet committed.
pub(crate) struct PackedObject {
    /// A handle to the allocated stripe id, which records whether the stripe was committed or
    /// abandoned. All objects in the stripe share it.
    pub(crate) stripe_ticket: StripeTicket,
    pub(crate) stripe_row: StripeRow,
    pub(crate) extent: Extent,
    pub(crate) transports: TransportSet,
    /// The batch that wrote the object. The caller must hold this reference until the object is
    /// committed or abandoned, because the next batch waits for this one to finish.
    pub(crate) batch: Arc<StripeBatch>,
}

/// Stripes that are written together. The batch finishes when its last reference is dropped.
pub(crate) struct StripeBatch {
    packer: Arc<Packer>,
    batch_number: u64,
    started_at: Instant,
    object_count: usize,
    plan_layout: LayoutPlanner,
}

type LayoutPlanner = fn(&[usize], &RangeInclusive<Shape>) -> Option<PackLayout>;

#[derive(Default)]
struct PackerState {
    pending_by_group: PendingByGroup,
    timer: BatchTimer,
    /// Whether a task is scheduled to write the pending objects.
    is_write_scheduled: bool,
    /// Number of medium objects that are being written, in shared stripes or not.
    medium_counts_by_group: BTreeMap<MetaGroupId, usize>,
}

/// An object that is being written.
pub(crate) struct Arrival<'a> {
    pub(crate) should_pack: bool,
    counted_in: Option<(&'a Packer, MetaGroupId)>,
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        if let Some((packer, group_id)) = self.counted_in {
            *packer
                .state
                .lock()
                .medium_counts_by_group
                .entry(group_id)
                .or_default() -= 1;
        }
    }
}

/// Pending objects, by metadata group.
type PendingByGroup = BTreeMap<MetaGroupId, Vec<PendingObject>>;

struct PendingObject {
    small_object: SmallObject,
    result_sender: oneshot::Sender<Result<PackedObject, WriteError>>,
    trace: Option<Arc<Trace>>,
}

/// Yields a queued object's location once its stripe is durable.
pub(crate) struct PackHandle(oneshot::Receiver<Result<PackedObject, WriteError>>);

impl PackHandle {
    pub(crate) async fn wait_until_durable(self) -> Result<PackedObject, WriteError> {
        let writer_exited_error = || {
            Err(WriteError::DisksUnavailable(
                "the small-object stripe writer exited without a result".to_owned(),
            ))
        };
        self.0.await.unwrap_or_else(|_| writer_exited_error())
    }
}

impl SmallObject {
    /// Size in the stripe, including encryption overhead.
    fn stored_bytes(&self) -> usize {
        if self.data_key.is_some() {
            stored_bytes(self.bytes.len())
        } else {
            self.bytes.len()
        }
    }
}

impl Packer {
    /// `budget_timeout` limits the wait for the memory budget.
    pub(crate) fn new(gateway_state: Arc<GatewayState>, budget_timeout: Duration) -> Arc<Self> {
        let memory_budget = UserShares::with_reserve(MEMORY_BUDGET_BYTES);
        Arc::new(Self {
            gateway_state,
            state: Mutex::default(),
            batch_due_notify: Notify::new(),
            memory_budget,
            budget_timeout,
        })
    }

    /// Decides whether an object should share a stripe. Keep the result until the object is written.
    pub(crate) fn announce(&self, group_id: MetaGroupId, size: u64) -> Arrival<'_> {
        if !(SMALL_BYTES_MAX as u64 + 1..=MEDIUM_BYTES_MAX as u64).contains(&size) {
            return Arrival {
                should_pack: size <= SMALL_BYTES_MAX as u64,
                counted_in: None,
            };
        }
        let mut state = self.state.lock();
        let count = state.medium_counts_by_group.entry(group_id).or_default();
        *count += 1;
        Arrival {
            should_pack: *count >= MEDIUM_OBJECTS_MIN,
            counted_in: Some((self, group_id)),
        }
    }

    /// Reserves memory for an object that will share a stripe. Returns `None` if the object must
    /// take the ordinary write path instead, because it is empty or exceeds `MEDIUM_BYTES_MAX`.
    ///
    /// An object larger than `TINY_BYTES_MAX` also gets `None` if reserving its memory would leave
    /// less than half of the budget free. This keeps slow uploads of such objects from using up the
    /// budget and delaying smaller objects.
    pub(crate) async fn reserve_object_buffer(
        &self,
        account: AccountId,
        size: u64,
        data_key: Option<&DataKey>,
    ) -> Result<Option<SmallObject>, WriteError> {
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        if !(1..=MEDIUM_BYTES_MAX).contains(&size) {
            return Ok(None);
        }
        let budget = &self.memory_budget;
        let charged_bytes = size + OBJECT_OVERHEAD_BYTES;
        let permit = if size <= TINY_BYTES_MAX {
            let acquire_future = budget.acquire_many(account, charged_bytes);
            let acquire_result = timeout(self.budget_timeout, acquire_future).await;
            Some(acquire_result.map_err(|_| WriteError::Overloaded)?)
        } else if budget.free_units() >= MEMORY_BUDGET_BYTES / 2 + charged_bytes {
            budget.try_acquire_many(account, charged_bytes)
        } else {
            None
        };
        Ok(permit.map(|permit| SmallObject {
            bytes: vec![0; size],
            is_in_cache_bucket: false,
            data_key: data_key.cloned(),
            budget_permit: Some(permit),
        }))
    }

    /// Queues a small object to be written in a stripe of its metadata group.
    pub(crate) fn write(
        self: &Arc<Self>,
        group_id: MetaGroupId,
        small_object: SmallObject,
    ) -> PackHandle {
        let (pending_object, handle) = new_pending_object(small_object);
        self.add_pending_objects(group_id, vec![pending_object]);
        handle
    }

    /// Queues several small objects to be written in the same stripe of their metadata group.
    pub(crate) fn enqueue_together(
        self: &Arc<Self>,
        group_id: MetaGroupId,
        objects: Vec<SmallObject>,
    ) -> Vec<PackHandle> {
        let (pending_objects, handles) = objects.into_iter().map(new_pending_object).unzip();
        self.add_pending_objects(group_id, pending_objects);
        handles
    }

    /// Writes objects in a stripe that they share with no others, without padding. The write runs
    /// in the caller's task, and so has its access to the disks' reserves.
    pub(crate) async fn write_densely(
        self: &Arc<Self>,
        group_id: MetaGroupId,
        objects: Vec<SmallObject>,
    ) -> Vec<PackHandle> {
        let (pending_objects, handles): (Vec<_>, _) =
            objects.into_iter().map(new_pending_object).unzip();
        let batch = self
            .state
            .lock()
            .start_batch(self, pending_objects.len(), plan_contiguous);
        batch
            .write_metadata_group_objects(group_id, pending_objects)
            .await;
        handles
    }

    fn add_pending_objects(
        self: &Arc<Self>,
        group_id: MetaGroupId,
        new_objects: Vec<PendingObject>,
    ) {
        let mut state = self.state.lock();
        let group_objects = state.pending_by_group.entry(group_id).or_default();
        group_objects.extend(new_objects);
        if fills_stripe(
            group_objects
                .iter()
                .map(|object| object.small_object.bytes.len()),
        ) {
            let ready_batch = state.take_batch(self);
            drop(state);
            tokio::spawn(write_batch(ready_batch));
        } else if !state.is_write_scheduled {
            state.is_write_scheduled = true;
            drop(state);
            tokio::spawn(write_batch_when_due(self.clone()));
        } else if state.batch_deadline().is_none() {
            self.batch_due_notify.notify_one();
        }
    }

    /// Takes the pending objects as a batch, if the batch is due. Returns `Ok(None)` if no object
    /// is pending, or `Err(deadline)` if the batch is not due yet.
    fn try_take_batch(self: &Arc<Self>) -> Result<Option<ReadyBatch>, Instant> {
        let mut state = self.state.lock();
        // Drop objects whose requests were cancelled.
        state
            .pending_by_group
            .values_mut()
            .for_each(|group_objects| {
                group_objects.retain(|pending_object| !pending_object.result_sender.is_closed());
            });
        let has_pending = count_objects(&state.pending_by_group) > 0;
        if has_pending && let Some(deadline) = state.batch_deadline() {
            return Err(deadline);
        }
        state.is_write_scheduled = false;
        Ok(has_pending.then(|| state.take_batch(self)))
    }
}

fn new_pending_object(small_object: SmallObject) -> (PendingObject, PackHandle) {
    let (result_sender, receiver) = oneshot::channel();
    (
        PendingObject {
            small_object,
            result_sender,
            trace: trace::current(),
        },
        PackHandle(receiver),
    )
}

/// A batch and its objects. A batch includes the pending objects of all metadata groups, so that no
/// group can starve.
type ReadyBatch = (Arc<StripeBatch>, PendingByGroup);

impl PackerState {
    fn batch_deadline(&self) -> Option<Instant> {
        self.timer
            .batch_deadline(count_objects(&self.pending_by_group), Instant::now())
    }

    fn take_batch(&mut self, packer: &Arc<Packer>) -> ReadyBatch {
        let pending_by_group = std::mem::take(&mut self.pending_by_group);
        let batch = self.start_batch(packer, count_objects(&pending_by_group), plan_layout);
        (batch, pending_by_group)
    }

    fn start_batch(
        &mut self,
        packer: &Arc<Packer>,
        object_count: usize,
        plan_layout: LayoutPlanner,
    ) -> Arc<StripeBatch> {
        let now = Instant::now();
        Arc::new(StripeBatch {
            packer: packer.clone(),
            batch_number: self.timer.start_batch(now),
            started_at: now,
            object_count,
            plan_layout,
        })
    }
}

fn count_objects(pending_by_group: &PendingByGroup) -> usize {
    pending_by_group.values().map(Vec::len).sum()
}

/// Returns whether objects of these lengths fill a stripe. A stripe is full if it has
/// `STRIPE_OBJECTS_MAX` objects, or if its shards are large enough.
///
/// Shards are large enough once they are at least `TINY_BYTES_MAX` long, and at least as long as
/// the longest object. An object then spans at most two shards, so a larger stripe would barely
/// reduce the number of nodes that a GET reads from.
pub(crate) fn fills_stripe(object_lengths: impl Iterator<Item = usize> + Clone) -> bool {
    let longest_bytes = object_lengths
        .clone()
        .max()
        .unwrap_or(0)
        .max(TINY_BYTES_MAX);
    object_lengths.clone().sum::<usize>() >= DATA_SHARDS * longest_bytes
        || object_lengths.count() >= STRIPE_OBJECTS_MAX
}

/// Waits until the batch is due, then writes it.
async fn write_batch_when_due(packer: Arc<Packer>) {
    // Let objects that arrive at the same moment join the batch.
    tokio::task::yield_now().await;
    let ready_batch = loop {
        match packer.try_take_batch() {
            Ok(ready_batch) => break ready_batch,
            Err(deadline) => tokio::select! {
                () = packer.batch_due_notify.notified() => {}
                () = sleep_until(deadline) => {}
            },
        }
    };
    if let Some(ready_batch) = ready_batch {
        write_batch(ready_batch).await;
    }
}

/// Writes a batch. Each metadata group's objects go to separate stripes, and all groups are written
/// concurrently.
async fn write_batch((batch, pending_by_group): ReadyBatch) {
    let mut non_empty_groups = pending_by_group
        .into_iter()
        .flat_map(|(group_id, mut objects)| {
            let cached_objects: Vec<_> = objects
                .extract_if(.., |object| object.small_object.is_in_cache_bucket)
                .collect();
            [(group_id, objects), (group_id, cached_objects)]
        })
        .filter(|(_, objects)| !objects.is_empty());
    let first_group = non_empty_groups.next();
    for (group_id, objects) in non_empty_groups {
        let batch = batch.clone();
        tokio::spawn(async move { batch.write_metadata_group_objects(group_id, objects).await });
    }
    if let Some((group_id, objects)) = first_group {
        batch.write_metadata_group_objects(group_id, objects).await;
    }
}

impl StripeBatch {
    async fn write_metadata_group_objects(
        self: &Arc<Self>,
        group_id: MetaGroupId,
        objects: Vec<PendingObject>,
    ) {
        // Several requests share this write. Record it only in the trace of the first request that
        // has one.
        let trace = objects
            .iter()
            .find_map(|pending_object| pending_object.trace.clone());
        let gateway_state = &self.packer.gateway_state;
        let write_future = gateway_state.counters.pack.time_future(async {
            let mut objects = objects;
            for rewrite_count in 0..=REWRITES_MAX {
                let narrowest_shape = *gateway_state.metadata.map().allowed_shapes().start();
                let allowed_shapes = narrowest_shape..=write_shape(gateway_state);
                let may_rewrite = rewrite_count < REWRITES_MAX;
                let writes = split_to_fit(objects, *allowed_shapes.end())
                    .into_iter()
                    .map(|objects| {
                        write_stripe(self, group_id, &allowed_shapes, objects, may_rewrite)
                    });
                objects = join_all(writes).await.into_iter().flatten().collect();
                if objects.is_empty() {
                    break;
                }
            }
        });
        trace::scope(trace, write_future).await;
    }
}

impl Drop for StripeBatch {
    fn drop(&mut self) {
        let packer = &self.packer;
        let mut state = packer.state.lock();
        let pending_object_count = count_objects(&state.pending_by_group);
        state.timer.finish_batch(
            self.batch_number,
            self.started_at,
            self.object_count,
            pending_object_count,
            Instant::now(),
        );
        if state.is_write_scheduled {
            packer.batch_due_notify.notify_one();
        }
    }
}

/// Splits the objects, in order, into lists that each fit in one stripe of `shape`. Only stripes
/// with few data shards need more than one list.
fn split_to_fit(objects: Vec<PendingObject>, shape: Shape) -> Vec<Vec<PendingObject>> {
    let mut objects_by_stripe = Vec::<Vec<PendingObject>>::new();
    let mut stripe_bytes = 0;
    for object in objects {
        let bytes = object.small_object.stored_bytes();
        stripe_bytes += bytes;
        match objects_by_stripe.last_mut() {
            Some(stripe_objects) if stripe_bytes <= shape.data_bytes_max() => {
                stripe_objects.push(object);
            }
            _ => {
                objects_by_stripe.push(vec![object]);
                stripe_bytes = bytes;
            }
        }
    }
    objects_by_stripe
}

/// Writes one stripe, and sends the result to each object's request. If the stripe needs a rewrite
/// and `may_rewrite` is set, returns the objects instead.
async fn write_stripe(
    batch: &Arc<StripeBatch>,
    group_id: MetaGroupId,
    allowed_shapes: &RangeInclusive<Shape>,
    mut objects: Vec<PendingObject>,
    may_rewrite: bool,
) -> Vec<PendingObject> {
    let gateway_state = &*batch.packer.gateway_state;
    let stripe_ticket = gateway_state.lease.load().allocate_stripe(group_id);
    let encode_result = encode_stripe(
        gateway_state,
        stripe_ticket.id(),
        batch.plan_layout,
        allowed_shapes,
        &mut objects,
    )
    .await;
    let write_result = match encode_result {
        Ok((layout, encoded_stripe)) => {
            match write_stripe_shards(gateway_state, encoded_stripe, |_| {}).await {
                Ok(durable_stripe) => Ok((layout, durable_stripe)),
                Err(FanoutError::NeedsRewrite(_)) if may_rewrite => return objects,
                Err(error) => Err(WriteError::from(error)),
            }
        }
        Err(error) => Err(error),
    };
    let (plaintext_lengths, result_senders): (Vec<usize>, Vec<_>) = objects
        .into_iter()
        .map(|object| (object.small_object.bytes.len(), object.result_sender))
        .unzip();
    match write_result {
        Ok((layout, durable_stripe)) => {
            failpoints::trigger(failpoints::DURABLE);
            let transports = durable_stripe.transports();
            let stripe_row = durable_stripe.into_row();
            if result_senders.len() > 1 {
                increment(&gateway_state.counters.shared_stripes);
                gateway_state
                    .counters
                    .packed_objects
                    .fetch_add(result_senders.len() as u64, Ordering::Relaxed);
            }
            for ((result_sender, range), plaintext_length) in result_senders
                .into_iter()
                .zip(layout.object_ranges)
                .zip(plaintext_lengths)
            {
                let extent = Extent {
                    stripe: stripe_row.id,
                    offset: range.start as u32,
                    bytes: plaintext_length as u32,
                };
                let stripe_ticket = stripe_ticket.clone_for_another_command();
                let stripe_row = stripe_row.clone();
                let batch = batch.clone();
                let packed_object = PackedObject {
                    stripe_ticket,
                    stripe_row,
                    extent,
                    transports,
                    batch,
                };
                // If the request was cancelled, its bytes become garbage in the stripe.
                let _ = result_sender.send(Ok(packed_object));
            }
        }
        Err(error) => result_senders.into_iter().for_each(|result_sender| {
            let _ = result_sender.send(Err(error.clone()));
        }),
    }
    Vec::new()
}

/// Copies the objects to their positions in the stripe, encrypting them if required.
fn fill_stripe(
    gateway_state: &GatewayState,
    buffers: Vec<Buffer>,
    stripe_id: StripeId,
    layout: &PackLayout,
    objects: &[PendingObject],
) -> Option<StripeBuilder> {
    let mut builder = StripeBuilder::new(buffers, layout.geometry)?;
    let mut sorted_objects: Vec<_> = layout.object_ranges.iter().zip(objects).collect();
    sorted_objects.sort_unstable_by_key(|(range, _)| range.start);
    for (range, PendingObject { small_object, .. }) in sorted_objects {
        builder.pad_to(range.start);
        match &small_object.data_key {
            None => builder.append(&small_object.bytes),
            Some(data_key) => {
                gateway_state
                    .counters
                    .encrypted_bytes
                    .fetch_add(small_object.bytes.len() as u64, Ordering::Relaxed);
                builder.append(
                    &data_key
                        .extent_encryptor(stripe_id, range.start as u32)
                        .encrypt_extent(&small_object.bytes),
                );
            }
        }
    }
    builder.pad_to(layout.geometry.data_bytes);
    Some(builder)
}

async fn encode_stripe(
    gateway_state: &GatewayState,
    stripe_id: StripeId,
    plan_layout: LayoutPlanner,
    allowed_shapes: &RangeInclusive<Shape>,
    objects: &mut [PendingObject],
) -> Result<(PackLayout, EncodedStripe), WriteError> {
    let stored_lengths: Vec<usize> = objects
        .iter()
        .map(|object| object.small_object.stored_bytes())
        .collect();
    let too_large_error =
        || WriteError::DisksUnavailable("the small objects do not fit in one stripe".to_owned());
    let layout = plan_layout(&stored_lengths, allowed_shapes).ok_or_else(too_large_error)?;
    let buffers = gateway_state
        .memory
        .take_for_gateway(&buffer_sizes(layout.geometry))
        .await
        .map_err(|_| {
            increment(&gateway_state.counters.memory_timeouts);
            WriteError::Overloaded
        })?;
    failpoints::trigger(failpoints::LEASED);
    let stripe_builder = fill_stripe(gateway_state, buffers, stripe_id, &layout, objects)
        .ok_or_else(too_large_error)?;
    for object in objects {
        object.small_object.budget_permit = None;
    }
    let encode_future = gateway_state
        .counters
        .encode
        .time_future(stripe_builder.encode_yielding(stripe_id, &*gateway_state.codec));
    let encoded_stripe = encode_future.await.map_err(FanoutError::from)?;
    failpoints::trigger(failpoints::ENCODED);
    Ok((layout, encoded_stripe))
}
