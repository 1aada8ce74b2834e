//! Determines from the disks' listings which backups can be restored, and which disks they need.

use super::plan::{Chunk, ShardCopy};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_metadata_client::api::BackupSeries;
use tenfour_metadata_client::api::backup::BackupAudit;
use tenfour_metadata_client::backup::{
    Backup, SmallestChains, chunk_shape, chunk_stripe_id, stripe_id_with_shape,
};
use tenfour_placement::{ClusterMap, DiskState, NodeState, node_tolerance};
use tenfour_types::shard_service::ShardKey;
use tenfour_types::{DiskId, Shape, StripeId};

/// The shards of the backups that are not obsolete.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) chunks: BTreeMap<StripeId, Chunk>,
    pub(super) listed_disks: BTreeSet<DiskId>,
}

impl Inventory {
    pub(super) fn add(&mut self, stripe: StripeId, copy: ShardCopy) {
        if let Some(shape) = chunk_shape(stripe).filter(|shape| shape.stores_shard(copy.index)) {
            let chunk = self.chunks.entry(stripe).or_insert_with(|| Chunk {
                stripe,
                shape,
                copies: Vec::new(),
            });
            chunk.copies.push(copy);
        }
    }

    pub(super) fn has_copy_elsewhere(&self, key: &ShardKey, disk: DiskId) -> bool {
        self.chunks.get(&key.stripe).is_some_and(|chunk| {
            let mut copies = chunk.copies_of(key.index);
            copies.any(|copy| copy.disk != disk && copy.digest == key.digest)
        })
    }

    pub(super) fn readable_chunk(&self, backup_number: u64, chunk_number: u64) -> Option<&Chunk> {
        let base_id = chunk_stripe_id(backup_number, chunk_number);
        Shape::all()
            .rev()
            .filter_map(|shape| self.chunks.get(&stripe_id_with_shape(base_id, shape)))
            .find(|chunk| chunk.spare_shard_count().is_some())
    }

    /// `catalogues` has those of the retained backups that could be read.
    pub(super) fn audit(
        &self,
        map: &ClusterMap,
        series: &BackupSeries,
        catalogues: &BTreeMap<u64, Backup>,
    ) -> BackupAudit {
        let chains = SmallestChains::new(catalogues.values().filter(|backup| {
            let stripe_ids = backup.catalogue.chunk_stripe_ids();
            let mut chunk_numbers = stripe_ids.map(|id| id.counter).chain([0]);
            chunk_numbers.all(|number| {
                self.readable_chunk(backup.catalogue.number, number)
                    .is_some()
            })
        }));
        let retained = series.backups.retained.iter();
        let (restorable, unrestorable): (BTreeSet<u64>, BTreeSet<u64>) = retained
            .map(|backup| backup.number)
            .partition(|number| chains.has_chain_to(*number));
        let mut degraded_numbers = BTreeSet::new();
        let mut needed_disks = disks_with_slots(map);
        let mut lowest_tolerance = None;
        for chunk in self.chunks.values() {
            let copies = chunk.best_copies(map);
            needed_disks.extend(copies.iter().map(|(_, disk)| *disk));
            if restorable.contains(&chunk.backup_number()) {
                let nodes = copies.iter().filter_map(|(_, disk)| map.node_of(*disk));
                let tolerance = node_tolerance(nodes, chunk.shape);
                lowest_tolerance = lowest_tolerance.into_iter().chain(tolerance).min();
                if copies.len() < chunk.shape.total_shard_count() {
                    degraded_numbers.insert(chunk.backup_number());
                }
            }
        }
        // A disk that could not be listed may have whatever is missing.
        let is_any_shard_missing = !unrestorable.is_empty() || !degraded_numbers.is_empty();
        let is_unlisted = |disk: &DiskId| !self.listed_disks.contains(disk) && !map.is_lost(*disk);
        let is_removable = |disk: &DiskId| {
            !(needed_disks.contains(disk) || (is_any_shard_missing && is_unlisted(disk)))
        };
        let disks = map.disks.keys().copied();
        BackupAudit {
            last_started_number: series.backups.last_started_number,
            unrestorable: unrestorable.into_iter().collect(),
            degraded_count: degraded_numbers.len() as u32,
            node_tolerance: lowest_tolerance.map(|tolerance| tolerance as u8),
            unreachable_disks: disks
                .clone()
                .filter(|disk| is_unlisted(disk) && !is_out(map, *disk))
                .collect(),
            removable_disks: disks.filter(is_removable).collect(),
        }
    }
}

