//! What a round could not do: the next ones leave it out for a while. To try it again takes reading all copies of a slot once more, or nine shards of a
//! stripe that needs ten, and is mostly in vain.
//!
//! All of it is tried when the map changes or a disk of this node has room again, and otherwise after a pause that doubles each time. Shards that are
//! found damaged meanwhile, or stored elsewhere, are none of it, and wait for nothing. Invariant: a slot that is left out is not called whole.

use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::{Epoch, GroupId, Scaled, ShardIndex, StripeId, StripeRow, TargetId};
use tokio::time::Instant;

/// The first pause, and the longest.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));
/// Shards that are remembered; what is elsewhere of more is tried in each round.
const SHARDS_MAX: usize = 1 << 18;

/// Shards that could not be brought to where they belong.
#[derive(Default)]
pub(super) struct FailedShards {
    pub(super) count: u64,
    /// Those of them that move are not whole.
    pub(super) slots: HashSet<(GroupId, ShardIndex)>,
    shards: HashSet<(StripeId, ShardIndex)>,
}

impl FailedShards {
    pub(super) fn add(&mut self, row: &StripeRow, index: ShardIndex) {
        self.count += 1;
        self.slots.insert((row.group, index));
        if self.shards.len() < SHARDS_MAX {
            self.shards.insert((row.id, index));
        }
    }

    pub(super) fn contains(&self, stripe: StripeId, index: ShardIndex) -> bool {
        self.shards.contains(&(stripe, index))
    }
}

/// What it depends on whether a round fails, as far as this node knows.
#[derive(Clone, Default)]
pub(super) struct RetryConditions {
    pub(super) epoch: Epoch,
    /// The targets here that take shards.
    pub(super) writable_targets: BTreeSet<TargetId>,
}

/// From round to round.
#[derive(Default)]
pub(super) struct Postponed(Mutex<State>);

#[derive(Default)]
struct State {
    failed: Arc<FailedShards>,
    conditions: RetryConditions,
    backoff: Duration,
    until: Option<Instant>,
}

impl Postponed {
    /// What a round that begins now leaves out.
    pub(super) fn skipped(&self, conditions: &RetryConditions, now: Instant) -> Arc<FailedShards> {
        let state = self.0.lock();
        let is_unchanged = conditions.epoch == state.conditions.epoch
            && conditions.writable_targets.is_subset(&state.conditions.writable_targets);
        match state.until {
            Some(until) if is_unchanged && now < until => Arc::clone(&state.failed),
            _ => Arc::default(),
        }
    }

    /// A round has ended that left nothing out, and this is what it could not do. What fails in the others is tried again in the next one.
    pub(super) fn record(&self, conditions: RetryConditions, failed: FailedShards, now: Instant) {
        let mut state = self.0.lock();
        if failed.count == 0 {
            *state = State::default();
            return;
        }
        let before = if conditions.epoch == state.conditions.epoch { state.backoff } else { Duration::ZERO };
        let backoff = (2 * before).clamp(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        *state = State { failed: Arc::new(failed), conditions, backoff, until: Some(now + backoff.scaled()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_back_off_until_conditions_change() {
        let (postponed, started) = (Postponed::default(), Instant::now());
        let after = |seconds| started + Duration::from_secs(seconds).scaled();
        let conditions = |epoch, writable_targets: &[u32]| RetryConditions {
            epoch: Epoch(epoch),
            writable_targets: writable_targets.iter().copied().map(TargetId).collect(),
        };
        let fails = |conditions: RetryConditions, seconds| {
            let failed = FailedShards { count: 1, ..FailedShards::default() };
            postponed.record(conditions, failed, after(seconds));
        };
        let skipped =
            |conditions: &RetryConditions, seconds| postponed.skipped(conditions, after(seconds)).count;
        let (same, mut now) = (conditions(1, &[7]), 0);
        for backoff in [5, 10, 20, 40, 80, 160, 300, 300] {
            assert_eq!(skipped(&same, now), 0);
            fails(same.clone(), now);
            assert_eq!((skipped(&same, now + backoff - 1), skipped(&same, now + backoff)), (1, 0));
            now += backoff;
        }
        fails(same.clone(), now);
        assert_eq!(skipped(&conditions(1, &[]), now), 1, "another disk filling up does not trigger a retry");
        assert_eq!(skipped(&conditions(1, &[7, 8]), now), 0, "a disk with free space triggers a retry");
        let newer = conditions(2, &[7]);
        assert_eq!(skipped(&newer, now), 0);
        fails(newer.clone(), now);
        assert_eq!(
            (skipped(&newer, now + 4), skipped(&newer, now + 5)),
            (1, 0),
            "a new epoch resets the backoff"
        );
        fails(newer.clone(), now);
        postponed.record(newer.clone(), FailedShards::default(), after(now));
        assert_eq!(skipped(&newer, now), 0);
    }
}
