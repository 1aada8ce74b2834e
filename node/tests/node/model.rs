//! A model test that compares a disk store with an in-memory map. It applies random writes,
//! deletions, reopens, index losses and power cuts.
//!
//! Acknowledged shards must be present. Unacknowledged shards must be intact or absent. No other
//! shards may appear.

use crate::damaged::{
    flip_bytes_of_file, flush_memtables, list_files, retry_until_rebuilt, retry_while_overloaded,
};
use crate::support::{
    DiskFixture, TestStore, copy_dir, create_disk_store, delete_keys, fetch_and_check,
    open_disk_store, open_with_backfill, recv_with_timeout, shard_key, start_shard_write,
    test_disk_settings, verify_on_disk,
};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use tenfour_node::disk::Faults;
use tenfour_node::store::segment_file_name;
use tenfour_types::Level;
use tenfour_types::shard_service::ShardError;

const SEGMENT_BYTES: u32 = 128 << 10;
const SEGMENT_COUNT: u64 = 40;
const SHARD_COUNT: u64 = 24;

#[derive(Clone, Debug)]
enum ModelStep {
    Store(Vec<u64>),
    Delete(Vec<u64>),
    /// A clean close and reopen, keeping or deleting the index.
    Reopen {
        keep_index: bool,
    },
    /// Inverts 16 bytes of an index file. The disk is open during the corruption if `is_disk_open`
    /// is set.
    CorruptIndex {
        file_index: usize,
        offset: u64,
        is_disk_open: bool,
    },
    /// A power cut while shard writes are in flight. Each unflushed block may or may not survive.
    PowerCut {
        in_flight_shard_numbers: Vec<u64>,
        seed: u64,
        use_stale_index: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ExpectedShardState {
    Present,
    Absent,
    /// The shard's write was not acknowledged before the power cut, so it may be present or absent.
    Unknown,
}

struct ModelTest {
    fixture: DiskFixture,
    disk_store: Option<TestStore>,
    expected_shard_states: BTreeMap<u64, ExpectedShardState>,
    saved_index_copy_dir: Option<PathBuf>,
    index_copy_count: u32,
    feature_level: Level,
    /// Maximum number of segments to scan at startup, before the disk serves requests.
    foreground_segments_max: usize,
}

fn file_length(file: &File) -> u64 {
    file.metadata().unwrap().len()
}

fn payload_bytes_of(shard_number: u64) -> usize {
    [64, 3904, 20_032, 60_032][(shard_number % 4) as usize]
}

impl ModelTest {
    fn new(feature_level: Level, foreground_segments_max: usize) -> Self {
        let fixture = DiskFixture::new();
        let disk_store = create_disk_store(
            fixture.disk.clone(),
            test_disk_settings(SEGMENT_BYTES, SEGMENT_COUNT),
        )
        .unwrap();
        disk_store.set_feature_level(feature_level);
        let expected_shard_states = (0..SHARD_COUNT)
            .map(|number| (number, ExpectedShardState::Absent))
            .collect();
        Self {
            fixture,
            disk_store: Some(disk_store),
            expected_shard_states,
            saved_index_copy_dir: None,
            index_copy_count: 0,
            feature_level,
            foreground_segments_max,
        }
    }

    fn open_store(&self) -> Option<TestStore> {
        let disk_store = open_with_backfill(
            self.fixture.disk.clone(),
            test_disk_settings(SEGMENT_BYTES, SEGMENT_COUNT),
            self.foreground_segments_max,
        )
        .unwrap();
        disk_store.set_feature_level(self.feature_level);
        Some(disk_store)
    }

    fn disk_store(&self) -> &TestStore {
        self.disk_store.as_ref().unwrap()
    }

    fn start_shard_writes(
        &self,
        shard_numbers: &[u64],
    ) -> Vec<(u64, Receiver<Result<(), ShardError>>)> {
        shard_numbers
            .iter()
            .map(|number| {
                (
                    *number,
                    start_shard_write(self.disk_store(), *number, payload_bytes_of(*number)),
                )
            })
            .collect()
    }

    fn apply_step(&mut self, step: &ModelStep) {
        match step {
            ModelStep::Store(shard_numbers) => {
                for (shard_number, result_receiver) in self.start_shard_writes(shard_numbers) {
                    let first_result = recv_with_timeout(&result_receiver);
                    let retry_write = || {
                        recv_with_timeout(&start_shard_write(
                            self.disk_store(),
                            shard_number,
                            payload_bytes_of(shard_number),
                        ))
                    };
                    let result = if first_result == Err(ShardError::Overloaded) {
                        retry_while_overloaded(retry_write)
                    } else {
                        first_result
                    };
                    assert_eq!(result, Ok(()));
                    self.expected_shard_states
                        .insert(shard_number, ExpectedShardState::Present);
                }
            }
            ModelStep::Delete(shard_numbers) => {
                let keys: Vec<_> = shard_numbers
                    .iter()
                    .map(|number| shard_key(*number, payload_bytes_of(*number)))
                    .collect();
                assert_eq!(
                    retry_while_overloaded(|| delete_keys(self.disk_store(), keys.clone())),
                    Ok(())
                );
                self.expected_shard_states.extend(
                    shard_numbers
                        .iter()
                        .map(|number| (*number, ExpectedShardState::Absent)),
                );
            }
            ModelStep::Reopen { keep_index } => {
                self.disk_store = None;
                if *keep_index {
                    self.save_index_copy();
                } else {
                    std::fs::remove_dir_all(self.fixture.index_dir()).unwrap();
                }
                self.disk_store = self.open_store();
            }
            ModelStep::CorruptIndex {
                file_index,
                offset,
                is_disk_open,
            } => self.corrupt_index(*file_index, *offset, *is_disk_open),
            ModelStep::PowerCut {
                in_flight_shard_numbers,
                seed,
                use_stale_index,
            } => self.cut_power(in_flight_shard_numbers, *seed, *use_stale_index),
        }
    }

    fn corrupt_index(&mut self, file_index: usize, offset: u64, is_disk_open: bool) {
        self.disk_store = None;
        let index_dir = self.fixture.index_dir();
        // Ignore errors: the flush fails if the index still has undetected damage from an earlier
        // step.
        let _ = flush_memtables(&index_dir, &["rows", "meta"]);
        let store_opened_before_damage = if is_disk_open {
            self.open_store()
        } else {
            None
        };
        // An open index removes obsolete files in the background.
        let files: Vec<_> = list_files(&index_dir)
            .into_iter()
            .filter_map(|path| File::options().read(true).write(true).open(path).ok())
            .filter(|file| file_length(file) > 0)
            .collect();
        let file = &files[file_index % files.len()];
        flip_bytes_of_file(file, offset % file_length(file));
        self.disk_store = store_opened_before_damage.or_else(|| self.open_store());
    }

    fn save_index_copy(&mut self) {
        self.index_copy_count += 1;
        let copy_path = self
            .fixture
            .dir
            .path()
            .join(format!("copy-{}", self.index_copy_count));
        copy_dir(&self.fixture.index_dir(), &copy_path);
        self.saved_index_copy_dir = Some(copy_path);
    }

    fn cut_power(&mut self, in_flight_shard_numbers: &[u64], seed: u64, use_stale_index: bool) {
        self.fixture.disk.set_faults(Faults {
            flush_delay: Duration::from_micros(seed % 3 * 300),
            ..Faults::default()
        });
        let pending_writes = self.start_shard_writes(in_flight_shard_numbers);
        std::thread::sleep(Duration::from_micros(seed % 7 * 100));
        for (shard_number, result_receiver) in &pending_writes {
            let is_acknowledged = result_receiver.try_recv() == Ok(Ok(()));
            let state = self
                .expected_shard_states
                .entry(*shard_number)
                .or_insert(ExpectedShardState::Absent);
            *state = match *state {
                _ if is_acknowledged => ExpectedShardState::Present,
                ExpectedShardState::Present => ExpectedShardState::Present,
                _ => ExpectedShardState::Unknown,
            };
        }
        let stale_index_dir = self
            .saved_index_copy_dir
            .clone()
            .filter(|_| use_stale_index);
        self.fixture.cut_power(seed, stale_index_dir.as_deref());
        self.disk_store = None;
        self.disk_store = self.open_store();
    }

    fn assert_store_matches_model(&mut self) {
        let mut present_count = 0;
        for (shard_number, state) in &mut self.expected_shard_states {
            let disk_store = self.disk_store.as_ref().unwrap();
            let payload_bytes = payload_bytes_of(*shard_number);
            let result = retry_until_rebuilt(disk_store, || {
                fetch_and_check(disk_store, *shard_number, payload_bytes)
            });
            assert_eq!(
                retry_until_rebuilt(disk_store, || verify_on_disk(
                    disk_store,
                    *shard_number,
                    payload_bytes
                )),
                result
            );
            let expected = match (*state, result) {
                (ExpectedShardState::Present, _) | (ExpectedShardState::Unknown, Ok(())) => Ok(()),
                _ => Err(ShardError::NotFound),
            };
            assert_eq!(result, expected, "shard {shard_number}, which is {state:?}");
            *state = if result.is_ok() {
                ExpectedShardState::Present
            } else {
                ExpectedShardState::Absent
            };
            present_count += u64::from(result.is_ok());
        }
        assert_eq!(self.disk_store().status().shards, present_count);
        self.assert_listing_matches_model();
    }
}

impl ModelTest {
    /// Checks that paging through the index lists exactly the present shards.
    fn assert_listing_matches_model(&self) {
        let mut listed_keys = Vec::new();
        let mut after_key = None;
        loop {
            let page = retry_until_rebuilt(self.disk_store(), || {
                self.disk_store().list_copies(after_key, 3)
            })
            .unwrap();
            listed_keys.extend(page.copies.iter().map(|copy| copy.key));
            after_key = page.next_cursor;
            if after_key.is_none() {
                break;
            }
        }
        let is_present =
            |(_, state): &(&u64, &ExpectedShardState)| matches!(state, ExpectedShardState::Present);
        let present_keys = self
            .expected_shard_states
            .iter()
            .filter(is_present)
            .map(|(number, _)| shard_key(*number, payload_bytes_of(*number)));
        let mut present_keys: Vec<_> = present_keys.collect();
        present_keys.sort_unstable();
        assert_eq!(listed_keys, present_keys);
        assert_eq!(
            retry_until_rebuilt(self.disk_store(), || self
                .disk_store()
                .find_missing(present_keys.clone())),
            Ok(Vec::new())
        );
    }
}

fn shard_numbers_strategy() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(0..SHARD_COUNT, 1..8)
}

fn step_strategy() -> impl Strategy<Value = ModelStep> {
    prop_oneof![
        5 => shard_numbers_strategy().prop_map(ModelStep::Store),
        2 => shard_numbers_strategy().prop_map(ModelStep::Delete),
        1 => any::<bool>().prop_map(|keep_index| ModelStep::Reopen { keep_index }),
        1 => (any::<usize>(), any::<u64>(), any::<bool>()).prop_map(|(file, offset, open)| ModelStep::CorruptIndex { file_index: file, offset, is_disk_open: open }),
        2 => (shard_numbers_strategy(), any::<u64>(), any::<bool>())
            .prop_map(|(in_flight, seed, stale_index)| ModelStep::PowerCut { in_flight_shard_numbers: in_flight, seed, use_stale_index: stale_index }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn acknowledged_shards_survive_and_others_are_intact_or_absent(
        steps in prop::collection::vec(step_strategy(), 1..16),
        level in 2..=Level::NEWEST.0,
        foreground_segments in prop_oneof![Just(0), Just(3), Just(usize::MAX)],
    ) {
        let mut model = ModelTest::new(Level(level), foreground_segments);
        for step in &steps {
            model.apply_step(step);
            model.assert_store_matches_model();
        }
    }

    #[test]
    fn damaged_segment_never_yields_wrong_data_or_panics(
        corruptions in prop::collection::vec((0..SEGMENT_BYTES as usize, 1..9000_usize, any::<u8>()), 1..5),
        should_rebuild_index: bool,
    ) {
        let mut fixture = DiskFixture::new();
        let disk_settings = test_disk_settings(SEGMENT_BYTES, SEGMENT_COUNT);
        let store_under_test = create_disk_store(fixture.disk.clone(), disk_settings).unwrap();
        for number in 0..SHARD_COUNT {
            prop_assert_eq!(recv_with_timeout(&start_shard_write(&store_under_test, number, payload_bytes_of(number))), Ok(()));
        }
        fixture.disk.corrupt_file(&segment_file_name(0), |contents| {
            for (offset, bytes, fill_byte) in &corruptions {
                let end = (offset + bytes).min(contents.len());
                contents[(*offset).min(end)..end].fill(*fill_byte);
            }
        });
        let store_under_test = if should_rebuild_index {
            drop(store_under_test);
            fixture.cut_power(0, None);
            open_disk_store(fixture.disk.clone(), disk_settings).unwrap()
        } else {
            store_under_test
        };
        for number in 0..SHARD_COUNT {
            // `fetch_and_check` verifies the bytes that it reads.
            let result = fetch_and_check(&store_under_test, number, payload_bytes_of(number));
            prop_assert!(matches!(result, Ok(()) | Err(ShardError::NotFound | ShardError::Damaged)), "{:?}", result);
            if result.is_err() {
                prop_assert_eq!(recv_with_timeout(&start_shard_write(&store_under_test, number, payload_bytes_of(number))), Ok(()));
                prop_assert_eq!(fetch_and_check(&store_under_test, number, payload_bytes_of(number)), Ok(()));
            }
        }
    }
}
