//! [`CodecSelector`] is an erasure codec that chooses between the GPU (the *device*) and the CPU
//! for each stripe. Running a stripe on the device is called *offloading*.
//!
//! The choice uses costs that were measured on this machine. The costs depend on the shard size,
//! and on whether the stripe's memory is registered (pinned) with the CUDA driver.
//! A stripe is offloaded if that saves a quarter of its CPU time, or is faster. If all cores are
//! already encoding, latency does not count, and any saving is enough. Offloading takes CPU time too,
//! because the CPU still copies the shards and computes their checksums.
//!
//!
//! Invariant: no stripe is offloaded before the device has been measured, unless the policy is
//! [`OffloadPolicy::Always`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tenfour_erasure::{BlockSums, Codec, CodecError, RebuiltShard, SourceShard};
use tenfour_types::limits::{DATA_SHARDS, PARITY_SHARDS, TOTAL_SHARDS};

use crate::codec::DeviceCodec;
use crate::counters::OffloadCounters;
use crate::device::Device;

/// Policy for offloading stripes to the GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffloadPolicy {
    /// Offload only stripes for which the GPU was measured to be cheaper.
    Measured,
    /// Offload every stripe, as long as the GPU has a free stripe buffer.
    Always,
}

/// Timeout for driver calls at process startup, which can be slow for two reasons. The driver may
/// have to compile the kernels. Without the NVIDIA persistence daemon, it also reinitialises every
/// GPU in the machine, which takes 1 to 3 s per GPU (docs.nvidia.com/deploy/driver-persistence,
/// "Overview").
pub(crate) const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// An erasure coding operation on a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Computing parity and block CRCs, for a PUT.
    Encode,
    /// Reconstructing one lost shard, for a GET.
    Rebuild,
}

/// The measured cost of one stripe on the CPU and on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StripeCost {
    /// The operation measured.
    pub operation: Operation,
    /// Size of each shard.
    pub shard_bytes: usize,
    /// Whether the data is in registered memory. The device reads such memory directly, without a
    /// copy into a staging buffer.
    pub in_place: bool,
    /// Time to process the stripe on the CPU. This is both the latency and the CPU time used.
    pub cpu: Duration,
    /// Latency on the device.
    pub device: Duration,
    /// CPU time that the host still uses if the stripe is offloaded.
    pub device_busy: Duration,
}

/// Measured costs by operation, shard size and kind of memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Costs(pub Vec<StripeCost>);

impl Costs {
    /// Whether the device is cheaper than the CPU for a stripe with these properties.
    ///
    /// Uses the costs of the largest measured shard size that does not exceed `shard_bytes`.
    /// Returns false if there is no such size. Rounding the size down favours the CPU, because the
    /// device's advantage grows with the shard size.
    fn prefers_device(
        &self,
        operation: Operation,
        shard_bytes: usize,
        is_registered: bool,
        is_cpu_saturated: bool,
    ) -> bool {
        let is_same_operation_and_memory =
            |cost: &&StripeCost| cost.operation == operation && cost.in_place == is_registered;
        let applicable_costs = self
            .0
            .iter()
            .filter(is_same_operation_and_memory)
            .filter(|cost| cost.shard_bytes <= shard_bytes);
        applicable_costs
            .max_by_key(|cost| cost.shard_bytes)
            .is_some_and(|cost| {
                if is_cpu_saturated {
                    cost.device_busy < cost.cpu
                } else {
                    cost.device_busy * 4 <= cost.cpu * 3 || cost.device < cost.cpu
                }
            })
    }

    /// Whether the device is the better choice in any measured case.
    fn ever_prefers_device(&self) -> bool {
        self.0
            .iter()
            .any(|cost| cost.device.min(cost.device_busy) < cost.cpu)
    }

    /// Returns the smallest measured shard size at which the device is chosen for encoding, or
    /// `None` if it is never chosen. `is_registered` says whether the stripe is in registered
    /// memory. `is_cpu_saturated` says whether all cores are already encoding.
    #[must_use]
    pub fn min_offloaded_shard_bytes(
        &self,
        is_registered: bool,
        is_cpu_saturated: bool,
    ) -> Option<usize> {
        let mut shard_sizes: Vec<usize> = self.0.iter().map(|cost| cost.shard_bytes).collect();
        shard_sizes.sort_unstable();
        shard_sizes.into_iter().find(|shard_bytes| {
            self.prefers_device(
                Operation::Encode,
                *shard_bytes,
                is_registered,
                is_cpu_saturated,
            )
        })
    }

