//! The scheduler. Simulated threads are real threads, but only the thread that has the turn runs;
//! the seed determines which thread runs next.
//!
//! A thread yields its turn when it would block, and occasionally at other system calls. Code
//! between two system calls is not preempted. Invariant: exactly one thread has the turn, even
//! while a thread is starting or exiting.

use super::gate::{self, real_syscall};
use super::killed::DEAD_MACHINE;
use super::spin::SpinDetector;
use super::world::{Event, Machine, World, borrow_world};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};

/// Simulated time consumed by a system call.
const SYSCALL_COST_NS: u64 = 200;
/// Simulated time consumed by a yield, so that time advances while a thread spins.
const YIELD_COST_NS: u64 = 1_000;
/// A thread is preempted at one system call in this many.
const PREEMPT_ONE_IN: u64 = 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Running or runnable.
    Ready,
    /// Blocked until it is woken or times out.
    Waiting,
    /// Exited, or stopped because its machine was killed.
    Dead,
}

struct Thread {
    machine: Machine,
    state: State,
    /// Incremented for each wait, so that a stale timeout cannot end a later wait.
    wait_id: u64,
    is_woken: bool,
    /// Futex word, set to 1 to give this thread the turn.
    turn_futex: &'static AtomicU32,
    /// Id of the real thread. Set when it first runs.
    host_tid: i32,
    spin_detector: SpinDetector,
}

/// The scheduler's state.
pub struct Threads {
    table: Vec<Thread>,
    run_queue: Vec<usize>,
    current: usize,
    /// A real thread that is exiting. The next thread waits until it is gone, so that its memory is
    /// reused deterministically.
    exiting_tid: Option<i32>,
    /// Futex wait queues, by address.
    futex_waiters: BTreeMap<usize, VecDeque<usize>>,
    /// Futex words on which `pthread_join` waits. The real kernel clears them when a thread exits.
    join_futexes: Vec<usize>,
    /// Frozen machines, each with its runnable threads that are being held back.
    frozen_machines: BTreeMap<Machine, Vec<usize>>,
}

/// Id of the real thread that has the turn, for code that must not access the world. 0 while a
/// thread is starting.
static RUNNING_TID: AtomicI32 = AtomicI32::new(0);

/// Whether threads and clocks are being simulated.
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

impl Threads {
    /// Creates the scheduler, with the calling thread as the first thread, on machine 0.
    pub fn new() -> Self {
        let mut threads = Self {
            table: Vec::with_capacity(4096),
            run_queue: Vec::with_capacity(4096),
            current: 0,
            exiting_tid: None,
            futex_waiters: BTreeMap::new(),
            join_futexes: Vec::new(),
            frozen_machines: BTreeMap::new(),
        };
        threads.add(0, host_thread_id());
        threads.set_current(0);
        threads.run_queue.clear();
        threads
    }

