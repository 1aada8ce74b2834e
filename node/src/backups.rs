//! Deletes the shards of obsolete metadata backups from this node's disks.
//!
//! Metadata group 0 keeps the list of backups, and decides which of them to retain. A backup,
//! complete or not, is obsolete if it is not retained and a newer backup has completed.
//!
//! A backup that is unknown to group 0 is kept. That backup may have started after this node
//! fetched the list, or it may date from before the metadata was restored or reinitialised.
//!
//! After a restore, the earlier backups are protected until an operator confirms the restored
//! metadata with `tenfour admin collect resume`. Until then, only backups that started since the
//! restore can be deleted.

use crate::OpenDisks;
use crate::store::{CopyPage, DiskStore, RecordMemory, ShardKey};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::BackupSeries;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::backup::chunk_stripe_id;
use tenfour_metadata_client::jobs::BackgroundTask;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::limits::DIGEST_BYTES;
use tenfour_types::{Digest, DiskId, Scaled, ShardIndex};
use tokio::sync::watch;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Number of shards read from a disk's shard index at a time.
const SHARDS_PER_SCAN_PAGE: usize = 1024;

/// Deletes obsolete backups from the disks.
pub(crate) async fn remove_forever(open_disks: watch::Receiver<OpenDisks>, metadata: Metadata) {
    let mut removal_tasks = RemovalTasks::new();
    loop {
        sleep(POLL_INTERVAL.scaled()).await;
        let Some(backup_series) = fetch_backup_series(&metadata).await else {
            continue;
        };
        let last_backup_before_restore = metadata
            .cluster_query(queries::BackupsBeforeRestore)
            .await
            .ok()
            .flatten();
        if let Ok(Some(state_mark)) = metadata.cluster_query(queries::StateMark).await {
            start_removals(
                &open_disks.borrow(),
                &mut removal_tasks,
                backup_series,
                state_mark.id,
                last_backup_before_restore,
            );
        }
    }
}

/// Fetches the list of backups from metadata group 0. Below cluster feature level 3, falls back to
/// the older `Backups` query. The older query is enough there, because incremental and concurrent
/// backups require level 3.
async fn fetch_backup_series(metadata: &Metadata) -> Option<BackupSeries> {
    match metadata.cluster_query(queries::BackupSeries).await {
        Ok(backup_series) => Some(backup_series),
        Err(MetadataError::FeatureLevelTooLow { .. }) => {
            match metadata.cluster_query(queries::Backups).await {
                Ok(backups) => Some(BackupSeries {
                    backups,
                    ..BackupSeries::default()
                }),
                _ => None,
            }
        }
        _ => None,
    }
}

/// Removal tasks in progress, one per disk, so that a hung disk does not block the others.
type RemovalTasks = HashMap<DiskId, BackgroundTask<usize>>;

/// Starts a removal task on each disk that has none running.
fn start_removals<M: RecordMemory>(
    disks: &HashMap<DiskId, Arc<DiskStore<M>>>,
    removal_tasks: &mut RemovalTasks,
    backup_series: BackupSeries,
    metadata_state_id: u128,
    last_backup_before_restore: Option<u64>,
) {
    removal_tasks.retain(|_, task| !task.is_finished());
    let backup_series = Arc::new(backup_series);
    for (disk_id, store) in disks {
        let store = Arc::clone(store);
        let backup_series = Arc::clone(&backup_series);
        let removal = async move {
            remove_obsolete_backups(
                &store,
                &backup_series,
                metadata_state_id,
                last_backup_before_restore,
            )
            .await
        };
        removal_tasks
            .entry(*disk_id)
            .or_insert_with(|| BackgroundTask::spawn(removal));
    }
}

