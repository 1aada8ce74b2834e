//! The multi-tenant workload of `tenfour bench train`. Each tenant has its own connections and
//! checkpoints. All tenants run the same mix of jobs, so that their latencies can be compared. A
//! shard here is a tar archive of images.

use super::checkpoint::CheckpointLayout;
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
enum WorkerJob {
    /// Reads images, one at a time.
    ReadImages,
    ReadTarShards,
    SaveAndReadCheckpoints,
}

/// The job of each of a tenant's workers.
const WORKER_JOBS: [WorkerJob; 4] = [
    WorkerJob::ReadImages,
    WorkerJob::ReadImages,
    WorkerJob::ReadTarShards,
    WorkerJob::SaveAndReadCheckpoints,
];
pub(super) const WORKERS_PER_TENANT: usize = WORKER_JOBS.len();

pub(super) struct TenantStats {
    pub(super) image_requests: RequestStats,
    /// Covers the range reads of tar shards, and the uploads and reads of checkpoint parts.
    pub(super) other_requests: RequestStats,
}

/// Runs all tenants concurrently for `duration`. `transports` holds one connection per tenant.
pub(super) async fn run_tenants(
    data_set: &Arc<DataSet>,
    checkpoint: &CheckpointLayout,
    transports: &[Transport],
    duration: Duration,
) -> Result<Vec<TenantStats>> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    let mut tenant_stats = Vec::new();
    for (tenant_index, transport) in (0..).zip(transports) {
        tenant_stats.push(TenantStats {
            image_requests: RequestStats::new()?,
            other_requests: RequestStats::new()?,
        });
        for (job, worker) in WORKER_JOBS
            .into_iter()
            .zip(transport.create_workers(WORKERS_PER_TENANT))
        {
            let (data_set, checkpoint) = (data_set.clone(), checkpoint.clone());
            tasks.spawn(async move {
                let stats = match job {
                    WorkerJob::ReadImages => {
                        read_random_objects(&data_set, data_set.images(), worker, deadline).await
                    }
                    WorkerJob::ReadTarShards => {
                        read_random_objects(&data_set, data_set.shards(), worker, deadline).await
                    }
                    WorkerJob::SaveAndReadCheckpoints => {
                        save_and_read_checkpoints(&checkpoint, tenant_index, worker, deadline).await
                    }
                };
                anyhow::Ok((tenant_index, job, stats?))
            });
        }
    }
    while let Some(result) = tasks.join_next().await {
        let (tenant_index, job, stats) = result??;
        let Some(tenant) = tenant_stats.get_mut(usize::from(tenant_index)) else {
            continue;
        };
        let totals = if job == WorkerJob::ReadImages {
            &mut tenant.image_requests
        } else {
            &mut tenant.other_requests
        };
        totals.merge(&stats)?;
    }
    Ok(tenant_stats)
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

async fn save_and_read_checkpoints(
    checkpoint: &CheckpointLayout,
    tenant_index: u16,
    mut worker: Worker,
    deadline: Instant,
) -> Result<RequestStats> {
    let mut stats = RequestStats::new()?;
    while Instant::now() < deadline {
        let saved_part_count = checkpoint
            .save(tenant_index, Some(deadline), &mut worker, &mut stats)
            .await?;
        checkpoint
            .read_back(
                tenant_index,
                saved_part_count,
                Some(deadline),
                &mut worker,
                &mut stats,
            )
            .await?;
    }
    Ok(stats)
}
