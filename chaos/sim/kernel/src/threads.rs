//! The scheduler of the simulated kernel. Simulated threads are real threads, but only one runs at
//! a time. That thread is said to have the *turn*. The simulation's random seed determines which
//! thread runs next.
//!
//! A thread yields its turn when it would block, and occasionally at other system calls. Code
//! between two system calls is not preempted. Invariant: exactly one thread has the turn, even
//! while a thread is starting or exiting.
//!
//! A thread id is the scheduler's own number for a thread. A TID, or host TID, is the thread's id
//! in the real kernel.

use super::gate::{self, real_syscall};
use super::killed::DEAD_MACHINE;
use super::spin::SpinDetector;
use super::world::{Event, MachineId, World, borrow_world};
use std::collections::{BTreeMap, VecDeque};
use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};

/// Simulated time consumed by a system call.
const SYSCALL_COST_NS: u64 = 200;
/// Simulated time consumed by a yield, so that time advances while a thread spins.
const YIELD_COST_NS: u64 = 1_000;
/// On average, one system call in this many preempts the calling thread.
const SYSCALLS_PER_PREEMPTION: u64 = 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ThreadState {
    /// Running or runnable.
    Ready,
    /// Blocked until it is woken or times out.
    Waiting,
    /// Exited, or stopped because its machine was killed.
    Dead,
}

struct SimulatedThread {
    machine: MachineId,
    state: ThreadState,
    /// Incremented for each wait, so that the timeout of an earlier wait cannot end a later one.
    wait_id: u64,
    is_woken: bool,
    /// Futex word, set to 1 to give this thread the turn.
    turn_futex: &'static AtomicU32,
    /// The thread's id in the real kernel. Set when the thread first runs.
    host_tid: i32,
    spin_detector: SpinDetector,
    /// If set, the thread keeps running while its machine is frozen (see the `killed` module).
    may_be_in_sled: bool,
}

pub struct Scheduler {
    threads_by_id: Vec<SimulatedThread>,
    run_queue: Vec<usize>,
    current_thread_id: usize,
    /// TID of a real thread that is exiting. The next thread to run waits until the exit is
    /// complete, so that the exited thread's memory is reused deterministically.
    exiting_host_tid: Option<i32>,
    /// Futex wait queues, by address.
    futex_waiters: BTreeMap<usize, VecDeque<usize>>,
    /// Addresses of the futex words on which threads wait in `pthread_join`. The real kernel clears
    /// such a word when the joined thread exits.
    join_futex_addresses: Vec<usize>,
    /// Machines whose threads are suspended, as if by SIGSTOP. Each maps to the ids of the threads
    /// that will become runnable when the machine is resumed.
    frozen_machines: BTreeMap<MachineId, Vec<usize>>,
}

/// TID of the real thread that has the turn, or 0 while a thread is starting.
///
/// This is a static because the signal handler in the `spin` module reads it. That handler may run
/// on a thread that does not have the turn. Such a thread must not access the simulation's state
/// (`World`).
static RUNNING_HOST_TID: AtomicI32 = AtomicI32::new(0);

/// Whether threads and clocks are being simulated.
static IS_SIMULATION_ACTIVE: AtomicBool = AtomicBool::new(false);

impl Scheduler {
    /// Creates the scheduler, with the calling thread as the first thread, on machine 0.
    pub fn new() -> Self {
        let mut scheduler = Self {
            threads_by_id: Vec::with_capacity(4096),
            run_queue: Vec::with_capacity(4096),
            current_thread_id: 0,
            exiting_host_tid: None,
            futex_waiters: BTreeMap::new(),
            join_futex_addresses: Vec::new(),
            frozen_machines: BTreeMap::new(),
        };
        scheduler.add_thread(0, calling_host_tid());
        scheduler.set_current_thread(0);
        scheduler.run_queue.clear();
        scheduler
    }

