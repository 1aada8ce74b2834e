//! Tests a running cluster as operators and load balancers see it. Covers admin commands, and how
//! gateways start, fail to start and shut down.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port, send_signal, tenfour_binary,
};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{self, Credentials, GatewayFile};
use tenfour_daemon::connect::{connect, read_local_cluster_section};
use tenfour_metadata_client::api::cluster::BucketChange;
use tenfour_metadata_client::api::{ClusterCommand, ClusterQuery, ClusterResponse};
use tenfour_ops::lifecycle::{DOCUMENT_NAME, Expiration, LifecycleConfig, Rule};
use tenfour_ops::now_ms;
use tenfour_report::units::Period;
use tenfour_types::LeaseId;

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const SSE_HEADER: &str = "x-amz-server-side-encryption";
const SSE_KEY_ID_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";

fn run_tenfour(cluster: &TestCluster, arguments: &[&str]) -> Output {
    let mut command = Command::new(tenfour_binary());
    command
        .args(arguments)
        .arg("--data")
        .arg(&cluster.data_dir)
        .stdin(Stdio::null());
    command.output().expect("failed to run the command")
}

fn output_text(output: &Output) -> String {
    [&output.stdout, &output.stderr]
        .map(|bytes| String::from_utf8_lossy(bytes))
        .concat()
}

/// Returns the name of the gateway that holds each lease. A running gateway holds a lease in the
/// metadata service. The gateway must release the lease when it stops, because a leftover lease
/// would block garbage collection.
fn fetch_gateway_leases(cluster: &TestCluster) -> BTreeMap<LeaseId, String> {
    block_on(async {
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        match metadata
            .cluster_query(ClusterQuery::Status)
            .await
            .expect("the metadata service should respond")
        {
            ClusterResponse::Status(status) => status
                .gateway_leases()
                .map(|(lease_id, name)| (lease_id, name.to_owned()))
                .collect(),
            other => panic!("{other:?}"),
        }
    })
}

fn http_get(port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes(),
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map(|_| response)
}

fn wait_until(awaited_state: &str, is_done: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !is_done() {
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "timed out waiting until {awaited_state}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Starts an extra gateway alongside the test cluster's gateways, with its own configuration file.
struct ExtraGatewayLauncher<'a> {
    cluster: &'a TestCluster,
    test_dir: &'a TestDirectory,
}

impl ExtraGatewayLauncher<'_> {
    fn start(&self, edit_config: impl FnOnce(&mut GatewayFile)) -> (Child, PathBuf) {
        let mut gateway_config: GatewayFile =
            config::read_toml_file(&self.cluster.data_dir.join("gateway-1/config.toml"))
                .expect("failed to read the gateway's configuration file");
        (gateway_config.name, gateway_config.counters) = (Some("another".to_owned()), None);
        edit_config(&mut gateway_config);
        let [config_path, log_path] =
            ["another.toml", "another.log"].map(|name| self.test_dir.path().join(name));
        config::write_private_toml(&config_path, &gateway_config)
            .expect("failed to write the gateway's configuration");
        let mut command = Command::new(tenfour_binary());
        command
            .arg("gateway")
            .arg("--config")
            .arg(config_path)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let log_file =
            std::fs::File::create(&log_path).expect("failed to create the gateway's log");
        (
            command
                .stderr(log_file)
                .spawn()
                .expect("failed to start the gateway"),
            log_path,
        )
    }

    /// Starts a gateway that must fail, and returns its log.
    fn start_expecting_failure(&self, edit_config: impl FnOnce(&mut GatewayFile)) -> String {
        let (mut child, log_path) = self.start(edit_config);
        assert!(
            !child
                .wait()
                .expect("the gateway should terminate")
                .success()
        );
        std::fs::read_to_string(log_path).expect("failed to read the gateway's log")
    }
}

