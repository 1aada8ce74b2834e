//! Implements the safe `Kernel` trait on top of the unsafe Reed-Solomon loops in `generic`. A
//! kernel is the erasure coding arithmetic for one SIMD instruction set.
//!
//! Each loop is compiled in several variants, by instruction set, number of output shards and kind
//! of store. `STREAM` selects non-temporal stores. Each `Kernel` method validates its slices, and
//! then calls the matching variant.

use tenfour_types::limits::{PARITY_SHARDS, SHARD_ALIGN_BYTES};

/// Defines the kernel for an instruction set. Wraps the generic loops in functions that enable the
/// target features, and adds the checks that make those functions safe to call.
///
/// The calling module must define a vector type `V` and the type `$kernel`. It must construct
/// `$kernel` only if the CPU has the features. A kernel's `self` then proves CPU support, which the
/// SAFETY comments below rely on.
///
/// If the two arguments after the `;` are given, the kernel computes checksums in the same pass as
/// the parity. `$enable_checksums` is the `target_feature` attribute of the checksum code.
/// `$has_checksum_features` names a boolean field of `$kernel`. That field must be false if the CPU
/// lacks the features in that attribute. The calling module must also define a
/// [`Checksum`](crate::kernel::vector::Checksum) named `Folded`.
macro_rules! kernel {
    ($kernel:ident, $name:literal $(, #[$enable:meta])? $(; $has_checksum_features:ident, #[$enable_checksums:meta])?) => {
        mod without_checksums {
            use super::V;
            use crate::kernel::{dispatch::loops, generic, vector::NoChecksum};

            loops!(V, NoChecksum $(, #[$enable])?);

            $(#[$enable])?
            pub(super) unsafe fn syndrome<const ROWS: usize, const COLUMNS: usize, const STREAM: bool>(
                data: &[*const u8; 10],
                stored_parity: &[*const u8; 4],
                syndrome_matrix: &[[u8; 4]; 4],
                outputs: &[*mut u8; 4],
                bytes: usize,
            ) {
                // SAFETY: the caller meets the requirements of `generic::syndrome`, and the target
                // features are enabled.
                unsafe {
                    generic::syndrome::<V, ROWS, COLUMNS, STREAM>(data, stored_parity, syndrome_matrix, outputs, bytes);
                }
            }

            $(#[$enable])?
            pub(super) unsafe fn correct<const COLLINEAR: bool, const STREAM: bool>(
                sources: &[*const u8; 10],
                plan: &crate::plan::PartnerPlan,
                outputs: &[*mut u8; 4],
                bytes: usize,
            ) {
                let third_basis_coefficients = plan.third_basis_coefficients;
                let rows = &plan.rows;
                // SAFETY: the caller meets the requirements of `generic::correct`, and the target
                // features are enabled.
                unsafe { generic::correct::<V, COLLINEAR, STREAM>(sources, third_basis_coefficients, rows, outputs, bytes) };
            }

            $(#[$enable])?
            pub(super) unsafe fn update(
                old_data: *const u8,
                new_data: *const u8,
                column: [u8; 4],
                parity: &[*mut u8; 4],
                bytes: usize,
            ) {
                // SAFETY: the caller meets the requirements of `generic::update`, and the target
                // features are enabled.
                unsafe { generic::update::<V>(old_data, new_data, column, parity, bytes) }
            }
        }

        $(mod with_checksums {
            use super::{Folded, V};
            use crate::kernel::{dispatch::loops, generic};

            loops!(V, Folded, #[$enable_checksums]);
        })?

        impl $crate::kernel::Kernel for $kernel {
            fn name(&self) -> &'static str {
                $name
            }

            fn encode(&self, data: &[&[u8]; 10], parity: &mut [&mut [u8]; 4], non_temporal: bool) {
                let bytes = $crate::kernel::dispatch::common_length(data, parity);
                let inputs = data.map(<[u8]>::as_ptr);
                let (outputs, is_aligned) = $crate::kernel::dispatch::output_pointers::<V>(parity);
                // SAFETY: `self` proves CPU support; all slices are `bytes` long; `&mut` rules out
                // overlap.
                unsafe {
                    if non_temporal && is_aligned {
                        without_checksums::encode::<true>(&inputs, &outputs, 0..bytes);
                    } else {
                        without_checksums::encode::<false>(&inputs, &outputs, 0..bytes);
                    }
                }
            }

            $(fn encode_block(
                &self,
                data: &[&[u8]; 10],
                parity: &mut [&mut [u8]; 4],
                block: std::ops::Range<usize>,
                non_temporal: bool,
            ) -> [u64; 14] {
                if !self.$has_checksum_features {
                    return $crate::kernel::encode_then_checksum(self, data, parity, block);
                }
                $crate::kernel::dispatch::assert_valid_block_range(&block, $crate::kernel::dispatch::common_length(data, parity));
                let inputs = data.map(<[u8]>::as_ptr);
                let (outputs, is_aligned) = $crate::kernel::dispatch::output_pointers::<V>(parity);
                // SAFETY: `self` and its `$has_checksum_features` field prove CPU support; the
                // block is within all slices; `&mut` rules out overlap.
                unsafe {
                    if non_temporal && is_aligned {
                        with_checksums::encode::<true>(&inputs, &outputs, block)
                    } else {
                        with_checksums::encode::<false>(&inputs, &outputs, block)
                    }
                }
            })?

            fn product(
                &self,
                sources: &[&[u8]; 10],
                rows: &[[u8; 10]; 4],
                outputs: &mut [&mut [u8]],
                non_temporal: bool,
            ) {
                let bytes = $crate::kernel::dispatch::common_length(sources, outputs);
                let inputs = sources.map(<[u8]>::as_ptr);
                let (output_ptrs, is_aligned) = $crate::kernel::dispatch::output_pointers::<V>(outputs);
                // SAFETY: `self` proves CPU support; all slices are `bytes` long; `&mut` rules out
                // overlap.
                unsafe {
                    $crate::kernel::dispatch::dispatch_by_row_count!(outputs.len(), non_temporal && is_aligned,
                        without_checksums::product(&inputs, rows, &output_ptrs, 0..bytes));
                }
            }

            $(fn product_block(
                &self,
                sources: &[&[u8]; 10],
                rows: &[[u8; 10]; 4],
                outputs: &mut [&mut [u8]],
                block: std::ops::Range<usize>,
                non_temporal: bool,
            ) -> [u64; 14] {
                if !self.$has_checksum_features {
                    return $crate::kernel::product_then_checksum(self, sources, rows, outputs, block);
                }
                $crate::kernel::dispatch::assert_valid_block_range(&block, $crate::kernel::dispatch::common_length(sources, outputs));
                let inputs = sources.map(<[u8]>::as_ptr);
                let (output_ptrs, is_aligned) = $crate::kernel::dispatch::output_pointers::<V>(outputs);
                // SAFETY: `self` and its `$has_checksum_features` field prove CPU support; the
                // block is within all slices; `&mut` rules out overlap.
                unsafe {
                    $crate::kernel::dispatch::dispatch_by_row_count!(outputs.len(), non_temporal && is_aligned,
                        with_checksums::product(&inputs, rows, &output_ptrs, block))
                }
            })?

            fn syndrome(
                &self,
                data: &[&[u8]; 10],
                stored_parity: &[&[u8]; 4],
                syndrome_matrix: &[[u8; 4]; 4],
                outputs: &mut [&mut [u8]],
                non_temporal: bool,
            ) {
                let bytes = $crate::kernel::dispatch::common_length(data, outputs);
                assert_eq!($crate::kernel::dispatch::common_length(stored_parity, outputs), bytes);
                let columns = $crate::kernel::dispatch::used_column_count(&syndrome_matrix[..outputs.len()]);
                let inputs = data.map(<[u8]>::as_ptr);
                let stored_parity = stored_parity.map(<[u8]>::as_ptr);
                let (output_ptrs, is_aligned) = $crate::kernel::dispatch::output_pointers::<V>(outputs);
                // SAFETY: `self` proves CPU support; all slices are `bytes` long; `&mut` rules out
                // overlap.
                unsafe {
                    $crate::kernel::dispatch::dispatch_by_row_count!(outputs.len(), columns, non_temporal && is_aligned,
                        without_checksums::syndrome(&inputs, &stored_parity, syndrome_matrix, &output_ptrs, bytes));
                }
            }

            fn correct(
                &self,
                sources: &[&[u8]; 10],
                plan: &$crate::plan::PartnerPlan,
                outputs: &mut [&mut [u8]; 4],
                non_temporal: bool,
            ) {
                let bytes = $crate::kernel::dispatch::common_length(sources, outputs);
                let inputs = sources.map(<[u8]>::as_ptr);
                let (output_ptrs, is_aligned) = $crate::kernel::dispatch::output_pointers::<V>(outputs);
                // SAFETY: `self` proves CPU support; all slices are `bytes` long; `&mut` rules out
                // overlap.
                unsafe {
                    match (plan.is_collinear, non_temporal && is_aligned) {
                        (false, false) => without_checksums::correct::<false, false>(&inputs, plan, &output_ptrs, bytes),
                        (false, true) => without_checksums::correct::<false, true>(&inputs, plan, &output_ptrs, bytes),
                        (true, false) => without_checksums::correct::<true, false>(&inputs, plan, &output_ptrs, bytes),
                        (true, true) => without_checksums::correct::<true, true>(&inputs, plan, &output_ptrs, bytes),
                    }
                }
            }

            fn update(&self, old_data: &[u8], new_data: &[u8], column: [u8; 4], parity: &mut [&mut [u8]; 4]) {
                let bytes = $crate::kernel::dispatch::common_length(&[old_data, new_data], parity);
                let (outputs, _) = $crate::kernel::dispatch::output_pointers::<V>(parity);
                // SAFETY: `self` proves CPU support; all slices are `bytes` long; `&mut` rules out
                // overlap.
                unsafe { without_checksums::update(old_data.as_ptr(), new_data.as_ptr(), column, &outputs, bytes) };
            }

            fn fence(&self) {
                // SAFETY: `self` proves CPU support.
                unsafe { <V as $crate::kernel::vector::Vector>::fence() };
            }
        }
    };
}

/// Defines the `encode` and `product` loops for a vector type and a checksum type. Only these two
/// loops can also compute checksums.
macro_rules! loops {
    ($vector:ty, $checksum:ty $(, #[$enable:meta])?) => {
        $crate::kernel::dispatch::encode_loop!($vector, $checksum $(, #[$enable])?);

        $(#[$enable])?
        pub(super) unsafe fn product<const ROWS: usize, const STREAM: bool>(
            sources: &[*const u8; 10],
            rows: &[[u8; 10]; 4],
            outputs: &[*mut u8; 4],
            range: std::ops::Range<usize>,
        ) -> [u64; 14] {
            // SAFETY: the caller meets the requirements of `generic::product`, and the target
            // features are enabled.
            unsafe { generic::product::<$vector, $checksum, ROWS, STREAM>(sources, rows, outputs, range) }
        }
    };
}

/// Defines only the `encode` loop for a vector type and a checksum type.
macro_rules! encode_loop {
    ($vector:ty, $checksum:ty $(, #[$enable:meta])?) => {
        $(#[$enable])?
        pub(super) unsafe fn encode<const STREAM: bool>(
            data: &[*const u8; 10],
            parity: &[*mut u8; 4],
            range: std::ops::Range<usize>,
        ) -> [u64; 14] {
            // SAFETY: the caller meets the requirements of `generic::encode`, and the target
            // features are enabled.
            unsafe { generic::encode::<$vector, $checksum, STREAM>(data, parity, range) }
        }
    };
}

/// Converts run-time values into const-generic arguments, and calls the matching variant of a
/// function. `$rows` is the number of matrix rows, from one to four. Each row produces one output
/// shard. `$stream` selects non-temporal stores.
///
/// The second form also takes `$columns`, the number of matrix columns in use. There are special
/// variants for two rows with at most two columns, and for three rows with at most three columns.
/// All other variants process four columns.
macro_rules! dispatch_by_row_count {
    ($rows:expr, $stream:expr, $module:ident::$function:ident $arguments:tt) => {
        match ($rows, $stream) {
            (1, false) => $module::$function::<1, false> $arguments,
            (2, false) => $module::$function::<2, false> $arguments,
            (3, false) => $module::$function::<3, false> $arguments,
            (4, false) => $module::$function::<4, false> $arguments,
            (1, true) => $module::$function::<1, true> $arguments,
            (2, true) => $module::$function::<2, true> $arguments,
            (3, true) => $module::$function::<3, true> $arguments,
            (4, true) => $module::$function::<4, true> $arguments,
            (rows, _) => panic!("an erasure coding kernel needs 1 to 4 output shards, got {rows}"),
        }
    };
    ($rows:expr, $columns:expr, $stream:expr, $module:ident::$function:ident $arguments:tt) => {
        match ($rows, $columns, $stream) {
            (2, 0..=2, false) => $module::$function::<2, 2, false> $arguments,
            (3, 0..=3, false) => $module::$function::<3, 3, false> $arguments,
            (1, _, false) => $module::$function::<1, 4, false> $arguments,
            (2, _, false) => $module::$function::<2, 4, false> $arguments,
            (3, _, false) => $module::$function::<3, 4, false> $arguments,
            (4, _, false) => $module::$function::<4, 4, false> $arguments,
            (2, 0..=2, true) => $module::$function::<2, 2, true> $arguments,
            (3, 0..=3, true) => $module::$function::<3, 3, true> $arguments,
            (1, _, true) => $module::$function::<1, 4, true> $arguments,
            (2, _, true) => $module::$function::<2, 4, true> $arguments,
            (3, _, true) => $module::$function::<3, 4, true> $arguments,
            (4, _, true) => $module::$function::<4, 4, true> $arguments,
            (rows, _, _) => panic!("an erasure coding kernel needs 1 to 4 output shards, got {rows}"),
        }
    };
}

pub(super) use {dispatch_by_row_count, encode_loop, kernel, loops};

/// Returns the common length of the slices. Panics if the lengths differ or are not a multiple of
/// 64 bytes.
pub(super) fn common_length(inputs: &[&[u8]], outputs: &[&mut [u8]]) -> usize {
    let shard_bytes = inputs.first().map_or(0, |input| input.len());
    assert!(
        inputs.iter().all(|input| input.len() == shard_bytes),
        "input shards differ in length"
    );
    assert!(
        outputs.iter().all(|output| output.len() == shard_bytes),
        "an output shard differs in length from the inputs"
    );
    assert!(
        shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES),
        "shard length is not a multiple of 64 bytes"
    );
    shard_bytes
}

/// Asserts that `block_range`, the byte range that one checksum covers, is non-empty, aligned to
/// cache lines, and within the shards.
#[cfg(target_arch = "x86_64")]
pub(super) fn assert_valid_block_range(block_range: &std::ops::Range<usize>, shard_bytes: usize) {
    assert!(
        block_range.start < block_range.end && block_range.end <= shard_bytes,
        "checksum block is empty or outside the shards"
    );
    assert!(
        block_range.start.is_multiple_of(SHARD_ALIGN_BYTES),
        "the start of the checksum block is not a multiple of 64 bytes"
    );
    assert!(
        block_range.end.is_multiple_of(SHARD_ALIGN_BYTES),
        "the end of the checksum block is not a multiple of 64 bytes"
    );
}

/// Returns pointers to up to four outputs, and whether all the pointers are aligned to `V::BYTES`.
/// Unused entries are null.
pub(super) fn output_pointers<V: super::vector::Vector>(
    outputs: &mut [&mut [u8]],
) -> ([*mut u8; PARITY_SHARDS], bool) {
    assert!(
        outputs.len() <= PARITY_SHARDS,
        "an erasure coding kernel was called with more than four output shards"
    );
    let mut output_pointers = [std::ptr::null_mut(); PARITY_SHARDS];
    output_pointers
        .iter_mut()
        .zip(outputs.iter_mut())
        .for_each(|(pointer, output)| *pointer = output.as_mut_ptr());
    let is_aligned = output_pointers
        .iter()
        .all(|pointer| pointer.addr().is_multiple_of(V::BYTES));
    (output_pointers, is_aligned)
}

/// Returns the number of columns of `syndrome_matrix`, not counting trailing columns that are all
/// zero.
pub(super) fn used_column_count(syndrome_matrix: &[[u8; PARITY_SHARDS]]) -> usize {
    let is_nonzero_column =
        |column_index: usize| syndrome_matrix.iter().any(|row| row[column_index] != 0);
    (0..PARITY_SHARDS)
        .rev()
        .find(|column_index| is_nonzero_column(*column_index))
        .map_or(0, |last_column_index| last_column_index + 1)
}
