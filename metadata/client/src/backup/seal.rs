//! Authenticated encryption of backup chunks, with a key derived from the cluster key.
//!
//! ```text
//!   0  magic "10-4back"     8
//!   8  version = 1          u16
//!  10  zero                 [2]
//!  12  sealed length, bytes u32     excludes the header
//!  16  salt                 [32]    random, the same in all chunks of a backup
//!  48  content, encrypted with ChaCha20-Poly1305, then the tag (16)
//! ```
//! Numbers are little-endian. The key is derived with BLAKE3 from the cluster key and the salt, so
//! each backup has its own key. The nonce is the stripe's counter, which is unique within a backup.
//! The cluster id, stripe id and header are authenticated with the content, so a chunk that was
//! modified, truncated or swapped fails to decrypt. The content is opaque to this module.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use tenfour_rdma::ClusterKey;

use tenfour_types::{ClusterId, Shape, StripeId};
use thiserror::Error;

const MAGIC: &[u8; 8] = b"10-4back";
const VERSION: u16 = 1;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = 48;
const TAG_BYTES: usize = 16;
const KEY_CONTEXT: &str = "tenfour 2026 metadata backup v1";

const CHUNK_BYTES_MAX: usize = chunk_bytes_max(Shape::FULL);

/// Returns the plaintext size of the largest chunk that, once encrypted, fits in a stripe of this
/// shape.
pub const fn chunk_bytes_max(shape: Shape) -> usize {
    shape.data_bytes_max() - HEADER_BYTES - TAG_BYTES
}

/// Error encrypting or decrypting a backup chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SealError {
    #[error(
        "the stripe is not a metadata backup chunk, or has a format that this version does not support"
    )]
    UnknownFormat,
    #[error(
        "failed to decrypt the metadata backup: it was made with another cluster key, or it is damaged"
    )]
    AuthenticationFailed,
    #[error("the metadata backup chunk is larger than a stripe")]
    ChunkTooLarge,
}

/// Encrypts the chunks of one backup.
pub struct ChunkSealer {
    cluster_id: ClusterId,
    salt: [u8; SALT_BYTES],
    cipher: LessSafeKey,
}

impl ChunkSealer {
    /// Creates a sealer for a new backup, with a fresh key.
    pub fn new(cluster_key: &ClusterKey, cluster_id: ClusterId) -> Self {
        let salt = rand::random();
        Self {
            cluster_id,
            salt,
            cipher: derive_cipher(cluster_key, &salt),
        }
    }

    /// Encrypts a chunk that will be stored under the given stripe id. Call this only once per
    /// stripe id, because the id's `counter` field is the nonce.
    pub fn seal(&self, stripe_id: StripeId, plaintext: &[u8]) -> Result<Vec<u8>, SealError> {
        if plaintext.len() > CHUNK_BYTES_MAX {
            return Err(SealError::ChunkTooLarge);
        }
        let mut sealed_chunk = Vec::with_capacity(HEADER_BYTES + plaintext.len() + TAG_BYTES);
        sealed_chunk.extend_from_slice(MAGIC);
        sealed_chunk.extend_from_slice(&VERSION.to_le_bytes());
        sealed_chunk.extend_from_slice(&[0; 2]);
        sealed_chunk.extend_from_slice(&((plaintext.len() + TAG_BYTES) as u32).to_le_bytes());
        sealed_chunk.extend_from_slice(&self.salt);
        let aad = associated_data(self.cluster_id, stripe_id, &sealed_chunk);
        sealed_chunk.extend_from_slice(plaintext);
        let (_, body) = sealed_chunk.split_at_mut(HEADER_BYTES);
        let tag = self.cipher.seal_in_place_separate_tag(
            nonce_for_stripe(stripe_id),
            Aad::from(aad),
            body,
        );
        sealed_chunk.extend_from_slice(tag.map_err(|_| SealError::ChunkTooLarge)?.as_ref());
        Ok(sealed_chunk)
    }
}

/// Decrypts the chunk that was stored under the given stripe id. Trailing padding is ignored.
pub fn decrypt_chunk(
    cluster_key: &ClusterKey,
    cluster_id: ClusterId,
    stripe_id: StripeId,
    stored_chunk: &[u8],
) -> Result<Vec<u8>, SealError> {
    let (header, after_header) = stored_chunk
        .split_at_checked(HEADER_BYTES)
        .ok_or(SealError::UnknownFormat)?;
    let is_known_format =
        header.starts_with(MAGIC) && header.get(8..10) == Some(&VERSION.to_le_bytes()[..]);
    let sealed_len = header
        .get(12..16)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_le_bytes);
    let salt: Option<[u8; SALT_BYTES]> = header.get(16..).and_then(|salt| salt.try_into().ok());
    let (Some(sealed_len), Some(salt), true) = (sealed_len, salt, is_known_format) else {
        return Err(SealError::UnknownFormat);
    };
    let ciphertext_and_tag = after_header
        .get(..sealed_len as usize)
        .ok_or(SealError::AuthenticationFailed)?;
    let (ciphertext, tag) = ciphertext_and_tag
        .split_last_chunk::<TAG_BYTES>()
        .ok_or(SealError::AuthenticationFailed)?;
    let mut plaintext = ciphertext.to_vec();
    derive_cipher(cluster_key, &salt)
        .open_in_place_separate_tag(
            nonce_for_stripe(stripe_id),
            Aad::from(associated_data(cluster_id, stripe_id, header)),
            tag,
            &mut plaintext,
        )
        .map_err(|_| SealError::AuthenticationFailed)?;
    Ok(plaintext)
}

