//! Shares one read from the nodes among concurrent readers of the same range of a stripe.
//!
//! Stripes are immutable, so a reader can join a read at any time until it ends. Results are not
//! kept here; later readers use the cache or start a new read.

use crate::cache::StripeRange;
use crate::gather::{Gather, GatherError};
use crate::memory::Flow;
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

#[derive(Default)]
pub(super) struct InFlightReads {
    by_range: Mutex<HashMap<StripeRange, WeakShared<ReadFuture>>>,
}

type GatherResult = Result<Vec<Bytes>, GatherError>;
type ReadFuture = BoxFuture<'static, GatherResult>;

/// A stripe read that may be shared with other readers. Any waiter drives it.
pub(crate) struct SharedRead {
    read_future: future::Shared<ReadFuture>,
    /// Whether another reader started this read.
    is_joined: bool,
    /// Set if the read may be retried. If other readers drove the read, its deadline may have
    /// passed, or it may have failed while waiting for something that this reader does not need.
    retry_spec: Option<ReadSpec>,
    has_failed: bool,
    /// When this reader first awaited the read.
    first_awaited_at: Option<Instant>,
}

/// Everything needed to start a read.
#[derive(Clone)]
struct ReadSpec {
    reads: Arc<InFlightReads>,
    shared: Arc<Shared>,
    flow: Flow,
    row: Arc<StripeRow>,
    range: Range<usize>,
}

impl SharedRead {
    /// With `wait`, the read starts when it is first awaited. Otherwise it starts now, or returns
    /// `None` if that would require waiting for memory or connections.
    pub(super) async fn start(
        reads: &Arc<InFlightReads>,
        shared: &Arc<Shared>,
        flow: Flow,
        row: &Arc<StripeRow>,
        range: Range<usize>,
        wait: bool,
    ) -> Result<Option<Self>, GatherError> {
        let spec = ReadSpec {
            reads: reads.clone(),
            shared: shared.clone(),
            flow,
            row: row.clone(),
            range,
        };
        if let Some(read_future) = spec.find_in_flight() {
            return Ok(Some(Self {
                read_future,
                is_joined: true,
                retry_spec: Some(spec),
                has_failed: false,
                first_awaited_at: None,
            }));
        }
        let started_gather: Option<Gather> = match wait {
            true => None,
            // The reader has other data to send in the meantime.
            false if !shared.nodes.are_holders_awake(&shared.metadata.map(), row) => {
                return Ok(None);
            }
            false => match Gather::start(shared, flow, row, spec.range.clone(), false).await? {
                None => return Ok(None),
                started_gather => started_gather,
            },
        };
        // Other readers may join a prefetch, drive it and disconnect before its own reader awaits
        // it, so allow a retry.
        let retry_spec = started_gather.is_some().then(|| spec.clone());
        Ok(Some(Self {
            retry_spec,
            ..spec.start(started_gather)
        }))
    }

    /// Whether another reader started this read.
    pub(super) fn is_joined(&self) -> bool {
        self.is_joined
    }

    /// Waits for the data, in order. Cancel-safe.
    pub(crate) async fn finish(&mut self) -> GatherResult {
        let first_awaited_at: Instant = *self.first_awaited_at.get_or_insert_with(Instant::now);
        loop {
            let result: GatherResult = self.read_future.clone().await;
            let Some(spec) = self.retry_spec.take().filter(|_| result.is_err()) else {
                return result;
            };
            // A full read timeout has elapsed; do not make the client wait for another attempt.
            if first_awaited_at.elapsed() >= spec.shared.read_timeout {
                return result;
            }
            // Retry once together with the other failed readers, and then alone, with this reader's
            // own stripe row.
            let has_failed: bool = std::mem::replace(&mut self.has_failed, true);
            match spec.find_in_flight().filter(|_| !has_failed) {
                Some(read_future) => {
                    (self.read_future, self.retry_spec) = (read_future, Some(spec));
                }
                None => *self = spec.start(None),
            }
        }
    }
}

impl ReadSpec {
    fn range_key(&self) -> StripeRange {
        let (start, end) = (self.range.start as u32, self.range.end as u32);
        StripeRange {
            stripe: self.row.id,
            digest: self.row.digests[TOTAL_SHARDS - 1],
            start,
            end,
        }
    }

    fn find_in_flight(&self) -> Option<future::Shared<ReadFuture>> {
        self.reads
            .by_range
            .lock()
            .get(&self.range_key())
            .and_then(WeakShared::upgrade)
    }

    /// Registers a new shared read, continuing the given `Gather` if there is one.
    fn start(self, started_gather: Option<Gather>) -> SharedRead {
        let range_key: StripeRange = self.range_key();
        let (shared, registration) = (
            self.shared,
            Registration {
                reads: self.reads.clone(),
                range_key,
            },
        );
        let (flow, row, range) = (self.flow, self.row, self.range);
        let read_future = async move {
            let _registration: Registration = registration;
            let gather: Option<Gather> = match started_gather {
                None => {
                    shared
                        .nodes
                        .wake_holders(&shared.metadata.map(), &row)
                        .await;
                    Gather::start(&shared, flow, &row, range, true).await?
                }
                started_gather => started_gather,
            };
            gather.ok_or(GatherError::Overloaded)?.finish().await
        };
        let read_future: future::Shared<ReadFuture> = read_future.boxed().shared();
        if let Some(weak_future) = read_future.downgrade() {
            self.reads.by_range.lock().insert(range_key, weak_future);
        }
        SharedRead {
            read_future,
            is_joined: false,
            retry_spec: None,
            has_failed: false,
            first_awaited_at: None,
        }
    }
}

/// Unregisters a read when it finishes or is abandoned. If two reads of the same range start
/// simultaneously, the first to finish unregisters the other, and later readers start their own.
struct Registration {
    reads: Arc<InFlightReads>,
    range_key: StripeRange,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.reads.by_range.lock().remove(&self.range_key);
    }
}
