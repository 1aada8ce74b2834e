//! Tests that the metrics and `tenfour status` agree on a cluster's health. Covers the text output,
//! `--json` and `--check-disks`. The cluster has one node with five disks, and is checked before
//! and after it loses a disk.

use super::{disk_section, is_fully_redundant, wait_for_status};
use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, http_get, retry_until_success, tenfour_binary,
};
use serde_json::json;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_daemon::config::{self, NodeFile};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_types::DiskId;

/// Polls until the output contains every string in `expected_texts`. Polling is needed because a
/// busy machine may delay a heartbeat.
#[track_caller]
fn wait_for_output_containing(expected_texts: &[&str], read_output: impl Fn() -> String) {
    let started_at = Instant::now();
    loop {
        let text = read_output();
        if expected_texts
            .iter()
            .all(|expected_text| text.contains(expected_text))
        {
            return;
        }
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "expected {expected_texts:?} in {text}"
        );
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
fn unmounted_disk_is_reported_before_and_after_rebuild() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    let run_tenfour = |arguments: &[&str]| {
        let output = Command::new(tenfour_binary())
            .args(arguments)
            .arg("--data")
            .arg(&cluster.data_dir)
            .output();
        String::from_utf8_lossy(&output.expect("failed to run the command").stdout).into_owned()
    };
    // `tenfour up` gives each node only one disk. To get a node with five disks, configure a second
    // node here, and move all data to it by draining node 1.
    let mount_point_of = |disk_id: u32| temp_dir.path().join(format!("disk-{disk_id}"));
    let mut node_config: NodeFile =
        config::read_toml_file(&cluster.data_dir.join("node-01/config.toml"))
            .expect("failed to read the node's configuration file");
    (node_config.id, node_config.listen) = (
        2,
        vec![format!("127.0.0.1:{}", crate::common::first_free_port(1))],
    );
    node_config.disks = (21..=25)
        .map(|disk_id| disk_section(disk_id, &mount_point_of(disk_id), 256 << 20))
        .collect();
    (21..=25).for_each(|disk_id| {
        std::fs::create_dir(mount_point_of(disk_id))
            .expect("failed to create the disk's mount point");
    });
    let node_config_path = temp_dir.path().join("node.toml");
    config::write_private_toml(&node_config_path, &node_config)
        .expect("failed to write the node's configuration");
    let start_node = || {
        let mut command = Command::new(tenfour_binary());
        command
            .arg("node")
            .arg("--config")
            .arg(&node_config_path)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        ChildGuard(command.spawn().expect("failed to start the node"))
    };
    let node = start_node();
    wait_for_status(&cluster, "node 2 registers", |status| {
        status["waiting"] == json!([2])
    });
    run_tenfour(&["admin", "node", "add", "2"]);
    run_tenfour(&["admin", "rebalance", "--slots", "1024"]);
    run_tenfour(&["admin", "node", "drain", "1", "--force"]);
    wait_for_status(&cluster, "node 1 is empty", |status| {
        is_fully_redundant(status) && status["nodes"][0]["state"] == "empty"
    });
    let client = cluster.client(0, "health");
    let content = Pattern::new(1, 1 << 20);
    block_on(async {
        retry_until_success(async || client.create_bucket().await).await;
        retry_until_success(async || client.put("object", content).await).await;
    });

    let (_exporter, exporter_address) = cluster.start_exporter();
    let assert_all_outputs_report =
        |expected_state: &str,
         expected_health_metric: u8,
         tolerated_disk_losses: usize,
         offline_disk_count: usize| {
            let status = wait_for_status(&cluster, expected_state, |status| {
                status["health"]["state"] == expected_state
                    && status["disks_that_may_be_lost"] == tolerated_disk_losses
                    && status["disks_out"].as_array().map(Vec::len) == Some(offline_disk_count)
            });
            wait_for_output_containing(
                &[
                    &format!("health: {expected_state}: "),
                    &format!("\ndisks out: {offline_disk_count}; "),
                ],
                || run_tenfour(&["status"]),
            );
            let expected_prefix = if tolerated_disk_losses > 0 {
                "OK: "
            } else {
                "FAILED: "
            };
            wait_for_output_containing(
                &[
                    expected_prefix,
                    &match tolerated_disk_losses {
                        0 => " no more disk failures".to_owned(),
                        count => format!(" {count} more disk failure"),
                    },
                ],
                || run_tenfour(&["status", "--check-disks", "1"]),
            );
            let expected_metrics = [
                format!("tenfour_health_state {expected_health_metric}.0"),
                format!("tenfour_disks_that_may_be_lost {tolerated_disk_losses}.0"),
            ];
            wait_for_output_containing(&[&expected_metrics[0], &expected_metrics[1]], || {
                http_get(&exporter_address, "/metrics")
            });
            status
        };
    assert_all_outputs_report("ok", 0, 1, 0);

    drop(node);
    std::fs::rename(mount_point_of(21), temp_dir.path().join("unmounted"))
        .expect("failed to move the disk directory away");
    let _node = start_node();
    let degraded_status = assert_all_outputs_report("critical", 2, 0, 1);
    assert!(
        degraded_status["stripes_below_full_width"].as_u64() > Some(0),
        "{degraded_status:#}"
    );
    assert_eq!(degraded_status["groups_at_full_width"], 0);

    // Mark the disk as lost now, instead of waiting ten minutes for the node to do so.
    block_on(async {
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        let result = metadata
            .cluster_command(ClusterCommand::PoisonDisk { disk: DiskId(21) })
            .await;
        result
            .expect("the metadata service should respond")
            .expect("the disk should be marked as lost");
    });
    wait_for_status(
        &cluster,
        "the lost disk's shards are rebuilt",
        is_fully_redundant,
    );
    assert_all_outputs_report("warning", 1, 1, 1);
}
