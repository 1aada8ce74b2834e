//! Checks the output of the GPU's erasure coding kernels byte for byte against the reference codec.
//! Covers both their source (`kernel/code.cu`, compiled as C++ for the host CPU) and the CUDA
//! compiler's output (`kernel/code.ptx`, run in an interpreter).

use super::ptx::PtxDevice;
use super::{StripeShards, loss_patterns, random_stripe};
use crate::device::{Device, InputLocation, Slot, StripeJob};
use crate::ffi::on_host::{HostDevice, HostSlot, host_kernels};
use crate::work::StripeOperation;

/// Runs each operation in `batch` on its stripe, all in one launch of `device`, and verifies the
/// output. A slot is the buffer for one stripe. `free_slots` keeps the slots for reuse between
/// calls.
fn check_batch(
    device: &mut impl Device<Slot = HostSlot>,
    free_slots: &mut Vec<HostSlot>,
    batch: &[(StripeOperation, &StripeShards)],
) {
    let mut jobs: Vec<StripeJob<HostSlot>> = batch
        .iter()
        .map(|(operation, shards)| {
            let mut slot = free_slots
                .pop()
                .unwrap_or_else(|| device.allocate_slot().unwrap());
            let shard_bytes = shards[0].len();
            for (staged_shard, source_index) in slot
                .inputs()
                .chunks_exact_mut(shard_bytes)
                .zip(operation.sources)
            {
                staged_shard.copy_from_slice(&shards[source_index]);
            }
            slot.inputs()[10 * shard_bytes..14 * shard_bytes].fill(0xee);
            StripeJob {
                work: operation.clone(),
                shard_bytes,
                source_locations: [InputLocation::Staged; 10],
                slot,
            }
        })
        .collect();
    device.launch(0, &mut jobs).unwrap();
    for (job, (operation, shards)) in jobs.into_iter().zip(batch) {
        for (output_shard, shard_index) in job
            .slot
            .outputs()
            .chunks_exact(job.shard_bytes)
            .zip(operation.output_indices())
        {
            assert!(
                output_shard == shards[*shard_index],
                "kernel {:?} computed shard {shard_index} ({} bytes) incorrectly",
                operation.kernel,
                job.shard_bytes
            );
        }
        assert_eq!(
            job.slot.outputs().len(),
            operation.output_indices().len() * job.shard_bytes
        );
        free_slots.push(job.slot);
    }
}

/// Tests every set of up to four lost shards. For each set, rebuilds one of the lost shards, then
/// two, and so on.
fn check_all_loss_patterns(mut device: impl Device<Slot = HostSlot>, shard_bytes: usize) {
    let shards = random_stripe(shard_bytes, 1);
    let mut free_slots = Vec::new();
    let mut pattern_count = 0;
    let mut rebuild_count = 0;
    for lost_indices in loss_patterns() {
        pattern_count += 1;
        let is_present = std::array::from_fn(|shard_index| !lost_indices.contains(&shard_index));
        if lost_indices.is_empty() {
            check_batch(
                &mut device,
                &mut free_slots,
                &[(StripeOperation::encode(), &shards)],
            );
        }
        // Request the first n and the last n lost shards, for every n.
        for requested_indices in (1..=lost_indices.len()).flat_map(|requested_count| {
            [
                lost_indices[..requested_count].to_vec(),
                lost_indices
                    .iter()
                    .rev()
                    .take(requested_count)
                    .copied()
                    .collect(),
            ]
        }) {
            check_batch(
                &mut device,
                &mut free_slots,
                &[(
                    StripeOperation::rebuild(is_present, &requested_indices).unwrap(),
                    &shards,
                )],
            );
            rebuild_count += 1;
        }
    }
    assert_eq!(pattern_count, 1471);
    assert!(
        rebuild_count > 8000,
        "only {rebuild_count} rebuilds were tested"
    );
}

#[test]
fn host_kernels_rebuild_every_loss_pattern() {
    let Some(kernels) = host_kernels() else {
        return;
    };
    check_all_loss_patterns(HostDevice::new(kernels), 192);
}

#[test]
fn ptx_rebuilds_every_loss_pattern() {
    check_all_loss_patterns(PtxDevice::new(), 64);
}

/// Tests shard lengths up to the maximum. The lengths lie around three sizes: the bytes per GPU
/// thread, the bytes per thread block, and the size of a CRC block.
#[test]
fn host_kernels_handle_many_shard_lengths() {
    let Some(kernels) = host_kernels() else {
        return;
    };
    let mut device = HostDevice::new(kernels);
    let mut free_slots = Vec::new();
    let shard_lengths = (1..=70)
        .map(|cache_line_count| cache_line_count * 64)
        .chain([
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
    for shard_bytes in shard_lengths {
        let shards = random_stripe(shard_bytes, shard_bytes as u64);
        let is_present = std::array::from_fn(|shard_index| shard_index >= 4);
        let rebuild_operation = StripeOperation::rebuild(is_present, &[3, 1, 0, 2]).unwrap();
        check_batch(
            &mut device,
            &mut free_slots,
            &[
                (StripeOperation::encode(), &shards),
                (rebuild_operation, &shards),
            ],
        );
    }
}

/// Tests a batch with stripes of many sizes. The batch has more stripes than fit in one kernel
/// launch.
fn check_large_batch(mut device: impl Device<Slot = HostSlot>) {
    let stripes: Vec<StripeShards> = (1..=27)
        .map(|stripe_number| random_stripe(stripe_number * 320, stripe_number as u64))
        .collect();
    let is_present = std::array::from_fn(|shard_index| shard_index != 2 && shard_index != 12);
    let operations = [
        StripeOperation::encode(),
        StripeOperation::rebuild(is_present, &[2]).unwrap(),
        StripeOperation::rebuild(is_present, &[2, 12]).unwrap(),
    ];
    let batch: Vec<(StripeOperation, &StripeShards)> = operations
        .into_iter()
        .flat_map(|operation| {
            stripes
                .iter()
                .map(move |shards| (operation.clone(), shards))
        })
        .collect();
    check_batch(&mut device, &mut Vec::new(), &batch);
}

#[test]
fn host_kernels_handle_large_batch() {
    let Some(kernels) = host_kernels() else {
        return;
    };
    check_large_batch(HostDevice::new(kernels));
}

#[test]
fn ptx_handles_large_batch() {
    check_large_batch(PtxDevice::new());
}
