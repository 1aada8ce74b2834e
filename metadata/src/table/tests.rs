//! Tests of overlays, snapshots and crash recovery. An overlay buffers uncommitted changes on top
//! of a table.
//!
//! `FjallStore` keeps its fjall LSM database in a directory `gen-<n>` (a generation). Installing a
//! snapshot starts a new generation, and the file `CURRENT` names the one in use.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

fn scan_rows(table: &dyn Table, space: Space, start_key: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    table
        .scan(space, start_key, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(ScanControl::Continue)
        })
        .unwrap();
    rows
}

fn snapshot_bytes(table: &dyn Table) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_snapshot(table, &mut bytes).unwrap();
    bytes
}

proptest! {
    #[test]
    fn overlay_reads_match_table_with_changes_applied(
        base in prop::collection::btree_map(prop::collection::vec(0..4u8, 0..3), any::<u8>(), 0..20),
        changes in prop::collection::vec((prop::collection::vec(0..4u8, 0..3), prop::option::of(any::<u8>())), 0..20),
        start in prop::collection::vec(0..4u8, 0..3),
        limit in 1..6usize,
        space in prop_oneof![Just(Space::Objects), Just(Space::State)],
    ) {
        let mut table = MemoryTable::default();
        for (key, value) in base {
            table.put(space, key, vec![value]);
        }
        let mut model = table.clone();
        let mut overlay = Overlay::new(&table);
        for (key, value) in changes {
            prop_assert_eq!(overlay.get(space, &key).unwrap(), model.get(space, &key).unwrap());
            for writable_table in [&mut overlay as &mut dyn TableMut, &mut model] {
                match value {
                    Some(value) => writable_table.put(space, key.clone(), vec![value]),
                    None => writable_table.remove(space, &key),
                }
            }
            prop_assert_eq!(overlay.get(space, &key).unwrap(), model.get(space, &key).unwrap());
        }
        prop_assert_eq!(scan_rows(&overlay, space, &start), scan_rows(&model, space, &start));
        // A visitor that stops sees no further rows.
        let mut visited_keys = Vec::new();
        overlay.scan(space, &start, &mut |key, _| {
            visited_keys.push(key.to_vec());
            Ok(if visited_keys.len() == limit { ScanControl::Stop } else { ScanControl::Continue })
        }).unwrap();
        let expected: Vec<_> = scan_rows(&model, space, &start).into_iter().take(limit).map(|(key, _)| key).collect();
        prop_assert_eq!(visited_keys, expected);
        let changes = overlay.into_changes();
        table.apply(changes);
        prop_assert_eq!(table, model);
    }
}

fn sample_table() -> MemoryTable {
    let mut table = MemoryTable::default();
    for (space_number, space) in (0u32..).zip(Space::ALL) {
        for row_number in 0..200u32 {
            let key = [space_number.to_be_bytes(), row_number.to_be_bytes()].concat();
            table.put(
                space,
                key,
                vec![row_number as u8; (row_number * 37 % 900) as usize],
            );
        }
    }
    table.put(Space::ReplacedVersions, vec![0xff; 40], vec![9; 700_000]);
    table.put(Space::Raft, vec![0], Vec::new());
    table
}

#[test]
fn truncated_or_altered_snapshot_is_rejected_and_leaves_store_unchanged() {
    let snapshot = snapshot_bytes(&sample_table());
    let store = MemoryStore::new();
    let assert_rejected_and_check_empty = |snapshot: &[u8]| {
        let error = store.install(&mut &*snapshot).unwrap_err();
        assert!(matches!(error, TableError::Snapshot(_)), "{error}");
        store
            .read(|table| Ok(scan_rows(table, Space::Raft, &[]).is_empty()))
            .unwrap()
    };
    for length in (0..snapshot.len())
        .step_by(4099)
        .chain(snapshot.len() - 40..snapshot.len())
    {
        assert!(
            assert_rejected_and_check_empty(&snapshot[..length]),
            "a snapshot truncated to {length} bytes changed the store"
        );
    }
    let mut altered_snapshot = snapshot.clone();
    for offset in (0..snapshot.len())
        .step_by(5003)
        .chain(0..16)
        .chain(snapshot.len() - 40..snapshot.len())
    {
        altered_snapshot[offset] ^= 0x10;
        assert!(
            assert_rejected_and_check_empty(&altered_snapshot),
            "a snapshot altered at offset {offset} changed the store"
        );
        altered_snapshot[offset] ^= 0x10;
    }
    let summary = store.install(&mut snapshot.as_slice()).unwrap();
    assert_eq!(summary.stream_bytes, snapshot.len() as u64);
    assert_eq!(
        store.read(|table| Ok(snapshot_bytes(table))).unwrap(),
        snapshot
    );
}

