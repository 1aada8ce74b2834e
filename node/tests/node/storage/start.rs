//! Tests which segment headers are read at startup: all of them, or only those newer than the last
//! checkpoint. No needed header may be skipped.

use super::SMALL;
use crate::damaged::files;
use crate::support::{
    Fixture, TARGET, TestTarget, copy_dir, create, delete, fetch, key, open, open_early, settings,
    start_store, store, wait, write_record,
};
use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};
use tenfour_erasure::crc64;
use tenfour_node::disk::{Disk, Faults, RealDisk};
use tenfour_node::store::{FIRST_RECORD, SegmentHeader, TargetSettings, file_name, superblock_of};
use tenfour_types::Level;
use tenfour_types::record::{Stamp, record_bytes};
use tenfour_types::shard_service::ShardError;

/// The feature level of release d270f17, which reads all headers at every start.
const RELEASED_LEVEL: Level = Level(2);
const SEGMENT: u32 = 64 << 10;
/// Two shards of this size fill a segment.
const SHARD_BYTES: usize = 20_032;
/// Number of segments that a node reads before it serves a disk.
const FOREGROUND_SEGMENTS: usize = 64;
/// File name of the generation journal.
const JOURNAL_FILE: &str = "lives";

const SETTINGS: fn() -> TargetSettings = || settings(SEGMENT, 1000);

/// Creates a disk and reopens it, which trims the index's journal file to its contents.
fn create_at(fixture: &Fixture, level: Level) -> TestTarget {
    drop(create(fixture.disk.clone(), SETTINGS()).unwrap());
    open_at(fixture, level).0
}

/// Opens the disk and sets its feature level. Also returns the number of reads that opening took.
fn open_at(fixture: &Fixture, level: Level) -> (TestTarget, u64) {
    let before = fixture.disk.reads();
    let target = open(fixture.disk.clone(), SETTINGS()).unwrap();
    let reads = fixture.disk.reads() - before;
    target.set_level(level);
    (target, reads)
}

fn put(target: &TestTarget, numbers: impl Iterator<Item = u64>) {
    let responses: Vec<_> = numbers
        .map(|number| start_store(target, number, SHARD_BYTES))
        .collect();
    assert!(responses.iter().all(|response| wait(response) == Ok(())));
}

fn remove(target: &TestTarget, numbers: impl Iterator<Item = u64>) {
    assert_eq!(
        delete(
            target,
            numbers.map(|number| key(number, SHARD_BYTES)).collect()
        ),
        Ok(())
    );
}

/// Damages the header of the first segment, which holds shards 0 and 1. A startup that reads this
/// header loses them.
fn damage_first_header(fixture: &Fixture) {
    fixture
        .disk
        .damage(&file_name(0), |contents| contents[..8192].fill(0xff));
}

fn has_shards(target: &TestTarget, numbers: impl IntoIterator<Item = u64>) -> bool {
    numbers
        .into_iter()
        .all(|number| fetch(target, number, SHARD_BYTES) == Ok(()))
}

#[test]
fn start_reads_are_independent_of_segment_count_at_newest_level() {
    let reads = |level, shards: u64| {
        let fixture = Fixture::new();
        let target = create_at(&fixture, level);
        put(&target, 0..shards);
        drop(target);
        let (target, reads) = open_at(&fixture, level);
        assert!(has_shards(&target, (0..shards).step_by(7)) && target.status().shards == shards);
        reads
    };
    let [few, many] = [40, 600].map(|shards| reads(Level::NEWEST, shards));
    assert!(
        many < 30 && many <= few + 10,
        "{few} reads for 20 segments, {many} for 300"
    );
    let [few, many] = [40, 600].map(|shards| reads(RELEASED_LEVEL, shards));
    assert!(
        many >= few + 2 * 250,
        "{few} reads for 20 segments, {many} for 300"
    );
}

