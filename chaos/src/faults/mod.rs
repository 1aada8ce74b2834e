//! Injects planned faults into a cluster's processes, files and network, and records what was done
//! and when. The process that a fault affects is its victim. To wipe a process is to delete its
//! data while it is running.

pub mod corruption;
pub mod proxy;
pub mod volumes;

use crate::cluster::{Cluster, SMALL_DISK_BYTES};
use crate::load::workload::HistoryRecorder;
use crate::net::Partition;
use crate::schedule::{FaultKind, NODES_WITH_DATA_LOSS_MAX, PlannedFault, is_small_cluster};
use anyhow::{Context, Result, anyhow, bail};
use corruption::flip_bits;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_gateway::failpoints::ALL_FAILPOINT_NAMES;
use tenfour_metadata_client::Metadata;
use tenfour_placement::{ClusterMap, node_tolerance};
use tenfour_report::model::{ClusterHealth, HealthTimeLimits};
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_types::StripeRow;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

/// Duty cycle of a throttled process: time paused, then time running.
const THROTTLE_DUTY_CYCLE: (Duration, Duration) =
    (Duration::from_millis(80), Duration::from_millis(20));
/// Number of attempts to remove a directory that a process is still writing to.
const REMOVE_ATTEMPTS: usize = 50;
/// A gateway that is set up to crash exits the Nth time that it reaches a chosen failpoint. N is
/// random, up to this maximum. The maximum is large enough for the crash to hit any of a stripe's
/// 14 shard writes.
const FAILPOINT_HITS_MAX: u32 = 15;

/// Maximum wait for a small cluster to recover from a fault that affects shards. The next such
/// fault is injected only after that recovery. A small cluster has fewer nodes than a full stripe
/// has shards.
const SMALL_CLUSTER_RECOVERY_TIMEOUT: Duration = Duration::from_secs(8);

/// Record of a fault injection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InjectedFault {
    pub kind: FaultKind,
    /// Name of the affected process.
    pub victim: String,
    /// Start time in µs, on the same clock as the history of client operations.
    pub at: u64,
    /// End time in µs. For a fault without a duration, such as a kill, this is just after the start
    /// time.
    pub until: u64,
    /// Details of the fault, or the reason why it was not injected.
    pub note: String,
    /// Whether the fault was actually injected.
    #[serde(rename = "happened")]
    pub was_injected: bool,
}

/// The action that ends a fault with a duration.
enum UndoAction {
    None,
    /// Ends the alternate pausing and resuming of a process, and leaves it running.
    StopThrottling(Pid),
    RestoreDiskCapacity(PathBuf),
    ResumeProcess(Pid),
    EndPartition(Partition),
}

