//! Workload values. A single number encodes the client, a sequence number and the length, and
//! determines all bytes of the body.
//!
//! The first eight bytes of a body are the number itself, so a body can be verified on its own. Its
//! ETag is known before it is sent.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};
use std::fmt::Write;
use tenfour_client::Pattern;

/// Minimum body size, which holds just the number.
pub const BYTES_MIN: u64 = 8;
/// Width of the length field, in the lowest bits of the number.
const LENGTH_BITS: u32 = 24;
/// Width of the sequence field, which lies between the length and the client id.
const SEQUENCE_BITS: u32 = 28;

/// One version of one object, written once.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Value(pub u64);

impl Value {
    /// Creates value number `sequence` of `client`. `bytes` is clamped to at least [`BYTES_MIN`]
    /// and less than 16 MiB.
    pub fn new(client: u16, sequence: u32, bytes: u64) -> Self {
        let client = u64::from(client) << (LENGTH_BITS + SEQUENCE_BITS);
        let sequence = (u64::from(sequence) % (1 << SEQUENCE_BITS)) << LENGTH_BITS;
        Self(client | sequence | bytes.clamp(BYTES_MIN, (1 << LENGTH_BITS) - 1))
    }

    /// Creates delete marker number `sequence` of `client`: a version of length zero.
    pub fn marker(client: u16, sequence: u32) -> Self {
        let value = Self::new(client, sequence, BYTES_MIN);
        Self(value.0 - BYTES_MIN)
    }

    pub fn is_marker(self) -> bool {
        self.bytes() == 0
    }

    /// Returns the length in bytes.
    pub fn bytes(self) -> u64 {
        self.0 % (1 << LENGTH_BITS)
    }

    /// Returns the generator of the value's content.
    pub fn pattern(self) -> Pattern {
        Pattern::new(self.0, self.bytes())
    }

    /// Returns the ETag of a single-part upload, without quotes.
    pub fn etag(self) -> String {
        hex(&Md5::digest(self.pattern().to_bytes()))
    }

    /// Returns the value of the `Content-MD5` header.
    pub fn content_md5(self) -> String {
        BASE64_STANDARD.encode(Md5::digest(self.pattern().to_bytes()))
    }

    /// Returns the ETag of a multipart upload whose parts end at the offsets `part_ends`.
    pub fn multipart_etag(self, part_ends: &[usize]) -> String {
        let content = self.pattern().to_bytes();
        let starts = std::iter::once(0).chain(part_ends.iter().copied());
        let parts = starts
            .zip(part_ends)
            .map(|(start, end)| content.get(start..*end).unwrap_or_default());
        let digests: Vec<u8> = parts.flat_map(Md5::digest).collect();
        format!("{}-{}", hex(&Md5::digest(&digests)), part_ends.len())
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_embeds_number_and_etag_is_md5() {
        let value = Value::new(3, 9, 8);
        assert_eq!(value.bytes(), 8);
        assert_eq!(value.pattern().to_bytes(), value.0.to_le_bytes().as_slice());
        assert_ne!(value, Value::new(3, 10, 8));
        assert_ne!(value, Value::new(4, 9, 8));
        let larger_value = Value::new(1, 1, 5000);
        assert_eq!(
            larger_value.etag(),
            hex(&Md5::digest(larger_value.pattern().to_bytes()))
        );
        assert!(larger_value.multipart_etag(&[2500, 5000]).ends_with("-2"));
        let marker = Value::marker(3, 9);
        assert!(marker.is_marker() && !value.is_marker() && marker != Value::marker(3, 10));
    }
}
