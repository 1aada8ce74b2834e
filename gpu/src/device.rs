//! [`Device`] is an accelerator that encodes and reconstructs batches of stripes. The production
//! implementation runs CUDA kernels on a GPU. Tests use the same kernels compiled for the CPU,
//! optionally with injected faults.
//!
//! A job encodes or reconstructs one stripe. Its *slot* is the buffer that holds the stripe. The
//! device owns the slot until the job completes. If the device hangs, the slot is leaked, because
//! the device may still write to it later.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::Duration;

use tenfour_types::limits::{DATA_SHARDS, SHARD_ALIGN_BYTES, TOTAL_SHARDS};

use crate::host_memory::{RegisteredRanges, RegisteredSlice};
use crate::work::{Stripe, StripeOperation};

/// Number of lanes. A lane is a CUDA stream that runs one batch of jobs at a time. With three
/// lanes, one batch can be copied to the device while a second is computed and a third is copied
/// back.
pub(crate) const LANE_COUNT: usize = 3;

/// An accelerator that runs the erasure coding kernels. All methods are called on the thread that
/// created the device.
pub(crate) trait Device: Sized + Debug + 'static {
    /// Host and device memory for one stripe.
    type Slot: Slot;

    /// Returns the device's name.
    fn name(&self) -> String;

    /// Allocates memory for one stripe with shards of up to `SHARD_BYTES_MAX`.
    fn allocate_slot(&mut self) -> Result<Self::Slot, DeviceError>;

    /// Returns the ranges of host memory that are registered (pinned) with the driver. The device
    /// reads source shards in those ranges directly. Other source shards must first be copied to
    /// the slot's staging buffer.
    fn registrations(&self) -> RegisteredRanges;

    /// Starts `jobs` as one batch, and returns without waiting. The batch copies the source shards
    /// to the device, runs the kernels, and copies the output shards back. The lane `lane_index`
    /// must be idle.
    fn launch(
        &mut self,
        lane_index: usize,
        jobs: &mut [StripeJob<Self::Slot>],
    ) -> Result<(), DeviceError>;

    /// Whether the batch launched in lane `lane_index` has finished.
    fn is_done(&mut self, lane_index: usize) -> Result<bool, DeviceError>;
}

/// The part of a slot that is in host memory.
pub(crate) trait Slot: Send + Debug + 'static {
    /// Returns the buffer into which the caller copies source shards that are not in registered
    /// memory.
    fn inputs(&mut self) -> &mut [u8];

    /// Returns the output shards, stored consecutively.
    fn outputs(&self) -> &[u8];
}

/// An operation on one stripe, with the slot that holds the stripe.
#[derive(Debug)]
pub(crate) struct StripeJob<S> {
    pub(crate) work: StripeOperation,
    pub(crate) shard_bytes: usize,
    pub(crate) source_locations: [InputLocation; DATA_SHARDS],
    pub(crate) slot: S,
}

/// Location of a source shard.
#[derive(Debug, Clone, Copy)]
pub(crate) enum InputLocation {
    /// In the slot's staging buffer.
    Staged,
    /// In registered memory.
    Registered(RegisteredSlice),
}

/// Groups together the jobs that use the same kernel and coefficients. The groups are in order of
/// first appearance. `slot_address` takes a job's index and slot, and returns the slot's start
/// address.
pub(crate) fn group_by_operation<S>(
    jobs: &[StripeJob<S>],
    slot_address: impl Fn(usize, &S) -> u64,
) -> Vec<(StripeOperation, Vec<Stripe>)> {
    let mut stripes_by_operation: Vec<(StripeOperation, Vec<Stripe>)> = Vec::new();
    for (job_index, job) in jobs.iter().enumerate() {
        let stripe = Stripe::for_operation(
            slot_address(job_index, &job.slot),
            job.shard_bytes,
            &job.work,
        );
        match stripes_by_operation
            .iter_mut()
            .find(|(operation, _)| *operation == job.work)
        {
            Some((_, stripes)) => stripes.push(stripe),
            None => stripes_by_operation.push((job.work.clone(), vec![stripe])),
        }
    }
    stripes_by_operation
}

/// Why a device is unavailable or was disabled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// A driver call failed.
    #[error("{call} failed: {reason}")]
    Driver {
        /// Name of the driver function.
        call: &'static str,
        /// The driver's error message.
        reason: String,
    },
    /// The driver is missing or too old.
    #[error("the CUDA driver is missing or too old: {0}")]
    Missing(String),
    /// The device did not respond in time.
    #[error("the GPU timed out after {} ms", .0.as_millis())]
    Hung(Duration),
    /// The device's output does not match the CPU's.
    #[error(
        "GPU kernel {kernel} returned incorrect data for a stripe with {shard_bytes}-byte shards"
    )]
    Wrong {
        /// Name of the kernel.
        kernel: &'static str,
        /// Size of each shard.
        shard_bytes: usize,
    },
    /// A buffer in GPU memory is too small for the requested stripes or memory copy. Also returned
    /// for an invalid shard size.
    #[error("{}", memory_error_message(*.stripes, *.shard_bytes, *.bytes))]
    Memory {
        /// Number of stripes requested, or 0 if the operation was a memory copy.
        stripes: usize,
        /// Size of each shard, or the size of the copy if `stripes` is 0.
        shard_bytes: usize,
        /// Size of the GPU buffer.
        bytes: usize,
    },
    /// A thread could not be spawned.
    #[error("failed to spawn a GPU thread: {0}")]
    Thread(String),
}

