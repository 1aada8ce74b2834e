//! A gateway's lease: numbers commands and stripes, tracks which are undecided (have no known
//! outcome yet), and publishes watermarks. Each command, stripe or read in progress is represented
//! by a ticket.
//!
//! Invariant: a watermark never passes a command or stripe with an unknown outcome, or a read in
//! progress. A ticket that is dropped undecided therefore holds the watermark back until the lease
//! ends, either explicitly or when its holder acquires another lease, as a gateway does after a
//! crash.

mod numbers;
mod tickets;

pub use tickets::{CommandTicket, ReadTicket, StripeTicket};

use crate::api::cluster::ClusterSuccess;
use crate::api::index::{PendingRelease, VersionedIndexResponse};
use crate::api::{
    ClusterCommand, ClusterQuery, ClusterResponse, Envelope, IndexCommand, IndexQuery,
    IndexRejection, IndexResponse, Watermark,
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
/// An idle lease publishes its read floor (the lowest log index that a read may still use) once in
/// this many publish intervals.
const IDLE_PUBLISH_ROUNDS: u64 = 10;
/// An idle lease publishes only if the group's log has advanced by this many entries, or if the
/// lease is blocking the release of replaced data.
const IDLE_ADVANCE_ENTRIES_MIN: u64 = 64;
/// Maximum number of watermarks per round for a group with pending releases. Each watermark
/// releases a bounded batch of replaced data, and millions of entries may be pending after a
/// backup.
const RELEASE_BATCHES_MAX: usize = 32;
/// A group that takes longer than this to release one batch is considered busy, and gets no further
/// watermarks in this round.
const RELEASE_TIME_MAX: Duration = Duration::from_millis(20);

/// A handle to a lease, shared between clones.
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
    /// One sequence for all groups, because a stripe may be committed in a descendant of the group
    /// that its id names.
    stripes: SequenceTracker,
    /// Reads in progress, numbered in the order in which they started.
    reads: SequenceTracker,
    groups: BTreeMap<MetaGroupId, GroupState>,
    /// A ticket was decided since the last watermark.
    has_new_decisions: bool,
    /// Some group has releases that are waiting for watermarks.
    has_pending_releases: bool,
    is_ended: bool,
}

/// The reason for publishing a watermark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PublishReason {
    /// The group has pending releases, and processes a batch with each watermark.
    ReleaseReady,
    /// A ticket of this lease was decided.
    NewDecisions,
    /// A release is waiting for this lease's readers.
    BlocksRelease,
    Idle,
}

#[derive(Default)]
struct GroupState {
    /// Number of the first read that started after this group became known. Earlier reads may
    /// depend on this group's data, although they queried its parent.
    first_read_number: u64,
    /// Number of reads in progress at each log index.
    read_counts: BTreeMap<u64, usize>,
    /// The highest log index that was seen.
    highest_applied: u64,
    /// The read floor of the previous round. Any read that had received its response by then has
    /// since acquired a ticket.
    previous_floor: u64,
    published_watermark: Watermark,
}

impl GroupState {
    /// Registers a read at this log index.
    fn pin(&mut self, applied: u64) {
        self.highest_applied = self.highest_applied.max(applied);
        *self.read_counts.entry(applied).or_default() += 1;
    }

    fn unpin(&mut self, applied: u64) {
        if let Some(count) = self.read_counts.get_mut(&applied) {
            *count -= 1;
            if *count == 0 {
                self.read_counts.remove(&applied);
            }
        }
    }

    fn read_floor(&self) -> u64 {
        self.read_counts
            .keys()
            .next()
            .copied()
            .unwrap_or(u64::MAX)
            .min(self.highest_applied)
    }
}

impl State {
    fn group(&mut self, group: MetaGroupId) -> &mut GroupState {
        let first_read_number = self.reads.peek_next();
        self.groups.entry(group).or_insert_with(|| GroupState {
            first_read_number,
            ..GroupState::default()
        })
    }
}

