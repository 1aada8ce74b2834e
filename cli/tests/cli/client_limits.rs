//! Tests the limits on native clients: thousands fit on one gateway, and `status` names a limit that
//! is reached.

use crate::common::{TestCluster, TestDirectory, first_free_port, tenfour_binary};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

fn start_cluster(test_dir: &TestDirectory, gateway_options: &[(&str, &str)]) -> TestCluster {
    let rdma_address = format!("127.0.0.1:{}", first_free_port(1));
    let up_args = ["--nodes", "3", "--rdma", &rdma_address];
    TestCluster::try_start(test_dir, 1, &up_args, gateway_options).expect("a cluster")
}

fn run(cluster: &TestCluster, arguments: &[&str]) -> Output {
    let mut command = Command::new(tenfour_binary());
    command
        .args(arguments)
        .arg("--data")
        .arg(&cluster.data_dir)
        .output()
        .expect("failed to run tenfour")
}

#[test]
fn gateway_serves_4096_clients_of_one_user() {
    let test_dir = TestDirectory::new();
    // The defaults allow this too, unless the limit on open files is low.
    let options = [
        ("TENFOUR__GATEWAY__RDMA_CONNECTIONS_MAX", "4200"),
        ("TENFOUR__GATEWAY__RDMA_CONNECTIONS_PER_USER", "4200"),
        ("TENFOUR__GATEWAY__RDMA_SHM_MEMORY", "12GiB"),
    ];
    let cluster = start_cluster(&test_dir, &options);
    let output = run(&cluster, &["bench", "clients"]);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let table = String::from_utf8_lossy(&output.stdout);
    for transport in ["shm", "tcp"] {
        let mut rows = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let row = rows
            .find(|row| row.first() == Some(&transport))
            .expect("a row");
        assert_eq!(row[1], "4096", "{table}");
        assert!(row[4].parse::<u64>().unwrap() < 256, "{table}");
    }
    cluster.stop();
}

#[test]
fn status_names_the_limit_that_rejects_clients() {
    for (variable, value, option) in [
        (
            "TENFOUR__GATEWAY__RDMA_CONNECTIONS_PER_USER",
            "3",
            "rdma_connections_per_user",
        ),
        (
            "TENFOUR__GATEWAY__RDMA_CONNECTIONS_MAX",
            "3",
            "rdma_connections_max",
        ),
        ("TENFOUR__GATEWAY__RDMA_SHM_MEMORY", "0B", "rdma_shm_memory"),
    ] {
        let test_dir = TestDirectory::new();
        let cluster = start_cluster(&test_dir, &[(variable, value)]);
        assert!(
            !run(
                &cluster,
                &["bench", "clients", "--fabric", "shm", "--count", "20"]
            )
            .status
            .success()
        );
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let status = String::from_utf8_lossy(&run(&cluster, &["status"]).stdout).into_owned();
            if status.starts_with("health: warning")
                && status.contains(&format!("raise `{option}`"))
            {
                break;
            }
            assert!(Instant::now() < deadline, "{status}");
            std::thread::sleep(Duration::from_millis(300));
        }
        cluster.stop();
    }
}

#[test]
fn gateway_does_not_start_with_an_invalid_limit() {
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("gateway.toml");
    let config = "listen = '127.0.0.1:0'\nrdma_connections_max = 0\n[cluster]\n\
                  id = '00112233445566778899aabbccddeeff'\nkey_file = 'key'\nmetadata = ['127.0.0.1:1']";
    std::fs::write(&config_path, config).unwrap();
    let output = Command::new(tenfour_binary())
        .args(["gateway", "--config"])
        .arg(config_path)
        .output()
        .unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("invalid rdma_connections_max = 0"));
}
