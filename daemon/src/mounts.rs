//! Lists mounted file systems, and prevents writing new data below a mount point whose disk is not
//! mounted.
//!
//! An unmounted mount point looks like any other empty directory. The checks therefore rely on the
//! mount points that the host declares in `/etc/fstab` or in systemd mount units. They also rely on
//! the convention that disks are mounted below `/mnt` or `/media`.
//!
//! Some functions take a system root directory, and look up all absolute paths below it. That
//! directory is `/` except in tests.

use anyhow::{Result, bail};
use std::fs;
use std::path::{Path, PathBuf};

/// Directories that conventionally contain only mount points.
const MOUNT_POINT_PARENTS: [&str; 2] = ["/mnt", "/media"];
const SYSTEMD_UNIT_DIR: &str = "etc/systemd/system";

/// A mounted file system.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// Major and minor number of the file system's device, such as `8:1`.
    pub device_number: String,
    pub mount_point: PathBuf,
    /// The file system type, such as `ext4`.
    pub fs_type: String,
    /// Mount options and superblock options.
    pub options: Vec<String>,
}

/// Parses `/proc/self/mountinfo` (see proc_pid_mountinfo(5)).
pub fn read_mounts(system_root: &Path) -> Vec<Mount> {
    let text = read_text_or_empty(&system_root.join("proc/self/mountinfo"));
    let parse_mount = |line: &str| {
        let (mount_fields, fs_fields) = line.split_once(" - ")?;
        let mount_fields: Vec<&str> = mount_fields.split(' ').collect();
        let mut fs_fields = fs_fields.split(' ');
        let fs_type = fs_fields.next()?.to_owned();
        let options = [*mount_fields.get(5)?, fs_fields.nth(1).unwrap_or_default()].join(",");
        let mount_point = unescape_path(mount_fields.get(4)?);
        Some(Mount {
            device_number: (*mount_fields.get(2)?).to_owned(),
            mount_point: mount_point.into(),
            fs_type,
            options: options.split(',').map(str::to_owned).collect(),
        })
    };
    text.lines().filter_map(parse_mount).collect()
}

/// Decodes octal escapes such as `\040` in paths.
fn unescape_path(text: &str) -> String {
    [
        ("\\040", " "),
        ("\\011", "\t"),
        ("\\012", "\n"),
        ("\\134", "\\"),
    ]
    .iter()
    .fold(text.to_owned(), |text, (escape, character)| {
        text.replace(escape, character)
    })
}

/// Returns the file system that contains `dir`.
pub fn find_mount<'a>(mounts: &'a [Mount], dir: &Path) -> Option<&'a Mount> {
    // If several file systems are mounted at the same point, the last one hides the others.
    mounts
        .iter()
        .filter(|mount| dir.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.components().count())
}

/// Finds a mount point at or above `dir` that is declared but not mounted. Returns the mount point
/// and the path of the file that declares it. `current_mount` is the file system that contains
/// `dir` now.
pub fn find_missing_mount(
    system_root: &Path,
    dir: &Path,
    current_mount: &Mount,
) -> Option<(PathBuf, String)> {
    let fstab = read_text_or_empty(&system_root.join("etc/fstab"));
    let entries = fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let fstab_mounts = entries.filter_map(|line| {
        Some((
            unescape_path(line.split_whitespace().nth(1)?),
            "/etc/fstab".to_owned(),
        ))
    });
    let unit_mounts = fs::read_dir(system_root.join(SYSTEMD_UNIT_DIR))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|unit| {
            let name = unit
                .file_name()
                .into_string()
                .ok()
                .filter(|name| name.ends_with(".mount"))?;
            let text = read_text_or_empty(&unit.path());
            let mount_point = text.lines().find_map(|line| {
                line.trim()
                    .strip_prefix("Where")?
                    .trim_start()
                    .strip_prefix('=')
            })?;
            Some((
                mount_point.trim().to_owned(),
                format!("/{SYSTEMD_UNIT_DIR}/{name}"),
            ))
        });
    let absolute_mounts = fstab_mounts
        .chain(unit_mounts)
        .filter(|(mount_point, _)| mount_point.starts_with('/'));
    let mut declared_mounts = absolute_mounts.map(|(mount_point, declaring_file)| {
        (
            resolve_symlinks(system_root, Path::new(&mount_point)),
            declaring_file,
        )
    });
    declared_mounts.find(|(mount_point, _)| {
        dir.starts_with(mount_point)
            && *mount_point != current_mount.mount_point
            && mount_point.starts_with(&current_mount.mount_point)
    })
}

