//! Keys derived from a connection's shared secret. They encrypt the payloads of one-sided RDMA
//! WRITEs. They also encrypt the byte streams to legacy peers, which run an older release that does
//! not use TLS.
//!
//! A *record* is a piece of data that is encrypted with its own nonce.

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};
use std::sync::Arc;

pub(crate) struct SharedSecret(pub(super) Prk);

impl SharedSecret {
    pub(crate) fn derive_keys(&self, label: &str) -> Result<RecordKeys, Unspecified> {
        Ok(RecordKeys::new(Prk::from(
            self.0.expand(&[label.as_bytes()], HKDF_SHA256)?,
        )))
    }

    pub(crate) fn derive_bytes(&self, label: &str) -> Result<[u8; 32], Unspecified> {
        let mut bytes = [0; 32];
        self.0
            .expand(&[label.as_bytes()], OutputLength32)?
            .fill(&mut bytes)?;
        Ok(bytes)
    }
}

struct OutputLength32;

impl KeyType for OutputLength32 {
    fn len(&self) -> usize {
        32
    }
}

/// Number of records after which the key is rotated.
pub(super) const RECORDS_PER_KEY: u64 = 1 << 20;

/// The current key and the next record number for one direction of a connection.
pub(crate) struct RecordKeys {
    secret: Prk,
    key: Arc<LessSafeKey>,
    pub(super) next_record_number: u64,
}

#[allow(clippy::expect_used)] // All lengths are constants or come from values created here.
impl RecordKeys {
    pub(crate) fn new(secret: Prk) -> Self {
        Self {
            key: Self::derive_key(&secret),
            secret,
            next_record_number: 0,
        }
    }

    fn derive_key(secret: &Prk) -> Arc<LessSafeKey> {
        let key = secret
            .expand(&[b"key"], &AES_256_GCM)
            .expect("the key length is within HKDF's output limit");
        Arc::new(LessSafeKey::new(UnboundKey::from(key)))
    }

    /// Returns the key and nonce for the next record, and advances the record number. The nonce is
    /// the record number. It is never reused, because the 64-bit counter cannot wrap in practice.
    pub(crate) fn next_key_and_nonce(&mut self) -> (&Arc<LessSafeKey>, Nonce) {
        if self.next_record_number > 0 && self.next_record_number.is_multiple_of(RECORDS_PER_KEY) {
            let next_secret = self.secret.expand(&[b"next"], HKDF_SHA256);
            self.secret =
                Prk::from(next_secret.expect("the secret length is within HKDF's output limit"));
            self.key = Self::derive_key(&self.secret);
        }
        let mut nonce = [0; NONCE_LEN];
        nonce[4..].copy_from_slice(&self.next_record_number.to_le_bytes());
        self.next_record_number += 1;
        (&self.key, Nonce::assume_unique_for_key(nonce))
    }
}
