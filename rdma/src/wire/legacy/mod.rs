//! **Legacy: only for peers that run release be64bb09** (a git commit id), which encrypts
//! connections without TLS. Remove this module when that release is no longer supported.
//!
//! Key agreement with forward secrecy: the shared keys cannot be derived from any stored secret.
//! Each end's handshake nonce is also its ephemeral X25519 public key.
//!
//! ```text
//! secret           = HKDF-SHA256, extract: salt = session key of the handshake, input = X25519 of both nonces
//! initiator secret = expand(secret, "initiator to acceptor")     32 bytes, for data that the initiator sends
//! acceptor secret  = expand(secret, "acceptor to initiator")
//! binding          = expand(secret, "binding")                   channel binding for logins over this connection
//! over shm, verbs  = expand(secret, "written by the initiator"), expand(secret, "written by the acceptor") in addition to the initiator and acceptor secrets
//! ```
//!
//! The session key is derived from the cluster key and both nonces, so a peer without the cluster
//! key cannot derive `secret`.

pub(crate) mod record;

use super::keys::SharedSecret;
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use record::{Opener, Sealer};
use zeroize::Zeroizing;

pub(crate) const PUBLIC_KEY_BYTES: usize = 32;

/// One end's X25519 key pair for a single connection.
pub(crate) struct EphemeralKeyPair {
    private_key: PrivateKey,
    pub(crate) public_key: [u8; PUBLIC_KEY_BYTES],
}

impl EphemeralKeyPair {
    /// Generates a key pair with the kernel's random number generator. After a fork, a user-space
    /// generator would produce the same keys in the parent and the child.
    pub(crate) fn generate() -> Result<Self, Unspecified> {
        // AWS-LC's generator is also slow to seed, which would delay even connections that end up
        // unencrypted.
        let mut seed = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *seed).map_err(|_| Unspecified)?;
        let private_key = PrivateKey::from_private_key(&X25519, &*seed)?;
        let public_key = private_key
            .compute_public_key()?
            .as_ref()
            .try_into()
            .map_err(|_| Unspecified)?;
        Ok(Self {
            private_key,
            public_key,
        })
    }

    /// Derives the shared secret. Fails if the peer's public key is a low-order point, which would
    /// make the secret independent of our key.
    pub(crate) fn derive_shared_secret(
        self,
        peer_public_key: &[u8; PUBLIC_KEY_BYTES],
        session_key: &[u8; 32],
    ) -> Result<SharedSecret, Unspecified> {
        agree(
            &self.private_key,
            UnparsedPublicKey::new(&X25519, peer_public_key),
            Unspecified,
            |x25519_secret| {
                Ok(SharedSecret(
                    Salt::new(HKDF_SHA256, session_key).extract(x25519_secret),
                ))
            },
        )
    }
}

/// Returns this end's encryptor for outgoing records and its decryptor for incoming records.
pub(crate) fn derive_record_ciphers(
    secret: &SharedSecret,
    is_initiator: bool,
) -> Result<(Sealer, Opener), Unspecified> {
    let initiator_keys = secret.derive_keys("initiator to acceptor")?;
    let acceptor_keys = secret.derive_keys("acceptor to initiator")?;
    let (send_keys, receive_keys) = if is_initiator {
        (initiator_keys, acceptor_keys)
    } else {
        (acceptor_keys, initiator_keys)
    };
    Ok((Sealer::new(send_keys), Opener::new(receive_keys)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{assert_documented, documented_vector_hex};

    fn documented_vector_bytes(name: &str) -> [u8; 32] {
        let hex_digits = documented_vector_hex(name);
        std::array::from_fn(|i| u8::from_str_radix(&hex_digits[2 * i..2 * i + 2], 16).unwrap())
    }

    #[test]
    fn keys_and_records_match_documented_vectors() {
        let x25519_secret = documented_vector_bytes("X25519");
        let secret = SharedSecret(
            Salt::new(HKDF_SHA256, &documented_vector_bytes("session")).extract(&x25519_secret),
        );
        let mut sealer = derive_record_ciphers(&secret, true).unwrap().0;
        let mut first_record = Vec::new();
        let mut second_record = Vec::new();
        sealer.seal([&b"10-4"[..]], usize::MAX, &mut first_record);
        sealer.seal([&b"over"[..], b" and out"], usize::MAX, &mut second_record);
        assert_documented(&[
            (
                "initiator to acceptor",
                &secret.derive_bytes("initiator to acceptor").unwrap(),
            ),
            (
                "acceptor to initiator",
                &secret.derive_bytes("acceptor to initiator").unwrap(),
            ),
            ("binding", &secret.derive_bytes("binding").unwrap()),
            ("record 0", &first_record),
            ("record 1", &second_record),
        ]);
    }

    #[test]
    fn only_the_two_ends_share_the_secret() {
        let [left, right, outsider] =
            std::array::from_fn(|_| EphemeralKeyPair::generate().unwrap());
        let left_public_key = left.public_key;
        let right_public_key = right.public_key;
        let left_channel_binding = left
            .derive_shared_secret(&right_public_key, &[1; 32])
            .unwrap()
            .derive_bytes("binding")
            .unwrap();
        let right_channel_binding = right
            .derive_shared_secret(&left_public_key, &[1; 32])
            .unwrap()
            .derive_bytes("binding")
            .unwrap();
        assert_eq!(left_channel_binding, right_channel_binding);
        assert_ne!(
            outsider
                .derive_shared_secret(&left_public_key, &[1; 32])
                .unwrap()
                .derive_bytes("binding")
                .unwrap(),
            left_channel_binding
        );
        let low_order_result = EphemeralKeyPair::generate()
            .unwrap()
            .derive_shared_secret(&[0; 32], &[1; 32]);
        assert!(
            low_order_result.is_err(),
            "a low-order public key should be rejected"
        );
    }
}
