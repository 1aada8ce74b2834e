//! Bucket usage over metadata groups 1..n, and the distribution of quotas among them.
//!
//! Each group rejects writes beyond its share, so a quota holds exactly, however many gateways
//! write at once. To raise one group's share, the others' are lowered first.

mod plan;

use crate::api::cluster::{ClusterCommand, ClusterRejection, Quota};
use crate::api::index::{
    BucketUsage, IndexQuery, IndexResponse, QuotaShare, USAGE_BUCKETS_MAX, Usage,
    VersionedIndexResponse,
};
use crate::client::{Metadata, MetadataError, invalid_response};
use plan::{GroupQuota, Step};
use std::time::Duration;
use tenfour_types::{BucketId, MetaGroupId, Scaled as _};

/// Maximum number of allocation steps. Each step may lose a race with a concurrent reallocation.
const STEPS_MAX: usize = 32;
/// Initial delay between polls while the groups learn of a new allocation; later delays are longer.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// Time allowed for the groups to agree on an allocation; longer than slow disks or a leader change
/// need. If the groups still disagree after it, their state was restored from a backup.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a bucket's quota allows a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaCheck {
    /// The write fits; holds the current usage.
    Available(Usage),
    /// The write would exceed the quota; holds the current usage.
    Full(Usage),
    /// The usage has not been counted yet.
    NotCounted,
}

/// A bucket's quota share and usage in each group.
struct Allocation {
    groups: Vec<(MetaGroupId, BucketUsage)>,
    /// The highest revision of any group.
    revision: u64,
    /// Whether all groups have that revision.
    is_converged: bool,
}

impl Allocation {
    fn new(groups: Vec<(MetaGroupId, Vec<BucketUsage>)>) -> Self {
        let first_usage = |(group, usage): (MetaGroupId, Vec<BucketUsage>)| {
            (group, usage.first().copied().unwrap_or_default())
        };
        let groups: Vec<(MetaGroupId, BucketUsage)> = groups.into_iter().map(first_usage).collect();
        let revision = groups
            .iter()
            .map(|(_, usage)| usage.revision)
            .max()
            .unwrap_or(0);
        let is_converged = groups.iter().all(|(_, usage)| usage.revision == revision);
        Self {
            groups,
            revision,
            is_converged,
        }
    }
}

impl Metadata {
    /// Returns the usage of each bucket, in order, or `None` while it is still being counted.
    pub async fn usage(&self, buckets: &[BucketId]) -> Result<Option<Vec<Usage>>, MetadataError> {
        let mut totals = Vec::with_capacity(buckets.len());
        for batch in buckets.chunks(USAGE_BUCKETS_MAX) {
            let Some(groups) = self.usage_by_group(batch).await? else {
                return Ok(None);
            };
            let total_for_bucket = |index: usize| {
                let per_group = groups.iter().filter_map(|(_, usage)| usage.get(index));
                per_group.fold(Usage::default(), |sum, usage| {
                    sum.saturating_add(usage.used)
                })
            };
            totals.extend((0..batch.len()).map(total_for_bucket));
        }
        Ok(Some(totals))
    }

    async fn usage_by_group(
        &self,
        buckets: &[BucketId],
    ) -> Result<Option<Vec<(MetaGroupId, Vec<BucketUsage>)>>, MetadataError> {
        let query = IndexQuery::Usage {
            buckets: buckets.to_vec(),
        };
        let extract_usage =
            |(group, response): (MetaGroupId, VersionedIndexResponse)| match response.response {
                IndexResponse::Usage(usage) => Ok(usage.map(|usage| (group, usage))),
                _ => Err(invalid_response()),
            };
        let groups = self.query_all(&query).await?.into_iter().map(extract_usage);
        let groups = groups.collect::<Result<Vec<_>, MetadataError>>()?;
        Ok(groups.into_iter().collect())
    }

    /// Returns the latest allocation, once all groups have it or the timeout has passed. Returns
    /// `None` until all rows are counted.
    async fn latest_allocation(
        &self,
        bucket: BucketId,
    ) -> Result<Option<Allocation>, MetadataError> {
        let mut elapsed = Duration::ZERO;
        loop {
            let Some(groups) = self.usage_by_group(&[bucket]).await? else {
                return Ok(None);
            };
            let allocation = Allocation::new(groups);
            if allocation.is_converged || elapsed >= CONVERGENCE_TIMEOUT {
                return Ok(Some(allocation));
            }
            let backoff = INITIAL_BACKOFF.max(elapsed / 4);
            tokio::time::sleep(backoff.scaled()).await;
            elapsed += backoff;
        }
    }

