//! tenfour's 10+4 erasure code on CUDA devices. CUDA is detected at run time.
//!
//! Start at [`Gpu`]. `selector` chooses between the device and the CPU, and `engine` drives the
//! device.
//!
//! [`Gpu::codec`] is a [`Codec`](tenfour_erasure::Codec) that runs each stripe on the device or the
//! CPU, whichever is cheaper. Once the device has failed, it uses only the CPU. [`probe`] reports
//! the available driver and devices.
//!
//! [`CudaDevices`] gives access to applications' device memory, so that clients can upload from
//! that memory and download into it.
//!
//! **Nothing here has run on a GPU yet.** The kernels' output is compared byte for byte with the
//! reference implementation's in two ways: their source is compiled for the CPU, and the bundled
//! PTX is run by an interpreter. The handling of hangs and errors is tested with mock devices that
//! inject faults.
//!
//! This crate knows nothing about nodes or gateways, and does not link to CUDA at build time, so it
//! works on machines without a driver.
//!
//! Invariant: callers never wait for a device without a timeout, and never receive unverified
//! output from it.
//!
//! # Example
//!
//! Encode on the GPU if there is one, and on the CPU otherwise:
//!
//! ```
//! use tenfour_gpu::{Gpu, OffloadPolicy};
//!
//! println!("{}", tenfour_gpu::probe());
//!
//! let cpu = tenfour_erasure::best_codec();
//! let gpu = Gpu::open(cpu.clone(), OffloadPolicy::Always, 1).ok();
//! let codec = gpu.as_ref().map_or(cpu, Gpu::codec);
//!
//! let shard = [7u8; 4096];
//! let mut parity = [[0u8; 4096]; 4];
//! let mut outputs = parity.each_mut().map(|output| &mut output[..]);
//! codec.encode(&[&shard[..]; 10], &mut outputs, None)?;
//!
//! // In this code, the parity of ten identical shards equals those shards.
//! assert_eq!(parity, [shard; 4]);
//! # Ok::<(), tenfour_erasure::CodecError>(())
//! ```
#![warn(missing_docs)]

mod codec;
mod counters;
mod deprecated;
mod device;
mod digest;
mod engine;
mod ffi;
mod fold;
mod gpu;
mod host_memory;
pub mod measure;
mod probe;
mod selector;
#[cfg(test)]
mod tests;
mod work;

#[allow(deprecated, reason = "re-exports the deprecated names")]
pub use deprecated::{Cost, FoundDevice, Module, NotShared};
pub use device::DeviceError;
pub use ffi::{
    CudaDevices, CudaMemory, CudaRegion, DeviceInfo, DeviceMemory, DmaBuf, DmaBufExportError,
    KernelModule, PointerError,
};
pub use gpu::{Gpu, OpenError};
pub use probe::{CUDA_LIBRARIES, Probe, probe};
pub use selector::{Costs, OffloadPolicy, Operation, StripeCost};

/// Former name of [`CUDA_LIBRARIES`].
#[deprecated(note = "renamed to `CUDA_LIBRARIES`")]
pub const LOOKED_FOR: [&str; 2] = CUDA_LIBRARIES;

// `When` is the former name of `OffloadPolicy`. It is a re-export rather than a deprecated type
// alias, because `use When::*` does not compile with an alias.
#[doc(hidden)]
pub use selector::OffloadPolicy as When;
