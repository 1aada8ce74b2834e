//! Who is asked for a shard: the holders that the map names, those that answer, and not again those that had no good copy.
//!
//! A node that is busy, or whose connection has just broken, has its shards all the same: when a stripe cannot do without them they are
//! asked for again, for a moment, before the read is given up. One that is connected and late is waited for until the read's deadline.

use super::{Gather, GatherError};
use crate::nodes::Failure;
use std::time::Duration;
use tenfour_ops::counters::count;
use tenfour_placement::NodeState;
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::shard_service::ShardError;
use tenfour_types::{Epoch, Scaled, ShardIndex, TargetId};
use tokio::time::{Instant, timeout, timeout_at};

/// Shards that cannot be had now are looked for again for so long: connections that broke are back within a second.
const LOOK_AGAIN_FOR: Duration = Duration::from_secs(3);
/// The first and the longest pause before another look.
const LOOK_PAUSE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(320)];

/// A holder that was asked for a shard in vain.
pub(super) struct PassedOver {
    pub(super) index: ShardIndex,
    pub(super) target: TargetId,
    pub(super) why: Failure,
}

impl PassedOver {
    /// It has no good copy. Else it was busy, or the connection broke: it may be asked again.
    fn is_final(&self) -> bool {
        !matches!(self.why, Failure::Lost | Failure::Busy | Failure::Refused(ShardError::Overloaded))
    }
}

/// Looking again for what cannot be had: at once by the newest map, then after pauses, until it has taken too long.
#[derive(Default)]
pub(super) struct SecondLooks {
    until: Option<Instant>,
    pause: Duration,
}

impl Gather {
    /// Which shards can be asked for at all, and which of those are late already.
    pub(super) fn look_for_holders(&mut self) {
        for index in ShardIndex::all() {
            let holder = self.holder(index);
            let shard = &mut self.shards[index.get()];
            shard.failed = holder.is_none();
            shard.late |= holder.is_some_and(|(_, is_ready)| !is_ready);
        }
    }

    /// The target to ask for a shard next, and whether it is ready.
    pub(super) fn holder(&self, index: ShardIndex) -> Option<(TargetId, bool)> {
        if self.left_out.contains(&index) {
            return None;
        }
        let holders = self.map.holders(&self.row, index).chain(self.home_since(index));
        holders.filter(|target| !self.is_passed_over(index, *target)).find_map(|target| {
            let node = self.map.node_of(target).filter(|node| self.view.is_connected(*node))?;
            Some((target, self.view.is_ready(node, target) && !self.map.is_lost(target)))
        })
    }

    /// The home of a shard that is not where its override says: repair has brought it there since the row was read.
    fn home_since(&self, index: ShardIndex) -> Option<TargetId> {
        self.row.override_of(index).filter(|away| self.has_none(index, *away))?;
        self.map.home(&self.row, index)
    }

    /// Whether the target has said that it has no good copy.
    fn has_none(&self, index: ShardIndex, target: TargetId) -> bool {
        self.passed_over.iter().any(|over| (over.index, over.target) == (index, target) && over.is_final())
    }

    fn is_passed_over(&self, index: ShardIndex, target: TargetId) -> bool {
        self.passed_over.iter().any(|over| (over.index, over.target) == (index, target))
    }

    /// Whether repair has yet to bring the shards of this slot to where they belong, or may have done so since the row was read: they
    /// need not be there.
    fn is_moving(&self, index: ShardIndex) -> bool {
        self.row.override_of(index).is_some()
            || self.map.row(self.row.group).is_some_and(|row| !row.slot(index).sources.is_empty())
    }

    /// Whether a shard that cannot be asked for may be there in a moment: on a node that lives, as far as the map knows.
    fn may_come_back(&self, index: ShardIndex) -> bool {
        if self.left_out.contains(&index) {
            return false;
        }
        let left = self.map.holders(&self.row, index).chain(self.home_since(index));
        left.filter(|target| !self.has_none(index, *target)).any(|target| {
            let node = self.map.node_of(target).and_then(|node| self.map.nodes.get(&node));
            node.is_some_and(|node| node.state == NodeState::Up)
        })
    }

