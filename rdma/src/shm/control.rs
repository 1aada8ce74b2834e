//! The control block through which one end of a shared-memory connection publishes its state. Only
//! the owning end writes the block, and the peer only reads it.
//!
//! At offset 4096, the block holds a ring buffer of *descriptors*, one for each operation that this
//! end has posted. A position in the ring is a running byte count, taken modulo `RING_BYTES`. The
//! ring needs no consumer index, because an entry is free once its operation has completed.
//!
//! The block starts with these 64-bit words (`ControlWord`), each in its own cache line:
//!
//! - Offset 0, `ProducedBytes`: total bytes written to the ring.
//! - Offset 64, `Completed`: number of the peer's operations that this end has executed, in order.
//! - Offset 128, `Status`: 0, or the error with which this end rejected an operation of the peer.
//!   The rejected operation is the one after the last completed one.
//! - Offset 192, `FinishedReadCount`: number of this end's READs whose data has been copied from
//!   the peer's memory.
//! - Offset 256, `SleepCounter`: incremented whenever the task that serves this end sleeps or
//!   wakes. An odd value means that the task is asleep.
//! - Offset 320, `AwaitedSequenceNumber`: the peer must wake this end when it completes the
//!   operation with this sequence number.
//! - Offset 384, `CloseState`: 0, `CLOSING` (1) or `PEER_ACCESS_STOPPED` (2).

use super::peer::PeerMapping;
use crate::memory::SealedMapping;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU64, Ordering};

/// Size of the ring, which holds the descriptors of posted operations. It fits three maximum-size
/// messages, or a full send queue of READs and WRITEs.
pub(super) const RING_BYTES: u64 = 64 << 10;
pub(super) const CONTROL_BLOCK_BYTES: usize = RING_OFFSET + RING_BYTES as usize;
/// Value of the `CloseState` word once this end has failed or closed the connection, but may still
/// be accessing the peer's memory.
pub(super) const CLOSING: u64 = 1;
/// Value of the `CloseState` word once this end no longer accesses the peer's memory.
pub(super) const PEER_ACCESS_STOPPED: u64 = 2;

const RING_OFFSET: usize = 4096;

/// The words of the control block; the discriminants are their offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(usize)]
pub(super) enum ControlWord {
    ProducedBytes = 0,
    Completed = 64,
    Status = 128,
    FinishedReadCount = 192,
    SleepCounter = 256,
    AwaitedSequenceNumber = 320,
    CloseState = 384,
}

/// This end's control block, which the peer can only read.
pub(super) struct LocalControlBlock {
    mapping: SealedMapping,
}

impl LocalControlBlock {
    pub(super) fn create() -> io::Result<Self> {
        Ok(Self {
            mapping: SealedMapping::create("tenfour-connection", CONTROL_BLOCK_BYTES)?,
        })
    }

    pub(super) fn load(&self, word: ControlWord) -> u64 {
        self.atomic_word(word).load(Ordering::Acquire)
    }

    /// Stores with release ordering, so that a reader that sees this value also sees all earlier
    /// writes.
    pub(super) fn store(&self, word: ControlWord, value: u64) {
        self.atomic_word(word).store(value, Ordering::Release);
    }

    pub(super) fn store_max(&self, word: ControlWord, value: u64) {
        self.atomic_word(word).fetch_max(value, Ordering::AcqRel);
    }

    /// Copies `bytes` into the ring at `position`. The caller must hold the `RingProducer` lock,
    /// and must have checked that the peer has consumed the bytes that this call overwrites.
    pub(super) fn write_ring(&self, position: u64, bytes: &[u8]) {
        let start_offset = (position % RING_BYTES) as usize;
        let (head, tail) = bytes.split_at(bytes.len().min(RING_BYTES as usize - start_offset));
        for (ring_offset, part) in [
            (start_offset, head),
            (0, &tail[..tail.len().min(start_offset)]),
        ] {
            // SAFETY: the split ensures `ring_offset + part.len() <= RING_BYTES`, so the
            // destination lies in this end's mapping. Neither process holds a Rust reference to the
            // ring's bytes (the peer copies them out through raw pointers).
            unsafe {
                let destination = self
                    .mapping
                    .base_address()
                    .as_ptr()
                    .add(RING_OFFSET + ring_offset);
                std::ptr::copy_nonoverlapping(part.as_ptr(), destination, part.len());
            }
        }
    }

    pub(super) fn file(&self) -> BorrowedFd<'_> {
        self.mapping.file()
    }

    pub(super) fn close_file(&mut self) {
        self.mapping.close_file();
    }

    fn atomic_word(&self, word: ControlWord) -> &AtomicU64 {
        // SAFETY: every `ControlWord` is an 8-byte aligned offset inside the mapping, which lives
        // as long as `self`, and these bytes are accessed as atomics only.
        unsafe {
            AtomicU64::from_ptr(
                self.mapping
                    .base_address()
                    .as_ptr()
                    .add(word as usize)
                    .cast(),
            )
        }
    }
}

/// The peer's control block. It is untrusted, and may change at any time.
pub(super) struct PeerControlBlock {
    mapping: PeerMapping,
}

impl PeerControlBlock {
    pub(super) fn map(memfd: BorrowedFd<'_>) -> io::Result<Self> {
        Ok(Self {
            mapping: PeerMapping::map(memfd, CONTROL_BLOCK_BYTES)?,
        })
    }

    pub(super) fn load(&self, word: ControlWord) -> u64 {
        // SAFETY: as in `LocalControlBlock::atomic_word`. An 8-byte atomic load is allowed on
        // read-only memory.
        unsafe {
            AtomicU64::from_ptr(
                self.mapping
                    .base_address()
                    .as_ptr()
                    .add(word as usize)
                    .cast(),
            )
        }
        .load(Ordering::Acquire)
    }

    /// Copies bytes out of the ring. The peer may change the ring at any time, so callers must
    /// validate and use the copy, and never read the same bytes again.
    pub(super) fn read_ring(&self, position: u64, buffer: &mut [u8]) {
        let start_offset = position % RING_BYTES;
        let (head, tail) =
            buffer.split_at_mut(buffer.len().min((RING_BYTES - start_offset) as usize));
        self.mapping
            .copy_out(RING_OFFSET as u64 + start_offset, head);
        self.mapping.copy_out(RING_OFFSET as u64, tail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bytes_wrapping_around_the_ring_round_trip(position in any::<u64>(), bytes in prop::collection::vec(any::<u8>(), 0..20_000)) {
            let own_control = LocalControlBlock::create().unwrap();
            let peer_control = PeerControlBlock::map(own_control.file()).unwrap();
            own_control.write_ring(position, &bytes);
            own_control.store(ControlWord::ProducedBytes, 7);
            let mut read_back = vec![0; bytes.len()];
            peer_control.read_ring(position, &mut read_back);
            prop_assert_eq!(read_back, bytes);
            prop_assert_eq!((peer_control.load(ControlWord::ProducedBytes), peer_control.load(ControlWord::Completed)), (7, 0));
        }
    }
}
