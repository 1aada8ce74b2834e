//! Encryption of an extent, the part of an object that is stored in one stripe. An extent is split
//! into separately authenticated 64 KiB chunks, called packages, so that a range can be read
//! without decrypting the whole extent.
//!
//! An object's metadata records the plaintext length of each extent. The stored extent is longer,
//! by [`TRAILER_BYTES`] per package (see [`stored_bytes`]).
//!
//! A package decrypts only at the position where it was encrypted. The extent's key is derived from
//! the object's data key, the stripe id and the extent's offset in the stripe. Each package's
//! authentication tag also covers its package number, and whether it is the last package. Packages
//! therefore cannot be moved, swapped, dropped, or replayed from another stripe.
//!
//! Invariant: no nonce is reused with the same key. Each derived key belongs to one offset of one
//! stripe, and a stripe is written only once.
//!
//! A derived key can still repeat if a stripe id is issued twice. This can happen when metadata
//! replicas are restored from old copies of their data directories, or when a machine snapshot is
//! resumed twice. Even then the nonces differ, because each encryption of an extent starts from a
//! random nonce.

use crate::{DataKey, DecryptError};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use std::ops::Range;
use tenfour_types::bugs::{Bug, is_planted};
use tenfour_types::{Extent, StripeId};

/// Stored size of a package, including its trailer. The last package of an extent may be shorter.
pub const PACKAGE_BYTES: usize = 64 << 10;
/// Size of a package's trailer: the authentication tag and the nonce.
pub const TRAILER_BYTES: usize = TAG_BYTES + NONCE_LEN;
/// Plaintext bytes in a full package.
pub const PACKAGE_PLAINTEXT_BYTES: usize = PACKAGE_BYTES - TRAILER_BYTES;

const TAG_BYTES: usize = 16;
const HKDF_SALT: &[u8] = b"tenfour extent v1";

/// Returns the stored size of `plaintext_len` bytes of plaintext.
pub const fn stored_bytes(plaintext_len: usize) -> usize {
    plaintext_len + plaintext_len.div_ceil(PACKAGE_PLAINTEXT_BYTES) * TRAILER_BYTES
}

/// Returns the maximum plaintext size that fits in `stored_len` bytes.
pub const fn plaintext_bytes(stored_len: usize) -> usize {
    stored_len / PACKAGE_BYTES * PACKAGE_PLAINTEXT_BYTES
        + (stored_len % PACKAGE_BYTES).saturating_sub(TRAILER_BYTES)
}

/// The packages that cover a plaintext range of an extent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageRange {
    /// Zero-based index of the first package within the extent.
    pub first_package_number: u32,
    /// Byte range of the packages, relative to the start of the stored extent.
    pub stored_range: Range<usize>,
    /// Number of plaintext bytes in the first package that precede the requested range.
    pub skip_bytes: usize,
}

/// Finds the packages that cover `plaintext_range`, which must not be empty.
pub fn covering_packages(
    plaintext_range: Range<usize>,
    extent_plaintext_len: usize,
) -> PackageRange {
    let first_package_number = plaintext_range.start / PACKAGE_PLAINTEXT_BYTES;
    let stored_end = plaintext_range.end.div_ceil(PACKAGE_PLAINTEXT_BYTES) * PACKAGE_BYTES;
    let stored_range =
        first_package_number * PACKAGE_BYTES..stored_end.min(stored_bytes(extent_plaintext_len));
    PackageRange {
        first_package_number: first_package_number as u32,
        stored_range,
        skip_bytes: plaintext_range.start - first_package_number * PACKAGE_PLAINTEXT_BYTES,
    }
}

/// Encrypts an extent, one package at a time.
pub struct ExtentEncryptor {
    extent_key: LessSafeKey,
    /// Nonce of the first package. Each later package uses this nonce XORed with its package
    /// number.
    base_nonce: [u8; NONCE_LEN],
    next_package_number: u32,
}

impl ExtentEncryptor {
    /// # Panics
    /// If the operating system's random number generator fails.
    #[allow(clippy::expect_used)] // The Linux RNG does not fail after boot.
    pub(crate) fn new(data_key: &DataKey, stripe_id: StripeId, offset_in_stripe: u32) -> Self {
        let mut base_nonce = [0; NONCE_LEN];
        getrandom::fill(&mut base_nonce)
            .expect("failed to get random bytes from the operating system");
        Self {
            extent_key: derive_extent_key(data_key, stripe_id, offset_in_stripe),
            base_nonce,
            next_package_number: 0,
        }
    }

