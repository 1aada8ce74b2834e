//! Reads short ranges of many stripes together. Sends one request per storage node, or more if the
//! protocol's size limits require it. Shards are read in whole CRC blocks, and ranges in the same
//! or in adjacent blocks share a disk read.
//!
//! This is only a fast path. Each shard is requested once, from the first disk that the cluster map
//! lists for it. If a range is not returned, the caller falls back to the ordinary read path
//! ([`Gather`](super::Gather)), which also reports damaged shards.

use super::are_blocks_intact;
use super::plan::needed_ranges;
use crate::memory::UserFlow;
use crate::nodes::{FetchManyResponse, Inbox};
use crate::shared::GatewayState;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_ops::counters::increment;
use tenfour_rdma::{Buffer, MESSAGE_BYTES_MAX};
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::shard_service::{
    BlockRange, FETCH_MANY_BYTES_MAX, FETCH_MANY_RANGES_MAX, ShardRef,
};
use tenfour_types::{NodeId, StripeRow};
use tokio::time::timeout;

/// Maximum length of a fetch that merges adjacent ranges. Up to this length, the node schedules the
/// fetch in its queue for small reads.
const MERGED_BYTES_MAX: usize = 256 << 10;
/// Upper bounds for estimating the size of an encoded response.
///
/// - `CHECKSUM_BYTES_MAX` is the size of one block checksum.
/// - `FRAMING_BYTES_MAX` is the size of the other fields. It is counted once per range, and once
///   for the response itself.
const CHECKSUM_BYTES_MAX: usize = 10;
const FRAMING_BYTES_MAX: usize = 16;
/// Limit on the total wait for responses, in multiples of the hedge delay (the time after which a
/// fetch counts as overdue).
const HEDGE_DELAYS_MAX: usize = 8;

/// Blocks to fetch from one shard.
struct ShardFetch<'a> {
    node: NodeId,
    stripe_row: &'a StripeRow,
    shard_ref: ShardRef,
    blocks: Range<usize>,
    chunks: Vec<RangeChunk>,
}

/// The part of a requested range that lies in one shard.
struct RangeChunk {
    /// `(index of the requested range, index of this chunk within that range)`.
    output_position: (usize, usize),
    payload_range: Range<usize>,
}

/// Returns the verified data of each requested range, or `None` for a range that this fast path
/// could not read. Waits for pool memory, so the caller must hold none.
pub(crate) async fn gather_many(
    gateway_state: &GatewayState,
    user_flow: UserFlow,
    ranges: &[(Arc<StripeRow>, Range<usize>)],
) -> Vec<Option<Vec<Bytes>>> {
    let (fetches, chunk_counts) = plan_fetches(gateway_state, ranges);
    let fetches = merge_adjacent(fetches);
    let mut chunks_by_range: Vec<Vec<Option<Bytes>>> = chunk_counts
        .into_iter()
        .map(|count| vec![None; count.max(1)])
        .collect();
    let requests = split_into_requests(&fetches);
    let inbox = Inbox::new();
    let request_bytes =
        |request: &&[ShardFetch<'_>]| request.iter().map(|fetch| fetch.blocks.len()).sum();
    let buffer_lengths: Vec<usize> = requests.iter().map(request_bytes).collect();
    let mut sent_count = 0;
    if buffer_lengths.iter().sum::<usize>() <= gateway_state.memory.pool().capacity_bytes() / 2 {
        let buffers = gateway_state
            .memory
            .take_for_user(user_flow, &buffer_lengths)
            .await
            .unwrap_or_default();
        for (request_index, (request, buffer)) in requests.iter().zip(buffers).enumerate() {
            sent_count += usize::from(
                send_request(
                    gateway_state,
                    user_flow,
                    request,
                    buffer,
                    &inbox,
                    request_index,
                )
                .is_some(),
            );
        }
    }
    let responses = collect_responses(gateway_state, &inbox, sent_count).await;
    for FetchManyResponse { tag, result } in responses {
        let Some((grant, checksum_tables)) = result else {
            continue;
        };
        let mut response_data = Bytes::from_owner(grant.seal().await.into_buffer().freeze());
        for (fetch, checksum_table) in requests[tag].iter().zip(checksum_tables) {
            let block_bytes = response_data.split_to(fetch.blocks.len());
            let blocks_start = fetch.blocks.start;
            let shard_index = fetch.shard_ref.index;
            if checksum_table.is_ok_and(|checksum_table| {
                are_blocks_intact(
                    fetch.stripe_row,
                    shard_index,
                    blocks_start,
                    &block_bytes,
                    &checksum_table,
                )
            }) {
                for RangeChunk {
                    output_position,
                    payload_range,
                } in &fetch.chunks
                {
                    let chunk = block_bytes.slice(
                        payload_range.start - blocks_start..payload_range.end - blocks_start,
                    );
                    chunks_by_range[output_position.0][output_position.1] = Some(chunk);
                }
            }
        }
    }
    let all_chunks_or_none = |range_chunks: Vec<Option<Bytes>>| range_chunks.into_iter().collect();
    chunks_by_range
        .into_iter()
        .map(all_chunks_or_none)
        .collect()
}

/// Waits for `expected_count` responses, for at most `HEDGE_DELAYS_MAX` hedge delays.
///
/// After the first response, gives up as soon as a hedge delay passes without another one. Before
/// the first response, it keeps waiting, because the nodes are probably all busy. Falling back to
/// one request per range would add to their load.
async fn collect_responses(
    gateway_state: &GatewayState,
    inbox: &Inbox<FetchManyResponse>,
    expected_count: usize,
) -> Vec<FetchManyResponse> {
    let mut responses = Vec::with_capacity(expected_count);
    for _ in 0..HEDGE_DELAYS_MAX {
        if responses.len() >= expected_count {
            break;
        }
        let responses_future = inbox.wait_and_take(expected_count - responses.len());
        let wait_result = timeout(gateway_state.nodes.fetch_hedge_delay(), responses_future).await;
        let new_responses = wait_result.unwrap_or_else(|_| inbox.take_now());
        if new_responses.is_empty() && !responses.is_empty() {
            break;
        }
        responses.extend(new_responses);
    }
    responses
}

/// Returns one fetch per chunk, and the number of chunks in each range. If any disk that a range
/// needs is slow, disconnected or marked as lost, the range is skipped and its count is 0.
fn plan_fetches<'a>(
    gateway_state: &GatewayState,
    ranges: &'a [(Arc<StripeRow>, Range<usize>)],
) -> (Vec<ShardFetch<'a>>, Vec<usize>) {
    let map = gateway_state.metadata.map();
    let health_view = gateway_state.nodes.view_for_reading();
    let plan_range = |range_index: usize| -> Option<Vec<ShardFetch<'a>>> {
        let (stripe_row, range) = &ranges[range_index];
        let geometry =
            StripeGeometry::with_shape(stripe_row.data_bytes as usize, stripe_row.shape())?;
        let shard_ranges = needed_ranges(geometry, range.clone()).into_iter();
        let fetches = shard_ranges.enumerate().map(|(chunk_index, shard_range)| {
            let shard_index = shard_range.shard_index;
            let disk = map.shard_locations(stripe_row, shard_index).next()?;
            let node = map.node_of(disk)?;
            (health_view.is_ready(node, disk) && !map.is_lost(disk)).then(|| ShardFetch {
                node,
                stripe_row,
                shard_ref: stripe_row.shard_ref(shard_index, disk),
                blocks: shard_range.block_range,
                chunks: vec![RangeChunk {
                    output_position: (range_index, chunk_index),
                    payload_range: shard_range.payload_range,
                }],
            })
        });
        fetches.collect()
    };
    let mut fetches = Vec::new();
    let mut chunk_counts = Vec::new();
    for range_index in 0..ranges.len() {
        let range_fetches = plan_range(range_index).unwrap_or_default();
        chunk_counts.push(range_fetches.len());
        fetches.extend(range_fetches);
    }
    (fetches, chunk_counts)
}

