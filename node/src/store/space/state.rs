//! The bookkeeping of a target's segments, behind a lock.

use super::Purpose;
use crate::disk::BLOCK_BYTES;
use crate::store::index::{CheckpointMeta, FrozenRows, Gap, IndexRow, LiveStats, Position, SegmentSummary};
use crate::store::segment::{FIRST_RECORD, SegmentHeader};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use tenfour_types::record::{RECORD_BYTES_MAX, record_bytes};

/// Bytes that are moved with one flush at most, unless a single record is longer.
pub(super) const MOVE_BATCH_BYTES_MAX: u32 = 2 << 20;
/// Space zeroed ahead of the last record, bytes: about as much as the target holds, within these.
const ZERO_AHEAD_BYTES_MIN: u32 = 4 << 20;
const ZERO_AHEAD_BYTES_MAX: u32 = 32 << 20;
// What is placed at once would wait for ever for more than the half that is zeroed first.
const _: () = assert!(
    ZERO_AHEAD_BYTES_MIN / 2 >= MOVE_BATCH_BYTES_MAX && MOVE_BATCH_BYTES_MAX as usize >= RECORD_BYTES_MAX
);
/// Open segment files kept; the least recently opened goes first.
const OPEN_FILES_MAX: usize = 64;

pub(in crate::store) struct State<F> {
    pub(in crate::store) segments: BTreeMap<u32, Segment>,
    /// The lives of the segments.
    pub(in crate::store) generations: HashSet<u64>,
    /// Segments in which nothing lives.
    pub(super) dead: BTreeSet<u32>,
    /// Records and bytes that live in all of them.
    pub(super) totals: (u64, u64),
    pub(in crate::store) active: Option<WriteHead<F>>,
    pub(in crate::store) next: Option<WriteHead<F>>,
    /// There is no segment for shards.
    pub(in crate::store) full: bool,
    /// Nor one to move records into, or for tombstones.
    pub(in crate::store) completely_full: bool,
    /// Segments that could begin a life when one did last, or more that were found since.
    pub(in crate::store) free: u64,
    /// Segment files that the disk has room for, as it was looked at last.
    pub(in crate::store) files_left: u64,
    /// What the index took on the disk when it had all rows: one that is rebuilt needs as much again. `None`: it has lacked some since the start.
    pub(in crate::store) full_index_bytes: Option<u64>,
    /// There is no room for tombstones, or to move records into, but in the segment that is kept for that.
    pub(in crate::store) needs_spare: bool,
    pub(in crate::store) stopping: bool,
    /// Records are being appended. From the beginning on: what recovery found torn is erased first.
    pub(in crate::store) is_appending: bool,
    /// The index is rebuilt from what lies here: nothing is appended.
    pub(in crate::store) is_rebuilding: bool,
    pub(in crate::store) checkpoint: Option<FrozenRows>,
    /// The checkpoint waits for room on the disk.
    pub(in crate::store) is_checkpoint_blocked: bool,
    /// The order of the last checkpoint's segment: everything in segments below it is in the index for good, but for the gap.
    pub(in crate::store) checkpointed_order: u64,
    /// What the index lacks.
    pub(in crate::store) gap: Option<Gap>,
    /// What the last checkpoint says that it lacks: what is read since would be lacking again after a crash.
    pub(in crate::store) checkpointed_gap: Option<Gap>,
    pub(in crate::store) next_sequence: u64,
    /// The order of the next life, also while its segment is being made ready.
    pub(in crate::store) next_order: u64,
    /// Segments of which the index does not have all that is known here.
    pub(in crate::store) dirty: BTreeSet<u32>,
    /// Checkpoints say what the segments' headers say.
    pub(in crate::store) checkpoints_headers: bool,
    pub(super) files: HashMap<u32, Arc<F>>,
    pub(super) opened: VecDeque<u32>,
}

