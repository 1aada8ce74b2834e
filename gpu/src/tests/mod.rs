//! Tests that need no GPU. They run the CUDA kernels on the CPU, either compiled as C++ or in an
//! interpreter for PTX (NVIDIA's assembly language). Mock devices inject faults.

mod digest;
mod kernels;
mod ptx;
mod watchdog;

use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tenfour_erasure::{Codec, codec_by_name};

/// The 14 shards of a stripe.
pub(crate) type StripeShards = [Vec<u8>; 14];

/// Returns the `reed-solomon-erasure` codec, or the scalar codec if this CPU cannot run
/// `reed-solomon-erasure`.
fn reference_codec() -> Arc<dyn Codec> {
    codec_by_name("reed-solomon-erasure")
        .or_else(|| codec_by_name("scalar"))
        .unwrap()
}

/// Returns a stripe of random data, with parity from the reference codec.
pub(crate) fn random_stripe(shard_bytes: usize, seed: u64) -> StripeShards {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut shards: StripeShards = std::array::from_fn(|_| vec![0; shard_bytes]);
    let (data, parity) = shards.split_at_mut(10);
    data.iter_mut().for_each(|shard| rng.fill_bytes(shard));
    let data: [&[u8]; 10] = std::array::from_fn(|shard_index| &data[shard_index][..]);
    let mut parity_shards = parity.iter_mut().map(|shard| &mut shard[..]);
    let mut parity_shards: [&mut [u8]; 4] = std::array::from_fn(|_| parity_shards.next().unwrap());
    reference_codec()
        .encode(&data, &mut parity_shards, None)
        .unwrap();
    shards
}

/// Returns the ten data shards.
pub(crate) fn data_shards(shards: &StripeShards) -> [&[u8]; 10] {
    std::array::from_fn(|shard_index| &shards[shard_index][..])
}

/// Returns every set of at most four lost shards, as a list of shard indices.
fn loss_patterns() -> impl Iterator<Item = Vec<usize>> {
    (0..1_u32 << 14)
        .filter(|lost_mask| lost_mask.count_ones() <= 4)
        .map(|lost_mask| {
            (0..14)
                .filter(|shard_index| lost_mask >> shard_index & 1 == 1)
                .collect()
        })
}
