//! How objects are encrypted: packages of AES-256-GCM, and the keys that wrap their data keys. Neither I/O nor clocks.
//!
//! Bytes are encrypted before they are erasure-coded, so nodes, scrub and repair never see plain text.

pub mod data_key;
pub mod extent;
pub mod wrap;

pub use data_key::DataKey;
pub use extent::{
    Opener, PACKAGE_BYTES, PLAIN_BYTES, Sealer, TRAILER_BYTES, covering_packages, plain_bytes, stored_bytes,
};
pub use wrap::WrappingKey;

/// The bytes are not what was encrypted with this key, in this place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: the data is damaged or was encrypted with another key")]
pub struct DecryptError;
