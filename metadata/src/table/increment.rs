//! The stream format of an incremental metadata backup (an *increment*). It holds the changes
//! between two Raft log entries: the new values of changed rows, and the keys of deleted rows.
//!
//! The stream is framed and hashed like a snapshot (`snapshot.rs`), but starts with `10-4incr`. A
//! deleted row has the value length 0xffffffff and no value.
//!
//! Keys are written in sorted batches (*runs*), so that only one run's keys are held in memory. A
//! key that changed several times may appear in several runs. It has the same value in each run,
//! because the table does not change while the increment is written.

use super::change_log::ChangedKeys;
use super::snapshot::{
    Row, RowStreamWriter, SnapshotError, SnapshotSummary, read_chunks, split_first_row,
};
use super::{Changes, Space, Table, TableError};
use std::collections::BTreeSet;
use std::io::{Read, Write};

const MAGIC: &[u8; 8] = b"10-4incr";
/// Memory limit for the keys of one run.
const SORTED_RUN_BYTES_MAX: usize = 32 << 20;
/// Approximate memory overhead per key.
const KEY_OVERHEAD_BYTES: usize = 64;

/// Writes an increment to `out`. For each key in `changed_keys`, it writes the current value in
/// `table`, or a deletion if the key is absent. The changes to those keys must already be committed
/// to `table`.
pub fn write_increment(
    table: &(impl Table + ?Sized),
    changed_keys: &ChangedKeys,
    out: &mut dyn Write,
) -> Result<SnapshotSummary, TableError> {
    write_increment_in_runs(table, changed_keys, out, SORTED_RUN_BYTES_MAX)
}

