//! Tracks events that a target rejects while it accepts others. Such events are eventually dropped,
//! because they would otherwise block later events forever.
//!
//! Whether the target accepts other events is observed, not inferred from the status code. A target
//! with a wrong token or address rejects everything, in which case all events wait until its
//! configuration is fixed. If all remaining events are queued behind a rejected event, they are
//! tried out of order, one more on each attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// An event is dropped only after this many rejections, spanning at least
/// `REJECTED_DURATION_BEFORE_DROP`.
const ATTEMPTS_BEFORE_DROP: u32 = 5;
const REJECTED_DURATION_BEFORE_DROP: Duration = Duration::from_secs(60);

/// The rejected events of one backlog.
#[derive(Default)]
pub(super) struct RejectedEvents {
    /// Keyed by event number.
    pending_rejections: BTreeMap<u64, Rejection>,
    /// Dropped events that have not yet been removed from the backlog.
    dropped_events: BTreeSet<u64>,
}

struct Rejection {
    attempts: u32,
    first_rejected_at: Instant,
    /// Whether the target has accepted another event since the first rejection.
    target_accepts_others: bool,
}

impl RejectedEvents {
    /// Whether this event has been rejected for long enough that later events may be tried ahead of
    /// it.
    pub(super) fn is_overdue(&self, number: u64, now: Instant) -> bool {
        let is_overdue = |rejection: &Rejection| {
            rejection.attempts + 1 >= ATTEMPTS_BEFORE_DROP
                && now.duration_since(rejection.first_rejected_at)
                    >= REJECTED_DURATION_BEFORE_DROP.scaled()
        };
        self.pending_rejections.get(&number).is_some_and(is_overdue)
    }

    /// Records which events were rejected, and whether any others were accepted. Returns the events
    /// to drop.
    pub(super) fn record(
        &mut self,
        rejected_events: &[u64],
        any_accepted: bool,
        now: Instant,
    ) -> Vec<u64> {
        let overdue_events: Vec<u64> = rejected_events
            .iter()
            .copied()
            .filter(|number| self.is_overdue(*number, now))
            .collect();
        // Update only earlier rejections: a first rejection may have come after the last accepted
        // event.
        self.pending_rejections
            .values_mut()
            .for_each(|rejection| rejection.target_accepts_others |= any_accepted);
        for number in rejected_events {
            let first_rejection = Rejection {
                attempts: 0,
                first_rejected_at: now,
                target_accepts_others: false,
            };
            self.pending_rejections
                .entry(*number)
                .or_insert(first_rejection)
                .attempts += 1;
        }
        let accepts_others = |number: &u64| {
            self.pending_rejections
                .get(number)
                .is_some_and(|rejection| rejection.target_accepts_others)
        };
        let events_to_drop: Vec<u64> = overdue_events.into_iter().filter(accepts_others).collect();
        for number in &events_to_drop {
            self.pending_rejections.remove(number);
        }
        self.dropped_events.extend(&events_to_drop);
        events_to_drop
    }

    /// Returns the dropped events with numbers below `limit`.
    pub(super) fn dropped_below(&self, limit: u64) -> Vec<u64> {
        self.dropped_events.range(..limit).copied().collect()
    }

    /// Forgets all events with numbers below `limit`.
    pub(super) fn trim_below(&mut self, limit: u64) {
        self.pending_rejections = self.pending_rejections.split_off(&limit);
        self.dropped_events = self.dropped_events.split_off(&limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistently_rejected_event_is_dropped() {
        let started = Instant::now();
        let after_seconds = |seconds| started + Duration::from_secs(seconds);
        let mut rejections = RejectedEvents::default();
        for seconds in [0, 1, 3, 7, 15, 31, 59] {
            assert!(
                !rejections.is_overdue(7, after_seconds(seconds)),
                "{seconds}"
            );
            assert!(
                rejections
                    .record(&[7], true, after_seconds(seconds))
                    .is_empty()
            );
        }
        assert!(
            rejections.is_overdue(7, after_seconds(60))
                && !rejections.is_overdue(8, after_seconds(60))
        );
        assert_eq!(rejections.record(&[7, 8], false, after_seconds(60)), [7]);
        assert_eq!(
            (rejections.dropped_below(7), rejections.dropped_below(8)),
            (vec![], vec![7])
        );
        rejections.trim_below(8);
        assert!(rejections.dropped_below(u64::MAX).is_empty());
    }

    #[test]
    fn nothing_is_dropped_while_target_rejects_everything() {
        let started = Instant::now();
        let mut rejections = RejectedEvents::default();
        for hour in 0..30 {
            assert!(
                rejections
                    .record(&[7], false, started + Duration::from_secs(3600 * hour))
                    .is_empty()
            );
        }
        let now = started + Duration::from_secs(3600 * 30);
        assert!(rejections.is_overdue(7, now), "later events are tried");
        assert_eq!(
            rejections.record(&[7], true, now),
            [7],
            "the event is dropped once a later one is accepted"
        );
    }

    #[test]
    fn acceptance_before_first_rejection_is_ignored() {
        let started = Instant::now();
        let mut rejections = RejectedEvents::default();
        assert!(rejections.record(&[7], true, started).is_empty());
        for hour in 1..30 {
            assert!(
                rejections
                    .record(&[7, 8], false, started + Duration::from_secs(3600 * hour))
                    .is_empty()
            );
        }
    }

    #[test]
    fn few_rejections_never_drop_an_event() {
        let started = Instant::now();
        let mut rejections = RejectedEvents::default();
        for minute in 0..4 {
            let now = started + Duration::from_secs(60 * minute);
            assert!(rejections.record(&[7], true, now).is_empty());
        }
        assert_eq!(
            rejections.record(&[7], true, started + Duration::from_secs(240)),
            [7]
        );
    }
}
