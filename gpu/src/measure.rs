//! Measures the time to encode or reconstruct a stripe on the CPU and on the GPU (the *device*).
//! The benchmarks report these times. The codec also measures them at startup, to decide which
//! stripes to offload to the GPU.
//!
//! Measurement runs in rounds, each of which repeats one operation for a short time. CPU rounds and
//! GPU rounds alternate, so that a change in machine load affects both alike. Each result is the
//! median over its rounds.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tenfour_erasure::{BlockSums, Codec, CodecError};
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, SHARD_BYTES_MAX, TOTAL_SHARDS};

use crate::codec::DeviceCodec;
use crate::device::Device;
use crate::selector::{Costs, Operation, StripeCost};

/// Shard sizes that are measured. For any other size, the codec uses the result of the next smaller
/// measured size.
const MEASURED_SHARD_SIZES: [usize; 5] = [4 << 10, 16 << 10, 64 << 10, 256 << 10, SHARD_BYTES_MAX];
/// Number of rounds from which the median is taken.
const ROUND_COUNT: usize = 5;
/// Minimum duration of a round.
const ROUND_DURATION: Duration = Duration::from_micros(300);
/// Maximum size of a measured stripe.
pub(crate) const MEASURED_STRIPE_BYTES_MAX: usize = TOTAL_SHARDS * SHARD_BYTES_MAX;

/// One benchmark result. Field names match `tenfour bench encode --json`.
#[derive(Debug, Clone, PartialEq)]
pub struct BenchmarkResult {
    /// The operation measured: `encode`, `encode+crc`, `reconstruct1` or `reconstruct4`.
    pub op: &'static str,
    /// Size of each shard.
    pub shard_bytes: usize,
    /// Where the data resides:
    ///
    /// - `device`: in GPU memory, so only the kernel is measured;
    /// - `registered`: in pinned host memory, which is copied by DMA;
    /// - `host`: in pageable host memory, which is copied through a staging buffer.
    pub residency: &'static str,
    /// Number of threads that called the codec concurrently.
    pub callers: usize,
    /// Data throughput in 10^9 bytes per second.
    pub gb_per_s: f64,
    /// The rate at which the kernel reads and writes bytes, as a fraction of the device's memory
    /// copy bandwidth. `None` unless `residency` is `device`.
    pub of_copy_bandwidth: Option<f64>,
}

/// One stripe in pageable or pinned host memory.
struct StripeBuffer<'a> {
    memory: &'a mut [u8],
    shard_bytes: usize,
    checksums: Box<[BlockSums; TOTAL_SHARDS]>,
}

impl<'a> StripeBuffer<'a> {
    /// `memory` must hold at least 14 shards.
    fn new(memory: &'a mut [u8], shard_bytes: usize) -> Self {
        let checksums = Box::new([const { BlockSums::new() }; TOTAL_SHARDS]);
        Self {
            memory,
            shard_bytes,
            checksums,
        }
    }

    fn encode(&mut self, codec: &dyn Codec, with_checksums: bool) -> Result<(), CodecError> {
        let (data, parity) = self.memory.split_at_mut(DATA_SHARDS * self.shard_bytes);
        let mut data_shards = data.chunks_exact(self.shard_bytes);
        let data: [&[u8]; DATA_SHARDS] =
            std::array::from_fn(|_| data_shards.next().unwrap_or_default());
        let mut parity_shards = parity.chunks_exact_mut(self.shard_bytes);
        let mut parity: [&mut [u8]; PARITY_SHARDS] =
            std::array::from_fn(|_| parity_shards.next().unwrap_or_default());
        codec.encode(
            &data,
            &mut parity,
            with_checksums.then_some(&mut *self.checksums),
        )
    }

    /// Reconstructs the first shard from the others.
    fn rebuild_first_shard(&mut self, codec: &dyn Codec) -> Result<(), CodecError> {
        let (first_shard, other_shards) = self.memory.split_at_mut(self.shard_bytes);
        let mut other_shard_iter = other_shards.chunks_exact(self.shard_bytes);
        let present_shards = std::array::from_fn(|shard_index| {
            if shard_index == 0 {
                None
            } else {
                other_shard_iter.next()
            }
        });
        codec.reconstruct(&present_shards, &mut [(0, first_shard)])
    }

