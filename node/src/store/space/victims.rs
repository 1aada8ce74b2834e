//! Selects the segments to compact (the victims). Compaction moves their live records into new
//! segments, and so reclaims their *dead* bytes, which belong to no live record.
//!
//! Invariant: compacting the victims reduces the number of segments in use, so compaction
//! terminates. This holds for any record size, because the selection allows for the space that is
//! wasted when a record does not fit at the end of a new segment.

use super::state::MOVE_BATCH_BYTES_MAX;
use super::{AllocationPurpose, Segment, SpaceAccounting, SpaceState};
use crate::disk::BLOCK_BYTES;
use crate::store::index::LiveStats;
use crate::store::record::TOMBSTONES_PER_RECORD_MAX;
use crate::store::segment::{FIRST_RECORD_OFFSET, SegmentHeader};
use std::sync::atomic::Ordering;
use tenfour_types::record::RECORD_BYTES_MAX;

/// Maximum number of segments compacted together. Their dead bytes must add up to a whole segment,
/// even if each has only a sixteenth.
const VICTIMS_MAX: usize = 64;
/// Maximum number of tombstone records per flush.
const TOMBSTONE_RECORDS_MAX: usize = 16;

impl<F> SpaceAccounting<F> {
    /// Returns the maximum bytes that compaction moves per flush. A single record may exceed this.
    /// The value is small relative to a segment, because a batch must fit into one segment.
    pub(in crate::store) fn move_batch_bytes(&self) -> u32 {
        ((self.segment_bytes - FIRST_RECORD_OFFSET) / 32).min(MOVE_BATCH_BYTES_MAX)
    }

    /// Returns the maximum number of shards to tombstone per flush. The limit keeps a batch small
    /// relative to the space reserved for tombstones.
    pub(in crate::store) fn tombstone_batch_size(&self) -> usize {
        (self.move_batch_bytes() as usize / BLOCK_BYTES).clamp(1, TOMBSTONE_RECORDS_MAX)
            * TOMBSTONES_PER_RECORD_MAX
    }

    /// Caches the total of dead bytes in `self.dead_bytes`, so that it can be read without the
    /// lock.
    pub(in crate::store) fn publish_dead_bytes(&self, state: &SpaceState<F>) {
        self.dead_bytes
            .store(state.dead_bytes(self), Ordering::Relaxed);
    }
}

impl<F> SpaceState<F> {
    pub(in crate::store) fn is_nearly_full(&self, space: &SpaceAccounting<F>) -> bool {
        let reserved_count = self.segments_to_leave_free(space, AllocationPurpose::CLIENT_SHARD);
        self.count_free_segments(space) <= reserved_count + space.segments_max() / 16
    }

    /// Returns the segments to compact.
    ///
    /// A segment qualifies if at least half of its bytes are dead. On a nearly full disk, a
    /// sixteenth is enough. `is_eligible` receives a segment's generation id and live record count,
    /// and returns false to exclude the segment.
    pub(in crate::store) fn select_victims(
        &self,
        space: &SpaceAccounting<F>,
        is_eligible: impl Fn(u64, u64) -> bool,
    ) -> Vec<SegmentHeader> {
        let usable_bytes = u64::from(space.segment_bytes - FIRST_RECORD_OFFSET);
        let live_bytes_max = if self.is_nearly_full(space) {
            usable_bytes / 16 * 15
        } else {
            usable_bytes / 2
        };
        let active_segment_order = self.log_end_position().order;
        let is_candidate = |segment: &&Segment| {
            let Segment {
                header,
                live_stats,
                tombstoned_generation_ids,
            } = segment;
            (live_stats.record_count > 0 || !tombstoned_generation_ids.is_empty())
                && !self.is_active_or_next(header.number)
                && header.order < active_segment_order
                && !self.is_recyclable(segment)
                && is_eligible(header.generation_id, live_stats.record_count)
        };
        let candidates: Vec<&Segment> = self
            .segments_by_live_bytes
            .range(..=(live_bytes_max, u32::MAX))
            .filter_map(|(_, number)| self.segments.get(number))
            .filter(is_candidate)
            .take(VICTIMS_MAX)
            .collect();
        let mut live_bytes = 0;
        let mut max_record_bytes = u64::from(space.move_batch_bytes());
        let mut victim_count = 0;
        for (output_segment_count, segment) in (0..).zip(&candidates) {
            live_bytes += segment.live_stats.bytes;
            max_record_bytes = max_record_bytes.max(longest_record_upper_bound(segment.live_stats));
            if live_bytes == 0
                || live_bytes + (output_segment_count + 1) * max_record_bytes
                    <= output_segment_count * usable_bytes
            {
                victim_count = output_segment_count as usize + 1;
            }
        }
        candidates
            .iter()
            .take(victim_count)
            .map(|segment| segment.header)
            .collect()
    }

