//! Routes requests to metadata groups 1..n, the Raft groups that hold objects. Routing must stay
//! correct during a split, which moves half of a group's keys to a new group.
//!
//! Each response carries a *split version* (`grouping_version`). That is the config version of the
//! last split that the responding group knows of. If it differs from this client's split version,
//! the client resends a single-key request to the group that now owns the key.
//!
//! A response about a whole group, such as a listing, is valid only if the two split versions
//! match. Otherwise, rows moved by the split could be missed or seen twice. A scan over all groups
//! is therefore complete if the set of groups ([`Metadata::index_groups`]) did not change during
//! the scan.
//!
//! A stripe's id names the group that the stripe was written for. After splits, however, the
//! stripe's objects may belong to several groups. Queries of a stripe's state therefore go to the
//! original group and to all groups split from it.
//!
//! A placement override records that a shard is not on its assigned disk. Commands that update a
//! stripe's overrides also go to all of those groups.

use crate::api::index::replication::QueueChange;
use crate::api::index::{ListVersionsRequest, StripeState, UnmergedObject, VersionedIndexResponse};
use crate::api::queries::{self, IndexRead};
use crate::api::{
    Config, Envelope, IndexCommand, IndexQuery, IndexRejection, IndexReply, IndexResponse,
};
use crate::client::{Metadata, MetadataError, invalid_response_error};
use crate::net::FrameKind;
use futures::future::{BoxFuture, try_join_all};
use std::time::Duration;
use tenfour_types::level::{INDEX_COMMAND_COUNTS, INDEX_QUERY_COUNTS, Level, REMOTE_STORES_LEVEL};
use tenfour_types::{BucketId, MetaGroupId, ObjectKey, StripeId, key_slot};
use tokio::time::Instant;

/// Delay before retrying a group that has not learned of a split yet.
const SPLIT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the key that a query is about, if any.
fn query_key(query: &IndexQuery) -> Option<(BucketId, &ObjectKey)> {
    match query {
        IndexQuery::Object { bucket, key, .. }
        | IndexQuery::Segments { bucket, key, .. }
        | IndexQuery::Parts { bucket, key, .. }
        | IndexQuery::ObjectPart { bucket, key, .. }
        | IndexQuery::Version { bucket, key, .. }
        | IndexQuery::VersionSegments { bucket, key, .. }
        | IndexQuery::Chunks { bucket, key, .. }
        | IndexQuery::SizeChange { bucket, key, .. }
        | IndexQuery::ObjectParts { bucket, key, .. } => Some((*bucket, key)),
        _ => None,
    }
}

/// Whether a query's result depends on which keys the group owns.
fn depends_on_key_ownership(query: &IndexQuery) -> bool {
    match query {
        IndexQuery::List(_)
        | IndexQuery::Objects { .. }
        | IndexQuery::Versions(_)
        | IndexQuery::Uploads { .. }
        | IndexQuery::ImportState { .. }
        | IndexQuery::Usage { .. }
        | IndexQuery::StripeStates { .. }
        | IndexQuery::Stripes { .. }
        | IndexQuery::StripesWithOverrides { .. }
        | IndexQuery::StripesMatching { .. }
        | IndexQuery::StripeIds { .. } => true,
        // Bucket id 0 holds no objects. Clients query it only to check that the group responds.
        IndexQuery::IsEmpty { bucket } => bucket.0 > 0,
        _ => false,
    }
}

