//! Waits for a running cluster to converge, that is, to finish repair and garbage collection. This
//! checks two invariants from `docs/TESTING.md`: every live stripe regains all its shards without
//! operator intervention (I5), and garbage is collected (I6).
//!
//! The metadata is checked first, because that is cheap. Once it shows no missing or misplaced
//! shard, the storage nodes are asked to read and verify every shard. They repair any damage that
//! they find.

use crate::checks::Violation;
use crate::checks::replicas;
use crate::cluster::{Cluster, META_REPLICA_COUNT};
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::time::Duration;
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_daemon::internal_gateway::start_internal_gateway;
use tenfour_daemon::verify::verify_stripes;
use tenfour_gateway::Gateway;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::index::PendingRelease;
use tenfour_metadata_client::api::queries;
use tenfour_metadata_client::api::{IndexQuery, IndexResponse};
use tenfour_placement::ClusterMap;
use tenfour_rdma::Fabric;
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_types::limits::PARITY_SHARDS;
use tenfour_types::{NodeId, StripeRow};
use tokio::time::{Instant, sleep};

/// Once a node's count of garbage collection passes has grown by this much, the node has run a
/// whole pass since the wait began. Two increments are not enough. The first may come from a pass
/// that had finished but was not reported yet, and the second from a pass that was already in
/// progress.
const GC_COUNT_INCREASE_FOR_NEW_PASS: u64 = 3;
/// Time after the last fault within which every stripe must have all 14 shards again.
pub const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after the last write within which garbage must be collected.
pub(super) const GC_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// A snapshot of the cluster map and of all stripe rows. A stripe row is the metadata of one
/// stripe.
pub struct StripeTable {
    pub map: ClusterMap,
    pub rows: Vec<StripeRow>,
}

impl StripeTable {
    /// Reads the cluster map and all stripe rows. The rows are sorted by stripe id.
    pub async fn read(metadata: &Metadata) -> Result<Self> {
        let map = metadata.refresh_map().await?;
        Ok(Self {
            map: ClusterMap::clone(&map),
            rows: fetch_all_stripes(metadata).await?,
        })
    }

    /// Returns the stripes that are still live in `later_table`, and have the same placement there.
    pub(super) fn stripes_unchanged_in<'a>(
        &'a self,
        later_table: &'a Self,
    ) -> impl Iterator<Item = &'a StripeRow> {
        self.rows.iter().filter(move |row| {
            let later_row = later_table
                .rows
                .binary_search_by_key(&row.id, |candidate| candidate.id)
                .ok()
                .map(|index| &later_table.rows[index]);
            later_row.is_some_and(|later_row| {
                later_row.live_bytes > 0
                    && (later_row.group, &later_row.overrides) == (row.group, &row.overrides)
            }) && self.map.placement_group(row.group) == later_table.map.placement_group(row.group)
        })
    }
}

/// The result of waiting for a cluster to finish repair and garbage collection.
pub struct ConvergenceReport {
    /// The final stripe table, or the error that prevented reading it.
    pub stripe_table: Result<StripeTable>,
    /// How long it took until every stripe was intact. If the wait timed out, the error describes
    /// the remaining damage.
    pub repair_result: Result<Duration>,
    /// The result of waiting for garbage collection; `Ok` if the wait was not requested.
    pub gc_result: Result<()>,
    /// Differences between the metadata replicas.
    pub replica_mismatches: Vec<Violation>,
}

