//! One round over the rows of an index group: bucket by bucket, and page by page.
//!
//! After each page it rests for many times as long as the group took for it, so that a group which is busy is asked less.

use super::removal::{Removal, Ruled};
use super::{Keeper, Stop};
use crate::jobs::duties::unreadable;
use futures::{StreamExt as _, TryStreamExt as _};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_metadata_client::api::index::{LifecycleRound, VersionListEntry, VersionPage, VersionsRequest};
use tenfour_metadata_client::api::{Envelope, IndexAnswer, IndexCommand, IndexQuery, UploadView};
use tenfour_ops::lifecycle::{Rule, Walk};
use tenfour_types::limits::LIST_KEYS_MAX;
use tenfour_types::{
    BucketId, CommandId, ConfigVersion, LeaseId, MetaGroupId, ObjectKey, Scaled, UploadId, VersionRef,
};
use tokio::time::{Instant, sleep};

/// The rest after a page, in multiples of the time that the group took to read it; and after removals, of theirs.
const REST_AFTER_PAGE: u32 = 9;
const REST_AFTER_REMOVALS: u32 = 1;
/// Longest rest.
const REST_MAX: Duration = Duration::from_secs(10);
/// Removals that are on their way at once: metadata batches what arrives together.
const REMOVALS_AT_ONCE: usize = 16;
/// How far the round is, is noted so often, or so many times a day.
const NOTE_EVERY: Duration = Duration::from_secs(10);
const NOTES: u32 = 20;

pub(super) struct Round<'a> {
    keeper: &'a Keeper,
    group: MetaGroupId,
    /// Whether the group is this gateway's part; else it stands in.
    is_mine: bool,
    now_ms: u64,
    progress: LifecycleRound,
    noted: Instant,
}

impl<'a> Round<'a> {
    /// Goes on where `progress` is.
    pub(super) fn new(
        keeper: &'a Keeper,
        group: MetaGroupId,
        is_mine: bool,
        now_ms: u64,
        progress: LifecycleRound,
    ) -> Self {
        Self { keeper, group, is_mine, now_ms, progress, noted: Instant::now() }
    }

    /// To its end, unless something is in the way.
    pub(super) async fn run(mut self) -> Result<(), Stop> {
        while let Some(ruled) = self.keeper.next_ruled(self.progress.bucket) {
            match self.look_through(&ruled).await {
                Ok(()) => self.begin(BucketId(ruled.bucket.id.0.saturating_add(1))),
                // By the new ones, from there on.
                Err(Stop::Changed) => {}
                Err(error) => {
                    self.note().await?;
                    return Err(error);
                }
            }
        }
        self.progress.is_done = true;
        self.note().await
    }

    fn begin(&mut self, bucket: BucketId) {
        (self.progress.bucket, self.progress.after) = (bucket, None);
    }

    async fn look_through(&mut self, ruled: &Ruled) -> Result<(), Stop> {
        if self.progress.bucket != ruled.bucket.id {
            self.begin(ruled.bucket.id);
        }
        if self.progress.after.is_none() {
            for prefix in ruled.rules.prefixes(Rule::is_of_uploads) {
                self.uploads(ruled, &prefix).await?;
            }
        }
        for prefix in ruled.rules.prefixes(Rule::is_of_versions) {
            match self.progress.after.as_ref().map(ObjectKey::as_str) {
                Some(after) if after.starts_with(&prefix) => {
                    let after = (after.to_owned(), None);
                    self.versions(ruled, &prefix, Some(after)).await?;
                }
                Some(after) if after > prefix.as_str() => {}
                _ => self.versions(ruled, &prefix, None).await?,
            }
        }
        Ok(())
    }

