//! Turns the collected [`ClusterHealth`] of a cluster into a verdict. There is one health check for
//! each [`FindingKind`]. It produces *findings*, each a severity and a sentence. The worst finding
//! gives the verdict its severity and its summary.

mod kind;
mod metadata;
mod nodes;
mod processes;
mod storage;
#[cfg(test)]
mod tests;
mod transfers;

pub use kind::FindingKind;

use crate::disks::describe_offline_disks;
use crate::gateways::describe_silent_gateways;
use crate::model::ClusterHealth;
use crate::rebalancing::describe_nodes_awaiting_admission;
use crate::space::RepairShortfall;
use crate::writes::{WriteFailure, find_write_failures};
use crate::{disks, events, jobs, links, repair, replication, slow_disks};
use serde_json::{Value, json};
use tenfour_placement::{ClusterMap, NodeState};
use tenfour_types::NodeId;

/// Severity of a finding. The numbers are the values of the metric `tenfour_health_state`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// No action is needed.
    Ok = 0,
    /// Needs attention within days.
    Warning = 1,
    /// Needs attention now: data is unreadable or requests are failing, or the next failure would
    /// have one of these effects.
    Critical = 2,
}

impl Severity {
    /// Returns the machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

type Finding = (Severity, String);

/// The outcome of all health checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The severity of the worst finding.
    pub worst_severity: Severity,
    /// The text of the worst finding.
    pub summary: String,
    /// All findings, worst first. There is always at least one.
    pub findings: Vec<(FindingKind, Severity, String)>,
    /// One line for each disk, node, gateway, notification target or replicated bucket that needs
    /// attention.
    pub details: Vec<String>,
}

impl Verdict {
    pub fn new(health: &ClusterHealth) -> Self {
        let mut findings = Vec::new();
        for kind in FindingKind::ALL.iter().copied() {
            let results = run_check(kind, health).into_iter();
            findings.extend(results.map(|(severity, text)| (kind, severity, text)));
        }
        findings.sort_by_key(|(_, severity, _)| std::cmp::Reverse(*severity));
        let (_, worst_severity, summary) = findings[0].clone();
        let status = &health.status;
        let details = describe_offline_disks(status)
            .into_iter()
            .map(|disk_description| format!("disk out of service: {disk_description}"))
            .chain(describe_nodes_marked_out(&status.map))
            .chain(describe_nodes_awaiting_admission(&status.map))
            .chain(describe_silent_gateways(status))
            .chain(links::describe_notices(&status.links, false))
            .chain(events::to_text(&health.event_backlogs))
            .chain(health.replication.iter().flat_map(replication::to_text))
            .collect();
        Self {
            worst_severity,
            summary,
            findings,
            details,
        }
    }

    /// Returns the verdict on a cluster whose metadata service is down, so that no check can run.
    pub fn of_outage(summary: String) -> Self {
        Self {
            worst_severity: Severity::Critical,
            findings: vec![(
                FindingKind::MetadataReplicas,
                Severity::Critical,
                summary.clone(),
            )],
            summary,
            details: Vec::new(),
        }
    }

    /// Returns the texts of all findings but the summary, worst first.
    pub fn other_findings(&self) -> impl Iterator<Item = &String> {
        self.findings.iter().skip(1).map(|(_, _, text)| text)
    }

    /// Returns the severity of the worst finding of a kind.
    pub fn severity_of(&self, kind: FindingKind) -> Severity {
        let worst = self.findings.iter().find(|finding| finding.0 == kind);
        worst.map_or(Severity::Ok, |(_, severity, _)| *severity)
    }

    pub fn as_json(&self) -> Value {
        let notes: Vec<String> = self
            .other_findings()
            .chain(&self.details)
            .map(|line| capitalize(line))
            .collect();
        let findings: Vec<Value> = self
            .findings
            .iter()
            .map(|(kind, severity, text)| json!({ "kind": kind.name(), "state": severity.name(), "sentence": text }))
            .collect();
        json!({ "state": self.worst_severity.name(), "sentence": self.summary, "notes": notes, "findings": findings })
    }
}

