//! Decides whether to trust the metadata service when it reports that a shard is not needed.
//!
//! A metadata service that lost its state and was reinitialised knows no stripes, and would
//! classify every stored shard as garbage. One that was rolled back would classify everything
//! written after the rollback point as garbage.
//!
//! To detect both cases, each metadata state has a random id, called its *mark* ([`StateMark`]).
//! Each disk stores the mark that it first saw, together with each metadata group's applied Raft
//! log index. These values are the disk's *metadata incarnation*.
//!
//! Garbage collection on a disk is suspended if the service has a different mark, or if an applied
//! index has gone backwards. It resumes when an operator confirms that the new state references
//! every shard that is still needed. The confirmation assigns a new mark, so that a later rollback
//! is detected too.
//!
//! Invariant: a state that was once distrusted does not become trusted merely because its log
//! indexes catch up.

use super::sweep::DiskSweep;
use super::{GcError, GcWorker};
use crate::OpenDisks;
use crate::store::{DiskStore, MetadataIncarnation};
use std::collections::BTreeMap;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, StateMark};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{DiskId, Epoch, MetaGroupId};

/// Detects a reinitialised metadata service. Returns a disk that has served the cluster before but
/// is missing from the service's cluster map.
///
/// Returns `None` if the metadata was restored from a backup, because the backup may predate the
/// disk. Also returns `None` if an operator has confirmed the current metadata state.
pub(crate) async fn find_disk_unknown_to_metadata(
    disks: &OpenDisks,
    metadata: &Metadata,
) -> Result<Option<DiskId>, MetadataError> {
    // Bypass the cached map, which may date from before the reinitialisation. Such a map has a
    // higher epoch than any map from the new service, so a refresh would never replace it.
    let map = metadata
        .cluster_query(queries::Map {
            known_epoch: Epoch(0),
        })
        .await?
        .unwrap_or_default();
    let unknown_disks: Vec<_> = disks
        .values()
        .filter(|store| !map.disks.contains_key(&store.id()))
        .collect();
    if unknown_disks.is_empty() {
        return Ok(None);
    }
    let was_restored = match metadata.cluster_query(queries::BackupsBeforeRestore).await {
        Ok(last_backup) => last_backup.is_some(),
        // The cluster's feature level is too low for this query. Assume a restore, so that no
        // reinitialisation is reported by mistake.
        Err(MetadataError::FeatureLevelTooLow { .. }) => true,
        Err(error) => return Err(error),
    };
    if was_restored {
        return Ok(None);
    }
    let state_mark = metadata.cluster_query(queries::StateMark).await?;
    if state_mark.is_some_and(|state_mark| state_mark.adopts_all_shards) {
        return Ok(None);
    }
    for store in unknown_disks {
        let stored_incarnation_result = store.run_blocking(DiskStore::metadata_incarnation).await;
        let refers_to_current_state = |stored_mark_id: u128| {
            state_mark.is_some_and(|current_mark| {
                stored_mark_id == current_mark.id || stored_mark_id == !current_mark.id
            })
        };
        if matches!(stored_incarnation_result, Ok(Ok(Some(stored_incarnation_result))) if !refers_to_current_state(stored_incarnation_result.state_mark))
        {
            return Ok(Some(store.id()));
        }
    }
    Ok(None)
}

impl GcWorker {
    /// Returns the mark of the current metadata state. Assigns a random mark if the state has none
    /// yet.
    pub(super) async fn get_or_assign_state_mark(&self) -> Result<StateMark, GcError> {
        if let Some(state_mark) = self.metadata.cluster_query(queries::StateMark).await? {
            return Ok(state_mark);
        }
        let state_mark = StateMark {
            id: rand::random(),
            adopts_all_shards: false,
        };
        match self
            .metadata
            .cluster_command(ClusterCommand::SetStateMark {
                expected_mark_id: None,
                state_mark,
            })
            .await?
        {
            Ok(ClusterSuccess::StateMark(state_mark)) => Ok(state_mark),
            _ => Err(GcError::UnexpectedResponse),
        }
    }
}

