//! [`DeviceCodec`] is a [`Codec`] that runs on a GPU (the *device*). It uses the CPU codec for
//! verification and as a fallback.
//!
//! Each stripe on the device occupies a *slot*, one of a few preallocated buffers. A stripe is
//! processed on the CPU instead if:
//!
//! - the arguments are invalid (the CPU codec then returns the error);
//! - the shards are too large for a slot, or no slot is free;
//! - the device has been disabled, because it once failed, hung or returned wrong data.
//!
//! Unlike the CPU codec, this codec blocks while it waits for the device, and it makes small
//! allocations. Callers see no other difference. Block CRCs are always computed on the CPU. The
//! data shards' CRCs are computed while the device computes parity.
//!
//! Every byte that the device computes is verified. [`fold_shard`] reduces a shard to a 64-byte
//! fingerprint, called its *folded line*. The CPU runs the same encoding or reconstruction on the
//! folded lines of the source shards. Folding is linear, so the result must equal the folded lines
//! of the device's output shards.
//!
//! Invariant: the device never writes to the caller's memory. The calling thread verifies the
//! output in the slot, and then copies it. A device that keeps writing after it was disabled can
//! therefore corrupt only the slots.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tenfour_erasure::{BlockSums, Codec, CodecError};
use tenfour_types::limits::{
    DATA_SHARDS, PARITY_SHARDS, SHARD_ALIGN_BYTES, SHARD_BYTES_MAX, TOTAL_SHARDS,
};

use crate::counters::OffloadCounters;
use crate::device::{Device, DeviceError, InputLocation, Slot, StripeJob};
use crate::engine::{DeviceEngine, PendingJob};
use crate::fold::{FoldedLine, fold_shard};
use crate::work::StripeOperation;

#[derive(Debug)]
pub(crate) struct DeviceCodec<D: Device> {
    engine: DeviceEngine<D>,
    cpu_codec: Arc<dyn Codec>,
    counters: Arc<OffloadCounters>,
}

impl<D: Device> DeviceCodec<D> {
    pub(crate) fn new(
        engine: DeviceEngine<D>,
        cpu_codec: Arc<dyn Codec>,
        counters: Arc<OffloadCounters>,
    ) -> Self {
        Self {
            engine,
            cpu_codec,
            counters,
        }
    }

    pub(crate) fn engine(&self) -> &DeviceEngine<D> {
        &self.engine
    }

    pub(crate) fn cpu(&self) -> &Arc<dyn Codec> {
        &self.cpu_codec
    }

    /// Whether these bytes lie in host memory that is registered with the device. The device reads
    /// such memory directly, without a copy into a staging buffer.
    pub(crate) fn is_registered(&self, bytes: &[u8]) -> bool {
        self.engine.registrations().find_slice(bytes).is_some()
    }

