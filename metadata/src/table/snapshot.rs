//! The snapshot stream format: all rows of all key spaces, in order. The rows are grouped into
//! chunks, and a running hash follows each chunk.
//!
//! ```text
//! header   "10-4snap", version (u16), 0 (6 bytes)
//! chunk    length (u32, not 0), rows, running hash (16)
//! row      space (u8), key length (u32), value length (u32), key, value
//! end      0 (u32), number of rows (u64), running hash (16)
//! ```
//! Numbers are little-endian. The running hash is BLAKE3 over all preceding bytes except the
//! running hashes, truncated to 16 bytes. It detects altered, missing, repeated and reordered
//! chunks. Every kind of store produces the same bytes for the same rows. Only one chunk is held in
//! memory.

use super::{ScanControl, Space, Table, TableError};
use std::io::{Read, Write};
use thiserror::Error;

const MAGIC: &[u8; 8] = b"10-4snap";
const FORMAT_VERSION: u16 = 1;
const HEADER_BYTES: usize = 16;
const ROW_HEADER_BYTES: usize = 9;
const HASH_BYTES: usize = 16;
/// Special value of a row's `value length` field that marks the row as deleted. It appears only in
/// incremental backups, which use the same stream format.
const TOMBSTONE_VALUE_LEN: u32 = u32::MAX;
/// Maximum key length in any store.
const KEY_BYTES_MAX: usize = u16::MAX as usize;
/// A chunk is written out when it reaches this size.
const CHUNK_TARGET_BYTES: usize = 256 << 10;
/// Maximum chunk size that the reader accepts. One large row can push a chunk beyond
/// `CHUNK_TARGET_BYTES`. A valid chunk still stays below this limit, because a row is at most a few
/// times the size of a Raft entry.
const CHUNK_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum SnapshotError {
    /// The stream does not start with a snapshot header, or its format version is newer than this
    /// release supports.
    #[error(
        "the data is not a metadata snapshot, or has a format that this release does not support"
    )]
    UnknownFormat,
    /// A hash does not match, the rows are out of order, or the stream is truncated.
    #[error("the metadata snapshot is corrupt or truncated")]
    Corrupt,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotSummary {
    pub row_count: u64,
    /// Total length of the stream, including its header and hashes.
    pub stream_bytes: u64,
    /// The stream's final running hash. Equal tables have equal digests.
    pub digest: [u8; HASH_BYTES],
}

/// Writes all rows of `table` to `out` as a snapshot stream.
pub fn write_snapshot(
    table: &(impl Table + ?Sized),
    out: &mut dyn Write,
) -> Result<SnapshotSummary, TableError> {
    let mut writer = RowStreamWriter::new(out, MAGIC)?;
    for space in Space::ALL {
        table.scan(space, &[], &mut |key, value| {
            writer.write_row(space, key, Some(value))?;
            Ok(ScanControl::Continue)
        })?;
    }
    writer.finish()
}

/// Returns the digest that a snapshot of `table` would have. Replicas that have applied the Raft
/// log up to the same index have the same digest.
pub fn digest(table: &(impl Table + ?Sized)) -> Result<[u8; HASH_BYTES], TableError> {
    Ok(write_snapshot(table, &mut std::io::sink())?.digest)
}

/// Writes rows in hashed chunks, for a snapshot or an incremental backup.
pub(super) struct RowStreamWriter<'a> {
    out: &'a mut dyn Write,
    hasher: blake3::Hasher,
    chunk: Vec<u8>,
    row_count: u64,
    written_bytes: u64,
}

impl<'a> RowStreamWriter<'a> {
    /// Writes the stream header. `magic` tells snapshots and incremental backups apart.
    pub(super) fn new(out: &'a mut dyn Write, magic: &[u8; 8]) -> Result<Self, TableError> {
        let mut writer = RowStreamWriter {
            out,
            hasher: blake3::Hasher::new(),
            chunk: Vec::new(),
            row_count: 0,
            written_bytes: 0,
        };
        writer.write_hashed(&encode_header(magic))?;
        Ok(writer)
    }

