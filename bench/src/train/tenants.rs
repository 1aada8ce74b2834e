//! The multi-tenant workload. Each tenant has its own connections and checkpoints. All tenants run
//! the same mix of jobs, so that their latencies can be compared. A shard here is a tar archive of
//! images.

use super::checkpoint::Checkpoint;
use super::read::ObjectCursor;
use super::set::{DataSet, Object};
use super::tally::RequestStats;
use crate::transport::{Transport, Worker};
use anyhow::Result;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The task that a tenant's worker repeats until the deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Job {
    /// Reads images, one at a time.
    Images,
    Shards,
    Checkpoints,
}

/// The job of each of a tenant's workers.
const JOBS: [Job; 4] = [Job::Images, Job::Images, Job::Shards, Job::Checkpoints];
pub(super) const WORKERS_PER_TENANT: usize = JOBS.len();

pub(super) struct TenantStats {
    pub(super) image_requests: RequestStats,
    /// Requests for shard ranges and checkpoint parts.
    pub(super) other_requests: RequestStats,
}

/// Runs all tenants concurrently for `duration`. `transports` holds one connection per tenant.
pub(super) async fn run(
    data_set: &Arc<DataSet>,
    checkpoint: &Checkpoint,
    transports: &[Transport],
    duration: Duration,
) -> Result<Vec<TenantStats>> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    let mut tenants = Vec::new();
    for (tenant_index, transport) in (0..).zip(transports) {
        tenants.push(TenantStats {
            image_requests: RequestStats::new()?,
            other_requests: RequestStats::new()?,
        });
        for (job, worker) in JOBS.into_iter().zip(transport.workers(WORKERS_PER_TENANT)) {
            let (data_set, checkpoint) = (data_set.clone(), checkpoint.clone());
            tasks.spawn(async move {
                let stats = match job {
                    Job::Images => {
                        read_random_objects(&data_set, data_set.images(), worker, deadline).await
                    }
                    Job::Shards => {
                        read_random_objects(&data_set, data_set.shards(), worker, deadline).await
                    }
                    Job::Checkpoints => {
                        save_and_resume(&checkpoint, tenant_index, worker, deadline).await
                    }
                };
                anyhow::Ok((tenant_index, job, stats?))
            });
        }
    }
    while let Some(result) = tasks.join_next().await {
        let (tenant_index, job, stats) = result??;
        let Some(tenant) = tenants.get_mut(usize::from(tenant_index)) else {
            continue;
        };
        let totals = if job == Job::Images {
            &mut tenant.image_requests
        } else {
            &mut tenant.other_requests
        };
        totals.merge(&stats)?;
    }
    Ok(tenants)
}

/// Reads randomly chosen `objects` until the deadline.
async fn read_random_objects(
    data_set: &DataSet,
    objects: impl Iterator<Item = Object>,
    mut worker: Worker,
    deadline: Instant,
) -> Result<RequestStats> {
    let objects: Vec<Object> = objects.collect();
    let mut stats = RequestStats::new()?;
    while Instant::now() < deadline
        && let Some(object) = objects.get(rand::random_range(0..objects.len()))
    {
        let mut cursor = ObjectCursor::new(data_set, *object);
        while cursor.next(&mut worker, &mut stats).await?.is_some() && Instant::now() < deadline {}
    }
    Ok(stats)
}

async fn save_and_resume(
    checkpoint: &Checkpoint,
    tenant_index: u16,
    mut worker: Worker,
    deadline: Instant,
) -> Result<RequestStats> {
    let mut stats = RequestStats::new()?;
    while Instant::now() < deadline {
        let parts_saved = checkpoint
            .save(tenant_index, Some(deadline), &mut worker, &mut stats)
            .await?;
        checkpoint
            .read_back(
                tenant_index,
                parts_saved,
                Some(deadline),
                &mut worker,
                &mut stats,
            )
            .await?;
    }
    Ok(stats)
}
