//! Computes reconstruction plans. A plan holds the coefficients that rebuild the lost shards of a
//! 10+4 Reed-Solomon stripe. All sums and products are in GF(2^8).
//!
//! Only lost *data* shards need a matrix inversion, and that matrix is at most 4×4. The inversion
//! takes well under a microsecond, which is less than locking a shared cache would take. Plans are
//! therefore not cached, although there are only 1,471 loss patterns.
//!
//! Invariant: a plan exists whenever at least 10 shards are present, because the code is maximum
//! distance separable (MDS). All loss patterns are tested.

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::field::{PARITY_MATRIX, invert, multiply};

type SquareMatrix = [[u8; PARITY_SHARDS]; PARITY_SHARDS];

/// The coefficients of a reconstruction, in two equivalent forms. Each form has one row per
/// requested shard.
///
/// - Matrix form: requested shard `n` is the sum over `s` of `rows[n][s]` times shard `sources[s]`.
/// - Syndrome form: requested shard `n` is the sum over `q` of `combine[n][q] · T[q]`. To get the
///   syndrome `T[q]`, compute parity `q` with zeros in place of the lost data, and add the stored
///   parity `q` if that shard is present.
#[derive(Debug)]
pub struct ReconstructionPlan {
    /// Coefficients of the syndrome form: one row per requested shard, one column per syndrome.
    pub combine: SquareMatrix,
    /// Coefficients of the matrix form: one row per requested shard, one column per source shard.
    pub rows: [[u8; DATA_SHARDS]; PARITY_SHARDS],
    /// Indices of the source shards, which are the ten present shards that the reconstruction
    /// reads.
    pub sources: [usize; DATA_SHARDS],
}

impl ReconstructionPlan {
    /// Computes a plan. `present` says which shards are available, and at least 10 must be.
    /// `requested` lists the indices of the missing shards to rebuild, without duplicates.
    #[must_use]
    pub fn new(present: [bool; TOTAL_SHARDS], requested: &[usize]) -> Self {
        let (data_present, parity_present) = present.split_at(DATA_SHARDS);
        let lost_data_and_count =
            collect_up_to_four((0..DATA_SHARDS).filter(|shard_index| !data_present[*shard_index]));
        let lost_data_indices = &lost_data_and_count.0[..lost_data_and_count.1];
        let parity_rows_and_count = collect_up_to_four(
            (0..PARITY_SHARDS)
                .filter(|row| parity_present[*row])
                .take(lost_data_indices.len()),
        );
        let used_parity_rows = &parity_rows_and_count.0[..parity_rows_and_count.1];
        debug_assert_eq!(
            used_parity_rows.len(),
            lost_data_indices.len(),
            "a reconstruction needs at least 10 present shards"
        );

        let inverse = invert_parity_submatrix(lost_data_indices, used_parity_rows);
        let mut syndrome_matrix = [[0; PARITY_SHARDS]; PARITY_SHARDS];
        for (coefficients, shard_index) in syndrome_matrix.iter_mut().zip(requested) {
            *coefficients =
                syndrome_coefficients(*shard_index, lost_data_indices, used_parity_rows, &inverse);
        }
        let mut source_indices = std::array::from_fn(|shard_index| shard_index);
        for (shard_index, row) in lost_data_indices.iter().zip(used_parity_rows) {
            source_indices[*shard_index] = DATA_SHARDS + row;
        }
        Self {
            combine: syndrome_matrix,
            rows: syndrome_matrix
                .map(|coefficients| to_source_coefficients(&coefficients, &source_indices)),
            sources: source_indices,
        }
    }