    /// Encrypts the next package and appends it to `output`. `plaintext` must be
    /// [`PACKAGE_PLAINTEXT_BYTES`] long, except that the last package may be shorter.
    pub fn encrypt_package(&mut self, plaintext: &[u8], is_last: bool, output: &mut Vec<u8>) {
        let start = output.len();
        output.resize(start + plaintext.len() + TRAILER_BYTES, 0);
        self.encrypt_package_into(plaintext, is_last, output.split_at_mut(start).1);
    }

    /// Like `encrypt_package`, but writes into `output`, which must be [`TRAILER_BYTES`] longer
    /// than `plaintext`. `output` never holds plaintext, even temporarily.
    ///
    /// # Panics
    /// If `output` has the wrong length, or `plaintext` exceeds AES-GCM's limit of 64 GiB.
    #[allow(clippy::expect_used)] // A package is at most 64 KiB.
    pub fn encrypt_package_into(&mut self, plaintext: &[u8], is_last: bool, output: &mut [u8]) {
        let mut package_nonce = self.base_nonce;
        for (byte, package_number_byte) in package_nonce
            .iter_mut()
            .rev()
            .zip(self.next_package_number.to_le_bytes())
        {
            *byte ^= package_number_byte;
        }
        let associated_data = Aad::from(package_associated_data(self.next_package_number, is_last));
        self.next_package_number += 1;
        let unique_nonce = Nonce::assume_unique_for_key(package_nonce);
        let (ciphertext, trailer) = output.split_at_mut(plaintext.len());
        let (tag_out, nonce_out) = trailer.split_at_mut(TAG_BYTES);
        nonce_out.copy_from_slice(&package_nonce);
        let result = self.extent_key.seal_out_of_place_scatter(
            unique_nonce,
            associated_data,
            plaintext,
            ciphertext,
            &[],
            tag_out,
        );
        result.expect("a package is within AES-GCM's length limit");
    }

    /// Encrypts a whole extent in memory, and returns its stored form. Intended for short extents.
    pub fn encrypt_extent(mut self, plaintext: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(stored_bytes(plaintext.len()));
        let mut packages = plaintext.chunks(PACKAGE_PLAINTEXT_BYTES).peekable();
        while let Some(package) = packages.next() {
            self.encrypt_package(package, packages.peek().is_none(), &mut output);
        }
        output
    }
}

/// Decrypts the packages of an extent.
pub struct ExtentDecryptor {
    extent_key: LessSafeKey,
    package_count: u32,
}

impl ExtentDecryptor {
    pub(crate) fn new(data_key: &DataKey, extent: &Extent) -> Self {
        let package_count = (extent.bytes as usize).div_ceil(PACKAGE_PLAINTEXT_BYTES) as u32;
        Self {
            extent_key: derive_extent_key(data_key, extent.stripe, extent.offset),
            package_count,
        }
    }

    /// Decrypts a package into the start of `plaintext`, and returns the plaintext length. A buffer
    /// of [`PACKAGE_PLAINTEXT_BYTES`] is always large enough.
    ///
    /// # Errors
    /// If `plaintext` is too short, or if authentication fails. After an authentication failure,
    /// the output is zeroed.
    pub fn decrypt_package(
        &self,
        package_number: u32,
        package: &[u8],
        plaintext: &mut [u8],
    ) -> Result<usize, DecryptError> {
        let plaintext_len = package
            .len()
            .checked_sub(TRAILER_BYTES)
            .ok_or(DecryptError)?;
        let plaintext = plaintext.get_mut(..plaintext_len).ok_or(DecryptError)?;
        self.decrypt_into_exact_buffer(package_number, package, plaintext)
            .inspect_err(|DecryptError| plaintext.fill(0))?;
        Ok(plaintext_len)
    }

    fn decrypt_into_exact_buffer(
        &self,
        package_number: u32,
        package: &[u8],
        plaintext: &mut [u8],
    ) -> Result<(), DecryptError> {
        let (ciphertext, trailer) = package.split_at(plaintext.len());
        let (tag, nonce) = trailer.split_at(TAG_BYTES);
        let associated_data = Aad::from(package_associated_data(
            package_number,
            package_number + 1 == self.package_count,
        ));
        let parse_nonce = || Nonce::try_assume_unique_for_key(nonce).map_err(|_| DecryptError);
        if is_planted(Bug::AuthTagIgnored) {
            // This deliberate bug, which only tests enable, skips the tag check. AES-GCM uses
            // counter mode, so encrypting the ciphertext again yields the plaintext.
            let ignored_tag = &mut [0; TAG_BYTES];
            let result = self.extent_key.seal_out_of_place_scatter(
                parse_nonce()?,
                associated_data,
                ciphertext,
                plaintext,
                &[],
                ignored_tag,
            );
            return result.map_err(|_| DecryptError);
        }
        self.extent_key
            .open_separate_gather(parse_nonce()?, associated_data, ciphertext, tag, plaintext)
            .map_err(|_| DecryptError)
    }
}

