//! Tests the observability of a running cluster: slow disk detection, metrics, traces, logs, and
//! the diagnostic archive that `tenfour support` writes.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port, http_get, send_signal,
    tenfour_binary,
};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tenfour_client::Pattern;
use tenfour_daemon::config::{self, GatewayFile, TracingSection};
use tenfour_daemon::log::LogFormat;

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn wait_until(awaited_state: &str, mut is_done: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !is_done() {
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "timed out waiting until {awaited_state}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn run_tenfour(cluster: &TestCluster, arguments: &[&str]) -> Output {
    let mut command = Command::new(tenfour_binary());
    let output = command
        .args(arguments)
        .arg("--data")
        .arg(&cluster.data_dir)
        .stdin(Stdio::null())
        .output();
    let output = output.expect("failed to run the command");
    assert!(
        output.status.success(),
        "{arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output
}

/// Makes one node's disk slow by using strace to delay each of that node's `fdatasync` calls.
#[test]
fn slow_disk_is_reported_within_a_minute() {
    if Command::new("strace").arg("-V").output().is_err() {
        assert!(
            std::env::var_os("CI").is_none(),
            "strace is missing: run ./check, which installs it"
        );
        eprintln!("SKIPPED: strace is missing");
        return;
    }
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    let client = cluster.client(0, "slow");
    block_on(client.create_bucket()).expect("bucket");
    let mut strace_command = Command::new("strace");
    strace_command.args(["-f", "-q", "-o", "/dev/null", "-e", "trace=fdatasync"]);
    strace_command.args(["-e", "inject=fdatasync:delay_exit=300000"]);
    strace_command
        .args(["-p", &cluster.node_pids(&[7])[0].to_string()])
        .stderr(Stdio::null());
    let strace = ChildGuard(strace_command.spawn().expect("strace"));
    let started_at = Instant::now();
    let (stop_tx, stop_rx) = mpsc::channel::<()>();
    let load_thread = std::thread::spawn(move || {
        for object_number in 0.. {
            if stop_rx.try_recv().is_ok() {
                return;
            }
            block_on(client.put(
                &format!("object {object_number}"),
                Pattern::new(object_number, 100_000),
            ))
            .expect("put");
        }
    });
    loop {
        let output = run_tenfour(&cluster, &["top", "--once", "--json", "--every", "3s"]);
        let top_report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let slowest_disk = &top_report["disks"][0];
        if slowest_disk["disk"] == 7 && slowest_disk["is_slow"] == true {
            assert!(
                slowest_disk["flush_seconds"].as_f64() > Some(0.1),
                "{slowest_disk}"
            );
            assert!(
                top_report["operations"]
                    .as_array()
                    .is_some_and(|operations| {
                        operations
                            .iter()
                            .any(|operation| operation["operation"] == "PutObject")
                    })
            );
            break;
        }
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{top_report}");
    }
    let top_output =
        String::from_utf8(run_tenfour(&cluster, &["top", "--once"]).stdout).expect("text");
    assert!(
        top_output.contains("SLOW compared with the others: t7 of n7")
            && top_output.contains("/slow/object"),
        "{top_output}"
    );
    wait_until("status names the slow disk", || {
        let status = run_tenfour(&cluster, &["status"]).stdout;
        String::from_utf8_lossy(&status).contains("Disk t7 of n7 is slow")
    });
    stop_tx.send(()).expect("failed to stop the load thread");
    load_thread.join().expect("the load thread panicked");
    send_signal(&[strace.0.id()], "-INT");
}

/// Starts a mock trace collector. Returns its URL, and a channel that receives the body of each
/// POST.
fn start_mock_collector() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!(
        "http://{}",
        listener
            .local_addr()
            .expect("failed to get the listener's address")
    );
    let (body_sender, body_receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.expect("a connection"));
            let mut content_length = 0;
            loop {
                let mut line = String::new();
                stream.read_line(&mut line).expect("a header");
                if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length: ") {
                    content_length = value.trim().parse().expect("a number");
                }
                if line.trim().is_empty() {
                    break;
                }
            }
            let mut body = vec![0; content_length];
            stream.read_exact(&mut body).expect("a body");
            let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            stream
                .get_mut()
                .write_all(response)
                .expect("failed to write the response");
            if body_sender
                .send(String::from_utf8(body).expect("text"))
                .is_err()
            {
                return;
            }
        }
    });
    (url, body_receiver)
}