proptest! {
    #[test]
    fn snapshot_reader_does_not_panic_on_arbitrary_bytes(tail in prop::collection::vec(any::<u8>(), 0..200), offset in 0..3000usize) {
        let store = MemoryStore::new();
        let mut bytes = snapshot_bytes(&MemoryTable::default());
        bytes.extend_from_slice(&tail);
        // The reader ignores bytes after the end marker, which may belong to another stream.
        prop_assert!(store.install(&mut bytes.as_slice()).is_ok());
        let mut bytes = snapshot_bytes(&sample_table())[..3000].to_vec();
        bytes.splice(offset.., tail);
        prop_assert!(store.install(&mut bytes.as_slice()).is_err());
    }
}

#[test]
fn rejected_snapshot_leaves_fjall_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let snapshot = snapshot_bytes(&sample_table());
    store.install(&mut snapshot.as_slice()).unwrap();
    let old_view = store.freeze().unwrap();
    store
        .install(&mut &snapshot[..snapshot.len() / 2])
        .unwrap_err();
    assert_eq!(
        store.read(|table| Ok(snapshot_bytes(table))).unwrap(),
        snapshot
    );
    // A view that `freeze` returned before a snapshot install keeps its contents.
    store
        .install(&mut snapshot_bytes(&MemoryTable::default()).as_slice())
        .unwrap();
    assert_eq!(snapshot_bytes(&*old_view), snapshot);
    assert!(
        store
            .read(|table| Ok(scan_rows(table, Space::Objects, &[]).is_empty()))
            .unwrap()
    );
    drop(old_view);
    let dir_entry_count = std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(
        dir_entry_count, 2,
        "only the file CURRENT and one generation should remain"
    );
}

#[test]
fn view_stays_readable_across_snapshot_installs() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let sample_snapshot = snapshot_bytes(&sample_table());
    let empty_snapshot = snapshot_bytes(&MemoryTable::default());
    store.install(&mut sample_snapshot.as_slice()).unwrap();
    // Simulate a snapshot export that has taken its view but not yet read a row.
    let view = store.freeze().unwrap();
    for _ in 0..2 {
        store.install(&mut empty_snapshot.as_slice()).unwrap();
    }
    assert!(dir.path().join("gen-2").exists());
    assert!(snapshot_bytes(&*view) == sample_snapshot);
    drop(view);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        2,
        "only the file CURRENT and one generation should remain"
    );
}

fn copy_dir(source_dir: &Path, destination_dir: &Path) {
    std::fs::create_dir_all(destination_dir).unwrap();
    for entry in std::fs::read_dir(source_dir).unwrap() {
        let entry = entry.unwrap();
        let destination_path = destination_dir.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &destination_path);
        } else {
            std::fs::copy(entry.path(), destination_path).unwrap();
        }
    }
}

/// Builds the changes of commit `commit_number`. They insert, replace and remove rows in several
/// key spaces. They also record `commit_number` as the last applied commit.
fn changes_for_commit(commit_number: u64) -> Changes {
    let empty_table = MemoryTable::default();
    let mut overlay = Overlay::new(&empty_table);
    let encode_key = |number: u64| number.to_be_bytes().to_vec();
    for (space_index, space) in (0u64..).zip([
        Space::Objects,
        Space::Stripes,
        Space::Replies,
        Space::ReplacedVersions,
    ]) {
        overlay.put(
            space,
            encode_key(commit_number),
            vec![space_index as u8; 300],
        );
        overlay.put(
            space,
            encode_key(commit_number % 7),
            encode_key(commit_number),
        );
        if let Some(old_commit_number) = commit_number.checked_sub(9) {
            overlay.remove(space, &encode_key(old_commit_number));
        }
    }
    overlay.put(Space::Raft, b"applied".to_vec(), encode_key(commit_number));
    overlay.into_changes()
}

