//! Tests rolling upgrades and partial rollbacks while clients write and read.
//!
//! The cluster's feature level decides which message and storage formats its processes may use. An
//! administrator raises the level after all processes are upgraded. Releases are named after their
//! git commits, such as be64bb09.
//!
//! Some tests run the real binary of an earlier release, which `tools/build-release` builds. The
//! others simulate an older release by pinning this build to that release's feature level. The pin
//! is the `level` option in the `[cluster]` section. A pinned process advertises that level, and
//! neither sends nor stores anything that needs a newer level.

use crate::common::{
    TestCluster, TestDirectory, block_on, find_installed_tool, first_free_port,
    retry_until_success, send_signal, tenfour_binary,
};
use crate::handles::assert_fallback_on_old_gateway;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tenfour_client::native::{Client, ClientConfig, GetItem, PutItem};
use tenfour_client::{ClientError, Pattern, S3};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::{
    ClusterCommand, ClusterQuery, ClusterResponse, IndexQuery, IndexResponse,
};
use tenfour_placement::NodeState;
use tenfour_types::{Level, NodeId, PlacementGroupId};

/// The cluster feature level of release d270f17.
const FIRST_RELEASE_LEVEL: Level = Level(2);
/// The commit of the latest release, and its feature level.
const PREVIOUS_RELEASE: &str = "f04d70f5";
const PREVIOUS_RELEASE_LEVEL: Level = Level(5);
/// Maximum time for a terminated process to restart and serve again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the background load keeps retrying a failed request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Size of each record that the background load appends.
const RECORD_BYTES: u64 = 100;
/// Quota of the cache bucket that the background load writes to.
const CACHE_OBJECTS_MAX: usize = 8;

/// Background load: runs numbered steps through all gateways until stopped.
struct BackgroundLoad {
    stop_flag: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<u64>,
    retry_count: Arc<AtomicU64>,
}

