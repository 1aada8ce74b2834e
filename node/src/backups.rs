//! Deletes the shards of obsolete metadata backups, complete or not, that a later backup has
//! superseded.
//!
//! The cluster configuration group (group 0) decides which backups are retained. A backup unknown
//! to that group is either newer or from another incarnation of the cluster, and is kept. After a
//! restore that no operator has confirmed yet, only backups started after the restore are deleted.

use crate::OpenDisks;
use crate::background::BackgroundTask;
use crate::store::{DiskStore, Page, RecordMemory, ShardKey};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::{BackupSeries, ClusterQuery, ClusterResponse};
use tenfour_metadata_client::backup::chunk_stripe_id;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::limits::DIGEST_BYTES;
use tenfour_types::{Digest, DiskId, Scaled, ShardIndex};
use tokio::sync::watch;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Number of copies scanned and deleted per batch.
const BATCH_COPIES: usize = 1024;

/// Deletes obsolete backups in the background until dropped.
pub struct BackupRetention {
    _task: BackgroundTask,
}

impl BackupRetention {
    pub(crate) fn start(open_disks: watch::Receiver<OpenDisks>, metadata: Metadata) -> Self {
        let _task = BackgroundTask::spawn(async move {
            let mut removals = Removals::new();
            loop {
                sleep(POLL_INTERVAL.scaled()).await;
                let Some(series) = fetch_backup_series(&metadata).await else {
                    continue;
                };
                let last_before_restore = match metadata
                    .cluster_query(ClusterQuery::BackupsBeforeRestore)
                    .await
                {
                    Ok(ClusterResponse::BackupsBeforeRestore(backup_number)) => backup_number,
                    _ => None,
                };
                if let Ok(ClusterResponse::StateMark(Some(state_mark))) =
                    metadata.cluster_query(ClusterQuery::StateMark).await
                {
                    start_removals(
                        &open_disks.borrow(),
                        &mut removals,
                        series,
                        state_mark.mark,
                        last_before_restore,
                    );
                }
            }
        });
        Self { _task }
    }
}

