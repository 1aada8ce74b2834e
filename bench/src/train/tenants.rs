//! The multi-tenant workload of `tenfour bench train`. Each tenant has its own connections and
//! checkpoints. All tenants run the same mix of jobs, so that their latencies can be compared. A
//! shard here is a tar archive of images.

use super::checkpoint::CheckpointLayout;
use super::read::ObjectCursor;
use super::set::{DataSet, DataSetObject};
use super::tally::RequestStats;
use crate::transport::{Transport, Worker};
use anyhow::Result;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The job that one of a tenant's workers repeats until the workload ends.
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
    pub(super) image_request_stats: RequestStats,
    /// Covers the range reads of tar shards, and the uploads and reads of checkpoint parts.
    pub(super) other_request_stats: RequestStats,
}

/// Runs all tenants concurrently for `duration`. `transports` holds one client per tenant.
pub(super) async fn run_tenants(
    data_set: &Arc<DataSet>,
    checkpoint_layout: &CheckpointLayout,
    transports: &[Transport],
    duration: Duration,
) -> Result<Vec<TenantStats>> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    let mut tenant_stats = Vec::new();
    for (tenant_index, transport) in (0..).zip(transports) {
        tenant_stats.push(TenantStats {
            image_request_stats: RequestStats::new()?,
            other_request_stats: RequestStats::new()?,
        });
        for (job, worker) in WORKER_JOBS
            .into_iter()
            .zip(transport.create_workers(WORKERS_PER_TENANT))
        {
            let data_set = data_set.clone();
            let checkpoint_layout = checkpoint_layout.clone();
            tasks.spawn(async move {
                let job_result = match job {
                    WorkerJob::ReadImages => {
                        read_random_objects(&data_set, data_set.images(), worker, deadline).await
                    }
                    WorkerJob::ReadTarShards => {
                        read_random_objects(&data_set, data_set.shards(), worker, deadline).await
                    }
                    WorkerJob::SaveAndReadCheckpoints => {
                        save_and_read_checkpoints(
                            &checkpoint_layout,
                            tenant_index,
                            worker,
                            deadline,
                        )
                        .await
                    }
                };
                anyhow::Ok((tenant_index, job, job_result?))
            });
        }
    }
    while let Some(result) = tasks.join_next().await {
        let (tenant_index, job, stats) = result??;
        let Some(tenant) = tenant_stats.get_mut(usize::from(tenant_index)) else {
            continue;
        };
        let tenant_totals = if job == WorkerJob::ReadImages {
            &mut tenant.image_request_stats
        } else {
            &mut tenant.other_request_stats
        };
        tenant_totals.merge(&stats)?;
    }
    Ok(tenant_stats)
}

/// Reads randomly chosen `objects` until the deadline.
pub(super) async fn read_random_objects(
    data_set: &DataSet,
    objects: impl Iterator<Item = DataSetObject>,
    mut worker: Worker,
    deadline: Instant,
) -> Result<RequestStats> {
    let objects: Vec<DataSetObject> = objects.collect();
    let mut stats = RequestStats::new()?;
    while Instant::now() < deadline
        && let Some(object) = objects.get(rand::random_range(0..objects.len()))
    {
        let mut cursor = ObjectCursor::new(data_set, *object);
        while cursor
            .read_next_range(&mut worker, &mut stats)
            .await?
            .is_some()
            && Instant::now() < deadline
        {}
    }
    Ok(stats)
}

async fn save_and_read_checkpoints(
    checkpoint_layout: &CheckpointLayout,
    tenant_index: u16,
    mut worker: Worker,
    deadline: Instant,
) -> Result<RequestStats> {
    let mut stats = RequestStats::new()?;
    while Instant::now() < deadline {
        let saved_part_count = checkpoint_layout
            .save(tenant_index, Some(deadline), &mut worker, &mut stats)
            .await?;
        checkpoint_layout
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