    /// Returns the total dead bytes in the segments that are no longer written to and cannot be
    /// recycled yet.
    fn dead_bytes(&self, space: &SpaceAccounting<F>) -> u64 {
        if self.active_head.is_none() {
            return 0;
        }
        let usable_bytes = u64::from(space.segment_bytes - FIRST_RECORD_OFFSET);
        let mut sealed_count = self.segments.len() - self.recyclable_segments().len();
        let mut sealed_live_bytes = self.live_records_and_bytes.1;
        for head in [&self.active_head, &self.next_head].into_iter().flatten() {
            if let Some(segment) = self.segments.get(&head.segment_number) {
                sealed_count -= 1;
                sealed_live_bytes -= segment.live_stats.bytes;
            }
        }
        (sealed_count as u64 * usable_bytes).saturating_sub(sealed_live_bytes)
    }
}

/// Returns an upper bound on the size of a segment's longest live record. The bound assumes that
/// every other live record has the minimum size of one block.
fn longest_record_upper_bound(live_stats: LiveStats) -> u64 {
    let other_records_bytes = live_stats.record_count.saturating_sub(1) * BLOCK_BYTES as u64;
    live_stats
        .bytes
        .saturating_sub(other_records_bytes)
        .min(RECORD_BYTES_MAX as u64)
}

#[cfg(test)]
mod tests {
    use crate::disk::{Disk, FaultyDisk};
    use crate::store::open::{RecoveredState, recover_disk};
    use crate::store::progress::ScanProgress;
    use crate::store::shared::{DiskHealth, SharedDiskState};
    use crate::store::view::ErasedDiskState;
    use crate::store::{Superblock, superblock};
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::time::Duration;
    use tenfour_types::{ClusterId, DiskId, NodeId};

    #[test]
    fn dead_bytes_does_not_take_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        let disk_id = DiskId(1);
        let cluster_id = ClusterId([1; 16]);
        let node_id = NodeId(1);
        let superblock = Superblock {
            cluster_id,
            disk_id,
            node_id,
            format_id: 1,
            segment_bytes: 1 << 20,
        };
        let superblock_file = superblock::create(&disk, superblock).unwrap();
        let RecoveredState { index, space, .. } = recover_disk(
            &disk,
            &superblock,
            4 << 20,
            &ScanProgress::default(),
            usize::MAX,
        )
        .unwrap();
        let health = Arc::new(DiskHealth::new(disk_id, disk.dir(), Arc::new(|_| {})));
        let shared = Arc::new(SharedDiskState {
            disk,
            superblock_file,
            index,
            space,
            health,
            rebuild_progress: ScanProgress::default(),
        });
        let (sender, receiver) = channel();
        let shared_clone = Arc::clone(&shared);
        let _guard = shared.space.lock();
        std::thread::spawn(move || sender.send(shared_clone.dead_bytes()));
        assert_eq!(receiver.recv_timeout(Duration::from_secs(60)), Ok(0));
    }
}
