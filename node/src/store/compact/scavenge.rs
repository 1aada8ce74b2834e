//! Compaction of last resort, on a disk that is running out of segments although it holds garbage.
//!
//! Ordinary compaction needs victims that free a whole segment together. Scavenging takes one
//! segment at a time, however full it is, and the active one too. Its gains add up at the end of the
//! log, where new shards can use them at once.
//!
//! Invariant: a segment is scavenged only if it holds more garbage than the tombstones that moving
//! its records will write. The disk's garbage therefore shrinks, so scavenging terminates, and the
//! records fit into one free segment. The unused end of a segment is not garbage, since the next
//! segment would have one too.

use super::Compactor;
use crate::disk::{BLOCK_BYTES, Disk};
use crate::store::appender::MoveBatch;
use crate::store::record::{RecordMemory, TOMBSTONES_PER_RECORD_MAX};
use crate::store::space::ScavengeCandidate;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// Scavenging has to gain `1 / GAIN_DIVISOR` of a segment, which bounds its write amplification.
const GAIN_DIVISOR: u32 = 128;

impl<D: Disk, M: RecordMemory> Compactor<D, M> {
    /// Examines the most promising segment, if the disk needs that. Returns whether to go on at
    /// once.
    pub(super) fn scavenge_one_segment(&mut self) -> bool {
        let Some(candidate) = self.select_scavenge_candidate() else {
            return false;
        };
        let result = self.scavenge(&candidate);
        if let Err(error) = &result {
            tracing::debug!(
                segment = candidate.header.number,
                %error,
                "failed to compact a segment of a full disk"
            );
        }
        if matches!(result, Err(ShardError::Overloaded | ShardError::DiskFull)) {
            return false;
        }
        self.scavenged_dead_bytes
            .insert(candidate.header.generation_id, candidate.dead_bytes);
        true
    }

    fn select_scavenge_candidate(&mut self) -> Option<ScavengeCandidate> {
        let state = self.shared.space.lock();
        self.scavenged_dead_bytes
            .retain(|generation_id, _| state.current_generation_ids.contains(generation_id));
        state.select_scavenge_candidate(&self.shared.space, |generation_id, dead_bytes| {
            let earlier_dead_bytes = self.scavenged_dead_bytes.get(&generation_id);
            earlier_dead_bytes.is_none_or(|earlier_bytes| dead_bytes > *earlier_bytes)
        })
    }

    fn scavenge(&mut self, candidate: &ScavengeCandidate) -> Result<(), ShardError> {
        let header = &candidate.header;
        let contents = self.find_live_contents(header)?;
        let records = &contents.record_locations;
        let live_bytes: usize = records
            .iter()
            .map(|(_, row)| record_bytes(row.payload_bytes as usize))
            .sum();
        let tombstone_count = records.len() + contents.tombstones.len();
        let tombstone_bytes = tombstone_count.div_ceil(TOMBSTONES_PER_RECORD_MAX) * BLOCK_BYTES;
        let gain_bytes_min = (header.segment_bytes / GAIN_DIVISOR) as usize;
        if contents.written_bytes < live_bytes + tombstone_bytes + gain_bytes_min {
            return Ok(());
        }
        // A damaged record would keep the segment in use, and leave compaction without a free one.
        if candidate.takes_last_free_segment
            && records
                .iter()
                .any(|(key, row)| self.read_or_mark_damaged(header, *key, *row).is_none())
        {
            return Ok(());
        }
        if candidate.is_active {
            self.submit_moves(MoveBatch {
                segment_to_seal: Some(header.number),
                ..MoveBatch::default()
            })?;
        }
        self.compact_segment(header)
    }
}
