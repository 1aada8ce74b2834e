//! Encryption of an extent, the part of an object that is stored in one stripe. An extent is split
//! into separately authenticated 64 KiB chunks, called packages, so that a range can be read on its
//! own.
//!
//! Extents in a manifest count plaintext bytes. The stored form is longer by [`TRAILER_BYTES`] per
//! package: see [`stored_bytes`].
//!
//! A package decrypts only at the position where it was encrypted. Its key is derived from the
//! object's key, the stripe id and the offset, and its number and a last-package flag are
//! authenticated. Packages therefore cannot be moved, swapped, dropped, or replayed from another
//! stripe.
//!
//! Invariant: no nonce is reused with the same key. Each key belongs to one offset of one stripe,
//! which is written once. Even if a stripe id were issued twice (replicas restored from old copies
//! of their directories, or a machine resumed twice), the nonces would differ, because they start
//! at a random value each time an extent is encrypted.

use crate::{DataKey, DecryptError};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use std::ops::Range;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{Extent, StripeId};

/// Stored size of a package. The last package of an extent may be shorter.
pub const PACKAGE_BYTES: usize = 64 << 10;
/// Size of a package's trailer: the authentication tag and the nonce.
pub const TRAILER_BYTES: usize = TAG_BYTES + NONCE_LEN;
/// Plaintext bytes in a full package.
pub const PLAIN_BYTES: usize = PACKAGE_BYTES - TRAILER_BYTES;

const TAG_BYTES: usize = 16;
const CONTEXT: &[u8] = b"tenfour extent v1";

/// Returns the stored size of `plaintext_len` bytes of plaintext.
pub const fn stored_bytes(plain: usize) -> usize {
    plain + plain.div_ceil(PLAIN_BYTES) * TRAILER_BYTES
}

/// Returns the maximum plaintext size that fits in `stored_len` bytes.
pub const fn plain_bytes(stored: usize) -> usize {
    stored / PACKAGE_BYTES * PLAIN_BYTES + (stored % PACKAGE_BYTES).saturating_sub(TRAILER_BYTES)
}

/// The packages that cover a plaintext range of an extent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageRange {
    /// Number of the first package.
    pub first: u32,
    /// Byte range of the packages, relative to the start of the stored extent.
    pub stored: Range<usize>,
    /// Plaintext bytes of the first package that precede the range.
    pub skipped: usize,
}

/// Finds the packages that cover the non-empty `range` of an extent with `extent_len` bytes of
/// plaintext.
pub fn covering_packages(range: Range<usize>, bytes: usize) -> PackageRange {
    let first = range.start / PLAIN_BYTES;
    let end = range.end.div_ceil(PLAIN_BYTES) * PACKAGE_BYTES;
    let stored = first * PACKAGE_BYTES..end.min(stored_bytes(bytes));
    PackageRange {
        first: first as u32,
        stored,
        skipped: range.start - first * PLAIN_BYTES,
    }
}

/// Encrypts an extent, one package at a time.
pub struct Sealer {
    key: LessSafeKey,
    /// Nonce of the first package. Each later package uses this nonce XORed with its package
    /// number.
    nonce: [u8; NONCE_LEN],
    next_package: u32,
}

impl Sealer {
    /// # Panics
    /// If the operating system's random number generator fails.
    #[allow(clippy::expect_used)] // The Linux RNG does not fail after boot.
    pub(crate) fn new(key: &DataKey, stripe: StripeId, offset: u32) -> Self {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).expect("failed to get random bytes from the operating system");
        Self {
            key: derive(key, stripe, offset),
            nonce,
            next_package: 0,
        }
    }

    /// Encrypts the next package and appends it to `output`. `plaintext` must have
    /// [`PACKAGE_PLAINTEXT_BYTES`] bytes, or fewer for the last package.
    pub fn seal(&mut self, plain: &[u8], is_last: bool, stored: &mut Vec<u8>) {
        let start = stored.len();
        stored.resize(start + plain.len() + TRAILER_BYTES, 0);
        self.seal_into(plain, is_last, stored.split_at_mut(start).1);
    }

    /// Like `seal`, but writes to `output`, which must be [`TRAILER_BYTES`] longer than
    /// `plaintext`. Plaintext is never written there.
    ///
    /// # Panics
    /// If `output` has another length, or the package exceeds 64 GiB.
    #[allow(clippy::expect_used)] // A package is at most 64 KiB.
    pub fn seal_into(&mut self, plain: &[u8], is_last: bool, stored: &mut [u8]) {
        let mut nonce = self.nonce;
        for (byte, number) in nonce.iter_mut().rev().zip(self.next_package.to_le_bytes()) {
            *byte ^= number;
        }
        let associated_data = Aad::from(aad(self.next_package, is_last));
        self.next_package += 1;
        let unique_nonce = Nonce::assume_unique_for_key(nonce);
        let (sealed, trailer) = stored.split_at_mut(plain.len());
        let (tag_out, nonce_out) = trailer.split_at_mut(TAG_BYTES);
        nonce_out.copy_from_slice(&nonce);
        let result = self.key.seal_out_of_place_scatter(
            unique_nonce,
            associated_data,
            plain,
            sealed,
            &[],
            tag_out,
        );
        result.expect("a package is within AES-GCM's length limit");
    }

    /// Encrypts a whole, short extent, and returns its stored form.
    pub fn seal_all(mut self, plain: &[u8]) -> Vec<u8> {
        let mut stored = Vec::with_capacity(stored_bytes(plain.len()));
        let mut packages = plain.chunks(PLAIN_BYTES).peekable();
        while let Some(package) = packages.next() {
            self.seal(package, packages.peek().is_none(), &mut stored);
        }
        stored
    }
}

