//! The steps of the demo. Each adds a line to the table of results.

use super::compare::{Content, ObjectList, StoredObject};
use super::{DataSize, DemoArguments};
use anyhow::{Context, Result, bail};
use indicatif::{ProgressBar, ProgressStyle};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_client::{Body, Pattern, S3};
use tenfour_daemon::config::defaults;
use tenfour_daemon::files::{PathContext, write_private_text};
use tenfour_daemon::internal_gateway::start_internal_gateway;
use tenfour_daemon::local::addresses::free_addresses;
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::console::ConsoleListen;
use tenfour_daemon::local::layout::ClusterOptions;
use tenfour_daemon::verify::{WidthSummary, verify_widths};
use tenfour_gateway::Gateway;
use tenfour_report::stripes::all_stripes;
use tenfour_report::units::{ByteSize, Period};
use tenfour_types::{Scaled, StripeId, TimeScale};
use tokio::process::Command;

/// Number of nodes to kill: the maximum that the 10+4 code tolerates.
const NODES_TO_KILL: usize = 4;
/// Timeout of each wait in the demo.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of objects written concurrently.
const CONCURRENCY: usize = 16;
/// Maximum size of a small object, in bytes.
const SMALL_BYTES_MAX: u64 = 64 << 10;
const BUCKET: &str = "demo";

/// Runs all steps and returns the number of failed checks.
pub(super) async fn run(arguments: &DemoArguments, seed: u64, dir: &Path) -> Result<usize> {
    let started = Instant::now();
    let mut demo = Demo::start(arguments, seed, dir).await?;
    let outcome = demo.run_steps(arguments).await;
    if let Err(error) = &outcome {
        demo.record("the demo runs to completion", false, format!("{error:#}"));
    }
    let Demo {
        cluster,
        gateway,
        results: check_results,
        ..
    } = demo;
    gateway.shutdown().await;
    cluster.stop().await;
    println!();
    for check in &check_results {
        println!(
            "  {} {:<58} {}",
            if check.passed { '✔' } else { '✘' },
            check.label,
            check.detail
        );
    }
    let failed_count = check_results.iter().filter(|check| !check.passed).count();
    println!(
        "\n{} of {} checks passed in {:.0} s",
        check_results.len() - failed_count,
        check_results.len(),
        started.elapsed().as_secs_f64()
    );
    Ok(failed_count)
}

struct CheckResult {
    label: String,
    detail: String,
    passed: bool,
}

struct Demo<'a> {
    cluster: LocalCluster,
    gateway: Gateway,
    object_list: ObjectList,
    dir: &'a Path,
    rng: StdRng,
    results: Vec<CheckResult>,
}

impl<'a> Demo<'a> {
    async fn start(arguments: &DemoArguments, seed: u64, dir: &'a Path) -> Result<Self> {
        let started = Instant::now();
        let options = ClusterOptions {
            s3_address: *free_addresses(1, &[])?.first().context("no free port")?,
            console: ConsoleListen::Disabled,
            rdma_address: None,
            tls: None,
            node_count: None,
            gateway_count: 1,
            region: None,
            domain: None,
            fabric: arguments.fabric.clone(),
            etag: "md5".to_owned(),
            codec: "auto".to_owned(),
            // Disable the cache, so that reads must come from the surviving nodes.
            cache: ByteSize::default(),
            credentials: None,
            segment: ByteSize::mib(32),
            metadata_backup_every: Period::default(),
            lifecycle_day: defaults::lifecycle_day(),
            encrypt: false,
            sse_c_without_tls: false,
            sigv2: defaults::sigv2(),
            events: Vec::new(),
            audit_log: None,
            master_key_file: None,
            kms: Vec::new(),
        };
        let address: SocketAddr = options.s3_address;
        println!("starting 3 metadata, 14 node and 1 gateway processes …");
        let cluster = LocalCluster::start(&dir.join("cluster"), options, false).await?;
        let gateway =
            start_internal_gateway(&cluster.layout.cluster_section(), arguments.fabric.fabric)
                .await?;
        let credentials = cluster.credentials().clone();
        let list = ObjectList {
            endpoint: format!("http://{address}"),
            region: cluster.layout.plan.region.clone(),
            bucket: BUCKET.to_owned(),
            access_key: credentials.access_key,
            secret_key: credentials.secret_key,
            objects: Vec::new(),
        };
        let mut demo = Self {
            cluster,
            gateway,
            object_list: list,
            dir,
            rng: StdRng::seed_from_u64(seed),
            results: Vec::new(),
        };
        let process_count = demo.cluster.pids().len();
        demo.record(
            "the cluster is running",
            process_count == 18,
            format!(
                "{process_count} processes, {:.1} s",
                started.elapsed().as_secs_f64()
            ),
        );
        Ok(demo)
    }

