//! Records which rows each Raft log entry changes, so that an incremental backup knows what to
//! read.
//!
//! The change log is stored next to the tables, and a commit records its keys here first. Nothing
//! is flushed, and a record that cannot be written is skipped. This is safe because each record
//! names its entries, and [`ChangeLog::changed_since`] succeeds only if every entry is covered.
//! After a crash, the Raft log replays entries, which are recorded again. The size is bounded by
//! deleting the oldest files.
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
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 16;
const RECORD_HEADER_BYTES: usize = 28;
const HASH_BYTES: usize = 8;
const KEY_HEADER_BYTES: usize = 5;
/// Size at which a new file is started.
const FILE_BYTES: usize = 16 << 20;
/// Maximum number of files. If more has changed, the next backup reads everything.
const FILES_MAX: usize = 32;

/// The change log of one group.
pub(super) struct ChangeLog {
    dir: PathBuf,
    current: Mutex<CurrentFile>,
    file_bytes: usize,
}

#[derive(Default)]
struct CurrentFile {
    /// The file being appended to, and its length.
    file: Option<(File, usize)>,
    has_failed: bool,
}

impl ChangeLog {
    /// Does no I/O; files are created on first use.
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            current: Mutex::default(),
            file_bytes: FILE_BYTES,
        }
    }

    /// Records the keys that these Raft log entries are about to change.
    pub(super) fn record(&self, entries: &RangeInclusive<u64>, changes: &Changes) {
        let mut current = self.current.lock();
        match self.append(&mut current, entries, changes) {
            Ok(()) => current.has_failed = false,
            Err(error) => {
                // Start a new file, since nothing after a torn record would be read.
                current.file = None;
                if !std::mem::replace(&mut current.has_failed, true) {
                    tracing::warn!(
                        folder = %self.dir.display(),
                        %error,
                        "failed to record changed keys; the next metadata backup will be a full one"
                    );
                }
            }
        }
    }

    fn append(
        &self,
        current: &mut CurrentFile,
        entries: &RangeInclusive<u64>,
        changes: &Changes,
    ) -> io::Result<()> {
        let record = encode(entries, changes)?;
        if current
            .file
            .as_ref()
            .is_some_and(|(_, bytes)| *bytes >= self.file_bytes)
        {
            current.file = None;
        }
        let (file, bytes) = match &mut current.file {
            Some(file) => file,
            none => none.insert((self.create_file(*entries.start())?, HEADER_BYTES)),
        };
        file.write_all(&record)?;
        *bytes += record.len();
        Ok(())
    }

    /// Creates a file whose first entry is `first_entry`.
    fn create_file(&self, first: u64) -> io::Result<File> {
        fs::create_dir_all(&self.dir)?;
        let files = self.files()?;
        // Files for later entries predate a crash, and their contents will be recorded again.
        let earlier_count = files
            .iter()
            .take_while(|(number, _)| *number < first)
            .count();
        let surplus = (earlier_count + 1).saturating_sub(FILES_MAX);
        files
            .iter()
            .take(surplus)
            .chain(files.iter().skip(earlier_count))
            .try_for_each(remove)?;
        let mut file = File::create(self.dir.join(format!("{first:016x}")))?;
        file.write_all(&header())?;
        Ok(file)
    }

    /// Returns the keys changed by the entries after `since`, up to `until` and possibly beyond.
    /// Returns `None` unless all those entries were recorded.
    pub(super) fn changed_since(&self, since: u64, until: u64) -> io::Result<Option<ChangedKeys>> {
        if since > until {
            return Ok(None);
        }
        let files = self.files()?;
        let first = files
            .iter()
            .rposition(|(first, _)| *first <= since.saturating_add(1))
            .unwrap_or(0);
        let (mut covered, mut opened) = (since, Vec::new());
        for (_, path) in files.iter().skip(first) {
            if covered >= until {
                break;
            }
            let file = match File::open(path) {
                // The file was just evicted as one of the oldest.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                file => file?,
            };
            let mut records = RecordReader::from_file(&file)?;
            while let Some(record) = records.next()? {
                if *record.entries.start() <= covered.saturating_add(1) {
                    covered = covered.max(*record.entries.end());
                }
            }
            opened.push(file);
        }
        Ok((covered >= until).then_some(ChangedKeys {
            files: opened,
            since,
            until,
        }))
    }

    /// Deletes files that cover only entries up to `last_entry`.
    pub(super) fn trim(&self, upto: u64) -> io::Result<()> {
        let files = self.files()?;
        let has_successor = files
            .iter()
            .skip(1)
            .take_while(|(first, _)| *first <= upto.saturating_add(1));
        let unneeded = has_successor.count();
        files.iter().take(unneeded).try_for_each(remove)
    }

    /// Lists the files, sorted by their first entry.
    fn files(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let paths = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        let number = |path: &Path| u64::from_str_radix(path.file_name()?.to_str()?, 16).ok();
        let mut files: Vec<_> = paths
            .into_iter()
            .filter_map(|path| Some((number(&path)?, path)))
            .collect();
        files.sort();
        Ok(files)
    }
}

