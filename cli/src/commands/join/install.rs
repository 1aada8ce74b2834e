//! Writes what a machine needs to run its part of the cluster, where the packages' units look for it.

use anyhow::{Context, Result, bail};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tenfour_daemon::config::{NodeFile, Shared, note_replicas, read_cluster_section};
use tenfour_daemon::files::{OfPath, folder_of, give_as, replace_private_text};
use tenfour_daemon::joining::HandedOut;
use tenfour_daemon::mounts::{is_mount_point, require_mounted};
use tenfour_daemon::process::room_for;
use tenfour_types::HostPort;

/// The text of `cluster.toml` for a machine that has its files in another folder than the replica's host.
pub fn moved(given: &HandedOut, into: &Path) -> String {
    let (from, to) = (given.folder.display(), into.display());
    let mut text = given.file.clone();
    for quote in ['"', '\''] {
        text = text.replace(&format!("{quote}{from}/"), &format!("{quote}{to}/"));
    }
    text
}

/// Refuses a folder in which something else would count, or would be lost.
pub fn refuse_others(into: &Path, shared: &Shared, given: &HandedOut) -> Result<()> {
    let (file, cluster) = (into.join("cluster.toml"), shared.section()?);
    if file.try_exists().of(&file)?
        && read_cluster_section(&file).map_or(true, |known| known.id != cluster.id)
    {
        bail!("{} is of another cluster: move it away, or name another folder with --into", file.display());
    }
    for role in ["meta", "node", "gateway"] {
        let own = into.join(format!("{role}.toml"));
        if own.try_exists().of(&own)? {
            bail!("{} would count for more than cluster.toml: move it away", own.display());
        }
    }
    let keys = [
        (Some(cluster.key_file), Some(&given.cluster_key)),
        (shared.master_key_file(), given.master_key.as_ref()),
    ];
    for (file, key) in keys {
        let (Some(file), Some(key)) = (file, key) else { continue };
        if fs::read_to_string(&file).is_ok_and(|known| known.trim() != key.trim()) {
            bail!("{} has another key than the cluster: move it away", file.display());
        }
    }
    Ok(())
}

/// Creates the missing directories of a node's disks, after checking all of them.
///
/// This usually runs as root, who can write into an unmounted mount point. So a directory is created only directly in a mounted file system or in
/// `into`. Anywhere else the operator has to create it.
pub fn make_disk_folders(node: &NodeFile, into: &Path) -> Result<()> {
    let mut missing = Vec::new();
    for target in &node.targets {
        let (folder, parent) = (&target.folder, folder_of(&target.folder));
        require_mounted(folder)?;
        room_for(folder, target.capacity)?;
        if folder.try_exists().of(folder)? {
            continue;
        }
        if parent != into && !is_mount_point(parent) {
            bail!(
                "{} does not exist, and no disk is mounted at {}. Mount the disk, or create the directory if it is meant to be on that file system",
                folder.display(),
                parent.display()
            );
        }
        missing.push(folder);
    }
    for folder in missing {
        DirBuilder::new().mode(0o700).create(folder).of(folder)?;
        give_as(folder, into)?;
    }
    Ok(())
}

/// Writes the file for all hosts, the keys, and where the metadata replicas are.
pub fn write_files(
    into: &Path,
    text: &str,
    shared: &Shared,
    given: &HandedOut,
    replicas: &[HostPort],
) -> Result<PathBuf> {
    let (cluster, file) = (shared.section()?, into.join("cluster.toml"));
    write_key(&cluster.key_file, &given.cluster_key)?;
    if let (Some(file), Some(key)) = (shared.master_key_file(), &given.master_key) {
        write_key(&file, key)?;
    }
    note_replicas(&file, &cluster.id, replicas)?;
    // Last: once it is there, processes start by it.
    replace_private_text(&file, text)?;
    Ok(file)
}

fn write_key(file: &Path, key: &str) -> Result<()> {
    make_folder(folder_of(file))?;
    replace_private_text(file, key)
}

/// Makes the folder for configuration where a package has not.
pub fn make_folder(folder: &Path) -> Result<()> {
    let made = DirBuilder::new().mode(0o700).recursive(true).create(folder);
    made.with_context(|| format!("cannot create {}", folder.display()))
}
