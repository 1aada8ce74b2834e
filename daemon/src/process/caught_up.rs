//! Decides whether a metadata replica has caught up with the leaders of its Raft groups. Group 0
//! holds the cluster configuration, and the other groups hold objects.

use super::readiness::{NotReadyReason, Readiness};
use std::convert::Infallible;
use std::time::Duration;
use tenfour_metadata::restore::query_running_replicas;
use tenfour_metadata_client::{GroupStatus, MetadataClientOptions, MetadataStatus};
use tenfour_types::{HostPort, MetaGroupId, Scaled};
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls all metadata replicas forever, and updates `readiness` to show whether the local replica
/// has caught up. The local replica is identified by its address, because it gets a new id when it
/// rejoins after losing its data.
pub(super) async fn monitor_catch_up(
    client_options: &MetadataClientOptions,
    own_address: &HostPort,
    readiness: &Readiness,
) -> Infallible {
    let mut previous_status = None;
    loop {
        let status = query_running_replicas(client_options).await;
        readiness.set(match &status {
            Some(status) => check_caught_up(
                status,
                previous_status.as_ref().unwrap_or(status),
                own_address,
            ),
            None => Err(NotReadyReason::NoReplicas),
        });
        previous_status = status;
        sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Checks that the replica at `own_address` has caught up in each of its groups.
///
/// Under load, a follower is always a few entries behind. It therefore counts as caught up once it
/// has applied what its leader had applied at the previous poll (`previous_status`).
fn check_caught_up(
    status: &MetadataStatus,
    previous_status: &MetadataStatus,
    own_address: &HostPort,
) -> Result<(), NotReadyReason> {
    let own_entry = status
        .replicas
        .iter()
        .find(|(address, _)| address == own_address);
    let (_, own_status) =
        own_entry.ok_or_else(|| NotReadyReason::NotResponding(own_address.clone()))?;
    let own_replica_id = own_status.replica_id;
    let is_responding = |voter_id: &u64| {
        status
            .replicas
            .iter()
            .any(|(_, other_replica)| other_replica.replica_id == *voter_id)
    };
    for leader_status in status.group_statuses() {
        let GroupStatus {
            group,
            voters,
            learners,
            ..
        } = leader_status;
        let is_member = voters.contains(&own_replica_id) || learners.contains(&own_replica_id);
        // Every replica must be a member of group 0, but need not be a member of the other groups.
        //
        // A replica gets a new id after it loses its data. A voter that does not respond may
        // therefore be this replica's old id. In that case, this replica is not ready until it has
        // become a voter itself.
        if !voters.contains(&own_replica_id)
            && (!voters.iter().all(is_responding) || (!is_member && *group == MetaGroupId(0)))
        {
            return Err(NotReadyReason::NotVoter(group.0));
        }
        if !is_member {
            continue;
        }
        let leader_id = status
            .leader_id(*group)
            .ok_or(NotReadyReason::NoLeader(group.0))?;
        let own_group_status = own_status.groups.iter().find(|group_status| {
            group_status.group == *group && group_status.leader_id == Some(leader_id)
        });
        let own_group_status = own_group_status.ok_or(NotReadyReason::NotFollowing(group.0))?;
        let previous_leader_status = previous_status
            .leader_id(*group)
            .and_then(|_| previous_status.group_status(*group))
            .unwrap_or(leader_status);
        if own_group_status.applied_index
            < previous_leader_status
                .applied_index
                .min(leader_status.applied_index)
        {
            let lag_entries = leader_status.applied_index - own_group_status.applied_index;
            return Err(NotReadyReason::Behind {
                group: group.0,
                entries: lag_entries,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::ReplicaStatus;

    fn address(replica_id: u64) -> HostPort {
        ([127, 0, 0, 1], replica_id as u16).into()
    }

    /// Builds the status of groups 0 and 1, both led by replica 1. The voters of group 0 are
    /// replicas 1 to 3. `applied_indexes` holds a (replica id, applied log index) pair for each
    /// responding replica.
    fn mock_status(applied_indexes: &[(u64, u64)], group_1_voters: &[u64]) -> MetadataStatus {
        let replica_status = |&(replica_id, applied_index): &(u64, u64)| {
            let group_status = |group_id, voters: &[u64]| GroupStatus {
                group: MetaGroupId(group_id),
                leader_id: Some(1),
                term: 1,
                voters: voters.to_vec(),
                learners: Vec::new(),
                last_log_index: applied_index,
                applied_index,
                purged_index: 0,
            };
            (
                address(replica_id),
                ReplicaStatus {
                    replica_id,
                    groups: vec![group_status(0, &[1, 2, 3]), group_status(1, group_1_voters)],
                },
            )
        };
        MetadataStatus {
            replicas: applied_indexes.iter().map(replica_status).collect(),
            unreachable_addresses: Vec::new(),
        }
    }

    #[test]
    fn follower_is_ready_at_previous_leader_index() {
        let previous_status = mock_status(&[(1, 100), (2, 10)], &[1, 2, 3]);
        let is_ready = |applied_index| {
            check_caught_up(
                &mock_status(&[(1, 150), (2, applied_index)], &[1, 2, 3]),
                &previous_status,
                &address(2),
            )
            .is_ok()
        };
        assert_eq!([10, 99, 100, 150].map(is_ready), [false, false, true, true]);
    }

    #[test]
    fn replica_is_not_ready_without_leader_or_voter_membership() {
        let is_ready =
            |status: MetadataStatus, id| check_caught_up(&status, &status, &address(id)).is_ok();
        let applied_indexes = [(1, 9), (2, 9), (3, 9), (4, 9)];
        assert!(
            !is_ready(mock_status(&applied_indexes[1..3], &[1, 2, 3]), 2),
            "a replica whose leader is gone must not be ready"
        );
        assert!(
            !is_ready(mock_status(&applied_indexes, &[1, 2, 3]), 4),
            "a replica that is in no group must not be ready"
        );
        assert!(
            !is_ready(mock_status(&applied_indexes[..3], &[1, 2, 7]), 3),
            "a replica that may still have to replace voter 7 must not be ready"
        );
        assert!(
            is_ready(mock_status(&applied_indexes, &[1, 2, 4]), 3),
            "a replica should be ready even if group 1 runs only on other replicas"
        );
    }
}
