//! A reader's buffer of data that has been fetched but not yet delivered to the client.

use super::encrypted::EncryptedPackages;
use crate::cache;
use crate::memory::readahead_pool::ReadaheadData;
use crate::single_flight::SharedRead;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use tenfour_encryption::extent::PackageRange;
use tenfour_types::Extent;

/// Undelivered data that has been fetched from the nodes, or is being prefetched.
#[derive(Default)]
pub(super) struct ReadBuffer {
    pub(super) ready_chunks: VecDeque<Bytes>,
    /// Used instead of `ready_chunks` for encrypted objects.
    pub(super) packages: VecDeque<EncryptedPackages>,
    /// The reads in progress for the data that follows `ready_chunks` or `packages`, in object
    /// order.
    pub(super) prefetches: VecDeque<Prefetch>,
}

impl ReadBuffer {
    /// Appends the fetched data of a read step.
    pub(super) fn push_step_data(
        &mut self,
        step: &ReadStep,
        chunks: impl IntoIterator<Item = Bytes>,
    ) {
        match &step.package_range {
            None => self
                .ready_chunks
                .extend(chunks.into_iter().filter(|bytes| !bytes.is_empty())),
            Some(package_range) => {
                self.packages.push_back(EncryptedPackages::new(
                    step.extent,
                    package_range,
                    step.plaintext_bytes,
                    chunks.into_iter().collect(),
                ));
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready_chunks.is_empty() && self.packages.is_empty() && self.prefetches.is_empty()
    }
}

impl ReadaheadData for ReadBuffer {
    fn bytes(&self) -> usize {
        let chunk_sizes = self
            .ready_chunks
            .iter()
            .map(Bytes::len)
            .chain(self.packages.iter().map(EncryptedPackages::buffered_bytes));
        chunk_sizes
            .chain(
                self.prefetches
                    .iter()
                    .map(|prefetch| prefetch.step.stored_range.len()),
            )
            .sum()
    }
}

/// One read from the nodes or the cache. It covers some or all of an extent, which is the part of
/// an object that is stored in one stripe.
pub(super) struct ReadStep {
    pub(super) extent: Extent,
    /// Number of object (plaintext) bytes.
    pub(super) plaintext_bytes: usize,
    /// The range of stored bytes within the stripe.
    pub(super) stored_range: Range<usize>,
    /// If the object is encrypted, the packages (separately encrypted chunks) that cover the range.
    pub(super) package_range: Option<PackageRange>,
}

/// An in-progress read from the nodes.
pub(super) struct Prefetch {
    pub(super) shared_read: SharedRead,
    pub(super) step: ReadStep,
    pub(super) paged_extent: cache::PagedExtent,
}
