//! Reads a byte range of one stripe from as few storage nodes as possible. One such read is called
//! a gather. A fetch is a request for blocks of one shard. A holder is a disk that should have the
//! shard.
//!
//! Each shard is divided into CRC blocks, and its checksum table holds one CRC per block. For each
//! fetch, the gateway grants the node remote access to a buffer, and the node writes whole blocks
//! into it. The gateway revokes the grant before it inspects the data, which is called sealing.
//!
//! The data is returned only if the blocks match the checksum table, and the table matches the
//! shard's digest in the stripe's metadata row.
//!
//! A missing, damaged or overdue shard is reconstructed from ten others. Only the required blocks
//! of those shards are fetched. If a stripe has fewer than ten data shards, the omitted ones are
//! treated as zeros and count toward the ten.

mod holders;
mod many;
mod plan;
mod rebuild;

pub(crate) use many::gather_many;

use crate::memory::{MemoryExhausted, UserFlow};
use crate::nodes::{FetchResponse, HealthView, Inbox, Link, NodeError};
use crate::shared::GatewayState;
use bytes::Bytes;
use holders::{FailedHolder, RetryState};
use plan::{FetchPlan, ShardRange, ShardState};
use rebuild::RebuiltBlocks;
use std::ops::Range;
use std::sync::Arc;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_erasure::verify_blocks;
use tenfour_ops::counters::increment;
use tenfour_ops::trace;
use tenfour_ops::transport::TransportSet;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{Buffer, Frozen, Grant};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::{CRC_BLOCK_BYTES, TOTAL_SHARDS};
use tenfour_types::shard_service::{ShardChecksums, ShardError};
use tenfour_types::{DiskId, Epoch, ShardIndex, StripeRow};
use tokio::time::{Instant, sleep_until};

/// Why a stripe cannot currently be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GatherError {
    #[error("{0}")]
    Unavailable(String),
    #[error("timed out waiting for gateway memory to read a stripe")]
    Overloaded,
}

impl From<MemoryExhausted> for GatherError {
    fn from(_: MemoryExhausted) -> Self {
        Self::Overloaded
    }
}

/// An in-progress read of a stripe range. Nodes keep writing into the read's buffers even while the
/// future is not being polled.
pub(crate) struct Gather {
    gateway_state: Arc<GatewayState>,
    user_flow: UserFlow,
    map: Arc<ClusterMap>,
    health_view: HealthView,
    stripe_row: Arc<StripeRow>,
    shard_states: [ShardState; TOTAL_SHARDS],
    failed_holders: Vec<FailedHolder>,
    /// Parity shards that are not used for reconstruction, because data rebuilt with them failed
    /// verification. One of them may have been corrupt when it was stored.
    excluded_parity_shards: Vec<ShardIndex>,
    needed_ranges: Vec<ShardRange>,
    fetched_blocks: Vec<FetchedBlocks>,
    sent_fetches: Vec<SentFetch>,
    inbox: Arc<Inbox<FetchResponse>>,
    retry_state: RetryState,
    /// `None` until the caller first waits for the result. The timeout starts only then, because a
    /// gather started for read-ahead may sit idle for arbitrarily long.
    deadline: Option<Instant>,
}

/// Verified blocks of one shard.
struct FetchedBlocks {
    shard_index: ShardIndex,
    range: Range<usize>,
    bytes: Frozen,
}

/// The result of sending a batch of fetch requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendStatus {
    AllSent,
    /// Some requests could not be sent, so other shards must be fetched.
    SomeFailed,
    /// No memory was available, and nothing was sent.
    NoMemory,
}

struct SentFetch {
    shard_index: ShardIndex,
    disk: DiskId,
    range: Range<usize>,
    /// Epoch of the cluster map used for this request.
    epoch: Epoch,
    sent_at: Instant,
    is_completed: bool,
}

impl SentFetch {
    /// Returns whether this fetch is outstanding. `is_completed` must be checked as well as the
    /// range, because a failed fetch has the same range as its retry on another disk.
    fn is_in_flight(&self, shard_state: &ShardState) -> bool {
        !self.is_completed && shard_state.in_flight_range.as_ref() == Some(&self.range)
    }
}

