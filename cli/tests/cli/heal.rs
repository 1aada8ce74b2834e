//! Tests that shards are rebuilt automatically and correctly after a node's directory is lost or
//! its data is corrupted.

mod health;
mod rollback;

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port,
    remove_dir_of_running_process, retry_until_success, send_signal, tenfour_binary,
};
use std::fs::Permissions;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_daemon::config::{self, DiskSection, NodeFile};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_daemon::process::READY_LINE;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_placement::NodeState;
use tenfour_report::units::ByteSize;
use tenfour_types::level::VERIFY_AT_READER_LEVEL;
use tenfour_types::{Level, NodeId};

/// Time allowed for a 14-node cluster to rebuild all shards of one wiped node.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
const OBJECT_COUNT: u64 = 24;

/// Returns test objects whose sizes range from empty to more than one stripe.
fn test_objects() -> Vec<(String, Pattern)> {
    (0..OBJECT_COUNT)
        .map(|object_number| {
            let object_bytes = [0, 1, 5_000, 70_000, 600_000, 3 << 20, 11 << 20]
                [(object_number % 7) as usize]
                + object_number;
            (
                format!("object-{object_number}"),
                Pattern::new(object_number, object_bytes),
            )
        })
        .collect()
}

fn status(cluster: &TestCluster) -> serde_json::Value {
    let output = Command::new(tenfour_binary())
        .args(["status", "--json", "--data"])
        .arg(&cluster.data_dir)
        .output()
        .expect("failed to run tenfour status");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).expect("JSON")
}

fn is_fully_redundant(status: &serde_json::Value) -> bool {
    status["groups"] == status["groups_at_full_width"]
        && status["stripes_below_full_width"] == 0
        && status["metadata_backup"]["degraded"].as_u64().unwrap_or(0) == 0
}

fn wait_for_status(
    cluster: &TestCluster,
    awaited_state: &str,
    is_expected_status: impl Fn(&serde_json::Value) -> bool,
) -> serde_json::Value {
    let started_at = Instant::now();
    loop {
        let status = status(cluster);
        if is_expected_status(&status) {
            return status;
        }
        assert!(
            started_at.elapsed() < REPAIR_TIMEOUT,
            "timed out after {REPAIR_TIMEOUT:?} waiting until {awaited_state}: {status:#}"
        );
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[test]
fn data_survives_four_node_failures_after_wiped_node_is_repaired() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let client = cluster.client(0, "healed");
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for (key, pattern) in test_objects() {
            client.put(&key, pattern).await.expect(&key);
        }
    });
    let status_before = wait_for_status(
        &cluster,
        "the cluster is initially healthy",
        is_fully_redundant,
    );
    remove_dir_of_running_process(&cluster.data_dir.join("node-05"));
    wait_for_status(&cluster, "the wiped node is detected", |status| {
        status["stripes_below_full_width"].as_u64() > Some(0)
            && status["worst_stripe_survives"] == 3
            || status["repair"]["shards_rebuilt"].as_u64() > Some(0)
    });
    // Also wait for the count of rebuilt shards to rise. That count lags behind the repair, because
    // nodes report it only with their next heartbeat.
    let status_after = wait_for_status(&cluster, "repair has finished", |status| {
        is_fully_redundant(status) && status["repair"]["shards_rebuilt"].as_u64() > Some(0)
    });
    assert!(status_after["epoch"].as_u64() > status_before["epoch"].as_u64());
    let verify_result = Command::new(tenfour_binary())
        .args(["admin", "verify", "--data"])
        .arg(&cluster.data_dir)
        .output();
    let verify_output = verify_result.expect("verify");
    assert!(
        verify_output.status.success(),
        "{}",
        String::from_utf8_lossy(&verify_output.stderr)
    );

    // With four other nodes paused, only ten shards of each stripe are reachable, so reads need the
    // shards that were rebuilt on node 5.
    let paused_pids: Vec<u32> = cluster.node_pids(&[1, 2, 3, 4]);
    assert_eq!(paused_pids.len(), 4);
    send_signal(&paused_pids, "-STOP");
    block_on(async {
        for (key, pattern) in test_objects() {
            client.get_compare(&key, &pattern).await.expect(&key);
        }
    });
    send_signal(&paused_pids, "-CONT");
}

