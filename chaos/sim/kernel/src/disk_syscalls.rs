//! System calls on files and directories.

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
    let descriptor = arg0 as i32;
    let is_host_fd = descriptor < FIRST_FD && descriptor > 2;
    let cwd = libc::AT_FDCWD;
    Some(match syscall_number {
        libc::SYS_open => open(cwd, arg0, arg1 as i32),
        libc::SYS_openat => open(descriptor, arg1, arg2 as i32),
        libc::SYS_ftruncate | libc::SYS_fstat | libc::SYS_fstatfs | libc::SYS_pwrite64
            if is_host_fd =>
        {
            real_syscall(syscall_number, arguments)
        }
        libc::SYS_read => with_file_position(descriptor, |world, inode, offset| {
            read(world, inode, offset, &[(arg1, arg2)])
        }),
        libc::SYS_readv => {
            let iovecs: Vec<_> = user::iovecs(arg1, arg2).collect();
            with_file_position(descriptor, |world, inode, offset| {
                read(world, inode, offset, &iovecs)
            })
        }
        libc::SYS_pread64 => with_inode(descriptor, |world, inode| {
            read(world, inode, arg3 as u64, &[(arg1, arg2)])
        }),
        libc::SYS_preadv | libc::SYS_preadv2 => {
            let iovecs: Vec<_> = user::iovecs(arg1, arg2).collect();
            with_inode(descriptor, |world, inode| {
                read(world, inode, arg3 as u64, &iovecs)
            })
        }
        libc::SYS_write => with_file_position(descriptor, |world, inode, offset| {
            write(world, inode, offset, &[(arg1, arg2)])
        }),
        libc::SYS_writev => {
            let iovecs: Vec<_> = user::iovecs(arg1, arg2).collect();
            with_file_position(descriptor, |world, inode, offset| {
                write(world, inode, offset, &iovecs)
            })
        }
        libc::SYS_pwrite64 => with_inode(descriptor, |world, inode| {
            write(world, inode, arg3 as u64, &[(arg1, arg2)])
        }),
        libc::SYS_pwritev | libc::SYS_pwritev2 => {
            let iovecs: Vec<_> = user::iovecs(arg1, arg2).collect();
            with_inode(descriptor, |world, inode| {
                write(world, inode, arg3 as u64, &iovecs)
            })
        }
        libc::SYS_lseek => seek(descriptor, arg1 as i64, arg2 as i32),
        libc::SYS_fsync | libc::SYS_fdatasync | libc::SYS_sync_file_range => flush(descriptor),
        libc::SYS_ftruncate => with_inode(descriptor, |world, inode| {
            check_disk_fault(world, false)?;
            world.disks.file_content_mut(inode)?.resize(arg1 as u64);
            Ok(0)
        }),
        libc::SYS_fallocate => with_inode(descriptor, |world, inode| {
            let needs_space = world.disks.file_content_mut(inode)?.len < (arg2 + arg3) as u64;
            check_disk_fault(world, needs_space)?;
            let content = world.disks.file_content_mut(inode)?;
            if arg1 as i32 & libc::FALLOC_FL_KEEP_SIZE == 0 && content.len < (arg2 + arg3) as u64 {
                content.resize((arg2 + arg3) as u64);
            }
            Ok(0)
        }),
        libc::SYS_flock => flock(descriptor, arg1 as i32),
        libc::SYS_fadvise64 | libc::SYS_fchmod | libc::SYS_fchown | libc::SYS_utimensat => 0,
        libc::SYS_fstat => with_inode(descriptor, |world, inode| stat(world, inode, arg1)),
        libc::SYS_newfstatat => {
            with_inode_at_path(descriptor, arg1, |world, inode| stat(world, inode, arg2))
        }
        libc::SYS_stat | libc::SYS_lstat => {
            with_inode_at_path(cwd, arg0, |world, inode| stat(world, inode, arg1))
        }
        // If its first `statx` call fails, Rust's standard library tests whether the kernel
        // supports the call. It passes a null path, and expects `EFAULT`.
        libc::SYS_statx if arg1 == 0 => to_syscall_result(Err(libc::EFAULT)),
        libc::SYS_statx => {
            with_inode_at_path(descriptor, arg1, |world, inode| statx(world, inode, arg4))
        }
        libc::SYS_statfs => {
            with_inode_at_path(cwd, arg0, |world, inode| statfs(world, inode, arg1))
        }
        libc::SYS_fstatfs => with_inode(descriptor, |world, inode| statfs(world, inode, arg1)),
        libc::SYS_access => with_inode_at_path(cwd, arg0, |_, _| Ok(0)),
        libc::SYS_faccessat | libc::SYS_faccessat2 => {
            with_inode_at_path(descriptor, arg1, |_, _| Ok(0))
        }
        libc::SYS_readlink => with_inode_at_path(cwd, arg0, |_, _| Err(libc::EINVAL)),
        libc::SYS_readlinkat => with_inode_at_path(descriptor, arg1, |_, _| Err(libc::EINVAL)),
        libc::SYS_getdents64 => getdents(descriptor, arg1, arg2),
        libc::SYS_mkdir => mkdir(cwd, arg0),
        libc::SYS_mkdirat => mkdir(descriptor, arg1),
        libc::SYS_unlink => remove(cwd, arg0, false),
        libc::SYS_rmdir => remove(cwd, arg0, true),
        libc::SYS_unlinkat => remove(descriptor, arg1, arg2 as i32 & libc::AT_REMOVEDIR != 0),
        libc::SYS_rename => rename((cwd, arg0), (cwd, arg1), 0),
        libc::SYS_renameat => rename((descriptor, arg1), (arg2 as i32, arg3), 0),
        libc::SYS_renameat2 => rename((descriptor, arg1), (arg2 as i32, arg3), arg4 as u32),
        libc::SYS_copy_file_range | libc::SYS_sendfile => errno_result(libc::ENOSYS),
        libc::SYS_getcwd => {
            user::write_value(arg0, *b"/\0");
            2
        }
        _ => return None,
    })
}

