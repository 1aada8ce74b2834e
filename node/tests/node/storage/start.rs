//! Tests of which segment headers are read at startup.
//!
//! A checkpoint saves the shard index and a summary of each segment. From cluster feature level 3
//! on, the summary includes the segment's header. Startup then reads only the headers that are
//! newer than the last checkpoint. Below that level, it reads all headers. It must never skip a
//! header that it needs.

use super::SMALL_SHARD_BYTES;
use crate::damaged::list_files;
use crate::support::{
    DISK_ID, DiskFixture, TestStore, copy_dir, create_disk_store, delete_keys, encode_record,
    fetch_and_check, open_disk_store, open_with_backfill, recv_with_timeout, shard_key,
    start_shard_write, store, test_disk_settings,
};
use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_erasure::crc64;
use tenfour_node::disk::{Disk, Faults, RealDisk};
use tenfour_node::store::{
    DiskSettings, FIRST_RECORD_OFFSET, SegmentHeader, read_superblock_from_dir, segment_file_name,
};
use tenfour_types::Level;
use tenfour_types::record::{RecordStamp, record_bytes};
use tenfour_types::shard_service::ShardError;

/// The cluster feature level of an older release (commit d270f17), which reads all segment headers
/// at every startup.
const OLD_RELEASE_LEVEL: Level = Level(2);
const SEGMENT_BYTES: u32 = 64 << 10;
/// Two shards of this size fill a segment.
const SHARD_BYTES: usize = 20_032;
/// Maximum number of segments that a node scans before it starts serving a disk.
const FOREGROUND_SEGMENTS_MAX: usize = 64;
/// File name of the generation journal. A *generation* is one use of a segment file. The journal
/// records each new generation, so that startup knows which headers are newer than the checkpoint.
const GENERATION_JOURNAL_FILE: &str = "lives";

const DISK_SETTINGS: fn() -> DiskSettings = || test_disk_settings(SEGMENT_BYTES, 1000);

/// Creates a disk and reopens it at `feature_level`.
///
/// The index is stored in fjall, an LSM tree that preallocates its own journal file. Reopening
/// trims that file, so tests can use its length to measure how much was written.
fn create_at_feature_level(fixture: &DiskFixture, feature_level: Level) -> TestStore {
    drop(create_disk_store(fixture.disk.clone(), DISK_SETTINGS()).unwrap());
    open_at_feature_level(fixture, feature_level).0
}

/// Opens the disk and sets its feature level. Returns the store, and the number of disk reads made
/// while opening it.
fn open_at_feature_level(fixture: &DiskFixture, feature_level: Level) -> (TestStore, u64) {
    let initial_read_count = fixture.disk.read_count();
    let disk_store = open_disk_store(fixture.disk.clone(), DISK_SETTINGS()).unwrap();
    let read_count = fixture.disk.read_count() - initial_read_count;
    disk_store.set_feature_level(feature_level);
    (disk_store, read_count)
}

fn store_shards(disk_store: &TestStore, shard_numbers: impl Iterator<Item = u64>) {
    let result_receivers: Vec<_> = shard_numbers
        .map(|number| start_shard_write(disk_store, number, SHARD_BYTES))
        .collect();
    assert!(
        result_receivers
            .iter()
            .all(|receiver| recv_with_timeout(receiver) == Ok(()))
    );
}

fn delete_shards(disk_store: &TestStore, shard_numbers: impl Iterator<Item = u64>) {
    assert_eq!(
        delete_keys(
            disk_store,
            shard_numbers
                .map(|number| shard_key(number, SHARD_BYTES))
                .collect()
        ),
        Ok(())
    );
}

/// Damages the header of the first segment, which holds shards 0 and 1. If startup reads this
/// header instead of taking it from the checkpoint, both shards are lost.
fn damage_first_segment_header(fixture: &DiskFixture) {
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents[..8192].fill(0xff);
        });
}

fn has_shards(disk_store: &TestStore, shard_numbers: impl IntoIterator<Item = u64>) -> bool {
    shard_numbers
        .into_iter()
        .all(|number| fetch_and_check(disk_store, number, SHARD_BYTES) == Ok(()))
}

