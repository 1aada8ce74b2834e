//! An in-memory disk with fault injection, for tests.
//!
//! The disk tracks flushed and unflushed data separately. [`FaultyDisk::after_power_cut`] returns
//! the disk as a power cut would leave it. Flushed data and flushed directory entries survive. A
//! seed decides which unflushed blocks survive too.
//!
//! As on Linux, the data of a failed flush never becomes durable, although the next flush succeeds.

use super::{BLOCK_BYTES, Disk, FileIdentity, IoEngine, IoMode, Read};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval at which a delayed flush checks whether `flush_delay` was lowered.
const FAULT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An in-memory disk. Clones share its state.
#[derive(Clone)]
pub struct FaultyDisk {
    state: Arc<Mutex<FaultyDiskState>>,
    index_dir: PathBuf,
}

/// An open file of a [`FaultyDisk`], identified by its inode number. The file stays usable after it
/// is unlinked.
pub struct FaultyFile(u64);

/// The faults to inject.
#[derive(Clone, Copy, Default, Debug)]
pub struct Faults {
    /// After this many more flushes, the next flush fails and loses its data.
    pub flushes_before_failure: Option<u32>,
    /// After this many more writes, every write fails with `EIO`.
    pub writes_before_failure: Option<u32>,
    /// After this many more writes, the next write stores half of its data and then fails with
    /// `EIO`.
    pub writes_before_torn_write: Option<u32>,
    /// After this many more writes, the next write is acknowledged but dropped, so the old data
    /// remains even after a flush.
    pub writes_before_lost_write: Option<u32>,
    /// Every read fails with `EIO`.
    pub fail_reads: bool,
    /// Reads that touch this offset, in any file, fail with `EIO`.
    pub unreadable_offset: Option<u64>,
    /// A pair `(segment_number_limit, read_count)`. The next `read_count` reads of segment files
    /// fail with `EIO`. Segment files are the numbered files that hold shards. Only those numbered
    /// below `segment_number_limit` are affected.
    pub fail_segment_reads: (u32, u32),
    /// The next operation of this kind panics, to simulate a bug.
    pub panic_on: Option<DiskOp>,
    /// Duration of each flush. Lowering it also shortens flushes in progress.
    pub flush_delay: Duration,
    /// Duration of each batch of reads.
    pub read_delay: Duration,
    /// The disk's size. A write fails with `ENOSPC` if the files would then exceed this size in
    /// total.
    pub capacity_bytes: Option<u64>,
}

/// The operations in which a [`FaultyDisk`] can inject a panic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskOp {
    /// [`Disk::create`].
    Create,
    /// [`IoEngine::write`].
    Write,
    /// [`IoEngine::read`].
    Read,
}

#[derive(Default)]
struct FaultyDiskState {
    inodes_by_name: BTreeMap<String, u64>,
    durable_inodes_by_name: BTreeMap<String, u64>,
    files_by_inode: BTreeMap<u64, FileContents>,
    last_inode: u64,
    is_dir_removed: bool,
    faults: Faults,
    write_count: u64,
    flush_count: u64,
    read_count: u64,
}

#[derive(Clone, Default)]
struct FileContents {
    durable_bytes: Vec<u8>,
    visible_bytes: Vec<u8>,
    /// Offsets of blocks that were written and not flushed.
    dirty_block_offsets: std::collections::BTreeSet<usize>,
}

impl FaultyDisk {
    /// Creates an empty disk. `index_dir` must be a real directory. It holds the shard index, whose
    /// I/O does not go through the `Disk` trait.
    pub fn new(index_dir: &Path) -> Self {
        Self {
            state: Arc::default(),
            index_dir: index_dir.to_owned(),
        }
    }

    /// Replaces the injected faults.
    pub fn set_faults(&self, faults: Faults) {
        self.state.lock().faults = faults;
    }

