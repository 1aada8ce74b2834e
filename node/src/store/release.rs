//! Returns the space of free segments to the file system, by truncating them to their headers.
//!
//! The header holds the segment's generation id, which changes only when the file is recycled for
//! new records. Recovery therefore sees a truncated file as an empty segment with the same id.
//! Tombstones that refer to that id are still kept.
//!
//! Invariant: only segments that could be recycled are truncated, so a crash before or after the
//! truncation loses nothing that is needed.

use super::errors::{is_no_space, is_out_of_descriptors};
use super::segment::{FIRST_RECORD_OFFSET, segment_file_name};
use super::shared::SharedDiskState;
use crate::disk::{Disk, IoEngine};
use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};
use tenfour_types::Scaled;

/// How long a segment stays free before it is truncated. The delay gives a steady write load time
/// to reuse the segment. It also protects a read in progress, which may have looked up a record
/// just before the record was deleted or moved.
pub(super) const TRUNCATE_DELAY: Duration = Duration::from_secs(15);
/// Some free segments are retained at full size for new writes. One segment is retained for every
/// this many segments of live data, up to `RETAINED_SEGMENTS_MAX`.
const LIVE_SEGMENTS_PER_RETAINED_SEGMENT: u64 = 16;
const RETAINED_SEGMENTS_MAX: u64 = 4;
/// Time limit for one pass over the free segments. The pass runs on the maintenance thread, and
/// writes may be waiting for that thread.
const PASS_DURATION_MAX: Duration = Duration::from_millis(50);

/// Maps the generation id of each free, untruncated segment to the time when it was first seen
/// free.
#[derive(Default)]
pub(super) struct SegmentTruncator(HashMap<u64, Instant>);

impl SegmentTruncator {
    /// Truncates the segments that have been free for `TRUNCATE_DELAY`, except for a few that are
    /// retained for new writes. Must run on the maintenance thread, the only one that recycles
    /// segments.
    pub(super) fn truncate_free_segments<D: Disk>(
        &mut self,
        shared: &SharedDiskState<D>,
        engine: &mut D::IoEngine,
    ) -> io::Result<()> {
        let started_at = Instant::now();
        let live_segment_count =
            shared.space.live_records_and_bytes().1 / u64::from(shared.space.segment_bytes);
        let retained_count = (live_segment_count / LIVE_SEGMENTS_PER_RETAINED_SEGMENT)
            .min(RETAINED_SEGMENTS_MAX) as usize;
        let free_segments: Vec<(u32, u64)> = {
            let state = shared.space.lock();
            let recyclable_segment_numbers = state.recyclable_segments().into_iter();
            recyclable_segment_numbers
                .filter(|number| !state.truncated_segments.contains(number))
                .filter_map(|number| {
                    Some((number, state.segments.get(&number)?.header.generation_id))
                })
                .collect()
        };
        let free_since_by_generation = std::mem::take(&mut self.0);
        for (i, (segment_number, generation_id)) in free_segments.into_iter().enumerate() {
            let free_since = free_since_by_generation.get(&generation_id).copied();
            self.0
                .extend(free_since.map(|free_since| (generation_id, free_since)));
            let should_truncate = i >= retained_count
                && free_since
                    .is_some_and(|free_since| free_since.elapsed() >= TRUNCATE_DELAY.scaled());
            if free_since.is_some() && !should_truncate || started_at.elapsed() > PASS_DURATION_MAX
            {
                continue;
            }
            let file = match shared.disk.open(&segment_file_name(segment_number)) {
                Err(error) if is_out_of_descriptors(&error) => return Err(error),
                // Skip the segment. The error is reported when the segment is next recycled.
                Err(_) => continue,
                Ok(file) => file,
            };
            if should_truncate {
                let result = shared.disk.truncate(&file, FIRST_RECORD_OFFSET.into());
                match result.and_then(|()| engine.flush(&file)) {
                    // Copy-on-write file systems need free space to truncate a file.
                    Err(error) if is_no_space(&error) => continue,
                    result => result?,
                }
            }
            // The length check also detects segments that were truncated before a restart.
            if shared.disk.length(&file)? <= u64::from(FIRST_RECORD_OFFSET) {
                shared
                    .space
                    .lock()
                    .truncated_segments
                    .insert(segment_number);
            } else {
                self.0.entry(generation_id).or_insert(started_at);
            }
        }
        Ok(())
    }
}
