//! End-to-end tests of whole clusters that `tenfour up` runs. They cover S3 clients, multiple
//! gateways, restarts, the demo, and startup failures.

use crate::common::{
    TestCluster, TestDirectory, block_on, find_python_tool, http_get, send_signal, tenfour_binary,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tenfour_client::{ClientError, Pattern};
use tenfour_daemon::config::{self, Credentials};
use tenfour_daemon::connect::read_local_cluster_section;
use tenfour_daemon::internal_gateway::with_default_gateway;
use tenfour_daemon::verify::{WidthSummary, verify_stripes};
use tenfour_rdma::Fabric;
use tenfour_report::stripes::fetch_all_stripes;

#[test]
fn small_demo_passes() {
    let _cluster_lock = TestDirectory::new();
    let output = Command::new(tenfour_binary())
        .args(["demo", "--small", "--seed", "104"])
        .output()
        .expect("failed to run tenfour demo");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{stdout}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        stdout.contains("4 of 14 nodes killed")
            && stdout.contains("✔ a batch and one-sided reads")
            && !stdout.contains('✘'),
        "{stdout}"
    );
}

/// Lists the files under `dir` that grant any permission to the group or to other users.
fn non_private_files(dir: &Path) -> String {
    let output = Command::new("find")
        .arg(dir)
        .args(["-perm", "/077"])
        .output()
        .expect("find");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn failed_command_exits_with_1_even_if_stderr_is_unwritable() {
    let dev_full = std::fs::File::options()
        .write(true)
        .open("/dev/full")
        .expect("open /dev/full");
    let status = Command::new(tenfour_binary())
        .args(["meta", "--config", "/nowhere"])
        .stderr(dev_full)
        .status();
    assert_eq!(status.expect("failed to run the command").code(), Some(1));
}

#[test]
fn data_survives_restart() {
    let temp_dir = TestDirectory::new();
    let objects: Vec<(String, Pattern)> = [
        0,
        1,
        3904,
        3905,
        100_000,
        10 << 20,
        (10 << 20) + 1,
        25 << 20,
    ]
    .map(|object_bytes| {
        (
            format!("object-{object_bytes}"),
            Pattern::new(object_bytes, object_bytes),
        )
    })
    .to_vec();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    block_on(async {
        let client = cluster.client(0, "kept");
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for (key, pattern) in &objects {
            client.put(key, *pattern).await.expect(key);
        }
        client
            .put("replaced", Pattern::new(1, 1000))
            .await
            .expect("put");
        client
            .put("replaced", Pattern::new(2, 2000))
            .await
            .expect("put");
        client
            .put("deleted", Pattern::new(3, 3000))
            .await
            .expect("put");
        client.delete("deleted").await.expect("delete");
    });
    let original_credentials = cluster.credentials.clone();
    assert_eq!(
        non_private_files(&cluster.data_dir),
        "",
        "all files must be private, since the metadata holds all users' secret keys"
    );
    let replica_dir = cluster.data_dir.join("meta-1");
    cluster.stop();
    // Earlier versions created the replica directory with mode 0755. The restart must make it
    // private.
    std::fs::set_permissions(&replica_dir, Permissions::from_mode(0o755)).expect("set permissions");
    // Restart with an outdated secret key in the environment. That happens after the operator
    // rotates root's secret key.
    let stale_env = [
        ("TENFOUR_ACCESS_KEY", &*original_credentials.access_key),
        ("TENFOUR_SECRET_KEY", "an-older-secret"),
    ];
    let cluster = TestCluster::try_start(&temp_dir, 1, &[], &stale_env)
        .expect("failed to restart the cluster");
    let log_text =
        std::fs::read_to_string(temp_dir.path().join("up.log")).expect("failed to read up.log");
    assert!(
        log_text.contains("TENFOUR_SECRET_KEY is out of date"),
        "{log_text}"
    );
    assert_eq!(non_private_files(&cluster.data_dir), "");
    assert_eq!(
        cluster.credentials.secret_key,
        original_credentials.secret_key
    );
    block_on(async {
        let client = cluster.client(0, "kept");
        for (key, pattern) in &objects {
            client.get_compare(key, pattern).await.expect(key);
        }
        client
            .get_compare("replaced", &Pattern::new(2, 2000))
            .await
            .expect("the overwritten object should have its new content");
        assert!(
            matches!(client.get_bytes("deleted", None).await, Err(ClientError::Status { status, .. }) if status == 404)
        );
        assert_eq!(
            client
                .list("", None, None)
                .await
                .expect("list")
                .objects
                .len(),
            objects.len() + 1
        );
    });
}

#[test]
fn two_gateways_see_each_others_writes_immediately() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 2, &["--nodes", "4"]);
    block_on(async {
        let clients = [cluster.client(0, "shared"), cluster.client(1, "shared")];
        clients[0]
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        for round in 0..100u64 {
            let writer = &clients[(round % 2) as usize];
            let reader = &clients[(1 - round % 2) as usize];
            let pattern = Pattern::new(round, 1 + round * 37 % 9000);
            writer.put("hot", pattern).await.expect("put");
            reader
                .get_compare("hot", &pattern)
                .await
                .expect("the other gateway should see the acknowledged write");
            let listing = reader.list("hot", None, None).await.expect("list");
            assert_eq!(listing.objects, [("hot".to_owned(), pattern.len())]);
            if round % 10 == 9 {
                reader.delete("hot").await.expect("delete");
                assert!(
                    writer.get_bytes("hot", None).await.is_err(),
                    "the other gateway should see the deletion"
                );
            }
        }
    });
}

