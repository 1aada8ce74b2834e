//! What is done once in a split, by whoever leads a group: what leaves is counted, the keys are divided when every voter has its copy, and afterwards both groups
//! remove the rows of the other's keys. Whoever leads the group that is split sees to it, for the leader of group 0 need not have that group; a new leader goes on
//! where the tables say. Groups that have grown too large are split by themselves.

use crate::server::Core;
use crate::server::cluster::ClusterView;
use crate::state::{
    cluster_level, is_leaving_counted, is_stripe_index_complete, is_trimmed, is_usage_counted, object_count,
};
use crate::table::{Table, TableError};
use bytes::Bytes;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::api::cluster::{INDEX_GROUPS_MAX, Split, SplitPhase};
use tenfour_metadata_client::api::{ClusterCommand, Envelope, IndexCommand};
use tenfour_metadata_client::client::{Metadata, MetadataConfig};
use tenfour_types::level::CLUSTER_COMMANDS;
use tenfour_types::{CommandId, ConfigVersion, LeaseId, MetaGroupId, Scaled};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Group 0 decides within this, or is asked again.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How large the groups are is looked at so often.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Rows of one command: every replica applies it between two of clients, which takes some 10 ms. With fewer, a large group is mostly waited for.
const BATCH_ROWS: u32 = 2048;
/// So many commands are under way together.
const PIPELINE_DEPTH: usize = 4;
/// Nothing is divided before the group and group 0 have had their leaders for so long. After a power cut all copies may be gone that replicas had vouched for,
/// and they say so to group 0 within this.
const LEADER_TENURE_MIN: Duration = Duration::from_secs(3);

pub(in crate::server) async fn run(core: Arc<Core>) {
    let metadata = Metadata::unconnected(&MetadataConfig {
        cluster: core.hello.cluster,
        cluster_key: core.identity.key.clone(),
        peers: core.peers.values().cloned().collect(),
        deadline: COMMIT_TIMEOUT,
    });
    let (mut last_size_check, mut leader_since) = (Instant::now(), BTreeMap::new());
    let mut cluster_leader = (None, last_size_check);
    loop {
        let started = Instant::now();
        let Ok(view) = core.cluster.local_view() else {
            tokio::time::sleep(POLL_INTERVAL.scaled()).await;
            continue;
        };
        leader_since.retain(|group, _| core.is_leader(*group));
        for group in core.groups.iter().filter(|group| core.is_leader(group.id.0)) {
            leader_since.entry(group.id.0).or_insert(started);
        }
        let leader = core.leader_of(0).map(|(leader, _)| leader);
        if leader != cluster_leader.0 {
            cluster_leader = (leader, started);
        }
        let has_worked = match &view.splits.current {
            Some(split) => {
                let since = leader_since.get(&split.parent.0).filter(|_| leader.is_some());
                let may_divide = since.is_some_and(|since| {
                    started - cluster_leader.1.max(*since) >= LEADER_TENURE_MIN.scaled()
                });
                advance_split(&core, &metadata, &view, split, may_divide).await
            }
            None if last_size_check.elapsed() >= SIZE_CHECK_INTERVAL.scaled() => {
                last_size_check = Instant::now();
                split_largest(&core, &metadata, &view).await;
                false
            }
            None => false,
        };
        // Clients have half of the time.
        let pause = if has_worked { started.elapsed() } else { POLL_INTERVAL.scaled() };
        tokio::time::sleep(pause).await;
    }
}

