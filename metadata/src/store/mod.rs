//! Durable Raft logs and votes, in one sled database per replica process.
//!
//! All metadata groups share the database and its single writer thread. That thread writes all
//! pending requests, then flushes and syncs them together. On Linux, sled's flush does not reach
//! the disk, so a write is acknowledged only after both `flush` and `fdatasync` on sled's file.
//!
//! No value exceeds `SLED_VALUE_BYTES_MAX`, because sled stores larger ones in separate files that
//! are never synced. Every value has a CRC, and all CRCs are verified when the store is opened.
//!
//! A corrupt store is never repaired. A replica that lost any of its log must not vote, so it
//! rejoins as a learner under a new id. Such a loss can be silent, because sled drops everything
//! after a corrupt record. To detect it, the [`mark`] module records each group's last durable log
//! index in a separate file.
//!
//! Applied entries stay in the [`archive`] for a while, for replicas that need to catch up.

mod archive;
mod checksum;
mod database;
mod identity;
mod loaded;
mod lock;
mod log;
pub(crate) mod mark;
mod recent_entries;
mod waits;
mod writer;

#[cfg(test)]
mod tests;

pub(crate) use archive::{ArchiveReader, GroupArchive};
pub(crate) use database::LogDatabase;
pub(crate) use identity::{IdentityError, ReplicaIdentity};
pub(crate) use loaded::{Departure, LoadedLog};
pub(crate) use log::{LogStore, estimate_entry_bytes};
pub(crate) use writer::Writer;

use std::io;
use std::path::PathBuf;
use thiserror::Error;

/// Advice for a replica whose store is lost or damaged.
pub(crate) const REJOIN_HELP: &str = "restart the replica with `replace_lost = true` in its configuration, so that it rejoins \
     automatically under a new id";

/// Why the log store cannot be used.
#[derive(Debug, Clone, Error)]
pub enum StoreError {
    /// The stored data is corrupt or incomplete.
    #[error(
        "the log store in {} is damaged: {reason}. This replica must no longer vote: {REJOIN_HELP}",
        dir.display()
    )]
    Damaged { dir: PathBuf, reason: String },
    /// An I/O error occurred. Nothing is retried, and unacknowledged writes may or may not be
    /// durable.
    #[error("the log store in {} failed: {reason}", dir.display())]
    Io { dir: PathBuf, reason: String },
    /// The writer thread panicked, stopped, failed to encode an entry, or failed to write the
    /// durability marks (see the `mark` module). As with `Io`, nothing is retried, and
    /// unacknowledged writes may or may not be durable.
    #[error("failed to write the Raft log: {reason}")]
    Writer { reason: String },
}

impl StoreError {
    pub(crate) fn into_io_error(self) -> io::Error {
        io::Error::other(self)
    }
}