#[test]
fn unmodified_s3_clients_work() {
    let (Some(python), Some(aws_cli)) = (find_python_tool("python"), find_python_tool("aws"))
    else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "4", "--region", "us-east-1"]);
    let boto3_script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway/tests/s3_clients.py");
    let credentials = &cluster.credentials;
    let endpoint = &cluster.endpoints[0];
    let boto3_output = Command::new(&python)
        .arg(boto3_script)
        .args([
            endpoint,
            &credentials.access_key,
            &credentials.secret_key,
            "--domain",
            "localhost",
        ])
        .output()
        .expect("failed to run s3_clients.py");
    assert_success(&boto3_output);

    let files_dir = temp_dir.path().join("files");
    std::fs::create_dir_all(files_dir.join("deep")).expect("failed to create the test directory");
    for file_number in 0..60u64 {
        let relative_path = if file_number % 2 == 0 {
            format!("{file_number}.bin")
        } else {
            format!("deep/{file_number}.bin")
        };
        std::fs::write(
            files_dir.join(relative_path),
            Pattern::new(file_number, file_number * 997).to_bytes(),
        )
        .expect("failed to write a test file");
    }
    std::fs::write(
        temp_dir.path().join("large"),
        Pattern::new(9, 30 << 20).to_bytes(),
    )
    .expect("failed to write the large test file");
    let run_aws_s3 = |s3_args: &[&str]| {
        let output = Command::new(&aws_cli)
            .args([
                "--endpoint-url",
                endpoint,
                "--region",
                "us-east-1",
                "--cli-read-timeout",
                "20",
                "s3",
            ])
            .args(s3_args)
            .current_dir(temp_dir.path())
            .env("AWS_ACCESS_KEY_ID", &credentials.access_key)
            .env("AWS_SECRET_ACCESS_KEY", &credentials.secret_key)
            // A retry would hide a response that the client failed to parse.
            .env("AWS_MAX_ATTEMPTS", "1")
            .output()
            .expect("failed to run the AWS CLI");
        assert_success(&output);
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    run_aws_s3(&["mb", "s3://work"]);
    let libraries_script =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../gateway/tests/s3_libraries.py");
    let libraries_output = Command::new(python)
        .arg(libraries_script)
        .args([
            endpoint,
            &credentials.access_key,
            &credentials.secret_key,
            "work",
        ])
        .output()
        .expect("failed to run s3_libraries.py");
    assert_success(&libraries_output);
    run_aws_s3(&["cp", "large", "s3://work/large"]);
    run_aws_s3(&["cp", "s3://work/large", "back"]);
    assert!(
        std::fs::read(temp_dir.path().join("back")).expect("failed to read the downloaded file")
            == Pattern::new(9, 30 << 20).to_bytes()
    );
    run_aws_s3(&["sync", "files", "s3://work/files"]);
    assert_eq!(
        run_aws_s3(&["ls", "--recursive", "s3://work/files/"])
            .lines()
            .count(),
        60
    );
    run_aws_s3(&["sync", "s3://work/files", "again"]);
    assert_success(
        &Command::new("diff")
            .args(["-r", "files", "again"])
            .current_dir(temp_dir.path())
            .output()
            .expect("diff"),
    );
    run_aws_s3(&["rm", "--recursive", "s3://work/files/"]);
    assert_eq!(
        run_aws_s3(&["ls", "--recursive", "s3://work/"])
            .lines()
            .count(),
        1
    );
    run_aws_s3(&["rb", "--force", "s3://work"]);
}

