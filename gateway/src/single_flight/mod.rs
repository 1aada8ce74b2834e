//! Requests that want the same thing at the same time share what is done for it: one question to the metadata service, one read of the
//! nodes. So an object that a thousand clients read at once costs about what it costs for a few.
//!
//! Invariant: nobody depends on another request. One that is cancelled leaves what it had begun to the others, and whom a shared attempt
//! fails makes one of its own.

mod coalescer;
mod reads;

pub(crate) use reads::SharedRead;

use crate::gather::GatherError;
use crate::shared::Shared;
use coalescer::Coalescer;
use reads::InFlightReads;
use std::hash::{Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use tenfour_metadata_client::api::IndexQuery;
use tenfour_metadata_client::api::index::IndexResponseAt;
use tenfour_metadata_client::{Lease, MetadataError, ReadTicket};
use tenfour_ops::counters::{Counters, count};
use tenfour_types::{MetaGroupId, StripeRow};

/// What the requests of one gateway share. A clone is the same.
#[derive(Clone)]
pub(crate) struct SingleFlight {
    lookups: Arc<Coalescer<Lookup, (IndexResponseAt, ReadTicket)>>,
    reads: Arc<InFlightReads>,
    counters: Arc<Counters>,
}

/// A question about one object.
#[derive(PartialEq, Eq)]
struct Lookup {
    group: MetaGroupId,
    query: IndexQuery,
}

impl Hash for Lookup {
    /// Of most of it: who asks for different versions of one object is told apart by comparing.
    fn hash<H: Hasher>(&self, state: &mut H) {
        match &self.query {
            IndexQuery::Object { bucket, key, range } => (bucket, key, range).hash(state),
            IndexQuery::ObjectPart { bucket, key, number } => (bucket, key, number).hash(state),
            IndexQuery::Version { bucket, key, range, part, .. } => (bucket, key, range, part).hash(state),
            _ => self.group.hash(state),
        }
    }
}

/// Whether many ask it with the same words: what is known of one object.
fn is_single_object_query(query: &IndexQuery) -> bool {
    matches!(query, IndexQuery::Object { .. } | IndexQuery::ObjectPart { .. } | IndexQuery::Version { .. })
}

impl SingleFlight {
    pub(crate) fn new(counters: Arc<Counters>) -> Self {
        Self { lookups: Arc::default(), reads: Arc::default(), counters }
    }

    /// [`Lease::query`], together with others who ask the same. The answer is as of a moment after this was called.
    pub(crate) async fn query(
        &self,
        lease: &Lease,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(IndexResponseAt, ReadTicket), MetadataError> {
        if !is_single_object_query(&query) {
            return lease.query(group, query).await;
        }
        let send = || {
            let (lease, query) = (lease.clone(), query.clone());
            async move { lease.query(group, query).await }
        };
        let (response, is_shared) = self.lookups.run(Lookup { group, query: query.clone() }, send).await?;
        if is_shared {
            count(&self.counters.shared_lookups);
        }
        Ok(response)
    }

    /// [`Gather::start`](crate::gather::Gather::start), together with others who read the same range of the stripe.
    pub(crate) async fn read(
        &self,
        shared: &Arc<Shared>,
        row: &Arc<StripeRow>,
        range: Range<usize>,
        wait: bool,
    ) -> Result<Option<SharedRead>, GatherError> {
        let read = SharedRead::start(&self.reads, shared, row, range, wait).await?;
        if read.as_ref().is_some_and(SharedRead::is_joined) {
            count(&self.counters.shared_reads);
        }
        Ok(read)
    }
}