/// Returns an errno if the current machine has a disk fault that makes this call fail.
fn check_disk_fault(world: &mut World, needs_space: bool) -> Result<(), i32> {
    let machine = world.machine();
    world
        .disks
        .check_disk_fault(machine, needs_space, &mut world.random)
}

/// Returns the inode that a descriptor refers to.
fn inode_of_fd(world: &mut World, fd: i32) -> Result<u64, i32> {
    if fd == libc::AT_FDCWD {
        return Ok(ROOT_INODE);
    }
    let file_id = world.descriptors.find(fd).ok_or(libc::EBADF)?;
    match world.descriptors.get(file_id).map(|file| &file.kind) {
        Some(FileKind::File { inode, .. }) => Ok(*inode),
        _ => Err(libc::EINVAL),
    }
}

fn with_inode(
    fd: i32,
    operation: impl FnOnce(&mut World, u64) -> Result<usize, i32>,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let inode = inode_of_fd(world, fd)?;
        operation(world, inode)
    }))
}

fn with_inode_at_path(
    dirfd: i32,
    path_address: usize,
    operation: impl FnOnce(&mut World, u64) -> Result<usize, i32>,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir = inode_of_fd(world, dirfd)?;
        let inode = world
            .disks
            .resolve(base_dir, user::c_str(path_address))?
            .inode
            .ok_or(libc::ENOENT)?;
        operation(world, inode)
    }))
}

