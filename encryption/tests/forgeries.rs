//! Checks that decryption rejects forged packages. A package is a separately authenticated chunk of
//! an extent, which is the part of an object that is stored in one stripe. A forgery modifies,
//! moves, drops or replays a package.
//!
//! The `planted-bugs` feature adds deliberate bugs, each of which disables one check. With that
//! feature, the test also verifies that each bug makes decryption accept the corresponding forgery.

use tenfour_encryption::{DataKey, PACKAGE_BYTES, PACKAGE_PLAINTEXT_BYTES};
use tenfour_types::bugs::Bug;
use tenfour_types::{Extent, LeaseId, MetaGroupId, StripeId};

const STRIPE_ID: StripeId = StripeId {
    meta_group: MetaGroupId(1),
    lease: LeaseId(2),
    counter: 3,
};
const PACKAGE_COUNT: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Forgery {
    FlippedBit,
    /// A package is replaced by the one at the same position in an earlier stripe of the same
    /// object or upload.
    ReplayedPackage,
    SwappedPackages,
    /// The last package is dropped, and the extent's length is reduced to match.
    Truncated,
}

const FORGERIES_AND_ENABLING_BUGS: [(Forgery, Bug); 4] = [
    (Forgery::FlippedBit, Bug::AuthTagIgnored),
    (Forgery::ReplayedPackage, Bug::StripeNotAuthenticated),
    (Forgery::SwappedPackages, Bug::PackageNumberNotAuthenticated),
    (Forgery::Truncated, Bug::LastPackageFlagNotAuthenticated),
];

/// Encrypts an extent, applies the forgery (if any), and returns whether the extent still decrypts.
fn decrypts_after_forgery(forgery: Option<Forgery>) -> bool {
    let key = DataKey::random();
    let plaintext: Vec<u8> = (0..PACKAGE_COUNT * PACKAGE_PLAINTEXT_BYTES)
        .map(|index| (index / 1000) as u8)
        .collect();
    let mut ciphertext = key
        .extent_encryptor(STRIPE_ID, 0)
        .encrypt_extent(&plaintext);
    match forgery {
        None => {}
        Some(Forgery::FlippedBit) => ciphertext[PACKAGE_BYTES + 5] ^= 1,
        Some(Forgery::ReplayedPackage) => {
            let earlier_ciphertext = key
                .extent_encryptor(
                    StripeId {
                        counter: 2,
                        ..STRIPE_ID
                    },
                    0,
                )
                .encrypt_extent(&plaintext);
            ciphertext[..PACKAGE_BYTES].copy_from_slice(&earlier_ciphertext[..PACKAGE_BYTES]);
        }
        Some(Forgery::SwappedPackages) => {
            ciphertext[..2 * PACKAGE_BYTES].rotate_left(PACKAGE_BYTES);
        }
        Some(Forgery::Truncated) => ciphertext.truncate(2 * PACKAGE_BYTES),
    }
    let plaintext_len = (ciphertext.len() / PACKAGE_BYTES * PACKAGE_PLAINTEXT_BYTES) as u32;
    let decryptor = key.extent_decryptor(&Extent {
        stripe: STRIPE_ID,
        offset: 0,
        bytes: plaintext_len,
    });
    let package_decrypts = |(package_number, package)| {
        decryptor
            .decrypt_package(
                package_number,
                package,
                &mut vec![0; PACKAGE_PLAINTEXT_BYTES],
            )
            .is_ok()
    };
    (0..)
        .zip(ciphertext.chunks(PACKAGE_BYTES))
        .all(package_decrypts)
}

/// All cases are in one test, because a planted bug affects the whole process.
#[test]
fn forgeries_are_rejected_unless_their_bug_is_planted() {
    assert!(decrypts_after_forgery(None));
    for (forgery, _) in FORGERIES_AND_ENABLING_BUGS {
        assert!(!decrypts_after_forgery(Some(forgery)), "{forgery:?}");
    }
    #[cfg(feature = "planted-bugs")]
    for (_, bug) in FORGERIES_AND_ENABLING_BUGS {
        tenfour_types::bugs::plant(Some(bug));
        assert!(decrypts_after_forgery(None), "{bug:?}");
        for (forgery, enabling_bug) in FORGERIES_AND_ENABLING_BUGS {
            let should_be_accepted = enabling_bug == bug || bug == Bug::AuthTagIgnored;
            assert_eq!(
                decrypts_after_forgery(Some(forgery)),
                should_be_accepted,
                "{forgery:?} with {bug:?}"
            );
        }
        tenfour_types::bugs::plant(None);
    }
}