    /// Former name of [`Self::min_offloaded_shard_bytes`].
    #[deprecated(note = "renamed to `min_offloaded_shard_bytes`")]
    #[must_use]
    pub fn encodes_from(&self, is_registered: bool, is_cpu_saturated: bool) -> Option<usize> {
        self.min_offloaded_shard_bytes(is_registered, is_cpu_saturated)
    }
}

impl fmt::Display for Costs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory_kinds = [(true, "registered"), (false, "other")];
        let load_descriptions = [(false, "an idle"), (true, "a busy")];
        for (case_index, ((is_registered, memory_kind), (is_cpu_saturated, load_description))) in
            memory_kinds
                .into_iter()
                .flat_map(|memory_kind| load_descriptions.map(|load| (memory_kind, load)))
                .enumerate()
        {
            let separator = if case_index == 0 { "" } else { ", " };
            match self.min_offloaded_shard_bytes(is_registered, is_cpu_saturated) {
                Some(min_shard_bytes) => write!(
                    formatter,
                    "{separator}{memory_kind} memory on {load_description} machine: GPU for shards of at least \
                     {min_shard_bytes} bytes"
                )?,
                None => write!(
                    formatter,
                    "{separator}{memory_kind} memory on {load_description} machine: CPU"
                )?,
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct CodecSelector<D: Device> {
    device_codec: DeviceCodec<D>,
    policy: OffloadPolicy,
    costs: RwLock<Costs>,
    /// Number of codec calls that are currently running on the CPU.
    active_cpu_calls: AtomicUsize,
    processor_count: usize,
    counters: Arc<OffloadCounters>,
}

impl<D: Device> CodecSelector<D> {
    pub(crate) fn new(
        device_codec: DeviceCodec<D>,
        policy: OffloadPolicy,
        processor_count: usize,
        counters: Arc<OffloadCounters>,
    ) -> Self {
        Self {
            device_codec,
            policy,
            costs: RwLock::default(),
            active_cpu_calls: AtomicUsize::new(0),
            processor_count,
            counters,
        }
    }

    pub(crate) fn codec(&self) -> &DeviceCodec<D> {
        &self.device_codec
    }

    /// Replaces the costs used for selection.
    pub(crate) fn set_costs(&self, costs: Costs) {
        *self.costs.write() = costs;
    }

    /// Whether the policy and the measured costs allow any stripe to be offloaded to the device.
    pub(crate) fn is_device_useful(&self) -> bool {
        self.policy == OffloadPolicy::Always || self.costs.read().ever_prefers_device()
    }

    fn should_offload(&self, operation: Operation, sample_shard: &[u8]) -> bool {
        match self.policy {
            OffloadPolicy::Always => true,
            OffloadPolicy::Measured => {
                // Count the current call too, which is not yet in `active_cpu_calls`.
                let is_cpu_saturated =
                    self.active_cpu_calls.load(Ordering::Relaxed) + 1 >= self.processor_count;
                let is_registered = self.device_codec.is_registered(sample_shard);
                self.costs.read().prefers_device(
                    operation,
                    sample_shard.len(),
                    is_registered,
                    is_cpu_saturated,
                ) && self.device_codec.engine().has_free_slot()
            }
        }
    }

    /// Runs `codec_call` with the CPU codec on the calling thread, and counts it in
    /// `active_cpu_calls` meanwhile.
    fn run_on_cpu<T>(&self, codec_call: impl FnOnce(&dyn Codec) -> T) -> T {
        self.counters
            .direct_cpu_stripes
            .fetch_add(1, Ordering::Relaxed);
        self.active_cpu_calls.fetch_add(1, Ordering::Relaxed);
        let result = codec_call(&**self.device_codec.cpu());
        self.active_cpu_calls.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

impl<D: Device> Codec for CodecSelector<D> {
    fn name(&self) -> &'static str {
        match self.policy {
            OffloadPolicy::Measured => "auto",
            OffloadPolicy::Always => "gpu",
        }
    }

    /// True if any stripe may be offloaded. The caller must then pass whole stripes. The selector
    /// looks up costs by shard size, so it would mistake a slice of a large stripe for a small
    /// stripe.
    fn takes_whole_stripes(&self) -> bool {
        self.is_device_useful() && self.device_codec.takes_whole_stripes()
    }

    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        checksums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
    ) -> Result<(), CodecError> {
        if self.should_offload(Operation::Encode, data[0]) {
            self.device_codec.encode(data, parity, checksums)
        } else {
            self.run_on_cpu(|cpu_codec| cpu_codec.encode(data, parity, checksums))
        }
    }

    fn reconstruct(
        &self,
        present_shards: &[Option<&[u8]>; TOTAL_SHARDS],
        rebuild_buffers: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodecError> {
        let sample_shard = present_shards
            .iter()
            .flatten()
            .next()
            .copied()
            .unwrap_or_default();
        if self.should_offload(Operation::Rebuild, sample_shard) {
            self.device_codec
                .reconstruct(present_shards, rebuild_buffers)
        } else {
            self.run_on_cpu(|cpu_codec| cpu_codec.reconstruct(present_shards, rebuild_buffers))
        }
    }

    fn reconstruct_verified(
        &self,
        present_shards: &[Option<SourceShard<'_>>; TOTAL_SHARDS],
        shards_to_rebuild: &mut [RebuiltShard<'_>],
    ) -> Result<(), CodecError> {
        let sample_shard = present_shards
            .iter()
            .flatten()
            .next()
            .map_or(&[][..], |source| source.bytes);
        if self.should_offload(Operation::Rebuild, sample_shard) {
            self.device_codec
                .reconstruct_verified(present_shards, shards_to_rebuild)
        } else {
            self.run_on_cpu(|cpu_codec| {
                cpu_codec.reconstruct_verified(present_shards, shards_to_rebuild)
            })
        }
    }

    fn update(
        &self,
        data_shard_index: usize,
        old_data: &[u8],
        new_data: &[u8],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    ) -> Result<(), CodecError> {
        self.run_on_cpu(|cpu_codec| cpu_codec.update(data_shard_index, old_data, new_data, parity))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registered_encode_cost(
        shard_bytes: usize,
        cpu_micros: u64,
        device_micros: u64,
        offload_cpu_micros: u64,
    ) -> StripeCost {
        let micros = Duration::from_micros;
        StripeCost {
            operation: Operation::Encode,
            shard_bytes,
            in_place: true,
            cpu: micros(cpu_micros),
            device: micros(device_micros),
            device_busy: micros(offload_cpu_micros),
        }
    }

    #[test]
    fn selects_by_size_load_and_memory_kind() {
        let costs = Costs(vec![
            registered_encode_cost(4096, 4, 60, 10),
            registered_encode_cost(1 << 20, 600, 300, 200),
            registered_encode_cost(65536, 40, 80, 35),
            registered_encode_cost(256 << 10, 160, 240, 60),
        ]);
        let prefers_device = |shard_bytes, is_cpu_saturated| {
            costs.prefers_device(Operation::Encode, shard_bytes, true, is_cpu_saturated)
        };
        assert_eq!(
            [4095, 4096, 65535, 65536].map(|bytes| prefers_device(bytes, true)),
            [false, false, false, true]
        );
        assert_eq!(
            [65536, 256 << 10, 1 << 20].map(|bytes| prefers_device(bytes, false)),
            [false, true, true],
            "with idle cores, a slower device must be chosen if it saves much CPU time"
        );
        assert!(
            !costs.prefers_device(Operation::Encode, 1 << 20, false, true),
            "the device must not be chosen for an unmeasured kind of memory"
        );
        assert!(
            !costs.prefers_device(Operation::Rebuild, 1 << 20, true, true),
            "the device must not be chosen for an unmeasured operation"
        );
        assert_eq!(
            (
                costs.min_offloaded_shard_bytes(true, true),
                costs.min_offloaded_shard_bytes(true, false)
            ),
            (Some(65536), Some(256 << 10))
        );
        assert!(costs.to_string().ends_with(
            "other memory on an idle machine: CPU, other memory on a busy machine: CPU"
        ));
        assert!(!Costs::default().prefers_device(Operation::Encode, 1 << 20, true, true));
        assert!(
            costs.ever_prefers_device()
                && !Costs(vec![registered_encode_cost(4096, 4, 60, 10)]).ever_prefers_device()
        );
    }
}
