//! Frames of the metadata wire protocol. A frame has these fields, with numbers in little-endian
//! order:
//!
//! - the length of the rest of the frame (4 bytes);
//! - the request id (8 bytes);
//! - the kind (1 byte);
//! - the metadata group id (2 bytes);
//! - the body, encoded with postcard.
//!
//! The parser never panics. It checks the length before allocating memory. The limit is
//! `RESPONSE_BYTES_MAX` for responses, and `MESSAGE_BYTES_MAX` otherwise. A forwarded body is
//! copied without being decoded.

use bytes::{Buf, Bytes, BytesMut};
use serde::{Serialize, de::DeserializeOwned};
use std::io;
use tenfour_rdma::Opener;
use tenfour_types::limits::{MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX};
use tokio::io::AsyncReadExt;
use tokio::net::tcp::OwnedReadHalf;

const LENGTH_BYTES: usize = 4;
const HEADER_BYTES: usize = 11;
/// Number of zero bytes that `decode_extensible` appends to a body. The zeros stand in for trailing
/// fields that an older release does not send, so those fields must fit in this many bytes.
const MISSING_FIELDS_BYTES_MAX: usize = 256;
/// Initial size of the read buffer, and the minimum free space reserved before each read.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// The type of a request or response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// Between replicas: log entries or a heartbeat from a group's leader.
    Append = 1,
    /// Between replicas: a candidate's vote request.
    Vote = 2,
    /// Between replicas: starts a snapshot transfer.
    SnapshotBegin = 3,
    /// Between replicas: the next chunk of a snapshot.
    SnapshotChunk = 4,
    /// Between replicas: ends a snapshot transfer.
    SnapshotEnd = 5,
    /// Between replicas: initialises a group of a new cluster.
    Initialise = 6,
    /// Between replicas: queries how much of an interrupted snapshot transfer was received.
    /// Requires feature level 3.
    SnapshotResume = 7,
    /// Between replicas: one heartbeat for all groups that the sender leads. Requires feature level
    /// 3.
    GroupHeartbeats = 8,
    /// Between replicas: a leader checks that it still leads a group. Requires feature level 3.
    ConfirmLeader = 9,
    /// A command for a metadata group that stores objects (any group but 0).
    Commit = 16,
    /// A read of a metadata group that stores objects (any group but 0).
    Query = 17,
    /// A command for the cluster configuration group (group 0).
    ClusterCommand = 18,
    /// A read of the cluster configuration group (group 0).
    ClusterQuery = 19,
    /// A storage node's heartbeat.
    Heartbeat = 20,
    /// A long poll for changes to the cluster map or config.
    Watch = 21,
    /// Requests the receiving replica's status.
    Status = 22,
    /// Requests the receiving replica's identity and its view of the cluster.
    Identify = 23,
    /// Lists or changes a group's members.
    Members = 24,
    /// Requests the digest of a group's tables on the receiving replica.
    Digest = 25,
    /// Takes a snapshot of a group for a backup, or reads the next chunk of that snapshot.
    Export = 26,
    /// A request from a machine that has a join token but no cluster key yet.
    Join = 27,
    /// Requests a group's members, as confirmed by a majority. Requires feature level 3.
    ConfirmMembers = 28,
    /// Between replicas: asks whether the sender would get a vote. Requires feature level 5.
    PreVote = 29,
    /// Tests a link; the body is padding. The response is a `ReplicaReport`. Requires feature level
    /// 5.
    Probe = 30,
    /// A request for a group's leader, which a follower passes on. The body is the request's kind
    /// (1 byte), and then its body. Requires feature level 5.
    Relay = 31,
    /// A successful response, whose body depends on the request.
    Success = 64,
    /// This replica does not lead the group; the request had no effect.
    NotLeader = 65,
    /// The request may have been applied already, or may be applied later.
    OutcomeUnknown = 66,
    /// The request had no effect, and a retry will not help. The body gives the reason.
    Rejected = 67,
    /// The replica is overloaded; the request had no effect.
    Busy = 68,
}

