//! [`Gpu`] opens this machine's first CUDA device, and provides an erasure codec that uses both the
//! device and the CPU.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use tenfour_erasure::{Codec, CodecError};
use tenfour_types::Scaled;
use tenfour_types::limits::{DATA_SHARDS, SHARD_BYTES_MAX, TOTAL_SHARDS};

use crate::codec::DeviceCodec;
use crate::counters::OffloadCounters;
use crate::device::{DeviceError, call_with_timeout, catch_driver_panic};
use crate::engine::{BATCH_TIMEOUT, DeviceEngine, SLOT_COUNT};
use crate::ffi::{self, CudaDevice, DeviceMemory, KernelModule, PinnedMemory};
use crate::measure::{self, BenchmarkResult, MEASURED_STRIPE_BYTES_MAX};
use crate::probe::{CUDA_LIBRARIES, Probe, probe, probe_with_timeout};
use crate::selector::{CodecSelector, Costs, OffloadPolicy, STARTUP_TIMEOUT};
use crate::work::StripeOperation;

/// Size of the device buffer for the kernel benchmarks. The benchmarks run entirely in this buffer,
/// which is larger than any GPU's cache.
const BENCH_BUFFER_BYTES: usize = 512 << 20;

/// [`Gpu::register`] extends its timeout by this much for each GiB of host memory that it pins.
const REGISTER_TIMEOUT_PER_GIB: Duration = Duration::from_secs(1);

/// No usable GPU was found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no usable GPU: {reason}. Searched for {} and {}, and found:\n{found}", CUDA_LIBRARIES[0], CUDA_LIBRARIES[1])]
pub struct OpenError {
    /// What is missing, or what failed.
    pub reason: String,
    /// The driver and devices detected on this machine.
    pub found: Probe,
}

/// A CUDA device, with a codec that offloads stripes to it.
#[derive(Debug)]
pub struct Gpu {
    selector: Arc<CodecSelector<CudaDevice>>,
    module: Arc<KernelModule>,
    counters: Arc<OffloadCounters>,
}

impl Gpu {
    /// Probes this machine for a CUDA device without opening it. Fails if there is no device.
    pub fn detect() -> Result<Probe, OpenError> {
        Self::require_device(probe())
    }

    /// Former name of [`Self::detect`].
    #[deprecated(note = "renamed to `detect`")]
    pub fn look() -> Result<Probe, OpenError> {
        Self::detect()
    }

    fn require_device(probe_result: Probe) -> Result<Probe, OpenError> {
        let reason = match &probe_result {
            Probe {
                driver: Err(reason),
                ..
            } => reason.clone(),
            Probe { devices, .. } if devices.is_empty() => {
                "the CUDA driver reports no devices".to_owned()
            }
            _ => return Ok(probe_result),
        };
        Err(OpenError {
            reason,
            found: probe_result,
        })
    }

    /// Opens the first CUDA device that the environment variable `CUDA_VISIBLE_DEVICES` allows.
    ///
    /// `cpu_codec` verifies the device's output, and is the fallback. `processor_count` is the
    /// number of codec calls that the CPU can run concurrently at full speed. Unless `policy` is
    /// `Always`, nothing is offloaded to the device until [`Gpu::measure`] has run.
    pub fn open(
        cpu_codec: Arc<dyn Codec>,
        policy: OffloadPolicy,
        processor_count: usize,
    ) -> Result<Self, OpenError> {
        let probe_result = Self::require_device(probe_with_timeout(STARTUP_TIMEOUT))?;
        let (module_tx, module_rx) = sync_channel(1);
        let open_device = move || {
            let module = KernelModule::open(0)?;
            let device = CudaDevice::new(&module)?;
            let _ = module_tx.send(module);
            Ok(device)
        };
        let engine =
            DeviceEngine::start(open_device, BATCH_TIMEOUT, STARTUP_TIMEOUT).map_err(|error| {
                OpenError {
                    reason: error.startup_message(),
                    found: probe_result.clone(),
                }
            })?;
        let module = module_rx.recv().map_err(|_| OpenError {
            reason: "the GPU thread exited while opening the device".to_owned(),
            found: probe_result,
        })?;
        let counters = Arc::<OffloadCounters>::default();
        let codec = DeviceCodec::new(engine, cpu_codec, counters.clone());
        let codec_selector = Arc::new(CodecSelector::new(
            codec,
            policy,
            processor_count,
            counters.clone(),
        ));
        Ok(Self {
            selector: codec_selector,
            module,
            counters,
        })
    }

