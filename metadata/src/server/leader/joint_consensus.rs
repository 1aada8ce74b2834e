//! Changes of voters that were cut off halfway.
//!
//! Between two sets of voters a group needs a majority of each. Whoever asked for the change takes the second step as soon as the first is
//! committed; but when it or the leader is lost between the two, nobody does, and the group goes on to need replicas that were removed. Its
//! leader takes the step then.

use crate::raft::Group;
use crate::raft_types::LogId;
use crate::server::Core;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_types::{MetaGroupId, Scaled};
use tokio::sync::Mutex;

/// Whoever asked for a change takes its second step within this, or has asked the next leader.
const SECOND_STEP_WITHIN: Duration = Duration::from_secs(10);

/// By group: the first step that waits for its second, and since when.
#[derive(Default)]
pub(in crate::server) struct JointConsensus(BTreeMap<u16, (LogId, Instant)>);

impl JointConsensus {
    /// Has the second step taken where it is overdue; waits for nothing.
    pub(in crate::server) fn look(&mut self, core: &Arc<Core>, now: Instant) {
        for group in core.groups.iter() {
            let Some((step, _)) = first_step(&group) else {
                self.0.remove(&group.id.0);
                continue;
            };
            let seen = self.0.entry(group.id.0).or_insert((step, now));
            if seen.0 != step {
                *seen = (step, now);
            }
            if now.duration_since(seen.1) > SECOND_STEP_WITHIN.scaled() {
                *seen = (step, now);
                tokio::spawn(complete(Arc::clone(core), group.id));
            }
        }
    }
}

/// Takes the second step, unless somebody is changing the voters just now: that change begins with what it finds. Whether it was taken.
async fn complete(core: Arc<Core>, group: MetaGroupId) -> bool {
    let turn = core.voters_change.get(usize::from(group.0)).map(Mutex::try_lock);
    let (Some(group), Some(Ok(_turn))) = (core.group(group.0), turn) else { return false };
    let Some((_, voters)) = first_step(&group) else { return false };
    tracing::warn!(group = %group.id, ?voters, "a change of the voters was cut off halfway: it is completed");
    group.raft.change_membership(voters, false).await.is_ok()
}

/// The committed first step of a change, and its new voters, where this replica leads. Without a majority of both sets the operator has the choice
/// to go back.
fn first_step(group: &Group) -> Option<(LogId, BTreeSet<u64>)> {
    if !group.is_followed() {
        return None;
    }
    let metrics = group.raft.metrics();
    let metrics = metrics.borrow();
    let step = (*metrics.membership_config.log_id()).filter(|step| metrics.last_applied >= Some(*step))?;
    match &metrics.membership_config.membership().get_joint_config()[..] {
        [_, .., voters] => Some((step, voters.clone())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Failure;
    use crate::server::MetadataServer;
    use crate::server::testing::{PATIENCE, PAUSE, free_address, start};
    use futures::FutureExt;
    use openraft::ServerState;
    use tenfour_metadata_client::api::ClusterCommand;
    use tenfour_metadata_client::api::ClusterEnvelope;
    use tokio::time::{sleep, timeout};

    /// Takes the first step of the removal of whoever leads, and not the second. Returns it and the other one.
    async fn half_remove_the_leader([one, other]: [&MetadataServer; 2]) -> [&MetadataServer; 2] {
        loop {
            for [leader, other] in [[one, other], [other, one]] {
                let raft = &leader.core.cluster_group().raft;
                let is_ready = {
                    let metrics = raft.metrics();
                    let metrics = metrics.borrow();
                    let membership = *metrics.membership_config.log_id();
                    metrics.state == ServerState::Leader
                        && membership.is_some()
                        && metrics.last_applied >= membership
                };
                if is_ready {
                    // Asked for, and not waited for.
                    let _ = raft.change_membership(BTreeSet::from([other.core.id]), false).now_or_never();
                    let is_joint = |metrics: &openraft::RaftMetrics<_, _>| {
                        metrics.membership_config.membership().get_joint_config().len() == 2
                    };
                    let is_over = |metrics: &openraft::RaftMetrics<_, _>| {
                        is_joint(metrics) || metrics.state != ServerState::Leader
                    };
                    let metrics = raft.wait(Some(PATIENCE)).metrics(is_over, "the first step").await.unwrap();
                    if is_joint(&metrics) {
                        return [leader, other];
                    }
                }
            }
            sleep(PAUSE).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_whose_removal_was_cut_off_halfway_goes_and_says_so() {
        let folder = tempfile::tempdir().unwrap();
        let peers = BTreeMap::from([(1, free_address()), (2, free_address())]);
        let (one, two) = futures::join!(start(1, &peers, folder.path()), start(2, &peers, folder.path()));
        let [removed, left] = timeout(PATIENCE, half_remove_the_leader([&one, &two])).await.unwrap();

        // Not while an operator changes them.
        let turn = removed.core.voters_change[0].lock().await;
        assert!(!complete(Arc::clone(&removed.core), MetaGroupId(0)).await);
        drop(turn);

        let completed = async {
            let mut watches = [JointConsensus::default(), JointConsensus::default()];
            let voters = || {
                let metrics = left.core.cluster_group().raft.metrics();
                metrics.borrow().membership_config.membership().get_joint_config().clone()
            };
            while voters() != [BTreeSet::from([left.core.id])] {
                for (server, halfway) in [removed, left].into_iter().zip(&mut watches) {
                    halfway.look(&server.core, Instant::now());
                    halfway.look(&server.core, Instant::now() + 2 * SECOND_STEP_WITHIN.scaled());
                }
                sleep(PAUSE).await;
            }
        };
        // Each command is answered, also what is under way while it goes.
        let told = async {
            let command = ClusterCommand::RemoveUser { access_key: "nobody".to_owned() };
            let envelope = postcard::to_stdvec(&ClusterEnvelope { id: None, command }).unwrap();
            loop {
                let outcome = removed.core.cluster_group().commit_here(envelope.clone().into()).await;
                if let Err(Failure::NotLeader(leader)) = outcome {
                    return leader.map(|(leader, _)| leader);
                }
            }
        };
        let told = timeout(PATIENCE, async { futures::join!(completed, told).1 }).await.unwrap();
        assert_ne!(told, Some(removed.core.id));
        let gone = async {
            while removed.core.leads(0) {
                sleep(PAUSE).await;
            }
        };
        timeout(PATIENCE, gone).await.unwrap();
        futures::join!(one.shutdown(), two.shutdown());
    }
}
