//! Computes the storage capacity of each node in a new single-machine cluster.

use crate::files::free_bytes;
use anyhow::{Result, bail};
use std::path::Path;
use tenfour_report::units::ByteSize;

/// Fraction of the file system's free space that all nodes together may use.
const USABLE_SPACE_FRACTION: f64 = 0.9;

/// Returns the capacity of each of `node_count` nodes that share the file system of `cluster_dir`.
pub fn compute_node_capacity(cluster_dir: &Path, node_count: u32) -> Result<ByteSize> {
    let available_bytes = free_bytes(cluster_dir)?;
    let bytes_per_node =
        (available_bytes as f64 * USABLE_SPACE_FRACTION / f64::from(node_count)) as u64;
    if bytes_per_node < 128 << 20 {
        bail!(
            "{} has only {} free, not enough for {node_count} nodes (at least 128MiB each); free some \
             space, or choose another directory with --data",
            cluster_dir.display(),
            ByteSize(available_bytes)
        );
    }
    Ok(ByteSize(bytes_per_node >> 20 << 20))
}
