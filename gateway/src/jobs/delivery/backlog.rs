//! Decides which gateway delivers a backlog, and when. A backlog is the queue of undelivered event
//! notifications for one event target, such as a webhook.
//!
//! The gateways are ranked for each backlog. The primary (rank 0) delivers immediately. The others
//! deliver only if the backlog stalls.

use super::rejections::RejectedEvents;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::index::EventBacklog;
use tenfour_types::Scaled as _;
use tokio::time::Instant;

/// Each time a backlog stalls for this long, the next gateway in rank order also starts delivering
/// it. Takeover is needed because the event target may be missing from the primary's configuration.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds of the backoff after a failure.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// If a backlog's event target is no longer configured, the backlog is discarded after this long
/// without progress.
const ABANDONED_BACKLOG_RETENTION: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BacklogAction {
    Wait,
    Deliver,
    /// The event target is not configured on this gateway. Drop the backlog, unless a bucket still
    /// has a notification rule for that target.
    Discard,
}

/// This gateway's view of a backlog.
pub(super) struct BacklogState {
    /// All events with a lower sequence number have been delivered.
    delivered_below: u64,
    last_progress_at: Instant,
    /// Whether this gateway was the last to advance the backlog.
    made_last_progress: bool,
    /// Whether this gateway is currently delivering a page of events.
    pub(super) is_attempt_running: bool,
    /// Sequence numbers of the events that were delivered although an earlier event failed.
    pub(super) delivered_out_of_order: BTreeSet<u64>,
    pub(super) rejected_events: RejectedEvents,
    backoff: Duration,
    retry_at: Instant,
}

impl BacklogState {
    pub(super) fn new(backlog: &EventBacklog, now: Instant) -> Self {
        Self {
            delivered_below: backlog.delivered_below,
            last_progress_at: now,
            made_last_progress: false,
            is_attempt_running: false,
            delivered_out_of_order: BTreeSet::new(),
            rejected_events: RejectedEvents::default(),
            backoff: Duration::ZERO,
            retry_at: now,
        }
    }

    /// Records progress made by another gateway.
    pub(super) fn observe_progress(&mut self, backlog: &EventBacklog, now: Instant) {
        if !self.is_attempt_running && backlog.delivered_below > self.delivered_below {
            (
                self.delivered_below,
                self.last_progress_at,
                self.made_last_progress,
            ) = (backlog.delivered_below, now, false);
            self.delivered_out_of_order.clear();
            self.rejected_events.trim_below(backlog.delivered_below);
        }
    }

    /// Records the result of this gateway's delivery attempt.
    pub(super) fn record_attempt(&mut self, delivered_below: u64, has_failed: bool, now: Instant) {
        self.is_attempt_running = false;
        if delivered_below > self.delivered_below {
            (
                self.delivered_below,
                self.last_progress_at,
                self.made_last_progress,
            ) = (delivered_below, now, true);
            self.backoff = Duration::ZERO;
        }
        self.backoff = if has_failed {
            (self.backoff * 2).clamp(BACKOFF_RANGE.0.scaled(), BACKOFF_RANGE.1.scaled())
        } else {
            Duration::ZERO
        };
        self.retry_at = now + self.backoff;
    }

    pub(super) fn next_action(
        &self,
        rank: u32,
        is_target_configured: bool,
        now: Instant,
    ) -> BacklogAction {
        let stall_duration = now - self.last_progress_at;
        if self.is_attempt_running || now < self.retry_at {
            BacklogAction::Wait
        } else if !is_target_configured {
            if stall_duration > ABANDONED_BACKLOG_RETENTION.scaled() {
                BacklogAction::Discard
            } else {
                BacklogAction::Wait
            }
        } else if rank == 0
            || self.made_last_progress
            || stall_duration > TAKEOVER_TIMEOUT.scaled() * rank
        {
            BacklogAction::Deliver
        } else {
            BacklogAction::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_backlog(delivered_below: u64) -> EventBacklog {
        EventBacklog {
            pending_count: 9,
            delivered_below,
            ..EventBacklog::default()
        }
    }

    #[test]
    fn next_gateway_takes_over_only_while_backlog_is_stalled() {
        let start_time = Instant::now();
        let time_at = |seconds| start_time + Duration::from_secs(seconds);
        let mut state = BacklogState::new(&test_backlog(5), start_time);
        assert_eq!(
            [0, 1].map(|rank| state.next_action(rank, true, time_at(1))),
            [BacklogAction::Deliver, BacklogAction::Wait]
        );
        assert_eq!(
            [1, 2].map(|rank| state.next_action(rank, true, time_at(61))),
            [BacklogAction::Deliver, BacklogAction::Wait]
        );
        state.is_attempt_running = true;
        assert_eq!(state.next_action(1, true, time_at(61)), BacklogAction::Wait);
        state.record_attempt(9, false, time_at(62));
        state.observe_progress(&test_backlog(9), time_at(62));
        assert_eq!(
            state.next_action(1, true, time_at(62)),
            BacklogAction::Deliver,
            "the gateway that took over continues"
        );
        state.observe_progress(&test_backlog(12), time_at(63));
        assert_eq!(
            state.next_action(1, true, time_at(63)),
            BacklogAction::Wait,
            "another gateway is delivering"
        );
    }

    #[test]
    fn failing_target_is_retried_with_backoff() {
        let mut now = Instant::now();
        let mut state = BacklogState::new(&test_backlog(5), now);
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            state.record_attempt(5, true, now);
            assert_eq!(
                state.next_action(0, true, now + Duration::from_millis(seconds * 1000 - 1)),
                BacklogAction::Wait
            );
            now += Duration::from_secs(seconds);
            assert_eq!(state.next_action(0, true, now), BacklogAction::Deliver);
        }
        state.record_attempt(6, true, now);
        assert_eq!(
            state.next_action(0, true, now + Duration::from_secs(1)),
            BacklogAction::Deliver
        );
    }

    #[test]
    fn events_for_unknown_target_are_kept_for_an_hour() {
        let start_time = Instant::now();
        let state = BacklogState::new(&test_backlog(5), start_time);
        assert_eq!(
            state.next_action(0, false, start_time + Duration::from_secs(3600)),
            BacklogAction::Wait
        );
        assert_eq!(
            state.next_action(0, false, start_time + Duration::from_secs(3601)),
            BacklogAction::Discard
        );
    }
}
