//! Computes the digest with which a client verifies the data of a GET.

use tenfour_erasure::{crc64, crc64_combine};
use tenfour_ops::transfer::OpenObject;
use tenfour_types::native::crc64_digest;
use tenfour_types::{Checksum, ChecksumKind};

pub(super) enum Digester {
    Blake3(Box<blake3::Hasher>),
    /// The CRC of the data so far.
    Crc64(u64),
    /// The CRC that was stored with the object. Using it saves a pass over the data, and detects
    /// any corruption since the PUT.
    StoredCrc64(u64),
}

impl Digester {
    pub(super) fn for_read(object: &OpenObject, accepts_crc64: bool) -> Self {
        if !accepts_crc64 {
            return Self::Blake3(Box::default());
        }
        let is_whole_unencrypted_object =
            object.range == (0, object.manifest.size) && object.attributes.encryption.is_none();
        stored_crc64(&object.manifest.checksums)
            .filter(|_| is_whole_unencrypted_object)
            .map_or(Self::Crc64(0), Self::StoredCrc64)
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        match self {
            Self::Blake3(hasher) => {
                hasher.update(data);
            }
            Self::Crc64(crc) => *crc = crc64_combine(*crc, crc64(data), data.len() as u64),
            Self::StoredCrc64(_) => {}
        }
    }

    pub(super) fn finish(&self) -> [u8; 32] {
        match self {
            Self::Blake3(hasher) => *hasher.finalize().as_bytes(),
            Self::Crc64(crc) | Self::StoredCrc64(crc) => crc64_digest(*crc),
        }
    }
}

/// Returns the full-object CRC-64/NVME among an object's checksums.
pub(super) fn stored_crc64(checksums: &[Checksum]) -> Option<u64> {
    let checksum = checksums
        .iter()
        .find(|checksum| checksum.kind == ChecksumKind::Crc64Nvme && checksum.parts.is_none())?;
    Some(u64::from_be_bytes(checksum.value[..].try_into().ok()?))
}
