//! Appends. The data of an object that has been appended to is a sequence of *chunks*, each in a row
//! of its own. An append adds one chunk, and merging replaces several by one.

use super::{NewVersion, Precondition};
use serde::{Deserialize, Serialize};
use tenfour_types::{
    BucketId, Checksum, ChecksumKind, CommandId, Extent, Manifest, ObjectKey, StripeRow,
};
use thiserror::Error;

/// Maximum number of chunks that one query returns, or one command replaces.
pub const CHUNKS_MAX: usize = 4096;

/// Durable bytes to add to an object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Append {
    /// Must equal the object's size.
    pub offset: u64,
    /// Lets the metadata group recognize a client's retry, which is a new command.
    pub writer: Option<u128>,
    pub precondition: Precondition,
    /// Describes only the new bytes. It becomes the object if there is none.
    pub manifest: Manifest,
    pub stripes: Vec<StripeRow>,
    pub new_version: Option<NewVersion>,
    /// The algorithm that the client chose, which must be the object's.
    pub checksum_kind: Option<ChecksumKind>,
    /// The new bytes' CRCs of every kind, so that the gateway need not look up the object's.
    pub crcs: Vec<Checksum>,
}

/// Headers whose default value looks like their absence in [`Append::new_version`]. An existing
/// object must match those that the request has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExplicitHeaders {
    /// Covers the owner as well as the grants. False if the bucket has ACLs disabled.
    pub has_acl: bool,
    pub has_storage_class: bool,
}

/// Why an append was rejected. Mountpoint matches the starts of the messages of `EmptyBody` and
/// `ChecksumMismatch`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum AppendRejection {
    #[error(
        "The write offset value that you specified does not match the current object size. \
         HeadObject returns that size."
    )]
    WrongOffset,
    #[error("Request body cannot be empty when appending to an existing object.")]
    EmptyBody,
    #[error(
        "Checksum Type mismatch occurred: the object has a {} checksum. Append with that \
         algorithm, or without a checksum.",
        format!("{_0:?}").to_uppercase()
    )]
    ChecksumMismatch(ChecksumKind),
    /// Holds the header's name.
    #[error(
        "An append cannot set {0} on an existing object. Without it, the appended bytes get the \
         object's own setting."
    )]
    ChangesMetadata(String),
    #[error(
        "The existing object was created with a different encryption type or key. An append must \
         use the same, which HeadObject shows. If encryption has since become the default, encrypt \
         the object with `tenfour admin encrypt`."
    )]
    EncryptionMismatch,
    #[error("the encrypted object was created or replaced during the append")]
    DataKeyChanged,
    #[error(
        "Appends are not possible in a bucket whose versioning is enabled or suspended, because \
         versions are immutable. Use a bucket without versioning."
    )]
    VersionedBucket,
    #[error("The append would exceed the maximum allowed object size.")]
    ObjectTooLarge,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Chunk {
    pub offset: u64,
    pub size: u64,
    /// The chunk's CRC, with the same algorithm as the object's.
    pub crc: Option<Checksum>,
}

impl Chunk {
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.size)
    }

    /// Describes adjacent chunks as one.
    pub fn concat(chunks: &[Self]) -> Self {
        Self {
            offset: chunks.first().map_or(0, |chunk| chunk.offset),
            size: chunks.iter().map(|chunk| chunk.size).sum(),
            crc: super::crc::concat_crcs(
                chunks.iter().map(|chunk| (chunk.size, chunk.crc.as_ref())),
            ),
        }
    }
}

/// A copy of adjacent chunks in new stripes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MergedChunk {
    pub source_manifest_version: CommandId,
    pub chunk: Chunk,
    pub extents: Vec<Extent>,
    pub stripes: Vec<StripeRow>,
}

/// An object whose last chunks may be worth merging.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnmergedObject {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub manifest_version: CommandId,
    pub size: u64,
    pub modified_ms: u64,
    /// The chunks before this offset need no further merging.
    pub merged_below: u64,
    /// Appends that no merge has covered.
    pub new_append_count: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnmergedPage {
    pub objects: Vec<UnmergedObject>,
    /// Where the next page starts; `None` on the last.
    pub next_start: Option<CommandId>,
}
