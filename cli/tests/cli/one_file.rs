//! Sets up a three-host cluster from one configuration file, using the commands from the manual.
//! Each host has its own loopback address, and uses the default ports.

use crate::common::{
    ChildGuard, TestDirectory, block_on, retry_until_success, send_signal, tenfour_binary,
};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, Credentials};

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const DATA_HOST_LOSS_WARNING: &str = "does not survive the loss of a host";

fn run_tenfour(arguments: &[&str]) -> Output {
    Command::new(tenfour_binary())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("failed to run the command")
}

fn start_process(config_dir: &Path, host_name: &str, role: &str) -> ChildGuard {
    let log_file = File::create(config_dir.join(format!("{host_name}-{role}.log")))
        .expect("failed to create the log file");
    let mut command = Command::new(tenfour_binary());
    command
        .arg(role)
        .arg("--config")
        .arg(config_dir.join("cluster.toml"))
        .env("TENFOUR_HOST", host_name);
    command
        .env("TENFOUR__GATEWAY__DRAIN", "0")
        .stdin(Stdio::null());
    command
        .stdout(
            log_file
                .try_clone()
                .expect("failed to clone the log file handle"),
        )
        .stderr(log_file);
    ChildGuard(command.spawn().expect("failed to start the process"))
}

fn wait_until_ready(config_dir: &Path, host_name: &str, role: &str) {
    let log_path = config_dir.join(format!("{host_name}-{role}.log"));
    let started_at = Instant::now();
    while !std::fs::read_to_string(&log_path)
        .unwrap_or_default()
        .contains("tenfour: ready")
    {
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "{}",
            std::fs::read_to_string(&log_path).unwrap_or_default()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn three_hosts_run_from_one_config_file() {
    let temp_dir = TestDirectory::new();
    let config_dir = temp_dir.path().join("etc");
    let config_dir_text = config_dir.display().to_string();
    let disk_pattern = format!("{}/disk-{{1...2}}", temp_dir.path().display());
    let config_new_args = [
        "--hosts",
        "storage-{1...3}",
        "--disks",
        &disk_pattern,
        "--capacity",
        "256MiB",
        "--gateways",
        "1",
    ];
    let config_new_output =
        run_tenfour(&[&["config", "new", &config_dir_text][..], &config_new_args].concat());
    assert!(config_new_output.status.success(), "{config_new_output:?}");

    // The three hosts share this machine, so give each its own address and directories.
    let config_path = config_dir.join("cluster.toml");
    let mut config_text =
        std::fs::read_to_string(&config_path).expect("failed to read cluster.toml");
    config_text = config_text
        .replace("/etc/tenfour", &config_dir_text)
        .replace("/run/tenfour", &config_dir_text)
        .replace("0.0.0.0:9001", "127.77.0.3:9001");
    for host_number in 1..=3 {
        let name_line = format!("name = \"storage-{host_number}\"\n");
        let host_dir = format!("{}/host-{host_number}", temp_dir.path().display());
        let name_and_address_lines = format!("{name_line}address = \"127.77.0.{host_number}\"\n");
        assert!(config_text.contains(&name_line));
        config_text = config_text.replace(&name_line, &name_and_address_lines);
        let (text_before, text_after) = config_text
            .split_once(&name_and_address_lines)
            .expect("cluster.toml should have a section for the host");
        let text_after = text_after.replacen(
            "meta = true",
            &format!("meta = {{ folder = \"{host_dir}/meta\" }}"),
            1,
        );
        let node_line = format!(
            "node = {{ disks = [\"{host_dir}/disk-{{1...2}}\"], listen = \
             [\"127.77.0.{host_number}:9201\"] }}"
        );
        config_text = format!(
            "{text_before}{name_and_address_lines}{}",
            text_after.replacen("node = true", &node_line, 1)
        );
    }
    std::fs::write(&config_path, config_text).expect("failed to write cluster.toml");
    let config_path_arg = config_path.display().to_string();
    let check_output = run_tenfour(&["config", "check", &config_path_arg]);
    let stdout = String::from_utf8_lossy(&check_output.stdout);
    assert!(
        check_output.status.success()
            && stdout.contains("storage-3")
            && stdout.contains("127.77.0.3:9000"),
        "{check_output:?}"
    );

    let host_names = ["storage-1", "storage-2", "storage-3"];
    let mut processes: Vec<ChildGuard> = Vec::new();
    for role in ["meta", "node"] {
        processes.extend(host_names.map(|host_name| start_process(&config_dir, host_name, role)));
        host_names
            .iter()
            .for_each(|host_name| wait_until_ready(&config_dir, host_name, role));
    }
    let create_groups_output = run_tenfour(&["admin", "lay-groups", "--config", &config_path_arg]);
    assert!(
        create_groups_output.status.success(),
        "{create_groups_output:?}"
    );
    for output in [&config_new_output, &check_output, &create_groups_output] {
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!stderr.contains(DATA_HOST_LOSS_WARNING), "{output:?}");
    }
    let host_without_gateway_output = run_tenfour(&[
        "gateway",
        "--config",
        &config_path_arg,
        "--host",
        "storage-1",
    ]);
    assert_eq!(
        host_without_gateway_output.status.code(),
        Some(77),
        "{host_without_gateway_output:?}"
    );
    processes.insert(0, start_process(&config_dir, "storage-3", "gateway"));
    wait_until_ready(&config_dir, "storage-3", "gateway");

    let credentials: Credentials = config::read_toml_file(&config_dir.join("credentials"))
        .expect("failed to read root's credentials file");
    let endpoint_url = "http://127.77.0.3:9000";
    let client = S3::new(
        endpoint_url,
        "us-east-1",
        "one-file",
        &credentials.access_key,
        &credentials.secret_key,
    )
    .expect("a client");
    let content = Pattern::new(7, 300_000);
    block_on(async {
        retry_until_success(async || client.create_bucket().await).await;
        retry_until_success(async || client.put("object", content).await).await;
        retry_until_success(async || client.get_compare("object", &content).await).await;
    });
    for mut process in processes {
        send_signal(&[process.0.id()], "-TERM");
        assert!(
            process
                .0
                .wait()
                .expect("the process should terminate")
                .success()
        );
    }
}

#[test]
fn config_new_warns_about_insufficient_fault_tolerance() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    for (host_count, replica_count, expected_warnings) in [
        (4, "3", [false, false]),
        (4, "1", [false, true]),
        (2, "2", [false, true]),
        (1, "1", [true, true]),
    ] {
        let config_dir = temp_dir
            .path()
            .join(format!("{host_count}-{replica_count}"))
            .display()
            .to_string();
        let host_pattern = format!("storage-{{1...{host_count}}}");
        let config_new_args = [
            "--hosts",
            &host_pattern,
            "--replicas",
            replica_count,
            "--disks",
            "/mnt/disk-1",
            "--capacity",
            "1GiB",
        ];
        let output = run_tenfour(&[&["config", "new", &config_dir][..], &config_new_args].concat());
        assert!(output.status.success(), "{output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            [
                stderr.contains(DATA_HOST_LOSS_WARNING),
                stderr.contains("the metadata does not survive")
            ],
            expected_warnings,
            "{stderr}"
        );
    }
}

#[test]
fn new_config_spreads_metadata_replicas_over_racks() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("etc").display().to_string();
    let new_config = |racks| {
        let arguments = [
            "config",
            "new",
            &dir,
            "--hosts",
            "h{1...6}",
            "--disks",
            "/mnt/disk",
        ];
        run_tenfour(&[&arguments[..], &["--racks", racks]].concat())
    };
    let rejected_output = new_config("r{1...7}");
    assert!(String::from_utf8_lossy(&rejected_output.stderr).contains("too few for 7 racks"));
    assert!(new_config("a,b,c,d").status.success());
    let path = format!("{dir}/cluster.toml");
    let config: toml::Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
    let hosts = config["host"].as_array().unwrap().iter();
    let replica_racks: Vec<_> = hosts
        .filter(|host| host.get("meta").is_some())
        .map(|host| host["rack"].as_str().unwrap())
        .collect();
    assert_eq!(replica_racks, ["a", "b", "c"]);
}
