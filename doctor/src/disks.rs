//! Checks the data directories of nodes and metadata replicas. Each directory's disk must be
//! mounted, have free space, and make flushed writes durable. No two directories of a node should
//! share a disk.

use super::block_device::find_backing_disk;
use super::finding::Finding;
use super::roles::{Disk, HostConfig, Role};
use super::root::HostRoot;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tenfour_daemon::files::{filesystem_size_bytes, free_bytes};
use tenfour_daemon::mounts::{Mount, find_missing_mount, find_mount, read_mounts};
use tenfour_node::disk::BLOCK_BYTES;
use tenfour_node::store::SUPERBLOCK_FILE_NAME;
use tenfour_report::units::ByteSize;

const TOPIC: &str = "disks";
/// Minimum free space in a metadata replica's directory. Below this, the replica's writes will soon
/// fail.
const METADATA_FREE_BYTES_MIN: u64 = 1 << 30;
const NON_LOCAL_FILE_SYSTEMS: [&str; 6] = ["nfs", "nfs4", "cifs", "fuse", "ceph", "9p"];

/// Runs all disk checks.
pub fn check(host_root: &HostRoot, host_config: &HostConfig) -> Vec<Finding> {
    let mounts = read_mounts(&host_root.path("/"));
    let mut findings = Vec::new();
    // The node's directories by mount point, to detect those that share a file system.
    let mut dirs_by_mount: BTreeMap<&Path, Vec<String>> = BTreeMap::new();
    let mut checked_mounts: Vec<&Mount> = Vec::new();
    for role in &host_config.roles {
        for disk in &role.disks {
            let dir_path = disk.dir.display().to_string();
            let Some(mount) = find_mount(&mounts, &disk.dir) else {
                findings.push(Finding::unchecked(
                    TOPIC,
                    format!("cannot determine which disk {dir_path} is on"),
                ));
                continue;
            };
            if let Some(finding) = check_disk_is_mounted(host_root, disk, mount) {
                findings.push(finding);
                continue;
            }
            if role.name == "node" {
                dirs_by_mount
                    .entry(&mount.mount_point)
                    .or_default()
                    .push(dir_path);
            }
            findings.extend(check_dir_ownership_and_space(host_root, role, disk, mount));
            if !checked_mounts.contains(&mount) {
                findings.extend(check_file_system(host_root, mount));
                checked_mounts.push(mount);
            }
            if role.name == "meta" {
                findings.extend(warn_if_rotational(host_root, mount));
            }
        }
    }
    for (mount_point, dirs) in dirs_by_mount.iter().filter(|(_, dirs)| dirs.len() > 1) {
        let text = format!(
            "{} share one file system ({}), so they fail and fill up together. Put each directory \
             on its own disk",
            dirs.join(" and "),
            mount_point.display()
        );
        findings.push(Finding::warning(TOPIC, text));
    }
    findings
}

/// Returns a fatal finding if the disk is not mounted, because its directory would then end up on
/// the system disk. A new disk also counts as unmounted if its configured capacity exceeds the file
/// system's size. A node makes the same checks at startup.
fn check_disk_is_mounted(host_root: &HostRoot, disk: &Disk, mount: &Mount) -> Option<Finding> {
    let dir_path = disk.dir.display();
    if let Some((mount_point, declaring_file)) =
        find_missing_mount(&host_root.path("/"), &disk.dir, mount)
    {
        let text = format!(
            "the disk for {dir_path} is not mounted at {}, the mount point listed in \
             {declaring_file}",
            mount_point.display()
        );
        return Some(
            Finding::fatal(TOPIC, text).with_fix(format!("mount {}", mount_point.display())),
        );
    }
    let filesystem_bytes = disk
        .dir
        .ancestors()
        .find_map(|ancestor| filesystem_size_bytes(&host_root.path(ancestor)).ok())?;
    let oversized_capacity_bytes = disk
        .capacity_bytes
        .filter(|capacity| filesystem_bytes > 0 && capacity / 8 * 7 > filesystem_bytes)?;
    if !host_root.is_absent(disk.dir.join(SUPERBLOCK_FILE_NAME)) {
        return None;
    }
    let text = format!(
        "{dir_path} has a configured capacity of {}, but its file system has only {}: the disk is \
         not mounted, or `capacity` is too large",
        ByteSize(oversized_capacity_bytes),
        ByteSize(filesystem_bytes)
    );
    Some(Finding::fatal(TOPIC, text).with_fix(format!(
        "lsblk -o NAME,SIZE,FSTYPE,LABEL,MOUNTPOINTS && mount DISK {}",
        parent_or_self(&disk.dir).display()
    )))
}

