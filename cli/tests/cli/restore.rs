//! The metadata of a whole cluster is lost, and comes back from a backup on its nodes' disks, or from the replica that is left.

mod recovery;

use crate::common::{Process, TestFolder, Up, block_on, program, signal, soon};
use bytes::Bytes;
use rustix::process::geteuid;
use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tenfour_client::S3;

/// A body that its key tells.
fn body(key: usize) -> Bytes {
    (0..key * 50_021 + 1).map(|at| (at * 31 + key * 7) as u8).collect()
}

fn admin(folder: &Path, words: &[&str]) -> Output {
    Command::new(program()).arg("admin").args(words).arg("--data").arg(folder).output().expect("it runs")
}

fn said(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

/// The ids of two versions of `k` and of the marker on top, in a new bucket.
async fn versions_of_a_deleted_object(bucket: &S3) -> Vec<String> {
    let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>".to_owned();
    bucket.create_bucket().await.expect("a bucket");
    bucket.ask("PUT", None, &[("versioning", "")], &[], enabled).await.expect("it keeps versions");
    let mut ids = Vec::new();
    for (method, body) in [("PUT", body(0)), ("PUT", body(1)), ("DELETE", Bytes::new())] {
        let answer = bucket.ask(method, Some("k"), &[], &[], body).await.expect("done");
        ids.push(answer.header("x-amz-version-id").expect("an id").to_owned());
    }
    ids
}

#[test]
fn metadata_comes_back_from_the_disks_after_all_of_it_was_lost() {
    let place = TestFolder::new();
    let up = Up::start(&place, 1, &[]);
    let folder = up.folder.clone();
    block_on(async {
        let client = up.client(0, "kept");
        client.create_bucket().await.expect("a bucket");
        for key in 0..12 {
            client.put(&format!("old/{key}"), body(key)).await.expect("stored");
        }
    });
    let versions = block_on(versions_of_a_deleted_object(&up.client(0, "history")));
    let kept = admin(&folder, &["kms", "create", "orders"]);
    assert!(kept.status.success(), "{}", said(&kept));
    let by_key = [
        ("x-amz-server-side-encryption", "aws:kms"),
        ("x-amz-server-side-encryption-aws-kms-key-id", "orders"),
    ];
    let stored = async { up.client(0, "kept").ask("PUT", Some("secret"), &[], &by_key, body(2)).await };
    block_on(stored).expect("stored");
    let taken = admin(&folder, &["backup-metadata"]);
    assert!(taken.status.success(), "{}", said(&taken));
    block_on(async { up.client(0, "kept").put("new", body(3)).await.expect("stored") });
    // A node that the backup does not know, and that has met the metadata which is lost; and the notes that say that the cluster was founded.
    let added = admin(&folder, &["node", "add", "--count", "1", "--hold"]);
    assert!(added.status.success(), "{}", said(&added));
    let began = Instant::now();
    let noted = ["node-15/target/metadata", "meta-1/config.toml.founded", "meta-1/data.founded"];
    while !noted.iter().all(|file| folder.join(file).exists()) {
        assert!(began.elapsed() < Duration::from_secs(60), "{}", up.log("node-15"));
        sleep(Duration::from_millis(100));
    }

    let refused = admin(&folder, &["restore-metadata"]);
    assert!(!refused.status.success() && said(&refused).contains("running"), "{}", said(&refused));
    // All of it at once, under the eyes of the supervisor, which starts the replicas again.
    let replicas = up.pids("meta");
    signal(&replicas, "-STOP");
    for replica in 1..=3 {
        fs::remove_dir_all(folder.join(format!("meta-{replica}/data"))).expect("removed");
    }
    signal(&replicas, "-KILL");
    // An empty cluster in its place would soon say that there is no such bucket.
    let asked = async { up.client(0, "kept").get_bytes("old/1", None).await };
    let answer = block_on(async { tokio::time::timeout(Duration::from_secs(15), asked).await });
    assert!(!matches!(answer, Ok(Ok(_))) && !format!("{answer:?}").contains("NoSuch"), "{answer:?}");
    up.stop();
    // Started again, it does not found one either: the new service would number its backups as the lost one did.
    let Err(refused) = Up::try_start(&place, 1, &[], &[]) else { panic!("an empty cluster over full nodes") };
    assert!(refused.contains("metadata of this cluster is gone"), "{refused}");
    assert!(refused.contains("restore-metadata --replace"), "{refused}");
    let first = fs::read_to_string(folder.join("meta-1/config.toml")).expect("its configuration");
    assert!(first.contains("bootstrap = false"), "{first}");
    let refused = admin(&folder, &["restore-metadata"]);
    assert!(!refused.status.success() && said(&refused).contains("--replace"), "{}", said(&refused));

    for replica in 2..=3 {
        fs::remove_dir_all(folder.join(format!("meta-{replica}"))).expect("removed");
    }
    // What the superuser restored would be closed to the user whose cluster it is.
    if geteuid().is_root() {
        let plan = folder.join("cluster.toml");
        chown(&plan, Some(65_534), None).expect("given away");
        let refused = admin(&folder, &["restore-metadata", "--replace"]);
        assert!(!refused.status.success() && said(&refused).contains("as user 65534"), "{}", said(&refused));
        chown(&plan, Some(0), None).expect("taken back");
    }
    // Any ten of fourteen disks will do.
    for node in ["node-03", "node-14"] {
        fs::rename(folder.join(node).join("target"), folder.join(node).join("away")).expect("moved");
    }
    // The master key is lost as well; a copy of it is not.
    let (master, copy) = (folder.join("master.key"), folder.join("copy-of-master.key"));
    fs::rename(&master, &copy).expect("moved");
    let restored = admin(&folder, &["restore-metadata", "--replace"]);
    assert!(restored.status.success(), "{}", said(&restored));
    let keys = said(&restored);
    assert!(
        keys.contains("1 encryption keys are back, but THE MASTER KEY") && keys.contains("MISSING"),
        "{keys}"
    );
    fs::rename(&copy, &master).expect("moved back");
    assert!(
        said(&restored).contains("1 stripes (") && said(&restored).contains("written after the backup"),
        "{}",
        said(&restored)
    );
    let differences = fs::read_to_string(folder.join("restored-metadata.txt")).expect("the list of stripes");
    assert_eq!(differences.lines().filter(|line| line.starts_with("newer ")).count(), 1, "{differences}");
    for node in ["node-03", "node-14"] {
        fs::rename(folder.join(node).join("away"), folder.join(node).join("target")).expect("moved");
    }
    let metas = [1, 2, 3].map(|replica| folder.join(format!("meta-{replica}")));
    for meta in &metas {
        let copied = Command::new("cp").arg("-a").args([meta.join("data"), meta.join("built")]).status();
        assert!(copied.expect("it runs").success());
    }

    let up = Up::start(&place, 1, &[]);
    block_on(async {
        let client = up.client(0, "kept");
        for key in 0..12 {
            assert_eq!(
                client.get_bytes(&format!("old/{key}"), None).await.expect("there"),
                body(key),
                "old/{key}"
            );
        }
        assert!(client.get_bytes("new", None).await.is_err(), "it was stored after the backup");
        assert_eq!(client.get_bytes("secret", None).await.expect("its key is back"), body(2));
        let history = up.client(0, "history");
        assert!(history.get_bytes("k", None).await.is_err(), "a marker hides it");
        for (key, id) in versions.iter().enumerate().take(2) {
            let version = history.ask("GET", Some("k"), &[("versionId", id)], &[], Bytes::new()).await;
            assert_eq!(version.expect("there").body, body(key), "version {key}");
        }
        let marker = [("versionId", versions[2].as_str())];
        let removed = history.ask("DELETE", Some("k"), &marker, &[], Bytes::new()).await;
        removed.expect("the marker is removed");
        assert_eq!(history.get_bytes("k", None).await.expect("there again"), body(1));
        client.put("after", body(5)).await.expect("stored");
        assert_eq!(client.get_bytes("after", None).await.expect("there"), body(5));
    });
    let keys = admin(&folder, &["kms", "status"]);
    assert!(keys.status.success() && said(&keys).contains("key orders: can be opened"), "{}", said(&keys));
    let status =
        Command::new(program()).args(["status", "--json", "--data"]).arg(&folder).output().expect("it runs");
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("JSON");
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(15), "{status:#}");
    let again = admin(&folder, &["backup-metadata"]);
    assert!(again.status.success(), "{}", said(&again));
    up.stop();
    // As if the restoration had left its replicas beside their places, and the cluster had gone on without them.
    for meta in &metas {
        fs::remove_dir_all(meta.join("data")).expect("removed");
        fs::rename(meta.join("built"), meta.join("data.restoring")).expect("moved");
    }
    let restored = admin(&folder, &["restore-metadata"]);
    assert!(restored.status.success(), "{}", said(&restored));
    assert!(said(&restored).contains("the metadata is that of backup"), "{}", said(&restored));
}