/// Sorts the fetches by node, and merges those that overlap or touch.
fn merge_adjacent(mut fetches: Vec<ShardFetch<'_>>) -> Vec<ShardFetch<'_>> {
    fetches.sort_unstable_by_key(|fetch| {
        let ShardRef { stripe, index, .. } = fetch.shard_ref;
        (fetch.node, stripe, index.get(), fetch.blocks.start)
    });
    fetches.dedup_by(|next, previous| {
        let end = next.blocks.end.max(previous.blocks.end);
        let is_mergeable = next.shard_ref == previous.shard_ref
            && next.blocks.start <= previous.blocks.end
            && end - previous.blocks.start <= MERGED_BYTES_MAX;
        if is_mergeable {
            previous.blocks.end = end;
            previous.chunks.append(&mut next.chunks);
        }
        is_mergeable
    });
    fetches
}

/// Splits sorted fetches into requests. Each request goes to one node, and stays within the
/// protocol's limits.
fn split_into_requests<'a, 'row>(
    mut fetches: &'a [ShardFetch<'row>],
) -> Vec<&'a [ShardFetch<'row>]> {
    let mut requests = Vec::new();
    while let Some(first_fetch) = fetches.first() {
        let mut data_bytes = 0;
        let mut response_bytes = FRAMING_BYTES_MAX;
        let fitting_fetches = fetches.iter().take_while(|fetch| {
            let block_count = fetch.stripe_row.shard_bytes().div_ceil(CRC_BLOCK_BYTES);
            data_bytes += fetch.blocks.len();
            response_bytes += FRAMING_BYTES_MAX + block_count * CHECKSUM_BYTES_MAX;
            fetch.node == first_fetch.node
                && data_bytes <= FETCH_MANY_BYTES_MAX
                && response_bytes <= MESSAGE_BYTES_MAX
        });
        let fetch_count = fitting_fetches.count().clamp(1, FETCH_MANY_RANGES_MAX);
        let (request, rest) = fetches.split_at(fetch_count);
        requests.push(request);
        fetches = rest;
    }
    requests
}

/// Sends one request for `fetches`. Returns `None` if the node is not connected or is busy.
fn send_request(
    gateway_state: &GatewayState,
    user_flow: UserFlow,
    fetches: &[ShardFetch<'_>],
    buffer: Buffer,
    inbox: &Arc<Inbox<FetchManyResponse>>,
    request_index: usize,
) -> Option<()> {
    let link = gateway_state.nodes.link_or_wake(fetches.first()?.node)?;
    let byte_count = buffer.len();
    let to_block_range = |fetch: &ShardFetch<'_>| BlockRange {
        shard: fetch.shard_ref,
        offset: fetch.blocks.start as u32,
        bytes: fetch.blocks.len() as u32,
    };
    let ranges = fetches.iter().map(to_block_range).collect();
    link.send_fetch_many(user_flow.node_flow(), ranges, buffer, inbox, request_index)
        .ok()?;
    gateway_state
        .counters
        .node_traffic
        .record_fetch(link.provider(), byte_count);
    increment(&gateway_state.counters.batched_fetches);
    Some(())
}
