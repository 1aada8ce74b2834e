//! Describes a GPU kernel's work on one stripe, and builds the kernel's parameters. The layout of
//! the parameters must match the structs in `kernel/code.cu` exactly.
//!
//! A stripe's buffer holds up to fourteen shards of equal length, back to back. The ten source
//! shards come first, in the order of [`StripeOperation::sources`]. The output shards follow. A
//! kernel therefore needs no other memory, and its output is contiguous.

use tenfour_erasure::ReconstructionPlan;
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

/// Maximum number of stripes per kernel launch.
pub(crate) const STRIPES_PER_LAUNCH_MAX: usize = 24;
/// Number of threads in a CUDA thread block.
pub(crate) const THREADS_PER_BLOCK: u32 = 256;
/// Bytes of each shard that one thread processes.
const VECTOR_BYTES: usize = 16;
/// Maximum number of output shards that are rebuilt with a plain matrix product. Beyond this count,
/// syndrome decoding is used (see [`ReconstructionPlan`]). Up to this count, the matrix product
/// needs fewer multiplications and no more memory traffic.
const MATRIX_PRODUCT_OUTPUTS_MAX: usize = 2;

/// The kernels of `kernel/code.cu`. The digit in a name is the number of shards that the kernel
/// rebuilds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kernel {
    Encode,
    Product1,
    Product2,
    Syndrome3,
    Syndrome4,
}

impl Kernel {
    pub(crate) const ALL: [Self; 5] = [
        Self::Encode,
        Self::Product1,
        Self::Product2,
        Self::Syndrome3,
        Self::Syndrome4,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Encode => "encode",
            Self::Product1 => "product1",
            Self::Product2 => "product2",
            Self::Syndrome3 => "syndrome3",
            Self::Syndrome4 => "syndrome4",
        }
    }
}

/// What to compute for one stripe: the kernel, its source and output shards, and its coefficients.
/// Stripes with the same operation can share a kernel launch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StripeOperation {
    pub(crate) kernel: Kernel,
    /// Indices of the shards that the kernel reads.
    pub(crate) sources: [usize; DATA_SHARDS],
    /// Indices of the shards that the kernel writes. Only the first `output_count` are used.
    output_indices: [usize; PARITY_SHARDS],
    output_count: usize,
    /// One row per output shard. For a matrix product, a row has one coefficient per source shard.
    /// For syndrome decoding, it has one coefficient per syndrome, in its first four entries.
    coefficients: [[u8; DATA_SHARDS]; PARITY_SHARDS],
}

impl StripeOperation {
    /// Returns the operation that computes parity from data.
    pub(crate) fn encode() -> Self {
        Self {
            kernel: Kernel::Encode,
            sources: std::array::from_fn(|shard_index| shard_index),
            output_indices: std::array::from_fn(|row| DATA_SHARDS + row),
            output_count: PARITY_SHARDS,
            coefficients: [[0; DATA_SHARDS]; PARITY_SHARDS],
        }
    }

    /// Returns the operation that reconstructs the shards in `requested_indices`. At least ten
    /// shards must be present. Returns `None` if no shards or more than four are requested.
    pub(crate) fn rebuild(
        is_present: [bool; TOTAL_SHARDS],
        requested_indices: &[usize],
    ) -> Option<Self> {
        let kernel = match requested_indices.len() {
            1 => Kernel::Product1,
            2 => Kernel::Product2,
            3 => Kernel::Syndrome3,
            4 => Kernel::Syndrome4,
            _ => return None,
        };
        let plan = ReconstructionPlan::new(is_present, requested_indices);
        let mut coefficients = plan.rows;
        if requested_indices.len() > MATRIX_PRODUCT_OUTPUTS_MAX {
            for (row, syndrome_coefficients) in coefficients.iter_mut().zip(plan.combine) {
                *row = [0; DATA_SHARDS];
                row[..PARITY_SHARDS].copy_from_slice(&syndrome_coefficients);
            }
        }
        let mut output_indices = [0; PARITY_SHARDS];
        output_indices[..requested_indices.len()].copy_from_slice(requested_indices);
        Some(Self {
            kernel,
            sources: plan.sources,
            output_indices,
            output_count: requested_indices.len(),
            coefficients,
        })
    }

    /// Returns the indices of the output shards, in the order in which they are stored after the
    /// sources.
    pub(crate) fn output_indices(&self) -> &[usize] {
        &self.output_indices[..self.output_count]
    }

    /// Builds the kernel's second parameter, which is the struct `Product` or `Syndrome` of
    /// `kernel/code.cu`. Both structs consist only of 32-bit words, so they have no padding.
    /// Returns an empty vector for `Kernel::Encode`, which has no second parameter.
    pub(crate) fn coefficient_words(&self) -> Vec<u32> {
        let coefficients_per_row = match self.kernel {
            Kernel::Encode => return Vec::new(),
            Kernel::Product1 | Kernel::Product2 => DATA_SHARDS,
            Kernel::Syndrome3 | Kernel::Syndrome4 => PARITY_SHARDS,
        };
        let mut words = Vec::new();
        for row in &self.coefficients[..self.output_count] {
            for bit in 0..8 {
                let bit_mask = |coefficient: &u8| {
                    if coefficient >> bit & 1 == 1 {
                        u32::MAX
                    } else {
                        0
                    }
                };
                words.extend(row[..coefficients_per_row].iter().map(bit_mask));
            }
        }
        let output_indices = self
            .output_indices()
            .iter()
            .map(|shard_index| *shard_index as u32);
        if coefficients_per_row == DATA_SHARDS {
            words.extend(
                self.sources
                    .iter()
                    .map(|shard_index| *shard_index as u32)
                    .chain(output_indices),
            );
        } else {
            words.extend(output_indices);
            words.push(
                self.sources
                    .iter()
                    .fold(0, |mask, shard_index| mask | 1 << shard_index),
            );
        }
        words
    }
}

