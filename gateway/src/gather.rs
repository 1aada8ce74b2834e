//! The gather: verified bytes of one stripe, from as few nodes as will do.
//!
//! Nodes write whole CRC blocks into memory that was granted for exactly that; nothing is looked at before the grant is sealed, and
//! nothing is handed on before its blocks match a table that matches the stripe row's digest. A shard that is missing, bad or overdue is
//! computed from ten others, and of those only the blocks that it takes are fetched.

mod holders;
mod plan;
mod rebuild;

use crate::memory::Exhausted;
use crate::nodes::{Failure, FetchAnswer, Inbox, Link, View};
use crate::shared::Shared;
use bytes::Bytes;
use holders::{PassedOver, SecondLooks};
use plan::{Need, Shard, Step};
use rebuild::Rebuilt;
use std::ops::Range;
use std::sync::Arc;
use tenfour_erasure::geometry::StripeGeometry;
use tenfour_erasure::verify_blocks;
use tenfour_ops::counters::count;
use tenfour_ops::trace;
use tenfour_ops::transport::Transports;
use tenfour_placement::ClusterMap;
use tenfour_rdma::{Buffer, Frozen, Grant};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::limits::{CRC_BLOCK_BYTES, TOTAL_SHARDS};
use tenfour_types::record::shard_digest;
use tenfour_types::shard_service::{ShardError, ShardRef, ShardTable};
use tenfour_types::{Epoch, ShardIndex, StripeRow, TargetId};
use tokio::time::{Instant, sleep_until};

/// Why a stripe cannot be read now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GatherError {
    #[error("{0}")]
    Unavailable(String),
    #[error("no memory came in time")]
    Overloaded,
}

impl From<Exhausted> for GatherError {
    fn from(_: Exhausted) -> Self {
        Self::Overloaded
    }
}

/// Bytes of a stripe on their way. The nodes go on writing whether this is polled or not.
pub(crate) struct Gather {
    shared: Arc<Shared>,
    map: Arc<ClusterMap>,
    view: View,
    row: Arc<StripeRow>,
    shards: [Shard; TOTAL_SHARDS],
    passed_over: Vec<PassedOver>,
    /// Parity shards that are not computed from: one of them may have been wrong when it was stored.
    left_out: Vec<ShardIndex>,
    needs: Vec<Need>,
    pieces: Vec<Piece>,
    fetches: Vec<Fetch>,
    inbox: Arc<Inbox<FetchAnswer>>,
    second_looks: SecondLooks,
    /// Begins with the first wait: what was fetched ahead lies here for as long as its reader takes.
    deadline: Option<Instant>,
}

/// Verified blocks of one shard.
struct Piece {
    index: ShardIndex,
    range: Range<usize>,
    bytes: Frozen,
}

/// What came of asking for shards.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    All,
    /// Some could not be asked for: others have to be.
    NotAll,
    /// Nothing was asked.
    NoMemory,
}

struct Fetch {
    index: ShardIndex,
    target: TargetId,
    range: Range<usize>,
    /// Of the map by which it was asked for.
    epoch: Epoch,
    since: Instant,
    answered: bool,
}

impl Fetch {
    /// Whether it is on its way. The same blocks may have been asked of another holder before, which had none.
    fn is_out(&self, shard: &Shard) -> bool {
        !self.answered && shard.expected.as_ref() == Some(&self.range)
    }
}