#[test]
fn no_node_that_served_stays_with_metadata_that_was_begun_anew_and_emptied_folders_begin_a_cluster() {
    let place = TestFolder::new();
    let up = Up::start(&place, 1, &[]);
    let folder = up.folder.clone();
    let wait_until = |what: &str, is_so: &dyn Fn() -> bool| {
        let began = Instant::now();
        while !is_so() {
            assert!(began.elapsed() < Duration::from_secs(60), "{what}: {}", up.log("node-01"));
            sleep(Duration::from_millis(100));
        }
    };
    let notes = ["config.toml.founded", "data.founded"].map(|name| folder.join("meta-1").join(name));
    let is_noted = || notes.iter().all(|note| note.exists());
    let has_met = || folder.join("node-01/target/metadata").exists();
    wait_until("a cluster, and a node that knows it", &|| is_noted() && has_met());
    let remove_metadata = || {
        for replica in 1..=3 {
            fs::remove_dir_all(folder.join(format!("meta-{replica}/data"))).expect("removed");
        }
    };

    // Somebody has another one founded in its place, while the nodes run.
    let replicas = up.pids("meta");
    signal(&replicas, "-STOP");
    remove_metadata();
    notes.iter().for_each(|note| fs::remove_file(note).expect("removed"));
    let config = folder.join("meta-1/config.toml");
    let text = fs::read_to_string(&config).expect("its configuration");
    fs::write(&config, text.replace("bootstrap = false", "bootstrap = true")).expect("written");
    signal(&replicas, "-KILL");
    wait_until("the node leaves", &|| up.log("node-01").contains("has never heard of it"));
    wait_until("it is noted again", &is_noted);
    up.stop();

    // Somebody empties all folders, to begin afresh.
    remove_metadata();
    for node in 1..=14 {
        fs::remove_dir_all(folder.join(format!("node-{node:02}"))).expect("removed");
    }
    let up = Up::start(&place, 1, &[]);
    block_on(async { up.client(0, "first").create_bucket().await.expect("a bucket") });
    up.stop();
}

