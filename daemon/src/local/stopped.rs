//! Access to the replica and disk directories of a stopped single-machine cluster.

use crate::config::{self, Plan};
use crate::files::PathContext;
use crate::local::layout::{disk_dir, lock_cluster_dir, meta_dir};
use anyhow::{Result, bail};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tenfour_metadata::restore::has_unfinished_restore;

/// Fails if a metadata restore was interrupted, because it may have replaced only some of the
/// replicas.
pub fn ensure_no_unfinished_restore(root: &Path, replica_count: usize) -> Result<()> {
    if (1..=replica_count as u64)
        .any(|replica_id| has_unfinished_restore(&meta_dir(root, replica_id)))
    {
        bail!(
            "a metadata restore was interrupted. Run `tenfour admin restore-metadata --data {}` \
             again. If meta-*/data exists for every replica, you can instead remove \
             meta-*/data.restoring.",
            root.display()
        );
    }
    Ok(())
}

/// The directory of a stopped cluster, locked so that the cluster cannot start.
pub struct StoppedCluster {
    root: PathBuf,
    plan: Plan,
    _lock: File,
}

impl StoppedCluster {
    pub fn lock(root: &Path) -> Result<Self> {
        let root = root.canonicalize().with_path(root)?;
        Ok(Self {
            plan: config::read(&root.join("cluster.toml"))?,
            _lock: lock_cluster_dir(&root)?,
            root,
        })
    }

    /// Returns the id, address and data directory of each metadata replica.
    pub fn replicas(&self) -> Vec<(u64, SocketAddr, PathBuf)> {
        let with_data_dir = |(replica_id, address): (u64, &SocketAddr)| {
            (replica_id, *address, meta_dir(&self.root, replica_id))
        };
        (1..).zip(&self.plan.metadata).map(with_data_dir).collect()
    }

    /// Returns the directories of all disks.
    pub fn disk_dirs(&self) -> Vec<PathBuf> {
        self.plan
            .node_ids()
            .into_iter()
            .map(|node_id| disk_dir(&self.root, node_id))
            .collect()
    }
}
