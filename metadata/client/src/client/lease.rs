//! A gateway's lease, which is its session with the metadata service. The lease assigns sequence
//! numbers to the gateway's commands and stripes. It tracks which of them are *undecided*, meaning
//! that their outcome is not known yet. A *ticket* is a guard that represents one command, stripe
//! or read in progress.
//!
//! The lease periodically publishes a *watermark* to each metadata Raft group. The watermark
//! consists of a command number, a stripe number and a Raft log index. All of the lease's commands,
//! stripes and reads below those values have finished, so the group can free the data that they
//! needed. The log index is called the *read floor*. It is the lowest index whose data the lease's
//! reads may still use.
//!
//! A *pending release* is overwritten or deleted data that a group has not freed yet.
//!
//! Invariant: a watermark never passes an undecided command or stripe, or a read in progress. If a
//! ticket is dropped while its operation is undecided, the watermark is therefore held back until
//! the lease ends. A lease can be ended explicitly. It also ends when its holder acquires another
//! lease, as a gateway does after a crash.

mod numbers;
mod tickets;

pub use tickets::{CommandTicket, ReadTicket, StripeTicket};

use crate::api::cluster::ClusterSuccess;
use crate::api::index::{PendingRelease, VersionedIndexResponse};
use crate::api::{
    ClusterCommand, ClusterQuery, ClusterResponse, Envelope, IndexCommand, IndexQuery,
    IndexRejection, IndexResponse, Watermark,
};
use crate::client::{Metadata, MetadataError, invalid_response_error};
use numbers::SequenceTracker;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_types::Scaled;
use tenfour_types::{BucketId, CommandId, LeaseId, MetaGroupId, StripeId};
use tickets::StripeTicketState;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of publish intervals between idle checks. In an idle check, the lease sends a heartbeat
/// and decides whether to publish its read floor.
const INTERVALS_PER_IDLE_CHECK: u64 = 10;
/// An idle lease publishes only if its read floor has advanced by this many log entries, or if the
/// published floor prevents a group from freeing overwritten or deleted data.
const IDLE_READ_FLOOR_ADVANCE_MIN: u64 = 64;
/// Maximum number of watermarks sent per publish interval to a group with pending releases. The
/// group frees one batch per watermark, and millions of releases may be pending after a backup.
const RELEASE_BATCHES_MAX: usize = 32;
/// A group that takes longer than this to release one batch is considered busy, and gets no further
/// watermarks until the next publish interval.
const RELEASE_BUSY_THRESHOLD: Duration = Duration::from_millis(20);

/// A handle to a lease. Clones refer to the same lease.
#[derive(Clone)]
pub struct Lease {
    inner: Arc<LeaseInner>,
}

struct LeaseInner {
    id: LeaseId,
    metadata: Metadata,
    state: Mutex<LeaseState>,
}

#[derive(Default)]
struct LeaseState {
    command_numbers: SequenceTracker,
    /// Stripe numbers form one sequence for all metadata groups. After a split, a stripe may be
    /// committed in a group other than the one named in its id.
    stripe_numbers: SequenceTracker,
    /// Reads in progress, numbered in the order in which they started.
    read_numbers: SequenceTracker,
    group_states: BTreeMap<MetaGroupId, GroupState>,
    /// Whether any command, stripe or read has finished since the last watermark was published.
    has_newly_finished_operations: bool,
    /// Whether any group is waiting for a watermark in order to release overwritten or deleted
    /// data.
    has_pending_releases: bool,
    is_ended: bool,
}

/// The reason for publishing a watermark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PublishReason {
    /// The group has data that it can free now, and frees one batch per watermark.
    ReleaseReady,
    /// A command, stripe or read of this lease has finished.
    OperationsFinished,
    /// The group cannot free overwritten or deleted data until this lease's read floor advances.
    ReadFloorBlocksRelease,
    Idle,
}

#[derive(Default)]
struct GroupState {
    /// Sequence number of the first read that started after this lease learned of the group. If
    /// this group was created by a split, earlier reads queried its parent group. Those reads may
    /// still depend on data that now belongs to this group.
    first_read_number: u64,
    /// Number of reads in progress at each Raft log index.
    read_counts_by_index: BTreeMap<u64, usize>,
    /// The highest log index seen in this group's responses.
    highest_applied_index: u64,
    /// The read floor computed in the previous publish interval. The published floor lags by one
    /// interval, so that a reader has time to call [`Lease::pin_read`] after its query returns.
    previous_read_floor: u64,
    published_watermark: Watermark,
}

