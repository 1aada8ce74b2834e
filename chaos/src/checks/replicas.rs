//! What the metadata replicas say of themselves (I8): nobody ever sees two leaders in one term, a replica that was hurt votes again soon, and
//! at the same entry all have the same state.
//!
//! The first two are watched while the cluster runs, by asking every replica again and again; the last is asked when it has calmed down.

use crate::checks::Violation;
use crate::load::workload::Journal;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::{Metadata, MetadataStatus};
use tenfour_types::{HostPort, MetaGroupId};
use tokio::time::{Instant, sleep};

/// How often the replicas are asked who leads.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After so long there was a moment at which all replicas voted in every group: no fault hurts one for longer.
const VOTING_TIMEOUT: Duration = Duration::from_secs(60);
/// Replicas that are asked at rest come to the same entry within this, or when they are asked so often: where each has many rows, it takes long to answer.
const CATCH_UP_LIMIT: (Duration, u32) = (Duration::from_secs(20), 4);

/// Who led which group in which term.
#[derive(Clone, Debug, Default)]
pub struct Elections {
    leaders: BTreeMap<(MetaGroupId, u64), u64>,
    /// When all replicas last voted, µs; counted again once it was too long ago.
    last_all_voting: u64,
    /// What nobody may ever see.
    pub violations: Vec<Violation>,
}

impl Elections {
    /// How many terms had a leader, over all groups.
    pub fn terms(&self) -> usize {
        self.leaders.len()
    }

    /// Looks on until then at a service of so many replicas.
    pub async fn watch(metadata: Metadata, replicas: usize, journal: Journal, end: Instant) -> Self {
        let mut seen = Self { last_all_voting: journal.now(), ..Self::default() };
        while Instant::now() < end {
            let status = metadata.status().await;
            if let Ok(status) = &status {
                seen.observe(status, journal.now());
            }
            let survived = status.ok().and_then(|status| status.tolerated_failures());
            seen.record_voting(survived >= Some((replicas - 1) / 2), journal.now());
            sleep(POLL_INTERVAL).await;
        }
        seen
    }

    fn record_voting(&mut self, all_vote: bool, at: u64) {
        let missing = Duration::from_micros(at.saturating_sub(self.last_all_voting));
        if all_vote {
            self.last_all_voting = at;
        } else if missing > VOTING_TIMEOUT {
            let text = format!(
                "for {} s, there was no moment at which all metadata replicas voted in every group",
                missing.as_secs()
            );
            self.violations.push(Violation { invariant: "I8", text, at });
            self.last_all_voting = at;
        }
    }

    fn observe(&mut self, status: &MetadataStatus, at: u64) {
        for (_, replica) in &status.replicas {
            for view in &replica.groups {
                let Some(leader) = view.leader else { continue };
                let first = *self.leaders.entry((view.group, view.term)).or_insert(leader);
                if first != leader {
                    let (group, term) = (view.group, view.term);
                    let text =
                        format!("{group} had two leaders in term {term}: replicas {first} and {leader}");
                    self.violations.push(Violation { invariant: "I8", text, at });
                }
            }
        }
    }
}

/// Compares the tables of all replicas, group by group, at the same entry. Nothing may write meanwhile.
pub async fn compare(metadata: &Metadata, replicas: usize) -> Vec<Violation> {
    let mut violations = Vec::new();
    for group in std::iter::once(MetaGroupId(0)).chain(metadata.index_groups()) {
        let (started, mut attempts) = (Instant::now(), 0);
        let text = loop {
            let digests = metadata.digests(group).await;
            attempts += 1;
            match compare_digests(&digests, replicas) {
                Some(Ok(())) => break None,
                Some(Err(text)) => break Some(format!("{group}: {text}")),
                None if started.elapsed() > CATCH_UP_LIMIT.0 && attempts >= CATCH_UP_LIMIT.1 => {
                    let indexes: Vec<u64> = digests.iter().map(|(_, index, _)| *index).collect();
                    break Some(format!(
                        "{group}: the {replicas} replicas did not reach the same log entry: {indexes:?}"
                    ));
                }
                None => sleep(POLL_INTERVAL).await,
            }
        };
        violations.extend(text.map(|text| Violation::new("I8", text)));
    }
    violations
}

/// Whether all have the same; nothing when they are at different entries, or not all there.
fn compare_digests(digests: &[(HostPort, u64, [u8; 16])], replicas: usize) -> Option<Result<(), String>> {
    let indexes: BTreeSet<u64> = digests.iter().map(|(_, index, _)| *index).collect();
    if digests.len() < replicas || indexes.len() != 1 {
        return None;
    }
    let states: BTreeSet<[u8; 16]> = digests.iter().map(|(_, _, digest)| *digest).collect();
    let text = || format!("the replicas have {} different states at entry {indexes:?}", states.len());
    Some(if states.len() == 1 { Ok(()) } else { Err(text()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::{GroupStatus, ReplicaStatus};

    fn status(views: &[(u64, u64, u64)]) -> MetadataStatus {
        let replica = |&(replica, term, leader): &(u64, u64, u64)| {
            let group = GroupStatus {
                group: MetaGroupId(1),
                leader: Some(leader),
                term,
                voters: vec![1, 2, 3],
                learners: Vec::new(),
                last_log_index: 1,
                applied_index: 1,
                purged_index: 0,
            };
            (HostPort::from(([127, 0, 0, 1], 1)), ReplicaStatus { replica, groups: vec![group] })
        };
        MetadataStatus { replicas: views.iter().map(replica).collect(), unreachable: Vec::new() }
    }

    #[test]
    fn detects_two_leaders_in_one_term_across_samples() {
        let mut seen = Elections::default();
        seen.observe(&status(&[(1, 4, 1), (2, 4, 1), (3, 3, 2)]), 1);
        seen.observe(&status(&[(1, 5, 3), (2, 4, 1)]), 2);
        assert_eq!((seen.terms(), seen.violations.len()), (3, 0));
        seen.observe(&status(&[(2, 5, 2)]), 3);
        assert_eq!(seen.violations.len(), 1);
    }

    #[test]
    fn detects_replica_that_never_votes_again() {
        let mut seen = Elections::default();
        let votes = [(1, true), (30, false), (60, false), (61, true), (100, false), (121, false)];
        for (second, all_vote) in votes {
            seen.record_voting(all_vote, second * 1_000_000);
            assert_eq!(seen.violations.len(), 0, "after {second} s");
        }
        seen.record_voting(false, 122_000_000);
        assert_eq!(seen.violations.len(), 1);
    }

    #[test]
    fn states_are_compared_at_the_same_entry_only() {
        let at = |port| HostPort::from(([127, 0, 0, 1], port));
        let same = [(at(1), 9, [1; 16]), (at(2), 9, [1; 16]), (at(3), 9, [1; 16])];
        assert_eq!(compare_digests(&same, 3), Some(Ok(())));
        assert_eq!(compare_digests(&same[..2], 3), None);
        let [first, second, _] = same;
        let mut other = [first, second, (at(3), 8, [2; 16])];
        assert_eq!(compare_digests(&other, 3), None);
        other[2].1 = 9;
        assert!(matches!(compare_digests(&other, 3), Some(Err(_))));
    }
}
