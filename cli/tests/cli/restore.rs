//! Tests `tenfour admin restore-metadata`, which restores a cluster's lost metadata. The command
//! reads either a backup on the storage nodes' disks, or the last surviving metadata replica.

mod cache;
mod recovery;

use crate::common::{
    ChildGuard, TestCluster, TestDirectory, block_on, retry_until_success, send_signal,
    tenfour_binary,
};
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
fn object_body(seed: usize) -> Bytes {
    (0..seed * 50_021 + 1)
        .map(|index| (index * 31 + seed * 7) as u8)
        .collect()
}

fn run_admin(data_dir: &Path, admin_args: &[&str]) -> Output {
    Command::new(tenfour_binary())
        .arg("admin")
        .args(admin_args)
        .arg("--data")
        .arg(data_dir)
        .output()
        .expect("failed to run the command")
}

fn output_text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]]
        .map(String::from_utf8_lossy)
        .concat()
}

/// Creates a versioned bucket, writes two versions of the key `k`, and then deletes the key.
/// Returns the ids of the two versions and of the delete marker, in that order.
async fn create_versions_and_delete_marker(client: &S3) -> Vec<String> {
    let versioning_config =
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>".to_owned();
    client.create_bucket().await.expect("a bucket");
    client
        .ask("PUT", None, &[("versioning", "")], &[], versioning_config)
        .await
        .expect("enable versioning");
    let mut version_ids = Vec::new();
    for (method, body) in [
        ("PUT", object_body(0)),
        ("PUT", object_body(1)),
        ("DELETE", Bytes::new()),
    ] {
        let response = client
            .ask(method, Some("k"), &[], &[], body)
            .await
            .expect("the request should succeed");
        version_ids.push(
            response
                .header("x-amz-version-id")
                .expect("the response should have a version id")
                .to_owned(),
        );
    }
    version_ids
}

