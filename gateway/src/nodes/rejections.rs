//! Remembers which disks recently rejected a shard write, and why. Later writes skip full disks,
//! and use out-of-service disks only as a last resort.

use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};
use tenfour_types::flow::ReserveAccess;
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
pub(super) struct RecentRejections(
    Mutex<HashMap<(DiskId, ReserveAccess), (RejectReason, Instant)>>,
);

impl RecentRejections {
    pub(super) fn record_if_persistent(
        &self,
        disk: DiskId,
        error: ShardError,
        access: ReserveAccess,
    ) {
        let Some(reason) = RejectReason::from_error(error) else {
            return;
        };
        let mut rejections = self.0.lock();
        rejections.retain(|_, (_, rejected_at)| rejected_at.elapsed() < REJECTION_TTL.scaled());
        if rejections.len() < REJECTIONS_MAX {
            // A disk that is out of service is so for every write.
            let access = match reason {
                RejectReason::Full => access,
                RejectReason::OutOfService => ReserveAccess::All,
            };
            rejections.retain(|(id, other_access), _| *id != disk || *other_access > access);
            rejections.insert((disk, access), (reason, Instant::now()));
        }
    }

    /// Returns the disks that rejected a shard with at least `access` within `REJECTION_TTL`, with
    /// the reasons.
    pub(super) fn recent_rejections(
        &self,
        access: ReserveAccess,
    ) -> BTreeMap<DiskId, RejectReason> {
        let rejections = self.0.lock();
        let unexpired_rejections = rejections
            .iter()
            .filter(|(_, (_, rejected_at))| rejected_at.elapsed() < REJECTION_TTL.scaled());
        unexpired_rejections
            .filter(|((_, rejected_access), _)| *rejected_access >= access)
            .map(|((disk, _), (reason, _))| (*disk, *reason))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_persistent_rejections_are_recorded() {
        let rejections = RecentRejections::default();
        rejections.record_if_persistent(DiskId(1), ShardError::DiskFull, ReserveAccess::None);
        rejections.record_if_persistent(
            DiskId(2),
            ShardError::DiskOutOfService,
            ReserveAccess::None,
        );
        rejections.record_if_persistent(DiskId(3), ShardError::Overloaded, ReserveAccess::None);
        assert_eq!(
            rejections.recent_rejections(ReserveAccess::None),
            [
                (DiskId(1), RejectReason::Full),
                (DiskId(2), RejectReason::OutOfService)
            ]
            .into()
        );
    }

    #[test]
    fn disk_is_full_only_for_writes_with_no_more_access_than_the_rejected_one() {
        let rejections = RecentRejections::default();
        for (disk, error, access) in [
            (1, ShardError::DiskFull, ReserveAccess::None),
            (2, ShardError::DiskFull, ReserveAccess::Half),
            (2, ShardError::DiskFull, ReserveAccess::None),
            (3, ShardError::DiskOutOfService, ReserveAccess::None),
        ] {
            rejections.record_if_persistent(DiskId(disk), error, access);
        }
        let disk_ids = |access| -> Vec<u32> {
            let disks = rejections.recent_rejections(access);
            disks.keys().map(|disk| disk.0).collect()
        };
        assert_eq!(disk_ids(ReserveAccess::None), [1, 2, 3]);
        assert_eq!(disk_ids(ReserveAccess::Half), [2, 3]);
        assert_eq!(disk_ids(ReserveAccess::All), [3]);
    }
}
