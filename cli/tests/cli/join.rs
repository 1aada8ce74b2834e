//! Destroys the metadata replicas one after another, in a cluster where each host has its own
//! configuration files. A single command replaces each with a machine at a new address, without
//! editing any file.

use crate::common::{ChildGuard, TestDirectory, block_on, eventually, send_signal, tenfour_binary};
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
const TIMEOUT: Duration = Duration::from_secs(180);

/// `ETC` stands for each host's configuration directory.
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

struct Hosts(TestDirectory);

impl Hosts {
    fn new() -> Self {
        let hosts = Self(TestDirectory::new());
        for host in ["meta-1", "meta-2", "meta-3", "store"] {
            let config_dir = hosts.config_dir(host);
            fs::create_dir(&config_dir).expect("its directory");
            let write =
                |name: &str, text: &str| fs::write(config_dir.join(name), text).expect("a file");
            write(
                "cluster.toml",
                &CONFIG_TEMPLATE.replace("ETC", &config_dir.display().to_string()),
            );
            write("cluster.key", &"5e".repeat(32));
            write(
                "credentials",
                "access_key = 'join-root'\nsecret_key = 'join-secret-key'\n",
            );
        }
        hosts
    }

    fn config_dir(&self, host: &str) -> PathBuf {
        self.0.path().join(host)
    }

    fn config_file(&self, host: &str) -> String {
        self.config_dir(host)
            .join("cluster.toml")
            .display()
            .to_string()
    }

    fn start(&self, host: &str, role: &str) -> ChildGuard {
        let log = File::create(self.config_dir(host).join(format!("{role}.log"))).expect("its log");
        let mut command = Command::new(tenfour_binary());
        command
            .args([role, "--host", host, "--config", &self.config_file(host)])
            .stdin(Stdio::null());
        command
            .stdout(log.try_clone().expect("its log"))
            .stderr(log);
        ChildGuard(command.spawn().expect("failed to start"))
    }

    fn wait_until_ready(&self, host: &str, role: &str) {
        let log = self.config_dir(host).join(format!("{role}.log"));
        wait_until(
            || fs::read_to_string(&log).is_ok_and(|text| text.contains("tenfour: ready")),
            &log,
        );
    }