#[test]
fn metadata_is_restored_from_disks_after_total_loss() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &[]);
    let data_dir = cluster.data_dir.clone();
    block_on(async {
        let client = cluster.client(0, "kept");
        client.create_bucket().await.expect("a bucket");
        for object_number in 0..12 {
            client
                .put(&format!("old/{object_number}"), object_body(object_number))
                .await
                .expect("failed to store the object");
        }
    });
    let version_ids = block_on(create_versions_and_delete_marker(
        &cluster.client(0, "history"),
    ));
    let create_key_output = run_admin(&data_dir, &["kms", "create", "orders"]);
    assert!(
        create_key_output.status.success(),
        "{}",
        output_text(&create_key_output)
    );
    let kms_headers = [
        ("x-amz-server-side-encryption", "aws:kms"),
        ("x-amz-server-side-encryption-aws-kms-key-id", "orders"),
    ];
    let put_future = async {
        cluster
            .client(0, "kept")
            .ask("PUT", Some("secret"), &[], &kms_headers, object_body(2))
            .await
    };
    block_on(put_future).expect("failed to store the encrypted object");
    cache::create_and_overfill(&cluster);
    let backup_output = run_admin(&data_dir, &["backup-metadata"]);
    assert!(
        backup_output.status.success(),
        "{}",
        output_text(&backup_output)
    );
    block_on(async {
        cluster
            .client(0, "kept")
            .put("new", object_body(3))
            .await
            .expect("failed to store the object")
    });
    cache::expire_despite_backup(&cluster);
    // Add a node that the backup does not know about. Then wait for three marker files, which
    // record that the cluster has been bootstrapped:
    // - the new node writes `target/metadata` once it has contacted the metadata service;
    // - the first replica writes the two `.founded` files once it has bootstrapped the service.
    let add_node_output = run_admin(&data_dir, &["node", "add", "--count", "1", "--hold"]);
    assert!(
        add_node_output.status.success(),
        "{}",
        output_text(&add_node_output)
    );
    let started_at = Instant::now();
    let bootstrap_marker_files = [
        "node-15/target/metadata",
        "meta-1/config.toml.founded",
        "meta-1/data.founded",
    ];
    while !bootstrap_marker_files
        .iter()
        .all(|file| data_dir.join(file).exists())
    {
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "{}",
            cluster.read_log("node-15")
        );
        sleep(Duration::from_millis(100));
    }

    let restore_while_running_output = run_admin(&data_dir, &["restore-metadata"]);
    assert!(
        !restore_while_running_output.status.success()
            && output_text(&restore_while_running_output).contains("running"),
        "{}",
        output_text(&restore_while_running_output)
    );
    // Destroy all metadata replicas at once. The supervisor process (`tenfour up`) is still
    // running, and restarts them with empty directories.
    let replica_pids = cluster.pids_by_role("meta");
    send_signal(&replica_pids, "-STOP");
    for replica_number in 1..=3 {
        fs::remove_dir_all(data_dir.join(format!("meta-{replica_number}/data")))
            .expect("failed to remove the replica's data");
    }
    send_signal(&replica_pids, "-KILL");
    // The restarted replicas must not bootstrap an empty cluster. If they did, this read would soon
    // fail with NoSuchBucket.
    let read_future = async { cluster.client(0, "kept").get_bytes("old/1", None).await };
    let read_result =
        block_on(async { tokio::time::timeout(Duration::from_secs(15), read_future).await });
    assert!(
        !matches!(read_result, Ok(Ok(_))) && !format!("{read_result:?}").contains("NoSuch"),
        "{read_result:?}"
    );
    cluster.stop();
    // Restarting the whole cluster must not bootstrap a new metadata service either. A new service
    // would number its backups from the start, so their numbers would collide with those of the
    // existing backups.
    let Err(start_error) = TestCluster::try_start(&test_dir, 1, &[], &[]) else {
        panic!("an empty cluster was bootstrapped over nodes with data")
    };
    assert!(
        start_error.contains("metadata of this cluster is missing"),
        "{start_error}"
    );
    assert!(
        start_error.contains("restore-metadata --replace"),
        "{start_error}"
    );
    let first_replica_config = fs::read_to_string(data_dir.join("meta-1/config.toml"))
        .expect("failed to read the replica's configuration");
    assert!(
        first_replica_config.contains("bootstrap = false"),
        "{first_replica_config}"
    );
    let restore_without_replace_output = run_admin(&data_dir, &["restore-metadata"]);
    assert!(
        !restore_without_replace_output.status.success()
            && output_text(&restore_without_replace_output).contains("--replace"),
        "{}",
        output_text(&restore_without_replace_output)
    );

    for replica_number in 2..=3 {
        fs::remove_dir_all(data_dir.join(format!("meta-{replica_number}")))
            .expect("failed to remove the replica's directory");
    }
    // If another user owns the cluster's files, root must not be allowed to run the restore. That
    // user could not access the files that root creates.
    if geteuid().is_root() {
        let cluster_toml_path = data_dir.join("cluster.toml");
        chown(&cluster_toml_path, Some(65_534), None).expect("failed to change the owner");
        let restore_as_root_output = run_admin(&data_dir, &["restore-metadata", "--replace"]);
        assert!(
            !restore_as_root_output.status.success()
                && output_text(&restore_as_root_output).contains("owned by user 65534"),
            "{}",
            output_text(&restore_as_root_output)
        );
        chown(&cluster_toml_path, Some(0), None).expect("failed to restore the owner");
    }
    // Make two disks unavailable. The backup is erasure-coded, so any ten of the fourteen disks
    // suffice to read it.
    for node_name in ["node-03", "node-14"] {
        fs::rename(
            data_dir.join(node_name).join("target"),
            data_dir.join(node_name).join("away"),
        )
        .expect("failed to move the disk directory away");
    }
    // Also remove the master key, which protects the KMS keys. The restore must still succeed, and
    // warn that the master key is missing.
    let master_key_path = data_dir.join("master.key");
    let moved_master_key_path = data_dir.join("copy-of-master.key");
    fs::rename(&master_key_path, &moved_master_key_path)
        .expect("failed to move the master key away");
    let restore_output = run_admin(&data_dir, &["restore-metadata", "--replace"]);
    assert!(
        restore_output.status.success(),
        "{}",
        output_text(&restore_output)
    );
    let restore_text = output_text(&restore_output);
    assert!(
        restore_text.contains("restored 1 encryption keys, but THE MASTER KEY")
            && restore_text.contains("MISSING"),
        "{restore_text}"
    );
    fs::rename(&moved_master_key_path, &master_key_path)
        .expect("failed to move the master key back");
    assert!(
        output_text(&restore_output).contains("1 stripes (")
            && output_text(&restore_output).contains("written after the backup"),
        "{}",
        output_text(&restore_output)
    );
    let mismatch_report = fs::read_to_string(data_dir.join("restored-metadata.txt"))
        .expect("failed to read the list of mismatched stripes");
    assert_eq!(
        mismatch_report
            .lines()
            .filter(|line| line.starts_with("newer "))
            .count(),
        1,
        "{mismatch_report}"
    );
    for node_name in ["node-03", "node-14"] {
        fs::rename(
            data_dir.join(node_name).join("away"),
            data_dir.join(node_name).join("target"),
        )
        .expect("failed to move the disk directory back");
    }
    let replica_dirs =
        [1, 2, 3].map(|replica_number| data_dir.join(format!("meta-{replica_number}")));
    for replica_dir in &replica_dirs {
        let copy_status = Command::new("cp")
            .arg("-a")
            .args([replica_dir.join("data"), replica_dir.join("built")])
            .status();
        assert!(copy_status.expect("failed to run the command").success());
    }

    let cluster = TestCluster::start(&test_dir, 1, &[]);
    block_on(async {
        let client = cluster.client(0, "kept");
        for object_number in 0..12 {
            assert_eq!(
                client
                    .get_bytes(&format!("old/{object_number}"), None)
                    .await
                    .expect("the object should exist"),
                object_body(object_number),
                "old/{object_number}"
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
            object_body(2)
        );
        let versioned_client = cluster.client(0, "history");
        assert!(
            versioned_client.get_bytes("k", None).await.is_err(),
            "a delete marker should hide the object"
        );
        for (version_index, version_id) in version_ids.iter().enumerate().take(2) {
            let read_result = versioned_client
                .ask(
                    "GET",
                    Some("k"),
                    &[("versionId", version_id)],
                    &[],
                    Bytes::new(),
                )
                .await;
            assert_eq!(
                read_result.expect("the object should exist").body,
                object_body(version_index),
                "version {version_index}"
            );
        }
        let delete_marker_query = [("versionId", version_ids[2].as_str())];
        let delete_result = versioned_client
            .ask("DELETE", Some("k"), &delete_marker_query, &[], Bytes::new())
            .await;
        delete_result.expect("failed to remove the delete marker");
        assert_eq!(
            versioned_client
                .get_bytes("k", None)
                .await
                .expect("the object should exist again"),
            object_body(1)
        );
        client
            .put("after", object_body(5))
            .await
            .expect("failed to store an object after the restore");
        assert_eq!(
            client
                .get_bytes("after", None)
                .await
                .expect("the object should exist"),
            object_body(5)
        );
    });
    cache::verify_restored(&cluster);
    let kms_status_output = run_admin(&data_dir, &["kms", "status"]);
    assert!(
        kms_status_output.status.success()
            && output_text(&kms_status_output).contains("key orders: can be unsealed"),
        "{}",
        output_text(&kms_status_output)
    );
    let status_output = Command::new(tenfour_binary())
        .args(["status", "--json", "--data"])
        .arg(&data_dir)
        .output()
        .expect("failed to run the command");
    let status: serde_json::Value = serde_json::from_slice(&status_output.stdout).expect("JSON");
    assert_eq!(
        status["nodes"].as_array().map(Vec::len),
        Some(15),
        "{status:#}"
    );
    let second_backup_output = run_admin(&data_dir, &["backup-metadata"]);
    assert!(
        second_backup_output.status.success(),
        "{}",
        output_text(&second_backup_output)
    );
    cluster.stop();
    // A restore builds each replica in `data.restoring`. Simulate an earlier restore that left
    // these directories behind. They are outdated, because the cluster has run since then. The next
    // restore must ignore them, and start again from a backup.
    for replica_dir in &replica_dirs {
        fs::remove_dir_all(replica_dir.join("data")).expect("failed to remove the replica's data");
        fs::rename(
            replica_dir.join("built"),
            replica_dir.join("data.restoring"),
        )
        .expect("failed to rename the saved copy");
    }
    let second_restore_output = run_admin(&data_dir, &["restore-metadata"]);
    assert!(
        second_restore_output.status.success(),
        "{}",
        output_text(&second_restore_output)
    );
    assert!(
        output_text(&second_restore_output).contains("restored the metadata from backup"),
        "{}",
        output_text(&second_restore_output)
    );
}

