//! The Reed-Solomon kernels for x86-64. Two use GFNI, the Galois Field New Instructions, with
//! 512-bit and 256-bit vectors. The other two use the shuffle instructions of AVX2 and SSSE3.
//!
//! The GFNI kernels multiply by a constant in GF(2^8) with a single `gf2p8affineqb`, which takes
//! the constant as a bit matrix. `gf2p8mulb` cannot be used, because it has a different field
//! polynomial.
//!
//! The other kernels split each byte into two nibbles, and use a shuffle to look up each nibble in
//! a table of products. See Plank, Greenan and Miller, "Screaming Fast Galois Field Arithmetic
//! Using Intel SIMD Instructions", FAST 2013.

pub(super) mod avx2;
mod crc256;
pub(super) mod crc512;
pub(in crate::kernel) mod crc64;
mod gfni256;
pub(super) mod gfni512;
mod ssse3;

use crate::kernel::Kernel;

/// Returns the kernels that this CPU supports, fastest first.
pub(super) fn all() -> Vec<Box<dyn Kernel>> {
    fn boxed<K: Kernel + 'static>(kernel: K) -> Box<dyn Kernel> {
        Box::new(kernel)
    }
    let detected_kernels = [
        gfni512::Gfni512::detect().map(boxed),
        gfni256::Gfni256::detect().map(boxed),
        avx2::Avx2::detect().map(boxed),
        ssse3::Ssse3::detect().map(boxed),
    ];
    detected_kernels.into_iter().flatten().collect()
}
