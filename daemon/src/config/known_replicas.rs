//! Caches the last known addresses of the metadata replicas in a file next to the configuration
//! file.
//!
//! The configured addresses are only a starting point for discovery, because a replacement replica
//! may have an address that is in no configuration file. Once all configured replicas have been
//! replaced, a process that starts up can find the new ones only through this cache. All processes
//! and commands on a host share the cache.

use super::ClusterSection;
use crate::files::write_private_text_concurrently;
use anyhow::Result;
use std::path::{Path, PathBuf};
use tenfour_types::HostPort;

const CACHE_FILE_NAME: &str = "metadata-replicas";

fn cache_path(config_path: &Path) -> PathBuf {
    config_path.with_file_name(CACHE_FILE_NAME)
}

/// Formats the cache file: the cluster id, then one address per line.
fn format_cache(cluster_id: &str, replica_addresses: &[HostPort]) -> String {
    let lines = [cluster_id.to_owned()]
        .into_iter()
        .chain(replica_addresses.iter().map(ToString::to_string));
    lines.map(|line| line + "\n").collect()
}

/// Writes the cache file if its contents have changed. Fails if the directory is read-only, as it
/// may be in a container. The next process to start then knows only the configured addresses.
pub fn save_known_replicas(
    config_path: &Path,
    cluster_id: &str,
    replica_addresses: &[HostPort],
) -> Result<()> {
    let path = cache_path(config_path);
    let text = format_cache(cluster_id, replica_addresses);
    if std::fs::read_to_string(&path).is_ok_and(|existing_text| existing_text == text) {
        return Ok(());
    }
    write_private_text_concurrently(&path, &text)
}

/// Returns the addresses cached next to `config_path`, or none if the cache belongs to another
/// cluster.
pub fn load_known_replicas(config_path: &Path, cluster_id: &str) -> Vec<HostPort> {
    let text = std::fs::read_to_string(cache_path(config_path)).unwrap_or_default();
    let mut lines = text.lines();
    let is_same_cluster = lines.next() == Some(cluster_id);
    lines
        .filter(|_| is_same_cluster)
        .filter_map(|line| line.parse().ok())
        .collect()
}

impl ClusterSection {
    /// Merges the cached replica addresses into `self.metadata`. The cached addresses come first,
    /// followed by the configured ones that are not in the cache.
    pub fn add_known_replicas(&mut self, config_path: &Path) {
        let mut replica_addresses = load_known_replicas(config_path, &self.id);
        let uncached_addresses = self
            .metadata
            .iter()
            .filter(|address| !replica_addresses.contains(address));
        let uncached_addresses: Vec<HostPort> = uncached_addresses.cloned().collect();
        replica_addresses.extend(uncached_addresses);
        self.metadata = replica_addresses;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_replicas_precede_configured_ones() {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("node.toml");
        let make_section = |cluster_id: &str| -> ClusterSection {
            let text = format!(
                "id = '{cluster_id}'\nkey_file = 'k'\nmetadata = ['10.0.0.1:9101', 'meta-2:9101']"
            );
            toml::from_str(&text).unwrap()
        };
        let merged_addresses_for = |cluster_id| {
            let mut section = make_section(cluster_id);
            section.add_known_replicas(&config_path);
            section
                .metadata
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(merged_addresses_for("5f"), ["10.0.0.1:9101", "meta-2:9101"]);
        let discovered_replicas =
            ["meta-2:9101", "10.0.0.9:9101"].map(|text| text.parse().unwrap());
        save_known_replicas(&config_path, "5f", &discovered_replicas).unwrap();
        assert_eq!(
            merged_addresses_for("5f"),
            ["meta-2:9101", "10.0.0.9:9101", "10.0.0.1:9101"]
        );
        assert_eq!(
            merged_addresses_for("60"),
            ["10.0.0.1:9101", "meta-2:9101"],
            "another cluster's cache must be ignored"
        );
        save_known_replicas(&config_path, "5f", &discovered_replicas[..1]).unwrap();
        assert_eq!(merged_addresses_for("5f"), ["meta-2:9101", "10.0.0.1:9101"]);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
