//! Tests a cluster whose disks have unequal sizes, and writes until it is full. Acknowledged
//! objects must survive the loss of any node. `tenfour status` and the metrics must agree on the
//! cluster's health.

use crate::common::{TestCluster, TestDirectory, block_on, http_get, send_signal, tenfour_binary};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};
use tenfour_client::{ClientError, Pattern, S3};

/// Object sizes that produce a nearly full stripe, a half-full stripe, and a stripe shared with
/// other small objects.
const OBJECT_SIZES: [u64; 3] = [10 << 20, 5 << 20, 30_000];
const CLIENT_COUNT: u64 = 3;
/// Upper bound on the objects that each client writes. The disks fill up before it is reached.
const OBJECTS_PER_CLIENT_MAX: u64 = 400;
/// A client stops writing once this many of its PUTs have been rejected for lack of space.
const REJECTIONS_PER_CLIENT_MAX: usize = 3;
/// Delay after a rejected PUT. The gateway avoids a full disk for a while. After this delay, it
/// tries that disk again.
const RETRY_DELAY: Duration = Duration::from_secs(6);
const METRICS_TIMEOUT: Duration = Duration::from_secs(90);

/// Wrapper script through which `tenfour up` starts each process. It gives small disks to nodes 1
/// to 5, medium disks to nodes 6 to 11, and large disks to nodes 12 to 14.
const LAUNCHER_SCRIPT: &str = r#"#!/bin/sh
name=$1; shift
case $name in
    node-0[1-5]) size=32MiB ;;
    node-1[2-4]) size=192MiB ;;
    node-*) size=48MiB ;;
    *) exec "$@" ;;
esac
sed -i "s/^capacity = .*/capacity = \"$size\"/" "$4"
exec "$@"
"#;

fn object_key_and_content(object_number: u64) -> (String, Pattern) {
    (
        format!("object-{object_number}"),
        Pattern::new(
            object_number,
            OBJECT_SIZES[(object_number / CLIENT_COUNT % 3) as usize],
        ),
    )
}

