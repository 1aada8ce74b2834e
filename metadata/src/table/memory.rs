//! In-memory tables.

use super::{Changes, RowVisitor, ScanControl, Space, Table, TableError, TableMut};
use std::collections::BTreeMap;
use std::ops::Bound;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryTable {
    spaces: [BTreeMap<Vec<u8>, Vec<u8>>; Space::COUNT],
}

impl MemoryTable {
    pub fn apply(&mut self, changes: Changes) {
        for (space, key, value) in changes {
            match value {
                Some(value) => self.put(space, key, value),
                None => self.remove(space, &key),
            }
        }
    }
    /// Returns the number of rows in a space.
    #[cfg(test)]
    pub fn len(&self, space: Space) -> usize {
        self.spaces[space as usize].len()
    }
}

impl Table for MemoryTable {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        Ok(self.spaces[space as usize].get(key).cloned())
    }
    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        for (key, value) in
            self.spaces[space as usize].range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
        {
            if visit(key, value)? == ScanControl::Stop {
                break;
            }
        }
        Ok(())
    }
}

impl TableMut for MemoryTable {
    fn put(&mut self, space: Space, key: Vec<u8>, value: Vec<u8>) {
        self.spaces[space as usize].insert(key, value);
    }
    fn remove(&mut self, space: Space, key: &[u8]) {
        self.spaces[space as usize].remove(key);
    }
}