/// Injects the planned faults, and returns when the last one has ended. Their start offsets are
/// relative to the time of this call.
///
/// Two out of three faults that are planned for a metadata replica are redirected to the current
/// leader of a random metadata group (Raft group). This cannot make two replicas faulty at once,
/// because the plan never overlaps two replica faults.
pub async fn inject_faults(
    cluster: &Cluster,
    metadata: &Metadata,
    planned_faults: Vec<PlannedFault>,
    recorder: &HistoryRecorder,
    seed: u64,
) -> Vec<InjectedFault> {
    let started_at = Instant::now();
    let mut rng = StdRng::seed_from_u64(seed ^ 0xb175);
    let is_cluster_small = is_small_cluster(metadata.map().nodes.len());
    let shard_fault_mutex = &Mutex::new(());
    let injection_futures = planned_faults
        .into_iter()
        .enumerate()
        .map(|(fault_index, mut fault)| {
            let mut rng = StdRng::seed_from_u64(rng.random());
            async move {
                sleep_until(started_at + fault.start_offset).await;
                if fault.victim.starts_with("meta")
                    && !fault.kind.causes_outage()
                    && rng.random_ratio(2, 3)
                {
                    fault.victim = random_leader_name(cluster, metadata, &mut rng)
                        .await
                        .unwrap_or(fault.victim);
                }
                let must_run_alone = is_cluster_small && fault.kind.affects_shards();
                let _shard_fault_guard = if must_run_alone {
                    Some(shard_fault_mutex.lock().await)
                } else {
                    None
                };
                let is_cluster_ready = !must_run_alone || wait_for_node_tolerance(metadata).await;
                let start_us = recorder.now_us();
                let start_result = match fault.kind {
                    _ if !is_cluster_ready => Err(anyhow!(
                        "skipped: some stripes cannot tolerate a node failure yet"
                    )),
                    FaultKind::WipeMeta if !can_wipe_replica(metadata).await => Err(anyhow!(
                        "skipped: wiping this replica would leave a metadata group without a majority, because \
                     another replica is not a voter yet"
                    )),
                    FaultKind::WipeNode if !is_cluster_small && !all_stripes_survive_node_losses(metadata).await => Err(anyhow!(
                        "skipped: a stripe that was written while many nodes were down could not \
                         tolerate two node failures"
                    )),
                    _ => start_fault(cluster, &fault, fault_index as u16, &mut rng),
                };
                let (was_injected, mut note) = match &start_result {
                    Ok((_, note)) => (true, note.clone()),
                    Err(error) => (false, format!("{error:#}")),
                };
                if let Ok((undo_action, _)) = start_result
                    && !fault.duration.is_zero()
                {
                    match undo_action {
                        UndoAction::StopThrottling(pid) => throttle_process(pid, fault.duration).await,
                        _ => sleep(fault.duration).await,
                    }
                    if let Err(error) = end_fault(cluster, undo_action) {
                        note = format!("{note}; failed to end the fault: {error:#}");
                    }
                }
                InjectedFault {
                    kind: fault.kind,
                    victim: fault.victim,
                    at: start_us,
                    until: recorder.now_us(),
                    note,
                    was_injected,
                }
            }
        });
    let mut injected_faults = futures::future::join_all(injection_futures).await;
    injected_faults.sort_by_key(|fault| fault.at);
    injected_faults
}

/// Whether every metadata group keeps its majority if one replica loses its data.
async fn can_wipe_replica(metadata: &Metadata) -> bool {
    metadata
        .status()
        .await
        .is_ok_and(|status| status.tolerated_failures() >= Some(1))
}

/// Waits until the health report says that the cluster tolerates a node failure. Returns false on
/// timeout.
async fn wait_for_node_tolerance(metadata: &Metadata) -> bool {
    let deadline = Instant::now() + SMALL_CLUSTER_RECOVERY_TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(health) =
            ClusterHealth::collect(metadata, HealthTimeLimits::for_monitoring_check()).await
            && health.stripe_redundancy.has_scanned_all_misplaced
            && health
                .tolerance
                .is_some_and(|tolerance| tolerance.node_losses > 0)
        {
            return true;
        }
        sleep(Duration::from_millis(200)).await;
    }
    false
}

/// Whether every stripe stays readable after losing `NODES_WITH_DATA_LOSS_MAX` nodes. The faults of
/// one run destroy data on at most that many nodes.
async fn all_stripes_survive_node_losses(metadata: &Metadata) -> bool {
    let rows_result = fetch_all_stripes(metadata).await;
    rows_result.is_ok_and(|rows| {
        rows.iter()
            .all(|row| survives_node_losses(&metadata.map(), row))
    })
}

/// Whether a stripe remains readable after losing any two of the nodes that hold its shards.
fn survives_node_losses(map: &ClusterMap, row: &StripeRow) -> bool {
    let disk_of = |shard_index| {
        row.override_for(shard_index)
            .or_else(|| map.home_disk_of(row, shard_index))
    };
    let shard_node_ids = row
        .shards()
        .filter_map(|shard_index| map.node_of(disk_of(shard_index)?));
    node_tolerance(shard_node_ids, row.shape()) >= Some(NODES_WITH_DATA_LOSS_MAX)
}

