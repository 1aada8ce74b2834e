//! Stores which metadata group owns each key slot, and the state of the split in progress. A key
//! slot is a hash partition of the object keys.
//!
//! One group (the parent) is split at a time. First the replicas copy the parent's tables. During
//! that phase the key slots keep their owners, and the split can be cancelled. A single command
//! then assigns half of the parent's key slots to the new group (the child). The new assignment
//! takes effect through a fence: a numbered change that every group commits in order.

use super::{ClusterIdentity, ClusterTxn, locations};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{
    ClusterRejection, ClusterReply, ClusterSuccess, ConfigKey, METADATA_GROUPS_MAX,
    SPLIT_THRESHOLD_OBJECTS_DEFAULT, Split, SplitHistory, SplitPhase, SplitStatus,
};
use tenfour_metadata_client::api::index::Fence;
use tenfour_types::level::SPLIT_QUOTA_SHARES_LEVEL;
use tenfour_types::{ConfigVersion, MetaGroupId};

/// The assignment of key slots to groups. Stored only after the first split.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct KeySlotAssignment {
    key_slot_owners: Vec<MetaGroupId>,
    split_history: SplitHistory,
}

/// The split in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct SplitRow {
    parent_id: MetaGroupId,
    child_id: MetaGroupId,
    /// The key slots that move to the child, sorted.
    moving_key_slots: Vec<u16>,
    /// Replicas whose copy of the parent's tables has caught up with the parent's log. They keep
    /// applying new entries to the copy.
    replicas_with_copy: BTreeSet<u64>,
    /// Number of the fence that divided the keys between parent and child; `None` until then.
    split_fence_number: Option<u64>,
}

fn load_slot_assignment(table: &dyn Table) -> Result<KeySlotAssignment, TableError> {
    if let Some(assignment) = rows::get_singleton(table, tag::KEY_SLOT_ASSIGNMENT)? {
        return Ok(assignment);
    }
    let key_slot_owners = ClusterIdentity::load(table)?
        .map(|identity| identity.initial_key_slot_owners())
        .unwrap_or_default();
    Ok(KeySlotAssignment {
        key_slot_owners,
        split_history: SplitHistory::default(),
    })
}

/// Returns the metadata group of each key slot, and the groups' split history.
pub(super) fn key_slot_owners_and_split_history(
    table: &dyn Table,
) -> Result<(Vec<MetaGroupId>, SplitHistory), TableError> {
    let KeySlotAssignment {
        key_slot_owners,
        split_history,
    } = load_slot_assignment(table)?;
    Ok((key_slot_owners, split_history))
}

/// Returns the number of metadata groups that hold objects, which is all but group 0. They are
/// numbered from 1 without gaps.
pub(super) fn object_group_count(table: &dyn Table) -> Result<u16, TableError> {
    let initial_count =
        ClusterIdentity::load(table)?.map_or(0, |identity| identity.initial_object_group_count);
    Ok(initial_count + load_slot_assignment(table)?.split_history.parents.len() as u16)
}

/// Whether any group has ever been split.
pub(super) fn any_group_was_split(table: &dyn Table) -> Result<bool, TableError> {
    Ok(!load_slot_assignment(table)?
        .split_history
        .parents
        .is_empty())
}

fn load_split_row(table: &dyn Table) -> Result<Option<SplitRow>, TableError> {
    rows::get_singleton(table, tag::PENDING_SPLIT)
}

