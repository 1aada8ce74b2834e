//! Pure functions that decide which blocks of which shards a read of a stripe must fetch. A block
//! is the part of a shard that one CRC covers. The decision depends on which blocks are needed,
//! received or in flight, and on which shards have failed or are late.

use std::ops::Range;
use tenfour_erasure::geometry::{StripeGeometry, align_to_crc_blocks};
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};
use tenfour_types::{Shape, ShardIndex, invariant};

/// The requested bytes of one data shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ShardRange {
    pub(super) shard_index: ShardIndex,
    /// The requested range within the shard's payload.
    pub(super) payload_range: Range<usize>,
    /// The byte range of the whole CRC blocks that cover `payload_range`. If all the shard's data
    /// is requested, this range includes the padding, so that the shard can be checked against its
    /// digest.
    pub(super) block_range: Range<usize>,
}

/// The state of one shard while a stripe is being read.
#[derive(Clone, Default, Debug)]
pub(super) struct ShardState {
    /// Ranges of verified blocks, one per completed fetch.
    pub(super) received_ranges: Vec<Range<usize>>,
    /// Blocks that were requested and have not arrived.
    pub(super) in_flight_range: Option<Range<usize>>,
    /// The shard is missing or damaged, or no disk that holds it is reachable.
    pub(super) is_failed: bool,
    /// The shard is overdue, or its disk is known to be slow. The read uses the shard if it
    /// arrives, but waits for it only if too few other shards remain.
    pub(super) is_late: bool,
    /// The shard is not stored, because the stripe has fewer than ten data shards. It counts as all
    /// zeros.
    pub(super) is_omitted: bool,
}

/// Returns the state of each shard before anything is fetched.
pub(super) fn initial_states(shape: Shape) -> [ShardState; TOTAL_SHARDS] {
    std::array::from_fn(|shard_number| ShardState {
        is_omitted: ShardIndex::new(shard_number).is_some_and(|index| !shape.stores_shard(index)),
        ..ShardState::default()
    })
}

impl ShardState {
    /// Forgets the received and in-flight blocks, but keeps the `is_failed` and `is_late` flags.
    pub(super) fn clear_blocks(&mut self) {
        self.received_ranges.clear();
        self.in_flight_range = None;
    }

    pub(super) fn has_received(&self, range: &Range<usize>) -> bool {
        self.is_omitted
            || self
                .received_ranges
                .iter()
                .any(|received_range| range_covers(received_range, range))
    }

    fn is_in_flight(&self, range: &Range<usize>) -> bool {
        self.in_flight_range
            .as_ref()
            .is_some_and(|in_flight_range| range_covers(in_flight_range, range))
    }