fn with_file_position(
    fd: i32,
    operation: impl FnOnce(&mut World, u64, u64) -> Result<usize, i32>,
) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let file_id = world.descriptors.find(fd).ok_or(libc::EBADF)?;
        let (inode, offset) = match world.descriptors.get(file_id).map(|file| &file.kind) {
            Some(FileKind::File {
                inode,
                is_appending: true,
                ..
            }) => (*inode, world.disks.file_content_mut(*inode)?.len),
            Some(FileKind::File {
                inode, position, ..
            }) => (*inode, *position),
            _ => return Err(libc::EINVAL),
        };
        let transferred_bytes = operation(world, inode, offset)?;
        if let Some(FileKind::File { position, .. }) =
            world.descriptors.get(file_id).map(|file| &mut file.kind)
        {
            *position = offset + transferred_bytes as u64;
        }
        Ok(transferred_bytes)
    }))
}

fn open(dirfd: i32, path_address: usize, flags: i32) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir = inode_of_fd(world, dirfd)?;
        let entry = world.disks.resolve(base_dir, user::c_str(path_address))?;
        let has_flag = |flag: i32| flags & flag == flag;
        if has_flag(libc::O_TMPFILE) {
            return Err(libc::EOPNOTSUPP);
        }
        let inode = match entry.inode {
            Some(_) if has_flag(libc::O_CREAT | libc::O_EXCL) => return Err(libc::EEXIST),
            Some(inode) => {
                if has_flag(libc::O_DIRECTORY) {
                    world.disks.dir(inode)?;
                }
                inode
            }
            None if has_flag(libc::O_CREAT) => {
                check_disk_fault(world, true)?;
                let inode = world
                    .disks
                    .create_inode(disk::InodeKind::File(FileContent::default()), entry.dir);
                world
                    .disks
                    .update_entries(entry.dir, &[(entry.name, Some(inode))])?;
                inode
            }
            None => return Err(libc::ENOENT),
        };
        if has_flag(libc::O_TRUNC) {
            world.disks.file_content_mut(inode)?.resize(0);
        }
        world.disks.on_open(inode);
        let machine = world.machine();
        let kind = FileKind::File {
            inode,
            position: 0,
            is_appending: has_flag(libc::O_APPEND),
        };
        let file_id = world.descriptors.create_open_file(kind);
        Ok(world.descriptors.assign_fd(file_id, machine, true) as usize)
    }))
}

fn read(
    world: &mut World,
    inode: u64,
    offset: u64,
    iovecs: &[(usize, usize)],
) -> Result<usize, i32> {
    check_disk_fault(world, false)?;
    let content = world.disks.file_content_mut(inode)?;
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
    inode: u64,
    offset: u64,
    iovecs: &[(usize, usize)],
) -> Result<usize, i32> {
    let now = world.now;
    let total_len: usize = iovecs.iter().map(|iovec| iovec.1).sum();
    let needs_space = world.disks.file_content_mut(inode)?.len < offset + total_len as u64;
    check_disk_fault(world, needs_space)?;
    world.disks.get(inode)?.modified_at = now;
    let content = world.disks.file_content_mut(inode)?;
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
        let inode = inode_of_fd(world, fd)?;
        let file_size = world
            .disks
            .file_content_mut(inode)
            .map_or(0, |content| content.len);
        let file_id = world.descriptors.find(fd).ok_or(libc::EBADF)?;
        match world.descriptors.get(file_id).map(|file| &mut file.kind) {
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
        let inode = inode_of_fd(world, fd)?;
        check_disk_fault(world, false)?;
        let is_dirty = world
            .disks
            .file_content_mut(inode)
            .map_or(true, FileContent::start_flush);
        Ok((
            inode,
            world.random.between(
                FLUSH_LATENCY_RANGE_NS.0,
                if is_dirty {
                    FLUSH_LATENCY_RANGE_NS.1
                } else {
                    FLUSH_LATENCY_RANGE_NS.0 * 2
                },
            ),
        ))
    });
    let (inode, latency_ns) = match inode_and_latency {
        Ok(inode_and_latency) => inode_and_latency,
        Err(errno) => return errno_result(errno),
    };
    pause(latency_ns);
    borrow_world(|world| match world.disks.file_content_mut(inode) {
        Ok(content) => content.finish_flush(),
        Err(_) => drop(world.disks.flush_dir(inode)),
    });
    0
}

