//! Which cluster a command or a process is about, and the way to its metadata service.

use crate::config::{self, AnyFile, ClusterSection, Plan};
use crate::files::PathContext;
use anyhow::{Result, bail};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_metadata_client::{ConfigScope, Metadata, MetadataConfig, MetadataError};
use tenfour_types::{Level, LogLimiter, TimeScale, WireEncryption};
use tokio::time::{Instant, sleep};

/// How long the processes may take to serve.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a wait looks again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause between two attempts when an operator has to correct something first.
const MISCONFIGURED_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The cluster to connect to.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterArguments {
    /// Data directory of a cluster run by `tenfour up`.
    #[arg(long, value_name = "DIR", default_value = "tenfour-data")]
    pub data: PathBuf,
    /// Configuration file of any process of the cluster, instead of --data.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

impl ClusterArguments {
    /// How to reach it. This process takes over the cluster's `timeout_scale` and level.
    pub fn section(&self) -> Result<ClusterSection> {
        let (mut section, file) = match &self.config {
            Some(path) => (config::read_cluster_section(path)?, path.clone()),
            None => (cluster_section_of(&self.data)?, self.data.join("gateway-1").join("config.toml")),
        };
        section.add_known_replicas(&file);
        section.apply_to_process();
        Ok(section)
    }
}

/// How to reach the cluster whose folder this is, also while another process runs it.
pub fn cluster_section_of(root: &Path) -> Result<ClusterSection> {
    let plan_file = root.join("cluster.toml");
    if !plan_file.try_exists().with_path(&plan_file)? {
        bail!(
            "no cluster found in {} (no cluster.toml): pass its directory with --data, or start one with `tenfour up`",
            root.display()
        );
    }
    // The time scale is that of the last start.
    let last_start = root.join("meta-1").join("config.toml");
    let timeout_scale = match last_start.exists() {
        true => config::read::<AnyFile>(&last_start)?.cluster.timeout_scale,
        false => TimeScale::default(),
    };
    Ok(cluster_section(&root.canonicalize().with_path(root)?, &config::read(&plan_file)?, timeout_scale))
}

/// How processes find the cluster of this plan, whose folder is `root`.
pub(crate) fn cluster_section(root: &Path, plan: &Plan, timeout_scale: TimeScale) -> ClusterSection {
    ClusterSection {
        id: plan.cluster.clone(),
        key_file: root.join("cluster.key"),
        metadata: plan.metadata.iter().copied().map(Into::into).collect(),
        timeout_scale,
        level: Some(Level::process_max()).filter(|level| *level < Level::NEWEST),
        wire_encryption: WireEncryption::of_process(),
        rdma_traffic_class: None,
        rdma_service_level: None,
    }
}

/// The metadata replicas answer, and wait for the one that founds the cluster.
#[derive(Clone, Copy, Debug)]
pub struct NotBootstrapped;

impl std::error::Error for NotBootstrapped {}

impl fmt::Display for NotBootstrapped {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the cluster has not been bootstrapped yet")
    }
}

/// A handle of the metadata service of a cluster.
pub async fn connect(section: &ClusterSection) -> Result<Metadata> {
    connect_with(section, ConfigScope::Full).await
}

async fn connect_with(section: &ClusterSection, scope: ConfigScope) -> Result<Metadata> {
    let config = MetadataConfig {
        cluster: section.cluster_id()?,
        cluster_key: section.cluster_key()?,
        peers: section.metadata.clone(),
        deadline: Duration::from_secs(10),
    };
    let peers: Vec<String> = section.metadata.iter().map(ToString::to_string).collect();
    let peers = peers.join(", ");
    Metadata::connect_with(config, scope).await.map_err(|error| {
        let what = match &error {
            MetadataError::ClusterMismatch(_) => format!(
                "the metadata replicas at {peers} rejected this process: check that `id`, `wire_encryption` and the key in {} match theirs",
                section.key_file.display()
            ),
            _ => format!("no metadata replica responded at {peers}: check that the replicas are running and reachable (a single-machine cluster is started with `tenfour up`)"),
        };
        anyhow::Error::new(error).context(what)
    })
}

/// As [`connect`], for a process that starts together with the replicas: tries until one of them answers, and the cluster is founded.
///
/// When only an operator can help (another cluster's key, a missing file), the pauses grow, and the error is logged once a minute.
pub async fn connect_within(section: &ClusterSection, deadline: Duration) -> Result<Metadata> {
    connect_scope_within(section, ConfigScope::Full, deadline).await
}

/// As [`connect_within`], for a process that needs only `scope` of the config.
pub async fn connect_scope_within(
    section: &ClusterSection,
    scope: ConfigScope,
    deadline: Duration,
) -> Result<Metadata> {
    let (end, mut pause, mut log_limiter) = (Instant::now() + deadline, POLL_INTERVAL, LogLimiter::default());
    loop {
        let (error, is_transient) = match connect_with(section, scope).await {
            Ok(metadata) if !metadata.config().slots.is_empty() => return Ok(metadata),
            Ok(_) => (NotBootstrapped.into(), true),
            Err(error) => {
                let is_transient = error.downcast_ref().is_some_and(MetadataError::is_retryable);
                (error, is_transient)
            }
        };
        let now = Instant::now();
        if now > end {
            return Err(error);
        }
        let line = format!("{error:#}");
        if let Some(left_out) = log_limiter.admit(&line, now.into_std()) {
            tracing::warn!(left_out, "{line}");
        }
        pause = if is_transient { POLL_INTERVAL } else { (pause * 2).min(MISCONFIGURED_BACKOFF_MAX) };
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tenfour_rdma::{ClusterKey, handshake};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn misconfiguration_backs_off_and_is_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, attempts) = (listener.local_addr().unwrap(), Arc::<AtomicUsize>::default());
        let count = Arc::clone(&attempts);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::Relaxed);
                let _ = handshake::accept(&mut stream, &ClusterKey::from_bytes([7; 32]), b"").await;
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("cluster.key");
        let text =
            format!("id = '{}'\nkey_file = '{}'\nmetadata = ['{address}']", "11".repeat(16), key.display());
        let section: ClusterSection = toml::from_str(&text).unwrap();
        let reason = |error: anyhow::Error| format!("{error:#}");
        let missing = reason(connect_within(&section, Duration::ZERO).await.err().unwrap());
        assert!(missing.contains("cluster.key") && missing.contains("No such file"), "{missing}");

        std::fs::write(&key, "5e".repeat(32)).unwrap();
        let other = reason(connect_within(&section, Duration::from_secs(2)).await.err().unwrap());
        assert!(other.contains("rejected this process") && other.contains("cluster.key"), "{other}");
        // After 0, 100, 300, 700, 1,500 and 3,100 ms, or later.
        assert!((1..=6).contains(&attempts.load(Ordering::Relaxed)), "{attempts:?}");
    }
}
