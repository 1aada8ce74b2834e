//! Tests that a disk that went back in time is refilled, and that a node's clone is rejected.

use super::{status, test_objects, wait_for_log_text, wait_for_status};
use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port, send_signal, tenfour_binary,
};
use std::path::Path;
use std::process::Command;
use tenfour_daemon::config::{self, NodeFile};

fn copy_dir(source: &Path, destination: &Path) {
    let mut command = Command::new("cp");
    let exit_status = command.arg("-a").arg(source).arg(destination).status();
    assert!(exit_status.expect("failed to run cp").success());
}

fn succeeds(cluster: &TestCluster, args: &[&str]) -> bool {
    let mut command = Command::new(tenfour_binary());
    command.args(args).arg("--data").arg(&cluster.data_dir);
    let output = command.output().expect("failed to run tenfour");
    output.status.success()
}

#[test]
fn rolled_back_disk_counts_as_lost_until_refilled_and_clone_is_rejected() {
    let temp_dir = TestDirectory::new();
    let start = || TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    let cluster = start();
    let config_path = cluster.data_dir.join("node-03/config.toml");
    let mut clone_config: NodeFile = config::read_toml_file(&config_path).expect("configuration");
    let disk_dir = clone_config.disks[0].dir.clone();
    let snapshot_dir = temp_dir.path().join("snapshot");
    let clone_dir = temp_dir.path().join("clone");
    send_signal(&cluster.node_pids(&[3]), "-STOP");
    copy_dir(&disk_dir, &snapshot_dir);
    copy_dir(&disk_dir, &clone_dir);
    send_signal(&cluster.node_pids(&[3]), "-CONT");
    wait_for_status(&cluster, "all nodes are up", |_| {
        succeeds(&cluster, &["status", "--check", "1"])
    });
    let objects = &test_objects()[..6];
    block_on(async {
        let client = cluster.client(0, "rolled-back");
        client.create_bucket().await.expect("bucket");
        for (key, pattern) in objects {
            client.put(key, *pattern).await.expect(key);
        }
    });
    assert!(succeeds(&cluster, &["job", "pause", "repair"]));
    cluster.stop();
    std::fs::remove_dir_all(&disk_dir).expect("failed to remove the disk");
    std::fs::rename(&snapshot_dir, &disk_dir).expect("failed to restore the snapshot");

    let cluster = start();
    assert!(!succeeds(&cluster, &["status", "--check", "1"]));
    let report = status(&cluster).to_string();
    assert!(report.contains("went back in time"), "{report}");

    clone_config.disks[0].dir = clone_dir;
    clone_config.listen = vec![format!("127.0.0.1:{}", first_free_port(1))];
    let clone_config_path = temp_dir.path().join("clone.toml");
    config::write_private_toml(&clone_config_path, &clone_config).expect("configuration");
    let log_path = temp_dir.path().join("clone.log");
    let log_file = std::fs::File::create(&log_path).expect("log");
    let mut command = Command::new(tenfour_binary());
    command.args(["node", "--config"]).arg(&clone_config_path);
    let _clone = ChildGuard(command.stderr(log_file).spawn().expect("clone"));

    assert!(succeeds(&cluster, &["job", "resume", "repair"]));
    wait_for_log_text(&log_path, "another process is serving node 3");
    wait_for_status(&cluster, "the clone is reported", |status| {
        status.to_string().contains("second copy of node n3")
    });
    wait_for_status(&cluster, "the disk is refilled", |_| {
        succeeds(&cluster, &["status", "--check", "1"])
    });
    let paused_pids = cluster.node_pids(&[1]);
    send_signal(&paused_pids, "-STOP");
    block_on(async {
        let client = cluster.client(0, "rolled-back");
        for (key, pattern) in objects {
            client.get_compare(key, pattern).await.expect(key);
        }
    });
    send_signal(&paused_pids, "-CONT");
}
