//! That a power cut finds acknowledgements which came too early, and names that nobody made durable: with the bugs planted, shards that were
//! acknowledged are lost; without them none is.

use crate::support::{Fixture, create, fetch, open, run_in_subprocess, settings, store};
use tenfour_types::bugs::{Bug, plant};

const BYTES: usize = 100_032;
const SHARDS: u64 = 8;
const LOST: &str = "acknowledged, and lost: ";

/// Which bug is planted is the whole process's, so that each has one of its own.
#[test]
#[ignore = "started by the next one"]
fn a_power_cut_with_the_bug_of_this_process() {
    let (fixture, settings) = (Fixture::new(), settings(256 << 10, 16));
    let target = create(fixture.disk.clone(), settings).unwrap();
    let stored: Vec<u64> = (0..SHARDS).filter(|number| store(&target, *number, BYTES) == Ok(())).collect();
    assert_eq!(stored.len() as u64, SHARDS);
    let disk = fixture.disk.after_power_cut(0, &fixture.dir.path().join("index-after"));
    drop(target);
    plant(None);
    let target = open(disk, settings).unwrap();
    let count_lost = stored.into_iter().filter(|number| fetch(&target, *number, BYTES).is_err()).count();
    println!("\n{LOST}{count_lost}");
}

fn count_lost(bug: Option<Bug>) -> usize {
    let name = ("TENFOUR_PLANTED_BUG", bug.map_or("", Bug::name));
    let output = run_in_subprocess("planted::a_power_cut_with_the_bug_of_this_process", &[name]);
    let lost = output.lines().find_map(|line| line.strip_prefix(LOST));
    lost.unwrap_or_else(|| panic!("{output}")).parse().unwrap()
}

#[test]
fn power_cut_loses_shards_only_with_early_ack_bugs() {
    assert_eq!(count_lost(None), 0);
    assert!(count_lost(Some(Bug::AckBeforeFsync)) > 0);
    assert!(count_lost(Some(Bug::DirectoryNotFsynced)) > 0);
}
