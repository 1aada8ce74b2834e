//! What buckets hold over all index groups, and their quotas, which are dealt out to the groups.
//!
//! Each group refuses what exceeds its share, so that a quota holds exactly, however many gateways store at once. Who needs more in one group has the others
//! give up theirs first.

mod plan;

use crate::api::cluster::{ClusterCommand, ClusterRejection, Quota};
use crate::api::index::{
    BucketUsage, IndexQuery, IndexResponse, IndexResponseAt, QuotaShare, USAGE_BUCKETS_MAX, Usage,
};
use crate::client::{Metadata, MetadataError, invalid_response};
use plan::{GroupQuota, Step};
use std::time::Duration;
use tenfour_types::{BucketId, MetaGroupId, Scaled as _};

/// Steps until it is given up: each is overtaken by somebody else's.
const STEPS_MAX: usize = 32;
/// Groups hear of a dealing one after the other: they are asked again after this, and then ever more rarely.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// Between questions they are given so much time to agree: more than slow disks or a change of leader take. Those who do
/// not are of a state that was restored.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a bucket has room.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaCheck {
    /// It has; it holds so much.
    Available(Usage),
    /// Its quota has not room for that; it holds so much.
    Full(Usage),
    /// It is not known yet how much it holds.
    NotCounted,
}

/// The shares of a bucket's quota, and what it holds.
struct Allocation {
    groups: Vec<(MetaGroupId, BucketUsage)>,
    /// The last dealing that a group has heard of.
    revision: u64,
    /// All have.
    is_converged: bool,
}

impl Allocation {
    fn new(groups: Vec<(MetaGroupId, Vec<BucketUsage>)>) -> Self {
        let first_usage = |(group, usage): (MetaGroupId, Vec<BucketUsage>)| {
            (group, usage.first().copied().unwrap_or_default())
        };
        let groups: Vec<(MetaGroupId, BucketUsage)> = groups.into_iter().map(first_usage).collect();
        let revision = groups.iter().map(|(_, usage)| usage.revision).max().unwrap_or(0);
        let is_converged = groups.iter().all(|(_, usage)| usage.revision == revision);
        Self { groups, revision, is_converged }
    }
}

impl Metadata {
    /// What buckets hold, in their order; `None` as long as that is being counted.
    pub async fn usage(&self, buckets: &[BucketId]) -> Result<Option<Vec<Usage>>, MetadataError> {
        let mut all = Vec::with_capacity(buckets.len());
        for batch in buckets.chunks(USAGE_BUCKETS_MAX) {
            let Some(groups) = self.usage_by_group(batch).await? else { return Ok(None) };
            let sum = |at: usize| {
                let per_group = groups.iter().filter_map(|(_, usage)| usage.get(at));
                per_group.fold(Usage::default(), |sum, usage| sum.plus(usage.used))
            };
            all.extend((0..batch.len()).map(sum));
        }
        Ok(Some(all))
    }

    async fn usage_by_group(
        &self,
        buckets: &[BucketId],
    ) -> Result<Option<Vec<(MetaGroupId, Vec<BucketUsage>)>>, MetadataError> {
        let query = IndexQuery::Usage { buckets: buckets.to_vec() };
        let usage = |(group, response): (MetaGroupId, IndexResponseAt)| match response.response {
            IndexResponse::Usage(usage) => Ok(usage.map(|usage| (group, usage))),
            _ => Err(invalid_response()),
        };
        let groups = self.query_all(&query).await?.into_iter().map(usage);
        let groups = groups.collect::<Result<Vec<_>, MetadataError>>()?;
        Ok(groups.into_iter().collect())
    }

    /// The last dealing, when all groups have heard of it, or had time enough to; `None` as long as not all rows are counted.
    async fn last_allocation(&self, bucket: BucketId) -> Result<Option<Allocation>, MetadataError> {
        let mut waited = Duration::ZERO;
        loop {
            let Some(groups) = self.usage_by_group(&[bucket]).await? else { return Ok(None) };
            let allocation = Allocation::new(groups);
            if allocation.is_converged || waited >= CONVERGENCE_TIMEOUT {
                return Ok(Some(allocation));
            }
            let pause = INITIAL_BACKOFF.max(waited / 4);
            tokio::time::sleep(pause.scaled()).await;
            waited += pause;
        }
    }

