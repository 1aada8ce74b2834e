//! MD5 of several independent streams in parallel, with AVX-512. Each of a vector's 16 lanes hashes
//! a different stream. AVX-512 needs only one instruction for a bit rotation, and only one for each
//! of MD5's four round functions.

use std::arch::x86_64::{
    __m512i, _mm512_add_epi32, _mm512_i32gather_epi32, _mm512_i32scatter_epi32, _mm512_loadu_si512,
    _mm512_mullo_epi32, _mm512_rol_epi32, _mm512_set_epi32, _mm512_set1_epi32,
    _mm512_shuffle_i32x4, _mm512_ternarylogic_epi32, _mm512_unpackhi_epi32, _mm512_unpackhi_epi64,
    _mm512_unpacklo_epi32, _mm512_unpacklo_epi64,
};

use super::{BLOCK_WORDS, LANES_MAX, LaneWords, Md5State, kernel};

/// The AVX-512 implementation. A value of this type proves that the CPU supports AVX-512F.
#[derive(Debug)]
pub(crate) struct Avx512(());

impl Avx512 {
    pub(crate) fn detect() -> Option<Self> {
        is_x86_feature_detected!("avx512f").then_some(Self(()))
    }
}

#[derive(Clone, Copy)]
struct WordVector(__m512i);

impl WordVector {
    /// Returns `self + f(b, c, d)`, where `f` is the bitwise boolean function with the truth table
    /// `TABLE`.
    #[inline(always)]
    unsafe fn add_ternary_logic<const TABLE: i32>(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add(Self(_mm512_ternarylogic_epi32::<TABLE>(b.0, c.0, d.0))) }
    }
}

impl LaneWords for WordVector {
    const LANES: usize = 16;

    #[inline(always)]
    unsafe fn splat(value: u32) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm512_set1_epi32(value.cast_signed()) })
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm512_add_epi32(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn rotate<const LEFT: i32, const RIGHT: i32>(self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm512_rol_epi32::<LEFT>(self.0) })
    }

    #[inline(always)]
    unsafe fn add_f(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add_ternary_logic::<0b1100_1010>(b, c, d) }
    }

    #[inline(always)]
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add_ternary_logic::<0b1110_0100>(b, c, d) }
    }

    #[inline(always)]
    unsafe fn add_h(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add_ternary_logic::<0b1001_0110>(b, c, d) }
    }

    #[inline(always)]
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add_ternary_logic::<0b0011_1001>(b, c, d) }
    }

    /// Loads one 64-byte block from each of 16 streams, and transposes the blocks so that vector
    /// `i` holds word `i` of every stream. The 16×16 matrix of words is transposed by interleaving
    /// words, then word pairs, then vector quarters.
    #[inline(always)]
    unsafe fn load_block(inputs: &[*const u8; LANES_MAX], offset: usize) -> [Self; BLOCK_WORDS] {
        // SAFETY: the CPU supports the instruction set and 64 bytes of each input are readable.
        unsafe {
            let mut rows = [_mm512_loadu_si512(inputs[0].add(offset).cast()); 16];
            let mut lane = 1;
            while lane < 16 {
                rows[lane] = _mm512_loadu_si512(inputs[lane].add(offset).cast());
                lane += 1;
            }
            // Transpose each group of four streams separately. Afterwards, the 128-bit quarter `q`
            // of `columns[4*g + w]` holds word `4*q + w` of the streams in group `g`.
            let mut columns = rows;
            let mut first_lane = 0;
            while first_lane < 16 {
                let [a, b, c, d] = [
                    rows[first_lane],
                    rows[first_lane + 1],
                    rows[first_lane + 2],
                    rows[first_lane + 3],
                ];
                let [low_ab, low_cd] = [_mm512_unpacklo_epi32(a, b), _mm512_unpacklo_epi32(c, d)];
                let [high_ab, high_cd] = [_mm512_unpackhi_epi32(a, b), _mm512_unpackhi_epi32(c, d)];
                columns[first_lane] = _mm512_unpacklo_epi64(low_ab, low_cd);
                columns[first_lane + 1] = _mm512_unpackhi_epi64(low_ab, low_cd);
                columns[first_lane + 2] = _mm512_unpacklo_epi64(high_ab, high_cd);
                columns[first_lane + 3] = _mm512_unpackhi_epi64(high_ab, high_cd);
                first_lane += 4;
            }
            let mut words = [Self(columns[0]); 16];
            let mut word_index = 0;
            while word_index < 4 {
                let [a, b] = [columns[word_index], columns[word_index + 4]];
                let [c, d] = [columns[word_index + 8], columns[word_index + 12]];
                let [ab_01, ab_23] = [
                    _mm512_shuffle_i32x4::<0x44>(a, b),
                    _mm512_shuffle_i32x4::<0xee>(a, b),
                ];
                let [cd_01, cd_23] = [
                    _mm512_shuffle_i32x4::<0x44>(c, d),
                    _mm512_shuffle_i32x4::<0xee>(c, d),
                ];
                words[word_index] = Self(_mm512_shuffle_i32x4::<0x88>(ab_01, cd_01));
                words[word_index + 4] = Self(_mm512_shuffle_i32x4::<0xdd>(ab_01, cd_01));
                words[word_index + 8] = Self(_mm512_shuffle_i32x4::<0x88>(ab_23, cd_23));
                words[word_index + 12] = Self(_mm512_shuffle_i32x4::<0xdd>(ab_23, cd_23));
                word_index += 1;
            }
            words
        }
    }

    #[inline(always)]
    unsafe fn gather_state(stream_states: &[Md5State; LANES_MAX], state_word_index: usize) -> Self {
        // SAFETY: the CPU supports the instruction set; all 16 gathered words are within the array.
        Self(unsafe {
            _mm512_i32gather_epi32::<4>(
                stream_state_offsets(),
                stream_states.as_ptr().cast::<i32>().add(state_word_index),
            )
        })
    }

    #[inline(always)]
    unsafe fn scatter_state(
        self,
        stream_states: &mut [Md5State; LANES_MAX],
        state_word_index: usize,
    ) {
        // SAFETY: the CPU supports the instruction set; all 16 scattered words are within the
        // array.
        unsafe {
            _mm512_i32scatter_epi32::<4>(
                stream_states
                    .as_mut_ptr()
                    .cast::<i32>()
                    .add(state_word_index),
                stream_state_offsets(),
                self.0,
            );
        }
    }
}

/// Returns the offset of each stream's MD5 state within an array of states, in 32-bit words.
#[inline(always)]
unsafe fn stream_state_offsets() -> __m512i {
    // SAFETY: the CPU supports the instruction set.
    unsafe {
        let lane_indexes = _mm512_set_epi32(15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0);
        _mm512_mullo_epi32(lane_indexes, _mm512_set1_epi32(4))
    }
}

kernel!(Avx512, "avx512", WordVector, WordVector, min_streams 2, #[target_feature(enable = "avx512f")]);
