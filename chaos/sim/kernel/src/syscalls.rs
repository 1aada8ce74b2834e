//! Dispatches each system call to the module that simulates it.
//!
//! Memory management calls go to the real kernel, since all machines use the process's real memory.
//! These calls come from inside the memory allocator, so their handling must not allocate or switch
//! threads.
//!
//! All other calls are simulated. An unknown call aborts the run.

use super::descriptors::FileKind;
use super::gate::real_syscall;
use super::threads::{self, pause, wait};
use super::world::borrow_world;
use super::{abort_simulation, disk_syscalls, exit_process, killed, socket_syscalls, user};

/// Descriptors below this value belong to the real kernel, and are used for file-backed memory.
const FIRST_SIMULATED_FD: i32 = super::descriptors::FIRST_FD;

/// Name prefix of the threads in sled's thread pool. sled is the metadata replicas' embedded
/// database. Its pool is process-wide and serves all machines, so killing a machine must not kill
/// these threads.
const SLED_THREAD_NAME_PREFIX: &str = "sled-";

/// A raw system call result: a negative value is `-errno`.
pub type SyscallResult = isize;

/// Handles one system call.
pub fn handle_syscall(syscall_number: usize, arguments: [usize; 6]) -> SyscallResult {
    let syscall_number = syscall_number as libc::c_long;
    match syscall_number {
        libc::SYS_mmap if arguments[4] as i32 >= FIRST_SIMULATED_FD => {
            return errno_result(libc::ENODEV);
        }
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
        | libc::SYS_sigaltstack => return real_syscall(syscall_number, arguments),
        libc::SYS_exit => threads::exit_thread(),
        // A write to stdout or stderr must not preempt or park the thread. The thread holds the
        // standard library's lock for that output, and all machines share the lock.
        libc::SYS_write | libc::SYS_writev if matches!(arguments[0], 1 | 2) => {
            return if killed::is_current_thread_killed() {
                errno_result(libc::EBADF)
            } else {
                dispatch_syscall(syscall_number, arguments)
            };
        }
        _ => {}
    }
    threads::suspend_if_frozen(killed::may_come_from_sled(syscall_number, arguments));
    threads::advance_time_maybe_preempt();
    killed::park_if_killed_outside_sled(syscall_number, arguments);
    let result = dispatch_syscall(syscall_number, arguments);
    // The machine may have been killed while the call was blocked.
    killed::park_if_killed_outside_sled(syscall_number, arguments);
    borrow_world(|world| {
        let thread_id = world.scheduler.current_thread_id() as u64;
        let now_ns = world.now_ns;
        world
            .trace
            .record_syscall([now_ns, thread_id, syscall_number as u64, result as u64]);
        if world.trace.is_log_enabled() {
            let machine = world.current_machine();
            world.trace.log_line(
                now_ns,
                "",
                format_args!(
                    "machine {machine} thread {thread_id} call {syscall_number} -> {result}"
                ),
            );
        }
    });
    result
}

/// Encodes an errno as a system call result.
pub fn errno_result(errno: i32) -> SyscallResult {
    -(errno as SyscallResult)
}

pub fn to_syscall_result(result: Result<usize, i32>) -> SyscallResult {
    result.map_or_else(errno_result, |return_value| return_value as SyscallResult)
}

