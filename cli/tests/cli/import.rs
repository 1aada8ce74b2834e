//! Tests bucket imports from two sources: a real MinIO, and tenfour itself.
//!
//! The import from MinIO runs under client load, while processes are killed. The script
//! `import_clients.py` simulates the clients, and keeps a model of what each bucket must contain.
//! The script is divided into named phases, and each invocation runs one phase.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, find_python_tool, first_free_port,
    send_signal, tenfour_binary,
};
use crate::minio::MinioServer;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::native::{Client, ClientConfig, OpenOptions};
use tenfour_daemon::config::{self, GatewayFile};
use tenfour_rdma::Fabric;
use tenfour_remote::client::{Endpoint, Method, RemoteClient};

const BUCKET_NAMES: [&str; 4] = ["plain", "versioned", "locked", "suspended"];
const COPY_TIMEOUT: Duration = Duration::from_secs(120);

struct ImportFixture {
    cluster: TestCluster,
    minio: MinioServer,
    python_path: PathBuf,
}

/// Runs the tenfour binary with the space-separated arguments in `command_line`.
/// `remote_secret_key` is the secret key of the store to import from. Only `tenfour remote add`
/// uses it.
fn run_tenfour(cluster: &TestCluster, remote_secret_key: &str, command_line: &str) -> Output {
    Command::new(tenfour_binary())
        .args(command_line.split(' '))
        .args(["--json", "--data"])
        .arg(&cluster.data_dir)
        .env("TENFOUR_REMOTE_SECRET_KEY", remote_secret_key)
        .output()
        .expect("failed to run tenfour")
}

impl ImportFixture {
    fn run_tenfour_unchecked(&self, command_line: &str) -> Output {
        run_tenfour(&self.cluster, MinioServer::SECRET_KEY, command_line)
    }