#[allow(clippy::expect_used)] // The key length is a constant.
fn derive_cipher(cluster_key: &ClusterKey, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
    let mut hasher = blake3::Hasher::new_derive_key(KEY_CONTEXT);
    hasher.update(cluster_key.expose_secret());
    hasher.update(salt);
    LessSafeKey::new(
        UnboundKey::new(&CHACHA20_POLY1305, hasher.finalize().as_bytes())
            .expect("the key is 32 bytes"),
    )
}

fn nonce_for_stripe(stripe_id: StripeId) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&stripe_id.counter.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

fn associated_data(cluster_id: ClusterId, stripe_id: StripeId, header: &[u8]) -> Vec<u8> {
    [&cluster_id.0[..], &stripe_id.to_bytes(), header].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_types::{LeaseId, MetaGroupId};

    const CLUSTER: ClusterId = ClusterId([4; 16]);

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::from_bytes([byte; 32])
    }

    fn stripe(counter: u64) -> StripeId {
        StripeId {
            meta_group: MetaGroupId::BACKUP_STRIPES,
            lease: LeaseId(3),
            counter,
        }
    }

    proptest! {
        #[test]
        fn sealed_chunk_opens_only_if_unmodified(content in proptest::collection::vec(any::<u8>(), 0..300), corrupt_offset: usize, bit in 0..8u32, padding in 0..99usize) {
            let mut stored_bytes = ChunkSealer::new(&key(1), CLUSTER).seal(stripe(7), &content).unwrap();
            let sealed_len = stored_bytes.len();
            stored_bytes.resize(sealed_len + padding, 0);
            prop_assert_eq!(decrypt_chunk(&key(1), CLUSTER, stripe(7), &stored_bytes), Ok(content));
            prop_assert_eq!(decrypt_chunk(&key(2), CLUSTER, stripe(7), &stored_bytes), Err(SealError::AuthenticationFailed));
            prop_assert_eq!(decrypt_chunk(&key(1), CLUSTER, stripe(8), &stored_bytes), Err(SealError::AuthenticationFailed));
            prop_assert_eq!(decrypt_chunk(&key(1), ClusterId([5; 16]), stripe(7), &stored_bytes), Err(SealError::AuthenticationFailed));
            prop_assert!(decrypt_chunk(&key(1), CLUSTER, stripe(7), &stored_bytes[..sealed_len - 1]).is_err());
            stored_bytes[corrupt_offset % sealed_len] ^= 1 << bit;
            prop_assert!(decrypt_chunk(&key(1), CLUSTER, stripe(7), &stored_bytes).is_err());
        }

        #[test]
        fn open_rejects_arbitrary_bytes_without_panicking(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), has_header: bool) {
            if has_header && bytes.len() > 10 {
                bytes[..8].copy_from_slice(MAGIC);
                bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
            }
            prop_assert!(decrypt_chunk(&key(1), CLUSTER, stripe(1), &bytes).is_err());
        }
    }

    #[test]
    fn same_content_encrypts_differently_in_each_backup() {
        let seal_chunk = || {
            ChunkSealer::new(&key(1), CLUSTER)
                .seal(stripe(1), &[0; 64])
                .unwrap()
        };
        let first_ciphertext = seal_chunk();
        let second_ciphertext = seal_chunk();
        assert!(
            first_ciphertext[HEADER_BYTES..]
                .chunks(8)
                .zip(second_ciphertext[HEADER_BYTES..].chunks(8))
                .all(|(first_ciphertext, second_ciphertext)| first_ciphertext != second_ciphertext)
        );
    }

    #[test]
    fn largest_chunk_fills_exactly_one_stripe() {
        let sealer = ChunkSealer::new(&key(1), CLUSTER);
        assert_eq!(
            sealer
                .seal(stripe(1), &vec![0; CHUNK_BYTES_MAX])
                .unwrap()
                .len(),
            Shape::FULL.data_bytes_max()
        );
        assert_eq!(
            sealer.seal(stripe(1), &vec![0; CHUNK_BYTES_MAX + 1]),
            Err(SealError::ChunkTooLarge)
        );
    }
}
