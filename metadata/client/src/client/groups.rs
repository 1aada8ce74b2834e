//! Which index group to ask, also while one of them is split.
//!
//! An answer says since when the groups are those that its group knows. Where this handle knows others, what is about a key is asked where that is now. What is about a
//! whole group counts only when both know the same: else the rows of a new group would be missing, or there twice. So whoever goes through all groups has seen all
//! rows if the groups are the same in the end ([`Metadata::index_groups`]).
//!
//! Stripes are named by the group that they were written for, and objects in one of them may be those of several groups since: what became of it is asked of
//! the whole family, and what repair says of it is told to all.

use crate::api::index::{IndexAnswerAt, StripeFate};
use crate::api::{Config, Envelope, IndexAnswer, IndexCommand, IndexQuery, IndexRefusal, IndexReply};
use crate::client::{Metadata, MetadataError, unreadable};
use crate::net::Kind;
use futures::future::try_join_all;
use std::time::Duration;
use tenfour_types::level::{INDEX_COMMANDS, INDEX_QUERIES};
use tenfour_types::{BucketId, MetaGroupId, ObjectKey, StripeId, key_slot};
use tokio::time::Instant;

/// A group that has not heard of a split is asked again after this.
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// The key that a read is about.
fn key_of(query: &IndexQuery) -> Option<(BucketId, &ObjectKey)> {
    match query {
        IndexQuery::Object { bucket, key, .. }
        | IndexQuery::Segments { bucket, key, .. }
        | IndexQuery::Parts { bucket, key, .. }
        | IndexQuery::ObjectPart { bucket, key, .. }
        | IndexQuery::Version { bucket, key, .. }
        | IndexQuery::VersionSegments { bucket, key, .. }
        | IndexQuery::ObjectParts { bucket, key, .. } => Some((*bucket, key)),
        _ => None,
    }
}

/// Whether what a read answers depends on which keys are the group's.
fn is_of_all_rows(query: &IndexQuery) -> bool {
    match query {
        IndexQuery::List(_)
        | IndexQuery::Versions(_)
        | IndexQuery::Uploads { .. }
        | IndexQuery::Usage { .. }
        | IndexQuery::Fates { .. }
        | IndexQuery::Stripes { .. }
        | IndexQuery::StripesAway { .. }
        | IndexQuery::StripesAt { .. }
        | IndexQuery::StripeIds { .. } => true,
        // There are no objects of clients in bucket 0: who asks for it wants to know whether the group answers.
        IndexQuery::IsEmpty { bucket } => bucket.0 > 0,
        _ => false,
    }
}

/// The key that a command is about.
fn key_of_command(command: &IndexCommand) -> Option<(BucketId, &ObjectKey)> {
    match command {
        IndexCommand::PutObject { bucket, key, .. }
        | IndexCommand::DeleteObject { bucket, key, .. }
        | IndexCommand::CreateUpload { bucket, key, .. }
        | IndexCommand::PutPart { bucket, key, .. }
        | IndexCommand::CompleteUpload { bucket, key, .. }
        | IndexCommand::AbortUpload { bucket, key, .. }
        | IndexCommand::PutVersion { bucket, key, .. }
        | IndexCommand::CompleteVersion { bucket, key, .. }
        | IndexCommand::DeleteVersion { bucket, key, .. }
        | IndexCommand::ChangeAttributes { bucket, key, .. }
        | IndexCommand::Encrypt { bucket, key, .. }
        | IndexCommand::Repack { bucket, key, .. } => Some((*bucket, key)),
        _ => None,
    }
}

fn group_in(config: &Config, (bucket, key): (BucketId, &ObjectKey)) -> Option<MetaGroupId> {
    config.slots.get(usize::from(key_slot(bucket, key.as_str()))).copied()
}

impl Metadata {
    /// The index group of a key, by the slots of the config that this handle knows.
    pub fn group_of(&self, bucket: BucketId, key: &ObjectKey) -> MetaGroupId {
        group_in(&self.config(), (bucket, key)).unwrap_or(MetaGroupId(1))
    }

