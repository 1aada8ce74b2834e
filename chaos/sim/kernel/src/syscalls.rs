//! Dispatches system calls to the parts of the simulation.
//!
//! Memory management calls go to the real kernel, since pointers are real. They come from inside
//! the allocator, so handling them must not allocate or switch threads. All other calls are
//! simulated, and an unknown call aborts the run.

use super::descriptors::FileKind;
use super::gate::real_syscall;
use super::threads::{self, pause, wait};
use super::world::with;
use super::{abort, disk_syscalls, exit_process, killed, socket_syscalls, user};

/// Descriptors below this value belong to the real kernel, and are used for file-backed memory.
const FIRST_SIMULATED_FD: i32 = super::descriptors::FIRST_FD;

/// Name prefix of sled's pool threads. The pool is process-wide and serves all machines, so killing
/// a machine must not kill these threads.
const SHARED_POOL_PREFIX: &str = "sled-";

/// A raw system call result: a negative value is `-errno`.
pub type SyscallResult = isize;

/// Handles one system call.
pub fn handle(number: usize, arguments: [usize; 6]) -> SyscallResult {
    let number = number as libc::c_long;
    match number {
        libc::SYS_mmap if arguments[4] as i32 >= FIRST_SIMULATED_FD => return error(libc::ENODEV),
        libc::SYS_mmap
        | libc::SYS_munmap
        | libc::SYS_mremap
        | libc::SYS_mprotect
        | libc::SYS_madvise
        | libc::SYS_brk
        | libc::SYS_mbind
        | libc::SYS_mlock
        | libc::SYS_munlock
        | libc::SYS_rseq
        | libc::SYS_set_robust_list
        | libc::SYS_memfd_create
        | libc::SYS_sigaltstack => return real_syscall(number, arguments),
        libc::SYS_exit => threads::exit(),
        // All machines share the stdout and stderr locks, so a thread that holds either lock must
        // not be preempted or killed.
        libc::SYS_write | libc::SYS_writev if matches!(arguments[0], 1 | 2) => {
            return if killed::is_killed() {
                error(libc::EBADF)
            } else {
                dispatch(number, arguments)
            };
        }
        _ => {}
    }
    threads::tick();
    killed::park_if_safe(number, arguments);
    let result = dispatch(number, arguments);
    // The machine may have been killed while the call was blocked.
    killed::park_if_safe(number, arguments);
    with(|world| {
        let (thread, now) = (world.threads.current() as u64, world.now);
        world
            .trace
            .record_step([now, thread, number as u64, result as u64]);
        if world.trace.is_enabled() {
            let machine = world.machine();
            world.trace.log_line(
                now,
                "",
                format_args!("machine {machine} thread {thread} call {number} -> {result}"),
            );
        }
    });
    result
}

/// Encodes an errno as a system call result.
pub fn error(errno: i32) -> SyscallResult {
    -(errno as SyscallResult)
}

pub fn to_syscall_result(result: Result<usize, i32>) -> SyscallResult {
    result.map_or_else(error, |count| count as SyscallResult)
}