fn memory_error_message(stripe_count: usize, shard_bytes: usize, buffer_bytes: usize) -> String {
    if stripe_count == 0 {
        format!("the GPU memory copy needs {shard_bytes} bytes, but the buffer has {buffer_bytes}")
    } else if shard_bytes == 0 || !shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES) {
        format!("the shard size {shard_bytes} is not a positive multiple of {SHARD_ALIGN_BYTES}")
    } else {
        let needed_bytes = stripe_count
            .saturating_mul(shard_bytes)
            .saturating_mul(TOTAL_SHARDS);
        format!(
            "{stripe_count} stripes of {shard_bytes}-byte shards need {needed_bytes} bytes, but the \
             buffer has {buffer_bytes}"
        )
    }
}

impl DeviceError {
    /// Formats the error for a failed device startup. For a timeout, appends a hint to enable the
    /// NVIDIA persistence daemon.
    pub(crate) fn startup_message(&self) -> String {
        match self {
            Self::Hung(_) => format!(
                "{self}. Without the NVIDIA persistence daemon, the driver reinitializes all GPUs \
                 whenever a program opens one while none is in use. Enable the daemon with: systemctl enable --now \
                 nvidia-persistenced"
            ),
            error => error.to_string(),
        }
    }
}

/// Calls the driver, and converts a panic into an error. The CUDA bindings panic if the driver
/// lacks a symbol, and such a panic must not terminate the process.
pub(crate) fn catch_driver_panic<T>(
    driver_call: impl FnOnce() -> Result<T, DeviceError>,
) -> Result<T, DeviceError> {
    catch_unwind(AssertUnwindSafe(driver_call)).unwrap_or_else(|panic| {
        let panic_message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        Err(DeviceError::Missing(
            panic_message.unwrap_or("no details available").to_owned(),
        ))
    })
}

/// Calls the driver on a separate thread and waits at most `timeout`, because a driver call may
/// never return.
pub(crate) fn call_with_timeout<T: Send + 'static>(
    timeout: Duration,
    driver_call: impl FnOnce() -> Result<T, DeviceError> + Send + 'static,
) -> Result<T, DeviceError> {
    let (sender, receiver) = sync_channel(1);
    thread::Builder::new()
        .name("tenfour-gpu-drv".to_owned())
        .spawn(move || drop(sender.send(catch_driver_panic(driver_call))))
        .map_err(|error| DeviceError::Thread(error.to_string()))?;
    receiver
        .recv_timeout(timeout)
        .unwrap_or(Err(DeviceError::Hung(timeout)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_timeout_covers_slow_driver_and_error_suggests_persistence_daemon() {
        let gpu_count = 16;
        let startup_time_per_gpu = Duration::from_secs(3);
        assert!(crate::selector::STARTUP_TIMEOUT > startup_time_per_gpu * gpu_count);
        assert!(
            DeviceError::Hung(startup_time_per_gpu)
                .startup_message()
                .contains("enable --now nvidia-persistenced")
        );
        assert_eq!(
            DeviceError::Missing("cuFoo".into()).startup_message(),
            "the CUDA driver is missing or too old: cuFoo"
        );
    }

    #[test]
    fn missing_symbol_is_an_error() {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| ()));
        let literal_panic: Result<(), _> = catch_driver_panic(|| panic!("no cuFoo"));
        let formatted_panic: Result<(), _> = catch_driver_panic(|| panic!("no {}", "cuBar"));
        std::panic::set_hook(default_hook);
        assert_eq!(literal_panic, Err(DeviceError::Missing("no cuFoo".into())));
        assert_eq!(
            formatted_panic.unwrap_err().to_string(),
            "the CUDA driver is missing or too old: no cuBar"
        );
    }

    #[test]
    fn memory_error_names_its_cause() {
        for (stripe_count, shard_bytes, expected_text) in [
            (2, 64, "need 1792 bytes"),
            (2, 0, "shard size 0 "),
            (2, 65, "shard size 65 "),
            (0, 1001, "copy needs 1001 bytes"),
        ] {
            let message = DeviceError::Memory {
                stripes: stripe_count,
                shard_bytes,
                bytes: 1000,
            }
            .to_string();
            assert!(message.contains(expected_text), "{message}");
        }
    }
}
