//! Events that their target refuses although it takes others: they are dropped after a while, since they would hold back what comes after them for ever.
//!
//! Whether it takes others is seen and not guessed from a status: a target with a wrong token or address refuses everything, and then everything
//! waits until somebody has mended that. Where only events behind a refused one are left, these are tried past it, one more each time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// An event is dropped when it was refused so often, and for so long.
const TRIES: u32 = 5;
const REFUSED_FOR: Duration = Duration::from_secs(60);

/// What is known of a backlog's events that were refused.
#[derive(Default)]
pub(super) struct Refusals {
    /// By their numbers.
    waiting: BTreeMap<u64, Refusal>,
    /// Those that were given up, until the group has forgotten them.
    dropped: BTreeSet<u64>,
}

struct Refusal {
    tries: u32,
    since: Instant,
    /// The target has taken another event since.
    takes_others: bool,
}

impl Refusals {
    /// Whether events behind this one, which is refused again, may be tried before it is taken.
    pub(super) fn is_old(&self, number: u64, now: Instant) -> bool {
        let is_old = |refusal: &Refusal| {
            refusal.tries + 1 >= TRIES && now.duration_since(refusal.since) >= REFUSED_FOR.scaled()
        };
        self.waiting.get(&number).is_some_and(is_old)
    }

    /// Notes which events were refused, and whether others were taken; says which of them are given up.
    pub(super) fn note(&mut self, refused: &[u64], has_taken: bool, now: Instant) -> Vec<u64> {
        let old: Vec<u64> = refused.iter().copied().filter(|number| self.is_old(*number, now)).collect();
        // What is refused for the first time may have come after the last one that was taken.
        self.waiting.values_mut().for_each(|refusal| refusal.takes_others |= has_taken);
        for number in refused {
            let new = Refusal { tries: 0, since: now, takes_others: false };
            self.waiting.entry(*number).or_insert(new).tries += 1;
        }
        let takes_others = |number: &u64| self.waiting.get(number).is_some_and(|known| known.takes_others);
        let given_up: Vec<u64> = old.into_iter().filter(takes_others).collect();
        for number in &given_up {
            self.waiting.remove(number);
        }
        self.dropped.extend(&given_up);
        given_up
    }

    /// Those below this number that were given up.
    pub(super) fn dropped_below(&self, below: u64) -> Vec<u64> {
        self.dropped.range(..below).copied().collect()
    }

    /// What is below this number is settled.
    pub(super) fn forget(&mut self, below: u64) {
        self.waiting = self.waiting.split_off(&below);
        self.dropped = self.dropped.split_off(&below);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_given_up_when_it_alone_is_refused_often_and_for_long() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut refusals = Refusals::default();
        for seconds in [0, 1, 3, 7, 15, 31, 59] {
            assert!(!refusals.is_old(7, at(seconds)), "{seconds}");
            assert!(refusals.note(&[7], true, at(seconds)).is_empty());
        }
        assert!(refusals.is_old(7, at(60)) && !refusals.is_old(8, at(60)));
        assert_eq!(refusals.note(&[7, 8], false, at(60)), [7]);
        assert_eq!((refusals.dropped_below(7), refusals.dropped_below(8)), (vec![], vec![7]));
        refusals.forget(8);
        assert!(refusals.dropped_below(u64::MAX).is_empty());
    }

    #[test]
    fn nothing_is_given_up_while_the_target_takes_nothing() {
        let begun = Instant::now();
        let mut refusals = Refusals::default();
        for hour in 0..30 {
            assert!(refusals.note(&[7], false, begun + Duration::from_secs(3600 * hour)).is_empty());
        }
        let now = begun + Duration::from_secs(3600 * 30);
        assert!(refusals.is_old(7, now), "what is behind it is tried");
        assert_eq!(refusals.note(&[7], true, now), [7], "and taken");
    }

    #[test]
    fn what_was_taken_before_the_first_refusal_does_not_count() {
        let begun = Instant::now();
        let mut refusals = Refusals::default();
        assert!(refusals.note(&[7], true, begun).is_empty());
        for hour in 1..30 {
            assert!(refusals.note(&[7, 8], false, begun + Duration::from_secs(3600 * hour)).is_empty());
        }
    }

    #[test]
    fn a_few_refusals_are_not_enough_however_long_they_take() {
        let begun = Instant::now();
        let mut refusals = Refusals::default();
        for minute in 0..4 {
            let now = begun + Duration::from_secs(60 * minute);
            assert!(refusals.note(&[7], true, now).is_empty());
        }
        assert_eq!(refusals.note(&[7], true, begun + Duration::from_secs(240)), [7]);
    }
}
