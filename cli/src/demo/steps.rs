//! The steps of the demo. Each step adds a line to the table of results.

use super::compare::{ContentSource, StoredObject, VerificationInput};
use super::{DemoArguments, GeneratedDataSize, native_reads};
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
use tenfour_daemon::files::{PathContext, write_private_text};
use tenfour_daemon::internal_gateway::start_internal_gateway;
use tenfour_daemon::local::cluster::LocalCluster;
use tenfour_daemon::local::layout::LocalClusterOptions;
use tenfour_daemon::verify::{WidthSummary, verify_stripes};
use tenfour_gateway::Gateway;
use tenfour_report::stripes::fetch_all_stripes;
use tenfour_report::units::ByteSize;
use tenfour_types::{Scaled, StripeId, TimeScale};
use tokio::process::Command;

/// Number of nodes to kill. A 10+4 erasure code tolerates no more than this.
const NODES_TO_KILL: usize = 4;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of objects written concurrently.
const UPLOAD_CONCURRENCY: usize = 16;
const SMALL_OBJECT_BYTES_MAX: u64 = 64 << 10;
const BUCKET: &str = "demo";

/// Runs all steps and returns the number of failed checks.
pub(super) async fn run_demo_steps(
    arguments: &DemoArguments,
    seed: u64,
    dir: &Path,
) -> Result<usize> {
    let started_at = Instant::now();
    let mut demo = DemoRun::start(arguments, seed, dir).await?;
    let steps_result = demo.run_steps(arguments).await;
    if let Err(error) = &steps_result {
        demo.record_check("the demo runs to completion", false, format!("{error:#}"));
    }
    let DemoRun {
        cluster,
        in_process_gateway,
        results: check_results,
        ..
    } = demo;
    in_process_gateway.shutdown().await;
    cluster.stop().await;
    println!();
    for check in &check_results {
        println!(
            "  {} {:<58} {}",
            if check.passed { '✔' } else { '✘' },
            check.label,
            check.result_text
        );
    }
    let failed_count = check_results.iter().filter(|check| !check.passed).count();
    println!(
        "\n{} of {} checks passed in {:.0} s",
        check_results.len() - failed_count,
        check_results.len(),
        started_at.elapsed().as_secs_f64()
    );
    Ok(failed_count)
}

struct CheckResult {
    label: String,
    result_text: String,
    passed: bool,
}

struct DemoRun<'a> {
    cluster: LocalCluster,
    in_process_gateway: Gateway,
    verification_input: VerificationInput,
    dir: &'a Path,
    rng: StdRng,
    results: Vec<CheckResult>,
}

impl<'a> DemoRun<'a> {
    async fn start(arguments: &DemoArguments, seed: u64, dir: &'a Path) -> Result<Self> {
        let started_at = Instant::now();
        let mut options = LocalClusterOptions::temporary(&arguments.fabric, true)?;
        options.segment_size = ByteSize::from_mib(32);
        let s3_address: SocketAddr = options.s3_address;
        println!("starting 3 metadata, 14 node and 1 gateway processes …");
        let cluster = LocalCluster::start(&dir.join("cluster"), options, false).await?;
        let in_process_gateway =
            start_internal_gateway(&cluster.layout.cluster_section(), arguments.fabric.fabric)
                .await?;
        let credentials = cluster.credentials().clone();
        let verification_input = VerificationInput {
            endpoint: format!("http://{s3_address}"),
            region: cluster.layout.plan.region.clone(),
            bucket: BUCKET.to_owned(),
            access_key: credentials.access_key,
            secret_key: credentials.secret_key,
            objects: Vec::new(),
        };
        let mut demo = Self {
            cluster,
            in_process_gateway,
            verification_input,
            dir,
            rng: StdRng::seed_from_u64(seed),
            results: Vec::new(),
        };
        let process_count = demo.cluster.pids().len();
        demo.record_check(
            "the cluster is running",
            process_count == 18,
            format!(
                "{process_count} processes, {:.1} s",
                started_at.elapsed().as_secs_f64()
            ),
        );
        Ok(demo)
    }

