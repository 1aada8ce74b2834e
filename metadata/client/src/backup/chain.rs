//! Finds the chain of backups needed to restore a point in time: a full backup, and the incremental
//! backups on top of it.
//!
//! The metadata is partitioned among Raft groups. Every backup contains all of group 0. For each
//! other group, an incremental backup covers a range of Raft log indexes, from a base index to the
//! index of its own snapshot. It holds the latest value of every row that changed in that range.
//!
//! An incremental backup can therefore be applied on top of any *base* backup whose snapshots lie
//! within those ranges. Usually the base is its *parent*, the backup that supplied the base
//! indexes. The base can also be a full backup that was still being written when the incremental
//! one was taken. Both backups must belong to the same *series*, which means that no restore
//! happened between them.
//!
//! The chain with the fewest bytes is chosen. If a backup is missing or damaged, another chain may
//! bypass it.

use super::Backup;
use std::cmp::Reverse;

/// A sequence of backups to restore in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupChain {
    earlier_backups: Vec<Backup>,
    newest_backup: Backup,
}

impl From<Backup> for BackupChain {
    /// Creates a chain of one backup, which must be a full backup.
    fn from(backup: Backup) -> Self {
        Self {
            earlier_backups: Vec::new(),
            newest_backup: backup,
        }
    }
}

impl BackupChain {
    /// Returns the last backup, which determines the restored point in time.
    pub fn newest_backup(&self) -> &Backup {
        &self.newest_backup
    }

    /// Returns the backups before the last, starting with the full one.
    pub fn earlier_backups(&self) -> &[Backup] {
        &self.earlier_backups
    }

    /// Returns all backups, starting with the full one.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.earlier_backups.iter().chain([&self.newest_backup])
    }
}

/// The last step of a chain. Holds the chain's total size in bytes, and the position of the
/// previous backup in `SmallestChains::backups`. The position is `None` if the chain is a single
/// full backup.
type ChainLink = (u64, Option<usize>);

/// For each complete backup, the chain with the fewest bytes that ends at that backup.
pub struct SmallestChains<'a> {
    /// Sorted so that every backup comes after its possible bases.
    backups: Vec<&'a Backup>,
    /// For each entry of `backups`, the last link of its smallest chain; `None` if the backup
    /// cannot be restored.
    links: Vec<Option<ChainLink>>,
}

impl<'a> SmallestChains<'a> {
    /// `complete_backups` must contain only backups whose data is fully available on the disks.
    pub fn new(complete_backups: impl IntoIterator<Item = &'a Backup>) -> Self {
        let mut backups: Vec<&Backup> = complete_backups.into_iter().collect();
        // Ignore group 0. Every backup contains that whole group, so its log index does not
        // constrain the order.
        let sum_of_log_indexes = |backup: &Backup| {
            let object_group_snapshots = backup
                .catalogue
                .snapshots
                .iter()
                .filter(|snapshot| snapshot.group.0 > 0);
            object_group_snapshots
                .map(|snapshot| u128::from(snapshot.applied_index))
                .sum::<u128>()
        };
        backups.sort_by_key(|backup| {
            (
                sum_of_log_indexes(backup),
                Reverse(backup.is_full()),
                backup.catalogue.number,
            )
        });
        let mut links: Vec<Option<ChainLink>> = Vec::with_capacity(backups.len());
        for backup in &backups {
            let backup_bytes = backup.catalogue.total_bytes();
            let mut best_link = backup.is_full().then_some((backup_bytes, None));
            for (base_position, (base_link, base_backup)) in links
                .iter()
                .zip(&backups)
                .enumerate()
                .filter(|_| !backup.is_full())
            {
                if let Some((base_bytes, _)) = base_link
                    && best_link.is_none_or(|(best_bytes, _)| {
                        base_bytes.saturating_add(backup_bytes) < best_bytes
                    })
                    && can_apply_on(backup, base_backup)
                {
                    best_link =
                        Some((base_bytes.saturating_add(backup_bytes), Some(base_position)));
                }
            }
            links.push(best_link);
        }
        Self { backups, links }
    }

