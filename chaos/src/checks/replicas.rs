//! Checks the metadata replicas (invariant I8 in `docs/TESTING.md`). In each Raft group:
//!
//! - no term has two leaders;
//! - a replica resumes voting soon after a fault;
//! - all replicas have the same state at the same log index.
//!
//! The first two properties are checked by polling every replica during the run. The third is
//! checked once the cluster is idle.

use crate::checks::Violation;
use crate::load::workload::HistoryRecorder;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tenfour_metadata_client::{Metadata, MetadataStatus};
use tenfour_types::{HostPort, MetaGroupId};
use tokio::time::{Instant, sleep};

/// Interval between polls of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for which a replica may be missing from the voters of any group. This is longer
/// than any injected fault.
const VOTING_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout and minimum number of attempts when waiting for idle replicas to reach the same log
/// index. The wait fails only once both limits are reached. A timeout alone is not enough, because
/// a single attempt computes digests of large tables and can be slow.
const CATCH_UP_TIMEOUT_AND_MIN_ATTEMPTS: (Duration, u32) = (Duration::from_secs(20), 4);

/// Records the leader of each metadata group (Raft group) in each term, and the violations seen
/// while polling the replicas.
#[derive(Clone, Debug, Default)]
pub struct ElectionMonitor {
    leader_by_group_and_term: BTreeMap<(MetaGroupId, u64), u64>,
    /// The last time at which all replicas were voting, in µs. It is also reset when a violation is
    /// reported, so that each timeout is reported only once.
    last_all_voting_us: u64,
    pub violations: Vec<Violation>,
}

impl ElectionMonitor {
    /// Returns the number of terms that had a leader, over all groups.
    pub fn term_count(&self) -> usize {
        self.leader_by_group_and_term.len()
    }

    /// Polls a metadata service with `replica_count` replicas until `deadline`.
    pub async fn poll_replicas(
        metadata: Metadata,
        replica_count: usize,
        history_recorder: HistoryRecorder,
        deadline: Instant,
    ) -> Self {
        let mut monitor = Self {
            last_all_voting_us: history_recorder.now_us(),
            ..Self::default()
        };
        while Instant::now() < deadline {
            let status = metadata.status().await;
            if let Ok(status) = &status {
                monitor.record_and_check_leaders(status, history_recorder.now_us());
            }
            let tolerated_failures = status.ok().and_then(|status| status.tolerated_failures());
            monitor.check_voting_timeout(
                tolerated_failures >= Some((replica_count - 1) / 2),
                history_recorder.now_us(),
            );
            sleep(POLL_INTERVAL).await;
        }
        monitor
    }

    fn check_voting_timeout(&mut self, are_all_voting: bool, now_us: u64) {
        let time_without_all_voters =
            Duration::from_micros(now_us.saturating_sub(self.last_all_voting_us));
        if are_all_voting {
            self.last_all_voting_us = now_us;
        } else if time_without_all_voters > VOTING_TIMEOUT {
            let text = format!(
                "timed out after {} s waiting for all metadata replicas to be voters in every \
                 group",
                time_without_all_voters.as_secs()
            );
            self.violations.push(Violation {
                invariant: "I8",
                text,
                at: now_us,
            });
            self.last_all_voting_us = now_us;
        }
    }

    fn record_and_check_leaders(&mut self, status: &MetadataStatus, now_us: u64) {
        for (_, replica_status) in &status.replicas {
            for group_status in &replica_status.groups {
                let Some(leader_id) = group_status.leader_id else {
                    continue;
                };
                let first_leader_id = *self
                    .leader_by_group_and_term
                    .entry((group_status.group, group_status.term))
                    .or_insert(leader_id);
                if first_leader_id != leader_id {
                    let group_id = group_status.group;
                    let term = group_status.term;
                    let text = format!(
                        "{group_id} had two leaders in term {term}: replicas {first_leader_id} and \
                         {leader_id}"
                    );
                    self.violations.push(Violation {
                        invariant: "I8",
                        text,
                        at: now_us,
                    });
                }
            }
        }
    }
}

/// Checks that, for each metadata group, all replicas have the same tables at the same log index.
/// There must be no concurrent writes.
pub async fn compare_replica_states(metadata: &Metadata, replica_count: usize) -> Vec<Violation> {
    let mut violations = Vec::new();
    for group_id in std::iter::once(MetaGroupId(0)).chain(metadata.index_groups()) {
        let started_at = Instant::now();
        let mut attempt_count = 0;
        let problem_text = loop {
            let replica_digests = metadata.table_digests(group_id).await;
            attempt_count += 1;
            match compare_digests(&replica_digests, replica_count) {
                Some(Ok(())) => break None,
                Some(Err(text)) => break Some(format!("{group_id}: {text}")),
                None if started_at.elapsed() > CATCH_UP_TIMEOUT_AND_MIN_ATTEMPTS.0
                    && attempt_count >= CATCH_UP_TIMEOUT_AND_MIN_ATTEMPTS.1 =>
                {
                    let log_indexes: Vec<u64> = replica_digests
                        .iter()
                        .map(|(_, log_index, _)| *log_index)
                        .collect();
                    break Some(format!(
                        "{group_id}: timed out waiting for the {replica_count} metadata replicas to reach the same log index: \
                         {log_indexes:?}"
                    ));
                }
                None => sleep(POLL_INTERVAL).await,
            }
        };
        violations.extend(problem_text.map(|text| Violation::new("I8", text)));
    }
    violations
}