impl BackgroundLoad {
    /// `clients` has one element per gateway. A step that fails is repeated with the next one.
    fn start<C, F>(clients: Vec<C>, step: impl Fn(C, u64) -> F + Send + 'static) -> Self
    where
        C: Clone + Send + 'static,
        F: Future<Output = Result<(), ClientError>> + Send,
    {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let retry_count = Arc::new(AtomicU64::new(0));
        let task_stop_flag = Arc::clone(&stop_flag);
        let task_retry_count = Arc::clone(&retry_count);
        let task = tokio::spawn(async move {
            let mut step_number = 0;
            while !task_stop_flag.load(Ordering::Relaxed) {
                step_number += 1;
                let started_at = Instant::now();
                for attempt_index in 0.. {
                    let client_index = (step_number as usize + attempt_index) % clients.len();
                    let attempt = step(clients[client_index].clone(), step_number);
                    let Err(error) = attempt.await else {
                        break;
                    };
                    assert!(
                        started_at.elapsed() < RETRY_TIMEOUT,
                        "step {step_number}, after {attempt_index} retries: {error}"
                    );
                    task_retry_count.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            step_number
        });
        Self {
            stop_flag,
            task,
            retry_count,
        }
    }

    /// Returns the number of completed steps, and the number of retries.
    async fn stop_and_wait(self) -> (u64, u64) {
        self.stop_flag.store(true, Ordering::Relaxed);
        (
            self.task
                .await
                .expect("a request of the background load failed despite retries"),
            self.retry_count.load(Ordering::Relaxed),
        )
    }
}

fn object_body(number: u64) -> Pattern {
    Pattern::new(number, 1 + number * 7_001 % 400_000)
}

async fn put_and_read_object(client: S3, number: u64) -> Result<(), ClientError> {
    let key = format!("object-{number}");
    client.put(&key, object_body(number)).await?;
    client.get_compare(&key, &object_body(number)).await?;
    Ok(())
}

async fn assert_objects_are_intact(client: &S3, object_count: u64) {
    for number in 1..=object_count {
        client
            .get_compare(&format!("object-{number}"), &object_body(number))
            .await
            .expect("an acknowledged object should be intact");
    }
}

fn log_record(number: u64) -> String {
    format!("{number:>width$}", width = RECORD_BYTES as usize)
}

/// Appends a record to the object `log`, and reads it back. The first record has the number 1.
async fn append_and_read_record(client: &S3, number: u64) -> Result<(), ClientError> {
    let record = bytes::Bytes::from(log_record(number));
    let offset = (number - 1) * RECORD_BYTES;
    let offset_text = offset.to_string();
    let headers = [("x-amz-write-offset-bytes", offset_text.as_str())];
    let append = client.ask("PUT", Some("log"), &[], &headers, record.clone());
    // If the offset is wrong, an earlier attempt must have stored the record.
    if let Err(error) = append.await
        && !error.to_string().contains("InvalidWriteOffset")
    {
        return Err(error);
    }
    // The range ends one byte beyond the record, to detect a duplicate.
    let range = (offset, offset + RECORD_BYTES);
    assert_eq!(client.get_bytes("log", Some(range)).await?, record);
    Ok(())
}

/// Restarts the processes and pins them to the feature level `pinned_level`. `None` removes the
/// pin.
async fn restart_with_level(
    cluster: &TestCluster,
    metadata: &Metadata,
    process_names: &[String],
    pinned_level: Option<Level>,
) {
    for process_name in process_names {
        let config_path = cluster.data_dir.join(process_name).join("config.toml");
        let old_config_text = std::fs::read_to_string(&config_path)
            .expect("failed to read the process's configuration");
        let lines_without_level: Vec<&str> = old_config_text
            .lines()
            .filter(|line| !line.starts_with("level = "))
            .collect();
        let cluster_header_with_level =
            pinned_level.map_or(String::new(), |level| format!("[cluster]\nlevel = {level}"));
        let new_config_text = if cluster_header_with_level.is_empty() {
            lines_without_level.join("\n")
        } else {
            lines_without_level
                .join("\n")
                .replace("[cluster]", &cluster_header_with_level)
        };
        std::fs::write(&config_path, new_config_text)
            .expect("failed to write the process's configuration");
    }
    restart_with_same_config(cluster, metadata, process_names).await;
}

/// Terminates the processes, and waits until the supervisor has restarted them and they are serving
/// again.
async fn restart_with_same_config(
    cluster: &TestCluster,
    metadata: &Metadata,
    process_names: &[String],
) {
    let old_pids: Vec<u32> = process_names
        .iter()
        .flat_map(|process_name| cluster.pids_by_name(process_name))
        .collect();
    assert_eq!(old_pids.len(), process_names.len(), "{process_names:?}");
    send_signal(&old_pids, "-TERM");
    let started_at = Instant::now();
    for process_name in process_names {
        while cluster
            .pids_by_name(process_name)
            .first()
            .is_none_or(|pid| old_pids.contains(pid))
            || !is_serving(metadata, process_name, started_at).await
        {
            assert!(
                started_at.elapsed() < RESTART_TIMEOUT,
                "{process_name} did not restart: {}",
                cluster.read_log(process_name)
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Returns whether a restarted process is serving again.
///
/// - A storage node is serving once it has sent a heartbeat after `restarted_at`.
/// - A metadata replica is serving once the metadata service again tolerates one failure.
/// - A gateway always counts as serving, because clients fail over to the other gateway.
async fn is_serving(metadata: &Metadata, process_name: &str, restarted_at: Instant) -> bool {
    match process_name.split_once('-') {
        Some(("node", node_id_text)) => match metadata.cluster_query(ClusterQuery::Status).await {
            Ok(ClusterResponse::Status(status)) => {
                let node_id = NodeId(
                    node_id_text
                        .parse()
                        .expect("a node's name should end with its id"),
                );
                status
                    .node_silence_ms
                    .get(&node_id)
                    .is_some_and(|silent_ms| {
                        u128::from(*silent_ms) + 600 < restarted_at.elapsed().as_millis()
                    })
            }
            _ => false,
        },
        Some(("meta", _)) => metadata
            .status()
            .await
            .is_ok_and(|status| status.tolerated_failures() == Some(1)),
        _ => true,
    }
}

/// Runs `command_line` with `binary` against the cluster, as root. Returns its standard output.
fn run_command(binary: &Path, cluster: &TestCluster, command_line: &str) -> String {
    let output = Command::new(binary)
        .args(command_line.split(' '))
        .arg("--data")
        .arg(&cluster.data_dir)
        .env("AWS_ACCESS_KEY_ID", &cluster.credentials.access_key)
        .env("AWS_SECRET_ACCESS_KEY", &cluster.credentials.secret_key)
        .output()
        .expect("failed to run the command");
    assert!(output.status.success(), "{command_line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn run_admin_level(cluster: &TestCluster, extra_args: &[&str]) -> (bool, String) {
    let output = Command::new(tenfour_binary())
        .args(["admin", "level", "--data"])
        .arg(&cluster.data_dir)
        .args(extra_args)
        .output();
    let output = output.expect("failed to run the command");
    let output_bytes = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&output_bytes).into_owned(),
    )
}

/// Raises the cluster to the newest level as soon as all processes report that they support it.
async fn raise_level(cluster: &TestCluster, metadata: &Metadata) {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        match run_admin_level(cluster, &["--raise"]) {
            (true, _) => break,
            (false, error_text) => assert!(Instant::now() < deadline, "{error_text}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(
        metadata
            .refresh_level()
            .await
            .expect("failed to read the feature level")
            .level,
        Level::NEWEST
    );
}

/// Waits until the stripe index, which maps each placement group to its stripes, lists all stripes.
/// The index does not exist at feature level 1, so it is built in the background after the upgrade.
async fn wait_for_stripe_index(metadata: &Metadata) {
    let placement_group_ids: Vec<PlacementGroupId> = (0..)
        .map(PlacementGroupId)
        .zip(&metadata.map().groups)
        .map(|(placement_group_id, _)| placement_group_id)
        .collect();
    let started_at = Instant::now();
    let page_limit = 4096;
    for metadata_group_id in metadata.index_groups() {
        let run_query = async |query| {
            metadata
                .query(metadata_group_id, query)
                .await
                .expect("the metadata service should respond")
                .response
        };
        loop {
            let ids_query = IndexQuery::StripeIds {
                placement_groups: placement_group_ids.clone(),
                after: None,
                up_to: None,
                limit: page_limit,
            };
            let ids_response = run_query(ids_query).await;
            let rows_response = run_query(IndexQuery::Stripes {
                after: None,
                limit: page_limit,
            })
            .await;
            // Compare the index with the stripe table, and retry on a mismatch. Even a complete
            // index can differ from the table, if a stripe was freed between the two queries.
            if let (IndexResponse::StripeIds(Some(id_page)), IndexResponse::Stripes(rows)) =
                (ids_response, rows_response)
                && !id_page.items.is_empty()
                && (id_page.up_to.is_some() || id_page.items.len() == rows.len())
                && rows
                    .iter()
                    .zip(&id_page.items)
                    .all(|(row, (stripe_id, placement_group_id))| {
                        (row.id, row.group) == (*stripe_id, *placement_group_id)
                    })
            {
                break;
            }
            assert!(
                started_at.elapsed() < RESTART_TIMEOUT,
                "timed out waiting for the stripe index of {metadata_group_id} to list all stripes"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// At feature level 1, nodes report neither the actual nor the configured rate at which they move
/// shards. `tenfour status` therefore cannot estimate how long rebalancing will take.
#[test]
fn status_works_at_feature_level_1_while_shards_move() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "5", "--level", "1"]);
    // Pause the nodes, so that the shard moves do not complete.
    send_signal(&cluster.pids_by_role("node"), "-STOP");
    block_on(async {
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        let mark_out_command = ClusterCommand::SetNodeState {
            node: NodeId(5),
            state: NodeState::Out,
        };
        metadata
            .cluster_command(mark_out_command)
            .await
            .expect("the metadata service should respond")
            .expect("the node should be marked out");
    });
    let output = Command::new(tenfour_binary())
        .args(["status", "--data"])
        .arg(&cluster.data_dir)
        .output()
        .expect("failed to run tenfour status");
    send_signal(&cluster.pids_by_role("node"), "-CONT");
    let status_text =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(status_text.contains("time left unknown"), "{status_text}");
}

/// Raising a cluster from level 1 directly to the newest level must also enable the features of
/// level 2.
#[test]
fn feature_level_is_raised_from_1_directly_to_newest() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "1", "--level", "1"]);
    block_on(async {
        let client = cluster.client(0, "old");
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for object_number in 1..=5 {
            client
                .put(
                    &format!("object-{object_number}"),
                    Pattern::new(object_number, 100_000),
                )
                .await
                .expect("failed to store the object");
        }
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        for process_name in ["meta-1", "meta-2", "meta-3", "node-01", "gateway-1"] {
            restart_with_level(&cluster, &metadata, &[process_name.to_owned()], None).await;
        }
        raise_level(&cluster, &metadata).await;
        wait_for_stripe_index(&metadata).await;
    });
}

#[test]
fn clients_with_retries_see_no_errors_during_rolling_upgrade_and_rollback() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 2, &["--level", &FIRST_RELEASE_LEVEL.to_string()]);
    let node_names = |node_numbers: std::ops::RangeInclusive<u32>| {
        node_numbers
            .map(|number| format!("node-{number:02}"))
            .collect()
    };
    block_on(async {
        let client = cluster.client(0, "upgraded");
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        client
            .put("before", Pattern::new(1, 100_000))
            .await
            .expect("failed to store the object");
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        assert_eq!(metadata.level(), FIRST_RELEASE_LEVEL);
        let load = BackgroundLoad::start(
            vec![cluster.client(0, "upgraded"), cluster.client(1, "upgraded")],
            put_and_read_object,
        );
        let started_at = Instant::now();
        let restart_at_level = |process_names: Vec<String>, level| {
            let cluster = &cluster;
            let metadata = &metadata;
            async move { restart_with_level(cluster, metadata, &process_names, level).await }
        };
        restart_at_level(vec!["meta-1".to_owned()], None).await;
        restart_at_level(node_names(1..=3), None).await;
        let (raise_succeeded, error_text) = run_admin_level(&cluster, &["--raise"]);
        assert!(
            !raise_succeeded && error_text.contains("feature level above 2"),
            "{error_text}"
        );
        // Roll back one replica and one node, as if the new release were faulty.
        restart_at_level(vec!["meta-1".to_owned()], Some(FIRST_RELEASE_LEVEL)).await;
        restart_at_level(node_names(1..=1), Some(FIRST_RELEASE_LEVEL)).await;
        for replica_number in 1..=3 {
            restart_at_level(vec![format!("meta-{replica_number}")], None).await;
        }
        for process_names in [
            node_names(1..=1),
            node_names(4..=6),
            node_names(7..=9),
            node_names(10..=12),
            node_names(13..=14),
        ] {
            restart_at_level(process_names, None).await;
        }
        for gateway_number in 1..=2 {
            restart_at_level(vec![format!("gateway-{gateway_number}")], None).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let error = client
            .enable_versioning()
            .await
            .expect_err("enabling versioning should fail below feature level 3");
        assert!(
            error.to_string().contains("requires feature level 3"),
            "{error}"
        );
        raise_level(&cluster, &metadata).await;
        let (object_count, retry_count) = load.stop_and_wait().await;
        println!(
            "{object_count} objects written and read meanwhile, {retry_count} retries, {:?}",
            started_at.elapsed()
        );
        assert!(object_count > 10);

        // An object written before versioning was enabled becomes its key's null version, and is
        // kept alongside new versions.
        client
            .enable_versioning()
            .await
            .expect("failed to enable versioning");
        client
            .put("before", Pattern::new(7, 100))
            .await
            .expect("failed to store the new version");
        assert_eq!(
            client
                .list_versions("before")
                .await
                .expect("failed to list the versions"),
            2
        );
        client
            .get_compare("before", &Pattern::new(7, 100))
            .await
            .expect("the new version should be readable");

        // Metadata groups created by the older release can now be split.
        for group_id in ["1", "2"] {
            let split_args = [
                "admin",
                "split-group",
                group_id,
                "--yes",
                "--wait",
                "--data",
            ];
            let split_output = Command::new(tenfour_binary())
                .args(split_args)
                .arg(&cluster.data_dir)
                .output()
                .expect("failed to run the command");
            assert!(
                split_output.status.success(),
                "{}",
                String::from_utf8_lossy(&split_output.stderr)
            );
        }
        client
            .get_compare("before", &Pattern::new(7, 100))
            .await
            .expect("the new version should be readable after the split");
        assert_objects_are_intact(&client, object_count).await;
    });
    // Simulate a node that restarts with an old release, by pinning it to level 2. The cluster must
    // reject the node, and the node's log must say why.
    let config_path = cluster.data_dir.join("node-05/config.toml");
    let config_text =
        std::fs::read_to_string(&config_path).expect("failed to read the node's configuration");
    std::fs::write(
        &config_path,
        config_text.replace("[cluster]", "[cluster]\nlevel = 2"),
    )
    .expect("failed to write the node's configuration");
    send_signal(&cluster.pids_by_name("node-05"), "-TERM");
    let started_at = Instant::now();
    let expected_error = format!(
        "the cluster is at level {}: run a newer version of tenfour",
        Level::NEWEST
    );
    while !cluster.read_log("node-05").contains(&expected_error) {
        assert!(
            started_at.elapsed() < RESTART_TIMEOUT,
            "{}",
            cluster.read_log("node-05")
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Checks the batch calls `put_many` and `get_many`. They must also work when they fall back to one
/// request per item. The client falls back if its gateway runs release be64bb09. A newer gateway
/// falls back in its own requests to metadata replicas and nodes, until the feature level is
/// raised.
async fn assert_batches_work(cluster: &TestCluster, rdma_address: &str, bucket: &str) {
    let credentials = &cluster.credentials;
    let mut client_config = ClientConfig::new(&credentials.access_key, &credentials.secret_key);
    let parsed_endpoint = format!("tcp:{rdma_address}").parse();
    client_config.endpoints = vec![parsed_endpoint.expect("invalid endpoint")];
    client_config.retry.overwrite = true;
    let client = Client::connect(client_config)
        .await
        .expect("failed to connect");
    let put_items = [("small", 10), ("large", 600_000)].map(|(key, size)| {
        let body = client.adopt_bytes(vec![key.as_bytes()[0]; size].into());
        PutItem::new(key, body.freeze())
    });
    let put_results = client.put_many(bucket, &put_items).await;
    for result in put_results.expect("failed to send the batch") {
        result.expect("failed to store an item");
    }

    let get_items = ["small", "missing", "large"].map(GetItem::new);
    let buffer = client.adopt_bytes(vec![0; 600_010].into());
    let (buffer, result) = client.get_many(bucket, &get_items, buffer).await;
    let buffer = buffer.expect("the buffer should be returned");
    let batch = result.expect("failed to read the batch");
    let get_results: Vec<_> = batch
        .items
        .iter()
        .map(|result| match result {
            Ok(item) => Ok(buffer[item.span()].to_vec()),
            Err(error) => Err(error.code()),
        })
        .collect();
    let expected_results = [
        Ok(vec![b's'; 10]),
        Err(Some("NoSuchKey")),
        Ok(vec![b'l'; 600_000]),
    ];
    assert!(get_results == expected_results, "{:?}", batch.items);
}

/// The gateway of release be64bb09 has neither batches nor handles, so today's client falls back.
#[test]
#[ignore = "needs an older release: run `./check release-0.2 release-0.3 older-releases`"]
fn client_falls_back_on_a_gateway_of_be64bb09() {
    let release_binary = find_installed_tool("released/be64bb09/tenfour").expect("not built");
    let test_dir = TestDirectory::new();
    let launcher_path = test_dir.path().join("launcher");
    let launcher_script = format!(
        "#!/bin/sh\nshift 2\nexec '{}' \"$@\"\n",
        release_binary.display()
    );
    std::fs::write(&launcher_path, launcher_script).unwrap();
    std::fs::set_permissions(&launcher_path, std::fs::Permissions::from_mode(0o755)).unwrap();
    let env_vars = [("TENFOUR_LAUNCHER", launcher_path.to_str().unwrap())];
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    let up_args = [
        "--nodes",
        "5",
        "--level",
        "3",
        "--rdma",
        &rdma_address,
        "--region",
        "us-east-1",
    ];
    let cluster = TestCluster::try_start(&test_dir, 1, &up_args, &env_vars).unwrap();
    block_on(async {
        assert_fallback_on_old_gateway(&cluster).await;
        assert_batches_work(&cluster, &rdma_address, "models").await;
    });
}

/// The benchmark of `release_binary` uses that release's SDK, and verifies all that it reads.
fn assert_released_sdk_works(release_binary: &Path, cluster: &TestCluster) {
    let short_run = "bench rdma --fabric shm --sizes 4KiB --concurrency 2 --seconds 1 --rounds 1";
    for workload in ["--batch 8", "--open 2MiB"] {
        run_command(release_binary, cluster, &format!("{short_run} {workload}"));
    }
}

/// That release's SDK names handles and batches by suffixes of the bucket name, which today's SDK
/// does not send to today's gateway.
#[test]
#[ignore = "needs an older release: run `./check release-0.2 release-0.3 older-releases`"]
fn sdk_of_d580d240_works_with_this_gateway() {
    let release_binary = find_installed_tool("released/d580d240/tenfour").expect("not built");
    let test_dir = TestDirectory::new();
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "3", "--rdma", &rdma_address]);
    assert_released_sdk_works(&release_binary, &cluster);
}

/// Level 4 is that of release d580d240, which has batches but no appends.
#[test]
fn cluster_held_at_level_4_rejects_appends_until_it_is_raised() {
    let test_dir = TestDirectory::new();
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    let up_args = ["--nodes", "1", "--rdma", &rdma_address, "--level"];
    let cluster = TestCluster::start(&test_dir, 1, &[&up_args[..], &["4"]].concat());
    block_on(async {
        let client = cluster.client(0, "held");
        client.create_bucket().await.unwrap();
        put_and_read_object(client.clone(), 1).await.unwrap();
        assert_batches_work(&cluster, &rdma_address, "held").await;
        let error = append_and_read_record(&client, 1).await.unwrap_err();
        assert!(error.to_string().contains("NotImplemented"), "{error}");
    });
    cluster.stop();

    let newest_level = Level::NEWEST.to_string();
    let cluster = TestCluster::start(&test_dir, 1, &[&up_args[..], &[&newest_level]].concat());
    block_on(async {
        let cluster_section = read_local_cluster_section(&cluster.data_dir).unwrap();
        raise_level(&cluster, &connect(&cluster_section).await.unwrap()).await;
        let client = cluster.client(0, "held");
        retry_until_success(async || append_and_read_record(&client, 1).await).await;
        assert_objects_are_intact(&client, 1).await;
    });
}

/// Clients of one gateway, for a user who has a share.
#[derive(Clone)]
struct Tenant {
    ordinary_bucket: S3,
    cache_bucket: S3,
}

impl Tenant {
    /// Creates the user and its buckets with `binary`. Returns clients for each gateway.
    async fn create(binary: &Path, cluster: &TestCluster) -> Vec<Self> {
        let access_key = "training-key";
        let secret_key = "training-secret-key";
        let run_admin =
            |arguments: &str| run_command(binary, cluster, &format!("admin {arguments}"));
        run_admin(&format!(
            "user add training --access-key {access_key} --secret-key {secret_key}"
        ));
        let client = |endpoint: &str, bucket: &str| {
            S3::new(endpoint, "us-east-1", bucket, access_key, secret_key).expect("a client")
        };
        for bucket in ["upgraded", "cached"] {
            let client = client(&cluster.endpoints[0], bucket);
            retry_until_success(async || client.create_bucket().await).await;
        }
        run_admin("cache set cached --expire-after 1h");
        run_admin(&format!(
            "quota set --bucket cached --objects {CACHE_OBJECTS_MAX}"
        ));
        run_admin("quota set --user training --weight 37 --requests-per-second 987");
        let tenant = |endpoint: &String| Self {
            ordinary_bucket: client(endpoint, "upgraded"),
            cache_bucket: client(endpoint, "cached"),
        };
        cluster.endpoints.iter().map(tenant).collect()
    }

    async fn write_and_read(self, step_number: u64) -> Result<(), ClientError> {
        append_and_read_record(&self.ordinary_bucket, step_number).await?;
        put_and_read_object(self.ordinary_bucket, step_number).await?;
        put_and_read_object(self.cache_bucket, step_number).await
    }

    /// Asserts that `binary` shows the settings that `create` made.
    fn assert_settings_are_kept(binary: &Path, cluster: &TestCluster) {
        let quotas = run_command(binary, cluster, "admin quota show");
        assert!(
            quotas.contains(" 37 ") && quotas.contains("987"),
            "{quotas}"
        );
        let caches = run_command(binary, cluster, "admin cache list");
        assert!(caches.contains("cached"), "{caches}");
    }

    async fn assert_data_is_intact(&self, step_count: u64) {
        assert_objects_are_intact(&self.ordinary_bucket, step_count).await;
        let log = self.ordinary_bucket.get_bytes("log", None).await;
        let expected_log: String = (1..=step_count).map(log_record).collect();
        assert_eq!(log.expect("failed to read the log"), expected_log);

        let listing = self.cache_bucket.list("", None, None).await;
        let cached_objects = listing.expect("failed to list the cache").objects;
        // Each of the two metadata groups may keep one object beyond its share of the quota.
        assert!(
            (1..=CACHE_OBJECTS_MAX + 2).contains(&cached_objects.len()),
            "{cached_objects:?}"
        );
    }
}

/// Upgrades all processes but one to this build, rolls them back to the previous release, and then
/// upgrades every process. Meanwhile a user with a share writes objects, appends to a log and
/// overfills a cache. Data and settings written in each phase must stay usable.
#[test]
fn cluster_keeps_serving_during_upgrade_from_previous_release_and_rollback() {
    let release_path = format!("released/{PREVIOUS_RELEASE}/tenfour");
    let Some(release_binary) = find_installed_tool(&release_path) else {
        return;
    };
    let this_binary = Path::new(tenfour_binary());
    let test_dir = TestDirectory::new();
    // The launcher script selects each process's binary. It runs this build if `marker_dir` has a
    // file named after the process, and the released binary otherwise.
    let launcher_path = test_dir.path().join("launcher");
    let marker_dir = test_dir.path().join("upgraded");
    std::fs::create_dir(&marker_dir).expect("failed to create the marker directory");
    let launcher_script = format!(
        "#!/bin/sh\nprogram='{}'\n[ -e '{}'/\"$1\" ] && program=$2\nshift 2\nexec \"$program\" \
         \"$@\"\n",
        release_binary.display(),
        marker_dir.display()
    );
    std::fs::write(&launcher_path, launcher_script).expect("failed to write the launcher script");
    std::fs::set_permissions(&launcher_path, std::fs::Permissions::from_mode(0o755))
        .expect("failed to make the launcher script executable");
    let env_vars = [
        (
            "TENFOUR_LAUNCHER",
            launcher_path
                .to_str()
                .expect("the launcher's path should be UTF-8"),
        ),
        ("TENFOUR__GATEWAY__DRAIN", "1s"),
    ];
    let rdma_address = format!("127.0.0.1:{}", first_free_port(2));
    // Like every cluster of the release, this one has a region.
    let up_args = [
        "--nodes",
        "5",
        "--rdma",
        &rdma_address,
        "--region",
        "us-east-1",
    ];
    let cluster = TestCluster::try_start(&test_dir, 2, &up_args, &env_vars)
        .expect("failed to start a cluster with the released binary");
    let names_for_role = |role: &str, process_count: u32, digit_count: usize| -> Vec<String> {
        (1..=process_count)
            .map(|number| format!("{role}-{number:0digit_count$}"))
            .collect()
    };
    let process_names = [
        names_for_role("meta", 3, 1),
        names_for_role("node", 5, 2),
        names_for_role("gateway", 2, 1),
    ]
    .concat();
    // One process keeps running the old release. The feature level then cannot be raised, so a
    // rollback stays possible.
    let all_processes_but_last = &process_names[..process_names.len() - 1];
    block_on(async {
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        assert_eq!(metadata.level(), PREVIOUS_RELEASE_LEVEL);
        let tenants = Tenant::create(&release_binary, &cluster).await;
        let load = BackgroundLoad::start(tenants.clone(), Tenant::write_and_read);
        let switch_binary = async |process_name: &String, use_new_binary: bool| {
            let marker_path = marker_dir.join(process_name);
            if use_new_binary {
                std::fs::write(marker_path, "")
            } else {
                std::fs::remove_file(marker_path)
            }
            .expect("failed to create or remove the marker file");
            restart_with_same_config(&cluster, &metadata, std::slice::from_ref(process_name)).await;
            let running_binary = std::fs::read_link(format!(
                "/proc/{}/exe",
                cluster.pids_by_name(process_name)[0]
            ))
            .expect("failed to read the path of the running binary");
            assert_eq!(
                running_binary.ends_with(&release_path),
                !use_new_binary,
                "{process_name}"
            );
        };
        // Each phase of the test creates a tagged bucket that is named after the phase. The tags
        // are just an example of a bucket setting. They are written through the first gateway, and
        // read through both gateways.
        let create_tagged_bucket = async |phase_name: &str| {
            let client = cluster.client(0, phase_name);
            let tags = format!(
                "<Tagging><TagSet><Tag><Key>phase</Key><Value>{phase_name}</Value></Tag></TagSet></Tagging>"
            );
            retry_until_success(async || client.create_bucket().await).await;
            let body = bytes::Bytes::from(tags);
            retry_until_success(async || {
                client
                    .ask("PUT", None, &[("tagging", "")], &[], body.clone())
                    .await
            })
            .await;
        };
        let assert_tagged = async |phase_names: &[&str]| {
            for (gateway_index, phase_name) in (0..2).flat_map(|gateway_index| {
                phase_names
                    .iter()
                    .map(move |phase_name| (gateway_index, phase_name))
            }) {
                let client = cluster.client(gateway_index, phase_name);
                let response = retry_until_success(async || {
                    client
                        .ask("GET", None, &[("tagging", "")], &[], bytes::Bytes::new())
                        .await
                })
                .await;
                assert!(
                    String::from_utf8_lossy(&response.body)
                        .contains(&format!("<Value>{phase_name}</Value>"))
                );
            }
        };

        create_tagged_bucket("before").await;
        assert_batches_work(&cluster, &rdma_address, "before").await;
        for process_name in all_processes_but_last {
            switch_binary(process_name, true).await;
        }
        create_tagged_bucket("mixed").await;
        assert_tagged(&["before", "mixed"]).await;
        assert_batches_work(&cluster, &rdma_address, "mixed").await;
        Tenant::assert_settings_are_kept(this_binary, &cluster);
        let (raise_succeeded, error_text) = run_admin_level(&cluster, &["--raise"]);
        let expected_error = format!("feature level above {PREVIOUS_RELEASE_LEVEL}");
        assert!(
            !raise_succeeded && error_text.contains(&expected_error),
            "{error_text}"
        );

        for process_name in all_processes_but_last.iter().rev() {
            switch_binary(process_name, false).await;
        }
        create_tagged_bucket("back").await;
        assert_tagged(&["before", "mixed", "back"]).await;
        Tenant::assert_settings_are_kept(&release_binary, &cluster);

        for process_name in &process_names {
            switch_binary(process_name, true).await;
        }
        raise_level(&cluster, &metadata).await;
        create_tagged_bucket("after").await;
        assert_tagged(&["before", "mixed", "back", "after"]).await;
        Tenant::assert_settings_are_kept(this_binary, &cluster);
        let (step_count, _) = load.stop_and_wait().await;
        assert!(step_count > 10);
        tenants[1].assert_data_is_intact(step_count).await;
    });
    assert_released_sdk_works(&release_binary, &cluster);
}

/// At feature level 3, a three-node cluster tolerates no node failure, because each node holds
/// too many shards of a stripe. After the upgrade, the objects are rewritten into stripes with
/// fewer shards. They must keep their content and headers, and `tenfour status` must then report
/// that the cluster tolerates one failure.
#[test]
fn upgraded_three_node_cluster_restripes_and_then_tolerates_one_node_failure() {
    let test_dir = TestDirectory::new();
    let up_args = [
        "--nodes",
        "3",
        "--cache",
        "0",
        "--metadata-backup-every",
        "3s",
    ];
    let cluster = TestCluster::start(&test_dir, 1, &[&up_args[..], &["--level", "3"]].concat());
    let keys_and_version_ids = block_on(store_objects_of_every_kind(&cluster.client(0, "wide")));
    let read_all_versions = |cluster: &TestCluster| {
        let client = cluster.client(0, "wide");
        let read_version = async |(key, version_id): &(String, String)| {
            let query = [("versionId", version_id.as_str())];
            let response = retry_until_success(async || {
                client
                    .ask("GET", Some(key), &query, &[], bytes::Bytes::new())
                    .await
            })
            .await;
            let header_names = ["etag", "last-modified", "x-amz-server-side-encryption"];
            (
                header_names.map(|name| response.headers.get(name).cloned()),
                response.body,
            )
        };
        block_on(futures::future::join_all(
            keys_and_version_ids.iter().map(read_version),
        ))
    };
    let fetch_status = |cluster: &TestCluster| -> serde_json::Value {
        let output = Command::new(tenfour_binary())
            .args(["status", "--json", "--data"])
            .arg(&cluster.data_dir)
            .output();
        serde_json::from_slice(&output.expect("failed to run tenfour status").stdout)
            .expect("tenfour status should print valid JSON")
    };
    let responses_before_upgrade = read_all_versions(&cluster);
    assert_eq!(fetch_status(&cluster)["nodes_that_may_be_lost"], 0);
    cluster.stop();

    let cluster = TestCluster::start(
        &test_dir,
        1,
        &[&up_args[..], &["--level", &Level::NEWEST.to_string()]].concat(),
    );
    block_on(async {
        let cluster_section = read_local_cluster_section(&cluster.data_dir)
            .expect("failed to read the cluster's configuration");
        raise_level(
            &cluster,
            &connect(&cluster_section)
                .await
                .expect("failed to connect to the metadata service"),
        )
        .await;
    });
    let started_at = Instant::now();
    let mut saw_wide_stripes = false;
    loop {
        let status = fetch_status(&cluster);
        let is_healthy = status["health"]["state"] == "ok";
        if status["stripe_shape"]["wider_stripes"] != 0 {
            saw_wide_stripes = true;
            assert!(
                !is_healthy && status["nodes_that_may_be_lost"] != 1,
                "{status:#}"
            );
        } else if is_healthy && status["nodes_that_may_be_lost"] == 1 {
            break;
        }
        assert!(started_at.elapsed() < 2 * RESTART_TIMEOUT, "{status:#}");
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(saw_wide_stripes);
    for node_number in 1..=3 {
        let pids = cluster.node_pids(&[node_number]);
        send_signal(&pids, "-STOP");
        let is_unchanged = read_all_versions(&cluster) == responses_before_upgrade;
        send_signal(&pids, "-CONT");
        assert!(
            is_unchanged,
            "the responses changed while node {node_number} was paused"
        );
    }
}

/// Stores plain, encrypted, multipart and noncurrent versions. Returns their keys and version ids.
async fn store_objects_of_every_kind(client: &S3) -> Vec<(String, String)> {
    client
        .create_bucket()
        .await
        .expect("failed to create the bucket");
    let upload_id = client
        .create_upload("parts")
        .await
        .expect("failed to create the multipart upload");
    let mut part_etags = Vec::new();
    for (part_number, part_bytes) in [(1, 5 << 20), (2, 1000)] {
        let etag = client
            .upload_part(
                "parts",
                &upload_id,
                part_number,
                Pattern::new(part_number.into(), part_bytes),
            )
            .await;
        part_etags.push(etag.expect("failed to upload a part"));
    }
    client
        .complete_upload("parts", &upload_id, &part_etags)
        .await
        .expect("failed to complete the multipart upload");
    client
        .enable_versioning()
        .await
        .expect("failed to enable versioning");
    let mut keys_and_version_ids = vec![("parts".to_owned(), "null".to_owned())];
    for (seed, object_bytes) in (0..).zip([0, 1, 4096, 100_000, 300_000, 9 << 20]) {
        for (key, headers) in [
            ("plain", &[][..]),
            ("encrypted", &[("x-amz-server-side-encryption", "AES256")]),
        ] {
            let response = client
                .ask(
                    "PUT",
                    Some(key),
                    &[],
                    headers,
                    Pattern::new(seed, object_bytes),
                )
                .await;
            let response = response.expect("failed to store a version");
            let version_id = response
                .header("x-amz-version-id")
                .expect("the response should have a version id");
            keys_and_version_ids.push((key.to_owned(), version_id.to_owned()));
        }
    }
    client
        .delete("plain")
        .await
        .expect("failed to create a delete marker");
    keys_and_version_ids
}