    pub fn has_chain_to(&self, backup_number: u64) -> bool {
        let position = self.position_of(backup_number);
        position.is_some_and(|position| matches!(self.links.get(position), Some(Some(_))))
    }

    /// Returns the chain with the fewest bytes that ends at backup `backup_number`. If there is
    /// none, the error is the number of a required backup that is missing or incomplete.
    pub fn chain_to(&self, backup_number: u64) -> Result<BackupChain, u64> {
        let mut position_in_backups = self.position_of(backup_number).ok_or(backup_number)?;
        let newest_backup = self
            .backups
            .get(position_in_backups)
            .copied()
            .ok_or(backup_number)?;
        let mut earlier_backups = Vec::new();
        loop {
            let Some((_, previous_position)) =
                self.links.get(position_in_backups).copied().flatten()
            else {
                return Err(self.missing_ancestor_number(newest_backup));
            };
            let Some(previous_position) = previous_position else {
                break;
            };
            position_in_backups = previous_position;
            earlier_backups.extend(self.backups.get(position_in_backups).copied().cloned());
        }
        earlier_backups.reverse();
        Ok(BackupChain {
            earlier_backups,
            newest_backup: newest_backup.clone(),
        })
    }

    /// Returns the number of the nearest missing ancestor of `backup`.
    fn missing_ancestor_number(&self, backup: &Backup) -> u64 {
        let mut oldest_ancestor = backup;
        while let Some(parent) = self
            .position_of(oldest_ancestor.parent_number)
            .and_then(|position| self.backups.get(position))
        {
            // Stop unless the parent numbers decrease, so that the loop ends even on damaged input.
            if parent.is_full() || parent.parent_number >= oldest_ancestor.parent_number {
                break;
            }
            oldest_ancestor = parent;
        }
        oldest_ancestor.parent_number
    }

    fn position_of(&self, backup_number: u64) -> Option<usize> {
        self.backups
            .iter()
            .position(|backup| backup.catalogue.number == backup_number)
    }
}

