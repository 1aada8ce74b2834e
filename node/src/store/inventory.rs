//! The `DiskStore` methods that scrub and repair use. These methods find missing shards, track the
//! shards that must be rebuilt, and save what they keep across restarts.
//!
//! Nothing here reads shard records. Calls may block on I/O to the shard index, so async callers
//! must use `run_blocking`.
//!
//! Invariant: an unreadable index takes the disk out of service until the index is rebuilt.

mod findings_file;

use super::DiskStore;
use super::index::Index;
use super::open::RESTART_SEQUENCE_SKIP;
use super::record::ShardKey;
use super::segment::{FIRST_RECORD_OFFSET, segment_file_name};
use super::shared::SharedDiskState;
use crate::disk::Disk;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tenfour_metadata_client::api::claims::DiskProgress;
use tenfour_types::shard_service::ShardError;

/// Type-erased access to `SharedDiskState`, so that [`DiskStore`] need not be generic over the disk
/// type.
pub(super) trait ShardInventory: Send + Sync {
    fn is_missing(&self, key: &ShardKey) -> Result<bool, ShardError>;
    fn shard_index(&self) -> &Index;
    fn load_findings(&self) -> io::Result<BTreeSet<ShardKey>>;
    fn save_findings(&self, keys: &BTreeSet<ShardKey>) -> io::Result<()>;
    fn mark_unreferenced(&self, key: &ShardKey);
    fn load_value(&self, name: &str) -> Option<Vec<u8>>;
    fn save_value(&self, name: &str, value: &[u8]);
    fn next_sequence(&self) -> u64;
    fn has_short_segment(&self) -> bool;
}

impl<D: Disk> ShardInventory for Arc<SharedDiskState<D>> {
    fn is_missing(&self, key: &ShardKey) -> Result<bool, ShardError> {
        match self.locate(key) {
            Ok(_) => Ok(false),
            Err(ShardError::NotFound | ShardError::Damaged) => Ok(true),
            Err(error) => Err(error),
        }
    }
    fn shard_index(&self) -> &Index {
        &self.index
    }
    fn load_findings(&self) -> io::Result<BTreeSet<ShardKey>> {
        findings_file::read(&self.disk)
    }
    fn save_findings(&self, keys: &BTreeSet<ShardKey>) -> io::Result<()> {
        let _guard = self.index.findings_file_lock.lock();
        findings_file::write(&self.disk, keys)
    }
    fn mark_unreferenced(&self, key: &ShardKey) {
        self.index
            .mark_unreferenced(key, self.is_missing(key) != Ok(true));
    }
    fn load_value(&self, name: &str) -> Option<Vec<u8>> {
        self.index.load_value(name).unwrap_or_else(|error| {
            self.handle_index_error(&error);
            None
        })
    }
    fn save_value(&self, name: &str, value: &[u8]) {
        if self.has_space_for_index()
            && let Err(error) = self.index.save_value(name, value)
        {
            tracing::warn!(
                target_id = %self.health.disk_id,
                name,
                %error,
                "failed to save a value in the disk's shard index"
            );
        }
    }
    fn next_sequence(&self) -> u64 {
        self.space.lock().next_sequence
    }
    fn has_short_segment(&self) -> bool {
        let segment_numbers: Vec<u32> = self.space.lock().segments.keys().copied().collect();
        segment_numbers.into_iter().any(|number| {
            let live_bytes = || {
                let state = self.space.lock();
                let segment = state.segments.get(&number);
                segment.map_or(0, |segment| segment.live_stats.bytes)
            };
            // The segment may be filled or freed while its length is read.
            let earlier_live_bytes = live_bytes();
            let file = self.disk.open(&segment_file_name(number));
            file.and_then(|file| self.disk.length(&file))
                .is_ok_and(|file_bytes| {
                    let record_bytes = file_bytes.saturating_sub(FIRST_RECORD_OFFSET.into());
                    record_bytes < earlier_live_bytes.min(live_bytes())
                })
        })
    }
}

impl<M> DiskStore<M> {
    /// Returns those of `keys` that are not in the shard index, or whose segment file is gone.
    /// Reads no records.
    pub fn find_missing(&self, mut keys: Vec<ShardKey>) -> Result<Vec<ShardKey>, ShardError> {
        let mut lookup_result = Ok(());
        keys.retain(|key| match self.shared_state.is_missing(key) {
            Ok(is_missing) => is_missing,
            Err(error) => {
                lookup_result = Err(error);
                false
            }
        });
        lookup_result.map(|()| keys)
    }

    /// Whether the shard was found damaged since the disk was opened, and has not been stored again.
    pub fn is_marked_damaged(&self, key: &ShardKey) -> bool {
        self.shared_state.shard_index().is_marked_damaged(key)
    }

