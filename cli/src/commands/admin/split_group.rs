//! `tenfour admin split-group`: splits a metadata group in two, while the cluster stays online.
//!
//! Object keys are hashed into key slots, and each slot belongs to one group. A split moves half
//! the slots of a group (the parent) to a new group (the child).

use super::commit_cluster_command;
use crate::commands::session::{Session, noteln, outln};
use anyhow::{Result, bail};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{ClusterSuccess, SplitHistory, SplitStatus};
use tenfour_report::splitting::{self, fetch_object_counts, to_text};
use tenfour_types::{MetaGroupId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `tenfour admin split-group`.
#[derive(clap::Args, Clone, Debug)]
pub struct SplitGroupArguments {
    /// Number of the metadata group to split, 1 or higher. If omitted, lists the groups.
    group: Option<u16>,
    /// Start the split. Without this flag, only describes what would happen.
    #[arg(long, requires = "group")]
    yes: bool,
    /// Wait until the split has finished.
    #[arg(long, requires = "yes")]
    wait: bool,
    /// Cancel the split in progress. Possible only while the replicas are still copying the group.
    #[arg(long, conflicts_with = "group")]
    cancel: bool,
    /// Automatically split any group with more than this many objects; 0 disables automatic splits.
    /// The default for a new cluster is 20 million.
    #[arg(id = "above", long = "above", value_name = "OBJECTS", conflicts_with_all = ["group", "cancel"])]
    max_objects: Option<u64>,
}

pub(super) async fn run(session: &Session, arguments: SplitGroupArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    if arguments.cancel {
        commit_cluster_command(&metadata, ClusterCommand::CancelSplit).await?;
        outln!(session, "cancelled the split");
        return Ok(());
    }
    if let Some(max_objects) = arguments.max_objects {
        commit_cluster_command(
            &metadata,
            ClusterCommand::SetSplitThreshold {
                max_objects: Some(max_objects),
            },
        )
        .await?;
    }
    let split_status = splitting::fetch_split_status(&metadata).await?;
    let object_counts = fetch_object_counts(&metadata).await?;
    let Some(group) = arguments.group.map(MetaGroupId) else {
        print_groups(session, &metadata, &split_status, &object_counts);
        return Ok(());
    };
    if !metadata.index_groups().contains(&group) {
        bail!(
            "there is no metadata group {}; `tenfour admin split-group` lists the groups",
            group.0
        );
    }
    if !arguments.yes {
        let size_note = object_counts
            .get(&group)
            .map_or(String::new(), |object_count| {
                format!(", which has {object_count} objects,")
            });
        outln!(
            session,
            "half of the keys of metadata group {}{size_note} would move to a new group on the \
             same replicas. Each replica first copies the group, which doubles the group's disk \
             usage; clients are not affected. The split cannot be undone once the keys have been \
             moved. To start, add --yes",
            group.0
        );
        return Ok(());
    }
    let child_group_id = match metadata
        .cluster_command(ClusterCommand::SplitGroup { group })
        .await?
    {
        Ok(ClusterSuccess::ChildGroup(child_group_id)) => child_group_id,
        Ok(_) => bail!(
            "failed to start the metadata group split: unexpected response type from the metadata service"
        ),
        Err(error) => bail!("failed to start the metadata group split: {error}"),
    };
    outln!(
        session,
        "splitting metadata group {}; the new group is {}. `tenfour status` shows the progress",
        group.0,
        child_group_id.0
    );
    if arguments.wait {
        wait_for_split(session, &metadata, group, child_group_id).await
    } else {
        Ok(())
    }
}

fn print_groups(
    session: &Session,
    metadata: &Metadata,
    split_status: &SplitStatus,
    object_counts: &BTreeMap<MetaGroupId, u64>,
) {
    let config = metadata.config();
    let count_key_slots = |group_id: &MetaGroupId| {
        config
            .key_slot_owners
            .iter()
            .filter(|slot_owner| *slot_owner == group_id)
            .count()
    };
    let group_to_json = |group_id: &MetaGroupId| json!({ "group": group_id.0, "objects": object_counts.get(group_id), "key_slots": count_key_slots(group_id) });
    let groups_json: Vec<_> = metadata.index_groups().iter().map(group_to_json).collect();
    session.set_result(json!({ "groups": groups_json, "split_above": split_status.objects_max, "split": splitting::as_json(split_status) }));
    let format_row = |group_id: &MetaGroupId| {
        let slot_count = count_key_slots(group_id);
        let object_count_text = object_counts
            .get(group_id)
            .map_or("being counted".to_owned(), u64::to_string);
        vec![
            group_id.0.to_string(),
            object_count_text,
            slot_count.to_string(),
        ]
    };
    let rows: Vec<_> = metadata.index_groups().iter().map(format_row).collect();
    session.print_table(&["group", "objects", "key slots"], &rows);
    match split_status.objects_max {
        Some(max_objects) => outln!(
            session,
            "groups with more than {max_objects} objects are split automatically"
        ),
        None => outln!(
            session,
            "groups are not split automatically; enable this with --above OBJECTS"
        ),
    }
    to_text(split_status)
        .iter()
        .for_each(|split_text| outln!(session, "{split_text}"));
}

/// Waits until the split of `parent_group_id` has ended. Fails if it was cancelled.
async fn wait_for_split(
    session: &Session,
    metadata: &Metadata,
    parent_group_id: MetaGroupId,
    child_group_id: MetaGroupId,
) -> Result<()> {
    let mut last_reported_progress = String::new();
    loop {
        let mut split_status = splitting::fetch_split_status(metadata).await?;
        // Ignore a later split, which may have started since the last poll.
        split_status.current_split = split_status
            .current_split
            .filter(|split| (split.parent, split.child) == (parent_group_id, child_group_id));
        let Some(progress_text) = to_text(&split_status) else {
            break;
        };
        if progress_text != last_reported_progress {
            noteln!(session, "{progress_text}");
            last_reported_progress = progress_text;
        }
        tokio::time::sleep(POLL_INTERVAL.scaled()).await;
    }
    let config = metadata.refresh_config().await?;
    ensure_not_cancelled(&config.split_history, parent_group_id, child_group_id)?;
    outln!(session, "the split is complete");
    Ok(())
}

/// Fails unless the history shows that a split of `parent_group_id` created `child_group_id`. It is
/// not enough that the child exists, because another split can reuse the number of a cancelled
/// split's child.
fn ensure_not_cancelled(
    history: &SplitHistory,
    parent_group_id: MetaGroupId,
    child_group_id: MetaGroupId,
) -> Result<()> {
    if history.parents.get(&child_group_id) != Some(&parent_group_id) {
        bail!(
            "the split was cancelled; metadata group {} keeps all its keys",
            parent_group_id.0
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_is_complete_only_if_its_parent_created_the_child() {
        let history = SplitHistory {
            parents: [(MetaGroupId(3), MetaGroupId(1))].into(),
            ..SplitHistory::default()
        };
        let is_complete = |(parent_number, child_number)| {
            ensure_not_cancelled(
                &history,
                MetaGroupId(parent_number),
                MetaGroupId(child_number),
            )
            .is_ok()
        };
        assert_eq!(
            [(1, 3), (1, 4), (2, 3)].map(is_complete),
            [true, false, false]
        );
    }
}