/// Whether an incremental backup can be restored on top of `base_backup`.
fn can_apply_on(incremental_backup: &Backup, base_backup: &Backup) -> bool {
    let is_compatible =
        |snapshot: &super::GroupSnapshot| match incremental_backup.base_log_index(snapshot.group) {
            Some(base_log_index) => {
                let base_snapshot = base_backup
                    .catalogue
                    .snapshots
                    .iter()
                    .find(|base_snapshot| base_snapshot.group == snapshot.group);
                base_snapshot.is_some_and(|base_snapshot| {
                    (base_log_index..=snapshot.applied_index).contains(&base_snapshot.applied_index)
                })
            }
            // The backup contains the whole group.
            None => true,
        };
    incremental_backup.series_id == base_backup.series_id
        && incremental_backup.series_id != 0
        && incremental_backup
            .catalogue
            .snapshots
            .iter()
            .all(is_compatible)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{Catalogue, GroupSnapshot};
    use tenfour_types::{ClusterId, MetaGroupId, Wire};

    /// Builds a backup in which metadata groups 1 and 2 are at `log_indexes`. For an incremental
    /// backup, `base` holds the number and log indexes of its parent.
    fn build_backup(number: u64, log_indexes: [u64; 2], base: Option<(u64, [u64; 2])>) -> Backup {
        let to_snapshot = |(group_id, applied_index)| GroupSnapshot {
            group: MetaGroupId(group_id),
            applied_index,
            first_chunk_number: 1,
            chunk_count: 1,
            bytes: 10,
        };
        let snapshots = (0..)
            .zip([7, log_indexes[0], log_indexes[1]])
            .map(to_snapshot)
            .collect();
        let catalogue = Catalogue {
            cluster: ClusterId([1; 16]),
            number,
            created_ms: number,
            snapshots,
        };
        let (parent, base_log_indexes) =
            base.map_or((0, Vec::new()), |(parent_number, base_log_indexes)| {
                (
                    parent_number,
                    (1..).map(MetaGroupId).zip(base_log_indexes).collect(),
                )
            });
        Backup {
            catalogue,
            series_id: 5,
            parent_number: parent,
            base_log_indexes,
        }
    }

    fn chain_numbers(backups: &[Backup], backup_number: u64) -> Result<Vec<u64>, u64> {
        let chain = SmallestChains::new(backups).chain_to(backup_number)?;
        Ok(chain
            .backups()
            .map(|backup| backup.catalogue.number)
            .collect())
    }

    #[test]
    fn incremental_applies_on_concurrently_stored_full_backup() {
        let backup_1 = build_backup(1, [10, 10], None);
        let backup_2 = build_backup(2, [20, 15], Some((1, [10, 10])));
        // Full backup 3 takes its snapshot after backup 2, but completes after backup 4.
        let full_backup_3 = build_backup(3, [25, 18], None);
        let backup_4 = build_backup(4, [30, 18], Some((2, [20, 15])));
        let backup_5 = build_backup(5, [40, 30], Some((4, [30, 18])));
        let backups =
            [&backup_1, &backup_2, &full_backup_3, &backup_4, &backup_5].map(Clone::clone);
        assert_eq!(chain_numbers(&backups, 2), Ok(vec![1, 2]));
        assert_eq!(chain_numbers(&backups, 5), Ok(vec![3, 4, 5]));
        assert_eq!(chain_numbers(&backups[..2], 1), Ok(vec![1]));
        // A missing backup is bypassed if possible, and reported otherwise.
        assert_eq!(
            chain_numbers(
                &[
                    backup_1.clone(),
                    backup_2.clone(),
                    backup_4.clone(),
                    backup_5.clone()
                ],
                5
            ),
            Ok(vec![1, 2, 4, 5])
        );
        assert_eq!(
            chain_numbers(
                &[full_backup_3.clone(), backup_4.clone(), backup_5.clone()],
                5
            ),
            Ok(vec![3, 4, 5])
        );
        assert_eq!(
            chain_numbers(&[backup_1.clone(), backup_2.clone(), backup_5.clone()], 5),
            Err(4)
        );
        assert_eq!(
            chain_numbers(&[backup_1.clone(), backup_4.clone(), backup_5.clone()], 5),
            Err(2)
        );
        assert_eq!(
            chain_numbers(&[backup_2.clone(), backup_4, backup_5.clone()], 5),
            Err(1)
        );
        assert_eq!(chain_numbers(&[backup_1, backup_2], 5), Err(5));
        // A backup from another series cannot serve as a base.
        let other_series_backup = Backup {
            series_id: 6,
            ..full_backup_3
        };
        assert_eq!(chain_numbers(&[other_series_backup, backup_5], 5), Err(4));
    }

    #[test]
    fn incremental_applies_on_full_backup_regardless_of_group_0_log_index() {
        let incremental_backup = build_backup(2, [20, 15], Some((1, [10, 10])));
        for group_0_log_index in [6, 7, 8] {
            let mut full_backup = build_backup(3, [20, 15], None);
            full_backup.catalogue.snapshots[0].applied_index = group_0_log_index;
            // Backup 1, the incremental backup's parent, is missing.
            assert_eq!(
                chain_numbers(&[incremental_backup.clone(), full_backup], 2),
                Ok(vec![3, 2]),
                "group 0 was at {group_0_log_index}"
            );
        }
    }

    #[test]
    fn legacy_catalogue_decodes_as_full_backup() {
        let Backup { catalogue, .. } = build_backup(4, [5, 6], None);
        let decoded_backup = Backup::from_bytes(&catalogue.to_bytes()).unwrap();
        assert!(
            decoded_backup.is_full()
                && decoded_backup.catalogue == catalogue
                && decoded_backup.series_id == 0
        );
        let incremental_backup = build_backup(5, [7, 8], Some((4, [5, 6])));
        assert!(Backup::from_bytes(&incremental_backup.to_bytes()).unwrap() == incremental_backup);
        assert!(
            Catalogue::from_bytes(&incremental_backup.to_bytes()).is_err(),
            "earlier releases must not accept the new format"
        );
    }
}
