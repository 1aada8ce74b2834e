//! [`Device`]: what runs batches of stripes beside the processor. CUDA is one; the tests' other ones are the same kernels compiled
//! for the processor, and that with faults.
//!
//! Memory goes by value: whoever has a job may touch its slot, and while a device has it nobody else does. So a device that never
//! answers keeps what it may still write to, and its caller goes on without.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::Duration;

use tenfour_types::limits::DATA_SHARDS;

use crate::host_memory::{RegisteredSlice, Registrations};
use crate::work::{Stripe, Work};

/// Batches that may be under way at once: one is copied in, one computed, one copied out.
pub(crate) const LANES: usize = 3;

/// Something that runs the kernels. All calls come from the one thread that made it.
pub(crate) trait Device: Sized + Debug + 'static {
    /// Memory for one stripe, on both sides.
    type Slot: Slot;

    /// What it is called.
    fn name(&self) -> String;

    /// Memory for one stripe with shards of up to `SHARD_BYTES_MAX`.
    fn slot(&mut self) -> Result<Self::Slot, DeviceError>;

    /// Host memory that it reads without a copy into a slot.
    fn registrations(&self) -> Registrations;

    /// Begins to copy in, compute and copy out, and returns without waiting for it. The lane is below [`LANES`], and idle.
    fn launch(&mut self, lane: usize, jobs: &mut [Job<Self::Slot>]) -> Result<(), DeviceError>;

    /// Whether all that was begun in the lane is done.
    fn is_done(&mut self, lane: usize) -> Result<bool, DeviceError>;
}

/// The host's side of a stripe's memory.
pub(crate) trait Slot: Send + Debug + 'static {
    /// Where sources are put that the device cannot read where they are.
    fn inputs(&mut self) -> &mut [u8];

    /// What the device has written: the wanted shards, one after the other.
    fn outputs(&self) -> &[u8];
}

/// Work on one stripe, with the memory that it happens in.
#[derive(Debug)]
pub(crate) struct Job<S> {
    pub(crate) work: Work,
    pub(crate) shard_bytes: usize,
    pub(crate) inputs: [Input; DATA_SHARDS],
    pub(crate) slot: S,
}

/// Where a source is.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Input {
    /// In the slot, at its place.
    Staged,
    /// In registered memory.
    Registered(RegisteredSlice),
}

/// The stripes of each different work, in the order of its first; `base` is where the memory of that job's slot begins.
pub(crate) fn group_by_work<S>(jobs: &[Job<S>], base: impl Fn(usize, &S) -> u64) -> Vec<(Work, Vec<Stripe>)> {
    let mut groups: Vec<(Work, Vec<Stripe>)> = Vec::new();
    for (number, job) in jobs.iter().enumerate() {
        let stripe = Stripe::at(base(number, &job.slot), job.shard_bytes, &job.work);
        match groups.iter_mut().find(|(work, _)| *work == job.work) {
            Some((_, stripes)) => stripes.push(stripe),
            None => groups.push((job.work.clone(), vec![stripe])),
        }
    }
    groups
}

/// Why a device is not used, or no longer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// The driver refused.
    #[error("{call}: {reason}")]
    Driver {
        /// What was called.
        call: &'static str,
        /// What it said.
        reason: String,
    },
    /// A driver too old, or none.
    #[error("the CUDA driver is missing or too old: {0}")]
    Missing(String),
    /// It was waited for long enough.
    #[error("timed out after {} ms", .0.as_millis())]
    Hung(Duration),
    /// Its bytes are not those of the processor.
    #[error("kernel {kernel} returned incorrect data for a stripe with {shard_bytes}-byte shards")]
    Wrong {
        /// Of which kernel.
        kernel: &'static str,
        /// Of what size.
        shard_bytes: usize,
    },
    /// What was asked for does not fit the memory that it was asked of.
    #[error("{stripes} stripes of {shard_bytes}-byte shards need {} bytes, but the buffer has {bytes}", .stripes * .shard_bytes * 14)]
    Memory {
        /// How many stripes.
        stripes: usize,
        /// Bytes of a shard.
        shard_bytes: usize,
        /// Bytes that there are.
        bytes: usize,
    },
    /// The operating system gave no thread.
    #[error("failed to spawn a thread: {0}")]
    Thread(String),
}

impl DeviceError {
    /// In words for who waits for a device to start: one that needs longer than it gets may only want its driver to stay loaded.
    pub(crate) fn startup_message(&self) -> String {
        match self {
            Self::Hung(_) => format!(
                "{self}. Without the persistence daemon, the driver reinitializes all GPUs whenever the first program opens one; enable it with: systemctl enable --now nvidia-persistenced"
            ),
            error => error.to_string(),
        }
    }
}

/// The bindings panic when a driver lacks a symbol; that is a driver that cannot be used, not an end of the process.
pub(crate) fn catch_driver_panic<T>(call: impl FnOnce() -> Result<T, DeviceError>) -> Result<T, DeviceError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        let text =
            panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(DeviceError::Missing(text.unwrap_or("no details available").to_owned()))
    })
}

/// Asks the driver on a thread of its own and waits so long at most: a call may never return.
pub(crate) fn call_with_timeout<T: Send + 'static>(
    limit: Duration,
    call: impl FnOnce() -> Result<T, DeviceError> + Send + 'static,
) -> Result<T, DeviceError> {
    let (sender, receiver) = sync_channel(1);
    thread::Builder::new()
        .name("tenfour-gpu-ask".to_owned())
        .spawn(move || drop(sender.send(catch_driver_panic(call))))
        .map_err(|error| DeviceError::Thread(error.to_string()))?;
    receiver.recv_timeout(limit).unwrap_or(Err(DeviceError::Hung(limit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_driver_start_is_awaited_and_timeout_has_hint() {
        let (gpus, each) = (16, Duration::from_secs(3));
        assert!(crate::selector::STARTUP_TIMEOUT > each * gpus);
        assert!(DeviceError::Hung(each).startup_message().contains("enable --now nvidia-persistenced"));
        assert_eq!(
            DeviceError::Missing("cuFoo".into()).startup_message(),
            "the CUDA driver is missing or too old: cuFoo"
        );
    }

    #[test]
    fn missing_symbol_is_an_error() {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| ()));
        let literal: Result<(), _> = catch_driver_panic(|| panic!("no cuFoo"));
        let formatted: Result<(), _> = catch_driver_panic(|| panic!("no {}", "cuBar"));
        std::panic::set_hook(default_hook);
        assert_eq!(literal, Err(DeviceError::Missing("no cuFoo".into())));
        assert_eq!(formatted.unwrap_err().to_string(), "the CUDA driver is missing or too old: no cuBar");
    }
}
