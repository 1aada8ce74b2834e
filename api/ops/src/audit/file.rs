//! An audit log file with size-based rotation. If another program, such as logrotate, moves the
//! file, the next write creates a new file at the configured path.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The log file is group-readable, because log collectors rarely run as the gateway's user.
const FILE_MODE: u32 = 0o640;

/// Path and rotation settings of the audit log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFileConfig {
    pub path: PathBuf,
    /// Size at which the file is rotated, or 0 to disable rotation. Rotation renames each older
    /// file `<path>.N` to `<path>.N+1`, and the current file to `<path>.1`. Symlinks and special
    /// files are never rotated.
    pub rotate_bytes: u64,
    /// Number of rotated files to keep.
    pub max_rotated_files: u32,
}

pub(super) struct LogFile {
    config: LogFileConfig,
    open_file: Option<OpenFile>,
}

struct OpenFile {
    file: File,
    /// The size of the file after the last successful write, in bytes. A failed write truncates the
    /// file back to this size.
    len: u64,
    /// Device and inode numbers, used to detect that the file has been moved.
    file_id: (u64, u64),
    /// Size at which the file is next rotated.
    rotation_threshold_bytes: u64,
}

impl LogFile {
    pub(super) fn open(config: LogFileConfig) -> io::Result<Self> {
        let open_file = Some(OpenFile::open(&config)?);
        Ok(Self { config, open_file })
    }

    /// Writes all of `lines` or none of them.
    pub(super) fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let is_still_at_path = |open_file: &OpenFile| {
            std::fs::metadata(&self.config.path)
                .is_ok_and(|metadata| file_id(&metadata) == open_file.file_id)
        };
        let mut open_file = match self.open_file.take().filter(is_still_at_path) {
            Some(open_file) => open_file,
            None => OpenFile::open(&self.config)?,
        };
        if open_file.len > 0
            && open_file.len + lines.len() as u64 > open_file.rotation_threshold_bytes
        {
            open_file = self.config.rotate_and_reopen(open_file)?;
        }
        let write_result = open_file.file.write_all(lines);
        match write_result {
            Ok(()) => open_file.len += lines.len() as u64,
            // Truncate away any partially written line, because it would corrupt the next line.
            Err(_) => {
                if open_file.file.set_len(open_file.len).is_err() {
                    return write_result;
                }
            }
        }
        self.open_file = Some(open_file);
        write_result
    }
}

impl LogFileConfig {
    /// Rotates a full file and opens a new one. If rotation fails, keeps appending to the full file
    /// and retries once it has grown by another `rotate_bytes`.
    fn rotate_and_reopen(&self, full_file: OpenFile) -> io::Result<OpenFile> {
        match rotate_files(&self.path, self.max_rotated_files) {
            Ok(()) => OpenFile::open(self),
            Err(error) => {
                let path = self.path.display();
                tracing::warn!(
                    %path,
                    %error,
                    "failed to rotate the audit log; continuing to append to it"
                );
                Ok(OpenFile {
                    rotation_threshold_bytes: full_file.len.saturating_add(self.rotate_bytes),
                    ..full_file
                })
            }
        }
    }
}

impl OpenFile {
    fn open(
        LogFileConfig {
            path, rotate_bytes, ..
        }: &LogFileConfig,
    ) -> io::Result<Self> {
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(FILE_MODE)
            .open(path)?;
        let metadata = file.metadata()?;
        // Rotate only regular files. A pipe has no size, and a symlink such as `/dev/stdout` points
        // to a file that the gateway does not own.
        let is_regular_file = std::fs::symlink_metadata(path)?.is_file();
        let rotation_threshold_bytes = if is_regular_file && *rotate_bytes > 0 {
            *rotate_bytes
        } else {
            u64::MAX
        };
        Ok(Self {
            file,
            len: metadata.len(),
            file_id: file_id(&metadata),
            rotation_threshold_bytes,
        })
    }
}