#[test]
fn client_trusting_the_certificate_is_served_over_tls() {
    let (Some(python), Some(aws_cli)) = (find_python_tool("python"), find_python_tool("aws"))
    else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let deployment_guide = include_str!("../../../docs/operations/deploying.md");
    let text_after_openssl_prefix = deployment_guide
        .split("```sh\n")
        .find_map(|text| text.strip_prefix("openssl req -x509"));
    let openssl_arguments = text_after_openssl_prefix
        .and_then(|text| text.split_once("\ntenfour up"))
        .expect("the manual should contain the openssl command")
        .0;
    let mut openssl_command = Command::new("sh");
    openssl_command
        .args(["-c", &format!("openssl req -x509{openssl_arguments}")])
        .current_dir(temp_dir.path());
    assert_success(&openssl_command.output().expect("openssl"));
    let [certificate_path, key_path] =
        ["cert.pem", "key.pem"].map(|name| temp_dir.path().join(name).display().to_string());
    let cluster = TestCluster::start(
        &temp_dir,
        1,
        &[
            "--nodes",
            "3",
            "--tls-certificate",
            &certificate_path,
            "--tls-key",
            &key_path,
        ],
    );
    let endpoint = cluster.endpoints[0].replace("http://", "https://");
    std::fs::write(
        temp_dir.path().join("sent"),
        Pattern::new(1, 20 << 20).to_bytes(),
    )
    .expect("failed to write the test file");
    for s3_args in [
        ["mb", "s3://work", ""],
        ["cp", "sent", "s3://work/key"],
        ["cp", "s3://work/key", "back"],
    ] {
        let output = Command::new(&aws_cli)
            .args([
                "--endpoint-url",
                &endpoint,
                "--region",
                "us-east-1",
                "--ca-bundle",
                &certificate_path,
                "s3",
            ])
            .args(s3_args.iter().filter(|argument| !argument.is_empty()))
            .current_dir(temp_dir.path())
            .env("AWS_ACCESS_KEY_ID", &cluster.credentials.access_key)
            .env("AWS_SECRET_ACCESS_KEY", &cluster.credentials.secret_key)
            .output()
            .expect("failed to run the AWS CLI");
        assert_success(&output);
    }
    assert!(
        std::fs::read(temp_dir.path().join("back")).expect("failed to read the downloaded file")
            == Pattern::new(1, 20 << 20).to_bytes()
    );
    // Also read the object with the Python library obstore. Its TLS library, rustls, is stricter:
    // it rejects a server certificate that is marked as a CA certificate.
    let obstore_script = "import obstore, sys; from obstore.store import S3Store; from pathlib import Path; \
         options = {'root_certificate': Path('cert.pem').read_bytes()}; store = S3Store('work', \
         endpoint=sys.argv[1], region='us-east-1', client_options=options); assert \
         bytes(obstore.get(store, 'key').bytes()) == Path('sent').read_bytes()";
    let mut obstore_command = Command::new(python);
    obstore_command
        .args(["-c", obstore_script, &endpoint])
        .current_dir(temp_dir.path());
    obstore_command.env("AWS_ACCESS_KEY_ID", &cluster.credentials.access_key);
    obstore_command.env("AWS_SECRET_ACCESS_KEY", &cluster.credentials.secret_key);
    assert_success(&obstore_command.output().expect("obstore"));
    let bench_output = Command::new(tenfour_binary())
        .args([
            "bench",
            "s3",
            "--endpoint",
            &endpoint,
            "--ca-bundle",
            &certificate_path,
        ])
        .args(["--sizes", "4KiB", "--concurrency", "1", "--seconds", "1"])
        .env("AWS_ACCESS_KEY_ID", &cluster.credentials.access_key)
        .env("AWS_SECRET_ACCESS_KEY", &cluster.credentials.secret_key)
        .output()
        .expect("bench");
    assert_success(&bench_output);
}

