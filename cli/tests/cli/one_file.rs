//! Sets up a three-host cluster from one configuration file, using the manual's commands. Each host
//! has its own address and the default ports.

use crate::common::{Process, TestDirectory, block_on, eventually, program, signal};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, Credentials};

/// Long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const HOST_LOSS_WARNING: &str = "does not survive the loss of a host";

fn run(arguments: &[&str]) -> Output {
    Command::new(program())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("failed to run the command")
}

fn start(dir: &Path, host: &str, role: &str) -> Process {
    let log = File::create(dir.join(format!("{host}-{role}.log"))).expect("its log");
    let mut command = Command::new(program());
    command
        .arg(role)
        .arg("--config")
        .arg(dir.join("cluster.toml"))
        .env("TENFOUR_HOST", host);
    command
        .env("TENFOUR__GATEWAY__DRAIN", "0")
        .stdin(Stdio::null());
    command
        .stdout(log.try_clone().expect("its log"))
        .stderr(log);
    Process(command.spawn().expect("failed to start"))
}

fn wait_until_ready(dir: &Path, host: &str, role: &str) {
    let (log, started) = (dir.join(format!("{host}-{role}.log")), Instant::now());
    while !std::fs::read_to_string(&log)
        .unwrap_or_default()
        .contains("tenfour: ready")
    {
        assert!(
            started.elapsed() < TIMEOUT,
            "{}",
            std::fs::read_to_string(&log).unwrap_or_default()
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn three_hosts_run_from_one_config_file() {
    let temp_dir = TestDirectory::new();
    let dir = temp_dir.path().join("etc");
    let dir_text = dir.display().to_string();
    let disks = format!("{}/disk-{{1...2}}", temp_dir.path().display());
    let hosts = [
        "--hosts",
        "storage-{1...3}",
        "--disks",
        &disks,
        "--capacity",
        "256MiB",
        "--gateways",
        "1",
    ];
    let new_output = run(&[&["config", "new", &dir_text][..], &hosts].concat());
    assert!(new_output.status.success(), "{new_output:?}");

    // The three hosts share this machine, so give each its own address and directories.
    let file = dir.join("cluster.toml");
    let mut text = std::fs::read_to_string(&file).expect("the file");
    text = text.replace("/etc/tenfour", &dir_text);
    for number in 1..=3 {
        let host = format!("name = \"storage-{number}\"\n");
        let host_dir = format!("{}/host-{number}", temp_dir.path().display());
        let address = format!("{host}address = \"127.77.0.{number}\"\n");
        assert!(text.contains(&host));
        text = text.replace(&host, &address);
        let (before, after) = text.split_once(&address).expect("its section");
        let after = after.replacen(
            "meta = true",
            &format!("meta = {{ folder = \"{host_dir}/meta\" }}"),
            1,
        );
        let node = format!(
            "node = {{ disks = [\"{host_dir}/disk-{{1...2}}\"], listen = \
             [\"127.77.0.{number}:9201\"] }}"
        );
        text = format!(
            "{before}{address}{}",
            after.replacen("node = true", &node, 1)
        );
    }
    std::fs::write(&file, text).expect("the file");
    let config = file.display().to_string();
    let check_output = run(&["config", "check", &config]);
    let stdout = String::from_utf8_lossy(&check_output.stdout);
    assert!(
        check_output.status.success()
            && stdout.contains("storage-3")
            && stdout.contains("127.77.0.3:9000"),
        "{check_output:?}"
    );

    let names = ["storage-1", "storage-2", "storage-3"];
    let mut processes: Vec<Process> = Vec::new();
    for role in ["meta", "node"] {
        processes.extend(names.map(|host| start(&dir, host, role)));
        names
            .iter()
            .for_each(|host| wait_until_ready(&dir, host, role));
    }
    let groups_created = run(&["admin", "lay-groups", "--config", &config]);
    assert!(groups_created.status.success(), "{groups_created:?}");
    for output in [&new_output, &check_output, &groups_created] {
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(
            warning.contains(HOST_LOSS_WARNING) && warning.contains("any 1 disk"),
            "{output:?}"
        );
    }
    let wrong_host_output = run(&["gateway", "--config", &config, "--host", "storage-1"]);
    assert_eq!(
        wrong_host_output.status.code(),
        Some(77),
        "{wrong_host_output:?}"
    );
    processes.insert(0, start(&dir, "storage-3", "gateway"));
    wait_until_ready(&dir, "storage-3", "gateway");

    let keys: Credentials = config::read(&dir.join("credentials")).expect("root's keys");
    let endpoint = "http://127.77.0.3:9000";
    let client = S3::new(
        endpoint,
        "us-east-1",
        "one-file",
        &keys.access_key,
        &keys.secret_key,
    )
    .expect("a client");
    let object = Pattern::new(7, 300_000);
    block_on(async {
        eventually(async || client.create_bucket().await).await;
        eventually(async || client.put("object", object).await).await;
        eventually(async || client.get_compare("object", &object).await).await;
    });
    for mut process in processes {
        signal(&[process.0.id()], "-TERM");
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
    for (hosts, replicas, expected) in [
        (4, "3", [false, false]),
        (4, "1", [false, true]),
        (2, "2", [true, true]),
    ] {
        let dir = temp_dir
            .path()
            .join(format!("{hosts}-{replicas}"))
            .display()
            .to_string();
        let hosts = format!("storage-{{1...{hosts}}}");
        let options = [
            "--hosts",
            &hosts,
            "--replicas",
            replicas,
            "--disks",
            "/mnt/disk-1",
            "--capacity",
            "1GiB",
        ];
        let created = run(&[&["config", "new", &dir][..], &options].concat());
        assert!(created.status.success(), "{created:?}");
        let text = String::from_utf8_lossy(&created.stderr);
        assert_eq!(
            [
                text.contains(HOST_LOSS_WARNING),
                text.contains("the metadata does not survive")
            ],
            expected,
            "{text}"
        );
    }
}
