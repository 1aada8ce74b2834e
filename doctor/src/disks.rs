//! The folders of nodes and metadata replicas: whether their disks are mounted, each for itself, with room, and keep what was flushed.

use super::block_device::disk_of;
use super::finding::Finding;
use super::roles::{Configured, Disk, Role};
use super::root::Root;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tenfour_daemon::files::{free_bytes, size_bytes};
use tenfour_daemon::mounts::{Mount, missing_mount, mount_of, mounts};
use tenfour_node::disk::BLOCK_BYTES;
use tenfour_node::store::SUPERBLOCK;
use tenfour_report::units::ByteSize;

const ABOUT: &str = "disks";
/// With less, a metadata replica soon cannot note anything.
const METADATA_BYTES_MIN: u64 = 1 << 30;
/// File systems that are no disk of this host.
const REMOTE: [&str; 6] = ["nfs", "nfs4", "cifs", "fuse", "ceph", "9p"];

/// All of that.
pub fn check(root: &Root, configured: &Configured) -> Vec<Finding> {
    let mounts = mounts(&root.path("/"));
    let mut found = Vec::new();
    // Folders of nodes' disks by the file system that they are on, and what was looked at.
    let mut shared: BTreeMap<&Path, Vec<String>> = BTreeMap::new();
    let mut seen: Vec<&Mount> = Vec::new();
    for role in &configured.roles {
        for disk in &role.disks {
            let shown = disk.folder.display().to_string();
            let Some(mount) = mount_of(&mounts, &disk.folder) else {
                found.push(Finding::unseen(ABOUT, format!("which disk {shown} is on")));
                continue;
            };
            if let Some(finding) = unmounted(root, disk, mount) {
                found.push(finding);
                continue;
            }
            if role.name == "node" {
                shared.entry(&mount.point).or_default().push(shown);
            }
            found.extend(of_folder(root, role, disk, mount));
            if !seen.contains(&mount) {
                found.extend(of_mount(root, mount));
                seen.push(mount);
            }
            if role.name == "meta" {
                found.extend(spinning(root, mount));
            }
        }
    }
    for (point, folders) in shared.iter().filter(|(_, folders)| folders.len() > 1) {
        let text = format!(
            "{} are on one file system ({}): they fail and fill up together. Give each a disk of its own",
            folders.join(" and "),
            point.display()
        );
        found.push(Finding::warning(ABOUT, text));
    }
    found
}

/// A disk that is not mounted leaves its folder to the system's. What the node looks at when it starts is looked at here too: the capacity.
fn unmounted(root: &Root, disk: &Disk, mount: &Mount) -> Option<Finding> {
    let shown = disk.folder.display();
    if let Some((point, source)) = missing_mount(&root.path("/"), &disk.folder, mount) {
        let text = format!("the disk of {shown} is not mounted at {}, as {source} has it", point.display());
        return Some(Finding::stops(ABOUT, text).mend(format!("mount {}", point.display())));
    }
    let size = disk.folder.ancestors().find_map(|above| size_bytes(&root.path(above)).ok())?;
    let capacity = disk.capacity.filter(|capacity| size > 0 && capacity / 8 * 7 > size)?;
    if !root.lacks(disk.folder.join(SUPERBLOCK)) {
        return None;
    }
    let text = format!(
        "{shown} is to hold {}, and its file system has {} in all: its disk is not mounted, or `capacity` is too large",
        ByteSize(capacity),
        ByteSize(size)
    );
    Some(Finding::stops(ABOUT, text).mend(format!(
        "lsblk -o NAME,SIZE,FSTYPE,LABEL,MOUNTPOINTS && mount DISK {}",
        parent_of(&disk.folder).display()
    )))
}

fn of_folder(root: &Root, role: &Role, disk: &Disk, mount: &Mount) -> Vec<Finding> {
    let (shown, path) = (disk.folder.display(), root.path(&disk.folder));
    let mut found = Vec::new();
    if mount.point.parent().is_none() && role.name == "node" {
        let text = format!("{shown} is on the system's own disk: when it fills up, so does the system");
        found.push(Finding::warning(ABOUT, text));
    }
    let user = root.text("etc/passwd").and_then(|users| {
        users.lines().find_map(|line| line.strip_prefix("tenfour:")?.split(':').nth(1)?.parse::<u32>().ok())
    });
    match path.metadata() {
        // Where there is no such user, another one runs the processes.
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && user.is_some()
                && root
                    .path(parent_of(&disk.folder))
                    .metadata()
                    .is_ok_and(|above| Some(above.uid()) != user) =>
        {
            let text = format!("{shown} does not exist, and the user tenfour may not make it");
            found.push(
                Finding::stops(ABOUT, text).mend(format!("install -d -o tenfour -g tenfour -m 700 {shown}")),
            );
        }
        Ok(folder) if user.is_some_and(|user| user != folder.uid()) => {
            let text = format!("{shown} does not belong to the user tenfour, who runs the {}", role.name);
            found.push(Finding::stops(ABOUT, text).mend(format!("chown -R tenfour: {shown}")));
        }
        _ => {}
    }
    let Some(free) = disk.folder.ancestors().find_map(|above| free_bytes(&root.path(above)).ok()) else {
        return found;
    };
    let is_new = root.lacks(disk.folder.join(SUPERBLOCK));
    found.push(match disk.capacity {
        Some(capacity) if is_new && capacity / 8 * 7 > free => {
            let text = format!(
                "{shown} may fill {}, and {} are free: lower its `capacity`",
                ByteSize(capacity),
                ByteSize(free)
            );
            Finding::warning(ABOUT, text)
        }
        None if free < METADATA_BYTES_MIN => {
            let text = format!(
                "the metadata in {shown} has {} left: it grows by 1 KiB for each object",
                ByteSize(free)
            );
            Finding::stops(ABOUT, text)
        }
        _ => Finding::well(
            ABOUT,
            format!("{shown} is on {} ({}), with {} free", mount.point.display(), mount.kind, ByteSize(free)),
        ),
    });
    found
}

