//! Bootstrap markers: files that record that the cluster was bootstrapped. They are kept outside
//! the replicas' data directories (stores), because all stores may be lost at once.
//!
//! An unmounted disk looks like a new disk, so all replicas may start with empty stores and no
//! record of the cluster. To prevent a second bootstrap, each member writes markers that contain
//! the cluster id. A replica never bootstraps a cluster with that id while a marker exists. The
//! `bootstrap` option thus takes effect only once, even if it is left in a replica's configuration.
//!
//! There is one marker next to the data directory and one next to the configuration file, since
//! either location may be read-only or on the unmounted disk.

use crate::server::start::error::StartError;
use crate::server::start::lost_store::{EmptyStorePolicy, PeerVerdict, query_peers};
use crate::server::{MetadataServerConfig, ReplicaCore};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::{ClusterId, REPEAT_INTERVAL, Scaled};
use tokio::time::timeout;

/// How long to wait for each remaining peer, after one peer has reported an existing cluster.
const REMAINING_PEERS_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for another replica to bootstrap the cluster again, after all replicas have
/// reported that their stores are empty.
const REBOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until this replica belongs to a cluster, then writes a marker to each writable location.
pub(in crate::server) async fn write_markers_when_bootstrapped(
    core: Arc<ReplicaCore>,
    config: MetadataServerConfig,
) {
    let mut applied_index_receiver = core.cluster_group().state_machine.subscribe_applied_index();
    while !core
        .cluster_state
        .local_view()
        .is_ok_and(|view| view.overview.cluster_id.is_some())
    {
        if applied_index_receiver.changed().await.is_err() {
            return;
        }
    }
    let write_task = tokio::task::spawn_blocking(move || {
        write_markers(&config.bootstrap_marker_paths, config.cluster);
    });
    if let Err(error) = write_task.await {
        tracing::error!(%error, "failed to write the marker files that record that the cluster was bootstrapped");
    }
}

fn write_markers(marker_paths: &[PathBuf], cluster_id: ClusterId) {
    let try_write = |path: &PathBuf| {
        let is_already_written =
            fs::read_to_string(path).is_ok_and(|text| text == marker_text(cluster_id));
        let result = if is_already_written {
            Ok(())
        } else {
            write_marker(path, cluster_id)
        };
        result
            .inspect_err(|error| {
                tracing::debug!(
                    path = %path.display(),
                    %error,
                    "failed to write a bootstrap marker"
                );
            })
            .is_ok()
    };
    let written_count = marker_paths.iter().filter(|path| try_write(path)).count();
    if written_count == 0 && !marker_paths.is_empty() {
        tracing::warn!(
            paths = ?marker_paths,
            "failed to write any bootstrap marker (a file that prevents a second bootstrap). \
             Remove `bootstrap = true` from every replica; otherwise an empty cluster is created \
             if all replicas lose their data"
        );
    }
}

/// Returns whether any marker indicates that this cluster was bootstrapped.
pub(in crate::server) fn has_marker(config: &MetadataServerConfig) -> bool {
    !existing_marker_paths(config).is_empty()
}

/// A harmless reason why a replica's store is empty although a bootstrap marker exists. Lost data
/// is reported as an error instead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) enum EmptyStoreReason {
    /// The cluster has just been bootstrapped with this replica as a member.
    JustBootstrapped,
    /// The cluster exists, and this replica has not been added yet.
    NotAddedYet,
}

/// Asks the peers why this replica's store is empty although a bootstrap marker exists. Waits
/// indefinitely for them, and serves no requests meanwhile. There are three cases:
///
/// - This is a new replica on a reused machine.
/// - This replica's store was lost.
/// - The stores of all replicas were lost.
pub(in crate::server) async fn diagnose_empty_store(
    core: &ReplicaCore,
    config: &MetadataServerConfig,
    empty_store_policy: EmptyStorePolicy,
) -> Result<EmptyStoreReason, StartError> {
    let dir = config.dir.display();
    let marker_paths = existing_marker_paths(config);
    let warning_loop = async {
        loop {
            tracing::warn!(
                directory = %dir, markers = ?marker_paths,
                "this replica's store is empty, but the cluster was already bootstrapped: check \
                 that its disk is mounted. Querying the other replicas"
            );
            tokio::time::sleep(REPEAT_INTERVAL).await;
        }
    };
    let verdict = tokio::select! {
        verdict = query_peers(core, empty_store_policy, REMAINING_PEERS_TIMEOUT.scaled()) => verdict,
        () = wait_until_member(core) => PeerVerdict::Member,
        () = warning_loop => PeerVerdict::NoCluster,
    };
    match verdict {
        PeerVerdict::StoreLost => Err(StartError::LostStore { id: core.id }),
        PeerVerdict::Member => Ok(EmptyStoreReason::JustBootstrapped),
        PeerVerdict::NotMember => {
            tracing::warn!(
                id = core.id,
                "this replica is not a member of the cluster: add it with `tenfour admin replica`"
            );
            Ok(EmptyStoreReason::NotAddedYet)
        }
        PeerVerdict::NoCluster => {
            // If an operator removed another replica's markers, that replica may bootstrap the
            // cluster again, with this replica as a member.
            let max_wait = if config.may_bootstrap {
                Duration::ZERO
            } else {
                REBOOTSTRAP_TIMEOUT.scaled()
            };
            let is_bootstrapped_again = timeout(max_wait, wait_until_member(core)).await.is_ok();
            if is_bootstrapped_again {
                Ok(EmptyStoreReason::JustBootstrapped)
            } else {
                Err(StartError::AlreadyBootstrapped {
                    markers: marker_paths,
                })
            }
        }
    }
}

/// Resolves once this replica is a member of the cluster.
async fn wait_until_member(core: &ReplicaCore) {
    let mut metrics_receiver = core.cluster_group().raft.metrics();
    let membership_wait = metrics_receiver.wait_for(|current_metrics| {
        current_metrics
            .membership_config
            .membership()
            .get_node(&core.id)
            .is_some()
    });
    if membership_wait.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Fails if no root user is configured for the bootstrap, since a root user cannot be added later.
///
/// The check is skipped if a marker exists, because the cluster then already has a root user. This
/// replica may just not have applied the log entry that created it.
pub(in crate::server) fn require_root_user(
    config: &MetadataServerConfig,
) -> Result<(), StartError> {
    let is_root_user_missing =
        config.root_user.is_none() && existing_marker_paths(config).is_empty();
    if is_root_user_missing {
        Err(StartError::NoRootUser)
    } else {
        Ok(())
    }
}

/// Returns the configured paths that may hold a marker for this cluster (see `may_be_marker`).
fn existing_marker_paths(config: &MetadataServerConfig) -> Vec<PathBuf> {
    config
        .bootstrap_marker_paths
        .iter()
        .filter(|path| may_be_marker(path, config.cluster))
        .cloned()
        .collect()
}

/// Returns whether `path` may be a bootstrap marker for this cluster. To be safe, unreadable and
/// partially written files count as markers.
fn may_be_marker(path: &Path, cluster_id: ClusterId) -> bool {
    match fs::read(path) {
        Ok(contents) => marker_text(cluster_id).as_bytes().starts_with(&contents),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

fn marker_text(cluster_id: ClusterId) -> String {
    format!("{cluster_id}\n")
}

fn write_marker(path: &Path, cluster_id: ClusterId) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(marker_text(cluster_id).as_bytes())?;
    file.sync_all()?;
    let dir = path
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}
