//! Pending fences. A fence is a numbered change from the cluster configuration group (group 0) that
//! every other metadata group must commit in order. It is kept until all groups have committed it.

use super::{ClusterTxn, Counters, parse_key_number, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::cluster::{ClusterReply, ClusterSuccess};
use tenfour_metadata_client::api::index::Fence;
use tenfour_types::MetaGroupId;

/// Returns up to `limit` fences that `group` has not committed, in order. The driver commits each
/// to the group as `IndexCommand::Fence`, and then reports the last one with
/// `ClusterCommand::FenceDone`.
pub fn pending_fences(
    table: &dyn Table,
    group: MetaGroupId,
    limit: usize,
) -> Result<Vec<(u64, Fence)>, TableError> {
    let start = keys::state_number(tag::FENCE, last_committed(table, group)? + 1);
    let mut fences = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &[tag::FENCE],
        &start,
        &mut |key, value| {
            if fences.len() == limit {
                return Ok(ScanControl::Stop);
            }
            fences.push((parse_key_number(key)?, rows::decode(value)?));
            Ok(ScanControl::Continue)
        },
    )?;
    Ok(fences)
}

/// Returns the number of the last fence that `group` has committed.
pub(super) fn last_committed(table: &dyn Table, group: MetaGroupId) -> Result<u64, TableError> {
    Ok(rows::get(table, Space::State, &keys::fence_done(group))?.unwrap_or(0))
}

/// Sets each metadata group's fence position from the group's own tables. Used when all tables come
/// from one replica, whose groups may have applied different fences. Returns the first group that
/// cannot resume, if any: a group that has a fence that group 0 lacks, or lacks fences that group 0
/// has discarded.
pub fn resume_fences(
    table: &mut dyn TableMut,
    group_positions: &[(MetaGroupId, u64)],
) -> Result<Option<MetaGroupId>, TableError> {
    let last_fence = Counters::load(table)?.fence;
    for &(group, committed_fence) in group_positions {
        let mut next_fence = committed_fence.saturating_add(1);
        let start = keys::state_number(tag::FENCE, next_fence);
        rows::scan_prefix(table, Space::State, &[tag::FENCE], &start, &mut |key, _| {
            let is_contiguous = parse_key_number(key)? == next_fence;
            next_fence += u64::from(is_contiguous);
            Ok(if is_contiguous {
                ScanControl::Continue
            } else {
                ScanControl::Stop
            })
        })?;
        if next_fence != last_fence + 1 {
            return Ok(Some(group));
        }
        rows::put(
            table,
            Space::State,
            keys::fence_done(group),
            &committed_fence,
        )?;
    }
    Ok(None)
}

/// Records that `group` has committed all fences up to `number`, and discards those that all groups
/// have committed.
pub(super) fn mark_committed(
    cluster: &mut ClusterTxn<'_>,
    group: MetaGroupId,
    number: u64,
) -> Result<ClusterReply, TableError> {
    let group_count = splitting::group_count(cluster.table)?;
    let number = number.min(cluster.counters.fence);
    if !(1..=group_count).contains(&group.0) || number <= last_committed(cluster.table, group)? {
        return Ok(Ok(ClusterSuccess::Done));
    }
    rows::put(
        cluster.table,
        Space::State,
        keys::fence_done(group),
        &number,
    )?;
    let mut committed_by_all = number;
    for group in 1..=group_count {
        committed_by_all = committed_by_all.min(last_committed(cluster.table, MetaGroupId(group))?);
    }
    let mut obsolete_keys = Vec::new();
    rows::scan_prefix(
        cluster.table,
        Space::State,
        &[tag::FENCE],
        &[tag::FENCE],
        &mut |key, _| {
            if parse_key_number(key)? > committed_by_all {
                return Ok(ScanControl::Stop);
            }
            obsolete_keys.push(key.to_vec());
            Ok(ScanControl::Continue)
        },
    )?;
    for key in obsolete_keys {
        cluster.table.remove(Space::State, &key);
    }
    Ok(Ok(ClusterSuccess::Done))
}

impl ClusterTxn<'_> {
    /// Makes the response wait for all fences so far. Used when an earlier command has already made
    /// the requested change, but its fences may still be pending.
    pub(super) fn wait_for_all_fences(&mut self) {
        let Counters { fence, .. } = self.counters;
        self.awaited_fence = fence;
    }
}
