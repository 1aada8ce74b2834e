//! The data loader: workers that prefetch whole batches for a GPU, like PyTorch's `DataLoader`.
//!
//! The GPU takes batches from the workers round-robin, so a slow worker delays the others. It is
//! simulated by a timer: it holds the next batch while it computes the current one, and each batch
//! takes the configured step time.

use super::read::ObjectCursor;
use super::set::{DataSet, Object};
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

/// Number of finished batches queued per worker while it builds the next one.
const BATCHES_READY: usize = 1;

/// Parameters for iterating over the data set.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrainingPlan {
    pub(super) epochs: usize,
    /// Images per batch.
    pub(super) batch: usize,
    /// GPU time per batch.
    pub(super) step: Duration,
}

impl TrainingPlan {
    /// Assigns images to workers batch by batch, reshuffling for each epoch.
    pub(super) fn shuffled(&self, set: &DataSet, workers: usize) -> Vec<Vec<Object>> {
        let mut random = StdRng::seed_from_u64(0);
        let epoch = |_| {
            let mut images: Vec<Object> = set.images().collect();
            images.shuffle(&mut random);
            images
        };
        distribute(
            &(0..self.epochs).flat_map(epoch).collect::<Vec<_>>(),
            self.batch,
            workers,
        )
    }

    /// Assigns shards to workers, in order.
    pub(super) fn in_order(&self, set: &DataSet, workers: usize) -> Vec<Vec<Object>> {
        distribute(
            &(0..self.epochs)
                .flat_map(|_| set.shards())
                .collect::<Vec<_>>(),
            1,
            workers,
        )
    }
}

/// Distributes `objects` round-robin, `chunk_size` at a time.
fn distribute(objects: &[Object], chunk_size: usize, workers: usize) -> Vec<Vec<Object>> {
    let mut assignments = vec![Vec::new(); workers.max(1)];
    for (index, chunk) in objects.chunks(chunk_size.max(1)).enumerate() {
        let worker = index % assignments.len();
        assignments[worker].extend_from_slice(chunk);
    }
    assignments
}

pub(super) struct TrainingResult {
    pub(super) images: u64,
    /// Time that the GPU spent waiting for images.
    pub(super) gpu_idle: Duration,
    pub(super) stats: RequestStats,
}

/// Runs the workers over their objects, and feeds their batches to the simulated GPU.
pub(super) async fn train(
    set: &Arc<DataSet>,
    plan: TrainingPlan,
    workers: Vec<(Worker, Vec<Object>)>,
) -> Result<TrainingResult> {
    let mut tasks = JoinSet::new();
    let mut queues = VecDeque::new();
    for (worker, objects) in workers {
        let (batches, queue) = mpsc::channel(BATCHES_READY);
        queues.push_back(queue);
        tasks.spawn(load(
            set.clone(),
            worker,
            objects,
            BatchBuilder {
                out: batches,
                size: plan.batch as u64,
                ready: 0,
            },
        ));
    }
    let mut gpu = Gpu {
        step: plan.step,
        free_at: Instant::now(),
        idle: Duration::ZERO,
    };
    let mut images = 0;
    while let Some(mut queue) = queues.pop_front() {
        let Some(batch) = queue.recv().await else {
            continue;
        };
        let batch = batch?;
        images += batch;
        queues.push_back(queue);
        sleep_until(gpu.take(Instant::now(), batch as f64 / plan.batch as f64)).await;
    }
    sleep_until(gpu.free_at).await;
    let mut stats = RequestStats::new()?;
    while let Some(done) = tasks.join_next().await {
        stats.merge(&done??)?;
    }
    Ok(TrainingResult {
        images,
        gpu_idle: gpu.idle,
        stats,
    })
}

/// Runs one worker.
async fn load(
    set: Arc<DataSet>,
    mut worker: Worker,
    objects: Vec<Object>,
    mut batches: BatchBuilder,
) -> Result<RequestStats> {
    let mut stats = RequestStats::new()?;
    for object in objects {
        let mut cursor = ObjectCursor::new(&set, object);
        loop {
            match cursor.next(&mut worker, &mut stats).await {
                Ok(Some(images)) => batches.add(images).await,
                Ok(None) => break,
                Err(error) => {
                    batches.send(Err(error)).await;
                    return Ok(stats);
                }
            }
        }
    }
    batches.finish().await;
    Ok(stats)
}

/// Groups images into batches as they arrive.
struct BatchBuilder {
    out: mpsc::Sender<Result<u64>>,
    size: u64,
    ready: u64,
}

impl BatchBuilder {
    async fn add(&mut self, images: u64) {
        self.ready += images;
        while self.ready >= self.size {
            self.ready -= self.size;
            self.send(Ok(self.size)).await;
        }
    }

    /// Sends the remaining images as a final, partial batch.
    async fn finish(self) {
        if self.ready > 0 {
            self.send(Ok(self.ready)).await;
        }
    }

    async fn send(&self, batch: Result<u64>) {
        // The receiver is gone if another worker has failed, in which case this task is aborted
        // too.
        let _ = self.out.send(batch).await;
    }
}

struct Gpu {
    /// Compute time for a full batch.
    step: Duration,
    /// When the GPU finishes all batches that it has accepted.
    free_at: Instant,
    idle: Duration,
}

impl Gpu {
    /// Accepts a batch, or a `fraction` of one, that arrives at `now`. Returns when its computation
    /// starts, which is when the next batch can be accepted.
    fn take(&mut self, now: Instant, fraction: f64) -> Instant {
        self.idle += now.saturating_duration_since(self.free_at);
        let starts_at = now.max(self.free_at);
        self.free_at = starts_at + self.step.mul_f64(fraction);
        starts_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_report::units::ByteSize;

    #[test]
    fn gpu_is_idle_only_without_input() {
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let mut gpu = Gpu {
            step: Duration::from_millis(10),
            free_at: started,
            idle: Duration::ZERO,
        };
        // The first batch arrives at 3 ms, the second while the first is computed, and a half batch
        // 5 ms after both have finished.
        assert_eq!(
            (gpu.take(at(3), 1.0), gpu.idle),
            (at(3), Duration::from_millis(3))
        );
        assert_eq!(
            (gpu.take(at(4), 1.0), gpu.idle),
            (at(13), Duration::from_millis(3))
        );
        assert_eq!(
            (gpu.take(at(28), 0.5), gpu.idle),
            (at(28), Duration::from_millis(8))
        );
        assert_eq!(gpu.free_at, at(33));
    }

    #[test]
    fn workers_get_whole_batches_and_every_image_once_an_epoch() {
        let set = DataSet::new(1, 25, ByteSize(1000), ByteSize(5000));
        let plan = TrainingPlan {
            epochs: 2,
            batch: 4,
            step: Duration::ZERO,
        };
        let assignments = plan.shuffled(&set, 3);
        assert_eq!(
            assignments.iter().map(Vec::len).collect::<Vec<_>>(),
            [18, 16, 16]
        );
        let mut all = assignments.concat();
        all.sort_by_key(|object| set.key(*object));
        let two_epochs: Vec<Object> = set.images().flat_map(|image| [image, image]).collect();
        assert_eq!(all, two_epochs);
        assert_ne!(assignments[0][..4], two_epochs[..4]);
        let shards = set.shards().count();
        assert_eq!(plan.in_order(&set, 3).concat().len(), 2 * shards);
    }
}
