//! `tenfour support`: creates a support bundle with logs, redacted configuration, cluster status,
//! metrics, and the CPU usage of this host's processes.
//!
//! Each file in the bundle has either a size limit or a timeout. If a file cannot be collected, the
//! bundle records why. No secret keys or object data are collected.

mod archive;
mod host;
mod redacted;

use anyhow::{Context, Result, bail};
use archive::TarGzWriter;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tenfour_daemon::config;
use tenfour_daemon::connect::{ClusterLocation, ClusterOptions};
use tenfour_daemon::exporter::scrape_once;
use tenfour_daemon::files::PathContext;
use tenfour_daemon::log::report_info;
use tenfour_report::units::{ByteSize, now_ms};
use tenfour_types::Scaled;
use tokio::process::Command;
use tokio::time::timeout;

/// Maximum number of bytes to include from the end of each log.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of logs included, newest first.
const LOG_FILES_MAX: usize = 200;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The systemd units whose journals are included.
const SYSTEMD_UNIT_PATTERN: &str = "tenfour*";
/// Name of the archive's first file, which lists the other files.
const CONTENTS_FILE: &str = "CONTENTS.txt";

/// Options of `tenfour support`.
#[derive(clap::Args, Clone, Debug)]
pub struct SupportArguments {
    #[command(flatten)]
    cluster: ClusterOptions,
    /// Output file. Defaults to `tenfour-support-TIME.tar.gz` in the current directory.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Print the bundle's path and contents as JSON.
    #[arg(long)]
    json: bool,
}

/// The collected files, and the reason why each missing file could not be collected.
#[derive(Default)]
struct SupportBundle {
    files: Vec<BundleFile>,
    missing_reasons: Vec<String>,
}

struct BundleFile {
    name: String,
    description: &'static str,
    bytes: Vec<u8>,
}

impl SupportBundle {
    fn add_file(
        &mut self,
        name: impl Into<String>,
        description: &'static str,
        bytes: impl Into<Vec<u8>>,
    ) {
        self.files.push(BundleFile {
            name: name.into(),
            description,
            bytes: bytes.into(),
        });
    }

    fn add_or_record_missing(
        &mut self,
        name: &str,
        description: &'static str,
        text_result: Result<String>,
    ) {
        match text_result {
            Ok(text) => self.add_file(name, description, text),
            Err(error) => self.missing_reasons.push(format!("{name}: {error:#}")),
        }
    }

    fn as_json(&self, archive_path: &Path, archive_bytes: u64) -> Value {
        let file_json = |file: &BundleFile| json!({ "name": file.name, "bytes": file.bytes.len(), "description": file.description });
        json!({
            "path": archive_path.to_string_lossy(), "bytes": archive_bytes,
            "files": self.files.iter().map(file_json).collect::<Vec<_>>(), "missing": self.missing_reasons,
        })
    }

    /// Returns the table of contents: one line per collected file, then one per missing file.
    fn table_of_contents(&self) -> String {
        let format_line = |file: &BundleFile| {
            format!(
                "{:<40} {:>9}  {}\n",
                file.name,
                ByteSize(file.bytes.len() as u64).to_string(),
                file.description
            )
        };
        let missing_lines = self
            .missing_reasons
            .iter()
            .map(|reason| format!("missing: {reason}\n"));
        self.files
            .iter()
            .map(format_line)
            .chain(missing_lines)
            .collect()
    }
}

