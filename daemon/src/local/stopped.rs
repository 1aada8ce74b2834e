//! Access to the replica and disk directories of a stopped single-machine cluster.

use crate::config::{self, LocalClusterPlan};
use crate::files::PathContext;
use crate::local::layout::{disk_dir, lock_cluster_dir, meta_dir};
use anyhow::{Result, bail};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tenfour_metadata::restore::has_unfinished_restore;

/// Fails if a metadata restore was interrupted, because it may have replaced only some of the
/// replicas.
pub fn ensure_no_unfinished_restore(cluster_dir: &Path, replica_count: usize) -> Result<()> {
    if (1..=replica_count as u64)
        .any(|replica_id| has_unfinished_restore(&meta_dir(cluster_dir, replica_id)))
    {
        bail!(
            "a metadata restore was interrupted. Run `tenfour admin restore-metadata --data {}` \
             again. If meta-*/data exists for every replica, you can instead remove \
             meta-*/data.restoring.",
            cluster_dir.display()
        );
    }
    Ok(())
}

/// The directory of a stopped cluster, locked so that the cluster cannot start.
pub struct StoppedCluster {
    cluster_dir: PathBuf,
    plan: LocalClusterPlan,
    _dir_lock: File,
}

impl StoppedCluster {
    pub fn lock(cluster_dir: &Path) -> Result<Self> {
        let cluster_dir = cluster_dir.canonicalize().with_path(cluster_dir)?;
        Ok(Self {
            plan: config::read_toml_file(&cluster_dir.join("cluster.toml"))?,
            _dir_lock: lock_cluster_dir(&cluster_dir)?,
            cluster_dir,
        })
    }

    /// Returns the id, address and data directory of each metadata replica.
    pub fn replica_locations(&self) -> Vec<(u64, SocketAddr, PathBuf)> {
        let with_data_dir = |(replica_id, address): (u64, &SocketAddr)| {
            (
                replica_id,
                *address,
                meta_dir(&self.cluster_dir, replica_id),
            )
        };
        (1..).zip(&self.plan.metadata).map(with_data_dir).collect()
    }

    /// Returns the directories of all disks.
    pub fn disk_dirs(&self) -> Vec<PathBuf> {
        self.plan
            .node_ids()
            .into_iter()
            .map(|node_id| disk_dir(&self.cluster_dir, node_id))
            .collect()
    }
}