impl GroupState {
    /// Registers a read at this log index, which keeps the read floor from passing the index.
    fn pin_log_index(&mut self, log_index: u64) {
        self.highest_applied_index = self.highest_applied_index.max(log_index);
        *self.read_counts_by_index.entry(log_index).or_default() += 1;
    }

    fn unpin_log_index(&mut self, log_index: u64) {
        if let Some(count) = self.read_counts_by_index.get_mut(&log_index) {
            *count -= 1;
            if *count == 0 {
                self.read_counts_by_index.remove(&log_index);
            }
        }
    }

    fn read_floor(&self) -> u64 {
        self.read_counts_by_index
            .keys()
            .next()
            .copied()
            .unwrap_or(u64::MAX)
            .min(self.highest_applied_index)
    }
}

impl LeaseState {
    fn group_state_mut(&mut self, group: MetaGroupId) -> &mut GroupState {
        let first_read_number = self.read_numbers.peek_next();
        self.group_states
            .entry(group)
            .or_insert_with(|| GroupState {
                first_read_number,
                ..GroupState::default()
            })
    }
}

impl Lease {
    pub(super) async fn acquire(
        metadata: &Metadata,
        holder_name: &str,
    ) -> Result<Self, MetadataError> {
        let command = ClusterCommand::GrantLease {
            holder: holder_name.to_owned(),
        };
        match metadata.cluster_command(command).await? {
            Ok(ClusterSuccess::Lease(lease_id)) => {
                let mut state = LeaseState::default();
                // Register the existing groups before any read starts. A group that is registered
                // later is treated as new from a split. Its read floor cannot advance until all
                // older reads have finished.
                for group in metadata.index_groups() {
                    state.group_state_mut(group);
                }
                let inner = LeaseInner {
                    id: lease_id,
                    metadata: metadata.clone(),
                    state: Mutex::new(state),
                };
                let lease = Self {
                    inner: Arc::new(inner),
                };
                tokio::spawn(publish_periodically(Arc::downgrade(&lease.inner)));
                Ok(lease)
            }
            Ok(_) => Err(invalid_response_error()),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }

    pub fn id(&self) -> LeaseId {
        self.inner.id
    }

    /// Whether the lease has ended, so that a new one is needed for commits.
    pub fn is_ended(&self) -> bool {
        self.inner.state.lock().is_ended
    }

    /// Allocates the next command id.
    pub fn allocate_command(&self) -> CommandTicket {
        let command_number = self.inner.state.lock().command_numbers.allocate();
        CommandTicket {
            id: CommandId {
                lease: self.id(),
                sequence: command_number,
            },
            lease: self.clone(),
        }
    }

    /// Allocates the next stripe id, for a stripe that will hold objects of `meta_group`.
    pub fn allocate_stripe(&self, meta_group: MetaGroupId) -> StripeTicket {
        let stripe_number = self.inner.state.lock().stripe_numbers.allocate();
        let id = StripeId {
            meta_group,
            lease: self.id(),
            counter: stripe_number,
        };
        StripeTicket {
            id,
            lease: self.clone(),
            state: StripeTicketState::CommitNotSent,
        }
    }

    /// Protects the data that a read saw at `log_index` from being freed, until the returned ticket
    /// is dropped.
    ///
    /// Must be called immediately after the query's response arrives, with no `.await` in between.
    /// [`Lease::query`] avoids this restriction by pinning a log index before it sends the query.
    pub fn pin_read(&self, group: MetaGroupId, log_index: u64) -> ReadTicket {
        let mut state = self.inner.state.lock();
        state.group_state_mut(group).pin_log_index(log_index);
        let read_number = state.read_numbers.allocate();
        ReadTicket {
            read_number,
            group,
            pinned_log_index: log_index,
            lease: self.clone(),
        }
    }

    /// Reads linearizably. The object data that the response refers to is not freed until the
    /// returned ticket is dropped.
    pub async fn query(
        &self,
        group: MetaGroupId,
        query: IndexQuery,
    ) -> Result<(VersionedIndexResponse, ReadTicket), MetadataError> {
        let group = self.inner.metadata.group_for_query(&query, group);
        // Before querying, pin the highest log index seen so far. The response cannot be older than
        // that index.
        let highest_applied_index = self
            .inner
            .state
            .lock()
            .group_state_mut(group)
            .highest_applied_index;
        let mut read_ticket = self.pin_read(group, highest_applied_index);
        let (responding_group, response) = self
            .inner
            .metadata
            .query_returning_group(group, query)
            .await?;
        read_ticket.repin(responding_group, response.applied_index);
        Ok((response, read_ticket))
    }

    /// Ends the lease. Further commits under it are rejected, and its undecided commands and
    /// stripes no longer hold back garbage collection. Call this only when no request is in flight.
    pub async fn end(self) -> Result<(), MetadataError> {
        self.inner.state.lock().is_ended = true;
        match self
            .inner
            .metadata
            .cluster_command(ClusterCommand::EndLease { lease: self.id() })
            .await?
        {
            Ok(_) => Ok(()),
            Err(error) => Err(MetadataError::Rejected(error.to_string())),
        }
    }

    /// Publishes the watermarks that have changed. A background task does this every second.
    pub async fn publish_watermarks(&self) -> Result<(), MetadataError> {
        self.inner.publish_if_due(true).await
    }
}

async fn publish_periodically(weak_inner: Weak<LeaseInner>) {
    let mut interval_count = 0;
    loop {
        tokio::time::sleep(PUBLISH_INTERVAL.scaled()).await;
        let Some(lease_inner) = weak_inner.upgrade() else {
            return;
        };
        interval_count += 1;
        if let Err(error) = lease_inner
            .publish_if_due(interval_count % INTERVALS_PER_IDLE_CHECK == 0)
            .await
        {
            tracing::debug!(%error, "failed to publish the lease's watermark; will retry");
        }
        if lease_inner.state.lock().is_ended {
            return;
        }
    }
}

impl LeaseInner {
    /// Sends the lease's heartbeat, and checks that the lease still exists. A gateway that only
    /// reads would not otherwise notice that its lease has ended.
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

