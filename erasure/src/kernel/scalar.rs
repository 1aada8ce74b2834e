//! The portable Reed-Solomon kernel. It processes eight bytes per 64-bit word, without special
//! instructions.
//!
//! Multiplication by a constant in GF(2^8) uses shift-and-add. The operand is doubled repeatedly,
//! and is added to the product for each set bit of the constant. The encoder's constants are known
//! at compile time, so the compiler removes the additions for their zero bits.

use crate::kernel::dispatch::kernel;
use crate::kernel::vector::Vector;

#[derive(Debug, Clone, Copy)]
pub(super) struct Scalar;

const WORDS_PER_VECTOR: usize = 2;
type V = Words;

/// A vector of several 64-bit words, which the compiler can auto-vectorize with whatever SIMD
/// instructions the target CPU has.
#[derive(Clone, Copy)]
struct Words([u64; WORDS_PER_VECTOR]);

const LOW_BIT_OF_EACH_BYTE: u64 = 0x0101_0101_0101_0101;

/// Multiplies every byte by 2 in GF(2^8). Each byte is shifted left, and is XORed with 0x1d if it
/// overflows.
#[inline(always)]
fn gf_double(word: u64) -> u64 {
    let overflow_bits = (word >> 7) & LOW_BIT_OF_EACH_BYTE;
    ((word & !(LOW_BIT_OF_EACH_BYTE << 7)) << 1)
        ^ overflow_bits
        ^ (overflow_bits << 2)
        ^ (overflow_bits << 3)
        ^ (overflow_bits << 4)
}

impl Vector for Words {
    const BYTES: usize = 8 * WORDS_PER_VECTOR;
    /// One mask per bit of the constant. A mask is all ones if its bit is set, and zero otherwise.
    type Factor = [u64; 8];

    #[inline(always)]
    unsafe fn prepare_factor(constant: u8) -> [u64; 8] {
        let mut bit_masks = [0; 8];
        let mut bit_index = 0;
        while bit_index < 8 {
            bit_masks[bit_index] = if constant >> bit_index & 1 == 1 {
                u64::MAX
            } else {
                0
            };
            bit_index += 1;
        }
        bit_masks
    }

    #[inline(always)]
    unsafe fn multiply(self, bit_masks: [u64; 8]) -> Self {
        let mut doubled_operand = self.0;
        let mut product = [0; WORDS_PER_VECTOR];
        let mut bit_index = 0;
        while bit_index < 8 {
            let mut word_index = 0;
            while word_index < WORDS_PER_VECTOR {
                product[word_index] ^= doubled_operand[word_index] & bit_masks[bit_index];
                doubled_operand[word_index] = gf_double(doubled_operand[word_index]);
                word_index += 1;
            }
            bit_index += 1;
        }
        Self(product)
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        let mut sum = self.0;
        let mut word_index = 0;
        while word_index < WORDS_PER_VECTOR {
            sum[word_index] ^= other.0[word_index];
            word_index += 1;
        }
        Self(sum)
    }

    #[inline(always)]
    unsafe fn load(source: *const u8) -> Self {
        // SAFETY: the caller promises `BYTES` readable bytes; the read needs no alignment.
        Self(unsafe { source.cast::<[u64; WORDS_PER_VECTOR]>().read_unaligned() })
    }

    #[inline(always)]
    unsafe fn store(self, destination: *mut u8) {
        // SAFETY: the caller promises `BYTES` writable bytes; the write needs no alignment.
        unsafe {
            destination
                .cast::<[u64; WORDS_PER_VECTOR]>()
                .write_unaligned(self.0);
        };
    }

    #[inline(always)]
    unsafe fn store_non_temporal(self, destination: *mut u8) {
        // SAFETY: the caller's guarantees for this method include those that `store` requires.
        unsafe { self.store(destination) };
    }

    #[inline(always)]
    unsafe fn fence() {}
}

kernel!(Scalar, "scalar");