fn check_dir_ownership_and_space(
    host_root: &HostRoot,
    role: &Role,
    disk: &Disk,
    mount: &Mount,
) -> Vec<Finding> {
    let dir_path = disk.dir.display();
    let path_under_host_root = host_root.path(&disk.dir);
    let mut findings = Vec::new();
    if mount.mount_point.parent().is_none() && role.name == "node" {
        let text = format!(
            "{dir_path} is on the system disk: object data can fill up the root file system"
        );
        findings.push(Finding::warning(TOPIC, text));
    }
    let tenfour_uid = host_root.read_text("etc/passwd").and_then(|passwd| {
        passwd.lines().find_map(|line| {
            line.strip_prefix("tenfour:")?
                .split(':')
                .nth(1)?
                .parse::<u32>()
                .ok()
        })
    });
    match path_under_host_root.metadata() {
        // Ownership is checked only if the user `tenfour` exists. Otherwise the processes must be
        // running as some other user.
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && tenfour_uid.is_some()
                && host_root
                    .path(parent_or_self(&disk.dir))
                    .metadata()
                    .is_ok_and(|parent_metadata| Some(parent_metadata.uid()) != tenfour_uid) =>
        {
            let text = format!("{dir_path} does not exist, and the user tenfour cannot create it");
            findings.push(Finding::fatal(TOPIC, text).with_fix(format!(
                "install -d -o tenfour -g tenfour -m 700 {dir_path}"
            )));
        }
        Ok(metadata) if tenfour_uid.is_some_and(|tenfour_uid| tenfour_uid != metadata.uid()) => {
            let text = format!(
                "{dir_path} is not owned by the user tenfour, which runs the {} process",
                role.name
            );
            findings.push(
                Finding::fatal(TOPIC, text).with_fix(format!("chown -R tenfour: {dir_path}")),
            );
        }
        _ => {}
    }
    let Some(available_bytes) = disk
        .dir
        .ancestors()
        .find_map(|ancestor| free_bytes(&host_root.path(ancestor)).ok())
    else {
        return findings;
    };
    let has_no_superblock = host_root.is_absent(disk.dir.join(SUPERBLOCK_FILE_NAME));
    findings.push(match disk.capacity_bytes {
        Some(capacity) if has_no_superblock && capacity / 8 * 7 > available_bytes => {
            let text = format!(
                "{dir_path} has a configured capacity of {}, but only {} are free: lower its \
                 `capacity`",
                ByteSize(capacity),
                ByteSize(available_bytes)
            );
            Finding::warning(TOPIC, text)
        }
        None if role.name != "node" && available_bytes < METADATA_FREE_BYTES_MIN => {
            let text = format!(
                "the metadata directory {dir_path} has only {} free: metadata grows by 1 KiB per \
                 object",
                ByteSize(available_bytes)
            );
            Finding::fatal(TOPIC, text)
        }
        _ => Finding::ok(
            TOPIC,
            format!(
                "{dir_path} is on {} ({}), with {} free",
                mount.mount_point.display(),
                mount.fs_type,
                ByteSize(available_bytes)
            ),
        ),
    });
    findings
}

