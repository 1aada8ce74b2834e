//! The two traits over which the inner Reed-Solomon loops are generic. [`Vector`] is a SIMD vector
//! of GF(2^8) elements. [`Checksum`] is a checksum that is computed in the same pass as the parity.
//!
//! All functions are unsafe because they require the CPU to support the implementation's
//! instruction set. Some also dereference raw pointers.

use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS};

/// A SIMD register of GF(2^8) elements, one per byte.
pub(in crate::kernel) trait Vector: Copy {
    /// The size of a vector in bytes, which must be a divisor of 64.
    const BYTES: usize;
    /// A constant multiplier, converted to the form that `multiply` needs. The form depends on the
    /// instruction set. Examples are a pair of lookup tables and a bit matrix.
    type Factor: Copy;

    /// Converts `constant` to the form that `multiply` needs.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn prepare_factor(constant: u8) -> Self::Factor;
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn multiply(self, factor: Self::Factor) -> Self;
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn add(self, other: Self) -> Self;
    /// # Safety
    /// The CPU must support the instruction set, and `BYTES` bytes at `source` must be readable.
    unsafe fn load(source: *const u8) -> Self;
    /// # Safety
    /// The CPU must support the instruction set, and `BYTES` bytes at `destination` must be
    /// writable.
    unsafe fn store(self, destination: *mut u8);
    /// Stores the vector, bypassing the cache.
    ///
    /// # Safety
    /// The requirements of [`Vector::store`] apply, and `destination` must be aligned to `BYTES`.
    unsafe fn store_non_temporal(self, destination: *mut u8);
    /// Orders earlier non-temporal stores before all later stores.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn fence();
}

/// An algorithm that computes the checksum of one shard, one vector at a time. The Reed-Solomon
/// loop passes each vector to `fold` while that vector is still in a register.
pub(in crate::kernel) trait Checksum<V: Vector>: Copy {
    /// The intermediate value of one shard's checksum.
    type State: Copy;
    /// Whether a loop that computes this checksum needs software prefetching. A checksum adds so
    /// many instructions that out-of-order execution does not issue the loads early enough.
    const NEEDS_PREFETCH: bool = true;

    /// Prepares the constants that `fold` needs.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn new() -> Self;
    /// Returns the state to pass to the first call of `fold`.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn start(self) -> Self::State;
    /// Returns `state` updated with the shard's next vector.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn fold(self, state: Self::State, input: V) -> Self::State;
    /// Returns the checksum. `fold` must have been called at least once.
    ///
    /// # Safety
    /// The CPU must support the instruction set.
    unsafe fn finish(self, state: Self::State) -> u64;
}

/// A checksum that computes nothing, for loops that need no checksums.
#[derive(Clone, Copy)]
pub(in crate::kernel) struct NoChecksum;

impl<V: Vector> Checksum<V> for NoChecksum {
    type State = ();
    const NEEDS_PREFETCH: bool = false;

    #[inline(always)]
    unsafe fn new() -> Self {
        Self
    }

    #[inline(always)]
    unsafe fn start(self) {}

    #[inline(always)]
    unsafe fn fold(self, (): (), _next: V) {}

    #[inline(always)]
    unsafe fn finish(self, (): ()) -> u64 {
        0
    }
}

/// Loads the vector at `offset` of each input.
///
/// # Safety
/// The CPU must support the instruction set, and `V::BYTES` bytes at `offset` from each pointer
/// must be readable.
#[inline(always)]
pub(super) unsafe fn load_all<V: Vector>(
    inputs: &[*const u8; DATA_SHARDS],
    offset: usize,
) -> [V; DATA_SHARDS] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut vectors = [V::load(inputs[0].add(offset)); DATA_SHARDS];
        let mut input_index = 1;
        while input_index < DATA_SHARDS {
            vectors[input_index] = V::load(inputs[input_index].add(offset));
            input_index += 1;
        }
        vectors
    }
}

/// Stores each of `vectors` at `offset` of the corresponding output. `STREAM` selects non-temporal
/// stores.
///
/// # Safety
/// The CPU must support the instruction set. Each of the first `ROWS` outputs must have `V::BYTES`
/// writable bytes at `offset`. With `STREAM`, those addresses must be aligned to `V::BYTES`.
#[inline(always)]
pub(super) unsafe fn store_all<V: Vector, const ROWS: usize, const STREAM: bool>(
    vectors: &[V; ROWS],
    outputs: &[*mut u8; PARITY_SHARDS],
    offset: usize,
) {
    let mut output_index = 0;
    while output_index < ROWS {
        // SAFETY: guaranteed by the caller.
        unsafe {
            if STREAM {
                vectors[output_index].store_non_temporal(outputs[output_index].add(offset));
            } else {
                vectors[output_index].store(outputs[output_index].add(offset));
            }
        }
        output_index += 1;
    }
}
