//! `tenfour status`: prints the state of nodes, disks, placement groups, stripes, repair and
//! metadata groups.

mod used_ids;

use crate::commands::check;
use crate::commands::hosts::HostNames;
use crate::commands::session::{Session, outln};
use anyhow::Result;
use serde_json::{Value, json};
use std::io::{IsTerminal, stdout};
use std::sync::Arc;
use tenfour_metadata_client::jobs::JobKind;
use tenfour_report::jobs::is_paused;
use used_ids::UsedIds;

use tenfour_daemon::report::counters::{self, Counters};
use tenfour_daemon::report::keys;
use tenfour_kms::keyring::Keyring;
use tenfour_metadata_client::api::Config;
use tenfour_metadata_client::{Metadata, MetadataError};
use tenfour_ops::dates::iso_date;
use tenfour_placement::{Node, NodeState};
use tenfour_report::disks::describe_offline_disks;
use tenfour_report::health::node_state_label;
use tenfour_report::metadata_groups::{MetadataGroupHealth, health_per_group};
use tenfour_report::model::ClusterHealth;
use tenfour_report::overview::{Overview, ScanDepth};
use tenfour_report::quorum::{Outage, unless_outage};
use tenfour_report::space::SpaceUsage;
use tenfour_report::verdict::Verdict;
use tenfour_report::{garbage, level, locations, repair, scrub, space, splitting, stripes};
use tenfour_types::{DiskId, NodeId};

/// Options of `tenfour status`.
#[derive(clap::Args, Clone, Debug)]
pub struct StatusArguments {
    /// For monitoring: print one line that says whether the cluster can tolerate losing N more
    /// hosts and one metadata replica. Exits with status 1 if it cannot, or if PUTs fail. If all
    /// nodes are on one host, N counts nodes.
    #[arg(id = "check", long = "check", value_name = "N", conflicts_with_all = ["watch", "verbose"])]
    check_hosts: Option<usize>,
    /// Like --check, but counts nodes even if some of them share a host.
    #[arg(long, value_name = "N", conflicts_with_all = ["check", "watch", "verbose"])]
    check_nodes: Option<usize>,
    /// Like --check, but for the loss of N more disks. With fewer than three metadata replicas,
    /// this check only requires that all replicas are up. If --check is also given with a nonzero
    /// value, the cluster must be able to lose one metadata replica.
    #[arg(long, value_name = "N", conflicts_with_all = ["watch", "verbose"])]
    check_disks: Option<usize>,
    /// Also show the gateways' internal counters, and the next free node and disk ids.
    #[arg(short, long)]
    verbose: bool,
    /// Refresh every two seconds until interrupted, for example to watch a repair.
    #[arg(long)]
    pub(super) watch: bool,
}

impl StatusArguments {
    /// Returns the number of failures that the cluster must tolerate to pass `--check` and
    /// `--check-disks`. Returns `None` if neither option is given.
    pub(super) fn required_tolerance(&self) -> Option<check::RequiredTolerance> {
        let node_failures = self.check_hosts.or(self.check_nodes);
        let disk_failures = self.check_disks;
        node_failures
            .or(disk_failures)
            .map(|_| check::RequiredTolerance {
                node_failures: node_failures.unwrap_or(0),
                ignores_hosts: self.check_nodes.is_some(),
                disk_failures,
            })
    }
}

pub async fn run(session: &Session, arguments: StatusArguments) -> Result<()> {
    if let Some(required_tolerance) = arguments.required_tolerance() {
        return check::run(session, required_tolerance).await;
    }
    let result = print_report(session, &arguments).await;
    result.inspect_err(|error| session.set_result(failure_json(error, is_outage(error))))
}

fn is_outage(error: &anyhow::Error) -> bool {
    error.is::<Outage>()
        || error
            .downcast_ref()
            .is_some_and(MetadataError::is_retryable)
}

/// Returns what `--json` prints if there is no report: the field `health`, and the error.
pub(super) fn failure_json(error: &anyhow::Error, is_outage: bool) -> Value {
    let sentence = format!("{error:#}");
    let health = if is_outage {
        Verdict::of_outage(sentence.clone()).as_json()
    } else {
        json!({ "state": "unknown", "sentence": sentence, "notes": [], "findings": [] })
    };
    json!({ "health": health, "error": sentence })
}