impl DiskSweep<'_> {
    /// Returns the disk's metadata incarnation, or `None` if the current metadata state is not
    /// trusted.
    ///
    /// If the disk has no incarnation yet, or an operator has confirmed the current state, the disk
    /// adopts that state: a new incarnation is stored and returned.
    pub(super) async fn load_or_adopt_incarnation(
        &self,
    ) -> Result<Option<MetadataIncarnation>, GcError> {
        let state_mark = self.worker.get_or_assign_state_mark().await?;
        match self
            .await_reporting_stall(self.store.run_blocking(DiskStore::metadata_incarnation))
            .await?
        {
            Ok(Some(incarnation)) if incarnation.state_mark == state_mark.id => {
                return Ok(Some(incarnation));
            }
            Ok(None) => {}
            // The disk has recorded that this state was rolled back. To record that,
            // `verify_and_advance_incarnation` stores the bitwise complement of the mark.
            Ok(Some(MetadataIncarnation {
                state_mark: stored_mark_id,
                ..
            })) if stored_mark_id == !state_mark.id => {
                return Ok(self.log_collection_suspended(&state_mark));
            }
            _ if state_mark.adopts_all_shards => {
                tracing::warn!(
                    target_id = %self.store.id(),
                    "resuming garbage collection on the disk: an operator confirmed the restored or replaced metadata"
                );
            }
            _ => return Ok(self.log_collection_suspended(&state_mark)),
        }
        let incarnation = MetadataIncarnation {
            state_mark: state_mark.id,
            applied_indexes: BTreeMap::new(),
        };
        self.save_incarnation(incarnation.clone()).await?;
        Ok(Some(incarnation))
    }

    fn log_collection_suspended(&self, state_mark: &StateMark) -> Option<MetadataIncarnation> {
        let target_id = self.store.id();
        let mark = format!("{:032x}", state_mark.id);
        tracing::error!(
            %target_id, mark,
            "garbage collection is suspended: the metadata service lost its state or was rolled \
             back, so shards that are still needed could be mistaken for garbage. If the current \
             metadata is correct, run `tenfour admin collect resume`"
        );
        None
    }

    /// Fails if the metadata was replaced or rolled back. It was replaced if its mark differs from
    /// the one in `incarnation`. It was rolled back if any group's index in `applied_indexes` is
    /// below that group's index in `incarnation`.
    ///
    /// A rollback is recorded on the disk, so that this state stays untrusted. On success, copies
    /// `applied_indexes` into `incarnation`.
    pub(super) async fn verify_and_advance_incarnation(
        &self,
        applied_indexes: &BTreeMap<MetaGroupId, u64>,
        incarnation: &mut MetadataIncarnation,
    ) -> Result<(), GcError> {
        if self.worker.get_or_assign_state_mark().await?.id != incarnation.state_mark {
            return Err(GcError::MetadataChanged);
        }
        let is_rolled_back = applied_indexes
            .iter()
            .any(|(meta_group_id, current_index)| {
                incarnation
                    .applied_indexes
                    .get(meta_group_id)
                    .is_some_and(|previous_index| current_index < previous_index)
            });
        if is_rolled_back {
            self.save_incarnation(MetadataIncarnation {
                state_mark: !incarnation.state_mark,
                applied_indexes: BTreeMap::new(),
            })
            .await?;
            return Err(GcError::MetadataChanged);
        }
        incarnation.applied_indexes.extend(applied_indexes);
        Ok(())
    }

    pub(super) async fn save_incarnation(
        &self,
        incarnation: MetadataIncarnation,
    ) -> Result<(), GcError> {
        if !self.saves_incarnation {
            return Ok(());
        }
        Ok(self
            .await_reporting_stall(
                self.store
                    .run_blocking(move |store| store.save_metadata_incarnation(&incarnation)),
            )
            .await??)
    }
}
