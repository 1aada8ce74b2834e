//! Wire format of RDMA SENDs, and of the greeting that two ends exchange through the connection
//! manager. This module does no I/O. Integers are little-endian.
//!
//! A SEND starts with an 8-byte header, which is followed by the payload:
//!
//! - Byte 0: kind.
//! - Byte 1: flags (bit 0: last fragment).
//! - Bytes 2..4: returned credits.
//! - Bytes 4..8: error code.
//!
//! A greeting is 12 bytes:
//!
//! - Bytes 0..4: the magic string "10-4".
//! - Byte 4: version.
//! - Byte 5: length of the greeting.
//! - Bytes 6..8: initial credits.
//! - Bytes 8..12: zero.
//!
//! A message longer than `FRAGMENT_BYTES_MAX` is sent as consecutive fragments.
//!
//! Each fragment consumes one of the peer's posted receives, and so needs one flow-control credit.
//! The same holds for each WRITE with immediate data. No credit is needed to return credits or to
//! send the connection's final message (`Bye`), because the peer posts extra receives for those.

use crate::OperationError;

pub(crate) const HEADER_BYTES: usize = 8;
/// Maximum payload of one fragment.
pub(crate) const FRAGMENT_BYTES_MAX: usize = 4096;
/// Size of one message slot. A slot is the buffer for one receive, or for one SEND that is too long
/// to send inline.
pub(crate) const SLOT_BYTES: usize = HEADER_BYTES + FRAGMENT_BYTES_MAX;
pub(crate) const GREETING_BYTES: usize = 12;

const GREETING_MAGIC: [u8; 4] = *b"10-4";
const GREETING_VERSION: u8 = 1;
/// Set in the error code of a `Bye` if the failed operation was posted by the `Bye`'s recipient.
const RECIPIENT_OPERATION_FLAG: u32 = 0x100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    /// Number of receives that the sender has reposted since it last returned credits.
    pub(crate) returned_credits: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The payload is a fragment of a message.
    Fragment {
        is_last: bool,
    },
    Credits,
    /// The connection's final SEND.
    Bye(Bye),
}

/// The content of a connection's final message: the reason for closing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bye {
    /// Orderly shutdown.
    Closed,
    /// An operation of the `Bye`'s sender failed in a way that the device cannot detect. For
    /// example, it timed out while waiting for a credit.
    SenderOperationFailed(OperationError),
    /// The `Bye`'s sender rejected an operation that the recipient posted.
    RecipientOperationRejected(OperationError),
}

impl Header {
    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let (kind_byte, flags, error_code) = match self.kind {
            Kind::Fragment { is_last } => (1, u8::from(is_last), 0),
            Kind::Credits => (2, 0, 0),
            Kind::Bye(Bye::Closed) => (3, 0, 0),
            Kind::Bye(Bye::SenderOperationFailed(error)) => (3, 0, error.code()),
            Kind::Bye(Bye::RecipientOperationRejected(error)) => {
                (3, 0, RECIPIENT_OPERATION_FLAG | error.code())
            }
        };
        let mut bytes = [0; HEADER_BYTES];
        bytes[..2].copy_from_slice(&[kind_byte, flags]);
        bytes[2..4].copy_from_slice(&self.returned_credits.to_le_bytes());
        bytes[4..].copy_from_slice(&error_code.to_le_bytes());
        bytes
    }

    /// Returns the header and the payload, or `None` for any input that `encode` cannot produce.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (header_bytes, payload) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let [kind_byte, flags, credits_low, credits_high, ..] = *header_bytes;
        let error_code = u32::from_le_bytes(*header_bytes.last_chunk()?);
        let kind = match (kind_byte, error_code) {
            (1, _) => Kind::Fragment {
                is_last: flags == 1,
            },
            (2, _) => Kind::Credits,
            (3, 0) => Kind::Bye(Bye::Closed),
            (3, error_code) if error_code & RECIPIENT_OPERATION_FLAG == 0 => Kind::Bye(
                Bye::SenderOperationFailed(OperationError::from_wire_code(error_code)),
            ),
            (3, error_code) => Kind::Bye(Bye::RecipientOperationRejected(
                OperationError::from_wire_code(error_code & !RECIPIENT_OPERATION_FLAG),
            )),
            _ => return None,
        };
        let header = Self {
            kind,
            returned_credits: u16::from_le_bytes([credits_low, credits_high]),
        };
        let is_payload_valid = matches!(kind, Kind::Fragment { .. }) || payload.is_empty();
        (header.encode() == *header_bytes && is_payload_valid).then_some((header, payload))
    }
}

