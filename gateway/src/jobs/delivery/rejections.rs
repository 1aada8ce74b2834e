//! Events that their target refuses although it takes others: they are dropped after a while, since they would hold back what comes after them for ever.
//!
//! Whether it takes others is seen and not guessed from a status: a target with a wrong token or address refuses everything, and then everything
//! waits until somebody has mended that. Where only events behind a refused one are left, these are tried past it, one more each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// An event is dropped when it was refused so often, and for so long.
const ATTEMPTS_BEFORE_DROP: u32 = 5;
const REJECTED_DURATION_BEFORE_DROP: Duration = Duration::from_secs(60);

/// What is known of a backlog's events that were refused.
#[derive(Default)]
pub(super) struct RejectedEvents {
    /// By their numbers.
    waiting: BTreeMap<u64, Rejection>,
    /// Those that were given up, until the group has forgotten them.
    dropped: BTreeSet<u64>,
}

struct Rejection {
    attempts: u32,
    since: Instant,
    /// The target has taken another event since.
    accepts_others: bool,
}

impl RejectedEvents {
    /// Whether events behind this one, which is refused again, may be tried before it is taken.
    pub(super) fn is_overdue(&self, number: u64, now: Instant) -> bool {
        let is_overdue = |rejection: &Rejection| {
            rejection.attempts + 1 >= ATTEMPTS_BEFORE_DROP
                && now.duration_since(rejection.since) >= REJECTED_DURATION_BEFORE_DROP.scaled()
        };
        self.waiting.get(&number).is_some_and(is_overdue)
    }

    /// Notes which events were refused, and whether others were taken; says which of them are given up.
    pub(super) fn record(&mut self, rejected: &[u64], any_accepted: bool, now: Instant) -> Vec<u64> {
        let overdue: Vec<u64> =
            rejected.iter().copied().filter(|number| self.is_overdue(*number, now)).collect();
        // What is refused for the first time may have come after the last one that was taken.
        self.waiting.values_mut().for_each(|rejection| rejection.accepts_others |= any_accepted);
        for number in rejected {
            let new = Rejection { attempts: 0, since: now, accepts_others: false };
            self.waiting.entry(*number).or_insert(new).attempts += 1;
        }
        let accepts_others =
            |number: &u64| self.waiting.get(number).is_some_and(|known| known.accepts_others);
        let to_drop: Vec<u64> = overdue.into_iter().filter(accepts_others).collect();
        for number in &to_drop {
            self.waiting.remove(number);
        }
        self.dropped.extend(&to_drop);
        to_drop
    }

    /// Those below this number that were given up.
    pub(super) fn dropped_below(&self, below: u64) -> Vec<u64> {
        self.dropped.range(..below).copied().collect()
    }

    /// What is below this number is settled.
    pub(super) fn trim_below(&mut self, below: u64) {
        self.waiting = self.waiting.split_off(&below);
        self.dropped = self.dropped.split_off(&below);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistently_rejected_event_is_dropped() {
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let mut rejections = RejectedEvents::default();
        for seconds in [0, 1, 3, 7, 15, 31, 59] {
            assert!(!rejections.is_overdue(7, at(seconds)), "{seconds}");
            assert!(rejections.record(&[7], true, at(seconds)).is_empty());
        }
        assert!(rejections.is_overdue(7, at(60)) && !rejections.is_overdue(8, at(60)));
        assert_eq!(rejections.record(&[7, 8], false, at(60)), [7]);
        assert_eq!((rejections.dropped_below(7), rejections.dropped_below(8)), (vec![], vec![7]));
        rejections.trim_below(8);
        assert!(rejections.dropped_below(u64::MAX).is_empty());
    }

    #[test]
    fn nothing_is_dropped_while_target_rejects_everything() {
        let started = Instant::now();
        let mut rejections = RejectedEvents::default();
        for hour in 0..30 {
            assert!(rejections.record(&[7], false, started + Duration::from_secs(3600 * hour)).is_empty());
        }
        let now = started + Duration::from_secs(3600 * 30);
        assert!(rejections.is_overdue(7, now), "later events are tried");
        assert_eq!(rejections.record(&[7], true, now), [7], "and taken");
    }

    #[test]
    fn acceptance_before_first_rejection_is_ignored() {
        let started = Instant::now();
        let mut rejections = RejectedEvents::default();
        assert!(rejections.record(&[7], true, started).is_empty());
        for hour in 1..30 {
            assert!(rejections.record(&[7, 8], false, started + Duration::from_secs(3600 * hour)).is_empty());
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
        assert_eq!(rejections.record(&[7], true, started + Duration::from_secs(240)), [7]);
    }
}