    /// Returns the data shards and the stored parity shards to pass to the SIMD kernel for the
    /// syndrome form.
    ///
    /// That form needs zeros in place of each lost shard. To avoid a buffer of zeros, some present
    /// shard is passed instead. The substitute is called a *filler*, and it cancels out of the
    /// result.
    ///
    /// Suppose that filler `f` replaces lost data shard `n`. This adds `f` times column `n` of the
    /// parity matrix to the syndromes `T`. The result for shard `n` is then off by exactly `f`, and
    /// all other results are unaffected. Adding `f` to that one result cancels the error. The same
    /// holds for a requested parity shard, whose filler affects only its own syndrome.
    ///
    /// The kernel always adds `stored_parity[i]` to output `i`. Each requested shard therefore has
    /// its own filler. For output `i`, the filler is `stored_parity[i]`, so that the kernel's
    /// addition cancels it.
    pub(crate) fn syndrome_inputs<'a>(
        &self,
        present_shards: &[Option<&'a [u8]>; TOTAL_SHARDS],
        requested_indices: &[usize],
    ) -> ([&'a [u8]; DATA_SHARDS], [&'a [u8]; PARITY_SHARDS]) {
        let default_filler = present_shards[self.sources[0]].unwrap_or_default();
        let mut stored_parity: [&[u8]; PARITY_SHARDS] =
            std::array::from_fn(|row| present_shards[DATA_SHARDS + row].unwrap_or(default_filler));
        // Set the filler of each requested parity shard to `stored_parity[output_index]`. That
        // entry may itself be replaced later in the same pass, so repeat the pass until no entry
        // can change.
        for _ in 0..PARITY_SHARDS {
            for (output_index, shard_index) in requested_indices.iter().enumerate() {
                if let Some(row) = shard_index.checked_sub(DATA_SHARDS) {
                    stored_parity[row] = stored_parity[output_index];
                }
            }
        }
        let mut data: [&[u8]; DATA_SHARDS] = std::array::from_fn(|shard_index| {
            present_shards[shard_index].unwrap_or(default_filler)
        });
        for (output_index, shard_index) in requested_indices.iter().enumerate() {
            if let Some(data_input) = data.get_mut(*shard_index) {
                *data_input = stored_parity[output_index];
            }
        }
        (data, stored_parity)
    }
}

/// Number of terms in each correction of a [`PartnerPlan`].
pub(crate) const CORRECTION_TERM_COUNT: usize = 5;

/// A faster plan for four lost shards that belong to four different pairs. A pair is the shards
/// `2k` and `2k + 1`. A pair is *intact* if it has lost neither shard. A lost shard's *partner* is
/// the other shard of its pair. Each lost shard is computed as its partner plus a correction.
///
/// The pair of shards `2k` and `2k + 1` has the pair number `7 - k`. Let `a` be the sum of a pair's
/// two shards. Let `m` be shard `2k + 1` if the pair is intact, and the surviving shard otherwise.
///
/// Each pair has two weights in GF(2^8). The weights are linear in the pair number: `weights(x ^ y)
/// = weights(x) ^ weights(y)`. For each of the two weights, every stripe satisfies the two
/// equations `Σ weight · a = 0` and `Σ weight · (m + 2k · a) = 0`, summed over all pairs.
///
/// The correction of a lost shard is the `a` of its pair. The equations give the four corrections
/// as linear combinations of five known terms. Three terms are the `a` values of the three intact
/// pairs. The other two are the sums of `weight · m` over all seven pairs, one sum per weight.
///
/// Those two sums can be computed without a table of weights. Choose three pair numbers as a basis,
/// and keep one partial sum for each. Write every pair number as an XOR of basis numbers, and add
/// that pair's `m` to the partial sum of each of those basis numbers. Finally, multiply the third
/// partial sum by each of `third_basis_coefficients`. Add the first product to the first partial
/// sum, and the second product to the second.
#[derive(Debug)]
pub(crate) struct PartnerPlan {
    /// Indices of the source shards: the second shard of each intact pair, then the first shard of
    /// each intact pair, then the partner of each lost shard.
    pub sources: [usize; DATA_SHARDS],
    /// For each partner, the position of its lost shard in the list of requested shards.
    pub output_positions: [usize; PARITY_SHARDS],
    /// Whether the three intact pairs are collinear, meaning that their numbers XOR to 0. If so,
    /// the basis consists of two of those numbers and the pair number of the first requested shard.
    /// Otherwise, the basis consists of the three intact pairs' numbers.
    pub is_collinear: bool,
    /// The weights of the third basis number, expressed as a combination of the weights of the
    /// first two.
    pub third_basis_coefficients: [u8; 2],
    /// Coefficients of the five correction terms, one row per partner.
    pub rows: [[u8; CORRECTION_TERM_COUNT]; PARITY_SHARDS],
}

