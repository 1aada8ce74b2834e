//! A disk's `topology` file holds the addresses of the cluster's nodes and metadata replicas. They
//! are needed to restore the metadata service if it is lost.
//!
//! ```text
//!      0  magic "10-4topo" | 8 length u32 | 12 crc64 of the body u64 | 20 body: an encoded `Topology` | zeros up to a multiple of 4096
//! ```
//!
//! The file is replaced atomically, by a rename.

use super::fields::FieldReader;
use super::superblock::read_superblock_from_dir;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, RealDisk, read_one_range};
use std::io::{self, ErrorKind};
use std::path::Path;
use tenfour_erasure::crc64;
use tenfour_types::shard_service::Topology;
use tenfour_types::{ClusterId, Wire};

const FILE_NAME: &str = "topology";
const TEMP_FILE_NAME: &str = "topology.new";
const MAGIC: [u8; 8] = *b"10-4topo";
/// Maximum file size; far more than the addresses of the largest cluster need.
pub(crate) const TOPOLOGY_BYTES_MAX: usize = 16 << 20;

/// Returns the topology stored in `dir`, if `dir` is a disk of `cluster_id`. Blocks on disk I/O.
pub fn read_topology_from_dir(dir: &Path, cluster_id: ClusterId) -> Option<Topology> {
    read_superblock_from_dir(dir)
        .ok()?
        .filter(|superblock| superblock.cluster_id == cluster_id)?;
    read(&RealDisk::open_buffered(dir).ok()?)
}

/// Reads the topology. Returns `None` if the file is missing or damaged. That is harmless, because
/// the node rewrites the file, and its other disks store the same topology.
pub(super) fn read<D: Disk>(disk: &D) -> Option<Topology> {
    let try_read = || {
        let file = disk.open(FILE_NAME)?;
        let file_bytes = disk.length(&file)? as usize;
        if !(1..=TOPOLOGY_BYTES_MAX).contains(&file_bytes)
            || !file_bytes.is_multiple_of(BLOCK_BYTES)
        {
            return Err(ErrorKind::InvalidData.into());
        }
        let mut bytes = AlignedBuffer::zeroed(file_bytes);
        read_one_range(&mut disk.new_engine()?, &file, 0, &mut bytes)?;
        decode(&bytes).ok_or_else(|| io::Error::from(ErrorKind::InvalidData))
    };
    let result: io::Result<Topology> = try_read();
    if let Some(error) = result
        .as_ref()
        .err()
        .filter(|error| error.kind() != ErrorKind::NotFound)
    {
        tracing::warn!(
            directory = %disk.dir().display(),
            %error,
            "ignoring a disk's saved copy of the cluster topology: the file is unreadable or damaged"
        );
    }
    result.ok()
}

fn decode(bytes: &[u8]) -> Option<Topology> {
    let mut reader = FieldReader(bytes);
    let magic: [u8; 8] = reader.read_array()?;
    let body_len = u32::from_le_bytes(reader.read_array()?);
    let crc = u64::from_le_bytes(reader.read_array()?);
    let body = reader
        .0
        .get(..body_len as usize)
        .filter(|body| magic == MAGIC && crc64(body) == crc)?;
    Topology::from_bytes(body).ok()
}

pub(super) fn write<D: Disk>(disk: &D, topology: &Topology) -> io::Result<()> {
    let body = topology.to_bytes();
    let bytes = [
        &MAGIC[..],
        &(body.len() as u32).to_le_bytes(),
        &crc64(&body).to_le_bytes(),
        &body,
    ]
    .concat();
    super::small_file::replace_atomically(disk, FILE_NAME, TEMP_FILE_NAME, &bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::FaultyDisk;
    use tenfour_types::NodeId;

    #[test]
    fn topology_survives_a_power_cut_and_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(dir.path());
        assert_eq!(read(&disk), None);
        let topology = Topology {
            first_seen_ms: 7,
            nodes: (1..=999)
                .map(|id| (NodeId(id), vec![format!("tcp:storage-{id}.example:9201")]))
                .collect(),
            replicas: [(4, "meta-4:9101".parse().unwrap())].into(),
        };
        write(&disk, &topology).unwrap();
        assert_eq!(read(&disk.after_power_cut(0, dir.path())), Some(topology));
        for offset in [0, 9, 13, 20, 5000] {
            let disk = disk.after_power_cut(0, dir.path());
            disk.corrupt_file(FILE_NAME, |bytes| bytes[offset] ^= 1);
            assert_eq!(read(&disk), None, "{offset}");
        }
    }
}
