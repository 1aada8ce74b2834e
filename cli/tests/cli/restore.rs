//! Tests restoring a cluster's lost metadata, from a backup on the nodes' disks or from the last
//! surviving replica.

mod recovery;

use crate::common::{Process, TestCluster, TestDirectory, block_on, eventually, program, signal};
use bytes::Bytes;
use rustix::process::geteuid;
use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tenfour_client::S3;

/// Returns an object body derived from `seed`.
fn body(key: usize) -> Bytes {
    (0..key * 50_021 + 1)
        .map(|index| (index * 31 + key * 7) as u8)
        .collect()
}

fn admin(dir: &Path, arguments: &[&str]) -> Output {
    Command::new(program())
        .arg("admin")
        .args(arguments)
        .arg("--data")
        .arg(dir)
        .output()
        .expect("failed to run the command")
}

fn output_text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]]
        .map(String::from_utf8_lossy)
        .concat()
}

/// Creates a versioned bucket with two versions of `k` and a delete marker, and returns their ids.
async fn create_versions_and_delete_marker(bucket: &S3) -> Vec<String> {
    let enabled =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>".to_owned();
    bucket.create_bucket().await.expect("a bucket");
    bucket
        .ask("PUT", None, &[("versioning", "")], &[], enabled)
        .await
        .expect("enable versioning");
    let mut ids = Vec::new();
    for (method, body) in [("PUT", body(0)), ("PUT", body(1)), ("DELETE", Bytes::new())] {
        let response = bucket
            .ask(method, Some("k"), &[], &[], body)
            .await
            .expect("done");
        ids.push(
            response
                .header("x-amz-version-id")
                .expect("an id")
                .to_owned(),
        );
    }
    ids
}

