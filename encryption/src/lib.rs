//! Object encryption with AES-256-GCM, and wrapping (encryption) of the per-object data keys. The
//! crate does no I/O and reads no clock.
//!
//! Data is encrypted before it is erasure-coded, so storage nodes, scrub and repair never see
//! plaintext.
//!
//! Start reading at [`extent`], which encrypts the part of an object that is stored in one stripe.
//! [`data_key`] defines the per-object keys, and [`wrap`] defines the keys that encrypt them.

pub mod data_key;
pub mod extent;
pub mod wrap;

pub use data_key::DataKey;
pub use extent::{
    ExtentDecryptor, ExtentEncryptor, PACKAGE_BYTES, PACKAGE_PLAINTEXT_BYTES, TRAILER_BYTES,
    covering_packages, plaintext_bytes, stored_bytes,
};
pub use wrap::WrappingKey;

/// AES-GCM authentication failed: the ciphertext was modified, moved from another position, or
/// encrypted with another key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("decryption failed: the data is damaged or was encrypted with another key")]
pub struct DecryptError;
