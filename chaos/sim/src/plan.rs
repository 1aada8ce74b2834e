//! What goes wrong in a run, and when: drawn from the seed, within a budget that the store promises to survive.
//!
//! At any moment at most [`FAULTY_NODES_MAX`] nodes, fewer than half of the metadata replicas and one of several gateways are hurt. All is
//! over when the load ends; then everything has to be served again.

use crate::cluster::{Cluster, Role};
use crate::kernel::{Machine, Random};
use crate::replicas::PANIC_RESTART;
use clap::ValueEnum;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Of 14 shards, 4 may be out of reach.
pub const FAULTY_NODES_MAX: usize = 4;
/// So many nodes lose what they stored: while others are down, a stripe may have two shards on one node.
const DATA_LOSS_NODES_MAX: usize = 2;
/// Load before the first fault.
const WARM_UP: Duration = Duration::from_millis(300);

/// What kinds make of a fault that the command line describes: 50 ms where something is slow, both ways where something is cut.
const EXPLICIT_FAULT_DETAIL: u64 = 48_999_999;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Kind {
    /// Kill the server with SIGKILL and restart it.
    Kill,
    /// Cut the machine's power: unflushed data is lost completely, partly or not at all.
    PowerCut,
    /// Freeze the machine for a while.
    Pause,
    /// Drop the machine's inbound traffic, outbound traffic, or both.
    Partition,
    /// Delay all of the machine's traffic.
    Slow,
    /// Delay some of the machine's traffic by seconds, so that it arrives after its retry.
    Late,
    /// Reset the machine's connections repeatedly: requests are executed, their responses are lost, and they are retried.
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
    /// Partition the machine from the metadata replicas only. If it is a replica, partition it from the other replicas.
    NoMetadata,
    /// Cut the power of all machines at once.
    Blackout,
    /// Start draining a node, then put it back in service.
    Drain,
    /// Split a metadata group. Only on request, so that known seeds keep their faults.
    Split,
    /// Move a metadata group to a spare replica, which is added as the last machine. Only on request, like the kinds below.
    Move,
    /// Restart a metadata replica from a volume snapshot that is as old as the fault's duration.
    Rollback,
    /// Limit the links of a metadata replica to 16 to 512 kB/s.
    Throttle,
    /// Make the Raft cores of a metadata replica panic. Requires a build with planted bugs.
    RaftPanic,
}

impl Kind {
    /// All that may come unasked.
    pub fn defaults() -> Vec<Self> {
        Self::value_variants()
            .iter()
            .copied()
            .filter(|kind| *kind != Self::Split && !kind.targets_replicas())
            .collect()
    }

    /// Whether it hits metadata replicas only.
    fn targets_replicas(self) -> bool {
        matches!(self, Self::Move | Self::Rollback | Self::Throttle | Self::RaftPanic)
    }

    /// How long after its end the machine still counts as hurt.
    fn recovery(self) -> Duration {
        match self {
            // It has the lost entries again only after an election, if it led.
            Self::Rollback => 5 * RECOVERY_TIME,
            Self::RaftPanic => PANIC_RESTART + RECOVERY_TIME,
            _ => RECOVERY_TIME,
        }
    }

    /// Whether it hits nodes only.
    fn targets_nodes(self) -> bool {
        matches!(self, Self::FullDisk | Self::Drain) || self.loses_data()
    }

    /// Whether a node may lose what it stored.
    pub fn loses_data(self) -> bool {
        matches!(self, Self::FailingDisk | Self::FlipBits | Self::LostWrite | Self::StrayWrite)
    }
}

/// One fault.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// When it begins, from the beginning of the load.
    pub at: Duration,
    /// How long it lasts; a killed machine is off for so long.
    pub duration: Duration,
    /// Whom it hits.
    pub machine: Machine,
    /// What it is.
    pub kind: Kind,
    /// What the kind makes of it: a direction, an amount.
    pub detail: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.to_possible_value();
        let kind = kind.as_ref().map_or("", |kind| kind.get_name());
        let (at, duration) = (self.at.as_secs_f64(), self.duration.as_secs_f64());
        write!(f, "{kind} of machine {} at {at:.3} s for {duration:.3} s", self.machine)
    }
}

/// What is to go wrong, as the command line says it.
#[derive(Clone, Default, Debug)]
pub struct FaultSpec {
    /// Kinds of which the seed makes faults.
    pub kinds: Vec<Kind>,
    /// Faults for every seed, within the budget or not.
    pub faults: Vec<Fault>,
}

impl FaultSpec {
    /// Whether a fault of this kind may happen.
    pub fn has(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind) || self.faults.iter().any(|fault| fault.kind == kind)
    }
}