#[test]
fn no_segment_generation_is_missed_at_any_crash_point() {
    for writes in 0..32 {
        let fixture = Fixture::new();
        let target = create_at(&fixture, Level::NEWEST);
        put(&target, 0..22);
        remove(&target, 2..22);
        drop(target);
        let checkpoint = fixture.dir.path().join("checkpoint");
        copy_dir(&fixture.index_dir(), &checkpoint);
        damage_first_header(&fixture);
        let (target, _) = open_at(&fixture, Level::NEWEST);
        fixture.wait_until_idle();
        fixture.disk.set_faults(Faults {
            fail_writes_after: Some(writes),
            ..Faults::default()
        });
        // These shards are written to recycled segments.
        let stored = (100..140)
            .take_while(|number| store(&target, *number, SHARD_BYTES) == Ok(()))
            .count() as u64;
        drop(target);
        assert!(stored < 40);
        for seed in [0, 5] {
            let what = format!("{writes} writes, {stored} shards, seed {seed}");
            let mut restarted = Fixture {
                disk: fixture.disk.clone(),
                ..Fixture::new()
            };
            restarted.cut_power(seed, Some(&checkpoint));
            let (target, _) = open_at(&restarted, Level::NEWEST);
            assert!(
                has_shards(&target, (0..2).chain(100..100 + stored)),
                "{what}"
            );
            assert!(
                (2..22)
                    .all(|number| fetch(&target, number, SHARD_BYTES) == Err(ShardError::NotFound)),
                "{what}"
            );
            put(&target, 200..210);
            drop(target);
            let (target, _) = open_at(&restarted, Level::NEWEST);
            assert!(
                has_shards(&target, (0..2).chain(100..100 + stored).chain(200..210)),
                "{what}, after reopening"
            );
        }
    }
}

/// Opens the fjall journal of the index.
fn journal(index: &Path) -> File {
    let journal_path = files(index)
        .into_iter()
        .find(|path| path.extension().is_some_and(|extension| extension == "jnl"));
    File::options()
        .write(true)
        .open(journal_path.expect("a journal"))
        .unwrap()
}

#[test]
fn partial_checkpoint_is_ignored() {
    let fixture = Fixture::new();
    let target = create_at(&fixture, Level::NEWEST);
    put(&target, 0..40);
    remove(&target, 10..20);
    drop(target);
    let index = fixture.index_dir();
    let before = journal(&index).metadata().unwrap().len();
    let (target, _) = open_at(&fixture, Level::NEWEST);
    put(&target, 40..60);
    remove(&target, 20..30);
    drop(target);
    let after = journal(&index).metadata().unwrap().len();
    assert!(after > before + 1000, "{before} to {after}");
    damage_first_header(&fixture);
    for part in 0..=12 {
        let length = before + (after - before) * part / 12;
        let mut restarted = Fixture {
            disk: fixture.disk.clone(),
            ..Fixture::new()
        };
        restarted.cut_power(0, Some(&index));
        journal(&restarted.index_dir()).set_len(length).unwrap();
        let (target, _) = open_at(&restarted, Level::NEWEST);
        assert!(
            has_shards(&target, (0..10).chain(30..60)),
            "{length} of {before} to {after}"
        );
        let are_deleted =
            (10..30).all(|number| fetch(&target, number, SHARD_BYTES) == Err(ShardError::NotFound));
        assert!(
            are_deleted && target.status().shards == 40,
            "{length} of {before} to {after}"
        );
    }
}

/// Reads the checkpoint and the segment summaries from the index's `meta` keyspace.
fn read_checkpoint(index: &Path, segments: u32) -> (Vec<u8>, Vec<Option<Vec<u8>>>) {
    let database = Database::builder(index).open().unwrap();
    let meta = database
        .keyspace("meta", KeyspaceCreateOptions::default)
        .unwrap();
    let get = |key: &[u8]| meta.get(key).unwrap().map(|value| value.to_vec());
    let summaries =
        (0..segments).map(|number| get(&[&b"segment"[..], &number.to_be_bytes()].concat()));
    (get(b"checkpoint").unwrap(), summaries.collect())
}