    async fn publish_if_due(&self, is_idle_check_due: bool) -> Result<(), MetadataError> {
        if is_idle_check_due {
            self.keep_alive().await;
        }
        let (has_newly_finished_operations, has_pending_releases) = {
            let mut state = self.state.lock();
            if state.is_ended {
                return Ok(());
            }
            (
                std::mem::take(&mut state.has_newly_finished_operations),
                state.has_pending_releases,
            )
        };
        if !has_newly_finished_operations && !has_pending_releases && !is_idle_check_due {
            return Ok(());
        }
        let result = self
            .publish_to_all_groups(has_newly_finished_operations)
            .await;
        let mut state = self.state.lock();
        state.has_newly_finished_operations |= has_newly_finished_operations && result.is_err();
        state.has_pending_releases = result?;
        Ok(())
    }

    /// Publishes watermarks to all groups that need one. Returns whether any group still needs a
    /// watermark from this lease to free data.
    async fn publish_to_all_groups(
        &self,
        has_newly_finished_operations: bool,
    ) -> Result<bool, MetadataError> {
        let mut has_pending_releases = false;
        for group in self.metadata.index_groups() {
            // The query also returns the group's applied index, which lets the read floor advance
            // even without reads.
            let (pending_release, applied_index) = self.oldest_pending_release(group).await?;
            let can_release = pending_release.is_some_and(|release| release.is_releasable);
            let is_blocking_release = || {
                let published_watermark =
                    self.state.lock().group_state_mut(group).published_watermark;
                pending_release.is_some_and(|release| {
                    published_watermark.reads_below < release.replaced_at_index
                })
            };
            let reason = match (
                has_newly_finished_operations,
                is_blocking_release(),
                can_release,
            ) {
                (.., true) => PublishReason::ReleaseReady,
                (true, ..) => PublishReason::OperationsFinished,
                (_, true, _) => PublishReason::ReadFloorBlocksRelease,
                _ => PublishReason::Idle,
            };
            if let Some(watermark) = self.advance_watermark(group, applied_index, reason) {
                match reason {
                    PublishReason::ReleaseReady => self.drain_releases(group, watermark).await?,
                    _ => drop(self.commit_watermark(group, watermark).await?),
                }
            }
            has_pending_releases |= can_release || is_blocking_release();
        }
        Ok(has_pending_releases)
    }