    fn is_failed_or_late(&self) -> bool {
        self.is_failed || self.is_late
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum FetchPlan {
    /// Fetch these blocks. Empty if all useful blocks are already received or in flight.
    Fetch(Vec<(ShardIndex, Range<usize>)>),
    /// Too few shards are available to return or reconstruct the needed blocks.
    Impossible,
}

/// Maps a range of a stripe's data to ranges of its data shards.
pub(super) fn needed_ranges(geometry: StripeGeometry, range: Range<usize>) -> Vec<ShardRange> {
    let to_shard_range = |shard_span: tenfour_erasure::geometry::ShardRange| {
        let covers_all_shard_data =
            shard_span.within == (0..geometry.shard_data_range(shard_span.shard).len());
        let byte_range = if covers_all_shard_data {
            0..geometry.shard_bytes
        } else {
            shard_span.within.clone()
        };
        let block_range = align_to_crc_blocks(byte_range, geometry.shard_bytes);
        invariant!(
            shard_span.within.is_empty() || range_covers(&block_range, &shard_span.within),
            "the verified blocks must cover each byte that a read returns"
        );
        Some(ShardRange {
            shard_index: ShardIndex::new(shard_span.shard)?,
            payload_range: shard_span.within,
            block_range,
        })
    };
    geometry
        .shard_ranges(range)
        .filter_map(to_shard_range)
        .collect()
}

pub(super) fn range_covers(outer: &Range<usize>, inner: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

/// Returns whether all needed blocks have been received or can be reconstructed from the received
/// ones.
pub(super) fn has_enough_shards(
    shard_ranges: &[ShardRange],
    shard_states: &[ShardState; TOTAL_SHARDS],
) -> bool {
    match blocks_to_rebuild(shard_ranges, shard_states) {
        None => true,
        Some((range, _)) => {
            shard_states
                .iter()
                .filter(|shard| shard.has_received(&range))
                .count()
                >= DATA_SHARDS
        }
    }
}

/// Returns one byte range that covers all missing blocks, and the shards from which they are
/// missing. Returns `None` if all needed blocks have been received.
pub(super) fn blocks_to_rebuild(
    shard_ranges: &[ShardRange],
    shard_states: &[ShardState; TOTAL_SHARDS],
) -> Option<(Range<usize>, Vec<ShardIndex>)> {
    covering_range_and_shards(shard_ranges.iter().filter(|shard_range| {
        !shard_states[shard_range.shard_index.get()].has_received(&shard_range.block_range)
    }))
}

fn covering_range_and_shards<'a>(
    shard_ranges: impl Iterator<Item = &'a ShardRange>,
) -> Option<(Range<usize>, Vec<ShardIndex>)> {
    let mut range_and_shards: Option<(Range<usize>, Vec<ShardIndex>)> = None;
    for shard_range in shard_ranges {
        let (range, shard_indexes) =
            range_and_shards.get_or_insert_with(|| (shard_range.block_range.clone(), Vec::new()));
        *range = covering_range(range, &shard_range.block_range);
        shard_indexes.push(shard_range.shard_index);
    }
    range_and_shards
}

fn covering_range(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    a.start.min(b.start)..a.end.max(b.end)
}

/// Plans the next fetches. If all needed shards are available, the plan covers only the needed
/// blocks. Otherwise the missing range must be reconstructed, so the plan fetches that range from
/// ten other shards. It prefers shards that the read needs anyway.
pub(super) fn plan_fetches(
    shard_ranges: &[ShardRange],
    shard_states: &[ShardState; TOTAL_SHARDS],
) -> FetchPlan {
    let missing_ranges = || {
        shard_ranges.iter().filter(|shard_range| {
            !shard_states[shard_range.shard_index.get()].has_received(&shard_range.block_range)
        })
    };
    let should_request = |shard_range: &&ShardRange| {
        !shard_states[shard_range.shard_index.get()].is_failed_or_late()
            && !shard_states[shard_range.shard_index.get()].is_in_flight(&shard_range.block_range)
    };
    let Some((rebuild_range, unavailable_shards)) = covering_range_and_shards(
        missing_ranges()
            .filter(|shard_range| shard_states[shard_range.shard_index.get()].is_failed_or_late()),
    ) else {
        return FetchPlan::Fetch(
            missing_ranges()
                .filter(should_request)
                .map(|shard_range| (shard_range.shard_index, shard_range.block_range.clone()))
                .collect(),
        );
    };
    let missing_range_of =
        |index: ShardIndex| missing_ranges().find(|shard_range| shard_range.shard_index == index);
    let mut fetches = Vec::new();
    let mut rebuild_input_count = 0;
    // Prefer shards that are needed anyway. Among the others, data shards come first, because
    // decoding from them takes less computation than decoding from parity shards.
    let needed_shards = ShardIndex::all().filter(|index| missing_range_of(*index).is_some());
    let other_shards = ShardIndex::all().filter(|index| missing_range_of(*index).is_none());
    for index in needed_shards.chain(other_shards) {
        let shard_state = &shard_states[index.get()];
        if shard_state.has_received(&rebuild_range) {
            rebuild_input_count += 1;
            continue;
        }
        if shard_state.is_failed_or_late() {
            continue;
        }
        let is_in_flight = shard_state.is_in_flight(&rebuild_range);
        match missing_range_of(index) {
            _ if is_in_flight => rebuild_input_count += 1,
            Some(shard_range) if rebuild_input_count < DATA_SHARDS => {
                fetches.push((
                    index,
                    covering_range(&shard_range.block_range, &rebuild_range),
                ));
                rebuild_input_count += 1;
            }
            Some(shard_range) if should_request(&shard_range) => {
                fetches.push((index, shard_range.block_range.clone()));
            }
            None if rebuild_input_count < DATA_SHARDS => {
                fetches.push((index, rebuild_range.clone()));
                rebuild_input_count += 1;
            }
            _ => {}
        }
    }
    if rebuild_input_count >= DATA_SHARDS {
        return FetchPlan::Fetch(fetches);
    }
    // Fewer than ten shards are usable without the late ones, so request the late shards too and
    // wait for them.
    for index in ShardIndex::all() {
        let shard_state = &shard_states[index.get()];
        if shard_state.is_failed || !shard_state.is_late || shard_state.has_received(&rebuild_range)
        {
            continue;
        }
        rebuild_input_count += 1;
        if !shard_state.is_in_flight(&rebuild_range) {
            let fetch_range = missing_range_of(index).map_or_else(
                || rebuild_range.clone(),
                |shard_range| covering_range(&shard_range.block_range, &rebuild_range),
            );
            fetches.push((index, fetch_range));
        }
    }
    let needed_shards_may_arrive = unavailable_shards
        .iter()
        .all(|index| !shard_states[index.get()].is_failed);
    if rebuild_input_count >= DATA_SHARDS || needed_shards_may_arrive {
        FetchPlan::Fetch(fetches)
    } else {
        FetchPlan::Impossible
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_types::limits::{CRC_BLOCK_BYTES, SHARD_BYTES_MAX, STRIPE_DATA_BYTES_MAX};

    const WHOLE_SHARD_RANGE: Range<usize> = 0..SHARD_BYTES_MAX;

    fn initial_states() -> [ShardState; TOTAL_SHARDS] {
        super::initial_states(Shape::FULL)
    }

    fn shard_ranges_in_full_stripe(range: Range<usize>) -> Vec<ShardRange> {
        needed_ranges(StripeGeometry::new(STRIPE_DATA_BYTES_MAX).unwrap(), range)
    }

    fn unwrap_fetches(plan: FetchPlan) -> Vec<(usize, Range<usize>)> {
        match plan {
            FetchPlan::Fetch(fetches) => fetches
                .into_iter()
                .map(|(index, range)| (index.get(), range))
                .collect(),
            FetchPlan::Impossible => panic!("no fetch plan is possible"),
        }
    }

    #[test]
    fn stripe_with_k_data_shards_is_rebuilt_from_k_shards() {
        for shape in Shape::all() {
            let shard_ranges =
                needed_ranges(StripeGeometry::with_shape(50_000, shape).unwrap(), 0..1);
            let mut shard_states = super::initial_states(shape);
            let mut stored_shards = shape.shards();
            for index in stored_shards.by_ref().take(4) {
                shard_states[index.get()].is_failed = true;
            }
            let fetches = unwrap_fetches(plan_fetches(&shard_ranges, &shard_states));
            assert!(
                fetches
                    .iter()
                    .map(|(index, _)| *index)
                    .eq(stored_shards.map(ShardIndex::get))
            );
            shard_states[13].is_failed = true;
            assert_eq!(
                plan_fetches(&shard_ranges, &shard_states),
                FetchPlan::Impossible
            );
        }
    }

    #[test]
    fn small_range_fetches_one_block() {
        let shard_ranges =
            shard_ranges_in_full_stripe(SHARD_BYTES_MAX + 20_000..SHARD_BYTES_MAX + 20_001);
        assert_eq!(
            unwrap_fetches(plan_fetches(&shard_ranges, &initial_states())),
            [(1, CRC_BLOCK_BYTES..2 * CRC_BLOCK_BYTES)]
        );
    }

    #[test]
    fn single_shard_object_needs_one_fetch() {
        let shard_ranges = needed_ranges(StripeGeometry::new(3904).unwrap(), 0..3904);
        assert_eq!(
            unwrap_fetches(plan_fetches(&shard_ranges, &initial_states())),
            [(0, 0..3904)]
        );
    }

    #[test]
    fn full_stripe_read_includes_padding_blocks() {
        let shard_bytes = CRC_BLOCK_BYTES + 64;
        let data_bytes = DATA_SHARDS * shard_bytes - 100;
        let shard_ranges = needed_ranges(StripeGeometry::new(data_bytes).unwrap(), 0..data_bytes);
        assert!(
            shard_ranges
                .iter()
                .all(|needed_range| needed_range.block_range == (0..shard_bytes)),
            "{shard_ranges:?}"
        );
    }

    #[test]
    fn lost_blocks_are_fetched_from_exactly_ten_shards() {
        let shard_ranges = shard_ranges_in_full_stripe(5..6);
        let mut shard_states = initial_states();
        shard_states[0].is_failed = true;
        shard_states[3].is_late = true;
        let fetches = unwrap_fetches(plan_fetches(&shard_ranges, &shard_states));
        let shard_indexes: Vec<_> = fetches.iter().map(|(index, _)| *index).collect();
        assert_eq!(shard_indexes, [1, 2, 4, 5, 6, 7, 8, 9, 10, 11]);
        assert!(
            fetches
                .iter()
                .all(|(_, range)| *range == (0..CRC_BLOCK_BYTES))
        );
        for (index, range) in fetches {
            shard_states[index].in_flight_range = Some(range);
        }
        assert_eq!(
            unwrap_fetches(plan_fetches(&shard_ranges, &shard_states)),
            []
        );
        for shard in &mut shard_states {
            shard.received_ranges.extend(shard.in_flight_range.take());
        }
        assert!(has_enough_shards(&shard_ranges, &shard_states));
    }

    #[test]
    fn full_stripe_with_four_lost_shards_needs_ten_fetches() {
        let shard_ranges = shard_ranges_in_full_stripe(0..STRIPE_DATA_BYTES_MAX);
        let mut shard_states = initial_states();
        for lost_index in [0, 4, 7, 12] {
            shard_states[lost_index].is_failed = true;
        }
        let fetches = unwrap_fetches(plan_fetches(&shard_ranges, &shard_states));
        assert_eq!(fetches.len(), DATA_SHARDS);
        assert!(
            fetches
                .iter()
                .all(|(index, range)| *range == WHOLE_SHARD_RANGE && ![0, 4, 7, 12].contains(index))
        );
        shard_states[13].is_failed = true;
        assert_eq!(
            plan_fetches(&shard_ranges, &shard_states),
            FetchPlan::Impossible
        );
    }

    #[test]
    fn late_shard_is_hedged_with_one_parity_shard() {
        let shard_ranges = shard_ranges_in_full_stripe(0..STRIPE_DATA_BYTES_MAX);
        let mut shard_states = initial_states();
        for (index, shard) in shard_states.iter_mut().enumerate().take(DATA_SHARDS) {
            shard
                .received_ranges
                .extend((index != 2).then_some(WHOLE_SHARD_RANGE));
            shard.in_flight_range = (index == 2).then_some(WHOLE_SHARD_RANGE);
        }
        assert_eq!(
            unwrap_fetches(plan_fetches(&shard_ranges, &shard_states)),
            []
        );
        shard_states[2].is_late = true;
        assert_eq!(
            unwrap_fetches(plan_fetches(&shard_ranges, &shard_states)),
            [(10, WHOLE_SHARD_RANGE)]
        );
        shard_states[10].received_ranges.push(WHOLE_SHARD_RANGE);
        assert_eq!(
            blocks_to_rebuild(&shard_ranges, &shard_states).unwrap().1,
            [ShardIndex::new(2).unwrap()]
        );
        assert!(has_enough_shards(&shard_ranges, &shard_states));
        shard_states[2].received_ranges.push(WHOLE_SHARD_RANGE);
        assert!(
            blocks_to_rebuild(&shard_ranges, &shard_states).is_none(),
            "the late shard arrived, so nothing needs rebuilding"
        );
    }

    #[test]
    fn late_shards_are_awaited_if_too_few_others_remain() {
        let shard_ranges = shard_ranges_in_full_stripe(0..100);
        let mut shard_states = initial_states();
        for shard in &mut shard_states[0..5] {
            shard.is_late = true;
        }
        let fetches = unwrap_fetches(plan_fetches(&shard_ranges, &shard_states));
        assert_eq!(fetches.len(), TOTAL_SHARDS);
        for shard in &mut shard_states {
            shard.is_failed = true;
        }
        shard_states[0].is_failed = false;
        assert_ne!(
            plan_fetches(&shard_ranges, &shard_states),
            FetchPlan::Impossible,
            "the needed shard may still arrive"
        );
        shard_states[0].is_failed = true;
        assert_eq!(
            plan_fetches(&shard_ranges, &shard_states),
            FetchPlan::Impossible
        );
    }

    #[test]
    fn partial_read_with_lost_shard_fetches_each_shard_at_most_once() {
        // The end of shard 2, all of shard 3 and the start of shard 4.
        let shard_ranges =
            shard_ranges_in_full_stripe(3 * SHARD_BYTES_MAX - 10..4 * SHARD_BYTES_MAX + 10);
        let mut shard_states = initial_states();
        assert_eq!(
            unwrap_fetches(plan_fetches(&shard_ranges, &shard_states)).len(),
            3
        );
        shard_states[4].is_failed = true;
        let fetches = unwrap_fetches(plan_fetches(&shard_ranges, &shard_states));
        assert_eq!(fetches.len(), DATA_SHARDS);
        assert!(
            fetches.contains(&(3, WHOLE_SHARD_RANGE))
                && fetches.contains(&(2, WHOLE_SHARD_RANGE))
                && fetches.contains(&(0, 0..CRC_BLOCK_BYTES))
        );
    }

    /// Generates the shard ranges of an arbitrary read of a stripe.
    fn any_shard_ranges() -> impl Strategy<Value = Vec<ShardRange>> {
        let data_bytes = prop_oneof![1..100_000_usize, 1..=STRIPE_DATA_BYTES_MAX];
        (data_bytes, any::<[prop::sample::Index; 2]>()).prop_map(|(data_bytes, bounds)| {
            let [a, b] = bounds.map(|end| end.index(data_bytes + 1));
            needed_ranges(StripeGeometry::new(data_bytes).unwrap(), a.min(b)..a.max(b))
        })
    }

    proptest! {
        /// With at most four shards lost, one round of fetches is enough. That round is minimal,
        /// and requests no lost shard.
        #[test]
        fn one_round_of_fetches_suffices_with_any_four_shards_lost(
            needed_shard_ranges in any_shard_ranges(),
            lost_shards in prop::collection::btree_set(0..TOTAL_SHARDS, 0..=4),
            is_late: bool,
        ) {
            let mut shards = initial_states();
            for shard in &lost_shards {
                (shards[*shard].is_failed, shards[*shard].is_late) = (!is_late, is_late);
            }
            let requests = unwrap_fetches(plan_fetches(&needed_shard_ranges, &shards));
            prop_assert!(requests.len() <= DATA_SHARDS && requests.iter().all(|(index, _)| !lost_shards.contains(index)));
            let is_degraded = needed_shard_ranges.iter().any(|needed_range| lost_shards.contains(&needed_range.shard_index.get()));
            prop_assert_eq!(requests.len(), if is_degraded { DATA_SHARDS } else { needed_shard_ranges.len() });
            for (index, range) in requests {
                prop_assert!(shards[index].received_ranges.is_empty(), "a shard was requested twice");
                shards[index].received_ranges.push(range);
            }
            prop_assert!(has_enough_shards(&needed_shard_ranges, &shards));
        }

        /// Up to four shards turn out to be lost during the read, in any order. The read must never
        /// stall, so some fetch must be in flight until enough shards have arrived.
        #[test]
        fn gather_completes_if_any_four_shards_are_lost_midway(
            needed_shard_ranges in any_shard_ranges(),
            lost_shards in prop::collection::btree_set(0..TOTAL_SHARDS, 0..=4),
            is_late: bool,
            arrival_order in prop::collection::vec(any::<prop::sample::Index>(), 8),
        ) {
            let mut shards = initial_states();
            let mut requests = Vec::new();
            let mut arrival_order = arrival_order.iter().cycle();
            while !has_enough_shards(&needed_shard_ranges, &shards) {
                for (index, range) in unwrap_fetches(plan_fetches(&needed_shard_ranges, &shards)) {
                    shards[index].in_flight_range = Some(range.clone());
                    requests.push((index, range));
                }
                prop_assert!(!requests.is_empty(), "no fetch is in flight");
                let (index, range) = requests.swap_remove(arrival_order.next().unwrap().index(requests.len()));
                let shard = &mut shards[index];
                shard.in_flight_range = None;
                if lost_shards.contains(&index) {
                    (shard.is_failed, shard.is_late) = (!is_late, is_late);
                } else {
                    shard.received_ranges.push(range);
                }
            }
        }
    }
}
