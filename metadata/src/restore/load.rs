//! Fills a metadata group's empty tables from backups. Loads the group's last full snapshot, and
//! then applies each later incremental backup.

use super::RestoreError;
use super::backup_error;
use crate::raft::{GroupTables, last_applied_log_id};
use crate::table::{TableError, read_increment};
use std::io::{self, Read};
use tenfour_metadata_client::backup::{BackupChain, GroupSnapshot};
use tenfour_types::MetaGroupId;

/// A callback that opens the stream of one group's snapshot. Its arguments are the backup's number,
/// and the snapshot's entry in that backup's catalogue.
pub type OpenSnapshot<'a> = dyn FnMut(u64, &GroupSnapshot) -> io::Result<Box<dyn Read + Send>> + 'a;

/// Loads one group's tables. Each snapshot stream is verified by its own checksums while it is
/// read.
pub(super) fn load_tables(
    group: MetaGroupId,
    tables: &GroupTables,
    chain: &BackupChain,
    open_snapshot: &mut OpenSnapshot<'_>,
) -> Result<(), RestoreError> {
    let to_restore_error = |error| backup_error(group.0, error);
    let mut snapshots_newest_first = Vec::new();
    for backup in chain.backups().rev() {
        let group_snapshot = backup
            .catalogue
            .snapshots
            .iter()
            .find(|snapshot| snapshot.group == group);
        let Some(snapshot) = group_snapshot else {
            continue;
        };
        let base_log_index = backup.base_log_index(group);
        snapshots_newest_first.push((backup.catalogue.number, snapshot, base_log_index));
        if base_log_index.is_none() {
            break;
        }
    }
    for (backup_number, snapshot, base_log_index) in snapshots_newest_first.into_iter().rev() {
        let read_applied_index = || {
            tables
                .read(|table| last_applied_log_id(table))
                .map(|log_id| log_id.map_or(0, |applied_log_id| applied_log_id.index))
        };
        let result = open_snapshot(backup_number, snapshot)
            .map_err(TableError::Io)
            .and_then(|mut stream| match base_log_index {
                None => tables.install(&mut *stream).map(drop),
                Some(base_index)
                    if (base_index..=snapshot.applied_index).contains(&read_applied_index()?) =>
                {
                    read_increment(&mut *stream, &mut |changes| tables.commit(changes)).map(drop)
                }
                Some(_) => Err(TableError::Corrupt(format!(
                    "incremental backup {backup_number} does not start at the Raft log index \
                     where the earlier backups end"
                ))),
            });
        result.map_err(to_restore_error)?;
        if read_applied_index().map_err(to_restore_error)? != snapshot.applied_index {
            let reason = format!(
                "backup {backup_number} is inconsistent: the restored metadata does not reach the \
                 Raft log index recorded in the backup's catalogue"
            );
            return Err(to_restore_error(TableError::Corrupt(reason)));
        }
    }
    Ok(())
}