#[test]
fn reopened_disk_has_the_progress_with_which_it_was_closed() {
    let fixture = DiskFixture::new();
    let mut disk_store = create_at_feature_level(&fixture, Level::NEWEST);
    for shard_numbers in [0..5, 5..5, 5..5, 5..9] {
        let earlier = disk_store.progress();
        store_shards(&disk_store, shard_numbers.clone());
        delete_shards(&disk_store, shard_numbers.clone().take(1));
        disk_store.close();
        let closed = disk_store.progress();
        assert_eq!(
            closed.sequence > earlier.sequence,
            !shard_numbers.is_empty()
        );
        drop(disk_store);
        disk_store = open_at_feature_level(&fixture, Level::NEWEST).0;
        let opened = disk_store.progress_at_open();
        assert!(opened.sequence >= closed.sequence);
        assert_eq!(opened.shard_count, closed.shard_count);
        assert_eq!(opened.shard_bytes, closed.shard_bytes);
    }
    assert_eq!(disk_store.progress().shard_count, 7);
}

#[test]
fn segment_that_was_truncated_after_a_clean_stop_is_noticed() {
    let fixture = DiskFixture::new();
    let disk_store = create_at_feature_level(&fixture, Level::NEWEST);
    store_shards(&disk_store, 0..8);
    assert!(!disk_store.has_short_segment());
    drop(disk_store);
    fixture
        .disk
        .corrupt_file(&segment_file_name(0), |contents| {
            contents.truncate(32 << 10);
        });
    let (disk_store, _) = open_at_feature_level(&fixture, Level::NEWEST);
    assert!(disk_store.has_short_segment());
}

#[test]
fn startup_read_count_is_independent_of_segment_count_at_newest_level() {
    let count_startup_reads = |feature_level, shard_count: u64| {
        let fixture = DiskFixture::new();
        let disk_store = create_at_feature_level(&fixture, feature_level);
        store_shards(&disk_store, 0..shard_count);
        drop(disk_store);
        let (disk_store, startup_read_count) = open_at_feature_level(&fixture, feature_level);
        assert!(
            has_shards(&disk_store, (0..shard_count).step_by(7))
                && disk_store.status().shards == shard_count
        );
        startup_read_count
    };
    let [reads_with_few_segments, reads_with_many_segments] =
        [40, 600].map(|shard_count| count_startup_reads(Level::NEWEST, shard_count));
    assert!(
        reads_with_many_segments < 30 && reads_with_many_segments <= reads_with_few_segments + 10,
        "{reads_with_few_segments} reads for 20 segments, {reads_with_many_segments} for 300"
    );
    let [reads_with_few_segments, reads_with_many_segments] =
        [40, 600].map(|shard_count| count_startup_reads(OLD_RELEASE_LEVEL, shard_count));
    assert!(
        reads_with_many_segments >= reads_with_few_segments + 2 * 250,
        "{reads_with_few_segments} reads for 20 segments, {reads_with_many_segments} for 300"
    );
}