fn parent_or_self(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

/// Checks a file system and its underlying disk.
fn check_file_system(host_root: &HostRoot, mount: &Mount) -> Vec<Finding> {
    let mount_point = mount.mount_point.display();
    let mut findings = Vec::new();
    let has_option = |option: &str| {
        mount
            .options
            .iter()
            .any(|mount_option| mount_option == option)
    };
    if ["tmpfs", "ramfs"].contains(&mount.fs_type.as_str()) {
        findings.push(Finding::fatal(
            TOPIC,
            format!(
                "{mount_point} is in memory ({}): its contents are lost on reboot",
                mount.fs_type
            ),
        ));
    } else if NON_LOCAL_FILE_SYSTEMS
        .iter()
        .any(|fs_type| mount.fs_type == *fs_type || mount.fs_type.starts_with("fuse."))
    {
        findings.push(Finding::warning(
            TOPIC,
            format!(
                "{mount_point} is not a local disk ({}): acknowledged writes may be lost",
                mount.fs_type
            ),
        ));
    }
    if has_option("ro") {
        let text =
            format!("{mount_point} is mounted read-only, possibly after a disk error (see dmesg)");
        findings.push(
            Finding::fatal(TOPIC, text).with_fix(format!("mount -o remount,rw {mount_point}")),
        );
    }
    if has_option("nobarrier") || has_option("barrier=0") {
        let text = format!(
            "{mount_point} is mounted without barriers, so a power failure loses acknowledged \
             writes"
        );
        findings.push(
            Finding::fatal(TOPIC, text).with_fix(format!("mount -o remount,barrier {mount_point}")),
        );
    }
    let Some(block_device) = find_backing_disk(host_root, mount) else {
        findings.push(Finding::unchecked(
            TOPIC,
            format!(
                "cannot identify the disk under {mount_point}: write cache and sector size were \
                 not checked"
            ),
        ));
        return findings;
    };
    let device_name = &block_device.name;
    // `write_cache` shows what the kernel assumes about the disk's cache. If it says "write
    // through", the kernel sends no flushes (Documentation/ABI/stable/sysfs-block).
    let kernel_cache_mode = block_device
        .disk_sysfs_dir
        .read_text("queue/write_cache")
        .unwrap_or_default();
    let scsi_address = block_device
        .disk_sysfs_dir
        .list_dir("device/scsi_disk")
        .into_iter()
        .next();
    let device_cache_mode = scsi_address.and_then(|address| {
        block_device
            .disk_sysfs_dir
            .read_text(format!("device/scsi_disk/{address}/cache_type"))
    });
    if kernel_cache_mode == "write through"
        && device_cache_mode.is_some_and(|mode| mode.starts_with("write back"))
    {
        let text = format!(
            "{device_name} has a write cache, but the kernel treats it as write-through and sends no flushes: a power \
             failure loses acknowledged writes"
        );
        findings.push(Finding::fatal(TOPIC, text).with_fix(format!(
            "echo 'write back' > /sys/block/{device_name}/queue/write_cache"
        )));
    } else if kernel_cache_mode.is_empty() {
        findings.push(Finding::unchecked(
            TOPIC,
            format!("cannot read the write cache mode of {device_name}"),
        ));
    } else {
        let durability_reason = if kernel_cache_mode == "write back" {
            "the kernel sends flushes to its write cache"
        } else {
            "it has no volatile write cache"
        };
        findings.push(Finding::ok(
            TOPIC,
            format!("acknowledged writes to {device_name} are durable: {durability_reason}"),
        ));
    }
    let sector_bytes = block_device
        .disk_sysfs_dir
        .read_number("queue/logical_block_size")
        .unwrap_or(512);
    if sector_bytes > BLOCK_BYTES as u64 {
        let text = format!(
            "{device_name} has {sector_bytes}-byte sectors, but tenfour writes {BLOCK_BYTES}-byte blocks: \
             reformat it with smaller sectors, or use another disk"
        );
        findings.push(
            Finding::fatal(TOPIC, text).with_fix(format!("nvme id-ns -H /dev/{device_name}")),
        );
    }
    if block_device
        .partition_sysfs_dir
        .read_number("alignment_offset")
        .is_some_and(|offset| offset > 0)
    {
        let text = format!(
            "the partition of {mount_point} is not aligned to a sector of {device_name}, so small writes \
             need a read-modify-write: recreate the partition (this erases its data)"
        );
        findings.push(Finding::warning(TOPIC, text));
    }
    findings
}

fn warn_if_rotational(host_root: &HostRoot, mount: &Mount) -> Option<Finding> {
    let block_device = find_backing_disk(host_root, mount)?;
    let text = format!(
        "{} is a rotational disk according to the kernel (which can be wrong for virtual disks), \
         and every PUT waits for a metadata flush on it: move the metadata to an SSD for lower \
         latency",
        block_device.name
    );
    (block_device
        .disk_sysfs_dir
        .read_number("queue/rotational")?
        == 1)
        .then(|| Finding::warning(TOPIC, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Severity, find_by_prefix};
    use crate::root::fake_host;
    use std::os::unix::fs::symlink;

    const SAMPLE_MOUNTINFO: &str = "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n\
        30 28 8:1 / /mnt/disk-1 rw,noatime - ext4 /dev/sda1 rw\n\
        31 28 8:1 / /mnt/disk-2 rw,noatime - ext4 /dev/sda1 rw,nobarrier\n";

    /// Runs the checks for a host that has a metadata replica, and a node with the directories
    /// `node_dirs`. Directories under `/mnt/disk-1` and `/mnt/disk-2` are on `sda1`. All others are
    /// on the root file system. `extra_files` adds to or overrides the host's files.
    fn run_checks(
        extra_files: &[(&str, &str)],
        node_dirs: &[&str],
        capacity_bytes: u64,
    ) -> Vec<Finding> {
        let disk_files = [
            ("proc/self/mountinfo", SAMPLE_MOUNTINFO),
            ("sys/devices/sda/queue/write_cache", "write back"),
            ("sys/devices/sda/queue/logical_block_size", "512"),
            ("sys/devices/sda/sda1/partition", "1"),
            ("sys/devices/vda/queue/write_cache", "write back"),
        ];
        let (_dir, host_root) = fake_host(&[&disk_files[..], extra_files].concat());
        std::fs::create_dir_all(host_root.path("sys/dev/block")).unwrap();
        symlink(
            "../../devices/sda/sda1",
            host_root.path("sys/dev/block/8:1"),
        )
        .unwrap();
        symlink("../../devices/vda", host_root.path("sys/dev/block/254:0")).unwrap();
        let make_disks = |node_dirs: &[&str], capacity_bytes| {
            node_dirs
                .iter()
                .map(|dir| Disk {
                    dir: dir.into(),
                    capacity_bytes,
                })
                .collect()
        };
        let node_role = Role {
            name: "node",
            disks: make_disks(node_dirs, Some(capacity_bytes)),
            ..Role::default()
        };
        let meta_role = Role {
            name: "meta",
            disks: make_disks(&["/mnt/disk-1/meta"], None),
            ..Role::default()
        };
        check(
            &host_root,
            &HostConfig {
                roles: vec![node_role, meta_role],
                ..HostConfig::default()
            },
        )
    }

    #[test]
    fn mounted_disks_pass() {
        let findings = run_checks(&[], &["/mnt/disk-1/tenfour"], 1 << 20);
        assert!(
            findings.len() > 2
                && findings
                    .iter()
                    .all(|finding| finding.severity == Severity::Ok),
            "{findings:#?}"
        );
    }

    #[test]
    fn unmounted_disks_are_reported() {
        let fstab_file = (
            "etc/fstab",
            "LABEL=disk-3 /mnt/disk-3 ext4 noatime,nofail 0 2",
        );
        let findings = run_checks(&[fstab_file], &["/mnt/disk-3/tenfour"], 1 << 20);
        let finding = find_by_prefix(&findings, "the disk for /mnt/disk-3/tenfour is not mounted");
        assert_eq!(
            (finding.severity, &*finding.commands[0]),
            (Severity::Fatal, "mount /mnt/disk-3")
        );
        let findings = run_checks(&[], &["/srv/tenfour"], 1 << 60);
        assert!(
            find_by_prefix(
                &findings,
                "/srv/tenfour has a configured capacity of 1048576TiB"
            )
            .commands[0]
                .ends_with("mount DISK /srv")
        );
        let findings = run_checks(&[], &["/srv/tenfour"], 1 << 20);
        assert_eq!(
            find_by_prefix(&findings, "/srv/tenfour is on the system disk").severity,
            Severity::Warning
        );
    }

    #[test]
    fn non_durable_disks_are_reported() {
        let extra_files = [
            ("sys/devices/sda/queue/write_cache", "write through"),
            ("sys/devices/sda/queue/rotational", "1"),
            (
                "sys/devices/sda/device/scsi_disk/0:0:0:0/cache_type",
                "write back",
            ),
            ("sys/devices/sda/queue/logical_block_size", "16384"),
            ("sys/devices/sda/sda1/alignment_offset", "3584"),
        ];
        let findings = run_checks(&extra_files, &["/mnt/disk-2/a", "/mnt/disk-2/b"], 1 << 20);
        assert_eq!(
            find_by_prefix(&findings, "sda has a write cache").commands,
            ["echo 'write back' > /sys/block/sda/queue/write_cache"]
        );
        assert_eq!(
            find_by_prefix(&findings, "/mnt/disk-2 is mounted without barriers").commands,
            ["mount -o remount,barrier /mnt/disk-2"]
        );
        assert_eq!(
            find_by_prefix(&findings, "sda has 16384-byte sectors").severity,
            Severity::Fatal
        );
        assert_eq!(
            find_by_prefix(&findings, "the partition of /mnt/disk-2").severity,
            Severity::Warning
        );
        assert_eq!(
            find_by_prefix(&findings, "sda is a rotational disk").severity,
            Severity::Warning
        );
        assert!(
            find_by_prefix(&findings, "/mnt/disk-2/a and /mnt/disk-2/b")
                .text
                .contains("one file system")
        );
    }

    #[test]
    fn directories_with_wrong_owner_are_reported() {
        let (temp_dir, _) = fake_host(&[]);
        let passwd_line = format!(
            "tenfour:x:{}:998::/:/bin/false",
            temp_dir.path().metadata().unwrap().uid() + 1
        );
        let extra_files = [("etc/passwd", &*passwd_line), ("mnt/disk-1/tenfour/x", "")];
        let findings = run_checks(
            &extra_files,
            &["/mnt/disk-1/tenfour", "/mnt/disk-1/new"],
            1 << 20,
        );
        assert_eq!(
            find_by_prefix(&findings, "/mnt/disk-1/tenfour is not owned").commands,
            ["chown -R tenfour: /mnt/disk-1/tenfour"]
        );
        assert!(
            find_by_prefix(&findings, "/mnt/disk-1/new does not exist").commands[0]
                .ends_with("-m 700 /mnt/disk-1/new")
        );
    }
}
