//! Intercepts all system calls of this process, using Linux's *syscall user dispatch*.
//!
//! While [`INTERCEPTING`] is set, the real kernel raises `SIGSYS` for each `syscall` instruction
//! instead of executing it. The signal handler then simulates the call. This catches every call,
//! whether it comes from the standard library, glibc or inline assembly. An unimplemented call
//! aborts the run, and its number is printed.
//!
//! The assembly stub below, called the gate, is exempt from interception. The simulator uses it to
//! reach the real kernel.
//!
//! Handling a signal costs more than simulating a typical call. This module therefore also
//! overrides the libc wrappers that the simulated programs use most, so that those calls enter the
//! simulation without a signal.

use std::arch::global_asm;
use std::sync::atomic::{AtomicU8, Ordering};

global_asm!(
    ".pushsection .text.tenfour_sim_gate,\"ax\",@progbits",
    ".balign 64",
    "tenfour_sim_gate_begin:",
    "tenfour_sim_gate_call:",
    "mov rax, rdi",
    "mov rdi, rsi",
    "mov rsi, rdx",
    "mov rdx, rcx",
    "mov r10, r8",
    "mov r8, r9",
    "mov r9, [rsp + 8]",
    "syscall",
    "ret",
    "tenfour_sim_gate_return:",
    "mov rax, 15",
    "syscall",
    "ud2",
    "tenfour_sim_gate_end:",
    ".popsection",
);

unsafe extern "C" {
    fn tenfour_sim_gate_begin();
    fn tenfour_sim_gate_end();
    fn tenfour_sim_gate_return();
    fn tenfour_sim_gate_call(
        syscall_number: usize,
        a: usize,
        b: usize,
        c: usize,
        d: usize,
        e: usize,
        f: usize,
    ) -> isize;
}

/// The selector byte of syscall user dispatch. The real kernel reads it before each system call. It
/// executes the call if the byte is 0, and raises `SIGSYS` if it is 1.
static INTERCEPTING: AtomicU8 = AtomicU8::new(0);

const PR_SET_SYSCALL_USER_DISPATCH: i32 = 59;
const PR_SYS_DISPATCH_ON: usize = 1;
const SA_RESTORER: u64 = 0x0400_0000;

#[repr(C)]
struct KernelSigaction {
    handler: usize,
    flags: u64,
    restorer: usize,
    mask: u64,
}

/// Makes a system call to the real kernel.
pub fn real_syscall(syscall_number: libc::c_long, arguments: [usize; 6]) -> isize {
    let [a, b, c, d, e, f] = arguments;
    // SAFETY: the assembly stub only makes the system call, and the callers pass valid arguments
    // for it.
    unsafe { tenfour_sim_gate_call(syscall_number as usize, a, b, c, d, e, f) }
}

pub type SignalHandler = extern "C" fn(i32, *mut libc::siginfo_t, *mut libc::ucontext_t);

/// Installs the `SIGSYS` handler, which simulates the system calls of threads that have called
/// [`enable_dispatch_for_thread`]. Returns true on success.
pub fn install_sigsys_handler() -> bool {
    install_signal_handler(libc::SIGSYS, on_sigsys, None)
}

/// Installs `handler` for `signal`. Returns true on success.
pub fn install_signal_handler(
    signal: i32,
    handler: SignalHandler,
    also_blocked: Option<i32>,
) -> bool {
    let action = KernelSigaction {
        handler: handler as *const () as usize,
        flags: libc::SA_SIGINFO as u64 | SA_RESTORER,
        restorer: tenfour_sim_gate_return as *const () as usize,
        mask: also_blocked.map_or(0, |signal| 1 << (signal - 1)),
    };
    let arguments = [signal as usize, (&raw const action).addr(), 0, 8, 0, 0];
    real_syscall(libc::SYS_rt_sigaction, arguments) == 0
}

