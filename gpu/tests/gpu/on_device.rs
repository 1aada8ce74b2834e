//! Test cases for the GPU erasure codec. `device.rs` runs them on a real GPU (the *device*), and
//! `driver.rs` runs them against a mock CUDA driver.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tenfour_erasure::{BlockSums, best_codec, block_sums, codec_by_name};
use tenfour_gpu::{Gpu, OffloadPolicy};

type StripeShards = [Vec<u8>; 14];

fn open_gpu() -> Gpu {
    Gpu::open(best_codec(), OffloadPolicy::Always, 1).expect("these tests need a GPU")
}

fn counter_value(gpu: &Gpu, name: &str) -> u64 {
    gpu.counters()
        .into_iter()
        .find(|(counter_name, _)| *counter_name == name)
        .unwrap()
        .1
}

fn random_stripe(shard_bytes: usize, seed: u64) -> StripeShards {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut shards: StripeShards = std::array::from_fn(|_| vec![0; shard_bytes]);
    let (data, parity) = shards.split_at_mut(10);
    data.iter_mut().for_each(|shard| rng.fill_bytes(shard));
    let data: [&[u8]; 10] = std::array::from_fn(|shard_index| &data[shard_index][..]);
    let mut parity = parity.iter_mut().map(|shard| &mut shard[..]);
    let mut parity: [&mut [u8]; 4] = std::array::from_fn(|_| parity.next().unwrap());
    codec_by_name("reed-solomon-erasure")
        .unwrap()
        .encode(&data, &mut parity, None)
        .unwrap();
    shards
}

fn check_encode(gpu: &Gpu, shards: &StripeShards) {
    let data: [&[u8]; 10] = std::array::from_fn(|shard_index| &shards[shard_index][..]);
    let mut computed_parity: [Vec<u8>; 4] = std::array::from_fn(|_| vec![0; shards[0].len()]);
    let mut checksums = [const { BlockSums::new() }; 14];
    gpu.codec()
        .encode(
            &data,
            &mut computed_parity.each_mut().map(|shard| &mut shard[..]),
            Some(&mut checksums),
        )
        .unwrap();
    assert!(
        computed_parity[..] == shards[10..],
        "wrong parity for shards of {} bytes",
        shards[0].len()
    );
    assert!(
        checksums
            .iter()
            .zip(shards)
            .all(|(checksums, shard)| *checksums == block_sums(shard))
    );
}

/// Encodes from several threads at once. The shard lengths lie around two sizes: the bytes per GPU
/// thread, and the bytes per CUDA thread block.
pub fn encodes_many_lengths_from_many_threads() {
    let gpu = open_gpu();
    let shard_lengths: Vec<usize> = (1..=70)
        .map(|cache_line_count| cache_line_count * 64)
        .chain([4160, 16384, 16448, 65536 + 64, 1 << 18, 1 << 20])
        .collect();
    std::thread::scope(|scope| {
        for thread_index in 0..4 {
            let gpu = &gpu;
            let shard_lengths = &shard_lengths;
            scope.spawn(move || {
                shard_lengths.iter().for_each(|shard_bytes| {
                    check_encode(gpu, &random_stripe(*shard_bytes, thread_index));
                });
            });
        }
    });
    println!("{gpu}: {:?}", gpu.counters());
    assert_eq!(gpu.failure(), None);
    assert_eq!(
        counter_value(&gpu, "gpu_stripes"),
        4 * shard_lengths.len() as u64
    );
}

/// Reconstructs every set of up to four lost shards.
pub fn rebuilds_every_loss_pattern() {
    let gpu = open_gpu();
    let shards = random_stripe(4096 + 64, 1);
    for lost_mask in (1..1_u32 << 14).filter(|mask| mask.count_ones() <= 4) {
        let lost_shard_indices: Vec<usize> = (0..14)
            .filter(|shard_index| lost_mask >> shard_index & 1 == 1)
            .collect();
        let present_shards = std::array::from_fn(|shard_index| {
            (!lost_shard_indices.contains(&shard_index)).then_some(&shards[shard_index][..])
        });
        let mut rebuilt_shards: Vec<Vec<u8>> = lost_shard_indices
            .iter()
            .map(|_| vec![0; shards[0].len()])
            .collect();
        let mut rebuild_buffers: Vec<(usize, &mut [u8])> = lost_shard_indices
            .iter()
            .copied()
            .zip(rebuilt_shards.iter_mut().map(|buffer| &mut buffer[..]))
            .collect();
        gpu.codec()
            .reconstruct(&present_shards, &mut rebuild_buffers)
            .unwrap();
        assert!(
            rebuilt_shards
                .iter()
                .zip(&lost_shard_indices)
                .all(|(buffer, shard)| *buffer == shards[*shard]),
            "wrong data after rebuilding shards {lost_shard_indices:?}"
        );
    }
    assert_eq!(gpu.failure(), None);
    assert_eq!(counter_value(&gpu, "gpu_stripes"), 1470);
}

