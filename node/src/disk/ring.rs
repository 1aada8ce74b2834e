//! A per-thread `io_uring` that runs a batch of reads concurrently, and waits for all of them. It
//! is not an event loop.
//!
//! Writes do not use the ring, because the kernel would hand large `O_DIRECT` writes to its worker
//! threads. Writes would also gain nothing from it, because the shard store writes each batch as
//! one contiguous range. A single `pwritev` of that range is as parallel as the ring, and takes
//! half the CPU time.
//!
//! Invariant: `read` does not return, or release its buffers, until every submitted read has
//! completed.

use io_uring::{IoUring, Probe, opcode, types};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// Maximum number of reads in flight.
const QUEUE_DEPTH: u32 = 64;

pub(super) struct ReadRing(IoUring);

/// One range to be read.
pub(super) struct ReadRange<'a> {
    pub(super) file: &'a File,
    pub(super) offset: u64,
    pub(super) buffer: &'a mut [u8],
    pub(super) result: &'a mut io::Result<()>,
}

impl ReadRing {
    /// Creates a ring, or returns `None` if the kernel forbids `io_uring` or lacks
    /// `IORING_OP_READ`.
    ///
    /// Linux 5.1 to 5.5 have `io_uring`, but support neither `IORING_OP_READ` nor probing for
    /// opcodes (see io_uring_enter(2)). Without this check, every read on those kernels would fail
    /// with `EINVAL`, and the disk would appear damaged.
    pub(super) fn new() -> Option<Self> {
        let ring = IoUring::new(QUEUE_DEPTH).ok()?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe).ok()?;
        supports_read_opcode(&probe).then_some(Self(ring))
    }

    /// Reads all ranges, and stores each outcome in that range's `result`. A short or interrupted
    /// read is repeated with `pread`.
    pub(super) fn read(&mut self, ranges: &mut [ReadRange<'_>]) {
        let mut return_codes = vec![0; ranges.len()];
        let entries: Vec<_> = ranges
            .iter_mut()
            .map(|range| {
                let address = range.buffer.as_mut_ptr();
                let length = range.buffer.len() as u32;
                opcode::Read::new(types::Fd(range.file.as_raw_fd()), address, length)
                    .offset(range.offset)
                    .build()
            })
            .collect();
        // SAFETY: the ranges' buffers are borrowed exclusively until `submit_and_wait_all` returns.
        // It returns only after the last read has completed.
        unsafe { self.submit_and_wait_all(entries.into_iter(), &mut return_codes) };
        for (range, return_code) in ranges.iter_mut().zip(return_codes) {
            *range.result = match usize::try_from(return_code) {
                Ok(bytes_read) if bytes_read == range.buffer.len() => Ok(()),
                Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => range.file.read_exact_at(range.buffer, range.offset),
                Err(_) if is_transient_error(return_code) => {
                    range.file.read_exact_at(range.buffer, range.offset)
                }
                Err(_) => Err(io::Error::from_raw_os_error(-return_code)),
            };
        }
    }

    /// Submits all entries and waits for them. Stores the result of entry `i` in `return_codes[i]`.
    ///
    /// # Safety
    /// Until this returns, the memory that the entries point to must stay valid, and nothing else
    /// may access the memory that they write.
    unsafe fn submit_and_wait_all(
        &mut self,
        mut entries: impl Iterator<Item = io_uring::squeue::Entry>,
        return_codes: &mut [i32],
    ) {
        let entry_count = return_codes.len();
        let mut submitted_count = 0;
        let mut completed_count = 0;
        while completed_count < entry_count {
            while submitted_count < entry_count
                && submitted_count - completed_count < QUEUE_DEPTH as usize
            {
                let Some(entry) = entries.next() else { break };
                // SAFETY: the caller guarantees that the entry's memory is valid. The queue has
                // space, since at most `QUEUE_DEPTH` entries are in flight.
                if unsafe {
                    self.0
                        .submission()
                        .push(&entry.user_data(submitted_count as u64))
                }
                .is_err()
                {
                    abort_process("the submission queue is full");
                }
                submitted_count += 1;
            }
            match self.0.submit_and_wait(1) {
                Ok(_) => {}
                Err(error)
                    if matches!(
                        error.raw_os_error(),
                        Some(libc::EINTR | libc::EAGAIN | libc::EBUSY)
                    ) => {}
                Err(error) => abort_process(&error.to_string()),
            }
            for completion in self.0.completion() {
                if let Some(return_code) = return_codes.get_mut(completion.user_data() as usize) {
                    *return_code = completion.result();
                }
                completed_count += 1;
            }
        }
    }
}

fn supports_read_opcode(probe: &Probe) -> bool {
    probe.is_supported(opcode::Read::CODE)
}

/// Aborts the process. Returning or unwinding would release buffers that the kernel may still write
/// to.
fn abort_process(reason: &str) -> ! {
    tracing::error!(
        reason,
        "io_uring failed with disk reads in flight; aborting the process"
    );
    std::process::abort()
}

fn is_transient_error(return_code: i32) -> bool {
    matches!(-return_code, libc::EINTR | libc::EAGAIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_is_disabled_without_read_opcode() {
        assert!(
            !supports_read_opcode(&Probe::new()),
            "an empty probe supports no operation"
        );
        // A sandbox may forbid rings entirely.
        if let Ok(ring) = IoUring::new(1) {
            let mut probe = Probe::new();
            let probe_succeeded = ring.submitter().register_probe(&mut probe).is_ok();
            assert_eq!(
                ReadRing::new().is_some(),
                probe_succeeded && supports_read_opcode(&probe)
            );
        }
    }
}
