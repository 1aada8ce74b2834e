//! Reads short ranges of many stripes together. Sends one request per node, or more if the
//! protocol's size limits require it. Ranges in the same or in adjacent CRC blocks share a disk
//! read.
//!
//! This is only a fast path: each shard is requested once, from its preferred disk. If a range is
//! not returned, the caller reads it with a [`Gather`](super::Gather), which also reports damaged
//! shards.

use super::are_blocks_intact;
use super::plan::needed_ranges;
use crate::memory::Flow;
use crate::nodes::{FetchManyResponse, Inbox};
use crate::shared::Shared;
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

/// Maximum length of a merged range, so that the node still schedules it as a short read.
const MERGED_BYTES_MAX: usize = 256 << 10;
/// Upper bounds for estimating the size of an encoded response. `CHECKSUM_BYTES_MAX` covers one
/// block checksum. `FRAMING_BYTES_MAX` covers the remaining fields of one range's result, and also
/// those of the response itself.
const CHECKSUM_BYTES_MAX: usize = 10;
const FRAMING_BYTES_MAX: usize = 16;
/// Limit on the total wait for responses, in multiples of the hedge delay (the time after which a
/// fetch counts as overdue).
const HEDGE_DELAYS_MAX: usize = 8;

/// Blocks to fetch from one shard.
struct Fetch<'a> {
    node: NodeId,
    row: &'a StripeRow,
    shard: ShardRef,
    blocks: Range<usize>,
    chunks: Vec<Chunk>,
}

/// The part of a requested range that lies in one shard.
struct Chunk {
    /// `(index of the requested range, index of this chunk within that range)`.
    position: (usize, usize),
    payload_range: Range<usize>,
}

/// Returns the verified data of each requested range, or `None` for a range that this fast path
/// could not read. Waits for pool memory, so the caller must hold none.
pub(crate) async fn gather_many(
    shared: &Shared,
    flow: Flow,
    ranges: &[(Arc<StripeRow>, Range<usize>)],
) -> Vec<Option<Vec<Bytes>>> {
    let (fetches, chunk_counts) = plan_fetches(shared, ranges);
    let fetches = merge_adjacent(fetches);
    let mut chunks: Vec<Vec<Option<Bytes>>> = chunk_counts
        .into_iter()
        .map(|count| vec![None; count.max(1)])
        .collect();
    let (requests, inbox) = (split_into_requests(&fetches), Inbox::new());
    let request_bytes =
        |request: &&[Fetch<'_>]| request.iter().map(|fetch| fetch.blocks.len()).sum();
    let lengths: Vec<usize> = requests.iter().map(request_bytes).collect();
    let mut sent_count = 0;
    if lengths.iter().sum::<usize>() <= shared.memory.pool().capacity_bytes() / 2 {
        let buffers = shared
            .memory
            .take_for_user(flow, &lengths)
            .await
            .unwrap_or_default();
        for (tag, (request, buffer)) in requests.iter().zip(buffers).enumerate() {
            sent_count += usize::from(send_request(shared, request, buffer, &inbox, tag).is_some());
        }
    }
    let responses = collect_responses(shared, &inbox, sent_count).await;
    for FetchManyResponse { tag, result } in responses {
        let Some((grant, tables)) = result else {
            continue;
        };
        let mut response_data = Bytes::from_owner(grant.seal().await.into_buffer().freeze());
        for (fetch, table) in requests[tag].iter().zip(tables) {
            let (blocks, start) = (
                response_data.split_to(fetch.blocks.len()),
                fetch.blocks.start,
            );
            let index = fetch.shard.index;
            if table.is_ok_and(|table| are_blocks_intact(fetch.row, index, start, &blocks, &table))
            {
                for Chunk {
                    position,
                    payload_range,
                } in &fetch.chunks
                {
                    let chunk =
                        blocks.slice(payload_range.start - start..payload_range.end - start);
                    chunks[position.0][position.1] = Some(chunk);
                }
            }
        }
    }
    let all_chunks_or_none = |chunks: Vec<Option<Bytes>>| chunks.into_iter().collect();
    chunks.into_iter().map(all_chunks_or_none).collect()
}

/// Waits for `count` responses, for at most `HEDGE_DELAYS_MAX` hedge delays. Once some have
/// arrived, gives up as soon as a hedge delay passes without another. While none has arrived, keeps
/// waiting: the nodes are probably all busy, and falling back to one request per range would add to
/// their load.
async fn collect_responses(
    shared: &Shared,
    inbox: &Inbox<FetchManyResponse>,
    count: usize,
) -> Vec<FetchManyResponse> {
    let mut responses = Vec::with_capacity(count);
    for _ in 0..HEDGE_DELAYS_MAX {
        if responses.len() >= count {
            break;
        }
        let remaining_responses = inbox.take(count - responses.len());
        let arrived = timeout(shared.nodes.fetch_hedge_delay(), remaining_responses).await;
        let arrived = arrived.unwrap_or_else(|_| inbox.take_now());
        if arrived.is_empty() && !responses.is_empty() {
            break;
        }
        responses.extend(arrived);
    }
    responses
}

/// Returns one fetch per chunk, and the number of chunks of each range. A range is skipped, with a
/// count of 0, unless all its disks are ready.
fn plan_fetches<'a>(
    shared: &Shared,
    ranges: &'a [(Arc<StripeRow>, Range<usize>)],
) -> (Vec<Fetch<'a>>, Vec<usize>) {
    let (map, health_view) = (shared.metadata.map(), shared.nodes.view_for_reading());
    let plan_range = |range_index: usize| -> Option<Vec<Fetch<'a>>> {
        let (row, range) = &ranges[range_index];
        let geometry = StripeGeometry::with_shape(row.data_bytes as usize, row.shape())?;
        let shard_ranges = needed_ranges(geometry, range.clone()).into_iter();
        let fetches = shard_ranges.enumerate().map(|(chunk_index, shard_range)| {
            let index = shard_range.index;
            let disk = map.shard_locations(row, index).next()?;
            let node = map.node_of(disk)?;
            (health_view.is_ready(node, disk) && !map.is_lost(disk)).then(|| Fetch {
                node,
                row,
                shard: ShardRef {
                    stripe: row.id,
                    index,
                    disk,
                    digest: row.digests[index.get()],
                },
                blocks: shard_range.block_range,
                chunks: vec![Chunk {
                    position: (range_index, chunk_index),
                    payload_range: shard_range.payload_range,
                }],
            })
        });
        fetches.collect()
    };
    let (mut fetches, mut chunk_counts) = (Vec::new(), Vec::new());
    for range_index in 0..ranges.len() {
        let range_fetches = plan_range(range_index).unwrap_or_default();
        chunk_counts.push(range_fetches.len());
        fetches.extend(range_fetches);
    }
    (fetches, chunk_counts)
}