#[test]
fn killed_fjall_store_recovers_to_checkpoint_or_later_commit() {
    let dir = tempfile::tempdir().unwrap();
    let live_dir = dir.path().join("live");
    let store = FjallStore::open(&live_dir).unwrap();
    let mut model = MemoryTable::default();
    let mut expected_snapshot_by_commit = BTreeMap::new();
    let mut checkpointed_commit = 0;
    expected_snapshot_by_commit.insert(0, snapshot_bytes(&model));
    let mut lost_commit_counts = Vec::new();
    for commit_number in 1..=240u64 {
        store.commit(changes_for_commit(commit_number)).unwrap();
        model.apply(changes_for_commit(commit_number));
        expected_snapshot_by_commit.insert(commit_number, snapshot_bytes(&model));
        if commit_number % 50 == 0 {
            store.checkpoint().unwrap();
            checkpointed_commit = commit_number;
        }
        if commit_number % 30 == 17 {
            // Simulate a killed process by copying the open store's files. The copy lacks any
            // writes that are still buffered in memory.
            let crash_image_dir = dir.path().join(format!("image-{commit_number}"));
            copy_dir(&live_dir, &crash_image_dir);
            let reopened_store = FjallStore::open(&crash_image_dir).unwrap();
            let last_applied = reopened_store
                .read(|table| table.get(Space::Raft, b"applied"))
                .unwrap();
            let last_applied =
                last_applied.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()));
            assert!(
                (checkpointed_commit..=commit_number).contains(&last_applied),
                "recovered to commit {last_applied}, with a checkpoint at commit {checkpointed_commit}"
            );
            assert!(
                reopened_store
                    .read(|table| Ok(snapshot_bytes(table)))
                    .unwrap()
                    == expected_snapshot_by_commit[&last_applied],
                "the recovered state should be exactly that of commit {last_applied}"
            );
            // Replaying the lost commits gives the same state as if there had been no crash.
            for replayed_commit in last_applied + 1..=commit_number {
                reopened_store
                    .commit(changes_for_commit(replayed_commit))
                    .unwrap();
            }
            assert!(
                reopened_store
                    .read(|table| Ok(snapshot_bytes(table)))
                    .unwrap()
                    == expected_snapshot_by_commit[&commit_number]
            );
            lost_commit_counts.push(commit_number - last_applied);
        }
    }
    assert_eq!(lost_commit_counts.len(), 8);
    assert!(
        lost_commit_counts
            .iter()
            .any(|&lost_commits| lost_commits > 0),
        "the test needs at least one lost commit: {lost_commit_counts:?}"
    );
}

