//! The five kinds of S3 object checksum, and multipart ETags.
//!
//! Callers compute checksums as the data arrives, while it is still in the CPU cache. Each kind
//! costs one pass over the data, so a kind is computed only if it was requested or must be stored.

use crate::transfer::ComputedDigests;
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use crc_fast::CrcAlgorithm;
use tenfour_erasure::Md5;
use tenfour_metadata_client::api::index::concat_crcs;
use tenfour_types::{Checksum, ChecksumKind, ETag};

/// All kinds, in the order in which responses list them.
pub const ALL_KINDS: [ChecksumKind; 5] = [
    ChecksumKind::Crc32,
    ChecksumKind::Crc32c,
    ChecksumKind::Crc64Nvme,
    ChecksumKind::Sha1,
    ChecksumKind::Sha256,
];

/// Returns the kind's lower-case name, as it appears after `x-amz-checksum-` in a header name.
pub const fn name(kind: ChecksumKind) -> &'static str {
    match kind {
        ChecksumKind::Crc32 => "crc32",
        ChecksumKind::Crc32c => "crc32c",
        ChecksumKind::Crc64Nvme => "crc64nvme",
        ChecksumKind::Sha1 => "sha1",
        ChecksumKind::Sha256 => "sha256",
    }
}

/// The header that carries a checksum of this kind.
pub const fn header(kind: ChecksumKind) -> &'static str {
    match kind {
        ChecksumKind::Crc32 => "x-amz-checksum-crc32",
        ChecksumKind::Crc32c => "x-amz-checksum-crc32c",
        ChecksumKind::Crc64Nvme => "x-amz-checksum-crc64nvme",
        ChecksumKind::Sha1 => "x-amz-checksum-sha1",
        ChecksumKind::Sha256 => "x-amz-checksum-sha256",
    }
}

/// Parses a kind's name, ignoring case (`CRC32C`, `crc32c`).
pub fn parse_kind(text: &str) -> Option<ChecksumKind> {
    ALL_KINDS
        .into_iter()
        .find(|&kind| name(kind).eq_ignore_ascii_case(text))
}

/// Whether part checksums can be combined into a full-object checksum.
pub const fn is_combinable(kind: ChecksumKind) -> bool {
    matches!(
        kind,
        ChecksumKind::Crc32 | ChecksumKind::Crc32c | ChecksumKind::Crc64Nvme
    )
}

const fn crc_algorithm(kind: ChecksumKind) -> Option<CrcAlgorithm> {
    match kind {
        ChecksumKind::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
        ChecksumKind::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
        ChecksumKind::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
        ChecksumKind::Sha1 | ChecksumKind::Sha256 => None,
    }
}

fn crc_to_be_bytes(kind: ChecksumKind, crc: u64) -> Vec<u8> {
    let bytes = crc.to_be_bytes();
    bytes.get(8 - kind.bytes()..).unwrap_or_default().to_vec()
}

/// Computes one kind of checksum.
pub struct ChecksumHasher {
    kind: ChecksumKind,
    state: HasherState,
}

enum HasherState {
    Crc(Box<crc_fast::Digest>),
    Sha(Context),
}

impl ChecksumHasher {
    pub fn new(kind: ChecksumKind) -> Self {
        let state = match crc_algorithm(kind) {
            Some(algorithm) => HasherState::Crc(Box::new(crc_fast::Digest::new(algorithm))),
            None if kind == ChecksumKind::Sha1 => {
                HasherState::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY))
            }
            None => HasherState::Sha(Context::new(&SHA256)),
        };
        Self { kind, state }
    }

    pub fn kind(&self) -> ChecksumKind {
        self.kind
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.state {
            HasherState::Crc(digest) => digest.update(bytes),
            HasherState::Sha(digest) => digest.update(bytes),
        }
    }

    pub fn finish(self) -> Checksum {
        let value = match self.state {
            HasherState::Crc(digest) => crc_to_be_bytes(self.kind, digest.finalize()),
            HasherState::Sha(digest) => digest.finish().as_ref().to_vec(),
        };
        Checksum {
            kind: self.kind,
            value,
            parts: None,
        }
    }
}

/// Computes all required checksums of an object or part. CRC-64/NVME has no hasher (`None`),
/// because the erasure encoder already computes that checksum.
pub struct MultiChecksumHasher {
    hashers: Vec<(ChecksumKind, Option<ChecksumHasher>)>,
}

impl MultiChecksumHasher {
    pub fn new(kinds: impl IntoIterator<Item = ChecksumKind>) -> Self {
        let kind_with_hasher = |kind| {
            (
                kind,
                (kind != ChecksumKind::Crc64Nvme).then(|| ChecksumHasher::new(kind)),
            )
        };
        Self {
            hashers: kinds.into_iter().map(kind_with_hasher).collect(),
        }
    }

    pub fn needs_crc64(&self) -> bool {
        self.hashers
            .iter()
            .any(|(kind, _)| *kind == ChecksumKind::Crc64Nvme)
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.hashers
            .iter_mut()
            .filter_map(|(_, hasher)| hasher.as_mut())
            .for_each(|hasher| hasher.update(bytes));
    }

    /// Returns the checksums. The CRC-64/NVME is taken from `digests`, which the erasure encoder
    /// computed over the same data.
    pub fn finish(self, digests: &ComputedDigests) -> Vec<Checksum> {
        let finish_checksum = |(kind, hasher): (ChecksumKind, Option<ChecksumHasher>)| match hasher
        {
            Some(hasher) => Some(hasher.finish()),
            None => digests.crc64.map(|crc64| Checksum {
                kind,
                value: crc_to_be_bytes(kind, crc64),
                parts: None,
            }),
        };
        self.hashers
            .into_iter()
            .filter_map(finish_checksum)
            .collect()
    }
}

