//! Chooses the disk from which to fetch each shard during a read of a stripe (a gather).
//!
//! A holder is a disk that the cluster map lists for the shard. A holder is usable if its node is
//! connected and the holder has not failed to supply the shard during this read. A usable holder is
//! ready if it responds promptly and the map does not mark it as lost.
//!
//! A node that is busy or has just disconnected still has its shards. If the stripe cannot be read
//! without those shards, the fetches are retried briefly before the read fails. If a node is
//! connected but slow, the read waits for the node until the read's deadline.

use super::{Gather, GatherError};
use crate::nodes::NodeError;
use std::time::Duration;
use tenfour_ops::counters::increment;
use tenfour_placement::NodeState;
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{DiskId, Epoch, Scaled, ShardIndex};
use tokio::time::{Instant, timeout, timeout_at};

/// How long unavailable shards are retried. This is long enough to re-establish a broken
/// connection, which takes at most a second.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial and maximum backoff between retries.
const RETRY_BACKOFF_RANGE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(320)];

/// A holder that failed to supply a shard.
pub(super) struct FailedHolder {
    pub(super) shard_index: ShardIndex,
    pub(super) disk: DiskId,
    pub(super) reason: NodeError,
}

impl FailedHolder {
    /// Returns true if a retry on this holder is pointless, because it does not have the shard
    /// intact. Returns false if the holder was only busy or disconnected.
    fn is_permanent(&self) -> bool {
        !matches!(
            self.reason,
            NodeError::Disconnected | NodeError::Busy | NodeError::Rejected(ShardError::Overloaded)
        )
    }
}

/// State of the retries for unavailable shards. The first retry is immediate and uses a refreshed
/// map. Later retries back off, up to a deadline.
#[derive(Default)]
pub(super) struct RetryState {
    deadline: Option<Instant>,
    backoff: Duration,
}

impl Gather {
    /// Updates each shard's flags. `is_failed` is set if the shard has no usable holder. `is_late`
    /// is set if its next holder is not ready.
    pub(super) fn refresh_shard_flags(&mut self) {
        for shard_index in self.stripe_row.shards() {
            let holder = self.next_holder(shard_index);
            let shard_state = &mut self.shard_states[shard_index.get()];
            shard_state.is_failed = holder.is_none();
            shard_state.is_late |= holder.is_some_and(|(_, is_ready)| !is_ready);
        }
    }

    /// Returns the next disk to fetch a shard from, and whether that disk is ready.
    pub(super) fn next_holder(&self, shard_index: ShardIndex) -> Option<(DiskId, bool)> {
        if self.excluded_parity_shards.contains(&shard_index) {
            return None;
        }
        let holder_disks = self
            .map
            .shard_locations(&self.stripe_row, shard_index)
            .chain(self.home_disk_fallback(shard_index));
        holder_disks
            .filter(|disk| !self.has_holder_failed(shard_index, *disk))
            .find_map(|disk| {
                let node = self
                    .map
                    .node_of(disk)
                    .filter(|node| self.health_view.is_connected_or_dormant(*node))?;
                Some((
                    disk,
                    self.health_view.is_ready(node, disk) && !self.map.is_lost(disk),
                ))
            })
    }

    /// Returns the shard's home disk if the shard is not on the substitute disk that the stripe's
    /// metadata row names. The home disk is the one that the placement group assigns. Repair may
    /// have moved the shard there since the row was read.
    fn home_disk_fallback(&self, shard_index: ShardIndex) -> Option<DiskId> {
        self.stripe_row
            .override_for(shard_index)
            .filter(|substitute_disk| self.lacks_intact_shard(shard_index, *substitute_disk))?;
        self.map.home_disk_of(&self.stripe_row, shard_index)
    }

    /// Returns whether the disk has reported that the shard is missing or damaged.
    fn lacks_intact_shard(&self, shard_index: ShardIndex, disk: DiskId) -> bool {
        self.failed_holders.iter().any(|failed_holder| {
            (failed_holder.shard_index, failed_holder.disk) == (shard_index, disk)
                && failed_holder.is_permanent()
        })
    }

