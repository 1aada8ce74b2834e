//! A cluster of three hosts from one file, by the manual's commands: each host has an address of its own, and the usual ports.

use crate::common::{Process, TestFolder, block_on, program, signal, soon};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, Credentials};

/// However slow the machine is.
const PATIENCE: Duration = Duration::from_secs(120);
const NO_HOST: &str = "does not survive the loss of a host";

fn run(arguments: &[&str]) -> Output {
    Command::new(program()).args(arguments).stdin(Stdio::null()).output().expect("it runs")
}

fn start(folder: &Path, host: &str, role: &str) -> Process {
    let log = File::create(folder.join(format!("{host}-{role}.log"))).expect("its log");
    let mut command = Command::new(program());
    command.arg(role).arg("--config").arg(folder.join("cluster.toml")).env("TENFOUR_HOST", host);
    command.env("TENFOUR__GATEWAY__DRAIN", "0").stdin(Stdio::null());
    command.stdout(log.try_clone().expect("its log")).stderr(log);
    Process(command.spawn().expect("it starts"))
}

fn wait_until_ready(folder: &Path, host: &str, role: &str) {
    let (log, began) = (folder.join(format!("{host}-{role}.log")), Instant::now());
    while !std::fs::read_to_string(&log).unwrap_or_default().contains("tenfour: ready") {
        assert!(began.elapsed() < PATIENCE, "{}", std::fs::read_to_string(&log).unwrap_or_default());
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn three_hosts_are_a_cluster_by_one_file() {
    let place = TestFolder::new();
    let folder = place.path().join("etc");
    let shown = folder.display().to_string();
    let disks = format!("{}/disk-{{1...2}}", place.path().display());
    let hosts = ["--hosts", "storage-{1...3}", "--disks", &disks, "--capacity", "256MiB", "--gateways", "1"];
    let made = run(&[&["config", "new", &shown][..], &hosts].concat());
    assert!(made.status.success(), "{made:?}");

    // The three share this machine's folders.
    let file = folder.join("cluster.toml");
    let mut text = std::fs::read_to_string(&file).expect("the file");
    text = text.replace("/etc/tenfour", &shown);
    for number in 1..=3 {
        let host = format!("name = \"storage-{number}\"\n");
        let own = format!("{}/host-{number}", place.path().display());
        let address = format!("{host}address = \"127.77.0.{number}\"\n");
        assert!(text.contains(&host));
        text = text.replace(&host, &address);
        let (before, after) = text.split_once(&address).expect("its section");
        let after = after.replacen("meta = true", &format!("meta = {{ folder = \"{own}/meta\" }}"), 1);
        let node =
            format!("node = {{ disks = [\"{own}/disk-{{1...2}}\"], listen = [\"127.77.0.{number}:9201\"] }}");
        text = format!("{before}{address}{}", after.replacen("node = true", &node, 1));
    }
    std::fs::write(&file, text).expect("the file");
    let config = file.display().to_string();
    let checked = run(&["config", "check", &config]);
    let told = String::from_utf8_lossy(&checked.stdout);
    assert!(
        checked.status.success() && told.contains("storage-3") && told.contains("127.77.0.3:9000"),
        "{checked:?}"
    );

    let names = ["storage-1", "storage-2", "storage-3"];
    let mut processes: Vec<Process> = Vec::new();
    for role in ["meta", "node"] {
        processes.extend(names.map(|host| start(&folder, host, role)));
        names.iter().for_each(|host| wait_until_ready(&folder, host, role));
    }
    let laid = run(&["admin", "lay-groups", "--config", &config]);
    assert!(laid.status.success(), "{laid:?}");
    for output in [&made, &checked, &laid] {
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(warning.contains(NO_HOST) && warning.contains("any 1 disk"), "{output:?}");
    }
    let elsewhere = run(&["gateway", "--config", &config, "--host", "storage-1"]);
    assert_eq!(elsewhere.status.code(), Some(77), "{elsewhere:?}");
    processes.insert(0, start(&folder, "storage-3", "gateway"));
    wait_until_ready(&folder, "storage-3", "gateway");

    let keys: Credentials = config::read(&folder.join("credentials")).expect("root's keys");
    let endpoint = "http://127.77.0.3:9000";
    let client =
        S3::new(endpoint, "us-east-1", "one-file", &keys.access_key, &keys.secret_key).expect("a client");
    let object = Pattern::new(7, 300_000);
    block_on(async {
        soon(async || client.create_bucket().await).await;
        soon(async || client.put("object", object).await).await;
        soon(async || client.get_compare("object", &object).await).await;
    });
    for mut process in processes {
        signal(&[process.0.id()], "-TERM");
        assert!(process.0.wait().expect("it ends").success());
    }
}

#[test]
fn config_new_warns_only_of_losses_that_are_not_survived() {
    let place = tempfile::tempdir().expect("a temporary folder");
    for (hosts, replicas, expected) in
        [(4, "3", [false, false]), (4, "1", [false, true]), (2, "2", [true, true])]
    {
        let folder = place.path().join(format!("{hosts}-{replicas}")).display().to_string();
        let hosts = format!("storage-{{1...{hosts}}}");
        let options =
            ["--hosts", &hosts, "--replicas", replicas, "--disks", "/mnt/disk-1", "--capacity", "1GiB"];
        let made = run(&[&["config", "new", &folder][..], &options].concat());
        assert!(made.status.success(), "{made:?}");
        let text = String::from_utf8_lossy(&made.stderr);
        assert_eq!(
            [text.contains(NO_HOST), text.contains("the metadata does not survive")],
            expected,
            "{text}"
        );
    }
}
