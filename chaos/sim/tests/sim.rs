//! Tests that the simulation is deterministic, and runs it end to end.
#![cfg(target_arch = "x86_64")]

use std::process::Command;

fn run_sim(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_tenfour-sim"))
        .args(arguments)
        .output()
        .expect("failed to run tenfour-sim");
    let output_text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    (output.status.success(), output_text)
}

/// Runs a seed twice, and compares the traces byte for byte.
#[test]
fn same_seed_gives_identical_trace() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let trace_paths = ["one", "other"].map(|name| dir.path().join(name));
    for path in &trace_paths {
        let (succeeded, output_text) = run_sim(&[
            "--seed",
            "7",
            "--load-s",
            "0.5",
            "--trace",
            path.to_str().expect("the path should be UTF-8"),
        ]);
        assert!(succeeded, "{output_text}");
    }
    let [first_trace, second_trace] =
        trace_paths.map(|path| std::fs::read(path).expect("failed to read the trace"));
    assert!(
        first_trace.len() > 100_000,
        "the trace is too short: {} bytes",
        first_trace.len()
    );
    assert!(
        first_trace == second_trace,
        "two runs of the same seed produced different traces"
    );
}

/// Cuts power to all machines at once, which exposes any write that was acknowledged too early.
/// Before it is acknowledged, a write must be durable on all 14 storage nodes and on a majority of
/// the metadata replicas.
#[test]
fn blackout_loses_no_data() {
    let (succeeded, output_text) = run_sim(&[
        "--seed", "1", "--seeds", "4", "--load-s", "1", "--faults", "blackout",
    ]);
    assert!(succeeded, "{output_text}");
}

#[test]
fn invalid_options_are_reported() {
    let (succeeded, output_text) = run_sim(&["--faults", "rain"]);
    assert!(
        !succeeded && output_text.contains("rain") && output_text.contains("power-cut"),
        "{output_text}"
    );
}
