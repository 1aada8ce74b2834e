//! Benchmarks durable appends and verified reads on one real disk. Reports throughput, appends per
//! flush and CPU time.
//!
//! Run with `cargo bench -p tenfour-node --bench store -- [DIR]`. `DIR` defaults to the temporary
//! directory.
//!
//! Every append is acknowledged after a real `fdatasync`. The reported CPU time is that of the
//! whole process, so it includes building and verifying shard headers.

#![allow(clippy::unwrap_used)] // A benchmark stops at the first error.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use tenfour_erasure::{block_sums, crc64};
use tenfour_node::disk::{AlignedBuffer, RealDisk};
use tenfour_node::store::{
    DiskSettings, DiskStore, FetchRange, ShardKey, StoreOutcome, VerifiedRecord, fetch_buffer_bytes,
};
use tenfour_types::record::{ShardHeader, payload_offset_bytes, record_bytes, shard_digest};
use tenfour_types::{ClusterId, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, ShardIndex, StripeId};

const DISK_ID: DiskId = DiskId(1);

fn main() {
    let dir = std::env::args()
        .skip(1)
        .find(|argument| !argument.starts_with("--"))
        .map_or_else(std::env::temp_dir, PathBuf::from);
    println!("directory {}", dir.display());
    println!(
        "{:>9} {:>6} {:>11} {:>9} {:>10} {:>9} {:>12} {:>10}",
        "payload", "depth", "appends/s", "MB/s", "per flush", "us/op", "CPU us/op", "CPU s/GiB"
    );
    for (payload_bytes, append_count, queue_depth) in [
        (3904, 5_000, 1),
        (3904, 40_000, 16),
        (3904, 60_000, 64),
        (1 << 20, 400, 1),
        (1 << 20, 1_000, 8),
        (1 << 20, 1_000, 16),
    ] {
        let temp_dir = tempfile::tempdir_in(&dir).unwrap();
        let settings = DiskSettings {
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            disk_id: DISK_ID,
            capacity_bytes: 8 << 30,
            segment_bytes: 64 << 20,
        };
        let disk = RealDisk::open(temp_dir.path()).unwrap();
        let store: DiskStore<AlignedBuffer> =
            DiskStore::create(disk, settings, Arc::new(|_| {})).unwrap();
        std::thread::sleep(Duration::from_millis(300));
        let keys = bench_appends(&store, payload_bytes, append_count, queue_depth);
        if queue_depth > 1 {
            bench_reads(&store, &keys, payload_bytes, queue_depth);
        }
        if payload_bytes < 10_000 && queue_depth == 64 {
            println!(
                "disk {:?}, resident {} MiB",
                store.io_mode(),
                resident_bytes() >> 20
            );
        }
    }
}

fn bench_appends(
    store: &DiskStore<AlignedBuffer>,
    payload_bytes: usize,
    append_count: u64,
    queue_depth: usize,
) -> Vec<ShardKey> {
    let payload: Vec<u8> = (0..payload_bytes)
        .map(|index| (index * 31 % 251) as u8)
        .collect();
    let block_checksums = block_sums(&payload);
    let mut keys = Vec::new();
    let (completion_sender, completion_receiver) = channel();
    for _ in 0..queue_depth {
        let mut buffer = AlignedBuffer::zeroed(record_bytes(payload_bytes));
        buffer[payload_offset_bytes(payload_bytes)
            ..payload_offset_bytes(payload_bytes) + payload_bytes]
            .copy_from_slice(&payload);
        completion_sender.send(FreeBuffer(buffer)).unwrap();
    }
    let initial_flush_count = store.status().flushes;
    let initial_cpu_time = cpu_time();
    let started_at = Instant::now();
    for stripe_counter in 0..append_count {
        let FreeBuffer(buffer) = completion_receiver.recv().unwrap();
        keys.push(submit_append(
            store,
            buffer,
            stripe_counter,
            &block_checksums,
            payload_bytes,
            &completion_sender,
        ));
    }
    for _ in 0..queue_depth {
        completion_receiver.recv().unwrap();
    }
    let flush_count = store.status().flushes - initial_flush_count;
    print_row(
        "",
        payload_bytes,
        queue_depth,
        append_count,
        Some(flush_count),
        started_at.elapsed(),
        cpu_time() - initial_cpu_time,
    );
    keys
}

