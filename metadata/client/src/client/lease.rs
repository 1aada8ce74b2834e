//! A gateway's lease: it numbers commands and stripes, knows which are undecided, and publishes how far everything is decided.
//!
//! Invariant: a watermark never passes a command or a stripe whose fate is unknown, nor a read that still runs. So what is
//! undecided stays so for ever: a ticket that is dropped without a word holds the watermark back, until the lease ends: by a
//! word, or because its holder takes another one, as a gateway does that was killed and comes back.

mod numbers;
mod tickets;

pub use tickets::{CommandTicket, ReadTicket, StripeTicket};

use crate::api::cluster::ClusterDone;
use crate::api::index::{IndexResponseAt, PendingRelease};
use crate::api::{
    ClusterCommand, ClusterQuery, ClusterResponse, Envelope, IndexCommand, IndexQuery, IndexRejection,
    IndexResponse, Watermark,
};
use crate::client::{Metadata, MetadataError, invalid_response};
use numbers::SequenceTracker;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tenfour_types::{BucketId, CommandId, ConfigVersion, LeaseId, MetaGroupId, StripeId};
use tickets::TicketState;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// A lease without news of its own tells in every so many rounds how far its readers are.
const IDLE_ROUNDS: u64 = 10;
/// And only when the group has moved on by so many entries since, or something waits for it.
const IDLE_ENTRIES: u64 = 64;
/// Watermarks of one round for a group that has things to let go: each does a bounded part of it, and after a backup millions may wait.
const RELEASE_BATCHES_MAX: usize = 32;
/// A group that takes longer for one is busy, and gets no more of them in this round.
const RELEASE_TIME_MAX: Duration = Duration::from_millis(20);

/// The lease. A clone is the same lease.
#[derive(Clone)]
pub struct Lease {
    shared: Arc<Shared>,
}

struct Shared {
    id: LeaseId,
    metadata: Metadata,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    commands: SequenceTracker,
    /// Of all groups: a stripe that is named by one may be committed in another, which came out of it.
    stripes: SequenceTracker,
    /// The reads that run, by the order in which they began.
    reads: SequenceTracker,
    groups: BTreeMap<MetaGroupId, GroupState>,
    /// Something of the gateway's own was decided since the last watermark.
    has_new_decisions: bool,
    /// Something waits to be let go until watermarks come.
    blocks_release: bool,
    ended: bool,
}

/// Why a watermark may be worth an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PublishReason {
    /// The group has things to let go, and does a part of it with each watermark.
    Release,
    /// Something of the gateway's own was decided.
    NewDecisions,
    /// Something waits for this lease's readers.
    BlocksRelease,
    Idle,
}

#[derive(Default)]
struct GroupState {
    /// Reads that began before this one may see what this group has, though they asked the one that it came out of.
    first_read: u64,
    /// Log indexes that running reads saw, and how many of each.
    reads: BTreeMap<u64, usize>,
    /// The highest log index that was seen.
    highest_seen: u64,
    /// What could have been published a round ago: a read that was answered then has its ticket by now.
    previous_floor: u64,
    published: Watermark,
}

impl GroupState {
    /// One more read has seen this log index.
    fn hold(&mut self, applied: u64) {
        self.highest_seen = self.highest_seen.max(applied);
        *self.reads.entry(applied).or_default() += 1;
    }

    fn release(&mut self, applied: u64) {
        if let Some(count) = self.reads.get_mut(&applied) {
            *count -= 1;
            if *count == 0 {
                self.reads.remove(&applied);
            }
        }
    }

    fn read_floor(&self) -> u64 {
        self.reads.keys().next().copied().unwrap_or(u64::MAX).min(self.highest_seen)
    }
}

impl State {
    fn group(&mut self, group: MetaGroupId) -> &mut GroupState {
        let first_read = self.reads.next();
        self.groups.entry(group).or_insert_with(|| GroupState { first_read, ..GroupState::default() })
    }
}

