//! Builds file headers for tar archives (POSIX ustar).

use std::io::{self, ErrorKind};

/// Tar block size. A header is one block, files are zero-padded to whole blocks, and two zero
/// blocks end an archive.
pub const BLOCK_BYTES: usize = 512;
/// Maximum length of a file name in a header.
const NAME_BYTES_MAX: usize = 100;

/// Builds the header of a regular file with mode 0600, owned by root. `mtime` is in seconds since
/// the Unix epoch.
pub fn build_header(name: &str, size_bytes: usize, mtime: u64) -> io::Result<[u8; BLOCK_BYTES]> {
    if name.len() > NAME_BYTES_MAX {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            format!("the file name {name} is too long for a tar archive"),
        ));
    }
    let mut header = [0; BLOCK_BYTES];
    let mut write_field =
        |offset: usize, text: &[u8]| header[offset..offset + text.len()].copy_from_slice(text);
    write_field(0, name.as_bytes());
    write_field(100, b"0000600\0");
    write_field(108, b"0000000\0");
    write_field(116, b"0000000\0");
    write_field(124, format!("{size_bytes:011o}\0").as_bytes());
    write_field(136, format!("{mtime:011o}\0").as_bytes());
    // As ustar requires, the checksum is computed with the checksum field filled with spaces.
    write_field(148, b"        ");
    write_field(156, b"0");
    write_field(257, b"ustar\x0000");
    let checksum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{checksum:06o}\0 ").as_bytes());
    Ok(header)
}