#[test]
fn hole_in_unsynced_journal_loses_only_commits_since_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let live_dir = dir.path().join("live");
    let mut model = MemoryTable::default();
    let mut expected_snapshot_by_commit = Vec::new();
    expected_snapshot_by_commit.push(snapshot_bytes(&model));
    let store = FjallStore::open(&live_dir).unwrap();
    let mut last_synced_offset = 0;
    for commit_number in 1..=60u64 {
        store.commit(changes_for_commit(commit_number)).unwrap();
        model.apply(changes_for_commit(commit_number));
        expected_snapshot_by_commit.push(snapshot_bytes(&model));
        if commit_number == 40 {
            store.checkpoint().unwrap();
            let journal = std::fs::read(live_dir.join("gen-1/0.jnl")).unwrap();
            last_synced_offset = journal.iter().rposition(|&byte| byte != 0).unwrap();
        }
    }
    drop(store);
    let intact_journal = std::fs::read(live_dir.join("gen-1/0.jnl")).unwrap();
    let journal_end = intact_journal.iter().rposition(|&byte| byte != 0).unwrap();
    let mut recovered_commits = Vec::new();
    for hole_offset in (last_synced_offset + 1..journal_end).step_by(1777) {
        let crash_image_dir = dir.path().join(format!("image-{hole_offset}"));
        copy_dir(&live_dir, &crash_image_dir);
        let mut torn_journal = intact_journal.clone();
        torn_journal[hole_offset..journal_end.min(hole_offset + 700)].fill(0);
        std::fs::write(crash_image_dir.join("gen-1/0.jnl"), torn_journal).unwrap();
        let reopened_store = FjallStore::open(&crash_image_dir).unwrap();
        let last_applied = reopened_store
            .read(|table| table.get(Space::Raft, b"applied"))
            .unwrap()
            .unwrap();
        let last_applied = u64::from_be_bytes(last_applied.try_into().unwrap());
        assert!(
            (40..60).contains(&last_applied),
            "recovered to commit {last_applied}, but expected one of commits 40 to 59"
        );
        assert!(
            reopened_store
                .read(|table| Ok(snapshot_bytes(table)))
                .unwrap()
                == expected_snapshot_by_commit[last_applied as usize]
        );
        reopened_store
            .commit(changes_for_commit(last_applied + 1))
            .unwrap();
        drop(reopened_store);
        let restarted_store = FjallStore::open(&crash_image_dir).unwrap();
        assert!(
            restarted_store
                .read(|table| Ok(snapshot_bytes(table)))
                .unwrap()
                == expected_snapshot_by_commit[last_applied as usize + 1]
        );
        std::fs::remove_dir_all(&crash_image_dir).unwrap();
        recovered_commits.push(last_applied);
    }
    assert!(
        recovered_commits.len() > 5 && recovered_commits.is_sorted(),
        "{recovered_commits:?}"
    );
}

#[test]
fn sled_store_round_trips_large_values_that_grow_and_shrink() {
    let dir = tempfile::tempdir().unwrap();
    let open_store = || {
        let database = ::sled::Config::default()
            .path(dir.path())
            .segment_size(16 << 20)
            .open()
            .unwrap();
        SledStore::open(database, "cluster", std::sync::Arc::new(|| Ok(()))).unwrap()
    };
    let store = open_store();
    let commit_value_of_len = |store: &SledStore, value_len: usize| {
        let empty_table = MemoryTable::default();
        let mut overlay = Overlay::new(&empty_table);
        overlay.put(
            Space::State,
            vec![1],
            (0..value_len).map(|offset| offset as u8).collect(),
        );
        overlay.put(Space::State, vec![1, 0, 0], vec![3]);
        store.commit(overlay.into_changes()).unwrap();
    };
    for value_len in [1_000_000, 14_336, 14_337, 0, 40_000] {
        commit_value_of_len(&store, value_len);
        let value = store.read(|table| table.get(Space::State, &[1])).unwrap();
        assert_eq!(value.map(|value| value.len()), Some(value_len));
    }
    store.checkpoint().unwrap();
    let expected_snapshot = store.read(|table| Ok(snapshot_bytes(table))).unwrap();
    drop(store);
    assert_eq!(
        open_store()
            .read(|table| Ok(snapshot_bytes(table)))
            .unwrap(),
        expected_snapshot
    );
}

/// Builds changes that write one row of `value_bytes` random bytes to each of `spaces`.
fn one_row_per_space(spaces: &[Space], key: u64, value_bytes: usize) -> Changes {
    let empty_table = MemoryTable::default();
    let mut overlay = Overlay::new(&empty_table);
    for space in spaces {
        let mut value = vec![0; value_bytes];
        rand::fill(&mut value[..]);
        overlay.put(*space, key.to_be_bytes().to_vec(), value);
    }
    overlay.into_changes()
}

