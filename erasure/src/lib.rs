//! tenfour's 10+4 Reed-Solomon code, with SIMD kernels, checksums and stripe geometry.
//!
//! A stripe has 10 data shards and 4 parity shards of equal length, any 10 of which can reconstruct
//! the others. Every kernel produces the same bytes as `reed-solomon-erasure`'s `galois_8` code
//! (GF(2^8) over 0x11d, systematic Vandermonde).
//!
//! Start at [`Codec`] in `codec`; [`best_codec`] returns the fastest codec for this machine.
//! `kernel` has the SIMD code, and [`geometry`] describes the layout of data in a stripe.
//! [`encode_shortened`] and [`reconstruct_shortened`] handle stripes with fewer data shards.
//!
//! The crate also computes two kinds of checksums: block CRCs (in the same pass as the parity) and
//! multi-stream MD5.
//!
//! The crate deliberately has no I/O, GPU code, knowledge of nodes, buffer management or threads:
//! callers supply the memory, and each call runs on one core.
//!
//! Invariant: no length, alignment or set of lost shards causes a panic. Invalid arguments return a
//! [`CodecError`] before any output is written. The only error that can leave partial output is
//! [`CodecError::BadShard`], which reports corrupt shard contents.
//!
//! # Example
//!
//! Encode a stripe, lose four shards, and reconstruct them:
//!
//! ```
//! let codec = tenfour_erasure::best_codec();
//!
//! // All shards have the same length, a multiple of 64 bytes.
//! let data: [[u8; 64]; 10] = std::array::from_fn(|index| [index as u8 + 1; 64]);
//! let mut parity = [[0u8; 64]; 4];
//! codec.encode(
//!     &data.each_ref().map(|shard| &shard[..]),
//!     &mut parity.each_mut().map(|shard| &mut shard[..]),
//!     None,
//! )?;
//!
//! // Shards 0 to 9 are data, and 10 to 13 parity.
//! let stripe: Vec<[u8; 64]> = data.into_iter().chain(parity).collect();
//! let lost: [usize; 4] = [0, 3, 7, 12];
//! let present: [Option<&[u8]>; 14] =
//!     std::array::from_fn(|index| (!lost.contains(&index)).then_some(&stripe[index][..]));
//!
//! let mut rebuilt = [[0u8; 64]; 4];
//! let buffers = rebuilt.each_mut().map(|shard| &mut shard[..]);
//! let mut outputs: Vec<(usize, &mut [u8])> = lost.into_iter().zip(buffers).collect();
//! codec.reconstruct(&present, &mut outputs)?;
//! assert_eq!(rebuilt, lost.map(|index| stripe[index]));
//! # Ok::<(), tenfour_erasure::CodecError>(())
//! ```
#![warn(missing_docs)]

#[cfg(feature = "bench")]
pub mod bench;
mod checksum;
mod codec;
mod deprecated;
mod field;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod geometry;
mod kernel;
mod md5;
mod plan;
mod shortened;

pub use checksum::{
    BadBlock, BlockSums, TooManyBlocks, block_sums, crc64, crc64_combine, crc64_of_blocks,
    verify_blocks,
};
pub use codec::{
    Codec, CodecError, RebuiltShard, SourceShard, all_codecs, best_codec, codec_by_name,
};
#[allow(deprecated, reason = "re-exports the deprecated names")]
pub use deprecated::{Plan, Rebuilt, Source, all, best, by_name};
pub use field::PARITY_MATRIX;
pub use md5::{Md5, Md5Lanes};
pub use plan::ReconstructionPlan;
pub use shortened::{encode_shortened, reconstruct_shortened};
pub use tenfour_types::Shape;
