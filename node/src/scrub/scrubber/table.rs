//! Finds shards that are missing from a disk, by comparing the stripe table with the disk's shard
//! index. The stripe table is kept by the metadata service, and has one row per stripe.
//!
//! A shard is reported missing only after a second check, which uses a freshly read stripe row and
//! the newest cluster map. The row must still place the shard on this disk, and the shard index
//! must still lack it.
//!
//! A shard that is being written is never reported, because a row references a shard only after the
//! shard is durable. Shards that are still being moved to this disk are left to repair.

use super::{DiskScrubber, ScrubError};
use crate::scrub::progress::ShardProblem;
use crate::store::ShardKey;
use crate::stripe_table::{ScanFallback, StripeRowScan, fetch_stripe_row};
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_placement::ClusterMap;
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex, StripeRow};
use tokio::time::{Instant, sleep};

/// A scan of the stripe rows that may have shards on the disk.
pub(super) struct TableScan {
    row_scan: StripeRowScan,
    /// Shards from the last page of rows that seem to be missing from the disk. They await the
    /// second check, in `confirm_and_report_missing`.
    unconfirmed_missing_keys: Vec<ShardKey>,
}

impl DiskScrubber {
    /// Compares the next page of stripe rows with the shard index, or retries the previous page
    /// after an error. Returns whether the scan is finished.
    pub(super) async fn advance_table_scan(&mut self) -> Result<bool, ScrubError> {
        let started_at = Instant::now();
        let mut scan = match self.table_scan.take() {
            Some(scan) => scan,
            None => {
                let selectors =
                    stripe_selectors(&*self.metadata.refresh_map().await?, self.store.id());
                TableScan {
                    row_scan: StripeRowScan::new(&self.metadata, selectors, ScanFallback::All),
                    unconfirmed_missing_keys: Vec::new(),
                }
            }
        };
        let result = self.compare_next_page(&mut scan).await;
        self.table_scan = Some(scan);
        let is_finished = result?;
        if is_finished {
            self.table_scan = None;
        }
        self.wait_for_repair().await;
        // Sleep for as long as the page took, so that the metadata service has capacity for other
        // queries.
        sleep(started_at.elapsed()).await;
        Ok(is_finished)
    }

    async fn compare_next_page(&self, scan: &mut TableScan) -> Result<bool, ScrubError> {
        if scan.unconfirmed_missing_keys.is_empty() {
            let Some(page) = scan.row_scan.next_page().await? else {
                return Ok(true);
            };
            let map = self.metadata.map();
            let disk_id = self.store.id();
            let expected_keys = page
                .iter()
                .flat_map(|row| expected_shard_keys(&map, row, disk_id))
                .collect();
            scan.unconfirmed_missing_keys = self
                .store
                .run_blocking(|store| store.find_missing(expected_keys))
                .await??;
        }
        if !scan.unconfirmed_missing_keys.is_empty() {
            self.confirm_and_report_missing(&scan.unconfirmed_missing_keys)
                .await?;
            scan.unconfirmed_missing_keys.clear();
        }
        Ok(false)
    }

    /// Checks seemingly missing shards again, since their rows or the map may have changed. Reports
    /// those that are still missing.
    async fn confirm_and_report_missing(
        &self,
        missing_keys: &[ShardKey],
    ) -> Result<(), ScrubError> {
        let mut keys_with_rows = Vec::new();
        for key in missing_keys {
            keys_with_rows.extend(
                fetch_stripe_row(&self.metadata, key.stripe)
                    .await?
                    .map(|row| (*key, row)),
            );
        }
        let map = self.metadata.refresh_map().await?;
        let is_still_expected = |(key, row): &(ShardKey, StripeRow)| {
            expected_shard_keys(&map, row, self.store.id()).contains(key)
        };
        let expected_keys = keys_with_rows
            .into_iter()
            .filter(is_still_expected)
            .map(|(key, _)| key)
            .collect();
        for key in self
            .store
            .run_blocking(|store| store.find_missing(expected_keys))
            .await??
        {
            self.store.mark_missing(key);
            self.report_bad_shard(&key, ShardProblem::Missing);
        }
        Ok(())
    }
}

/// Returns the selectors (row filters) that match the stripe rows that may have shards on the disk.
fn stripe_selectors(map: &ClusterMap, disk_id: DiskId) -> Vec<StripeSelector> {
    let placement_groups = (0..).map(PlacementGroupId).zip(&map.groups);
    let groups_on_disk = placement_groups.filter(|(_, placement_group)| {
        placement_group
            .slots
            .iter()
            .any(|slot| slot.disk == disk_id)
    });
    groups_on_disk
        .map(|(placement_group_id, _)| StripeSelector::PlacementGroup(placement_group_id))
        .chain([StripeSelector::OverridesToDisk(disk_id)])
        .collect()
}

/// Returns the shards of a stripe that must be on the disk.
fn expected_shard_keys(map: &ClusterMap, row: &StripeRow, disk_id: DiskId) -> Vec<ShardKey> {
    let is_on_this_disk = |index: &ShardIndex| match row.override_for(*index) {
        Some(override_disk) => override_disk == disk_id,
        None => map
            .placement_group(row.group)
            .map(|placement_group| placement_group.slot(*index))
            .is_some_and(|slot| slot.disk == disk_id && slot.sources.is_empty()),
    };
    row.shards()
        .filter(is_on_this_disk)
        .map(|index| row.shard_key(index))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::fixtures::{identity_group, sample_stripe};
    use tenfour_types::{Digest, PlacementGroupId, PlacementOverride};

    #[test]
    fn expected_shards_follow_placement() {
        let mut map = ClusterMap {
            groups: vec![identity_group()],
            ..ClusterMap::default()
        };
        let digests = std::array::from_fn(|index| Digest([index as u8; 16]));
        let overrides = vec![PlacementOverride {
            index: ShardIndex::new(3).unwrap(),
            disk: DiskId(4),
        }];
        let row = StripeRow {
            digests,
            overrides,
            ..sample_stripe(1)
        };
        let shards_on = |map: &ClusterMap, disk_id| {
            expected_shard_keys(map, &row, DiskId(disk_id))
                .iter()
                .map(|key| (key.index.get(), key.digest.0[0]))
                .collect::<Vec<_>>()
        };
        assert_eq!(shards_on(&map, 4), [(3, 3), (4, 4)]);
        assert_eq!(shards_on(&map, 3), []);
        map.groups[0].slots[4].sources = vec![DiskId(14)];
        assert_eq!(
            shards_on(&map, 4),
            [(3, 3)],
            "shard 4 should not be expected while its slot is still moving"
        );
        assert_eq!(shards_on(&map, 14), []);
        let group_selector = StripeSelector::PlacementGroup(PlacementGroupId(0));
        assert_eq!(
            stripe_selectors(&map, DiskId(4)),
            [group_selector, StripeSelector::OverridesToDisk(DiskId(4))]
        );
        assert_eq!(
            stripe_selectors(&map, DiskId(14)),
            [StripeSelector::OverridesToDisk(DiskId(14))]
        );
    }
}