#[test]
fn memtables_are_flushed_despite_busy_worker() {
    let dir = tempfile::tempdir().unwrap();
    let store = std::sync::Arc::new(FjallStore::open(dir.path()).unwrap());
    let first_space = &Space::ALL[..1];
    let other_spaces = &Space::ALL[1..];
    // Commit on another thread, so that the test can time out if fjall's worker deadlocks and the
    // commits hang.
    let (done_sender, done_receiver) = std::sync::mpsc::channel();
    let writer = std::thread::spawn({
        let store = std::sync::Arc::clone(&store);
        move || {
            store
                .commit(one_row_per_space(other_spaces, 0, 7_900_000))
                .unwrap();
            // Start a flush of the first key space's memtable. While the flush runs, fill the
            // memtables of all other key spaces. Each of the small commits that follow then finds
            // those memtables over their size limit.
            store
                .commit(one_row_per_space(first_space, 0, 9_000_000))
                .unwrap();
            store
                .commit(one_row_per_space(other_spaces, 1, 600_000))
                .unwrap();
            for key in 2..5_000 {
                store
                    .commit(one_row_per_space(other_spaces, key, 1))
                    .unwrap();
            }
            let _ = done_sender.send(());
        }
    });
    done_receiver
        .recv_timeout(Duration::from_secs(100))
        .expect("the commits should not block");
    writer.join().unwrap();
    let start_time = Instant::now();
    let mut flush_stall_duration = Duration::MAX;
    while flush_stall_duration > Duration::ZERO || store.memtable_bytes() > 9 << 20 {
        assert!(
            start_time.elapsed() < Duration::from_secs(100),
            "the memtables have not been flushed for {flush_stall_duration:?}"
        );
        flush_stall_duration = store.flush_stall_duration(Instant::now());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn commits_are_atomic_to_readers_during_flush() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let first_space = Space::Raft;
    let last_space = Space::ReleaseQueue;
    let commit_large_batches = || {
        for commit_number in 0..25u8 {
            let empty_table = MemoryTable::default();
            let mut overlay = Overlay::new(&empty_table);
            overlay.put(first_space, vec![0], vec![commit_number]);
            // Write more than a memtable holds, so that a flush overlaps the next commits.
            for row_number in 0..10_000u64 {
                overlay.put(
                    Space::Objects,
                    row_number.to_be_bytes().to_vec(),
                    vec![commit_number; 1000],
                );
            }
            overlay.put(last_space, vec![0], vec![commit_number]);
            store.commit(overlay.into_changes()).unwrap();
        }
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(commit_large_batches);
        while !writer.is_finished() {
            let result = store
                .read(|table| Ok((table.get(first_space, &[0])?, table.get(last_space, &[0])?)));
            let (first_value, last_value) = result.unwrap();
            assert_eq!(first_value, last_value);
        }
    });
}

/// Inverts eight bytes in the first block of each of a key space's SSTable files.
fn corrupt_sstable_files(store_dir: &Path, space: Space) {
    // fjall numbers keyspaces from 1, in order of creation.
    let tables_dir = store_dir.join(format!("gen-2/keyspaces/{}/tables", space as usize + 1));
    let mut corrupted_file_count = 0;
    for sstable_entry in std::fs::read_dir(tables_dir).unwrap() {
        let path = sstable_entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[60..68].iter_mut().for_each(|byte| *byte ^= 0xff);
        std::fs::write(path, bytes).unwrap();
        corrupted_file_count += 1;
    }
    assert!(corrupted_file_count > 0);
}

#[test]
fn damaged_table_is_detected_recorded_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot_bytes(&sample_table());
    let store = FjallStore::open(dir.path()).unwrap();
    store.install(&mut snapshot.as_slice()).unwrap();
    drop(store);
    corrupt_sstable_files(dir.path(), Space::Stripes);
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(
        store.damage_reason(),
        None,
        "no damage should be reported before the damaged table is read"
    );
    assert_eq!(
        store
            .read(|table| Ok(scan_rows(table, Space::Objects, &[]).len()))
            .unwrap(),
        200
    );
    let key = [6u32.to_be_bytes(), 0u32.to_be_bytes()].concat();
    let read_stripe_row = |store: &FjallStore| store.read(|table| table.get(Space::Stripes, &key));
    assert!(
        matches!(read_stripe_row(&store), Err(TableError::Damaged(_))),
        "{:?}",
        read_stripe_row(&store)
    );
    let damage_reason = store.damage_reason().unwrap();
    drop(store);
    assert_eq!(
        FjallStore::open(dir.path()).unwrap().damage_reason(),
        Some(damage_reason),
        "the damage should still be reported after a restart"
    );

    FjallStore::replace_from_snapshot(dir.path(), &mut &snapshot[..snapshot.len() / 2])
        .unwrap_err();
    assert!(
        FjallStore::open(dir.path())
            .unwrap()
            .damage_reason()
            .is_some(),
        "a truncated snapshot should not replace the damaged tables"
    );
    FjallStore::replace_from_snapshot(dir.path(), &mut snapshot.as_slice()).unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(store.damage_reason(), None);
    assert!(store.read(|table| Ok(snapshot_bytes(table))).unwrap() == snapshot);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        2,
        "only the file CURRENT and one generation should remain"
    );
}

