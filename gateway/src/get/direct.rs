//! The data path of a direct read, in which storage nodes write the data straight into the client's
//! memory. See `tenfour_ops::direct`.
//!
//! The read is divided into chunks. A chunk is the requested part of one shard. The gateway asks
//! the node that holds a chunk to write it to the client. Such a write is called a delivery.
//!
//! A failed delivery is never retried. The API front end reads that chunk through the gateway
//! instead. The ordinary read path then tries other disks, reconstructs the chunk if necessary, and
//! reports any damage.

use super::ObjectReader;
use super::buffer::ReadBuffer;
use super::encrypted::KeyState;
use super::pin::VersionPin;
use super::version::ObjectVersion;
use crate::gateway::Gateway;
use crate::memory::UserFlow;
use crate::nodes::{DeliveryResponse, Inbox, Link, NodeError};
use crate::shares::{Turn, Work};
use bytes::Bytes;
use futures::future::join_all;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_metadata_client::api::Segment;
use tenfour_ops::counters::increment;
use tenfour_ops::direct::ClientRoute;
use tenfour_ops::transfer::{BodyStream, DirectStripe, ReadError};
use tenfour_types::direct::{
    Chunk, ChunkDelivery, DC_WRITE_START_TIMEOUT, DC_WRITE_TIMEOUT, DeliveryError, Destination,
    DigestKind, DirectReadSupport,
};
use tenfour_types::flow::Flow;
use tenfour_types::level::DIRECT_READS_LEVEL;
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tenfour_types::shard_service::{ShardRef, ToNode};
use tenfour_types::{Scaled, ShardIndex};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// With RDMA's dynamically connected (DC) transport, a node may write to the client only for a
/// limited time. The gateway adds this margin to that time, to allow for clock drift and for
/// packets still in the network.
const DC_WRITE_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// The state of a reader whose data is written to the client directly by the nodes.
#[derive(Clone, Copy)]
pub(super) struct DirectRead {
    route: ClientRoute,
    /// Offset of the requested range in the object.
    range_start: u64,
}

impl ObjectReader {
    /// Tries to switch to a direct read, and returns whether it did. The object must be
    /// unencrypted. The range must be long enough, and must not be cached. Some node must be able
    /// to deliver part of the first stripe.
    pub(super) async fn try_start_direct(&mut self, route: ClientRoute) -> bool {
        let gateway_state = self.gateway.state.clone();
        let is_eligible = gateway_state.direct_reads.is_enabled()
            && self.end_offset - self.delivered_offset
                >= gateway_state.direct_reads.min_bytes.max(1)
            && matches!(self.key_state, KeyState::Unencrypted)
            && gateway_state.metadata.level() >= DIRECT_READS_LEVEL;
        if !is_eligible || self.keep_buffer_if_cached().await {
            return false;
        }
        let direct_read = DirectRead {
            route,
            range_start: self.fetch_offset,
        };
        // On an error, fall back to the ordinary read path, which will report it.
        let Ok(planned_stripe) = self.plan_stripe(direct_read).await else {
            return false;
        };
        if planned_stripe.chunk_sources.iter().all(Option::is_none) {
            return false;
        }
        increment(&gateway_state.counters.direct_reads);
        self.version_pin
            .renew_or_release(&self.gateway, &self.object_version, true);
        self.direct_read = Some(direct_read);
        true
    }

    /// Returns whether the data that the read needs from its first stripe appears to be cached.
    /// Only the first and the last page of that data are checked.
    ///
    /// The first page alone is often cached, because it holds a file's header. If the last page is
    /// not cached too, this drops the first page from the reader's buffer and rewinds the reader.
    async fn keep_buffer_if_cached(&mut self) -> bool {
        if self.fetch_offset == self.delivered_offset {
            return false;
        }
        let buffered_end = std::mem::replace(&mut self.fetch_offset, self.delivered_offset);
        let is_cached = self.current_segment().await.is_ok_and(|segment| {
            let step = self.plan_next_step(&segment, STRIPE_DATA_BYTES_MAX);
            let last_byte_range = step.stored_range.end - 1..step.stored_range.end;
            let cache = &self.gateway.state.cache;
            let paged_extent = self.paged_extent_for(&segment);
            cache
                .first_cached_page_index(paged_extent, last_byte_range)
                .is_some()
        });
        if is_cached {
            self.fetch_offset = buffered_end;
        } else {
            self.buffer = ReadBuffer::default();
        }
        is_cached
    }