    /// Submits a stripe to the device, or returns `None` if no slot is free or the device is
    /// disabled. `shard_at_index` returns a shard's bytes by its index in the stripe.
    fn try_submit<'a>(
        &self,
        operation: StripeOperation,
        shard_at_index: impl Fn(usize) -> &'a [u8],
    ) -> Option<PendingJob<D::Slot>> {
        let Some(mut slot) = self.engine.take_slot() else {
            self.counters
                .gpu_unavailable_stripes
                .fetch_add(1, Ordering::Relaxed);
            return None;
        };
        let shard_bytes = shard_at_index(operation.sources[0]).len();
        let mut source_locations = [InputLocation::Staged; DATA_SHARDS];
        let staging_buffers = slot.inputs().chunks_exact_mut(shard_bytes);
        for ((source_location, staging_buffer), source_index) in source_locations
            .iter_mut()
            .zip(staging_buffers)
            .zip(operation.sources)
        {
            match self
                .engine
                .registrations()
                .find_slice(shard_at_index(source_index))
            {
                Some(registered_slice) => {
                    *source_location = InputLocation::Registered(registered_slice);
                }
                None => staging_buffer.copy_from_slice(shard_at_index(source_index)),
            }
        }
        Some(self.engine.submit(StripeJob {
            work: operation,
            shard_bytes,
            source_locations,
            slot,
        }))
    }

    /// Waits for the device, verifies its output shards, and copies them to `output_buffers`. Also
    /// writes their block CRCs to `checksums`, if given. Disables the device if a shard's folded
    /// line differs from its entry in `expected_lines`.
    ///
    /// Returns `false` if the device is disabled for any reason. The caller must then recompute the
    /// outputs on the CPU.
    fn wait_and_copy_verified<'a>(
        &self,
        pending_job: &PendingJob<D::Slot>,
        output_buffers: impl Iterator<Item = &'a mut [u8]>,
        expected_lines: &[FoldedLine],
        checksums: Option<&mut [BlockSums]>,
    ) -> bool {
        let Some(job) = self.engine.wait(pending_job) else {
            self.counters
                .gpu_failed_stripes
                .fetch_add(1, Ordering::Relaxed);
            return false;
        };
        let device_outputs = || job.slot.outputs().chunks_exact(job.shard_bytes);
        let mut checksums = checksums.into_iter().flatten();
        let is_correct = device_outputs()
            .zip(expected_lines)
            .all(|(shard, expected_line)| fold_shard(shard, checksums.next()) == *expected_line);
        if is_correct {
            for (output, device_output) in output_buffers.zip(device_outputs()) {
                output.copy_from_slice(device_output);
            }
            self.counters.stripes.fetch_add(1, Ordering::Relaxed);
            self.counters
                .bytes
                .fetch_add((job.shard_bytes * DATA_SHARDS) as u64, Ordering::Relaxed);
        } else {
            let kernel_name = job.work.kernel.name();
            let shard_bytes = job.shard_bytes;
            self.engine.disable(DeviceError::Wrong {
                kernel: kernel_name,
                shard_bytes,
            });
            self.counters
                .gpu_failed_stripes
                .fetch_add(1, Ordering::Relaxed);
        }
        self.engine.release_slot(job.slot);
        is_correct
    }
}

/// Whether `shard_bytes` is a valid shard size that fits in a slot, and all `shard_lengths` equal
/// it.
fn shards_fit_in_slot(shard_bytes: usize, shard_lengths: impl IntoIterator<Item = usize>) -> bool {
    (1..=SHARD_BYTES_MAX).contains(&shard_bytes)
        && shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES)
        && shard_lengths
            .into_iter()
            .all(|length| length == shard_bytes)
}

/// Plans a reconstruction. Returns `None` if no shard is requested, if the arguments are invalid
/// for [`Codec::reconstruct`], or if the shards do not fit in a slot.
fn plan_rebuild(
    present_shards: &[Option<&[u8]>; TOTAL_SHARDS],
    rebuild_buffers: &[(usize, &mut [u8])],
) -> Option<StripeOperation> {
    let present_shard_lengths = || present_shards.iter().flatten().map(|shard| shard.len());
    let shard_bytes = present_shard_lengths().next()?;
    let requested_indices: Vec<usize> = rebuild_buffers.iter().map(|(index, _)| *index).collect();
    let is_missing_and_not_duplicate = |(position, index): (usize, &usize)| {
        present_shards.get(*index).is_some_and(Option::is_none)
            && !requested_indices[..position].contains(index)
    };
    let is_well_formed = present_shard_lengths().count() >= DATA_SHARDS
        && shards_fit_in_slot(
            shard_bytes,
            present_shard_lengths().chain(rebuild_buffers.iter().map(|(_, buffer)| buffer.len())),
        )
        && requested_indices
            .iter()
            .enumerate()
            .all(is_missing_and_not_duplicate);
    is_well_formed
        .then(|| {
            StripeOperation::rebuild(
                present_shards.each_ref().map(Option::is_some),
                &requested_indices,
            )
        })
        .flatten()
}