/// Fails if `/etc/fstab` or a systemd unit declares a mount point at or above `dir`, and nothing is
/// mounted there.
pub fn require_declared_mounts_present(dir: &Path) -> Result<()> {
    DirLocation::new(Path::new("/"), dir)
        .map_or(Ok(()), |location| location.check_declared_mounts())
}

/// Fails if `dir` is at or below a mount point where nothing is mounted. Checks the declared mount
/// points, and also directories below `/mnt` or `/media` that look like mount points. Call this
/// before storing shards or metadata in a new `dir`.
pub fn require_disk_mounted(dir: &Path) -> Result<()> {
    DirLocation::new(Path::new("/"), dir).map_or(Ok(()), |location| location.check_disk_mounted())
}

/// Whether a file system other than the root file system is mounted exactly at `dir`.
pub fn is_mount_point(dir: &Path) -> bool {
    DirLocation::new(Path::new("/"), dir).is_some_and(|location| {
        location.mount.mount_point == location.dir && !location.is_on_root_fs()
    })
}

/// A directory, which need not exist, and the file system that it is on.
struct DirLocation<'a> {
    system_root: &'a Path,
    /// An absolute path without symbolic links.
    dir: PathBuf,
    mount: Mount,
}

impl<'a> DirLocation<'a> {
    /// Returns `None` if the mounts cannot be listed, for example without `/proc`.
    fn new(system_root: &'a Path, dir: &Path) -> Option<Self> {
        // Resolve the path before listing the mounts: accessing the path triggers automounts, which
        // the list must include.
        let dir = resolve_symlinks(system_root, &std::path::absolute(dir).ok()?);
        let mount = find_mount(&read_mounts(system_root), &dir)?.clone();
        Some(Self {
            system_root,
            dir,
            mount,
        })
    }

    fn is_on_root_fs(&self) -> bool {
        self.mount.mount_point.parent().is_none()
    }

    fn check_declared_mounts(&self) -> Result<()> {
        let Some((mount_point, declaring_file)) =
            find_missing_mount(self.system_root, &self.dir, &self.mount)
        else {
            return Ok(());
        };
        bail!(
            "the disk for {} is not mounted: {declaring_file} declares a mount point at {1}. Run `mount \
             {1}`, or remove that entry",
            self.dir.display(),
            mount_point.display()
        )
    }

    fn check_disk_mounted(&self) -> Result<()> {
        self.check_declared_mounts()?;
        if self.is_on_root_fs() && self.looks_unmounted() {
            bail!(
                "the disk for {0} is not mounted: the directory would be on the root file system. \
                 Mount the disk. To use the root file system instead, create the \
                 directory yourself; it must be at least two levels below /mnt or /media, such as /mnt/a/b",
                self.dir.display()
            );
        }
        Ok(())
    }

    /// Returns whether `dir` appears to be at or below a mount point where nothing is mounted. Only
    /// paths below `/mnt` or `/media` are considered.
    ///
    /// Finds the nearest existing directory among `dir` and its ancestors, stopping before `/mnt`
    /// or `/media`. Returns true if that directory is empty, or if there is none.
    ///
    /// Exception: returns false if `dir` itself exists and is two or more levels below `/mnt` or
    /// `/media`. The operator is then assumed to have created it on purpose.
    fn looks_unmounted(&self) -> bool {
        let Some(relative_path) = MOUNT_POINT_PARENTS
            .iter()
            .find_map(|parent| self.dir.strip_prefix(parent).ok())
        else {
            return false;
        };
        let depth = relative_path.components().count();
        let mut ancestors_below_mount_parent = self.dir.ancestors().take(depth).enumerate();
        match ancestors_below_mount_parent
            .find(|(_, path)| path_under_system_root(self.system_root, path).exists())
        {
            None => depth > 0,
            Some((0, _)) if depth > 1 => false,
            Some((_, path)) => fs::read_dir(path_under_system_root(self.system_root, path))
                .is_ok_and(|mut entries| entries.next().is_none()),
        }
    }
}

