//! Splits and moves metadata groups under client load, while their leaders are killed.
//!
//! A metadata group is a Raft group that holds a share of the objects' metadata. A split hands part
//! of that share to a new group. A move transfers a group from one metadata replica to another.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port, send_signal, tenfour_binary,
};
use std::fs::File;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, MetaFile};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the client load keeps retrying a failed request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

fn run_tenfour(cluster: &TestCluster, arguments: &[&str]) -> (bool, String) {
    let output = Command::new(tenfour_binary())
        .args(arguments)
        .arg("--data")
        .arg(&cluster.data_dir)
        .output();
    let output = output.expect("failed to run the command");
    let output_bytes = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&output_bytes).into_owned(),
    )
}

fn fetch_status_json(cluster: &TestCluster) -> serde_json::Value {
    let started_at = Instant::now();
    loop {
        // The status may be unavailable briefly while there is no leader.
        match run_tenfour(cluster, &["status", "--json"]) {
            (true, text) => return serde_json::from_str(&text).expect("JSON"),
            (false, error_text) => assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error_text}"),
        }
    }
}

fn object_pattern(object_number: u64) -> Pattern {
    // Include small objects, which are packed together into shared stripes. After a split, one such
    // stripe can hold objects of both the original metadata group and the new one.
    Pattern::new(
        object_number,
        [300, 20_000, 700_000][object_number as usize % 3] + object_number,
    )
}

/// Stops the client load when dropped, so that a failing test does not hang while it joins the load
/// thread.
struct StopLoadOnDrop(Arc<AtomicBool>);

