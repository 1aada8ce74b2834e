//! Computes the coefficients with which lost shards are reconstructed.
//!
//! Only lost *data* shards need a matrix inversion, of at most 4×4. That takes well under a
//! microsecond, less than locking a cache of the 1,471 cases, so plans are not cached.
//!
//! Invariant: a plan exists whenever at least 10 shards are present (the code is MDS). All loss
//! patterns are tested.

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::field::{PARITY_MATRIX, invert, multiply};

type SquareMatrix = [[u8; PARITY_SHARDS]; PARITY_SHARDS];

/// The linear map of a reconstruction, in two forms, with one row per requested shard.
///
/// Let `T[q]` be parity `q` computed with the lost data as zeros, plus the stored parity `q` if it
/// is present. Then requested shard `n` is the sum of `combine[n][q] · T[q]` (the syndrome form),
/// and also the sum of `rows[n][s]` times shard `sources[s]`.
#[derive(Debug)]
pub struct Plan {
    /// Coefficients of the syndrome form.
    pub combine: SquareMatrix,
    /// Coefficients of the plain matrix product over the ten source shards.
    pub rows: [[u8; DATA_SHARDS]; PARITY_SHARDS],
    /// Indices of the ten source shards.
    pub sources: [usize; DATA_SHARDS],
}

impl Plan {
    /// Computes a plan. At least 10 shards must be `present`, and `requested` must list distinct
    /// missing shards.
    #[must_use]
    pub fn new(present: [bool; TOTAL_SHARDS], requested: &[usize]) -> Self {
        let (data_present, parity_present) = present.split_at(DATA_SHARDS);
        let lost_data = collect_indexes((0..DATA_SHARDS).filter(|shard| !data_present[*shard]));
        let lost_data = &lost_data.0[..lost_data.1];
        let parity_rows = collect_indexes(
            (0..PARITY_SHARDS)
                .filter(|row| parity_present[*row])
                .take(lost_data.len()),
        );
        let parity_rows = &parity_rows.0[..parity_rows.1];
        debug_assert_eq!(parity_rows.len(), lost_data.len(), "10 shards are present");

        let inverse = invert_matrix(lost_data, parity_rows);
        let mut combine = [[0; PARITY_SHARDS]; PARITY_SHARDS];
        for (coefficients, shard_index) in combine.iter_mut().zip(requested) {
            *coefficients = syndrome_coefficients(*shard_index, lost_data, parity_rows, &inverse);
        }
        let mut sources = std::array::from_fn(|shard| shard);
        for (shard, row) in lost_data.iter().zip(parity_rows) {
            sources[*shard] = DATA_SHARDS + row;
        }
        Self {
            combine,
            rows: combine.map(|coefficients| to_source_coefficients(&coefficients, &sources)),
            sources,
        }
    }

    /// Returns the data and stored parity inputs for the syndrome form. Lost shards are filled in
    /// with present ones, which cancel out, so no buffer of zeros is needed.
    ///
    /// Suppose that `f` replaces lost data shard `n`. That adds `f` times column `n` of the parity
    /// matrix to `T`. The combination that solves for `n` turns this into `f`, and all others into
    /// zero, so adding `f` at the end cancels it. The same holds for a requested parity shard,
    /// which affects only its own `T`. So the `n`th requested shard is `stored_parity[n]` plus the
    /// sum of `combine[n][q] · T[q]`, provided that `stored_parity[n]` is its filler.
    pub(crate) fn syndrome_inputs<'a>(
        &self,
        present: &[Option<&'a [u8]>; TOTAL_SHARDS],
        requested: &[usize],
    ) -> ([&'a [u8]; DATA_SHARDS], [&'a [u8]; PARITY_SHARDS]) {
        let filler = present[self.sources[0]].unwrap_or_default();
        let mut stored_parity: [&[u8]; PARITY_SHARDS] =
            std::array::from_fn(|row| present[DATA_SHARDS + row].unwrap_or(filler));
        // Iterate, because one requested parity shard may take its filler from another requested
        // parity shard.
        for _ in 0..PARITY_SHARDS {
            for (position, shard_index) in requested.iter().enumerate() {
                if let Some(row) = shard_index.checked_sub(DATA_SHARDS) {
                    stored_parity[row] = stored_parity[position];
                }
            }
        }
        let mut data: [&[u8]; DATA_SHARDS] =
            std::array::from_fn(|shard| present[shard].unwrap_or(filler));
        for (position, shard_index) in requested.iter().enumerate() {
            if let Some(slot) = data.get_mut(*shard_index) {
                *slot = stored_parity[position];
            }
        }
        (data, stored_parity)
    }
}