/// The device addresses of a stripe's shards. Must match the layout of the stripe struct in
/// `kernel/code.cu`.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Stripe {
    shard_addresses: [u64; TOTAL_SHARDS],
    vectors_per_shard: u64,
}

impl Stripe {
    /// Lays out consecutive shards from `base_address`: first the sources of `operation`, then its
    /// outputs.
    pub(crate) fn for_operation(
        base_address: u64,
        shard_bytes: usize,
        operation: &StripeOperation,
    ) -> Self {
        let mut shard_addresses = [0; TOTAL_SHARDS];
        for (position, shard_index) in operation
            .sources
            .iter()
            .chain(operation.output_indices())
            .enumerate()
        {
            shard_addresses[*shard_index] = base_address + (position * shard_bytes) as u64;
        }
        Self {
            shard_addresses,
            vectors_per_shard: (shard_bytes / VECTOR_BYTES) as u64,
        }
    }

    /// Lays out fourteen consecutive shards in index order.
    pub(crate) fn in_index_order(base_address: u64, shard_bytes: usize) -> Self {
        let shard_addresses =
            std::array::from_fn(|shard_index| base_address + (shard_index * shard_bytes) as u64);
        Self {
            shard_addresses,
            vectors_per_shard: (shard_bytes / VECTOR_BYTES) as u64,
        }
    }

    /// Returns the number of CUDA thread blocks needed to cover the stripe's shards.
    fn block_count(&self) -> u32 {
        self.vectors_per_shard
            .div_ceil(u64::from(THREADS_PER_BLOCK)) as u32
    }
}

/// The kernels' first parameter: the stripes of one launch. Matches `LaunchStripes` in
/// `kernel/code.cu`.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct LaunchStripes([Stripe; STRIPES_PER_LAUNCH_MAX]);

#[cfg(test)]
impl LaunchStripes {
    /// Returns the bytes that the kernel receives as this parameter.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        let words = self.0.iter().flat_map(|stripe| {
            stripe
                .shard_addresses
                .into_iter()
                .chain([stripe.vectors_per_shard])
        });
        words.flat_map(u64::to_le_bytes).collect()
    }
}

/// The grid size and stripes of one kernel launch.
#[derive(Debug)]
pub(crate) struct KernelLaunch {
    pub(crate) block_count: u32,
    /// Number of stripes in `batch`.
    pub(crate) stripes: u32,
    pub(crate) stripes_parameter: Box<LaunchStripes>,
}

/// Splits stripes into as few launches as possible.
pub(crate) fn split_into_launches(stripes: &[Stripe]) -> impl Iterator<Item = KernelLaunch> {
    stripes
        .chunks(STRIPES_PER_LAUNCH_MAX)
        .map(|launch_stripes| {
            let mut stripes_parameter =
                Box::new(LaunchStripes([Stripe::default(); STRIPES_PER_LAUNCH_MAX]));
            stripes_parameter.0[..launch_stripes.len()].copy_from_slice(launch_stripes);
            KernelLaunch {
                block_count: launch_stripes
                    .iter()
                    .map(Stripe::block_count)
                    .max()
                    .unwrap_or(0),
                stripes: launch_stripes.len() as u32,
                stripes_parameter,
            }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The CUDA driver accepts at most 4 KiB of parameters per kernel launch.
    #[test]
    fn parameters_fit_the_launch_limit() {
        let is_present = std::array::from_fn(|shard_index| shard_index >= 4);
        for lost_count in 1..=4 {
            let lost_indices: Vec<usize> = (0..lost_count).collect();
            let operation = StripeOperation::rebuild(is_present, &lost_indices).unwrap();
            assert!(
                size_of::<LaunchStripes>() + 4 * operation.coefficient_words().len() <= 4096,
                "the kernel parameters exceed 4 KiB with {lost_count} lost shards"
            );
        }
        assert_eq!(StripeOperation::rebuild(is_present, &[]), None);
        assert_eq!(StripeOperation::rebuild(is_present, &[0, 1, 2, 3, 4]), None);
    }

    #[test]
    fn grid_width_follows_longest_stripe() {
        let operation = StripeOperation::encode();
        let stripes: Vec<Stripe> = (1..=30)
            .map(|stripe_number| Stripe::for_operation(4096, stripe_number * 64 * 100, &operation))
            .collect();
        let launches: Vec<KernelLaunch> = split_into_launches(&stripes).collect();
        assert_eq!(launches.len(), 2);
        assert_eq!((launches[0].stripes, launches[1].stripes), (24, 6));
        assert_eq!(
            (launches[0].block_count, launches[1].block_count),
            ((24 * 400_u32).div_ceil(256), 30 * 400 / 256 + 1)
        );
        assert_eq!(stripes[0].shard_addresses[13], 4096 + 13 * 6400);
    }
}
