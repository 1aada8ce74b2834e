//! An overlay holds uncommitted changes on top of a table, while a batch of commands is applied.
//!
//! Reads see the changes. Dropping the overlay discards them.

use super::{RowVisitor, ScanControl, Space, Table, TableError, TableMut};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;

type RowChanges = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Rows to set (`Some`) and to remove (`None`), by key space and key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    spaces: [RowChanges; Space::COUNT],
}

impl Changes {
    pub fn iter(&self) -> impl Iterator<Item = (Space, &[u8], Option<&[u8]>)> {
        Space::ALL
            .into_iter()
            .zip(&self.spaces)
            .flat_map(|(space, rows)| {
                rows.iter()
                    .map(move |(key, value)| (space, key.as_slice(), value.as_deref()))
            })
    }
    pub fn len(&self) -> usize {
        self.spaces.iter().map(BTreeMap::len).sum()
    }
    /// Sets the value of a key, or marks the key as removed if `value` is `None`.
    pub fn set(&mut self, space: Space, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.spaces[space as usize].insert(key, value);
    }
    fn rows(&self, space: Space) -> &RowChanges {
        &self.spaces[space as usize]
    }
}

impl IntoIterator for Changes {
    type Item = (Space, Vec<u8>, Option<Vec<u8>>);
    type IntoIter = Box<dyn Iterator<Item = Self::Item>>;

    fn into_iter(self) -> Self::IntoIter {
        let spaces = Space::ALL.into_iter().zip(self.spaces);
        Box::new(spaces.flat_map(|(space, rows)| {
            rows.into_iter()
                .map(move |(key, value)| (space, key, value))
        }))
    }
}

/// A table with uncommitted changes on top.
pub struct Overlay<'a, T: Table + ?Sized> {
    base_table: &'a T,
    changes: Changes,
    /// Caches the [`Space::State`] rows read from the base table, because every command of a batch
    /// reads the same few rows. A `None` value means that the row does not exist.
    state_cache: RefCell<RowChanges>,
}

impl<'a, T: Table + ?Sized> Overlay<'a, T> {
    pub fn new(base_table: &'a T) -> Self {
        Self {
            base_table,
            changes: Changes::default(),
            state_cache: RefCell::default(),
        }
    }
    pub fn into_changes(self) -> Changes {
        self.changes
    }
}

impl<T: Table + ?Sized> TableMut for Overlay<'_, T> {
    fn put(&mut self, space: Space, key: Vec<u8>, value: Vec<u8>) {
        self.changes.spaces[space as usize].insert(key, Some(value));
    }
    fn remove(&mut self, space: Space, key: &[u8]) {
        self.changes.spaces[space as usize].insert(key.to_vec(), None);
    }
}

impl<T: Table + ?Sized> Table for Overlay<'_, T> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        if let Some(value) = self.changes.rows(space).get(key) {
            return Ok(value.clone());
        }
        if space != Space::State {
            return self.base_table.get(space, key);
        }
        if let Some(value) = self.state_cache.borrow().get(key) {
            return Ok(value.clone());
        }
        let value = self.base_table.get(space, key)?;
        self.state_cache
            .borrow_mut()
            .insert(key.to_vec(), value.clone());
        Ok(value)
    }

    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError> {
        let mut changed_rows = self
            .changes
            .rows(space)
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .peekable();
        let mut is_stopped = false;
        self.base_table.scan(space, start, &mut |key, value| {
            while let Some((changed_key, new_value)) =
                changed_rows.next_if(|(changed_key, _)| changed_key.as_slice() < key)
            {
                if let Some(new_value) = new_value
                    && visit(changed_key, new_value)? == ScanControl::Stop
                {
                    is_stopped = true;
                    return Ok(ScanControl::Stop);
                }
            }
            let control =
                match changed_rows.next_if(|(changed_key, _)| changed_key.as_slice() == key) {
                    None => visit(key, value)?,
                    Some((_, Some(new_value))) => visit(key, new_value)?,
                    Some((_, None)) => ScanControl::Continue,
                };
            is_stopped = control == ScanControl::Stop;
            Ok(control)
        })?;
        for (changed_key, new_value) in changed_rows {
            if is_stopped {
                break;
            }
            if let Some(new_value) = new_value {
                is_stopped = visit(changed_key, new_value)? == ScanControl::Stop;
            }
        }
        Ok(())
    }
}