    fn tenfour(&self, command_line: &str) -> Value {
        let output = self.run_tenfour_unchecked(command_line);
        assert!(output.status.success(), "{command_line}: {output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    fn start_client_phase(&self, phase_name: &str) -> ChildGuard {
        let credentials = &self.cluster.credentials;
        let child = Command::new(&self.python_path)
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/import_clients.py"
            ))
            .arg(phase_name)
            .arg(self.minio.path().join("model.pickle"))
            .args([
                self.minio.endpoint.as_str(),
                MinioServer::ACCESS_KEY,
                MinioServer::SECRET_KEY,
            ])
            .args([
                &self.cluster.endpoints.join(","),
                &credentials.access_key,
                &credentials.secret_key,
            ])
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .stdin(Stdio::piped())
            .spawn();
        ChildGuard(child.expect("failed to run Python"))
    }

    fn run_client_phase(&self, phase_name: &str) {
        let status = self
            .start_client_phase(phase_name)
            .0
            .wait()
            .expect("an exit status");
        assert!(
            status.success(),
            "the {phase_name} phase of import_clients.py failed"
        );
    }

    /// Creates a read-only user in MinIO, and imports that user into the cluster.
    fn import_read_only_user(&self) {
        for command_line in [
            "user add minio reader reader-secret",
            "policy attach minio readonly --user reader",
            "cluster iam export minio --output iam.zip",
        ] {
            let mc_args: Vec<&str> = ["admin"]
                .into_iter()
                .chain(command_line.split(' '))
                .collect();
            self.minio.run_mc(&mc_args);
        }
        self.tenfour(&format!(
            "import iam {}",
            self.minio.path().join("iam.zip").display()
        ));
    }

    /// Opens an object through the RDMA client before the import has copied it, and reads through
    /// the returned handle. A handle can refer only to an object version that this cluster stores,
    /// so `open` waits until the object has been copied.
    async fn read_through_a_handle(&self) {
        let gateway_config: GatewayFile =
            config::read_toml_file(&self.cluster.data_dir.join("gateway-1/config.toml"))
                .expect("a configuration");
        let listeners = Fabric::Auto
            .listen_endpoints(&gateway_config.rdma_listen)
            .expect("endpoints");
        let mut client_config = ClientConfig::new("reader", "reader-secret");
        client_config.endpoints = listeners
            .into_iter()
            .map(|listener| listener.endpoint)
            .collect();
        let client = Client::connect(client_config).await.expect("a connection");
        let handle = client
            .open("plain", "model", &OpenOptions::default())
            .await
            .expect("a handle");
        let mut data = [0; 5];
        handle
            .read_at(5 * 100_000, &mut data)
            .await
            .expect("a read");
        assert_eq!(&data, b"model");
    }

    fn wait_until_copied(&self) {
        self.poll_command_until("import status", |status| {
            let imports = status["imports"].as_array().expect("a list");
            imports.iter().all(|import| import["state"] == "copied")
        });
    }

    /// Repeats the tenfour command in `command_line` until its JSON output satisfies
    /// `is_expected_output`.
    fn poll_command_until(&self, command_line: &str, is_expected_output: impl Fn(&Value) -> bool) {
        let started_at = Instant::now();
        loop {
            let json_output = self.tenfour(command_line);
            if is_expected_output(&json_output) {
                return;
            }
            assert!(
                started_at.elapsed() < COPY_TIMEOUT,
                "timed out polling a tenfour command; last output: {json_output}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

#[test]
fn minio_is_imported_while_clients_work_and_gateways_are_killed() {
    let test_dir = TestDirectory::new();
    let (Some(python_path), Some(minio)) = (find_python_tool("python"), MinioServer::start())
    else {
        return;
    };
    let rdma_address = format!("127.0.0.1:{}", first_free_port(2));
    let mut fixture = ImportFixture {
        cluster: TestCluster::start(&test_dir, 2, &["--nodes", "3", "--rdma", &rdma_address]),
        minio,
        python_path,
    };
    fixture.run_client_phase("populate");
    let minio_endpoint = fixture.minio.endpoint.clone();
    let import_start_command = |bucket: &str, extra_args: &str| {
        format!("import start --from {minio_endpoint} --bucket {bucket} {extra_args}")
    };
    assert!(
        !fixture
            .run_tenfour_unchecked(&import_start_command("plain", "--concurrency 1"))
            .status
            .success(),
        "an import must be rejected until its source is added as a remote"
    );
    fixture.tenfour(&format!(
        "remote add old {minio_endpoint} --access-key {}",
        MinioServer::ACCESS_KEY
    ));

    // At 1 byte per second, the background copy makes no progress, so every client read must be
    // served from MinIO.
    for bucket in BUCKET_NAMES {
        let start_report = fixture.tenfour(&import_start_command(
            bucket,
            "--bandwidth 1 --concurrency 1",
        ));
        assert!(
            start_report["settings"]
                .as_array()
                .is_some_and(|settings| !settings.is_empty()),
            "{start_report}"
        );
    }
    fixture.import_read_only_user();
    fixture.run_client_phase("first-day");
    block_on(fixture.read_through_a_handle());
    for command_line in [
        "import finish --bucket plain",
        "import verify --bucket plain",
        "remote remove old",
    ] {
        assert!(
            !fixture.run_tenfour_unchecked(command_line).status.success(),
            "this command should fail while the import is incomplete: {command_line}"
        );
    }

    fixture.minio.kill();
    fixture.run_client_phase("outage");
    fixture.tenfour("status");
    fixture.tenfour(&import_start_command("locked", "--concurrency 2"));
    fixture.minio.restart();

    fixture.tenfour("import cancel --bucket plain");
    fixture.tenfour("import cancel --bucket versioned");
    assert_eq!(
        fixture.tenfour("import status")["cancelled"],
        json!(["plain", "versioned"])
    );
    assert_eq!(
        fixture.tenfour("import status --bucket plain")["cancelled"],
        json!(["plain"])
    );
    fixture.run_client_phase("cancelled");

    for bucket in BUCKET_NAMES {
        fixture.tenfour(&import_start_command(
            bucket,
            "--bandwidth 2MiB --concurrency 4",
        ));
    }
    let mut client_script = fixture.start_client_phase("work");
    // Split metadata group 1 during the import. That group also stores the import's progress.
    fixture.tenfour("admin split-group 1 --yes");
    // Kill gateways during the import. The cluster's supervisor restarts them.
    for gateway_name in ["gateway-1", "gateway-2", "gateway-1"] {
        std::thread::sleep(Duration::from_secs(3));
        send_signal(&fixture.cluster.pids_by_name(gateway_name), "-KILL");
    }
    fixture.wait_until_copied();
    fixture.poll_command_until("status", |status| {
        status["metadata_split"]["current"].is_null()
    });
    // `wait` closes the script's standard input, which tells the script to end the `work` phase.
    assert!(client_script.0.wait().expect("an exit status").success());

    fixture
        .minio
        .run_mc(&["legalhold", "set", "minio/locked/retained"]);
    fixture.run_client_phase("change-source");
    let output = fixture.run_tenfour_unchecked("import verify --bucket locked");
    let verify_report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert!(
        verify_report["missing"] == 1 && verify_report["different"] == 1,
        "{verify_report}"
    );
    for bucket in ["plain", "locked"] {
        fixture.tenfour(&import_start_command(bucket, "--bandwidth 0"));
    }
    fixture.wait_until_copied();

    for bucket in BUCKET_NAMES {
        let verify_report =
            fixture.tenfour(&format!("import verify --read-data --bucket {bucket}"));
        assert!(verify_report["equal"].as_u64() > Some(0), "{verify_report}");
        fixture.tenfour(&format!("import finish --trust-listing --bucket {bucket}"));
    }
    assert_eq!(fixture.tenfour("import status")["cancelled"], json!([]));
    fixture.tenfour("remote remove old");
    fixture.minio.kill();
    fixture.run_client_phase("compare");
}

/// The cluster is configured as its own remote, so that a single cluster suffices to test import
/// cycles.
#[test]
fn import_over_tls_rejects_cycles_and_honors_forget_deletions_flag() {
    let test_dir = TestDirectory::new();
    let openssl_arguments = "req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=tenfour -addext subjectAltName=IP:127.0.0.1 \
         -addext basicConstraints=critical,CA:FALSE -keyout key.pem -out cert.pem";
    let output = Command::new("openssl")
        .args(openssl_arguments.split(' '))
        .current_dir(test_dir.path())
        .output()
        .expect("failed to run openssl");
    assert!(output.status.success(), "{output:?}");
    let [certificate_path, private_key_path] =
        ["cert.pem", "key.pem"].map(|name| test_dir.path().join(name).display().to_string());
    let cluster = TestCluster::start(
        &test_dir,
        1,
        &[
            "--nodes",
            "1",
            "--tls-certificate",
            &certificate_path,
            "--tls-key",
            &private_key_path,
        ],
    );
    let url = cluster.endpoints[0].replace("http://", "https://");
    let access_key = &cluster.credentials.access_key;
    let secret_key = &cluster.credentials.secret_key;
    let assert_command_outcome = |should_succeed: bool, command_line: &str| {
        let output = run_tenfour(&cluster, secret_key, command_line);
        assert_eq!(
            output.status.success(),
            should_succeed,
            "{command_line}: {output:?}"
        );
    };
    let http_status_of = |method: Method, bucket: &str, object_key: &str| {
        let endpoint = Endpoint {
            ca_file: Some(PathBuf::from(&certificate_path)),
            ..Endpoint::new(&url, "us-east-1", access_key).expect("an endpoint")
        };
        block_on(async {
            let client = RemoteClient::new(endpoint, secret_key).expect("a client");
            let response = client
                .request(method, bucket, object_key)
                .send_ignoring_status()
                .await;
            response.expect("a response").status
        })
    };
    for object_key in ["", "kept", "deleted"] {
        assert_eq!(http_status_of(Method::PUT, "first", object_key), 200);
    }

    let add_remote_command = format!("remote add self {url} --access-key {access_key}");
    assert_command_outcome(false, &add_remote_command);
    assert_command_outcome(
        true,
        &format!("{add_remote_command} --ca-file {certificate_path}"),
    );
    assert_command_outcome(false, "import start --from self/first --bucket first");
    assert_command_outcome(true, "import start --from self/first --bucket second");
    assert_command_outcome(false, "import start --from self/second --bucket first");
    assert_eq!(http_status_of(Method::DELETE, "second", "deleted"), 204);

    for (cancel_command, expected_status) in [
        ("import cancel --bucket second", 404),
        ("import cancel --bucket second --forget-deletions", 200),
    ] {
        assert_command_outcome(true, cancel_command);
        assert_command_outcome(true, "import start --from self/first --bucket second");
        assert_eq!(
            http_status_of(Method::GET, "second", "deleted"),
            expected_status
        );
        assert_eq!(http_status_of(Method::GET, "second", "kept"), 200);
    }
    cluster.stop();
}
