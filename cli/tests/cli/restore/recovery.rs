//! Recovery of clusters that have changed since their files were written, and the readiness of
//! restarted processes. Part of the `restore` tests.

use super::{Hosts, body, output_text};
use crate::common::{Process, TestCluster, TestDirectory, block_on, eventually, http_get, program};
use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tenfour_client::S3;
use tenfour_node::store::topology_of;
use tenfour_types::ClusterId;

const CLUSTER: ClusterId = ClusterId([0x7d; 16]);
/// `timeout_scale` of all processes.
const TIMEOUT_SCALE: &str = "1.0";

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < Duration::from_secs(120),
            "timed out: {description}"
        );
        sleep(Duration::from_millis(100));
    }
}

fn ready_address(role: &str, host: u32) -> String {
    format!(
        "127.79.0.{host}:{}",
        if role == "meta" { 9102 } else { 9202 }
    )
}

/// The HTTP status of `/-/ready`, or `None` if nothing listens.
fn readiness(role: &str, host: u32) -> Option<u16> {
    let address = ready_address(role, host);
    TcpStream::connect(&address).ok()?;
    http_get(&address, "/-/ready")
        .split(' ')
        .nth(1)?
        .parse()
        .ok()
}

fn wait_until_ready(role: &str, host: u32) {
    wait_until(&format!("{role} {host} is ready"), || {
        readiness(role, host) == Some(200)
    });
}

impl Hosts {
    /// Hosts 1 to 3 share the original file. Each host that joined has a directory of its own.
    fn config_dir(&self, host: u32) -> PathBuf {
        if host <= 3 {
            self.test_dir.path().to_owned()
        } else {
            self.test_dir.path().join(format!("etc-{host}"))
        }
    }

    fn start_probed(&self, role: &str, host: u32) -> Process {
        let mut command = Command::new(program());
        command
            .args([role, "--config"])
            .arg(self.config_dir(host).join("cluster.toml"))
            .stdin(Stdio::null());
        command.env(
            format!("TENFOUR__{}__READY_LISTEN", role.to_uppercase()),
            ready_address(role, host),
        );
        command.env("TENFOUR__META__REPLACE_LOST", "true");
        self.spawn(command, role, host, TIMEOUT_SCALE)
    }

    fn start_ready(&self, role: &str, hosts: &[u32]) -> Vec<Process> {
        let processes = hosts
            .iter()
            .map(|host| self.start_probed(role, *host))
            .collect();
        hosts.iter().for_each(|host| wait_until_ready(role, *host));
        processes
    }

    fn join(&self, host: u32, options: &[&str]) -> Output {
        let token = self
            .command(&["admin", "token", "create", "--roles", "meta,node"])
            .output()
            .expect("failed to run the command");
        let mut command = Command::new(program());
        command.args([
            "join",
            "127.79.0.1",
            "--host",
            &format!("host-{host}"),
            "--address",
            &format!("127.79.0.{host}"),
        ]);
        command
            .arg("--into")
            .arg(self.config_dir(host))
            .args(options);
        command
            .env(
                "TENFOUR_TOKEN",
                String::from_utf8_lossy(&token.stdout).trim(),
            )
            .output()
            .expect("failed to run the command")
    }

    fn admin_ok(&self, arguments: &[&str]) -> String {
        let (succeeded, text) = self.admin(arguments);
        assert!(succeeded, "{arguments:?}: {text}");
        text
    }

    /// Creates the placement groups and starts a gateway. Returns the gateway and a client with a
    /// new bucket.
    fn start_serving(&self) -> (Process, S3) {
        self.admin_ok(&["lay-groups"]);
        let gateway = self.start("gateway", 3, TIMEOUT_SCALE);
        self.wait_for("gateway", 3, "tenfour: ready");
        let client = S3::new(
            "http://127.79.0.3:9000",
            "us-east-1",
            "kept",
            "root",
            "a-secret-of-root",
        )
        .expect("a client");
        block_on(eventually(async || client.create_bucket().await));
        (gateway, client)
    }
}

