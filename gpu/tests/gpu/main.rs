//! Integration tests of the GPU erasure codec. They run against a mock CUDA driver. With the
//! feature `gpu-tests`, they also run on a real GPU.
#![allow(clippy::unwrap_used)] // Test helpers may panic too.

#[cfg(feature = "gpu-tests")]
mod device;
mod driver;
#[cfg_attr(
    not(feature = "gpu-tests"),
    allow(dead_code, reason = "the benchmark needs a real device")
)]
mod on_device;
mod probe;
