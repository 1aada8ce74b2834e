//! Wakes the requests that wait for an object's row to change.

use crate::table::{Changes, Space};
use std::hash::{DefaultHasher, Hasher as _};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Rows share notifiers by hash, so waiters need no registration, but may be woken for another row.
const NOTIFIER_COUNT: usize = 2048;

pub(crate) struct ObjectChanges(Vec<Notify>);

impl Default for ObjectChanges {
    fn default() -> Self {
        Self((0..NOTIFIER_COUNT).map(|_| Notify::new()).collect())
    }
}

impl ObjectChanges {
    /// Completes at the first change after this call, even if it is polled only later.
    pub(crate) fn next_change(&self, row_key: &[u8]) -> Notified<'_> {
        self.notifier(row_key).notified()
    }

    /// Returns whom to notify once `changes` are visible.
    pub(super) fn notifiers_for(&self, changes: &Changes) -> Vec<&Notify> {
        changes
            .iter()
            .filter(|(space, ..)| *space == Space::Objects)
            .map(|(_, row_key, _)| self.notifier(row_key))
            .collect()
    }

    fn notifier(&self, row_key: &[u8]) -> &Notify {
        let mut hasher = DefaultHasher::new();
        hasher.write(row_key);
        &self.0[hasher.finish() as usize % NOTIFIER_COUNT]
    }
}
