//! Tests the freshly built Python package, both without a cluster and against one.
//!
//! The checks themselves are the `check_*.py` scripts. Cargo puts the extension module in the same
//! directory as this test binary. The cluster tests also need the `tenfour` binary, which `cargo
//! test --workspace` builds.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the directory of this test binary.
fn test_binary_dir() -> PathBuf {
    std::env::current_exe()
        .unwrap()
        .parent()
        .unwrap()
        .to_path_buf()
}

/// Returns the Python interpreter of the virtual environment that `./check` installs. If the
/// environment is missing, panics in CI. Outside CI, prints a skip notice and returns `None`.
fn venv_python() -> Option<PathBuf> {
    let python_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/venv/bin/python");
    // Finding the modules is much faster than importing them.
    let script =
        "from importlib.util import find_spec; assert find_spec('numpy') and find_spec('boto3')";
    let find_result = Command::new(&python_path).args(["-c", script]).output();
    if find_result.is_ok_and(|output| output.status.success()) {
        return Some(python_path);
    }
    let skip_reason =
        "target/venv with numpy and boto3 is missing: run ./check, which installs them";
    assert!(std::env::var_os("CI").is_none(), "{skip_reason}");
    eprintln!("SKIPPED: {skip_reason}");
    None
}

fn assert_script_passes(script_name: &str, extra_arguments: &[&Path]) {
    let Some(python_path) = venv_python() else {
        return;
    };
    let library_path = test_binary_dir().join("lib_native.so");
    assert!(
        library_path.is_file(),
        "{} is missing",
        library_path.display()
    );
    let script_path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests")
        .join(script_name);
    let output = Command::new(python_path)
        .arg(script_path)
        .arg("--native")
        .arg(library_path)
        .args(extra_arguments)
        .output()
        .unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(
        output.status.success(),
        "the Python check script failed: {}",
        output.status
    );
}

#[test]
fn array_checks_pass() {
    assert_script_passes("check_arrays.py", &[]);
}

#[test]
fn type_hints_pass_mypy() {
    let Some(python_path) = venv_python() else {
        return;
    };
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut mypy_command = Command::new(python_path);
    mypy_command
        .args(["-m", "mypy", "--strict"])
        .arg(manifest_dir.join("tests/check_types.py"));
    let output = mypy_command
        .env("MYPYPATH", manifest_dir.join("python"))
        .current_dir(env!("CARGO_TARGET_TMPDIR"))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

fn assert_script_passes_with_cluster(script_name: &str) {
    let binary_path = test_binary_dir().parent().unwrap().join("tenfour");
    assert!(
        binary_path.is_file(),
        "{} is missing: cargo test --workspace builds it",
        binary_path.display()
    );
    assert_script_passes(script_name, &[Path::new("--tenfour"), &binary_path]);
}

#[test]
fn batches_and_handles_work_over_every_transport() {
    assert_script_passes_with_cluster("check_batches.py");
}

#[test]
fn client_works_over_every_transport() {
    assert_script_passes_with_cluster("check_client.py");
}

#[test]
fn gpu_array_checks_pass() {
    assert_script_passes_with_cluster("check_gpu.py");
}

#[test]
fn storage_nodes_write_directly_into_arrays() {
    assert_script_passes_with_cluster("check_direct.py");
}