    async fn run_steps(&mut self, arguments: &DemoArguments) -> Result<()> {
        self.cluster
            .wait_for_all_disks_in_service(WAIT_TIMEOUT.scaled())
            .await?;
        self.verification_input
            .new_s3_client()?
            .create_bucket()
            .await?;
        let data_size = GeneratedDataSize::from_arguments(arguments);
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
        self.wait_for_shards_on_assigned_nodes().await?;
        let initial_stripe_ids = self
            .check_stripes_have_all_shards("every stripe has all its shards", &BTreeSet::new())
            .await?;

        let killed_node_indexes = self.kill_random_nodes().await?;
        self.read_back_and_verify("every byte read back with 4 nodes dead", &objects)
            .await?;

        let objects_written_during_outage = self.generate_objects(
            "during",
            data_size.large_object_size.0 / 4,
            data_size.small_object_count / 10,
        );
        self.store_objects(
            "new objects stored with 4 nodes dead",
            objects_written_during_outage.clone(),
        )
        .await?;
        self.check_stripes_have_all_shards(
            "each new stripe has all its shards",
            &initial_stripe_ids,
        )
        .await?;
        self.read_back_and_verify(
            "new objects read back with 4 nodes dead",
            &objects_written_during_outage,
        )
        .await?;
        self.read_over_native_protocol(&objects_written_during_outage)
            .await?;

        for node_index in killed_node_indexes {
            if let Some(node) = self.cluster.nodes.get(node_index) {
                node.start().await;
                node.wait_ready(WAIT_TIMEOUT.scaled()).await?;
            }
        }
        let started_at = Instant::now();
        let recovery_result = self
            .cluster
            .wait_for_all_disks_in_service(WAIT_TIMEOUT.scaled())
            .await;
        self.record_check(
            "the nodes restart, and all disks return to service",
            recovery_result.is_ok(),
            format!("{:.1} s", started_at.elapsed().as_secs_f64()),
        );
        self.wait_for_gateway_to_reconnect().await;
        self.check_stripes_have_all_shards(
            "every stripe has all its shards again",
            &BTreeSet::new(),
        )
        .await?;
        self.read_back_and_verify(
            "all objects read back after the restart",
            &[objects, objects_written_during_outage].concat(),
        )
        .await
    }

    /// Generates one large object, and small ones of 1 byte to 64 KiB.
    fn generate_objects(
        &mut self,
        key_prefix: &str,
        large_object_bytes: u64,
        small_object_count: u64,
    ) -> Vec<StoredObject> {
        let small_object_sizes = (0..small_object_count)
            .map(|_| self.rng.random_range(1..=SMALL_OBJECT_BYTES_MAX))
            .collect::<Vec<_>>();
        let small_object_keys =
            (0..small_object_count).map(|number| format!("{key_prefix}/small/{number:04}"));
        let keys_and_sizes = std::iter::once((format!("{key_prefix}/large"), large_object_bytes))
            .chain(small_object_keys.zip(small_object_sizes));
        keys_and_sizes
            .map(|(key, len)| StoredObject {
                key,
                content: ContentSource::Pattern {
                    seed: self.rng.random(),
                    len,
                },
            })
            .collect()
    }

