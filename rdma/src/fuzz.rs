//! Fuzz targets for everything that a peer sends over the cluster's RDMA protocol. `cargo test`
//! also runs them on the inputs in `fuzz/corpus`.
//!
//! Each function takes arbitrary bytes, panics if an invariant is violated, and returns whether the
//! input could be decoded.
//!
//! Where a message is protected by a MAC, the target also tries the input with a valid MAC. The
//! decoders must withstand malformed input even from an authenticated peer.

use crate::handshake::{HELLO_BYTES_MAX, accept_session, initiate_session, read_first_message};
use crate::setup::{Role, SETUP_BYTES, SIGNED_BYTES, SetupMessage, mac};
use crate::shm::descriptor::{DESCRIPTOR_BYTES, Descriptor};
use crate::tcp::frame::{Frame, HEADER_BYTES};
use crate::verbs::message;
use crate::{AdvertisedEndpoint, ClusterKey, Endpoint};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Checks that `verbs` message headers and greetings re-encode to the bytes that they were decoded
/// from. A greeting is the payload that each end passes to the RDMA connection manager when
/// connecting.
pub fn message(bytes: &[u8]) -> bool {
    let is_valid_header = message::Header::decode(bytes).is_some_and(|(header, payload)| {
        assert_eq!(
            [&header.encode()[..], payload].concat(),
            bytes,
            "{header:?}"
        );
        true
    });
    let is_valid_greeting = message::Greeting::decode(bytes).is_some_and(|greeting| {
        assert!(bytes.starts_with(&greeting.encode()));
        true
    });
    is_valid_header | is_valid_greeting
}

/// Checks that TCP frame headers re-encode to the bytes that they were decoded from.
pub fn frame(bytes: &[u8]) -> bool {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
        return false;
    };
    let Some(frame) = Frame::decode(header) else {
        return false;
    };
    assert_eq!(frame.encode(), *header, "{frame:?}");
    true
}

/// Checks that descriptors re-encode to the bytes that they were decoded from. A descriptor encodes
/// one operation in the ring buffer of the shared-memory transport.
///
/// Also checks that the descriptor's size in the ring is a multiple of 8 bytes, and too small to
/// overflow a ring position.
pub fn descriptor(bytes: &[u8]) -> bool {
    let Some(encoded) = bytes.first_chunk::<DESCRIPTOR_BYTES>() else {
        return false;
    };
    let Some(descriptor) = Descriptor::decode(encoded) else {
        return false;
    };
    assert_eq!(descriptor.encode(), *encoded, "{descriptor:?}");
    let ring_bytes = descriptor.ring_bytes();
    assert!(
        ring_bytes >= DESCRIPTOR_BYTES as u64
            && ring_bytes.is_multiple_of(8)
            && ring_bytes <= (1 << 32) + 48
    );
    true
}

/// Checks that the connection setup messages, which follow the handshake, survive decoding and
/// re-encoding. Tries the input both as given and with a valid MAC.
pub fn setup(bytes: &[u8]) -> bool {
    let Some(signed_bytes) = bytes.first_chunk::<SIGNED_BYTES>() else {
        return false;
    };
    let key = ClusterKey::from_bytes([3; 32]);
    let is_raw_input_valid = bytes
        .first_chunk::<SETUP_BYTES>()
        .is_some_and(|message_bytes| check_setup_round_trip(message_bytes, &key));
    let mut message_with_valid_mac = [0; SETUP_BYTES];
    let valid_mac = mac(&key, Role::Initiator, signed_bytes);
    message_with_valid_mac
        .iter_mut()
        .zip(signed_bytes.iter().chain(valid_mac.as_bytes()))
        .for_each(|(output_byte, byte)| *output_byte = *byte);
    check_setup_round_trip(&message_with_valid_mac, &key) | is_raw_input_valid
}

fn check_setup_round_trip(bytes: &[u8; SETUP_BYTES], key: &ClusterKey) -> bool {
    let results_by_role = [Role::Initiator, Role::Acceptor]
        .map(|role| (role, SetupMessage::decode(bytes, key, role)));
    assert!(
        results_by_role
            .iter()
            .filter(|(_, setup)| setup.is_some())
            .count()
            <= 1,
        "a setup message must not decode for both roles"
    );
    results_by_role.into_iter().any(|(role, setup)| {
        let Some(setup) = setup else { return false };
        let round_tripped_setup = setup
            .encode(key, role)
            .and_then(|bytes| SetupMessage::decode(&bytes, key, role));
        assert_eq!(round_tripped_setup.as_ref(), Some(&setup));
        true
    })
}