/// Removes a file if it still exists: trimming runs concurrently with file creation.
fn remove((_, path): &(u64, PathBuf)) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn header() -> [u8; HEADER_BYTES] {
    let mut head = [0; HEADER_BYTES];
    head[..8].copy_from_slice(MAGIC);
    head[8..10].copy_from_slice(&VERSION.to_le_bytes());
    head
}

fn encode(entries: &RangeInclusive<u64>, changes: &Changes) -> io::Result<Vec<u8>> {
    let mut record = vec![0; RECORD_HEADER_BYTES];
    let mut previous_key: &[u8] = &[];
    for (space, key, _) in changes.iter() {
        let shared = previous_key
            .iter()
            .zip(key)
            .take_while(|(left, right)| left == right)
            .count();
        let rest = key.get(shared..).unwrap_or_default();
        let length = |bytes: usize| {
            u16::try_from(bytes).map_err(|_| io::Error::from(ErrorKind::InvalidInput))
        };
        record.push(space as u8);
        record.extend_from_slice(&length(shared)?.to_le_bytes());
        record.extend_from_slice(&length(rest.len())?.to_le_bytes());
        record.extend_from_slice(rest);
        previous_key = key;
    }
    let keys = u32::try_from(record.len() - RECORD_HEADER_BYTES)
        .map_err(|_| io::Error::from(ErrorKind::InvalidInput))?;
    record[..4].copy_from_slice(&keys.to_le_bytes());
    record[4..12].copy_from_slice(&entries.start().to_le_bytes());
    record[12..20].copy_from_slice(&entries.end().to_le_bytes());
    let hash = record_hash(&record[..20], &record[RECORD_HEADER_BYTES..]);
    record[20..RECORD_HEADER_BYTES].copy_from_slice(&hash);
    Ok(record)
}

fn record_hash(header: &[u8], keys: &[u8]) -> [u8; HASH_BYTES] {
    let mut hash = [0; HASH_BYTES];
    blake3::Hasher::new()
        .update(header)
        .update(keys)
        .finalize_xof()
        .fill(&mut hash);
    hash
}

struct Record {
    entries: RangeInclusive<u64>,
    keys: Vec<u8>,
}

