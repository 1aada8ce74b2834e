//! Lists the metadata backups, and selects the one to restore. The default is the newest restorable
//! backup.
//!
//! An incremental backup holds only the changes since an earlier backup. It is restorable only if
//! its whole chain of earlier backups is present, back to a full backup.

use crate::commands::session::Session;
use anyhow::{Result, anyhow, bail};
use serde_json::json;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::SystemTime;
use tenfour_metadata_client::backup::{Backup, BackupChain, SmallestChains};
use tenfour_node::offline_recovery::FoundBackup;
use tenfour_ops::dates::{iso_date, parse_iso_date};
use tenfour_report::units::{ByteSize, Period, format_age_since};

/// A search for rewritten objects falls back to older backups of a series if the newest turns out
/// to be damaged, but tries no more than this many.
const LATER_BACKUPS_PER_SERIES_MAX: usize = 3;

/// Restricts which backups may be selected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct BackupFilter {
    /// Only the backup with this number.
    pub(super) number: Option<u64>,
    /// Only backups taken at or before this time, in milliseconds since the Unix epoch.
    pub(super) before_ms: Option<u64>,
}

/// Parses a timestamp such as 2026-12-24T09:30:00Z, or an age such as 90min, into milliseconds
/// since the Unix epoch.
pub(super) fn parse_timestamp_or_age_ms(text: &str) -> Result<u64> {
    if let Some(timestamp_ms) = parse_iso_date(text) {
        return Ok(timestamp_ms);
    }
    let age: Period = text.parse().map_err(|_| {
        anyhow::anyhow!(
            "invalid time {text:?}: use a timestamp such as 2026-12-24T09:30:00Z, or an age such \
             as 90min or 2h"
        )
    })?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    Ok(now.saturating_sub(age.0).as_millis() as u64)
}

pub(super) fn complete_backups(backups: &[FoundBackup]) -> impl Iterator<Item = &Backup> {
    backups
        .iter()
        .filter_map(|found_backup| found_backup.backup.as_ref().ok())
}

pub(super) fn print_backups(session: &Session, backups: &[FoundBackup]) {
    let chains = SmallestChains::new(complete_backups(backups));
    let format_row = |found_backup: &FoundBackup| match &found_backup.backup {
        Ok(backup) => vec![
            found_backup.number.to_string(),
            iso_date(backup.catalogue.created_ms),
            format!("{} ago", format_age_since(backup.catalogue.created_ms)),
            ByteSize(backup.catalogue.total_bytes()).to_string(),
            if backup.is_full() {
                "full backup".to_owned()
            } else {
                format!("changes since backup {}", backup.parent_number)
            },
            match chains.chain_to(found_backup.number) {
                Ok(_) => "whole".to_owned(),
                Err(missing_number) => {
                    format!("cannot be restored without backup {missing_number}")
                }
            },
        ],
        Err(reason) => {
            let empty_cell = || "-".to_owned();
            vec![
                found_backup.number.to_string(),
                empty_cell(),
                empty_cell(),
                empty_cell(),
                empty_cell(),
                reason.to_string(),
            ]
        }
    };
    let backup_to_json = |found_backup: &FoundBackup| {
        let backup = found_backup.backup.as_ref().ok();
        json!({
            "number": found_backup.number, "taken": backup.map(|backup| iso_date(backup.catalogue.created_ms)),
            "bytes": backup.map(|backup| backup.catalogue.total_bytes()), "full": backup.map(Backup::is_full),
            "restorable": backup.is_some() && chains.chain_to(found_backup.number).is_ok(),
        })
    };
    session.set_result(backups.iter().map(backup_to_json).collect());
    let rows: Vec<Vec<String>> = backups.iter().map(format_row).collect();
    session.print_table(&["backup", "taken", "", "size", "contents", "state"], &rows);
}

