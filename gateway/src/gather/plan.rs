//! Pure functions that decide which blocks of which shards to fetch, given the blocks that are
//! needed, received, in flight and lost.

use std::ops::Range;
use tenfour_erasure::geometry::{StripeGeometry, whole_blocks};
use tenfour_types::ShardIndex;
use tenfour_types::limits::{DATA_SHARDS, TOTAL_SHARDS};

/// The requested bytes of one data shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ShardRange {
    pub(super) index: ShardIndex,
    /// The requested range within the shard's payload.
    pub(super) payload_range: Range<usize>,
    /// The enclosing whole blocks. If all the shard's data is requested, this includes the padding,
    /// so that the shard can be checked against its digest.
    pub(super) blocks: Range<usize>,
}

/// The state of one shard during a gather.
#[derive(Clone, Default, Debug)]
pub(super) struct ShardState {
    /// Ranges of verified blocks, one per completed fetch.
    pub(super) received: Vec<Range<usize>>,
    /// Blocks that were requested and have not arrived.
    pub(super) in_flight: Option<Range<usize>>,
    /// The shard is missing or damaged, or has no reachable holder.
    pub(super) failed: bool,
    /// The shard is overdue: it is used if it arrives, but not waited for.
    pub(super) late: bool,
}

impl ShardState {
    /// Forgets the received and in-flight blocks, but keeps the `is_failed` and `is_late` flags.
    pub(super) fn clear_blocks(&mut self) {
        self.received.clear();
        self.in_flight = None;
    }

    pub(super) fn holds(&self, range: &Range<usize>) -> bool {
        self.received.iter().any(|held| covers(held, range))
    }

    fn is_in_flight(&self, range: &Range<usize>) -> bool {
        self.in_flight
            .as_ref()
            .is_some_and(|expected| covers(expected, range))
    }