impl Drop for StopLoadOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes and reads objects until `stop_flag` is set. Returns the number of objects written.
async fn run_load(clients: Vec<S3>, stop_flag: Arc<AtomicBool>) -> u64 {
    let mut object_number = 0;
    while !stop_flag.load(Ordering::Relaxed) {
        let key = format!("object-{object_number:05}");
        let started_at = Instant::now();
        for attempt_index in 0.. {
            let client = &clients[attempt_index % clients.len()];
            let put_and_verify = async {
                client.put(&key, object_pattern(object_number)).await?;
                client
                    .get_compare(&key, &object_pattern(object_number))
                    .await
            };
            let Err(error) = put_and_verify.await else {
                break;
            };
            assert!(
                started_at.elapsed() < RETRY_TIMEOUT,
                "{key}, after {attempt_index} retries: {error}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        object_number += 1;
    }
    object_number
}

/// Kills the metadata group's leader, and returns whether a leader was running. `tenfour up`
/// restarts the killed process.
fn kill_leader(cluster: &TestCluster, group_id: u64) -> bool {
    let status = fetch_status_json(cluster);
    let groups = status["metadata_groups"].as_array().expect("groups");
    let leader_id_json = groups
        .iter()
        .find(|group_json| group_json["group_id"] == group_id)
        .map(|group_json| &group_json["leader_id"]);
    let Some(leader_id) = leader_id_json.and_then(serde_json::Value::as_u64) else {
        return false;
    };
    let pids = cluster.pids_by_name(&format!("meta-{leader_id}"));
    if !pids.is_empty() {
        send_signal(&pids, "-KILL");
    }
    !pids.is_empty()
}

/// Asserts that every object is listed exactly once and has the expected content.
fn assert_objects_intact(client: &S3, object_count: u64) {
    block_on(async {
        let mut listed_keys = Vec::new();
        let mut continuation_token = None;
        loop {
            let list_page = client
                .list("", None, continuation_token.as_deref())
                .await
                .expect("failed to list the objects");
            listed_keys.extend(list_page.objects.into_iter().map(|(key, _)| key));
            match list_page.next {
                Some(next_token) => continuation_token = Some(next_token),
                None => break,
            }
        }
        let expected_keys: Vec<String> = (0..object_count)
            .map(|object_number| format!("object-{object_number:05}"))
            .collect();
        assert_eq!(listed_keys, expected_keys);
        for object_number in 0..object_count {
            client
                .get_compare(
                    &expected_keys[object_number as usize],
                    &object_pattern(object_number),
                )
                .await
                .expect("the object should be intact");
        }
    });
}

/// Starts metadata replica 9 and adds it to the cluster as a Raft learner. It hosts only the
/// metadata groups that are moved to it.
fn start_learner_replica(test_dir: &TestDirectory, cluster: &TestCluster) -> ChildGuard {
    let listen_address = SocketAddr::from(([127, 0, 0, 1], first_free_port(1)));
    let mut replica_config: MetaFile =
        config::read_toml_file(&cluster.data_dir.join("meta-2/config.toml"))
            .expect("failed to read the replica's configuration file");
    (replica_config.id, replica_config.listen, replica_config.dir) =
        (9, listen_address.into(), test_dir.path().join("meta-9"));
    replica_config
        .peers
        .insert("9".to_owned(), listen_address.into());
    // The directory is empty because the replica is new, not because its data was lost.
    replica_config.replace_lost = false;
    let config_path = test_dir.path().join("meta-9.toml");
    config::write_private_toml(&config_path, &replica_config)
        .expect("failed to write the new replica's configuration file");
    let log_file = File::create(test_dir.path().join("meta-9.log"))
        .expect("failed to create the replica's log");
    let mut command = Command::new(tenfour_binary());
    command
        .arg("meta")
        .arg("--config")
        .arg(&config_path)
        .stdout(
            log_file
                .try_clone()
                .expect("failed to clone the log file handle"),
        )
        .stderr(log_file);
    let replica = ChildGuard(command.spawn().expect("failed to start the replica"));
    let started_at = Instant::now();
    while let (false, error_text) = run_tenfour(
        cluster,
        &[
            "admin",
            "replica",
            "add",
            "--learner",
            &listen_address.to_string(),
        ],
    ) {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error_text}");
    }
    replica
}

async fn set_versioning(client: &S3, versioning_status: &str) {
    let versioning_config = format!(
        "<VersioningConfiguration><Status>{versioning_status}</Status></VersioningConfiguration>"
    );
    let request = client.ask("PUT", None, &[("versioning", "")], &[], versioning_config);
    request.await.expect("failed to set the versioning state");
}

/// Writes object versions that stay in the replication queue, and returns their keys and version
/// ids.
///
/// The bucket "source" replicates to the bucket "copy" in the same cluster. Versioning is suspended
/// on "copy" before the versions are written, so every attempt to replicate them fails.
fn fill_replication_queue(cluster: &TestCluster) -> Vec<(String, String)> {
    let access_key_arg = format!("--access-key={}", cluster.credentials.access_key);
    let secret_key_arg = format!("--secret-key={}", cluster.credentials.secret_key);
    let endpoint = cluster.endpoints[0].as_str();
    let add_remote_args = [
        "remote",
        "add",
        "self",
        endpoint,
        &access_key_arg,
        &secret_key_arg,
    ];
    let (is_added, output) = run_tenfour(cluster, &add_remote_args);
    assert!(is_added, "{output}");
    block_on(async {
        let source_client = cluster.client(0, "source");
        let destination_client = cluster.client(0, "copy");
        for client in [&source_client, &destination_client] {
            client.create_bucket().await.expect("a bucket");
            set_versioning(client, "Enabled").await;
        }
        let replication_config = "<ReplicationConfiguration><Role>self</Role><Rule><Status>Enabled</Status>\
            <Prefix></Prefix><Destination><Bucket>arn:aws:s3:::copy</Bucket></Destination></Rule>\
            </ReplicationConfiguration>";
        let request = source_client.ask(
            "PUT",
            None,
            &[("replication", "")],
            &[],
            replication_config.to_owned(),
        );
        request.await.expect("failed to configure replication");
        set_versioning(&destination_client, "Suspended").await;
        let mut keys_and_version_ids = Vec::new();
        for key in (0..20).map(|number| format!("queued/{number}")) {
            let response = source_client
                .ask("PUT", Some(&key), &[], &[], key.clone())
                .await;
            let response = response.expect("failed to store the object");
            let version_id = response.header("x-amz-version-id").expect("a version id");
            keys_and_version_ids.push((key, version_id.to_owned()));
        }
        keys_and_version_ids
    })
}

/// Enables versioning again on the destination bucket of `fill_replication_queue`, and waits until
/// all the queued versions have been replicated.
fn drain_replication_queue(cluster: &TestCluster, queued_versions: &[(String, String)]) {
    let wait_for_pending_count = |expected_count: usize| {
        let started_at = Instant::now();
        loop {
            let (_, output) = run_tenfour(cluster, &["admin", "replication", "status", "--json"]);
            let replication_status: serde_json::Value =
                serde_json::from_str(&output).unwrap_or_default();
            if replication_status["buckets"][0]["pending_versions"] == expected_count {
                return;
            }
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "{output}");
            std::thread::sleep(Duration::from_millis(300));
        }
    };
    wait_for_pending_count(queued_versions.len());
    block_on(set_versioning(&cluster.client(0, "copy"), "Enabled"));
    wait_for_pending_count(0);
    block_on(async {
        let destination_client = cluster.client(0, "copy");
        for (key, version_id) in queued_versions {
            let response = destination_client
                .ask("HEAD", Some(key), &[], &[], String::new())
                .await;
            let response = response.expect("the replicated version should exist");
            assert_eq!(
                response.header("x-amz-version-id"),
                Some(version_id.as_str())
            );
        }
    });
}

