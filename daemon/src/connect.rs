//! Determines which cluster a command or process should use, and connects to that cluster's
//! metadata service.

use crate::config::{self, ClusterSection, CommonConfig, LocalClusterPlan};
use crate::files::PathContext;
use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_metadata_client::{ConfigScope, Metadata, MetadataClientOptions, MetadataError};
use tenfour_report::quorum::Outage;
use tenfour_types::{Level, LogLimiter, TimeScale, WireEncryption};
use tokio::time::{Instant, sleep};

/// How long to wait for processes to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum delay between attempts after an error that an operator must fix.
const MISCONFIGURED_BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long to wait before warning that the cluster is not bootstrapped. The delay avoids a warning
/// during the normal startup of a new cluster.
const BOOTSTRAP_WARNING_DELAY: Duration = Duration::from_secs(5);

/// Default data directory of `tenfour up`, which runs a cluster on a single machine.
const DEFAULT_DATA_DIR: &str = "tenfour-data";
/// Configuration files in `/etc/tenfour` that commands try, in order. `gateway.toml` comes first,
/// because some commands need the path of the master key file or of the metrics socket. `meta.toml`
/// and `node.toml` contain neither path.
const CONFIG_FILE_SEARCH_ORDER: [&str; 4] =
    ["gateway.toml", "cluster.toml", "meta.toml", "node.toml"];

/// Options that select the cluster for a command. The command connects directly to the metadata
/// replicas, so the user must be able to read the cluster key file.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterOptions {
    /// Data directory of a cluster run by `tenfour up` [default: ./tenfour-data, if it exists].
    #[arg(long, value_name = "DIR", global = true)]
    pub data: Option<PathBuf>,
    /// Configuration file of any process of the cluster, instead of --data [default: a
    /// configuration file in /etc/tenfour].
    #[arg(long, value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
}

impl ClusterOptions {
    /// Returns the cluster that `--data` or `--config` selects. If neither is given, tries
    /// `./tenfour-data`, then the configuration files in `/etc/tenfour`.
    pub fn find_cluster(&self) -> Option<ClusterLocation> {
        let data_dir = self.data.clone().unwrap_or_else(|| DEFAULT_DATA_DIR.into());
        let config_path = if self.data.is_some()
            || self.config.is_some()
            || data_dir.join("cluster.toml").exists()
        {
            self.config.clone()
        } else {
            let candidate_paths = CONFIG_FILE_SEARCH_ORDER
                .map(|name| Path::new(config::DEFAULT_SHARED_FILE_PATH).with_file_name(name));
            Some(candidate_paths.into_iter().find(|file| file.exists())?)
        };
        Some(ClusterLocation {
            data_dir,
            config_path,
        })
    }

    /// Like `find_cluster`, but fails if there is no cluster.
    pub fn require_cluster(&self) -> Result<ClusterLocation> {
        self.find_cluster().context(
            "no cluster found in ./tenfour-data or /etc/tenfour: pass --data DIR or --config FILE, \
             or start one with `tenfour up`. On a host of an installed cluster, run this command as a user who may read \
             /etc/tenfour",
        )
    }
}

/// Location of the selected cluster's configuration, as resolved from `ClusterOptions`.
#[derive(Clone, Debug)]
pub struct ClusterLocation {
    /// Data directory of a cluster run by `tenfour up`.
    pub data_dir: PathBuf,
    /// Configuration file of any process of the cluster. If set, it takes precedence over the data
    /// directory.
    pub config_path: Option<PathBuf>,
}

impl ClusterLocation {
    /// Returns the `[cluster]` section, which holds the cluster's connection settings. Also applies
    /// its process-wide options, such as `timeout_scale` and `level`, to this process.
    pub fn load_cluster_section(&self) -> Result<ClusterSection> {
        let (mut section, config_path) = match &self.config_path {
            Some(path) => (config::read_cluster_section(path)?, path.clone()),
            None => (
                read_local_cluster_section(&self.data_dir)?,
                self.data_dir.join("gateway-1").join("config.toml"),
            ),
        };
        section.add_known_replicas(&config_path);
        section.apply_to_process();
        Ok(section)
    }
}

