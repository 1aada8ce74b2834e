//! `tenfour status`: nodes, targets, placement groups and stripes at full width, repair, epoch, leaders.

mod numbers;

use crate::commands::check;
use anyhow::Result;
use numbers::UsedNumbers;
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
use tenfour_report::disks::disks_out;
use tenfour_report::health::state_of;
use tenfour_report::metadata_groups::{MetadataGroup, groups};
use tenfour_report::model::Health;
use tenfour_report::overview::{Look, Overview};
use tenfour_report::space::SpaceUsage;
use tenfour_report::verdict::Verdict;
use tenfour_report::{backups, garbage, level, locations, repair, scrub, space, splitting, stripes};
use tenfour_types::{NodeId, TargetId};

/// Options of `tenfour status`.
#[derive(clap::Args, Clone, Debug)]
pub struct StatusArguments {
    #[command(flatten)]
    which: ClusterArguments,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// For monitoring: say in one line whether N more nodes and a metadata replica may be lost; exit status 1 if not.
    #[arg(long, value_name = "N", conflicts_with = "json")]
    check: Option<usize>,
    /// The same for N more disks. Alone or with `--check 0`, it accepts a cluster that has fewer than three metadata replicas.
    #[arg(long, value_name = "N", conflicts_with = "json")]
    check_disks: Option<usize>,
}

/// Prints how the cluster fares.
pub async fn run(arguments: StatusArguments) -> Result<()> {
    if arguments.check.is_some() || arguments.check_disks.is_some() {
        let required = check::Required { nodes: arguments.check.unwrap_or(0), disks: arguments.check_disks };
        return check::run(&arguments.which, required).await;
    }
    let metadata = connect(&arguments.which.section()?).await?;
    let report = Report::of(&metadata, &arguments.which).await?;
    let numbers = UsedNumbers::of(&metadata).await?;
    if arguments.json {
        let mut told = report.as_json();
        told["used_numbers"] = numbers.as_json();
        println!("{}", serde_json::to_string_pretty(&told)?);
    } else {
        report.print();
        numbers.in_words().iter().for_each(|free| println!("\n{free}"));
    }
    Ok(())
}

/// All that is shown.
struct Report {
    overview: Overview,
    config: Arc<Config>,
    /// What the gateways of a cluster of this machine have counted; `None` when that is not to be had here.
    counters: Option<Counters>,
}

impl Report {
    async fn of(metadata: &Metadata, which: &ClusterArguments) -> Result<Self> {
        Ok(Self {
            overview: Overview::of(metadata, Look::Whole).await?,
            config: metadata.refresh_config().await?,
            counters: match which.config {
                Some(_) => None,
                None => counters::sums(&counter_sockets(&which.data)?).await,
            },
        })
    }

    fn print(&self) {
        let overview = &self.overview;
        let Health { status, served, .. } = &overview.health;
        let map = &status.map;
        println!("cluster {}   epoch {}   {}", status.cluster, map.epoch.0, level::in_words(&overview.level));
        println!("placement groups at full width: {} of {}", served.groups_at_full_width(), map.groups.len());
        println!("{}", stripes::in_words(&overview.health.stripes));
        println!("{}", space::in_words(status));
        println!("{}", repair::in_words(status));
        println!("{}", garbage::in_words(status));
        println!("{}", backups::in_words(&overview.backups));
        println!("{}", scrub::in_words(&scrub::sum(status)));
        println!("{}", overview.left.in_words());
        if let Some(lifecycle) = overview.lifecycle.in_words(iso_date) {
            println!("{lifecycle}");
        }
        splitting::in_words(&overview.splits).iter().for_each(|split| println!("{split}"));
        locations::in_words(overview.locations.as_ref()).iter().for_each(|moves| println!("{moves}"));
        keys::in_words(&self.config, self.counters.as_ref()).iter().for_each(|line| println!("{line}"));
        print_health(&overview.health);
        self.print_nodes();
        println!();
        self.print_metadata_groups();
        if let Some(counters) = &self.counters {
            print_counters(counters);
        }
        if !status.fences_pending.is_empty() {
            println!("\nnot yet fenced: {:?}", status.fences_pending);
        }
    }