impl ReconstructionPlan {
    /// Returns a [`PartnerPlan`] if four shards are requested and they belong to four different
    /// pairs.
    pub(crate) fn partner_plan(&self, requested_indices: &[usize]) -> Option<PartnerPlan> {
        let is_intact = |pair_number: &usize| {
            !requested_indices
                .iter()
                .any(|shard_index| PAIR_COUNT - shard_index / 2 == *pair_number)
        };
        let (intact_pair_numbers, 3) = collect_up_to_four((1..=PAIR_COUNT).filter(is_intact))
        else {
            return None;
        };
        let [a, b, c, _] = intact_pair_numbers;
        let is_collinear = a ^ b == c;
        let damaged_pair_numbers = if is_collinear {
            let first_damaged_pair_number = PAIR_COUNT - requested_indices.first()? / 2;
            [
                first_damaged_pair_number,
                first_damaged_pair_number ^ a,
                first_damaged_pair_number ^ b,
                first_damaged_pair_number ^ c,
            ]
        } else {
            [a ^ b, a ^ c, b ^ c, a ^ b ^ c]
        };
        let mut output_positions = [0; PARITY_SHARDS];
        for (output_position, pair_number) in output_positions.iter_mut().zip(damaged_pair_numbers)
        {
            *output_position = requested_indices
                .iter()
                .position(|shard_index| PAIR_COUNT - shard_index / 2 == pair_number)?;
        }
        let [first_shard_of_a, first_shard_of_b, first_shard_of_c] =
            [a, b, c].map(|pair_number| 2 * (PAIR_COUNT - pair_number));
        let partner_indices =
            output_positions.map(|output_position| requested_indices[output_position] ^ 1);
        let source_indices = [
            first_shard_of_a + 1,
            first_shard_of_b + 1,
            first_shard_of_c + 1,
            first_shard_of_a,
            first_shard_of_b,
            first_shard_of_c,
            partner_indices[0],
            partner_indices[1],
            partner_indices[2],
            partner_indices[3],
        ];
        let correction_coefficients = output_positions.map(|output_position| {
            let coefficient_of = |shard_index: usize| {
                self.sources
                    .iter()
                    .position(|source| *source == shard_index)
                    .map_or(0, |source_position| {
                        self.rows[output_position][source_position]
                    })
            };
            let [coefficient_a, coefficient_b, coefficient_c] =
                [first_shard_of_a, first_shard_of_b, first_shard_of_c].map(coefficient_of);
            [
                coefficient_a,
                coefficient_b,
                coefficient_c,
                coefficient_a ^ coefficient_of(first_shard_of_a + 1),
                coefficient_b ^ coefficient_of(first_shard_of_b + 1),
            ]
        });
        let third_basis_coefficients = solve_linear_combination(
            pair_weights(a),
            pair_weights(b),
            pair_weights(if is_collinear {
                damaged_pair_numbers[0]
            } else {
                c
            }),
        );
        Some(PartnerPlan {
            sources: source_indices,
            output_positions,
            is_collinear,
            third_basis_coefficients,
            rows: correction_coefficients,
        })
    }
}

const PAIR_COUNT: usize = TOTAL_SHARDS / 2;

/// Returns the two GF(2^8) weights of a shard pair. [`PartnerPlan`] defines the weights and the
/// pair numbering.
fn pair_weights(pair_number: usize) -> [u8; 2] {
    const BIT_WEIGHTS: [[u8; 2]; 3] = [[0, 1], [1, 0], [22, 104]];
    let weights_of_set_bits = BIT_WEIGHTS
        .iter()
        .enumerate()
        .filter(|(bit, _)| pair_number >> bit & 1 == 1);
    weights_of_set_bits.fold([0, 0], |sum, (_, bit_weights)| {
        [sum[0] ^ bit_weights[0], sum[1] ^ bit_weights[1]]
    })
}

/// Returns the coefficients that express `c` as a linear combination of `a` and `b`. `a` and `b`
/// must be the weights of two different pairs. Such weights are linearly independent, so a solution
/// always exists.
fn solve_linear_combination(a: [u8; 2], b: [u8; 2], c: [u8; 2]) -> [u8; 2] {
    let determinant = |x: [u8; 2], y: [u8; 2]| multiply(x[0], y[1]) ^ multiply(x[1], y[0]);
    let inverse_determinant = invert(determinant(a, b));
    [
        multiply(inverse_determinant, determinant(c, b)),
        multiply(inverse_determinant, determinant(a, c)),
    ]
}

