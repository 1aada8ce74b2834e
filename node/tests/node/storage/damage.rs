//! Bytes that are not what was written: each is found, and costs no other shard.

use super::{SEGMENT, SMALL};
use crate::support::{
    Bench, TestTarget, copy_folder, create, delete, fetch, fetch_range, key, open, settings, store, verify,
};
use std::time::Duration;
use tenfour_node::disk::Faults;
use tenfour_node::store::{FIRST_RECORD, ShardKey, file_name};
use tenfour_types::StripeId;
use tenfour_types::limits::CRC_BLOCK_BYTES;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

#[test]
fn a_flipped_bit_anywhere_in_a_record_is_damage_and_costs_that_record_only() {
    let bytes = 40_000 / 64 * 64;
    let length = record_bytes(bytes);
    let offsets = [0, 9, 17, 25, 57, 64, 65, 90, 110, 120, 128, 140, 300, 5000, 30_000];
    for rebuild in [false, true] {
        for offset in offsets {
            let mut bench = Bench::new();
            let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
            for number in 0..3 {
                assert_eq!(store(&target, number, bytes), Ok(()));
            }
            let at = FIRST_RECORD as usize + length + offset;
            bench.disk.damage(&file_name(0), |contents| contents[at] ^= 4);
            let (target, lost) = if rebuild {
                drop(target);
                bench.cut_power(0, None);
                // Past the torn tail's rule a record of the last segment that does not verify was never there.
                (open(bench.disk.clone(), settings(SEGMENT, 4)).unwrap(), ShardError::NotFound)
            } else {
                (target, ShardError::Damaged)
            };
            assert_eq!(fetch(&target, 1, bytes), Err(lost), "offset {offset}");
            assert_eq!(verify(&target, 1, bytes), Err(lost), "offset {offset}");
            assert_eq!(
                (fetch(&target, 0, bytes), fetch(&target, 2, bytes)),
                (Ok(()), Ok(())),
                "offset {offset}"
            );
            // A repaired copy is stored, not taken for one that is there.
            assert_eq!(store(&target, 1, bytes), Ok(()));
            assert_eq!(fetch(&target, 1, bytes), Ok(()));
            assert_eq!(target.status().shards, 3);
        }
    }
}

