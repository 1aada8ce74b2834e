//! Whether every live stripe comes back to full width by itself (I5), and garbage is collected (I6), asked of the cluster while it runs.
//!
//! What metadata thinks comes first, since it costs little; when that is whole, the nodes read and verify every shard, and what they find
//! damaged on the way is theirs to mend.

use crate::checks::Violation;
use crate::checks::replicas;
use crate::cluster::{Cluster, METAS};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_daemon::connect::cluster_section_of;
use tenfour_daemon::internal_gateway::internal_gateway;
use tenfour_daemon::verify::widths;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::PendingRelease;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse, IndexQuery, IndexResponse};
use tenfour_placement::ClusterMap;
use tenfour_rdma::Fabric;
use tenfour_report::stripes::all_stripes;
use tenfour_types::limits::DATA_SHARDS;
use tenfour_types::{NodeId, StripeRow};
use tokio::time::{Instant, sleep};

/// A node has looked through all its copies after this number of rounds: one may have been under way, and one not been told of yet.
const ROUNDS: u64 = 3;
/// After the last fault, every stripe is back to full width within this time.
pub const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// When nobody writes any more, the garbage is collected within this time.
const GC_TIMEOUT: Duration = Duration::from_secs(90);
/// How often the cluster is asked.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// What metadata knows of all stripes.
pub struct StripeTable {
    /// The map.
    pub map: ClusterMap,
    /// Every stripe.
    pub rows: Vec<StripeRow>,
}

impl StripeTable {
    /// Reads the map and all rows, sorted by id.
    pub async fn read(metadata: &Metadata) -> Result<Self> {
        let map = metadata.refresh_map().await?;
        Ok(Self { map: ClusterMap::clone(&map), rows: all_stripes(metadata).await? })
    }
}

/// How a cluster came to rest.
pub struct Convergence {
    /// What metadata says then, or why it does not.
    pub table: Result<StripeTable>,
    /// How long it took until every stripe was whole, or why it took longer than it may.
    pub repaired: Result<Duration>,
    /// Whether the garbage was collected, if that was wanted.
    pub collected: Result<()>,
    /// What the metadata replicas do not agree on.
    pub replica_mismatches: Vec<Violation>,
}

impl Convergence {
    /// What breaks a promise.
    pub fn violations(&self) -> Vec<Violation> {
        let degraded = self.repaired.as_ref().err();
        let degraded = degraded
            .map(|reason| Violation::new("I5", format!("some stripes are still degraded {reason:#}")));
        let garbage = self.collected.as_ref().err();
        let garbage =
            garbage.map(|reason| Violation::new("I6", format!("garbage is still not collected {reason:#}")));
        let unreadable = self.table.as_ref().err();
        let unreadable = unreadable
            .map(|reason| Violation::new("I7", format!("failed to read the stripe table: {reason:#}")));
        self.replica_mismatches.iter().cloned().chain(degraded).chain(garbage).chain(unreadable).collect()
    }
}

/// Of a cluster that cannot even be asked.
pub fn convergence_violation(error: &anyhow::Error) -> Violation {
    Violation::new("I7", format!("the cluster did not converge: {error:#}"))
}

