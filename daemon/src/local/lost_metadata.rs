//! Safety checks for lost metadata. They prevent bootstrapping an empty cluster while nodes still
//! hold shards, and restoring from one replica while a majority is intact.

use anyhow::{Result, bail};
use std::path::Path;
use tenfour_metadata::restore::is_uninitialised;
use tenfour_node::store::SUPERBLOCK;

/// Counts the nodes that have initialized their disks, which happens only in a bootstrapped
/// cluster.
pub fn initialized_node_count(root: &Path, nodes: &[String]) -> usize {
    nodes
        .iter()
        .filter(|name| root.join(name).join("target").join(SUPERBLOCK).exists())
        .count()
}

/// Fails if all metadata is lost but nodes still have initialized disks, since a new cluster would
/// know none of their shards. Does blocking I/O.
pub fn ensure_metadata_not_lost(
    root: &Path,
    replica_names: &[String],
    nodes: &[String],
) -> Result<()> {
    let initialized_count = initialized_node_count(root, nodes);
    // An unreadable store does not count as missing.
    let is_missing =
        |name: &String| is_uninitialised(&root.join(name).join("data")).unwrap_or(false);
    if initialized_count == 0 || !replica_names.iter().all(is_missing) {
        return Ok(());
    }
    let dir = root.display();
    bail!(
        "{dir}: the metadata of this cluster is missing ({} have none), but {initialized_count} nodes \
         hold its shards. A new metadata service would not know any of the objects. Put the \
         metadata directories back, or restore them from the newest backup on the nodes: `tenfour \
         admin restore-metadata --replace --data {dir}`. To start an empty cluster, remove \
         {dir} or choose another directory with --data",
        replica_names.join(", ")
    );
}

/// Fails if a majority of `dirs` hold a replica's store, since starting those replicas loses no
/// data. Does blocking I/O.
pub fn ensure_no_intact_majority<'a>(dirs: impl Iterator<Item = &'a Path>) -> Result<()> {
    // An unreadable store does not count as intact.
    let has_store: Vec<bool> = dirs
        .map(|dir| !is_uninitialised(dir).unwrap_or(true))
        .collect();
    let (intact_count, total) = (
        has_store.iter().filter(|has_store| **has_store).count(),
        has_store.len(),
    );
    if intact_count > total / 2 {
        bail!(
            "{intact_count} of {total} metadata replicas still have their data, which is a majority: \
             nothing is lost, so just start the cluster. To restore from a single replica anyway, \
             pass --replace"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_is_rejected_if_nodes_hold_data() {
        let dir = tempfile::tempdir().unwrap();
        let names = |role: &str| {
            (1..=3)
                .map(|number| format!("{role}-{number}"))
                .collect::<Vec<_>>()
        };
        let (replica_names, nodes) = (names("meta"), names("node"));
        let check = || ensure_metadata_not_lost(dir.path(), &replica_names, &nodes);
        check().unwrap();
        let disk_dir = dir.path().join("node-2/target");
        std::fs::create_dir_all(&disk_dir).unwrap();
        check().unwrap();
        std::fs::write(disk_dir.join(SUPERBLOCK), b"x").unwrap();
        let reason = check().unwrap_err().to_string();
        assert!(
            reason.contains("meta-1, meta-2, meta-3 have none") && reason.contains("1 nodes hold"),
            "{reason}"
        );
        std::fs::create_dir_all(dir.path().join("meta-3/data/log")).unwrap();
        check().unwrap();
    }
}
