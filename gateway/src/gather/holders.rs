//! Who is asked for a shard: the holders that the map names, those that answer, and not again those that had no good copy.
//!
//! A node that is busy, or whose connection has just broken, has its shards all the same: when a stripe cannot do without them they are
//! asked for again, for a moment, before the read is given up. One that is connected and late is waited for until the read's deadline.

use super::{Gather, GatherError};
use crate::nodes::NodeError;
use std::time::Duration;
use tenfour_ops::counters::count;
use tenfour_placement::NodeState;
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Epoch, Scaled, ShardIndex, TargetId};
use tokio::time::{Instant, timeout, timeout_at};

/// Shards that cannot be had now are looked for again for so long: connections that broke are back within a second.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The first and the longest pause before another look.
const RETRY_BACKOFF_RANGE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(320)];

/// A holder that was asked for a shard in vain.
pub(super) struct FailedHolder {
    pub(super) index: ShardIndex,
    pub(super) target: TargetId,
    pub(super) reason: NodeError,
}

impl FailedHolder {
    /// It has no good copy. Else it was busy, or the connection broke: it may be asked again.
    fn is_final(&self) -> bool {
        !matches!(
            self.reason,
            NodeError::Disconnected | NodeError::Busy | NodeError::Rejected(ShardError::Overloaded)
        )
    }
}

/// Looking again for what cannot be had: at once by the newest map, then after pauses, until it has taken too long.
#[derive(Default)]
pub(super) struct RetryState {
    until: Option<Instant>,
    backoff: Duration,
}

impl Gather {
    /// Which shards can be asked for at all, and which of those are late already.
    pub(super) fn refresh_holders(&mut self) {
        for index in ShardIndex::all() {
            let holder = self.holder(index);
            let shard = &mut self.shards[index.get()];
            shard.failed = holder.is_none();
            shard.late |= holder.is_some_and(|(_, is_ready)| !is_ready);
        }
    }

    /// The target to ask for a shard next, and whether it is ready.
    pub(super) fn holder(&self, index: ShardIndex) -> Option<(TargetId, bool)> {
        if self.excluded_parity.contains(&index) {
            return None;
        }
        let holders = self.map.holders(&self.row, index).chain(self.repaired_home(index));
        holders.filter(|target| !self.has_failed(index, *target)).find_map(|target| {
            let node = self.map.node_of(target).filter(|node| self.view.is_connected(*node))?;
            Some((target, self.view.is_ready(node, target) && !self.map.is_lost(target)))
        })
    }

    /// The home of a shard that is not where its override says: repair has brought it there since the row was read.
    fn repaired_home(&self, index: ShardIndex) -> Option<TargetId> {
        self.row.override_for(index).filter(|override_target| self.lacks_copy(index, *override_target))?;
        self.map.home(&self.row, index)
    }

    /// Whether the target has said that it has no good copy.
    fn lacks_copy(&self, index: ShardIndex, target: TargetId) -> bool {
        self.failed_holders
            .iter()
            .any(|failed| (failed.index, failed.target) == (index, target) && failed.is_final())
    }

    fn has_failed(&self, index: ShardIndex, target: TargetId) -> bool {
        self.failed_holders.iter().any(|failed| (failed.index, failed.target) == (index, target))
    }

    /// Whether repair has yet to bring the shards of this slot to where they belong, or may have done so since the row was read: they
    /// need not be there.
    fn is_moving(&self, index: ShardIndex) -> bool {
        self.row.override_for(index).is_some()
            || self.map.row(self.row.group).is_some_and(|row| !row.slot(index).sources.is_empty())
    }

    /// Whether a shard that cannot be asked for may be there in a moment: on a node that lives, as far as the map knows.
    fn may_come_back(&self, index: ShardIndex) -> bool {
        if self.excluded_parity.contains(&index) {
            return false;
        }
        let holders = self.map.holders(&self.row, index).chain(self.repaired_home(index));
        holders.filter(|target| !self.lacks_copy(index, *target)).any(|target| {
            let node = self.map.node_of(target).and_then(|node| self.map.nodes.get(&node));
            node.is_some_and(|node| node.state == NodeState::Up)
        })
    }

