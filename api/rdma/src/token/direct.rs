//! Direct reads for HTTP requests. In a direct read, the storage nodes write an object's data
//! straight into the client's memory. The request's RDMA descriptor must name a dynamically
//! connected (DC) target, which any node can reach without setting up a connection.

use super::outgoing::WriteToClientError;
use crate::direct::{byte_range, for_each_stripe, undelivered_chunk_ranges};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tenfour_ops::transfer::{BodyStream, DirectStripe};
use tenfour_types::direct::{Chunk, DcMemory, Destination, DigestKind};
use tokio::sync::Semaphore;

/// The GID and LID of a client's port.
type PortAddress = (Option<[u8; 16]>, u16);

/// Limits the bytes in flight to each client RDMA port that has direct reads in progress. Each
/// limit (*window*) is a semaphore. HTTP clients have no session that could own a window, so all
/// requests for the same port share one window.
#[derive(Default)]
pub(super) struct PortWindows(Mutex<HashMap<PortAddress, Weak<Semaphore>>>);

impl PortWindows {
    pub(super) fn get_or_create(&self, dc_memory: &DcMemory, window_bytes: u32) -> Arc<Semaphore> {
        let mut windows = self.0.lock();
        let port = (dc_memory.gid, dc_memory.lid);
        windows
            .get(&port)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let window = Arc::new(Semaphore::new(window_bytes as usize));
                windows.retain(|_, window| window.strong_count() > 0);
                windows.insert(port, Arc::downgrade(&window));
                window
            })
    }
}

/// Asks the storage nodes to write `body` to `dc_memory`, which must be large enough. For each
/// range that no node delivered, calls `write_range` with the range's data stream, offset and
/// length. The gateway then writes that range itself.
///
/// If all nodes of a stripe fail, they probably cannot reach the client. The gateway then writes
/// the rest of the body, so that later stripes do not each wait for their nodes to time out.
pub(super) async fn read_to_dc_target<F>(
    body: &mut dyn BodyStream,
    dc_memory: DcMemory,
    window_permits: &Semaphore,
    write_range: impl Fn(Box<dyn BodyStream>, u64, u64) -> F,
) -> Result<(), WriteToClientError>
where
    F: Future<Output = Result<(), WriteToClientError>>,
{
    let write_range = &write_range;
    let are_nodes_unreachable = &AtomicBool::new(false);
    let transfer_stripe = |stripe: Box<dyn DirectStripe>| async move {
        let uses_nodes = !are_nodes_unreachable.load(Ordering::Relaxed);
        let to_destination = |chunk: &Chunk| {
            let address = dc_memory.address.checked_add(chunk.offset)?;
            (uses_nodes && chunk.node.is_some()).then_some(Destination::DcTarget(DcMemory {
                address,
                ..dc_memory
            }))
        };
        let destinations: Vec<_> = stripe.chunks().iter().map(to_destination).collect();
        let digests = stripe.deliver(&destinations, DigestKind::Crc64).await;
        if destinations.iter().any(Option::is_some) && digests.iter().all(Option::is_none) {
            are_nodes_unreachable.store(true, Ordering::Relaxed);
        }
        for undelivered_indexes in undelivered_chunk_ranges(&digests) {
            let range = byte_range(&stripe.chunks()[undelivered_indexes]);
            let offset = range.start;
            let range_len = range.end - range.start;
            write_range(stripe.read_through_gateway(range), offset, range_len).await?;
        }
        Ok::<(), WriteToClientError>(())
    };
    for_each_stripe(body, window_permits, transfer_stripe).await
}
