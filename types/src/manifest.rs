//! The manifest, which describes one immutable object version.

use crate::{Checksum, CommandId, ETag, Headers, StripeId, UploadId, Wire};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;

/// One immutable object version. A PUT takes effect when the metadata service commits its manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "EncodedManifest")]
pub struct Manifest {
    /// The id of the metadata command that committed the manifest. It also identifies the object
    /// version.
    pub version: CommandId,
    /// Object size in bytes.
    pub size: u64,
    pub etag: ETag,
    /// `Last-Modified`, in milliseconds since the Unix epoch. Not used to order writes.
    pub modified_ms: u64,
    /// Checksums verified or computed during the upload.
    pub checksums: Vec<Checksum>,
    /// Standard headers and user metadata.
    pub headers: Headers,
    pub body: Body,
}

impl Manifest {
    /// Returns the manifest of a delete marker, which has no data.
    pub fn delete_marker(version: CommandId, modified_ms: u64) -> Self {
        Self {
            version,
            size: 0,
            etag: ETag {
                md5: [0; 16],
                parts: None,
            },
            modified_ms,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Extents(Vec::new()),
        }
    }

    /// Decodes the manifest in the response to a lookup, which lists neither extents nor chunks.
    pub fn deserialize_looked_up<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let mut manifest = Self::deserialize(input)?;
        if !matches!(manifest.body, Body::Parts { .. }) {
            manifest.body = Body::Omitted;
        }
        Ok(manifest)
    }
}

impl Wire for Manifest {
    const NAME: &'static str = "manifest";
}

/// The location of an object's bytes, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// The stripe ranges that hold the object's data. Empty only for an empty object.
    Extents(Vec<Extent>),
    /// The parts of a multipart upload. The metadata service stores each part's extents separately,
    /// in its parts table.
    Parts {
        upload: UploadId,
        /// The parts listed in `CompleteMultipartUpload`, in ascending order.
        parts: Vec<PartRef>,
    },
    /// The object has been appended to. The metadata service stores its extents in chunk rows.
    Chunks,
    /// Left out of the response to a lookup. Never stored.
    Omitted,
}

/// `Chunks` and `Omitted` are both encoded as an empty list of extents. The object's size tells the
/// first from an empty object, and the enclosing message identifies the second.
#[derive(Serialize, Deserialize)]
enum EncodedBody<'a> {
    Extents(Cow<'a, [Extent]>),
    Parts {
        upload: UploadId,
        parts: Cow<'a, [PartRef]>,
    },
}

impl Serialize for Body {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Extents(extents) => EncodedBody::Extents(Cow::Borrowed(extents)),
            Self::Parts { upload, parts } => EncodedBody::Parts {
                upload: *upload,
                parts: Cow::Borrowed(parts),
            },
            Self::Chunks | Self::Omitted => EncodedBody::Extents(Cow::Borrowed(&[])),
        }
        .serialize(output)
    }
}

#[derive(Deserialize)]
struct EncodedManifest {
    version: CommandId,
    size: u64,
    etag: ETag,
    modified_ms: u64,
    checksums: Vec<Checksum>,
    headers: Headers,
    body: EncodedBody<'static>,
}

impl From<EncodedManifest> for Manifest {
    fn from(encoded: EncodedManifest) -> Self {
        let body = match encoded.body {
            EncodedBody::Extents(extents) if extents.is_empty() && encoded.size > 0 => Body::Chunks,
            EncodedBody::Extents(extents) => Body::Extents(extents.into_owned()),
            EncodedBody::Parts { upload, parts } => Body::Parts {
                upload,
                parts: parts.into_owned(),
            },
        };
        Self {
            version: encoded.version,
            size: encoded.size,
            etag: encoded.etag,
            modified_ms: encoded.modified_ms,
            checksums: encoded.checksums,
            headers: encoded.headers,
            body,
        }
    }
}

/// A range of object bytes inside a stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Extent {
    pub stripe: StripeId,
    /// Offset within the stripe's data bytes.
    pub offset: u32,
    pub bytes: u32,
}

/// A reference to one part of a completed multipart upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartRef {
    /// The S3 part number, from 1 to 10,000.
    pub number: u32,
    /// The command that committed the part. Distinguishes repeated uploads of the same part number.
    pub version: CommandId,
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaseId;

    #[test]
    fn empty_list_decodes_by_size_and_message() {
        #[derive(Deserialize)]
        struct Response(#[serde(deserialize_with = "Manifest::deserialize_looked_up")] Manifest);

        let version = CommandId {
            lease: LeaseId(1),
            sequence: 2,
        };
        for (size, body) in [(0, Body::Extents(Vec::new())), (5, Body::Chunks)] {
            let manifest = Manifest {
                size,
                body,
                ..Manifest::delete_marker(version, 3)
            };
            let bytes = postcard::to_stdvec(&manifest).unwrap();
            // Variant 0 and a length of 0, as in every release.
            assert!(bytes.ends_with(&[0, 0]));
            assert_eq!(postcard::from_bytes(&bytes), Ok(manifest));
            let Response(looked_up) = postcard::from_bytes(&bytes).unwrap();
            assert_eq!(looked_up.body, Body::Omitted);
            assert_eq!(postcard::to_stdvec(&looked_up).unwrap(), bytes);
        }
    }
}
