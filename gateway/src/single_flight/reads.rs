//! Coalesces concurrent reads of the same stripe range. They share one `Gather`, which fetches the
//! shards from the storage nodes. A *reader* is a request that needs the range.
//!
//! Stripes are immutable, so a reader can join a read at any time until it ends. Results are not
//! kept here; later readers use the cache or start a new read.

use crate::cache::StripeRange;
use crate::gather::{Gather, GatherError};
use crate::memory::UserFlow;
use crate::shared::GatewayState;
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
    futures_by_range: Mutex<HashMap<StripeRange, WeakShared<ReadFuture>>>,
}

type GatherResult = Result<Vec<Bytes>, GatherError>;
type ReadFuture = BoxFuture<'static, GatherResult>;

/// A stripe read that may be shared with other readers. Any waiting reader can drive it by polling.
pub(crate) struct SharedRead {
    read_future: future::Shared<ReadFuture>,
    started_by_other_reader: bool,
    /// Set if this reader may retry the read after a failure. A shared read can fail for reasons
    /// that do not apply to this reader. For example, another reader may have started the read's
    /// timeout long ago, by awaiting the read first.
    retry_spec: Option<ReadSpec>,
    has_retried: bool,
    /// When this reader first awaited the read.
    first_awaited_at: Option<Instant>,
}

/// Everything needed to start a read.
#[derive(Clone)]
struct ReadSpec {
    in_flight_reads: Arc<InFlightReads>,
    gateway_state: Arc<GatewayState>,
    user_flow: UserFlow,
    stripe_row: Arc<StripeRow>,
    range: Range<usize>,
}

impl SharedRead {
    /// Joins an in-flight read of the same range, or creates a new read.
    ///
    /// If `may_wait_for_resources` is true, a new read starts when it is first awaited. Otherwise
    /// the new read is a read-ahead, which starts immediately. Returns `None` if a read-ahead would
    /// have to wait for memory or connections.
    pub(super) async fn join_or_start(
        in_flight_reads: &Arc<InFlightReads>,
        gateway_state: &Arc<GatewayState>,
        user_flow: UserFlow,
        stripe_row: &Arc<StripeRow>,
        range: Range<usize>,
        may_wait_for_resources: bool,
    ) -> Result<Option<Self>, GatherError> {
        let spec = ReadSpec {
            in_flight_reads: in_flight_reads.clone(),
            gateway_state: gateway_state.clone(),
            user_flow,
            stripe_row: stripe_row.clone(),
            range,
        };
        if let Some(read_future) = spec.find_in_flight() {
            return Ok(Some(Self {
                read_future,
                started_by_other_reader: true,
                retry_spec: Some(spec),
                has_retried: false,
                first_awaited_at: None,
            }));
        }
        let started_gather: Option<Gather> = match may_wait_for_resources {
            true => None,
            // Skip a read-ahead while the gateway is still connecting to the stripe's nodes. The
            // reader has other data to send to its client in the meantime.
            false
                if !gateway_state
                    .nodes
                    .try_wake_stripe_nodes(&gateway_state.metadata.map(), stripe_row) =>
            {
                return Ok(None);
            }
            false => match Gather::start(
                gateway_state,
                user_flow,
                stripe_row,
                spec.range.clone(),
                false,
            )
            .await?
            {
                None => return Ok(None),
                started_gather => started_gather,
            },
        };
        // Allow this reader to retry its own read-ahead. Another reader may join the read, start
        // its timeout by awaiting it, and then disconnect. The read can then time out before this
        // reader awaits it.
        let retry_spec = started_gather.is_some().then(|| spec.clone());
        Ok(Some(Self {
            retry_spec,
            ..spec.start_and_register(started_gather)
        }))
    }

    pub(super) fn was_started_by_other_reader(&self) -> bool {
        self.started_by_other_reader
    }

    /// Waits for the data, and returns its chunks in byte order. Cancel-safe.
    pub(crate) async fn wait_for_data(&mut self) -> GatherResult {
        let first_awaited_at: Instant = *self.first_awaited_at.get_or_insert_with(Instant::now);
        loop {
            let result: GatherResult = self.read_future.clone().await;
            let Some(spec) = self.retry_spec.take().filter(|_| result.is_err()) else {
                return result;
            };
            // If this reader has already waited for a full read timeout, do not make the client
            // wait for another attempt.
            if first_awaited_at.elapsed() >= spec.gateway_state.read_timeout {
                return result;
            }
            // On the first failure, join another reader's retry if there is one. Otherwise start a
            // new read, with this reader's own stripe row.
            let is_second_failure: bool = std::mem::replace(&mut self.has_retried, true);
            match spec.find_in_flight().filter(|_| !is_second_failure) {
                Some(read_future) => {
                    (self.read_future, self.retry_spec) = (read_future, Some(spec));
                }
                None => *self = spec.start_and_register(None),
            }
        }
    }
}

impl ReadSpec {
    fn range_key(&self) -> StripeRange {
        let start = self.range.start as u32;
        let end = self.range.end as u32;
        StripeRange {
            stripe_id: self.stripe_row.id,
            parity_digest: self.stripe_row.digests[TOTAL_SHARDS - 1],
            start,
            end,
        }
    }

    fn find_in_flight(&self) -> Option<future::Shared<ReadFuture>> {
        self.in_flight_reads
            .futures_by_range
            .lock()
            .get(&self.range_key())
            .and_then(WeakShared::upgrade)
    }

    /// Creates a read and registers it, so that other readers can join it. The read uses
    /// `started_gather` if it is set, and otherwise starts a new `Gather`.
    fn start_and_register(self, started_gather: Option<Gather>) -> SharedRead {
        let range_key: StripeRange = self.range_key();
        let gateway_state = self.gateway_state;
        let registration = RegistrationGuard {
            reads: self.in_flight_reads.clone(),
            range_key,
        };
        let user_flow = self.user_flow;
        let stripe_row = self.stripe_row;
        let range = self.range;
        let read_future = async move {
            let _registration: RegistrationGuard = registration;
            let gather: Option<Gather> = match started_gather {
                None => {
                    gateway_state
                        .nodes
                        .wake_stripe_nodes(&gateway_state.metadata.map(), &stripe_row)
                        .await;
                    Gather::start(&gateway_state, user_flow, &stripe_row, range, true).await?
                }
                started_gather => started_gather,
            };
            gather.ok_or(GatherError::Overloaded)?.wait_for_data().await
        };
        let read_future: future::Shared<ReadFuture> = read_future.boxed().shared();
        if let Some(weak_future) = read_future.downgrade() {
            self.in_flight_reads
                .futures_by_range
                .lock()
                .insert(range_key, weak_future);
        }
        SharedRead {
            read_future,
            started_by_other_reader: false,
            retry_spec: None,
            has_retried: false,
            first_awaited_at: None,
        }
    }
}

/// Unregisters a read when it finishes or is abandoned. If two reads of the same range start
/// simultaneously, the first to finish also unregisters the other read. That is harmless: later
/// readers just start their own read.
struct RegistrationGuard {
    reads: Arc<InFlightReads>,
    range_key: StripeRange,
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.reads.futures_by_range.lock().remove(&self.range_key);
    }
}
