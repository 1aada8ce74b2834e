//! Chooses substitute disks while a stripe's shards are being written (the fan-out). A shard needs
//! a substitute if its disk has failed, is slow or is full.
//!
//! A shard's home disk is the one that its placement group assigns. A stripe's tolerance is the
//! number of node and disk losses that it survives.

use super::availability::{UnavailableDisks, write_shape};
use super::{Fanout, FanoutError};
use crate::nodes::RejectReason;
use tenfour_types::limits::TOTAL_SHARDS;
use tenfour_types::{DiskId, ShardIndex};

impl Fanout<'_> {
    fn unavailable_disks(&self, avoids_degraded_disks: bool) -> UnavailableDisks<'_> {
        UnavailableDisks::with_current_health(
            self.stripe.id(),
            &self.map,
            &self.gateway_state.nodes,
            avoids_degraded_disks,
        )
        .with_min_tolerance_cap(self.min_tolerance)
    }

    /// If the shard is waiting in `shards_to_retry_on_home_disk`, removes it from that list and
    /// returns its home disk. The home disk then becomes the shard's entry in
    /// `placement.initial_disks`. Returns `None` if the shard is not in the list, or if its home
    /// disk is unavailable.
    pub(super) fn take_home_disk_retry(&mut self, shard_index: ShardIndex) -> Option<DiskId> {
        let position = self
            .shards_to_retry_on_home_disk
            .iter()
            .position(|shard| *shard == shard_index)?;
        self.shards_to_retry_on_home_disk.swap_remove(position);
        let home_disk = self.placement.home_disks[shard_index.get()];
        if self.unavailable_disks(true).contains(home_disk) {
            return None;
        }
        self.placement.initial_disks[shard_index.get()] = home_disk;
        Some(home_disk)
    }

    /// Picks a substitute that keeps the stripe as widely spread as possible. In order of
    /// preference, that is:
    ///
    /// 1. a responsive disk that has not been tried for this shard;
    /// 2. any responsive disk that is not still writing this shard;
    /// 3. a slow disk.
    ///
    /// Returns `None` if there is no such disk, or if it would leave the stripe below its minimum
    /// tolerance.
    pub(super) fn choose_substitute(&self, shard_index: ShardIndex) -> Option<DiskId> {
        let nodes = &self.gateway_state.nodes;
        let degraded_or_unavailable_disks = UnavailableDisks::with_health_view(
            self.stripe.id(),
            &self.map,
            nodes,
            nodes.view_for_substitutes(),
            true,
        );
        let unavailable_disks = self.unavailable_disks(false);
        let shard_attempts = self
            .attempts
            .iter()
            .filter(|attempt| attempt.shard_index == shard_index);
        let awaited_disks: Vec<DiskId> = shard_attempts
            .clone()
            .filter(|attempt| !attempt.is_finished)
            .map(|attempt| attempt.disk)
            .collect();
        let tried_disks: Vec<DiskId> = shard_attempts.map(|attempt| attempt.disk).collect();
        let disks_to_avoid = self.disks_to_spread_away_from(shard_index, &unavailable_disks);
        let fill_levels = nodes.disk_fill_levels();
        let seed = rand::random();
        let mut shard_disks = self.expected_disks();
        shard_disks[shard_index.get()] = None;
        let other_shard_disks: Vec<DiskId> = shard_disks.into_iter().flatten().collect();
        let limits = unavailable_disks.shard_limits();
        let has_max_shards = |disk| !limits.allows(&self.map, &other_shard_disks, disk);
        let fallback_tiers = [
            (&degraded_or_unavailable_disks, &tried_disks[..]),
            (&degraded_or_unavailable_disks, &awaited_disks),
            (&unavailable_disks, &awaited_disks),
        ];
        fallback_tiers
            .into_iter()
            .filter(|_| unavailable_disks.has_enough_space())
            .find_map(|(excluded_disks, tried_disks)| {
                let is_excluded = |disk| {
                    excluded_disks.contains(disk)
                        || tried_disks.contains(&disk)
                        || self.failed_disks.contains(&disk)
                };
                let substitute_weight = |disk| {
                    if is_excluded(disk) || has_max_shards(disk) {
                        0
                    } else {
                        fill_levels.free_units(disk)
                    }
                };
                let (_, substitute) = self
                    .map
                    .choose_substitutes(&disks_to_avoid, &[shard_index], substitute_weight, seed)?
                    .first()
                    .copied()?;
                shard_disks[shard_index.get()] = Some(substitute);
                unavailable_disks
                    .meets_min_tolerance(&shard_disks, self.stripe.shape())
                    .then_some(substitute)
            })
    }

    /// Returns how many of the shard's write attempts count toward `ATTEMPTS_PER_SHARD_MAX`.
    /// Attempts on full disks do not count. Their number is bounded anyway, because each full disk
    /// is tried only once.
    pub(super) fn attempt_count(&self, shard_index: ShardIndex) -> usize {
        let reject_reasons = self.gateway_state.nodes.rejecting_disks();
        let counts_as_attempt = |disk| reject_reasons.get(&disk) != Some(&RejectReason::Full);
        self.attempts
            .iter()
            .filter(|attempt| attempt.shard_index == shard_index && counts_as_attempt(attempt.disk))
            .count()
    }

    /// Returns the disks whose nodes a substitute should avoid. These are the disks that hold or
    /// may receive the stripe's shards, and the disks on which a write failed. A disk that failed
    /// because it is full is not included.
    fn disks_to_spread_away_from(
        &self,
        shard_index: ShardIndex,
        unavailable_disks: &UnavailableDisks<'_>,
    ) -> Vec<DiskId> {
        let is_other_pending_shard = |other: &ShardIndex| {
            *other != shard_index && self.accepted_copies[other.get()].is_none()
        };
        let accepted_disks = self.accepted_copies.iter().flatten().map(|(disk, _)| *disk);
        let standby_disks = self.standby_copies.iter().flatten().map(|(disk, _)| *disk);
        let pending_attempts = self
            .attempts
            .iter()
            .filter(|attempt| !attempt.is_finished && is_other_pending_shard(&attempt.shard_index));
        let failed_disks = self
            .failed_disks
            .iter()
            .copied()
            .filter(|disk| !unavailable_disks.is_full(*disk));
        accepted_disks
            .chain(standby_disks)
            .chain(pending_attempts.map(|attempt| attempt.disk))
            .chain(failed_disks)
            .collect()
    }

    /// Returns the disk on which each shard is expected to end up. That is the first of these that
    /// exists:
    ///
    /// 1. the disk of the shard's accepted copy;
    /// 2. the disk of its standby copy, which is durable but held in reserve;
    /// 3. the disk of its latest outstanding attempt.
    fn expected_disks(&self) -> [Option<DiskId>; TOTAL_SHARDS] {
        let mut shard_disks = [None; TOTAL_SHARDS];
        for attempt in self.attempts.iter().filter(|attempt| !attempt.is_finished) {
            shard_disks[attempt.shard_index.get()] = Some(attempt.disk);
        }
        for (expected_disk, standby_and_accepted) in shard_disks
            .iter_mut()
            .zip(self.standby_copies.iter().zip(&self.accepted_copies))
        {
            let (standby_copy, accepted_copy) = standby_and_accepted;
            *expected_disk = accepted_copy
                .as_ref()
                .or(standby_copy.as_ref())
                .map(|(disk, _)| *disk)
                .or(*expected_disk);
        }
        shard_disks
    }

    /// Checks that the stripe meets the minimum tolerance on the disks that finally hold its
    /// shards. When disks are full, writes to substitutes may have left the stripe on too few nodes
    /// or disks.
    pub(super) fn check_min_tolerance(&self) -> Result<(), FanoutError> {
        if self.gateway_state.nodes.rejecting_disks().is_empty() {
            return Ok(());
        }
        let unavailable_disks = self.unavailable_disks(false);
        if unavailable_disks.meets_min_tolerance(&self.expected_disks(), self.stripe.shape()) {
            return Ok(());
        }
        if !unavailable_disks.has_enough_space() {
            return Err(unavailable_disks.disks_full_error());
        }
        Err(FanoutError::Unavailable(
            "failed to spread the shards over enough nodes: some nodes were too slow".to_owned(),
        ))
    }

    /// Fails if the stripe is too wide for the nodes that are usable now.
    pub(super) fn check_shape(&self) -> Result<(), FanoutError> {
        let shape = self.stripe.shape();
        if self.has_spread_rule && write_shape(self.gateway_state) < shape {
            return Err(FanoutError::too_wide(shape));
        }
        Ok(())
    }

    pub(super) fn no_disks_error(&self) -> FanoutError {
        let unavailable_disks = self.unavailable_disks(false);
        let is_available = |disk: &DiskId| !unavailable_disks.contains(*disk);
        let is_reconnecting =
            self.has_lost_connection && self.failed_disks.iter().any(is_available);
        if !unavailable_disks.has_enough_space() {
            unavailable_disks.disks_full_error()
        } else if self.has_spread_rule || is_reconnecting {
            // Even in the same shape, a new stripe may use a node that has reconnected.
            FanoutError::NeedsRewrite(self.timeout_error().to_string())
        } else {
            self.timeout_error()
        }
    }

    pub(super) fn timeout_error(&self) -> FanoutError {
        let durable_count = self.accepted_copies.iter().flatten().count();
        let total_shard_count = self.stripe.shape().total_shard_count();
        FanoutError::Unavailable(format!(
            "only {durable_count} of {total_shard_count} shards are durable, and no other disk that \
             could store the rest is responding"
        ))
    }
}
