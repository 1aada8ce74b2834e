//! How the index is divided into groups, and the split that is under way.
//!
//! One group is split at a time. While replicas copy it nothing is different, and the split can be given up. Then one command deals half of its slots to the new
//! group, by a fence that every group commits at its place among all others.

use super::{ClusterIdentity, ClusterTxn, locations};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::cluster::{
    ClusterDone, ClusterRejection, ClusterReply, ConfigKey, Grouping, INDEX_GROUPS_MAX, OBJECTS_MAX_DEFAULT,
    Split, SplitPhase, Splits,
};
use tenfour_metadata_client::api::index::Fence;
use tenfour_types::{ConfigVersion, MetaGroupId};

/// The division since the first split.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct SlotAssignment {
    slots: Vec<MetaGroupId>,
    grouping: Grouping,
}

/// The split that is under way.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct SplitRow {
    parent: MetaGroupId,
    child: MetaGroupId,
    /// The slots that leave, in order.
    slots: Vec<u16>,
    /// The replicas whose copies follow the group.
    copied: BTreeSet<u64>,
    /// The number of the fence that divided them, once they are.
    fence: Option<u64>,
}

fn slot_assignment(table: &dyn Table) -> Result<SlotAssignment, TableError> {
    if let Some(assignment) = rows::get(table, Space::State, &keys::state(tag::GROUPING))? {
        return Ok(assignment);
    }
    let slots = ClusterIdentity::load(table)?.map(|identity| identity.slots()).unwrap_or_default();
    Ok(SlotAssignment { slots, grouping: Grouping::default() })
}

/// The metadata group of each key slot, and how the groups came.
pub(super) fn slots(table: &dyn Table) -> Result<(Vec<MetaGroupId>, Grouping), TableError> {
    let SlotAssignment { slots, grouping } = slot_assignment(table)?;
    Ok((slots, grouping))
}

/// How many index groups there are: their numbers are 1 to that.
pub(super) fn group_count(table: &dyn Table) -> Result<u16, TableError> {
    let initial_count = ClusterIdentity::load(table)?.map_or(0, |identity| identity.index_groups);
    Ok(initial_count + slot_assignment(table)?.grouping.parents.len() as u16)
}

/// Whether any group ever was.
pub(super) fn was_split(table: &dyn Table) -> Result<bool, TableError> {
    Ok(!slot_assignment(table)?.grouping.parents.is_empty())
}

fn current(table: &dyn Table) -> Result<Option<SplitRow>, TableError> {
    rows::get(table, Space::State, &keys::state(tag::SPLIT))
}

fn save(cluster: &mut ClusterTxn<'_>, row: &SplitRow) -> Result<ClusterReply, TableError> {
    rows::put(cluster.table, Space::State, keys::state(tag::SPLIT), row)?;
    Ok(Ok(ClusterDone::Done))
}

/// Which group is split, and when one is.
pub fn splits(table: &dyn Table) -> Result<Splits, TableError> {
    let configured: Option<u64> = rows::get(table, Space::State, &keys::state(tag::OBJECTS_MAX))?;
    let objects_max = Some(configured.unwrap_or(OBJECTS_MAX_DEFAULT)).filter(|limit| *limit > 0);
    let Some(SplitRow { parent, child, copied, fence, .. }) = current(table)? else {
        return Ok(Splits { current: None, objects_max });
    };
    let child_fence: Option<u64> = rows::get(table, Space::State, &keys::fence_done(child))?;
    let phase = match fence {
        None => SplitPhase::Copying,
        // The new group has committed something: a majority of its replicas has all that it began with.
        Some(_) if child_fence > fence => SplitPhase::Trimming,
        Some(_) => SplitPhase::Bootstrapping,
    };
    Ok(Splits { current: Some(Split { parent, child, phase, copied }), objects_max })
}

/// Begins to split a group.
pub(super) fn begin(cluster: &mut ClusterTxn<'_>, parent: MetaGroupId) -> Result<ClusterReply, TableError> {
    if let Some(row) = current(cluster.table)? {
        return Ok(Err(ClusterRejection::SplitInProgress(row.parent)));
    }
    let (groups, SlotAssignment { slots, .. }) =
        (group_count(cluster.table)?, slot_assignment(cluster.table)?);
    if groups >= INDEX_GROUPS_MAX {
        return Ok(Err(ClusterRejection::GroupCount));
    }
    let parent_slots = (0..).zip(&slots).filter(|(_, group)| **group == parent).map(|(slot, _)| slot);
    let moved_slots: Vec<u16> = parent_slots.skip(1).step_by(2).collect();
    if moved_slots.is_empty() {
        return Ok(Err(ClusterRejection::CannotSplit(parent)));
    }
    if locations::is_moving(cluster.table, parent)? {
        return Ok(Err(ClusterRejection::MoveInProgress(parent)));
    }
    let child = MetaGroupId(groups + 1);
    cluster.fence(&Fence::SplitStarted { parent, child, slots: moved_slots.clone() })?;
    let row = SplitRow { parent, child, slots: moved_slots, copied: BTreeSet::new(), fence: None };
    Ok(save(cluster, &row)?.map(|_| ClusterDone::Group(child)))
}