    pub(super) async fn plan_next_direct_stripe(
        &mut self,
    ) -> Result<Option<Box<dyn DirectStripe>>, ReadError> {
        let Some(direct_read) = self
            .direct_read
            .filter(|_| self.fetch_offset < self.end_offset)
        else {
            return Ok(None);
        };
        // Wait before planning, because a plan names connections that may not last.
        let segment = self.current_segment().await?;
        let work = Work::Read(self.next_direct_range(&segment).len() as u64);
        let turn = self
            .gateway
            .state
            .shares
            .take_turn(self.user_flow, work)
            .await?;
        let mut planned_stripe = self.plan_stripe(direct_read).await?;
        planned_stripe.turn = turn;
        let chunk_lengths = planned_stripe
            .chunks
            .iter()
            .map(|chunk| u64::from(chunk.bytes));
        self.fetch_offset += chunk_lengths.sum::<u64>();
        self.delivered_offset = self.fetch_offset;
        self.charged_offset = self.fetch_offset;
        Ok(Some(Box::new(planned_stripe)))
    }

    fn next_direct_range(&self, segment: &Segment) -> Range<usize> {
        let window_bytes = self.gateway.state.direct_reads.window_bytes as usize;
        let shares = &self.gateway.state.shares;
        let turn_bytes = shares.read_turn_bytes(self.user_flow.account) as usize;
        self.plan_next_step(segment, turn_bytes.min(window_bytes))
            .stored_range
    }

    /// Plans the chunks from `fetch_offset` to the end of the stripe that contains it. The total is
    /// capped at the number of bytes that may be in flight to one client.
    async fn plan_stripe(&mut self, direct_read: DirectRead) -> Result<PlannedStripe, ReadError> {
        let segment = self.current_segment().await?;
        let gateway_state = self.gateway.state.clone();
        let stripe_row = &segment.stripe_row;
        let stored_range = self.next_direct_range(&segment);
        let geometry =
            StripeGeometry::with_shape(stripe_row.data_bytes as usize, stripe_row.shape())
                .filter(|geometry| {
                    !stored_range.is_empty() && stored_range.end <= geometry.data_bytes
                })
                .ok_or_else(|| {
                    ReadError::ShardsUnavailable(format!(
                        "the metadata of stripe {} has an invalid data length",
                        stripe_row.id
                    ))
                })?;
        let map = gateway_state.metadata.map();
        gateway_state
            .nodes
            .wake_stripe_nodes(&map, stripe_row)
            .await;
        let health_view = gateway_state.nodes.view_for_reading();
        let find_holder = |shard_number: usize| {
            let shard_index = ShardIndex::new(shard_number)?;
            map.shard_locations(stripe_row, shard_index)
                .find_map(|disk| {
                    let is_ready =
                        |node: &_| health_view.is_ready(*node, disk) && !map.is_lost(disk);
                    let link = gateway_state
                        .nodes
                        .link_or_wake(map.node_of(disk).filter(is_ready)?)?;
                    link.query_direct_read_support();
                    let shard_ref = stripe_row.shard_ref(shard_index, disk);
                    Some((link, shard_ref))
                })
        };
        let holders: Vec<_> = geometry
            .shard_ranges(stored_range)
            .map(|span| (find_holder(span.shard), span.within))
            .collect();
        let deadline = Instant::now() + gateway_state.nodes.delivery_hedge_delay();
        let mut chunks = Vec::new();
        let mut chunk_sources = Vec::new();
        let mut offset_in_range = self.fetch_offset - direct_read.range_start;
        for (holder, payload_range) in holders {
            let mut chunk_source = None;
            if let Some((link, shard_ref)) = holder
                && let Some(direct_read_support) = link.await_direct_read_support(deadline).await
                && direct_read.route.is_supported_by_node(&direct_read_support)
            {
                chunk_source = Some(ChunkSource {
                    link,
                    direct_read_support,
                    shard_ref,
                    payload_offset: payload_range.start as u32,
                });
            }
            chunks.push(Chunk {
                offset: offset_in_range,
                bytes: payload_range.len() as u32,
                node: chunk_source.as_ref().map(|source| source.link.node()),
            });
            chunk_sources.push(chunk_source);
            offset_in_range += payload_range.len() as u64;
        }
        // Reconstructing a chunk reads the whole stripe. If several chunks cannot be delivered by
        // their nodes, it is cheaper for the gateway to read the stripe once and send all of it.
        if chunks.iter().filter(|chunk| chunk.node.is_none()).count() > 1 {
            chunk_sources.fill_with(|| None);
            chunks.iter_mut().for_each(|chunk| chunk.node = None);
        }
        Ok(PlannedStripe {
            gateway: self.gateway.clone(),
            object_version: self.object_version.clone(),
            user_flow: self.user_flow,
            turn: Turn::default(),
            range_start: direct_read.range_start,
            version_pin: self.version_pin.share_renewal(),
            shard_bytes: geometry.shard_bytes as u32,
            segment,
            chunks,
            chunk_sources,
        })
    }
}

