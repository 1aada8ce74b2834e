//! The superblock marks a directory as a storage disk, and records its cluster, node and disk id.
//! The superblock file is written once, when the disk is created. It holds two copies.
//!
//! ```text
//!      0  magic "tenfour!" | 8 version u16 | 10 zero [6] | 16 cluster [16] |
//!     32  disk id u32 | 36 node u32 | 40 format id u64 |
//!     48  segment bytes u32 | 52 zero u32 | 56 crc64, zeros up to 4096
//!   4096  second copy
//! ```
//!
//! Invariant: a directory without a superblock is never mistaken for an existing disk. Only
//! [`create`] accepts such a directory, and its caller guarantees that the disk id has never been
//! used.

use super::errors::OpenError;
use super::fields::FieldReader;
use super::segment::has_segment_prefix;
use crate::disk::{
    AlignedBuffer, BLOCK_BYTES, Disk, FileIdentity, IoEngine, RealDisk, read_one_range,
};
use std::io::ErrorKind;
use std::path::Path;
use tenfour_erasure::crc64;
use tenfour_types::{ClusterId, DiskId, NodeId};

pub const SUPERBLOCK_FILE_NAME: &str = "superblock";
const MAGIC: [u8; 8] = *b"tenfour!";
const FORMAT_VERSION: u16 = 1;
const COPY_COUNT: usize = 2;
const CRC_OFFSET: usize = 56;

/// Contents of a superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub cluster_id: ClusterId,
    pub disk_id: DiskId,
    /// The node on which the disk was created.
    pub node_id: NodeId,
    /// A random id that is chosen when the disk is created and never changes. The disk's segment
    /// headers and shard index record the same id, which ties them to this disk.
    pub format_id: u64,
    /// Length of every segment.
    pub segment_bytes: u32,
}

/// An open and locked superblock file.
pub(super) struct OpenSuperblock<F> {
    pub(super) superblock: Superblock,
    pub(super) file_identity: FileIdentity,
    /// Kept open to hold the file lock, and to keep the inode number from being reused.
    _file: F,
}

impl Superblock {
    /// Encodes one copy, without the padding.
    pub fn to_bytes(self) -> [u8; 64] {
        let mut body = Vec::with_capacity(64);
        body.extend_from_slice(&MAGIC);
        body.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        body.extend_from_slice(&[0; 6]);
        body.extend_from_slice(&self.cluster_id.0);
        body.extend_from_slice(&self.disk_id.0.to_le_bytes());
        body.extend_from_slice(&self.node_id.0.to_le_bytes());
        body.extend_from_slice(&self.format_id.to_le_bytes());
        body.extend_from_slice(&self.segment_bytes.to_le_bytes());
        body.extend_from_slice(&[0; 4]);
        body.extend_from_slice(&crc64(&body).to_le_bytes());
        body.try_into().unwrap_or([0; 64])
    }

    /// Decodes one copy. Returns `Ok(None)` if it is damaged or not a superblock.
    pub fn from_bytes(block: &[u8]) -> Result<Option<Self>, OpenError> {
        let Some((body, crc)) = block
            .get(..64)
            .and_then(|copy| copy.split_at_checked(CRC_OFFSET))
        else {
            return Ok(None);
        };
        if crc64(body).to_le_bytes() != crc || !body.starts_with(&MAGIC) {
            return Ok(None);
        }
        let mut reader = FieldReader(body);
        let mut parse_fields = || {
            reader.read_array::<8>()?;
            let format_version = u16::from_le_bytes(reader.read_array()?);
            reader.read_array::<6>()?;
            let superblock = Self {
                cluster_id: ClusterId(reader.read_array()?),
                disk_id: DiskId(u32::from_le_bytes(reader.read_array()?)),
                node_id: NodeId(u32::from_le_bytes(reader.read_array()?)),
                format_id: u64::from_le_bytes(reader.read_array()?),
                segment_bytes: u32::from_le_bytes(reader.read_array()?),
            };
            Some((format_version, superblock))
        };
        match parse_fields() {
            Some((FORMAT_VERSION, superblock)) => Ok(Some(superblock)),
            Some((format_version, _)) => Err(OpenError::UnsupportedVersion {
                found: format_version,
                newest_supported: FORMAT_VERSION,
            }),
            None => Ok(None),
        }
    }
}

