//! Simulated system calls on files and directories.
//!
//! Pointer arguments are passed as plain addresses (`usize`) in the caller's memory. An iovec is an
//! (address, length) pair.

use super::content::FileContent;
use super::descriptors::{FIRST_FD, FileKind};
use super::disk::{self, CAPACITY_BYTES, ROOT_INODE};
use super::gate::real_syscall;
use super::syscalls::{SyscallResult, errno_result, to_syscall_result};
use super::threads::pause;
use super::user;
use super::world::{World, borrow_world};

/// Minimum and maximum latency of a flush.
const FLUSH_LATENCY_RANGE_NS: (u64, u64) = (80_000, 1_500_000);
/// Maximum length of a file name.
const NAME_BYTES_MAX: usize = 255;

/// Handles a system call on a file or directory. Returns `None` for any other call.
pub fn handle_file_syscall(
    syscall_number: libc::c_long,
    arguments: [usize; 6],
) -> Option<SyscallResult> {
    let [arg0, arg1, arg2, arg3, arg4, _] = arguments;
    let fd = arg0 as i32;
    let is_real_kernel_fd = fd < FIRST_FD && fd > 2;
    let cwd_fd = libc::AT_FDCWD;
    let waits_for_disk = matches!(
        syscall_number,
        libc::SYS_fsync
            | libc::SYS_fdatasync
            | libc::SYS_pread64
            | libc::SYS_preadv
            | libc::SYS_preadv2
    );
    if waits_for_disk
        && let Some(disk::DiskFault::Slow { extra_latency_ns }) =
            borrow_world(|world| world.disks.faults.get(&world.current_machine()).copied())
    {
        pause(extra_latency_ns);
    }
    Some(match syscall_number {
        libc::SYS_open => open(cwd_fd, arg0, arg1 as i32),
        libc::SYS_openat => open(fd, arg1, arg2 as i32),
        libc::SYS_ftruncate | libc::SYS_fstat | libc::SYS_fstatfs | libc::SYS_pwrite64
            if is_real_kernel_fd =>
        {
            real_syscall(syscall_number, arguments)
        }
        libc::SYS_read => io_at_file_position(fd, |world, inode_number, offset| {
            read(world, inode_number, offset, &[(arg1, arg2)])
        }),
        libc::SYS_readv => {
            let iovecs: Vec<_> = user::read_iovecs(arg1, arg2).collect();
            io_at_file_position(fd, |world, inode_number, offset| {
                read(world, inode_number, offset, &iovecs)
            })
        }
        libc::SYS_pread64 => with_inode_of_fd(fd, |world, inode_number| {
            read(world, inode_number, arg3 as u64, &[(arg1, arg2)])
        }),
        libc::SYS_preadv | libc::SYS_preadv2 => {
            let iovecs: Vec<_> = user::read_iovecs(arg1, arg2).collect();
            with_inode_of_fd(fd, |world, inode_number| {
                read(world, inode_number, arg3 as u64, &iovecs)
            })
        }
        libc::SYS_write => io_at_file_position(fd, |world, inode_number, offset| {
            write(world, inode_number, offset, &[(arg1, arg2)])
        }),
        libc::SYS_writev => {
            let iovecs: Vec<_> = user::read_iovecs(arg1, arg2).collect();
            io_at_file_position(fd, |world, inode_number, offset| {
                write(world, inode_number, offset, &iovecs)
            })
        }
        libc::SYS_pwrite64 => with_inode_of_fd(fd, |world, inode_number| {
            write(world, inode_number, arg3 as u64, &[(arg1, arg2)])
        }),
        libc::SYS_pwritev | libc::SYS_pwritev2 => {
            let iovecs: Vec<_> = user::read_iovecs(arg1, arg2).collect();
            with_inode_of_fd(fd, |world, inode_number| {
                write(world, inode_number, arg3 as u64, &iovecs)
            })
        }
        libc::SYS_lseek => seek(fd, arg1 as i64, arg2 as i32),
        libc::SYS_fsync | libc::SYS_fdatasync | libc::SYS_sync_file_range => flush(fd),
        libc::SYS_ftruncate => with_inode_of_fd(fd, |world, inode_number| {
            check_disk_fault(world, false)?;
            world
                .disks
                .file_content_mut(inode_number)?
                .resize(arg1 as u64);
            Ok(0)
        }),
        libc::SYS_fallocate => with_inode_of_fd(fd, |world, inode_number| {
            let needs_space =
                world.disks.file_content_mut(inode_number)?.len < (arg2 + arg3) as u64;
            check_disk_fault(world, needs_space)?;
            let content = world.disks.file_content_mut(inode_number)?;
            if arg1 as i32 & libc::FALLOC_FL_KEEP_SIZE == 0 && content.len < (arg2 + arg3) as u64 {
                content.resize((arg2 + arg3) as u64);
            }
            Ok(0)
        }),
        libc::SYS_flock => flock(fd, arg1 as i32),
        libc::SYS_fadvise64 | libc::SYS_fchmod | libc::SYS_fchown | libc::SYS_utimensat => 0,
        libc::SYS_fstat => {
            with_inode_of_fd(fd, |world, inode_number| stat(world, inode_number, arg1))
        }
        libc::SYS_newfstatat => with_inode_at_path(fd, arg1, |world, inode_number| {
            stat(world, inode_number, arg2)
        }),
        libc::SYS_stat | libc::SYS_lstat => {
            with_inode_at_path(cwd_fd, arg0, |world, inode_number| {
                stat(world, inode_number, arg1)
            })
        }
        // If its first `statx` call fails, Rust's standard library checks whether the kernel
        // supports `statx` at all. It passes a null path, and expects `EFAULT`.
        libc::SYS_statx if arg1 == 0 => to_syscall_result(Err(libc::EFAULT)),
        libc::SYS_statx => with_inode_at_path(fd, arg1, |world, inode_number| {
            statx(world, inode_number, arg4)
        }),
        libc::SYS_statfs => with_inode_at_path(cwd_fd, arg0, |world, inode_number| {
            statfs(world, inode_number, arg1)
        }),
        libc::SYS_fstatfs => {
            with_inode_of_fd(fd, |world, inode_number| statfs(world, inode_number, arg1))
        }
        libc::SYS_access => with_inode_at_path(cwd_fd, arg0, |_, _| Ok(0)),
        libc::SYS_faccessat | libc::SYS_faccessat2 => with_inode_at_path(fd, arg1, |_, _| Ok(0)),
        libc::SYS_readlink => with_inode_at_path(cwd_fd, arg0, |_, _| Err(libc::EINVAL)),
        libc::SYS_readlinkat => with_inode_at_path(fd, arg1, |_, _| Err(libc::EINVAL)),
        libc::SYS_getdents64 => getdents(fd, arg1, arg2),
        libc::SYS_mkdir => mkdir(cwd_fd, arg0),
        libc::SYS_mkdirat => mkdir(fd, arg1),
        libc::SYS_unlink => unlink_or_rmdir(cwd_fd, arg0, false),
        libc::SYS_rmdir => unlink_or_rmdir(cwd_fd, arg0, true),
        libc::SYS_unlinkat => unlink_or_rmdir(fd, arg1, arg2 as i32 & libc::AT_REMOVEDIR != 0),
        libc::SYS_rename => rename((cwd_fd, arg0), (cwd_fd, arg1), 0),
        libc::SYS_renameat => rename((fd, arg1), (arg2 as i32, arg3), 0),
        libc::SYS_renameat2 => rename((fd, arg1), (arg2 as i32, arg3), arg4 as u32),
        libc::SYS_copy_file_range | libc::SYS_sendfile => errno_result(libc::ENOSYS),
        libc::SYS_getcwd => {
            user::write_value(arg0, *b"/\0");
            2
        }
        _ => return None,
    })
}