impl Lease {
    pub(super) async fn acquire(metadata: &Metadata, holder: &str) -> Result<Self, MetadataError> {
        let command = ClusterCommand::GrantLease { holder: holder.to_owned() };
        match metadata.cluster(command).await? {
            Ok(ClusterDone::Lease(id)) => {
                let mut state = State::default();
                // Those that come later may have what a read is reading now.
                for group in metadata.index_groups() {
                    state.group(group);
                }
                let shared = Shared { id, metadata: metadata.clone(), state: Mutex::new(state) };
                let lease = Self { shared: Arc::new(shared) };
                tokio::spawn(publish_while_held(Arc::downgrade(&lease.shared)));
                Ok(lease)
            }
            Ok(_) => Err(invalid_response()),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }

    /// Its id.
    pub fn id(&self) -> LeaseId {
        self.shared.id
    }

    /// Whether the cluster has ended it: nothing is committed under it any more, and a new one is needed.
    pub fn is_ended(&self) -> bool {
        self.shared.state.lock().ended
    }

    /// The next command's name.
    pub fn command(&self) -> CommandTicket {
        let sequence = self.shared.state.lock().commands.allocate();
        CommandTicket { id: CommandId { lease: self.id(), sequence }, lease: self.clone() }
    }

    /// The next stripe's name, for objects of a group.
    pub fn stripe(&self, group: MetaGroupId) -> StripeTicket {
        let counter = self.shared.state.lock().stripes.allocate();
        let id = StripeId { meta_group: group, lease: self.id(), counter };
        StripeTicket { id, lease: self.clone(), state: TicketState::Open }
    }

    /// Holds what a read of a group saw at this log index, until the ticket is dropped. To be called at once after the answer
    /// came, without a wait between; [`Lease::query`] has no such gap.
    pub fn read(&self, group: MetaGroupId, applied: u64) -> ReadTicket {
        let mut state = self.shared.state.lock();
        state.group(group).hold(applied);
        let number = state.reads.allocate();
        ReadTicket { number, group, applied, lease: self.clone() }
    }

    /// A linearizable read whose answer stays readable (its bytes are not let go) until the ticket is dropped.
    pub async fn query(
        &self,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(IndexResponseAt, ReadTicket), MetadataError> {
        let group = self.shared.metadata.group_for(&query, group);
        // The answer cannot be older than what was seen before it was asked for.
        let highest_seen = self.shared.state.lock().group(group).highest_seen;
        let mut ticket = self.read(group, highest_seen);
        let (group, response) = self.shared.metadata.query_at(group, query).await?;
        ticket.move_to(group, response.applied);
        Ok((response, ticket))
    }

    /// Ends the lease: nothing is committed under it any more, and what it left undecided is let go. To be called when
    /// nothing runs under it.
    pub async fn end(self) -> Result<(), MetadataError> {
        self.shared.state.lock().ended = true;
        match self.shared.metadata.cluster(ClusterCommand::EndLease { lease: self.id() }).await? {
            Ok(_) => Ok(()),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }

    /// Publishes the watermark of every group now, where there is news; the background does it every second.
    pub async fn publish(&self) -> Result<(), MetadataError> {
        self.shared.publish(true).await
    }
}

async fn publish_while_held(shared: Weak<Shared>) {
    let mut round = 0;
    loop {
        tokio::time::sleep(PUBLISH_INTERVAL.scaled()).await;
        let Some(shared) = shared.upgrade() else { return };
        round += 1;
        if let Err(error) = shared.publish(round % IDLE_ROUNDS == 0).await {
            tracing::debug!(%error, "failed to publish the watermark; will retry");
        }
        if shared.state.lock().ended {
            return;
        }
    }
}

impl Shared {
    /// Shows that its holder lives, and looks whether the lease does: one that only reads would not notice.
    async fn keep_alive(&self) {
        if self.state.lock().ended {
            return;
        }
        let response = self.metadata.cluster_query(ClusterQuery::LeaseAlive { lease: self.id }).await;
        if response == Ok(ClusterResponse::LeaseAlive(false)) {
            self.state.lock().ended = true;
        }
    }

    async fn publish(&self, include_idle: bool) -> Result<(), MetadataError> {
        if include_idle {
            self.keep_alive().await;
        }
        let (has_new_decisions, blocks_release) = {
            let mut state = self.state.lock();
            if state.ended {
                return Ok(());
            }
            (std::mem::take(&mut state.has_new_decisions), state.blocks_release)
        };
        if !has_new_decisions && !blocks_release && !include_idle {
            return Ok(());
        }
        let published = self.publish_all(has_new_decisions).await;
        let mut state = self.state.lock();
        state.has_new_decisions |= has_new_decisions && published.is_err();
        state.blocks_release = published?;
        Ok(())
    }

    /// Whether something waits still for watermarks.
    async fn publish_all(&self, has_new_decisions: bool) -> Result<bool, MetadataError> {
        let mut blocks_release = false;
        for group in self.metadata.index_groups() {
            // How far the group is, for a floor that rises without reads of our own.
            let (waiting, applied) = self.pending_releases(group).await?;
            let can_release = waiting.is_some_and(|waiting| waiting.is_releasable);
            let is_held = || {
                let published = self.state.lock().group(group).published;
                waiting.is_some_and(|waiting| published.reads_below < waiting.since)
            };
            let reason = match (has_new_decisions, is_held(), can_release) {
                (.., true) => PublishReason::Release,
                (true, ..) => PublishReason::NewDecisions,
                (_, true, _) => PublishReason::BlocksRelease,
                _ => PublishReason::Idle,
            };
            if let Some(watermark) = self.next_watermark(group, applied, reason) {
                match reason {
                    PublishReason::Release => self.drain_releases(group, watermark).await?,
                    _ => drop(self.send(group, watermark).await?),
                }
            }
            blocks_release |= can_release || is_held();
        }
        Ok(blocks_release)
    }

    /// What a group has to let go, and the index of the last entry that it applied.
    async fn pending_releases(
        &self,
        group: MetaGroupId,
    ) -> Result<(Option<PendingRelease>, u64), MetadataError> {
        let response = match self.metadata.query(group, IndexQuery::PendingRelease).await {
            // While the cluster is upgraded nobody says what waits.
            Err(MetadataError::Level { .. }) => {
                self.metadata.query(group, IndexQuery::IsEmpty { bucket: BucketId(0) }).await?
            }
            response => response?,
        };
        let waiting = match response.response {
            IndexResponse::PendingRelease(waiting) => waiting,
            _ => None,
        };
        Ok((waiting, response.applied))
    }

    /// Repeats a watermark while there is more to be let go. Not a newer one: reads that were just answered have a round's time to be noted.
    /// Between two the group has as long for others as the first of them took.
    async fn drain_releases(&self, group: MetaGroupId, watermark: Watermark) -> Result<(), MetadataError> {
        for _ in 0..RELEASE_BATCHES_MAX {
            let took = self.send(group, watermark).await?;
            if took > RELEASE_TIME_MAX.scaled()
                || !self.pending_releases(group).await?.0.is_some_and(|waiting| waiting.is_releasable)
            {
                break;
            }
            tokio::time::sleep(took).await;
        }
        Ok(())
    }

    /// The watermark to publish, if it is worth it.
    fn next_watermark(&self, group: MetaGroupId, applied: u64, reason: PublishReason) -> Option<Watermark> {
        let mut state = self.state.lock();
        let (commands_below, stripes_below) = (state.commands.watermark(), state.stripes.watermark());
        let first_read = state.reads.watermark();
        let group_state = state.group(group);
        let is_held = first_read < group_state.first_read;
        let floor = if is_held { 0 } else { group_state.read_floor() };
        group_state.highest_seen = group_state.highest_seen.max(applied);
        let watermark = Watermark {
            commands_below,
            stripes_below,
            reads_below: floor.min(group_state.previous_floor).max(group_state.published.reads_below),
        };
        group_state.previous_floor = floor;
        let known = group_state.published;
        let risen = watermark.reads_below - known.reads_below;
        let is_worthwhile = match reason {
            PublishReason::Release => true,
            PublishReason::NewDecisions => watermark != known,
            PublishReason::BlocksRelease => risen > 0,
            PublishReason::Idle => risen >= IDLE_ENTRIES,
        };
        is_worthwhile.then_some(watermark)
    }

    /// Returns how long the group needed for it.
    async fn send(&self, group: MetaGroupId, watermark: Watermark) -> Result<Duration, MetadataError> {
        let sequence = self.state.lock().commands.allocate();
        let envelope = Envelope {
            id: CommandId { lease: self.id, sequence },
            config: ConfigVersion(u64::MAX),
            command: IndexCommand::Watermark { lease: self.id, watermark },
        };
        let started = Instant::now();
        let sent = self.metadata.commit(group, envelope).await;
        let took = started.elapsed();
        let mut state = self.state.lock();
        // Repeating it does no harm, so its fate does not matter; what it holds back would.
        state.commands.close(sequence);
        match sent? {
            Ok(_) => state.group(group).published = watermark,
            Err(IndexRejection::LeaseEnded) => state.ended = true,
            Err(error) => return Err(MetadataError::Rejected(error.to_string())),
        }
        Ok(took)
    }
}