    fn has_holder_failed(&self, shard_index: ShardIndex, disk: DiskId) -> bool {
        self.failed_holders.iter().any(|failed_holder| {
            (failed_holder.shard_index, failed_holder.disk) == (shard_index, disk)
        })
    }

    /// Returns whether repair may have moved this shard since the stripe's row was read, or is
    /// about to move it. In that case, a "not found" response does not indicate damage.
    fn may_have_moved(&self, shard_index: ShardIndex) -> bool {
        self.stripe_row.override_for(shard_index).is_some()
            || self
                .map
                .placement_group(self.stripe_row.group)
                .is_some_and(|placement_group| {
                    !placement_group.slot(shard_index).sources.is_empty()
                })
    }

    /// Returns whether an unavailable shard may soon be available. This requires a holder that has
    /// not reported the shard as missing or damaged, on a node that the cluster map shows as up.
    fn may_become_available(&self, shard_index: ShardIndex) -> bool {
        if self.excluded_parity_shards.contains(&shard_index) {
            return false;
        }
        let holder_disks = self
            .map
            .shard_locations(&self.stripe_row, shard_index)
            .chain(self.home_disk_fallback(shard_index));
        holder_disks
            .filter(|disk| !self.lacks_intact_shard(shard_index, *disk))
            .any(|disk| {
                let node = self
                    .map
                    .node_of(disk)
                    .and_then(|node| self.map.nodes.get(&node));
                node.is_some_and(|node| node.state == NodeState::Up)
            })
    }

    /// Prepares the next retry. The first call refreshes the cluster map, and later calls back off.
    /// The holders are then evaluated again. Returns false if the retry timeout has passed, or if
    /// too few shards can become available.
    pub(super) async fn prepare_retry(&mut self) -> bool {
        let retry_deadline =
            (Instant::now() + RETRY_TIMEOUT.scaled()).min(self.get_or_set_deadline());
        let retry_deadline = *self.retry_state.deadline.get_or_insert(retry_deadline);
        let backoff = self.retry_state.backoff;
        if backoff.is_zero() {
            if let Ok(map) = self.gateway_state.metadata.refresh_map().await {
                self.map = map;
            }
        } else {
            let reachable_shard_count = ShardIndex::all()
                .filter(|index| {
                    !self.shard_states[index.get()].is_failed || self.may_become_available(*index)
                })
                .count();
            if reachable_shard_count < DATA_SHARDS || Instant::now() >= retry_deadline {
                return false;
            }
            // Stop waiting early if responses that arrive during the backoff make the stripe
            // readable. A rejection does not end the backoff: a busy node that is retried at once
            // would only reject the fetch again.
            let inbox = self.inbox.clone();
            let retry_at = Instant::now() + backoff;
            while self.try_plan_fetches().is_none()
                && let Ok(responses) = timeout_at(retry_at, inbox.wait_and_take(1)).await
            {
                self.handle_responses(responses).await;
            }
            if self.try_plan_fetches().is_some() {
                return true;
            }
        }
        self.retry_state.backoff = (backoff * 2).clamp(
            RETRY_BACKOFF_RANGE[0].scaled(),
            RETRY_BACKOFF_RANGE[1].scaled(),
        );
        self.readmit_holders();
        true
    }

    /// Makes busy and disconnected holders eligible again, since they may have recovered. Call this
    /// before a retry. Also call it while all outstanding fetches are overdue, because their
    /// connections may be dead and no response may ever arrive.
    pub(super) fn readmit_holders(&mut self) {
        self.health_view = self.gateway_state.nodes.view_for_reading();
        self.failed_holders.retain(FailedHolder::is_permanent);
        self.refresh_shard_flags();
    }

