//! The checkpoint workload: all ranks (the processes of a training job) concurrently save their
//! state as multipart uploads, and read it back with range requests.

use super::tally::RequestStats;
use crate::load::LoadClient;
use crate::transport::Worker;
use anyhow::{Result, ensure};
use std::time::Instant;
use tenfour_client::Pattern;
use tokio::task::JoinSet;

/// The keys and sizes of a checkpoint.
#[derive(Clone, Debug)]
pub(super) struct CheckpointLayout {
    pub(super) key_prefix: String,
    /// Size of each rank's state.
    pub(super) bytes_per_rank: u64,
    pub(super) part_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CheckpointPhase {
    Save,
    ReadBack,
}

impl CheckpointLayout {
    fn key(&self, rank: u16) -> String {
        format!("{}rank-{rank:05}", self.key_prefix)
    }

    /// Returns the offset and content of each part of a rank's state.
    fn parts(&self, rank: u16) -> impl Iterator<Item = (u64, Pattern)> {
        let total_bytes = self.bytes_per_rank;
        let part_bytes = self.part_bytes.max(1);
        (0..total_bytes.div_ceil(part_bytes)).map(move |part_index| {
            let offset = part_index * part_bytes;
            (
                offset,
                Pattern::new(
                    (u64::from(rank) << 32) | part_index,
                    part_bytes.min(total_bytes - offset),
                ),
            )
        })
    }

    /// Saves a rank's state, and returns the number of parts saved. If `deadline` passes, completes
    /// the upload early, with the parts sent so far.
    pub(super) async fn save(
        &self,
        rank: u16,
        deadline: Option<Instant>,
        worker: &mut Worker,
        stats: &mut RequestStats,
    ) -> Result<usize> {
        let mut upload = worker.create_upload(&self.key(rank)).await?;
        let mut parts_saved = 0;
        for (_, content) in self.parts(rank) {
            worker.prepare_put_buffer(content).await?;
            let started_at = Instant::now();
            worker.put_part(&mut upload).await?;
            stats.record_request(started_at.elapsed(), content.len())?;
            parts_saved += 1;
            if is_past(deadline) {
                break;
            }
        }
        worker.complete_upload(&upload).await?;
        Ok(parts_saved)
    }

    /// Reads back the first `part_count` parts of a rank's state, stopping early at `deadline`.
    pub(super) async fn read_back(
        &self,
        rank: u16,
        part_count: usize,
        deadline: Option<Instant>,
        worker: &mut Worker,
        stats: &mut RequestStats,
    ) -> Result<()> {
        let key = self.key(rank);
        for (offset, content) in self.parts(rank).take(part_count) {
            if is_past(deadline) {
                break;
            }
            let started_at = Instant::now();
            let data = worker.read(&key, Some(offset), content.len()).await?;
            ensure!(
                content.matches(0, data),
                "{key} does not match the saved data in the {} bytes at offset {offset}",
                data.len()
            );
            stats.record_request(started_at.elapsed(), content.len())?;
        }
        Ok(())
    }

    /// Runs `phase` for all ranks concurrently. Each of `workers` acts as one rank.
    pub(super) async fn run_all_ranks(
        &self,
        phase: CheckpointPhase,
        workers: Vec<Worker>,
    ) -> Result<RequestStats> {
        let mut rank_tasks = JoinSet::new();
        for (rank, mut worker) in (0..).zip(workers) {
            let layout = self.clone();
            rank_tasks.spawn(async move {
                let mut stats = RequestStats::new()?;
                match phase {
                    CheckpointPhase::Save => {
                        layout.save(rank, None, &mut worker, &mut stats).await?;
                    }
                    CheckpointPhase::ReadBack => {
                        layout
                            .read_back(rank, usize::MAX, None, &mut worker, &mut stats)
                            .await?;
                    }
                }
                anyhow::Ok(stats)
            });
        }
        let mut stats = RequestStats::new()?;
        while let Some(task_result) = rank_tasks.join_next().await {
            stats.merge(&task_result??)?;
        }
        Ok(stats)
    }
}

fn is_past(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| Instant::now() >= deadline)
}
