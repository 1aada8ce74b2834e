//! Tests of overlays, snapshots and crash recovery.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

fn rows(table: &dyn Table, space: Space, start: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut collected = Vec::new();
    table
        .scan(space, start, &mut |key, value| {
            collected.push((key.to_vec(), value.to_vec()));
            Ok(Scan::Continue)
        })
        .unwrap();
    collected
}

fn snapshot_bytes(table: &dyn Table) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_snapshot(table, &mut bytes).unwrap();
    bytes
}

proptest! {
    #[test]
    fn an_overlay_reads_like_the_table_with_its_changes_made(
        base in prop::collection::btree_map(prop::collection::vec(0..4u8, 0..3), any::<u8>(), 0..20),
        changes in prop::collection::vec((prop::collection::vec(0..4u8, 0..3), prop::option::of(any::<u8>())), 0..20),
        start in prop::collection::vec(0..4u8, 0..3),
        most in 1..6usize,
        space in prop_oneof![Just(Space::Objects), Just(Space::State)],
    ) {
        let mut table = MemoryTable::default();
        for (key, value) in base {
            table.put(space, key, vec![value]);
        }
        let mut made = table.clone();
        let mut overlay = Overlay::new(&table);
        for (key, value) in changes {
            prop_assert_eq!(overlay.get(space, &key).unwrap(), made.get(space, &key).unwrap());
            for target in [&mut overlay as &mut dyn TableMut, &mut made] {
                match value {
                    Some(value) => target.put(space, key.clone(), vec![value]),
                    None => target.remove(space, &key),
                }
            }
            prop_assert_eq!(overlay.get(space, &key).unwrap(), made.get(space, &key).unwrap());
        }
        prop_assert_eq!(rows(&overlay, space, &start), rows(&made, space, &start));
        // A visitor that stops sees no further rows.
        let mut seen = Vec::new();
        overlay.scan(space, &start, &mut |key, _| {
            seen.push(key.to_vec());
            Ok(if seen.len() == most { Scan::Stop } else { Scan::Continue })
        }).unwrap();
        let expected: Vec<_> = rows(&made, space, &start).into_iter().take(most).map(|(key, _)| key).collect();
        prop_assert_eq!(seen, expected);
        let changes = overlay.into_changes();
        table.apply(changes);
        prop_assert_eq!(table, made);
    }
}

fn sample() -> MemoryTable {
    let mut table = MemoryTable::default();
    for (number, space) in (0u32..).zip(Space::ALL) {
        for row in 0..200u32 {
            let key = [number.to_be_bytes(), row.to_be_bytes()].concat();
            table.put(space, key, vec![row as u8; (row * 37 % 900) as usize]);
        }
    }
    table.put(Space::Past, vec![0xff; 40], vec![9; 700_000]);
    table.put(Space::Raft, vec![0], Vec::new());
    table
}

#[test]
fn truncated_or_altered_snapshot_is_rejected_without_changes() {
    let bytes = snapshot_bytes(&sample());
    let store = MemoryStore::new();
    let rejected = |bytes: &[u8]| {
        let error = store.install(&mut &*bytes).unwrap_err();
        assert!(matches!(error, TableError::Snapshot(_)), "{error}");
        store
            .read(|table| Ok(rows(table, Space::Raft, &[]).is_empty()))
            .unwrap()
    };
    for cut in (0..bytes.len())
        .step_by(4099)
        .chain(bytes.len() - 40..bytes.len())
    {
        assert!(rejected(&bytes[..cut]), "cut at {cut}");
    }
    let mut altered = bytes.clone();
    for at in (0..bytes.len())
        .step_by(5003)
        .chain(0..16)
        .chain(bytes.len() - 40..bytes.len())
    {
        altered[at] ^= 0x10;
        assert!(rejected(&altered), "altered at {at}");
        altered[at] ^= 0x10;
    }
    let summary = store.install(&mut bytes.as_slice()).unwrap();
    assert_eq!(summary.bytes, bytes.len() as u64);
    assert_eq!(
        store.read(|table| Ok(snapshot_bytes(table))).unwrap(),
        bytes
    );
}

proptest! {
    #[test]
    fn no_bytes_make_the_snapshot_reader_panic(tail in prop::collection::vec(any::<u8>(), 0..200), at in 0..3000usize) {
        let store = MemoryStore::new();
        let mut bytes = snapshot_bytes(&MemoryTable::default());
        bytes.extend_from_slice(&tail);
        // Bytes after the end belong to another stream.
        prop_assert!(store.install(&mut bytes.as_slice()).is_ok());
        let mut bytes = snapshot_bytes(&sample())[..3000].to_vec();
        bytes.splice(at.., tail);
        prop_assert!(store.install(&mut bytes.as_slice()).is_err());
    }
}

