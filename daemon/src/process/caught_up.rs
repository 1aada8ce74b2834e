//! Decides whether a metadata replica has caught up with the leaders of its groups.

use super::readiness::{NotReady, Readiness};
use std::convert::Infallible;
use std::time::Duration;
use tenfour_metadata::restore::running_replicas;
use tenfour_metadata_client::{GroupStatus, MetadataConfig, MetadataStatus};
use tenfour_types::{HostPort, MetaGroupId, Scaled};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps `readiness` up to date for this replica. The replica is identified by address, since its
/// id changes when it replaces a lost store.
pub(super) async fn monitor(
    config: &MetadataConfig,
    own_address: &HostPort,
    readiness: &Readiness,
) -> Infallible {
    let mut previous = None;
    loop {
        let status = running_replicas(config).await;
        readiness.set(match &status {
            Some(status) => check(status, previous.as_ref().unwrap_or(status), own_address),
            None => Err(NotReady::NoReplicas),
        });
        previous = status;
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Under load a follower is always a few entries behind, so it counts as caught up once it has
/// applied everything that its leader had applied in `previous_status`, the result of the previous
/// poll.
fn check(
    status: &MetadataStatus,
    previous: &MetadataStatus,
    own_address: &HostPort,
) -> Result<(), NotReady> {
    let entry = status
        .replicas
        .iter()
        .find(|(address, _)| address == own_address);
    let (_, replica) = entry.ok_or_else(|| NotReady::NotResponding(own_address.clone()))?;
    let id = replica.replica;
    let is_responding = |voter: &u64| {
        status
            .replicas
            .iter()
            .any(|(_, other)| other.replica == *voter)
    };
    for leader_view in status.groups() {
        let GroupStatus {
            group,
            voters,
            learners,
            ..
        } = leader_view;
        let is_member = voters.contains(&id) || learners.contains(&id);
        // A group need not include this replica. However, an unresponsive voter may be this
        // replica's own lost store, which it is about to replace.
        if !voters.contains(&id)
            && (!voters.iter().all(is_responding) || (!is_member && *group == MetaGroupId(0)))
        {
            return Err(NotReady::NotVoter(group.0));
        }
        if !is_member {
            continue;
        }
        let leader = status.leader(*group).ok_or(NotReady::NoLeader(group.0))?;
        let own_view = replica
            .groups
            .iter()
            .find(|view| view.group == *group && view.leader == Some(leader));
        let own_view = own_view.ok_or(NotReady::NotFollowing(group.0))?;
        let previous_view = previous
            .leader(*group)
            .and_then(|_| previous.group(*group))
            .unwrap_or(leader_view);
        if own_view.applied_index < previous_view.applied_index.min(leader_view.applied_index) {
            let lag = leader_view.applied_index - own_view.applied_index;
            return Err(NotReady::Behind {
                group: group.0,
                entries: lag,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::ReplicaStatus;

    fn address(id: u64) -> HostPort {
        ([127, 0, 0, 1], id as u16).into()
    }

    /// Builds the status of replicas with the given ids and applied indexes. Replica 1 leads both
    /// groups; `group_1_voters` vote in group 1.
    fn status(applied: &[(u64, u64)], index_voters: &[u64]) -> MetadataStatus {
        let replica = |&(id, applied_index): &(u64, u64)| {
            let view = |group, voters: &[u64]| GroupStatus {
                group: MetaGroupId(group),
                leader: Some(1),
                term: 1,
                voters: voters.to_vec(),
                learners: Vec::new(),
                last_log_index: applied_index,
                applied_index,
                purged_index: 0,
            };
            (
                address(id),
                ReplicaStatus {
                    replica: id,
                    groups: vec![view(0, &[1, 2, 3]), view(1, index_voters)],
                },
            )
        };
        MetadataStatus {
            replicas: applied.iter().map(replica).collect(),
            unreachable: Vec::new(),
        }
    }

    #[test]
    fn follower_is_ready_at_leaders_previous_index() {
        let previous = status(&[(1, 100), (2, 10)], &[1, 2, 3]);
        let is_ready = |applied| {
            check(
                &status(&[(1, 150), (2, applied)], &[1, 2, 3]),
                &previous,
                &address(2),
            )
            .is_ok()
        };
        assert_eq!([10, 99, 100, 150].map(is_ready), [false, false, true, true]);
    }

    #[test]
    fn replica_without_a_leader_or_a_vote_is_not_ready() {
        let is_ready = |status: MetadataStatus, id| check(&status, &status, &address(id)).is_ok();
        let all = [(1, 9), (2, 9), (3, 9), (4, 9)];
        assert!(
            !is_ready(status(&all[1..3], &[1, 2, 3]), 2),
            "the leader is gone"
        );
        assert!(!is_ready(status(&all, &[1, 2, 3]), 4), "not a member");
        assert!(
            !is_ready(status(&all[..3], &[1, 2, 7]), 3),
            "still replacing replica 7"
        );
        assert!(
            is_ready(status(&all, &[1, 2, 4]), 3),
            "group 1 is on other replicas"
        );
    }
}