#[test]
fn sstables_survive_damaged_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot_bytes(&sample_table());
    FjallStore::open(dir.path())
        .unwrap()
        .install(&mut snapshot.as_slice())
        .unwrap();
    let keyspace_dir = dir
        .path()
        .join(format!("gen-2/keyspaces/{}", Space::Objects as usize + 1));
    let count_sstables = || {
        std::fs::read_dir(keyspace_dir.join("tables"))
            .unwrap()
            .count()
    };
    let manifest_number_bytes = std::fs::read(keyspace_dir.join("current")).unwrap();
    let manifest_path = keyspace_dir.join(format!("v{}", manifest_number_bytes[0]));
    let intact_manifest = std::fs::read(&manifest_path).unwrap();
    let original_sstable_count = count_sstables();
    for offset in (0..intact_manifest.len()).step_by(41) {
        let mut corrupted_manifest = intact_manifest.clone();
        corrupted_manifest[offset] ^= 1;
        std::fs::write(&manifest_path, corrupted_manifest).unwrap();
        let result = FjallStore::open(dir.path()).map(drop);
        assert!(
            matches!(result, Err(TableError::Damaged(_))),
            "manifest corruption at offset {offset} was not reported as damage: {result:?}"
        );
        assert_eq!(count_sstables(), original_sstable_count);
    }
    std::fs::write(&manifest_path, intact_manifest).unwrap();
    assert!(
        FjallStore::open(dir.path())
            .unwrap()
            .read(|table| Ok(snapshot_bytes(table)))
            .unwrap()
            == snapshot
    );
}

#[test]
fn journal_corruption_before_last_flush_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    for key in 0..9 {
        store
            .commit(one_row_per_space(&Space::ALL, key, 100))
            .unwrap();
    }
    store
        .commit(one_row_per_space(&[Space::State], 9, 9_000_000))
        .unwrap();
    let start_time = Instant::now();
    while store.memtable_bytes() > 1 << 20 {
        assert!(
            start_time.elapsed() < Duration::from_secs(100),
            "the memtable was not flushed"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(store);
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(store.damage_reason(), None);
    drop(store);
    let journal_path = dir.path().join("gen-1/0.jnl");
    let intact_journal = std::fs::read(&journal_path).unwrap();
    // Corrupt the journal in its first batch, in a later batch, and in the type tag of a journal
    // item.
    for offset in [60, 3_000, 13] {
        let corrupted_store_dir = dir.path().join(format!("image-{offset}"));
        std::fs::create_dir(&corrupted_store_dir).unwrap();
        copy_dir(
            &dir.path().join("gen-1"),
            &corrupted_store_dir.join("gen-1"),
        );
        std::fs::copy(
            dir.path().join("CURRENT"),
            corrupted_store_dir.join("CURRENT"),
        )
        .unwrap();
        let mut corrupted_journal = intact_journal.clone();
        corrupted_journal[offset] ^= 0x40;
        std::fs::write(corrupted_store_dir.join("gen-1/0.jnl"), corrupted_journal).unwrap();
        let damage_reason = FjallStore::open(&corrupted_store_dir)
            .unwrap()
            .damage_reason();
        assert!(
            damage_reason.is_some_and(|damage_reason| damage_reason.contains("rows are missing")),
            "journal corruption at offset {offset} was not detected"
        );
        assert!(
            FjallStore::open(&corrupted_store_dir)
                .unwrap()
                .damage_reason()
                .is_some(),
            "the damage should still be reported after a restart"
        );
    }
}

#[test]
fn open_verifies_all_rows_if_doubted_file_exists() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    store
        .install(&mut snapshot_bytes(&sample_table()).as_slice())
        .unwrap();
    drop(store);
    let doubted_file_path = dir.path().join("gen-2.doubted");
    std::fs::write(&doubted_file_path, "").unwrap();
    assert_eq!(FjallStore::open(dir.path()).unwrap().damage_reason(), None);
    assert!(!doubted_file_path.exists());
    corrupt_sstable_files(dir.path(), Space::ReleaseQueue);
    std::fs::write(&doubted_file_path, "").unwrap();
    assert!(
        FjallStore::open(dir.path())
            .unwrap()
            .damage_reason()
            .is_some()
    );
    assert!(!doubted_file_path.exists());
}

