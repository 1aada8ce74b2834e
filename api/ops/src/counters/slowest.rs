//! Keeps the slowest requests of the last one to two minutes, with the details that an operator
//! needs to trace them.
//!
//! For a request that is not among the slowest, `record` costs only two atomic loads.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Number of requests kept per one-minute window.
const REQUESTS_PER_WINDOW: usize = 10;
const WINDOW_MS: u64 = 60_000;
/// Paths are truncated to this many bytes.
const PATH_BYTES_MAX: usize = 300;

static CLOCK_START: LazyLock<Instant> = LazyLock::new(Instant::now);

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct SlowRequest {
    /// Arrival time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The request id returned to the client.
    pub id: String,
    pub operation: String,
    /// Bucket and key, as they appear in the request path.
    pub path: String,
    /// The response status; `None` if the client disconnected first.
    pub status: Option<u16>,
    /// Time to the first byte of the response, if there was one.
    pub first_byte_seconds: Option<f64>,
    /// Time to the last byte of the response.
    pub seconds: f64,
    /// Bytes of the request body.
    pub received: u64,
    /// Bytes of the response body.
    pub sent: u64,
}

#[derive(Debug, Default)]
pub struct SlowRequestLog {
    /// A request is recorded only if it takes longer than this. The threshold is 0 until the
    /// current window is full. After that, it is the duration of the fastest request kept in the
    /// window.
    threshold_micros: AtomicU64,
    /// End of the current one-minute window, in milliseconds since [`CLOCK_START`].
    window_end_ms: AtomicU64,
    current_and_previous_window: Mutex<[Vec<SlowRequest>; 2]>,
}

impl SlowRequestLog {
    /// Records a request if it is among the slowest of the current window.
    pub fn record(&self, duration: Duration, describe_request: impl FnOnce() -> SlowRequest) {
        self.record_at(CLOCK_START.elapsed(), duration, describe_request);
    }

    /// Returns the requests of the current and the previous window, slowest first.
    pub fn snapshot(&self) -> Vec<SlowRequest> {
        self.snapshot_at(CLOCK_START.elapsed())
    }

    fn record_at(
        &self,
        now: Duration,
        duration: Duration,
        describe_request: impl FnOnce() -> SlowRequest,
    ) {
        let now_ms = now.as_millis() as u64;
        let duration_micros = duration.as_micros() as u64;
        if duration_micros <= self.threshold_micros.load(Ordering::Relaxed)
            && now_ms < self.window_end_ms.load(Ordering::Relaxed)
        {
            return;
        }
        let mut request = describe_request();
        request
            .path
            .truncate(request.path.floor_char_boundary(PATH_BYTES_MAX));
        let mut current_and_previous_window = self.current_and_previous_window.lock();
        self.rotate_windows(&mut current_and_previous_window, now_ms);
        let [current_window, _] = &mut *current_and_previous_window;
        let insert_index = current_window.partition_point(|other| other.seconds >= request.seconds);
        current_window.insert(insert_index, request);
        current_window.truncate(REQUESTS_PER_WINDOW);
        let threshold_seconds = current_window
            .last()
            .filter(|_| current_window.len() == REQUESTS_PER_WINDOW)
            .map_or(0.0, |fastest_request| fastest_request.seconds);
        self.threshold_micros
            .store((threshold_seconds * 1e6) as u64, Ordering::Relaxed);
    }

    fn snapshot_at(&self, now: Duration) -> Vec<SlowRequest> {
        let mut current_and_previous_window = self.current_and_previous_window.lock();
        self.rotate_windows(&mut current_and_previous_window, now.as_millis() as u64);
        let mut requests = current_and_previous_window.concat();
        requests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        requests
    }

    /// Starts a new window if the current one has ended. `windows` is `[current, previous]`.
    fn rotate_windows(&self, windows: &mut [Vec<SlowRequest>; 2], now_ms: u64) {
        let window_end_ms = self.window_end_ms.load(Ordering::Relaxed);
        if now_ms < window_end_ms {
            return;
        }
        let ended_window = std::mem::take(&mut windows[0]);
        windows[1] = if now_ms < window_end_ms + WINDOW_MS {
            ended_window
        } else {
            Vec::new()
        };
        self.threshold_micros.store(0, Ordering::Relaxed);
        self.window_end_ms
            .store(now_ms + WINDOW_MS, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_expire_after_two_windows() {
        let log = SlowRequestLog::default();
        let record = |now_secs: u64, duration_ms: u64| {
            let now = Duration::from_secs(now_secs);
            let duration = Duration::from_millis(duration_ms);
            let path = format!("/b/{}", "é".repeat(duration_ms as usize));
            log.record_at(now, duration, || SlowRequest {
                seconds: duration.as_secs_f64(),
                path,
                ..SlowRequest::default()
            });
        };
        let durations_ms_at = |now_secs: u64| {
            let requests = log.snapshot_at(Duration::from_secs(now_secs));
            requests
                .iter()
                .map(|request| (request.seconds * 1e3).round() as u64)
                .collect::<Vec<_>>()
        };
        (1..=30).for_each(|ms| record(1, ms));
        record(2, 400);
        assert_eq!(
            durations_ms_at(2),
            [400, 30, 29, 28, 27, 26, 25, 24, 23, 22]
        );
        assert!(log.snapshot_at(Duration::from_secs(2))[0].path.len() <= PATH_BYTES_MAX);
        record(70, 5);
        assert_eq!(
            (durations_ms_at(70).len(), durations_ms_at(70)[10]),
            (11, 5),
            "a new window must record even a fast request"
        );
        assert_eq!(durations_ms_at(135), [5]);
        assert!(durations_ms_at(300).is_empty());
    }
}
