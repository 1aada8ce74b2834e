//! Whose turn it is to deliver a backlog, and when: the first gateway at once, the others when it does not move.

use super::refusals::Refusals;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::index::Backlog;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// A backlog that does not move for so long is the next gateway's too: the first one may not know its target.
const PATIENCE: Duration = Duration::from_secs(60);
/// After a failure it is tried again after so long, at least and at most.
const REST: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// A backlog whose target nobody knows any more is kept for so long.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// What is to be done with a backlog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Turn {
    Wait,
    Deliver,
    /// Dropped, if its target is gone from everywhere.
    Abandoned,
}

/// What this gateway has seen of a backlog.
pub(super) struct Pace {
    /// How far it is delivered, and since when.
    below: u64,
    since: Instant,
    /// Whether this gateway has delivered it so far.
    is_mine: bool,
    /// A page of it is being delivered.
    pub(super) is_running: bool,
    /// Events after one that failed that were delivered all the same.
    pub(super) beyond: BTreeSet<u64>,
    /// Events that the target refused.
    pub(super) refusals: Refusals,
    rest: Duration,
    rests_until: Instant,
}

impl Pace {
    pub(super) fn new(backlog: &Backlog, now: Instant) -> Self {
        Self {
            below: backlog.delivered_below,
            since: now,
            is_mine: false,
            is_running: false,
            beyond: BTreeSet::new(),
            refusals: Refusals::default(),
            rest: Duration::ZERO,
            rests_until: now,
        }
    }

    /// Somebody else may have moved it.
    pub(super) fn saw(&mut self, backlog: &Backlog, now: Instant) {
        if !self.is_running && backlog.delivered_below > self.below {
            (self.below, self.since, self.is_mine) = (backlog.delivered_below, now, false);
            self.beyond.clear();
            self.refusals.forget(backlog.delivered_below);
        }
    }

    /// This gateway has worked on it.
    pub(super) fn worked(&mut self, below: u64, has_failed: bool, now: Instant) {
        self.is_running = false;
        if below > self.below {
            (self.below, self.since, self.is_mine) = (below, now, true);
            self.rest = Duration::ZERO;
        }
        self.rest =
            if has_failed { (self.rest * 2).clamp(REST.0.scaled(), REST.1.scaled()) } else { Duration::ZERO };
        self.rests_until = now + self.rest;
    }

    pub(super) fn turn(&self, rank: u32, is_known: bool, now: Instant) -> Turn {
        let unmoved = now - self.since;
        if self.is_running || now < self.rests_until {
            Turn::Wait
        } else if !is_known {
            if unmoved > ABANDONED_AFTER.scaled() { Turn::Abandoned } else { Turn::Wait }
        } else if rank == 0 || self.is_mine || unmoved > PATIENCE.scaled() * rank {
            Turn::Deliver
        } else {
            Turn::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backlog(delivered_below: u64) -> Backlog {
        Backlog { waiting: 9, delivered_below, ..Backlog::default() }
    }

    #[test]
    fn the_next_gateway_steps_in_when_nothing_moves_and_out_when_another_moves_it() {
        let begun = Instant::now();
        let later = |seconds| begun + Duration::from_secs(seconds);
        let mut pace = Pace::new(&backlog(5), begun);
        assert_eq!([0, 1].map(|rank| pace.turn(rank, true, later(1))), [Turn::Deliver, Turn::Wait]);
        assert_eq!([1, 2].map(|rank| pace.turn(rank, true, later(61))), [Turn::Deliver, Turn::Wait]);
        pace.is_running = true;
        assert_eq!(pace.turn(1, true, later(61)), Turn::Wait);
        pace.worked(9, false, later(62));
        pace.saw(&backlog(9), later(62));
        assert_eq!(pace.turn(1, true, later(62)), Turn::Deliver, "it goes on");
        pace.saw(&backlog(12), later(63));
        assert_eq!(pace.turn(1, true, later(63)), Turn::Wait, "another does it");
    }

    #[test]
    fn a_target_that_fails_is_tried_less_and_less_until_it_takes_something() {
        let mut now = Instant::now();
        let mut pace = Pace::new(&backlog(5), now);
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            pace.worked(5, true, now);
            assert_eq!(pace.turn(0, true, now + Duration::from_millis(seconds * 1000 - 1)), Turn::Wait);
            now += Duration::from_secs(seconds);
            assert_eq!(pace.turn(0, true, now), Turn::Deliver);
        }
        pace.worked(6, true, now);
        assert_eq!(pace.turn(0, true, now + Duration::from_secs(1)), Turn::Deliver);
    }

    #[test]
    fn events_for_a_target_that_is_not_known_here_wait_for_an_hour() {
        let begun = Instant::now();
        let pace = Pace::new(&backlog(5), begun);
        assert_eq!(pace.turn(0, false, begun + Duration::from_secs(3600)), Turn::Wait);
        assert_eq!(pace.turn(0, false, begun + Duration::from_secs(3601)), Turn::Abandoned);
    }
}
