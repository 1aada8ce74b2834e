//! Decrypts object data fetched from the storage nodes, a few packages at a time as the client
//! consumes the plaintext. A package is the unit of encryption and authentication, like a TLS
//! record. An extent is the part of an object that is stored in one stripe.
//!
//! Invariant: only bytes from successfully authenticated packages are returned.

use crate::memory::buffer_pool::BufferPool;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use tenfour_encryption::extent::{ExtentDecryptor, PackageRange};
use tenfour_encryption::{
    DataKey, DecryptError, PACKAGE_BYTES, PACKAGE_PLAINTEXT_BYTES, covering_packages,
};
use tenfour_ops::transfer::ReadError;
use tenfour_types::Extent;

/// Truncates the plaintext range to `max_bytes`, then rounds its end up to a package boundary. The
/// result never extends past the original range. Returns the new range and the packages that cover
/// it. Offsets are relative to the start of `extent`.
pub(super) fn next_encrypted_read_range(
    requested_range: Range<usize>,
    max_bytes: usize,
    extent: &Extent,
) -> (Range<usize>, PackageRange) {
    // Round up to a package boundary, so that no package is fetched twice.
    let end = (requested_range.start + max_bytes)
        .next_multiple_of(PACKAGE_PLAINTEXT_BYTES)
        .min(requested_range.end);
    let limited_range = requested_range.start..end;
    (
        limited_range.clone(),
        covering_packages(limited_range, extent.bytes as usize),
    )
}

/// Whether an object is encrypted, and its data key if known.
#[derive(Clone)]
pub(super) enum KeyState {
    Unencrypted,
    /// Encrypted, and no key has been provided.
    Locked,
    /// Encrypted, and the key has been provided.
    Unlocked(DataKey),
}

/// Ciphertext packages fetched from the storage nodes, and the plaintext range to return from them.
pub(super) struct EncryptedPackages {
    extent: Extent,
    next_package_number: u32,
    /// Plaintext bytes to skip at the start of the next package.
    skip_bytes: usize,
    remaining_plaintext_bytes: usize,
    ciphertext_chunks: VecDeque<Bytes>,
    /// Created when the first package is decrypted.
    decryptor: Option<ExtentDecryptor>,
}

impl EncryptedPackages {
    pub(super) fn new(
        extent: Extent,
        package_range: &PackageRange,
        plaintext_bytes: usize,
        ciphertext_chunks: Vec<Bytes>,
    ) -> Self {
        let PackageRange {
            first_package_number,
            skip_bytes: initial_skip_bytes,
            ..
        } = *package_range;
        Self {
            extent,
            next_package_number: first_package_number,
            skip_bytes: initial_skip_bytes,
            remaining_plaintext_bytes: plaintext_bytes,
            ciphertext_chunks: ciphertext_chunks.into(),
            decryptor: None,
        }
    }

