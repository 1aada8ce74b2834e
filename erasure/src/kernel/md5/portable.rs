//! Portable MD5 without intrinsics, for one stream or for four streams in parallel. A single stream
//! is hashed in general-purpose registers. For four streams, the compiler either auto-vectorizes
//! the code, or uses general-purpose registers if the architecture has enough of them.

use super::{BLOCK_WORDS, LANES_MAX, LaneWords, Md5State, kernel};

/// The MD5 implementation that hashes four streams in parallel on any processor.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Portable4;

type WordVector = Lanes<4>;

#[derive(Clone, Copy)]
pub(super) struct Lanes<const N: usize>([u32; N]);

impl<const N: usize> Lanes<N> {
    #[inline(always)]
    fn zip_with(self, other: Self, operation: impl Fn(u32, u32) -> u32) -> Self {
        let mut result_words = self.0;
        let mut lane = 0;
        while lane < N {
            result_words[lane] = operation(self.0[lane], other.0[lane]);
            lane += 1;
        }
        Self(result_words)
    }

    #[inline(always)]
    fn and(self, other: Self) -> Self {
        self.zip_with(other, |a, b| a & b)
    }

    #[inline(always)]
    fn xor(self, other: Self) -> Self {
        self.zip_with(other, |a, b| a ^ b)
    }

    /// `!self & other`.
    #[inline(always)]
    fn and_not(self, other: Self) -> Self {
        self.zip_with(other, |a, b| !a & b)
    }

    /// `self | !other`.
    #[inline(always)]
    fn or_not(self, other: Self) -> Self {
        self.zip_with(other, |a, b| a | !b)
    }

    /// Forces `self` to be computed before anything is added to it. Without this barrier, the
    /// compiler would reorder the additions of single-stream MD5 and lengthen the critical path.
    /// Has no effect with several streams, or on architectures other than x86-64.
    #[inline(always)]
    fn optimization_barrier(self) -> Self {
        #[cfg(all(target_arch = "x86_64", not(miri)))]
        if N == 1 {
            let mut word = self.0[0];
            // SAFETY: the assembly contains no instructions, only an assembler comment.
            unsafe {
                std::arch::asm!("/* {0:e} */", inout(reg) word, options(pure, nomem, nostack, preserves_flags));
            }
            return Self([word; N]);
        }
        self
    }
}

impl<const N: usize> LaneWords for Lanes<N> {
    const LANES: usize = N;

    #[inline(always)]
    unsafe fn splat(value: u32) -> Self {
        Self([value; N])
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        self.zip_with(other, u32::wrapping_add)
    }

    #[inline(always)]
    unsafe fn rotate<const LEFT: i32, const RIGHT: i32>(self) -> Self {
        self.zip_with(self, |word, _| word.rotate_left(LEFT.cast_unsigned()))
    }

    #[inline(always)]
    unsafe fn add_f(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: uses only portable instructions.
        unsafe { self.optimization_barrier().add(c.xor(d).and(b).xor(d)) }
    }

    #[inline(always)]
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
        // MD5's round function G is `(c & !d) | (b & d)`. The two terms have no bits in common, so
        // they can be added separately. The term with `b` is added last, because `b` is the last
        // operand to become available.
        // SAFETY: uses only portable instructions.
        unsafe { self.add(d.and_not(c)).optimization_barrier().add(d.and(b)) }
    }

    #[inline(always)]
    unsafe fn add_h(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: uses only portable instructions.
        unsafe { self.optimization_barrier().add(c.xor(d).xor(b)) }
    }

    #[inline(always)]
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: uses only portable instructions.
        unsafe { self.optimization_barrier().add(c.xor(b.or_not(d))) }
    }

    #[inline(always)]
    unsafe fn load_block(inputs: &[*const u8; LANES_MAX], offset: usize) -> [Self; BLOCK_WORDS] {
        let mut words = [Self([0; N]); BLOCK_WORDS];
        let mut lane = 0;
        while lane < N {
            // SAFETY: the caller promises 64 readable bytes; the read needs no alignment.
            let block = unsafe {
                inputs[lane]
                    .add(offset)
                    .cast::<[u32; BLOCK_WORDS]>()
                    .read_unaligned()
            };
            let mut word_index = 0;
            while word_index < BLOCK_WORDS {
                words[word_index].0[lane] = u32::from_le(block[word_index]);
                word_index += 1;
            }
            lane += 1;
        }
        words
    }

    #[inline(always)]
    unsafe fn gather_state(stream_states: &[Md5State; LANES_MAX], state_word_index: usize) -> Self {
        let mut words = [0; N];
        let mut lane = 0;
        while lane < N {
            words[lane] = stream_states[lane][state_word_index];
            lane += 1;
        }
        Self(words)
    }

    #[inline(always)]
    unsafe fn scatter_state(
        self,
        stream_states: &mut [Md5State; LANES_MAX],
        state_word_index: usize,
    ) {
        let mut lane = 0;
        while lane < N {
            stream_states[lane][state_word_index] = self.0[lane];
            lane += 1;
        }
    }
}

kernel!(Portable4, "portable", WordVector, WordVector, min_streams 3);

/// Runs the MD5 compression function over the whole 64-byte blocks of `input`, and ignores any
/// remainder.
pub(crate) fn compress(md5_state: &mut Md5State, input: &[u8]) {
    let mut lane_states = [*md5_state; LANES_MAX];
    let input_pointers = [input.as_ptr(); LANES_MAX];
    // SAFETY: uses only portable instructions, and the block count is derived from the length of
    // `input`.
    unsafe {
        super::advance::<Lanes<1>>(
            &mut lane_states,
            &input_pointers,
            input.len() / super::BLOCK_BYTES,
        );
    }
    *md5_state = lane_states[0];
}
