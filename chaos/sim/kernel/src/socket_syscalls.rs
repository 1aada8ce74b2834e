//! Simulated system calls on sockets. Also handles reads and writes on eventfds, stdin, stdout and
//! stderr.
//!
//! A `Stream` is one end of a TCP connection. Pointer arguments are passed as plain addresses
//! (`usize`) in the caller's memory. An iovec is an (address, length) pair.

use super::descriptors::FileKind;
use super::sockets::{SocketAddress, Stream};
use super::syscalls::{SyscallResult, create_file_and_fd, errno_result, retry_if_blocking};
use super::user;
use super::world::{World, borrow_world};

/// Handles a socket system call. Returns `None` for any other call.
pub fn handle_socket_syscall(
    syscall_number: libc::c_long,
    arguments: [usize; 6],
) -> Option<SyscallResult> {
    let [arg0, arg1, arg2, arg3, ..] = arguments;
    let fd = arg0 as i32;
    Some(match syscall_number {
        libc::SYS_socket => {
            if arg0 as i32 != libc::AF_INET || arg1 as i32 & 0xf != libc::SOCK_STREAM {
                return Some(errno_result(libc::EAFNOSUPPORT));
            }
            let stream = Stream::new(borrow_world(|world| world.current_machine()));
            create_file_and_fd(
                FileKind::Stream(stream),
                arg1 as i32 & libc::SOCK_NONBLOCK == 0,
            )
        }
        libc::SYS_socketpair => {
            let is_blocking = arg1 as i32 & libc::SOCK_NONBLOCK == 0;
            let fds = borrow_world(|world| {
                let machine = world.current_machine();
                let (first_file_id, second_file_id) = world.create_socket_pair();
                [first_file_id, second_file_id]
                    .map(|file_id| world.descriptors.assign_fd(file_id, machine, is_blocking))
            });
            user::write_value(arg3, fds);
            0
        }
        libc::SYS_bind => with_stream(fd, |stream| {
            stream.local_address = read_sockaddr(arg1);
        }),
        libc::SYS_listen => {
            with_file_id_of_fd(fd, |world, file_id| world.listen(file_id) as SyscallResult)
        }
        libc::SYS_connect => with_file_id_of_fd(fd, |world, file_id| {
            world.connect(file_id, read_sockaddr(arg1)) as SyscallResult
        }),
        libc::SYS_accept4 => accept(fd, arg1, arg2, arg3 as i32),
        libc::SYS_getsockname => with_file_id_of_fd(fd, |world, file_id| {
            write_socket_address(world, file_id, false, arg1, arg2)
        }),
        libc::SYS_getpeername => with_file_id_of_fd(fd, |world, file_id| {
            write_socket_address(world, file_id, true, arg1, arg2)
        }),
        libc::SYS_setsockopt
            if (arg1 as i32, arg2 as i32) == (libc::SOL_SOCKET, libc::SO_KEEPALIVE) =>
        {
            with_stream(fd, |stream| {
                stream.keepalive_enabled = user::read_value::<i32>(arg3) == Some(1);
            })
        }
        libc::SYS_setsockopt => 0,
        libc::SYS_getsockopt => {
            with_file_id_of_fd(fd, |world, file_id| getsockopt(world, file_id, arguments))
        }
        libc::SYS_shutdown => with_file_id_of_fd(fd, |world, file_id| match arg1 as i32 {
            libc::SHUT_RD => 0,
            _ => world.shutdown_write(file_id) as SyscallResult,
        }),
        libc::SYS_recvfrom => receive(fd, &[(arg1, arg2)], arg3 as i32),
        libc::SYS_sendto => send(fd, &[(arg1, arg2)]),
        libc::SYS_recvmsg | libc::SYS_sendmsg => {
            let message: libc::msghdr = user::read_value(arg1)?;
            let iovecs: Vec<_> =
                user::read_iovecs(message.msg_iov.addr(), message.msg_iovlen).collect();
            match syscall_number {
                libc::SYS_sendmsg => send(fd, &iovecs),
                _ => receive(fd, &iovecs, arg2 as i32),
            }
        }
        libc::SYS_read if !is_file_or_directory(fd) => receive(fd, &[(arg1, arg2)], 0),
        libc::SYS_write if !is_file_or_directory(fd) => send(fd, &[(arg1, arg2)]),
        libc::SYS_readv if !is_file_or_directory(fd) => {
            receive(fd, &user::read_iovecs(arg1, arg2).collect::<Vec<_>>(), 0)
        }
        libc::SYS_writev if !is_file_or_directory(fd) => {
            send(fd, &user::read_iovecs(arg1, arg2).collect::<Vec<_>>())
        }
        _ => return None,
    })
}

