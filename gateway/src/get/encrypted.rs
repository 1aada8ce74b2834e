//! Decrypts gathered data as the client consumes it, a few packages (separately authenticated
//! chunks) at a time, into per-client buffers.
//!
//! Invariant: only bytes from successfully authenticated packages are returned.

use crate::memory::buffer_pool::BufferPool;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use tenfour_encryption::extent::{Opener, PackageRange};
use tenfour_encryption::{DataKey, DecryptError, PACKAGE_BYTES, PLAIN_BYTES, covering_packages};
use tenfour_ops::transfer::ReadError;
use tenfour_types::Extent;

/// Limits `requested_range`, a range within an extent, to about `max_bytes`. Returns the limited
/// range and the packages that cover it.
pub(super) fn limit_to_packages(
    requested: Range<usize>,
    max_bytes: usize,
    extent: &Extent,
) -> (Range<usize>, PackageRange) {
    // Round up to a package boundary, so that no package is gathered twice.
    let end = (requested.start + max_bytes)
        .next_multiple_of(PLAIN_BYTES)
        .min(requested.end);
    let requested = requested.start..end;
    (
        requested.clone(),
        covering_packages(requested, extent.bytes as usize),
    )
}

/// Whether an object is encrypted, and its data key if known.
pub(super) enum KeyState {
    Unencrypted,
    /// Encrypted, and no key has been provided.
    Locked,
    /// Encrypted with this key.
    Unlocked(DataKey),
}

/// Gathered ciphertext packages, and the plaintext range requested from them.
pub(super) struct EncryptedPackages {
    extent: Extent,
    /// Number of the next package to decrypt.
    next_package: u32,
    /// Plaintext bytes to skip at the start of the next package.
    skip_bytes: usize,
    remaining_bytes: usize,
    stored: VecDeque<Bytes>,
    /// Created when the first package is decrypted.
    opener: Option<Opener>,
}

impl EncryptedPackages {
    pub(super) fn new(
        extent: Extent,
        covering: &PackageRange,
        requested: usize,
        stored: Vec<Bytes>,
    ) -> Self {
        let PackageRange { first, skipped, .. } = *covering;
        Self {
            extent,
            next_package: first,
            skip_bytes: skipped,
            remaining_bytes: requested,
            stored: stored.into(),
            opener: None,
        }
    }

    /// Returns an upper bound on the shared read memory that the packages hold.
    pub(super) fn bytes(&self) -> usize {
        self.stored.iter().map(Bytes::len).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.remaining_bytes == 0
    }

    /// Decrypts up to `max_packages` packages, and returns their requested bytes.
    pub(super) fn decrypt(
        &mut self,
        key_state: &KeyState,
        packages: usize,
        memory: &BufferPool,
    ) -> Result<Bytes, ReadError> {
        let KeyState::Unlocked(key) = key_state else {
            return Err(ReadError::Encrypted("no decryption key was provided"));
        };
        self.decrypt_with(key, packages, memory)
            .map_err(|DecryptError| {
                ReadError::Encrypted("the data is damaged, or was encrypted with a different key")
            })
    }

    fn decrypt_with(
        &mut self,
        key: &DataKey,
        packages: usize,
        memory: &BufferPool,
    ) -> Result<Bytes, DecryptError> {
        let end = self.skip_bytes + self.remaining_bytes;
        let packages = packages.min(end.div_ceil(PLAIN_BYTES));
        let mut plain = memory.take(self.bytes().min(packages * PLAIN_BYTES));
        for _ in 0..packages {
            let package = self.take_package();
            let opener = self.opener.get_or_insert_with(|| key.opener(&self.extent));
            let plaintext_len =
                opener.open(self.next_package, &package, plain.space(PLAIN_BYTES))?;
            plain.advance(plaintext_len);
            self.next_package += 1;
        }
        let plain = Bytes::from_owner(plain);
        let requested = self.skip_bytes..end.min(plain.len());
        if requested.is_empty() {
            return Err(DecryptError);
        }
        self.remaining_bytes -= requested.len();
        self.skip_bytes = 0;
        // Copy small results, so that a slow client does not pin whole packages.
        let is_small = requested.len() < plain.len() / 2;
        Ok(if is_small {
            Bytes::copy_from_slice(plain.get(requested).unwrap_or_default())
        } else {
            plain.slice(requested)
        })
    }

