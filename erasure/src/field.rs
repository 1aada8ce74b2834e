//! Arithmetic in the finite field GF(2^8), with the polynomial 0x11d. Also defines the parity
//! matrix of the 10+4 Reed-Solomon code.
//!
//! All lookup tables are computed from the polynomial at compile time. The arithmetic here is not
//! optimized, because the SIMD kernels process the bulk data.
//!
//! Invariant: [`PARITY_MATRIX`] is the matrix that `reed-solomon-erasure` and klauspost/reedsolomon
//! use for 10+4. The matrix is part of the on-disk format. A test compares it with the matrix of
//! `reed-solomon-erasure`.

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS};

const POLYNOMIAL: u16 = 0x11d;

/// The coefficients of the parity shards: parity shard `r` is the sum over all `c` of
/// `PARITY_MATRIX[r][c]` times data shard `c`.
///
/// These are rows 10 to 13 of `V · inv(V[0..10])`, for the Vandermonde matrix `V[r][c] = r^c`.
pub const PARITY_MATRIX: [[u8; DATA_SHARDS]; PARITY_SHARDS] = [
    [0x81, 0x96, 0xaf, 0xb8, 0xd2, 0xc4, 0xfe, 0xe8, 0x03, 0x02],
    [0x96, 0x81, 0xb8, 0xaf, 0xc4, 0xd2, 0xe8, 0xfe, 0x02, 0x03],
    [0xbf, 0xd6, 0x62, 0x0a, 0x06, 0x6f, 0xdf, 0xb7, 0x05, 0x04],
    [0xd6, 0xbf, 0x0a, 0x62, 0x6f, 0x06, 0xb7, 0xdf, 0x04, 0x05],
];

/// Multiplies by shifting and reducing.
const fn multiply_naive(a: u8, b: u8) -> u8 {
    let mut product = 0;
    let mut shifted_a = a as u16;
    let mut remaining_multiplier_bits = b;
    while remaining_multiplier_bits != 0 {
        if remaining_multiplier_bits & 1 != 0 {
            product ^= shifted_a;
        }
        shifted_a <<= 1;
        if shifted_a & 0x100 != 0 {
            shifted_a ^= POLYNOMIAL;
        }
        remaining_multiplier_bits >>= 1;
    }
    product as u8
}

/// Exponential and logarithm tables for the generator 2.
///
/// These tables occupy only a dozen cache lines. A table of all 256×256 products would save a step
/// per multiplication, but encoding a stripe would evict it from the L1 cache. The hundreds of
/// lookups needed to plan a reconstruction would then be cache misses.
static POWER_TABLES: PowerTables = build_power_tables();

struct PowerTables {
    /// The powers of the generator. The sequence is stored twice, so that the sum of two exponents
    /// can be used as an index without reduction.
    powers: [u8; 2 * MULTIPLICATIVE_ORDER],
    logarithms: [u8; 256],
}

/// Number of non-zero elements of the field.
const MULTIPLICATIVE_ORDER: usize = 255;

const fn build_power_tables() -> PowerTables {
    let mut tables = PowerTables {
        powers: [0; 2 * MULTIPLICATIVE_ORDER],
        logarithms: [0; 256],
    };
    let mut power = 1;
    let mut exponent = 0;
    while exponent < MULTIPLICATIVE_ORDER {
        tables.powers[exponent] = power;
        tables.powers[exponent + MULTIPLICATIVE_ORDER] = power;
        tables.logarithms[power as usize] = exponent as u8;
        power = multiply_naive(power, 2);
        exponent += 1;
    }
    tables
}

fn logarithm(a: u8) -> usize {
    usize::from(POWER_TABLES.logarithms[usize::from(a)])
}

/// Returns `a · b`.
pub(crate) fn multiply(a: u8, b: u8) -> u8 {
    if a == 0 || b == 0 {
        0
    } else {
        POWER_TABLES.powers[logarithm(a) + logarithm(b)]
    }
}

/// Returns `1 / a`, or 0 if `a` is 0.
pub(crate) fn invert(a: u8) -> u8 {
    if a == 0 {
        0
    } else {
        POWER_TABLES.powers[MULTIPLICATIVE_ORDER - logarithm(a)]
    }
}

