//! A disk's `bad-shards` file lists the shards that were found damaged or missing, and have not been
//! rebuilt. It exists only while there are any.
//!
//! ```text
//!      0  magic "10-4bads" | 8 length u32 | 12 crc64 of the body u64 | 20 body: shard keys of 33 bytes | zeros up to a multiple of 4096
//! ```

use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, read_one_range};
use crate::store::fields::FieldReader;
use crate::store::record::ShardKey;
use crate::store::small_file::replace_atomically;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use tenfour_erasure::crc64;

const FILE_NAME: &str = "bad-shards";
const TEMP_FILE_NAME: &str = "bad-shards.new";
const MAGIC: [u8; 8] = *b"10-4bads";
/// Several times what the most damage marks that a disk keeps need.
const FILE_BYTES_MAX: usize = 16 << 20;

pub(super) fn read<D: Disk>(disk: &D) -> io::Result<BTreeSet<ShardKey>> {
    let file = match disk.open(FILE_NAME) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        result => result?,
    };
    let file_bytes = disk.length(&file)? as usize;
    if !(1..=FILE_BYTES_MAX).contains(&file_bytes) || !file_bytes.is_multiple_of(BLOCK_BYTES) {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut bytes = AlignedBuffer::zeroed(file_bytes);
    read_one_range(&mut disk.new_engine()?, &file, 0, &mut bytes)?;
    decode(&bytes).ok_or_else(|| ErrorKind::InvalidData.into())
}

fn decode(bytes: &[u8]) -> Option<BTreeSet<ShardKey>> {
    let mut reader = FieldReader(bytes);
    let magic: [u8; 8] = reader.read_array()?;
    let body_bytes = u32::from_le_bytes(reader.read_array()?);
    let crc = u64::from_le_bytes(reader.read_array()?);
    let body = reader.0.get(..body_bytes as usize)?;
    if magic != MAGIC || crc64(body) != crc {
        return None;
    }
    let encoded_keys = body.chunks(ShardKey::BYTES);
    encoded_keys.map(ShardKey::from_bytes).collect()
}

pub(super) fn write<D: Disk>(disk: &D, keys: &BTreeSet<ShardKey>) -> io::Result<()> {
    if keys.is_empty() {
        return match disk.remove(FILE_NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        };
    }
    let body: Vec<u8> = keys.iter().flat_map(|key| key.to_bytes()).collect();
    let bytes = [
        &MAGIC[..],
        &(body.len() as u32).to_le_bytes(),
        &crc64(&body).to_le_bytes(),
        &body,
    ]
    .concat();
    replace_atomically(disk, FILE_NAME, TEMP_FILE_NAME, &bytes)
}
