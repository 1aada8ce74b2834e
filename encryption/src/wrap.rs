//! Keys that wrap (encrypt) other keys. There are three kinds:
//!
//! - the keys in the cluster's keyring;
//! - the master key, which encrypts the keyring;
//! - the key that an SSE-C client sends with each request.
//!
//! Invariant: no AES-GCM key is used twice. Each wrap operation derives a fresh AES-GCM key from
//! the wrapping key and a random 192-bit salt. One wrapping key can therefore wrap any number of
//! keys. If the wrapping key were used directly with random 96-bit nonces, it would be safe for
//! only 2³² operations. A busy cluster reaches that limit within days.

use crate::data_key::KEY_BYTES;
use crate::{DataKey, DecryptError};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use std::fmt;
use zeroize::Zeroizing;

/// Size of a wrapped key: salt, encrypted key and tag.
pub const WRAPPED_KEY_BYTES: usize = SALT_BYTES + KEY_BYTES + TAG_BYTES;

const SALT_BYTES: usize = 24;
const TAG_BYTES: usize = 16;
const HKDF_INFO: &[u8] = b"tenfour wrapped key v1";

/// A key that wraps data keys. Zeroized when the last clone is dropped.
#[derive(Clone)]
pub struct WrappingKey(DataKey);

impl WrappingKey {
    pub fn new(bytes: &[u8; KEY_BYTES]) -> Self {
        Self(DataKey::new(*bytes))
    }

    /// Uses a data key as a wrapping key.
    pub fn from_data_key(key: DataKey) -> Self {
        Self(key)
    }

    #[allow(clippy::expect_used)] // The lengths are constants.
    fn derive_key(&self, salt: &[u8]) -> LessSafeKey {
        let pseudorandom_key = Salt::new(HKDF_SHA256, salt).extract(self.0.bytes());
        let key_material = pseudorandom_key
            .expand(&[HKDF_INFO], &AES_256_GCM)
            .expect("the key length is within HKDF's output limit");
        LessSafeKey::new(UnboundKey::from(key_material))
    }

    /// Encrypts `data_key`. `associated_data` is authenticated, so unwrapping requires the same
    /// value.
    ///
    /// # Panics
    /// If the operating system's random number generator fails.
    #[allow(clippy::expect_used)] // The Linux RNG does not fail after boot, and a key is far below AES-GCM's length limit.
    pub fn wrap_key(&self, data_key: &DataKey, associated_data: &[u8]) -> Vec<u8> {
        let mut wrapped_key = vec![0; WRAPPED_KEY_BYTES];
        let (salt, ciphertext_and_tag) = wrapped_key.split_at_mut(SALT_BYTES);
        let (ciphertext, tag) = ciphertext_and_tag.split_at_mut(KEY_BYTES);
        getrandom::fill(salt).expect("failed to get random bytes from the operating system");
        ciphertext.copy_from_slice(data_key.bytes());
        let tag_result = self.derive_key(salt).seal_in_place_separate_tag(
            zero_nonce(),
            Aad::from(associated_data),
            ciphertext,
        );
        tag.copy_from_slice(
            tag_result
                .expect("a key is within AES-GCM's length limit")
                .as_ref(),
        );
        wrapped_key
    }

    /// Decrypts a key that was wrapped with the same `associated_data`.
    pub fn unwrap_key(
        &self,
        wrapped_key: &[u8],
        associated_data: &[u8],
    ) -> Result<DataKey, DecryptError> {
        let (salt, ciphertext_and_tag) = wrapped_key
            .split_at_checked(SALT_BYTES)
            .ok_or(DecryptError)?;
        let mut buffer = Zeroizing::new(ciphertext_and_tag.to_vec());
        let plaintext = self.derive_key(salt).open_in_place(
            zero_nonce(),
            Aad::from(associated_data),
            &mut buffer,
        );
        let plaintext = plaintext.map_err(|_| DecryptError)?;
        Ok(DataKey::new(
            <[u8; KEY_BYTES]>::try_from(&*plaintext).map_err(|_| DecryptError)?,
        ))
    }
}

impl fmt::Debug for WrappingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WrappingKey(…)")
    }
}

/// Returns the all-zero nonce. A fixed nonce is safe because each derived key encrypts only once.
fn zero_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwrapping_requires_same_key_and_associated_data() {
        let wrapping_key = WrappingKey::new(&[7; KEY_BYTES]);
        let data_key = DataKey::random();
        let wrapped_key = wrapping_key.wrap_key(&data_key, b"here");
        assert_eq!(wrapped_key.len(), WRAPPED_KEY_BYTES);
        assert_eq!(
            wrapping_key
                .unwrap_key(&wrapped_key, b"here")
                .unwrap()
                .bytes(),
            data_key.bytes()
        );
        assert!(wrapping_key.unwrap_key(&wrapped_key, b"there").is_err());
        assert!(
            WrappingKey::new(&[8; KEY_BYTES])
                .unwrap_key(&wrapped_key, b"here")
                .is_err()
        );
        for index in 0..wrapped_key.len() {
            let mut corrupted_wrapped_key = wrapped_key.clone();
            corrupted_wrapped_key[index] ^= 1;
            assert!(
                wrapping_key
                    .unwrap_key(&corrupted_wrapped_key, b"here")
                    .is_err(),
                "{index}"
            );
            assert!(
                wrapping_key
                    .unwrap_key(&wrapped_key[..index], b"here")
                    .is_err(),
                "{index}"
            );
        }
    }

    #[test]
    fn wrapping_is_randomized_and_debug_hides_keys() {
        let wrapping_key = WrappingKey::new(&[7; KEY_BYTES]);
        let data_key = DataKey::random();
        let first_wrapped_key = wrapping_key.wrap_key(&data_key, b"");
        let second_wrapped_key = wrapping_key.wrap_key(&data_key, b"");
        assert_ne!(
            first_wrapped_key[..SALT_BYTES],
            second_wrapped_key[..SALT_BYTES]
        );
        assert_ne!(
            first_wrapped_key[SALT_BYTES..],
            second_wrapped_key[SALT_BYTES..]
        );
        let debug_output = format!("{wrapping_key:?} {data_key:?}");
        assert_eq!(debug_output, "WrappingKey(…) DataKey(…)");
    }
}