fn dispatch_syscall(syscall_number: libc::c_long, arguments: [usize; 6]) -> SyscallResult {
    let [arg0, arg1, arg2, arg3, ..] = arguments;
    let fd = arg0 as i32;
    match syscall_number {
        libc::SYS_futex => futex(arguments),
        libc::SYS_sched_yield => {
            threads::yield_now();
            0
        }
        libc::SYS_nanosleep => sleep(user::read_timespec_ns(arg0), false),
        libc::SYS_clock_nanosleep => sleep(
            user::read_timespec_ns(arg2),
            arg1 as i32 & libc::TIMER_ABSTIME != 0,
        ),
        libc::SYS_getrandom => {
            borrow_world(|world| world.rng.fill(user::bytes_mut(arg0, arg1)));
            arg1 as SyscallResult
        }
        libc::SYS_epoll_create1 => create_file_and_fd(
            FileKind::Epoll(super::descriptors::EpollSet::default()),
            true,
        ),
        libc::SYS_epoll_ctl => borrow_world(|world| match world.descriptors.file_id_of(fd) {
            Some(epoll_file_id) => {
                world.epoll_ctl(epoll_file_id, arg1 as i32, arg2 as i32, user::read_value(arg3)) as SyscallResult
            }
            None => errno_result(libc::EBADF),
        }),
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => epoll_wait(fd, arg1, arg2, arg3 as i32),
        libc::SYS_eventfd2 => create_file_and_fd(
            FileKind::EventFd(arg0 as u64),
            arg1 as i32 & libc::EFD_NONBLOCK == 0,
        ),
        libc::SYS_close if fd < FIRST_SIMULATED_FD => real_syscall(syscall_number, arguments),
        libc::SYS_close => borrow_world(|world| {
            world
                .close(fd)
                .map_or(errno_result(libc::EBADF), |()| 0)
        }),
        libc::SYS_fcntl => fcntl(arguments),
        libc::SYS_ioctl if arg1 as u64 == libc::FIONBIO => {
            let is_blocking = user::read_value::<i32>(arg2) == Some(0);
            borrow_world(|world| {
                match world
                    .descriptors
                    .file_id_of(fd)
                    .and_then(|file_id| world.descriptors.open_file_mut(file_id))
                {
                    Some(file) => {
                        file.is_blocking = is_blocking;
                        0
                    }
                    None => errno_result(libc::EBADF),
                }
            })
        }
        libc::SYS_ioctl => errno_result(libc::ENOTTY),
        libc::SYS_prctl => {
            if arg0 as i32 == libc::PR_SET_NAME && user::c_str(arg1).starts_with(SLED_THREAD_NAME_PREFIX) {
                borrow_world(|world| world.scheduler.move_current_thread_to(0));
            }
            0
        }
        libc::SYS_rt_sigprocmask => {
            user::write_value(arg2, 0u64);
            0
        }
        libc::SYS_exit_group => exit_process(arg0 as i32),
        libc::SYS_tgkill | libc::SYS_tkill | libc::SYS_kill => exit_process(128 + libc::SIGABRT),
        libc::SYS_getpid => 1000 + borrow_world(|world| world.current_machine()) as SyscallResult,
        libc::SYS_gettid => 10_000 + borrow_world(|world| world.scheduler.current_thread_id()) as SyscallResult,
        libc::SYS_getuid
        | libc::SYS_geteuid
        | libc::SYS_getgid
        | libc::SYS_getegid
        | libc::SYS_rt_sigaction => 0,
        libc::SYS_io_uring_setup => errno_result(libc::ENOSYS),
        libc::SYS_sched_getaffinity => {
            user::bytes_mut(arg2, arg1.min(8)).fill(0);
            user::write_value(arg2, 1u8);
            8
        }
        libc::SYS_prlimit64 => {
            let unlimited_rlimit = libc::rlimit {
                rlim_cur: libc::RLIM_INFINITY,
                rlim_max: libc::RLIM_INFINITY,
            };
            user::write_value(arg3, unlimited_rlimit);
            0
        }
        libc::SYS_sysinfo => {
            let mut info: libc::sysinfo = user::zeroed();
            (info.totalram, info.freeram, info.mem_unit) = (4 << 30, 3 << 30, 1);
            user::write_value(arg0, info);
            0
        }
        libc::SYS_uname => {
            let mut uts_name: libc::utsname = user::zeroed();
            let host_name = format!("machine-{}", borrow_world(|world| world.current_machine()));
            for (nodename_byte, byte) in uts_name.nodename.iter_mut().zip(host_name.bytes()) {
                *nodename_byte = byte as i8;
            }
            user::write_value(arg0, uts_name);
            0
        }
        _ => socket_syscalls::handle_socket_syscall(syscall_number, arguments)
            .or_else(|| disk_syscalls::handle_file_syscall(syscall_number, arguments))
            .unwrap_or_else(|| {
                abort_simulation(&format!(
                    "the simulation does not implement system call {syscall_number} (arguments: {arguments:x?})"
                ))
            }),
    }
}

/// Creates an open file of the given kind, and returns a new descriptor for it.
pub fn create_file_and_fd(kind: FileKind, is_blocking: bool) -> SyscallResult {
    borrow_world(|world| {
        let machine = world.current_machine();
        let file_id = world.descriptors.create_open_file(kind);
        world.descriptors.assign_fd(file_id, machine, is_blocking) as SyscallResult
    })
}

