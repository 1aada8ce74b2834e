//! The I/O abstraction under the shard store: a directory of files, written in whole blocks and
//! flushed explicitly.
//!
//! A [`Disk`] knows nothing of shards or segments, never retries, and hides no errors. Data from
//! [`IoEngine::write`] is durable only after a later [`IoEngine::flush`] of that file has returned.
//! A new file's name is durable only after [`Disk::flush_dir`].
//!
//! [`RealDisk`] uses a file system. [`FaultyDisk`] is in memory, and can drop, tear, delay or fail
//! operations on demand.

// Two modules need unsafe code. `ring` passes raw buffer addresses to io_uring, and `aligned`
// allocates block-aligned buffers manually.
#![allow(unsafe_code)]

mod aligned;
mod faulty;
mod real;
mod ring;

pub use aligned::AlignedBuffer;
pub use faulty::{DiskOp, Faults, FaultyDisk};
pub use real::{RealDisk, RealEngine, RealFile};

use std::io;
use std::path::{Path, PathBuf};

/// Alignment of disk I/O. The file offset, length and buffer address of every read and write must
/// be a multiple of this.
pub const BLOCK_BYTES: usize = tenfour_types::limits::RECORD_ALIGN_BYTES;

/// A directory of files on one disk.
pub trait Disk: Send + Sync + 'static {
    /// An open file.
    type File: Send + Sync + 'static;
    /// The per-thread I/O engine.
    type IoEngine: IoEngine<File = Self::File>;

    /// Creates an empty file; fails if it exists. Its name is durable after [`Disk::flush_dir`].
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens a file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Returns a file's length in bytes.
    fn length(&self, file: &Self::File) -> io::Result<u64>;
    /// Shortens a file to `length_bytes`. The new length is durable after [`IoEngine::flush`].
    fn truncate(&self, file: &Self::File, length_bytes: u64) -> io::Result<()>;
    /// Takes an exclusive lock on `file`. Until the file is closed, the lock keeps other processes
    /// from using this disk.
    fn lock(&self, file: &Self::File) -> io::Result<()>;
    /// Returns the names of the directory's files and subdirectories.
    fn list(&self) -> io::Result<Vec<String>>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable (`fsync` of the directory).
    fn flush_dir(&self) -> io::Result<()>;
    /// Returns the identity of the file that `name` *currently* refers to; fails if there is none.
    fn identity(&self, name: &str) -> io::Result<FileIdentity>;
    /// Bytes that can still be allocated.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Returns the directory of the shard index, the database that records where each shard is
    /// stored. The index's files are not guaranteed to be durable.
    fn index_dir(&self) -> PathBuf;
    /// Returns the disk's directory, for use in log and error messages.
    fn dir(&self) -> PathBuf {
        self.index_dir()
            .parent()
            .map(Path::to_owned)
            .unwrap_or_default()
    }
    /// Creates an I/O engine for the calling thread.
    fn new_engine(&self) -> io::Result<Self::IoEngine>;
    /// Returns the I/O mode, which is logged and shown by `tenfour status`.
    fn io_mode(&self) -> IoMode;
}

/// Performs one thread's reads, writes and flushes on the files of a [`Disk`].
pub trait IoEngine: Send {
    /// An open file of the engine's disk.
    type File;
    /// Writes `parts` contiguously at `offset`. After an error, the range's contents are undefined.
    /// Lengths, offset and addresses must be multiples of [`BLOCK_BYTES`].
    fn write(&mut self, file: &Self::File, offset: u64, parts: &[&[u8]]) -> io::Result<()>;
    /// Extends the file with `fallocate`. `start` is the file's current length, and `end` its new
    /// length. The new range reads as zeroes, although no zeroes are written. Fails with
    /// `Unsupported` if the file system lacks `fallocate`.
    fn allocate(&mut self, file: &Self::File, start: u64, end: u64) -> io::Result<()>;
    /// Performs all `reads`, and stores each outcome in that read's `result`. A read either fills
    /// its whole buffer or fails. Reading beyond the end of the file fails with `UnexpectedEof`.
    fn read(&mut self, reads: &mut [Read<'_, Self::File>]);
    /// Makes what was written to the file durable (`fdatasync`).
    fn flush(&mut self, file: &Self::File) -> io::Result<()>;
}

/// A request to read one range of a file.
pub struct Read<'a, File> {
    pub file: &'a File,
    pub offset: u64,
    /// The destination; its length is the length of the read.
    pub buffer: &'a mut [u8],
    /// The outcome of the read, set by [`IoEngine::read`].
    pub result: io::Result<()>,
}

/// Identifies a file independently of its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileIdentity {
    /// The id of the device that holds the file system (`st_dev`).
    pub device_id: u64,
    pub inode: u64,
    /// Number of hard links.
    pub link_count: u64,
}

/// A disk's I/O mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IoMode {
    /// Whether I/O bypasses the page cache (`O_DIRECT`).
    pub is_direct: bool,
    /// Whether reads run concurrently through `io_uring`.
    pub uses_io_uring: bool,
}

/// Zeroes the range from `start` to `end` with one vectored write. Every part of that write points
/// to `zero_buffer`.
pub(crate) fn write_zeroes<E: IoEngine>(
    engine: &mut E,
    file: &E::File,
    zero_buffer: &AlignedBuffer,
    start: u64,
    end: u64,
) -> io::Result<()> {
    let mut parts: Vec<&[u8]> = Vec::new();
    let mut remaining_bytes = end.saturating_sub(start);
    while remaining_bytes > 0 {
        let part_len = remaining_bytes.min(zero_buffer.len() as u64);
        parts.push(zero_buffer.get(..part_len as usize).unwrap_or_default());
        remaining_bytes -= part_len;
    }
    engine.write(file, start, &parts)
}

pub(crate) fn read_one_range<E: IoEngine>(
    engine: &mut E,
    file: &E::File,
    offset: u64,
    buffer: &mut [u8],
) -> io::Result<()> {
    let mut reads = [Read {
        file,
        offset,
        buffer,
        result: Ok(()),
    }];
    engine.read(&mut reads);
    let [Read { result, .. }] = reads;
    result
}
