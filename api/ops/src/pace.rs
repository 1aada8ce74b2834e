//! How slowly a client may send: a silence has a limit, and so has a trickle. And when those who send or take slowly have to make way.
//!
//! Only the time that was spent waiting for the client counts: a request that waits for the storage is not its fault.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tenfour_types::Scaled;
use tokio::time::{Instant, timeout};

/// Longest silence in a request's body.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// So much waiting is granted at first; after that the rate is looked at every time that so much waiting has passed.
const WINDOW: Duration = Duration::from_secs(10);
/// Slowest average rate in a window, bytes a second of waiting.
const RATE_MIN: u64 = 64 << 10;
/// The same of an object's bytes: they may come by a thin line, beside others.
const OBJECT_WINDOW: Duration = Duration::from_secs(60);
const OBJECT_RATE_MIN: u64 = 1 << 10;
/// While others wait for what a body holds, no silence may be so long, and after so much waiting the rate counts at once.
const SHORT_GRACE: Duration = Duration::from_secs(2);
/// So often that is looked at.
const SHORT_LOOK: Duration = Duration::from_millis(200);

/// Watches one body.
pub struct Pace {
    silence_max: Duration,
    window: Duration,
    rate_min: u64,
    is_graced: bool,
    waited: Duration,
    bytes: u64,
    /// Of what the body holds.
    shortage: Option<Shortage>,
}

impl Default for Pace {
    fn default() -> Self {
        Self::new(SILENCE_MAX.scaled(), WINDOW.scaled())
    }
}

impl Pace {
    /// With limits of its own.
    pub fn new(silence_max: Duration, window: Duration) -> Self {
        Self {
            silence_max,
            window,
            rate_min: RATE_MIN,
            is_graced: true,
            waited: Duration::ZERO,
            bytes: 0,
            shortage: None,
        }
    }

    /// For a body that holds what may be short: it must not be slow while others wait for that.
    pub fn holding(self, shortage: Shortage) -> Self {
        Self { shortage: Some(shortage), ..self }
    }

    /// For the bytes of an object.
    pub fn of_object() -> Self {
        Self { rate_min: OBJECT_RATE_MIN, ..Self::new(SILENCE_MAX.scaled(), OBJECT_WINDOW.scaled()) }
    }

    /// Waits for what the client sends next; `None` when it is too slow.
    pub async fn wait<T>(&mut self, next: impl Future<Output = T>) -> Option<T> {
        if self.is_trickle() || self.is_in_the_way(Duration::ZERO) {
            return None;
        }
        let mut next = std::pin::pin!(next);
        if let std::task::Poll::Ready(ready) = futures::poll!(next.as_mut()) {
            return Some(ready);
        }
        let begun = Instant::now();
        let ready = tokio::select! {
            ready = timeout(self.silence_max, next) => ready.ok(),
            () = self.until_in_the_way(begun) => None,
        };
        self.waited += begun.elapsed();
        ready
    }

    async fn until_in_the_way(&self, begun: Instant) {
        if self.shortage.is_none() {
            std::future::pending::<()>().await;
        }
        while !self.is_in_the_way(begun.elapsed()) {
            tokio::time::sleep(SHORT_LOOK).await;
        }
    }

    /// Whether others have waited for what it holds, and it is too slow, or silent for too long.
    fn is_in_the_way(&self, silence: Duration) -> bool {
        let (waited, grace) = (self.waited + silence, SHORT_GRACE.scaled());
        self.shortage.as_ref().is_some_and(Shortage::is_felt)
            && waited >= grace
            && (silence >= grace || self.bytes < bytes_in(waited, self.rate_min))
    }

    /// So many bytes came.
    pub fn received(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }

    /// Looks at the rate when a window has passed, and begins the next one.
    fn is_trickle(&mut self) -> bool {
        if self.waited < self.window {
            return false;
        }
        let is_slow = self.bytes < bytes_in(self.waited, self.rate_min);
        let is_graced = std::mem::replace(&mut self.is_graced, false);
        (self.waited, self.bytes) = (Duration::ZERO, 0);
        is_slow && !is_graced
    }
}

fn bytes_in(time: Duration, rate: u64) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX).saturating_mul(rate) / 1000
}

