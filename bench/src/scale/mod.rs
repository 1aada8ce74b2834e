//! `tenfour bench scale`: measures on one machine how costs grow with the size of a cluster.
//!
//! Everything is measured at three sizes, each ten times the previous one. The size is:
//!
//! - the number of objects, for a Raft group that holds object metadata (a metadata group);
//! - the number of disks or of users, for the Raft group that holds the cluster configuration;
//! - the number of nodes, for the model that estimates disk rebuild times.
//!
//! Objects and nodes are synthetic. But the tables, state machines, placement and failure detector
//! are the production code, and do the same disk I/O as in a real cluster. If a measurement grows
//! faster than allowed, it is flagged in the results and the command fails.

mod cluster;
mod growth;
mod objects;
mod reading;
mod settings;

pub use reading::{ReaderArguments, run_reader};

use super::repair::model;
use crate::output::write_json;
use anyhow::{Context, Result, bail, ensure};
use growth::{GrowthLimit, Measurement, SIZE_COUNT, ScalingTable, format_with_separators};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Cluster sizes, in nodes, for the rebuild model.
const MODEL_NODE_COUNTS: [u64; SIZE_COUNT] = [14, 140, 1400];
/// Redraw interval of the progress bar.
const PROGRESS_TICK_INTERVAL: Duration = Duration::from_millis(200);
const SPINNER_TEMPLATE: &str = "{spinner} {msg}, {elapsed} elapsed";

/// Options of `tenfour bench scale`.
#[derive(clap::Args, Clone, Debug)]
pub struct ScaleArguments {
    /// Number of objects in a metadata group at the largest of the three sizes.
    #[arg(long, value_name = "COUNT", default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1_000_000..=4_000_000_000))]
    objects: u64,
    /// Number of disks in the cluster at the largest size. Each node has one disk.
    #[arg(long, value_name = "COUNT", default_value_t = 2400, value_parser = clap::value_parser!(u32).range(1400..=100_000))]
    disks: u32,
    /// Number of users at the largest size. Each user owns two buckets.
    #[arg(long, value_name = "COUNT", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1000..=150_000))]
    users: u64,
    /// Measure only how costs grow with users and buckets.
    #[arg(long, conflicts_with_all = ["objects", "disks"])]
    only_users: bool,
    /// Parent directory for temporary data. Choose one on the disk that you want to measure.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Stop flag and progress bar shared by all measurements.
struct RunControl<'a> {
    stop_flag: &'a AtomicBool,
    progress_bar: ProgressBar,
}

impl RunControl<'_> {
    /// Fails if the run was interrupted. The error ends the run, and the temporary data is then
    /// removed.
    fn check_interrupted(&self) -> Result<()> {
        ensure!(
            !self.stop_flag.load(Ordering::Relaxed),
            "the scale benchmark was interrupted; its temporary data has been removed"
        );
        Ok(())
    }
}

/// Runs the benchmark, and fails if a measurement grows faster than allowed.
pub async fn run(arguments: ScaleArguments) -> Result<()> {
    let stop_requested = Arc::new(AtomicBool::new(false));
    let mut sigint = signal(SignalKind::interrupt())?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let json_path = arguments.json.clone();
    let task_stop_flag = Arc::clone(&stop_requested);
    let mut task = tokio::task::spawn_blocking(move || measure_all(&arguments, &task_stop_flag));
    let tables = tokio::select! {
        result = &mut task => result??,
        _ = sigint.recv() => stop_and_wait(&stop_requested, task).await?,
        _ = sigterm.recv() => stop_and_wait(&stop_requested, task).await?,
    };
    tables.iter().for_each(ScalingTable::print);
    if let Some(path) = json_path {
        let json_report =
            json!({ "tables": tables.iter().map(ScalingTable::to_json).collect::<Vec<_>>() });
        write_json(&path, &json_report)?;
    }
    let labels_exceeding_limit: Vec<&str> = tables
        .iter()
        .flat_map(ScalingTable::labels_exceeding_limit)
        .collect();
    if !labels_exceeding_limit.is_empty() {
        let row_count: usize = tables.iter().map(ScalingTable::row_count).sum();
        bail!(
            "{} of {row_count} measurements grow faster than allowed: {}",
            labels_exceeding_limit.len(),
            labels_exceeding_limit.join("; ")
        );
    }
    Ok(())
}

/// Stops the run, and waits until it has removed its temporary data.
async fn stop_and_wait(
    stop_flag: &AtomicBool,
    task: tokio::task::JoinHandle<Result<Vec<ScalingTable>>>,
) -> Result<Vec<ScalingTable>> {
    stop_flag.store(true, Ordering::Relaxed);
    task.await?
}

