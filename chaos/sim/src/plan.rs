//! The fault schedule of a simulation run. The schedule is generated from the seed and stays within
//! the fault budget, which limits concurrent faults to those that the cluster must survive.
//!
//! At any time, faults affect at most:
//!
//! - [`FAULTY_NODES_MAX`] storage nodes, or one in a cluster with [few](is_small_cluster) hosts;
//! - a minority of the metadata replicas;
//! - all but one of the gateways.
//!
//! All faults end by the time the client load ends. After that, the cluster must serve all data
//! again. [`plan_permanent_faults`] instead plans faults that never end.

use crate::cluster::{Cluster, Role};
use crate::kernel::{MachineId, Random};
use clap::ValueEnum;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;
use tenfour_chaos::schedule::is_small_cluster;

/// Time allowed for a replica to notice an injected panic, exit and be restarted.
pub const PANIC_RESTART_TIME: Duration = Duration::from_secs(2);
/// Maximum number of storage nodes that are faulty at the same time. Equals the number of parity
/// shards in a 10+4 stripe.
pub const FAULTY_NODES_MAX: usize = 4;
/// Maximum number of nodes that lose data in one run. This is less than the 4 parity shards,
/// because losing one node may lose two shards of a stripe. A node holds a second shard if it
/// substituted for a node that was down.
const DATA_LOSS_NODES_MAX: usize = 2;
/// Duration of the load before the first fault.
const WARM_UP_DURATION: Duration = Duration::from_millis(300);

/// The `Fault::random_parameter` of faults given on the command line. With this value, a `slow`
/// fault adds a 50 ms delay, and a `partition` fault cuts both directions.
const EXPLICIT_FAULT_PARAMETER: u64 = 48_999_999;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum SimFaultKind {
    /// Kill the server with SIGKILL and restart it.
    Kill,
    /// Cut the machine's power. All, some or none of its unflushed data is lost.
    PowerCut,
    /// Freeze the machine for a while.
    Pause,
    /// Drop the machine's inbound traffic, outbound traffic, or both.
    Partition,
    /// Delay all of the machine's traffic.
    Slow,
    /// Delay some of the machine's traffic by seconds, so that a request may arrive after the
    /// sender has retried it.
    Late,
    /// Reset the machine's connections repeatedly. Some requests are then executed but lose their
    /// responses, so their senders retry them.
    Reset,
    /// Make the machine's wall clock jump, and its clocks run too fast or too slow.
    Clock,
    /// Make a node's disk report that it is full.
    FullDisk,
    /// Make reads, writes and flushes on a node's disk fail intermittently.
    FailingDisk,
    /// Flip bits in a node's stored data.
    FlipBits,
    /// Drop some of a node's writes after its disk has acknowledged them.
    LostWrite,
    /// Misdirect some of a node's writes to another place on its disk.
    StrayWrite,
    /// Partition the machine from the metadata replicas only. If the machine is itself a replica,
    /// it is partitioned from the other replicas.
    NoMetadata,
    /// Cut the power of all machines at once.
    Blackout,
    /// Start moving all shards off a node, then put the node back in service.
    Drain,
    /// Block the other servers' connections to the machine, but not its own connections to them.
    Firewall,
    /// Cut the machine off from one other server: completely, or only its connections to that
    /// server's port.
    CutPair,
    /// Drop the machine's large packets, but not its small ones.
    SmallMtu,
    /// Make the flushes and reads on the machine's disk take 100 to 500 ms longer.
    SlowDisk,
    /// Cut the power of all machines in the machine's rack.
    RackLoss,
    /// Split a metadata group. Injected only if named in `--faults`, because adding it to the
    /// defaults would change the fault schedule of every seed.
    Split,
    /// Move a metadata group to a spare replica, which is added to the cluster for this purpose.
    /// This kind and the kinds below are injected only if named in `--faults`.
    Move,
    /// Snapshot a metadata replica's volume. When the fault ends, restart the replica from that
    /// stale snapshot.
    Rollback,
    /// Limit the bandwidth of a metadata replica's links to between 16 and 512 kB/s.
    Throttle,
    /// Inject a panic into the tasks that run a metadata replica's Raft logic. Requires a build
    /// with `--features planted-bugs`.
    RaftPanic,
    /// Cut the power of all nodes on a node's host.
    HostLoss,
    /// Restart a node without some of the blocks that it has written while the fault lasted.
    TornRecord,
    /// Snapshot a node's disks. When the fault ends, restart the node from that stale snapshot.
    NodeRollback,
    /// Run a copy of a node's machine at another address, while the original runs or reboots.
    CloneNode,
    /// Take a disk away from a node. When the fault ends, replace it with an empty one.
    ReplaceDisk,
}