    /// Looks again who has what; false when that has been done for long enough, or nothing can come of it.
    pub(super) async fn look_again(&mut self) -> bool {
        let until = (Instant::now() + LOOK_AGAIN_FOR.scaled()).min(self.deadline());
        let until = *self.second_looks.until.get_or_insert(until);
        let pause = self.second_looks.pause;
        if pause.is_zero() {
            if let Ok(map) = self.shared.metadata.refresh_map().await {
                self.map = map;
            }
        } else {
            let hoped_for = ShardIndex::all()
                .filter(|index| !self.shards[index.get()].failed || self.may_come_back(*index))
                .count();
            if hoped_for < DATA_SHARDS || Instant::now() >= until {
                return false;
            }
            // What comes meanwhile may be enough. A refusal does not end the pause: who is busy would be asked again at once, and refuse again.
            let (inbox, next_look) = (self.inbox.clone(), Instant::now() + pause);
            while self.next_fetches().is_none()
                && let Ok(answers) = timeout_at(next_look, inbox.take(1)).await
            {
                self.take(answers).await;
            }
            if self.next_fetches().is_some() {
                return true;
            }
        }
        self.second_looks.pause = (pause * 2).clamp(LOOK_PAUSE[0].scaled(), LOOK_PAUSE[1].scaled());
        self.look_at_connections();
        true
    }

    /// Who was busy or not connected may be asked again. Also while late shards are waited for: those may never come, where a link has gone silent, and the
    /// others may be had again.
    pub(super) fn look_at_connections(&mut self) {
        self.view = self.shared.nodes.view_for_reading();
        self.passed_over.retain(PassedOver::is_final);
        self.look_for_holders();
    }

    /// Between two such looks.
    pub(super) fn longest_pause() -> Duration {
        LOOK_PAUSE[1].scaled()
    }

    /// A shard is no longer where the map of an epoch says: a newer one says where it is. Not waited for longer than for a shard: this one
    /// can be computed from others.
    pub(super) async fn look_by_newer_map(&mut self, than: Epoch) {
        count(&self.shared.counters.stale_views);
        if self.map.epoch > than {
            return;
        }
        let shared = self.shared.clone();
        if let Ok(Some(map)) = timeout(shared.nodes.fetch_hedge_delay(), shared.newer_map(than)).await {
            self.map = map;
            self.look_for_holders();
        }
    }

    /// The stripe cannot be read now. The log says why.
    pub(super) fn unavailable(&self) -> GatherError {
        let reasons: Vec<String> = ShardIndex::all()
            .filter_map(|index| Some(format!("{index}: {}", self.why_not(index)?)))
            .collect();
        let stripe = self.row.id;
        tracing::warn!(%stripe, reasons = reasons.join("; "), "a stripe cannot be read now");
        let left = self.shards.iter().filter(|shard| !shard.failed).count();
        GatherError::Unavailable(format!("{stripe:?}: {left} shards can be asked for"))
    }

    /// Why a shard is not there, if it is not just on its way.
    fn why_not(&self, index: ShardIndex) -> Option<String> {
        let shard = &self.shards[index.get()];
        if !shard.failed {
            return shard.late.then(|| "no answer yet".to_owned());
        }
        if self.left_out.contains(&index) {
            return Some("what was computed from it was wrong".to_owned());
        }
        if let Some(PassedOver { target, why, .. }) =
            self.passed_over.iter().rfind(|over| over.index == index)
        {
            return Some(format!("target {target}: {why}"));
        }
        let node = self.map.holders(&self.row, index).find_map(|target| self.map.node_of(target));
        Some(node.map_or_else(|| "no node has it".to_owned(), |node| format!("node {node} is not connected")))
    }

    pub(super) fn fetch_failed(&mut self, index: ShardIndex, target: TargetId, failure: Failure) {
        if let Failure::Refused(
            error @ (ShardError::Damaged | ShardError::NotFound | ShardError::UnknownTarget),
        ) = failure
            && !(self.is_moving(index) && error != ShardError::Damaged)
        {
            count(&self.shared.counters.bad_shards);
            tracing::warn!(stripe = %self.row.id, %index, %target, %error, "a bad shard is read around; repair will find it");
        }
        self.pass_over(PassedOver { index, target, why: failure });
    }

    /// The shard is had from another holder, or from none.
    pub(super) fn pass_over(&mut self, over: PassedOver) {
        let index = over.index;
        self.passed_over.push(over);
        let holder = self.holder(index);
        let shard = &mut self.shards[index.get()];
        shard.failed = holder.is_none();
        shard.late = holder.is_some_and(|(_, is_ready)| !is_ready);
    }
}
