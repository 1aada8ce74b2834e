//! Which sums give back a lost shard: the coefficients of one reconstruction.
//!
//! Only the lost *data* shards need a matrix inverted, at most 4×4; that takes well under a microsecond, less than a lock around
//! a cache of the 1,471 cases would, so there is no cache.
//!
//! Invariant: with at least 10 shards present every plan exists (the code is MDS); all loss patterns are tested.

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::field::{PARITY_MATRIX, invert, multiply};

type Square = [[u8; PARITY_SHARDS]; PARITY_SHARDS];

/// Two forms of the same linear map, one row for each wanted shard.
///
/// Let `T[q]` be parity `q` computed with the lost data as zeros, plus the stored parity `q`, or nothing where that is lost. Then
/// wanted shard `n` is the sum of `combine[n][q] · T[q]` (the syndrome form), and the sum of `rows[n][s]` times shard `sources[s]`.
#[derive(Debug)]
pub struct Plan {
    /// The syndrome form.
    pub combine: Square,
    /// The form over ten shards.
    pub rows: [[u8; DATA_SHARDS]; PARITY_SHARDS],
    /// Those ten.
    pub sources: [usize; DATA_SHARDS],
}

impl Plan {
    /// `present` has at least 10 shards; `wanted` are different shards that are not among them.
    #[must_use]
    pub fn new(present: [bool; TOTAL_SHARDS], requested: &[usize]) -> Self {
        let (have_data, have_parity) = present.split_at(DATA_SHARDS);
        let lost = collect_indexes((0..DATA_SHARDS).filter(|shard| !have_data[*shard]));
        let lost = &lost.0[..lost.1];
        let parity = collect_indexes((0..PARITY_SHARDS).filter(|row| have_parity[*row]).take(lost.len()));
        let parity = &parity.0[..parity.1];
        debug_assert_eq!(parity.len(), lost.len(), "10 shards are present");

        let inverse = invert_matrix(lost, parity);
        let mut combine = [[0; PARITY_SHARDS]; PARITY_SHARDS];
        for (coefficients, want) in combine.iter_mut().zip(requested) {
            *coefficients = combination(*want, lost, parity, &inverse);
        }
        let mut sources = std::array::from_fn(|shard| shard);
        for (shard, row) in lost.iter().zip(parity) {
            sources[*shard] = DATA_SHARDS + row;
        }
        Self { combine, rows: combine.map(|coefficients| row_over(&coefficients, &sources)), sources }
    }

    /// Data and stored parity for the syndrome form without a stream of zeros: whatever takes a lost shard's place comes out again.
    ///
    /// Let `f` stand where data shard `n` is lost. `T` grows by that column of the parity matrix times `f`; the combination that
    /// solves for `n` makes `f` of it, every other one nothing. With `f` added at the end, it is gone. The same holds for a
    /// wanted parity shard, which has its own `T` alone. So wanted shard `n` is `stored[n]`, counted by its place among the
    /// wanted ones, plus the sum of `combine[n][q] · T[q]`, if `stored[n]` is what takes its place.
    pub(crate) fn syndrome_inputs<'a>(
        &self,
        present: &[Option<&'a [u8]>; TOTAL_SHARDS],
        requested: &[usize],
    ) -> ([&'a [u8]; DATA_SHARDS], [&'a [u8]; PARITY_SHARDS]) {
        let any = present[self.sources[0]].unwrap_or_default();
        let mut stored: [&[u8]; PARITY_SHARDS] =
            std::array::from_fn(|row| present[DATA_SHARDS + row].unwrap_or(any));
        // A wanted parity's filling may itself be that of another wanted parity, and so on.
        for _ in 0..PARITY_SHARDS {
            for (position, want) in requested.iter().enumerate() {
                if let Some(row) = want.checked_sub(DATA_SHARDS) {
                    stored[row] = stored[position];
                }
            }
        }
        let mut data: [&[u8]; DATA_SHARDS] = std::array::from_fn(|shard| present[shard].unwrap_or(any));
        for (position, want) in requested.iter().enumerate() {
            if let Some(slot) = data.get_mut(*want) {
                *slot = stored[position];
            }
        }
        (data, stored)
    }
}

/// How many terms a correction has.
pub(crate) const TERMS: usize = 5;

/// Four lost shards in four different pairs (`2k` and `2k + 1`), each as its partner plus a correction.
///
/// Let `a` be the sum of a pair, `m` its second shard (of a pair that lost one: the other), and number the pairs 7 down to 1. Every
/// stripe has `Σ weight · a = 0` and `Σ weight · (m + 2k · a) = 0` with two weights a pair, which are linear over GF(2) in its
/// number ([`weights`]). The correction of a lost shard is its pair's `a`. Solved for the four of them, what is known comes in as
/// five terms only: `a` of the three whole pairs, and the two sums of `weight · m` over all seven.
///
/// Those sums need no table of weights: with three numbers that make the others by addition, a pair adds its `m` to the sums
/// of those that make its number, and the third sum times two constants is added to the first and the second.
#[derive(Debug)]
pub(crate) struct Partners {
    /// The second and then the first shards of the whole pairs, and the partners of the lost shards.
    pub sources: [usize; DATA_SHARDS],
    /// Which of the wanted shards each partner belongs to.
    pub places: [usize; PARITY_SHARDS],
    /// Whether the numbers of the whole pairs add up to 0. Then two of them and the first partner's make the others, else all three.
    pub on_a_line: bool,
    /// The weights of the third number in terms of those of the first and the second.
    pub third: [u8; 2],
    /// What the terms are multiplied by, a row for each partner.
    pub rows: [[u8; TERMS]; PARITY_SHARDS],
}

