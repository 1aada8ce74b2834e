//! Keeps a handle's map and config fresh: a long poll says when they changed, a linearizable read says what they are.
//!
//! A poll is answered from what one replica has applied, which may lag or be cut off: so each poll asks another one, and from time to
//! time the map is read without a poll's word. Whoever answers a poll is also asked who the replicas are: they may have moved.
//!
//! Of a map or config that is known but for its last changes only these are sent: a thousand processes ask for them at the same moment.

use crate::api::{ClusterQuery, ClusterResponse};
use crate::client::{Metadata, MetadataError, Shared, invalid_response};
use crate::net::Kind;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tenfour_placement::{ClusterMap, MapDelta};
use tenfour_types::backoff::{Backoff, jitter};
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::level::CLUSTER_QUERIES;
use tenfour_types::{ConfigVersion, Epoch, Scaled};

/// A poll is answered within this even when nothing changed (the server answers after 10 s).
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// After a failure the next poll waits, longer each time: replicas that come back are asked by everybody.
const POLL_BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// Between two polls everybody rests, by chance up to so long for each node of the cluster. When many nodes start, each makes an epoch of its own, and
/// to follow them one by one would take the replicas a thousand questions for each.
const JITTER_PER_NODE: Duration = Duration::from_micros(500);
const JITTER_MAX: Duration = Duration::from_millis(500);
/// The map is read about so often even when no poll tells of a change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the last handle is gone.
pub(super) async fn run(shared: Weak<Shared>) {
    // Handles do not all ask the same replica.
    let mut next: usize = rand::random_range(0..1024);
    let mut backoff = Backoff::new(POLL_BACKOFF.0, POLL_BACKOFF.1);
    // Processes that were started together do not read together.
    let read_every: Duration = REFRESH_INTERVAL / 2 + jitter(REFRESH_INTERVAL / 2, rand::random());
    let mut last_read = Instant::now();
    // Also for who runs for a moment only.
    if let Some(shared) = shared.upgrade() {
        Metadata { shared }.discover_replicas().await;
    }
    loop {
        let Some(strong) = shared.upgrade() else { return };
        let metadata = Metadata { shared: strong };
        let known = (metadata.shared.map.load().epoch, metadata.shared.config.load().version);
        let links = metadata.shared.router.all();
        let link = links.get(next % links.len().max(1)).cloned();
        next = next.wrapping_add(1);
        // Nothing of the handle is held while the poll waits.
        drop((metadata, links));
        let polled = match &link {
            Some(link) => poll(link, known).await,
            None => None,
        };
        let Some(strong) = shared.upgrade() else { return };
        let metadata = Metadata { shared: strong };
        // Before anything that is new is read: who has that knows the replicas as they were then.
        if let Some(link) = link.as_ref().filter(|_| polled.is_some()) {
            metadata.discover_from(link).await;
        }
        let refreshed = match polled {
            Some((epoch, config)) => refresh(&metadata, known, epoch, config).await,
            None => false,
        };
        if last_read.elapsed() >= read_every.scaled() && metadata.refresh_map().await.is_ok() {
            last_read = Instant::now();
        }
        let nodes = metadata.map().nodes.len() as u32;
        drop(metadata);
        let delay: Duration = if refreshed {
            backoff.reset();
            jitter(JITTER_PER_NODE.saturating_mul(nodes).min(JITTER_MAX), rand::random())
        } else {
            backoff.next_delay(rand::random())
        };
        tokio::time::sleep(delay).await;
    }
}

impl Metadata {
    /// The newest map, linearizably, if it is newer than this handle's.
    pub(super) async fn newer_map(&self) -> Result<Option<Arc<ClusterMap>>, MetadataError> {
        let known: Arc<ClusterMap> = self.map();
        let since = ClusterQuery::MapSince { known: known.epoch };
        let is_understood: bool = CLUSTER_QUERIES.level_of(&since) <= self.level();
        if !is_understood || known.epoch == Epoch::default() {
            return self.fetch_full_map(known.epoch).await;
        }
        match self.cluster_query(since).await? {
            ClusterResponse::Map(map) => Ok(map),
            ClusterResponse::MapChanges(steps) => {
                match MapDelta::apply_all(steps.iter().map(AsRef::as_ref), &known) {
                    Ok(map) => Ok(Some(Arc::new(map))),
                    Err(error) => {
                        tracing::warn!(?error, epoch = %known.epoch, "failed to apply the changes to the cached cluster map; reloading it in full");
                        self.fetch_full_map(Epoch::default()).await
                    }
                }
            }
            _ => Err(invalid_response()),
        }
    }

    async fn fetch_full_map(&self, known: Epoch) -> Result<Option<Arc<ClusterMap>>, MetadataError> {
        match self.cluster_query(ClusterQuery::Map { known }).await? {
            ClusterResponse::Map(map) => Ok(map),
            _ => Err(invalid_response()),
        }
    }
}

async fn poll(link: &crate::net::Link, known: (Epoch, ConfigVersion)) -> Option<(Epoch, ConfigVersion)> {
    let fill = |out: &mut Vec<u8>| {
        postcard::to_io(&known, out).map(drop).map_err(|_| std::io::ErrorKind::InvalidInput.into())
    };
    let response = link
        .connection()
        .await
        .ok()?
        .request_with_timeout(POLL_TIMEOUT.scaled(), Kind::Watch, 0, fill)
        .await
        .ok()?;
    (response.kind == Kind::Done).then(|| response.decode()).flatten()
}

async fn refresh(
    metadata: &Metadata,
    known: (Epoch, ConfigVersion),
    epoch: Epoch,
    config: ConfigVersion,
) -> bool {
    if epoch > known.0 && metadata.refresh_map().await.is_err() {
        return false;
    }
    if config > known.1 && is_planted(Bug::StalePermissions) {
        return false;
    }
    if config > known.1 {
        // Raising the level is a change of the config as well.
        return metadata.refresh_config().await.is_ok() && metadata.refresh_level().await.is_ok();
    }
    true
}
