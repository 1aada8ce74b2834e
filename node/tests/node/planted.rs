//! Checks that a simulated power cut detects premature acknowledgements and unsynced directory
//! entries: acknowledged shards are lost with the bugs planted, and none without.

use crate::support::{Fixture, create, fetch, open, run_in_subprocess, settings, store};
use tenfour_types::bugs::{Bug, plant};

const BYTES: usize = 100_032;
const SHARDS: u64 = 8;
const LOST: &str = "acknowledged, and lost: ";

/// The planted bug is process-wide, so each case runs in its own subprocess.
#[test]
#[ignore = "started by the next one"]
fn a_power_cut_with_the_bug_of_this_process() {
    let (fixture, settings) = (Fixture::new(), settings(256 << 10, 16));
    let target = create(fixture.disk.clone(), settings).unwrap();
    let stored: Vec<u64> = (0..SHARDS)
        .filter(|number| store(&target, *number, BYTES) == Ok(()))
        .collect();
    assert_eq!(stored.len() as u64, SHARDS);
    let disk = fixture
        .disk
        .after_power_cut(0, &fixture.dir.path().join("index-after"));
    drop(target);
    plant(None);
    let target = open(disk, settings).unwrap();
    let lost = stored
        .into_iter()
        .filter(|number| fetch(&target, *number, BYTES).is_err())
        .count();
    println!("\n{LOST}{lost}");
}

fn count_lost(bug: Option<Bug>) -> usize {
    let env_var = ("TENFOUR_PLANTED_BUG", bug.map_or("", Bug::name));
    let output = run_in_subprocess(
        "planted::power_cut_subprocess",
        &[env_var],
    );
    let lost = output.lines().find_map(|line| line.strip_prefix(LOST));
    lost.unwrap_or_else(|| panic!("{output}")).parse().unwrap()
}

#[test]
fn power_cut_loses_shards_only_with_early_ack_bugs() {
    assert_eq!(count_lost(None), 0);
    assert!(count_lost(Some(Bug::AckBeforeFsync)) > 0);
    assert!(count_lost(Some(Bug::DirectoryNotFsynced)) > 0);
}