impl FrameKind {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        const ALL_KINDS: [FrameKind; 30] = [
            FrameKind::Append,
            FrameKind::Vote,
            FrameKind::SnapshotBegin,
            FrameKind::SnapshotChunk,
            FrameKind::SnapshotEnd,
            FrameKind::Initialise,
            FrameKind::SnapshotResume,
            FrameKind::GroupHeartbeats,
            FrameKind::ConfirmLeader,
            FrameKind::Commit,
            FrameKind::Query,
            FrameKind::ClusterCommand,
            FrameKind::ClusterQuery,
            FrameKind::Heartbeat,
            FrameKind::Watch,
            FrameKind::Status,
            FrameKind::Identify,
            FrameKind::Members,
            FrameKind::Digest,
            FrameKind::Export,
            FrameKind::Join,
            FrameKind::ConfirmMembers,
            FrameKind::PreVote,
            FrameKind::Probe,
            FrameKind::Relay,
            FrameKind::Success,
            FrameKind::NotLeader,
            FrameKind::OutcomeUnknown,
            FrameKind::Rejected,
            FrameKind::Busy,
        ];
        ALL_KINDS.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Whether a follower may pass this kind of request on to the leader.
    pub fn can_be_relayed(self) -> bool {
        matches!(
            self,
            Self::Commit
                | Self::Query
                | Self::ClusterCommand
                | Self::ClusterQuery
                | Self::Heartbeat
        )
    }
}

#[derive(Debug)]
pub struct Frame {
    pub request_id: u64,
    pub kind: FrameKind,
    pub group_id: u16,
    pub body: Bytes,
}

impl Frame {
    /// Appends a frame to `out`, with the postcard encoding of `value` as its body.
    pub fn write<T: Serialize>(
        out: &mut Vec<u8>,
        request_id: u64,
        kind: FrameKind,
        group_id: u16,
        value: &T,
    ) -> io::Result<()> {
        Self::write_with(out, request_id, kind, group_id, postcard_encoder(value))
    }

    /// Like `write`, but writes a `Success` response of up to `RESPONSE_BYTES_MAX` bytes. Use it
    /// for responses whose size grows with the cluster. The receiver must use
    /// [`FrameReader::for_responses`].
    pub fn write_large_response<T: Serialize>(
        out: &mut Vec<u8>,
        request_id: u64,
        group_id: u16,
        value: &T,
    ) -> io::Result<()> {
        Self::write_with_limit(
            RESPONSE_BYTES_MAX,
            out,
            (request_id, FrameKind::Success, group_id),
            postcard_encoder(value),
        )
    }

    /// Appends a frame whose body is written by `write_body`. On error, `out` is unchanged.
    pub fn write_with(
        out: &mut Vec<u8>,
        request_id: u64,
        kind: FrameKind,
        group_id: u16,
        write_body: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        Self::write_with_limit(
            MESSAGE_BYTES_MAX,
            out,
            (request_id, kind, group_id),
            write_body,
        )
    }

    /// Appends this response to `out`, as the response to the relayed request `request_id`.
    pub fn write_relayed(&self, out: &mut Vec<u8>, request_id: u64) -> io::Result<()> {
        let header = (request_id, self.kind, self.group_id);
        Self::write_with_limit(RESPONSE_BYTES_MAX, out, header, |out| {
            out.extend_from_slice(&self.body);
            Ok(())
        })
    }

    /// Returns the request inside a `Relay` frame, or `None` if it cannot be relayed.
    pub fn relayed_request(&self) -> Option<Self> {
        let kind =
            FrameKind::from_byte(*self.body.first()?).filter(|kind| kind.can_be_relayed())?;
        Some(Self {
            kind,
            body: self.body.slice(1..),
            ..*self
        })
    }

    fn write_with_limit(
        max_frame_bytes: usize,
        out: &mut Vec<u8>,
        (request_id, kind, group_id): (u64, FrameKind, u16),
        write_body: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let frame_start = out.len();
        out.extend_from_slice(&[0; LENGTH_BYTES]);
        out.extend_from_slice(&request_id.to_le_bytes());
        out.push(kind as u8);
        out.extend_from_slice(&group_id.to_le_bytes());
        let result = write_body(out).and_then(|()| {
            let frame_len = out.len() - frame_start - LENGTH_BYTES;
            u32::try_from(frame_len)
                .ok()
                .filter(|_| frame_len <= max_frame_bytes)
                .ok_or_else(frame_too_large_error)
        });
        match result {
            Ok(frame_len) => {
                if let Some(length_field) = out.get_mut(frame_start..frame_start + LENGTH_BYTES) {
                    length_field.copy_from_slice(&frame_len.to_le_bytes());
                }
                Ok(())
            }
            Err(error) => {
                out.truncate(frame_start);
                Err(error)
            }
        }
    }