/// Returns an errno if a disk fault injected into the current machine makes this system call fail.
fn check_disk_fault(world: &mut World, needs_space: bool) -> Result<(), i32> {
    let machine = world.current_machine();
    world
        .disks
        .check_disk_fault(machine, needs_space, &mut world.rng)
}

/// Returns the number of the inode that `fd` refers to. The working directory (`AT_FDCWD`) is
/// always the root.
fn inode_of_fd(world: &mut World, fd: i32) -> Result<u64, i32> {
    if fd == libc::AT_FDCWD {
        return Ok(ROOT_INODE);
    }
    let file_id = world.descriptors.file_id_of(fd).ok_or(libc::EBADF)?;
    match world
        .descriptors
        .open_file_mut(file_id)
        .map(|file| &file.kind)
    {
        Some(FileKind::File { inode_number, .. }) => Ok(*inode_number),
        _ => Err(libc::EINVAL),
    }
}

fn with_inode_of_fd(
    fd: i32,
    operation: impl FnOnce(&mut World, u64) -> Result<usize, i32>,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let inode_number = inode_of_fd(world, fd)?;
        operation(world, inode_number)
    }))
}

fn with_inode_at_path(
    dirfd: i32,
    path_address: usize,
    operation: impl FnOnce(&mut World, u64) -> Result<usize, i32>,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir_inode = inode_of_fd(world, dirfd)?;
        let inode_number = world
            .disks
            .resolve_path(base_dir_inode, user::c_str(path_address))?
            .inode_number
            .ok_or(libc::ENOENT)?;
        operation(world, inode_number)
    }))
}