#[test]
fn metadata_group_move_survives_leader_kills() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 2, &["--nodes", "4"]);
    let _learner = start_learner_replica(&test_dir, &cluster);
    let run_move_group =
        |move_args: &[&str]| run_tenfour(&cluster, &[&["admin", "move-group"], move_args].concat());
    let (_, output) = run_move_group(&["--spread", "off"]);
    assert!(
        output.contains("1, 2, 3") && output.contains("groups do not move automatically"),
        "{output}"
    );
    let (has_started, error) = run_move_group(&["1", "--from", "1", "--to", "7"]);
    assert!(
        !has_started && error.contains("there is no replica 7"),
        "{error}"
    );

    let queued_versions = fill_replication_queue(&cluster);
    let stop_flag = Arc::new(AtomicBool::new(false));
    let clients = vec![cluster.client(0, "moved"), cluster.client(1, "moved")];
    block_on(async { clients[0].create_bucket().await.expect("bucket") });
    let object_count = std::thread::scope(|scope| {
        let load_stop_flag = Arc::clone(&stop_flag);
        let stop_guard = StopLoadOnDrop(stop_flag);
        let load_thread = scope.spawn(move || block_on(run_load(clients, load_stop_flag)));
        std::thread::sleep(Duration::from_secs(2));
        // Move metadata group 1 from replica 1 to replica 9, and back again.
        for (source_replica_id, destination_replica_id) in [("1", "9"), ("9", "1")] {
            let (has_started, move_output) = run_move_group(&[
                "1",
                "--from",
                source_replica_id,
                "--to",
                destination_replica_id,
            ]);
            assert!(has_started, "{move_output}");
            let started_at = Instant::now();
            let mut kill_count = 0;
            loop {
                let current_move = fetch_status_json(&cluster)["metadata_move"].clone();
                if current_move.is_null() {
                    break;
                }
                assert!(started_at.elapsed() < WAIT_TIMEOUT, "{current_move:#}");
                kill_count += u64::from(kill_count < 3 && kill_leader(&cluster, 1));
                std::thread::sleep(Duration::from_millis(300));
            }
            let (_, output) = run_move_group(&[]);
            let expected_replicas = if destination_replica_id == "9" {
                "2, 3, 9"
            } else {
                "1, 2, 3"
            };
            let row = output
                .lines()
                .find(|line| line.trim_start().starts_with("1 "));
            assert!(
                row.is_some_and(|row| row.contains(expected_replicas)),
                "{output}"
            );
        }
        std::thread::sleep(Duration::from_secs(1));
        drop(stop_guard);
        load_thread
            .join()
            .expect("a request of the client load failed despite retries")
    });
    assert!(object_count > 20, "{object_count}");
    assert_objects_intact(&cluster.client(1, "moved"), object_count);
    drain_replication_queue(&cluster, &queued_versions);
    let (is_intact, verify_output) = run_tenfour(&cluster, &["admin", "verify"]);
    assert!(is_intact, "{verify_output}");
    cluster.stop();
}

#[test]
fn metadata_group_split_survives_leader_kills() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 2, &["--nodes", "4"]);
    let (_, output) = run_tenfour(&cluster, &["admin", "split-group"]);
    assert!(
        output.contains("key slots")
            && output.contains("more than 20000000 objects are split automatically"),
        "{output}"
    );
    let (_, dry_run_output) = run_tenfour(&cluster, &["admin", "split-group", "1"]);
    assert!(
        dry_run_output.contains("To start, add --yes"),
        "{dry_run_output}"
    );
    let (succeeded, error) = run_tenfour(&cluster, &["admin", "split-group", "9", "--yes"]);
    assert!(
        !succeeded && error.contains("there is no metadata group 9"),
        "{error}"
    );

    let stop_flag = Arc::new(AtomicBool::new(false));
    let clients = vec![cluster.client(0, "split"), cluster.client(1, "split")];
    block_on(async { clients[0].create_bucket().await.expect("bucket") });
    let object_count = std::thread::scope(|scope| {
        let load_stop_flag = Arc::clone(&stop_flag);
        let stop_guard = StopLoadOnDrop(stop_flag);
        let load_thread = scope.spawn(move || block_on(run_load(clients, load_stop_flag)));
        std::thread::sleep(Duration::from_secs(2));
        for (group_id, max_kills) in [(1, 3), (2, 0)] {
            let (has_started, split_output) = run_tenfour(
                &cluster,
                &["admin", "split-group", &group_id.to_string(), "--yes"],
            );
            assert!(has_started, "{split_output}");
            let started_at = Instant::now();
            let mut kill_count = 0;
            loop {
                let current_split =
                    fetch_status_json(&cluster)["metadata_split"]["current"].clone();
                if current_split.is_null() {
                    break;
                }
                assert!(started_at.elapsed() < WAIT_TIMEOUT, "{current_split:#}");
                kill_count += u64::from(kill_count < max_kills && kill_leader(&cluster, group_id));
                std::thread::sleep(Duration::from_millis(300));
            }
        }
        std::thread::sleep(Duration::from_secs(1));
        drop(stop_guard);
        load_thread
            .join()
            .expect("a request of the client load failed despite retries")
    });
    assert_eq!(
        fetch_status_json(&cluster)["metadata_groups"]
            .as_array()
            .expect("groups")
            .len(),
        5
    );
    assert!(object_count > 20, "{object_count}");

    assert_objects_intact(&cluster.client(1, "split"), object_count);
    let (is_intact, verify_output) = run_tenfour(&cluster, &["admin", "verify"]);
    assert!(is_intact, "{verify_output}");
    cluster.stop();
}
