//! Payload encryption for connections with direct memory access (`shm` and `verbs`). It is used
//! only if the application enables it with `DomainConfig::allows_payload_encryption`.
//!
//! A WRITE places data in a *grant*, a memory range that the receiver has permitted the sender to
//! access. The sender encrypts the data in its own memory before the WRITE. The receiver decrypts
//! it after revoking the grant. The granted memory has no space for the authentication tag, so a
//! message after the WRITE carries the tag in a [`WriteNotice`].
//!
//! Every message starts with a kind byte, which determines what follows:
//!
//! - 0: an application message.
//! - 1: a write notice, then an application message.
//! - 2: a write notice, then 4 bytes of immediate data.
//! - 3: only a write notice.
//!
//! A write notice consists of the WRITE's remote key (8 bytes), address (8), length (4) and tag
//! (16).
//!
//! The whole message is encrypted and followed by its own tag (16 bytes). Messages and WRITEs use
//! separate [`RecordKeys`], and therefore separate nonce sequences.
//!
//! Data is encrypted and decrypted in place, which imposes three restrictions:
//!
//! - The source buffer of a WRITE must be exclusively owned.
//! - No byte of a grant may be written twice.
//! - Read grants are not supported.

use super::keys::{RecordKeys, SharedSecret};
use aws_lc_rs::aead::{Aad, LessSafeKey, Nonce};
use aws_lc_rs::error::Unspecified;
use parking_lot::Mutex;
use std::sync::Arc;

const TAG_BYTES: usize = 16;
const WRITE_NOTICE_BYTES: usize = 36;
/// Maximum number of bytes that encryption adds to a message.
pub(crate) const OVERHEAD_BYTES: usize = 1 + WRITE_NOTICE_BYTES + 4 + TAG_BYTES;

/// Tells the receiver where an encrypted WRITE put its data, and carries the data's authentication
/// tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WriteNotice {
    pub(crate) key: u64,
    pub(crate) address: u64,
    pub(crate) bytes: u32,
    tag: [u8; TAG_BYTES],
}

impl WriteNotice {
    fn encode(&self) -> [u8; WRITE_NOTICE_BYTES] {
        let mut bytes = [0; WRITE_NOTICE_BYTES];
        bytes[..8].copy_from_slice(&self.key.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.address.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.bytes.to_le_bytes());
        bytes[20..].copy_from_slice(&self.tag);
        bytes
    }