fn dispatch(number: libc::c_long, arguments: [usize; 6]) -> SyscallResult {
    let [a, b, c, d, ..] = arguments;
    let descriptor = a as i32;
    match number {
        libc::SYS_futex => futex(arguments),
        libc::SYS_sched_yield => {
            threads::yield_now();
            0
        }
        libc::SYS_nanosleep => sleep(user::read_timespec_ns(a), false),
        libc::SYS_clock_nanosleep => sleep(
            user::read_timespec_ns(c),
            b as i32 & libc::TIMER_ABSTIME != 0,
        ),
        libc::SYS_getrandom => {
            with(|world| world.random.fill(user::bytes_mut(a, b)));
            b as SyscallResult
        }
        libc::SYS_epoll_create1 => install_descriptor(
            FileKind::Epoll(super::descriptors::EpollSet::default()),
            true,
        ),
        libc::SYS_epoll_ctl => with(|world| match world.descriptors.find(descriptor) {
            Some(set) => world.epoll_ctl(set, b as i32, c as i32, user::get(d)) as SyscallResult,
            None => error(libc::EBADF),
        }),
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => epoll_wait(descriptor, b, c, d as i32),
        libc::SYS_eventfd2 => install_descriptor(
            FileKind::Event(a as u64),
            b as i32 & libc::EFD_NONBLOCK == 0,
        ),
        libc::SYS_close if descriptor < FIRST_SIMULATED_FD => real_syscall(number, arguments),
        libc::SYS_close => with(|world| world.close(descriptor).map_or(error(libc::EBADF), |()| 0)),
        libc::SYS_fcntl => fcntl(arguments),
        libc::SYS_ioctl if b as u64 == libc::FIONBIO => {
            let is_blocking = user::get::<i32>(c) == Some(0);
            with(|world| {
                match world
                    .descriptors
                    .find(descriptor)
                    .and_then(|open| world.descriptors.get(open))
                {
                    Some(open) => {
                        open.is_blocking = is_blocking;
                        0
                    }
                    None => error(libc::EBADF),
                }
            })
        }
        libc::SYS_ioctl => error(libc::ENOTTY),
        libc::SYS_prctl => {
            if a as i32 == libc::PR_SET_NAME && user::c_str(b).starts_with(SHARED_POOL_PREFIX) {
                with(|world| world.threads.move_to(0));
            }
            0
        }
        libc::SYS_rt_sigprocmask => {
            user::put(c, 0u64);
            0
        }
        libc::SYS_exit_group => exit_process(a as i32),
        libc::SYS_tgkill | libc::SYS_tkill | libc::SYS_kill => exit_process(128 + libc::SIGABRT),
        libc::SYS_getpid => 1000 + with(|world| world.machine()) as SyscallResult,
        libc::SYS_gettid => 10_000 + with(|world| world.threads.current()) as SyscallResult,
        libc::SYS_getuid
        | libc::SYS_geteuid
        | libc::SYS_getgid
        | libc::SYS_getegid
        | libc::SYS_rt_sigaction => 0,
        libc::SYS_io_uring_setup => error(libc::ENOSYS),
        libc::SYS_sched_getaffinity => {
            user::bytes_mut(c, b.min(8)).fill(0);
            user::put(c, 1u8);
            8
        }
        libc::SYS_prlimit64 => {
            let unlimited = libc::rlimit {
                rlim_cur: libc::RLIM_INFINITY,
                rlim_max: libc::RLIM_INFINITY,
            };
            user::put(d, unlimited);
            0
        }
        libc::SYS_sysinfo => {
            let mut system: libc::sysinfo = user::zeroed();
            (system.totalram, system.freeram, system.mem_unit) = (4 << 30, 3 << 30, 1);
            user::put(a, system);
            0
        }
        libc::SYS_uname => {
            let mut system: libc::utsname = user::zeroed();
            let name = format!("machine-{}", with(|world| world.machine()));
            for (slot, byte) in system.nodename.iter_mut().zip(name.bytes()) {
                *slot = byte as i8;
            }
            user::put(a, system);
            0
        }
        _ => socket_syscalls::handle(number, arguments)
            .or_else(|| disk_syscalls::handle(number, arguments))
            .unwrap_or_else(|| {
                abort(&format!(
                    "system call {number} {arguments:x?} is not simulated"
                ))
            }),
    }
}

/// Creates an open file of the given kind, and returns a new descriptor for it.
pub fn install_descriptor(kind: FileKind, is_blocking: bool) -> SyscallResult {
    with(|world| {
        let (machine, file_id) = (world.machine(), world.descriptors.create(kind));
        world.descriptors.assign_fd(file_id, machine, is_blocking) as SyscallResult
    })
}

