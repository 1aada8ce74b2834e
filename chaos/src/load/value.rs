//! The values that the workload writes. A value is a 64-bit number that encodes the writing
//! client's id, a sequence number and the object's length. The value determines all bytes of the
//! object, so the ETag can be computed before the object is sent.
//!
//! The first eight bytes of an object are the value itself, so the object can be verified without
//! any other information.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};
use std::fmt::Write;
use tenfour_client::Pattern;

/// Minimum object size: just enough to hold the value itself.
pub const OBJECT_BYTES_MIN: u64 = 8;
/// Width of the length field, in the lowest bits of a value.
const LENGTH_BITS: u32 = 24;
/// Width of the sequence field, which lies between the length and the client id.
const SEQUENCE_BITS: u32 = 28;

/// Identifies one version of one object and determines its content. Each value is written only
/// once.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Value(pub u64);

impl Value {
    /// Creates the value with this client id and sequence number. `object_bytes` is clamped to the
    /// range from [`OBJECT_BYTES_MIN`] to just under 16 MiB.
    pub fn new(client_id: u16, sequence_number: u32, object_bytes: u64) -> Self {
        let client_bits = u64::from(client_id) << (LENGTH_BITS + SEQUENCE_BITS);
        let sequence_bits = (u64::from(sequence_number) % (1 << SEQUENCE_BITS)) << LENGTH_BITS;
        Self(
            client_bits
                | sequence_bits
                | object_bytes.clamp(OBJECT_BYTES_MIN, (1 << LENGTH_BITS) - 1),
        )
    }

    /// Creates the delete marker with this client id and sequence number. A delete marker is
    /// represented as a value of length zero.
    pub fn delete_marker(client_id: u16, sequence_number: u32) -> Self {
        let value = Self::new(client_id, sequence_number, OBJECT_BYTES_MIN);
        Self(value.0 - OBJECT_BYTES_MIN)
    }

    pub fn is_delete_marker(self) -> bool {
        self.object_bytes() == 0
    }

    pub fn object_bytes(self) -> u64 {
        self.0 % (1 << LENGTH_BITS)
    }

    /// Returns a generator for the bytes of the object.
    pub fn pattern(self) -> Pattern {
        Pattern::new(self.0, self.object_bytes())
    }

    /// Returns the ETag of a single-part upload, without quotes.
    pub fn etag(self) -> String {
        to_hex(&Md5::digest(self.pattern().to_bytes()))
    }

    /// Returns the `Content-MD5` header for this value's content.
    pub fn content_md5(self) -> String {
        BASE64_STANDARD.encode(Md5::digest(self.pattern().to_bytes()))
    }

    /// Returns the ETag of a multipart upload whose parts end at `part_end_offsets`.
    pub fn multipart_etag(self, part_end_offsets: &[usize]) -> String {
        let content = self.pattern().to_bytes();
        let part_start_offsets = std::iter::once(0).chain(part_end_offsets.iter().copied());
        let parts = part_start_offsets
            .zip(part_end_offsets)
            .map(|(start, end)| content.get(start..*end).unwrap_or_default());
        let part_digests: Vec<u8> = parts.flat_map(Md5::digest).collect();
        format!(
            "{}-{}",
            to_hex(&Md5::digest(&part_digests)),
            part_end_offsets.len()
        )
    }
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_embeds_value_and_etag_is_md5() {
        let value = Value::new(3, 9, 8);
        assert_eq!(value.object_bytes(), 8);
        assert_eq!(value.pattern().to_bytes(), value.0.to_le_bytes().as_slice());
        assert_ne!(value, Value::new(3, 10, 8));
        assert_ne!(value, Value::new(4, 9, 8));
        let larger_value = Value::new(1, 1, 5000);
        assert_eq!(
            larger_value.etag(),
            to_hex(&Md5::digest(larger_value.pattern().to_bytes()))
        );
        assert!(larger_value.multipart_etag(&[2500, 5000]).ends_with("-2"));
        let delete_marker = Value::delete_marker(3, 9);
        assert!(
            delete_marker.is_delete_marker()
                && !value.is_delete_marker()
                && delete_marker != Value::delete_marker(3, 10)
        );
    }
}
