//! The C interface of libibverbs and librdmacm, as far as this crate uses it. The libraries are
//! loaded at run time, so the build needs no headers, and a program starts without them.
//!
//! Names are those of rdma-core's headers. With the feature `abi-reference`, tests compare each
//! layout, constant and function signature with `rdma-sys`, which generates them from the headers.
#![allow(non_camel_case_types)]

mod constants;
mod functions;
mod structs;

pub(super) use constants::*;
pub(super) use functions::*;
pub(super) use structs::*;
