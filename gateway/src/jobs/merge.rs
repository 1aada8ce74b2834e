//! Merges the small chunks of appended objects into full stripes, while the objects grow.
//!
//! Chunks that fill a stripe are merged for the last time. Of those at the object's end, a chunk is
//! rewritten only together with at least as many newer bytes. It then doubles each time, so even the
//! bytes of a slow log are rewritten only a few times.

use super::rewrite::{RewriteUnit, SourceVersion};
use crate::gateway::Gateway;
use futures::StreamExt as _;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_encryption::plaintext_bytes;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::index::{CHUNKS_MAX, Chunk, UnmergedObject};
use tenfour_metadata_client::api::{IndexCommand, queries};
use tenfour_metadata_client::jobs::JobKind;
use tenfour_ops::transfer::ReadError;
use tenfour_ops::{OpError, now_ms};
use tenfour_types::level::APPEND_LEVEL;
use tenfour_types::{MetaGroupId, VersionId};
use tokio::time::sleep;

/// A pass every ten seconds.
const PASSES_PER_DAY: u32 = 8640;
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// An object is merged after this many appends, or after ten minutes without any.
const NEW_APPENDS_MIN: u64 = 64;
const IDLE_DAY_DIVISOR: u32 = 144;
const CONCURRENT_OBJECTS_MAX: usize = 4;

/// The outcome of merging one metadata group. An object that fails does not stop the others.
#[derive(Default, Debug)]
pub struct MergePass {
    pub written_chunk_count: usize,
    pub last_error: Option<OpError>,
}

#[derive(thiserror::Error, Debug)]
enum MergeError {
    #[error(
        "merging would invalidate the last metadata backup, and automatic backups are off; set `metadata_backup_every`"
    )]
    LastingBackup,
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error(transparent)]
    Object(#[from] OpError),
}

impl Gateway {
    /// Merges the objects of the metadata groups that are assigned to this gateway.
    pub(super) async fn merge_continuously(self, has_automatic_backups: bool) {
        let day_length = self.state.lifecycle_day_length;
        let job = self.metadata().job(JobKind::Merge);
        loop {
            sleep((day_length / PASSES_PER_DAY).max(PASS_INTERVAL_MIN)).await;
            if self.metadata().level() < APPEND_LEVEL {
                continue;
            }
            for group_id in self.metadata().index_groups() {
                let result = self.merge_if_allowed(group_id, has_automatic_backups).await;
                job.record_pass(group_id, result);
            }
        }
    }

