//! Frame headers of the `tcp` transport. A header is followed by the frame's payload, if it has
//! one. Requests are numbered from 1 in each direction. A response carries the sequence number of
//! its request.
//!
//! A header is 40 bytes, little-endian. The layout, by byte offset:
//!
//! ```text
//! 0       kind
//! 1       flags (bit 0: has immediate data)
//! 2..4    zero
//! 4..8    length of the payload, or of the range to read
//! 8..16   sequence number
//! 16..24  remote key (rkey)
//! 24..32  address
//! 32..36  immediate data or error code
//! 36..40  zero
//! ```

/// Size of an encoded header.
pub(crate) const HEADER_BYTES: usize = 40;

/// A decoded frame header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Frame {
    /// Request (RDMA WRITE), followed by `bytes` bytes of payload. The receiver writes the payload
    /// at `address`, provided that the remote key `key` grants that access.
    Write {
        sequence: u64,
        key: u64,
        address: u64,
        bytes: u32,
        immediate: Option<u32>,
    },
    /// Request (RDMA READ). The receiver responds with `bytes` bytes from `address`, provided that
    /// the remote key `key` grants that access.
    Read {
        sequence: u64,
        key: u64,
        address: u64,
        bytes: u32,
    },
    /// Request (SEND), followed by a message of `bytes` bytes.
    Send { sequence: u64, bytes: u32 },
    /// Response: all requests with sequence numbers up to and including `sequence` were executed.
    Ack { sequence: u64 },
    /// Response to a READ, followed by its data. It also acknowledges all earlier requests.
    ReadData { sequence: u64, bytes: u32 },
    /// Response: request `sequence` failed, and all earlier ones were executed. No frame follows
    /// this one.
    Reject { sequence: u64, code: u32 },
    /// Closes the connection cleanly. No frame follows this one.
    Bye,
}

impl Frame {
    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let (kind_code, flags, bytes, sequence, key, address, immediate_or_error_code) = match self
        {
            Self::Write {
                sequence,
                key,
                address,
                bytes,
                immediate,
            } => (
                1,
                u8::from(immediate.is_some()),
                bytes,
                sequence,
                key,
                address,
                immediate.unwrap_or(0),
            ),
            Self::Read {
                sequence,
                key,
                address,
                bytes,
            } => (2, 0, bytes, sequence, key, address, 0),
            Self::Send { sequence, bytes } => (3, 0, bytes, sequence, 0, 0, 0),
            Self::Ack { sequence } => (4, 0, 0, sequence, 0, 0, 0),
            Self::ReadData { sequence, bytes } => (5, 0, bytes, sequence, 0, 0, 0),
            Self::Reject {
                sequence,
                code: error_code,
            } => (6, 0, 0, sequence, 0, 0, error_code),
            Self::Bye => (7, 0, 0, 0, 0, 0, 0),
        };
        let mut header = [0; HEADER_BYTES];
        header[0] = kind_code;
        header[1] = flags;
        header[4..8].copy_from_slice(&bytes.to_le_bytes());
        header[8..16].copy_from_slice(&sequence.to_le_bytes());
        header[16..24].copy_from_slice(&key.to_le_bytes());
        header[24..32].copy_from_slice(&address.to_le_bytes());
        header[32..36].copy_from_slice(&immediate_or_error_code.to_le_bytes());
        header
    }

    /// Decodes a header. Returns `None` unless the input is exactly what `encode` would produce.
    pub(crate) fn decode(header: &[u8; HEADER_BYTES]) -> Option<Self> {
        let [kind_code, flags, ..] = *header;
        let bytes = u32::from_le_bytes(*header.get(4..)?.first_chunk()?);
        let sequence = u64::from_le_bytes(*header.get(8..)?.first_chunk()?);
        let key = u64::from_le_bytes(*header.get(16..)?.first_chunk()?);
        let address = u64::from_le_bytes(*header.get(24..)?.first_chunk()?);
        let immediate_or_error_code = u32::from_le_bytes(*header.get(32..)?.first_chunk()?);
        let frame = match kind_code {
            1 => Self::Write {
                sequence,
                key,
                address,
                bytes,
                immediate: (flags == 1).then_some(immediate_or_error_code),
            },
            2 => Self::Read {
                sequence,
                key,
                address,
                bytes,
            },
            3 => Self::Send { sequence, bytes },
            4 => Self::Ack { sequence },
            5 => Self::ReadData { sequence, bytes },
            6 => Self::Reject {
                sequence,
                code: immediate_or_error_code,
            },
            7 => Self::Bye,
            _ => return None,
        };
        // Require the canonical encoding: unused fields are zero, and no unknown flags are set.
        (frame.encode() == *header).then_some(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{assert_documented, documented_vector_hex};
    use proptest::prelude::*;

    #[test]
    fn headers_match_documented_vectors() {
        let test_vector_len = |name| documented_vector_hex(name).len() as u32 / 2;
        let login_frame = Frame::Send {
            sequence: 1,
            bytes: test_vector_len("Login"),
        };
        let key = 0x0123_4567_89ab_cdef;
        let address = (1 << 32) + 65_536;
        let write_frame = Frame::Write {
            sequence: 2,
            key,
            address,
            bytes: test_vector_len("bytes of the slot"),
            immediate: Some(1),
        };
        assert_documented(&[
            ("head before Login", &login_frame.encode()),
            ("head before the slot", &write_frame.encode()),
        ]);
    }

    fn arbitrary_frame() -> impl Strategy<Value = Frame> {
        let any_u64 = any::<u64>;
        let any_u32 = any::<u32>;
        prop_oneof![
            (
                any_u64(),
                any_u64(),
                any_u64(),
                any_u32(),
                any::<Option<u32>>()
            )
                .prop_map(|(sequence, key, address, bytes, immediate)| Frame::Write {
                    sequence,
                    key,
                    address,
                    bytes,
                    immediate
                }),
            (any_u64(), any_u64(), any_u64(), any_u32()).prop_map(
                |(sequence, key, address, bytes)| Frame::Read {
                    sequence,
                    key,
                    address,
                    bytes
                }
            ),
            (any_u64(), any_u32()).prop_map(|(sequence, bytes)| Frame::Send { sequence, bytes }),
            any_u64().prop_map(|sequence| Frame::Ack { sequence }),
            (any_u64(), any_u32())
                .prop_map(|(sequence, bytes)| Frame::ReadData { sequence, bytes }),
            (any_u64(), any_u32()).prop_map(|(sequence, code)| Frame::Reject { sequence, code }),
            Just(Frame::Bye),
        ]
    }

    proptest! {
        #[test]
        fn frames_round_trip(frame in arbitrary_frame()) {
            prop_assert_eq!(Frame::decode(&frame.encode()), Some(frame));
        }

        #[test]
        fn arbitrary_bytes_decode_canonically_or_are_rejected(kind in 0u8..9, flags in 0u8..3, rest in prop::array::uniform32(any::<u8>())) {
            let mut header = [0; HEADER_BYTES];
            header[0] = kind;
            header[1] = flags;
            header[4..36].copy_from_slice(&rest);
            if let Some(frame) = Frame::decode(&header) {
                prop_assert_eq!(frame.encode(), header);
            }
        }
    }
}