#[test]
fn gateway_is_ready_even_if_console_port_is_taken() {
    let test_dir = TestDirectory::new();
    let console_port = first_free_port(2);
    let cluster = TestCluster::start(
        &test_dir,
        1,
        &[
            "--nodes",
            "1",
            "--console-listen",
            &format!("127.0.0.1:{console_port}"),
        ],
    );
    let returns_200 = |port, path: &str| {
        http_get(port, path).is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    };
    wait_until("the console is served", || {
        returns_200(console_port, "/-/console/")
    });
    let status_json = run_tenfour(&cluster, &["status", "--json"]).stdout;
    let status: serde_json::Value = serde_json::from_slice(&status_json).expect("JSON");
    assert!(
        status["health"]["sentence"]
            .as_str()
            .is_some_and(|sentence| sentence.ends_with('.')),
        "{status:#}"
    );

    // The extra gateway inherits the console port of the first gateway, so it finds that port in
    // use.
    let launcher = ExtraGatewayLauncher {
        cluster: &cluster,
        test_dir: &test_dir,
    };
    let (extra_gateway, log_path) = launcher
        .start(|gateway_config| gateway_config.listen = ([127, 0, 0, 1], console_port + 1).into());
    let extra_gateway = ChildGuard(extra_gateway);
    wait_until("the extra gateway is ready without a console", || {
        returns_200(console_port + 1, "/-/ready")
    });
    let read_log = || std::fs::read_to_string(&log_path).expect("failed to read the gateway's log");
    wait_until("the gateway logs the console failure", || {
        read_log().contains("failed to serve the console")
    });
    drop(extra_gateway);
    cluster.stop();
}

#[test]
fn gateways_drain_gracefully_and_release_leases() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "1"]);
    let lease_holder_names = || {
        fetch_gateway_leases(&cluster)
            .into_values()
            .collect::<Vec<_>>()
    };
    let initial_leases = fetch_gateway_leases(&cluster);
    let launcher = ExtraGatewayLauncher {
        cluster: &cluster,
        test_dir: &test_dir,
    };

    // Start a second gateway with the name and port of the running one. It fails to bind the port,
    // and must not affect the running gateway's lease.
    let log_text = launcher.start_expecting_failure(|gateway_config| {
        gateway_config.name = Some("gateway-1".to_owned());
    });
    assert!(
        log_text.contains("Another process is using the port"),
        "{log_text}"
    );
    assert_eq!(fetch_gateway_leases(&cluster), initial_leases);
    // Start a gateway whose RDMA port is in use. It fails only after it has taken a lease, and must
    // release that lease.
    let rdma_port_holder = TcpListener::bind("127.0.0.1:0").expect("a port");
    let s3_port = first_free_port(1);
    let log_text = launcher.start_expecting_failure(|gateway_config| {
        gateway_config.listen = ([127, 0, 0, 1], s3_port).into();
        gateway_config.rdma_listen = vec![format!(
            "tcp:{}",
            rdma_port_holder
                .local_addr()
                .expect("failed to get the listener's address")
        )];
    });
    assert!(log_text.contains("is in use"), "{log_text}");
    assert_eq!(lease_holder_names(), ["gateway-1"]);

    let (extra_gateway, _) = launcher.start(|gateway_config| {
        gateway_config.listen = ([127, 0, 0, 1], s3_port).into();
        gateway_config.drain = Period(Duration::from_secs(3600));
    });
    let mut extra_gateway = ChildGuard(extra_gateway);
    let has_http_status = |status_line_prefix: &str, path: &str| {
        http_get(s3_port, path).is_ok_and(|response| response.starts_with(status_line_prefix))
    };
    wait_until("the extra gateway is ready", || {
        has_http_status("HTTP/1.1 200", "/-/ready")
    });
    assert_eq!(lease_holder_names(), ["gateway-1", "another"]);
    send_signal(&[extra_gateway.0.id()], "-TERM");
    wait_until("the gateway reports that it is not ready", || {
        has_http_status("HTTP/1.1 503", "/-/ready")
    });
    assert!(
        has_http_status("HTTP/1.1 200", "/-/health") && has_http_status("HTTP/1.1 403", "/"),
        "the gateway should keep serving while draining"
    );
    send_signal(&[extra_gateway.0.id()], "-TERM");
    assert!(
        extra_gateway
            .0
            .wait()
            .expect("the gateway should terminate")
            .success()
    );
    assert_eq!(
        lease_holder_names(),
        ["gateway-1"],
        "the gateway's lease should be released"
    );
}

