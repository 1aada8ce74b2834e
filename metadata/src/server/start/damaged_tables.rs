//! Tables of an index group that the disk does not give back as they were written: they are taken from the other replicas.
//!
//! A replica that finds such a table goes on while the others have no majority without it: most of what it holds can be read. When they have one, it
//! stops, so that others lead, and takes the group's tables from its leader before it starts again. Its votes and its log are whole, so it stays who it
//! is. Whatever the leader gives is committed, and no older than what this replica has let go of its log.

use crate::raft::tables_folder;
use crate::raft_types::SnapshotStream;
use crate::server::start::error::WITHOUT_OTHERS;
use crate::server::start::rejoin::without_majority;
use crate::server::{Core, LOOK_EVERY, MetadataServerConfig};
use crate::table::{FjallStore, TableError};
use bytes::Bytes;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tenfour_metadata_client::client::{Export, Metadata, MetadataConfig};
use tenfour_rdma::ClusterKey;
use tenfour_types::{ClusterId, HostPort, LogLimiter, MetaGroupId, Scaled};
use tokio::sync::mpsc;

/// The others have a leader within this, or the replica starts with what it has.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(30);
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Pause between two looks at the others, at most: of several whose tables are damaged one goes first.
const LOOK_AGAIN_MAX: Duration = Duration::from_secs(10);
/// The same after a start at which the others did not help: they may have started for the same reason, or the disk is full.
const START_AGAIN_MAX: Duration = Duration::from_secs(300);
/// Pieces of a snapshot that wait to be installed.
const CHUNKS_WAITING: usize = 2;

/// Ends this replica as soon as the others can do without it, when tables of it turn out to be damaged.
pub(in crate::server) async fn run(core: Arc<Core>) {
    let pause = |most| tokio::time::sleep(rand::random_range(Duration::ZERO..most).scaled());
    let mut told = LogLimiter::default();
    if first(&core).is_some() {
        pause(START_AGAIN_MAX).await;
    }
    loop {
        tokio::time::sleep(LOOK_EVERY.scaled()).await;
        let Some((group, why)) = first(&core) else { continue };
        let missing = match others(core.hello.cluster, &core.introduction.key, core.others.clone()) {
            Some(others) => others.status().await.map_or_else(
                |error| Some(error.to_string()),
                |mut status| {
                    status.replicas.retain(|(_, replica)| replica.replica != core.id);
                    without_majority(&status)
                },
            ),
            None => Some("it is the only replica".to_owned()),
        };
        let Some(missing) = missing else {
            return core.die(format!(
                "its tables of metadata group {group} are damaged ({why}), and it takes them from the others at its next start"
            ));
        };
        if let Some(left_out) = told.admit(&missing, Instant::now()) {
            tracing::error!(%group, why, missing, left_out, "this replica's tables are damaged: some objects cannot be read. {WITHOUT_OTHERS}");
        }
        pause(LOOK_AGAIN_MAX).await;
    }
}

/// A group whose tables are damaged, and what was found.
fn first(core: &Core) -> Option<(MetaGroupId, String)> {
    core.groups.iter().find_map(|group| Some((group.id, group.machine.tables().damage()?)))
}

/// Why this replica cannot go on, with the cause where damaged tables may be it.
pub(in crate::server) fn explained(core: &Core, why: String) -> String {
    let Some((group, damage)) = first(core) else { return why };
    let help = match core.peers.len() {
        1 => WITHOUT_OTHERS,
        _ => "It takes them from the other replicas when it starts, once a majority of them answers",
    };
    format!("its tables of metadata group {group} are damaged ({damage}). {help}. {why}")
}