/// Returns the ETag of a multipart object: the MD5 of its parts' MD5s, with the part count.
pub fn multipart_etag(part_etags: impl IntoIterator<Item = ETag>) -> ETag {
    let mut md5 = Md5::new();
    let mut part_count = 0;
    for part_etag in part_etags {
        md5.update(&part_etag.md5);
        part_count += 1;
    }
    ETag {
        md5: md5.finish(),
        parts: Some(part_count),
    }
}

/// Computes a multipart object's checksum from the length and checksum of each part. Returns `None`
/// if a part has no checksum.
///
/// If `is_full_object` is set, the result is the checksum of the object's whole data. Only CRCs can
/// be combined in this way. Otherwise, the result is a composite checksum, which is computed over
/// the concatenated part checksums.
pub fn combine_part_checksums(
    kind: ChecksumKind,
    is_full_object: bool,
    part_sizes_and_checksums: &[(u64, Option<&Checksum>)],
) -> Option<Checksum> {
    if is_full_object {
        return concat_crcs(part_sizes_and_checksums.iter().copied())
            .filter(|crc| crc.kind == kind);
    }
    let mut hasher = ChecksumHasher::new(kind);
    for (_, checksum) in part_sizes_and_checksums {
        hasher.update(&(*checksum)?.value);
    }
    Some(Checksum {
        parts: Some(u32::try_from(part_sizes_and_checksums.len()).ok()?),
        ..hasher.finish()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use md5::Digest as _;
    use proptest::prelude::*;

    fn compute_checksum(kind: ChecksumKind, bytes: &[u8]) -> Checksum {
        let mut hasher = ChecksumHasher::new(kind);
        hasher.update(bytes);
        hasher.finish()
    }

    #[test]
    fn checksums_match_known_test_vectors() {
        let bytes = b"123456789";
        assert_eq!(
            hex::encode(compute_checksum(ChecksumKind::Crc32, bytes).value),
            "cbf43926"
        );
        assert_eq!(
            hex::encode(compute_checksum(ChecksumKind::Crc32c, bytes).value),
            "e3069283"
        );
        assert_eq!(
            hex::encode(compute_checksum(ChecksumKind::Crc64Nvme, bytes).value),
            "ae8b14860a799888"
        );
        assert_eq!(
            hex::encode(compute_checksum(ChecksumKind::Sha1, bytes).value),
            "f7c3bc1d808e04732adf679965ccc34ca7ae3441"
        );
        assert_eq!(
            hex::encode(compute_checksum(ChecksumKind::Sha256, bytes).value),
            "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225"
        );
        for kind in ALL_KINDS {
            assert_eq!(compute_checksum(kind, bytes).value.len(), kind.bytes());
            assert_eq!(super::parse_kind(&name(kind).to_uppercase()), Some(kind));
        }
    }

    #[test]
    fn multipart_etag_is_md5_of_part_md5s() {
        let compute_etag = |bytes: &[u8]| ETag {
            md5: md5::Md5::digest(bytes).into(),
            parts: None,
        };
        // The expected ETag was computed with Python's hashlib.
        let etag = multipart_etag([compute_etag(b"a"), compute_etag(b"b")]);
        assert_eq!(etag.to_string(), "96e024ba2074fe77e8e965ba43a704be-2");
    }

    proptest! {
        #[test]
        fn part_crcs_combine_into_full_object_crc(parts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..200), 1..6)) {
            let object_data: Vec<u8> = parts.concat();
            for kind in ALL_KINDS.into_iter().filter(|&kind| is_combinable(kind)) {
                let part_checksums: Vec<Checksum> = parts.iter().map(|part| compute_checksum(kind, part)).collect();
                let sizes_and_checksums: Vec<_> = parts.iter().zip(&part_checksums).map(|(part, part_checksum)| (part.len() as u64, Some(part_checksum))).collect();
                prop_assert_eq!(combine_part_checksums(kind, true, &sizes_and_checksums), Some(compute_checksum(kind, &object_data)));
            }
        }

        #[test]
        fn composite_checksum_is_checksum_of_part_checksums(parts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..50), 1..6)) {
            for kind in ALL_KINDS {
                let part_checksums: Vec<Checksum> = parts.iter().map(|part| compute_checksum(kind, part)).collect();
                let sizes_and_checksums: Vec<_> = parts.iter().zip(&part_checksums).map(|(part, part_checksum)| (part.len() as u64, Some(part_checksum))).collect();
                let concatenated_checksums: Vec<u8> = part_checksums.iter().flat_map(|part_checksum| part_checksum.value.clone()).collect();
                let composite = combine_part_checksums(kind, false, &sizes_and_checksums).unwrap();
                prop_assert_eq!(&composite.value, &compute_checksum(kind, &concatenated_checksums).value);
                prop_assert_eq!(composite.parts, Some(parts.len() as u32));
            }
        }
    }

    #[test]
    fn missing_part_checksum_returns_none() {
        let checksum = compute_checksum(ChecksumKind::Crc32, b"a");
        for is_full_object in [true, false] {
            assert_eq!(
                combine_part_checksums(
                    ChecksumKind::Crc32,
                    is_full_object,
                    &[(1, Some(&checksum)), (1, None)]
                ),
                None
            );
        }
        assert_eq!(
            combine_part_checksums(
                ChecksumKind::Sha1,
                true,
                &[(1, Some(&compute_checksum(ChecksumKind::Sha1, b"a")))]
            ),
            None
        );
    }
}
