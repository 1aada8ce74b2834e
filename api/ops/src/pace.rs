//! Protection against slow clients: an idle timeout and a minimum transfer rate for request bodies.
//!
//! A shortage exists while other requests are stalled waiting for memory or connections. During a
//! shortage, slow bodies are aborted sooner (evicted) to free those resources.
//!
//! The limits apply only to time spent waiting for the client, not to time spent waiting for
//! storage.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::{Instant, timeout};

/// Maximum idle time within a request body, as in Amazon S3.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The transfer rate is measured over consecutive windows. A window ends after this much time has
/// been spent waiting for the client. The first window is exempt from the minimum rate, except
/// during a shortage.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Minimum average rate in a window, in bytes per second spent waiting for the client.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// Object data gets a longer window and a lower minimum rate, because it may share a slow network
/// link with other transfers.
const OBJECT_RATE_WINDOW: Duration = Duration::from_secs(60);
const OBJECT_MIN_BYTES_PER_SECOND: u64 = 1 << 10;
/// During a shortage, a body is evicted in either of two cases:
///
/// - It has been idle for this long.
/// - The current window has lasted this long, and its rate is below the minimum.
const SHORTAGE_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Interval between eviction checks.
const SHORTAGE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Enforces the idle timeout and the minimum rate on one body.
pub struct SlowClientGuard {
    idle_timeout: Duration,
    rate_window: Duration,
    min_bytes_per_second: u64,
    is_first_window: bool,
    window_wait_time: Duration,
    window_bytes: u64,
    /// Reports whether other requests are stalled waiting for the memory or connection that this
    /// body holds. If `None`, the body is never evicted.
    shortage_signal: Option<ShortageSignal>,
}

impl Default for SlowClientGuard {
    fn default() -> Self {
        Self::new(IDLE_TIMEOUT.scaled(), RATE_WINDOW.scaled())
    }
}

impl SlowClientGuard {
    pub fn new(idle_timeout: Duration, rate_window: Duration) -> Self {
        Self {
            idle_timeout,
            rate_window,
            min_bytes_per_second: MIN_BYTES_PER_SECOND,
            is_first_window: true,
            window_wait_time: Duration::ZERO,
            window_bytes: 0,
            shortage_signal: None,
        }
    }

    /// Makes the body subject to eviction while other requests wait for the resource that the body
    /// holds.
    pub fn with_shortage_signal(self, shortage_signal: ShortageSignal) -> Self {
        Self {
            shortage_signal: Some(shortage_signal),
            ..self
        }
    }

    /// Returns a guard with the more lenient limits for object data.
    pub fn for_object_data() -> Self {
        Self {
            min_bytes_per_second: OBJECT_MIN_BYTES_PER_SECOND,
            ..Self::new(IDLE_TIMEOUT.scaled(), OBJECT_RATE_WINDOW.scaled())
        }
    }

    /// Waits for the client's next data. Returns `None` if the client is too slow.
    pub async fn wait_for_data<T>(&mut self, next_data: impl Future<Output = T>) -> Option<T> {
        if self.window_ended_too_slow() || self.should_evict(Duration::ZERO) {
            return None;
        }
        let mut next_data = std::pin::pin!(next_data);
        if let std::task::Poll::Ready(output) = futures::poll!(next_data.as_mut()) {
            return Some(output);
        }
        let started_at = Instant::now();
        let output = tokio::select! {
            timeout_result = timeout(self.idle_timeout, next_data) => timeout_result.ok(),
            () = self.wait_for_eviction(started_at) => None,
        };
        self.window_wait_time += started_at.elapsed();
        output
    }

    async fn wait_for_eviction(&self, idle_since: Instant) {
        if self.shortage_signal.is_none() {
            std::future::pending::<()>().await;
        }
        while !self.should_evict(idle_since.elapsed()) {
            tokio::time::sleep(SHORTAGE_POLL_INTERVAL).await;
        }
    }

    /// Whether there is a shortage, and this body is too slow or has been idle for too long.
    fn should_evict(&self, idle_time: Duration) -> bool {
        let total_wait_time = self.window_wait_time + idle_time;
        let grace_period = SHORTAGE_GRACE_PERIOD.scaled();
        self.shortage_signal
            .as_ref()
            .is_some_and(ShortageSignal::is_active)
            && total_wait_time >= grace_period
            && (idle_time >= grace_period
                || self.window_bytes < bytes_at_rate(total_wait_time, self.min_bytes_per_second))
    }

    pub fn record_received(&mut self, byte_count: usize) {
        self.window_bytes += byte_count as u64;
    }

    /// Starts the next window if the current one has ended. Returns `true` if the client was too
    /// slow in the window that ended. The first window is never too slow.
    fn window_ended_too_slow(&mut self) -> bool {
        if self.window_wait_time < self.rate_window {
            return false;
        }
        let is_slow =
            self.window_bytes < bytes_at_rate(self.window_wait_time, self.min_bytes_per_second);
        let was_first_window = std::mem::replace(&mut self.is_first_window, false);
        (self.window_wait_time, self.window_bytes) = (Duration::ZERO, 0);
        is_slow && !was_first_window
    }
}

fn bytes_at_rate(duration: Duration, bytes_per_second: u64) -> u64 {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX)
        .saturating_mul(bytes_per_second)
        / 1000
}

/// Signals that requests are stalled waiting for memory or connections, so that slow clients can be
/// evicted.
#[derive(Debug, Clone, Default)]
pub struct ShortageSignal {
    stalled_waiter_count: Arc<AtomicUsize>,
}

impl ShortageSignal {
    /// Whether any waiter is currently stalled.
    pub fn is_active(&self) -> bool {
        self.stalled_waiter_count.load(Ordering::Relaxed) > 0
    }

