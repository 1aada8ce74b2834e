//! Deletes the shards of obsolete metadata backups, complete or not, that a later backup has
//! superseded.
//!
//! The cluster configuration group (group 0) decides which backups are retained. A backup unknown
//! to that group is either newer or from another incarnation of the cluster, and is kept. After a
//! restore that no operator has confirmed yet, only backups started after the restore are deleted.

use crate::Targets;
use crate::background::BackgroundTask;
use crate::store::{Page, RecordMemory, ShardKey, Target};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::{BackupSeries, ClusterQuery, ClusterResponse};
use tenfour_metadata_client::backup::chunk_stripe_id;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::limits::DIGEST_BYTES;
use tenfour_types::{Digest, Scaled, ShardIndex, TargetId};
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
    pub(crate) fn start(open_disks: watch::Receiver<Targets>, metadata: Metadata) -> Self {
        let _task = BackgroundTask::spawn(async move {
            let mut removals = Removals::new();
            loop {
                sleep(POLL_INTERVAL.scaled()).await;
                let Some(backups) = known_backups(&metadata).await else {
                    continue;
                };
                let before = match metadata.cluster_query(ClusterQuery::BackupsBefore).await {
                    Ok(ClusterResponse::BackupsBefore(before)) => before,
                    _ => None,
                };
                if let Ok(ClusterResponse::StateMark(Some(state_mark))) =
                    metadata.cluster_query(ClusterQuery::StateMark).await
                {
                    start_removals(
                        &open_disks.borrow(),
                        &mut removals,
                        backups,
                        state_mark.mark,
                        before,
                    );
                }
            }
        });
        Self { _task }
    }
}

