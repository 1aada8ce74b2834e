//! Access to a host's `/proc`, `/sys`, `/etc` and `/run`.
//!
//! All checks read through this module, so that tests can substitute a directory of fixture files.

use std::fs;
use std::path::{Path, PathBuf};

/// The root directory of the host being checked.
pub struct HostRoot(PathBuf);

impl HostRoot {
    /// `dir` is `/` for the real host, or a directory of fixture files in tests.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self(dir.into())
    }

    /// Maps a path on the host, such as `/proc/meminfo`, to the same path under this root.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Returns a file's trimmed contents, or `None` if it is unreadable or empty.
    pub fn read_text(&self, path: impl AsRef<Path>) -> Option<String> {
        let bytes = fs::read(self.path(path)).ok()?;
        Some(String::from_utf8_lossy(&bytes).trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// Parses a file's contents as a number.
    pub fn read_number(&self, path: impl AsRef<Path>) -> Option<u64> {
        self.read_text(path)?.parse().ok()
    }

    /// Returns the sorted names of a directory's entries.
    pub fn list_dir(&self, dir: impl AsRef<Path>) -> Vec<String> {
        let entries = fs::read_dir(self.path(dir)).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    pub fn exists(&self, path: impl AsRef<Path>) -> bool {
        self.path(path).exists()
    }

    /// Returns whether the path definitely does not exist. Returns `false` if the lookup fails, for
    /// example for lack of permission.
    pub fn is_absent(&self, path: impl AsRef<Path>) -> bool {
        self.path(path).try_exists().is_ok_and(|exists| !exists)
    }

    /// Returns the kernel's major and minor version: `(6, 12)` for `6.12.3-amd64`.
    pub fn kernel_version(&self) -> Option<(u32, u32)> {
        let kernel_release = self.read_text("proc/sys/kernel/osrelease")?;
        let mut version_parts = kernel_release.split(|ch: char| !ch.is_ascii_digit());
        Some((
            version_parts.next()?.parse().ok()?,
            version_parts.next()?.parse().ok()?,
        ))
    }

    /// Returns a value from `/proc/meminfo`. Values in kB are converted to bytes. Page counts are
    /// returned unchanged.
    pub fn read_meminfo(&self, field_name: &str) -> Option<u64> {
        let text = self.read_text("proc/meminfo")?;
        let value_and_unit = text
            .lines()
            .find_map(|line| line.strip_prefix(field_name)?.strip_prefix(':'))?;
        let mut words = value_and_unit.split_whitespace();
        let number: u64 = words.next()?.parse().ok()?;
        Some(if words.next() == Some("kB") {
            number << 10
        } else {
            number
        })
    }
}

/// Creates a temporary root directory with the given files, each a `(path, contents)` pair.
#[cfg(test)]
pub fn fake_host(files: &[(&str, &str)]) -> (tempfile::TempDir, HostRoot) {
    let dir = tempfile::tempdir().unwrap();
    let host_root = HostRoot::new(dir.path());
    for (path, text) in files {
        let path = host_root.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    (dir, host_root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_below_the_root() {
        let (_dir, host_root) = fake_host(&[
            ("proc/sys/kernel/osrelease", "6.12.3-amd64\n"),
            (
                "proc/meminfo",
                "MemTotal:       16384 kB\nHugePages_Free:     12\n",
            ),
            ("sys/empty", "\n"),
        ]);
        assert_eq!(host_root.kernel_version(), Some((6, 12)));
        assert_eq!(
            (
                host_root.read_meminfo("MemTotal"),
                host_root.read_meminfo("HugePages_Free")
            ),
            (Some(16 << 20), Some(12))
        );
        assert_eq!(
            (
                host_root.read_text("/sys/empty"),
                host_root.read_text("/sys/none")
            ),
            (None, None)
        );
        assert_eq!(host_root.list_dir("/"), ["proc", "sys"]);
        assert!(host_root.is_absent("/sys/none") && !host_root.is_absent("/sys/empty"));
        assert!(
            !host_root.is_absent("/sys/empty/below"),
            "a failed lookup does not prove absence"
        );
    }
}
