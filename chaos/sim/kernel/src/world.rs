//! The simulation's global state (`World`), and access to it.
//!
//! Only one thread runs at a time, so no lock is needed. [`borrow_world`] asserts that the state is
//! not borrowed twice.

use super::descriptors::DescriptorTable;
use super::disk::Disks;
use super::network::Network;
use super::random::Random;
use super::threads::Scheduler;
use super::trace::Trace;
use std::cell::UnsafeCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// The number of a simulated machine. Machine 0 runs the driver, which starts the other machines'
/// processes and injects the faults.
pub type MachineId = usize;

/// The complete state of the simulation.
pub struct World {
    /// The simulation's global time ("world time"), in nanoseconds since the start.
    pub now_ns: u64,
    /// The source of all randomness, initialised from the seed.
    pub rng: Random,
    pub scheduler: Scheduler,
    /// Pending events, keyed by time and sequence number.
    pub events: BTreeMap<(u64, u64), Event>,
    /// Sequence number of the most recently scheduled event.
    pub last_event_sequence: u64,
    pub descriptors: DescriptorTable,
    pub disks: Disks,
    pub network: Network,
    pub clocks: BTreeMap<MachineId, Clock>,
    pub trace: Trace,
}

/// An event scheduled for a point in world time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A thread's wait times out. Ignored if that wait has already ended.
    WaitTimeout { thread_id: usize, wait_id: u64 },
    /// The next TCP segment arrives at a stream, which is one end of a TCP connection.
    SegmentArrival { stream_id: usize },
    /// A connecting stream's SYN arrives at the server.
    SynArrival { stream_id: usize, retry_count: u32 },
    /// A stream sends a keep-alive probe to its peer.
    KeepaliveProbe { stream_id: usize },
}

/// A machine's clock, relative to world time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Wall-clock skew in nanoseconds; positive means ahead.
    pub wall_offset_ns: i64,
    /// Nanoseconds by which this clock advances per 1024 ns of world time; 1024 means no drift.
    pub speed_per_1024: u64,
    /// (world time, reading of this clock) at the last change of `speed_per_1024`, both in
    /// nanoseconds.
    pub last_speed_change: (u64, u64),
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            wall_offset_ns: 0,
            speed_per_1024: 1024,
            last_speed_change: (0, 0),
        }
    }
}

impl Clock {
    /// Returns the monotonic clock's reading at world time `now_ns`.
    pub fn reading_at(&self, now_ns: u64) -> u64 {
        self.last_speed_change.1 + (now_ns - self.last_speed_change.0) * self.speed_per_1024 / 1024
    }

    /// Returns the world time at which the monotonic clock reaches `reading_ns`.
    pub fn world_time_at(&self, reading_ns: u64) -> u64 {
        self.last_speed_change.0
            + reading_ns
                .saturating_sub(self.last_speed_change.1)
                .saturating_mul(1024)
                .div_ceil(self.speed_per_1024)
    }
}

struct WorldCell(UnsafeCell<Option<World>>);

// SAFETY: only the one running simulated thread accesses the world, and the scheduler synchronises
// each switch between threads.
unsafe impl Sync for WorldCell {}

static WORLD: WorldCell = WorldCell(UnsafeCell::new(None));
static IS_BORROWED: AtomicBool = AtomicBool::new(false);

/// Installs the world. Must be called once per process.
pub fn init(world: World) {
    // SAFETY: there is only one thread at this point.
    unsafe { *WORLD.0.get() = Some(world) };
}

/// Runs `operation` with exclusive access to the world. `operation` must not block or call
/// `borrow_world` again.
pub fn borrow_world<T>(operation: impl FnOnce(&mut World) -> T) -> T {
    assert!(
        !IS_BORROWED.swap(true, Ordering::Relaxed),
        "borrow_world was called while the simulation's state was already borrowed"
    );
    // SAFETY: see `WorldCell`; `IS_BORROWED` ensures that this thread holds no other borrow.
    let world = unsafe { &mut *WORLD.0.get() };
    let result = operation(
        world
            .as_mut()
            .expect("the simulation should have been initialised"),
    );
    IS_BORROWED.store(false, Ordering::Relaxed);
    result
}

/// Like [`borrow_world`], but returns `None` if the world is already borrowed. Signal handlers use
/// this function, because they may interrupt a borrow.
pub fn try_borrow_world<T>(operation: impl FnOnce(&mut World) -> T) -> Option<T> {
    (!IS_BORROWED.load(Ordering::Relaxed)).then(|| borrow_world(operation))
}

impl World {
    /// Schedules `event` at world time `time_ns`, or immediately if that time is in the past.
    pub fn schedule(&mut self, time_ns: u64, event: Event) {
        self.last_event_sequence += 1;
        self.events
            .insert((time_ns.max(self.now_ns), self.last_event_sequence), event);
    }

    pub fn current_machine(&self) -> MachineId {
        self.scheduler.current_machine()
    }

    pub fn current_clock(&self) -> Clock {
        self.clocks
            .get(&self.current_machine())
            .copied()
            .unwrap_or_default()
    }

    pub fn run_due_events(&mut self) {
        while let Some(entry) = self.events.first_entry() {
            if entry.key().0 > self.now_ns {
                break;
            }
            let event = entry.remove();
            self.handle_event(event);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::WaitTimeout {
                thread_id,
                wait_id: expired_wait_id,
            } => self.on_wait_timeout(thread_id, expired_wait_id),
            Event::SegmentArrival { stream_id } => self.deliver_next_segment(stream_id),
            Event::SynArrival {
                stream_id,
                retry_count,
            } => self.on_syn_arrival(stream_id, retry_count),
            Event::KeepaliveProbe { stream_id } => self.probe_silent_peer(stream_id),
        }
    }
}
