//! How every system call of this process comes to the simulation: Linux's *syscall user dispatch*.
//!
//! While [`CLOSED`] is set, the kernel answers each `syscall` instruction with a signal instead of doing it, whoever issued it: the
//! standard library, glibc inside, a crate with its own assembly. The only instructions that get through are those of the gate below.
//! So no call can be forgotten: one that the simulation does not know ends the run with its number.
//!
//! A signal costs more than most answers. So libc's functions for the calls that servers make most are defined here, and need none.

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
        number: usize,
        a: usize,
        b: usize,
        c: usize,
        d: usize,
        e: usize,
        f: usize,
    ) -> isize;
}

/// What the kernel looks at before each system call: 0 lets it through, 1 makes a signal of it.
static CLOSED: AtomicU8 = AtomicU8::new(0);

const SET_DISPATCH: i32 = 59;
const DISPATCH_ON: usize = 1;
const RESTORER: u64 = 0x0400_0000;

#[repr(C)]
struct KernelAction {
    handler: usize,
    flags: u64,
    restorer: usize,
    mask: u64,
}

/// A system call that the real kernel does.
pub fn real_syscall(number: libc::c_long, arguments: [usize; 6]) -> isize {
    let [a, b, c, d, e, f] = arguments;
    // SAFETY: the gate is a plain system call; its callers pass what the call expects.
    unsafe { tenfour_sim_gate_call(number as usize, a, b, c, d, e, f) }
}

/// What a signal calls.
pub type Handler = extern "C" fn(i32, *mut libc::siginfo_t, *mut libc::ucontext_t);

/// From now on system calls of threads that called [`register_thread`] come to the simulation, unless the gate is open.
pub fn enable() -> bool {
    install(libc::SIGSYS, on_sigsys)
}

/// Has a signal call this.
pub fn install(signal: i32, handler: Handler) -> bool {
    let action = KernelAction {
        handler: handler as *const () as usize,
        flags: libc::SA_SIGINFO as u64 | RESTORER,
        restorer: tenfour_sim_gate_return as *const () as usize,
        mask: 0,
    };
    let arguments = [signal as usize, (&raw const action).addr(), 0, 8, 0, 0];
    real_syscall(libc::SYS_rt_sigaction, arguments) == 0
}

/// Puts the calling thread under the gate.
pub fn register_thread() -> bool {
    let start = tenfour_sim_gate_begin as *const () as usize;
    let length = tenfour_sim_gate_end as *const () as usize - start;
    let arguments = [SET_DISPATCH as usize, DISPATCH_ON, start, length, CLOSED.as_ptr().addr(), 0];
    real_syscall(libc::SYS_prctl, arguments) == 0
}

/// Lets system calls through: the simulation itself runs.
pub fn open() {
    CLOSED.store(0, Ordering::Relaxed);
}

/// What runs from now on is simulated.
pub fn close() {
    CLOSED.store(1, Ordering::Relaxed);
}

/// Whether simulated code runs.
pub fn is_closed() -> bool {
    CLOSED.load(Ordering::Relaxed) == 1
}

/// As libc's functions make a system call.
fn libc_syscall(number: libc::c_long, arguments: [usize; 6]) -> isize {
    let result = if is_closed() {
        open();
        let result = super::syscalls::handle(number as usize, arguments);
        close();
        result
    } else {
        real_syscall(number, arguments)
    };
    if result >= 0 {
        return result;
    }
    // SAFETY: every thread has its own.
    unsafe { *libc::__errno_location() = -result as i32 };
    -1
}

/// In place of glibc's. It takes as many arguments as there are: those that a call has not are not looked at.
#[unsafe(no_mangle)]
extern "C" fn syscall(
    number: libc::c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> isize {
    libc_syscall(number, [a, b, c, d, e, f])
}

/// In place of glibc's.
#[unsafe(no_mangle)]
extern "C" fn epoll_wait(set: i32, into: usize, max_events: i32, milliseconds: i32) -> i32 {
    libc_syscall(libc::SYS_epoll_wait, [set as usize, into, max_events as usize, milliseconds as usize, 0, 0])
        as i32
}

/// In place of glibc's.
#[unsafe(no_mangle)]
extern "C" fn recv(from: i32, into: usize, bytes: usize, flags: i32) -> isize {
    libc_syscall(libc::SYS_recvfrom, [from as usize, into, bytes, flags as usize, 0, 0])
}

/// In place of glibc's.
#[unsafe(no_mangle)]
extern "C" fn send(to: i32, from: usize, bytes: usize, flags: i32) -> isize {
    libc_syscall(libc::SYS_sendto, [to as usize, from, bytes, flags as usize, 0, 0])
}

/// In place of glibc's.
#[unsafe(no_mangle)]
extern "C" fn write(to: i32, from: usize, bytes: usize) -> isize {
    libc_syscall(libc::SYS_write, [to as usize, from, bytes, 0, 0, 0])
}

extern "C" fn on_sigsys(_signal: i32, _info: *mut libc::siginfo_t, context: *mut libc::ucontext_t) {
    open();
    // SAFETY: the kernel passes the interrupted context, which is ours to change until we return.
    let registers = unsafe { &mut (*context).uc_mcontext.gregs };
    let at = |register: i32| registers[register as usize] as usize;
    let arguments = [
        at(libc::REG_RDI),
        at(libc::REG_RSI),
        at(libc::REG_RDX),
        at(libc::REG_R10),
        at(libc::REG_R8),
        at(libc::REG_R9),
    ];
    let result = super::syscalls::handle(at(libc::REG_RAX), arguments);
    registers[libc::REG_RAX as usize] = result as i64;
    close();
}