    /// Returns the size of the ciphertext that has not been decrypted yet, in bytes.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.ciphertext_chunks.iter().map(Bytes::len).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.remaining_plaintext_bytes == 0
    }

    /// Decrypts up to `max_packages` packages, and returns the part of their plaintext that is in
    /// the requested range.
    pub(super) fn decrypt(
        &mut self,
        key_state: &KeyState,
        max_packages: usize,
        buffer_pool: &BufferPool,
    ) -> Result<Bytes, ReadError> {
        let KeyState::Unlocked(key) = key_state else {
            return Err(ReadError::Undecryptable("no decryption key was provided"));
        };
        self.decrypt_with_key(key, max_packages, buffer_pool)
            .map_err(|DecryptError| {
                ReadError::Undecryptable(
                    "the data is damaged, or was encrypted with a different key",
                )
            })
    }

    fn decrypt_with_key(
        &mut self,
        key: &DataKey,
        max_packages: usize,
        buffer_pool: &BufferPool,
    ) -> Result<Bytes, DecryptError> {
        let end = self.skip_bytes + self.remaining_plaintext_bytes;
        let package_count = max_packages.min(end.div_ceil(PACKAGE_PLAINTEXT_BYTES));
        let mut plaintext = buffer_pool.take(
            self.buffered_bytes()
                .min(package_count * PACKAGE_PLAINTEXT_BYTES),
        );
        for _ in 0..package_count {
            let package = self.take_package();
            let decryptor = self
                .decryptor
                .get_or_insert_with(|| key.extent_decryptor(&self.extent));
            let plaintext_len = decryptor.decrypt_package(
                self.next_package_number,
                &package,
                plaintext.unfilled_space(PACKAGE_PLAINTEXT_BYTES),
            )?;
            plaintext.mark_filled(plaintext_len);
            self.next_package_number += 1;
        }
        let plaintext = Bytes::from_owner(plaintext);
        let requested_range = self.skip_bytes..end.min(plaintext.len());
        if requested_range.is_empty() {
            return Err(DecryptError);
        }
        self.remaining_plaintext_bytes -= requested_range.len();
        self.skip_bytes = 0;
        // If less than half of the plaintext is needed, copy it out, so that a slow client does not
        // keep the whole buffer allocated.
        let is_small = requested_range.len() < plaintext.len() / 2;
        Ok(if is_small {
            Bytes::copy_from_slice(plaintext.get(requested_range).unwrap_or_default())
        } else {
            plaintext.slice(requested_range)
        })
    }

    /// Removes the next package and returns it as one contiguous buffer, even if it spans several
    /// of `ciphertext_chunks`.
    fn take_package(&mut self) -> Bytes {
        if let Some(first_chunk) = self
            .ciphertext_chunks
            .front_mut()
            .filter(|first_chunk| first_chunk.len() >= PACKAGE_BYTES)
        {
            let package = first_chunk.split_to(PACKAGE_BYTES);
            if first_chunk.is_empty() {
                self.ciphertext_chunks.pop_front();
            }
            return package;
        }
        let mut package = Vec::with_capacity(PACKAGE_BYTES);
        let mut missing_bytes = PACKAGE_BYTES;
        while let Some(chunk) = self
            .ciphertext_chunks
            .front_mut()
            .filter(|_| missing_bytes > 0)
        {
            let prefix = chunk.split_to(missing_bytes.min(chunk.len()));
            missing_bytes -= prefix.len();
            package.extend_from_slice(&prefix);
            if chunk.is_empty() {
                self.ciphertext_chunks.pop_front();
            }
        }
        package.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_encryption::stored_bytes;
    use tenfour_types::{LeaseId, MetaGroupId, StripeId};

    const STRIPE_ID: StripeId = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(2),
        counter: 3,
    };

    /// Reads `range` in steps of about `max_bytes`, as `ObjectReader` does. The ciphertext arrives
    /// in chunks of `chunk_bytes`, and is decrypted `max_packages` at a time.
    fn read_in_steps(
        key: &DataKey,
        ciphertext: &[u8],
        extent: &Extent,
        range: Range<usize>,
        (max_bytes, chunk_bytes, max_packages): (usize, usize, usize),
    ) -> Result<Vec<u8>, ReadError> {
        let mut output = Vec::new();
        let mut fetched_bytes = 0;
        let buffer_pool = BufferPool::new(2 * PACKAGE_PLAINTEXT_BYTES);
        while output.len() < range.len() {
            let remaining_range = range.start + output.len()..range.end;
            let (step_range, package_range) =
                next_encrypted_read_range(remaining_range.clone(), max_bytes, extent);
            assert!(
                step_range.start == remaining_range.start
                    && (step_range.len() >= max_bytes || step_range.end == remaining_range.end)
            );
            let chunks = ciphertext[package_range.stored_range.clone()]
                .chunks(chunk_bytes)
                .map(Bytes::copy_from_slice)
                .collect();
            fetched_bytes += package_range.stored_range.len();
            let mut packages =
                EncryptedPackages::new(*extent, &package_range, step_range.len(), chunks);
            while !packages.is_empty() {
                output.extend_from_slice(&packages.decrypt(
                    &KeyState::Unlocked(key.clone()),
                    max_packages,
                    &buffer_pool,
                )?);
            }
            assert_eq!(packages.buffered_bytes(), 0);
        }
        assert!(
            fetched_bytes <= stored_bytes(range.len()) + 2 * PACKAGE_BYTES,
            "a package was fetched twice"
        );
        Ok(output)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_range_decrypts_correctly_with_any_step_size(
            size in prop_oneof![1..100_usize, 1..5 * PACKAGE_PLAINTEXT_BYTES, (1..5_usize).prop_map(|count| count * PACKAGE_PLAINTEXT_BYTES)],
            range_bounds in any::<[prop::sample::Index; 2]>(),
            step_sizes in (1..4 * PACKAGE_PLAINTEXT_BYTES, 1..2 * PACKAGE_BYTES, 1..5_usize),
            corruption_index: Option<prop::sample::Index>,
        ) {
            let key = DataKey::random();
            let plaintext: Vec<u8> = (0..size).map(|offset| (offset / 7) as u8).collect();
            let extent = Extent { stripe: STRIPE_ID, offset: 5, bytes: size as u32 };
            let mut ciphertext = key.extent_encryptor(STRIPE_ID, 5).encrypt_extent(&plaintext);
            let [a, b] = range_bounds.map(|end| end.index(size));
            let range = a.min(b)..a.max(b) + 1;
            let Some(corruption_index) = corruption_index else {
                prop_assert!(read_in_steps(&key, &ciphertext, &extent, range.clone(), step_sizes).unwrap() == plaintext[range]);
                return Ok(());
            };
            let corrupt_offset = corruption_index.index(ciphertext.len());
            ciphertext[corrupt_offset] ^= 1;
            let is_range_corrupt = covering_packages(range.clone(), size).stored_range.contains(&corrupt_offset);
            match read_in_steps(&key, &ciphertext, &extent, range.clone(), step_sizes) {
                Ok(output) => prop_assert!(!is_range_corrupt && output == plaintext[range]),
                Err(error) => prop_assert!(is_range_corrupt, "{error}"),
            }
        }
    }

    #[test]
    fn read_fails_with_missing_or_wrong_key() {
        let key = DataKey::random();
        let extent = Extent {
            stripe: STRIPE_ID,
            offset: 0,
            bytes: 10,
        };
        let ciphertext = Bytes::from(key.extent_encryptor(STRIPE_ID, 0).encrypt_extent(&[7; 10]));
        for key_state in [
            KeyState::Unencrypted,
            KeyState::Locked,
            KeyState::Unlocked(DataKey::random()),
        ] {
            let mut packages = EncryptedPackages::new(
                extent,
                &covering_packages(0..10, 10),
                10,
                vec![ciphertext.clone()],
            );
            assert!(matches!(
                packages.decrypt(&key_state, 1, &BufferPool::new(10)),
                Err(ReadError::Undecryptable(_))
            ));
        }
    }
}
