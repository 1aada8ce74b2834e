//! The binary encoding for data on disk and on the network. A value is encoded as one format
//! version byte, followed by its `postcard` serialization. Decoders never panic, whatever the
//! input.

use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The data was written by a newer release, or is not in this format.
    #[error("{name}: unsupported format version {found} (this build reads 1 to {newest})")]
    Version {
        name: &'static str,
        /// The version byte found.
        found: u8,
        /// The newest version that this build can read.
        newest: u8,
    },
    /// The data is truncated, has trailing bytes, or has a field that is out of range.
    #[error("failed to decode {name}: malformed data")]
    Malformed { name: &'static str },
}

/// A value with a versioned binary encoding, for storage or the network.
pub trait Wire: Serialize + DeserializeOwned {
    /// Name of the type in error messages.
    const NAME: &'static str;
    /// The format version that this build writes. It can read this version and all earlier ones.
    const VERSION: u8 = 1;

    /// Encodes the value.
    fn to_bytes(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![Self::VERSION]).unwrap_or_default()
    }

    /// Decodes a value. Trailing bytes are an error.
    fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        let malformed_error = DecodeError::Malformed { name: Self::NAME };
        let (&version, body) = bytes.split_first().ok_or_else(|| malformed_error.clone())?;
        if version == 0 || version > Self::VERSION {
            return Err(DecodeError::Version {
                name: Self::NAME,
                found: version,
                newest: Self::VERSION,
            });
        }
        Self::from_body(version, body).ok_or(malformed_error)
    }

    /// Decodes the bytes that follow the format version byte. Types whose format has changed
    /// override this to migrate older format versions.
    fn from_body(_version: u8, body: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(body) {
            Ok((value, [])) => Some(value),
            _ => None,
        }
    }
}

/// Reads little-endian numbers and byte arrays from a slice, with bounds checks.
pub(crate) struct FieldReader<'a>(pub &'a [u8]);

impl FieldReader<'_> {
    pub(crate) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }
    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.take::<1>().map(|[byte]| byte)
    }
    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.take().map(u16::from_le_bytes)
    }
    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }
    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }
}
