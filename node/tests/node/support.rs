//! Shared test helpers for records, disks and waiting.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tenfour_erasure::{block_sums, crc64};
use tenfour_node::disk::{AlignedBuffer, Disk, FaultyDisk};
use tenfour_node::store::{
    FetchRange, Fetched, OpenError, Progress, ShardKey, Target, TargetSettings, Verified,
    fetch_buffer_bytes,
};
use tenfour_types::record::{ShardHeader, header_bytes, record_bytes, shard_digest};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{
    ClusterId, Epoch, LeaseId, MetaGroupId, NodeId, ShardIndex, StripeId, TargetId,
};

pub const TARGET: TargetId = TargetId(7);
pub const CLUSTER: ClusterId = ClusterId([9; 16]);
pub const NODE: NodeId = NodeId(3);

/// Returns a pseudo-random payload seeded by `number`.
pub fn payload(number: u64, bytes: usize) -> Vec<u8> {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut buffer = vec![0; bytes];
    for word in buffer.chunks_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_le_bytes()[..word.len()]);
    }
    buffer
}

pub fn header_for(number: u64, payload: &[u8], target: TargetId) -> ShardHeader {
    let stripe = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(5),
        counter: number,
    };
    let index = ShardIndex::new((number % 14) as usize).unwrap();
    let digest = shard_digest(stripe, index, payload.len() as u32, &block_sums(payload));
    ShardHeader {
        stripe,
        index,
        payload_bytes: payload.len() as u32,
        epoch: Epoch(1),
        target,
        digest,
    }
}

/// Writes a record, without the padding at its end, and returns its header and its length.
pub fn write_record(
    out: &mut [u8],
    number: u64,
    bytes: usize,
    target: TargetId,
) -> (ShardHeader, usize) {
    let payload = payload(number, bytes);
    let header = header_for(number, &payload, target);
    let start = header_bytes(bytes);
    assert!(header.write(&block_sums(&payload), crc64, &mut out[..start]));
    out[start..start + bytes].copy_from_slice(&payload);
    (header, start + bytes)
}

pub fn record(number: u64, bytes: usize) -> (Verified<AlignedBuffer>, ShardKey) {
    let mut memory = AlignedBuffer::zeroed(record_bytes(bytes));
    memory.fill(0xee);
    let (header, length) = write_record(&mut memory, number, bytes, TARGET);
    let key = ShardKey::from(&header);
    match Verified::verify(memory, length) {
        Ok(record) => (record, key),
        Err((_, error)) => panic!("a valid record was rejected: {error}"),
    }
}

pub fn key(number: u64, bytes: usize) -> ShardKey {
    ShardKey::from(&header_for(number, &payload(number, bytes), TARGET))
}

pub fn settings(segment_bytes: u32, segments: u64) -> TargetSettings {
    let capacity_bytes = u64::from(segment_bytes) * segments;
    TargetSettings {
        cluster: CLUSTER,
        node: NODE,
        target: TARGET,
        capacity_bytes,
        segment_bytes,
    }
}

pub type TestTarget = Target<AlignedBuffer>;

pub fn create<D: Disk>(disk: D, settings: TargetSettings) -> Result<TestTarget, OpenError> {
    Target::create(disk, settings, Arc::new(|_| {}))
}

pub fn open<D: Disk>(disk: D, settings: TargetSettings) -> Result<TestTarget, OpenError> {
    Target::open(disk, settings, Arc::new(|_| {}))
}

/// Opens a disk, reading at most `foreground_segments` unindexed segments before serving. The rest
/// are indexed in the background.
pub fn open_early<D: Disk>(
    disk: D,
    settings: TargetSettings,
    foreground_segments: usize,
) -> Result<TestTarget, OpenError> {
    Target::open_with_progress(
        disk,
        settings,
        Arc::new(|_| {}),
        &Progress::default(),
        foreground_segments,
    )
}

pub fn wait<T>(receiver: &Receiver<T>) -> T {
    receiver
        .recv_timeout(Duration::from_secs(15))
        .expect("timed out waiting for a response")
}

pub fn start_store(
    target: &TestTarget,
    number: u64,
    bytes: usize,
) -> Receiver<Result<(), ShardError>> {
    let (sender, receiver) = channel();
    let (record, _) = record(number, bytes);
    target.store(
        record,
        Box::new(move |outcome| {
            let _ = sender.send(outcome.result.map(drop));
        }),
    );
    receiver
}

pub fn store(target: &TestTarget, number: u64, bytes: usize) -> Result<(), ShardError> {
    wait(&start_store(target, number, bytes))
}

