//! A gateway's lease: it numbers commands and stripes, knows which are undecided, and publishes how far everything is decided.
//!
//! Invariant: a watermark never passes a command or a stripe whose fate is unknown, nor a read that still runs. So what is
//! undecided stays so for ever: a ticket that is dropped without a word holds the watermark back, until the lease ends: by a
//! word, or because its holder takes another one, as a gateway does that was killed and comes back.

mod numbers;
mod tickets;

pub use tickets::{CommandTicket, ReadTicket, StripeTicket};

use crate::api::cluster::ClusterDone;
use crate::api::index::{IndexAnswerAt, Waiting};
use crate::api::{
    ClusterAnswer, ClusterCommand, ClusterQuery, Envelope, IndexAnswer, IndexCommand, IndexQuery,
    IndexRefusal, Watermark,
};
use crate::client::{Metadata, MetadataError, unreadable};
use numbers::Numbers;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tenfour_types::{BucketId, CommandId, ConfigVersion, LeaseId, MetaGroupId, StripeId};
use tickets::Fate;

const PUBLISH_EVERY: Duration = Duration::from_secs(1);
/// A lease without news of its own tells in every so many rounds how far its readers are.
const IDLE_ROUNDS: u64 = 10;
/// And only when the group has moved on by so many entries since, or something waits for it.
const IDLE_ENTRIES: u64 = 64;
/// Watermarks of one round for a group that has things to let go: each does a bounded part of it, and after a backup millions may wait.
const LET_GO_MAX: usize = 32;
/// A group that takes longer for one is busy, and gets no more of them in this round.
const LET_GO_TIME: Duration = Duration::from_millis(20);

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
    commands: Numbers,
    /// Of all groups: a stripe that is named by one may be committed in another, which came out of it.
    stripes: Numbers,
    /// The reads that run, by the order in which they began.
    reads: Numbers,
    groups: BTreeMap<MetaGroupId, Group>,
    /// Something of the gateway's own was decided since the last watermark.
    news: bool,
    /// Something waits to be let go until watermarks come.
    holds_back: bool,
    ended: bool,
}

/// Why a watermark may be worth an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Why {
    /// The group has things to let go, and does a part of it with each watermark.
    LetGo,
    /// Something of the gateway's own was decided.
    News,
    /// Something waits for this lease's readers.
    HoldsBack,
    Idle,
}

#[derive(Default)]
struct Group {
    /// Reads that began before this one may see what this group has, though they asked the one that it came out of.
    first_read: u64,
    /// Log indexes that running reads saw, and how many of each.
    reads: BTreeMap<u64, usize>,
    /// The highest log index that was seen.
    seen: u64,
    /// What could have been published a round ago: a read that was answered then has its ticket by now.
    floor_before: u64,
    published: Watermark,
}

impl Group {
    /// One more read has seen this log index.
    fn hold(&mut self, applied: u64) {
        self.seen = self.seen.max(applied);
        *self.reads.entry(applied).or_default() += 1;
    }

    fn let_go(&mut self, applied: u64) {
        if let Some(count) = self.reads.get_mut(&applied) {
            *count -= 1;
            if *count == 0 {
                self.reads.remove(&applied);
            }
        }
    }

    fn read_floor(&self) -> u64 {
        self.reads.keys().next().copied().unwrap_or(u64::MAX).min(self.seen)
    }
}

impl State {
    fn group(&mut self, group: MetaGroupId) -> &mut Group {
        let first_read = self.reads.next();
        self.groups.entry(group).or_insert_with(|| Group { first_read, ..Group::default() })
    }
}

impl Lease {
    pub(super) async fn take(metadata: &Metadata, holder: &str) -> Result<Self, MetadataError> {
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
            Ok(_) => Err(unreadable()),
            Err(refusal) => Err(MetadataError::Refused(refusal.to_string())),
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
        let sequence = self.shared.state.lock().commands.take();
        CommandTicket { id: CommandId { lease: self.id(), sequence }, lease: self.clone() }
    }

    /// The next stripe's name, for objects of a group.
    pub fn stripe(&self, group: MetaGroupId) -> StripeTicket {
        let counter = self.shared.state.lock().stripes.take();
        let id = StripeId { meta_group: group, lease: self.id(), counter };
        StripeTicket { id, lease: self.clone(), fate: Fate::Open }
    }

    /// Holds what a read of a group saw at this log index, until the ticket is dropped. To be called at once after the answer
    /// came, without a wait between; [`Lease::query`] has no such gap.
    pub fn read(&self, group: MetaGroupId, applied: u64) -> ReadTicket {
        let mut state = self.shared.state.lock();
        state.group(group).hold(applied);
        let number = state.reads.take();
        ReadTicket { number, group, applied, lease: self.clone() }
    }

