//! Tests error messages and exit statuses that need no cluster.

use crate::common::tenfour_binary;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

const CLUSTER_SECTION: &str =
    "[cluster]\nid = '00000000000000000000000000000001'\nmetadata = ['127.0.0.1:1']\n";

/// Runs a command that must fail, and returns its standard error.
fn run_expecting_failure(arguments: &[&str]) -> String {
    let output = Command::new(tenfour_binary())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("failed to run the command");
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn io_errors_name_the_path() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let temp_path = |name: &str| temp_dir.path().join(name).display().to_string();
    let key_path = temp_path("cluster.key");
    let regular_file_path = temp_path("a-file");
    std::fs::write(&key_path, "5e".repeat(32)).expect("failed to write the cluster key");
    std::fs::write(&regular_file_path, "").expect("failed to create the file");
    // Use a path whose parent is a regular file, because even root cannot open such a path.
    // Removing a file's permissions would not stop root.
    let invalid_path = format!("{regular_file_path}/below");
    let write_config = |file_name: &str, options: &str, key_path: &str| {
        let config_path = temp_path(file_name);
        std::fs::write(
            &config_path,
            format!("{options}\n{CLUSTER_SECTION}key_file = '{key_path}'\n"),
        )
        .expect("failed to write the configuration file");
        config_path
    };
    let disk_section_toml = "[[target]]\nid = 1\nfolder = '/tmp'\ncapacity = '1GiB'";
    let node_config_path = write_config(
        "node",
        &format!("id = 1\nlisten = ['127.0.0.1:0']\n{disk_section_toml}"),
        &invalid_path,
    );
    let meta_options = |dir: &str| {
        format!("id = 1\nlisten = '127.0.0.1:0'\nfolder = '{dir}'\npeers = {{ 1 = '127.0.0.1:1' }}")
    };
    let replica_config_path = write_config("meta", &meta_options(&invalid_path), &key_path);
    let bootstrap_options = format!(
        "bootstrap = true\ncredentials_file = '{invalid_path}'\n{}",
        meta_options(&temp_path("replica"))
    );
    let bootstrap_config_path = write_config("founder", &bootstrap_options, &key_path);
    let gateway_options = "listen = '127.0.0.1:0'";
    let tls_options = format!(
        "{gateway_options}\ntls = {{ certificate = '{invalid_path}', key = '{key_path}' }}"
    );
    let tls_config_path = write_config("tls", &tls_options, &key_path);
    let counters_config_path = write_config(
        "counters",
        &format!("{gateway_options}\ncounters = '{invalid_path}'"),
        &key_path,
    );
    for arguments in [
        &["status", "--data", &invalid_path][..],
        &["status", "--config", &invalid_path],
        &["up", "--data", &invalid_path],
        &["exporter", "--data", &invalid_path],
        &["admin", "restore-metadata", "--data", &invalid_path],
        &["admin", "user", "list", "--config", &node_config_path],
        &["meta", "--config", &replica_config_path],
        &["meta", "--config", &bootstrap_config_path],
        &["gateway", "--config", &tls_config_path],
        &["gateway", "--config", &counters_config_path],
    ] {
        let stderr = run_expecting_failure(arguments);
        assert!(stderr.contains(&invalid_path), "{arguments:?}: {stderr}");
    }
}

#[test]
fn invalid_address_error_names_its_option() {
    let stderr = run_expecting_failure(&["up", "--s3", "10.0.0:9000"]);
    assert!(
        stderr.contains("--s3") && stderr.contains("expected a host and port"),
        "{stderr}"
    );
}

/// Runs a failing command with standard error redirected to `log_path`, and returns the log.
/// `journal_stream` is the value of the `JOURNAL_STREAM` environment variable, in which systemd
/// passes the `DEVICE:INODE` of the journal's stream.
fn run_with_journal_stream(log_path: &Path, journal_stream: &str) -> String {
    let log_file = File::create(log_path).expect("failed to create the log");
    let mut command = Command::new(tenfour_binary());
    command
        .args(["node", "--config", "/no/such/file"])
        .env("JOURNAL_STREAM", journal_stream)
        .stderr(log_file);
    assert!(
        !command
            .status()
            .expect("failed to run the command")
            .success()
    );
    std::fs::read_to_string(log_path).expect("failed to read the log")
}

