//! The change log: records the keys of the rows that each Raft log entry changes, so that an
//! incremental backup knows which rows to read.
//!
//! The change log is stored next to the tables. A commit appends a record of its keys here before
//! it changes the tables. The change log is never synced, and a record that cannot be written is
//! skipped. Losing records is safe: each record states which Raft log entries it covers, and
//! [`ChangeLog::changed_since`] succeeds only if every requested entry is covered. After a crash,
//! the entries replayed from the Raft log are recorded again. The oldest files are deleted to limit
//! the change log's size. In the file layout below, "first entry" and "last entry" are Raft log
//! indexes.
//!
//! ```text
//! DIR/<first entry, 16 hexadecimal digits>
//! header "10-4keys", version (u16), 0 (6 bytes)
//! record length of the keys (u32), first entry (u64), last entry (u64), hash of these and the keys (8), keys
//! key    space (u8), length of the prefix shared with the previous key (u16), suffix length (u16), suffix
//! ```
//! Numbers are little-endian; the hash is BLAKE3, truncated to 8 bytes.

use super::{Changes, Space, TableError};
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 8] = b"10-4keys";
const FORMAT_VERSION: u16 = 1;
const FILE_HEADER_BYTES: usize = 16;
const RECORD_HEADER_BYTES: usize = 28;
const HASH_BYTES: usize = 8;
const KEY_HEADER_BYTES: usize = 5;
/// Size at which a new file is started.
const FILE_ROTATION_BYTES: usize = 16 << 20;
/// Maximum number of files. If the changes since the last backup need more files, the next backup
/// is a full one.
const FILES_MAX: usize = 32;

/// The change log of one metadata group.
pub(super) struct ChangeLog {
    dir: PathBuf,
    append_state: Mutex<AppendState>,
    file_rotation_bytes: usize,
}

#[derive(Default)]
struct AppendState {
    /// The file being appended to, and its length.
    file: Option<(File, usize)>,
    /// Suppresses repeated warnings until a write succeeds.
    last_write_failed: bool,
}

