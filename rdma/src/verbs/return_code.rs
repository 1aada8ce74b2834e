//! Conversion of libibverbs and librdmacm return codes to `io::Error`.

use std::ffi::c_int;
use std::io;

/// Converts a return code of either library to a `Result`. `ibv_*` functions return the error
/// number. `rdma_*` functions return -1 and set `errno`.
pub(super) fn check_return_code(code: c_int) -> io::Result<()> {
    match code {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        code => Err(io::Error::from_raw_os_error(code.abs())),
    }
}