/// Fetches the backup list from group 0. Below feature level 3, all backups are full and run one at
/// a time.
async fn fetch_backup_series(metadata: &Metadata) -> Option<BackupSeries> {
    match metadata.cluster_query(ClusterQuery::BackupSeries).await {
        Ok(ClusterResponse::BackupSeries(series)) => Some(series),
        Err(MetadataError::FeatureLevelTooLow { .. }) => {
            match metadata.cluster_query(ClusterQuery::Backups).await {
                Ok(ClusterResponse::Backups(backups)) => Some(BackupSeries {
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
type Removals = HashMap<DiskId, BackgroundTask<usize>>;

/// Starts a removal task on each disk that has none running.
fn start_removals<M: RecordMemory>(
    disks: &HashMap<DiskId, Arc<DiskStore<M>>>,
    removals: &mut Removals,
    backups: BackupSeries,
    state_mark: u128,
    last_before_restore: Option<u64>,
) {
    removals.retain(|_, removal| !removal.is_finished());
    let backups = Arc::new(backups);
    for (id, store) in disks {
        let (store, backups) = (Arc::clone(store), Arc::clone(&backups));
        let removal =
            async move { remove_obsolete(&store, &backups, state_mark, last_before_restore).await };
        removals
            .entry(*id)
            .or_insert_with(|| BackgroundTask::spawn(removal));
    }
}

/// Deletes all copies of obsolete backups, and returns their number. If the disk does not know this
/// metadata incarnation, only backups numbered above `last_before_restore` are deleted, and none if
/// it is `None`. A reinitialised service numbers backups from 1, and would otherwise delete the
/// backups needed to restore the lost metadata.
async fn remove_obsolete<M: RecordMemory>(
    store: &Arc<DiskStore<M>>,
    backups: &BackupSeries,
    state_mark: u128,
    last_before_restore: Option<u64>,
) -> usize {
    let incarnation = store.run_blocking(DiskStore::metadata_incarnation).await;
    let is_known =
        matches!(incarnation, Ok(Ok(Some(incarnation))) if incarnation.mark == state_mark);
    let Some(keep_up_to) = (if is_known {
        Some(0)
    } else {
        last_before_restore
    }) else {
        return 0;
    };
    let is_obsolete = |backup| backup > keep_up_to && backups.is_obsolete(backup);
    let lowest_key = |index| ShardKey {
        stripe: chunk_stripe_id(0, 0),
        index,
        digest: Digest([0; DIGEST_BYTES]),
    };
    let mut cursor = ShardIndex::new(0).map(lowest_key);
    let mut removed_count = 0;
    loop {
        let page = store
            .run_blocking(move |store| store.copies(cursor, BATCH_COPIES))
            .await;
        let Ok(Ok(Page { copies, next })) = page else {
            break;
        };
        let keys = copies.into_iter().map(|copy| copy.key);
        let obsolete_keys =
            keys.filter(|key| key.stripe.is_backup() && is_obsolete(key.stripe.lease.0));
        let obsolete_keys: Vec<ShardKey> = obsolete_keys.collect();
        if !obsolete_keys.is_empty() {
            let count = obsolete_keys.len();
            if let Err(error) = store.delete_async(obsolete_keys).await {
                tracing::warn!(
                    target_id = %store.id(),
                    %error,
                    "failed to remove an old metadata backup; will retry"
                );
                break;
            }
            removed_count += count;
        }
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    removed_count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{AlignedBuffer, Faults, FaultyDisk};
    use crate::store::{DiskSettings, MetadataIncarnation, VerifiedRecord};
    use std::collections::BTreeMap;
    use tenfour_erasure::{block_sums, crc64};
    use tenfour_metadata_client::api::{BackupInfo, Backups};
    use tenfour_types::record::{ShardHeader, header_bytes, record_bytes, shard_digest};
    use tenfour_types::{ClusterId, Epoch, NodeId};

    /// Builds a shard of a backup's catalogue.
    fn backup_shard_record(backup: u64) -> VerifiedRecord<AlignedBuffer> {
        let (payload, stripe) = ([7; 4096], chunk_stripe_id(backup, 0));
        let (checksums, index) = (block_sums(&payload), ShardIndex::new(3).unwrap());
        let digest = shard_digest(stripe, index, 4096, &checksums);
        let header = ShardHeader {
            stripe,
            index,
            payload_bytes: 4096,
            epoch: Epoch(1),
            disk: DiskId(7),
            digest,
        };
        let mut memory = AlignedBuffer::zeroed(record_bytes(4096));
        let start = header_bytes(4096);
        assert!(header.write(&checksums, crc64, &mut memory[..start]));
        memory[start..start + 4096].copy_from_slice(&payload);
        VerifiedRecord::verify(memory, start + 4096).unwrap_or_else(|(_, error)| panic!("{error}"))
    }

    /// Creates a disk with one shard of each of backups 2 to 5.
    async fn create_store(disk: FaultyDisk) -> Arc<DiskStore<AlignedBuffer>> {
        let settings = DiskSettings {
            cluster: ClusterId([9; 16]),
            node: NodeId(3),
            disk_id: DiskId(7),
            capacity_bytes: 16 << 20,
            segment_bytes: 1 << 20,
        };
        let store = Arc::new(DiskStore::create(disk, settings, Arc::new(|_| {})).unwrap());
        for backup in [2, 3, 4, 5] {
            store
                .store_async(backup_shard_record(backup))
                .await
                .unwrap();
        }
        store
    }

    /// Returns a series in which only backup 5 is retained.
    fn backup_series() -> BackupSeries {
        let newest_backup = BackupInfo {
            number: 5,
            taken_ms: 0,
            bytes: 0,
            applied: Vec::new(),
        };
        BackupSeries {
            backups: Backups {
                last_started: 5,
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
        let mut removals = Removals::new();
        for _ in 0..2 {
            start_removals(&disks, &mut removals, backup_series(), 1, Some(0));
            while !removals[&DiskId(2)].is_finished() {
                sleep(Duration::from_millis(10)).await;
            }
        }
        let remaining_shards = [1, 2].map(|id| disks[&DiskId(id)].status().shards);
        assert_eq!(
            (remaining_shards, removals[&DiskId(1)].is_finished()),
            ([4, 1], false)
        );
        hung_disk.set_faults(Faults::default());
        assert_eq!(
            removals.get_mut(&DiskId(1)).unwrap().join().await.unwrap(),
            3
        );
    }

    #[tokio::test]
    async fn backups_are_removed_only_for_trusted_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let (store, mut backups) = (
            create_store(FaultyDisk::new(dir.path())).await,
            backup_series(),
        );
        assert_eq!(
            remove_obsolete(&store, &backups, 1, None).await,
            0,
            "the disk knows no metadata incarnation"
        );
        store
            .save_incarnation(&MetadataIncarnation {
                mark: 2,
                applied_indexes: BTreeMap::new(),
            })
            .unwrap();
        assert_eq!(
            remove_obsolete(&store, &backups, 1, None).await,
            0,
            "the disk knows a different incarnation"
        );
        assert_eq!(
            remove_obsolete(&store, &backups, 1, Some(3)).await,
            1,
            "backups started after the restore are removed"
        );
        backups.full.last_started = 3;
        assert_eq!(
            remove_obsolete(&store, &backups, 2, Some(3)).await,
            1,
            "a full backup in progress is kept"
        );
        backups.full.last_started = 6;
        assert_eq!(remove_obsolete(&store, &backups, 2, Some(3)).await, 1);
        assert_eq!(remove_obsolete(&store, &backups, 2, Some(3)).await, 0);
    }
}