fn flock(fd: i32, operation: i32) -> SyscallResult {
    borrow_world(
        |world| match (inode_of_fd(world, fd), world.descriptors.find(fd)) {
            (Ok(inode), Some(file_id)) => {
                world
                    .disks
                    .flock(inode, file_id, operation & libc::LOCK_UN == 0)
                    as SyscallResult
            }
            _ => errno_result(libc::EBADF),
        },
    )
}

/// Returns the inode's mode, size in bytes, link count, and modification time in nanoseconds.
fn inode_attributes(world: &mut World, inode: u64) -> Result<(u32, u64, u64, u64), i32> {
    let inode_info = world.disks.get(inode)?;
    Ok(match &inode_info.kind {
        disk::InodeKind::File(content) => (
            libc::S_IFREG | 0o600,
            content.len,
            inode_info.link_count,
            inode_info.modified_at,
        ),
        disk::InodeKind::Directory(_) => (libc::S_IFDIR | 0o700, 4096, 2, inode_info.modified_at),
    })
}

fn stat(world: &mut World, inode: u64, out_address: usize) -> Result<usize, i32> {
    let (mode, size, link_count, modified_at) = inode_attributes(world, inode)?;
    let mut buf: libc::stat = user::zeroed();
    (buf.st_dev, buf.st_ino, buf.st_mode, buf.st_nlink) = (1, inode, mode, link_count);
    (buf.st_size, buf.st_blksize, buf.st_blocks) = (size as i64, 4096, size.div_ceil(512) as i64);
    buf.st_mtime = (modified_at / 1_000_000_000) as i64;
    user::write_value(out_address, buf);
    Ok(0)
}

fn statx(world: &mut World, inode: u64, out_address: usize) -> Result<usize, i32> {
    let (mode, size, link_count, modified_at) = inode_attributes(world, inode)?;
    let mut buf: libc::statx = user::zeroed();
    (buf.stx_mask, buf.stx_dev_minor, buf.stx_ino) = (libc::STATX_BASIC_STATS, 1, inode);
    (buf.stx_mode, buf.stx_nlink, buf.stx_size) = (mode as u16, link_count as u32, size);
    (buf.stx_blksize, buf.stx_blocks) = (4096, size.div_ceil(512));
    buf.stx_mtime.tv_sec = (modified_at / 1_000_000_000) as i64;
    user::write_value(out_address, buf);
    Ok(0)
}

fn statfs(world: &mut World, _: u64, out_address: usize) -> Result<usize, i32> {
    let mut buf: libc::statfs = user::zeroed();
    (buf.f_bsize, buf.f_frsize, buf.f_namelen) = (4096, 4096, NAME_BYTES_MAX as i64);
    let is_full = world.disks.faults.get(&world.machine()) == Some(&disk::DiskFault::Full);
    let (blocks, free_blocks) = (
        CAPACITY_BYTES / 4096,
        if is_full { 0 } else { CAPACITY_BYTES / 4096 },
    );
    (buf.f_blocks, buf.f_bfree, buf.f_bavail) = (blocks, free_blocks, free_blocks);
    user::write_value(out_address, buf);
    Ok(0)
}