impl Gather {
    /// Begins to fetch a range of a stripe's object bytes. With `wait`, memory and shards are waited for, and the caller holds no
    /// memory; without, there is no gather when they cannot be had now.
    pub(crate) async fn begin(
        shared: &Arc<Shared>,
        row: &Arc<StripeRow>,
        range: Range<usize>,
        wait: bool,
    ) -> Result<Option<Self>, GatherError> {
        let unreadable = || GatherError::Unavailable(format!("the row of {:?} makes no sense", row.id));
        let geometry = StripeGeometry::new(row.data_bytes as usize).ok_or_else(unreadable)?;
        let mut gather = Self {
            shared: shared.clone(),
            map: shared.metadata.map(),
            view: shared.nodes.view_for_reading(),
            row: row.clone(),
            shards: std::array::from_fn(|_| Shard::default()),
            passed_over: Vec::new(),
            left_out: Vec::new(),
            needs: plan::needs(geometry, range),
            pieces: Vec::new(),
            fetches: Vec::new(),
            inbox: Inbox::new(),
            second_looks: SecondLooks::default(),
            deadline: None,
        };
        gather.look_for_holders();
        if wait {
            gather.ask_from_nothing().await?;
            return Ok(Some(gather));
        }
        let Some(fetches) = gather.next_fetches() else { return Ok(None) };
        let has_memory = gather.ask_if_there_is_memory(fetches) != Asked::NoMemory;
        Ok(has_memory.then_some(gather))
    }

    /// What carries the shards that are asked first for a range of a stripe.
    pub(crate) fn transports_of(shared: &Shared, row: &StripeRow, range: Range<usize>) -> Transports {
        let map = shared.metadata.map();
        let Some(geometry) = StripeGeometry::new(row.data_bytes as usize) else {
            return Transports::default();
        };
        let links = plan::needs(geometry, range).into_iter().filter_map(|need| {
            let mut nodes = map.holders(row, need.index).filter_map(|target| map.node_of(target));
            nodes.find_map(|node| shared.nodes.link(node))
        });
        links.map(|link| link.provider()).collect()
    }

    /// Waits for the bytes, in order. May be dropped and called again.
    pub(crate) async fn finish(&mut self) -> Result<Vec<Bytes>, GatherError> {
        loop {
            self.enough().await?;
            if let Some(rebuilt) = self.rebuild()? {
                return self.assemble(&rebuilt);
            }
        }
    }

    /// Waits until everything needed is here or can be computed.
    async fn enough(&mut self) -> Result<(), GatherError> {
        let deadline = self.deadline();
        while !plan::is_enough(&self.needs, &self.shards) {
            let fetches = self.fetches_or_look_again().await?;
            match self.ask_if_there_is_memory(fetches) {
                Asked::All => {}
                Asked::NotAll => continue,
                Asked::NoMemory => {
                    self.ask_from_nothing().await?;
                    continue;
                }
            }
            if plan::is_enough(&self.needs, &self.shards) {
                break;
            }
            let patience = self.shared.nodes.fetch_hedge_delay();
            let oldest =
                self.fetches.iter().filter(|fetch| self.is_waited_for(fetch)).map(|fetch| fetch.since).min();
            let only_late = oldest.is_none();
            let look =
                oldest.map_or_else(|| Instant::now() + Self::longest_pause(), |since| since + patience);
            let look = look.min(deadline);
            let waited_for = self.fetches.iter().filter(|fetch| self.is_waited_for(fetch)).count();
            let inbox = self.inbox.clone();
            tokio::select! {
                biased;
                answers = inbox.take(waited_for) => self.take(answers).await,
                () = sleep_until(look) => {
                    let answers = inbox.take_now();
                    self.take(answers).await;
                    if Instant::now() >= deadline {
                        return Err(self.unavailable());
                    }
                    if only_late {
                        self.look_at_connections();
                    }
                    self.note_late();
                }
            }
        }
        Ok(())
    }

    fn deadline(&mut self) -> Instant {
        *self.deadline.get_or_insert_with(|| Instant::now() + self.shared.read_deadline)
    }

    /// What is to be asked for now; `None` when fewer than ten shards can be had.
    fn next_fetches(&self) -> Option<Vec<(ShardIndex, Range<usize>)>> {
        match plan::next(&self.needs, &self.shards) {
            Step::Fetch(fetches) => Some(fetches),
            Step::Impossible => None,
        }
    }