/// Returns the key that a command is about, if any.
pub fn command_key(command: &IndexCommand) -> Option<(BucketId, &ObjectKey)> {
    match command {
        IndexCommand::PutObject { bucket, key, .. }
        | IndexCommand::DeleteObject { bucket, key, .. }
        | IndexCommand::CreateUpload { bucket, key, .. }
        | IndexCommand::PutPart { bucket, key, .. }
        | IndexCommand::CompleteUpload { bucket, key, .. }
        | IndexCommand::AbortUpload { bucket, key, .. }
        | IndexCommand::PutVersion { bucket, key, .. }
        | IndexCommand::CompleteVersionedUpload { bucket, key, .. }
        | IndexCommand::DeleteVersion { bucket, key, .. }
        | IndexCommand::ChangeAttributes { bucket, key, .. }
        | IndexCommand::ChangeReplicatedAttributes { bucket, key, .. }
        | IndexCommand::AddReplicatedMarker { bucket, key, .. }
        | IndexCommand::ChangeReplicationQueue {
            bucket,
            change: QueueChange::Task { key, .. },
        }
        | IndexCommand::Encrypt { bucket, key, .. }
        | IndexCommand::EncryptFromUpload { bucket, key, .. }
        | IndexCommand::Restripe { bucket, key, .. }
        | IndexCommand::InsertCopiedVersion { bucket, key, .. }
        | IndexCommand::AddImportTombstone { bucket, key, .. }
        | IndexCommand::PinVersion { bucket, key, .. }
        | IndexCommand::UnpinVersion { bucket, key, .. }
        | IndexCommand::Append { bucket, key, .. }
        | IndexCommand::StrictAppend { bucket, key, .. }
        | IndexCommand::ReplaceChunks { bucket, key, .. }
        | IndexCommand::RecordMerge(UnmergedObject { bucket, key, .. })
        | IndexCommand::Repack { bucket, key, .. } => Some((*bucket, key)),
        _ => None,
    }
}

/// Returns the cluster feature level that a command needs. The level normally depends only on the
/// command's variant. It is higher if the command names a foreign version id, meaning one imported
/// from another object store. This function must check for that, because an S3 client can send such
/// an id at any feature level.
fn required_level_for_command(command: &IndexCommand) -> Level {
    match command {
        IndexCommand::DeleteVersion {
            version: Some(version),
            ..
        }
        | IndexCommand::ChangeAttributes {
            version: Some(version),
            ..
        } if version.is_foreign() => REMOTE_STORES_LEVEL,
        _ => INDEX_COMMAND_COUNTS.level_of(command),
    }
}

/// Like `required_level_for_command`, for a query.
fn required_level_for_query(query: &IndexQuery) -> Level {
    match query {
        IndexQuery::Version {
            version: Some(version),
            ..
        }
        | IndexQuery::Versions(ListVersionsRequest {
            after: Some((_, Some(version))),
            ..
        }) if version.is_foreign() => REMOTE_STORES_LEVEL,
        _ => INDEX_QUERY_COUNTS.level_of(query),
    }
}

fn group_for_key(config: &Config, (bucket_id, key): (BucketId, &ObjectKey)) -> Option<MetaGroupId> {
    config
        .key_slot_owners
        .get(usize::from(key_slot(bucket_id, key.as_str())))
        .copied()
}

impl Metadata {
    /// Returns the metadata group of a key, according to the cached config.
    pub fn group_of(&self, bucket_id: BucketId, key: &ObjectKey) -> MetaGroupId {
        group_for_key(&self.config(), (bucket_id, key)).unwrap_or(MetaGroupId(1))
    }

    /// Returns the metadata groups that hold objects, which are all except group 0.
    pub fn index_groups(&self) -> Vec<MetaGroupId> {
        let mut groups = self.config().key_slot_owners.clone();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Returns `group`, followed by the groups split from it. A stripe's row that was first
    /// committed to `group` may now be in any of them.
    pub fn group_with_descendants(&self, group: MetaGroupId) -> Vec<MetaGroupId> {
        self.config().split_history.with_descendants(group)
    }

    /// Commits a command to one of groups 1..n. Resends the command to the current leader, with the
    /// same command id, until it gets a reply or times out. If a split has moved the command's key,
    /// redirects the command to the new group.
    #[inline(never)]
    pub fn commit(
        &self,
        group: MetaGroupId,
        envelope: Envelope<IndexCommand>,
    ) -> BoxFuture<'_, Result<IndexReply, MetadataError>> {
        Box::pin(async move {
            self.require_level(required_level_for_command(&envelope.command))
                .await?;
            let router = &self.inner.router;
            if matches!(
                envelope.command,
                IndexCommand::ClearOverrides { .. } | IndexCommand::SpreadShards { .. }
            ) {
                let mut first_reply = None;
                for related_group in self.group_with_descendants(group) {
                    let reply: IndexReply = router
                        .send_command(FrameKind::Commit, related_group, &envelope)
                        .await?;
                    first_reply.get_or_insert(reply);
                }
                return first_reply.ok_or_else(invalid_response_error);
            }
            let mut current_group = group;
            let deadline = Instant::now() + router.timeout();
            loop {
                let reply: IndexReply = router
                    .send_command(FrameKind::Commit, current_group, &envelope)
                    .await?;
                if reply != Err(IndexRejection::KeyMoved) {
                    return Ok(reply);
                }
                // The key has moved, so the old group has not applied the command, and never will.
                let config = self.refresh_config().await?;
                match command_key(&envelope.command).and_then(|key| group_for_key(&config, key)) {
                    Some(new_group) if new_group != current_group => current_group = new_group,
                    _ if Instant::now() >= deadline => return Err(MetadataError::GroupSplit),
                    _ => tokio::time::sleep(SPLIT_RETRY_INTERVAL).await,
                }
            }
        })
    }

