//! Join tokens, which authenticate a machine that does not have the cluster key yet.
//!
//! A token's secret is derived from the cluster key and the token id. Metadata replicas can
//! therefore recompute it, and need not store it.
//!
//! The machine sends the id in its hello (the first handshake message). Both ends then prove that
//! they hold the secret, with the same handshake that cluster members use for the cluster key.
//! Finally, the replica checks that the token is still valid.

use std::fmt;
use std::str::FromStr;
use tenfour_rdma::ClusterKey;
use thiserror::Error;

/// Prefix of a joining machine's hello. A cluster member's hello never has this prefix, because it
/// starts with the protocol version, which is a small number.
const JOIN_HELLO_PREFIX: &[u8; 8] = b"join v1\n";
const TOKEN_KDF_CONTEXT: &str = "tenfour token to join v1";
const HANDSHAKE_KEY_KDF_CONTEXT: &str = "tenfour key of a token to join v1";
const ID_HEX_DIGITS: usize = 16;
const TOKEN_HEX_DIGITS: usize = ID_HEX_DIGITS + 32;

/// The error returned for a malformed join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "invalid join token: expected 48 hexadecimal digits, as printed by `tenfour admin token create`"
)]
pub struct ParseTokenError;

/// A join token. Its secret is hidden from `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    id: u64,
    secret: u128,
}

impl JoinToken {
    /// Derives the token with this id from the cluster key.
    pub fn new(cluster_key: &ClusterKey, id: u64) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(TOKEN_KDF_CONTEXT);
        let digest = *hasher
            .update(cluster_key.expose_secret())
            .update(&id.to_le_bytes())
            .finalize()
            .as_bytes();
        let secret = digest
            .first_chunk()
            .copied()
            .map(u128::from_le_bytes)
            .unwrap_or_default();
        Self { id, secret }
    }

    /// Returns the id used to list and revoke the token. It is not secret.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the token's text form, including the secret.
    pub fn to_secret_text(&self) -> String {
        format!("{:016x}{:032x}", self.id, self.secret)
    }

    /// Returns the key that takes the place of the cluster key in the handshake.
    pub fn handshake_key(&self) -> ClusterKey {
        ClusterKey::from_bytes(blake3::derive_key(
            HANDSHAKE_KEY_KDF_CONTEXT,
            &self.secret.to_le_bytes(),
        ))
    }

    /// Returns the handshake message that the joining machine sends.
    pub fn encode_hello(&self) -> Vec<u8> {
        [&JOIN_HELLO_PREFIX[..], &self.id.to_le_bytes()].concat()
    }

    /// Returns the token id in a joining machine's hello, or `None` for a member's hello.
    pub fn id_from_hello(encoded_hello: &[u8]) -> Option<u64> {
        let id_bytes = encoded_hello.strip_prefix(JOIN_HELLO_PREFIX)?;
        id_bytes.try_into().ok().map(u64::from_le_bytes)
    }
}

impl FromStr for JoinToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let text = text.trim();
        if text.len() != TOKEN_HEX_DIGITS || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ParseTokenError);
        }
        let (id_hex, secret_hex) = text.split_at(ID_HEX_DIGITS);
        let id = u64::from_str_radix(id_hex, 16).map_err(|_| ParseTokenError)?;
        let secret = u128::from_str_radix(secret_hex, 16).map_err(|_| ParseTokenError)?;
        Ok(Self { id, secret })
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "JoinToken({:016x}, hidden)", self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{Hello, Role};
    use tenfour_types::ClusterId;

    #[test]
    fn token_round_trips_and_is_cluster_specific() {
        let [cluster_key, other_cluster_key] =
            [7, 8].map(|byte| ClusterKey::from_bytes([byte; 32]));
        let token = JoinToken::new(&cluster_key, 0xab);
        let text = token.to_secret_text();
        assert_eq!((text.len(), text.parse()), (48, Ok(token.clone())));
        assert_eq!(JoinToken::new(&cluster_key, 0xab), token);
        assert_ne!(JoinToken::new(&other_cluster_key, 0xab), token);
        assert_ne!(
            JoinToken::new(&cluster_key, 0xac)
                .handshake_key()
                .expose_secret(),
            token.handshake_key().expose_secret()
        );
        assert!(!format!("{token:?}").contains(&text[16..]));
        for invalid_text in ["", &text[1..], &text.replace('a', "g"), &format!("{text}0")] {
            assert_eq!(
                invalid_text.parse::<JoinToken>(),
                Err(ParseTokenError),
                "{invalid_text}"
            );
        }
    }

    #[test]
    fn member_hello_has_no_token_id() {
        let token = JoinToken::new(&ClusterKey::from_bytes([7; 32]), 5);
        assert_eq!(JoinToken::id_from_hello(&token.encode_hello()), Some(5));
        assert_eq!(
            JoinToken::id_from_hello(&Hello::new(ClusterId([7; 16]), Role::Client).to_bytes()),
            None
        );
        assert!(
            Hello::new(ClusterId([7; 16]), Role::Client)
                .decode_and_check_peer(&token.encode_hello())
                .is_err()
        );
    }
}