impl Record {
    /// Passes each key to `visitor`. Returns `None` if the record is malformed, which after the
    /// hash check means a bug.
    fn visit(&self, visitor: &mut KeyVisitor<'_>) -> Option<Result<(), TableError>> {
        let (mut rest, mut key) = (&*self.keys, Vec::new());
        while !rest.is_empty() {
            let ([space, s0, s1, r0, r1], tail) = rest.split_first_chunk::<KEY_HEADER_BYTES>()?;
            let shared = usize::from(u16::from_le_bytes([*s0, *s1]));
            let (suffix, tail) =
                tail.split_at_checked(usize::from(u16::from_le_bytes([*r0, *r1])))?;
            if shared > key.len() {
                return None;
            }
            key.truncate(shared);
            key.extend_from_slice(suffix);
            if let Err(error) = visitor(*Space::ALL.get(usize::from(*space))?, &key) {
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
        Self::from(file)
    }
}

impl<R: Read> RecordReader<R> {
    fn from(input: R) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(256 << 10, input);
        let mut actual_header = [0; HEADER_BYTES];
        let is_known = fill(&mut input, &mut actual_header)? && actual_header == header();
        Ok(Self(is_known.then_some(input)))
    }

    fn next(&mut self) -> io::Result<Option<Record>> {
        let Some(input) = &mut self.0 else {
            return Ok(None);
        };
        let mut header = [0; RECORD_HEADER_BYTES];
        if !fill(input, &mut header)? {
            return Ok(None);
        }
        let number =
            |offset: usize| u64::from_le_bytes(std::array::from_fn(|byte| header[offset + byte]));
        let length = u64::from(number(0) as u32);
        // Allocate only as data arrives, because the length is not verified yet.
        let mut keys = Vec::new();
        input.take(length).read_to_end(&mut keys)?;
        let is_intact =
            keys.len() as u64 == length && record_hash(&header[..20], &keys)[..] == header[20..];
        Ok(is_intact.then_some(Record {
            entries: number(4)..=number(12),
            keys,
        }))
    }
}

/// Fills `bytes`, or returns `false` at the end of the input.
fn fill(input: &mut impl Read, bytes: &mut [u8]) -> io::Result<bool> {
    match input.read_exact(bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// Callback for each changed key.
pub(super) type KeyVisitor<'a> = dyn FnMut(Space, &[u8]) -> Result<(), TableError> + 'a;

/// The keys changed by a range of log entries.
pub struct ChangedKeys {
    files: Vec<File>,
    since: u64,
    until: u64,
}

impl ChangedKeys {
    /// Visits the keys in no particular order. A key that changed several times is visited several
    /// times.
    pub(super) fn visit(&self, visitor: &mut KeyVisitor<'_>) -> Result<(), TableError> {
        for file in &self.files {
            let mut records = RecordReader::from_file(file)?;
            while let Some(record) = records.next()? {
                if *record.entries.end() > self.since && *record.entries.start() <= self.until {
                    let corrupt = || {
                        Err(TableError::Corrupt(
                            "invalid record in the change log".to_owned(),
                        ))
                    };
                    record.visit(visitor).unwrap_or_else(corrupt)?;
                }
            }
        }
        Ok(())
    }
}

/// Parses arbitrary bytes as a change log file, and returns the number of records and keys.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_records(bytes: &[u8]) -> (usize, usize) {
    let (mut records, mut keys) = (0, 0);
    let Ok(mut reader) = RecordReader::from(bytes) else {
        return (0, 0);
    };
    while let Ok(Some(record)) = reader.next() {
        records += 1;
        let _ = record.visit(&mut |_, _| {
            keys += 1;
            Ok(())
        });
    }
    (records, keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn changes(keys: &[&str]) -> Changes {
        let mut changes = Changes::default();
        for key in keys {
            changes.set(Space::Objects, key.as_bytes().to_vec(), None);
        }
        changes
    }

    fn keys_since(log: &ChangeLog, since: u64, until: u64) -> Option<BTreeSet<String>> {
        let changed = log.changed_since(since, until).unwrap()?;
        let mut keys = BTreeSet::new();
        let visitor = &mut |_: Space, key: &[u8]| {
            keys.insert(String::from_utf8_lossy(key).into_owned());
            Ok(())
        };
        changed.visit(visitor).unwrap();
        Some(keys)
    }

    fn names(keys: &[&str]) -> Option<BTreeSet<String>> {
        Some(keys.iter().map(|key| (*key).to_owned()).collect())
    }

    #[test]
    fn changes_are_available_only_from_recorded_entries() {
        let dir = tempfile::tempdir().unwrap();
        let log = ChangeLog {
            file_bytes: 40,
            ..ChangeLog::new(dir.path().join("changed"))
        };
        assert_eq!(keys_since(&log, 4, 4), names(&[]), "nothing was committed");
        assert_eq!(keys_since(&log, 4, 5), None);
        log.record(&(5..=6), &changes(&["a", "photos/1", "photos/2"]));
        log.record(&(7..=7), &changes(&["a", "b"]));
        log.record(&(8..=12), &changes(&["c"]));
        assert_eq!(
            keys_since(&log, 4, 12),
            names(&["a", "b", "c", "photos/1", "photos/2"])
        );
        assert_eq!(keys_since(&log, 3, 12), None, "entry 4 was never recorded");
        assert_eq!(keys_since(&log, 6, 7), names(&["a", "b"]));
        assert_eq!(keys_since(&log, 9, 12), names(&["c"]));
        assert_eq!(keys_since(&log, 9, 13), None);
        // Tables copied from another replica are ahead of the recorded entries.
        log.record(&(20..=20), &changes(&["d"]));
        assert_eq!(keys_since(&log, 12, 20), None);
        assert_eq!(keys_since(&log, 19, 20), names(&["d"]));
        log.trim(19).unwrap();
        assert_eq!(
            (keys_since(&log, 9, 12), keys_since(&log, 19, 20)),
            (None, names(&["d"]))
        );
    }

    #[test]
    fn torn_record_loses_no_changes_after_replay() {
        let dir = tempfile::tempdir().unwrap();
        let log = ChangeLog::new(dir.path().to_owned());
        log.record(&(1..=3), &changes(&["a"]));
        log.record(&(4..=6), &changes(&["b"]));
        let file = dir.path().join(format!("{:016x}", 1));
        let intact = fs::read(&file).unwrap();
        // A power cut tore the second record, and left the tables at entry 3, 5 or 6.
        fs::write(&file, &intact[..intact.len() - 1]).unwrap();
        for (applied, known) in [(3, true), (5, false), (6, false)] {
            let log = ChangeLog::new(dir.path().to_owned());
            log.record(&(applied + 1..=applied + 1), &changes(&["c"]));
            let keys = keys_since(&log, 2, applied + 1);
            assert_eq!(
                keys,
                names(&["a", "c"]).filter(|_| known),
                "the tables were at {applied}"
            );
            assert_eq!(keys_since(&log, applied, applied + 1), names(&["c"]));
        }
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 4;
            assert!(read_records(&damaged).0 < 2, "at {at}");
        }
        assert_eq!(read_records(&intact), (2, 2));
    }

    #[test]
    fn oldest_files_are_removed_at_limit() {
        let dir = tempfile::tempdir().unwrap();
        let log = ChangeLog {
            file_bytes: 1,
            ..ChangeLog::new(dir.path().to_owned())
        };
        let last = 3 * FILES_MAX as u64;
        for entry in 1..=last {
            log.record(&(entry..=entry), &changes(&["a"]));
        }
        assert_eq!(log.files().unwrap().len(), FILES_MAX);
        assert_eq!(
            keys_since(&log, last - FILES_MAX as u64, last),
            names(&["a"])
        );
        assert_eq!(keys_since(&log, last - FILES_MAX as u64 - 1, last), None);
    }
}