fn io_at_file_position(
    fd: i32,
    operation: impl FnOnce(&mut World, u64, u64) -> Result<usize, i32>,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let file_id = world.descriptors.file_id_of(fd).ok_or(libc::EBADF)?;
        let (inode_number, offset) = match world
            .descriptors
            .open_file_mut(file_id)
            .map(|file| &file.kind)
        {
            Some(FileKind::File {
                inode_number,
                is_appending: true,
                ..
            }) => (
                *inode_number,
                world.disks.file_content_mut(*inode_number)?.len,
            ),
            Some(FileKind::File {
                inode_number,
                position,
                ..
            }) => (*inode_number, *position),
            _ => return Err(libc::EINVAL),
        };
        let transferred_bytes = operation(world, inode_number, offset)?;
        if let Some(FileKind::File { position, .. }) = world
            .descriptors
            .open_file_mut(file_id)
            .map(|file| &mut file.kind)
        {
            *position = offset + transferred_bytes as u64;
        }
        Ok(transferred_bytes)
    }))
}

fn open(dirfd: i32, path_address: usize, flags: i32) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir_inode = inode_of_fd(world, dirfd)?;
        let resolved_path = world
            .disks
            .resolve_path(base_dir_inode, user::c_str(path_address))?;
        let has_flag = |flag: i32| flags & flag == flag;
        if has_flag(libc::O_TMPFILE) {
            return Err(libc::EOPNOTSUPP);
        }
        let inode_number = match resolved_path.inode_number {
            Some(_) if has_flag(libc::O_CREAT | libc::O_EXCL) => return Err(libc::EEXIST),
            Some(inode_number) => {
                if has_flag(libc::O_DIRECTORY) {
                    world.disks.directory_mut(inode_number)?;
                }
                inode_number
            }
            None if has_flag(libc::O_CREAT) => {
                check_disk_fault(world, true)?;
                let inode_number = world.disks.create_inode(
                    disk::InodeKind::File(FileContent::default()),
                    resolved_path.dir_inode,
                );
                world.disks.update_entries(
                    resolved_path.dir_inode,
                    &[(resolved_path.name, Some(inode_number))],
                )?;
                inode_number
            }
            None => return Err(libc::ENOENT),
        };
        if has_flag(libc::O_TRUNC) {
            world.disks.file_content_mut(inode_number)?.resize(0);
        }
        world.disks.on_open(inode_number);
        let machine = world.current_machine();
        let kind = FileKind::File {
            inode_number,
            position: 0,
            is_appending: has_flag(libc::O_APPEND),
        };
        let file_id = world.descriptors.create_open_file(kind);
        Ok(world.descriptors.assign_fd(file_id, machine, true) as usize)
    }))
}