#[test]
fn rejected_snapshot_leaves_fjall_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let bytes = snapshot_bytes(&sample());
    store.install(&mut bytes.as_slice()).unwrap();
    let old = store.freeze().unwrap();
    store.install(&mut &bytes[..bytes.len() / 2]).unwrap_err();
    assert_eq!(
        store.read(|table| Ok(snapshot_bytes(table))).unwrap(),
        bytes
    );
    // A view taken before an install keeps its contents.
    store
        .install(&mut snapshot_bytes(&MemoryTable::default()).as_slice())
        .unwrap();
    assert_eq!(snapshot_bytes(&*old), bytes);
    assert!(
        store
            .read(|table| Ok(rows(table, Space::Objects, &[]).is_empty()))
            .unwrap()
    );
    drop(old);
    let generations = std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(generations, 2, "CURRENT and one generation");
}

#[test]
fn view_stays_readable_across_snapshot_installs() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let (bytes, empty) = (
        snapshot_bytes(&sample()),
        snapshot_bytes(&MemoryTable::default()),
    );
    store.install(&mut bytes.as_slice()).unwrap();
    // Simulate an export that has not read its first row yet.
    let view = store.freeze().unwrap();
    for _ in 0..2 {
        store.install(&mut empty.as_slice()).unwrap();
    }
    assert!(dir.path().join("gen-2").exists());
    assert!(snapshot_bytes(&*view) == bytes);
    drop(view);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        2,
        "CURRENT and one generation"
    );
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Builds commit `number`, which inserts, replaces and removes rows in several spaces, and records
/// its own number.
fn commit(number: u64) -> Changes {
    let base = MemoryTable::default();
    let mut overlay = Overlay::new(&base);
    let key = |number: u64| number.to_be_bytes().to_vec();
    for (at, space) in (0u64..).zip([Space::Objects, Space::Stripes, Space::Replies, Space::Past]) {
        overlay.put(space, key(number), vec![at as u8; 300]);
        overlay.put(space, key(number % 7), key(number));
        if let Some(old) = number.checked_sub(9) {
            overlay.remove(space, &key(old));
        }
    }
    overlay.put(Space::Raft, b"applied".to_vec(), key(number));
    overlay.into_changes()
}

#[test]
fn killed_fjall_store_recovers_to_commit_since_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let store = FjallStore::open(&live).unwrap();
    let (mut model, mut states, mut checkpoint) = (MemoryTable::default(), BTreeMap::new(), 0);
    states.insert(0, snapshot_bytes(&model));
    let mut seen = Vec::new();
    for number in 1..=240u64 {
        store.commit(commit(number)).unwrap();
        model.apply(commit(number));
        states.insert(number, snapshot_bytes(&model));
        if number % 50 == 0 {
            store.checkpoint().unwrap();
            checkpoint = number;
        }
        if number % 30 == 17 {
            // Simulate a killed process: copy its files, without anything that is still in memory.
            let image = dir.path().join(format!("image-{number}"));
            copy(&live, &image);
            let reopened = FjallStore::open(&image).unwrap();
            let applied = reopened
                .read(|table| table.get(Space::Raft, b"applied"))
                .unwrap();
            let applied = applied.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()));
            assert!(
                (checkpoint..=number).contains(&applied),
                "{applied} after {checkpoint}"
            );
            assert!(
                reopened.read(|table| Ok(snapshot_bytes(table))).unwrap() == states[&applied],
                "the state is exactly that of commit {applied}"
            );
            // Replaying the log from there gives the same state as without the crash.
            for replayed in applied + 1..=number {
                reopened.commit(commit(replayed)).unwrap();
            }
            assert!(reopened.read(|table| Ok(snapshot_bytes(table))).unwrap() == states[&number]);
            seen.push(number - applied);
        }
    }
    assert_eq!(seen.len(), 8);
    assert!(
        seen.iter().any(|&lost| lost > 0),
        "the test needs at least one lost commit: {seen:?}"
    );
}