/// Three hosts with addresses of their own, which keep metadata and shards, and a gateway on the third.
struct Hosts {
    place: TestFolder,
}

impl Hosts {
    fn new() -> Self {
        let place = TestFolder::new();
        let folder = place.path().display();
        let host = |number: u32| {
            format!(
                "[[host]]\nname = \"host-{number}\"\nid = {number}\naddress = \"127.79.0.{number}\"\ngateway = {}\n\
                 meta = {{ folder = \"{folder}/meta-{number}\" }}\n\
                 node = {{ disks = [\"{folder}/{number}/disk-{{1...2}}\"], listen = [\"127.79.0.{number}:9201\"] }}\n",
                number == 3
            )
        };
        let text = format!(
            "[cluster]\nid = \"{}\"\nkey_file = \"{folder}/cluster.key\"\n[meta]\nfolder = \"{folder}/meta\"\ncredentials_file = \"{folder}/credentials\"\n\
             [node]\ncapacity = \"256MiB\"\nsegment = \"8MiB\"\n[gateway]\ndrain = \"0\"\nmetadata_backup_every = \"0\"\n{}{}{}",
            "7d".repeat(16),
            host(1),
            host(2),
            host(3)
        );
        fs::write(place.path().join("cluster.toml"), text).expect("written");
        fs::write(place.path().join("cluster.key"), "5e".repeat(32)).expect("written");
        let keys = "access_key = \"root\"\nsecret_key = \"a-secret-of-root\"\n";
        fs::write(place.path().join("credentials"), keys).expect("written");
        Self { place }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.args(words).arg("--config").arg(self.place.path().join("cluster.toml")).stdin(Stdio::null());
        command
    }

    fn log(&self, role: &str, host: u32) -> String {
        fs::read_to_string(self.place.path().join(format!("{role}-{host}.log"))).unwrap_or_default()
    }

    /// Starts a process, which need not become ready.
    fn start(&self, role: &str, host: u32, timeout_scale: &str) -> Process {
        self.spawn(self.command(&[role]), role, host, timeout_scale)
    }