/// Writes the bundle and prints its table of contents.
pub async fn run(
    SupportArguments {
        cluster,
        output,
        json,
    }: SupportArguments,
) -> Result<()> {
    let archive_path =
        output.unwrap_or_else(|| format!("tenfour-support-{}.tar.gz", now_ms() / 1000).into());
    let cluster_location = cluster.require_cluster()?;
    // Fail only if there is no cluster at all. If collecting some data fails later, the bundle is
    // written without that data.
    if cluster_location.config_path.is_none()
        && !cluster_location.data_dir.join("cluster.toml").exists()
    {
        bail!(
            "no cluster found in {}: pass its directory with --data, or a configuration file with \
             --config",
            cluster_location.data_dir.display()
        );
    }
    let open_result = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&archive_path);
    let archive_file =
        open_result.with_context(|| format!("failed to create {}", archive_path.display()))?;
    let bundle = collect_bundle(&cluster_location).await;
    let table_of_contents = bundle.table_of_contents();
    let mut archive = TarGzWriter::new(archive_file, now_ms() / 1000);
    archive
        .append_file(CONTENTS_FILE, table_of_contents.as_bytes())
        .with_path(&archive_path)?;
    for bundle_file in &bundle.files {
        archive
            .append_file(&bundle_file.name, &bundle_file.bytes)
            .with_path(&archive_path)?;
    }
    let archive_bytes = archive.finish().with_path(&archive_path)?;
    if json {
        println!("{:#}", bundle.as_json(&archive_path, archive_bytes));
    }
    report_info(&format!(
        "{table_of_contents}\n{} ({}) is readable only by you. It contains no keys, passwords or object \
         data. It does contain host names, addresses and paths and, in debug logs, bucket and \
         object names: review it before sharing it.",
        archive_path.display(),
        ByteSize(archive_bytes)
    ));
    Ok(())
}

async fn collect_bundle(cluster_location: &ClusterLocation) -> SupportBundle {
    let mut bundle = SupportBundle::default();
    bundle.add_file(
        "version.txt",
        "the version of this program",
        format!("{}\n", crate::version::text()),
    );
    for (name, description, arguments) in [
        ("status.txt", "cluster status", &["status", "--verbose"][..]),
        (
            "status.json",
            "cluster status, as JSON",
            &["status", "--json"],
        ),
        (
            "top.txt",
            "ten seconds of request, disk and replica activity",
            &["top", "--once", "--every", "10s"],
        ),
    ] {
        bundle.add_or_record_missing(
            name,
            description,
            run_subcommand(cluster_location, arguments).await,
        );
    }
    bundle.add_or_record_missing(
        "metrics.txt",
        "Prometheus metrics",
        scrape_once(cluster_location).await,
    );
    bundle.add_or_record_missing(
        "threads.txt",
        "CPU usage per thread of this host's processes",
        host::measure_thread_cpu_usage().await,
    );
    bundle.add_file(
        "host.txt",
        "memory, load, disks and pressure of this host",
        host::read_kernel_state(),
    );
    add_configuration(&mut bundle, cluster_location);
    match &cluster_location.config_path {
        None => add_logs(&mut bundle, &cluster_location.data_dir.join("logs")),
        Some(_) => {
            bundle.add_or_record_missing(
                "journal.txt",
                "systemd journal of the last day",
                read_journal().await,
            );
        }
    }
    bundle
}

/// Runs another tenfour subcommand against the same cluster, and returns its output.
async fn run_subcommand(cluster_location: &ClusterLocation, arguments: &[&str]) -> Result<String> {
    let mut command =
        Command::new(std::env::current_exe().context("failed to locate the tenfour executable")?);
    command.args(arguments);
    match &cluster_location.config_path {
        Some(config_path) => command.arg("--config").arg(config_path),
        None => command.arg("--data").arg(&cluster_location.data_dir),
    };
    run_and_capture_output(command).await
}

async fn read_journal() -> Result<String> {
    let mut command = Command::new("journalctl");
    command.args([
        "--no-pager",
        "--output=short-iso-precise",
        "--since=-24h",
        "--lines=200000",
        "--unit",
        SYSTEMD_UNIT_PATTERN,
    ]);
    run_and_capture_output(command).await
}

/// Returns a command's stdout and stderr, regardless of its exit status.
async fn run_and_capture_output(mut command: Command) -> Result<String> {
    let output_future = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(COMMAND_TIMEOUT.scaled(), output_future)
        .await
        .context("the command timed out")??;
    let combined_output = [output.stdout, output.stderr].concat();
    Ok(String::from_utf8_lossy(&combined_output).into_owned())
}