#[test]
fn up_rejects_conflicting_settings() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    let Err(error) = TestCluster::try_start(&temp_dir, 1, &[], &[]) else {
        panic!("a second cluster started in the same directory")
    };
    assert!(error.contains("is already running in"), "{error}");
    let used_s3_address = cluster.endpoints[0].trim_start_matches("http://");
    let other_dir = temp_dir.path().join("other");
    let output = Command::new(tenfour_binary())
        .args(["up", "--s3", used_s3_address, "--data"])
        .arg(&other_dir)
        .output()
        .expect("failed to run tenfour up");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("--s3"),
        "{stderr}"
    );
    let shared_address = "127.0.0.1:1";
    let output = Command::new(tenfour_binary())
        .args([
            "up",
            "--s3",
            shared_address,
            "--rdma",
            shared_address,
            "--data",
        ])
        .arg(&other_dir)
        .output()
        .expect("failed to run tenfour up");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("--s3 and --rdma both use"),
        "{stderr}"
    );
    cluster.stop();
    let output = Command::new(tenfour_binary())
        .args(["up", "--nodes", "5", "--data"])
        .arg(temp_dir.path().join("data"))
        .output()
        .expect("failed to run tenfour up");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("3 nodes"),
        "{stderr}"
    );
    let different_root_keys_env = [
        ("TENFOUR_ACCESS_KEY", "another"),
        ("TENFOUR_SECRET_KEY", "another-secret"),
    ];
    let Err(error) = TestCluster::try_start(&temp_dir, 1, &[], &different_root_keys_env) else {
        panic!("the cluster started although the root access key had changed")
    };
    assert!(error.contains("root access key differs"), "{error}");
}

#[test]
fn processes_raise_open_file_limit_to_hard_limit() {
    let temp_dir = TestDirectory::new();
    let original_limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(1000),
            ..original_limit
        },
    )
    .expect("failed to lower the open file limit");
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    setrlimit(Resource::Nofile, original_limit).expect("failed to restore the open file limit");
    for pid in ["meta", "node", "gateway"]
        .into_iter()
        .flat_map(|role| cluster.pids_by_role(role))
    {
        let limits_text = std::fs::read_to_string(format!("/proc/{pid}/limits"))
            .expect("failed to read the process's limits");
        let limit_line = limits_text
            .lines()
            .find_map(|line| line.strip_prefix("Max open files"))
            .expect("the limits file should list the open file limit");
        let [soft_limit, hard_limit, _] = limit_line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            panic!("{limit_line}")
        };
        assert_eq!(soft_limit, hard_limit);
    }
}

