//! Which backup is restored: they are shown, and the newest one that can be is chosen, unless the cluster was founded twice.

use anyhow::{Result, anyhow, bail};
use std::time::SystemTime;
use tenfour_daemon::table;
use tenfour_metadata_client::backup::{Backup, Chain, Chains};
use tenfour_node::offline_recovery::Found;
use tenfour_ops::dates::{iso_date, read_iso_date};
use tenfour_report::units::{ByteSize, Period, age};

/// Which backups count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Wanted {
    /// The one of this number.
    pub(super) number: Option<u64>,
    /// Those that were taken at this time or before, milliseconds since 1970.
    pub(super) before_ms: Option<u64>,
}

/// A moment as operators write it: a time such as 2026-12-24T09:30:00Z, or how long ago it was.
pub(super) fn moment(text: &str) -> Result<u64> {
    if let Some(ms) = read_iso_date(text) {
        return Ok(ms);
    }
    let ago: Period = text.parse().map_err(|_| {
        anyhow::anyhow!(
            "{text:?} is no time (write it like 2026-12-24T09:30:00Z, or how long ago it was: 90min, 2h)"
        )
    })?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    Ok(now.saturating_sub(ago.0).as_millis() as u64)
}

fn whole(found: &[Found]) -> impl Iterator<Item = &Backup> {
    found.iter().filter_map(|found| found.backup.as_ref().ok())
}

/// Shows which backups there are.
pub(super) fn list(found: &[Found]) {
    let chains = Chains::of(whole(found));
    let row = |found: &Found| match &found.backup {
        Ok(backup) => vec![
            found.number.to_string(),
            iso_date(backup.catalogue.taken_ms),
            format!("{} ago", age(backup.catalogue.taken_ms)),
            ByteSize(backup.catalogue.bytes()).to_string(),
            if backup.is_full() { "all".to_owned() } else { format!("changes since {}", backup.after) },
            match chains.to(found.number) {
                Ok(_) => "whole".to_owned(),
                Err(missing) => format!("cannot be restored without backup {missing}"),
            },
        ],
        Err(why) => {
            let nothing = || "-".to_owned();
            vec![found.number.to_string(), nothing(), nothing(), nothing(), nothing(), why.to_string()]
        }
    };
    let rows: Vec<Vec<String>> = found.iter().map(row).collect();
    table::print(&["backup", "taken", "", "size", "holds", "state"], &rows);
}

