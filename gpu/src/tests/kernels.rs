//! Checks `kernel/code.cu`, compiled as C++, and `kernel/code.ptx`, compiled by CUDA, byte for byte
//! against the reference.

use super::ptx::PtxDevice;
use super::{Shards, loss_patterns, stripe};
use crate::device::{Device, Input, Job, Slot};
use crate::ffi::on_host::{HostDevice, HostSlot, compiled};
use crate::work::Work;

/// Runs stripes as one batch, and verifies the output.
fn check(
    device: &mut impl Device<Slot = HostSlot>,
    slots: &mut Vec<HostSlot>,
    batch: &[(Work, &Shards)],
) {
    let mut jobs: Vec<Job<HostSlot>> = batch
        .iter()
        .map(|(work, shards)| {
            let mut slot = slots
                .pop()
                .unwrap_or_else(|| device.allocate_slot().unwrap());
            let shard_bytes = shards[0].len();
            for (buffer, source) in slot
                .inputs()
                .chunks_exact_mut(shard_bytes)
                .zip(work.sources)
            {
                buffer.copy_from_slice(&shards[source]);
            }
            slot.inputs()[10 * shard_bytes..14 * shard_bytes].fill(0xee);
            Job {
                work: work.clone(),
                shard_bytes,
                inputs: [Input::Staged; 10],
                slot,
            }
        })
        .collect();
    device.launch(0, &mut jobs).unwrap();
    for (job, (work, shards)) in jobs.into_iter().zip(batch) {
        for (output, requested) in job
            .slot
            .outputs()
            .chunks_exact(job.shard_bytes)
            .zip(work.requested())
        {
            assert!(
                output == shards[*requested],
                "{:?}: shard {requested}, {} bytes",
                work.kernel,
                job.shard_bytes
            );
        }
        assert_eq!(
            job.slot.outputs().len(),
            work.requested().len() * job.shard_bytes
        );
        slots.push(job.slot);
    }
}

/// Tests every loss pattern, with every number of requested shards.
fn check_all_loss_patterns(mut device: impl Device<Slot = HostSlot>, shard_bytes: usize) {
    let (shards, mut slots) = (stripe(shard_bytes, 1), Vec::new());
    let (mut patterns, mut rebuilt) = (0, 0);
    for lost in loss_patterns() {
        patterns += 1;
        let present = std::array::from_fn(|shard| !lost.contains(&shard));
        if lost.is_empty() {
            check(&mut device, &mut slots, &[(Work::encode(), &shards)]);
        }
        // Request each number of lost shards, from both ends of the list.
        for requested in (1..=lost.len()).flat_map(|rows| {
            [
                lost[..rows].to_vec(),
                lost.iter().rev().take(rows).copied().collect(),
            ]
        }) {
            check(
                &mut device,
                &mut slots,
                &[(Work::rebuild(present, &requested).unwrap(), &shards)],
            );
            rebuilt += 1;
        }
    }
    assert_eq!(patterns, 1471);
    assert!(rebuilt > 8000, "{rebuilt}");
}

#[test]
fn every_loss_pattern() {
    let Some(kernels) = compiled() else { return };
    check_all_loss_patterns(HostDevice::new(kernels), 192);
}

#[test]
fn every_loss_pattern_in_ptx() {
    check_all_loss_patterns(PtxDevice::new(), 64);
}

/// Tests lengths around thread, block and CRC block boundaries, up to the maximum.
#[test]
fn encode_at_many_lengths() {
    let Some(kernels) = compiled() else { return };
    let mut device = HostDevice::new(kernels);
    let mut slots = Vec::new();
    let lengths = (1..=70).map(|lines| lines * 64).chain([
        4032,
        4096,
        4160,
        8192,
        16384,
        16448,
        65536 + 64,
        262_144,
        1 << 20,
    ]);
    for shard_bytes in lengths {
        let shards = stripe(shard_bytes, shard_bytes as u64);
        let present = std::array::from_fn(|shard| shard >= 4);
        let rebuild = Work::rebuild(present, &[3, 1, 0, 2]).unwrap();
        check(
            &mut device,
            &mut slots,
            &[(Work::encode(), &shards), (rebuild, &shards)],
        );
    }
}

/// Tests a batch with stripes of many sizes, more than fit in one launch.
fn check_large_batch(mut device: impl Device<Slot = HostSlot>) {
    let stripes: Vec<Shards> = (1..=27)
        .map(|number| stripe(number * 320, number as u64))
        .collect();
    let present = std::array::from_fn(|shard| shard != 2 && shard != 12);
    let works = [
        Work::encode(),
        Work::rebuild(present, &[2]).unwrap(),
        Work::rebuild(present, &[2, 12]).unwrap(),
    ];
    let batch: Vec<(Work, &Shards)> = works
        .into_iter()
        .flat_map(|work| stripes.iter().map(move |shards| (work.clone(), shards)))
        .collect();
    check(&mut device, &mut Vec::new(), &batch);
}

#[test]
fn large_batch() {
    let Some(kernels) = compiled() else { return };
    check_large_batch(HostDevice::new(kernels));
}

#[test]
fn large_batch_in_ptx() {
    check_large_batch(PtxDevice::new());
}