    /// Writes a row, or a deletion if `value` is `None`.
    pub(super) fn write_row(
        &mut self,
        space: Space,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), TableError> {
        self.chunk.push(space as u8);
        self.chunk
            .extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.chunk.extend_from_slice(
            &value
                .map_or(TOMBSTONE_VALUE_LEN, |value| value.len() as u32)
                .to_le_bytes(),
        );
        self.chunk.extend_from_slice(key);
        self.chunk.extend_from_slice(value.unwrap_or_default());
        self.row_count += 1;
        if self.chunk.len() >= CHUNK_TARGET_BYTES {
            self.flush_chunk()?;
        }
        Ok(())
    }

    fn flush_chunk(&mut self) -> Result<(), TableError> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.chunk);
        self.write_hashed(&(chunk.len() as u32).to_le_bytes())?;
        self.write_hashed(&chunk)?;
        self.write_running_hash()?;
        self.chunk = chunk;
        self.chunk.clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<SnapshotSummary, TableError> {
        self.flush_chunk()?;
        self.write_hashed(&0u32.to_le_bytes())?;
        self.write_hashed(&self.row_count.to_le_bytes())?;
        let digest = self.write_running_hash()?;
        self.out.flush()?;
        Ok(SnapshotSummary {
            row_count: self.row_count,
            stream_bytes: self.written_bytes,
            digest,
        })
    }

    fn write_hashed(&mut self, bytes: &[u8]) -> Result<(), TableError> {
        self.hasher.update(bytes);
        self.written_bytes += bytes.len() as u64;
        Ok(self.out.write_all(bytes)?)
    }

    fn write_running_hash(&mut self) -> Result<[u8; HASH_BYTES], TableError> {
        let hash = running_hash(&self.hasher);
        self.written_bytes += HASH_BYTES as u64;
        self.out.write_all(&hash)?;
        Ok(hash)
    }
}

fn encode_header(magic: &[u8; 8]) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(magic);
    header[8..10].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    header
}

fn running_hash(hasher: &blake3::Hasher) -> [u8; HASH_BYTES] {
    let mut hash = [0; HASH_BYTES];
    hasher.finalize_xof().fill(&mut hash);
    hash
}

/// Callback for each row of a snapshot: space, key and value.
pub(super) type SnapshotRowVisitor<'a> =
    dyn FnMut(Space, &[u8], &[u8]) -> Result<(), TableError> + 'a;

/// Reads a snapshot, and calls `visit` for each row once the row's chunk is verified. A later chunk
/// may still turn out to be corrupt, so the caller must be able to discard the visited rows if this
/// fails.
pub(super) fn read_snapshot(
    input: &mut dyn Read,
    visit: &mut SnapshotRowVisitor<'_>,
) -> Result<SnapshotSummary, TableError> {
    let mut last_row_key = None;
    read_chunks(input, MAGIC, &mut |chunk| {
        visit_chunk(chunk, &mut last_row_key, visit)
    })
}

/// Reads a stream whose header must start with `magic`. Passes each verified chunk to
/// `process_chunk`, which must return the number of rows in the chunk.
pub(super) fn read_chunks(
    input: &mut dyn Read,
    magic: &[u8; 8],
    process_chunk: &mut dyn FnMut(&[u8]) -> Result<u64, TableError>,
) -> Result<SnapshotSummary, TableError> {
    let mut reader = RowStreamReader {
        input,
        hasher: blake3::Hasher::new(),
        consumed_bytes: 0,
    };
    let mut actual_header = [0; HEADER_BYTES];
    reader.read_hashed(&mut actual_header)?;
    if actual_header[..10] != encode_header(magic)[..10] {
        return Err(SnapshotError::UnknownFormat.into());
    }
    let mut chunk = Vec::new();
    let mut row_count = 0;
    loop {
        let mut chunk_len_bytes = [0; 4];
        reader.read_hashed(&mut chunk_len_bytes)?;
        let chunk_len = u32::from_le_bytes(chunk_len_bytes) as usize;
        if chunk_len == 0 {
            break;
        }
        if chunk_len > CHUNK_BYTES_MAX {
            return Err(SnapshotError::Corrupt.into());
        }
        reader.read_chunk(chunk_len, &mut chunk)?;
        reader.read_and_verify_hash()?;
        row_count += process_chunk(&chunk)?;
    }
    let mut stored_row_count = [0; 8];
    reader.read_hashed(&mut stored_row_count)?;
    let digest = reader.read_and_verify_hash()?;
    if u64::from_le_bytes(stored_row_count) != row_count {
        return Err(SnapshotError::Corrupt.into());
    }
    Ok(SnapshotSummary {
        row_count,
        stream_bytes: reader.consumed_bytes,
        digest,
    })
}

