//! tenfour's 10+4 Reed-Solomon code, with SIMD kernels, checksums and stripe geometry.
//!
//! A stripe has 10 data shards and 4 parity shards of equal length, any 10 of which can reconstruct
//! the others. With every kernel, the output is byte-for-byte that of `reed-solomon-erasure`'s
//! `galois_8` (GF(2^8) over 0x11d, systematic Vandermonde).
//!
//! The crate also checksums the same data: block CRCs, computed in the encoding pass, and
//! multi-stream MD5.
//!
//! It deliberately has no I/O, GPU code, knowledge of nodes, buffer management or threads: callers
//! supply the memory, and each call runs on one core.
//!
//! Invariant: no length, alignment or set of lost shards causes a panic. Invalid calls return a
//! [`CodecError`] without writing any output, except when the input turns out to be corrupt
//! ([`CodecError::BadShard`]).
#![warn(missing_docs)]

#[cfg(feature = "bench")]
pub mod bench;
mod checksum;
mod codec;
mod field;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod geometry;
mod kernel;
mod md5;
mod plan;

pub use checksum::{
    BadBlock, BlockSums, TooManyBlocks, block_sums, crc64, crc64_combine, crc64_of_blocks,
    verify_blocks,
};
pub use codec::{Codec, CodecError, Rebuilt, Source, all, best, by_name};
pub use field::PARITY_MATRIX;
pub use md5::{Md5, Md5Lanes};
pub use plan::Plan;