/// Decrypts the packages of an extent.
pub struct Opener {
    key: LessSafeKey,
    package_count: u32,
}

impl Opener {
    pub(crate) fn new(key: &DataKey, extent: &Extent) -> Self {
        let packages = (extent.bytes as usize).div_ceil(PLAIN_BYTES) as u32;
        Self {
            key: derive(key, extent.stripe, extent.offset),
            package_count: packages,
        }
    }

    /// Decrypts package `number` into the start of `plaintext`, and returns the plaintext length. A
    /// buffer of [`PACKAGE_PLAINTEXT_BYTES`] is always large enough.
    ///
    /// # Errors
    /// If authentication fails, in which case the output is zeroed, or if `plaintext` is too short.
    pub fn open(
        &self,
        number: u32,
        package: &[u8],
        plain: &mut [u8],
    ) -> Result<usize, DecryptError> {
        let bytes = package
            .len()
            .checked_sub(TRAILER_BYTES)
            .ok_or(DecryptError)?;
        let plain = plain.get_mut(..bytes).ok_or(DecryptError)?;
        self.open_exact(number, package, plain)
            .inspect_err(|DecryptError| plain.fill(0))?;
        Ok(bytes)
    }

    fn open_exact(
        &self,
        number: u32,
        package: &[u8],
        plain: &mut [u8],
    ) -> Result<(), DecryptError> {
        let (sealed, trailer) = package.split_at(plain.len());
        let (tag, nonce) = trailer.split_at(TAG_BYTES);
        let associated_data = Aad::from(aad(number, number + 1 == self.package_count));
        let nonce = || Nonce::try_assume_unique_for_key(nonce).map_err(|_| DecryptError);
        if is_planted(Bug::AuthTagIgnored) {
            // In counter mode, encrypting also decrypts, but without checking the tag.
            let ignored = &mut [0; TAG_BYTES];
            let decrypted = self.key.seal_out_of_place_scatter(
                nonce()?,
                associated_data,
                sealed,
                plain,
                &[],
                ignored,
            );
            return decrypted.map_err(|_| DecryptError);
        }
        self.key
            .open_separate_gather(nonce()?, associated_data, sealed, tag, plain)
            .map_err(|_| DecryptError)
    }
}

impl DataKey {
    /// Returns an encryptor for the extent that will be stored at `offset` in `stripe`.
    ///
    /// # Panics
    /// If the operating system's random number generator fails.
    pub fn sealer(&self, stripe: StripeId, offset: u32) -> Sealer {
        Sealer::new(self, stripe, offset)
    }

    /// Returns a decryptor for `extent`, whose length counts plaintext bytes.
    pub fn opener(&self, extent: &Extent) -> Opener {
        Opener::new(self, extent)
    }
}

/// Derives the key for the extent at `offset` in `stripe`.
#[allow(clippy::expect_used)] // The lengths are constants.
fn derive(key: &DataKey, stripe: StripeId, offset: u32) -> LessSafeKey {
    let id = if is_planted(Bug::StripeNotAuthenticated) {
        [0; _]
    } else {
        stripe.to_bytes()
    };
    let info = [&id[..], &offset.to_be_bytes()];
    let secret = Salt::new(HKDF_SHA256, CONTEXT).extract(key.bytes());
    let derived = secret
        .expand(&info, &AES_256_GCM)
        .expect("the key length is within HKDF's output limit");
    LessSafeKey::new(UnboundKey::from(derived))
}