    async fn store_objects(&mut self, check_label: &str, objects: Vec<StoredObject>) -> Result<()> {
        let started_at = Instant::now();
        let total_bytes = objects
            .iter()
            .map(|object| object.content.size())
            .sum::<Result<u64>>()?;
        let progress_bar = new_progress_bar("storing", objects.len() as u64);
        let client = self.verification_input.new_s3_client()?;
        let mut upload_tasks = tokio::task::JoinSet::new();
        for object in objects.clone() {
            if upload_tasks.len() >= UPLOAD_CONCURRENCY {
                upload_tasks.join_next().await.transpose()?.transpose()?;
                progress_bar.inc(1);
            }
            let client = client.clone();
            upload_tasks.spawn(async move {
                put_object(&client, &object)
                    .await
                    .with_context(|| format!("failed to store object {:?}", object.key))
            });
        }
        while let Some(result) = upload_tasks.join_next().await {
            result??;
            progress_bar.inc(1);
        }
        progress_bar.finish_and_clear();
        let elapsed_seconds = started_at.elapsed().as_secs_f64();
        let result_text = format!(
            "{} object{}, {}, {:.0} MB/s",
            objects.len(),
            if objects.len() == 1 { "" } else { "s" },
            ByteSize(total_bytes),
            total_bytes as f64 / 1e6 / elapsed_seconds
        );
        self.verification_input.objects.extend(objects);
        self.record_check(check_label, true, result_text);
        Ok(())
    }

    /// Verifies every shard of every stripe except those in `skipped_stripe_ids`. Returns the ids
    /// of the stripes that it checked.
    async fn check_stripes_have_all_shards(
        &mut self,
        check_label: &str,
        skipped_stripe_ids: &BTreeSet<StripeId>,
    ) -> Result<BTreeSet<StripeId>> {
        let mut stripe_rows = fetch_all_stripes(self.cluster.metadata()).await?;
        stripe_rows.retain(|row| !skipped_stripe_ids.contains(&row.id));
        let WidthSummary {
            stripe_count,
            full_width_stripe_count: complete_stripe_count,
            max_missing_shards,
        } = verify_stripes(&self.in_process_gateway, &stripe_rows).await?;
        let passed = stripe_count > 0 && complete_stripe_count == stripe_count;
        self.record_check(
            check_label,
            passed,
            format!(
                "{complete_stripe_count} of {stripe_count} stripes; the most degraded is missing {max_missing_shards} shards"
            ),
        );
        Ok(stripe_rows.iter().map(|row| row.id).collect())
    }

