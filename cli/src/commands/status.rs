//! `tenfour status`: prints the state of nodes, disks, placement groups, stripes, repair and
//! metadata groups.

mod numbers;

use crate::commands::check;
use anyhow::Result;
use numbers::UsedIds;
use serde_json::{Value, json};
use std::sync::Arc;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::local::layout::counter_sockets;
use tenfour_daemon::report::counters::{self, Counters};
use tenfour_daemon::report::keys;
use tenfour_daemon::table;
use tenfour_kms::keyring::Keyring;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::Config;
use tenfour_ops::dates::iso_date;
use tenfour_placement::{Node, NodeState};
use tenfour_report::disks::describe_offline_disks;
use tenfour_report::health::state_label;
use tenfour_report::metadata_groups::{MetadataGroup, groups};
use tenfour_report::model::Health;
use tenfour_report::overview::{Overview, ScanDepth};
use tenfour_report::space::SpaceUsage;
use tenfour_report::verdict::Verdict;
use tenfour_report::{
    backups, garbage, level, locations, repair, scrub, space, splitting, stripes,
};
use tenfour_types::{DiskId, NodeId};

/// Options of `tenfour status`.
#[derive(clap::Args, Clone, Debug)]
pub struct StatusArguments {
    #[command(flatten)]
    which: ClusterArguments,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// For monitoring: print one line saying whether N more nodes and one metadata replica may be
    /// lost. Exits with status 1 if not.
    #[arg(long, value_name = "N", conflicts_with = "json")]
    check: Option<usize>,
    /// Like --check, for N more disks. On its own or with `--check 0`, it accepts a cluster with
    /// fewer than three metadata replicas.
    #[arg(long, value_name = "N", conflicts_with = "json")]
    check_disks: Option<usize>,
}

/// Prints the cluster's status.
pub async fn run(arguments: StatusArguments) -> Result<()> {
    if arguments.check.is_some() || arguments.check_disks.is_some() {
        let required = check::RequiredTolerance {
            nodes: arguments.check.unwrap_or(0),
            disks: arguments.check_disks,
        };
        return check::run(&arguments.which, required).await;
    }
    let metadata = connect(&arguments.which.load_cluster_section()?).await?;
    let report = Report::collect(&metadata, &arguments.which).await?;
    let used_ids = UsedIds::fetch(&metadata).await?;
    if arguments.json {
        let mut json = report.as_json();
        json["used_numbers"] = used_ids.as_json();
        println!("{}", serde_json::to_string_pretty(&json)?);
    } else {
        report.print();
        used_ids
            .to_text()
            .iter()
            .for_each(|next_ids| println!("\n{next_ids}"));
    }
    Ok(())
}

/// The data that `tenfour status` prints.
struct Report {
    overview: Overview,
    config: Arc<Config>,
    /// Summed gateway counters of a single-machine cluster; `None` if they are not available here.
    counters: Option<Counters>,
}

impl Report {
    async fn collect(metadata: &Metadata, cluster: &ClusterArguments) -> Result<Self> {
        Ok(Self {
            overview: Overview::collect(metadata, ScanDepth::Thorough).await?,
            config: metadata.refresh_config().await?,
            counters: match cluster.config {
                Some(_) => None,
                None => counters::read_totals(&counter_sockets(&cluster.data)?).await,
            },
        })
    }

    fn print(&self) {
        let overview = &self.overview;
        let Health {
            status,
            effective_map,
            ..
        } = &overview.health;
        let map = &status.map;
        println!(
            "cluster {}   epoch {}   {}",
            status.cluster,
            map.epoch.0,
            level::to_text(&overview.feature_level)
        );
        println!(
            "placement groups at full width: {} of {}",
            effective_map.groups_at_full_width(),
            map.groups.len()
        );
        println!("{}", stripes::to_text(&overview.health.stripes));
        println!("{}", space::to_text(status));
        println!("{}", repair::to_text(status));
        println!("{}", garbage::to_text(status));
        println!("{}", backups::to_text(&overview.backups));
        println!("{}", scrub::to_text(&scrub::sum(status)));
        println!("{}", overview.remaining_moves.to_text());
        if let Some(lifecycle) = overview.lifecycle.to_text(iso_date) {
            println!("{lifecycle}");
        }
        splitting::to_text(&overview.splits)
            .iter()
            .for_each(|split| println!("{split}"));
        locations::to_text(overview.locations.as_ref())
            .iter()
            .for_each(|moves| println!("{moves}"));
        keys::to_text(&self.config, self.counters.as_ref())
            .iter()
            .for_each(|line| println!("{line}"));
        print_health(&overview.health);
        self.print_nodes();
        println!();
        self.print_metadata_groups();
        if let Some(counters) = &self.counters {
            print_counters(counters);
        }
        if !status.fences_pending.is_empty() {
            println!("\ngroups with pending fences: {:?}", status.fences_pending);
        }
    }

