//! Computes the MD5 and the CRC-64/NVME of one stream in a single pass. Each MD5 step depends on
//! the previous one, which leaves most of the CPU's execution units idle. The CRC uses those idle
//! units.

use std::arch::x86_64::{
    __m128i, _mm_clmulepi64_si128, _mm_loadu_si128, _mm_set_epi64x, _mm_setzero_si128,
    _mm_xor_si128,
};

use super::portable::Lanes;
use super::{BLOCK_BYTES, LANES_MAX, Md5State, advance};
use crate::kernel::x86::crc64::{fold_constants, reduce_to_crc};

/// Number of input bytes that one carry-less multiplication step folds into the CRC state.
const FOLD_BYTES: usize = size_of::<__m128i>();

/// Updates the MD5 state with the whole blocks of `input`, which must contain at least one block.
/// `previous_crc` is the CRC-64/NVME of the stream's bytes before `input`. Returns the CRC of the
/// stream up to the end of the last whole block.
///
/// # Safety
/// The CPU must support PCLMULQDQ.
#[target_feature(enable = "pclmulqdq")]
pub(super) unsafe fn compress_and_fold_crc(
    md5_state: &mut Md5State,
    input: &[u8],
    previous_crc: u64,
) -> u64 {
    const FOLD_CONSTANTS: [i64; 2] = fold_constants(128);
    let mut lane_states = [*md5_state; LANES_MAX];
    let fold_constant_vector = _mm_set_epi64x(FOLD_CONSTANTS[1], FOLD_CONSTANTS[0]);
    // A CRC-64/NVME ends by inverting all bits. To continue from `previous_crc`, undo that
    // inversion and XOR the result into the first 8 bytes of the input.
    let mut crc_state = _mm_setzero_si128();
    let mut pending_initial_crc = _mm_set_epi64x(0, (!previous_crc).cast_signed());
    for block in input.chunks_exact(BLOCK_BYTES) {
        // SAFETY: the MD5 code uses only portable instructions, and the block has 64 bytes.
        unsafe { advance::<Lanes<1>>(&mut lane_states, &[block.as_ptr(); LANES_MAX], 1) };
        for chunk in block.chunks_exact(FOLD_BYTES) {
            // SAFETY: the chunk has 16 bytes, and the load needs no alignment.
            let chunk_vector = unsafe { _mm_loadu_si128(chunk.as_ptr().cast()) };
            let low_product = _mm_clmulepi64_si128::<0x00>(crc_state, fold_constant_vector);
            let high_product = _mm_clmulepi64_si128::<0x11>(crc_state, fold_constant_vector);
            crc_state = _mm_xor_si128(
                _mm_xor_si128(low_product, high_product),
                _mm_xor_si128(chunk_vector, pending_initial_crc),
            );
            pending_initial_crc = _mm_setzero_si128();
        }
    }
    *md5_state = lane_states[0];
    // SAFETY: guaranteed by the caller.
    unsafe { reduce_to_crc(crc_state) }
}
