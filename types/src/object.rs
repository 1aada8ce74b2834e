//! Client-visible S3 types: bucket names, keys, ETags, checksums and headers.

use crate::limits::{BUCKET_NAME_BYTES_MAX, KEY_BYTES_MAX};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use thiserror::Error;

/// A bucket name or object key that S3 does not allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NameError {
    /// The name violates the S3 bucket naming rules.
    #[error(
        "a bucket name must have 3 to 63 characters from a-z, 0-9, '.' and '-', begin and end \
         with a letter or digit, contain no consecutive dots, and not be an IP address"
    )]
    Bucket,
    /// The key is empty or longer than 1,024 bytes.
    #[error("an object key must be 1 to 1024 bytes of UTF-8")]
    Key,
}

/// A bucket name that is valid by the S3 rules.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BucketName(Arc<str>);

impl BucketName {
    /// Validates a bucket name.
    pub fn new(name: &str) -> Result<Self, NameError> {
        let is_allowed_byte = |byte: u8| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'.' | b'-')
        };
        let is_valid_first_or_last = |byte: Option<&u8>| {
            byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        let bytes = name.as_bytes();
        let is_valid = (3..=BUCKET_NAME_BYTES_MAX).contains(&bytes.len())
            && bytes.iter().all(|&byte| is_allowed_byte(byte))
            && is_valid_first_or_last(bytes.first())
            && is_valid_first_or_last(bytes.last())
            && !name.contains("..")
            && name.parse::<std::net::Ipv4Addr>().is_err();
        if is_valid {
            Ok(Self(name.into()))
        } else {
            Err(NameError::Bucket)
        }
    }
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// An object's key: 1 to 1,024 bytes of UTF-8.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ObjectKey(Arc<str>);

impl ObjectKey {
    /// Validates a key.
    pub fn new(key: &str) -> Result<Self, NameError> {
        if (1..=KEY_BYTES_MAX).contains(&key.len()) {
            Ok(Self(key.into()))
        } else {
            Err(NameError::Key)
        }
    }
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

macro_rules! impl_name_traits {
    ($name:ident) => {
        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(text: String) -> Result<Self, NameError> {
                Self::new(&text)
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.as_str().to_owned()
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", self.as_str())
            }
        }
    };
}
impl_name_traits!(BucketName);
impl_name_traits!(ObjectKey);

/// An S3 entity tag: the MD5 of the object's data. The ETag of a multipart object has two
/// components, the MD5 of the parts' MD5s and the part count.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ETag {
    pub md5: [u8; 16],
    /// The part count of a multipart object.
    pub parts: Option<u32>,
}

impl fmt::Display for ETag {
    /// Formats the ETag without the quotes that it has in HTTP headers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.md5
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))?;
        self.parts
            .map_or(Ok(()), |part_count| write!(f, "-{part_count}"))
    }
}
impl fmt::Debug for ETag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// S3's checksum algorithms other than MD5.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum ChecksumKind {
    /// CRC-32 (ISO-HDLC), 4 bytes.
    Crc32,
    /// CRC-32C (Castagnoli), 4 bytes.
    Crc32c,
    /// CRC-64/NVME, 8 bytes.
    Crc64Nvme,
    /// SHA-1, 20 bytes.
    Sha1,
    /// SHA-256, 32 bytes.
    Sha256,
}

impl ChecksumKind {
    /// Returns the length of a checksum value in bytes.
    pub const fn bytes(self) -> usize {
        match self {
            Self::Crc32 | Self::Crc32c => 4,
            Self::Crc64Nvme => 8,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
        }
    }
}

/// A checksum of an object or part. Either the client sent it and the gateway verified it, or the
/// gateway computed it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checksum {
    pub kind: ChecksumKind,
    /// The checksum's raw bytes, big-endian. S3 sends these bytes base64-encoded.
    pub value: Vec<u8>,
    /// The part count of a `COMPOSITE` checksum; `None` for a `FULL_OBJECT` one.
    pub parts: Option<u32>,
}

/// The standard headers (`content-type`, `cache-control`, …) and user metadata (`x-amz-meta-…`)
/// stored with an object. The headers keep their original order. Their names are in lower case.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Headers(pub Vec<(String, String)>);

impl Headers {
    /// Looks up a header by its lower-case name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(header_name, _)| header_name == name)
            .map(|(_, value)| value.as_str())
    }
    /// Returns the total length of all names and values, in bytes. The limit is
    /// `HEADERS_BYTES_MAX`.
    pub fn bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_names_follow_the_s3_rules() {
        for valid_name in ["abc", "my-bucket.v2", "0ab", &"a".repeat(63)] {
            assert!(BucketName::new(valid_name).is_ok(), "{valid_name}");
        }
        for invalid_name in [
            "ab",
            "Abc",
            "-abc",
            "abc-",
            "a..b",
            "192.168.0.1",
            "a_b",
            "",
            "a/b",
            &"a".repeat(64),
        ] {
            assert_eq!(
                BucketName::new(invalid_name),
                Err(NameError::Bucket),
                "{invalid_name}"
            );
        }
    }

    #[test]
    fn keys_have_1_to_1024_bytes() {
        assert!(ObjectKey::new("").is_err());
        assert!(ObjectKey::new(&"ä".repeat(512)).is_ok());
        assert!(ObjectKey::new(&"ä".repeat(513)).is_err());
    }

    #[test]
    fn etags_display_as_hex_with_optional_part_count() {
        let md5 = [0xab; 16];
        assert_eq!(ETag { md5, parts: None }.to_string(), "ab".repeat(16));
        assert_eq!(
            ETag {
                md5,
                parts: Some(3)
            }
            .to_string(),
            format!("{}-3", "ab".repeat(16))
        );
    }
}