#[test]
fn cluster_starts_despite_damaged_disk_and_failing_node() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let content = Pattern::new(5, 3 << 20);
    let node_dir = cluster.data_dir.join("node-05");
    block_on(async {
        let client = cluster.client(0, "damaged");
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        client.put("before", content).await.expect("put");
    });
    cluster.stop();
    std::fs::write(node_dir.join("target/superblock"), [0; 8192])
        .expect("failed to overwrite the superblock");
    let launcher_path = temp_dir.path().join("launcher");
    let launcher_script = "#!/bin/sh\nname=$1; shift\n[ $name = node-06 ] && exit 7\nexec \"$@\"\n";
    std::fs::write(&launcher_path, launcher_script).expect("failed to write the launcher script");
    std::fs::set_permissions(&launcher_path, Permissions::from_mode(0o700))
        .expect("set permissions");
    let launcher_path = launcher_path.to_str().expect("a UTF-8 path");
    let cluster = TestCluster::try_start(&temp_dir, 1, &[], &[("TENFOUR_LAUNCHER", launcher_path)])
        .expect("failed to restart the cluster");
    let log_text =
        std::fs::read_to_string(temp_dir.path().join("up.log")).expect("failed to read up.log");
    assert!(
        log_text.contains("without one of its nodes: node-06"),
        "{log_text}"
    );
    wait_for_status(
        &cluster,
        "node-05 is up, and its damaged directory was moved aside",
        |status| {
            status["nodes"][4]["state"] == "up" && node_dir.join("target.lost/superblock").exists()
        },
    );
    block_on(async {
        cluster
            .client(0, "damaged")
            .get_compare("before", &content)
            .await
            .expect("get");
        cluster
            .client(0, "damaged")
            .put("after", content)
            .await
            .expect("put");
    });
    wait_for_status(&cluster, "shards are rebuilt", |status| {
        status["repair"]["shards_rebuilt"].as_u64() > Some(0)
    });
}

#[test]
fn node_marked_out_stays_idle_until_returned_to_service() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let client = cluster.client(0, "outside");
    let content = Pattern::new(1, 3 << 20);
    let original_pids = cluster.node_pids(&[7]);
    let wait_for_log = |expected_text| {
        let started_at = Instant::now();
        while !cluster.read_log("node-07").contains(expected_text) {
            assert!(
                started_at.elapsed() < REPAIR_TIMEOUT,
                "{expected_text}: {}",
                cluster.read_log("node-07")
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        client.put("before", content).await.expect("put");
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        let command = ClusterCommand::SetNodeState {
            node: NodeId(7),
            state: NodeState::Out,
        };
        metadata
            .cluster_command(command)
            .await
            .expect("the metadata service should respond")
            .expect("the node should be marked out");
        wait_for_log("was taken out of the cluster");
        client.put("meanwhile", content).await.expect("put");
        client.get_compare("before", &content).await.expect("get");
    });
    let mut return_to_service_command = Command::new(tenfour_binary());
    return_to_service_command
        .args(["admin", "node", "return", "7", "--data"])
        .arg(&cluster.data_dir);
    assert!(
        return_to_service_command
            .status()
            .expect("failed to run the command")
            .success()
    );
    wait_for_log("was returned to service");
    wait_for_status(
        &cluster,
        "node 7 is up and no stripe is degraded",
        |status| is_fully_redundant(status) && status["nodes"][6]["state"] == "up",
    );
    assert_eq!(
        cluster.node_pids(&[7]),
        original_pids,
        "the node's process should not have been restarted"
    );
    block_on(async {
        client
            .get_compare("meanwhile", &content)
            .await
            .expect("get");
    });
}