/// A segment's life and what lives in it.
#[derive(Clone, Debug)]
pub(in crate::store) struct Segment {
    pub(in crate::store) header: SegmentHeader,
    pub(in crate::store) live: LiveStats,
    /// Lives of segments that tombstones in this one refer to.
    pub(in crate::store) tombstoned_generations: HashSet<u64>,
}

impl Segment {
    /// With nothing in it.
    pub(in crate::store) fn new(header: SegmentHeader) -> Self {
        let live = LiveStats { order: header.order, ..LiveStats::default() };
        Self { header, live, tombstoned_generations: HashSet::new() }
    }
}

/// The segment that is appended to, or the one that will be.
pub(in crate::store) struct WriteHead<F> {
    pub(in crate::store) number: u32,
    pub(in crate::store) file: Arc<F>,
    /// Where the next record begins.
    pub(in crate::store) end: u32,
    /// Up to where space was written and flushed.
    pub(in crate::store) zeroed: u32,
    /// Up to where space can be had; below the segment's length when the disk ran out.
    pub(in crate::store) limit: u32,
}

impl<F> WriteHead<F> {
    /// Kept for tombstones while there is no next segment.
    pub(super) fn reserve(&self) -> u32 {
        self.limit / 16 / BLOCK_BYTES as u32 * BLOCK_BYTES as u32
    }

    /// Whether the next segment is to be made, once so many bytes are placed: before what stops at the reserve waits for it.
    pub(in crate::store) fn needs_next_segment(&self, bytes: u32) -> bool {
        let left = self.limit.saturating_sub(self.end.saturating_add(bytes));
        left < ZERO_AHEAD_BYTES_MAX.max(self.reserve() + MOVE_BATCH_BYTES_MAX)
    }
}

/// Where there is room for a record.
pub(super) enum Placement {
    Here,
    Next,
    Later,
    /// In another segment, which may be the one that is kept.
    Spare,
    Full,
}

impl<F> State<F> {
    pub(in crate::store) fn new(segments: BTreeMap<u32, Segment>, next_sequence: u64) -> Self {
        let next_order = segments.values().map(|segment| segment.header.order + 1).max().unwrap_or(1);
        let is_dead = |(_, segment): &(&u32, &Segment)| segment.live.records == 0;
        Self {
            generations: segments.values().map(|segment| segment.header.generation).collect(),
            dead: segments.iter().filter(is_dead).map(|(number, _)| *number).collect(),
            dirty: segments.keys().copied().collect(),
            checkpoints_headers: false,
            totals: segments
                .values()
                .fold((0, 0), |all, segment| (all.0 + segment.live.records, all.1 + segment.live.bytes)),
            segments,
            active: None,
            next: None,
            full: false,
            completely_full: false,
            free: 0,
            files_left: u64::MAX,
            full_index_bytes: None,
            needs_spare: false,
            stopping: false,
            is_appending: true,
            is_rebuilding: false,
            checkpoint: None,
            is_checkpoint_blocked: false,
            checkpointed_order: 0,
            gap: None,
            checkpointed_gap: None,
            next_sequence,
            next_order,
            files: HashMap::new(),
            opened: VecDeque::new(),
        }
    }

    pub(super) fn placement(&self, bytes: u32, purpose: Purpose, reserved: u64) -> Placement {
        let fits = |head: &WriteHead<F>, reserve: u32| {
            head.end.saturating_add(bytes) <= head.limit.saturating_sub(reserve)
        };
        let placement_in = |head: &WriteHead<F>| {
            if head.end.saturating_add(bytes) <= head.zeroed { Placement::Here } else { Placement::Later }
        };
        let is_tombstone = matches!(purpose, Purpose::Tombstone | Purpose::MovedTombstone);
        // The next segment is as good as free.
        let is_barred = self.free + u64::from(self.next.is_some()) < reserved;
        match (&self.active, &self.next) {
            (Some(_), _) if is_barred => Placement::Full,
            (Some(head), Some(_)) if fits(head, 0) => placement_in(head),
            (_, Some(_)) if purpose == Purpose::Shard && self.free < reserved => Placement::Full,
            // Also for a tombstone that may not go there: only a segment that is done with can be emptied.
            (_, Some(_)) => Placement::Next,
            (Some(head), None) if is_tombstone && fits(head, 0) => placement_in(head),
            (Some(head), None) if fits(head, head.reserve()) => placement_in(head),
            (_, None) if purpose != Purpose::Shard && !self.completely_full => Placement::Spare,
            (_, None) if self.full => Placement::Full,
            (_, None) => Placement::Later,
        }
    }