    /// Decodes the body. Returns `None` if it is invalid or has trailing bytes.
    pub fn decode<T: DeserializeOwned>(&self) -> Option<T> {
        match postcard::take_from_bytes(&self.body) {
            Ok((value, [])) => Some(value),
            _ => None,
        }
    }

    /// Like `decode`, but accepts a body from another release, in which the type has more or fewer
    /// trailing fields. Missing fields decode as zero, empty or `None`. Unknown fields are ignored.
    pub fn decode_extensible<T: DeserializeOwned>(&self) -> Option<T> {
        let decoded_value = postcard::take_from_bytes(&self.body)
            .ok()
            .map(|(value, _)| value);
        decoded_value.or_else(|| {
            let mut padded_body = self.body.to_vec();
            padded_body.resize(padded_body.len() + MISSING_FIELDS_BYTES_MAX, 0);
            postcard::take_from_bytes(&padded_body)
                .ok()
                .map(|(value, _)| value)
        })
    }
}

/// Returns a function that appends the encoding of `value` to a frame.
pub fn postcard_encoder<T: Serialize>(value: &T) -> impl Fn(&mut Vec<u8>) -> io::Result<()> {
    move |out| {
        postcard::to_io(value, out)
            .map(drop)
            .map_err(|_| io::ErrorKind::InvalidInput.into())
    }
}

fn frame_too_large_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the metadata message exceeds the maximum frame size",
    )
}

/// Reads frames from a connection.
pub struct FrameReader {
    read_half: OwnedReadHalf,
    /// Decrypts the received data; `None` if the connection is not encrypted.
    decryptor: Option<Opener>,
    buffer: BytesMut,
    /// Maximum accepted frame size.
    max_frame_bytes: usize,
}

impl FrameReader {
    pub fn new(read_half: OwnedReadHalf, decryptor: Option<Opener>) -> Self {
        Self {
            read_half,
            decryptor,
            buffer: BytesMut::with_capacity(READ_BUFFER_BYTES),
            max_frame_bytes: MESSAGE_BYTES_MAX,
        }
    }

    /// Raises the frame size limit to `RESPONSE_BYTES_MAX`. Clients use this, since the size of
    /// some responses grows with the cluster.
    pub fn for_responses(self) -> Self {
        Self {
            max_frame_bytes: RESPONSE_BYTES_MAX,
            ..self
        }
    }

