//! Direct reads, in which storage nodes write an object's data straight into the client's memory
//! (see `tenfour_ops::direct`). This module loops over a read's stripes, and limits the number of
//! bytes in flight to one client (the *window*).
//!
//! The `send` module uses this module for the native RDMA protocol. The `token` module uses it for
//! HTTP requests whose data is sent over the RDMA dynamically connected (DC) transport.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tenfour_ops::direct::ClientRoute;
use tenfour_ops::transfer::{BodyStream, DirectStripe, ReadError};
use tenfour_ops::{Backend, now_ms};
use tenfour_rdma::Connection;
use tenfour_types::NodeId;
use tenfour_types::direct::{Chunk, DirectReadOffer, DirectReadSupport};
use tenfour_types::native::SESSION_LIFETIME_MS_MAX;
use tokio::sync::{Mutex, Semaphore};

/// A client authenticates to the storage nodes with a ticket. The ticket stays valid this much
/// longer than the session, in case the nodes' clocks are ahead.
const CLOCK_SKEW_MAX: Duration = Duration::from_hours(1);

/// The direct-read state of a client session that uses the native RDMA protocol.
pub(crate) struct DirectSession {
    pub(crate) offer: DirectReadOffer,
    pub(crate) route: ClientRoute,
    pub(crate) window_permits: Semaphore,
    /// The nodes whose connection details were already sent to the client.
    pub(crate) announced_nodes: Mutex<HashMap<NodeId, Arc<DirectReadSupport>>>,
}

impl DirectSession {
    /// Returns `None` if direct reads are disabled, or if the connection is encrypted.
    pub(crate) fn new(backend: &dyn Backend, connection: &Connection) -> Option<Self> {
        let settings = backend.direct_read_settings();
        if !settings.is_enabled() || connection.is_encrypted() {
            return None;
        }
        let expires_s = (now_ms() + SESSION_LIFETIME_MS_MAX) / 1000 + CLOCK_SKEW_MAX.as_secs();
        Some(Self {
            offer: DirectReadOffer {
                ticket: backend.issue_direct_read_ticket(rand::random(), expires_s)?,
                min_bytes: settings.min_bytes,
            },
            // The client must reach the nodes over the transport that it uses to reach the gateway.
            // The choice of digest algorithm, and the decision not to encrypt, were based on that
            // transport.
            route: ClientRoute::NodeListener(connection.provider()),
            window_permits: Semaphore::new(settings.window_bytes as usize),
            announced_nodes: Mutex::default(),
        })
    }
}

/// Runs `transfer_stripe` for each stripe of a direct read. Stripes run concurrently as far as
/// `window_permits` allows, at one permit per byte.
///
/// After a failure, waits for the transfers in progress, because their nodes may still be writing.
pub(crate) async fn for_each_stripe<E, F>(
    body: &mut dyn BodyStream,
    window_permits: &Semaphore,
    transfer_stripe: impl Fn(Box<dyn DirectStripe>) -> F,
) -> Result<(), E>
where
    E: From<ReadError>,
    F: Future<Output = Result<(), E>>,
{
    let mut transfers = FuturesUnordered::new();
    let mut result = Ok(());
    while result.is_ok() {
        let mut next_stripe_future = pin!(async {
            let Some(stripe) = body.next_direct_stripe().await? else {
                return Ok(None);
            };
            let bytes = stripe.chunks().iter().map(|chunk| chunk.bytes).sum();
            let permit = window_permits.acquire_many(bytes).await;
            Ok::<_, ReadError>(Some((stripe, permit)))
        });
        let next_stripe = loop {
            tokio::select! {
                biased;
                Some(outcome) = transfers.next() => result = result.and(outcome),
                next_stripe = &mut next_stripe_future => break next_stripe,
            }
        };
        match next_stripe {
            Ok(Some((stripe, permit))) if result.is_ok() => {
                let stripe_transfer = transfer_stripe(stripe);
                transfers.push(async move {
                    let _permit = permit;
                    stripe_transfer.await
                });
            }
            Ok(_) => break,
            Err(error) => result = result.and(Err(error.into())),
        }
    }
    while let Some(outcome) = transfers.next().await {
        result = result.and(outcome);
    }
    result
}

/// Returns the index range of each run of consecutive undelivered chunks. An undelivered chunk has
/// `None` as its digest.
pub(crate) fn undelivered_chunk_ranges(chunk_digests: &[Option<[u8; 32]>]) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut start = 0;
    for run in chunk_digests.chunk_by(|left, right| left.is_some() == right.is_some()) {
        if run[0].is_none() {
            ranges.push(start..start + run.len());
        }
        start += run.len();
    }
    ranges
}

/// Returns the byte range that `chunks` cover. The chunks must be adjacent.
pub(crate) fn byte_range(chunks: &[Chunk]) -> Range<u64> {
    let start = chunks.first().map_or(0, |chunk| chunk.offset);
    start
        ..start
            + chunks
                .iter()
                .map(|chunk| u64::from(chunk.bytes))
                .sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_undelivered_chunks_form_one_range() {
        let digest = Some([0; 32]);
        assert_eq!(
            undelivered_chunk_ranges(&[None, digest, None, None]),
            [0..1, 2..4]
        );
        assert!(undelivered_chunk_ranges(&[digest, digest]).is_empty());
    }
}