#[test]
fn node_handles_unmounted_disks_address_change_and_duplicate_id() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    let [
        config_path,
        log_path,
        mounted_disk_dir,
        relocated_disk_dir,
        unmounted_disk_dir,
    ] = ["node.toml", "node.log", "disk-21", "elsewhere", "disk-22"]
        .map(|name| temp_dir.path().join(name));
    let mut node_config: NodeFile =
        config::read_toml_file(&cluster.data_dir.join("node-01/config.toml"))
            .expect("failed to read the node's configuration file");
    (node_config.id, node_config.listen) = (2, vec![format!("127.0.0.1:{}", first_free_port(1))]);
    node_config.disks = vec![
        disk_section(21, &mounted_disk_dir, 128 << 20),
        disk_section(22, &unmounted_disk_dir, 1 << 60),
    ];
    let start_node = |node_config: &NodeFile, expected_log_text: &str| {
        config::write_private_toml(&config_path, node_config)
            .expect("failed to write the node's configuration");
        let log_file = std::fs::File::create(&log_path).expect("failed to create the node's log");
        let mut node_command = Command::new(tenfour_binary());
        node_command
            .arg("node")
            .arg("--config")
            .arg(&config_path)
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to clone the log file handle"),
            )
            .stderr(log_file);
        let node = ChildGuard(node_command.spawn().expect("failed to start the node"));
        (node, wait_for_log_text(&log_path, expected_log_text))
    };
    let stop_node = |mut node: ChildGuard| {
        send_signal(&[node.0.id()], "-TERM");
        assert!(node.0.wait().expect("the node should exit").success());
    };
    let (node, log_text) = start_node(&node_config, READY_LINE);
    assert!(
        log_text.contains("mount the disk or lower") && !unmounted_disk_dir.exists(),
        "{log_text}"
    );
    stop_node(node);

    std::fs::rename(&mounted_disk_dir, &relocated_disk_dir)
        .expect("failed to move the disk directory away");
    stop_node(start_node(&node_config, "none of the node's disks was found").0);
    let (node, _) = start_node(&node_config, "none of the node's disks was found");
    std::fs::rename(&relocated_disk_dir, &mounted_disk_dir)
        .expect("failed to move the disk directory back");
    wait_for_log_text(&log_path, READY_LINE);
    stop_node(node);

    let new_addresses = vec![node_config.listen[0].replace("127.0.0.1", "127.0.0.2")];
    let original_addresses = std::mem::replace(&mut node_config.listen, new_addresses.clone());
    stop_node(start_node(&node_config, READY_LINE).0);

    let new_disk_dir = temp_dir.path().join("disk-31");
    (node_config.disks, node_config.listen) = (
        vec![disk_section(31, &new_disk_dir, 128 << 20)],
        original_addresses,
    );
    let (mut duplicate_node, _) = start_node(&node_config, "id = 2 is already in use");
    assert!(
        !duplicate_node
            .0
            .wait()
            .expect("the duplicate node should exit")
            .success()
            && !new_disk_dir.exists()
    );
    node_config.listen = new_addresses;
    let (node, _) = start_node(&node_config, READY_LINE);
    let log_text = wait_for_log_text(&log_path, "missing from the node's configuration");
    assert!(log_text.contains("target_id=t21"), "{log_text}");
    stop_node(node);
}

fn disk_section(disk_id: u32, mount_point: &Path, capacity_bytes: u64) -> DiskSection {
    let disk_dir = mount_point.join("tenfour");
    let capacity = ByteSize(capacity_bytes);
    DiskSection {
        id: disk_id,
        automatic_id: false,
        dir: disk_dir,
        capacity: Some(capacity),
        replace_lost: false,
    }
}