#[test]
fn metadata_is_restored_from_disks_after_total_loss() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &[]);
    let dir = cluster.dir.clone();
    block_on(async {
        let client = cluster.client(0, "kept");
        client.create_bucket().await.expect("a bucket");
        for key in 0..12 {
            client
                .put(&format!("old/{key}"), body(key))
                .await
                .expect("stored");
        }
    });
    let versions = block_on(create_versions_and_delete_marker(
        &cluster.client(0, "history"),
    ));
    let key_created = admin(&dir, &["kms", "create", "orders"]);
    assert!(
        key_created.status.success(),
        "{}",
        output_text(&key_created)
    );
    let kms_headers = [
        ("x-amz-server-side-encryption", "aws:kms"),
        ("x-amz-server-side-encryption-aws-kms-key-id", "orders"),
    ];
    let put_future = async {
        cluster
            .client(0, "kept")
            .ask("PUT", Some("secret"), &[], &kms_headers, body(2))
            .await
    };
    block_on(put_future).expect("stored");
    let backup = admin(&dir, &["backup-metadata"]);
    assert!(backup.status.success(), "{}", output_text(&backup));
    block_on(async {
        cluster
            .client(0, "kept")
            .put("new", body(3))
            .await
            .expect("stored")
    });
    // Add a node that is missing from the backup but has contacted the current metadata service,
    // and wait for the bootstrap markers.
    let added = admin(&dir, &["node", "add", "--count", "1", "--hold"]);
    assert!(added.status.success(), "{}", output_text(&added));
    let started = Instant::now();
    let markers = [
        "node-15/target/metadata",
        "meta-1/config.toml.founded",
        "meta-1/data.founded",
    ];
    while !markers.iter().all(|file| dir.join(file).exists()) {
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "{}",
            cluster.log("node-15")
        );
        sleep(Duration::from_millis(100));
    }

    let rejected = admin(&dir, &["restore-metadata"]);
    assert!(
        !rejected.status.success() && output_text(&rejected).contains("running"),
        "{}",
        output_text(&rejected)
    );
    // Destroy all replicas at once while the supervisor is running; it restarts them.
    let replicas = cluster.pids("meta");
    signal(&replicas, "-STOP");
    for replica in 1..=3 {
        fs::remove_dir_all(dir.join(format!("meta-{replica}/data"))).expect("removed");
    }
    signal(&replicas, "-KILL");
    // A newly bootstrapped, empty cluster would soon respond with NoSuchBucket.
    let read = async { cluster.client(0, "kept").get_bytes("old/1", None).await };
    let response = block_on(async { tokio::time::timeout(Duration::from_secs(15), read).await });
    assert!(
        !matches!(response, Ok(Ok(_))) && !format!("{response:?}").contains("NoSuch"),
        "{response:?}"
    );
    cluster.stop();
    // A restart must not bootstrap either: the new service would reuse the lost one's backup
    // numbers.
    let Err(rejected) = TestCluster::try_start(&test_dir, 1, &[], &[]) else {
        panic!("an empty cluster was bootstrapped over nodes with data")
    };
    assert!(
        rejected.contains("metadata of this cluster is missing"),
        "{rejected}"
    );
    assert!(
        rejected.contains("restore-metadata --replace"),
        "{rejected}"
    );
    let first_replica_config =
        fs::read_to_string(dir.join("meta-1/config.toml")).expect("its configuration");
    assert!(
        first_replica_config.contains("bootstrap = false"),
        "{first_replica_config}"
    );
    let rejected = admin(&dir, &["restore-metadata"]);
    assert!(
        !rejected.status.success() && output_text(&rejected).contains("--replace"),
        "{}",
        output_text(&rejected)
    );

    for replica in 2..=3 {
        fs::remove_dir_all(dir.join(format!("meta-{replica}"))).expect("removed");
    }
    // Files restored by root would be inaccessible to the user who owns the cluster.
    if geteuid().is_root() {
        let cluster_file = dir.join("cluster.toml");
        chown(&cluster_file, Some(65_534), None).expect("failed to change the owner");
        let rejected = admin(&dir, &["restore-metadata", "--replace"]);
        assert!(
            !rejected.status.success() && output_text(&rejected).contains("as user 65534"),
            "{}",
            output_text(&rejected)
        );
        chown(&cluster_file, Some(0), None).expect("failed to restore the owner");
    }
    // Any ten of the fourteen disks are enough.
    for node in ["node-03", "node-14"] {
        fs::rename(dir.join(node).join("target"), dir.join(node).join("away")).expect("moved");
    }
    // The master key is lost too, but a copy exists.
    let (master_key_path, copy) = (dir.join("master.key"), dir.join("copy-of-master.key"));
    fs::rename(&master_key_path, &copy).expect("moved");
    let restored = admin(&dir, &["restore-metadata", "--replace"]);
    assert!(restored.status.success(), "{}", output_text(&restored));
    let keys = output_text(&restored);
    assert!(
        keys.contains("restored 1 encryption keys, but THE MASTER KEY") && keys.contains("MISSING"),
        "{keys}"
    );
    fs::rename(&copy, &master_key_path).expect("failed to move it back");
    assert!(
        output_text(&restored).contains("1 stripes (")
            && output_text(&restored).contains("written after the backup"),
        "{}",
        output_text(&restored)
    );
    let differences =
        fs::read_to_string(dir.join("restored-metadata.txt")).expect("the list of stripes");
    assert_eq!(
        differences
            .lines()
            .filter(|line| line.starts_with("newer "))
            .count(),
        1,
        "{differences}"
    );
    for node in ["node-03", "node-14"] {
        fs::rename(dir.join(node).join("away"), dir.join(node).join("target")).expect("moved");
    }
    let meta_replicas = [1, 2, 3].map(|replica| dir.join(format!("meta-{replica}")));
    for meta in &meta_replicas {
        let copied = Command::new("cp")
            .arg("-a")
            .args([meta.join("data"), meta.join("built")])
            .status();
        assert!(copied.expect("failed to run the command").success());
    }

    let cluster = TestCluster::start(&test_dir, 1, &[]);
    block_on(async {
        let client = cluster.client(0, "kept");
        for key in 0..12 {
            assert_eq!(
                client
                    .get_bytes(&format!("old/{key}"), None)
                    .await
                    .expect("the object should exist"),
                body(key),
                "old/{key}"
            );
        }
        assert!(
            client.get_bytes("new", None).await.is_err(),
            "the object was stored after the backup"
        );
        assert_eq!(
            client
                .get_bytes("secret", None)
                .await
                .expect("the encryption key should be restored"),
            body(2)
        );
        let history = cluster.client(0, "history");
        assert!(
            history.get_bytes("k", None).await.is_err(),
            "a delete marker should hide the object"
        );
        for (key, id) in versions.iter().enumerate().take(2) {
            let version = history
                .ask("GET", Some("k"), &[("versionId", id)], &[], Bytes::new())
                .await;
            assert_eq!(
                version.expect("the object should exist").body,
                body(key),
                "version {key}"
            );
        }
        let marker = [("versionId", versions[2].as_str())];
        let removed = history
            .ask("DELETE", Some("k"), &marker, &[], Bytes::new())
            .await;
        removed.expect("the marker is removed");
        assert_eq!(
            history
                .get_bytes("k", None)
                .await
                .expect("the object should exist again"),
            body(1)
        );
        client.put("after", body(5)).await.expect("stored");
        assert_eq!(
            client
                .get_bytes("after", None)
                .await
                .expect("the object should exist"),
            body(5)
        );
    });
    let keys = admin(&dir, &["kms", "status"]);
    assert!(
        keys.status.success() && output_text(&keys).contains("key orders: can be unsealed"),
        "{}",
        output_text(&keys)
    );
    let status = Command::new(program())
        .args(["status", "--json", "--data"])
        .arg(&dir)
        .output()
        .expect("failed to run the command");
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("JSON");
    assert_eq!(
        status["nodes"].as_array().map(Vec::len),
        Some(15),
        "{status:#}"
    );
    let second_backup = admin(&dir, &["backup-metadata"]);
    assert!(
        second_backup.status.success(),
        "{}",
        output_text(&second_backup)
    );
    cluster.stop();
    // Simulate an earlier restore that left its staged replicas behind while the cluster kept
    // running.
    for meta in &meta_replicas {
        fs::remove_dir_all(meta.join("data")).expect("removed");
        fs::rename(meta.join("built"), meta.join("data.restoring")).expect("moved");
    }
    let restored = admin(&dir, &["restore-metadata"]);
    assert!(restored.status.success(), "{}", output_text(&restored));
    assert!(
        output_text(&restored).contains("restored the metadata from backup"),
        "{}",
        output_text(&restored)
    );
}

