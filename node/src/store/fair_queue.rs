//! Orders a disk's foreground jobs by start-time fair queueing, so that flows with a backlog get
//! bytes in proportion to their weights. The jobs of one flow keep their order.

use std::collections::{BTreeMap, VecDeque};
use tenfour_types::flow::Flow;
use tenfour_types::invariant;

/// Shorter I/Os count as this long.
const JOB_BYTES_MIN: u32 = 16 << 10;
/// Size of a batch while several flows wait. A batch completes as a whole, so the order would have
/// no effect if one batch took the entire queue.
const CONTENDED_BATCH_BYTES_MAX: u32 = 4 << 20;

/// Whose job it is, and how much it reads or writes.
#[derive(Clone, Copy)]
pub(super) struct JobCost {
    pub(super) flow: Flow,
    pub(super) bytes: u32,
}

struct Entry<T> {
    start_tag: u64,
    bytes: u32,
    job: T,
}

pub(super) struct FairQueue<T> {
    /// Sorted by start tag.
    entries: VecDeque<Entry<T>>,
    finish_tags: BTreeMap<Flow, u64>,
    /// The lowest start tag that a new job can get.
    virtual_time: u64,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            finish_tags: BTreeMap::new(),
            virtual_time: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// A job without a cost, such as a delete, neither overtakes nor is overtaken.
    pub(super) fn push(&mut self, job: T, cost: Option<JobCost>) {
        let bytes = cost.map_or(0, |cost| cost.bytes).max(JOB_BYTES_MIN);
        let start_tag = if let Some(JobCost { flow, .. }) = cost {
            let finish_tag = self.finish_tags.entry(flow).or_default();
            let start_tag = self.virtual_time.max(*finish_tag);
            *finish_tag = start_tag + u64::from(bytes) / flow.weight();
            start_tag
        } else {
            self.virtual_time = self
                .entries
                .back()
                .map_or(self.virtual_time, |last| last.start_tag);
            self.virtual_time
        };
        let position = self
            .entries
            .partition_point(|entry| entry.start_tag <= start_tag);
        invariant!(
            cost.is_some() || position == self.entries.len(),
            "a job without a cost, such as a delete, must not overtake another"
        );
        self.entries.insert(
            position,
            Entry {
                start_tag,
                bytes,
                job,
            },
        );
    }

    /// Moves up to `job_limit` jobs to `batch`, and returns their number.
    pub(super) fn take_batch(&mut self, batch: &mut Vec<T>, job_limit: usize) -> usize {
        let is_contended = self.finish_tags.len() > 1;
        let mut job_count = 0;
        let mut batch_bytes = 0u32;
        while job_count < job_limit
            && (!is_contended || batch_bytes < CONTENDED_BATCH_BYTES_MAX)
            && let Some(entry) = self.entries.pop_front()
        {
            self.virtual_time = self.virtual_time.max(entry.start_tag);
            batch_bytes = batch_bytes.saturating_add(entry.bytes);
            job_count += 1;
            batch.push(entry.job);
        }
        self.finish_tags
            .retain(|_, tag| !self.entries.is_empty() && *tag > self.virtual_time);
        job_count
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.entries.drain(..).map(|entry| entry.job)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push_jobs(queue: &mut FairQueue<char>, user: char, weight: u8, count: usize) {
        let cost = JobCost {
            flow: Flow::new(user.into(), weight),
            bytes: 1 << 20,
        };
        (0..count).for_each(|_| queue.push(user, Some(cost)));
    }

    fn next_batch(queue: &mut FairQueue<char>) -> String {
        let mut batch = Vec::new();
        queue.take_batch(&mut batch, 32);
        batch.into_iter().collect()
    }

    #[test]
    fn lone_flow_gets_full_batches_and_owes_nothing_for_them() {
        let mut queue = FairQueue::new();
        push_jobs(&mut queue, 'a', 1, 64);
        assert_eq!(next_batch(&mut queue).len(), 32);
        push_jobs(&mut queue, 'b', 3, 64);
        assert_eq!(next_batch(&mut queue), "bbbb");
        for _ in 0..10 {
            assert_eq!(next_batch(&mut queue), "abbb");
        }
    }

    #[test]
    fn job_without_cost_is_a_barrier() {
        let mut queue = FairQueue::new();
        push_jobs(&mut queue, 'a', 1, 3);
        queue.push('-', None);
        push_jobs(&mut queue, 'b', 100, 2);
        assert_eq!(queue.drain().collect::<String>(), "aaa-bb");
    }
}
