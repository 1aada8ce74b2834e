//! Determines which disk each of a node's configured directories holds. Each directory has a
//! `[[target]]` section in the configuration.
//!
//! If the metadata service already knows a directory's disk id but the directory is empty, the
//! disk's contents were lost. The directory is never initialized with that id again. With the
//! `replace_lost` option, it becomes a new disk that replaces the lost one. The metadata service
//! assigns the new id, which is then recorded in the directory's superblock.
//!
//! A directory with a damaged superblock is treated like an empty one, after its remaining files
//! (leftovers) are moved aside.

use super::disk_ids::{DirContents, assign_ids};
use crate::config::{DiskSection, NodeFile};
use crate::files::filesystem_size_bytes;
use crate::mounts::require_disk_mounted;
use anyhow::{Context, Result, bail};
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use tenfour_metadata_client::Metadata;
use tenfour_metadata_client::api::ClusterCommand;
use tenfour_metadata_client::api::cluster::ClusterSuccess;
use tenfour_node::DiskConfig;
use tenfour_node::store::{SUPERBLOCK_FILE_NAME, read_superblock_from_dir};
use tenfour_placement::ClusterMap;
use tenfour_report::units::ByteSize;
use tenfour_types::{ClusterId, DiskId, NodeId};

/// A configured directory, and the id of the disk that it holds or will hold.
pub struct ConfiguredDisk<'a> {
    pub section: &'a DiskSection,
    pub id: DiskId,
    pub(super) capacity_bytes: u64,
    /// Set if the directory holds leftovers that could not be moved aside at startup, because the
    /// directory is a mount point. No replacement disk can be created there while those files
    /// remain.
    pub(super) is_blocked_by_leftovers: bool,
}

impl ConfiguredDisk<'_> {
    /// Returns the configuration with which the node opens this disk. The node may initialize the
    /// disk only if the disk was never in use, that is, if its id is not in the cluster map.
    pub fn to_disk_config(&self, map: &ClusterMap) -> DiskConfig {
        DiskConfig {
            id: self.id,
            dir: self.section.dir.clone(),
            capacity_bytes: self.capacity_bytes,
            may_create: !map.disks.contains_key(&self.id),
        }
    }

    /// Returns the disk's weight for shard placement: its capacity in GiB, but at least 1.
    pub fn placement_weight(&self) -> u32 {
        (self.capacity_bytes >> 30).clamp(1, u64::from(u32::MAX)) as u32
    }

    /// Whether the directory's contents were lost, so that restarting the node would create a
    /// replacement disk in it.
    pub fn needs_replacement(&self) -> bool {
        let dir = &self.section.dir;
        let is_still_blocked =
            || self.is_blocked_by_leftovers && has_leftovers(dir).unwrap_or(true);
        self.section.replace_lost
            && matches!(read_superblock_from_dir(dir), Ok(None))
            && !is_still_blocked()
            && require_disk_mounted(dir).is_ok()
    }
}

/// Resolves each configured directory to a disk id, requesting ids for replacement disks from the
/// metadata service. Skips new disks that appear not to be mounted.
pub async fn resolve_configured_disks<'a>(
    node_config: &'a NodeFile,
    map: &ClusterMap,
    metadata: &Metadata,
) -> Result<Vec<ConfiguredDisk<'a>>> {
    if node_config.disks.is_empty() {
        bail!("the node's configuration lists no disks: add a [[target]] section");
    }
    let mut disks = Vec::with_capacity(node_config.disks.len());
    let mut unmounted_error = None;
    let cluster_id = node_config.cluster.cluster_id()?;
    let disk_ids =
        configured_disk_ids(&node_config.disks, cluster_id, NodeId(node_config.id), map)?;
    for (section, id) in node_config.disks.iter().zip(disk_ids) {
        let disk = resolve_disk(node_config, section, id, map, metadata).await?;
        if !map.disks.contains_key(&disk.id)
            && let Err(error) = check_new_disk_is_mounted(section)
        {
            tracing::error!(target_id = %disk.id, "failed to initialise a new disk: {error:#}");
            unmounted_error = Some(error);
            continue;
        }
        disks.push(disk);
    }
    match unmounted_error {
        Some(error) if disks.is_empty() => Err(error),
        _ => Ok(disks),
    }
}