/// The first message from each end. It travels as private data in the connection manager's request
/// or reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Greeting {
    /// The number of receives that the peer may consume before it gets any credits back.
    pub(crate) initial_credits: u16,
}

impl Greeting {
    pub(crate) fn encode(self) -> [u8; GREETING_BYTES] {
        let mut bytes = [0; GREETING_BYTES];
        bytes[..4].copy_from_slice(&GREETING_MAGIC);
        bytes[4..6].copy_from_slice(&[GREETING_VERSION, GREETING_BYTES as u8]);
        bytes[6..8].copy_from_slice(&self.initial_credits.to_le_bytes());
        bytes
    }

    /// Decodes a greeting, ignoring the zero padding that the connection manager appends. Returns
    /// `None` if the greeting is malformed or has another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let greeting_bytes = bytes.first_chunk::<GREETING_BYTES>()?;
        let initial_credits = u16::from_le_bytes(*greeting_bytes.get(6..)?.first_chunk()?);
        let greeting = Self { initial_credits };
        (greeting.encode() == *greeting_bytes && initial_credits > 0).then_some(greeting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_error() -> impl Strategy<Value = OperationError> {
        prop_oneof![
            Just(OperationError::RemoteAccess),
            Just(OperationError::ReceiverNotReady),
            Just(OperationError::RemoteOperation),
            Just(OperationError::MessageTooLong),
        ]
    }

    fn any_kind() -> impl Strategy<Value = Kind> {
        prop_oneof![
            any::<bool>().prop_map(|last| Kind::Fragment { is_last: last }),
            Just(Kind::Credits),
            Just(Kind::Bye(Bye::Closed)),
            any_error().prop_map(|error| Kind::Bye(Bye::SenderOperationFailed(error))),
            any_error().prop_map(|error| Kind::Bye(Bye::RecipientOperationRejected(error))),
        ]
    }

    proptest! {
        #[test]
        fn header_round_trips(kind in any_kind(), credits in any::<u16>()) {
            let header = Header { kind, returned_credits: credits };
            let bytes = header.encode();
            prop_assert_eq!(Header::decode(&bytes), Some((header, &[][..])));
        }

        #[test]
        fn arbitrary_bytes_round_trip_or_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..24), kind in 0u8..5) {
            let mut bytes = bytes;
            if let Some(kind_byte) = bytes.first_mut() {
                *kind_byte = kind;
            }
            if let Some((header, payload)) = Header::decode(&bytes) {
                prop_assert_eq!([&header.encode()[..], payload].concat(), bytes);
            }
        }

        #[test]
        fn greeting_ignores_padding_and_rejects_other_versions(receives in 1u16.., padding in 0usize..196) {
            let mut bytes = Greeting { initial_credits: receives }.encode().to_vec();
            bytes.resize(bytes.len() + padding, 0);
            prop_assert_eq!(Greeting::decode(&bytes), Some(Greeting { initial_credits: receives }));
            bytes[4] = 2;
            prop_assert_eq!(Greeting::decode(&bytes), None);
            prop_assert_eq!(Greeting::decode(&bytes[..GREETING_BYTES - 1]), None);
        }
    }
}
