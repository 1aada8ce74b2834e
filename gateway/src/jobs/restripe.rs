//! Restriping rewrites objects whose stripes do not have the cluster's current shape.
//!
//! - Stripes that are too wide do not survive the configured number of node failures. They occur
//!   after an upgrade, after the cluster has shrunk, or after the failure tolerance was raised.
//! - Stripes that are too narrow waste space. They were written while few nodes were usable, or
//!   before the cluster grew. Small objects are not widened, since they are narrow by design.
//!
//! A pass is one scan of a metadata group's object versions, done by the gateway assigned to that
//! group. The gateway rewrites each affected object, or each of its parts.
//!
//! SSE-C objects are not restriped. Ciphertext is bound to its stripe, and the gateway lacks the
//! key to re-encrypt it.

use super::rewrite::{RewriteUnit, SourceVersion};
use crate::fanout::write_shape;
use crate::gateway::Gateway;
use crate::pack::SMALL_BYTES_MAX;
use futures::StreamExt as _;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_metadata_client::MetadataError;
use tenfour_metadata_client::api::index::{
    ListVersionsRequest, STRIPES_MAX, Segment, ShapeCounts, VersionEntry, VersionListEntry,
};
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{Envelope, IndexCommand};
use tenfour_metadata_client::jobs::JobKind;
use tenfour_ops::OpError;
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::{BucketId, EncryptionKind, MetaGroupId, Scaled, Shape, VersionRef};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The next pass over a metadata group normally starts after a day. If a pass restriped any
/// version, or failed on any, that delay is divided by this number. The earlier start lets the next
/// pass retry the failures, and cover uploads that were still in progress.
const RETRY_DAY_DIVISOR: u32 = 24;
/// A metadata group counts its stripes per shape. Stripes that were written before it kept those
/// counts are added by `CountShapes` commands. This is the number of stripes that one command adds.
const STRIPES_PER_COUNT_COMMAND: u32 = 512;
/// Versions listed per query.
const VERSIONS_PER_PAGE: u32 = 128;
/// Maximum number of small objects that are copied concurrently. Concurrent copies let them share
/// stripes.
const CONCURRENT_SMALL_COPIES_MAX: usize = 16;

/// The result of a pass over a metadata group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RestripePassResult {
    /// Versions that were copied, wholly or in part.
    pub restriped_versions: u64,
    /// Versions that could not be copied.
    pub failed_versions: u64,
    /// Versions that need restriping, but that were skipped because they use SSE-C.
    pub skipped_sse_c_versions: u64,
    /// False if the pass stopped early, because the cluster changed or is short of space.
    pub is_complete: bool,
}

/// What happened to one version.
enum VersionOutcome {
    Unchanged,
    Restriped,
    SkippedSseC,
}

impl Gateway {
    /// Restripes the metadata groups that are assigned to this gateway, whenever they need it.
    pub(super) async fn restripe_when_needed(self, has_automatic_backups: bool) {
        let job = self.metadata().job(JobKind::Restripe);
        let mut next_pass_times = BTreeMap::new();
        loop {
            sleep(POLL_INTERVAL.scaled()).await;
            let shape = self.metadata().map().shape();
            next_pass_times.retain(|(_, pass_shape), _| *pass_shape == shape);
            // Gateways are writing narrow stripes. Widen them as soon as the nodes are back.
            let is_narrowed = write_shape(&self.state) < shape;
            for group_id in self.metadata().index_groups() {
                // Large clusters seldom have narrow stripes, and finding them takes a scan. So
                // a gateway does not look for them whenever it starts.
                let first_pass_at = (shape == Shape::FULL)
                    .then(|| Instant::now() + self.state.lifecycle_day_length);
                let next_pass_at = next_pass_times
                    .entry((group_id, shape))
                    .or_insert(first_pass_at);
                let result = if is_narrowed {
                    *next_pass_at = next_pass_at.map(|_| Instant::now());
                    Ok(())
                } else {
                    self.restripe_if_due(group_id, shape, next_pass_at, has_automatic_backups)
                        .await
                };
                job.record_pass(group_id, result);
            }
        }
    }

