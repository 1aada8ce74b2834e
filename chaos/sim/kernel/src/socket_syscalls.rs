//! System calls on sockets, and reads and writes on descriptors other than files.

use super::descriptors::FileKind;
use super::sockets::{Address, Stream};
use super::syscalls::{SyscallResult, error, install_descriptor, retry_blocking};
use super::user;
use super::world::{World, with};

/// Handles a socket system call. Returns `None` for any other call.
pub fn handle(number: libc::c_long, arguments: [usize; 6]) -> Option<SyscallResult> {
    let [a, b, c, d, ..] = arguments;
    let descriptor = a as i32;
    Some(match number {
        libc::SYS_socket => {
            if a as i32 != libc::AF_INET || b as i32 & 0xf != libc::SOCK_STREAM {
                return Some(error(libc::EAFNOSUPPORT));
            }
            let stream = Stream::new(with(|world| world.machine()));
            install_descriptor(
                FileKind::Stream(stream),
                b as i32 & libc::SOCK_NONBLOCK == 0,
            )
        }
        libc::SYS_socketpair => {
            let is_blocking = b as i32 & libc::SOCK_NONBLOCK == 0;
            let fds = with(|world| {
                let (machine, (one, other)) = (world.machine(), world.socket_pair());
                [one, other].map(|open| world.descriptors.assign_fd(open, machine, is_blocking))
            });
            user::put(d, fds);
            0
        }
        libc::SYS_bind => with_stream(descriptor, |stream| stream.local = address(b)),
        libc::SYS_listen => with_open_file(descriptor, |world, open| {
            world.listen(open) as SyscallResult
        }),
        libc::SYS_connect => with_open_file(descriptor, |world, open| {
            world.connect(open, address(b)) as SyscallResult
        }),
        libc::SYS_accept4 => accept(descriptor, b, c, d as i32),
        libc::SYS_getsockname => with_open_file(descriptor, |world, open| {
            socket_name(world, open, false, b, c)
        }),
        libc::SYS_getpeername => with_open_file(descriptor, |world, open| {
            socket_name(world, open, true, b, c)
        }),
        libc::SYS_setsockopt if (b as i32, c as i32) == (libc::SOL_SOCKET, libc::SO_KEEPALIVE) => {
            with_stream(descriptor, |stream| {
                stream.keeps_alive = user::get::<i32>(d) == Some(1);
            })
        }
        libc::SYS_setsockopt => 0,
        libc::SYS_getsockopt => {
            with_open_file(descriptor, |world, open| getsockopt(world, open, arguments))
        }
        libc::SYS_shutdown => with_open_file(descriptor, |world, open| match b as i32 {
            libc::SHUT_RD => 0,
            _ => world.shutdown_write(open) as SyscallResult,
        }),
        libc::SYS_recvfrom => receive(descriptor, &[(b, c)], d as i32),
        libc::SYS_sendto => send(descriptor, &[(b, c)]),
        libc::SYS_recvmsg | libc::SYS_sendmsg => {
            let message: libc::msghdr = user::get(b)?;
            let parts: Vec<_> = user::iovecs(message.msg_iov.addr(), message.msg_iovlen).collect();
            match number {
                libc::SYS_sendmsg => send(descriptor, &parts),
                _ => receive(descriptor, &parts, c as i32),
            }
        }
        libc::SYS_read if !is_file(descriptor) => receive(descriptor, &[(b, c)], 0),
        libc::SYS_write if !is_file(descriptor) => send(descriptor, &[(b, c)]),
        libc::SYS_readv if !is_file(descriptor) => {
            receive(descriptor, &user::iovecs(b, c).collect::<Vec<_>>(), 0)
        }
        libc::SYS_writev if !is_file(descriptor) => {
            send(descriptor, &user::iovecs(b, c).collect::<Vec<_>>())
        }
        _ => return None,
    })
}

fn is_file(fd: i32) -> bool {
    with(|world| {
        let open = world.descriptors.find(fd);
        let kind = open
            .and_then(|open| world.descriptors.get(open))
            .map(|open| &open.kind);
        matches!(kind, Some(FileKind::File { .. }))
    })
}

fn with_open_file(fd: i32, work: impl FnOnce(&mut World, usize) -> SyscallResult) -> SyscallResult {
    with(|world| match world.descriptors.find(fd) {
        Some(open) => work(world, open),
        None => error(libc::EBADF),
    })
}

fn with_stream(fd: i32, work: impl FnOnce(&mut Stream)) -> SyscallResult {
    with_open_file(fd, |world, open| match world.descriptors.stream(open) {
        Some(stream) => {
            work(stream);
            0
        }
        None => error(libc::ENOTSOCK),
    })
}

