//! Truncates the newest journal (write-ahead log) of a fjall database after its last intact batch.
//!
//! Commits since the last checkpoint were never synced, so a power cut may leave any of their pages
//! unwritten. On recovery, fjall drops an incomplete last batch. But if a page inside a value was
//! lost, the batch looks complete and has a wrong checksum, and fjall fails to open the database.
//! Truncating is safe, because everything after the last intact batch is replayed from the Raft
//! log.
//!
//! Older journals are not truncated: fjall synced them when it switched to the next journal, so a
//! power cut cannot have damaged them.
//!
//! The format is that of fjall 3 (`journal/entry.rs`); numbers are little-endian:
//! ```text
//! batch    start, (item | clear)*, end
//! start    1 (u8), number of items (u32), sequence number (u64)
//! item     2 (u8), kind (u8), compression (u8), keyspace (u64), key length (u16), value length (u32), stored length (u32), key, stored value
//! clear    4 (u8), keyspace (u64)
//! end      3 (u8), XXH3 of the items and clears (u64), "FJL", 3 (u8)
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

const TAG_START: u8 = 1;
const TAG_ITEM: u8 = 2;
const TAG_END: u8 = 3;
const TAG_CLEAR: u8 = 4;
const BATCH_END_MAGIC: [u8; 4] = [b'F', b'J', b'L', 3];
/// Maximum plausible length of a stored value. It is far above the size of any real row.
const VALUE_BYTES_MAX: u32 = 1 << 28;

/// Truncates the database's newest journal after its last intact batch. Returns the number of bytes
/// removed, including trailing zeros.
pub fn truncate_torn_tail(database_dir: &Path) -> io::Result<u64> {
    let Some(path) = newest_journal_path(database_dir)? else {
        return Ok(0);
    };
    let intact_bytes = intact_prefix_bytes(BufReader::new(File::open(&path)?))?;
    let file = OpenOptions::new().write(true).open(&path)?;
    let torn_bytes = file.metadata()?.len().saturating_sub(intact_bytes);
    if torn_bytes > 0 {
        file.set_len(intact_bytes)?;
        file.sync_all()?;
    }
    Ok(torn_bytes)
}

fn newest_journal_path(database_dir: &Path) -> io::Result<Option<PathBuf>> {
    let mut newest_number_and_path = None;
    for entry in fs::read_dir(database_dir)? {
        let path = entry?.path();
        let journal_number = path
            .file_name()
            .and_then(|name| name.to_str()?.strip_suffix(".jnl")?.parse::<u64>().ok());
        newest_number_and_path =
            newest_number_and_path.max(journal_number.map(|number| (number, path)));
    }
    Ok(newest_number_and_path.map(|(_, path)| path))
}

/// Returns the sequence number that follows the newest journal's last intact batch. If the
/// journal's first batch is damaged, returns that batch's sequence number. Returns `None` if there
/// is no journal, or if it has no readable batch header.
pub fn first_missing_sequence_number(database_dir: &Path) -> io::Result<Option<u64>> {
    let Some(path) = newest_journal_path(database_dir)? else {
        return Ok(None);
    };
    let mut reader = CountingReader {
        input: BufReader::new(File::open(&path)?),
        offset: 0,
    };
    let mut next_sequence_number = None;
    loop {
        let mut batch_sequence_number = None;
        match read_batch(&mut reader, &mut batch_sequence_number)? {
            Some(()) => {
                next_sequence_number = batch_sequence_number.map(|number| number.saturating_add(1));
            }
            None => return Ok(next_sequence_number.or(batch_sequence_number)),
        }
    }
}

/// Returns the offset of the first batch that is not intact.
pub fn intact_prefix_bytes(input: impl Read) -> io::Result<u64> {
    let mut reader = CountingReader { input, offset: 0 };
    let mut intact_bytes = 0;
    while let Some(()) = read_batch(&mut reader, &mut None)? {
        intact_bytes = reader.offset;
    }
    Ok(intact_bytes)
}

/// Reads one batch. Returns `None` if it is not intact. Stores the batch's sequence number in
/// `sequence_number` whenever the batch header is readable.
fn read_batch(
    reader: &mut CountingReader<impl Read>,
    sequence_number: &mut Option<u64>,
) -> io::Result<Option<()>> {
    let Some([TAG_START]) = reader.read_array()? else {
        return Ok(None);
    };
    let Some(item_count) = reader.read_array::<4>()?.map(u32::from_le_bytes) else {
        return Ok(None);
    };
    *sequence_number = reader.read_array::<8>()?.map(u64::from_le_bytes);
    let mut hasher = Xxh3::new();
    for _ in 0..item_count {
        if read_item(reader, &mut hasher)?.is_none() {
            return Ok(None);
        }
    }
    let Some([TAG_END]) = reader.read_array()? else {
        return Ok(None);
    };
    let (Some(checksum), Some(magic)) = (reader.read_array::<8>()?, reader.read_array::<4>()?)
    else {
        return Ok(None);
    };
    let is_intact = u64::from_le_bytes(checksum) == hasher.digest() && magic == BATCH_END_MAGIC;
    Ok(is_intact.then_some(()))
}

fn read_item(reader: &mut CountingReader<impl Read>, hasher: &mut Xxh3) -> io::Result<Option<()>> {
    let Some([tag]) = reader.read_array()? else {
        return Ok(None);
    };
    hasher.update(&[tag]);
    if tag == TAG_CLEAR {
        let Some(keyspace_id) = reader.read_array::<8>()? else {
            return Ok(None);
        };
        hasher.update(&keyspace_id);
        return Ok(Some(()));
    }
    let header = if tag == TAG_ITEM {
        reader.read_array::<20>()?
    } else {
        None
    };
    let Some(header) = header else {
        return Ok(None);
    };
    hasher.update(&header);
    let [
        ..,
        key_len_0,
        key_len_1,
        _,
        _,
        _,
        _,
        stored_len_0,
        stored_len_1,
        stored_len_2,
        stored_len_3,
    ] = header;
    let stored_value_len =
        u32::from_le_bytes([stored_len_0, stored_len_1, stored_len_2, stored_len_3]);
    if stored_value_len > VALUE_BYTES_MAX {
        return Ok(None);
    }
    let mut key_and_value = vec![
        0;
        usize::from(u16::from_le_bytes([key_len_0, key_len_1]))
            + stored_value_len as usize
    ];
    if !reader.try_read_exact(&mut key_and_value)? {
        return Ok(None);
    }
    hasher.update(&key_and_value);
    Ok(Some(()))
}

/// A reader that tracks its offset.
struct CountingReader<R> {
    input: R,
    offset: u64,
}

impl<R: Read> CountingReader<R> {
    fn read_array<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        let mut bytes = [0; N];
        Ok(self.try_read_exact(&mut bytes)?.then_some(bytes))
    }

    /// Fills `bytes`. Returns `false` if the input ends first.
    fn try_read_exact(&mut self, bytes: &mut [u8]) -> io::Result<bool> {
        match self.input.read_exact(bytes) {
            Ok(()) => {
                self.offset += bytes.len() as u64;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(error) => Err(error),
        }
    }
}