    /// Restripes the metadata group if a pass is due and the group has stripes of the wrong shape.
    /// If `next_pass_at` is `None`, the group first finishes counting its stripes by shape.
    async fn restripe_if_due(
        &self,
        group_id: MetaGroupId,
        shape: Shape,
        next_pass_at: &mut Option<Instant>,
        has_automatic_backups: bool,
    ) -> Result<(), MetadataError> {
        let has_wider_stripes = shape < Shape::FULL && {
            let shape_counts = match self.query_shape_counts(group_id).await? {
                Some(counts) if next_pass_at.is_some() => counts,
                _ => self.finish_counting_shapes(group_id).await?,
            };
            shape_counts.count_wider_than(shape) > 0
        };
        let is_due = *next_pass_at.get_or_insert_with(Instant::now) <= Instant::now();
        if !is_due
            || !self
                .may_move_objects(group_id, has_automatic_backups)
                .await?
            || !self.may_restripe_to(shape).await?
        {
            return Ok(());
        }
        if !has_wider_stripes && !self.has_narrow_stripes(group_id, shape).await? {
            *next_pass_at = Some(Instant::now() + self.state.lifecycle_day_length);
            return Ok(());
        }
        let pass_result = self.restripe_group(group_id).await?;
        if pass_result.is_complete {
            let RestripePassResult {
                restriped_versions,
                failed_versions,
                skipped_sse_c_versions: skipped_sse_c,
                ..
            } = pass_result;
            tracing::info!(group = %group_id, %shape, restriped = restriped_versions, failed = failed_versions, sse_c = skipped_sse_c, "finished a pass of restriping a metadata group's objects to the current \
                erasure-coding layout");
            let day_divisor = if restriped_versions + failed_versions > 0 {
                RETRY_DAY_DIVISOR
            } else {
                1
            };
            *next_pass_at = Some(Instant::now() + self.state.lifecycle_day_length / day_divisor);
        }
        Ok(())
    }

    /// Whether the group has a stripe that is narrower than `shape`, and holds more than a small
    /// object. Scans the stripe table, which is much cheaper than a pass.
    async fn has_narrow_stripes(
        &self,
        group_id: MetaGroupId,
        shape: Shape,
    ) -> Result<bool, MetadataError> {
        let mut after = None;
        loop {
            let started_at = Instant::now();
            let query = queries::Stripes {
                after,
                limit: STRIPES_MAX as u32,
            };
            let rows = self.metadata().query(group_id, query).await?.response;
            let has_narrow_stripe = rows
                .iter()
                .any(|row| row.shape() < shape && row.live_bytes as usize > SMALL_BYTES_MAX);
            after = rows.last().map(|row| row.id);
            if has_narrow_stripe || after.is_none() {
                return Ok(has_narrow_stripe);
            }
            sleep(started_at.elapsed()).await;
        }
    }

    async fn query_shape_counts(
        &self,
        group_id: MetaGroupId,
    ) -> Result<Option<ShapeCounts>, MetadataError> {
        Ok(self
            .metadata()
            .query(group_id, queries::Shapes)
            .await?
            .response)
    }

    /// Sends `CountShapes` commands until the metadata group has counted all its stripes.
    ///
    /// The `Shapes` query succeeds even if a few stripes are still uncounted, because it counts
    /// those on the fly. One more command is therefore sent after the query first succeeds, to
    /// complete the stored counts.
    async fn finish_counting_shapes(
        &self,
        group_id: MetaGroupId,
    ) -> Result<ShapeCounts, MetadataError> {
        loop {
            let started_at = Instant::now();
            let shape_counts = self.query_shape_counts(group_id).await?;
            let envelope = Envelope::without_lease(IndexCommand::CountShapes {
                limit: STRIPES_PER_COUNT_COMMAND,
            });
            let reply = self.metadata().commit(group_id, envelope).await?;
            reply.map_err(|rejection| MetadataError::Rejected(rejection.to_string()))?;
            match shape_counts {
                Some(counts) => return Ok(counts),
                None => sleep(started_at.elapsed()).await,
            }
        }
    }

    /// Copies a metadata group's objects into new stripes if their stripes do not have the
    /// cluster's shape.
    pub async fn restripe_group(
        &self,
        group_id: MetaGroupId,
    ) -> Result<RestripePassResult, MetadataError> {
        let shape = self.metadata().map().shape();
        let mut pass_result = RestripePassResult::default();
        let config = self.metadata().refresh_config().await?;
        let bucket_ids: Vec<BucketId> = config.buckets.values().map(|bucket| bucket.id).collect();
        for bucket in bucket_ids {
            let mut list_marker = None;
            let mut has_more = true;
            while has_more {
                if !self.may_restripe_to(shape).await? {
                    return Ok(pass_result);
                }
                let request = ListVersionsRequest {
                    bucket,
                    prefix: String::new(),
                    delimiter: None,
                    after: list_marker.take(),
                    limit: VERSIONS_PER_PAGE,
                    with_tags: false,
                };
                let query = queries::Versions(request);
                let page = self.metadata().query(group_id, query).await?.response;
                let mut entries = Vec::new();
                for entry in page.entries {
                    if let VersionListEntry::Version(entry) = entry {
                        list_marker =
                            Some((entry.key.clone(), Some(VersionRef::Id(entry.attributes.id))));
                        entries.push(entry);
                    }
                }
                has_more = page.has_more && list_marker.is_some();
                let (small_entries, large_entries): (Vec<_>, Vec<_>) = entries
                    .into_iter()
                    .filter(|entry| entry.size > 0)
                    .partition(|entry| entry.size <= SMALL_BYTES_MAX as u64);
                self.restripe_batch(bucket, small_entries, shape, &mut pass_result)
                    .await;
                for entry in large_entries {
                    if !self.may_restripe_to(shape).await? {
                        return Ok(pass_result);
                    }
                    self.restripe_batch(bucket, vec![entry], shape, &mut pass_result)
                        .await;
                }
            }
        }
        Ok(RestripePassResult {
            is_complete: true,
            ..pass_result
        })
    }

