//! Tracks the progress of the segment scan that runs while a disk is opened or its shard index is
//! rebuilt. The node uses it to report status and to detect a hung disk.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Progress counters of one segment scan. They keep advancing as long as the disk responds.
#[derive(Debug, Default)]
pub struct ScanProgress {
    segments_scanned: AtomicU64,
    segments_total: AtomicU64,
    disk_response_count: AtomicU64,
    is_cancelled: AtomicBool,
}

impl ScanProgress {
    /// Returns `(segments scanned, total segments)`. The total is zero until it is known.
    pub fn segment_counts(&self) -> (u64, u64) {
        (
            self.segments_scanned.load(Ordering::Relaxed),
            self.segments_total.load(Ordering::Relaxed),
        )
    }

    /// Returns the number of segments left to scan.
    pub fn remaining_segment_count(&self) -> u64 {
        let (segments_scanned, segments_total) = self.segment_counts();
        segments_total.saturating_sub(segments_scanned)
    }

    /// Returns a counter that advances whenever the disk responds.
    pub fn disk_response_count(&self) -> u64 {
        self.disk_response_count.load(Ordering::Relaxed)
    }

    /// Cancels the scan. The next call to `record_disk_response` then fails.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub(super) fn start(&self, segment_count: usize) {
        self.segments_scanned.store(0, Ordering::Relaxed);
        self.segments_total
            .store(segment_count as u64, Ordering::Relaxed);
    }

    pub(super) fn record_segment_scanned(&self) {
        self.segments_scanned.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the disk has responded. Fails if the scan was cancelled.
    pub(super) fn record_disk_response(&self) -> io::Result<()> {
        self.disk_response_count.fetch_add(1, Ordering::Relaxed);
        match self.is_cancelled.load(Ordering::Relaxed) {
            true => Err(io::Error::new(
                ErrorKind::Interrupted,
                "the segment scan was cancelled because the disk was closed",
            )),
            false => Ok(()),
        }
    }
}