/// Encodes from host memory that is registered with the GPU, so the data needs no copy to a staging
/// buffer.
pub fn registered_memory_is_read_without_staging() {
    let gpu = open_gpu();
    let host_memory = Arc::new(vec![7_u8; 16 << 20]);
    let start_address = host_memory.as_ptr().addr().next_multiple_of(4096);
    gpu.register(host_memory.clone(), start_address, 15 << 20)
        .unwrap();
    let start_offset = start_address - host_memory.as_ptr().addr();
    let data: [&[u8]; 10] = std::array::from_fn(|shard_index| {
        &host_memory[start_offset + shard_index * 65536..][..65536]
    });
    let mut parity = [const { [0; 65536] }; 4];
    gpu.codec()
        .encode(
            &data,
            &mut parity.each_mut().map(|shard| &mut shard[..]),
            None,
        )
        .unwrap();
    let mut expected_parity = [const { [0; 65536] }; 4];
    best_codec()
        .encode(
            &data,
            &mut expected_parity.each_mut().map(|shard| &mut shard[..]),
            None,
        )
        .unwrap();
    assert!(parity == expected_parity);
    assert_eq!(
        (gpu.failure(), counter_value(&gpu, "gpu_stripes")),
        (None, 1)
    );
}

/// Encodes and reconstructs data that is already in device memory.
pub fn device_memory_is_encoded_and_rebuilt_in_place() {
    let gpu = open_gpu();
    let stripes: Vec<StripeShards> = (0..30).map(|seed| random_stripe(1 << 16, seed)).collect();
    let expected_contents: Vec<u8> = stripes.iter().flatten().flatten().copied().collect();
    let mut device_memory = gpu.allocate_device_memory(expected_contents.len()).unwrap();
    let with_shards_zeroed = |lost_shard_indices: &[usize]| {
        let mut bytes = expected_contents.clone();
        for stripe in bytes.chunks_exact_mut(14 << 16) {
            lost_shard_indices
                .iter()
                .for_each(|shard_index| stripe[shard_index << 16..][..1 << 16].fill(0));
        }
        bytes
    };
    device_memory
        .write(&with_shards_zeroed(&[10, 11, 12, 13]))
        .unwrap();
    device_memory.encode(stripes.len(), 1 << 16).unwrap();
    assert!(device_memory.read(expected_contents.len()).unwrap() == expected_contents);
    for lost_shard_indices in [
        &[4][..],
        &[0, 12],
        &[1, 2, 3],
        &[6, 7, 8, 9],
        &[0, 5, 10, 13],
    ] {
        device_memory
            .write(&with_shards_zeroed(lost_shard_indices))
            .unwrap();
        let is_present =
            std::array::from_fn(|shard_index| !lost_shard_indices.contains(&shard_index));
        assert!(
            device_memory
                .rebuild(stripes.len(), 1 << 16, is_present, lost_shard_indices)
                .unwrap()
        );
        assert!(
            device_memory.read(expected_contents.len()).unwrap() == expected_contents,
            "wrong data after rebuilding shards {lost_shard_indices:?}"
        );
    }
    assert!(device_memory.encode(stripes.len() + 1, 1 << 16).is_err());
}

/// Measures the cost of erasure coding on the CPU and on the GPU, as a gateway does at startup.
pub fn cpu_and_device_are_both_measured() {
    let gpu = open_gpu();
    let costs = gpu.measure().unwrap();
    println!("{gpu}: {costs}");
    assert_eq!((costs.0.len(), gpu.failure()), (20, None));
}

/// Runs the benchmark behind `tenfour bench encode`.
pub fn benchmark_returns_results() {
    let gpu = open_gpu();
    let results = gpu.bench(&[64 << 10], Duration::from_millis(20)).unwrap();
    for result in &results {
        println!("{result:?}");
        assert!(
            result.gb_per_s > 0.0
                && result
                    .of_copy_bandwidth
                    .is_none_or(|fraction| fraction > 0.0),
            "{result:?}"
        );
    }
    assert_eq!((results.len(), gpu.failure()), (11, None));
}
