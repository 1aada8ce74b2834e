//! How far the segments of a target are read while it is opened or its index is rebuilt: for who waits, and for who judges whether the disk hangs.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counts what was read. It moves on as long as the disk answers.
#[derive(Debug, Default)]
pub struct Progress {
    read: AtomicU64,
    total: AtomicU64,
    steps: AtomicU64,
    is_stopped: AtomicBool,
}

impl Progress {
    /// Segments that were read, and how many there are to read; nothing to read as long as that is not known.
    pub fn segments(&self) -> (u64, u64) {
        (self.read.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Segments that are yet to be read.
    pub fn remaining(&self) -> u64 {
        let (read, total) = self.segments();
        total.saturating_sub(read)
    }

    /// Changes whenever the disk has answered.
    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    /// What is being read is of no use any more: it ends soon, with an error.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn begin(&self, segments: usize) {
        self.read.store(0, Ordering::Relaxed);
        self.total.store(segments as u64, Ordering::Relaxed);
    }

    pub(super) fn segment_read(&self) {
        self.read.fetch_add(1, Ordering::Relaxed);
    }

    /// The disk has answered. An error when nobody waits for the rest.
    pub(super) fn step(&self) -> io::Result<()> {
        self.steps.fetch_add(1, Ordering::Relaxed);
        match self.is_stopped.load(Ordering::Relaxed) {
            true => Err(io::Error::new(
                ErrorKind::Interrupted,
                "the disk was closed before its segments were fully read",
            )),
            false => Ok(()),
        }
    }
}
