//! Bytes of an object that is encrypted, as they lie in a stripe: decrypted when its client takes them, a few packages at a time, into memory that
//! is the client's alone.
//!
//! Invariant: bytes leave only out of packages that opened.

use crate::memory::buffer_pool::BufferPool;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use tenfour_encryption::extent::{Covering, Opener};
use tenfour_encryption::{Damaged, DataKey, PACKAGE_BYTES, PLAIN_BYTES, covering};
use tenfour_ops::transfer::ReadError;
use tenfour_types::Extent;

/// What is to be asked for so that a range of an extent can be read: its bytes, counted from where that begins, and the packages that hold them.
pub(super) fn whole_packages(wanted: Range<usize>, most: usize, extent: &Extent) -> (Range<usize>, Covering) {
    // To the end of a package, so that none is gathered twice.
    let end = (wanted.start + most).next_multiple_of(PLAIN_BYTES).min(wanted.end);
    let wanted = wanted.start..end;
    (wanted.clone(), covering(wanted, extent.bytes as usize))
}

/// Whether an object is encrypted, and by what.
pub(super) enum Lock {
    /// It is not.
    None,
    /// It is, and nobody has given the key.
    Locked,
    /// It is, by this key.
    Open(DataKey),
}

/// Packages that were gathered, and what of them is wanted.
pub(super) struct Packages {
    extent: Extent,
    /// The number of the first that is left.
    next: u32,
    /// What stands before the wanted bytes in it.
    skipped: usize,
    wanted: usize,
    stored: VecDeque<Bytes>,
    /// Made with the first.
    opener: Option<Opener>,
}

impl Packages {
    pub(super) fn new(extent: Extent, covering: &Covering, wanted: usize, stored: Vec<Bytes>) -> Self {
        let Covering { first, skipped, .. } = *covering;
        Self { extent, next: first, skipped, wanted, stored: stored.into(), opener: None }
    }

    /// What they take of the memory that readers share, at most.
    pub(super) fn bytes(&self) -> usize {
        self.stored.iter().map(Bytes::len).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.wanted == 0
    }

    /// The next bytes, of so many packages at most.
    pub(super) fn open(
        &mut self,
        lock: &Lock,
        packages: usize,
        memory: &BufferPool,
    ) -> Result<Bytes, ReadError> {
        let Lock::Open(key) = lock else {
            return Err(ReadError::Encrypted("nobody has given its key"));
        };
        self.open_with(key, packages, memory).map_err(|Damaged| {
            ReadError::Encrypted("its bytes are damaged, or were encrypted with another key")
        })
    }

    fn open_with(&mut self, key: &DataKey, packages: usize, memory: &BufferPool) -> Result<Bytes, Damaged> {
        let end = self.skipped + self.wanted;
        let packages = packages.min(end.div_ceil(PLAIN_BYTES));
        let mut plain = memory.take(self.bytes().min(packages * PLAIN_BYTES));
        for _ in 0..packages {
            let package = self.take_package();
            let opener = self.opener.get_or_insert_with(|| key.opener(&self.extent));
            let opened = opener.open(self.next, &package, plain.space(PLAIN_BYTES))?;
            plain.advance(opened);
            self.next += 1;
        }
        let plain = Bytes::from_owner(plain);
        let wanted = self.skipped..end.min(plain.len());
        if wanted.is_empty() {
            return Err(Damaged);
        }
        self.wanted -= wanted.len();
        self.skipped = 0;
        // Who takes long over a few bytes does not hold whole packages.
        let is_little = wanted.len() < plain.len() / 2;
        Ok(if is_little {
            Bytes::copy_from_slice(plain.get(wanted).unwrap_or_default())
        } else {
            plain.slice(wanted)
        })
    }

    /// The next package, in one piece: it may lie in several shards.
    fn take_package(&mut self) -> Bytes {
        if let Some(first) = self.stored.front_mut().filter(|first| first.len() >= PACKAGE_BYTES) {
            let package = first.split_to(PACKAGE_BYTES);
            if first.is_empty() {
                self.stored.pop_front();
            }
            return package;
        }
        let (mut package, mut missing) = (Vec::with_capacity(PACKAGE_BYTES), PACKAGE_BYTES);
        while let Some(piece) = self.stored.front_mut().filter(|_| missing > 0) {
            let taken = piece.split_to(missing.min(piece.len()));
            missing -= taken.len();
            package.extend_from_slice(&taken);
            if piece.is_empty() {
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

    const STRIPE: StripeId = StripeId { meta_group: MetaGroupId(1), lease: LeaseId(2), counter: 3 };

    /// Reads a range as a reader does, in steps; the stripe's bytes come in pieces of any length.
    fn read(
        key: &DataKey,
        stored: &[u8],
        extent: &Extent,
        range: Range<usize>,
        (most, piece, at_once): (usize, usize, usize),
    ) -> Result<Vec<u8>, ReadError> {
        let (mut read, mut gathered) = (Vec::new(), 0);
        let memory = BufferPool::new(2 * PLAIN_BYTES);
        while read.len() < range.len() {
            let rest = range.start + read.len()..range.end;
            let (wanted, covering) = whole_packages(rest.clone(), most, extent);
            assert!(wanted.start == rest.start && (wanted.len() >= most || wanted.end == rest.end));
            let pieces = stored[covering.stored.clone()].chunks(piece).map(Bytes::copy_from_slice).collect();
            gathered += covering.stored.len();
            let mut packages = Packages::new(*extent, &covering, wanted.len(), pieces);
            while !packages.is_empty() {
                read.extend_from_slice(&packages.open(&Lock::Open(key.clone()), at_once, &memory)?);
            }
            assert_eq!(packages.bytes(), 0);
        }
        assert!(gathered <= stored_bytes(range.len()) + 2 * PACKAGE_BYTES, "nothing was gathered twice");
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
            let is_hit = covering(range.clone(), bytes).stored.contains(&at);
            match read(&key, &stored, &extent, range.clone(), steps) {
                Ok(read) => prop_assert!(!is_hit && read == plain[range]),
                Err(error) => prop_assert!(is_hit, "{error}"),
            }
        }
    }

    #[test]
    fn nothing_is_read_without_the_key_or_with_another() {
        let key = DataKey::random();
        let extent = Extent { stripe: STRIPE, offset: 0, bytes: 10 };
        let stored = Bytes::from(key.sealer(STRIPE, 0).seal_all(&[7; 10]));
        for lock in [Lock::None, Lock::Locked, Lock::Open(DataKey::random())] {
            let mut packages = Packages::new(extent, &covering(0..10, 10), 10, vec![stored.clone()]);
            assert!(matches!(packages.open(&lock, 1, &BufferPool::new(10)), Err(ReadError::Encrypted(_))));
        }
    }
}
