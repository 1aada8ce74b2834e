//! Splits of index groups, as a replica takes part in them.
//!
//! Every replica copies the group that is split, and has the copy take what the group commits ([`copy`]). When the fence that divides the keys has come,
//! the copy is the new group ([`follow`]): the same on every replica, at the same entry, so that each begins it by itself. A replica that has no copy begins
//! it empty, and learns it from the others. What has to be done once, the leaders do ([`lead`]).

mod copy;
mod factory;
mod follow;
mod lead;

pub(super) use factory::{BootstrapError, GroupFactory};
pub(super) use follow::run as follow;
pub(super) use lead::run as lead;

use crate::raft::Group;
use crate::server::Core;
use parking_lot::Mutex;
use tenfour_metadata_client::api::cluster::SplitPhase;
use tenfour_types::MetaGroupId;

/// A copy is made and kept only while the replica's disk has so much left, bytes.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// How much of a group's log the copy of its tables needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LogRequirement {
    /// All that there is: a copy is being made, or nobody has looked yet whether there is one.
    #[default]
    All,
    /// What comes behind the entry up to which the copy of this group, for that one, is on the disk.
    After(MetaGroupId, MetaGroupId, u64),
    /// None: there is no copy, and could be none. The next attempt begins with the group as it is then.
    Nothing,
}

/// That of this replica.
#[derive(Default)]
pub(super) struct SplitLogPin(Mutex<LogRequirement>);

impl SplitLogPin {
    fn set(&self, needed: LogRequirement) {
        *self.0.lock() = needed;
    }

    /// The entry behind which the log of `parent` has to stay.
    fn pinned_after(&self, parent: MetaGroupId, child: MetaGroupId) -> Option<u64> {
        match *self.0.lock() {
            LogRequirement::Nothing => None,
            LogRequirement::After(group, pinned_child, entry) if (group, pinned_child) == (parent, child) => {
                Some(entry)
            }
            _ => Some(0),
        }
    }
}

/// The entry behind which a group's log has to stay, if there is one: the copy of its tables needs it until the new group has begun here. While others
/// count on the copy that is so however full the disk is; a replica takes its word back first.
pub(super) fn pinned_log_index(core: &Core, group: &Group, free_disk_bytes: u64) -> Option<u64> {
    if group.id.0 == 0 {
        return None;
    }
    let view = core.cluster.local_view().ok()?;
    let split = view.splits.current.as_ref().filter(|split| split.parent == group.id)?;
    let is_relied_on = split.phase != SplitPhase::Copying || split.copied.contains(&core.id);
    let is_needed = core.group(split.child.0).is_none() && (is_relied_on || free_disk_bytes > FREE_BYTES_MIN);
    if is_needed { core.split_log_pin.pinned_after(split.parent, split.child) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entire_log_is_pinned_until_copy_position_is_known() {
        let (log, [one, two, child]) = (SplitLogPin::default(), [1, 2, 3].map(MetaGroupId));
        assert_eq!(log.pinned_after(one, child), Some(0));
        log.set(LogRequirement::After(one, child, 70));
        assert_eq!((log.pinned_after(one, child), log.pinned_after(two, child)), (Some(70), Some(0)));
        log.set(LogRequirement::Nothing);
        assert_eq!(
            log.pinned_after(one, child),
            None,
            "the log must not fill a disk that has no space for a copy"
        );
    }
}
