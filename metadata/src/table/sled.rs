//! The store for metadata Raft group 0, which holds the cluster map, buckets and users. The rows
//! are kept in one tree of the embedded database sled, and also in a full in-memory copy (the
//! *mirror*).
//!
//! Reads use only the mirror. A reader holds the mirror's lock, so it never sees a partial commit.
//!
//! Large values are split into chunks, because sled stores values above `SLED_VALUE_BYTES_MAX` in
//! separate files that it never syncs. A chunk's key in the tree has three parts: the number of the
//! row's key space ([`Space`]), the row key and the chunk number.
//!
//! sled's own flush does not make writes durable, so the caller supplies a `sync_fn` that syncs
//! sled's file.

use super::snapshot::{self, SnapshotSummary};
use super::{Changes, MemoryTable, RowVisitor, Space, Store, Table, TableError, TableMut};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use tenfour_types::limits::SLED_VALUE_BYTES_MAX;

/// Maximum chunk size. Together with its key and sled's header, a chunk stays below
/// `SLED_VALUE_BYTES_MAX`.
const CHUNK_BYTES_MAX: usize = SLED_VALUE_BYTES_MAX - 2048;
/// Size of the chunk number at the end of each sled key. The chunk count at the start of each sled
/// value has the same size.
const CHUNK_NUMBER_BYTES: usize = 2;
/// Number of chunks at which a snapshot install applies its sled batch and starts a new one.
const INSTALL_BATCH_CHUNKS: usize = 256;

/// Makes sled's writes durable. Called after sled's own flush.
pub type SyncFn = Arc<dyn Fn() -> std::io::Result<()> + Send + std::marker::Sync>;

pub struct SledStore {
    database: sled::Db,
    store_name: String,
    sync_fn: SyncFn,
    current_tree: Mutex<CurrentTree>,
    mirror: RwLock<Arc<MemoryTable>>,
}

/// The sled tree that holds the current state. The store alternates between trees 0 and 1. A
/// snapshot is installed into the unused tree, so the old state stays intact until the install is
/// complete.
struct CurrentTree {
    tree_number: u8,
    tree: sled::Tree,
}

impl SledStore {
    /// Opens the store called `store_name` in the sled database, or creates an empty one.
    pub fn open(database: sled::Db, store_name: &str, sync_fn: SyncFn) -> Result<Self, TableError> {
        // The first time that a process applies a sled batch, sled spins until no other sled
        // operation is running. Apply an empty batch now, while nothing else runs.
        database
            .apply_batch(sled::Batch::default())
            .map_err(store_error)?;
        let tree_number = match database
            .get(current_tree_key(store_name))
            .map_err(store_error)?
            .as_deref()
        {
            None => 0,
            Some(&[number @ 0..=1]) => number,
            Some(_) => {
                return Err(TableError::Corrupt(format!(
                    "the metadata store {store_name} is corrupt: the stored id of its active sled tree is \
                     invalid"
                )));
            }
        };
        let tree = database
            .open_tree(tree_name(store_name, tree_number))
            .map_err(store_error)?;
        database
            .drop_tree(tree_name(store_name, 1 - tree_number))
            .map_err(store_error)?;
        let mirror = RwLock::new(Arc::new(load_tree(&tree)?));
        Ok(Self {
            database,
            store_name: store_name.to_owned(),
            sync_fn,
            current_tree: Mutex::new(CurrentTree { tree_number, tree }),
            mirror,
        })
    }

    fn flush_and_sync(&self) -> Result<(), TableError> {
        self.database.flush().map_err(store_error)?;
        Ok((self.sync_fn)()?)
    }
}

impl Store for SledStore {
    fn read<R>(
        &self,
        read_fn: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError> {
        // Hold the lock while reading, instead of cloning the `Arc`. If a clone existed, the next
        // commit would have to copy the whole mirror.
        read_fn(&**self.mirror.read())
    }

    fn commit(&self, changes: Changes) -> Result<(), TableError> {
        let current_tree = self.current_tree.lock();
        let mut batch = sled::Batch::default();
        let old_rows = self.mirror.read();
        for (space, key, value) in changes.iter() {
            let old_chunk_count = old_rows
                .get(space, key)?
                .map_or(0, |old_value| chunk_count(old_value.len()));
            let new_chunk_count = value.map_or(0, |value| chunk_count(value.len()));
            for chunk_number in new_chunk_count..old_chunk_count {
                batch.remove(chunk_key(space, key, chunk_number));
            }
            for (chunk_number, chunk) in value.into_iter().flat_map(split_into_chunks).enumerate() {
                batch.insert(chunk_key(space, key, chunk_number), chunk);
            }
        }
        drop(old_rows);
        current_tree.tree.apply_batch(batch).map_err(store_error)?;
        Arc::make_mut(&mut self.mirror.write()).apply(changes);
        Ok(())
    }

    fn checkpoint(&self) -> Result<(), TableError> {
        self.flush_and_sync()
    }

    fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError> {
        Ok(Box::new(Arc::clone(&self.mirror.read())))
    }

    fn install(&self, snapshot: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        let mut current_tree = self.current_tree.lock();
        let new_tree_number = 1 - current_tree.tree_number;
        self.database
            .drop_tree(tree_name(&self.store_name, new_tree_number))
            .map_err(store_error)?;
        let new_tree = self
            .database
            .open_tree(tree_name(&self.store_name, new_tree_number))
            .map_err(store_error)?;
        let mut new_mirror = MemoryTable::default();
        let mut batch = sled::Batch::default();
        let mut batch_chunk_count = 0;
        let summary = snapshot::read_snapshot(snapshot, &mut |space, key, value| {
            for (chunk_number, chunk) in split_into_chunks(value).enumerate() {
                batch.insert(chunk_key(space, key, chunk_number), chunk);
                batch_chunk_count += 1;
            }
            if batch_chunk_count >= INSTALL_BATCH_CHUNKS {
                new_tree
                    .apply_batch(std::mem::take(&mut batch))
                    .map_err(store_error)?;
                batch_chunk_count = 0;
            }
            new_mirror.put(space, key.to_vec(), value.to_vec());
            Ok(())
        })?;
        new_tree.apply_batch(batch).map_err(store_error)?;
        self.flush_and_sync()?;
        self.database
            .insert(current_tree_key(&self.store_name), &[new_tree_number])
            .map_err(store_error)?;
        self.flush_and_sync()?;
        *self.mirror.write() = Arc::new(new_mirror);
        *current_tree = CurrentTree {
            tree_number: new_tree_number,
            tree: new_tree,
        };
        self.database
            .drop_tree(tree_name(&self.store_name, 1 - new_tree_number))
            .map_err(store_error)?;
        Ok(summary)
    }
}

impl Table for Arc<MemoryTable> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        (**self).get(space, key)
    }
    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        (**self).scan(space, start, visit)
    }
}

