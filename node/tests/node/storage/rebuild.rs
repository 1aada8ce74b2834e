//! Tests that damage anywhere in the shard index files causes an index rebuild, whether it is found
//! at startup or by a later read. The disk must stay in service, and no shard may be lost.
//!
//! The index is stored in fjall, an LSM key-value store.

use super::{SEGMENT_BYTES, SMALL_SHARD_BYTES, store_when_space_is_free};
use crate::damaged::{
    flip_bytes, flush_memtables, list_files, retry_until_rebuilt, retry_while_overloaded,
};
use crate::support::{
    DiskFixture, TestStore, create_disk_store, delete_keys, fetch_and_check, open_disk_store,
    recv_with_timeout, shard_key, start_shard_write, store, test_disk_settings,
};
use tenfour_node::store::DiskSettings;
use tenfour_types::shard_service::ShardError;

const DISK_SETTINGS: fn() -> DiskSettings = || test_disk_settings(SEGMENT_BYTES, 40);
/// Stores shards and deletes some of them, reopening the store several times so that the index gets
/// several checkpoints. Returns the numbers of the remaining shards and of the deleted shards.
fn populate_disk(fixture: &mut DiskFixture) -> (Vec<u64>, Vec<u64>) {
    let disk_store = create_disk_store(fixture.disk.clone(), DISK_SETTINGS()).unwrap();
    let mut present_shard_numbers = Vec::new();
    let mut deleted_shard_numbers = Vec::new();
    let mut disk_store = Some(disk_store);
    for batch_index in 0..3 {
        let batch_store = disk_store
            .take()
            .unwrap_or_else(|| open_disk_store(fixture.disk.clone(), DISK_SETTINGS()).unwrap());
        let shard_numbers = batch_index * 100..(batch_index + 1) * 100;
        let result_receivers: Vec<_> = shard_numbers
            .clone()
            .map(|number| start_shard_write(&batch_store, number, SMALL_SHARD_BYTES))
            .collect();
        assert!(
            result_receivers
                .iter()
                .all(|receiver| recv_with_timeout(receiver) == Ok(()))
        );
        let (shards_to_keep, shards_to_delete): (Vec<u64>, Vec<u64>) =
            shard_numbers.partition(|number| number % 3 != 0);
        assert_eq!(
            delete_keys(
                &batch_store,
                shards_to_delete
                    .iter()
                    .map(|number| shard_key(*number, SMALL_SHARD_BYTES))
                    .collect()
            ),
            Ok(())
        );
        present_shard_numbers.extend(shards_to_keep);
        deleted_shard_numbers.extend(shards_to_delete);
        drop(batch_store);
        flush_memtables(&fixture.index_dir(), &["rows", "meta"]).unwrap();
    }
    (present_shard_numbers, deleted_shard_numbers)
}

fn assert_shards_after_rebuild(
    disk_store: &TestStore,
    present_shard_numbers: &[u64],
    deleted_shard_numbers: &[u64],
    label: &str,
) {
    for shard_number in present_shard_numbers {
        assert_eq!(
            retry_until_rebuilt(disk_store, || fetch_and_check(
                disk_store,
                *shard_number,
                SMALL_SHARD_BYTES
            )),
            Ok(()),
            "{label}: {shard_number}"
        );
    }
    for shard_number in deleted_shard_numbers {
        assert_eq!(
            retry_until_rebuilt(disk_store, || fetch_and_check(
                disk_store,
                *shard_number,
                SMALL_SHARD_BYTES
            )),
            Err(ShardError::NotFound),
            "{label}: {shard_number}"
        );
    }
    let listed_count = retry_until_rebuilt(disk_store, || disk_store.list_copies(None, 1000))
        .unwrap()
        .copies
        .len();
    assert_eq!(
        (listed_count, disk_store.status().shards),
        (
            present_shard_numbers.len(),
            present_shard_numbers.len() as u64
        ),
        "{label}"
    );
    assert!(
        disk_store.status().healthy && disk_store.poison_reason().is_none(),
        "{label}"
    );
}