/// Reads the superblock in `dir`, or returns `None` if there is none. Takes no lock, so it works
/// even while a node has the disk open.
pub fn read_superblock_from_dir(dir: &Path) -> Result<Option<Superblock>, OpenError> {
    let try_read = || {
        let disk = RealDisk::open_buffered(dir)?;
        read_first_valid_copy(&disk, &disk.open(SUPERBLOCK_FILE_NAME)?)
    };
    match try_read() {
        Err(OpenError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result,
    }
}

/// Initialises an empty directory as a disk. A crash leaves a directory with no valid superblock
/// and no segments, so creation can be retried.
pub(super) fn create<D: Disk>(
    disk: &D,
    superblock: Superblock,
) -> Result<OpenSuperblock<D::File>, OpenError> {
    let file_names = disk.list()?;
    let has_superblock = file_names.iter().any(|name| name == SUPERBLOCK_FILE_NAME);
    if has_superblock
        && let Some(existing_superblock) =
            read_first_valid_copy(disk, &disk.open(SUPERBLOCK_FILE_NAME)?)?
    {
        return Err(OpenError::Exists {
            disk: existing_superblock.disk_id,
        });
    }
    if file_names.iter().any(|name| has_segment_prefix(name)) {
        return Err(OpenError::NotEmpty);
    }
    if has_superblock {
        disk.remove(SUPERBLOCK_FILE_NAME)?;
    }
    let file = disk.create(SUPERBLOCK_FILE_NAME)?;
    disk.lock(&file).map_err(|_| OpenError::InUse)?;
    let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
    for (dest, byte) in block.iter_mut().zip(superblock.to_bytes()) {
        *dest = byte;
    }
    let mut engine = disk.new_engine()?;
    engine.write(&file, 0, &[&*block; COPY_COUNT])?;
    engine.flush(&file)?;
    disk.flush_dir()?;
    Ok(OpenSuperblock {
        superblock,
        file_identity: disk.identity(SUPERBLOCK_FILE_NAME)?,
        _file: file,
    })
}

/// Opens and locks the superblock of an existing disk. Fails unless its cluster, node and disk ids
/// match `expected_ids`.
pub(super) fn open<D: Disk>(
    disk: &D,
    expected_ids: (ClusterId, NodeId, DiskId),
) -> Result<OpenSuperblock<D::File>, OpenError> {
    let file = match disk.open(SUPERBLOCK_FILE_NAME) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(OpenError::Missing),
        Err(error) => return Err(error.into()),
    };
    disk.lock(&file).map_err(|_| OpenError::InUse)?;
    let superblock = read_first_valid_copy(disk, &file)?.ok_or(OpenError::SuperblockDamaged)?;
    let (cluster_id, node_id, disk_id) = expected_ids;
    if superblock.cluster_id != cluster_id {
        return Err(OpenError::WrongCluster {
            found: superblock.cluster_id,
            expected: cluster_id,
        });
    }
    if (superblock.node_id, superblock.disk_id) != (node_id, disk_id) {
        let actual_ids = (superblock.node_id, superblock.disk_id);
        return Err(OpenError::WrongDisk {
            found: actual_ids,
            expected: (node_id, disk_id),
        });
    }
    Ok(OpenSuperblock {
        superblock,
        file_identity: disk.identity(SUPERBLOCK_FILE_NAME)?,
        _file: file,
    })
}

/// Returns the first valid copy of the superblock. If there is none and a copy was unreadable,
/// returns the read error, because that copy may be intact.
fn read_first_valid_copy<D: Disk>(
    disk: &D,
    file: &D::File,
) -> Result<Option<Superblock>, OpenError> {
    let mut engine = disk.new_engine()?;
    let mut block = AlignedBuffer::zeroed(BLOCK_BYTES);
    let mut read_error = None;
    for copy_index in 0..COPY_COUNT {
        match read_one_range(
            &mut engine,
            file,
            (copy_index * BLOCK_BYTES) as u64,
            &mut block,
        ) {
            Ok(()) => {
                if let Some(superblock) = Superblock::from_bytes(&block)? {
                    return Ok(Some(superblock));
                }
            }
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
            Err(error) => {
                tracing::warn!(copy = copy_index, %error, "failed to read one copy of the superblock");
                read_error = Some(error);
            }
        }
    }
    read_error.map_or(Ok(None), |error| Err(error.into()))
}
