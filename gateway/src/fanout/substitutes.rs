//! Chooses substitute disks during a fan-out, for shards whose disk has failed, is slow or is full.

use super::availability::UnavailableTargets;
use super::{Fanout, FanoutError};
use crate::nodes::RejectReason;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{ShardIndex, TargetId};

impl Fanout<'_> {
    fn unavailable_targets(&self, strict: bool) -> UnavailableTargets<'_> {
        UnavailableTargets::current(self.stripe.id(), &self.map, &self.shared.nodes, strict)
            .cap_tolerance(self.min_tolerance)
    }

    /// If the shard is listed in `shards_to_retry_at_home`, removes it from that list and returns
    /// its home disk, provided that the disk is available.
    pub(super) fn take_home_target(&mut self, index: ShardIndex) -> Option<TargetId> {
        let position = self
            .retry_at_home
            .iter()
            .position(|moved| *moved == index)?;
        self.retry_at_home.swap_remove(position);
        let home = self.placement.home[index.get()];
        if self.unavailable_targets(true).contains(home) {
            return None;
        }
        self.placement.initial[index.get()] = home;
        Some(home)
    }

    /// Picks a substitute that keeps the stripe as widely spread as possible. Prefers a responsive
    /// disk not yet tried for this shard, then any responsive disk, then a slow disk. Returns
    /// `None` if full disks would leave the stripe below its minimum tolerance.
    pub(super) fn choose_substitute(&self, index: ShardIndex) -> Option<TargetId> {
        let nodes = &self.shared.nodes;
        let slow_or_unavailable = UnavailableTargets::with_view(
            self.stripe.id(),
            &self.map,
            nodes,
            nodes.view_while_writing(),
            true,
        );
        let unavailable = self.unavailable_targets(false);
        let tried = self
            .attempts
            .iter()
            .filter(|attempt| attempt.index == index);
        let tried: Vec<TargetId> = tried.map(|attempt| attempt.target).collect();
        let (other_targets, fill, seed) = (
            self.other_shard_targets(index, &unavailable),
            nodes.fill(),
            rand::random(),
        );
        let mut targets = self.expected_targets();
        targets[index.get()] = None;
        let max_per_disk = unavailable.shards_per_disk();
        let is_at_limit = move |target| {
            targets
                .iter()
                .filter(|other| **other == Some(target))
                .count()
                >= max_per_disk
        };
        let fallback_tiers = [
            (&slow_or_unavailable, &tried[..]),
            (&slow_or_unavailable, &[]),
            (&unavailable, &[]),
        ];
        fallback_tiers
            .into_iter()
            .filter(|_| unavailable.has_enough_space())
            .find_map(|(excluded, tried)| {
                let is_rejected = |target| {
                    excluded.contains(target)
                        || tried.contains(&target)
                        || self.failed_targets.contains(&target)
                };
                let free_space = |target| {
                    if is_rejected(target) || is_at_limit(target) {
                        0
                    } else {
                        fill.free(target)
                    }
                };
                let (_, chosen) = self
                    .map
                    .substitutes(&other_targets, &[index], free_space, seed)?
                    .first()
                    .copied()?;
                targets[index.get()] = Some(chosen);
                unavailable.meets_min_tolerance(&targets).then_some(chosen)
            })
    }

    /// Counts the write attempts for a shard. Attempts on full disks are not counted, since each
    /// full disk is tried only once.
    pub(super) fn attempt_count(&self, index: ShardIndex) -> usize {
        let rejecting = self.shared.nodes.rejecting_targets();
        let is_counted = |target| rejecting.get(&target) != Some(&RejectReason::Full);
        self.attempts
            .iter()
            .filter(|attempt| attempt.index == index && is_counted(attempt.target))
            .count()
    }

    /// Returns the disks that hold or may receive the stripe's other shards. Includes disks that
    /// failed for a reason other than being full, so that their nodes are avoided.
    fn other_shard_targets(
        &self,
        index: ShardIndex,
        unavailable: &UnavailableTargets<'_>,
    ) -> Vec<TargetId> {
        let is_pending =
            |other: &ShardIndex| *other != index && self.durable[other.get()].is_none();
        let durable = self.durable.iter().flatten().map(|(target, _)| *target);
        let standby = self.standby.iter().flatten().map(|(target, _)| *target);
        let pending = self
            .attempts
            .iter()
            .filter(|attempt| !attempt.finished && is_pending(&attempt.index));
        let failed = self
            .failed_targets
            .iter()
            .copied()
            .filter(|target| !unavailable.is_full(*target));
        durable
            .chain(standby)
            .chain(pending.map(|attempt| attempt.target))
            .chain(failed)
            .collect()
    }

    /// Returns the disk on which each shard is durable, or is expected to be stored.
    fn expected_targets(&self) -> [Option<TargetId>; TOTAL_SHARDS] {
        let mut targets = [None; TOTAL_SHARDS];
        for attempt in self.attempts.iter().filter(|attempt| !attempt.finished) {
            targets[attempt.index.get()] = Some(attempt.target);
        }
        for (expected, holders) in targets
            .iter_mut()
            .zip(self.standby.iter().zip(&self.durable))
        {
            let (standby, durable) = holders;
            *expected = durable
                .as_ref()
                .or(standby.as_ref())
                .map(|(target, _)| *target)
                .or(*expected);
        }
        targets
    }

    /// Checks the final spread. When disks are full, hedged writes may have left the stripe on too
    /// few nodes or disks.
    pub(super) fn check_spread(&self) -> Result<(), FanoutError> {
        if self.shared.nodes.rejecting_targets().is_empty() {
            return Ok(());
        }
        let unavailable = self.unavailable_targets(false);
        if unavailable.meets_min_tolerance(&self.expected_targets()) {
            return Ok(());
        }
        if !unavailable.has_enough_space() {
            return Err(unavailable.full_error());
        }
        Err(FanoutError::Unavailable(
            "failed to spread the shards over enough nodes: some nodes were too slow".to_owned(),
        ))
    }

    pub(super) fn no_targets_error(&self) -> FanoutError {
        let unavailable = self.unavailable_targets(false);
        if unavailable.has_enough_space() {
            self.timeout_error()
        } else {
            unavailable.full_error()
        }
    }

    pub(super) fn timeout_error(&self) -> FanoutError {
        let durable = self.durable.iter().flatten().count();
        FanoutError::Unavailable(format!(
            "only {durable} of {TOTAL_SHARDS} shards are durable, and no other disk is responding"
        ))
    }
}
