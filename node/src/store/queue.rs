//! A bounded job queue for a storage thread. It has many producers, and one consumer that takes
//! jobs in batches.
//!
//! Foreground jobs have priority over background jobs, which come from repair and scrub. Every
//! batch still includes a fraction of the waiting background jobs. An urgent background task can
//! therefore get more disk time by submitting more jobs at once.
//!
//! A queue may have a *sibling*, which is another thread's queue for the same disk. Background jobs
//! also yield to the sibling's foreground jobs.

use super::fair_queue::{FairQueue, JobCost};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::invariant;

/// Maximum number of background jobs per batch, which bounds the delay for the next foreground job.
const BACKGROUND_BATCH_MAX: usize = 8;
/// While the queue is busy (see `BUSY_WINDOW`), a batch takes `1 / BACKGROUND_SHARE_DIVISOR` of the
/// waiting background jobs, rounded up.
const BACKGROUND_SHARE_DIVISOR: usize = 8;
/// A queue counts as *busy* for this long after a foreground job is taken, since more are likely to
/// follow. A busy queue puts fewer background jobs in each batch.
const BUSY_WINDOW: Duration = Duration::from_millis(100);

/// Jobs waiting for one thread.
pub(super) struct JobQueue<T> {
    state: Mutex<QueueState<T>>,
    job_available: Condvar,
    capacity_per_priority: usize,
    /// Another queue for the same disk. While that queue has foreground jobs, this one also counts
    /// as busy.
    sibling_queue: Option<Arc<JobQueue<T>>>,
}

struct QueueState<T> {
    foreground_jobs: FairQueue<T>,
    background_jobs: VecDeque<T>,
    /// When the last foreground job was taken.
    last_foreground_at: Option<Instant>,
    is_closed: bool,
}

impl<T> JobQueue<T> {
    pub(super) fn new(capacity_per_priority: usize) -> Self {
        let state = QueueState {
            foreground_jobs: FairQueue::new(),
            background_jobs: VecDeque::new(),
            last_foreground_at: None,
            is_closed: false,
        };
        Self {
            state: Mutex::new(state),
            job_available: Condvar::new(),
            capacity_per_priority,
            sibling_queue: None,
        }
    }

    /// Creates a queue with the same capacity as `sibling_queue`. The new queue's background jobs
    /// also yield to the foreground jobs of `sibling_queue`.
    pub(super) fn with_sibling(sibling_queue: &Arc<Self>) -> Self {
        Self {
            sibling_queue: Some(Arc::clone(sibling_queue)),
            ..Self::new(sibling_queue.capacity_per_priority)
        }
    }

    /// Adds a foreground job. If the queue is full or closed, returns the job inside the error.
    pub(super) fn push(&self, job: T) -> Result<(), PushError<T>> {
        self.push_with_cost(job, None)
    }

    /// Like `push`. A job with a cost takes turns with those of other flows.
    pub(super) fn push_with_cost(&self, job: T, cost: Option<JobCost>) -> Result<(), PushError<T>> {
        self.try_insert(
            job,
            |state| state.foreground_jobs.len(),
            |state, job| state.foreground_jobs.push(job, cost),
        )
    }

    /// Adds several foreground jobs, and returns those that were rejected. Wakes the consumer only
    /// once, so that it takes the jobs as one batch.
    pub(super) fn push_all(
        &self,
        jobs: Vec<T>,
        cost_of: impl Fn(&T) -> Option<JobCost>,
    ) -> Vec<PushError<T>> {
        if jobs.is_empty() {
            return Vec::new();
        }
        let mut state = self.state.lock();
        let mut jobs = jobs.into_iter();
        if state.is_closed {
            return jobs.map(PushError::Closed).collect();
        }
        let free_capacity = self
            .capacity_per_priority
            .saturating_sub(state.foreground_jobs.len());
        for job in jobs.by_ref().take(free_capacity) {
            let cost = cost_of(&job);
            state.foreground_jobs.push(job, cost);
        }
        invariant!(
            state.foreground_jobs.len() <= self.capacity_per_priority,
            "a disk's queue must stay within its capacity"
        );
        drop(state);
        self.job_available.notify_one();
        jobs.map(PushError::Full).collect()
    }

    /// Like `push`, for a background job.
    pub(super) fn push_background(&self, job: T) -> Result<(), PushError<T>> {
        self.try_insert(
            job,
            |state| state.background_jobs.len(),
            |state, job| state.background_jobs.push_back(job),
        )
    }

