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
use crate::Targets;
use crate::store::{MetadataIncarnation, Target};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterDone, StateMark};
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{Epoch, MetaGroupId, TargetId};

/// Returns a disk that served the cluster before, but that the metadata service does not know
/// because it was reinitialised. Returns `None` if the metadata was restored from a backup, which
/// may predate the disk, or if an operator has confirmed this state.
pub(crate) async fn unknown_to_metadata(
    targets: &Targets,
    metadata: &Metadata,
) -> Result<Option<TargetId>, MetadataError> {
    // Bypass the cached map: if it came from the lost service, its epoch may be higher than any
    // epoch of the new service.
    let map = match metadata
        .cluster_query(ClusterQuery::Map { known: Epoch(0) })
        .await?
    {
        ClusterResponse::Map(Some(map)) => map,
        _ => Arc::default(),
    };
    let unknown: Vec<_> = targets
        .values()
        .filter(|target| !map.targets.contains_key(&target.id()))
        .collect();
    if unknown.is_empty() {
        return Ok(None);
    }
    let was_restored = match metadata.cluster_query(ClusterQuery::BackupsBefore).await {
        Ok(response) => response != ClusterResponse::BackupsBefore(None),
        // The query is unavailable during an upgrade.
        Err(MetadataError::Level { .. }) => true,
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
    for target in unknown {
        let incarnation = target.run_blocking(Target::metadata_incarnation).await;
        let matches_mark = |incarnation: u128| {
            state_mark
                .is_some_and(|current| incarnation == current.mark || incarnation == !current.mark)
        };
        if matches!(incarnation, Ok(Ok(Some(incarnation))) if !matches_mark(incarnation.mark)) {
            return Ok(Some(target.id()));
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
            .cluster(ClusterCommand::SetStateMark {
                replaces: None,
                state_mark,
            })
            .await?
        {
            Ok(ClusterDone::StateMark(state_mark)) => Ok(state_mark),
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
            .await_disk(self.target.run_blocking(Target::metadata_incarnation))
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
                    target_id = %self.target.id(),
                    "the disk now trusts a different metadata state, as an operator requested"
                );
            }
            _ => return Ok(self.block_collection(&state_mark)),
        }
        let incarnation = MetadataIncarnation {
            mark: state_mark.mark,
            applied: BTreeMap::new(),
        };
        self.save_incarnation(incarnation.clone()).await?;
        Ok(Some(incarnation))
    }

    fn block_collection(&self, state_mark: &StateMark) -> Option<MetadataIncarnation> {
        let (target_id, mark) = (self.target.id(), format!("{:032x}", state_mark.mark));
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
        applied: &BTreeMap<MetaGroupId, u64>,
        incarnation: &mut MetadataIncarnation,
    ) -> Result<(), CollectError> {
        if self.worker.state_mark().await?.mark != incarnation.mark {
            return Err(CollectError::MetadataChanged);
        }
        let has_regressed = applied.iter().any(|(group, current)| {
            incarnation
                .applied
                .get(group)
                .is_some_and(|previous| current < previous)
        });
        if has_regressed {
            self.save_incarnation(MetadataIncarnation {
                mark: !incarnation.mark,
                applied: BTreeMap::new(),
            })
            .await?;
            return Err(CollectError::MetadataChanged);
        }
        incarnation.applied.extend(applied);
        Ok(())
    }

    pub(super) async fn save_incarnation(
        &self,
        incarnation: MetadataIncarnation,
    ) -> Result<(), CollectError> {
        Ok(self
            .await_disk(
                self.target
                    .run_blocking(move |target| target.save_incarnation(&incarnation)),
            )
            .await??)
    }
}