#[test]
fn lost_pages_lose_only_commits_since_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let (mut model, mut states) = (MemoryTable::default(), Vec::new());
    states.push(snapshot_bytes(&model));
    let store = FjallStore::open(&live).unwrap();
    let mut synced_bytes = 0;
    for number in 1..=60u64 {
        store.commit(commit(number)).unwrap();
        model.apply(commit(number));
        states.push(snapshot_bytes(&model));
        if number == 40 {
            store.checkpoint().unwrap();
            let journal = std::fs::read(live.join("gen-1/0.jnl")).unwrap();
            synced_bytes = journal.iter().rposition(|&byte| byte != 0).unwrap();
        }
    }
    drop(store);
    let intact = std::fs::read(live.join("gen-1/0.jnl")).unwrap();
    let end = intact.iter().rposition(|&byte| byte != 0).unwrap();
    let mut applied_after = Vec::new();
    for hole in (synced_bytes + 1..end).step_by(1777) {
        let image = dir.path().join(format!("image-{hole}"));
        copy(&live, &image);
        let mut torn = intact.clone();
        torn[hole..end.min(hole + 700)].fill(0);
        std::fs::write(image.join("gen-1/0.jnl"), torn).unwrap();
        let reopened = FjallStore::open(&image).unwrap();
        let applied = reopened
            .read(|table| table.get(Space::Raft, b"applied"))
            .unwrap()
            .unwrap();
        let applied = u64::from_be_bytes(applied.try_into().unwrap());
        assert!((40..60).contains(&applied), "{applied}");
        assert!(
            reopened.read(|table| Ok(snapshot_bytes(table))).unwrap() == states[applied as usize]
        );
        reopened.commit(commit(applied + 1)).unwrap();
        drop(reopened);
        let reopened_again = FjallStore::open(&image).unwrap();
        assert!(
            reopened_again
                .read(|table| Ok(snapshot_bytes(table)))
                .unwrap()
                == states[applied as usize + 1]
        );
        std::fs::remove_dir_all(&image).unwrap();
        applied_after.push(applied);
    }
    assert!(
        applied_after.len() > 5 && applied_after.is_sorted(),
        "{applied_after:?}"
    );
}

#[test]
fn large_values_survive_sled_and_shrink_again() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let database = ::sled::Config::default()
            .path(dir.path())
            .segment_size(16 << 20)
            .open()
            .unwrap();
        SledStore::open(database, "cluster", std::sync::Arc::new(|| Ok(()))).unwrap()
    };
    let store = open();
    let put = |store: &SledStore, bytes: usize| {
        let base = MemoryTable::default();
        let mut overlay = Overlay::new(&base);
        overlay.put(
            Space::State,
            vec![1],
            (0..bytes).map(|at| at as u8).collect(),
        );
        overlay.put(Space::State, vec![1, 0, 0], vec![3]);
        store.commit(overlay.into_changes()).unwrap();
    };
    for bytes in [1_000_000, 14_336, 14_337, 0, 40_000] {
        put(&store, bytes);
        let value = store.read(|table| table.get(Space::State, &[1])).unwrap();
        assert_eq!(value.map(|value| value.len()), Some(bytes));
    }
    store.checkpoint().unwrap();
    let before = store.read(|table| Ok(snapshot_bytes(table))).unwrap();
    drop(store);
    assert_eq!(
        open().read(|table| Ok(snapshot_bytes(table))).unwrap(),
        before
    );
}

/// Builds changes that write one row to each of these spaces.
fn row_in_each(spaces: &[Space], key: u64, value_bytes: usize) -> Changes {
    let base = MemoryTable::default();
    let mut overlay = Overlay::new(&base);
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
    let (first, others) = (&Space::ALL[..1], &Space::ALL[1..]);
    // Commit on another thread, since a blocked worker would make commits hang.
    let (done, done_receiver) = std::sync::mpsc::channel();
    let writer = std::thread::spawn({
        let store = std::sync::Arc::clone(&store);
        move || {
            store.commit(row_in_each(others, 0, 7_900_000)).unwrap();
            // While this memtable is flushed, all others are full, and each small commit finds them
            // full.
            store.commit(row_in_each(first, 0, 9_000_000)).unwrap();
            store.commit(row_in_each(others, 1, 600_000)).unwrap();
            for number in 2..5_000 {
                store.commit(row_in_each(others, number, 1)).unwrap();
            }
            let _ = done.send(());
        }
    });
    done_receiver
        .recv_timeout(Duration::from_secs(100))
        .expect("the commits should not block");
    writer.join().unwrap();
    let (started, mut flush_wait) = (Instant::now(), Duration::MAX);
    while flush_wait > Duration::ZERO || store.unwritten_bytes() > 9 << 20 {
        assert!(
            started.elapsed() < Duration::from_secs(100),
            "not flushed for {flush_wait:?}"
        );
        flush_wait = store.flush_wait(Instant::now());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn commits_are_atomic_to_readers_during_flush() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let (first, last) = (Space::Raft, Space::Released);
    let write = || {
        for number in 0..25u8 {
            let base = MemoryTable::default();
            let mut overlay = Overlay::new(&base);
            overlay.put(first, vec![0], vec![number]);
            // More than a memtable holds, so it is flushed during the next commits.
            for row in 0..10_000u64 {
                overlay.put(
                    Space::Objects,
                    row.to_be_bytes().to_vec(),
                    vec![number; 1000],
                );
            }
            overlay.put(last, vec![0], vec![number]);
            store.commit(overlay.into_changes()).unwrap();
        }
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        while !writer.is_finished() {
            let read = store.read(|table| Ok((table.get(first, &[0])?, table.get(last, &[0])?)));
            let (first_value, last_value) = read.unwrap();
            assert_eq!(first_value, last_value);
        }
    });
}

