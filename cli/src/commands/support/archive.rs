//! A streaming writer of gzip-compressed POSIX ustar archives, readable by `tar -xzf`.

use flate2::Compression;
use flate2::write::GzEncoder;
use std::fs::File;
use std::io::{self, Write};
use tenfour_daemon::tar::{BLOCK_BYTES, build_header};

pub(super) struct TarGzWriter {
    encoder: GzEncoder<File>,
    mtime_s: u64,
}

impl TarGzWriter {
    /// `file` must be empty. `mtime_s` is the modification time given to every file in the archive,
    /// in seconds since the Unix epoch.
    pub(super) fn new(file: File, mtime_s: u64) -> Self {
        Self {
            encoder: GzEncoder::new(file, Compression::default()),
            mtime_s,
        }
    }

    pub(super) fn append_file(&mut self, file_name: &str, bytes: &[u8]) -> io::Result<()> {
        self.encoder
            .write_all(&build_header(file_name, bytes.len(), self.mtime_s)?)?;
        self.encoder.write_all(bytes)?;
        let padding_bytes = bytes.len().next_multiple_of(BLOCK_BYTES) - bytes.len();
        self.encoder.write_all(&[0; BLOCK_BYTES][..padding_bytes])
    }

    /// Writes the end-of-archive marker, syncs the file, and returns its size in bytes.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.encoder.write_all(&[0; 2 * BLOCK_BYTES])?;
        let file = self.encoder.finish()?;
        file.sync_all()?;
        Ok(file.metadata()?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn tar_extracts_archive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tar.gz");
        let mut archive = TarGzWriter::new(File::create(&path).unwrap(), 1_700_000_000);
        let long_content = vec![b'x'; 70_000];
        for (name, bytes) in [
            ("empty", &b""[..]),
            ("logs/one.log", b"one\n"),
            ("long", &long_content),
        ] {
            archive.append_file(name, bytes).unwrap();
        }
        assert!(archive.append_file(&"n".repeat(101), b"").is_err());
        assert_eq!(archive.finish().unwrap(), path.metadata().unwrap().len());
        let status = Command::new("tar")
            .arg("-xzf")
            .arg(&path)
            .arg("-C")
            .arg(dir.path())
            .status()
            .unwrap();
        assert!(status.success());
        let read_extracted = |name: &str| std::fs::read(dir.path().join(name)).unwrap();
        assert_eq!(
            (
                read_extracted("empty"),
                read_extracted("logs/one.log"),
                read_extracted("long")
            ),
            (vec![], b"one\n".to_vec(), long_content)
        );
    }
}
