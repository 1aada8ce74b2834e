//! [`DeviceCodec`]: a [`Codec`] that runs on a GPU, with the CPU codec for verification and fallback.
//!
//! The CPU handles whatever the device cannot: invalid arguments (the CPU codec reports the error),
//! oversized shards, stripes for which no slot (per-stripe buffer) is free, and all work once the
//! device has failed, hung or returned wrong data. The only visible differences are that a call
//! blocks and makes small allocations. Block CRCs are always computed on the CPU; the data shards'
//! CRCs are computed while the device computes parity.
//!
//! Every byte that the device computes is verified: each source shard is folded into one 64-byte
//! line ([`fold_shard`]), and the CPU runs the same operation on those lines.
//!
//! Invariant: device output reaches the caller's memory only after verification, copied by the
//! calling thread. A disabled device can write only into slots.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tenfour_erasure::{BlockSums, Codec, CodecError};
use tenfour_types::limits::{
    DATA_SHARDS, PARITY_SHARDS, SHARD_ALIGN_BYTES, SHARD_BYTES_MAX, TOTAL_SHARDS,
};

use crate::counters::Counters;
use crate::device::{Device, DeviceError, Input, Job, Slot};
use crate::engine::{Engine, PendingJob};
use crate::fold::{Line, fold_shard};
use crate::work::Work;

#[derive(Debug)]
pub(crate) struct DeviceCodec<D: Device> {
    engine: Engine<D>,
    cpu: Arc<dyn Codec>,
    counters: Arc<Counters>,
}

impl<D: Device> DeviceCodec<D> {
    pub(crate) fn new(engine: Engine<D>, cpu: Arc<dyn Codec>, counters: Arc<Counters>) -> Self {
        Self {
            engine,
            cpu,
            counters,
        }
    }

    pub(crate) fn engine(&self) -> &Engine<D> {
        &self.engine
    }

    pub(crate) fn cpu(&self) -> &Arc<dyn Codec> {
        &self.cpu
    }

    /// Whether the device can read these bytes without a staging copy.
    pub(crate) fn is_registered(&self, bytes: &[u8]) -> bool {
        self.engine.registrations().find(bytes).is_some()
    }

    /// Submits a stripe to the device, or returns `None` if no slot is free.
    fn try_submit<'a>(
        &self,
        work: Work,
        shard: impl Fn(usize) -> &'a [u8],
    ) -> Option<PendingJob<D::Slot>> {
        let Some(mut slot) = self.engine.take_slot() else {
            self.counters
                .declined_stripes
                .fetch_add(1, Ordering::Relaxed);
            return None;
        };
        let shard_bytes = shard(work.sources[0]).len();
        let mut inputs = [Input::Staged; DATA_SHARDS];
        let buffers = slot.inputs().chunks_exact_mut(shard_bytes);
        for ((input, buffer), source) in inputs.iter_mut().zip(buffers).zip(work.sources) {
            match self.engine.registrations().find(shard(source)) {
                Some(registered_slice) => *input = Input::Registered(registered_slice),
                None => buffer.copy_from_slice(shard(source)),
            }
        }
        Some(self.engine.submit(Job {
            work,
            shard_bytes,
            inputs,
            slot,
        }))
    }

    /// Waits for the device, verifies its output against the `expected` folded lines, and copies it
    /// to `outputs`. Also fills `checksums`, if given. Returns `false` if the device was disabled,
    /// in which case the caller must recompute the outputs.
    fn finish<'a>(
        &self,
        pending: &PendingJob<D::Slot>,
        outputs: impl Iterator<Item = &'a mut [u8]>,
        expected: &[Line],
        checksums: Option<&mut [BlockSums]>,
    ) -> bool {
        let Some(job) = self.engine.wait(pending) else {
            self.counters.cpu_fallbacks.fetch_add(1, Ordering::Relaxed);
            return false;
        };
        let device_outputs = || job.slot.outputs().chunks_exact(job.shard_bytes);
        let mut checksums = checksums.into_iter().flatten();
        let is_correct = device_outputs()
            .zip(expected)
            .all(|(shard, expected)| fold_shard(shard, checksums.next()) == *expected);
        if is_correct {
            for (output, device_output) in outputs.zip(device_outputs()) {
                output.copy_from_slice(device_output);
            }
            self.counters.stripes.fetch_add(1, Ordering::Relaxed);
            self.counters
                .bytes
                .fetch_add((job.shard_bytes * DATA_SHARDS) as u64, Ordering::Relaxed);
        } else {
            let (kernel, shard_bytes) = (job.work.kernel.name(), job.shard_bytes);
            self.engine.disable(DeviceError::Wrong {
                kernel,
                shard_bytes,
            });
            self.counters.cpu_fallbacks.fetch_add(1, Ordering::Relaxed);
        }
        self.engine.release_slot(job.slot);
        is_correct
    }
}

