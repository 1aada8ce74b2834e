//! Copies and restores directories, as the snapshots of a volume or a virtual machine do.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Copies and flushes a file or directory tree. Preserves holes, because the storage
/// engines preallocate large files.
pub fn copy_durably(source_path: &Path, destination_path: &Path) -> io::Result<()> {
    let file_metadata = fs::metadata(source_path)?;
    if file_metadata.is_dir() {
        fs::create_dir(destination_path)?;
        for entry in fs::read_dir(source_path)? {
            let name = entry?.file_name();
            copy_durably(&source_path.join(&name), &destination_path.join(&name))?;
        }
        return File::open(destination_path)?.sync_all();
    }
    let source_file = File::open(source_path)?;
    let destination_file = File::create(destination_path)?;
    destination_file.set_len(file_metadata.len())?;
    let zeros = vec![0; 64 << 10];
    let mut buffer = zeros.clone();
    let mut offset = 0;
    while let bytes_read @ 1.. = source_file.read_at(&mut buffer, offset)? {
        if buffer[..bytes_read] != zeros[..bytes_read] {
            destination_file.write_all_at(&buffer[..bytes_read], offset)?;
        }
        offset += bytes_read as u64;
    }
    destination_file.sync_all()
}

/// Moves a directory to `destination_path`, and removes what was there. The move survives a power
/// cut.
pub fn move_durably(source_path: &Path, destination_path: &Path) -> io::Result<()> {
    if destination_path.exists() {
        fs::remove_dir_all(destination_path)?;
    }
    fs::rename(source_path, destination_path)?;
    [destination_path, source_path]
        .into_iter()
        .filter_map(Path::parent)
        .try_for_each(|dir| File::open(dir)?.sync_all())
}