    /// A linearizable read whose answer stays readable (its bytes are not let go) until the ticket is dropped.
    pub async fn query(
        &self,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(IndexAnswerAt, ReadTicket), MetadataError> {
        let group = self.shared.metadata.group_for(&query, group);
        // The answer cannot be older than what was seen before it was asked for.
        let seen = self.shared.state.lock().group(group).seen;
        let mut ticket = self.read(group, seen);
        let (group, answer) = self.shared.metadata.query_at(group, query).await?;
        ticket.move_to(group, answer.applied);
        Ok((answer, ticket))
    }

    /// Ends the lease: nothing is committed under it any more, and what it left undecided is let go. To be called when
    /// nothing runs under it.
    pub async fn end(self) -> Result<(), MetadataError> {
        self.shared.state.lock().ended = true;
        match self.shared.metadata.cluster(ClusterCommand::EndLease { lease: self.id() }).await? {
            Ok(_) => Ok(()),
            Err(refusal) => Err(MetadataError::Refused(refusal.to_string())),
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
        tokio::time::sleep(PUBLISH_EVERY.scaled()).await;
        let Some(shared) = shared.upgrade() else { return };
        round += 1;
        if let Err(error) = shared.publish(round % IDLE_ROUNDS == 0).await {
            tracing::debug!(%error, "a watermark is published later");
        }
        if shared.state.lock().ended {
            return;
        }
    }
}

impl Shared {
    /// Shows that its holder lives, and looks whether the lease does: one that only reads would not notice.
    async fn show(&self) {
        if self.state.lock().ended {
            return;
        }
        let lives = self.metadata.cluster_query(ClusterQuery::LeaseLives { lease: self.id }).await;
        if lives == Ok(ClusterAnswer::LeaseLives(false)) {
            self.state.lock().ended = true;
        }
    }

    async fn publish(&self, even_idle: bool) -> Result<(), MetadataError> {
        if even_idle {
            self.show().await;
        }
        let (news, holds_back) = {
            let mut state = self.state.lock();
            if state.ended {
                return Ok(());
            }
            (std::mem::take(&mut state.news), state.holds_back)
        };
        if !news && !holds_back && !even_idle {
            return Ok(());
        }
        let published = self.publish_all(news).await;
        let mut state = self.state.lock();
        state.news |= news && published.is_err();
        state.holds_back = published?;
        Ok(())
    }

    /// Whether something waits still for watermarks.
    async fn publish_all(&self, news: bool) -> Result<bool, MetadataError> {
        let mut holds_back = false;
        for group in self.metadata.index_groups() {
            // How far the group is, for a floor that rises without reads of our own.
            let (waiting, applied) = self.waiting(group).await?;
            let may_go = waiting.is_some_and(|waiting| waiting.may_go);
            let is_held = || {
                let published = self.state.lock().group(group).published;
                waiting.is_some_and(|waiting| published.reads_below < waiting.since)
            };
            let why = match (news, is_held(), may_go) {
                (.., true) => Why::LetGo,
                (true, ..) => Why::News,
                (_, true, _) => Why::HoldsBack,
                _ => Why::Idle,
            };
            if let Some(watermark) = self.next_watermark(group, applied, why) {
                match why {
                    Why::LetGo => self.let_go(group, watermark).await?,
                    _ => drop(self.send(group, watermark).await?),
                }
            }
            holds_back |= may_go || is_held();
        }
        Ok(holds_back)
    }

    /// What a group has to let go, and the index of the last entry that it applied.
    async fn waiting(&self, group: MetaGroupId) -> Result<(Option<Waiting>, u64), MetadataError> {
        let answer = match self.metadata.query(group, IndexQuery::Waiting).await {
            // While the cluster is upgraded nobody says what waits.
            Err(MetadataError::Level { .. }) => {
                self.metadata.query(group, IndexQuery::IsEmpty { bucket: BucketId(0) }).await?
            }
            answer => answer?,
        };
        let waiting = match answer.answer {
            IndexAnswer::Waiting(waiting) => waiting,
            _ => None,
        };
        Ok((waiting, answer.applied))
    }

    /// Repeats a watermark while there is more to be let go. Not a newer one: reads that were just answered have a round's time to be noted.
    /// Between two the group has as long for others as the first of them took.
    async fn let_go(&self, group: MetaGroupId, watermark: Watermark) -> Result<(), MetadataError> {
        for _ in 0..LET_GO_MAX {
            let took = self.send(group, watermark).await?;
            if took > LET_GO_TIME.scaled()
                || !self.waiting(group).await?.0.is_some_and(|waiting| waiting.may_go)
            {
                break;
            }
            tokio::time::sleep(took).await;
        }
        Ok(())
    }

    /// The watermark to publish, if it is worth it.
    fn next_watermark(&self, group: MetaGroupId, applied: u64, why: Why) -> Option<Watermark> {
        let mut state = self.state.lock();
        let (commands_below, stripes_below) = (state.commands.below(), state.stripes.below());
        let first_read = state.reads.below();
        let track = state.group(group);
        let is_held = first_read < track.first_read;
        let floor = if is_held { 0 } else { track.read_floor() };
        track.seen = track.seen.max(applied);
        let watermark = Watermark {
            commands_below,
            stripes_below,
            reads_below: floor.min(track.floor_before).max(track.published.reads_below),
        };
        track.floor_before = floor;
        let known = track.published;
        let risen = watermark.reads_below - known.reads_below;
        let worth = match why {
            Why::LetGo => true,
            Why::News => watermark != known,
            Why::HoldsBack => risen > 0,
            Why::Idle => risen >= IDLE_ENTRIES,
        };
        worth.then_some(watermark)
    }

    /// Returns how long the group needed for it.
    async fn send(&self, group: MetaGroupId, watermark: Watermark) -> Result<Duration, MetadataError> {
        let sequence = self.state.lock().commands.take();
        let envelope = Envelope {
            id: CommandId { lease: self.id, sequence },
            config: ConfigVersion(u64::MAX),
            command: IndexCommand::Watermark { lease: self.id, watermark },
        };
        let begun = Instant::now();
        let sent = self.metadata.commit(group, envelope).await;
        let took = begun.elapsed();
        let mut state = self.state.lock();
        // Repeating it does no harm, so its fate does not matter; what it holds back would.
        state.commands.close(sequence);
        match sent? {
            Ok(_) => state.group(group).published = watermark,
            Err(IndexRefusal::LeaseEnded) => state.ended = true,
            Err(refusal) => return Err(MetadataError::Refused(refusal.to_string())),
        }
        Ok(took)
    }
}
