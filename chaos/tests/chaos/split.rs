//! Runs `tenfour-chaos split` with few objects. `docs/TESTING.md` describes a run of the same
//! command with 20 million objects.

use std::path::Path;
use std::process::Command;

#[test]
fn metadata_group_split_survives_load_and_leader_kills() {
    let harness_binary = Path::new(env!("CARGO_BIN_EXE_tenfour-chaos"));
    let mut command = Command::new(harness_binary);
    command.args([
        "split",
        "--objects",
        "20000",
        "--clients",
        "1",
        "--kill-leader",
    ]);
    // Pass `--tenfour` if the binary exists. Otherwise the harness invokes cargo to build it.
    let tenfour_binary = harness_binary.with_file_name("tenfour");
    if tenfour_binary.is_file() {
        command.arg("--tenfour").arg(tenfour_binary);
    }
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.contains("\n0 violations"), "{stdout}");
    // Object keys are hashed into key slots, and each slot belongs to one metadata group. The split
    // moves half of group 1's slots to the new group 3, so each group should hold about half of the
    // objects.
    let object_counts = ["metadata group 1", "metadata group 3"].map(|group_label| {
        let count_text = stdout
            .lines()
            .find_map(|line| line.trim().strip_prefix("in ")?.strip_prefix(group_label));
        count_text.and_then(|count| count.trim().parse::<u64>().ok())
    });
    assert!(
        matches!(object_counts, [Some(first), Some(second)] if first + second == 20_000 && first.min(second) > 8_000),
        "{stdout}"
    );
}
