//! Integration tests of the GPU encoder, against a mock driver and, with the feature `gpu-tests`, a
//! real device.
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