#[test]
fn table_shrinks_after_half_its_rows_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let wait_for_flush = || {
        let start_time = Instant::now();
        while store.memtable_bytes() > 1 << 20 {
            assert!(
                start_time.elapsed() < Duration::from_secs(100),
                "the memtable was not flushed"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    // Writing a large row at `last_key` fills the memtable and forces a flush.
    let rows_per_commit = 1000_u64;
    let large_row_key = u64::MAX;
    let should_remove = |key: u64| key.is_multiple_of(2);
    for is_removal_pass in [false, true] {
        for first_key in (0..30 * rows_per_commit).step_by(rows_per_commit as usize) {
            let empty_table = MemoryTable::default();
            let mut overlay = Overlay::new(&empty_table);
            for key in first_key..first_key + rows_per_commit {
                let mut value = vec![0; 1000];
                rand::fill(&mut value[..]);
                match is_removal_pass {
                    false => overlay.put(Space::Objects, key.to_be_bytes().to_vec(), value),
                    true if should_remove(key) => {
                        overlay.remove(Space::Objects, &key.to_be_bytes());
                    }
                    true => {}
                }
            }
            store.commit(overlay.into_changes()).unwrap();
        }
        store
            .commit(one_row_per_space(
                &[Space::Objects],
                large_row_key,
                9_000_000,
            ))
            .unwrap();
        wait_for_flush();
    }
    let view = store.freeze().unwrap();
    let expected_rows = scan_rows(&*view, Space::Objects, &[]);
    assert_eq!(expected_rows.len() as u64, 15 * rows_per_commit + 1);
    drop(view);
    let thresholds = CompactionThresholds {
        min_tombstones: 1000,
        level_bytes_max: 1 << 20,
        free_disk_bytes: 1 << 30,
    };
    let low_space_thresholds = CompactionThresholds {
        free_disk_bytes: 1 << 20,
        ..thresholds
    };
    assert!(
        !store.compact_tombstones(&low_space_thresholds).unwrap(),
        "compaction should be skipped when free space is low"
    );
    let start_time = Instant::now();
    let mut merge_count = 0;
    let mut attempts_without_merge = 0;
    // Keep trying for a while, because `compact_tombstones` may merge nothing while fjall runs a
    // compaction of its own.
    while attempts_without_merge < 20 {
        if store.compact_tombstones(&thresholds).unwrap() {
            (merge_count, attempts_without_merge) = (merge_count + 1, 0);
        } else {
            attempts_without_merge += 1;
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(
            start_time.elapsed() < Duration::from_secs(100),
            "timed out waiting for compaction to finish"
        );
    }
    assert!(merge_count > 0);
    assert!(
        store
            .read(|table| Ok(scan_rows(table, Space::Objects, &[])))
            .unwrap()
            == expected_rows
    );
    drop(store);
    // Reopening deletes the obsolete files.
    let store = FjallStore::open(dir.path()).unwrap();
    assert!(
        store
            .read(|table| Ok(scan_rows(table, Space::Objects, &[])))
            .unwrap()
            == expected_rows
    );
    let tables_dir = dir.path().join(format!(
        "gen-1/keyspaces/{}/tables",
        Space::Objects as usize + 1
    ));
    let sstable_bytes: u64 = std::fs::read_dir(tables_dir)
        .unwrap()
        .map(|sstable_entry| sstable_entry.unwrap().metadata().unwrap().len())
        .sum();
    assert!(
        sstable_bytes < 30_000_000,
        "the table files use {sstable_bytes} bytes, too much for 15 MB of small rows and one 9 MB row"
    );
}
