//! Probes this replica's links to all others. Each response carries the peer's own results, so that
//! every replica can tell which one is best connected.

use super::ReplicaCore;
use crate::raft_types::Replica;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tenfour_metadata_client::api::cluster::HostIdentity;
use tenfour_metadata_client::api::links::ReplicaReport;
use tenfour_metadata_client::net::{Connection, FrameKind, Link};
use tenfour_types::level::LINK_PROBES_LEVEL;
use tenfour_types::limits::PROBE_PADDING_BYTES;
use tenfour_types::{Level, Scaled};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

const PROBE_INTERVAL: Duration = Duration::from_millis(400);
const SMALL_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const LARGE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Only one probe in this many is large, so that probes do not fill a slow link.
const PROBES_PER_LARGE_PROBE: u32 = 8;
/// A peer is unreachable after this many failed probes of one size in a row.
const FAILURES_MAX: u32 = 2;

/// Keeps one task running for each other member of group 0.
pub(super) async fn probe_peers(core: Arc<ReplicaCore>) {
    if Level::process_max() < LINK_PROBES_LEVEL {
        return;
    }
    let mut tasks = JoinSet::new();
    let mut probed_peers: BTreeMap<u64, (Replica, AbortHandle)> = BTreeMap::new();
    let mut metrics = core.cluster_group().raft.server_metrics();
    loop {
        let stored_membership = Arc::clone(&metrics.borrow_and_update().membership_config);
        let membership = stored_membership.membership();
        probed_peers.retain(|id, (replica, task)| {
            let is_unchanged = membership.get_node(id) == Some(replica);
            if !is_unchanged {
                task.abort();
                core.peer_links.reachability.forget(*id);
            }
            is_unchanged
        });
        for (id, replica) in membership.nodes().filter(|(id, _)| **id != core.id) {
            if !probed_peers.contains_key(id)
                && let Ok(link) = core.peer_links.control_link(*id, replica)
            {
                let task = tasks.spawn(probe_peer(Arc::clone(&core), *id, link));
                probed_peers.insert(*id, (replica.clone(), task));
            }
        }
        while tasks.try_join_next().is_some() {}
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

enum ProbeResult {
    /// Releases before feature level 6 do not send their host.
    Report(ReplicaReport, Option<HostIdentity>),
    /// The peer runs a release without probes.
    Unsupported,
    Failed,
}

async fn probe_peer(core: Arc<ReplicaCore>, peer_id: u64, link: Arc<Link>) {
    let reachability = &core.peer_links.reachability;
    let mut connection = None;
    let mut small_failure_count = 0;
    let mut large_failure_count = 0;
    for probe_number in (1..=PROBES_PER_LARGE_PROBE).cycle() {
        let is_retry = (1..FAILURES_MAX).contains(&large_failure_count);
        let is_large =
            is_retry || (probe_number == PROBES_PER_LARGE_PROBE && small_failure_count == 0);
        match probe(&link, &mut connection, is_large).await {
            ProbeResult::Report(report, host) => {
                small_failure_count = 0;
                if is_large {
                    large_failure_count = 0;
                }
                if large_failure_count < FAILURES_MAX {
                    reachability.record_report(peer_id, report);
                    reachability.set_host(peer_id, host);
                }
            }
            ProbeResult::Unsupported => {
                reachability.forget(peer_id);
                sleep(PROBE_INTERVAL.scaled()).await;
                continue;
            }
            ProbeResult::Failed if is_large => large_failure_count += 1,
            ProbeResult::Failed => {
                small_failure_count += 1;
                // The size was not the cause, so a small probe will show that the peer is back.
                large_failure_count = 0;
            }
        }
        if small_failure_count.max(large_failure_count) >= FAILURES_MAX {
            reachability.record_unreachable(peer_id);
        }
        sleep(PROBE_INTERVAL.scaled()).await;
    }
}

/// Sends one probe. It uses a connection of its own, because a lost packet holds up everything
/// behind it. After a failure, `open_connection` is `None`.
async fn probe(
    link: &Link,
    open_connection: &mut Option<Arc<Connection>>,
    is_large: bool,
) -> ProbeResult {
    let connection = match open_connection.take().filter(|open| open.is_open()) {
        Some(connection) => connection,
        None => match link.open_dedicated_connection().await {
            Ok(connection) => connection,
            Err(_) => return ProbeResult::Failed,
        },
    };
    if connection.max_feature_level < LINK_PROBES_LEVEL {
        *open_connection = Some(connection);
        return ProbeResult::Unsupported;
    }
    let response = if is_large {
        connection.probe(LARGE_PROBE_TIMEOUT.scaled(), PROBE_PADDING_BYTES)
    } else {
        connection.probe(SMALL_PROBE_TIMEOUT.scaled(), 0)
    };
    let response = response
        .await
        .ok()
        .filter(|frame| frame.kind == FrameKind::Success);
    let Some((report, host)) = response.and_then(|frame| frame.decode_extensible()) else {
        return ProbeResult::Failed;
    };
    *open_connection = Some(connection);
    ProbeResult::Report(report, host)
}