fn receive(fd: i32, parts: &[(usize, usize)], flags: i32) -> SyscallResult {
    if fd == 0 {
        return 0;
    }
    let is_peek = flags & libc::MSG_PEEK != 0;
    if is_peek && parts.len() > 1 {
        super::abort("MSG_PEEK into several buffers is not simulated");
    }
    retry_blocking(fd, || {
        with_open_file(fd, |world, open| {
            if let Some(FileKind::Event(count)) =
                world.descriptors.get(open).map(|open| &mut open.kind)
            {
                let Some((address, _)) = parts.first() else {
                    return error(libc::EINVAL);
                };
                return match std::mem::take(count) {
                    0 => error(libc::EAGAIN),
                    count => {
                        user::put(*address, count);
                        8
                    }
                };
            }
            let mut done = 0;
            for (address, length) in parts {
                match world.receive(open, user::bytes_mut(*address, *length), is_peek) {
                    taken @ 1.. => done += taken,
                    result if done == 0 => return result,
                    _ => break,
                }
                if done < parts.iter().map(|part| part.1 as SyscallResult).sum()
                    && world.is_drained(open)
                {
                    break;
                }
            }
            done
        })
    })
}

fn send(fd: i32, parts: &[(usize, usize)]) -> SyscallResult {
    if (1..=2).contains(&fd) {
        return print(parts);
    }
    retry_blocking(fd, || {
        with_open_file(fd, |world, open| {
            if let Some(FileKind::Event(count)) =
                world.descriptors.get(open).map(|open| &mut open.kind)
            {
                *count += parts
                    .first()
                    .and_then(|part| user::get::<u64>(part.0))
                    .unwrap_or(0);
                world.notify_watchers(open);
                return 8;
            }
            world.send(
                open,
                &mut parts
                    .iter()
                    .map(|(address, length)| user::bytes(*address, *length)),
            )
        })
    })
}

/// Adds a simulated process's stdout or stderr output to the trace.
fn print(parts: &[(usize, usize)]) -> SyscallResult {
    with(|world| {
        let (now, machine) = (world.now, world.machine());
        for (address, length) in parts {
            let text = String::from_utf8_lossy(user::bytes(*address, *length));
            for line in text.lines() {
                world
                    .trace
                    .line(now, "says", format_args!("machine {machine}: {line}"));
            }
        }
    });
    parts.iter().map(|part| part.1 as SyscallResult).sum()
}

fn accept(number: i32, into: usize, length: usize, flags: i32) -> SyscallResult {
    retry_blocking(number, || {
        with_open_file(number, |world, listener| {
            let open = match world.accept(listener) {
                Ok(open) => open,
                Err(number) => return error(number),
            };
            socket_name(world, open, true, into, length);
            let machine = world.machine();
            let number =
                world
                    .descriptors
                    .assign_fd(open, machine, flags & libc::SOCK_NONBLOCK == 0);
            // Drop the reference that the listener's backlog held.
            world.release(open);
            number as SyscallResult
        })
    })
}

fn address(pointer: usize) -> Address {
    let sockaddr: Option<libc::sockaddr_in> = user::get(pointer);
    sockaddr.map_or((0, 0), |sockaddr| {
        (
            u32::from_be(sockaddr.sin_addr.s_addr),
            u16::from_be(sockaddr.sin_port),
        )
    })
}

fn socket_name(
    world: &mut World,
    open: usize,
    is_peer: bool,
    into: usize,
    length: usize,
) -> SyscallResult {
    let (ip, port) = match world.descriptors.get(open).map(|open| &open.kind) {
        Some(FileKind::Listener(listener)) => listener.address,
        Some(FileKind::Stream(stream)) if is_peer && stream.peer.is_none() => {
            return error(libc::ENOTCONN);
        }
        Some(FileKind::Stream(stream)) => {
            if is_peer {
                stream.remote
            } else {
                stream.local
            }
        }
        _ => return error(libc::ENOTSOCK),
    };
    let mut sockaddr: libc::sockaddr_in = user::zeroed();
    sockaddr.sin_family = libc::AF_INET as u16;
    sockaddr.sin_port = port.to_be();
    sockaddr.sin_addr.s_addr = ip.to_be();
    user::put(into, sockaddr);
    user::put(length, size_of::<libc::sockaddr_in>() as u32);
    0
}

fn getsockopt(
    world: &mut World,
    open: usize,
    [_, level, option, into, length, _]: [usize; 6],
) -> SyscallResult {
    let value = match (level as i32, option as i32) {
        (libc::SOL_SOCKET, libc::SO_ERROR) => world
            .descriptors
            .stream(open)
            .and_then(|stream| stream.error.take())
            .unwrap_or(0),
        (libc::SOL_SOCKET, libc::SO_TYPE) => libc::SOCK_STREAM,
        (libc::SOL_SOCKET, libc::SO_DOMAIN) => libc::AF_INET,
        _ => 0,
    };
    user::put(into, value);
    user::put(length, 4u32);
    0
}
