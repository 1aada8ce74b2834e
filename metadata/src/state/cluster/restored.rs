//! Group 0 after its state was restored, from a backup or from the one replica that was left: nothing that was given out since then may be given out again.
//!
//! Between that state and the loss the cluster went on: leases, epochs, versions and targets were made that this state does not
//! know, and their numbers stand in records on the disks, and perhaps in processes that still run. So all numbers go on far above
//! what anybody can have seen, and every lease ends: by ordinary fences, so that index groups learn of it as of anything else.

use super::{ClusterTxn, backups, for_each_row, last_scrub, locations, map, number_of, replaced, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{Space, TableError, TableMut};
use std::collections::BTreeSet;
use tenfour_metadata_client::api::backup::BackupInfo;
use tenfour_metadata_client::backup::UsedIds;
use tenfour_types::{Epoch, LeaseId, NodeId, TargetId};

/// Versions, epochs and buckets that can have been made since the backup, many times over.
const ID_GAP: u64 = 1 << 32;
/// The same in a second. By the time, a state that is restored again goes on above what the first restoration gave out.
const IDS_PER_SECOND: u64 = 1 << 16;
/// The same for leases, of which stripes store 48 bits.
const LEASE_GAP: u64 = 1 << 24;

/// The same for backups, of which there is one every few minutes, and whose numbers people read.
const BACKUP_GAP: u64 = 1000;

/// Makes restored tables a state to go on from; `backup` is the one that they come from, and `None` when they are a replica's. `now_s`: seconds since
/// 1970.
pub fn prepare_restored_state(
    table: &mut dyn TableMut,
    in_use: &UsedIds,
    backup: Option<BackupInfo>,
    now_s: u64,
) -> Result<(), TableError> {
    let skip_ahead = |number: u64| (number + ID_GAP).max(now_s.saturating_mul(IDS_PER_SECOND));
    let mut known = backups::backups(table)?;
    known.last_started = known.last_started.max(in_use.backup);
    if let Some(backup) = backup {
        known.last_started = known.last_started.max(backup.number);
        known.kept.retain(|kept| kept.number < backup.number);
        known.kept.push(backup);
    } else {
        known.last_started += BACKUP_GAP;
    }
    backups::save(table, &known)?;
    rows::put(table, Space::State, keys::state(tag::BACKUPS_BEFORE), &known.last_started)?;

    // Nodes meet this state as another one, and delete nothing on its word until an operator says so.
    table.remove(Space::State, &keys::state(tag::BOOTSTRAP_MARK));
    let mut cluster = ClusterTxn::load(table)?;
    let mut leases = Vec::new();
    for_each_row(cluster.table, tag::HOLDER, |key, _: String| {
        leases.push(LeaseId(number_of(key)?));
        Ok(())
    })?;
    for lease in leases {
        cluster.remove_lease(lease)?;
    }
    // The copies that replicas had of a group that was to be split are gone with them.
    let _nothing_to_cancel = splitting::cancel(&mut cluster)?;
    locations::reset(&mut cluster);
    let lease = cluster.counters.lease.max(in_use.lease.0) + LEASE_GAP;
    cluster.counters.lease = lease.max(now_s.saturating_mul(IDS_PER_SECOND));
    cluster.counters.bucket += ID_GAP;
    cluster.counters.round = skip_ahead(cluster.counters.round);
    cluster.counters.config.0 = skip_ahead(cluster.counters.config.0);
    cluster.config_changed()?;
    // Nodes remember up to which wish they have scrubbed.
    let scrub = skip_ahead(last_scrub(cluster.table)?);
    rows::put(cluster.table, Space::State, keys::state(tag::SCRUB), &scrub)?;
    record_replacements(&mut cluster, &in_use.targets)?;
    let mut map = map::load(cluster.table)?;
    map.epoch = Epoch(skip_ahead(map.epoch.0));
    cluster.fence(&tenfour_metadata_client::api::index::Fence::Epoch(map.epoch))?;
    rows::put(cluster.table, Space::State, keys::state(tag::MAP), &map)?;
    let counters = cluster.counters;
    counters.save(cluster.table)
}

/// A target that was made in the place of a lost one since the backup is not known to the map, and the lost one is: with the registration
/// of the new one it is poisoned, and its slots move. Only where it is certain which is which: a disk that is merely not here today is not lost.
fn record_replacements(cluster: &mut ClusterTxn<'_>, found: &[(NodeId, TargetId)]) -> Result<(), TableError> {
    let map = map::load(cluster.table)?;
    let present: BTreeSet<TargetId> = found.iter().map(|(_, target)| *target).collect();
    let nodes: BTreeSet<NodeId> = found.iter().map(|(node, _)| *node).collect();
    let known: Vec<TargetId> = map.targets.keys().copied().collect();
    let replaced: BTreeSet<TargetId> =
        replaced::replaced_by(cluster.table, &known)?.into_iter().map(|(lost, _)| lost).collect();
    for node in nodes {
        let is_missing = |id: &TargetId| !present.contains(id) && !replaced.contains(id);
        let is_lost = |id: &TargetId| map.node_of(*id) == Some(node) && is_missing(id);
        let lost: Vec<TargetId> = map.targets.keys().copied().filter(is_lost).collect();
        let is_new = |id: &TargetId| *id >= replaced::FIRST_ASSIGNED_ID && !map.targets.contains_key(id);
        let new = found.iter().filter(|(owner, id)| *owner == node && is_new(id));
        let new: Vec<TargetId> = new.map(|(_, id)| *id).collect();
        if let ([lost], [successor]) = (&lost[..], &new[..]) {
            rows::put(cluster.table, Space::State, keys::replaced(*lost), successor)?;
        }
    }
    Ok(())
}
