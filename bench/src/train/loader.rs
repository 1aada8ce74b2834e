//! The data loader of the training benchmark. Like PyTorch's `DataLoader`, it has workers that
//! prefetch whole batches of images for a GPU.
//!
//! The GPU takes batches from the workers round-robin, so a slow worker delays the others. A timer
//! simulates the GPU. Computing a batch takes the configured step time. During that time, the GPU
//! can accept one more batch.

use super::read::{ObjectCursor, read_image_batch};
use super::set::{DataSet, DataSetObject};
use super::tally::RequestStats;
use crate::transport::Worker;
use anyhow::Result;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Number of finished batches that a worker may queue while it builds the next one.
const PREFETCH_BATCHES: usize = 1;

/// Parameters for iterating over the data set.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrainingPlan {
    pub(super) epoch_count: usize,
    /// Images per batch.
    pub(super) batch_size: usize,
    /// GPU time per batch.
    pub(super) step_time: Duration,
    /// Whether a worker reads a whole batch with one `get_many` call, instead of one GET per image.
    pub(super) uses_get_many: bool,
}

impl TrainingPlan {
    /// Returns the images that each worker reads over all epochs. Each epoch is shuffled, and the
    /// batches are assigned to the workers round-robin.
    pub(super) fn assign_shuffled_images(
        &self,
        data_set: &DataSet,
        worker_count: usize,
    ) -> Vec<Vec<DataSetObject>> {
        let mut rng = StdRng::seed_from_u64(0);
        let shuffled_epoch = |_| {
            let mut images: Vec<DataSetObject> = data_set.images().collect();
            images.shuffle(&mut rng);
            images
        };
        distribute_round_robin(
            &(0..self.epoch_count)
                .flat_map(shuffled_epoch)
                .collect::<Vec<_>>(),
            self.batch_size,
            worker_count,
        )
    }

    /// Returns the shards (tar archives of images) that each worker reads over all epochs. The
    /// shards are assigned round-robin, without shuffling.
    pub(super) fn assign_shards_in_order(
        &self,
        data_set: &DataSet,
        worker_count: usize,
    ) -> Vec<Vec<DataSetObject>> {
        distribute_round_robin(
            &(0..self.epoch_count)
                .flat_map(|_| data_set.shards())
                .collect::<Vec<_>>(),
            1,
            worker_count,
        )
    }
}

/// Splits `objects` into chunks of `chunk_size`, and assigns the chunks to the workers round-robin.
/// Returns each worker's objects.
fn distribute_round_robin(
    objects: &[DataSetObject],
    chunk_size: usize,
    worker_count: usize,
) -> Vec<Vec<DataSetObject>> {
    let mut objects_by_worker = vec![Vec::new(); worker_count.max(1)];
    for (chunk_index, chunk) in objects.chunks(chunk_size.max(1)).enumerate() {
        let worker_index = chunk_index % objects_by_worker.len();
        objects_by_worker[worker_index].extend_from_slice(chunk);
    }
    objects_by_worker
}

pub(super) struct TrainingResult {
    pub(super) images_processed: u64,
    /// Time that the GPU spent waiting for images.
    pub(super) gpu_idle_time: Duration,
    pub(super) stats: RequestStats,
}

/// Makes each worker read its assigned objects, and feeds the resulting batches to the simulated
/// GPU.
pub(super) async fn run_training(
    data_set: &Arc<DataSet>,
    plan: TrainingPlan,
    workers_and_objects: Vec<(Worker, Vec<DataSetObject>)>,
) -> Result<TrainingResult> {
    let mut tasks = JoinSet::new();
    let mut batch_queues = VecDeque::new();
    for (worker, objects) in workers_and_objects {
        let (batch_size_sender, batch_queue) = mpsc::channel(PREFETCH_BATCHES);
        batch_queues.push_back(batch_queue);
        tasks.spawn(run_worker(
            data_set.clone(),
            worker,
            objects,
            plan,
            BatchBuilder {
                batch_size_sender,
                batch_size: plan.batch_size as u64,
                pending_image_count: 0,
            },
        ));
    }
    let mut gpu = SimulatedGpu {
        step_time: plan.step_time,
        busy_until: Instant::now(),
        idle_time: Duration::ZERO,
    };
    let mut images_processed = 0;
    while let Some(mut batch_queue) = batch_queues.pop_front() {
        let Some(batch_size_result) = batch_queue.recv().await else {
            continue;
        };
        let images_in_batch = batch_size_result?;
        images_processed += images_in_batch;
        batch_queues.push_back(batch_queue);
        sleep_until(gpu.accept_batch(
            Instant::now(),
            images_in_batch as f64 / plan.batch_size as f64,
        ))
        .await;
    }
    sleep_until(gpu.busy_until).await;
    let mut stats = RequestStats::new()?;
    while let Some(result) = tasks.join_next().await {
        stats.merge(&result??)?;
    }
    Ok(TrainingResult {
        images_processed,
        gpu_idle_time: gpu.idle_time,
        stats,
    })
}