    /// Returns the group that currently owns the query's key, or `group` if the query has no key.
    pub(super) fn group_for_query(&self, query: &IndexQuery, group: MetaGroupId) -> MetaGroupId {
        query_key(query)
            .and_then(|key| group_for_key(&self.config(), key))
            .unwrap_or(group)
    }

    /// Runs a linearizable query on one of groups 1..n. A query about a key goes to the group that
    /// currently owns the key, even if that is not `group`.
    pub async fn query<Q: IndexRead>(
        &self,
        group: MetaGroupId,
        query: Q,
    ) -> Result<VersionedIndexResponse<Q::Response>, MetadataError> {
        let (_, response) = self.query_returning_group(group, query.into()).await?;
        extract_response::<Q>(response)
    }

    /// Like `query`, but also returns the group that responded.
    #[inline(never)]
    pub(super) fn query_returning_group(
        &self,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> BoxFuture<'_, Result<(MetaGroupId, VersionedIndexResponse), MetadataError>> {
        Box::pin(async move {
            self.require_level(required_level_for_query(&query)).await?;
            match &query {
                IndexQuery::StripeStates { stripes } if !stripes.is_empty() => {
                    Ok((group, self.query_stripe_states(group, stripes).await?))
                }
                _ => self.query_following_splits(group, &query).await,
            }
        })
    }

    async fn query_following_splits(
        &self,
        group: MetaGroupId,
        query: &IndexQuery,
    ) -> Result<(MetaGroupId, VersionedIndexResponse), MetadataError> {
        let key = query_key(query);
        let deadline = Instant::now() + self.inner.router.timeout();
        loop {
            let config = self.config();
            let current_group = key
                .and_then(|key| group_for_key(&config, key))
                .unwrap_or(group);
            let response: VersionedIndexResponse = self
                .inner
                .router
                .send_query(FrameKind::Query, current_group, query)
                .await?;
            let cached_split_version = config.split_history.last_split_version;
            if response.grouping_version == cached_split_version
                || !(key.is_some() || depends_on_key_ownership(query))
            {
                return Ok((current_group, response));
            }
            let is_group_behind = response.grouping_version < cached_split_version;
            let config = if is_group_behind {
                config
            } else {
                self.refresh_config().await?
            };
            match key {
                // The key belongs to this group under both split versions, so the response is
                // valid.
                Some(key)
                    if group_for_key(&config, key)
                        .is_none_or(|owning_group| owning_group == current_group) =>
                {
                    return Ok((current_group, response));
                }
                None if !is_group_behind => return Err(MetadataError::GroupSplit),
                _ if Instant::now() >= deadline => return Err(MetadataError::GroupSplit),
                _ => tokio::time::sleep(SPLIT_RETRY_INTERVAL).await,
            }
        }
    }