fn file_id(metadata: &std::fs::Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Renames each older file `<path>.N` to `<path>.N+1`, overwriting the oldest. Then renames `path`
/// to `<path>.1`. If `max_rotated_files` is 0, deletes `path` instead.
fn rotate_files(path: &Path, max_rotated_files: u32) -> io::Result<()> {
    let rotated_path = |suffix_number: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{suffix_number}"));
        PathBuf::from(name)
    };
    if max_rotated_files == 0 {
        return std::fs::remove_file(path);
    }
    for suffix_number in (1..max_rotated_files).rev() {
        match std::fs::rename(rotated_path(suffix_number), rotated_path(suffix_number + 1)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    std::fs::rename(path, rotated_path(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_rotated_when_full_and_recreated_when_moved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let config = LogFileConfig {
            path: path.clone(),
            rotate_bytes: 10,
            max_rotated_files: 2,
        };
        let mut file = LogFile::open(config.clone()).unwrap();
        let read_file =
            |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        for lines in [
            "one\n",
            "two\n",
            "three\n",
            "four\n",
            "a long one\n",
            "five\n",
        ] {
            file.write(lines.as_bytes()).unwrap();
        }
        let contents = ["audit.log", "audit.log.1", "audit.log.2", "audit.log.3"].map(read_file);
        assert_eq!(contents, ["five\n", "a long one\n", "four\n", ""]);
        std::fs::rename(&path, dir.path().join("moved")).unwrap();
        file.write(b"six\n").unwrap();
        assert_eq!(
            [read_file("audit.log"), read_file("moved")],
            ["six\n", "five\n"]
        );
        drop(file);
        LogFile::open(config).unwrap().write(b"x\n").unwrap();
        assert_eq!(read_file("audit.log"), "six\nx\n");
    }

    #[test]
    fn appending_continues_if_rotation_fails_or_path_is_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let real_path = dir.path().join("real");
        let config = LogFileConfig {
            path: path.clone(),
            rotate_bytes: 4,
            max_rotated_files: 1,
        };
        // Create a directory named like the rotated file, so that the rename fails.
        std::fs::create_dir_all(dir.path().join("audit.log.1")).unwrap();
        let mut file = LogFile::open(config.clone()).unwrap();
        for lines in ["one\n", "two\n", "six\n"] {
            file.write(lines.as_bytes()).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\ntwo\nsix\n");
        std::fs::remove_dir(dir.path().join("audit.log.1")).unwrap();
        std::fs::rename(&path, &real_path).unwrap();
        std::os::unix::fs::symlink(&real_path, &path).unwrap();
        let mut file = LogFile::open(config).unwrap();
        file.write(b"ten\n").unwrap();
        assert!(std::fs::symlink_metadata(&path).unwrap().is_symlink());
        assert_eq!(
            std::fs::read_to_string(&real_path).unwrap(),
            "one\ntwo\nsix\nten\n"
        );
    }

    #[test]
    fn writes_fail_while_log_directory_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let log_dir = dir.path().join("logs");
        let config = LogFileConfig {
            path: log_dir.join("audit.log"),
            rotate_bytes: 0,
            max_rotated_files: 1,
        };
        assert!(LogFile::open(config.clone()).is_err());
        std::fs::create_dir(&log_dir).unwrap();
        let mut file = LogFile::open(config).unwrap();
        std::fs::remove_dir_all(&log_dir).unwrap();
        assert!(file.write(b"x\n").is_err());
        std::fs::create_dir(&log_dir).unwrap();
        file.write(b"x\n").unwrap();
        assert_eq!(
            std::fs::read_to_string(log_dir.join("audit.log")).unwrap(),
            "x\n"
        );
    }

    #[test]
    fn failed_write_to_a_pipe_returns_the_write_error() {
        use std::os::fd::AsRawFd as _;

        let (reader, writer) = io::pipe().unwrap();
        let config = LogFileConfig {
            path: format!("/proc/self/fd/{}", writer.as_raw_fd()).into(),
            rotate_bytes: 0,
            max_rotated_files: 1,
        };
        let mut file = LogFile::open(config).unwrap();
        drop(reader);
        assert_eq!(
            file.write(b"one\n").unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }
}
