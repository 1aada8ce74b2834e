//! Tests what operators see and may do after partial failures. `tenfour-chaos partial` covers those
//! that need network namespaces.

use crate::common::{
    TestCluster, TestDirectory, block_on, retry_until_success, send_signal, tenfour_binary,
};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::Pattern;

/// Returns whether the command succeeded, and its output.
pub fn run_tenfour(cluster: &TestCluster, arguments: &str) -> (bool, String) {
    let output = Command::new(tenfour_binary())
        .args(arguments.split(' '))
        .arg("--data")
        .arg(&cluster.data_dir)
        .stdin(Stdio::null())
        .output()
        .expect("failed to run the command");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

fn wait_until_down(cluster: &TestCluster, node_number: usize) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let (_, text) = run_tenfour(cluster, "status --json");
        let status: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        if status["nodes"][node_number - 1]["state"] == "DOWN" {
            return;
        }
        assert!(Instant::now() < deadline, "{text}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The placement groups survive the loss of two of these nodes. Objects that were stored on three
/// nodes do not.
#[test]
fn forced_removal_is_rejected_if_misplaced_stripes_depend_on_the_node() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "7"]);
    let client = cluster.client(0, "kept");
    let absent_pids = cluster.node_pids(&[4, 5, 6, 7]);
    block_on(client.create_bucket()).unwrap();
    send_signal(&absent_pids, "-STOP");
    (4..=7).for_each(|node_number| wait_until_down(&cluster, node_number));
    block_on(retry_until_success(async || {
        client.put("key", Pattern::new(1, 8 << 20)).await
    }));
    let holder_pids = cluster.node_pids(&[1, 2]);
    send_signal(&holder_pids, "-STOP");
    send_signal(&absent_pids, "-CONT");
    wait_until_down(&cluster, 1);
    wait_until_down(&cluster, 2);
    let deadline = Instant::now() + Duration::from_secs(60);
    while run_tenfour(&cluster, "admin node list")
        .1
        .matches("DOWN")
        .count()
        > 2
    {
        assert!(Instant::now() < deadline, "the nodes did not return");
        std::thread::sleep(Duration::from_millis(200));
    }
    let (is_removed, text) = run_tenfour(&cluster, "admin node remove 1 --force");
    send_signal(&holder_pids, "-CONT");
    assert!(!is_removed && text.contains("--accept-loss"), "{text}");
}
