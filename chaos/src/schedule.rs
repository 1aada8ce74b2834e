//! Plans the faults of a chaos test run in advance, from the run's seed.
//!
//! The process that a fault affects is its victim. The plan aims to keep at most four storage
//! nodes, one metadata replica and one gateway faulty at any time. In a [small](is_small_cluster)
//! cluster, only one node is faulty at a time.
//!
//! A killed process counts as faulty until its supervisor is expected to have restarted it. A node
//! with corrupted files counts as faulty for the rest of the run. A wiped node counts as faulty
//! until its shards are expected to be rebuilt.
//!
//! An outage is a fault that the cluster cannot tolerate. It kills many nodes, or all processes.
//! Each outage is injected alone, with a fault-free period before and after.

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tenfour_types::limits::TOTAL_SHARDS;

/// Maximum number of simultaneously faulty nodes. The erasure code tolerates the loss of four
/// shards per stripe.
pub const FAULTY_NODES_MAX: usize = 4;
/// Maximum number of faulty nodes that have lost data. The limit is two, not four, because a write
/// made while nodes are down may place two shards of a stripe on one node.
///
/// If most nodes are down, a write may place even more shards on one node. This limit does not
/// cover that case. Instead, the fault injector wipes no node until repair has redistributed those
/// shards.
pub const NODES_WITH_DATA_LOSS_MAX: usize = 2;
/// Maximum number of nodes with flipped bits. Such corruption may not be detected or repaired until
/// the data is read.
const BIT_FLIP_NODES_MAX: usize = 1;
/// Maximum number of `KillNode` faults that start at the same time.
const NODES_KILLED_TOGETHER_MAX: usize = 4;
/// Time allowed for a killed process to restart. The supervisor waits up to 10 s before restarting
/// it.
const RESTART_TIME: Duration = Duration::from_secs(15);
/// Time allowed for recovery from `CrashGatewayAtFailpoint` and `WipeMeta`. The former restarts the
/// gateway twice. After `WipeMeta`, the metadata replica must rejoin its Raft groups.
const SLOW_RECOVERY_TIME: Duration = Duration::from_secs(40);
/// Time allowed to rebuild the shards of a wiped node.
const REBUILD_TIME: Duration = Duration::from_secs(60);
/// How long a process still counts as faulty after a timed fault has ended. A timed fault is one
/// with a duration, such as a pause or a network partition.
const TIMED_FAULT_RECOVERY_TIME: Duration = Duration::from_secs(3);
/// Maximum duration of a timed fault.
const FAULT_DURATION_MS_MAX: u64 = 6000;
/// Number of nodes killed by `KillMany`.
const KILL_MANY_NODE_COUNT_RANGE: std::ops::RangeInclusive<usize> = 5..=9;
/// Interval between outages (`KillMany` and `KillAll`). The last outage is placed near the end of
/// the run, and the earlier ones precede it at this interval.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(100);
/// Fault-free time before an outage.
const QUIET_TIME_BEFORE_OUTAGE: Duration = Duration::from_secs(8);
/// Fault-free time after an outage.
const QUIET_TIME_AFTER_OUTAGE: Duration = Duration::from_secs(25);
/// Number of nodes that get a small dedicated disk, which `FillDisk` can fill. The highest-numbered
/// nodes are chosen. These disks exist only if the cluster runs in private Linux namespaces.
pub const SMALL_DISK_NODE_COUNT: u32 = 2;
/// Time between faults.
const FAULT_INTERVAL_RANGE_MS: std::ops::Range<u64> = 400..3000;

