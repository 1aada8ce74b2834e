//! Request bodies. Object data is streamed from the socket into the pipeline's buffers (`payload`).
//! Other bodies (XML and JSON), which the S3 library parses, are buffered completely first
//! ([`buffered`]).

pub mod buffered;
pub(crate) mod chunk_signer;
pub(crate) mod chunked;
pub mod expected;
pub(crate) mod form_file;
pub(crate) mod idle;
pub mod memory;
pub(crate) mod payload;
pub mod progress;