/// Sorts the fetches by node, and merges those that overlap or touch.
fn merge_adjacent(mut fetches: Vec<Fetch<'_>>) -> Vec<Fetch<'_>> {
    fetches.sort_unstable_by_key(|fetch| {
        let ShardRef { stripe, index, .. } = fetch.shard;
        (fetch.node, stripe, index.get(), fetch.blocks.start)
    });
    fetches.dedup_by(|next, previous| {
        let end = next.blocks.end.max(previous.blocks.end);
        let is_mergeable = next.shard == previous.shard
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
fn split_into_requests<'a, 'row>(mut fetches: &'a [Fetch<'row>]) -> Vec<&'a [Fetch<'row>]> {
    let mut requests = Vec::new();
    while let Some(first) = fetches.first() {
        let (mut data_bytes, mut response_bytes) = (0, FRAMING_BYTES_MAX);
        let fitting_fetches = fetches.iter().take_while(|fetch| {
            let block_count = fetch.row.shard_bytes().div_ceil(CRC_BLOCK_BYTES);
            data_bytes += fetch.blocks.len();
            response_bytes += FRAMING_BYTES_MAX + block_count * CHECKSUM_BYTES_MAX;
            fetch.node == first.node
                && data_bytes <= FETCH_MANY_BYTES_MAX
                && response_bytes <= MESSAGE_BYTES_MAX
        });
        let count = fitting_fetches.count().clamp(1, FETCH_MANY_RANGES_MAX);
        let (request, rest) = fetches.split_at(count);
        requests.push(request);
        fetches = rest;
    }
    requests
}

/// Sends one request for `fetches`. Returns `None` if the node is not connected or is busy.
fn send_request(
    shared: &Shared,
    fetches: &[Fetch<'_>],
    buffer: Buffer,
    inbox: &Arc<Inbox<FetchManyResponse>>,
    tag: usize,
) -> Option<()> {
    let link = shared.nodes.link(fetches.first()?.node)?;
    let bytes = buffer.len();
    let to_block_range = |fetch: &Fetch<'_>| BlockRange {
        shard: fetch.shard,
        offset: fetch.blocks.start as u32,
        bytes: fetch.blocks.len() as u32,
    };
    let ranges = fetches.iter().map(to_block_range).collect();
    link.fetch_many(ranges, buffer, inbox, tag).ok()?;
    shared.counters.traffic.record_fetch(link.provider(), bytes);
    increment(&shared.counters.batched_fetches);
    Some(())
}