impl Gather {
    /// Starts fetching a range of a stripe's data. This needs memory from the gateway's buffer
    /// pool, and enough available shards.
    ///
    /// If `may_wait_for_resources` is true, waits for both. The caller must then hold no pool
    /// memory, or it could deadlock. If the flag is false, returns `None` when memory or shards are
    /// unavailable.
    pub(crate) async fn start(
        gateway_state: &Arc<GatewayState>,
        user_flow: UserFlow,
        stripe_row: &Arc<StripeRow>,
        range: Range<usize>,
        may_wait_for_resources: bool,
    ) -> Result<Option<Self>, GatherError> {
        let invalid_row_error = || {
            GatherError::Unavailable(format!(
                "the metadata of stripe {} has an invalid data length",
                stripe_row.id
            ))
        };
        let geometry =
            StripeGeometry::with_shape(stripe_row.data_bytes as usize, stripe_row.shape())
                .ok_or_else(invalid_row_error)?;
        let mut gather = Self {
            gateway_state: gateway_state.clone(),
            user_flow,
            map: gateway_state.metadata.map(),
            health_view: gateway_state.nodes.view_for_reading(),
            stripe_row: stripe_row.clone(),
            shard_states: plan::initial_states(geometry.shape),
            failed_holders: Vec::new(),
            excluded_parity_shards: Vec::new(),
            needed_ranges: plan::needed_ranges(geometry, range),
            fetched_blocks: Vec::new(),
            sent_fetches: Vec::new(),
            inbox: Inbox::new(),
            retry_state: RetryState::default(),
            deadline: None,
        };
        gather.refresh_shard_flags();
        if may_wait_for_resources {
            gather.restart_fetches().await?;
            return Ok(Some(gather));
        }
        let Some(planned_fetches) = gather.try_plan_fetches() else {
            return Ok(None);
        };
        let has_memory = gather.try_send_fetches(planned_fetches) != SendStatus::NoMemory;
        Ok(has_memory.then_some(gather))
    }

    /// Returns the transports that a read of this range would use if no fetch failed.
    pub(crate) fn expected_transports(
        gateway_state: &GatewayState,
        stripe_row: &StripeRow,
        range: Range<usize>,
    ) -> TransportSet {
        let map = gateway_state.metadata.map();
        let Some(geometry) =
            StripeGeometry::with_shape(stripe_row.data_bytes as usize, stripe_row.shape())
        else {
            return TransportSet::default();
        };
        let node_links =
            plan::needed_ranges(geometry, range)
                .into_iter()
                .filter_map(|shard_range| {
                    let mut nodes = map
                        .shard_locations(stripe_row, shard_range.shard_index)
                        .filter_map(|disk| map.node_of(disk));
                    nodes.find_map(|node| gateway_state.nodes.link_or_wake(node))
                });
        node_links.map(|link| link.provider()).collect()
    }

    /// Waits for the data, and returns it in order. Cancel safe.
    pub(crate) async fn wait_for_data(&mut self) -> Result<Vec<Bytes>, GatherError> {
        loop {
            self.wait_for_enough_shards().await?;
            if let Some(rebuilt_blocks) = self.rebuild_missing_blocks()? {
                return self.assemble_requested_bytes(&rebuilt_blocks);
            }
        }
    }