impl ChangeLog {
    /// Does no I/O; files are created on first use.
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            append_state: Mutex::default(),
            file_rotation_bytes: FILE_ROTATION_BYTES,
        }
    }

    /// Records the keys that the Raft log entries `log_indexes` are about to change. If the write
    /// fails, logs a warning and drops the record.
    pub(super) fn record_changes(&self, log_indexes: &RangeInclusive<u64>, changes: &Changes) {
        let mut append_state = self.append_state.lock();
        match self.append_record(&mut append_state, log_indexes, changes) {
            Ok(()) => append_state.last_write_failed = false,
            Err(error) => {
                // The failed write may have left a partial record. Readers stop at a partial
                // record, so the next record must start a new file.
                append_state.file = None;
                if !std::mem::replace(&mut append_state.last_write_failed, true) {
                    tracing::warn!(
                        directory = %self.dir.display(),
                        %error,
                        "failed to write the change log for incremental backups; the next metadata backup will be a full one"
                    );
                }
            }
        }
    }

    fn append_record(
        &self,
        append_state: &mut AppendState,
        log_indexes: &RangeInclusive<u64>,
        changes: &Changes,
    ) -> io::Result<()> {
        let record = encode_record(log_indexes, changes)?;
        if append_state
            .file
            .as_ref()
            .is_some_and(|(_, file_len)| *file_len >= self.file_rotation_bytes)
        {
            append_state.file = None;
        }
        let (file, file_len) = match &mut append_state.file {
            Some(file) => file,
            no_open_file => {
                no_open_file.insert((self.create_file(*log_indexes.start())?, FILE_HEADER_BYTES))
            }
        };
        file.write_all(&record)?;
        *file_len += record.len();
        Ok(())
    }

    /// Creates a file whose first record starts at log index `first_index`. First deletes the files
    /// that the new one supersedes. Also deletes the oldest files, so that at most `FILES_MAX`
    /// remain.
    fn create_file(&self, first_index: u64) -> io::Result<File> {
        fs::create_dir_all(&self.dir)?;
        let files = self.list_files()?;
        // Files that start at or after `first_index` were written before a crash. Remove them,
        // because their entries will be recorded again.
        let earlier_file_count = files
            .iter()
            .take_while(|(file_first_index, _)| *file_first_index < first_index)
            .count();
        let excess_file_count = (earlier_file_count + 1).saturating_sub(FILES_MAX);
        files
            .iter()
            .take(excess_file_count)
            .chain(files.iter().skip(earlier_file_count))
            .try_for_each(remove_if_exists)?;
        let mut file = File::create(self.dir.join(format!("{first_index:016x}")))?;
        file.write_all(&file_header())?;
        Ok(file)
    }

    /// Returns the keys changed by the Raft log entries in `(base_index, last_index]`. The result
    /// may also include keys changed by adjacent entries. Returns `None` unless all entries in that
    /// range were recorded.
    pub(super) fn changed_since(
        &self,
        base_index: u64,
        last_index: u64,
    ) -> io::Result<Option<ChangedKeys>> {
        if base_index > last_index {
            return Ok(None);
        }
        let files = self.list_files()?;
        let first_file_position = files
            .iter()
            .rposition(|(first_index, _)| *first_index <= base_index.saturating_add(1))
            .unwrap_or(0);
        let mut last_covered_index = base_index;
        let mut open_files = Vec::new();
        for (_, path) in files.iter().skip(first_file_position) {
            if last_covered_index >= last_index {
                break;
            }
            let file = match File::open(path) {
                // The file was just deleted to keep the log within its size limit.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                file => file?,
            };
            let mut record_reader = RecordReader::from_file(&file)?;
            while let Some(record) = record_reader.next_record()? {
                if *record.log_indexes.start() <= last_covered_index.saturating_add(1) {
                    last_covered_index = last_covered_index.max(*record.log_indexes.end());
                }
            }
            open_files.push(file);
        }
        Ok((last_covered_index >= last_index).then_some(ChangedKeys {
            files: open_files,
            base_index,
            last_index,
        }))
    }

    /// Deletes the files whose records cover no Raft log index above `last_index`. Always keeps the
    /// newest file.
    pub(super) fn trim_up_to(&self, last_index: u64) -> io::Result<()> {
        let files = self.list_files()?;
        let successor_files = files
            .iter()
            .skip(1)
            .take_while(|(first_index, _)| *first_index <= last_index.saturating_add(1));
        let obsolete_file_count = successor_files.count();
        files
            .iter()
            .take(obsolete_file_count)
            .try_for_each(remove_if_exists)
    }

    /// Lists the files, each with the first Raft log index that it covers, sorted by that index.
    fn list_files(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let paths = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        let parse_first_index =
            |path: &Path| u64::from_str_radix(path.file_name()?.to_str()?, 16).ok();
        let mut files: Vec<_> = paths
            .into_iter()
            .filter_map(|path| Some((parse_first_index(&path)?, path)))
            .collect();
        files.sort();
        Ok(files)
    }
}

/// Removes a file. A missing file is not an error, because `trim_up_to` and `create_file` may
/// remove the same file concurrently.
fn remove_if_exists((_, path): &(u64, PathBuf)) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn file_header() -> [u8; FILE_HEADER_BYTES] {
    let mut bytes = [0; FILE_HEADER_BYTES];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..10].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes
}