#[test]
fn error_has_priority_prefix_only_if_stderr_is_the_journal() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let log_path = temp_dir.path().join("log");
    let log_metadata = File::create(&log_path)
        .and_then(|log_file| log_file.metadata())
        .expect("failed to create the log");
    let stderr = run_with_journal_stream(
        &log_path,
        &format!("{}:{}", log_metadata.dev(), log_metadata.ino()),
    );
    assert!(
        stderr.starts_with("<3>tenfour: failed to read /no/such/file"),
        "{stderr}"
    );
    // Simulate a child process that inherits `JOURNAL_STREAM`, but whose standard error is not the
    // journal.
    let stderr = run_with_journal_stream(
        &log_path,
        &format!("{}:{}", log_metadata.dev(), log_metadata.ino() + 1),
    );
    assert!(
        stderr.starts_with("tenfour: failed to read /no/such/file"),
        "{stderr}"
    );
}

#[test]
fn broken_pipe_exits_quietly_with_sigpipe_status() {
    let (stdout_reader, stdout_writer) = std::io::pipe().expect("a pipe");
    let bench_args = [
        "bench",
        "encode",
        "--shards",
        "4KiB",
        "--rounds",
        "1",
        "--milliseconds",
        "1",
    ];
    let (mut stderr_reader, stderr_writer) = std::io::pipe().expect("a pipe");
    let mut command = Command::new(tenfour_binary());
    command
        .args(bench_args)
        .stdin(Stdio::null())
        .stdout(stdout_writer)
        .stderr(stderr_writer);
    drop(stdout_reader);
    let status = command.status().expect("failed to run the command");
    drop(command);
    let mut stderr = String::new();
    stderr_reader
        .read_to_string(&mut stderr)
        .expect("failed to read standard error");
    // Standard error may still contain progress output.
    let is_quiet = !stderr.contains("panicked") && !stderr.contains("Broken pipe");
    assert!(
        status.code() == Some(128 + libc::SIGPIPE) && is_quiet,
        "{status}: {stderr}"
    );
}

#[test]
fn doctor_fails_on_fatal_findings() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let host_root = temp_dir.path().join("host");
    let config_path = temp_dir.path().join("node.toml");
    std::fs::create_dir_all(host_root.join("etc"))
        .expect("failed to create the mock host's root directory");
    let mountinfo_path = host_root.join("proc/self/mountinfo");
    std::fs::create_dir_all(
        mountinfo_path
            .parent()
            .expect("the path should have a parent"),
    )
    .expect("failed to create the mock /proc directory");
    std::fs::write(mountinfo_path, "28 1 254:0 / / rw - ext4 /dev/vda rw\n")
        .expect("failed to write the mock mountinfo file");
    let disk_section = "[[target]]\nid = 1\nfolder = '/mnt/disk-1/tenfour'\ncapacity = '16MiB'";
    let config_text = format!(
        "id = 1\nlisten = ['127.0.0.1:9201']\nsegment = '8MiB'\n{disk_section}\n{CLUSTER_SECTION}key_file = 'none'\n"
    );
    std::fs::write(&config_path, config_text).expect("failed to write the configuration file");
    let run_doctor = |extra_args: &[&str]| {
        let mut command = Command::new(tenfour_binary());
        command
            .arg("doctor")
            .arg("--root")
            .arg(&host_root)
            .arg("--config")
            .arg(&config_path)
            .args(extra_args);
        let output = command
            .stdin(Stdio::null())
            .output()
            .expect("failed to run the command");
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        )
    };
    let (exit_code, stdout) = run_doctor(&[]);
    assert_eq!(exit_code, Some(0), "{stdout}");
    assert_eq!(
        run_doctor(&["--strict"]).0,
        Some(1),
        "--strict should fail on warnings: {stdout}"
    );
    std::fs::write(
        host_root.join("etc/fstab"),
        "LABEL=disk-1 /mnt/disk-1 ext4 noatime 0 2\n",
    )
    .expect("failed to write fstab");
    let (exit_code, stdout) = run_doctor(&["--fix"]);
    assert_eq!(exit_code, Some(1), "{stdout}");
    assert!(
        stdout.lines().any(|line| line == "mount /mnt/disk-1"),
        "{stdout}"
    );
    let (_, report_text) = run_doctor(&["--json"]);
    let report: serde_json::Value = serde_json::from_str(&report_text).expect("JSON");
    assert_eq!(report["findings"][0]["about"], "disks", "{report}");
}