/// Checks the parser of the handshake's first message. Also checks that a peer without the cluster
/// key is never authenticated.
pub fn opening(bytes: &[u8]) -> bool {
    let key = ClusterKey::from_bytes([3; 32]);
    let mut unread_input = bytes;
    let is_valid_first_message =
        poll_once(read_first_message(&mut unread_input)).is_some_and(|result| match result {
            Ok((first_message, hello_payload)) => {
                assert!(
                    hello_payload.len() <= HELLO_BYTES_MAX
                        && first_message.ends_with(&hello_payload)
                );
                assert_eq!(
                    [&first_message, unread_input].concat(),
                    bytes,
                    "the parser must consume exactly the bytes of the handshake's first message"
                );
                true
            }
            Err(_) => false,
        });
    // The peer must prove that it has the key by responding to a random nonce, so no fixed input
    // can authenticate.
    let mut stream = tokio::io::join(bytes, tokio::io::sink());
    assert!(
        poll_once(accept_session(&mut stream, &key, b"ours"))
            .is_some_and(|session| session.is_err())
    );
    let mut stream = tokio::io::join(bytes, tokio::io::sink());
    assert!(
        poll_once(initiate_session(&mut stream, &key, b"ours"))
            .is_some_and(|session| session.is_err())
    );
    is_valid_first_message
}

/// Polls a future once, and returns its output if it is ready.
fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Checks that endpoint strings, as stored in the cluster map, round-trip through parsing and
/// formatting.
pub fn endpoint(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let is_valid_endpoint = text.parse::<Endpoint>().is_ok_and(|endpoint| {
        assert_eq!(endpoint.to_string().parse().as_ref(), Ok(&endpoint));
        true
    });
    let is_valid_advertised_endpoint = text.parse::<AdvertisedEndpoint>().is_ok_and(|advertised| {
        assert_eq!(advertised.to_string().parse().as_ref(), Ok(&advertised));
        true
    });
    is_valid_endpoint | is_valid_advertised_endpoint
}

#[cfg(test)]
#[path = "../../fuzz/replay.rs"]
mod replay;

#[cfg(test)]
mod tests {
    use super::replay::replay;
    use super::*;
    use crate::Provider;
    use crate::setup::SetupKind;
    use crate::wire::EncryptionOffer;

    #[test]
    fn frames_are_canonical() {
        let sequence = 300;
        let key = u64::MAX;
        let address = 1 << 40;
        let bytes = 1 << 20;
        let frames = [
            (
                "write",
                Frame::Write {
                    sequence,
                    key,
                    address,
                    bytes,
                    immediate: None,
                },
            ),
            (
                "write-with-immediate",
                Frame::Write {
                    sequence,
                    key,
                    address,
                    bytes,
                    immediate: Some(7),
                },
            ),
            (
                "read",
                Frame::Read {
                    sequence,
                    key,
                    address,
                    bytes,
                },
            ),
            ("send", Frame::Send { sequence, bytes }),
            ("ack", Frame::Ack { sequence }),
            ("read-data", Frame::ReadData { sequence, bytes }),
            ("refuse", Frame::Reject { sequence, code: 13 }),
            ("bye", Frame::Bye),
        ];
        replay(
            "rdma_frame",
            frame,
            &frames.map(|(name, frame)| (name, frame.encode().to_vec())),
        );
    }