impl SimFaultKind {
    /// Returns the kinds that are injected by default.
    pub fn default_kinds() -> Vec<Self> {
        Self::value_variants()
            .iter()
            .copied()
            .take_while(|kind| *kind != Self::Split)
            .collect()
    }

    /// Whether the fault hits several machines, and so must not overlap another fault.
    fn is_exclusive(self) -> bool {
        matches!(self, Self::Blackout | Self::RackLoss | Self::HostLoss)
    }

    fn applies_only_to_replicas(self) -> bool {
        matches!(
            self,
            Self::Move | Self::Rollback | Self::Throttle | Self::RaftPanic
        )
    }

    /// Returns how long a machine still counts as faulty after the fault has ended.
    fn recovery_time(self) -> Duration {
        match self {
            // If the rolled-back replica was the leader, it recovers its lost log entries only
            // after a new election.
            Self::Rollback => 5 * RECOVERY_TIME,
            Self::RaftPanic => PANIC_RESTART_TIME + RECOVERY_TIME,
            _ => RECOVERY_TIME,
        }
    }

    /// Returns whether random faults of this kind are limited to storage nodes.
    fn applies_only_to_nodes(self) -> bool {
        matches!(self, Self::FullDisk | Self::Drain | Self::HostLoss) || self.loses_data()
    }

    /// Returns whether this kind can make a node lose stored data.
    pub fn loses_data(self) -> bool {
        matches!(
            self,
            Self::FailingDisk | Self::FlipBits | Self::LostWrite | Self::StrayWrite
        ) || self.loses_recent_writes()
    }

    /// Whether a node may lose all its shards of the stripes that were written before the fault
    /// ended.
    fn loses_recent_writes(self) -> bool {
        matches!(
            self,
            Self::TornRecord | Self::NodeRollback | Self::CloneNode | Self::ReplaceDisk
        )
    }

    /// Returns the upper limit for the duration of a random fault, in milliseconds.
    fn duration_ms_max(self) -> u64 {
        match self {
            // Long enough for the cluster to give up on the node or the disk.
            Self::CloneNode | Self::ReplaceDisk => 8_000,
            _ => 1_500,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// Start time, relative to the start of the load.
    pub start_offset: Duration,
    /// How long the fault lasts. For a kill, this is the downtime.
    pub duration: Duration,
    pub machine: MachineId,
    pub kind: SimFaultKind,
    /// A random value from which the fault's details are derived, such as a partition's direction
    /// or a delay.
    pub random_parameter: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let possible_value = self.kind.to_possible_value();
        let kind_name = possible_value
            .as_ref()
            .map_or("", |possible_value| possible_value.get_name());
        let start_seconds = self.start_offset.as_secs_f64();
        let duration_seconds = self.duration.as_secs_f64();
        write!(
            f,
            "{kind_name} of machine {} at {start_seconds:.3} s for {duration_seconds:.3} s",
            self.machine
        )
    }
}

/// The parsed `--faults` option.
#[derive(Clone, Default, Debug)]
pub struct FaultSpec {
    /// Kinds from which random faults are drawn.
    pub random_kinds: Vec<SimFaultKind>,
    /// Faults given explicitly on the command line. They are injected with every seed, even if they
    /// exceed the fault budget.
    pub explicit_faults: Vec<Fault>,
}

impl FaultSpec {
    /// Returns whether a fault of this kind can occur.
    pub fn includes(&self, kind: SimFaultKind) -> bool {
        self.random_kinds.contains(&kind)
            || self.explicit_faults.iter().any(|fault| fault.kind == kind)
    }
}

impl FromStr for FaultSpec {
    type Err = String;

