//! Checks on a running cluster that every live stripe returns to full width (all its shards) without
//! intervention (I5), and that garbage is collected (I6).
//!
//! The metadata is checked first, because that is cheap. Once it shows full width, the nodes read
//! and verify every shard, and repair any damage that they find.

use crate::checks::Violation;
use crate::checks::replicas;
use crate::cluster::{Cluster, META_REPLICAS};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_daemon::connect::cluster_section_of;
use tenfour_daemon::internal_gateway::start_internal_gateway;
use tenfour_daemon::verify::verify_widths;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::PendingRelease;
use tenfour_metadata_client::api::{ClusterQuery, ClusterResponse, IndexQuery, IndexResponse};
use tenfour_placement::ClusterMap;
use tenfour_rdma::Fabric;
use tenfour_report::stripes::all_stripes;
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::{NodeId, StripeRow};
use tokio::time::{Instant, sleep};

/// Number of GC rounds after which a node has certainly scanned all its shards. Allows for one
/// round that was already in progress and one that was not yet reported.
const GC_ROUNDS_PER_FULL_SCAN: u64 = 3;
/// Time after the last fault within which every stripe must be back to full width.
pub const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after the last write within which garbage must be collected.
const GC_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A snapshot of the cluster map and all stripe rows.
pub struct StripeTable {
    pub map: ClusterMap,
    pub rows: Vec<StripeRow>,
}

impl StripeTable {
    /// Reads the map and all rows, sorted by id.
    pub async fn read(metadata: &Metadata) -> Result<Self> {
        let map = metadata.refresh_map().await?;
        Ok(Self {
            map: ClusterMap::clone(&map),
            rows: all_stripes(metadata).await?,
        })
    }
}

/// The result of waiting for a cluster to converge.
pub struct Convergence {
    /// The final stripe table, or the error from reading it.
    pub table: Result<StripeTable>,
    /// Time until every stripe was intact, or the reason for the timeout.
    pub repair_result: Result<Duration>,
    /// The result of waiting for garbage collection; `Ok` if the wait was not requested.
    pub gc_result: Result<()>,
    /// Differences between the metadata replicas.
    pub replica_mismatches: Vec<Violation>,
}

impl Convergence {
    pub fn violations(&self) -> Vec<Violation> {
        let repair_error = self.repair_result.as_ref().err();
        let repair_violation = repair_error.map(|reason| {
            Violation::new("I5", format!("some stripes are still degraded {reason:#}"))
        });
        let gc_error = self.gc_result.as_ref().err();
        let gc_violation = gc_error.map(|reason| {
            Violation::new("I6", format!("garbage is still not collected {reason:#}"))
        });
        let table_error = self.table.as_ref().err();
        let table_violation = table_error.map(|reason| {
            Violation::new("I7", format!("failed to read the stripe table: {reason:#}"))
        });
        self.replica_mismatches
            .iter()
            .cloned()
            .chain(repair_violation)
            .chain(gc_violation)
            .chain(table_violation)
            .collect()
    }
}

/// Returns the violation for a cluster that could not be queried at all.
pub fn convergence_violation(error: &anyhow::Error) -> Violation {
    Violation::new("I7", format!("the cluster did not converge: {error:#}"))
}