/// Collects up to four indices into a zero-padded array. Returns the array and the number of
/// indices in it.
fn collect_up_to_four(indices: impl Iterator<Item = usize>) -> ([usize; PARITY_SHARDS], usize) {
    let mut collected_indices = [0; PARITY_SHARDS];
    let mut count = 0;
    for (entry, index) in collected_indices.iter_mut().zip(indices) {
        *entry = index;
        count += 1;
    }
    (collected_indices, count)
}

/// Returns the syndrome coefficients that reconstruct shard `shard_index`.
///
/// A lost data shard equals its row of `inverse` times the syndromes.
///
/// A lost parity shard is the sum of two contributions. The surviving data shards contribute that
/// parity shard's own syndrome. Each lost data shard contributes its reconstructed value times its
/// entry in the parity matrix.
fn syndrome_coefficients(
    shard_index: usize,
    lost_data_indices: &[usize],
    used_parity_rows: &[usize],
    inverse: &SquareMatrix,
) -> [u8; PARITY_SHARDS] {
    let mut coefficients = [0; PARITY_SHARDS];
    for (lost_shard_position, lost_shard_index) in lost_data_indices.iter().enumerate() {
        let lost_shard_factor = match shard_index.checked_sub(DATA_SHARDS) {
            None => u8::from(*lost_shard_index == shard_index),
            Some(row) => PARITY_MATRIX[row][*lost_shard_index],
        };
        for (column, row) in used_parity_rows.iter().enumerate() {
            coefficients[*row] ^= multiply(lost_shard_factor, inverse[lost_shard_position][column]);
        }
    }
    if let Some(row) = shard_index.checked_sub(DATA_SHARDS) {
        coefficients[row] ^= 1;
    }
    coefficients
}

/// Converts a row of syndrome coefficients into coefficients over the ten source shards.
fn to_source_coefficients(
    syndrome_row: &[u8; PARITY_SHARDS],
    source_indices: &[usize; DATA_SHARDS],
) -> [u8; DATA_SHARDS] {
    std::array::from_fn(|source_position| {
        match source_indices[source_position].checked_sub(DATA_SHARDS) {
            Some(row) => syndrome_row[row],
            None => (0..PARITY_SHARDS).fold(0, |sum, row| {
                sum ^ multiply(syndrome_row[row], PARITY_MATRIX[row][source_position])
            }),
        }
    })
}

/// Inverts the submatrix of the parity matrix with rows `used_parity_rows` and columns
/// `lost_data_indices`, by Gauss-Jordan elimination. No pivot is zero, because every square
/// submatrix of an MDS code's parity matrix is nonsingular.
fn invert_parity_submatrix(
    lost_data_indices: &[usize],
    used_parity_rows: &[usize],
) -> SquareMatrix {
    let dimension = lost_data_indices.len();
    let mut submatrix: SquareMatrix = [[0; PARITY_SHARDS]; PARITY_SHARDS];
    let mut inverse: SquareMatrix = [[0; PARITY_SHARDS]; PARITY_SHARDS];
    for (row, parity_row) in used_parity_rows.iter().enumerate() {
        for (column, shard_index) in lost_data_indices.iter().enumerate() {
            submatrix[row][column] = PARITY_MATRIX[*parity_row][*shard_index];
        }
        inverse[row][row] = 1;
    }
    for pivot_index in 0..dimension {
        let inverse_pivot = invert(submatrix[pivot_index][pivot_index]);
        debug_assert_ne!(
            inverse_pivot, 0,
            "zero pivot while inverting a parity submatrix"
        );
        submatrix[pivot_index] = submatrix[pivot_index].map(|value| multiply(value, inverse_pivot));
        inverse[pivot_index] = inverse[pivot_index].map(|value| multiply(value, inverse_pivot));
        for row in (0..dimension).filter(|row| *row != pivot_index) {
            let factor = submatrix[row][pivot_index];
            for column in 0..dimension {
                submatrix[row][column] ^= multiply(factor, submatrix[pivot_index][column]);
                inverse[row][column] ^= multiply(factor, inverse[pivot_index][column]);
            }
        }
    }
    inverse
}