    fn is_lost(&self) -> bool {
        self.failed || self.late
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum FetchPlan {
    /// Fetch these blocks. Empty if all useful blocks are already received or in flight.
    Fetch(Vec<(ShardIndex, Range<usize>)>),
    /// Fewer than ten shards are available.
    Impossible,
}

/// Maps a range of a stripe's data to ranges of its data shards.
pub(super) fn needs(geometry: StripeGeometry, range: Range<usize>) -> Vec<ShardRange> {
    let to_shard_range = |touched: tenfour_erasure::geometry::ShardRange| {
        let is_whole = touched.within == (0..geometry.shard_data(touched.shard).len());
        let covered = if is_whole {
            0..geometry.shard_bytes
        } else {
            touched.within.clone()
        };
        let blocks = whole_blocks(covered, geometry.shard_bytes);
        Some(ShardRange {
            index: ShardIndex::new(touched.shard)?,
            payload_range: touched.within,
            blocks,
        })
    };
    geometry.touched(range).filter_map(to_shard_range).collect()
}

pub(super) fn covers(outer: &Range<usize>, inner: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

/// Returns whether all needed blocks have been received or can be reconstructed from the received
/// ones.
pub(super) fn has_enough_shards(needs: &[ShardRange], shards: &[ShardState; TOTAL_SHARDS]) -> bool {
    match blocks_to_rebuild(needs, shards) {
        None => true,
        Some((range, _)) => {
            shards.iter().filter(|shard| shard.holds(&range)).count() >= DATA_SHARDS
        }
    }
}

/// Returns the block range to reconstruct and the shards that lack it, or `None` if no needed shard
/// is missing.
pub(super) fn blocks_to_rebuild(
    needs: &[ShardRange],
    shards: &[ShardState; TOTAL_SHARDS],
) -> Option<(Range<usize>, Vec<ShardIndex>)> {
    covering_range(
        needs
            .iter()
            .filter(|need| !shards[need.index.get()].holds(&need.blocks)),
    )
}

fn covering_range<'a>(
    needs: impl Iterator<Item = &'a ShardRange>,
) -> Option<(Range<usize>, Vec<ShardIndex>)> {
    let mut combined: Option<(Range<usize>, Vec<ShardIndex>)> = None;
    for need in needs {
        let (range, indexes) = combined.get_or_insert_with(|| (need.blocks.clone(), Vec::new()));
        *range = union(range, &need.blocks);
        indexes.push(need.index);
    }
    combined
}

fn union(a: &Range<usize>, b: &Range<usize>) -> Range<usize> {
    a.start.min(b.start)..a.end.max(b.end)
}

/// Plans the next fetches. If no needed shard is lost, fetches only the needed blocks. Otherwise
/// fetches the lost range from ten shards, reusing shards that are needed anyway.
pub(super) fn plan_fetches(needs: &[ShardRange], shards: &[ShardState; TOTAL_SHARDS]) -> FetchPlan {
    let missing = || {
        needs
            .iter()
            .filter(|need| !shards[need.index.get()].holds(&need.blocks))
    };
    let needs_request = |need: &&ShardRange| {
        !shards[need.index.get()].is_lost() && !shards[need.index.get()].is_in_flight(&need.blocks)
    };
    let Some((range, lost)) =
        covering_range(missing().filter(|need| shards[need.index.get()].is_lost()))
    else {
        return FetchPlan::Fetch(
            missing()
                .filter(needs_request)
                .map(|need| (need.index, need.blocks.clone()))
                .collect(),
        );
    };
    let need_for = |index: ShardIndex| missing().find(|need| need.index == index);
    let mut fetches = Vec::new();
    let mut source_count = 0;
    // Prefer shards that are needed anyway, then data shards, which take less computation to decode
    // than parity shards.
    let needed_first = ShardIndex::all().filter(|index| need_for(*index).is_some());
    let others = ShardIndex::all().filter(|index| need_for(*index).is_none());
    for index in needed_first.chain(others) {
        let shard = &shards[index.get()];
        if shard.holds(&range) {
            source_count += 1;
            continue;
        }
        if shard.is_lost() {
            continue;
        }
        let is_expected = shard.is_in_flight(&range);
        match need_for(index) {
            _ if is_expected => source_count += 1,
            Some(need) if source_count < DATA_SHARDS => {
                fetches.push((index, union(&need.blocks, &range)));
                source_count += 1;
            }
            Some(need) if needs_request(&need) => fetches.push((index, need.blocks.clone())),
            None if source_count < DATA_SHARDS => {
                fetches.push((index, range.clone()));
                source_count += 1;
            }
            _ => {}
        }
    }
    if source_count >= DATA_SHARDS {
        return FetchPlan::Fetch(fetches);
    }
    // There are too few sources without the late shards, so request all late shards and wait for
    // them.
    for index in ShardIndex::all() {
        let shard = &shards[index.get()];
        if shard.failed || !shard.late || shard.holds(&range) {
            continue;
        }
        source_count += 1;
        if !shard.is_in_flight(&range) {
            let requested =
                need_for(index).map_or_else(|| range.clone(), |need| union(&need.blocks, &range));
            fetches.push((index, requested));
        }
    }
    let may_arrive = lost.iter().all(|index| !shards[index.get()].failed);
    if source_count >= DATA_SHARDS || may_arrive {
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

    const FULL_SHARD: Range<usize> = 0..SHARD_BYTES_MAX;

    fn shards() -> [ShardState; TOTAL_SHARDS] {
        std::array::from_fn(|_| ShardState::default())
    }

    fn full_stripe(range: Range<usize>) -> Vec<ShardRange> {
        needs(StripeGeometry::new(STRIPE_DATA_BYTES_MAX).unwrap(), range)
    }

    fn fetches(plan: FetchPlan) -> Vec<(usize, Range<usize>)> {
        match plan {
            FetchPlan::Fetch(fetches) => fetches
                .into_iter()
                .map(|(index, range)| (index.get(), range))
                .collect(),
            FetchPlan::Impossible => panic!("no fetch plan is possible"),
        }
    }

    #[test]
    fn small_range_fetches_one_block() {
        let needs = full_stripe(SHARD_BYTES_MAX + 20_000..SHARD_BYTES_MAX + 20_001);
        assert_eq!(
            fetches(plan_fetches(&needs, &shards())),
            [(1, CRC_BLOCK_BYTES..2 * CRC_BLOCK_BYTES)]
        );
    }

    #[test]
    fn single_shard_object_needs_one_fetch() {
        let needs = needs(StripeGeometry::new(3904).unwrap(), 0..3904);
        assert_eq!(fetches(plan_fetches(&needs, &shards())), [(0, 0..3904)]);
    }

    #[test]
    fn full_stripe_read_includes_padding_blocks() {
        let shard_bytes = CRC_BLOCK_BYTES + 64;
        let data_bytes = DATA_SHARDS * shard_bytes - 100;
        let needs = needs(StripeGeometry::new(data_bytes).unwrap(), 0..data_bytes);
        assert!(
            needs.iter().all(|need| need.blocks == (0..shard_bytes)),
            "{needs:?}"
        );
    }

    #[test]
    fn lost_blocks_are_fetched_from_exactly_ten_shards() {
        let needs = full_stripe(5..6);
        let mut shards = shards();
        shards[0].failed = true;
        shards[3].late = true;
        let requested = fetches(plan_fetches(&needs, &shards));
        let indexes: Vec<_> = requested.iter().map(|(index, _)| *index).collect();
        assert_eq!(indexes, [1, 2, 4, 5, 6, 7, 8, 9, 10, 11]);
        assert!(
            requested
                .iter()
                .all(|(_, range)| *range == (0..CRC_BLOCK_BYTES))
        );
        for (index, range) in requested {
            shards[index].in_flight = Some(range);
        }
        assert_eq!(fetches(plan_fetches(&needs, &shards)), []);
        for shard in &mut shards {
            shard.received.extend(shard.in_flight.take());
        }
        assert!(has_enough_shards(&needs, &shards));
    }

    #[test]
    fn full_stripe_with_four_lost_shards_needs_ten_fetches() {
        let needs = full_stripe(0..STRIPE_DATA_BYTES_MAX);
        let mut shards = shards();
        for lost in [0, 4, 7, 12] {
            shards[lost].failed = true;
        }
        let requested = fetches(plan_fetches(&needs, &shards));
        assert_eq!(requested.len(), DATA_SHARDS);
        assert!(
            requested
                .iter()
                .all(|(index, range)| *range == FULL_SHARD && ![0, 4, 7, 12].contains(index))
        );
        shards[13].failed = true;
        assert_eq!(plan_fetches(&needs, &shards), FetchPlan::Impossible);
    }

    #[test]
    fn late_shard_is_hedged_with_one_parity_shard() {
        let needs = full_stripe(0..STRIPE_DATA_BYTES_MAX);
        let mut shards = shards();
        for (index, shard) in shards.iter_mut().enumerate().take(DATA_SHARDS) {
            shard.received.extend((index != 2).then_some(FULL_SHARD));
            shard.in_flight = (index == 2).then_some(FULL_SHARD);
        }
        assert_eq!(fetches(plan_fetches(&needs, &shards)), []);
        shards[2].late = true;
        assert_eq!(fetches(plan_fetches(&needs, &shards)), [(10, FULL_SHARD)]);
        shards[10].received.push(FULL_SHARD);
        assert_eq!(
            blocks_to_rebuild(&needs, &shards).unwrap().1,
            [ShardIndex::new(2).unwrap()]
        );
        assert!(has_enough_shards(&needs, &shards));
        shards[2].received.push(FULL_SHARD);
        assert!(
            blocks_to_rebuild(&needs, &shards).is_none(),
            "the late shard arrived, so nothing needs rebuilding"
        );
    }

    #[test]
    fn late_shards_are_awaited_if_too_few_others_remain() {
        let needs = full_stripe(0..100);
        let mut shards = shards();
        for shard in &mut shards[0..5] {
            shard.late = true;
        }
        let requested = fetches(plan_fetches(&needs, &shards));
        assert_eq!(requested.len(), TOTAL_SHARDS);
        for shard in &mut shards {
            shard.failed = true;
        }
        shards[0].failed = false;
        assert_ne!(
            plan_fetches(&needs, &shards),
            FetchPlan::Impossible,
            "the needed shard may still arrive"
        );
        shards[0].failed = true;
        assert_eq!(plan_fetches(&needs, &shards), FetchPlan::Impossible);
    }

    #[test]
    fn unequal_ranges_are_fetched_once_despite_a_loss() {
        // The end of shard 2, all of shard 3 and the start of shard 4.
        let needs = full_stripe(3 * SHARD_BYTES_MAX - 10..4 * SHARD_BYTES_MAX + 10);
        let mut shards = shards();
        assert_eq!(fetches(plan_fetches(&needs, &shards)).len(), 3);
        shards[4].failed = true;
        let requested = fetches(plan_fetches(&needs, &shards));
        assert_eq!(requested.len(), DATA_SHARDS);
        assert!(
            requested.contains(&(3, FULL_SHARD))
                && requested.contains(&(2, FULL_SHARD))
                && requested.contains(&(0, 0..CRC_BLOCK_BYTES))
        );
    }

    /// Generates the shard ranges of an arbitrary read of a stripe.
    fn any_needs() -> impl Strategy<Value = Vec<ShardRange>> {
        let data_bytes = prop_oneof![1..100_000_usize, 1..=STRIPE_DATA_BYTES_MAX];
        (data_bytes, any::<[prop::sample::Index; 2]>()).prop_map(|(data_bytes, ends)| {
            let [a, b] = ends.map(|end| end.index(data_bytes + 1));
            needs(StripeGeometry::new(data_bytes).unwrap(), a.min(b)..a.max(b))
        })
    }

    proptest! {
        /// With at most four shards lost, one round of fetches is enough, is minimal, and requests
        /// no lost shard.
        #[test]
        fn one_round_is_enough_whichever_four_are_lost(
            needs in any_needs(),
            lost in prop::collection::btree_set(0..TOTAL_SHARDS, 0..=4),
            is_late: bool,
        ) {
            let mut shards = shards();
            for shard in &lost {
                (shards[*shard].failed, shards[*shard].late) = (!is_late, is_late);
            }
            let asked = fetches(plan_fetches(&needs, &shards));
            prop_assert!(asked.len() <= DATA_SHARDS && asked.iter().all(|(index, _)| !lost.contains(index)));
            let is_degraded = needs.iter().any(|need| lost.contains(&need.index.get()));
            prop_assert_eq!(asked.len(), if is_degraded { DATA_SHARDS } else { needs.len() });
            for (index, range) in asked {
                prop_assert!(shards[index].received.is_empty(), "a shard was requested twice");
                shards[index].received.push(range);
            }
            prop_assert!(has_enough_shards(&needs, &shards));
        }

        /// If up to four shards turn out to be lost mid-gather, in any order, some fetch is always
        /// in flight until enough shards have arrived.
        #[test]
        fn it_becomes_enough_whichever_four_are_lost_on_the_way(
            needs in any_needs(),
            lost in prop::collection::btree_set(0..TOTAL_SHARDS, 0..=4),
            is_late: bool,
            order in prop::collection::vec(any::<prop::sample::Index>(), 8),
        ) {
            let mut shards = shards();
            let mut asked = Vec::new();
            let mut order = order.iter().cycle();
            while !has_enough_shards(&needs, &shards) {
                for (index, range) in fetches(plan_fetches(&needs, &shards)) {
                    shards[index].in_flight = Some(range.clone());
                    asked.push((index, range));
                }
                prop_assert!(!asked.is_empty(), "no fetch is in flight");
                let (index, range) = asked.swap_remove(order.next().unwrap().index(asked.len()));
                let shard = &mut shards[index];
                shard.in_flight = None;
                if lost.contains(&index) {
                    (shard.failed, shard.late) = (!is_late, is_late);
                } else {
                    shard.received.push(range);
                }
            }
        }
    }
}
