//! Refreshes the client's cached config: the cluster's buckets, users and settings. The cached
//! config always reflects exactly one config version, never a mix of several.

use crate::api::cluster::ConfigEntry;
use crate::api::{ClusterQuery, ClusterResponse, Config, Delta, queries};
use crate::client::{Metadata, MetadataError, invalid_response_error, replace_if_newer};
use futures::future::BoxFuture;
use std::sync::Arc;
use tenfour_types::ConfigVersion;
use tenfour_types::level::{CLUSTER_QUERY_COUNTS, CONFIG_ENTRIES_LEVEL};
use tenfour_types::limits::CONFIG_LOG_VERSIONS;

/// How much of the config a client loads and keeps up to date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigScope {
    /// Everything: buckets, users, their settings, and the routing table.
    Full,
    /// Only the config version and the routing table. Buckets and users may be missing. Object keys
    /// are hashed into key slots, and the routing table assigns each key slot to a metadata group.
    RoutingOnly,
}

impl Metadata {
    /// Updates the cached config with a linearizable read, and returns it. Where possible, only the
    /// changes since the cached version are transferred.
    #[inline(never)]
    pub fn refresh_config(&self) -> BoxFuture<'_, Result<Arc<Config>, MetadataError>> {
        Box::pin(async move {
            let cached_config: Arc<Config> = self.config();
            if self.level() < CONFIG_ENTRIES_LEVEL {
                match self.fetch_unpaged_config(&cached_config).await? {
                    ClusterResponse::Config(config) => {
                        let latest_derived_cache = Arc::clone(&cached_config.latest_derived_cache);
                        return Ok(self.cache_config(Config {
                            latest_derived_cache,
                            ..Arc::unwrap_or_clone(config)
                        }));
                    }
                    ClusterResponse::ConfigUpToDate => return Ok(self.config()),
                    ClusterResponse::ConfigIsPaged => {
                        self.require_level(CONFIG_ENTRIES_LEVEL).await?;
                    }
                    _ => return Err(invalid_response_error()),
                }
            }
            if self.inner.config_scope == ConfigScope::RoutingOnly {
                let batch = self.cluster_query(queries::ConfigKeySlots).await?;
                return Ok(self.cache_config(Config::default().apply_batch(batch)));
            }
            if let Some(config) = self
                .apply_newer_changes(Config::clone(&cached_config))
                .await?
            {
                return Ok(self.cache_config(config));
            }
            // Let only one caller load the whole config. Callers that waited for the lock then need
            // only the changes since that load.
            let _load_guard = self.inner.config_load_lock.lock().await;
            let cached_config: Arc<Config> = self.config();
            let config = match self
                .apply_newer_changes(Config::clone(&cached_config))
                .await?
            {
                Some(config) => config,
                None => Config {
                    latest_derived_cache: Arc::clone(&cached_config.latest_derived_cache),
                    ..self.load_config_pages().await?
                },
            };
            Ok(self.cache_config(config))
        })
    }

    /// Caches `config` unless a newer one is cached, and returns the newest.
    fn cache_config(&self, config: Config) -> Arc<Config> {
        replace_if_newer(&self.inner.config, Arc::new(config), |config| {
            config.version
        });
        self.inner.config_change_sender.send_replace(());
        self.config()
    }

    /// Fetches and applies all changes after the version of `config`. Returns `None` if the
    /// metadata service no longer has changes that old, or if `config` was never loaded.
    async fn apply_newer_changes(
        &self,
        mut config: Config,
    ) -> Result<Option<Config>, MetadataError> {
        if config.version == ConfigVersion::default() {
            return Ok(None);
        }
        // The metadata service keeps the changes of the last `CONFIG_LOG_VERSIONS` config versions.
        // Each batch advances by at least one version, so that many batches suffice.
        for _ in 0..CONFIG_LOG_VERSIONS {
            let query = queries::ConfigUpdates {
                known_version: config.version,
            };
            let Some(batch) = self.cluster_query(query).await? else {
                return Ok(None);
            };
            let is_last = batch.is_last;
            config = config.apply_batch(batch);
            if is_last {
                return Ok(Some(config));
            }
        }
        Err(too_many_changes_error())
    }

    /// Loads the whole config page by page. If the config changes between pages, replays all
    /// changes made since the first page, so that the result is consistent.
    async fn load_config_pages(&self) -> Result<Config, MetadataError> {
        let mut config = Config::default();
        let mut cursor = None;
        let mut initial_version = None;
        loop {
            let page = self
                .cluster_query(queries::ConfigPage { after: cursor })
                .await?;
            let first_page_version = *initial_version.get_or_insert(page.version);
            let is_last = page.is_last;
            cursor = page.entries.last().map(ConfigEntry::key);
            config = config.apply_batch(page);
            if is_last && config.version == first_page_version {
                return Ok(config);
            }
            if is_last {
                return self
                    .apply_newer_changes(Config {
                        version: first_page_version,
                        ..config
                    })
                    .await?
                    .ok_or_else(too_many_changes_error);
            }
        }
    }

    /// Fetches the config at feature levels below [`CONFIG_ENTRIES_LEVEL`]. At those levels, the
    /// config is sent as one message, and changes are sent as binary deltas of the serialized
    /// config.
    async fn fetch_unpaged_config(
        &self,
        cached_config: &Config,
    ) -> Result<ClusterResponse, MetadataError> {
        let cached_version: ConfigVersion = cached_config.version;
        let mut query = ClusterQuery::ConfigChangesSince {
            known_version: cached_version,
        };
        if CLUSTER_QUERY_COUNTS.level_of(&query) > self.level()
            || cached_version == ConfigVersion::default()
        {
            query = ClusterQuery::ConfigSince {
                known_version: cached_version,
            };
        }
        let response: ClusterResponse = self.cluster_query(query).await?;
        let ClusterResponse::ConfigChanges(deltas) = &response else {
            return Ok(response);
        };
        if let Some(config) = apply_deltas(cached_config, deltas) {
            return Ok(ClusterResponse::Config(Arc::new(config)));
        }
        tracing::warn!(
            version = %cached_version,
            "failed to apply an incremental update to the cached buckets and users; reloading \
             them in full"
        );
        self.cluster_query(ClusterQuery::ConfigSince {
            known_version: cached_version,
        })
        .await
    }
}

/// Applies binary deltas to the serialized form of `config`. Returns `None` if they were computed
/// against a different config.
fn apply_deltas(config: &Config, deltas: &[Arc<Delta>]) -> Option<Config> {
    let mut encoded_config: Vec<u8> = postcard::to_stdvec(config).ok()?;
    for delta in deltas {
        encoded_config = delta.apply(&encoded_config)?;
    }
    postcard::from_bytes(&encoded_config).ok()
}

fn too_many_changes_error() -> MetadataError {
    MetadataError::Unavailable(
        "failed to load buckets and users: too many concurrent changes".to_owned(),
    )
}
