//! Grows a cluster from 3 to 15 nodes under client load, then drains one node and replaces another.
//! All objects must stay intact, and the amount of data moved must be close to the theoretical
//! minimum. Also tests removing a node and moving a metadata replica.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port, retry_until_success,
    send_signal, tenfour_binary,
};
use std::fs::File;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, LocalClusterPlan, MetaFile};
use tenfour_types::Shape;

const OBJECT_COUNT: u64 = 200;
/// Maximum ratio of the bytes moved by rebalancing to the theoretical minimum.
const MOVED_RATIO_MAX: f64 = 1.3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn test_objects() -> impl Iterator<Item = (String, Pattern)> {
    (0..OBJECT_COUNT).map(|object_number| {
        let object_bytes =
            [0, 700, 20_000, 300_000, 1 << 20][(object_number % 5) as usize] + object_number;
        (
            format!("object-{object_number}"),
            Pattern::new(object_number, object_bytes),
        )
    })
}

fn run_tenfour(cluster: &TestCluster, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(tenfour_binary())
        .args(arguments)
        .arg("--data")
        .arg(&cluster.data_dir)
        .output()
        .expect("failed to run tenfour");
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(to_text(&output.stderr))
    }
}

fn run_admin_node(cluster: &TestCluster, arguments: &[&str]) -> String {
    run_tenfour(cluster, &[&["admin", "node"], arguments].concat())
        .unwrap_or_else(|error| panic!("{arguments:?}: {error}"))
}

fn status(cluster: &TestCluster) -> serde_json::Value {
    serde_json::from_str(
        &run_tenfour(cluster, &["status", "--json"]).expect("failed to run tenfour status"),
    )
    .expect("JSON")
}