    /// Returns a codec that runs each stripe on the device or on the CPU, whichever is cheaper.
    /// After a device failure, the codec uses only the CPU.
    #[must_use]
    pub fn codec(&self) -> Arc<dyn Codec> {
        self.selector.clone()
    }

    /// Returns the device's name.
    #[must_use]
    pub fn device_name(&self) -> &str {
        self.selector.codec().engine().name()
    }

    /// Returns the error that disabled the device, if any.
    #[must_use]
    pub fn failure(&self) -> Option<DeviceError> {
        self.selector.codec().engine().disable_reason()
    }

    /// Former name of [`Self::failure`].
    #[deprecated(note = "renamed to `failure`")]
    #[must_use]
    pub fn lost(&self) -> Option<DeviceError> {
        self.failure()
    }

    /// Registers (pins) the host memory at `start_address` with the driver. `bytes` is its length.
    /// The device then reads that memory directly, without a copy into a staging buffer. The range
    /// must consist of whole pages, and `owner` must keep it mapped.
    pub fn register(
        &self,
        owner: impl Any + Send + Sync,
        start_address: usize,
        bytes: usize,
    ) -> Result<(), DeviceError> {
        let module = self.module.clone();
        let registered_ranges = self.selector.codec().engine().registrations().clone();
        // Registration faults in every page, so it takes longer for larger ranges.
        let extra_timeout = REGISTER_TIMEOUT_PER_GIB * (bytes >> 30) as u32;
        self.call_driver_with_timeout(extra_timeout, move || {
            ffi::register(
                &module,
                &registered_ranges,
                Box::new(owner),
                start_address,
                bytes,
            )
        })
    }

