//! Master keys seal (encrypt) the keyring, which holds the cluster's own encryption keys. The
//! cluster never stores a master key. Operators supply the master keys to each gateway.

use std::fmt;
use tenfour_encryption::data_key::KEY_BYTES;
use tenfour_encryption::{DataKey, WrappingKey};
use thiserror::Error;
use zeroize::Zeroizing;

/// Rotating the master key needs only two keys. The limit is higher so that retired master keys can
/// stay configured, to read the keyrings in old backups.
const MASTER_KEYS_MAX: usize = 16;
const NAME_DERIVATION_CONTEXT: &str = "tenfour 2026 names of master keys v1";
/// Number of bytes of a master key's hash that form its name. This is enough to avoid collisions
/// within a cluster, and too few to help an attacker guess the key.
const NAME_HASH_BYTES: usize = 6;

/// Why master keys could not be parsed. The error never includes the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum MasterKeyError {
    /// The entry at this position (counted from 1) is not 64 hexadecimal digits.
    #[error(
        "entry {0} in the list of master keys is not 64 hexadecimal digits; generate one with \
         `openssl rand -hex 32`"
    )]
    InvalidKey(usize),
    #[error("no master key was found; generate one with `openssl rand -hex 32`")]
    Empty,
    #[error("too many master keys; at most {MASTER_KEYS_MAX} are allowed")]
    TooMany,
}

/// The configured master keys, in the order in which they were listed. Empty by default.
#[derive(Clone, Default)]
pub struct MasterKeys(Vec<MasterKey>);

/// A master key, and the name under which the keyring records it.
#[derive(Clone)]
pub struct MasterKey {
    name: String,
    wrapping_key: WrappingKey,
}

impl MasterKeys {
    /// Parses keys of 64 hexadecimal digits each, separated by whitespace or commas.
    pub fn parse(text: &str) -> Result<Self, MasterKeyError> {
        let is_separator = |character: char| {
            character.is_whitespace() || character == ',' || character == '\u{feff}'
        };
        let mut keys = Vec::new();
        for (position, key_hex) in (1..).zip(
            text.split(is_separator)
                .filter(|key_hex| !key_hex.is_empty()),
        ) {
            let mut bytes = Zeroizing::new([0; KEY_BYTES]);
            hex::decode_to_slice(key_hex, &mut *bytes)
                .map_err(|_| MasterKeyError::InvalidKey(position))?;
            keys.push(MasterKey::new(&DataKey::new(*bytes)));
        }
        match keys.len() {
            0 => Err(MasterKeyError::Empty),
            1..=MASTER_KEYS_MAX => Ok(Self(keys)),
            _ => Err(MasterKeyError::TooMany),
        }
    }

    pub fn from_single_key(key: &DataKey) -> Self {
        Self(vec![MasterKey::new(key)])
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn find(&self, name: &str) -> Option<&MasterKey> {
        self.0.iter().find(|key| key.name == name)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &MasterKey> {
        self.0.iter()
    }
}

impl MasterKey {
    fn new(key: &DataKey) -> Self {
        let digest = blake3::derive_key(NAME_DERIVATION_CONTEXT, key.bytes());
        Self {
            name: hex::encode(&digest[..NAME_HASH_BYTES]),
            wrapping_key: WrappingKey::from_data_key(key.clone()),
        }
    }

    /// Returns the master key's name: a short hash that is safe to store and log.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn wrapping_key(&self) -> &WrappingKey {
        &self.wrapping_key
    }
}

impl fmt::Debug for MasterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.0.iter().map(MasterKey::name))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_parse_with_any_separator_and_are_redacted() {
        let old_key_hex = "1f".repeat(32);
        let new_key_hex = "A0".repeat(32);
        for text in [
            format!("{old_key_hex}\n{new_key_hex}\n"),
            format!("\u{feff}{old_key_hex},{new_key_hex}"),
            format!(" {old_key_hex} {new_key_hex} "),
        ] {
            let keys = MasterKeys::parse(&text).unwrap();
            assert_eq!(keys.iter().count(), 2);
            let debug_output = format!("{keys:?}").to_lowercase();
            assert!(
                !debug_output.contains("1f1f") && !debug_output.contains("a0a0"),
                "{debug_output}"
            );
            let names: Vec<_> = keys.iter().map(MasterKey::name).collect();
            assert!(
                names[0] != names[1] && keys.find(names[1]).is_some() && keys.find("").is_none()
            );
        }
    }

    #[test]
    fn invalid_key_is_reported_by_position() {
        let parse_error = |text: &str| MasterKeys::parse(text).unwrap_err();
        assert_eq!(parse_error(" \n"), MasterKeyError::Empty);
        assert_eq!(
            parse_error(&format!("{}\n{}", "00".repeat(32), "00".repeat(31))),
            MasterKeyError::InvalidKey(2)
        );
        assert_eq!(
            parse_error(&format!("{}\n", "00".repeat(32)).repeat(17)),
            MasterKeyError::TooMany
        );
        assert!(!parse_error("secret").to_string().contains("secret"));
    }
}
