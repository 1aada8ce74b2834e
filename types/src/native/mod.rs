//! The native S3 over RDMA protocol between an external client and a gateway. It runs over any of
//! three transports: verbs, shared memory or TCP.
//!
//! 1. **Greeting** ([`login::Greeting`]): nonces are exchanged as RDMA connection private data.
//! 2. **Login** ([`login`]): both sides prove that they have the user's SigV4 signing key.
//! 3. **Frames** ([`frame`]): every later message has a sequence number and a keyed BLAKE3 MAC.
//! 4. **Requests** ([`request`]) and **responses** ([`response`]) are sent in these frames.
//!
//! The signing key is never sent. From that key, both sides derive one session key per direction.
//! Object data moves by one-sided RDMA operations. The messages carry the data's digest, so the MAC
//! also covers the data.
//!
//! `docs/PROTOCOL.md`, section "S3 over RDMA", describes the message flow. This module does no I/O,
//! and every decoder is a pure function of its input.

pub mod batch;
pub mod block_table;
pub mod frame;
pub mod handles;
pub mod login;
pub mod request;
pub mod response;
pub mod suffixes;

mod capabilities;
mod digest;
mod document;
mod target;
mod tests;
mod vectors;

pub use capabilities::Capabilities;
pub use digest::{crc64_digest, extract_crc64, is_crc64_digest};
pub use frame::{FrameError, FrameSigner, FrameVerifier, HEADER_BYTES};
pub use handles::HandleOperation;
pub use login::{Greeting, Login, LoginResponse, SessionKeys};
pub use request::{
    Conditions, Content, CustomerKey, From, IfRange, NamedPart, Operation, Precondition, Range,
    Read, Request, Tag, TargetedRequest, ToGateway, TransferMode,
};
pub use response::{
    Entry, ObjectInfo, Refusal, RequestSlot, Response, Retry, ToClient, VersionEntry, Welcome,
};
pub use suffixes::VersionSelector;
pub use target::Target;

/// The key that the RDMA transport uses for its handshake with external clients. The key is public
/// and provides no security. Clients are authenticated by the login that follows the handshake.
pub const PUBLIC_HANDSHAKE_KEY: [u8; 32] = *b"tenfour S3 door: not a secret!!!";
/// Error text with which a gateway rejects new requests (as `ServiceUnavailable`) while it shuts
/// down. A client switches gateways when it receives this exact text. A `ServiceUnavailable` with
/// any other text means that one request failed or that the gateway is unhealthy.
pub const SHUTTING_DOWN_MESSAGE: &str = "The gateway stops. Nothing was changed; ask another one.";
/// The protocol version, which both sides send in their greetings.
pub const VERSION: u8 = 1;

/// Maximum size of a frame including its header, bytes. This is the size limit of one RDMA SEND.
pub const FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a message without the frame header, bytes.
pub const FRAME_BODY_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES;
/// Size of a request slot, bytes. A request slot is a gateway buffer that receives a whole small
/// PUT. The client writes the frame header, the message and the object data into it.
pub const REQUEST_SLOT_BYTES: usize = 64 << 10;
/// Alignment of the object data in a request slot.
pub const SLOT_ALIGN_BYTES: usize = 64;
/// Maximum number of request slots per connection.
pub const REQUEST_SLOTS_MAX: usize = 4;
/// Maximum number of outstanding requests per connection.
pub const OUTSTANDING_REQUESTS_MAX: usize = 64;
/// Maximum object bytes in one chunk. In a push-mode PUT, the client writes the body into a series
/// of gateway buffers, called chunks. The client must fill every chunk except the last.
pub const CHUNK_BYTES: usize = 512 << 10;
/// Maximum number of chunks that the gateway offers to the client at the same time for one PUT.
pub const GRANTED_CHUNKS_MAX: usize = 4;
/// Maximum number of client memory ranges in a pull-mode PUT, where the gateway reads the body from
/// the client's memory.
pub const PULL_RANGES_MAX: usize = 16;
/// Maximum number of multipart upload parts listed in one message.
pub const PARTS_PER_MESSAGE_MAX: usize = 128;
/// Maximum flow control window of a listing: the number of messages that the gateway may send
/// before the client asks for more.
pub const LIST_WINDOW_MAX: u32 = 16;
/// Time for the client to log in after connecting, milliseconds.
pub const LOGIN_TIMEOUT_MS: u64 = 5000;
/// Maximum session lifetime, milliseconds. Matches the validity of a signing key, which is one day.
pub const SESSION_LIFETIME_MS_MAX: u64 = 24 * 3600 * 1000;
/// Maximum length of a login's access key or region, bytes.
pub const LOGIN_FIELD_BYTES_MAX: usize = crate::limits::ACCESS_KEY_BYTES_MAX;
/// Longest session token in a login, bytes.
pub const SESSION_TOKEN_BYTES_MAX: usize = 12 << 10;

/// Returns the offset of the object data in a request slot. The data follows the frame header and
/// the message, at the next multiple of [`SLOT_ALIGN_BYTES`].
pub const fn slot_body_offset(message_bytes: usize) -> usize {
    (HEADER_BYTES + message_bytes).next_multiple_of(SLOT_ALIGN_BYTES)
}
