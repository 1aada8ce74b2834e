//! The 32-byte digest of transferred object data. It is either a BLAKE3 hash, or a fixed prefix
//! followed by a CRC-64/NVME. The CRC form is allowed only if the gateway offers it during
//! connection setup.
//!
//! A CRC detects corruption but not tampering. A gateway therefore offers it only if nobody can
//! modify the data in transit, or if the operator has declared the network trusted.

const CRC64_PREFIX: [u8; 24] = *b"tenfour CRC-64/NVME sum:";

/// Encodes a CRC-64/NVME as a digest.
pub fn crc64_digest(crc: u64) -> [u8; 32] {
    let mut digest = [0; 32];
    digest[..24].copy_from_slice(&CRC64_PREFIX);
    digest[24..].copy_from_slice(&crc.to_le_bytes());
    digest
}

/// Whether `digest` holds a CRC, as opposed to a BLAKE3 hash. The two cannot be confused, because
/// it is infeasible to find data whose BLAKE3 hash starts with `CRC64_PREFIX`.
pub fn is_crc64_digest(digest: &[u8; 32]) -> bool {
    digest.starts_with(&CRC64_PREFIX)
}

/// Returns the CRC that `digest` holds, if any.
pub fn extract_crc64(digest: &[u8; 32]) -> Option<u64> {
    let crc_bytes = digest.strip_prefix(&CRC64_PREFIX)?;
    Some(u64::from_le_bytes(crc_bytes.try_into().ok()?))
}