fn write_increment_in_runs(
    table: &(impl Table + ?Sized),
    changed_keys: &ChangedKeys,
    out: &mut dyn Write,
    run_bytes_max: usize,
) -> Result<SnapshotSummary, TableError> {
    let mut writer = RowStreamWriter::new(out, MAGIC)?;
    let mut run_keys = BTreeSet::new();
    let mut run_bytes = 0;
    let mut write_run = |run_keys: &mut BTreeSet<(Space, Vec<u8>)>| {
        std::mem::take(run_keys)
            .into_iter()
            .try_for_each(|(space, key)| {
                let value = table.get(space, &key)?;
                writer.write_row(space, &key, value.as_deref())
            })
    };
    changed_keys.visit_keys(&mut |space, key| {
        if run_keys.insert((space, key.to_vec())) {
            run_bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
        if run_bytes < run_bytes_max {
            return Ok(());
        }
        run_bytes = 0;
        write_run(&mut run_keys)
    })?;
    write_run(&mut run_keys)?;
    writer.finish()
}

/// Reads an increment one chunk at a time. Verifies each chunk's hash, then passes its changes to
/// `visit_changes`. A later chunk may still be corrupt, so the caller must discard all changes if
/// this function fails.
pub fn read_increment(
    input: &mut dyn Read,
    visit_changes: &mut dyn FnMut(Changes) -> Result<(), TableError>,
) -> Result<SnapshotSummary, TableError> {
    read_chunks(input, MAGIC, &mut |mut chunk| {
        let mut changes = Changes::default();
        let mut row_count = 0;
        while !chunk.is_empty() {
            let (Row { space, key, value }, rest) =
                split_first_row(chunk).ok_or(SnapshotError::Corrupt)?;
            changes.set(space, key.to_vec(), value.map(<[u8]>::to_vec));
            row_count += 1;
            chunk = rest;
        }
        visit_changes(changes)?;
        Ok(row_count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{FjallStore, MemoryStore, Overlay, Store, TableMut, write_snapshot};
    use proptest::prelude::*;

    fn snapshot_bytes(store: &impl Store) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_snapshot(&*store.freeze().unwrap(), &mut bytes).unwrap();
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

        #[test]
        fn snapshot_plus_increments_equals_later_snapshot(
            commits in prop::collection::vec(prop::collection::vec((0..3usize, 0..30u8, prop::option::of(any::<u8>())), 1..6), 3..40),
            backup_points in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
            run_bytes in prop_oneof![Just(1), Just(300), Just(SORTED_RUN_BYTES_MAX)],
        ) {
            let dir = tempfile::tempdir().unwrap();
            let store = FjallStore::open(dir.path()).unwrap();
            let mut backup_indexes: Vec<u64> = backup_points.into_iter().map(|point| point.index(commits.len()) as u64 + 1).collect();
            backup_indexes.push(commits.len() as u64);
            backup_indexes.sort_unstable();
            let restored_store = MemoryStore::new();
            let mut last_backup_index = None;
            for (entry, rows) in (1..).zip(&commits) {
                let changes = store.read(|table| {
                    let mut overlay = Overlay::new(table);
                    for (space, key, value) in rows {
                        let space = Space::ALL[*space];
                        let key = vec![7, *key];
                        match value {
                            Some(value) => overlay.put(space, key, vec![*value; 20]),
                            None => overlay.remove(space, &key),
                        }
                    }
                    Ok(overlay.into_changes())
                });
                store.commit_entries(&(entry..=entry), changes.unwrap()).unwrap();
                for _ in backup_indexes.iter().filter(|backup_index| **backup_index == entry) {
                    let mut stream = Vec::new();
                    match last_backup_index {
                        None => {
                            restored_store.install(&mut &*snapshot_bytes(&store)).unwrap();
                        }
                        Some(base_index) => {
                            let changed_keys = store.changed_keys(base_index, entry).unwrap().expect("all entries are recorded");
                            let write_summary = write_increment_in_runs(&*store.freeze().unwrap(), &changed_keys, &mut stream, run_bytes).unwrap();
                            let read_summary = read_increment(&mut &*stream, &mut |changes| restored_store.commit(changes)).unwrap();
                            prop_assert_eq!(write_summary, read_summary);
                        }
                    }
                    prop_assert!(snapshot_bytes(&store) == snapshot_bytes(&restored_store), "at entry {entry}");
                    last_backup_index = Some(entry);
                }
            }
        }
    }

    #[test]
    fn increment_is_rejected_if_truncated_altered_or_of_wrong_format() {
        let dir = tempfile::tempdir().unwrap();
        let store = FjallStore::open(dir.path()).unwrap();
        let mut changes = Changes::default();
        changes.set(Space::Objects, b"there".to_vec(), Some(b"1".to_vec()));
        changes.set(Space::Objects, b"gone".to_vec(), None);
        store.commit_entries(&(1..=1), changes.clone()).unwrap();
        let mut stream = Vec::new();
        write_increment(
            &*store.freeze().unwrap(),
            &store.changed_keys(0, 1).unwrap().unwrap(),
            &mut stream,
        )
        .unwrap();
        let read_changes = |bytes: &[u8]| {
            let mut received_changes = None;
            read_increment(&mut &*bytes, &mut |changes| {
                received_changes = Some(changes);
                Ok(())
            })
            .map(|_| received_changes)
        };
        assert_eq!(read_changes(&stream).unwrap(), Some(changes));
        for offset in 0..stream.len() {
            assert!(
                read_changes(&stream[..offset]).is_err(),
                "a stream truncated at offset {offset} was accepted"
            );
            let mut altered_stream = stream.clone();
            altered_stream[offset] ^= 0x10;
            assert!(
                read_changes(&altered_stream).is_err(),
                "a stream altered at offset {offset} was accepted"
            );
        }
        assert!(matches!(
            read_changes(&snapshot_bytes(&store)),
            Err(TableError::Snapshot(SnapshotError::UnknownFormat))
        ));
        assert!(matches!(
            store.install(&mut &*stream),
            Err(TableError::Snapshot(SnapshotError::UnknownFormat))
        ));
    }
}
