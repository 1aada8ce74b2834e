//! Tracks the host memory that is registered with the CUDA driver. The GPU (the *device*) reads
//! such memory directly, without a copy into a staging buffer.
//!
//! Invariant: a [`RegisteredSlice`] is created only for a slice within a registered range. Each
//! range has an *owner*, a value that keeps the memory valid. The owner is kept alive while the
//! range is registered.
//!
//! The device never writes to registered memory. A caller that has timed out waiting for the device
//! may therefore reuse or release the memory at any time.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;

/// The list of registered ranges. Clones share the same list.
#[derive(Clone, Default)]
pub(crate) struct RegisteredRanges(Arc<RwLock<Vec<RegisteredRange>>>);

struct RegisteredRange {
    start_address: usize,
    size_bytes: usize,
    _owner: Box<dyn Any + Send + Sync>,
}

/// The address of a source shard that lies in registered memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RegisteredSlice {
    pub(crate) address: usize,
}

impl RegisteredRanges {
    /// Adds a range. `owner` is dropped when the range is removed, and must keep the range
    /// registered with the driver until then.
    pub(crate) fn add(
        &self,
        start_address: usize,
        size_bytes: usize,
        owner: impl Any + Send + Sync,
    ) {
        self.0.write().push(RegisteredRange {
            start_address,
            size_bytes,
            _owner: Box::new(owner),
        });
    }

    /// Removes the range that begins at `start_address`.
    pub(crate) fn remove(&self, start_address: usize) {
        self.0
            .write()
            .retain(|range| range.start_address != start_address);
    }

    pub(crate) fn clear(&self) {
        let ranges = std::mem::take(&mut *self.0.write());
        drop(ranges);
    }

    /// Returns the address of `slice`, if the whole slice is within one registered range.
    pub(crate) fn find_slice(&self, slice: &[u8]) -> Option<RegisteredSlice> {
        let address = slice.as_ptr().addr();
        let contains_slice = |range: &RegisteredRange| {
            address
                .checked_sub(range.start_address)
                .is_some_and(|offset| {
                    offset <= range.size_bytes && range.size_bytes - offset >= slice.len()
                })
        };
        self.0
            .read()
            .iter()
            .any(contains_slice)
            .then_some(RegisteredSlice { address })
    }
}

impl fmt::Debug for RegisteredRanges {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges = self.0.read();
        formatter
            .debug_list()
            .entries(
                ranges
                    .iter()
                    .map(|range| (range.start_address, range.size_bytes)),
            )
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_registered_ranges() {
        let memory = [0_u8; 100];
        let registered_ranges = RegisteredRanges::default();
        assert!(registered_ranges.find_slice(&memory[10..20]).is_none());
        registered_ranges.add(memory[10..].as_ptr().addr(), 50, ());
        assert_eq!(
            registered_ranges
                .find_slice(&memory[10..60])
                .unwrap()
                .address,
            memory[10..].as_ptr().addr()
        );
        assert!(registered_ranges.find_slice(&memory[59..60]).is_some());
        assert!(registered_ranges.find_slice(&memory[9..20]).is_none());
        assert!(registered_ranges.find_slice(&memory[59..61]).is_none());
        assert!(registered_ranges.find_slice(&memory[80..90]).is_none());
        registered_ranges.remove(memory[10..].as_ptr().addr());
        assert!(registered_ranges.find_slice(&memory[10..20]).is_none());
    }
}
