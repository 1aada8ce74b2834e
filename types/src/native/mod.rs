//! The native S3 over RDMA protocol between an external client and a gateway, over a fabric
//! connection.
//!
//! 1. **Greeting** ([`login::Greeting`]): each side sends a nonce, as the private data of the
//!    fabric's connection request and accept.
//! 2. **Login** ([`login`]): client and gateway each prove that they have the user's SigV4 signing
//!    key, without sending it. Both derive one key per direction from it.
//! 3. **Frames** ([`frame`]): every later message has a header with a sequence number and a keyed
//!    BLAKE3 MAC.
//! 4. **Requests** ([`request`]) and **responses** ([`response`]). Object bytes move by one-sided
//!    operations. The control messages carry their digest, so the MAC covers them too.
//!
//! `docs/PROTOCOL.md`, section "S3 over RDMA", describes the message flow. This module does no I/O,
//! and every decoder is a pure function of its input.

pub mod buckets;
pub mod frame;
pub mod login;
pub mod request;
pub mod response;
pub mod versions;

mod digest;
mod document;
mod tests;
mod vectors;

pub use digest::{crc64_digest, is_crc64_digest};
pub use frame::{FrameError, HEADER_BYTES, Opener, Sealer};
pub use login::{Greeting, Login, LoginResponse, SessionKeys};
pub use request::{
    Conditions, Content, CustomerKey, From, IfRange, NamedPart, Operation, Precondition, Range,
    Read, Request, Tag, ToGateway, TransferMode,
};
pub use response::{
    Entry, ObjectInfo, Refusal, Response, Retry, Slot, ToClient, VersionEntry, Welcome,
};
pub use versions::VersionSelector;

/// The well-known key for the fabric handshake on the listener for external clients. It grants and
/// proves nothing; the login that follows authenticates the client.
pub const PUBLIC_HANDSHAKE_KEY: [u8; 32] = *b"tenfour S3 door: not a secret!!!";
/// The `ServiceUnavailable` message with which a stopping gateway rejects new requests. Clients
/// match it in order to switch gateways. With other messages, the same code means a failure of one
/// request or an unhealthy gateway.
pub const SHUTTING_DOWN_MESSAGE: &str = "The gateway stops. Nothing was changed; ask another one.";
/// The protocol's version, in both greetings.
pub const VERSION: u8 = 1;

/// Maximum size of a frame including its header, bytes. This is the limit of one fabric SEND.
pub const FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a message without the frame header, bytes.
pub const BODY_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES;
/// Size of a slot, bytes. It holds the header, message and object bytes of a small PUT.
pub const SLOT_BYTES: usize = 64 << 10;
/// Alignment of the object bytes that follow the message in a slot.
pub const SLOT_ALIGN_BYTES: usize = 64;
/// Maximum slots per connection.
pub const SLOTS_MAX: usize = 4;
/// Maximum outstanding requests per connection.
pub const REQUESTS_MAX: usize = 64;
/// Maximum object bytes per gateway grant. Every chunk of a PUT except the last must fill its
/// grant.
pub const CHUNK_BYTES: usize = 512 << 10;
/// Maximum concurrent grants per PUT.
pub const CHUNKS_OPEN_MAX: usize = 4;
/// Maximum number of ranges in a pull-mode PUT.
pub const PULL_RANGES_MAX: usize = 16;
/// Maximum number of parts listed in one message.
pub const PARTS_PER_MESSAGE_MAX: usize = 128;
/// Maximum number of listing messages that the gateway may send before the client asks for more.
pub const LIST_WINDOW_MAX: u32 = 16;
/// Time for the client to log in after connecting, milliseconds.
pub const LOGIN_TIMEOUT_MS: u64 = 5000;
/// Maximum session lifetime, milliseconds, since a signing key is valid for one day.
pub const SESSION_MS_MAX: u64 = 24 * 3600 * 1000;
/// Longest access key and region in a login, bytes.
pub const NAME_BYTES_MAX: usize = crate::limits::ACCESS_KEY_BYTES_MAX;
/// Longest session token in a login, bytes.
pub const TOKEN_BYTES_MAX: usize = 12 << 10;

/// Returns the offset of the object bytes in a slot: the header and message, padded for alignment.
pub const fn slot_body_offset(message_bytes: usize) -> usize {
    (HEADER_BYTES + message_bytes).next_multiple_of(SLOT_ALIGN_BYTES)
}
