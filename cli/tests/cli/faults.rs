//! Tests what a PUT leaves behind when its gateway crashes. Also tests that shards are flushed
//! before a PUT is acknowledged.

use crate::common::{TestCluster, TestDirectory, block_on, tenfour_binary};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tenfour_client::{ClientError, Pattern, S3};
use tenfour_daemon::config::{self, GatewayFile};
use tenfour_gateway::failpoints;
use tenfour_types::Shape;

/// The object spans two stripes, so that a crash can occur between them.
const OBJECT_BYTES: u64 = 11 << 20;

/// An extra gateway process that crashes when it reaches a given failpoint. A failpoint is a named
/// point in the code that handles a PUT.
struct CrashingGateway {
    child: Child,
    endpoint_url: String,
    config_path: PathBuf,
}

impl CrashingGateway {
    fn start(cluster: &TestCluster, test_dir: &TestDirectory, failpoint_name: &str) -> Self {
        Self::start_with_name("armed", cluster, test_dir, failpoint_name)
    }

    fn start_with_name(
        gateway_name: &str,
        cluster: &TestCluster,
        test_dir: &TestDirectory,
        failpoint_name: &str,
    ) -> Self {
        let mut config: GatewayFile =
            config::read_toml_file(&cluster.data_dir.join("gateway-1/config.toml"))
                .expect("failed to read gateway-1's configuration");
        config.name = Some(gateway_name.to_owned());
        config.listen = std::net::TcpListener::bind("127.0.0.1:0")
            .and_then(|listener| listener.local_addr())
            .expect("failed to find a free port")
            .into();
        let config_path = test_dir.path().join("armed.toml");
        config::write_private_toml(&config_path, &config)
            .expect("failed to write the gateway's configuration");
        let mut child = Command::new(tenfour_binary())
            .args(["gateway", "--end-with-stdin", "--config"])
            .arg(&config_path)
            .env("TENFOUR_STOP_AT", failpoint_name)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("failed to start the gateway");
        let mut first_line = String::new();
        BufReader::new(child.stdout.take().expect("piped"))
            .read_line(&mut first_line)
            .expect("failed to read the gateway's output");
        assert_eq!(first_line.trim(), "tenfour: ready");
        Self {
            child,
            endpoint_url: format!("http://{}", config.listen),
            config_path,
        }
    }

    /// Waits up to 10 s for the gateway to exit by itself, and returns whether it did. Kills the
    /// gateway on timeout.
    fn wait_for_exit(mut self) -> bool {
        let started_at = Instant::now();
        while started_at.elapsed() < Duration::from_secs(10) {
            if self
                .child
                .try_wait()
                .expect("failed to poll the gateway process")
                .is_some()
            {
                return true;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.child.kill().expect("failed to kill the gateway");
        self.child.wait().expect("failed to wait for the gateway");
        false
    }
}

impl Drop for CrashingGateway {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_file(&self.config_path);
    }
}

#[test]
fn duplicate_gateway_name_is_reported() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "3"]);
    let client = cluster.client(0, "shared");
    let duplicate_gateway =
        CrashingGateway::start_with_name("gateway-1", &cluster, &test_dir, "nowhere");
    let credentials = &cluster.credentials;
    let duplicate_gateway_client = S3::new(
        &duplicate_gateway.endpoint_url,
        "us-east-1",
        "shared",
        &credentials.access_key,
        &credentials.secret_key,
    );
    let duplicate_gateway_client = duplicate_gateway_client.expect("client");
    block_on(async {
        let started_at = Instant::now();
        while !cluster
            .read_log("gateway-1")
            .contains("another gateway runs under the same name")
        {
            assert!(
                started_at.elapsed() < Duration::from_secs(120),
                "{}",
                cluster.read_log("gateway-1")
            );
            // Any of these requests may fail, because the two gateways share a name.
            let _ = client.create_bucket().await;
            let _ = (
                client.put("key", Pattern::new(1, 10)).await,
                duplicate_gateway_client
                    .put("key", Pattern::new(2, 10))
                    .await,
            );
        }
    });
}