fn is_out(map: &ClusterMap, disk_id: DiskId) -> bool {
    map.disks.get(&disk_id).is_none_or(|disk| {
        let node = map.nodes.get(&disk.node);
        disk.state == DiskState::Out || node.is_none_or(|node| node.state == NodeState::Out)
    })
}

pub(super) fn disks_with_slots(map: &ClusterMap) -> BTreeSet<DiskId> {
    let slots = map.groups.iter().flat_map(|group| &group.slots);
    slots
        .flat_map(|slot| slot.sources.iter().copied().chain([slot.disk]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::backups::plan::tests::{chunk_on, map_of};
    use tenfour_metadata_client::api::BackupInfo;
    use tenfour_metadata_client::backup::{Catalogue, GroupSnapshot};
    use tenfour_types::{ClusterId, MetaGroupId};

    /// Audits a full backup 1, an increment 2 and a full backup 3 on disks 1 to 3 of five. Disk 5
    /// cannot be listed. The data chunk of backup 1 is only on `disks_of_first`.
    fn audit_with(disks_of_first: &[u32]) -> BackupAudit {
        let mut inventory = Inventory {
            listed_disks: (1..=4).map(DiskId).collect(),
            ..Inventory::default()
        };
        let mut series = BackupSeries::default();
        let mut catalogues = BTreeMap::new();
        for number in 1..=3 {
            let data_disks: &[u32] = if number == 1 {
                disks_of_first
            } else {
                &[1, 2, 3]
            };
            for chunk in [
                chunk_on(number, 0, &[1, 2, 3]),
                chunk_on(number, 1, data_disks),
            ] {
                inventory.chunks.insert(chunk.stripe, chunk);
            }
            let snapshot = GroupSnapshot {
                group: MetaGroupId(1),
                applied_index: number,
                first_chunk_number: 1,
                chunk_count: 1,
                bytes: 1,
            };
            let backup = Backup {
                catalogue: Catalogue {
                    cluster: ClusterId([1; 16]),
                    number,
                    created_ms: number,
                    snapshots: vec![snapshot],
                },
                series_id: 7,
                parent_number: u64::from(number == 2),
                base_log_indexes: Vec::from_iter((number == 2).then_some((MetaGroupId(1), 1))),
            };
            catalogues.insert(number, backup);
            series.backups.retained.push(BackupInfo {
                number,
                taken_ms: number,
                bytes: 1,
                applied_indexes: Vec::new(),
            });
        }
        inventory.audit(&map_of(5), &series, &catalogues)
    }

    #[test]
    fn unlisted_disk_is_removable_only_while_no_shard_is_missing() {
        let whole = audit_with(&[1, 2, 3]);
        assert_eq!(whole.removable_disks, [DiskId(4), DiskId(5)]);
        assert_eq!(whole.unreachable_disks, [DiskId(5)]);
        assert_eq!((whole.degraded_count, whole.node_tolerance), (0, Some(1)));
        let degraded = audit_with(&[1, 2]);
        assert_eq!(degraded.removable_disks, [DiskId(4)]);
        assert_eq!(
            (degraded.degraded_count, degraded.node_tolerance),
            (1, Some(0))
        );
        assert!(degraded.unrestorable.is_empty());
    }

    #[test]
    fn increments_are_lost_with_their_base() {
        assert_eq!(audit_with(&[1]).unrestorable, [1, 2]);
        assert_eq!(audit_with(&[]).unrestorable, [1, 2]);
    }
}
