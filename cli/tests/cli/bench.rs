//! Runs `tenfour bench` as an operator would. Checks that the benchmarks print their tables and can
//! read back the data that they stored.

use crate::common::{TestCluster, TestDirectory, first_free_port, tenfour_binary};
use std::path::Path;
use std::process::{Command, Output};
use tenfour_daemon::config::Credentials;

fn run_bench(bench_args: &[&str]) -> (String, Output) {
    let output = Command::new(tenfour_binary())
        .arg("bench")
        .args(bench_args)
        .output()
        .expect("failed to run tenfour bench");
    (String::from_utf8_lossy(&output.stdout).into_owned(), output)
}

fn run_bench_expecting_success(bench_args: &[&str]) -> String {
    let (stdout, output) = run_bench(bench_args);
    assert!(
        output.status.success(),
        "{bench_args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    stdout
}

#[test]
fn fabric_bench_runs_on_shm_and_tcp() {
    // The benchmark uses all cores. A `TestDirectory` holds a lock that keeps other tests from
    // starting a cluster while the benchmark runs.
    let _cluster_lock = TestDirectory::new();
    let stdout = run_bench_expecting_success(&[
        "fabric",
        "--fabric",
        "shm,tcp",
        "--sizes",
        "4KiB",
        "--milliseconds",
        "50",
    ]);
    for operation in ["WRITE", "WRITE+imm", "READ", "SEND", "grant"] {
        for fabric in ["shm", "tcp"] {
            let is_expected_row = |line: &str| {
                line.split_whitespace()
                    .take(3)
                    .eq([fabric, "event", operation])
            };
            assert!(
                stdout.lines().any(is_expected_row),
                "{fabric} {operation}: {stdout}"
            );
        }
    }
}

#[test]
fn cache_bench_has_no_rejected_put() {
    let temp_dir = TestDirectory::new();
    let dir = temp_dir.path().display().to_string();
    let stdout = run_bench_expecting_success(&[
        "cache",
        "--quota=256KiB",
        "--size=32KiB",
        "--nodes=1",
        "--timeout-scale=2",
        "--folder",
        &dir,
    ]);
    let row = stdout.lines().find(|line| line.trim().starts_with("cache"));
    assert_eq!(
        row.and_then(|row| row.split_whitespace().nth(2)),
        Some("0"),
        "{stdout}"
    );
}

#[test]
fn append_bench_reports_every_ratio() {
    let temp_dir = TestDirectory::new();
    let dir = temp_dir.path().display().to_string();
    let stdout = run_bench_expecting_success(&[
        "append",
        "--appends=20",
        "--samples=5",
        "--timeout-scale=2",
        "--folder",
        &dir,
    ]);
    assert_eq!(stdout.matches(['≤', '≥']).count(), 6, "{stdout}");
    assert!(
        !stdout.contains("NaN") && !stdout.contains("inf"),
        "{stdout}"
    );
}

#[test]
fn rdma_bench_compares_with_http() {
    let temp_dir = TestDirectory::new();
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    // Disable the cache, so that every GET reads from the nodes and the latency breakdown includes
    // node time.
    let up_args = [
        "--nodes",
        "3",
        "--cache",
        "0",
        "--timeout-scale",
        "2",
        "--rdma",
        &rdma_address,
    ];
    let cluster = TestCluster::start(&temp_dir, 1, &up_args);
    let data_dir = cluster.data_dir.display().to_string();
    let json_path = temp_dir.path().join("rows.json");
    let json_path_arg = json_path.display().to_string();
    let bench_args = [
        "--concurrency",
        "2",
        "--seconds",
        "1",
        "--rounds",
        "2",
        "--json",
        &json_path_arg,
    ];
    let stdout = run_bench_expecting_success(
        &[
            &["rdma", "--data", &data_dir, "--fabric", "shm,tcp"],
            &bench_args[..],
        ]
        .concat(),
    );
    assert!(
        stdout.contains("native / http") && stdout.contains("where the time goes"),
        "{stdout}"
    );
    let results = read_results(&json_path);
    let rows = results["rows"].as_array().expect("rows");
    for operation in ["PUT", "GET"] {
        let mut batch_rows = results["batches"].as_array().expect("batches").iter();
        let batch_row =
            batch_rows.find(|row| row["operation"] == operation && row["over"] == "shm");
        assert!(
            batch_row.is_some_and(|row| row["ratio"].as_f64() > Some(0.0)),
            "{stdout}"
        );
        for object_bytes in [4 << 10, 1 << 20] {
            for transport in ["http", "shm", "tcp"] {
                let row = rows.iter().find(|row| {
                    row["operation"] == operation
                        && row["object_bytes"] == object_bytes
                        && row["over"] == transport
                });
                let row = row
                    .unwrap_or_else(|| panic!("{operation} {object_bytes} {transport}: {stdout}"));
                assert_eq!(row["failures"], 0);
                for field in [
                    "operations_per_second",
                    "p50_us",
                    "client_and_gateway_cpu_us_per_operation",
                ] {
                    assert!(
                        row[field].as_f64().is_some_and(|value| value > 0.0),
                        "{field}: {row}"
                    );
                }
                let latency_breakdown = &row["breakdown"];
                assert!(
                    latency_breakdown["metadata_us"]
                        .as_f64()
                        .is_some_and(|us| us > 0.0),
                    "{row}"
                );
                assert!(
                    latency_breakdown["nodes_us"]
                        .as_f64()
                        .is_some_and(|us| us > 0.0),
                    "{row}"
                );
                let copy_us = latency_breakdown["copy_us"].as_f64();
                assert_eq!(
                    copy_us.is_some_and(|us| us > 0.0),
                    operation == "PUT",
                    "{row}"
                );
                assert!(
                    copy_us.is_some() || latency_breakdown["copy_us"].is_null(),
                    "an unmeasured copy time must be null, not zero: {row}"
                );
            }
        }
    }
    let open_object_bench_args = [
        "rdma", "--data", &data_dir, "--fabric", "shm", "--open", "2MiB",
    ];
    let short_run_args = [
        "--sizes",
        "4KiB",
        "--seconds",
        "1",
        "--rounds",
        "1",
        "--json",
        &json_path_arg,
    ];
    let stdout =
        run_bench_expecting_success(&[open_object_bench_args.as_slice(), &short_run_args].concat());
    let results = read_results(&json_path);
    let rows = results["rows"].as_array().expect("rows");
    for method in ["memcpy", "http, GET", "shm, request", "shm, one-sided copy"] {
        let is_measured =
            |row: &serde_json::Value| row["method"] == method && row["p50_us"].as_f64() > Some(0.0);
        assert!(rows.iter().any(is_measured), "{method}: {stdout}");
    }
    // Pass the endpoints explicitly, as for a remote gateway.
    let rdma_endpoint = format!("tcp:{rdma_address}");
    let credential_args = [
        "--access-key",
        &cluster.credentials.access_key,
        "--secret-key",
        &cluster.credentials.secret_key,
    ];
    let explicit_endpoint_args = [
        "rdma",
        "--at",
        &rdma_endpoint,
        "--endpoint",
        &cluster.endpoints[0],
        "--sizes",
        "1B",
    ];
    let stdout = run_bench_expecting_success(
        &[
            &explicit_endpoint_args[..],
            &credential_args,
            &["--concurrency", "1", "--seconds", "1", "--rounds", "1"],
        ]
        .concat(),
    );
    assert!(stdout.contains("native / http"), "{stdout}");
    let failed_output = run_bench(&["rdma", "--data", &data_dir, "--fabric", "verbs"]).1;
    assert!(
        !failed_output.status.success()
            && String::from_utf8_lossy(&failed_output.stderr).contains("--fabric verbs")
    );
    cluster.stop();
}

#[test]
fn encryption_bench_compares_with_plaintext_and_openssl() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1", "--timeout-scale", "2"]);
    let data_dir = cluster.data_dir.display().to_string();
    let json_path = temp_dir.path().join("rows.json");
    let json_path_arg = json_path.display().to_string();
    let bench_args = [
        "encryption",
        "--data",
        &data_dir,
        "--size",
        "1MiB",
        "--rounds",
        "2",
        "--json",
        &json_path_arg,
    ];
    let stdout = run_bench_expecting_success(&bench_args);
    assert!(
        stdout.contains("added / openssl") && stdout.contains("One core encrypts"),
        "{stdout}"
    );
    let results = read_results(&json_path);
    for (row, operation) in [(&results["rows"][0], "PUT"), (&results["rows"][1], "GET")] {
        assert!(
            row["operation"] == operation && row["over"] == "http",
            "{row}"
        );
        for field in ["plain_ms", "encrypted_ms", "encrypted_mb_per_s"] {
            assert!(
                row[field].as_f64().is_some_and(|value| value > 0.0),
                "{field}: {row}"
            );
        }
    }
    let kms_usage_output = Command::new(tenfour_binary())
        .args(["admin", "kms", "usage", "--data", &data_dir])
        .output();
    let kms_usage_text =
        String::from_utf8_lossy(&kms_usage_output.expect("failed to run the command").stdout)
            .into_owned();
    let bucket_and_encryption_rows: Vec<Vec<&str>> = kms_usage_text
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().take(2).collect())
        .collect();
    assert_eq!(
        bucket_and_encryption_rows,
        [["tenfour-bench", "none"], ["tenfour-bench-sse", "SSE-S3"]]
    );
    let failed_output = run_bench(&[
        "encryption",
        "--data",
        &data_dir,
        "--bucket",
        "tenfour-bench-sse",
    ])
    .1;
    assert!(
        !failed_output.status.success()
            && String::from_utf8_lossy(&failed_output.stderr)
                .contains("needs an unencrypted bucket")
    );
    cluster.stop();
}

