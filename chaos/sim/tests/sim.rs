//! Tests that the simulation is deterministic, and runs it end to end.
#![cfg(target_arch = "x86_64")]

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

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

/// A stalled host delivers timer signals while a thread makes no progress. The second run gets a
/// flood of them, and is started from another path.
#[test]
fn run_does_not_depend_on_timer_signals_or_the_program_path() {
    const OPTIONS: &str = "--seed 5 --plain --nodes 3 --load-s 0.3 --clients 1 --bytes-max 10KiB";
    // The signal would end a process that has no handler yet. An ignored signal stays so in children.
    const FLOOD: &str = r#"trap '' VTALRM; "$@" &
        while ((SECONDS < 3)); do kill -VTALRM 0; done; wait $!"#;
    let options: Vec<_> = OPTIONS.split(' ').collect();
    let (succeeded, expected) = run_sim(&options);
    assert!(succeeded, "{expected}");

    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("long-name".repeat(20));
    std::fs::hard_link(env!("CARGO_BIN_EXE_tenfour-sim"), &program).unwrap();
    let output = Command::new("bash")
        .args(["-c", FLOOD, "flood"])
        .arg(program)
        .args(options)
        .process_group(0)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let actual = String::from_utf8_lossy(&output.stdout);
    let digest_line = expected.lines().find(|line| line.contains("system calls"));
    assert!(actual.contains(digest_line.unwrap()), "{expected}{actual}");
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

/// The replica comes back with empty tables, and must not copy them for the new group.
#[test]
fn power_cut_during_a_split_keeps_replicas_equal() {
    let options = "--seed 1 --seeds 4 --plain --nodes 3 --gateways 1 --clients 1 --load-s 2 \
                   --bytes-max 10KiB --faults split@5:558+622,power-cut@2:785+976";
    let (succeeded, output_text) = run_sim(&options.split(' ').collect::<Vec<_>>());
    assert!(succeeded, "{output_text}");
}

/// `--list` also parses the options of each run, which rejects conflicting ones.
#[test]
fn soak_combines_features_and_faults() {
    let (succeeded, commands) = run_sim(&["soak", "--seed", "1", "--list", "200"]);
    assert!(succeeded, "{commands}");
    for words in [
        ["--appends", "--cache"],
        ["--hosts", "--backups"],
        ["--fill", "replace-disk"],
        ["--nodes 3", "node-rollback"],
    ] {
        let has_all_words = |command: &str| words.iter().all(|word| command.contains(word));
        assert!(commands.lines().any(has_all_words), "{words:?}");
    }
}

#[test]
fn invalid_options_are_reported() {
    let (succeeded, output_text) = run_sim(&["--faults", "rain"]);
    assert!(
        !succeeded && output_text.contains("rain") && output_text.contains("power-cut"),
        "{output_text}"
    );
}