/// Enables syscall user dispatch for the calling thread. Returns true on success.
pub fn enable_dispatch_for_thread() -> bool {
    let gate_address = tenfour_sim_gate_begin as *const () as usize;
    let gate_len = tenfour_sim_gate_end as *const () as usize - gate_address;
    let arguments = [
        PR_SET_SYSCALL_USER_DISPATCH as usize,
        PR_SYS_DISPATCH_ON,
        gate_address,
        gate_len,
        INTERCEPTING.as_ptr().addr(),
        0,
    ];
    real_syscall(libc::SYS_prctl, arguments) == 0
}

/// Lets system calls reach the real kernel. Must be called before switching from a simulated
/// program to the simulator's own code.
pub fn stop_intercepting() {
    INTERCEPTING.store(0, Ordering::Relaxed);
}

/// Resumes intercepting system calls.
pub fn start_intercepting() {
    INTERCEPTING.store(1, Ordering::Relaxed);
}

/// Returns whether system calls are being intercepted. They are while a simulated program is
/// running.
pub fn is_intercepting() -> bool {
    INTERCEPTING.load(Ordering::Relaxed) == 1
}

/// Simulates a system call, or makes the real one if interception is off. Follows libc's
/// convention: on failure, sets `errno` and returns -1.
fn dispatch_and_set_errno(syscall_number: libc::c_long, arguments: [usize; 6]) -> isize {
    let result = if is_intercepting() {
        stop_intercepting();
        let result = super::syscalls::handle_syscall(syscall_number as usize, arguments);
        start_intercepting();
        result
    } else {
        real_syscall(syscall_number, arguments)
    };
    if result >= 0 {
        return result;
    }
    // SAFETY: `errno` is thread-local.
    unsafe { *libc::__errno_location() = -result as i32 };
    -1
}

/// Overrides glibc's `syscall`. Always takes six arguments; unused arguments are ignored.
#[unsafe(no_mangle)]
extern "C" fn syscall(
    syscall_number: libc::c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> isize {
    dispatch_and_set_errno(syscall_number, [a, b, c, d, e, f])
}

/// Overrides glibc's `epoll_wait`.
#[unsafe(no_mangle)]
extern "C" fn epoll_wait(
    epoll_fd: i32,
    events_address: usize,
    max_events: i32,
    timeout_ms: i32,
) -> i32 {
    dispatch_and_set_errno(
        libc::SYS_epoll_wait,
        [
            epoll_fd as usize,
            events_address,
            max_events as usize,
            timeout_ms as usize,
            0,
            0,
        ],
    ) as i32
}

/// Overrides glibc's `recv`.
#[unsafe(no_mangle)]
extern "C" fn recv(fd: i32, buffer_address: usize, len: usize, flags: i32) -> isize {
    dispatch_and_set_errno(
        libc::SYS_recvfrom,
        [fd as usize, buffer_address, len, flags as usize, 0, 0],
    )
}

/// Overrides glibc's `send`.
#[unsafe(no_mangle)]
extern "C" fn send(fd: i32, buffer_address: usize, len: usize, flags: i32) -> isize {
    dispatch_and_set_errno(
        libc::SYS_sendto,
        [fd as usize, buffer_address, len, flags as usize, 0, 0],
    )
}

/// Overrides glibc's `write`.
#[unsafe(no_mangle)]
extern "C" fn write(fd: i32, buffer_address: usize, len: usize) -> isize {
    dispatch_and_set_errno(libc::SYS_write, [fd as usize, buffer_address, len, 0, 0, 0])
}

extern "C" fn on_sigsys(_signal: i32, _info: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    stop_intercepting();
    // SAFETY: the kernel passes the interrupted thread's context, which the handler may modify
    // until it returns.
    let registers = unsafe { &mut (*context).uc_mcontext.gregs };
    let read_register = |register_index: i32| registers[register_index as usize] as usize;
    let arguments = [
        read_register(libc::REG_RDI),
        read_register(libc::REG_RSI),
        read_register(libc::REG_RDX),
        read_register(libc::REG_R10),
        read_register(libc::REG_R8),
        read_register(libc::REG_R9),
    ];
    let result = super::syscalls::handle_syscall(read_register(libc::REG_RAX), arguments);
    registers[libc::REG_RAX as usize] = result as i64;
    start_intercepting();
}
