//! `tenfour meta`: one replica of the metadata service.

use super::readiness::{NotReadyReason, Readiness};
use super::{
    ProcessArguments, announce_ready, caught_up, logging, raise_descriptor_limit, replicas,
    wait_for_shutdown_signal,
};
use crate::config::{self, Credentials, MetaFile};
use crate::hosts::resolve_or_use_wildcard;
use crate::joining::join_handler;
use crate::mounts::require_disk_mounted;
use anyhow::{Context, Result, bail};
use futures::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use tenfour_metadata::restore::is_vacant;
use tenfour_metadata::{MetadataServer, MetadataServerConfig, count_object_metadata_groups};
use tenfour_metadata_client::MetadataClientOptions;
use tenfour_metadata_client::api::User;
use tenfour_metadata_client::api::cluster::METADATA_GROUPS_MAX;
use tenfour_metadata_client::dir::create_private;
use tenfour_types::HostPort;

/// File descriptors needed per metadata Raft group. Each group has its own store, which keeps up to
/// 900 files open.
const DESCRIPTORS_PER_GROUP: usize = 950;

/// Returns the number of file descriptors that a replica needs. Counts the initial metadata groups,
/// the groups created by splits, and one spare group for a future split.
pub fn required_descriptor_count(meta_file: &MetaFile) -> usize {
    let group_count =
        count_object_metadata_groups(&meta_file.dir).max(usize::from(meta_file.index_groups));
    (group_count + 1).min(usize::from(METADATA_GROUPS_MAX)) * DESCRIPTORS_PER_GROUP
}

/// Runs the replica until shutdown is requested, or its Raft core or store fails.
#[inline(never)]
pub fn run(arguments: ProcessArguments) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let (config_path, meta_file) = arguments.read_config_file::<MetaFile>()?;
        let readiness = Readiness::new();
        let ready_address = meta_file.ready_listen.clone();
        tokio::select! {
            biased;
            Err(error) = readiness.serve(ready_address.as_ref()) => Err(error),
            result = run_replica(arguments, config_path, meta_file, &readiness) => result,
        }
    })
}

async fn run_replica(
    arguments: ProcessArguments,
    config_path: PathBuf,
    mut meta_file: MetaFile,
    readiness: &Readiness,
) -> Result<()> {
    logging::apply_and_reload_on_sighup(&arguments, &meta_file)?;
    meta_file.cluster.apply_to_process();
    raise_descriptor_limit(required_descriptor_count(&meta_file));
    if is_vacant(&meta_file.dir).unwrap_or(false) {
        require_disk_mounted(&meta_file.dir)?;
    }
    if let Err(error) = create_private(&meta_file.dir) {
        let dir = meta_file.dir.display();
        tracing::warn!(
            directory = %dir,
            %error,
            "failed to restrict access to the metadata directory: other users may be able to read \
             the secret keys in it"
        );
    }
    let marker_paths = bootstrap_marker_paths(&config_path, &meta_file.dir);
    let mut config = build_server_config(&meta_file, may_bootstrap(&config_path, &meta_file))?;
    config.bootstrap_marker_paths = marker_paths.into();
    config.discovered_peers = config::load_known_replicas(&config_path, &meta_file.cluster.id);
    config.join_handler = Some(join_handler(config_path.clone(), meta_file.clone()));
    let client_options = MetadataClientOptions::new(
        config.cluster,
        config.cluster_key.clone(),
        config.peers.values().cloned().collect(),
    );
    let mut shutdown = pin!(wait_for_shutdown_signal(arguments.end_with_stdin));
    // Startup may wait indefinitely for other replicas, so it must be interruptible.
    let server = tokio::select! {
        result = shutdown.as_mut() => return result,
        server = MetadataServer::start(config) => server.context("failed to start the metadata replica")?,
    };
    announce_ready();
    let own_address = meta_file
        .peers
        .get(&meta_file.id.to_string())
        .unwrap_or(&meta_file.listen);
    if let Some(replaced_id) = meta_file.replaces {
        meta_file.cluster.add_known_replicas(&config_path);
        tokio::spawn(replicas::replace_voter_with_retries(
            meta_file.cluster.clone(),
            own_address.clone(),
            replaced_id,
        ));
    }
    let fatal_error = tokio::select! {
        result = shutdown => { result?; None }
        reason = server.wait_for_fatal_error() => Some(reason),
        never = replicas::save_addresses_from_server(&server, &config_path, &meta_file.cluster.id) => match never {},
        never = caught_up::monitor_catch_up(&client_options, own_address, readiness), if meta_file.ready_listen.is_some() => match never {},
    };
    readiness.set(Err(NotReadyReason::Stopping));
    server.shutdown().await;
    fatal_error.map_or(Ok(()), |reason| {
        bail!("the metadata replica must be restarted: {reason}")
    })
}

/// Returns the paths of the marker files that record a completed bootstrap: one next to the
/// configuration file, and one next to the data directory.
pub fn bootstrap_marker_paths(config_path: &Path, data_dir: &Path) -> [PathBuf; 2] {
    [config_path, data_dir].map(|path| {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(".founded");
        path.with_file_name(name)
    })
}

/// Returns whether the `bootstrap` option is set and no marker file records an earlier bootstrap.
///
/// The credentials file is read only if this returns true. After the bootstrap, an operator can
/// therefore delete that file and leave `bootstrap` set.
pub(super) fn may_bootstrap(config_path: &Path, meta_file: &MetaFile) -> bool {
    let marker_paths = bootstrap_marker_paths(config_path, &meta_file.dir);
    meta_file.bootstrap && !marker_paths.iter().any(|marker| marker.exists())
}

