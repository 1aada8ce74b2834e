//! The inner loops of Reed-Solomon encoding and reconstruction. They are generic over [`Vector`]
//! and [`Checksum`], and are inlined into one function per SIMD instruction set. All sums and
//! products are in GF(2^8), where addition is XOR.
//!
//! Each iteration loads one vector from each shard in order, which is the best pattern for the
//! hardware prefetcher.
//!
//! Avoid closures here. A closure would be compiled without the target features of the function
//! that it is inlined into.
//!
//! The loops issue no memory fence after non-temporal stores, so the caller must finish with
//! [`Vector::fence`].

use std::ops::Range;

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::kernel::cache::{benefits_from_far_prefetch, prefetch_far_ahead, prefetch_near_ahead};
use crate::kernel::vector::{Checksum, Vector, load_all, store_all};
use crate::plan::CORRECTION_TERM_COUNT;

/// The constants by which [`compute_parity`] multiplies, converted to the form that
/// [`Vector::multiply`] needs.
#[derive(Clone, Copy)]
pub(super) struct ParityConstants<V: Vector> {
    by_2: V::Factor,
    by_4: V::Factor,
    by_6: V::Factor,
    by_8: V::Factor,
    by_22: V::Factor,
    by_104: V::Factor,
    by_10: V::Factor,
    by_12: V::Factor,
}

impl<V: Vector> ParityConstants<V> {
    /// # Safety
    /// The CPU must support the instruction set.
    #[inline(always)]
    pub(super) unsafe fn new() -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe {
            Self {
                by_2: V::prepare_factor(2),
                by_4: V::prepare_factor(4),
                by_6: V::prepare_factor(6),
                by_8: V::prepare_factor(8),
                by_22: V::prepare_factor(22),
                by_104: V::prepare_factor(104),
                by_10: V::prepare_factor(10),
                by_12: V::prepare_factor(12),
            }
        }
    }
}

/// Computes four parity vectors from one vector of each data shard. This takes ten multiplications,
/// whereas a matrix product would take forty.
///
/// The 14 shards are the values of one polynomial at the points 0 to 13. Those points lie in
/// {0..15}, which is a subspace over GF(2). The computation can therefore work on pairs of adjacent
/// shards, as in an additive FFT (Gao and Mateer, "Additive Fast Fourier Transforms over Finite
/// Fields", 2010).
///
/// Pair `k` consists of the shards `2k` and `2k + 1`. Pairs 0 to 4 hold data, and pairs 5 and 6
/// hold parity. The variable `a<k>` is the sum of the pair's two shards, and `b<k>` is its second
/// shard plus `2k · a<k>`. The function extrapolates `a` and `b` from the data pairs to the parity
/// pairs, and then solves for the parity shards.
///
/// This shortcut works only for this crate's parity matrix. A test checks that it matches the
/// matrix product for each of the 80 input bits (8 bits in each of 10 shards).
#[inline(always)]
pub(super) unsafe fn compute_parity<V: Vector>(
    constants: &ParityConstants<V>,
    data: &[V; DATA_SHARDS],
) -> [V; PARITY_SHARDS] {
    let [d0, d1, d2, d3, d4, d5, d6, d7, d8, d9] = *data;
    // SAFETY: guaranteed by the caller.
    unsafe {
        let a0 = d0.add(d1);
        let b0 = d1;
        let a1 = d2.add(d3);
        let b1 = d3.add(a1.multiply(constants.by_2));
        let a2 = d4.add(d5);
        let b2 = d5.add(a2.multiply(constants.by_4));
        let a3 = d6.add(d7);
        let b3 = d7.add(a3.multiply(constants.by_6));
        let a4 = d8.add(d9);
        let b4 = d9.add(a4.multiply(constants.by_8));

        let [a5, a6] = extrapolate_pairs(constants, [a0, a1, a2, a3, a4]);
        let [b5, b6] = extrapolate_pairs(constants, [b0, b1, b2, b3, b4]);
        let parity_1 = b5.add(a5.multiply(constants.by_10));
        let parity_3 = b6.add(a6.multiply(constants.by_12));
        [a5.add(parity_1), parity_1, a6.add(parity_3), parity_3]
    }
}

/// Given one value for each of the five pairs of data shards, computes the corresponding values for
/// the two pairs of parity shards.
///
/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn extrapolate_pairs<V: Vector>(
    constants: &ParityConstants<V>,
    data_pair_values: [V; 5],
) -> [V; 2] {
    let [x0, x1, x2, x3, x4] = data_pair_values;
    // SAFETY: guaranteed by the caller.
    unsafe {
        let x01 = x0.add(x1);
        let x04 = x0.add(x4);
        let x0123 = x01.add(x2.add(x3));
        [
            x04.add(x1).add(x0123.multiply(constants.by_22)),
            x04.add(x2).add(x0123.multiply(constants.by_104)),
        ]
    }
}

