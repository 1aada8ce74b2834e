//! Runs openraft's storage test suite on the log store and state machine. The suite runs once for
//! metadata group 0, which stores its tables in sled. It runs again for another group, which stores
//! them in fjall. The `reopened` module adds tests of restarts, and of the log reads that a leader
//! makes to replicate entries.

use crate::raft::{GroupTables, StateMachine};
use crate::raft_types::{StorageError, TypeConfig};
use crate::store::{LogDatabase, LogStore, Writer};
use crate::table::{FjallStore, SledStore};
use openraft::testing::{StoreBuilder, Suite};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;
use tenfour_types::MetaGroupId;

struct TestStoreBuilder {
    group_id: u16,
}

pub(super) fn open_stores(dir: &Path, group_id: u16) -> (LogStore, StateMachine) {
    let database = Arc::new(LogDatabase::open(&dir.join("log")).unwrap());
    let loaded_log = database
        .recover_logs()
        .unwrap()
        .remove(&group_id)
        .unwrap_or_default();
    let writer = Writer::start(Arc::clone(&database)).unwrap();
    let tables = if group_id == 0 {
        let (sled_db, sync_file) = database.sled_handle_and_sync_fn();
        GroupTables::Cluster(SledStore::open(sled_db, "cluster", sync_file).unwrap())
    } else {
        GroupTables::Index(FjallStore::open(&dir.join("tables")).unwrap())
    };
    let state_machine = StateMachine::open(MetaGroupId(group_id), tables, dir).unwrap();
    (
        LogStore::new(group_id, database, writer, loaded_log),
        state_machine,
    )
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError> {
        // Prefer tmpfs: the suite opens a hundred stores, and durability is tested elsewhere.
        let dir = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let (log, state_machine) = open_stores(dir.path(), self.group_id);
        Ok((dir, log, state_machine))
    }
}

#[test]
fn openraft_suite_passes_for_object_metadata_group() {
    Suite::test_all(TestStoreBuilder { group_id: 1 }).unwrap();
}

#[test]
fn openraft_suite_passes_for_group_0() {
    Suite::test_all(TestStoreBuilder { group_id: 0 }).unwrap();
}

mod reopened {
    use super::open_stores;
    use crate::raft_types::{BatchBuilder, Entry, LogId, Vote};
    use crate::store::{LogDatabase, LogStore, StoreError};
    use openraft::entry::EntryPayload;
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
    use openraft::{RaftLogReader, StorageHelper};
    use std::path::Path;
    use tenfour_types::limits::MESSAGE_BYTES_MAX;

    fn log_id(index: u64) -> LogId {
        LogId::new(openraft::CommittedLeaderId::new(3, 1), index)
    }

    fn entry(index: u64, payload_bytes: usize) -> Entry {
        let mut batch = BatchBuilder::new();
        assert!(batch.try_push(&vec![index as u8; payload_bytes]));
        Entry {
            log_id: log_id(index),
            payload: EntryPayload::Normal(batch.build()),
        }
    }

    /// Saves a vote, appends entries 0 to 19, purges entries 0 to 4, and truncates entries 15 to
    /// 19.
    async fn populate_log(dir: &Path) {
        let (mut log, _state_machine) = open_stores(dir, 1);
        log.save_vote(&Vote::new(3, 1)).await.unwrap();
        log.blocking_append((0..20).map(|index| entry(index, 40_000)))
            .await
            .unwrap();
        log.purge(log_id(4)).await.unwrap();
        log.truncate(log_id(15)).await.unwrap();
    }

    async fn log_bounds(log: &mut LogStore) -> (Option<LogId>, Option<LogId>) {
        let state = log.get_log_state().await.unwrap();
        (state.last_purged_log_id, state.last_log_id)
    }

