//! The manifest, which describes one immutable object version.

use crate::{Checksum, CommandId, ETag, Headers, StripeId, UploadId, Wire};
use serde::{Deserialize, Serialize};

/// One immutable object version. A PUT takes effect when the metadata service commits its manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
}

impl Wire for Manifest {
    const NAME: &'static str = "manifest";
}

/// The location of an object's bytes, in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Body {
    /// The stripe ranges that hold the object's data. Empty for an empty object.
    Extents(Vec<Extent>),
    /// The parts of a multipart upload. The metadata service stores each part's extents separately,
    /// in its parts table.
    Parts {
        upload: UploadId,
        /// The parts listed in `CompleteMultipartUpload`, in ascending order.
        parts: Vec<PartRef>,
    },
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