    async fn may_restripe_to(&self, shape: Shape) -> Result<bool, MetadataError> {
        let map = self.metadata().map();
        Ok(map.shape() == shape
            && write_shape(&self.state) == shape
            && is_cluster_stable(&map)
            && self.has_space_for(JobKind::Restripe).await?)
    }

    /// Restripes versions concurrently. Unless an operator has set a limit, then pauses for as long as
    /// that took, so that restriping runs only half of the time.
    async fn restripe_batch(
        &self,
        bucket_id: BucketId,
        entries: Vec<VersionEntry>,
        shape: Shape,
        pass_result: &mut RestripePassResult,
    ) {
        let started_at = Instant::now();
        let restripe_futures = entries.into_iter().map(|entry| async move {
            let result = self.restripe_version(bucket_id, &entry, shape).await;
            result.inspect_err(
                |error| tracing::debug!(key = entry.key, %error, "failed to restripe an object"),
            )
        });
        let mut results =
            futures::stream::iter(restripe_futures).buffer_unordered(CONCURRENT_SMALL_COPIES_MAX);
        while let Some(result) = results.next().await {
            match result {
                Ok(VersionOutcome::Unchanged) => {}
                Ok(VersionOutcome::Restriped) => pass_result.restriped_versions += 1,
                Ok(VersionOutcome::SkippedSseC) => pass_result.skipped_sse_c_versions += 1,
                Err(_) => pass_result.failed_versions += 1,
            }
        }
        if self
            .metadata()
            .job(JobKind::Restripe)
            .operator_limit()
            .is_none()
        {
            sleep(started_at.elapsed()).await;
        }
    }

    async fn restripe_version(
        &self,
        bucket: BucketId,
        entry: &VersionEntry,
        shape: Shape,
    ) -> Result<VersionOutcome, OpError> {
        let source = SourceVersion::new(bucket, &entry.key, entry.attributes.id)?;
        let mut outcome = VersionOutcome::Unchanged;
        for unit in self
            .list_units(&source, entry.command_id, entry.size)
            .await?
        {
            if !self.needs_restriping(&source, &unit, shape).await? {
                continue;
            }
            let encryption = entry.attributes.encryption.as_deref();
            if encryption.is_some_and(|encryption| encryption.kind == EncryptionKind::Customer) {
                return Ok(VersionOutcome::SkippedSseC);
            }
            let job = self.metadata().job(JobKind::Restripe);
            self.move_unit(job, &source, &unit).await?;
            outcome = VersionOutcome::Restriped;
        }
        Ok(outcome)
    }

    /// Whether one of the unit's stripes is wider than `shape`, or narrower for no good reason.
    async fn needs_restriping(
        &self,
        source: &SourceVersion,
        unit: &RewriteUnit,
        shape: Shape,
    ) -> Result<bool, MetadataError> {
        let is_small = unit.size <= SMALL_BYTES_MAX as u64;
        let has_wrong_shape = |segment: &Segment| match segment.stripe_row.shape().cmp(&shape) {
            Ordering::Greater => true,
            Ordering::Equal => false,
            Ordering::Less => !is_small,
        };
        let mut offset = unit.offset;
        while offset < unit.offset + unit.size {
            let query = queries::VersionSegments {
                bucket: source.bucket,
                key: source.key.clone(),
                version_command_id: unit.manifest_version,
                version_id: source.id,
                range: (offset, unit.offset + unit.size),
            };
            let response = self
                .metadata()
                .query(self.group_of_source(source), query)
                .await?;
            let segments = response.response.unwrap_or_default();
            if segments.iter().any(has_wrong_shape) {
                return Ok(true);
            }
            let Some(last_segment) = segments.last() else {
                break;
            };
            offset = last_segment.object_offset + u64::from(last_segment.extent.bytes);
        }
        Ok(false)
    }
}

/// Whether the cluster is stable enough for restriping. All nodes must be up, and every placement
/// group must have all its disks. Stripes of the current shape must survive the configured number
/// of node failures.
///
/// In an unstable cluster, the shape may be temporary, and the new shards would have to move again.
/// Repair also needs the bandwidth.
fn is_cluster_stable(map: &ClusterMap) -> bool {
    map.nodes.values().all(|node| node.state == NodeState::Up)
        && map.has_intended_tolerance()
        && map.healthy_group_count() == map.groups.len()
}
