//! The kernel loops, generic over [`Vector`] and [`Checksum`], and inlined into one function per
//! instruction set.
//!
//! Each step loads one vector from each stream in order, which suits the hardware prefetcher best.
//!
//! Avoid closures here: they would be compiled without the target features of the function that
//! they are inlined into. The loops do not fence non-temporal stores; the caller must finish with
//! [`Vector::fence`].

use std::ops::Range;

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::kernel::cache::{benefits_from_far_prefetch, prefetch_ahead, prefetch_far_ahead};
use crate::kernel::vector::{Checksum, Vector, load_all, store_all};
use crate::plan::TERMS;

/// The constants used by the ten-multiplication encoder below.
#[derive(Clone, Copy)]
pub(super) struct Constants<V: Vector> {
    by_2: V::Factor,
    by_4: V::Factor,
    by_6: V::Factor,
    by_8: V::Factor,
    by_22: V::Factor,
    by_104: V::Factor,
    by_10: V::Factor,
    by_12: V::Factor,
}

impl<V: Vector> Constants<V> {
    /// # Safety
    /// The CPU must support the instruction set.
    #[inline(always)]
    pub(super) unsafe fn new() -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe {
            Self {
                by_2: V::factor(2),
                by_4: V::factor(4),
                by_6: V::factor(6),
                by_8: V::factor(8),
                by_22: V::factor(22),
                by_104: V::factor(104),
                by_10: V::factor(10),
                by_12: V::factor(12),
            }
        }
    }
}

/// Computes four parity vectors from one vector of each data shard, in ten multiplications instead
/// of forty.
///
/// The code's evaluation points 0 to 13 lie in {0..15}, a subspace over GF(2), so the sums split
/// into pairs as in an additive FFT (Gao and Mateer, "Additive Fast Fourier Transforms over Finite
/// Fields", 2010). This holds only for this matrix; a test compares both linear maps on all 80 unit
/// bits.
///
/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
pub(super) unsafe fn compute_parity<V: Vector>(
    constants: &Constants<V>,
    data: &[V; DATA_SHARDS],
) -> [V; PARITY_SHARDS] {
    let [d0, d1, d2, d3, d4, d5, d6, d7, d8, d9] = *data;
    // SAFETY: guaranteed by the caller.
    unsafe {
        let (a0, b0) = (d0.add(d1), d1);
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
        let e5 = b5.add(a5.multiply(constants.by_10));
        let e6 = b6.add(a6.multiply(constants.by_12));
        [a5.add(e5), e5, a6.add(e6), e6]
    }
}

/// Computes the two missing pairs from five known ones.
///
/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn extrapolate_pairs<V: Vector>(constants: &Constants<V>, pairs: [V; 5]) -> [V; 2] {
    let [x0, x1, x2, x3, x4] = pairs;
    // SAFETY: guaranteed by the caller.
    unsafe {
        let x01 = x0.add(x1);
        let x04 = x0.add(x4);
        let total = x01.add(x2.add(x3));
        [
            x04.add(x1).add(total.multiply(constants.by_22)),
            x04.add(x2).add(total.multiply(constants.by_104)),
        ]
    }
}

/// Encodes `range` of each shard, and returns the checksums of all 14 shards over it.
///
/// # Safety
/// The CPU must support the instruction set. Both ends of `range` must be multiples of 64.
/// `range.end` bytes must be readable at each `data` pointer and writable at each `parity` pointer,
/// and no parity may overlap anything else. With `STREAM`, each `parity` pointer must be aligned to
/// `V::BYTES`.
#[inline(always)]
pub(super) unsafe fn encode<V: Vector, S: Checksum<V>, const STREAM: bool>(
    data: &[*const u8; DATA_SHARDS],
    parity: &[*mut u8; PARITY_SHARDS],
    range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    // Each prefetch strategy has its own loop: a branch inside the loop would cause register spills
    // that cost 20%.
    // SAFETY: guaranteed by the caller.
    unsafe {
        if (STREAM || S::NEEDS_PREFETCH) && benefits_from_far_prefetch() {
            encode_with_prefetch::<V, S, STREAM, true>(data, parity, range)
        } else {
            encode_with_prefetch::<V, S, STREAM, false>(data, parity, range)
        }
    }
}