#[test]
fn objects_deleted_during_verify_are_not_reported_as_damage() {
    let temp_dir = TestDirectory::new();
    // Disable metadata backups, because a backup would keep the deleted object's shards from being
    // garbage-collected.
    let cluster = TestCluster::start(
        &temp_dir,
        1,
        &["--nodes", "3", "--metadata-backup-every", "0"],
    );
    let cluster_section = read_local_cluster_section(&cluster.data_dir)
        .expect("failed to read the cluster's configuration");
    let client = cluster.client(0, "verified");
    let verify_future = with_default_gateway(&cluster_section, Fabric::Auto, async |gateway| {
        client.create_bucket().await?;
        client.put("kept", Pattern::new(1, 1 << 20)).await?;
        client.put("deleted", Pattern::new(2, 1 << 20)).await?;
        let stripe_rows = fetch_all_stripes(gateway.metadata()).await?;
        assert_eq!(
            verify_stripes(gateway, &stripe_rows).await?,
            WidthSummary {
                stripe_count: 2,
                full_width_stripe_count: 2,
                max_missing_shards: 0
            }
        );
        client.delete("deleted").await?;
        let started_at = Instant::now();
        while gateway
            .count_intact_shards(&stripe_rows)
            .await
            .iter()
            .all(|intact_shard_count| *intact_shard_count == 12)
        {
            assert!(
                started_at.elapsed() < Duration::from_secs(120),
                "the deleted object's shards were not garbage-collected"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(
            verify_stripes(gateway, &stripe_rows).await?,
            WidthSummary {
                stripe_count: 1,
                full_width_stripe_count: 1,
                max_missing_shards: 0
            }
        );
        Ok(())
    });
    block_on(verify_future).expect("verification failed");
}

#[test]
fn interrupted_command_releases_its_gateway_lease() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    let cluster_section = read_local_cluster_section(&cluster.data_dir)
        .expect("failed to read the cluster's configuration");
    let command_future = with_default_gateway(&cluster_section, Fabric::Auto, async |_| {
        send_signal(&[std::process::id()], "-INT");
        std::future::pending::<anyhow::Result<()>>().await
    });
    assert_eq!(
        block_on(command_future)
            .expect_err("the command should have been interrupted")
            .to_string(),
        "interrupted by a signal"
    );
    let status_output = Command::new(tenfour_binary())
        .args(["status", "--json", "--data"])
        .arg(&cluster.data_dir)
        .output();
    let status: serde_json::Value =
        serde_json::from_slice(&status_output.expect("failed to run tenfour status").stdout)
            .expect("JSON");
    let leases = status["leases"].as_array().expect("leases");
    let lease_holders: Vec<_> = leases
        .iter()
        .map(|lease| lease["gateway"].as_str())
        .collect();
    assert_eq!(lease_holders, [Some("gateway-1")]);
}

#[test]
fn status_exits_silently_on_broken_pipe() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = Command::new(tenfour_binary())
        .args(["status", "--data"])
        .arg(&cluster.data_dir)
        .stdout(writer)
        .output();
    let output = output.expect("status");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!((output.status.code(), &*stderr), (Some(141), ""));
}

#[test]
fn exporter_reports_cluster_state() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "3"]);
    let client = cluster.client(0, "measured");
    block_on(async {
        client
            .create_bucket()
            .await
            .expect("failed to create the bucket");
        client
            .put("object", Pattern::new(1, 11 << 20))
            .await
            .expect("put");
    });
    let (mut exporter, exporter_address) = cluster.start_exporter();
    let metric_value = |series_name: &str| {
        let metrics_response = http_get(&exporter_address, "/metrics");
        assert!(
            metrics_response.starts_with("HTTP/1.1 200") && metrics_response.ends_with("# EOF\n"),
            "{metrics_response}"
        );
        let value_text = metrics_response
            .lines()
            .find_map(|line| line.strip_prefix(series_name)?.strip_prefix(' '));
        value_text.map(|value| value.parse::<f64>().expect("a number"))
    };
    assert_eq!(metric_value("tenfour_metadata_answers"), Some(1.0));
    // If a node was slow during the PUT, its shard was written to another node. The fault tolerance
    // is then lower until repair moves the shard back, so poll the metric.
    let tolerance_wait_started_at = Instant::now();
    while metric_value("tenfour_nodes_that_may_be_lost") != Some(1.0) {
        assert!(
            tolerance_wait_started_at.elapsed() < Duration::from_secs(60),
            "{}",
            http_get(&exporter_address, "/metrics")
        );
    }
    assert_eq!(
        metric_value("tenfour_metadata_replicas_that_may_be_lost"),
        Some(1.0)
    );
    assert_eq!(
        metric_value("tenfour_metadata_flush_wait_seconds{replica=\"3\",group=\"1\"}"),
        Some(0.0)
    );
    assert_eq!(
        metric_value("tenfour_node_up{node=\"3\",rack=\"rack-1\"}"),
        Some(1.0)
    );
    assert_eq!(
        metric_value("tenfour_gateway_puts_total{gateway=\"gateway-1\"}"),
        Some(1.0)
    );
    // The first stripe has twelve shards of 1 MiB, and node 1 holds four of them. The metric
    // includes them only after the node's next heartbeat.
    let usage_wait_started_at = Instant::now();
    while metric_value("tenfour_target_used_bytes{node=\"1\",target=\"1\"}")
        < Some(f64::from(4 << 20))
    {
        assert!(
            usage_wait_started_at.elapsed() < Duration::from_secs(60),
            "{}",
            http_get(&exporter_address, "/metrics")
        );
    }
    assert!(http_get(&exporter_address, "/").starts_with("HTTP/1.1 404"));
    cluster.stop();
    assert_eq!(
        metric_value("tenfour_metadata_answers"),
        Some(0.0),
        "the exporter should keep running after the cluster stops"
    );
    send_signal(&[exporter.0.id()], "-TERM");
    assert!(
        exporter
            .0
            .wait()
            .expect("the exporter should exit")
            .success()
    );
}