    async fn merge_if_allowed(
        &self,
        group_id: MetaGroupId,
        has_automatic_backups: bool,
    ) -> Result<(), MergeError> {
        // Most groups have nothing to merge, and this query is cheaper than the cluster's status.
        let query = queries::Unmerged { start: None };
        let page = self.metadata().query(group_id, query).await?.response;
        let has_work = !page.objects.is_empty() || page.next_start.is_some();
        if !has_work || !self.is_group_assigned(group_id).await? {
            return Ok(());
        }
        if self.has_lasting_backup(has_automatic_backups).await? {
            return Err(MergeError::LastingBackup);
        }
        let idle_time = self.state.lifecycle_day_length / IDLE_DAY_DIVISOR;
        let pass = self.merge_group(group_id, idle_time).await?;
        pass.last_error.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Merges the objects that have many new chunks, or have not grown for `idle_time`.
    pub async fn merge_group(
        &self,
        group_id: MetaGroupId,
        idle_time: Duration,
    ) -> Result<MergePass, MetadataError> {
        let mut pass = MergePass::default();
        let mut start = None;
        loop {
            let query = queries::Unmerged { start };
            let mut page = self.metadata().query(group_id, query).await?.response;
            page.objects.retain(|object| {
                object.new_append_count >= NEW_APPENDS_MIN
                    || Duration::from_millis(now_ms().saturating_sub(object.modified_ms))
                        >= idle_time
            });
            if !page.objects.is_empty() && !self.has_space_for(JobKind::Merge).await? {
                return Ok(pass);
            }
            let merges = page.objects.into_iter().map(|object| async move {
                let result = self.merge_object(object.clone()).await;
                result.inspect_err(|error| log_failure(&object, error))
            });
            let mut results =
                futures::stream::iter(merges).buffer_unordered(CONCURRENT_OBJECTS_MAX);
            while let Some(result) = results.next().await {
                match result {
                    Ok(written_count) => pass.written_chunk_count += written_count,
                    // A client has deleted or replaced the object.
                    Err(
                        OpError::PreconditionFailed
                        | OpError::NoSuchKey
                        | OpError::Read(ReadError::NoSuchKey | ReadError::NoSuchVersion),
                    ) => {}
                    Err(error) => pass.last_error = Some(error),
                }
            }
            start = page.next_start;
            if start.is_none() {
                return Ok(pass);
            }
        }
    }

    /// Stops at the size that was listed, so that a busy object does not hold up the others.
    async fn merge_object(&self, mut object: UnmergedObject) -> Result<usize, OpError> {
        let source = SourceVersion::new(object.bucket, object.key.as_str(), VersionId::default())?;
        let version = object.manifest_version;
        // Leave space for encryption.
        let stripe_bytes = plaintext_bytes(self.metadata().map().shape().data_bytes_max()) as u64;
        let mut written_count = 0;
        loop {
            let mut chunks = self
                .list_chunks(&source, version, object.merged_below)
                .await?;
            chunks.retain(|chunk| chunk.end() <= object.size);
            let has_more = chunks.len() == CHUNKS_MAX;
            let (runs, merged_below) = plan(&chunks, stripe_bytes, has_more);
            for run in runs {
                let unit = RewriteUnit::of_chunks(run, version);
                let job = self.metadata().job(JobKind::Merge);
                self.move_unit(job, &source, &unit).await?;
                self.counters()
                    .merged_chunks
                    .fetch_add(run.len() as u64, Ordering::Relaxed);
                written_count += 1;
            }
            object.merged_below = merged_below.unwrap_or(object.merged_below);
            if !has_more {
                break;
            }
            if !self.has_space_for(JobKind::Merge).await? {
                return Ok(written_count);
            }
        }
        let record = |_| IndexCommand::RecordMerge(object.clone());
        self.commit_rewrite(&source, &source, Vec::new(), &record)
            .await?;
        Ok(written_count)
    }
}

/// Returns the runs of chunks to merge, and the end of the last run that cannot grow.
fn plan(mut chunks: &[Chunk], stripe_bytes: u64, has_more: bool) -> (Vec<&[Chunk]>, Option<u64>) {
    let mut runs = Vec::new();
    let mut merged_below = None;
    while let Some(first) = chunks.first() {
        let fitting_count =
            chunks.partition_point(|chunk| chunk.end() - first.offset <= stripe_bytes);
        if fitting_count == chunks.len() {
            break;
        }
        let (run, rest) = chunks.split_at(fitting_count.max(1));
        // A few chunks that fill a stripe are large enough as they are.
        if run.len() > 4 {
            runs.push(run);
        }
        merged_below = run.last().map(Chunk::end);
        chunks = rest;
    }
    // The next page starts with the remaining chunks, and may fill their stripe.
    if !(has_more && merged_below.is_some()) {
        let end = chunks.last().map_or(0, Chunk::end);
        let start = chunks
            .iter()
            .position(|chunk| chunk.size <= end - chunk.end());
        runs.extend(start.map(|start| &chunks[start..]));
    }
    (runs, merged_below)
}

fn log_failure(object: &UnmergedObject, error: &OpError) {
    let bucket_id = object.bucket.0;
    let key = object.key.as_str();
    if matches!(
        error,
        OpError::ChecksumMismatch(_) | OpError::EncryptionKey(_)
    ) {
        tracing::warn!(bucket_id, key, %error, "cannot merge an object's appended chunks; leaving them in place");
    } else {
        tracing::debug!(bucket_id, key, %error, "failed to merge an object's appended chunks; will retry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each run's offset and chunk count, for stripes of 100 bytes.
    fn plan_sizes(sizes: &[u64], has_more: bool) -> (Vec<(u64, usize)>, Option<u64>) {
        let mut chunks = Vec::new();
        for &size in sizes {
            let offset = chunks.last().map_or(0, Chunk::end);
            chunks.push(Chunk {
                offset,
                size,
                crc: None,
            });
        }
        let (runs, merged_below) = plan(&chunks, 100, has_more);
        (
            runs.iter().map(|run| (run[0].offset, run.len())).collect(),
            merged_below,
        )
    }

    #[test]
    fn small_chunks_fill_stripes_and_large_ones_stay() {
        assert_eq!(
            plan_sizes(&[10; 23], false),
            (vec![(0, 10), (100, 10), (200, 3)], Some(200))
        );
        assert_eq!(plan_sizes(&[10; 13], true), (vec![(0, 10)], Some(100)));
        assert_eq!(plan_sizes(&[500, 50, 50, 500], false), (vec![], Some(1100)));
    }

    #[test]
    fn last_chunks_are_rewritten_only_when_they_double() {
        assert_eq!(plan_sizes(&[40, 10, 1, 1], false), (vec![(50, 2)], None));
        assert_eq!(plan_sizes(&[40, 20, 20], true), (vec![(0, 3)], None));
        assert_eq!(plan_sizes(&[40, 1], false), (vec![], None));
    }
}
