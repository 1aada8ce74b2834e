//! The plan (`cluster.toml`) of a single-machine cluster: its fixed settings and its nodes.
//! `tenfour up` watches this file, so operator commands can add or remove nodes in a running
//! cluster by rewriting it.
//!
//! Invariant: node ids only increase. A removed node's id is never reused, and its directory is
//! left for the operator to delete.

use super::{ClusterLayout, LocalClusterOptions, create_socket_dir, node_name};
use crate::config::{self, Credentials, LocalClusterPlan, MetaFile};
use crate::files::PathContext;
use crate::log::report_info;
use crate::process::meta::bootstrap_marker_paths;
use anyhow::{Context, Result, bail};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

/// Maximum number of node processes on one machine.
pub(super) const NODES_MAX: u32 = 64;

impl ClusterLayout {
    /// Clears `bootstrap` in the configuration of `meta-1`, the only replica that ever has it set.
    /// This keeps a second cluster from being bootstrapped, even if all replicas lose their data.
    pub fn mark_bootstrapped(&self) -> Result<()> {
        self.write_process_config(
            "meta-1",
            &MetaFile {
                bootstrap: false,
                ..self.build_replica_config(1)
            },
        )
    }

    /// Removes the marker files that record a completed bootstrap, which would otherwise prevent a
    /// second one. Called when no node holds data, so that a cluster whose directories were emptied
    /// can bootstrap again. A replica that still has its data recreates the marker files.
    pub(super) fn remove_bootstrap_markers(
        &self,
        replica_name: &str,
        replica_dir: &Path,
    ) -> Result<()> {
        for marker_path in bootstrap_marker_paths(&self.config_file(replica_name), replica_dir) {
            match fs::remove_file(&marker_path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(error)
                        .with_context(|| format!("failed to remove {}", marker_path.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Rereads the plan, and writes configuration files for the nodes that were added to it.
    pub fn reload_plan(&mut self) -> Result<()> {
        let plan: LocalClusterPlan =
            config::read_toml_file(&self.cluster_dir.join("cluster.toml"))?;
        let old_node_ids = self.plan.node_ids();
        let added_node_ids: Vec<u32> = plan
            .node_ids()
            .into_iter()
            .filter(|node_id| !old_node_ids.contains(node_id))
            .collect();
        if !added_node_ids.is_empty() {
            self.write_node_configs(
                &added_node_ids,
                &create_socket_dir(&self.cluster_dir, &self.plan)?,
            )?;
        }
        (self.plan.nodes, self.plan.removed) = (plan.nodes, plan.removed);
        Ok(())
    }
}

/// Rejects options that contradict the existing cluster's plan or root credentials. If only the
/// root secret key differs, prints a notice instead, because the key may have been rotated.
pub(super) fn check_options_match_cluster(
    plan: &LocalClusterPlan,
    options: &LocalClusterOptions,
    cluster_dir: &Path,
) -> Result<()> {
    let display_dir = cluster_dir.display();
    if plan.format != 1 {
        bail!(
            "{display_dir}: cluster.toml has format version {}, which needs a newer release of tenfour",
            plan.format
        );
    }
    let node_count = plan.node_ids().len();
    if let Some(requested_count) = options
        .node_count
        .filter(|count| *count as usize != node_count)
    {
        bail!(
            "{display_dir} contains a cluster of {node_count} nodes; omit --nodes {requested_count} (use `tenfour \
             admin node add` to add nodes), or choose another directory with --data"
        );
    }
    if let Some(region) = options
        .region
        .as_ref()
        .filter(|region| **region != plan.region)
    {
        bail!(
            "{display_dir} contains a cluster in region {}; omit --region {region}, or choose another \
             directory with --data",
            plan.region
        );
    }
    let stored_credentials: Credentials = config::read_toml_file(&cluster_dir.join("credentials"))?;
    match &options.credentials {
        Some(requested_credentials)
            if requested_credentials.access_key != stored_credentials.access_key =>
        {
            bail!(
                "{display_dir} contains a cluster whose root access key differs from TENFOUR_ACCESS_KEY; \
             unset that variable and TENFOUR_SECRET_KEY, or choose another directory with --data"
            )
        }
        Some(requested_credentials)
            if requested_credentials.secret_key != stored_credentials.secret_key =>
        {
            report_info(&format!(
                "TENFOUR_SECRET_KEY is out of date: the root user's current secret key is in \
                 {display_dir}/credentials"
            ));
        }
        _ => {}
    }
    Ok(())
}

/// Adds nodes to the plan of the cluster in `cluster_dir`, and returns their ids.
pub fn add_nodes(cluster_dir: &Path, count: u32) -> Result<Vec<u32>> {
    update_plan(cluster_dir, |plan| {
        let node_count = plan.node_ids().len() as u32;
        if count == 0 || node_count.saturating_add(count) > NODES_MAX {
            bail!(
                "cannot add {count} nodes to the existing {node_count}: one machine can run at most \
                 {NODES_MAX} node processes"
            );
        }
        let first_id = plan.nodes + 1;
        plan.nodes += count;
        Ok((first_id..=plan.nodes).collect())
    })
}

/// Removes a node from the plan, which makes a running `tenfour up` stop its process. Returns
/// whether the node was in the plan.
pub fn remove_node(cluster_dir: &Path, node_id: u32) -> Result<bool> {
    update_plan(cluster_dir, |plan| {
        let was_in_plan = plan.node_ids().contains(&node_id);
        if was_in_plan {
            plan.removed.push(node_id);
        }
        Ok(was_in_plan)
    })
}

/// Updates the plan under a lock on the directory, which serializes changes across processes.
fn update_plan<T>(
    cluster_dir: &Path,
    apply_change: impl FnOnce(&mut LocalClusterPlan) -> Result<T>,
) -> Result<T> {
    let path = cluster_dir.join("cluster.toml");
    let dir_handle = File::open(cluster_dir).with_context(|| {
        format!(
            "failed to update the cluster plan in {}",
            cluster_dir.display()
        )
    })?;
    dir_handle.lock().with_path(cluster_dir)?;
    let mut plan: LocalClusterPlan = config::read_toml_file(&path)?;
    let outcome = apply_change(&mut plan)?;
    config::write_private_toml(&path, &plan)?;
    Ok(outcome)
}

pub fn node_dir(cluster_dir: &Path, node_id: u32) -> std::path::PathBuf {
    cluster_dir.join(node_name(node_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::layout::{metrics_sockets, socket_dir};
    use std::os::unix::fs::{MetadataExt, chown, symlink};
    use tenfour_report::units::ByteSize;

    fn sample_plan(cluster_id: u128) -> LocalClusterPlan {
        LocalClusterPlan {
            format: 1,
            cluster: format!("{cluster_id:032x}"),
            region: "here".to_owned(),
            any_region: false,
            nodes: 3,
            removed: Vec::new(),
            metadata: Vec::new(),
            node_capacity: ByteSize(1 << 30),
        }
    }

    #[test]
    fn listing_metrics_sockets_creates_no_directory() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = dir.path().join("long".repeat(30));
        std::fs::create_dir(&cluster_dir).unwrap();
        let plan = sample_plan(rand::random());
        config::write_private_toml(&cluster_dir.join("cluster.toml"), &plan).unwrap();
        assert!(metrics_sockets(&cluster_dir).unwrap().is_empty());
        assert!(!socket_dir(&cluster_dir, &plan).exists());
    }

    /// Simulates `sudo tenfour admin node add`.
    #[test]
    fn plan_rewritten_by_root_keeps_its_owner() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("SKIPPED: only root can change file ownership");
        }
        let dir = tempfile::tempdir().unwrap();
        let plan_path = dir.path().join("cluster.toml");
        config::write_private_toml(&plan_path, &sample_plan(0)).unwrap();
        chown(&plan_path, Some(65_534), Some(65_534)).unwrap();
        // `add_nodes` and `remove_node` must not follow symlinks that the cluster's unprivileged
        // user has created.
        let root_owned_file = dir.path().join("root-owned");
        std::fs::write(&root_owned_file, "secret").unwrap();
        for name in ["cluster.new", "plan.lock"] {
            symlink(&root_owned_file, dir.path().join(name)).unwrap();
        }
        assert_eq!(add_nodes(dir.path(), 1).unwrap(), [4]);
        assert!(remove_node(dir.path(), 2).unwrap());
        let file_metadata = plan_path.metadata().unwrap();
        assert_eq!((file_metadata.uid(), file_metadata.gid()), (65_534, 65_534));
        assert_eq!(root_owned_file.metadata().unwrap().uid(), 0);
        assert_eq!(std::fs::read_to_string(&root_owned_file).unwrap(), "secret");
    }
}
