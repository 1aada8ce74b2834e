//! The slowest requests of the last minute or two, with what an operator needs to find them again.
//!
//! A request that is none of them costs two loads.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// So many are kept of each minute.
const KEPT: usize = 10;
const MINUTE_MS: u64 = 60_000;
/// Longest path that is kept, bytes.
const PATH_MAX: usize = 300;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A request that took long.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct SlowRequest {
    /// When it came, milliseconds since 1970.
    pub time_ms: u64,
    /// The id that its client was told.
    pub id: String,
    /// What it did.
    pub operation: String,
    /// Bucket and key as they stand in the path.
    pub path: String,
    /// Of the answer; `None` when its client had gone before.
    pub status: Option<u16>,
    /// Until the first byte of the answer; `None` when there was none.
    pub first_byte_seconds: Option<f64>,
    /// Until its last byte.
    pub seconds: f64,
    /// Of its body, and of the answer's.
    pub received: u64,
    /// See `received`.
    pub sent: u64,
}

/// The slowest requests.
#[derive(Debug, Default)]
pub struct Slowest {
    /// What is quicker is none of them, microseconds.
    floor: AtomicU64,
    /// When this minute ends, milliseconds after [`START`].
    ends: AtomicU64,
    minutes: Mutex<[Vec<SlowRequest>; 2]>,
}

impl Slowest {
    /// A request took so long.
    pub fn note(&self, took: Duration, request: impl FnOnce() -> SlowRequest) {
        self.note_at(START.elapsed(), took, request);
    }

    /// Those of this minute and of the one before, slowest first.
    pub fn all(&self) -> Vec<SlowRequest> {
        self.all_at(START.elapsed())
    }

    fn note_at(&self, now: Duration, took: Duration, request: impl FnOnce() -> SlowRequest) {
        let (now, micros) = (now.as_millis() as u64, took.as_micros() as u64);
        if micros <= self.floor.load(Ordering::Relaxed) && now < self.ends.load(Ordering::Relaxed) {
            return;
        }
        let mut request = request();
        request.path.truncate(request.path.floor_char_boundary(PATH_MAX));
        let mut minutes = self.minutes.lock();
        self.turn(&mut minutes, now);
        let [this, _] = &mut *minutes;
        let place = this.partition_point(|other| other.seconds >= request.seconds);
        this.insert(place, request);
        this.truncate(KEPT);
        let floor = this.last().filter(|_| this.len() == KEPT).map_or(0.0, |last| last.seconds);
        self.floor.store((floor * 1e6) as u64, Ordering::Relaxed);
    }

    fn all_at(&self, now: Duration) -> Vec<SlowRequest> {
        let mut minutes = self.minutes.lock();
        self.turn(&mut minutes, now.as_millis() as u64);
        let mut all = minutes.concat();
        all.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        all
    }

    /// Begins another minute when this one is over.
    fn turn(&self, minutes: &mut [Vec<SlowRequest>; 2], now: u64) {
        let ends = self.ends.load(Ordering::Relaxed);
        if now < ends {
            return;
        }
        let last = std::mem::take(&mut minutes[0]);
        minutes[1] = if now < ends + MINUTE_MS { last } else { Vec::new() };
        self.floor.store(0, Ordering::Relaxed);
        self.ends.store(now + MINUTE_MS, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_are_kept_for_a_minute_or_two() {
        let slowest = Slowest::default();
        let note = |at: u64, ms: u64| {
            let (at, took) = (Duration::from_secs(at), Duration::from_millis(ms));
            let path = format!("/b/{}", "é".repeat(ms as usize));
            slowest.note_at(at, took, || SlowRequest {
                seconds: took.as_secs_f64(),
                path,
                ..SlowRequest::default()
            });
        };
        let told = |at: u64| {
            let all = slowest.all_at(Duration::from_secs(at));
            all.iter().map(|request| (request.seconds * 1e3).round() as u64).collect::<Vec<_>>()
        };
        (1..=30).for_each(|ms| note(1, ms));
        note(2, 400);
        assert_eq!(told(2), [400, 30, 29, 28, 27, 26, 25, 24, 23, 22]);
        assert!(slowest.all_at(Duration::from_secs(2))[0].path.len() <= PATH_MAX);
        note(70, 5);
        assert_eq!((told(70).len(), told(70)[10]), (11, 5), "a new minute begins with any request");
        assert_eq!(told(135), [5]);
        assert!(told(300).is_empty());
    }
}