    /// Waits until all needed blocks have arrived or can be reconstructed.
    async fn wait_for_enough_shards(&mut self) -> Result<(), GatherError> {
        let deadline = self.get_or_set_deadline();
        while !plan::has_enough_shards(&self.needed_ranges, &self.shard_states) {
            let planned_fetches = self.plan_fetches_with_retry().await?;
            match self.try_send_fetches(planned_fetches) {
                SendStatus::AllSent => {}
                SendStatus::SomeFailed => continue,
                SendStatus::NoMemory => {
                    self.restart_fetches().await?;
                    continue;
                }
            }
            if plan::has_enough_shards(&self.needed_ranges, &self.shard_states) {
                break;
            }
            let hedge_delay = self.gateway_state.nodes.fetch_hedge_delay();
            let oldest_sent_at = self
                .sent_fetches
                .iter()
                .filter(|fetch| self.is_outstanding_and_timely(fetch))
                .map(|fetch| fetch.sent_at)
                .min();
            let has_no_timely_fetch = oldest_sent_at.is_none();
            let next_check_at = oldest_sent_at.map_or_else(
                || Instant::now() + Self::max_backoff(),
                |sent_at| sent_at + hedge_delay,
            );
            let wake_at = next_check_at.min(deadline);
            let timely_fetch_count = self
                .sent_fetches
                .iter()
                .filter(|fetch| self.is_outstanding_and_timely(fetch))
                .count();
            let inbox = self.inbox.clone();
            tokio::select! {
                biased;
                responses = inbox.wait_and_take(timely_fetch_count) => self.handle_responses(responses).await,
                () = sleep_until(wake_at) => {
                    let responses = inbox.take_now();
                    self.handle_responses(responses).await;
                    if Instant::now() >= deadline {
                        return Err(self.unavailable_error());
                    }
                    if has_no_timely_fetch {
                        self.readmit_holders();
                    }
                    self.mark_late_shards();
                }
            }
        }
        Ok(())
    }

    fn get_or_set_deadline(&mut self) -> Instant {
        *self
            .deadline
            .get_or_insert_with(|| Instant::now() + self.gateway_state.read_timeout)
    }

    /// Returns the fetches to send now, or `None` if too few shards are available.
    fn try_plan_fetches(&self) -> Option<Vec<(ShardIndex, Range<usize>)>> {
        match plan::plan_fetches(&self.needed_ranges, &self.shard_states) {
            FetchPlan::Fetch(planned_fetches) => Some(planned_fetches),
            FetchPlan::Impossible => None,
        }
    }

    /// Like `try_plan_fetches`, but retries if too few shards are available. Each retry uses the
    /// latest cluster map and connections. Fails if the retries time out, or if too few shards can
    /// become available.
    async fn plan_fetches_with_retry(
        &mut self,
    ) -> Result<Vec<(ShardIndex, Range<usize>)>, GatherError> {
        loop {
            if let Some(planned_fetches) = self.try_plan_fetches() {
                return Ok(planned_fetches);
            }
            if !self.prepare_retry().await {
                return Err(self.unavailable_error());
            }
        }
    }

    fn try_send_fetches(&mut self, planned_fetches: Vec<(ShardIndex, Range<usize>)>) -> SendStatus {
        if planned_fetches.is_empty() {
            return SendStatus::AllSent;
        }
        let buffer_lengths: Vec<usize> = planned_fetches
            .iter()
            .map(|(_, range)| range.len())
            .collect();
        match self.gateway_state.memory.try_take(&buffer_lengths) {
            Some(buffers) => self.send_fetches(planned_fetches, buffers),
            None => SendStatus::NoMemory,
        }
    }

    /// Releases all buffers, waits for all the required memory at once, and sends the fetches
    /// again. Waiting while holding memory could deadlock with other gathers.
    async fn restart_fetches(&mut self) -> Result<(), GatherError> {
        self.fetched_blocks.clear();
        self.sent_fetches.clear();
        self.inbox = Inbox::new();
        self.shard_states
            .iter_mut()
            .for_each(ShardState::clear_blocks);
        let planned_fetches = self.plan_fetches_with_retry().await?;
        let buffer_lengths: Vec<usize> = planned_fetches
            .iter()
            .map(|(_, range)| range.len())
            .collect();
        let buffers = self
            .gateway_state
            .memory
            .take_for_user(self.user_flow, &buffer_lengths)
            .await?;
        self.send_fetches(planned_fetches, buffers);
        Ok(())
    }