#[test]
fn objects_expire_within_seconds_when_lifecycle_day_is_shortened() {
    let test_dir = TestDirectory::new();
    let start_error =
        TestCluster::try_start(&test_dir, 1, &["--nodes", "1", "--lifecycle-day", "0"], &[]).err();
    assert!(
        start_error
            .is_some_and(|text| text.contains("lifecycle_day = 0: must be between 1s and 24h"))
    );
    let cluster = TestCluster::start(&test_dir, 2, &["--nodes", "1", "--lifecycle-day", "2s"]);
    block_on(async {
        let client = cluster.client(0, "logs");
        let keys = ["1", "2", "3", "4", "5", "6", "7", "8"];
        client.create_bucket().await.expect("a bucket");
        for key in keys {
            client.put(key, Pattern::new(1, 1)).await.expect("put");
        }
        let metadata = connect(
            &read_local_cluster_section(&cluster.data_dir)
                .expect("failed to read the cluster's configuration"),
        )
        .await
        .expect("failed to connect to the metadata service");
        let run_cluster_command = async |command| {
            metadata
                .cluster_command(command)
                .await
                .expect("the metadata service should respond")
                .expect("the command should succeed");
        };
        let cluster_config = metadata
            .refresh_config()
            .await
            .expect("failed to fetch the bucket list");
        let bucket = cluster_config
            .buckets
            .values()
            .next()
            .expect("the cluster should have one bucket");
        let expiration = Some(Expiration {
            days: Some(1),
            ..Expiration::default()
        });
        let rules = vec![Rule {
            id: "all".into(),
            is_enabled: true,
            expiration,
            ..Rule::default()
        }];
        let lifecycle_document = Some(
            LifecycleConfig {
                rules,
                transition_minimum: None,
            }
            .to_json(),
        );
        let change = BucketChange::Document {
            name: DOCUMENT_NAME.to_owned(),
            text: lifecycle_document,
        };
        run_cluster_command(ClusterCommand::ChangeBucket {
            bucket: bucket.id,
            change,
        })
        .await;
        let started_at = Instant::now();
        while !client
            .list("", None, None)
            .await
            .expect("list")
            .objects
            .is_empty()
        {
            assert!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "the objects did not expire"
            );
            run_cluster_command(ClusterCommand::SetTime { now_ms: now_ms() }).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    let status_text = output_text(&run_tenfour(&cluster, &["status", "--verbose"]));
    assert!(
        status_text.contains("lifecycle: scan of 2") && status_text.contains("expired: objects 8 "),
        "{status_text}"
    );
}

#[test]
fn command_errors_suggest_a_fix() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "1"]);
    let add_user = |add_user_args: &[&str]| {
        run_tenfour(
            &cluster,
            &[&["admin", "user", "add"], add_user_args].concat(),
        )
    };
    assert!(add_user(&["alice"]).status.success());
    let duplicate_output = add_user(&["alice"]);
    let text = output_text(&duplicate_output);
    assert!(
        !duplicate_output.status.success()
            && text.contains("rotate-secret")
            && text.contains("--access-key"),
        "{text}"
    );
    assert!(
        add_user(&["alice", "--access-key", "ALICE-2"])
            .status
            .success(),
        "a duplicate user name should be accepted with an explicit access key"
    );

    let run_admin_bucket = |bucket_args: &[&str]| {
        let output = run_tenfour(&cluster, &[&["admin", "bucket"], bucket_args].concat());
        (output.status.success(), output_text(&output))
    };
    assert!(
        run_admin_bucket(&["create", "photos"]).0
            && run_admin_bucket(&["create", "hers", "--owner", "ALICE-2"]).0
    );
    let (is_created, text) = run_admin_bucket(&["create", "photos"]);
    assert!(
        !is_created && text.contains("bucket photos already exists; it is owned by root"),
        "{text}"
    );
    let (is_created, text) = run_admin_bucket(&["create", "other", "--owner", "nobody"]);
    assert!(!is_created && text.contains("admin user list"), "{text}");
    block_on(cluster.client(0, "photos").put("k", Pattern::new(1, 1)))
        .expect("failed to store an object in the new bucket");
    let (succeeded, text) = run_admin_bucket(&["remove", "photos"]);
    assert!(!succeeded && text.contains("BucketNotEmpty"), "{text}");
    block_on(cluster.client(0, "photos").delete("k")).expect("failed to delete the object");
    let (_, list_output) = run_admin_bucket(&["list"]);
    let owner_column: Vec<_> = list_output
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    assert_eq!(owner_column, ["owner", "alice", "root"], "{list_output}");
    assert!(
        run_admin_bucket(&["remove", "photos"]).0
            && !run_admin_bucket(&["list"]).1.contains("photos")
    );

    let (pipe_reader, broken_pipe_writer) = std::io::pipe().expect("a pipe");
    drop(pipe_reader);
    let mut status_command = Command::new(tenfour_binary());
    status_command
        .arg("status")
        .arg("--data")
        .arg(&cluster.data_dir)
        .stdin(Stdio::null())
        .stdout(broken_pipe_writer);
    let status_output = status_command.output().expect("failed to run the command");
    assert_eq!(
        (
            status_output.status.code(),
            output_text(&status_output).as_str()
        ),
        (Some(128 + libc::SIGPIPE), "")
    );

    let [config_path, disk_dir] =
        ["meta-1/config.toml", "node-01/target"].map(|path| cluster.data_dir.join(path));
    cluster.stop();
    let run_restore = |extra_args: &[&str]| {
        let mut command = Command::new(tenfour_binary());
        command
            .args(["admin", "restore-metadata", "--config"])
            .arg(&config_path)
            .arg("--targets")
            .arg(&disk_dir);
        command
            .args(extra_args)
            .output()
            .expect("failed to run the command")
    };
    let backup_list_output = run_restore(&["--list"]);
    assert!(
        backup_list_output.status.success() && output_text(&backup_list_output).contains("backup"),
        "{}",
        output_text(&backup_list_output)
    );
    let missing_destination_output = run_restore(&[]);
    assert!(
        !missing_destination_output.status.success()
            && output_text(&missing_destination_output).contains("--into DIR"),
        "{}",
        output_text(&missing_destination_output)
    );
}