    /// The same, and when it is impossible: by the newest map and connections, for as long as there is hope.
    async fn fetches_or_look_again(&mut self) -> Result<Vec<(ShardIndex, Range<usize>)>, GatherError> {
        loop {
            if let Some(fetches) = self.next_fetches() {
                return Ok(fetches);
            }
            if !self.look_again().await {
                return Err(self.unavailable());
            }
        }
    }

    fn ask_if_there_is_memory(&mut self, fetches: Vec<(ShardIndex, Range<usize>)>) -> Asked {
        if fetches.is_empty() {
            return Asked::All;
        }
        let lengths: Vec<usize> = fetches.iter().map(|(_, range)| range.len()).collect();
        match self.shared.memory.try_take(&lengths) {
            Some(memory) => self.ask(fetches, memory),
            None => Asked::NoMemory,
        }
    }

    /// Lets go of everything and waits for all the memory that is needed, so that nobody waits while holding some.
    async fn ask_from_nothing(&mut self) -> Result<(), GatherError> {
        self.pieces.clear();
        self.fetches.clear();
        self.inbox = Inbox::new();
        self.shards.iter_mut().for_each(Shard::forget);
        let fetches = self.fetches_or_look_again().await?;
        let lengths: Vec<usize> = fetches.iter().map(|(_, range)| range.len()).collect();
        let memory = self.shared.memory.take(&lengths).await?;
        self.ask(fetches, memory);
        Ok(())
    }

    fn ask(&mut self, fetches: Vec<(ShardIndex, Range<usize>)>, memory: Vec<Buffer>) -> Asked {
        let mut outcome = Asked::All;
        for ((index, range), buffer) in fetches.into_iter().zip(memory) {
            if !self.needs.iter().any(|need| need.index == index) {
                count(&self.shared.counters.read_hedges);
            }
            let Some((target, _)) = self.holder(index) else {
                self.shards[index.get()].failed = true;
                outcome = Asked::NotAll;
                continue;
            };
            match self.fetch(index, target, range.clone(), buffer) {
                Ok(()) => self.shards[index.get()].expected = Some(range),
                Err(failure) => {
                    tracing::debug!(%index, %failure, "a shard cannot be asked for");
                    self.fetch_failed(index, target, failure);
                    outcome = Asked::NotAll;
                }
            }
        }
        outcome
    }

    fn fetch(
        &mut self,
        index: ShardIndex,
        target: TargetId,
        range: Range<usize>,
        buffer: Buffer,
    ) -> Result<(), Failure> {
        let link: Arc<Link> =
            self.map.node_of(target).and_then(|node| self.shared.nodes.link(node)).ok_or(Failure::Lost)?;
        let tag = self.fetches.len();
        self.shared.counters.traffic.fetched(link.provider(), range.len());
        let epoch = self.map.epoch;
        let (since, answered) = (Instant::now(), false);
        self.fetches.push(Fetch { index, target, range: range.clone(), epoch, since, answered });
        let by = (epoch, self.shared.metadata.level());
        let asked = link.fetch(self.shard_at(index, target), by, range, buffer, &self.inbox, tag);
        // Where nothing was asked no answer comes.
        asked.inspect_err(|_| self.fetches.truncate(tag))
    }

    fn shard_at(&self, index: ShardIndex, target: TargetId) -> ShardRef {
        ShardRef { stripe: self.row.id, index, target, digest: self.row.digests[index.get()] }
    }

    /// Whether a fetch is still out and not given up as late.
    fn is_waited_for(&self, fetch: &Fetch) -> bool {
        let shard = &self.shards[fetch.index.get()];
        fetch.is_out(shard) && !shard.late && !shard.failed
    }

