//! Runs `tenfour bench hardware` on the mock card and the mock CUDA driver, and checks what a host
//! without either is told. `tools/check/verbs packaged` runs it on Soft-RoCE.

use crate::common::tenfour_binary;
use std::path::Path;
use std::process::Command;

/// Compiles a source file of this repository into the library `name` in `dir`.
fn compile_library(compiler: &str, source: &str, dir: &Path, name: &str) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(source);
    let status = Command::new(compiler)
        .args([
            "-O1",
            "-shared",
            "-fPIC",
            &format!("-Wl,-soname,{name}"),
            "-o",
        ])
        .args([dir.join(name), source])
        .status();
    assert!(status.expect("failed to run the compiler").success());
}

/// Returns whether the command succeeded, and its report.
fn run_checks(dir: &Path, arguments: &[&str], env_vars: &[(&str, &Path)]) -> (bool, String) {
    let mut command = Command::new(tenfour_binary());
    command
        .args(["bench", "hardware", "--milliseconds", "20"])
        .args(arguments);
    let output = command
        .current_dir(dir)
        .envs(env_vars.iter().copied())
        .output()
        .expect("failed to run tenfour");
    eprintln!("{}", String::from_utf8_lossy(&output.stderr));
    let report = std::fs::read_to_string(dir.join("tenfour-hardware.md")).expect("a report");
    (output.status.success(), report)
}

#[test]
fn dc_check_passes_on_the_mock_card() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    compile_library(
        "cc",
        "gateway/tests/gateway/tokens/dynamic/card.c",
        dir,
        "libmlx5.so.1",
    );
    let fabric_file = dir.join("fabric");
    std::fs::write(&fabric_file, "").unwrap();
    let run_on_card = |kind: &str, address| {
        let env_vars = [
            ("LD_PRELOAD", &*dir.join("libmlx5.so.1")),
            ("TENFOUR_FABRIC", &fabric_file),
            ("TENFOUR_CARD", Path::new(kind)),
        ];
        run_checks(dir, &["--only", "dc", "--address", address], &env_vars)
    };
    for kind in ["ethernet", "infiniband"] {
        let (has_passed, report) = run_on_card(kind, "10.77.0.1");
        assert!(
            has_passed && report.contains("dc: passed") && report.contains("dc: READ"),
            "{report}"
        );
    }
    let (has_passed, report) = run_on_card("no-dc", "10.77.0.1");
    assert!(
        !has_passed && report.contains("does not support DC"),
        "{report}"
    );
    let (has_passed, report) = run_on_card("ethernet", "10.77.0.9");
    assert!(
        !has_passed && report.contains("has the address [address]"),
        "{report}"
    );
}

#[test]
fn encoder_check_passes_on_the_mock_driver_and_fails_if_it_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    compile_library("c++", "gpu/tests/driver/cuda.cpp", dir, "libcuda.so");
    let driver = ("LD_LIBRARY_PATH", dir);
    let (has_passed, report) = run_checks(
        dir,
        &["--only", "cuda-encoder", "--timeout-scale", "10"],
        &[driver],
    );
    assert!(
        has_passed && report.contains("cuda-encoder: passed"),
        "{report}"
    );
    let hangs = ("TENFOUR_TEST_HANGS", Path::new("cuEventQuery"));
    let (has_passed, report) = run_checks(
        dir,
        &["--only", "cuda-encoder", "--timeout-scale", "0.1"],
        &[driver, hangs],
    );
    assert!(
        !has_passed && report.contains("cuda-encoder: FAILED"),
        "{report}"
    );
}

#[test]
fn version_names_the_commit_and_the_level() {
    let output = Command::new(tenfour_binary())
        .arg("--version")
        .output()
        .unwrap();
    let expected = format!(
        "tenfour {} (commit {}, level {})\n",
        env!("CARGO_PKG_VERSION"),
        env!("TENFOUR_COMMIT"),
        tenfour_types::level::Level::NEWEST
    );
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}