    async fn versions(
        &mut self,
        ruled: &Ruled,
        prefix: &str,
        mut after: Option<(String, Option<VersionRef>)>,
    ) -> Result<(), Stop> {
        let mut walk = Walk::default();
        loop {
            let request = VersionsRequest {
                bucket: ruled.bucket.id,
                prefix: prefix.to_owned(),
                delimiter: None,
                after: after.take(),
                most: LIST_KEYS_MAX as u32,
                with_tags: true,
            };
            let (answer, took) = self.ask(IndexQuery::Versions(request)).await?;
            let IndexAnswer::Versions(VersionPage { entries, more }) = answer else {
                return Err(unreadable().into());
            };
            let entries = entries.into_iter().filter_map(|entry| match entry {
                VersionListEntry::Version(entry) => Some(entry),
                VersionListEntry::CommonPrefix(_) => None,
            });
            let (mut rows, mut expired, mut whole) = (0, Vec::new(), None);
            for entry in entries {
                if let Some((key, _)) = after.take().filter(|(key, _)| *key != entry.key) {
                    whole = Some(key);
                }
                after = Some((entry.key.clone(), Some(VersionRef::Id(entry.attributes.id))));
                expired.extend(walk.next(entry, &ruled.rules, (self.now_ms, self.keeper.day)));
                rows += 1;
            }
            if !more {
                expired.push(walk.end());
            }
            let removals = expired.into_iter().flatten().map(Removal::Version).collect();
            self.remove(ruled, removals, rows, took).await?;
            // Of the last key there may be more versions.
            if let Some(key) = whole.and_then(|key| ObjectKey::new(&key).ok()) {
                self.progress.after = Some(key);
            }
            if !more || after.is_none() {
                return Ok(());
            }
            self.pause().await?;
        }
    }

    async fn uploads(&mut self, ruled: &Ruled, prefix: &str) -> Result<(), Stop> {
        let mut after: Option<(String, Option<UploadId>)> = None;
        loop {
            let most = LIST_KEYS_MAX as u32;
            let (bucket, prefix) = (ruled.bucket.id, prefix.to_owned());
            let (answer, took) = self.ask(IndexQuery::Uploads { bucket, prefix, after, most }).await?;
            let IndexAnswer::Uploads(uploads) = answer else { return Err(unreadable().into()) };
            let is_page_full = uploads.len() == LIST_KEYS_MAX;
            after = uploads.last().map(|last| (last.key.clone(), Some(last.upload)));
            let (rows, day, now_ms) = (uploads.len() as u64, self.keeper.day, self.now_ms);
            let is_due = |upload: &UploadView| {
                let due = ruled.rules.upload(&upload.key, upload.created_ms, day);
                due.is_some_and(|due| due.at_ms <= now_ms)
            };
            let removals = uploads.into_iter().filter(is_due).map(Removal::Upload).collect();
            self.remove(ruled, removals, rows, took).await?;
            if !is_page_full {
                return Ok(());
            }
            self.pause().await?;
        }
    }

    /// The answer, and how long the group took for it.
    async fn ask(&self, query: IndexQuery) -> Result<(IndexAnswer, Duration), Stop> {
        let begun = Instant::now();
        let answer = self.keeper.gateway.metadata().query(self.group, query).await?;
        Ok((answer.answer, begun.elapsed()))
    }

    /// Removes what has expired of a page with so many rows, and rests.
    async fn remove(
        &mut self,
        ruled: &Ruled,
        removals: Vec<Removal>,
        rows: u64,
        took: Duration,
    ) -> Result<(), Stop> {
        let (begun, keeper, now_ms) = (Instant::now(), self.keeper, self.now_ms);
        let is_any = !removals.is_empty();
        let removed = futures::stream::iter(removals)
            .map(|removal| keeper.remove(ruled, removal, now_ms))
            .buffer_unordered(REMOVALS_AT_ONCE)
            .try_fold(0, async |count, is_gone| Ok(count + u64::from(is_gone)));
        self.progress.removed += removed.await?;
        self.progress.rows += rows;
        keeper.gateway.counters().lifecycle_rows.fetch_add(rows, Ordering::Relaxed);
        let removing = if is_any { begun.elapsed() } else { Duration::ZERO };
        sleep((took * REST_AFTER_PAGE + removing * REST_AFTER_REMOVALS).min(REST_MAX)).await;
        Ok(())
    }

    /// From time to time: notes how far it is, and asks what time it is, and whether the group is still this gateway's part.
    async fn pause(&mut self) -> Result<(), Stop> {
        if self.noted.elapsed() < NOTE_EVERY.scaled().min(self.keeper.day / NOTES) {
            return Ok(());
        }
        self.note().await?;
        self.now_ms = self.keeper.time(self.group).await?;
        if self.is_mine && !self.keeper.gateway.is_part(self.group).await? {
            Err(Stop::Elsewhere)
        } else {
            Ok(())
        }
    }

    async fn note(&mut self) -> Result<(), Stop> {
        let id = CommandId { lease: LeaseId(0), sequence: 0 };
        let command = IndexCommand::NoteLifecycle(self.progress.clone());
        let envelope = Envelope { id, config: ConfigVersion(u64::MAX), command };
        let noted = self.keeper.gateway.metadata().commit(self.group, envelope).await?;
        self.noted = Instant::now();
        noted.map(drop).map_err(|refusal| Stop::Commit(refusal.to_string()))
    }
}
