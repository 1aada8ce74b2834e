//! Compares hashing several MD5 streams in parallel with hashing them one after another. The
//! sequential baselines are the `md-5` crate and this crate's single-stream MD5. All variants take
//! turns in one process, on the same buffers. Results are the total GB/s of all streams.
//!
//! Run with `cargo bench -p tenfour-erasure --bench md5`. The ratios are more reliable than the
//! absolute values.

use std::hint::black_box;
use std::time::{Duration, Instant};

use md5::{Digest as _, Md5 as ReferenceMd5};
use tenfour_erasure::{Md5, Md5Lanes};

const ROUND_COUNT: usize = 9;
const MEASURE_DURATION: Duration = Duration::from_millis(8);
/// Bytes that one MD5 update hashes from each stream. The gateway uses the same size.
const UPDATE_BYTES: usize = 64 << 10;
/// Total size of the streams in the cache-cold runs; larger than the last-level cache.
const COLD_CACHE_TOTAL_BYTES: usize = 192 << 20;
const STREAM_COUNTS: [usize; 5] = [1, 2, 4, 8, 16];

fn measure_gb_per_s(streams: &[&[u8]], mut hash_chunks: impl FnMut(&[&[u8]])) -> f64 {
    let mut hashed_bytes = 0_usize;
    let mut offset = 0;
    let start = Instant::now();
    while start.elapsed() < MEASURE_DURATION {
        let chunks: Vec<&[u8]> = streams
            .iter()
            .map(|stream| &stream[offset..offset + UPDATE_BYTES])
            .collect();
        hash_chunks(&chunks);
        hashed_bytes += UPDATE_BYTES * streams.len();
        offset = if offset + 2 * UPDATE_BYTES > streams[0].len() {
            0
        } else {
            offset + UPDATE_BYTES
        };
    }
    hashed_bytes as f64 / start.elapsed().as_secs_f64() / 1e9
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn main() {
    if std::env::args().any(|argument| argument == "--test") {
        return;
    }
    let input_data: Vec<u8> = (0..COLD_CACHE_TOTAL_BYTES)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let kernels = Md5Lanes::all();
    print!(
        "{:<8}{:>8}{:>12}{:>12}",
        "streams", "", "md-5", "sequential"
    );
    kernels
        .iter()
        .for_each(|kernel| print!("{:>16}", kernel.name()));
    println!("   (total GB/s of all streams, and speedup over the md-5 crate)");
    for stream_count in STREAM_COUNTS {
        let stride_bytes = COLD_CACHE_TOTAL_BYTES / stream_count;
        for (cache_state, stream_bytes) in [("warm", UPDATE_BYTES), ("cold", stride_bytes)] {
            let streams: Vec<&[u8]> = (0..stream_count)
                .map(|stream_index| {
                    &input_data
                        [stream_index * stride_bytes..stream_index * stride_bytes + stream_bytes]
                })
                .collect();
            let mut samples_by_hasher = vec![Vec::new(); 2 + kernels.len()];
            for _ in 0..ROUND_COUNT {
                let mut reference_hashers = vec![ReferenceMd5::new(); stream_count];
                samples_by_hasher[0].push(measure_gb_per_s(&streams, |chunks| {
                    reference_hashers
                        .iter_mut()
                        .zip(chunks)
                        .for_each(|(md5, chunk)| md5.update(chunk));
                }));
                black_box(&reference_hashers);
                let mut sequential_hashers = vec![Md5::new(); stream_count];
                samples_by_hasher[1].push(measure_gb_per_s(&streams, |chunks| {
                    sequential_hashers
                        .iter_mut()
                        .zip(chunks)
                        .for_each(|(md5, chunk)| md5.update(chunk));
                }));
                for (kernel, kernel_samples) in kernels.iter().zip(&mut samples_by_hasher[2..]) {
                    let mut parallel_hashers = sequential_hashers.clone();
                    kernel_samples.push(measure_gb_per_s(&streams, |chunks| {
                        let mut streams_to_update: Vec<_> = parallel_hashers
                            .iter_mut()
                            .zip(chunks.iter().copied())
                            .collect();
                        kernel.update(&mut streams_to_update);
                    }));
                    black_box(&parallel_hashers);
                }
            }
            let median_rates: Vec<f64> = samples_by_hasher.into_iter().map(median).collect();
            print!(
                "{stream_count:<8}{cache_state:>8}{:>12.2}{:>12.2}",
                median_rates[0], median_rates[1]
            );
            median_rates[2..]
                .iter()
                .for_each(|rate| print!("{rate:>8.2} ({:>4.1}x)", rate / median_rates[0]));
            println!();
        }
    }
}
