//! Safety checks for lost metadata. One check prevents bootstrapping an empty cluster while nodes
//! still hold shards. The other prevents restoring the metadata from a single replica while a
//! majority of the replicas still have their data.

use anyhow::{Result, bail};
use std::path::Path;
use tenfour_metadata::restore::is_uninitialised;
use tenfour_node::store::SUPERBLOCK_FILE_NAME;

/// Counts the nodes whose disk has a superblock. A node writes its superblock only after the
/// cluster is bootstrapped.
pub fn initialized_node_count(cluster_dir: &Path, node_names: &[String]) -> usize {
    node_names
        .iter()
        .filter(|name| {
            cluster_dir
                .join(name)
                .join("target")
                .join(SUPERBLOCK_FILE_NAME)
                .exists()
        })
        .count()
}

/// Fails if every replica's metadata is missing while some nodes still have initialized disks.
/// Bootstrapping again would create a cluster that has no record of the shards on those disks. Does
/// blocking I/O.
pub fn ensure_metadata_not_lost(
    cluster_dir: &Path,
    replica_names: &[String],
    node_names: &[String],
) -> Result<()> {
    let initialized_count = initialized_node_count(cluster_dir, node_names);
    // If a metadata store cannot be read, do not assume that it is missing.
    let is_replica_data_missing =
        |name: &String| is_uninitialised(&cluster_dir.join(name).join("data")).unwrap_or(false);
    if initialized_count == 0 || !replica_names.iter().all(is_replica_data_missing) {
        return Ok(());
    }
    let dir = cluster_dir.display();
    bail!(
        "{dir}: the metadata of this cluster is missing (no data in {}), but {initialized_count} \
         nodes still hold object data. A new metadata service would not know any of the objects. \
         Put the metadata directories back, or restore them from the newest backup on the nodes: \
         `tenfour admin restore-metadata --replace --data {dir}`. To start an empty cluster, \
         remove {dir} or choose another directory with --data",
        replica_names.join(", ")
    );
}

/// Fails if a majority of `replica_dirs` still hold a replica's data. Starting those replicas loses
/// nothing, so no restore is needed. Does blocking I/O.
pub fn ensure_no_intact_majority<'a>(replica_dirs: impl Iterator<Item = &'a Path>) -> Result<()> {
    // If a metadata store cannot be read, do not assume that it is intact.
    let intact_flags: Vec<bool> = replica_dirs
        .map(|dir| !is_uninitialised(dir).unwrap_or(true))
        .collect();
    let intact_count = intact_flags.iter().filter(|is_intact| **is_intact).count();
    let replica_count = intact_flags.len();
    if intact_count > replica_count / 2 {
        bail!(
            "{intact_count} of {replica_count} metadata replicas still have their data, which is a majority: \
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
        let make_names = |role: &str| {
            (1..=3)
                .map(|number| format!("{role}-{number}"))
                .collect::<Vec<_>>()
        };
        let replica_names = make_names("meta");
        let node_names = make_names("node");
        let check_metadata_not_lost =
            || ensure_metadata_not_lost(dir.path(), &replica_names, &node_names);
        check_metadata_not_lost().unwrap();
        let disk_dir = dir.path().join("node-2/target");
        std::fs::create_dir_all(&disk_dir).unwrap();
        check_metadata_not_lost().unwrap();
        std::fs::write(disk_dir.join(SUPERBLOCK_FILE_NAME), b"x").unwrap();
        let error_text = check_metadata_not_lost().unwrap_err().to_string();
        assert!(
            error_text.contains("no data in meta-1, meta-2, meta-3")
                && error_text.contains("1 nodes still hold"),
            "{error_text}"
        );
        std::fs::create_dir_all(dir.path().join("meta-3/data/log")).unwrap();
        check_metadata_not_lost().unwrap();
    }
}
