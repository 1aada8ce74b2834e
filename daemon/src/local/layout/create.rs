//! Creates the files of a new single-machine cluster: the cluster key, the root credentials and the
//! plan. The plan (`cluster.toml`) holds the cluster's fixed settings and its node ids.

use super::plan::NODES_MAX;
use super::{LocalClusterOptions, METADATA_REPLICAS};
use crate::config::{self, Credentials, LocalClusterPlan};
use crate::files::{PathContext, write_private_text};
use crate::local::addresses::{assign_ips_round_robin, find_free_addresses};
use crate::local::capacity::compute_node_capacity;
use crate::local::keys;
use anyhow::{Result, bail};
use rand::RngExt;
use std::fs;
use std::path::Path;

/// Creates a new cluster's files in `cluster_dir`. The plan is written last, so that after a crash
/// the next start finds no plan and starts over.
pub(super) fn create_cluster(
    cluster_dir: &Path,
    options: &LocalClusterOptions,
) -> Result<LocalClusterPlan> {
    let unexpected_entries: Vec<String> = fs::read_dir(cluster_dir)
        .with_path(cluster_dir)?
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| {
            !matches!(
                name.as_str(),
                "lock" | "cluster.key" | "credentials" | "cluster.new" | "credentials.new"
            )
        })
        .take(3)
        .collect();
    if !unexpected_entries.is_empty() {
        bail!(
            "{} is not empty ({}, …) and does not contain a cluster; choose a new directory with \
             --data",
            cluster_dir.display(),
            unexpected_entries.join(", ")
        );
    }
    let node_count = options.node_count.unwrap_or(14);
    if !(1..=NODES_MAX).contains(&node_count) {
        bail!(
            "invalid --nodes {node_count}: one machine can run between 1 and {NODES_MAX} node processes"
        );
    }
    let mut rng = rand::rng();
    let credentials = options.credentials.clone().unwrap_or_else(|| Credentials {
        access_key: keys::generate_access_key(),
        secret_key: keys::generate_secret_key(),
    });
    config::write_private_toml(&cluster_dir.join("credentials"), &credentials)?;
    write_private_text(
        &cluster_dir.join("cluster.key"),
        &format!("{}\n", hex::encode(rng.random::<[u8; 32]>())),
    )?;
    let replica_ips = assign_ips_round_robin(&options.fabric.metadata_addresses, METADATA_REPLICAS);
    let plan = LocalClusterPlan {
        format: 1,
        cluster: hex::encode(rng.random::<[u8; 16]>()),
        region: options
            .region
            .clone()
            .unwrap_or_else(|| "us-east-1".to_owned()),
        any_region: options.region.is_none(),
        nodes: node_count,
        removed: Vec::new(),
        metadata: find_free_addresses(&replica_ips, &[])?,
        node_capacity: compute_node_capacity(cluster_dir, node_count)?,
    };
    config::write_private_toml(&cluster_dir.join("cluster.toml"), &plan)?;
    Ok(plan)
}
