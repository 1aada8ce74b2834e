//! Tests metadata restores in clusters whose configuration file does not list the hosts that joined
//! later. Also tests that a restarted process reports readiness only once it has caught up.

use super::{ThreeHostCluster, object_body, output_text};
use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, http_get, retry_until_success, tenfour_binary,
};
use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tenfour_client::S3;
use tenfour_node::store::read_topology_from_dir;
use tenfour_types::ClusterId;

const CLUSTER_ID: ClusterId = ClusterId([0x7d; 16]);
/// The `timeout_scale` option of all processes, which multiplies their timeouts.
const TIMEOUT_SCALE: &str = "1.0";

fn wait_until(awaited_state: &str, is_done: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !is_done() {
        assert!(
            started_at.elapsed() < Duration::from_secs(120),
            "timed out waiting until {awaited_state}"
        );
        sleep(Duration::from_millis(100));
    }
}

fn readiness_probe_address(role: &str, host_id: u32) -> String {
    format!(
        "127.79.0.{host_id}:{}",
        if role == "meta" { 9102 } else { 9202 }
    )
}

/// Returns the HTTP status of `/-/ready`, or `None` if the process is not listening.
fn readiness_status(role: &str, host_id: u32) -> Option<u16> {
    let address = readiness_probe_address(role, host_id);
    TcpStream::connect(&address).ok()?;
    http_get(&address, "/-/ready")
        .split(' ')
        .nth(1)?
        .parse()
        .ok()
}

fn wait_until_ready(role: &str, host_id: u32) {
    wait_until(&format!("{role} {host_id} is ready"), || {
        readiness_status(role, host_id) == Some(200)
    });
}

impl ThreeHostCluster {
    /// Returns a host's configuration directory. Hosts 1 to 3 share the test directory. Each host
    /// that joined later has its own subdirectory.
    fn config_dir(&self, host_id: u32) -> PathBuf {
        if host_id <= 3 {
            self.test_dir.path().to_owned()
        } else {
            self.test_dir.path().join(format!("etc-{host_id}"))
        }
    }

    fn start_with_readiness_probe(&self, role: &str, host_id: u32) -> ChildGuard {
        let mut command = Command::new(tenfour_binary());
        command
            .args([role, "--config"])
            .arg(self.config_dir(host_id).join("cluster.toml"))
            .stdin(Stdio::null());
        command.env(
            format!("TENFOUR__{}__READY_LISTEN", role.to_uppercase()),
            readiness_probe_address(role, host_id),
        );
        command.env("TENFOUR__META__REPLACE_LOST", "true");
        self.spawn_with_log_file(command, role, host_id, TIMEOUT_SCALE)
    }

    fn start_and_wait_until_ready(&self, role: &str, host_ids: &[u32]) -> Vec<ChildGuard> {
        let processes = host_ids
            .iter()
            .map(|host_id| self.start_with_readiness_probe(role, *host_id))
            .collect();
        host_ids
            .iter()
            .for_each(|host_id| wait_until_ready(role, *host_id));
        processes
    }

    fn run_join_command(&self, host_id: u32, extra_args: &[&str]) -> Output {
        let token_output = self
            .tenfour_command(&["admin", "token", "create", "--roles", "meta,node"])
            .output()
            .expect("failed to run the command");
        let mut command = Command::new(tenfour_binary());
        command.args([
            "join",
            "127.79.0.1",
            "--host",
            &format!("host-{host_id}"),
            "--address",
            &format!("127.79.0.{host_id}"),
        ]);
        command
            .arg("--into")
            .arg(self.config_dir(host_id))
            .args(extra_args);
        command
            .env(
                "TENFOUR_TOKEN",
                String::from_utf8_lossy(&token_output.stdout).trim(),
            )
            .output()
            .expect("failed to run the command")
    }

    fn run_admin_expecting_success(&self, admin_args: &[&str]) -> String {
        let (succeeded, admin_output) = self.try_run_admin(admin_args);
        assert!(succeeded, "{admin_args:?}: {admin_output}");
        admin_output
    }

    /// Creates the placement groups, starts a gateway and creates the bucket `kept`. Returns the
    /// gateway and a client for that bucket.
    fn start_gateway_with_bucket(&self) -> (ChildGuard, S3) {
        self.run_admin_expecting_success(&["lay-groups"]);
        let gateway = self.start_process("gateway", 3, TIMEOUT_SCALE);
        self.wait_for_log_text("gateway", 3, "tenfour: ready");
        let client = S3::new(
            "http://127.79.0.3:9000",
            "us-east-1",
            "kept",
            "root",
            "a-secret-of-root",
        )
        .expect("a client");
        block_on(retry_until_success(async || client.create_bucket().await));
        (gateway, client)
    }
}