    /// Runs `tenfour join` for a new host at address `127.78.0.{last_octet}`.
    fn join(
        &self,
        host: &str,
        last_octet: u32,
        seed_address: &str,
        token: &str,
        extra_args: &[&str],
    ) -> Output {
        let (config_dir, address) = (
            self.config_dir(host).display().to_string(),
            format!("127.78.0.{last_octet}"),
        );
        let mut command = Command::new(tenfour_binary());
        command
            .args([
                "join",
                seed_address,
                "--host",
                host,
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

    /// Waits until exactly these replicas are voters, as seen with the original configuration of
    /// the host `store`.
    fn wait_for_voters(&self, voters: &[u64]) {
        let file = self.config_dir("store").join("cluster.toml");
        let condition = || {
            block_on(async {
                let mut section = read_cluster_section(&file).expect("its file");
                section.add_known_replicas(&file);
                let status = connect(&section).await.ok()?.status().await.ok()?;
                let has_expected_voters = |group| {
                    status
                        .group(MetaGroupId(group))
                        .is_some_and(|group_status| group_status.voters == voters)
                };
                Some(
                    has_expected_voters(0)
                        && has_expected_voters(1)
                        && status.tolerated_failures() == Some(1),
                )
            })
        };
        wait_until(
            || condition() == Some(true),
            &self.config_dir("store").join("node.log"),
        );
    }

    /// Waits until the host `store` has saved exactly these replica addresses.
    fn wait_for_cached_replicas(&self, last_octets: &[u32]) {
        let cache_file = self.config_dir("store").join("metadata-replicas");
        let expected: BTreeSet<String> = last_octets
            .iter()
            .map(|last_octet| format!("127.78.0.{last_octet}:9101"))
            .collect();
        let read_cache = || fs::read_to_string(&cache_file).unwrap_or_default();
        wait_until(
            || {
                read_cache()
                    .lines()
                    .skip(1)
                    .map(str::to_owned)
                    .collect::<BTreeSet<_>>()
                    == expected
            },
            &cache_file,
        );
    }
}

fn wait_until(condition: impl Fn() -> bool, diagnostic_file: &Path) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "{}",
            fs::read_to_string(diagnostic_file).unwrap_or_default()
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn run_admin(arguments: &[&str], config_file: &str) -> String {
    let output = Command::new(tenfour_binary())
        .arg("admin")
        .args(arguments)
        .args(["--config", config_file])
        .output();
    let output = output.expect("failed to run the command");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout)
        .expect("text")
        .trim()
        .to_owned()
}

fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[test]
fn all_replicas_are_replaced_without_editing_files() {
    let hosts = Hosts::new();
    let names = ["meta-1", "meta-2", "meta-3"];
    let [first_replica, second_replica, third_replica] =
        names.map(|host| hosts.start(host, "meta"));
    names
        .iter()
        .for_each(|host| hosts.wait_until_ready(host, "meta"));
    let mut node = hosts.start("store", "node");
    hosts.wait_until_ready("store", "node");
    run_admin(&["lay-groups"], &hosts.config_file("store"));
    let mut gateway = hosts.start("store", "gateway");
    hosts.wait_until_ready("store", "gateway");
    let client = S3::new(
        "http://127.78.0.4:9000",
        "us-east-1",
        "joined",
        "join-root",
        "join-secret-key",
    );
    let (client, object) = (client.expect("a client"), Pattern::new(3, 300_000));
    block_on(async {
        eventually(async || client.create_bucket().await).await;
        eventually(async || client.put("object", object).await).await;
    });

    // A host without a valid token receives nothing.
    let revoked_token = run_admin(&["token", "create"], &hosts.config_file("meta-1"));
    run_admin(
        &["token", "revoke", &revoked_token],
        &hosts.config_file("meta-2"),
    );
    let revoked_token_output = hosts.join("new-node", 5, "127.78.0.3", &revoked_token, &[]);
    assert!(
        !revoked_token_output.status.success()
            && output_text(&revoked_token_output).contains("revoked"),
        "{revoked_token_output:?}"
    );
    let unknown_token_output = hosts.join("new-node", 5, "127.78.0.3", &"ab".repeat(24), &[]);
    assert!(
        !unknown_token_output.status.success()
            && output_text(&unknown_token_output).contains("does not recognise this token"),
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
    let gateway_role_output = hosts.join(
        "new-node",
        5,
        "127.78.0.1",
        &token,
        &["--roles", "node,gateway"],
    );
    assert!(
        output_text(&gateway_role_output).contains("not for gateway"),
        "{gateway_role_output:?}"
    );
    let disk = hosts
        .config_dir("new-node")
        .join("disk-7")
        .display()
        .to_string();
    let join_output = hosts.join(
        "new-node",
        5,
        "127.78.0.1",
        &token,
        &["--disks", &disk, "--capacity", "256MiB"],
    );
    assert!(
        join_output.status.success() && output_text(&join_output).contains("host 5"),
        "{join_output:?}"
    );
    let new_node = hosts.start("new-node", "node");
    hosts.wait_until_ready("new-node", "node");
    run_admin(&["node", "add", "5"], &hosts.config_file("new-node"));

    // Each new replica gets a new id, and needs no further command.
    let mut replicas = Vec::new();
    let replacements = [
        (first_replica, "meta-1", "127.78.0.2", [2, 3, 6]),
        (second_replica, "meta-2", "127.78.0.3", [3, 6, 7]),
        (third_replica, "3", "127.78.0.6", [6, 7, 8]),
    ];
    for ((old_replica, lost_host, seed_address, voters), number) in
        replacements.into_iter().zip(6..)
    {
        drop(old_replica);
        let host = format!("new-meta-{number}");
        let join_output = hosts.join(
            &host,
            number,
            seed_address,
            &token,
            &["--replace", lost_host],
        );
        assert!(join_output.status.success(), "{join_output:?}");
        replicas.push(hosts.start(&host, "meta"));
        hosts.wait_for_voters(&voters);
        hosts.wait_for_cached_replicas(&voters.map(|id| id as u32));
    }
    let table = read_table(Path::new(&hosts.config_file("store"))).expect("its file");
    assert_eq!(
        table["host"].as_array().map(Vec::len),
        Some(2),
        "the file is unchanged"
    );

    // No replica is left at the addresses in the original configuration file.
    for (process, role) in [(&mut gateway, "gateway"), (&mut node, "node")] {
        send_signal(&[process.0.id()], "-TERM");
        assert!(
            process.0.wait().expect("it should terminate").success(),
            "{role}"
        );
    }
    let node = hosts.start("store", "node");
    hosts.wait_until_ready("store", "node");
    let gateway = hosts.start("store", "gateway");
    hosts.wait_until_ready("store", "gateway");
    block_on(async {
        eventually(async || client.get_compare("object", &object).await).await;
        eventually(async || client.put("after", object).await).await;
    });
    drop((gateway, node, new_node, replicas));
}