fn encode_record(log_indexes: &RangeInclusive<u64>, changes: &Changes) -> io::Result<Vec<u8>> {
    let mut record = vec![0; RECORD_HEADER_BYTES];
    let mut previous_key: &[u8] = &[];
    for (space, key, _) in changes.iter() {
        let prefix_len = previous_key
            .iter()
            .zip(key)
            .take_while(|(left, right)| left == right)
            .count();
        let suffix = key.get(prefix_len..).unwrap_or_default();
        let to_u16 =
            |len: usize| u16::try_from(len).map_err(|_| io::Error::from(ErrorKind::InvalidInput));
        record.push(space as u8);
        record.extend_from_slice(&to_u16(prefix_len)?.to_le_bytes());
        record.extend_from_slice(&to_u16(suffix.len())?.to_le_bytes());
        record.extend_from_slice(suffix);
        previous_key = key;
    }
    let keys_len = u32::try_from(record.len() - RECORD_HEADER_BYTES)
        .map_err(|_| io::Error::from(ErrorKind::InvalidInput))?;
    record[..4].copy_from_slice(&keys_len.to_le_bytes());
    record[4..12].copy_from_slice(&log_indexes.start().to_le_bytes());
    record[12..20].copy_from_slice(&log_indexes.end().to_le_bytes());
    let hash = record_hash(&record[..20], &record[RECORD_HEADER_BYTES..]);
    record[20..RECORD_HEADER_BYTES].copy_from_slice(&hash);
    Ok(record)
}

fn record_hash(header: &[u8], encoded_keys: &[u8]) -> [u8; HASH_BYTES] {
    let mut hash = [0; HASH_BYTES];
    blake3::Hasher::new()
        .update(header)
        .update(encoded_keys)
        .finalize_xof()
        .fill(&mut hash);
    hash
}

struct ChangeRecord {
    log_indexes: RangeInclusive<u64>,
    encoded_keys: Vec<u8>,
}

impl ChangeRecord {
    /// Passes each key to `visitor`. Returns `None` if the record is malformed. Only a bug can
    /// cause that, because the record's hash has already been verified.
    fn visit_keys(&self, visitor: &mut KeyVisitor<'_>) -> Option<Result<(), TableError>> {
        let mut rest = &*self.encoded_keys;
        let mut key = Vec::new();
        while !rest.is_empty() {
            let (
                [
                    space_id,
                    prefix_len_low,
                    prefix_len_high,
                    suffix_len_low,
                    suffix_len_high,
                ],
                tail,
            ) = rest.split_first_chunk::<KEY_HEADER_BYTES>()?;
            let prefix_len = usize::from(u16::from_le_bytes([*prefix_len_low, *prefix_len_high]));
            let (suffix, tail) = tail.split_at_checked(usize::from(u16::from_le_bytes([
                *suffix_len_low,
                *suffix_len_high,
            ])))?;
            if prefix_len > key.len() {
                return None;
            }
            key.truncate(prefix_len);
            key.extend_from_slice(suffix);
            if let Err(error) = visitor(*Space::ALL.get(usize::from(*space_id))?, &key) {
                return Some(Err(error));
            }
            rest = tail;
        }
        Some(Ok(()))
    }
}

/// Reads a file's records, up to the first incomplete or damaged one.
struct RecordReader<R>(Option<BufReader<R>>);

impl<'a> RecordReader<&'a File> {
    /// Rewinds the file, and reads from its start.
    fn from_file(mut file: &'a File) -> io::Result<Self> {
        file.seek(SeekFrom::Start(0))?;
        Self::new(file)
    }
}

impl<R: Read> RecordReader<R> {
    fn new(input: R) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(256 << 10, input);
        let mut actual_header = [0; FILE_HEADER_BYTES];
        let is_header_valid =
            read_exact_or_eof(&mut input, &mut actual_header)? && actual_header == file_header();
        Ok(Self(is_header_valid.then_some(input)))
    }

    fn next_record(&mut self) -> io::Result<Option<ChangeRecord>> {
        let Some(input) = &mut self.0 else {
            return Ok(None);
        };
        let mut header = [0; RECORD_HEADER_BYTES];
        if !read_exact_or_eof(input, &mut header)? {
            return Ok(None);
        }
        let read_u64 =
            |offset: usize| u64::from_le_bytes(std::array::from_fn(|byte| header[offset + byte]));
        let keys_len = u64::from(read_u64(0) as u32);
        // Allocate only as data arrives, because the length is not verified yet.
        let mut encoded_keys = Vec::new();
        input.take(keys_len).read_to_end(&mut encoded_keys)?;
        let is_intact = encoded_keys.len() as u64 == keys_len
            && record_hash(&header[..20], &encoded_keys)[..] == header[20..];
        Ok(is_intact.then_some(ChangeRecord {
            log_indexes: read_u64(4)..=read_u64(12),
            encoded_keys,
        }))
    }
}