struct RowStreamReader<'a> {
    input: &'a mut dyn Read,
    hasher: blake3::Hasher,
    consumed_bytes: u64,
}

impl RowStreamReader<'_> {
    fn read_hashed(&mut self, bytes: &mut [u8]) -> Result<(), TableError> {
        self.read_unhashed(bytes)?;
        self.hasher.update(bytes);
        Ok(())
    }

    /// Reads `chunk_len` bytes into `chunk`. The length is not verified yet and may be corrupt, so
    /// the buffer grows only as data arrives.
    fn read_chunk(&mut self, chunk_len: usize, chunk: &mut Vec<u8>) -> Result<(), TableError> {
        chunk.clear();
        let bytes_read = Read::take(&mut self.input, chunk_len as u64).read_to_end(chunk)?;
        if bytes_read < chunk_len {
            return Err(SnapshotError::Corrupt.into());
        }
        self.consumed_bytes += chunk_len as u64;
        self.hasher.update(chunk);
        Ok(())
    }

    fn read_unhashed(&mut self, bytes: &mut [u8]) -> Result<(), TableError> {
        self.consumed_bytes += bytes.len() as u64;
        self.input
            .read_exact(bytes)
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::UnexpectedEof => SnapshotError::Corrupt.into(),
                _ => TableError::Io(error),
            })
    }

    fn read_and_verify_hash(&mut self) -> Result<[u8; HASH_BYTES], TableError> {
        let mut stored_hash = [0; HASH_BYTES];
        self.read_unhashed(&mut stored_hash)?;
        if stored_hash == running_hash(&self.hasher) {
            Ok(stored_hash)
        } else {
            Err(SnapshotError::Corrupt.into())
        }
    }
}

/// Visits the rows of a chunk and returns their count. Fails unless the row keys are strictly
/// ascending. `last_row_key` carries the last visited key from one chunk to the next.
fn visit_chunk(
    mut chunk: &[u8],
    last_row_key: &mut Option<(Space, Vec<u8>)>,
    visit: &mut SnapshotRowVisitor<'_>,
) -> Result<u64, TableError> {
    let mut row_count = 0;
    while !chunk.is_empty() {
        let (Row { space, key, value }, rest) =
            split_first_row(chunk).ok_or(SnapshotError::Corrupt)?;
        let value = value.ok_or(SnapshotError::Corrupt)?;
        if last_row_key.as_ref().is_some_and(|(last_space, last_key)| {
            (*last_space, last_key.as_slice()) >= (space, key)
        }) {
            return Err(SnapshotError::Corrupt.into());
        }
        let previous_row_key = last_row_key.get_or_insert_with(|| (space, Vec::new()));
        previous_row_key.0 = space;
        previous_row_key.1.clear();
        previous_row_key.1.extend_from_slice(key);
        visit(space, key, value)?;
        row_count += 1;
        chunk = rest;
    }
    Ok(row_count)
}

/// Splits a chunk into its first row and the remaining bytes.
pub(super) fn split_first_row(chunk: &[u8]) -> Option<(Row<'_>, &[u8])> {
    let (row_header, rest) = chunk.split_first_chunk::<ROW_HEADER_BYTES>()?;
    let [space_number, k0, k1, k2, k3, v0, v1, v2, v3] = *row_header;
    let space = *Space::ALL.get(usize::from(space_number))?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes([k0, k1, k2, k3]) as usize)?;
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return None;
    }
    let (value, rest) = match u32::from_le_bytes([v0, v1, v2, v3]) {
        TOMBSTONE_VALUE_LEN => (None, rest),
        value_len => rest
            .split_at_checked(value_len as usize)
            .map(|(value, rest)| (Some(value), rest))?,
    };
    Some((Row { space, key, value }, rest))
}

/// A decoded row, borrowed from its chunk.
pub(super) struct Row<'a> {
    pub(super) space: Space,
    pub(super) key: &'a [u8],
    /// `None` for a deleted row.
    pub(super) value: Option<&'a [u8]>,
}
