//! Selects the segment that a full disk scavenges next (see `compact::scavenge`), and seals the
//! active segment for that.

use super::{AllocationPurpose, Segment, SpaceAccounting, SpaceState};
use crate::store::segment::{FIRST_RECORD_OFFSET, SegmentHeader};

/// A segment is a candidate if `1 / DEAD_DIVISOR` of it is dead. With the default segment size, the
/// unused end of a segment is hardly ever that long, so segments without garbage are not scanned.
const DEAD_DIVISOR: u64 = 64;
/// Scavenging is expensive, so it frees only one segment in this many ahead of new shards.
const HEADROOM_DIVISOR: u64 = 512;

pub(in crate::store) struct ScavengeCandidate {
    pub(in crate::store) header: SegmentHeader,
    pub(in crate::store) dead_bytes: u64,
    pub(in crate::store) is_active: bool,
    pub(in crate::store) takes_last_free_segment: bool,
}

impl<F> SpaceAccounting<F> {
    /// Returns the bytes that are left in the active segment.
    pub(in crate::store) fn active_segment_free_bytes(&self) -> u32 {
        let state = self.lock();
        let head = state.active_head.as_ref();
        head.map_or(0, |head| head.limit_offset.saturating_sub(head.end_offset))
    }

    /// Starts the next segment if `segment_number` is still the active one, and returns whether it
    /// is sealed now. Only the appender may call this, between group commits.
    pub(in crate::store) fn seal_segment(&self, segment_number: u32) -> bool {
        if self.lock().sealable_segment_number() == Some(segment_number) {
            // A record of this size fits into no segment, so this waits for the next one.
            self.wait_for_space(self.segment_bytes, AllocationPurpose::MovedShard);
            self.roll_segment();
        }
        !self.lock().is_active_or_next(segment_number)
    }
}

impl<F> SpaceState<F> {
    /// Returns the active segment, if the maintenance thread would prepare its successor.
    fn sealable_segment_number(&self) -> Option<u32> {
        let head = self.active_head.as_ref()?;
        head.needs_next_segment(0).then_some(head.segment_number)
    }

    /// Returns the emptiest sealed segment that `is_eligible` accepts, given its generation id and
    /// dead bytes. If there is none and the disk rejects shards, tries the active segment.
    pub(in crate::store) fn select_scavenge_candidate(
        &self,
        space: &SpaceAccounting<F>,
        is_eligible: impl Fn(u64, u64) -> bool,
    ) -> Option<ScavengeCandidate> {
        let free_count = self.count_free_segments(space) + u64::from(self.next_head.is_some());
        let reserved_count = self.segments_to_leave_free(space, AllocationPurpose::CLIENT_SHARD);
        let is_needed = free_count <= reserved_count + space.segments_max() / HEADROOM_DIVISOR;
        // Unless tombstones leave a segment to compaction, they could take the space that the last
        // records of a nearly full segment need.
        let has_own_spare = self.segments_to_leave_free(space, AllocationPurpose::Tombstone) > 0;
        if !is_needed || !has_own_spare || free_count == 0 {
            return None;
        }
        let usable_bytes = u64::from(space.segment_bytes - FIRST_RECORD_OFFSET);
        let dead_bytes_min = usable_bytes / DEAD_DIVISOR;
        let to_candidate = |segment: &Segment, filled_bytes: u64, is_active| {
            let dead_bytes = filled_bytes.saturating_sub(segment.live_stats.bytes);
            let is_candidate = dead_bytes >= dead_bytes_min
                && is_eligible(segment.header.generation_id, dead_bytes);
            is_candidate.then_some(ScavengeCandidate {
                header: segment.header,
                dead_bytes,
                is_active,
                takes_last_free_segment: free_count == 1,
            })
        };
        let log_end = self.log_end_position();
        let sealed_candidate = self
            .segments_by_live_bytes
            .range((1, 0)..=(usable_bytes - dead_bytes_min, u32::MAX))
            .filter_map(|(_, number)| self.segments.get(number))
            .filter(|segment| segment.header.order < log_end.order)
            .find_map(|segment| to_candidate(segment, usable_bytes, false));
        sealed_candidate.or_else(|| {
            let number = self.sealable_segment_number()?;
            let filled_bytes = u64::from(log_end.offset - FIRST_RECORD_OFFSET);
            to_candidate(self.segments.get(&number)?, filled_bytes, true)
                .filter(|_| self.rejects_client_shards(space))
        })
    }
}