impl Lease {
    pub(super) async fn acquire(metadata: &Metadata, holder: &str) -> Result<Self, MetadataError> {
        let command = ClusterCommand::GrantLease {
            holder: holder.to_owned(),
        };
        match metadata.cluster_command(command).await? {
            Ok(ClusterSuccess::Lease(id)) => {
                let mut state = State::default();
                // Register the existing groups now: groups that appear later may hold data of reads
                // in progress.
                for group in metadata.index_groups() {
                    state.group(group);
                }
                let shared = Shared {
                    id,
                    metadata: metadata.clone(),
                    state: Mutex::new(state),
                };
                let lease = Self {
                    shared: Arc::new(shared),
                };
                tokio::spawn(publish_while_held(Arc::downgrade(&lease.shared)));
                Ok(lease)
            }
            Ok(_) => Err(invalid_response()),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }

    pub fn id(&self) -> LeaseId {
        self.shared.id
    }

    /// Whether the lease has ended, so that a new one is needed for commits.
    pub fn is_ended(&self) -> bool {
        self.shared.state.lock().is_ended
    }

    /// Allocates the next command id.
    pub fn allocate_command(&self) -> CommandTicket {
        let sequence = self.shared.state.lock().commands.allocate();
        CommandTicket {
            id: CommandId {
                lease: self.id(),
                sequence,
            },
            lease: self.clone(),
        }
    }

    /// Allocates the next stripe id, for objects of `group`.
    pub fn allocate_stripe(&self, group: MetaGroupId) -> StripeTicket {
        let counter = self.shared.state.lock().stripes.allocate();
        let id = StripeId {
            meta_group: group,
            lease: self.id(),
            counter,
        };
        StripeTicket {
            id,
            lease: self.clone(),
            state: TicketState::Open,
        }
    }

    /// Pins the data that a read saw at this log index until the ticket is dropped. Must be called
    /// immediately after the response, with no await in between; [`Lease::query`] avoids that gap.
    pub fn pin_read(&self, group: MetaGroupId, applied: u64) -> ReadTicket {
        let mut state = self.shared.state.lock();
        state.group(group).pin(applied);
        let number = state.reads.allocate();
        ReadTicket {
            number,
            group,
            applied,
            lease: self.clone(),
        }
    }

    /// Reads linearizably, and keeps the result's data from being released until the ticket is
    /// dropped.
    pub async fn query(
        &self,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(VersionedIndexResponse, ReadTicket), MetadataError> {
        let group = self.shared.metadata.group_for_query(&query, group);
        // The response cannot be older than the highest index seen before the query.
        let highest_applied = self.shared.state.lock().group(group).highest_applied;
        let mut ticket = self.pin_read(group, highest_applied);
        let (group, response) = self.shared.metadata.query_with_group(group, query).await?;
        ticket.move_to(group, response.applied);
        Ok((response, ticket))
    }

    /// Ends the lease, which rejects further commits and releases whatever it left undecided. Call
    /// it only when nothing is in flight.
    pub async fn end(self) -> Result<(), MetadataError> {
        self.shared.state.lock().is_ended = true;
        match self
            .shared
            .metadata
            .cluster_command(ClusterCommand::EndLease { lease: self.id() })
            .await?
        {
            Ok(_) => Ok(()),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }

    /// Publishes the watermarks that have changed. A background task does this every second.
    pub async fn publish(&self) -> Result<(), MetadataError> {
        self.shared.publish(true).await
    }
}

async fn publish_while_held(shared: Weak<Shared>) {
    let mut round = 0;
    loop {
        tokio::time::sleep(PUBLISH_INTERVAL.scaled()).await;
        let Some(shared) = shared.upgrade() else {
            return;
        };
        round += 1;
        if let Err(error) = shared.publish(round % IDLE_PUBLISH_ROUNDS == 0).await {
            tracing::debug!(%error, "failed to publish the watermark; will retry");
        }
        if shared.state.lock().is_ended {
            return;
        }
    }
}

impl Shared {
    /// Sends a heartbeat, and checks that the lease is still alive, which a read-only gateway would
    /// not otherwise notice.
    async fn keep_alive(&self) {
        if self.state.lock().is_ended {
            return;
        }
        let response = self
            .metadata
            .cluster_query(ClusterQuery::LeaseAlive { lease: self.id })
            .await;
        if response == Ok(ClusterResponse::LeaseAlive(false)) {
            self.state.lock().is_ended = true;
        }
    }

    async fn publish(&self, include_idle: bool) -> Result<(), MetadataError> {
        if include_idle {
            self.keep_alive().await;
        }
        let (has_new_decisions, has_pending_releases) = {
            let mut state = self.state.lock();
            if state.is_ended {
                return Ok(());
            }
            (
                std::mem::take(&mut state.has_new_decisions),
                state.has_pending_releases,
            )
        };
        if !has_new_decisions && !has_pending_releases && !include_idle {
            return Ok(());
        }
        let result = self.publish_all(has_new_decisions).await;
        let mut state = self.state.lock();
        state.has_new_decisions |= has_new_decisions && result.is_err();
        state.has_pending_releases = result?;
        Ok(())
    }

    /// Returns whether any release is still waiting for watermarks.
    async fn publish_all(&self, has_new_decisions: bool) -> Result<bool, MetadataError> {
        let mut has_pending_releases = false;
        for group in self.metadata.index_groups() {
            // The group's applied index lets the floor advance even without reads.
            let (pending, applied) = self.oldest_pending_release(group).await?;
            let can_release = pending.is_some_and(|pending| pending.is_releasable);
            let is_blocking_release = || {
                let published = self.state.lock().group(group).published_watermark;
                pending.is_some_and(|pending| published.reads_below < pending.replaced_at_index)
            };
            let reason = match (has_new_decisions, is_blocking_release(), can_release) {
                (.., true) => PublishReason::ReleaseReady,
                (true, ..) => PublishReason::NewDecisions,
                (_, true, _) => PublishReason::BlocksRelease,
                _ => PublishReason::Idle,
            };
            if let Some(watermark) = self.next_watermark(group, applied, reason) {
                match reason {
                    PublishReason::ReleaseReady => self.drain_releases(group, watermark).await?,
                    _ => drop(self.commit_watermark(group, watermark).await?),
                }
            }
            has_pending_releases |= can_release || is_blocking_release();
        }
        Ok(has_pending_releases)
    }

    /// Returns a group's oldest pending release, and its applied index.
    async fn oldest_pending_release(
        &self,
        group: MetaGroupId,
    ) -> Result<(Option<PendingRelease>, u64), MetadataError> {
        let response = match self.metadata.query(group, IndexQuery::PendingRelease).await {
            // During an upgrade, the cluster may not support this query yet.
            Err(MetadataError::FeatureLevelTooLow { .. }) => {
                self.metadata
                    .query(
                        group,
                        IndexQuery::IsEmpty {
                            bucket: BucketId(0),
                        },
                    )
                    .await?
            }
            response => response?,
        };
        let pending = match response.response {
            IndexResponse::PendingRelease(pending) => pending,
            _ => None,
        };
        Ok((pending, response.applied))
    }

    /// Resends a watermark while more data can be released. The watermark is not advanced, so that
    /// reads that have just received their response have one round to acquire a ticket. Pauses for
    /// as long as each batch took, to leave the group time for other work.
    async fn drain_releases(
        &self,
        group: MetaGroupId,
        watermark: Watermark,
    ) -> Result<(), MetadataError> {
        for _ in 0..RELEASE_BATCHES_MAX {
            let elapsed = self.commit_watermark(group, watermark).await?;
            if elapsed > RELEASE_TIME_MAX.scaled()
                || !self
                    .oldest_pending_release(group)
                    .await?
                    .0
                    .is_some_and(|pending| pending.is_releasable)
            {
                break;
            }
            tokio::time::sleep(elapsed).await;
        }
        Ok(())
    }

    /// Returns the next watermark, if it is worth publishing.
    fn next_watermark(
        &self,
        group: MetaGroupId,
        applied: u64,
        reason: PublishReason,
    ) -> Option<Watermark> {
        let mut state = self.state.lock();
        let (commands_below, stripes_below) =
            (state.commands.watermark(), state.stripes.watermark());
        let oldest_active_read = state.reads.watermark();
        let group_state = state.group(group);
        let has_pre_split_reads = oldest_active_read < group_state.first_read_number;
        let floor = if has_pre_split_reads {
            0
        } else {
            group_state.read_floor()
        };
        group_state.highest_applied = group_state.highest_applied.max(applied);
        let watermark = Watermark {
            commands_below,
            stripes_below,
            reads_below: floor
                .min(group_state.previous_floor)
                .max(group_state.published_watermark.reads_below),
        };
        group_state.previous_floor = floor;
        let published = group_state.published_watermark;
        let advance = watermark.reads_below - published.reads_below;
        let is_worthwhile = match reason {
            PublishReason::ReleaseReady => true,
            PublishReason::NewDecisions => watermark != published,
            PublishReason::BlocksRelease => advance > 0,
            PublishReason::Idle => advance >= IDLE_ADVANCE_ENTRIES_MIN,
        };
        is_worthwhile.then_some(watermark)
    }

    /// Commits a watermark, and returns how long that took.
    async fn commit_watermark(
        &self,
        group: MetaGroupId,
        watermark: Watermark,
    ) -> Result<Duration, MetadataError> {
        let sequence = self.state.lock().commands.allocate();
        let envelope = Envelope {
            id: CommandId {
                lease: self.id,
                sequence,
            },
            config: ConfigVersion(u64::MAX),
            command: IndexCommand::Watermark {
                lease: self.id,
                watermark,
            },
        };
        let started = Instant::now();
        let result = self.metadata.commit(group, envelope).await;
        let elapsed = started.elapsed();
        let mut state = self.state.lock();
        // The command is idempotent, so decide it regardless of its outcome; otherwise it would
        // hold the watermark back.
        state.commands.release(sequence);
        match result? {
            Ok(_) => state.group(group).published_watermark = watermark,
            Err(IndexRejection::LeaseEnded) => state.is_ended = true,
            Err(error) => return Err(MetadataError::Rejected(error.to_string())),
        }
        Ok(elapsed)
    }
}
