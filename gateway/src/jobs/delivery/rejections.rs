//! Tracks the events that an event target rejects while it accepts others. Such events are
//! eventually dropped, because they would otherwise block later events forever. An event target is
//! a destination of bucket notifications, such as a webhook.
//!
//! A rejection alone is not enough to drop an event. The target must also have accepted another
//! event. A target with a wrong token or address rejects everything, and then all events must wait
//! until its configuration is fixed.
//!
//! If all remaining events are queued behind a rejected event, the target gets no chance to accept
//! one. An event that has been rejected often enough and for long enough is therefore considered
//! overdue (`RejectedEvents::is_overdue`). Later events are then sent even though it is
//! undelivered, until one of them fails.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// An event is dropped only after this many rejections, spanning at least
/// `REJECTED_DURATION_BEFORE_DROP`.
const REJECTIONS_BEFORE_DROP: u32 = 5;
const REJECTED_DURATION_BEFORE_DROP: Duration = Duration::from_secs(60);

/// The rejected events of one backlog (the queue of undelivered events for one event target).
#[derive(Default)]
pub(super) struct RejectedEvents {
    /// Events that were rejected but not dropped, by sequence number.
    histories: BTreeMap<u64, RejectionHistory>,
    /// Sequence numbers of the dropped events that are still in the backlog.
    dropped_numbers: BTreeSet<u64>,
}

struct RejectionHistory {
    rejection_count: u32,
    first_rejected_at: Instant,
    /// Whether the target has accepted another event since the first rejection.
    target_accepts_others: bool,
}

impl RejectedEvents {
    /// Whether the event's next rejection would reach both `REJECTIONS_BEFORE_DROP` and
    /// `REJECTED_DURATION_BEFORE_DROP`. Later events may then be sent ahead of it.
    pub(super) fn is_overdue(&self, event_number: u64, now: Instant) -> bool {
        let is_overdue = |history: &RejectionHistory| {
            history.rejection_count + 1 >= REJECTIONS_BEFORE_DROP
                && now.duration_since(history.first_rejected_at)
                    >= REJECTED_DURATION_BEFORE_DROP.scaled()
        };
        self.histories.get(&event_number).is_some_and(is_overdue)
    }

    /// Records which events the target rejected in a delivery attempt, and whether it accepted any
    /// others. Returns the sequence numbers of the events to drop.
    pub(super) fn record_attempt(
        &mut self,
        rejected_numbers: &[u64],
        any_accepted: bool,
        now: Instant,
    ) -> Vec<u64> {
        let overdue_numbers: Vec<u64> = rejected_numbers
            .iter()
            .copied()
            .filter(|number| self.is_overdue(*number, now))
            .collect();
        // Set `target_accepts_others` only for events that were already rejected in an earlier
        // attempt. If an event is first rejected now, the others may have been accepted just before
        // the target started to reject everything.
        self.histories
            .values_mut()
            .for_each(|history| history.target_accepts_others |= any_accepted);
        for event_number in rejected_numbers {
            let new_history = RejectionHistory {
                rejection_count: 0,
                first_rejected_at: now,
                target_accepts_others: false,
            };
            self.histories
                .entry(*event_number)
                .or_insert(new_history)
                .rejection_count += 1;
        }
        let target_accepted_other_events = |number: &u64| {
            self.histories
                .get(number)
                .is_some_and(|history| history.target_accepts_others)
        };
        let numbers_to_drop: Vec<u64> = overdue_numbers
            .into_iter()
            .filter(target_accepted_other_events)
            .collect();
        for event_number in &numbers_to_drop {
            self.histories.remove(event_number);
        }
        self.dropped_numbers.extend(&numbers_to_drop);
        numbers_to_drop
    }

    /// Returns the dropped events with numbers below `end_number`.
    pub(super) fn dropped_below(&self, end_number: u64) -> Vec<u64> {
        self.dropped_numbers.range(..end_number).copied().collect()
    }

    /// Forgets all events with numbers below `end_number`.
    pub(super) fn trim_below(&mut self, end_number: u64) {
        self.histories = self.histories.split_off(&end_number);
        self.dropped_numbers = self.dropped_numbers.split_off(&end_number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistently_rejected_event_is_dropped() {
        let start_time = Instant::now();
        let time_at = |seconds| start_time + Duration::from_secs(seconds);
        let mut rejected_events = RejectedEvents::default();
        for seconds in [0, 1, 3, 7, 15, 31, 59] {
            assert!(
                !rejected_events.is_overdue(7, time_at(seconds)),
                "{seconds}"
            );
            assert!(
                rejected_events
                    .record_attempt(&[7], true, time_at(seconds))
                    .is_empty()
            );
        }
        assert!(
            rejected_events.is_overdue(7, time_at(60))
                && !rejected_events.is_overdue(8, time_at(60))
        );
        assert_eq!(
            rejected_events.record_attempt(&[7, 8], false, time_at(60)),
            [7]
        );
        assert_eq!(
            (
                rejected_events.dropped_below(7),
                rejected_events.dropped_below(8)
            ),
            (vec![], vec![7])
        );
        rejected_events.trim_below(8);
        assert!(rejected_events.dropped_below(u64::MAX).is_empty());
    }

    #[test]
    fn nothing_is_dropped_while_target_rejects_everything() {
        let start_time = Instant::now();
        let mut rejected_events = RejectedEvents::default();
        for hour in 0..30 {
            assert!(
                rejected_events
                    .record_attempt(&[7], false, start_time + Duration::from_secs(3600 * hour))
                    .is_empty()
            );
        }
        let now = start_time + Duration::from_secs(3600 * 30);
        assert!(
            rejected_events.is_overdue(7, now),
            "later events must be tried ahead of the rejected one"
        );
        assert_eq!(
            rejected_events.record_attempt(&[7], true, now),
            [7],
            "the event is dropped once a later one is accepted"
        );
    }

    #[test]
    fn acceptance_before_first_rejection_is_ignored() {
        let start_time = Instant::now();
        let mut rejected_events = RejectedEvents::default();
        assert!(
            rejected_events
                .record_attempt(&[7], true, start_time)
                .is_empty()
        );
        for hour in 1..30 {
            assert!(
                rejected_events
                    .record_attempt(
                        &[7, 8],
                        false,
                        start_time + Duration::from_secs(3600 * hour)
                    )
                    .is_empty()
            );
        }
    }

    #[test]
    fn event_is_dropped_no_earlier_than_fifth_rejection() {
        let start_time = Instant::now();
        let mut rejected_events = RejectedEvents::default();
        for minute in 0..4 {
            let now = start_time + Duration::from_secs(60 * minute);
            assert!(rejected_events.record_attempt(&[7], true, now).is_empty());
        }
        assert_eq!(
            rejected_events.record_attempt(&[7], true, start_time + Duration::from_secs(240)),
            [7]
        );
    }
}