#[test]
fn node_is_up_while_slow_disk_is_still_opening() {
    if Command::new("strace").arg("-V").output().is_err() {
        assert!(
            std::env::var_os("CI").is_none(),
            "strace is missing: run ./check, which installs it"
        );
        eprintln!("SKIPPED: strace is missing");
        return;
    }
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    let [config_path, log_path, fast_disk_dir, slow_disk_dir] =
        ["node.toml", "node.log", "disk-21", "disk-22"].map(|name| temp_dir.path().join(name));
    let mut node_config: NodeFile =
        config::read_toml_file(&cluster.data_dir.join("node-01/config.toml"))
            .expect("failed to read the node's configuration file");
    (node_config.id, node_config.listen) = (2, vec![format!("127.0.0.1:{}", first_free_port(1))]);
    node_config.disks = vec![
        disk_section(21, &fast_disk_dir, 128 << 20),
        disk_section(22, &slow_disk_dir, 128 << 20),
    ];
    config::write_private_toml(&config_path, &node_config)
        .expect("failed to write the node's configuration");
    let start_node = |mut command: Command| {
        let log_file = std::fs::File::create(&log_path).expect("failed to create the node's log");
        command.arg("node").arg("--config").arg(&config_path);
        command
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to clone the log file handle"),
            )
            .stderr(log_file);
        let node = ChildGuard(command.spawn().expect("failed to start the node"));
        wait_for_log_text(&log_path, READY_LINE);
        node
    };
    let mut node = start_node(Command::new(tenfour_binary()));
    let add_result = Command::new(tenfour_binary())
        .args(["admin", "node", "add", "2", "--data"])
        .arg(&cluster.data_dir)
        .output();
    let add_output = add_result.expect("failed to run the command");
    assert!(
        add_output.status.success(),
        "{}",
        String::from_utf8_lossy(&add_output.stderr)
    );
    send_signal(&[node.0.id()], "-TERM");
    assert!(node.0.wait().expect("the node should exit").success());

    // Simulate a slow disk: strace delays every `open` of the disk's first segment file by half an
    // hour.
    let mut strace_command = Command::new("strace");
    strace_command
        .args(["-f", "-q", "-o", "/dev/null", "-P"])
        .arg(slow_disk_dir.join("tenfour/segment-00000000"));
    strace_command.args([
        "-e",
        "trace=open,openat",
        "-e",
        "inject=open,openat:delay_enter=1800000000",
        tenfour_binary(),
    ]);
    let traced_node = start_node(strace_command);
    let status = wait_for_status(&cluster, "the slow disk is reported as offline", |status| {
        status["nodes"][1]["state"] == "up"
            && status["disks_out"]
                .as_array()
                .is_some_and(|offline_disks| !offline_disks.is_empty())
    });
    let offline_disk = status["disks_out"][0].as_str().expect("a string");
    assert!(
        offline_disk.starts_with("t22 of n2 in ")
            && offline_disk.contains("disk-22/tenfour (not ready yet: "),
        "{offline_disk}"
    );
    let proc_children_path = format!("/proc/{0}/task/{0}/children", traced_node.0.id());
    let child_pids_text =
        std::fs::read_to_string(proc_children_path).expect("failed to list the children of strace");
    let traced_pids: Vec<u32> = child_pids_text
        .split_whitespace()
        .map(|pid| pid.parse().expect("a number"))
        .collect();
    send_signal(&traced_pids, "-KILL");
}

