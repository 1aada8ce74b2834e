//! An in-memory store, which tests use as the reference for the other stores.

use super::snapshot::{self, SnapshotSummary};
use super::{Changes, MemoryTable, Store, Table, TableError, TableMut};
use parking_lot::RwLock;
use std::io::Read;
use std::sync::Arc;

/// A store whose data is lost when it is dropped.
#[derive(Default)]
pub struct MemoryStore {
    table: RwLock<Arc<MemoryTable>>,
}

impl MemoryStore {
    pub fn new() -> Self {
        Self::default()
    }
}

impl Store for MemoryStore {
    fn read<R>(
        &self,
        read_fn: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError> {
        read_fn(&**self.table.read())
    }
    fn commit(&self, changes: Changes) -> Result<(), TableError> {
        Arc::make_mut(&mut self.table.write()).apply(changes);
        Ok(())
    }
    fn checkpoint(&self) -> Result<(), TableError> {
        Ok(())
    }
    fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError> {
        Ok(Box::new(MemoryTable::clone(&self.table.read())))
    }
    fn install(&self, snapshot_reader: &mut dyn Read) -> Result<SnapshotSummary, TableError> {
        let mut table = MemoryTable::default();
        let summary = snapshot::read_snapshot(snapshot_reader, &mut |space, key, value| {
            table.put(space, key.to_vec(), value.to_vec());
            Ok(())
        })?;
        *self.table.write() = Arc::new(table);
        Ok(summary)
    }
}
