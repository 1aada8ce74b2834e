//! `tenfour admin move-group`: shows which replicas host each metadata group, and moves groups
//! between replicas while the cluster stays online.
//!
//! Group 0 holds the cluster configuration. It runs on every replica and cannot be moved.

use super::commit_cluster_command;
use crate::commands::session::{Session, outln};
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::GroupLocations;
use tenfour_metadata_client::{Metadata, MetadataStatus};
use tenfour_report::locations::{self, to_text};
use tenfour_types::{MetaGroupId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Options of `tenfour admin move-group`.
#[derive(clap::Args, Clone, Debug)]
pub struct MoveGroupArguments {
    /// Number of the metadata group to move, 1 or higher. If omitted, the command shows the
    /// replicas of all groups.
    #[arg(requires_all = ["from", "to"])]
    group: Option<u16>,
    /// Id of the replica to move the group from. That replica does not have to be running.
    #[arg(long, value_name = "REPLICA", requires = "group")]
    from: Option<u64>,
    /// Id of the replica to move the group to.
    #[arg(long, value_name = "REPLICA", requires = "group")]
    to: Option<u64>,
    /// Wait until the move has finished.
    #[arg(long, requires = "group")]
    wait: bool,
    /// Cancel the move in progress.
    #[arg(long, conflicts_with = "group")]
    cancel: bool,
    /// Enable or disable automatic balancing, which moves groups to the replicas that host the
    /// fewest groups.
    #[arg(long, value_name = "on|off", value_parser = ["on", "off"], conflicts_with_all = ["group", "cancel"])]
    spread: Option<String>,
}

pub(super) async fn run(session: &Session, arguments: MoveGroupArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    if arguments.cancel {
        commit_cluster_command(&metadata, ClusterCommand::CancelGroupMove).await?;
        outln!(
            session,
            "cancelled the move of the metadata group; if the new replica is already a voter, the \
             move completes anyway"
        );
        return Ok(());
    }
    if let Some(spread) = &arguments.spread {
        commit_cluster_command(
            &metadata,
            ClusterCommand::SetAutoSpread {
                is_enabled: spread == "on",
            },
        )
        .await?;
    }
    let status = metadata.status().await?;
    let (Some(group_number), Some(source), Some(destination)) =
        (arguments.group, arguments.from, arguments.to)
    else {
        print_groups(
            session,
            &status,
            locations::fetch_group_locations(&metadata).await?.as_ref(),
        );
        return Ok(());
    };
    let group = MetaGroupId(group_number);
    validate_move(&status, group, source, destination)?;
    start_move(session, &metadata, group, source, destination).await?;
    if arguments.wait {
        wait_for_move(session, &metadata, group, destination).await
    } else {
        Ok(())
    }
}

/// Rejects a move that could never finish.
fn validate_move(
    status: &MetadataStatus,
    group_id: MetaGroupId,
    source_replica_id: u64,
    destination_replica_id: u64,
) -> Result<()> {
    if group_id.0 == 0 {
        bail!("metadata group 0 runs on every replica and cannot be moved");
    }
    let group_status = status
        .group_status(group_id)
        .filter(|group_status| !group_status.voters.is_empty());
    let group_status = group_status.with_context(|| {
        format!(
            "there is no metadata group {}; `tenfour admin move-group` lists the groups",
            group_id.0
        )
    })?;
    if !group_status.voters.contains(&source_replica_id) {
        bail!(
            "replica {source_replica_id} does not host metadata group {}; its replicas are {}",
            group_id.0,
            format_replica_ids(&group_status.voters)
        );
    }
    if group_status.voters.contains(&destination_replica_id) {
        bail!(
            "replica {destination_replica_id} already hosts metadata group {}",
            group_id.0
        );
    }
    let cluster_group_status = status
        .group_status(MetaGroupId(0))
        .context("no metadata replica reported the membership of metadata group 0")?;
    if !cluster_group_status
        .voters
        .contains(&destination_replica_id)
        && !cluster_group_status
            .learners
            .contains(&destination_replica_id)
    {
        bail!(
            "there is no replica {destination_replica_id}; add it with `tenfour admin replica add \
             --learner`, and it will host only the metadata groups that you move to it"
        );
    }
    if !status
        .replicas
        .iter()
        .any(|(_, replica_status)| replica_status.replica_id == destination_replica_id)
    {
        bail!("replica {destination_replica_id} is not responding; start it first");
    }
    Ok(())
}

fn format_replica_ids(replica_ids: &[u64]) -> String {
    let replica_ids: BTreeSet<u64> = replica_ids.iter().copied().collect();
    replica_ids
        .iter()
        .map(u64::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

fn print_groups(session: &Session, status: &MetadataStatus, locations: Option<&GroupLocations>) {
    let format_row = |group_status: &tenfour_metadata_client::GroupStatus| {
        let leader_text = status
            .leader_id(group_status.group)
            .map_or("NONE".to_owned(), |leader_id| leader_id.to_string());
        vec![
            group_status.group.0.to_string(),
            leader_text,
            format_replica_ids(&group_status.voters),
            format_replica_ids(&group_status.learners),
        ]
    };
    let groups_json = status.group_statuses().map(|group_status| {
        json!({ "group": group_status.group.0, "leader": status.leader_id(group_status.group), "voters": group_status.voters, "learners": group_status.learners })
    });
    session.set_result(json!({
        "groups": groups_json.collect::<Vec<_>>(), "move": locations::as_json(locations),
        "spread": locations.is_some_and(|locations| locations.is_auto_spread_enabled),
    }));
    let rows: Vec<_> = status.group_statuses().map(format_row).collect();
    session.print_table(&["group", "leader", "replicas", "learners"], &rows);
    match locations.is_some_and(|locations| locations.is_auto_spread_enabled) {
        true => {
            outln!(
                session,
                "groups move automatically to replicas that host fewer groups; disable this with \
                 --spread off"
            );
        }
        false => outln!(
            session,
            "groups do not move automatically; enable this with --spread on"
        ),
    }
    to_text(locations)
        .iter()
        .for_each(|move_status_text| outln!(session, "{move_status_text}"));
}

/// Waits until no move is in progress. Fails if the group did not end up on
/// `destination_replica_id`.
async fn wait_for_move(
    session: &Session,
    metadata: &Metadata,
    group_id: MetaGroupId,
    destination_replica_id: u64,
) -> Result<()> {
    loop {
        let locations = locations::fetch_group_locations(metadata)
            .await?
            .unwrap_or_default();
        if locations.current_move.is_none() {
            ensure_group_moved(&locations, group_id, destination_replica_id)?;
            outln!(
                session,
                "metadata group {} has moved to replica {destination_replica_id}",
                group_id.0
            );
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
    }
}

/// Fails if the move ended without placing the group on `destination_replica_id`.
fn ensure_group_moved(
    locations: &GroupLocations,
    group_id: MetaGroupId,
    destination_replica_id: u64,
) -> Result<()> {
    if !locations.may_host(group_id, destination_replica_id) {
        bail!(
            "metadata group {} was not moved to replica {destination_replica_id}: the move was \
             cancelled, or was rejected repeatedly for ten minutes; see the log of the replica \
             that leads metadata group 0",
            group_id.0
        );
    }
    Ok(())
}

/// Moves the metadata groups off replica `source`, one at a time. Each group goes to the least
/// loaded replica that responds and does not host it yet. If there is no such replica, the group
/// stays.
pub(super) async fn move_all_groups_off(
    session: &Session,
    metadata: &Metadata,
    source: u64,
) -> Result<()> {
    loop {
        let status = metadata.status().await?;
        let Some((group, destination)) = next_move(&status, source) else {
            return Ok(());
        };
        start_move(session, metadata, group, source, destination).await?;
        wait_for_move(session, metadata, group, destination).await?;
    }
}

/// Returns the next group to move off `source_replica_id`, and the replica to move it to. Prefers
/// the replica that hosts the fewest groups.
fn next_move(status: &MetadataStatus, source_replica_id: u64) -> Option<(MetaGroupId, u64)> {
    let movable_groups: Vec<_> = status
        .group_statuses()
        .filter(|group_status| group_status.group.0 > 0)
        .collect();
    let count_hosted_groups = |replica_id: u64| {
        movable_groups
            .iter()
            .filter(|group_status| group_status.voters.contains(&replica_id))
            .count()
    };
    let mut candidate_replica_ids: Vec<u64> = status
        .replicas
        .iter()
        .map(|(_, replica_status)| replica_status.replica_id)
        .collect();
    candidate_replica_ids.retain(|candidate_id| *candidate_id != source_replica_id);
    candidate_replica_ids
        .sort_by_key(|candidate_id| (count_hosted_groups(*candidate_id), *candidate_id));
    movable_groups
        .iter()
        .filter(|group_status| group_status.voters.contains(&source_replica_id))
        .find_map(|group_status| {
            Some((
                group_status.group,
                *candidate_replica_ids
                    .iter()
                    .find(|candidate_id| !group_status.voters.contains(candidate_id))?,
            ))
        })
}

async fn start_move(
    session: &Session,
    metadata: &Metadata,
    group: MetaGroupId,
    source_replica: u64,
    destination_replica: u64,
) -> Result<()> {
    let command = ClusterCommand::MoveGroup {
        group,
        source_replica,
        destination_replica,
    };
    commit_cluster_command(metadata, command).await?;
    outln!(
        session,
        "moving metadata group {} from replica {source_replica} to replica {destination_replica}",
        group.0
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_metadata_client::api::cluster::GroupLocation;
    use tenfour_metadata_client::{GroupStatus, ReplicaStatus};

    fn status_with_voters(voters_by_group: &[&[u64]]) -> MetadataStatus {
        let group_status = |(group_number, voters): (u16, &&[u64])| GroupStatus {
            group: MetaGroupId(group_number),
            leader_id: Some(1),
            term: 1,
            voters: voters.to_vec(),
            learners: if group_number == 0 {
                vec![4, 5, 9]
            } else {
                Vec::new()
            },
            last_log_index: 9,
            applied_index: 9,
            purged_index: 0,
        };
        let groups: Vec<_> = (0..).zip(voters_by_group).map(group_status).collect();
        let replica_status = |replica_id| {
            (
                ([127, 0, 0, 1], 9).into(),
                ReplicaStatus {
                    replica_id,
                    groups: groups.clone(),
                },
            )
        };
        MetadataStatus {
            replicas: (1..=5).map(replica_status).collect(),
            unreachable_addresses: Vec::new(),
        }
    }

    #[test]
    fn groups_move_to_least_loaded_replicas() {
        assert_eq!(
            next_move(
                &status_with_voters(&[&[1, 2, 3], &[1, 2, 4], &[2, 3, 4]]),
                1
            ),
            Some((MetaGroupId(1), 5))
        );
        assert_eq!(
            next_move(&status_with_voters(&[&[1, 2, 3], &[2, 3, 4]]), 1),
            None,
            "the replica hosts no group"
        );
        assert_eq!(
            next_move(&status_with_voters(&[&[1, 2, 3], &[1, 2, 3, 4, 5]]), 1),
            None,
            "all other replicas already host the group"
        );
    }

    #[test]
    fn cancelled_move_is_an_error() {
        let location = GroupLocation {
            voter_ids: [1, 2, 3].into(),
            membership_index: 7,
        };
        let groups = [(MetaGroupId(1), location)].into();
        let locations = GroupLocations {
            groups,
            ..GroupLocations::default()
        };
        assert!(ensure_group_moved(&locations, MetaGroupId(1), 3).is_ok());
        let error_message = ensure_group_moved(&locations, MetaGroupId(1), 4)
            .unwrap_err()
            .to_string();
        assert!(
            error_message.contains("group 1 was not moved to replica 4"),
            "{error_message}"
        );
    }

    #[test]
    fn impossible_moves_are_rejected() {
        let status = status_with_voters(&[&[1, 2, 3], &[1, 2, 3]]);
        let error_for = |group_number, source_replica_id, destination_replica_id| {
            validate_move(
                &status,
                MetaGroupId(group_number),
                source_replica_id,
                destination_replica_id,
            )
            .unwrap_err()
            .to_string()
        };
        assert!(validate_move(&status, MetaGroupId(1), 1, 4).is_ok());
        assert!(error_for(0, 1, 4).contains("on every replica"));
        assert!(error_for(7, 1, 4).contains("no metadata group 7"));
        assert!(error_for(1, 5, 4).contains("its replicas are 1, 2, 3"));
        assert!(error_for(1, 1, 2).contains("already hosts metadata group 1"));
        assert!(error_for(1, 1, 8).contains("there is no replica 8"));
        assert!(error_for(1, 1, 9).contains("is not responding"));
    }
}
