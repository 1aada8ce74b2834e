//! Why a target cannot be opened.

use std::error::Error;
use std::io::{self, ErrorKind};
use tenfour_types::{ClusterId, NodeId, TargetId};
use thiserror::Error;

/// Why a target cannot be opened or created.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The folder holds no superblock although the target was there before: the disk was wiped or is not mounted.
    #[error(
        "the directory has no superblock, although the cluster knows this disk: check that it is mounted. A wiped disk needs a new target id"
    )]
    Missing,
    /// To be created, and there is a target already.
    #[error("the directory already contains disk {target}")]
    Exists {
        /// Which.
        target: TargetId,
    },
    /// To be created, and there are segments without a superblock.
    #[error("the directory contains segments but no superblock; refusing to initialise it")]
    NotEmpty,
    /// Both copies of the superblock are damaged.
    #[error("both copies of the superblock are damaged: take the disk out and give it a new target id")]
    SuperblockDamaged,
    /// The folder of another cluster.
    #[error("the directory belongs to cluster {found}, but this node belongs to {expected}")]
    WrongCluster {
        /// The folder's.
        found: ClusterId,
        /// The node's.
        expected: ClusterId,
    },
    /// The folder of another target or node.
    #[error("the directory contains disk {} of node {}, expected disk {} of node {}", found.1, found.0, expected.1, expected.0)]
    WrongTarget {
        /// The folder's.
        found: (NodeId, TargetId),
        /// The node's.
        expected: (NodeId, TargetId),
    },
    /// Another process has it open.
    #[error("the disk is in use by another process")]
    InUse,
    /// Written by a newer version.
    #[error("unsupported format version {found}: this version of tenfour reads 1 to {newest}")]
    Version {
        /// The version found.
        found: u16,
        /// The newest that can be read.
        newest: u16,
    },
    /// The configuration makes no sense.
    #[error("{0}")]
    Settings(&'static str),
    /// The index, which a rebuild did not help.
    #[error("failed to open the index: {0}")]
    Index(#[from] fjall::Error),
    /// The disk.
    #[error("disk I/O error: {0}")]
    Disk(#[from] io::Error),
}

impl OpenError {
    /// Whether the same call can succeed later without anyone's help.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::InUse) || is_out_of_descriptors(self)
    }

    /// Whether the disk is there, and nothing can be written to it.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Disk(error) if error.kind() == ErrorKind::ReadOnlyFilesystem)
    }

    /// Whether what the folder of a target that was there before should hold is gone or damaged, so that its shards have to be rebuilt
    /// elsewhere. A folder of somebody else, or what help can mend, is no loss. A disk that is read-only is one, as while it is open: most often
    /// errors were found on it.
    pub fn is_loss(&self) -> bool {
        match self {
            Self::Missing | Self::SuperblockDamaged => true,
            Self::Disk(error) | Self::Index(fjall::Error::Io(error)) => {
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

/// Whether it came of too many open files, of this process or of the machine. That passes, and says nothing about the disk.
pub(super) fn is_out_of_descriptors(error: &(dyn Error + 'static)) -> bool {
    let code = error.downcast_ref().and_then(io::Error::raw_os_error);
    matches!(code, Some(libc::EMFILE | libc::ENFILE)) || error.source().is_some_and(is_out_of_descriptors)
}
