//! Tests bucket replication by running the scenarios in `replication.py`. The script starts its own
//! clusters.

use crate::common::{TestDirectory, find_python_tool, tenfour_binary};
use crate::minio::MinioServer;
use std::process::Command;

fn run_scenario(scenario_args: &[&str]) {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let output = Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/replication.py"))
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
    run_scenario(&["two-clusters"]);
}

#[test]
fn replication_into_minio_creates_no_duplicates() {
    if let Some(minio) = MinioServer::start() {
        run_scenario(&[
            "minio",
            &minio.endpoint,
            MinioServer::ACCESS_KEY,
            MinioServer::SECRET_KEY,
        ]);
    }
}