fn measure_all(arguments: &ScaleArguments, stop_flag: &AtomicBool) -> Result<Vec<ScalingTable>> {
    let parent_dir = arguments.data.clone().unwrap_or_else(std::env::temp_dir);
    if !arguments.only_users {
        objects::check_free_space(&parent_dir, arguments.objects)?;
    }
    let dir = crate::temporary::create_temp_dir(Some(&parent_dir))?;
    let style = ProgressStyle::with_template(
        "{spinner} {msg} {wide_bar} {human_pos} of {human_len}, {eta} left",
    )?;
    let run_control = RunControl {
        stop_flag,
        progress_bar: ProgressBar::new(arguments.objects).with_style(style),
    };
    run_control
        .progress_bar
        .enable_steady_tick(PROGRESS_TICK_INTERVAL);

    let mut tables = if arguments.only_users {
        Vec::new()
    } else {
        measure_objects_disks_and_nodes(arguments, &run_control, dir.path())?
    };

    run_control
        .progress_bar
        .set_style(ProgressStyle::with_template(SPINNER_TEMPLATE)?);
    let user_counts = tenfold_sizes(arguments.users);
    let user_measurements = measure_each_size(user_counts, |user_count| {
        run_control
            .progress_bar
            .set_message(format!("{} users", format_with_separators(user_count)));
        settings::measure_user_costs(
            &run_control,
            &dir.path().join(format!("users-{user_count}")),
            user_count,
        )
    })?;
    tables.push(ScalingTable::new(
        "users with two buckets each, CPU time",
        user_counts,
        user_measurements,
    ));
    run_control.progress_bar.finish_and_clear();
    dir.close()
        .context("failed to remove the temporary directory")?;
    Ok(tables)
}

/// Measures growth with the number of objects, disks and nodes.
fn measure_objects_disks_and_nodes(
    arguments: &ScaleArguments,
    run_control: &RunControl<'_>,
    dir: &Path,
) -> Result<Vec<ScalingTable>> {
    run_control.progress_bar.set_message("objects");
    let group_dir = dir.join("index");
    let mut stored_object_count = 0;
    let object_counts = tenfold_sizes(arguments.objects);
    let object_measurements = measure_each_size(object_counts, |object_count| {
        let measurements = objects::measure_object_costs(
            run_control,
            &group_dir,
            stored_object_count,
            object_count,
        )?;
        stored_object_count = object_count;
        Ok(measurements)
    })?;
    std::fs::remove_dir_all(&group_dir)?;

    run_control
        .progress_bar
        .set_style(ProgressStyle::with_template(SPINNER_TEMPLATE)?);
    let disk_counts = tenfold_sizes(arguments.disks.into());
    let disk_measurements = measure_each_size(disk_counts, |disk_count| {
        run_control.progress_bar.set_message(format!(
            "a cluster of {} disks",
            format_with_separators(disk_count)
        ));
        cluster::measure_cluster_costs(
            run_control,
            &dir.join(format!("cluster-{disk_count}")),
            disk_count as u32,
        )
    })?;

    let default_model = model::ModelArguments::with_defaults()?;
    let model_measurements = measure_each_size(MODEL_NODE_COUNTS, |node_count| {
        run_control.check_interrupted()?;
        run_control.progress_bar.set_message(format!(
            "modelling a disk rebuild with {} nodes",
            format_with_separators(node_count)
        ));
        let hours = default_model.rebuild_hours(node_count as u32);
        Ok(vec![Measurement::new(
            "time to rebuild a lost disk (hours)",
            GrowthLimit::Constant,
            hours,
        )])
    })?;
    Ok(vec![
        ScalingTable::new(
            "objects in a metadata group",
            object_counts,
            object_measurements,
        ),
        ScalingTable::new("disks, one per node", disk_counts, disk_measurements),
        ScalingTable::new(
            "nodes with 12 disks, modelled",
            MODEL_NODE_COUNTS,
            model_measurements,
        ),
    ])
}

fn tenfold_sizes(max_size: u64) -> [u64; SIZE_COUNT] {
    [max_size / 100, max_size / 10, max_size]
}

fn measure_each_size(
    [small_size, medium_size, large_size]: [u64; SIZE_COUNT],
    mut measure: impl FnMut(u64) -> Result<Vec<Measurement>>,
) -> Result<[Vec<Measurement>; SIZE_COUNT]> {
    Ok([
        measure(small_size)?,
        measure(medium_size)?,
        measure(large_size)?,
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_cluster_benchmark_runs() {
        let dir = tempfile::tempdir().unwrap();
        let stop_flag = AtomicBool::new(false);
        let run_control = RunControl {
            stop_flag: &stop_flag,
            progress_bar: ProgressBar::hidden(),
        };
        let measurements =
            cluster::measure_cluster_costs(&run_control, &dir.path().join("cluster"), 24).unwrap();
        assert!(measurements.len() > 10, "{measurements:?}");
        stop_flag.store(true, Ordering::Relaxed);
        let error = cluster::measure_cluster_costs(&run_control, &dir.path().join("stopped"), 24)
            .unwrap_err();
        assert!(error.to_string().contains("interrupted"));
    }
}
