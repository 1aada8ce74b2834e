//! Tests with clients that expose their memory through an RDMA dynamically connected (DC) target,
//! as NVIDIA's cuObject library does.
//!
//! No hardware is needed. `card.c` mocks the RDMA NIC and its libraries. The mock moves real data
//! between processes. It also validates request fields, queue pair states and RDMA keys.
//!
//! Each test here starts a child test process with the mock preloaded. Each client runs in a
//! process of its own, which is built from `client.c`.

mod card;

use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// Environment variable with the path of the client program.
const CLIENT_PATH_ENV: &str = "TENFOUR_DC_CLIENT";

fn compile_c(output_path: &Path, compiler_arguments: &[&str]) {
    let source_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gateway/tokens/dynamic");
    let compiler = std::env::var("CC").unwrap_or_else(|_| "cc".to_owned());
    let common_flags = ["-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O1", "-o"];
    let mut command = Command::new(compiler);
    let output = command
        .current_dir(source_dir)
        .args(common_flags)
        .arg(output_path)
        .args(compiler_arguments)
        .output()
        .expect("failed to run the C compiler");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Runs the tests in `test_module`, a submodule of [`card`], in a child process. `nic_kind` selects
/// the kind of NIC that the mock imitates.
fn run_with_mock_nic(nic_kind: &str, test_module: &str) {
    let dir = TempDir::new().unwrap();
    let temp_path = |name: &str| -> PathBuf { dir.path().join(name) };
    let mock_library_path = temp_path("libmlx5.so.1");
    let mock_library_arg = mock_library_path.to_str().unwrap();
    compile_c(
        &mock_library_path,
        &[
            "-fPIC",
            "-shared",
            "-Wl,-soname,libmlx5.so.1",
            "card.c",
            "-lpthread",
        ],
    );
    compile_c(&temp_path("client"), &["client.c", mock_library_arg]);
    std::fs::write(temp_path("fabric"), "").unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([
        "--ignored",
        "--test-threads=1",
        &format!("tokens::dynamic::card::{test_module}::"),
    ]);
    command
        .env("LD_PRELOAD", &mock_library_path)
        .env("TENFOUR_FABRIC", temp_path("fabric"))
        .env("TENFOUR_CARD", nic_kind);
    let output = command
        .env(CLIENT_PATH_ENV, temp_path("client"))
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let at_least_one_test_passed =
        stdout.contains("test result: ok. ") && !stdout.contains("test result: ok. 0 passed");
    assert!(
        output.status.success() && at_least_one_test_passed,
        "{stdout}\n{stderr}"
    );
}

#[test]
fn dc_transfers_work_on_ethernet() {
    run_with_mock_nic("ethernet", "ethernet");
}

#[test]
fn nodes_write_to_dc_targets() {
    run_with_mock_nic("ethernet", "direct");
}

#[test]
fn dc_transfers_work_on_infiniband() {
    run_with_mock_nic("infiniband", "infiniband");
}

#[test]
fn clients_fall_back_to_http_without_dc_support() {
    run_with_mock_nic("no-dc", "without_dc_support");
    run_with_mock_nic("other", "without_dc_support");
}