/// The node and shard from which a chunk is delivered.
struct ChunkSource {
    link: Arc<Link>,
    direct_read_support: Arc<DirectReadSupport>,
    shard_ref: ShardRef,
    payload_offset: u32,
}

/// The chunks that a direct read needs from one stripe, and the nodes that will deliver them.
struct PlannedStripe {
    gateway: Gateway,
    object_version: ObjectVersion,
    user_flow: UserFlow,
    turn: Turn,
    /// Offset of the requested range in the object.
    range_start: u64,
    shard_bytes: u32,
    version_pin: VersionPin,
    segment: Segment,
    chunks: Vec<Chunk>,
    /// The source of each chunk, or `None` if the gateway must send that chunk itself.
    chunk_sources: Vec<Option<ChunkSource>>,
}

/// A delivery, and the connection to the node that is to execute it.
struct DeliveryRequest<'a> {
    chunk_index: usize,
    link: &'a Link,
    flow: Flow,
    delivery: ChunkDelivery,
}

impl DeliveryRequest<'_> {
    /// Sends the request, and returns its id. The response arrives in `inbox`, tagged with the
    /// chunk's index.
    fn send(&self, inbox: &Arc<Inbox<DeliveryResponse>>) -> Result<u32, NodeError> {
        let delivery = self.delivery;
        let to_message = |request_id| ToNode::Deliver {
            request_id,
            delivery,
        };
        self.link
            .send_delivery_request(self.flow, to_message, inbox, self.chunk_index)
    }
}

#[async_trait::async_trait]
impl DirectStripe for PlannedStripe {
    fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    fn node_connection_details(&self, chunk_index: usize) -> Option<&Arc<DirectReadSupport>> {
        Some(
            &self
                .chunk_sources
                .get(chunk_index)?
                .as_ref()?
                .direct_read_support,
        )
    }

