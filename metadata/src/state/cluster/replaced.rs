//! Allocates ids for disks that replace lost disks.
//!
//! Invariant: an id is never allocated again once a disk has registered with it. Until then, every
//! request to replace the same disk gets the same id, so a node that crashes in between wastes no
//! ids.

use super::{ClusterTxn, for_each_row, map};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterRejection, ClusterReply};
use tenfour_types::{NodeId, TargetId};

/// Lower ids are reserved for operators to choose.
pub(super) const FIRST_ASSIGNED_ID: TargetId = TargetId(1_000_000);

/// Returns the id for the replacement of a lost disk, allocating one if needed.
pub(super) fn replace(
    cluster: &mut ClusterTxn<'_>,
    node: NodeId,
    target: TargetId,
) -> Result<ClusterReply, TableError> {
    let map = map::load(cluster.table)?;
    if map.node_of(target) != Some(node) {
        return Ok(Err(ClusterRejection::TargetRejected(target)));
    }
    let mut last = target;
    while let Some(next) =
        rows::get::<TargetId>(cluster.table, Space::State, &keys::replaced(last))?
    {
        if !map.targets.contains_key(&next) {
            return Ok(Ok(ClusterDone::Target(next)));
        }
        last = next;
    }
    let mut next = FIRST_ASSIGNED_ID;
    for_each_row(cluster.table, tag::REPLACED, |_, assigned: TargetId| {
        next = next.max(TargetId(assigned.0.saturating_add(1)));
        Ok(())
    })?;
    while map.targets.contains_key(&next) {
        next = TargetId(next.0.wrapping_add(1));
    }
    rows::put(cluster.table, Space::State, keys::replaced(last), &next)?;
    Ok(Ok(ClusterDone::Target(next)))
}

/// Returns `(lost, replacement)` for each of `new_disks` that replaces a lost disk.
pub(super) fn find_replacements(
    table: &dyn Table,
    new_targets: &[TargetId],
) -> Result<Vec<(TargetId, TargetId)>, TableError> {
    let mut pairs = Vec::new();
    if new_targets.is_empty() {
        return Ok(pairs);
    }
    for_each_row(table, tag::REPLACED, |key, replacement: TargetId| {
        let target = key
            .get(1..)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u32::from_be_bytes);
        let target =
            target.ok_or_else(|| TableError::Corrupt("invalid key of a replaced disk".into()))?;
        if new_targets.contains(&replacement) {
            pairs.push((TargetId(target), replacement));
        }
        Ok(())
    })?;
    Ok(pairs)
}