/// Returns the names of the metrics that are used by the Grafana dashboards and Prometheus alerts
/// in `deploy/`.
fn referenced_metric_names() -> BTreeSet<String> {
    let deploy_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    let dashboard_paths = std::fs::read_dir(deploy_dir.join("grafana"))
        .expect("failed to list the dashboards")
        .flatten()
        .map(|entry| entry.path());
    let mut metric_names = BTreeSet::new();
    for path in dashboard_paths.chain([deploy_dir.join("prometheus/tenfour.rules.yml")]) {
        let text =
            std::fs::read_to_string(&path).expect("failed to read a dashboard or rules file");
        let query_text: String = match path
            .extension()
            .is_some_and(|extension| extension == "json")
        {
            true => {
                let dashboard: Value = serde_json::from_str(&text).expect("a dashboard");
                let panels = dashboard["panels"].as_array().expect("panels").iter();
                let queries =
                    panels.flat_map(|panel| panel["targets"].as_array().expect("queries"));
                queries
                    .map(|query| format!("{}\n", query["expr"].as_str().expect("a query")))
                    .collect()
            }
            false => text,
        };
        let query_words = query_text
            .split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
        metric_names.extend(
            query_words
                .filter(|word| word.starts_with("tenfour_"))
                .map(str::to_owned),
        );
    }
    assert!(metric_names.len() > 40, "{metric_names:?}");
    metric_names
}