fn futex([futex_address, op, value, timespec_address, ..]: [usize; 6]) -> SyscallResult {
    let op = op as i32;
    let is_pthread_join_wait = op & libc::FUTEX_PRIVATE_FLAG == 0;
    match op & !(libc::FUTEX_PRIVATE_FLAG | libc::FUTEX_CLOCK_REALTIME) {
        libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => borrow_world(|world| {
            world.scheduler.wake_futex_waiters(futex_address, value) as SyscallResult
        }),
        command @ (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET) => {
            if user::read_value::<u32>(futex_address) != Some(value as u32) {
                return errno_result(libc::EAGAIN);
            }
            let deadline_ns = user::read_timespec_ns(timespec_address).map(|timespec_ns| {
                borrow_world(|world| {
                    let clock = world.current_clock();
                    match command {
                        libc::FUTEX_WAIT => {
                            clock.world_time_at(clock.reading_at(world.now_ns) + timespec_ns)
                        }
                        _ if op & libc::FUTEX_CLOCK_REALTIME != 0 => clock.world_time_at(
                            timespec_ns.saturating_sub(super::clock::wall_clock_offset_ns(clock)),
                        ),
                        _ => clock.world_time_at(timespec_ns),
                    }
                })
            });
            borrow_world(|world| {
                world
                    .scheduler
                    .add_futex_waiter(futex_address, is_pthread_join_wait);
            });
            if wait(deadline_ns) {
                return 0;
            }
            borrow_world(|world| world.scheduler.remove_futex_waiter(futex_address));
            errno_result(libc::ETIMEDOUT)
        }
        _ => abort_simulation(&format!(
            "the simulation does not implement futex operation {op}"
        )),
    }
}

fn sleep(duration_or_deadline_ns: Option<u64>, is_absolute: bool) -> SyscallResult {
    let Some(duration_or_deadline_ns) = duration_or_deadline_ns else {
        return errno_result(libc::EFAULT);
    };
    let deadline_ns = borrow_world(|world| {
        let clock = world.current_clock();
        clock.world_time_at(if is_absolute {
            duration_or_deadline_ns
        } else {
            clock.reading_at(world.now_ns) + duration_or_deadline_ns
        })
    });
    wait(Some(deadline_ns));
    0
}

fn epoll_wait(
    epoll_fd: i32,
    events_address: usize,
    max_events: usize,
    timeout_ms: i32,
) -> SyscallResult {
    let Some(epoll_file_id) = borrow_world(|world| world.descriptors.file_id_of(epoll_fd)) else {
        return errno_result(libc::EBADF);
    };
    let deadline_ns = (timeout_ms >= 0).then(|| {
        borrow_world(|world| {
            let clock = world.current_clock();
            clock.world_time_at(clock.reading_at(world.now_ns) + timeout_ms as u64 * 1_000_000)
        })
    });
    loop {
        let Some(events) =
            borrow_world(|world| world.collect_epoll_events(epoll_file_id, max_events))
        else {
            return errno_result(libc::EINVAL);
        };
        if !events.is_empty() || timeout_ms == 0 {
            for (index, event) in events.iter().enumerate() {
                user::write_value(
                    events_address + index * size_of::<libc::epoll_event>(),
                    *event,
                );
            }
            return events.len() as SyscallResult;
        }
        borrow_world(|world| world.add_epoll_waiter(epoll_file_id));
        if !wait(deadline_ns) {
            borrow_world(|world| world.remove_epoll_waiter(epoll_file_id));
            return 0;
        }
    }
}

fn fcntl([fd, command, argument, ..]: [usize; 6]) -> SyscallResult {
    let fd = fd as i32;
    let argument = argument as i32;
    if fd < FIRST_SIMULATED_FD {
        return real_syscall(
            libc::SYS_fcntl,
            [fd as usize, command, argument as usize, 0, 0, 0],
        );
    }
    borrow_world(|world| {
        let Some(file_id) = world.descriptors.file_id_of(fd) else {
            return errno_result(libc::EBADF);
        };
        let machine = world.current_machine();
        let Some(file) = world.descriptors.open_file_mut(file_id) else {
            return errno_result(libc::EBADF);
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
                file.is_blocking = argument & libc::O_NONBLOCK == 0;
                0
            }
            libc::F_GETFD | libc::F_SETFD => 0,
            _ => errno_result(libc::EINVAL),
        }
    })
}

/// Runs `operation`. If the descriptor is in blocking mode, retries for as long as `operation`
/// returns `EAGAIN`.
pub fn retry_if_blocking(fd: i32, mut operation: impl FnMut() -> SyscallResult) -> SyscallResult {
    /// Retry interval of a blocked call.
    const POLL_INTERVAL_NS: u64 = 100_000;
    let is_blocking = borrow_world(|world| {
        let file_id = world.descriptors.file_id_of(fd);
        file_id
            .and_then(|file_id| world.descriptors.open_file_mut(file_id))
            .is_some_and(|file| file.is_blocking)
    });
    loop {
        let result = operation();
        if result != errno_result(libc::EAGAIN) || !is_blocking {
            return result;
        }
        pause(POLL_INTERVAL_NS);
    }
}
