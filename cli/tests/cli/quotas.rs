//! Tests bucket and user quotas. Even under concurrent writes, a bucket must be able to use its
//! whole quota, and must never exceed it.

use crate::common::{
    TestCluster, TestDirectory, block_on, find_python_tool, retry_until_success, tenfour_binary,
};
use futures::future::join_all;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tenfour_client::{ClientError, Pattern, S3};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata_client::api::index::Usage;

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;

/// Runs a `tenfour admin` command against the cluster. Returns whether it succeeded, and its
/// standard output followed by its standard error.
fn run_admin(cluster: &TestCluster, admin_args: &[&str]) -> (bool, String) {
    let output = Command::new(tenfour_binary())
        .arg("admin")
        .args(admin_args)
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

fn run_admin_expecting_success(cluster: &TestCluster, admin_args: &[&str]) -> String {
    let (succeeded, text) = run_admin(cluster, admin_args);
    assert!(succeeded, "{admin_args:?}: {text}");
    text
}

fn fetch_bucket_usage(cluster: &TestCluster, bucket: &str) -> Usage {
    let text = run_admin_expecting_success(cluster, &["usage", "--exact", "--bucket", bucket]);
    let bucket_line = text
        .lines()
        .find(|line| line.trim_start().starts_with(bucket))
        .expect("the output should have a line for the bucket");
    let numeric_columns: Vec<u64> = bucket_line
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect();
    Usage {
        objects: numeric_columns[0],
        bytes: numeric_columns[1],
    }
}

/// Puts an object, and returns `false` if a quota rejects it. Retries on any other error.
async fn try_put(client: &S3, key: &str, object_bytes: u64) -> bool {
    let started_at = Instant::now();
    loop {
        match client
            .put(key, Pattern::new(object_bytes, object_bytes))
            .await
        {
            Ok(_) => return true,
            Err(ClientError::Status { status, text }) if text.contains("QuotaExceeded") => {
                assert_eq!(status.as_u16(), 403);
                assert!(
                    text.contains("The quota of ") && text.contains(" are in use"),
                    "{text}"
                );
                return false;
            }
            Err(error) => assert!(started_at.elapsed() < WAIT_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn concurrent_writes_fill_quota_without_exceeding_it() {
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 2, &["--nodes", "1"]);
    let clients = [0, 1].map(|gateway_index| cluster.client(gateway_index, "full"));
    let add_user_output = run_admin_expecting_success(
        &cluster,
        &["user", "add", "ann", "--access-key", "ann-key-1234"],
    );
    let secret_key = add_user_output
        .lines()
        .find_map(|line| line.trim().strip_prefix("secret key"))
        .expect("user add should print the secret key")
        .trim();
    let ann_client_for_bucket = |bucket: &str| {
        S3::new(
            &cluster.endpoints[0],
            "us-east-1",
            bucket,
            "ann-key-1234",
            secret_key,
        )
        .expect("a client")
    };
    block_on(async {
        clients[0].create_bucket().await.expect("bucket");
        let (succeeded, error_text) = run_admin(
            &cluster,
            &["quota", "set", "--bucket", "none", "--bytes", "1MiB"],
        );
        assert!(
            !succeeded && error_text.contains("no such bucket: none"),
            "{error_text}"
        );
        let set_output = run_admin_expecting_success(
            &cluster,
            &["quota", "set", "--bucket", "full", "--bytes", "4MiB"],
        );
        assert!(set_output.contains("0B of 4MiB"), "{set_output}");

        // Write twice as many objects as the quota allows.
        let object_bytes = 100_000;
        let max_object_count = 4 * MIB / object_bytes;
        let keys: Vec<String> = (0..2 * max_object_count)
            .map(|object_number| format!("object-{object_number:03}"))
            .collect();
        let put_futures = keys
            .iter()
            .zip(clients.iter().cycle())
            .map(|(key, client)| try_put(client, key, object_bytes));
        let stored_flags: Vec<bool> = join_all(put_futures).await;
        let stored_count = stored_flags.iter().filter(|is_stored| **is_stored).count() as u64;
        assert_eq!(
            stored_count, max_object_count,
            "every object that fits must be accepted, whichever metadata group stores it"
        );
        assert_eq!(
            fetch_bucket_usage(&cluster, "full"),
            Usage {
                objects: max_object_count,
                bytes: max_object_count * object_bytes
            }
        );
        let remaining_bytes = 4 * MIB - max_object_count * object_bytes;
        assert!(!try_put(&clients[1], "more", remaining_bytes + 1).await);
        assert!(
            try_put(&clients[1], "rest", remaining_bytes).await,
            "the quota should be usable up to the last byte"
        );
        assert!(!try_put(&clients[0], "more", 1).await);
        assert!(
            try_put(&clients[0], "rest", remaining_bytes).await,
            "an overwrite should free the quota used by the old version"
        );

        // Deleting objects must free their quota immediately, so that one large object can use all
        // of it. Each metadata group holds a share of the quota, so the freed shares must move to
        // the group that stores the large object.
        for key in keys
            .iter()
            .zip(&stored_flags)
            .filter(|(_, is_stored)| **is_stored)
            .map(|(key, _)| key)
        {
            retry_until_success(async || clients[0].delete(key).await).await;
        }
        assert!(try_put(&clients[1], "large", 4 * MIB - remaining_bytes).await);
        assert!(!try_put(&clients[0], "more", 1).await);
        let set_output = run_admin_expecting_success(
            &cluster,
            &[
                "quota",
                "set",
                "--bucket",
                "full",
                "--bytes",
                "none",
                "--objects",
                "3",
            ],
        );
        assert!(
            set_output.contains("4MiB of unlimited") && set_output.contains("2 of 3"),
            "{set_output}"
        );
        assert!(try_put(&clients[0], "more", 1).await);
        assert!(!try_put(&clients[0], "too many", 0).await);
        run_admin_expecting_success(&cluster, &["quota", "remove", "--bucket", "full"]);
        assert!(try_put(&clients[0], "too many", 0).await);

        // A user's quota covers all buckets that the user owns.
        let quota_args = [
            "quota",
            "set",
            "--user",
            "ann-key-1234",
            "--buckets",
            "2",
            "--bytes",
            "1MiB",
        ];
        run_admin_expecting_success(&cluster, &quota_args);
        let [
            first_bucket_client,
            second_bucket_client,
            third_bucket_client,
        ] = ["ann-1", "ann-2", "ann-3"].map(ann_client_for_bucket);
        first_bucket_client.create_bucket().await.expect("a bucket");
        second_bucket_client
            .create_bucket()
            .await
            .expect("a second bucket");
        let error = third_bucket_client
            .create_bucket()
            .await
            .expect_err("a third bucket should exceed the quota")
            .to_string();
        assert!(error.contains("TooManyBuckets"), "{error}");
        assert!(try_put(&first_bucket_client, "half", MIB / 2).await);
        assert!(!try_put(&second_bucket_client, "more", MIB / 2 + 1).await);
        assert!(try_put(&second_bucket_client, "half", MIB / 2).await);
        assert!(!try_put(&first_bucket_client, "more", 1).await);
        retry_until_success(async || second_bucket_client.delete("half").await).await;
        assert!(try_put(&first_bucket_client, "more", 1).await);
        let show_output = run_admin_expecting_success(&cluster, &["quota", "show"]);
        assert!(
            show_output.contains("user ann-key-1234") && show_output.contains("2 of 2"),
            "{show_output}"
        );

        let set_for_ann =
            |flag, value| run_admin(&cluster, &["quota", "set", "--user", "ann", flag, value]);
        for (flag, value) in [
            ("--weight", "0"),
            ("--weight", "101"),
            ("--bytes-per-second", "1KiB"),
            ("--requests-per-second", "0"),
        ] {
            assert!(!set_for_ann(flag, value).0, "{flag} {value}");
        }
        assert!(set_for_ann("--weight", "37").0);
        let (_, output) = set_for_ann("--bytes-per-second", "50MiB");
        assert!(
            ["2 of 2", " 37 ", "50MiB"]
                .iter()
                .all(|text| output.contains(text)),
            "{output}"
        );
        run_admin_expecting_success(&cluster, &["quota", "remove", "--user", "ann"]);
        assert!(!run_admin_expecting_success(&cluster, &["quota", "show"]).contains("ann"));

        let set_for_anonymous =
            |flag| run_admin(&cluster, &["quota", "set", "--user", "*", flag, "73"]);
        assert!(!set_for_anonymous("--objects").0);
        let (_, output) = set_for_anonymous("--requests-per-second");
        assert!(
            output.contains("user *") && output.contains("73"),
            "{output}"
        );
    });
}

/// Returns the expected usage of `released/store.tar.xz`, a data directory written by the first
/// release (commit d270f17). The object sizes come from `released/store.py`.
fn first_release_fixture_usage() -> Usage {
    let listed_object_sizes = [
        0,
        1,
        4096,
        65536,
        65537,
        MIB,
        11 * MIB,
        0,
        333,
        17,
        3,
        10 * MIB + 777,
    ];
    let small_object_sizes = (0..150).map(|object_number| 97 * object_number % 5000);
    let object_usage = listed_object_sizes
        .into_iter()
        .chain(small_object_sizes)
        .fold(Usage::default(), |sum, size| {
            sum.saturating_add(Usage::of_object(size))
        });
    object_usage.saturating_add(Usage::of_parts(6 * MIB))
}

#[test]
fn usage_includes_objects_written_by_first_release() {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let store_archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/store.tar.xz");
    let mut unpack_command = Command::new(python);
    unpack_command
        .args(["-m", "tarfile", "--extract"])
        .arg(store_archive)
        .arg(temp_dir.path().join("data"));
    assert!(unpack_command.status().expect("python").success());
    let cluster = TestCluster::start(&temp_dir, 1, &[]);
    // Reporting usage needs feature level 3. The first release wrote this data directory at a lower
    // level, so the command normally fails here. It succeeds only if startup was so slow that the
    // cluster has already raised its level.
    let (succeeded, error_text) = run_admin(&cluster, &["usage"]);
    assert!(
        succeeded || error_text.contains("requires feature level 3"),
        "{error_text}"
    );
    let started_at = Instant::now();
    while !run_admin(&cluster, &["level", "--raise"]).0 {
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "{}",
            run_admin(&cluster, &["level"]).1
        );
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(
        fetch_bucket_usage(&cluster, "released"),
        first_release_fixture_usage()
    );
    block_on(async {
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        let bucket_id = metadata
            .config()
            .buckets
            .values()
            .next()
            .expect("the first release's fixture should have a bucket")
            .id;
        cluster
            .client(0, "released")
            .delete("11M")
            .await
            .expect("failed to delete the object");
        let usages = metadata
            .bucket_usages(&[bucket_id])
            .await
            .expect("the metadata service should respond")
            .expect("the cluster should have finished counting the existing objects");
        assert_eq!(
            usages[0].bytes,
            first_release_fixture_usage().bytes - 11 * MIB
        );
    });
}

#[test]
fn user_commands_accept_any_access_key_of_user_and_reject_unprintable_names() {
    let Some(aws_cli) = find_python_tool("aws") else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let cluster = TestCluster::start(&temp_dir, 1, &["--nodes", "1"]);
    for invalid_user_name in ["ann\x1b[31m", "ann\nbob", " "] {
        let (succeeded, error_text) = run_admin(&cluster, &["user", "add", invalid_user_name]);
        assert!(!succeeded && !error_text.contains('\x1b'), "{error_text}");
    }
    let run_iam = |iam_args: &[&str]| {
        let mut command = Command::new(&aws_cli);
        command
            .arg("iam")
            .args(iam_args)
            .args(["--user-name", "ann", "--output", "text"]);
        command.args([
            "--region",
            "us-east-1",
            "--endpoint-url",
            &cluster.endpoints[0],
        ]);
        command
            .env("AWS_ACCESS_KEY_ID", &cluster.credentials.access_key)
            .env("AWS_EC2_METADATA_DISABLED", "true");
        let output = command
            .env("AWS_SECRET_ACCESS_KEY", &cluster.credentials.secret_key)
            .output()
            .expect("failed to run aws");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    run_admin_expecting_success(
        &cluster,
        &["user", "add", "ann", "--access-key", "FIRSTKEYOFUSERANN"],
    );
    let second_access_key = run_iam(&["create-access-key", "--query", "AccessKey.AccessKeyId"]);
    run_iam(&["delete-access-key", "--access-key-id", "FIRSTKEYOFUSERANN"]);
    assert!(
        run_admin_expecting_success(
            &cluster,
            &[
                "quota",
                "set",
                "--user",
                &second_access_key,
                "--buckets",
                "1"
            ]
        )
        .contains("user FIRSTKEYOFUSERANN")
    );
    run_admin_expecting_success(
        &cluster,
        &["bucket", "create", "one", "--owner", &second_access_key],
    );
    assert!(
        !run_admin(&cluster, &["bucket", "create", "two", "--owner", "ann"]).0,
        "the user's bucket quota should apply"
    );
    for subcommand in ["enable", "rotate-secret"] {
        assert!(
            !run_admin(&cluster, &["user", subcommand, "FIRSTKEYOFUSERANN"]).0,
            "the command must not revive a deleted access key"
        );
    }
    run_admin_expecting_success(&cluster, &["user", "remove", "FIRSTKEYOFUSERANN"]);
    assert!(!run_admin_expecting_success(&cluster, &["user", "list"]).contains("ann"));
    cluster.stop();
}