    /// Returns the next frame, or `None` at a clean end of stream. Cancel-safe.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = take_frame(&mut self.buffer, self.max_frame_bytes)? {
                return Ok(Some(frame));
            }
            if self.receive().await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
        }
    }

    /// Reads from the socket into `self.buffer`, decrypting if needed. Returns the number of bytes
    /// appended, which is 0 only at the end of the stream.
    async fn receive(&mut self) -> io::Result<usize> {
        let Self {
            read_half,
            decryptor,
            buffer,
            ..
        } = self;
        let Some(decryptor) = decryptor else {
            buffer.reserve(READ_BUFFER_BYTES);
            return read_half.read_buf(buffer).await;
        };
        loop {
            let append_plaintext = |plaintext: &[u8]| {
                buffer.extend_from_slice(plaintext);
                plaintext.len()
            };
            match decryptor.read_with(|records| read_half.try_read(records), append_plaintext) {
                Ok(appended_len) => return Ok(appended_len),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    read_half.readable().await?;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Takes the next frame from `buffer` if it is complete. Fails if the frame is larger than
/// `max_frame_bytes`, or shorter than its header.
pub fn take_frame(buffer: &mut BytesMut, max_frame_bytes: usize) -> io::Result<Option<Frame>> {
    let Some((length_field, _)) = buffer.split_first_chunk::<LENGTH_BYTES>() else {
        return Ok(None);
    };
    let frame_len = u32::from_le_bytes(*length_field) as usize;
    if frame_len < HEADER_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "received a metadata message that is shorter than the frame header",
        ));
    }
    if frame_len > max_frame_bytes {
        return Err(frame_too_large_error());
    }
    if buffer.len() < LENGTH_BYTES + frame_len {
        buffer.reserve(LENGTH_BYTES + frame_len - buffer.len());
        return Ok(None);
    }
    let mut frame_bytes = buffer.split_to(LENGTH_BYTES + frame_len).freeze();
    frame_bytes.advance(LENGTH_BYTES);
    let request_id = frame_bytes.get_u64_le();
    let kind_byte = frame_bytes.get_u8();
    let group_id = frame_bytes.get_u16_le();
    let kind = FrameKind::from_byte(kind_byte).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "received a metadata message of an unknown kind",
        )
    })?;
    Ok(Some(Frame {
        request_id,
        kind,
        group_id,
        body: frame_bytes,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn missing_fields_default_and_unknown_fields_are_ignored() {
        let mut out = Vec::new();
        Frame::write(
            &mut out,
            1,
            FrameKind::Success,
            0,
            &(7u8, "name", vec![3u64]),
        )
        .unwrap();
        let frame = take_frame(&mut BytesMut::from(&out[..]), MESSAGE_BYTES_MAX)
            .unwrap()
            .unwrap();
        assert_eq!(frame.decode::<(u8, String)>(), None);
        assert_eq!(frame.decode_extensible(), Some((7u8, "name".to_owned())));
        let extended_value = (
            7u8,
            "name".to_owned(),
            vec![3u64],
            0u64,
            None::<u32>,
            Vec::<u8>::new(),
        );
        assert_eq!(frame.decode_extensible(), Some(extended_value));
    }

    proptest! {
        #[test]
        fn frame_parses_when_split_at_any_offset(id: u64, group: u16, body in proptest::collection::vec(any::<u8>(), 0..200), split_offset in 0usize..230) {
            let mut bytes = Vec::new();
            Frame::write_with(&mut bytes, id, FrameKind::Commit, group, |out| { out.extend_from_slice(&body); Ok(()) }).unwrap();
            let split_offset = split_offset.min(bytes.len());
            let mut buffer = BytesMut::from(&bytes[..split_offset]);
            if split_offset < bytes.len() {
                prop_assert!(take_frame(&mut buffer, MESSAGE_BYTES_MAX).unwrap().is_none());
            }
            buffer.extend_from_slice(&bytes[split_offset..]);
            let frame = take_frame(&mut buffer, MESSAGE_BYTES_MAX).unwrap().unwrap();
            prop_assert_eq!((frame.request_id, frame.kind, frame.group_id, frame.body.as_ref()), (id, FrameKind::Commit, group, &body[..]));
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn parser_never_panics_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = take_frame(&mut BytesMut::from(&bytes[..]), MESSAGE_BYTES_MAX);
        }
    }

    #[test]
    fn short_and_oversized_frames_are_rejected_with_different_messages() {
        let [short_error, oversized_error] =
            [HEADER_BYTES - 1, MESSAGE_BYTES_MAX + 1].map(|frame_len| {
                let length_field = (frame_len as u32).to_le_bytes();
                take_frame(&mut BytesMut::from(&length_field[..]), MESSAGE_BYTES_MAX).unwrap_err()
            });
        assert_eq!(short_error.kind(), io::ErrorKind::InvalidData);
        assert_eq!(oversized_error.kind(), io::ErrorKind::InvalidData);
        assert_ne!(short_error.to_string(), oversized_error.to_string());
    }

    #[test]
    fn oversized_message_is_not_written() {
        let mut out = vec![7];
        let body = vec![0; MESSAGE_BYTES_MAX];
        assert!(
            Frame::write_with(&mut out, 1, FrameKind::Commit, 0, |out| {
                out.extend_from_slice(&body);
                Ok(())
            })
            .is_err()
        );
        assert_eq!(out, [7]);
    }
}
