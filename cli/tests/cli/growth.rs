//! Grows a cluster from 3 to 15 nodes, drains one and replaces one, under client load. All objects
//! must stay intact, and little more than the minimum may move. Also moves a metadata replica.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, eventually, first_free_port, send_signal,
    tenfour_binary,
};
use std::fs::File;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, MetaFile, Plan};
use tenfour_types::Shape;

const OBJECT_COUNT: u64 = 200;
/// Maximum ratio of bytes moved to the theoretical minimum.
const MOVED_RATIO_MAX: f64 = 1.3;
const TIMEOUT: Duration = Duration::from_secs(120);

fn objects() -> impl Iterator<Item = (String, Pattern)> {
    (0..OBJECT_COUNT).map(|number| {
        let bytes = [0, 700, 20_000, 300_000, 1 << 20][(number % 5) as usize] + number;
        (format!("object-{number}"), Pattern::new(number, bytes))
    })
}

fn run_tenfour(cluster: &TestCluster, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(tenfour_binary())
        .args(arguments)
        .arg("--data")
        .arg(&cluster.dir)
        .output()
        .expect("tenfour");
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(to_text(&output.stderr))
    }
}

fn admin_node(cluster: &TestCluster, arguments: &[&str]) -> String {
    run_tenfour(cluster, &[&["admin", "node"], arguments].concat())
        .unwrap_or_else(|error| panic!("{arguments:?}: {error}"))
}

fn status(cluster: &TestCluster) -> serde_json::Value {
    serde_json::from_str(&run_tenfour(cluster, &["status", "--json"]).expect("the status"))
        .expect("JSON")
}