fn run_check(kind: FindingKind, health: &ClusterHealth) -> Vec<Finding> {
    let status = &health.status;
    match kind {
        FindingKind::Nodes => vec![nodes::check_nodes(health)],
        FindingKind::WritesFail => check_writes(health),
        FindingKind::MetadataReplicas => Vec::from_iter(metadata::check_replicas(health)),
        FindingKind::MetadataSpace => Vec::from_iter(metadata::check_space(health)),
        FindingKind::UnrestorableBackup => warnings(health.backups.describe_problems()),
        FindingKind::ClonedNode => warnings(disks::describe_cloned_nodes(status)),
        FindingKind::UnverifiedDisk => warnings(disks::describe_unverified_disks(status)),
        FindingKind::BrokenLink => processes::check_links(&status.links),
        FindingKind::WrongClock => processes::check_clocks(&status.links),
        FindingKind::JobPaused => warnings(jobs::describe_paused(&status.jobs)),
        FindingKind::JobFailing => warnings(jobs::describe_failing(&status.jobs)),
        FindingKind::JobPanicked => warnings(jobs::describe_panics(&status.jobs)),
        FindingKind::Maintenance => warnings(jobs::describe_maintenance(&status.jobs)),
        FindingKind::RepairStalled => match RepairShortfall::of(status) {
            Some(shortfall) => warnings([shortfall.describe(&status.map)]),
            None => warnings(repair::describe_stall(status)),
        },
        FindingKind::ProcessWarning => warnings(links::describe_notices(&status.links, true)),
        FindingKind::MetadataRack => warnings(metadata::describe_shared_rack(health)),
        FindingKind::Space => Vec::from_iter(storage::check_space(status)),
        FindingKind::SlowDisk => warnings(slow_disks::describe_slow_disks(status)),
        FindingKind::SilentGateway => warnings(processes::describe_silent_gateway_count(status)),
        FindingKind::StripesNotCounted => warnings(storage::describe_incomplete_scan(health)),
        FindingKind::DamagedShards => warnings(storage::describe_damaged_shards(health)),
        FindingKind::WideStripes => warnings(storage::describe_wide_stripes(health)),
        FindingKind::CollectionSuspended => {
            warnings(storage::describe_suspended_collection(status))
        }
        FindingKind::Events => warnings(transfers::describe_failing_events(health)),
        FindingKind::Replication => warnings(transfers::describe_failing_replication(health)),
        FindingKind::Import => warnings(transfers::describe_failing_imports(health)),
    }
}

fn check_writes(health: &ClusterHealth) -> Vec<Finding> {
    let to_finding = |failure: WriteFailure| {
        let severity = match failure {
            // Every cluster passes through these states while it is set up.
            WriteFailure::NoPlacementGroups | WriteFailure::NoGateway => Severity::Warning,
            _ => Severity::Critical,
        };
        let text = format!("{failure}: {}", failure.remedy());
        (severity, to_sentence(&text))
    };
    let failures = find_write_failures(health);
    failures.into_iter().map(to_finding).collect()
}

fn warnings(lines: impl IntoIterator<Item = String>) -> Vec<Finding> {
    let to_warning = |line: String| (Severity::Warning, to_sentence(&line));
    lines.into_iter().map(to_warning).collect()
}

fn to_sentence(line: &str) -> String {
    format!("{}.", capitalize(line.trim_end_matches('.')))
}

fn capitalize(line: &str) -> String {
    let mut chars = line.chars();
    chars.next().map_or_else(String::new, |first_char| {
        first_char.to_uppercase().chain(chars).collect()
    })
}

fn join_with_commas<T: ToString>(items: &[T]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns the nodes that are marked out. The shards of such a node are rebuilt on other nodes. The
/// node stays out until an operator returns it to service or removes it.
fn nodes_marked_out(map: &ClusterMap) -> Vec<NodeId> {
    map.nodes
        .iter()
        .filter(|(_, node)| node.state == NodeState::Out)
        .map(|(id, _)| *id)
        .collect()
}

fn describe_nodes_marked_out(map: &ClusterMap) -> Vec<String> {
    let describe_node = |NodeId(node_number): NodeId| {
        format!(
            "node {node_number} was taken out, and its shards are being rebuilt on the other nodes: run \
             `tenfour admin node return {node_number}` if its disks are intact, otherwise `tenfour \
             admin node remove {node_number}`"
        )
    };
    nodes_marked_out(map)
        .into_iter()
        .map(describe_node)
        .collect()
}