fn read(
    world: &mut World,
    inode_number: u64,
    offset: u64,
    iovecs: &[(usize, usize)],
) -> Result<usize, i32> {
    check_disk_fault(world, false)?;
    let content = world.disks.file_content_mut(inode_number)?;
    let mut transferred_bytes = 0;
    for (address, length) in iovecs {
        let bytes_read = content.read(
            offset + transferred_bytes as u64,
            user::bytes_mut(*address, *length),
        );
        transferred_bytes += bytes_read;
        if bytes_read < *length {
            break;
        }
    }
    Ok(transferred_bytes)
}

fn write(
    world: &mut World,
    inode_number: u64,
    offset: u64,
    iovecs: &[(usize, usize)],
) -> Result<usize, i32> {
    let now_ns = world.now_ns;
    let total_len: usize = iovecs.iter().map(|iovec| iovec.1).sum();
    let needs_space = world.disks.file_content_mut(inode_number)?.len < offset + total_len as u64;
    check_disk_fault(world, needs_space)?;
    world.disks.inode_mut(inode_number)?.modified_at_ns = now_ns;
    let content = world.disks.file_content_mut(inode_number)?;
    let mut transferred_bytes = 0;
    for (address, length) in iovecs {
        content.write(
            offset + transferred_bytes as u64,
            user::bytes(*address, *length),
        );
        transferred_bytes += length;
    }
    Ok(transferred_bytes)
}

fn seek(fd: i32, offset: i64, whence: i32) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let inode_number = inode_of_fd(world, fd)?;
        let file_size = world
            .disks
            .file_content_mut(inode_number)
            .map_or(0, |content| content.len);
        let file_id = world.descriptors.file_id_of(fd).ok_or(libc::EBADF)?;
        match world
            .descriptors
            .open_file_mut(file_id)
            .map(|file| &mut file.kind)
        {
            Some(FileKind::File { position, .. }) => {
                let base_offset = match whence {
                    libc::SEEK_SET => 0,
                    libc::SEEK_CUR => *position,
                    libc::SEEK_END => file_size,
                    _ => return Err(libc::EINVAL),
                };
                *position = base_offset.checked_add_signed(offset).ok_or(libc::EINVAL)?;
                Ok(*position as usize)
            }
            _ => Err(libc::ESPIPE),
        }
    }))
}

/// Implements `fsync`, `fdatasync` and `sync_file_range`. Writes made before the call are durable
/// when it returns.
fn flush(fd: i32) -> SyscallResult {
    let inode_and_latency = borrow_world(|world| {
        let inode_number = inode_of_fd(world, fd)?;
        check_disk_fault(world, false)?;
        let is_dirty = world
            .disks
            .file_content_mut(inode_number)
            .map_or(true, FileContent::start_flush);
        Ok((
            inode_number,
            world.rng.between(
                FLUSH_LATENCY_RANGE_NS.0,
                if is_dirty {
                    FLUSH_LATENCY_RANGE_NS.1
                } else {
                    FLUSH_LATENCY_RANGE_NS.0 * 2
                },
            ),
        ))
    });
    let (inode_number, latency_ns) = match inode_and_latency {
        Ok(inode_and_latency) => inode_and_latency,
        Err(errno) => return errno_result(errno),
    };
    pause(latency_ns);
    borrow_world(|world| match world.disks.file_content_mut(inode_number) {
        Ok(content) => content.finish_flush(),
        Err(_) => drop(world.disks.flush_dir(inode_number)),
    });
    0
}

fn flock(fd: i32, operation: i32) -> SyscallResult {
    borrow_world(
        |world| match (inode_of_fd(world, fd), world.descriptors.file_id_of(fd)) {
            (Ok(inode_number), Some(file_id)) => {
                world
                    .disks
                    .flock(inode_number, file_id, operation & libc::LOCK_UN == 0)
                    as SyscallResult
            }
            _ => errno_result(libc::EBADF),
        },
    )
}

