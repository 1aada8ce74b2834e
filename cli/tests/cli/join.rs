//! Tests `tenfour join` in a cluster where each host has its own configuration files. The test
//! destroys the metadata replicas one after another, and replaces each with a replica at a new
//! address. Each replacement must take only one `tenfour join`, and no edits to any file.

use crate::common::{
    ChildGuard, TestDirectory, block_on, retry_until_success, send_signal, tenfour_binary,
};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tenfour_client::{Pattern, S3};
use tenfour_daemon::config::{read_cluster_section, read_table};
use tenfour_daemon::connect::connect;
use tenfour_types::MetaGroupId;

/// Long enough for a slow machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The `cluster.toml` of every host. The placeholder `ETC` is replaced with that host's
/// configuration directory.
const CONFIG_TEMPLATE: &str = r#"
[cluster]
id = "000000000000000000000000000000a7"
key_file = "ETC/cluster.key"

[meta]
folder = "ETC/meta"
index_groups = 1
credentials_file = "ETC/credentials"

[gateway]
cache = 0
drain = 0

[[host]]
name = "meta-{1...3}"
id = 1
address = "127.78.0.{1...3}"
meta = true

[[host]]
name = "store"
id = 4
address = "127.78.0.4"
node = { disks = ["ETC/disk-1"], capacity = "256MiB", listen = ["127.78.0.4:9201"] }
gateway = true
"#;

struct SimulatedHosts(TestDirectory);

impl SimulatedHosts {
    fn new() -> Self {
        let hosts = Self(TestDirectory::new());
        for host_name in ["meta-1", "meta-2", "meta-3", "store"] {
            let config_dir = hosts.config_dir(host_name);
            fs::create_dir(&config_dir).expect("failed to create the host's directory");
            let write_file = |name: &str, text: &str| {
                fs::write(config_dir.join(name), text).expect("failed to write the host's file");
            };
            write_file(
                "cluster.toml",
                &CONFIG_TEMPLATE.replace("ETC", &config_dir.display().to_string()),
            );
            write_file("cluster.key", &"5e".repeat(32));
            write_file(
                "credentials",
                "access_key = 'join-root'\nsecret_key = 'join-secret-key'\n",
            );
        }
        hosts
    }

    fn config_dir(&self, host_name: &str) -> PathBuf {
        self.0.path().join(host_name)
    }

    fn config_file(&self, host_name: &str) -> String {
        self.config_dir(host_name)
            .join("cluster.toml")
            .display()
            .to_string()
    }