/// Implements `getdents64`: returns as many entries as fit in the buffer.
fn getdents(fd: i32, out_address: usize, buffer_len: usize) -> SyscallResult {
    const DIRENT_HEADER_BYTES: usize = 19;
    to_syscall_result(borrow_world(|world| {
        let inode = inode_of_fd(world, fd)?;
        let dir_entries: Vec<(String, u64)> = world
            .disks
            .dir(inode)?
            .entries
            .iter()
            .map(|(name, inode)| (name.clone(), *inode))
            .collect();
        let file_id = world.descriptors.find(fd).ok_or(libc::EBADF)?;
        let Some(FileKind::File { position, .. }) =
            world.descriptors.get(file_id).map(|file| &mut file.kind)
        else {
            return Err(libc::ENOTDIR);
        };
        let (mut filled_bytes, mut next_index) = (0, *position);
        let mut dirents = Vec::new();
        for (name, inode) in dir_entries.iter().skip(next_index as usize) {
            let record_len = (DIRENT_HEADER_BYTES + name.len() + 1).next_multiple_of(8);
            if filled_bytes + record_len > buffer_len {
                break;
            }
            next_index += 1;
            dirents.push((filled_bytes, record_len, name, *inode, next_index));
            filled_bytes += record_len;
        }
        *position = next_index;
        for (offset, record_len, name, inode, next_index) in dirents {
            let is_dir = world.disks.dir(inode).is_ok();
            let entry = user::bytes_mut(out_address + offset, record_len);
            entry.fill(0);
            entry[..8].copy_from_slice(&inode.to_le_bytes());
            entry[8..16].copy_from_slice(&next_index.to_le_bytes());
            entry[16..18].copy_from_slice(&(record_len as u16).to_le_bytes());
            entry[18] = if is_dir { libc::DT_DIR } else { libc::DT_REG };
            entry[DIRENT_HEADER_BYTES..DIRENT_HEADER_BYTES + name.len()]
                .copy_from_slice(name.as_bytes());
        }
        Ok(filled_bytes)
    }))
}

fn mkdir(dirfd: i32, path_address: usize) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir = inode_of_fd(world, dirfd)?;
        let entry = world.disks.resolve(base_dir, user::c_str(path_address))?;
        if entry.inode.is_some() {
            return Err(libc::EEXIST);
        }
        let inode = world.disks.create_inode(
            disk::InodeKind::Directory(disk::Directory::default()),
            entry.dir,
        );
        world
            .disks
            .update_entries(entry.dir, &[(entry.name, Some(inode))])?;
        Ok(0)
    }))
}

fn remove(dirfd: i32, path_address: usize, is_dir: bool) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let base_dir = inode_of_fd(world, dirfd)?;
        let entry = world.disks.resolve(base_dir, user::c_str(path_address))?;
        let inode = entry.inode.ok_or(libc::ENOENT)?;
        match (world.disks.dir(inode), is_dir) {
            (Ok(dir), true) if !dir.entries.is_empty() => return Err(libc::ENOTEMPTY),
            (Ok(_), false) => return Err(libc::EISDIR),
            (Err(_), true) => return Err(libc::ENOTDIR),
            _ => {}
        }
        world.disks.get(inode)?.link_count -= 1;
        world
            .disks
            .update_entries(entry.dir, &[(entry.name, None)])?;
        Ok(0)
    }))
}

fn rename(source: (i32, usize), destination: (i32, usize), flags: u32) -> SyscallResult {
    to_syscall_result(borrow_world(|world| {
        let (old_base_dir, new_base_dir) = (
            inode_of_fd(world, source.0)?,
            inode_of_fd(world, destination.0)?,
        );
        let old_entry = world.disks.resolve(old_base_dir, user::c_str(source.1))?;
        let new_entry = world
            .disks
            .resolve(new_base_dir, user::c_str(destination.1))?;
        let inode = old_entry.inode.ok_or(libc::ENOENT)?;
        if let Some(replaced_inode) = new_entry
            .inode
            .filter(|existing_inode| *existing_inode != inode)
        {
            if flags & libc::RENAME_NOREPLACE != 0 {
                return Err(libc::EEXIST);
            }
            world.disks.get(replaced_inode)?.link_count -= 1;
        }
        if old_entry.dir == new_entry.dir {
            world.disks.update_entries(
                old_entry.dir,
                &[(old_entry.name, None), (new_entry.name, Some(inode))],
            )?;
        } else {
            world
                .disks
                .update_entries(new_entry.dir, &[(new_entry.name, Some(inode))])?;
            world
                .disks
                .update_entries(old_entry.dir, &[(old_entry.name, None)])?;
        }
        Ok(0)
    }))
}