/// Returns the process name of the leader of a random metadata group. The name is derived from the
/// leader's address, not its replica id, because a wiped replica gets a new id.
async fn random_leader_name(
    cluster: &Cluster,
    metadata: &Metadata,
    rng: &mut StdRng,
) -> Option<String> {
    let status = metadata.status().await.ok()?;
    let group_id = *metadata.index_groups().choose(rng)?;
    let leader_id = status.group_status(group_id)?.leader_id?;
    let (address, _) = status
        .replicas
        .iter()
        .find(|(_, replica)| replica.replica_id == leader_id)?;
    let configured_addresses = read_local_cluster_section(&cluster.dir).ok()?.metadata;
    Some(format!(
        "meta-{}",
        1 + configured_addresses
            .iter()
            .position(|configured_address| configured_address == address)?
    ))
}

fn end_fault(cluster: &Cluster, action: UndoAction) -> Result<()> {
    match action {
        UndoAction::None => Ok(()),
        UndoAction::RestoreDiskCapacity(disk_dir) => resize_tmpfs(&disk_dir, SMALL_DISK_BYTES),
        UndoAction::ResumeProcess(pid) | UndoAction::StopThrottling(pid) => {
            Ok(kill_process(pid, Signal::CONT)?)
        }
        UndoAction::EndPartition(partition) => cluster
            .network
            .as_ref()
            .context(
                "cannot end the network partition: the cluster's processes are not in separate \
                 network namespaces",
            )?
            .end_partition(partition),
    }
}

fn start_fault(
    cluster: &Cluster,
    fault: &PlannedFault,
    fault_index: u16,
    rng: &mut StdRng,
) -> Result<(UndoAction, String)> {
    let pid = cluster.running_pids().get(&fault.victim).copied();
    let pid = pid
        .and_then(Pid::from_raw)
        .context("skipped: the victim process was not running")?;
    let process_label = format!("process {}", pid.as_raw_nonzero());
    match fault.kind {
        FaultKind::KillNode
        | FaultKind::KillMeta
        | FaultKind::KillGateway
        | FaultKind::KillMany
        | FaultKind::KillAll => {
            kill_process(pid, Signal::KILL)?;
            Ok((UndoAction::None, process_label))
        }
        FaultKind::PauseNode | FaultKind::PauseMeta | FaultKind::PauseGateway => {
            kill_process(pid, Signal::STOP)?;
            Ok((
                UndoAction::ResumeProcess(pid),
                format!(
                    "{process_label} paused for {} ms",
                    fault.duration.as_millis()
                ),
            ))
        }
        FaultKind::PartitionNode | FaultKind::PartitionMeta | FaultKind::PartitionGateway => {
            start_partition(cluster, fault, fault_index, rng)
        }
        FaultKind::FlipBits => Ok((
            UndoAction::None,
            flip_bits(&cluster.dir.join(&fault.victim).join("target"), rng)?,
        )),
        FaultKind::SlowNode => Ok((
            UndoAction::StopThrottling(pid),
            format!(
                "{process_label} throttled to a 20% duty cycle for {} ms",
                fault.duration.as_millis()
            ),
        )),
        FaultKind::FillDisk => {
            let disk_dir = cluster.dir.join(&fault.victim).join("target");
            resize_tmpfs(&disk_dir, 0)?;
            Ok((
                UndoAction::RestoreDiskCapacity(disk_dir),
                format!("disk full for {} ms", fault.duration.as_millis()),
            ))
        }
        FaultKind::WipeNode => Ok((
            UndoAction::None,
            wipe_dir(&cluster.dir.join(&fault.victim).join("target"))?,
        )),
        FaultKind::WipeMeta => Ok((
            UndoAction::None,
            wipe_dir(&cluster.dir.join(&fault.victim).join("data"))?,
        )),
        FaultKind::CrashGatewayAtFailpoint => {
            let failpoint_name = ALL_FAILPOINT_NAMES
                .choose(rng)
                .context("cannot inject a crash fault: no failpoints are defined")?;
            let failpoint_spec = format!(
                "{failpoint_name}:{}",
                rng.random_range(1..=FAILPOINT_HITS_MAX)
            );
            cluster.set_env_for_next_start(&fault.victim, "TENFOUR_STOP_AT", &failpoint_spec)?;
            kill_process(pid, Signal::KILL)?;
            Ok((
                UndoAction::None,
                format!("{process_label}; after its restart it will crash at {failpoint_spec}"),
            ))
        }
    }
}

