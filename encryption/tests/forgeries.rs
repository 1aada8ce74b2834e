//! Tests that modified, moved, dropped or replayed packages are rejected, and that each forgery is
//! accepted when the corresponding bug is deliberately injected (feature `planted-bugs`).

use tenfour_encryption::{DataKey, PACKAGE_BYTES, PACKAGE_PLAINTEXT_BYTES};
use tenfour_types::bugs::Bug;
use tenfour_types::{Extent, LeaseId, MetaGroupId, StripeId};

const STRIPE: StripeId = StripeId {
    meta_group: MetaGroupId(1),
    lease: LeaseId(2),
    counter: 3,
};
const PACKAGE_COUNT: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Forgery {
    /// One bit is flipped.
    Flipped,
    /// A package is replaced by the one at the same position in an earlier stripe of the same
    /// object or upload.
    Replayed,
    /// Two packages are swapped.
    Swapped,
    /// The last package is dropped, and the extent's length is reduced to match.
    Truncated,
}

const FORGERIES: [(Forgery, Bug); 4] = [
    (Forgery::Flipped, Bug::AuthTagIgnored),
    (Forgery::Replayed, Bug::StripeNotAuthenticated),
    (Forgery::Swapped, Bug::NumberNotAuthenticated),
    (Forgery::Truncated, Bug::EndNotAuthenticated),
];

/// Whether the extent still decrypts after the forgery.
fn is_accepted(forgery: Option<Forgery>) -> bool {
    let key = DataKey::random();
    let plaintext: Vec<u8> = (0..PACKAGE_COUNT * PACKAGE_PLAINTEXT_BYTES)
        .map(|index| (index / 1000) as u8)
        .collect();
    let mut ciphertext = key.sealer(STRIPE, 0).seal_all(&plaintext);
    match forgery {
        None => {}
        Some(Forgery::Flipped) => ciphertext[PACKAGE_BYTES + 5] ^= 1,
        Some(Forgery::Replayed) => {
            let earlier_ciphertext = key
                .sealer(
                    StripeId {
                        counter: 2,
                        ..STRIPE
                    },
                    0,
                )
                .seal_all(&plaintext);
            ciphertext[..PACKAGE_BYTES].copy_from_slice(&earlier_ciphertext[..PACKAGE_BYTES]);
        }
        Some(Forgery::Swapped) => ciphertext[..2 * PACKAGE_BYTES].rotate_left(PACKAGE_BYTES),
        Some(Forgery::Truncated) => ciphertext.truncate(2 * PACKAGE_BYTES),
    }
    let bytes = (ciphertext.len() / PACKAGE_BYTES * PACKAGE_PLAINTEXT_BYTES) as u32;
    let opener = key.opener(&Extent {
        stripe: STRIPE,
        offset: 0,
        bytes,
    });
    let decrypts = |(number, package)| {
        opener
            .open(number, package, &mut vec![0; PACKAGE_PLAINTEXT_BYTES])
            .is_ok()
    };
    (0..).zip(ciphertext.chunks(PACKAGE_BYTES)).all(decrypts)
}

/// A single test, because planted bugs are process-wide.
#[test]
fn forgeries_are_rejected_unless_their_bug_is_planted() {
    assert!(is_accepted(None));
    for (forgery, _) in FORGERIES {
        assert!(!is_accepted(Some(forgery)), "{forgery:?}");
    }
    #[cfg(feature = "planted-bugs")]
    for (_, bug) in FORGERIES {
        tenfour_types::bugs::plant(Some(bug));
        assert!(is_accepted(None), "{bug:?}");
        for (forgery, enabling_bug) in FORGERIES {
            let should_be_accepted = enabling_bug == bug || bug == Bug::AuthTagIgnored;
            assert_eq!(
                is_accepted(Some(forgery)),
                should_be_accepted,
                "{forgery:?} with {bug:?}"
            );
        }
        tenfour_types::bugs::plant(None);
    }
}