/// Encodes `range` of each shard, and returns the checksum of that range for each of the 14 shards.
/// `STREAM` selects non-temporal stores.
///
/// # Safety
/// The CPU must support the instruction set. Both ends of `range` must be multiples of 64.
/// `range.end` bytes must be readable at each `data` pointer and writable at each `parity` pointer,
/// and no parity buffer may overlap any other buffer. With `STREAM`, each `parity` pointer must be
/// aligned to `V::BYTES`.
#[inline(always)]
pub(super) unsafe fn encode<V: Vector, S: Checksum<V>, const STREAM: bool>(
    data: &[*const u8; DATA_SHARDS],
    parity: &[*mut u8; PARITY_SHARDS],
    range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    // Each prefetch strategy has its own loop. A branch inside the loop would cause register spills
    // that cost 20% of the speed.
    // SAFETY: guaranteed by the caller.
    unsafe {
        if (STREAM || S::NEEDS_PREFETCH) && benefits_from_far_prefetch() {
            encode_with_prefetch_strategy::<V, S, STREAM, true>(data, parity, range)
        } else {
            encode_with_prefetch_strategy::<V, S, STREAM, false>(data, parity, range)
        }
    }
}

/// # Safety
/// The requirements of [`encode`] apply.
#[inline(always)]
unsafe fn encode_with_prefetch_strategy<
    V: Vector,
    S: Checksum<V>,
    const STREAM: bool,
    const FAR_PREFETCH: bool,
>(
    data: &[*const u8; DATA_SHARDS],
    parity: &[*mut u8; PARITY_SHARDS],
    range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    // SAFETY: guaranteed by the caller. The range's length is a multiple of the vector size, so no
    // access goes past its end.
    unsafe {
        let constants = ParityConstants::<V>::new();
        let checksummer = S::new();
        let mut checksum_states = [checksummer.start(); TOTAL_SHARDS];
        let mut offset = range.start;
        while offset < range.end {
            let data_vectors = load_all::<V>(data, offset);
            let parity_vectors = compute_parity(&constants, &data_vectors);
            store_all::<V, PARITY_SHARDS, STREAM>(&parity_vectors, parity, offset);
            if FAR_PREFETCH {
                prefetch_far_ahead::<V, STREAM>(data, offset);
            } else if S::NEEDS_PREFETCH {
                prefetch_near_ahead(data, offset);
            }
            update_checksums(checksummer, &mut checksum_states, 0, &data_vectors);
            update_checksums(
                checksummer,
                &mut checksum_states,
                DATA_SHARDS,
                &parity_vectors,
            );
            offset += V::BYTES;
        }
        finish_checksums(checksummer, &checksum_states)
    }
}

/// Multiplies the source shards by the matrix `rows`, within the byte range `range`. Computes
/// `outputs[n] = Σ rows[n][s] · sources[s]` for `n < ROWS`. Returns the checksums of the ten
/// sources, followed by those of the outputs.
///
/// # Safety
/// The requirements of [`encode`] apply to `sources` and to the first `ROWS` entries of `outputs`.
#[inline(always)]
pub(super) unsafe fn product<V: Vector, S: Checksum<V>, const ROWS: usize, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    rows: &[[u8; DATA_SHARDS]; PARITY_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    // SAFETY: guaranteed by the caller. The range's length is a multiple of the vector size, so no
    // access goes past its end.
    unsafe {
        let factors = prepare_factors::<V, DATA_SHARDS, ROWS>(rows);
        let checksummer = S::new();
        let mut checksum_states = [checksummer.start(); TOTAL_SHARDS];
        let use_far_prefetch = STREAM && benefits_from_far_prefetch();
        let mut offset = range.start;
        while offset < range.end {
            let first_source_vector = V::load(sources[0].add(offset));
            checksum_states[0] = checksummer.fold(checksum_states[0], first_source_vector);
            let mut output_vectors = [first_source_vector; ROWS];
            let mut row = 0;
            while row < ROWS {
                output_vectors[row] = first_source_vector.multiply(factors[row][0]);
                row += 1;
            }
            let mut source_index = 1;
            while source_index < DATA_SHARDS {
                let source_vector = V::load(sources[source_index].add(offset));
                checksum_states[source_index] =
                    checksummer.fold(checksum_states[source_index], source_vector);
                let mut row = 0;
                while row < ROWS {
                    output_vectors[row] =
                        output_vectors[row].add(source_vector.multiply(factors[row][source_index]));
                    row += 1;
                }
                source_index += 1;
            }
            update_checksums(
                checksummer,
                &mut checksum_states,
                DATA_SHARDS,
                &output_vectors,
            );
            store_all::<V, ROWS, STREAM>(&output_vectors, outputs, offset);
            if use_far_prefetch {
                prefetch_far_ahead::<V, STREAM>(sources, offset);
            }
            offset += V::BYTES;
        }
        finish_checksums(checksummer, &checksum_states)
    }
}

