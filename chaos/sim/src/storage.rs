//! Injects the faults that change what a node's disks hold: corruption, torn records, a return to a
//! snapshot, a clone of the node, and the replacement of a disk.

use crate::cluster::{Cluster, clone_of};
use crate::kernel::{self, MachineId, faults};
use crate::plan::{Fault, SimFaultKind};
use anyhow::{Context, Result};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::fs;
use std::path::{Path, PathBuf};
use tenfour_chaos::faults::corruption::{DiskSnapshot, PendingTear, flip_bits};
use tenfour_chaos::faults::volumes::{copy_durably, move_durably};
use tokio::time::sleep;

/// Copies a directory of a running machine as it is at one moment.
pub fn take_snapshot(machine: MachineId, dir: &Path, snapshot_dir: &Path) -> Result<()> {
    faults::set_frozen(machine, true);
    let copy_result = copy_durably(dir, snapshot_dir);
    faults::set_frozen(machine, false);
    copy_result.with_context(|| format!("failed to snapshot {}", dir.display()))
}

fn pick_disk_dir(cluster: &Cluster, fault: &Fault) -> PathBuf {
    let mut disk_dirs = cluster.disk_dirs(fault.machine);
    let index = fault.random_parameter as usize % disk_dirs.len();
    disk_dirs.swap_remove(index)
}

/// Corrupts a running node's stored data, and returns a description of the damage.
pub async fn corrupt_disk(cluster: &Cluster, fault: &Fault) -> Result<String> {
    cluster.mark_silently_damaged(fault.machine);
    let disk_dir = pick_disk_dir(cluster, fault);
    let mut rng = StdRng::seed_from_u64(fault.random_parameter);
    if fault.kind == SimFaultKind::FlipBits {
        return flip_bits(&disk_dir, &mut rng);
    }
    let snapshot = DiskSnapshot::take(&disk_dir)?;
    sleep(fault.duration).await;
    snapshot.lose_writes(fault.kind == SimFaultKind::StrayWrite, &mut rng)
}

/// Restarts a node when the fault ends, without some of the blocks that it has written meanwhile.
pub async fn tear_records(cluster: &Cluster, fault: &Fault) {
    faults::set_frozen(fault.machine, true);
    let pending_tear = PendingTear::new(&pick_disk_dir(cluster, fault));
    faults::set_frozen(fault.machine, false);
    sleep(fault.duration).await;
    cluster.kill_server(fault.machine);
    let mut rng = StdRng::seed_from_u64(fault.random_parameter);
    let result = pending_tear.and_then(|pending_tear| {
        let is_read_at_start = pending_tear.is_read_at_start()?;
        let description = pending_tear.tear(&mut rng)?;
        if !is_read_at_start {
            cluster.mark_silently_damaged(fault.machine);
        }
        Ok(format!("{description}; read at start: {is_read_at_start}"))
    });
    kernel::trace_message(&result.unwrap_or_else(|error| format!("{error:#}")));
    cluster.start_server(fault.machine);
}

/// Restarts a node when the fault ends, from a snapshot that was taken at its start.
pub async fn roll_back_node(cluster: &Cluster, fault: &Fault) -> Result<()> {
    let dir = PathBuf::from(cluster.machine_dir(fault.machine));
    let snapshot_dir = PathBuf::from(format!("/snapshot-{}", fault.machine));
    take_snapshot(fault.machine, &dir, &snapshot_dir)?;
    sleep(fault.duration).await;
    cluster.kill_server(fault.machine);
    move_durably(&snapshot_dir, &dir)?;
    cluster.start_server(fault.machine);
    Ok(())
}

/// Runs a copy of a node at another address while the fault lasts. In three cases of four, the
/// original is down for most of that time.
pub async fn clone_node(cluster: &Cluster, fault: &Fault) -> Result<()> {
    let original = fault.machine;
    let clone = clone_of(original);
    let original_dir = PathBuf::from(cluster.machine_dir(original));
    let clone_dir = PathBuf::from(cluster.machine_dir(clone));
    take_snapshot(original, &original_dir, &clone_dir)?;
    cluster.write_config(clone)?;
    cluster.start_server(clone);
    let reboots_original = !fault.random_parameter.is_multiple_of(4);
    sleep(fault.duration / 6).await;
    if reboots_original {
        cluster.kill_server(original);
    }
    sleep(fault.duration * 4 / 6).await;
    if reboots_original {
        cluster.start_server(original);
    }
    sleep(fault.duration / 6).await;
    cluster.kill_server(clone);
    Ok(fs::remove_dir_all(clone_dir)?)
}

/// Takes a disk away from a running node, and restarts the node with an empty one when the fault
/// ends. Meanwhile the lost shards are rebuilt on other disks.
pub async fn replace_disk(cluster: &Cluster, fault: &Fault) -> Result<()> {
    let failed_dir = PathBuf::from(format!("/failed-{}", fault.machine));
    let disk_dir = pick_disk_dir(cluster, fault);
    move_durably(&disk_dir, &failed_dir)?;
    sleep(fault.duration).await;
    cluster.kill_server(fault.machine);
    fs::remove_dir_all(failed_dir)?;
    cluster.enable_disk_replacement(fault.machine)?;
    cluster.start_server(fault.machine);
    Ok(())
}