/// Whether a cluster has fewer nodes than a full stripe has shards. Such a cluster may tolerate
/// only one node failure. It may tolerate none while a shard is misplaced (stored on a disk other
/// than its assigned one).
pub fn is_small_cluster(node_count: usize) -> bool {
    node_count < TOTAL_SHARDS
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// Kill a node with SIGKILL.
    KillNode,
    /// Kill a metadata replica (leader or follower) with SIGKILL.
    KillMeta,
    /// Kill a gateway with SIGKILL.
    KillGateway,
    /// Pause a node with SIGSTOP, then resume it.
    PauseNode,
    /// Pause a metadata replica with SIGSTOP, then resume it.
    PauseMeta,
    /// Pause a gateway with SIGSTOP, then resume it.
    PauseGateway,
    /// Flip bits in the segment files of a running node.
    FlipBits,
    /// Crash a gateway during a PUT, at a failpoint (a crash location built into the code).
    #[serde(rename = "stop-gateway")]
    #[value(name = "stop-gateway")]
    CrashGatewayAtFailpoint,
    /// Remove the data directory of a running node.
    WipeNode,
    /// Remove the data of a running metadata replica.
    WipeMeta,
    /// Partition a node from other processes, in one direction or both.
    #[serde(rename = "cut-node")]
    #[value(name = "cut-node")]
    PartitionNode,
    /// Partition a metadata replica from other processes, in one direction or both.
    #[serde(rename = "cut-meta")]
    #[value(name = "cut-meta")]
    PartitionMeta,
    /// Partition a gateway from other processes, in one direction or both.
    #[serde(rename = "cut-gateway")]
    #[value(name = "cut-gateway")]
    PartitionGateway,
    /// Slow a node down, by letting it run for only a small fraction of the time.
    SlowNode,
    /// Fill a node's disk for a while.
    FillDisk,
    /// Kill so many nodes at once that stripes become unreadable.
    KillMany,
    /// Kill every process at once.
    KillAll,
}

