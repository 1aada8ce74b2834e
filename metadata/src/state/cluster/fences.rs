//! Pending fences. A fence is a numbered change from the cluster configuration group (group 0) that
//! every other metadata group must commit in order. Group 0 keeps each fence until all groups have
//! committed it.

use super::{ClusterCounters, ClusterTxn, parse_key_number, splitting};
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use tenfour_metadata_client::api::cluster::{ClusterReply, ClusterSuccess};
use tenfour_metadata_client::api::index::Fence;
use tenfour_types::{MetaGroupId, invariant};

/// Returns, in order, up to `max_fences` fences that `group_id` has not committed, each with its
/// number. The leader of group 0 commits each fence to that group as `IndexCommand::Fence`. It then
/// reports the last one with `ClusterCommand::FenceDone`.
pub fn pending_fences(
    table: &dyn Table,
    group_id: MetaGroupId,
    max_fences: usize,
) -> Result<Vec<(u64, Fence)>, TableError> {
    let start_key = keys::state_with_number(
        tag::FENCE,
        last_committed_fence_number(table, group_id)? + 1,
    );
    let mut fences: Vec<(u64, Fence)> = Vec::new();
    rows::scan_prefix(
        table,
        Space::State,
        &[tag::FENCE],
        &start_key,
        &mut |key, value| {
            if fences.len() == max_fences {
                return Ok(ScanControl::Stop);
            }
            fences.push((parse_key_number(key)?, rows::decode(value)?));
            Ok(ScanControl::Continue)
        },
    )?;
    invariant!(
        fences.is_sorted_by(|(number, _), (next_number, _)| number + 1 == *next_number),
        "pending fences must have no gaps, because groups reject a fence that is out of order"
    );
    Ok(fences)
}

/// Returns the number of the last fence that `group_id` has committed.
pub(super) fn last_committed_fence_number(
    table: &dyn Table,
    group_id: MetaGroupId,
) -> Result<u64, TableError> {
    Ok(rows::get(table, Space::State, &keys::last_committed_fence(group_id))?.unwrap_or(0))
}

/// Sets where group 0 resumes forwarding fences to each group. `last_fence_by_group` holds each
/// group's last committed fence, as read from that group's own tables. Used when restoring from a
/// single replica, whose groups may be at different fences.
///
/// Returns the first group for which forwarding cannot resume, if any. Such a group is either ahead
/// of group 0, or needs fences that group 0 has already discarded.
pub fn resume_fence_forwarding(
    table: &mut dyn TableMut,
    last_fence_by_group: &[(MetaGroupId, u64)],
) -> Result<Option<MetaGroupId>, TableError> {
    let last_fence_number = ClusterCounters::load(table)?.last_fence_number;
    for &(group_id, committed_fence_number) in last_fence_by_group {
        let mut next_fence_number = committed_fence_number.saturating_add(1);
        let start_key = keys::state_with_number(tag::FENCE, next_fence_number);
        rows::scan_prefix(
            table,
            Space::State,
            &[tag::FENCE],
            &start_key,
            &mut |key, _| {
                let is_next_fence = parse_key_number(key)? == next_fence_number;
                next_fence_number += u64::from(is_next_fence);
                Ok(if is_next_fence {
                    ScanControl::Continue
                } else {
                    ScanControl::Stop
                })
            },
        )?;
        if next_fence_number != last_fence_number + 1 {
            return Ok(Some(group_id));
        }
        rows::put(
            table,
            Space::State,
            keys::last_committed_fence(group_id),
            &committed_fence_number,
        )?;
    }
    Ok(None)
}

/// Records that `group_id` has committed all fences up to `fence_number`, and discards the fences
/// that all groups have committed.
pub(super) fn mark_fences_committed(
    txn: &mut ClusterTxn<'_>,
    group_id: MetaGroupId,
    fence_number: u64,
) -> Result<ClusterReply, TableError> {
    let group_count = splitting::object_group_count(txn.table)?;
    let fence_number = fence_number.min(txn.counters.last_fence_number);
    if !(1..=group_count).contains(&group_id.0)
        || fence_number <= last_committed_fence_number(txn.table, group_id)?
    {
        return Ok(Ok(ClusterSuccess::Done));
    }
    rows::put(
        txn.table,
        Space::State,
        keys::last_committed_fence(group_id),
        &fence_number,
    )?;
    let mut min_committed_number = fence_number;
    for other_group_id in 1..=group_count {
        min_committed_number = min_committed_number.min(last_committed_fence_number(
            txn.table,
            MetaGroupId(other_group_id),
        )?);
    }
    let mut obsolete_keys = Vec::new();
    rows::scan_prefix(
        txn.table,
        Space::State,
        &[tag::FENCE],
        &[tag::FENCE],
        &mut |key, _| {
            if parse_key_number(key)? > min_committed_number {
                return Ok(ScanControl::Stop);
            }
            obsolete_keys.push(key.to_vec());
            Ok(ScanControl::Continue)
        },
    )?;
    for key in obsolete_keys {
        txn.table.remove(Space::State, &key);
    }
    Ok(Ok(ClusterSuccess::Done))
}

impl ClusterTxn<'_> {
    /// Delays the command's response until all groups have committed all fences issued so far. Used
    /// when an earlier command has already made the requested change, but its fences may still be
    /// pending.
    pub(super) fn wait_for_all_fences(&mut self) {
        let ClusterCounters {
            last_fence_number, ..
        } = self.counters;
        self.awaited_fence_number = last_fence_number;
    }
}
