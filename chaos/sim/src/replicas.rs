//! Multi-step faults of metadata replicas: rollbacks, group moves, and Raft core panics.

use crate::cluster::{Cluster, Role};
use crate::kernel::{self, Machine, faults};
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_types::bugs::RAFT_PANIC_FILE;
use tokio::time::{Instant, sleep};

/// A move that takes longer than this is considered stalled.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for a replica to notice an injected panic, exit and be restarted.
pub const PANIC_RESTART_TIME: Duration = Duration::from_secs(2);

fn data_directory(cluster: &Cluster, machine: Machine) -> PathBuf {
    Path::new(&cluster.dir(machine)).join("data")
}

/// Takes a volume snapshot of a running replica, lets the replica run for `snapshot_age`, and
/// restarts it from the snapshot.
pub async fn roll_back(cluster: &Cluster, machine: Machine, snapshot_age: Duration) -> Result<()> {
    let data_dir = data_directory(cluster, machine);
    let snapshot = data_dir.with_extension("snapshot");
    faults::freeze(machine, true);
    let copy_result = copy_durably(&data_dir, &snapshot);
    faults::freeze(machine, false);
    copy_result.context("failed to take the snapshot")?;
    sleep(snapshot_age).await;
    cluster.mark_stopped(machine);
    faults::kill(machine);
    fs::remove_dir_all(&data_dir)?;
    fs::rename(&snapshot, &data_dir)?;
    File::open(cluster.dir(machine))?.sync_all()?;
    cluster.boot(machine);
    Ok(())
}

/// Copies and flushes a file or directory tree. Preserves holes, because the stores preallocate
/// large files.
fn copy_durably(source_path: &Path, destination_path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(source_path)?;
    if metadata.is_dir() {
        fs::create_dir(destination_path)?;
        for entry in fs::read_dir(source_path)? {
            let name = entry?.file_name();
            copy_durably(&source_path.join(&name), &destination_path.join(&name))?;
        }
        return File::open(destination_path)?.sync_all();
    }
    let (source, destination) = (File::open(source_path)?, File::create(destination_path)?);
    destination.set_len(metadata.len())?;
    let zeros = vec![0; 64 << 10];
    let (mut buffer, mut offset) = (zeros.clone(), 0);
    while let count @ 1.. = source.read_at(&mut buffer, offset)? {
        if buffer[..count] != zeros[..count] {
            destination.write_all_at(&buffer[..count], offset)?;
        }
        offset += count as u64;
    }
    destination.sync_all()
}

/// Makes the Raft cores of a replica panic. The replica is expected to exit, and its supervisor to
/// restart it.
pub async fn panic_raft_cores(cluster: &Cluster, machine: Machine) -> Result<()> {
    File::create(data_directory(cluster, machine).join(RAFT_PANIC_FILE))?;
    sleep(PANIC_RESTART_TIME).await;
    Ok(())
}

/// Moves a metadata group to the replica that does not host it, and waits for the move to finish.
/// Does nothing if another move is in progress.
pub async fn move_group(cluster: &Cluster, metadata: &Metadata, random_value: u64) -> Result<()> {
    let (groups, deadline) = (metadata.index_groups(), Instant::now() + MOVE_TIMEOUT);
    let group = *groups
        .get(random_value as usize % groups.len().max(1))
        .context("there are no groups")?;
    let mut is_requested = false;
    while Instant::now() < deadline {
        if let Ok(Some(locations)) = metadata.locations().await {
            if is_requested && locations.current_move.is_none() {
                return Ok(());
            }
            if !is_requested && let Some(location) = locations.groups.get(&group) {
                let replicas = cluster
                    .machines_of(Role::Meta)
                    .map(|machine| cluster.id_in_role(machine) as u64);
                let (voters, non_voters): (Vec<u64>, Vec<u64>) =
                    replicas.partition(|id| location.replicas.contains(id));
                let from = voters[(random_value >> 8) as usize % voters.len()];
                let to = *non_voters
                    .first()
                    .context("the group is already on every replica")?;
                let outcome = metadata
                    .cluster_command(ClusterCommand::MoveGroup { group, from, to })
                    .await;
                kernel::trace_message(&format!(
                    "move of {group} from replica {from} to {to}: {outcome:?}"
                ));
                if matches!(outcome, Ok(Err(_))) {
                    return Ok(());
                }
                is_requested = true;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    anyhow::bail!(
        "timed out moving {group} after {} s",
        MOVE_TIMEOUT.as_secs()
    )
}
