//! Splits and moves metadata groups under client load, while their leaders are killed.

use crate::common::{Process, TestCluster, TestDirectory, block_on, free_ports, program, signal};
use std::fs::File;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, MetaFile};

const TIMEOUT: Duration = Duration::from_secs(180);
/// How long the load retries a request, as a client would.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

fn tenfour(cluster: &TestCluster, arguments: &[&str]) -> (bool, String) {
    let output = Command::new(program())
        .args(arguments)
        .arg("--data")
        .arg(&cluster.dir)
        .output();
    let output = output.expect("the command");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

fn status(cluster: &TestCluster) -> serde_json::Value {
    let started = Instant::now();
    loop {
        // The status may be unavailable briefly while there is no leader.
        match tenfour(cluster, &["status", "--json"]) {
            (true, text) => return serde_json::from_str(&text).expect("JSON"),
            (false, reason) => assert!(started.elapsed() < TIMEOUT, "{reason}"),
        }
    }
}

fn pattern(number: u64) -> Pattern {
    // Small objects share stripes, including across the two halves of a split.
    Pattern::new(number, [300, 20_000, 700_000][number as usize % 3] + number)
}

/// Stops the load on drop, so that a failing test does not hang while joining its thread.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes and reads objects until `stop` is set. Returns the number written.
async fn load(clients: Vec<S3>, stop: Arc<AtomicBool>) -> u64 {
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        let (key, started) = (format!("object-{number:05}"), Instant::now());
        for attempt in 0.. {
            let client = &clients[attempt % clients.len()];
            let put_and_verify = async {
                client.put(&key, pattern(number)).await?;
                client.get_compare(&key, &pattern(number)).await
            };
            let Err(error) = put_and_verify.await else {
                break;
            };
            assert!(
                started.elapsed() < RETRY_TIMEOUT,
                "{key}, after {attempt} retries: {error}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        number += 1;
    }
    number
}

/// Kills the group's leader, if it has one. The supervisor restarts it.
fn kill_leader(cluster: &TestCluster, group: u64) -> bool {
    let status = status(cluster);
    let groups = status["metadata_groups"].as_array().expect("groups");
    let leader = groups
        .iter()
        .find(|entry| entry["group_id"] == group)
        .map(|entry| &entry["leader_id"]);
    let Some(leader) = leader.and_then(serde_json::Value::as_u64) else {
        return false;
    };
    let pids = cluster.pids_by_name(&format!("meta-{leader}"));
    if !pids.is_empty() {
        signal(&pids, "-KILL");
    }
    !pids.is_empty()
}

/// Asserts that every object is listed exactly once and has the expected content.
fn assert_objects_intact(client: &S3, objects: u64) {
    block_on(async {
        let (mut listed, mut after) = (Vec::new(), None);
        loop {
            let page = client
                .list("", None, after.as_deref())
                .await
                .expect("a page");
            listed.extend(page.objects.into_iter().map(|(key, _)| key));
            match page.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        let expected: Vec<String> = (0..objects)
            .map(|number| format!("object-{number:05}"))
            .collect();
        assert_eq!(listed, expected);
        for number in 0..objects {
            client
                .get_compare(&expected[number as usize], &pattern(number))
                .await
                .expect("its object");
        }
    });
}

/// Starts a non-voting replica that hosts only the groups moved to it.
fn start_learner_replica(test_dir: &TestDirectory, cluster: &TestCluster) -> Process {
    let listen = SocketAddr::from(([127, 0, 0, 1], free_ports(1)));
    let mut file: MetaFile = config::read(&cluster.dir.join("meta-2/config.toml"))
        .expect("a replica configuration file");
    (file.id, file.listen, file.folder) = (9, listen.into(), test_dir.path().join("meta-9"));
    file.peers.insert("9".to_owned(), listen.into());
    // The empty directory belongs to a new replica, not to a lost one.
    file.replace_lost = false;
    let config_file = test_dir.path().join("meta-9.toml");
    config::write_private(&config_file, &file).expect("the new replica's configuration file");
    let log = File::create(test_dir.path().join("meta-9.log")).expect("its log");
    let mut replica = Command::new(program());
    replica
        .arg("meta")
        .arg("--config")
        .arg(&config_file)
        .stdout(log.try_clone().expect("its log"))
        .stderr(log);
    let replica = Process(replica.spawn().expect("failed to start"));
    let started = Instant::now();
    while let (false, reason) = tenfour(
        cluster,
        &["admin", "replica", "add", "--learner", &listen.to_string()],
    ) {
        assert!(started.elapsed() < TIMEOUT, "{reason}");
    }
    replica
}

#[test]
fn group_move_survives_leader_kills() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 2, &[]);
    let _host = start_learner_replica(&test_dir, &cluster);
    let move_group =
        |arguments: &[&str]| tenfour(&cluster, &[&["admin", "move-group"], arguments].concat());
    let (_, output) = move_group(&["--spread", "off"]);
    assert!(
        output.contains("1, 2, 3") && output.contains("groups do not move automatically"),
        "{output}"
    );
    let (is_started, error) = move_group(&["1", "--from", "1", "--to", "7"]);
    assert!(
        !is_started && error.contains("there is no replica 7"),
        "{error}"
    );

    let stop = Arc::new(AtomicBool::new(false));
    let clients = vec![cluster.client(0, "moved"), cluster.client(1, "moved")];
    block_on(async { clients[0].create_bucket().await.expect("bucket") });
    let objects = std::thread::scope(|scope| {
        let (load_stop, stop_guard) = (Arc::clone(&stop), StopOnDrop(stop));
        let load_thread = scope.spawn(move || block_on(load(clients, load_stop)));
        std::thread::sleep(Duration::from_secs(2));
        // Move the group away, and back again.
        for (from, to) in [("1", "9"), ("9", "1")] {
            let (is_started, text) = move_group(&["1", "--from", from, "--to", to]);
            assert!(is_started, "{text}");
            let (started, mut killed) = (Instant::now(), 0);
            loop {
                let current = status(&cluster)["metadata_move"].clone();
                if current.is_null() {
                    break;
                }
                assert!(started.elapsed() < TIMEOUT, "{current:#}");
                killed += u64::from(killed < 3 && kill_leader(&cluster, 1));
                std::thread::sleep(Duration::from_millis(300));
            }
            let (_, output) = move_group(&[]);
            let expected = if to == "9" { "2, 3, 9" } else { "1, 2, 3" };
            let row = output
                .lines()
                .find(|line| line.trim_start().starts_with("1 "));
            assert!(row.is_some_and(|row| row.contains(expected)), "{output}");
        }
        std::thread::sleep(Duration::from_secs(1));
        drop(stop_guard);
        load_thread.join().expect("no failure after retries")
    });
    assert!(objects > 20, "{objects}");
    assert_objects_intact(&cluster.client(1, "moved"), objects);
    let (is_intact, verify_output) = tenfour(&cluster, &["admin", "verify"]);
    assert!(is_intact, "{verify_output}");
    cluster.stop();
}

#[test]
fn group_split_survives_leader_kills() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 2, &[]);
    let (_, output) = tenfour(&cluster, &["admin", "split-group"]);
    assert!(
        output.contains("key slots")
            && output.contains("more than 20000000 objects are split automatically"),
        "{output}"
    );
    let (_, plan) = tenfour(&cluster, &["admin", "split-group", "1"]);
    assert!(plan.contains("To start, add --yes"), "{plan}");
    let (is_done, error) = tenfour(&cluster, &["admin", "split-group", "9", "--yes"]);
    assert!(
        !is_done && error.contains("there is no metadata group 9"),
        "{error}"
    );

    let stop = Arc::new(AtomicBool::new(false));
    let clients = vec![cluster.client(0, "split"), cluster.client(1, "split")];
    block_on(async { clients[0].create_bucket().await.expect("bucket") });
    let objects = std::thread::scope(|scope| {
        let (load_stop, stop_guard) = (Arc::clone(&stop), StopOnDrop(stop));
        let load_thread = scope.spawn(move || block_on(load(clients, load_stop)));
        std::thread::sleep(Duration::from_secs(2));
        for (group, kills) in [(1, 3), (2, 0)] {
            let (is_started, text) = tenfour(
                &cluster,
                &["admin", "split-group", &group.to_string(), "--yes"],
            );
            assert!(is_started, "{text}");
            let (started, mut killed) = (Instant::now(), 0);
            loop {
                let split = status(&cluster)["metadata_split"]["current"].clone();
                if split.is_null() {
                    break;
                }
                assert!(started.elapsed() < TIMEOUT, "{split:#}");
                killed += u64::from(killed < kills && kill_leader(&cluster, group));
                std::thread::sleep(Duration::from_millis(300));
            }
        }
        std::thread::sleep(Duration::from_secs(1));
        drop(stop_guard);
        load_thread.join().expect("no failure after retries")
    });
    assert_eq!(
        status(&cluster)["metadata_groups"]
            .as_array()
            .expect("groups")
            .len(),
        5
    );
    assert!(objects > 20, "{objects}");

    assert_objects_intact(&cluster.client(1, "split"), objects);
    let (is_intact, verify_output) = tenfour(&cluster, &["admin", "verify"]);
    assert!(is_intact, "{verify_output}");
    cluster.stop();
}