fn read_results(json_path: &Path) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(json_path).expect("failed to read the results file"))
        .expect("JSON")
}

#[test]
fn training_bench_runs_over_http_and_shm_and_reuses_data() {
    let temp_dir = TestDirectory::new();
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    let cluster = TestCluster::start(
        &temp_dir,
        1,
        &[
            "--nodes",
            "3",
            "--timeout-scale",
            "2",
            "--rdma",
            &rdma_address,
        ],
    );
    let data_dir = cluster.data_dir.display().to_string();
    let json_path = temp_dir.path().join("rows.json");
    let json_path_arg = json_path.display().to_string();
    // These sizes cover three cases:
    // - only some images are small enough to share a stripe with other objects;
    // - reading a tar archive of images, which the benchmark calls a shard, takes several range
    //   requests;
    // - a checkpoint's last part is shorter than the others.
    let data_set_args = [
        "--images",
        "150",
        "--image-size",
        "80KiB",
        "--shard-size",
        "9MiB",
        "--seed",
        "7",
    ];
    let training_args = [
        "--epochs",
        "2",
        "--workers",
        "3",
        "--batch",
        "16",
        "--step",
        "1ms",
        "--json",
        &json_path_arg,
    ];
    let checkpoint_args = ["--ranks", "2", "--checkpoint", "12MiB", "--part", "5MiB"];
    let tenant_args = ["--tenants", "2", "--seconds", "1"];
    let workload_args = [&data_set_args[..], &training_args, &checkpoint_args].concat();
    let stdout = run_bench_expecting_success(
        &[
            &["train", "--data", &data_dir][..],
            &workload_args,
            &tenant_args,
        ]
        .concat(),
    );
    let results = read_results(&json_path);
    assert_eq!(
        results["stored_objects"], 151,
        "expected 150 images and one tar shard: {stdout}"
    );
    for transport in ["http", "shm"] {
        let find_row = |workload_name: &str| {
            let is_workload_line = |line: &str| {
                line.split_whitespace()
                    .take(2)
                    .eq([workload_name, transport])
            };
            assert!(
                stdout.lines().any(is_workload_line),
                "{workload_name} over {transport}: {stdout}"
            );
            let mut result_rows = results["rows"].as_array().expect("rows").iter();
            result_rows
                .find(|row| row["load"] == workload_name && row["over"] == transport)
                .expect("the results should have a row for this workload and transport")
        };
        if transport == "shm" {
            let batches_row = find_row("batches");
            assert_eq!(
                (&batches_row["operations"], &batches_row["requests"]),
                (&300.into(), &19.into())
            );
        }
        let images_row = find_row("images");
        let tar_shards_row = find_row("shards");
        assert_eq!(
            (&images_row["operations"], &images_row["requests"]),
            (&300.into(), &300.into())
        );
        assert_eq!(
            (&tar_shards_row["operations"], &tar_shards_row["requests"]),
            (&300.into(), &4.into())
        );
        assert!(
            tar_shards_row["bytes"].as_u64() > images_row["bytes"].as_u64(),
            "the bytes read from tar shards should include the tar headers"
        );
        assert!(
            images_row["gpu_idle_percent"]
                .as_f64()
                .is_some_and(|idle_percent| (0.0..=100.0).contains(&idle_percent))
        );
        for workload_name in ["save", "resume"] {
            assert_eq!(
                find_row(workload_name)["operations"],
                6,
                "expected two ranks with three parts each"
            );
            assert_eq!(find_row(workload_name)["bytes"], 24 << 20);
        }
        let tenant_results = find_row("tenants")["tenants"].as_array().expect("tenants");
        assert_eq!(tenant_results.len(), 2);
        for tenant in tenant_results {
            assert!(
                tenant["images"].as_u64() > Some(0) && tenant["other_requests"].as_u64() > Some(0)
            );
        }
        for workload_name in ["images", "shards", "save", "resume", "tenants"] {
            let cpu_seconds_by_role = find_row(workload_name)["cpu_seconds_by_role"]
                .as_object()
                .expect("roles");
            assert!(
                cpu_seconds_by_role.keys().eq(["gateway", "meta", "node"]),
                "{cpu_seconds_by_role:?}"
            );
        }
    }

    // Run the benchmark as if against a third-party S3 endpoint, with only an address and
    // credentials.
    let Credentials {
        access_key,
        secret_key,
    } = &cluster.credentials;
    let endpoint_args = [
        "train",
        "--endpoint",
        &cluster.endpoints[0],
        "--access-key",
        access_key,
        "--secret-key",
    ];
    let skip_workloads_args = ["--ranks", "0", "--tenants", "0"];
    run_bench_expecting_success(
        &[
            &endpoint_args[..],
            &[secret_key],
            &data_set_args,
            &training_args,
            &skip_workloads_args,
        ]
        .concat(),
    );
    let results = read_results(&json_path);
    assert_eq!(
        (
            &results["stored_objects"],
            results["rows"].as_array().map(Vec::len)
        ),
        (&0.into(), Some(2))
    );
    let failed_output = run_bench(
        &[
            &endpoint_args[..],
            &["wrong"],
            &data_set_args,
            &skip_workloads_args,
        ]
        .concat(),
    )
    .1;
    let stderr = String::from_utf8_lossy(&failed_output.stderr).into_owned();
    assert!(
        !failed_output.status.success()
            && stderr.contains(&cluster.endpoints[0])
            && stderr.contains("403"),
        "{stderr}"
    );
    cluster.stop();
}

