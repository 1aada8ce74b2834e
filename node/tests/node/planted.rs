//! Checks that the simulated power cut exposes two deliberately injected (planted) bugs. One
//! acknowledges writes before fsync, and the other does not sync the directory. With either bug,
//! the power cut must lose acknowledged shards. Without a bug, it must lose none.

use crate::support::{
    DiskFixture, create_disk_store, fetch_and_check, open_disk_store, run_in_subprocess, store,
    test_disk_settings,
};
use tenfour_types::bugs::{Bug, plant};

const SHARD_BYTES: usize = 100_032;
const SHARD_COUNT: u64 = 8;
const LOST_COUNT_PREFIX: &str = "acknowledged shards lost: ";

/// One case of `power_cut_loses_shards_only_with_early_ack_bugs`. A planted bug affects the whole
/// process, so each case runs in its own subprocess.
#[test]
#[ignore = "run as a subprocess by power_cut_loses_shards_only_with_early_ack_bugs"]
fn power_cut_subprocess() {
    let fixture = DiskFixture::new();
    let settings = test_disk_settings(256 << 10, 16);
    let disk_store = create_disk_store(fixture.disk.clone(), settings).unwrap();
    let stored_shard_numbers: Vec<u64> = (0..SHARD_COUNT)
        .filter(|number| store(&disk_store, *number, SHARD_BYTES) == Ok(()))
        .collect();
    assert_eq!(stored_shard_numbers.len() as u64, SHARD_COUNT);
    let disk = fixture
        .disk
        .after_power_cut(0, &fixture.dir.path().join("index-after"));
    drop(disk_store);
    plant(None);
    let disk_store = open_disk_store(disk, settings).unwrap();
    let lost_count = stored_shard_numbers
        .into_iter()
        .filter(|number| fetch_and_check(&disk_store, *number, SHARD_BYTES).is_err())
        .count();
    println!("\n{LOST_COUNT_PREFIX}{lost_count}");
}

fn count_lost_shards(bug: Option<Bug>) -> usize {
    let env_var = ("TENFOUR_PLANTED_BUG", bug.map_or("", Bug::name));
    let output = run_in_subprocess("planted::power_cut_subprocess", &[env_var]);
    let lost_count_text = output
        .lines()
        .find_map(|line| line.strip_prefix(LOST_COUNT_PREFIX));
    lost_count_text
        .unwrap_or_else(|| panic!("{output}"))
        .parse()
        .unwrap()
}

#[test]
fn power_cut_loses_shards_only_with_early_ack_bugs() {
    assert_eq!(count_lost_shards(None), 0);
    assert!(count_lost_shards(Some(Bug::AckBeforeFsync)) > 0);
    assert!(count_lost_shards(Some(Bug::DirectoryNotFsynced)) > 0);
}