    async fn run_steps(&mut self, arguments: &DemoArguments) -> Result<()> {
        self.cluster
            .wait_for_full_width(STEP_TIMEOUT.scaled())
            .await?;
        self.object_list.client()?.create_bucket().await?;
        let data_size = DataSize::from_arguments(arguments);
        let objects = if arguments.files.is_empty() {
            self.generate_objects(
                "before",
                data_size.large_object_size.0,
                data_size.small_object_count,
            )
        } else {
            objects_from_files(&arguments.files)?
        };
        self.store_objects("objects stored", objects.clone())
            .await?;
        self.wait_for_placement().await?;
        let initial_stripes = self
            .check_stripe_widths("every stripe has all its shards", &BTreeSet::new())
            .await?;

        let victims = self.kill_nodes().await?;
        self.read_back("every byte read back with 4 nodes dead", &objects)
            .await?;

        let degraded_objects = self.generate_objects(
            "during",
            data_size.large_object_size.0 / 4,
            data_size.small_object_count / 10,
        );
        self.store_objects(
            "new objects stored with 4 nodes dead",
            degraded_objects.clone(),
        )
        .await?;
        self.check_stripe_widths("each new stripe has all its shards", &initial_stripes)
            .await?;
        self.read_back("the new objects read back", &degraded_objects)
            .await?;

        for victim in victims {
            if let Some(node) = self.cluster.nodes.get(victim) {
                node.start().await;
                node.wait_ready(STEP_TIMEOUT.scaled()).await?;
            }
        }
        let started = Instant::now();
        let full_width_result = self
            .cluster
            .wait_for_full_width(STEP_TIMEOUT.scaled())
            .await;
        self.record(
            "the nodes restart, all placement groups at full width",
            full_width_result.is_ok(),
            format!("{:.1} s", started.elapsed().as_secs_f64()),
        );
        self.wait_for_nodes().await;
        self.check_stripe_widths("every stripe has all its shards again", &BTreeSet::new())
            .await?;
        self.read_back(
            "everything read back again",
            &[objects, degraded_objects].concat(),
        )
        .await
    }

    /// Generates one large object, and small ones of 1 byte to 64 KiB.
    fn generate_objects(
        &mut self,
        prefix: &str,
        large_bytes: u64,
        small_object_count: u64,
    ) -> Vec<StoredObject> {
        let sizes = (0..small_object_count)
            .map(|_| self.rng.random_range(1..=SMALL_BYTES_MAX))
            .collect::<Vec<_>>();
        let names = (0..small_object_count).map(|number| format!("{prefix}/small/{number:04}"));
        let keys_and_sizes =
            std::iter::once((format!("{prefix}/large"), large_bytes)).chain(names.zip(sizes));
        keys_and_sizes
            .map(|(key, len)| StoredObject {
                key,
                content: Content::Pattern {
                    seed: self.rng.random(),
                    len,
                },
            })
            .collect()
    }

    async fn store_objects(&mut self, label: &str, objects: Vec<StoredObject>) -> Result<()> {
        let started = Instant::now();
        let total_bytes = objects
            .iter()
            .map(|object| object.content.size())
            .sum::<Result<u64>>()?;
        let bar = progress_bar("storing", objects.len() as u64);
        let client = self.object_list.client()?;
        let mut in_flight = tokio::task::JoinSet::new();
        for object in objects.clone() {
            if in_flight.len() >= CONCURRENCY {
                in_flight.join_next().await.transpose()?.transpose()?;
                bar.inc(1);
            }
            let client = client.clone();
            in_flight.spawn(async move {
                put(&client, &object)
                    .await
                    .with_context(|| format!("object {:?}", object.key))
            });
        }
        while let Some(result) = in_flight.join_next().await {
            result??;
            bar.inc(1);
        }
        bar.finish_and_clear();
        let seconds = started.elapsed().as_secs_f64();
        let detail = format!(
            "{} objects, {}, {:.0} MB/s",
            objects.len(),
            ByteSize(total_bytes),
            total_bytes as f64 / 1e6 / seconds
        );
        self.object_list.objects.extend(objects);
        self.record(label, true, detail);
        Ok(())
    }

    /// Verifies every shard of the stripes that are not in `skipped_stripes`, and returns the ids
    /// of the verified stripes.
    async fn check_stripe_widths(
        &mut self,
        label: &str,
        skipped_stripes: &BTreeSet<StripeId>,
    ) -> Result<BTreeSet<StripeId>> {
        let mut rows = all_stripes(self.cluster.metadata()).await?;
        rows.retain(|row| !skipped_stripes.contains(&row.id));
        let WidthSummary {
            stripes,
            full_width_stripes: full,
            max_missing,
        } = verify_widths(&self.gateway, &rows).await?;
        let passed = stripes > 0 && full == stripes;
        self.record(
            label,
            passed,
            format!("{full} of {stripes} stripes; the worst lacks {max_missing} shards"),
        );
        Ok(rows.iter().map(|row| row.id).collect())
    }

