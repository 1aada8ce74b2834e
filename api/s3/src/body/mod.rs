//! Request bodies. The `payload` module streams object data from the socket into the PUT pipeline's
//! buffers. The [`buffered`] module receives XML and JSON bodies in full, before the S3 library
//! (`s3s`) parses them.

pub mod buffered;
pub(crate) mod chunk_signer;
pub(crate) mod chunked;
pub mod expected;
pub(crate) mod form_file;
pub(crate) mod idle;
pub mod memory;
pub(crate) mod payload;
pub mod progress;
