//! Separate queues (lanes) for short and long disk reads, each with its own thread. A read counts
//! as short or long by its length in bytes.
//!
//! A thread reads in batches, and completes a batch only when all its reads are done. In a shared
//! queue, short reads would therefore wait for long ones.

use super::ReadJob;
use crate::store::fair_queue::JobCost;
use crate::store::queue::{JobQueue, PushError};
use std::sync::Arc;
use tenfour_types::flow::Flow;

/// Maximum length of a fetch (a read of part of a shard) in the short lane. The gateway packs
/// objects up to this size into shared stripes, so all reads of packed objects use the short lane.
const SHORT_READ_BYTES_MAX: u32 = 256 << 10;

pub(in crate::store) struct ReadLanes<M> {
    /// Long fetches, verifications of whole shards, and all background jobs. This lane's thread
    /// takes smaller batches while the short lane is busy.
    pub(in crate::store) long_lane: Arc<JobQueue<ReadJob<M>>>,
    /// Short foreground fetches.
    pub(in crate::store) short_lane: Arc<JobQueue<ReadJob<M>>>,
}

impl<M> ReadLanes<M> {
    /// Creates lanes with `capacity` jobs each.
    pub(in crate::store) fn new(capacity: usize) -> Self {
        let short_lane = Arc::new(JobQueue::new(capacity));
        Self {
            long_lane: Arc::new(JobQueue::with_sibling(&short_lane)),
            short_lane,
        }
    }

    /// Adds a job to the appropriate lane. If that lane is full or closed, returns the job inside
    /// the error.
    pub(in crate::store) fn push(
        &self,
        job: ReadJob<M>,
        is_background: bool,
        flow: Flow,
    ) -> Result<(), PushError<ReadJob<M>>> {
        let cost = cost_of(&job, flow);
        match (is_background, is_short_fetch(&job)) {
            (true, _) => self.long_lane.push_background(job),
            (false, true) => self.short_lane.push_with_cost(job, cost),
            (false, false) => self.long_lane.push_with_cost(job, cost),
        }
    }

    /// Adds foreground jobs, and returns those that were rejected.
    pub(in crate::store) fn push_all(
        &self,
        jobs: Vec<ReadJob<M>>,
        flow: Flow,
    ) -> Vec<PushError<ReadJob<M>>> {
        let (short_jobs, long_jobs) = jobs.into_iter().partition(is_short_fetch);
        let mut rejected_jobs = self
            .short_lane
            .push_all(short_jobs, |job| cost_of(job, flow));
        rejected_jobs.extend(self.long_lane.push_all(long_jobs, |job| cost_of(job, flow)));
        rejected_jobs
    }

    pub(in crate::store) fn len(&self) -> usize {
        self.long_lane.len() + self.short_lane.len()
    }

    /// Rejects further jobs. Queued jobs are still executed.
    pub(in crate::store) fn close(&self) {
        self.long_lane.close();
        self.short_lane.close();
    }

    /// Removes all waiting jobs. Used when the reader threads are gone.
    pub(in crate::store) fn drain(&self) -> impl Iterator<Item = ReadJob<M>> {
        self.long_lane
            .drain()
            .into_iter()
            .chain(self.short_lane.drain())
    }
}

fn cost_of<M>(job: &ReadJob<M>, flow: Flow) -> Option<JobCost> {
    match job {
        ReadJob::Fetch { request, .. } => Some(JobCost {
            flow,
            bytes: request.bytes,
        }),
        ReadJob::Verify(..) => None,
    }
}

fn is_short_fetch<M>(job: &ReadJob<M>) -> bool {
    matches!(job, ReadJob::Fetch { request, .. } if request.bytes <= SHORT_READ_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::reader::FetchRange;
    use crate::store::record::ShardKey;
    use tenfour_types::{Digest, LeaseId, MetaGroupId, ShardIndex, StripeId};

    #[test]
    fn short_reads_do_not_wait_for_long_ones() {
        let lanes = ReadLanes::<Vec<u8>>::new(2);
        let stripe = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(2),
            counter: 3,
        };
        let key = ShardKey {
            stripe,
            index: ShardIndex::new(0).unwrap(),
            digest: Digest([0; _]),
        };
        let try_push_fetch = |fetch_bytes: u32, is_background: bool| {
            let range = FetchRange {
                key,
                offset: 0,
                bytes: fetch_bytes,
            };
            let job = ReadJob::Fetch {
                request: range,
                skip_verification: false,
                buffer: Vec::new(),
                callback: Box::new(|_| {}),
            };
            lanes.push(job, is_background, Flow::default()).is_ok()
        };
        assert!(
            try_push_fetch(SHORT_READ_BYTES_MAX + 1, false)
                && try_push_fetch(SHORT_READ_BYTES_MAX + 1, false)
        );
        assert!(
            !try_push_fetch(SHORT_READ_BYTES_MAX + 1, false),
            "the long lane should be full"
        );
        assert!(try_push_fetch(SHORT_READ_BYTES_MAX, false) && try_push_fetch(1, true));
        assert!(
            lanes
                .push(
                    ReadJob::Verify(key, Box::new(|_| {})),
                    true,
                    Flow::default()
                )
                .is_ok()
        );
        assert_eq!(
            (lanes.long_lane.len(), lanes.short_lane.len(), lanes.len()),
            (4, 1, 5)
        );
        lanes.close();
        assert!(!try_push_fetch(1, false));
        assert_eq!(lanes.drain().count(), 5);
    }
}