/// Runs `tenfour status --check`, and returns its exit code and standard output. Asserts that
/// standard error is empty.
fn run_status_check(required_node_failures: &str, cluster_args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(tenfour_binary())
        .args(["status", "--check", required_node_failures])
        .args(cluster_args)
        .output();
    let output = output.expect("failed to run tenfour status --check");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

#[test]
fn status_check_fails_if_fault_tolerance_is_too_low() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "7"]);
    let data_dir = cluster.data_dir.to_str().expect("a UTF-8 path").to_owned();
    let started_at = Instant::now();
    let wait_for_check_result =
        |required_node_failures, expected_exit_code, expected_line: &str| {
            // Retry, since a busy machine may delay a heartbeat.
            while run_status_check(required_node_failures, &["--data", &data_dir])
                != (Some(expected_exit_code), format!("{expected_line}\n"))
            {
                assert!(
                    started_at.elapsed() < Duration::from_secs(120),
                    "{:?}",
                    run_status_check(required_node_failures, &["--data", &data_dir])
                );
            }
        };
    wait_for_check_result(
        "2",
        0,
        "OK: can tolerate 2 more node failures and 1 metadata replica failure; all nodes share one host, \
         whose loss is not tolerated",
    );
    wait_for_check_result(
        "3",
        1,
        "FAILED: the cluster can tolerate only 2 more node failures, but 3 are required",
    );
    let paused_pids = ["meta-2", "meta-3"]
        .map(|name| cluster.pids_by_name(name))
        .concat();
    send_signal(&paused_pids, "-STOP");
    loop {
        let (exit_code, output_text) = run_status_check("0", &["--data", &data_dir]);
        assert_eq!(exit_code, Some(1));
        if output_text.contains("replica 1 at ") && output_text.contains("none responds at ") {
            break;
        }
        assert!(
            started_at.elapsed() < Duration::from_secs(120),
            "{output_text}"
        );
    }
    send_signal(&paused_pids, "-CONT");
    cluster.stop();
    let config_path = Path::new(&data_dir).join("meta-1/config.toml");
    let short_timeout_config_path = temp_dir.path().join("hurried.toml");
    let config_text =
        std::fs::read_to_string(config_path).expect("failed to read the replica's configuration");
    std::fs::write(
        &short_timeout_config_path,
        config_text.replace("timeout_scale = 1.0", "timeout_scale = 0.1"),
    )
    .expect("failed to write the configuration");
    let (exit_code, output_text) = run_status_check(
        "0",
        &[
            "--config",
            short_timeout_config_path.to_str().expect("a UTF-8 path"),
        ],
    );
    assert_eq!(exit_code, Some(1));
    // Two timeouts race on a busy machine, so the message may say either that no majority responded
    // or that no replica responded.
    assert!(output_text.starts_with("FAILED: no "), "{output_text}");
}