impl Plan {
    /// That form, if the plan is one for four shards of different pairs.
    pub(crate) fn partners(&self, requested: &[usize]) -> Option<Partners> {
        let is_whole = |number: &usize| !requested.iter().any(|shard| PAIRS - shard / 2 == *number);
        let (whole, 3) = collect_indexes((1..=PAIRS).filter(is_whole)) else { return None };
        let [a, b, c, _] = whole;
        let collinear = a ^ b == c;
        let lost = if collinear {
            let first = PAIRS - requested.first()? / 2;
            [first, first ^ a, first ^ b, first ^ c]
        } else {
            [a ^ b, a ^ c, b ^ c, a ^ b ^ c]
        };
        let mut output_indexes = [0; PARITY_SHARDS];
        for (place, number) in output_indexes.iter_mut().zip(lost) {
            *place = requested.iter().position(|shard| PAIRS - shard / 2 == number)?;
        }
        let [first_a, first_b, first_c] = [a, b, c].map(|number| 2 * (PAIRS - number));
        let [w, x, y, z] = output_indexes.map(|place| requested[place] ^ 1);
        let sources = [first_a + 1, first_b + 1, first_c + 1, first_a, first_b, first_c, w, x, y, z];
        let rows = output_indexes.map(|place| {
            let coefficient_of = |shard: usize| {
                self.sources
                    .iter()
                    .position(|source| *source == shard)
                    .map_or(0, |slot| self.rows[place][slot])
            };
            let [a, b, c] = [first_a, first_b, first_c].map(coefficient_of);
            [a, b, c, a ^ coefficient_of(first_a + 1), b ^ coefficient_of(first_b + 1)]
        });
        let third = decompose(weights(a), weights(b), weights(if collinear { lost[0] } else { c }));
        Some(Partners { sources, places: output_indexes, on_a_line: collinear, third, rows })
    }
}

const PAIRS: usize = TOTAL_SHARDS / 2;

/// Both weights of the pair of that number.
fn weights(number: usize) -> [u8; 2] {
    const BIT_WEIGHTS: [[u8; 2]; 3] = [[0, 1], [1, 0], [22, 104]];
    let bits = BIT_WEIGHTS.iter().enumerate().filter(|(bit, _)| number >> bit & 1 == 1);
    bits.fold([0, 0], |sum, (_, weights)| [sum[0] ^ weights[0], sum[1] ^ weights[1]])
}

/// The two factors with which `a` and `b` make `c`. Those of different pairs are independent.
fn decompose(a: [u8; 2], b: [u8; 2], c: [u8; 2]) -> [u8; 2] {
    let cross = |x: [u8; 2], y: [u8; 2]| multiply(x[0], y[1]) ^ multiply(x[1], y[0]);
    let scale = invert(cross(a, b));
    [multiply(scale, cross(c, b)), multiply(scale, cross(a, c))]
}

/// At most four shard numbers.
fn collect_indexes(numbers: impl Iterator<Item = usize>) -> ([usize; PARITY_SHARDS], usize) {
    let mut array = [0; PARITY_SHARDS];
    let mut length = 0;
    for (slot, number) in array.iter_mut().zip(numbers) {
        *slot = number;
        length += 1;
    }
    (array, length)
}

/// A lost data shard is its row of the inverse times the syndromes; a lost parity shard is the parity of the survivors plus that
/// of the lost data.
fn combination(want: usize, lost: &[usize], parity: &[usize], inverse: &Square) -> [u8; PARITY_SHARDS] {
    let mut coefficients = [0; PARITY_SHARDS];
    for (position, shard) in lost.iter().enumerate() {
        let share = match want.checked_sub(DATA_SHARDS) {
            None => u8::from(*shard == want),
            Some(row) => PARITY_MATRIX[row][*shard],
        };
        for (column, row) in parity.iter().enumerate() {
            coefficients[*row] ^= multiply(share, inverse[position][column]);
        }
    }
    if let Some(row) = want.checked_sub(DATA_SHARDS) {
        coefficients[row] ^= 1;
    }
    coefficients
}

/// The same combination, written over the ten shards that it is computed from.
fn row_over(coefficients: &[u8; PARITY_SHARDS], sources: &[usize; DATA_SHARDS]) -> [u8; DATA_SHARDS] {
    std::array::from_fn(|slot| match sources[slot].checked_sub(DATA_SHARDS) {
        Some(row) => coefficients[row],
        None => {
            (0..PARITY_SHARDS).fold(0, |sum, row| sum ^ multiply(coefficients[row], PARITY_MATRIX[row][slot]))
        }
    })
}

/// The inverse of the parity matrix's part at rows `parity` and columns `lost`, by Gauss and Jordan. No pivot is ever zero:
/// every square part of an MDS code's parity matrix is regular, so every leading minor is.
fn invert_matrix(lost: &[usize], parity: &[usize]) -> Square {
    let size = lost.len();
    let mut left: Square = [[0; PARITY_SHARDS]; PARITY_SHARDS];
    let mut right: Square = [[0; PARITY_SHARDS]; PARITY_SHARDS];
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