    /// Shards whose answer is overdue are computed from others.
    fn note_late(&mut self) {
        let patience = self.shared.nodes.fetch_hedge_delay();
        for (tag, fetch) in self.fetches.iter().enumerate() {
            let shard = &mut self.shards[fetch.index.get()];
            if fetch.is_out(shard) && fetch.since.elapsed() >= patience {
                if !shard.late {
                    trace::shard("fetch shard", fetch.since.into_std(), || {
                        let (node, target, index) =
                            (self.map.node_of(fetch.target), fetch.target, fetch.index);
                        (trace::Shard { node, target, index }, Some(trace::LATE.to_owned()))
                    });
                }
                shard.late = true;
                if is_planted(Bug::BufferReuse) {
                    let node = self.map.node_of(fetch.target);
                    let link = node.and_then(|node| self.shared.nodes.link(node));
                    link.inspect(|link| link.let_go_early(&self.inbox, tag));
                }
            }
        }
    }

    async fn take(&mut self, answers: Vec<FetchAnswer>) {
        for FetchAnswer { tag, result } in answers {
            let Some(fetch) = self.fetches.get_mut(tag) else { continue };
            fetch.answered = true;
            let Fetch { index, target, ref range, epoch, since, .. } = *fetch;
            let range = range.clone();
            trace::shard("fetch shard", since.into_std(), || {
                let holder = trace::Shard { node: self.map.node_of(target), target, index };
                (holder, result.as_ref().err().map(ToString::to_string))
            });
            let checked = match result {
                Ok((grant, table)) => {
                    let checked = self.check(index, &range, grant, &table).await;
                    if let (Err(_), Some(node)) = (&checked, self.map.node_of(target)) {
                        self.shared.nodes.recheck(node, self.shard_at(index, target));
                    }
                    checked
                }
                Err(failure) => Err(failure),
            };
            if matches!(checked, Err(Failure::Refused(ShardError::StaleEpoch))) {
                self.look_by_newer_map(epoch).await;
            }
            let shard = &mut self.shards[index.get()];
            shard.expected = None;
            match checked {
                Ok(bytes) => {
                    shard.held.push(range.clone());
                    shard.late = false;
                    self.pieces.push(Piece { index, range, bytes });
                }
                Err(failure) => self.fetch_failed(index, target, failure),
            }
        }
    }

    /// Takes the bytes away from the node, and verifies them.
    async fn check(
        &self,
        index: ShardIndex,
        range: &Range<usize>,
        grant: Grant,
        table: &ShardTable,
    ) -> Result<Frozen, Failure> {
        let bytes = grant.seal().await.into_buffer().freeze();
        let ours = self.row.digests.get(index.get());
        let digest = shard_digest(self.row.id, index, table.payload_bytes, &table.block_sums);
        let is_ours = table.payload_bytes as usize == self.row.shard_bytes() && Some(&digest) == ours;
        let sound = verify_blocks(&bytes, range.start / CRC_BLOCK_BYTES, &table.block_sums).is_ok();
        let is_good = (is_ours && sound) || is_planted(Bug::DigestIgnored);
        if is_good { Ok(bytes) } else { Err(Failure::Refused(ShardError::Damaged)) }
    }

    /// The bytes wanted, of pieces and of what was computed from them.
    fn assemble(&mut self, rebuilt: &[Rebuilt]) -> Result<Vec<Bytes>, GatherError> {
        let mut parts = Vec::with_capacity(self.needs.len());
        for need in &self.needs {
            let piece = self
                .pieces
                .iter()
                .find(|piece| piece.index == need.index && plan::covers(&piece.range, &need.blocks));
            let computed = || rebuilt.iter().find(|rebuilt| rebuilt.index == need.index);
            let (start, whole) = match piece {
                Some(piece) => (piece.range.start, Bytes::from_owner(piece.bytes.clone())),
                None => computed()
                    .map(|rebuilt| (rebuilt.range.start, rebuilt.bytes.clone()))
                    .ok_or_else(|| self.unavailable())?,
            };
            parts.push(whole.slice(need.within.start - start..need.within.end - start));
        }
        self.pieces.clear();
        Ok(parts)
    }
}