fn path_under_system_root(system_root: &Path, path: &Path) -> PathBuf {
    system_root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Resolves the symlinks in the existing part of an absolute path.
fn resolve_symlinks(system_root: &Path, path: &Path) -> PathBuf {
    let resolved_path = path.ancestors().find_map(|ancestor| {
        let real_path = path_under_system_root(system_root, ancestor)
            .canonicalize()
            .ok()?;
        let real_path = Path::new("/").join(real_path.strip_prefix(system_root).ok()?);
        Some(
            real_path
                .components()
                .chain(path.strip_prefix(ancestor).ok()?.components())
                .collect::<PathBuf>(),
        )
    });
    resolved_path.unwrap_or_else(|| path.to_owned())
}

fn read_text_or_empty(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_MOUNTINFO: &str = "28 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n30 28 8:1 / /mnt/disk\\0401 rw,noatime \
         shared:1 - xfs /dev/sda1 rw,nobarrier\n31 28 8:17 / /srv rw - xfs /dev/sdb1 rw\n";
    const SAMPLE_FSTAB: &str = "# LABEL=old /data/old ext4\nLABEL=root / ext4\nLABEL=swap none swap\nLABEL=srv /srv \
         xfs\nLABEL=one /mnt/disk\\0401 xfs\nLABEL=two /srv/disk-2/ ext4 nofail 0 2\n";

    fn mock_system_root() -> tempfile::TempDir {
        let system_root = tempfile::tempdir().unwrap();
        for dir in [
            "proc/self",
            SYSTEMD_UNIT_DIR,
            "mnt/disk 1",
            "mnt/disk-3",
            "mnt/disks/4",
            "mnt/trial/tenfour",
            "srv/disk-2",
        ] {
            fs::create_dir_all(system_root.path().join(dir)).unwrap();
        }
        let unit_file_text = "[Mount]\nWhat=/dev/sdc1\nWhere=/data/ssd\n";
        for (file, text) in [
            ("proc/self/mountinfo", SAMPLE_MOUNTINFO),
            ("etc/fstab", SAMPLE_FSTAB),
            ("etc/systemd/system/data-ssd.mount", unit_file_text),
        ] {
            fs::write(system_root.path().join(file), text).unwrap();
        }
        std::os::unix::fs::symlink("srv/disk-2", system_root.path().join("link")).unwrap();
        system_root
    }

    #[test]
    fn directory_belongs_to_deepest_enclosing_mount() {
        let mounts = read_mounts(mock_system_root().path());
        let device_of = |dir: &str| {
            find_mount(&mounts, Path::new(dir))
                .unwrap()
                .device_number
                .as_str()
        };
        assert_eq!(
            (
                device_of("/mnt/disk 1/tenfour"),
                device_of("/mnt/disk 10/tenfour")
            ),
            ("8:1", "254:0")
        );
        assert_eq!(mounts[1].options, ["rw", "noatime", "rw", "nobarrier"]);
    }

    #[test]
    fn unmounted_mount_points_are_rejected() {
        let temp_dir = mock_system_root();
        let system_root = temp_dir.path().canonicalize().unwrap();
        let is_accepted = |dir: &str| {
            DirLocation::new(&system_root, Path::new(dir))
                .unwrap()
                .check_disk_mounted()
                .is_ok()
        };
        let dirs_on_missing_declared_mounts = [
            "/srv/disk-2",
            "/srv/disk-2/tenfour",
            "/link/tenfour",
            "/data/ssd/meta",
        ];
        let dirs_that_look_unmounted = [
            "/mnt/disk-3",
            "/mnt/disk-3/tenfour",
            "/mnt/disks/4/tenfour",
            "/mnt/disk-9/tenfour",
            "/media/a",
        ];
        for dir in dirs_on_missing_declared_mounts
            .into_iter()
            .chain(dirs_that_look_unmounted)
        {
            assert!(!is_accepted(dir), "{dir}");
        }
        let mounted_dirs = ["/mnt/disk 1", "/mnt/disk 1/tenfour", "/srv/disk-20/tenfour"];
        let intentional_dirs = [
            "/mnt/trial/tenfour",
            "/mnt/trial/other",
            "/var/lib/tenfour/meta",
            "/data/old/tenfour",
        ];
        for dir in mounted_dirs.into_iter().chain(intentional_dirs) {
            assert!(is_accepted(dir), "{dir}");
        }
    }
}