    fn add_thread(&mut self, machine: MachineId, host_tid: i32) -> &'static AtomicU32 {
        let turn_futex: &'static AtomicU32 = Box::leak(Box::default());
        self.run_queue.push(self.threads_by_id.len());
        self.threads_by_id.push(SimulatedThread {
            machine,
            state: ThreadState::Ready,
            wait_id: 0,
            is_woken: false,
            turn_futex,
            host_tid,
            spin_detector: SpinDetector::default(),
            may_be_in_sled: false,
        });
        turn_futex
    }

    pub fn current_machine(&self) -> MachineId {
        self.threads_by_id[self.current_thread_id].machine
    }

    pub fn current_spin_detector(&mut self) -> &mut SpinDetector {
        &mut self.threads_by_id[self.current_thread_id].spin_detector
    }

    fn set_current_thread(&mut self, thread_id: usize) -> &'static AtomicU32 {
        self.current_thread_id = thread_id;
        RUNNING_HOST_TID.store(self.threads_by_id[thread_id].host_tid, Ordering::Relaxed);
        self.threads_by_id[thread_id].turn_futex
    }

    pub fn current_thread_id(&self) -> usize {
        self.current_thread_id
    }

    /// Moves the current thread to `machine`. Threads that it spawns afterwards belong to that
    /// machine too.
    pub fn move_current_thread_to(&mut self, machine: MachineId) {
        self.threads_by_id[self.current_thread_id].machine = machine;
    }

    /// Wakes a thread. Does nothing if the thread is not waiting.
    pub fn wake(&mut self, thread_id: usize) {
        if self.threads_by_id[thread_id].state == ThreadState::Waiting {
            self.threads_by_id[thread_id].state = ThreadState::Ready;
            self.threads_by_id[thread_id].is_woken = true;
            self.run_queue.push(thread_id);
        }
    }

    /// Wakes up to `max_count` threads waiting on a futex word, and returns how many it woke.
    pub fn wake_futex_waiters(&mut self, address: usize, max_count: usize) -> usize {
        let mut woken_count = 0;
        while woken_count < max_count {
            let Some(thread_id) = self
                .futex_waiters
                .get_mut(&address)
                .and_then(VecDeque::pop_front)
            else {
                break;
            };
            self.wake(thread_id);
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

    /// Queues the current thread on the futex word at `address`.
    ///
    /// Set `is_pthread_join_wait` for a wait in `pthread_join`. Such a wait needs special handling,
    /// because the real kernel ends it by clearing the word, without any simulated `FUTEX_WAKE`.
    pub fn add_futex_waiter(&mut self, address: usize, is_pthread_join_wait: bool) {
        self.futex_waiters
            .entry(address)
            .or_default()
            .push_back(self.current_thread_id);
        if is_pthread_join_wait {
            self.join_futex_addresses.push(address);
        }
    }

    /// Removes the current thread from a futex word's queue.
    pub fn remove_futex_waiter(&mut self, address: usize) {
        let current_thread_id = self.current_thread_id;
        if let Some(waiter_ids) = self.futex_waiters.get_mut(&address) {
            waiter_ids.retain(|waiter_id| *waiter_id != current_thread_id);
        }
    }

    /// Wakes the threads that wait in `pthread_join` for an exited thread.
    fn wake_joiners(&mut self) {
        for address in std::mem::take(&mut self.join_futex_addresses) {
            if !self.futex_waiters.contains_key(&address) {
                continue;
            }
            if super::user::read_value::<u32>(address) == Some(0) {
                self.wake_futex_waiters(address, usize::MAX);
            } else {
                self.join_futex_addresses.push(address);
            }
        }
    }

    /// Kills a machine's threads. The threads keep running until they have released any
    /// process-wide locks, and are then parked; see [`super::killed`].
    pub fn kill_machine(&mut self, machine: MachineId) {
        self.set_frozen(machine, false);
        for thread in self
            .threads_by_id
            .iter_mut()
            .filter(|thread| thread.machine == machine)
        {
            thread.machine = DEAD_MACHINE;
        }
    }

    /// Suspends all threads of a machine, or resumes them if `is_frozen` is false.
    pub fn set_frozen(&mut self, machine: MachineId, is_frozen: bool) {
        if is_frozen {
            self.frozen_machines.entry(machine).or_default();
        } else {
            let suspended_thread_ids = self.frozen_machines.remove(&machine).unwrap_or_default();
            self.run_queue.extend(
                suspended_thread_ids
                    .into_iter()
                    .filter(|thread_id| self.threads_by_id[*thread_id].state == ThreadState::Ready),
            );
        }
    }
}

impl World {
    pub(super) fn on_wait_timeout(&mut self, thread_id: usize, wait_id: u64) {
        let waiter = &mut self.scheduler.threads_by_id[thread_id];
        if waiter.state == ThreadState::Waiting && waiter.wait_id == wait_id {
            waiter.state = ThreadState::Ready;
            self.scheduler.run_queue.push(thread_id);
        }
    }

    /// Picks the next thread to run. If none is runnable, advances simulated time to the next
    /// scheduled event.
    fn pick_next_thread(&mut self) -> usize {
        loop {
            self.run_due_events();
            if !self.scheduler.run_queue.is_empty() {
                let index = self.rng.below(self.scheduler.run_queue.len() as u64) as usize;
                let thread_id = self.scheduler.run_queue.swap_remove(index);
                let thread = &self.scheduler.threads_by_id[thread_id];
                match self.scheduler.frozen_machines.get_mut(&thread.machine) {
                    Some(suspended_thread_ids) if !thread.may_be_in_sled => {
                        suspended_thread_ids.push(thread_id);
                    }
                    _ => return thread_id,
                }
                continue;
            }
            let Some(((next_event_ns, _), _)) = self.events.first_key_value() else {
                super::abort_simulation(
                    "deadlock: all simulated threads are waiting and no event is pending",
                );
            };
            self.now_ns = *next_event_ns;
        }
    }
}

/// Passes the turn to the next thread. The current thread must already be in the run queue, or be
/// marked as waiting or dead.
fn switch_thread() {
    let (own_turn_futex, next_turn_futex) = borrow_world(|world| {
        let current_thread_id = world.scheduler.current_thread_id;
        let next_thread_id = world.pick_next_thread();
        (
            world.scheduler.threads_by_id[current_thread_id].turn_futex,
            (next_thread_id != current_thread_id)
                .then(|| world.scheduler.set_current_thread(next_thread_id)),
        )
    });
    if let Some(next_turn_futex) = next_turn_futex {
        give_turn(next_turn_futex);
        await_turn(own_turn_futex);
    }
}

fn give_turn(turn_futex: &AtomicU32) {
    turn_futex.store(1, Ordering::Release);
    let wake_op = (libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG) as usize;
    real_syscall(
        libc::SYS_futex,
        [turn_futex.as_ptr().addr(), wake_op, 1, 0, 0, 0],
    );
}

/// Blocks the real thread until it has the turn. The thread must not access `World` before then.
fn await_turn(turn_futex: &AtomicU32) {
    while turn_futex.swap(0, Ordering::Acquire) == 0 {
        let wait_op = (libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG) as usize;
        real_syscall(
            libc::SYS_futex,
            [turn_futex.as_ptr().addr(), wait_op, 0, 0, 0, 0],
        );
    }
    reap_exiting_thread();
}

/// Waits until the exiting real thread is gone, and wakes the threads that wait for it in
/// `pthread_join`.
fn reap_exiting_thread() {
    let Some(host_tid) = borrow_world(|world| world.scheduler.exiting_host_tid.take()) else {
        return;
    };
    let pid = real_syscall(libc::SYS_getpid, [0; 6]) as usize;
    while real_syscall(libc::SYS_tgkill, [pid, host_tid as usize, 0, 0, 0, 0]) == 0 {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    // The real kernel has cleared the futex word on which `pthread_join` waits.
    borrow_world(|world| world.scheduler.wake_joiners());
}

/// Blocks the current thread until it is woken, or until the simulation's global time
/// (`World::now_ns`) reaches `deadline_ns`. Returns `true` if the thread was woken, and `false` on
/// timeout.
pub fn wait(deadline_ns: Option<u64>) -> bool {
    borrow_world(|world| {
        let current_thread_id = world.scheduler.current_thread_id;
        let thread = &mut world.scheduler.threads_by_id[current_thread_id];
        thread.state = ThreadState::Waiting;
        thread.is_woken = false;
        thread.wait_id += 1;
        let wait_id = thread.wait_id;
        if let Some(deadline_ns) = deadline_ns {
            world.schedule(
                deadline_ns,
                Event::WaitTimeout {
                    thread_id: current_thread_id,
                    wait_id,
                },
            );
        }
    });
    switch_thread();
    borrow_world(|world| world.scheduler.threads_by_id[world.scheduler.current_thread_id].is_woken)
}

/// Blocks the current thread for the given simulated time.
pub fn pause(duration_ns: u64) {
    let deadline_ns = borrow_world(|world| world.now_ns + duration_ns);
    wait(Some(deadline_ns));
}

/// Advances simulated time by the cost of a system call, and may preempt the current thread.
pub fn advance_time_maybe_preempt() {
    let is_preempted = borrow_world(|world| {
        world.scheduler.current_spin_detector().reset();
        world.now_ns += SYSCALL_COST_NS;
        world.rng.once_in(SYSCALLS_PER_PREEMPTION)
    });
    if is_preempted {
        requeue_and_switch();
    }
}

/// Records whether the current thread may be inside sled. If it is not, and its machine is frozen,
/// waits until the machine is resumed.
pub fn suspend_if_frozen(may_be_in_sled: bool) {
    let is_frozen = borrow_world(|world| {
        let scheduler = &mut world.scheduler;
        let thread = &mut scheduler.threads_by_id[scheduler.current_thread_id];
        thread.may_be_in_sled = may_be_in_sled;
        scheduler.frozen_machines.contains_key(&thread.machine)
    });
    if is_frozen && !may_be_in_sled {
        requeue_and_switch();
    }
}

/// Implements `sched_yield`. If no other thread is runnable, advances time to the next event.
pub fn yield_now() {
    borrow_world(|world| {
        world.now_ns += YIELD_COST_NS;
        if world.scheduler.run_queue.is_empty()
            && let Some(((next_event_ns, _), _)) = world.events.first_key_value()
        {
            world.now_ns = world.now_ns.max(*next_event_ns);
        }
    });
    requeue_and_switch();
}

fn requeue_and_switch() {
    borrow_world(|world| {
        let current_thread_id = world.scheduler.current_thread_id;
        world.scheduler.run_queue.push(current_thread_id);
    });
    switch_thread();
}

/// Parks the current thread permanently, without freeing its stack or anything that it holds.
pub fn park_forever() -> ! {
    borrow_world(|world| {
        let current_thread_id = world.scheduler.current_thread_id;
        world.scheduler.threads_by_id[current_thread_id].state = ThreadState::Dead;
    });
    loop {
        switch_thread();
    }
}

/// Gives the turn to the next thread, and exits the real thread.
pub fn exit_thread() -> ! {
    let next_turn_futex = borrow_world(|world| {
        let scheduler = &mut world.scheduler;
        scheduler.threads_by_id[scheduler.current_thread_id].state = ThreadState::Dead;
        scheduler.exiting_host_tid =
            Some(scheduler.threads_by_id[scheduler.current_thread_id].host_tid);
        let next_thread_id = world.pick_next_thread();
        world.scheduler.set_current_thread(next_thread_id)
    });
    give_turn(next_turn_futex);
    loop {
        real_syscall(libc::SYS_exit, [0; 6]);
    }
}

/// Starts simulating threads and clocks.
pub fn activate_simulation() {
    IS_SIMULATION_ACTIVE.store(true, Ordering::Relaxed);
}

/// Stops simulating threads and clocks.
pub fn deactivate_simulation() {
    IS_SIMULATION_ACTIVE.store(false, Ordering::Relaxed);
}

/// Returns whether threads and clocks are being simulated.
pub fn is_simulation_active() -> bool {
    IS_SIMULATION_ACTIVE.load(Ordering::Relaxed)
}

/// Returns the TID of the real thread that has the turn.
pub fn running_host_tid() -> i32 {
    RUNNING_HOST_TID.load(Ordering::Relaxed)
}

/// Returns the TID of the calling real thread.
pub fn calling_host_tid() -> i32 {
    real_syscall(libc::SYS_gettid, [0; 6]) as i32
}

type ThreadStartFn = extern "C" fn(*mut c_void) -> *mut c_void;
type PthreadCreateFn =
    unsafe extern "C" fn(*mut u64, *const c_void, ThreadStartFn, *mut c_void) -> i32;

struct SpawnInfo {
    start_routine: ThreadStartFn,
    argument: *mut c_void,
    turn_futex: &'static AtomicU32,
    has_started: AtomicBool,
}

/// Overrides glibc's `pthread_create`. glibc still creates the thread, but the thread's start
/// routine does not run until the scheduler gives it the turn.
///
/// # Safety
/// Same requirements as `pthread_create`.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    out_pthread: *mut u64,
    attributes: *const c_void,
    start_routine: ThreadStartFn,
    argument: *mut c_void,
) -> i32 {
    gate::stop_intercepting();
    // SAFETY: `RTLD_NEXT` finds glibc's `pthread_create`, which has the type `PthreadCreateFn`.
    let real_pthread_create = unsafe {
        std::mem::transmute::<*mut c_void, PthreadCreateFn>(libc::dlsym(
            libc::RTLD_NEXT,
            c"pthread_create".as_ptr(),
        ))
    };
    if !is_simulation_active() {
        // SAFETY: the caller's arguments are passed on unchanged.
        return unsafe { real_pthread_create(out_pthread, attributes, start_routine, argument) };
    }
    let turn_futex = borrow_world(|world| world.scheduler.add_thread(world.current_machine(), 0));
    let spawn_info: &'static SpawnInfo = Box::leak(Box::new(SpawnInfo {
        start_routine,
        argument,
        turn_futex,
        has_started: AtomicBool::new(false),
    }));
    // SAFETY: the caller's `out_pthread` and `attributes` are passed on unchanged, and
    // `thread_main` gets the `SpawnInfo` that it expects.
    let error_code = unsafe {
        real_pthread_create(
            out_pthread,
            attributes,
            thread_main,
            (&raw const *spawn_info).cast_mut().cast(),
        )
    };
    if error_code != 0 {
        super::abort_simulation("failed to create a thread on the host");
    }
    // The new thread runs glibc's startup code concurrently with this thread. Wait until that code
    // has finished, so that once again only one thread runs.
    while !spawn_info.has_started.load(Ordering::Acquire) {
        real_syscall(libc::SYS_sched_yield, [0; 6]);
    }
    gate::start_intercepting();
    0
}

extern "C" fn thread_main(spawn_info: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` above passes a leaked `SpawnInfo`.
    let spawn_info = unsafe { &*spawn_info.cast::<SpawnInfo>() };
    if !gate::enable_dispatch_for_thread() {
        super::abort_simulation("failed to enable syscall user dispatch for a new thread");
    }
    spawn_info.has_started.store(true, Ordering::Release);
    await_turn(spawn_info.turn_futex);
    borrow_world(|world| {
        let current_thread_id = world.scheduler.current_thread_id;
        let host_tid = calling_host_tid();
        world.scheduler.threads_by_id[current_thread_id].host_tid = host_tid;
        RUNNING_HOST_TID.store(host_tid, Ordering::Relaxed);
    });
    gate::start_intercepting();
    (spawn_info.start_routine)(spawn_info.argument)
}