impl ConvergenceReport {
    pub fn violations(&self) -> Vec<Violation> {
        let repair_error = self.repair_result.as_ref().err();
        let repair_violation = repair_error.map(|error| {
            Violation::new("I5", format!("some stripes are still degraded: {error:#}"))
        });
        let gc_error = self.gc_result.as_ref().err();
        let gc_violation = gc_error.map(|error| {
            Violation::new("I6", format!("garbage has not been collected: {error:#}"))
        });
        let table_error = self.stripe_table.as_ref().err();
        let table_violation = table_error.map(|error| {
            Violation::new("I7", format!("failed to read the stripe table: {error:#}"))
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
pub fn unreachable_cluster_violation(error: &anyhow::Error) -> Violation {
    Violation::new("I7", format!("the cluster did not converge: {error:#}"))
}

/// Polls `check_pending` until it returns `None`, and returns the elapsed time. While work remains,
/// `check_pending` returns a description of it. A timeout error contains the last description.
pub(super) async fn wait_while_pending(
    timeout: Duration,
    mut check_pending: impl AsyncFnMut() -> Result<Option<String>>,
) -> Result<Duration> {
    let started_at = Instant::now();
    loop {
        let reason = match check_pending().await {
            Ok(None) => return Ok(started_at.elapsed()),
            Ok(Some(reason)) => reason,
            Err(error) => format!("{error:#}"),
        };
        if started_at.elapsed() > timeout {
            bail!("timed out after {} s: {reason}", timeout.as_secs());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until garbage is collected. The metadata groups (Raft groups) retain overwritten data for
/// reads in progress, so they must first release all such data. Then every storage node must
/// complete a new garbage collection pass over its shards.
async fn wait_for_gc_completion(metadata: &Metadata) -> Result<Duration> {
    let mut initial_pass_counts = BTreeMap::new();
    wait_while_pending(GC_TIMEOUT, async || {
        let pending_reason = describe_pending_release(metadata).await?;
        if pending_reason.is_some() {
            initial_pass_counts.clear();
            return Ok(pending_reason);
        }
        Ok(describe_lagging_node(
            &mut initial_pass_counts,
            &fetch_gc_pass_counts(metadata).await?,
        ))
    })
    .await
}

/// Describes a node that has not yet completed a new garbage collection pass, or returns `None` if
/// all nodes have. The first time it sees a node, it records that node's pass count in
/// `initial_pass_counts`.
fn describe_lagging_node(
    initial_pass_counts: &mut BTreeMap<NodeId, u64>,
    current_pass_counts: &BTreeMap<NodeId, u64>,
) -> Option<String> {
    let describe_lag = |(node_id, pass_count): (&NodeId, &u64)| {
        let initial_count = initial_pass_counts.entry(*node_id).or_insert(*pass_count);
        // A restarted node counts from zero again.
        *initial_count = *pass_count.min(initial_count);
        (*pass_count < *initial_count + GC_COUNT_INCREASE_FOR_NEW_PASS).then(|| {
            format!("node {node_id} has not finished a garbage collection pass over its shards")
        })
    };
    if current_pass_counts.is_empty() {
        Some("no node has reported its garbage collection progress".to_owned())
    } else {
        current_pass_counts.iter().filter_map(describe_lag).last()
    }
}

/// If a metadata group still retains overwritten data, returns a description of that data.
async fn describe_pending_release(metadata: &Metadata) -> Result<Option<String>> {
    for group_id in metadata.index_groups() {
        let response = metadata.query(group_id, IndexQuery::PendingRelease).await?;
        if let IndexResponse::PendingRelease(Some(PendingRelease {
            replaced_at_index: replaced_log_index,
            is_releasable,
        })) = response.response
        {
            let waiting_for = if is_releasable {
                "the next Watermark command"
            } else {
                "reads in progress"
            };
            let applied_index = response.applied_index;
            return Ok(Some(format!(
                "{group_id} has not released the data that was overwritten or deleted at log index \
                 {replaced_log_index} for garbage collection (waiting for {waiting_for}; applied \
                 index {applied_index})"
            )));
        }
    }
    Ok(None)
}

/// Returns the number of garbage collection passes that each node has completed.
async fn fetch_gc_pass_counts(metadata: &Metadata) -> Result<BTreeMap<NodeId, u64>> {
    let status = metadata.cluster_query(queries::Status).await?;
    Ok(status
        .gc
        .iter()
        .map(|(node_id, progress)| (*node_id, progress.rounds))
        .collect())
}

/// Runs [`wait_for_convergence_via`] on a cluster of real processes. Starts a temporary gateway in
/// this process to do so.
pub async fn wait_for_convergence(
    cluster: &Cluster,
    timeout: Duration,
    wait_for_gc: bool,
) -> Result<ConvergenceReport> {
    let gateway =
        start_internal_gateway(&read_local_cluster_section(&cluster.dir)?, Fabric::Auto).await?;
    let convergence_report =
        wait_for_convergence_via(&gateway, META_REPLICA_COUNT as usize, timeout, wait_for_gc).await;
    gateway.shutdown().await;
    Ok(convergence_report)
}

/// Waits until every stripe has all its shards intact on their assigned disks. Returns the elapsed
/// time.
pub async fn wait_until_intact(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let gateway =
        start_internal_gateway(&read_local_cluster_section(&cluster.dir)?, Fabric::Auto).await?;
    let wait_result =
        wait_while_pending(timeout, async || describe_pending_repair(&gateway).await).await;
    gateway.shutdown().await;
    wait_result
}

/// Waits until the stripe table is readable, and every stripe has enough intact shards on reachable
/// nodes to be read. The check bypasses the gateways' caches.
pub async fn wait_until_readable(cluster: &Cluster, timeout: Duration) -> Result<Duration> {
    let cluster_section = read_local_cluster_section(&cluster.dir)?;
    wait_while_pending(timeout, async || {
        // Start a new gateway in each attempt, because gateway startup also needs the metadata
        // service and may fail.
        let gateway = start_internal_gateway(&cluster_section, Fabric::Auto).await?;
        let shard_stats =
            async { verify_stripes(&gateway, &fetch_all_stripes(gateway.metadata()).await?).await }
                .await;
        gateway.shutdown().await;
        let shard_stats = shard_stats?;
        let is_unreadable = shard_stats.max_missing_shards > PARITY_SHARDS;
        Ok(is_unreadable.then(|| {
            format!(
                "a stripe is unreadable: {} of its shards are missing",
                shard_stats.max_missing_shards
            )
        }))
    })
    .await
}

/// Waits up to `timeout` until every stripe has all its shards intact on their assigned disks. If
/// `wait_for_gc` is set, also waits until garbage is collected. Then compares the states of the
/// `replica_count` metadata replicas.
///
/// `gateway` is used only for these checks, and serves no clients.
pub async fn wait_for_convergence_via(
    gateway: &Gateway,
    replica_count: usize,
    timeout: Duration,
    wait_for_gc: bool,
) -> ConvergenceReport {
    let repair_result =
        wait_while_pending(timeout, async || describe_pending_repair(gateway).await).await;
    let gc_result = if wait_for_gc {
        wait_for_gc_completion(gateway.metadata()).await.map(drop)
    } else {
        Ok(())
    };
    let replica_mismatches =
        replicas::compare_replica_states(gateway.metadata(), replica_count).await;
    ConvergenceReport {
        stripe_table: StripeTable::read(gateway.metadata()).await,
        repair_result,
        gc_result,
        replica_mismatches,
    }
}

/// Describes the outstanding repair work, if there is any.
async fn describe_pending_repair(gateway: &Gateway) -> Result<Option<String>> {
    let StripeTable { map, rows } = StripeTable::read(gateway.metadata()).await?;
    let healthy_group_count = map.healthy_group_count();
    let total_group_count = map.groups.len();
    if healthy_group_count < total_group_count {
        return Ok(Some(format!(
            "only {healthy_group_count} of {total_group_count} placement groups have all 14 disks available"
        )));
    }
    let misplaced_count = rows.iter().filter(|row| !row.overrides.is_empty()).count();
    if misplaced_count > 0 {
        return Ok(Some(format!(
            "{misplaced_count} stripes have shards that are not on their assigned disks"
        )));
    }
    let shard_stats = verify_stripes(gateway, &rows).await?;
    if shard_stats.full_width_stripe_count == shard_stats.stripe_count {
        return Ok(None);
    }

    let intact_stripe_count = shard_stats.full_width_stripe_count;
    let total_stripe_count = shard_stats.stripe_count;
    let max_missing_shards = shard_stats.max_missing_shards;
    Ok(Some(format!(
        "{intact_stripe_count} of {total_stripe_count} stripes have all shards intact; the most degraded \
         stripe is missing {max_missing_shards} shards"
    )))
}
