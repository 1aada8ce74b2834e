//! The checksum that prefixes each value in the Raft log store.

pub(super) const CRC_BYTES: usize = 4;

/// CRC-32C of key and value. Including the key detects values stored under the wrong key.
pub(super) fn checksum(key: &[u8], value: &[u8]) -> [u8; CRC_BYTES] {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(key);
    digest.update(value);
    (digest.finalize() as u32).to_le_bytes()
}