#[test]
fn restore_discovers_hosts_missing_from_config_file() {
    let hosts = ThreeHostCluster::new();
    let root_dir = hosts.test_dir.path();
    let mut replica_processes = hosts.start_and_wait_until_ready("meta", &[1, 2, 3]);
    for host_id in [4, 5] {
        let join_output = hosts.run_join_command(
            host_id,
            &[
                "--disks",
                &format!("{}/disk-{{1...2}}", hosts.config_dir(host_id).display()),
            ],
        );
        assert!(
            join_output.status.success(),
            "{}",
            output_text(&join_output)
        );
    }
    // Reading a stripe takes ten shards, but the three nodes in the original configuration file
    // hold at most nine. A restore therefore also needs the nodes that joined later.
    let node_processes = hosts.start_and_wait_until_ready("node", &[1, 2, 3, 4, 5]);
    let first_disk_dir = root_dir.join("1/disk-1");
    wait_until(
        "the topology saved on the first disk lists all five nodes",
        || {
            read_topology_from_dir(&first_disk_dir, CLUSTER_ID)
                .is_some_and(|topology| topology.nodes.len() == 5)
        },
    );
    drop(replica_processes.remove(1));
    let join_output = hosts.run_join_command(6, &["--replace", "host-2"]);
    assert!(
        join_output.status.success(),
        "{}",
        output_text(&join_output)
    );
    // Host 6 replaces host 2. Because the `replace_lost` option is set, its metadata replica takes
    // the next free replica id, which is 7. That id appears in no configuration file.
    replica_processes.extend(hosts.start_and_wait_until_ready("meta", &[6]));
    let (gateway, client) = hosts.start_gateway_with_bucket();
    block_on(retry_until_success(async || {
        client.put("old", object_body(3)).await
    }));
    hosts.run_admin_expecting_success(&["backup-metadata"]);
    let disk_dirs: Vec<PathBuf> = (1..=5)
        .map(|host_id| {
            if host_id <= 3 {
                root_dir.join(host_id.to_string())
            } else {
                hosts.config_dir(host_id)
            }
        })
        .flat_map(|parent| ["disk-1", "disk-2"].map(|disk_name| parent.join(disk_name)))
        .collect();
    wait_until("the topology saved on every disk lists replica 7", || {
        let mut topologies = disk_dirs
            .iter()
            .map(|disk_dir| read_topology_from_dir(disk_dir, CLUSTER_ID));
        topologies.all(|topology| {
            topology.is_some_and(|topology| {
                topology.nodes.len() == 5 && topology.replicas.keys().eq(&[1, 3, 7])
            })
        })
    });

    // Lose all replicas except replica 7, which the configuration file does not list. Replica 7 has
    // newer data than any backup. While it is running, a restore may write to a separate directory
    // (`--into`), but not to the replicas' own directories.
    drop((gateway, node_processes, replica_processes.drain(..2)));
    for lost_dir in ["meta-1", "meta-2", "meta-3"] {
        fs::remove_dir_all(root_dir.join(lost_dir))
            .expect("failed to remove the replica's directory");
    }
    fs::remove_file(root_dir.join("metadata-replicas"))
        .expect("failed to remove the cached replica list");
    let disk_paths = disk_dirs
        .iter()
        .map(|disk_dir| disk_dir.display().to_string())
        .collect::<Vec<_>>();
    let output_dir = root_dir.join("built");
    let restore_args = ["restore-metadata", "--host", "host-1"];
    hosts.run_admin_expecting_success(
        &[
            &restore_args[..],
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

    let _nodes = [1, 2, 3, 4, 5].map(|host_id| hosts.start_with_readiness_probe("node", host_id));
    (1..=5)
        .for_each(|host_id| hosts.wait_for_log_text("node", host_id, "only the metadata backups"));
    assert_eq!(
        readiness_status("node", 1),
        Some(503),
        "a node that serves only backups should not report ready"
    );
    let (succeeded, admin_output) = hosts.try_run_admin(&restore_args);
    assert!(
        !succeeded && admin_output.contains("replica 7 is responding"),
        "{admin_output}"
    );

    replica_processes.clear();
    fs::remove_dir_all(hosts.config_dir(6).join("meta"))
        .expect("failed to remove the replica's directory");
    let list_output = hosts.run_admin_expecting_success(
        &[&restore_args[..], &["--list", "--nodes", "127.79.0.5:9201"]].concat(),
    );
    assert!(
        list_output.contains("whole") && !list_output.contains("skipped:"),
        "one node's address should be enough to find the backup: {list_output}"
    );
    let restore_output = hosts.run_admin_expecting_success(&restore_args);
    assert!(
        restore_output.contains("3 at 127.79.0.3:9101, 7 at 127.79.0.6:9101")
            && !restore_output.contains("2 at"),
        "{restore_output}"
    );
    assert!(
        restore_output.contains("; 0 of them cannot be read"),
        "{restore_output}"
    );
    replica_processes.extend(hosts.start_and_wait_until_ready("meta", &[1]));
    replica_processes.extend(hosts.start_and_wait_until_ready("meta", &[3]));
    replica_processes.extend(hosts.start_and_wait_until_ready("meta", &[6]));
    wait_until("every metadata group has three voters", || {
        let status_output = hosts
            .tenfour_command(&["status"])
            .output()
            .expect("failed to run the command");
        let status_text = output_text(&status_output);
        status_text
            .lines()
            .filter(|line| line.contains("meta-") && line.contains("3 of 3"))
            .count()
            == 3
            && !status_text.contains("no response")
    });
    let _gateway = hosts.start_process("gateway", 3, TIMEOUT_SCALE);
    hosts.wait_for_log_text("gateway", 3, "tenfour: ready");
    assert_eq!(
        block_on(retry_until_success(async || client
            .get_bytes("old", None)
            .await)),
        object_body(3)
    );
}

#[test]
fn join_rejects_unmounted_mount_points() {
    let hosts = ThreeHostCluster::new();
    let _replicas = hosts.start_and_wait_until_ready("meta", &[1, 2, 3]);
    let mount_dir = hosts.test_dir.path().join("mnt");
    fs::create_dir_all(mount_dir.join("disk-1")).expect("failed to create the mount point");
    let disk_pattern = format!("{}/disk-{{1...2}}/tenfour", mount_dir.display());
    let failed_output = hosts.run_join_command(4, &["--disks", &disk_pattern]);
    assert!(
        !failed_output.status.success()
            && output_text(&failed_output).contains("no disk is mounted"),
        "{}",
        output_text(&failed_output)
    );
    assert!(!mount_dir.join("disk-1/tenfour").exists() && !mount_dir.join("disk-2").exists());
    assert!(!hosts.config_dir(4).join("cluster.toml").exists());

    for disk_name in ["disk-1", "disk-2"] {
        fs::create_dir_all(mount_dir.join(disk_name).join("tenfour"))
            .expect("failed to create the disk directory");
    }
    let join_output = hosts.run_join_command(5, &["--disks", &disk_pattern]);
    assert!(
        output_text(&join_output).contains("host-5 is host 4 of"),
        "the rejected host should not have used up an id: {}",
        output_text(&join_output)
    );
}

#[test]
fn restarted_processes_report_ready_only_when_caught_up() {
    let hosts = ThreeHostCluster::new();
    let mut replica_processes = hosts.start_and_wait_until_ready("meta", &[1, 2, 3]);
    let join_output = hosts.run_join_command(
        4,
        &[
            "--disks",
            &format!("{}/disk-{{1...2}}", hosts.config_dir(4).display()),
        ],
    );
    assert!(
        join_output.status.success(),
        "{}",
        output_text(&join_output)
    );
    let mut node_processes = hosts.start_and_wait_until_ready("node", &[1, 2, 3, 4]);
    let (_gateway, client) = hosts.start_gateway_with_bucket();

    drop((node_processes.pop(), replica_processes.pop()));
    for object_number in 6..12 {
        block_on(retry_until_success(async || {
            client
                .put(&object_number.to_string(), object_body(object_number))
                .await
        }));
    }
    replica_processes.extend(hosts.start_and_wait_until_ready("meta", &[3]));
    node_processes.extend(hosts.start_and_wait_until_ready("node", &[4]));
    // Stop another node and another replica, as a rolling restart would. Reads now succeed only if
    // the two restarted processes have caught up.
    drop((node_processes.remove(0), replica_processes.remove(0)));
    for object_number in 6..12 {
        assert_eq!(
            block_on(retry_until_success(async || client
                .get_bytes(&object_number.to_string(), None)
                .await)),
            object_body(object_number)
        );
    }

    drop(replica_processes.remove(0));
    wait_until("a replica without a leader is not ready", || {
        readiness_status("meta", 3) == Some(503)
    });
}

#[test]
fn cluster_starts_and_decrypts_after_its_directory_is_moved() {
    let first_dir = TestDirectory::new();
    let staging_dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = TestCluster::start(&first_dir, 1, &["--nodes", "1", "--encrypt"]);
    let client = cluster.client(0, "kept");
    block_on(async {
        retry_until_success(async || client.create_bucket().await).await;
        retry_until_success(async || client.put("secret", object_body(2)).await).await;
    });
    cluster.stop();
    fs::rename(
        first_dir.path().join("data"),
        staging_dir.path().join("data"),
    )
    .expect("failed to move the data directory");
    drop(first_dir);

    let second_dir = TestDirectory::new();
    fs::rename(
        staging_dir.path().join("data"),
        second_dir.path().join("data"),
    )
    .expect("failed to move the data directory");
    let cluster = TestCluster::start(&second_dir, 1, &[]);
    let client = cluster.client(0, "kept");
    assert_eq!(
        block_on(retry_until_success(async || client
            .get_bytes("secret", None)
            .await)),
        object_body(2)
    );
}
