//! Targets that refused a shard a moment ago, and why: those that are full are not asked meanwhile, others only when nobody else is there.

use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Scaled, TargetId};

/// For how long that is remembered: space comes back as garbage is collected.
const REJECTION_TTL: Duration = Duration::from_secs(5);
/// Targets remembered.
const REJECTIONS_MAX: usize = 4096;

/// Why a target takes no shard for now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RejectReason {
    /// It has no room.
    Full,
    /// It is out of service, or not where it was looked for.
    Out,
}

impl RejectReason {
    fn from_error(error: ShardError) -> Option<Self> {
        match error {
            ShardError::TargetFull => Some(Self::Full),
            ShardError::TargetOut | ShardError::UnknownTarget => Some(Self::Out),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct RecentRejections(Mutex<HashMap<TargetId, (RejectReason, Instant)>>);

impl RecentRejections {
    /// A target refused a shard; nothing is remembered of an error that says nothing of the next one.
    pub(super) fn record(&self, target: TargetId, error: ShardError) {
        let Some(reason) = RejectReason::from_error(error) else { return };
        let mut rejected = self.0.lock();
        rejected.retain(|_, (_, since)| since.elapsed() < REJECTION_TTL.scaled());
        if rejected.len() < REJECTIONS_MAX {
            rejected.insert(target, (reason, Instant::now()));
        }
    }

    /// Those that did so a moment ago.
    pub(super) fn current(&self) -> BTreeMap<TargetId, RejectReason> {
        let rejected = self.0.lock();
        let fresh = rejected.iter().filter(|(_, (_, since))| since.elapsed() < REJECTION_TTL.scaled());
        fresh.map(|(target, (reason, _))| (*target, *reason)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_rejections_are_recorded_with_reason() {
        let rejected = RecentRejections::default();
        rejected.record(TargetId(1), ShardError::TargetFull);
        rejected.record(TargetId(2), ShardError::TargetOut);
        rejected.record(TargetId(3), ShardError::Overloaded);
        assert_eq!(
            rejected.current(),
            [(TargetId(1), RejectReason::Full), (TargetId(2), RejectReason::Out)].into()
        );
    }
}