/// Fills `bytes`, or returns `false` at the end of the input.
fn read_exact_or_eof(input: &mut impl Read, bytes: &mut [u8]) -> io::Result<bool> {
    match input.read_exact(bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        result => result.map(|()| true),
    }
}

/// Callback for each changed key.
pub(super) type KeyVisitor<'a> = dyn FnMut(Space, &[u8]) -> Result<(), TableError> + 'a;

/// The row keys changed by a range of Raft log entries.
pub struct ChangedKeys {
    files: Vec<File>,
    /// The range of log indexes is `(base_index, last_index]`.
    base_index: u64,
    last_index: u64,
}

impl ChangedKeys {
    /// Visits the keys in no particular order. A key that changed several times is visited several
    /// times.
    pub(super) fn visit_keys(&self, visitor: &mut KeyVisitor<'_>) -> Result<(), TableError> {
        for file in &self.files {
            let mut record_reader = RecordReader::from_file(file)?;
            while let Some(record) = record_reader.next_record()? {
                if *record.log_indexes.end() > self.base_index
                    && *record.log_indexes.start() <= self.last_index
                {
                    let corruption_error = || {
                        Err(TableError::Corrupt(
                            "invalid record in the change log for incremental backups".to_owned(),
                        ))
                    };
                    record
                        .visit_keys(visitor)
                        .unwrap_or_else(corruption_error)?;
                }
            }
        }
        Ok(())
    }
}

