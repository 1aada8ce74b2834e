//! Finds shards that are missing from a disk, by comparing the stripe table with the disk's shard
//! index. The stripe table is kept by the metadata service, and has one row per stripe.
//!
//! A shard is reported missing only after a second check, which uses a freshly read stripe row and
//! the newest cluster map. The row must still place the shard on this disk, and the shard index
//! must still lack it.
//!
//! A shard that is being written is never reported, because a row references a shard only after the
//! shard is durable. Shards that are still being moved to this disk are left to repair.

use crate::store::{DiskStore, ShardKey};
use crate::stripe_table::{ScanFallback, StripeRowScan, fetch_stripe_row};
use std::sync::Arc;
use tenfour_metadata_client::api::index::StripeSelector;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_placement::ClusterMap;
use tenfour_rdma::Buffer;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, PlacementGroupId, ShardIndex, StripeRow};
use tokio::time::{Instant, sleep};

/// Why a step of a scrub or of a disk check failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScanError {
    #[error("metadata request failed: {0}")]
    Metadata(#[from] MetadataError),
    #[error("disk error: {0}")]
    Disk(#[from] ShardError),
}

/// A scan of the stripe rows that may have shards on a disk.
pub(crate) struct MissingShardScan {
    store: Arc<DiskStore<Buffer>>,
    metadata: Metadata,
    row_scan: Option<StripeRowScan>,
    /// The shards of the last page of rows, until they have been looked up.
    expected_keys: Vec<ShardKey>,
}

impl MissingShardScan {
    pub(crate) fn new(store: &Arc<DiskStore<Buffer>>, metadata: &Metadata) -> Self {
        Self {
            store: Arc::clone(store),
            metadata: metadata.clone(),
            row_scan: None,
            expected_keys: Vec::new(),
        }
    }

    /// Compares the next page of stripe rows with the shard index, or retries the previous page
    /// after an error. Queues the missing shards for repair and returns them; `None` at the end.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<ShardKey>>, ScanError> {
        let started_at = Instant::now();
        if self.expected_keys.is_empty() && !self.load_expected_keys().await? {
            return Ok(None);
        }
        let unconfirmed_keys = self.find_missing(self.expected_keys.clone()).await?;
        let missing_keys = self.confirm_missing(unconfirmed_keys).await?;
        self.expected_keys.clear();
        for key in &missing_keys {
            self.store.mark_missing(*key);
        }
        // Sleep for as long as the page took, so that the metadata service has capacity for other
        // queries.
        sleep(started_at.elapsed()).await;
        Ok(Some(missing_keys))
    }

    /// Returns false at the end of the table.
    async fn load_expected_keys(&mut self) -> Result<bool, ScanError> {
        let disk_id = self.store.id();
        let row_scan = match &mut self.row_scan {
            Some(row_scan) => row_scan,
            unstarted => {
                let selectors = stripe_selectors(&*self.metadata.refresh_map().await?, disk_id);
                unstarted.insert(StripeRowScan::new(
                    &self.metadata,
                    selectors,
                    ScanFallback::All,
                ))
            }
        };
        let Some(page) = row_scan.next_page().await? else {
            return Ok(false);
        };
        let map = self.metadata.map();
        self.expected_keys = page
            .iter()
            .flat_map(|row| expected_shard_keys(&map, row, disk_id))
            .collect();
        Ok(true)
    }

    /// Checks seemingly missing shards again, since their rows or the map may have changed.
    async fn confirm_missing(&self, keys: Vec<ShardKey>) -> Result<Vec<ShardKey>, ScanError> {
        if keys.is_empty() {
            return Ok(keys);
        }
        let mut keys_with_rows = Vec::new();
        for key in keys {
            let row = fetch_stripe_row(&self.metadata, key.stripe).await?;
            keys_with_rows.extend(row.map(|row| (key, row)));
        }
        let map = self.metadata.refresh_map().await?;
        let expected_keys = keys_with_rows
            .into_iter()
            .filter(|(key, row)| expected_shard_keys(&map, row, self.store.id()).contains(key))
            .map(|(key, _)| key)
            .collect();
        self.find_missing(expected_keys).await
    }

    async fn find_missing(&self, keys: Vec<ShardKey>) -> Result<Vec<ShardKey>, ScanError> {
        let lookup = self.store.run_blocking(|store| store.find_missing(keys));
        Ok(lookup.await??)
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