#[test]
fn restore_discovers_hosts_missing_from_config_file() {
    let hosts = Hosts::new();
    let root = hosts.test_dir.path();
    let mut metas = hosts.start_ready("meta", &[1, 2, 3]);
    for host in [4, 5] {
        let joined = hosts.join(
            host,
            &[
                "--disks",
                &format!("{}/disk-{{1...2}}", hosts.config_dir(host).display()),
            ],
        );
        assert!(joined.status.success(), "{}", output_text(&joined));
    }
    // The three nodes in the original file hold at most nine shards of a stripe.
    let nodes = hosts.start_ready("node", &[1, 2, 3, 4, 5]);
    let first_disk = root.join("1/disk-1");
    wait_until(
        "a disk knows the new nodes while the replicas are the initial ones",
        || topology_of(&first_disk, CLUSTER).is_some_and(|topology| topology.nodes.len() == 5),
    );
    drop(metas.remove(1));
    let joined = hosts.join(6, &["--replace", "host-2"]);
    assert!(joined.status.success(), "{}", output_text(&joined));
    // With `replace_lost`, the new replica starts under the next free id, 7, which no file names.
    metas.extend(hosts.start_ready("meta", &[6]));
    let (gateway, client) = hosts.start_serving();
    block_on(eventually(async || client.put("old", body(3)).await));
    hosts.admin_ok(&["backup-metadata"]);
    let disks: Vec<PathBuf> = (1..=5)
        .map(|host| {
            if host <= 3 {
                root.join(host.to_string())
            } else {
                hosts.config_dir(host)
            }
        })
        .flat_map(|parent| ["disk-1", "disk-2"].map(|disk| parent.join(disk)))
        .collect();
    wait_until("all disks have the new topology", || {
        let mut stored = disks.iter().map(|disk| topology_of(disk, CLUSTER));
        stored.all(|topology| {
            topology.is_some_and(|topology| {
                topology.nodes.len() == 5 && topology.replicas.keys().eq(&[1, 3, 7])
            })
        })
    });

    // Only the replica that the file does not name survives. It has newer data than any backup.
    drop((gateway, nodes, metas.drain(..2)));
    for lost in ["meta-1", "meta-2", "meta-3"] {
        fs::remove_dir_all(root.join(lost)).expect("removed");
    }
    fs::remove_file(root.join("metadata-replicas")).expect("removed");
    let (disk_paths, output_dir) = (
        disks
            .iter()
            .map(|disk| disk.display().to_string())
            .collect::<Vec<_>>(),
        root.join("built"),
    );
    let restore = ["restore-metadata", "--host", "host-1"];
    hosts.admin_ok(
        &[
            &restore[..],
            &[
                "--targets",
                &disk_paths.join(","),
                "--into",
                &output_dir.display().to_string(),
            ],
        ]
        .concat(),
    );
    assert_eq!(
        [1, 2, 3, 7].map(|id| output_dir.join(format!("replica-{id}")).exists()),
        [true, false, true, true]
    );

    let _nodes = [1, 2, 3, 4, 5].map(|host| hosts.start_probed("node", host));
    (1..=5).for_each(|host| hosts.wait_for("node", host, "serves only its metadata backups"));
    assert_eq!(
        readiness("node", 1),
        Some(503),
        "the node listens, but only to serve the restore"
    );
    let (succeeded, text) = hosts.admin(&restore);
    assert!(
        !succeeded && text.contains("replica 7 is responding"),
        "{text}"
    );

    metas.clear();
    fs::remove_dir_all(hosts.config_dir(6).join("meta")).expect("removed");
    let listed =
        hosts.admin_ok(&[&restore[..], &["--list", "--nodes", "127.79.0.5:9201"]].concat());
    assert!(
        listed.contains("whole") && !listed.contains("skipped:"),
        "one node is enough: {listed}"
    );
    let text = hosts.admin_ok(&restore);
    assert!(
        text.contains("3 at 127.79.0.3:9101, 7 at 127.79.0.6:9101") && !text.contains("2 at"),
        "{text}"
    );
    assert!(text.contains("; 0 of them cannot be read"), "{text}");
    metas.extend(hosts.start_ready("meta", &[1]));
    metas.extend(hosts.start_ready("meta", &[3]));
    metas.extend(hosts.start_ready("meta", &[6]));
    wait_until("three replicas vote", || {
        let status = hosts
            .command(&["status"])
            .output()
            .expect("failed to run the command");
        let text = output_text(&status);
        text.lines()
            .filter(|line| line.contains("meta-") && line.contains("3 of 3"))
            .count()
            == 3
            && !text.contains("no response")
    });
    let _gateway = hosts.start("gateway", 3, TIMEOUT_SCALE);
    hosts.wait_for("gateway", 3, "tenfour: ready");
    assert_eq!(
        block_on(eventually(async || client.get_bytes("old", None).await)),
        body(3)
    );
}

