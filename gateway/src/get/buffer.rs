//! A reader's buffer of data that has been gathered but not yet delivered to the client.

use super::encrypted::EncryptedPackages;
use crate::cache;
use crate::memory::readahead_pool::Readahead;
use crate::single_flight::SharedRead;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use tenfour_encryption::extent::PackageRange;
use tenfour_types::Extent;

/// Data that has been gathered or is being prefetched, and has not been delivered.
#[derive(Default)]
pub(super) struct ReadBuffer {
    pub(super) ready: VecDeque<Bytes>,
    /// Used instead of `ready_chunks` for encrypted objects.
    pub(super) packages: VecDeque<EncryptedPackages>,
    pub(super) prefetch: Option<Prefetch>,
}

impl ReadBuffer {
    /// Appends the gathered data of a read step.
    pub(super) fn add(&mut self, step: &ReadStep, stored: Vec<Bytes>) {
        match &step.packages {
            None => self
                .ready
                .extend(stored.into_iter().filter(|bytes| !bytes.is_empty())),
            Some(covering) => {
                self.packages.push_back(EncryptedPackages::new(
                    step.extent,
                    covering,
                    step.bytes,
                    stored,
                ));
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.packages.is_empty() && self.prefetch.is_none()
    }
}

impl Readahead for ReadBuffer {
    fn bytes(&self) -> usize {
        let ready = self
            .ready
            .iter()
            .map(Bytes::len)
            .chain(self.packages.iter().map(EncryptedPackages::bytes));
        ready
            .chain(
                self.prefetch
                    .iter()
                    .map(|prefetch| prefetch.step.stored.len()),
            )
            .sum()
    }
}

/// The part of an extent that is read in one step.
pub(super) struct ReadStep {
    pub(super) extent: Extent,
    /// Number of object (plaintext) bytes.
    pub(super) bytes: usize,
    /// The range of stored bytes within the stripe.
    pub(super) stored: Range<usize>,
    /// The covering packages, if the object is encrypted.
    pub(super) packages: Option<PackageRange>,
}

/// A read from the nodes that is in progress.
pub(super) struct Prefetch {
    pub(super) gather: SharedRead,
    pub(super) step: ReadStep,
    /// The cache key for the data, if it is cacheable.
    pub(super) cache_range: Option<cache::StripeRange>,
}