    fn add(&mut self, machine: Machine, host_tid: i32) -> &'static AtomicU32 {
        let turn: &'static AtomicU32 = Box::leak(Box::default());
        self.run_queue.push(self.table.len());
        self.table.push(Thread {
            machine,
            state: State::Ready,
            wait_id: 0,
            is_woken: false,
            turn_futex: turn,
            host_tid,
            spin_detector: SpinDetector::default(),
        });
        turn
    }

    /// Returns the current thread's machine.
    pub fn machine(&self) -> Machine {
        self.table[self.current].machine
    }

    /// Returns the current thread's spin detector.
    pub fn spin_detector(&mut self) -> &mut SpinDetector {
        &mut self.table[self.current].spin_detector
    }

    fn set_current(&mut self, thread: usize) -> &'static AtomicU32 {
        self.current = thread;
        RUNNING_TID.store(self.table[thread].host_tid, Ordering::Relaxed);
        self.table[thread].turn_futex
    }

    pub fn current(&self) -> usize {
        self.current
    }

    /// Moves the current thread to `machine`. Threads that it spawns inherit the machine.
    pub fn move_to(&mut self, machine: Machine) {
        self.table[self.current].machine = machine;
    }

    /// Wakes a thread. Does nothing if the thread is not waiting.
    pub fn wake(&mut self, thread: usize) {
        if self.table[thread].state == State::Waiting {
            self.table[thread].state = State::Ready;
            self.table[thread].is_woken = true;
            self.run_queue.push(thread);
        }
    }

    /// Wakes up to `limit` threads waiting on a futex word, and returns how many it woke.
    pub fn wake_futex_waiters(&mut self, address: usize, limit: usize) -> usize {
        let mut woken_count = 0;
        while woken_count < limit {
            let Some(thread) = self
                .futex_waiters
                .get_mut(&address)
                .and_then(VecDeque::pop_front)
            else {
                break;
            };
            self.wake(thread);
            woken_count += 1;
        }
        if self
            .futex_waiters
            .get(&address)
            .is_some_and(VecDeque::is_empty)
        {
            self.futex_waiters.remove(&address);
        }
        woken_count
    }

    /// Queues the current thread on the futex word at `address`. `is_join` means that the real
    /// kernel changes the word, rather than another thread.
    pub fn add_futex_waiter(&mut self, address: usize, is_join: bool) {
        self.futex_waiters
            .entry(address)
            .or_default()
            .push_back(self.current);
        if is_join {
            self.join_futexes.push(address);
        }
    }

    /// Removes the current thread from a futex word's queue.
    pub fn remove_futex_waiter(&mut self, address: usize) {
        let current_thread = self.current;
        if let Some(waiters) = self.futex_waiters.get_mut(&address) {
            waiters.retain(|waiter| *waiter != current_thread);
        }
    }

    /// Wakes the threads that wait in `pthread_join` for an exited thread.
    fn wake_joiners(&mut self) {
        for address in std::mem::take(&mut self.join_futexes) {
            if !self.futex_waiters.contains_key(&address) {
                continue;
            }
            if super::user::read_value::<u32>(address) == Some(0) {
                self.wake_futex_waiters(address, usize::MAX);
            } else {
                self.join_futexes.push(address);
            }
        }
    }

    /// Kills a machine's threads. They keep running only to release process-wide locks; see
    /// [`super::killed`].
    pub fn kill_machine(&mut self, machine: Machine) {
        self.freeze(machine, false);
        for thread in self
            .table
            .iter_mut()
            .filter(|thread| thread.machine == machine)
        {
            thread.machine = DEAD_MACHINE;
        }
    }

    /// Freezes or resumes a machine.
    pub fn freeze(&mut self, machine: Machine, is_frozen: bool) {
        if is_frozen {
            self.frozen_machines.entry(machine).or_default();
        } else {
            let suspended_threads = self.frozen_machines.remove(&machine).unwrap_or_default();
            self.run_queue.extend(
                suspended_threads
                    .into_iter()
                    .filter(|thread| self.table[*thread].state == State::Ready),
            );
        }
    }
}

impl World {
    pub(super) fn time_out(&mut self, thread: usize, wait_id: u64) {
        let waiter = &mut self.threads.table[thread];
        if waiter.state == State::Waiting && waiter.wait_id == wait_id {
            waiter.state = State::Ready;
            self.threads.run_queue.push(thread);
        }
    }

    /// Picks the next thread to run. If none is runnable, advances time to the next event.
    fn pick_next(&mut self) -> usize {
        loop {
            self.run_due_events();
            if !self.threads.run_queue.is_empty() {
                let index = self.random.below(self.threads.run_queue.len() as u64) as usize;
                let thread = self.threads.run_queue.swap_remove(index);
                match self
                    .threads
                    .frozen_machines
                    .get_mut(&self.threads.table[thread].machine)
                {
                    Some(suspended_threads) => suspended_threads.push(thread),
                    None => return thread,
                }
                continue;
            }
            let Some(((time, _), _)) = self.events.first_key_value() else {
                super::abort("deadlock: all threads are waiting and no event is pending");
            };
            self.now = *time;
        }
    }
}