    /// Runs `driver_call` on a separate thread, and waits for at most `STARTUP_TIMEOUT` plus
    /// `extra_timeout`. A timeout disables the device. Fails without running `driver_call` if the
    /// device is already disabled.
    fn call_driver_with_timeout<T: Send + 'static>(
        &self,
        extra_timeout: Duration,
        driver_call: impl FnOnce() -> Result<T, DeviceError> + Send + 'static,
    ) -> Result<T, DeviceError> {
        self.check_device_enabled()?;
        let result = call_with_timeout((STARTUP_TIMEOUT + extra_timeout).scaled(), driver_call);
        if let Err(reason @ DeviceError::Hung(_)) = &result {
            self.selector.codec().engine().disable(reason.clone());
        }
        result
    }

    fn check_device_enabled(&self) -> Result<(), DeviceError> {
        self.failure().map_or(Ok(()), Err)
    }

    /// Whether the codec offloads any stripes to the device. That is the case under
    /// `OffloadPolicy::Always`, or if the device was measured to be cheaper for some stripes.
    #[must_use]
    pub fn is_useful(&self) -> bool {
        self.selector.is_device_useful()
    }

    /// Former name of [`Self::is_useful`].
    #[deprecated(note = "renamed to `is_useful`")]
    #[must_use]
    pub fn is_of_use(&self) -> bool {
        self.is_useful()
    }

    /// Releases the device's memory, its CUDA context and the registered host memory, on a
    /// background thread. The codec keeps working on the CPU.
    pub fn release(self) {
        let Self {
            selector, module, ..
        } = self;
        // Drop this reference to the CUDA module first, so that the engine thread holds the last
        // one. The context is then released on that thread.
        drop(module);
        selector.codec().engine().shutdown();
    }

    /// Measures encoding and reconstruction costs on the CPU and on the device, with registered and
    /// unregistered memory. From then on, the codec uses the results to choose between the CPU and
    /// the device.
    pub fn measure(&self) -> Result<Costs, DeviceError> {
        let mut costs = self.measure_costs(&mut vec![0xa5; MEASURED_STRIPE_BYTES_MAX])?;
        let mut pinned_stripes = self.allocate_pinned_stripes(1)?;
        costs
            .0
            .extend(self.measure_costs(pinned_stripes.buffer_mut(0))?.0);
        self.selector.set_costs(costs.clone());
        Ok(costs)
    }

    fn measure_costs(&self, stripe_buffer: &mut [u8]) -> Result<Costs, DeviceError> {
        let costs = measure::measure_costs(self.selector.codec(), stripe_buffer)
            .map_err(measurement_error)?;
        self.check_device_enabled().map(|()| costs)
    }

    /// Returns each counter's name and value.
    #[must_use]
    pub fn counters(&self) -> Vec<(&'static str, u64)> {
        let engine = self.selector.codec().engine();
        let mut metrics = self.counters.snapshot().to_vec();
        metrics.push(("gpu_batches", engine.batch_count()));
        metrics.push(("gpu_lost", u64::from(engine.disable_reason().is_some())));
        metrics
    }

    /// Former name of [`Self::counters`].
    #[deprecated(note = "renamed to `counters`")]
    #[must_use]
    pub fn counted(&self) -> Vec<(&'static str, u64)> {
        self.counters()
    }

    /// Allocates device memory, for encoding data that is already on the device.
    pub fn allocate_device_memory(&self, bytes: usize) -> Result<DeviceMemory, DeviceError> {
        let module = self.module.clone();
        self.call_driver_with_timeout(Duration::ZERO, move || DeviceMemory::new(&module, bytes))
    }

    /// Returns the CUDA module that holds the erasure coding kernels.
    #[must_use]
    pub fn module(&self) -> &Arc<KernelModule> {
        &self.module
    }

    /// Runs benchmarks for each shard size. Each benchmark lasts for `duration`.
    ///
    /// The kernels are measured without host transfers, and compared with a plain copy within
    /// device memory. For shards of up to `SHARD_BYTES_MAX`, encoding is also measured end to end,
    /// including the transfers.
    pub fn bench(
        &self,
        shard_sizes: &[usize],
        duration: Duration,
    ) -> Result<Vec<BenchmarkResult>, DeviceError> {
        let mut results = Vec::new();
        for shard_bytes in shard_sizes.iter().copied() {
            results.extend(catch_driver_panic(|| {
                self.bench_kernels(shard_bytes, duration)
            })?);
            if shard_bytes > SHARD_BYTES_MAX {
                continue; // The shard does not fit in the engine's stripe buffers.
            }
            let mut pinned_stripes = self.allocate_pinned_stripes(SLOT_COUNT)?;
            let mut pageable_stripes = vec![vec![0xa5; MEASURED_STRIPE_BYTES_MAX]; SLOT_COUNT];
            for caller_count in [1, SLOT_COUNT] {
                let mut pinned_buffers: Vec<&mut [u8]> =
                    pinned_stripes.buffers_mut().take(caller_count).collect();
                let mut pageable_buffers: Vec<&mut [u8]> = pageable_stripes
                    .iter_mut()
                    .take(caller_count)
                    .map(|memory| &mut memory[..])
                    .collect();
                for (memory_kind, buffers) in [
                    ("registered", &mut pinned_buffers),
                    ("host", &mut pageable_buffers),
                ] {
                    for (operation_name, with_checksums) in
                        [("encode", false), ("encode+crc", true)]
                    {
                        let codec = self.selector.codec();
                        let gb_per_s = measure::measure_encode_throughput(
                            codec,
                            buffers,
                            shard_bytes,
                            with_checksums,
                            duration,
                        )
                        .map_err(measurement_error)?;
                        results.push(BenchmarkResult {
                            op: operation_name,
                            shard_bytes,
                            residency: memory_kind,
                            callers: caller_count,
                            gb_per_s,
                            of_copy_bandwidth: None,
                        });
                    }
                }
            }
        }
        Ok(results)
    }

    fn bench_kernels(
        &self,
        shard_bytes: usize,
        duration: Duration,
    ) -> Result<Vec<BenchmarkResult>, DeviceError> {
        let mut device_memory = DeviceMemory::new(&self.module, BENCH_BUFFER_BYTES)?;
        let copy_bytes = BENCH_BUFFER_BYTES / 2;
        let (copy_count, elapsed) = repeat_launches(&mut device_memory, duration, |memory| {
            memory.launch_copy(copy_bytes)
        })?;
        let copy_gb_per_s =
            2.0 * copy_bytes as f64 * copy_count as f64 / 1e9 / elapsed.as_secs_f64();
        let stripe_count = (BENCH_BUFFER_BYTES / TOTAL_SHARDS / shard_bytes.max(1)).max(1);
        let presence_after_losing_first = |lost_shard_count: usize| {
            std::array::from_fn(|shard_index| shard_index >= lost_shard_count)
        };
        let operations = [
            ("encode", Some(StripeOperation::encode()), TOTAL_SHARDS),
            (
                "reconstruct1",
                StripeOperation::rebuild(presence_after_losing_first(1), &[0]),
                DATA_SHARDS + 1,
            ),
            (
                "reconstruct4",
                StripeOperation::rebuild(presence_after_losing_first(4), &[0, 1, 2, 3]),
                TOTAL_SHARDS,
            ),
        ];
        let mut results = Vec::new();
        for (operation_name, operation, accessed_shard_count) in operations {
            let Some(operation) = operation else { continue };
            let (launch_count, elapsed) =
                repeat_launches(&mut device_memory, duration, |memory| {
                    memory.launch(stripe_count, shard_bytes, &operation)
                })?;
            let gb_per_s =
                measure::gb_per_s(launch_count * stripe_count as u64, shard_bytes, elapsed);
            let copy_bandwidth_fraction =
                gb_per_s * accessed_shard_count as f64 / DATA_SHARDS as f64 / copy_gb_per_s;
            results.push(BenchmarkResult {
                op: operation_name,
                shard_bytes,
                residency: "device",
                callers: 1,
                gb_per_s,
                of_copy_bandwidth: Some(copy_bandwidth_fraction),
            });
        }
        Ok(results)
    }

    /// Allocates stripe buffers in pinned host memory, which the device reads without a staging
    /// copy.
    fn allocate_pinned_stripes(
        &self,
        stripe_count: usize,
    ) -> Result<PinnedStripes<'_>, DeviceError> {
        let mut pinned_stripes = PinnedStripes {
            gpu: self,
            stripes: Vec::new(),
        };
        for _ in 0..stripe_count {
            let module = self.module.clone();
            let mut stripe_buffer = self.call_driver_with_timeout(Duration::ZERO, move || {
                PinnedMemory::new(module.context(), MEASURED_STRIPE_BYTES_MAX)
            })?;
            stripe_buffer.fill(0xa5);
            self.selector.codec().engine().registrations().add(
                stripe_buffer.as_ptr().addr(),
                MEASURED_STRIPE_BYTES_MAX,
                (),
            );
            pinned_stripes.stripes.push(stripe_buffer);
        }
        Ok(pinned_stripes)
    }
}

