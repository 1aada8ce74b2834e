//! Benchmarks the Reed-Solomon encoders against each other and against memory bandwidth, for
//! `tenfour bench encode` and `cargo bench -p tenfour-erasure`.
//!
//! All candidates (the implementations being compared) run in one process on the same buffers. The
//! benchmark runs several rounds, and each round times every candidate once. The reported ratio
//! between two candidates is the median of their per-round ratios. Ratios are therefore reliable
//! even on a busy machine, whereas absolute rates need an idle one.
//!
//! The caller prints or saves the results.
//!
//! Invariant: every candidate's output is verified against `reed-solomon-erasure` before the
//! candidate is timed.

mod baselines;
mod candidate;
mod machine;
mod report;
mod rounds;
mod samples;
mod stripes;

use std::path::PathBuf;
use std::time::Duration;

pub use machine::describe_machine;
pub use report::{Report, ThroughputResult};
pub use rounds::measure;

/// What to measure, and for how long.
#[derive(Debug, Clone)]
pub struct Options {
    /// Shard payload sizes in bytes; each a positive multiple of 64.
    pub shard_bytes: Vec<usize>,
    /// Path of the ISA-L library, to include it in the comparison.
    pub isa_l: Option<PathBuf>,
    /// Number of times that each measurement is repeated. The median is reported.
    pub rounds: usize,
    /// Minimum CPU time of one measurement, in which one candidate repeats one operation.
    pub slice: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            shard_bytes: vec![4 << 10, 64 << 10, 1 << 20, 8 << 20],
            isa_l: None,
            rounds: 9,
            slice: Duration::from_millis(8),
        }
    }
}

/// An operation to benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Compute parity from data.
    Encode,
    /// Compute parity, and one CRC for each block of all 14 shards.
    EncodeAndSum,
    /// Reconstruct one data shard.
    Reconstruct1,
    /// Reconstruct four data shards.
    Reconstruct4,
}

impl Operation {
    /// All operations, in report order.
    pub const ALL: [Self; 4] = [
        Self::Encode,
        Self::EncodeAndSum,
        Self::Reconstruct1,
        Self::Reconstruct4,
    ];

    /// Returns the name used in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Encode => "encode",
            Self::EncodeAndSum => "encode+crc",
            Self::Reconstruct1 => "reconstruct1",
            Self::Reconstruct4 => "reconstruct4",
        }
    }

    /// Returns the indices of the shards that the operation computes.
    const fn output_indices(self) -> &'static [usize] {
        match self {
            Self::Encode | Self::EncodeAndSum => &[10, 11, 12, 13],
            Self::Reconstruct1 => &[3],
            Self::Reconstruct4 => &[0, 3, 6, 9],
        }
    }
}

/// The cache state: whether a stripe is in the CPU cache when it is processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Residency {
    /// The same stripe is processed repeatedly, so as much of it as fits stays in cache.
    Warm,
    /// The benchmark cycles through more stripes than the last-level cache holds, so each stripe
    /// comes from main memory.
    Cold,
}

impl Residency {
    /// Returns the name used in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Warm => "warm",
            Self::Cold => "cold",
        }
    }
}

/// Error of a benchmark run.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The shard size is not supported.
    #[error("invalid shard size {0}: must be a positive multiple of 64 bytes, at most 16 MiB")]
    ShardBytes(usize),
    /// ISA-L was requested but could not be loaded.
    #[error("{0}")]
    IsaL(String),
    /// The benchmark's memory could not be allocated.
    #[error("failed to allocate benchmark memory: {0}")]
    Memory(#[from] std::io::Error),
    /// A candidate's output differs from that of `reed-solomon-erasure`.
    #[error(
        "the output of {kernel} differs from reed-solomon-erasure ({operation} on shards of {shard_bytes} \
         bytes)"
    )]
    OtherBytes {
        /// Name of the candidate (the implementation being compared).
        kernel: String,
        /// Name of the operation.
        operation: &'static str,
        /// Shard payload size.
        shard_bytes: usize,
    },
    /// `reed-solomon-erasure`, against which all output is verified, cannot run on this processor.
    #[error(
        "cannot verify the encoders: the reference implementation, reed-solomon-erasure, does not \
         run on this processor"
    )]
    NoReference,
}

/// Former name of [`ThroughputResult`].
#[deprecated(note = "renamed to `ThroughputResult`")]
pub type Row = ThroughputResult;

/// Former name of [`describe_machine`].
#[deprecated(note = "renamed to `describe_machine`")]
#[must_use]
pub fn machine() -> String {
    describe_machine()
}
