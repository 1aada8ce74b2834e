//! Tests that modified, moved, dropped or replayed packages are rejected, and that each forgery is
//! accepted when the corresponding bug is deliberately injected (feature `planted-bugs`).

use tenfour_encryption::{DataKey, PACKAGE_BYTES, PLAIN_BYTES};
use tenfour_types::bugs::Bug;
use tenfour_types::{Extent, LeaseId, MetaGroupId, StripeId};

const STRIPE: StripeId = StripeId {
    meta_group: MetaGroupId(1),
    lease: LeaseId(2),
    counter: 3,
};
const PACKAGES: usize = 3;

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
    let plain: Vec<u8> = (0..PACKAGES * PLAIN_BYTES)
        .map(|index| (index / 1000) as u8)
        .collect();
    let mut stored = key.sealer(STRIPE, 0).seal_all(&plain);
    match forgery {
        None => {}
        Some(Forgery::Flipped) => stored[PACKAGE_BYTES + 5] ^= 1,
        Some(Forgery::Replayed) => {
            let earlier = key
                .sealer(
                    StripeId {
                        counter: 2,
                        ..STRIPE
                    },
                    0,
                )
                .seal_all(&plain);
            stored[..PACKAGE_BYTES].copy_from_slice(&earlier[..PACKAGE_BYTES]);
        }
        Some(Forgery::Swapped) => stored[..2 * PACKAGE_BYTES].rotate_left(PACKAGE_BYTES),
        Some(Forgery::Truncated) => stored.truncate(2 * PACKAGE_BYTES),
    }
    let bytes = (stored.len() / PACKAGE_BYTES * PLAIN_BYTES) as u32;
    let opener = key.opener(&Extent {
        stripe: STRIPE,
        offset: 0,
        bytes,
    });
    let decrypts = |(number, package)| {
        opener
            .open(number, package, &mut vec![0; PLAIN_BYTES])
            .is_ok()
    };
    (0..).zip(stored.chunks(PACKAGE_BYTES)).all(decrypts)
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
            let is_expected = enabling_bug == bug || bug == Bug::AuthTagIgnored;
            assert_eq!(
                is_accepted(Some(forgery)),
                is_expected,
                "{forgery:?} with {bug:?}"
            );
        }
        tenfour_types::bugs::plant(None);
    }
}
