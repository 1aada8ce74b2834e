//! Baselines for the Reed-Solomon benchmark: `reed-solomon-erasure`, ISA-L, and a loop that
//! measures only memory bandwidth. A *candidate* is any implementation that the benchmark times,
//! including these baselines.

use reed_solomon_erasure::galois_8::ReedSolomon;
use tenfour_types::limits::CRC_BLOCK_BYTES;

use crate::bench::candidate::{Candidate, plan, split, split_sources_and_outputs};
use crate::bench::stripes::Shards;
use crate::bench::{BenchError, Operation, Options};
use crate::checksum::crc64;
use crate::field::PARITY_MATRIX;
use crate::kernel::baselines::{IsaL, IsaLLoadError, IsaLTables};
use crate::plan::ReconstructionPlan;

/// Name of the baseline against which all candidates are verified.
pub(super) const REFERENCE_NAME: &str = "reed-solomon-erasure";
pub(super) const ISA_L_NAME: &str = "isa-l";
pub(super) const ISA_L_AVX2_NAME: &str = "isa-l-avx2";
pub(super) const MEMORY_BANDWIDTH_NAME: &str = "bound";

/// Returns all baselines, starting with `reed-solomon-erasure`. The memory bandwidth loop has
/// several variants with the same name. The benchmark merges their results, and reports only the
/// fastest.
pub(super) fn baselines(options: &Options) -> Result<Vec<Box<dyn Candidate>>, BenchError> {
    let mut candidates: Vec<Box<dyn Candidate>> = vec![Box::new(reference_candidate()?)];
    if let Some(path) = &options.isa_l {
        let load_error = |error: IsaLLoadError| BenchError::IsaL(error.to_string());
        candidates.push(Box::new(IsaLCandidate::new(
            ISA_L_NAME,
            IsaL::best(path).map_err(load_error)?,
        )));
        if cfg!(target_arch = "x86_64") {
            candidates.push(Box::new(IsaLCandidate::new(
                ISA_L_AVX2_NAME,
                IsaL::avx2(path).map_err(load_error)?,
            )));
        }
    }
    #[cfg(target_arch = "x86_64")]
    for traffic_generator in crate::kernel::baselines::TrafficGenerator::all() {
        for non_temporal in [false, true] {
            candidates.push(Box::new(MemoryBandwidthBaseline {
                traffic_generator,
                non_temporal,
                reconstruct1_plan: plan(Operation::Reconstruct1),
            }));
        }
    }
    Ok(candidates)
}

/// `reed-solomon-erasure`, called on the shards in place so that the timing includes no copying.
struct ReferenceCandidate(ReedSolomon);

fn reference_candidate() -> Result<ReferenceCandidate, BenchError> {
    if !crate::all_codecs()
        .iter()
        .any(|codec| codec.name() == REFERENCE_NAME)
    {
        return Err(BenchError::NoReference);
    }
    ReedSolomon::new(10, 4)
        .map(ReferenceCandidate)
        .map_err(|_| BenchError::NoReference)
}

impl Candidate for ReferenceCandidate {
    fn name(&self) -> &str {
        REFERENCE_NAME
    }

    fn supports(&self, _operation: Operation) -> bool {
        true
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        match operation {
            Operation::Encode | Operation::EncodeAndSum => {
                let (data, mut parity) = split(shards);
                let result = self.0.encode_sep(&data, &mut parity);
                debug_assert!(
                    result.is_ok(),
                    "reed-solomon-erasure failed to encode a valid stripe"
                );
            }
            Operation::Reconstruct1 | Operation::Reconstruct4 => {
                let output_indices = operation.output_indices();
                let mut visited_shard_count = 0;
                let mut shards_with_presence = shards.each_mut().map(|shard| {
                    visited_shard_count += 1;
                    (
                        &mut **shard,
                        !output_indices.contains(&(visited_shard_count - 1)),
                    )
                });
                let result = self.0.reconstruct(&mut shards_with_presence);
                debug_assert!(
                    result.is_ok(),
                    "reed-solomon-erasure failed to reconstruct from ten shards"
                );
            }
        }
        if operation == Operation::EncodeAndSum {
            shards
                .iter()
                .flat_map(|shard| shard.chunks(CRC_BLOCK_BYTES))
                .for_each(|block| {
                    std::hint::black_box(crc64(block));
                });
        }
    }
}

struct IsaLCandidate {
    name: &'static str,
    library: IsaL,
    encode_tables: IsaLTables,
    reconstruct_tables: [(IsaLTables, ReconstructionPlan); 2],
}

impl IsaLCandidate {
    fn new(name: &'static str, library: IsaL) -> Self {
        let reconstruct_tables =
            [Operation::Reconstruct1, Operation::Reconstruct4].map(|operation| {
                let plan = plan(operation);
                (
                    library.build_tables(&plan.rows[..operation.output_indices().len()]),
                    plan,
                )
            });
        Self {
            name,
            encode_tables: library.build_tables(&PARITY_MATRIX),
            reconstruct_tables,
            library,
        }
    }
}

impl Candidate for IsaLCandidate {
    fn name(&self) -> &str {
        self.name
    }

    /// Excludes `EncodeAndSum`: the ISA-L version in Debian 12 has no CRC-64/NVME.
    fn supports(&self, operation: Operation) -> bool {
        operation != Operation::EncodeAndSum
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        let (tables, plan) = match operation {
            Operation::Encode | Operation::EncodeAndSum => {
                let (data, mut parity) = split(shards);
                return self
                    .library
                    .product(&mut self.encode_tables, &data, &mut parity);
            }
            Operation::Reconstruct1 => &mut self.reconstruct_tables[0],
            Operation::Reconstruct4 => &mut self.reconstruct_tables[1],
        };
        let (sources, mut outputs) =
            split_sources_and_outputs(shards, &plan.sources, operation.output_indices());
        self.library.product(tables, &sources, &mut outputs);
    }
}

/// Measures the memory traffic of an operation without its arithmetic: ten shard reads, and one or
/// four shard writes. The bytes written are meaningless. `Reconstruct1` overwrites the shard that
/// it would rebuild. All other operations overwrite the parity shards.
#[cfg(target_arch = "x86_64")]
struct MemoryBandwidthBaseline {
    traffic_generator: crate::kernel::baselines::TrafficGenerator,
    non_temporal: bool,
    reconstruct1_plan: ReconstructionPlan,
}

#[cfg(target_arch = "x86_64")]
impl Candidate for MemoryBandwidthBaseline {
    fn name(&self) -> &str {
        MEMORY_BANDWIDTH_NAME
    }

    fn supports(&self, _operation: Operation) -> bool {
        true
    }

    fn has_verifiable_output(&self) -> bool {
        false
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        if operation == Operation::Reconstruct1 {
            let (sources, mut outputs) = split_sources_and_outputs(
                shards,
                &self.reconstruct1_plan.sources,
                operation.output_indices(),
            );
            self.traffic_generator
                .run(&sources, &mut outputs, self.non_temporal);
        } else {
            let (data, mut parity) = split(shards);
            self.traffic_generator
                .run(&data, &mut parity, self.non_temporal);
        }
    }
}
