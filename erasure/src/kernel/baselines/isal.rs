//! Benchmark baseline that calls ISA-L, Intel's library of erasure coding routines. The shared
//! library is loaded at run time from a user-supplied path.

use std::ffi::c_int;
use std::fmt;
use std::path::Path;

use libloading::Library;
use tenfour_types::limits::DATA_SHARDS;

use crate::kernel::dispatch::common_length;

/// Size of ISA-L's lookup tables for one coefficient, in bytes.
const TABLE_BYTES_PER_COEFFICIENT: usize = 32;

type InitTablesFn = unsafe extern "C" fn(c_int, c_int, *mut u8, *mut u8);
type EncodeDataFn = unsafe extern "C" fn(c_int, c_int, c_int, *mut u8, *mut *mut u8, *mut *mut u8);

/// A matrix multiplication routine loaded from ISA-L.
pub(crate) struct IsaL {
    init_tables: InitTablesFn,
    encode_data: EncodeDataFn,
    /// Keeps the library loaded, so that the function pointers stay valid.
    _library: Library,
}

/// A matrix, expanded into ISA-L's lookup tables.
#[derive(Debug)]
pub(crate) struct IsaLTables {
    bytes: Vec<u8>,
    rows: usize,
}

#[derive(Debug, thiserror::Error)]
#[error("failed to load ISA-L from {path}: {reason}")]
pub(crate) struct IsaLLoadError {
    path: String,
    reason: String,
}

impl IsaL {
    /// Loads the routine that ISA-L selects for this processor.
    pub(crate) fn best(path: &Path) -> Result<Self, IsaLLoadError> {
        Self::load(path, "ec_encode_data", &["ec_init_tables"])
    }

    /// Loads the AVX2 routine, which needs lookup tables in ISA-L's base format. The tables are
    /// built with `ec_init_tables_base` if the library exports it, because in newer versions
    /// `ec_init_tables` may build the GFNI format.
    pub(crate) fn avx2(path: &Path) -> Result<Self, IsaLLoadError> {
        Self::load(
            path,
            "ec_encode_data_avx2",
            &["ec_init_tables_base", "ec_init_tables"],
        )
    }

    fn load(
        path: &Path,
        encode_symbol: &str,
        init_symbol_candidates: &[&str],
    ) -> Result<Self, IsaLLoadError> {
        let load_error = |reason: String| IsaLLoadError {
            path: path.display().to_string(),
            reason,
        };
        // SAFETY: the user supplied the path, so it is trusted to be ISA-L. ISA-L runs no code when
        // it is loaded.
        let library =
            unsafe { Library::new(path) }.map_err(|error| load_error(error.to_string()))?;
        // SAFETY: the functions have had these types in all versions of `erasure_code.h`.
        let function_pointers = unsafe {
            let encode_data = library
                .get::<EncodeDataFn>(encode_symbol)
                .ok()
                .map(|symbol| *symbol);
            let mut init_functions = init_symbol_candidates
                .iter()
                .filter_map(|name| library.get::<InitTablesFn>(*name).ok());
            encode_data.zip(init_functions.next().map(|symbol| *symbol))
        };
        let (encode_data, init_tables) = function_pointers.ok_or_else(|| {
            load_error(format!(
                "missing symbol: the library must export {encode_symbol} and an init function ({})",
                init_symbol_candidates.join(" or ")
            ))
        })?;
        Ok(Self {
            init_tables,
            encode_data,
            _library: library,
        })
    }

    /// Expands a matrix, which has one row per output, into ISA-L's lookup tables.
    pub(crate) fn build_tables(&self, rows: &[[u8; DATA_SHARDS]]) -> IsaLTables {
        let mut coefficients = rows.concat();
        let mut tables = IsaLTables {
            bytes: vec![0; TABLE_BYTES_PER_COEFFICIENT * coefficients.len()],
            rows: rows.len(),
        };
        // SAFETY: `tables` has `TABLE_BYTES_PER_COEFFICIENT` bytes for each byte of `coefficients`,
        // as ISA-L requires.
        unsafe {
            (self.init_tables)(
                DATA_SHARDS as c_int,
                rows.len() as c_int,
                coefficients.as_mut_ptr(),
                tables.bytes.as_mut_ptr(),
            );
        }
        tables
    }

    /// Multiplies `sources` by the matrix that `tables` was built from. Output `n` is the sum over
    /// all `s` of `matrix[n][s] · sources[s]`.
    pub(crate) fn product(
        &self,
        tables: &mut IsaLTables,
        sources: &[&[u8]; DATA_SHARDS],
        outputs: &mut [&mut [u8]],
    ) {
        assert_eq!(
            outputs.len(),
            tables.rows,
            "the matrix must have one row per output"
        );
        let shard_bytes = c_int::try_from(common_length(sources, outputs)).unwrap_or_default();
        let mut source_pointers = sources.map(|source| source.as_ptr().cast_mut());
        let mut output_pointers: Vec<*mut u8> = outputs
            .iter_mut()
            .map(|output| output.as_mut_ptr())
            .collect();
        // SAFETY: the ten sources and all outputs are at least `shard_bytes` long. ISA-L only reads
        // the sources, and `&mut` rules out overlap.
        unsafe {
            (self.encode_data)(
                shard_bytes,
                DATA_SHARDS as c_int,
                tables.rows as c_int,
                tables.bytes.as_mut_ptr(),
                source_pointers.as_mut_ptr(),
                output_pointers.as_mut_ptr(),
            );
        }
    }
}

impl fmt::Debug for IsaL {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("IsaL").finish_non_exhaustive()
    }
}
