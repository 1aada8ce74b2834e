//! Benchmark baselines: `reed-solomon-erasure` through its usual API, ISA-L, and memory bandwidth.

use reed_solomon_erasure::galois_8::ReedSolomon;
use tenfour_types::limits::CRC_BLOCK_BYTES;

use crate::bench::candidate::{Candidate, plan, sources_and_outputs, split};
use crate::bench::stripes::Shards;
use crate::bench::{BenchError, Operation, Options};
use crate::checksum::crc64;
use crate::field::PARITY_MATRIX;
use crate::kernel::baselines::{IsaL, IsaLLoadError, Tables};
use crate::plan::Plan;

/// Name of the baseline against which all candidates are verified.
pub(super) const REFERENCE: &str = "reed-solomon-erasure";
pub(super) const ISA_L: &str = "isa-l";
pub(super) const ISA_L_AVX2: &str = "isa-l-avx2";
pub(super) const MEMORY_BOUND: &str = "bound";

/// Returns all baselines, the reference first. There are several memory bandwidth variants, all
/// named [`MEMORY_BOUND`]; the fastest is reported.
pub(super) fn baselines(options: &Options) -> Result<Vec<Box<dyn Candidate>>, BenchError> {
    let mut candidates: Vec<Box<dyn Candidate>> = vec![Box::new(reference()?)];
    if let Some(path) = &options.isa_l {
        let load_error = |error: IsaLLoadError| BenchError::IsaL(error.to_string());
        candidates.push(Box::new(IsaLCandidate::new(
            ISA_L,
            IsaL::best(path).map_err(load_error)?,
        )));
        if cfg!(target_arch = "x86_64") {
            candidates.push(Box::new(IsaLCandidate::new(
                ISA_L_AVX2,
                IsaL::avx2(path).map_err(load_error)?,
            )));
        }
    }
    #[cfg(target_arch = "x86_64")]
    for traffic in crate::kernel::baselines::TrafficGenerator::all() {
        for non_temporal in [false, true] {
            candidates.push(Box::new(MemoryBandwidthBaseline {
                traffic,
                non_temporal,
                plan: plan(Operation::Reconstruct1),
            }));
        }
    }
    Ok(candidates)
}

/// Calls the library in place, so that only its arithmetic is timed and no copies.
struct Reference(ReedSolomon);

fn reference() -> Result<Reference, BenchError> {
    if !crate::all().iter().any(|codec| codec.name() == REFERENCE) {
        return Err(BenchError::NoReference);
    }
    ReedSolomon::new(10, 4)
        .map(Reference)
        .map_err(|_| BenchError::NoReference)
}

impl Candidate for Reference {
    fn name(&self) -> &str {
        REFERENCE
    }

    fn supports(&self, _operation: Operation) -> bool {
        true
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        match operation {
            Operation::Encode | Operation::EncodeAndSum => {
                let (data, mut parity) = split(shards);
                let result = self.0.encode_sep(&data, &mut parity);
                debug_assert!(result.is_ok(), "the stripe is well formed");
            }
            Operation::Reconstruct1 | Operation::Reconstruct4 => {
                let output_indices = operation.output_indices();
                let mut index = 0;
                let mut shards = shards.each_mut().map(|shard| {
                    index += 1;
                    (&mut **shard, !output_indices.contains(&(index - 1)))
                });
                let result = self.0.reconstruct(&mut shards);
                debug_assert!(result.is_ok(), "ten shards are present");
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
    encode_tables: Tables,
    reconstruct_tables: [(Tables, Plan); 2],
}

impl IsaLCandidate {
    fn new(name: &'static str, library: IsaL) -> Self {
        let reconstruct_tables =
            [Operation::Reconstruct1, Operation::Reconstruct4].map(|operation| {
                let plan = plan(operation);
                (
                    library.tables(&plan.rows[..operation.output_indices().len()]),
                    plan,
                )
            });
        Self {
            name,
            encode_tables: library.tables(&PARITY_MATRIX),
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
            sources_and_outputs(shards, &plan.sources, operation.output_indices());
        self.library.product(tables, &sources, &mut outputs);
    }
}

/// Memory traffic only: ten reads and one or four writes. Its output is not valid parity, so it
/// writes to the parity shards and leaves the data intact.
#[cfg(target_arch = "x86_64")]
struct MemoryBandwidthBaseline {
    traffic: crate::kernel::baselines::TrafficGenerator,
    non_temporal: bool,
    plan: Plan,
}

#[cfg(target_arch = "x86_64")]
impl Candidate for MemoryBandwidthBaseline {
    fn name(&self) -> &str {
        MEMORY_BOUND
    }

    fn supports(&self, _operation: Operation) -> bool {
        true
    }

    fn has_output(&self) -> bool {
        false
    }

    fn run(&mut self, operation: Operation, shards: &mut Shards<'_>) {
        if operation == Operation::Reconstruct1 {
            let (sources, mut outputs) =
                sources_and_outputs(shards, &self.plan.sources, operation.output_indices());
            self.traffic.run(&sources, &mut outputs, self.non_temporal);
        } else {
            let (data, mut parity) = split(shards);
            self.traffic.run(&data, &mut parity, self.non_temporal);
        }
    }
}