/// Parses arbitrary bytes as a change log file, and returns the number of records and keys.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn count_records_and_keys(bytes: &[u8]) -> (usize, usize) {
    let mut record_count = 0;
    let mut key_count = 0;
    let Ok(mut reader) = RecordReader::new(bytes) else {
        return (0, 0);
    };
    while let Ok(Some(record)) = reader.next_record() {
        record_count += 1;
        let _ = record.visit_keys(&mut |_, _| {
            key_count += 1;
            Ok(())
        });
    }
    (record_count, key_count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn changes_for_keys(keys: &[&str]) -> Changes {
        let mut changes = Changes::default();
        for key in keys {
            changes.set(Space::Objects, key.as_bytes().to_vec(), None);
        }
        changes
    }

    fn changed_keys_in_range(
        log: &ChangeLog,
        base_index: u64,
        last_index: u64,
    ) -> Option<BTreeSet<String>> {
        let changed_keys = log.changed_since(base_index, last_index).unwrap()?;
        let mut keys = BTreeSet::new();
        let visitor = &mut |_: Space, key: &[u8]| {
            keys.insert(String::from_utf8_lossy(key).into_owned());
            Ok(())
        };
        changed_keys.visit_keys(visitor).unwrap();
        Some(keys)
    }

    fn key_set(keys: &[&str]) -> Option<BTreeSet<String>> {
        Some(keys.iter().map(|key| (*key).to_owned()).collect())
    }

    #[test]
    fn changes_are_available_only_from_recorded_entries() {
        let dir = tempfile::tempdir().unwrap();
        let log = ChangeLog {
            file_rotation_bytes: 40,
            ..ChangeLog::new(dir.path().join("changed"))
        };
        assert_eq!(
            changed_keys_in_range(&log, 4, 4),
            key_set(&[]),
            "an empty range of entries should have no changed keys"
        );
        assert_eq!(changed_keys_in_range(&log, 4, 5), None);
        log.record_changes(&(5..=6), &changes_for_keys(&["a", "photos/1", "photos/2"]));
        log.record_changes(&(7..=7), &changes_for_keys(&["a", "b"]));
        log.record_changes(&(8..=12), &changes_for_keys(&["c"]));
        assert_eq!(
            changed_keys_in_range(&log, 4, 12),
            key_set(&["a", "b", "c", "photos/1", "photos/2"])
        );
        assert_eq!(
            changed_keys_in_range(&log, 3, 12),
            None,
            "the changed keys should be unknown, because entry 4 was never recorded"
        );
        assert_eq!(changed_keys_in_range(&log, 6, 7), key_set(&["a", "b"]));
        assert_eq!(changed_keys_in_range(&log, 9, 12), key_set(&["c"]));
        assert_eq!(changed_keys_in_range(&log, 9, 13), None);
        // Skip entries 13 to 19, as happens when the tables are copied from another replica.
        log.record_changes(&(20..=20), &changes_for_keys(&["d"]));
        assert_eq!(changed_keys_in_range(&log, 12, 20), None);
        assert_eq!(changed_keys_in_range(&log, 19, 20), key_set(&["d"]));
        log.trim_up_to(19).unwrap();
        assert_eq!(
            (
                changed_keys_in_range(&log, 9, 12),
                changed_keys_in_range(&log, 19, 20)
            ),
            (None, key_set(&["d"]))
        );
    }

    #[test]
    fn entries_of_torn_record_are_covered_only_if_they_are_replayed() {
        let dir = tempfile::tempdir().unwrap();
        let log = ChangeLog::new(dir.path().to_owned());
        log.record_changes(&(1..=3), &changes_for_keys(&["a"]));
        log.record_changes(&(4..=6), &changes_for_keys(&["b"]));
        let file_path = dir.path().join(format!("{:016x}", 1));
        let intact_bytes = fs::read(&file_path).unwrap();
        // Simulate a power cut that tears the second record. Then restart three times, with 3, 5
        // and 6 as the last Raft log entry applied to the tables.
        fs::write(&file_path, &intact_bytes[..intact_bytes.len() - 1]).unwrap();
        for (applied_index, is_covered) in [(3, true), (5, false), (6, false)] {
            let log = ChangeLog::new(dir.path().to_owned());
            log.record_changes(
                &(applied_index + 1..=applied_index + 1),
                &changes_for_keys(&["c"]),
            );
            let keys = changed_keys_in_range(&log, 2, applied_index + 1);
            assert_eq!(
                keys,
                key_set(&["a", "c"]).filter(|_| is_covered),
                "wrong changed keys after a restart with entry {applied_index} as the last one applied"
            );
            assert_eq!(
                changed_keys_in_range(&log, applied_index, applied_index + 1),
                key_set(&["c"])
            );
        }
        for offset in 0..intact_bytes.len() {
            let mut damaged_bytes = intact_bytes.clone();
            damaged_bytes[offset] ^= 4;
            assert!(
                count_records_and_keys(&damaged_bytes).0 < 2,
                "corruption at offset {offset} was not detected"
            );
        }
        assert_eq!(count_records_and_keys(&intact_bytes), (2, 2));
    }

    #[test]
    fn oldest_files_are_removed_at_limit() {
        let dir = tempfile::tempdir().unwrap();
        let log = ChangeLog {
            file_rotation_bytes: 1,
            ..ChangeLog::new(dir.path().to_owned())
        };
        let last_index = 3 * FILES_MAX as u64;
        for log_index in 1..=last_index {
            log.record_changes(&(log_index..=log_index), &changes_for_keys(&["a"]));
        }
        assert_eq!(log.list_files().unwrap().len(), FILES_MAX);
        assert_eq!(
            changed_keys_in_range(&log, last_index - FILES_MAX as u64, last_index),
            key_set(&["a"])
        );
        assert_eq!(
            changed_keys_in_range(&log, last_index - FILES_MAX as u64 - 1, last_index),
            None
        );
    }
}