#[test]
fn bootstrap_requires_empty_nodes() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &[]);
    let dir = cluster.dir.clone();
    let wait_until = |what: &str, condition: &dyn Fn() -> bool| {
        let started = Instant::now();
        while !condition() {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "{what}: {}",
                cluster.log("node-01")
            );
            sleep(Duration::from_millis(100));
        }
    };
    let markers = ["config.toml.founded", "data.founded"].map(|name| dir.join("meta-1").join(name));
    let has_markers = || markers.iter().all(|marker| marker.exists());
    let node_knows_metadata = || dir.join("node-01/target/metadata").exists();
    wait_until("the cluster is bootstrapped, and a node has recorded it", &|| {
        has_markers() && node_knows_metadata()
    });
    let remove_metadata = || {
        for replica in 1..=3 {
            fs::remove_dir_all(dir.join(format!("meta-{replica}/data"))).expect("removed");
        }
    };

    // Force a new bootstrap while the nodes are running.
    let replicas = cluster.pids("meta");
    signal(&replicas, "-STOP");
    remove_metadata();
    markers
        .iter()
        .for_each(|marker| fs::remove_file(marker).expect("removed"));
    let config = dir.join("meta-1/config.toml");
    let text = fs::read_to_string(&config).expect("its configuration");
    fs::write(
        &config,
        text.replace("bootstrap = false", "bootstrap = true"),
    )
    .expect("written");
    signal(&replicas, "-KILL");
    wait_until("the node detects the new metadata", &|| {
        cluster
            .log("node-01")
            .contains("the metadata was reinitialised")
    });
    wait_until("it is noted again", &has_markers);
    cluster.stop();

    // Empty all directories, to start from scratch.
    remove_metadata();
    for node in 1..=14 {
        fs::remove_dir_all(dir.join(format!("node-{node:02}"))).expect("removed");
    }
    let cluster = TestCluster::start(&test_dir, 1, &[]);
    block_on(async {
        cluster
            .client(0, "first")
            .create_bucket()
            .await
            .expect("a bucket");
    });
    cluster.stop();
}