fn save_split_row(txn: &mut ClusterTxn<'_>, row: &SplitRow) -> Result<ClusterReply, TableError> {
    rows::put_singleton(txn.table, tag::PENDING_SPLIT, row)?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Returns the split in progress and the threshold for automatic splits.
pub fn load_split_status(table: &dyn Table) -> Result<SplitStatus, TableError> {
    let configured_split_threshold: Option<u64> = rows::get_singleton(table, tag::SPLIT_THRESHOLD)?;
    let split_threshold_objects =
        Some(configured_split_threshold.unwrap_or(SPLIT_THRESHOLD_OBJECTS_DEFAULT))
            .filter(|limit| *limit > 0);
    let Some(SplitRow {
        parent_id,
        child_id,
        replicas_with_copy,
        split_fence_number,
        ..
    }) = load_split_row(table)?
    else {
        return Ok(SplitStatus {
            current_split: None,
            objects_max: split_threshold_objects,
        });
    };
    let child_last_fence_number: Option<u64> =
        rows::get(table, Space::State, &keys::last_committed_fence(child_id))?;
    let phase = match split_fence_number {
        None => SplitPhase::Copying,
        // The child has committed a fence that follows the split fence. This proves that a majority
        // of the child's replicas have its complete initial state.
        Some(_) if child_last_fence_number > split_fence_number => SplitPhase::Trimming,
        Some(_) => SplitPhase::Bootstrapping,
    };
    Ok(SplitStatus {
        current_split: Some(Split {
            parent: parent_id,
            child: child_id,
            phase,
            replicas_with_copy,
        }),
        objects_max: split_threshold_objects,
    })
}

pub(super) fn start(
    txn: &mut ClusterTxn<'_>,
    parent_id: MetaGroupId,
) -> Result<ClusterReply, TableError> {
    if let Some(row) = load_split_row(txn.table)? {
        return Ok(Err(ClusterRejection::SplitInProgress(row.parent_id)));
    }
    let current_group_count = object_group_count(txn.table)?;
    let KeySlotAssignment {
        key_slot_owners, ..
    } = load_slot_assignment(txn.table)?;
    if current_group_count >= METADATA_GROUPS_MAX {
        return Ok(Err(ClusterRejection::InvalidGroupCount));
    }
    let parent_slots = (0..)
        .zip(&key_slot_owners)
        .filter(|(_, group_id)| **group_id == parent_id)
        .map(|(slot, _)| slot);
    let moving_key_slots: Vec<u16> = parent_slots.skip(1).step_by(2).collect();
    if moving_key_slots.is_empty() {
        return Ok(Err(ClusterRejection::CannotSplit(parent_id)));
    }
    if locations::is_group_moving(txn.table, parent_id)? {
        return Ok(Err(ClusterRejection::MoveInProgress(parent_id)));
    }
    let child_id = MetaGroupId(current_group_count + 1);
    txn.append_fence(&Fence::SplitStarted {
        parent: parent_id,
        child: child_id,
        moving_key_slots: moving_key_slots.clone(),
    })?;
    let row = SplitRow {
        parent_id,
        child_id,
        moving_key_slots,
        replicas_with_copy: BTreeSet::new(),
        split_fence_number: None,
    };
    Ok(save_split_row(txn, &row)?.map(|_| ClusterSuccess::ChildGroup(child_id)))
}

/// Records whether a replica has an up-to-date copy of the group being split.
pub(super) fn record_copy_status(
    txn: &mut ClusterTxn<'_>,
    child_id: MetaGroupId,
    replica_id: u64,
    has_copy: bool,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = load_cancellable_split(txn.table, child_id)? else {
        return Ok(Ok(ClusterSuccess::Done));
    };
    if has_copy {
        row.replicas_with_copy.insert(replica_id);
    } else {
        row.replicas_with_copy.remove(&replica_id);
    }
    save_split_row(txn, &row)
}

/// Returns the split that creates `child_id`, if it can still be cancelled.
fn load_cancellable_split(
    table: &dyn Table,
    child_id: MetaGroupId,
) -> Result<Option<SplitRow>, TableError> {
    Ok(load_split_row(table)?
        .filter(|row| row.child_id == child_id && row.split_fence_number.is_none()))
}

/// Transfers half of the parent's key slots to the child. `voter_ids` are the parent's voters. Does
/// nothing unless all of them have a copy of the parent's tables.
pub(super) fn divide_key_slots(
    txn: &mut ClusterTxn<'_>,
    child_id: MetaGroupId,
    voter_ids: &BTreeSet<u64>,
) -> Result<ClusterReply, TableError> {
    // Recheck the voters: one may have lost its copy since the command was proposed.
    let all_voters_have_copy =
        |row: &SplitRow| !voter_ids.is_empty() && voter_ids.is_subset(&row.replicas_with_copy);
    let Some(mut row) = load_cancellable_split(txn.table, child_id)?.filter(all_voters_have_copy)
    else {
        return Ok(Ok(ClusterSuccess::Done));
    };
    let mut assignment = load_slot_assignment(txn.table)?;
    for (slot, owner_group_id) in (0..).zip(&mut assignment.key_slot_owners) {
        if row.moving_key_slots.binary_search(&slot).is_ok() {
            *owner_group_id = child_id;
        }
    }
    let split_version = ConfigVersion(txn.counters.config_version.0 + 1);
    assignment.split_history.last_split_version = split_version;
    assignment
        .split_history
        .parents
        .insert(child_id, row.parent_id);
    let parent_id = row.parent_id;
    let key_slot_owners = assignment.key_slot_owners.clone();
    let fence = if txn.cluster_feature_level >= SPLIT_QUOTA_SHARES_LEVEL {
        Fence::SplitWithShares {
            parent: parent_id,
            child: child_id,
            key_slot_owners,
            config_version: split_version,
        }
    } else {
        Fence::Split {
            parent: parent_id,
            child: child_id,
            key_slot_owners,
            config_version: split_version,
        }
    };
    txn.append_fence(&fence)?;
    // The child starts with the parent's state as of this fence.
    row.split_fence_number = Some(txn.counters.last_fence_number);
    rows::put(
        txn.table,
        Space::State,
        keys::last_committed_fence(child_id),
        &txn.counters.last_fence_number,
    )?;
    txn.set_entry(ConfigKey::KeySlots, Some(&assignment))?;
    locations::inherit_parent_location(txn, parent_id, child_id)?;
    // The version bump appends another fence, which will be the child's first. The new version also
    // announces the split to all other processes.
    txn.bump_config_version()?;
    save_split_row(txn, &row)
}

/// Ends the split. Called once the parent and the child have each deleted the rows that now belong
/// to the other.
pub(super) fn finish_split(
    txn: &mut ClusterTxn<'_>,
    child_id: MetaGroupId,
) -> Result<ClusterReply, TableError> {
    if load_split_row(txn.table)?
        .is_some_and(|row| row.child_id == child_id && row.split_fence_number.is_some())
    {
        txn.table
            .remove(Space::State, &keys::state(tag::PENDING_SPLIT));
    }
    Ok(Ok(ClusterSuccess::Done))
}

/// Cancels a split that has not divided the key slots yet.
pub(super) fn cancel_split(txn: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    let Some(row) = load_split_row(txn.table)?.filter(|row| row.split_fence_number.is_none())
    else {
        return Ok(Err(ClusterRejection::NoSplitToCancel));
    };
    txn.table
        .remove(Space::State, &keys::state(tag::PENDING_SPLIT));
    txn.append_fence(&Fence::SplitCancelled {
        parent: row.parent_id,
    })?;
    Ok(Ok(ClusterSuccess::Done))
}

/// Sets the object count above which a group is split automatically. 0 disables automatic splits;
/// `None` restores the default.
pub(super) fn set_split_threshold(
    txn: &mut ClusterTxn<'_>,
    threshold_objects: Option<u64>,
) -> Result<ClusterReply, TableError> {
    match threshold_objects {
        Some(threshold_objects) => {
            rows::put_singleton(txn.table, tag::SPLIT_THRESHOLD, &threshold_objects)?;
        }
        None => txn
            .table
            .remove(Space::State, &keys::state(tag::SPLIT_THRESHOLD)),
    }
    Ok(Ok(ClusterSuccess::Done))
}
