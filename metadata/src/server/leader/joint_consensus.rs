//! Completes interrupted membership changes.
//!
//! A membership change has two steps. The first enters joint consensus, in which a group needs a
//! majority of both the old and the new voters. The second leaves joint consensus.
//!
//! Normally the task that started the change takes the second step as soon as the first is
//! committed. If that task or the leader fails in between, the group stays in joint consensus and
//! keeps depending on the replicas that were to be removed. This module then makes the group's
//! leader take the second step.

use crate::raft::RaftGroup;
use crate::raft_types::LogId;
use crate::server::ReplicaCore;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::{MetaGroupId, Scaled};
use tokio::sync::Mutex;

/// Time allowed for the task that started a membership change to take the second step. This
/// includes retrying with a new leader.
const SECOND_STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// For each group in joint consensus, the log id of the joint configuration and when it was first
/// seen.
#[derive(Default)]
pub(in crate::server) struct JointConsensusMonitor(BTreeMap<u16, (LogId, Instant)>);

impl JointConsensusMonitor {
    /// For each group that has been in joint consensus for too long, spawns a task that takes the
    /// second step. Does not block.
    pub(in crate::server) fn poll(&mut self, core: &Arc<ReplicaCore>, now: Instant) {
        for group in core.groups.iter() {
            let Some((log_id, _)) = committed_joint_config(&group) else {
                self.0.remove(&group.id.0);
                continue;
            };
            let log_id_and_first_seen = self.0.entry(group.id.0).or_insert((log_id, now));
            if log_id_and_first_seen.0 != log_id {
                *log_id_and_first_seen = (log_id, now);
            }
            if now.duration_since(log_id_and_first_seen.1) > SECOND_STEP_TIMEOUT.scaled() {
                *log_id_and_first_seen = (log_id, now);
                tokio::spawn(complete_membership_change(Arc::clone(core), group.id));
            }
        }
    }
}

/// Makes the group leave joint consensus, and returns whether that succeeded. Does nothing while
/// another membership change is running, because that change will replace the joint configuration
/// itself.
async fn complete_membership_change(core: Arc<ReplicaCore>, group_id: MetaGroupId) -> bool {
    let membership_lock_attempt = core
        .membership_locks
        .get(usize::from(group_id.0))
        .map(Mutex::try_lock);
    let (Some(group), Some(Ok(_guard))) = (core.hosted_group(group_id.0), membership_lock_attempt)
    else {
        return false;
    };
    let Some((_, voters)) = committed_joint_config(&group) else {
        return false;
    };
    tracing::warn!(group = %group.id, ?voters, "completing an interrupted membership change of a metadata group");
    group.raft.change_membership(voters, false).await.is_ok()
}