/// Deletes the disk's shards of obsolete backups, and returns the number deleted.
///
/// `metadata_state_id` is a random id that changes when the metadata is restored or reinitialised.
/// Each disk stores the state id that it last accepted. If the two ids match, every obsolete backup
/// is deleted. If they differ, an obsolete backup is deleted only if its number is above
/// `last_backup_before_restore`. Nothing is deleted if they differ and `last_backup_before_restore`
/// is `None`.
///
/// The ids are compared because a reinitialised metadata service numbers its backups from 1 again.
/// That could make the backups of the lost metadata look obsolete.
async fn remove_obsolete_backups<M: RecordMemory>(
    store: &Arc<DiskStore<M>>,
    backup_series: &BackupSeries,
    metadata_state_id: u128,
    last_backup_before_restore: Option<u64>,
) -> usize {
    let stored_incarnation = store.run_blocking(DiskStore::metadata_incarnation).await;
    let is_metadata_trusted = matches!(stored_incarnation, Ok(Ok(Some(stored_incarnation))) if stored_incarnation.state_mark == metadata_state_id);
    let Some(last_protected_backup_number) = (if is_metadata_trusted {
        Some(0)
    } else {
        last_backup_before_restore
    }) else {
        return 0;
    };
    let is_obsolete = |backup_number| {
        backup_number > last_protected_backup_number && backup_series.is_obsolete(backup_number)
    };
    let first_backup_shard_key = |index| ShardKey {
        stripe: chunk_stripe_id(0, 0),
        index,
        digest: Digest([0; DIGEST_BYTES]),
    };
    let mut cursor = ShardIndex::new(0).map(first_backup_shard_key);
    let mut removed_count = 0;
    loop {
        let page_result = store
            .run_blocking(move |store| store.list_copies(cursor, SHARDS_PER_SCAN_PAGE))
            .await;
        let Ok(Ok(CopyPage {
            copies,
            next_cursor,
        })) = page_result
        else {
            break;
        };
        let keys = copies.into_iter().map(|copy| copy.key);
        let obsolete_keys =
            keys.filter(|key| key.stripe.is_backup() && is_obsolete(key.stripe.lease.0));
        let obsolete_keys: Vec<ShardKey> = obsolete_keys.collect();
        if !obsolete_keys.is_empty() {
            let obsolete_count = obsolete_keys.len();
            let mut damaged_keys = obsolete_keys.clone();
            damaged_keys.retain(|key| store.is_marked_damaged(key));
            if let Err(error) = store.delete_async(obsolete_keys).await {
                tracing::warn!(
                    target_id = %store.id(),
                    %error,
                    "failed to delete the shards of an obsolete metadata backup; will retry"
                );
                break;
            }
            removed_count += obsolete_count;
            for key in damaged_keys {
                // Ignore errors: if the disk is failing, its store reports that itself.
                let _ = store
                    .run_blocking(move |store| store.mark_unreferenced(&key))
                    .await;
            }
        }
        cursor = next_cursor;
        if cursor.is_none() {
            break;
        }
    }
    removed_count
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::disk::{AlignedBuffer, Faults, FaultyDisk};
    use crate::store::{DiskSettings, MetadataIncarnation, VerifiedRecord};
    use std::collections::BTreeMap;
    use tenfour_erasure::{block_sums, crc64};
    use tenfour_metadata_client::api::{BackupCatalog, BackupInfo};
    use tenfour_types::record::{ShardHeader, payload_offset_bytes, record_bytes, shard_digest};
    use tenfour_types::{ClusterId, Epoch, NodeId};

    pub(crate) const SETTINGS: DiskSettings = DiskSettings {
        cluster: ClusterId([9; 16]),
        node: NodeId(3),
        disk_id: DiskId(7),
        capacity_bytes: 16 << 20,
        segment_bytes: 1 << 20,
    };

    /// Builds the on-disk record of one shard of the given backup.
    fn backup_shard_record(backup_number: u64) -> VerifiedRecord<AlignedBuffer> {
        let payload = [7; 4096];
        let stripe = chunk_stripe_id(backup_number, 0);
        let checksums = block_sums(&payload);
        let index = ShardIndex::new(3).unwrap();
        let digest = shard_digest(stripe, index, 4096, &checksums);
        let header = ShardHeader {
            stripe,
            index,
            payload_bytes: 4096,
            epoch: Epoch(1),
            disk: DiskId(7),
            digest,
        };
        let mut buffer = AlignedBuffer::zeroed(record_bytes(4096));
        let payload_offset = payload_offset_bytes(4096);
        assert!(header.write(&checksums, crc64, &mut buffer[..payload_offset]));
        buffer[payload_offset..payload_offset + 4096].copy_from_slice(&payload);
        VerifiedRecord::verify(buffer, payload_offset + 4096)
            .unwrap_or_else(|(_, error)| panic!("{error}"))
    }

    /// Creates a store on `disk` that holds four shards, one each for backups 2 to 5.
    pub(crate) async fn create_store(disk: FaultyDisk) -> Arc<DiskStore<AlignedBuffer>> {
        let store = Arc::new(DiskStore::create(disk, SETTINGS, Arc::new(|_| {})).unwrap());
        for backup_number in [2, 3, 4, 5] {
            store
                .store_async(backup_shard_record(backup_number))
                .await
                .unwrap();
        }
        store
    }

    /// Returns a backup list in which only backup 5 is retained.
    fn series_retaining_backup_5() -> BackupSeries {
        let newest_backup = BackupInfo {
            number: 5,
            taken_ms: 0,
            bytes: 0,
            applied_indexes: Vec::new(),
        };
        BackupSeries {
            backups: BackupCatalog {
                last_started_number: 5,
                retained: vec![newest_backup],
            },
            ..BackupSeries::default()
        }
    }

    #[tokio::test]
    async fn hung_disk_does_not_block_removal_on_others() {
        let dir = tempfile::tempdir().unwrap();
        let [hung_disk, healthy_disk] =
            ["hangs", "free"].map(|name| FaultyDisk::new(&dir.path().join(name)));
        let disks: HashMap<_, _> = [
            (DiskId(1), create_store(hung_disk.clone()).await),
            (DiskId(2), create_store(healthy_disk).await),
        ]
        .into();
        hung_disk.set_faults(Faults {
            flush_delay: Duration::from_secs(100),
            ..Faults::default()
        });
        let mut removal_tasks = RemovalTasks::new();
        for _ in 0..2 {
            start_removals(
                &disks,
                &mut removal_tasks,
                series_retaining_backup_5(),
                1,
                Some(0),
            );
            while !removal_tasks[&DiskId(2)].is_finished() {
                sleep(Duration::from_millis(10)).await;
            }
        }
        let remaining_shard_counts = [1, 2].map(|id| disks[&DiskId(id)].status().shards);
        assert_eq!(
            (
                remaining_shard_counts,
                removal_tasks[&DiskId(1)].is_finished()
            ),
            ([4, 1], false)
        );
        hung_disk.set_faults(Faults::default());
        assert_eq!(
            removal_tasks
                .get_mut(&DiskId(1))
                .unwrap()
                .join()
                .await
                .unwrap(),
            3
        );
    }

    #[tokio::test]
    async fn backups_are_removed_only_for_trusted_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let store = create_store(FaultyDisk::new(dir.path())).await;
        let mut backup_series = series_retaining_backup_5();
        assert_eq!(
            remove_obsolete_backups(&store, &backup_series, 1, None).await,
            0,
            "nothing should be removed while the disk has stored no metadata state id"
        );
        store
            .save_metadata_incarnation(&MetadataIncarnation {
                state_mark: 2,
                applied_indexes: BTreeMap::new(),
            })
            .unwrap();
        assert_eq!(
            remove_obsolete_backups(&store, &backup_series, 1, None).await,
            0,
            "nothing should be removed while the disk stores a different metadata state id"
        );
        assert_eq!(
            remove_obsolete_backups(&store, &backup_series, 1, Some(3)).await,
            1,
            "obsolete backups started after the restore should be removed"
        );
        backup_series.full_backups.last_started_number = 3;
        assert_eq!(
            remove_obsolete_backups(&store, &backup_series, 2, Some(3)).await,
            1,
            "a full backup in progress should be kept"
        );
        backup_series.full_backups.last_started_number = 6;
        assert_eq!(
            remove_obsolete_backups(&store, &backup_series, 2, Some(3)).await,
            1
        );
        assert_eq!(
            remove_obsolete_backups(&store, &backup_series, 2, Some(3)).await,
            0
        );
    }
}