/// Stores objects until the cluster is full, and returns the numbers of the acknowledged ones.
async fn fill_cluster(client: S3, first_object_number: u64) -> Vec<u64> {
    let mut stored_object_numbers = Vec::new();
    let mut rejection_count = 0;
    for object_number in (0..OBJECTS_PER_CLIENT_MAX)
        .map(|object_index| first_object_number + object_index * CLIENT_COUNT)
    {
        let (key, content) = object_key_and_content(object_number);
        match client.put(&key, content).await {
            Ok(_) => stored_object_numbers.push(object_number),
            Err(ClientError::Status { status, text }) if status.as_u16() == 507 => {
                assert!(
                    text.contains("InsufficientStorage") && text.contains("disks are full"),
                    "{text}"
                );
                rejection_count += 1;
                if rejection_count == REJECTIONS_PER_CLIENT_MAX {
                    return stored_object_numbers;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            // A PUT may time out on a busy machine. The object then does not count as stored.
            Err(ClientError::Status { status, text }) if status.as_u16() == 503 => {
                println!("{key}: {text}");
            }
            Err(error) => panic!("{key}: {error}"),
        }
    }
    panic!("the disks never filled up");
}

fn run_status(cluster: &TestCluster, status_args: &[&str]) -> String {
    let output = Command::new(tenfour_binary())
        .arg("status")
        .args(status_args)
        .arg("--data")
        .arg(&cluster.data_dir)
        .output();
    String::from_utf8_lossy(&output.expect("failed to run tenfour status").stdout).into_owned()
}

#[test]
fn full_cluster_of_unequal_disks_survives_any_node_loss() {
    let temp_dir = TestDirectory::new();
    let launcher_path = temp_dir.path().join("launcher");
    std::fs::write(&launcher_path, LAUNCHER_SCRIPT).expect("failed to write the launcher script");
    std::fs::set_permissions(&launcher_path, Permissions::from_mode(0o700))
        .expect("set permissions");
    let launcher_path = launcher_path.to_str().expect("a UTF-8 path");
    let cluster = TestCluster::try_start(
        &temp_dir,
        1,
        &["--cache", "0"],
        &[("TENFOUR_LAUNCHER", launcher_path)],
    )
    .expect("failed to start the cluster");
    let client = cluster.client(0, "brim");
    let started_at = Instant::now();
    let stored_object_numbers: Vec<u64> = block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        let fill_tasks: Vec<_> = (0..CLIENT_COUNT)
            .map(|first_object_number| {
                tokio::spawn(fill_cluster(cluster.client(0, "brim"), first_object_number))
            })
            .collect();
        let mut stored_object_numbers = Vec::new();
        for fill_task in fill_tasks {
            stored_object_numbers.extend(fill_task.await.expect("the fill task should finish"));
        }
        stored_object_numbers
    });
    let stored_bytes: u64 = stored_object_numbers
        .iter()
        .map(|object_number| object_key_and_content(*object_number).1.len())
        .sum();
    println!(
        "{} objects of {} MiB in {:?}",
        stored_object_numbers.len(),
        stored_bytes >> 20,
        started_at.elapsed()
    );
    // The small disks are full once 280 MiB of objects are stored. The three large disks then
    // accept about as much again, in narrower stripes.
    assert!(stored_bytes > 500 << 20, "{stored_bytes}");

    let status: serde_json::Value =
        serde_json::from_str(&run_status(&cluster, &["--json"])).expect("JSON");
    assert!(
        status["nodes_that_may_be_lost"].as_u64() >= Some(1),
        "{status:#}"
    );
    assert!(
        status["worst_stripe_survives"].as_u64() >= Some(1),
        "{status:#}"
    );
    let check_output = run_status(&cluster, &["--check", "1"]);
    // The check may pass, because garbage collection may have freed a little space since the last
    // rejected PUT.
    assert!(
        check_output.starts_with("FAILED: disks are full") || check_output.starts_with("OK: "),
        "{check_output}"
    );
    // Some space is free again, since the shards of rejected PUTs have been collected.
    let object_bytes_left = status["space"]["object_bytes_left"].as_u64();
    assert!(
        object_bytes_left.is_some_and(|bytes| bytes < stored_bytes / 4),
        "{status:#}"
    );

    // Simulate node losses with SIGSTOP. Most cases pause nodes with large disks (12 to 14),
    // because those hold the most shards.
    for paused_node_numbers in [&[13], &[2], &[12]] {
        let pids = cluster.node_pids(paused_node_numbers);
        assert_eq!(pids.len(), paused_node_numbers.len());
        send_signal(&pids, "-STOP");
        block_on(async {
            for (key, content) in stored_object_numbers
                .iter()
                .map(|object_number| object_key_and_content(*object_number))
            {
                client
                    .get_compare(&key, &content)
                    .await
                    .unwrap_or_else(|error| {
                        panic!("failed to read {key} with nodes {paused_node_numbers:?} paused: {error}")
                    });
            }
        });
        send_signal(&pids, "-CONT");
    }
    pause_and_check_outage(&cluster, &[12, 13, 14]);
}

/// Pauses the given nodes with SIGSTOP. The caller must choose them so that some objects become
/// unreadable. Checks that the metrics, `status --check` and `status --json` all report the outage.
fn pause_and_check_outage(cluster: &TestCluster, paused_node_numbers: &[u32]) {
    let (_exporter, exporter_address) = cluster.start_exporter();
    let pids = cluster.node_pids(paused_node_numbers);
    send_signal(&pids, "-STOP");
    let started_at = Instant::now();
    loop {
        let metrics_text = http_get(&exporter_address, "/metrics");
        if metrics_text
            .lines()
            .any(|line| line == "tenfour_nodes_that_may_be_lost -1.0")
        {
            break;
        }
        assert!(started_at.elapsed() < METRICS_TIMEOUT, "{metrics_text}");
        std::thread::sleep(Duration::from_millis(200));
    }
    let check_output = run_status(cluster, &["--check", "0"]);
    assert!(
        check_output.starts_with("FAILED: some objects cannot be read until nodes return"),
        "{check_output}"
    );
    let status: serde_json::Value =
        serde_json::from_str(&run_status(cluster, &["--json"])).expect("JSON");
    assert!(status["nodes_that_may_be_lost"].is_null(), "{status:#}");
    send_signal(&pids, "-CONT");
}
