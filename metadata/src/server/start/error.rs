//! Startup errors of a metadata replica, with advice for the operator. A replica's store is its
//! data on disk: the log and the tables of each Raft group.

use crate::store::{IdentityError, REJOIN_HELP, StoreError};
use crate::table::TableError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use tenfour_types::{HostPort, Level, MetaGroupId};
use thiserror::Error;

/// Advice for when no other replica can supply a copy of damaged tables.
pub(super) const DAMAGED_TABLES_HELP: &str = "Start the other replicas, so that this one can fetch the tables from them. If there are \
     none, restore an intact copy of this replica's directory, or restore the metadata from a \
     backup \
     (`tenfour admin restore-metadata`)";

/// Failure to start a replica.
#[derive(Debug, Error)]
pub enum StartError {
    #[error("invalid replica configuration: {0}")]
    Config(String),
    /// The port is in use, or the address is not local.
    #[error("failed to listen on {address}: {error}")]
    Listen {
        address: SocketAddr,
        error: io::Error,
    },
    /// The directory belongs to another replica, or its store was lost.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The store that holds the Raft logs failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to open the tables of the metadata groups: {0}")]
    Table(#[from] TableError),
    /// A metadata group's tables are damaged, and no other replica supplied a copy.
    #[error("the tables of metadata group {group} in {} are damaged: {reason}. {DAMAGED_TABLES_HELP}", dir.display())]
    DamagedTables {
        group: MetaGroupId,
        /// The replica's data directory.
        dir: PathBuf,
        reason: String,
    },
    #[error("failed to start a metadata Raft group: {0}")]
    Raft(String),
    /// Bootstrap was requested, but a cluster already exists.
    #[error(
        "cannot bootstrap a new cluster: replica {peer} at {address} already belongs to a cluster. \
         Remove `bootstrap = true`, or give all replicas empty data directories"
    )]
    ClusterExists {
        /// The replica that belongs to the existing cluster.
        peer: u64,
        address: HostPort,
    },
    /// Bootstrap was requested, but the cluster was bootstrapped before, and no replica has the
    /// cluster's data any more.
    #[error(
        "this cluster was already bootstrapped, but no replica has its data; refusing to replace \
         it with an empty cluster. Check that the disks of the metadata service are mounted. If \
         they are lost, restore a backup with `tenfour admin restore-metadata`. To start empty, \
         either use a new cluster id or remove these bootstrap markers: {}",
        markers.iter().map(|marker| marker.display().to_string()).collect::<Vec<_>>().join(" and ")
    )]
    AlreadyBootstrapped {
        /// The marker files that record the earlier bootstrap.
        markers: Vec<PathBuf>,
    },
    /// Bootstrap was requested without a root user.
    #[error(
        "`bootstrap = true` requires `credentials_file`, or the cluster would never have a root \
         user: set it to a file that contains the root user's `access_key` and `secret_key`, or \
         remove `bootstrap` if \
         the cluster already exists"
    )]
    NoRootUser,
    /// This replica's id belongs to a cluster member, but its data directory is empty.
    #[error(
        "replica {id} is a member of the cluster, but its data directory is empty: its store was \
         lost. If the store cannot be recovered, {REJOIN_HELP}"
    )]
    LostStore { id: u64 },
    /// Startup cannot proceed without other replicas, which are unreachable.
    #[error("{0}")]
    PeersUnreachable(String),
    /// The cluster's feature level is higher than this release supports, so the store may contain
    /// data that this release cannot read.
    #[error(
        "the cluster is at feature level {cluster_level}, but this process supports only level \
         {max_level}: run a newer version of tenfour. No data was modified"
    )]
    UnsupportedFeatureLevel {
        cluster_level: Level,
        /// The highest feature level that this process supports.
        max_level: Level,
    },
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl StartError {
    /// Returns whether a retry can succeed without a configuration change.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::PeersUnreachable(_) | Self::Listen { .. } | Self::DamagedTables { .. }
        )
    }

    /// Returns whether the replica's store is missing or damaged. If so, the replica must not
    /// rejoin under its old id. `ClusterExists` counts as a missing store, because the store is
    /// empty although the peers belong to a cluster.
    pub(super) fn is_store_lost(&self) -> bool {
        match self {
            Self::LostStore { .. }
            | Self::ClusterExists { .. }
            | Self::Identity(IdentityError::LogStoreMissing { .. }) => true,
            Self::Store(error) | Self::Identity(IdentityError::Store(error)) => {
                matches!(error, StoreError::Damaged { .. })
            }
            Self::Table(error) => matches!(error, TableError::Corrupt(_)),
            _ => false,
        }
    }
}
