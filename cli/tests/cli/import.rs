//! Imports from a real MinIO, while clients work and processes die. `import_clients.py` is the
//! clients, and knows what each bucket must contain.

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, first_free_port, python_tool, send_signal,
    tenfour_binary,
};
use crate::minio::Minio;
use serde_json::Value;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::native::{Client, ClientConfig, OpenOptions};
use tenfour_daemon::config::{self, GatewayFile};
use tenfour_rdma::Fabric;

const BUCKETS: [&str; 3] = ["plain", "versioned", "locked"];
const COPY_TIMEOUT: Duration = Duration::from_secs(120);

struct Sites {
    cluster: TestCluster,
    minio: Minio,
    python: PathBuf,
}

impl Sites {
    fn try_tenfour(&self, line: &str) -> Output {
        Command::new(tenfour_binary())
            .args(line.split(' '))
            .args(["--json", "--data"])
            .arg(&self.cluster.dir)
            .env("TENFOUR_REMOTE_SECRET_KEY", Minio::SECRET_KEY)
            .output()
            .expect("failed to run tenfour")
    }

    fn tenfour(&self, line: &str) -> Value {
        let output = self.try_tenfour(line);
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    fn start_clients(&self, phase: &str) -> ChildGuard {
        let credentials = &self.cluster.credentials;
        let child = Command::new(&self.python)
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/import_clients.py"
            ))
            .arg(phase)
            .arg(self.minio.path().join("model.pickle"))
            .args([
                self.minio.endpoint.as_str(),
                Minio::ACCESS_KEY,
                Minio::SECRET_KEY,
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

    fn run_clients(&self, phase: &str) {
        let status = self.start_clients(phase).0.wait().expect("an exit status");
        assert!(status.success(), "the phase {phase} failed");
    }

    /// Creates a read-only user in MinIO, and imports it.
    fn import_reader(&self) {
        for line in [
            "user add minio reader reader-secret",
            "policy attach minio readonly --user reader",
            "cluster iam export minio --output iam.zip",
        ] {
            let words: Vec<&str> = ["admin"].into_iter().chain(line.split(' ')).collect();
            self.minio.mc(&words);
        }
        self.tenfour(&format!(
            "import iam {}",
            self.minio.path().join("iam.zip").display()
        ));
    }

    /// A handle pins a stored version, so opening one waits for the copy.
    async fn read_through_a_handle(&self) {
        let gateway: GatewayFile =
            config::read(&self.cluster.dir.join("gateway-1/config.toml")).expect("a configuration");
        let listeners = Fabric::Auto
            .listen_endpoints(&gateway.rdma_listen)
            .expect("endpoints");
        let mut config = ClientConfig::new("reader", "reader-secret");
        config.endpoints = listeners
            .into_iter()
            .map(|listener| listener.endpoint)
            .collect();
        let client = Client::connect(config).await.expect("a connection");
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

    fn wait_until(&self, is_reached: impl Fn(&[Value]) -> bool) {
        let started_at = Instant::now();
        loop {
            let status = self.tenfour("import status");
            if is_reached(status["imports"].as_array().expect("a list")) {
                return;
            }
            assert!(started_at.elapsed() < COPY_TIMEOUT, "{status}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

#[test]
fn minio_is_imported_while_clients_work_and_gateways_are_killed() {
    let test_dir = TestDirectory::new();
    let (Some(python), Some(minio)) = (python_tool("python"), Minio::start()) else {
        return;
    };
    let rdma_address = format!("127.0.0.1:{}", first_free_port(2));
    let mut sites = Sites {
        cluster: TestCluster::start(&test_dir, 2, &["--nodes", "3", "--rdma", &rdma_address]),
        minio,
        python,
    };
    sites.run_clients("populate");
    let endpoint = sites.minio.endpoint.clone();
    let start = |bucket: &str, options: &str| {
        format!("import start --from {endpoint} --bucket {bucket} {options}")
    };
    assert!(
        !sites
            .try_tenfour(&start("plain", "--concurrency 1"))
            .status
            .success(),
        "only remotes can be sources"
    );
    sites.tenfour(&format!(
        "remote add old {endpoint} --access-key {}",
        Minio::ACCESS_KEY
    ));

    // At this rate nothing arrives, so everything is read through.
    for bucket in BUCKETS {
        let result = sites.tenfour(&start(bucket, "--bandwidth 1 --concurrency 1"));
        assert!(
            result["settings"]
                .as_array()
                .is_some_and(|settings| !settings.is_empty()),
            "{result}"
        );
    }
    sites.import_reader();
    sites.run_clients("first-day");
    block_on(sites.read_through_a_handle());
    for line in [
        "import finish --bucket plain",
        "import verify --bucket plain",
        "remote remove old",
    ] {
        assert!(!sites.try_tenfour(line).status.success(), "{line}");
    }

    sites.minio.kill();
    sites.run_clients("outage");
    sites.tenfour("status");
    sites.minio.restart();

    for bucket in BUCKETS {
        sites.tenfour(&start(bucket, "--bandwidth 2MiB --concurrency 4"));
    }
    let mut clients = sites.start_clients("work");
    // `tenfour up` starts them again.
    for name in ["gateway-1", "gateway-2", "gateway-1"] {
        std::thread::sleep(Duration::from_secs(3));
        send_signal(&sites.cluster.pids_by_name(name), "-KILL");
    }
    sites.wait_until(|imports| imports.iter().all(|import| import["state"] == "copied"));
    // `wait` closes the standard input, which ends the phase.
    assert!(clients.0.wait().expect("an exit status").success());

    for bucket in BUCKETS {
        let comparison = sites.tenfour(&format!("import verify --read-data --bucket {bucket}"));
        assert!(comparison["equal"].as_u64() > Some(0), "{comparison}");
        sites.tenfour(&format!("import finish --bucket {bucket}"));
    }
    sites.tenfour("remote remove old");
    sites.minio.kill();
    sites.run_clients("compare");
}
