//! Runs scripts that test a server with third-party clients.

use std::process::Command;
use std::time::Duration;
use tokio::time::timeout;

/// Returns whether Python can import `modules`, a comma-separated list. If it cannot, the caller
/// should skip its test. If the environment variable `CI` is set, a missing module causes a panic
/// instead.
pub fn python_has_modules(modules: &str) -> bool {
    // Finding the modules is much faster than importing them.
    let script =
        "import importlib.util, sys; assert all(map(importlib.util.find_spec, sys.argv[1:]))";
    let find_result = Command::new("python3")
        .args(["-c", script])
        .args(modules.split(',').map(str::trim))
        .output();
    let has_modules = find_result.is_ok_and(|output| output.status.success());
    if !has_modules {
        assert!(
            std::env::var_os("CI").is_none(),
            "python3 cannot import all of these modules: {modules}"
        );
        eprintln!("skipped: python3 cannot import all of these modules: {modules}");
    }
    has_modules
}

/// Runs a Python script from `gateway/tests`. The environment variable `ONLY` selects a subset of
/// the script's checks.
pub async fn run_python_script(script_name: &str, arguments: &[&str]) {
    let mut command = tokio::process::Command::new("python3");
    command
        .arg(format!(
            "{}/tests/{script_name}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .args(arguments);
    if let Ok(check_name_filter) = std::env::var("ONLY") {
        command.args(["--only", &check_name_filter]);
    }
    let output = timeout(
        Duration::from_secs(110),
        command.kill_on_drop(true).output(),
    )
    .await;
    let output = output
        .unwrap_or_else(|_| panic!("{script_name} timed out"))
        .unwrap();
    let stdout_and_stderr = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    println!("{stdout_and_stderr}");
    assert!(output.status.success(), "{stdout_and_stderr}");
}