/// Returns the connection settings of the single-machine cluster in the given data directory. This
/// works even while another process is running the cluster.
pub fn read_local_cluster_section(data_dir: &Path) -> Result<ClusterSection> {
    let plan_path = data_dir.join("cluster.toml");
    if !plan_path.try_exists().with_path(&plan_path)? {
        bail!(
            "no cluster found in {} (no cluster.toml): pass its directory with --data, or start \
             one with `tenfour up`",
            data_dir.display()
        );
    }
    // Use the timeout scale with which the cluster was last started.
    let replica_config_path = data_dir.join("meta-1").join("config.toml");
    let timeout_scale = match replica_config_path.exists() {
        true => {
            config::read_toml_file::<CommonConfig>(&replica_config_path)?
                .cluster
                .timeout_scale
        }
        false => TimeScale::default(),
    };
    Ok(cluster_section_from_plan(
        &data_dir.canonicalize().with_path(data_dir)?,
        &config::read_toml_file(&plan_path)?,
        timeout_scale,
    ))
}

/// Builds the `[cluster]` section for a single-machine cluster. `plan` holds the cluster id and the
/// replica addresses that `tenfour up` saved.
pub(crate) fn cluster_section_from_plan(
    data_dir: &Path,
    plan: &LocalClusterPlan,
    timeout_scale: TimeScale,
) -> ClusterSection {
    ClusterSection {
        id: plan.cluster.clone(),
        key_file: data_dir.join("cluster.key"),
        metadata: plan.metadata.iter().copied().map(Into::into).collect(),
        timeout_scale,
        level: Some(Level::process_max()).filter(|level| *level < Level::NEWEST),
        wire_encryption: WireEncryption::of_process(),
        rdma_traffic_class: None,
        rdma_service_level: None,
        busy_poll_us: 0,
    }
}

/// The metadata replicas are responding, but none of them has bootstrapped the cluster yet.
#[derive(Clone, Copy, Debug)]
pub struct NotBootstrappedError;

impl std::error::Error for NotBootstrappedError {}

impl fmt::Display for NotBootstrappedError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the cluster has not been bootstrapped yet")
    }
}

/// Connects to the cluster's metadata service.
#[inline(never)]
pub fn connect(section: &ClusterSection) -> BoxFuture<'_, Result<Metadata>> {
    Box::pin(connect_with_scope(section, ConfigScope::Full))
}

/// Returns a client that has not contacted the replicas, and so works without a majority.
pub fn unconnected(section: &ClusterSection) -> Result<Metadata> {
    Ok(Metadata::unconnected(&client_options(section)?))
}

fn client_options(section: &ClusterSection) -> Result<MetadataClientOptions> {
    Ok(MetadataClientOptions::new(
        section.cluster_id()?,
        section.read_cluster_key()?,
        section.metadata.clone(),
    ))
}

async fn connect_with_scope(section: &ClusterSection, scope: ConfigScope) -> Result<Metadata> {
    let error = match Metadata::connect_with_scope(client_options(section)?, scope).await {
        Ok(metadata) => return Ok(metadata),
        Err(error) => error,
    };
    let replica_addresses: Vec<String> = section.metadata.iter().map(ToString::to_string).collect();
    let replica_list = replica_addresses.join(", ");
    let message = if matches!(error, MetadataError::ClusterMismatch(_)) {
        format!(
            "the metadata replicas at {replica_list} rejected this process: check that `id`, \
             `wire_encryption` and the key in {} match the replicas' settings",
            section.key_file.display()
        )
    } else if let Some(outage) = Outage::detect(&unconnected(section)?).await {
        format!("{outage}; {}", outage_hint(&section.key_file))
    } else {
        format!("failed to connect to the metadata replicas at {replica_list}")
    };
    Err(anyhow::Error::new(error).context(message))
}

/// Only `tenfour up` keeps the cluster key next to its replicas' directories.
fn outage_hint(key_file: &Path) -> &'static str {
    if key_file.with_file_name("meta-1").is_dir() {
        "if the cluster is stopped, start it with `tenfour up`"
    } else {
        "check that all are running and reachable"
    }
}