/// Flips eight bytes of every table file of a space, in its first block.
fn damage(store: &Path, space: Space) {
    // fjall numbers keyspaces from 1, in order of creation.
    let tables = store.join(format!("gen-2/keyspaces/{}/tables", space as usize + 1));
    let mut damaged = 0;
    for table in std::fs::read_dir(tables).unwrap() {
        let path = table.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[60..68].iter_mut().for_each(|byte| *byte ^= 0xff);
        std::fs::write(path, bytes).unwrap();
        damaged += 1;
    }
    assert!(damaged > 0);
}

#[test]
fn damaged_table_is_detected_recorded_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = snapshot_bytes(&sample());
    let store = FjallStore::open(dir.path()).unwrap();
    store.install(&mut bytes.as_slice()).unwrap();
    drop(store);
    damage(dir.path(), Space::Stripes);
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(
        store.damage(),
        None,
        "the damaged table has not been read yet"
    );
    assert_eq!(
        store
            .read(|table| Ok(rows(table, Space::Objects, &[]).len()))
            .unwrap(),
        200
    );
    let key = [6u32.to_be_bytes(), 0u32.to_be_bytes()].concat();
    let read = |store: &FjallStore| store.read(|table| table.get(Space::Stripes, &key));
    assert!(
        matches!(read(&store), Err(TableError::Damaged(_))),
        "{:?}",
        read(&store)
    );
    let reason = store.damage().unwrap();
    drop(store);
    assert_eq!(
        FjallStore::open(dir.path()).unwrap().damage(),
        Some(reason),
        "the damage is remembered after a restart"
    );

    FjallStore::replace(dir.path(), &mut &bytes[..bytes.len() / 2]).unwrap_err();
    assert!(
        FjallStore::open(dir.path()).unwrap().damage().is_some(),
        "a truncated snapshot changes nothing"
    );
    FjallStore::replace(dir.path(), &mut bytes.as_slice()).unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(store.damage(), None);
    assert!(store.read(|table| Ok(snapshot_bytes(table))).unwrap() == bytes);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        2,
        "CURRENT and one generation"
    );
}

#[test]
fn damaged_table_list_deletes_no_tables() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = snapshot_bytes(&sample());
    FjallStore::open(dir.path())
        .unwrap()
        .install(&mut bytes.as_slice())
        .unwrap();
    let keyspace = dir
        .path()
        .join(format!("gen-2/keyspaces/{}", Space::Objects as usize + 1));
    let tables = || std::fs::read_dir(keyspace.join("tables")).unwrap().count();
    let current = std::fs::read(keyspace.join("current")).unwrap();
    let list = keyspace.join(format!("v{}", current[0]));
    let (intact, before) = (std::fs::read(&list).unwrap(), tables());
    for at in (0..intact.len()).step_by(41) {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        std::fs::write(&list, flipped).unwrap();
        let opened = FjallStore::open(dir.path()).map(drop);
        assert!(
            matches!(opened, Err(TableError::Damaged(_))),
            "{at}: {opened:?}"
        );
        assert_eq!(tables(), before);
    }
    std::fs::write(&list, intact).unwrap();
    assert!(
        FjallStore::open(dir.path())
            .unwrap()
            .read(|table| Ok(snapshot_bytes(table)))
            .unwrap()
            == bytes
    );
}

