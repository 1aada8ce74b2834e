//! Request coalescing (single flight): concurrent identical requests share one metadata query and
//! one read from the storage nodes. A thousand readers of an object therefore cost about as much as
//! a few.
//!
//! Invariant: one request's cancellation or failure never makes another request fail. If a request
//! is cancelled, the remaining requests continue the shared work. If a shared attempt fails, each
//! request retries on its own.

mod coalescer;
mod reads;

pub(crate) use reads::SharedRead;

use crate::gather::GatherError;
use crate::memory::UserFlow;
use crate::shared::GatewayState;
use coalescer::Coalescer;
use reads::InFlightReads;
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use tenfour_metadata_client::api::IndexQuery;
use tenfour_metadata_client::api::index::VersionedIndexResponse;
use tenfour_metadata_client::{Lease, MetadataError, ReadTicket};
use tenfour_ops::counters::{GatewayCounters, increment};
use tenfour_types::{MetaGroupId, StripeRow};

/// A gateway's coalesced queries and reads. Clones share state.
#[derive(Clone)]
pub(crate) struct SingleFlight {
    lookup_coalescer: Arc<Coalescer<LookupKey, (VersionedIndexResponse, ReadTicket)>>,
    in_flight_reads: Arc<InFlightReads>,
    counters: Arc<GatewayCounters>,
}

/// The key of a coalesced query about one object.
#[derive(PartialEq, Eq)]
struct LookupKey {
    group: MetaGroupId,
    query: IndexQuery,
}

impl Hash for LookupKey {
    /// Hashes only part of the query. Queries for different versions of one object have the same
    /// hash, and `Eq` tells them apart.
    fn hash<H: Hasher>(&self, state: &mut H) {
        match &self.query {
            IndexQuery::Object { bucket, key, range } => (bucket, key, range).hash(state),
            IndexQuery::ObjectPart {
                bucket,
                key,
                part_position,
            } => (bucket, key, part_position).hash(state),
            IndexQuery::Version {
                bucket,
                key,
                range,
                part_position,
                ..
            } => (bucket, key, range, part_position).hash(state),
            IndexQuery::SizeChange { bucket, key, size } => (bucket, key, size).hash(state),
            _ => self.group.hash(state),
        }
    }
}

/// Whether the query looks up a single object. Only such queries are coalesced.
fn is_single_object_query(query: &IndexQuery) -> bool {
    matches!(
        query,
        IndexQuery::Object { .. }
            | IndexQuery::ObjectPart { .. }
            | IndexQuery::Version { .. }
            | IndexQuery::SizeChange { .. }
    )
}

impl SingleFlight {
    pub(crate) fn new(counters: Arc<GatewayCounters>) -> Self {
        Self {
            lookup_coalescer: Arc::default(),
            in_flight_reads: Arc::default(),
            counters,
        }
    }

    /// Like [`Lease::query`], but coalesced with identical queries. The response reflects the
    /// metadata at some point after this call started.
    pub(crate) async fn query(
        &self,
        lease: &Lease,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(VersionedIndexResponse, ReadTicket), MetadataError> {
        if !is_single_object_query(&query) {
            return lease.query(group, query).await;
        }
        let send_query = || {
            let lease = lease.clone();
            let query = query.clone();
            async move { lease.query(group, query).await }
        };
        let (response, is_shared) = self
            .lookup_coalescer
            .send_or_join(
                LookupKey {
                    group,
                    query: query.clone(),
                },
                send_query,
            )
            .await?;
        if is_shared {
            increment(&self.counters.coalesced_lookups);
        }
        Ok(response)
    }

    /// Starts reading a range of a stripe, like [`Gather::start`](crate::gather::Gather::start),
    /// but shares the read with concurrent readers of the same range.
    pub(crate) async fn start_read(
        &self,
        gateway_state: &Arc<GatewayState>,
        user_flow: UserFlow,
        stripe_row: &Arc<StripeRow>,
        range: Range<usize>,
        may_wait_for_resources: bool,
    ) -> Result<Option<SharedRead>, GatherError> {
        let shared_read = SharedRead::join_or_start(
            &self.in_flight_reads,
            gateway_state,
            user_flow,
            stripe_row,
            range,
            may_wait_for_resources,
        )
        .await?;
        if shared_read
            .as_ref()
            .is_some_and(SharedRead::was_started_by_other_reader)
        {
            increment(&self.counters.coalesced_reads);
        }
        Ok(shared_read)
    }
}