    async fn deliver(
        &self,
        destinations: &[Option<Destination>],
        digest_kind: DigestKind,
    ) -> Vec<Option<[u8; 32]>> {
        self.turn.mark_busy();
        let mut connection_requests = Vec::new();
        let mut dc_deliveries = Vec::new();
        let hedge_delay = self.gateway.state.nodes.delivery_hedge_delay();
        for (chunk_index, (source, destination)) in
            self.chunk_sources.iter().zip(destinations).enumerate()
        {
            let (Some(source), Some(destination)) = (source, *destination) else {
                continue;
            };
            let delivery = ChunkDelivery {
                shard: source.shard_ref,
                shard_bytes: self.shard_bytes,
                offset: source.payload_offset,
                bytes: self.chunks[chunk_index].bytes,
                destination,
                digest_kind,
            };
            let request = DeliveryRequest {
                chunk_index,
                link: &source.link,
                flow: self.user_flow.node_flow(),
                delivery,
            };
            match destination {
                Destination::Connection { .. } => connection_requests.push(request),
                Destination::DcTarget(_) => {
                    dc_deliveries.push(deliver_in_two_phases(request, hedge_delay));
                }
            }
        }
        let request_count = connection_requests.len() + dc_deliveries.len();
        let mut delivered_chunks = deliver_until_stalled(connection_requests, hedge_delay).await;
        delivered_chunks.extend(join_all(dc_deliveries).await.into_iter().flatten());

        let counters = self.gateway.counters();
        let failure_count = (request_count - delivered_chunks.len()) as u64;
        counters
            .direct_chunk_failures
            .fetch_add(failure_count, Ordering::Relaxed);
        let mut digests = vec![None; self.chunks.len()];
        for (chunk_index, digest) in delivered_chunks {
            digests[chunk_index] = Some(digest);
            let bytes = u64::from(self.chunks[chunk_index].bytes);
            counters.direct_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        digests
    }

    fn read_through_gateway(&self, range: Range<u64>) -> Box<dyn BodyStream> {
        let start = self.range_start + range.start;
        let end_offset = self.range_start + range.end;
        Box::new(FallbackReader(ObjectReader {
            gateway: self.gateway.clone(),
            object_version: self.object_version.clone(),
            segments: [self.segment.clone()].into(),
            are_segments_stale: false,
            delivered_offset: start,
            fetch_offset: start,
            end_offset,
            key_state: KeyState::Unencrypted,
            user_flow: self.user_flow,
            charged_offset: end_offset,
            max_step_bytes: STRIPE_DATA_BYTES_MAX,
            copy_end_offset: start,
            buffer: ReadBuffer::default(),
            buffer_ready_at: Instant::now(),
            parked_buffer: None,
            version_pin: self.version_pin.share_renewal(),
            direct_read: None,
        }))
    }
}

/// Reads the chunks that no node delivered, and adds their bytes to the `direct_fallback_bytes`
/// counter.
struct FallbackReader(ObjectReader);

#[async_trait::async_trait]
impl BodyStream for FallbackReader {
    async fn next(&mut self) -> Option<Result<Bytes, ReadError>> {
        let result = BodyStream::next(&mut self.0).await;
        if let Some(Ok(data)) = &result {
            let fallback_bytes = &self.0.gateway.counters().direct_fallback_bytes;
            fallback_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        }
        result
    }
}

/// Sends the requests, and returns the indexes and digests of the delivered chunks. Gives up on the
/// remaining chunks once no node has responded for `hedge_delay`. The deadline is not fixed,
/// because a saturated network port on the client would then make the nodes seem late.
async fn deliver_until_stalled(
    requests: Vec<DeliveryRequest<'_>>,
    hedge_delay: Duration,
) -> Vec<(usize, [u8; 32])> {
    let inbox = Inbox::new();
    let mut pending_count = 0;
    for request in requests {
        pending_count += usize::from(request.send(&inbox).is_ok());
    }
    let mut delivered_chunks = Vec::new();
    let mut last_response_at = Instant::now();
    while pending_count > 0 {
        let responses = timeout_at(
            last_response_at + hedge_delay,
            inbox.wait_and_take(pending_count),
        )
        .await
        .unwrap_or_else(|_| inbox.take_now());
        if responses.is_empty() {
            tracing::debug!(
                pending_count,
                "timed out waiting for storage nodes to deliver chunks of a direct read"
            );
            break;
        }
        pending_count -= responses.len();
        for response in responses {
            last_response_at = last_response_at.max(response.received_at);
            match response.result {
                Ok(digest) => delivered_chunks.push((response.tag, digest)),
                Err(error) => tracing::debug!(%error, "a node failed to deliver a chunk"),
            }
        }
    }
    delivered_chunks
}

/// Delivers a chunk over the DC transport, in two phases. First the node reads the chunk from disk,
/// and reports that it is ready. If that took less than `hedge_delay`, the gateway tells the node
/// to write to the client. A slow disk therefore cannot cause a write after the gateway has given
/// up.
///
/// If the write fails or gets no response, this function waits until none of the write's packets
/// can still arrive.
async fn deliver_in_two_phases(
    request: DeliveryRequest<'_>,
    hedge_delay: Duration,
) -> Option<(usize, [u8; 32])> {
    let inbox = Inbox::new();
    let next_response = || async { inbox.wait_and_take(1).await.pop() };
    let link = request.link;
    let chunk_index = request.chunk_index;
    let deliver_request_id = request.send(&inbox).ok()?;
    let ready_response: DeliveryResponse = timeout(hedge_delay, next_response()).await.ok()??;
    ready_response.result.ok()?;

    let last_packet_deadline = ready_response.received_at
        + (DC_WRITE_START_TIMEOUT + DC_WRITE_TIMEOUT + DC_WRITE_TIMEOUT_MARGIN).scaled();
    let to_message = |request_id| ToNode::StartWrite {
        request_id,
        deliver_request_id,
    };
    link.send_delivery_request(request.flow, to_message, &inbox, chunk_index)
        .ok()?;
    match timeout_at(last_packet_deadline, next_response())
        .await
        .ok()??
        .result
    {
        Ok(digest) => return Some((chunk_index, digest)),
        // The node never started the write.
        Err(NodeError::NotDelivered(DeliveryError::Expired)) => {}
        Err(_) => sleep_until(last_packet_deadline).await,
    }
    None
}