    /// Looks again who has what; false when that has been done for long enough, or nothing can come of it.
    pub(super) async fn retry_holders(&mut self) -> bool {
        let until = (Instant::now() + RETRY_TIMEOUT.scaled()).min(self.deadline());
        let until = *self.retry.until.get_or_insert(until);
        let backoff = self.retry.backoff;
        if backoff.is_zero() {
            if let Ok(map) = self.shared.metadata.refresh_map().await {
                self.map = map;
            }
        } else {
            let reachable_shards = ShardIndex::all()
                .filter(|index| !self.shards[index.get()].failed || self.may_come_back(*index))
                .count();
            if reachable_shards < DATA_SHARDS || Instant::now() >= until {
                return false;
            }
            // What comes meanwhile may be enough. A refusal does not end the pause: who is busy would be asked again at once, and refuse again.
            let (inbox, retry_at) = (self.inbox.clone(), Instant::now() + backoff);
            while self.next_fetches().is_none()
                && let Ok(responses) = timeout_at(retry_at, inbox.take(1)).await
            {
                self.handle_responses(responses).await;
            }
            if self.next_fetches().is_some() {
                return true;
            }
        }
        self.retry.backoff =
            (backoff * 2).clamp(RETRY_BACKOFF_RANGE[0].scaled(), RETRY_BACKOFF_RANGE[1].scaled());
        self.recheck_connections();
        true
    }

    /// Who was busy or not connected may be asked again. Also while late shards are waited for: those may never come, where a link has gone silent, and the
    /// others may be had again.
    pub(super) fn recheck_connections(&mut self) {
        self.view = self.shared.nodes.view_for_reading();
        self.failed_holders.retain(FailedHolder::is_final);
        self.refresh_holders();
    }

    /// Between two such looks.
    pub(super) fn max_backoff() -> Duration {
        RETRY_BACKOFF_RANGE[1].scaled()
    }

    /// A shard is no longer where the map of an epoch says: a newer one says where it is. Not waited for longer than for a shard: this one
    /// can be computed from others.
    pub(super) async fn refresh_map(&mut self, stale_epoch: Epoch) {
        count(&self.shared.counters.stale_views);
        if self.map.epoch > stale_epoch {
            return;
        }
        let shared = self.shared.clone();
        if let Ok(Some(map)) = timeout(shared.nodes.fetch_hedge_delay(), shared.newer_map(stale_epoch)).await
        {
            self.map = map;
            self.refresh_holders();
        }
    }

    /// The stripe cannot be read now. The log says why.
    pub(super) fn unavailable(&self) -> GatherError {
        let reasons: Vec<String> = ShardIndex::all()
            .filter_map(|index| Some(format!("{index}: {}", self.missing_reason(index)?)))
            .collect();
        let stripe = self.row.id;
        tracing::warn!(%stripe, reasons = reasons.join("; "), "failed to read a stripe");
        let available = self.shards.iter().filter(|shard| !shard.failed).count();
        GatherError::Unavailable(format!("{stripe:?}: only {available} shards are available"))
    }

    /// Why a shard is not there, if it is not just on its way.
    fn missing_reason(&self, index: ShardIndex) -> Option<String> {
        let shard = &self.shards[index.get()];
        if !shard.failed {
            return shard.late.then(|| "no response yet".to_owned());
        }
        if self.excluded_parity.contains(&index) {
            return Some("excluded because reconstruction from it failed verification".to_owned());
        }
        if let Some(FailedHolder { target, reason, .. }) =
            self.failed_holders.iter().rfind(|failed| failed.index == index)
        {
            return Some(format!("disk {target}: {reason}"));
        }
        let node = self.map.holders(&self.row, index).find_map(|target| self.map.node_of(target));
        Some(
            node.map_or_else(
                || "no node holds it".to_owned(),
                |node| format!("node {node} is not connected"),
            ),
        )
    }

    pub(super) fn fetch_failed(&mut self, index: ShardIndex, target: TargetId, failure: NodeError) {
        if let NodeError::Rejected(
            error @ (ShardError::Damaged | ShardError::NotFound | ShardError::UnknownTarget),
        ) = failure
            && !(self.is_moving(index) && error != ShardError::Damaged)
        {
            count(&self.shared.counters.bad_shards);
            tracing::warn!(stripe = %self.row.id, %index, %target, %error, "bad shard; reading from other shards until it is repaired");
        }
        self.mark_failed(FailedHolder { index, target, reason: failure });
    }

    /// The shard is had from another holder, or from none.
    pub(super) fn mark_failed(&mut self, failed: FailedHolder) {
        let index = failed.index;
        self.failed_holders.push(failed);
        let holder = self.holder(index);
        let shard = &mut self.shards[index.get()];
        shard.failed = holder.is_none();
        shard.late = holder.is_some_and(|(_, is_ready)| !is_ready);
    }
}