#[test]
fn kms_commands_work_and_wrong_master_key_is_reported() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "1"]);
    let master_key_path = cluster.data_dir.join("master.key");
    let master_key =
        std::fs::read_to_string(&master_key_path).expect("failed to read the master key");
    assert_eq!(
        master_key_path
            .metadata()
            .expect("the master key file should exist")
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    let gateway_pid = cluster.pids_by_role("gateway")[0];
    let coredump_filter = std::fs::read_to_string(format!("/proc/{gateway_pid}/coredump_filter"))
        .expect("failed to read the gateway's coredump_filter");
    assert_eq!(
        coredump_filter.trim(),
        "00000010",
        "core dumps must exclude the process's memory"
    );

    let run_kms = |kms_args: &[&str]| {
        let output = run_tenfour(&cluster, &[&["admin", "kms"], kms_args].concat());
        (output.status.success(), output_text(&output))
    };
    let run_kms_expecting_success = |kms_args: &[&str]| {
        let (succeeded, text) = run_kms(kms_args);
        assert!(succeeded, "{kms_args:?}: {text}");
        text
    };
    let assert_rejected = |kms_args: &[&str], expected_error: &str| {
        let (succeeded, text) = run_kms(kms_args);
        assert!(
            !succeeded && text.contains(expected_error),
            "{kms_args:?}: {text}"
        );
    };
    assert!(run_kms_expecting_success(&["list"]).contains("no keys yet"));
    run_kms_expecting_success(&["create", "orders", "--description", "of the shop"]);
    assert_rejected(&["create", "orders"], "the key orders already exists");
    assert_rejected(&["create", "a/b"], "invalid key id");
    assert_rejected(&["rotate", "none"], "the key none does not exist");
    let shop_client = cluster.client(0, "shop");
    let kms_headers = [
        (SSE_HEADER, "aws:kms"),
        (
            SSE_KEY_ID_HEADER,
            "arn:aws:kms:us-east-1:000000000000:key/orders",
        ),
    ];
    block_on(async {
        shop_client.create_bucket().await.expect("a bucket");
        shop_client
            .put("plain", Pattern::new(1, 9))
            .await
            .expect("failed to store the unencrypted object");
        shop_client
            .ask("PUT", Some("june"), &[], &kms_headers, "secret".to_owned())
            .await
            .expect("failed to store the encrypted object");
        let default_encryption_xml = format!(
            "<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>{}</KMSMasterKeyID>",
            kms_headers[1].1
        );
        let rule_xml = format!(
            "<Rule><ApplyServerSideEncryptionByDefault>{default_encryption_xml}</ApplyServerSideEncryptionByDefault></Rule>"
        );
        let encryption_config_xml = format!(
            "<ServerSideEncryptionConfiguration>{rule_xml}</ServerSideEncryptionConfiguration>"
        );
        shop_client
            .ask(
                "PUT",
                None,
                &[("encryption", "")],
                &[],
                encryption_config_xml,
            )
            .await
            .expect("failed to set the bucket's default encryption");
    });
    // Reads the encrypted object through a gateway. Returns the object's content, or the error
    // message.
    let read_encrypted_object = |client: &S3| match block_on(client.get_bytes("june", None)) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => error.to_string(),
    };
    let fetch_key_usage = |usage_args: &[&str]| {
        let output = run_tenfour(
            &cluster,
            &[&["admin", "kms", "usage", "--json"], usage_args].concat(),
        );
        serde_json::from_slice::<serde_json::Value>(&output.stdout).expect("JSON")
    };
    let expected_usage_row = |encryption_mode: &str,
                              kms_key_id: Option<&str>,
                              noncurrent_version_count: u64,
                              stored_bytes: u64| {
        serde_json::json!({
            "bucket": "shop", "encryption": encryption_mode, "key": kms_key_id, "objects": 1, "noncurrent_versions": noncurrent_version_count, "bytes": stored_bytes,
        })
    };
    assert_eq!(
        fetch_key_usage(&[]),
        serde_json::json!([
            expected_usage_row("SSE-KMS", Some("orders"), 0, 6),
            expected_usage_row("none", None, 0, 9)
        ])
    );
    block_on(async {
        shop_client
            .enable_versioning()
            .await
            .expect("failed to enable versioning");
        // Store 1020 versions, which need more than one listing page. Then add a delete marker,
        // which the usage report must not count as an object.
        let put_version = |_| shop_client.put("july", "x".to_owned());
        for _ in 0..20 {
            futures::future::try_join_all((0..51).map(put_version))
                .await
                .expect("failed to store the versions");
        }
        shop_client
            .delete("july")
            .await
            .expect("failed to create the delete marker");
    });
    let expected_orders_usage =
        serde_json::json!([expected_usage_row("SSE-KMS", Some("orders"), 1020, 1026)]);
    assert_eq!(
        fetch_key_usage(&[kms_headers[1].1, "--bucket", "shop"]),
        expected_orders_usage
    );
    let is_orders_row = |line: &str| {
        line.split_whitespace()
            .take(5)
            .eq(["shop", "SSE-KMS", "orders", "1", "1020"])
    };
    assert!(
        run_kms_expecting_success(&["usage"])
            .lines()
            .any(is_orders_row),
        "{}",
        run_kms_expecting_success(&["usage"])
    );
    assert!(
        run_kms_expecting_success(&["usage", "other"])
            .contains("no object is encrypted with the key other")
    );
    assert_rejected(&["usage", "--bucket", "none"], "no such bucket: none");
    run_kms_expecting_success(&["rotate", "orders"]);
    assert_eq!(
        read_encrypted_object(&shop_client),
        "secret",
        "data wrapped by older key material should still be readable"
    );
    run_kms_expecting_success(&["disable", "orders"]);
    assert_rejected(&["rotate", "orders"], "disabled");
    assert!(
        read_encrypted_object(&shop_client).contains("KMS.DisabledException"),
        "{}",
        read_encrypted_object(&shop_client)
    );
    run_kms_expecting_success(&["enable", "orders"]);
    run_kms_expecting_success(&["restrict", "orders"]);
    assert!(
        run_kms_expecting_success(&["list"]).contains("enabled, restricted"),
        "{}",
        run_kms_expecting_success(&["list"])
    );
    assert_eq!(
        read_encrypted_object(&shop_client),
        "secret",
        "root should be able to use a restricted key"
    );
    run_kms_expecting_success(&["unrestrict", "orders"]);
    let list_output = run_kms_expecting_success(&["list"]);
    assert!(
        list_output
            .lines()
            .any(|line| line.contains("orders") && line.contains("shop  ")),
        "{list_output}"
    );
    assert_rejected(
        &["delete", "orders", "--confirm", "order"],
        "nothing was changed",
    );
    assert_rejected(&["delete", "orders"], "permanently unreadable");
    run_kms_expecting_success(&["delete", "orders", "--confirm", "orders", "--wait", "1h"]);
    assert_rejected(&["enable", "orders"], "cancel-deletion");
    assert!(
        run_kms_expecting_success(&["list"]).contains("deleted in "),
        "{}",
        run_kms_expecting_success(&["list"])
    );
    run_kms_expecting_success(&["cancel-deletion", "orders"]);
    assert_rejected(&["cancel-deletion", "orders"], "not pending deletion");
    assert!(
        read_encrypted_object(&shop_client).contains("KMS.DisabledException"),
        "{}",
        read_encrypted_object(&shop_client)
    );
    run_kms_expecting_success(&["enable", "orders"]);
    assert!(run_kms_expecting_success(&["status"]).contains("key orders: can be unsealed"));

    let fetch_status_text = || output_text(&run_tenfour(&cluster, &["status"]));
    assert!(
        fetch_status_text().contains("encryption keys: 1, wrapped by the master key"),
        "{}",
        fetch_status_text()
    );
    assert!(
        !fetch_status_text().contains("wrong master key"),
        "{}",
        fetch_status_text()
    );
    let new_master_key_path = test_dir.path().join("other.key");
    std::fs::write(&new_master_key_path, "5e".repeat(32)).expect("failed to write the key file");
    let first_gateway_config: GatewayFile =
        config::read_toml_file(&cluster.data_dir.join("gateway-1/config.toml"))
            .expect("failed to read the gateway's configuration file");
    let counters_socket = first_gateway_config
        .counters
        .expect("the gateway should have a counters socket")
        .with_file_name("another.counters");
    let extra_gateway_port = first_free_port(1);
    let (extra_gateway, log_path) = ExtraGatewayLauncher {
        cluster: &cluster,
        test_dir: &test_dir,
    }
    .start(|gateway_config| {
        gateway_config.listen = ([127, 0, 0, 1], extra_gateway_port).into();
        (gateway_config.master_key_file, gateway_config.counters) =
            (Some(new_master_key_path.clone()), Some(counters_socket));
    });
    let _child = ChildGuard(extra_gateway);
    wait_until("the status reports the wrong master key", || {
        fetch_status_text().contains("gateways with the wrong master key: 1")
    });
    let log_text = std::fs::read_to_string(log_path).expect("failed to read the gateway's log");
    assert!(log_text.contains("WRONG MASTER KEY"), "{log_text}");
    let Credentials {
        access_key,
        secret_key,
    } = &cluster.credentials;
    let extra_gateway_endpoint = format!("http://127.0.0.1:{extra_gateway_port}");
    let extra_gateway_client = S3::new(
        &extra_gateway_endpoint,
        "us-east-1",
        "shop",
        access_key,
        secret_key,
    )
    .expect("a client");
    assert!(
        read_encrypted_object(&extra_gateway_client).contains("does not have the master key"),
        "{}",
        read_encrypted_object(&extra_gateway_client)
    );
    assert_eq!(
        block_on(extra_gateway_client.get_bytes("plain", None))
            .expect("an unencrypted object should be readable without the master key")
            .len(),
        9
    );

    // Change the master key. The `reseal` subcommand rewraps the KMS keys with the new master key,
    // and needs a file that holds both master keys. Afterwards, only the extra gateway can decrypt
    // objects, because no other gateway has the new master key.
    let old_and_new_master_keys = format!("{master_key}\n{}\n", "5e".repeat(32));
    std::fs::write(&new_master_key_path, old_and_new_master_keys)
        .expect("failed to write the key file");
    let new_master_key_path = new_master_key_path.to_str().expect("a path");
    assert_rejected(
        &["status", "--master-key-file", "/nowhere/key"],
        "/nowhere/key",
    );
    run_kms_expecting_success(&["reseal", "--master-key-file", new_master_key_path]);
    assert_rejected(&["status"], "does not have the master key");
    assert_eq!(read_encrypted_object(&extra_gateway_client), "secret");
    assert!(
        read_encrypted_object(&shop_client).contains("does not have the master key"),
        "{}",
        read_encrypted_object(&shop_client)
    );
    assert!(
        !fetch_status_text().contains(master_key.trim())
            && !cluster.read_log("gateway-1").contains(master_key.trim())
    );
    cluster.stop();
}

#[test]
fn retention_ends_and_lifecycle_rules_apply_on_time() {
    let Some(python) = crate::common::find_python_tool("python") else {
        return;
    };
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "1", "--lifecycle-day", "1s"]);
    let mut script_command = Command::new(python);
    script_command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/cluster_time.py"
    ));
    script_command.args([
        &cluster.endpoints[0],
        &cluster.credentials.access_key,
        &cluster.credentials.secret_key,
    ]);
    let output = script_command.output().expect("failed to run python");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    cluster.stop();
}