/// Throttles a process by alternately stopping and continuing it.
async fn throttle_process(pid: Pid, duration: Duration) {
    let deadline = Instant::now() + duration;
    while Instant::now() < deadline && kill_process(pid, Signal::STOP).is_ok() {
        sleep(THROTTLE_DUTY_CYCLE.0).await;
        if kill_process(pid, Signal::CONT).is_err() {
            return;
        }
        sleep(THROTTLE_DUTY_CYCLE.1).await;
    }
}

/// Resizes a tmpfs-backed test disk, but not below its used size. A `capacity_bytes` of 0 therefore
/// makes the disk full.
fn resize_tmpfs(disk_dir: &Path, capacity_bytes: u64) -> Result<()> {
    let fs_stats = rustix::fs::statvfs(disk_dir)
        .with_context(|| format!("failed to stat {}", disk_dir.display()))?;
    let used_bytes = (fs_stats.f_blocks - fs_stats.f_bfree) * fs_stats.f_frsize;
    let mount_options = format!("remount,size={}", capacity_bytes.max(used_bytes));
    let output = Command::new("mount")
        .args(["-o", &mount_options])
        .arg(disk_dir)
        .output()
        .context("failed to run mount")?;
    if !output.status.success() {
        bail!(
            "failed to resize the tmpfs disk with mount: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}

/// Partitions a process from some or all of the others, in one or both directions.
fn start_partition(
    cluster: &Cluster,
    fault: &PlannedFault,
    fault_index: u16,
    rng: &mut StdRng,
) -> Result<(UndoAction, String)> {
    let network = cluster.network.as_ref().context(
        "cannot inject a network fault: the cluster's processes are not in separate network \
             namespaces",
    )?;
    let victim = fault.victim.as_str();
    let mut partitioned_peers: Vec<&str> = cluster
        .process_names
        .iter()
        .map(String::as_str)
        .filter(|name| *name != victim)
        .collect();
    match rng.random_range(0..6) {
        // Cut the victim off from the processes of one role only. This covers two hard cases for
        // metadata leaders: a deposed leader that the gateways can still reach, and a leader that
        // executes a request but cannot deliver the response.
        0..3 => {
            let candidate_roles = if victim.starts_with("gateway") {
                ["meta", "node"]
            } else {
                ["meta", "gateway"]
            };
            let role = *candidate_roles.choose(rng).unwrap_or(&"meta");
            partitioned_peers.retain(|peer| peer.starts_with(role));
        }
        3 => {
            partitioned_peers.shuffle(rng);
            partitioned_peers.truncate(rng.random_range(1..partitioned_peers.len()));
            partitioned_peers.sort_unstable();
        }
        _ => {}
    }
    let outbound_links = partitioned_peers.iter().map(|peer| (victim, *peer));
    let inbound_links = partitioned_peers.iter().map(|peer| (*peer, victim));
    let (affected_traffic, cut_links): (&str, Vec<(&str, &str)>) = match rng.random_range(0..3) {
        0 => ("traffic to", outbound_links.collect()),
        1 => ("traffic from", inbound_links.collect()),
        _ => (
            "traffic to and from",
            outbound_links.chain(inbound_links).collect(),
        ),
    };
    let peer_names = if partitioned_peers.len() + 1 == cluster.process_names.len() {
        "all other processes".to_owned()
    } else {
        partitioned_peers.join(" ")
    };
    let partition = network.start_partition(fault_index, &cut_links)?;
    Ok((
        UndoAction::EndPartition(partition),
        format!(
            "{affected_traffic} {peer_names} is dropped for {} ms",
            fault.duration.as_millis()
        ),
    ))
}

/// Removes a directory while the process that uses it is running. If the directory is a mount
/// point, unmounts it instead. Returns a description of what was done.
pub fn wipe_dir(dir: &Path) -> Result<String> {
    if is_mount_point(dir) {
        let output = Command::new("umount")
            .arg("--lazy")
            .arg(dir)
            .output()
            .context("failed to run umount")?;
        if !output.status.success() {
            bail!(
                "failed to unmount the disk: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        return Ok("unmounted the disk of the running process".to_owned());
    }
    let renamed_dir = dir.with_file_name(format!("wiped-{}", rand::random::<u32>()));
    std::fs::rename(dir, &renamed_dir)
        .with_context(|| format!("failed to move {}", dir.display()))?;
    // Retry, because the process may still be creating files in the directory.
    let removal_result = (0..REMOVE_ATTEMPTS)
        .map(|_| std::fs::remove_dir_all(&renamed_dir))
        .find(Result::is_ok);
    removal_result.with_context(|| format!("failed to remove {}", renamed_dir.display()))??;
    Ok("removed the directory of the running process".to_owned())
}

/// Whether the directory is a mount point.
pub fn is_mount_point(dir: &Path) -> bool {
    let device_of = |path: &Path| std::fs::metadata(path).ok().map(|metadata| metadata.dev());
    let parent_device = dir.parent().and_then(device_of);
    device_of(dir)
        .is_some_and(|device| parent_device.is_some_and(|parent_device| parent_device != device))
}

/// Waits until `process_count` processes are running, and returns the time taken.
pub async fn wait_for_processes(
    cluster: &Cluster,
    process_count: usize,
    timeout: Duration,
) -> Result<Duration> {
    let started_at = Instant::now();
    while cluster.running_pids().len() < process_count {
        if started_at.elapsed() > timeout {
            bail!(
                "only {} of {process_count} processes are running after {} s",
                cluster.running_pids().len(),
                timeout.as_secs()
            );
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(started_at.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_placement::{Disk, DiskState, Node, NodeState, plan};
    use tenfour_types::{
        Digest, DiskId, Epoch, LeaseId, MetaGroupId, NodeId, PlacementGroupId, PlacementOverride,
        ShardIndex, StripeId,
    };

    #[test]
    fn stripe_on_fewer_than_seven_nodes_cannot_survive_two_losses() {
        let mut map = ClusterMap::default();
        for node_number in 1..=14 {
            let node = Node {
                endpoints: Vec::new(),
                rack: "r".to_owned(),
                state: NodeState::Up,
            };
            map.nodes.insert(NodeId(node_number), node);
            let disk = Disk {
                node: NodeId(node_number),
                weight: 1,
                state: DiskState::Up,
            };
            map.disks.insert(DiskId(node_number), disk);
        }
        map.groups = plan(&map, 1);
        let survives_when_spread_over = |node_count: u32| {
            let shard_node_pairs = ShardIndex::all().zip((1..=node_count).cycle());
            let overrides = shard_node_pairs
                .map(|(shard_index, node_number)| PlacementOverride {
                    index: shard_index,
                    disk: DiskId(node_number),
                })
                .collect();
            let id = StripeId {
                meta_group: MetaGroupId(1),
                lease: LeaseId(1),
                counter: 1,
            };
            let digests = [Digest([0; 16]); 14];
            let group = PlacementGroupId(0);
            let epoch = Epoch(1);
            let row = StripeRow {
                id,
                group,
                epoch,
                data_bytes: 1,
                live_bytes: 1,
                digests,
                overrides,
            };
            survives_node_losses(&map, &row)
        };
        assert!(
            survives_when_spread_over(14)
                && survives_when_spread_over(10)
                && survives_when_spread_over(7)
        );
        assert!(!survives_when_spread_over(6) && !survives_when_spread_over(5));
    }
}