fn parent_of(folder: &Path) -> &Path {
    folder.parent().unwrap_or(folder)
}

/// The file system, and the disk below it.
fn of_mount(root: &Root, mount: &Mount) -> Vec<Finding> {
    let (point, mut found) = (mount.point.display(), Vec::new());
    let has = |option: &str| mount.options.iter().any(|known| known == option);
    if ["tmpfs", "ramfs"].contains(&mount.kind.as_str()) {
        found.push(Finding::stops(
            ABOUT,
            format!("{point} is in memory ({}): all of it is gone at the next start", mount.kind),
        ));
    } else if REMOTE.iter().any(|kind| mount.kind == *kind || mount.kind.starts_with("fuse.")) {
        found.push(Finding::warning(
            ABOUT,
            format!("{point} is no disk of this host ({}): it may acknowledge what can be lost", mount.kind),
        ));
    }
    if has("ro") {
        let text = format!("{point} can only be read, as after an error of its disk (dmesg tells)");
        found.push(Finding::stops(ABOUT, text).mend(format!("mount -o remount,rw {point}")));
    }
    if has("nobarrier") || has("barrier=0") {
        let text =
            format!("{point} is mounted without barriers, so a power failure takes what was acknowledged");
        found.push(Finding::stops(ABOUT, text).mend(format!("mount -o remount,barrier {point}")));
    }
    let Some(disk) = disk_of(root, mount) else {
        found.push(Finding::unseen(
            ABOUT,
            format!("the disk below {point}: write cache and sectors are not looked at"),
        ));
        return found;
    };
    let name = &disk.name;
    // Documentation/ABI/stable/sysfs-block: `write_cache` is what the kernel believes, and it sends no flushes to a disk that writes through.
    let believed = disk.whole.text("queue/write_cache").unwrap_or_default();
    let scsi = disk.whole.names("device/scsi_disk").into_iter().next();
    let told = scsi.and_then(|address| disk.whole.text(format!("device/scsi_disk/{address}/cache_type")));
    if believed == "write through" && told.is_some_and(|told| told.starts_with("write back")) {
        let text = format!(
            "{name} has a write cache, and the kernel was told that it has none: a power failure takes what was acknowledged"
        );
        found.push(
            Finding::stops(ABOUT, text)
                .mend(format!("echo 'write back' > /sys/block/{name}/queue/write_cache")),
        );
    } else if believed.is_empty() {
        found.push(Finding::unseen(ABOUT, format!("the write cache of {name}")));
    } else {
        let how = if believed == "write back" {
            "its cache is flushed"
        } else {
            "it has no cache that could be lost"
        };
        found.push(Finding::well(ABOUT, format!("{name} keeps what was acknowledged: {how}")));
    }
    let sector = disk.whole.number("queue/logical_block_size").unwrap_or(512);
    if sector > BLOCK_BYTES as u64 {
        let text = format!(
            "{name} has sectors of {sector} bytes, and tenfour writes blocks of {BLOCK_BYTES}: another disk, or another format, has smaller ones"
        );
        found.push(Finding::stops(ABOUT, text).mend(format!("nvme id-ns -H /dev/{name}")));
    }
    if disk.part.number("alignment_offset").is_some_and(|offset| offset > 0) {
        let text = format!(
            "the partition of {point} does not begin at a sector of {name}, so small writes read first: make it anew (this deletes it)"
        );
        found.push(Finding::warning(ABOUT, text));
    }
    found
}