/// The newest one that can be restored, of those that count, with all that it needs. Newer ones that cannot be are told.
///
/// A cluster that was founded a second time, over disks that hold backups of the first, numbered its own from 1 again: where numbers and times do
/// not agree on which is the newest, nobody but the operator can say.
pub(super) fn choose(found: &[Found], wanted: Wanted) -> Result<Chain> {
    let counts = |backup: &Backup| {
        wanted.number.is_none_or(|number| number == backup.catalogue.number)
            && wanted.before_ms.is_none_or(|before| backup.catalogue.taken_ms <= before)
    };
    let chains = Chains::of(whole(found));
    let restorable =
        whole(found).filter(|backup| counts(backup) && chains.to(backup.catalogue.number).is_ok());
    let restorable: Vec<&Backup> = restorable.collect();
    let first = restorable.iter().max_by_key(|backup| backup.catalogue.number);
    // A full backup may have a higher number than an increment that was cut later. In one series, the log says which is the newest.
    let reach = |backup: &Backup| {
        let applied = backup.catalogue.parts.iter().map(|part| u128::from(part.applied));
        (applied.sum::<u128>(), backup.catalogue.number)
    };
    let is_of_one_series = |one: &Backup, other: &Backup| one.series == other.series && one.series != 0;
    let newest = first.and_then(|first| {
        let same = restorable.iter().filter(|backup| is_of_one_series(first, backup));
        same.max_by_key(|backup| reach(backup)).or(Some(first))
    });
    for Found { number, backup } in found {
        if newest.is_some_and(|newest| *number <= newest.catalogue.number) {
            continue;
        }
        match backup {
            Err(why) if wanted.number.is_none_or(|wanted| wanted == *number) => {
                eprintln!("  backup {number} cannot be used: {why}");
            }
            Ok(backup) if counts(backup) => {
                if let Err(missing) = chains.to(*number) {
                    eprintln!(
                        "  backup {number} cannot be used without backup {missing}, which is missing or damaged"
                    );
                }
            }
            _ => {}
        }
    }
    let Some(newest) = newest else {
        match (wanted, found.len()) {
            (Wanted { number: Some(wanted), .. }, _) => {
                bail!("there is no whole backup {wanted} on these disks; --list shows those that there are")
            }
            (_, 0) => bail!(
                "these disks hold no backup of the metadata: none was ever taken, or too many disks are missing. \
                 Nothing was changed"
            ),
            (Wanted { before_ms: Some(before), .. }, _) => bail!(
                "no backup on these disks was taken before {} and can be used; --list shows those that there are. Nothing was changed",
                iso_date(before)
            ),
            (_, count) => {
                bail!("none of the {count} backups on these disks can be used. Nothing was changed")
            }
        }
    };
    let (number, taken_ms) = (newest.catalogue.number, newest.catalogue.taken_ms);
    let later = restorable.iter().filter(|other| !is_of_one_series(newest, other));
    let later = later.max_by_key(|other| other.catalogue.taken_ms).map(|other| &other.catalogue);
    if let Some(later) = later.filter(|later| later.taken_ms > taken_ms) {
        bail!(
            "backup {number} has the highest number, but backup {} was taken later: the cluster was founded a second time between them, or \
             a clock was wrong. Look at --list, and say which one it is to be with --backup N. Nothing was changed",
            later.number
        );
    }
    chains.to(number).map_err(|missing| anyhow!("backup {missing} is missing"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::backup::{Catalogue, Part};
    use tenfour_node::offline_recovery::NotWhole;
    use tenfour_types::{ClusterId, MetaGroupId};

    /// Backups by number, with the time at which those that are whole were taken.
    fn chosen(backups: &[(u64, Option<u64>)], wanted: Option<u64>) -> Result<u64> {
        let found = |&(number, taken_ms): &(u64, Option<u64>)| {
            let whole =
                |taken_ms| Catalogue { cluster: ClusterId([1; 16]), number, taken_ms, parts: Vec::new() };
            Found { number, backup: taken_ms.map(whole).map(Backup::from).ok_or(NotWhole::Unfinished) }
        };
        let found: Vec<Found> = backups.iter().map(found).collect();
        let wanted = Wanted { number: wanted, before_ms: None };
        choose(&found, wanted).map(|chain| chain.newest().catalogue.number)
    }

    #[test]
    fn the_newest_backup_is_taken_unless_the_cluster_was_founded_twice() {
        assert_eq!(chosen(&[(9, None), (8, Some(80)), (7, Some(70))], None).unwrap(), 8);
        let two_foundings = [(502, Some(80)), (501, Some(70)), (3, Some(95)), (2, Some(90))];
        let why = chosen(&two_foundings, None).unwrap_err().to_string();
        assert!(why.contains("backup 502 has") && why.contains("backup 3 was taken later"), "{why}");
        assert_eq!(chosen(&two_foundings, Some(3)).unwrap(), 3);
        assert_eq!(chosen(&two_foundings, Some(502)).unwrap(), 502);
    }

    /// A backup of one index group that was cut at this log index; an increment when it follows on another one.
    fn backup(number: u64, applied: u64, after: Option<(u64, u64)>) -> Found {
        let part = Part { group: MetaGroupId(1), applied, first: 1, pieces: 1, bytes: 1 };
        let catalogue =
            Catalogue { cluster: ClusterId([1; 16]), number, taken_ms: applied, parts: vec![part] };
        let since = after.map(|(_, since)| (MetaGroupId(1), since)).into_iter().collect();
        let after = after.map_or(0, |(after, _)| after);
        Found { number, backup: Ok(Backup { catalogue, series: 7, after, since }) }
    }

    #[test]
    fn a_moment_is_restored_by_the_newest_backup_before_it_that_has_all_it_needs() {
        let mut found = vec![
            backup(6, 55, None),
            backup(5, 60, Some((4, 40))),
            backup(4, 40, Some((3, 30))),
            backup(3, 30, Some((1, 10))),
            backup(1, 10, None),
        ];
        let chosen = |found: &[Found], before_ms| {
            let chain = choose(found, Wanted { number: None, before_ms })?;
            Ok::<_, anyhow::Error>(chain.backups().map(|backup| backup.catalogue.number).collect::<Vec<_>>())
        };
        assert_eq!(chosen(&found, None).unwrap(), [6, 5], "the fifth was cut after the sixth");
        assert_eq!(chosen(&found, Some(54)).unwrap(), [1, 3, 4]);
        assert_eq!(chosen(&found, Some(30)).unwrap(), [1, 3]);
        assert!(chosen(&found, Some(9)).unwrap_err().to_string().contains("before 1970-01-01"));
        found[2].backup = Err(NotWhole::Missing { pieces: 1 });
        assert_eq!(chosen(&found, Some(54)).unwrap(), [1, 3], "the moment before the damaged one");
    }

    #[test]
    fn moments_are_times_or_ages() {
        assert_eq!(moment("1970-01-02T00:00:00Z").unwrap(), 86_400_000);
        let (now, hour_ago) = (moment("0").unwrap(), moment("1h").unwrap());
        assert!((3_599_000..=3_601_000).contains(&(now - hour_ago)));
        assert!(moment("yesterday").unwrap_err().to_string().contains("2026-12-24"));
    }
}
