//! Whether metadata is to be believed when it says that nobody needs a shard.
//!
//! A service that lost everything and started over knows no stripe, and would call every copy garbage; so would one that was set back to
//! an earlier state call all that came later. So a target remembers the mark of the state that it first met
//! ([`StateMark`]), and how far its groups were. It collects nothing when the mark is another one, or a group has fallen back, until
//! an operator says that the new state holds for all shards (which gives it a new mark, so that the word counts once).
//!
//! Invariant: a state that was not believed once is not believed later only because it has grown.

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

/// A target that served the cluster before, and that metadata has never heard of, since it started over. One that came after the backup that
/// metadata was restored from is none, nor is any once an operator has said that this state holds for all shards.
pub(crate) async fn unknown_to_metadata(
    targets: &Targets,
    metadata: &Metadata,
) -> Result<Option<TargetId>, MetadataError> {
    // Not the one that the handle keeps: when that is the lost service's, it may be newer than any of the new one.
    let map = match metadata.cluster_query(ClusterQuery::Map { known: Epoch(0) }).await? {
        ClusterResponse::Map(Some(map)) => map,
        _ => Arc::default(),
    };
    let unknown: Vec<_> = targets.values().filter(|target| !map.targets.contains_key(&target.id())).collect();
    if unknown.is_empty() {
        return Ok(None);
    }
    let was_restored = match metadata.cluster_query(ClusterQuery::BackupsBefore).await {
        Ok(response) => response != ClusterResponse::BackupsBefore(None),
        // While the cluster is being upgraded nobody can say.
        Err(MetadataError::Level { .. }) => true,
        Err(error) => return Err(error),
    };
    if was_restored {
        return Ok(None);
    }
    let bootstrap_mark = match metadata.cluster_query(ClusterQuery::StateMark).await? {
        ClusterResponse::StateMark(bootstrap_mark) => bootstrap_mark,
        _ => None,
    };
    if bootstrap_mark.is_some_and(|bootstrap_mark| bootstrap_mark.adopts_all) {
        return Ok(None);
    }
    for target in unknown {
        let known = target.run_blocking(Target::metadata_incarnation).await;
        let matches_mark =
            |known: u128| bootstrap_mark.is_some_and(|now| known == now.mark || known == !now.mark);
        if matches!(known, Ok(Ok(Some(known))) if !matches_mark(known.mark)) {
            return Ok(Some(target.id()));
        }
    }
    Ok(None)
}

impl Worker {
    /// The mark of the state that metadata is in; it gets one when it has none.
    pub(super) async fn bootstrap_mark(&self) -> Result<StateMark, CollectError> {
        match self.metadata.cluster_query(ClusterQuery::StateMark).await? {
            ClusterResponse::StateMark(Some(bootstrap_mark)) => return Ok(bootstrap_mark),
            ClusterResponse::StateMark(None) => {}
            _ => return Err(CollectError::UnexpectedResponse),
        }
        let bootstrap_mark = StateMark { mark: rand::random(), adopts_all: false };
        match self
            .metadata
            .cluster(ClusterCommand::SetStateMark { replaces: None, state_mark: bootstrap_mark })
            .await?
        {
            Ok(ClusterDone::StateMark(bootstrap_mark)) => Ok(bootstrap_mark),
            _ => Err(CollectError::UnexpectedResponse),
        }
    }
}

impl Sweep<'_> {
    /// What the target knows of metadata, when it is the same; a target that never met any takes this one for its own.
    pub(super) async fn trusted_incarnation(&self) -> Result<Option<MetadataIncarnation>, CollectError> {
        let bootstrap_mark = self.worker.bootstrap_mark().await?;
        match self.await_disk(self.target.run_blocking(Target::metadata_incarnation)).await? {
            Ok(Some(known)) if known.mark == bootstrap_mark.mark => return Ok(Some(known)),
            Ok(None) => {}
            // The complement stands for a state that fell back.
            Ok(Some(MetadataIncarnation { mark, .. })) if mark == !bootstrap_mark.mark => {
                return Ok(self.block_collection(&bootstrap_mark));
            }
            _ if bootstrap_mark.adopts_all => {
                tracing::warn!(target_id = %self.target.id(), "the disk now trusts a different metadata state, as an operator requested");
            }
            _ => return Ok(self.block_collection(&bootstrap_mark)),
        }
        let known = MetadataIncarnation { mark: bootstrap_mark.mark, applied: BTreeMap::new() };
        self.save_incarnation(known.clone()).await?;
        Ok(Some(known))
    }

    fn block_collection(&self, bootstrap_mark: &StateMark) -> Option<MetadataIncarnation> {
        let (target_id, mark) = (self.target.id(), format!("{:032x}", bootstrap_mark.mark));
        tracing::error!(
            %target_id, mark,
            "garbage collection is suspended: metadata lost its state or was rolled back, and may not know which shards are needed. If its current state is correct, run `tenfour admin collect resume`"
        );
        None
    }

    /// Checks that those who answered were in the state that is known, and not in an earlier one than before.
    pub(super) async fn check(
        &self,
        applied: &BTreeMap<MetaGroupId, u64>,
        known: &mut MetadataIncarnation,
    ) -> Result<(), CollectError> {
        if self.worker.bootstrap_mark().await?.mark != known.mark {
            return Err(CollectError::MetadataChanged);
        }
        let has_regressed =
            applied.iter().any(|(group, now)| known.applied.get(group).is_some_and(|then| now < then));
        if has_regressed {
            self.save_incarnation(MetadataIncarnation { mark: !known.mark, applied: BTreeMap::new() })
                .await?;
            return Err(CollectError::MetadataChanged);
        }
        known.applied.extend(applied);
        Ok(())
    }

    pub(super) async fn save_incarnation(&self, known: MetadataIncarnation) -> Result<(), CollectError> {
        Ok(self.await_disk(self.target.run_blocking(move |target| target.save_incarnation(&known))).await??)
    }
}