/// Repeats `launch` for `duration`. Waits for the device after every few launches, so that no wait
/// comes near `BATCH_TIMEOUT`. Returns the number of launches and the elapsed time.
fn repeat_launches(
    device_memory: &mut DeviceMemory,
    duration: Duration,
    launch: impl Fn(&mut DeviceMemory) -> Result<(), DeviceError>,
) -> Result<(u64, Duration), DeviceError> {
    const LAUNCHES_PER_WAIT: u64 = 16;
    launch(device_memory)?;
    device_memory.finish()?;
    let started_at = Instant::now();
    let mut launch_count = 0;
    while started_at.elapsed() < duration {
        for _ in 0..LAUNCHES_PER_WAIT {
            launch(device_memory)?;
        }
        device_memory.finish()?;
        launch_count += LAUNCHES_PER_WAIT;
    }
    Ok((launch_count, started_at.elapsed()))
}

/// Converts a codec error from a benchmark into a `DeviceError`.
fn measurement_error(error: CodecError) -> DeviceError {
    DeviceError::Driver {
        call: "measurement",
        reason: error.to_string(),
    }
}

struct PinnedStripes<'a> {
    gpu: &'a Gpu,
    stripes: Vec<PinnedMemory>,
}

impl PinnedStripes<'_> {
    fn buffer_mut(&mut self, index: usize) -> &mut [u8] {
        self.stripes
            .get_mut(index)
            .map(|memory| &mut **memory)
            .unwrap_or_default()
    }

    fn buffers_mut(&mut self) -> impl Iterator<Item = &mut [u8]> {
        self.stripes.iter_mut().map(|memory| &mut **memory)
    }
}

impl Drop for PinnedStripes<'_> {
    fn drop(&mut self) {
        let engine = self.gpu.selector.codec().engine();
        for stripe_buffer in self.stripes.drain(..) {
            engine.registrations().remove(stripe_buffer.as_ptr().addr());
            if engine.disable_reason().is_some() {
                // A hung device may still read the memory, and freeing it would block.
                std::mem::forget(stripe_buffer);
            }
        }
    }
}

impl fmt::Display for Gpu {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} and the CPU ({})",
            self.device_name(),
            self.selector.codec().cpu().name()
        )
    }
}