    /// Sends a query to each of groups 1..n. All responses reflect the same assignment of keys to
    /// groups.
    pub async fn query_all_groups<Q: IndexRead + Clone>(
        &self,
        query: &Q,
    ) -> Result<Vec<(MetaGroupId, VersionedIndexResponse<Q::Response>)>, MetadataError> {
        let deadline = Instant::now() + self.inner.router.timeout();
        loop {
            let groups = self.index_groups();
            let queries = groups
                .iter()
                .map(|group| self.query_returning_group(*group, query.clone().into()));
            match try_join_all(queries).await {
                Ok(responses) if self.index_groups() == groups => {
                    let extract = |(group, response)| Ok((group, extract_response::<Q>(response)?));
                    return responses.into_iter().map(extract).collect();
                }
                Ok(_) | Err(MetadataError::GroupSplit) if Instant::now() < deadline => {}
                Ok(_) => return Err(MetadataError::GroupSplit),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the states of stripes, merged over all groups that may hold their rows.
    async fn query_stripe_states(
        &self,
        group: MetaGroupId,
        stripe_ids: &[StripeId],
    ) -> Result<VersionedIndexResponse, MetadataError> {
        let related_groups = self.group_with_descendants(group);
        let query = IndexQuery::StripeStates {
            stripes: stripe_ids.to_vec(),
        };
        let mut merged: Option<VersionedIndexResponse<Vec<StripeState>>> = None;
        for related_group in &related_groups {
            let (_, response) = self.query_following_splits(*related_group, &query).await?;
            let group_states = extract_response::<queries::StripeStates>(response)?;
            match &mut merged {
                None => merged = Some(group_states),
                Some(merged) if merged.response.len() == group_states.response.len() => {
                    for (state, other) in merged.response.iter_mut().zip(group_states.response) {
                        *state = merge_stripe_states(state.clone(), other);
                    }
                }
                Some(_) => return Err(invalid_response_error()),
            }
        }
        if self.group_with_descendants(group) != related_groups {
            return Err(MetadataError::GroupSplit);
        }
        let merged = merged.ok_or_else(invalid_response_error)?;
        Ok(VersionedIndexResponse {
            response: IndexResponse::StripeStates(merged.response),
            config_version: merged.config_version,
            applied_index: merged.applied_index,
            grouping_version: merged.grouping_version,
        })
    }
}

fn extract_response<Q: IndexRead>(
    versioned: VersionedIndexResponse,
) -> Result<VersionedIndexResponse<Q::Response>, MetadataError> {
    Ok(VersionedIndexResponse {
        response: Q::extract(versioned.response).ok_or_else(invalid_response_error)?,
        config_version: versioned.config_version,
        applied_index: versioned.applied_index,
        grouping_version: versioned.grouping_version,
    })
}

/// Merges the states that two groups report for one stripe. Each of the two is either the stripe's
/// original group or a group split from it. A shard is still needed if either group has a stripe
/// row that references it, or may still commit such a row.
fn merge_stripe_states(left: StripeState, right: StripeState) -> StripeState {
    match (left, right) {
        (StripeState::Garbage, StripeState::Garbage) => StripeState::Garbage,
        (StripeState::Unknown, StripeState::Unknown) => StripeState::Unknown,
        (
            StripeState::Referenced {
                placement_group,
                mut overrides,
            },
            StripeState::Referenced {
                overrides: other_overrides,
                ..
            },
        ) => {
            let extra_overrides: Vec<_> = other_overrides
                .into_iter()
                .filter(|shard_override| !overrides.contains(shard_override))
                .collect();
            overrides.extend(extra_overrides);
            StripeState::Referenced {
                placement_group,
                overrides,
            }
        }
        (referenced @ StripeState::Referenced { .. }, StripeState::Garbage)
        | (StripeState::Garbage, referenced @ StripeState::Referenced { .. }) => referenced,
        _ => StripeState::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{DiskId, PlacementGroupId, PlacementOverride, ShardIndex};

    #[test]
    fn stripe_is_garbage_only_if_no_related_group_needs_it() {
        let referenced_state = |override_disk_ids: &[u32]| {
            let to_override = |disk_id: &u32| PlacementOverride {
                index: ShardIndex::new(3).unwrap(),
                disk: DiskId(*disk_id),
            };
            StripeState::Referenced {
                placement_group: PlacementGroupId(1),
                overrides: override_disk_ids.iter().map(to_override).collect(),
            }
        };
        let garbage_state = StripeState::Garbage;
        let undecided_state = StripeState::Undecided;
        let unknown_state = StripeState::Unknown;
        for (left, right, expected) in [
            (
                garbage_state.clone(),
                garbage_state.clone(),
                garbage_state.clone(),
            ),
            (
                garbage_state.clone(),
                referenced_state(&[7]),
                referenced_state(&[7]),
            ),
            (
                referenced_state(&[7]),
                referenced_state(&[]),
                referenced_state(&[7]),
            ),
            (
                referenced_state(&[7]),
                referenced_state(&[8, 7]),
                referenced_state(&[7, 8]),
            ),
            (
                referenced_state(&[7]),
                undecided_state.clone(),
                undecided_state.clone(),
            ),
            (
                garbage_state,
                unknown_state.clone(),
                undecided_state.clone(),
            ),
            (unknown_state.clone(), unknown_state.clone(), unknown_state),
        ] {
            assert_eq!(merge_stripe_states(left, right), expected);
        }
    }
}