impl FaultKind {
    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::KillNode => "kill-node",
            Self::KillMeta => "kill-meta",
            Self::KillGateway => "kill-gateway",
            Self::PauseNode => "pause-node",
            Self::PauseMeta => "pause-meta",
            Self::PauseGateway => "pause-gateway",
            Self::FlipBits => "flip-bits",
            Self::CrashGatewayAtFailpoint => "stop-gateway",
            Self::WipeNode => "wipe-node",
            Self::WipeMeta => "wipe-meta",
            Self::PartitionNode => "cut-node",
            Self::PartitionMeta => "cut-meta",
            Self::PartitionGateway => "cut-gateway",
            Self::SlowNode => "slow-node",
            Self::FillDisk => "fill-disk",
            Self::KillMany => "kill-many",
            Self::KillAll => "kill-all",
        }
    }

    /// Whether the fault requires private network and mount namespaces.
    pub fn needs_namespaces(self) -> bool {
        matches!(
            self,
            Self::PartitionNode | Self::PartitionMeta | Self::PartitionGateway | Self::FillDisk
        )
    }

    /// Whether the fault exceeds the cluster's tolerance, and so interrupts service.
    pub fn causes_outage(self) -> bool {
        matches!(self, Self::KillMany | Self::KillAll)
    }

    /// Whether the fault makes a node's shards unavailable, or makes a gateway write shards to
    /// disks other than their assigned ones. Returns false for outages.
    pub fn affects_shards(self) -> bool {
        !self.causes_outage() && (self.victim_role() == "node" || self == Self::PartitionGateway)
    }

    fn has_duration(self) -> bool {
        self.needs_namespaces()
            || matches!(
                self,
                Self::PauseNode | Self::PauseMeta | Self::PauseGateway | Self::SlowNode
            )
    }

    fn damages_data(self) -> bool {
        matches!(self, Self::FlipBits | Self::WipeNode)
    }

    fn victim_role(self) -> &'static str {
        match self {
            Self::KillMeta | Self::PauseMeta | Self::PartitionMeta | Self::WipeMeta => "meta",
            Self::KillGateway
            | Self::PauseGateway
            | Self::CrashGatewayAtFailpoint
            | Self::PartitionGateway => "gateway",
            _ => "node",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedFault {
    /// Start time, relative to the start of fault injection.
    pub start_offset: Duration,
    pub kind: FaultKind,
    /// Name of the affected process, such as `node-01`.
    pub victim: String,
    /// Duration of a timed fault, such as a pause or partition. Zero for other faults.
    pub duration: Duration,
}

/// Number of processes in each role.
#[derive(Clone, Copy, Debug)]
pub struct ProcessCounts {
    pub node_count: u32,
    pub meta_replica_count: u32,
    pub gateway_count: u32,
}

/// Plans the faults for a run of the given length.
pub fn plan_faults(
    seed: u64,
    run_duration: Duration,
    kinds: &[FaultKind],
    process_counts: ProcessCounts,
) -> Vec<PlannedFault> {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xfa17);
    let (outage_kinds, tolerable_kinds): (Vec<FaultKind>, Vec<FaultKind>) =
        kinds.iter().partition(|kind| kind.causes_outage());
    let outage_offsets = if outage_kinds.is_empty() {
        Vec::new()
    } else {
        outage_start_offsets(run_duration)
    };
    let mut faults = plan_tolerable_faults(
        &mut rng,
        run_duration,
        &tolerable_kinds,
        process_counts,
        &outage_offsets,
    );
    let first_outage_kind_index = rng.random_range(0..2);
    for (outage_index, start_offset) in outage_offsets.into_iter().enumerate() {
        let Some(&kind) =
            outage_kinds.get((outage_index + first_outage_kind_index) % outage_kinds.len().max(1))
        else {
            break;
        };
        let mut victim_names: Vec<String> = (1..=process_counts.node_count)
            .map(|number| format!("node-{number:02}"))
            .collect();
        if kind == FaultKind::KillMany {
            victim_names.shuffle(&mut rng);
            victim_names.truncate(rng.random_range(KILL_MANY_NODE_COUNT_RANGE));
        } else {
            victim_names.extend(
                (1..=process_counts.meta_replica_count).map(|number| format!("meta-{number}")),
            );
            victim_names.extend(
                (1..=process_counts.gateway_count).map(|number| format!("gateway-{number}")),
            );
        }
        faults.extend(victim_names.into_iter().map(|victim| PlannedFault {
            start_offset,
            kind,
            victim,
            duration: Duration::ZERO,
        }));
    }
    faults.sort_by_key(|fault| fault.start_offset);
    faults
}

/// Returns the start offsets of the outages, latest first: one shortly before the end of the run,
/// and one every `OUTAGE_INTERVAL` before that.
fn outage_start_offsets(run_duration: Duration) -> Vec<Duration> {
    let last_outage_start = run_duration
        .checked_sub(QUIET_TIME_AFTER_OUTAGE / 2)
        .filter(|start_offset| *start_offset > QUIET_TIME_BEFORE_OUTAGE);
    let previous_outage_start = |start_offset: &Duration| {
        start_offset
            .checked_sub(OUTAGE_INTERVAL)
            .filter(|start_offset| *start_offset > QUIET_TIME_BEFORE_OUTAGE)
    };
    std::iter::successors(last_outage_start, previous_outage_start).collect()
}