/// # Safety
/// As [`encode`].
#[inline(always)]
unsafe fn encode_with_prefetch<V: Vector, S: Checksum<V>, const STREAM: bool, const FAR: bool>(
    data: &[*const u8; DATA_SHARDS],
    parity: &[*mut u8; PARITY_SHARDS],
    range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    // SAFETY: guaranteed by the caller; every line starts at least 64 bytes before the end of the
    // range.
    unsafe {
        let constants = Constants::<V>::new();
        let checksum = S::new();
        let mut states = [checksum.start(); TOTAL_SHARDS];
        let mut offset = range.start;
        while offset < range.end {
            let values = load_all::<V>(data, offset);
            let parities = compute_parity(&constants, &values);
            store_all::<V, PARITY_SHARDS, STREAM>(&parities, parity, offset);
            if FAR {
                prefetch_far_ahead::<V, STREAM>(data, offset);
            } else if S::NEEDS_PREFETCH {
                prefetch_ahead(data, offset);
            }
            fold_all(checksum, &mut states, 0, &values);
            fold_all(checksum, &mut states, DATA_SHARDS, &parities);
            offset += V::BYTES;
        }
        finish_all(checksum, &states)
    }
}

/// Computes `outputs[n] = Σ rows[n][s] · sources[s]` over `range`, for the first `ROWS` rows.
/// Returns the checksums of the ten sources, followed by those of the outputs.
///
/// # Safety
/// As for [`encode`], applied to `sources` and the first `ROWS` of `outputs`.
#[inline(always)]
pub(super) unsafe fn product<V: Vector, S: Checksum<V>, const ROWS: usize, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    rows: &[[u8; DATA_SHARDS]; PARITY_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    range: Range<usize>,
) -> [u64; TOTAL_SHARDS] {
    // SAFETY: guaranteed by the caller; every offset is at least one vector before the end of the
    // range.
    unsafe {
        let factors = factors::<V, DATA_SHARDS, ROWS>(rows);
        let checksum = S::new();
        let mut states = [checksum.start(); TOTAL_SHARDS];
        let use_far_prefetch = STREAM && benefits_from_far_prefetch();
        let mut offset = range.start;
        while offset < range.end {
            let first_value = V::load(sources[0].add(offset));
            states[0] = checksum.fold(states[0], first_value);
            let mut products = [first_value; ROWS];
            let mut row = 0;
            while row < ROWS {
                products[row] = first_value.multiply(factors[row][0]);
                row += 1;
            }
            let mut source = 1;
            while source < DATA_SHARDS {
                let value = V::load(sources[source].add(offset));
                states[source] = checksum.fold(states[source], value);
                let mut row = 0;
                while row < ROWS {
                    products[row] = products[row].add(value.multiply(factors[row][source]));
                    row += 1;
                }
                source += 1;
            }
            fold_all(checksum, &mut states, DATA_SHARDS, &products);
            store_all::<V, ROWS, STREAM>(&products, outputs, offset);
            if use_far_prefetch {
                prefetch_far_ahead::<V, STREAM>(sources, offset);
            }
            offset += V::BYTES;
        }
        finish_all(checksum, &states)
    }
}

/// Computes `outputs[n] = stored_parity[n] + Σ combine[n][q] · (parity(data)[q] +
/// stored_parity[q])` for the first `ROWS` rows and the first `COLUMNS` parities.
///
/// # Safety
/// As for [`encode`], applied to `data`, the first `COLUMNS` of `stored_parity`, the first `ROWS`
/// of `outputs`, and the range from 0 to `bytes`. There must be no more rows than columns.
#[inline(always)]
pub(super) unsafe fn syndrome<
    V: Vector,
    const ROWS: usize,
    const COLUMNS: usize,
    const STREAM: bool,