/// Whether all `lengths` equal `shard_bytes`, and such shards fit in a slot.
fn fits_in_slot(shard_bytes: usize, lengths: impl IntoIterator<Item = usize>) -> bool {
    (1..=SHARD_BYTES_MAX).contains(&shard_bytes)
        && shard_bytes.is_multiple_of(SHARD_ALIGN_BYTES)
        && lengths.into_iter().all(|length| length == shard_bytes)
}

/// Plans a reconstruction, if the arguments are valid for [`Codec::reconstruct`] and fit in a slot.
fn plan_rebuild(
    present: &[Option<&[u8]>; TOTAL_SHARDS],
    rebuild: &[(usize, &mut [u8])],
) -> Option<Work> {
    let lengths = || present.iter().flatten().map(|shard| shard.len());
    let shard_bytes = lengths().next()?;
    let requested_indices: Vec<usize> = rebuild.iter().map(|(index, _)| *index).collect();
    let is_missing_and_unique = |(position, index): (usize, &usize)| {
        present.get(*index).is_some_and(Option::is_none)
            && !requested_indices[..position].contains(index)
    };
    let is_well_formed = lengths().count() >= DATA_SHARDS
        && fits_in_slot(
            shard_bytes,
            lengths().chain(rebuild.iter().map(|(_, buffer)| buffer.len())),
        )
        && requested_indices
            .iter()
            .enumerate()
            .all(is_missing_and_unique);
    is_well_formed
        .then(|| Work::rebuild(present.each_ref().map(Option::is_some), &requested_indices))
        .flatten()
}

impl<D: Device> Codec for DeviceCodec<D> {
    fn name(&self) -> &'static str {
        "gpu"
    }

    /// Slots hold whole stripes, and each call pays a round trip to the device.
    fn takes_whole_stripes(&self) -> bool {
        true
    }

    fn encode(
        &self,
        data: &[&[u8]; DATA_SHARDS],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
        checksums: Option<&mut [BlockSums; TOTAL_SHARDS]>,
    ) -> Result<(), CodecError> {
        let lengths = data
            .iter()
            .map(|shard| shard.len())
            .chain(parity.iter().map(|shard| shard.len()));
        let pending_job = match fits_in_slot(data[0].len(), lengths) {
            true => self.try_submit(Work::encode(), |shard| data[shard]),
            false => None,
        };
        let Some(pending) = pending_job else {
            return self.cpu.encode(data, parity, checksums);
        };
        let mut checksums = checksums;
        let (data_checksums, parity_checksums) = checksums
            .as_deref_mut()
            .map(|checksums| checksums.split_at_mut(DATA_SHARDS))
            .unzip();
        let mut data_checksums = data_checksums.into_iter().flatten();
        let folded_data = data.map(|shard| fold_shard(shard, data_checksums.next()));
        let mut expected = [[0; SHARD_ALIGN_BYTES]; PARITY_SHARDS];
        let mut expected_lines = expected.each_mut().map(|line| &mut line[..]);
        self.cpu.encode(
            &folded_data.each_ref().map(|line| &line[..]),
            &mut expected_lines,
            None,
        )?;
        let outputs = parity.iter_mut().map(|shard| &mut **shard);
        if self.finish(&pending, outputs, &expected, parity_checksums) {
            return Ok(());
        }
        self.cpu.encode(data, parity, checksums)
    }

    fn reconstruct(
        &self,
        present: &[Option<&[u8]>; TOTAL_SHARDS],
        rebuild: &mut [(usize, &mut [u8])],
    ) -> Result<(), CodecError> {
        let Some(work) = plan_rebuild(present, rebuild) else {
            return self.cpu.reconstruct(present, rebuild);
        };
        let sources = work.sources;
        let Some(pending) = self.try_submit(work, |shard| present[shard].unwrap_or_default())
        else {
            return self.cpu.reconstruct(present, rebuild);
        };
        let mut folded_sources = [None; TOTAL_SHARDS];
        for source in sources {
            folded_sources[source] = present[source].map(|shard| fold_shard(shard, None));
        }
        let mut expected = vec![[0; SHARD_ALIGN_BYTES]; rebuild.len()];
        let buffers = rebuild.iter().zip(&mut expected);
        let mut buffers: Vec<(usize, &mut [u8])> = buffers
            .map(|((index, _), line)| (*index, &mut line[..]))
            .collect();
        self.cpu.reconstruct(
            &folded_sources
                .each_ref()
                .map(|line| line.as_ref().map(|line| &line[..])),
            &mut buffers,
        )?;
        let outputs = rebuild.iter_mut().map(|(_, buffer)| &mut **buffer);
        if self.finish(&pending, outputs, &expected, None) {
            return Ok(());
        }
        self.cpu.reconstruct(present, rebuild)
    }

    /// Runs on the CPU: updating parity for one shard is not worth a round trip to the device.
    fn update(
        &self,
        index: usize,
        old: &[u8],
        new: &[u8],
        parity: &mut [&mut [u8]; PARITY_SHARDS],
    ) -> Result<(), CodecError> {
        self.cpu.update(index, old, new, parity)
    }
}