async fn print_report(session: &Session, arguments: &StatusArguments) -> Result<()> {
    let metadata = session.metadata().await?;
    let report = unless_outage(&metadata, StatusReport::collect(&metadata, session)).await??;
    let used_ids = UsedIds::fetch(&metadata).await?;
    report.print(session);
    // Scripts written for earlier releases parse the counter tables in the output of `tenfour
    // status --data DIR`. So for a `tenfour up` cluster, print the tables whenever standard output
    // is not a terminal.
    let may_be_read_by_script = session.local_cluster_dir().is_some() && !stdout().is_terminal();
    if let Some(counters) = &report.counters
        && (arguments.verbose || may_be_read_by_script)
    {
        print_counter_tables(session, counters);
    }
    if arguments.verbose {
        report.print_verbose_details(session);
        if let Some(next_ids_text) = used_ids.to_text() {
            outln!(session, "\n{next_ids_text}");
        }
    }
    let mut json = report.as_json();
    json["used_numbers"] = used_ids.as_json();
    session.set_result(json);
    Ok(())
}

/// The data that `tenfour status` prints.
struct StatusReport {
    overview: Overview,
    config: Arc<Config>,
    host_names: HostNames,
    /// The gateways' counters. A gateway serves them on a Unix socket, so this is `None` if no
    /// gateway's socket is reachable from this host.
    counters: Option<Counters>,
}

impl StatusReport {
    async fn collect(metadata: &Metadata, session: &Session) -> Result<Self> {
        let overview = Overview::collect(metadata, ScanDepth::Thorough).await?;
        let config = metadata.refresh_config().await?;
        Ok(Self {
            overview,
            host_names: HostNames::load(session, &config),
            config,
            counters: session.counters().await?,
        })
    }

    fn print(&self, session: &Session) {
        let overview = &self.overview;
        let ClusterHealth {
            status,
            effective_map,
            ..
        } = &overview.health;
        let cluster_map = &status.map;
        print_health(session, &overview.health, &self.host_names);
        outln!(
            session,
            "cluster {}   epoch {}   {}",
            status.cluster,
            cluster_map.epoch.0,
            level::to_text(&overview.feature_level)
        );
        outln!(session, "reported by tenfour {}", crate::version::text());
        outln!(
            session,
            "placement groups at full width: {} of {}",
            effective_map.healthy_group_count(),
            cluster_map.groups.len()
        );
        session.print(stripes::to_text(&overview.health.stripe_redundancy));
        session.print(overview.health.shapes.to_text(cluster_map));
        if let Some(hosts_text) = overview.health.hosts_text() {
            session.print(hosts_text);
        }
        if let Some(racks) = tenfour_report::racks::RackTolerance::of(&overview.health) {
            session.print(racks.to_text());
        }
        session.print(space::to_text(status));
        session.print(repair::to_text(status));
        session.print(garbage::to_text(status));
        for line in garbage::describe_reclamation_blockers(status) {
            session.print(line);
        }
        for line in tenfour_report::handles::to_text(status) {
            session.print(line);
        }
        session.print(overview.health.backups.to_text());
        session.print(scrub::to_text(
            &scrub::total_progress(status),
            is_paused(&status.jobs, JobKind::Scrub),
        ));
        session.print(overview.remaining_moves.to_text());
        if let Some(lifecycle_text) = overview.lifecycle.to_text(iso_date) {
            outln!(session, "{lifecycle_text}");
        }
        for import in &overview.health.imports {
            session.print(import.to_text());
        }
        splitting::to_text(&overview.splits)
            .iter()
            .for_each(|line| outln!(session, "{line}"));
        locations::to_text(overview.group_locations.as_ref())
            .iter()
            .for_each(|line| outln!(session, "{line}"));
        keys::key_status_lines(&self.config, self.counters.as_ref())
            .iter()
            .for_each(|line| outln!(session, "{line}"));
        session.print("");
        self.print_nodes(session);
        session.print("");
        self.print_metadata_groups(session);
    }

    fn print_verbose_details(&self, session: &Session) {
        let status = &self.overview.health.status;
        if let Some(counters) = &self.counters {
            print_counter_summary(session, counters);
        }
        if !status.fences_pending.is_empty() {
            outln!(
                session,
                "\nmetadata groups with pending configuration changes (fences): {:?}",
                status.fences_pending
            );
        }
    }

