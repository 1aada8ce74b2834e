//! Model test of a disk store against a map, with random stores, deletions, reopens, lost indexes
//! and power cuts. Acknowledged shards must be present, unacknowledged ones intact or absent, and
//! no others may appear.

use crate::damaged::{after_rebuild, files, flip, flush, retry_while_busy};
use crate::support::{
    Fixture, TestTarget, copy_dir, create, delete, fetch, key, open, open_early, settings,
    start_store, verify, wait,
};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::Duration;
use tenfour_node::disk::Faults;
use tenfour_node::store::file_name;
use tenfour_types::Level;
use tenfour_types::shard_service::ShardError;

const SEGMENT: u32 = 128 << 10;
const SEGMENTS: u64 = 40;
const NUMBERS: u64 = 24;

#[derive(Clone, Debug)]
enum Step {
    Store(Vec<u64>),
    Delete(Vec<u64>),
    /// A clean close and reopen, keeping or deleting the index.
    Reopen {
        index: bool,
    },
    /// Inverts 16 bytes of an index file, while the disk is closed or open.
    Flip {
        file: usize,
        offset: u64,
        open: bool,
    },
    /// A power cut with stores in flight. Each unflushed block may or may not survive.
    PowerCut {
        in_flight: Vec<u64>,
        seed: u64,
        stale_index: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ShardState {
    Present,
    Absent,
    /// Not acknowledged before the power cut.
    Either,
}

struct Model {
    fixture: Fixture,
    target: Option<TestTarget>,
    shards: BTreeMap<u64, ShardState>,
    old_index: Option<PathBuf>,
    copies: u32,
    level: Level,
    /// Number of segments read at startup before the disk serves requests.
    foreground_segments: usize,
}

fn length(path: &Path) -> u64 {
    path.metadata().unwrap().len()
}

fn bytes_of(number: u64) -> usize {
    [64, 3904, 20_032, 60_032][(number % 4) as usize]
}

impl Model {
    fn new(level: Level, foreground_segments: usize) -> Self {
        let fixture = Fixture::new();
        let target = create(fixture.disk.clone(), settings(SEGMENT, SEGMENTS)).unwrap();
        target.set_level(level);
        let shards = (0..NUMBERS)
            .map(|number| (number, ShardState::Absent))
            .collect();
        Self {
            fixture,
            target: Some(target),
            shards,
            old_index: None,
            copies: 0,
            level,
            foreground_segments,
        }
    }

    fn open_target(&self) -> Option<TestTarget> {
        let target = open_early(
            self.fixture.disk.clone(),
            settings(SEGMENT, SEGMENTS),
            self.foreground_segments,
        )
        .unwrap();
        target.set_level(self.level);
        Some(target)
    }

    fn target(&self) -> &TestTarget {
        self.target.as_ref().unwrap()
    }

    fn start(&self, numbers: &[u64]) -> Vec<(u64, Receiver<Result<(), ShardError>>)> {
        numbers
            .iter()
            .map(|number| {
                (
                    *number,
                    start_store(self.target(), *number, bytes_of(*number)),
                )
            })
            .collect()
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Store(numbers) => {
                for (number, response) in self.start(numbers) {
                    let response = wait(&response);
                    let retry = || wait(&start_store(self.target(), number, bytes_of(number)));
                    let stored = if response == Err(ShardError::Overloaded) {
                        retry_while_busy(retry)
                    } else {
                        response
                    };
                    assert_eq!(stored, Ok(()));
                    self.shards.insert(number, ShardState::Present);
                }
            }
            Step::Delete(numbers) => {
                let keys: Vec<_> = numbers
                    .iter()
                    .map(|number| key(*number, bytes_of(*number)))
                    .collect();
                assert_eq!(
                    retry_while_busy(|| delete(self.target(), keys.clone())),
                    Ok(())
                );
                self.shards
                    .extend(numbers.iter().map(|number| (*number, ShardState::Absent)));
            }
            Step::Reopen { index } => {
                self.target = None;
                if *index {
                    self.save_index_copy();
                } else {
                    std::fs::remove_dir_all(self.fixture.index_dir()).unwrap();
                }
                self.target = self.open_target();
            }
            Step::Flip { file, offset, open } => self.flip(*file, *offset, *open),
            Step::PowerCut {
                in_flight,
                seed,
                stale_index,
            } => self.power_cut(in_flight, *seed, *stale_index),
        }
    }

    fn flip(&mut self, file: usize, offset: u64, is_open: bool) {
        self.target = None;
        let dir = self.fixture.index_dir();
        // Fails if earlier damage has not been detected yet.
        let _ = flush(&dir, &["rows", "meta"]);
        let before = if is_open { self.open_target() } else { None };
        let files: Vec<_> = files(&dir)
            .into_iter()
            .filter(|path| length(path) > 0)
            .collect();
        let path = &files[file % files.len()];
        flip(path, offset % length(path));
        self.target = before.or_else(|| self.open_target());
    }

    fn save_index_copy(&mut self) {
        self.copies += 1;
        let copy = self
            .fixture
            .dir
            .path()
            .join(format!("copy-{}", self.copies));
        copy_dir(&self.fixture.index_dir(), &copy);
        self.old_index = Some(copy);
    }

    fn power_cut(&mut self, in_flight: &[u64], seed: u64, stale_index: bool) {
        self.fixture.disk.set_faults(Faults {
            flush_delay: Duration::from_micros(seed % 3 * 300),
            ..Faults::default()
        });
        let started = self.start(in_flight);
        std::thread::sleep(Duration::from_micros(seed % 7 * 100));
        for (number, response) in &started {
            let acknowledged = response.try_recv() == Ok(Ok(()));
            let state = self.shards.entry(*number).or_insert(ShardState::Absent);
            *state = match *state {
                _ if acknowledged => ShardState::Present,
                ShardState::Present => ShardState::Present,
                _ => ShardState::Either,
            };
        }
        let old_index = self.old_index.clone().filter(|_| stale_index);
        self.fixture.cut_power(seed, old_index.as_deref());
        self.target = None;
        self.target = self.open_target();
    }

    fn check(&mut self) {
        let mut present = 0;
        for (number, state) in &mut self.shards {
            let target = self.target.as_ref().unwrap();
            let bytes = bytes_of(*number);
            let result = after_rebuild(target, || fetch(target, *number, bytes));
            assert_eq!(
                after_rebuild(target, || verify(target, *number, bytes)),
                result
            );
            let expected = match (*state, result) {
                (ShardState::Present, _) | (ShardState::Either, Ok(())) => Ok(()),
                _ => Err(ShardError::NotFound),
            };
            assert_eq!(result, expected, "shard {number}, which is {state:?}");
            *state = if result.is_ok() {
                ShardState::Present
            } else {
                ShardState::Absent
            };
            present += u64::from(result.is_ok());
        }
        assert_eq!(self.target().status().shards, present);
        self.check_list();
    }
}

impl Model {
    /// Checks that paging through the index lists exactly the present shards.
    fn check_list(&self) {
        let mut listed = Vec::new();
        let mut after = None;
        loop {
            let page = after_rebuild(self.target(), || self.target().copies(after, 3)).unwrap();
            listed.extend(page.copies.iter().map(|copy| copy.key));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        let is_present = |(_, state): &(&u64, &ShardState)| matches!(state, ShardState::Present);
        let present = self
            .shards
            .iter()
            .filter(is_present)
            .map(|(number, _)| key(*number, bytes_of(*number)));
        let mut present: Vec<_> = present.collect();
        present.sort_unstable();
        assert_eq!(listed, present);
        assert_eq!(
            after_rebuild(self.target(), || self.target().missing(present.clone())),
            Ok(Vec::new())
        );
    }
}

fn numbers() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(0..NUMBERS, 1..8)
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => numbers().prop_map(Step::Store),
        2 => numbers().prop_map(Step::Delete),
        1 => any::<bool>().prop_map(|index| Step::Reopen { index }),
        1 => (any::<usize>(), any::<u64>(), any::<bool>()).prop_map(|(file, offset, open)| Step::Flip { file, offset, open }),
        2 => (numbers(), any::<u64>(), any::<bool>())
            .prop_map(|(in_flight, seed, stale_index)| Step::PowerCut { in_flight, seed, stale_index }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn acknowledged_shards_are_there_and_the_others_are_whole_or_absent(
        steps in prop::collection::vec(step(), 1..16),
        level in 2..=Level::NEWEST.0,
        read_first in prop_oneof![Just(0), Just(3), Just(usize::MAX)],
    ) {
        let mut model = Model::new(Level(level), read_first);
        for step in &steps {
            model.step(step);
            model.check();
        }
    }

    #[test]
    fn no_damage_to_a_segment_gives_wrong_bytes_or_a_panic(
        wounds in prop::collection::vec((0..SEGMENT as usize, 1..9000_usize, any::<u8>()), 1..5),
        rebuild: bool,
    ) {
        let mut bench = Fixture::new();
        let wanted = settings(SEGMENT, SEGMENTS);
        let target = create(bench.disk.clone(), wanted).unwrap();
        for number in 0..NUMBERS {
            prop_assert_eq!(wait(&start_store(&target, number, bytes_of(number))), Ok(()));
        }
        bench.disk.damage(&file_name(0), |contents| {
            for (at, bytes, value) in &wounds {
                let end = (at + bytes).min(contents.len());
                contents[(*at).min(end)..end].fill(*value);
            }
        });
        let target = if rebuild {
            drop(target);
            bench.cut_power(0, None);
            open(bench.disk.clone(), wanted).unwrap()
        } else {
            target
        };
        for number in 0..NUMBERS {
            // `fetch` verifies the bytes it returns.
            let found = fetch(&target, number, bytes_of(number));
            prop_assert!(matches!(found, Ok(()) | Err(ShardError::NotFound | ShardError::Damaged)), "{:?}", found);
            if found.is_err() {
                prop_assert_eq!(wait(&start_store(&target, number, bytes_of(number))), Ok(()));
                prop_assert_eq!(fetch(&target, number, bytes_of(number)), Ok(()));
            }
        }
    }
}
