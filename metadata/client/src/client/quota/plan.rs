//! Plans the distribution of a byte or object quota among the metadata Raft groups that store
//! objects, one step at a time. Each group enforces its own share of the quota.
//!
//! A group's capacity is the greater of its share and its usage. Invariant: the capacities add up
//! to at most the quota, unless the usage alone already exceeds it.
//!
//! Moving quota between groups therefore takes two steps. The first step lowers shares. The caller
//! then reads the usage again, because a group may have accepted more writes in the meantime. The
//! second step hands out only the capacity that was actually freed.

/// One group's usage and share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct UsageAndShare {
    pub(super) used: u64,
    /// The maximum number of objects or bytes that the group may store; `None` means no limit.
    pub(super) share: Option<u64>,
}

/// The next step of an allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum AllocationStep {
    /// The shares need no change.
    Settled,
    /// Set these shares, and then read the usage again.
    SetShares(Vec<Option<u64>>),
    /// The unused quota is smaller than the requested amount.
    InsufficientQuota,
}

fn saturating_sum(values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, u64::saturating_add)
}

/// Returns the next step towards a state in which one group can store `requested_amount` more
/// objects or bytes. `requesting_group_index` is that group's position in `group_quotas`.
pub(super) fn next_step(
    quota: Option<u64>,
    group_quotas: &[UsageAndShare],
    (requesting_group_index, requested_amount): (usize, u64),
) -> AllocationStep {
    let Some(quota) = quota else {
        let is_unlimited = group_quotas
            .iter()
            .all(|group_quota| group_quota.share.is_none());
        return if is_unlimited {
            AllocationStep::Settled
        } else {
            AllocationStep::SetShares(vec![None; group_quotas.len()])
        };
    };
    let unused_quota = quota.saturating_sub(saturating_sum(
        group_quotas.iter().map(|group_quota| group_quota.used),
    ));
    if requested_amount > unused_quota {
        return AllocationStep::InsufficientQuota;
    }
    let group_count = group_quotas.len().max(1) as u64;
    let all_groups_have_shares = group_quotas
        .iter()
        .all(|group_quota| group_quota.share.is_some());
    let capacity_of =
        |group_quota: &UsageAndShare| group_quota.share.unwrap_or(0).max(group_quota.used);
    let unallocated_quota = quota
        .checked_sub(saturating_sum(group_quotas.iter().map(capacity_of)))
        .filter(|_| all_groups_have_shares);
    let requesting_group_headroom = group_quotas
        .get(requesting_group_index)
        .map_or(u64::MAX, |group_quota| {
            capacity_of(group_quota) - group_quota.used
        });
    let shortfall = requested_amount.saturating_sub(requesting_group_headroom);
    let set_shares_step = |share_for: &dyn Fn(usize, &UsageAndShare) -> u64| {
        AllocationStep::SetShares(
            group_quotas
                .iter()
                .enumerate()
                .map(|(index, group_quota)| Some(share_for(index, group_quota)))
                .collect(),
        )
    };
    match unallocated_quota {
        Some(_) if shortfall == 0 => AllocationStep::Settled,
        Some(unallocated_quota) if shortfall <= unallocated_quota => {
            let extra_per_group = (unallocated_quota - shortfall) / group_count;
            let remainder = (unallocated_quota - shortfall) % group_count;
            set_shares_step(&|index, group_quota| {
                capacity_of(group_quota)
                    + extra_per_group
                    + if index == requesting_group_index {
                        shortfall + remainder
                    } else {
                        0
                    }
            })
        }
        // The quota is used up, so no group may store more.
        None if unused_quota == 0
            && group_quotas
                .iter()
                .all(|group_quota| group_quota.share == Some(0)) =>
        {
            AllocationStep::Settled
        }
        None if unused_quota == 0 => set_shares_step(&|_, _| 0),
        _ => {
            let extra_per_group = (unused_quota - requested_amount) / group_count;
            set_shares_step(&|index, group_quota| {
                let desired_share = group_quota.used
                    + extra_per_group
                    + if index == requesting_group_index {
                        requested_amount
                    } else {
                        0
                    };
                group_quota
                    .share
                    .map_or(desired_share, |share| share.min(desired_share))
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn capacity(group_quota: &UsageAndShare) -> u64 {
        group_quota
            .share
            .map_or(u64::MAX, |share| share.max(group_quota.used))
    }

    /// Applies steps without concurrent writes. `request` is a group's index and the amount that it
    /// needs. Returns the number of steps, and whether the request was satisfied.
    fn run_until_settled(
        quota: Option<u64>,
        group_quotas: &mut [UsageAndShare],
        request: (usize, u64),
    ) -> (usize, bool) {
        for step_count in 0..5 {
            match next_step(quota, group_quotas, request) {
                AllocationStep::Settled => return (step_count, true),
                AllocationStep::InsufficientQuota => return (step_count, false),
                AllocationStep::SetShares(shares) => {
                    group_quotas
                        .iter_mut()
                        .zip(shares)
                        .for_each(|(group_quota, share)| group_quota.share = share);
                }
            }
        }
        panic!("the allocation does not converge: {group_quotas:?}");
    }

    #[test]
    fn one_group_can_get_all_remaining_quota() {
        let mut group_quotas = [UsageAndShare::default(); 4];
        assert_eq!(
            run_until_settled(Some(100), &mut group_quotas, (0, 0)),
            (1, true)
        );
        assert_eq!(group_quotas.map(|part| part.share), [Some(25); 4]);
        group_quotas[1].used = 10;
        assert_eq!(
            run_until_settled(Some(100), &mut group_quotas, (2, 90)),
            (2, true),
            "expected two steps, because the other groups' shares must be lowered first"
        );
        assert_eq!(
            group_quotas.map(|part| part.share),
            [Some(0), Some(10), Some(90), Some(0)]
        );
        assert_eq!(
            run_until_settled(Some(100), &mut group_quotas, (2, 91)),
            (0, false)
        );
        assert_eq!(
            run_until_settled(Some(200), &mut group_quotas, (0, 20)),
            (1, true),
            "a raised quota should be allocated in one step"
        );
        assert_eq!(
            run_until_settled(None, &mut group_quotas, (0, u64::MAX)),
            (1, true)
        );
        assert_eq!(group_quotas.map(|part| part.share), [None; 4]);
    }

    #[test]
    fn over_quota_bucket_rejects_writes_until_usage_drops() {
        let mut group_quotas = [UsageAndShare {
            used: 60,
            share: None,
        }; 2];
        assert_eq!(
            run_until_settled(Some(100), &mut group_quotas, (0, 0)),
            (1, true)
        );
        assert_eq!(
            run_until_settled(Some(100), &mut group_quotas, (0, 1)),
            (0, false)
        );
        group_quotas[1].used = 30;
        assert_eq!(group_quotas.map(|part| part.share), [Some(0); 2]);
        assert_eq!(
            run_until_settled(Some(100), &mut group_quotas, (1, 10)),
            (1, true)
        );
        assert_eq!(group_quotas.map(|part| part.share), [Some(60), Some(40)]);
    }

    #[derive(Clone, Debug)]
    enum QuotaAction {
        Store(usize, u64),
        Remove(usize, u64),
        SetQuota(u64),
        /// Allocates bytes to a group. Holds the group's index, the byte count, and the concurrent
        /// writes. One concurrent write races with each allocation step.
        Allocate(usize, u64, Vec<(usize, u64)>),
    }

    fn arbitrary_actions() -> impl Strategy<Value = Vec<QuotaAction>> {
        let group = 0..3usize;
        let bytes = 0..60u64;
        let action = prop_oneof![
            4 => (group.clone(), bytes.clone()).prop_map(|(group, bytes)| QuotaAction::Store(group, bytes)),
            2 => (group.clone(), bytes.clone()).prop_map(|(group, bytes)| QuotaAction::Remove(group, bytes)),
            1 => (50..200u64).prop_map(QuotaAction::SetQuota),
            4 => (group.clone(), bytes.clone(), prop::collection::vec((group, bytes), 0..6))
                .prop_map(|(group, bytes, concurrent_writes)| QuotaAction::Allocate(group, bytes, concurrent_writes)),
        ];
        prop::collection::vec(action, 1..60)
    }

    /// Applies a write only if it fits into the group's share, as the metadata service does.
    fn write_if_within_share(group_quotas: &mut [UsageAndShare], group_index: usize, bytes: u64) {
        let group_quota = &mut group_quotas[group_index];
        if group_quota
            .share
            .is_none_or(|share| group_quota.used + bytes <= share)
        {
            group_quota.used += bytes;
        }
    }

    proptest! {
        #[test]
        fn total_usage_never_exceeds_quota(arbitrary_actions in arbitrary_actions()) {
            let mut quota = 100;
            let mut quotas_by_group = [UsageAndShare::default(); 3];
            run_until_settled(Some(quota), &mut quotas_by_group, (0, 0));
            for event in arbitrary_actions {
                let used_before = saturating_sum(quotas_by_group.iter().map(|part| part.used));
                match event {
                    QuotaAction::Store(group, bytes) => write_if_within_share(&mut quotas_by_group, group, bytes),
                    QuotaAction::Remove(group, bytes) => quotas_by_group[group].used = quotas_by_group[group].used.saturating_sub(bytes),
                    QuotaAction::SetQuota(new_quota) => {
                        quota = new_quota;
                        run_until_settled(Some(quota), &mut quotas_by_group, (0, 0));
                    }
                    QuotaAction::Allocate(group, needed_bytes, concurrent_writes) => {
                        for (writing_group, bytes) in concurrent_writes {
                            let snapshot = quotas_by_group;
                            write_if_within_share(&mut quotas_by_group, writing_group, bytes);
                            if let AllocationStep::SetShares(shares) = next_step(Some(quota), &snapshot, (group, needed_bytes)) {
                                quotas_by_group.iter_mut().zip(shares).for_each(|(part, share)| part.share = share);
                            }
                        }
                        let used = saturating_sum(quotas_by_group.iter().map(|part| part.used));
                        let (_, has_capacity) = run_until_settled(Some(quota), &mut quotas_by_group, (group, needed_bytes));
                        prop_assert_eq!(has_capacity, needed_bytes == 0 || used + needed_bytes <= quota);
                        if has_capacity && needed_bytes > 0 {
                            write_if_within_share(&mut quotas_by_group, group, needed_bytes);
                            prop_assert_eq!(saturating_sum(quotas_by_group.iter().map(|part| part.used)), used + needed_bytes);
                        }
                    }
                }
                let used = saturating_sum(quotas_by_group.iter().map(|part| part.used));
                prop_assert!(used <= quota.max(used_before), "{} of {}: {:?}", used, quota, quotas_by_group);
                prop_assert!(saturating_sum(quotas_by_group.iter().map(capacity)) <= quota.max(used), "{:?}", quotas_by_group);
            }
        }
    }
}
