//! Writes a joining machine's configuration, keys and directories to the locations that the
//! packaged systemd units expect. The configuration and keys come from the join bundle, which a
//! metadata replica sends.

use anyhow::{Context, Result, bail};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tenfour_daemon::config::{NodeFile, SharedConfig, read_cluster_section, save_known_replicas};
use tenfour_daemon::files::{
    PathContext, copy_owner_if_root, parent_dir, write_private_text_concurrently,
};
use tenfour_daemon::joining::JoinBundle;
use tenfour_daemon::mounts::{is_mount_point, require_disk_mounted};
use tenfour_daemon::process::check_capacity_fits_filesystem;
use tenfour_types::HostPort;

/// Returns the text of the bundle's `cluster.toml`, with paths under the sender's configuration
/// directory rewritten to be under `config_dir`.
pub fn relocated_config_text(bundle: &JoinBundle, config_dir: &Path) -> String {
    let source_dir = bundle.config_dir.display();
    let destination_dir = config_dir.display();
    let mut text = bundle.file.clone();
    for quote in ['"', '\''] {
        text = text.replace(
            &format!("{quote}{source_dir}/"),
            &format!("{quote}{destination_dir}/"),
        );
    }
    text
}

/// Fails if `config_dir` has files that would take precedence over the new configuration, or that
/// joining would overwrite.
pub fn check_no_conflicts(
    config_dir: &Path,
    shared_config: &SharedConfig,
    bundle: &JoinBundle,
) -> Result<()> {
    let config_path = config_dir.join("cluster.toml");
    let cluster_section = shared_config.cluster_section()?;
    if config_path.try_exists().with_path(&config_path)?
        && read_cluster_section(&config_path).map_or(true, |existing_section| {
            existing_section.id != cluster_section.id
        })
    {
        bail!(
            "{} belongs to another cluster: rename or remove it, or choose another directory with \
             --into",
            config_path.display()
        );
    }
    for role in ["meta", "node", "gateway"] {
        let role_config_path = config_dir.join(format!("{role}.toml"));
        if role_config_path.try_exists().with_path(&role_config_path)? {
            bail!(
                "{} would take precedence over cluster.toml: rename or remove it",
                role_config_path.display()
            );
        }
    }
    let key_paths_and_keys = [
        (Some(cluster_section.key_file), Some(&bundle.cluster_key)),
        (shared_config.master_key_file(), bundle.master_key.as_ref()),
    ];
    for (key_path, key) in key_paths_and_keys {
        let (Some(key_path), Some(key)) = (key_path, key) else {
            continue;
        };
        if fs::read_to_string(&key_path).is_ok_and(|existing_key| existing_key.trim() != key.trim())
        {
            bail!(
                "{} contains a key that differs from the cluster's: rename or remove it",
                key_path.display()
            );
        }
    }
    Ok(())
}

/// Checks all of a node's disks, then creates the disk directories that are missing.
///
/// A directory is created only if its parent is an active mount point or `config_dir`. Anywhere
/// else, the operator has to create it. Without this rule, `tenfour join` (which usually runs as
/// root) could create the directory of an unmounted disk on the root file system.
pub fn create_disk_dirs(node_config: &NodeFile, config_dir: &Path) -> Result<()> {
    let mut missing_dirs = Vec::new();
    for disk in &node_config.disks {
        let dir = &disk.dir;
        let parent = parent_dir(&disk.dir);
        require_disk_mounted(dir)?;
        if let Some(capacity) = disk.capacity {
            check_capacity_fits_filesystem(dir, capacity)?;
        }
        if dir.try_exists().with_path(dir)? {
            continue;
        }
        if parent != config_dir && !is_mount_point(parent) {
            bail!(
                "{} does not exist, and no disk is mounted at {}. Mount the disk, or create the \
                 directory if it is meant to be on that file system",
                dir.display(),
                parent.display()
            );
        }
        missing_dirs.push(dir);
    }
    for dir in missing_dirs {
        DirBuilder::new().mode(0o700).create(dir).with_path(dir)?;
        copy_owner_if_root(dir, config_dir)?;
    }
    Ok(())
}

/// Writes `cluster.toml`, the keys, and the addresses of the metadata replicas. Returns the path of
/// `cluster.toml`.
pub fn write_config_and_keys(
    config_dir: &Path,
    config_text: &str,
    shared_config: &SharedConfig,
    bundle: &JoinBundle,
    replica_addresses: &[HostPort],
) -> Result<PathBuf> {
    let cluster_section = shared_config.cluster_section()?;
    let config_path = config_dir.join("cluster.toml");
    write_key(&cluster_section.key_file, &bundle.cluster_key)?;
    if let (Some(key_path), Some(key)) = (shared_config.master_key_file(), &bundle.master_key) {
        write_key(&key_path, key)?;
    }
    save_known_replicas(&config_path, &cluster_section.id, replica_addresses)?;
    // Write `cluster.toml` last, because the host's processes can start as soon as it exists.
    write_private_text_concurrently(&config_path, config_text)?;
    Ok(config_path)
}

fn write_key(key_path: &Path, key: &str) -> Result<()> {
    create_config_dir(parent_dir(key_path))?;
    write_private_text_concurrently(key_path, key)
}

/// Creates the configuration directory if it does not exist. A distribution package may have
/// created it already.
pub fn create_config_dir(dir: &Path) -> Result<()> {
    let result = DirBuilder::new().mode(0o700).recursive(true).create(dir);
    result.with_context(|| format!("failed to create {}", dir.display()))
}
