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
    let mut previous_status = None;
    loop {
        let status = running_replicas(config).await;
        readiness.set(match &status {
            Some(status) => check_caught_up(
                status,
                previous_status.as_ref().unwrap_or(status),
                own_address,
            ),
            None => Err(NotReady::NoReplicas),
        });
        previous_status = status;
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Under load a follower is always a few entries behind, so it counts as caught up once it has
/// applied everything that its leader had applied in `previous_status`, the result of the previous
/// poll.
fn check_caught_up(
    status: &MetadataStatus,
    previous_status: &MetadataStatus,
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
            .any(|(_, other_replica)| other_replica.replica == *voter)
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
        let previous_view = previous_status
            .leader(*group)
            .and_then(|_| previous_status.group(*group))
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
    fn status(applied_indexes: &[(u64, u64)], group_1_voters: &[u64]) -> MetadataStatus {
        let replica_status = |&(id, applied_index): &(u64, u64)| {
            let group_status = |group, voters: &[u64]| GroupStatus {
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
                    groups: vec![group_status(0, &[1, 2, 3]), group_status(1, group_1_voters)],
                },
            )
        };
        MetadataStatus {
            replicas: applied_indexes.iter().map(replica_status).collect(),
            unreachable: Vec::new(),
        }
    }

    #[test]
    fn follower_is_ready_at_leaders_previous_index() {
        let previous_status = status(&[(1, 100), (2, 10)], &[1, 2, 3]);
        let is_ready = |applied_index| {
            check_caught_up(
                &status(&[(1, 150), (2, applied_index)], &[1, 2, 3]),
                &previous_status,
                &address(2),
            )
            .is_ok()
        };
        assert_eq!([10, 99, 100, 150].map(is_ready), [false, false, true, true]);
    }

    #[test]
    fn replica_without_a_leader_or_a_vote_is_not_ready() {
        let is_ready =
            |status: MetadataStatus, id| check_caught_up(&status, &status, &address(id)).is_ok();
        let replicas = [(1, 9), (2, 9), (3, 9), (4, 9)];
        assert!(
            !is_ready(status(&replicas[1..3], &[1, 2, 3]), 2),
            "the leader is gone"
        );
        assert!(!is_ready(status(&replicas, &[1, 2, 3]), 4), "not a member");
        assert!(
            !is_ready(status(&replicas[..3], &[1, 2, 7]), 3),
            "still replacing replica 7"
        );
        assert!(
            is_ready(status(&replicas, &[1, 2, 4]), 3),
            "group 1 is on other replicas"
        );
    }
}