    fn start_process(&self, host_name: &str, role: &str) -> ChildGuard {
        let log_file = File::create(self.config_dir(host_name).join(format!("{role}.log")))
            .expect("failed to create the log file");
        let mut command = Command::new(tenfour_binary());
        command
            .args([
                role,
                "--host",
                host_name,
                "--config",
                &self.config_file(host_name),
            ])
            .stdin(Stdio::null());
        command
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to clone the log file handle"),
            )
            .stderr(log_file);
        ChildGuard(command.spawn().expect("failed to start the process"))
    }

    fn wait_until_ready(&self, host_name: &str, role: &str) {
        let log_path = self.config_dir(host_name).join(format!("{role}.log"));
        wait_until(
            || fs::read_to_string(&log_path).is_ok_and(|text| text.contains("tenfour: ready")),
            &log_path,
        );
    }

    /// Runs `tenfour join` for a new host at address `127.78.0.{last_octet}`.
    fn run_join(
        &self,
        host_name: &str,
        last_octet: u32,
        replica_address: &str,
        token: &str,
        extra_args: &[&str],
    ) -> Output {
        let config_dir = self.config_dir(host_name).display().to_string();
        let address = format!("127.78.0.{last_octet}");
        let mut command = Command::new(tenfour_binary());
        command
            .args([
                "join",
                replica_address,
                "--host",
                host_name,
                "--into",
                &config_dir,
                "--address",
                &address,
            ])
            .args(extra_args);
        command
            .env("TENFOUR_TOKEN", token)
            .output()
            .expect("failed to run the command")
    }

    /// Waits until exactly the replicas with these ids are voters in metadata groups 0 and 1.
    /// Connects with the unedited configuration file of the host `store`.
    fn wait_for_voters(&self, expected_voter_ids: &[u64]) {
        let config_path = self.config_dir("store").join("cluster.toml");
        let check_voters = || {
            block_on(async {
                let mut cluster_section =
                    read_cluster_section(&config_path).expect("failed to read cluster.toml");
                cluster_section.add_known_replicas(&config_path);
                let status = connect(&cluster_section).await.ok()?.status().await.ok()?;
                let has_expected_voters = |group_id| {
                    status
                        .group_status(MetaGroupId(group_id))
                        .is_some_and(|group_status| group_status.voters == expected_voter_ids)
                };
                Some(
                    has_expected_voters(0)
                        && has_expected_voters(1)
                        && status.tolerated_failures() == Some(1),
                )
            })
        };
        wait_until(
            || check_voters() == Some(true),
            &self.config_dir("store").join("node.log"),
        );
    }

    /// Waits until the replica address cache of the host `store` lists exactly the addresses
    /// `127.78.0.N`, for each `N` in `last_octets`. The cache is the file `metadata-replicas`.
    fn wait_for_cached_replicas(&self, last_octets: &[u32]) {
        let cache_path = self.config_dir("store").join("metadata-replicas");
        let expected_addresses: BTreeSet<String> = last_octets
            .iter()
            .map(|last_octet| format!("127.78.0.{last_octet}:9101"))
            .collect();
        let read_cache = || fs::read_to_string(&cache_path).unwrap_or_default();
        wait_until(
            || {
                read_cache()
                    .lines()
                    .skip(1)
                    .map(str::to_owned)
                    .collect::<BTreeSet<_>>()
                    == expected_addresses
            },
            &cache_path,
        );
    }
}

