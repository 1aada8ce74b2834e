//! What the simulation says can be repeated: the same seed twice is the same, step by step.
#![cfg(target_arch = "x86_64")]

use std::process::Command;

fn run(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_tenfour-sim")).args(arguments).output().expect("it starts");
    let text =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (output.status.success(), text)
}

/// Two processes play the seed; here what they wrote down is compared too, byte for byte.
#[test]
fn same_seed_gives_identical_trace() {
    let dir = tempfile::tempdir().expect("a folder");
    let traces = ["one", "other"].map(|name| dir.path().join(name));
    for path in &traces {
        let (passed, text) =
            run(&["--seed", "7", "--load-s", "0.5", "--trace", path.to_str().expect("a name")]);
        assert!(passed, "{text}");
    }
    let [one, other] = traces.map(|path| std::fs::read(path).expect("the steps"));
    assert!(one.len() > 100_000, "the trace is too short: {} bytes", one.len());
    assert!(one == other, "the traces differ");
}

/// All machines at once: what fewer than 14 nodes, or no majority of the metadata replicas, had made durable is gone for good.
#[test]
fn blackout_loses_no_data() {
    let (passed, text) = run(&["--seed", "1", "--seeds", "4", "--load-s", "1", "--faults", "blackout"]);
    assert!(passed, "{text}");
}

#[test]
fn invalid_options_are_reported() {
    let (passed, text) = run(&["--faults", "rain"]);
    assert!(!passed && text.contains("rain") && text.contains("power-cut"), "{text}");
}