/// The [`bit_matrix`] of each field element, indexed by the element.
#[cfg(any(target_arch = "x86_64", test))]
pub(crate) static BIT_MATRICES: [u64; 256] = {
    let mut matrices = [0; 256];
    let mut constant = 0;
    while constant < 256 {
        matrices[constant] = bit_matrix(constant as u8);
        constant += 1;
    }
    matrices
};

/// The [`nibble_tables`] of each field element, indexed by the element.
pub(crate) static NIBBLE_TABLES: [[[u8; 16]; 2]; 256] = {
    let mut tables = [[[0; 16]; 2]; 256];
    let mut constant = 0;
    while constant < 256 {
        tables[constant] = nibble_tables(constant as u8);
        constant += 1;
    }
    tables
};

/// Returns the 8×8 bit matrix that makes the GFNI instruction `gf2p8affineqb` multiply by
/// `constant`. Byte `7 - i` of the matrix selects the operand bits that are XORed to form bit `i`
/// of the product.
#[cfg(any(target_arch = "x86_64", test))]
const fn bit_matrix(constant: u8) -> u64 {
    let mut matrix = 0;
    let mut operand_bit_index = 0;
    while operand_bit_index < 8 {
        let product = multiply_naive(constant, 1 << operand_bit_index);
        let mut product_bit_index = 0;
        while product_bit_index < 8 {
            if product >> product_bit_index & 1 != 0 {
                matrix |= 1 << (8 * (7 - product_bit_index) + operand_bit_index);
            }
            product_bit_index += 1;
        }
        operand_bit_index += 1;
    }
    matrix
}

/// Returns two 16-entry lookup tables for multiplying a byte by `constant`. The first table is
/// indexed by the byte's low nibble, and the second by its high nibble. The product is the XOR of
/// the two entries.
const fn nibble_tables(constant: u8) -> [[u8; 16]; 2] {
    let mut tables = [[0; 16]; 2];
    let mut nibble = 0;
    while nibble < 16 {
        tables[0][nibble] = multiply_naive(constant, nibble as u8);
        tables[1][nibble] = multiply_naive(constant, (nibble as u8) << 4);
        nibble += 1;
    }
    tables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_products_and_inverses_are_correct() {
        for a in 0..=255_u8 {
            for b in 0..=255_u8 {
                assert_eq!(multiply(a, b), multiply_naive(a, b));
            }
            assert_eq!(multiply(a, invert(a)), u8::from(a != 0), "1/{a}");
        }
    }

    #[test]
    fn tables_match_multiplication() {
        for constant in 0..=255_u8 {
            let [low_nibble_table, high_nibble_table] = NIBBLE_TABLES[usize::from(constant)];
            let matrix = BIT_MATRICES[usize::from(constant)].to_be_bytes();
            for operand in 0..=255_u8 {
                let product = multiply(constant, operand);
                assert_eq!(
                    low_nibble_table[usize::from(operand & 15)]
                        ^ high_nibble_table[usize::from(operand >> 4)],
                    product
                );
                let affine_product = (0..8).fold(0, |bits, row_index| {
                    bits | ((matrix[row_index] & operand).count_ones() as u8 & 1) << row_index
                });
                assert_eq!(affine_product, product, "{constant} · {operand}");
            }
        }
    }

    #[test]
    fn matrix_matches_reed_solomon_erasure() {
        let reference_codec =
            reed_solomon_erasure::galois_8::ReedSolomon::new(DATA_SHARDS, PARITY_SHARDS).unwrap();
        for column in 0..DATA_SHARDS {
            let data: Vec<[u8; 1]> = (0..DATA_SHARDS)
                .map(|shard_index| [u8::from(shard_index == column)])
                .collect();
            let mut parity = vec![[0_u8; 1]; PARITY_SHARDS];
            reference_codec.encode_sep(&data, &mut parity).unwrap();
            for (row, [coefficient]) in PARITY_MATRIX.iter().zip(parity) {
                assert_eq!(row[column], coefficient);
            }
        }
    }
}