/// Adds the configuration files, with secrets removed. If `--config` names a file, adds every TOML
/// file in the same directory. For a `tenfour up` cluster, adds the TOML files in the data
/// directory and the `config.toml` of each process.
fn add_configuration(bundle: &mut SupportBundle, cluster_location: &ClusterLocation) {
    let toml_files_in = |dir: &Path| {
        let entries = fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        entries
            .filter(|path| {
                path.extension()
                    .is_some_and(|extension| extension == "toml")
            })
            .collect::<Vec<_>>()
    };
    let mut config_paths = match &cluster_location.config_path {
        Some(config_path) => toml_files_in(
            config_path
                .parent()
                .filter(|dir| !dir.as_os_str().is_empty())
                .unwrap_or(Path::new(".")),
        ),
        None => {
            let process_dirs = fs::read_dir(&cluster_location.data_dir)
                .into_iter()
                .flatten()
                .flatten();
            let process_config_paths = process_dirs
                .map(|entry| entry.path().join("config.toml"))
                .filter(|path| path.is_file());
            toml_files_in(&cluster_location.data_dir)
                .into_iter()
                .chain(process_config_paths)
                .collect()
        }
    };
    config_paths.sort();
    for path in config_paths {
        let process_name = path
            .parent()
            .and_then(Path::file_name)
            .filter(|_| path.ends_with("config.toml"));
        let base_name = process_name
            .or(path.file_name())
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let redacted_text =
            config::read_table(&path).map(|table| redacted::redact_table(table).to_string());
        let name_in_bundle = format!("configuration/{}.toml", base_name.trim_end_matches(".toml"));
        bundle.add_or_record_missing(&name_in_bundle, "secrets removed", redacted_text);
    }
}

fn add_logs(bundle: &mut SupportBundle, log_dir: &Path) {
    let entries = fs::read_dir(log_dir).into_iter().flatten().flatten();
    let mut logs_with_mtimes: Vec<_> = entries
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect();
    logs_with_mtimes.sort_by_key(|(modified_time, _)| std::cmp::Reverse(*modified_time));
    for (_, path) in logs_with_mtimes.into_iter().take(LOG_FILES_MAX) {
        let name = format!(
            "logs/{}",
            path.file_name().unwrap_or_default().to_string_lossy()
        );
        match read_tail(&path) {
            Ok(bytes) => bundle.add_file(name, "last 8 MiB", bytes),
            Err(error) => bundle.missing_reasons.push(format!("{name}: {error:#}")),
        }
    }
}

fn read_tail(path: &Path) -> Result<Vec<u8>> {
    let mut file = File::open(path).with_path(path)?;
    let start_offset = file
        .metadata()
        .with_path(path)?
        .len()
        .saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(start_offset)).with_path(path)?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX)
        .read_to_end(&mut bytes)
        .with_path(path)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_has_redacted_config_and_log_tails() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path();
        for (relative_path, text) in [
            ("cluster.toml", "format = 1"),
            ("credentials", "secret_key = 'never'"),
            (
                "gateway-1/config.toml",
                "region = 'r'\n[[events]]\nname = 'a'\nnats = 'nats://u:never@h:1'",
            ),
            ("logs/gateway-1.log", "ready\n"),
        ] {
            let path = data_dir.join(relative_path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let cluster_location = ClusterLocation {
            data_dir: data_dir.to_owned(),
            config_path: None,
        };
        let mut bundle = SupportBundle::default();
        add_configuration(&mut bundle, &cluster_location);
        add_logs(&mut bundle, &data_dir.join("logs"));
        let names: Vec<_> = bundle.files.iter().map(|file| file.name.as_str()).collect();
        assert_eq!(
            names,
            [
                "configuration/cluster.toml",
                "configuration/gateway-1.toml",
                "logs/gateway-1.log"
            ]
        );
        let all_text = bundle
            .files
            .iter()
            .map(|file| String::from_utf8_lossy(&file.bytes))
            .collect::<String>();
        assert!(
            all_text.contains("region = \"r\"")
                && all_text.contains("ready")
                && !all_text.contains("never"),
            "{all_text}"
        );
        assert!(
            bundle.table_of_contents().lines().count() == 3
                && bundle.table_of_contents().contains("secrets removed")
        );
    }
}
