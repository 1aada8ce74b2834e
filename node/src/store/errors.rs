//! Errors from opening or creating a disk.

use std::error::Error;
use std::io::{self, ErrorKind};
use tenfour_types::{ClusterId, DiskId, NodeId};
use thiserror::Error;

/// Failure to open or create a disk.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The disk is in the cluster map, but its directory has no superblock: the disk was wiped or
    /// is not mounted.
    #[error(
        "the directory has no superblock, although this disk is registered with the cluster: \
         check that the disk is mounted. If the disk was wiped, add it again with a new disk id"
    )]
    Missing,
    /// Creation failed because the directory is already initialised as a disk.
    #[error("cannot initialise the directory as a new disk: it already contains disk {disk}")]
    Exists { disk: DiskId },
    /// Creation failed because the directory has segments but no superblock.
    #[error(
        "the disk's directory contains segment files but no superblock; refusing to initialise it"
    )]
    NotEmpty,
    /// Both copies of the superblock are damaged.
    #[error(
        "both copies of the disk's superblock are damaged: mark the disk out, then add it \
         again with a new disk id"
    )]
    SuperblockDamaged,
    /// The directory belongs to another cluster.
    #[error("the directory belongs to cluster {found}, but this node belongs to {expected}")]
    WrongCluster {
        found: ClusterId,
        expected: ClusterId,
    },
    /// The directory belongs to another disk or node.
    #[error("the directory contains disk {} of node {}, expected disk {} of node {}", found.1, found.0, expected.1, expected.0)]
    WrongDisk {
        found: (NodeId, DiskId),
        expected: (NodeId, DiskId),
    },
    /// Another process has the disk open.
    #[error("the disk is in use by another process")]
    InUse,
    /// The disk was written by a newer version of tenfour.
    #[error(
        "unsupported disk format version {found}: this version of tenfour reads disk format versions 1 to {newest_supported}"
    )]
    UnsupportedVersion {
        found: u16,
        /// The newest disk format version that this release can read.
        newest_supported: u16,
    },
    /// The configuration is invalid.
    #[error("{0}")]
    InvalidSettings(&'static str),
    /// The shard index could not be opened, even after a rebuild.
    #[error("failed to open the disk's shard index: {0}")]
    Index(#[from] fjall::Error),
    #[error("disk I/O error: {0}")]
    Io(#[from] io::Error),
}

impl OpenError {
    /// Returns whether a retry can succeed without intervention.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::InUse) || is_out_of_descriptors(self)
    }

    /// Returns whether the filesystem is read-only.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == ErrorKind::ReadOnlyFilesystem)
    }

    /// Returns whether the error means that a known disk's data is missing or damaged, so that its
    /// shards must be rebuilt elsewhere.
    ///
    /// A problem that an operator can fix is not a loss, for example a directory that holds the
    /// wrong disk. A read-only file system counts as a loss, because it usually results from disk
    /// errors. A disk that becomes read-only while in service is treated as lost too.
    pub fn is_data_loss(&self) -> bool {
        match self {
            Self::Missing | Self::SuperblockDamaged => true,
            Self::Io(error) | Self::Index(fjall::Error::Io(error)) => {
                matches!(
                    error.kind(),
                    ErrorKind::NotFound
                        | ErrorKind::NotADirectory
                        | ErrorKind::ReadOnlyFilesystem
                        | ErrorKind::StaleNetworkFileHandle
                ) || error.raw_os_error() == Some(libc::EIO)
            }
            _ => false,
        }
    }
}

/// Returns whether the process or the system ran out of file descriptors. Such an error is
/// transient, and does not indicate a disk fault.
pub(super) fn is_out_of_descriptors(error: &(dyn Error + 'static)) -> bool {
    let errno = error.downcast_ref().and_then(io::Error::raw_os_error);
    matches!(errno, Some(libc::EMFILE | libc::ENFILE))
        || error.source().is_some_and(is_out_of_descriptors)
}

/// Returns whether the file system, or the user's quota on it, is full.
pub(super) fn is_no_space(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}