#[test]
fn bootstrap_requires_empty_nodes() {
    let test_dir = TestDirectory::new();
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "4"]);
    let data_dir = cluster.data_dir.clone();
    let wait_until = |awaited_state: &str, is_done: &dyn Fn() -> bool| {
        let started_at = Instant::now();
        while !is_done() {
            assert!(
                started_at.elapsed() < Duration::from_secs(60),
                "timed out waiting until {awaited_state}; log of node-01: {}",
                cluster.read_log("node-01")
            );
            sleep(Duration::from_millis(100));
        }
    };
    let bootstrap_marker_paths =
        ["config.toml.founded", "data.founded"].map(|name| data_dir.join("meta-1").join(name));
    let replica_has_bootstrap_markers =
        || bootstrap_marker_paths.iter().all(|marker| marker.exists());
    let node_has_metadata_marker = || data_dir.join("node-01/target/metadata").exists();
    wait_until(
        "the replica and a node have written their bootstrap markers",
        &|| replica_has_bootstrap_markers() && node_has_metadata_marker(),
    );
    let remove_metadata = || {
        for replica_number in 1..=3 {
            fs::remove_dir_all(data_dir.join(format!("meta-{replica_number}/data")))
                .expect("failed to remove the replica's data");
        }
    };

    // Force a new bootstrap while the nodes are running, by removing the marker files that record
    // the first bootstrap. The nodes must detect that the metadata service was reinitialized.
    let replica_pids = cluster.pids_by_role("meta");
    send_signal(&replica_pids, "-STOP");
    remove_metadata();
    bootstrap_marker_paths
        .iter()
        .for_each(|marker| fs::remove_file(marker).expect("failed to remove the marker file"));
    let config_path = data_dir.join("meta-1/config.toml");
    let config_text =
        fs::read_to_string(&config_path).expect("failed to read the replica's configuration");
    fs::write(
        &config_path,
        config_text.replace("bootstrap = false", "bootstrap = true"),
    )
    .expect("failed to write the replica's configuration");
    send_signal(&replica_pids, "-KILL");
    wait_until("the node detects the new metadata", &|| {
        cluster
            .read_log("node-01")
            .contains("the metadata was reinitialised")
    });
    wait_until(
        "the bootstrap markers are written again",
        &replica_has_bootstrap_markers,
    );
    cluster.stop();

    // Delete the metadata and all node directories. With empty nodes, a new bootstrap must succeed.
    remove_metadata();
    for node_number in 1..=4 {
        fs::remove_dir_all(data_dir.join(format!("node-{node_number:02}")))
            .expect("failed to remove the node's directory");
    }
    let cluster = TestCluster::start(&test_dir, 1, &["--nodes", "4"]);
    block_on(async {
        cluster
            .client(0, "first")
            .create_bucket()
            .await
            .expect("a bucket");
    });
    cluster.stop();
}

