//! The client of the metadata service. It finds Raft leaders, reconnects, and retransmits commands
//! with their original command id.
//!
//! The client caches the cluster map and the config, which holds buckets and users. Both are
//! versioned. The response to a linearizable read carries the version that the server used, so that
//! the client can detect a stale cache.
//!
//! A command whose outcome is unknown at the deadline is reported as
//! [`MetadataError::OutcomeUnknown`], never as failed.
//!
//! The body of an `async fn` is compiled again in each crate that polls it. The methods that reach
//! the retry loop and the codecs therefore return boxed futures, and are never inlined.

mod cache;
mod config;
mod export;
mod follow;
mod groups;
mod job_reports;
mod join;
mod lease;
mod level;
mod links;
mod list;
mod locations;
mod members;
mod quota;
mod replicas;
mod replication;
mod route;
pub mod status;
mod time;

pub use config::ConfigScope;
pub use export::{GroupExport, GroupLogIndexes};
pub use groups::command_key;
pub use join::{JoinError, JoinResponse, request_join};
pub use lease::{CommandTicket, Lease, ReadTicket, StripeTicket};
pub use members::FlushWait;
pub use quota::QuotaCheck;
pub use replicas::ReplicaSet;
pub use status::{GroupStatus, MetadataStatus, ReplicaStatus};

use crate::api::cluster::{BucketChange, Heartbeat, HeartbeatResponse};
use crate::api::queries::ClusterRead;
use crate::api::{
    ClusterCommand, ClusterEnvelope, ClusterQuery, ClusterRejection, ClusterReply, ClusterResponse,
    Config,
};
use crate::jobs::{Job, JobKind, JobRegistry};
use crate::net::FrameKind;
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use route::Router;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::time::Duration;
use tenfour_placement::ClusterMap;
use tenfour_rdma::ClusterKey;
use tenfour_types::level::{CLUSTER_COMMAND_COUNTS, CLUSTER_QUERY_COUNTS, CONFIG_ENTRIES_LEVEL};
use tenfour_types::limits::BUCKET_SETTINGS_BYTES_MAX;
use tenfour_types::{ClusterId, CommandId, Epoch, HostPort, LeaseId, Level, MetaGroupId, Scaled};
use thiserror::Error;
use tokio::sync::{Mutex, watch};

const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Connection options of a metadata client.
#[derive(Clone)]
pub struct MetadataClientOptions {
    pub cluster: ClusterId,
    pub cluster_key: ClusterKey,
    /// Addresses of replicas. One reachable replica is enough to discover the others.
    pub replica_addresses: Vec<HostPort>,
    /// Timeout of a request, including retries.
    pub timeout: Duration,
}

impl MetadataClientOptions {
    /// Creates options with the default timeout of 10 seconds.
    pub fn new(
        cluster: ClusterId,
        cluster_key: ClusterKey,
        replica_addresses: Vec<impl Into<HostPort>>,
    ) -> Self {
        let replica_addresses = replica_addresses.into_iter().map(Into::into).collect();
        Self {
            cluster,
            cluster_key,
            replica_addresses,
            timeout: Duration::from_secs(10),
        }
    }
}

/// Error of a metadata request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MetadataError {
    /// No leader accepted the request before the deadline; it had no effect.
    #[error("the metadata service is unavailable: {0}")]
    Unavailable(String),
    /// The deadline passed after the command was sent. The command may have been applied already,
    /// or may be applied later.
    #[error(
        "timed out waiting for the metadata service: the command may or may not have been applied"
    )]
    OutcomeUnknown,
    /// No replica has this cluster id and key; the request had no effect.
    #[error("no metadata replica matches this cluster id and cluster key: {0}")]
    ClusterMismatch(String),
    /// The request itself is invalid; it had no effect.
    #[error("the metadata service rejected the request: {0}")]
    Rejected(String),
    /// Some process in the cluster does not support the request yet. The request had no effect.
    #[error(
        "this operation requires feature level {required}, but the cluster is at level {current} \
         until its upgrade completes: run `tenfour admin level` to see which processes still need \
         upgrading"
    )]
    FeatureLevelTooLow {
        /// The feature level that the request requires.
        required: Level,
        /// The cluster's feature level.
        current: Level,
    },
    /// A metadata group was split while the request was in progress. The request had no effect, and
    /// can be retried.
    #[error("a metadata group was just split: retry the request")]
    GroupSplit,
}

impl MetadataError {
    /// Whether a retry can succeed. A command must be retried under the same id.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_)
                | Self::OutcomeUnknown
                | Self::FeatureLevelTooLow { .. }
                | Self::GroupSplit
        )
    }
}