pub(super) fn parse_peers(meta_file: &MetaFile) -> Result<BTreeMap<u64, HostPort>> {
    let parse_peer = |(id_text, address): (&String, &HostPort)| {
        let replica_id = id_text.parse::<u64>().with_context(|| {
            format!("invalid `peers` option: {id_text:?} is not a valid replica id")
        })?;
        Ok((replica_id, address.clone()))
    };
    meta_file.peers.iter().map(parse_peer).collect()
}

pub(super) fn validate_timeouts(meta_file: &MetaFile) -> Result<()> {
    if meta_file.node_out_after_ms > 0 && meta_file.node_out_after_ms < meta_file.node_down_after_ms
    {
        bail!(
            "node_out_after_ms = {} is less than node_down_after_ms = {}, but a node must be down \
             before it is marked out (taken out of the cluster): raise node_out_after_ms, or set it to 0 for never",
            meta_file.node_out_after_ms,
            meta_file.node_down_after_ms
        );
    }
    Ok(())
}

pub(super) fn build_server_config(
    meta_file: &MetaFile,
    may_bootstrap: bool,
) -> Result<MetadataServerConfig> {
    validate_timeouts(meta_file)?;
    let credentials_path = meta_file
        .credentials_file
        .as_ref()
        .filter(|_| may_bootstrap);
    let root_credentials = credentials_path
        .map(|path| config::read_toml_file::<Credentials>(path))
        .transpose()?;
    let peers = parse_peers(meta_file)?;
    let cluster_id = meta_file.cluster.cluster_id()?;
    let cluster_key = meta_file.cluster.read_cluster_key()?;
    let listen_address = resolve_or_use_wildcard(&meta_file.listen).context("listen")?;
    Ok(MetadataServerConfig {
        index_group_count: meta_file.index_groups,
        may_bootstrap: meta_file.bootstrap,
        replace_lost: meta_file.replace_lost,
        root_user: root_credentials.map(|credentials| User {
            access_key: credentials.access_key,
            secret_key: credentials.secret_key,
            display_name: "root".to_owned(),
            enabled: true,
            root: true,
        }),
        node_suspect_after: node_suspect_timeout(meta_file),
        node_down_after: Duration::from_millis(meta_file.node_down_after_ms),
        node_out_after: duration_unless_zero(meta_file.node_out_after_ms),
        gateway_out_after: duration_unless_zero(meta_file.gateway_out_after_ms),
        log_archive_bytes: meta_file.log_archive.0,
        rack: meta_file.rack.clone(),
        host: Some(super::host::identify(meta_file.physical_host.as_deref())),
        ..MetadataServerConfig::new(
            meta_file.id,
            cluster_id,
            cluster_key,
            peers,
            listen_address,
            meta_file.dir.clone(),
        )
    })
}

fn duration_unless_zero(millis: u64) -> Option<Duration> {
    (millis > 0).then(|| Duration::from_millis(millis))
}

/// Returns `node_suspect_after_ms`, which defaults to half of `node_down_after_ms`.
fn node_suspect_timeout(meta_file: &MetaFile) -> Duration {
    Duration::from_millis(
        meta_file
            .node_suspect_after_ms
            .unwrap_or(meta_file.node_down_after_ms / 2),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the configuration of a replica whose data directory is `dir`, and writes a cluster
    /// key file next to that directory.
    fn test_meta_file(dir: &Path) -> MetaFile {
        let key_path = dir.with_extension("key");
        crate::files::write_private_text(&key_path, &"5e".repeat(32)).unwrap();
        let text = format!(
            "id = 1\nlisten = '127.0.0.1:9101'\nfolder = '{}'\ncredentials_file = \
             '/nowhere'\npeers = {{}}\n[cluster]\nid = '{}'\nkey_file = '{}'\nmetadata = []\n",
            dir.display(),
            "00".repeat(16),
            key_path.display()
        );
        toml::from_str(&text).unwrap()
    }

    #[test]
    fn descriptor_count_includes_split_groups() {
        let dir = tempfile::tempdir().unwrap();
        let meta_file = test_meta_file(&dir.path().join("meta"));
        assert_eq!(
            required_descriptor_count(&meta_file),
            3 * DESCRIPTORS_PER_GROUP,
            "expected descriptors for two groups, plus one for a future split"
        );
        for group_id in 1..=7 {
            std::fs::create_dir_all(meta_file.dir.join(format!("group-{group_id}"))).unwrap();
        }
        std::fs::create_dir(meta_file.dir.join("log")).unwrap();
        assert_eq!(
            required_descriptor_count(&meta_file),
            8 * DESCRIPTORS_PER_GROUP
        );
        let max_groups_file = MetaFile {
            index_groups: METADATA_GROUPS_MAX,
            ..meta_file
        };
        assert_eq!(
            required_descriptor_count(&max_groups_file),
            usize::from(METADATA_GROUPS_MAX) * DESCRIPTORS_PER_GROUP
        );
    }

    #[test]
    fn root_credentials_are_loaded_only_when_bootstrapping() {
        let dir = tempfile::tempdir().unwrap();
        let mut meta_file = test_meta_file(&dir.path().join("meta"));
        meta_file.bootstrap = true;
        build_server_config(&meta_file, false).unwrap();
        assert!(
            build_server_config(&meta_file, true)
                .err()
                .unwrap()
                .to_string()
                .contains("/nowhere")
        );
    }
}
