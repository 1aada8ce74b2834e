//! How much each node of a new cluster on one machine may fill.

use crate::files::free_bytes;
use anyhow::{Result, bail};
use std::path::Path;
use tenfour_report::units::ByteSize;

/// Share of the free space that the targets may fill together.
const CAPACITY_SHARE: f64 = 0.9;

/// What each of so many nodes may fill, beside each other on one file system.
pub fn node_capacity(root: &Path, nodes: u32) -> Result<ByteSize> {
    let free = free_bytes(root)?;
    let share = (free as f64 * CAPACITY_SHARE / f64::from(nodes)) as u64;
    if share < 128 << 20 {
        bail!(
            "{} has only {} free, not enough for {nodes} nodes (at least 128MiB each); free some space, or choose another directory with --data",
            root.display(),
            ByteSize(free)
        );
    }
    Ok(ByteSize(share >> 20 << 20))
}
