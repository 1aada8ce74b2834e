//! Why a replica does not start, and what an operator can do about it.

use crate::store::{IdentityError, REJOIN_HELP, StoreError};
use crate::table::TableError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tenfour_types::{HostPort, Level, MetaGroupId};
use thiserror::Error;

/// What an operator can do where no other replica has the tables that are damaged.
pub(super) const DAMAGED_TABLES_HELP: &str = "Start the other replicas, so that this one can fetch the tables from them. If there are none, put back an intact copy of its directory, or restore the metadata from a backup (`tenfour admin restore-metadata`)";

/// Why a replica does not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The configuration contradicts itself.
    #[error("invalid replica configuration: {0}")]
    Config(String),
    /// The port is taken, or the address is not of this machine.
    #[error("failed to listen on {address}: {error}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// What the operating system said.
        error: io::Error,
    },
    /// The folder is another's, or its store was lost.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log store.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The tables.
    #[error("failed to open the tables of the metadata groups: {0}")]
    Table(#[from] TableError),
    /// The tables of an index group, which no other replica gave this one.
    #[error("the tables of metadata group {group} in {} are damaged: {reason}. {DAMAGED_TABLES_HELP}", dir.display())]
    DamagedTables {
        /// The group.
        group: MetaGroupId,
        /// The replica's folder.
        dir: PathBuf,
        /// What was found.
        reason: String,
    },
    /// A Raft core did not start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
    /// A new cluster was to be begun where there is one.
    #[error(
        "cannot bootstrap a new cluster: replica {peer} at {address} already belongs to one. Start without bootstrap, or give the replicas new directories"
    )]
    ClusterExists {
        /// Who knows of it.
        peer: u64,
        /// Where.
        address: HostPort,
    },
    /// A new cluster was to be begun in the place of one that all replicas have lost.
    #[error(
        "this cluster was already bootstrapped, but no replica has its data; refusing to replace it with an empty cluster. Check that the disks of the metadata service are mounted. If they are lost, restore a backup with `tenfour admin restore-metadata`. A new cluster needs a new id; to bootstrap this one again, empty, remove its bootstrap markers: {}",
        markers.iter().map(|marker| marker.display().to_string()).collect::<Vec<_>>().join(" and ")
    )]
    AlreadyBootstrapped {
        /// Where that is noted.
        markers: Vec<PathBuf>,
    },
    /// A new cluster was to be begun, and nobody said who is root.
    #[error(
        "`bootstrap = true` requires `credentials_file`, or the cluster would never have a root user: name a file with the root `access_key` and `secret_key`, or remove `bootstrap` if the cluster already exists"
    )]
    NoRootUser,
    /// This id is a member's whose store is not here.
    #[error(
        "replica {id} is a member of the cluster, but this directory is empty: its store was lost. If the store cannot be recovered, {REJOIN_HELP}"
    )]
    LostStore {
        /// The id.
        id: u64,
    },
    /// The other replicas are needed to start this one.
    #[error("{0}")]
    PeersUnreachable(String),
    /// The cluster's stores may hold what this version cannot read.
    #[error(
        "the cluster is at level {cluster}, but this process supports only level {max_level}: run a newer version of tenfour. Nothing was changed"
    )]
    Level {
        /// The cluster's.
        cluster: Level,
        /// The newest of this process.
        max_level: Level,
    },
    /// Something else.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl StartError {
    /// Whether starting again, unchanged, can succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::PeersUnreachable(_) | Self::Listen { .. } | Self::DamagedTables { .. })
    }

    /// Whether the replica's own store is gone or damaged, so that it must not come back under its id. An empty one where there is a
    /// cluster is a lost one, for a replica that has a place in it.
    pub(super) fn is_store_lost(&self) -> bool {
        match self {
            Self::LostStore { .. }
            | Self::ClusterExists { .. }
            | Self::Identity(IdentityError::LostStore { .. }) => true,
            Self::Store(error) | Self::Identity(IdentityError::Store(error)) => {
                matches!(error, StoreError::Damaged { .. })
            }
            Self::Table(error) => matches!(error, TableError::Corrupt(_)),
            _ => false,
        }
    }
}