    fn try_insert(
        &self,
        job: T,
        queue_len: impl FnOnce(&QueueState<T>) -> usize,
        insert: impl FnOnce(&mut QueueState<T>, T),
    ) -> Result<(), PushError<T>> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(PushError::Closed(job));
        }
        if queue_len(&state) >= self.capacity_per_priority {
            return Err(PushError::Full(job));
        }
        insert(&mut state, job);
        drop(state);
        self.job_available.notify_one();
        Ok(())
    }

    /// Waits for jobs, then moves up to `foreground_limit` foreground jobs and a few background
    /// jobs to `batch`. Returns false if the queue is closed and empty.
    pub(super) fn take_batch(&self, batch: &mut Vec<T>, foreground_limit: usize) -> bool {
        let mut state = self.state.lock();
        while state.foreground_jobs.is_empty() && state.background_jobs.is_empty() {
            if state.is_closed {
                return false;
            }
            self.job_available.wait(&mut state);
        }
        state.take_batch(
            batch,
            foreground_limit,
            Instant::now(),
            self.is_sibling_busy(BUSY_WINDOW),
        );
        true
    }

    /// Like `take_batch`, but does not wait.
    pub(super) fn try_take_batch(&self, batch: &mut Vec<T>, foreground_limit: usize) {
        let is_sibling_busy = self.is_sibling_busy(BUSY_WINDOW);
        self.state
            .lock()
            .take_batch(batch, foreground_limit, Instant::now(), is_sibling_busy);
    }

    /// Returns whether the sibling queue, if any, has a waiting foreground job or took one within
    /// the last `window`.
    pub(super) fn is_sibling_busy(&self, window: Duration) -> bool {
        self.sibling_queue
            .as_ref()
            .is_some_and(|sibling_queue| sibling_queue.had_foreground_job_within(window))
    }

    /// Returns whether this queue has a waiting foreground job or took one within the last
    /// `window`.
    fn had_foreground_job_within(&self, window: Duration) -> bool {
        let state = self.state.lock();
        !state.foreground_jobs.is_empty()
            || state
                .last_foreground_at
                .is_some_and(|last_foreground_at| last_foreground_at.elapsed() < window)
    }

    pub(super) fn len(&self) -> usize {
        let state = self.state.lock();
        state.foreground_jobs.len() + state.background_jobs.len()
    }

    /// Removes all waiting jobs. Used when the consumer thread is gone.
    pub(super) fn drain(&self) -> VecDeque<T> {
        let mut state = self.state.lock();
        let mut all_jobs: VecDeque<T> = state.foreground_jobs.drain().collect();
        all_jobs.append(&mut state.background_jobs);
        all_jobs
    }

    /// Rejects further jobs. Queued jobs are still executed.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.job_available.notify_all();
    }
}

impl<T> QueueState<T> {
    fn take_batch(
        &mut self,
        batch: &mut Vec<T>,
        foreground_limit: usize,
        now: Instant,
        is_sibling_busy: bool,
    ) {
        let foreground_count = self.foreground_jobs.take_batch(batch, foreground_limit);
        if foreground_count > 0 {
            self.last_foreground_at = Some(now);
        }
        let is_busy = is_sibling_busy
            || self.last_foreground_at.is_some_and(|last_foreground_at| {
                now.duration_since(last_foreground_at) < BUSY_WINDOW
            });
        let divisor = if is_busy { BACKGROUND_SHARE_DIVISOR } else { 1 };
        let background_count = self
            .background_jobs
            .len()
            .div_ceil(divisor)
            .min(BACKGROUND_BATCH_MAX);
        batch.extend(self.background_jobs.drain(..background_count));
    }
}

/// A rejected job.
pub(super) enum PushError<T> {
    Full(T),
    Closed(T),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_jobs_yield_but_never_starve() {
        let queue = JobQueue::new(100);
        let push_jobs = |background_count: u32, foreground_count: u32| {
            (0..background_count).for_each(|job| assert!(queue.push_background(job).is_ok()));
            (0..foreground_count).for_each(|job| assert!(queue.push(1000 + job).is_ok()));
        };
        let take_batch_and_count = |now: Instant| {
            let mut batch = Vec::new();
            queue.state.lock().take_batch(&mut batch, 32, now, false);
            let foreground_count = batch.iter().filter(|job| **job >= 1000).count();
            (foreground_count, batch.len() - foreground_count)
        };
        let hour = Duration::from_secs(3600);
        push_jobs(60, 0);
        assert!(
            !queue.had_foreground_job_within(hour),
            "background jobs must not make the queue count as busy"
        );
        push_jobs(0, 40);
        assert!(queue.had_foreground_job_within(Duration::ZERO));
        let started_at = Instant::now();
        assert_eq!(
            (
                take_batch_and_count(started_at),
                take_batch_and_count(started_at)
            ),
            ((32, 8), (8, 7)),
            "the background share grows with the backlog"
        );
        assert_eq!(
            take_batch_and_count(started_at),
            (0, 6),
            "the queue still counts as busy"
        );
        assert_eq!(
            take_batch_and_count(started_at + BUSY_WINDOW),
            (0, BACKGROUND_BATCH_MAX)
        );
        push_jobs(0, 1);
        while queue.len() > 1 {
            assert!(take_batch_and_count(started_at + 2 * BUSY_WINDOW).1 > 0);
        }
        assert_eq!(queue.drain().len(), 1);
        assert!(
            queue.had_foreground_job_within(hour)
                && !queue.had_foreground_job_within(Duration::ZERO)
        );
    }

    #[test]
    fn background_jobs_yield_to_sibling_queue() {
        let sibling_queue = Arc::new(JobQueue::new(100));
        let queue = JobQueue::with_sibling(&sibling_queue);
        assert!((0..20).all(|job| queue.push_background(job).is_ok()));
        let take_batch_len = || {
            let mut batch = Vec::new();
            assert!(queue.take_batch(&mut batch, 32));
            batch.len()
        };
        assert!(sibling_queue.push(20).is_ok());
        assert_eq!(
            take_batch_len(),
            3,
            "a batch takes an eighth of the waiting background jobs"
        );
        assert_eq!(sibling_queue.drain().len(), 1);
        assert_eq!(take_batch_len(), BACKGROUND_BATCH_MAX);
    }

    #[test]
    fn background_jobs_do_not_use_foreground_capacity() {
        let queue = JobQueue::new(2);
        assert!((0..2).all(|job| queue.push_background(job).is_ok()));
        assert!(matches!(queue.push_background(2), Err(PushError::Full(2))));
        assert!(queue.push(3).is_ok());
        queue.close();
        let mut batch = Vec::new();
        assert!(
            queue.take_batch(&mut batch, 32) && queue.take_batch(&mut batch, 32),
            "queued jobs are still taken after close"
        );
        batch.sort_unstable();
        assert_eq!(
            (batch, queue.take_batch(&mut Vec::new(), 32)),
            (vec![0, 1, 3], false)
        );
    }
}
