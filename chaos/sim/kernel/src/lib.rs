//! A simulated operating system that runs many machines in one process. It simulates threads, time,
//! randomness, files and TCP.
//!
//! Programs run on it unchanged, including their standard library, and cannot see the real machine.
//! A run is fully determined by its random seed. This crate does not depend on tenfour.
//!
//! The entry points are [`init`], which starts the simulation, and [`start_process`], which runs a
//! program on one machine. Machine 0 is reserved for the driver, the code that starts the processes
//! and injects the faults.
//!
//! Main modules:
//!
//! - `gate`: interception of system calls;
//! - `syscalls`: dispatch of system calls to their simulated implementations;
//! - `threads`: thread scheduling;
//! - [`faults`]: fault injection.
//!
//! The crate uses x86-64 registers and system call numbers. On other architectures it is empty.
#![cfg(target_arch = "x86_64")]
#![allow(unsafe_code)] // This crate replaces the kernel, so it handles raw system calls and their pointers.

mod clock;
mod content;
mod descriptors;
mod disk;
mod disk_syscalls;
pub mod faults;
mod gate;
pub mod host;
mod keepalive;
mod killed;
mod network;
mod random;
mod socket_syscalls;
mod sockets;
mod spin;
mod syscalls;
mod threads;
mod trace;
mod user;
mod world;

pub use network::ip_of;
pub use random::Random;
pub use world::MachineId;

use gate::real_syscall;
use std::collections::BTreeMap;
use std::time::Duration;
use world::{World, borrow_world};

/// Machine and exit status of each process that exited by itself, rather than being killed.
static EXITED_PROCESSES: std::sync::Mutex<Vec<(MachineId, i32)>> =
    std::sync::Mutex::new(Vec::new());

/// Starts the simulation in this process with the given seed. The calling thread becomes the first
/// thread, on machine 0.
pub fn init(seed: u64) -> Result<(), &'static str> {
    world::init(World {
        now_ns: 0,
        rng: Random::new(seed),
        scheduler: threads::Scheduler::new(),
        events: BTreeMap::new(),
        last_event_sequence: 0,
        descriptors: descriptors::DescriptorTable::default(),
        disks: disk::Disks::default(),
        network: network::Network::default(),
        clocks: BTreeMap::new(),
        trace: trace::Trace::new(host::is_tracing_enabled()),
    });
    if !gate::install_sigsys_handler()
        || !gate::enable_dispatch_for_thread()
        || !spin::start_sampling()
    {
        return Err(
            "this kernel does not support syscall user dispatch: Linux 5.11 or later on x86-64 is \
             required",
        );
    }
    threads::activate_simulation();
    gate::start_intercepting();
    Ok(())
}

/// Runs `operation` on the simulation's state (`World`), with system call interception suspended.
/// For use by simulated threads.
fn with_world<T>(operation: impl FnOnce(&mut World) -> T) -> T {
    gate::stop_intercepting();
    let result = borrow_world(operation);
    gate::start_intercepting();
    result
}

/// Starts a process on a machine.
pub fn start_process(machine: MachineId, process_main: impl FnOnce() -> i32 + Send + 'static) {
    with_world(|world| world.scheduler.move_current_thread_to(machine));
    let thread_main = move || {
        let exit_status =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(process_main)).unwrap_or(101);
        gate::stop_intercepting();
        exit_process(exit_status);
    };
    let spawn_result = std::thread::Builder::new()
        .name(format!("machine-{machine}"))
        .spawn(thread_main);
    with_world(|world| world.scheduler.move_current_thread_to(0));
    drop(spawn_result);
}

/// Exits the current simulated process. If the caller is the driver (machine 0), exits the real
/// process instead.
fn exit_process(exit_status: i32) -> ! {
    let machine = borrow_world(|world| world.current_machine());
    if machine == killed::DEAD_MACHINE {
        threads::park_forever();
    }
    if machine == 0 {
        borrow_world(|world| world.trace.flush());
        real_syscall(libc::SYS_exit_group, [exit_status as usize, 0, 0, 0, 0, 0]);
    }
    EXITED_PROCESSES
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
        .push((machine, exit_status));
    borrow_world(|world| world.kill_processes(machine));
    threads::park_forever();
}

/// Returns the machine and exit status of each process that exited on its own since the last call.
pub fn take_exited_processes() -> Vec<(MachineId, i32)> {
    std::mem::take(
        &mut *EXITED_PROCESSES
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner),
    )
}

/// Ends the simulation. The calling thread's system calls go to the real kernel again, and no other
/// thread runs. Returns the simulated duration, the number of simulated system calls, and a digest
/// of those calls.
pub fn finish() -> (Duration, u64, u64) {
    gate::stop_intercepting();
    spin::stop_sampling();
    threads::deactivate_simulation();
    borrow_world(|world| {
        world.trace.flush();
        let (syscall_count, digest) = world.trace.syscall_count_and_digest();
        (Duration::from_nanos(world.now_ns), syscall_count, digest)
    })
}

/// Starts keeping the lines of the servers' output that contain `text`.
pub fn watch_output(text: &'static str) {
    with_world(|world| world.trace.watched_text = Some(text));
}

/// Returns the lines that were kept since the last call.
pub fn take_watched_output() -> Vec<String> {
    with_world(|world| std::mem::take(&mut world.trace.watched_lines))
}

/// Adds a line to the system call trace, if tracing is enabled.
pub fn trace_message(text: &str) {
    with_world(|world| {
        world
            .trace
            .log_line(world.now_ns, "simulation", format_args!("{text}"));
    });
}

/// Prints `reason` and exits the real process with status 3. Used for operations that the
/// simulation does not support.
fn abort_simulation(reason: &str) -> ! {
    gate::stop_intercepting();
    let text = format!("tenfour-sim: {reason}\n");
    real_syscall(
        libc::SYS_write,
        [2, text.as_ptr().addr(), text.len(), 0, 0, 0],
    );
    real_syscall(libc::SYS_exit_group, [3, 0, 0, 0, 0, 0]);
    loop {
        std::hint::spin_loop();
    }
}
