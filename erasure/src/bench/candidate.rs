//! Benchmark candidates (implementations to time) that are built from this crate's code:
//!
//! - the codec, once with each SIMD kernel
//! - reconstruction by a plain matrix product, with the fastest kernel
//! - an encoder that computes CRC-32C instead of CRC-64/NVME

use std::sync::Arc;

use tenfour_types::limits::{DATA_SHARDS, SHARD_BYTES_MAX, TOTAL_SHARDS};

use crate::bench::Operation;
use crate::bench::stripes::Shards;
use crate::checksum::BlockSums;
use crate::codec::{Codec, KernelCodec};
use crate::kernel::{self, Kernel};
use crate::plan::ReconstructionPlan;

/// An implementation to benchmark. It computes an operation's output shards in place. The caller
/// runs only operations that the candidate [`supports`](Candidate::supports).
pub(super) trait Candidate {
    fn name(&self) -> &str;

    fn supports(&self, operation: Operation) -> bool;

    /// False for the memory bandwidth baseline, which writes meaningless bytes.
    fn has_verifiable_output(&self) -> bool {
        true
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>);
}

/// Returns this crate's candidates that run on this machine, starting with the fastest codec.
pub(super) fn builtin_candidates() -> Vec<Box<dyn Candidate>> {
    let mut candidates: Vec<Box<dyn Candidate>> = Vec::new();
    for kernel in kernel::all() {
        candidates.push(Box::new(CodecCandidate::new(Arc::new(KernelCodec::new(
            kernel,
        )))));
    }
    candidates.push(Box::new(MatrixProductCandidate::new(kernel::best())));
    #[cfg(target_arch = "x86_64")]
    candidates.extend(
        kernel::baselines::Crc32cEncoder::detect()
            .map(|encoder| Box::new(Crc32cCandidate(encoder)) as Box<dyn Candidate>),
    );
    candidates
}

/// Splits a stripe into data shards to read and parity shards to write.
pub(super) fn split<'a>(
    shards: &'a mut Shards<'_>,
) -> ([&'a [u8]; DATA_SHARDS], [&'a mut [u8]; 4]) {
    let [d0, d1, d2, d3, d4, d5, d6, d7, d8, d9, p0, p1, p2, p3] = shards;
    ([d0, d1, d2, d3, d4, d5, d6, d7, d8, d9], [p0, p1, p2, p3])
}

