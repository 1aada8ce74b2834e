//! A [`Disk`] backed by one directory of a real file system. Uses `O_DIRECT` if the file system
//! supports it, and `io_uring` for reads if the kernel supports it. Support for both is probed
//! once, when the directory is opened.
//!
//! Invariant: no error is swallowed, and a failed flush is never retried. The kernel drops the
//! pages that it could not write, so a second flush would falsely succeed.

use super::ring::ReadRing;
use super::{BLOCK_BYTES, Disk, FileIdentity, IoEngine, IoMode, Read};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum number of parts per vectored write (`IOV_MAX` is 1024).
const PARTS_PER_PWRITEV_MAX: usize = 512;
const SHARD_INDEX_DIR: &str = "index";
const DIRECT_IO_PROBE_FILE: &str = ".probe";

/// A directory on a real file system.
pub struct RealDisk {
    dir: PathBuf,
    io_mode: IoMode,
}

/// An open file of a [`RealDisk`].
pub struct RealFile(File);

/// One thread's I/O engine.
pub struct RealEngine {
    ring: Option<ReadRing>,
    is_direct: bool,
}

impl RealDisk {
    /// Opens the directory, and probes its I/O mode.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let io_mode = IoMode {
            is_direct: probe_direct_io(dir)?,
            uses_io_uring: ReadRing::new().is_some(),
        };
        Ok(Self {
            dir: dir.to_owned(),
            io_mode,
        })
    }

    /// Opens the directory without `O_DIRECT` or `io_uring`, even if they are supported.
    pub fn open_buffered(dir: &Path) -> io::Result<Self> {
        dir.read_dir()
            .map_err(|error| add_path_to_permission_error(dir, error))?;
        Ok(Self {
            dir: dir.to_owned(),
            io_mode: IoMode {
                is_direct: false,
                uses_io_uring: false,
            },
        })
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<RealFile> {
        let direct_flag = if self.io_mode.is_direct {
            OFlags::DIRECT
        } else {
            OFlags::empty()
        };
        open_read_write(&self.dir.join(name), flags | direct_flag).map(RealFile)
    }
}

impl Disk for RealDisk {
    type File = RealFile;
    type IoEngine = RealEngine;

    fn create(&self, name: &str) -> io::Result<RealFile> {
        self.open_file(name, OFlags::CREATE | OFlags::EXCL)
    }
    fn open(&self, name: &str) -> io::Result<RealFile> {
        self.open_file(name, OFlags::empty())
    }
    fn length(&self, file: &RealFile) -> io::Result<u64> {
        Ok(file.0.metadata()?.len())
    }
    fn truncate(&self, file: &RealFile, length_bytes: u64) -> io::Result<()> {
        file.0.set_len(length_bytes)
    }
    fn lock(&self, file: &RealFile) -> io::Result<()> {
        file.0.try_lock().map_err(io::Error::from)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        let entry_file_name = |entry: io::Result<std::fs::DirEntry>| {
            Ok(entry?.file_name().to_string_lossy().into_owned())
        };
        self.dir
            .read_dir()
            .map_err(|error| add_path_to_permission_error(&self.dir, error))?
            .map(entry_file_name)
            .collect()
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }
    fn flush_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }
    fn identity(&self, name: &str) -> io::Result<FileIdentity> {
        let path = self.dir.join(name);
        let metadata =
            std::fs::metadata(&path).map_err(|error| add_path_to_permission_error(&path, error))?;
        Ok(FileIdentity {
            device_id: metadata.dev(),
            inode: metadata.ino(),
            link_count: metadata.nlink(),
        })
    }
    fn free_bytes(&self) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(&self.dir)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }
    fn index_dir(&self) -> PathBuf {
        self.dir.join(SHARD_INDEX_DIR)
    }
    fn new_engine(&self) -> io::Result<RealEngine> {
        let ring = if self.io_mode.uses_io_uring {
            ReadRing::new()
        } else {
            None
        };
        Ok(RealEngine {
            ring,
            is_direct: self.io_mode.is_direct,
        })
    }
    fn io_mode(&self) -> IoMode {
        self.io_mode
    }
}

impl IoEngine for RealEngine {
    type File = RealFile;