    fn send_fetches(
        &mut self,
        planned_fetches: Vec<(ShardIndex, Range<usize>)>,
        buffers: Vec<Buffer>,
    ) -> SendStatus {
        let mut status = SendStatus::AllSent;
        for ((shard_index, range), buffer) in planned_fetches.into_iter().zip(buffers) {
            if !self
                .needed_ranges
                .iter()
                .any(|shard_range| shard_range.shard_index == shard_index)
            {
                increment(&self.gateway_state.counters.read_hedges);
            }
            let Some((disk, _)) = self.next_holder(shard_index) else {
                self.shard_states[shard_index.get()].is_failed = true;
                status = SendStatus::SomeFailed;
                continue;
            };
            match self.send_fetch(shard_index, disk, range.clone(), buffer) {
                Ok(()) => self.shard_states[shard_index.get()].in_flight_range = Some(range),
                Err(failure) => {
                    tracing::debug!(index = %shard_index, %failure, "failed to send a shard fetch request to a node");
                    self.handle_fetch_failure(shard_index, disk, failure);
                    status = SendStatus::SomeFailed;
                }
            }
        }
        status
    }

    fn send_fetch(
        &mut self,
        shard_index: ShardIndex,
        disk: DiskId,
        range: Range<usize>,
        buffer: Buffer,
    ) -> Result<(), NodeError> {
        let link: Arc<Link> = self
            .map
            .node_of(disk)
            .and_then(|node| self.gateway_state.nodes.link_or_wake(node))
            .ok_or(NodeError::Disconnected)?;
        let fetch_index = self.sent_fetches.len();
        self.gateway_state
            .counters
            .node_traffic
            .record_fetch(link.provider(), range.len());
        let epoch = self.map.epoch;
        let sent_at = Instant::now();
        let is_completed = false;
        self.sent_fetches.push(SentFetch {
            shard_index,
            disk,
            range: range.clone(),
            epoch,
            sent_at,
            is_completed,
        });
        let epoch_and_feature_level = (epoch, self.gateway_state.metadata.level());
        let send_result = link.send_fetch(
            self.user_flow.node_flow(),
            self.stripe_row.shard_ref(shard_index, disk),
            epoch_and_feature_level,
            range,
            buffer,
            &self.inbox,
            fetch_index,
        );
        // A request that was not sent gets no response, so remove its entry.
        send_result.inspect_err(|_| self.sent_fetches.truncate(fetch_index))
    }

    /// Returns whether a fetch is outstanding and its shard is neither late nor failed.
    fn is_outstanding_and_timely(&self, fetch: &SentFetch) -> bool {
        let shard_state = &self.shard_states[fetch.shard_index.get()];
        fetch.is_in_flight(shard_state) && !shard_state.is_late && !shard_state.is_failed
    }

    /// Marks overdue shards as late, so that they are reconstructed from others.
    fn mark_late_shards(&mut self) {
        let hedge_delay = self.gateway_state.nodes.fetch_hedge_delay();
        for (fetch_index, fetch) in self.sent_fetches.iter().enumerate() {
            let shard_state = &mut self.shard_states[fetch.shard_index.get()];
            if fetch.is_in_flight(shard_state) && fetch.sent_at.elapsed() >= hedge_delay {
                if !shard_state.is_late {
                    trace::record_shard_span("fetch shard", fetch.sent_at.into_std(), || {
                        let node_id = self.map.node_of(fetch.disk);
                        let disk_id = fetch.disk;
                        let shard_index = fetch.shard_index;
                        (
                            trace::ShardLocation {
                                node_id,
                                disk_id,
                                shard_index,
                            },
                            Some(trace::HEDGED_MESSAGE.to_owned()),
                        )
                    });
                }
                shard_state.is_late = true;
                if is_planted(Bug::BufferReuse) {
                    let node = self.map.node_of(fetch.disk);
                    let link = node.and_then(|node| self.gateway_state.nodes.link_or_wake(node));
                    link.inspect(|link| link.release_fetch_early(&self.inbox, fetch_index));
                }
            }
        }
    }