#[test]
fn index_damaged_anywhere_is_rebuilt() {
    let mut fixture = DiskFixture::new();
    let (present_shard_numbers, deleted_shard_numbers) = populate_disk(&mut fixture);
    let intact_index_dir = fixture.index_dir();
    for path in list_files(&intact_index_dir) {
        let relative_path = path.strip_prefix(&intact_index_dir).unwrap().to_owned();
        let file_bytes = path.metadata().unwrap().len();
        // Also corrupt the section count that follows the `TOC!` marker in each fjall table file.
        // fjall uses that count as an allocation size.
        let toc_marker_offset = std::fs::read(&path)
            .unwrap()
            .windows(4)
            .rposition(|window| window == b"TOC!");
        let section_count_offset = toc_marker_offset.map(|offset| offset as u64 + 4);
        let offsets = [0, file_bytes / 2, file_bytes.saturating_sub(16)]
            .into_iter()
            .chain(section_count_offset);
        for offset in offsets.filter(|offset| *offset < file_bytes) {
            let label = format!("{} at {offset} of {file_bytes}", relative_path.display());
            println!("{label}");
            fixture.cut_power(0, Some(&intact_index_dir));
            flip_bytes(&fixture.index_dir().join(&relative_path), offset);
            let disk_store = open_disk_store(fixture.disk.clone(), DISK_SETTINGS())
                .unwrap_or_else(|error| panic!("{label}: {error}"));
            assert_shards_after_rebuild(
                &disk_store,
                &present_shard_numbers,
                &deleted_shard_numbers,
                &label,
            );
            assert_eq!(
                store(&disk_store, 1000, SMALL_SHARD_BYTES),
                Ok(()),
                "{label}"
            );
            assert_eq!(
                delete_keys(&disk_store, vec![shard_key(1000, SMALL_SHARD_BYTES)]),
                Ok(()),
                "{label}"
            );
        }
    }
}

#[test]
fn index_damaged_at_runtime_recovers_automatically() {
    let mut fixture = DiskFixture::new();
    let (mut present_shard_numbers, deleted_shard_numbers) = populate_disk(&mut fixture);
    let disk_store = open_disk_store(fixture.disk.clone(), DISK_SETTINGS()).unwrap();
    // Create state that exists only in memory, and must survive the rebuild. Mark one shard as
    // missing, and store another shard that no checkpoint covers.
    disk_store.mark_missing(shard_key(5000, SMALL_SHARD_BYTES));
    assert_eq!(store(&disk_store, 2000, SMALL_SHARD_BYTES), Ok(()));
    present_shard_numbers.push(2000);
    for path in list_files(&fixture.index_dir().join("keyspaces")) {
        let file_bytes = path.metadata().unwrap().len();
        (0..file_bytes)
            .step_by(64)
            .for_each(|offset| flip_bytes(&path, offset));
    }
    let fetch_results =
        (0..300).map(|number| fetch_and_check(&disk_store, number, SMALL_SHARD_BYTES));
    assert!(
        fetch_results
            .into_iter()
            .any(|result| result == Err(ShardError::Overloaded)),
        "the index damage was not detected"
    );
    assert_shards_after_rebuild(
        &disk_store,
        &present_shard_numbers,
        &deleted_shard_numbers,
        "rebuilt",
    );
    assert_eq!(
        disk_store.damaged_keys(),
        [shard_key(5000, SMALL_SHARD_BYTES)]
    );
    assert_eq!(
        retry_while_overloaded(|| store(&disk_store, 2001, SMALL_SHARD_BYTES)),
        Ok(())
    );
    assert_eq!(
        retry_while_overloaded(|| delete_keys(
            &disk_store,
            vec![shard_key(2001, SMALL_SHARD_BYTES)]
        )),
        Ok(())
    );
    drop(disk_store);
    let disk_store = open_disk_store(fixture.disk.clone(), DISK_SETTINGS()).unwrap();
    assert_shards_after_rebuild(
        &disk_store,
        &present_shard_numbers,
        &deleted_shard_numbers,
        "after reopening",
    );
}

#[test]
fn losing_segment_summaries_in_fjall_journal_loses_no_shard() {
    let mut fixture = DiskFixture::new();
    let disk_settings = test_disk_settings(SEGMENT_BYTES, 8);
    let disk_store = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    (0..20).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    drop(disk_store);
    flush_memtables(&fixture.index_dir(), &["rows", "meta"]).unwrap();
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    (20..60).for_each(|number| assert_eq!(store(&disk_store, number, SMALL_SHARD_BYTES), Ok(())));
    drop(disk_store);
    // The index holds shard locations in its `rows` keyspace, and per-segment counts of live data
    // (summaries) in `meta`. Flush only `rows` to a table file. The newest summaries then exist
    // only in fjall's journal.
    flush_memtables(&fixture.index_dir(), &["rows"]).unwrap();
    let index_dir = fixture.index_dir();
    let journal_path = list_files(&index_dir)
        .into_iter()
        .find(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    let journal_path = journal_path.expect("the index must have a journal file");
    let journal_bytes = journal_path.metadata().unwrap().len();
    (0..journal_bytes.min(64))
        .step_by(16)
        .for_each(|offset| flip_bytes(&journal_path, offset));
    fixture.cut_power(0, Some(&index_dir));
    let disk_store = open_disk_store(fixture.disk.clone(), disk_settings).unwrap();
    assert_eq!(disk_store.status().shards, 60);
    // Fill the disk, so that any segment wrongly counted as empty is recycled.
    let stored_count = (100..400)
        .take_while(|number| store_when_space_is_free(&disk_store, *number) == Ok(()))
        .count();
    assert!(stored_count > 50);
    assert!(
        (0..60).all(|number| fetch_and_check(&disk_store, number, SMALL_SHARD_BYTES) == Ok(()))
    );
}
