//! Plans the distribution of a byte or object quota among metadata groups 1..n, one step at a time.
//!
//! Invariant: the groups' capacities never exceed the quota in total, unless their usage already
//! does. A group's capacity is the greater of its share and its usage. A share is therefore raised
//! only with capacity that no other group can use any more, as observed in the groups after their
//! shares were lowered.

/// One group's usage and share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct GroupQuota {
    pub(super) used: u64,
    /// `None`: no limit.
    pub(super) share: Option<u64>,
}

/// The next step of an allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The shares need no change.
    Settled,
    /// Set these shares, and then read the usage again.
    Allocate(Vec<Option<u64>>),
    /// The quota is insufficient.
    Full,
}

fn sum(values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, u64::saturating_add)
}

/// Returns the next step towards giving the group at `group_index` capacity for `amount` more
/// objects or bytes.
pub(super) fn next_step(
    quota: Option<u64>,
    parts: &[GroupQuota],
    (group_index, need): (usize, u64),
) -> Step {
    let Some(quota) = quota else {
        let is_unlimited = parts.iter().all(|part| part.share.is_none());
        return if is_unlimited {
            Step::Settled
        } else {
            Step::Allocate(vec![None; parts.len()])
        };
    };
    let remaining = quota.saturating_sub(sum(parts.iter().map(|part| part.used)));
    if need > remaining {
        return Step::Full;
    }
    let count = parts.len().max(1) as u64;
    let is_limited = parts.iter().all(|part| part.share.is_some());
    let capacity = |part: &GroupQuota| part.share.unwrap_or(0).max(part.used);
    let free = quota
        .checked_sub(sum(parts.iter().map(capacity)))
        .filter(|_| is_limited);
    let space = parts
        .get(group_index)
        .map_or(u64::MAX, |part| capacity(part) - part.used);
    let shortfall = need.saturating_sub(space);
    let allocate = |share: &dyn Fn(usize, &GroupQuota) -> u64| {
        Step::Allocate(
            parts
                .iter()
                .enumerate()
                .map(|(index, part)| Some(share(index, part)))
                .collect(),
        )
    };
    match free {
        Some(_) if shortfall == 0 => Step::Settled,
        Some(free) if shortfall <= free => {
            let (per_group, remainder) = ((free - shortfall) / count, (free - shortfall) % count);
            allocate(&|index, part| {
                capacity(part)
                    + per_group
                    + if index == group_index {
                        shortfall + remainder
                    } else {
                        0
                    }
            })
        }
        // The quota is used up, so no group may store more.
        None if remaining == 0 && parts.iter().all(|part| part.share == Some(0)) => Step::Settled,
        None if remaining == 0 => allocate(&|_, _| 0),
        _ => {
            let per_group = (remaining - need) / count;
            allocate(&|index, part| {
                let requested = part.used + per_group + if index == group_index { need } else { 0 };
                part.share.map_or(requested, |share| share.min(requested))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn capacity(part: &GroupQuota) -> u64 {
        part.share.map_or(u64::MAX, |share| share.max(part.used))
    }

    /// Applies steps without concurrent writes. Returns the number of steps, and whether the
    /// request was satisfied.
    fn settle(quota: Option<u64>, parts: &mut [GroupQuota], need: (usize, u64)) -> (usize, bool) {
        for steps in 0..5 {
            match next_step(quota, parts, need) {
                Step::Settled => return (steps, true),
                Step::Full => return (steps, false),
                Step::Allocate(shares) => {
                    parts
                        .iter_mut()
                        .zip(shares)
                        .for_each(|(part, share)| part.share = share);
                }
            }
        }
        panic!("the allocation does not converge: {parts:?}");
    }

    #[test]
    fn one_group_can_get_all_remaining_quota() {
        let mut parts = [GroupQuota::default(); 4];
        assert_eq!(settle(Some(100), &mut parts, (0, 0)), (1, true));
        assert_eq!(parts.map(|part| part.share), [Some(25); 4]);
        parts[1].used = 10;
        assert_eq!(
            settle(Some(100), &mut parts, (2, 90)),
            (2, true),
            "others are lowered first"
        );
        assert_eq!(
            parts.map(|part| part.share),
            [Some(0), Some(10), Some(90), Some(0)]
        );
        assert_eq!(settle(Some(100), &mut parts, (2, 91)), (0, false));
        assert_eq!(
            settle(Some(200), &mut parts, (0, 20)),
            (1, true),
            "added quota is allocated in one step"
        );
        assert_eq!(settle(None, &mut parts, (0, u64::MAX)), (1, true));
        assert_eq!(parts.map(|part| part.share), [None; 4]);
    }

    #[test]
    fn over_quota_bucket_rejects_writes_until_usage_drops() {
        let mut parts = [GroupQuota {
            used: 60,
            share: None,
        }; 2];
        assert_eq!(settle(Some(100), &mut parts, (0, 0)), (1, true));
        assert_eq!(settle(Some(100), &mut parts, (0, 1)), (0, false));
        parts[1].used = 30;
        assert_eq!(parts.map(|part| part.share), [Some(0); 2]);
        assert_eq!(settle(Some(100), &mut parts, (1, 10)), (1, true));
        assert_eq!(parts.map(|part| part.share), [Some(60), Some(40)]);
    }

    #[derive(Clone, Debug)]
    enum Event {
        Store(usize, u64),
        Remove(usize, u64),
        Quota(u64),
        /// An allocation, with a concurrent write before each of its steps.
        Allocate(usize, u64, Vec<(usize, u64)>),
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let (group, bytes) = (0..3usize, 0..60u64);
        let event = prop_oneof![
            4 => (group.clone(), bytes.clone()).prop_map(|(group, bytes)| Event::Store(group, bytes)),
            2 => (group.clone(), bytes.clone()).prop_map(|(group, bytes)| Event::Remove(group, bytes)),
            1 => (50..200u64).prop_map(Event::Quota),
            4 => (group.clone(), bytes.clone(), prop::collection::vec((group, bytes), 0..6))
                .prop_map(|(group, bytes, between)| Event::Allocate(group, bytes, between)),
        ];
        prop::collection::vec(event, 1..60)
    }

    /// Applies a write as the state machine does.
    fn store(parts: &mut [GroupQuota], group: usize, bytes: u64) {
        let part = &mut parts[group];
        if part.share.is_none_or(|share| part.used + bytes <= share) {
            part.used += bytes;
        }
    }

    proptest! {
        #[test]
        fn the_groups_never_take_more_than_the_quota(events in events()) {
            let (mut quota, mut parts) = (100, [GroupQuota::default(); 3]);
            settle(Some(quota), &mut parts, (0, 0));
            for event in events {
                let before = sum(parts.iter().map(|part| part.used));
                match event {
                    Event::Store(group, bytes) => store(&mut parts, group, bytes),
                    Event::Remove(group, bytes) => parts[group].used = parts[group].used.saturating_sub(bytes),
                    Event::Quota(new) => {
                        quota = new;
                        settle(Some(quota), &mut parts, (0, 0));
                    }
                    Event::Allocate(group, need, between) => {
                        for (of, bytes) in between {
                            let seen = parts;
                            store(&mut parts, of, bytes);
                            if let Step::Allocate(shares) = next_step(Some(quota), &seen, (group, need)) {
                                parts.iter_mut().zip(shares).for_each(|(part, share)| part.share = share);
                            }
                        }
                        let used = sum(parts.iter().map(|part| part.used));
                        let (_, has_room) = settle(Some(quota), &mut parts, (group, need));
                        prop_assert_eq!(has_room, need == 0 || used + need <= quota);
                        if has_room && need > 0 {
                            store(&mut parts, group, need);
                            prop_assert_eq!(sum(parts.iter().map(|part| part.used)), used + need);
                        }
                    }
                }
                let used = sum(parts.iter().map(|part| part.used));
                prop_assert!(used <= quota.max(before), "{} of {}: {:?}", used, quota, parts);
                prop_assert!(sum(parts.iter().map(capacity)) <= quota.max(used), "{:?}", parts);
            }
        }
    }
}
