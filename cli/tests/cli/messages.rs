//! What the program says, and how it ends, where no cluster is needed for it.

use crate::common::program;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

const CLUSTER: &str = "[cluster]\nid = '00000000000000000000000000000001'\nmetadata = ['127.0.0.1:1']\n";

/// Runs it to its end, which has to be an error, and returns what it said.
fn refused(arguments: &[&str]) -> String {
    let output = Command::new(program()).args(arguments).stdin(Stdio::null()).output().expect("it runs");
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn an_error_of_the_system_says_which_file_or_folder_it_is_about() {
    let place = tempfile::tempdir().expect("a temporary folder");
    let path = |name: &str| place.path().join(name).display().to_string();
    let (key, file) = (path("cluster.key"), path("a-file"));
    std::fs::write(&key, "5e".repeat(32)).expect("the key");
    std::fs::write(&file, "").expect("a file");
    // Also for root, who is denied nothing: no folder is below a file.
    let below = format!("{file}/below");
    let configured = |name: &str, options: &str, key: &str| {
        let config = path(name);
        std::fs::write(&config, format!("{options}\n{CLUSTER}key_file = '{key}'\n"))
            .expect("a configuration");
        config
    };
    let target = "[[target]]\nid = 1\nfolder = '/tmp'\ncapacity = '1GiB'";
    let node = configured("node", &format!("id = 1\nlisten = ['127.0.0.1:0']\n{target}"), &below);
    let meta = |folder: &str| {
        format!("id = 1\nlisten = '127.0.0.1:0'\nfolder = '{folder}'\npeers = {{ 1 = '127.0.0.1:1' }}")
    };
    let replica = configured("meta", &meta(&below), &key);
    let founder = format!("bootstrap = true\ncredentials_file = '{below}'\n{}", meta(&path("replica")));
    let founder = configured("founder", &founder, &key);
    let gateway = "listen = '127.0.0.1:0'";
    let tls = format!("{gateway}\ntls = {{ certificate = '{below}', key = '{key}' }}");
    let tls = configured("tls", &tls, &key);
    let counters = configured("counters", &format!("{gateway}\ncounters = '{below}'"), &key);
    for arguments in [
        &["status", "--data", &below][..],
        &["status", "--config", &below],
        &["up", "--data", &below],
        &["exporter", "--data", &below],
        &["admin", "restore-metadata", "--data", &below],
        &["admin", "user", "list", "--config", &node],
        &["meta", "--config", &replica],
        &["meta", "--config", &founder],
        &["gateway", "--config", &tls],
        &["gateway", "--config", &counters],
    ] {
        let said = refused(arguments);
        assert!(said.contains(&below), "{arguments:?}: {said}");
    }
}

#[test]
fn an_address_that_is_none_names_its_option() {
    let said = refused(&["up", "--s3", "10.0.0:9000"]);
    assert!(said.contains("--s3") && said.contains("write it like"), "{said}");
}

/// What it says when nothing is there, with its log where the journal is believed to be.
fn said_to(log: &Path, journal: &str) -> String {
    let stderr = File::create(log).expect("the log");
    let mut command = Command::new(program());
    command.args(["node", "--config", "/no/such/file"]).env("JOURNAL_STREAM", journal).stderr(stderr);
    assert!(!command.status().expect("it runs").success());
    std::fs::read_to_string(log).expect("the log")
}

#[test]
fn what_goes_to_the_journal_has_its_priority_and_nothing_else_has() {
    let place = tempfile::tempdir().expect("a temporary folder");
    let log = place.path().join("log");
    let is = File::create(&log).and_then(|log| log.metadata()).expect("the log");
    let said = said_to(&log, &format!("{}:{}", is.dev(), is.ino()));
    assert!(said.starts_with("<3>tenfour: cannot read /no/such/file"), "{said}");
    // A child inherits the variable, and its standard error is elsewhere.
    let said = said_to(&log, &format!("{}:{}", is.dev(), is.ino() + 1));
    assert!(said.starts_with("tenfour: cannot read /no/such/file"), "{said}");
}

#[test]
fn a_command_whose_reader_has_gone_ends_as_others_do() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let arguments = ["bench", "encode", "--shards", "4KiB", "--rounds", "1", "--milliseconds", "1"];
    let (mut said, errors) = std::io::pipe().expect("a pipe");
    let mut command = Command::new(program());
    command.args(arguments).stdin(Stdio::null()).stdout(writer).stderr(errors);
    drop(reader);
    let status = command.status().expect("it runs");
    drop(command);
    let mut text = String::new();
    said.read_to_string(&mut text).expect("its errors");
    // How far it is goes to standard error.
    let is_quiet = !text.contains("panicked") && !text.contains("Broken pipe");
    assert!(status.code() == Some(128 + libc::SIGPIPE) && is_quiet, "{status}: {text}");
}

#[test]
fn the_doctor_fails_where_a_cluster_cannot_run() {
    let place = tempfile::tempdir().expect("a temporary folder");
    let (host, config) = (place.path().join("host"), place.path().join("node.toml"));
    std::fs::create_dir_all(host.join("etc")).expect("a folder that stands for a host");
    let mounts = host.join("proc/self/mountinfo");
    std::fs::create_dir_all(mounts.parent().expect("its folder")).expect("a folder");
    std::fs::write(mounts, "28 1 254:0 / / rw - ext4 /dev/vda rw\n").expect("mounts");
    let target = "[[target]]\nid = 1\nfolder = '/mnt/disk-1/tenfour'\ncapacity = '1MiB'";
    let text = format!("id = 1\nlisten = ['127.0.0.1:9201']\n{target}\n{CLUSTER}key_file = 'none'\n");
    std::fs::write(&config, text).expect("a configuration");
    let doctor = |more: &[&str]| {
        let mut command = Command::new(program());
        command.arg("doctor").arg("--root").arg(&host).arg("--config").arg(&config).args(more);
        let output = command.stdin(Stdio::null()).output().expect("it runs");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let (status, said) = doctor(&[]);
    assert_eq!(status, Some(0), "{said}");
    assert_eq!(doctor(&["--strict"]).0, Some(1), "there are warnings: {said}");
    std::fs::write(host.join("etc/fstab"), "LABEL=disk-1 /mnt/disk-1 ext4 noatime 0 2\n").expect("a table");
    let (status, said) = doctor(&["--fix"]);
    assert_eq!(status, Some(1), "{said}");
    assert!(said.lines().any(|line| line == "mount /mnt/disk-1"), "{said}");
    let (_, told) = doctor(&["--json"]);
    let told: serde_json::Value = serde_json::from_str(&told).expect("JSON");
    assert_eq!(told["findings"][0]["about"], "disks", "{told}");
}
