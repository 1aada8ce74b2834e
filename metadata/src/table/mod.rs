//! Ordered key-value tables that hold the state of one metadata Raft group. The Raft state machine
//! reads and writes them, and a [`Store`] persists them.
//!
//! A [`Table`] is a read-only view, and a [`TableMut`] is writable. The state machine buffers its
//! writes in an [`Overlay`]. A [`Store`] then commits the overlay's [`Changes`] atomically,
//! together with the id of the applied log entry. A command that fails halfway therefore changes
//! nothing.
//!
//! Three stores behave identically:
//! - [`SledStore`] is used by group 0, which holds the cluster configuration.
//! - [`FjallStore`] is used by the other groups, which hold object metadata.
//! - `MemoryStore` is the reference implementation for tests.
//!
//! This module does not interpret rows or read clocks.

pub(crate) mod change_log;
mod damage;
mod fjall;
mod flushes;
mod generations;
mod increment;
mod memory;
mod overlay;
#[cfg(any(test, feature = "fuzzing"))]
mod reference;
mod sled;
mod snapshot;
#[cfg(test)]
mod tests;
mod tombstones;

pub use fjall::FjallStore;
pub use increment::{read_increment, write_increment};
pub use memory::MemoryTable;
pub use overlay::{Changes, Overlay};
#[cfg(any(test, feature = "fuzzing"))]
pub use reference::MemoryStore;
pub use sled::SledStore;
pub use snapshot::{SnapshotError, SnapshotSummary, digest, write_snapshot};
pub(crate) use tombstones::CompactionThresholds;

use std::io::Read;
use thiserror::Error;

/// One of the key spaces of a `Table`. Each key space is a separate ordered map. The discriminant
/// is stored on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Space {
    /// Raft's own rows: the last applied log id and the membership. The state machine never
    /// accesses them.
    Raft = 0,
    /// Small bookkeeping rows. Group 0 keeps all its state here. The other groups store, for
    /// example:
    /// - the group's id and configuration version;
    /// - the gateways' leases;
    /// - the buckets that are closed to writes;
    /// - the progress of moving object keys to other groups;
    /// - the stripe table's secondary index.
    State = 1,
    /// Stored replies, for deduplicating retried commands. A reply is kept until the command's
    /// sender reports that it will no longer retry that command or any earlier one.
    Replies = 2,
    /// Object versions. Noncurrent versions and delete markers are in a separate key range from
    /// current versions.
    Objects = 3,
    /// Multipart uploads, both in progress and completed.
    Uploads = 4,
    /// Parts of multipart uploads in progress, and of the objects created by completed uploads.
    Parts = 5,
    /// The stripe table: one row per erasure-coded stripe, with its placement group, shard digests
    /// and live bytes.
    Stripes = 6,
    /// Versions that were replaced or deleted, but that reads in progress may still need.
    ReplacedVersions = 7,
    /// Object data that is waiting to be freed, ordered by the Raft log index at which it was
    /// overwritten or deleted.
    ReleaseQueue = 8,
}

impl Space {
    pub const COUNT: usize = 9;
    pub const ALL: [Self; Self::COUNT] = [
        Self::Raft,
        Self::State,
        Self::Replies,
        Self::Objects,
        Self::Uploads,
        Self::Parts,
        Self::Stripes,
        Self::ReplacedVersions,
        Self::ReleaseQueue,
    ];
    /// Returns a short name, used in file names.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::State => "state",
            Self::Replies => "replies",
            Self::Objects => "objects",
            Self::Uploads => "uploads",
            Self::Parts => "parts",
            Self::Stripes => "stripes",
            Self::ReplacedVersions => "past",
            Self::ReleaseQueue => "released",
        }
    }
}

/// A table is unreadable, unwritable or corrupt. This error is fatal for the replica. It is never
/// used to reject a command.
#[derive(Debug, Error)]
pub enum TableError {
    #[error("the metadata storage engine failed: {0}")]
    Store(String),
    #[error("I/O error: {0}")]
    Io(#[from] std::io::Error),
    /// The files on disk are damaged. The replica can recover by copying the tables from another
    /// replica.
    #[error("the metadata tables are damaged on disk: {0}")]
    Damaged(String),
    /// A row cannot be decoded, or a row that another row references is missing.
    #[error("a metadata table is corrupt: {0}")]
    Corrupt(String),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

impl TableError {
    /// Always `false`: these errors persist until the process restarts.
    pub fn is_retryable(&self) -> bool {
        false
    }
}

/// Whether a scan continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanControl {
    Continue,
    Stop,
}

/// Callback that receives each row's key and value during a scan.
pub type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ScanControl, TableError> + 'a;

/// A view of rows that does not change while it is read.
pub trait Table {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, TableError>;

    /// Visits rows in key order from `start` (inclusive), until the visitor returns
    /// `ScanControl::Stop`. A scan costs one seek.
    fn scan(
        &self,
        space: Space,
        start: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), TableError>;
}

/// A writable table, whose writes are immediately visible to reads.
pub trait TableMut: Table {
    /// Inserts or replaces a row. The key must be 1 to 65,535 bytes long.
    fn put(&mut self, space: Space, key: Vec<u8>, value: Vec<u8>);
    /// Removes a key, if it exists.
    fn remove(&mut self, space: Space, key: &[u8]);
}

impl<T: Table + ?Sized> Table for &T {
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

/// Stores the tables of one Raft group. Methods may be called from any thread, but commits must not
/// be concurrent.
pub trait Store: Send + Sync + 'static {
    /// Runs the closure on a consistent view, which never shows a partial commit. The closure must
    /// not call this method or `commit`.
    fn read<R>(
        &self,
        read_fn: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError>;

    /// Applies changes atomically, but not durably. A crash may lose the commits made since the
    /// last [`Store::checkpoint`], but never part of a commit.
    ///
    /// The caller must include the last applied log id in the changes, under [`Space::Raft`]. After
    /// a crash, Raft log replay resumes from that id.
    fn commit(&self, changes: Changes) -> Result<(), TableError>;

    /// Makes all earlier commits durable. The Raft log may be purged only up to those commits.
    fn checkpoint(&self) -> Result<(), TableError>;

    /// Returns a consistent view that stays valid while commits continue, for [`write_snapshot`].
    fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError>;

    /// Durably and atomically replaces all data with a snapshot. A crash leaves either the old
    /// state or the new one. If the stream is truncated, altered or in an unknown format, this
    /// fails and leaves the store unchanged.
    fn install(&self, snapshot_reader: &mut dyn Read) -> Result<SnapshotSummary, TableError>;
}