/// Three hosts with distinct loopback addresses. Each runs a metadata replica and a storage node.
/// The third also runs a gateway.
struct ThreeHostCluster {
    test_dir: TestDirectory,
}

impl ThreeHostCluster {
    fn new() -> Self {
        let test_dir = TestDirectory::new();
        let dir = test_dir.path().display();
        let host_section = |host_id: u32| {
            format!(
                "[[host]]\nname = \"host-{host_id}\"\nid = {host_id}\naddress = \
                 \"127.79.0.{host_id}\"\ngateway = {}\nmeta = {{ folder = \"{dir}/meta-{host_id}\" \
                 }}\nnode = {{ disks = [\"{dir}/{host_id}/disk-{{1...2}}\"], listen = \
                 [\"127.79.0.{host_id}:9201\"] }}\n",
                host_id == 3
            )
        };
        let config_text = format!(
            "[cluster]\nid = \"{}\"\nkey_file = \"{dir}/cluster.key\"\n[meta]\nfolder = \
             \"{dir}/meta\"\ncredentials_file = \"{dir}/credentials\"\n[node]\ncapacity = \
             \"256MiB\"\nsegment = \"8MiB\"\n[gateway]\ndrain = \"0\"\nmetadata_backup_every = \
             \"0\"\n{}{}{}",
            "7d".repeat(16),
            host_section(1),
            host_section(2),
            host_section(3)
        );
        fs::write(test_dir.path().join("cluster.toml"), config_text)
            .expect("failed to write cluster.toml");
        fs::write(test_dir.path().join("cluster.key"), "5e".repeat(32))
            .expect("failed to write the cluster key");
        let credentials_text = "access_key = \"root\"\nsecret_key = \"a-secret-of-root\"\n";
        fs::write(test_dir.path().join("credentials"), credentials_text)
            .expect("failed to write the credentials");
        Self { test_dir }
    }