    fn print_nodes(&self) {
        let health = &self.overview.health;
        let Health { status, served, .. } = health;
        let map = &status.map;
        let row = |(id, node): (&NodeId, &Node)| {
            let reported = status.targets.get(id).map(Vec::as_slice).unwrap_or_default();
            let is_replaced =
                |target: TargetId| map.is_lost(target) && !reported.iter().any(|disk| disk.target == target);
            let its = map.targets.iter().filter(|(disk, target)| target.node == *id && !is_replaced(**disk));
            let (usable, out): (Vec<_>, Vec<_>) = its.partition(|(target, _)| served.is_usable(**target));
            let silent = status.silent_ms.get(id).map_or("-".to_owned(), |silent| format!("{silent} ms"));
            vec![
                id.to_string(),
                if health.is_suspected(*id) { "suspect" } else { state_of(map, *id) }.to_owned(),
                format!("{} of {}", usable.len(), usable.len() + out.len()),
                SpaceUsage::of_node(status, *id)
                    .used_percent()
                    .map_or("-".to_owned(), |used| format!("{used:.1}")),
                silent,
                node.rack.clone(),
                node.endpoints.join(" "),
            ]
        };
        table::print(
            &["node", "state", "targets", "used %", "last heard", "rack", "endpoints"],
            &map.nodes.iter().map(row).collect::<Vec<_>>(),
        );
    }

    fn print_metadata_groups(&self) {
        let row = |group: MetadataGroup| {
            vec![
                group.group.to_string(),
                group.leader_in_words(),
                group.term.to_string(),
                group.applied.to_string(),
                group.voters_in_words(),
                group.may_lose().to_string(),
            ]
        };
        table::print(
            &["metadata group", "leader", "term", "applied", "voters", "may lose"],
            &groups(&self.overview.health.metadata).map(row).collect::<Vec<_>>(),
        );
        for address in &self.overview.health.metadata.silent {
            println!("  no answer from the metadata replica at {address}");
        }
    }

    fn as_json(&self) -> Value {
        let mut told = self.overview.as_json();
        told["encryption_keys"] = Keyring::of(&self.config).as_json();
        told["gateways"] = json!(self.counters);
        told
    }
}

fn print_health(health: &Health) {
    let Verdict { state, sentence, findings, details } = Verdict::of(health);
    details.iter().for_each(|line| println!("{line}"));
    let may_be_lost = |unit: &str, count: Option<usize>| match count {
        _ if health.served.groups.is_empty() => "no placement groups are laid yet".to_owned(),
        None => "some objects cannot be read".to_owned(),
        Some(0) => format!("NO further {unit} may be lost"),
        Some(more) => format!("any {more} more may be lost"),
    };
    let down = health.served.nodes.values().filter(|node| node.state != NodeState::Up).count();
    let (nodes, disks) = health.tolerance.map(|tolerance| (tolerance.nodes, tolerance.disks)).unzip();
    println!("nodes down: {down}; {}", may_be_lost("node", nodes));
    println!("disks out: {}; {}", disks_out(&health.status).len(), may_be_lost("disk", disks));
    println!("health: {}: {sentence}", state.name());
    findings.iter().for_each(|finding| println!("  {finding}"));
    println!();
}

/// What the gateways did, by transport and by stage, since they started.
fn print_counters(counted: &Counters) {
    let of = |name: &str| counted.get(name).copied().unwrap_or(0);
    println!();
    let transports = ["verbs", "shm", "tcp"].map(|name| {
        let cell = |what: &str| of(&format!("{name}_{what}"));
        let mib = |what: &str| format!("{:.1}", cell(what) as f64 / f64::from(1 << 20));
        vec![
            name.to_owned(),
            cell("stored_shards").to_string(),
            mib("stored_bytes"),
            cell("fetched_shards").to_string(),
            mib("fetched_bytes"),
        ]
    });
    table::print(&["transport", "shards stored", "MiB", "shards fetched", "MiB"], &transports);
    println!();
    let stages = counters::stages(&Counters::new(), counted).into_iter().map(|stage| {
        let each = |seconds: f64| format!("{:.3}", seconds * 1e3 / stage.times as f64);
        vec![
            stage.name.to_owned(),
            stage.times.to_string(),
            each(stage.busy_seconds),
            each(stage.wall_seconds),
        ]
    });
    table::print(&["stage", "times", "CPU ms each", "ms each"], &stages.collect::<Vec<_>>());
    println!(
        "\nputs {}   gets {}   hedges {} + {}   substitutes {}   reconstructions {}   bad shards {}   overloads {}",
        of("puts"),
        of("gets"),
        of("write_hedges"),
        of("read_hedges"),
        of("substitutes"),
        of("reconstructions"),
        of("bad_shards"),
        of("overloads")
    );
    if of("lifecycle_rows") > 0 {
        println!(
            "expired: objects {}   replaced versions {}   delete markers {}   unfinished uploads {}",
            of("lifecycle_objects"),
            of("lifecycle_versions"),
            of("lifecycle_markers"),
            of("lifecycle_uploads")
        );
    }
    if counted.contains_key("gpu_stripes") {
        println!(
            "gpu: stripes {}   batches {}   no room {}   taken over by the CPU {}   not chosen {}   given up {}",
            of("gpu_stripes"),
            of("gpu_batches"),
            of("gpu_declined"),
            of("gpu_taken_over"),
            of("gpu_not_chosen"),
            of("gpu_lost")
        );
    }
}