/// Checks that all replicas report the same digest. Each entry of `replica_digests` holds a
/// replica's address, its log index and the digest of its tables. Returns `None` if they cannot be
/// compared yet, because a replica is missing or the log indexes differ.
fn compare_digests(
    replica_digests: &[(HostPort, u64, [u8; 16])],
    replica_count: usize,
) -> Option<Result<(), String>> {
    let log_indexes: BTreeSet<u64> = replica_digests
        .iter()
        .map(|(_, log_index, _)| *log_index)
        .collect();
    if replica_digests.len() < replica_count || log_indexes.len() != 1 {
        return None;
    }
    let distinct_digests: BTreeSet<[u8; 16]> = replica_digests
        .iter()
        .map(|(_, _, digest)| *digest)
        .collect();
    let mismatch_message = || {
        format!(
            "the metadata replicas have diverged: {} different table digests at log index {log_indexes:?}",
            distinct_digests.len()
        )
    };
    Some(if distinct_digests.len() == 1 {
        Ok(())
    } else {
        Err(mismatch_message())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::{GroupStatus, ReplicaStatus};

    fn metadata_status_from(replica_term_leader_triples: &[(u64, u64, u64)]) -> MetadataStatus {
        let make_replica_status = |&(replica_id, term, leader_id): &(u64, u64, u64)| {
            let group_status = GroupStatus {
                group: MetaGroupId(1),
                leader_id: Some(leader_id),
                term,
                voters: vec![1, 2, 3],
                learners: Vec::new(),
                last_log_index: 1,
                applied_index: 1,
                purged_index: 0,
            };
            (
                HostPort::from(([127, 0, 0, 1], 1)),
                ReplicaStatus {
                    replica_id,
                    groups: vec![group_status],
                },
            )
        };
        MetadataStatus {
            replicas: replica_term_leader_triples
                .iter()
                .map(make_replica_status)
                .collect(),
            unreachable_addresses: Vec::new(),
        }
    }

    #[test]
    fn detects_two_leaders_in_one_term_across_samples() {
        let mut monitor = ElectionMonitor::default();
        monitor
            .record_and_check_leaders(&metadata_status_from(&[(1, 4, 1), (2, 4, 1), (3, 3, 2)]), 1);
        monitor.record_and_check_leaders(&metadata_status_from(&[(1, 5, 3), (2, 4, 1)]), 2);
        assert_eq!((monitor.term_count(), monitor.violations.len()), (3, 0));
        monitor.record_and_check_leaders(&metadata_status_from(&[(2, 5, 2)]), 3);
        assert_eq!(monitor.violations.len(), 1);
    }

    #[test]
    fn detects_replica_that_never_votes_again() {
        let mut monitor = ElectionMonitor::default();
        let seconds_and_voting_flags = [
            (1, true),
            (30, false),
            (60, false),
            (61, true),
            (100, false),
            (121, false),
        ];
        for (now_s, are_all_voting) in seconds_and_voting_flags {
            monitor.check_voting_timeout(are_all_voting, now_s * 1_000_000);
            assert_eq!(monitor.violations.len(), 0, "after {now_s} s");
        }
        monitor.check_voting_timeout(false, 122_000_000);
        assert_eq!(monitor.violations.len(), 1);
    }

    #[test]
    fn replica_states_are_compared_only_at_the_same_log_index() {
        let address = |port| HostPort::from(([127, 0, 0, 1], port));
        let matching_digests = [
            (address(1), 9, [1; 16]),
            (address(2), 9, [1; 16]),
            (address(3), 9, [1; 16]),
        ];
        assert_eq!(compare_digests(&matching_digests, 3), Some(Ok(())));
        assert_eq!(compare_digests(&matching_digests[..2], 3), None);
        let [first_digest, second_digest, _] = matching_digests;
        let mut diverged_digests = [first_digest, second_digest, (address(3), 8, [2; 16])];
        assert_eq!(compare_digests(&diverged_digests, 3), None);
        diverged_digests[2].1 = 9;
        assert!(matches!(
            compare_digests(&diverged_digests, 3),
            Some(Err(_))
        ));
    }
}