#[test]
fn missing_or_invalid_bench_arguments_are_reported() {
    let stderr_of_failed_run = |bench_args: &[&str]| {
        let output = run_bench(bench_args).1;
        assert!(!output.status.success(), "{bench_args:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(stderr_of_failed_run(&["rdma"]).contains("--data DIR"));
    assert!(stderr_of_failed_run(&["rdma", "--data", "/nowhere"]).contains("no cluster found"));
    assert!(
        stderr_of_failed_run(&["rdma", "--data", "/nowhere", "--sizes", "1GiB"])
            .contains("at most 64MiB")
    );
    let rounds_too_short_error = stderr_of_failed_run(&[
        "rdma",
        "--data",
        "/nowhere",
        "--seconds",
        "6",
        "--rounds",
        "1000",
    ]);
    assert!(
        rounds_too_short_error.contains("only 6 ms per round")
            && rounds_too_short_error.contains("at least 500 ms"),
        "{rounds_too_short_error}"
    );
    assert!(stderr_of_failed_run(&["train"]).contains("--data DIR"));
    assert!(stderr_of_failed_run(&["train", "--part", "1MiB"]).contains("parts of at least 5MiB"));
    assert!(stderr_of_failed_run(&["train", "--image-size", "0"]).contains("--image-size"));
    assert!(stderr_of_failed_run(&["train", "--checkpoint", "0"]).contains("--ranks 0"));
}
