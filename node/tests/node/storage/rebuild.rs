//! Damage anywhere in the index files causes a rebuild, whether it is found at startup or by a
//! later read. Neither the disk nor any shard is lost.

use super::{SEGMENT, SMALL, store_when_space_is_free};
use crate::damaged::{after_rebuild, files, flip, flush, retry_while_busy};
use crate::support::{
    Fixture, TestTarget, create, delete, fetch, key, open, settings, start_store, store, wait,
};
use tenfour_node::store::TargetSettings;
use tenfour_types::shard_service::ShardError;

const SETTINGS: fn() -> TargetSettings = || settings(SEGMENT, 40);
/// Stores shards and deletes some, across several checkpoints. Returns the present and the deleted
/// ones.
fn populate(fixture: &mut Fixture) -> (Vec<u64>, Vec<u64>) {
    let target = create(fixture.disk.clone(), SETTINGS()).unwrap();
    let (mut present, mut deleted) = (Vec::new(), Vec::new());
    let mut target = Some(target);
    for part in 0..3 {
        let current = target
            .take()
            .unwrap_or_else(|| open(fixture.disk.clone(), SETTINGS()).unwrap());
        let numbers = part * 100..(part + 1) * 100;
        let responses: Vec<_> = numbers
            .clone()
            .map(|number| start_store(&current, number, SMALL))
            .collect();
        assert!(responses.iter().all(|response| wait(response) == Ok(())));
        let (kept, tombstoned): (Vec<u64>, Vec<u64>) = numbers.partition(|number| number % 3 != 0);
        assert_eq!(
            delete(
                &current,
                tombstoned
                    .iter()
                    .map(|number| key(*number, SMALL))
                    .collect()
            ),
            Ok(())
        );
        present.extend(kept);
        deleted.extend(tombstoned);
        drop(current);
        flush(&fixture.index_dir(), &["rows", "meta"]).unwrap();
    }
    (present, deleted)
}

fn assert_contents(target: &TestTarget, present: &[u64], deleted: &[u64], what: &str) {
    for number in present {
        assert_eq!(
            after_rebuild(target, || fetch(target, *number, SMALL)),
            Ok(()),
            "{what}: {number}"
        );
    }
    for number in deleted {
        assert_eq!(
            after_rebuild(target, || fetch(target, *number, SMALL)),
            Err(ShardError::NotFound),
            "{what}: {number}"
        );
    }
    let listed = after_rebuild(target, || target.copies(None, 1000))
        .unwrap()
        .copies
        .len();
    assert_eq!(
        (listed, target.status().shards),
        (present.len(), present.len() as u64),
        "{what}"
    );
    assert!(
        target.status().healthy && target.poison_reason().is_none(),
        "{what}"
    );
}

#[test]
fn index_damaged_anywhere_is_rebuilt() {
    let mut fixture = Fixture::new();
    let (present, deleted) = populate(&mut fixture);
    let intact = fixture.index_dir();
    for path in files(&intact) {
        let name = path.strip_prefix(&intact).unwrap().to_owned();
        let length = path.metadata().unwrap().len();
        // Also corrupt a table's section count, from which fjall sizes an allocation.
        let section_count_offset = std::fs::read(&path)
            .unwrap()
            .windows(4)
            .rposition(|window| window == b"TOC!");
        let section_count_offset = section_count_offset.map(|offset| offset as u64 + 4);
        let offsets = [0, length / 2, length.saturating_sub(16)]
            .into_iter()
            .chain(section_count_offset);
        for offset in offsets.filter(|offset| *offset < length) {
            let what = format!("{} at {offset} of {length}", name.display());
            println!("{what}");
            fixture.cut_power(0, Some(&intact));
            flip(&fixture.index_dir().join(&name), offset);
            let target = open(fixture.disk.clone(), SETTINGS())
                .unwrap_or_else(|error| panic!("{what}: {error}"));
            assert_contents(&target, &present, &deleted, &what);
            assert_eq!(store(&target, 1000, SMALL), Ok(()), "{what}");
            assert_eq!(delete(&target, vec![key(1000, SMALL)]), Ok(()), "{what}");
        }
    }
}

#[test]
fn index_damaged_at_runtime_recovers_automatically() {
    let mut fixture = Fixture::new();
    let (mut present, deleted) = populate(&mut fixture);
    let target = open(fixture.disk.clone(), SETTINGS()).unwrap();
    // State that exists only in memory: a shard marked missing, and rows that are not checkpointed.
    target.mark_missing(key(5000, SMALL));
    assert_eq!(store(&target, 2000, SMALL), Ok(()));
    present.push(2000);
    for path in files(&fixture.index_dir().join("keyspaces")) {
        let length = path.metadata().unwrap().len();
        (0..length)
            .step_by(64)
            .for_each(|offset| flip(&path, offset));
    }
    let results = (0..300).map(|number| fetch(&target, number, SMALL));
    assert!(
        results
            .into_iter()
            .any(|response| response == Err(ShardError::Overloaded)),
        "the damage was not detected"
    );
    assert_contents(&target, &present, &deleted, "rebuilt");
    assert_eq!(target.damaged(), [key(5000, SMALL)]);
    assert_eq!(retry_while_busy(|| store(&target, 2001, SMALL)), Ok(()));
    assert_eq!(
        retry_while_busy(|| delete(&target, vec![key(2001, SMALL)])),
        Ok(())
    );
    drop(target);
    let target = open(fixture.disk.clone(), SETTINGS()).unwrap();
    assert_contents(&target, &present, &deleted, "after reopening");
}

#[test]
fn journal_damage_affecting_only_counts_loses_no_shard() {
    let (mut fixture, config) = (Fixture::new(), settings(SEGMENT, 8));
    let target = create(fixture.disk.clone(), config).unwrap();
    (0..20).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    drop(target);
    flush(&fixture.index_dir(), &["rows", "meta"]).unwrap();
    let target = open(fixture.disk.clone(), config).unwrap();
    (20..60).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    drop(target);
    // Leave the rows in a table and their counts only in the journal, as happens when only one
    // keyspace is flushed.
    flush(&fixture.index_dir(), &["rows"]).unwrap();
    let index = fixture.index_dir();
    let journal = files(&index)
        .into_iter()
        .find(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    let journal = journal.expect("a journal");
    let journal_bytes = journal.metadata().unwrap().len();
    (0..journal_bytes.min(64))
        .step_by(16)
        .for_each(|offset| flip(&journal, offset));
    fixture.cut_power(0, Some(&index));
    let target = open(fixture.disk.clone(), config).unwrap();
    assert_eq!(target.status().shards, 60);
    // A segment wrongly counted as dead would now be recycled.
    let stored_count = (100..400)
        .take_while(|number| store_when_space_is_free(&target, *number) == Ok(()))
        .count();
    assert!(stored_count > 50);
    assert!((0..60).all(|number| fetch(&target, number, SMALL) == Ok(())));
}
