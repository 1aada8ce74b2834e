//! Checks for running metadata replicas before a restore replaces them. If the running replicas
//! form a majority, the metadata has not been lost and no restore is needed.

use anyhow::{Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use tenfour_daemon::config::ClusterSection;
use tenfour_metadata::restore::{SurvivingReplica, query_running_replicas};
use tenfour_metadata_client::{GroupStatus, MetadataClientOptions, MetadataStatus, ReplicaStatus};
use tenfour_types::HostPort;

/// The source of the restored metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RestoreSourceKind {
    Backup,
    /// The directory of this host's replica (`--from-replica`).
    Replica,
}

/// Returns the status of each replica that responds. Fails if the replica at `own_address` is
/// running, or if the other replicas make this restore unnecessary.
///
/// Probes the addresses in both `peer_addresses` and `cluster_config`. Either list may be out of
/// date, because replicas can move.
pub(super) async fn probe_replicas(
    cluster_config: &ClusterSection,
    peer_addresses: &BTreeMap<u64, HostPort>,
    own_address: Option<&HostPort>,
    source_kind: RestoreSourceKind,
) -> Result<Vec<ReplicaStatus>> {
    let addresses: BTreeSet<&HostPort> = peer_addresses
        .values()
        .chain(&cluster_config.metadata)
        .collect();
    let addresses: Vec<HostPort> = addresses.into_iter().cloned().collect();
    let client_options = MetadataClientOptions::new(
        cluster_config.cluster_id()?,
        cluster_config.read_cluster_key()?,
        addresses,
    );
    match query_running_replicas(&client_options).await {
        Some(status) => check_restore_is_needed(status, own_address, source_kind),
        None => Ok(Vec::new()),
    }
}

fn check_restore_is_needed(
    status: MetadataStatus,
    own_address: Option<&HostPort>,
    source_kind: RestoreSourceKind,
) -> Result<Vec<ReplicaStatus>> {
    if status
        .replicas
        .iter()
        .any(|(address, _)| Some(address) == own_address)
    {
        bail!(
            "this host's metadata replica is running; stop it first (`systemctl stop \
             tenfour@meta`)"
        );
    }
    // Ignore a replica that reports no voters in any group. It has an empty directory and is
    // waiting to join.
    let is_member = |replica: &ReplicaStatus| {
        replica
            .groups
            .iter()
            .any(|group: &GroupStatus| !group.voters.is_empty())
    };
    let replicas = status
        .replicas
        .into_iter()
        .map(|(_, replica)| replica)
        .filter(is_member);
    // Deduplicate: a replica with several addresses responds once per address.
    let responding_members: BTreeMap<u64, ReplicaStatus> = replicas
        .map(|replica| (replica.replica_id, replica))
        .collect();
    // Whether every Raft group has a majority, if `extra_voter_count` stopped voters are started
    // too. Each group is checked separately, because a responding replica may be a voter in only
    // some groups.
    let has_majority_with_extra_voters = |extra_voter_count: usize| {
        let mut groups = responding_members
            .values()
            .flat_map(|replica| &replica.groups);
        groups.all(|group| {
            let responding_voter_count = group
                .voters
                .iter()
                .filter(|voter_id| responding_members.contains_key(voter_id))
                .count();
            group.voters.is_empty()
                || responding_voter_count + extra_voter_count > group.voters.len() / 2
        })
    };
    let replica_ids: Vec<String> = responding_members.keys().map(u64::to_string).collect();
    let replica_ids_text = replica_ids.join(" and ");
    match source_kind {
        _ if responding_members.is_empty() => {}
        RestoreSourceKind::Backup if has_majority_with_extra_voters(0) => bail!(
            "replicas {replica_ids_text} are responding and form a majority, so nothing is lost. Start \
             this replica with an empty directory and `replace_lost = true` to rejoin them"
        ),
        RestoreSourceKind::Replica if has_majority_with_extra_voters(1) => bail!(
            "replica {replica_ids_text} is responding and forms a majority with this one, so nothing is \
             lost. Start this replica unchanged, without restoring"
        ),
        RestoreSourceKind::Backup => bail!(
            "replica {replica_ids_text} is responding, and its metadata is newer than any backup. To \
             restore from that replica, run `tenfour admin restore-metadata --from-replica DIR` \
             on its host. To restore a backup anyway, stop it first"
        ),
        RestoreSourceKind::Replica => {}
    }
    Ok(responding_members.into_values().collect())
}