    /// Adds a shard to [`Self::damaged_keys`] because it belongs on this disk but is missing.
    pub fn mark_missing(&self, key: ShardKey) {
        self.shared_state.shard_index().mark_damaged(key);
    }

    /// Removes a shard from [`Self::damaged_keys`] because no stripe row references it.
    pub fn mark_unreferenced(&self, key: &ShardKey) {
        self.shared_state.mark_unreferenced(key);
    }

    /// Returns the bad shards that must still be known after a restart.
    pub(crate) fn findings(&self) -> BTreeSet<ShardKey> {
        self.shared_state.shard_index().findings()
    }

    /// Waits until a shard is marked as bad, unless one was since the last call returned.
    pub(crate) async fn wait_for_new_finding(&self) {
        let index = self.shared_state.shard_index();
        index.damage_marked.notified().await;
    }

    /// Returns the keys last passed to [`Self::save_findings`].
    pub(crate) fn load_findings(&self) -> io::Result<BTreeSet<ShardKey>> {
        self.shared_state.load_findings()
    }

    pub(crate) fn save_findings(&self, keys: &BTreeSet<ShardKey>) -> io::Result<()> {
        self.shared_state.save_findings(keys)
    }

    /// Asks repair to list the shards of the metadata backups, of which this disk may have lost some.
    pub(crate) fn request_backup_audit(&self) {
        let count = &self.shared_state.shard_index().backup_audit_request_count;
        count.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns how many calls of [`Self::request_backup_audit`] repair has yet to complete.
    pub(crate) fn backup_audit_request_count(&self) -> u64 {
        let count = &self.shared_state.shard_index().backup_audit_request_count;
        count.load(Ordering::Acquire)
    }

    pub(crate) fn complete_backup_audit_requests(&self, completed_count: u64) {
        let count = &self.shared_state.shard_index().backup_audit_request_count;
        count.fetch_sub(completed_count, Ordering::AcqRel);
    }

    /// Records that repair has given up on a shard for now, because too few others are left.
    pub(crate) fn mark_unrecoverable(&self, key: ShardKey) {
        if self.shared_state.shard_index().is_marked_damaged(&key) {
            self.unrecoverable_keys.lock().insert(key);
        }
    }

    /// Returns how many of [`Self::damaged_keys`] repair can still be expected to rebuild.
    pub(crate) fn pending_repair_count(&self) -> usize {
        let damaged_keys = BTreeSet::from_iter(self.damaged_keys());
        let mut unrecoverable_keys = self.unrecoverable_keys.lock();
        unrecoverable_keys.retain(|key| damaged_keys.contains(key));
        damaged_keys.len() - unrecoverable_keys.len()
    }

    /// Whether a segment file is too short for the copies that the index places in it.
    pub fn has_short_segment(&self) -> bool {
        self.shared_state.has_short_segment()
    }

    /// Returns the progress that recovery found.
    pub fn progress_at_open(&self) -> DiskProgress {
        self.progress_at_open
    }

    /// Returns a progress that the next recovery reaches, unless the disk loses durable data.
    pub fn progress(&self) -> DiskProgress {
        let (shard_count, shard_bytes) = self.shared_state.live_records_and_bytes();
        // The numbers that recovery skipped are durable only once a record follows them.
        let recovered_sequence = self.progress_at_open.sequence;
        let sequence = Some(self.next_sequence())
            .filter(|sequence| *sequence > recovered_sequence + RESTART_SEQUENCE_SKIP)
            .unwrap_or(recovered_sequence);
        DiskProgress {
            sequence,
            shard_count,
            shard_bytes,
        }
    }

    /// Returns the value last passed to [`Self::save_value`]. A power loss may bring back an older
    /// value. Returns `None` if the shard index, which stores the value, has been lost since it was
    /// saved.
    pub fn load_value(&self, name: &str) -> Option<Vec<u8>> {
        self.shared_state.load_value(name)
    }

    /// Saves a small value that survives a restart. Best effort: the value is dropped if the disk
    /// is full.
    pub fn save_value(&self, name: &str, value: &[u8]) {
        self.shared_state.save_value(name, value);
    }

    /// Returns the next write sequence number. Every shard that is already on the disk has a lower
    /// [`super::StoredCopy::sequence`]. Shards that are stored or moved later get this number or a
    /// higher one.
    pub fn next_sequence(&self) -> u64 {
        self.shared_state.next_sequence()
    }

    /// Returns the number of stores and fetches since the disk was opened. Background tasks use it
    /// to detect foreground load.
    pub fn request_count(&self) -> u64 {
        self.shared_state
            .health()
            .request_count
            .load(Ordering::Relaxed)
    }
}