/// Waits until the log contains the expected text, and returns the log.
fn wait_for_log_text(log_path: &Path, expected_text: &str) -> String {
    let started_at = Instant::now();
    loop {
        let log_text = std::fs::read_to_string(log_path).expect("failed to read the log");
        if log_text.contains(expected_text) {
            return log_text;
        }
        assert!(
            started_at.elapsed() < REPAIR_TIMEOUT,
            "timed out waiting for '{expected_text}' in the log: {log_text}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn wiped_replica_rejoins_so_metadata_survives_another_replica_failure() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "4"]);
    let client = cluster.client(0, "metadata");
    let content = Pattern::new(3, 70_000);
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        client.put("before", content).await.expect("put");
    });
    remove_dir_of_running_process(&cluster.data_dir.join("meta-2"));
    let started_at = Instant::now();
    while !cluster
        .read_log("meta-2")
        .contains("this replica has rejoined all metadata groups id=4")
    {
        assert!(
            started_at.elapsed() < REPAIR_TIMEOUT,
            "{}",
            cluster.read_log("meta-2")
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    println!(
        "all three replicas were voters again after {:?}",
        started_at.elapsed()
    );
    let has_all_voters = |status: &serde_json::Value| {
        let groups = status["metadata_groups"].as_array().expect("groups");
        groups.iter().all(|group| group["voters"] == "3 of 3")
    };
    wait_for_status(
        &cluster,
        "every metadata group has three voters",
        has_all_voters,
    );
    // Pause a replica that was not wiped, so that a majority requires the rejoined replica.
    let paused_pids = cluster.pids_by_name("meta-3");
    send_signal(&paused_pids, "-STOP");
    block_on(async {
        retry_until_success(async || client.get_compare("before", &content).await).await;
        retry_until_success(async || client.put("after", content).await).await;
        client.get_compare("after", &content).await.expect("get");
    });
    send_signal(&paused_pids, "-CONT");
}

/// Simulates bit rot: flips one bit in every third 4 KiB block of the disk's segment files, except
/// in all-zero blocks. Returns the number of flipped bits.
fn corrupt_segments(disk_dir: &Path) -> usize {
    let mut flip_count = 0;
    for entry in std::fs::read_dir(disk_dir)
        .expect("failed to list the disk directory")
        .flatten()
    {
        if !entry.file_name().to_string_lossy().starts_with("segment-") {
            continue;
        }
        let segment_bytes = std::fs::read(entry.path()).expect("failed to read the segment");
        let file = std::fs::File::options()
            .write(true)
            .open(entry.path())
            .expect("failed to open the segment for writing");
        let every_third_block = segment_bytes.chunks(4096).enumerate().skip(2).step_by(3);
        for (block_index, block) in
            every_third_block.filter(|(_, block)| **block != [0; 4096][..block.len()])
        {
            let offset_in_block = block_index % 4096;
            let bit_index = block_index % 8;
            file.write_all_at(
                &[block[offset_in_block] ^ (1 << bit_index)],
                (block_index * 4096 + offset_in_block) as u64,
            )
            .expect("failed to flip a bit");
            flip_count += 1;
        }
    }
    flip_count
}

/// Below feature level `VERIFY_AT_READER_LEVEL`, a node verifies the checksums of the data that it
/// serves. At that level and above, the gateway verifies them instead.
#[test]
fn bit_rot_is_repaired_on_read_whether_node_or_gateway_verifies() {
    for feature_level in [VERIFY_AT_READER_LEVEL.0 - 1, Level::NEWEST.0] {
        let temp_dir = TestDirectory::new();
        let cluster = TestCluster::start(&temp_dir, 1, &["--level", &feature_level.to_string()]);
        let client = cluster.client(0, "rotten");
        let content = Pattern::new(1, 35 << 20);
        block_on(async {
            client
                .create_bucket()
                .await
                .expect("failed to create the bucket");
            client.put("object", content).await.expect("put");
        });
        for node_number in 2..=5 {
            assert!(
                corrupt_segments(
                    &cluster
                        .data_dir
                        .join(format!("node-{node_number:02}/target"))
                ) > 20
            );
        }
        block_on(async { client.get_compare("object", &content).await.expect("get") });
        wait_for_status(
            &cluster,
            "the corrupt shards are detected and rebuilt",
            |status| {
                let is_detected = (2..=5).any(|node_number| {
                    cluster
                        .read_log(&format!("node-{node_number:02}"))
                        .contains("found a bad shard")
                });
                is_detected
                    && status["level"] == feature_level
                    && status["repair"]["shards_rebuilt"].as_u64() > Some(0)
            },
        );
    }
}

#[test]
fn scrub_finds_and_repairs_bit_rot_on_four_nodes() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let client = cluster.client(0, "scrubbed");
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for (key, pattern) in test_objects() {
            client.put(&key, pattern).await.expect(&key);
        }
    });
    let rebuilt_shard_count = |status: &serde_json::Value| {
        status["repair"]["shards_rebuilt"]
            .as_u64()
            .expect("a number")
    };
    let initial_rebuilt_count = rebuilt_shard_count(&wait_for_status(
        &cluster,
        "the cluster is initially healthy",
        is_fully_redundant,
    ));
    let flip_counts: Vec<usize> = (2..=5)
        .map(|node_number| {
            corrupt_segments(
                &cluster
                    .data_dir
                    .join(format!("node-{node_number:02}/target")),
            )
        })
        .collect();
    assert!(
        flip_counts.iter().all(|count| *count > 20),
        "{flip_counts:?}"
    );
    let run_admin = |admin_command: &str| {
        let output = Command::new(tenfour_binary())
            .args(["admin", admin_command, "--data"])
            .arg(&cluster.data_dir)
            .output();
        let output = output.expect(admin_command);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{admin_command}: {stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        stdout
    };
    println!("{}", run_admin("scrub"));
    let status = status(&cluster);
    let scrub_status = &status["scrub"];
    assert!(
        is_fully_redundant(&status) && scrub_status["shards_damaged"].as_u64() > Some(20),
        "{status:#}"
    );
    assert_eq!(
        (
            &scrub_status["shards_left"],
            &scrub_status["shards_missing"]
        ),
        (&0.into(), &0.into()),
        "{status:#}"
    );
    assert!(scrub_status["ended_seconds_ago"].is_u64(), "{status:#}");
    let verify_output = run_admin("verify");
    let stripe_count: u64 = verify_output
        .split_whitespace()
        .next()
        .and_then(|word| word.parse().ok())
        .expect("a number");
    // Repair may rebuild more shards than the scrub reported as damaged. To rebuild a shard, repair
    // reads other shards of the stripe, and may find damage in those too.
    let rebuilt_count = rebuilt_shard_count(&status) - initial_rebuilt_count;
    assert!(
        (21..=4 * stripe_count).contains(&rebuilt_count),
        "only damaged shards should be rebuilt, but {rebuilt_count} were: {verify_output}"
    );
}
