//! Tests that the status text, JSON, check and metrics agree on the health of one host with five
//! disks, before and after a disk is lost.

use super::{is_full_width, target, wait_until};
use crate::common::{Process, TestCluster, TestDirectory, block_on, eventually, http_get, program};
use serde_json::json;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_daemon::config::{self, NodeFile};
use tenfour_daemon::connect::{cluster_section_of, connect};
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_types::TargetId;

/// Polls until the output contains all `expected` strings, since a busy machine may delay a
/// heartbeat.
#[track_caller]
fn eventually_contains(expected: &[&str], output: impl Fn() -> String) {
    let start = Instant::now();
    loop {
        let text = output();
        if expected.iter().all(|part| text.contains(part)) {
            return;
        }
        assert!(
            start.elapsed() < Duration::from_secs(60),
            "expected {expected:?} in {text}"
        );
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
fn unmounted_disk_is_reported_before_and_after_rebuild() {
    let temp_dir = TestDirectory::new();
    let up = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    let run = |arguments: &[&str]| {
        let output = Command::new(program())
            .args(arguments)
            .arg("--data")
            .arg(&up.dir)
            .output();
        String::from_utf8_lossy(&output.expect("failed to run the command").stdout).into_owned()
    };
    // `up` gives each node one disk, so drain node 1 onto a five-disk node that this test
    // configures.
    let disk = |id: u32| temp_dir.path().join(format!("disk-{id}"));
    let mut file: NodeFile =
        config::read(&up.dir.join("node-01/config.toml")).expect("a node configuration file");
    (file.id, file.listen) = (
        2,
        vec![format!("127.0.0.1:{}", crate::common::free_ports(1))],
    );
    file.targets = (21..=25)
        .map(|id| target(id, &disk(id), 256 << 20))
        .collect();
    (21..=25).for_each(|id| std::fs::create_dir(disk(id)).expect("a mount point"));
    let node_file = temp_dir.path().join("node.toml");
    config::write_private(&node_file, &file).expect("its file");
    let start_node = || {
        let mut node = Command::new(program());
        node.arg("node")
            .arg("--config")
            .arg(&node_file)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Process(node.spawn().expect("failed to start"))
    };
    let node = start_node();
    wait_until(&up, "node 2 registers", |status| {
        status["waiting"] == json!([2])
    });
    run(&["admin", "node", "add", "2"]);
    run(&["admin", "rebalance", "--slots", "1024"]);
    run(&["admin", "node", "drain", "1", "--force"]);
    wait_until(&up, "node 1 is empty", |status| {
        is_full_width(status) && status["nodes"][0]["state"] == "empty"
    });
    let (client, body) = (up.client(0, "health"), Pattern::new(1, 1 << 20));
    block_on(async {
        eventually(async || client.create_bucket().await).await;
        eventually(async || client.put("object", body).await).await;
    });

    let mut exporter = Command::new(program());
    exporter
        .args(["exporter", "--listen", "127.0.0.1:0", "--data"])
        .arg(&up.dir)
        .stdout(Stdio::piped());
    let mut exporter = Process(exporter.spawn().expect("failed to start"));
    let mut lines = BufReader::new(exporter.0.stdout.take().expect("piped")).lines();
    let url = lines.next().expect("a line").expect("text");
    let address = url.split('/').nth(2).expect("an address");
    let assert_all_outputs_report = |state: &str, gauge: u8, disks: usize, out: usize| {
        let status = wait_until(&up, state, |status| {
            status["health"]["state"] == state
                && status["disks_that_may_be_lost"] == disks
                && status["disks_out"].as_array().map(Vec::len) == Some(out)
        });
        eventually_contains(
            &[
                &format!("\nhealth: {state}: "),
                &format!("\ndisks out: {out}; "),
            ],
            || run(&["status"]),
        );
        let verdict = if disks > 0 { "OK: " } else { "FAILED: " };
        eventually_contains(&[verdict, &format!(" {disks} more disks")], || {
            run(&["status", "--check-disks", "1"])
        });
        let metrics = [
            format!("tenfour_health_state {gauge}.0"),
            format!("tenfour_disks_that_may_be_lost {disks}.0"),
        ];
        eventually_contains(&[&metrics[0], &metrics[1]], || {
            http_get(address, "/metrics")
        });
        status
    };
    assert_all_outputs_report("ok", 0, 1, 0);

    drop(node);
    std::fs::rename(disk(21), temp_dir.path().join("unmounted")).expect("unmounted");
    let _node = start_node();
    let degraded = assert_all_outputs_report("critical", 2, 0, 1);
    assert!(
        degraded["stripes_below_full_width"].as_u64() > Some(0),
        "{degraded:#}"
    );
    assert_eq!(degraded["groups_at_full_width"], 0);

    // Mark the disk as lost now, as the node would after ten minutes.
    block_on(async {
        let metadata = connect(&cluster_section_of(&up.dir).expect("its plan"))
            .await
            .expect("metadata");
        let result = metadata
            .cluster(ClusterCommand::PoisonTarget {
                target: TargetId(21),
            })
            .await;
        result.expect("metadata").expect("accepted");
    });
    wait_until(&up, "rebuilt", is_full_width);
    assert_all_outputs_report("warning", 1, 1, 1);
}
