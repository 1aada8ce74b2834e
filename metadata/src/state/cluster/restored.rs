//! Prepares the cluster configuration group (group 0) after a restore from a backup or from the
//! last surviving replica, so that no id is allocated twice.
//!
//! The cluster kept running between the restored state and the loss. It created leases, epochs,
//! versions and disks that are missing from this state, but whose numbers appear in records on disk
//! and possibly in running processes. All counters therefore skip far past any value that may have
//! been used, and all leases end. These changes propagate as ordinary fences, so the other metadata
//! groups need no special handling.

use super::{
    ClusterTxn, backups, for_each_row, last_scrub_request, locations, map, parse_key_number,
    replaced, splitting,
};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, TableError, TableMut};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::backup::BackupInfo;
use tenfour_metadata_client::backup::UsedIds;
use tenfour_types::{DiskId, Epoch, LeaseId, NodeId};

/// Far more versions, epochs or buckets than can have been created since the backup.
const ID_GAP: u64 = 1 << 32;
/// Upper bound on the ids allocated per second. Deriving a minimum from the clock keeps a second
/// restore of the same state above the ids allocated after the first.
const IDS_PER_SECOND: u64 = 1 << 16;
/// Gap for lease ids, of which stripes store only 48 bits.
const LEASE_GAP: u64 = 1 << 24;

/// Gap for backup numbers. Small, because backups are minutes apart and operators read the numbers.
const BACKUP_GAP: u64 = 1000;

/// Prepares restored tables for use. `backup` is the backup they came from, or `None` if they came
/// from a replica. `now_s` is in seconds since the Unix epoch.
pub fn prepare_restored_state(
    table: &mut dyn TableMut,
    used_ids: &UsedIds,
    backup: Option<BackupInfo>,
    now_s: u64,
) -> Result<(), TableError> {
    let skip_ahead = |number: u64| (number + ID_GAP).max(now_s.saturating_mul(IDS_PER_SECOND));
    let mut stored_backups = backups::backups(table)?;
    stored_backups.last_started = stored_backups.last_started.max(used_ids.backup);
    if let Some(backup) = backup {
        stored_backups.last_started = stored_backups.last_started.max(backup.number);
        stored_backups
            .retained
            .retain(|kept_backup| kept_backup.number < backup.number);
        stored_backups.retained.push(backup);
    } else {
        stored_backups.last_started += BACKUP_GAP;
    }
    backups::save(table, &stored_backups)?;
    rows::put(
        table,
        Space::State,
        keys::state(tag::LAST_BACKUP_BEFORE_RESTORE),
        &stored_backups.last_started,
    )?;

    // Without the mark, nodes treat this as a different state, and delete nothing based on it until
    // an operator confirms.
    table.remove(Space::State, &keys::state(tag::STATE_MARK));
    let mut cluster = ClusterTxn::load(table)?;
    let mut leases = Vec::new();
    for_each_row(cluster.table, tag::LEASE_HOLDER, |key, _: String| {
        leases.push(LeaseId(parse_key_number(key)?));
        Ok(())
    })?;
    for lease in leases {
        cluster.remove_lease(lease)?;
    }
    // The copies made for a split in progress were lost with the replicas.
    let _nothing_to_cancel = splitting::cancel(&mut cluster)?;
    locations::reset(&mut cluster);
    let lease = cluster.counters.lease.max(used_ids.lease.0) + LEASE_GAP;
    cluster.counters.lease = lease.max(now_s.saturating_mul(IDS_PER_SECOND));
    cluster.counters.bucket += ID_GAP;
    cluster.counters.closing_round = skip_ahead(cluster.counters.closing_round);
    cluster.counters.config.0 = skip_ahead(cluster.counters.config.0);
    cluster.bump_config_version()?;
    // Nodes remember the number of the last scrub request that they served, so skip past it.
    let scrub_request_number = skip_ahead(last_scrub_request(cluster.table)?);
    rows::put(
        cluster.table,
        Space::State,
        keys::state(tag::SCRUB),
        &scrub_request_number,
    )?;
    record_replacements(&mut cluster, &used_ids.disks)?;
    let mut map = map::load(cluster.table)?;
    map.epoch = Epoch(skip_ahead(map.epoch.0));
    cluster.append_fence(&tenfour_metadata_client::api::index::Fence::Epoch(
        map.epoch,
    ))?;
    rows::put(cluster.table, Space::State, keys::state(tag::MAP), &map)?;
    let counters = cluster.counters;
    counters.save(cluster.table)
}

/// Records disk replacements made since the backup. The map has the lost disk but not its
/// replacement; when the replacement registers, the lost disk is poisoned and its slots move. Only
/// unambiguous pairs are recorded, because a disk that is temporarily absent is not lost.
fn record_replacements(
    cluster: &mut ClusterTxn<'_>,
    present_disks: &[(NodeId, DiskId)],
) -> Result<(), TableError> {
    let map = map::load(cluster.table)?;
    let present_ids: BTreeSet<DiskId> = present_disks.iter().map(|(_, disk)| *disk).collect();
    let nodes: BTreeSet<NodeId> = present_disks.iter().map(|(node, _)| *node).collect();
    let mapped_disks: Vec<DiskId> = map.disks.keys().copied().collect();
    let replaced_disks: BTreeSet<DiskId> =
        replaced::find_replacements(cluster.table, &mapped_disks)?
            .into_iter()
            .map(|(lost_disk, _)| lost_disk)
            .collect();
    for node in nodes {
        let is_missing = |id: &DiskId| !present_ids.contains(id) && !replaced_disks.contains(id);
        let is_lost = |id: &DiskId| map.node_of(*id) == Some(node) && is_missing(id);
        let lost_disks: Vec<DiskId> = map.disks.keys().copied().filter(is_lost).collect();
        let is_new =
            |id: &DiskId| *id >= replaced::FIRST_ASSIGNED_ID && !map.disks.contains_key(id);
        let new_disks = present_disks
            .iter()
            .filter(|(node_id, id)| *node_id == node && is_new(id));
        let new_disks: Vec<DiskId> = new_disks.map(|(_, id)| *id).collect();
        if let ([lost_disk], [replacement]) = (&lost_disks[..], &new_disks[..]) {
            rows::put(
                cluster.table,
                Space::State,
                keys::replaced_disk(*lost_disk),
                replacement,
            )?;
        }
    }
    Ok(())
}
