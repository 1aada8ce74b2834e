//! Finds the backups needed to restore a point in time: a full one, and the increments on top of
//! it.
//!
//! An increment holds all rows that changed between two log indexes of each of metadata groups
//! 1..n, with their values at the later one. It can therefore be applied to any backup of the same
//! series whose snapshot lies in that range: its original base, or a full backup that was being
//! stored at the time. The chain with the fewest bytes is chosen, and another chain may bypass a
//! missing or damaged backup.

use super::Backup;
use std::cmp::Reverse;

/// A sequence of backups to restore in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chain {
    earlier: Vec<Backup>,
    newest: Backup,
}

impl From<Backup> for Chain {
    /// The backup must be a full one.
    fn from(newest: Backup) -> Self {
        Self {
            earlier: Vec::new(),
            newest,
        }
    }
}

impl Chain {
    /// Returns the last backup, which determines the restored point in time.
    pub fn newest(&self) -> &Backup {
        &self.newest
    }

    /// Returns the backups before the last, starting with the full one.
    pub fn earlier(&self) -> &[Backup] {
        &self.earlier
    }

    /// Returns all backups, starting with the full one.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.earlier.iter().chain([&self.newest])
    }
}

/// The total bytes to read for a chain, and the index of the previous backup in that chain.
type ChainLink = (u64, Option<usize>);

/// The best chain to each of a set of complete backups.
pub struct Chains<'a> {
    /// Sorted so that every backup comes after its possible bases.
    backups: Vec<&'a Backup>,
    /// The best link to each backup, if it can be restored.
    links: Vec<Option<ChainLink>>,
}

impl<'a> Chains<'a> {
    /// `complete_backups` must contain only backups that have all their chunks.
    pub fn new(complete_backups: impl IntoIterator<Item = &'a Backup>) -> Self {
        let mut backups: Vec<&Backup> = complete_backups.into_iter().collect();
        // Ignore group 0: every backup contains all of it, so its position does not constrain the
        // order.
        let total_applied = |backup: &Backup| {
            let index_groups = backup
                .catalogue
                .snapshots
                .iter()
                .filter(|snapshot| snapshot.group.0 > 0);
            index_groups
                .map(|snapshot| u128::from(snapshot.applied))
                .sum::<u128>()
        };
        backups.sort_by_key(|backup| {
            (
                total_applied(backup),
                Reverse(backup.is_full()),
                backup.catalogue.number,
            )
        });
        let mut links: Vec<Option<ChainLink>> = Vec::with_capacity(backups.len());
        for backup in &backups {
            let bytes = backup.catalogue.bytes();
            let mut chain_link = backup.is_full().then_some((bytes, None));
            for (index, (base_link, base)) in links
                .iter()
                .zip(&backups)
                .enumerate()
                .filter(|_| !backup.is_full())
            {
                if let Some((base_bytes, _)) = base_link
                    && chain_link
                        .is_none_or(|(best_bytes, _)| base_bytes.saturating_add(bytes) < best_bytes)
                    && can_apply_on(backup, base)
                {
                    chain_link = Some((base_bytes.saturating_add(bytes), Some(index)));
                }
            }
            links.push(chain_link);
        }
        Self { backups, links }
    }

    /// Returns the shortest chain to a backup, or else the number of a required backup that is
    /// missing or incomplete.
    pub fn chain_to(&self, number: u64) -> Result<Chain, u64> {
        let mut index = self.position(number).ok_or(number)?;
        let newest = self.backups.get(index).copied().ok_or(number)?;
        let mut earlier = Vec::new();
        loop {
            let Some((_, previous)) = self.links.get(index).copied().flatten() else {
                return Err(self.missing_ancestor(newest));
            };
            let Some(previous) = previous else { break };
            index = previous;
            earlier.extend(self.backups.get(index).copied().cloned());
        }
        earlier.reverse();
        Ok(Chain {
            earlier,
            newest: newest.clone(),
        })
    }

    /// Returns the first missing ancestor of `backup`.
    fn missing_ancestor(&self, backup: &Backup) -> u64 {
        let mut oldest = backup;
        while let Some(parent) = self
            .position(oldest.parent)
            .and_then(|index| self.backups.get(index))
        {
            // Parent numbers must decrease; stopping otherwise guarantees termination on damaged
            // input.
            if parent.is_full() || parent.parent >= oldest.parent {
                break;
            }
            oldest = parent;
        }
        oldest.parent
    }

    fn position(&self, number: u64) -> Option<usize> {
        self.backups
            .iter()
            .position(|backup| backup.catalogue.number == number)
    }
}

