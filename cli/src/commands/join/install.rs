//! Writes a joining machine's configuration, keys and directories, where the packaged systemd units
//! expect them.

use anyhow::{Context, Result, bail};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tenfour_daemon::config::{NodeFile, SharedConfig, read_cluster_section, save_replicas};
use tenfour_daemon::files::{PathContext, chown_like, parent_dir, replace_private_text};
use tenfour_daemon::joining::JoinBundle;
use tenfour_daemon::mounts::{is_mount_point, require_mounted};
use tenfour_daemon::process::check_capacity;
use tenfour_types::HostPort;

/// Returns `cluster.toml` with its paths rewritten from the replica host's configuration directory
/// to `config_dir`.
pub fn relocate_config(bundle: &JoinBundle, config_dir: &Path) -> String {
    let (source_dir, destination_dir) = (bundle.folder.display(), config_dir.display());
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
    let (file, cluster_section) = (
        config_dir.join("cluster.toml"),
        shared_config.cluster_section()?,
    );
    if file.try_exists().with_path(&file)?
        && read_cluster_section(&file).map_or(true, |existing_section| {
            existing_section.id != cluster_section.id
        })
    {
        bail!(
            "{} belongs to another cluster: rename or remove it, or choose another directory with \
             --into",
            file.display()
        );
    }
    for role in ["meta", "node", "gateway"] {
        let role_file = config_dir.join(format!("{role}.toml"));
        if role_file.try_exists().with_path(&role_file)? {
            bail!(
                "{} would take precedence over cluster.toml: rename or remove it",
                role_file.display()
            );
        }
    }
    let keys = [
        (Some(cluster_section.key_file), Some(&bundle.cluster_key)),
        (shared_config.master_key_file(), bundle.master_key.as_ref()),
    ];
    for (file, key) in keys {
        let (Some(file), Some(key)) = (file, key) else {
            continue;
        };
        if fs::read_to_string(&file).is_ok_and(|existing_key| existing_key.trim() != key.trim()) {
            bail!(
                "{} contains a key that differs from the cluster's: rename or remove it",
                file.display()
            );
        }
    }
    Ok(())
}

/// Creates the missing directories of a node's disks, after checking all of them.
///
/// This usually runs as root, which can write into an unmounted mount point. A directory is
/// therefore created only directly under a mount point or `config_dir`. Anywhere else, the operator
/// has to create it.
pub fn create_disk_dirs(node_config: &NodeFile, config_dir: &Path) -> Result<()> {
    let mut missing_dirs = Vec::new();
    for disk in &node_config.targets {
        let (dir, parent) = (&disk.folder, parent_dir(&disk.folder));
        require_mounted(dir)?;
        if let Some(capacity) = disk.capacity {
            check_capacity(dir, capacity)?;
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
        chown_like(dir, config_dir)?;
    }
    Ok(())
}

/// Writes the shared configuration file, the keys, and the addresses of the metadata replicas.
pub fn write_files(
    config_dir: &Path,
    text: &str,
    shared_config: &SharedConfig,
    bundle: &JoinBundle,
    replicas: &[HostPort],
) -> Result<PathBuf> {
    let (cluster_section, file) = (
        shared_config.cluster_section()?,
        config_dir.join("cluster.toml"),
    );
    write_key(&cluster_section.key_file, &bundle.cluster_key)?;
    if let (Some(file), Some(key)) = (shared_config.master_key_file(), &bundle.master_key) {
        write_key(&file, key)?;
    }
    save_replicas(&file, &cluster_section.id, replicas)?;
    // Write `cluster.toml` last, since processes can start as soon as it exists.
    replace_private_text(&file, text)?;
    Ok(file)
}

fn write_key(file: &Path, key: &str) -> Result<()> {
    create_config_dir(parent_dir(file))?;
    replace_private_text(file, key)
}

/// Creates the configuration directory, unless a package already did.
pub fn create_config_dir(dir: &Path) -> Result<()> {
    let result = DirBuilder::new().mode(0o700).recursive(true).create(dir);
    result.with_context(|| format!("failed to create {}", dir.display()))
}