/// Returns the disk id of each section, before any lost disk is replaced. Changes nothing.
pub(super) fn configured_disk_ids(
    sections: &[DiskSection],
    cluster_id: ClusterId,
    node_id: NodeId,
    map: &ClusterMap,
) -> Result<Vec<DiskId>> {
    let dirs: Vec<_> = sections
        .iter()
        .map(|section| (section, inspect_dir(section, cluster_id, node_id)))
        .collect();
    assign_ids(node_id, &dirs, map)
}

/// Determines what a disk's directory holds. Returns `Unknown` without reading it if the disk has a
/// fixed id.
fn inspect_dir(section: &DiskSection, cluster_id: ClusterId, node_id: NodeId) -> DirContents {
    let dir = &section.dir;
    if !section.has_automatic_id() {
        return DirContents::Unknown;
    }
    match read_superblock_from_dir(dir) {
        Ok(Some(superblock))
            if (superblock.cluster_id, superblock.node_id) == (cluster_id, node_id) =>
        {
            DirContents::Disk(superblock.disk_id)
        }
        Ok(None)
            if dir.is_dir()
                && has_leftovers(dir).is_ok_and(|has_files| !has_files)
                && require_disk_mounted(dir).is_ok() =>
        {
            DirContents::Empty
        }
        _ => DirContents::Unknown,
    }
}

/// Returns the capacity of the disk `id`. Without a configured capacity, this is normally the size
/// of the directory's file system.
///
/// If the disk is in the cluster map but its directory has no superblock, the disk may be
/// unmounted. The directory would then be on another file system, so the capacity recorded in the
/// cluster map is used instead.
fn capacity_bytes(section: &DiskSection, id: DiskId, map: &ClusterMap) -> u64 {
    match map.disks.get(&id) {
        Some(disk)
            if section.capacity.is_none() && !section.dir.join(SUPERBLOCK_FILE_NAME).exists() =>
        {
            u64::from(disk.weight) << 30
        }
        _ => section.capacity_bytes(),
    }
}

/// Fails if a new disk appears not to be mounted.
pub(super) fn check_new_disk_is_mounted(section: &DiskSection) -> Result<()> {
    if !section.dir.join(SUPERBLOCK_FILE_NAME).exists() {
        require_disk_mounted(&section.dir)?;
    }
    match section.capacity {
        Some(capacity) if !section.replace_lost => {
            check_capacity_fits_filesystem(&section.dir, capacity)
        }
        _ => Ok(()),
    }
}

/// Rejects a configured capacity that exceeds the size of the directory's file system. Such a
/// mismatch suggests that the disk is not mounted, and that the directory is on the system disk. A
/// directory that already has a superblock is always accepted.
pub fn check_capacity_fits_filesystem(dir: &Path, capacity: ByteSize) -> Result<()> {
    let Some(filesystem_bytes) = dir
        .ancestors()
        .find_map(|ancestor| filesystem_size_bytes(ancestor).ok())
    else {
        return Ok(());
    };
    // Allow 1/8 of the capacity for file system overhead, since the configured capacity may be that
    // of the raw disk. Skip the check for file systems that report a size of 0.
    if filesystem_bytes > 0
        && capacity.0 / 8 * 7 > filesystem_bytes
        && !dir.join(SUPERBLOCK_FILE_NAME).exists()
    {
        bail!(
            "capacity = {capacity}, but the file system of {} has only {}: mount the disk or \
             lower `capacity`, then restart the node",
            dir.display(),
            ByteSize(filesystem_bytes)
        );
    }
    Ok(())
}

