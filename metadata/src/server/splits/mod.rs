//! The work that each replica does to split a metadata group. A split moves half of the keys of a
//! group (the parent) to a new group (the child).
//!
//! Every replica copies the parent's tables, and replays the parent's log into the copy ([`copy`]).
//! At the log entry that divides the keys (the split entry), the copy becomes the child group
//! ([`follow`]). All copies are identical at that entry, so each replica can start the child
//! independently. A replica without a copy starts the child empty and fetches its state from the
//! others. The Raft leaders perform the steps that must happen only once ([`lead`]).

mod copy;
mod factory;
mod follow;
mod lead;

pub(super) use factory::{GroupFactory, GroupFactoryError};
pub(super) use follow::run_split_worker as follow;
pub(super) use lead::coordinate_splits as lead;

use crate::raft::RaftGroup;
use crate::server::ReplicaCore;
use parking_lot::Mutex;
use tenfour_metadata_client::api::cluster::SplitPhase;
use tenfour_types::MetaGroupId;

/// Free disk space required to create and keep a copy of the parent's tables.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// The part of the parent's log that the copy needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LogRequirement {
    /// The entire log: a copy is being created, or the disk has not been checked for an existing
    /// copy yet.
    #[default]
    All,
    /// The entries after the copy's last checkpoint. The fields are the parent group, the child
    /// group and the checkpoint's log index.
    EntriesAfter(MetaGroupId, MetaGroupId, u64),
    /// No entries: creating the copy failed. The next attempt starts from a new snapshot.
    Nothing,
}

/// Prevents the purging of log entries that a split's copy still needs. Holds this replica's
/// current `LogRequirement`.
#[derive(Default)]
pub(super) struct SplitLogPin(Mutex<LogRequirement>);

impl SplitLogPin {
    fn set(&self, requirement: LogRequirement) {
        *self.0.lock() = requirement;
    }

    /// Returns the index after which the log of `parent_id` must be retained.
    fn pinned_after_index(&self, parent_id: MetaGroupId, child_id: MetaGroupId) -> Option<u64> {
        match *self.0.lock() {
            LogRequirement::Nothing => None,
            LogRequirement::EntriesAfter(pinned_parent_id, pinned_child_id, checkpoint_index)
                if (pinned_parent_id, pinned_child_id) == (parent_id, child_id) =>
            {
                Some(checkpoint_index)
            }
            _ => Some(0),
        }
    }
}

/// Returns the index after which the group's log must be retained (pinned) for a split's copy, if
/// any. The pin lasts until the child has started on this replica.
///
/// If the disk is nearly full, the pin is released early, unless the split already relies on this
/// replica's copy. A replica that has reported its copy to group 0 (the cluster configuration
/// group) must withdraw that report before the pin is released.
pub(super) fn pinned_log_index(
    core: &ReplicaCore,
    group: &RaftGroup,
    free_disk_bytes: u64,
) -> Option<u64> {
    if group.id.0 == 0 {
        return None;
    }
    let view = core.cluster_state.local_view().ok()?;
    let split = view
        .splits
        .current_split
        .as_ref()
        .filter(|split| split.parent == group.id)?;
    let is_copy_relied_on =
        split.phase != SplitPhase::Copying || split.replicas_with_copy.contains(&core.id);
    let is_pin_needed = core.hosted_group(split.child.0).is_none()
        && (is_copy_relied_on || free_disk_bytes > FREE_BYTES_MIN);
    if is_pin_needed {
        core.split_log_pin
            .pinned_after_index(split.parent, split.child)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entire_log_is_pinned_until_copy_position_is_known() {
        let log_pin = SplitLogPin::default();
        let [parent_id, other_parent_id, child_id] = [1, 2, 3].map(MetaGroupId);
        assert_eq!(log_pin.pinned_after_index(parent_id, child_id), Some(0));
        log_pin.set(LogRequirement::EntriesAfter(parent_id, child_id, 70));
        assert_eq!(
            (
                log_pin.pinned_after_index(parent_id, child_id),
                log_pin.pinned_after_index(other_parent_id, child_id)
            ),
            (Some(70), Some(0))
        );
        log_pin.set(LogRequirement::Nothing);
        assert_eq!(
            log_pin.pinned_after_index(parent_id, child_id),
            None,
            "the log must not fill a disk that has no space for a copy"
        );
    }
}
