//! Keeps a client's cached cluster map and config (buckets and users) up to date. A long poll
//! detects changes, and a linearizable read fetches them.
//!
//! One metadata replica answers a poll from its local state, and that replica may lag or be
//! partitioned. Polls therefore rotate through the replicas, and the client also reads the map
//! periodically. After each successful poll, the client asks the same replica for the current
//! addresses of all replicas.
//!
//! Where possible, only deltas are transferred, because a thousand processes may request the same
//! change at once.

use crate::api::{ClusterQuery, ClusterResponse, queries};
use crate::client::{ClientInner, Metadata, MetadataError, invalid_response_error};
use crate::net::{FrameKind, postcard_encoder};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_placement::{ClusterMap, MapDelta};
use tenfour_types::backoff::{Backoff, jitter};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::level::CLUSTER_QUERY_COUNTS;
use tenfour_types::{ConfigVersion, Epoch, Scaled};

/// Timeout of a long poll. The server responds after 10 s if nothing has changed.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum and maximum delay after a failed poll, so that restarting replicas are not overwhelmed.
const POLL_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(2));
/// The client waits for a random time between polls. The maximum wait is this value times the
/// number of storage nodes, capped at `JITTER_MAX`.
///
/// Each node that registers creates a new map epoch. If many nodes start together and clients did
/// not wait, every client would fetch every epoch separately. In a large cluster, that costs a
/// thousand queries per epoch.
const JITTER_PER_NODE: Duration = Duration::from_micros(500);
const JITTER_MAX: Duration = Duration::from_millis(500);
/// Approximate interval at which the map is read even if no poll reports a change.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Polls for changes until the last `Metadata` handle is dropped.
pub(super) async fn poll_for_changes(weak_client: Weak<ClientInner>) {
    // Start at a random replica, to spread the load.
    let mut next_replica_index: usize = rand::random_range(0..1024);
    let mut backoff = Backoff::new(POLL_BACKOFF_RANGE.0, POLL_BACKOFF_RANGE.1);
    // Add jitter, so that processes that started together do not all read at the same time.
    let refresh_interval: Duration =
        MAP_REFRESH_INTERVAL / 2 + jitter(MAP_REFRESH_INTERVAL / 2, rand::random());
    let mut last_map_refresh = Instant::now();
    // Discover the replicas immediately, because a short-lived process may exit before its first
    // poll returns.
    if let Some(client_inner) = weak_client.upgrade() {
        Metadata {
            inner: client_inner,
        }
        .discover_replicas()
        .await;
    }
    loop {
        let Some(client_inner) = weak_client.upgrade() else {
            return;
        };
        let metadata = Metadata {
            inner: client_inner,
        };
        let cached_versions = (
            metadata.inner.map.load().epoch,
            metadata.inner.config.load().version,
        );
        let links = metadata.inner.router.links();
        let responsive_links: Vec<_> = links.iter().filter(|link| !link.check_suspect()).collect();
        let replica_link = match responsive_links.len() {
            0 => links.get(next_replica_index % links.len().max(1)).cloned(),
            count => Some(Arc::clone(responsive_links[next_replica_index % count])),
        };
        next_replica_index = next_replica_index.wrapping_add(1);
        // Hold no strong reference while the poll waits, so that this task does not keep the client
        // alive.
        drop((metadata, links));
        let poll_result = match &replica_link {
            Some(replica_link) => long_poll(replica_link, cached_versions).await.or_else(|| {
                replica_link.mark_suspect();
                None
            }),
            None => None,
        };
        let Some(client_inner) = weak_client.upgrade() else {
            return;
        };
        let metadata = Metadata {
            inner: client_inner,
        };
        // Refresh the replica addresses before reading the new state, so that the addresses are at
        // least as recent as that state.
        if let Some(replica_link) = replica_link.as_ref().filter(|_| poll_result.is_some()) {
            metadata.discover_replicas_from(replica_link).await;
        }
        let are_caches_current = match poll_result {
            Some((epoch, config_version)) => {
                refresh_stale_caches(&metadata, cached_versions, epoch, config_version).await
            }
            None => false,
        };
        if last_map_refresh.elapsed() >= refresh_interval.scaled()
            && metadata.refresh_map().await.is_ok()
        {
            last_map_refresh = Instant::now();
        }
        let node_count = metadata.map().nodes.len() as u32;
        drop(metadata);
        let delay: Duration = if are_caches_current {
            backoff.reset();
            jitter(
                JITTER_PER_NODE.saturating_mul(node_count).min(JITTER_MAX),
                rand::random(),
            )
        } else {
            backoff.next_delay(rand::random())
        };
        tokio::time::sleep(delay).await;
    }
}

impl Metadata {
    /// Reads the cluster map linearizably. Returns `None` if the cached map is already current.
    pub(super) async fn fetch_newer_map(&self) -> Result<Option<Arc<ClusterMap>>, MetadataError> {
        let cached_map: Arc<ClusterMap> = self.map();
        let known_epoch = cached_map.epoch;
        let query = ClusterQuery::MapSince { known_epoch };
        let are_deltas_supported: bool = CLUSTER_QUERY_COUNTS.level_of(&query) <= self.level();
        if !are_deltas_supported || cached_map.epoch == Epoch::default() {
            return self.cluster_query(queries::Map { known_epoch }).await;
        }
        match self.cluster_query(query).await? {
            ClusterResponse::Map(map) => Ok(map),
            ClusterResponse::MapChanges(deltas) => {
                match MapDelta::apply_all(deltas.iter().map(AsRef::as_ref), &cached_map) {
                    Ok(map) => Ok(Some(Arc::new(map))),
                    Err(error) => {
                        tracing::warn!(
                            ?error,
                            epoch = %cached_map.epoch,
                            "failed to apply an incremental update to the cached cluster map; \
                             reloading it in full"
                        );
                        let known_epoch = Epoch::default();
                        self.cluster_query(queries::Map { known_epoch }).await
                    }
                }
            }
            _ => Err(invalid_response_error()),
        }
    }
}

async fn long_poll(
    link: &crate::net::Link,
    cached_versions: (Epoch, ConfigVersion),
) -> Option<(Epoch, ConfigVersion)> {
    let encode_request = postcard_encoder(&cached_versions);
    let response = link
        .get_or_connect()
        .await
        .ok()?
        .request_with_timeout(POLL_TIMEOUT.scaled(), FrameKind::Watch, 0, encode_request)
        .await
        .ok()?;
    (response.kind == FrameKind::Success)
        .then(|| response.decode())
        .flatten()
}

async fn refresh_stale_caches(
    metadata: &Metadata,
    cached_versions: (Epoch, ConfigVersion),
    reported_epoch: Epoch,
    reported_config_version: ConfigVersion,
) -> bool {
    if reported_epoch > cached_versions.0 && metadata.refresh_map().await.is_err() {
        return false;
    }
    if reported_config_version > cached_versions.1 && is_planted(Bug::StalePermissions) {
        return false;
    }
    if reported_config_version > cached_versions.1 {
        // Raising the feature level also changes the config version, so refresh the level too.
        return metadata.refresh_config().await.is_ok() && metadata.refresh_level().await.is_ok();
    }
    true
}