/// Selects the newest restorable backup that matches the filter, and returns its chain. For each
/// newer backup that cannot be used, calls `report_unusable_backup` with the reason.
///
/// If a cluster is bootstrapped again on disks that hold old backups, its backup numbers restart
/// at 1. Numbers and timestamps may then disagree on which backup is the newest. In that case this
/// function fails, and the operator must choose.
pub(super) fn choose_backup(
    backups: &[FoundBackup],
    filter: BackupFilter,
    report_unusable_backup: impl Fn(String),
) -> Result<BackupChain> {
    let matches_filter = |backup: &Backup| {
        filter
            .number
            .is_none_or(|number| number == backup.catalogue.number)
            && filter
                .before_ms
                .is_none_or(|before_ms| backup.catalogue.created_ms <= before_ms)
    };
    let chains = SmallestChains::new(complete_backups(backups));
    let restorable_backups = complete_backups(backups).filter(|backup| {
        matches_filter(backup) && chains.chain_to(backup.catalogue.number).is_ok()
    });
    let restorable_backups: Vec<&Backup> = restorable_backups.collect();
    let highest_numbered_backup = restorable_backups
        .iter()
        .max_by_key(|backup| backup.catalogue.number);
    // A series is a set of backups that may build on each other. `series_id` is 0 for a backup that
    // belongs to no series.
    let is_same_series = |backup: &Backup, other: &Backup| {
        backup.series_id == other.series_id && backup.series_id != 0
    };
    let newest_backup = highest_numbered_backup.and_then(|highest| {
        let same_series_backups = restorable_backups
            .iter()
            .filter(|backup| is_same_series(highest, backup));
        same_series_backups
            .max_by_key(|backup| recency_key(backup))
            .or(Some(highest))
    });
    for FoundBackup { number, backup } in backups {
        if newest_backup.is_some_and(|newest| *number <= newest.catalogue.number) {
            continue;
        }
        match backup {
            Err(reason)
                if filter
                    .number
                    .is_none_or(|requested_number| requested_number == *number) =>
            {
                report_unusable_backup(format!("  backup {number} cannot be used: {reason}"));
            }
            Ok(backup) if matches_filter(backup) => {
                if let Err(missing_number) = chains.chain_to(*number) {
                    report_unusable_backup(format!(
                        "  backup {number} cannot be used without backup {missing_number}, which is \
                         missing or damaged"
                    ));
                }
            }
            _ => {}
        }
    }
    let Some(newest_backup) = newest_backup else {
        match (filter, backups.len()) {
            (
                BackupFilter {
                    number: Some(requested_number),
                    ..
                },
                _,
            ) => {
                bail!(
                    "there is no complete backup {requested_number} on these disks; --list shows the \
                     available backups"
                )
            }
            (_, 0) => bail!(
                "these disks hold no backup of the metadata: none was ever taken, or too many \
                 disks are missing. Nothing was changed"
            ),
            (
                BackupFilter {
                    before_ms: Some(cutoff_ms),
                    ..
                },
                _,
            ) => bail!(
                "no usable backup on these disks was taken before {}; --list shows the available \
                 backups. Nothing was changed",
                iso_date(cutoff_ms)
            ),
            (_, backup_count) => {
                bail!(
                    "none of the {backup_count} backups on these disks can be used. Nothing was changed"
                )
            }
        }
    };
    let newest_number = newest_backup.catalogue.number;
    let newest_created_ms = newest_backup.catalogue.created_ms;
    let other_series_backups = restorable_backups
        .iter()
        .filter(|other| !is_same_series(newest_backup, other));
    let latest_other_series_catalogue = other_series_backups
        .max_by_key(|other| other.catalogue.created_ms)
        .map(|other| &other.catalogue);
    if let Some(later_catalogue) =
        latest_other_series_catalogue.filter(|catalogue| catalogue.created_ms > newest_created_ms)
    {
        bail!(
            "backup {newest_number} has the highest number, but backup {} was taken later: the cluster \
             was bootstrapped again between them, or a clock was wrong. Check --list, and choose \
             one with --backup N. Nothing was changed",
            later_catalogue.number
        );
    }
    chains.chain_to(newest_number).map_err(|missing_number| {
        anyhow!("the selected backup depends on backup {missing_number}, which is missing")
    })
}

