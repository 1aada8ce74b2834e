//! Tests the transport between gateways and nodes, which `--fabric` selects. Covers how it is
//! chosen, and how it is reported to operators and clients.

use crate::common::{TestCluster, TestDirectory, block_on, find_python_tool, tenfour_binary};
use std::process::Command;
use tenfour_client::Pattern;

fn fetch_transport_header(cluster: &TestCluster, key: &str) -> String {
    let client = cluster.client(0, "moved");
    let response = block_on(async move { client.get(key, None).await.expect("get") });
    response.headers()["x-tenfour-transport"]
        .to_str()
        .expect("text")
        .to_owned()
}

fn put_and_verify(cluster: &TestCluster, key: &str) {
    let client = cluster.client(0, "moved");
    block_on(async {
        // Ignore the error: after a restart, the bucket already exists.
        let _ = client.create_bucket().await;
        client
            .put(key, Pattern::new(4, 200_000))
            .await
            .expect("put");
        client
            .get_compare(key, &Pattern::new(4, 200_000))
            .await
            .expect("the data should match");
    });
}

fn status_json(cluster: &TestCluster) -> serde_json::Value {
    let output = Command::new(tenfour_binary())
        .args(["status", "--json", "--data"])
        .arg(&cluster.data_dir)
        .output();
    serde_json::from_slice(&output.expect("status").stdout).expect("JSON")
}

/// On a single machine, `--fabric auto` selects shared memory. After a restart with `--fabric tcp`,
/// the same cluster uses only TCP.
#[test]
fn transport_used_is_reported() {
    let temp_dir = TestDirectory::new();
    for (fabric, unused_transport) in [("auto", "tcp"), ("tcp", "shm")] {
        let expected_transport = if fabric == "auto" { "shm" } else { fabric };
        let cluster = TestCluster::start(
            &temp_dir,
            1,
            &["--nodes", "3", "--fabric", fabric, "--timeout-scale", "2"],
        );
        put_and_verify(&cluster, "object");
        assert_eq!(
            fetch_transport_header(&cluster, "object"),
            format!("http; fabric={expected_transport}")
        );
        let gateway_counters = &status_json(&cluster)["gateways"];
        let counter_value = |name: String| gateway_counters[name].as_u64().expect("a counter");
        assert!(
            counter_value(format!("{expected_transport}_stored_shards")) >= 12,
            "{gateway_counters}"
        );
        assert!(
            counter_value(format!("{expected_transport}_fetched_bytes")) > 0
                && counter_value("encode_times".to_owned()) > 0,
            "{gateway_counters}"
        );
        assert_eq!(
            counter_value(format!("{unused_transport}_stored_shards")),
            0
        );
        cluster.stop();
    }
}

#[test]
fn unavailable_fabric_is_reported_before_startup() {
    let temp_dir = TestDirectory::new();
    let startup_error_for = |up_args: &[&str]| {
        let data_dir = temp_dir.path().join("never");
        let output = Command::new(tenfour_binary())
            .args(["up", "--data"])
            .arg(&data_dir)
            .args(up_args)
            .output()
            .expect("failed to run tenfour up");
        assert!(
            !output.status.success() && !data_dir.exists(),
            "{up_args:?}"
        );
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(
        startup_error_for(&["--fabric", "infiniband"]).contains("must be auto, verbs, shm or tcp")
    );
    assert!(startup_error_for(&["--timeout-scale", "0"]).contains("between 0.1 and 1000"));
    let stderr = startup_error_for(&["--fabric", "verbs"]);
    assert!(
        stderr.contains("fabric = verbs is unavailable: ") || stderr.contains("--node-addresses"),
        "{stderr}"
    );
}

/// Runs `plain_text.py`, which starts a cluster, stores encrypted objects, and searches for their
/// plaintext. The script captures traffic in its own network namespace, so this test requires root.
#[test]
fn plaintext_is_absent_from_network_disks_logs_and_memory() {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    // The script starts a cluster. A `TestDirectory` holds the lock that allows only one test
    // cluster at a time.
    let _cluster_lock = TestDirectory::new();
    let script_path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/plain_text.py");
    let mut command = Command::new("unshare");
    command
        .args([
            "--net",
            "sh",
            "-c",
            "ip link set lo up && exec \"$0\" \"$@\"",
        ])
        .arg(python);
    let output = command
        .args([script_path, tenfour_binary()])
        .output()
        .expect("failed to run unshare, which is part of util-linux");
    let output_text =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{output_text}");
}
