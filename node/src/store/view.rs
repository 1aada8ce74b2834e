//! Type-erased access to a disk's shared state.

use super::index::CopyPage;
use super::inventory::ShardInventory;
use super::metadata_incarnation::MetadataIncarnation;
use super::progress::ScanProgress;
use super::record::ShardKey;
use super::shared::{DiskHealth, SharedDiskState};
use crate::disk::{Disk, IoMode};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tenfour_types::shard_service::{ShardError, Topology};

/// The operations on `SharedDiskState` that [`DiskStore`](super::DiskStore) needs. They let the
/// store avoid being generic over the disk type.
pub(super) trait ErasedDiskState: ShardInventory {
    fn health(&self) -> &DiskHealth;
    fn live_records_and_bytes(&self) -> (u64, u64);
    fn shard_capacity_bytes(&self) -> u64;
    fn io_mode(&self) -> IoMode;
    fn damaged_keys(&self) -> Vec<ShardKey>;
    fn list_copies(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, ShardError>;
    fn metadata_incarnation(&self) -> io::Result<Option<MetadataIncarnation>>;
    fn save_metadata_incarnation(&self, incarnation: &MetadataIncarnation) -> io::Result<()>;
    fn save_topology(&self, topology: &Topology) -> io::Result<()>;
    fn rebuild_progress(&self) -> Option<&ScanProgress>;
    fn is_accepting_requests(&self) -> bool;
    fn include_headers_in_checkpoints(&self);
    fn signal_threads_to_stop(&self);
    fn dead_bytes(&self) -> u64;
    fn compaction_rate_and_moved_bytes(&self) -> (&AtomicU64, &AtomicU64);
}

impl<D: Disk> ErasedDiskState for Arc<SharedDiskState<D>> {
    fn health(&self) -> &DiskHealth {
        &self.health
    }
    fn live_records_and_bytes(&self) -> (u64, u64) {
        self.space.live_records_and_bytes()
    }
    fn shard_capacity_bytes(&self) -> u64 {
        self.space.shard_capacity_bytes()
    }
    fn io_mode(&self) -> IoMode {
        self.disk.io_mode()
    }
    fn damaged_keys(&self) -> Vec<ShardKey> {
        self.index.damaged_keys()
    }
    fn list_copies(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, ShardError> {
        let rebuild_generation = self.index.rebuild_generation();
        let page = self
            .index
            .list_copies(after_key, limit)
            .map_err(|error| self.handle_index_error(&error))?;
        // Never return a page from an incomplete index: the caller would treat the unlisted shards
        // as lost.
        if self.index.was_complete_since(rebuild_generation) {
            Ok(page)
        } else {
            Err(ShardError::Overloaded)
        }
    }
    fn metadata_incarnation(&self) -> io::Result<Option<MetadataIncarnation>> {
        MetadataIncarnation::read(&self.disk)
    }
    fn save_metadata_incarnation(&self, incarnation: &MetadataIncarnation) -> io::Result<()> {
        incarnation.write(&self.disk)
    }
    fn save_topology(&self, topology: &Topology) -> io::Result<()> {
        // Check that the superblock file still exists, so that nothing is written into the mount
        // point of a disk that was just unmounted.
        self.disk
            .identity(super::superblock::SUPERBLOCK_FILE_NAME)?;
        super::topology::write(&self.disk, topology)
    }
    fn rebuild_progress(&self) -> Option<&ScanProgress> {
        (self.index.is_broken() || self.index.is_incomplete()).then_some(&self.rebuild_progress)
    }
    fn is_accepting_requests(&self) -> bool {
        !self.index.is_broken()
    }
    fn include_headers_in_checkpoints(&self) {
        self.space.lock().include_headers_in_checkpoints();
    }
    fn signal_threads_to_stop(&self) {
        self.rebuild_progress.cancel();
        self.space.lock().is_stopping = true;
        self.space.maintenance_wakeup.notify_all();
        self.space.space_ready.notify_all();
        self.space.compactor_wakeup.notify_all();
    }
    fn dead_bytes(&self) -> u64 {
        self.space.dead_bytes.load(Ordering::Relaxed)
    }
    fn compaction_rate_and_moved_bytes(&self) -> (&AtomicU64, &AtomicU64) {
        (
            &self.space.compaction_bytes_per_second,
            &self.space.compaction_moved_bytes,
        )
    }
}