impl DataKey {
    /// Returns an encryptor for the extent that will be stored at `offset_in_stripe` in
    /// `stripe_id`.
    ///
    /// # Panics
    /// If the operating system's random number generator fails.
    pub fn extent_encryptor(&self, stripe_id: StripeId, offset_in_stripe: u32) -> ExtentEncryptor {
        ExtentEncryptor::new(self, stripe_id, offset_in_stripe)
    }

    /// Returns a decryptor for `extent`. `extent.bytes` must be the plaintext length, not the
    /// stored length.
    pub fn extent_decryptor(&self, extent: &Extent) -> ExtentDecryptor {
        ExtentDecryptor::new(self, extent)
    }
}

/// Derives the key for the extent at `offset_in_stripe` in `stripe_id`.
#[allow(clippy::expect_used)] // The lengths are constants.
fn derive_extent_key(
    data_key: &DataKey,
    stripe_id: StripeId,
    offset_in_stripe: u32,
) -> LessSafeKey {
    let stripe_id_bytes = if is_planted(Bug::StripeNotAuthenticated) {
        [0; _]
    } else {
        stripe_id.to_bytes()
    };
    let hkdf_info = [&stripe_id_bytes[..], &offset_in_stripe.to_be_bytes()];
    let pseudorandom_key = Salt::new(HKDF_SHA256, HKDF_SALT).extract(data_key.bytes());
    let key_material = pseudorandom_key
        .expand(&hkdf_info, &AES_256_GCM)
        .expect("the key length is within HKDF's output limit");
    LessSafeKey::new(UnboundKey::from(key_material))
}

