//! Tests the freshly built libtenfour against a cluster. The test runs the examples of the C, C++
//! and Go SDKs and those of earlier releases, and checks how the SDKs handle invalid arguments.
//!
//! The checks are in Python (`client/tests/check_sdks.py`). They need the library, the Python
//! extension and the `tenfour` binary, all of which `cargo test --workspace` builds. Cargo puts the
//! first two next to this test's executable.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::Path;
use std::process::Command;

#[test]
fn sdks_work_over_every_transport() {
    let build_dir = std::env::current_exe()
        .unwrap()
        .parent()
        .unwrap()
        .to_path_buf();
    let binary_path = build_dir.parent().unwrap().join("tenfour");
    assert!(
        binary_path.is_file(),
        "{} is missing: cargo test --workspace builds it",
        binary_path.display()
    );
    let client_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut command = Command::new("python3");
    command
        .arg(client_dir.join("tests/check_sdks.py"))
        .arg("--tenfour")
        .arg(binary_path)
        .arg("--build")
        .arg(&build_dir)
        .arg("--native")
        .arg(build_dir.join("lib_native.so"));
    let output = command.output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(
        output.status.success(),
        "check_sdks.py failed: {}",
        output.status
    );
}
