//! `tenfour-chaos split`, with few objects: the same command shows it for 20 million (`docs/TESTING.md`).

use std::path::Path;
use std::process::Command;

#[test]
fn group_splits_under_load_and_leader_kills() {
    let program = Path::new(env!("CARGO_BIN_EXE_tenfour-chaos"));
    let mut command = Command::new(program);
    command.args(["split", "--objects", "20000", "--clients", "1", "--kill-leader"]);
    // Else it has cargo build one.
    let tenfour = program.with_file_name("tenfour");
    if tenfour.is_file() {
        command.arg("--tenfour").arg(tenfour);
    }
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.contains("\n0 violations"), "{stdout}");
    // Half of its slots are the new group's.
    let halves = ["metadata group 1", "metadata group 3"].map(|group| {
        let line = stdout.lines().find_map(|line| line.trim().strip_prefix("in ")?.strip_prefix(group));
        line.and_then(|count| count.trim().parse::<u64>().ok())
    });
    assert!(
        matches!(halves, [Some(one), Some(other)] if one + other == 20_000 && one.min(other) > 8_000),
        "{stdout}"
    );
}