#[test]
fn no_segment_generation_is_missed_at_any_crash_point() {
    for writes_before_failure in 0..32 {
        let fixture = DiskFixture::new();
        let disk_store = create_at_feature_level(&fixture, Level::NEWEST);
        store_shards(&disk_store, 0..22);
        delete_shards(&disk_store, 2..22);
        drop(disk_store);
        let checkpointed_index_dir = fixture.dir.path().join("checkpoint");
        copy_dir(&fixture.index_dir(), &checkpointed_index_dir);
        damage_first_segment_header(&fixture);
        let (disk_store, _) = open_at_feature_level(&fixture, Level::NEWEST);
        fixture.wait_until_idle();
        fixture.disk.set_faults(Faults {
            writes_before_failure: Some(writes_before_failure),
            ..Faults::default()
        });
        // These shards are written to recycled segments.
        let stored_count = (100..140)
            .take_while(|number| store(&disk_store, *number, SHARD_BYTES) == Ok(()))
            .count() as u64;
        drop(disk_store);
        assert!(stored_count < 40);
        for seed in [0, 5] {
            let label = format!(
                "failure after {writes_before_failure} writes, {stored_count} shards, seed {seed}"
            );
            let mut restarted_fixture = DiskFixture {
                disk: fixture.disk.clone(),
                ..DiskFixture::new()
            };
            restarted_fixture.cut_power(seed, Some(&checkpointed_index_dir));
            let (disk_store, _) = open_at_feature_level(&restarted_fixture, Level::NEWEST);
            assert!(
                has_shards(&disk_store, (0..2).chain(100..100 + stored_count)),
                "{label}"
            );
            assert!(
                (2..22).all(|number| fetch_and_check(&disk_store, number, SHARD_BYTES)
                    == Err(ShardError::NotFound)),
                "{label}"
            );
            store_shards(&disk_store, 200..210);
            drop(disk_store);
            let (disk_store, _) = open_at_feature_level(&restarted_fixture, Level::NEWEST);
            assert!(
                has_shards(
                    &disk_store,
                    (0..2).chain(100..100 + stored_count).chain(200..210)
                ),
                "{label}, after reopening"
            );
        }
    }
}

