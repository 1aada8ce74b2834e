//! Frame authentication in the native protocol. After the login, each message is sent as a frame,
//! whose header adds a sequence number and a MAC. The numbers below are byte offsets.
//!
//! ```text
//!  0 magic "S3R1"   4 message bytes u32   8 sequence u64   16 MAC [32]   48 message
//! ```
//!
//! Integers are little-endian. The MAC is keyed BLAKE3 over bytes 0..16 and the message. Each
//! direction has its own key, so a message reflected back to its sender is rejected.
//!
//! Sequence numbers start at 0 in each direction and increase by one. The transport delivers
//! messages in order, so an unexpected number means that an attacker replayed, reordered or dropped
//! a message.
//!
//! A frame that arrives as an RDMA SEND contains no object data. A client may instead write the
//! frame into a gateway buffer (a request slot), and append object data to it. The message then
//! contains that data's digest, so the MAC covers the data indirectly.

use crate::codec::FieldReader;
use thiserror::Error;

/// Length of the frame header.
pub const HEADER_BYTES: usize = 48;
const MAGIC: [u8; 4] = *b"S3R1";
const SIGNED_PREFIX_BYTES: usize = 16;

/// Why bytes are not a valid frame of this session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The frame is truncated, too long, or from another protocol.
    #[error("malformed native protocol frame")]
    Malformed,
    /// A frame was replayed, reordered or dropped.
    #[error("native protocol frame out of sequence: got {found}, expected {expected}")]
    OutOfSequence { found: u64, expected: u64 },
    /// The frame was modified in transit, or forged.
    #[error("native protocol frame failed authentication (invalid MAC)")]
    InvalidMac,
}

/// A parsed frame header that has not been authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// Length of the message.
    pub message_bytes: u32,
    /// Sequence number. Each direction of the connection counts separately.
    pub sequence: u64,
    pub mac: [u8; 32],
}

impl FrameHeader {
    /// Parses the header at the start of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        Self::read_fields(FieldReader(bytes)).ok_or(FrameError::Malformed)
    }

    fn read_fields(mut fields: FieldReader<'_>) -> Option<Self> {
        let magic = fields.take::<4>()?;
        let header = Self {
            message_bytes: fields.u32()?,
            sequence: fields.u64()?,
            mac: fields.take()?,
        };
        (magic == MAGIC).then_some(header)
    }

    fn signed_prefix(message_bytes: u32, sequence: u64) -> [u8; SIGNED_PREFIX_BYTES] {
        let mut prefix = [0; SIGNED_PREFIX_BYTES];
        prefix[..4].copy_from_slice(&MAGIC);
        prefix[4..8].copy_from_slice(&message_bytes.to_le_bytes());
        prefix[8..].copy_from_slice(&sequence.to_le_bytes());
        prefix
    }
}

fn compute_mac(
    key: &[u8; 32],
    signed_prefix: &[u8; SIGNED_PREFIX_BYTES],
    message: &[u8],
) -> blake3::Hash {
    blake3::Hasher::new_keyed(key)
        .update(signed_prefix)
        .update(message)
        .finalize()
}

/// Numbers and authenticates the outgoing messages of one direction.
pub struct FrameSigner {
    key: [u8; 32],
    next_sequence: u64,
}

impl FrameSigner {
    /// Creates a signer with the session key of the sending direction. The first message has
    /// sequence number 0.
    pub fn new(key: [u8; 32]) -> Self {
        Self {
            key,
            next_sequence: 0,
        }
    }

    /// Returns the signed header for the next message, without advancing the sequence number. Call
    /// [`FrameSigner::advance_sequence`] once the message is sent. This way, a message that is
    /// never sent leaves no gap in the sequence.
    pub fn header(&self, message: &[u8]) -> Result<[u8; HEADER_BYTES], FrameError> {
        let message_bytes = u32::try_from(message.len()).map_err(|_| FrameError::Malformed)?;
        let signed_prefix = FrameHeader::signed_prefix(message_bytes, self.next_sequence);
        let mut header = [0; HEADER_BYTES];
        header[..SIGNED_PREFIX_BYTES].copy_from_slice(&signed_prefix);
        header[SIGNED_PREFIX_BYTES..]
            .copy_from_slice(compute_mac(&self.key, &signed_prefix, message).as_bytes());
        Ok(header)
    }

    pub fn advance_sequence(&mut self) {
        self.next_sequence += 1;
    }
}

/// Verifies the incoming messages of one direction, accepting each once and in order.
pub struct FrameVerifier {
    key: [u8; 32],
    expected_sequence: u64,
}

impl FrameVerifier {
    /// Creates a verifier with the session key of the receiving direction.
    pub fn new(key: [u8; 32]) -> Self {
        Self {
            key,
            expected_sequence: 0,
        }
    }

    /// Verifies the frame at the start of `bytes`, and returns its message and the bytes after it.
    /// A rejected frame does not advance the sequence, but the caller should close the connection.
    pub fn open<'a>(&mut self, bytes: &'a [u8]) -> Result<(&'a [u8], &'a [u8]), FrameError> {
        let message_and_trailing_bytes = open(&self.key, self.expected_sequence, bytes)?;
        self.expected_sequence += 1;
        Ok(message_and_trailing_bytes)
    }
}

/// Verifies a frame against a key and an expected sequence number. Returns its message and the
/// bytes after it.
pub fn open<'a>(
    key: &[u8; 32],
    expected_sequence: u64,
    bytes: &'a [u8],
) -> Result<(&'a [u8], &'a [u8]), FrameError> {
    let header = FrameHeader::decode(bytes)?;
    let after_header = bytes.get(HEADER_BYTES..).ok_or(FrameError::Malformed)?;
    let (message, trailing_bytes) = after_header
        .split_at_checked(header.message_bytes as usize)
        .ok_or(FrameError::Malformed)?;
    let expected_mac = compute_mac(
        key,
        &FrameHeader::signed_prefix(header.message_bytes, header.sequence),
        message,
    );
    if expected_mac != blake3::Hash::from_bytes(header.mac) {
        return Err(FrameError::InvalidMac);
    }
    if header.sequence != expected_sequence {
        return Err(FrameError::OutOfSequence {
            found: header.sequence,
            expected: expected_sequence,
        });
    }
    Ok((message, trailing_bytes))
}