/// Three hosts with their own addresses, each with a replica and a node, and a gateway on the
/// third.
struct Hosts {
    test_dir: TestDirectory,
}

impl Hosts {
    fn new() -> Self {
        let test_dir = TestDirectory::new();
        let dir = test_dir.path().display();
        let host = |number: u32| {
            format!(
                "[[host]]\nname = \"host-{number}\"\nid = {number}\naddress = \
                 \"127.79.0.{number}\"\ngateway = {}\nmeta = {{ folder = \"{dir}/meta-{number}\" \
                 }}\nnode = {{ disks = [\"{dir}/{number}/disk-{{1...2}}\"], listen = \
                 [\"127.79.0.{number}:9201\"] }}\n",
                number == 3
            )
        };
        let text = format!(
            "[cluster]\nid = \"{}\"\nkey_file = \"{dir}/cluster.key\"\n[meta]\nfolder = \
             \"{dir}/meta\"\ncredentials_file = \"{dir}/credentials\"\n[node]\ncapacity = \
             \"256MiB\"\nsegment = \"8MiB\"\n[gateway]\ndrain = \"0\"\nmetadata_backup_every = \
             \"0\"\n{}{}{}",
            "7d".repeat(16),
            host(1),
            host(2),
            host(3)
        );
        fs::write(test_dir.path().join("cluster.toml"), text).expect("written");
        fs::write(test_dir.path().join("cluster.key"), "5e".repeat(32)).expect("written");
        let keys = "access_key = \"root\"\nsecret_key = \"a-secret-of-root\"\n";
        fs::write(test_dir.path().join("credentials"), keys).expect("written");
        Self { test_dir }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program());
        command
            .args(arguments)
            .arg("--config")
            .arg(self.test_dir.path().join("cluster.toml"))
            .stdin(Stdio::null());
        command
    }

    fn log(&self, role: &str, host: u32) -> String {
        fs::read_to_string(self.test_dir.path().join(format!("{role}-{host}.log")))
            .unwrap_or_default()
    }

    /// Starts a process without waiting for it to be ready.
    fn start(&self, role: &str, host: u32, timeout_scale: &str) -> Process {
        self.spawn(self.command(&[role]), role, host, timeout_scale)
    }

    fn spawn(&self, mut command: Command, role: &str, host: u32, timeout_scale: &str) -> Process {
        let log = fs::File::create(self.test_dir.path().join(format!("{role}-{host}.log")))
            .expect("its log");
        command
            .env("TENFOUR_HOST", format!("host-{host}"))
            .env("TENFOUR__CLUSTER__TIMEOUT_SCALE", timeout_scale);
        command
            .stdout(log.try_clone().expect("its log"))
            .stderr(log);
        Process(command.spawn().expect("failed to start"))
    }

    fn wait_for(&self, role: &str, host: u32, expected_text: &str) {
        let started = Instant::now();
        while !self.log(role, host).contains(expected_text) {
            assert!(
                started.elapsed() < Duration::from_secs(120),
                "{}",
                self.log(role, host)
            );
            sleep(Duration::from_millis(100));
        }
    }

    fn start_all(&self, role: &str) -> Vec<Process> {
        let processes = (1..=3).map(|host| self.start(role, host, "1.0")).collect();
        (1..=3).for_each(|host| self.wait_for(role, host, "tenfour: ready"));
        processes
    }

    /// Runs an admin command. Returns whether it succeeded, and its output.
    fn admin(&self, arguments: &[&str]) -> (bool, String) {
        let output = self
            .command(&[&["admin"], arguments].concat())
            .output()
            .expect("failed to run the command");
        (output.status.success(), output_text(&output))
    }
}