/// Returns each failpoint, with the content that the object must have after a crash there. `NAME:N`
/// means that the gateway crashes the Nth time it reaches the failpoint `NAME`.
fn crash_cases() -> Vec<(String, ExpectedContent)> {
    let pre_commit_failpoints = failpoints::ALL_FAILPOINT_NAMES
        .iter()
        .take_while(|name| **name != failpoints::COMMITTING);
    let mut cases: Vec<(String, ExpectedContent)> = pre_commit_failpoints
        .map(|name| ((*name).to_owned(), ExpectedContent::Old))
        .collect();
    cases.extend((1..=15).map(|occurrence| {
        (
            format!("{}:{occurrence}", failpoints::SENDING),
            ExpectedContent::Old,
        )
    }));
    cases.push((format!("{}:2", failpoints::DURABLE), ExpectedContent::Old));
    cases.push((failpoints::COMMITTING.to_owned(), ExpectedContent::Either));
    cases.push((failpoints::COMMITTED.to_owned(), ExpectedContent::New));
    cases
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ExpectedContent {
    Old,
    New,
    Either,
}

#[test]
fn put_is_atomic_at_every_gateway_crash_point() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &[]);
    block_on(async {
        let client = cluster.client(0, "crash");
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for (case_index, (failpoint, expected_content)) in crash_cases().into_iter().enumerate() {
            let overwritten_key = format!("replaced-{case_index}");
            let created_key = format!("created-{case_index}");
            let old_content = Pattern::new(case_index as u64, 70_000);
            let new_content = Pattern::new(1000 + case_index as u64, OBJECT_BYTES);
            client
                .put(&overwritten_key, old_content)
                .await
                .expect("failed to store the first version");
            for (key, old_content_of_key) in
                [(&overwritten_key, Some(&old_content)), (&created_key, None)]
            {
                let gateway = CrashingGateway::start(&cluster, &test_dir, &failpoint);
                let credentials = &cluster.credentials;
                let crashing_client = S3::new(
                    &gateway.endpoint_url,
                    "us-east-1",
                    "crash",
                    &credentials.access_key,
                    &credentials.secret_key,
                )
                .expect("client");
                let put_result = crashing_client.put(key, new_content).await;
                assert!(
                    put_result.is_err(),
                    "{failpoint}: the PUT was acknowledged although the gateway should have \
                     crashed first"
                );
                assert!(
                    gateway.wait_for_exit(),
                    "{failpoint}: the gateway did not reach the failpoint"
                );
                let is_new_content =
                    has_new_content(&client, key, old_content_of_key, &new_content)
                        .await
                        .unwrap_or_else(|error| panic!("{failpoint}: {key}: {error}"));
                assert!(
                    expected_content == ExpectedContent::Either
                        || (expected_content == ExpectedContent::New) == is_new_content,
                    "{failpoint}: {key}: is_new_version is {is_new_content}, but the expected version is \
                     {expected_content:?}"
                );
                let listing = client.list(key, None, None).await.expect("list").objects;
                let listing_for_size = |size: Option<u64>| -> Vec<(String, u64)> {
                    size.map(|size| (key.clone(), size)).into_iter().collect()
                };
                let new_listing = listing_for_size(Some(new_content.len()));
                let old_listing = listing_for_size(old_content_of_key.map(Pattern::len));
                // The crashed gateway's commit may still take effect between the read and the
                // listing.
                let may_still_commit =
                    expected_content == ExpectedContent::Either && !is_new_content;
                assert!(
                    listing
                        == if is_new_content {
                            new_listing.clone()
                        } else {
                            old_listing
                        }
                        || may_still_commit && listing == new_listing,
                    "{failpoint}: is_new_version is {is_new_content}, but the listing is {listing:?}"
                );
            }
        }
    });
    let verify_output = Command::new(tenfour_binary())
        .args(["admin", "verify", "--data"])
        .arg(&cluster.data_dir)
        .output()
        .expect("verify");
    assert!(
        verify_output.status.success(),
        "{}",
        String::from_utf8_lossy(&verify_output.stderr)
    );
}

/// Reads the key once, and returns whether it has `new_content`. Fails if it has neither the old
/// nor the new content. `old_content` is `None` if the key did not exist before.
async fn has_new_content(
    client: &S3,
    key: &str,
    old_content: Option<&Pattern>,
    new_content: &Pattern,
) -> Result<bool, String> {
    let bytes = match client.get_bytes(key, None).await {
        Err(ClientError::Status { status, .. }) if old_content.is_none() && status == 404 => {
            return Ok(false);
        }
        result => result.map_err(|error| error.to_string())?,
    };
    let matches_content =
        |pattern: &Pattern| pattern.len() == bytes.len() as u64 && pattern.matches(0, &bytes);
    match (
        matches_content(new_content),
        old_content.is_some_and(matches_content),
    ) {
        (true, _) => Ok(true),
        (false, true) => Ok(false),
        (false, false) => Err(format!(
            "the object's {} bytes match neither the old nor the new content",
            bytes.len()
        )),
    }
}