/// Whether an increment can be restored on top of another backup.
fn can_apply_on(incremental: &Backup, base: &Backup) -> bool {
    let is_compatible =
        |snapshot: &super::GroupSnapshot| match incremental.base_log_index(snapshot.group) {
            Some(base_log_index) => {
                let base_snapshot = base
                    .catalogue
                    .snapshots
                    .iter()
                    .find(|base_snapshot| base_snapshot.group == snapshot.group);
                base_snapshot.is_some_and(|base_snapshot| {
                    (base_log_index..=snapshot.applied).contains(&base_snapshot.applied)
                })
            }
            // The backup contains the whole group.
            None => true,
        };
    incremental.series == base.series
        && incremental.series != 0
        && incremental.catalogue.snapshots.iter().all(is_compatible)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{Catalogue, GroupSnapshot};
    use tenfour_types::{ClusterId, MetaGroupId, Wire};

    /// Builds a backup of two metadata groups at these log indexes. `base` makes it an increment,
    /// and holds the number and log indexes of its parent.
    fn backup(number: u64, applied: [u64; 2], base: Option<(u64, [u64; 2])>) -> Backup {
        let to_snapshot = |(group, applied)| GroupSnapshot {
            group: MetaGroupId(group),
            applied,
            first_chunk: 1,
            chunk_count: 1,
            bytes: 10,
        };
        let snapshots = (0..)
            .zip([7, applied[0], applied[1]])
            .map(to_snapshot)
            .collect();
        let catalogue = Catalogue {
            cluster: ClusterId([1; 16]),
            number,
            created_ms: number,
            snapshots,
        };
        let (parent, since) = base.map_or((0, Vec::new()), |(after, since)| {
            (after, (1..).map(MetaGroupId).zip(since).collect())
        });
        Backup {
            catalogue,
            series: 5,
            parent,
            base_log_indexes: since,
        }
    }

    fn chain_numbers(backups: &[Backup], number: u64) -> Result<Vec<u64>, u64> {
        let chain = Chains::new(backups).chain_to(number)?;
        Ok(chain
            .backups()
            .map(|backup| backup.catalogue.number)
            .collect())
    }

    #[test]
    fn incremental_applies_on_concurrently_stored_full_backup() {
        let first = backup(1, [10, 10], None);
        let second = backup(2, [20, 15], Some((1, [10, 10])));
        // Its snapshot follows backup 2, but it completes after backup 4.
        let full = backup(3, [25, 18], None);
        let fourth = backup(4, [30, 18], Some((2, [20, 15])));
        let fifth = backup(5, [40, 30], Some((4, [30, 18])));
        let backups = [&first, &second, &full, &fourth, &fifth].map(Clone::clone);
        assert_eq!(chain_numbers(&backups, 2), Ok(vec![1, 2]));
        assert_eq!(chain_numbers(&backups, 5), Ok(vec![3, 4, 5]));
        assert_eq!(chain_numbers(&backups[..2], 1), Ok(vec![1]));
        // A missing backup is bypassed if possible, and reported otherwise.
        assert_eq!(
            chain_numbers(
                &[first.clone(), second.clone(), fourth.clone(), fifth.clone()],
                5
            ),
            Ok(vec![1, 2, 4, 5])
        );
        assert_eq!(
            chain_numbers(&[full.clone(), fourth.clone(), fifth.clone()], 5),
            Ok(vec![3, 4, 5])
        );
        assert_eq!(
            chain_numbers(&[first.clone(), second.clone(), fifth.clone()], 5),
            Err(4)
        );
        assert_eq!(
            chain_numbers(&[first.clone(), fourth.clone(), fifth.clone()], 5),
            Err(2)
        );
        assert_eq!(
            chain_numbers(&[second.clone(), fourth, fifth.clone()], 5),
            Err(1)
        );
        assert_eq!(chain_numbers(&[first, second], 5), Err(5));
        // A backup from another series cannot serve as a base.
        let other = Backup { series: 6, ..full };
        assert_eq!(chain_numbers(&[other, fifth], 5), Err(4));
    }

    #[test]
    fn incremental_applies_on_full_backup_regardless_of_group_0_index() {
        let incremental = backup(2, [20, 15], Some((1, [10, 10])));
        for group_0_index in [6, 7, 8] {
            let mut full = backup(3, [20, 15], None);
            full.catalogue.snapshots[0].applied = group_0_index;
            // The original base is missing.
            assert_eq!(
                chain_numbers(&[incremental.clone(), full], 2),
                Ok(vec![3, 2]),
                "group 0 was at {group_0_index}"
            );
        }
    }

    #[test]
    fn legacy_catalogue_decodes_as_full_backup() {
        let Backup { catalogue, .. } = backup(4, [5, 6], None);
        let decoded = Backup::from_bytes(&catalogue.to_bytes()).unwrap();
        assert!(decoded.is_full() && decoded.catalogue == catalogue && decoded.series == 0);
        let incremental = backup(5, [7, 8], Some((4, [5, 6])));
        assert!(Backup::from_bytes(&incremental.to_bytes()).unwrap() == incremental);
        assert!(
            Catalogue::from_bytes(&incremental.to_bytes()).is_err(),
            "earlier versions must not accept the new format"
        );
    }
}
