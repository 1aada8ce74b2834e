//! Remembers which disks recently rejected a shard, and why. Full disks are skipped; the others are
//! used only as a last resort.

use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Scaled, TargetId};

/// How long a rejection is remembered. It is short because garbage collection frees space.
const REJECTION_TTL: Duration = Duration::from_secs(5);
/// Maximum number of disks remembered.
const REJECTIONS_MAX: usize = 4096;

/// Why a disk currently accepts no shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RejectReason {
    Full,
    /// The disk is out of service, or unknown to the node.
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
    /// Records a rejection, unless the error says nothing about later stores.
    pub(super) fn record(&self, target: TargetId, error: ShardError) {
        let Some(reason) = RejectReason::from_error(error) else {
            return;
        };
        let mut rejections = self.0.lock();
        rejections.retain(|_, (_, rejected_at)| rejected_at.elapsed() < REJECTION_TTL.scaled());
        if rejections.len() < REJECTIONS_MAX {
            rejections.insert(target, (reason, Instant::now()));
        }
    }

    /// Returns the unexpired rejections.
    pub(super) fn current(&self) -> BTreeMap<TargetId, RejectReason> {
        let rejections = self.0.lock();
        let unexpired = rejections
            .iter()
            .filter(|(_, (_, rejected_at))| rejected_at.elapsed() < REJECTION_TTL.scaled());
        unexpired
            .map(|(target, (reason, _))| (*target, *reason))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_rejections_are_recorded_with_reason() {
        let rejections = RecentRejections::default();
        rejections.record(TargetId(1), ShardError::TargetFull);
        rejections.record(TargetId(2), ShardError::TargetOut);
        rejections.record(TargetId(3), ShardError::Overloaded);
        assert_eq!(
            rejections.current(),
            [
                (TargetId(1), RejectReason::Full),
                (TargetId(2), RejectReason::Out)
            ]
            .into()
        );
    }
}
