//! The rows of objects that have been appended to.
//!
//! Such an object's body is `Body::Chunks`. Its chunks are keyed by the manifest's
//! `version`, which appends do not change, and by their end offset, so one seek finds any byte.
//!
//! Invariant: the chunks are not empty, and cover the object without gaps. The bytes at an offset
//! never change, so a reader that stops at the size that it looked up sees one state of the object.

use super::stripes;
use crate::state::keys::{self, tag};
use crate::state::rows;
use crate::table::{ScanControl, Space, Table, TableError, TableMut};
use serde::{Deserialize, Serialize};
use tenfour_metadata_client::api::index::{CHUNKS_MAX, Chunk};
use tenfour_types::{Checksum, CommandId, Extent, Manifest};

#[derive(Serialize, Deserialize)]
pub(super) struct ChunkRow {
    pub(super) chunk: Chunk,
    pub(super) extents: Vec<Extent>,
}

#[derive(Default)]
pub(super) struct AppendState {
    /// See `UnmergedObject`.
    pub(super) merged_below: u64,
    /// If this is not zero, the object has an `UNMERGED` row.
    pub(super) new_append_count: u64,
    /// Each recent writer's last append, newest first. Every append rewrites them, so they follow
    /// the row's other fields as raw bytes.
    pub(super) last_appends: Vec<LastAppend>,
    /// Set by `StrictAppend`, and so only once no replica of an older release is left, which would
    /// drop the state. Stored as one more byte after `last_appends`.
    pub(super) survives_encryption: bool,
}

/// The writer's id, a hash of the append's offset, length and CRCs, and the ETag that it produced.
pub(super) type LastAppend = [[u8; 16]; 3];

impl AppendState {
    pub(super) fn load(table: &dyn Table, version: CommandId) -> Result<Self, TableError> {
        let row_key = keys::state_of_version(tag::APPEND_STATE, version);
        let Some(row) = table.get(Space::State, &row_key)? else {
            return Ok(Self::default());
        };
        let (merged_below, new_append_count, bytes): (_, _, &[u8]) = rows::decode(&row)?;
        let flag_bytes = bytes.len() % size_of::<LastAppend>();
        if flag_bytes > 1 {
            return Err(TableError::Corrupt(
                "the list of an appended object's writers is truncated".into(),
            ));
        }
        Ok(Self {
            merged_below,
            new_append_count,
            last_appends: bytes.as_chunks().0.as_chunks().0.to_vec(),
            survives_encryption: flag_bytes == 1,
        })
    }

    pub(super) fn save(
        &self,
        table: &mut dyn TableMut,
        version: CommandId,
    ) -> Result<(), TableError> {
        let bytes = self.last_appends.as_flattened().as_flattened();
        let length = bytes.len() + usize::from(self.survives_encryption);
        let mut row = rows::encode(&(self.merged_below, self.new_append_count, length))?;
        row.extend_from_slice(bytes);
        row.extend(self.survives_encryption.then_some(1_u8));
        let row_key = keys::state_of_version(tag::APPEND_STATE, version);
        table.put(Space::State, row_key, row);
        Ok(())
    }
}

/// Gives an object's encrypted copy the writers of the plaintext, so that their retries are still
/// recognized.
pub(super) fn copy_writers(
    table: &mut dyn TableMut,
    plaintext_version: CommandId,
    copy_version: CommandId,
) -> Result<(), TableError> {
    let state = AppendState::load(table, plaintext_version)?;
    if !state.survives_encryption {
        return Ok(());
    }
    let copied_state = AppendState {
        merged_below: 0,
        new_append_count: 0,
        ..state
    };
    copied_state.save(table, copy_version)
}

/// Frees the [`AppendState`] of a replaced object that has no chunks. It has one if an empty append
/// created it, or if it was encrypted after its last append.
pub(super) fn free_state(table: &mut dyn TableMut, manifest: &Manifest) -> Result<(), TableError> {
    // The ETag of an append ends in `-1`. This spares other objects the lookup.
    if manifest.etag.parts == Some(1) {
        let row_key = keys::state_of_version(tag::APPEND_STATE, manifest.version);
        if table.get(Space::State, &row_key)?.is_some() {
            table.remove(Space::State, &row_key);
        }
    }
    Ok(())
}