fn plan_tolerable_faults(
    rng: &mut StdRng,
    run_duration: Duration,
    kinds: &[FaultKind],
    process_counts: ProcessCounts,
    outage_offsets: &[Duration],
) -> Vec<PlannedFault> {
    let mut faults: Vec<PlannedFault> = Vec::new();
    let mut start_offset = Duration::from_secs(1);
    loop {
        start_offset += Duration::from_millis(rng.random_range(FAULT_INTERVAL_RANGE_MS));
        let Some(&kind) = kinds.choose(rng).filter(|_| start_offset < run_duration) else {
            return faults;
        };
        let victim_count = if kind == FaultKind::KillNode {
            rng.random_range(1..=NODES_KILLED_TOGETHER_MAX)
        } else {
            1
        };
        for _ in 0..victim_count {
            let first_node_number = if kind == FaultKind::FillDisk {
                process_counts.node_count + 1 - SMALL_DISK_NODE_COUNT
            } else {
                1
            };
            let victim = match kind.victim_role() {
                "node" => format!(
                    "node-{:02}",
                    rng.random_range(first_node_number..=process_counts.node_count)
                ),
                "meta" => format!(
                    "meta-{}",
                    rng.random_range(1..=process_counts.meta_replica_count)
                ),
                role => format!(
                    "{role}-{}",
                    rng.random_range(1..=process_counts.gateway_count)
                ),
            };
            let duration = Duration::from_millis(rng.random_range(500..FAULT_DURATION_MS_MAX));
            let duration = if kind.has_duration() {
                duration
            } else {
                Duration::ZERO
            };
            let fault = PlannedFault {
                start_offset,
                kind,
                victim,
                duration,
            };
            let is_near_outage = outage_offsets.iter().any(|outage_start| {
                start_offset + QUIET_TIME_BEFORE_OUTAGE > *outage_start
                    && start_offset < *outage_start + QUIET_TIME_AFTER_OUTAGE
            });
            if !is_near_outage && is_tolerable(&faults, &fault, process_counts) {
                faults.push(fault);
            }
        }
    }
}

/// Returns when the fault's victim is expected to have recovered, relative to the start of fault
/// injection.
fn expected_recovery_offset(fault: &PlannedFault) -> Duration {
    match fault.kind {
        FaultKind::FlipBits => Duration::MAX,
        FaultKind::CrashGatewayAtFailpoint | FaultKind::WipeMeta => {
            fault.start_offset + SLOW_RECOVERY_TIME
        }
        FaultKind::WipeNode => fault.start_offset + REBUILD_TIME,
        kind if kind.has_duration() => {
            fault.start_offset + fault.duration + TIMED_FAULT_RECOVERY_TIME
        }
        _ => fault.start_offset + RESTART_TIME,
    }
}