/// Returns the inode's mode, size in bytes, link count, and modification time in nanoseconds.
fn inode_attributes(world: &mut World, inode_number: u64) -> Result<(u32, u64, u64, u64), i32> {
    let inode = world.disks.inode_mut(inode_number)?;
    Ok(match &inode.kind {
        disk::InodeKind::File(content) => (
            libc::S_IFREG | 0o600,
            content.len,
            inode.link_count,
            inode.modified_at_ns,
        ),
        disk::InodeKind::Directory(_) => (libc::S_IFDIR | 0o700, 4096, 2, inode.modified_at_ns),
    })
}

fn stat(world: &mut World, inode_number: u64, out_address: usize) -> Result<usize, i32> {
    let (mode, size, link_count, modified_at_ns) = inode_attributes(world, inode_number)?;
    let mut buf: libc::stat = user::zeroed();
    (buf.st_dev, buf.st_ino, buf.st_mode, buf.st_nlink) = (1, inode_number, mode, link_count);
    (buf.st_size, buf.st_blksize, buf.st_blocks) = (size as i64, 4096, size.div_ceil(512) as i64);
    buf.st_mtime = (modified_at_ns / 1_000_000_000) as i64;
    user::write_value(out_address, buf);
    Ok(0)
}

fn statx(world: &mut World, inode_number: u64, out_address: usize) -> Result<usize, i32> {
    let (mode, size, link_count, modified_at_ns) = inode_attributes(world, inode_number)?;
    let mut buf: libc::statx = user::zeroed();
    (buf.stx_mask, buf.stx_dev_minor, buf.stx_ino) = (libc::STATX_BASIC_STATS, 1, inode_number);
    (buf.stx_mode, buf.stx_nlink, buf.stx_size) = (mode as u16, link_count as u32, size);
    (buf.stx_blksize, buf.stx_blocks) = (4096, size.div_ceil(512));
    buf.stx_mtime.tv_sec = (modified_at_ns / 1_000_000_000) as i64;
    buf.stx_mtime.tv_nsec = (modified_at_ns % 1_000_000_000) as u32;
    user::write_value(out_address, buf);
    Ok(0)
}

fn statfs(world: &mut World, _: u64, out_address: usize) -> Result<usize, i32> {
    let mut buf: libc::statfs = user::zeroed();
    (buf.f_bsize, buf.f_frsize, buf.f_namelen) = (4096, 4096, NAME_BYTES_MAX as i64);
    let is_full = world.disks.faults.get(&world.current_machine()) == Some(&disk::DiskFault::Full);
    let block_count = CAPACITY_BYTES / 4096;
    let free_block_count = if is_full { 0 } else { CAPACITY_BYTES / 4096 };
    (buf.f_blocks, buf.f_bfree, buf.f_bavail) = (block_count, free_block_count, free_block_count);
    user::write_value(out_address, buf);
    Ok(0)
}

/// Implements `getdents64`: returns as many entries as fit in the buffer.
fn getdents(fd: i32, out_address: usize, buffer_len: usize) -> SyscallResult {
    const DIRENT_HEADER_BYTES: usize = 19;
    to_syscall_result(borrow_world(|world| {
        let inode_number = inode_of_fd(world, fd)?;
        let dir_entries: Vec<(String, u64)> = world
            .disks
            .directory_mut(inode_number)?
            .entries
            .iter()
            .map(|(name, inode_number)| (name.clone(), *inode_number))
            .collect();
        let file_id = world.descriptors.file_id_of(fd).ok_or(libc::EBADF)?;
        let Some(FileKind::File { position, .. }) = world
            .descriptors
            .open_file_mut(file_id)
            .map(|file| &mut file.kind)
        else {
            return Err(libc::ENOTDIR);
        };
        let mut filled_bytes = 0;
        let mut next_index = *position;
        let mut dirents = Vec::new();
        for (name, inode_number) in dir_entries.iter().skip(next_index as usize) {
            let record_len = (DIRENT_HEADER_BYTES + name.len() + 1).next_multiple_of(8);
            if filled_bytes + record_len > buffer_len {
                break;
            }
            next_index += 1;
            dirents.push((filled_bytes, record_len, name, *inode_number, next_index));
            filled_bytes += record_len;
        }
        *position = next_index;
        for (offset, record_len, name, inode_number, next_index) in dirents {
            let is_dir = world.disks.directory_mut(inode_number).is_ok();
            let dirent_bytes = user::bytes_mut(out_address + offset, record_len);
            dirent_bytes.fill(0);
            dirent_bytes[..8].copy_from_slice(&inode_number.to_le_bytes());
            dirent_bytes[8..16].copy_from_slice(&next_index.to_le_bytes());
            dirent_bytes[16..18].copy_from_slice(&(record_len as u16).to_le_bytes());
            dirent_bytes[18] = if is_dir { libc::DT_DIR } else { libc::DT_REG };
            dirent_bytes[DIRENT_HEADER_BYTES..DIRENT_HEADER_BYTES + name.len()]
                .copy_from_slice(name.as_bytes());
        }
        Ok(filled_bytes)
    }))
}