impl<D: Device> Codec for DeviceCodec<D> {
    fn name(&self) -> &'static str {
        "gpu"
    }

    /// Returns true, because slots are sized for whole stripes and each call costs a round trip to
    /// the device.
    fn takes_whole_stripes(&self) -> bool {
        true
    }

    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        checksums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
    ) -> Result<(), CodecError> {
        let shard_lengths = data
            .iter()
            .map(|shard| shard.len())
            .chain(parity.iter().map(|shard| shard.len()));
        let submission = match shards_fit_in_slot(data[0].len(), shard_lengths) {
            true => self.try_submit(StripeOperation::encode(), |shard_index| data[shard_index]),
            false => None,
        };
        let Some(pending_job) = submission else {
            return self.cpu_codec.encode(data, parity, checksums);
        };
        let mut checksums = checksums;
        let (data_checksums, parity_checksums) = checksums
            .as_deref_mut()
            .map(|checksums| checksums.split_at_mut(DATA_SHARDS))
            .unzip();
        let mut data_checksums = data_checksums.into_iter().flatten();
        let data_lines = data.map(|shard| fold_shard(shard, data_checksums.next()));
        let mut expected_lines = [[0; SHARD_ALIGN_BYTES]; PARITY_SHARDS];
        let mut expected_line_slices = expected_lines.each_mut().map(|line| &mut line[..]);
        self.cpu_codec.encode(
            &data_lines.each_ref().map(|line| &line[..]),
            &mut expected_line_slices,
            None,
        )?;
        let output_buffers = parity.iter_mut().map(|shard| &mut **shard);
        if self.wait_and_copy_verified(
            &pending_job,
            output_buffers,
            &expected_lines,
            parity_checksums,
        ) {
            return Ok(());
        }
        self.cpu_codec.encode(data, parity, checksums)
    }

    fn reconstruct(
        &self,
        present_shards: &[Option<&[u8]>; TOTAL_SHARDS],
        rebuild_buffers: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodecError> {
        let Some(operation) = plan_rebuild(present_shards, rebuild_buffers) else {
            return self.cpu_codec.reconstruct(present_shards, rebuild_buffers);
        };
        let source_indices = operation.sources;
        let Some(pending_job) = self.try_submit(operation, |shard_index| {
            present_shards[shard_index].unwrap_or_default()
        }) else {
            return self.cpu_codec.reconstruct(present_shards, rebuild_buffers);
        };
        let mut source_lines = [None; TOTAL_SHARDS];
        for source_index in source_indices {
            source_lines[source_index] =
                present_shards[source_index].map(|shard| fold_shard(shard, None));
        }
        let mut expected_lines = vec![[0; SHARD_ALIGN_BYTES]; rebuild_buffers.len()];
        let buffers_with_lines = rebuild_buffers.iter().zip(&mut expected_lines);
        let mut line_rebuild_buffers: Vec<(usize, &mut [u8])> = buffers_with_lines
            .map(|((index, _), line)| (*index, &mut line[..]))
            .collect();
        self.cpu_codec.reconstruct(
            &source_lines
                .each_ref()
                .map(|line| line.as_ref().map(|line| &line[..])),
            &mut line_rebuild_buffers,
        )?;
        let output_buffers = rebuild_buffers.iter_mut().map(|(_, buffer)| &mut **buffer);
        if self.wait_and_copy_verified(&pending_job, output_buffers, &expected_lines, None) {
            return Ok(());
        }
        self.cpu_codec.reconstruct(present_shards, rebuild_buffers)
    }

    /// Always runs on the CPU, because updating parity for one shard is not worth a round trip to
    /// the device.
    fn update(
        &self,
        index: usize,
        old_data: &[u8],
        new_data: &[u8],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    ) -> Result<(), CodecError> {
        self.cpu_codec.update(index, old_data, new_data, parity)
    }
}
