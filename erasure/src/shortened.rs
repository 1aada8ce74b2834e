//! Shortened stripes, which have fewer than ten data shards. A stripe's [`Shape`] is the number of
//! data shards that it stores.
//!
//! The omitted data shards are treated as all zeros. The functions here supply those zeros and call
//! an ordinary [`Codec`], so every CPU and GPU codec supports every shape.

use std::sync::LazyLock;

use tenfour_types::Shape;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, SHARD_BYTES_MAX, TOTAL_SHARDS};

use crate::checksum::BlockSums;
use crate::codec::{Codec, CodecError};

/// Returns the zeros that replace an omitted data shard. If `shard_bytes` exceeds
/// `SHARD_BYTES_MAX`, the result is empty. The codec then rejects the stripe, because its shards
/// differ in length.
fn zero_shard(shard_bytes: usize) -> &'static [u8] {
    static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; SHARD_BYTES_MAX]);
    ZEROS.get(..shard_bytes).unwrap_or_default()
}

/// Like [`Codec::encode`], for a stripe of any shape. The entries of `data` for omitted shards are
/// ignored. The shards of a shortened stripe must be at most `SHARD_BYTES_MAX` long.
pub fn encode_shortened(
    codec: &dyn Codec,
    shape: Shape,
    data: &[&[u8]; DATA_SHARDS],
    parity: &mut [&mut [u8]; PARITY_SHARDS],
    sums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
) -> Result<(), CodecError> {
    let mut data = *data;
    let shard_bytes = data[0].len();
    data[shape.data_shard_count()..].fill_with(|| zero_shard(shard_bytes));
    codec.encode(&data, parity, sums)
}

/// Like [`Codec::reconstruct`], for a stripe of any shape. A stripe with k data shards can be
/// reconstructed from any k of its stored shards.
///
/// The parity shards keep the indices 10 to 13. The entries of `present` for omitted data shards
/// are ignored. In [`CodecError::TooFewShards`], omitted shards count as present.
pub fn reconstruct_shortened(
    codec: &dyn Codec,
    shape: Shape,
    present: &[Option<&[u8]>; TOTAL_SHARDS],
    outputs: &mut [(usize, &mut [u8])],
) -> Result<(), CodecError> {
    let Some(shard_bytes) = outputs.first().map(|(_, buffer)| buffer.len()) else {
        return Ok(());
    };
    let mut present = *present;
    present[shape.data_shard_count()..DATA_SHARDS].fill_with(|| Some(zero_shard(shard_bytes)));
    codec.reconstruct(&present, outputs)
}