#[test]
fn index_stays_compatible_with_release_until_level_is_raised() {
    let fixture = Fixture::new();
    let target = create_at(&fixture, RELEASED_LEVEL);
    put(&target, 0..60);
    drop(target);
    let (target, _) = open_at(&fixture, RELEASED_LEVEL);
    remove(&target, 20..30);
    put(&target, 60..64);
    // Let the next segment be prepared, so that the checkpoint includes it.
    fixture.wait_until_idle();
    drop(target);
    // The release expects a version 1 summary of each segment, with the order number of the
    // segment's generation.
    let (checkpoint, summaries) = read_checkpoint(&fixture.index_dir(), 30);
    assert_eq!(checkpoint[0], 1);
    for (number, summary) in (0..).zip(summaries) {
        let (summary, mut order) = (
            summary.unwrap_or_else(|| panic!("no summary of segment {number}")),
            0,
        );
        fixture.disk.damage(&file_name(number), |contents| {
            order = SegmentHeader::from_bytes(contents).unwrap().order;
        });
        assert_eq!(
            (summary[0], &summary[1..9]),
            (1, &order.to_le_bytes()[..]),
            "{number}"
        );
    }
    assert!(!fixture.disk.names().iter().any(|name| name == JOURNAL_FILE));
    // Simulate the release's checkpoint, which is shorter and stored in only one keyspace.
    {
        let database = Database::builder(fixture.index_dir()).open().unwrap();
        let keyspace = |name| {
            database
                .keyspace(name, KeyspaceCreateOptions::default)
                .unwrap()
        };
        keyspace("rows").remove("checkpoint").unwrap();
        keyspace("meta")
            .insert("checkpoint", &checkpoint[..29])
            .unwrap();
        database.persist(PersistMode::SyncAll).unwrap();
    }
    let present = || (0..20).chain(30..64);
    let (target, reads) = open_at(&fixture, Level::NEWEST);
    assert!(
        reads > 60 && has_shards(&target, present()),
        "{reads} reads"
    );
    fixture.wait_until_idle();
    drop(target);
    assert_eq!(
        read_checkpoint(&fixture.index_dir(), 0).0[0],
        2,
        "the checkpoint must have version 2, which makes the release rebuild the index"
    );
    let (target, reads) = open_at(&fixture, Level::NEWEST);
    assert!(
        reads < 30 && has_shards(&target, present()) && target.status().shards == 54,
        "{reads} reads"
    );
}

#[test]
fn all_headers_are_read_without_intact_generation_journal() {
    for case in [
        "missing",
        "damaged",
        "older than the checkpoint",
        "overtaken",
    ] {
        let fixture = Fixture::new();
        let target = create_at(&fixture, Level::NEWEST);
        put(&target, 0..40);
        drop(target);
        let mut old = Vec::new();
        fixture
            .disk
            .damage(JOURNAL_FILE, |contents| old.clone_from(contents));
        let checkpoint = fixture.dir.path().join("checkpoint");
        copy_dir(&fixture.index_dir(), &checkpoint);
        let (target, reads) = open_at(&fixture, Level::NEWEST);
        assert!(reads < 30, "{reads} reads");
        put(&target, 40..80);
        drop(target);
        let mut restarted = Fixture {
            disk: fixture.disk.clone(),
            ..Fixture::new()
        };
        let index = if case == "overtaken" {
            checkpoint
        } else {
            fixture.index_dir()
        };
        restarted.cut_power(0, Some(&index));
        restarted.disk.damage(JOURNAL_FILE, |contents| match case {
            "missing" => contents.clear(),
            "damaged" => contents.iter_mut().for_each(|byte| *byte ^= 0xff),
            "older than the checkpoint" => *contents = old,
            // As if so many generations had started since that the ring buffer has wrapped.
            _ => contents
                .chunks_mut(64 << 10)
                .for_each(|copy| copy[..30 * 64].fill(0)),
        });
        let (target, reads) = open_at(&restarted, Level::NEWEST);
        assert!(
            reads > 80 && has_shards(&target, 0..80),
            "{case}: {reads} reads"
        );
        drop(target);
        let (target, reads) = open_at(&restarted, Level::NEWEST);
        assert!(
            reads < 30 && has_shards(&target, 0..80),
            "{case}, after reopening: {reads} reads"
        );
    }
}

