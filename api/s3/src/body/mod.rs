//! The bodies of requests. An object's bytes are read off the socket straight into the pipeline's
//! buffers (`payload`); what the S3 library reads itself, XML and forms, is received whole before
//! that ([`buffered`]).

pub mod buffered;
pub(crate) mod chunk_signer;
pub(crate) mod chunked;
pub mod expected;
pub(crate) mod form_file;
pub(crate) mod idle;
pub mod memory;
pub(crate) mod payload;
pub mod progress;