    fn write(&mut self, file: &RealFile, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let is_aligned = |part: &&[u8]| {
            part.len().is_multiple_of(BLOCK_BYTES)
                && part.as_ptr().addr().is_multiple_of(BLOCK_BYTES)
        };
        if self.is_direct
            && !(offset.is_multiple_of(BLOCK_BYTES as u64) && parts.iter().all(is_aligned))
        {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                "the offset, length or buffer address of an O_DIRECT write is not block-aligned",
            ));
        }
        write_all_at(&file.0, offset, parts)
    }

    fn allocate(&mut self, file: &RealFile, start: u64, end: u64) -> io::Result<()> {
        let fallocate =
            || rustix::fs::fallocate(&file.0, FallocateFlags::empty(), start, end - start);
        match rustix::io::retry_on_intr(fallocate) {
            Err(rustix::io::Errno::OPNOTSUPP) => Err(ErrorKind::Unsupported.into()),
            result => Ok(result?),
        }
    }

    fn read(&mut self, reads: &mut [Read<'_, RealFile>]) {
        match (&mut self.ring, reads) {
            (Some(ring), reads) if reads.len() > 1 => {
                let mut ranges: Vec<_> = reads
                    .iter_mut()
                    .map(|read| super::ring::ReadRange {
                        file: &read.file.0,
                        offset: read.offset,
                        buffer: &mut *read.buffer,
                        result: &mut read.result,
                    })
                    .collect();
                ring.read(&mut ranges);
            }
            (_, reads) => {
                for read in reads {
                    read.result = read.file.0.read_exact_at(read.buffer, read.offset);
                }
            }
        }
    }

    fn flush(&mut self, file: &RealFile) -> io::Result<()> {
        file.0.sync_data()
    }
}

/// Writes all parts, continuing after short writes.
fn write_all_at(file: &File, mut offset: u64, mut parts: &[&[u8]]) -> io::Result<()> {
    let mut first_part_written_bytes = 0;
    while let Some(first_part) = parts.first() {
        let mut slices = vec![IoSlice::new(
            first_part
                .get(first_part_written_bytes..)
                .unwrap_or_default(),
        )];
        slices.extend(
            parts
                .iter()
                .skip(1)
                .take(PARTS_PER_PWRITEV_MAX - 1)
                .map(|part| IoSlice::new(part)),
        );
        let mut written_bytes = match rustix::io::pwritev(file, &slices, offset) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written_bytes) => written_bytes,
            Err(rustix::io::Errno::INTR) => continue,
            Err(error) => return Err(error.into()),
        };
        offset += written_bytes as u64;
        written_bytes += first_part_written_bytes;
        first_part_written_bytes = 0;
        while let Some(first_part) = parts.first() {
            if written_bytes < first_part.len() {
                first_part_written_bytes = written_bytes;
                break;
            }
            written_bytes -= first_part.len();
            parts = parts.split_first().map_or(&[], |(_, rest)| rest);
        }
    }
    Ok(())
}

fn open_read_write(path: &Path, flags: OFlags) -> io::Result<File> {
    let mode = Mode::RUSR | Mode::WUSR;
    let result = rustix::fs::open(path, flags | OFlags::RDWR | OFlags::CLOEXEC, mode);
    result
        .map(File::from)
        .map_err(|error| add_path_to_permission_error(path, error.into()))
}

/// Adds the path to permission errors, so that the operator knows which file to fix.
fn add_path_to_permission_error(path: &Path, error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::PermissionDenied => io::Error::new(
            ErrorKind::PermissionDenied,
            format!("{}: {error}", path.display()),
        ),
        _ => error,
    }
}

/// Returns whether the directory supports block writes with `O_DIRECT`.
fn probe_direct_io(dir: &Path) -> io::Result<bool> {
    let path = dir.join(DIRECT_IO_PROBE_FILE);
    let result = open_read_write(&path, OFlags::CREATE | OFlags::DIRECT)
        .and_then(|file| write_all_at(&file, 0, &[&super::AlignedBuffer::zeroed(BLOCK_BYTES)]));
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    interpret_probe_result(result)
}

/// Returns whether the probe write shows that `O_DIRECT` is supported. On a full disk the probe is
/// inconclusive, and this returns false. The disk then uses buffered I/O until it is reopened.
fn interpret_probe_result(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(false),
        Err(error) => match error.kind() {
            ErrorKind::InvalidInput | ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                Ok(false)
            }
            _ => Err(error),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_can_be_opened() {
        let interpret_errno =
            |errno| interpret_probe_result(Err(io::Error::from_raw_os_error(errno))).ok();
        assert_eq!(
            [libc::ENOSPC, libc::EDQUOT, libc::EINVAL].map(interpret_errno),
            [Some(false); 3]
        );
        assert_eq!(
            (
                interpret_errno(libc::EIO),
                interpret_probe_result(Ok(())).ok()
            ),
            (None, Some(true))
        );
    }
}