fn current_tree_key(store_name: &str) -> String {
    format!("{store_name}.current")
}

fn tree_name(store_name: &str, tree_number: u8) -> String {
    format!("{store_name}.{tree_number}")
}

fn chunk_count(value_len: usize) -> usize {
    value_len.div_ceil(CHUNK_BYTES_MAX).max(1)
}

fn chunk_key(space: Space, key: &[u8], chunk_number: usize) -> Vec<u8> {
    let mut tree_key = Vec::with_capacity(1 + key.len() + CHUNK_NUMBER_BYTES);
    tree_key.push(space as u8);
    tree_key.extend_from_slice(key);
    tree_key.extend_from_slice(&(chunk_number as u16).to_be_bytes());
    tree_key
}

/// Splits a value into chunks, each prefixed with the chunk count.
fn split_into_chunks(value: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let total_chunks = chunk_count(value.len());
    (0..total_chunks).map(move |chunk_number| {
        let start = chunk_number * CHUNK_BYTES_MAX;
        let end = value.len().min(start + CHUNK_BYTES_MAX);
        let mut chunk = (total_chunks as u16).to_be_bytes().to_vec();
        chunk.extend_from_slice(value.get(start..end).unwrap_or_default());
        chunk
    })
}

/// Loads all rows of a tree. Reports corruption if a row lacks any of its chunks.
fn load_tree(tree: &sled::Tree) -> Result<MemoryTable, TableError> {
    let mut chunks_by_row: BTreeMap<(Space, Vec<u8>), BTreeMap<u16, Vec<u8>>> = BTreeMap::new();
    let mut chunk_counts: BTreeMap<(Space, Vec<u8>), usize> = BTreeMap::new();
    for tree_entry in tree {
        let (tree_key, chunk) = tree_entry.map_err(store_error)?;
        let corruption_error = || {
            TableError::Corrupt(format!(
                "the tables of metadata group 0 have a malformed row (key length {} bytes)",
                tree_key.len()
            ))
        };
        let (&space_number, rest) = tree_key.split_first().ok_or_else(corruption_error)?;
        let space = *Space::ALL
            .get(usize::from(space_number))
            .ok_or_else(corruption_error)?;
        let (key, &chunk_number) = rest
            .split_last_chunk::<CHUNK_NUMBER_BYTES>()
            .ok_or_else(corruption_error)?;
        let (&chunk_count_bytes, chunk_data) = chunk
            .split_first_chunk::<CHUNK_NUMBER_BYTES>()
            .ok_or_else(corruption_error)?;
        let space_and_key = (space, key.to_vec());
        chunk_counts.insert(
            space_and_key.clone(),
            usize::from(u16::from_be_bytes(chunk_count_bytes)),
        );
        chunks_by_row
            .entry(space_and_key)
            .or_default()
            .insert(u16::from_be_bytes(chunk_number), chunk_data.to_vec());
    }
    let mut table = MemoryTable::default();
    for ((space, key), chunks) in chunks_by_row {
        let has_contiguous_chunks = chunks.keys().copied().map(usize::from).eq(0..chunks.len());
        let space_and_key = (space, key);
        if !has_contiguous_chunks || chunk_counts.get(&space_and_key) != Some(&chunks.len()) {
            return Err(TableError::Corrupt(format!(
                "a large metadata row in key space {} is incomplete: some of its chunks are \
                 missing",
                space.name()
            )));
        }
        table.put(
            space,
            space_and_key.1,
            chunks.into_values().flatten().collect(),
        );
    }
    Ok(table)
}

fn store_error(error: sled::Error) -> TableError {
    TableError::Store(error.to_string())
}