    /// Returns a group's oldest pending release, and the group's applied index.
    async fn oldest_pending_release(
        &self,
        group: MetaGroupId,
    ) -> Result<(Option<PendingRelease>, u64), MetadataError> {
        let response = match self.metadata.query(group, IndexQuery::PendingRelease).await {
            // During an upgrade, the cluster may not support this query yet. Fall back to a cheap
            // query, only to learn the applied index.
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
        let pending_release = match response.response {
            IndexResponse::PendingRelease(pending_release) => pending_release,
            _ => None,
        };
        Ok((pending_release, response.applied_index))
    }

    /// Sends `watermark` repeatedly while the group has more data to free, up to
    /// `RELEASE_BATCHES_MAX` times. The watermark is not advanced between sends, because a reader
    /// must have a whole publish interval to call [`Lease::pin_read`] after its query returns.
    ///
    /// After each batch, sleeps for as long as the batch took. This leaves the group time for other
    /// work.
    async fn drain_releases(
        &self,
        group: MetaGroupId,
        watermark: Watermark,
    ) -> Result<(), MetadataError> {
        for _ in 0..RELEASE_BATCHES_MAX {
            let commit_duration = self.commit_watermark(group, watermark).await?;
            if commit_duration > RELEASE_BUSY_THRESHOLD.scaled()
                || !self
                    .oldest_pending_release(group)
                    .await?
                    .0
                    .is_some_and(|release| release.is_releasable)
            {
                break;
            }
            tokio::time::sleep(commit_duration).await;
        }
        Ok(())
    }

    /// Updates the group's read floor, and returns the resulting watermark if it is worth
    /// publishing.
    fn advance_watermark(
        &self,
        group: MetaGroupId,
        applied_index: u64,
        reason: PublishReason,
    ) -> Option<Watermark> {
        let mut state = self.state.lock();
        let commands_below = state.command_numbers.lowest_undecided();
        let stripes_below = state.stripe_numbers.lowest_undecided();
        let oldest_active_read_number = state.read_numbers.lowest_undecided();
        let group_state = state.group_state_mut(group);
        let has_pre_split_reads = oldest_active_read_number < group_state.first_read_number;
        let read_floor = if has_pre_split_reads {
            0
        } else {
            group_state.read_floor()
        };
        group_state.highest_applied_index = group_state.highest_applied_index.max(applied_index);
        let watermark = Watermark {
            commands_below,
            stripes_below,
            reads_below: read_floor
                .min(group_state.previous_read_floor)
                .max(group_state.published_watermark.reads_below),
        };
        group_state.previous_read_floor = read_floor;
        let published_watermark = group_state.published_watermark;
        let floor_advance = watermark.reads_below - published_watermark.reads_below;
        let should_publish = match reason {
            PublishReason::ReleaseReady => true,
            PublishReason::OperationsFinished => watermark != published_watermark,
            PublishReason::ReadFloorBlocksRelease => floor_advance > 0,
            PublishReason::Idle => floor_advance >= IDLE_READ_FLOOR_ADVANCE_MIN,
        };
        should_publish.then_some(watermark)
    }

    /// Commits a watermark, and returns how long that took.
    async fn commit_watermark(
        &self,
        group: MetaGroupId,
        watermark: Watermark,
    ) -> Result<Duration, MetadataError> {
        let command_number = self.state.lock().command_numbers.allocate();
        let envelope = Envelope::internal(
            CommandId {
                lease: self.id,
                sequence: command_number,
            },
            IndexCommand::AdvanceWatermark {
                lease: self.id,
                watermark,
            },
        );
        let started_at = Instant::now();
        let result = self.metadata.commit(group, envelope).await;
        let elapsed = started_at.elapsed();
        let mut state = self.state.lock();
        // The command is idempotent, so mark it as decided whatever its outcome. Otherwise its
        // sequence number would hold the watermark back.
        state.command_numbers.release(command_number);
        match result? {
            Ok(_) => state.group_state_mut(group).published_watermark = watermark,
            Err(IndexRejection::LeaseEnded) => state.is_ended = true,
            Err(error) => return Err(MetadataError::Rejected(error.to_string())),
        }
        Ok(elapsed)
    }
}