/// Passes the turn to the next thread. The current thread must already be in the ready list, or be
/// waiting.
fn switch_thread() {
    let (own_turn, next_turn) = borrow_world(|world| {
        let current = world.threads.current;
        let next_thread = world.pick_next();
        (
            world.threads.table[current].turn_futex,
            (next_thread != current).then(|| world.threads.set_current(next_thread)),
        )
    });
    if let Some(next_turn) = next_turn {
        give_turn(next_turn);
        await_turn(own_turn);
    }
}

fn give_turn(turn: &AtomicU32) {
    turn.store(1, Ordering::Release);
    let wake_op = (libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG) as usize;
    real_syscall(libc::SYS_futex, [turn.as_ptr().addr(), wake_op, 1, 0, 0, 0]);
}

/// Blocks the real thread until it has the turn. The world must not be accessed before then.
fn await_turn(turn: &AtomicU32) {
    while turn.swap(0, Ordering::Acquire) == 0 {
        let wait_op = (libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG) as usize;
        real_syscall(libc::SYS_futex, [turn.as_ptr().addr(), wait_op, 0, 0, 0, 0]);
    }
    reap_exiting_thread();
}

/// Waits until the exiting real thread is gone, and wakes its joiners.
fn reap_exiting_thread() {
    let Some(host_tid) = borrow_world(|world| world.threads.exiting_tid.take()) else {
        return;
    };
    let pid = real_syscall(libc::SYS_getpid, [0; 6]) as usize;
    while real_syscall(libc::SYS_tgkill, [pid, host_tid as usize, 0, 0, 0, 0]) == 0 {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    // The real kernel has cleared the futex word on which `pthread_join` waits.
    borrow_world(|world| world.threads.wake_joiners());
}

/// Blocks the current thread until it is woken, or until the given world time. Returns whether it
/// was woken.
pub fn wait(deadline: Option<u64>) -> bool {
    borrow_world(|world| {
        let current = world.threads.current;
        let thread = &mut world.threads.table[current];
        thread.state = State::Waiting;
        thread.is_woken = false;
        thread.wait_id += 1;
        let wait_id = thread.wait_id;
        if let Some(deadline) = deadline {
            world.schedule(
                deadline,
                Event::Timeout {
                    thread: current,
                    wait_id,
                },
            );
        }
    });
    switch_thread();
    borrow_world(|world| world.threads.table[world.threads.current].is_woken)
}

/// Blocks the current thread for the given simulated time.
pub fn pause(nanoseconds: u64) {
    let deadline = borrow_world(|world| world.now + nanoseconds);
    wait(Some(deadline));
}

/// Advances time by the cost of a system call, and may preempt the current thread.
pub fn tick() {
    let is_preempted = borrow_world(|world| {
        world.threads.spin_detector().reset();
        world.now += SYSCALL_COST_NS;
        world.random.once_in(PREEMPT_ONE_IN)
    });
    if is_preempted {
        reschedule();
    }
}

/// Implements `sched_yield`. If no other thread is runnable, advances time to the next event.
pub fn yield_now() {
    borrow_world(|world| {
        world.now += YIELD_COST_NS;
        if world.threads.run_queue.is_empty()
            && let Some(((time, _), _)) = world.events.first_key_value()
        {
            world.now = world.now.max(*time);
        }
    });
    reschedule();
}

fn reschedule() {
    borrow_world(|world| {
        let current = world.threads.current;
        world.threads.run_queue.push(current);
    });
    switch_thread();
}

/// Stops the current thread for good, without freeing its stack or anything that it holds.
pub fn park_forever() -> ! {
    borrow_world(|world| {
        let current = world.threads.current;
        world.threads.table[current].state = State::Dead;
    });
    loop {
        switch_thread();
    }
}

/// Passes the turn on, and exits the real thread.
pub fn exit() -> ! {
    let next_turn = borrow_world(|world| {
        let threads = &mut world.threads;
        threads.table[threads.current].state = State::Dead;
        threads.exiting_tid = Some(threads.table[threads.current].host_tid);
        let next_thread = world.pick_next();
        world.threads.set_current(next_thread)
    });
    give_turn(next_turn);
    loop {
        real_syscall(libc::SYS_exit, [0; 6]);
    }
}

/// Starts simulating threads and clocks.
pub fn activate() {
    IS_ACTIVE.store(true, Ordering::Relaxed);
}

/// Stops simulating threads and clocks.
pub fn deactivate() {
    IS_ACTIVE.store(false, Ordering::Relaxed);
}

/// Returns whether threads and clocks are being simulated.
pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Relaxed)
}

