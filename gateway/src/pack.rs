//! Small objects of one metadata group that arrive together share a stripe: 14 writes and 14 flushes for all of them.
//!
//! The stripes of all groups leave at one moment, so that nodes and metadata flush once for all of them as well. [`flights`] says when: nobody waits
//! when nothing is on its way, and nobody for long. A stripe's worth goes at once.
//!
//! Only bytes that are here whole and were verified get into a stripe, so no client waits for another's. Each object is then
//! committed by a command of its own, which brings the stripe's row along; metadata adds up what of it lives.
//!
//! Invariant: while anybody waits, a task is [`boarding`](State::boarding), which takes those who wait along.

mod flights;
mod layout;

use crate::fanout::{FanoutError, FullWidth, fan_out};
use crate::points;
use crate::shared::Shared;
use crate::stripe::{Filling, memory_of};
use flights::Flights;
use layout::{Layout, SHORT_BYTES_MAX, lay_out};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_encryption::{DataKey, stored_bytes};
use tenfour_metadata_client::StripeTicket;
use tenfour_ops::counters::count;
use tenfour_ops::trace::{self, Trace};
use tenfour_ops::transfer::WriteError;
use tenfour_ops::transport::Transports;
use tenfour_rdma::Buffer;
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{Extent, MetaGroupId, StripeId, StripeRow};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

/// Objects and parts of up to so many bytes share stripes.
pub(crate) const SMALL_BYTES_MAX: usize = 256 << 10;
/// Most objects of one stripe.
const STRIPE_OBJECTS_MAX: usize = 128;
/// Memory for their bytes, from the first that is received until they lie in a stripe; each counts [`OBJECT_BYTES`] more.
const ROOM_BYTES: usize = 64 << 20;
const OBJECT_BYTES: usize = 1 << 10;

/// The small objects of a gateway that are on their way into a stripe.
pub(crate) struct Packer {
    shared: Arc<Shared>,
    state: Mutex<State>,
    /// Those who wait may go earlier than was thought.
    changed: Notify,
    room: Arc<Semaphore>,
    wait: Duration,
}

/// The bytes of one object, in memory that is counted.
pub(crate) struct Small {
    pub(crate) bytes: Vec<u8>,
    /// By which they are encrypted when it is known where they will lie.
    key: Option<DataKey>,
    _room: OwnedSemaphorePermit,
}

/// Where an object's bytes are durable, before it is committed.
pub(crate) struct Placed {
    /// Its share in the stripe's name.
    pub(crate) ticket: StripeTicket,
    pub(crate) row: StripeRow,
    pub(crate) extent: Extent,
    pub(crate) transports: Transports,
    /// To be held until the object is committed, or will not be.
    pub(crate) flight: Arc<Flight>,
}

/// Stripes that left together. They have landed when nobody holds it any more.
pub(crate) struct Flight {
    packer: Arc<Packer>,
    number: u64,
    left: Instant,
    objects: usize,
}

#[derive(Default)]
struct State {
    loads: Loads,
    flights: Flights,
    /// A task will take along those who wait.
    boarding: bool,
}

/// Those who wait, by metadata group.
type Loads = BTreeMap<MetaGroupId, Vec<Waiting>>;

struct Waiting {
    small: Small,
    placed: oneshot::Sender<Result<Placed, WriteError>>,
    trace: Option<Arc<Trace>>,
}

/// An object on its way into a stripe.
pub(crate) struct Placing(oneshot::Receiver<Result<Placed, WriteError>>);

impl Placing {
    /// Where it is durable.
    pub(crate) async fn done(self) -> Result<Placed, WriteError> {
        let lost = || Err(WriteError::Unavailable("the stripe was given up".to_owned()));
        self.0.await.unwrap_or_else(|_| lost())
    }
}

impl Small {
    /// What they take in a stripe.
    fn stored_bytes(&self) -> usize {
        if self.key.is_some() { stored_bytes(self.bytes.len()) } else { self.bytes.len() }
    }
}

impl Packer {
    /// Who finds no room waits for so long.
    pub(crate) fn new(shared: Arc<Shared>, wait: Duration) -> Arc<Self> {
        let room = Arc::new(Semaphore::new(ROOM_BYTES));
        Arc::new(Self { shared, state: Mutex::default(), changed: Notify::new(), room, wait })
    }

