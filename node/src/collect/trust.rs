//! Whether metadata is to be believed when it says that nobody needs a shard.
//!
//! A service that lost everything and started over knows no stripe, and would call every copy garbage; so would one that was set back to
//! an earlier state call all that came later. So a target remembers the mark of the state that it first met
//! ([`Founding`]), and how far its groups were. It collects nothing when the mark is another one, or a group has fallen back, until
//! an operator says that the new state holds for all shards (which gives it a new mark, so that the word counts once).
//!
//! Invariant: a state that was not believed once is not believed later only because it has grown.

use super::sweep::Sweep;
use super::{CollectError, Worker};
use crate::Targets;
use crate::store::{MetadataIncarnation, Target};
use std::collections::BTreeMap;
use std::sync::Arc;
use tenfour_metadata_client::api::cluster::{ClusterDone, Founding};
use tenfour_metadata_client::api::{ClusterAnswer, ClusterCommand, ClusterQuery};
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_types::{Epoch, MetaGroupId, TargetId};

/// A target that served the cluster before, and that metadata has never heard of, since it started over. One that came after the backup that
/// metadata was restored from is none, nor is any once an operator has said that this state holds for all shards.
pub(crate) async fn forgotten(
    targets: &Targets,
    metadata: &Metadata,
) -> Result<Option<TargetId>, MetadataError> {
    // Not the one that the handle keeps: when that is the lost service's, it may be newer than any of the new one.
    let map = match metadata.cluster_query(ClusterQuery::Map { known: Epoch(0) }).await? {
        ClusterAnswer::Map(Some(map)) => map,
        _ => Arc::default(),
    };
    let unknown: Vec<_> = targets.values().filter(|target| !map.targets.contains_key(&target.id())).collect();
    if unknown.is_empty() {
        return Ok(None);
    }
    let was_restored = match metadata.cluster_query(ClusterQuery::BackupsBefore).await {
        Ok(answer) => answer != ClusterAnswer::BackupsBefore(None),
        // While the cluster is being upgraded nobody can say.
        Err(MetadataError::Level { .. }) => true,
        Err(error) => return Err(error),
    };
    if was_restored {
        return Ok(None);
    }
    let founding = match metadata.cluster_query(ClusterQuery::Founding).await? {
        ClusterAnswer::Founding(founding) => founding,
        _ => None,
    };
    if founding.is_some_and(|founding| founding.adopts_all) {
        return Ok(None);
    }
    for target in unknown {
        let known = target.look(Target::metadata_incarnation).await;
        let is_it = |known: u128| founding.is_some_and(|now| known == now.mark || known == !now.mark);
        if matches!(known, Ok(Ok(Some(known))) if !is_it(known.mark)) {
            return Ok(Some(target.id()));
        }
    }
    Ok(None)
}

impl Worker {
    /// The mark of the state that metadata is in; it gets one when it has none.
    pub(super) async fn founding(&self) -> Result<Founding, CollectError> {
        match self.metadata.cluster_query(ClusterQuery::Founding).await? {
            ClusterAnswer::Founding(Some(founding)) => return Ok(founding),
            ClusterAnswer::Founding(None) => {}
            _ => return Err(CollectError::Answer),
        }
        let founding = Founding { mark: rand::random(), adopts_all: false };
        match self.metadata.cluster(ClusterCommand::Found { replaces: None, founding }).await? {
            Ok(ClusterDone::Founding(founding)) => Ok(founding),
            _ => Err(CollectError::Answer),
        }
    }
}

impl Sweep<'_> {
    /// What the target knows of metadata, when it is the same; a target that never met any takes this one for its own.
    pub(super) async fn trust(&self) -> Result<Option<MetadataIncarnation>, CollectError> {
        let founding = self.worker.founding().await?;
        match self.answered(self.target.look(Target::metadata_incarnation)).await? {
            Ok(Some(known)) if known.mark == founding.mark => return Ok(Some(known)),
            Ok(None) => {}
            // The complement stands for a state that fell back.
            Ok(Some(MetadataIncarnation { mark, .. })) if mark == !founding.mark => {
                return Ok(self.barred(&founding));
            }
            _ if founding.adopts_all => {
                tracing::warn!(target_id = %self.target.id(), "the target takes another state of metadata for its own, as an operator said");
            }
            _ => return Ok(self.barred(&founding)),
        }
        let known = MetadataIncarnation { mark: founding.mark, applied: BTreeMap::new() };
        self.remember(known.clone()).await?;
        Ok(Some(known))
    }

    fn barred(&self, founding: &Founding) -> Option<MetadataIncarnation> {
        let (target_id, mark) = (self.target.id(), format!("{:032x}", founding.mark));
        tracing::error!(
            %target_id, mark,
            "garbage is not collected: metadata lost its state or was set back, and may not know which shards are needed; \
             when it is the right one, say so with `tenfour admin collect resume`"
        );
        None
    }

    /// Checks that those who answered were in the state that is known, and not in an earlier one than before.
    pub(super) async fn check(
        &self,
        applied: &BTreeMap<MetaGroupId, u64>,
        known: &mut MetadataIncarnation,
    ) -> Result<(), CollectError> {
        if self.worker.founding().await?.mark != known.mark {
            return Err(CollectError::Changed);
        }
        let fell_back =
            applied.iter().any(|(group, now)| known.applied.get(group).is_some_and(|then| now < then));
        if fell_back {
            self.remember(MetadataIncarnation { mark: !known.mark, applied: BTreeMap::new() }).await?;
            return Err(CollectError::Changed);
        }
        known.applied.extend(applied);
        Ok(())
    }

    pub(super) async fn remember(&self, known: MetadataIncarnation) -> Result<(), CollectError> {
        Ok(self.answered(self.target.look(move |target| target.remember(&known))).await??)
    }
}
