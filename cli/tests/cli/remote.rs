//! Tests the setup and remote administration of clusters, by running the scenarios in `remote.py`.
//! The script simulates hosts with Linux namespaces, which requires root.

use crate::common::{TestDirectory, find_python_tool, tenfour_binary};
use std::process::Command;

fn run_scenario(scenario_name: &str) {
    let Some(python) = find_python_tool("python") else {
        return;
    };
    let temp_dir = TestDirectory::new();
    let output = Command::new(python)
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/remote.py"))
        .arg(tenfour_binary())
        .arg(temp_dir.path())
        .arg(scenario_name)
        .output()
        .expect("failed to run Python");
    let output_text =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{output_text}");
}

#[test]
fn one_host_starts_and_replaces_a_disk_without_config_edits() {
    run_scenario("one-host");
}

#[test]
fn four_hosts_start_without_config_edits_and_are_administered_through_a_gateway() {
    run_scenario("four-hosts");
}
