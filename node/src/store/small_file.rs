//! Atomic replacement of a disk's small files.

use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, IoEngine};
use std::io;

/// Writes `bytes`, zero-padded to whole blocks, to the file `temp_name`, and renames it to `name`.
/// A crash leaves either the old file or the new one.
pub(super) fn replace_atomically<D: Disk>(
    disk: &D,
    name: &str,
    temp_name: &str,
    bytes: &[u8],
) -> io::Result<()> {
    if disk.list()?.iter().any(|entry| entry == temp_name) {
        disk.remove(temp_name)?;
    }
    let file = disk.create(temp_name)?;
    let mut blocks = AlignedBuffer::zeroed(bytes.len().next_multiple_of(BLOCK_BYTES));
    for (dest, byte) in blocks.iter_mut().zip(bytes) {
        *dest = *byte;
    }
    let mut engine = disk.new_engine()?;
    engine.write(&file, 0, &[&*blocks])?;
    engine.flush(&file)?;
    disk.rename(temp_name, name)?;
    disk.flush_dir()
}