#[test]
fn damaged_checkpointed_header_is_rewritten() {
    let mut fixture = Fixture::new();
    let target = create_at(&fixture, Level::NEWEST);
    put(&target, 0..4);
    damage_first_header(&fixture);
    let is_header_valid = || {
        let mut header = None;
        fixture.disk.damage(&file_name(0), |contents| {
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
    drop(target);
    fixture.cut_power(0, None);
    assert!(
        has_shards(&open_at(&fixture, Level::NEWEST).0, 0..4),
        "the rewritten header must allow recovery without an index"
    );
}

#[test]
fn full_disk_is_served_without_generation_journal() {
    let fixture = Fixture::new();
    let target = create_at(&fixture, RELEASED_LEVEL);
    put(&target, 0..20);
    fixture.wait_until_idle();
    // Leave just enough space for checkpoints.
    let used: u64 = {
        let mut used = 0;
        for name in fixture.disk.names() {
            fixture
                .disk
                .damage(&name, |contents| used += contents.len() as u64);
        }
        used
    };
    let space_bytes = Some(used + u64::from(SEGMENT));
    fixture.disk.set_faults(Faults {
        space_bytes,
        ..Faults::default()
    });
    target.set_level(Level::NEWEST);
    remove(&target, 0..10);
    drop(target);
    assert!(!fixture.disk.names().iter().any(|name| name == JOURNAL_FILE));
    let (target, _) = open_at(&fixture, Level::NEWEST);
    assert!(has_shards(&target, 10..20) && !target.is_poisoned());
    fixture.disk.set_faults(Faults::default());
    assert_eq!(store(&target, 100, SMALL), Ok(()));
    drop(target);
    assert!(fixture.disk.names().iter().any(|name| name == JOURNAL_FILE));
}

/// Creates `count` segments with one shard each, as if written in order.
fn make_segments(dir: &Path, count: u32) {
    let superblock = superblock_of(dir).unwrap().unwrap();
    for number in 0..count {
        let order = u64::from(number) + 1;
        let header = SegmentHeader {
            generation_id: order << 20,
            order,
            min_sequence: order,
            target_generation: superblock.generation,
            segment_bytes: superblock.segment_bytes,
            number,
        };
        let mut contents = vec![0; FIRST_RECORD as usize + record_bytes(SMALL)];
        let (headers, record) = contents.split_at_mut(FIRST_RECORD as usize);
        headers
            .chunks_mut(4096)
            .for_each(|copy| copy[..64].copy_from_slice(&header.to_bytes()));
        write_record(record, u64::from(number), SMALL, TARGET);
        let record_bytes = record.len() as u32;
        let stamp = Stamp {
            segment: header.generation_id,
            sequence: order,
            record_bytes,
            offset: FIRST_RECORD,
        };
        assert!(stamp.write(crc64, record));
        std::fs::write(dir.join(file_name(number)), contents).unwrap();
    }
}

#[test]
#[ignore = "benchmark: startup time with 20,000 segments, with and without an index"]
fn measure_start_time() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, count) = (|| RealDisk::open(dir.path()).unwrap(), 20_000);
    let config = settings(64 << 20, 2 * u64::from(count));
    drop(create(disk(), config).unwrap());
    let lose_index = || std::fs::remove_dir_all(disk().index_dir()).unwrap();
    lose_index();
    make_segments(dir.path(), count);
    println!(
        "| start with {count} segments | served after | index complete after | closed in \
         |\n|---|---:|---:|---:|"
    );
    let start = |what: &str, level: Level, read_first: usize| {
        let started = Instant::now();
        let target = open_early(disk(), config, read_first).unwrap();
        let time_to_serve = started.elapsed();
        while target.rebuild_progress().is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let time_to_full_index = started.elapsed();
        target.set_level(level);
        assert_eq!(target.status().shards, u64::from(count), "{what}");
        // Wait for zeroing ahead to finish.
        std::thread::sleep(Duration::from_millis(500));
        let started = Instant::now();
        drop(target);
        println!(
            "| {what} | {time_to_serve:.1?} | {time_to_full_index:.1?} | {:.1?} |",
            started.elapsed()
        );
    };
    start("no index, all read first", RELEASED_LEVEL, usize::MAX);
    lose_index();
    start(
        "no index, served meanwhile",
        RELEASED_LEVEL,
        FOREGROUND_SEGMENTS,
    );
    start("level 2", RELEASED_LEVEL, FOREGROUND_SEGMENTS);
    // This start reads the index written at the previous level.
    start(
        "level 3, for the first time",
        Level::NEWEST,
        FOREGROUND_SEGMENTS,
    );
    start("level 3", Level::NEWEST, FOREGROUND_SEGMENTS);
}