fn is_file_or_directory(fd: i32) -> bool {
    borrow_world(|world| {
        let file_id = world.descriptors.file_id_of(fd);
        let kind = file_id
            .and_then(|file_id| world.descriptors.open_file_mut(file_id))
            .map(|file| &file.kind);
        matches!(kind, Some(FileKind::File { .. }))
    })
}

fn with_file_id_of_fd(
    fd: i32,
    operation: impl FnOnce(&mut World, usize) -> SyscallResult,
) -> SyscallResult {
    borrow_world(|world| match world.descriptors.file_id_of(fd) {
        Some(file_id) => operation(world, file_id),
        None => errno_result(libc::EBADF),
    })
}

fn with_stream(fd: i32, operation: impl FnOnce(&mut Stream)) -> SyscallResult {
    with_file_id_of_fd(fd, |world, file_id| {
        match world.descriptors.stream_mut(file_id) {
            Some(stream) => {
                operation(stream);
                0
            }
            None => errno_result(libc::ENOTSOCK),
        }
    })
}

fn receive(fd: i32, iovecs: &[(usize, usize)], flags: i32) -> SyscallResult {
    if fd == 0 {
        return 0;
    }
    let is_peek = flags & libc::MSG_PEEK != 0;
    if is_peek && iovecs.len() > 1 {
        super::abort_simulation("MSG_PEEK into several buffers is not simulated");
    }
    retry_if_blocking(fd, || {
        with_file_id_of_fd(fd, |world, file_id| {
            if let Some(FileKind::EventFd(counter)) = world
                .descriptors
                .open_file_mut(file_id)
                .map(|file| &mut file.kind)
            {
                let Some((address, _)) = iovecs.first() else {
                    return errno_result(libc::EINVAL);
                };
                return match std::mem::take(counter) {
                    0 => errno_result(libc::EAGAIN),
                    counter => {
                        user::write_value(*address, counter);
                        8
                    }
                };
            }
            let mut total_bytes = 0;
            for (address, length) in iovecs {
                match world.receive(file_id, user::bytes_mut(*address, *length), is_peek) {
                    received_bytes @ 1.. => total_bytes += received_bytes,
                    result if total_bytes == 0 => return result,
                    _ => break,
                }
                if total_bytes < iovecs.iter().map(|iovec| iovec.1 as SyscallResult).sum()
                    && world.is_receive_queue_empty(file_id)
                {
                    break;
                }
            }
            total_bytes
        })
    })
}

fn send(fd: i32, iovecs: &[(usize, usize)]) -> SyscallResult {
    if (1..=2).contains(&fd) {
        return append_output_to_trace(iovecs);
    }
    retry_if_blocking(fd, || {
        with_file_id_of_fd(fd, |world, file_id| {
            if let Some(FileKind::EventFd(counter)) = world
                .descriptors
                .open_file_mut(file_id)
                .map(|file| &mut file.kind)
            {
                *counter += iovecs
                    .first()
                    .and_then(|iovec| user::read_value::<u64>(iovec.0))
                    .unwrap_or(0);
                world.notify_watchers(file_id);
                return 8;
            }
            world.send(
                file_id,
                &mut iovecs
                    .iter()
                    .map(|(address, length)| user::bytes(*address, *length)),
            )
        })
    })
}