/// Returns a package's additional authenticated data.
fn aad(number: u32, is_last: bool) -> [u8; 5] {
    let number = if is_planted(Bug::NumberNotAuthenticated) {
        0
    } else {
        number
    };
    let is_last = is_last && !is_planted(Bug::EndNotAuthenticated);
    let [a, b, c, d] = number.to_be_bytes();
    [a, b, c, d, u8::from(is_last)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_types::{LeaseId, MetaGroupId};

    const STRIPE: StripeId = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(2),
        counter: 3,
    };
    const OFFSET: u32 = 777;

    fn pattern(bytes: usize) -> Vec<u8> {
        (0..bytes)
            .map(|index| (index.wrapping_mul(2_654_435_761) >> 11) as u8)
            .collect()
    }

    /// Decrypts a range of an extent from the packages that cover it.
    fn read(
        key: &DataKey,
        stored: &[u8],
        range: Range<usize>,
        bytes: usize,
    ) -> Result<Vec<u8>, DecryptError> {
        let opener = key.opener(&Extent {
            stripe: STRIPE,
            offset: OFFSET,
            bytes: bytes as u32,
        });
        let PackageRange {
            first,
            stored: buffer,
            skipped,
        } = covering_packages(range.clone(), bytes);
        let mut plain = Vec::new();
        for (number, package) in (first..).zip(stored[buffer].chunks(PACKAGE_BYTES)) {
            let mut buffer = vec![0; PLAIN_BYTES];
            let result = opener.open(number, package, &mut buffer);
            assert!(
                result.is_ok() || buffer.iter().all(|byte| *byte == 0),
                "the output must be zeroed on failure"
            );
            plain.extend_from_slice(&buffer[..result?]);
        }
        assert!(
            plain.len() < range.len() + 2 * PLAIN_BYTES,
            "more packages were read than necessary"
        );
        Ok(plain[skipped..skipped + range.len()].to_vec())
    }

    /// Generates lengths near package boundaries, and arbitrary ones.
    fn lengths() -> impl Strategy<Value = usize> {
        let boundary = (1..4_usize, 0..5_usize)
            .prop_map(|(packages, delta)| packages * PLAIN_BYTES + delta - 2);
        prop_oneof![boundary, 1..100_usize, 1..4 * PLAIN_BYTES]
    }

    #[test]
    fn lengths_at_package_boundaries() {
        for (plain, stored) in [
            (0, 0),
            (1, 1 + TRAILER_BYTES),
            (PLAIN_BYTES - 1, PACKAGE_BYTES - 1),
            (PLAIN_BYTES, PACKAGE_BYTES),
            (PLAIN_BYTES + 1, PACKAGE_BYTES + 1 + TRAILER_BYTES),
            (160 * PLAIN_BYTES, 10 << 20),
        ] {
            assert_eq!((stored_bytes(plain), plain_bytes(stored)), (stored, plain));
        }
        assert_eq!(plain_bytes(TRAILER_BYTES), 0);
        assert_eq!(
            plain_bytes(PACKAGE_BYTES + 3),
            PLAIN_BYTES,
            "too little space for a one-byte package"
        );
    }

    #[test]
    fn ciphertexts_never_repeat() {
        let (key, plain) = (DataKey::random(), pattern(2 * PLAIN_BYTES));
        let [first, second] = [(); 2].map(|()| key.sealer(STRIPE, OFFSET).seal_all(&plain));
        let nonces = |stored: &[u8]| {
            stored
                .chunks(PACKAGE_BYTES)
                .map(|package| package[PACKAGE_BYTES - NONCE_LEN..].to_vec())
                .collect()
        };
        let all_nonces: [Vec<Vec<u8>>; 2] = [nonces(&first), nonces(&second)];
        let distinct: std::collections::BTreeSet<&Vec<u8>> = all_nonces.iter().flatten().collect();
        assert_eq!(
            distinct.len(),
            4,
            "nonces must differ even if a stripe id is reused"
        );
        assert!(
            first
                .chunks(16)
                .zip(second.chunks(16))
                .all(|(first, second)| first != second)
        );
        assert!(
            first
                .chunks(16)
                .zip(plain.chunks(16))
                .all(|(first, plain)| first != plain)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_range_of_any_length_opens_to_the_same_bytes(
            bytes in lengths(),
            ends in any::<[prop::sample::Index; 2]>(),
        ) {
            let (key, plain) = (DataKey::random(), pattern(bytes));
            let stored = key.sealer(STRIPE, OFFSET).seal_all(&plain);
            prop_assert_eq!((stored.len(), plain_bytes(stored.len())), (stored_bytes(bytes), bytes));
            let [a, b] = ends.map(|end| end.index(bytes));
            let range = a.min(b)..a.max(b) + 1;
            prop_assert!(read(&key, &stored, range.clone(), bytes).unwrap() == plain[range]);
        }

        #[test]
        fn a_bit_that_flipped_anywhere_is_found(
            bytes in lengths(),
            at: prop::sample::Index,
            bit in 0..8_u8,
        ) {
            let key = DataKey::random();
            let mut stored = key.sealer(STRIPE, OFFSET).seal_all(&pattern(bytes));
            let at = at.index(stored.len());
            stored[at] ^= 1 << bit;
            prop_assert_eq!(read(&key, &stored, 0..bytes, bytes), Err(DecryptError));
        }

        #[test]
        fn another_length_of_the_extent_opens_nothing_of_its_end(bytes in lengths(), other in lengths()) {
            let key = DataKey::random();
            let stored = key.sealer(STRIPE, OFFSET).seal_all(&pattern(bytes));
            let cut = other.min(bytes);
            prop_assume!(cut < bytes);
            prop_assert_eq!(read(&key, &stored, cut - 1..cut, cut), Err(DecryptError));
        }
    }
}