impl FromStr for FaultSpec {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let mut spec = Self::default();
        for word in list.split(',').filter(|word| *word != "none") {
            match word.split_once('@') {
                None => spec.kinds.push(parse_kind(word)?),
                Some((kind, when)) => {
                    let fault = parse_fault(parse_kind(kind)?, when);
                    spec.faults.push(fault.ok_or_else(|| {
                        format!(
                            "invalid fault {word:?}: expected KIND@MACHINE:AT+FOR in milliseconds, such as kill@18:500+200"
                        )
                    })?);
                }
            }
        }
        Ok(spec)
    }
}

fn parse_kind(name: &str) -> Result<Kind, String> {
    Kind::from_str(name, false).map_err(|_| {
        let known = Kind::value_variants().iter().filter_map(ValueEnum::to_possible_value);
        let known: Vec<String> = known.map(|kind| kind.get_name().to_owned()).collect();
        format!("unknown fault {name:?}: expected {}, or none", known.join(", "))
    })
}

fn parse_fault(kind: Kind, when: &str) -> Option<Fault> {
    let (machine, times) = when.split_once(':')?;
    let (at, duration) = times.split_once('+')?;
    let milliseconds = |text: &str| text.parse().ok().map(Duration::from_millis);
    let (at, duration) = (milliseconds(at)?, milliseconds(duration)?);
    Some(Fault { at, duration, machine: machine.parse().ok()?, kind, detail: EXPLICIT_FAULT_DETAIL })
}

/// The faults of a seed, in their order.
pub fn plan(seed: u64, load: Duration, spec: &FaultSpec, cluster: &Cluster) -> Vec<Fault> {
    let mut faults = random_faults(seed, load, &spec.kinds, cluster);
    faults.extend(spec.faults.iter().filter(|fault| cluster.machines().contains(&fault.machine)));
    faults.sort_by_key(|fault| fault.at);
    faults
}

fn random_faults(seed: u64, load: Duration, kinds: &[Kind], cluster: &Cluster) -> Vec<Fault> {
    let mut random = Random::new(seed ^ 0x666c_7475);
    let mut faults: Vec<Fault> = Vec::new();
    let mut at = WARM_UP;
    let milliseconds = |random: &mut Random, first, end| Duration::from_millis(random.between(first, end));
    while let Some(kind) = pick(&mut random, kinds) {
        at += milliseconds(&mut random, 20, 700);
        if at >= load {
            break;
        }
        let machines: Vec<Machine> = cluster.machines().collect();
        // Every role is hit as often as the others, although there are more nodes.
        let role = [Role::Meta, Role::Node, Role::Gateway][random.below(3) as usize];
        let role = if kind.targets_nodes() { Role::Node } else { role };
        let role = if kind.targets_replicas() { Role::Meta } else { role };
        let of_role: Vec<Machine> = machines.iter().copied().filter(|of| cluster.role(*of) == role).collect();
        let Some(machine) = pick(&mut random, &of_role) else { continue };
        let duration = milliseconds(&mut random, 20, 1_500).min(load.saturating_sub(at));
        let fault = Fault { at, duration, machine, kind, detail: random.next_u64() };
        if is_within_budget(&faults, &fault, role, of_role.len(), cluster) {
            faults.push(fault);
        }
    }
    faults
}

/// Time in which a machine that was hurt comes back: until then it counts.
const RECOVERY_TIME: Duration = Duration::from_millis(700);

fn is_within_budget(faults: &[Fault], new: &Fault, role: Role, role_size: usize, cluster: &Cluster) -> bool {
    // A move hurts nobody, and is meant to coincide with faults that do.
    if new.kind == Kind::Move {
        return true;
    }
    let overlaps = |fault: &&Fault| {
        fault.kind != Kind::Move && fault.at + fault.duration + fault.kind.recovery() > new.at
    };
    let mut overlapping = faults.iter().filter(overlaps);
    let affected: Vec<Machine> = overlapping
        .clone()
        .filter(|fault| cluster.role(fault.machine) == role)
        .map(|fault| fault.machine)
        .collect();
    let losing: BTreeSet<Machine> = faults
        .iter()
        .chain([new])
        .filter(|fault| fault.kind.loses_data())
        .map(|fault| fault.machine)
        .collect();
    // What hits everybody comes alone.
    if overlapping.any(|fault| fault.kind == Kind::Blackout || new.kind == Kind::Blackout) {
        return false;
    }
    let limit = match role {
        Role::Node => FAULTY_NODES_MAX,
        // A single replica or gateway may end: then nothing is served until it is back.
        Role::Meta => (cluster.voters() - 1) / 2,
        Role::Gateway => role_size - 1,
    };
    !affected.contains(&new.machine) && affected.len() < limit.max(1) && losing.len() <= DATA_LOSS_NODES_MAX
}

fn pick<T: Copy>(random: &mut Random, from: &[T]) -> Option<T> {
    (!from.is_empty()).then(|| from[random.below(from.len() as u64) as usize])
}