    /// Waits until every shard is on its assigned node. If a node is too slow during a write, its
    /// shard goes to a substitute node until repair moves it. The substitute then holds two shards
    /// of one stripe, so killing four nodes could lose more than four shards.
    async fn wait_for_shards_on_assigned_nodes(&self) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT.scaled();
        loop {
            let stripe_rows = fetch_all_stripes(self.cluster.metadata()).await?;
            let misplaced_stripe_count = stripe_rows
                .iter()
                .filter(|row| !row.overrides.is_empty())
                .count();
            if misplaced_stripe_count == 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!(
                    "timed out waiting for repair: {misplaced_stripe_count} of {} stripes still have two shards on one node",
                    stripe_rows.len()
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until `in_process_gateway` has reconnected to the restarted nodes, or until
    /// `WAIT_TIMEOUT` has passed.
    async fn wait_for_gateway_to_reconnect(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT.scaled();
        while self.in_process_gateway.responsive_node_count() < self.cluster.nodes.len()
            && Instant::now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn kill_random_nodes(&mut self) -> Result<Vec<usize>> {
        let mut victim_indexes: Vec<usize> = (0..self.cluster.nodes.len()).collect();
        victim_indexes.shuffle(&mut self.rng);
        victim_indexes.truncate(NODES_TO_KILL);
        let mut killed_node_labels = Vec::new();
        for node_index in &victim_indexes {
            let Some(node) = self.cluster.nodes.get(*node_index) else {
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
            killed_node_labels.push(format!("{} ({pid})", node.name));
        }
        let result_text = format!("dead: {}", killed_node_labels.join(", "));
        self.record_check(
            "4 of 14 nodes killed by SIGKILL",
            killed_node_labels.len() == NODES_TO_KILL,
            result_text,
        );
        Ok(victim_indexes)
    }

    /// Tries to drop the page cache, then verifies the objects in a separate process.
    async fn read_back_and_verify(
        &mut self,
        check_label: &str,
        objects: &[StoredObject],
    ) -> Result<()> {
        let verification_input = VerificationInput {
            objects: objects.to_vec(),
            ..self.verification_input.clone()
        };
        let object_list_path = self.dir.join("list.json");
        write_private_text(
            &object_list_path,
            &serde_json::to_string(&verification_input)?,
        )?;
        let page_cache_note = try_drop_page_cache();
        let started_at = Instant::now();
        let spinner = ProgressBar::new_spinner()
            .with_message("reading and verifying the objects in a separate process …");
        spinner.enable_steady_tick(Duration::from_millis(100));
        let output = Command::new(std::env::current_exe()?)
            .arg("demo-compare")
            .arg("--list")
            .arg(&object_list_path)
            .args(["--timeout-scale", &TimeScale::current().to_string()])
            .output()
            .await?;
        spinner.finish_and_clear();
        let total_bytes = objects
            .iter()
            .map(|object| object.content.size())
            .sum::<Result<u64>>()?;
        let elapsed_seconds = started_at.elapsed().as_secs_f64();
        let output_bytes = if output.status.success() {
            &output.stdout
        } else {
            &output.stderr
        };
        let output_text = String::from_utf8_lossy(output_bytes);
        let result_text = format!(
            "{}, {}, {:.0} MB/s, {page_cache_note}",
            output_text.trim(),
            ByteSize(total_bytes),
            total_bytes as f64 / 1e6 / elapsed_seconds
        );
        self.record_check(check_label, output.status.success(), result_text);
        Ok(())
    }

    async fn read_over_native_protocol(&mut self, objects: &[StoredObject]) -> Result<()> {
        let rdma_endpoints = self.cluster.layout.gateway_rdma_endpoints()?;
        let rdma_endpoint = rdma_endpoints
            .first()
            .context("the gateway has no shared-memory socket")?;
        let result_text = native_reads::read_and_verify_objects(
            &rdma_endpoint.socket_path,
            &self.verification_input,
            objects,
        )
        .await?;
        self.record_check(
            "a batch and one-sided reads with 4 nodes dead",
            true,
            result_text,
        );
        Ok(())
    }

    fn record_check(&mut self, check_label: &str, passed: bool, result_text: String) {
        println!(
            "{} {check_label}: {result_text}",
            if passed { '✔' } else { '✘' }
        );
        self.results.push(CheckResult {
            label: check_label.to_owned(),
            result_text,
            passed,
        });
    }
}

fn objects_from_files(paths: &[std::path::PathBuf]) -> Result<Vec<StoredObject>> {
    let to_object = |(file_index, path): (usize, &std::path::PathBuf)| {
        let file_name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        Ok(StoredObject {
            key: format!("files/{file_index}/{file_name}"),
            content: ContentSource::File(path.canonicalize().with_path(path)?),
        })
    };
    paths.iter().enumerate().map(to_object).collect()
}

async fn put_object(client: &S3, object: &StoredObject) -> Result<()> {
    let body = match &object.content {
        ContentSource::Pattern { seed, len } => Body::from(Pattern::new(*seed, *len)),
        ContentSource::File(path) => Body::file(path)?,
    };
    client.put(&object.key, body).await?;
    Ok(())
}

fn new_progress_bar(label: &'static str, total_count: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:40} {pos}/{len} {elapsed}");
    ProgressBar::new(total_count)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(label)
}

/// Tries to drop the kernel's page cache, which requires root. Returns the outcome as text for the
/// results table.
fn try_drop_page_cache() -> &'static str {
    rustix::fs::sync();
    match std::fs::write("/proc/sys/vm/drop_caches", "3") {
        Ok(()) => "page cache dropped",
        Err(_) => "page cache kept (only root may drop it)",
    }
}