    /// Returns the numbers of writes and flushes so far.
    pub fn write_and_flush_counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.write_count, state.flush_count)
    }

    /// Returns the number of reads so far. Each range in a batch counts as one read.
    pub fn read_count(&self) -> u64 {
        self.state.lock().read_count
    }

    /// Returns a copy of this disk as a power cut would leave it. `seed` decides which unflushed
    /// blocks survive. With seed 0, none of them survives.
    pub fn after_power_cut(&self, seed: u64, index_dir: &Path) -> Self {
        let state = self.state.lock();
        let mut rng_state = seed;
        let mut files_by_inode = state.files_by_inode.clone();
        for file in files_by_inode.values_mut() {
            for offset in std::mem::take(&mut file.dirty_block_offsets) {
                // Use splitmix64, so that the same seed always gives the same result.
                rng_state = rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
                let random_bits =
                    (rng_state ^ (rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                if (random_bits ^ (random_bits >> 31)) & 1 == 1 && seed != 0 {
                    file.persist_block(offset);
                }
            }
            file.visible_bytes.clone_from(&file.durable_bytes);
        }
        let inodes_by_name = state.durable_inodes_by_name.clone();
        let last_inode = state.last_inode;
        let durable_inodes_by_name = inodes_by_name.clone();
        let new_state = FaultyDiskState {
            inodes_by_name,
            durable_inodes_by_name,
            files_by_inode,
            last_inode,
            ..FaultyDiskState::default()
        };
        Self {
            state: Arc::new(Mutex::new(new_state)),
            index_dir: index_dir.to_owned(),
        }
    }

    /// Returns a copy of this disk as a process crash would leave it. All writes are visible, but
    /// unflushed ones are still not durable.
    pub fn after_process_crash(&self, index_dir: &Path) -> Self {
        let state = self.state.lock();
        let new_state = FaultyDiskState {
            inodes_by_name: state.inodes_by_name.clone(),
            durable_inodes_by_name: state.durable_inodes_by_name.clone(),
            files_by_inode: state.files_by_inode.clone(),
            last_inode: state.last_inode,
            ..FaultyDiskState::default()
        };
        Self {
            state: Arc::new(Mutex::new(new_state)),
            index_dir: index_dir.to_owned(),
        }
    }

    /// Removes the disk's directory, as `rm -r` or a lost mount would. Open files stay usable.
    pub fn remove_dir(&self) {
        let mut state = self.state.lock();
        state.is_dir_removed = true;
        state.inodes_by_name.clear();
    }

    /// Silently corrupts a file by applying `corrupt` to its contents.
    pub fn corrupt_file(&self, name: &str, corrupt: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state.lock();
        let inode = state.inodes_by_name.get(name).copied();
        if let Some(file) = inode.and_then(|inode| state.files_by_inode.get_mut(&inode)) {
            corrupt(&mut file.visible_bytes);
            file.durable_bytes.clone_from(&file.visible_bytes);
            file.dirty_block_offsets.clear();
        }
    }

    pub fn file_names(&self) -> Vec<String> {
        self.state.lock().inodes_by_name.keys().cloned().collect()
    }
}

impl FileContents {
    /// Makes one written block durable.
    fn persist_block(&mut self, offset: usize) {
        let end = (offset + BLOCK_BYTES).min(self.visible_bytes.len());
        if self.durable_bytes.len() < end {
            self.durable_bytes.resize(end, 0);
        }
        if let (Some(durable_block), Some(written_block)) = (
            self.durable_bytes.get_mut(offset..end),
            self.visible_bytes.get(offset..end),
        ) {
            durable_block.copy_from_slice(written_block);
        }
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.visible_bytes.len() < end {
            self.visible_bytes.resize(end, 0);
        }
        if let Some(destination) = self.visible_bytes.get_mut(offset..end) {
            destination.copy_from_slice(bytes);
        }
        self.dirty_block_offsets
            .extend((offset..end).step_by(BLOCK_BYTES));
    }
}

impl FaultyDiskState {
    fn panic_if_injected(&mut self, operation: DiskOp) {
        if self.faults.panic_on == Some(operation) {
            self.faults.panic_on = None;
            std::panic::panic_any("injected disk panic");
        }
    }

    fn find_inode(&self, name: &str) -> io::Result<u64> {
        self.inodes_by_name
            .get(name)
            .copied()
            .ok_or_else(|| ErrorKind::NotFound.into())
    }
}

/// Counts one operation towards a one-shot fault, and returns whether the fault fires now. The
/// fault fires if `countdown` is already 0. `countdown` is then reset to `None`.
fn count_down_to_fault(countdown: &mut Option<u32>) -> bool {
    match countdown {
        Some(0) => {
            *countdown = None;
            true
        }
        Some(remaining) => {
            *remaining -= 1;
            false
        }
        None => false,
    }
}

fn eio_error() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

impl Disk for FaultyDisk {
    type File = FaultyFile;
    type IoEngine = FaultyDisk;

    fn create(&self, name: &str) -> io::Result<FaultyFile> {
        let mut state = self.state.lock();
        state.panic_if_injected(DiskOp::Create);
        if state.is_dir_removed {
            return Err(ErrorKind::NotFound.into());
        }
        if state.inodes_by_name.contains_key(name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        state.last_inode += 1;
        let inode = state.last_inode;
        state.inodes_by_name.insert(name.to_owned(), inode);
        state.files_by_inode.insert(inode, FileContents::default());
        Ok(FaultyFile(inode))
    }
    fn open(&self, name: &str) -> io::Result<FaultyFile> {
        self.state.lock().find_inode(name).map(FaultyFile)
    }
    fn truncate(&self, file: &FaultyFile, length_bytes: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let new_len = length_bytes as usize;
        let contents = state
            .files_by_inode
            .get_mut(&file.0)
            .ok_or_else(eio_error)?;
        // Truncate `durable_bytes` too: a file system may persist the new length without a flush.
        contents.visible_bytes.truncate(new_len);
        contents.durable_bytes.truncate(new_len);
        contents
            .dirty_block_offsets
            .retain(|offset| *offset < new_len);
        Ok(())
    }
    fn length(&self, file: &FaultyFile) -> io::Result<u64> {
        let state = self.state.lock();
        state
            .files_by_inode
            .get(&file.0)
            .map(|file| file.visible_bytes.len() as u64)
            .ok_or_else(eio_error)
    }
    fn lock(&self, _file: &FaultyFile) -> io::Result<()> {
        Ok(())
    }
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.file_names())
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.find_inode(name)?;
        state.inodes_by_name.remove(name);
        Ok(())
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let inode = state.find_inode(from)?;
        state.inodes_by_name.remove(from);
        state.inodes_by_name.insert(to.to_owned(), inode);
        Ok(())
    }
    fn flush_dir(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.durable_inodes_by_name = state.inodes_by_name.clone();
        Ok(())
    }
    fn identity(&self, name: &str) -> io::Result<FileIdentity> {
        Ok(FileIdentity {
            device_id: 1,
            inode: self.state.lock().find_inode(name)?,
            link_count: 1,
        })
    }
    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.state.lock();
        let used_bytes: u64 = state
            .inodes_by_name
            .values()
            .filter_map(|inode| state.files_by_inode.get(inode))
            .map(|file| file.visible_bytes.len() as u64)
            .sum();
        Ok(state
            .faults
            .capacity_bytes
            .unwrap_or(1 << 50)
            .saturating_sub(used_bytes))
    }
    fn index_dir(&self) -> PathBuf {
        self.index_dir.clone()
    }
    fn new_engine(&self) -> io::Result<FaultyDisk> {
        Ok(self.clone())
    }
    fn io_mode(&self) -> IoMode {
        IoMode {
            is_direct: true,
            uses_io_uring: false,
        }
    }
}