/// Takes the tables of a group from whoever leads it, in the place of those that are in the replica's folder.
pub(in crate::server) async fn take_from_others(
    config: &MetadataServerConfig,
    group: MetaGroupId,
) -> Result<(), TableError> {
    let unavailable = |why: &dyn Display| TableError::Store(why.to_string());
    let metadata = others(config.cluster, &config.cluster_key, config.others())
        .ok_or_else(|| unavailable(&"the cluster has no other replica"))?;
    let deadline = Instant::now() + OTHERS_TIMEOUT.scaled();
    loop {
        // Who answers also says where the others are now.
        let frozen = match metadata.status().await {
            Ok(_) => metadata.export(group).await,
            Err(error) => Err(error),
        };
        match frozen {
            Ok(export) => return install(config, export).await,
            Err(error) if Instant::now() > deadline => return Err(unavailable(&error)),
            Err(_) => tokio::time::sleep(ASK_AGAIN.scaled()).await,
        }
    }
}

/// `None` when there are none.
fn others(cluster: ClusterId, key: &ClusterKey, others: Vec<HostPort>) -> Option<Metadata> {
    let config = MetadataConfig::new(cluster, key.clone(), others);
    (!config.peers.is_empty()).then(|| Metadata::unconnected(&config))
}

async fn install(config: &MetadataServerConfig, mut export: Export) -> Result<(), TableError> {
    let group = export.group;
    tracing::warn!(%group, "the tables of this replica are damaged: those of the others take their place");
    let (sender, chunks) = mpsc::channel(CHUNKS_WAITING);
    let folder = tables_folder(&config.folder, group.0);
    let installed = tokio::task::spawn_blocking(move || {
        FjallStore::replace(&folder, &mut *SnapshotStream::arriving(chunks).into_reader()?)
    });
    while let Some(chunk) = export.next().await.transpose() {
        let is_lost = chunk.is_err();
        let chunk = chunk.map(Bytes::from).map_err(|error| io::Error::other(error.to_string()));
        // Who installs them says why it takes no more.
        if sender.send(chunk).await.is_err() || is_lost {
            break;
        }
    }
    drop(sender);
    let summary = installed.await.map_err(io::Error::other)??;
    tracing::warn!(%group, rows = summary.rows, "the tables are whole again");
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::server::testing::{PATIENCE, PAUSE, free_address, start};
    use crate::table::{FjallStore, write_snapshot};
    use std::collections::BTreeMap;
    use tokio::time::{sleep, timeout};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_only_replica_says_what_is_damaged_and_throws_nothing_away() {
        let folder = tempfile::tempdir().unwrap();
        let peers = BTreeMap::from([(1, free_address())]);
        let server = start(1, &peers, folder.path()).await;
        while !server.core.cluster.local().is_ok_and(|view| view.overview.cluster.is_some()) {
            sleep(PAUSE).await;
        }
        let mut snapshot = Vec::new();
        write_snapshot(&*server.core.group(1).unwrap().machine.freeze().unwrap().0, &mut snapshot).unwrap();
        server.shutdown().await;
        let tables = folder.path().join("1/group-1");
        FjallStore::replace(&tables, &mut &snapshot[..]).unwrap();
        // Small rows, as each command reads them.
        let state = tables.join("gen-2/keyspaces/2/tables");
        let file = std::fs::read_dir(&state).unwrap().next().unwrap().unwrap().path();
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[60..68].iter_mut().for_each(|byte| *byte ^= 0xff);
        std::fs::write(&file, &bytes).unwrap();

        for _ in 0..2 {
            let server = start(1, &peers, folder.path()).await;
            let read = server.core.group(1).unwrap().machine.digest();
            assert!(read.is_err(), "{read:?}");
            assert!(super::first(&server.core).is_some());
            // It goes on with what can be read, until it has to write to the table.
            let ended = timeout(3 * super::LOOK_EVERY, server.fatal()).await;
            let why = ended.unwrap_or_else(|_| super::explained(&server.core, "it ended".to_owned()));
            assert!(why.contains("metadata group mg1") && why.contains("restore-metadata"), "{why}");
            timeout(PATIENCE, server.shutdown()).await.unwrap();
            assert_eq!(std::fs::read(&file).unwrap(), bytes);
        }
    }
}