/// Tells those who hold memory and connections for slow clients that others have waited for some.
#[derive(Debug, Clone, Default)]
pub struct Shortage {
    waiting: Arc<AtomicUsize>,
}

impl Shortage {
    /// Whether somebody has waited for long, and still does.
    pub fn is_felt(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Waits for some; it is short when that takes longer than `patience`.
    pub async fn wait<T>(&self, patience: Duration, some: impl Future<Output = T>) -> T {
        let mut some = pin!(some);
        if let Ok(some) = timeout(patience, some.as_mut()).await {
            return some;
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _felt = Felt(&self.waiting);
        some.await
    }
}

/// Somebody who has waited for long.
struct Felt<'a>(&'a AtomicUsize);

impl Drop for Felt<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(5);

    #[tokio::test]
    async fn silence_ends_it() {
        let mut pace = Pace::new(MOMENT, MOMENT);
        assert_eq!(pace.wait(async { 1 }).await, Some(1));
        assert_eq!(pace.wait(std::future::pending::<()>()).await, None);
    }

    #[tokio::test]
    async fn a_trickle_ends_after_the_grace_and_an_honest_client_goes_on() {
        let mut trickle = Pace::new(Duration::from_secs(9), MOMENT * 4);
        let mut honest = Pace::new(Duration::from_secs(9), MOMENT * 4);
        let mut waits = 0;
        while trickle.wait(tokio::time::sleep(MOMENT)).await.is_some() {
            trickle.received(1);
            assert!(honest.wait(tokio::time::sleep(MOMENT)).await.is_some());
            honest.received(1 << 20);
            waits += 1;
            assert!(waits < 100, "the trickle was not noticed");
        }
        assert!(waits >= 2);
    }

    #[test]
    fn while_others_wait_a_body_may_neither_trickle_nor_be_silent() {
        let after = |waited, bytes, shortage| Pace { waited, bytes, ..Pace::default().holding(shortage) };
        let felt = Shortage { waiting: Arc::new(AtomicUsize::new(1)) };
        let grace = SHORT_GRACE.scaled();
        let ordinary_line = bytes_in(grace, 100 << 10);
        assert!(after(grace, 100_000, felt.clone()).is_in_the_way(Duration::ZERO));
        assert!(!after(grace / 2, 0, felt.clone()).is_in_the_way(Duration::ZERO));
        assert!(!after(grace, ordinary_line, felt.clone()).is_in_the_way(Duration::ZERO));
        assert!(after(Duration::ZERO, 1 << 30, felt).is_in_the_way(grace));
        assert!(!after(grace, 100_000, Shortage::default()).is_in_the_way(grace));
    }

    #[test]
    fn an_object_may_come_by_a_thin_line() {
        let after = |bytes| Pace { waited: OBJECT_WINDOW * 2, bytes, is_graced: false, ..Pace::of_object() };
        assert!(!after(8 * 120 * 1024).is_trickle());
        assert!(after(100_000).is_trickle());
    }

    #[tokio::test]
    async fn a_shortage_is_felt_while_somebody_has_waited_for_long() {
        let shortage = Shortage::default();
        let mut soon = pin!(shortage.wait(Duration::from_secs(600), std::future::pending::<()>()));
        let mut late = Box::pin(shortage.wait(Duration::ZERO, std::future::pending::<()>()));
        while !shortage.is_felt() {
            assert!(futures::poll!(soon.as_mut()).is_pending() && futures::poll!(late.as_mut()).is_pending());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(late);
        assert!(!shortage.is_felt());
    }

    #[tokio::test]
    async fn what_came_fast_at_first_does_not_excuse_a_trickle() {
        let mut pace = Pace::new(Duration::from_secs(9), MOMENT * 4);
        pace.received(1 << 40);
        let mut waits = 0;
        while pace.wait(tokio::time::sleep(MOMENT)).await.is_some() {
            pace.received(1);
            waits += 1;
            assert!(waits < 100, "the trickle was not noticed");
        }
    }

    #[tokio::test]
    async fn time_that_is_not_waited_for_the_client_does_not_count() {
        let mut pace = Pace::new(MOMENT, MOMENT);
        for _ in 0..10 {
            tokio::time::sleep(MOMENT).await;
            assert!(pace.wait(async {}).await.is_some());
        }
    }
}
