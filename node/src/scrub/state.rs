//! A disk's scrub state. It is checkpointed in the key-value database that holds the disk's shard
//! index. A scrub cycle is one pass over the disk.
//!
//! Time is measured as the disk's total uptime, accumulated across restarts, so that wall-clock
//! changes do not affect the schedule. Losing the checkpoint costs one extra cycle.

use crate::store::ShardKey;
use std::time::Duration;
use tenfour_types::DiskId;

/// The checkpoint's key in the shard index's database.
pub(super) const STATE_KEY: &str = "scrub";
const FORMAT_VERSION: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ScrubPhase {
    /// The metadata service's stripe table is being compared with the disk's shard index, to find
    /// missing shards.
    CompareTable,
    /// The shard copies on the disk are being verified in key order. Holds the key of the last
    /// verified copy, if any.
    VerifyCopies(Option<ShardKey>),
    /// No cycle is running.
    #[default]
    Idle,
}

/// A disk's scrub state. Times are in seconds of the disk's uptime.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ScrubState {
    pub(super) phase: ScrubPhase,
    /// The disk's total uptime so far, accumulated across restarts.
    pub(super) uptime_s: u64,
    /// When the current cycle started.
    pub(super) cycle_start_s: u64,
    /// When the last cycle ended.
    pub(super) last_cycle_end_s: Option<u64>,
    /// An operator's scrub requests are numbered in increasing order. This is the number of the
    /// latest request that the current cycle will satisfy.
    pub(super) covered_request_number: u64,
    /// The number of the latest operator request that was completed.
    pub(super) completed_request_number: u64,
    /// Bytes that the cycle has read.
    pub(super) bytes_read: u64,
    /// The sequence number that the disk's next write would have received when the cycle started.
    /// The cycle skips copies that were written since then. Otherwise it would never finish on a
    /// disk that is written faster than it is scrubbed.
    pub(super) sequence_limit: u64,
}

/// Delay before a disk's first cycle, so as not to compete with startup.
const FIRST_CYCLE_DELAY: Duration = Duration::from_secs(600);
/// Each disk's first cycle is further delayed by up to `1 / FIRST_CYCLE_SPREAD_DIVISOR` of the
/// interval between cycles. Otherwise disks that start together would scan the stripe table at the
/// same time in every cycle.
const FIRST_CYCLE_SPREAD_DIVISOR: u32 = 5;

impl ScrubState {
    /// Returns whether a cycle should start, either because an operator requested one or because
    /// one is scheduled.
    pub(super) fn is_cycle_due(
        &self,
        disk_id: DiskId,
        latest_request_number: u64,
        cycle_period: Option<Duration>,
    ) -> bool {
        let is_schedule_due = |cycle_period: Duration| match self.last_cycle_end_s {
            Some(_) => self.uptime_s >= self.cycle_start_s + cycle_period.as_secs(),
            None => self.uptime_s >= first_cycle_delay(disk_id, cycle_period).as_secs(),
        };
        latest_request_number > self.covered_request_number
            || (self.phase == ScrubPhase::Idle && cycle_period.is_some_and(is_schedule_due))
    }

    pub(super) fn start_cycle(&mut self, latest_request_number: u64, next_sequence: u64) {
        (self.phase, self.cycle_start_s, self.covered_request_number) = (
            ScrubPhase::CompareTable,
            self.uptime_s,
            latest_request_number,
        );
        (self.bytes_read, self.sequence_limit) = (0, next_sequence);
    }

    pub(super) fn finish_cycle(&mut self) {
        (
            self.phase,
            self.last_cycle_end_s,
            self.completed_request_number,
        ) = (
            ScrubPhase::Idle,
            Some(self.uptime_s),
            self.covered_request_number,
        );
    }

    /// Returns whether the running cycle was requested by an operator.
    pub(super) fn is_operator_requested(&self) -> bool {
        self.phase != ScrubPhase::Idle
            && self.covered_request_number > self.completed_request_number
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        let last_cycle_end_s = self.last_cycle_end_s.unwrap_or(u64::MAX);
        let mut out = vec![FORMAT_VERSION];
        for number in [
            self.uptime_s,
            self.cycle_start_s,
            last_cycle_end_s,
            self.covered_request_number,
            self.completed_request_number,
            self.bytes_read,
            self.sequence_limit,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        match self.phase {
            ScrubPhase::Idle => out.push(0),
            ScrubPhase::CompareTable => out.push(1),
            ScrubPhase::VerifyCopies(cursor) => {
                out.push(2);
                out.extend(cursor.into_iter().flat_map(ShardKey::to_bytes));
            }
        }
        out
    }

    /// Returns `None` unless `bytes` is a valid checkpoint with the current `FORMAT_VERSION`.
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&FORMAT_VERSION, mut rest) = bytes.split_first()? else {
            return None;
        };
        let mut next_u64 = || {
            let (number, tail) = rest.split_first_chunk()?;
            rest = tail;
            Some(u64::from_le_bytes(*number))
        };
        let uptime_s = next_u64()?;
        let cycle_start_s = next_u64()?;
        let encoded_cycle_end_s = next_u64()?;
        let covered_request_number = next_u64()?;
        let completed_request_number = next_u64()?;
        let bytes_read = next_u64()?;
        let sequence_limit = next_u64()?;
        let phase = match rest.split_first()? {
            (0, []) => ScrubPhase::Idle,
            (1, []) => ScrubPhase::CompareTable,
            (2, []) => ScrubPhase::VerifyCopies(None),
            (2, key_bytes) => ScrubPhase::VerifyCopies(Some(ShardKey::from_bytes(key_bytes)?)),
            _ => return None,
        };
        let last_cycle_end_s = Some(encoded_cycle_end_s).filter(|end_s| *end_s != u64::MAX);
        Some(Self {
            phase,
            uptime_s,
            cycle_start_s,
            last_cycle_end_s,
            covered_request_number,
            completed_request_number,
            bytes_read,
            sequence_limit,
        })
    }
}