/// Asks again and again what is `left` to wait for, until it is nothing, for `patience` at most; how long it took.
async fn wait_while(
    timeout: Duration,
    mut pending: impl AsyncFnMut() -> Result<Option<String>>,
) -> Result<Duration> {
    let started = Instant::now();
    loop {
        let reason = match pending().await {
            Ok(None) => return Ok(started.elapsed()),
            Ok(Some(reason)) => reason,
            Err(error) => format!("{error:#}"),
        };
        if started.elapsed() > timeout {
            bail!("after {} s: {reason}", timeout.as_secs());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the garbage is collected: nothing that was replaced is held back for readers any more, and every node has looked through
/// all its copies since.
async fn wait_for_collectors(metadata: &Metadata) -> Result<Duration> {
    let mut first = BTreeMap::new();
    wait_while(GC_TIMEOUT, async || {
        let held = pending_release(metadata).await?;
        if held.is_some() {
            first.clear();
            return Ok(held);
        }
        Ok(lagging_node(&mut first, &gc_rounds(metadata).await?))
    })
    .await
}

/// A node that has not looked through its copies since it was `first` asked, if there is one.
fn lagging_node(first: &mut BTreeMap<NodeId, u64>, now: &BTreeMap<NodeId, u64>) -> Option<String> {
    let is_behind = |(node, gc_rounds): (&NodeId, &u64)| {
        let first = first.entry(*node).or_insert(*gc_rounds);
        // One that was restarted counts from nothing.
        *first = *gc_rounds.min(first);
        (*gc_rounds < *first + ROUNDS).then(|| format!("{node} has not finished scanning its shards"))
    };
    if now.is_empty() {
        Some("no node has reported".to_owned())
    } else {
        now.iter().filter_map(is_behind).last()
    }
}

/// What waits to be let go in some group, if anything does.
async fn pending_release(metadata: &Metadata) -> Result<Option<String>> {
    for group in metadata.index_groups() {
        let response = metadata.query(group, IndexQuery::PendingRelease).await?;
        if let IndexResponse::PendingRelease(Some(PendingRelease { since, is_releasable: releasable })) =
            response.response
        {
            let blocker = if releasable { "watermarks" } else { "readers" };
            let now = response.applied;
            return Ok(Some(format!(
                "{group} is holding data replaced at entry {since} for {blocker}, and is at entry {now}"
            )));
        }
    }
    Ok(None)
}

/// How often each node has looked through all its copies.
async fn gc_rounds(metadata: &Metadata) -> Result<BTreeMap<NodeId, u64>> {
    match metadata.cluster_query(ClusterQuery::Status).await? {
        ClusterResponse::Status(status) => {
            Ok(status.collect.iter().map(|(node, progress)| (*node, progress.rounds)).collect())
        }
        _ => bail!("unexpected response type from the metadata service"),
    }
}

/// As [`converge`], of a cluster of processes.
pub async fn wait(cluster: &Cluster, timeout: Duration, collected: bool) -> Result<Convergence> {
    let gateway = internal_gateway(&cluster_section_of(&cluster.dir)?, Fabric::Auto).await?;
    let convergence = converge(&gateway, METAS as usize, timeout, collected).await;
    gateway.shutdown().await;
    Ok(convergence)
}

/// Waits until every stripe has 14 whole shards at home; returns how long that took.
pub async fn wait_until_intact(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let gateway = internal_gateway(&cluster_section_of(&cluster.dir)?, Fabric::Auto).await?;
    let elapsed = wait_while(timeout, async || repair_pending(&gateway).await).await;
    gateway.shutdown().await;
    elapsed
}

/// Waits until the metadata lists every stripe and the nodes that respond verify ten shards of each. No cache is involved.
pub async fn wait_until_readable(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let section = cluster_section_of(&cluster.dir)?;
    wait_while(timeout, async || {
        // Started in each attempt, since that needs the metadata too.
        let gateway = internal_gateway(&section, Fabric::Auto).await?;
        let found = async { widths(&gateway, &all_stripes(gateway.metadata()).await?).await }.await;
        gateway.shutdown().await;
        let found = found?;
        let is_unreadable = found.stripes > 0 && found.min_intact < DATA_SHARDS;
        Ok(is_unreadable.then(|| format!("a stripe has only {} intact shards", found.min_intact)))
    })
    .await
}

/// Waits until every stripe has 14 whole shards at home, for `patience` at most, and then, if that is wanted, until the
/// garbage is `collected`; then compares so many metadata replicas. It asks through a gateway that serves nobody.
pub async fn converge(gateway: &Gateway, replicas: usize, timeout: Duration, collected: bool) -> Convergence {
    let repaired = wait_while(timeout, async || repair_pending(gateway).await).await;
    let collected = if collected { wait_for_collectors(gateway.metadata()).await.map(drop) } else { Ok(()) };
    let replica_mismatches = replicas::compare(gateway.metadata(), replicas).await;
    Convergence {
        table: StripeTable::read(gateway.metadata()).await,
        repaired,
        collected,
        replica_mismatches,
    }
}

/// What is missing, if anything is.
async fn repair_pending(gateway: &Gateway) -> Result<Option<String>> {
    let StripeTable { map, rows } = StripeTable::read(gateway.metadata()).await?;
    let (full, groups) = (map.groups_at_full_width(), map.groups.len());
    if full < groups {
        return Ok(Some(format!("{full} of {groups} placement groups are at full width")));
    }
    let misplaced = rows.iter().filter(|row| !row.overrides.is_empty()).count();
    if misplaced > 0 {
        return Ok(Some(format!("{misplaced} stripes have misplaced shards")));
    }
    let widths = widths(gateway, &rows).await?;
    if widths.full == widths.stripes {
        return Ok(None);
    }
    if widths.min_intact == 0 && widths.full == 0 {
        bail!("no node responded");
    }
    let (full, all, min_shards) = (widths.full, widths.stripes, widths.min_intact);
    Ok(Some(format!("{full} of {all} stripes have 14 intact shards; the worst has {min_shards}")))
}