    /// Removes the next package and returns it as one contiguous buffer, even if it spans several
    /// shards.
    fn take_package(&mut self) -> Bytes {
        if let Some(first) = self
            .stored
            .front_mut()
            .filter(|first| first.len() >= PACKAGE_BYTES)
        {
            let package = first.split_to(PACKAGE_BYTES);
            if first.is_empty() {
                self.stored.pop_front();
            }
            return package;
        }
        let (mut package, mut missing) = (Vec::with_capacity(PACKAGE_BYTES), PACKAGE_BYTES);
        while let Some(chunk) = self.stored.front_mut().filter(|_| missing > 0) {
            let taken = chunk.split_to(missing.min(chunk.len()));
            missing -= taken.len();
            package.extend_from_slice(&taken);
            if chunk.is_empty() {
                self.stored.pop_front();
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

    const STRIPE: StripeId = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(2),
        counter: 3,
    };

    /// Reads a range in steps, as `ObjectReader` does, with the stripe's data arriving in chunks of
    /// any length.
    fn read(
        key: &DataKey,
        stored: &[u8],
        extent: &Extent,
        range: Range<usize>,
        (max_bytes, chunk, batch_size): (usize, usize, usize),
    ) -> Result<Vec<u8>, ReadError> {
        let (mut read, mut gathered) = (Vec::new(), 0);
        let memory = BufferPool::new(2 * PLAIN_BYTES);
        while read.len() < range.len() {
            let rest = range.start + read.len()..range.end;
            let (requested, covering) = limit_to_packages(rest.clone(), max_bytes, extent);
            assert!(
                requested.start == rest.start
                    && (requested.len() >= max_bytes || requested.end == rest.end)
            );
            let chunks = stored[covering.stored.clone()]
                .chunks(chunk)
                .map(Bytes::copy_from_slice)
                .collect();
            gathered += covering.stored.len();
            let mut packages = EncryptedPackages::new(*extent, &covering, requested.len(), chunks);
            while !packages.is_empty() {
                read.extend_from_slice(&packages.decrypt(
                    &KeyState::Unlocked(key.clone()),
                    batch_size,
                    &memory,
                )?);
            }
            assert_eq!(packages.bytes(), 0);
        }
        assert!(
            gathered <= stored_bytes(range.len()) + 2 * PACKAGE_BYTES,
            "a package was gathered twice"
        );
        Ok(read)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_range_is_read_in_any_steps(
            bytes in prop_oneof![1..100_usize, 1..5 * PLAIN_BYTES, (1..5_usize).prop_map(|count| count * PLAIN_BYTES)],
            ends in any::<[prop::sample::Index; 2]>(),
            steps in (1..4 * PLAIN_BYTES, 1..2 * PACKAGE_BYTES, 1..5_usize),
            damaged: Option<prop::sample::Index>,
        ) {
            let (key, plain): (_, Vec<u8>) = (DataKey::random(), (0..bytes).map(|at| (at / 7) as u8).collect());
            let extent = Extent { stripe: STRIPE, offset: 5, bytes: bytes as u32 };
            let mut stored = key.sealer(STRIPE, 5).seal_all(&plain);
            let [a, b] = ends.map(|end| end.index(bytes));
            let range = a.min(b)..a.max(b) + 1;
            let Some(damaged) = damaged else {
                prop_assert!(read(&key, &stored, &extent, range.clone(), steps).unwrap() == plain[range]);
                return Ok(());
            };
            let at = damaged.index(stored.len());
            stored[at] ^= 1;
            let is_hit = covering_packages(range.clone(), bytes).stored.contains(&at);
            match read(&key, &stored, &extent, range.clone(), steps) {
                Ok(read) => prop_assert!(!is_hit && read == plain[range]),
                Err(error) => prop_assert!(is_hit, "{error}"),
            }
        }
    }

    #[test]
    fn read_fails_with_missing_or_wrong_key() {
        let key = DataKey::random();
        let extent = Extent {
            stripe: STRIPE,
            offset: 0,
            bytes: 10,
        };
        let stored = Bytes::from(key.sealer(STRIPE, 0).seal_all(&[7; 10]));
        for key_state in [
            KeyState::Unencrypted,
            KeyState::Locked,
            KeyState::Unlocked(DataKey::random()),
        ] {
            let mut packages = EncryptedPackages::new(
                extent,
                &covering_packages(0..10, 10),
                10,
                vec![stored.clone()],
            );
            assert!(matches!(
                packages.decrypt(&key_state, 1, &BufferPool::new(10)),
                Err(ReadError::Encrypted(_))
            ));
        }
    }
}