/// Returns the delay before a disk's first cycle.
///
/// To stagger the disks, the delay grows with the fractional part of `disk_id * golden ratio`.
/// These fractional parts are evenly spread for any number of disks.
fn first_cycle_delay(disk_id: DiskId, cycle_period: Duration) -> Duration {
    let fixed_point_fraction = disk_id.0.wrapping_mul(0x9e37_79b9);
    FIRST_CYCLE_DELAY.min(cycle_period)
        + (cycle_period / FIRST_CYCLE_SPREAD_DIVISOR)
            .mul_f64(f64::from(fixed_point_fraction) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{Digest, LeaseId, MetaGroupId, ShardIndex, StripeId};

    const FIRST_DISK: DiskId = DiskId(0);

    #[test]
    fn state_round_trips_and_truncation_is_rejected() {
        let stripe = StripeId {
            meta_group: MetaGroupId(1),
            lease: LeaseId(2),
            counter: 3,
        };
        let key = ShardKey {
            stripe,
            index: ShardIndex::new(13).unwrap(),
            digest: Digest([4; 16]),
        };
        for phase in [
            ScrubPhase::Idle,
            ScrubPhase::CompareTable,
            ScrubPhase::VerifyCopies(None),
            ScrubPhase::VerifyCopies(Some(key)),
        ] {
            let state = ScrubState {
                phase,
                uptime_s: 9,
                cycle_start_s: 5,
                covered_request_number: 2,
                sequence_limit: 1 << 40,
                ..ScrubState::default()
            };
            let bytes = state.to_bytes();
            assert_eq!(ScrubState::from_bytes(&bytes), Some(state));
            let truncated_state = ScrubState::from_bytes(&bytes[..bytes.len() - 1]);
            assert!(truncated_state.is_none(), "{truncated_state:?}");
        }
    }

    #[test]
    fn cycle_is_due_on_schedule_or_on_request() {
        let one_day_period = Some(Duration::from_secs(86_400));
        let mut state = ScrubState {
            uptime_s: 10,
            ..ScrubState::default()
        };
        assert!(
            !state.is_cycle_due(FIRST_DISK, 0, one_day_period),
            "no cycle should be due right after the disk starts"
        );
        state.uptime_s = 600;
        assert!(
            state.is_cycle_due(FIRST_DISK, 0, one_day_period)
                && !state.is_cycle_due(FIRST_DISK, 0, None)
        );
        state.start_cycle(0, 1);
        state.uptime_s = 90_000;
        assert!(
            !state.is_cycle_due(FIRST_DISK, 0, one_day_period),
            "no new cycle should be due while one is running"
        );
        assert!(
            state.is_cycle_due(FIRST_DISK, 1, None),
            "a request should restart the cycle, since it must cover all current data"
        );
        state.start_cycle(1, 1);
        assert!(
            state.is_operator_requested() && !state.is_cycle_due(FIRST_DISK, 1, one_day_period)
        );
        state.finish_cycle();
        assert_eq!(
            (
                state.completed_request_number,
                state.is_operator_requested()
            ),
            (1, false)
        );
        state.uptime_s += 86_399;
        assert!(!state.is_cycle_due(FIRST_DISK, 1, one_day_period));
        state.uptime_s += 1;
        assert!(state.is_cycle_due(FIRST_DISK, 1, one_day_period));
    }

    #[test]
    fn first_cycles_are_staggered_and_finish_in_time() {
        let cycle_period = Duration::from_secs(14 * 86_400);
        let mut delays_s: Vec<_> = (0..2400)
            .map(|id| first_cycle_delay(DiskId(id), cycle_period).as_secs())
            .collect();
        delays_s.sort_unstable();
        assert!(delays_s[0] >= 600 && delays_s[2399] <= 600 + cycle_period.as_secs() / 5);
        let min_spread_s = delays_s
            .windows(50)
            .map(|window| window[49] - window[0])
            .min();
        assert!(
            min_spread_s > Some(3600),
            "the first cycles are too close together: 50 disks start within {min_spread_s:?} s"
        );
    }
}