#[test]
fn gateway_exports_dashboard_metrics_traces_and_json_logs() {
    let temp_dir = TestDirectory::new();
    // One of the metrics needs a backup. The first is taken after a tenth of this interval.
    let cluster = TestCluster::start(&temp_dir, 1, &["--metadata-backup-every", "30s"]);
    let (collector_url, trace_receiver) = start_mock_collector();
    let mut gateway_config: GatewayFile =
        config::read_toml_file(&cluster.data_dir.join("gateway-1/config.toml"))
            .expect("failed to read the gateway's configuration file");
    let first_port = first_free_port(2);
    let s3_address = ([127, 0, 0, 1], first_port);
    let metrics_listen_address = ([127, 0, 0, 1], first_port + 1);
    (
        gateway_config.name,
        gateway_config.counters,
        gateway_config.listen,
    ) = (Some("another".to_owned()), None, s3_address.into());
    (
        gateway_config.metrics,
        gateway_config.metrics_buckets,
        gateway_config.log_format,
    ) = (
        Some(metrics_listen_address.into()),
        10,
        Some(LogFormat::Json),
    );
    gateway_config.tracing = Some(TracingSection {
        endpoint: collector_url,
        sample: 1.0,
    });
    let [config_path, log_path] =
        ["another.toml", "another.log"].map(|name| temp_dir.path().join(name));
    config::write_private_toml(&config_path, &gateway_config)
        .expect("failed to write the gateway's configuration");
    let mut command = Command::new(tenfour_binary());
    command
        .arg("gateway")
        .arg("--config")
        .arg(&config_path)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command.stderr(std::fs::File::create(&log_path).expect("failed to create the gateway's log"));
    let extra_gateway = ChildGuard(command.spawn().expect("failed to start the gateway"));
    let metrics_address = format!("127.0.0.1:{}", first_port + 1);
    wait_until("the gateway serves metrics", || {
        std::net::TcpStream::connect(&metrics_address).is_ok()
    });

    let credentials = &cluster.credentials;
    let s3_url = format!("http://127.0.0.1:{first_port}");
    let client = tenfour_client::S3::new(
        &s3_url,
        "us-east-1",
        "traced",
        &credentials.access_key,
        &credentials.secret_key,
    );
    let client = client.expect("a client");
    wait_until("the gateway serves requests", || {
        block_on(client.create_bucket()).is_ok()
    });
    block_on(async {
        client
            .put("large", Pattern::new(1, 3 << 20))
            .await
            .expect("put");
        client.get_bytes("large", None).await.expect("get");
        assert!(client.get_bytes("none", None).await.is_err());
    });

    // The large object is stored as 14 shards. The write of each shard has a trace span that names
    // the disk.
    let mut traced_disk_ids = BTreeSet::new();
    while traced_disk_ids.len() < 14 {
        let trace_batch: Value = serde_json::from_str(
            &trace_receiver
                .recv_timeout(WAIT_TIMEOUT)
                .expect("timed out waiting for traces"),
        )
        .expect("JSON");
        let spans = trace_batch["resourceSpans"][0]["scopeSpans"][0]["spans"]
            .as_array()
            .expect("spans")
            .clone();
        for span in spans.iter().filter(|span| span["name"] == "store shard") {
            let attributes = span["attributes"].as_array().expect("attributes");
            let disk_attribute = attributes
                .iter()
                .find(|attribute| attribute["key"] == "tenfour.disk")
                .expect("the span should name its disk");
            traced_disk_ids.insert(
                disk_attribute["value"]["intValue"]
                    .as_str()
                    .expect("a number")
                    .to_owned(),
            );
        }
    }

    let (_exporter, exporter_address) = cluster.start_exporter();
    // Ignore `tenfour_event_target_failing`, which is exported only if a destination for bucket
    // notifications is configured.
    let mut missing_metric_names = referenced_metric_names();
    assert!(missing_metric_names.remove("tenfour_event_target_failing"));
    // The replication metrics need a replicated bucket, so `replication.py` checks them instead.
    missing_metric_names.retain(|metric_name| !metric_name.starts_with("tenfour_replication_"));
    wait_until("all metrics are exported", || {
        let metrics_text = [
            http_get(&exporter_address, "/metrics"),
            http_get(&metrics_address, "/metrics"),
        ]
        .concat();
        let exported_metric_names: BTreeSet<_> = metrics_text
            .lines()
            .filter_map(|line| line.split(['{', ' ']).next())
            .collect();
        missing_metric_names
            .retain(|metric_name| !exported_metric_names.contains(metric_name.as_str()));
        eprintln!("metrics not yet exported: {missing_metric_names:?}");
        missing_metric_names.is_empty()
    });
    let gateway_metrics_text = http_get(&metrics_address, "/metrics");
    let put_series_suffix =
        "{gateway=\"another\",operation=\"PutObject\",status=\"2xx\",transport=\"http\"} 1";
    assert!(
        gateway_metrics_text.contains(&format!(
            "tenfour_gateway_request_duration_seconds_count{put_series_suffix}"
        )),
        "{gateway_metrics_text}"
    );
    assert!(
        gateway_metrics_text.contains(
            "tenfour_gateway_request_errors_total{gateway=\"another\",code=\"NoSuchKey\"} 1"
        ),
        "{gateway_metrics_text}"
    );
    assert!(
        gateway_metrics_text.contains("bucket=\"traced\"")
            && gateway_metrics_text.ends_with("# EOF\n"),
        "{gateway_metrics_text}"
    );

    // The log must be JSON, and the gateway must reload its log level on SIGHUP.
    let read_log_lines = || {
        let text = std::fs::read_to_string(&log_path).expect("failed to read the gateway's log");
        text.lines()
            .map(|line| serde_json::from_str::<Value>(line).expect("JSON"))
            .collect::<Vec<_>>()
    };
    let has_debug_lines = || read_log_lines().iter().any(|line| line["level"] == "DEBUG");
    assert!(!read_log_lines().is_empty() && !has_debug_lines());
    gateway_config.log_level = Some("info,tenfour_gateway::access=debug".to_owned());
    config::write_private_toml(&config_path, &gateway_config)
        .expect("failed to write the gateway's configuration");
    send_signal(&[extra_gateway.0.id()], "-HUP");
    wait_until("the gateway logs requests", || {
        block_on(client.get_bytes("large", Some((0, 1)))).expect("get");
        has_debug_lines()
    });

    // The archive from `tenfour support` must contain the expected files, and no secret key.
    let archive_path = temp_dir.path().join("support.tar.gz");
    let output = run_tenfour(
        &cluster,
        &[
            "support",
            "--json",
            "--output",
            archive_path.to_str().expect("text"),
        ],
    );
    let bundle_summary: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(
        bundle_summary["bytes"],
        archive_path.metadata().expect("the bundle").len()
    );
    assert_eq!(bundle_summary["files"][0]["name"], "version.txt");
    let table_of_contents = String::from_utf8(output.stderr).expect("text");
    for archive_member in [
        "status.json",
        "metrics.txt",
        "threads.txt",
        "configuration/gateway-1.toml",
        "logs/node-07.log",
    ] {
        assert!(
            table_of_contents.contains(archive_member),
            "{table_of_contents}"
        );
    }
    let tar_output = Command::new("tar")
        .arg("-xzOf")
        .arg(&archive_path)
        .output()
        .expect("tar");
    let archive_contents = String::from_utf8_lossy(&tar_output.stdout);
    assert!(
        archive_contents.contains("nodes_that_may_be_lost")
            && !archive_contents.contains(&credentials.secret_key)
    );
}
