//! Prepares the cluster configuration group (group 0) after a restore from a backup or from the
//! last surviving replica, so that no id is allocated twice.
//!
//! The cluster kept running after the restored state was saved. It created gateway leases, map
//! epochs, config versions and disks that the restored state lacks. Their ids still appear in shard
//! records on the data disks, and possibly in running processes. All counters therefore skip far
//! past any value that may have been used, and all leases are ended.
//!
//! The other metadata groups need no special handling. Group 0 forwards these changes to them in
//! order, as it does in normal operation.

use super::{
    ClusterTxn, backups, for_each_row, load_scrub_request_number, locations, map, parse_key_number,
    replaced, splitting,
};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, TableError, TableMut};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::backup::BackupInfo;
use tenfour_metadata_client::backup::UsedIds;
use tenfour_types::{DiskId, Epoch, LeaseId, NodeId};

/// Amount by which counters skip ahead. It far exceeds the number of config versions, epochs or
/// buckets that can have been created since the backup.
const ID_GAP: u64 = 1 << 32;
/// Upper bound on the ids allocated per second. A restore raises every counter except the backup
/// number to at least the Unix time multiplied by this rate. This matters if the same state is
/// restored twice. The second restore then starts above all ids that were allocated after the
/// first.
const IDS_PER_SECOND_MAX: u64 = 1 << 16;
/// Amount by which lease ids skip ahead. Smaller than `ID_GAP`, because stripe ids store only 48
/// bits of a lease id.
const LEASE_ID_GAP: u64 = 1 << 24;

/// Amount by which backup numbers skip ahead. It is small, because backups are minutes apart and
/// the numbers should stay readable for operators.
const BACKUP_NUMBER_GAP: u64 = 1000;

/// Prepares restored tables for use. `backup` is the backup that the tables were loaded from, or
/// `None` if the source was a surviving replica. `now_s` is in seconds since the Unix epoch.
pub fn prepare_restored_state(
    table: &mut dyn TableMut,
    used_ids: &UsedIds,
    backup: Option<BackupInfo>,
    now_s: u64,
) -> Result<(), TableError> {
    let skip_ahead =
        |counter: u64| (counter + ID_GAP).max(now_s.saturating_mul(IDS_PER_SECOND_MAX));
    let mut backup_catalog = backups::load_backup_catalog(table)?;
    backup_catalog.last_started_number = backup_catalog
        .last_started_number
        .max(used_ids.highest_backup_number);
    if let Some(backup) = backup {
        backup_catalog.last_started_number = backup_catalog.last_started_number.max(backup.number);
        backup_catalog
            .retained
            .retain(|retained_backup| retained_backup.number < backup.number);
        backup_catalog.retained.push(backup);
    } else {
        backup_catalog.last_started_number += BACKUP_NUMBER_GAP;
    }
    backups::save_backup_catalog(table, &backup_catalog)?;
    rows::put_singleton(
        table,
        tag::LAST_BACKUP_BEFORE_RESTORE,
        &backup_catalog.last_started_number,
    )?;

    // Remove the state mark, a random id that identifies this instance of the metadata, so that
    // storage nodes detect the restore. They then stop deleting shards until an operator confirms
    // that the restored metadata is correct.
    table.remove(Space::State, &keys::state(tag::STATE_MARK));
    let mut txn = ClusterTxn::load(table)?;
    let mut lease_ids = Vec::new();
    for_each_row(txn.table, tag::LEASE_HOLDER, |key, _: String| {
        lease_ids.push(LeaseId(parse_key_number(key)?));
        Ok(())
    })?;
    for lease_id in lease_ids {
        txn.remove_lease(lease_id)?;
    }
    // Cancel any metadata group split that is still copying tables, because the copies were lost
    // with the replicas. Ignore a rejection, which only means that there is no such split.
    let _cancel_reply = splitting::cancel_split(&mut txn)?;
    locations::clear_locations(&mut txn);
    let lease_counter = txn.counters.last_lease_id.max(used_ids.highest_lease_id.0) + LEASE_ID_GAP;
    txn.counters.last_lease_id = lease_counter.max(now_s.saturating_mul(IDS_PER_SECOND_MAX));
    txn.counters.last_bucket_id = skip_ahead(txn.counters.last_bucket_id);
    txn.counters.last_bucket_deletion_attempt =
        skip_ahead(txn.counters.last_bucket_deletion_attempt);
    txn.counters.config_version.0 = skip_ahead(txn.counters.config_version.0);
    txn.bump_config_version()?;
    // Nodes remember the number of the last scrub request that they served, so skip past it.
    let scrub_request_number = skip_ahead(load_scrub_request_number(txn.table)?);
    rows::put_singleton(txn.table, tag::LAST_SCRUB_REQUEST, &scrub_request_number)?;
    record_disk_replacements(&mut txn, &used_ids.disks)?;
    let mut map = map::load(txn.table)?;
    map.epoch = Epoch(skip_ahead(map.epoch.0));
    txn.append_fence(&tenfour_metadata_client::api::index::Fence::Epoch(
        map.epoch,
    ))?;
    rows::put_singleton(txn.table, tag::CLUSTER_MAP, &map)?;
    let counters = txn.counters;
    counters.save(txn.table)
}

/// Records the disks that were replaced after the backup. The restored cluster map contains such a
/// lost disk, but not its replacement. Once the pair is recorded, registering the replacement marks
/// the lost disk as failed (poisoned) and reassigns its shards.
///
/// A replacement is recorded only if the node has exactly one missing disk and one new disk.
/// Otherwise the pairing is ambiguous, because a missing disk may just be temporarily absent.
fn record_disk_replacements(
    txn: &mut ClusterTxn<'_>,
    present_disks: &[(NodeId, DiskId)],
) -> Result<(), TableError> {
    let map = map::load(txn.table)?;
    let present_disk_ids: BTreeSet<DiskId> =
        present_disks.iter().map(|(_, disk_id)| *disk_id).collect();
    let node_ids: BTreeSet<NodeId> = present_disks.iter().map(|(node_id, _)| *node_id).collect();
    let disk_ids_in_map: Vec<DiskId> = map.disks.keys().copied().collect();
    let replaced_disk_ids: BTreeSet<DiskId> =
        replaced::find_replacements(txn.table, &disk_ids_in_map)?
            .into_iter()
            .map(|(lost_disk_id, _)| lost_disk_id)
            .collect();
    for node_id in node_ids {
        let is_missing =
            |id: &DiskId| !present_disk_ids.contains(id) && !replaced_disk_ids.contains(id);
        let is_missing_on_node = |id: &DiskId| map.node_of(*id) == Some(node_id) && is_missing(id);
        let lost_disk_ids: Vec<DiskId> = map
            .disks
            .keys()
            .copied()
            .filter(is_missing_on_node)
            .collect();
        let is_new =
            |id: &DiskId| *id >= replaced::FIRST_REPLACEMENT_DISK_ID && !map.disks.contains_key(id);
        let new_disks = present_disks
            .iter()
            .filter(|(disk_node_id, id)| *disk_node_id == node_id && is_new(id));
        let new_disk_ids: Vec<DiskId> = new_disks.map(|(_, id)| *id).collect();
        if let ([lost_disk_id], [replacement_disk_id]) = (&lost_disk_ids[..], &new_disk_ids[..]) {
            rows::put(
                txn.table,
                Space::State,
                keys::replaced_disk(*lost_disk_id),
                replacement_disk_id,
            )?;
        }
    }
    Ok(())
}