/// Waits until rebalancing and repair have finished, and returns the status.
fn wait_until_settled(cluster: &TestCluster) -> serde_json::Value {
    let started_at = Instant::now();
    loop {
        let status = status(cluster);
        let rebalancing = &status["rebalancing"];
        let is_settled = rebalancing["slots_moving"] == 0 && rebalancing["slots_waiting"] == 0;
        if is_settled && status["stripes_below_full_width"] == 0 {
            // Nodes report their counters in heartbeats. The next heartbeat may carry values that
            // were sampled before rebalancing finished, so wait for two heartbeats.
            wait_for_next_heartbeats(cluster);
            return wait_for_next_heartbeats(cluster);
        }
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "timed out waiting for rebalancing and repair to finish: {status:#}"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Waits for a new heartbeat from every node, and returns the status.
fn wait_for_next_heartbeats(cluster: &TestCluster) -> serde_json::Value {
    let started_at = Instant::now();
    loop {
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        let status = status(cluster);
        let nodes = status["nodes"].as_array().expect("nodes");
        if nodes.iter().all(|node| {
            node["silent_ms"]
                .as_u64()
                .is_some_and(|heartbeat_age_ms| heartbeat_age_ms < elapsed_ms)
        }) {
            return status;
        }
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "a node sent no heartbeat: {status:#}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns the bytes that nodes have written to move shards to their assigned disks.
fn moved_bytes(status: &serde_json::Value) -> f64 {
    status["repair"]["bytes_rebuilt"]
        .as_f64()
        .expect("a number")
}

/// Overwrites and reads a few keys until `stop_flag` is set. Increments `completed_rounds` after
/// each PUT and GET pair.
async fn run_load(client: &S3, stop_flag: &AtomicBool, completed_rounds: &AtomicU64) {
    let mut round = 0;
    while !stop_flag.load(Ordering::Relaxed) {
        let key = format!("load-{}", round % 8);
        let pattern = Pattern::new(10_000 + round, 1000 + round);
        client
            .put(&key, pattern)
            .await
            .expect("a PUT failed during rebalancing");
        client
            .get_compare(&key, &pattern)
            .await
            .expect("a GET failed during rebalancing");
        (round, _) = (round + 1, completed_rounds.fetch_add(1, Ordering::Relaxed));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn verify_objects(client: &S3) {
    for (key, pattern) in test_objects() {
        client.get_compare(&key, &pattern).await.expect(&key);
    }
}

#[test]
fn objects_survive_node_add_drain_and_replace_under_load() {
    let temp_dir = TestDirectory::new();
    // Disable metadata backups. A backup would retain overwritten data, which would add to the
    // bytes moved.
    let cluster = TestCluster::start(
        &temp_dir,
        1,
        &["--nodes", "3", "--metadata-backup-every", "0"],
    );
    let client = cluster.client(0, "growth");
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for (key, pattern) in test_objects() {
            client.put(&key, pattern).await.expect(&key);
        }
    });
    let stored_shard_bytes: f64 = test_objects()
        .map(|(_, pattern)| total_shard_bytes(pattern.len()))
        .sum();
    let stop_flag = AtomicBool::new(false);
    let completed_rounds = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| block_on(run_load(&client, &stop_flag, &completed_rounds)));
        let stop_guard = StopLoadOnDrop(&stop_flag);

        let started_at = Instant::now();
        let add_output = run_admin_node(&cluster, &["add", "--count", "12"]);
        assert!(
            add_output.contains("4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15 let in"),
            "{add_output}"
        );
        let status_after_growth = wait_until_settled(&cluster);
        assert_eq!(
            status_after_growth["nodes_that_may_be_lost"], 4,
            "each stripe's 14 shards should be on 14 different nodes: {status_after_growth:#}"
        );
        let moved_ratio = moved_bytes(&status_after_growth) / (stored_shard_bytes * 12.0 / 15.0);
        eprintln!(
            "grew from 3 to 15 nodes in {:.1?}; moved {moved_ratio:.2} times the minimum bytes",
            started_at.elapsed()
        );
        assert!(moved_ratio <= MOVED_RATIO_MAX, "{moved_ratio}");

        for wait_flag in [None, Some("--wait")] {
            let remove_args = ["admin", "node", "remove", "2"]
                .into_iter()
                .chain(wait_flag)
                .collect::<Vec<_>>();
            let error_text = run_tenfour(&cluster, &remove_args)
                .expect_err("removing a node that holds shards and is not draining should fail");
            assert!(
                error_text.contains("tenfour admin node drain 2"),
                "{error_text}"
            );
        }
        let started_at = Instant::now();
        run_admin_node(&cluster, &["drain", "2", "--wait"]);
        let status_after_drain = wait_until_settled(&cluster);
        let moved_ratio = (moved_bytes(&status_after_drain) - moved_bytes(&status_after_growth))
            / (stored_shard_bytes / 15.0);
        eprintln!(
            "drained one node in {:.1?}; moved {moved_ratio:.2} times the minimum bytes",
            started_at.elapsed()
        );
        assert!(moved_ratio <= MOVED_RATIO_MAX, "{moved_ratio}");
        assert_eq!(status_after_drain["nodes_that_may_be_lost"], 4);
        run_admin_node(&cluster, &["remove", "2"]);
        let error_text = run_tenfour(&cluster, &["admin", "node", "drain", "3"])
            .expect_err("draining down to 13 nodes should be rejected");
        assert!(error_text.contains("survive the loss of"), "{error_text}");

        // Take a new baseline, because the cluster's total no longer includes the bytes that the
        // removed node moved.
        let moved_bytes_before_replacement = moved_bytes(&status(&cluster));
        let started_at = Instant::now();
        run_admin_node(&cluster, &["replace", "3", "--wait"]);
        let status_after_replacement = wait_until_settled(&cluster);
        let moved_ratio = (moved_bytes(&status_after_replacement) - moved_bytes_before_replacement)
            / (stored_shard_bytes / 14.0);
        eprintln!(
            "replaced one node in {:.1?}; moved {moved_ratio:.2} times the minimum bytes",
            started_at.elapsed()
        );
        assert!(moved_ratio <= MOVED_RATIO_MAX, "{moved_ratio}");
        run_admin_node(&cluster, &["remove", "3"]);
        let node_count = status(&cluster)["nodes"].as_array().expect("nodes").len();
        assert_eq!(node_count, 14);
        drop(stop_guard);
    });
    eprintln!(
        "{} rounds of PUT and GET ran during the changes, and none failed",
        completed_rounds.load(Ordering::Relaxed)
    );
    assert!(completed_rounds.load(Ordering::Relaxed) > 20);
    block_on(verify_objects(&client));
    let verify_output =
        run_tenfour(&cluster, &["admin", "verify"]).expect("every shard should be intact");
    eprint!("{verify_output}");
}

#[test]
fn node_removed_via_config_option_is_not_restarted() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    run_admin_node(&cluster, &["add", "--hold"]);
    let mut remove_command = Command::new(tenfour_binary());
    remove_command
        .args(["admin", "node", "remove", "4", "--config"])
        .arg(cluster.data_dir.join("gateway-1/config.toml"));
    assert!(
        remove_command
            .status()
            .expect("failed to run the command")
            .success()
    );
    // A removed node exits with status 77, which tells the service manager not to restart it.
    let mut node_command = Command::new(tenfour_binary());
    let node_result = node_command
        .args(["node", "--config"])
        .arg(cluster.data_dir.join("node-04/config.toml"))
        .output();
    let node_output = node_result.expect("failed to run the command");
    let stderr = String::from_utf8_lossy(&node_output.stderr);
    assert!(
        node_output.status.code() == Some(77) && stderr.contains("was removed from the cluster"),
        "{stderr}"
    );
    cluster.stop();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let cluster_plan: LocalClusterPlan =
        config::read_toml_file(&cluster.data_dir.join("cluster.toml"))
            .expect("failed to read cluster.toml");
    assert_eq!(cluster_plan.node_ids(), [1, 2, 3]);
    assert_eq!(cluster.pids_by_role("node").len(), 3);
}

