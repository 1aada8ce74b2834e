//! Decides whether to trust the metadata service when it reports that a shard is not needed.
//!
//! A service that lost its state and was reinitialised knows no stripes, and would classify every
//! copy as garbage. A service that was rolled back would do so for everything written after the
//! rollback point. Each disk therefore stores the mark (a random id) of the metadata state that it
//! first saw ([`StateMark`]), and each group's applied index. Nothing is collected on the disk if
//! the mark differs or a group has regressed, until an operator confirms that the new state covers
//! all shards. The confirmation assigns a new mark, so it applies only once.
//!
//! Invariant: a state that was once distrusted does not become trusted merely by advancing.

use super::sweep::Sweep;
use super::{CollectError, Worker};
use crate::OpenDisks;
use crate::store::{DiskStore, MetadataIncarnation};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, StateMark};
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{DiskId, Epoch, MetaGroupId};

/// Returns a disk that served the cluster before, but that the metadata service does not know
/// because it was reinitialised. Returns `None` if the metadata was restored from a backup, which
/// may predate the disk, or if an operator has confirmed this state.
pub(crate) async fn find_disk_unknown_to_metadata(
    disks: &OpenDisks,
    metadata: &Metadata,
) -> Result<Option<DiskId>, MetadataError> {
    // Bypass the cached map: if it came from the lost service, its epoch may be higher than any
    // epoch of the new service.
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
        // The query is unavailable during an upgrade.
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
        if matches!(incarnation, Ok(Ok(Some(incarnation))) if !matches_mark(incarnation.mark)) {
            return Ok(Some(store.id()));
        }
    }
    Ok(None)
}

impl Worker {
    /// Returns the metadata's state mark, assigning one if it has none.
    pub(super) async fn state_mark(&self) -> Result<StateMark, CollectError> {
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

impl Sweep<'_> {
    /// Returns the disk's metadata incarnation if it matches the current incarnation. A disk
    /// without one adopts the current incarnation.
    pub(super) async fn trusted_incarnation(
        &self,
    ) -> Result<Option<MetadataIncarnation>, CollectError> {
        let state_mark = self.worker.state_mark().await?;
        match self
            .await_disk(self.store.run_blocking(DiskStore::metadata_incarnation))
            .await?
        {
            Ok(Some(incarnation)) if incarnation.mark == state_mark.mark => {
                return Ok(Some(incarnation));
            }
            Ok(None) => {}
            // The disk stores the bitwise complement of the mark after it has seen that state
            // regress.
            Ok(Some(MetadataIncarnation { mark, .. })) if mark == !state_mark.mark => {
                return Ok(self.block_collection(&state_mark));
            }
            _ if state_mark.adopts_all => {
                tracing::warn!(
                    target_id = %self.store.id(),
                    "the disk now trusts a different metadata state, as an operator requested"
                );
            }
            _ => return Ok(self.block_collection(&state_mark)),
        }
        let incarnation = MetadataIncarnation {
            mark: state_mark.mark,
            applied_indexes: BTreeMap::new(),
        };
        self.save_incarnation(incarnation.clone()).await?;
        Ok(Some(incarnation))
    }

    fn block_collection(&self, state_mark: &StateMark) -> Option<MetadataIncarnation> {
        let (target_id, mark) = (self.store.id(), format!("{:032x}", state_mark.mark));
        tracing::error!(
            %target_id, mark,
            "garbage collection is suspended: metadata lost its state or was rolled back, and may \
             not know which shards are needed. If its current state is correct, run `tenfour \
             admin collect resume`"
        );
        None
    }

    /// Checks that the responses came from the known metadata state, and that no group has
    /// regressed.
    pub(super) async fn check_metadata_state(
        &self,
        applied_indexes: &BTreeMap<MetaGroupId, u64>,
        incarnation: &mut MetadataIncarnation,
    ) -> Result<(), CollectError> {
        if self.worker.state_mark().await?.mark != incarnation.mark {
            return Err(CollectError::MetadataChanged);
        }
        let has_regressed = applied_indexes.iter().any(|(group, current)| {
            incarnation
                .applied_indexes
                .get(group)
                .is_some_and(|previous| current < previous)
        });
        if has_regressed {
            self.save_incarnation(MetadataIncarnation {
                mark: !incarnation.mark,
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