fn wait_until(is_done: impl Fn() -> bool, file_shown_on_timeout: &Path) {
    let started_at = Instant::now();
    while !is_done() {
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "{}",
            fs::read_to_string(file_shown_on_timeout).unwrap_or_default()
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn run_admin(admin_args: &[&str], config_path: &str) -> String {
    let output = Command::new(tenfour_binary())
        .arg("admin")
        .args(admin_args)
        .args(["--config", config_path])
        .output();
    let output = output.expect("failed to run the command");
    assert!(output.status.success(), "{admin_args:?}: {output:?}");
    String::from_utf8(output.stdout)
        .expect("text")
        .trim()
        .to_owned()
}

fn stdout_and_stderr(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[test]
fn all_replicas_are_replaced_without_editing_files() {
    let hosts = SimulatedHosts::new();
    let replica_hosts = ["meta-1", "meta-2", "meta-3"];
    let [first_replica, second_replica, third_replica] =
        replica_hosts.map(|host| hosts.start_process(host, "meta"));
    replica_hosts
        .iter()
        .for_each(|host_name| hosts.wait_until_ready(host_name, "meta"));
    let mut node = hosts.start_process("store", "node");
    hosts.wait_until_ready("store", "node");
    run_admin(&["lay-groups"], &hosts.config_file("store"));
    let mut gateway = hosts.start_process("store", "gateway");
    hosts.wait_until_ready("store", "gateway");
    let client = S3::new(
        "http://127.78.0.4:9000",
        "us-east-1",
        "joined",
        "join-root",
        "join-secret-key",
    );
    let client = client.expect("a client");
    let content = Pattern::new(3, 300_000);
    block_on(async {
        retry_until_success(async || client.create_bucket().await).await;
        retry_until_success(async || client.put("object", content).await).await;
    });

    // A join without a valid token is rejected, and writes no configuration.
    let revoked_token = run_admin(&["token", "create"], &hosts.config_file("meta-1"));
    run_admin(
        &["token", "revoke", &revoked_token],
        &hosts.config_file("meta-2"),
    );
    let revoked_token_output = hosts.run_join("new-node", 5, "127.78.0.3", &revoked_token, &[]);
    assert!(
        !revoked_token_output.status.success()
            && stdout_and_stderr(&revoked_token_output).contains("revoked"),
        "{revoked_token_output:?}"
    );
    let unknown_token_output = hosts.run_join("new-node", 5, "127.78.0.3", &"ab".repeat(24), &[]);
    assert!(
        !unknown_token_output.status.success()
            && stdout_and_stderr(&unknown_token_output)
                .contains("does not recognise this join token"),
        "{unknown_token_output:?}"
    );
    assert!(!hosts.config_dir("new-node").exists());

    let token = run_admin(
        &["token", "create", "--for", "30min", "--roles", "meta,node"],
        &hosts.config_file("meta-1"),
    );
    let list_output = run_admin(&["token", "list"], &hosts.config_file("meta-1"));
    assert!(
        list_output.contains(&token[..16]) && !list_output.contains(&token[16..]),
        "{list_output}"
    );
    let gateway_role_output = hosts.run_join(
        "new-node",
        5,
        "127.78.0.1",
        &token,
        &["--roles", "node,gateway"],
    );
    assert!(
        stdout_and_stderr(&gateway_role_output).contains("not for gateway"),
        "{gateway_role_output:?}"
    );
    let disk_dir = hosts
        .config_dir("new-node")
        .join("disk-7")
        .display()
        .to_string();
    let join_output = hosts.run_join(
        "new-node",
        5,
        "127.78.0.1",
        &token,
        &["--disks", &disk_dir, "--capacity", "256MiB"],
    );
    assert!(
        join_output.status.success() && stdout_and_stderr(&join_output).contains("host 5"),
        "{join_output:?}"
    );
    let new_node = hosts.start_process("new-node", "node");
    hosts.wait_until_ready("new-node", "node");
    run_admin(&["node", "add", "5"], &hosts.config_file("new-node"));

    // Replace each replica in turn. Each new replica gets a new id, and becomes a voter without any
    // further command.
    let mut new_replica_processes = Vec::new();
    let replacements = [
        (first_replica, "meta-1", "127.78.0.2", [2, 3, 6]),
        (second_replica, "meta-2", "127.78.0.3", [3, 6, 7]),
        (third_replica, "3", "127.78.0.6", [6, 7, 8]),
    ];
    for ((old_replica, lost_host, replica_address, expected_voter_ids), last_octet) in
        replacements.into_iter().zip(6..)
    {
        drop(old_replica);
        let host_name = format!("new-meta-{last_octet}");
        let join_output = hosts.run_join(
            &host_name,
            last_octet,
            replica_address,
            &token,
            &["--replace", lost_host, "--json"],
        );
        assert!(join_output.status.success(), "{join_output:?}");
        let join_report: serde_json::Value =
            serde_json::from_slice(&join_output.stdout).expect("JSON");
        assert_eq!(join_report["id"], last_octet);
        assert_eq!(join_report["roles"], serde_json::json!(["meta"]));
        assert_eq!(join_report["config"], hosts.config_file(&host_name));
        new_replica_processes.push(hosts.start_process(&host_name, "meta"));
        hosts.wait_for_voters(&expected_voter_ids);
        hosts.wait_for_cached_replicas(&expected_voter_ids.map(|id| id as u32));
    }
    let store_config =
        read_table(Path::new(&hosts.config_file("store"))).expect("failed to read cluster.toml");
    assert_eq!(
        store_config["host"].as_array().map(Vec::len),
        Some(2),
        "the configuration file should be unchanged"
    );

    // Restart the gateway and the node. Every replica address in their configuration file is now
    // outdated, so they must find the replicas through the cached addresses.
    for (process, role) in [(&mut gateway, "gateway"), (&mut node, "node")] {
        send_signal(&[process.0.id()], "-TERM");
        assert!(
            process.0.wait().expect("the process should exit").success(),
            "{role}"
        );
    }
    let node = hosts.start_process("store", "node");
    hosts.wait_until_ready("store", "node");
    let gateway = hosts.start_process("store", "gateway");
    hosts.wait_until_ready("store", "gateway");
    block_on(async {
        retry_until_success(async || client.get_compare("object", &content).await).await;
        retry_until_success(async || client.put("after", content).await).await;
    });
    drop((gateway, node, new_node, new_replica_processes));
}