    fn print_nodes(&self, session: &Session) {
        let health = &self.overview.health;
        let ClusterHealth {
            status,
            effective_map,
            ..
        } = health;
        let cluster_map = &status.map;
        let format_row = |(node_id, node): (&NodeId, &Node)| {
            let reported_disks = status
                .disks
                .get(node_id)
                .map(Vec::as_slice)
                .unwrap_or_default();
            let is_lost_and_unreported = |disk_id: DiskId| {
                cluster_map.is_lost(disk_id)
                    && !reported_disks.iter().any(|disk| disk.disk == disk_id)
            };
            let node_disks = cluster_map.disks.iter().filter(|(disk_id, disk_info)| {
                disk_info.node == *node_id && !is_lost_and_unreported(**disk_id)
            });
            let (usable_disks, unusable_disks): (Vec<_>, Vec<_>) =
                node_disks.partition(|(disk_id, _)| effective_map.is_usable(**disk_id));
            let heartbeat_age_text = status
                .node_silence_ms
                .get(node_id)
                .map_or("-".to_owned(), |silent_ms| format!("{silent_ms} ms"));
            vec![
                node_id.to_string(),
                if status.links.isolated_nodes.contains(node_id) {
                    "UNREACHABLE"
                } else if health.is_suspected(*node_id) {
                    "suspect"
                } else {
                    node_state_label(cluster_map, *node_id)
                }
                .to_owned(),
                format!(
                    "{} of {}",
                    usable_disks.len(),
                    usable_disks.len() + unusable_disks.len()
                ),
                SpaceUsage::for_node(status, *node_id)
                    .used_percent()
                    .map_or("-".to_owned(), |percent| format!("{percent:.1}")),
                heartbeat_age_text,
                node.rack.clone(),
                node.endpoints.join(" "),
                self.host_names
                    .host_of(*node_id, node)
                    .unwrap_or_else(|| "-".to_owned()),
            ]
        };
        session.print_table(
            &[
                "node",
                "state",
                "targets",
                "used %",
                "last heard",
                "rack",
                "endpoints",
                "host",
            ],
            &cluster_map.nodes.iter().map(format_row).collect::<Vec<_>>(),
        );
    }

    fn print_metadata_groups(&self, session: &Session) {
        let format_row = |group_health: MetadataGroupHealth| {
            vec![
                group_health.group.to_string(),
                group_health.leader_text(),
                group_health.term.to_string(),
                group_health.applied_index.to_string(),
                group_health.voters_text(),
                group_health.tolerated_failures().to_string(),
            ]
        };
        session.print_table(
            &[
                "metadata group",
                "leader",
                "term",
                "applied",
                "voters",
                "may lose",
            ],
            &health_per_group(&self.overview.health.metadata_status)
                .map(format_row)
                .collect::<Vec<_>>(),
        );
        for address in &self.overview.health.metadata_status.unreachable_addresses {
            outln!(
                session,
                "  no response from the metadata replica at {address}"
            );
        }
    }

    fn as_json(&self) -> Value {
        let mut json = self.overview.as_json();
        json["encryption_keys"] = Keyring::from_config(&self.config).metadata_json();
        let nodes = &self.overview.health.status.map.nodes;
        for (node_json, (node_id, node)) in json["nodes"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .zip(nodes)
        {
            node_json["host"] = json!(self.host_names.host_of(*node_id, node));
        }
        json["build"] = crate::version::as_json();
        json["gateways"] = json!(self.counters);
        json
    }
}

fn print_health(session: &Session, health: &ClusterHealth, host_names: &HostNames) {
    let verdict = Verdict::new(health);
    outln!(
        session,
        "health: {}: {}",
        verdict.worst_severity.name(),
        host_names.append_host_names(&verdict.summary)
    );
    for finding in verdict.other_findings() {
        outln!(session, "  {}", host_names.append_host_names(finding));
    }
    for line in &verdict.details {
        session.print(host_names.append_host_names(line));
    }
    let describe_tolerance =
        |component_name: &str, tolerated_failures: Option<usize>| match tolerated_failures {
            _ if health.effective_map.groups.is_empty() => {
                "no placement groups exist yet".to_owned()
            }
            None => "some objects cannot be read".to_owned(),
            Some(0) => format!("NO further {component_name} may be lost"),
            Some(count) => format!("any {count} more may be lost"),
        };
    let down_node_count = health
        .effective_map
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Up)
        .count();
    let (tolerated_node_failures, tolerated_disk_failures) = health
        .tolerance
        .map(|tolerance| (tolerance.node_losses, tolerance.disk_losses))
        .unzip();
    outln!(
        session,
        "nodes down: {down_node_count}; {}",
        describe_tolerance("node", tolerated_node_failures)
    );
    outln!(
        session,
        "disks out: {}; {}",
        describe_offline_disks(&health.status).len(),
        describe_tolerance("disk", tolerated_disk_failures)
    );