/// Like [`connect`], but retries for up to `max_wait`, until a replica responds and the cluster is
/// bootstrapped. Intended for processes that start at the same time as the replicas.
///
/// Errors that an operator must fix, such as a wrong or missing cluster key, are retried with
/// exponential backoff and logged once a minute.
#[inline(never)]
pub fn connect_with_retry(
    section: &ClusterSection,
    max_wait: Duration,
) -> BoxFuture<'_, Result<Metadata>> {
    Box::pin(connect_with_scope_and_retry(
        section,
        ConfigScope::Full,
        max_wait,
    ))
}

/// Like [`connect_with_retry`], but fetches only the part of the cluster's configuration that
/// `scope` selects.
pub async fn connect_with_scope_and_retry(
    section: &ClusterSection,
    scope: ConfigScope,
    max_wait: Duration,
) -> Result<Metadata> {
    let deadline = Instant::now() + max_wait;
    let mut backoff = POLL_INTERVAL;
    let mut log_limiter = LogLimiter::default();
    let warn_after = Instant::now() + BOOTSTRAP_WARNING_DELAY;
    loop {
        let (error, is_transient) = match connect_with_scope(section, scope).await {
            Ok(metadata) if !metadata.config().key_slot_owners.is_empty() => return Ok(metadata),
            Ok(_) => (anyhow::Error::new(NotBootstrappedError), true),
            Err(error) => {
                let is_transient = error
                    .downcast_ref()
                    .is_some_and(MetadataError::is_retryable);
                (error, is_transient)
            }
        };
        let now = Instant::now();
        if now > deadline {
            return Err(error);
        }
        let message = format!("{error:#}");
        let is_normal_startup = error.is::<NotBootstrappedError>() && now < warn_after;
        if !is_normal_startup
            && let Some(suppressed_count) = log_limiter.record_occurrence(&message, now.into_std())
        {
            tracing::warn!(suppressed = suppressed_count, "{message}");
        }
        backoff = if is_transient {
            POLL_INTERVAL
        } else {
            (backoff * 2).min(MISCONFIGURED_BACKOFF_MAX)
        };
        sleep(backoff).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tenfour_rdma::{ClusterKey, handshake};
    use tokio::net::TcpListener;

    #[test]
    fn only_a_cluster_of_tenfour_up_is_told_to_run_it() {
        let dir = tempfile::tempdir().unwrap();
        let key_file = dir.path().join("cluster.key");
        assert!(!outage_hint(&key_file).contains("tenfour up"));
        std::fs::create_dir(dir.path().join("meta-1")).unwrap();
        assert!(outage_hint(&key_file).contains("tenfour up"));
    }

    #[tokio::test]
    async fn misconfiguration_backs_off_and_is_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let attempt_count = Arc::<AtomicUsize>::default();
        let server_attempt_count = Arc::clone(&attempt_count);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                server_attempt_count.fetch_add(1, Ordering::Relaxed);
                let _ = handshake::accept(&mut stream, &ClusterKey::from_bytes([7; 32]), b"").await;
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let key_path = dir.path().join("cluster.key");
        let text = format!(
            "id = '{}'\nkey_file = '{}'\nmetadata = ['{address}']",
            "11".repeat(16),
            key_path.display()
        );
        let section: ClusterSection = toml::from_str(&text).unwrap();
        let error_text = |error: anyhow::Error| format!("{error:#}");
        let missing_key_error = error_text(
            connect_with_retry(&section, Duration::ZERO)
                .await
                .err()
                .unwrap(),
        );
        assert!(
            missing_key_error.contains("cluster.key") && missing_key_error.contains("No such file"),
            "{missing_key_error}"
        );

        std::fs::write(&key_path, "5e".repeat(32)).unwrap();
        let wrong_key_error = error_text(
            connect_with_retry(&section, Duration::from_secs(2))
                .await
                .err()
                .unwrap(),
        );
        assert!(
            wrong_key_error.contains("rejected this process")
                && wrong_key_error.contains("cluster.key"),
            "{wrong_key_error}"
        );
        // With backoff, the attempts start no earlier than 0, 100, 300, 700, 1500 and 3100 ms. The
        // sixth attempt is past the 2 s deadline, so there is no seventh.
        assert!(
            (1..=6).contains(&attempt_count.load(Ordering::Relaxed)),
            "expected 1 to 6 connection attempts with backoff, but counted {attempt_count:?}"
        );
    }
}
