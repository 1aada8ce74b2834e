//! The MD5 compression function, for one stream or for many streams in parallel. Each stream uses
//! one lane of a SIMD vector. A kernel is the implementation for one instruction set.
//!
//! Hashing a single stream is limited by the latency of MD5's 64 dependent steps, not by
//! throughput. A vector can therefore process 8 or 16 streams in the time that one stream takes.
//!
//! The suffixes of `add_f`, `add_g`, `add_h` and `add_i` refer to the round functions F, G, H and I
//! of RFC 1321.
//!
//! Avoid closures here. A closure would be compiled without the target features of the function
//! that it is inlined into.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
#[cfg(target_arch = "x86_64")]
mod with_crc;

use std::fmt::Debug;

use crate::checksum::{crc64, crc64_combine};

#[cfg(target_arch = "aarch64")]
pub(crate) use neon::Neon;
pub(crate) use portable::{Portable4, compress};
#[cfg(target_arch = "x86_64")]
pub(crate) use {avx2::Avx2, avx512::Avx512};

/// The chaining value of one stream: the words A, B, C and D of RFC 1321.
pub(crate) type Md5State = [u32; 4];

/// Maximum number of streams that any kernel processes in parallel.
pub(crate) const LANES_MAX: usize = 16;
/// MD5 block size.
pub(crate) const BLOCK_BYTES: usize = 64;
const BLOCK_WORDS: usize = BLOCK_BYTES / 4;

/// Runs the MD5 compression function on several streams in parallel.
pub(crate) trait Kernel: Send + Sync + Debug {
    /// Returns the name shown in benchmark tables.
    fn name(&self) -> &'static str;
    /// Returns the number of streams processed in parallel.
    fn lanes(&self) -> usize;
    /// Returns the minimum number of streams for which the kernel is faster than hashing the
    /// streams one after another.
    fn min_streams(&self) -> usize;
    /// Runs the compression function over each input, and updates the corresponding MD5 state.
    ///
    /// Panics unless there is one state per input and at most one input per lane. Also panics
    /// unless all inputs have the same length, and that length is a multiple of 64 bytes.
    fn advance(&self, stream_states: &mut [Md5State], inputs: &[&[u8]]);
}

/// The sine-derived constants (RFC 1321, 3.4).
const SINE_CONSTANTS: [u32; 64] = [
    0xd76a_a478,
    0xe8c7_b756,
    0x2420_70db,
    0xc1bd_ceee,
    0xf57c_0faf,
    0x4787_c62a,
    0xa830_4613,
    0xfd46_9501,
    0x6980_98d8,
    0x8b44_f7af,
    0xffff_5bb1,
    0x895c_d7be,
    0x6b90_1122,
    0xfd98_7193,
    0xa679_438e,
    0x49b4_0821,
    0xf61e_2562,
    0xc040_b340,
    0x265e_5a51,
    0xe9b6_c7aa,
    0xd62f_105d,
    0x0244_1453,
    0xd8a1_e681,
    0xe7d3_fbc8,
    0x21e1_cde6,
    0xc337_07d6,
    0xf4d5_0d87,
    0x455a_14ed,
    0xa9e3_e905,
    0xfcef_a3f8,
    0x676f_02d9,
    0x8d2a_4c8a,
    0xfffa_3942,
    0x8771_f681,
    0x6d9d_6122,
    0xfde5_380c,
    0xa4be_ea44,
    0x4bde_cfa9,
    0xf6bb_4b60,
    0xbebf_bc70,
    0x289b_7ec6,
    0xeaa1_27fa,
    0xd4ef_3085,
    0x0488_1d05,
    0xd9d4_d039,
    0xe6db_99e5,
    0x1fa2_7cf8,
    0xc4ac_5665,
    0xf429_2244,
    0x432a_ff97,
    0xab94_23a7,
    0xfc93_a039,
    0x655b_59c3,
    0x8f0c_cc92,
    0xffef_f47d,
    0x8584_5dd1,
    0x6fa8_7e4f,
    0xfe2c_e6e0,
    0xa301_4314,
    0x4e08_11a1,
    0xf753_7e82,
    0xbd3a_f235,
    0x2ad7_d2bb,
    0xeb86_d391,
];

/// A vector with one 32-bit word per stream. All methods are unsafe because they require the CPU to
/// support the implementation's instruction set.
trait LaneWords: Copy {
    /// Number of streams.
    const LANES: usize;

