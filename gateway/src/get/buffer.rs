//! What a reader has gathered of an object and its client has not taken.

use super::encrypted::EncryptedPackages;
use crate::cache;
use crate::memory::readahead_pool::Readahead;
use crate::single_flight::SharedRead;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use tenfour_encryption::extent::PackageRange;
use tenfour_types::Extent;

/// What was gathered, or is on its way, and not handed out.
#[derive(Default)]
pub(super) struct ReadBuffer {
    pub(super) ready: VecDeque<Bytes>,
    /// Of an object that is encrypted, in its place.
    pub(super) packages: VecDeque<EncryptedPackages>,
    pub(super) prefetch: Option<Prefetch>,
}

impl ReadBuffer {
    /// These bytes of a stripe are here.
    pub(super) fn add(&mut self, step: &ReadStep, stored: Vec<Bytes>) {
        match &step.packages {
            None => self.ready.extend(stored.into_iter().filter(|bytes| !bytes.is_empty())),
            Some(covering) => {
                self.packages.push_back(EncryptedPackages::new(step.extent, covering, step.bytes, stored));
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.packages.is_empty() && self.prefetch.is_none()
    }
}

impl Readahead for ReadBuffer {
    fn bytes(&self) -> usize {
        let ready =
            self.ready.iter().map(Bytes::len).chain(self.packages.iter().map(EncryptedPackages::bytes));
        ready.chain(self.prefetch.iter().map(|prefetch| prefetch.step.stored.len())).sum()
    }
}

/// What is read at once of an extent.
pub(super) struct ReadStep {
    pub(super) extent: Extent,
    /// How many of the object's bytes.
    pub(super) bytes: usize,
    /// Where they lie in the stripe.
    pub(super) stored: Range<usize>,
    /// In which packages, if they are encrypted.
    pub(super) packages: Option<PackageRange>,
}

/// Bytes on their way from the nodes.
pub(super) struct Prefetch {
    pub(super) gather: SharedRead,
    pub(super) step: ReadStep,
    /// What they are to the cache.
    pub(super) cache_range: Option<cache::StripeRange>,
}