    /// Waits until every shard is on its assigned node. A shard that a slow node missed stays on a
    /// substitute node until repair moves it, and killing that substitute would lose two shards.
    async fn wait_for_placement(&self) -> Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT.scaled();
        loop {
            let rows = all_stripes(self.cluster.metadata()).await?;
            let misplaced_count = rows.iter().filter(|row| !row.overrides.is_empty()).count();
            if misplaced_count == 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!(
                    "{misplaced_count} of {} stripes still have two shards on one node",
                    rows.len()
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until this process's gateway has reconnected to the restarted nodes.
    async fn wait_for_nodes(&self) {
        let deadline = Instant::now() + STEP_TIMEOUT.scaled();
        while self.gateway.responsive_node_count() < self.cluster.nodes.len()
            && Instant::now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn kill_nodes(&mut self) -> Result<Vec<usize>> {
        let mut victims: Vec<usize> = (0..self.cluster.nodes.len()).collect();
        victims.shuffle(&mut self.rng);
        victims.truncate(NODES_TO_KILL);
        let mut killed_nodes = Vec::new();
        for victim in &victims {
            let Some(node) = self.cluster.nodes.get(*victim) else {
                continue;
            };
            let pid = node
                .pid()
                .with_context(|| format!("{} is not running", node.name))?;
            node.kill().await;
            if Path::new(&format!("/proc/{pid}")).exists() {
                bail!(
                    "{} (process {pid}) is still running after SIGKILL",
                    node.name
                );
            }
            killed_nodes.push(format!("{} ({pid})", node.name));
        }
        let detail = format!("dead: {}", killed_nodes.join(", "));
        self.record(
            "4 of 14 nodes killed by SIGKILL",
            killed_nodes.len() == NODES_TO_KILL,
            detail,
        );
        Ok(victims)
    }

    /// Drops the page cache, and verifies the objects in a separate process.
    async fn read_back(&mut self, label: &str, objects: &[StoredObject]) -> Result<()> {
        let list = ObjectList {
            objects: objects.to_vec(),
            ..self.object_list.clone()
        };
        let path = self.dir.join("list.json");
        write_private_text(&path, &serde_json::to_string(&list)?)?;
        let cache_status = drop_caches();
        let started = Instant::now();
        let bar = ProgressBar::new_spinner()
            .with_message("reading back and comparing in a separate process …");
        bar.enable_steady_tick(Duration::from_millis(100));
        let output = Command::new(std::env::current_exe()?)
            .arg("demo-compare")
            .arg("--list")
            .arg(&path)
            .args(["--timeout-scale", &TimeScale::current().to_string()])
            .output()
            .await?;
        bar.finish_and_clear();
        let total_bytes = objects
            .iter()
            .map(|object| object.content.size())
            .sum::<Result<u64>>()?;
        let seconds = started.elapsed().as_secs_f64();
        let output_text = if output.status.success() {
            &output.stdout
        } else {
            &output.stderr
        };
        let output_text = String::from_utf8_lossy(output_text);
        let detail = format!(
            "{}, {}, {:.0} MB/s, {cache_status}",
            output_text.trim(),
            ByteSize(total_bytes),
            total_bytes as f64 / 1e6 / seconds
        );
        self.record(label, output.status.success(), detail);
        Ok(())
    }

    fn record(&mut self, label: &str, passed: bool, detail: String) {
        println!("{} {label}: {detail}", if passed { '✔' } else { '✘' });
        self.results.push(CheckResult {
            label: label.to_owned(),
            detail,
            passed,
        });
    }
}

fn objects_from_files(files: &[std::path::PathBuf]) -> Result<Vec<StoredObject>> {
    let to_object = |(number, path): (usize, &std::path::PathBuf)| {
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        Ok(StoredObject {
            key: format!("files/{number}/{name}"),
            content: Content::File(path.canonicalize().with_path(path)?),
        })
    };
    files.iter().enumerate().map(to_object).collect()
}

async fn put(client: &S3, object: &StoredObject) -> Result<()> {
    let body = match &object.content {
        Content::Pattern { seed, len } => Body::from(Pattern::new(*seed, *len)),
        Content::File(path) => Body::file(path)?,
    };
    client.put(&object.key, body).await?;
    Ok(())
}

fn progress_bar(label: &'static str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:40} {pos}/{len} {elapsed}");
    ProgressBar::new(length)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(label)
}

/// Drops the kernel's page cache, which requires root.
fn drop_caches() -> &'static str {
    rustix::fs::sync();
    match std::fs::write("/proc/sys/vm/drop_caches", "3") {
        Ok(()) => "page cache dropped",
        Err(_) => "page cache kept (only root may drop it)",
    }
}