#[test]
fn metadata_replica_moves_to_another_machine() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    let client = cluster.client(0, "moved");
    let (key, pattern) = test_objects().nth(2).expect("an object");
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        client
            .put(&key, pattern)
            .await
            .expect("failed to store the object");
    });
    let run_admin_replica =
        |arguments: &[&str]| run_tenfour(&cluster, &[&["admin", "replica"], arguments].concat());

    let listen_address = SocketAddr::from(([127, 0, 0, 1], first_free_port(1)));
    let replica_address = format!("localhost:{}", listen_address.port());
    let error_text = run_admin_replica(&["replace", "1", &replica_address])
        .expect_err("no replica is running there");
    assert!(
        error_text.contains("first start the new replica"),
        "{error_text}"
    );

    let mut replica_config: MetaFile =
        config::read_toml_file(&cluster.data_dir.join("meta-2/config.toml"))
            .expect("failed to read the replica's configuration file");
    (replica_config.id, replica_config.listen, replica_config.dir) =
        (9, listen_address.into(), temp_dir.path().join("meta-9"));
    replica_config
        .peers
        .insert("9".to_owned(), listen_address.into());
    let config_path = temp_dir.path().join("meta-9.toml");
    config::write_private_toml(&config_path, &replica_config)
        .expect("failed to write the new replica's configuration file");
    let mut new_replica_command = Command::new(tenfour_binary());
    // Send the new replica's logs to `/dev/full`, to check that it works even if its log disk is
    // full.
    let [stdout, stderr] = [(); 2].map(|()| File::create("/dev/full").expect("open /dev/full"));
    new_replica_command
        .arg("meta")
        .arg("--config")
        .arg(&config_path)
        .stdout(stdout)
        .stderr(stderr);
    let _new_replica = ChildGuard(
        new_replica_command
            .spawn()
            .expect("failed to start the new replica"),
    );
    let started_at = Instant::now();
    let replace_output = loop {
        match run_admin_replica(&["replace", "1", &replica_address]) {
            Ok(text) => break text,
            Err(error) => assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error}"),
        }
    };
    assert!(
        replace_output.contains("has replaced 1 as a voter"),
        "{replace_output}"
    );

    // Pause replica 1, which is no longer a member. The cluster must still tolerate the loss of one
    // of its three current members, so replica 2 is also paused below.
    send_signal(&cluster.pids_by_name("meta-1"), "-STOP");
    let started_at = Instant::now();
    loop {
        let error_text = run_admin_replica(&["remove", "2"])
            .expect_err("shrinking to two replicas should be rejected");
        if error_text.contains("--force") {
            break;
        }
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error_text}");
    }
    let error_text = run_admin_replica(&["replace", "2", &replica_address])
        .expect_err("a replica that is already a voter should be rejected as a replacement");
    assert!(
        error_text.contains("give the address of a new replica"),
        "{error_text}"
    );
    send_signal(&cluster.pids_by_name("meta-2"), "-STOP");
    block_on(async {
        retry_until_success(async || client.get_compare(&key, &pattern).await).await;
        retry_until_success(async || client.put("after", pattern).await).await;
    });
    send_signal(
        &[
            cluster.pids_by_name("meta-1"),
            cluster.pids_by_name("meta-2"),
        ]
        .concat(),
        "-CONT",
    );
}

/// Stops the client load when dropped, so that the load thread exits even if the test fails.
struct StopLoadOnDrop<'a>(&'a AtomicBool);

impl Drop for StopLoadOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the total size of an object's shards in a three-node cluster, assuming that the object
/// has one stripe to itself.
fn total_shard_bytes(object_bytes: u64) -> f64 {
    let widest_shape = Shape::new(8).expect("eight data shards should be a valid shape");
    let bytes = object_bytes as usize;
    let shape = match bytes {
        0 => return 0.0,
        1..=0x4_0000 => Shape::cheapest(&(Shape::NARROWEST..=widest_shape), bytes),
        _ => widest_shape,
    };
    (shape.shard_bytes(bytes) * shape.total_shard_count()) as f64
}