    fn spawn(&self, mut command: Command, role: &str, host: u32, timeout_scale: &str) -> Process {
        let log = fs::File::create(self.place.path().join(format!("{role}-{host}.log"))).expect("its log");
        command
            .env("TENFOUR_HOST", format!("host-{host}"))
            .env("TENFOUR__CLUSTER__TIMEOUT_SCALE", timeout_scale);
        command.stdout(log.try_clone().expect("its log")).stderr(log);
        Process(command.spawn().expect("it starts"))
    }

    fn wait_for(&self, role: &str, host: u32, what: &str) {
        let began = Instant::now();
        while !self.log(role, host).contains(what) {
            assert!(began.elapsed() < Duration::from_secs(120), "{}", self.log(role, host));
            sleep(Duration::from_millis(100));
        }
    }

    fn start_all(&self, role: &str) -> Vec<Process> {
        let processes = (1..=3).map(|host| self.start(role, host, "1.0")).collect();
        (1..=3).for_each(|host| self.wait_for(role, host, "tenfour: ready"));
        processes
    }

    /// Whether it succeeded, and what it said.
    fn admin(&self, words: &[&str]) -> (bool, String) {
        let output = self.command(&[&["admin"], words].concat()).output().expect("it runs");
        (output.status.success(), said(&output))
    }
}

#[test]
fn hosts_go_on_from_their_last_replica_and_without_any_from_a_backup_that_the_nodes_give() {
    let hosts = Hosts::new();
    let mut metas = hosts.start_all("meta");
    let mut nodes = hosts.start_all("node");
    let (laid, text) = hosts.admin(&["lay-groups"]);
    assert!(laid, "{text}");
    let _gateway = hosts.start("gateway", 3, "1.0");
    hosts.wait_for("gateway", 3, "tenfour: ready");
    let client = S3::new("http://127.79.0.3:9000", "us-east-1", "kept", "root", "a-secret-of-root");
    let client = client.expect("a client");
    let stored = async |key: &str, number| {
        soon(async || client.put(key, body(number)).await).await;
    };
    let is_there = async |key: &str, number| {
        assert_eq!(soon(async || client.get_bytes(key, None).await).await, body(number), "{key}");
    };
    block_on(async {
        soon(async || client.create_bucket().await).await;
        stored("old", 3).await;
    });
    let (taken, text) = hosts.admin(&["backup-metadata"]);
    assert!(taken, "{text}");
    // Two of three are gone for good; what was stored while only the first was, the last one has.
    drop(metas.remove(0));
    block_on(stored("newer", 4));
    let last = hosts.place.path().join("meta-3").display().to_string();
    let take = ["restore-metadata", "--host", "host-3", "--from-replica", last.as_str()];
    let (done, text) = hosts.admin(&take);
    assert!(!done && text.contains("runs: stop it first"), "{text}");
    drop(metas.pop());
    let (done, text) = hosts.admin(&take);
    assert!(!done && text.contains("a majority"), "{text}");
    metas.clear();
    let (done, text) = hosts.admin(&take);
    assert!(!done && text.contains("add --yes"), "{text}");
    let (done, text) = hosts.admin(&[&take[..], &["--yes"]].concat());
    assert!(done && text.contains("0 of them cannot be read"), "{text}");
    metas.push(hosts.start("meta", 3, "1.0"));
    block_on(async {
        is_there("newer", 4).await;
        stored("newest", 5).await;
        is_there("newest", 5).await;
    });

    // All are. The third node is started again, and without its shards no stripe is whole.
    metas.clear();
    for host in 1..=3 {
        fs::remove_dir_all(hosts.place.path().join(format!("meta-{host}"))).expect("removed");
    }
    drop(nodes.pop());
    nodes.push(hosts.start("node", 3, "0.3"));
    hosts.wait_for("node", 3, "no metadata yet");
    let (done, text) = hosts.admin(&["restore-metadata", "--host", "host-1", "--list"]);
    assert!(done && text.contains("whole") && !text.contains("left out"), "{text}");
    let (done, text) = hosts.admin(&["restore-metadata", "--host", "host-1"]);
    assert!(done && text.contains("the metadata is that of backup 1,"), "{text}");
    metas.push(hosts.start("meta", 1, "1.0"));
    hosts.wait_for("node", 3, "tenfour: ready");
    block_on(async {
        is_there("old", 3).await;
        assert!(client.get_bytes("newer", None).await.is_err(), "it was stored after the backup");
        stored("after", 6).await;
        is_there("after", 6).await;
    });
}
