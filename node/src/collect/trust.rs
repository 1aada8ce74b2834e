//! Decides whether to trust the metadata service when it reports that a shard is not needed.
//!
//! A service that lost its state and was reinitialised knows no stripes, and would classify every
//! copy as garbage. A service that was rolled back would do so for everything written after the
//! rollback point.
//!
//! Each disk therefore stores a *metadata incarnation*: the random id ([`StateMark`]) of the
//! metadata state that the disk first saw, and each metadata group's applied log index. If the mark
//! differs or an applied index has gone backwards, garbage collection on the disk is suspended. It
//! resumes when an operator confirms that the new state covers all shards. Confirming assigns a new
//! mark, so a later rollback is detected again.
//!
//! Invariant: a state that was once distrusted does not become trusted merely because its log
//! indexes catch up.

use super::sweep::DiskSweep;
use super::{CollectError, Worker};
use crate::OpenDisks;
use crate::store::{DiskStore, MetadataIncarnation};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, StateMark};
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{DiskId, Epoch, MetaGroupId};

/// Detects a reinitialised metadata service: returns a disk that has served the cluster before but
/// is missing from the service's map. Returns `None` if the metadata was restored from a backup
/// (which may predate the disk), or if an operator has confirmed the current metadata state.
pub(crate) async fn find_disk_unknown_to_metadata(
    disks: &OpenDisks,
    metadata: &Metadata,
) -> Result<Option<DiskId>, MetadataError> {
    // Bypass the cached map. A map cached before the reinitialisation has a higher epoch than any
    // map from the new service, so a refresh would never replace it.
    let map = match metadata
        .cluster_query(ClusterQuery::Map {
            known_epoch: Epoch(0),
        })
        .await?
    {
        ClusterResponse::Map(Some(map)) => map,
        _ => Arc::default(),
    };
    let unknown_disks: Vec<_> = disks
        .values()
        .filter(|store| !map.disks.contains_key(&store.id()))
        .collect();
    if unknown_disks.is_empty() {
        return Ok(None);
    }
    let was_restored = match metadata
        .cluster_query(ClusterQuery::BackupsBeforeRestore)
        .await
    {
        Ok(response) => response != ClusterResponse::BackupsBeforeRestore(None),
        // The query is unavailable during an upgrade, so assume that a restore took place.
        Err(MetadataError::FeatureLevelTooLow { .. }) => true,
        Err(error) => return Err(error),
    };
    if was_restored {
        return Ok(None);
    }
    let state_mark = match metadata.cluster_query(ClusterQuery::StateMark).await? {
        ClusterResponse::StateMark(state_mark) => state_mark,
        _ => None,
    };
    if state_mark.is_some_and(|state_mark| state_mark.adopts_all) {
        return Ok(None);
    }
    for store in unknown_disks {
        let incarnation = store.run_blocking(DiskStore::metadata_incarnation).await;
        let matches_mark = |disk_mark: u128| {
            state_mark.is_some_and(|current_mark| {
                disk_mark == current_mark.mark || disk_mark == !current_mark.mark
            })
        };
        if matches!(incarnation, Ok(Ok(Some(incarnation))) if !matches_mark(incarnation.state_mark))
        {
            return Ok(Some(store.id()));
        }
    }
    Ok(None)
}

impl Worker {
    /// Returns the mark of the current metadata state. Assigns a random mark if the state has none
    /// yet.
    pub(super) async fn get_or_assign_state_mark(&self) -> Result<StateMark, CollectError> {
        match self.metadata.cluster_query(ClusterQuery::StateMark).await? {
            ClusterResponse::StateMark(Some(state_mark)) => return Ok(state_mark),
            ClusterResponse::StateMark(None) => {}
            _ => return Err(CollectError::UnexpectedResponse),
        }
        let state_mark = StateMark {
            mark: rand::random(),
            adopts_all: false,
        };
        match self
            .metadata
            .cluster_command(ClusterCommand::SetStateMark {
                expected_mark: None,
                state_mark,
            })
            .await?
        {
            Ok(ClusterSuccess::StateMark(state_mark)) => Ok(state_mark),
            _ => Err(CollectError::UnexpectedResponse),
        }
    }
}

impl DiskSweep<'_> {
    /// Returns the metadata incarnation stored on the disk, or `None` if the disk does not trust
    /// the current metadata state. A disk that has no stored incarnation adopts the current one.
    pub(super) async fn trusted_incarnation(
        &self,
    ) -> Result<Option<MetadataIncarnation>, CollectError> {
        let state_mark = self.worker.get_or_assign_state_mark().await?;
        match self
            .await_disk(self.store.run_blocking(DiskStore::metadata_incarnation))
            .await?
        {
            Ok(Some(incarnation)) if incarnation.state_mark == state_mark.mark => {
                return Ok(Some(incarnation));
            }
            Ok(None) => {}
            // `check_metadata_state` stores the bitwise complement of the mark when it sees this
            // state's applied indexes go backwards.
            Ok(Some(MetadataIncarnation {
                state_mark: stored_mark,
                ..
            })) if stored_mark == !state_mark.mark => {
                return Ok(self.log_collection_suspended(&state_mark));
            }
            _ if state_mark.adopts_all => {
                tracing::warn!(
                    target_id = %self.store.id(),
                    "resuming garbage collection on the disk: an operator confirmed the restored or replaced metadata"
                );
            }
            _ => return Ok(self.log_collection_suspended(&state_mark)),
        }
        let incarnation = MetadataIncarnation {
            state_mark: state_mark.mark,
            applied_indexes: BTreeMap::new(),
        };
        self.save_incarnation(incarnation.clone()).await?;
        Ok(Some(incarnation))
    }

    fn log_collection_suspended(&self, state_mark: &StateMark) -> Option<MetadataIncarnation> {
        let (target_id, mark) = (self.store.id(), format!("{:032x}", state_mark.mark));
        tracing::error!(
            %target_id, mark,
            "garbage collection is suspended: the metadata service lost its state or was rolled back, and may \
             not know which shards are needed. If the current metadata is correct, run `tenfour \
             admin collect resume`"
        );
        None
    }

    /// Checks that the responses came from the metadata state that the disk trusts, and that no
    /// metadata group's applied index has gone backwards.
    pub(super) async fn check_metadata_state(
        &self,
        applied_indexes: &BTreeMap<MetaGroupId, u64>,
        incarnation: &mut MetadataIncarnation,
    ) -> Result<(), CollectError> {
        if self.worker.get_or_assign_state_mark().await?.mark != incarnation.state_mark {
            return Err(CollectError::MetadataChanged);
        }
        let has_regressed = applied_indexes.iter().any(|(meta_group, current_index)| {
            incarnation
                .applied_indexes
                .get(meta_group)
                .is_some_and(|previous_index| current_index < previous_index)
        });
        if has_regressed {
            self.save_incarnation(MetadataIncarnation {
                state_mark: !incarnation.state_mark,
                applied_indexes: BTreeMap::new(),
            })
            .await?;
            return Err(CollectError::MetadataChanged);
        }
        incarnation.applied_indexes.extend(applied_indexes);
        Ok(())
    }

    pub(super) async fn save_incarnation(
        &self,
        incarnation: MetadataIncarnation,
    ) -> Result<(), CollectError> {
        Ok(self
            .await_disk(
                self.store
                    .run_blocking(move |store| store.save_incarnation(&incarnation)),
            )
            .await??)
    }
}