    /// Memory for an object of so many bytes, which are to be encrypted or not; `None` when it is to have a stripe of its own, as a long one
    /// has while there is little: what slow clients hold of it here, short ones would wait for.
    pub(crate) async fn room(&self, bytes: u64, key: Option<&DataKey>) -> Result<Option<Small>, WriteError> {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        if !(1..=SMALL_BYTES_MAX).contains(&bytes) {
            return Ok(None);
        }
        let (room, units) = (self.room.clone(), bytes + OBJECT_BYTES);
        let room = if bytes <= SHORT_BYTES_MAX {
            let room = timeout(self.wait, room.acquire_many_owned(units as u32)).await;
            Some(room.ok().and_then(Result::ok).ok_or(WriteError::Overloaded)?)
        } else if room.available_permits() >= ROOM_BYTES / 2 + units {
            room.try_acquire_many_owned(units as u32).ok()
        } else {
            None
        };
        Ok(room.map(|room| Small { bytes: vec![0; bytes], key: key.cloned(), _room: room }))
    }

    /// Makes a small object's bytes durable, in a stripe of its metadata group.
    pub(crate) fn write(self: &Arc<Self>, group: MetaGroupId, small: Small) -> Placing {
        let (waiting, placing) = wait(small);
        self.push(group, vec![waiting]);
        placing
    }

    /// The same of several, all in one stripe.
    pub(crate) fn write_together(self: &Arc<Self>, group: MetaGroupId, objects: Vec<Small>) -> Vec<Placing> {
        let (waiting, placing) = objects.into_iter().map(wait).unzip();
        self.push(group, waiting);
        placing
    }

    fn push(self: &Arc<Self>, group: MetaGroupId, waiting: Vec<Waiting>) {
        let mut state = self.state.lock();
        let load = state.loads.entry(group).or_default();
        load.extend(waiting);
        if is_full(load.iter().map(|waiting| waiting.small.bytes.len())) {
            let left = state.leave(self);
            drop(state);
            tokio::spawn(fly(left));
        } else if !state.boarding {
            state.boarding = true;
            drop(state);
            tokio::spawn(board(self.clone()));
        } else if state.wait_until().is_none() {
            self.changed.notify_one();
        }
    }

    /// Takes along those who wait, if there are any, unless they wait on; until when.
    fn leave(self: &Arc<Self>) -> Result<Option<Left>, Instant> {
        let mut state = self.state.lock();
        // Who has hung up takes no place.
        state.loads.values_mut().for_each(|load| load.retain(|waiting| !waiting.placed.is_closed()));
        let waits = objects(&state.loads) > 0;
        if waits && let Some(until) = state.wait_until() {
            return Err(until);
        }
        state.boarding = false;
        Ok(waits.then(|| state.leave(self)))
    }
}

fn wait(small: Small) -> (Waiting, Placing) {
    let (placed, answer) = oneshot::channel();
    (Waiting { small, placed, trace: trace::current() }, Placing(answer))
}

/// Those who leave together, none of them left behind: so nobody is passed over.
type Left = (Arc<Flight>, Loads);

impl State {
    fn wait_until(&self) -> Option<Instant> {
        self.flights.wait_until(objects(&self.loads), Instant::now())
    }

    fn leave(&mut self, packer: &Arc<Packer>) -> Left {
        let (loads, left) = (std::mem::take(&mut self.loads), Instant::now());
        let number = self.flights.leaves(left);
        (Arc::new(Flight { packer: packer.clone(), number, left, objects: objects(&loads) }), loads)
    }
}

fn objects(loads: &Loads) -> usize {
    loads.values().map(Vec::len).sum()
}

/// Whether each shard of a stripe with objects of these lengths has room for the longest: with more company, hardly a GET would ask fewer nodes.
pub(crate) fn is_full(lengths: impl Iterator<Item = usize> + Clone) -> bool {
    let longest = lengths.clone().max().unwrap_or(0).max(SHORT_BYTES_MAX);
    lengths.clone().sum::<usize>() >= DATA_SHARDS * longest || lengths.count() >= STRIPE_OBJECTS_MAX
}

/// Waits with those who wait, and leaves with them.
async fn board(packer: Arc<Packer>) {
    // Who comes in the same moment goes along.
    tokio::task::yield_now().await;
    let left = loop {
        match packer.leave() {
            Ok(left) => break left,
            Err(until) => tokio::select! {
                () = packer.changed.notified() => {}
                () = sleep_until(until) => {}
            },
        }
    };
    if let Some(left) = left {
        fly(left).await;
    }
}