/// Fetches the backup list from group 0. Below feature level 3, all backups are full and run one at
/// a time.
async fn known_backups(metadata: &Metadata) -> Option<BackupSeries> {
    match metadata.cluster_query(ClusterQuery::BackupSeries).await {
        Ok(ClusterResponse::BackupSeries(series)) => Some(series),
        Err(MetadataError::Level { .. }) => {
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
type Removals = HashMap<TargetId, BackgroundTask<usize>>;

/// Starts a removal task on each disk that has none running.
fn start_removals<M: RecordMemory>(
    targets: &HashMap<TargetId, Arc<Target<M>>>,
    removals: &mut Removals,
    backups: BackupSeries,
    mark: u128,
    before: Option<u64>,
) {
    removals.retain(|_, removal| !removal.is_finished());
    let backups = Arc::new(backups);
    for (id, target) in targets {
        let (target, backups) = (Arc::clone(target), Arc::clone(&backups));
        let remove = async move { remove_obsolete(&target, &backups, mark, before).await };
        removals
            .entry(*id)
            .or_insert_with(|| BackgroundTask::spawn(remove));
    }
}

/// Deletes all copies of obsolete backups, and returns their number. If the disk does not know this
/// metadata incarnation, only backups numbered above `last_before_restore` are deleted, and none if
/// it is `None`. A reinitialised service numbers backups from 1, and would otherwise delete the
/// backups needed to restore the lost metadata.
async fn remove_obsolete<M: RecordMemory>(
    target: &Arc<Target<M>>,
    backups: &BackupSeries,
    mark: u128,
    before: Option<u64>,
) -> usize {
    let incarnation = target.run_blocking(Target::metadata_incarnation).await;
    let is_known = matches!(incarnation, Ok(Ok(Some(incarnation))) if incarnation.mark == mark);
    let Some(keep_up_to) = (if is_known { Some(0) } else { before }) else {
        return 0;
    };
    let is_obsolete = |backup| backup > keep_up_to && backups.is_obsolete(backup);
    let lowest = |index| ShardKey {
        stripe: chunk_stripe_id(0, 0),
        index,
        digest: Digest([0; DIGEST_BYTES]),
    };
    let mut after = ShardIndex::new(0).map(lowest);
    let mut removed = 0;
    loop {
        let page = target
            .run_blocking(move |target| target.copies(after, BATCH_COPIES))
            .await;
        let Ok(Ok(Page { copies, next })) = page else {
            break;
        };
        let keys = copies.into_iter().map(|copy| copy.key);
        let obsolete = keys.filter(|key| key.stripe.is_backup() && is_obsolete(key.stripe.lease.0));
        let obsolete: Vec<ShardKey> = obsolete.collect();
        if !obsolete.is_empty() {
            let count = obsolete.len();
            if let Err(error) = target.delete_async(obsolete).await {
                tracing::warn!(
                    target_id = %target.id(),
                    %error,
                    "failed to remove an old metadata backup; will retry"
                );
                break;
            }
            removed += count;
        }
        after = next;
        if after.is_none() {
            break;
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{AlignedBuffer, Faults, FaultyDisk};
    use crate::store::{MetadataIncarnation, TargetSettings, Verified};
    use std::collections::BTreeMap;
    use tenfour_erasure::{block_sums, crc64};
    use tenfour_metadata_client::api::{BackupInfo, Backups};
    use tenfour_types::record::{ShardHeader, header_bytes, record_bytes, shard_digest};
    use tenfour_types::{ClusterId, Epoch, NodeId};

    /// Builds a shard of a backup's catalogue.
    fn record(backup: u64) -> Verified<AlignedBuffer> {
        let (payload, stripe) = ([7; 4096], chunk_stripe_id(backup, 0));
        let (checksums, index) = (block_sums(&payload), ShardIndex::new(3).unwrap());
        let digest = shard_digest(stripe, index, 4096, &checksums);
        let header = ShardHeader {
            stripe,
            index,
            payload_bytes: 4096,
            epoch: Epoch(1),
            target: TargetId(7),
            digest,
        };
        let mut memory = AlignedBuffer::zeroed(record_bytes(4096));
        let start = header_bytes(4096);
        assert!(header.write(&checksums, crc64, &mut memory[..start]));
        memory[start..start + 4096].copy_from_slice(&payload);
        Verified::verify(memory, start + 4096).unwrap_or_else(|(_, error)| panic!("{error}"))
    }

    /// Creates a disk with one shard of each of backups 2 to 5.
    async fn target(disk: FaultyDisk) -> Arc<Target<AlignedBuffer>> {
        let settings = TargetSettings {
            cluster: ClusterId([9; 16]),
            node: NodeId(3),
            target: TargetId(7),
            capacity_bytes: 16 << 20,
            segment_bytes: 1 << 20,
        };
        let target = Arc::new(Target::create(disk, settings, Arc::new(|_| {})).unwrap());
        for backup in [2, 3, 4, 5] {
            target.store_async(record(backup)).await.unwrap();
        }
        target
    }

    /// Returns a series in which only backup 5 is retained.
    fn backups() -> BackupSeries {
        let newest = BackupInfo {
            number: 5,
            taken_ms: 0,
            bytes: 0,
            applied: Vec::new(),
        };
        BackupSeries {
            backups: Backups {
                last_started: 5,
                kept: vec![newest],
            },
            ..BackupSeries::default()
        }
    }

    #[tokio::test]
    async fn hung_disk_does_not_block_removal_on_others() {
        let dir = tempfile::tempdir().unwrap();
        let [hung_disk, healthy_disk] =
            ["hangs", "free"].map(|name| FaultyDisk::new(&dir.path().join(name)));
        let targets: HashMap<_, _> = [
            (TargetId(1), target(hung_disk.clone()).await),
            (TargetId(2), target(healthy_disk).await),
        ]
        .into();
        hung_disk.set_faults(Faults {
            flush_delay: Duration::from_secs(100),
            ..Faults::default()
        });
        let mut removals = Removals::new();
        for _ in 0..2 {
            start_removals(&targets, &mut removals, backups(), 1, Some(0));
            while !removals[&TargetId(2)].is_finished() {
                sleep(Duration::from_millis(10)).await;
            }
        }
        let remaining_shards = [1, 2].map(|id| targets[&TargetId(id)].status().shards);
        assert_eq!(
            (remaining_shards, removals[&TargetId(1)].is_finished()),
            ([4, 1], false)
        );
        hung_disk.set_faults(Faults::default());
        assert_eq!(
            removals
                .get_mut(&TargetId(1))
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
        let (target, mut backups) = (target(FaultyDisk::new(dir.path())).await, backups());
        assert_eq!(
            remove_obsolete(&target, &backups, 1, None).await,
            0,
            "the disk knows no metadata incarnation"
        );
        target
            .save_incarnation(&MetadataIncarnation {
                mark: 2,
                applied: BTreeMap::new(),
            })
            .unwrap();
        assert_eq!(
            remove_obsolete(&target, &backups, 1, None).await,
            0,
            "the disk knows a different incarnation"
        );
        assert_eq!(
            remove_obsolete(&target, &backups, 1, Some(3)).await,
            1,
            "backups started after the restore are removed"
        );
        backups.full.last_started = 3;
        assert_eq!(
            remove_obsolete(&target, &backups, 2, Some(3)).await,
            1,
            "a full backup in progress is kept"
        );
        backups.full.last_started = 6;
        assert_eq!(remove_obsolete(&target, &backups, 2, Some(3)).await, 1);
        assert_eq!(remove_obsolete(&target, &backups, 2, Some(3)).await, 0);
    }
}