    fn print_nodes(&self) {
        let health = &self.overview.health;
        let Health {
            status,
            effective_map,
            ..
        } = health;
        let map = &status.map;
        let format_row = |(id, node): (&NodeId, &Node)| {
            let reported_disks = status.disks.get(id).map(Vec::as_slice).unwrap_or_default();
            let is_replaced = |disk_id: DiskId| {
                map.is_lost(disk_id) && !reported_disks.iter().any(|disk| disk.disk == disk_id)
            };
            let node_disks = map
                .disks
                .iter()
                .filter(|(disk_id, disk_info)| disk_info.node == *id && !is_replaced(**disk_id));
            let (usable_disks, unusable_disks): (Vec<_>, Vec<_>) =
                node_disks.partition(|(disk_id, _)| effective_map.is_usable(**disk_id));
            let last_heartbeat = status
                .silent_ms
                .get(id)
                .map_or("-".to_owned(), |silent_ms| format!("{silent_ms} ms"));
            vec![
                id.to_string(),
                if health.is_suspected(*id) {
                    "suspect"
                } else {
                    state_label(map, *id)
                }
                .to_owned(),
                format!(
                    "{} of {}",
                    usable_disks.len(),
                    usable_disks.len() + unusable_disks.len()
                ),
                SpaceUsage::for_node(status, *id)
                    .used_percent()
                    .map_or("-".to_owned(), |percent| format!("{percent:.1}")),
                last_heartbeat,
                node.rack.clone(),
                node.endpoints.join(" "),
            ]
        };
        table::print(
            &[
                "node",
                "state",
                "targets",
                "used %",
                "last heard",
                "rack",
                "endpoints",
            ],
            &map.nodes.iter().map(format_row).collect::<Vec<_>>(),
        );
    }

    fn print_metadata_groups(&self) {
        let format_row = |group: MetadataGroup| {
            vec![
                group.group.to_string(),
                group.leader_text(),
                group.term.to_string(),
                group.applied_index.to_string(),
                group.voters_text(),
                group.tolerated_failures().to_string(),
            ]
        };
        table::print(
            &[
                "metadata group",
                "leader",
                "term",
                "applied",
                "voters",
                "may lose",
            ],
            &groups(&self.overview.health.metadata)
                .map(format_row)
                .collect::<Vec<_>>(),
        );
        for address in &self.overview.health.metadata.unreachable {
            println!("  no response from the metadata replica at {address}");
        }
    }

    fn as_json(&self) -> Value {
        let mut json = self.overview.as_json();
        json["encryption_keys"] = Keyring::from_config(&self.config).as_json();
        json["gateways"] = json!(self.counters);
        json
    }
}

fn print_health(health: &Health) {
    let Verdict {
        state,
        summary: sentence,
        findings,
        details,
    } = Verdict::new(health);
    details.iter().for_each(|line| println!("{line}"));
    let describe_tolerance = |unit: &str, count: Option<usize>| match count {
        _ if health.effective_map.groups.is_empty() => "no placement groups exist yet".to_owned(),
        None => "some objects cannot be read".to_owned(),
        Some(0) => format!("NO further {unit} may be lost"),
        Some(count) => format!("any {count} more may be lost"),
    };
    let nodes_down = health
        .effective_map
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Up)
        .count();
    let (tolerated_nodes, tolerated_disks) = health
        .tolerance
        .map(|tolerance| (tolerance.nodes, tolerance.disks))
        .unzip();
    println!(
        "nodes down: {nodes_down}; {}",
        describe_tolerance("node", tolerated_nodes)
    );
    println!(
        "disks out: {}; {}",
        describe_offline_disks(&health.status).len(),
        describe_tolerance("disk", tolerated_disks)
    );
    println!("health: {}: {sentence}", state.name());
    findings.iter().for_each(|finding| println!("  {finding}"));
    println!();
}

/// Prints the gateways' counters since startup, by transport and by stage.
fn print_counters(counters: &Counters) {
    let counter = |name: &str| counters.get(name).copied().unwrap_or(0);
    println!();
    let transport_rows = ["verbs", "shm", "tcp"].map(|name| {
        let transport_counter = |suffix: &str| counter(&format!("{name}_{suffix}"));
        let format_mib = |suffix: &str| {
            format!(
                "{:.1}",
                transport_counter(suffix) as f64 / f64::from(1 << 20)
            )
        };
        vec![
            name.to_owned(),
            transport_counter("stored_shards").to_string(),
            format_mib("stored_bytes"),
            transport_counter("fetched_shards").to_string(),
            format_mib("fetched_bytes"),
        ]
    });
    table::print(
        &["transport", "shards stored", "MiB", "shards fetched", "MiB"],
        &transport_rows,
    );
    println!();
    let stage_rows = counters::stage_usage(&Counters::new(), counters)
        .into_iter()
        .map(|stage| {
            let mean_ms = |seconds: f64| format!("{:.3}", seconds * 1e3 / stage.count as f64);
            vec![
                stage.name.to_owned(),
                stage.count.to_string(),
                mean_ms(stage.busy_seconds),
                mean_ms(stage.wall_seconds),
            ]
        });
    table::print(
        &["stage", "times", "CPU ms each", "ms each"],
        &stage_rows.collect::<Vec<_>>(),
    );
    println!(
        "\nputs {}   gets {}   hedges {} + {}   substitutes {}   reconstructions {}   bad shards \
         {}   overloads {}",
        counter("puts"),
        counter("gets"),
        counter("write_hedges"),
        counter("read_hedges"),
        counter("substitutes"),
        counter("reconstructions"),
        counter("bad_shards"),
        counter("overloads")
    );
    if counter("lifecycle_rows") > 0 {
        println!(
            "expired: objects {}   noncurrent versions {}   delete markers {}   incomplete \
             uploads {}",
            counter("lifecycle_objects"),
            counter("lifecycle_versions"),
            counter("lifecycle_markers"),
            counter("lifecycle_uploads")
        );
    }
    if counters.contains_key("gpu_stripes") {
        println!(
            "gpu: stripes {}   batches {}   no capacity {}   CPU fallbacks {}   not chosen {}   \
             abandoned {}",
            counter("gpu_stripes"),
            counter("gpu_batches"),
            counter("gpu_declined"),
            counter("gpu_taken_over"),
            counter("gpu_not_chosen"),
            counter("gpu_lost")
        );
    }
}