    /// All index groups.
    pub fn index_groups(&self) -> Vec<MetaGroupId> {
        let mut groups = self.config().slots.clone();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// The groups that may have rows of stripes which are named by this one, itself first.
    pub fn groups_of_stripes(&self, named: MetaGroupId) -> Vec<MetaGroupId> {
        self.config().grouping.family(named)
    }

    /// A command for an index group. Sent again under the same id, to whoever leads, until it is decided or the deadline passes; and to another group, when the key is
    /// that one's since a split.
    pub async fn commit(
        &self,
        group: MetaGroupId,
        envelope: Envelope<IndexCommand>,
    ) -> Result<IndexReply, MetadataError> {
        self.allow(INDEX_COMMANDS.level_of(&envelope.command)).await?;
        let router = &self.shared.router;
        if matches!(envelope.command, IndexCommand::BringHome { .. } | IndexCommand::SpreadShards { .. }) {
            let mut first = None;
            for member in self.groups_of_stripes(group) {
                let reply: IndexReply = router.command(Kind::Commit, member, &envelope).await?;
                first.get_or_insert(reply);
            }
            return first.ok_or_else(unreadable);
        }
        let (mut at, deadline) = (group, Instant::now() + router.deadline());
        loop {
            let reply: IndexReply = router.command(Kind::Commit, at, &envelope).await?;
            if reply != Err(IndexRefusal::Moved) {
                return Ok(reply);
            }
            // It has not happened there, nor ever will.
            let config = self.refresh_config().await?;
            match key_of_command(&envelope.command).and_then(|key| group_in(&config, key)) {
                Some(group) if group != at => at = group,
                _ if Instant::now() >= deadline => return Err(MetadataError::Regrouped),
                _ => tokio::time::sleep(ASK_AGAIN).await,
            }
        }
    }

    /// Whom a read is asked of: where its key is now, or else this group.
    pub(super) fn group_for(&self, query: &IndexQuery, group: MetaGroupId) -> MetaGroupId {
        key_of(query).and_then(|key| group_in(&self.config(), key)).unwrap_or(group)
    }

    /// A linearizable read of an index group; one about a key is answered by the group whose that is now.
    pub async fn query(&self, group: MetaGroupId, query: IndexQuery) -> Result<IndexAnswerAt, MetadataError> {
        self.query_at(group, query).await.map(|(_, answer)| answer)
    }

    /// The same, with the group that has answered.
    pub(super) async fn query_at(
        &self,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(MetaGroupId, IndexAnswerAt), MetadataError> {
        self.allow(INDEX_QUERIES.level_of(&query)).await?;
        match &query {
            IndexQuery::Fates { stripes } if !stripes.is_empty() => {
                Ok((group, self.fates(group, stripes).await?))
            }
            _ => self.ask_index(group, &query).await,
        }
    }

    async fn ask_index(
        &self,
        group: MetaGroupId,
        query: &IndexQuery,
    ) -> Result<(MetaGroupId, IndexAnswerAt), MetadataError> {
        let (key, deadline) = (key_of(query), Instant::now() + self.shared.router.deadline());
        loop {
            let config = self.config();
            let at = key.and_then(|key| group_in(&config, key)).unwrap_or(group);
            let answer: IndexAnswerAt = self.shared.router.read(Kind::Query, at, query).await?;
            let known = config.grouping.since;
            if answer.grouped == known || !(key.is_some() || is_of_all_rows(query)) {
                return Ok((at, answer));
            }
            let is_behind = answer.grouped < known;
            let config = if is_behind { config } else { self.refresh_config().await? };
            match key {
                // It is the group's still, and was before.
                Some(key) if group_in(&config, key).is_none_or(|group| group == at) => {
                    return Ok((at, answer));
                }
                None if !is_behind => return Err(MetadataError::Regrouped),
                _ if Instant::now() >= deadline => return Err(MetadataError::Regrouped),
                _ => tokio::time::sleep(ASK_AGAIN).await,
            }
        }
    }

    /// Asks all index groups the same: their answers are of one division of the keys.
    pub async fn query_all(
        &self,
        query: &IndexQuery,
    ) -> Result<Vec<(MetaGroupId, IndexAnswerAt)>, MetadataError> {
        let deadline = Instant::now() + self.shared.router.deadline();
        loop {
            let groups = self.index_groups();
            let asked = groups.iter().map(|group| self.query_at(*group, query.clone()));
            match try_join_all(asked).await {
                Ok(answers) if self.index_groups() == groups => return Ok(answers),
                Ok(_) | Err(MetadataError::Regrouped) if Instant::now() < deadline => {}
                Ok(_) => return Err(MetadataError::Regrouped),
                Err(error) => return Err(error),
            }
        }
    }

    /// What became of stripes, by all groups that may have rows of them.
    async fn fates(&self, group: MetaGroupId, stripes: &[StripeId]) -> Result<IndexAnswerAt, MetadataError> {
        let (family, query) =
            (self.groups_of_stripes(group), IndexQuery::Fates { stripes: stripes.to_vec() });
        let mut all: Option<(IndexAnswerAt, Vec<StripeFate>)> = None;
        for member in &family {
            let (_, mut answer) = self.ask_index(*member, &query).await?;
            let IndexAnswer::Fates(told) = std::mem::replace(&mut answer.answer, IndexAnswer::IsEmpty(true))
            else {
                return Err(unreadable());
            };
            all = Some(match all {
                None => (answer, told),
                Some((first, known)) if known.len() == told.len() => {
                    (first, known.into_iter().zip(told).map(|(one, other)| of_both(one, other)).collect())
                }
                Some(_) => return Err(unreadable()),
            });
        }
        if self.groups_of_stripes(group) != family {
            return Err(MetadataError::Regrouped);
        }
        let (first, fates) = all.ok_or_else(unreadable)?;
        Ok(IndexAnswerAt { answer: IndexAnswer::Fates(fates), ..first })
    }
}

/// What two groups of a family together say of a stripe: a shard is needed when a row of either needs it, and as long as one may still come.
fn of_both(one: StripeFate, other: StripeFate) -> StripeFate {
    match (one, other) {
        (StripeFate::Gone, StripeFate::Gone) => StripeFate::Gone,
        (StripeFate::Unknown, StripeFate::Unknown) => StripeFate::Unknown,
        (StripeFate::Named { group, mut overrides }, StripeFate::Named { overrides: others, .. }) => {
            let more: Vec<_> = others.into_iter().filter(|away| !overrides.contains(away)).collect();
            overrides.extend(more);
            StripeFate::Named { group, overrides }
        }
        (named @ StripeFate::Named { .. }, StripeFate::Gone)
        | (StripeFate::Gone, named @ StripeFate::Named { .. }) => named,
        _ => StripeFate::Open,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{GroupId, Override, ShardIndex, TargetId};

    #[test]
    fn a_shard_is_garbage_only_when_no_group_of_the_family_needs_it() {
        let named = |targets: &[u32]| {
            let away =
                |target: &u32| Override { index: ShardIndex::new(3).unwrap(), target: TargetId(*target) };
            StripeFate::Named { group: GroupId(1), overrides: targets.iter().map(away).collect() }
        };
        let (gone, open, unknown) = (StripeFate::Gone, StripeFate::Open, StripeFate::Unknown);
        for (one, other, both) in [
            (gone.clone(), gone.clone(), gone.clone()),
            (gone.clone(), named(&[7]), named(&[7])),
            (named(&[7]), named(&[]), named(&[7])),
            (named(&[7]), named(&[8, 7]), named(&[7, 8])),
            (named(&[7]), open.clone(), open.clone()),
            (gone, unknown.clone(), open.clone()),
            (unknown.clone(), unknown.clone(), unknown),
        ] {
            assert_eq!(of_both(one, other), both);
        }
    }
}