    async fn handle_responses(&mut self, responses: Vec<FetchResponse>) {
        for FetchResponse { tag, result } in responses {
            let Some(fetch) = self.sent_fetches.get_mut(tag) else {
                continue;
            };
            fetch.is_completed = true;
            let SentFetch {
                shard_index,
                disk,
                ref range,
                epoch,
                sent_at,
                ..
            } = *fetch;
            let range = range.clone();
            trace::record_shard_span("fetch shard", sent_at.into_std(), || {
                let location = trace::ShardLocation {
                    node_id: self.map.node_of(disk),
                    disk_id: disk,
                    shard_index,
                };
                (location, result.as_ref().err().map(ToString::to_string))
            });
            let verify_result = match result {
                Ok((grant, checksum_table)) => {
                    let verify_result = self
                        .seal_and_verify(shard_index, &range, grant, &checksum_table)
                        .await;
                    if let (Err(_), Some(node)) = (&verify_result, self.map.node_of(disk)) {
                        self.gateway_state
                            .nodes
                            .request_recheck(node, self.stripe_row.shard_ref(shard_index, disk));
                    }
                    verify_result
                }
                Err(failure) => Err(failure),
            };
            if matches!(
                verify_result,
                Err(NodeError::Rejected(ShardError::StaleEpoch))
            ) {
                self.refresh_map(epoch).await;
            }
            let shard_state = &mut self.shard_states[shard_index.get()];
            shard_state.in_flight_range = None;
            match verify_result {
                Ok(bytes) => {
                    shard_state.received_ranges.push(range.clone());
                    shard_state.is_late = false;
                    self.fetched_blocks.push(FetchedBlocks {
                        shard_index,
                        range,
                        bytes,
                    });
                }
                Err(failure) => self.handle_fetch_failure(shard_index, disk, failure),
            }
        }
    }

    /// Revokes the node's access to the buffer, and verifies its contents.
    async fn seal_and_verify(
        &self,
        shard_index: ShardIndex,
        range: &Range<usize>,
        grant: Grant,
        checksum_table: &ShardChecksums,
    ) -> Result<Frozen, NodeError> {
        let bytes = grant.seal().await.into_buffer().freeze();
        if are_blocks_intact(
            &self.stripe_row,
            shard_index,
            range.start,
            &bytes,
            checksum_table,
        ) {
            Ok(bytes)
        } else {
            Err(NodeError::Rejected(ShardError::Damaged))
        }
    }

    /// Assembles the requested bytes from the fetched and reconstructed blocks.
    fn assemble_requested_bytes(
        &mut self,
        rebuilt_blocks: &[RebuiltBlocks],
    ) -> Result<Vec<Bytes>, GatherError> {
        let mut chunks = Vec::with_capacity(self.needed_ranges.len());
        for shard_range in &self.needed_ranges {
            let fetched_blocks = self.fetched_blocks.iter().find(|blocks| {
                blocks.shard_index == shard_range.shard_index
                    && plan::range_covers(&blocks.range, &shard_range.block_range)
            });
            let find_rebuilt_blocks = || {
                rebuilt_blocks
                    .iter()
                    .find(|blocks| blocks.shard_index == shard_range.shard_index)
            };
            let (blocks_start, block_bytes) = match fetched_blocks {
                Some(blocks) => (blocks.range.start, Bytes::from_owner(blocks.bytes.clone())),
                None => find_rebuilt_blocks()
                    .map(|blocks| (blocks.range.start, blocks.bytes.clone()))
                    .ok_or_else(|| self.unavailable_error())?,
            };
            chunks.push(block_bytes.slice(
                shard_range.payload_range.start - blocks_start
                    ..shard_range.payload_range.end - blocks_start,
            ));
        }
        self.fetched_blocks.clear();
        Ok(chunks)
    }
}

/// Verifies `blocks`, which start at byte `offset` of the shard. The blocks must match the checksum
/// table, and the table must match the shard's digest in the stripe's row.
fn are_blocks_intact(
    stripe_row: &StripeRow,
    shard_index: ShardIndex,
    offset: usize,
    blocks: &[u8],
    checksum_table: &ShardChecksums,
) -> bool {
    let table_matches_row =
        checksum_table.belong_to(stripe_row.shard_key(shard_index), stripe_row.shard_bytes());
    let blocks_match_table =
        verify_blocks(blocks, offset / CRC_BLOCK_BYTES, &checksum_table.block_sums).is_ok();
    (table_matches_row && blocks_match_table) || is_planted(Bug::DigestIgnored)
}
