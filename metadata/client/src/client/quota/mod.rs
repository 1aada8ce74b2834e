//! Bucket usage and quotas. A bucket's objects are spread over several metadata Raft groups. This
//! module sums the usage over those groups, and divides the quota into one share per group.
//!
//! Each group rejects writes beyond its share, so a quota is enforced exactly, however many
//! gateways write at once. Before one group's share is raised, the other groups' shares are
//! lowered.

mod plan;

use crate::api::cluster::{ClusterCommand, ClusterRejection, Quota};
use crate::api::index::{BucketUsage, QuotaShare, USAGE_BUCKETS_MAX, Usage};
use crate::api::queries;
use crate::client::{Metadata, MetadataError};
use futures::future::BoxFuture;
use plan::{AllocationStep, UsageAndShare};
use std::time::Duration;
use tenfour_types::{BucketId, MetaGroupId, Scaled as _};

/// Maximum number of steps in one call to [`Metadata::allocate_quota`]. Each step commits new
/// shares. A step is repeated if another client reallocates the quota at the same time.
const ALLOCATION_STEPS_MAX: usize = 32;
/// Initial delay between polls while new quota shares propagate to the groups. Later delays are
/// longer.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// Time allowed for the latest quota shares to reach all groups. It is longer than any delay from a
/// slow disk or an election. If a group still has an older share after this time, it must have been
/// restored from a backup.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a bucket's quota allows a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaCheck {
    /// The write fits. Holds the bucket's current usage.
    Available(Usage),
    /// The write would exceed the quota. Holds the bucket's current usage.
    Exceeded(Usage),
    /// The usage has not been counted yet.
    NotCounted,
}

/// A bucket's quota share and usage in each group.
struct QuotaAllocation {
    usage_by_group: Vec<(MetaGroupId, BucketUsage)>,
    /// The highest revision of the shares that any group reports. Each reallocation increments it.
    revision: u64,
    /// Whether all groups have that revision.
    is_converged: bool,
}

impl QuotaAllocation {
    fn new(usages_by_group: Vec<(MetaGroupId, Vec<BucketUsage>)>) -> Self {
        let first_usage = |(group, bucket_usages): (MetaGroupId, Vec<BucketUsage>)| {
            (group, bucket_usages.first().copied().unwrap_or_default())
        };
        let usage_by_group: Vec<(MetaGroupId, BucketUsage)> =
            usages_by_group.into_iter().map(first_usage).collect();
        let share_revision = usage_by_group
            .iter()
            .map(|(_, usage)| usage.share_revision)
            .max()
            .unwrap_or(0);
        let is_converged = usage_by_group
            .iter()
            .all(|(_, usage)| usage.share_revision == share_revision);
        Self {
            usage_by_group,
            revision: share_revision,
            is_converged,
        }
    }
}

impl Metadata {
    /// Returns the usage of each bucket, in the order of `bucket_ids`, or `None` while any group is
    /// still counting its usage.
    pub async fn bucket_usages(
        &self,
        bucket_ids: &[BucketId],
    ) -> Result<Option<Vec<Usage>>, MetadataError> {
        let mut bucket_totals = Vec::with_capacity(bucket_ids.len());
        for batch in bucket_ids.chunks(USAGE_BUCKETS_MAX) {
            let Some(usages_by_group) = self.query_usage_by_group(batch).await? else {
                return Ok(None);
            };
            let total_for_bucket = |bucket_index: usize| {
                let group_usages = usages_by_group
                    .iter()
                    .filter_map(|(_, usage)| usage.get(bucket_index));
                group_usages.fold(Usage::default(), |sum, usage| {
                    sum.saturating_add(usage.used)
                })
            };
            bucket_totals.extend((0..batch.len()).map(total_for_bucket));
        }
        Ok(Some(bucket_totals))
    }

    async fn query_usage_by_group(
        &self,
        bucket_ids: &[BucketId],
    ) -> Result<Option<Vec<(MetaGroupId, Vec<BucketUsage>)>>, MetadataError> {
        let query = queries::Usage {
            buckets: bucket_ids.to_vec(),
        };
        let responses = self.query_all_groups(&query).await?.into_iter();
        Ok(responses
            .map(|(group, response)| Some((group, response.response?)))
            .collect())
    }

    /// Reads the bucket's share and usage in each group. Polls until all groups have the same share
    /// revision, or `CONVERGENCE_TIMEOUT` has passed. Returns `None` while the bucket's usage is
    /// still being counted.
    async fn wait_for_converged_allocation(
        &self,
        bucket_id: BucketId,
    ) -> Result<Option<QuotaAllocation>, MetadataError> {
        let mut total_backoff = Duration::ZERO;
        loop {
            let Some(usages_by_group) = self.query_usage_by_group(&[bucket_id]).await? else {
                return Ok(None);
            };
            let allocation = QuotaAllocation::new(usages_by_group);
            if allocation.is_converged || total_backoff >= CONVERGENCE_TIMEOUT {
                return Ok(Some(allocation));
            }
            let backoff = INITIAL_BACKOFF.max(total_backoff / 4);
            tokio::time::sleep(backoff.scaled()).await;
            total_backoff += backoff;
        }
    }