    #[test]
    fn verbs_messages_are_canonical() {
        use super::message::{Bye, Greeting, Header, Kind};
        let encode_message = |kind, payload: &[u8]| {
            [
                &Header {
                    kind,
                    returned_credits: 300,
                }
                .encode()[..],
                payload,
            ]
            .concat()
        };
        let sender_error = crate::OperationError::RemoteAccess;
        let receiver_error = crate::OperationError::ReceiverNotReady;
        let seeds = [
            (
                "fragment",
                encode_message(Kind::Fragment { is_last: false }, b"part"),
            ),
            (
                "last-fragment",
                encode_message(Kind::Fragment { is_last: true }, b""),
            ),
            ("credits", encode_message(Kind::Credits, b"")),
            ("closed", encode_message(Kind::Bye(Bye::Closed), b"")),
            (
                "mine",
                encode_message(Kind::Bye(Bye::SenderOperationFailed(sender_error)), b""),
            ),
            (
                "yours",
                encode_message(
                    Kind::Bye(Bye::RecipientOperationRejected(receiver_error)),
                    b"",
                ),
            ),
            (
                "greeting",
                [
                    &Greeting {
                        initial_credits: 64,
                    }
                    .encode()[..],
                    &[0; 44],
                ]
                .concat(),
            ),
        ];
        replay("rdma_message", message, &seeds);
    }

    #[test]
    fn descriptors_are_canonical() {
        let key = u64::MAX;
        let address = 1 << 40;
        let bytes = 1 << 20;
        let offset = 4096;
        let descriptors = [
            (
                "write",
                Descriptor::Write {
                    key,
                    address,
                    bytes,
                    offset,
                    immediate: None,
                },
            ),
            (
                "write-with-immediate",
                Descriptor::Write {
                    key,
                    address,
                    bytes,
                    offset,
                    immediate: Some(7),
                },
            ),
            (
                "read",
                Descriptor::Read {
                    key,
                    address,
                    bytes,
                },
            ),
            ("send", Descriptor::Send { bytes: 100 }),
            ("longest-send", Descriptor::Send { bytes: u32::MAX }),
        ];
        replay(
            "rdma_descriptor",
            descriptor,
            &descriptors.map(|(name, seed_descriptor)| (name, seed_descriptor.encode().to_vec())),
        );
    }

    #[test]
    fn setup_messages_round_trip() {
        let encode_setup = |kind, provider, private_data: &[u8], role| {
            let private_data = private_data.to_vec();
            let encryption = EncryptionOffer::PlainText;
            let setup = SetupMessage {
                kind,
                provider,
                private_data,
                encryption,
                pool_bytes: 1 << 30,
            };
            setup
                .encode(&ClusterKey::from_bytes([3; 32]), role)
                .unwrap()
                .to_vec()
        };
        let seeds = [
            (
                "request",
                encode_setup(SetupKind::Request, Provider::Shm, b"hello", Role::Initiator),
            ),
            (
                "accept",
                encode_setup(SetupKind::Accept, Provider::Tcp, &[7; 56], Role::Acceptor),
            ),
            (
                "request-over-a-device",
                encode_setup(
                    SetupKind::Request,
                    Provider::Verbs,
                    b"hello",
                    Role::Initiator,
                ),
            ),
            (
                "reject",
                encode_setup(SetupKind::Reject, Provider::Tcp, b"", Role::Acceptor),
            ),
        ];
        replay("rdma_setup", setup, &seeds);
    }

    #[test]
    fn first_messages_parse_but_never_authenticate() {
        // Builds the handshake's first message, with a fixed nonce.
        let encode_first_message = |hello_payload: &[u8], trailing_bytes: &[u8]| {
            let hello_length = u16::try_from(hello_payload.len()).unwrap().to_le_bytes();
            [
                b"10-4 v1\n",
                &[9; 32][..],
                &hello_length,
                hello_payload,
                trailing_bytes,
            ]
            .concat()
        };
        let seeds = [
            ("no-hello", encode_first_message(b"", b"")),
            ("hello-and-proof", encode_first_message(b"hello", &[5; 32])),
            (
                "longest",
                encode_first_message(&[7; HELLO_BYTES_MAX], &[5; 64]),
            ),
        ];
        replay("rdma_opening", opening, &seeds);
    }

    #[test]
    fn endpoints_round_trip() {
        let named_endpoints = [
            ("shm", "shm:/run/tenfour/fabric.sock"),
            ("tcp", "tcp:127.0.0.1:7001"),
            ("tcp6", "tcp:[fe80::1%2]:7001"),
            ("verbs", "verbs:10.0.0.4:9201"),
            (
                "shm-on-a-host",
                "shm@41d6a3c8b2f0917e:/run/tenfour/node.sock",
            ),
        ];
        let seeds = named_endpoints.map(|(name, text)| (name, text.as_bytes().to_vec()));
        replay("rdma_endpoint", endpoint, &seeds);
    }
}