/// Every node that stores a shard must call `fdatasync` after the PUT starts and before it is
/// acknowledged. The test observes the calls with strace.
#[test]
fn flushes_of_all_shards_precede_the_response() {
    if Command::new("strace").arg("-V").output().is_err() {
        assert!(
            std::env::var_os("CI").is_none(),
            "strace is missing: run ./check, which installs it"
        );
        eprintln!("SKIPPED: strace is missing");
        return;
    }
    let test_dir = TestDirectory::new();
    // Nodes are slow under strace. Raise the timeouts, so that the gateway does not give up on a
    // slow node and send its shard to another node.
    let cluster = TestCluster::start(&test_dir, 1, &["--timeout-scale", "10"]);
    let client = cluster.client(0, "flushed");
    block_on(client.create_bucket()).expect("failed to create the bucket");
    block_on(client.put("warm", Pattern::new(1, 5000))).expect("put");
    let node_pids = cluster.pids_by_role("node");
    assert_eq!(node_pids.len(), 14);
    for object_bytes in [1, 5000, 3 << 20] {
        let shard_count = Shape::cheapest(&(Shape::NARROWEST..=Shape::FULL), object_bytes as usize)
            .total_shard_count();
        let log_path = test_dir.path().join("strace.log");
        let mut strace_command = Command::new("strace");
        strace_command
            .args(["-f", "-ttt", "-T", "-q", "-e", "trace=fdatasync", "-o"])
            .arg(&log_path);
        for pid in &node_pids {
            strace_command.args(["-p", &pid.to_string()]);
        }
        let mut strace = strace_command
            .stderr(Stdio::null())
            .spawn()
            .expect("strace");
        wait_until_traced(&node_pids);
        let started_at = unix_time_seconds();
        block_on(client.put("traced", Pattern::new(2, object_bytes))).expect("put");
        let responded_at = unix_time_seconds();
        Command::new("kill")
            .args(["-INT", &strace.id().to_string()])
            .status()
            .expect("kill");
        strace.wait().expect("strace");
        let strace_log = std::fs::read_to_string(&log_path).expect("failed to read the strace log");
        let flushed_node_count =
            count_flushed_nodes(&strace_log, &node_pids, started_at, responded_at);
        // Nodes that hold no shard of this object may flush too, because of background work.
        assert!(
            flushed_node_count >= shard_count,
            "PUT of {object_bytes} bytes: expected {shard_count} nodes to flush between {started_at} and {responded_at}:\n{strace_log}"
        );
    }
}

fn unix_time_seconds() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock should be after 1970")
        .as_secs_f64()
}

fn wait_until_traced(pids: &[u32]) {
    let is_traced = |pid: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status
            .lines()
            .any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"))
    };
    let started_at = Instant::now();
    while !pids.iter().all(is_traced) {
        assert!(
            started_at.elapsed() < Duration::from_secs(10),
            "strace did not attach"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    std::thread::sleep(Duration::from_millis(300));
}

/// Counts the nodes that completed an fdatasync between `started_at` and `responded_at`.
///
/// Each log line has the form `THREAD_ID TIMESTAMP fdatasync(FD) = 0 <DURATION>`. The timestamp is
/// normally the start of the call. On a line that strace marks as resumed, it is the end of the
/// call.
fn count_flushed_nodes(
    strace_log: &str,
    node_pids: &[u32],
    started_at: f64,
    responded_at: f64,
) -> usize {
    let flushing_thread_ids: Vec<u32> = strace_log
        .lines()
        .filter(|line| line.contains("fdatasync"))
        .filter_map(|line| {
            let (_, duration_text) = line.trim_end().strip_suffix('>')?.rsplit_once("= 0 <")?;
            let mut fields = line.split_whitespace();
            let thread_id: u32 = fields.next()?.parse().ok()?;
            let timestamp_seconds: f64 = fields.next()?.parse().ok()?;
            let completed_at = if line.contains("resumed") {
                timestamp_seconds
            } else {
                timestamp_seconds + duration_text.parse::<f64>().ok()?
            };
            (started_at..=responded_at)
                .contains(&completed_at)
                .then_some(thread_id)
        })
        .collect();
    let is_thread_of = |thread_id: u32, pid: u32| {
        std::path::Path::new(&format!("/proc/{pid}/task/{thread_id}")).exists()
    };
    node_pids
        .iter()
        .filter(|pid| {
            flushing_thread_ids
                .iter()
                .any(|thread_id| is_thread_of(*thread_id, **pid))
        })
        .count()
}
