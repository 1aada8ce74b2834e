//! Digests and checksums of object data. Hashing yields to the runtime after each chunk, so that a
//! call can be cancelled while it is hashing.

use aws_lc_rs::digest::{Context, SHA256};
use crc_fast::CrcAlgorithm;
use tenfour_types::native::crc64_digest;
use tenfour_types::{Checksum, ChecksumKind};

/// Number of bytes hashed before yielding to the runtime. Hashing this much takes a few
/// milliseconds on a slow CPU.
const HASH_CHUNK_BYTES: usize = 4 << 20;

/// `Digest::new` instantiates the CRC kernel in its caller. From an async function, that would be the
/// application's crate, where a debug build makes it twenty times slower.
#[inline(never)]
fn new_crc(algorithm: CrcAlgorithm) -> crc_fast::Digest {
    crc_fast::Digest::new(algorithm)
}

async fn for_each_chunk_yielding(bytes: &[u8], mut consume: impl FnMut(&[u8])) {
    for (index, chunk) in bytes.chunks(HASH_CHUNK_BYTES).enumerate() {
        if index > 0 {
            tokio::task::yield_now().await;
        }
        consume(chunk);
    }
}

/// The hash algorithm that verifies the data sent over one connection to a gateway. Not used over
/// HTTP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DigestKind {
    Blake3,
    /// Used instead of BLAKE3 if the gateway offers it in its connection handshake.
    Crc64,
}

impl DigestKind {
    pub(super) async fn digest(self, bytes: &[u8]) -> [u8; 32] {
        match self {
            Self::Blake3 => blake3_digest(bytes).await,
            Self::Crc64 => {
                let mut crc = new_crc(CrcAlgorithm::Crc64Nvme);
                for_each_chunk_yielding(bytes, |chunk| crc.update(chunk)).await;
                crc64_digest(crc.finalize())
            }
        }
    }
}

async fn blake3_digest(bytes: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for_each_chunk_yielding(bytes, |chunk| {
        hasher.update(chunk);
    })
    .await;
    *hasher.finalize().as_bytes()
}

/// Computes the SHA-256 payload hash of a signed HTTP request.
pub(super) async fn sha256_digest(bytes: &[u8]) -> [u8; 32] {
    let mut hasher = Context::new(&SHA256);
    for_each_chunk_yielding(bytes, |chunk| hasher.update(chunk)).await;
    let mut digest_bytes = [0; 32];
    digest_bytes.copy_from_slice(hasher.finish().as_ref());
    digest_bytes
}

/// Verifies an object received over HTTP against its full-object checksum. Supports every algorithm
/// except SHA-1.
pub(super) struct ChecksumVerifier {
    expected_checksum: Vec<u8>,
    hasher: ChecksumHasher,
}

enum ChecksumHasher {
    Crc(Box<crc_fast::Digest>),
    Sha256(Context),
}

impl ChecksumVerifier {
    /// Creates a verifier for the first supported full-object checksum, or returns `None` if there
    /// is none.
    pub(super) fn for_checksums(checksums: &[Checksum]) -> Option<Self> {
        checksums
            .iter()
            .filter(|checksum| checksum.parts.is_none())
            .find_map(|checksum| {
                let crc_hasher =
                    |algorithm| Some(ChecksumHasher::Crc(Box::new(new_crc(algorithm))));
                let hasher = match checksum.kind {
                    ChecksumKind::Crc32 => crc_hasher(CrcAlgorithm::Crc32IsoHdlc),
                    ChecksumKind::Crc32c => crc_hasher(CrcAlgorithm::Crc32Iscsi),
                    ChecksumKind::Crc64Nvme => crc_hasher(CrcAlgorithm::Crc64Nvme),
                    ChecksumKind::Sha256 => Some(ChecksumHasher::Sha256(Context::new(&SHA256))),
                    ChecksumKind::Sha1 => None,
                };
                Some(Self {
                    expected_checksum: checksum.value.clone(),
                    hasher: hasher?,
                })
            })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        match &mut self.hasher {
            ChecksumHasher::Crc(hasher) => hasher.update(bytes),
            ChecksumHasher::Sha256(hasher) => hasher.update(bytes),
        }
    }

    /// Returns whether the received data matches the stored checksum.
    pub(super) fn matches(self) -> bool {
        match self.hasher {
            // A 32-bit CRC is in the low bytes of the `u64`.
            ChecksumHasher::Crc(hasher) => hasher
                .finalize()
                .to_be_bytes()
                .ends_with(&self.expected_checksum),
            ChecksumHasher::Sha256(hasher) => hasher.finish().as_ref() == self.expected_checksum,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum_matches(
        kind: ChecksumKind,
        expected_checksum: &[u8],
        bytes: &[u8],
    ) -> Option<bool> {
        let mut verifier = ChecksumVerifier::for_checksums(&[Checksum {
            kind,
            value: expected_checksum.to_vec(),
            parts: None,
        }])?;
        bytes.chunks(3).for_each(|chunk| verifier.update(chunk));
        Some(verifier.matches())
    }

    /// The expected CRCs are the standard check values, that is, the CRCs of the string
    /// "123456789".
    #[tokio::test]
    async fn verifies_every_checksum_kind_except_sha1() {
        let input = b"123456789";
        let sha256 = sha256_digest(input).await;
        for (kind, value) in [
            (ChecksumKind::Crc32, &[0xcb, 0xf4, 0x39, 0x26][..]),
            (ChecksumKind::Crc32c, &[0xe3, 0x06, 0x92, 0x83]),
            (
                ChecksumKind::Crc64Nvme,
                &[0xae, 0x8b, 0x14, 0x86, 0x0a, 0x79, 0x98, 0x88],
            ),
            (ChecksumKind::Sha256, &sha256),
        ] {
            assert_eq!(checksum_matches(kind, value, input), Some(true), "{kind:?}");
            assert_eq!(
                checksum_matches(kind, value, b"123456780"),
                Some(false),
                "{kind:?}"
            );
        }
        assert_eq!(checksum_matches(ChecksumKind::Sha1, &[0; 20], input), None);
        let composite_checksum = Checksum {
            kind: ChecksumKind::Crc32,
            value: vec![0; 4],
            parts: Some(2),
        };
        assert!(ChecksumVerifier::for_checksums(&[composite_checksum]).is_none());
    }

    #[tokio::test]
    async fn chunked_digest_matches_one_shot() {
        let bytes = vec![7; 2 * HASH_CHUNK_BYTES + 1];
        assert_eq!(
            blake3_digest(&bytes).await,
            *blake3::hash(&bytes).as_bytes()
        );
        assert_eq!(
            sha256_digest(&bytes).await[..],
            *aws_lc_rs::digest::digest(&SHA256, &bytes).as_ref()
        );
    }
}