/// Fails if a responding replica is ahead of `survivor`, the replica that is being restored from. A
/// replica is ahead if its last log index is higher in any Raft group.
pub(super) fn ensure_survivor_not_behind(
    survivor: &SurvivingReplica,
    responding_replicas: &[ReplicaStatus],
) -> Result<()> {
    for (group_id, survivor_last_index) in survivor.last_log_indexes() {
        let is_ahead = |replica: &&ReplicaStatus| {
            replica.groups.iter().any(|group_status| {
                group_status.group == group_id && group_status.last_log_index > survivor_last_index
            })
        };
        if let Some(newer_replica) = responding_replicas.iter().find(is_ahead) {
            bail!(
                "replica {} is responding, and is ahead of this one in metadata group {group_id}. \
                 Run the restore on that replica's host instead, or stop that replica first",
                newer_replica.replica_id
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::MetaGroupId;

    /// Runs `check_restore_is_needed` for a Raft group with `voter_count` voters. Only the replicas
    /// in `responding_ids` respond.
    fn check_with_responding(
        responding_ids: &[u64],
        voter_count: u64,
        own_replica_id: u64,
        source_kind: RestoreSourceKind,
    ) -> Result<usize, String> {
        let address_of = |replica_id: u64| HostPort::from(([127, 0, 0, 1], replica_id as u16));
        let group_status = |voter_count: u64| GroupStatus {
            group: MetaGroupId(0),
            leader_id: None,
            term: 1,
            voters: (1..=voter_count).collect(),
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let replica_status = |replica_id, voter_count| {
            (
                address_of(replica_id),
                ReplicaStatus {
                    replica_id,
                    groups: vec![group_status(voter_count)],
                },
            )
        };
        // Replica 77 has an empty directory and is waiting to join.
        let replicas = responding_ids
            .iter()
            .map(|replica_id| replica_status(*replica_id, voter_count))
            .chain([replica_status(77, 0)]);
        let status = MetadataStatus {
            replicas: replicas.collect(),
            unreachable_addresses: Vec::new(),
        };
        check_restore_is_needed(status, Some(&address_of(own_replica_id)), source_kind)
            .map(|responding_replicas| responding_replicas.len())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn restore_is_rejected_while_a_majority_survives() {
        assert_eq!(
            check_with_responding(&[], 3, 1, RestoreSourceKind::Backup),
            Ok(0)
        );
        assert!(
            check_with_responding(&[2, 3], 3, 1, RestoreSourceKind::Backup)
                .unwrap_err()
                .contains("form a majority")
        );
        assert!(
            check_with_responding(&[2], 3, 1, RestoreSourceKind::Backup)
                .unwrap_err()
                .contains("--from-replica")
        );
        let learner_error =
            check_with_responding(&[2, 4], 3, 1, RestoreSourceKind::Backup).unwrap_err();
        assert!(
            learner_error.contains("--from-replica"),
            "a non-voter does not count towards a majority: {learner_error}"
        );
        assert!(
            check_with_responding(&[2], 3, 1, RestoreSourceKind::Replica)
                .unwrap_err()
                .contains("Start this replica unchanged")
        );
        assert!(
            check_with_responding(&[1], 3, 1, RestoreSourceKind::Replica)
                .unwrap_err()
                .contains("stop it first")
        );
        assert_eq!(
            check_with_responding(&[2], 5, 1, RestoreSourceKind::Replica),
            Ok(1)
        );
    }
}
