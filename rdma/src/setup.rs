//! The messages that set up a connection after the authentication handshake. The initiator sends a
//! request, and the acceptor responds with an accept or a reject. Each message is authenticated
//! with the session key. Messages have a fixed size, so the receiver knows where each starts. It
//! needs that to receive the file descriptors (`SCM_RIGHTS`) sent with the first byte.
//!
//! The layout, by byte offset:
//!
//! ```text
//! 0        kind
//! 1        provider (transport)
//! 2        length of the private data
//! 3..59    private data (chosen by the application)
//! 59       encryption
//! 60..64   zero
//! 64..72   size of the sender's memory pool in bytes (used by `shm`)
//! 72..96   zero
//! 96..128  MAC over the sender's role and bytes 0..96
//! ```
//!
//! In a request, the encryption byte is the initiator's offer ([`EncryptionOffer`]). In an accept,
//! the byte is 2 if the connection is encrypted and 0 if not. In a reject, 3 means that the sender
//! requires encryption. Older releases write zero and ignore the byte.

use crate::config::PRIVATE_DATA_BYTES_MAX;
use crate::wire::{EncryptionOffer, PlainTextRejected};
use crate::{ClusterKey, ConnectError, Provider};

/// Size of an encoded setup message, in bytes.
pub(crate) const SETUP_BYTES: usize = 128;
/// Length of the part of a message that the MAC covers.
pub(crate) const SIGNED_BYTES: usize = 96;
const ENCRYPTION_BYTE_OFFSET: usize = 59;

