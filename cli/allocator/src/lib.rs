//! Selects the allocator of the `tenfour` binary.
//!
//! Every allocation passes through code that is generated in the crate that selects the allocator.
//! That cannot be `tenfour-cli`, which is compiled without optimization.

/// Replaces glibc's allocator. Requests allocate and free many buffers of a few KiB each, and
/// glibc's allocator spent a sixth of a gateway's CPU time on them.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