/// Whether there may be more to do at once.
async fn advance_split(
    core: &Core,
    metadata: &Metadata,
    view: &ClusterView,
    split: &Split,
    may_divide: bool,
) -> bool {
    let (parent, child, since) = (split.parent, split.child, view.config.grouping.since);
    match split.phase {
        SplitPhase::Bootstrapping => false,
        SplitPhase::Copying => {
            let is_counted = check_table(core, parent, move |table| is_leaving_counted(table, child)).await;
            if is_counted == Some(false) && core.is_leader(parent.0) {
                return commit(core, parent, IndexCommand::CountLeaving { limit: BATCH_ROWS }).await;
            }
            let is_backfilled =
                |table: &dyn Table| Ok(is_usage_counted(table)? && is_stripe_index_complete(table)?);
            let voters = voters_of(core, parent);
            // The new group is as safe as this one from its first moment on.
            let all_have_copies = !voters.is_empty() && voters.is_subset(&split.copied);
            let is_due = may_divide && is_counted == Some(true) && all_have_copies;
            if is_due && check_table(core, parent, is_backfilled).await == Some(true) {
                tracing::info!(%parent, %child, "dividing the keys of a metadata group");
                commit_cluster_command(metadata, ClusterCommand::DivideGroup { group: child, voters }).await;
            }
            false
        }
        SplitPhase::Trimming => {
            let (mut next, mut is_done) = (Vec::new(), true);
            for group in [parent, child] {
                let is_trimmed =
                    check_table(core, group, move |table| is_trimmed(table, since)).await == Some(true);
                // Nobody had counted what left when both count anew.
                let is_counted = check_table(core, group, is_usage_counted).await == Some(true);
                is_done &= is_trimmed && is_counted;
                let command = match (is_trimmed, is_counted) {
                    (false, _) => IndexCommand::Trim { limit: BATCH_ROWS },
                    (true, false) => IndexCommand::CountUsage { limit: BATCH_ROWS },
                    (true, true) => continue,
                };
                if core.is_leader(group.0) {
                    next.push(commit(core, group, command));
                }
            }
            let has_worked = join_all(next).await.contains(&true);
            if is_done && core.is_leader(parent.0) {
                tracing::info!(%parent, %child, "finished splitting a metadata group");
                commit_cluster_command(metadata, ClusterCommand::SplitDone { group: child }).await;
            }
            has_worked
        }
    }
}

/// Who votes in a group, as this replica knows it.
fn voters_of(core: &Core, group: MetaGroupId) -> BTreeSet<u64> {
    let Some(group) = core.group(group.0) else { return BTreeSet::new() };
    group.raft.metrics().borrow().membership_config.membership().voter_ids().collect()
}

/// What this replica's table of a group says, which may be behind.
async fn check_table(
    core: &Core,
    group: MetaGroupId,
    read: impl FnOnce(&dyn Table) -> Result<bool, TableError> + Send + 'static,
) -> Option<bool> {
    let machine = core.group(group.0)?.machine.clone();
    tokio::task::spawn_blocking(move || machine.read(|table, _| read(table))).await.ok()?.ok()
}

/// Several commands for the next rows, whose log entries are flushed together: one by one a large group would mostly wait for disks. Behind the last row they
/// do nothing.
async fn commit(core: &Core, group: MetaGroupId, command: IndexCommand) -> bool {
    let id = CommandId { lease: LeaseId(0), sequence: 0 };
    let envelope = postcard::to_stdvec(&Envelope { id, config: ConfigVersion(u64::MAX), command });
    let (Some(group), Ok(envelope)) = (core.group(group.0), envelope) else { return false };
    let envelope = Bytes::from(envelope);
    let commits = (0..PIPELINE_DEPTH).map(|_| group.commit_local(envelope.clone()));
    join_all(commits).await.iter().any(Result::is_ok)
}

/// Has group 0 decide, whoever leads that: what got lost is sent again when it is found not to have happened.
async fn commit_cluster_command(metadata: &Metadata, command: ClusterCommand) {
    let _ = metadata.cluster_with_id(None, command).await;
}

/// Begins to split the group with the most objects of those that this replica leads, if these are too many.
async fn split_largest(core: &Core, metadata: &Metadata, view: &ClusterView) {
    let Some(objects_max) = view.splits.objects_max else { return };
    if view.overview.index_groups.len() >= usize::from(INDEX_GROUPS_MAX) {
        return;
    }
    // Processes of earlier versions cannot find what has moved.
    let needed = CLUSTER_COMMANDS.level_of(&ClusterCommand::SplitGroup { group: MetaGroupId(1) });
    if check_table(core, MetaGroupId(0), move |table| Ok(cluster_level(table)? >= needed)).await != Some(true)
    {
        return;
    }
    let mut largest = None;
    for group in &view.overview.index_groups {
        let led_group = core.group(group.0).filter(|_| core.is_leader(group.0));
        let Some(machine) = led_group.map(|group| group.machine.clone()) else { continue };
        let counted = tokio::task::spawn_blocking(move || machine.read(|table, _| object_count(table)));
        let Ok(Ok(count)) = counted.await else { return };
        largest = largest.max(Some((count, *group)));
    }
    if let Some((objects, group)) = largest.filter(|(objects, _)| *objects > objects_max) {
        tracing::info!(%group, objects, objects_max, "splitting a metadata group that exceeds the object limit");
        commit_cluster_command(metadata, ClusterCommand::SplitGroup { group }).await;
    }
}