#[test]
fn join_rejects_unmounted_mount_points() {
    let hosts = Hosts::new();
    let _metas = hosts.start_ready("meta", &[1, 2, 3]);
    let mnt = hosts.test_dir.path().join("mnt");
    fs::create_dir_all(mnt.join("disk-1")).expect("a mount point");
    let disks = format!("{}/disk-{{1...2}}/tenfour", mnt.display());
    let rejected = hosts.join(4, &["--disks", &disks]);
    assert!(
        !rejected.status.success() && output_text(&rejected).contains("no disk is mounted"),
        "{}",
        output_text(&rejected)
    );
    assert!(!mnt.join("disk-1/tenfour").exists() && !mnt.join("disk-2").exists());
    assert!(!hosts.config_dir(4).join("cluster.toml").exists());

    for disk in ["disk-1", "disk-2"] {
        fs::create_dir_all(mnt.join(disk).join("tenfour")).expect("created on purpose");
    }
    let joined = hosts.join(5, &["--disks", &disks]);
    assert!(
        output_text(&joined).contains("host-5 is host 4 of"),
        "the rejected host took no id: {}",
        output_text(&joined)
    );
}

#[test]
fn restarted_processes_are_ready_only_when_caught_up() {
    let hosts = Hosts::new();
    let mut metas = hosts.start_ready("meta", &[1, 2, 3]);
    let joined = hosts.join(
        4,
        &[
            "--disks",
            &format!("{}/disk-{{1...2}}", hosts.config_dir(4).display()),
        ],
    );
    assert!(joined.status.success(), "{}", output_text(&joined));
    let mut nodes = hosts.start_ready("node", &[1, 2, 3, 4]);
    let (_gateway, client) = hosts.start_serving();

    drop((nodes.pop(), metas.pop()));
    for key in 6..12 {
        block_on(eventually(async || {
            client.put(&key.to_string(), body(key)).await
        }));
    }
    metas.extend(hosts.start_ready("meta", &[3]));
    nodes.extend(hosts.start_ready("node", &[4]));
    // A rolling restart now stops the next node and replica.
    drop((nodes.remove(0), metas.remove(0)));
    for key in 6..12 {
        assert_eq!(
            block_on(eventually(async || client
                .get_bytes(&key.to_string(), None)
                .await)),
            body(key)
        );
    }

    drop(metas.remove(0));
    wait_until("a replica without a leader is not ready", || {
        readiness("meta", 3) == Some(503)
    });
}

#[test]
fn moved_directory_starts_and_decrypts() {
    let (first, staging_dir) = (
        TestDirectory::new(),
        tempfile::tempdir().expect("a temporary directory"),
    );
    let cluster = TestCluster::start(&first, 1, &["--nodes", "1", "--encrypt"]);
    let client = cluster.client(0, "kept");
    block_on(async {
        eventually(async || client.create_bucket().await).await;
        eventually(async || client.put("secret", body(2)).await).await;
    });
    cluster.stop();
    fs::rename(first.path().join("data"), staging_dir.path().join("data")).expect("moved");
    drop(first);

    let second = TestDirectory::new();
    fs::rename(staging_dir.path().join("data"), second.path().join("data")).expect("moved");
    let cluster = TestCluster::start(&second, 1, &[]);
    let client = cluster.client(0, "kept");
    assert_eq!(
        block_on(eventually(async || client.get_bytes("secret", None).await)),
        body(2)
    );
}