/// Returns the id of the real thread that has the turn.
pub fn running_host_tid() -> i32 {
    RUNNING_TID.load(Ordering::Relaxed)
}

/// Returns the id of the calling real thread.
pub fn host_thread_id() -> i32 {
    real_syscall(libc::SYS_gettid, [0; 6]) as i32
}

type ThreadStartFn = extern "C" fn(*mut c_void) -> *mut c_void;
type PthreadCreateFn =
    unsafe extern "C" fn(*mut u64, *const c_void, ThreadStartFn, *mut c_void) -> i32;

struct SpawnInfo {
    body: ThreadStartFn,
    argument: *mut c_void,
    turn: &'static AtomicU32,
    has_started: AtomicBool,
}

/// Overrides glibc's `pthread_create`. glibc still creates the thread, but its body does not run
/// until it gets the turn.
///
/// # Safety
/// Same requirements as `pthread_create`.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut u64,
    attributes: *const c_void,
    body: ThreadStartFn,
    argument: *mut c_void,
) -> i32 {
    gate::stop_intercepting();
    // SAFETY: the next definition of this symbol is glibc's, which has this type.
    let real_pthread_create = unsafe {
        std::mem::transmute::<*mut c_void, PthreadCreateFn>(libc::dlsym(
            libc::RTLD_NEXT,
            c"pthread_create".as_ptr(),
        ))
    };
    if !is_active() {
        // SAFETY: the caller's arguments, unchanged.
        return unsafe { real_pthread_create(thread, attributes, body, argument) };
    }
    let turn = borrow_world(|world| world.threads.add(world.machine(), 0));
    let spawn_info: &'static SpawnInfo = Box::leak(Box::new(SpawnInfo {
        body,
        argument,
        turn,
        has_started: AtomicBool::new(false),
    }));
    // SAFETY: as above, and `thread_main` expects a `SpawnInfo`.
    let code = unsafe {
        real_pthread_create(
            thread,
            attributes,
            thread_main,
            (&raw const *spawn_info).cast_mut().cast(),
        )
    };
    if code != 0 {
        super::abort("failed to create a thread on the host");
    }
    // Until the new thread blocks, it runs concurrently with the spawning thread, inside glibc.
    while !spawn_info.has_started.load(Ordering::Acquire) {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    gate::start_intercepting();
    0
}

extern "C" fn thread_main(spawn_info: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` above passes a leaked `SpawnInfo`.
    let spawn_info = unsafe { &*spawn_info.cast::<SpawnInfo>() };
    if !gate::register_thread() {
        super::abort("failed to enable syscall dispatch for a thread");
    }
    spawn_info.has_started.store(true, Ordering::Release);
    await_turn(spawn_info.turn);
    borrow_world(|world| {
        let (current, host_tid) = (world.threads.current, host_thread_id());
        world.threads.table[current].host_tid = host_tid;
        RUNNING_TID.store(host_tid, Ordering::Relaxed);
    });
    gate::start_intercepting();
    (spawn_info.body)(spawn_info.argument)
}