/// Waits until rebalancing and repair have finished, and returns the status.
fn wait_until_settled(cluster: &TestCluster) -> serde_json::Value {
    let started = Instant::now();
    loop {
        let status = status(cluster);
        let rebalancing = &status["rebalancing"];
        let is_settled = rebalancing["slots_moving"] == 0 && rebalancing["slots_waiting"] == 0;
        if is_settled && status["stripes_below_full_width"] == 0 {
            // Counters are sampled before a heartbeat is sent, so only each node's second heartbeat
            // from now is guaranteed to be up to date.
            fresh_status(cluster);
            return fresh_status(cluster);
        }
        assert!(started.elapsed() < TIMEOUT, "not settled: {status:#}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Waits for a new heartbeat from every node, and returns the status.
fn fresh_status(cluster: &TestCluster) -> serde_json::Value {
    let started = Instant::now();
    loop {
        let elapsed_ms = started.elapsed().as_millis() as u64;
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
            started.elapsed() < TIMEOUT,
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

/// Overwrites and reads a few keys until `stop` is set, and counts the completed rounds.
async fn run_load(client: &S3, stop: &AtomicBool, completed_rounds: &AtomicU64) {
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("load-{}", round % 8);
        let pattern = Pattern::new(10_000 + round, 1000 + round);
        client
            .put(&key, pattern)
            .await
            .expect("a PUT during rebalancing");
        client
            .get_compare(&key, &pattern)
            .await
            .expect("a GET during rebalancing");
        (round, _) = (round + 1, completed_rounds.fetch_add(1, Ordering::Relaxed));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn verify_objects(client: &S3) {
    for (key, pattern) in objects() {
        client.get_compare(&key, &pattern).await.expect(&key);
    }
}

#[test]
fn grow_drain_and_replace_nodes_under_load() {
    let temp_dir = TestDirectory::new();
    // A backup would pin overwritten data, which would then be moved too.
    let cluster = TestCluster::start(
        &temp_dir,
        1,
        &["--nodes", "3", "--metadata-backup-every", "0"],
    );
    let client = cluster.client(0, "growth");
    block_on(async {
        client.create_bucket().await.expect("bucket");
        for (key, pattern) in objects() {
            client.put(&key, pattern).await.expect(&key);
        }
    });
    let stored_bytes: f64 = objects()
        .map(|(_, pattern)| total_shard_bytes(pattern.len()))
        .sum();
    let (stop, completed_rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| block_on(run_load(&client, &stop, &completed_rounds)));
        let stop_guard = StopOnDrop(&stop);

        let started = Instant::now();
        let text = admin_node(&cluster, &["add", "--count", "12"]);
        assert!(
            text.contains("4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15 let in"),
            "{text}"
        );
        let grown_status = wait_until_settled(&cluster);
        assert_eq!(
            grown_status["nodes_that_may_be_lost"], 4,
            "fourteen shards on fourteen nodes: {grown_status:#}"
        );
        let ratio = moved_bytes(&grown_status) / (stored_bytes * 12.0 / 15.0);
        eprintln!(
            "3 to 15 nodes in {:.1?}: moved {ratio:.2} of the minimum",
            started.elapsed()
        );
        assert!(ratio <= MOVED_RATIO_MAX, "{ratio}");

        for wait_flag in [None, Some("--wait")] {
            let remove_args = ["admin", "node", "remove", "2"]
                .into_iter()
                .chain(wait_flag)
                .collect::<Vec<_>>();
            let error_text = run_tenfour(&cluster, &remove_args)
                .expect_err("the node holds shards and is not draining");
            assert!(
                error_text.contains("tenfour admin node drain 2"),
                "{error_text}"
            );
        }
        let started = Instant::now();
        admin_node(&cluster, &["drain", "2", "--wait"]);
        let drained_status = wait_until_settled(&cluster);
        let ratio =
            (moved_bytes(&drained_status) - moved_bytes(&grown_status)) / (stored_bytes / 15.0);
        eprintln!(
            "one drained in {:.1?}: moved {ratio:.2} of the minimum",
            started.elapsed()
        );
        assert!(ratio <= MOVED_RATIO_MAX, "{ratio}");
        assert_eq!(drained_status["nodes_that_may_be_lost"], 4);
        admin_node(&cluster, &["remove", "2"]);
        let error_text =
            run_tenfour(&cluster, &["admin", "node", "drain", "3"]).expect_err("thirteen nodes");
        assert!(error_text.contains("survive the loss of"), "{error_text}");

        // Take a new baseline, without the removed node's counters.
        let baseline_bytes = moved_bytes(&status(&cluster));
        let started = Instant::now();
        admin_node(&cluster, &["replace", "3", "--wait"]);
        let replaced_status = wait_until_settled(&cluster);
        let ratio = (moved_bytes(&replaced_status) - baseline_bytes) / (stored_bytes / 14.0);
        eprintln!(
            "one replaced in {:.1?}: moved {ratio:.2} of the minimum",
            started.elapsed()
        );
        assert!(ratio <= MOVED_RATIO_MAX, "{ratio}");
        admin_node(&cluster, &["remove", "3"]);
        let node_count = status(&cluster)["nodes"].as_array().expect("nodes").len();
        assert_eq!(node_count, 14);
        drop(stop_guard);
    });
    eprintln!(
        "{} PUTs and GETs meanwhile, none failed",
        completed_rounds.load(Ordering::Relaxed)
    );
    assert!(completed_rounds.load(Ordering::Relaxed) > 20);
    block_on(verify_objects(&client));
    let verify_output = run_tenfour(&cluster, &["admin", "verify"]).expect("every shard is intact");
    eprint!("{verify_output}");
}

#[test]
fn remotely_removed_node_is_not_restarted() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    admin_node(&cluster, &["add", "--hold"]);
    let mut remove_command = Command::new(tenfour_binary());
    remove_command
        .args(["admin", "node", "remove", "4", "--config"])
        .arg(cluster.dir.join("gateway-1/config.toml"));
    assert!(
        remove_command
            .status()
            .expect("failed to run the command")
            .success()
    );
    // Service managers do not restart a process with this exit status.
    let mut node_command = Command::new(tenfour_binary());
    let node_result = node_command
        .args(["node", "--config"])
        .arg(cluster.dir.join("node-04/config.toml"))
        .output();
    let node_output = node_result.expect("failed to run the command");
    let reason = String::from_utf8_lossy(&node_output.stderr);
    assert!(
        node_output.status.code() == Some(77) && reason.contains("was removed from the cluster"),
        "{reason}"
    );
    cluster.stop();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let plan: Plan = config::read(&cluster.dir.join("cluster.toml")).expect("its plan");
    assert_eq!(plan.node_ids(), [1, 2, 3]);
    assert_eq!(cluster.pids("node").len(), 3);
}

#[test]
fn metadata_replica_moves_to_another_machine() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    let client = cluster.client(0, "moved");
    let (key, pattern) = objects().nth(2).expect("an object");
    block_on(async {
        client.create_bucket().await.expect("bucket");
        client.put(&key, pattern).await.expect("stored");
    });
    let admin_replica =
        |arguments: &[&str]| run_tenfour(&cluster, &[&["admin", "replica"], arguments].concat());

    let listen = SocketAddr::from(([127, 0, 0, 1], first_free_port(1)));
    let address = format!("localhost:{}", listen.port());
    let error_text =
        admin_replica(&["replace", "1", &address]).expect_err("no replica is running there");
    assert!(error_text.contains("start it there first"), "{error_text}");

    let mut replica_config: MetaFile = config::read(&cluster.dir.join("meta-2/config.toml"))
        .expect("a replica configuration file");
    (
        replica_config.id,
        replica_config.listen,
        replica_config.folder,
    ) = (9, listen.into(), temp_dir.path().join("meta-9"));
    replica_config.peers.insert("9".to_owned(), listen.into());
    let config_file = temp_dir.path().join("meta-9.toml");
    config::write_private(&config_file, &replica_config)
        .expect("the new replica's configuration file");
    let mut new_replica_command = Command::new(tenfour_binary());
    // The new replica logs to `/dev/full`, as on a full disk.
    let [stdout, stderr] = [(); 2].map(|()| File::create("/dev/full").expect("open /dev/full"));
    new_replica_command
        .arg("meta")
        .arg("--config")
        .arg(&config_file)
        .stdout(stdout)
        .stderr(stderr);
    let _new_replica = ChildGuard(new_replica_command.spawn().expect("failed to start"));
    let started = Instant::now();
    let output = loop {
        match admin_replica(&["replace", "1", &address]) {
            Ok(text) => break text,
            Err(error) => assert!(started.elapsed() < TIMEOUT, "{error}"),
        }
    };
    assert!(output.contains("has replaced 1 as a voter"), "{output}");

    // The old replica is no longer a member, so the cluster survives losing it and one more
    // replica.
    send_signal(&cluster.pids_by_name("meta-1"), "-STOP");
    let started = Instant::now();
    loop {
        let error_text =
            admin_replica(&["remove", "2"]).expect_err("two replicas tolerate no failure");
        if error_text.contains("--force") {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "{error_text}");
    }
    let error_text =
        admin_replica(&["replace", "2", &address]).expect_err("the replica is already a voter");
    assert!(
        error_text.contains("give the address of a new replica"),
        "{error_text}"
    );
    send_signal(&cluster.pids_by_name("meta-2"), "-STOP");
    block_on(async {
        eventually(async || client.get_compare(&key, &pattern).await).await;
        eventually(async || client.put("after", pattern).await).await;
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

/// Stops the load on drop, even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the total size of the shards of an object that was stored alone, in one stripe, on
/// three nodes.
fn total_shard_bytes(object_bytes: u64) -> f64 {
    let widest = Shape::new(8).expect("the shape on three nodes");
    let bytes = object_bytes as usize;
    let shape = match bytes {
        0 => return 0.0,
        1..=0x4_0000 => Shape::cheapest(&(Shape::NARROWEST..=widest), bytes),
        _ => widest,
    };
    (shape.shard_bytes(bytes) * shape.total_shards()) as f64
}