/// Splits a stripe into the ten shards that a reconstruction reads and the shards that it writes.
pub(super) fn split_sources_and_outputs<'a>(
    shards: &'a mut Shards<'_>,
    source_indices: &[usize; DATA_SHARDS],
    output_indices: &[usize],
) -> ([&'a [u8]; DATA_SHARDS], Vec<&'a mut [u8]>) {
    let mut sources: [&[u8]; DATA_SHARDS] = [&[]; DATA_SHARDS];
    let mut outputs = Vec::with_capacity(output_indices.len());
    for (index, shard) in shards.iter_mut().enumerate() {
        if output_indices.contains(&index) {
            outputs.push(&mut **shard);
        } else if let Some(source_position) =
            source_indices.iter().position(|source| *source == index)
        {
            sources[source_position] = shard;
        }
    }
    (sources, outputs)
}

/// Plans the reconstruction of the operation's output shards. The plan lists the shards to read and
/// their coefficients.
pub(super) fn plan(operation: Operation) -> ReconstructionPlan {
    let output_indices = operation.output_indices();
    ReconstructionPlan::new(
        std::array::from_fn(|index| !output_indices.contains(&index)),
        output_indices,
    )
}

struct CodecCandidate {
    name: String,
    codec: Arc<dyn Codec>,
    sums: [BlockSums; TOTAL_SHARDS],
}

impl CodecCandidate {
    fn new(codec: Arc<dyn Codec>) -> Self {
        Self {
            name: format!("tenfour-{}", codec.name()),
            codec,
            sums: Default::default(),
        }
    }

    /// Computes the parity and the block CRCs, and returns whether that succeeded. The codec
    /// computes block CRCs only for shards of up to `SHARD_BYTES_MAX` bytes, so longer shards are
    /// encoded as several stripes.
    fn encode_with_checksums(&mut self, shards: &mut Shards<'_>) -> bool {
        let (data, mut parity) = split(shards);
        (0..data[0].len()).step_by(SHARD_BYTES_MAX).all(|start| {
            let range = start..data[0].len().min(start + SHARD_BYTES_MAX);
            let mut parity = parity.each_mut().map(|shard| &mut shard[range.clone()]);
            let data = data.map(|shard| &shard[range.clone()]);
            self.codec
                .encode(&data, &mut parity, Some(&mut self.sums))
                .is_ok()
        })
    }

    fn reconstruct(&self, output_indices: &[usize], shards: &mut Shards<'_>) -> bool {
        let mut present_shards: [Option<&[u8]>; TOTAL_SHARDS] = [None; TOTAL_SHARDS];
        let mut outputs = Vec::with_capacity(output_indices.len());
        for (index, (shard, present_shard)) in
            shards.iter_mut().zip(&mut present_shards).enumerate()
        {
            if output_indices.contains(&index) {
                outputs.push((index, &mut **shard));
            } else {
                *present_shard = Some(shard);
            }
        }
        self.codec
            .reconstruct(&present_shards, &mut outputs)
            .is_ok()
    }
}

impl Candidate for CodecCandidate {
    fn name(&self) -> &str {
        &self.name
    }

    fn supports(&self, _operation: Operation) -> bool {
        true
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        let succeeded = match operation {
            Operation::Encode => {
                let (data, mut parity) = split(shards);
                self.codec.encode(&data, &mut parity, None).is_ok()
            }
            Operation::EncodeAndSum => self.encode_with_checksums(shards),
            Operation::Reconstruct1 | Operation::Reconstruct4 => {
                self.reconstruct(operation.output_indices(), shards)
            }
        };
        debug_assert!(succeeded, "the codec rejected a valid stripe");
    }
}

/// Reconstructs four shards with a plain matrix product, which takes 40 GF(2^8) multiplications per
/// byte position. It is the baseline for the codec's syndrome decoding, which takes only 26.
struct MatrixProductCandidate {
    name: String,
    kernel: Box<dyn Kernel>,
}

impl MatrixProductCandidate {
    fn new(kernel: Box<dyn Kernel>) -> Self {
        let name = format!("tenfour-{}-matrix", kernel.name());
        Self { name, kernel }
    }
}

impl Candidate for MatrixProductCandidate {
    fn name(&self) -> &str {
        &self.name
    }

    fn supports(&self, operation: Operation) -> bool {
        operation == Operation::Reconstruct4
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        let plan = plan(operation);
        let (sources, mut outputs) =
            split_sources_and_outputs(shards, &plan.sources, operation.output_indices());
        self.kernel
            .product(&sources, &plan.rows, &mut outputs, false);
    }
}

#[cfg(target_arch = "x86_64")]
struct Crc32cCandidate(kernel::baselines::Crc32cEncoder);

#[cfg(target_arch = "x86_64")]
impl Candidate for Crc32cCandidate {
    fn name(&self) -> &str {
        "tenfour-gfni512-crc32c"
    }

    fn supports(&self, operation: Operation) -> bool {
        operation == Operation::EncodeAndSum
    }

    fn run(&mut self, _operation: Operation, shards: &mut Shards<'_>) {
        use tenfour_types::limits::CRC_BLOCK_BYTES;

        let (data, mut parity) = split(shards);
        let shard_bytes = data[0].len();
        let non_temporal = shard_bytes * TOTAL_SHARDS > kernel::l2_cache_bytes();
        for start in (0..shard_bytes).step_by(CRC_BLOCK_BYTES) {
            let block_range = start..shard_bytes.min(start + CRC_BLOCK_BYTES);
            std::hint::black_box(self.0.encode_block(
                &data,
                &mut parity,
                block_range,
                non_temporal,
            ));
        }
        self.0.fence();
    }
}