    /// Ensures that the groups' shares do not exceed the bucket's quota in total, and that the
    /// group in `request` has capacity for the additional usage. If the quota has changed, the new
    /// one is used.
    pub async fn allocate_quota(
        &self,
        bucket: BucketId,
        mut quota: Quota,
        request: Option<(MetaGroupId, Usage)>,
    ) -> Result<QuotaCheck, MetadataError> {
        let (requesting_group, extra_usage) = request.unwrap_or_default();
        for _ in 0..STEPS_MAX {
            let Some(allocation) = self.latest_allocation(bucket).await? else {
                return Ok(QuotaCheck::NotCounted);
            };
            let Allocation {
                groups,
                revision,
                is_converged,
            } = allocation;
            if !is_converged {
                // Zero is the only share that is safe without knowing the others.
                let empty_share = QuotaShare {
                    objects: Some(0),
                    bytes: Some(0),
                };
                let shares = groups
                    .iter()
                    .map(|(group, _)| (*group, empty_share))
                    .collect();
                self.commit_allocation(bucket, &mut quota, revision, shares)
                    .await?;
                continue;
            }
            let used = groups.iter().fold(Usage::default(), |sum, (_, usage)| {
                sum.saturating_add(usage.used)
            });
            let index = groups
                .iter()
                .position(|(group, _)| *group == requesting_group)
                .unwrap_or(0);
            let plan_step = |quota, select_quota: fn(&BucketUsage) -> GroupQuota, amount| {
                let group_quotas: Vec<GroupQuota> = groups
                    .iter()
                    .map(|(_, usage)| select_quota(usage))
                    .collect();
                plan::next_step(quota, &group_quotas, (index, amount))
            };
            let object_quota = |usage: &BucketUsage| GroupQuota {
                used: usage.used.objects,
                share: usage.share.objects,
            };
            let byte_quota = |usage: &BucketUsage| GroupQuota {
                used: usage.used.bytes,
                share: usage.share.bytes,
            };
            let steps = (
                plan_step(quota.objects, object_quota, extra_usage.objects),
                plan_step(quota.bytes, byte_quota, extra_usage.bytes),
            );
            let (objects_step, bytes_step) = match steps {
                (Step::Full, _) | (_, Step::Full) => return Ok(QuotaCheck::Full(used)),
                (Step::Settled, Step::Settled) => return Ok(QuotaCheck::Available(used)),
                steps => steps,
            };
            let share_after = |step: &Step, index: usize, current_share: Option<u64>| match step {
                Step::Allocate(shares) => shares.get(index).copied().flatten(),
                Step::Settled | Step::Full => current_share,
            };
            let shares = groups.iter().enumerate().map(|(index, (group, usage))| {
                let QuotaShare {
                    objects: objects_share,
                    bytes: bytes_share,
                } = usage.share;
                let share = QuotaShare {
                    objects: share_after(&objects_step, index, objects_share),
                    bytes: share_after(&bytes_step, index, bytes_share),
                };
                (*group, share)
            });
            if !self
                .commit_allocation(bucket, &mut quota, revision, shares.collect())
                .await?
            {
                return Ok(QuotaCheck::Available(used));
            }
        }
        Err(MetadataError::Unavailable(
            "the bucket's quota keeps being reallocated by concurrent requests".to_owned(),
        ))
    }

    /// Commits an allocation, and returns whether the bucket still exists. After a concurrent
    /// reallocation or quota change, reloads `quota`.
    async fn commit_allocation(
        &self,
        bucket: BucketId,
        quota: &mut Quota,
        revision: u64,
        shares: Vec<(MetaGroupId, QuotaShare)>,
    ) -> Result<bool, MetadataError> {
        match self
            .cluster_command(ClusterCommand::DistributeQuota {
                bucket,
                quota: *quota,
                revision,
                shares,
            })
            .await?
        {
            Ok(_) => Ok(true),
            Err(ClusterRejection::QuotaChanged) => {
                *quota =
                    Quota::from_settings(&self.refresh_config().await?.bucket_settings(bucket));
                Ok(true)
            }
            Err(ClusterRejection::NoSuchBucket) => Ok(false),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }
}
