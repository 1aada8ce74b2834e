//! Whether the cluster was founded before: noted outside its replicas' stores, which may all be lost at once.
//!
//! Disks that were not mounted look like new ones, and then no replica is left that knows of a cluster. So each replica that belongs to one leaves
//! notes in places of its own (the process names one beside the folder and one beside its configuration, since either may be read-only, or on the
//! disk that is missing), and founds no other one of that id while a note is there: `bootstrap` counts once, whichever replica is told it, and
//! also when nobody takes it out.

use crate::server::start::error::StartError;
use crate::server::start::lost_store::{EmptyStorePolicy, PeerVerdict, query_peers};
use crate::server::{Core, MetadataServerConfig};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tenfour_types::{ClusterId, REPEAT_INTERVAL, Scaled};
use tokio::time::timeout;

/// Once one replica has said that it knows of a cluster, the others say what they know within this.
const PEERS_TIMEOUT: Duration = Duration::from_millis(1500);
/// When all replicas are there and have nothing, one that may found the cluster again does so within this.
const REBOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Leaves the notes, wherever they can be left, once this replica belongs to a cluster.
pub(in crate::server) async fn write_when_bootstrapped(core: Arc<Core>, config: MetadataServerConfig) {
    let mut applied = core.cluster_group().machine.applied();
    while !core.cluster.local_view().is_ok_and(|view| view.overview.cluster.is_some()) {
        if applied.changed().await.is_err() {
            return;
        }
    }
    let written =
        tokio::task::spawn_blocking(move || write_markers(&config.bootstrap_markers, config.cluster));
    if let Err(error) = written.await {
        tracing::error!(%error, "failed to write the bootstrap markers");
    }
}

fn write_markers(paths: &[PathBuf], cluster: ClusterId) {
    let try_write = |path: &PathBuf| {
        let exists = fs::read_to_string(path).is_ok_and(|text| text == marker_text(cluster));
        let result = if exists { Ok(()) } else { write(path, cluster) };
        result
            .inspect_err(|error| tracing::debug!(place = %path.display(), %error, "failed to write a bootstrap marker"))
            .is_ok()
    };
    let result = paths.iter().filter(|path| try_write(path)).count();
    if result == 0 && !paths.is_empty() {
        tracing::warn!(
            places = ?paths,
            "failed to write any bootstrap marker: make sure that no replica is configured with `bootstrap = true`, or an empty cluster will be created if all replicas lose their stores"
        );
    }
}

/// Whether something says that this cluster was founded.
pub(in crate::server) fn has_marker(config: &MetadataServerConfig) -> bool {
    !markers(config).is_empty()
}

/// What an empty store is in a cluster that was founded before, where it was not lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) enum EmptyStoreOutcome {
    /// The cluster has begun with this replica: just now.
    Member,
    /// There is a cluster, and this replica has yet to be added to it.
    NotMember,
}

/// Finds out what became of the store of a replica whose folder is empty although a note says that the cluster was founded: that of a new replica on a
/// machine that had another, a lost one, or one of a cluster that all have lost. Until a peer says so it does not serve, for as long as that takes.
pub(in crate::server) async fn resolve_empty_store(
    core: &Core,
    config: &MetadataServerConfig,
    policy: EmptyStorePolicy,
) -> Result<EmptyStoreOutcome, StartError> {
    let (dir, marker_paths) = (config.dir.display(), markers(config));
    let warn = async {
        loop {
            tracing::warn!(
                folder = %dir, notes = ?marker_paths,
                "this replica's store is empty, but the cluster was already bootstrapped: check that its disk is mounted. Querying the other replicas"
            );
            tokio::time::sleep(REPEAT_INTERVAL).await;
        }
    };
    let verdict = tokio::select! {
        verdict = query_peers(core, policy, PEERS_TIMEOUT.scaled()) => verdict,
        () = wait_until_member(core) => PeerVerdict::SameIncarnation,
        () = warn => PeerVerdict::NoCluster,
    };
    match verdict {
        PeerVerdict::OtherIncarnation => Err(StartError::LostStore { id: core.id }),
        PeerVerdict::SameIncarnation => Ok(EmptyStoreOutcome::Member),
        PeerVerdict::NotMember => {
            tracing::warn!(
                id = core.id,
                "this replica is not a member of the cluster: add it with `tenfour admin replica`"
            );
            Ok(EmptyStoreOutcome::NotMember)
        }
        PeerVerdict::NoCluster => {
            // Where its notes were removed, another one founds the cluster again, and this one with it.
            let max_wait = if config.bootstrap { Duration::ZERO } else { REBOOTSTRAP_TIMEOUT.scaled() };
            let is_bootstrapped_again = timeout(max_wait, wait_until_member(core)).await.is_ok();
            if is_bootstrapped_again {
                Ok(EmptyStoreOutcome::Member)
            } else {
                Err(StartError::AlreadyBootstrapped { markers: marker_paths })
            }
        }
    }
}

/// Resolves when this replica is a member of the cluster.
async fn wait_until_member(core: &Core) {
    let mut metrics = core.cluster_group().raft.metrics();
    let is_member = metrics.wait_for(|now| now.membership_config.membership().get_node(&core.id).is_some());
    if is_member.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Refuses to found a cluster without a root user: it would never get one. One that is noted was founded with its own, whatever this replica
/// has read of that.
pub(in crate::server) fn require_root_user(config: &MetadataServerConfig) -> Result<(), StartError> {
    let is_missing = config.root_user.is_none() && markers(config).is_empty();
    if is_missing { Err(StartError::NoRootUser) } else { Ok(()) }
}

/// What may say that this cluster was founded.
fn markers(config: &MetadataServerConfig) -> Vec<PathBuf> {
    config.bootstrap_markers.iter().filter(|path| may_be_marker(path, config.cluster)).cloned().collect()
}

/// Whether the note is there. What cannot be read may be one, and so may what was cut off while it was written.
fn may_be_marker(path: &Path, cluster: ClusterId) -> bool {
    match fs::read(path) {
        Ok(text) => marker_text(cluster).as_bytes().starts_with(&text),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

fn marker_text(cluster: ClusterId) -> String {
    format!("{cluster}\n")
}

fn write(path: &Path, cluster: ClusterId) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(marker_text(cluster).as_bytes())?;
    file.sync_all()?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}