/// Opens the fjall journal of the index.
fn open_index_journal(index_dir: &Path) -> File {
    let journal_path = list_files(index_dir)
        .into_iter()
        .find(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    File::options()
        .write(true)
        .open(journal_path.expect("the index must have a journal file"))
        .unwrap()
}

#[test]
fn partial_checkpoint_is_ignored() {
    let fixture = DiskFixture::new();
    let disk_store = create_at_feature_level(&fixture, Level::NEWEST);
    store_shards(&disk_store, 0..40);
    delete_shards(&disk_store, 10..20);
    drop(disk_store);
    let index_dir = fixture.index_dir();
    let journal_bytes_before = open_index_journal(&index_dir).metadata().unwrap().len();
    let (disk_store, _) = open_at_feature_level(&fixture, Level::NEWEST);
    store_shards(&disk_store, 40..60);
    delete_shards(&disk_store, 20..30);
    drop(disk_store);
    let journal_bytes_after = open_index_journal(&index_dir).metadata().unwrap().len();
    assert!(
        journal_bytes_after > journal_bytes_before + 1000,
        "the index journal grew only from {journal_bytes_before} to {journal_bytes_after} bytes"
    );
    damage_first_segment_header(&fixture);
    for kept_twelfths in 0..=12 {
        let kept_journal_bytes = journal_bytes_before
            + (journal_bytes_after - journal_bytes_before) * kept_twelfths / 12;
        let mut restarted_fixture = DiskFixture {
            disk: fixture.disk.clone(),
            ..DiskFixture::new()
        };
        restarted_fixture.cut_power(0, Some(&index_dir));
        open_index_journal(&restarted_fixture.index_dir())
            .set_len(kept_journal_bytes)
            .unwrap();
        let (disk_store, _) = open_at_feature_level(&restarted_fixture, Level::NEWEST);
        assert!(
            has_shards(&disk_store, (0..10).chain(30..60)),
            "journal truncated to {kept_journal_bytes} bytes; the checkpoint spans bytes {journal_bytes_before} to {journal_bytes_after}"
        );
        let deletions_survived = (10..30).all(|number| {
            fetch_and_check(&disk_store, number, SHARD_BYTES) == Err(ShardError::NotFound)
        });
        assert!(
            deletions_survived && disk_store.status().shards == 40,
            "journal truncated to {kept_journal_bytes} bytes; the checkpoint spans bytes {journal_bytes_before} to {journal_bytes_after}"
        );
    }
}

/// Reads the encoded checkpoint from the index's `meta` keyspace, and the encoded summaries of the
/// first `segment_count` segments.
fn read_checkpoint(index_dir: &Path, segment_count: u32) -> (Vec<u8>, Vec<Option<Vec<u8>>>) {
    let database = Database::builder(index_dir).open().unwrap();
    let meta_keyspace = database
        .keyspace("meta", KeyspaceCreateOptions::default)
        .unwrap();
    let read_value = |key: &[u8]| meta_keyspace.get(key).unwrap().map(|value| value.to_vec());
    let segment_summaries = (0..segment_count).map(|segment_number| {
        read_value(&[&b"segment"[..], &segment_number.to_be_bytes()].concat())
    });
    (
        read_value(b"checkpoint").unwrap(),
        segment_summaries.collect(),
    )
}

#[test]
fn index_stays_compatible_with_old_release_until_feature_level_is_raised() {
    let fixture = DiskFixture::new();
    let disk_store = create_at_feature_level(&fixture, OLD_RELEASE_LEVEL);
    store_shards(&disk_store, 0..60);
    drop(disk_store);
    let (disk_store, _) = open_at_feature_level(&fixture, OLD_RELEASE_LEVEL);
    delete_shards(&disk_store, 20..30);
    store_shards(&disk_store, 60..64);
    // Wait until the store has preallocated the next segment, so that the checkpoint includes it.
    fixture.wait_until_idle();
    drop(disk_store);
    // The old release expects each segment's summary in format version 1. That format starts with a
    // version byte, followed by the `order` field of the segment's header.
    let (checkpoint, segment_summaries) = read_checkpoint(&fixture.index_dir(), 30);
    assert_eq!(checkpoint[0], 1);
    for (segment_number, summary) in (0..).zip(segment_summaries) {
        let summary = summary.unwrap_or_else(|| panic!("no summary of segment {segment_number}"));
        let mut header_order = 0;
        fixture
            .disk
            .corrupt_file(&segment_file_name(segment_number), |contents| {
                header_order = SegmentHeader::from_bytes(contents).unwrap().order;
            });
        assert_eq!(
            (summary[0], &summary[1..9]),
            (1, &header_order.to_le_bytes()[..]),
            "segment {segment_number}"
        );
    }
    assert!(
        !fixture
            .disk
            .file_names()
            .iter()
            .any(|name| name == GENERATION_JOURNAL_FILE)
    );
    // Simulate the old release's checkpoint, which is shorter and stored in only one keyspace.
    {
        let database = Database::builder(fixture.index_dir()).open().unwrap();
        let open_keyspace = |name| {
            database
                .keyspace(name, KeyspaceCreateOptions::default)
                .unwrap()
        };
        open_keyspace("rows").remove("checkpoint").unwrap();
        open_keyspace("meta")
            .insert("checkpoint", &checkpoint[..29])
            .unwrap();
        database.persist(PersistMode::SyncAll).unwrap();
    }
    let present_shard_numbers = || (0..20).chain(30..64);
    let (disk_store, startup_read_count) = open_at_feature_level(&fixture, Level::NEWEST);
    assert!(
        startup_read_count > 60 && has_shards(&disk_store, present_shard_numbers()),
        "{startup_read_count} reads"
    );
    fixture.wait_until_idle();
    drop(disk_store);
    assert_eq!(
        read_checkpoint(&fixture.index_dir(), 0).0[0],
        2,
        "the checkpoint must have version 2, which makes the old release rebuild the index"
    );
    let (disk_store, startup_read_count) = open_at_feature_level(&fixture, Level::NEWEST);
    assert!(
        startup_read_count < 30
            && has_shards(&disk_store, present_shard_numbers())
            && disk_store.status().shards == 54,
        "{startup_read_count} reads"
    );
}

#[test]
fn all_headers_are_read_without_intact_generation_journal() {
    for journal_state in [
        "missing",
        "damaged",
        "older than the checkpoint",
        "wrapped around",
    ] {
        let fixture = DiskFixture::new();
        let disk_store = create_at_feature_level(&fixture, Level::NEWEST);
        store_shards(&disk_store, 0..40);
        drop(disk_store);
        let mut old_generation_journal = Vec::new();
        fixture
            .disk
            .corrupt_file(GENERATION_JOURNAL_FILE, |contents| {
                old_generation_journal.clone_from(contents);
            });
        let checkpointed_index_dir = fixture.dir.path().join("checkpoint");
        copy_dir(&fixture.index_dir(), &checkpointed_index_dir);
        let (disk_store, startup_read_count) = open_at_feature_level(&fixture, Level::NEWEST);
        assert!(startup_read_count < 30, "{startup_read_count} reads");
        store_shards(&disk_store, 40..80);
        drop(disk_store);
        let mut restarted_fixture = DiskFixture {
            disk: fixture.disk.clone(),
            ..DiskFixture::new()
        };
        let index_dir = if journal_state == "wrapped around" {
            checkpointed_index_dir
        } else {
            fixture.index_dir()
        };
        restarted_fixture.cut_power(0, Some(&index_dir));
        restarted_fixture.disk.corrupt_file(
            GENERATION_JOURNAL_FILE,
            |contents| match journal_state {
                "missing" => contents.clear(),
                "damaged" => contents.iter_mut().for_each(|byte| *byte ^= 0xff),
                "older than the checkpoint" => *contents = old_generation_journal,
                // The generation journal is a ring buffer. Simulate one that has wrapped around
                // since the checkpoint, by erasing its oldest entries.
                _ => contents
                    .chunks_mut(64 << 10)
                    .for_each(|ring_copy| ring_copy[..30 * 64].fill(0)),
            },
        );
        let (disk_store, startup_read_count) =
            open_at_feature_level(&restarted_fixture, Level::NEWEST);
        assert!(
            startup_read_count > 80 && has_shards(&disk_store, 0..80),
            "{journal_state}: {startup_read_count} reads"
        );
        drop(disk_store);
        let (disk_store, startup_read_count) =
            open_at_feature_level(&restarted_fixture, Level::NEWEST);
        assert!(
            startup_read_count < 30 && has_shards(&disk_store, 0..80),
            "{journal_state}, after reopening: {startup_read_count} reads"
        );
    }
}

#[test]
fn damaged_checkpointed_header_is_rewritten() {
    let mut fixture = DiskFixture::new();
    let disk_store = create_at_feature_level(&fixture, Level::NEWEST);
    store_shards(&disk_store, 0..4);
    damage_first_segment_header(&fixture);
    let is_header_valid = || {
        let mut header = None;
        fixture
            .disk
            .corrupt_file(&segment_file_name(0), |contents| {
                header = SegmentHeader::from_bytes(contents);
            });
        header.is_some()
    };
    for _ in 0..600 {
        if is_header_valid() {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    drop(disk_store);
    fixture.cut_power(0, None);
    assert!(
        has_shards(&open_at_feature_level(&fixture, Level::NEWEST).0, 0..4),
        "the rewritten header must allow recovery without an index"
    );
}

#[test]
fn disk_too_full_for_generation_journal_is_still_served() {
    let fixture = DiskFixture::new();
    let disk_store = create_at_feature_level(&fixture, OLD_RELEASE_LEVEL);
    store_shards(&disk_store, 0..20);
    fixture.wait_until_idle();
    // Leave just enough space for checkpoints.
    let used_bytes: u64 = {
        let mut used_bytes = 0;
        for file_name in fixture.disk.file_names() {
            fixture
                .disk
                .corrupt_file(&file_name, |contents| used_bytes += contents.len() as u64);
        }
        used_bytes
    };
    let capacity_bytes = Some(used_bytes + u64::from(SEGMENT_BYTES));
    fixture.disk.set_faults(Faults {
        capacity_bytes,
        ..Faults::default()
    });
    disk_store.set_feature_level(Level::NEWEST);
    delete_shards(&disk_store, 0..10);
    drop(disk_store);
    assert!(
        !fixture
            .disk
            .file_names()
            .iter()
            .any(|name| name == GENERATION_JOURNAL_FILE)
    );
    let (disk_store, _) = open_at_feature_level(&fixture, Level::NEWEST);
    assert!(has_shards(&disk_store, 10..20) && !disk_store.is_poisoned());
    fixture.disk.set_faults(Faults::default());
    assert_eq!(store(&disk_store, 100, SMALL_SHARD_BYTES), Ok(()));
    drop(disk_store);
    assert!(
        fixture
            .disk
            .file_names()
            .iter()
            .any(|name| name == GENERATION_JOURNAL_FILE)
    );
}

/// Writes `segment_count` segment files with one shard each, as if the store had filled them in
/// sequence.
fn write_segment_files(dir: &Path, segment_count: u32) {
    let superblock = read_superblock_from_dir(dir).unwrap().unwrap();
    for segment_number in 0..segment_count {
        let creation_order = u64::from(segment_number) + 1;
        let header = SegmentHeader {
            generation_id: creation_order << 20,
            order: creation_order,
            min_sequence: creation_order,
            format_id: superblock.format_id,
            segment_bytes: superblock.segment_bytes,
            number: segment_number,
        };
        let mut segment_contents =
            vec![0; FIRST_RECORD_OFFSET as usize + record_bytes(SMALL_SHARD_BYTES)];
        let (header_blocks, record) = segment_contents.split_at_mut(FIRST_RECORD_OFFSET as usize);
        header_blocks
            .chunks_mut(4096)
            .for_each(|header_block| header_block[..64].copy_from_slice(&header.to_bytes()));
        encode_record(
            record,
            u64::from(segment_number),
            SMALL_SHARD_BYTES,
            DISK_ID,
        );
        let record_bytes = record.len() as u32;
        let stamp = RecordStamp {
            segment_generation: header.generation_id,
            sequence_number: creation_order,
            record_bytes,
            offset: FIRST_RECORD_OFFSET,
        };
        assert!(stamp.write(crc64, record));
        std::fs::write(
            dir.join(segment_file_name(segment_number)),
            segment_contents,
        )
        .unwrap();
    }
}

#[test]
#[ignore = "benchmark: startup time with 20,000 segments, with and without an index"]
fn measure_startup_time() {
    let dir = tempfile::tempdir().unwrap();
    let open_disk = || RealDisk::open(dir.path()).unwrap();
    let segment_count = 20_000;
    let disk_settings = test_disk_settings(64 << 20, 2 * u64::from(segment_count));
    drop(create_disk_store(open_disk(), disk_settings).unwrap());
    let delete_index = || std::fs::remove_dir_all(open_disk().index_dir()).unwrap();
    delete_index();
    write_segment_files(dir.path(), segment_count);
    println!(
        "| start with {segment_count} segments | served after | index complete after | closed in \
         |\n|---|---:|---:|---:|"
    );
    let measure_startup = |label: &str, feature_level: Level, foreground_segments_max: usize| {
        let open_started_at = Instant::now();
        let disk_store =
            open_with_backfill(open_disk(), disk_settings, foreground_segments_max).unwrap();
        let time_to_serve = open_started_at.elapsed();
        while disk_store.rebuild_progress().is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let time_to_full_index = open_started_at.elapsed();
        disk_store.set_feature_level(feature_level);
        assert_eq!(
            disk_store.status().shards,
            u64::from(segment_count),
            "{label}"
        );
        // Wait until the store has finished pre-zeroing segments.
        std::thread::sleep(Duration::from_millis(500));
        let close_started_at = Instant::now();
        drop(disk_store);
        println!(
            "| {label} | {time_to_serve:.1?} | {time_to_full_index:.1?} | {:.1?} |",
            close_started_at.elapsed()
        );
    };
    measure_startup(
        "no index, full scan before serving",
        OLD_RELEASE_LEVEL,
        usize::MAX,
    );
    delete_index();
    measure_startup(
        "no index, serving during the scan",
        OLD_RELEASE_LEVEL,
        FOREGROUND_SEGMENTS_MAX,
    );
    measure_startup("level 2", OLD_RELEASE_LEVEL, FOREGROUND_SEGMENTS_MAX);
    // This startup still reads the index written at the previous feature level.
    measure_startup(
        "level 3, for the first time",
        Level::NEWEST,
        FOREGROUND_SEGMENTS_MAX,
    );
    measure_startup("level 3", Level::NEWEST, FOREGROUND_SEGMENTS_MAX);
}