    /// Broadcasts `value` to all lanes.
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn splat(value: u32) -> Self;
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn add(self, other: Self) -> Self;
    /// Rotates each word left by `LEFT` bits. `RIGHT` must be `32 - LEFT`.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn rotate<const LEFT: i32, const RIGHT: i32>(self) -> Self;
    /// Returns `self + F(b, c, d)`, where `F` is the function of MD5's first round. `add_g`,
    /// `add_h` and `add_i` do the same for the other rounds.
    ///
    /// `b` is the result of the previous step, so it is the last operand to become available.
    /// Implementations therefore minimize the number of operations that depend on `b`.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn add_f(self, b: Self, c: Self, d: Self) -> Self;
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self;
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn add_h(self, b: Self, c: Self, d: Self) -> Self;
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self;
    /// Loads the 64-byte block at `offset` of each input, and transposes the blocks. Vector `n` of
    /// the result holds word `n` of every stream.
    ///
    /// # Safety
    /// The CPU must support the instruction set. Each of the first `LANES` inputs must have 64
    /// readable bytes at `offset`.
    unsafe fn load_block(inputs: &[*const u8; LANES_MAX], offset: usize) -> [Self; BLOCK_WORDS];
    /// Loads one of the four MD5 state words from each of the first `LANES` streams, one stream per
    /// lane.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn gather_state(stream_states: &[Md5State; LANES_MAX], state_word_index: usize) -> Self;
    /// The inverse of `gather_state`: writes each lane back to the MD5 state of its stream.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn scatter_state(
        self,
        stream_states: &mut [Md5State; LANES_MAX],
        state_word_index: usize,
    );
}

/// Two vectors used as one, which doubles the lane count. While one vector waits for a result, the
/// CPU executes the other vector's instructions.
#[derive(Clone, Copy)]
struct Pair<W>(W, W);

impl<W: LaneWords> LaneWords for Pair<W> {
    const LANES: usize = 2 * W::LANES;

    #[inline(always)]
    unsafe fn splat(value: u32) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe { Self(W::splat(value), W::splat(value)) }
    }

    #[inline(always)]
    unsafe fn add(self, other: Self) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe { Self(self.0.add(other.0), self.1.add(other.1)) }
    }

    #[inline(always)]
    unsafe fn rotate<const LEFT: i32, const RIGHT: i32>(self) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe {
            Self(
                self.0.rotate::<LEFT, RIGHT>(),
                self.1.rotate::<LEFT, RIGHT>(),
            )
        }
    }

    #[inline(always)]
    unsafe fn add_f(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe { Self(self.0.add_f(b.0, c.0, d.0), self.1.add_f(b.1, c.1, d.1)) }
    }

    #[inline(always)]
    unsafe fn add_g(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe { Self(self.0.add_g(b.0, c.0, d.0), self.1.add_g(b.1, c.1, d.1)) }
    }

    #[inline(always)]
    unsafe fn add_h(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe { Self(self.0.add_h(b.0, c.0, d.0), self.1.add_h(b.1, c.1, d.1)) }
    }

    #[inline(always)]
    unsafe fn add_i(self, b: Self, c: Self, d: Self) -> Self {
        // SAFETY: guaranteed by the caller.
        unsafe { Self(self.0.add_i(b.0, c.0, d.0), self.1.add_i(b.1, c.1, d.1)) }
    }

    #[inline(always)]
    unsafe fn load_block(inputs: &[*const u8; LANES_MAX], offset: usize) -> [Self; BLOCK_WORDS] {
        let mut upper_inputs = *inputs;
        upper_inputs.rotate_left(W::LANES);
        // SAFETY: guaranteed by the caller. `upper_inputs` starts with the second vector's inputs.
        let (lower_words, upper_words) = unsafe {
            (
                W::load_block(inputs, offset),
                W::load_block(&upper_inputs, offset),
            )
        };
        let mut words = [Self(lower_words[0], upper_words[0]); BLOCK_WORDS];
        let mut word_index = 1;
        while word_index < BLOCK_WORDS {
            words[word_index] = Self(lower_words[word_index], upper_words[word_index]);
            word_index += 1;
        }
        words
    }

    #[inline(always)]
    unsafe fn gather_state(stream_states: &[Md5State; LANES_MAX], state_word_index: usize) -> Self {
        let mut upper_states = *stream_states;
        upper_states.rotate_left(W::LANES);
        // SAFETY: guaranteed by the caller.
        unsafe {
            Self(
                W::gather_state(stream_states, state_word_index),
                W::gather_state(&upper_states, state_word_index),
            )
        }
    }

    #[inline(always)]
    unsafe fn scatter_state(
        self,
        stream_states: &mut [Md5State; LANES_MAX],
        state_word_index: usize,
    ) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            self.0.scatter_state(stream_states, state_word_index);
            stream_states.rotate_left(W::LANES);
            self.1.scatter_state(stream_states, state_word_index);
            stream_states.rotate_right(W::LANES);
        }
    }
}