/// Writes a stripe for each group.
async fn fly((flight, loads): Left) {
    let mut loads = loads.into_iter().filter(|(_, load)| !load.is_empty());
    let first = loads.next();
    for (group, load) in loads {
        let flight = flight.clone();
        tokio::spawn(async move { flight.write(group, load).await });
    }
    if let Some((group, load)) = first {
        flight.write(group, load).await;
    }
}

impl Flight {
    async fn write(self: &Arc<Self>, group: MetaGroupId, load: Vec<Waiting>) {
        // Who is traced among those who share the stripe is told of its disks.
        let trace = load.iter().find_map(|waiting| waiting.trace.clone());
        let writing = self.packer.shared.counters.pack.measure(write_stripe(self, group, load));
        trace::around(trace, writing).await;
    }
}

impl Drop for Flight {
    fn drop(&mut self) {
        let packer = &self.packer;
        let mut state = packer.state.lock();
        let waiting = objects(&state.loads);
        state.flights.landed(self.number, self.left, self.objects, waiting, Instant::now());
        if state.boarding {
            packer.changed.notify_one();
        }
    }
}

/// Writes one stripe, and tells everybody what became of it.
async fn write_stripe(flight: &Arc<Flight>, group: MetaGroupId, objects: Vec<Waiting>) {
    let shared = &*flight.packer.shared;
    let ticket = shared.lease.load().stripe(group);
    let (small, placed): (Vec<_>, Vec<_>) =
        objects.into_iter().map(|waiting| (waiting.small, waiting.placed)).unzip();
    let lengths: Vec<usize> = small.iter().map(|small| small.bytes.len()).collect();
    match make_durable(shared, ticket.id(), small).await {
        Ok((layout, stripe)) => {
            let transports = stripe.transports();
            let row = stripe.into_row();
            if placed.len() > 1 {
                count(&shared.counters.shared_stripes);
                shared.counters.packed_objects.fetch_add(placed.len() as u64, Ordering::Relaxed);
            }
            for ((placed, place), bytes) in placed.into_iter().zip(layout.places).zip(lengths) {
                let extent = Extent { stripe: row.id, offset: place.start as u32, bytes: bytes as u32 };
                let (ticket, row, flight) = (ticket.share(), row.clone(), flight.clone());
                let object = Placed { ticket, row, extent, transports, flight };
                // Who has hung up leaves garbage in the stripe.
                let _ = placed.send(Ok(object));
            }
        }
        Err(error) => placed.into_iter().for_each(|placed| {
            let _ = placed.send(Err(error.clone()));
        }),
    }
}

/// The objects in their places, as they are stored.
fn fill(
    shared: &Shared,
    memory: Vec<Buffer>,
    (id, layout): (StripeId, &Layout),
    objects: &[Small],
) -> Option<Filling> {
    let mut filling = Filling::new(memory, layout.geometry)?;
    let mut in_order: Vec<_> = layout.places.iter().zip(objects).collect();
    in_order.sort_unstable_by_key(|(place, _)| place.start);
    for (place, small) in in_order {
        filling.skip_to(place.start);
        match &small.key {
            None => filling.put(&small.bytes),
            Some(key) => {
                shared.counters.encrypted_bytes.fetch_add(small.bytes.len() as u64, Ordering::Relaxed);
                filling.put(&key.sealer(id, place.start as u32).seal_all(&small.bytes));
            }
        }
    }
    filling.skip_to(layout.geometry.data_bytes);
    Some(filling)
}

async fn make_durable(
    shared: &Shared,
    id: StripeId,
    objects: Vec<Small>,
) -> Result<(Layout, FullWidth), WriteError> {
    let lengths: Vec<usize> = objects.iter().map(Small::stored_bytes).collect();
    let unfit = || WriteError::Unavailable("small objects do not fit a stripe".to_owned());
    let layout = lay_out(&lengths).ok_or_else(unfit)?;
    let memory = shared.memory.take(&memory_of(layout.geometry)).await.map_err(|_| {
        count(&shared.counters.overloads);
        WriteError::Overloaded
    })?;
    points::reached(points::LEASED);
    let filling = fill(shared, memory, (id, &layout), &objects).ok_or_else(unfit)?;
    // They lie in the stripe: there is room for others.
    drop(objects);
    let encoding = shared.counters.encode.measure(filling.encode_in_turns(id, &*shared.codec));
    let encoded = encoding.await.map_err(FanoutError::from)?;
    points::reached(points::ENCODED);
    let stripe = fan_out(shared, encoded, |_| {}).await?;
    points::reached(points::DURABLE);
    Ok((layout, stripe))
}