    /// Returns the maximum interval between retries.
    pub(super) fn max_backoff() -> Duration {
        RETRY_BACKOFF_RANGE[1].scaled()
    }

    /// Fetches a newer cluster map after a node reported that a shard has moved since
    /// `stale_epoch`. Gives up after the hedge delay, which is the time after which a fetch counts
    /// as overdue. The shard can then be reconstructed instead.
    pub(super) async fn refresh_map(&mut self, stale_epoch: Epoch) {
        increment(&self.gateway_state.counters.stale_map_rejections);
        if self.map.epoch > stale_epoch {
            return;
        }
        let gateway_state = self.gateway_state.clone();
        if let Ok(Some(map)) = timeout(
            gateway_state.nodes.fetch_hedge_delay(),
            gateway_state.fetch_newer_map(stale_epoch),
        )
        .await
        {
            self.map = map;
            self.refresh_shard_flags();
        }
    }

    /// Logs why each shard is missing, and returns the error for an unreadable stripe.
    pub(super) fn unavailable_error(&self) -> GatherError {
        let reasons: Vec<String> = ShardIndex::all()
            .filter_map(|index| Some(format!("{index}: {}", self.missing_reason(index)?)))
            .collect();
        let stripe_id = self.stripe_row.id;
        tracing::warn!(stripe = %stripe_id, reasons = reasons.join("; "), "failed to read a stripe");
        let available_count = self
            .shard_states
            .iter()
            .filter(|shard| !shard.is_failed && !shard.is_omitted)
            .count();
        GatherError::Unavailable(format!(
            "cannot read stripe {stripe_id}: only {available_count} of its shards are available"
        ))
    }

    /// Explains why a shard is missing. Returns `None` if it is neither failed nor late.
    fn missing_reason(&self, shard_index: ShardIndex) -> Option<String> {
        let shard_state = &self.shard_states[shard_index.get()];
        if !shard_state.is_failed {
            return shard_state.is_late.then(|| "no response yet".to_owned());
        }
        if self.excluded_parity_shards.contains(&shard_index) {
            return Some(
                "excluded because data reconstructed from this shard failed verification"
                    .to_owned(),
            );
        }
        if let Some(FailedHolder { disk, reason, .. }) = self
            .failed_holders
            .iter()
            .rfind(|failed_holder| failed_holder.shard_index == shard_index)
        {
            return Some(format!("disk {disk}: {reason}"));
        }
        let node = self
            .map
            .shard_locations(&self.stripe_row, shard_index)
            .find_map(|disk| self.map.node_of(disk));
        Some(node.map_or_else(
            || "no node holds this shard".to_owned(),
            |node| format!("node {node} is not connected"),
        ))
    }

    pub(super) fn handle_fetch_failure(
        &mut self,
        shard_index: ShardIndex,
        disk: DiskId,
        reason: NodeError,
    ) {
        if let NodeError::Rejected(
            error @ (ShardError::Damaged | ShardError::NotFound | ShardError::UnknownDisk),
        ) = reason
            && !(self.may_have_moved(shard_index) && error != ShardError::Damaged)
        {
            increment(&self.gateway_state.counters.bad_shards);
            tracing::warn!(
                stripe = %self.stripe_row.id,
                index = %shard_index,
                target = %disk,
                %error,
                "a shard is damaged or missing; reading from the other shards until it is repaired"
            );
        }
        self.record_failed_holder(FailedHolder {
            shard_index,
            disk,
            reason,
        });
    }

    /// Records a failed holder. The shard falls back to its next holder, or is marked as failed.
    pub(super) fn record_failed_holder(&mut self, failed_holder: FailedHolder) {
        let shard_index = failed_holder.shard_index;
        self.failed_holders.push(failed_holder);
        let holder = self.next_holder(shard_index);
        let shard_state = &mut self.shard_states[shard_index.get()];
        shard_state.is_failed = holder.is_none();
        shard_state.is_late = holder.is_some_and(|(_, is_ready)| !is_ready);
    }
}
