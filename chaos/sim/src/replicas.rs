//! Injects the metadata replica faults that take several steps:
//!
//! - rolling a replica back to an old snapshot;
//! - moving a metadata group (a Raft group) to another replica;
//! - making a replica's Raft cores panic. A Raft core is the task that runs one group's Raft logic.

use crate::cluster::{Cluster, Role};
use crate::kernel::{self, MachineId};
use crate::plan::PANIC_RESTART_TIME;
use crate::storage::take_snapshot;
use anyhow::{Context, Result};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tenfour_chaos::faults::volumes::move_durably;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_types::bugs::RAFT_PANIC_FILE;
use tokio::time::{Instant, sleep};

/// A metadata group move that takes longer than this is considered stalled.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn replica_data_dir(cluster: &Cluster, machine: MachineId) -> PathBuf {
    Path::new(&cluster.machine_dir(machine)).join("data")
}

/// Takes a volume snapshot of a running replica, lets the replica run for `snapshot_age`, and
/// restarts it from the snapshot.
pub async fn roll_back_replica(
    cluster: &Cluster,
    machine: MachineId,
    snapshot_age: Duration,
) -> Result<()> {
    let data_dir = replica_data_dir(cluster, machine);
    let snapshot_dir = data_dir.with_extension("snapshot");
    take_snapshot(machine, &data_dir, &snapshot_dir)?;
    sleep(snapshot_age).await;
    cluster.kill_server(machine);
    move_durably(&snapshot_dir, &data_dir)?;
    cluster.start_server(machine);
    Ok(())
}

/// Makes a replica's Raft core tasks panic, by creating `RAFT_PANIC_FILE` in its data directory.
/// The replica should then exit, and its supervisor should restart it.
pub async fn panic_raft_cores(cluster: &Cluster, machine: MachineId) -> Result<()> {
    File::create(replica_data_dir(cluster, machine).join(RAFT_PANIC_FILE))?;
    sleep(PANIC_RESTART_TIME).await;
    Ok(())
}

/// Moves a metadata group to a replica that does not host it, and waits for the move to finish.
/// `random_value` selects the group. Does nothing if another move is in progress.
pub async fn move_group(cluster: &Cluster, metadata: &Metadata, random_value: u64) -> Result<()> {
    let group_ids = metadata.index_groups();
    let deadline = Instant::now() + MOVE_TIMEOUT;
    let group = *group_ids
        .get(random_value as usize % group_ids.len().max(1))
        .context("there is no metadata group to move")?;
    let mut was_move_requested = false;
    while Instant::now() < deadline {
        if let Ok(Some(locations)) = metadata.group_locations().await {
            if was_move_requested && locations.current_move.is_none() {
                return Ok(());
            }
            if !was_move_requested && let Some(location) = locations.groups.get(&group) {
                let replica_ids = cluster
                    .machines_with_role(Role::Meta)
                    .map(|machine| cluster.id_in_role(machine) as u64);
                let (voter_ids, other_replica_ids): (Vec<u64>, Vec<u64>) =
                    replica_ids.partition(|replica_id| location.voter_ids.contains(replica_id));
                let source_replica_id = voter_ids[(random_value >> 8) as usize % voter_ids.len()];
                let destination_replica_id = *other_replica_ids
                    .first()
                    .context("cannot move the metadata group: every replica already hosts it")?;
                let move_result = metadata
                    .cluster_command(ClusterCommand::MoveGroup {
                        group,
                        source_replica: source_replica_id,
                        destination_replica: destination_replica_id,
                    })
                    .await;
                kernel::trace_message(&format!(
                    "move of {group} from replica {source_replica_id} to {destination_replica_id}: {move_result:?}"
                ));
                if matches!(move_result, Ok(Err(_))) {
                    return Ok(());
                }
                was_move_requested = true;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    anyhow::bail!(
        "the move of metadata group {group} timed out after {} s",
        MOVE_TIMEOUT.as_secs()
    )
}
