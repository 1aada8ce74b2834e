//! Implements [`Device`] with CUDA. Several batches of stripes can run at once, each in its own
//! *lane*. Each lane has its own CUDA stream, so that the memory copies and kernels of different
//! batches overlap.

use std::sync::Arc;

use cudarc::driver::result;
use tenfour_types::limits::{DATA_SHARDS, SHARD_BYTES_MAX, TOTAL_SHARDS};

use super::module::Stream;
use super::{DriverResultExt, KernelModule, PinnedMemory};
use crate::device::{
    Device, DeviceError, InputLocation, LANE_COUNT, Slot, StripeJob, group_by_operation,
};
use crate::host_memory::RegisteredRanges;

#[derive(Debug)]
pub(crate) struct CudaDevice {
    module: Arc<KernelModule>,
    lane_streams: Vec<Stream>,
    registrations: RegisteredRanges,
}

/// A *slot* is the host and device memory for one stripe. It holds ten source shards, followed by
/// the output shards.
#[derive(Debug)]
pub(crate) struct CudaSlot {
    host_memory: PinnedMemory,
    device_address: u64,
    module: Arc<KernelModule>,
    /// Shard size of the stripe that the slot currently holds.
    shard_bytes: usize,
    output_shard_count: usize,
}

impl CudaDevice {
    /// Creates the device's streams. Must be called on the thread that will use the device.
    pub(crate) fn new(module: &Arc<KernelModule>) -> Result<Self, DeviceError> {
        module.make_context_current()?;
        let lane_streams = (0..LANE_COUNT)
            .map(|_| Stream::new(module.context()))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            module: module.clone(),
            lane_streams,
            registrations: RegisteredRanges::default(),
        })
    }
}

impl Slot for CudaSlot {
    fn inputs(&mut self) -> &mut [u8] {
        &mut self.host_memory
    }

    fn outputs(&self) -> &[u8] {
        let output_offset = DATA_SHARDS * self.shard_bytes;
        self.host_memory
            .get(output_offset..output_offset + self.output_shard_count * self.shard_bytes)
            .unwrap_or_default()
    }
}

impl Drop for CudaSlot {
    fn drop(&mut self) {
        let _ = self.module.make_context_current();
        // SAFETY: the memory was allocated in `allocate_slot`, and a slot is dropped only when no
        // batch uses it.
        let _ = unsafe { result::free_sync(self.device_address) };
    }
}

impl Device for CudaDevice {
    type Slot = CudaSlot;

    fn name(&self) -> String {
        self.module.name().to_owned()
    }

    fn allocate_slot(&mut self) -> Result<CudaSlot, DeviceError> {
        let slot_bytes = TOTAL_SHARDS * SHARD_BYTES_MAX;
        let host_memory = PinnedMemory::new(self.module.context(), slot_bytes)?;
        // SAFETY: the context is current.
        let device_address =
            unsafe { result::malloc_sync(slot_bytes) }.with_call_name("cuMemAlloc")?;
        Ok(CudaSlot {
            host_memory,
            device_address,
            module: self.module.clone(),
            shard_bytes: 0,
            output_shard_count: 0,
        })
    }

    fn registrations(&self) -> RegisteredRanges {
        self.registrations.clone()
    }

    fn launch(
        &mut self,
        lane_index: usize,
        jobs: &mut [StripeJob<CudaSlot>],
    ) -> Result<(), DeviceError> {
        let stream = &self.lane_streams[lane_index];
        for job in jobs.iter_mut() {
            copy_sources_to_device(stream, job)?;
        }
        for (operation, stripes) in group_by_operation(jobs, |_, slot| slot.device_address) {
            // SAFETY: every stripe is in the device memory of a slot that this batch owns.
            unsafe { stream.launch(&self.module, &operation, &stripes)? };
        }
        for job in jobs.iter_mut() {
            let CudaSlot {
                host_memory,
                device_address,
                shard_bytes,
                output_shard_count,
                ..
            } = &mut job.slot;
            let output_offset = DATA_SHARDS * *shard_bytes;
            let destination =
                &mut host_memory[output_offset..output_offset + *output_shard_count * *shard_bytes];
            // SAFETY: the destination belongs to the slot. The batch holds the slot until the copy
            // has completed. If the device fails, the slot is leaked.
            unsafe {
                stream.copy_to_host(
                    destination.as_mut_ptr(),
                    *device_address + output_offset as u64,
                    destination.len(),
                )?;
            };
        }
        stream.record_completion_event()
    }

    fn is_done(&mut self, lane_index: usize) -> Result<bool, DeviceError> {
        self.lane_streams[lane_index].is_done()
    }
}

/// Copies a job's source shards to the device. A *staged* shard has already been copied to the
/// slot's host memory. A *registered* shard lies in caller memory that is pinned with the driver.
/// Adjacent staged shards share one transfer, and each registered shard gets its own.
fn copy_sources_to_device(
    stream: &Stream,
    job: &mut StripeJob<CudaSlot>,
) -> Result<(), DeviceError> {
    let StripeJob {
        work,
        shard_bytes,
        source_locations,
        slot,
    } = job;
    (slot.shard_bytes, slot.output_shard_count) = (*shard_bytes, work.output_indices().len());
    let mut source_index = 0;
    while source_index < DATA_SHARDS {
        let destination_address = slot.device_address + (source_index * *shard_bytes) as u64;
        let (source_ptr, shard_count) = match source_locations[source_index] {
            InputLocation::Registered(registered_slice) => {
                (registered_slice.address as *const u8, 1)
            }
            InputLocation::Staged => {
                let adjacent_staged_shards = source_locations[source_index..]
                    .iter()
                    .take_while(|location| matches!(location, InputLocation::Staged));
                (
                    slot.host_memory[source_index * *shard_bytes..].as_ptr(),
                    adjacent_staged_shards.count(),
                )
            }
        };
        // SAFETY: the source is valid for this length, because it lies in the slot or is a whole
        // registered shard. Both kinds of memory are pinned, so the asynchronous copy stays safe
        // even if the caller times out and returns first.
        unsafe {
            stream.copy_to_device(destination_address, source_ptr, shard_count * *shard_bytes)?;
        };
        source_index += shard_count;
    }
    Ok(())
}
