//! One stream's MD5 and its CRC-64/NVME in one pass: each step of the MD5 waits for the one before and leaves most of the processor idle, so the
//! CRC is folded meanwhile.

use std::arch::x86_64::{
    __m128i, _mm_clmulepi64_si128, _mm_loadu_si128, _mm_set_epi64x, _mm_setzero_si128, _mm_xor_si128,
};

use super::portable::Lanes;
use super::{BLOCK_BYTES, Chain, LANES_MAX, advance};
use crate::kernel::x86::crc64::{fold_constants, remainder};

/// What is folded at once, bytes.
const FOLD_BYTES: usize = size_of::<__m128i>();

/// Compresses the whole blocks of the stream, at least one: the CRC-64/NVME of what came before, of which it is `before`, and these.
///
/// # Safety
/// PCLMULQDQ exists.
#[target_feature(enable = "pclmulqdq")]
pub(super) unsafe fn compress(chain: &mut Chain, input: &[u8], before: u64) -> u64 {
    const FOLD_CONSTANTS: [i64; 2] = fold_constants(128);
    let mut chains = [*chain; LANES_MAX];
    let constants = _mm_set_epi64x(FOLD_CONSTANTS[1], FOLD_CONSTANTS[0]);
    // What came before is added to the first bytes.
    let (mut folded, mut carried) = (_mm_setzero_si128(), _mm_set_epi64x(0, (!before).cast_signed()));
    for block in input.chunks_exact(BLOCK_BYTES) {
        // SAFETY: the MD5 has no instruction that not every processor has; 64 bytes are in the block.
        unsafe { advance::<Lanes<1>>(&mut chains, &[block.as_ptr(); LANES_MAX], 1) };
        for next in block.chunks_exact(FOLD_BYTES) {
            // SAFETY: 16 bytes are there; the read needs no alignment.
            let next = unsafe { _mm_loadu_si128(next.as_ptr().cast()) };
            let first = _mm_clmulepi64_si128::<0x00>(folded, constants);
            let second = _mm_clmulepi64_si128::<0x11>(folded, constants);
            folded = _mm_xor_si128(_mm_xor_si128(first, second), _mm_xor_si128(next, carried));
            carried = _mm_setzero_si128();
        }
    }
    *chain = chains[0];
    // SAFETY: as the caller promises.
    unsafe { remainder(folded) }
}
