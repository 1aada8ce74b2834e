//! Remembers which disks recently rejected a shard write, and why. Later writes skip full disks,
//! and use out-of-service disks only as a last resort.

use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Scaled};

/// How long a rejection is remembered. It is short because garbage collection may soon free space
/// on a full disk.
const REJECTION_TTL: Duration = Duration::from_secs(5);
/// Maximum number of disks remembered.
const REJECTIONS_MAX: usize = 4096;

/// Why a disk currently accepts no shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RejectReason {
    Full,
    /// The disk is out of service, or unknown to the node.
    OutOfService,
}

impl RejectReason {
    fn from_error(error: ShardError) -> Option<Self> {
        match error {
            ShardError::DiskFull => Some(Self::Full),
            ShardError::DiskOutOfService | ShardError::UnknownDisk => Some(Self::OutOfService),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct RecentRejections(Mutex<HashMap<DiskId, (RejectReason, Instant)>>);

impl RecentRejections {
    pub(super) fn record_if_persistent(&self, disk: DiskId, error: ShardError) {
        let Some(reason) = RejectReason::from_error(error) else {
            return;
        };
        let mut rejections = self.0.lock();
        rejections.retain(|_, (_, rejected_at)| rejected_at.elapsed() < REJECTION_TTL.scaled());
        if rejections.len() < REJECTIONS_MAX {
            rejections.insert(disk, (reason, Instant::now()));
        }
    }

    /// Returns the disks that rejected a shard within `REJECTION_TTL`, with the reasons.
    pub(super) fn recent_rejections(&self) -> BTreeMap<DiskId, RejectReason> {
        let rejections = self.0.lock();
        let unexpired_rejections = rejections
            .iter()
            .filter(|(_, (_, rejected_at))| rejected_at.elapsed() < REJECTION_TTL.scaled());
        unexpired_rejections
            .map(|(disk, (reason, _))| (*disk, *reason))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_persistent_rejections_are_recorded() {
        let rejections = RecentRejections::default();
        rejections.record_if_persistent(DiskId(1), ShardError::DiskFull);
        rejections.record_if_persistent(DiskId(2), ShardError::DiskOutOfService);
        rejections.record_if_persistent(DiskId(3), ShardError::Overloaded);
        assert_eq!(
            rejections.recent_rejections(),
            [
                (DiskId(1), RejectReason::Full),
                (DiskId(2), RejectReason::OutOfService)
            ]
            .into()
        );
    }
}