async fn resolve_disk<'a>(
    node_config: &NodeFile,
    section: &'a DiskSection,
    configured_id: DiskId,
    map: &ClusterMap,
    metadata: &Metadata,
) -> Result<ConfiguredDisk<'a>> {
    let node = NodeId(node_config.id);
    let disk_with_id = |id| ConfiguredDisk {
        section,
        id,
        capacity_bytes: capacity_bytes(section, id, map),
        is_blocked_by_leftovers: false,
    };
    if !section.replace_lost {
        return Ok(disk_with_id(configured_id));
    }
    let display_dir = section.dir.display();
    match read_superblock_from_dir(&section.dir) {
        Ok(Some(superblock))
            if superblock.cluster_id == node_config.cluster.cluster_id()?
                && superblock.node_id == node =>
        {
            return Ok(disk_with_id(superblock.disk_id));
        }
        // Replace the disk only if it is mounted; otherwise wait for the mount.
        Ok(None)
            if map.disks.contains_key(&configured_id)
                && require_disk_mounted(&section.dir).is_ok() => {}
        // Keep the configured id. If the directory has a problem, opening the disk reports it.
        _ => return Ok(disk_with_id(configured_id)),
    }
    let command = ClusterCommand::ReplaceDisk {
        node,
        disk: configured_id,
    };
    match metadata
        .cluster_command(command)
        .await
        .context("failed to allocate a disk id for the replacement of a lost disk")?
    {
        Ok(ClusterSuccess::Disk(replacement_id)) => match move_leftovers_aside(&section.dir) {
            Ok(()) => {
                tracing::warn!(
                    configured = %configured_id,
                    id = %replacement_id,
                    directory = %display_dir,
                    "the disk directory's contents were lost; initialising it as a new disk"
                );
                Ok(disk_with_id(replacement_id))
            }
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::ResourceBusy | ErrorKind::CrossesDevices
                ) =>
            {
                tracing::error!(
                    configured = %configured_id, directory = %display_dir, %error,
                    "the disk was marked lost, and its directory is a mount point that still \
                     holds old files; move or delete them to put the disk back in service"
                );
                Ok(ConfiguredDisk {
                    is_blocked_by_leftovers: true,
                    ..disk_with_id(configured_id)
                })
            }
            Err(error) => Err(error).with_context(|| {
                format!("failed to move aside the lost disk's leftover files in {display_dir}")
            }),
        },
        Ok(other) => bail!(
            "unexpected response from the metadata service when replacing disk {configured_id}: {other:?}"
        ),
        Err(rejection) => {
            bail!("failed to replace disk {configured_id} in {display_dir}: {rejection}")
        }
    }
}

/// Whether the directory holds files of a previous disk. Ignores `lost+found`. Also ignores the
/// superblock: a new disk writes it first, so an interrupted initialization may leave only that
/// file.
fn has_leftovers(dir: &Path) -> io::Result<bool> {
    let names = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries?
            .map(|entry| Ok(entry?.file_name()))
            .collect::<io::Result<Vec<OsString>>>()?,
    };
    Ok(names
        .iter()
        .any(|name| name != SUPERBLOCK_FILE_NAME && name != "lost+found"))
}

/// Renames a lost disk's directory to `DIR.lost` if it holds leftover files. If that name is taken,
/// uses `DIR.lost-2`, and so on. Earlier leftovers are never overwritten, since they may be the
/// only copy of some data.
fn move_leftovers_aside(dir: &Path) -> io::Result<()> {
    if !has_leftovers(dir)? {
        return Ok(());
    }
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let mut lost_dir = dir.with_file_name(format!("{name}.lost"));
    for suffix_number in 2.. {
        if !lost_dir.try_exists()? {
            break;
        }
        lost_dir = dir.with_file_name(format!("{name}.lost-{suffix_number}"));
    }
    fs::rename(dir, lost_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_is_checked_only_for_new_disks() {
        let temp_dir = tempfile::tempdir().unwrap();
        let capacity = ByteSize(1 << 60);
        let dir = temp_dir.path().join("target");
        assert!(check_capacity_fits_filesystem(&dir, capacity).is_err());
        assert!(
            check_capacity_fits_filesystem(Path::new("/proc"), capacity).is_ok(),
            "a file system that reports no size should be accepted"
        );
        fs::create_dir(&dir).unwrap();
        fs::write(
            dir.join(SUPERBLOCK_FILE_NAME),
            "created before the capacity was changed",
        )
        .unwrap();
        assert!(check_capacity_fits_filesystem(&dir, capacity).is_ok());
    }

    #[test]
    fn leftovers_are_moved_aside_without_overwriting() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("target");
        move_leftovers_aside(&dir).unwrap();
        let lost_dir_names = ["target.lost", "target.lost-2", "target.lost-3"];
        for lost_dir_name in lost_dir_names {
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join(SUPERBLOCK_FILE_NAME), lost_dir_name).unwrap();
            move_leftovers_aside(&dir).unwrap();
            assert!(dir.exists(), "a partly initialized disk must not be moved");
            fs::create_dir(dir.join("lost+found")).unwrap();
            move_leftovers_aside(&dir).unwrap();
            assert!(dir.exists(), "an empty file system must not be moved");
            fs::write(dir.join("segment-1"), lost_dir_name).unwrap();
            move_leftovers_aside(&dir).unwrap();
            assert!(!dir.exists());
        }
        for lost_dir_name in lost_dir_names {
            assert_eq!(
                fs::read_to_string(temp_dir.path().join(lost_dir_name).join("segment-1")).unwrap(),
                lost_dir_name
            );
        }
    }
}
