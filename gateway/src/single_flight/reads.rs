//! One read of the nodes for all who want the same bytes of a stripe at the same time.
//!
//! Those bytes never change, so a read that has begun serves whoever comes until it ends. Who comes later finds them in the cache, or begins
//! another one: what was read is not kept here.

use crate::cache::StripeRange;
use crate::gather::{Gather, GatherError};
use crate::shared::Shared;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{self, BoxFuture, WeakShared};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use tenfour_types::StripeRow;
use tenfour_types::limits::TOTAL_SHARDS;
use tokio::time::Instant;

/// The reads that are running.
#[derive(Default)]
pub(super) struct InFlightReads {
    running: Mutex<HashMap<StripeRange, WeakShared<ReadFuture>>>,
}

type GatherResult = Result<Vec<Bytes>, GatherError>;
type ReadFuture = BoxFuture<'static, GatherResult>;

/// Bytes of a stripe on their way, to this reader and others who want the same. Whoever waits drives it.
pub(crate) struct SharedRead {
    work: future::Shared<ReadFuture>,
    /// Somebody else has begun it.
    is_joined: bool,
    /// What it takes to begin another one, if somebody else may have waited for this before: its time may be over, or it waited for something that
    /// this reader need not wait for.
    retry: Option<ReadSpec>,
    has_failed: bool,
    /// When it was waited for first.
    since: Option<Instant>,
}

/// Which bytes.
#[derive(Clone)]
struct ReadSpec {
    reads: Arc<InFlightReads>,
    shared: Arc<Shared>,
    row: Arc<StripeRow>,
    range: Range<usize>,
}

impl SharedRead {
    /// With `wait` it begins when it is waited for first. Without, it comes to nothing when memory cannot be had now, or nodes have to be connected.
    pub(super) async fn start(
        reads: &Arc<InFlightReads>,
        shared: &Arc<Shared>,
        row: &Arc<StripeRow>,
        range: Range<usize>,
        wait: bool,
    ) -> Result<Option<Self>, GatherError> {
        let spec = ReadSpec { reads: reads.clone(), shared: shared.clone(), row: row.clone(), range };
        if let Some(work) = spec.running() {
            return Ok(Some(Self {
                work,
                is_joined: true,
                retry: Some(spec),
                has_failed: false,
                since: None,
            }));
        }
        let started: Option<Gather> = match wait {
            true => None,
            // The reader has other bytes to hand out meanwhile.
            false if !shared.nodes.are_holders_awake(&shared.metadata.map(), row) => return Ok(None),
            false => match Gather::start(shared, row, spec.range.clone(), false).await? {
                None => return Ok(None),
                started => started,
            },
        };
        // Until its reader wants what was begun ahead, others may join it, wait for it and hang up.
        let retry = started.is_some().then(|| spec.clone());
        Ok(Some(Self { retry, ..spec.start(started) }))
    }

    /// Whether somebody else has begun it.
    pub(super) fn is_joined(&self) -> bool {
        self.is_joined
    }

    /// Waits for the bytes, in order. May be dropped and called again.
    pub(crate) async fn finish(&mut self) -> GatherResult {
        let since: Instant = *self.since.get_or_insert_with(Instant::now);
        loop {
            let gathered: GatherResult = self.work.clone().await;
            let Some(spec) = self.retry.take().filter(|_| gathered.is_err()) else { return gathered };
            // It has had as long as a read of its own: its client does not wait for a third one.
            if since.elapsed() >= spec.shared.read_deadline {
                return gathered;
            }
            // Once more together with the others whom it has failed, and then alone: by what this reader knows of the stripe.
            let has_failed: bool = std::mem::replace(&mut self.has_failed, true);
            match spec.running().filter(|_| !has_failed) {
                Some(work) => (self.work, self.retry) = (work, Some(spec)),
                None => *self = spec.start(None),
            }
        }
    }
}

impl ReadSpec {
    fn range_key(&self) -> StripeRange {
        let (first, end) = (self.range.start as u32, self.range.end as u32);
        StripeRange { stripe: self.row.id, digest: self.row.digests[TOTAL_SHARDS - 1], first, end }
    }

    fn running(&self) -> Option<future::Shared<ReadFuture>> {
        self.reads.running.lock().get(&self.range_key()).and_then(WeakShared::upgrade)
    }

    /// Goes on with what was begun.
    fn start(self, started: Option<Gather>) -> SharedRead {
        let range_key: StripeRange = self.range_key();
        let (shared, registration) = (self.shared, Registration { reads: self.reads.clone(), range_key });
        let (row, range) = (self.row, self.range);
        let work = async move {
            let _registration: Registration = registration;
            let gather: Option<Gather> = match started {
                None => {
                    shared.nodes.wake_holders(&shared.metadata.map(), &row).await;
                    Gather::start(&shared, &row, range, true).await?
                }
                started => started,
            };
            gather.ok_or(GatherError::Overloaded)?.finish().await
        };
        let work: future::Shared<ReadFuture> = work.boxed().shared();
        if let Some(weak) = work.downgrade() {
            self.reads.running.lock().insert(range_key, weak);
        }
        SharedRead { work, is_joined: false, retry: None, has_failed: false, since: None }
    }
}

/// Takes a read off the list when it ends, or when nobody wants it any more. Two of the same range may run when they began at the same moment;
/// the first to end takes the other off, and whoever comes then reads for itself.
struct Registration {
    reads: Arc<InFlightReads>,
    range_key: StripeRange,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.reads.running.lock().remove(&self.range_key);
    }
}
