//! Allocates ids for disks that replace lost disks.
//!
//! Invariant: an id is never allocated again once a disk has registered with it. Until then, every
//! request to replace the same disk gets the same id, so a node that crashes before registering
//! wastes no ids.

use super::{ClusterTxn, for_each_row, map};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, Table, TableError};
use tenfour_metadata_client::api::cluster::{ClusterRejection, ClusterReply, ClusterSuccess};
use tenfour_types::{DiskId, NodeId};

/// The lowest automatically assigned disk id. Lower ids are reserved for operators to configure.
pub(super) const FIRST_REPLACEMENT_DISK_ID: DiskId = DiskId(1_000_000);

/// Returns the id for the replacement of a lost disk, allocating one if needed. If the disk was
/// already replaced, follows the chain of replacements and returns an id to replace its last disk.
pub(super) fn assign_replacement_id(
    txn: &mut ClusterTxn<'_>,
    node_id: NodeId,
    lost_disk_id: DiskId,
) -> Result<ClusterReply, TableError> {
    let map = map::load(txn.table)?;
    if map.node_of(lost_disk_id) != Some(node_id) {
        return Ok(Err(ClusterRejection::UnknownOrForeignDisk(lost_disk_id)));
    }
    let mut disk_id_to_replace = lost_disk_id;
    while let Some(replacement_id) = rows::get::<DiskId>(
        txn.table,
        Space::State,
        &keys::replaced_disk(disk_id_to_replace),
    )? {
        if !map.disks.contains_key(&replacement_id) {
            return Ok(Ok(ClusterSuccess::Disk(replacement_id)));
        }
        disk_id_to_replace = replacement_id;
    }
    let mut next_id = FIRST_REPLACEMENT_DISK_ID;
    for_each_row(txn.table, tag::REPLACED_DISK, |_, assigned_id: DiskId| {
        next_id = next_id.max(DiskId(assigned_id.0.saturating_add(1)));
        Ok(())
    })?;
    while map.disks.contains_key(&next_id) {
        next_id = DiskId(next_id.0.wrapping_add(1));
    }
    rows::put(
        txn.table,
        Space::State,
        keys::replaced_disk(disk_id_to_replace),
        &next_id,
    )?;
    Ok(Ok(ClusterSuccess::Disk(next_id)))
}

/// Returns the pair (lost disk id, replacement disk id) for each of `new_disk_ids` that replaces a
/// lost disk.
pub(super) fn find_replacements(
    table: &dyn Table,
    new_disk_ids: &[DiskId],
) -> Result<Vec<(DiskId, DiskId)>, TableError> {
    let mut replacements = Vec::new();
    if new_disk_ids.is_empty() {
        return Ok(replacements);
    }
    for_each_row(table, tag::REPLACED_DISK, |key, replacement_id: DiskId| {
        let lost_id = key
            .get(1..)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u32::from_be_bytes);
        let lost_id =
            lost_id.ok_or_else(|| TableError::Corrupt("invalid key of a replaced disk".into()))?;
        if new_disk_ids.contains(&replacement_id) {
            replacements.push((DiskId(lost_id), replacement_id));
        }
        Ok(())
    })?;
    Ok(replacements)
}