fn mkdir(dirfd: i32, path_address: usize) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir_inode = inode_of_fd(world, dirfd)?;
        let resolved_path = world
            .disks
            .resolve_path(base_dir_inode, user::c_str(path_address))?;
        if resolved_path.inode_number.is_some() {
            return Err(libc::EEXIST);
        }
        let inode_number = world.disks.create_inode(
            disk::InodeKind::Directory(disk::Directory::default()),
            resolved_path.dir_inode,
        );
        world.disks.update_entries(
            resolved_path.dir_inode,
            &[(resolved_path.name, Some(inode_number))],
        )?;
        Ok(0)
    }))
}

fn unlink_or_rmdir(dirfd: i32, path_address: usize, is_rmdir: bool) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir_inode = inode_of_fd(world, dirfd)?;
        let resolved_path = world
            .disks
            .resolve_path(base_dir_inode, user::c_str(path_address))?;
        let inode_number = resolved_path.inode_number.ok_or(libc::ENOENT)?;
        match (world.disks.directory_mut(inode_number), is_rmdir) {
            (Ok(dir), true) if !dir.entries.is_empty() => return Err(libc::ENOTEMPTY),
            (Ok(_), false) => return Err(libc::EISDIR),
            (Err(_), true) => return Err(libc::ENOTDIR),
            _ => {}
        }
        world.disks.inode_mut(inode_number)?.link_count -= 1;
        world
            .disks
            .update_entries(resolved_path.dir_inode, &[(resolved_path.name, None)])?;
        Ok(0)
    }))
}

fn rename(
    old_dirfd_and_path: (i32, usize),
    new_dirfd_and_path: (i32, usize),
    flags: u32,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let old_base_dir_inode = inode_of_fd(world, old_dirfd_and_path.0)?;
        let new_base_dir_inode = inode_of_fd(world, new_dirfd_and_path.0)?;
        let old_path = world
            .disks
            .resolve_path(old_base_dir_inode, user::c_str(old_dirfd_and_path.1))?;
        let new_path = world
            .disks
            .resolve_path(new_base_dir_inode, user::c_str(new_dirfd_and_path.1))?;
        let inode_number = old_path.inode_number.ok_or(libc::ENOENT)?;
        if let Some(replaced_inode) = new_path
            .inode_number
            .filter(|existing_inode| *existing_inode != inode_number)
        {
            if flags & libc::RENAME_NOREPLACE != 0 {
                return Err(libc::EEXIST);
            }
            world.disks.inode_mut(replaced_inode)?.link_count -= 1;
        }
        if old_path.dir_inode == new_path.dir_inode {
            world.disks.update_entries(
                old_path.dir_inode,
                &[(old_path.name, None), (new_path.name, Some(inode_number))],
            )?;
        } else {
            world
                .disks
                .update_entries(new_path.dir_inode, &[(new_path.name, Some(inode_number))])?;
            world
                .disks
                .update_entries(old_path.dir_inode, &[(old_path.name, None)])?;
        }
        Ok(0)
    }))
}
