//! Shared test helpers for shard records, disks and waiting. A record is a shard's on-disk form: a
//! header, followed by the payload. A test shard's key and payload are derived from its number and
//! size.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tenfour_erasure::{block_sums, crc64};
use tenfour_node::disk::{AlignedBuffer, Disk, FaultyDisk};
use tenfour_node::store::{
    DiskSettings, DiskStore, FetchRange, FetchedBlocks, OpenError, ScanProgress, ShardKey,
    VerifiedRecord, fetch_buffer_bytes,
};
use tenfour_types::record::{ShardHeader, payload_offset_bytes, record_bytes, shard_digest};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{ClusterId, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, ShardIndex, StripeId};

pub const DISK_ID: DiskId = DiskId(7);
pub const CLUSTER: ClusterId = ClusterId([9; 16]);
pub const NODE: NodeId = NodeId(3);

/// Returns a pseudo-random payload that depends only on the arguments.
pub fn test_payload(seed: u64, payload_bytes: usize) -> Vec<u8> {
    let mut rng_state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut buffer = vec![0; payload_bytes];
    for word in buffer.chunks_mut(8) {
        rng_state ^= rng_state << 13;
        rng_state ^= rng_state >> 7;
        rng_state ^= rng_state << 17;
        word.copy_from_slice(&rng_state.to_le_bytes()[..word.len()]);
    }
    buffer
}

pub fn test_shard_header(shard_number: u64, payload: &[u8], disk: DiskId) -> ShardHeader {
    let stripe_id = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(5),
        counter: shard_number,
    };
    let shard_index = ShardIndex::new((shard_number % 14) as usize).unwrap();
    let digest = shard_digest(
        stripe_id,
        shard_index,
        payload.len() as u32,
        &block_sums(payload),
    );
    ShardHeader {
        stripe: stripe_id,
        index: shard_index,
        payload_bytes: payload.len() as u32,
        epoch: Epoch(1),
        disk,
        digest,
    }
}

/// Encodes a record into `out`, without the padding at its end. Returns the record's header and
/// length.
pub fn encode_record(
    out: &mut [u8],
    shard_number: u64,
    payload_bytes: usize,
    disk_id: DiskId,
) -> (ShardHeader, usize) {
    let payload = test_payload(shard_number, payload_bytes);
    let header = test_shard_header(shard_number, &payload, disk_id);
    let payload_offset = payload_offset_bytes(payload_bytes);
    assert!(header.write(&block_sums(&payload), crc64, &mut out[..payload_offset]));
    out[payload_offset..payload_offset + payload_bytes].copy_from_slice(&payload);
    (header, payload_offset + payload_bytes)
}

/// Builds a verified record for test shard `shard_number`, and returns it with its key.
pub fn build_verified_record(
    shard_number: u64,
    shard_bytes: usize,
) -> (VerifiedRecord<AlignedBuffer>, ShardKey) {
    let mut record_buffer = AlignedBuffer::zeroed(record_bytes(shard_bytes));
    record_buffer.fill(0xee);
    let (header, length) = encode_record(&mut record_buffer, shard_number, shard_bytes, DISK_ID);
    let key = ShardKey::from(&header);
    match VerifiedRecord::verify(record_buffer, length) {
        Ok(record) => (record, key),
        Err((_, error)) => panic!("a valid record was rejected: {error}"),
    }
}

pub fn shard_key(shard_number: u64, shard_bytes: usize) -> ShardKey {
    ShardKey::from(&test_shard_header(
        shard_number,
        &test_payload(shard_number, shard_bytes),
        DISK_ID,
    ))
}

pub fn test_disk_settings(segment_bytes: u32, segment_count: u64) -> DiskSettings {
    let capacity_bytes = u64::from(segment_bytes) * segment_count;
    DiskSettings {
        cluster: CLUSTER,
        node: NODE,
        disk_id: DISK_ID,
        capacity_bytes,
        segment_bytes,
    }
}

pub type TestStore = DiskStore<AlignedBuffer>;

pub fn create_disk_store<D: Disk>(disk: D, settings: DiskSettings) -> Result<TestStore, OpenError> {
    DiskStore::create(disk, settings, Arc::new(|_| {}))
}

pub fn open_disk_store<D: Disk>(disk: D, settings: DiskSettings) -> Result<TestStore, OpenError> {
    DiskStore::open(disk, settings, Arc::new(|_| {}))
}

/// Opens a disk store. If more than `foreground_segments_max` segments are unindexed, they are
/// indexed in the background (backfilled) while the disk serves requests.
pub fn open_with_backfill<D: Disk>(
    disk: D,
    settings: DiskSettings,
    foreground_segments_max: usize,
) -> Result<TestStore, OpenError> {
    DiskStore::open_with_progress(
        disk,
        settings,
        Arc::new(|_| {}),
        &ScanProgress::default(),
        foreground_segments_max,
    )
}

pub fn recv_with_timeout<T>(receiver: &Receiver<T>) -> T {
    receiver
        .recv_timeout(Duration::from_secs(15))
        .expect("timed out waiting for a response")
}

pub fn start_shard_write(
    disk_store: &TestStore,
    shard_number: u64,
    shard_bytes: usize,
) -> Receiver<Result<(), ShardError>> {
    let (sender, receiver) = channel();
    let (record, _) = build_verified_record(shard_number, shard_bytes);
    disk_store.store_record(
        record,
        Box::new(move |outcome| {
            let _ = sender.send(outcome.result.map(drop));
        }),
    );
    receiver
}

