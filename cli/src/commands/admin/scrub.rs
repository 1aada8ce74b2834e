//! `tenfour admin scrub`: every node reads all its shards now.
//!
//! The wish is kept by group 0: a new leader tells the nodes of it as the old one did, and a node that is away reads its disks when it is back.

use anyhow::{Result, bail};
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;
use tenfour_daemon::config::ClusterSection;
use tenfour_daemon::connect::connect;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::{ClusterDone, ClusterStatus, ScrubProgress};
use tenfour_placement::NodeState;
use tenfour_report::cluster_status;
use tenfour_report::scrub::{bad, sum};
use tenfour_types::{NodeId, Scaled};
use tokio::time::{Instant, sleep};

/// How often progress is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(300);
/// Repair has so long for each bad shard that is left, before this command says that there are some.
const MENDED_WITHIN: Duration = Duration::from_secs(60);

/// Has everything read now, and waits for it if that is wanted.
pub async fn run(section: &ClusterSection, wait: bool) -> Result<()> {
    let metadata = connect(section).await?;
    let before = sum(&cluster_status(&metadata).await?);
    let wish = match metadata.cluster(ClusterCommand::Scrub).await? {
        Ok(ClusterDone::Scrub(wish)) => wish,
        Ok(other) => bail!("the metadata service answered {other:?} to a scrub"),
        Err(refusal) => bail!("refused: {refusal}"),
    };
    if !wait {
        println!("every node reads its shards now; `tenfour status` shows how far it is");
        return Ok(());
    }
    let read = all_read(&metadata, wish).await?;
    let after = all_mended(&metadata, read).await?;
    let (bad, whole) = (bad(&after).saturating_sub(bad(&before)), after.whole.saturating_sub(before.whole));
    println!("{whole} shards are whole, {bad} were bad: {}", kinds(&before, &after));
    let away = away(&cluster_status(&metadata).await?);
    if !away.is_empty() {
        println!("not read, for these nodes are away, and read when they are back: {}", away.join(", "));
    }
    match after.left {
        0 => Ok(()),
        left => {
            bail!("{left} bad shards are not rebuilt yet: `tenfour status` and the nodes' logs say more")
        }
    }
}

/// Waits until every node that is up has read all its shards since the wish.
async fn all_read(metadata: &Metadata, wish: u64) -> Result<ScrubProgress> {
    let style = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes} read, {msg}")?;
    let bar = ProgressBar::new(0).with_style(style);
    loop {
        let status = cluster_status(metadata).await?;
        let is_through = |node: &NodeId| status.scrub.get(node).is_some_and(|told| told.fulfilled >= wish);
        let up = status.map.nodes.iter().filter(|(_, node)| node.state == NodeState::Up).map(|(id, _)| id);
        let (through, left): (Vec<NodeId>, Vec<NodeId>) = up.copied().partition(is_through);
        let all = sum(&status);
        if left.is_empty() {
            bar.finish_and_clear();
            return Ok(all);
        }
        bar.set_length(all.bytes_to_read);
        bar.set_position(all.bytes_read);
        bar.set_message(format!(
            "{} nodes through, {} to go, {} bad shards",
            through.len(),
            left.len(),
            all.left
        ));
        sleep(LOOK_EVERY).await;
    }
}

/// Waits until repair has rebuilt what was found, for as long as it gets on.
async fn all_mended(metadata: &Metadata, mut known: ScrubProgress) -> Result<ScrubProgress> {
    let mut since = Instant::now();
    while known.left > 0 && since.elapsed() < MENDED_WITHIN.scaled() {
        sleep(LOOK_EVERY).await;
        let now = sum(&cluster_status(metadata).await?);
        if now.left < known.left {
            since = Instant::now();
        }
        known = now;
    }
    Ok(known)
}

fn away(status: &ClusterStatus) -> Vec<String> {
    let away = status.map.nodes.iter().filter(|(_, node)| node.state == NodeState::Down);
    away.map(|(id, _)| id.to_string()).collect()
}

fn kinds(before: &ScrubProgress, after: &ScrubProgress) -> String {
    let more = |of: fn(&ScrubProgress) -> u64| of(after).saturating_sub(of(before));
    let (damaged, unreadable, missing) =
        (more(|all| all.damaged), more(|all| all.unreadable), more(|all| all.missing));
    format!(
        "{damaged} damaged, {unreadable} unreadable, {missing} missing; {} are still to be rebuilt",
        after.left
    )
}
