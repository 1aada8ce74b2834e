//! Allocates the benchmark's stripes in one contiguous region of huge pages. Shards start at
//! staggered offsets, as they do in the gateway.

use std::io;

use tenfour_types::limits::{DATA_SHARDS, RECORD_ALIGN_BYTES, TOTAL_SHARDS};

use crate::kernel::baselines::HugePageBuffer;

/// Size of the benchmark's memory. It is larger than any last-level cache that a single core can
/// use.
const STRIPE_MEMORY_BYTES: usize = 256 << 20;
/// Space for a shard header before each shard's payload.
const HEADROOM_BYTES: usize = 1024;
/// Extra distance between adjacent shards, added to a multiple of 4 KiB. Without it, the 14 shards
/// would map to the same L1 cache sets and evict each other.
const STAGGER_BYTES: usize = 256;

/// The 14 shards of one stripe.
pub(super) type Shards<'a> = [&'a mut [u8]; TOTAL_SHARDS];

/// The benchmark's memory, reused for each shard size.
pub(super) struct StripeMemory(HugePageBuffer);

impl StripeMemory {
    pub(super) fn new() -> io::Result<Self> {
        HugePageBuffer::new(STRIPE_MEMORY_BYTES).map(Self)
    }

    /// Lays out as many stripes as fit (at least one), and fills their data shards with different
    /// pseudorandom data.
    pub(super) fn stripes(&mut self, shard_bytes: usize) -> Vec<Shards<'_>> {
        let stride_bytes =
            (HEADROOM_BYTES + shard_bytes).next_multiple_of(RECORD_ALIGN_BYTES) + STAGGER_BYTES;
        let mut rng_state = shard_bytes as u64;
        let stripe_buffers = self.0.chunks_exact_mut(stride_bytes * TOTAL_SHARDS);
        let stripes = stripe_buffers.map(|stripe_buffer| {
            let mut shard_buffers = stripe_buffer.chunks_exact_mut(stride_bytes);
            let mut shards: Shards<'_> = std::array::from_fn(|_| {
                let shard_buffer = shard_buffers.next().unwrap_or_default();
                shard_buffer
                    .get_mut(HEADROOM_BYTES..HEADROOM_BYTES + shard_bytes)
                    .unwrap_or_default()
            });
            shards
                .iter_mut()
                .take(DATA_SHARDS)
                .for_each(|shard| fill_random(shard, &mut rng_state));
            shards
        });
        stripes.collect()
    }
}

/// Fills `bytes` from a cheap pseudorandom generator with a long period.
fn fill_random(bytes: &mut [u8], rng_state: &mut u64) {
    for word in bytes.chunks_exact_mut(8) {
        *rng_state = rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        word.copy_from_slice(&(*rng_state ^ *rng_state >> 29).to_le_bytes());
    }
}
