//! The thread that drives a GPU (the *device*). It launches queued jobs, polls for completion, and
//! disables the device on failure.
//!
//! A job encodes or rebuilds one stripe, in a preallocated buffer called a *slot*. Jobs run in
//! batches. Each *lane* is a CUDA stream that runs one batch at a time. A batch consists of the
//! jobs that were queued while all lanes were busy. If a lane is idle, a job is launched
//! immediately as a batch of one, so batching adds no latency at low load.
//!
//! Threads that submit jobs never call the driver themselves, so they can continue if the driver
//! hangs.
//!
//! Invariant: once the device is disabled, callers receive no more slots or results. Memory that
//! the device may still write to is never freed.

use std::collections::VecDeque;
use std::fmt;
use std::mem::forget;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tenfour_types::Scaled;

use crate::device::{Device, DeviceError, LANE_COUNT, StripeJob, catch_driver_panic};
use crate::host_memory::RegisteredRanges;

/// Maximum number of stripes in flight. Each stripe's slot takes 14 MiB of pinned host memory and
/// 14 MiB of device memory.
pub(crate) const SLOT_COUNT: usize = 8;
/// The device is disabled if a batch takes longer than this. The largest batch normally takes a few
/// milliseconds.
pub(crate) const BATCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval for running batches.
const BATCH_POLL_INTERVAL: Duration = Duration::from_micros(20);

/// A device and the thread that drives it.
pub(crate) struct DeviceEngine<D: Device> {
    shared: Arc<SharedEngineState<D::Slot>>,
    device_name: String,
    registrations: RegisteredRanges,
}

struct SharedEngineState<S> {
    queue_state: Mutex<QueueState<S>>,
    state_changed: Condvar,
    batch_timeout: Duration,
    launched_batch_count: AtomicU64,
}

struct QueueState<S> {
    queued_jobs: VecDeque<QueuedJob<S>>,
    free_slots: Vec<S>,
    disable_reason: Option<DeviceError>,
    is_stopping: bool,
}

struct QueuedJob<S> {
    job: StripeJob<S>,
    reply_tx: SyncSender<StripeJob<S>>,
}

/// Handle for a submitted job.
pub(crate) struct PendingJob<S>(Receiver<StripeJob<S>>);