async fn run_worker(
    data_set: Arc<DataSet>,
    mut worker: Worker,
    objects: Vec<DataSetObject>,
    plan: TrainingPlan,
    mut batch_builder: BatchBuilder,
) -> Result<RequestStats> {
    let mut stats = RequestStats::new()?;
    if plan.uses_get_many {
        for images in objects.chunks(plan.batch_size) {
            let result = read_image_batch(&data_set, images, &mut worker, &mut stats).await;
            batch_builder
                .send_batch_size(result.map(|()| images.len() as u64))
                .await;
        }
        return Ok(stats);
    }
    for object in objects {
        let mut cursor = ObjectCursor::new(&data_set, object);
        loop {
            match cursor.read_next_range(&mut worker, &mut stats).await {
                Ok(Some(image_count)) => batch_builder.add_images(image_count).await,
                Ok(None) => break,
                Err(error) => {
                    batch_builder.send_batch_size(Err(error)).await;
                    return Ok(stats);
                }
            }
        }
    }
    batch_builder.finish().await;
    Ok(stats)
}

/// Counts images as they arrive, and tells the simulated GPU the size of each completed batch.
struct BatchBuilder {
    batch_size_sender: mpsc::Sender<Result<u64>>,
    batch_size: u64,
    pending_image_count: u64,
}

impl BatchBuilder {
    async fn add_images(&mut self, image_count: u64) {
        self.pending_image_count += image_count;
        while self.pending_image_count >= self.batch_size {
            self.pending_image_count -= self.batch_size;
            self.send_batch_size(Ok(self.batch_size)).await;
        }
    }

    /// Sends the remaining images as a final, partial batch.
    async fn finish(self) {
        if self.pending_image_count > 0 {
            self.send_batch_size(Ok(self.pending_image_count)).await;
        }
    }

    async fn send_batch_size(&self, batch_size_result: Result<u64>) {
        // A send error can be ignored. The receiver is dropped only after a worker has failed, and
        // this task is then aborted too.
        let _ = self.batch_size_sender.send(batch_size_result).await;
    }
}

struct SimulatedGpu {
    /// Compute time for a full batch.
    step_time: Duration,
    /// When the GPU finishes all batches that it has accepted.
    busy_until: Instant,
    idle_time: Duration,
}

impl SimulatedGpu {
    /// Accepts a batch that arrives at `now`. `batch_fraction` is its size relative to a full
    /// batch. Returns the time at which its computation starts, which is also when the GPU can
    /// accept the next batch.
    fn accept_batch(&mut self, now: Instant, batch_fraction: f64) -> Instant {
        self.idle_time += now.saturating_duration_since(self.busy_until);
        let starts_at = now.max(self.busy_until);
        self.busy_until = starts_at + self.step_time.mul_f64(batch_fraction);
        starts_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_report::units::ByteSize;

    #[test]
    fn gpu_is_idle_only_without_input() {
        let started_at = Instant::now();
        let at_ms = |ms| started_at + Duration::from_millis(ms);
        let mut gpu = SimulatedGpu {
            step_time: Duration::from_millis(10),
            busy_until: started_at,
            idle_time: Duration::ZERO,
        };
        // The first batch arrives at 3 ms. The second arrives while the first is being computed. A
        // half-size batch arrives 5 ms after both have finished.
        assert_eq!(
            (gpu.accept_batch(at_ms(3), 1.0), gpu.idle_time),
            (at_ms(3), Duration::from_millis(3))
        );
        assert_eq!(
            (gpu.accept_batch(at_ms(4), 1.0), gpu.idle_time),
            (at_ms(13), Duration::from_millis(3))
        );
        assert_eq!(
            (gpu.accept_batch(at_ms(28), 0.5), gpu.idle_time),
            (at_ms(28), Duration::from_millis(8))
        );
        assert_eq!(gpu.busy_until, at_ms(33));
    }

    #[test]
    fn each_image_is_assigned_once_per_epoch() {
        let data_set = DataSet::new(1, 25, ByteSize(1000), ByteSize(5000));
        let plan = TrainingPlan {
            epoch_count: 2,
            batch_size: 4,
            step_time: Duration::ZERO,
            uses_get_many: false,
        };
        let images_by_worker = plan.assign_shuffled_images(&data_set, 3);
        assert_eq!(
            images_by_worker.iter().map(Vec::len).collect::<Vec<_>>(),
            [18, 16, 16]
        );
        let mut all_images = images_by_worker.concat();
        all_images.sort_by_key(|object| data_set.key(*object));
        let two_epochs: Vec<DataSetObject> =
            data_set.images().flat_map(|image| [image, image]).collect();
        assert_eq!(all_images, two_epochs);
        assert_ne!(images_by_worker[0][..4], two_epochs[..4]);
        let shard_count = data_set.shards().count();
        assert_eq!(
            plan.assign_shards_in_order(&data_set, 3).concat().len(),
            2 * shard_count
        );
    }
}
