//! Builds file headers for tar archives (POSIX ustar).

use std::io::{self, ErrorKind};

/// Tar block size. A header is one block, files are zero-padded to whole blocks, and two zero
/// blocks end an archive.
pub const BLOCK_BYTES: usize = 512;
/// Maximum length of a file name in a header.
const NAME_MAX: usize = 100;

/// Builds the header of a file. `time` is in seconds since the Unix epoch.
pub fn header(name: &str, bytes: usize, time: u64) -> io::Result<[u8; BLOCK_BYTES]> {
    if name.len() > NAME_MAX {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            format!("the name {name} is too long for an archive"),
        ));
    }
    let mut header = [0; BLOCK_BYTES];
    let mut put = |at: usize, text: &[u8]| header[at..at + text.len()].copy_from_slice(text);
    put(0, name.as_bytes());
    put(100, b"0000600\0");
    put(108, b"0000000\0");
    put(116, b"0000000\0");
    put(124, format!("{bytes:011o}\0").as_bytes());
    put(136, format!("{time:011o}\0").as_bytes());
    // The checksum is computed with its own field filled with spaces.
    put(148, b"        ");
    put(156, b"0");
    put(257, b"ustar\x0000");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    Ok(header)
}