    fn from_str(fault_list: &str) -> Result<Self, String> {
        let mut spec = Self::default();
        for fault_text in fault_list
            .split(',')
            .filter(|fault_text| *fault_text != "none")
        {
            match fault_text.split_once('@') {
                None => spec.random_kinds.push(parse_kind(fault_text)?),
                Some((kind_name, machine_and_times)) => {
                    let fault = parse_explicit_fault(parse_kind(kind_name)?, machine_and_times);
                    spec.explicit_faults.push(fault.ok_or_else(|| {
                        format!(
                            "invalid fault {fault_text:?}: expected KIND@MACHINE:START+DURATION with times in \
                             milliseconds, such as kill@18:500+200"
                        )
                    })?);
                }
            }
        }
        Ok(spec)
    }
}

fn parse_kind(name: &str) -> Result<SimFaultKind, String> {
    SimFaultKind::from_str(name, false).map_err(|_| {
        let possible_values = SimFaultKind::value_variants()
            .iter()
            .filter_map(ValueEnum::to_possible_value);
        let known_kind_names: Vec<String> = possible_values
            .map(|possible_value| possible_value.get_name().to_owned())
            .collect();
        format!(
            "unknown fault kind {name:?}: expected {}, or none",
            known_kind_names.join(", ")
        )
    })
}

fn parse_explicit_fault(kind: SimFaultKind, machine_and_times: &str) -> Option<Fault> {
    let (machine_text, times) = machine_and_times.split_once(':')?;
    let (start_text, duration_text) = times.split_once('+')?;
    let parse_millis = |text: &str| text.parse().ok().map(Duration::from_millis);
    let start_offset = parse_millis(start_text)?;
    let duration = parse_millis(duration_text)?;
    Some(Fault {
        start_offset,
        duration,
        machine: machine_text.parse().ok()?,
        kind,
        random_parameter: EXPLICIT_FAULT_PARAMETER,
    })
}

/// Returns a seed's faults, sorted by start time.
pub fn plan_faults(
    seed: u64,
    load_duration: Duration,
    spec: &FaultSpec,
    cluster: &Cluster,
) -> Vec<Fault> {
    let mut faults = random_faults(seed, load_duration, &spec.random_kinds, cluster);
    faults.extend(
        spec.explicit_faults
            .iter()
            .filter(|fault| cluster.machines().contains(&fault.machine)),
    );
    faults.sort_by_key(|fault| fault.start_offset);
    faults
}

/// Returns one fault of a metadata replica and one of a node. Both start during the load and outlast
/// the run.
pub fn plan_permanent_faults(seed: u64, load_duration: Duration, cluster: &Cluster) -> Vec<Fault> {
    use SimFaultKind::{CutPair, Firewall, FullDisk, Kill, Partition, Pause, SlowDisk, SmallMtu};
    let kinds_by_role: [(Role, &[SimFaultKind]); 2] = [
        (
            Role::Meta,
            &[Kill, Pause, Partition, Firewall, CutPair, CutPair, SmallMtu],
        ),
        (
            Role::Node,
            &[
                Kill, Pause, Partition, Firewall, CutPair, SmallMtu, SlowDisk, FullDisk,
            ],
        ),
    ];
    let mut rng = Random::new(seed ^ 0x7065_726d);
    let plan_fault = |(role, kinds)| {
        let machines: Vec<MachineId> = cluster.machines_with_role(role).collect();
        Some(Fault {
            start_offset: Duration::from_millis(rng.below(load_duration.as_millis() as u64)),
            duration: Duration::from_hours(24),
            machine: pick_random(&mut rng, &machines)?,
            kind: pick_random(&mut rng, kinds)?,
            random_parameter: rng.next_u64(),
        })
    };
    let mut faults: Vec<Fault> = kinds_by_role.into_iter().filter_map(plan_fault).collect();
    faults.sort_by_key(|fault| fault.start_offset);
    faults
}

fn random_faults(
    seed: u64,
    load_duration: Duration,
    kinds: &[SimFaultKind],
    cluster: &Cluster,
) -> Vec<Fault> {
    let mut rng = Random::new(seed ^ 0x666c_7475);
    let mut faults: Vec<Fault> = Vec::new();
    let mut start_offset = WARM_UP_DURATION;
    let random_millis =
        |rng: &mut Random, min_ms, end_ms| Duration::from_millis(rng.between(min_ms, end_ms));
    while let Some(kind) = pick_random(&mut rng, kinds) {
        start_offset += random_millis(&mut rng, 20, 700);
        if start_offset >= load_duration {
            break;
        }
        let machines: Vec<MachineId> = cluster.machines().collect();
        // Pick the role first, so that each role is chosen equally often even though storage nodes
        // outnumber the other machines.
        let role = [Role::Meta, Role::Node, Role::Gateway][rng.below(3) as usize];
        let role = if kind.applies_only_to_nodes() {
            Role::Node
        } else {
            role
        };
        let role = if kind.applies_only_to_replicas() {
            Role::Meta
        } else {
            role
        };
        let candidate_machines: Vec<MachineId> = machines
            .iter()
            .copied()
            .filter(|candidate| cluster.role(*candidate) == role)
            .collect();
        let Some(machine) = pick_random(&mut rng, &candidate_machines) else {
            continue;
        };
        let duration = random_millis(&mut rng, 20, kind.duration_ms_max())
            .min(load_duration.saturating_sub(start_offset));
        let fault = Fault {
            start_offset,
            duration,
            machine,
            kind,
            random_parameter: rng.next_u64(),
        };
        if is_within_budget(&faults, &fault, role, candidate_machines.len(), cluster) {
            faults.push(fault);
        }
    }
    faults
}

/// Time for a machine to recover after a fault. The machine counts against the fault budget until
/// then.
const RECOVERY_TIME: Duration = Duration::from_millis(700);

fn is_within_budget(
    planned_faults: &[Fault],
    new_fault: &Fault,
    role: Role,
    role_machine_count: usize,
    cluster: &Cluster,
) -> bool {
    // Moving a metadata group does not reduce availability, so it is always allowed. Moves are
    // meant to overlap with other faults.
    if new_fault.kind == SimFaultKind::Move {
        return true;
    }
    let overlaps_new_fault = |fault: &&Fault| {
        fault.kind != SimFaultKind::Move
            && fault.start_offset + fault.duration + fault.kind.recovery_time()
                > new_fault.start_offset
    };
    let mut overlapping_faults = planned_faults.iter().filter(overlaps_new_fault);
    let affected_machines: Vec<MachineId> = overlapping_faults
        .clone()
        .filter(|fault| cluster.role(fault.machine) == role)
        .map(|fault| fault.machine)
        .collect();
    let data_loss_machines: BTreeSet<MachineId> = planned_faults
        .iter()
        .chain([new_fault])
        .filter(|fault| fault.kind.loses_data())
        .map(|fault| fault.machine)
        .collect();
    if overlapping_faults.any(|fault| fault.kind.is_exclusive() || new_fault.kind.is_exclusive()) {
        return false;
    }
    let is_cluster_small = is_small_cluster(cluster.host_count());
    let all_faults = || planned_faults.iter().chain([new_fault]);
    let count_of = |kind| all_faults().filter(|fault| fault.kind == kind).count();
    // Every stripe survives the loss of one node's shards, but not always of two nodes', nor of one
    // while a drain crowds the stripes of a small cluster.
    if all_faults().any(|fault| fault.kind.loses_recent_writes())
        && (data_loss_machines.len() > 1 || is_cluster_small && count_of(SimFaultKind::Drain) > 0)
    {
        return false;
    }
    // After its first replacement, a node replaces disks by itself.
    if count_of(SimFaultKind::ReplaceDisk) > 1 {
        return false;
    }
    // Some faults displace shards: the shards are written to substitute nodes instead of their
    // assigned ones. In a small cluster, a substitute may then hold more shards of a stripe than
    // the stripe can afford to lose. So allow no data loss after such a fault.
    let may_displace_shards =
        |fault: &Fault| cluster.role(fault.machine) != Role::Meta || fault.kind.is_exclusive();
    if is_cluster_small
        && new_fault.kind.loses_data()
        && !new_fault.kind.loses_recent_writes()
        && planned_faults.iter().any(may_displace_shards)
    {
        return false;
    }
    // For the same reason, allow no fault that displaces shards while a node is losing data.
    let is_node_losing_data = planned_faults
        .iter()
        .any(|fault| fault.kind.loses_data() && overlaps_new_fault(&fault));
    if is_cluster_small && is_node_losing_data && may_displace_shards(new_fault) {
        return false;
    }
    let max_faulty_machines = match role {
        Role::Node if is_cluster_small => 1,
        Role::Node => FAULTY_NODES_MAX,
        // With a single replica or a single gateway, the limit computed here is 0. The `max(1)`
        // below still lets that one machine fail. The cluster is then unavailable until the machine
        // recovers.
        Role::Meta => (cluster.voter_count() - 1) / 2,
        Role::Gateway => role_machine_count - 1,
    };
    !affected_machines.contains(&new_fault.machine)
        && affected_machines.len() < max_faulty_machines.max(1)
        && data_loss_machines.len() <= DATA_LOSS_NODES_MAX
}

fn pick_random<T: Copy>(rng: &mut Random, choices: &[T]) -> Option<T> {
    (!choices.is_empty()).then(|| choices[rng.below(choices.len() as u64) as usize])
}