    session.print("");
}

/// Prints two tables of the gateways' counters since startup. The first has one row per transport.
/// The second has one row per stage of request processing.
fn print_counter_tables(session: &Session, counters: &Counters) {
    let counter_value = |name: &str| counters.get(name).copied().unwrap_or(0);
    session.print("");
    session.print("between gateways and nodes:");
    let transport_rows = ["verbs", "shm", "tcp"].map(|transport_name| {
        let transport_counter =
            |name_suffix: &str| counter_value(&format!("{transport_name}_{name_suffix}"));
        let format_counter_as_mib = |name_suffix: &str| {
            format!(
                "{:.1}",
                transport_counter(name_suffix) as f64 / f64::from(1 << 20)
            )
        };
        vec![
            transport_name.to_owned(),
            transport_counter("stored_shards").to_string(),
            format_counter_as_mib("stored_bytes"),
            transport_counter("fetched_shards").to_string(),
            format_counter_as_mib("fetched_bytes"),
        ]
    });
    session.print_table(
        &["transport", "shards stored", "MiB", "shards fetched", "MiB"],
        &transport_rows,
    );
    session.print("");
    let stage_rows = counters::stage_usage(&Counters::new(), counters)
        .into_iter()
        .map(|stage| {
            let format_mean_ms =
                |total_seconds: f64| format!("{:.3}", total_seconds * 1e3 / stage.run_count as f64);
            vec![
                stage.name.to_owned(),
                stage.run_count.to_string(),
                format_mean_ms(stage.busy_seconds),
                format_mean_ms(stage.wall_seconds),
            ]
        });
    session.print_table(
        &["stage", "times", "CPU ms each", "ms each"],
        &stage_rows.collect::<Vec<_>>(),
    );
}

fn print_counter_summary(session: &Session, counters: &Counters) {
    let counter_value = |name: &str| counters.get(name).copied().unwrap_or(0);
    outln!(
        session,
        "\nputs {}   gets {}   hedged writes {}   hedged reads {}   redirected shards {}   \
         reconstructions {}   bad shards {}   overloads {}",
        counter_value("puts"),
        counter_value("gets"),
        counter_value("write_hedges"),
        counter_value("read_hedges"),
        counter_value("substitutes"),
        counter_value("reconstructions"),
        counter_value("bad_shards"),
        counter_value("overloads")
    );
    if counter_value("lifecycle_rows") > 0 {
        outln!(
            session,
            "expired: objects {}   noncurrent versions {}   delete markers {}   incomplete \
             uploads {}",
            counter_value("lifecycle_objects"),
            counter_value("lifecycle_versions"),
            counter_value("lifecycle_markers"),
            counter_value("lifecycle_uploads")
        );
    }
    if counters.contains_key("gpu_stripes") {
        outln!(
            session,
            "gpu: stripes {}   batches {}   declined (no free buffer) {}   CPU fallbacks {}   CPU \
             preferred {}   abandoned {}",
            counter_value("gpu_stripes"),
            counter_value("gpu_batches"),
            counter_value("gpu_declined"),
            counter_value("gpu_taken_over"),
            counter_value("gpu_not_chosen"),
            counter_value("gpu_lost")
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_critical_in_json_and_other_errors_are_unknown() {
        let state = |error: anyhow::Error| {
            failure_json(&error, is_outage(&error))["health"]["state"].clone()
        };
        let unavailable = anyhow::Error::new(MetadataError::Unavailable(String::new()));
        assert_eq!(state(unavailable.context("connecting")), "critical");
        assert_eq!(state(Outage::NoMajority(String::new()).into()), "critical");
        assert_eq!(state(anyhow::anyhow!("no key file")), "unknown");
    }
}