    fn run_operation(&mut self, codec: &dyn Codec, operation: Operation) -> Result<(), CodecError> {
        match operation {
            Operation::Encode => self.encode(codec, true),
            Operation::Rebuild => self.rebuild_first_shard(codec),
        }
    }

    /// Repeats `operation` for `ROUND_DURATION`, and returns the wall-clock and CPU time per call.
    fn measure_round(
        &mut self,
        codec: &dyn Codec,
        operation: Operation,
    ) -> Result<(Duration, Duration), CodecError> {
        let started_at = Instant::now();
        let start_cpu_time = thread_cpu_time();
        let mut call_count = 0;
        loop {
            self.run_operation(codec, operation)?;
            call_count += 1;
            if started_at.elapsed() >= ROUND_DURATION {
                return Ok((
                    started_at.elapsed() / call_count,
                    thread_cpu_time().saturating_sub(start_cpu_time) / call_count,
                ));
            }
        }
    }
}

/// Returns the calling thread's CPU time.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        time.tv_sec.unsigned_abs(),
        time.tv_nsec.unsigned_abs() as u32,
    )
}

fn median<T: Ord + Copy + Default>(mut values: Vec<T>) -> T {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Measures the cost of each operation and shard size. Takes well under a second.
///
/// `stripe_buffer` must hold 14 shards of the maximum size. Each result records whether that buffer
/// is registered with the CUDA driver.
pub(crate) fn measure_costs<D: Device>(
    codec: &DeviceCodec<D>,
    stripe_buffer: &mut [u8],
) -> Result<Costs, CodecError> {
    let mut cost_entries = Vec::new();
    let is_registered = codec.is_registered(stripe_buffer);
    for operation in [Operation::Encode, Operation::Rebuild] {
        for shard_bytes in MEASURED_SHARD_SIZES {
            let mut stripe = StripeBuffer::new(stripe_buffer, shard_bytes);
            let mut cpu_latencies = Vec::new();
            let mut device_latencies = Vec::new();
            let mut offload_cpu_times = Vec::new();
            for _ in 0..ROUND_COUNT {
                cpu_latencies.push(stripe.measure_round(&**codec.cpu(), operation)?.0);
                let (device_latency, offload_cpu_time) = stripe.measure_round(codec, operation)?;
                device_latencies.push(device_latency);
                offload_cpu_times.push(offload_cpu_time);
            }
            let cpu_latency = median(cpu_latencies);
            let device_latency = median(device_latencies);
            let offload_cpu_time = median(offload_cpu_times);
            cost_entries.push(StripeCost {
                operation,
                shard_bytes,
                in_place: is_registered,
                cpu: cpu_latency,
                device: device_latency,
                device_busy: offload_cpu_time,
            });
        }
    }
    Ok(Costs(cost_entries))
}

/// Measures encoding throughput in GB/s, with one concurrent caller per buffer.
pub(crate) fn measure_encode_throughput(
    codec: &dyn Codec,
    stripe_buffers: &mut [&mut [u8]],
    shard_bytes: usize,
    with_checksums: bool,
    duration: Duration,
) -> Result<f64, CodecError> {
    let started_at = Instant::now();
    let total_stripe_count = std::thread::scope(|scope| {
        let caller_threads: Vec<_> = stripe_buffers
            .iter_mut()
            .map(|stripe_buffer| {
                scope.spawn(|| {
                    let mut stripe = StripeBuffer::new(stripe_buffer, shard_bytes);
                    let mut stripe_count = 0_u64;
                    loop {
                        stripe.encode(codec, with_checksums)?;
                        stripe_count += 1;
                        if started_at.elapsed() >= duration {
                            return Ok(stripe_count);
                        }
                    }
                })
            })
            .collect();
        caller_threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or(Ok(0)))
            .sum::<Result<u64, CodecError>>()
    })?;
    Ok(gb_per_s(
        total_stripe_count,
        shard_bytes,
        started_at.elapsed(),
    ))
}

/// Returns data throughput in 10^9 bytes per second.
pub(crate) fn gb_per_s(stripe_count: u64, shard_bytes: usize, elapsed: Duration) -> f64 {
    stripe_count as f64 * (DATA_SHARDS * shard_bytes) as f64 / 1e9 / elapsed.as_secs_f64()
}

/// Former name of [`BenchmarkResult`].
#[deprecated(note = "renamed to `BenchmarkResult`")]
pub type Row = BenchmarkResult;