/// Stores test shard `shard_number`, and waits for the result.
pub fn store(
    disk_store: &TestStore,
    shard_number: u64,
    shard_bytes: usize,
) -> Result<(), ShardError> {
    recv_with_timeout(&start_shard_write(disk_store, shard_number, shard_bytes))
}

pub fn fetch_range(
    disk_store: &TestStore,
    key: ShardKey,
    offset: u32,
    length: u32,
) -> Result<Vec<u8>, ShardError> {
    let (sender, receiver) = channel();
    let fetch_buffer = AlignedBuffer::zeroed(fetch_buffer_bytes(length as usize));
    let on_complete =
        move |result: Result<FetchedBlocks<AlignedBuffer>, (AlignedBuffer, ShardError)>| {
            let data = result
                .map(|fetched| fetched.buffer[fetched.buffer_range].to_vec())
                .map_err(|(_, error)| error);
            drop(sender.send(data));
        };
    disk_store.fetch(
        FetchRange {
            key,
            offset,
            bytes: length,
        },
        fetch_buffer,
        Box::new(on_complete),
    );
    recv_with_timeout(&receiver)
}

/// Fetches a whole shard and checks its contents.
pub fn fetch_and_check(
    disk_store: &TestStore,
    shard_number: u64,
    shard_bytes: usize,
) -> Result<(), ShardError> {
    let data = fetch_range(
        disk_store,
        shard_key(shard_number, shard_bytes),
        0,
        shard_bytes as u32,
    )?;
    assert!(
        data == test_payload(shard_number, shard_bytes),
        "shard {shard_number} has the wrong contents"
    );
    Ok(())
}

pub fn verify_on_disk(
    disk_store: &TestStore,
    shard_number: u64,
    shard_bytes: usize,
) -> Result<(), ShardError> {
    recv_with_timeout(&start_verify(disk_store, shard_number, shard_bytes))
}

pub fn start_verify(
    disk_store: &TestStore,
    shard_number: u64,
    shard_bytes: usize,
) -> Receiver<Result<(), ShardError>> {
    let (sender, receiver) = channel();
    disk_store.verify(
        shard_key(shard_number, shard_bytes),
        Box::new(move |result| {
            let _ = sender.send(result);
        }),
    );
    receiver
}

pub fn delete_keys(disk_store: &TestStore, keys: Vec<ShardKey>) -> Result<(), ShardError> {
    let (sender, receiver) = channel();
    disk_store.delete(
        keys,
        Box::new(move |result| {
            let _ = sender.send(result.map(drop));
        }),
    );
    recv_with_timeout(&receiver)
}

/// An empty in-memory disk, with a temporary directory for the index.
pub struct DiskFixture {
    pub disk: FaultyDisk,
    pub dir: tempfile::TempDir,
    pub power_cut_count: u32,
}

impl DiskFixture {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(&dir.path().join("index-0"));
        Self {
            disk,
            dir,
            power_cut_count: 0,
        }
    }

    /// Simulates a power cut. `seed` decides which unflushed blocks survive. Afterwards the shard
    /// index is a copy of `index_source_dir`, or empty if that is `None`.
    pub fn cut_power(&mut self, seed: u64, index_source_dir: Option<&Path>) {
        self.power_cut_count += 1;
        let index_dir = self
            .dir
            .path()
            .join(format!("index-{}", self.power_cut_count));
        if let Some(source_dir) = index_source_dir {
            copy_dir(source_dir, &index_dir);
        }
        self.disk = self.disk.after_power_cut(seed, &index_dir);
    }

    /// Waits until the store has finished pre-zeroing segments in the background. The next disk
    /// operation is then one that the test causes.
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

/// Waits until the disk has had no write or flush for `idle_period`. With a short period, this may
/// return too early, while a storage thread is merely descheduled.
pub fn wait_until_idle_for(disk: &FaultyDisk, idle_period: Duration) {
    let mut io_counts = disk.write_and_flush_counts();
    loop {
        std::thread::sleep(idle_period);
        if std::mem::replace(&mut io_counts, disk.write_and_flush_counts())
            == disk.write_and_flush_counts()
        {
            return;
        }
    }
}

/// Removes the directory of an open disk, retrying if the store creates a file meanwhile.
pub fn remove_dir_with_retries(dir: &Path) {
    while let Err(error) = std::fs::remove_dir_all(dir) {
        assert_eq!(
            error.kind(),
            std::io::ErrorKind::DirectoryNotEmpty,
            "{error}"
        );
    }
}

/// Runs an `#[ignore]` test in a subprocess, so that it can change process-wide state such as
/// resource limits. Returns the test's standard output.
pub fn run_in_subprocess(test_name: &str, env_vars: &[(&str, &str)]) -> String {
    // Ignore SIGXFSZ, so that exceeding the file size limit returns an error.
    let mut shell_command = std::process::Command::new("sh");
    shell_command
        .args(["-c", "trap '' XFSZ; exec \"$@\"", "sh"])
        .arg(std::env::current_exe().unwrap());
    shell_command
        .args([test_name, "--exact", "--ignored", "--nocapture"])
        .envs(env_vars.iter().copied());
    String::from_utf8(shell_command.output().unwrap().stdout).unwrap()
}

pub fn copy_dir(source_dir: &Path, destination_dir: &Path) {
    std::fs::create_dir_all(destination_dir).unwrap();
    for entry in std::fs::read_dir(source_dir).unwrap() {
        let entry = entry.unwrap();
        let destination_path = destination_dir.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &destination_path);
        } else {
            std::fs::copy(entry.path(), destination_path).unwrap();
        }
    }
}