    /// Distributes a bucket's quota among the groups. The shares never add up to more than the
    /// quota.
    ///
    /// `extra_demand` names a group, and the additional objects and bytes that it needs to store.
    /// That group's share is raised accordingly. If the bucket's quota is changed during the call,
    /// the new value replaces `quota`.
    #[inline(never)]
    pub fn allocate_quota(
        &self,
        bucket_id: BucketId,
        mut quota: Quota,
        extra_demand: Option<(MetaGroupId, Usage)>,
    ) -> BoxFuture<'_, Result<QuotaCheck, MetadataError>> {
        Box::pin(async move {
            // A cache's shares are fixed, and its groups reject only what no eviction could make fit.
            if bucket_id.is_cache() {
                let usages = self.bucket_usages(&[bucket_id]).await?;
                let usage = usages.into_iter().flatten().next().unwrap_or_default();
                return Ok(match extra_demand {
                    Some(_) => QuotaCheck::Exceeded(usage),
                    None => QuotaCheck::Available(usage),
                });
            }
            let (requesting_group, requested_usage) = extra_demand.unwrap_or_default();
            for _ in 0..ALLOCATION_STEPS_MAX {
                let Some(allocation) = self.wait_for_converged_allocation(bucket_id).await? else {
                    return Ok(QuotaCheck::NotCounted);
                };
                let QuotaAllocation {
                    usage_by_group,
                    revision: share_revision,
                    is_converged,
                } = allocation;
                if !is_converged {
                    // The groups disagree about the shares. Reset all shares to zero, the only value
                    // that is safe without knowing the other groups' shares.
                    let empty_share = QuotaShare {
                        max_objects: Some(0),
                        max_bytes: Some(0),
                    };
                    let shares = usage_by_group
                        .iter()
                        .map(|(group, _)| (*group, empty_share))
                        .collect();
                    self.commit_allocation(bucket_id, &mut quota, share_revision, shares)
                        .await?;
                    continue;
                }
                let total_usage = usage_by_group
                    .iter()
                    .fold(Usage::default(), |sum, (_, usage)| {
                        sum.saturating_add(usage.used)
                    });
                let requesting_group_index = usage_by_group
                    .iter()
                    .position(|(group, _)| *group == requesting_group)
                    .unwrap_or(0);
                let next_step_for_resource =
                    |resource_limit,
                     select_resource: fn(&BucketUsage) -> UsageAndShare,
                     requested_amount| {
                        let group_quotas: Vec<UsageAndShare> = usage_by_group
                            .iter()
                            .map(|(_, usage)| select_resource(usage))
                            .collect();
                        plan::next_step(
                            resource_limit,
                            &group_quotas,
                            (requesting_group_index, requested_amount),
                        )
                    };
                let select_objects = |usage: &BucketUsage| UsageAndShare {
                    used: usage.used.objects,
                    share: usage.share.max_objects,
                };
                let select_bytes = |usage: &BucketUsage| UsageAndShare {
                    used: usage.used.bytes,
                    share: usage.share.max_bytes,
                };
                let steps = (
                    next_step_for_resource(
                        quota.max_objects,
                        select_objects,
                        requested_usage.objects,
                    ),
                    next_step_for_resource(quota.max_bytes, select_bytes, requested_usage.bytes),
                );
                let (objects_step, bytes_step) = match steps {
                    (AllocationStep::InsufficientQuota, _)
                    | (_, AllocationStep::InsufficientQuota) => {
                        return Ok(QuotaCheck::Exceeded(total_usage));
                    }
                    (AllocationStep::Settled, AllocationStep::Settled) => {
                        return Ok(QuotaCheck::Available(total_usage));
                    }
                    steps => steps,
                };
                let share_after_step =
                    |step: &AllocationStep, group_index: usize, current_share: Option<u64>| {
                        match step {
                            AllocationStep::SetShares(shares) => {
                                shares.get(group_index).copied().flatten()
                            }
                            AllocationStep::Settled | AllocationStep::InsufficientQuota => {
                                current_share
                            }
                        }
                    };
                let shares =
                    usage_by_group
                        .iter()
                        .enumerate()
                        .map(|(group_index, (group, usage))| {
                            let QuotaShare {
                                max_objects: objects_share,
                                max_bytes: bytes_share,
                            } = usage.share;
                            let share = QuotaShare {
                                max_objects: share_after_step(
                                    &objects_step,
                                    group_index,
                                    objects_share,
                                ),
                                max_bytes: share_after_step(&bytes_step, group_index, bytes_share),
                            };
                            (*group, share)
                        });
                if !self
                    .commit_allocation(bucket_id, &mut quota, share_revision, shares.collect())
                    .await?
                {
                    return Ok(QuotaCheck::Available(total_usage));
                }
            }
            Err(MetadataError::Unavailable(
                "failed to allocate the bucket's quota: concurrent requests keep reallocating it"
                    .to_owned(),
            ))
        })
    }

    /// Commits new shares, and returns whether the bucket still exists.
    ///
    /// The commit may be rejected because of a concurrent reallocation or quota change. In that
    /// case this function reloads `quota` and returns `true`, so that the caller plans again.
    async fn commit_allocation(
        &self,
        bucket: BucketId,
        quota: &mut Quota,
        expected_revision: u64,
        shares: Vec<(MetaGroupId, QuotaShare)>,
    ) -> Result<bool, MetadataError> {
        match self
            .cluster_command(ClusterCommand::DistributeQuota {
                bucket,
                expected_quota: *quota,
                expected_revision,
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
