//! `tenfour admin replica`: adds, replaces and removes metadata replicas. A replica is a server
//! process that hosts the metadata's Raft groups. Group 0 holds the cluster configuration, and the
//! other groups hold object metadata.
//!
//! A new replica catches up as a learner before it votes. In a replacement, a single membership
//! change promotes the new replica and removes the old one, so no intermediate membership has a
//! lower fault tolerance. Every command can be rerun after an interruption.

use super::move_group;
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use tenfour_metadata_client::{Metadata, MetadataError, MetadataStatus};
use tenfour_types::{HostPort, MetaGroupId};

/// Subcommands of `tenfour admin replica`.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ReplicaCommand {
    /// List the replicas, with their addresses and roles.
    List,
    /// Add a replica. Start the new replica first, with an empty directory and an `id` that no
    /// replica has used before.
    Add {
        /// Address or host name that the new replica listens on.
        address: HostPort,
        /// Add the replica only for capacity, not for fault tolerance. It hosts only the metadata
        /// groups that are moved to it, and does not vote on the cluster configuration (group 0).
        #[arg(long)]
        learner: bool,
    },
    /// Replace a replica with a new one, for example to move it to another machine.
    Replace {
        /// Id of the replica to replace; it does not have to be running.
        old: u64,
        /// Address or host name that the new replica listens on.
        address: HostPort,
    },
    /// Permanently remove a replica.
    Remove {
        /// Replica id.
        replica: u64,
        /// Proceed even if the metadata service will then tolerate fewer replica failures.
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn run(session: &Session, command: ReplicaCommand) -> Result<()> {
    let metadata = session.metadata().await?;
    let status = metadata.status().await?;
    let voter_ids = group_0_voter_ids(&status)?;
    match command {
        ReplicaCommand::List => super::inventory::list_replicas(session).await?,
        ReplicaCommand::Add {
            address,
            learner: true,
            ..
        } => {
            let new_replica_id = metadata
                .replica_id_at(address.clone())
                .await
                .with_context(|| unreachable_replica_message(&address))?;
            if voter_ids.contains(&new_replica_id) {
                bail!("replica {new_replica_id} at {address} is already a voter");
            }
            metadata
                .add_non_voting_replica(new_replica_id, address)
                .await
                .map_err(|error| with_retry_hint(&error))?;
            outln!(
                session,
                "replica {new_replica_id} was added, and can host groups moved to it: see `tenfour admin \
                 move-group`\n{ADDRESS_UPDATE_NOTE}"
            );
        }
        ReplicaCommand::Add { address, .. } => {
            let new_replica_id = metadata
                .replica_id_at(address.clone())
                .await
                .with_context(|| unreachable_replica_message(&address))?;
            add_learner(session, &metadata, new_replica_id, address).await?;
            change_voters(&metadata, Some(new_replica_id), None).await?;
            outln!(
                session,
                "replica {new_replica_id} is now a voter\n{ADDRESS_UPDATE_NOTE}"
            );
        }
        ReplicaCommand::Replace {
            old: old_replica_id,
            address,
            ..
        } => {
            let new_replica_id = metadata
                .replica_id_at(address.clone())
                .await
                .with_context(|| unreachable_replica_message(&address))?;
            // Accept an old replica that is only a learner, which happens after a restore until it
            // has rejoined. If the new replica is already a voter, also accept an old replica that
            // is no longer a member. The command is then a rerun of an interrupted replacement.
            if !is_member(&status, old_replica_id) && !voter_ids.contains(&new_replica_id) {
                bail!("{}", unknown_replica_message(old_replica_id, &voter_ids));
            }
            let remaining_voter_ids = voter_ids
                .iter()
                .copied()
                .filter(|voter_id| *voter_id != old_replica_id);
            let new_voter_ids: BTreeSet<u64> =
                remaining_voter_ids.chain([new_replica_id]).collect();
            // If the new replica is already a voter, the replacement only removes a voter. Reject
            // that if it would lower fault tolerance.
            //
            // A lower voter count alone is no reason to reject. An interrupted replacement can
            // leave both replicas voting, and a valid rerun then removes one of them.
            if new_replica_id == old_replica_id
                || tolerated_failures_for_voter_count(new_voter_ids.len())
                    < tolerated_failures_for_voter_count(voter_ids.len())
            {
                bail!(
                    "replica {new_replica_id} at {address} is already a voter; give the address of a new \
                     replica"
                );
            }
            outln!(session, "replica {new_replica_id} is catching up");
            metadata
                .replace_replica(old_replica_id, new_replica_id, address)
                .await
                .map_err(|error| with_retry_hint(&error))?;
            outln!(
                session,
                "replica {new_replica_id} has replaced {old_replica_id} as a voter; the old replica can be stopped after one \
                 minute\n{ADDRESS_UPDATE_NOTE}"
            );
        }
        ReplicaCommand::Remove { replica, force, .. } => {
            if !is_member(&status, replica) {
                bail!("{}", unknown_replica_message(replica, &voter_ids));
            }
            let status = match metadata.group_locations().await? {
                None => status,
                Some(_) => {
                    move_group::move_all_groups_off(session, &metadata, replica).await?;
                    metadata.status().await?
                }
            };
            let tolerance_before = status.tolerated_failures();
            let tolerance_after = tolerated_failures_without(&status, replica);
            if tolerance_after.is_none() {
                bail!(
                    "cannot remove replica {replica}: the remaining reachable replicas would not \
                     form a majority; start the other replicas first"
                );
            }
            if tolerance_after < tolerance_before && !force {
                bail!(
                    "without replica {replica} the metadata would survive the loss of {} \
                     replicas, instead of {} now; add a replica first, use `replace`, or pass \
                     --force",
                    tolerance_after.unwrap_or(0),
                    tolerance_before.unwrap_or(0)
                );
            }
            change_voters(&metadata, None, Some(replica)).await?;
            outln!(
                session,
                "replica {replica} was removed, and can be stopped after one \
                 minute\n{ADDRESS_UPDATE_NOTE}"
            );
        }
    }
    Ok(())
}

const ADDRESS_UPDATE_NOTE: &str = "all processes learn the new replica addresses within a minute, and save them next to their configuration \
     files; if a process cannot write there, update `metadata` in its configuration file before restarting it";

/// Adds a replica as a learner, and waits for it to catch up.
async fn add_learner(
    session: &Session,
    metadata: &Metadata,
    replica_id: u64,
    address: HostPort,
) -> Result<()> {
    outln!(session, "replica {replica_id} is catching up");
    metadata
        .add_replica(replica_id, address)
        .await
        .map_err(|error| with_retry_hint(&error))
}

async fn change_voters(
    metadata: &Metadata,
    added_voter_id: Option<u64>,
    removed_voter_id: Option<u64>,
) -> Result<()> {
    metadata
        .change_voters(added_voter_id, removed_voter_id)
        .await
        .map_err(|error| with_retry_hint(&error))
}

fn with_retry_hint(error: &MetadataError) -> anyhow::Error {
    let hint = if error.is_retryable() {
        "; it is safe to run the same command again"
    } else {
        ""
    };
    anyhow::anyhow!("{error}{hint}")
}

fn unreachable_replica_message(address: &HostPort) -> String {
    format!(
        "no metadata replica of this cluster responds at {address}; first start the new replica \
         on that host with `tenfour meta --config FILE`, an empty directory and a unique `id`"
    )
}

fn unknown_replica_message(replica_id: u64, voter_ids: &BTreeSet<u64>) -> String {
    let voter_ids: Vec<String> = voter_ids.iter().map(u64::to_string).collect();
    format!(
        "there is no replica {replica_id}; the voters are: {}",
        voter_ids.join(", ")
    )
}

/// Returns the voters of group 0. Every membership change is applied to that group first.
fn group_0_voter_ids(status: &MetadataStatus) -> Result<BTreeSet<u64>> {
    let group_status = status
        .group_status(MetaGroupId(0))
        .context("no metadata replica reported the voters of metadata group 0")?;
    Ok(group_status.voters.iter().copied().collect())
}

/// Whether the replica is a voter or learner in any group. After an interrupted change, it may be a
/// member of only some groups.
fn is_member(status: &MetadataStatus, replica_id: u64) -> bool {
    status.group_statuses().any(|group_status| {
        group_status.voters.contains(&replica_id) || group_status.learners.contains(&replica_id)
    })
}

/// Returns how many of `voter_count` voters can fail without losing the majority.
fn tolerated_failures_for_voter_count(voter_count: usize) -> usize {
    voter_count.saturating_sub(1) / 2
}

/// Returns how many further replica failures would be tolerated if `replica_id` stopped being a
/// voter. Returns `None` if the remaining voters would have no live majority.
fn tolerated_failures_without(status: &MetadataStatus, replica_id: u64) -> Option<usize> {
    let mut status_after = status.clone();
    for group_status in status_after
        .replicas
        .iter_mut()
        .flat_map(|(_, replica_status)| &mut replica_status.groups)
    {
        group_status
            .voters
            .retain(|voter_id| *voter_id != replica_id);
    }
    status_after.tolerated_failures()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::{GroupStatus, ReplicaStatus};

    fn metadata_status(responding_replica_ids: &[u64], voter_ids: &[u64]) -> MetadataStatus {
        let group_status = GroupStatus {
            group: MetaGroupId(0),
            leader_id: responding_replica_ids.first().copied(),
            term: 1,
            voters: voter_ids.to_vec(),
            learners: Vec::new(),
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let build_replica_status = |replica_id: &u64| {
            (
                ([127, 0, 0, 1], 9).into(),
                ReplicaStatus {
                    replica_id: *replica_id,
                    groups: vec![group_status.clone()],
                },
            )
        };
        MetadataStatus {
            replicas: responding_replica_ids
                .iter()
                .map(build_replica_status)
                .collect(),
            unreachable_addresses: Vec::new(),
        }
    }

    #[test]
    fn predicts_fault_tolerance_after_replica_removal() {
        let healthy_status = metadata_status(&[1, 2, 3], &[1, 2, 3]);
        assert_eq!(healthy_status.tolerated_failures(), Some(1));
        assert_eq!(tolerated_failures_without(&healthy_status, 3), Some(0));
        let status_with_one_down = metadata_status(&[1, 2], &[1, 2, 3]);
        assert_eq!(status_with_one_down.tolerated_failures(), Some(0));
        assert_eq!(
            tolerated_failures_without(&status_with_one_down, 3),
            Some(0),
            "the dead replica can be removed"
        );
        assert_eq!(
            tolerated_failures_without(&status_with_one_down, 2),
            None,
            "a replica needed for the majority cannot be removed"
        );
    }
}
