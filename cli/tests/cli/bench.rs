//! Runs the benchmarks as an operator would, and checks that they print their tables and read back
//! what they stored.

use crate::common::{TestCluster, TestDirectory, free_ports, program};
use std::path::Path;
use std::process::{Command, Output};
use tenfour_daemon::config::Credentials;

fn bench(arguments: &[&str]) -> (String, Output) {
    let output = Command::new(program())
        .arg("bench")
        .args(arguments)
        .output()
        .expect("bench");
    (String::from_utf8_lossy(&output.stdout).into_owned(), output)
}

fn bench_ok(arguments: &[&str]) -> String {
    let (text, output) = bench(arguments);
    assert!(
        output.status.success(),
        "{arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

#[test]
fn fabric_bench_runs_on_shm_and_tcp() {
    // The benchmark takes all cores, so no cluster may run meanwhile.
    let _guard = TestDirectory::new();
    let text = bench_ok(&[
        "fabric",
        "--fabric",
        "shm,tcp",
        "--sizes",
        "4KiB",
        "--milliseconds",
        "50",
    ]);
    for kind in ["WRITE", "WRITE+imm", "READ", "SEND", "grant"] {
        for fabric in ["shm", "tcp"] {
            let is_row = |line: &str| line.split_whitespace().take(3).eq([fabric, "event", kind]);
            assert!(text.lines().any(is_row), "{fabric} {kind}: {text}");
        }
    }
}

#[test]
fn rdma_bench_compares_with_http() {
    let temp_dir = TestDirectory::new();
    let rdma = format!("127.0.0.1:{}", free_ports(1));
    // Disable the cache, so that every GET reads from the nodes and the breakdown includes their
    // time.
    let up = [
        "--nodes",
        "3",
        "--cache",
        "0",
        "--timeout-scale",
        "2",
        "--rdma",
        &rdma,
    ];
    let up = TestCluster::start(&temp_dir, 1, &up);
    let (dir, json) = (
        up.dir.display().to_string(),
        temp_dir.path().join("rows.json"),
    );
    let json_file = json.display().to_string();
    let options = [
        "--concurrency",
        "2",
        "--seconds",
        "1",
        "--rounds",
        "2",
        "--json",
        &json_file,
    ];
    let text = bench_ok(
        &[
            &["rdma", "--data", &dir, "--fabric", "shm,tcp"],
            &options[..],
        ]
        .concat(),
    );
    assert!(
        text.contains("native / http") && text.contains("where the time goes"),
        "{text}"
    );
    let rows = rows(&json);
    let rows = rows["rows"].as_array().expect("rows");
    for operation in ["PUT", "GET"] {
        for bytes in [4 << 10, 1 << 20] {
            for transport in ["http", "shm", "tcp"] {
                let row = rows.iter().find(|row| {
                    row["operation"] == operation
                        && row["object_bytes"] == bytes
                        && row["over"] == transport
                });
                let row = row.unwrap_or_else(|| panic!("{operation} {bytes} {transport}: {text}"));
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
                let breakdown = &row["breakdown"];
                assert!(
                    breakdown["metadata_us"].as_f64().is_some_and(|us| us > 0.0),
                    "{row}"
                );
                assert!(
                    breakdown["nodes_us"].as_f64().is_some_and(|us| us > 0.0),
                    "{row}"
                );
                let copy_us = breakdown["copy_us"].as_f64();
                assert_eq!(
                    copy_us.is_some_and(|us| us > 0.0),
                    operation == "PUT",
                    "{row}"
                );
                assert!(
                    copy_us.is_some() || breakdown["copy_us"].is_null(),
                    "an unmeasured copy time must be null, not zero: {row}"
                );
            }
        }
    }
    // Pass the endpoints explicitly, as for a remote gateway.
    let endpoint = format!("tcp:{rdma}");
    let keys = [
        "--access-key",
        &up.credentials.access_key,
        "--secret-key",
        &up.credentials.secret_key,
    ];
    let explicit = [
        "rdma",
        "--at",
        &endpoint,
        "--endpoint",
        &up.endpoints[0],
        "--sizes",
        "1B",
    ];
    let text = bench_ok(
        &[
            &explicit[..],
            &keys,
            &["--concurrency", "1", "--seconds", "1", "--rounds", "1"],
        ]
        .concat(),
    );
    assert!(text.contains("native / http"), "{text}");
    let output = bench(&["rdma", "--data", &dir, "--fabric", "verbs"]).1;
    assert!(
        !output.status.success()
            && String::from_utf8_lossy(&output.stderr).contains("--fabric verbs")
    );
    up.stop();
}

#[test]
fn encryption_bench_compares_with_plaintext_and_openssl() {
    let temp_dir = TestDirectory::new();
    let up = TestCluster::start(&temp_dir, 1, &["--nodes", "1", "--timeout-scale", "2"]);
    let (dir, json) = (
        up.dir.display().to_string(),
        temp_dir.path().join("rows.json"),
    );
    let json_file = json.display().to_string();
    let options = [
        "encryption",
        "--data",
        &dir,
        "--size",
        "1MiB",
        "--rounds",
        "2",
        "--json",
        &json_file,
    ];
    let text = bench_ok(&options);
    assert!(
        text.contains("added / openssl") && text.contains("One core encrypts"),
        "{text}"
    );
    let results = rows(&json);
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
    let usage = Command::new(program())
        .args(["admin", "kms", "usage", "--data", &dir])
        .output();
    let usage =
        String::from_utf8_lossy(&usage.expect("failed to run the command").stdout).into_owned();
    let buckets: Vec<Vec<&str>> = usage
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().take(2).collect())
        .collect();
    assert_eq!(
        buckets,
        [["tenfour-bench", "none"], ["tenfour-bench-sse", "SSE-S3"]]
    );
    let rejected = bench(&[
        "encryption",
        "--data",
        &dir,
        "--bucket",
        "tenfour-bench-sse",
    ])
    .1;
    assert!(
        !rejected.status.success()
            && String::from_utf8_lossy(&rejected.stderr)
                .contains("an unencrypted bucket is needed")
    );
    up.stop();
}

fn rows(json: &Path) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(json).expect("the results")).expect("JSON")
}