/// Orders the backups of one series. A full backup can have a higher number than an incremental
/// backup that was taken later, so this compares the applied Raft log indexes first.
fn recency_key(backup: &Backup) -> (u128, u64) {
    let snapshots = backup.catalogue.snapshots.iter();
    let applied_indexes = snapshots.map(|snapshot| u128::from(snapshot.applied_index));
    (applied_indexes.sum(), backup.catalogue.number)
}

/// Returns the chains of each series' newest restorable backups that follow `restored_backup`,
/// newest first.
pub(super) fn later_chains(backups: &[FoundBackup], restored_backup: &Backup) -> Vec<BackupChain> {
    let chains = SmallestChains::new(complete_backups(backups));
    let mut backups_by_series: BTreeMap<u128, Vec<&Backup>> = BTreeMap::new();
    for backup in complete_backups(backups) {
        let is_later = if backup.series_id == restored_backup.series_id {
            recency_key(backup) > recency_key(restored_backup)
        } else {
            backup.catalogue.number > restored_backup.catalogue.number
        };
        if is_later && chains.has_chain_to(backup.catalogue.number) {
            let series = backups_by_series.entry(backup.series_id).or_default();
            series.push(backup);
        }
    }
    let mut all_series: Vec<Vec<&Backup>> = backups_by_series.into_values().collect();
    for series in &mut all_series {
        series.sort_by_key(|backup| Reverse(recency_key(backup)));
        series.truncate(LATER_BACKUPS_PER_SERIES_MAX);
    }
    all_series.sort_by_key(|series| Reverse(series.first().map(|backup| backup.catalogue.number)));
    let later_backups = all_series.into_iter().flatten();
    later_backups
        .filter_map(|backup| chains.chain_to(backup.catalogue.number).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::backup::{Catalogue, GroupSnapshot};
    use tenfour_node::offline_recovery::IncompleteBackup;
    use tenfour_types::{ClusterId, MetaGroupId};

    /// Runs `choose_backup` on backups given as `(number, creation time in ms)`. A time of `None`
    /// means that the backup is incomplete.
    fn choose_from(
        numbers_and_times: &[(u64, Option<u64>)],
        requested_number: Option<u64>,
    ) -> Result<u64> {
        let to_found_backup = |&(number, created_ms): &(u64, Option<u64>)| {
            let build_catalogue = |created_ms| Catalogue {
                cluster: ClusterId([1; 16]),
                number,
                created_ms,
                snapshots: Vec::new(),
            };
            FoundBackup {
                number,
                backup: created_ms
                    .map(build_catalogue)
                    .map(Backup::from)
                    .ok_or(IncompleteBackup::Unfinished),
            }
        };
        let found_backups: Vec<FoundBackup> =
            numbers_and_times.iter().map(to_found_backup).collect();
        let filter = BackupFilter {
            number: requested_number,
            before_ms: None,
        };
        choose_backup(&found_backups, filter, drop)
            .map(|chain| chain.newest_backup().catalogue.number)
    }

    #[test]
    fn newest_backup_is_chosen_unless_bootstrapped_twice() {
        assert_eq!(
            choose_from(&[(9, None), (8, Some(80)), (7, Some(70))], None).unwrap(),
            8
        );
        let backups_of_two_bootstraps = [
            (502, Some(80)),
            (501, Some(70)),
            (3, Some(95)),
            (2, Some(90)),
        ];
        let error_text = choose_from(&backups_of_two_bootstraps, None)
            .unwrap_err()
            .to_string();
        assert!(
            error_text.contains("backup 502 has")
                && error_text.contains("backup 3 was taken later"),
            "{error_text}"
        );
        assert_eq!(choose_from(&backups_of_two_bootstraps, Some(3)).unwrap(), 3);
        assert_eq!(
            choose_from(&backups_of_two_bootstraps, Some(502)).unwrap(),
            502
        );
    }

    /// Builds a backup of one metadata group at `applied_index`. The backup is incremental if its
    /// parent's number and applied index are given.
    fn build_found_backup(
        number: u64,
        applied_index: u64,
        parent_number_and_index: Option<(u64, u64)>,
    ) -> FoundBackup {
        let snapshot = GroupSnapshot {
            group: MetaGroupId(1),
            applied_index,
            first_chunk_number: 1,
            chunk_count: 1,
            bytes: 1,
        };
        let catalogue = Catalogue {
            cluster: ClusterId([1; 16]),
            number,
            created_ms: applied_index,
            snapshots: vec![snapshot],
        };
        let base_log_indexes = parent_number_and_index
            .map(|(_, base_index)| (MetaGroupId(1), base_index))
            .into_iter()
            .collect();
        let parent_number = parent_number_and_index.map_or(0, |(parent_number, _)| parent_number);
        FoundBackup {
            number,
            backup: Ok(Backup {
                catalogue,
                series_id: 7,
                parent_number,
                base_log_indexes,
            }),
        }
    }

    #[test]
    fn point_in_time_restore_uses_newest_complete_chain() {
        let mut backups = vec![
            build_found_backup(6, 55, None),
            build_found_backup(5, 60, Some((4, 40))),
            build_found_backup(4, 40, Some((3, 30))),
            build_found_backup(3, 30, Some((1, 10))),
            build_found_backup(1, 10, None),
        ];
        let choose_chain = |backups: &[FoundBackup], before_ms| {
            let chain = choose_backup(
                backups,
                BackupFilter {
                    number: None,
                    before_ms,
                },
                drop,
            )?;
            Ok::<_, anyhow::Error>(
                chain
                    .backups()
                    .map(|backup| backup.catalogue.number)
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            choose_chain(&backups, None).unwrap(),
            [6, 5],
            "backup 5 was taken after backup 6"
        );
        assert_eq!(choose_chain(&backups, Some(54)).unwrap(), [1, 3, 4]);
        assert_eq!(choose_chain(&backups, Some(30)).unwrap(), [1, 3]);
        assert!(
            choose_chain(&backups, Some(9))
                .unwrap_err()
                .to_string()
                .contains("before 1970-01-01")
        );
        let later_numbers = |position: usize| {
            let chains = later_chains(&backups, backups[position].backup.as_ref().unwrap());
            Vec::from_iter(
                chains
                    .iter()
                    .map(|chain| chain.newest_backup().catalogue.number),
            )
        };
        assert_eq!(later_numbers(4), [5, 6, 4]);
        assert!(later_numbers(1).is_empty());
        backups[2].backup = Err(IncompleteBackup::MissingChunks { chunks: 1 });
        assert_eq!(
            choose_chain(&backups, Some(54)).unwrap(),
            [1, 3],
            "falls back to the backup before the damaged one"
        );
    }

    #[test]
    fn times_parse_as_timestamps_or_ages() {
        assert_eq!(
            parse_timestamp_or_age_ms("1970-01-02T00:00:00Z").unwrap(),
            86_400_000
        );
        let now_ms = parse_timestamp_or_age_ms("0").unwrap();
        let hour_ago_ms = parse_timestamp_or_age_ms("1h").unwrap();
        assert!((3_599_000..=3_601_000).contains(&(now_ms - hour_ago_ms)));
        assert!(
            parse_timestamp_or_age_ms("yesterday")
                .unwrap_err()
                .to_string()
                .contains("2026-12-24")
        );
    }
}