/// Stores `extents` as the chunk at `offset`, unless there are none.
pub(super) fn put(
    table: &mut dyn TableMut,
    version: CommandId,
    offset: u64,
    extents: Vec<Extent>,
    crc: Option<Checksum>,
) -> Result<Chunk, TableError> {
    let size = extents.iter().map(|extent| u64::from(extent.bytes)).sum();
    let chunk = Chunk { offset, size, crc };
    let row = ChunkRow { chunk, extents };
    if size > 0 {
        let row_key = keys::chunk(version, row.chunk.end());
        rows::put(table, Space::State, row_key, &row)?;
    }
    Ok(row.chunk)
}

/// Returns the chunks that overlap `start..end`. Stops once they have `extents_max` extents.
pub(super) fn load(
    table: &dyn Table,
    version: CommandId,
    (start, end): (u64, u64),
    extents_max: usize,
) -> Result<Vec<ChunkRow>, TableError> {
    let mut chunk_rows = Vec::new();
    let mut extent_count = 0;
    scan(table, version, start, |row| {
        extent_count += row.extents.len();
        let wants_more = row.chunk.end() < end && extent_count < extents_max;
        chunk_rows.push(row);
        wants_more
    })?;
    Ok(chunk_rows)
}

/// Returns up to `CHUNKS_MAX` chunks, from the one that holds the byte at `offset`.
pub(super) fn list(
    table: &dyn Table,
    version: CommandId,
    offset: u64,
) -> Result<Vec<Chunk>, TableError> {
    let mut chunks = Vec::new();
    scan(table, version, offset, |row| {
        chunks.push(row.chunk);
        chunks.len() < CHUNKS_MAX
    })?;
    Ok(chunks)
}

/// Visits the chunks that end after `offset`, for as long as `visit` returns true.
fn scan(
    table: &dyn Table,
    version: CommandId,
    offset: u64,
    mut visit: impl FnMut(ChunkRow) -> bool,
) -> Result<(), TableError> {
    let prefix = keys::state_of_version(tag::CHUNK, version);
    let start_key = keys::chunk(version, offset.saturating_add(1));
    rows::scan_prefix(table, Space::State, &prefix, &start_key, &mut |_, value| {
        Ok(if visit(rows::decode(value)?) {
            ScanControl::Continue
        } else {
            ScanControl::Stop
        })
    })
}

/// Frees some chunks of a replaced object. Returns whether all of its rows are gone.
pub(super) fn free(
    table: &mut dyn TableMut,
    manifest: &Manifest,
    row_budget: &mut usize,
) -> Result<bool, TableError> {
    let version = manifest.version;
    // Keep a cursor, so that no scan has to skip the tombstones of the chunks that are gone.
    let cursor_key = keys::state_of_version(tag::CHUNKS_FREED_BELOW, version);
    let start = rows::get(table, Space::State, &cursor_key)?.unwrap_or(0);
    let mut freed_below = manifest.size;
    for row in load(table, version, (start, manifest.size), *row_budget)? {
        for extent in &row.extents {
            stripes::release_extent(table, extent)?;
        }
        *row_budget = row_budget.saturating_sub(row.extents.len());
        freed_below = row.chunk.end();
        table.remove(Space::State, &keys::chunk(version, freed_below));
    }
    if freed_below < manifest.size {
        rows::put(table, Space::State, cursor_key, &freed_below)?;
        return Ok(false);
    }
    for tag in [tag::APPEND_STATE, tag::UNMERGED, tag::CHUNKS_FREED_BELOW] {
        table.remove(Space::State, &keys::state_of_version(tag, version));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::MemoryTable;
    use tenfour_types::LeaseId;

    #[test]
    fn append_state_with_a_partial_writer_is_corrupt() {
        let version = CommandId {
            lease: LeaseId(1),
            sequence: 1,
        };
        let row_key = keys::state_of_version(tag::APPEND_STATE, version);
        let load = |writer_bytes: usize| {
            let mut table = MemoryTable::default();
            let row = rows::encode(&(0_u64, 1_u64, vec![7_u8; writer_bytes])).unwrap();
            table.put(Space::State, row_key.clone(), row);
            AppendState::load(&table, version).map(|state| state.last_appends)
        };
        assert_eq!(load(96).unwrap(), [[[7; 16]; 3]; 2]);
        for writer_bytes in [64, 95] {
            assert!(matches!(load(writer_bytes), Err(TableError::Corrupt(_))));
        }
    }
}