/// Number of terms in a correction.
pub(crate) const TERMS: usize = 5;

/// A plan for four lost shards in four different pairs (`2k` and `2k + 1`), which computes each as
/// its partner plus a correction.
///
/// Let `a` be the sum of a pair and `m` its second shard (or its surviving one), and number the
/// pairs from 7 down to 1. Every stripe satisfies `Σ weight · a = 0` and
/// `Σ weight · (m + 2k · a) = 0`, with two weights per pair that are linear over GF(2) in the
/// pair's number ([`weights`]). The correction of a lost shard is its pair's `a`. Solving for these
/// four leaves only five known terms: `a` of the three intact pairs, and the two sums of
/// `weight · m` over all seven.
///
/// Those sums need no table of weights. Given a basis of three pair numbers, each pair adds its `m`
/// to the sums of the basis numbers that make up its own. The third sum, multiplied by two
/// constants, is then added to the first and the second.
#[derive(Debug)]
pub(crate) struct Partners {
    /// The second shards of the intact pairs, then their first shards, then the partners of the
    /// lost shards.
    pub sources: [usize; DATA_SHARDS],
    /// For each partner, the position of its lost shard in `requested`.
    pub output_indexes: [usize; PARITY_SHARDS],
    /// Whether the numbers of the intact pairs XOR to 0. If so, the basis is two of those numbers
    /// and the first partner's number; otherwise it is all three.
    pub on_a_line: bool,
    /// The weights of the third basis number, expressed as a combination of the weights of the
    /// first two.
    pub third: [u8; 2],
    /// Coefficients of the terms, one row per partner.
    pub rows: [[u8; TERMS]; PARITY_SHARDS],
}

impl Plan {
    /// Returns the partner form, if the four requested shards are in different pairs.
    pub(crate) fn partners(&self, requested: &[usize]) -> Option<Partners> {
        let is_intact = |pair_number: &usize| {
            !requested
                .iter()
                .any(|shard| PAIRS - shard / 2 == *pair_number)
        };
        let (intact_pairs, 3) = collect_indexes((1..=PAIRS).filter(is_intact)) else {
            return None;
        };
        let [a, b, c, _] = intact_pairs;
        let is_collinear = a ^ b == c;
        let lost_pairs = if is_collinear {
            let first_pair = PAIRS - requested.first()? / 2;
            [first_pair, first_pair ^ a, first_pair ^ b, first_pair ^ c]
        } else {
            [a ^ b, a ^ c, b ^ c, a ^ b ^ c]
        };
        let mut output_indexes = [0; PARITY_SHARDS];
        for (output_index, pair_number) in output_indexes.iter_mut().zip(lost_pairs) {
            *output_index = requested
                .iter()
                .position(|shard| PAIRS - shard / 2 == pair_number)?;
        }
        let [first_a, first_b, first_c] = [a, b, c].map(|pair_number| 2 * (PAIRS - pair_number));
        let [w, x, y, z] = output_indexes.map(|output_index| requested[output_index] ^ 1);
        let sources = [
            first_a + 1,
            first_b + 1,
            first_c + 1,
            first_a,
            first_b,
            first_c,
            w,
            x,
            y,
            z,
        ];
        let rows = output_indexes.map(|output_index| {
            let coefficient_of = |shard: usize| {
                self.sources
                    .iter()
                    .position(|source| *source == shard)
                    .map_or(0, |slot| self.rows[output_index][slot])
            };
            let [a, b, c] = [first_a, first_b, first_c].map(coefficient_of);
            [
                a,
                b,
                c,
                a ^ coefficient_of(first_a + 1),
                b ^ coefficient_of(first_b + 1),
            ]
        });
        let third = decompose(
            weights(a),
            weights(b),
            weights(if is_collinear { lost_pairs[0] } else { c }),
        );
        Some(Partners {
            sources,
            output_indexes,
            on_a_line: is_collinear,
            third,
            rows,
        })
    }
}

const PAIRS: usize = TOTAL_SHARDS / 2;

