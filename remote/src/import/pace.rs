//! Limits the bandwidth and the memory that a bucket import uses to copy objects from another S3
//! store.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tenfour_metadata_client::jobs::Job;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// Gateway buffer memory that the transfers of one import job may hold, in MiB. The gateway's other
/// buffers are left for client requests.
const MEMORY_BUDGET_MIB: usize = 128;
/// Maximum amount of the memory budget that one transfer reserves, however large the object is. It
/// is about the size of one erasure-coded stripe, including parity.
const TRANSFER_RESERVATION_MIB_MAX: u64 = 16;
/// Bandwidth left unused for up to this long can be used later, in a burst.
const BURST_WINDOW: Duration = Duration::from_millis(100);
/// How often a rate-limited transfer updates `received_bytes`.
const PROGRESS_UPDATES_PER_SECOND: u64 = 10;

pub(super) struct TransferLimiter {
    /// Applies the limit that all of a gateway's imports share.
    job: Option<Job>,
    bytes_per_second: Option<u64>,
    /// Transfers sleep until this time. At exactly the rate limit, it would take until then to
    /// receive all bytes received so far.
    throttled_until: Mutex<Instant>,
    memory_mib_permits: Semaphore,
    received_bytes: AtomicU64,
}

impl TransferLimiter {
    pub(super) fn new(bytes_per_second: Option<u64>) -> Self {
        Self {
            job: None,
            bytes_per_second,
            throttled_until: Mutex::new(Instant::now()),
            memory_mib_permits: Semaphore::new(MEMORY_BUDGET_MIB),
            received_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn for_job(self, job: Job) -> Self {
        Self {
            job: Some(job),
            ..self
        }
    }

    pub(super) fn is_rate_limited(&self) -> bool {
        let job_limit = self.job.as_ref().and_then(Job::operator_limit);
        self.bytes_per_second.is_some() || job_limit.is_some_and(|limit| limit > 0)
    }

    /// Waits until the memory budget allows a transfer of this size. Hold the permit during the
    /// transfer.
    pub(super) async fn reserve_memory(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        self.memory_mib_permits
            .acquire_many((bytes >> 20).min(TRANSFER_RESERVATION_MIB_MAX) as u32)
            .await
            .ok()
    }

    /// Like `throttle`, but also adds the bytes to `received_bytes`.
    pub(super) async fn throttle_and_count(&self, bytes: usize) {
        // At a low rate limit, the wait for these bytes may take minutes. Count them in steps, so
        // that the reported rate is steady.
        let step_bytes = self.bytes_per_second.map_or(bytes, |rate| {
            (rate / PROGRESS_UPDATES_PER_SECOND).max(1) as usize
        });
        let mut remaining_bytes = bytes;
        while remaining_bytes > 0 {
            let current_step_bytes = remaining_bytes.min(step_bytes);
            self.throttle(current_step_bytes).await;
            self.received_bytes
                .fetch_add(current_step_bytes as u64, Ordering::Relaxed);
            remaining_bytes -= current_step_bytes;
        }
    }

    /// Accounts for bytes that were just received, and sleeps until the transfer rate is back
    /// within the limit.
    pub(super) async fn throttle(&self, bytes: usize) {
        if let Some(job) = &self.job {
            job.throttle(bytes).await;
        }
        if let Some(rate) = self.bytes_per_second {
            let wake_at = {
                let mut throttled_until = self.throttled_until.lock();
                let now = Instant::now();
                *throttled_until = throttled_until
                    .max(now.checked_sub(BURST_WINDOW).unwrap_or(now))
                    + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
                *throttled_until
            };
            sleep_until(wake_at).await;
        }
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }
}