#[test]
fn hosts_restore_from_last_replica_or_from_node_backup() {
    let hosts = Hosts::new();
    let mut replicas = hosts.start_all("meta");
    let mut nodes = hosts.start_all("node");
    let (groups_created, text) = hosts.admin(&["lay-groups"]);
    assert!(groups_created, "{text}");
    let _gateway = hosts.start("gateway", 3, "1.0");
    hosts.wait_for("gateway", 3, "tenfour: ready");
    let client = S3::new(
        "http://127.79.0.3:9000",
        "us-east-1",
        "kept",
        "root",
        "a-secret-of-root",
    );
    let client = client.expect("a client");
    let store = async |key: &str, number| {
        eventually(async || client.put(key, body(number)).await).await;
    };
    let assert_readable = async |key: &str, number| {
        assert_eq!(
            eventually(async || client.get_bytes(key, None).await).await,
            body(number),
            "{key}"
        );
    };
    block_on(async {
        eventually(async || client.create_bucket().await).await;
        store("old", 3).await;
    });
    let (backed_up, text) = hosts.admin(&["backup-metadata"]);
    assert!(backed_up, "{text}");
    // Lose two of three replicas. The survivor has the object stored after the first replica was
    // lost.
    drop(replicas.remove(0));
    block_on(store("newer", 4));
    let survivor_dir = hosts.test_dir.path().join("meta-3").display().to_string();
    let restore_args = [
        "restore-metadata",
        "--host",
        "host-3",
        "--from-replica",
        survivor_dir.as_str(),
    ];
    let (succeeded, text) = hosts.admin(&restore_args);
    assert!(
        !succeeded && text.contains("is running; stop it first"),
        "{text}"
    );
    drop(replicas.pop());
    let (succeeded, text) = hosts.admin(&restore_args);
    assert!(!succeeded && text.contains("a majority"), "{text}");
    replicas.clear();
    let (succeeded, text) = hosts.admin(&restore_args);
    assert!(!succeeded && text.contains("add --yes"), "{text}");
    let (succeeded, text) = hosts.admin(&[&restore_args[..], &["--yes"]].concat());
    assert!(
        succeeded && text.contains("0 of them cannot be read"),
        "{text}"
    );
    replicas.push(hosts.start("meta", 3, "1.0"));
    block_on(async {
        assert_readable("newer", 4).await;
        store("newest", 5).await;
        assert_readable("newest", 5).await;
    });

    // Lose all replicas. Restart the third node, whose shards are needed to read any stripe.
    replicas.clear();
    for host in 1..=3 {
        fs::remove_dir_all(hosts.test_dir.path().join(format!("meta-{host}"))).expect("removed");
    }
    drop(nodes.pop());
    nodes.push(hosts.start("node", 3, "0.3"));
    hosts.wait_for("node", 3, "serves only its metadata backups");
    let (succeeded, text) = hosts.admin(&["restore-metadata", "--host", "host-1", "--list"]);
    assert!(
        succeeded && text.contains("whole") && !text.contains("skipped:"),
        "{text}"
    );
    let (succeeded, text) = hosts.admin(&["restore-metadata", "--host", "host-1"]);
    assert!(
        succeeded && text.contains("restored the metadata from backup 1,"),
        "{text}"
    );
    replicas.push(hosts.start("meta", 1, "1.0"));
    hosts.wait_for("node", 3, "tenfour: ready");
    block_on(async {
        assert_readable("old", 3).await;
        assert!(
            client.get_bytes("newer", None).await.is_err(),
            "the object was stored after the backup"
        );
        store("after", 6).await;
        assert_readable("after", 6).await;
    });
}
