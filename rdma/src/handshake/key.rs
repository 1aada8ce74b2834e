//! The cluster key, a secret that all processes of a cluster share. The key is never sent. Instead,
//! each end of a connection proves in the handshake that it has the key.

use std::fmt;
use std::hint::black_box;
use thiserror::Error;

/// Error for text that is not a valid cluster key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("a cluster key must be 64 hexadecimal digits")]
pub struct InvalidClusterKey;

/// 32 secret bytes, zeroed when dropped and hidden from `Debug`.
#[derive(Clone)]
pub struct ClusterKey([u8; 32]);

impl ClusterKey {
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Parses 64 hexadecimal digits, ignoring surrounding whitespace.
    pub fn from_hex(text: &str) -> Result<Self, InvalidClusterKey> {
        let hex_digits = text.trim().as_bytes();
        if hex_digits.len() != 64 {
            return Err(InvalidClusterKey);
        }
        let mut key = Self([0; 32]);
        for (byte, digit_pair) in key.0.iter_mut().zip(hex_digits.chunks_exact(2)) {
            let pair_text = std::str::from_utf8(digit_pair).map_err(|_| InvalidClusterKey)?;
            if !digit_pair.iter().all(u8::is_ascii_hexdigit) {
                return Err(InvalidClusterKey);
            }
            *byte = u8::from_str_radix(pair_text, 16).map_err(|_| InvalidClusterKey)?;
        }
        Ok(key)
    }

    /// Generates a random key.
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// Returns the secret bytes.
    pub fn expose_secret(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("ClusterKey(hidden)")
    }
}

impl Drop for ClusterKey {
    fn drop(&mut self) {
        self.0.fill(0);
        // Keeps the compiler from eliminating the dead store.
        black_box(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_hex_is_rejected_and_debug_output_hides_the_key() {
        let key = ClusterKey::from_hex(&format!(" {}\n", "0a".repeat(32))).unwrap();
        assert_eq!(key.expose_secret(), &[10; 32]);
        assert_eq!(format!("{key:?}"), "ClusterKey(hidden)");
        for invalid_hex in [
            "",
            "0a",
            &"0g".repeat(32),
            &"+1".repeat(32),
            &"é".repeat(32),
        ] {
            assert!(ClusterKey::from_hex(invalid_hex).is_err(), "{invalid_hex}");
        }
    }
}
