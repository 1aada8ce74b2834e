//! Read-only access to a disk's shards while its node is not running.
//!
//! Opening works as it does in a running node. It locks the disk, replays the log, and rebuilds the
//! shard index if necessary. No records can be appended.
//!
//! Invariant: returned data always belongs to the requested shard key. Each read verifies the
//! record's header, the shard's digest and every block's CRC.

use super::errors::OpenError;
use super::index::{CopyPage, Index, REBUILD_MESSAGE};
use super::open::{RecoveredState, recover_disk};
use super::progress::ScanProgress;
use super::reader::{FetchRange, ReadPlan};
use super::record::ShardKey;
use super::segment::{SegmentHeader, segment_file_name};
use super::superblock::{self, Superblock, read_superblock_from_dir};
use crate::disk::{AlignedBuffer, Disk, RealDisk, RealFile, read_one_range};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tenfour_types::ClusterId;
use tenfour_types::record::record_bytes;
use tenfour_types::shard_service::ShardError;

/// A disk opened without its node.
pub struct OfflineDiskStore {
    disk: RealDisk,
    superblock_file: superblock::OpenSuperblock<RealFile>,
    index: Index,
    segment_headers: BTreeMap<u32, SegmentHeader>,
}

impl OfflineDiskStore {
    /// Opens the disk in `dir`, which must belong to `cluster`. Blocks on disk I/O.
    pub fn open(dir: &Path, cluster: ClusterId) -> Result<Self, OpenError> {
        let superblock = read_superblock_from_dir(dir)?.ok_or(OpenError::Missing)?;
        let disk = RealDisk::open(dir)?;
        let superblock_file =
            superblock::open(&disk, (cluster, superblock.node_id, superblock.disk_id))?;
        // The capacity is irrelevant, since nothing is appended.
        let run_recovery = || {
            recover_disk(
                &disk,
                &superblock_file.superblock,
                0,
                &ScanProgress::default(),
                usize::MAX,
            )
        };
        let RecoveredState {
            mut index,
            mut space,
            ..
        } = run_recovery()?;
        // Verify the whole index now, since no maintenance thread is running to rebuild it later.
        if let Err(error) = index.check_readable() {
            tracing::warn!(directory = %dir.display(), %error, "{REBUILD_MESSAGE}");
            drop(index.recreate()?);
            RecoveredState { index, space, .. } = run_recovery()?;
        }
        let segment_headers = space
            .lock()
            .segments
            .iter()
            .map(|(segment_number, segment)| (*segment_number, segment.header))
            .collect();
        Ok(Self {
            disk,
            superblock_file,
            index,
            segment_headers,
        })
    }

    pub fn superblock(&self) -> &Superblock {
        &self.superblock_file.superblock
    }

    /// Returns a page of at most `limit` copies with keys greater than `after_key`, in key order.
    /// Blocks on disk I/O.
    pub fn list_copies(
        &self,
        after_key: Option<ShardKey>,
        limit: usize,
    ) -> Result<CopyPage, fjall::Error> {
        self.index.list_copies(after_key, limit)
    }

    /// Reads and verifies a shard's payload. Blocks on disk I/O.
    pub fn read_shard(&self, key: &ShardKey) -> Result<Vec<u8>, ShardError> {
        let row = self
            .index
            .get(key)
            .map_err(|_| ShardError::DiskIo)?
            .ok_or(ShardError::NotFound)?;
        let segment_header = self
            .segment_headers
            .get(&row.segment_number)
            .ok_or(ShardError::Damaged)?;
        if row.sequence < segment_header.min_sequence {
            return Err(ShardError::NotFound);
        }
        let mut record = AlignedBuffer::zeroed(record_bytes(row.payload_bytes as usize));
        let file = self.disk.open(&segment_file_name(row.segment_number));
        let file = file.map_err(|_| ShardError::DiskIo)?;
        let mut engine = self.disk.new_engine().map_err(|_| ShardError::DiskIo)?;
        read_one_range(&mut engine, &file, u64::from(row.offset), &mut record)
            .map_err(|_| ShardError::DiskIo)?;
        let range = FetchRange {
            key: *key,
            offset: 0,
            bytes: row.payload_bytes,
        };
        let plan = ReadPlan::new(range, row, Arc::new(file), segment_header.generation_id)
            .ok_or(ShardError::Damaged)?;
        let payload = plan.verified_bytes(&record, self.superblock().disk_id)?;
        Ok(payload.to_vec())
    }
}
