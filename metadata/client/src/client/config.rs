//! Refreshes the client's cached config. Only a config that is consistent at one version is ever
//! cached.

use crate::api::cluster::{ConfigBatch, ConfigEntry};
use crate::api::{ClusterQuery, ClusterResponse, Config, Delta};
use crate::client::{Metadata, MetadataError, invalid_response, replace_if_newer};
use std::sync::Arc;
use tenfour_types::ConfigVersion;
use tenfour_types::level::{CLUSTER_QUERIES, CONFIG_ENTRIES};
use tenfour_types::limits::CONFIG_LOG_VERSIONS;

/// How much of the config a client loads and keeps up to date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigScope {
    /// Buckets, users, their settings, and the assignment of key slots to metadata groups.
    Full,
    /// Only the config version and the assignment of key slots, which suffice to route requests.
    /// Buckets and users may be missing.
    RoutingOnly,
}

impl Metadata {
    /// Reads the current buckets, users and slots linearizably. Only changes are transferred.
    pub async fn refresh_config(&self) -> Result<Arc<Config>, MetadataError> {
        let cached: Arc<Config> = self.config();
        if self.level() < CONFIG_ENTRIES {
            match self.fetch_full_config(&cached).await? {
                ClusterResponse::Config(config) => {
                    let lineage = Arc::clone(&cached.lineage);
                    return Ok(self.cache_config(Config {
                        lineage,
                        ..Arc::unwrap_or_clone(config)
                    }));
                }
                ClusterResponse::ConfigUpToDate => return Ok(self.config()),
                ClusterResponse::ConfigIsPaged => self.require_level(CONFIG_ENTRIES).await?,
                _ => return Err(invalid_response()),
            }
        }
        if self.shared.scope == ConfigScope::RoutingOnly {
            let batch = self
                .fetch_config_batch(ClusterQuery::ConfigSlots)
                .await?
                .ok_or_else(invalid_response)?;
            return Ok(self.cache_config(Config::default().apply_batch(batch)));
        }
        if let Some(config) = self.catch_up(Config::clone(&cached)).await? {
            return Ok(self.cache_config(config));
        }
        // Only one caller loads all pages. Callers that waited for it need only the changes since
        // then.
        let _loading = self.shared.config_load_lock.lock().await;
        let cached: Arc<Config> = self.config();
        let config = match self.catch_up(Config::clone(&cached)).await? {
            Some(config) => config,
            None => Config {
                lineage: Arc::clone(&cached.lineage),
                ..self.load_pages().await?
            },
        };
        Ok(self.cache_config(config))
    }

    /// Caches `config` unless a newer one is cached, and returns the newest.
    fn cache_config(&self, config: Config) -> Arc<Config> {
        replace_if_newer(&self.shared.config, Arc::new(config), |config| {
            config.version
        });
        self.config()
    }

    /// Applies all changes after the version of `config`; `None` if the change log does not reach
    /// back to it.
    async fn catch_up(&self, mut config: Config) -> Result<Option<Config>, MetadataError> {
        if config.version == ConfigVersion::default() {
            return Ok(None);
        }
        // Each batch covers at least one version.
        for _ in 0..CONFIG_LOG_VERSIONS {
            let query = ClusterQuery::ConfigUpdates {
                known_version: config.version,
            };
            let Some(batch) = self.fetch_config_batch(query).await? else {
                return Ok(None);
            };
            let is_last = batch.is_last;
            config = config.apply_batch(batch);
            if is_last {
                return Ok(Some(config));
            }
        }
        Err(too_many_changes())
    }

    /// Loads the whole config page by page. Pages are read at different versions, so the changes
    /// since the first page are replayed to make the result consistent.
    async fn load_pages(&self) -> Result<Config, MetadataError> {
        let (mut config, mut after, mut first_version) = (Config::default(), None, None);
        loop {
            let page = self
                .fetch_config_batch(ClusterQuery::ConfigPage { after })
                .await?
                .ok_or_else(invalid_response)?;
            let (version, is_last) = (*first_version.get_or_insert(page.version), page.is_last);
            after = page.entries.last().map(ConfigEntry::key);
            config = config.apply_batch(page);
            if is_last && config.version == version {
                return Ok(config);
            }
            if is_last {
                return self
                    .catch_up(Config { version, ..config })
                    .await?
                    .ok_or_else(too_many_changes);
            }
        }
    }

    async fn fetch_config_batch(
        &self,
        query: ClusterQuery,
    ) -> Result<Option<ConfigBatch>, MetadataError> {
        match self.cluster_query(query).await? {
            ClusterResponse::ConfigBatch(batch) => Ok(batch),
            _ => Err(invalid_response()),
        }
    }

    /// Fetches the config at feature levels below [`CONFIG_ENTRIES`], where it is sent as one
    /// message, and changes are deltas of its encoding.
    async fn fetch_full_config(&self, cached: &Config) -> Result<ClusterResponse, MetadataError> {
        let version: ConfigVersion = cached.version;
        let mut query = ClusterQuery::ConfigChangesSince {
            known_version: version,
        };
        if CLUSTER_QUERIES.level_of(&query) > self.level() || version == ConfigVersion::default() {
            query = ClusterQuery::ConfigSince {
                known_version: version,
            };
        }
        let response: ClusterResponse = self.cluster_query(query).await?;
        let ClusterResponse::ConfigChanges(deltas) = &response else {
            return Ok(response);
        };
        if let Some(config) = apply_deltas(cached, deltas) {
            return Ok(ClusterResponse::Config(Arc::new(config)));
        }
        tracing::warn!(
            %version,
            "failed to apply the bucket and user changes to the cached config; reloading it in full"
        );
        self.cluster_query(ClusterQuery::ConfigSince {
            known_version: version,
        })
        .await
    }
}

/// Returns `None` if the deltas do not apply to this config.
fn apply_deltas(config: &Config, deltas: &[Arc<Delta>]) -> Option<Config> {
    let mut bytes: Vec<u8> = postcard::to_stdvec(config).ok()?;
    for delta in deltas {
        bytes = delta.apply(&bytes)?;
    }
    postcard::from_bytes(&bytes).ok()
}

fn too_many_changes() -> MetadataError {
    MetadataError::Unavailable(
        "buckets and users changed faster than they could be loaded".to_owned(),
    )
}