fn spinning(root: &Root, mount: &Mount) -> Option<Finding> {
    let disk = disk_of(root, mount)?;
    let text = format!(
        "{} turns, says the kernel (of a virtual disk it may not know), and every PUT waits until the metadata on it is flushed: an SSD is much quicker",
        disk.name
    );
    (disk.whole.number("queue/rotational")? == 1).then(|| Finding::warning(ABOUT, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Verdict, found};
    use crate::root::planted;
    use std::os::unix::fs::symlink;

    const MOUNTS: &str = "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n\
        30 28 8:1 / /mnt/disk-1 rw,noatime - ext4 /dev/sda1 rw\n\
        31 28 8:1 / /mnt/disk-2 rw,noatime - ext4 /dev/sda1 rw,nobarrier\n";

    /// A node with these folders, and a metadata replica, all on `sda1` but for those below `/srv`.
    fn checked(files: &[(&str, &str)], folders: &[&str], capacity: u64) -> Vec<Finding> {
        let disk = [
            ("proc/self/mountinfo", MOUNTS),
            ("sys/devices/sda/queue/write_cache", "write back"),
            ("sys/devices/sda/queue/logical_block_size", "512"),
            ("sys/devices/sda/sda1/partition", "1"),
            ("sys/devices/vda/queue/write_cache", "write back"),
        ];
        let (_folder, root) = planted(&[&disk[..], files].concat());
        std::fs::create_dir_all(root.path("sys/dev/block")).unwrap();
        symlink("../../devices/sda/sda1", root.path("sys/dev/block/8:1")).unwrap();
        symlink("../../devices/vda", root.path("sys/dev/block/254:0")).unwrap();
        let disks = |folders: &[&str], capacity| {
            folders.iter().map(|folder| Disk { folder: folder.into(), capacity }).collect()
        };
        let node = Role { name: "node", disks: disks(folders, Some(capacity)), ..Role::default() };
        let meta = Role { name: "meta", disks: disks(&["/mnt/disk-1/meta"], None), ..Role::default() };
        check(&root, &Configured { roles: vec![node, meta], ..Configured::default() })
    }

    #[test]
    fn mounted_disks_are_well() {
        let findings = checked(&[], &["/mnt/disk-1/tenfour"], 1 << 20);
        assert!(
            findings.len() > 2 && findings.iter().all(|finding| finding.verdict == Verdict::Well),
            "{findings:#?}"
        );
    }

    #[test]
    fn disks_that_are_not_mounted_are_named() {
        let table = ("etc/fstab", "LABEL=disk-3 /mnt/disk-3 ext4 noatime,nofail 0 2");
        let findings = checked(&[table], &["/mnt/disk-3/tenfour"], 1 << 20);
        let missing = found(&findings, "the disk of /mnt/disk-3/tenfour is not mounted");
        assert_eq!((missing.verdict, &*missing.commands[0]), (Verdict::Stops, "mount /mnt/disk-3"));
        let findings = checked(&[], &["/srv/tenfour"], 1 << 60);
        assert!(
            found(&findings, "/srv/tenfour is to hold 1048576TiB").commands[0].ends_with("mount DISK /srv")
        );
        let findings = checked(&[], &["/srv/tenfour"], 1 << 20);
        assert_eq!(found(&findings, "/srv/tenfour is on the system's own disk").verdict, Verdict::Warning);
    }

    #[test]
    fn disks_that_forget_are_named() {
        let files = [
            ("sys/devices/sda/queue/write_cache", "write through"),
            ("sys/devices/sda/queue/rotational", "1"),
            ("sys/devices/sda/device/scsi_disk/0:0:0:0/cache_type", "write back"),
            ("sys/devices/sda/queue/logical_block_size", "16384"),
            ("sys/devices/sda/sda1/alignment_offset", "3584"),
        ];
        let findings = checked(&files, &["/mnt/disk-2/a", "/mnt/disk-2/b"], 1 << 20);
        assert_eq!(
            found(&findings, "sda has a write cache").commands,
            ["echo 'write back' > /sys/block/sda/queue/write_cache"]
        );
        assert_eq!(
            found(&findings, "/mnt/disk-2 is mounted without barriers").commands,
            ["mount -o remount,barrier /mnt/disk-2"]
        );
        assert_eq!(found(&findings, "sda has sectors of 16384 bytes").verdict, Verdict::Stops);
        assert_eq!(found(&findings, "the partition of /mnt/disk-2").verdict, Verdict::Warning);
        assert_eq!(found(&findings, "sda turns").verdict, Verdict::Warning);
        assert!(found(&findings, "/mnt/disk-2/a and /mnt/disk-2/b").text.contains("one file system"));
    }

    #[test]
    fn folders_of_others_are_named() {
        let (folder, _) = planted(&[]);
        let other = format!("tenfour:x:{}:998::/:/bin/false", folder.path().metadata().unwrap().uid() + 1);
        let files = [("etc/passwd", &*other), ("mnt/disk-1/tenfour/x", "")];
        let findings = checked(&files, &["/mnt/disk-1/tenfour", "/mnt/disk-1/new"], 1 << 20);
        assert_eq!(
            found(&findings, "/mnt/disk-1/tenfour does not belong").commands,
            ["chown -R tenfour: /mnt/disk-1/tenfour"]
        );
        assert!(
            found(&findings, "/mnt/disk-1/new does not exist").commands[0]
                .ends_with("-m 700 /mnt/disk-1/new")
        );
    }
}