/// Runs one MD5 round. A round has 16 steps, which update the four state words in turn.
///
/// `$function` is the method that adds the round function. `$word_index` maps a step to its message
/// word. Each `$state_word: $rotation` pair gives the index of the state word that a step updates,
/// and the number of bits by which that step rotates.
macro_rules! md5_round {
    ($function:ident, $chain:ident, $words:ident, $first_step:expr, $word_index:expr, $($state_word:tt: $rotation:literal),*) => {
        let mut step = 0;
        while step < 16 {
            $({
                let step_index = $first_step + step + (4 - $state_word) % 4;
                let [a, b, c, d] = [
                    $chain[$state_word], $chain[($state_word + 1) % 4], $chain[($state_word + 2) % 4], $chain[($state_word + 3) % 4],
                ];
                let sum = a.add($words[$word_index(step_index)].add(W::splat(SINE_CONSTANTS[step_index])));
                $chain[$state_word] = sum.$function(b, c, d).rotate::<$rotation, { 32 - $rotation }>().add(b);
            })*
            step += 4;
        }
    };
}

/// Returns the index of the message word that a step of MD5's round 1 uses.
const fn round_1_word_index(step_index: usize) -> usize {
    step_index % 16
}
const fn round_2_word_index(step_index: usize) -> usize {
    (5 * step_index + 1) % 16
}
const fn round_3_word_index(step_index: usize) -> usize {
    (3 * step_index + 5) % 16
}
const fn round_4_word_index(step_index: usize) -> usize {
    (7 * step_index) % 16
}

/// Compresses `block_count` blocks of each input into the corresponding MD5 state in
/// `stream_states`.
///
/// # Safety
/// The CPU must support the instruction set, and `64 * block_count` bytes at each of the first
/// `W::LANES` inputs must be readable.
#[inline(always)]
unsafe fn advance<W: LaneWords>(
    stream_states: &mut [Md5State; LANES_MAX],
    inputs: &[*const u8; LANES_MAX],
    block_count: usize,
) {
    // SAFETY: guaranteed by the caller. The loop reads only the first `block_count` blocks of each
    // input.
    unsafe {
        let mut state = [
            W::gather_state(stream_states, 0),
            W::gather_state(stream_states, 1),
            W::gather_state(stream_states, 2),
            W::gather_state(stream_states, 3),
        ];
        let mut block_index = 0;
        while block_index < block_count {
            let message_words = W::load_block(inputs, block_index * BLOCK_BYTES);
            let state_before_block = state;
            md5_round!(add_f, state, message_words, 0, round_1_word_index, 0: 7, 3: 12, 2: 17, 1: 22);
            md5_round!(add_g, state, message_words, 16, round_2_word_index, 0: 5, 3: 9, 2: 14, 1: 20);
            md5_round!(add_h, state, message_words, 32, round_3_word_index, 0: 4, 3: 11, 2: 16, 1: 23);
            md5_round!(add_i, state, message_words, 48, round_4_word_index, 0: 6, 3: 10, 2: 15, 1: 21);
            state = [
                state[0].add(state_before_block[0]),
                state[1].add(state_before_block[1]),
                state[2].add(state_before_block[2]),
                state[3].add(state_before_block[3]),
            ];
            block_index += 1;
        }
        let [a, b, c, d] = state;
        a.scatter_state(stream_states, 0);
        b.scatter_state(stream_states, 1);
        c.scatter_state(stream_states, 2);
        d.scatter_state(stream_states, 3);
    }
}

/// Updates the MD5 state of one stream, like [`compress`], and also extends the stream's
/// CRC-64/NVME over `blocks`. `blocks` must consist of whole MD5 blocks. `previous_crc` is the CRC
/// of the bytes before `blocks`. Returns the new CRC.
pub(crate) fn compress_with_crc(md5_state: &mut Md5State, blocks: &[u8], previous_crc: u64) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if !blocks.is_empty() && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: the CPU supports these instructions.
        return unsafe { with_crc::compress_and_fold_crc(md5_state, blocks, previous_crc) };
    }
    compress(md5_state, blocks);
    crc64_combine(previous_crc, crc64(blocks), blocks.len() as u64)
}