/// The role of a message's sender. It is included in the MAC, so that a message cannot be reflected
/// back to its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Initiator,
    Acceptor,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SetupKind {
    Request,
    Accept,
    Reject,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SetupMessage {
    pub(crate) kind: SetupKind,
    pub(crate) provider: Provider,
    pub(crate) private_data: Vec<u8>,
    pub(crate) encryption: EncryptionOffer,
    pub(crate) pool_bytes: u64,
}

impl SetupMessage {
    /// Checks the peer's response (`self`) against `local_offer`, this end's encryption offer.
    /// Returns whether the connection is encrypted. Fails if the peer rejected the connection, or
    /// if the peer's encryption choice conflicts with `local_offer`.
    pub(crate) fn check_response(
        &self,
        local_offer: EncryptionOffer,
    ) -> Result<bool, ConnectError> {
        match self.kind {
            SetupKind::Accept => {}
            SetupKind::Reject if self.encryption == EncryptionOffer::Required => {
                return Err(PlainTextRejected.into());
            }
            SetupKind::Reject => return Err(ConnectError::Rejected),
            SetupKind::Request => {
                return Err(ConnectError::Setup(
                    "received a connection request instead of a response",
                ));
            }
        }
        let is_encrypted = local_offer.negotiate(self.encryption)?;
        if is_encrypted != (self.encryption > EncryptionOffer::PlainText) {
            return Err(ConnectError::Setup(
                "the peer's encryption choice does not match this end's offer",
            ));
        }
        Ok(is_encrypted)
    }

    /// Encodes the message and appends its MAC. Returns `None` if the private data is too long.
    pub(crate) fn encode(
        &self,
        session_key: &ClusterKey,
        sender_role: Role,
    ) -> Option<[u8; SETUP_BYTES]> {
        let mut bytes = [0; SETUP_BYTES];
        let private_data_len = self.private_data.len();
        if private_data_len > PRIVATE_DATA_BYTES_MAX {
            return None;
        }
        let kind_code = match self.kind {
            SetupKind::Request => 1,
            SetupKind::Accept => 2,
            SetupKind::Reject => 3,
        };
        let provider_code = match self.provider {
            Provider::Shm => 1,
            Provider::Tcp => 2,
            Provider::Verbs => 3,
        };
        bytes[..3].copy_from_slice(&[kind_code, provider_code, private_data_len as u8]);
        bytes[3..3 + private_data_len].copy_from_slice(&self.private_data);
        bytes[ENCRYPTION_BYTE_OFFSET] = self.encryption.code();
        bytes[64..72].copy_from_slice(&self.pool_bytes.to_le_bytes());
        let mac = mac(session_key, sender_role, bytes.first_chunk()?);
        bytes[SIGNED_BYTES..].copy_from_slice(mac.as_bytes());
        Some(bytes)
    }

    /// Verifies a message's MAC and decodes the message. Returns `None` if the message is
    /// malformed, or was not authenticated with `session_key` and `sender_role`.
    pub(crate) fn decode(
        bytes: &[u8; SETUP_BYTES],
        session_key: &ClusterKey,
        sender_role: Role,
    ) -> Option<Self> {
        let signed_bytes = bytes.first_chunk::<SIGNED_BYTES>()?;
        if mac(session_key, sender_role, signed_bytes)
            != blake3::Hash::from_bytes(*bytes.last_chunk()?)
        {
            return None;
        }
        let [kind_code, provider_code, private_data_len, ..] = *signed_bytes;
        let kind = match kind_code {
            1 => SetupKind::Request,
            2 => SetupKind::Accept,
            3 => SetupKind::Reject,
            _ => return None,
        };
        let provider = match provider_code {
            1 => Provider::Shm,
            2 => Provider::Tcp,
            3 => Provider::Verbs,
            _ => return None,
        };
        let private_data = signed_bytes
            .get(3..59)?
            .get(..usize::from(private_data_len))?
            .to_vec();
        let pool_bytes = u64::from_le_bytes(*signed_bytes.get(64..72)?.first_chunk()?);
        let encryption = EncryptionOffer::from_code(signed_bytes[ENCRYPTION_BYTE_OFFSET]);
        Some(Self {
            kind,
            provider,
            private_data,
            encryption,
            pool_bytes,
        })
    }
}

pub(crate) fn mac(
    session_key: &ClusterKey,
    sender_role: Role,
    signed_bytes: &[u8; SIGNED_BYTES],
) -> blake3::Hash {
    let label: &[u8] = match sender_role {
        Role::Initiator => b"fabric set-up, initiator",
        Role::Acceptor => b"fabric set-up, acceptor",
    };
    blake3::Hasher::new_keyed(session_key.expose_secret())
        .update(label)
        .update(signed_bytes)
        .finalize()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{assert_documented, documented_vector_hex};
    use proptest::prelude::*;
    use tenfour_types::native::Greeting;

    #[test]
    fn setup_matches_documented_vectors() {
        let session_key = ClusterKey::from_hex(&documented_vector_hex("session")).unwrap();
        let encode = |kind, nonce_byte, pool_bytes, role| {
            let private_data = Greeting::new([nonce_byte; 32]).encode().to_vec();
            let encryption = EncryptionOffer::PlainText;
            let setup = SetupMessage {
                kind,
                provider: Provider::Tcp,
                private_data,
                encryption,
                pool_bytes,
            };
            setup.encode(&session_key, role).unwrap()
        };
        assert_documented(&[
            (
                "request",
                &encode(SetupKind::Request, 3, 1 << 20, Role::Initiator),
            ),
            (
                "accept",
                &encode(SetupKind::Accept, 4, 1 << 24, Role::Acceptor),
            ),
        ]);
    }

    proptest! {
        #[test]
        fn setup_round_trips_and_rejects_wrong_role_or_tampering(
            private_data in prop::collection::vec(any::<u8>(), 0..=PRIVATE_DATA_BYTES_MAX),
            pool_bytes in any::<u64>(),
            encryption in (0u8..4).prop_map(EncryptionOffer::from_code),
            flipped_bit in 0usize..SETUP_BYTES * 8,
        ) {
            let key = ClusterKey::from_bytes([3; 32]);
            let setup = SetupMessage { kind: SetupKind::Accept, provider: Provider::Shm, private_data, encryption, pool_bytes };
            let mut bytes = setup.encode(&key, Role::Acceptor).unwrap();
            prop_assert_eq!(SetupMessage::decode(&bytes, &key, Role::Acceptor), Some(setup));
            prop_assert_eq!(SetupMessage::decode(&bytes, &key, Role::Initiator), None);
            bytes[flipped_bit / 8] ^= 1 << (flipped_bit % 8);
            prop_assert_eq!(SetupMessage::decode(&bytes, &key, Role::Acceptor), None);
        }

        /// Even a peer with the session key cannot make the decoder panic.
        #[test]
        fn authenticated_garbage_never_panics(mut body in prop::array::uniform32(any::<u8>()), kind in 0u8..6) {
            let key = ClusterKey::from_bytes([3; 32]);
            body[0] = kind;
            let mut bytes = [0; SETUP_BYTES];
            bytes[..32].copy_from_slice(&body);
            let mac = mac(&key, Role::Initiator, bytes.first_chunk().unwrap());
            bytes[SIGNED_BYTES..].copy_from_slice(mac.as_bytes());
            if let Some(setup) = SetupMessage::decode(&bytes, &key, Role::Initiator) {
                prop_assert!(setup.private_data.len() <= PRIVATE_DATA_BYTES_MAX);
            }
        }
    }
}
