//! The state of the simulated world, and the only way to it.
//!
//! One thread runs at a time, so a lock is not needed; [`with`] asserts that nobody comes in twice.

use super::descriptors::Descriptors;
use super::disk::Disks;
use super::network::Network;
use super::random::Random;
use super::threads::Threads;
use super::trace::Trace;
use std::cell::UnsafeCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// A simulated machine; 0 is the simulation itself.
pub type Machine = usize;

/// Everything there is.
pub struct World {
    /// Nanoseconds since the beginning.
    pub now: u64,
    /// What the seed decides.
    pub random: Random,
    /// Who runs, waits, and is next.
    pub threads: Threads,
    /// What will happen, by time and then by order.
    pub events: BTreeMap<(u64, u64), Event>,
    /// Of the last event.
    pub sequence: u64,
    /// Open files, sockets and the like.
    pub descriptors: Descriptors,
    /// Files.
    pub disks: Disks,
    /// Links between machines.
    pub network: Network,
    /// By machine.
    pub clocks: BTreeMap<Machine, Clock>,
    /// What was done, as a digest and as text.
    pub trace: Trace,
}

/// What happens at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A wait of a thread ends, if it is still that one.
    Timeout { thread: usize, wait: u64 },
    /// The next segment of a stream arrives.
    Arrive { stream: usize },
    /// A request to connect arrives.
    Connect { stream: usize, tries: u32 },
    /// A stream asks whether its peer is still there.
    Probe { stream: usize },
}

/// How a machine's clock differs from the world's time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Nanoseconds that the wall clock is ahead.
    pub wall_offset: i64,
    /// Parts in 1024 of the world's time that pass on this machine; 1024 for a perfect clock.
    pub rate: u64,
    /// When the rate was set, and what the clock showed then.
    pub since: (u64, u64),
}

impl Default for Clock {
    fn default() -> Self {
        Self { wall_offset: 0, rate: 1024, since: (0, 0) }
    }
}

impl Clock {
    /// What the machine's steady clock shows at a time of the world.
    pub fn reading_at(&self, now: u64) -> u64 {
        self.since.1 + (now - self.since.0) * self.rate / 1024
    }

    /// The time of the world at which the steady clock shows that.
    pub fn world_time_at(&self, reading: u64) -> u64 {
        self.since.0 + reading.saturating_sub(self.since.1).saturating_mul(1024).div_ceil(self.rate)
    }
}

struct WorldCell(UnsafeCell<Option<World>>);

// SAFETY: only the thread whose turn it is touches the world; `threads` hands the turn over.
unsafe impl Sync for WorldCell {}

static WORLD: WorldCell = WorldCell(UnsafeCell::new(None));
static BORROWED: AtomicBool = AtomicBool::new(false);

/// Makes the world. Once a process.
pub fn init(world: World) {
    // SAFETY: there is one thread yet.
    unsafe { *WORLD.0.get() = Some(world) };
}

/// Looks at the world, or changes it. Never blocks, and never calls itself.
pub fn with<T>(work: impl FnOnce(&mut World) -> T) -> T {
    assert!(!BORROWED.swap(true, Ordering::Relaxed), "the world is already borrowed");
    // SAFETY: see `WorldCell`; `BORROWED` says that no other borrow of this thread lives.
    let world = unsafe { &mut *WORLD.0.get() };
    let result = work(world.as_mut().expect("begun"));
    BORROWED.store(false, Ordering::Relaxed);
    result
}

/// As [`with`], for who may have interrupted that: `None` then.
pub fn try_with<T>(work: impl FnOnce(&mut World) -> T) -> Option<T> {
    (!BORROWED.load(Ordering::Relaxed)).then(|| with(work))
}

impl World {
    /// Something will happen.
    pub fn schedule(&mut self, time: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((time.max(self.now), self.sequence), event);
    }

    /// The machine whose thread runs.
    pub fn machine(&self) -> Machine {
        self.threads.machine()
    }

    /// Its clock.
    pub fn clock(&self) -> Clock {
        self.clocks.get(&self.machine()).copied().unwrap_or_default()
    }

    /// Lets everything happen that is due.
    pub fn run_due_events(&mut self) {
        while let Some(entry) = self.events.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let event = entry.remove();
            self.handle_event(event);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Timeout { thread, wait } => self.time_out(thread, wait),
            Event::Arrive { stream } => self.deliver(stream),
            Event::Connect { stream, tries } => self.on_connect(stream, tries),
            Event::Probe { stream } => self.probe(stream),
        }
    }
}
