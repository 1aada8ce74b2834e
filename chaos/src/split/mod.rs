//! `tenfour-chaos split`: a metadata group with many objects is divided in two while clients work.
//!
//! The objects are made up ([`objects`]) and stored while no replica runs ([`tables`]). Then the cluster starts again and has its load, whose clients ask
//! again where a request fails. The split is an operator's; [`course`] sees how it goes, and [`recount`] that every object is in one of the two groups.

mod course;
mod objects;
mod recount;
mod tables;

use crate::checks::{self, Violation, availability, replicas};
use crate::cluster::{Cluster, KEYS, METAS, Wishes};
use crate::load::endpoint::BUCKET;
use crate::load::history::save;
use crate::load::patient::{self, Served};
use crate::load::sent::Versions;
use crate::load::versioned::Versioned;
use crate::load::workload::{Journal, Worker};
use crate::resources;
use crate::run::{endpoints, keep, program, remove_data};
use anyhow::{Context, Result, bail};
use course::Course;
use objects::Objects;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tenfour_client::S3;
use tenfour_daemon::connect::{cluster_section_of, connect};
use tenfour_metadata::server::bench::INDEX_GROUP;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_types::MetaGroupId;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

/// Nodes and gateways.
const SIZE: (u32, u16) = (14, 2);
/// Load before the split and after it.
const CALM: Duration = Duration::from_secs(3);
/// A split takes no longer than this, and so much more for each object.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(300), Duration::from_micros(200));
/// Of the metadata: a backup would read all objects while they are copied.
const BACKUP_EVERY: &str = "12h";

/// Options of `tenfour-chaos split`.
#[derive(clap::Args, Clone, Debug)]
pub struct SplitArguments {
    /// Objects that the group has.
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1000..=1_000_000_000))]
    pub objects: u64,
    /// Kill whoever leads the group while it is copied, and once more while rows are removed.
    #[arg(long)]
    pub kill_leader: bool,
    /// Clients of each gateway over each of HTTP and RDMA.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub clients: u16,
    /// What the clients do is made from this.
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub seed: u64,
    /// Where the temporary folder is made.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The binary under test [default: `tenfour` beside this one].
    #[arg(long, value_name = "FILE")]
    pub tenfour: Option<PathBuf>,
}

/// What was measured, and what was not kept.
struct Measured {
    course: Course,
    served: Served,
    /// How many objects each group has.
    groups: BTreeMap<MetaGroupId, u64>,
    /// What the largest replica's folder takes at the end, bytes.
    disk_bytes: u64,
    violations: Vec<Violation>,
}

/// Fills, splits and judges; returns how many promises were broken.
pub async fn run(arguments: SplitArguments) -> Result<usize> {
    let wishes = Wishes {
        program: program(arguments.tenfour.as_deref())?,
        nodes: SIZE.0,
        gateways: SIZE.1,
        surroundings: false,
        cache: true,
        lifecycle_day: None,
        encrypt: false,
        backup_every: BACKUP_EVERY,
    };
    let place = arguments.data.clone().unwrap_or_else(std::env::temp_dir);
    tables::check_room(&place, arguments.objects)?;
    let temporary = tempfile::Builder::new().prefix("tenfour-split-").tempdir_in(&place)?;
    let folder = temporary.path().to_path_buf();

    let began = Instant::now();
    let group = INDEX_GROUP.0;
    println!(
        "{} objects are stored in metadata group {group}, below {}",
        arguments.objects,
        folder.display()
    );
    let objects = fill(&folder, &wishes, arguments.objects).await?;
    let filled = began.elapsed();
    println!("stored in {:.0} s; the group is split under load", filled.as_secs_f64());

    let (journal, zero) = (Journal::default(), SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?);
    let mut cluster = Cluster::start(&folder, &wishes).await?;
    let played =
        LocalSet::new().run_until(play(&cluster, &wishes.program, &arguments, &objects, &journal)).await;
    save(&folder.join("history.jsonl"), &journal.records())?;
    let stopped = cluster.stop().await;
    let judged = played.map(|mut measured| {
        if let Err(error) = stopped {
            measured.violations.push(Violation::new("I9", format!("{error:#}")));
        }
        let zero = u64::try_from(zero.as_micros()).unwrap_or(0);
        measured.violations.extend(resources::unexplained(&cluster, &measured.course.killed, zero));
        measured
    });
    if !judged.as_ref().is_ok_and(|measured| measured.violations.is_empty()) {
        // Logs and history tell why; the data is large.
        remove_data(&cluster.folder)?;
        keep(Some(temporary));
    }
    let measured = judged?;
    print(&arguments, filled, &measured);
    Ok(measured.violations.len())
}