    /// How much is to be zeroed ahead, bytes. A new target that zeroed as much as a busy one would keep its first writer waiting, and those of
    /// other targets on the same disk.
    pub(in crate::store) fn zero_ahead_bytes(&self) -> u32 {
        let Some(head) = &self.active else { return ZERO_AHEAD_BYTES_MIN };
        let filled = self.segments.len().saturating_sub(1 + usize::from(self.next.is_some()));
        let held =
            head.end.saturating_add(head.limit.saturating_mul(u32::try_from(filled).unwrap_or(u32::MAX)));
        held.clamp(ZERO_AHEAD_BYTES_MIN, ZERO_AHEAD_BYTES_MAX).next_power_of_two()
    }

    /// Whether maintenance has something to do once so many bytes are placed.
    pub(super) fn runs_low(&self, bytes: u32) -> bool {
        let (no_next, full) = (self.next.is_none(), self.full);
        self.active.as_ref().is_none_or(|head| {
            let end = head.end.saturating_add(bytes);
            let needs_zeroing =
                head.zeroed.saturating_sub(end) < self.zero_ahead_bytes() && head.zeroed < head.limit;
            needs_zeroing || (no_next && !full && head.needs_next_segment(bytes))
        })
    }

    /// Whether a dead segment waits only for a checkpoint before it can live again.
    pub(in crate::store) fn awaits_checkpoint(&self) -> bool {
        let current = self.position().order;
        let waits = |segment: &Segment| {
            let order = segment.header.order;
            (self.checkpointed_order..current).contains(&order) && !self.is_unindexed(order)
        };
        !self.is_checkpoint_blocked
            && self.dead.iter().filter_map(|number| self.segments.get(number)).any(waits)
    }

    /// Begins a life of a segment, and ends the one that it had before; whether it had one.
    pub(in crate::store) fn start_generation(&mut self, header: SegmentHeader) -> bool {
        let before = self.segments.insert(header.number, Segment::new(header));
        if let Some(before) = &before {
            self.generations.remove(&before.header.generation);
            self.totals = (self.totals.0 - before.live.records, self.totals.1 - before.live.bytes);
        }
        self.generations.insert(header.generation);
        self.dead.insert(header.number);
        self.dirty.insert(header.number);
        self.next_order = self.next_order.max(header.order + 1);
        before.is_some()
    }

    /// From now on checkpoints say what the segments' headers say.
    pub(in crate::store) fn enable_header_checkpoints(&mut self) {
        if !self.checkpoints_headers {
            self.checkpoints_headers = true;
            self.dirty = self.segments.keys().copied().collect();
        }
    }

    /// The life that was begun last.
    pub(in crate::store) fn newest(&self) -> Option<SegmentHeader> {
        self.segments.values().map(|segment| segment.header).max_by_key(|header| header.order)
    }