/// A handle to the metadata service. Clones share their connections and caches.
#[derive(Clone)]
pub struct Metadata {
    inner: Arc<ClientInner>,
}

struct ClientInner {
    router: Router,
    map: ArcSwap<ClusterMap>,
    /// Publishes the map's epoch to waiters.
    epoch_sender: watch::Sender<Epoch>,
    config: ArcSwap<Config>,
    /// Notified after `config` has been updated.
    config_change_sender: watch::Sender<()>,
    config_scope: ConfigScope,
    /// Held during a full, page-by-page load of the config.
    config_load_lock: Mutex<()>,
    replica_set_sender: watch::Sender<ReplicaSet>,
    /// The cluster's cached feature level, which only increases.
    feature_level: AtomicU16,
    jobs: Arc<JobRegistry>,
}

impl Metadata {
    /// Connects to the cluster, loads the cluster map and the config (buckets and users), and
    /// starts a background task that keeps both up to date.
    pub fn connect(
        options: MetadataClientOptions,
    ) -> BoxFuture<'static, Result<Self, MetadataError>> {
        Self::connect_with_scope(options, ConfigScope::Full)
    }

    /// Like [`Metadata::connect`], but loads and refreshes only the part of the config that
    /// `config_scope` selects.
    #[inline(never)]
    pub fn connect_with_scope(
        options: MetadataClientOptions,
        config_scope: ConfigScope,
    ) -> BoxFuture<'static, Result<Self, MetadataError>> {
        Box::pin(async move {
            let metadata = Self::unconnected_with_scope(&options, config_scope);
            metadata.refresh_config().await?;
            metadata.refresh_map().await?;
            metadata.refresh_level().await?;
            tokio::spawn(follow::poll_for_changes(Arc::downgrade(&metadata.inner)));
            Ok(metadata)
        })
    }

    /// Creates a handle without contacting the cluster. Its map and config stay empty until
    /// refreshed. A refresh loads only the part of the config that is needed to route requests.
    pub fn unconnected(options: &MetadataClientOptions) -> Self {
        Self::unconnected_with_scope(options, ConfigScope::RoutingOnly)
    }

    /// Like [`Self::unconnected`], but a refresh loads the part of the config that `config_scope`
    /// selects.
    pub fn unconnected_with_scope(
        options: &MetadataClientOptions,
        config_scope: ConfigScope,
    ) -> Self {
        let inner = ClientInner {
            router: Router::new(options),
            map: ArcSwap::from_pointee(ClusterMap::default()),
            epoch_sender: watch::Sender::default(),
            config: ArcSwap::from_pointee(Config::default()),
            config_change_sender: watch::Sender::default(),
            config_scope,
            config_load_lock: Mutex::default(),
            replica_set_sender: watch::Sender::default(),
            feature_level: AtomicU16::new(Level::FIRST.0),
            jobs: Arc::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns this process's handle to a kind of background job.
    pub fn job(&self, kind: JobKind) -> Job {
        Job::new(Arc::clone(&self.inner.jobs), kind)
    }

    /// Returns the cached cluster map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.inner.map.load_full()
    }

    /// Waits for a map newer than `epoch`.
    pub async fn wait_for_map_after(&self, epoch: Epoch) -> Arc<ClusterMap> {
        // This cannot fail, because `self` keeps the sender alive.
        let _ = self
            .inner
            .epoch_sender
            .subscribe()
            .wait_for(|current_epoch| *current_epoch > epoch)
            .await;
        self.map()
    }

    /// Updates the cached cluster map with a linearizable read, and returns it.
    #[inline(never)]
    pub fn refresh_map(&self) -> BoxFuture<'_, Result<Arc<ClusterMap>, MetadataError>> {
        Box::pin(async move {
            let Some(map) = self.fetch_newer_map().await? else {
                return Ok(self.map());
            };
            replace_if_newer(&self.inner.map, map, |map| map.epoch);
            let map = self.map();
            self.inner.epoch_sender.send_if_modified(|current_epoch| {
                std::mem::replace(current_epoch, map.epoch.max(*current_epoch)) < map.epoch
            });
            Ok(map)
        })
    }

    /// Returns a receiver that is notified whenever the cached config may have changed.
    pub fn watch_config(&self) -> watch::Receiver<()> {
        self.inner.config_change_sender.subscribe()
    }

    /// Returns the cached config.
    pub fn config(&self) -> Arc<Config> {
        self.inner.config.load_full()
    }

    /// Sends a command to metadata group 0, the Raft group that holds the cluster configuration. If
    /// the change concerns the other groups, group 0 forwards it to them. This function then
    /// returns only after they have all committed it.
    ///
    /// The command gets a random id. If the leader fails, the command is retransmitted under that
    /// id, so it is applied only once.
    pub async fn cluster_command(
        &self,
        command: ClusterCommand,
    ) -> Result<ClusterReply, MetadataError> {
        self.require_level(CLUSTER_COMMAND_COUNTS.level_of(&command))
            .await?;
        // Reject an oversized bucket settings document here. The state machine checks the size too,
        // but a document that does not fit into a Raft entry would never reach it.
        if let ClusterCommand::ChangeBucket {
            change: BucketChange::Document {
                text: Some(text), ..
            },
            ..
        } = &command
            && text.len() > BUCKET_SETTINGS_BYTES_MAX
        {
            let uses_legacy_size_limits = self.level() < CONFIG_ENTRIES_LEVEL;
            return Ok(Err(if uses_legacy_size_limits {
                ClusterRejection::ConfigTooLarge
            } else {
                ClusterRejection::BucketSettingsTooLarge
            }));
        }
        let command_id = CommandId {
            lease: LeaseId(0),
            sequence: rand::random(),
        };
        self.cluster_command_with_id(Some(command_id), command)
            .await
    }

    /// Sends a command to group 0. If `command_id` is set, the command is applied at most once,
    /// however often it is sent.
    #[inline(never)]
    pub fn cluster_command_with_id(
        &self,
        command_id: Option<CommandId>,
        command: ClusterCommand,
    ) -> BoxFuture<'_, Result<ClusterReply, MetadataError>> {
        Box::pin(async move {
            let envelope = ClusterEnvelope {
                id: command_id,
                command,
            };
            self.inner
                .router
                .send_command(FrameKind::ClusterCommand, MetaGroupId(0), &envelope)
                .await
        })
    }

    /// Runs a linearizable query on group 0.
    pub async fn cluster_query<Q: ClusterRead>(
        &self,
        query: Q,
    ) -> Result<Q::Response, MetadataError> {
        let query = query.into();
        self.require_level(CLUSTER_QUERY_COUNTS.level_of(&query))
            .await?;
        let response = self.cluster_query_without_level_check(query).await?;
        Q::extract(response).ok_or_else(invalid_response_error)
    }

    #[inline(never)]
    fn cluster_query_without_level_check(
        &self,
        query: ClusterQuery,
    ) -> BoxFuture<'_, Result<ClusterResponse, MetadataError>> {
        Box::pin(async move {
            self.inner
                .router
                .send_query(FrameKind::ClusterQuery, MetaGroupId(0), &query)
                .await
        })
    }

    /// Sends a storage node's heartbeat. The timeout is short, since the next heartbeat follows
    /// soon anyway.
    #[inline(never)]
    pub fn send_heartbeat(
        &self,
        heartbeat: Heartbeat,
    ) -> BoxFuture<'_, Result<HeartbeatResponse, MetadataError>> {
        Box::pin(async move {
            let timeout_error = MetadataError::Unavailable(
                "timed out waiting for the response to a heartbeat".to_owned(),
            );
            let timeout = self.inner.router.timeout().min(HEARTBEAT_TIMEOUT.scaled());
            self.inner
                .router
                .send_to_leader(
                    FrameKind::Heartbeat,
                    MetaGroupId(0),
                    &heartbeat,
                    timeout,
                    timeout_error,
                )
                .await
        })
    }

    /// Acquires a lease, which is a gateway's session with the metadata service.
    ///
    /// `holder_name` is the gateway's name, which must be unique and stable across restarts. Any
    /// earlier leases held under that name are ended, unless the name is empty.
    #[inline(never)]
    pub fn acquire_lease<'a>(
        &'a self,
        holder_name: &'a str,
    ) -> BoxFuture<'a, Result<Lease, MetadataError>> {
        Box::pin(async move { Lease::acquire(self, holder_name).await })
    }
}

/// Stores `new_value` in the cache, unless the cached value is at least as new.
fn replace_if_newer<T, V: Ord>(
    cache: &ArcSwap<T>,
    new_value: Arc<T>,
    version_of: impl Fn(&T) -> V,
) {
    cache.rcu(|cached_value| {
        if version_of(cached_value) < version_of(&new_value) {
            Arc::clone(&new_value)
        } else {
            Arc::clone(cached_value)
        }
    });
}

fn invalid_response_error() -> MetadataError {
    MetadataError::Rejected("failed to decode the metadata service's response".to_owned())
}
