//! Frees the space of deleted small objects while the cluster is nearly full, by rewriting the
//! objects that share their stripes. It writes into the disks' reserves.
//!
//! Invariant: a write empties whole stripes, and these take more space than it does. The reserve
//! therefore comes back with the next round of garbage collection. The daily scan cannot promise
//! that: it moves objects in key order, and could fill the reserve without emptying any stripe.

mod sparse;

use super::repack::{ROWS_PER_PAGE, pause_after_page};
use crate::fanout::write_shape;
use crate::gateway::Gateway;
use crate::nodes::reserve;
use crate::pack::{MEDIUM_BYTES_MAX, STRIPE_OBJECTS_MAX};
use sparse::{SparseStripe, SparseStripes, batch_len, frees_space};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::cluster::ClusterStatus;
use tenfour_metadata_client::api::index::StripeState;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_ops::OpError;
use tenfour_ops::transfer::WriteError;
use tenfour_placement::free_capacity_by_disk;
use tenfour_types::flow::ReserveAccess;
use tenfour_types::level::SPACE_RECOVERY_LEVEL;
use tenfour_types::{MetaGroupId, Scaled, StripeId};
use tokio::time::{Instant, sleep};

/// Space is short once clients can use only `1 / SHORTAGE_DIVISOR` of the capacity.
const SHORTAGE_DIVISOR: u64 = 16;
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// After scans that moved nothing, the pause is this multiple of their duration, up to `PAUSE_MAX`.
const IDLE_PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Maximum number of objects that a scan holds in memory.
const CANDIDATES_MAX: usize = 1 << 17;
/// How often a batch is retried, every `POLL_INTERVAL`, while the reserve is full. The next scan
/// then starts over.
const WAITS_FOR_SPACE_MAX: usize = 200;

/// The reserve is full, until garbage collection has freed the stripes that were emptied.
struct ReserveFull;

impl Gateway {
    pub(super) async fn reclaim_while_space_is_short(&self, has_automatic_backups: bool) {
        let job = self.metadata().job(JobKind::Repack);
        let mut failed_groups = BTreeSet::new();
        loop {
            sleep(POLL_INTERVAL.scaled()).await;
            if self.metadata().level() < SPACE_RECOVERY_LEVEL {
                continue;
            }
            job.set_waiting_for_space(false);
            let started_at = Instant::now();
            let mut moved_count = 0;
            for group_id in self.metadata().index_groups() {
                let result = self
                    .reclaim_if_needed(group_id, has_automatic_backups)
                    .await;
                moved_count += result.as_ref().map_or(0, |count| *count);
                // A success must not hide a failure of the daily scan.
                if result.is_err() {
                    failed_groups.insert(group_id);
                } else if !failed_groups.remove(&group_id) {
                    continue;
                }
                job.record_pass(group_id, result.map(drop));
            }
            if moved_count == 0 {
                sleep((started_at.elapsed() * IDLE_PAUSE_FACTOR).min(PAUSE_MAX)).await;
            }
        }
    }

    /// Returns the number of objects moved.
    async fn reclaim_if_needed(
        &self,
        group_id: MetaGroupId,
        has_automatic_backups: bool,
    ) -> Result<usize, MetadataError> {
        // Check the cached fill levels first, since the status of a large cluster is expensive.
        let fill_levels = self.state.nodes.disk_fill_levels();
        if fill_levels.has_disk_with_little_space(SHORTAGE_DIVISOR)
            && self.is_space_short().await?
            && self
                .may_move_objects(group_id, has_automatic_backups)
                .await?
        {
            return self.reclaim_group(group_id).await;
        }
        Ok(0)
    }

    pub(super) async fn is_space_short(&self) -> Result<bool, MetadataError> {
        Ok(is_space_short(
            &self.metadata().cluster_query(queries::Status).await?,
        ))
    }

    /// Rewrites the small objects of a metadata group's stripes that waste space. Returns the number
    /// of objects moved.
    pub async fn reclaim_group(&self, group_id: MetaGroupId) -> Result<usize, MetadataError> {
        let mut found_stripes = SparseStripes::default();
        let mut cursor = None;
        let mut moved_count = 0;
        loop {
            let started_at = Instant::now();
            let query = queries::Reclaimable {
                after: cursor,
                limit: ROWS_PER_PAGE,
                bytes_max: MEDIUM_BYTES_MAX as u32,
            };
            let page = self.metadata().query(group_id, query).await?.response;
            for candidate in page.candidates {
                found_stripes.add(candidate);
            }
            cursor = page.next_cursor;
            if cursor.is_some() {
                pause_after_page(started_at).await;
            }
            if cursor.is_none() || found_stripes.object_count() >= CANDIDATES_MAX {
                let stripes = found_stripes.take_complete(CANDIDATES_MAX / 2);
                let rewrite = self.rewrite_stripes(group_id, &stripes, &mut moved_count);
                let is_finished = reserve::with_access(ReserveAccess::All, rewrite).await?;
                if cursor.is_none() || !is_finished {
                    return Ok(moved_count);
                }
            }
        }
    }

