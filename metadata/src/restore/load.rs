//! Loads empty tables from backups: the group's last full snapshot, followed by each later
//! increment.

use super::RestoreError;
use super::group_error;
use crate::raft::{Tables, applied};
use crate::table::{TableError, read_increment};
use std::io::{self, Read};
use tenfour_metadata_client::backup::{Chain, GroupSnapshot};
use tenfour_types::MetaGroupId;

/// Opens one group's snapshot in the backup with the given number.
pub type OpenPart<'a> = dyn FnMut(u64, &GroupSnapshot) -> io::Result<Box<dyn Read + Send>> + 'a;

/// Loads one group's tables. The streams carry their own integrity checks.
pub(super) fn load_tables(
    group: MetaGroupId,
    tables: &Tables,
    chain: &Chain,
    open: &mut OpenPart<'_>,
) -> Result<(), RestoreError> {
    let to_error = |error| group_error(group.0, error);
    let mut parts = Vec::new();
    for backup in chain.backups().rev() {
        let found = backup
            .catalogue
            .parts
            .iter()
            .find(|part| part.group == group);
        let Some(part) = found else { continue };
        let base_index = backup.since(group);
        parts.push((backup.catalogue.number, part, base_index));
        if base_index.is_none() {
            break;
        }
    }
    for (number, part, base_index) in parts.into_iter().rev() {
        let applied_index = || {
            tables
                .read(|table| applied(table))
                .map(|applied| applied.map_or(0, |applied| applied.index))
        };
        let result = open(number, part)
            .map_err(TableError::Io)
            .and_then(|mut stream| match base_index {
                None => tables.install(&mut *stream).map(drop),
                Some(base_index) if (base_index..=part.applied).contains(&applied_index()?) => {
                    read_increment(&mut *stream, &mut |changes| tables.commit(changes)).map(drop)
                }
                Some(_) => Err(TableError::Corrupt(format!(
                    "backup {number} does not continue from the state restored so far"
                ))),
            });
        result.map_err(to_error)?;
        if applied_index().map_err(to_error)? != part.applied {
            let reason = format!("backup {number} does not end at its recorded log index");
            return Err(to_error(TableError::Corrupt(reason)));
        }
    }
    Ok(())
}