    fn decode(bytes: &[u8; WRITE_NOTICE_BYTES]) -> Option<Self> {
        let remote_key = u64::from_le_bytes(*bytes.first_chunk()?);
        let address = u64::from_le_bytes(*bytes.get(8..)?.first_chunk()?);
        let length_bytes = u32::from_le_bytes(*bytes.get(16..)?.first_chunk()?);
        Some(Self {
            key: remote_key,
            address,
            bytes: length_bytes,
            tag: *bytes.last_chunk()?,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MessageBody {
    Message(Vec<u8>),
    Immediate(u32),
    Empty,
}

/// A received WRITE that has not been decrypted yet.
pub(crate) struct EncryptedWrite {
    /// Offset of the written data within the grant.
    pub(crate) offset: usize,
    length_bytes: usize,
    tag: [u8; TAG_BYTES],
    cipher_key: Arc<LessSafeKey>,
    nonce: Nonce,
}

impl EncryptedWrite {
    pub(crate) fn bytes(&self) -> usize {
        self.length_bytes
    }

    /// Decrypts the data in place. If authentication fails, zeroes the data and returns false.
    pub(crate) fn open(self, grant_memory: &mut [u8]) -> bool {
        let Some(data) = grant_memory
            .get_mut(self.offset..)
            .and_then(|rest| rest.get_mut(..self.length_bytes))
        else {
            return false;
        };
        let result =
            self.cipher_key
                .open_in_place_separate_tag(self.nonce, Aad::empty(), &self.tag, data);
        let is_authentic = result.is_ok();
        if !is_authentic {
            data.fill(0);
        }
        is_authentic
    }
}

struct DirectionState {
    message_keys: RecordKeys,
    write_keys: RecordKeys,
    /// Set after an invalid message. All later messages are rejected.
    has_seen_invalid_message: bool,
}

/// The payload encryption state for both directions of a connection.
pub(crate) struct PayloadCipher {
    outgoing: Mutex<DirectionState>,
    incoming: Mutex<DirectionState>,
}

/// Holds the lock on the outgoing keys while a batch of operations is encrypted. Keep the guard
/// until the operations are posted, so that nonces are assigned in posting order.
pub(crate) struct EncryptGuard<'a>(parking_lot::MutexGuard<'a, DirectionState>);

impl PayloadCipher {
    /// Derives the keys for both directions from the connection's shared secret.
    pub(crate) fn derive(secret: &SharedSecret, is_initiator: bool) -> Result<Self, Unspecified> {
        let initiator_keys = (
            secret.derive_keys("initiator to acceptor")?,
            secret.derive_keys("written by the initiator")?,
        );
        let acceptor_keys = (
            secret.derive_keys("acceptor to initiator")?,
            secret.derive_keys("written by the acceptor")?,
        );
        let (outgoing_keys, incoming_keys) = if is_initiator {
            (initiator_keys, acceptor_keys)
        } else {
            (acceptor_keys, initiator_keys)
        };
        Ok(Self::new(outgoing_keys, incoming_keys))
    }

    /// Each argument is a pair of (message keys, WRITE keys) for one direction.
    pub(crate) fn new(
        outgoing_keys: (RecordKeys, RecordKeys),
        incoming_keys: (RecordKeys, RecordKeys),
    ) -> Self {
        let new_direction_state = |(message_keys, write_keys)| {
            Mutex::new(DirectionState {
                message_keys,
                write_keys,
                has_seen_invalid_message: false,
            })
        };
        Self {
            outgoing: new_direction_state(outgoing_keys),
            incoming: new_direction_state(incoming_keys),
        }
    }

    pub(crate) fn lock_for_encryption(&self) -> EncryptGuard<'_> {
        EncryptGuard(self.outgoing.lock())
    }

    /// Decrypts the peer's next message, and returns its body. If the message announces a WRITE,
    /// also returns the `WriteNotice` and the key that decrypts the written data. Returns `None` if
    /// the message is invalid or out of sequence.
    pub(crate) fn open(
        &self,
        message: &[u8],
    ) -> Option<(Option<(WriteNotice, WriteDecryptionKey)>, MessageBody)> {
        let mut incoming = self.incoming.lock();
        if incoming.has_seen_invalid_message {
            return None;
        }
        let result = incoming.decrypt_message(message);
        incoming.has_seen_invalid_message = result.is_none();
        result
    }
}

/// The cipher key and nonce for decrypting one received WRITE. Once the receiver has found the
/// grant that holds the written data, it converts this value into an `EncryptedWrite`.
pub(crate) struct WriteDecryptionKey {
    cipher_key: Arc<LessSafeKey>,
    nonce: Nonce,
}

impl WriteDecryptionKey {
    pub(crate) fn into_encrypted_write(
        self,
        offset: usize,
        notice: &WriteNotice,
    ) -> EncryptedWrite {
        let Self { cipher_key, nonce } = self;
        EncryptedWrite {
            offset,
            length_bytes: notice.bytes as usize,
            tag: notice.tag,
            cipher_key,
            nonce,
        }
    }
}

impl DirectionState {
    fn decrypt_message(
        &mut self,
        message: &[u8],
    ) -> Option<(Option<(WriteNotice, WriteDecryptionKey)>, MessageBody)> {
        let mut message = message.to_vec();
        let (cipher_key, nonce) = self.message_keys.next_key_and_nonce();
        let plaintext = cipher_key
            .open_in_place(nonce, Aad::empty(), &mut message)
            .ok()?;
        let (kind, rest) = plaintext.split_first()?;
        let (announced_write, rest) = match kind {
            0 => (None, rest),
            _ => {
                let (notice_bytes, rest) = rest.split_first_chunk()?;
                let notice = WriteNotice::decode(notice_bytes)?;
                let (cipher_key, nonce) = self.write_keys.next_key_and_nonce();
                (
                    Some((
                        notice,
                        WriteDecryptionKey {
                            cipher_key: cipher_key.clone(),
                            nonce,
                        },
                    )),
                    rest,
                )
            }
        };
        let body = match kind {
            0 | 1 => MessageBody::Message(rest.to_vec()),
            2 => MessageBody::Immediate(u32::from_le_bytes(rest.try_into().ok()?)),
            3 if rest.is_empty() => MessageBody::Empty,
            _ => return None,
        };
        Some((announced_write, body))
    }
}

#[allow(clippy::expect_used)] // AES-GCM's length limit exceeds the size of any grant.
impl EncryptGuard<'_> {
    /// Encrypts the data of a WRITE in place. `remote_key` and `address` identify the WRITE's
    /// destination.
    pub(crate) fn encrypt_write(
        &mut self,
        plaintext: &mut [u8],
        remote_key: u64,
        address: u64,
    ) -> WriteNotice {
        let (cipher_key, nonce) = self.0.write_keys.next_key_and_nonce();
        let computed_tag = cipher_key
            .seal_in_place_separate_tag(nonce, Aad::empty(), plaintext)
            .expect("a write is within AES-GCM's length limit");
        let mut tag = [0; TAG_BYTES];
        tag.copy_from_slice(computed_tag.as_ref());
        WriteNotice {
            key: remote_key,
            address,
            bytes: plaintext.len() as u32,
            tag,
        }
    }

    /// Builds an encrypted message that carries a write notice, a body, or both.
    pub(crate) fn encrypt_message(
        &mut self,
        notice: Option<&WriteNotice>,
        body: &MessageBody,
    ) -> Vec<u8> {
        let (kind, body_bytes) = match (notice, body) {
            (None, MessageBody::Message(message)) => (0, &message[..]),
            (_, MessageBody::Message(message)) => (1, &message[..]),
            (_, MessageBody::Immediate(value)) => (2, &value.to_le_bytes()[..]),
            (_, MessageBody::Empty) => (3, &[][..]),
        };
        let mut message_bytes = Vec::with_capacity(body_bytes.len() + OVERHEAD_BYTES);
        message_bytes.push(kind);
        notice
            .iter()
            .for_each(|notice| message_bytes.extend_from_slice(&notice.encode()));
        message_bytes.extend_from_slice(body_bytes);
        let (cipher_key, nonce) = self.0.message_keys.next_key_and_nonce();
        cipher_key
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut message_bytes)
            .expect("a message is within AES-GCM's length limit");
        message_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
    use proptest::prelude::*;

    fn cipher_pair() -> (PayloadCipher, PayloadCipher) {
        let make_keys = |seed: u8| RecordKeys::new(Prk::new_less_safe(HKDF_SHA256, &[seed; 32]));
        let make_direction_keys = |seed| (make_keys(seed), make_keys(seed + 1));
        (
            PayloadCipher::new(make_direction_keys(1), make_direction_keys(3)),
            PayloadCipher::new(make_direction_keys(3), make_direction_keys(1)),
        )
    }

    #[test]
    fn write_is_decrypted_after_its_tag_arrives() {
        let (sender, receiver) = cipher_pair();
        let mut memory = *b"....a secret....";
        let mut encrypt_guard = sender.lock_for_encryption();
        let sent_notice = encrypt_guard.encrypt_write(&mut memory[4..12], 7, 1004);
        let messages = [
            encrypt_guard
                .encrypt_message(Some(&sent_notice), &MessageBody::Message(b"and".to_vec())),
            encrypt_guard.encrypt_message(None, &MessageBody::Message(Vec::new())),
            encrypt_guard.encrypt_message(Some(&sent_notice), &MessageBody::Immediate(9)),
        ];
        drop(encrypt_guard);
        assert!(
            !memory
                .windows(3)
                .any(|chunk| b"a secret".windows(3).any(|secret| secret == chunk))
        );
        let (announced_write, body) = receiver.open(&messages[0]).unwrap();
        let (notice, write_key) = announced_write.unwrap();
        assert_eq!(
            (notice, body),
            (sent_notice, MessageBody::Message(b"and".to_vec()))
        );
        assert!(write_key.into_encrypted_write(4, &notice).open(&mut memory));
        assert_eq!(&memory, b"....a secret....");
        assert_eq!(
            receiver.open(&messages[1]).unwrap().1,
            MessageBody::Message(Vec::new())
        );
        // This notice announces a second WRITE that never happened, so the memory does not match
        // the tag.
        let (announced_write, body) = receiver.open(&messages[2]).unwrap();
        assert_eq!(body, MessageBody::Immediate(9));
        let (notice, write_key) = announced_write.unwrap();
        assert!(!write_key.into_encrypted_write(4, &notice).open(&mut memory));
        assert_eq!(&memory, b"....\0\0\0\0\0\0\0\0....");
        assert!(
            receiver.open(&messages[1]).is_none(),
            "a replayed message should be rejected"
        );
        let next_message = sender
            .lock_for_encryption()
            .encrypt_message(None, &MessageBody::Message(Vec::new()));
        assert!(
            receiver.open(&next_message).is_none(),
            "all messages after a replay should be rejected"
        );
    }

    proptest! {
        /// A peer that has the keys can encrypt arbitrary bytes. The receiver must either reject
        /// such a message, or parse it as the kind that its first byte specifies.
        #[test]
        fn arbitrary_authenticated_message_is_rejected_or_harmless(mut payload in prop::collection::vec(any::<u8>(), 0..80), kind in 0u8..6) {
            payload.iter_mut().take(1).for_each(|kind_byte| *kind_byte = kind);
            let (sender, receiver) = cipher_pair();
            let plaintext = payload.clone();
            let mut outgoing = sender.outgoing.lock();
            let (cipher, nonce) = outgoing.message_keys.next_key_and_nonce();
            cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut payload).unwrap();
            match receiver.open(&payload) {
                Some((None, MessageBody::Message(message))) => prop_assert_eq!(&message[..], &plaintext[1..]),
                Some((write, _)) => prop_assert!(write.is_some() && (1..4).contains(&kind)),
                None => prop_assert!(plaintext.is_empty() || kind > 0),
            }
        }
    }

    #[test]
    fn message_overhead_is_bounded() {
        let sender = cipher_pair().0;
        let mut encrypt_guard = sender.lock_for_encryption();
        let notice = encrypt_guard.encrypt_write(&mut [1; 10], 1, 1);
        for body in [
            MessageBody::Message(vec![7; 100]),
            MessageBody::Immediate(1),
            MessageBody::Empty,
        ] {
            let body_bytes = if let MessageBody::Message(message) = &body {
                message.len()
            } else {
                0
            };
            assert!(
                encrypt_guard.encrypt_message(Some(&notice), &body).len()
                    <= body_bytes + OVERHEAD_BYTES
            );
        }
    }
}