>(
    data: &[*const u8; DATA_SHARDS],
    stored_parity: &[*const u8; PARITY_SHARDS],
    combine: &[[u8; PARITY_SHARDS]; PARITY_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    bytes: usize,
) {
    // SAFETY: guaranteed by the caller; every offset is at least one vector below `bytes`.
    unsafe {
        let constants = Constants::<V>::new();
        let factors = factors::<V, PARITY_SHARDS, ROWS>(combine);
        let use_far_prefetch = STREAM && benefits_from_far_prefetch();
        let mut offset = 0;
        while offset < bytes {
            let mut syndromes = compute_parity(&constants, &load_all::<V>(data, offset));
            let mut values = [syndromes[0]; ROWS];
            let mut column = 0;
            while column < COLUMNS {
                let stored_value = V::load(stored_parity[column].add(offset));
                syndromes[column] = syndromes[column].add(stored_value);
                if column < ROWS {
                    values[column] = stored_value;
                }
                column += 1;
            }
            let mut row = 0;
            while row < ROWS {
                let mut column = 0;
                while column < COLUMNS {
                    values[row] = values[row].add(syndromes[column].multiply(factors[row][column]));
                    column += 1;
                }
                row += 1;
            }
            store_all::<V, ROWS, STREAM>(&values, outputs, offset);
            if use_far_prefetch {
                prefetch_far_ahead::<V, STREAM>(data, offset);
            }
            offset += V::BYTES;
        }
    }
}

/// Reconstructs four lost shards in four different pairs: `outputs[n]` is its partner
/// `sources[6 + n]` plus `Σ rows[n][t] · terms[t]`, with the terms described in
/// [`Partners`](crate::plan::Partners). Loads each source once, and takes 22 multiplications.
///
/// # Safety
/// As for [`encode`], applied to `sources`, `outputs` and the range from 0 to `bytes`.
#[inline(always)]
pub(super) unsafe fn correct<V: Vector, const COLLINEAR: bool, const STREAM: bool>(
    sources: &[*const u8; DATA_SHARDS],
    third_pair_coefficients: [u8; 2],
    rows: &[[u8; TERMS]; PARITY_SHARDS],
    outputs: &[*mut u8; PARITY_SHARDS],
    bytes: usize,
) {
    // SAFETY: guaranteed by the caller; every offset is at least one vector below `bytes`.
    unsafe {
        let third_pair_factors = [
            V::factor(third_pair_coefficients[0]),
            V::factor(third_pair_coefficients[1]),
        ];
        let factors = factors::<V, TERMS, PARITY_SHARDS>(rows);
        let use_far_prefetch = STREAM && benefits_from_far_prefetch();
        let mut offset = 0;
        while offset < bytes {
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
            let terms = [
                a.add(a_first),
                b.add(b_first),
                c.add(c_first),
                sum_a.add(sum_c.multiply(third_pair_factors[0])),
                sum_b.add(sum_c.multiply(third_pair_factors[1])),
            ];
            let mut values = [w, x, y, z];
            let mut row = 0;
            while row < PARITY_SHARDS {
                let mut term = 0;
                while term < TERMS {
                    values[row] = values[row].add(terms[term].multiply(factors[row][term]));
                    term += 1;
                }
                row += 1;
            }
            store_all::<V, PARITY_SHARDS, STREAM>(&values, outputs, offset);
            if use_far_prefetch {
                prefetch_far_ahead::<V, STREAM>(sources, offset);
            }
            offset += V::BYTES;
        }
    }
}

/// `parity[q] += column[q] · (old + new)`.
///
/// # Safety
/// As [`encode`], for `old`, `new` and `parity`, which is read too, and the range from 0 to
/// `bytes`.
#[inline(always)]
pub(super) unsafe fn update<V: Vector>(
    old: *const u8,
    new: *const u8,
    column: [u8; PARITY_SHARDS],
    parity: &[*mut u8; PARITY_SHARDS],
    bytes: usize,
) {
    // SAFETY: guaranteed by the caller; every offset is at least one vector below `bytes`.
    unsafe {
        let factors =
            factors::<V, 1, PARITY_SHARDS>(&[[column[0]], [column[1]], [column[2]], [column[3]]]);
        let mut offset = 0;
        while offset < bytes {
            let delta = V::load(old.add(offset)).add(V::load(new.add(offset)));
            let mut row = 0;
            while row < PARITY_SHARDS {
                let pointer = parity[row].add(offset);
                V::load(pointer)
                    .add(delta.multiply(factors[row][0]))
                    .store(pointer);
                row += 1;
            }
            offset += V::BYTES;
        }
    }
}

/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn factors<V: Vector, const COLUMNS: usize, const ROWS: usize>(
    matrix: &[[u8; COLUMNS]; PARITY_SHARDS],
) -> [[V::Factor; COLUMNS]; ROWS] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut factors = [[V::factor(0); COLUMNS]; ROWS];
        let mut row = 0;
        while row < ROWS {
            let mut column = 0;
            while column < COLUMNS {
                factors[row][column] = V::factor(matrix[row][column]);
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
unsafe fn fold_all<V: Vector, S: Checksum<V>, const COUNT: usize>(
    checksum: S,
    states: &mut [S::State; TOTAL_SHARDS],
    first_shard: usize,
    values: &[V; COUNT],
) {
    let mut index = 0;
    while index < COUNT {
        // SAFETY: guaranteed by the caller.
        states[first_shard + index] =
            unsafe { checksum.fold(states[first_shard + index], values[index]) };
        index += 1;
    }
}

/// # Safety
/// The CPU must support the instruction set.
#[inline(always)]
unsafe fn finish_all<V: Vector, S: Checksum<V>>(
    checksum: S,
    states: &[S::State; TOTAL_SHARDS],
) -> [u64; TOTAL_SHARDS] {
    let mut sums = [0; TOTAL_SHARDS];
    let mut shard = 0;
    while shard < TOTAL_SHARDS {
        // SAFETY: guaranteed by the caller.
        sums[shard] = unsafe { checksum.finish(states[shard]) };
        shard += 1;
    }
    sums
}