pub fn fetch_range(
    target: &TestTarget,
    key: ShardKey,
    offset: u32,
    bytes: u32,
) -> Result<Vec<u8>, ShardError> {
    let (sender, receiver) = channel();
    let memory = AlignedBuffer::zeroed(fetch_buffer_bytes(bytes as usize));
    let on_complete = move |result: Result<Fetched<AlignedBuffer>, (AlignedBuffer, ShardError)>| {
        let bytes = result
            .map(|fetched| fetched.memory[fetched.range].to_vec())
            .map_err(|(_, error)| error);
        drop(sender.send(bytes));
    };
    target.fetch(
        FetchRange { key, offset, bytes },
        memory,
        Box::new(on_complete),
    );
    wait(&receiver)
}

/// Fetches a whole shard and checks its contents.
pub fn fetch(target: &TestTarget, number: u64, bytes: usize) -> Result<(), ShardError> {
    let data = fetch_range(target, key(number, bytes), 0, bytes as u32)?;
    assert!(
        data == payload(number, bytes),
        "shard {number} has the wrong contents"
    );
    Ok(())
}

pub fn verify(target: &TestTarget, number: u64, bytes: usize) -> Result<(), ShardError> {
    wait(&start_verify(target, number, bytes))
}

pub fn start_verify(
    target: &TestTarget,
    number: u64,
    bytes: usize,
) -> Receiver<Result<(), ShardError>> {
    let (sender, receiver) = channel();
    target.verify(
        key(number, bytes),
        Box::new(move |result| {
            let _ = sender.send(result);
        }),
    );
    receiver
}

pub fn delete(target: &TestTarget, keys: Vec<ShardKey>) -> Result<(), ShardError> {
    let (sender, receiver) = channel();
    target.delete(
        keys,
        Box::new(move |result| {
            let _ = sender.send(result.map(drop));
        }),
    );
    wait(&receiver)
}

/// An empty in-memory disk, with a temporary directory for the index.
pub struct Fixture {
    pub disk: FaultyDisk,
    pub dir: tempfile::TempDir,
    pub index_dirs: u32,
}

impl Fixture {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index-0"));
        Self {
            disk,
            dir,
            index_dirs: 0,
        }
    }

    /// Simulates a power cut; `seed` decides which unflushed blocks survive. The index starts
    /// empty, or as a copy of `index_source`.
    pub fn cut_power(&mut self, seed: u64, index_from: Option<&Path>) {
        self.index_dirs += 1;
        let index = self.dir.path().join(format!("index-{}", self.index_dirs));
        if let Some(from) = index_from {
            copy_dir(from, &index);
        }
        self.disk = self.disk.after_power_cut(seed, &index);
    }

    /// Waits until zeroing ahead has finished, so that the next disk operation belongs to a record.
    pub fn wait_until_idle(&self) {
        wait_until_idle(&self.disk);
    }

    pub fn index_dir(&self) -> PathBuf {
        self.disk.index_dir()
    }
}

pub fn wait_until_idle(disk: &FaultyDisk) {
    wait_until_idle_for(disk, Duration::from_millis(30));
}

/// Waits until the disk has been idle for `idle_period`. Use a longer period where a descheduled
/// thread must not be mistaken for a finished one.
pub fn wait_until_idle_for(disk: &FaultyDisk, idle_period: Duration) {
    let mut counts = disk.counts();
    loop {
        std::thread::sleep(idle_period);
        if std::mem::replace(&mut counts, disk.counts()) == disk.counts() {
            return;
        }
    }
}

/// Removes the directory of an open disk, retrying if the store creates a file meanwhile.
pub fn remove_dir(dir: &Path) {
    while let Err(error) = std::fs::remove_dir_all(dir) {
        assert_eq!(
            error.kind(),
            std::io::ErrorKind::DirectoryNotEmpty,
            "{error}"
        );
    }
}

/// Runs an ignored test in its own process, isolating its process-wide changes. Returns its
/// standard output.
pub fn run_in_subprocess(test: &str, variables: &[(&str, &str)]) -> String {
    // Ignore SIGXFSZ, so that exceeding the file size limit returns an error.
    let mut shell = std::process::Command::new("sh");
    shell
        .args(["-c", "trap '' XFSZ; exec \"$@\"", "sh"])
        .arg(std::env::current_exe().unwrap());
    shell
        .args([test, "--exact", "--ignored", "--nocapture"])
        .envs(variables.iter().copied());
    String::from_utf8(shell.output().unwrap().stdout).unwrap()
}

pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}