    fn tenfour_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(tenfour_binary());
        command
            .args(arguments)
            .arg("--config")
            .arg(self.test_dir.path().join("cluster.toml"))
            .stdin(Stdio::null());
        command
    }

    fn read_log(&self, role: &str, host_id: u32) -> String {
        fs::read_to_string(self.test_dir.path().join(format!("{role}-{host_id}.log")))
            .unwrap_or_default()
    }

    /// Starts a process without waiting for it to be ready.
    fn start_process(&self, role: &str, host_id: u32, timeout_scale: &str) -> ChildGuard {
        self.spawn_with_log_file(self.tenfour_command(&[role]), role, host_id, timeout_scale)
    }

    fn spawn_with_log_file(
        &self,
        mut command: Command,
        role: &str,
        host_id: u32,
        timeout_scale: &str,
    ) -> ChildGuard {
        let log_file = fs::File::create(self.test_dir.path().join(format!("{role}-{host_id}.log")))
            .expect("failed to create the log file");
        command
            .env("TENFOUR_HOST", format!("host-{host_id}"))
            .env("TENFOUR__CLUSTER__TIMEOUT_SCALE", timeout_scale);
        command
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to clone the log file handle"),
            )
            .stderr(log_file);
        ChildGuard(command.spawn().expect("failed to start the process"))
    }

    fn wait_for_log_text(&self, role: &str, host_id: u32, expected_text: &str) {
        let started_at = Instant::now();
        while !self.read_log(role, host_id).contains(expected_text) {
            assert!(
                started_at.elapsed() < Duration::from_secs(120),
                "{}",
                self.read_log(role, host_id)
            );
            sleep(Duration::from_millis(100));
        }
    }

    fn start_on_all_hosts(&self, role: &str) -> Vec<ChildGuard> {
        let processes = (1..=3)
            .map(|host_id| self.start_process(role, host_id, "1.0"))
            .collect();
        (1..=3).for_each(|host_id| self.wait_for_log_text(role, host_id, "tenfour: ready"));
        processes
    }

    /// Runs an admin command. Returns whether it succeeded, and its output.
    fn try_run_admin(&self, admin_args: &[&str]) -> (bool, String) {
        let output = self
            .tenfour_command(&[&["admin"], admin_args].concat())
            .output()
            .expect("failed to run the command");
        (output.status.success(), output_text(&output))
    }
}