/// Returns the two weights of the pair with this number.
fn weights(pair_number: usize) -> [u8; 2] {
    const BIT_WEIGHTS: [[u8; 2]; 3] = [[0, 1], [1, 0], [22, 104]];
    let bits = BIT_WEIGHTS
        .iter()
        .enumerate()
        .filter(|(bit, _)| pair_number >> bit & 1 == 1);
    bits.fold([0, 0], |sum, (_, weights)| {
        [sum[0] ^ weights[0], sum[1] ^ weights[1]]
    })
}

/// Returns the coefficients that express `c` as a combination of `a` and `b`. The weights of
/// different pairs are linearly independent.
fn decompose(a: [u8; 2], b: [u8; 2], c: [u8; 2]) -> [u8; 2] {
    let cross = |x: [u8; 2], y: [u8; 2]| multiply(x[0], y[1]) ^ multiply(x[1], y[0]);
    let scale = invert(cross(a, b));
    [multiply(scale, cross(c, b)), multiply(scale, cross(a, c))]
}

/// Collects up to four indices, and returns them with their count.
fn collect_indexes(numbers: impl Iterator<Item = usize>) -> ([usize; PARITY_SHARDS], usize) {
    let mut array = [0; PARITY_SHARDS];
    let mut length = 0;
    for (slot, number) in array.iter_mut().zip(numbers) {
        *slot = number;
        length += 1;
    }
    (array, length)
}

/// Returns the syndrome coefficients that reconstruct shard `shard_index`. A lost data shard is its
/// row of the inverse times the syndromes. A lost parity shard is the parity of the surviving data
/// plus the parity of the lost data.
fn syndrome_coefficients(
    shard_index: usize,
    lost: &[usize],
    parity: &[usize],
    inverse: &SquareMatrix,
) -> [u8; PARITY_SHARDS] {
    let mut coefficients = [0; PARITY_SHARDS];
    for (position, shard) in lost.iter().enumerate() {
        let coefficient = match shard_index.checked_sub(DATA_SHARDS) {
            None => u8::from(*shard == shard_index),
            Some(row) => PARITY_MATRIX[row][*shard],
        };
        for (column, row) in parity.iter().enumerate() {
            coefficients[*row] ^= multiply(coefficient, inverse[position][column]);
        }
    }
    if let Some(row) = shard_index.checked_sub(DATA_SHARDS) {
        coefficients[row] ^= 1;
    }
    coefficients
}

/// Converts a syndrome combination into coefficients over the ten source shards.
fn to_source_coefficients(
    coefficients: &[u8; PARITY_SHARDS],
    sources: &[usize; DATA_SHARDS],
) -> [u8; DATA_SHARDS] {
    std::array::from_fn(|slot| match sources[slot].checked_sub(DATA_SHARDS) {
        Some(row) => coefficients[row],
        None => (0..PARITY_SHARDS).fold(0, |sum, row| {
            sum ^ multiply(coefficients[row], PARITY_MATRIX[row][slot])
        }),
    })
}

/// Inverts the submatrix of the parity matrix with rows `parity` and columns `lost`, by
/// Gauss-Jordan elimination. No pivot is zero, because every square submatrix of an MDS code's
/// parity matrix is nonsingular.
fn invert_matrix(lost: &[usize], parity: &[usize]) -> SquareMatrix {
    let size = lost.len();
    let mut left: SquareMatrix = [[0; PARITY_SHARDS]; PARITY_SHARDS];
    let mut right: SquareMatrix = [[0; PARITY_SHARDS]; PARITY_SHARDS];
    for (row, parity_row) in parity.iter().enumerate() {
        for (column, shard) in lost.iter().enumerate() {
            left[row][column] = PARITY_MATRIX[*parity_row][*shard];
        }
        right[row][row] = 1;
    }
    for pivot in 0..size {
        let scale = invert(left[pivot][pivot]);
        debug_assert_ne!(scale, 0, "leading minors of an MDS matrix are nonzero");
        left[pivot] = left[pivot].map(|value| multiply(value, scale));
        right[pivot] = right[pivot].map(|value| multiply(value, scale));
        for row in (0..size).filter(|row| *row != pivot) {
            let factor = left[row][pivot];
            for column in 0..size {
                left[row][column] ^= multiply(factor, left[pivot][column]);
                right[row][column] ^= multiply(factor, right[pivot][column]);
            }
        }
    }
    right
}
