//! **Legacy: only for peers of release be64bb09**, which encrypt but do not speak TLS. Remove this
//! module when that release is no longer supported.
//!
//! Key agreement with forward secrecy: the shared keys cannot be derived from any stored secret.
//!
//! ```text
//! secret           = HKDF-SHA256, extract: salt = session key of the handshake, input = X25519 of both nonces
//! initiator's      = expand(secret, "initiator to acceptor")     32 bytes, for data that the initiator sends
//! acceptor's       = expand(secret, "acceptor to initiator")
//! binding          = expand(secret, "binding")                   channel binding for logins over this connection
//! over shm, verbs  = expand(secret, "written by the initiator"), expand(secret, "written by the acceptor") in addition to the first two
//! ```
//!
//! The session key covers the cluster key and both nonces, so a peer without the cluster key cannot
//! derive the secret.

pub(crate) mod record;

use super::keys::SharedSecret;
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use record::{Opener, Sealer};
use zeroize::Zeroizing;

pub(crate) const PUBLIC_BYTES: usize = 32;

/// One end's X25519 key pair for a single connection.
pub(crate) struct EphemeralKeyPair {
    private: PrivateKey,
    pub(crate) public: [u8; PUBLIC_BYTES],
}

impl EphemeralKeyPair {
    /// Uses the system's random number generator, since a forked process would repeat its parent's
    /// user-space sequence.
    pub(crate) fn generate() -> Result<Self, Unspecified> {
        // Avoid AWS-LC's generator: its initial seeding is slow, and would delay unencrypted
        // connections too.
        let mut seed = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *seed).map_err(|_| Unspecified)?;
        let private = PrivateKey::from_private_key(&X25519, &*seed)?;
        let public = private
            .compute_public_key()?
            .as_ref()
            .try_into()
            .map_err(|_| Unspecified)?;
        Ok(Self { private, public })
    }

    /// Derives the shared secret. Fails if the peer's public key is a low-order point, which would
    /// make the secret independent of our key.
    pub(crate) fn agree(
        self,
        peer_public_key: &[u8; PUBLIC_BYTES],
        session_key: &[u8; 32],
    ) -> Result<SharedSecret, Unspecified> {
        agree(
            &self.private,
            UnparsedPublicKey::new(&X25519, peer_public_key),
            Unspecified,
            |shared| {
                Ok(SharedSecret(
                    Salt::new(HKDF_SHA256, session_key).extract(shared),
                ))
            },
        )
    }
}

/// Returns the record ciphers for the two directions of a stream.
pub(crate) fn records(
    secret: &SharedSecret,
    is_initiator: bool,
) -> Result<(Sealer, Opener), Unspecified> {
    let initiators = secret.keys("initiator to acceptor")?;
    let acceptors = secret.keys("acceptor to initiator")?;
    let (send_keys, receive_keys) = if is_initiator {
        (initiators, acceptors)
    } else {
        (acceptors, initiators)
    };
    Ok((Sealer::new(send_keys), Opener::new(receive_keys)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{assert_documented, vector};

    fn documented(name: &str) -> [u8; 32] {
        let digits = vector(name);
        std::array::from_fn(|at| u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).unwrap())
    }

    #[test]
    fn keys_and_records_match_documented_vectors() {
        let shared = documented("X25519");
        let secret = SharedSecret(Salt::new(HKDF_SHA256, &documented("session")).extract(&shared));
        let mut sealer = records(&secret, true).unwrap().0;
        let (mut first, mut second) = (Vec::new(), Vec::new());
        sealer.seal([&b"10-4"[..]], usize::MAX, &mut first);
        sealer.seal([&b"over"[..], b" and out"], usize::MAX, &mut second);
        assert_documented(&[
            (
                "initiator to acceptor",
                &secret.bytes("initiator to acceptor").unwrap(),
            ),
            (
                "acceptor to initiator",
                &secret.bytes("acceptor to initiator").unwrap(),
            ),
            ("binding", &secret.bytes("binding").unwrap()),
            ("record 0", &first),
            ("record 1", &second),
        ]);
    }

    #[test]
    fn only_the_two_ends_share_the_secret() {
        let [left, right, third] = std::array::from_fn(|_| EphemeralKeyPair::generate().unwrap());
        let (to_left, to_right) = (left.public, right.public);
        let left_binding = left
            .agree(&to_right, &[1; 32])
            .unwrap()
            .bytes("binding")
            .unwrap();
        let right_binding = right
            .agree(&to_left, &[1; 32])
            .unwrap()
            .bytes("binding")
            .unwrap();
        assert_eq!(left_binding, right_binding);
        assert_ne!(
            third
                .agree(&to_left, &[1; 32])
                .unwrap()
                .bytes("binding")
                .unwrap(),
            left_binding
        );
        let zero = EphemeralKeyPair::generate()
            .unwrap()
            .agree(&[0; 32], &[1; 32]);
        assert!(zero.is_err(), "a low-order public key should be rejected");
    }
}
