//! MD5 of up to 16 independent streams in parallel, with NEON. It uses four vectors of four lanes
//! each, with one stream per lane.
//!
//! Processing four vectors takes no longer than processing one, because a single vector is limited
//! by the latency of its dependent instructions. Up to four streams are hashed in general-purpose
//! registers instead, which is twice as fast as NEON. Both estimates come from LLVM's scheduling
//! models of Neoverse V2 and N1, and were not measured on hardware.

use std::arch::aarch64::{
    uint32x4_t, vaddq_u32, vbslq_u32, vdupq_n_u32, veorq_u32, vld1q_u32, vornq_u32,
    vreinterpretq_u32_u64, vreinterpretq_u64_u32, vshlq_n_u32, vsriq_n_u32, vst1q_u32, vtrn1q_u32,
    vtrn1q_u64, vtrn2q_u32, vtrn2q_u64,
};

use super::portable::Lanes;
use super::{BLOCK_WORDS, LANES_MAX, LaneWords, Md5State, Pair, kernel};

/// The NEON implementation. A value of this type proves that the CPU supports NEON.
#[derive(Debug)]
pub(crate) struct Neon(());

impl Neon {
    pub(crate) fn detect() -> Option<Self> {
        std::arch::is_aarch64_feature_detected!("neon").then_some(Self(()))
    }
}

#[derive(Clone, Copy)]
struct WordVector(uint32x4_t);

impl LaneWords for WordVector {
    const LANES: usize = 4;

    #[inline(always)]
    unsafe fn splat(value: u32) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { vdupq_n_u32(value) })
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { vaddq_u32(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn rotate<const LEFT: i32, const RIGHT: i32>(self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { vsriq_n_u32::<RIGHT>(vshlq_n_u32::<LEFT>(self.0), self.0) })
    }

    #[inline(always)]
    unsafe fn add_f(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add(Self(vbslq_u32(b.0, c.0, d.0))) }
    }

    #[inline(always)]
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add(Self(vbslq_u32(d.0, b.0, c.0))) }
    }

    #[inline(always)]
    unsafe fn add_h(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add(Self(veorq_u32(veorq_u32(c.0, d.0), b.0))) }
    }

    #[inline(always)]
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add(Self(veorq_u32(c.0, vornq_u32(b.0, d.0)))) }
    }

    /// Loads one 64-byte block from each of 4 streams, and transposes the blocks so that vector `i`
    /// holds word `i` of every stream.
    ///
    /// Each iteration takes the next four words of every stream, which form a 4×4 matrix. It
    /// transposes that matrix by interleaving words, then word pairs.
    #[inline(always)]
    unsafe fn load_block(inputs: &[*const u8; LANES_MAX], offset: usize) -> [Self; BLOCK_WORDS] {
        // SAFETY: the CPU supports the instruction set, and 64 bytes of each input are readable.
        // The loads need no alignment.
        unsafe {
            let mut words = [Self::splat(0); BLOCK_WORDS];
            let mut word_index = 0;
            while word_index < BLOCK_WORDS {
                let mut rows = [vdupq_n_u32(0); 4];
                let mut lane = 0;
                while lane < 4 {
                    rows[lane] = vld1q_u32(inputs[lane].add(offset + 4 * word_index).cast());
                    lane += 1;
                }
                let [a, b, c, d] = rows;
                let even_words = [vtrn1q_u32(a, b), vtrn1q_u32(c, d)];
                let odd_words = [vtrn2q_u32(a, b), vtrn2q_u32(c, d)];
                let [first, third] = transpose_word_pairs(even_words);
                let [second, fourth] = transpose_word_pairs(odd_words);
                (words[word_index], words[word_index + 1]) = (first, second);
                (words[word_index + 2], words[word_index + 3]) = (third, fourth);
                word_index += 4;
            }
            words
        }
    }

    #[inline(always)]
    unsafe fn gather_state(stream_states: &[Md5State; LANES_MAX], state_word_index: usize) -> Self {
        let words = [
            stream_states[0][state_word_index],
            stream_states[1][state_word_index],
            stream_states[2][state_word_index],
            stream_states[3][state_word_index],
        ];
        // SAFETY: the CPU supports the instruction set and the array is 16 bytes.
        Self(unsafe { vld1q_u32(words.as_ptr()) })
    }

    #[inline(always)]
    unsafe fn scatter_state(
        self,
        stream_states: &mut [Md5State; LANES_MAX],
        state_word_index: usize,
    ) {
        let mut words = [0; 4];
        // SAFETY: the CPU supports the instruction set and the array is 16 bytes.
        unsafe { vst1q_u32(words.as_mut_ptr(), self.0) };
        let mut lane = 0;
        while lane < 4 {
            stream_states[lane][state_word_index] = words[lane];
            lane += 1;
        }
    }
}

/// Returns one vector with the low halves of `a` and `b`, and one with their high halves.
///
/// # Safety
/// The CPU must support NEON.
#[inline(always)]
unsafe fn transpose_word_pairs([a, b]: [uint32x4_t; 2]) -> [WordVector; 2] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let a = vreinterpretq_u64_u32(a);
        let b = vreinterpretq_u64_u32(b);
        [
            WordVector(vreinterpretq_u32_u64(vtrn1q_u64(a, b))),
            WordVector(vreinterpretq_u32_u64(vtrn2q_u64(a, b))),
        ]
    }
}

kernel!(Neon, "neon", Lanes<4>, Pair<Pair<WordVector>>, min_streams 3, #[target_feature(enable = "neon")]);
