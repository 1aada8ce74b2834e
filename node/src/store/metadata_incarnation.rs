//! The *metadata incarnation* is a file on each disk. It records the state of the metadata service
//! as the node last saw it:
//!
//! - The service's state mark. This is a random id that changes when the service is restored or
//!   reinitialised.
//! - The applied Raft log index of each metadata group.
//!
//! ```text
//!      0  magic "10-4meta" | 8 version u16 | 10 groups u16 | 12 zero [4] | 16 mark u128 |
//!     32  for each group: its number u64 | the log index that it had applied u64
//!         then crc64 of everything before it, zeros up to 4096
//! ```
//!
//! A metadata service that lost its state or was rolled back may report live shards as
//! unreferenced. The node therefore deletes no shards if the state mark has changed, or if an
//! applied index has gone backwards.
//!
//! Invariant: the file is replaced atomically, by a rename.

use super::fields::FieldReader;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, read_one_range};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use tenfour_erasure::crc64;
use tenfour_types::MetaGroupId;

const FILE_NAME: &str = "metadata";
const TEMP_FILE_NAME: &str = "metadata.new";
const MAGIC: [u8; 8] = *b"10-4meta";
const FORMAT_VERSION: u16 = 1;
const HEADER_BYTES: usize = 32;
const GROUP_ENTRY_BYTES: usize = 16;
/// Maximum number of metadata groups in the file. If there are more, the highest-numbered groups
/// are omitted.
const METADATA_GROUPS_MAX: usize = (BLOCK_BYTES - HEADER_BYTES - 8) / GROUP_ENTRY_BYTES;

/// The state of the metadata service, as last recorded on a disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MetadataIncarnation {
    /// A random id (`StateMark`) that changes when the service is restored or reinitialised.
    pub state_mark: u128,
    /// Each metadata group's applied log index, which must never decrease.
    pub applied_indexes: BTreeMap<MetaGroupId, u64>,
}

impl MetadataIncarnation {
    fn to_bytes(&self) -> Vec<u8> {
        let group_count = self.applied_indexes.len().min(METADATA_GROUPS_MAX);
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        out.extend_from_slice(&(group_count as u16).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.state_mark.to_le_bytes());
        for (group_id, applied_index) in self.applied_indexes.iter().take(group_count) {
            out.extend_from_slice(&u64::from(group_id.0).to_le_bytes());
            out.extend_from_slice(&applied_index.to_le_bytes());
        }
        out.extend_from_slice(&crc64(&out).to_le_bytes());
        out
    }

    fn from_bytes(block: &[u8]) -> Option<Self> {
        let mut reader = FieldReader(block);
        let magic: [u8; 8] = reader.read_array()?;
        let version = u16::from_le_bytes(reader.read_array()?);
        let group_count = usize::from(u16::from_le_bytes(reader.read_array()?));
        let (body, crc) = block.split_at_checked(HEADER_BYTES + group_count * GROUP_ENTRY_BYTES)?;
        if (magic, version) != (MAGIC, FORMAT_VERSION)
            || !crc.starts_with(&crc64(body).to_le_bytes())
        {
            return None;
        }
        reader.read_array::<4>()?;
        let state_mark = u128::from_le_bytes(reader.read_array()?);
        let mut applied_indexes = BTreeMap::new();
        for _ in 0..group_count {
            let group_id =
                MetaGroupId(u16::try_from(u64::from_le_bytes(reader.read_array()?)).ok()?);
            applied_indexes.insert(group_id, u64::from_le_bytes(reader.read_array()?));
        }
        Some(Self {
            state_mark,
            applied_indexes,
        })
    }

    /// Reads the incarnation file. Returns `None` if it was never written, and an error if it is
    /// damaged.
    pub(super) fn read<D: Disk>(disk: &D) -> io::Result<Option<Self>> {
        let file = match disk.open(FILE_NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
        read_one_range(&mut disk.new_engine()?, &file, 0, &mut block)?;
        Self::from_bytes(&block)
            .map(Some)
            .ok_or_else(|| ErrorKind::InvalidData.into())
    }

    /// Replaces the incarnation file, atomically and durably.
    pub(super) fn write<D: Disk>(&self, disk: &D) -> io::Result<()> {
        super::small_file::replace_atomically(disk, FILE_NAME, TEMP_FILE_NAME, &self.to_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::FaultyDisk;

    #[test]
    fn incarnation_survives_power_cut_and_damage_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        assert_eq!(MetadataIncarnation::read(&disk).unwrap(), None);
        let first_incarnation = MetadataIncarnation {
            state_mark: 7 << 99,
            applied_indexes: [(MetaGroupId(1), 5), (MetaGroupId(2), 1 << 40)].into(),
        };
        first_incarnation.write(&disk).unwrap();
        let oversized_incarnation = MetadataIncarnation {
            state_mark: 8,
            applied_indexes: (1..=1000)
                .map(|group_id| (MetaGroupId(group_id), 3))
                .collect(),
        };
        let disk = disk.after_power_cut(0, dir.path());
        assert_eq!(
            MetadataIncarnation::read(&disk).unwrap(),
            Some(first_incarnation)
        );
        oversized_incarnation.write(&disk).unwrap();
        let loaded_incarnation = MetadataIncarnation::read(&disk).unwrap().unwrap();
        assert_eq!(
            (
                loaded_incarnation.state_mark,
                loaded_incarnation.applied_indexes.len()
            ),
            (8, METADATA_GROUPS_MAX)
        );
        for offset in [
            0,
            9,
            10,
            20,
            100,
            HEADER_BYTES + METADATA_GROUPS_MAX * GROUP_ENTRY_BYTES + 7,
        ] {
            let disk = disk.after_power_cut(0, dir.path());
            disk.corrupt_file(FILE_NAME, |bytes| bytes[offset] ^= 1);
            assert!(
                MetadataIncarnation::read(&disk).is_err(),
                "a flipped bit at offset {offset} should make the read fail"
            );
        }
    }
}