/// Returns a package's additional authenticated data.
fn package_associated_data(package_number: u32, is_last: bool) -> [u8; 5] {
    let package_number = if is_planted(Bug::PackageNumberNotAuthenticated) {
        0
    } else {
        package_number
    };
    let is_last = is_last && !is_planted(Bug::LastPackageFlagNotAuthenticated);
    let [byte_0, byte_1, byte_2, byte_3] = package_number.to_be_bytes();
    [byte_0, byte_1, byte_2, byte_3, u8::from(is_last)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_types::{LeaseId, MetaGroupId};

    const STRIPE_ID: StripeId = StripeId {
        meta_group: MetaGroupId(1),
        lease: LeaseId(2),
        counter: 3,
    };
    const EXTENT_OFFSET: u32 = 777;

    fn test_plaintext(len: usize) -> Vec<u8> {
        (0..len)
            .map(|index| (index.wrapping_mul(2_654_435_761) >> 11) as u8)
            .collect()
    }

    /// Decrypts a range of an extent from the packages that cover it.
    fn decrypt_range(
        key: &DataKey,
        ciphertext: &[u8],
        range: Range<usize>,
        extent_plaintext_len: usize,
    ) -> Result<Vec<u8>, DecryptError> {
        let decryptor = key.extent_decryptor(&Extent {
            stripe: STRIPE_ID,
            offset: EXTENT_OFFSET,
            bytes: extent_plaintext_len as u32,
        });
        let PackageRange {
            first_package_number,
            stored_range,
            skip_bytes: skipped_bytes,
        } = covering_packages(range.clone(), extent_plaintext_len);
        let mut plaintext = Vec::new();
        for (package_number, package) in
            (first_package_number..).zip(ciphertext[stored_range].chunks(PACKAGE_BYTES))
        {
            let mut buffer = vec![0; PACKAGE_PLAINTEXT_BYTES];
            let result = decryptor.decrypt_package(package_number, package, &mut buffer);
            assert!(
                result.is_ok() || buffer.iter().all(|byte| *byte == 0),
                "the output must be zeroed on failure"
            );
            plaintext.extend_from_slice(&buffer[..result?]);
        }
        assert!(
            plaintext.len() < range.len() + 2 * PACKAGE_PLAINTEXT_BYTES,
            "more packages were read than necessary"
        );
        Ok(plaintext[skipped_bytes..skipped_bytes + range.len()].to_vec())
    }

    /// Generates arbitrary lengths, with a bias towards package boundaries.
    fn arb_plaintext_len() -> impl Strategy<Value = usize> {
        let near_boundary =
            (1..4_usize, 0..5_usize).prop_map(|(package_count, boundary_offset_plus_two)| {
                package_count * PACKAGE_PLAINTEXT_BYTES + boundary_offset_plus_two - 2
            });
        prop_oneof![near_boundary, 1..100_usize, 1..4 * PACKAGE_PLAINTEXT_BYTES]
    }

    #[test]
    fn stored_and_plaintext_lengths_convert_at_package_boundaries() {
        for (plaintext_len, stored_len) in [
            (0, 0),
            (1, 1 + TRAILER_BYTES),
            (PACKAGE_PLAINTEXT_BYTES - 1, PACKAGE_BYTES - 1),
            (PACKAGE_PLAINTEXT_BYTES, PACKAGE_BYTES),
            (
                PACKAGE_PLAINTEXT_BYTES + 1,
                PACKAGE_BYTES + 1 + TRAILER_BYTES,
            ),
            (160 * PACKAGE_PLAINTEXT_BYTES, 10 << 20),
        ] {
            assert_eq!(
                (stored_bytes(plaintext_len), plaintext_bytes(stored_len)),
                (stored_len, plaintext_len)
            );
        }
        assert_eq!(plaintext_bytes(TRAILER_BYTES), 0);
        assert_eq!(
            plaintext_bytes(PACKAGE_BYTES + 3),
            PACKAGE_PLAINTEXT_BYTES,
            "3 extra bytes are too few for another package, so they must not add plaintext capacity"
        );
    }

    #[test]
    fn ciphertexts_never_repeat() {
        let key = DataKey::random();
        let plaintext = test_plaintext(2 * PACKAGE_PLAINTEXT_BYTES);
        let [first_ciphertext, second_ciphertext] = [(); 2].map(|()| {
            key.extent_encryptor(STRIPE_ID, EXTENT_OFFSET)
                .encrypt_extent(&plaintext)
        });
        let extract_nonces = |ciphertext: &[u8]| {
            ciphertext
                .chunks(PACKAGE_BYTES)
                .map(|package| package[PACKAGE_BYTES - NONCE_LEN..].to_vec())
                .collect()
        };
        let all_nonces: [Vec<Vec<u8>>; 2] = [
            extract_nonces(&first_ciphertext),
            extract_nonces(&second_ciphertext),
        ];
        let distinct_nonces: std::collections::BTreeSet<&Vec<u8>> =
            all_nonces.iter().flatten().collect();
        assert_eq!(
            distinct_nonces.len(),
            4,
            "nonces must differ even if a stripe id is reused"
        );
        assert!(
            first_ciphertext
                .chunks(16)
                .zip(second_ciphertext.chunks(16))
                .all(|(first_block, second_block)| first_block != second_block)
        );
        assert!(
            first_ciphertext
                .chunks(16)
                .zip(plaintext.chunks(16))
                .all(|(ciphertext_block, plaintext_block)| ciphertext_block != plaintext_block)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_range_of_any_length_decrypts_to_the_plaintext(
            plaintext_len in arb_plaintext_len(),
            range_ends in any::<[prop::sample::Index; 2]>(),
        ) {
            let (key, plaintext) = (DataKey::random(), test_plaintext(plaintext_len));
            let ciphertext = key.extent_encryptor(STRIPE_ID, EXTENT_OFFSET).encrypt_extent(&plaintext);
            prop_assert_eq!((ciphertext.len(), plaintext_bytes(ciphertext.len())), (stored_bytes(plaintext_len), plaintext_len));
            let [first_offset, second_offset] = range_ends.map(|end| end.index(plaintext_len));
            let range = first_offset.min(second_offset)..first_offset.max(second_offset) + 1;
            prop_assert!(decrypt_range(&key, &ciphertext, range.clone(), plaintext_len).unwrap() == plaintext[range]);
        }

        #[test]
        fn any_flipped_bit_is_detected(
            plaintext_len in arb_plaintext_len(),
            position: prop::sample::Index,
            bit in 0..8_u8,
        ) {
            let key = DataKey::random();
            let mut ciphertext = key.extent_encryptor(STRIPE_ID, EXTENT_OFFSET).encrypt_extent(&test_plaintext(plaintext_len));
            let offset = position.index(ciphertext.len());
            ciphertext[offset] ^= 1 << bit;
            prop_assert_eq!(decrypt_range(&key, &ciphertext, 0..plaintext_len, plaintext_len), Err(DecryptError));
        }

        #[test]
        fn truncated_extent_fails_to_decrypt_its_last_package(plaintext_len in arb_plaintext_len(), max_truncated_len in arb_plaintext_len()) {
            let key = DataKey::random();
            let ciphertext = key.extent_encryptor(STRIPE_ID, EXTENT_OFFSET).encrypt_extent(&test_plaintext(plaintext_len));
            let truncated_len = max_truncated_len.min(plaintext_len);
            prop_assume!(truncated_len < plaintext_len);
            prop_assert_eq!(decrypt_range(&key, &ciphertext, truncated_len - 1..truncated_len, truncated_len), Err(DecryptError));
        }
    }
}