impl IoEngine for FaultyDisk {
    type File = FaultyFile;

    fn write(&mut self, file: &FaultyFile, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let free_bytes = Disk::free_bytes(self)?;
        let mut state = self.state.lock();
        let total_bytes: usize = parts.iter().map(|part| part.len()).sum();
        if !(offset as usize).is_multiple_of(BLOCK_BYTES)
            || !total_bytes.is_multiple_of(BLOCK_BYTES)
        {
            return Err(ErrorKind::InvalidInput.into());
        }
        state.panic_if_injected(DiskOp::Write);
        state.write_count += 1;
        if state.faults.writes_before_failure == Some(0) {
            return Err(eio_error());
        }
        if let Some(remaining) = &mut state.faults.writes_before_failure {
            *remaining -= 1;
        }
        if count_down_to_fault(&mut state.faults.writes_before_lost_write) {
            return Ok(());
        }
        let is_torn = count_down_to_fault(&mut state.faults.writes_before_torn_write);
        let contents = state
            .files_by_inode
            .get_mut(&file.0)
            .ok_or_else(eio_error)?;
        if (offset as usize + total_bytes).saturating_sub(contents.visible_bytes.len()) as u64
            > free_bytes
        {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let mut bytes = parts.concat();
        if is_torn {
            bytes.truncate((total_bytes / 2).next_multiple_of(BLOCK_BYTES));
        }
        contents.write(offset as usize, &bytes);
        if is_torn { Err(eio_error()) } else { Ok(()) }
    }

    fn allocate(&mut self, file: &FaultyFile, start: u64, end: u64) -> io::Result<()> {
        if end - start > Disk::free_bytes(self)? {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let mut state = self.state.lock();
        let visible_bytes = &mut state
            .files_by_inode
            .get_mut(&file.0)
            .ok_or_else(eio_error)?
            .visible_bytes;
        visible_bytes.resize(visible_bytes.len().max(end as usize), 0);
        Ok(())
    }

    fn read(&mut self, reads: &mut [Read<'_, FaultyFile>]) {
        let delay = self.state.lock().faults.read_delay;
        if !delay.is_zero() {
            std::thread::sleep(delay);
        }
        let mut state = self.state.lock();
        state.panic_if_injected(DiskOp::Read);
        let state = &mut *state;
        state.read_count += reads.len() as u64;
        for read in reads {
            let contents = state.files_by_inode.get(&read.file.0);
            let start = read.offset as usize;
            let byte_range = read.offset..read.offset + read.buffer.len() as u64;
            let mut is_unreadable = state
                .faults
                .unreadable_offset
                .is_some_and(|offset| byte_range.contains(&offset));
            let (segment_number_limit, remaining_failures) = &mut state.faults.fail_segment_reads;
            let is_failing_segment = |(name, inode): (&String, &u64)| {
                let segment_number = name
                    .strip_prefix("segment-")
                    .and_then(|number| number.parse().ok());
                *inode == read.file.0
                    && segment_number.is_some_and(|number: u32| number < *segment_number_limit)
            };
            if *remaining_failures > 0 && state.inodes_by_name.iter().any(is_failing_segment) {
                *remaining_failures -= 1;
                is_unreadable = true;
            }
            let stored_bytes = contents
                .and_then(|contents| contents.visible_bytes.get(start..start + read.buffer.len()));
            read.result = match stored_bytes {
                _ if state.faults.fail_reads || is_unreadable => Err(eio_error()),
                Some(bytes) => {
                    read.buffer.copy_from_slice(bytes);
                    Ok(())
                }
                None => Err(ErrorKind::UnexpectedEof.into()),
            };
        }
    }

    fn flush(&mut self, file: &FaultyFile) -> io::Result<()> {
        let started_at = Instant::now();
        loop {
            let delay = self.state.lock().faults.flush_delay;
            let Some(remaining_delay) = delay
                .checked_sub(started_at.elapsed())
                .filter(|remaining| !remaining.is_zero())
            else {
                break;
            };
            std::thread::sleep(remaining_delay.min(FAULT_POLL_INTERVAL));
        }
        let mut state = self.state.lock();
        state.flush_count += 1;
        let should_fail = count_down_to_fault(&mut state.faults.flushes_before_failure);
        let contents = state
            .files_by_inode
            .get_mut(&file.0)
            .ok_or_else(eio_error)?;
        let dirty_block_offsets = std::mem::take(&mut contents.dirty_block_offsets);
        if should_fail {
            return Err(eio_error());
        }
        for offset in dirty_block_offsets {
            contents.persist_block(offset);
        }
        Ok(())
    }
}