impl<D: Device> DeviceEngine<D> {
    /// Opens the device on a dedicated thread, which then owns it. Fails if opening takes longer
    /// than `open_timeout`.
    pub(crate) fn start(
        open_device: impl FnOnce() -> Result<D, DeviceError> + Send + 'static,
        batch_timeout: Duration,
        open_timeout: Duration,
    ) -> Result<Self, DeviceError> {
        let shared = Arc::new(SharedEngineState {
            queue_state: Mutex::new(QueueState {
                queued_jobs: VecDeque::new(),
                free_slots: Vec::new(),
                disable_reason: None,
                is_stopping: false,
            }),
            state_changed: Condvar::new(),
            batch_timeout: batch_timeout.scaled(),
            launched_batch_count: AtomicU64::new(0),
        });
        let (open_tx, open_rx) = sync_channel(1);
        let thread_shared = shared.clone();
        let run_engine_thread = move || match catch_driver_panic(|| allocate_slots(open_device()?))
        {
            Err(error) => drop(open_tx.send(Err(error))),
            Ok((device, slots)) => {
                thread_shared.queue_state.lock().free_slots = slots;
                if open_tx
                    .send(Ok((device.name(), device.registrations())))
                    .is_err()
                {
                    return; // The caller has already timed out.
                }
                EngineThread {
                    device,
                    shared: thread_shared,
                    lanes: [const { None }; LANE_COUNT],
                }
                .run();
            }
        };
        thread::Builder::new()
            .name("tenfour-gpu".to_owned())
            .spawn(run_engine_thread)
            .map_err(|error| DeviceError::Thread(error.to_string()))?;
        let open_timeout = open_timeout.scaled();
        let (device_name, registered_ranges) = open_rx
            .recv_timeout(open_timeout)
            .unwrap_or(Err(DeviceError::Hung(open_timeout)))?;
        Ok(Self {
            shared,
            device_name,
            registrations: registered_ranges,
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.device_name
    }

    pub(crate) fn registrations(&self) -> &RegisteredRanges {
        &self.registrations
    }

    /// Returns the number of batches launched so far.
    pub(crate) fn batch_count(&self) -> u64 {
        self.shared.launched_batch_count.load(Ordering::Relaxed)
    }

    pub(crate) fn has_free_slot(&self) -> bool {
        !self.shared.queue_state.lock().free_slots.is_empty()
    }

    /// Returns the error that disabled the device, if any.
    pub(crate) fn disable_reason(&self) -> Option<DeviceError> {
        self.shared.queue_state.lock().disable_reason.clone()
    }

    /// Takes a free slot. Returns `None` if there is none, or if the device is disabled or shutting
    /// down.
    pub(crate) fn take_slot(&self) -> Option<D::Slot> {
        let mut queue_state = self.shared.queue_state.lock();
        if queue_state.is_stopping {
            None
        } else {
            queue_state.free_slots.pop()
        }
    }

    pub(crate) fn release_slot(&self, slot: D::Slot) {
        self.shared.release_slot(slot);
    }

    pub(crate) fn submit(&self, job: StripeJob<D::Slot>) -> PendingJob<D::Slot> {
        let (reply_tx, reply_rx) = sync_channel(1);
        let mut queue_state = self.shared.queue_state.lock();
        if queue_state.disable_reason.is_some() {
            forget(job);
        } else {
            queue_state
                .queued_jobs
                .push_back(QueuedJob { job, reply_tx });
            self.shared.state_changed.notify_one();
        }
        PendingJob(reply_rx)
    }

    /// Waits for a job. Returns `None` if the device was disabled meanwhile. A timeout disables the
    /// device.
    pub(crate) fn wait(&self, pending_job: &PendingJob<D::Slot>) -> Option<StripeJob<D::Slot>> {
        let batch_timeout = self.shared.batch_timeout;
        // At worst, a job spends one batch timeout in the queue and another one running. If three
        // timeouts pass, either the engine thread is hung or the whole process was suspended. Wait
        // for a fourth timeout before disabling the device. If the process was only suspended, the
        // engine thread replies during that time.
        let result = pending_job
            .0
            .recv_timeout(batch_timeout * 3)
            .or_else(|error| match error {
                RecvTimeoutError::Timeout => pending_job.0.recv_timeout(batch_timeout),
                RecvTimeoutError::Disconnected => Err(error),
            });
        match result {
            Ok(job) if self.disable_reason().is_some() => {
                self.release_slot(job.slot);
                None
            }
            Ok(job) => Some(job),
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => {
                self.disable(DeviceError::Hung(batch_timeout * 4));
                None
            }
        }
    }

    /// Starts shutting down. The engine thread frees the device's resources once all slots have
    /// been released.
    pub(crate) fn shutdown(&self) {
        self.shared.queue_state.lock().is_stopping = true;
        self.shared.state_changed.notify_one();
    }

    /// Disables the device permanently.
    pub(crate) fn disable(&self, reason: DeviceError) {
        self.shared.disable(reason);
    }
}

impl<D: Device> Drop for DeviceEngine<D> {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl<D: Device> fmt::Debug for DeviceEngine<D> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Engine")
            .field("name", &self.device_name)
            .field("failure", &self.disable_reason())
            .finish()
    }
}

fn allocate_slots<D: Device>(mut device: D) -> Result<(D, Vec<D::Slot>), DeviceError> {
    let slots = (0..SLOT_COUNT)
        .map(|_| device.allocate_slot())
        .collect::<Result<_, _>>()?;
    Ok((device, slots))
}

impl<S> SharedEngineState<S> {
    fn release_slot(&self, slot: S) {
        let mut queue_state = self.queue_state.lock();
        if queue_state.disable_reason.is_some() {
            forget(slot);
        } else {
            queue_state.free_slots.push(slot);
            if queue_state.is_stopping {
                self.state_changed.notify_one();
            }
        }
    }

