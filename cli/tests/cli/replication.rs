//! Runs the scenarios in `replication.py` and `safeguards.py`. The scripts start their own clusters.

use crate::common::{TestDirectory, find_python_tool, tenfour_binary};
use crate::minio::MinioServer;
use std::process::Command;

fn run_scenario(script: &str, scenario_args: &[&str]) {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let output = Command::new(python)
        .arg("-B")
        .arg(format!("{}/tests/{script}", env!("CARGO_MANIFEST_DIR")))
        .arg(tenfour_binary())
        .arg(temp_dir.path())
        .args(scenario_args)
        .output()
        .expect("failed to run Python");
    let output_text =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{output_text}");
}

#[test]
fn replication_between_two_clusters_survives_faults_and_a_failover() {
    run_scenario("replication.py", &["two-clusters"]);
}

#[test]
fn replication_into_minio_creates_no_duplicates() {
    if let Some(minio) = MinioServer::start() {
        run_scenario(
            "replication.py",
            &[
                "minio",
                &minio.endpoint,
                MinioServer::ACCESS_KEY,
                MinioServer::SECRET_KEY,
            ],
        );
    }
}

#[test]
fn imports_and_replication_neither_lose_data_nor_bypass_permissions() {
    run_scenario("safeguards.py", &["remotes"]);
}

#[test]
fn gateway_works_behind_the_manuals_proxies_and_among_many_connections() {
    run_scenario("safeguards.py", &["connections"]);
}
