//! Transient checksums, which are verified against the client's value but not stored. Newer S3
//! clients may choose these algorithms: MD5, SHA-512 and three XXHash variants. For the checksums
//! that are stored, see [`super::checksum`].

use crate::transfer::SourceError;
use aws_lc_rs::digest::{Context, SHA512};
use tenfour_erasure::Md5;
use xxhash_rust::xxh3::Xxh3;
use xxhash_rust::xxh64::Xxh64;

/// A checksum algorithm that is verified but not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransientChecksumKind {
    Md5,
    Sha512,
    Xxhash64,
    /// 64-bit XXH3.
    Xxhash3,
    /// 128-bit XXH3.
    Xxhash128,
}

impl TransientChecksumKind {
    pub const ALL: [Self; 5] = [
        Self::Md5,
        Self::Sha512,
        Self::Xxhash64,
        Self::Xxhash3,
        Self::Xxhash128,
    ];

    /// The suffix of the `x-amz-checksum-` header.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Md5 => "md5",
            Self::Sha512 => "sha512",
            Self::Xxhash64 => "xxhash64",
            Self::Xxhash3 => "xxhash3",
            Self::Xxhash128 => "xxhash128",
        }
    }

    /// Length of a checksum in bytes.
    pub const fn digest_len(self) -> usize {
        match self {
            Self::Md5 | Self::Xxhash128 => 16,
            Self::Sha512 => 64,
            Self::Xxhash64 | Self::Xxhash3 => 8,
        }
    }

    /// Parses an algorithm name, ignoring case.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.name().eq_ignore_ascii_case(text))
    }
}

/// A checksum declared by the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransientChecksum {
    pub kind: TransientChecksumKind,
    /// `None` if the value arrives in a trailer.
    pub value: Option<Vec<u8>>,
}

/// Hashes a body incrementally, to verify it against the client's checksum.
pub struct TransientVerifier {
    expected: TransientChecksum,
    hasher: HasherState,
}

enum HasherState {
    Md5(Md5),
    Sha512(Context),
    Xxhash64(Xxh64),
    Xxhash3(Box<Xxh3>),
}

impl TransientVerifier {
    pub fn new(expected: TransientChecksum) -> Self {
        let hasher = match expected.kind {
            TransientChecksumKind::Md5 => HasherState::Md5(Md5::new()),
            TransientChecksumKind::Sha512 => HasherState::Sha512(Context::new(&SHA512)),
            TransientChecksumKind::Xxhash64 => HasherState::Xxhash64(Xxh64::new(0)),
            TransientChecksumKind::Xxhash3 | TransientChecksumKind::Xxhash128 => {
                HasherState::Xxhash3(Box::new(Xxh3::new()))
            }
        };
        Self { expected, hasher }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.hasher {
            HasherState::Md5(hasher) => hasher.update(bytes),
            HasherState::Sha512(hasher) => hasher.update(bytes),
            HasherState::Xxhash64(hasher) => hasher.update(bytes),
            HasherState::Xxhash3(hasher) => hasher.update(bytes),
        }
    }

    /// Verifies the checksum after the last byte. If the client sends the checksum in a trailer,
    /// `read_trailer` is called to get it.
    pub fn finish(
        self,
        read_trailer: impl FnOnce(TransientChecksumKind) -> Result<Vec<u8>, SourceError>,
    ) -> Result<(), SourceError> {
        let kind = self.expected.kind;
        let actual_digest = match self.hasher {
            HasherState::Md5(hasher) => hasher.finish().to_vec(),
            HasherState::Sha512(hasher) => hasher.finish().as_ref().to_vec(),
            HasherState::Xxhash64(hasher) => hasher.digest().to_be_bytes().to_vec(),
            HasherState::Xxhash3(hasher) if kind == TransientChecksumKind::Xxhash128 => {
                hasher.digest128().to_be_bytes().to_vec()
            }
            HasherState::Xxhash3(hasher) => hasher.digest().to_be_bytes().to_vec(),
        };
        let expected_digest = self.expected.value.map_or_else(|| read_trailer(kind), Ok)?;
        if expected_digest == actual_digest {
            Ok(())
        } else {
            Err(SourceError::ChecksumMismatch(kind.name()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checksums of `123456789`, computed with `awscrt.checksums` and Python's hashlib, as boto3
    /// does.
    const TEST_VECTORS: [(TransientChecksumKind, &str); 5] = [
        (
            TransientChecksumKind::Md5,
            "25f9e794323b453885f5181f1b624d0b",
        ),
        (
            TransientChecksumKind::Sha512,
            "d9e6762dd1c8eaf6d61b3c6192fc408d4d6d5f1176d0c29169bc24e71c3f274ad27fcd5811b313d681f7e55ec02d73d499c95455b6b5bb503acf574fba8ffe85",
        ),
        (TransientChecksumKind::Xxhash64, "8cb841db40e6ae83"),
        (TransientChecksumKind::Xxhash3, "72dcb18b67a17dff"),
        (
            TransientChecksumKind::Xxhash128,
            "33119477ede5dcd5e9716427681d5860",
        ),
    ];

    fn verify(
        kind: TransientChecksumKind,
        header_digest: Option<Vec<u8>>,
        trailer_digest: Vec<u8>,
    ) -> Result<(), SourceError> {
        let mut verifier = TransientVerifier::new(TransientChecksum {
            kind,
            value: header_digest,
        });
        verifier.update(b"1234");
        verifier.update(b"56789");
        verifier.finish(|_| Ok(trailer_digest))
    }

    #[test]
    fn checksums_match_test_vectors() {
        for (kind, digest_hex) in TEST_VECTORS {
            let digest = hex::decode(digest_hex).unwrap();
            assert_eq!(
                (
                    digest.len(),
                    TransientChecksumKind::parse(&kind.name().to_uppercase())
                ),
                (kind.digest_len(), Some(kind))
            );
            assert_eq!(verify(kind, Some(digest.clone()), Vec::new()), Ok(()));
            assert_eq!(verify(kind, None, digest.clone()), Ok(()));
            let mismatch_error = Err(SourceError::ChecksumMismatch(kind.name()));
            assert_eq!(
                verify(kind, Some(vec![0; kind.digest_len()]), digest),
                mismatch_error
            );
            assert_eq!(
                verify(kind, None, vec![0; kind.digest_len()]),
                mismatch_error
            );
        }
    }
}