    /// Disables the device and records `reason`, unless the device is already disabled. Wakes the
    /// callers that are waiting for queued jobs. Leaks all queued and free slots.
    fn disable(&self, reason: DeviceError) {
        let mut queue_state = self.queue_state.lock();
        if queue_state.disable_reason.is_some() {
            return;
        }
        tracing::error!(
            %reason,
            "disabled the GPU after an error; encoding runs on the CPU until the next restart"
        );
        queue_state.disable_reason = Some(reason);
        for QueuedJob { job, reply_tx } in queue_state.queued_jobs.drain(..) {
            forget(job);
            drop(reply_tx);
        }
        forget(std::mem::take(&mut queue_state.free_slots));
        self.state_changed.notify_one();
    }
}

/// The batch running in a lane.
struct RunningBatch<S> {
    jobs: Vec<StripeJob<S>>,
    reply_senders: Vec<SyncSender<StripeJob<S>>>,
    started_at: Instant,
}

struct EngineThread<D: Device> {
    device: D,
    shared: Arc<SharedEngineState<D::Slot>>,
    lanes: [Option<RunningBatch<D::Slot>>; LANE_COUNT],
}

impl<D: Device> EngineThread<D> {
    fn run(mut self) {
        let Err(reason) = catch_driver_panic(|| self.process_jobs_until_shutdown()) else {
            let slots = std::mem::take(&mut self.shared.queue_state.lock().free_slots);
            drop(slots);
            return self.device.registrations().clear();
        };
        self.shared.disable(reason);
        for RunningBatch {
            jobs,
            reply_senders,
            ..
        } in self.lanes.iter_mut().filter_map(Option::take)
        {
            forget(jobs);
            drop(reply_senders);
        }
        // Leak the device, because freeing the resources of a hung device would block.
        forget(self.device);
    }

    fn process_jobs_until_shutdown(&mut self) -> Result<(), DeviceError> {
        loop {
            let made_progress = self.complete_batches()? | self.launch_batch()?;
            let mut queue_state = self.shared.queue_state.lock();
            if let Some(reason) = &queue_state.disable_reason {
                return Err(reason.clone());
            }
            if queue_state.is_stopping && queue_state.free_slots.len() == SLOT_COUNT {
                return Ok(());
            }
            let is_idle = self.lanes.iter().all(Option::is_none);
            if is_idle && queue_state.queued_jobs.is_empty() {
                self.shared.state_changed.wait(&mut queue_state);
            } else if !made_progress {
                self.shared
                    .state_changed
                    .wait_for(&mut queue_state, BATCH_POLL_INTERVAL);
            }
        }
    }

    /// Hands the jobs of finished batches back to their callers. Returns whether any batch
    /// finished.
    fn complete_batches(&mut self) -> Result<bool, DeviceError> {
        let mut made_progress = false;
        for lane_index in 0..LANE_COUNT {
            let Some(batch) = &self.lanes[lane_index] else {
                continue;
            };
            // Read the clock before polling. In the opposite order, a suspension of the process
            // between the two steps could make a finished batch look overdue.
            let is_overdue = batch.started_at.elapsed() > self.shared.batch_timeout;
            if self.device.is_done(lane_index)? {
                let Some(RunningBatch {
                    jobs,
                    reply_senders,
                    ..
                }) = self.lanes[lane_index].take()
                else {
                    continue;
                };
                for (job, reply_tx) in jobs.into_iter().zip(reply_senders) {
                    if let Err(send_error) = reply_tx.send(job) {
                        self.shared.release_slot(send_error.0.slot);
                    }
                }
                made_progress = true;
            } else if is_overdue {
                return Err(DeviceError::Hung(self.shared.batch_timeout));
            }
        }
        Ok(made_progress)
    }

    /// Launches all queued jobs as one batch, if a lane is idle. Returns whether a batch was
    /// launched.
    fn launch_batch(&mut self) -> Result<bool, DeviceError> {
        let Some(lane_index) = self.lanes.iter().position(Option::is_none) else {
            return Ok(false);
        };
        let queued_jobs = std::mem::take(&mut self.shared.queue_state.lock().queued_jobs);
        if queued_jobs.is_empty() {
            return Ok(false);
        }
        let (jobs, reply_senders) = queued_jobs
            .into_iter()
            .map(|QueuedJob { job, reply_tx }| (job, reply_tx))
            .unzip();
        // Store the batch before launching it. If the launch fails halfway, the device may still be
        // using the batch's memory, so that memory must not be freed.
        let batch = self.lanes[lane_index].insert(RunningBatch {
            jobs,
            reply_senders,
            started_at: Instant::now(),
        });
        self.device.launch(lane_index, &mut batch.jobs)?;
        batch.started_at = Instant::now();
        self.shared
            .launched_batch_count
            .fetch_add(1, Ordering::Relaxed);
        Ok(true)
    }
}