    /// Notes that tombstones in a segment refer to these lives.
    pub(in crate::store) fn add_tombstone_refs(
        &mut self,
        number: u32,
        generations: impl Iterator<Item = u64>,
    ) {
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.tombstoned_generations.extend(generations);
            self.dirty.insert(number);
        }
    }

    /// What this life of a segment buried is buried by others now.
    pub(in crate::store) fn clear_tombstone_refs(&mut self, header: &SegmentHeader) {
        let segment = self.segments.get_mut(&header.number);
        if let Some(segment) = segment.filter(|segment| segment.header.generation == header.generation) {
            segment.tombstoned_generations.clear();
            self.dirty.insert(header.number);
        }
    }

    /// Keeps an open file.
    pub(in crate::store) fn cache_file(&mut self, number: u32, file: Arc<F>) {
        if self.files.insert(number, file).is_none() {
            self.opened.push_back(number);
        }
        while self.opened.len() > OPEN_FILES_MAX {
            if let Some(oldest) = self.opened.pop_front() {
                self.files.remove(&oldest);
            }
        }
    }

    /// Counts a copy in, or out. One of an earlier life of its segment, which an old index may still list, is in no count.
    pub(in crate::store) fn account(&mut self, copy: &IndexRow, is_added: bool) {
        let record_bytes = record_bytes(copy.payload_bytes as usize) as u64;
        let segment = self.segments.get_mut(&copy.segment);
        if let Some(segment) = segment.filter(|segment| copy.sequence >= segment.header.min_sequence) {
            self.dirty.insert(copy.segment);
            let live = &mut segment.live;
            if is_added {
                live.records += 1;
                live.bytes += record_bytes;
                self.totals = (self.totals.0 + 1, self.totals.1 + record_bytes);
                self.dead.remove(&copy.segment);
            } else {
                let (records, bytes) = (live.records.min(1), live.bytes.min(record_bytes));
                live.records -= records;
                live.bytes -= bytes;
                self.totals = (self.totals.0 - records, self.totals.1 - bytes);
                if live.records == 0 {
                    self.dead.insert(copy.segment);
                    self.clear_full();
                }
            }
        }
    }

    /// There may be a free segment now.
    pub(in crate::store) fn clear_full(&mut self) {
        (self.full, self.completely_full) = (false, false);
    }

    /// What the next checkpoint says of the segments: of those that have changed since the last one. Lives that have ended need not be
    /// remembered.
    pub(in crate::store) fn checkpoint_meta(&mut self) -> CheckpointMeta {
        let dirty = std::mem::take(&mut self.dirty);
        let summary = |segment: &Segment| SegmentSummary {
            segment: segment.header.number,
            live: segment.live,
            header: self.checkpoints_headers.then_some(segment.header),
            tombstoned_generations: segment
                .tombstoned_generations
                .intersection(&self.generations)
                .copied()
                .collect(),
        };
        CheckpointMeta {
            segments: dirty.iter().filter_map(|number| self.segments.get(number)).map(summary).collect(),
            generations_below: self.checkpoints_headers.then_some(self.next_order),
            gap: self.gap,
        }
    }

    /// Where the log ends now.
    pub(in crate::store) fn position(&self) -> Position {
        let head = self.active.as_ref();
        let order =
            head.and_then(|head| self.segments.get(&head.number)).map_or(0, |segment| segment.header.order);
        Position {
            order,
            offset: head.map_or(FIRST_RECORD, |head| head.end),
            next_sequence: self.next_sequence,
        }
    }

    /// Whether a segment is appended to, or will be next.
    pub(in crate::store) fn is_head(&self, number: u32) -> bool {
        [&self.active, &self.next].into_iter().flatten().any(|head| head.number == number)
    }

    /// The segments that may begin another life: nothing lives in them, their tombstones have outlived what they bury, and every
    /// record of them is reflected in the checkpoint (or they were made ahead by an earlier run and never used). In one that the index lacks
    /// nothing seems to live.
    pub(in crate::store) fn recyclable(&self) -> Vec<u32> {
        let current = self.position().order;
        let is_free = |segment: &Segment| {
            !self.is_head(segment.header.number)
                && !self.is_unindexed(segment.header.order)
                && (segment.header.order < self.checkpointed_order || segment.header.order > current)
                && segment.tombstoned_generations.iter().all(|generation| {
                    *generation == segment.header.generation || !self.generations.contains(generation)
                })
        };
        self.dead.iter().copied().filter(|number| self.segments.get(number).is_some_and(is_free)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_equal_sum_of_segments() {
        let mut state = State::<()>::new(BTreeMap::new(), 0);
        let header = |number, generation| SegmentHeader {
            generation,
            order: generation,
            min_sequence: 0,
            target_generation: 0,
            segment_bytes: 8 << 20,
            number,
        };
        let copy =
            |segment, payload_bytes| IndexRow { segment, offset: FIRST_RECORD, payload_bytes, sequence: 1 };
        state.start_generation(header(1, 1));
        state.start_generation(header(2, 2));
        let copies = [copy(1, 5_000), copy(2, 70_000), copy(2, 1)];
        copies.iter().for_each(|copy| state.account(copy, true));
        state.account(&copies[1], false);
        let bytes = [5_000, 1].map(|bytes| record_bytes(bytes) as u64).iter().sum();
        assert_eq!(
            (state.totals, State::<()>::new(state.segments.clone(), 0).totals),
            ((2, bytes), (2, bytes))
        );
        state.start_generation(header(2, 3));
        assert_eq!(
            state.totals,
            (1, record_bytes(5_000) as u64),
            "records of an earlier generation no longer count"
        );
    }

    #[test]
    fn checkpoint_includes_only_changed_segments() {
        let header = |number, order| SegmentHeader {
            generation: 100 + order,
            order,
            min_sequence: 0,
            target_generation: 0,
            segment_bytes: 8 << 20,
            number,
        };
        let mut state = State::<()>::new(BTreeMap::new(), 0);
        for number in 0..1000 {
            state.start_generation(header(number, u64::from(number) + 1));
        }
        let summarised = |state: &mut State<()>| -> Vec<u32> {
            state.checkpoint_meta().segments.iter().map(|summarised| summarised.segment).collect()
        };
        assert_eq!((summarised(&mut state).len(), summarised(&mut state)), (1000, vec![]));
        let copy = IndexRow { segment: 5, offset: FIRST_RECORD, payload_bytes: 64, sequence: 1 };
        state.account(&copy, true);
        state.add_tombstone_refs(7, [105].into_iter());
        state.start_generation(header(9, 1001));
        assert_eq!(summarised(&mut state), [5, 7, 9]);
        state.account(&copy, false);
        state.clear_tombstone_refs(&header(7, 8));
        assert_eq!(summarised(&mut state), [5, 7]);
        state.enable_header_checkpoints();
        let CheckpointMeta { segments, generations_below, .. } = state.checkpoint_meta();
        assert_eq!(
            (segments.len(), generations_below),
            (1000, Some(1002)),
            "the index does not have the headers yet"
        );
        assert!(
            segments
                .iter()
                .all(|summarised| summarised.header == Some(state.segments[&summarised.segment].header))
        );
    }

    #[test]
    fn waiter_triggers_next_segment_at_any_segment_size() {
        for limit in [1 << 20, 64 << 20, 512 << 20, 1 << 30] {
            let mut state = State::<()>::new(BTreeMap::new(), 0);
            for end in (FIRST_RECORD..limit).step_by(64 << 10) {
                let head = WriteHead { number: 0, file: Arc::new(()), end, zeroed: limit, limit };
                let needs_next_segment = head.needs_next_segment(0);
                state.active = Some(head);
                for purpose in [Purpose::Shard, Purpose::Move, Purpose::Tombstone] {
                    let is_placed =
                        matches!(state.placement(MOVE_BATCH_BYTES_MAX, purpose, 0), Placement::Here);
                    assert!(is_placed || needs_next_segment, "{purpose:?} at {end} of {limit}");
                }
            }
        }
    }
}