/// Validates the input lengths, pads the list of inputs to `LANES_MAX` entries, and calls
/// `compress_lanes`. Unused lanes process the first stream's data, and their results are discarded.
fn advance_padded_lanes(
    lane_count: usize,
    stream_states: &mut [Md5State],
    inputs: &[&[u8]],
    compress_lanes: impl FnOnce(&mut [Md5State; LANES_MAX], &[*const u8; LANES_MAX], usize),
) {
    let Some(first_input) = inputs.first() else {
        return;
    };
    assert!(
        inputs.len() <= lane_count && lane_count <= LANES_MAX,
        "{} MD5 streams do not fit into {lane_count} lanes",
        inputs.len()
    );
    assert_eq!(
        inputs.len(),
        stream_states.len(),
        "each MD5 input needs exactly one state"
    );
    assert!(
        inputs.iter().all(|input| input.len() == first_input.len()),
        "MD5 inputs differ in length"
    );
    assert!(
        first_input.len().is_multiple_of(BLOCK_BYTES),
        "MD5 input length is not a multiple of the block size"
    );
    let mut lane_states = [Md5State::default(); LANES_MAX];
    let mut input_pointers = [first_input.as_ptr(); LANES_MAX];
    for ((lane_state, pointer), (stream_state, input)) in lane_states
        .iter_mut()
        .zip(&mut input_pointers)
        .zip(stream_states.iter().zip(inputs))
    {
        *lane_state = *stream_state;
        *pointer = input.as_ptr();
    }
    compress_lanes(
        &mut lane_states,
        &input_pointers,
        first_input.len() / BLOCK_BYTES,
    );
    for (stream_state, lane_state) in stream_states.iter_mut().zip(lane_states) {
        *stream_state = lane_state;
    }
}

/// Defines the MD5 kernel for an instruction set. The calling module must construct `$kernel` only
/// if the CPU has the required features.
///
/// `$narrow` and `$wide` are vector types. A call uses `$narrow` if all its streams fit in that
/// type's lanes, and `$wide` otherwise. `$min_streams` is the value that [`Kernel::min_streams`]
/// returns.
macro_rules! kernel {
    ($kernel:ident, $name:literal, $narrow:ty, $wide:ty, min_streams $min_streams:literal $(, #[$enable:meta])?) => {
        $(#[$enable])?
        unsafe fn advance_narrow(
            chains: &mut [$crate::kernel::md5::Md5State; $crate::kernel::md5::LANES_MAX],
            inputs: &[*const u8; $crate::kernel::md5::LANES_MAX],
            block_count: usize,
        ) {
            // SAFETY: the caller meets the requirements of `advance`, and the target features are
            // enabled.
            unsafe { $crate::kernel::md5::advance::<$narrow>(chains, inputs, block_count) }
        }

        $(#[$enable])?
        unsafe fn advance_wide(
            chains: &mut [$crate::kernel::md5::Md5State; $crate::kernel::md5::LANES_MAX],
            inputs: &[*const u8; $crate::kernel::md5::LANES_MAX],
            block_count: usize,
        ) {
            // SAFETY: the caller meets the requirements of `advance`, and the target features are
            // enabled.
            unsafe { $crate::kernel::md5::advance::<$wide>(chains, inputs, block_count) }
        }

        impl $crate::kernel::md5::Kernel for $kernel {
            fn name(&self) -> &'static str {
                $name
            }

            fn lanes(&self) -> usize {
                <$wide as $crate::kernel::md5::LaneWords>::LANES
            }

            fn min_streams(&self) -> usize {
                $min_streams
            }

            fn advance(&self, chains: &mut [$crate::kernel::md5::Md5State], inputs: &[&[u8]]) {
                let fits_narrow_vector = inputs.len() <= <$narrow as $crate::kernel::md5::LaneWords>::LANES;
                $crate::kernel::md5::advance_padded_lanes(self.lanes(), chains, inputs, |chains, inputs, block_count| {
                    // SAFETY: `self` exists only if the CPU has the features. Every pointer comes
                    // from a slice of `64 * block_count` bytes.
                    unsafe {
                        if fits_narrow_vector {
                            advance_narrow(chains, inputs, block_count);
                        } else {
                            advance_wide(chains, inputs, block_count);
                        }
                    }
                });
            }
        }
    };
}

use kernel;
