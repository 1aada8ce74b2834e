//! MD5 of several independent streams in parallel, with AVX2. Each 32-bit lane of a vector hashes a
//! different stream. One vector therefore handles 8 streams, and a pair of vectors handles 16.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi32, _mm256_and_si256, _mm256_andnot_si256, _mm256_loadu_si256,
    _mm256_or_si256, _mm256_permute2x128_si256, _mm256_set1_epi32, _mm256_slli_epi32,
    _mm256_srli_epi32, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi32,
    _mm256_unpacklo_epi64, _mm256_xor_si256,
};

use super::{BLOCK_WORDS, LANES_MAX, LaneWords, Md5State, Pair, kernel};

/// The AVX2 implementation. A value of this type proves that the CPU supports AVX2.
#[derive(Debug)]
pub(crate) struct Avx2(());

impl Avx2 {
    pub(crate) fn detect() -> Option<Self> {
        is_x86_feature_detected!("avx2").then_some(Self(()))
    }
}

#[derive(Clone, Copy)]
struct WordVector(__m256i);

impl LaneWords for WordVector {
    const LANES: usize = 8;

    #[inline(always)]
    unsafe fn splat(value: u32) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm256_set1_epi32(value.cast_signed()) })
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe { _mm256_add_epi32(self.0, other.0) })
    }

    #[inline(always)]
    unsafe fn rotate<const LEFT: i32, const RIGHT: i32>(self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        Self(unsafe {
            _mm256_or_si256(
                _mm256_slli_epi32::<LEFT>(self.0),
                _mm256_srli_epi32::<RIGHT>(self.0),
            )
        })
    }

    #[inline(always)]
    unsafe fn add_f(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            let b_and_c_xor_d = _mm256_and_si256(_mm256_xor_si256(c.0, d.0), b.0);
            self.add(Self(_mm256_xor_si256(b_and_c_xor_d, d.0)))
        }
    }

    #[inline(always)]
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
        // MD5's round function G is `(c & !d) | (b & d)`. The two terms have no bits in common, so
        // they can be added separately. The term with `b` is added last, because `b` is the last
        // operand to become available.
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            self.add(Self(_mm256_andnot_si256(d.0, c.0)))
                .add(Self(_mm256_and_si256(d.0, b.0)))
        }
    }

    #[inline(always)]
    unsafe fn add_h(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe { self.add(Self(_mm256_xor_si256(_mm256_xor_si256(c.0, d.0), b.0))) }
    }

    #[inline(always)]
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: the CPU supports the instruction set.
        unsafe {
            let not_d = _mm256_xor_si256(d.0, _mm256_set1_epi32(-1));
            self.add(Self(_mm256_xor_si256(c.0, _mm256_or_si256(b.0, not_d))))
        }
    }

    /// Loads one 64-byte block from each of 8 streams, and transposes the blocks so that vector `i`
    /// holds word `i` of every stream.
    ///
    /// The first halves of the 8 blocks form an 8×8 matrix of words, and so do the second halves.
    /// Each matrix is transposed by interleaving words, then word pairs, then vector halves.
    #[inline(always)]
    unsafe fn load_block(inputs: &[*const u8; LANES_MAX], offset: usize) -> [Self; BLOCK_WORDS] {
        // SAFETY: the CPU supports the instruction set and 64 bytes of each input are readable.
        unsafe {
            let mut words = [Self::splat(0); BLOCK_WORDS];
            let mut half_index = 0;
            while half_index < 2 {
                let mut rows =
                    [_mm256_loadu_si256(inputs[0].add(offset + half_index * 32).cast()); 8];
                let mut lane = 1;
                while lane < 8 {
                    rows[lane] =
                        _mm256_loadu_si256(inputs[lane].add(offset + half_index * 32).cast());
                    lane += 1;
                }
                // Transpose each group of four streams separately. Afterwards, the 128-bit half `h`
                // of `columns[4*g + w]` holds matrix column `4*h + w` for the streams in group `g`.
                let mut columns = rows;
                let mut first_lane = 0;
                while first_lane < 8 {
                    let [a, b, c, d] = [
                        rows[first_lane],
                        rows[first_lane + 1],
                        rows[first_lane + 2],
                        rows[first_lane + 3],
                    ];
                    let [low_ab, low_cd] =
                        [_mm256_unpacklo_epi32(a, b), _mm256_unpacklo_epi32(c, d)];
                    let [high_ab, high_cd] =
                        [_mm256_unpackhi_epi32(a, b), _mm256_unpackhi_epi32(c, d)];
                    columns[first_lane] = _mm256_unpacklo_epi64(low_ab, low_cd);
                    columns[first_lane + 1] = _mm256_unpackhi_epi64(low_ab, low_cd);
                    columns[first_lane + 2] = _mm256_unpacklo_epi64(high_ab, high_cd);
                    columns[first_lane + 3] = _mm256_unpackhi_epi64(high_ab, high_cd);
                    first_lane += 4;
                }
                let mut word_index = 0;
                while word_index < 4 {
                    let [a, b] = [columns[word_index], columns[word_index + 4]];
                    words[half_index * 8 + word_index] =
                        Self(_mm256_permute2x128_si256::<0x20>(a, b));
                    words[half_index * 8 + word_index + 4] =
                        Self(_mm256_permute2x128_si256::<0x31>(a, b));
                    word_index += 1;
                }
                half_index += 1;
            }
            words
        }
    }

    #[inline(always)]
    unsafe fn gather_state(stream_states: &[Md5State; LANES_MAX], state_word_index: usize) -> Self {
        let mut state_words = [0_u32; 8];
        let mut lane = 0;
        while lane < 8 {
            state_words[lane] = stream_states[lane][state_word_index];
            lane += 1;
        }
        // SAFETY: the CPU supports the instruction set; the array is 32 bytes.
        Self(unsafe { _mm256_loadu_si256(state_words.as_ptr().cast()) })
    }

    #[inline(always)]
    unsafe fn scatter_state(
        self,
        stream_states: &mut [Md5State; LANES_MAX],
        state_word_index: usize,
    ) {
        // SAFETY: both types are 32 bytes, and any bit pattern is a valid `u32`.
        let state_words: [u32; 8] = unsafe { std::mem::transmute(self.0) };
        let mut lane = 0;
        while lane < 8 {
            stream_states[lane][state_word_index] = state_words[lane];
            lane += 1;
        }
    }
}

kernel!(Avx2, "avx2", WordVector, Pair<WordVector>, min_streams 2, #[target_feature(enable = "avx2")]);