#[test]
fn training_bench_runs_over_http_and_shm_and_reuses_data() {
    let temp_dir = TestDirectory::new();
    let rdma = format!("127.0.0.1:{}", free_ports(1));
    let up = TestCluster::start(
        &temp_dir,
        1,
        &["--nodes", "3", "--timeout-scale", "2", "--rdma", &rdma],
    );
    let (dir, json) = (
        up.dir.display().to_string(),
        temp_dir.path().join("rows.json"),
    );
    let json_file = json.display().to_string();
    // With these sizes, only some images share stripes, shards need several range requests, and a
    // checkpoint's last part is short.
    let data = [
        "--images",
        "150",
        "--image-size",
        "80KiB",
        "--shard-size",
        "9MiB",
        "--seed",
        "7",
    ];
    let training = [
        "--epochs",
        "2",
        "--workers",
        "3",
        "--batch",
        "16",
        "--step",
        "1ms",
        "--json",
        &json_file,
    ];
    let checkpoint = ["--ranks", "2", "--checkpoint", "12MiB", "--part", "5MiB"];
    let tenants = ["--tenants", "2", "--seconds", "1"];
    let options = [&data[..], &training, &checkpoint].concat();
    let text = bench_ok(&[&["train", "--data", &dir][..], &options, &tenants].concat());
    let results = rows(&json);
    assert_eq!(
        results["stored_objects"], 151,
        "150 images and a shard: {text}"
    );
    for transport in ["http", "shm"] {
        let row = |load: &str| {
            let is_line = |line: &str| line.split_whitespace().take(2).eq([load, transport]);
            assert!(text.lines().any(is_line), "{load} over {transport}: {text}");
            let mut rows = results["rows"].as_array().expect("rows").iter();
            rows.find(|row| row["load"] == load && row["over"] == transport)
                .expect("a row")
        };
        let (images, shards) = (row("images"), row("shards"));
        assert_eq!(
            (&images["operations"], &images["requests"]),
            (&300.into(), &300.into())
        );
        assert_eq!(
            (&shards["operations"], &shards["requests"]),
            (&300.into(), &4.into())
        );
        assert!(
            shards["bytes"].as_u64() > images["bytes"].as_u64(),
            "shard reads should include the tar headers"
        );
        assert!(
            images["gpu_idle_percent"]
                .as_f64()
                .is_some_and(|idle| (0.0..=100.0).contains(&idle))
        );
        for load in ["save", "resume"] {
            assert_eq!(
                row(load)["operations"],
                6,
                "two ranks with three parts each"
            );
            assert_eq!(row(load)["bytes"], 24 << 20);
        }
        let tenants = row("tenants")["tenants"].as_array().expect("tenants");
        assert_eq!(tenants.len(), 2);
        for tenant in tenants {
            assert!(
                tenant["images"].as_u64() > Some(0) && tenant["other_requests"].as_u64() > Some(0)
            );
        }
        for load in ["images", "shards", "save", "resume", "tenants"] {
            let roles = row(load)["cpu_seconds_by_role"].as_object().expect("roles");
            assert!(roles.keys().eq(["gateway", "meta", "node"]), "{roles:?}");
        }
    }

    // Run as against any other S3 endpoint, with only an address and credentials.
    let Credentials {
        access_key,
        secret_key,
    } = &up.credentials;
    let endpoint_args = [
        "train",
        "--endpoint",
        &up.endpoints[0],
        "--access-key",
        access_key,
        "--secret-key",
    ];
    let minimal_args = ["--ranks", "0", "--tenants", "0"];
    bench_ok(
        &[
            &endpoint_args[..],
            &[secret_key],
            &data,
            &training,
            &minimal_args,
        ]
        .concat(),
    );
    let results = rows(&json);
    assert_eq!(
        (
            &results["stored_objects"],
            results["rows"].as_array().map(Vec::len)
        ),
        (&0.into(), Some(2))
    );
    let rejected = bench(&[&endpoint_args[..], &["wrong"], &data, &minimal_args].concat()).1;
    let stderr = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(
        !rejected.status.success() && stderr.contains(&up.endpoints[0]) && stderr.contains("403"),
        "{stderr}"
    );
    up.stop();
}

#[test]
fn missing_prerequisites_are_reported() {
    let stderr = |arguments: &[&str]| {
        let output = bench(arguments).1;
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(stderr(&["rdma"]).contains("--data DIR"));
    assert!(stderr(&["rdma", "--data", "/nowhere"]).contains("no cluster found"));
    assert!(stderr(&["rdma", "--data", "/nowhere", "--sizes", "1GiB"]).contains("at most 64MiB"));
    let short_rounds_error = stderr(&[
        "rdma",
        "--data",
        "/nowhere",
        "--seconds",
        "6",
        "--rounds",
        "1000",
    ]);
    assert!(
        short_rounds_error.contains("slices of 6 ms")
            && short_rounds_error.contains("at least 500 ms"),
        "{short_rounds_error}"
    );
    assert!(stderr(&["train"]).contains("--data DIR"));
    assert!(stderr(&["train", "--part", "1MiB"]).contains("parts of at least 5MiB"));
    assert!(stderr(&["train", "--image-size", "0"]).contains("--image-size"));
    assert!(stderr(&["train", "--checkpoint", "0"]).contains("--ranks 0"));
}