#[test]
fn record_erased_as_torn_is_reported_to_repair() {
    let (mut bench, bytes) = (Bench::new(), 40_000 / 64 * 64);
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    (0..3).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
    let in_payload = FIRST_RECORD as usize + record_bytes(bytes) + 30_000;
    bench.disk.damage(&file_name(0), |contents| contents[in_payload] ^= 4);
    drop(target);
    bench.cut_power(0, None);
    let target = open(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(target.damaged(), [key(1, bytes)]);
    assert_eq!(store(&target, 1, bytes), Ok(()));
    assert_eq!(target.damaged(), []);
}

#[test]
fn a_torn_copy_never_takes_the_place_of_the_good_one_before_it() {
    let (mut bench, bytes) = (Bench::new(), 40_000 / 64 * 64);
    let target = create(bench.disk.clone(), settings(SEGMENT, 8)).unwrap();
    assert_eq!(store(&target, 1, bytes), Ok(()));
    // Another copy, as of a shard that is moved or rebuilt; whole ones lie behind it.
    target.miss(key(1, bytes));
    assert_eq!((store(&target, 1, bytes), store(&target, 2, SMALL)), (Ok(()), Ok(())));
    drop(target);
    let torn = FIRST_RECORD as usize + record_bytes(bytes) + 4096;
    bench.disk.damage(&file_name(0), |contents| contents[torn..torn + 4096].fill(0));
    // The second time the torn copy lies in a segment whose payloads are not looked at any more.
    for _ in 0..2 {
        bench.cut_power(0, None);
        let target = open(bench.disk.clone(), settings(SEGMENT, 8)).unwrap();
        assert_eq!((fetch(&target, 1, bytes), fetch(&target, 2, SMALL)), (Ok(()), Ok(())));
        (10..80).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    }
}

#[test]
fn what_cannot_be_read_at_a_start_is_neither_erased_nor_written_over() {
    let bytes = 40_000 / 64 * 64;
    let length = record_bytes(bytes);
    // In the payload of the second record, and in the head of the last one.
    for (bad, hit, marked) in [(length + 8192, 1, vec![key(1, bytes)]), (2 * length, 2, vec![])] {
        let mut bench = Bench::new();
        let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
        (0..3).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
        drop(target);
        bench.cut_power(0, None);
        let unreadable_at = Some(u64::from(FIRST_RECORD) + bad as u64);
        bench.disk.set_faults(Faults { unreadable_at, ..Faults::default() });
        let target = open(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
        assert_eq!(target.damaged(), marked);
        assert!(fetch(&target, hit, bytes).is_err());
        assert_eq!(store(&target, 3, bytes), Ok(()));
        drop(target);
        bench.cut_power(0, None);
        let target = open(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
        (0..4)
            .for_each(|number| assert_eq!(fetch(&target, number, bytes), Ok(()), "{number}, {hit} was hit"));
    }
}

#[test]
fn only_the_blocks_asked_for_decide() {
    let bytes = 100_032;
    let bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, bytes), Ok(()));
    bench.disk.damage(&file_name(0), |contents| contents[FIRST_RECORD as usize + 50_000] ^= 1);
    let block = CRC_BLOCK_BYTES as u32;
    assert!(fetch_range(&target, key(1, bytes), 0, block).is_ok());
    assert_eq!(fetch_range(&target, key(1, bytes), 3 * block, block), Err(ShardError::Damaged));
    assert!(fetch_range(&target, key(1, bytes), 4 * block, block).is_ok());
}

#[test]
fn stale_and_misdirected_records_are_recognised() {
    let bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    // A write that the disk acknowledged and never did: the space still holds zeroes.
    bench.settle();
    bench.disk.set_faults(Faults { lose_write_after: Some(0), ..Faults::default() });
    assert_eq!(store(&target, 3, SMALL), Ok(()));
    assert_eq!(fetch(&target, 3, SMALL), Err(ShardError::Damaged));
    // A whole good record, in the wrong place.
    let (from, length) = (FIRST_RECORD as usize, record_bytes(SMALL));
    bench.disk.damage(&file_name(0), |contents| contents.copy_within(from..from + length, from + length));
    assert_eq!(fetch(&target, 2, SMALL), Err(ShardError::Damaged));
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
}

#[test]
fn a_block_that_went_astray_costs_the_record_that_it_hit_and_none_behind_it() {
    let mut bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    drop(target);
    // The head of the ninth record, with a higher number than those behind the place where it lies now.
    let (from, length) = (FIRST_RECORD as usize, record_bytes(SMALL));
    let (astray, hit) = (from + 8 * length, from + 2 * length);
    bench.disk.damage(&file_name(0), |contents| contents.copy_within(astray..astray + 4096, hit));
    bench.cut_power(0, None);
    let target = open(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    let lost: Vec<_> = (0..10).filter(|number| fetch(&target, *number, SMALL) != Ok(())).collect();
    assert_eq!(lost, [2]);
}

#[test]
fn a_read_error_is_that_reads_answer_and_nothing_more() {
    let bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    bench.disk.set_faults(Faults { fail_reads: true, ..Faults::default() });
    assert_eq!(fetch(&target, 1, SMALL), Err(ShardError::Disk));
    assert_eq!(verify(&target, 1, SMALL), Err(ShardError::Disk));
    bench.disk.set_faults(Faults::default());
    assert_eq!(fetch(&target, 1, SMALL), Ok(()));
    assert!(target.status().healthy);
}

#[test]
fn a_damaged_segment_header_loses_no_other_segment() {
    let mut bench = Bench::new();
    let wanted = settings(SEGMENT, 8);
    let target = create(bench.disk.clone(), wanted).unwrap();
    for number in 0..150 {
        assert_eq!(store(&target, number, SMALL), Ok(()));
    }
    drop(target);
    bench.disk.damage(&file_name(0), |contents| contents[..4096].fill(0));
    bench.cut_power(0, None);
    let target = open(bench.disk.clone(), wanted).unwrap();
    assert!(
        (0..150).all(|number| fetch(&target, number, SMALL) == Ok(())),
        "the second copy of the header serves"
    );
    drop(target);
    bench.disk.damage(&file_name(0), |contents| contents[..8192].fill(0));
    bench.cut_power(0, None);
    let target = open(bench.disk.clone(), wanted).unwrap();
    let lost = (0..150).filter(|number| fetch(&target, *number, SMALL) != Ok(())).count();
    assert_eq!(lost as u32, (SEGMENT - FIRST_RECORD) / record_bytes(SMALL) as u32);
    assert!(bench.disk.names().iter().any(|name| name.starts_with("damaged-")), "set aside, not removed");
    assert_eq!(store(&target, 0, SMALL), Ok(()));
    assert_eq!(fetch(&target, 0, SMALL), Ok(()));
}

#[test]
fn a_lost_segment_that_was_appended_to_takes_no_other_with_it_however_often_the_target_is_opened() {
    let (mut bench, wanted) = (Bench::new(), settings(SEGMENT, 8));
    let target = create(bench.disk.clone(), wanted).unwrap();
    let in_one = u64::from(SEGMENT - FIRST_RECORD) / record_bytes(SMALL) as u64;
    (0..in_one + 5).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    // The segment after it is made ahead.
    while !bench.disk.names().contains(&file_name(2)) {
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(target);
    let checkpoint = bench.folder.path().join("checkpoint");
    copy_folder(&bench.index_folder(), &checkpoint);
    bench.disk.damage(&file_name(1), |contents| contents[..8192].fill(0));
    for time in 0..3 {
        let target = open(bench.disk.clone(), wanted).unwrap();
        assert_eq!(target.status().shards, in_one, "opened {time} times before");
        assert!((0..in_one).all(|number| fetch(&target, number, SMALL) == Ok(())));
    }
    let target = open(bench.disk.clone(), wanted).unwrap();
    assert_eq!(store(&target, 1000, SMALL), Ok(()));
    drop(target);
    // As if it had crashed before there was another checkpoint.
    bench.cut_power(0, Some(&checkpoint));
    let target = open(bench.disk.clone(), wanted).unwrap();
    assert!((0..in_one).chain([1000]).all(|number| fetch(&target, number, SMALL) == Ok(())));
}

#[test]
fn a_segment_whose_headers_cannot_be_read_is_set_aside_and_a_disk_with_many_is_not_opened() {
    let (bench, bytes, wanted) = (Bench::new(), 40_000 / 64 * 64, settings(SEGMENT, 40));
    let target = create(bench.disk.clone(), wanted).unwrap();
    (0..60).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
    drop(target);
    let open_failing = |segments, reads| {
        bench.disk.set_faults(Faults { fail_segment_reads: (segments, reads), ..Faults::default() });
        let opened = open(bench.disk.clone(), wanted);
        bench.disk.set_faults(Faults::default());
        opened
    };
    let lost = |target: &TestTarget| (0..60).filter(|number| fetch(target, *number, bytes) != Ok(())).count();
    let set_aside = || bench.disk.names().iter().filter(|name| name.starts_with("damaged-")).count();
    for too_many in [9, u32::MAX] {
        let error = open_failing(too_many, u32::MAX).err().unwrap();
        assert!(error.is_loss(), "out of service, and its shards are rebuilt: {error}");
    }
    // Both copies, once.
    let target = open_failing(1, 2).unwrap();
    assert_eq!((lost(&target), set_aside()), (0, 0), "a fault that passed");
    drop(target);
    let in_one = (SEGMENT - FIRST_RECORD) as usize / record_bytes(bytes);
    let target = open_failing(1, u32::MAX).unwrap();
    assert_eq!((lost(&target), set_aside()), (in_one, 1));
    // Another segment gets its number, and the same happens to that one.
    (60..120).for_each(|number| assert_eq!(store(&target, number, bytes), Ok(())));
    drop(target);
    assert!(bench.disk.names().contains(&file_name(0)));
    drop(open_failing(1, u32::MAX).unwrap());
    assert_eq!(set_aside(), 2, "nothing is written over");
}

#[test]
fn a_copy_that_cannot_be_read_is_to_be_made_anew_and_a_disk_with_many_is_given_up() {
    let bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    (0..10).for_each(|number| assert_eq!(store(&target, number, SMALL), Ok(())));
    bench.disk.set_faults(Faults { fail_reads: true, ..Faults::default() });
    assert!((0..20).all(|_| verify(&target, 0, SMALL) == Err(ShardError::Disk)));
    assert_eq!(fetch(&target, 1, SMALL), Err(ShardError::Disk));
    let mut marked = target.damaged();
    marked.sort_unstable();
    assert_eq!(marked, [key(0, SMALL), key(1, SMALL)]);
    assert!(!target.is_poisoned(), "one bad place is not a bad disk");

    // A disk that got better: nothing has to be done. One that did not: the shard is stored again, elsewhere.
    bench.disk.set_faults(Faults::default());
    assert_eq!(verify(&target, 0, SMALL), Ok(()));
    assert_eq!(target.damaged(), [key(1, SMALL)]);
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!((target.damaged(), target.status().shards), (Vec::new(), 10));

    bench.disk.set_faults(Faults { fail_reads: true, ..Faults::default() });
    assert!((0..8).all(|number| verify(&target, number, SMALL) == Err(ShardError::Disk)));
    assert_eq!(verify(&target, 8, SMALL), Err(ShardError::Disk));
    assert!(target.is_poisoned(), "nine different places");
    assert_eq!(target.poison_reason(), Some("reading shards: too many of them cannot be read"));
}

#[test]
fn a_shard_that_is_gone_or_that_no_stripe_names_is_marked_and_set_aside() {
    let bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    let (here, gone) = (key(1, SMALL), key(2, SMALL));
    assert_eq!(target.lacking(vec![here, gone]), Ok(vec![gone]));
    target.miss(gone);
    assert_eq!(target.damaged(), [gone]);
    assert_eq!(store(&target, 2, SMALL), Ok(()));
    assert_eq!((target.damaged(), target.lacking(vec![gone])), (Vec::new(), Ok(Vec::new())));

    bench.disk.damage(&file_name(0), |contents| contents[FIRST_RECORD as usize + 200] ^= 1);
    assert_eq!(verify(&target, 1, SMALL), Err(ShardError::Damaged));
    assert_eq!(target.damaged(), [here]);
    target.set_aside(&here);
    assert_eq!(target.damaged(), []);
    assert_eq!(store(&target, 1, SMALL), Ok(()), "it is still no repetition");
    assert_eq!(verify(&target, 1, SMALL), Ok(()));
}

#[test]
fn where_not_all_damaged_copies_can_be_remembered_none_is_taken_for_good() {
    let bench = Bench::new();
    let target = create(bench.disk.clone(), settings(SEGMENT, 4)).unwrap();
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    for counter in 1000..1000 + (64 << 10) {
        let here = key(1, SMALL);
        target.miss(ShardKey { stripe: StripeId { counter, ..here.stripe }, ..here });
    }
    bench.disk.damage(&file_name(0), |contents| contents[FIRST_RECORD as usize + 200] ^= 1);
    assert_eq!(verify(&target, 1, SMALL), Err(ShardError::Damaged));
    assert_eq!(store(&target, 1, SMALL), Ok(()));
    assert_eq!(verify(&target, 1, SMALL), Ok(()), "what is rebuilt is stored");
}

#[test]
fn what_a_lost_segment_held_is_listed_until_it_is_buried() {
    let mut bench = Bench::new();
    let wanted = settings(SEGMENT, 8);
    let target = create(bench.disk.clone(), wanted).unwrap();
    for number in 0..60 {
        assert_eq!(store(&target, number, SMALL), Ok(()));
    }
    drop(target);
    bench.disk.damage(&file_name(0), |contents| contents[..8192].fill(0));
    let index = bench.index_folder();
    bench.cut_power(0, Some(&index));
    let target = open(bench.disk.clone(), wanted).unwrap();
    assert_eq!(target.copies(None, 100).unwrap().copies.len(), 60);
    assert_eq!(target.lacking(vec![key(0, SMALL)]), Ok(vec![key(0, SMALL)]), "scrub finds it missing");
    assert_eq!(delete(&target, (0..60).map(|number| key(number, SMALL)).collect()), Ok(()));
    assert_eq!(target.copies(None, 100).unwrap().copies, []);
}