/// A replica has its copy, or has it no more.
pub(super) fn set_copied(
    cluster: &mut ClusterTxn<'_>,
    child: MetaGroupId,
    replica: u64,
    has_copy: bool,
) -> Result<ClusterReply, TableError> {
    let Some(mut row) = cancellable_split(cluster.table, child)? else { return Ok(Ok(ClusterDone::Done)) };
    if has_copy {
        row.copied.insert(replica);
    } else {
        row.copied.remove(&replica);
    }
    save(cluster, &row)
}

/// The split from which a group is to come, while it can still be given up.
fn cancellable_split(table: &dyn Table, child: MetaGroupId) -> Result<Option<SplitRow>, TableError> {
    Ok(current(table)?.filter(|row| row.child == child && row.fence.is_none()))
}

/// Deals the slots to the new group.
pub(super) fn divide(
    cluster: &mut ClusterTxn<'_>,
    child: MetaGroupId,
    voters: &BTreeSet<u64>,
) -> Result<ClusterReply, TableError> {
    // Who has lost its copy since was counted in by mistake.
    let is_ready = |row: &SplitRow| !voters.is_empty() && voters.is_subset(&row.copied);
    let Some(mut row) = cancellable_split(cluster.table, child)?.filter(is_ready) else {
        return Ok(Ok(ClusterDone::Done));
    };
    let mut assignment = slot_assignment(cluster.table)?;
    for (slot, group) in (0..).zip(&mut assignment.slots) {
        if row.slots.binary_search(&slot).is_ok() {
            *group = child;
        }
    }
    let since = ConfigVersion(cluster.counters.config.0 + 1);
    assignment.grouping.since = since;
    assignment.grouping.parents.insert(child, row.parent);
    let (parent, slots) = (row.parent, assignment.slots.clone());
    cluster.fence(&Fence::Split { parent, child, slots, since })?;
    // The new group begins with the parent's state behind this fence.
    row.fence = Some(cluster.counters.fence);
    rows::put(cluster.table, Space::State, keys::fence_done(child), &cluster.counters.fence)?;
    cluster.set_entry(ConfigKey::Slots, Some(&assignment))?;
    locations::inherit(cluster, parent, child)?;
    // Its first fence, and the word to everybody else.
    cluster.config_changed()?;
    save(cluster, &row)
}

/// Neither group has rows of the other's keys any more.
pub(super) fn finish(cluster: &mut ClusterTxn<'_>, child: MetaGroupId) -> Result<ClusterReply, TableError> {
    if current(cluster.table)?.is_some_and(|row| row.child == child && row.fence.is_some()) {
        cluster.table.remove(Space::State, &keys::state(tag::SPLIT));
    }
    Ok(Ok(ClusterDone::Done))
}

/// Gives up a split that has divided nothing yet.
pub(super) fn cancel(cluster: &mut ClusterTxn<'_>) -> Result<ClusterReply, TableError> {
    let Some(row) = current(cluster.table)?.filter(|row| row.fence.is_none()) else {
        return Ok(Err(ClusterRejection::NoSplitToCancel));
    };
    cluster.table.remove(Space::State, &keys::state(tag::SPLIT));
    cluster.fence(&Fence::SplitCancelled { parent: row.parent })?;
    Ok(Ok(ClusterDone::Done))
}

/// With more objects than these a group is split by itself; 0: none is.
pub(super) fn set_objects_max(
    cluster: &mut ClusterTxn<'_>,
    objects: Option<u64>,
) -> Result<ClusterReply, TableError> {
    match objects {
        Some(objects) => rows::put(cluster.table, Space::State, keys::state(tag::OBJECTS_MAX), &objects)?,
        None => cluster.table.remove(Space::State, &keys::state(tag::OBJECTS_MAX)),
    }
    Ok(Ok(ClusterDone::Done))
}