/// Reconstructs shards by syndrome decoding. A syndrome is the difference between a parity shard as
/// recomputed from `data` and the same shard as stored.
///
/// Computes `outputs[n] = stored_parity[n] + Σ syndrome_matrix[n][q] · (parity(data)[q] +
/// stored_parity[q])` for `n < ROWS`, summing over `q < COLUMNS`.
///
/// # Safety
/// The requirements of [`encode`] apply, with the range `0..shard_bytes`. The inputs are `data` and
/// the first `COLUMNS` entries of `stored_parity`. The outputs are the first `ROWS` entries of
/// `outputs`. `ROWS` must not exceed `COLUMNS`.
#[inline(always)]
pub(super) unsafe fn syndrome<
    V: Vector,
    const ROWS: usize,
    const COLUMNS: usize,
    const STREAM: bool,
>(
    data: &[*const u8; DATA_SHARDS],
    stored_parity: &[*const u8; PARITY_SHARDS],
    syndrome_matrix: &[[u8; PARITY_SHARDS]; PARITY_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    shard_bytes: usize,
) {
    // SAFETY: guaranteed by the caller. `shard_bytes` is a multiple of the vector size, so no
    // access goes past it.
    unsafe {
        let constants = ParityConstants::<V>::new();
        let factors = prepare_factors::<V, PARITY_SHARDS, ROWS>(syndrome_matrix);
        let use_far_prefetch = STREAM && benefits_from_far_prefetch();
        let mut offset = 0;
        while offset < shard_bytes {
            let mut syndromes = compute_parity(&constants, &load_all::<V>(data, offset));
            let mut output_vectors = [syndromes[0]; ROWS];
            let mut column = 0;
            while column < COLUMNS {
                let stored_parity_vector = V::load(stored_parity[column].add(offset));
                syndromes[column] = syndromes[column].add(stored_parity_vector);
                if column < ROWS {
                    output_vectors[column] = stored_parity_vector;
                }
                column += 1;
            }
            let mut row = 0;
            while row < ROWS {
                let mut column = 0;
                while column < COLUMNS {
                    output_vectors[row] =
                        output_vectors[row].add(syndromes[column].multiply(factors[row][column]));
                    column += 1;
                }
                row += 1;
            }
            store_all::<V, ROWS, STREAM>(&output_vectors, outputs, offset);
            if use_far_prefetch {
                prefetch_far_ahead::<V, STREAM>(data, offset);
            }
            offset += V::BYTES;
        }
    }
}

/// Reconstructs four lost shards that belong to four different shard pairs (0 and 1, 2 and 3, and
/// so on). The loop loads each source once, and takes 22 multiplications.
///
/// `outputs[n]` is a lost shard, and `sources[6 + n]` is the surviving shard of the same pair. The
/// lost shard equals the surviving shard plus `Σ rows[n][t] · correction_terms[t]`.
/// [`PartnerPlan`](crate::plan::PartnerPlan) describes the correction terms and the other
/// arguments.
///
/// The other three pairs are intact. In the loop, `a`, `b` and `c` are their second shards. `w`,
/// `x`, `y` and `z` are the surviving shards of the four damaged pairs.
///
/// # Safety
/// The requirements of [`encode`] apply to `sources` and `outputs`, with the range
/// `0..shard_bytes`.
#[inline(always)]
pub(super) unsafe fn correct<V: Vector, const COLLINEAR: bool, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    third_basis_coefficients: [u8; 2],
    rows: &[[u8; CORRECTION_TERM_COUNT]; PARITY_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    shard_bytes: usize,
) {
    // SAFETY: guaranteed by the caller. `shard_bytes` is a multiple of the vector size, so no
    // access goes past it.
    unsafe {
        let third_basis_factors = [
            V::prepare_factor(third_basis_coefficients[0]),
            V::prepare_factor(third_basis_coefficients[1]),
        ];
        let factors = prepare_factors::<V, CORRECTION_TERM_COUNT, PARITY_SHARDS>(rows);
        let use_far_prefetch = STREAM && benefits_from_far_prefetch();
        let mut offset = 0;
        while offset < shard_bytes {
            let [a, b, c, a_first, b_first, c_first, w, x, y, z] = load_all::<V>(sources, offset);
            let [sum_a, sum_b, sum_c] = if COLLINEAR {
                [
                    a.add(c).add(x).add(z),
                    b.add(c).add(y).add(z),
                    w.add(x).add(y).add(z),
                ]
            } else {
                [
                    a.add(w).add(x).add(z),
                    b.add(w).add(y).add(z),
                    c.add(x).add(y).add(z),
                ]
            };
            let correction_terms = [
                a.add(a_first),
                b.add(b_first),
                c.add(c_first),
                sum_a.add(sum_c.multiply(third_basis_factors[0])),
                sum_b.add(sum_c.multiply(third_basis_factors[1])),
            ];
            let mut output_vectors = [w, x, y, z];
            let mut row = 0;
            while row < PARITY_SHARDS {
                let mut term_index = 0;
                while term_index < CORRECTION_TERM_COUNT {
                    output_vectors[row] = output_vectors[row]
                        .add(correction_terms[term_index].multiply(factors[row][term_index]));
                    term_index += 1;
                }
                row += 1;
            }
            store_all::<V, PARITY_SHARDS, STREAM>(&output_vectors, outputs, offset);
            if use_far_prefetch {
                prefetch_far_ahead::<V, STREAM>(sources, offset);
            }
            offset += V::BYTES;
        }
    }
}

/// Updates the parity for a changed data shard: `parity[q] += parity_coefficients[q] · (old_data +
/// new_data)`.
///
/// # Safety
/// The requirements of [`encode`] apply to `old_data`, `new_data` and `parity`, with the range
/// `0..shard_bytes`. The parity must also be readable.
#[inline(always)]
pub(super) unsafe fn update<V: Vector>(
    old_data: *const u8,
    new_data: *const u8,
    parity_coefficients: [u8; PARITY_SHARDS],
    parity: &[*mut u8; PARITY_SHARDS],
    shard_bytes: usize,
) {
    // SAFETY: guaranteed by the caller. `shard_bytes` is a multiple of the vector size, so no
    // access goes past it.
    unsafe {
        let factors = prepare_factors::<V, 1, PARITY_SHARDS>(&[
            [parity_coefficients[0]],
            [parity_coefficients[1]],
            [parity_coefficients[2]],
            [parity_coefficients[3]],
        ]);
        let mut offset = 0;
        while offset < shard_bytes {
            let data_delta = V::load(old_data.add(offset)).add(V::load(new_data.add(offset)));
            let mut row = 0;
            while row < PARITY_SHARDS {
                let parity_pointer = parity[row].add(offset);
                V::load(parity_pointer)
                    .add(data_delta.multiply(factors[row][0]))
                    .store(parity_pointer);
                row += 1;
            }
            offset += V::BYTES;
        }
    }
}

/// Converts the first `ROWS` rows of `matrix` to the form that [`Vector::multiply`] needs.
///
/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn prepare_factors<V: Vector, const COLUMNS: usize, const ROWS: usize>(
    matrix: &[[u8; COLUMNS]; PARITY_SHARDS],
) -> [[V::Factor; COLUMNS]; ROWS] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut factors = [[V::prepare_factor(0); COLUMNS]; ROWS];
        let mut row = 0;
        while row < ROWS {
            let mut column = 0;
            while column < COLUMNS {
                factors[row][column] = V::prepare_factor(matrix[row][column]);
                column += 1;
            }
            row += 1;
        }
        factors
    }
}

/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn update_checksums<V: Vector, S: Checksum<V>, const COUNT: usize>(
    checksummer: S,
    checksum_states: &mut [S::State; TOTAL_SHARDS],
    first_shard_index: usize,
    vectors: &[V; COUNT],
) {
    let mut index = 0;
    while index < COUNT {
        // SAFETY: guaranteed by the caller.
        checksum_states[first_shard_index + index] =
            unsafe { checksummer.fold(checksum_states[first_shard_index + index], vectors[index]) };
        index += 1;
    }
}

/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn finish_checksums<V: Vector, S: Checksum<V>>(
    checksummer: S,
    checksum_states: &[S::State; TOTAL_SHARDS],
) -> [u64; TOTAL_SHARDS] {
    let mut checksums = [0; TOTAL_SHARDS];
    let mut shard_index = 0;
    while shard_index < TOTAL_SHARDS {
        // SAFETY: guaranteed by the caller.
        checksums[shard_index] = unsafe { checksummer.finish(checksum_states[shard_index]) };
        shard_index += 1;
    }
    checksums
}
