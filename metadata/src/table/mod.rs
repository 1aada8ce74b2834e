//! Ordered key-value tables that hold a metadata group's state. The Raft state machine reads and
//! writes them, and a [`Store`] persists them.
//!
//! A [`Table`] is a read-only view, and a [`TableMut`] is writable. The state machine writes into
//! an [`Overlay`]. A [`Store`] then commits the overlay's [`Changes`] atomically, together with the
//! id of the applied log entry. A command that fails halfway therefore changes nothing. There are
//! three equivalent stores: `MemoryStore` (the reference, for tests), [`SledStore`] (group 0, which
//! holds the cluster configuration) and [`FjallStore`] (the other metadata groups).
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

/// A key space: one of a table's separate, ordered maps of keys to values. The discriminant is
/// stored on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Space {
    /// Raft's own rows: the last applied log id and the membership. The state machine never
    /// accesses them.
    Raft = 0,
    /// Small bookkeeping rows, such as the group's id and config version, gateway leases, buckets
    /// closed to writes, moves of key slots between groups, and the stripe table's secondary index.
    /// Group 0 keeps all its state here.
    State = 1,
    /// Stored replies, for deduplicating retried commands. A reply is kept until the sender
    /// promises not to retry the command. The sender does so by publishing a watermark above the
    /// command's sequence number.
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

/// A table is unreadable, unwritable or corrupt. Unlike a rejected command, this is fatal for the
/// replica.
#[derive(Debug, Error)]
pub enum TableError {
    #[error("the metadata storage engine failed: {0}")]
    Store(String),
    #[error("I/O error: {0}")]
    Io(#[from] std::io::Error),
    /// The data on disk is damaged. Another replica's copy can replace it.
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

    /// Visits rows in key order from `start` (inclusive), until the visitor stops. Costs one seek.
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
    /// Runs the closure `read` on a consistent view, which never shows part of a commit. The
    /// closure must neither call this method again nor commit.
    fn read<R>(
        &self,
        read: impl FnOnce(&dyn Table) -> Result<R, TableError>,
    ) -> Result<R, TableError>;

    /// Applies changes atomically, but not durably: after a crash, the store reflects some commit
    /// between the last checkpoint and the last commit. The caller must include the applied log id
    /// in the changes, under [`Space::Raft`]. After a crash, Raft log replay resumes from that id.
    fn commit(&self, changes: Changes) -> Result<(), TableError>;

    /// Makes all earlier commits durable. The Raft log may be purged only up to those commits.
    fn checkpoint(&self) -> Result<(), TableError>;

    /// Returns a consistent view that stays valid while commits continue, for [`write_snapshot`].
    fn freeze(&self) -> Result<Box<dyn Table + Send>, TableError>;

    /// Durably and atomically replaces all data with a snapshot; a crash leaves the old state or
    /// the new one. A truncated, altered or unrecognised stream is rejected, and leaves the store
    /// unchanged.
    fn install(&self, snapshot: &mut dyn Read) -> Result<SnapshotSummary, TableError>;
}