#[test]
fn journal_damage_before_flushed_data_is_not_treated_as_torn() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    for number in 0..9 {
        store.commit(row_in_each(&Space::ALL, number, 100)).unwrap();
    }
    store
        .commit(row_in_each(&[Space::State], 9, 9_000_000))
        .unwrap();
    let started = Instant::now();
    while store.unwritten_bytes() > 1 << 20 {
        assert!(
            started.elapsed() < Duration::from_secs(100),
            "the memtable was not flushed"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(store);
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(store.damage(), None);
    drop(store);
    let journal = dir.path().join("gen-1/0.jnl");
    let intact = std::fs::read(&journal).unwrap();
    // Corrupt the first batch, a later batch, and an item's tag.
    for at in [60, 3_000, 13] {
        let image = dir.path().join(format!("image-{at}"));
        std::fs::create_dir(&image).unwrap();
        copy(&dir.path().join("gen-1"), &image.join("gen-1"));
        std::fs::copy(dir.path().join("CURRENT"), image.join("CURRENT")).unwrap();
        let mut corrupted = intact.clone();
        corrupted[at] ^= 0x40;
        std::fs::write(image.join("gen-1/0.jnl"), corrupted).unwrap();
        let reason = FjallStore::open(&image).unwrap().damage();
        assert!(
            reason.is_some_and(|reason| reason.contains("rows are missing")),
            "at {at}"
        );
        assert!(
            FjallStore::open(&image).unwrap().damage().is_some(),
            "the damage is remembered after a restart"
        );
    }
}

#[test]
fn tables_are_verified_after_worker_failure() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    store
        .install(&mut snapshot_bytes(&sample()).as_slice())
        .unwrap();
    drop(store);
    let suspect_marker = dir.path().join("gen-2.doubted");
    std::fs::write(&suspect_marker, "").unwrap();
    assert_eq!(FjallStore::open(dir.path()).unwrap().damage(), None);
    assert!(!suspect_marker.exists());
    damage(dir.path(), Space::Released);
    std::fs::write(&suspect_marker, "").unwrap();
    assert!(FjallStore::open(dir.path()).unwrap().damage().is_some());
    assert!(!suspect_marker.exists());
}

#[test]
fn table_shrinks_after_half_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    let wait_for_flush = || {
        let started = Instant::now();
        while store.unwritten_bytes() > 1 << 20 {
            assert!(
                started.elapsed() < Duration::from_secs(100),
                "the memtable was not flushed"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    // A large row under the last key fills the memtable, and forces a flush.
    let (rows_each, last) = (1000_u64, u64::MAX);
    let is_removed = |key: u64| key.is_multiple_of(2);
    for remove in [false, true] {
        for first in (0..30 * rows_each).step_by(rows_each as usize) {
            let base = MemoryTable::default();
            let mut overlay = Overlay::new(&base);
            for key in first..first + rows_each {
                let mut value = vec![0; 1000];
                rand::fill(&mut value[..]);
                match remove {
                    false => overlay.put(Space::Objects, key.to_be_bytes().to_vec(), value),
                    true if is_removed(key) => overlay.remove(Space::Objects, &key.to_be_bytes()),
                    true => {}
                }
            }
            store.commit(overlay.into_changes()).unwrap();
        }
        store
            .commit(row_in_each(&[Space::Objects], last, 9_000_000))
            .unwrap();
        wait_for_flush();
    }
    let view = store.freeze().unwrap();
    let before = rows(&*view, Space::Objects, &[]);
    assert_eq!(before.len() as u64, 15 * rows_each + 1);
    drop(view);
    let thresholds = CompactionThresholds {
        tombstones: 1000,
        level_bytes: 1 << 20,
        free_bytes: 1 << 30,
    };
    let full = CompactionThresholds {
        free_bytes: 1 << 20,
        ..thresholds
    };
    assert!(
        !store.compact_deleted(&full).unwrap(),
        "not enough free space for the merge"
    );
    let (started, mut merged, mut idle_rounds) = (Instant::now(), 0, 0);
    // Keep trying for a while, since nothing is merged during fjall's own compactions.
    while idle_rounds < 20 {
        if store.compact_deleted(&thresholds).unwrap() {
            (merged, idle_rounds) = (merged + 1, 0);
        } else {
            idle_rounds += 1;
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(
            started.elapsed() < Duration::from_secs(100),
            "compaction does not finish"
        );
    }
    assert!(merged > 0);
    assert!(
        store
            .read(|table| Ok(rows(table, Space::Objects, &[])))
            .unwrap()
            == before
    );
    drop(store);
    // Reopening deletes the obsolete files.
    let store = FjallStore::open(dir.path()).unwrap();
    assert!(
        store
            .read(|table| Ok(rows(table, Space::Objects, &[])))
            .unwrap()
            == before
    );
    let tables = dir.path().join(format!(
        "gen-1/keyspaces/{}/tables",
        Space::Objects as usize + 1
    ));
    let bytes: u64 = std::fs::read_dir(tables)
        .unwrap()
        .map(|table| table.unwrap().metadata().unwrap().len())
        .sum();
    assert!(
        bytes < 30_000_000,
        "{bytes} bytes for 15 MB of rows, plus one row of 9 MB"
    );
}
