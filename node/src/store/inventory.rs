//! What scrub and repair ask about a target beside its shards' bytes: what its index lacks, which copies have to be rebuilt,
//! and the little that a scrubber keeps over a restart.
//!
//! Nothing here reads a record. All of it may wait for the index's own files: it is called where that is allowed. Invariant: an index that
//! cannot be read takes the target out of service, as everywhere.

use super::Target;
use super::record::ShardKey;
use super::shared::Shared;
use crate::disk::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_types::shard_service::ShardError;

/// [`Target`] asks this of the shared state, whatever the disk's type.
pub(super) trait Inventory: Send + Sync {
    fn is_missing(&self, key: &ShardKey) -> Result<bool, ShardError>;
    fn mark_missing(&self, key: ShardKey);
    fn mark_unreferenced(&self, key: &ShardKey);
    fn load_value(&self, name: &str) -> Option<Vec<u8>>;
    fn save_value(&self, name: &str, value: &[u8]);
    fn next_sequence(&self) -> u64;
}

impl<D: Disk> Inventory for Arc<Shared<D>> {
    fn is_missing(&self, key: &ShardKey) -> Result<bool, ShardError> {
        match self.locate(key) {
            Ok(_) => Ok(false),
            Err(ShardError::NotFound | ShardError::Damaged) => Ok(true),
            Err(error) => Err(error),
        }
    }
    fn mark_missing(&self, key: ShardKey) {
        self.index.mark_damaged(key);
    }
    fn mark_unreferenced(&self, key: &ShardKey) {
        self.index.mark_unreferenced(key, self.is_missing(key) != Ok(true));
    }
    fn load_value(&self, name: &str) -> Option<Vec<u8>> {
        self.index.load_value(name).unwrap_or_else(|error| {
            self.index_failed(&error);
            None
        })
    }
    fn save_value(&self, name: &str, value: &[u8]) {
        if self.has_space_for_index()
            && let Err(error) = self.index.save_value(name, value)
        {
            tracing::warn!(target_id = %self.health.target, name, %error, "failed to save a value in the index");
        }
    }
    fn next_sequence(&self) -> u64 {
        self.space.lock().next_sequence
    }
}

impl<M> Target<M> {
    /// Which of these shards the index does not list, or lists in a segment that is gone. Nothing is read to find out.
    pub fn missing(&self, mut keys: Vec<ShardKey>) -> Result<Vec<ShardKey>, ShardError> {
        let mut failed = Ok(());
        keys.retain(|key| match self.view.is_missing(key) {
            Ok(is_missing) => is_missing,
            Err(error) => {
                failed = Err(error);
                false
            }
        });
        failed.map(|()| keys)
    }

    /// A shard should be here and is not: from now on it is one of [`Target::damaged`].
    pub fn mark_missing(&self, key: ShardKey) {
        self.view.mark_missing(key);
    }

    /// No stripe names the shard: it is none of [`Target::damaged`] any more.
    pub fn mark_unreferenced(&self, key: &ShardKey) {
        self.view.mark_unreferenced(key);
    }

    /// What [`Target::save_value`] was given last under a name, or something older after a power cut; nothing once the index was lost.
    pub fn load_value(&self, name: &str) -> Option<Vec<u8>> {
        self.view.load_value(name)
    }

    /// Keeps a small value for the next start, without a promise: on a full disk it is not kept.
    pub fn save_value(&self, name: &str, value: &[u8]) {
        self.view.save_value(name, value);
    }

    /// All copies that it holds now have a lower [`super::Held::sequence`], and those that are stored or moved from now on a higher one.
    pub fn next_sequence(&self) -> u64 {
        self.view.next_sequence()
    }

    /// Stores and fetches that were asked for since it was opened: whoever works in the background sees whether it is alone.
    pub fn requests(&self) -> u64 {
        self.view.health().requests.load(Ordering::Relaxed)
    }
}