    /// Awaits `acquire_future`, a future that obtains memory or a connection. Once the wait exceeds
    /// `stall_threshold`, signals a shortage until the future completes.
    pub async fn track_wait<T>(
        &self,
        stall_threshold: Duration,
        acquire_future: impl Future<Output = T>,
    ) -> T {
        let mut acquire_future = pin!(acquire_future);
        if let Ok(output) = timeout(stall_threshold, acquire_future.as_mut()).await {
            return output;
        }
        self.stalled_waiter_count.fetch_add(1, Ordering::Relaxed);
        let _waiter = StalledWaiter(&self.stalled_waiter_count);
        acquire_future.await
    }
}

/// Counts as a stalled waiter until dropped.
struct StalledWaiter<'a>(&'a AtomicUsize);

impl Drop for StalledWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(5);

    #[tokio::test]
    async fn idle_client_times_out() {
        let mut guard = SlowClientGuard::new(TICK, TICK);
        assert_eq!(guard.wait_for_data(async { 1 }).await, Some(1));
        assert_eq!(
            guard.wait_for_data(std::future::pending::<()>()).await,
            None
        );
    }

    #[test]
    fn body_may_pause_as_long_as_in_amazon_s3() {
        let pause = Duration::from_secs(20).scaled();
        for mut guard in [
            SlowClientGuard::default(),
            SlowClientGuard::for_object_data(),
        ] {
            assert!(guard.idle_timeout >= pause && !guard.should_evict(pause));
            guard.window_wait_time += pause;
            assert!(!guard.window_ended_too_slow());
        }
    }

    #[tokio::test]
    async fn slow_client_is_dropped_after_first_window_and_fast_one_continues() {
        let mut slow_guard = SlowClientGuard::new(Duration::from_secs(9), TICK * 4);
        let mut fast_guard = SlowClientGuard::new(Duration::from_secs(9), TICK * 4);
        let mut wait_count = 0;
        while slow_guard
            .wait_for_data(tokio::time::sleep(TICK))
            .await
            .is_some()
        {
            slow_guard.record_received(1);
            assert!(
                fast_guard
                    .wait_for_data(tokio::time::sleep(TICK))
                    .await
                    .is_some()
            );
            fast_guard.record_received(1 << 20);
            wait_count += 1;
            assert!(wait_count < 100, "the slow client was not detected");
        }
        assert!(wait_count >= 2);
    }

    #[test]
    fn shortage_evicts_slow_and_idle_bodies() {
        let make_guard = |window_wait_time, window_bytes, shortage_signal| SlowClientGuard {
            window_wait_time,
            window_bytes,
            ..SlowClientGuard::default().with_shortage_signal(shortage_signal)
        };
        let active_shortage = ShortageSignal {
            stalled_waiter_count: Arc::new(AtomicUsize::new(1)),
        };
        let grace_period = SHORTAGE_GRACE_PERIOD.scaled();
        let bytes_at_100_kib_per_second = bytes_at_rate(grace_period, 100 << 10);
        assert!(
            make_guard(grace_period, 100_000, active_shortage.clone()).should_evict(Duration::ZERO)
        );
        assert!(
            !make_guard(grace_period / 2, 0, active_shortage.clone()).should_evict(Duration::ZERO)
        );
        assert!(
            !make_guard(
                grace_period,
                bytes_at_100_kib_per_second,
                active_shortage.clone()
            )
            .should_evict(Duration::ZERO)
        );
        assert!(make_guard(Duration::ZERO, 1 << 30, active_shortage).should_evict(grace_period));
        assert!(
            !make_guard(grace_period, 100_000, ShortageSignal::default())
                .should_evict(grace_period)
        );
    }

    #[test]
    fn object_upload_tolerates_slow_link() {
        let make_guard = |window_bytes| SlowClientGuard {
            window_wait_time: OBJECT_RATE_WINDOW * 2,
            window_bytes,
            is_first_window: false,
            ..SlowClientGuard::for_object_data()
        };
        assert!(!make_guard(8 * 120 * 1024).window_ended_too_slow());
        assert!(make_guard(100_000).window_ended_too_slow());
    }

    #[tokio::test]
    async fn long_wait_signals_shortage() {
        let shortage_signal = ShortageSignal::default();
        let mut unstalled_waiter = pin!(
            shortage_signal.track_wait(Duration::from_secs(600), std::future::pending::<()>())
        );
        let mut stalled_waiter =
            Box::pin(shortage_signal.track_wait(Duration::ZERO, std::future::pending::<()>()));
        while !shortage_signal.is_active() {
            assert!(
                futures::poll!(unstalled_waiter.as_mut()).is_pending()
                    && futures::poll!(stalled_waiter.as_mut()).is_pending()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(stalled_waiter);
        assert!(!shortage_signal.is_active());
    }

    #[tokio::test]
    async fn client_that_slows_down_after_fast_start_is_dropped() {
        let mut guard = SlowClientGuard::new(Duration::from_secs(9), TICK * 4);
        guard.record_received(1 << 40);
        let mut wait_count = 0;
        while guard
            .wait_for_data(tokio::time::sleep(TICK))
            .await
            .is_some()
        {
            guard.record_received(1);
            wait_count += 1;
            assert!(wait_count < 100, "the slow client was not detected");
        }
    }

    #[tokio::test]
    async fn only_time_spent_waiting_for_client_counts() {
        let mut guard = SlowClientGuard::new(TICK, TICK);
        for _ in 0..10 {
            tokio::time::sleep(TICK).await;
            assert!(guard.wait_for_data(async {}).await.is_some());
        }
    }
}
