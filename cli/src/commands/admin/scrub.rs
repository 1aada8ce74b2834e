//! `tenfour admin scrub`: makes every node verify all its shards now.
//!
//! The request is stored in the Raft group that holds the cluster configuration, so it survives a
//! leader change. A node that is down starts its scrub when it comes back up.

use crate::commands::session::{Session, outln};
use anyhow::{Result, bail};
use serde_json::json;
use std::time::Duration;

use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{ClusterStatus, ClusterSuccess, ScrubProgress};
use tenfour_metadata_client::jobs::JobKind;
use tenfour_placement::NodeState;
use tenfour_report::backups::KeptBackups;
use tenfour_report::fetch_cluster_status;
use tenfour_report::jobs::is_paused;
use tenfour_report::scrub::{bad_shards, total_progress};
use tenfour_report::units::ByteSize;
use tenfour_types::{NodeId, Scaled};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The command stops waiting for repairs if the number of bad shards has not decreased for this
/// long. A shard is bad if it is damaged, unreadable or missing.
const REPAIR_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a scrub on all nodes. If `should_wait` is set, waits for the scrub and the resulting
/// repairs to finish.
pub async fn run(session: &Session, should_wait: bool) -> Result<()> {
    let metadata = session.metadata().await?;
    let status = fetch_cluster_status(&metadata).await?;
    // A scrub leaves the shards of lost and replaced disks to repair, so it needs both jobs.
    for job in [JobKind::Scrub, JobKind::Repair] {
        if is_paused(&status.jobs, job) {
            bail!(
                "cannot scrub while the job {0} is paused: run `tenfour job resume {0}`, or check the shards with `tenfour admin verify`",
                job.name()
            );
        }
    }
    let totals_before = total_progress(&status);
    let scrub_request_number = match metadata.cluster_command(ClusterCommand::Scrub).await? {
        Ok(ClusterSuccess::ScrubRequestNumber(scrub_request_number)) => scrub_request_number,
        Ok(response) => {
            bail!("unexpected response from the metadata service to a scrub request: {response:?}")
        }
        Err(error) => bail!("failed to start the scrub: {error}"),
    };
    if !should_wait {
        outln!(
            session,
            "scrub started on all nodes; `tenfour status` shows the progress"
        );
        return Ok(());
    }
    let totals_after_scrub = wait_for_scrub(session, &metadata, scrub_request_number).await?;
    let totals_after_repair = wait_for_repair(&metadata, totals_after_scrub).await?;
    let bad_count = bad_shards(&totals_after_repair).saturating_sub(bad_shards(&totals_before));
    let intact_count = totals_after_repair
        .intact_shards
        .saturating_sub(totals_before.intact_shards);
    outln!(
        session,
        "{intact_count} shards are intact, {bad_count} were bad: {}",
        describe_damage(&totals_before, &totals_after_repair)
    );
    let backups = wait_for_backups(&metadata).await?;
    let down_nodes = down_node_ids(&fetch_cluster_status(&metadata).await?);
    session.set_result(json!({
        "intact_shards": intact_count, "bad_shards": bad_count, "unrepaired_shards": totals_after_repair.pending_rebuilds, "nodes_down": down_nodes,
        "degraded_backups": backups.audit.degraded_count, "unrestorable_backups": backups.unrestorable_count,
    }));
    if !down_nodes.is_empty() {
        outln!(
            session,
            "these nodes are down, and will be scrubbed when they are back up: {}",
            down_nodes.join(", ")
        );
    }
    if totals_after_repair.pending_rebuilds > 0 {
        bail!(
            "{} bad shards have not been repaired yet; see `tenfour status` and the nodes' logs",
            totals_after_repair.pending_rebuilds
        );
    }
    let problems = backups.describe_problems();
    // Like those of objects, the shards on nodes that are down do not count as bad.
    if !problems.is_empty() && backups.audit.unreachable_disks.is_empty() {
        bail!("{}", problems.join("; "));
    }
    problems.into_iter().for_each(|line| session.print(line));
    Ok(())
}

/// Waits until every node that is up has completed the scrub request numbered
/// `scrub_request_number`. Returns the scrub counters, summed over all nodes.
async fn wait_for_scrub(
    session: &Session,
    metadata: &Metadata,
    scrub_request_number: u64,
) -> Result<ScrubProgress> {
    loop {
        let status = fetch_cluster_status(metadata).await?;
        let has_finished_scrub = |node_id: &NodeId| {
            status
                .scrub
                .get(node_id)
                .is_some_and(|progress| progress.completed_request >= scrub_request_number)
        };
        let up_node_ids = status
            .map
            .nodes
            .iter()
            .filter(|(_, node)| node.state == NodeState::Up)
            .map(|(id, _)| id);
        let (finished_node_ids, pending_node_ids): (Vec<NodeId>, Vec<NodeId>) =
            up_node_ids.copied().partition(has_finished_scrub);
        let totals = total_progress(&status);
        if pending_node_ids.is_empty() {
            return Ok(totals);
        }
        session.report_progress(|| {
            format!(
                "{} of {} read, {} nodes done, {} remaining, {} bad shards",
                ByteSize(totals.bytes_read),
                ByteSize(totals.bytes_to_read),
                finished_node_ids.len(),
                pending_node_ids.len(),
                totals.pending_rebuilds
            )
        });
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the bad shards are repaired, or repair stalls.
async fn wait_for_repair(metadata: &Metadata, mut totals: ScrubProgress) -> Result<ScrubProgress> {
    let mut last_decrease_at = Instant::now();
    while totals.pending_rebuilds > 0 && last_decrease_at.elapsed() < REPAIR_STALL_TIMEOUT.scaled()
    {
        sleep(POLL_INTERVAL).await;
        let current_totals = total_progress(&fetch_cluster_status(metadata).await?);
        if current_totals.pending_rebuilds < totals.pending_rebuilds {
            last_decrease_at = Instant::now();
        }
        totals = current_totals;
    }
    Ok(totals)
}

/// Waits until the metadata backups have the shards that can be rebuilt now, or that takes too long.
async fn wait_for_backups(metadata: &Metadata) -> Result<KeptBackups> {
    let deadline = Instant::now() + REPAIR_STALL_TIMEOUT.scaled();
    loop {
        let backups = KeptBackups::fetch(metadata).await?;
        if !backups.has_lost_shards() || Instant::now() >= deadline {
            return Ok(backups);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn down_node_ids(status: &ClusterStatus) -> Vec<String> {
    let down_nodes = status
        .map
        .nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Down);
    down_nodes.map(|(id, _)| id.to_string()).collect()
}

fn describe_damage(totals_before: &ScrubProgress, totals_after: &ScrubProgress) -> String {
    let counter_increase = |get_counter: fn(&ScrubProgress) -> u64| {
        get_counter(totals_after).saturating_sub(get_counter(totals_before))
    };
    let damaged_count = counter_increase(|totals| totals.damaged_shards);
    let unreadable_count = counter_increase(|totals| totals.unreadable_shards);
    let missing_count = counter_increase(|totals| totals.missing_shards);
    format!(
        "{damaged_count} damaged, {unreadable_count} unreadable, {missing_count} missing; {} still to be repaired",
        totals_after.pending_rebuilds
    )
}