#[test]
fn only_enabled_owner_or_root_with_current_secret_can_read() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 2, &["--nodes", "3"]);
    let run_admin = |admin_args: &[&str]| {
        let output = Command::new(tenfour_binary())
            .arg("admin")
            .args(admin_args)
            .arg("--data")
            .arg(&cluster.data_dir)
            .output()
            .expect("failed to run tenfour admin");
        assert_success(&output);
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for user_name in ["alice", "bobby"] {
        run_admin(&[
            "user",
            "add",
            user_name,
            "--access-key",
            user_name,
            "--secret-key",
            "a-secret-of-sixteen",
        ]);
    }
    block_on(async {
        let client_for = |gateway_index: usize, access_key: &str, secret_key: &str| {
            tenfour_client::S3::new(
                &cluster.endpoints[gateway_index],
                "us-east-1",
                "alices",
                access_key,
                secret_key,
            )
            .expect("client")
        };
        let is_denied = |result: Result<_, ClientError>| matches!(result, Err(ClientError::Status { status, .. }) if status == 403);
        let alice_client = client_for(0, "alice", "a-secret-of-sixteen");
        alice_client
            .create_bucket()
            .await
            .expect("the user should be able to create a bucket");
        alice_client
            .put("key", Pattern::new(1, 10))
            .await
            .expect("the user should be able to store an object");
        assert!(
            is_denied(
                client_for(1, "bobby", "a-secret-of-sixteen")
                    .get_bytes("key", None)
                    .await
            ),
            "another user must be denied"
        );
        assert!(
            is_denied(
                client_for(1, "alice", "a-secret-of-sixteeN")
                    .get_bytes("key", None)
                    .await
            ),
            "a wrong secret key must be rejected"
        );
        assert!(
            is_denied(
                client_for(1, "nobody", "a-secret-of-sixteen")
                    .get_bytes("key", None)
                    .await
            ),
            "an unknown user must be rejected"
        );
        cluster
            .client(1, "alices")
            .get_compare("key", &Pattern::new(1, 10))
            .await
            .expect("root should be able to read the object");
        run_admin(&["user", "disable", "alice"]);
        for gateway_index in 0..2 {
            assert!(
                is_denied(
                    client_for(gateway_index, "alice", "a-secret-of-sixteen")
                        .get_bytes("key", None)
                        .await
                ),
                "a disabled user must be denied"
            );
        }
        run_admin(&["user", "enable", "alice"]);
        client_for(1, "alice", "a-secret-of-sixteen")
            .get_compare("key", &Pattern::new(1, 10))
            .await
            .expect("the re-enabled user should be able to read the object");

        let old_root_client = cluster.client(0, "alices");
        let rotate_secret = |access_key: &str| {
            let output_text = run_admin(&["user", "rotate-secret", access_key]);
            output_text
                .lines()
                .find_map(|line| line.trim().strip_prefix("secret key  "))
                .expect("rotate-secret should print the new secret key")
                .to_owned()
        };
        let new_secret = rotate_secret("alice");
        for gateway_index in 0..2 {
            let old_secret_result = client_for(gateway_index, "alice", "a-secret-of-sixteen")
                .get_bytes("key", None)
                .await;
            assert!(
                is_denied(old_secret_result),
                "the old secret must be rejected after the rotation"
            );
            let alice_client = client_for(gateway_index, "alice", &new_secret);
            alice_client
                .get_compare("key", &Pattern::new(1, 10))
                .await
                .expect("the user should still own the bucket");
        }
        // Root's new secret must be saved to the credentials file even if standard output is
        // closed.
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let exit_status = Command::new(tenfour_binary())
            .args([
                "admin",
                "user",
                "rotate-secret",
                &cluster.credentials.access_key,
                "--data",
            ])
            .arg(&cluster.data_dir)
            .env("TENFOUR_USER_SECRET_KEY", "another-secret-of-root")
            .stdout(writer)
            .status();
        assert_eq!(
            exit_status.expect("failed to run tenfour admin").code(),
            Some(141)
        );
        assert!(
            is_denied(old_root_client.get_bytes("key", None).await),
            "root's old secret must be rejected"
        );
        let saved_credentials: Credentials =
            config::read_toml_file(&cluster.data_dir.join("credentials"))
                .expect("failed to read root's credentials file");
        assert_eq!(saved_credentials.access_key, cluster.credentials.access_key);
        assert_eq!(saved_credentials.secret_key, "another-secret-of-root");
        let root_client = client_for(
            0,
            &saved_credentials.access_key,
            &saved_credentials.secret_key,
        );
        root_client
            .get_compare("key", &Pattern::new(1, 10))
            .await
            .expect("root's new secret should be accepted");
    });
}

fn assert_success(output: &Output) {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{}\n{stdout}\n{stderr}",
        output.status
    );
}