fn futex([word, op, value, timeout, ..]: [usize; 6]) -> SyscallResult {
    let op = op as i32;
    let is_shared = op & libc::FUTEX_PRIVATE_FLAG == 0;
    match op & !(libc::FUTEX_PRIVATE_FLAG | libc::FUTEX_CLOCK_REALTIME) {
        libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => {
            with(|world| world.threads.wake_sleepers(word, value) as SyscallResult)
        }
        command @ (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET) => {
            if user::get::<u32>(word) != Some(value as u32) {
                return error(libc::EAGAIN);
            }
            let deadline = user::read_timespec_ns(timeout).map(|timeout| {
                with(|world| {
                    let clock = world.clock();
                    match command {
                        libc::FUTEX_WAIT => {
                            clock.world_time_at(clock.reading_at(world.now) + timeout)
                        }
                        _ if op & libc::FUTEX_CLOCK_REALTIME != 0 => clock.world_time_at(
                            timeout.saturating_sub(super::clock::wall_offset(clock)),
                        ),
                        _ => clock.world_time_at(timeout),
                    }
                })
            });
            with(|world| world.threads.sleep_on(word, is_shared));
            if wait(deadline) {
                return 0;
            }
            with(|world| world.threads.stop_sleeping_on(word));
            error(libc::ETIMEDOUT)
        }
        _ => abort(&format!("futex action {op} is not simulated")),
    }
}

fn sleep(time: Option<u64>, is_absolute: bool) -> SyscallResult {
    let Some(time) = time else {
        return error(libc::EFAULT);
    };
    let deadline = with(|world| {
        let clock = world.clock();
        clock.world_time_at(if is_absolute {
            time
        } else {
            clock.reading_at(world.now) + time
        })
    });
    wait(Some(deadline));
    0
}

fn epoll_wait(
    fd: i32,
    events_address: usize,
    max_events: usize,
    milliseconds: i32,
) -> SyscallResult {
    let Some(set) = with(|world| world.descriptors.find(fd)) else {
        return error(libc::EBADF);
    };
    let deadline = (milliseconds >= 0).then(|| {
        with(|world| {
            let clock = world.clock();
            clock.world_time_at(clock.reading_at(world.now) + milliseconds as u64 * 1_000_000)
        })
    });
    loop {
        let Some(events) = with(|world| world.collect_events(set, max_events)) else {
            return error(libc::EINVAL);
        };
        if !events.is_empty() || milliseconds == 0 {
            for (index, event) in events.iter().enumerate() {
                user::put(
                    events_address + index * size_of::<libc::epoll_event>(),
                    *event,
                );
            }
            return events.len() as SyscallResult;
        }
        with(|world| world.add_epoll_waiter(set));
        if !wait(deadline) {
            with(|world| world.remove_epoll_waiter(set));
            return 0;
        }
    }
}

fn fcntl([fd, command, value, ..]: [usize; 6]) -> SyscallResult {
    let (fd, value) = (fd as i32, value as i32);
    if fd < FIRST_SIMULATED_FD {
        return real_syscall(
            libc::SYS_fcntl,
            [fd as usize, command, value as usize, 0, 0, 0],
        );
    }
    with(|world| {
        let Some(file_id) = world.descriptors.find(fd) else {
            return error(libc::EBADF);
        };
        let machine = world.machine();
        let Some(file) = world.descriptors.get(file_id) else {
            return error(libc::EBADF);
        };
        match command as i32 {
            libc::F_DUPFD | libc::F_DUPFD_CLOEXEC => {
                let is_blocking = file.is_blocking;
                world.descriptors.assign_fd(file_id, machine, is_blocking) as SyscallResult
            }
            libc::F_GETFL => {
                (libc::O_RDWR
                    | if file.is_blocking {
                        0
                    } else {
                        libc::O_NONBLOCK
                    }) as SyscallResult
            }
            libc::F_SETFL => {
                file.is_blocking = value & libc::O_NONBLOCK == 0;
                0
            }
            libc::F_GETFD | libc::F_SETFD => 0,
            _ => error(libc::EINVAL),
        }
    })
}

/// Runs `work`. If the descriptor is in blocking mode, retries for as long as `work` returns
/// `EAGAIN`.
pub fn retry_blocking(fd: i32, mut work: impl FnMut() -> SyscallResult) -> SyscallResult {
    /// Retry interval of a blocked call.
    const POLL_NS: u64 = 100_000;
    let is_blocking = with(|world| {
        let open = world.descriptors.find(fd);
        open.and_then(|open| world.descriptors.get(open))
            .is_some_and(|open| open.is_blocking)
    });
    loop {
        let result = work();
        if result != error(libc::EAGAIN) || !is_blocking {
            return result;
        }
        pause(POLL_NS);
    }
}