/// Polls `check_pending` until it returns `None`, and returns the elapsed time. On timeout, fails
/// with the last reason that `check_pending` returned.
async fn wait_while(
    timeout: Duration,
    mut check_pending: impl AsyncFnMut() -> Result<Option<String>>,
) -> Result<Duration> {
    let started = Instant::now();
    loop {
        let reason = match check_pending().await {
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

/// Waits until garbage is collected: no overwritten data is still retained for readers, and every
/// node has then scanned all its shards.
async fn wait_for_gc_completion(metadata: &Metadata) -> Result<Duration> {
    let mut initial_rounds = BTreeMap::new();
    wait_while(GC_TIMEOUT, async || {
        let pending_reason = describe_pending_release(metadata).await?;
        if pending_reason.is_some() {
            initial_rounds.clear();
            return Ok(pending_reason);
        }
        Ok(describe_lagging_node(
            &mut initial_rounds,
            &gc_rounds(metadata).await?,
        ))
    })
    .await
}

/// Describes a node that has not completed a full scan since its round count in `initial_rounds`,
/// if there is one.
fn describe_lagging_node(
    initial_rounds: &mut BTreeMap<NodeId, u64>,
    current_rounds: &BTreeMap<NodeId, u64>,
) -> Option<String> {
    let describe_lag = |(node, rounds): (&NodeId, &u64)| {
        let initial_rounds = initial_rounds.entry(*node).or_insert(*rounds);
        // A restarted node counts from zero again.
        *initial_rounds = *rounds.min(initial_rounds);
        (*rounds < *initial_rounds + GC_ROUNDS_PER_FULL_SCAN)
            .then(|| format!("{node} has not finished scanning its shards"))
    };
    if current_rounds.is_empty() {
        Some("no node has reported".to_owned())
    } else {
        current_rounds.iter().filter_map(describe_lag).last()
    }
}

/// Describes replaced data that some metadata group has not released yet, if there is any.
async fn describe_pending_release(metadata: &Metadata) -> Result<Option<String>> {
    for group in metadata.index_groups() {
        let response = metadata.query(group, IndexQuery::PendingRelease).await?;
        if let IndexResponse::PendingRelease(Some(PendingRelease {
            replaced_at_index: replaced_at,
            is_releasable: can_release,
        })) = response.response
        {
            let blocker = if can_release { "watermarks" } else { "readers" };
            let applied_index = response.applied;
            return Ok(Some(format!(
                "{group} is holding data replaced at entry {replaced_at} for {blocker}, and is at entry \
                 {applied_index}"
            )));
        }
    }
    Ok(None)
}

/// Returns the number of GC rounds that each node has completed.
async fn gc_rounds(metadata: &Metadata) -> Result<BTreeMap<NodeId, u64>> {
    match metadata.cluster_query(ClusterQuery::Status).await? {
        ClusterResponse::Status(status) => Ok(status
            .gc
            .iter()
            .map(|(node, progress)| (*node, progress.rounds))
            .collect()),
        _ => bail!("unexpected response type from the metadata service"),
    }
}

/// Runs [`converge`] against a cluster of real processes.
pub async fn wait_for_convergence(
    cluster: &Cluster,
    timeout: Duration,
    wait_for_gc: bool,
) -> Result<Convergence> {
    let gateway = start_internal_gateway(&cluster_section_of(&cluster.dir)?, Fabric::Auto).await?;
    let convergence = converge(&gateway, META_REPLICAS as usize, timeout, wait_for_gc).await;
    gateway.shutdown().await;
    Ok(convergence)
}

/// Waits until every stripe has all its shards intact on their home disks. Returns the elapsed time.
pub async fn wait_until_intact(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let gateway = start_internal_gateway(&cluster_section_of(&cluster.dir)?, Fabric::Auto).await?;
    let elapsed = wait_while(timeout, async || describe_pending_repair(&gateway).await).await;
    gateway.shutdown().await;
    elapsed
}

/// Waits until the stripe table can be read and the reachable nodes verify enough shards of each
/// stripe. No cache is involved.
pub async fn wait_until_readable(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let section = cluster_section_of(&cluster.dir)?;
    wait_while(timeout, async || {
        // Start a new gateway in each attempt, because gateway startup also needs the metadata
        // service and may fail.
        let gateway = start_internal_gateway(&section, Fabric::Auto).await?;
        let stats =
            async { verify_widths(&gateway, &all_stripes(gateway.metadata()).await?).await }.await;
        gateway.shutdown().await;
        let stats = stats?;
        let is_unreadable = stats.max_missing > PARITY_SHARDS;
        Ok(is_unreadable.then(|| format!("a stripe lacks {} shards", stats.max_missing)))
    })
    .await
}

/// Waits up to `timeout` until every stripe has all its shards intact on their home disks, and
/// optionally until garbage is collected. Then compares the state of the `replica_count` metadata
/// replicas. `gateway` is an internal gateway that serves no clients.
pub async fn converge(
    gateway: &Gateway,
    replica_count: usize,
    timeout: Duration,
    wait_for_gc: bool,
) -> Convergence {
    let repair_result = wait_while(timeout, async || describe_pending_repair(gateway).await).await;
    let gc_result = if wait_for_gc {
        wait_for_gc_completion(gateway.metadata()).await.map(drop)
    } else {
        Ok(())
    };
    let replica_mismatches = replicas::compare(gateway.metadata(), replica_count).await;
    Convergence {
        table: StripeTable::read(gateway.metadata()).await,
        repair_result,
        gc_result,
        replica_mismatches,
    }
}

/// Describes the outstanding repair work, if there is any.
async fn describe_pending_repair(gateway: &Gateway) -> Result<Option<String>> {
    let StripeTable { map, rows } = StripeTable::read(gateway.metadata()).await?;
    let (full_groups, total_groups) = (map.groups_at_full_width(), map.groups.len());
    if full_groups < total_groups {
        return Ok(Some(format!(
            "{full_groups} of {total_groups} placement groups are at full width"
        )));
    }
    let misplaced_count = rows.iter().filter(|row| !row.overrides.is_empty()).count();
    if misplaced_count > 0 {
        return Ok(Some(format!(
            "{misplaced_count} stripes have misplaced shards"
        )));
    }
    let widths = verify_widths(gateway, &rows).await?;
    if widths.full_width_stripes == widths.stripes {
        return Ok(None);
    }

    let (full_stripes, total_stripes, max_missing) = (
        widths.full_width_stripes,
        widths.stripes,
        widths.max_missing,
    );
    Ok(Some(format!(
        "{full_stripes} of {total_stripes} stripes have all shards intact; the worst lacks {max_missing}"
    )))
}
