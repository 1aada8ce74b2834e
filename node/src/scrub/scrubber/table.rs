//! Compares the stripe table with the index, to find shards that are missing from the disk.
//!
//! Invariant: a shard is reported missing only if its row, read again after the index miss, still
//! places it here under the newest map, and the index still lacks it. A shard is durable before any
//! row references it, so a shard in flight is never mistaken for lost. Slots that are still moving
//! are left to repair.

use super::{ScrubError, Scrubber};
use crate::scrub::progress::Finding;
use crate::store::ShardKey;
use crate::stripe_table::{Fallback, RowScan, fetch_row};
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_placement::ClusterMap;
use tenfour_types::{GroupId, ShardIndex, StripeRow, TargetId};
use tokio::time::{Instant, sleep};

/// A scan of the rows that may have shards on the disk.
pub(super) struct TableScan {
    rows: RowScan,
    /// Shards of the last page that the index lacks, pending confirmation.
    missing: Vec<ShardKey>,
}

impl Scrubber {
    /// Compares the next page, or resumes the last one after an error. Returns whether the scan is
    /// finished.
    pub(super) async fn compare(&mut self) -> Result<bool, ScrubError> {
        let started = Instant::now();
        let mut table = match self.table.take() {
            Some(table) => table,
            None => {
                let selectors = selectors(&*self.metadata.refresh_map().await?, self.target.id());
                TableScan {
                    rows: RowScan::new(&self.metadata, selectors, Fallback::All),
                    missing: Vec::new(),
                }
            }
        };
        let compared = self.compare_page(&mut table).await;
        self.table = Some(table);
        let is_last = compared?;
        if is_last {
            self.table = None;
        }
        self.wait_for_repair().await;
        // Idle half of the time, to leave capacity for other queries.
        sleep(started.elapsed()).await;
        Ok(is_last)
    }

    async fn compare_page(&self, table: &mut TableScan) -> Result<bool, ScrubError> {
        if table.missing.is_empty() {
            let Some(page) = table.rows.next().await? else {
                return Ok(true);
            };
            let (map, target) = (self.metadata.map(), self.target.id());
            let expected = page
                .iter()
                .flat_map(|row| expected_shards(&map, row, target))
                .collect();
            table.missing = self
                .target
                .run_blocking(|target| target.missing(expected))
                .await??;
        }
        if !table.missing.is_empty() {
            self.confirm(&table.missing).await?;
            table.missing.clear();
        }
        Ok(false)
    }

    /// Rechecks missing shards, since rows and map may have changed.
    async fn confirm(&self, missing: &[ShardKey]) -> Result<(), ScrubError> {
        let mut rows = Vec::new();
        for key in missing {
            rows.extend(
                fetch_row(&self.metadata, key.stripe)
                    .await?
                    .map(|row| (*key, row)),
            );
        }
        let map = self.metadata.refresh_map().await?;
        let is_expected = |(key, row): &(ShardKey, StripeRow)| {
            expected_shards(&map, row, self.target.id()).contains(key)
        };
        let still_expected = rows
            .into_iter()
            .filter(is_expected)
            .map(|(key, _)| key)
            .collect();
        for key in self
            .target
            .run_blocking(|target| target.missing(still_expected))
            .await??
        {
            self.target.mark_missing(key);
            self.report_finding(&key, Finding::Missing);
        }
        Ok(())
    }
}

/// Returns selectors for the rows that may have shards on the disk.
fn selectors(map: &ClusterMap, target: TargetId) -> Vec<StripeSelector> {
    let groups = (0..).map(GroupId).zip(&map.groups);
    let groups = groups.filter(|(_, row)| row.slots.iter().any(|slot| slot.target == target));
    groups
        .map(|(group, _)| StripeSelector::Group(group))
        .chain([StripeSelector::OverrideOn(target)])
        .collect()
}

/// Returns the shards of a stripe that must be on the disk.
fn expected_shards(map: &ClusterMap, row: &StripeRow, target: TargetId) -> Vec<ShardKey> {
    let is_local = |index: &ShardIndex| match row.override_for(*index) {
        Some(override_disk) => override_disk == target,
        None => map
            .row(row.group)
            .map(|group| group.slot(*index))
            .is_some_and(|slot| slot.target == target && slot.sources.is_empty()),
    };
    let key = |index: ShardIndex| ShardKey {
        stripe: row.id,
        index,
        digest: row.digests[index.get()],
    };
    ShardIndex::all().filter(is_local).map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{PlacementGroup, Slot};
    use tenfour_types::{Digest, Epoch, GroupId, LeaseId, MetaGroupId, Override, StripeId};

    #[test]
    fn shard_is_expected_at_override_or_at_repaired_home() {
        let slot = |id: usize| Slot {
            target: TargetId(id as u32),
            sources: Vec::new(),
        };
        let mut map = ClusterMap {
            groups: vec![PlacementGroup {
                slots: std::array::from_fn(slot),
            }],
            ..ClusterMap::default()
        };
        let id = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(1),
            counter: 1,
        };
        let digests = std::array::from_fn(|index| Digest([index as u8; 16]));
        let overrides = vec![Override {
            index: ShardIndex::new(3).unwrap(),
            target: TargetId(4),
        }];
        let row = StripeRow {
            id,
            group: GroupId(0),
            epoch: Epoch(1),
            data_bytes: 1,
            live_bytes: 1,
            digests,
            overrides,
        };
        let shards_on = |map: &ClusterMap, target| {
            expected_shards(map, &row, TargetId(target))
                .iter()
                .map(|key| (key.index.get(), key.digest.0[0]))
                .collect::<Vec<_>>()
        };
        assert_eq!(shards_on(&map, 4), [(3, 3), (4, 4)]);
        assert_eq!(shards_on(&map, 3), []);
        map.groups[0].slots[4].sources = vec![TargetId(14)];
        assert_eq!(
            shards_on(&map, 4),
            [(3, 3)],
            "the other shard's slot is still moving"
        );
        assert_eq!(shards_on(&map, 14), []);
        let group = StripeSelector::Group(GroupId(0));
        assert_eq!(
            selectors(&map, TargetId(4)),
            [group, StripeSelector::OverrideOn(TargetId(4))]
        );
        assert_eq!(
            selectors(&map, TargetId(14)),
            [StripeSelector::OverrideOn(TargetId(14))]
        );
    }
}