#[test]
fn hosts_restore_from_last_replica_or_from_node_backup() {
    let hosts = ThreeHostCluster::new();
    let mut replica_processes = hosts.start_on_all_hosts("meta");
    let mut node_processes = hosts.start_on_all_hosts("node");
    let (are_placement_groups_created, admin_output) = hosts.try_run_admin(&["lay-groups"]);
    assert!(are_placement_groups_created, "{admin_output}");
    let _gateway = hosts.start_process("gateway", 3, "1.0");
    hosts.wait_for_log_text("gateway", 3, "tenfour: ready");
    let client = S3::new(
        "http://127.79.0.3:9000",
        "us-east-1",
        "kept",
        "root",
        "a-secret-of-root",
    );
    let client = client.expect("a client");
    let put_object = async |key: &str, body_seed| {
        retry_until_success(async || client.put(key, object_body(body_seed)).await).await;
    };
    let assert_readable = async |key: &str, body_seed| {
        assert_eq!(
            retry_until_success(async || client.get_bytes(key, None).await).await,
            object_body(body_seed),
            "{key}"
        );
    };
    block_on(async {
        retry_until_success(async || client.create_bucket().await).await;
        put_object("old", 3).await;
    });
    let (is_backed_up, admin_output) = hosts.try_run_admin(&["backup-metadata"]);
    assert!(is_backed_up, "{admin_output}");
    // Lose two of the three replicas, and store an object between the two losses. The surviving
    // replica must have that object.
    drop(replica_processes.remove(0));
    block_on(put_object("newer", 4));
    let surviving_replica_dir = hosts.test_dir.path().join("meta-3").display().to_string();
    let restore_args = [
        "restore-metadata",
        "--host",
        "host-3",
        "--from-replica",
        surviving_replica_dir.as_str(),
    ];
    let (succeeded, admin_output) = hosts.try_run_admin(&restore_args);
    assert!(
        !succeeded && admin_output.contains("is running; stop it first"),
        "{admin_output}"
    );
    drop(replica_processes.pop());
    let (succeeded, admin_output) = hosts.try_run_admin(&restore_args);
    assert!(
        !succeeded && admin_output.contains("a majority"),
        "{admin_output}"
    );
    replica_processes.clear();
    let (succeeded, admin_output) = hosts.try_run_admin(&restore_args);
    assert!(
        !succeeded && admin_output.contains("add --yes"),
        "{admin_output}"
    );
    let (succeeded, admin_output) = hosts.try_run_admin(&[&restore_args[..], &["--yes"]].concat());
    assert!(
        succeeded && admin_output.contains("0 of them cannot be read"),
        "{admin_output}"
    );
    replica_processes.push(hosts.start_process("meta", 3, "1.0"));
    block_on(async {
        assert_readable("newer", 4).await;
        put_object("newest", 5).await;
        assert_readable("newest", 5).await;
    });

    // Lose all replicas, and restart nodes 2 and 3. A node that starts without a metadata service
    // serves only the shards that belong to metadata backups. The restore needs those shards from
    // nodes 2 and 3, because node 1 alone holds too few.
    replica_processes.clear();
    for host_id in 1..=3 {
        fs::remove_dir_all(hosts.test_dir.path().join(format!("meta-{host_id}")))
            .expect("failed to remove the replica's directory");
    }
    node_processes.truncate(1);
    node_processes.extend([2, 3].map(|host_id| hosts.start_process("node", host_id, "0.3")));
    (2..=3)
        .for_each(|host_id| hosts.wait_for_log_text("node", host_id, "only the metadata backups"));
    let (succeeded, admin_output) =
        hosts.try_run_admin(&["restore-metadata", "--host", "host-1", "--list"]);
    assert!(
        succeeded && admin_output.contains("whole") && !admin_output.contains("skipped:"),
        "{admin_output}"
    );
    let (succeeded, admin_output) = hosts.try_run_admin(&["restore-metadata", "--host", "host-1"]);
    assert!(
        succeeded && admin_output.contains("restored the metadata from backup 1,"),
        "{admin_output}"
    );
    replica_processes.push(hosts.start_process("meta", 1, "1.0"));
    (2..=3).for_each(|host_id| hosts.wait_for_log_text("node", host_id, "tenfour: ready"));
    block_on(async {
        assert_readable("old", 3).await;
        assert!(
            client.get_bytes("newer", None).await.is_err(),
            "the object was stored after the backup"
        );
        put_object("after", 6).await;
        assert_readable("after", 6).await;
    });
}