/// Appends a simulated process's stdout or stderr output to the simulation's trace log.
fn append_output_to_trace(iovecs: &[(usize, usize)]) -> SyscallResult {
    borrow_world(|world| {
        let now_ns = world.now_ns;
        let machine = world.current_machine();
        for (address, length) in iovecs {
            let text = String::from_utf8_lossy(user::bytes(*address, *length));
            for line in text.lines() {
                if world
                    .trace
                    .watched_text
                    .is_some_and(|watched| line.contains(watched))
                {
                    world.trace.watched_lines.push(line.to_owned());
                }
                world
                    .trace
                    .log_line(now_ns, "output", format_args!("machine {machine}: {line}"));
            }
        }
    });
    iovecs.iter().map(|iovec| iovec.1 as SyscallResult).sum()
}

fn accept(fd: i32, sockaddr_out_ptr: usize, length_out_ptr: usize, flags: i32) -> SyscallResult {
    retry_if_blocking(fd, || {
        with_file_id_of_fd(fd, |world, listener_id| {
            let file_id = match world.accept(listener_id) {
                Ok(file_id) => file_id,
                Err(errno) => return errno_result(errno),
            };
            write_socket_address(world, file_id, true, sockaddr_out_ptr, length_out_ptr);
            let machine = world.current_machine();
            let fd =
                world
                    .descriptors
                    .assign_fd(file_id, machine, flags & libc::SOCK_NONBLOCK == 0);
            // Drop the reference that the listener's backlog held.
            world.release_open_file(file_id);
            fd as SyscallResult
        })
    })
}

fn read_sockaddr(sockaddr_ptr: usize) -> SocketAddress {
    let sockaddr: Option<libc::sockaddr_in> = user::read_value(sockaddr_ptr);
    sockaddr.map_or((0, 0), |sockaddr| {
        (
            u32::from_be(sockaddr.sin_addr.s_addr),
            u16::from_be(sockaddr.sin_port),
        )
    })
}

fn write_socket_address(
    world: &mut World,
    file_id: usize,
    wants_peer_address: bool,
    sockaddr_out_ptr: usize,
    length_out_ptr: usize,
) -> SyscallResult {
    let (ip, port) = match world
        .descriptors
        .open_file_mut(file_id)
        .map(|file| &file.kind)
    {
        Some(FileKind::Listener(listener)) => listener.address,
        Some(FileKind::Stream(stream)) if wants_peer_address && stream.peer_id.is_none() => {
            return errno_result(libc::ENOTCONN);
        }
        Some(FileKind::Stream(stream)) => {
            if wants_peer_address {
                stream.remote_address
            } else {
                stream.local_address
            }
        }
        _ => return errno_result(libc::ENOTSOCK),
    };
    let mut sockaddr: libc::sockaddr_in = user::zeroed();
    sockaddr.sin_family = libc::AF_INET as u16;
    sockaddr.sin_port = port.to_be();
    sockaddr.sin_addr.s_addr = ip.to_be();
    user::write_value(sockaddr_out_ptr, sockaddr);
    user::write_value(length_out_ptr, size_of::<libc::sockaddr_in>() as u32);
    0
}

fn getsockopt(
    world: &mut World,
    file_id: usize,
    [_, level, option, value_out_ptr, length_out_ptr, _]: [usize; 6],
) -> SyscallResult {
    let value = match (level as i32, option as i32) {
        (libc::SOL_SOCKET, libc::SO_ERROR) => world
            .descriptors
            .stream_mut(file_id)
            .and_then(|stream| stream.pending_errno.take())
            .unwrap_or(0),
        (libc::SOL_SOCKET, libc::SO_TYPE) => libc::SOCK_STREAM,
        (libc::SOL_SOCKET, libc::SO_DOMAIN) => libc::AF_INET,
        _ => 0,
    };
    user::write_value(value_out_ptr, value);
    user::write_value(length_out_ptr, 4u32);
    0
}