    #[tokio::test]
    async fn restarted_leader_keeps_vote_but_not_leadership() {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, state_machine) = open_stores(dir.path(), 1);
        log.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
        assert_eq!(
            log.read_vote().await.unwrap(),
            Some(Vote::new_committed(3, 1))
        );
        drop((log, state_machine));
        wait_for_database_unlock(dir.path()).await;
        let (mut log, _state_machine) = open_stores(dir.path(), 1);
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
    }

    #[tokio::test]
    async fn log_survives_reopen() {
        let dir = tempfile::tempdir().unwrap();
        populate_log(dir.path()).await;
        wait_for_database_unlock(dir.path()).await;
        let (mut log, _state_machine) = open_stores(dir.path(), 1);
        assert_eq!(
            log_bounds(&mut log).await,
            (Some(log_id(4)), Some(log_id(14)))
        );
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
        let entries = log.try_get_log_entries(0..100).await.unwrap();
        assert_eq!(
            entries,
            (5..15)
                .map(|index| entry(index, 40_000))
                .collect::<Vec<_>>()
        );
        let limited_entries = log.limited_get_log_entries(5, 15).await.unwrap();
        assert!(!limited_entries.is_empty() && limited_entries.len() <= 10);
    }

    #[tokio::test]
    async fn loss_of_last_log_entries_is_detected_on_load() {
        let dir = tempfile::tempdir().unwrap();
        populate_log(dir.path()).await;
        wait_for_database_unlock(dir.path()).await;
        let database = LogDatabase::open(&dir.path().join("log")).unwrap();
        database.remove_entries(1, 14, u64::MAX).unwrap();
        let error = database.recover_logs().err().unwrap();
        assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
    }

    #[tokio::test]
    async fn log_survives_crash_during_snapshot_install() {
        let dir = tempfile::tempdir().unwrap();
        populate_log(dir.path()).await;
        for completes_installation in [false, true] {
            wait_for_database_unlock(dir.path()).await;
            let (mut log, mut state_machine) = open_stores(dir.path(), 1);
            assert_eq!(
                log_bounds(&mut log).await,
                (Some(log_id(4)), Some(log_id(14)))
            );
            // openraft purges without waiting for the snapshot to be installed.
            log.purge(log_id(50)).await.unwrap();
            assert_eq!(
                log_bounds(&mut log).await,
                (Some(log_id(50)), Some(log_id(50)))
            );
            if completes_installation {
                state_machine
                    .apply([Entry {
                        log_id: log_id(50),
                        payload: EntryPayload::Blank,
                    }])
                    .await
                    .unwrap();
            }
        }
        wait_for_database_unlock(dir.path()).await;
        let (mut log, mut state_machine) = open_stores(dir.path(), 1);
        assert_eq!(
            log_bounds(&mut log).await,
            (Some(log_id(4)), Some(log_id(14)))
        );
        StorageHelper::new(&mut log, &mut state_machine)
            .get_initial_state()
            .await
            .unwrap();
        log.blocking_append([entry(51, 1)]).await.unwrap();
        drop((log, state_machine));
        wait_for_database_unlock(dir.path()).await;
        let (mut log, _state_machine) = open_stores(dir.path(), 1);
        assert_eq!(
            log_bounds(&mut log).await,
            (Some(log_id(50)), Some(log_id(51)))
        );
    }

    #[tokio::test]
    async fn copied_state_machine_discards_conflicting_log() {
        let last_applied = LogId::new(openraft::CommittedLeaderId::new(2, 1), 15);
        for end_index in [10, 20] {
            let dir = tempfile::tempdir().unwrap();
            let (mut log, _state_machine) = open_stores(dir.path(), 1);
            log.blocking_append((0..end_index).map(|index| entry(index, 100)))
                .await
                .unwrap();
            log.reconcile_with_copied_tables(Some(last_applied))
                .await
                .unwrap();
            assert_eq!(
                log_bounds(&mut log).await,
                (Some(last_applied), Some(last_applied))
            );
            log.blocking_append([entry(16, 100)]).await.unwrap();
            assert_eq!(
                log.try_get_log_entries(0..100).await.unwrap(),
                [entry(16, 100)]
            );
        }
    }

    #[tokio::test]
    async fn replication_read_across_cache_boundary_fits_in_one_message() {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _state_machine) = open_stores(dir.path(), 1);
        log.blocking_append((0..12).map(|index| entry(index, 1_040_000)))
            .await
            .unwrap();
        // This append evicts the oldest entries from the cache.
        log.blocking_append([entry(12, 1)]).await.unwrap();
        for start_index in 0..12 {
            let entries = log.limited_get_log_entries(start_index, 13).await.unwrap();
            let encoded_len = postcard::to_stdvec(&entries).unwrap().len();
            assert!(
                encoded_len < MESSAGE_BYTES_MAX,
                "a read from index {start_index} returned {encoded_len} bytes"
            );
        }
    }

    #[tokio::test]
    async fn replication_read_is_contiguous_or_empty() {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _state_machine) = open_stores(dir.path(), 1);
        log.blocking_append((0..20).map(|index| entry(index, 100)))
            .await
            .unwrap();
        let mut reader = log.get_log_reader().await;
        log.purge(log_id(4)).await.unwrap();
        assert_eq!(
            reader.limited_get_log_entries(3, 15).await.unwrap(),
            [],
            "a range that starts with purged entries should return nothing"
        );
        assert_eq!(
            reader.limited_get_log_entries(5, 7).await.unwrap(),
            [entry(5, 100), entry(6, 100)]
        );
        // A new leader replaces the entries from index 15 on.
        log.truncate(log_id(15)).await.unwrap();
        log.blocking_append((15..20).map(|index| entry(index, 200)))
            .await
            .unwrap();
        assert_eq!(
            reader.limited_get_log_entries(17, 20).await.unwrap(),
            [],
            "a reader created before the truncation should return nothing"
        );
        let mut reader = log.get_log_reader().await;
        assert_eq!(
            reader.limited_get_log_entries(19, 20).await.unwrap(),
            [entry(19, 200)]
        );
    }

    /// Waits until the writer thread has released the database, which it does shortly after the
    /// last handle is dropped.
    async fn wait_for_database_unlock(dir: &Path) {
        for _ in 0..200 {
            if LogDatabase::open(&dir.join("log")).is_ok() {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        panic!("timed out waiting for the database lock to be released");
    }
}