/// If the group is in a committed joint configuration, returns that configuration's log id and new
/// voters.
///
/// Returns `None` unless this replica is the leader, and has recently been acknowledged by
/// majorities of both the old and the new voters. Without those majorities, the operator may still
/// choose to roll the change back.
fn committed_joint_config(group: &RaftGroup) -> Option<(LogId, BTreeSet<u64>)> {
    if !group.has_quorum() {
        return None;
    }
    let metrics = group.raft.metrics();
    let metrics = metrics.borrow();
    let log_id = (*metrics.membership_config.log_id())
        .filter(|log_id| metrics.last_applied >= Some(*log_id))?;
    match &metrics.membership_config.membership().get_joint_config()[..] {
        [_, .., new_voters] => Some((log_id, new_voters.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::RequestError;
    use crate::server::MetadataServer;
    use crate::server::testing::{POLL_INTERVAL, TIMEOUT, free_address, start_test_replica};
    use futures::FutureExt;
    use openraft::ServerState;
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_metadata_client::api::ClusterEnvelope;
    use tokio::time::{sleep, timeout};

    /// Starts removing the current leader, but stops after entering joint consensus. Returns the
    /// leader and the other replica.
    async fn start_leader_removal(
        [first_replica, second_replica]: [&MetadataServer; 2],
    ) -> [&MetadataServer; 2] {
        loop {
            for [leader, other] in [
                [first_replica, second_replica],
                [second_replica, first_replica],
            ] {
                let raft = &leader.core.cluster_group().raft;
                let is_ready = {
                    let metrics = raft.metrics();
                    let metrics = metrics.borrow();
                    let membership_log_id = *metrics.membership_config.log_id();
                    metrics.state == ServerState::Leader
                        && membership_log_id.is_some()
                        && metrics.last_applied >= membership_log_id
                };
                if is_ready {
                    // Submit the change without waiting for it.
                    let _ = raft
                        .change_membership(BTreeSet::from([other.core.id]), false)
                        .now_or_never();
                    let is_joint = |metrics: &openraft::RaftMetrics<_, _>| {
                        metrics
                            .membership_config
                            .membership()
                            .get_joint_config()
                            .len()
                            == 2
                    };
                    let is_joint_or_deposed = |metrics: &openraft::RaftMetrics<_, _>| {
                        is_joint(metrics) || metrics.state != ServerState::Leader
                    };
                    let metrics = raft
                        .wait(Some(TIMEOUT))
                        .metrics(is_joint_or_deposed, "the first step")
                        .await
                        .unwrap();
                    if is_joint(&metrics) {
                        return [leader, other];
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn interrupted_leader_removal_is_completed_and_reported() {
        let dir = tempfile::tempdir().unwrap();
        let replica_addresses = BTreeMap::from([(1, free_address()), (2, free_address())]);
        let (first_replica, second_replica) = futures::join!(
            start_test_replica(1, &replica_addresses, dir.path()),
            start_test_replica(2, &replica_addresses, dir.path())
        );
        let [removed_replica, remaining_replica] = timeout(
            TIMEOUT,
            start_leader_removal([&first_replica, &second_replica]),
        )
        .await
        .unwrap();

        // The change is not completed while an operator holds the membership lock.
        let guard = removed_replica.core.membership_locks[0].lock().await;
        assert!(
            !complete_membership_change(Arc::clone(&removed_replica.core), MetaGroupId(0)).await
        );
        drop(guard);

        let poll_until_completed = async {
            let mut monitors = [
                JointConsensusMonitor::default(),
                JointConsensusMonitor::default(),
            ];
            let current_voter_sets = || {
                let metrics = remaining_replica.core.cluster_group().raft.metrics();
                metrics
                    .borrow()
                    .membership_config
                    .membership()
                    .get_joint_config()
                    .clone()
            };
            while current_voter_sets() != [BTreeSet::from([remaining_replica.core.id])] {
                for (server, monitor) in [removed_replica, remaining_replica]
                    .into_iter()
                    .zip(&mut monitors)
                {
                    monitor.poll(&server.core, Instant::now());
                    monitor.poll(
                        &server.core,
                        Instant::now() + 2 * SECOND_STEP_TIMEOUT.scaled(),
                    );
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        // Every command gets a response, including those in flight while the leader steps down.
        let commit_until_redirected = async {
            let command = ClusterCommand::RemoveUser {
                access_key: "nobody".to_owned(),
            };
            let envelope_bytes = ClusterEnvelope { id: None, command }.encode();
            loop {
                let outcome = removed_replica
                    .core
                    .cluster_group()
                    .commit_and_wait(envelope_bytes.clone())
                    .await;
                if let Err(RequestError::NotLeader(leader_id_and_address)) = outcome {
                    return leader_id_and_address.map(|(leader_id, _)| leader_id);
                }
            }
        };
        let redirect_leader_id = timeout(TIMEOUT, async {
            futures::join!(poll_until_completed, commit_until_redirected).1
        })
        .await
        .unwrap();
        assert_ne!(redirect_leader_id, Some(removed_replica.core.id));
        let wait_for_step_down = async {
            while removed_replica.core.is_leader(0) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(TIMEOUT, wait_for_step_down).await.unwrap();
        futures::join!(first_replica.shutdown(), second_replica.shutdown());
    }
}