/// Whether the cluster can tolerate `fault` in addition to `earlier_faults`.
fn is_tolerable(
    earlier_faults: &[PlannedFault],
    fault: &PlannedFault,
    process_counts: ProcessCounts,
) -> bool {
    let role_of_process = |name: &str| name.split('-').next().map(str::to_owned);
    let same_role_faults = earlier_faults.iter().filter(|earlier_fault| {
        role_of_process(&earlier_fault.victim) == role_of_process(&fault.victim)
    });
    let active_faults: Vec<&PlannedFault> = same_role_faults
        .filter(|earlier_fault| expected_recovery_offset(earlier_fault) > fault.start_offset)
        .collect();
    let count_victims_including_new = |is_counted: &dyn Fn(&PlannedFault) -> bool| {
        let mut victim_names: Vec<&str> = active_faults
            .iter()
            .filter(|active_fault| is_counted(active_fault))
            .map(|other| other.victim.as_str())
            .collect();
        victim_names.push(&fault.victim);
        victim_names.sort_unstable();
        victim_names.dedup();
        victim_names.len()
    };
    let max_faulty_processes = if fault.victim.starts_with("node")
        && !is_small_cluster(process_counts.node_count as usize)
    {
        FAULTY_NODES_MAX
    } else {
        1
    };
    let is_bit_flip = |other: &PlannedFault| other.kind == FaultKind::FlipBits;
    let damages_data = |other: &PlannedFault| other.kind.damages_data();
    // Do not add a fault to a process that is still faulty. A bit flip does not count, because it
    // leaves the process running normally.
    let is_victim_already_faulty = active_faults
        .iter()
        .any(|active_fault| !is_bit_flip(active_fault) && active_fault.victim == fault.victim);
    !is_victim_already_faulty
        && count_victims_including_new(&|_| true) <= max_faulty_processes
        && (!damages_data(fault)
            || count_victims_including_new(&damages_data) <= NODES_WITH_DATA_LOSS_MAX)
        && (fault.kind != FaultKind::FlipBits
            || count_victims_including_new(&is_bit_flip) <= BIT_FLIP_NODES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    const PROCESS_COUNTS: ProcessCounts = ProcessCounts {
        node_count: 14,
        meta_replica_count: 3,
        gateway_count: 2,
    };

    #[test]
    fn plan_stays_within_fault_tolerance() {
        let mut plans_containing_kind: BTreeMap<FaultKind, u32> = BTreeMap::new();
        for seed in 0..200 {
            let faults = plan_faults(
                seed,
                Duration::from_secs(600),
                FaultKind::value_variants(),
                PROCESS_COUNTS,
            );
            assert!(faults.len() > 50, "{} faults in ten minutes", faults.len());
            for fault in &faults {
                if fault.kind.causes_outage() {
                    continue;
                }
                let faulty_processes = |role: &str| -> BTreeSet<&str> {
                    let active_faults = faults.iter().filter(|other| {
                        !other.kind.causes_outage()
                            && other.start_offset <= fault.start_offset
                            && expected_recovery_offset(other) > fault.start_offset
                    });
                    active_faults
                        .map(|other| other.victim.as_str())
                        .filter(|name| name.starts_with(role))
                        .collect()
                };
                assert!(
                    faulty_processes("node").len() <= 4,
                    "seed {seed} at {:?}: {:?}",
                    fault.start_offset,
                    faulty_processes("node")
                );
                assert!(
                    faulty_processes("meta").len() <= 1 && faulty_processes("gateway").len() <= 1,
                    "seed {seed}"
                );
            }
            let kinds: BTreeSet<FaultKind> = faults.iter().map(|fault| fault.kind).collect();
            kinds
                .into_iter()
                .for_each(|kind| *plans_containing_kind.entry(kind).or_insert(0) += 1);
        }
        assert_eq!(
            plans_containing_kind.len(),
            FaultKind::value_variants().len()
        );
        assert!(
            plans_containing_kind.values().all(|count| *count > 150),
            "number of plans (out of 200) that contain each kind: {plans_containing_kind:?}"
        );
    }

    #[test]
    fn outages_do_not_overlap_other_faults() {
        for seed in 0..50 {
            let faults = plan_faults(
                seed,
                Duration::from_secs(600),
                FaultKind::value_variants(),
                PROCESS_COUNTS,
            );
            for outage in faults.iter().filter(|fault| fault.kind.causes_outage()) {
                let is_near_outage = |other: &&PlannedFault| {
                    other.start_offset + QUIET_TIME_BEFORE_OUTAGE > outage.start_offset
                        && other.start_offset < outage.start_offset + QUIET_TIME_AFTER_OUTAGE
                };
                assert!(
                    faults
                        .iter()
                        .filter(is_near_outage)
                        .all(|other| other.kind == outage.kind),
                    "seed {seed}"
                );
            }
        }
        assert!(
            plan_faults(
                1,
                Duration::from_secs(28),
                &[FaultKind::KillAll],
                PROCESS_COUNTS
            )
            .len()
                == 19
        );
        assert!(
            plan_faults(
                1,
                Duration::from_secs(15),
                &[FaultKind::KillAll],
                PROCESS_COUNTS
            )
            .is_empty()
        );
    }

    #[test]
    fn plan_is_determined_by_seed() {
        let plan_for_seed = |seed| {
            plan_faults(
                seed,
                Duration::from_secs(60),
                &[FaultKind::KillNode, FaultKind::PauseMeta],
                PROCESS_COUNTS,
            )
        };
        assert_eq!(plan_for_seed(1), plan_for_seed(1));
        assert_ne!(plan_for_seed(1), plan_for_seed(2));
    }
}