/// A buffer that can be reused for the next shard, because its append has completed.
struct FreeBuffer(AlignedBuffer);

fn submit_append(
    store: &DiskStore<AlignedBuffer>,
    mut buffer: AlignedBuffer,
    stripe_counter: u64,
    block_checksums: &[u64],
    payload_bytes: usize,
    completion_sender: &Sender<FreeBuffer>,
) -> ShardKey {
    let stripe_id = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(1),
        counter: stripe_counter,
    };
    let shard_index = ShardIndex::new(0).unwrap();
    let digest = shard_digest(
        stripe_id,
        shard_index,
        payload_bytes as u32,
        block_checksums,
    );
    let header = ShardHeader {
        stripe: stripe_id,
        index: shard_index,
        payload_bytes: payload_bytes as u32,
        epoch: Epoch(1),
        disk: DISK_ID,
        digest,
    };
    assert!(header.write(
        block_checksums,
        crc64,
        &mut buffer[..payload_offset_bytes(payload_bytes)]
    ));
    let Ok(record) =
        VerifiedRecord::verify(buffer, payload_offset_bytes(payload_bytes) + payload_bytes)
    else {
        panic!("the record failed verification")
    };
    let completion_sender = completion_sender.clone();
    store.store_record(
        record,
        Box::new(move |StoreOutcome { buffer, result }| {
            result.unwrap();
            let _ = completion_sender.send(FreeBuffer(buffer));
        }),
    );
    ShardKey::from(&header)
}

fn bench_reads(
    store: &DiskStore<AlignedBuffer>,
    keys: &[ShardKey],
    payload_bytes: usize,
    queue_depth: usize,
) {
    let (completion_sender, completion_receiver) = channel();
    for _ in 0..queue_depth {
        completion_sender
            .send(AlignedBuffer::zeroed(fetch_buffer_bytes(payload_bytes)))
            .unwrap();
    }
    let read_count = keys.len().min(20_000) as u64;
    let initial_cpu_time = cpu_time();
    let started_at = Instant::now();
    for read_index in 0..read_count {
        let buffer = completion_receiver.recv().unwrap();
        let completion_sender = completion_sender.clone();
        // Step through the keys with a prime stride, so that the reads are not in write order. The
        // stride does not divide the number of keys, so no key repeats.
        let key = keys[(read_index as usize * 7919) % keys.len()];
        store.fetch(
            FetchRange {
                key,
                offset: 0,
                bytes: payload_bytes as u32,
            },
            buffer,
            Box::new(move |result| {
                let Ok(fetched_shard) = result else {
                    panic!("failed to read a stored shard")
                };
                let _ = completion_sender.send(fetched_shard.buffer);
            }),
        );
    }
    for _ in 0..queue_depth {
        completion_receiver.recv().unwrap();
    }
    print_row(
        "read",
        payload_bytes,
        queue_depth,
        read_count,
        None,
        started_at.elapsed(),
        cpu_time() - initial_cpu_time,
    );
}

fn print_row(
    operation_label: &str,
    payload_bytes: usize,
    queue_depth: usize,
    completed_count: u64,
    flush_count: Option<u64>,
    elapsed: Duration,
    cpu_time_used: Duration,
) {
    let elapsed_seconds = elapsed.as_secs_f64();
    let operation_count = completed_count as f64;
    let total_bytes = operation_count * payload_bytes as f64;
    let per_flush_column = flush_count.map_or(operation_label.to_owned(), |flush_count| {
        format!("{:.1}", operation_count / flush_count as f64)
    });
    println!(
        "{payload_bytes:>9} {queue_depth:>6} {:>11.0} {:>9.1} {per_flush_column:>10} {:>9.1} {:>12.1} {:>10.2}",
        operation_count / elapsed_seconds,
        total_bytes / elapsed_seconds / 1e6,
        elapsed_seconds * 1e6 / operation_count,
        cpu_time_used.as_secs_f64() * 1e6 / operation_count,
        cpu_time_used.as_secs_f64() * (1u64 << 30) as f64 / total_bytes
    );
}

/// Returns the user plus system CPU time of this process, with a resolution of 10 ms.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let stat_fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    let cpu_ticks: u64 =
        stat_fields[11].parse::<u64>().unwrap() + stat_fields[12].parse::<u64>().unwrap();
    Duration::from_millis(10 * cpu_ticks)
}

fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm
        .split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        * rustix::param::page_size() as u64
}