    /// Returns false if it stopped because the reserve stayed full.
    async fn rewrite_stripes(
        &self,
        group_id: MetaGroupId,
        mut stripes: &[SparseStripe],
        moved_count: &mut usize,
    ) -> Result<bool, MetadataError> {
        let job = self.metadata().job(JobKind::Repack);
        let mut wait_count = 0;
        while !stripes.is_empty() {
            let len = batch_len(stripes, write_shape(&self.state), STRIPE_OBJECTS_MAX);
            let (next_stripes, later_stripes) = stripes.split_at(len);
            let mut batch = Vec::new();
            for stripe in next_stripes {
                if !self.is_used_by_another_group(group_id, stripe.id).await? {
                    batch.push(stripe);
                }
            }
            let result = self.rewrite_batch(group_id, batch).await;
            job.set_waiting_for_space(result.is_err());
            match result {
                Ok(count) => {
                    *moved_count += count;
                    stripes = later_stripes;
                    wait_count = 0;
                }
                Err(ReserveFull) if wait_count == WAITS_FOR_SPACE_MAX => return Ok(false),
                Err(ReserveFull) => {
                    wait_count += 1;
                    sleep(POLL_INTERVAL.scaled()).await;
                }
            }
        }
        Ok(true)
    }

    /// Whether the stripe has objects in a group that was split from this one, or from which this
    /// one was split. Moving this group's objects would not free it.
    async fn is_used_by_another_group(
        &self,
        group_id: MetaGroupId,
        stripe_id: StripeId,
    ) -> Result<bool, MetadataError> {
        let related_groups = self.metadata().group_with_descendants(stripe_id.meta_group);
        for other_id in related_groups.into_iter().filter(|id| *id != group_id) {
            let query = queries::StripeStates {
                stripes: vec![stripe_id],
            };
            let states = self.metadata().query(other_id, query).await?.response;
            if matches!(states.first(), Some(StripeState::Referenced { .. })) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Moves the objects of `stripes` to one new stripe, if that frees space. Returns their number.
    async fn rewrite_batch(
        &self,
        group_id: MetaGroupId,
        mut stripes: Vec<&SparseStripe>,
    ) -> Result<usize, ReserveFull> {
        if !frees_space(&stripes, write_shape(&self.state)) {
            return Ok(0);
        }
        let candidates = stripes.iter().flat_map(|stripe| stripe.objects.clone());
        let mut objects = self.load_objects(candidates.collect()).await;
        // An object that cannot be read keeps its stripe, so the stripe's other objects stay too.
        stripes.retain(|stripe| {
            let loaded = objects
                .iter()
                .filter(|(object, _)| object.extent.stripe == stripe.id);
            loaded.count() == stripe.objects.len()
        });
        objects.retain(|(object, _)| {
            stripes
                .iter()
                .any(|stripe| stripe.id == object.extent.stripe)
        });
        if !frees_space(&stripes, write_shape(&self.state)) {
            return Ok(0);
        }
        let (candidates, small_objects): (Vec<_>, Vec<_>) = objects.into_iter().unzip();
        let pack_handles = self.packer.write_densely(group_id, small_objects).await;
        let results = self.commit_new_locations(candidates, pack_handles).await;
        let is_full = |result: &Result<(), OpError>| {
            matches!(result, Err(OpError::Write(WriteError::DisksFull(_))))
        };
        if results.iter().all(is_full) {
            return Err(ReserveFull);
        }
        Ok(results.iter().filter(|result| result.is_ok()).count())
    }
}

/// Counts only the free space that stripes can use, so a cluster is also short of space if all of it
/// is on too few nodes.
fn is_space_short(status: &ClusterStatus) -> bool {
    let map = &status.map;
    let mut capacity_bytes = 0_u64;
    let mut free_bytes_by_domain: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for disk in status.disks.values().flatten() {
        if disk.healthy && map.accepts_substitute_shards(disk.disk) {
            capacity_bytes = capacity_bytes.saturating_add(disk.capacity_bytes);
            free_bytes_by_domain
                .entry(map.spread_domain_of(disk.disk))
                .or_default()
                .push(disk.capacity_bytes.saturating_sub(disk.used_bytes));
        }
    }
    let free_bytes = Vec::from_iter(free_bytes_by_domain.into_values());
    let usable_bytes = free_capacity_by_disk(&free_bytes, map.shape()).shard_bytes;
    capacity_bytes > 0 && usable_bytes <= capacity_bytes / SHORTAGE_DIVISOR
}