    /// Sees to it that the groups have no more than a bucket's quota together, and one of them room for so much more. When that is another quota by now,
    /// it goes by the new one.
    pub async fn allocate_quota(
        &self,
        bucket: BucketId,
        mut quota: Quota,
        need: Option<(MetaGroupId, Usage)>,
    ) -> Result<QuotaCheck, MetadataError> {
        let (needy, need) = need.unwrap_or_default();
        for _ in 0..STEPS_MAX {
            let Some(allocation) = self.last_allocation(bucket).await? else {
                return Ok(QuotaCheck::NotCounted);
            };
            let Allocation { groups, revision, is_converged } = allocation;
            if !is_converged {
                // What all can be given without knowing the others' shares.
                let empty_share = QuotaShare { objects: Some(0), bytes: Some(0) };
                let shares = groups.iter().map(|(group, _)| (*group, empty_share)).collect();
                self.commit_allocation(bucket, &mut quota, revision, shares).await?;
                continue;
            }
            let used = groups.iter().fold(Usage::default(), |sum, (_, usage)| sum.plus(usage.used));
            let at = groups.iter().position(|(group, _)| *group == needy).unwrap_or(0);
            let plan = |quota, part: fn(&BucketUsage) -> GroupQuota, need| {
                let parts: Vec<GroupQuota> = groups.iter().map(|(_, usage)| part(usage)).collect();
                plan::next_step(quota, &parts, (at, need))
            };
            let objects =
                |usage: &BucketUsage| GroupQuota { used: usage.used.objects, share: usage.share.objects };
            let bytes = |usage: &BucketUsage| GroupQuota { used: usage.used.bytes, share: usage.share.bytes };
            let steps = (plan(quota.objects, objects, need.objects), plan(quota.bytes, bytes, need.bytes));
            let (objects, bytes) = match steps {
                (Step::Full, _) | (_, Step::Full) => return Ok(QuotaCheck::Full(used)),
                (Step::Settled, Step::Settled) => return Ok(QuotaCheck::Available(used)),
                steps => steps,
            };
            let share = |step: &Step, at: usize, known: Option<u64>| match step {
                Step::Allocate(shares) => shares.get(at).copied().flatten(),
                Step::Settled | Step::Full => known,
            };
            let shares = groups.iter().enumerate().map(|(at, (group, usage))| {
                let QuotaShare { objects: known_objects, bytes: known_bytes } = usage.share;
                let share = QuotaShare {
                    objects: share(&objects, at, known_objects),
                    bytes: share(&bytes, at, known_bytes),
                };
                (*group, share)
            });
            if !self.commit_allocation(bucket, &mut quota, revision, shares.collect()).await? {
                return Ok(QuotaCheck::Available(used));
            }
        }
        Err(MetadataError::Unavailable(
            "the bucket's quota keeps being reallocated by concurrent requests".to_owned(),
        ))
    }

    /// Whether the bucket is still there. Somebody else may have dealt first, or changed the quota: then it is looked at again.
    async fn commit_allocation(
        &self,
        bucket: BucketId,
        quota: &mut Quota,
        revision: u64,
        shares: Vec<(MetaGroupId, QuotaShare)>,
    ) -> Result<bool, MetadataError> {
        match self
            .cluster(ClusterCommand::DistributeQuota { bucket, quota: *quota, revision, shares })
            .await?
        {
            Ok(_) => Ok(true),
            Err(ClusterRejection::QuotaChanged) => {
                *quota = Quota::from_settings(&self.refresh_config().await?.settings_of(bucket));
                Ok(true)
            }
            Err(ClusterRejection::NoSuchBucket) => Ok(false),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }
}
