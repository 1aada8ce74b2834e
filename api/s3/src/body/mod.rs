//! Request bodies. Object data is read from the socket directly into the pipeline's buffers
//! (`payload`). Bodies that the S3 library parses itself (XML and forms) are buffered completely
//! first ([`buffered`]).

pub mod buffered;
pub(crate) mod chunk_signer;
pub(crate) mod chunked;
pub mod expected;
pub(crate) mod form_file;
pub(crate) mod idle;
pub mod memory;
pub(crate) mod payload;
pub mod progress;