/// Begins a cluster in `folder`, stops it, and stores the objects in its tables.
async fn fill(folder: &Path, wishes: &Wishes, count: u64) -> Result<Objects> {
    let mut cluster = Cluster::start(folder, wishes).await?;
    let objects = Objects::begin(&cluster, count).await;
    cluster.stop().await?;
    let (objects, data) = (objects?, cluster.folder.clone());
    let filling = tokio::task::spawn_blocking(move || tables::fill(&data, &objects).map(|()| objects));
    filling.await?
}

/// The split under load, and what is asked when it is over.
async fn play(
    cluster: &Cluster,
    tenfour: &Path,
    arguments: &SplitArguments,
    objects: &Objects,
    journal: &Journal,
) -> Result<Measured> {
    let metadata = connect(&cluster_section_of(&cluster.folder)?).await?;
    if let Err(refusal) = metadata.cluster(ClusterCommand::EndLease { lease: objects.lease }).await? {
        bail!("the lease of who stored the objects does not end: {refusal}");
    }
    let http = cluster.http.first().context("no gateway serves HTTP")?;
    S3::new(http, "us-east-1", BUCKET, KEYS.0, KEYS.1)?.create_bucket().await?;
    Versioned::create(http).await?;
    let endpoints = endpoints(cluster, &Versions::default()).await?;
    let before = resources::usage(cluster);

    let (stop, stopped) = watch::channel(false);
    let mut clients = JoinSet::new();
    let of_each = endpoints.iter().flat_map(|each| std::iter::repeat_n(each, arguments.clients.into()));
    for (client, endpoint) in (0..).zip(of_each) {
        let worker = Worker::new(client, endpoint.clone(), journal.clone(), arguments.seed);
        clients.spawn_local(patient::work(worker, stopped.clone()));
    }
    sleep(CALM).await;
    order(cluster, tenfour).await?;
    let patience = PATIENCE.0 + PATIENCE.1 * u32::try_from(arguments.objects).unwrap_or(u32::MAX);
    let course = Course::follow(cluster, &metadata, journal, arguments.kill_leader, patience).await;
    sleep(CALM).await;
    stop.send_replace(true);
    let served = clients.join_all().await.into_iter().fold(Served::default(), Served::and);
    let course = course?;
    println!("  the split is complete; now everything is looked at");

    let failed = served.failed.iter().map(|text| Violation::new("I7", format!("never served: {text}")));
    let mut violations: Vec<Violation> = failed.collect();
    violations.extend(availability::read_all(&endpoints, journal, arguments.seed).await.1);
    let (groups, wrong) = recount::check(cluster, &metadata, objects).await?;
    violations.extend(wrong);
    violations.extend(replicas::compare(&metadata, METAS as usize).await);
    violations.extend(resources::greedy(&before, &resources::usage(cluster)));
    let history = journal.records();
    violations.extend(tokio::task::spawn_blocking(move || checks::check(&history)).await?);
    Ok(Measured { course, served, groups, disk_bytes: course::largest(cluster), violations })
}

/// What an operator does.
async fn order(cluster: &Cluster, tenfour: &Path) -> Result<()> {
    let group = INDEX_GROUP.0.to_string();
    let mut command = Command::new(tenfour);
    command.args(["admin", "split-group", &group, "--yes", "--data"]).arg(&cluster.folder);
    let output = command.output().await?;
    if !output.status.success() {
        bail!("the group is not split: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

fn print(arguments: &SplitArguments, filled: Duration, measured: &Measured) {
    let Measured { course, served, groups, disk_bytes, violations } = measured;
    let line = |what: &str, value: String| println!("{what:<44}{value:>16}");
    let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
    println!();
    line("objects", arguments.objects.to_string());
    groups
        .iter()
        .for_each(|(group, count)| line(&format!("  of metadata group {}", group.0), count.to_string()));
    line("they were stored", seconds(filled));
    course.phases.iter().for_each(|(phase, took)| line(course::name(*phase), seconds(*took)));
    line("leaders killed", course.killed.len().to_string());
    line("requests of clients", served.requests.to_string());
    line("  tried again", served.retries.to_string());
    line("  never served", served.failed.len().to_string());
    line("the longest that one waited", seconds(served.longest));
    line("most memory of a metadata replica", format!("{} MiB", course.memory_kib >> 10));
    line("most that a replica took on disk", format!("{} MiB", course.disk_bytes >> 20));
    line("what it takes at the end", format!("{} MiB", disk_bytes >> 20));
    println!("\n{} broken promises", violations.len());
    for Violation { invariant, text, .. } in violations {
        println!("{invariant}: {text}");
    }
}
